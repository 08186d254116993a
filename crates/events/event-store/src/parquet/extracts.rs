//! The values of a row group's frequent fields, with which a count or a percentile reads no lines.
//!
//! An *extract* is a field's name, then [`END`], and then a zstd frame with each row's value and an
//! [`END`] after it. A query thus decompresses only the fields that it names.
//!
//! **Invariant**: a value is what a query's own lookup would find in that row, or empty.

use super::unreadable;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use synod_events::{Error, Kind, Texts, fields_as_line};
use synod_logql::{Entry, Field, FieldSet, fields_of};

/// UTF-8 never has this byte.
const END: u8 = 0xff;
/// A smaller group is parsed sooner than its extracts are read.
const ROWS_MIN: usize = 512;
pub(super) const FIELDS_MAX: usize = 12;
/// The number of rows by which the fields are chosen, and how many of them must have a field.
const SAMPLES: usize = 64;
const OCCURRENCES_MIN: usize = 8;
/// A longer text is a message, and a longer number is an ID or a time.
const TEXT_BYTES_MAX: usize = 64;
const NUMBER_BYTES_MAX: usize = 8;
/// Bounds the memory that a foreign file can claim.
const EXTRACT_BYTES_MAX: usize = 8 << 20;

/// Returns whether people group by a field with such values, or measure it.
fn is_useful(values: &[String]) -> bool {
    let is_amount =
        |value: &String| value.len() <= NUMBER_BYTES_MAX && value.parse::<f64>().is_ok();
    let is_short = |value: &String| value.len() <= TEXT_BYTES_MAX;
    let repeats = 4 * BTreeSet::from_iter(values).len() <= 3 * values.len();

    values.len() >= OCCURRENCES_MIN
        && (values.iter().all(is_amount) || repeats && values.iter().all(is_short))
}

/// Returns the names of the useful fields, the most frequent first.
fn choose(entries: &[Entry<'_>]) -> Vec<String> {
    // An odd stride meets both of two statements that alternate.
    let mut sampled = BTreeMap::<String, Vec<String>>::new();
    for entry in entries.iter().step_by((entries.len() / SAMPLES) | 1) {
        for (name, value) in fields_of(entry) {
            sampled.entry(name).or_default().push(value);
        }
    }

    let mut useful = Vec::from_iter(sampled.into_iter().filter(|(_, values)| is_useful(values)));
    useful.sort_by_key(|(_, values)| std::cmp::Reverse(values.len()));
    useful.into_iter().take(FIELDS_MAX).map(|(name, _)| name).collect()
}

/// Returns the extracts of a row group.
pub(super) fn of(entries: &[Entry<'_>], kind: Option<Kind>) -> io::Result<Vec<Vec<u8>>> {
    if entries.len() < ROWS_MIN {
        return Ok(Vec::new());
    }

    let names = choose(entries);
    let fields = Vec::from_iter(names.iter().map(|name| Field::new(name)));
    let has_only_fields = kind.is_some_and(Kind::has_only_fields);

    let mut set = FieldSet::new(fields.clone());
    let mut found = Vec::new();
    let mut columns = vec![Vec::new(); names.len()];
    for entry in entries {
        // A query also looks in the line that it makes of such an event's fields.
        let line = LazyCell::new(|| fields_as_line(entry.fields));
        let in_line = |field: &Field| field.of(&Entry { line: &line, ..*entry });

        set.read(entry, &mut found);
        for ((value, field), values) in found.drain(..).zip(&fields).zip(&mut columns) {
            let value = value.or_else(|| has_only_fields.then(|| in_line(field))?);
            values.extend_from_slice(value.unwrap_or_default().as_bytes());
            values.push(END);
        }
    }

    let mut compressor = zstd::bulk::Compressor::new(super::ZSTD_LEVEL)?;
    let mut extracts = Vec::new();
    for (name, values) in names.iter().zip(columns) {
        if values.len() <= EXTRACT_BYTES_MAX {
            extracts.push([name.as_bytes(), &[END], &compressor.compress(&values)?].concat());
        }
    }
    Ok(extracts)
}

/// Returns the compressed values of an extract, if it is that of the field `name`.
pub(super) fn frame_of<'a>(extract: &'a [u8], name: &str) -> Option<&'a [u8]> {
    extract.strip_prefix(name.as_bytes())?.strip_prefix(&[END])
}

pub(super) fn decode(frame: &[u8], rows: usize) -> Result<Texts, Error> {
    let size = zstd::zstd_safe::get_frame_content_size(frame).ok().flatten();
    let size = size.map_or(0, |size| size.min(EXTRACT_BYTES_MAX as u64) as usize);
    let values = zstd::bulk::decompress(frame, size).map_err(unreadable)?;

    let mut text = Vec::with_capacity(values.len());
    let mut ends = Vec::new();
    let mut start = 0;
    for end in memchr::memchr_iter(END, &values) {
        text.extend_from_slice(&values[start..end]);
        ends.push(text.len() as u32);
        start = end + 1;
    }

    if ends.len() != rows {
        return Err(unreadable("the values of a field do not fit their row group"));
    }
    Texts::from_parts(text, ends)
}
