//! Sorts what a mapper prints, in a part for each reducer, with bounded memory: when the buffer is
//! full it is sorted and written as a run.

use crate::access::at;
use crate::runs::{LINE_MAX, Line, Writer};
use std::io;
use std::path::{Path, PathBuf};
use synod_mapreduce::{Job, Keys};

/// Before a line in the buffer: the lengths of what it is sorted by, and of all of it.
const LENGTHS: usize = 8;

/// A line in the buffer, by what it is sorted by.
#[derive(Clone, Copy)]
struct Entry {
    /// The first bytes of what it is sorted by: they nearly always decide.
    first: u64,
    part: u32,
    /// Where it is in the buffer. Of equal keys the earlier line is first.
    at: u32,
}

/// The first eight bytes of a key, in an order like its own.
pub fn first_bytes(key: &[u8]) -> u64 {
    match key.first_chunk::<8>() {
        Some(first) => u64::from_be_bytes(*first),
        None => key.iter().fold(0, |n, b| n << 8 | u64::from(*b)) << (64 - 8 * key.len().max(1)),
    }
}

/// Lines in memory.
pub struct Buffer {
    bytes: Vec<u8>,
    index: Vec<Entry>,
    limit: usize,
    reduces: u32,
    keys: Keys,
}

impl Buffer {
    /// For about so many bytes.
    pub fn new(job: &Job, memory: u64) -> Buffer {
        // Places in the buffer have 32 bits; the last line may be one of the longest.
        let most = (u32::MAX as usize) - 8 * LINE_MAX;
        let limit = usize::try_from(memory).unwrap_or(most).min(most);
        let (reduces, keys) = (job.reduces, job.keys.clone());
        Buffer { bytes: Vec::new(), index: Vec::new(), limit, reduces, keys }
    }

    /// Whether a line of this length has no room any more.
    pub fn is_full_for(&self, line: &[u8]) -> bool {
        let used = self.bytes.len() + self.index.len() * size_of::<Entry>();
        used + line.len() + LENGTHS > self.limit && !self.index.is_empty()
    }

    /// Whether there is nothing in it.
    pub fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    /// Adds a line without its end. It has a tab between key and value then, also if it had none.
    /// How many bytes it has.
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

    /// The line that begins here.
    fn line(&self, at: u32) -> Line<'_> {
        let from = at as usize + LENGTHS;
        let number = |at: usize| self.bytes[at..at + 4].try_into().map_or(0, u32::from_le_bytes);
        let [rank, all] = [from - 8, from - 4].map(|at| number(at) as usize);
        Line { bytes: &self.bytes[from..from + all], rank, apart: !self.keys.order.is_empty() }
    }

    /// Sorts them by part, key and place.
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

    /// The lines as they are sorted, each with its part.
    pub fn lines(&self) -> impl Iterator<Item = (u32, Line<'_>)> {
        self.index.iter().map(|entry| (entry.part, self.line(entry.at)))
    }

    /// Forgets them.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.index.clear();
    }
}

/// Sorted lines in the making.
pub struct Sorter {
    buffer: Buffer,
    writer: Writer,
    path: PathBuf,
    /// How often its buffer was full, or the last of it was written.
    pub runs: u32,
    /// Lines that it got.
    pub lines: u64,
    /// Bytes of them.
    pub bytes: u64,
}

impl Sorter {
    /// Writes into this file, and uses about `memory` bytes.
    pub fn new(path: &Path, job: &Job, memory: u64) -> io::Result<Sorter> {
        let writer = Writer::create(path, job.reduces).map_err(at(path))?;
        let (buffer, path) = (Buffer::new(job, memory), path.to_owned());
        Ok(Sorter { buffer, writer, path, runs: 0, lines: 0, bytes: 0 })
    }

    /// Adds a line without its end.
    pub fn add(&mut self, line: &[u8]) -> io::Result<()> {
        self.add_pair(line, self.buffer.keys.cut(line))
    }

    /// The same for a line that the combiner has printed.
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

    /// Writes the rest; how many runs the file has.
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
