//! Recovery of chunks spilled by earlier runs. The log is authoritative: a spilled chunk replaces
//! the log's samples only if the log's next sample after the previous chunk matches the chunk's
//! first timestamp and value. After the first mismatch, the rest of the series is replayed from the
//! log.

use crate::head_chunk::HeadChunk;
use crate::spill_format::{BODY_MAX, MAGIC, SeriesKey, SpillRecord, read, record_len};
use hashbrown::{DefaultHashBuilder, HashMap, HashTable};
use std::fs::File;
use std::hash::BuildHasher;
use std::io::{self, Read};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Suffix of spill files. The name before it is the start time of the chunks' block and a unique
/// run number.
const SUFFIX: &str = ".chunks";

/// Returns the name of the spill file for a block start time and run number.
pub(crate) fn file_name(begin: i64, run: u64) -> String {
    format!("{begin}_{run}{SUFFIX}")
}

fn parse_name(path: &Path) -> Option<(u64, i64)> {
    let name = path.file_name()?.to_str()?.strip_suffix(SUFFIX)?;
    let (begin, run) = name.split_once('_')?;
    Some((run.parse().ok()?, begin.parse().ok()?))
}

/// A spill file from an earlier run.
#[derive(Debug)]
pub(crate) struct PriorFile {
    /// Start time of the block that its chunks belong to.
    pub block_start: i64,
    pub path: PathBuf,
    pub file: Arc<File>,
    pub len: u64,
    /// Number of its chunks that the log has not confirmed.
    unconfirmed: usize,
}

/// The location of a spilled chunk.
#[derive(Clone, Debug)]
struct ChunkLocation {
    series: u32,
    first: i64,
    last: i64,
    /// Bit pattern of the first value.
    value: u64,
    file: u32,
    offset: u32,
    len: u32,
}

/// An index of the chunks spilled by earlier runs.
#[derive(Debug, Default)]
pub(crate) struct SpillIndex {
    files: Vec<PriorFile>,
    /// Concatenated encoded labels. `label_ranges` has the range of each series.
    label_bytes: Vec<u8>,
    label_ranges: Vec<Range<usize>>,
    by_labels: HashTable<u32>,
    hasher: DefaultHashBuilder,
    /// Chunks, ordered by series and time after [`SpillIndex::sort`].
    chunks: Vec<ChunkLocation>,
    /// For each series, its range in `chunks`.
    ranges: Vec<Range<u32>>,
    /// Descriptions of unreadable data.
    pub damage: Vec<String>,
}

/// Tracks which samples of a series are covered by spilled chunks.
#[derive(Clone, Debug)]
pub(crate) struct Coverage {
    /// Last covered timestamp.
    pub to: i64,
    /// Indices of the series' chunks: `start..next` are confirmed by the log, and `next..end` are
    /// not yet.
    start: u32,
    next: u32,
    end: u32,
}

impl Coverage {
    /// The coverage of a series without spilled chunks.
    pub const NONE: Coverage = Coverage { to: i64::MIN, start: 0, next: 0, end: 0 };

    /// Returns whether a sample past the covered range starts the next spilled chunk, and extends
    /// the coverage if so. After a mismatch no later sample is covered.
    pub fn try_extend(&mut self, index: &SpillIndex, timestamp_ms: i64, value: u64) -> bool {
        if self.next == self.end {
            return false;
        }
        let chunk = &index.chunks[self.next as usize];
        if (chunk.first, chunk.value) != (timestamp_ms, value) {
            self.end = self.next;
            return false;
        }
        self.to = chunk.last;
        self.next += 1;
        true
    }
}

impl SpillIndex {
    /// Reads all spill files in a directory, and returns the number of the new run. Corruption is
    /// not an error: the rest of the file's samples are replayed from the log.
    pub fn read(dir: &Path) -> io::Result<(SpillIndex, u64)> {
        let mut paths = Vec::new();
        let mut index = SpillIndex::default();
        for entry in std::fs::read_dir(dir)? {
            let path = entry?.path();
            match parse_name(&path) {
                Some((run, begin)) => paths.push((run, begin, path)),
                // Without a run in its name, a file was not meant to outlive its process.
                None => std::fs::remove_file(&path)?,
            }
        }
        paths.sort();
        let run = paths.last().map_or(0, |(run, ..)| run + 1);
        for (_, begin, path) in paths {
            let file = Arc::new(File::open(&path)?);
            let len = file.metadata()?.len();
            let number = index.files.len() as u32;
            let intact_len = index.read_file(number, &file)?;
            if intact_len < len {
                let name = path.display();
                let bytes = len - intact_len;
                index.damage.push(format!("the last {bytes} bytes of {name} cannot be read"));
            }
            index.files.push(PriorFile { block_start: begin, path, file, len, unconfirmed: 0 });
        }
        Ok((index, run))
    }

    /// Returns an empty index that records why the directory was unreadable.
    pub fn unreadable(dir: &Path, reason: &io::Error) -> SpillIndex {
        let damage = vec![format!("{} cannot be read and is recreated: {reason}", dir.display())];
        SpillIndex { damage, ..SpillIndex::default() }
    }

