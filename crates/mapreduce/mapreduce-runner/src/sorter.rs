//! External sort of a mapper's output, partitioned by reducer. A full buffer is sorted and spilled
//! as a run, which bounds memory.

use crate::fs_util::with_path;
use crate::run_file::{LINE_MAX, RunWriter, SortRecord};
use std::io;
use std::path::{Path, PathBuf};
use synod_mapreduce::{Job, KeyFormat};

/// The size of a buffered line's header: sort key length and total length.
const RECORD_HEADER_BYTES: usize = 8;

/// The sort index entry of a buffered line.
#[derive(Clone, Copy)]
struct IndexEntry {
    /// The sort key's first bytes, which decide almost all comparisons.
    key_prefix: u64,
    partition: u32,
    /// The offset in the buffer. It breaks ties, making the sort stable.
    offset: u32,
}

/// Packs a key's first eight bytes into an integer that preserves their order.
pub fn pack_key_prefix(key: &[u8]) -> u64 {
    match key.first_chunk::<8>() {
        Some(first) => u64::from_be_bytes(*first),
        None => key.iter().fold(0, |n, b| n << 8 | u64::from(*b)) << (64 - 8 * key.len().max(1)),
    }
}

/// An in-memory sort buffer.
pub struct SortBuffer {
    bytes: Vec<u8>,
    index: Vec<IndexEntry>,
    limit: usize,
    reduces: u32,
    keys: KeyFormat,
}

impl SortBuffer {
    /// Creates a buffer of about `memory` bytes.
    pub fn new(job: &Job, memory: u64) -> SortBuffer {
        // Offsets have 32 bits, and must leave room for a last line of maximum length.
        let max = (u32::MAX as usize) - 8 * LINE_MAX;
        let limit = usize::try_from(memory).unwrap_or(max).min(max);
        let reduces = job.reduces;
        let keys = job.keys.clone();
        SortBuffer { bytes: Vec::new(), index: Vec::new(), limit, reduces, keys }
    }

    /// Returns whether `line` no longer fits.
    pub fn is_full_for(&self, line: &[u8]) -> bool {
        let used = self.bytes.len() + self.index.len() * size_of::<IndexEntry>();
        used + line.len() + RECORD_HEADER_BYTES > self.limit && !self.index.is_empty()
    }

    /// Returns whether the buffer is empty.
    pub fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    /// Adds a line given without its terminator, and returns its stored length. The stored line
    /// always has a tab between key and value.
    pub fn add(&mut self, line: &[u8]) -> usize {
        self.add_pair(self.keys.split_line(line))
    }

    fn add_pair(&mut self, (key, value): (&[u8], &[u8])) -> usize {
        let partition = self.keys.partition_of(key, self.reduces);
        let offset = self.bytes.len();
        self.bytes.extend_from_slice(&[0; RECORD_HEADER_BYTES]);
        self.keys.append_sort_key(key, &mut self.bytes);
        let line_start = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.bytes.push(b'\t');
        self.bytes.extend_from_slice(value);
        self.bytes.push(b'\n');
        let record_start = offset + RECORD_HEADER_BYTES;
        let key_len =
            if self.keys.order.is_empty() { key.len() } else { line_start - record_start };
        let record_len = self.bytes.len() - record_start;
        self.bytes[offset..offset + 4].copy_from_slice(&(key_len as u32).to_le_bytes());
        self.bytes[offset + 4..record_start].copy_from_slice(&(record_len as u32).to_le_bytes());
        let key_prefix = pack_key_prefix(&self.bytes[record_start..record_start + key_len]);
        self.index.push(IndexEntry { key_prefix, partition, offset: offset as u32 });
        self.bytes.len() - line_start
    }

    /// Returns the line at a buffer offset.
    fn line(&self, offset: u32) -> SortRecord<'_> {
        let from = offset as usize + RECORD_HEADER_BYTES;
        let read_u32 =
            |offset: usize| self.bytes[offset..offset + 4].try_into().map_or(0, u32::from_le_bytes);
        let [key_len, record_len] = [from - 8, from - 4].map(|offset| read_u32(offset) as usize);
        SortRecord {
            bytes: &self.bytes[from..from + record_len],
            key_len,
            separate_key: !self.keys.order.is_empty(),
        }
    }

    /// Sorts by partition, key and insertion order.
    pub fn sort(&mut self) {
        let mut index = std::mem::take(&mut self.index);
        let sort_key = |entry: &IndexEntry| self.line(entry.offset).sort_key();
        index.sort_unstable_by(|a, b| {
            (a.partition, a.key_prefix)
                .cmp(&(b.partition, b.key_prefix))
                .then_with(|| sort_key(a).cmp(sort_key(b)))
                .then(a.offset.cmp(&b.offset))
        });
        self.index = index;
    }

    /// Iterates over the lines in index order, each with its partition.
    pub fn lines(&self) -> impl Iterator<Item = (u32, SortRecord<'_>)> {
        self.index.iter().map(|entry| (entry.partition, self.line(entry.offset)))
    }

    /// Empties the buffer.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.index.clear();
    }
}

/// A sort buffer that spills to a run file.
pub struct ExternalSorter {
    buffer: SortBuffer,
    writer: RunWriter,
    path: PathBuf,
    /// The number of runs written.
    pub runs: u32,
    /// Lines added.
    pub lines: u64,
    /// Bytes added.
    pub bytes: u64,
}

impl ExternalSorter {
    /// Creates a sorter that writes to `path` and uses about `memory` bytes.
    pub fn new(path: &Path, job: &Job, memory: u64) -> io::Result<ExternalSorter> {
        let writer = RunWriter::create(path, job.reduces).map_err(with_path(path))?;
        let buffer = SortBuffer::new(job, memory);
        let path = path.to_owned();
        Ok(ExternalSorter { buffer, writer, path, runs: 0, lines: 0, bytes: 0 })
    }

    /// Adds a line given without its terminator.
    pub fn add(&mut self, line: &[u8]) -> io::Result<()> {
        self.add_pair(line, self.buffer.keys.split_line(line))
    }

    /// Adds a line of combiner output.
    pub fn add_combined(&mut self, line: &[u8]) -> io::Result<()> {
        self.add_pair(line, self.buffer.keys.split_combined(line))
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
        self.write_run().map_err(with_path(&self.path))
    }

    fn write_run(&mut self) -> io::Result<()> {
        self.runs += 1;
        self.buffer.sort();
        for (partition, line) in self.buffer.lines() {
            self.writer.put(partition, line)?;
        }
        self.buffer.clear();
        self.writer.end_run()
    }

    /// Spills the remaining lines and returns the number of runs.
    pub fn finish(mut self) -> io::Result<u32> {
        if !self.buffer.is_empty() {
            self.spill()?;
        }
        self.writer.finish().map_err(with_path(&self.path))?;
        Ok(self.runs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_prefixes_preserve_sort_order() {
        let keys = [&b""[..], b"\0", b"a", b"a\0", b"ab", b"abcdefgh", b"abcdefghi", b"\xff"];
        assert!(keys.is_sorted_by_key(|key| pack_key_prefix(key)));
        assert_eq!(pack_key_prefix(b"a"), 0x61 << 56);
    }
}
