//! Reads a run's output files as lines.

use crate::files::{WriteTimes, first_offset_since, may_be_running, read};
use crate::scan::{BLOCK_BYTES, Decoder, OVERLAP_BYTES, overlap_start, scan};
use std::io;
use std::path::Path;
use synod_jobs_logs::{LogFilter, LogLine, LogPage, Matches, Needle, OutputStream};

/// A longer line is split after this many bytes.
const LINE_BYTES_MAX: usize = 16 << 10;
/// Maximum blocks per search, so that a busy task cannot keep a search running forever.
const BLOCKS_MAX: usize = 8;

/// Consecutive lines of a stream.
pub(crate) struct Chunk {
    start: u64,
    bytes: Vec<u8>,
}

impl Chunk {
    /// Reads whole lines from offset `from`, or from the first data after it, until it has about
    /// `min_bytes` bytes. An unfinished line at the end of the stream is included if `is_final`.
    pub fn read(
        dir: &Path,
        stream: OutputStream,
        from: u64,
        min_bytes: usize,
        is_final: bool,
    ) -> io::Result<Chunk> {
        let (start, mut bytes) = read(dir, stream, from)?;
        let mut ends_line = is_final;
        // A line may continue in the next file.
        while !bytes.is_empty() && bytes.len() < min_bytes.max(LINE_BYTES_MAX + 1) {
            let end = start + bytes.len() as u64;
            let (offset, chunk) = read(dir, stream, end)?;
            if offset != end || chunk.is_empty() {
                ends_line |= offset != end;
                return Ok(Chunk { start, bytes }.trim_partial_line(ends_line));
            }
            bytes.extend(chunk);
        }
        Ok(Chunk { start, bytes }.trim_partial_line(false))
    }

    fn trim_partial_line(mut self, keep_partial: bool) -> Chunk {
        let complete_len =
            self.bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |pos| pos + 1);
        // The byte after a piece of a long line decides whether the line ends there.
        let pieces = (self.bytes.len() - complete_len).saturating_sub(1) / LINE_BYTES_MAX;
        if !keep_partial {
            self.bytes.truncate(complete_len + pieces * LINE_BYTES_MAX);
        }
        self
    }

    /// Returns the offset after the last line.
    pub fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Yields each line's offset, and its bytes without the newline.
    pub fn lines(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let mut position = 0;
        std::iter::from_fn(move || {
            let rest = self.bytes.get(position..).filter(|rest| !rest.is_empty())?;
            let offset = self.start + position as u64;
            let newline = memchr::memchr(b'\n', &rest[..rest.len().min(LINE_BYTES_MAX + 1)]);
            let length = newline.unwrap_or(rest.len().min(LINE_BYTES_MAX));
            position += length + usize::from(newline.is_some());
            Some((offset, &rest[..length]))
        })
    }

    /// Calls `visit` with every line and its time. `dir` is named after the run.
    pub fn for_each_line(&self, dir: &Path, stream: OutputStream, mut visit: impl FnMut(LogLine)) {
        let run = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let mut times = WriteTimes::new(dir, stream);
        for (offset, text) in self.lines() {
            let time_ms = times.timestamp_at(offset);
            let text = String::from_utf8_lossy(text).into_owned();
            visit(LogLine { time_ms, run: run.clone(), stream, offset, text });
        }
    }
}

/// Decodes a block of a stream.
struct StreamDecoder<'a> {
    run: &'a str,
    stream: OutputStream,
    /// The block's offset.
    start: u64,
    times: WriteTimes<'a>,
}

impl Decoder for StreamDecoder<'_> {
    fn time_ms(&mut self, at: usize, record: &[u8]) -> Option<u64> {
        (record.len() <= LINE_BYTES_MAX).then(|| self.times.timestamp_at(self.start + at as u64))
    }

    fn lines(&mut self, at: usize, record: &[u8]) -> Vec<LogLine> {
        let line = |from: usize| {
            let piece = &record[from..record.len().min(from + LINE_BYTES_MAX)];
            let offset = self.start + (at + from) as u64;
            let run = self.run.to_owned();
            let text = String::from_utf8_lossy(piece).into_owned();
            LogLine {
                time_ms: self.times.timestamp_at(offset),
                run,
                stream: self.stream,
                offset,
                text,
            }
        };
        (0..record.len().max(1)).step_by(LINE_BYTES_MAX).map(line).collect()
    }
}

/// Returns the offset of a line shortly before the first one that was written since a time, or
/// `from` if that is later.
fn skip_to(dir: &Path, stream: OutputStream, from: u64, since_ms: u64) -> io::Result<u64> {
    let wanted = first_offset_since(dir, stream, since_ms)?.saturating_sub(OVERLAP_BYTES as u64);
    if wanted <= from {
        return Ok(from);
    }
    let (offset, bytes) = read(dir, stream, wanted)?;
    let newline =
        memchr::memchr(b'\n', &bytes).filter(|at| offset == wanted && *at < OVERLAP_BYTES);
    Ok(newline.map_or(from, |at| offset + at as u64 + 1))
}

