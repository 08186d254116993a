//! Reads a run's output files as lines.

use crate::files::{WriteTimes, may_be_running, read};
use std::io;
use std::path::Path;
use synod_jobs::logs::{LogFilter, LogLine, LogPage, Matches, OutputStream};

/// A longer line is split after this many bytes.
const LINE_BYTES_MAX: usize = 16 << 10;
/// The chunk size and the maximum chunks per search, so that a busy task cannot keep a search
/// running forever.
const CHUNK_BYTES: usize = 1 << 20;
const CHUNKS_MAX: usize = 32;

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
            let newline = rest.iter().take(LINE_BYTES_MAX + 1).position(|byte| *byte == b'\n');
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
            let (time_ms, text) =
                (times.timestamp_at(offset), String::from_utf8_lossy(text).into_owned());
            visit(LogLine { time_ms, run: run.clone(), stream, offset, text });
        }
    }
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
    let (mut matches, mut next) = (Matches::new(filter), from);
    for _ in 0..CHUNKS_MAX {
        let chunk = Chunk::read(dir, stream, next, CHUNK_BYTES, is_final)?;
        chunk.for_each_line(dir, stream, |line| matches.add(line));
        next = chunk.end();
        if chunk.is_empty() {
            break;
        }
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
        let (dir, stream) = (node.path().join("web.0.7"), OutputStream::Stdout);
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
}
