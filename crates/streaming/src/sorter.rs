//! External sort of a mapper's output, partitioned by reducer. A full buffer is sorted and spilled
//! as a run, which bounds memory.

use crate::access::at;
use crate::runs::{LINE_MAX, Line, Writer};
use std::io;
use std::path::{Path, PathBuf};
use synod_mapreduce::{Job, Keys};

/// The size of a buffered line's header: sort key length and total length.
const LENGTHS: usize = 8;

/// The sort index entry of a buffered line.
#[derive(Clone, Copy)]
struct Entry {
    /// The sort key's first bytes, which decide almost all comparisons.
    first: u64,
    part: u32,
    /// The offset in the buffer. It breaks ties, making the sort stable.
    at: u32,
}

/// Packs a key's first eight bytes into an integer that preserves their order.
pub fn first_bytes(key: &[u8]) -> u64 {
    match key.first_chunk::<8>() {
        Some(first) => u64::from_be_bytes(*first),
        None => key.iter().fold(0, |n, b| n << 8 | u64::from(*b)) << (64 - 8 * key.len().max(1)),
    }
}

/// An in-memory sort buffer.
pub struct Buffer {
    bytes: Vec<u8>,
    index: Vec<Entry>,
    limit: usize,
    reduces: u32,
    keys: Keys,
}

impl Buffer {
    /// Creates a buffer of about `memory` bytes.
    pub fn new(job: &Job, memory: u64) -> Buffer {
        // Offsets have 32 bits, and must leave room for a last line of maximum length.
        let most = (u32::MAX as usize) - 8 * LINE_MAX;
        let limit = usize::try_from(memory).unwrap_or(most).min(most);
        let (reduces, keys) = (job.reduces, job.keys.clone());
        Buffer { bytes: Vec::new(), index: Vec::new(), limit, reduces, keys }
    }

    /// Returns whether `line` no longer fits.
    pub fn is_full_for(&self, line: &[u8]) -> bool {
        let used = self.bytes.len() + self.index.len() * size_of::<Entry>();
        used + line.len() + LENGTHS > self.limit && !self.index.is_empty()
    }

    /// Returns whether the buffer is empty.
    pub fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    /// Adds a line given without its terminator, and returns its stored length. The stored line
    /// always has a tab between key and value.
    pub fn add(&mut self, line: &[u8]) -> usize {
        self.add_pair(self.keys.cut(line))
    }

    fn add_pair(&mut self, (key, value): (&[u8], &[u8])) -> usize {
        let (part, at) = (self.keys.part(key, self.reduces), self.bytes.len());
        self.bytes.extend_from_slice(&[0; LENGTHS]);
        self.keys.rank(key, &mut self.bytes);
        let text = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.bytes.push(b'\t');
        self.bytes.extend_from_slice(value);
        self.bytes.push(b'\n');
        let from = at + LENGTHS;
        let rank = if self.keys.order.is_empty() { key.len() } else { text - from };
        let all = self.bytes.len() - from;
        self.bytes[at..at + 4].copy_from_slice(&(rank as u32).to_le_bytes());
        self.bytes[at + 4..from].copy_from_slice(&(all as u32).to_le_bytes());
        let first = first_bytes(&self.bytes[from..from + rank]);
        self.index.push(Entry { first, part, at: at as u32 });
        self.bytes.len() - text
    }

    /// Returns the line at a buffer offset.
    fn line(&self, at: u32) -> Line<'_> {
        let from = at as usize + LENGTHS;
        let number = |at: usize| self.bytes[at..at + 4].try_into().map_or(0, u32::from_le_bytes);
        let [rank, all] = [from - 8, from - 4].map(|at| number(at) as usize);
        Line { bytes: &self.bytes[from..from + all], rank, apart: !self.keys.order.is_empty() }
    }

    /// Sorts by partition, key and insertion order.
    pub fn sort(&mut self) {
        let mut index = std::mem::take(&mut self.index);
        let rank = |entry: &Entry| self.line(entry.at).rank();
        index.sort_unstable_by(|a, b| {
            (a.part, a.first)
                .cmp(&(b.part, b.first))
                .then_with(|| rank(a).cmp(rank(b)))
                .then(a.at.cmp(&b.at))
        });
        self.index = index;
    }

    /// Iterates over the lines in index order, each with its partition.
    pub fn lines(&self) -> impl Iterator<Item = (u32, Line<'_>)> {
        self.index.iter().map(|entry| (entry.part, self.line(entry.at)))
    }

    /// Empties the buffer.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.index.clear();
    }
}

/// A sort buffer that spills to a run file.
pub struct Sorter {
    buffer: Buffer,
    writer: Writer,
    path: PathBuf,
    /// The number of runs written.
    pub runs: u32,
    /// Lines added.
    pub lines: u64,
    /// Bytes added.
    pub bytes: u64,
}

impl Sorter {
    /// Creates a sorter that writes to `path` and uses about `memory` bytes.
    pub fn new(path: &Path, job: &Job, memory: u64) -> io::Result<Sorter> {
        let writer = Writer::create(path, job.reduces).map_err(at(path))?;
        let (buffer, path) = (Buffer::new(job, memory), path.to_owned());
        Ok(Sorter { buffer, writer, path, runs: 0, lines: 0, bytes: 0 })
    }

    /// Adds a line given without its terminator.
    pub fn add(&mut self, line: &[u8]) -> io::Result<()> {
        self.add_pair(line, self.buffer.keys.cut(line))
    }

    /// Adds a line of combiner output.
    pub fn add_combined(&mut self, line: &[u8]) -> io::Result<()> {
        self.add_pair(line, self.buffer.keys.cut_combined(line))
    }

    fn add_pair(&mut self, line: &[u8], pair: (&[u8], &[u8])) -> io::Result<()> {
        if self.buffer.is_full_for(line) {
            self.spill()?;
        }
        self.lines += 1;
        self.bytes += self.buffer.add_pair(pair) as u64;
        Ok(())
    }

    fn spill(&mut self) -> io::Result<()> {
        self.write_run().map_err(at(&self.path))
    }

    fn write_run(&mut self) -> io::Result<()> {
        self.runs += 1;
        self.buffer.sort();
        for (part, line) in self.buffer.lines() {
            self.writer.put(part, line)?;
        }
        self.buffer.clear();
        self.writer.end_run()
    }

    /// Spills the remaining lines and returns the number of runs.
    pub fn finish(mut self) -> io::Result<u32> {
        if !self.buffer.is_empty() {
            self.spill()?;
        }
        self.writer.finish().map_err(at(&self.path))?;
        Ok(self.runs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_bytes_are_in_the_order_of_keys() {
        let keys = [&b""[..], b"\0", b"a", b"a\0", b"ab", b"abcdefgh", b"abcdefghi", b"\xff"];
        assert!(keys.is_sorted_by_key(|key| first_bytes(key)));
        assert_eq!(first_bytes(b"a"), 0x61 << 56);
    }
}