/// Searches a stream of the run in `dir` from an offset. A reader that `follows` it gets an
/// unfinished line only after the task has ended.
pub fn search_stream(
    dir: &Path,
    stream: OutputStream,
    from: u64,
    follows: bool,
    filter: &LogFilter,
) -> io::Result<LogPage> {
    let is_final = !follows || !may_be_running(dir);
    let mut matches = Matches::new(filter);
    let needle = Needle::of(filter);
    let run = dir.file_name().unwrap_or_default().to_string_lossy();
    // A reader that resumes has little left to skip.
    let skips = from == 0 && filter.earliest_ms() > 0;
    let mut next = if skips { skip_to(dir, stream, from, filter.earliest_ms())? } else { from };
    let mut block = Vec::new();
    for _ in 0..BLOCKS_MAX {
        let chunk = Chunk::read(dir, stream, next, BLOCK_BYTES, is_final)?;
        let kept = if chunk.start == next { overlap_start(&block) } else { block.len() };
        next = chunk.end();
        if chunk.is_empty() {
            break;
        }
        block.drain(..kept);
        block.extend_from_slice(&chunk.bytes);
        let start = next - block.len() as u64;
        let times = WriteTimes::new(dir, stream);
        let mut decoder = StreamDecoder { run: &run, stream, start, times };
        scan(&block, &mut decoder, needle.as_ref(), &mut matches);
    }
    Ok(LogPage { next, ..matches.into_page() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::OutputWriter;

    #[test]
    fn lines_have_the_time_of_their_first_byte_and_are_read_whole() {
        let node = tempfile::tempdir().unwrap();
        let dir = node.path().join("web.0.7");
        let stream = OutputStream::Stdout;
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join(crate::SOCKET), "").unwrap();
        let mut writer = OutputWriter::with_file_size(&dir, stream, 20_000);
        let long_line = "x".repeat(2 * LINE_BYTES_MAX) + "\n";
        for (text, now_ms) in [("a\nb", 100), ("c\n", 200), (&*long_line, 300), ("d", 400)] {
            writer.write(text.as_bytes(), now_ms).unwrap();
        }
        let search = |from, follows| {
            let page = search_stream(&dir, stream, from, follows, &LogFilter::default());
            let page = page.unwrap();
            (Vec::from_iter(page.lines.iter().map(|l| (l.time_ms, l.text.len()))), page.next)
        };
        let (lines, next) = search(0, true);
        assert_eq!(lines, [(100, 1), (100, 2), (300, LINE_BYTES_MAX), (300, LINE_BYTES_MAX)]);
        assert_eq!(search(next, false), (vec![(400, 1)], next + 1));
    }

    /// Compares the search of a stream, and of a segment with its lines, with a plain filter of all
    /// entries. One trace lies across the end of the first block.
    #[test]
    fn block_search_finds_what_a_look_at_every_line_finds() {
        let node = tempfile::tempdir().unwrap();
        let dir = node.path().join("web.0.7");
        let stream = OutputStream::Stdout;
        std::fs::create_dir(&dir).unwrap();
        let trace =
            "Traceback (most recent call last):\n  File \"a.py\", line 1\n    a()\nKeyError: 7\n";
        let mut writer = OutputWriter::new(&dir, stream);
        let mut written = 0;
        let mut text = Vec::new();
        for n in 0..1_100 {
            let padding =
                if written < BLOCK_BYTES { (BLOCK_BYTES - written).min(4_050) } else { 900 };
            let line = format!("{:<1$}\n", format!("served \"{n}\""), padding.max(70) - 50);
            let piece = line + if n % 100 == 0 || padding < 4_050 { trace } else { "" };
            writer.write(piece.as_bytes(), 1_000 + n / 3 * 10).unwrap();
            written += piece.len();
        }
        let mut all = Vec::new();
        let chunk = Chunk::read(&dir, stream, 0, 2 * BLOCK_BYTES, true).unwrap();
        chunk.for_each_line(&dir, stream, |line| all.push(line));
        assert!(chunk.end() > BLOCK_BYTES as u64);
        all.iter().for_each(|line| {
            text.extend(serde_json::to_vec(line).unwrap().into_iter().chain(*b"\n"))
        });
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::none());
        std::io::Write::write_all(&mut encoder, &text).unwrap();
        let segment = encoder.finish().unwrap();
        let middle = all[600].position();
        let parsed = synod_jobs_logs::entries_by_time(all);
        for query in [
            "grep=keyerror".into(),
            "grep=(?i)keyerror&whole_errors=1".into(),
            "grep=Traceback&whole_errors=1".into(),
            "grep=a.py|\"7\"&whole_errors=1&since_ms=1010".into(),
            "grep=served+\"10&tail=20".into(),
            "errors_only=1&since_ms=3000&until_ms=4600".into(),
            format!("errors_only=1&start={middle}"),
            format!("tail=7&start={middle}"),
            format!("tail=7&before={middle}"),
        ] {
            let filter = LogFilter::from_query(&query).unwrap();
            let mut expected = Matches::new(&filter);
            let wanted = parsed.iter().filter(|entry| {
                (entry.error.is_some() || !filter.errors_only)
                    && entry.lines.iter().any(|line| filter.matches_text(line))
            });
            wanted.flat_map(|entry| &entry.lines).for_each(|line| expected.add(line.clone()));
            let expected = expected.into_page().lines;
            assert_eq!(expected.is_empty(), query == "grep=keyerror");
            let found = search_stream(&dir, stream, 0, false, &filter).unwrap();
            assert!(found.lines == expected && found.next == chunk.end(), "{query}");
            assert!(crate::search_segment(&segment, &filter).lines == expected, "{query}");
        }
        assert!(crate::search_segment(&segment[..100_000], &LogFilter::default()).truncated);
    }
}