    /// Indexes one file and returns the length of its readable prefix.
    fn read_file(&mut self, number: u32, file: &File) -> io::Result<u64> {
        let mut file = file;
        let mut buffer = Vec::new();
        let mut begin = 0;
        let mut offset = 0;
        let mut series = HashMap::<SeriesKey, u32>::new();
        let mut chunks = Vec::<(SeriesKey, ChunkLocation)>::new();
        let mut ended = false;
        loop {
            let rest = &buffer[begin..];
            let needed_len = if offset == 0 { Some(MAGIC.len()) } else { record_len(rest) };
            let complete_len = needed_len.filter(|len| *len <= rest.len());
            let Some(len) = complete_len else {
                if ended || rest.len() > BODY_MAX {
                    break;
                }
                buffer.drain(..begin);
                begin = 0;
                let bytes_read = (&mut file).take(2 * BODY_MAX as u64).read_to_end(&mut buffer)?;
                ended = bytes_read == 0;
                continue;
            };
            let record = &rest[..len];
            if offset == 0 && record != MAGIC {
                break;
            }
            match read(record) {
                _ if offset == 0 => {}
                Some(SpillRecord::Series { key, labels }) => {
                    series.insert(key, self.intern_series(&record[labels]));
                }
                Some(SpillRecord::Chunk { key, first, last, data }) => {
                    let (Some(value), Ok(offset)) =
                        (first_value(&record[data]), u32::try_from(offset))
                    else {
                        break;
                    };
                    let len = len as u32;
                    chunks.push((
                        key,
                        ChunkLocation { series: 0, first, last, value, file: number, offset, len },
                    ));
                }
                Some(SpillRecord::Unrecoverable { .. }) => {}
                None => break,
            }
            (begin, offset) = (begin + len, offset + len as u64);
        }
        // Skip chunks whose labels are missing because the run ended before writing them.
        let resolved = chunks.into_iter().filter_map(|(key, chunk)| {
            series.get(&key).map(|series| ChunkLocation { series: *series, ..chunk })
        });
        self.chunks.extend(resolved);
        Ok(offset)
    }

    fn find(&self, labels: &[u8]) -> Option<u32> {
        let has_labels =
            |number: &u32| &self.label_bytes[self.label_ranges[*number as usize].clone()] == labels;
        self.by_labels.find(self.hasher.hash_one(labels), has_labels).copied()
    }

    fn intern_series(&mut self, labels: &[u8]) -> u32 {
        if let Some(known) = self.find(labels) {
            return known;
        }
        let number = self.label_ranges.len() as u32;
        let begin = self.label_bytes.len();
        self.label_bytes.extend_from_slice(labels);
        self.label_ranges.push(begin..self.label_bytes.len());
        let text = &self.label_bytes;
        let names = &self.label_ranges;
        let hasher = &self.hasher;
        let hash = |number: &u32| hasher.hash_one(&text[names[*number as usize].clone()]);
        self.by_labels.insert_unique(hasher.hash_one(labels), number, hash);
        number
    }

    /// Drops chunks before `floor` and sorts each series' chunks. Of chunks with the same start,
    /// the longest wins, since an open chunk is spilled repeatedly as it grows. Of other
    /// overlapping chunks, the earlier wins.
    pub fn sort(&mut self, floor: i64) {
        let mut chunks = std::mem::take(&mut self.chunks);
        chunks.retain(|chunk| chunk.last >= floor);
        chunks.sort_by_key(|c| (c.series, c.first, std::cmp::Reverse(c.last)));
        chunks.dedup_by(|next, before| next.series == before.series && next.first <= before.last);
        self.ranges = vec![0..0; self.label_ranges.len()];
        for (place, chunk) in chunks.iter().enumerate() {
            let range = &mut self.ranges[chunk.series as usize];
            let start = if range.start == range.end { place as u32 } else { range.start };
            *range = start..place as u32 + 1;
            self.files[chunk.file as usize].unconfirmed += 1;
        }
        self.chunks = chunks;
    }

    /// Returns the initial coverage of a series. `labels` is encoded as in the log.
    pub fn coverage_of(&self, labels: &[u8]) -> Coverage {
        let Some(series) = self.find(labels) else { return Coverage::NONE };
        let Range { start, end } = self.ranges[series as usize].clone();
        Coverage { start, next: start, end, ..Coverage::NONE }
    }

    /// Returns whether there are no chunks.
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Returns the chunks that the log confirmed, oldest first.
    pub fn confirmed_chunks(&mut self, coverage: &Coverage) -> Vec<HeadChunk> {
        let mut head_chunks = Vec::with_capacity((coverage.next - coverage.start) as usize);
        for chunk in &self.chunks[coverage.start as usize..coverage.next as usize] {
            let file = &mut self.files[chunk.file as usize];
            file.unconfirmed -= 1;
            let extent = (chunk.offset, chunk.len);
            head_chunks.push(HeadChunk::spilled(chunk.first, chunk.last, &file.file, extent));
        }
        head_chunks
    }

    /// Splits the files into those that the log fully confirmed and the rest. No later run may read
    /// the rest, because other samples may take the place of their contents.
    pub fn into_files(self) -> (Vec<PriorFile>, Vec<PriorFile>) {
        self.files.into_iter().partition(|file| file.unconfirmed == 0)
    }
}

/// Returns the bit pattern of a chunk's first value, which follows the count and the first
/// timestamp.
fn first_value(data: &[u8]) -> Option<u64> {
    let rest = data.get(2..)?;
    let value = rest.get(rest.iter().position(|byte| *byte < 0x80)? + 1..)?;
    Some(u64::from_be_bytes(*value.first_chunk()?))
}
