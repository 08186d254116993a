//! Searches a block of records, each of which ends with a newline: a stream's bytes, or the JSON of
//! a segment. Only the records in which the needle occurs, at a time that matters, are decoded.

use memchr::{memchr, memrchr};
use std::ops::Range;
use synod_jobs_logs::{LogLine, Matches, Needle, entries, is_inner_line};

/// The size of a block.
pub(crate) const BLOCK_BYTES: usize = 4 << 20;
/// A block repeats this much of the one before, so that one of them has a trace whole.
pub(crate) const OVERLAP_BYTES: usize = 64 << 10;
/// How far an error is followed from a line that matches, in each direction.
const TRACE_LINES_MAX: usize = 1_000;
/// The number of ordinary lines in a row after which no earlier error can be open.
const LEAD_IN_LINES: usize = 3;

/// Decodes the record at a position in a block.
pub(crate) trait Decoder {
    /// Returns the time of all its lines, if that is known without decoding it.
    fn time_ms(&mut self, at: usize, record: &[u8]) -> Option<u64>;
    fn lines(&mut self, at: usize, record: &[u8]) -> Vec<LogLine>;
}

fn record_start(block: &[u8], inside: usize) -> usize {
    memrchr(b'\n', &block[..inside]).map_or(0, |newline| newline + 1)
}

/// Yields the records from a position on in which the needle occurs, without their newlines.
fn records(
    block: &[u8],
    mut from: usize,
    needle: Option<&Needle>,
) -> impl Iterator<Item = Range<usize>> {
    std::iter::from_fn(move || {
        block.get(from)?;
        let inside = needle.map_or(Some(from), |needle| needle.find(block, from))?;
        let start = if inside == from { from } else { record_start(block, inside) };
        let end = memchr(b'\n', &block[inside..]).map_or(block.len(), |newline| inside + newline);
        from = end + 1;
        Some(start..end)
    })
}

/// Returns where the part of a block begins that the next one repeats.
pub(crate) fn overlap_start(block: &[u8]) -> usize {
    let Some(from) = block.len().checked_sub(OVERLAP_BYTES) else { return 0 };
    memchr(b'\n', &block[from..]).map_or(block.len(), |newline| from + newline + 1)
}

/// Adds the entries that match, up to the one with the line `hit`, which is in the record at `at`.
/// Reads nothing before `floor`. Returns the position from which all entries were whole.
fn add_entries(
    block: &[u8],
    decoder: &mut impl Decoder,
    (floor, at, hit): (usize, usize, &LogLine),
    matches: &mut Matches<'_>,
) -> usize {
    let mut start = at;
    let mut covered = at;
    let mut ordinary = 0;
    for _ in 0..TRACE_LINES_MAX {
        if start <= floor || ordinary == LEAD_IN_LINES {
            break;
        }
        let end = start - 1;
        start = record_start(block, end);
        let lines = decoder.lines(start, &block[start..end]);
        if lines.first().is_some_and(|line| is_inner_line(&line.text)) {
            // Its error may begin further back than this loop goes.
            (ordinary, covered) = (0, end + 1);
        } else {
            ordinary += 1;
        }
    }
    let filter = matches.filter();
    let following = records(block, start, None).take(2 * TRACE_LINES_MAX);
    for entry in entries(following.flat_map(|record| decoder.lines(record.start, &block[record]))) {
        let is_last = entry.lines.contains(hit);
        // The rest of a trace that began in an earlier segment is no error by itself.
        let is_error = entry.error.is_some() || entry.lines.len() > 1;
        if (is_error || !filter.errors_only)
            && entry.lines.iter().any(|line| filter.matches_text(line))
        {
            entry.lines.into_iter().for_each(|line| matches.add(line));
        }
        if is_last {
            break;
        }
    }
    covered
}

/// Adds the matching lines of a block. It begins at the end whose lines are kept, so that the others
/// need not be decoded.
pub(crate) fn scan(
    block: &[u8],
    decoder: &mut impl Decoder,
    needle: Option<&Needle>,
    matches: &mut Matches<'_>,
) {
    let filter = matches.filter();
    let mut candidates = Vec::from_iter(records(block, 0, needle));
    let is_forward = filter.start.is_some();
    if !is_forward {
        candidates.reverse();
    }
    let mut unread = 0..block.len();
    for record in candidates {
        let at = record.start;
        let bytes = &block[record];
        if !unread.contains(&at)
            || decoder.time_ms(at, bytes).is_some_and(|time| !matches.could_include(time, time))
        {
            continue;
        }
        for line in decoder.lines(at, bytes) {
            if !matches.wants(&line) {
                continue;
            }
            if !filter.selects_entries() {
                matches.add(line);
                continue;
            }
            let covered = add_entries(block, decoder, (unread.start, at, &line), matches);
            unread = if is_forward { at..unread.end } else { 0..covered };
        }
    }
}
