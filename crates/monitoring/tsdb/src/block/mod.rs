//! Blocks: the on-disk series of one time range. They use Prometheus's format (`tsdb/docs/format`
//! in its repository: index 2, chunks 1, tombstones 1, `meta.json` 1), optionally with packed
//! chunks.

pub(crate) mod bytes;
pub(crate) mod chunks;
mod columns;
pub(crate) mod index;
pub(crate) mod meta;
pub(crate) mod packed;
mod tombstones;
pub(crate) mod write;

use crate::chunk;
use crate::head_chunk::weight_of;
use crate::head_histograms::{self, is_histogram};
use crate::out_of_order::sort_dedup;
use bytes::{BlockError, FileReader, ReadAt, damaged};
use chunks::{ChunkReader, XOR};
use hashbrown::HashMap;
use index::{IndexReader, SeriesEntry, SeriesReader, SymbolCache};
use meta::{BlockId, BlockMeta, PACKED_SUFFIX};
use packed::{PackedFile, PackedReader, StoredChunk};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use synod_promql::{HistogramSample, Labels, Matcher, Sample, Series};
use tombstones::Tombstones;
use write::{ChunkData, FileSystem};

/// The chunks of a block.
#[derive(Debug)]
enum ChunkStore {
    /// The files in the `chunks` directory.
    Plain(Vec<FileReader>),
    /// The `packed` file.
    Packed(PackedFile<FileReader>),
}

impl ChunkStore {
    fn reader(&self) -> AnyChunkReader<'_> {
        match self {
            ChunkStore::Plain(files) => AnyChunkReader::Plain(ChunkReader::new(files)),
            ChunkStore::Packed(packed) => AnyChunkReader::Packed(PackedReader::new(packed)),
        }
    }
}

/// A sequential reader over either kind of chunk storage.
enum AnyChunkReader<'a> {
    Plain(ChunkReader<'a, FileReader>),
    Packed(PackedReader<'a, FileReader>),
}

impl AnyChunkReader<'_> {
    /// Returns the chunk at `chunk_ref` in Prometheus's format: encoding and data.
    fn get(&mut self, chunk_ref: u64) -> Result<(u8, &[u8]), BlockError> {
        match self {
            AnyChunkReader::Plain(reader) => reader.get(chunk_ref),
            AnyChunkReader::Packed(reader) => reader.get(chunk_ref),
        }
    }

    /// Appends the chunk's samples within `times`. Returns whether its encoding is known.
    fn read(
        &mut self,
        chunk_ref: u64,
        times: (i64, i64),
        floats: &mut Vec<Sample>,
        histograms: &mut Vec<HistogramSample>,
    ) -> Result<bool, BlockError> {
        let (encoding, data) = match self {
            AnyChunkReader::Plain(reader) => reader.get(chunk_ref)?,
            AnyChunkReader::Packed(reader) => match reader.stored_chunk(chunk_ref)? {
                (StoredChunk::Plain(encoding, data), _) => (encoding, data),
                (StoredChunk::Columns(data), columns) => {
                    let result = columns.read(data, times, floats);
                    return result.map(|()| true).or_else(packed::invalid_columns);
                }
            },
        };
        read_any(encoding, data, times, floats, histograms)
    }
}

/// A block opened for reading.
#[derive(Debug)]
pub struct Block {
    dir: PathBuf,
    meta: BlockMeta,
    bytes: u64,
    pub(crate) index: IndexReader<FileReader>,
    chunks: ChunkStore,
    tombstones: Tombstones,
    /// Whether a chunk with an unknown encoding has been encountered.
    unknown_chunks: AtomicBool,
}

impl Block {
    /// Opens the block in a directory. The directory name must be the ID in `meta.json`, followed
    /// by `.packed` if the chunks are packed.
    pub fn open(dir: &Path) -> Result<Block, BlockError> {
        Block::open_as(dir, is_packed_dir(dir))
    }

    /// Opens the block with packed or plain chunks, regardless of the directory suffix.
    pub(crate) fn open_as(dir: &Path, packed: bool) -> Result<Block, BlockError> {
        let meta = BlockMeta::read(&std::fs::read(dir.join("meta.json"))?)?;
        if BlockId::from_dir(dir) != meta.ulid.parse().ok() {
            return damaged(format!("meta.json belongs to a different block, {}", meta.ulid));
        }
        let index = IndexReader::open(FileReader::open(&dir.join("index"))?)?;
        let mut bytes = dir_size(dir)?;
        let chunks_dir = dir.join("chunks");
        let chunks = if packed {
            ChunkStore::Packed(PackedFile::open(FileReader::open(&dir.join(packed::FILE_NAME))?)?)
        } else {
            bytes += dir_size(&chunks_dir)?;
            ChunkStore::Plain(chunks::open(&chunks_dir)?)
        };
        let tombstones = match std::fs::read(dir.join("tombstones")) {
            Ok(bytes) => Tombstones::read(&bytes)?,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Tombstones::default(),
            Err(e) => return Err(e.into()),
        };
        let unknown_chunks = AtomicBool::new(false);
        Ok(Block { dir: dir.to_owned(), meta, bytes, index, chunks, tombstones, unknown_chunks })
    }

    /// Returns the block's metadata.
    pub fn meta(&self) -> &BlockMeta {
        &self.meta
    }

    /// Returns the block's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the total size of the block's files.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the size that the block has when unpacked.
    pub(crate) fn plain_bytes(&self) -> Result<u64, BlockError> {
        match &self.chunks {
            ChunkStore::Plain(_) => Ok(self.bytes),
            ChunkStore::Packed(packed) => Ok(self.bytes - packed.bytes() + packed.plain_bytes()?),
        }
    }

    /// Returns whether the chunks are packed, which is smaller but unreadable by Prometheus.
    pub fn is_packed(&self) -> bool {
        matches!(self.chunks, ChunkStore::Packed(_))
    }

    /// Writes the `packed` file next to the chunk files.
    pub(crate) fn write_packed(
        &self,
        files: &dyn FileSystem,
        stopping: &AtomicBool,
    ) -> Result<(), BlockError> {
        match &self.chunks {
            ChunkStore::Plain(chunks) => packed::write(&self.dir, chunks, files, stopping),
            ChunkStore::Packed(_) => Ok(()),
        }
    }

    /// Calls `visit` with the reference, encoding and data of each packed chunk, in order. Does
    /// nothing for a plain block.
    pub(crate) fn for_each_packed_chunk(
        &self,
        visit: impl FnMut(u64, u8, &[u8]) -> Result<(), BlockError>,
    ) -> Result<(), BlockError> {
        match &self.chunks {
            ChunkStore::Plain(_) => Ok(()),
            ChunkStore::Packed(packed) => packed.for_each_chunk(visit),
        }
    }

    /// Returns whether a query has encountered chunks with an unknown encoding.
    pub fn has_unknown_chunks(&self) -> bool {
        self.unknown_chunks.load(Ordering::Relaxed)
    }

    /// Returns whether the block's time range overlaps `from..=to`.
    pub fn overlaps(&self, from: i64, to: i64) -> bool {
        self.meta.min_time <= to && self.meta.max_time > from
    }

    /// Calls `visit` with the reference, labels and index entry of each matching series.
    fn for_each_match(
        &self,
        matchers: &[Matcher],
        mut visit: impl FnMut(u32, Labels, SeriesEntry) -> Result<(), BlockError>,
    ) -> Result<(), BlockError> {
        let (series_refs, pending) = self.index.select(matchers)?;
        let mut pending: Vec<CachedMatcher<'_>> =
            pending.into_iter().map(CachedMatcher::new).collect();
        let mut symbols = SymbolCache::new(&self.index);
        let mut reader = SeriesReader::new(&self.index);
        'series: for number in series_refs {
            let entry = reader.get(number)?;
            for matcher in &mut pending {
                if !matcher.is_match(&entry.labels, &mut symbols)? {
                    continue 'series;
                }
            }
            let mut pairs = Vec::with_capacity(entry.labels.len());
            for (name, value) in &entry.labels {
                pairs.push((symbols.get(*name)?, symbols.get(*value)?));
            }
            if !pairs.is_sorted_by(|a, b| a.0 < b.0) {
                return damaged(format!("the labels of series {number} are not in order"));
            }
            visit(number, Labels::from_sorted(pairs), entry)?;
        }
        Ok(())
    }

    /// Returns the matching series with their samples in `from..=to`. `budget` is the remaining
    /// sample budget, and is reduced by the samples returned.
    pub fn select(
        &self,
        matchers: &[Matcher],
        from: i64,
        to: i64,
        budget: &mut usize,
    ) -> Result<Vec<Series>, BlockError> {
        let mut found = Vec::new();
        let mut reader = self.chunks.reader();
        self.for_each_match(matchers, |number, labels, entry| {
            let mut samples = Vec::new();
            let mut histograms = Vec::new();
            let mut weight = 0;
            for chunk in entry.chunks.iter().filter(|c| c.min <= to && c.max >= from) {
                let before = histograms.len();
                if !reader.read(chunk.position, (from, to), &mut samples, &mut histograms)? {
                    self.unknown_chunks.store(true, Ordering::Relaxed);
                }
                weight += weight_of(&histograms[before..]);
                if samples.len() + weight > *budget {
                    return Err(BlockError::TooManySamples);
                }
            }
            let deleted = |timestamp: &i64| {
                self.tombstones.ranges(number).iter().any(|(a, b)| (a..=b).contains(&timestamp))
            };
            samples.retain(|s| !deleted(&s.timestamp_ms));
            histograms.retain(|h| !deleted(&h.timestamp_ms));
            let series = Series {
                labels,
                samples: sort_dedup(samples),
                histograms: head_histograms::sort_dedup_histograms(histograms),
            };
            *budget = budget.checked_sub(series.weight()).ok_or(BlockError::TooManySamples)?;
            if !series.is_empty() {
                found.push(series);
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Adds to `found` the labels of series that have chunks in `from..=to` and match any of the
    /// matcher sets. An empty `sets` matches all series.
    pub fn labels_of(
        &self,
        sets: &[Vec<Matcher>],
        from: i64,
        to: i64,
        found: &mut impl Extend<Labels>,
    ) -> Result<(), BlockError> {
        let sets = if sets.is_empty() { &[Vec::new()] } else { sets };
        for set in sets {
            self.for_each_match(set, |_, labels, entry| {
                if entry.chunks.iter().any(|c| c.min <= to && c.max >= from) {
                    found.extend([labels]);
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Returns all label names in ascending order.
    pub fn label_names(&self) -> impl Iterator<Item = &str> {
        self.index.names()
    }

    /// Returns all values of a label in ascending order.
    pub fn label_values(&self, name: &str) -> Result<Vec<String>, BlockError> {
        let mut values = Vec::new();
        self.index.values(name, |value, _| values.push(value.to_owned()))?;
        Ok(values)
    }

    /// Reads every chunk to verify its checksum.
    pub(crate) fn verify(&self) -> Result<(), BlockError> {
        let mut contents = self.contents()?;
        while let Some((number, entry)) = contents.next()? {
            contents.chunks(number, &entry)?;
        }
        Ok(())
    }

    /// Returns a cursor over all series, for copying them to another block.
    pub(crate) fn contents(&self) -> Result<SeriesCursor<'_>, BlockError> {
        Ok(SeriesCursor {
            block: self,
            series_refs: self.index.all_postings()?.into_iter(),
            series: SeriesReader::new(&self.index),
            chunks: self.chunks.reader(),
        })
    }
}

/// A matcher applied to one series at a time. It caches its label's symbol and the result for each
/// value symbol.
struct CachedMatcher<'a> {
    matcher: &'a Matcher,
    name: Option<u32>,
    cache: HashMap<u32, bool>,
}

impl<'a> CachedMatcher<'a> {
    fn new(matcher: &'a Matcher) -> CachedMatcher<'a> {
        CachedMatcher { matcher, name: None, cache: HashMap::new() }
    }

    fn is_match<R: ReadAt>(
        &mut self,
        labels: &[(u32, u32)],
        symbols: &mut SymbolCache<'_, R>,
    ) -> Result<bool, BlockError> {
        let mut found = None;
        for (name, value) in labels {
            let has_name = match self.name {
                Some(known) => known == *name,
                None => *symbols.get(*name)? == *self.matcher.name,
            };
            if has_name {
                self.name = Some(*name);
                found = Some(*value);
                break;
            }
        }
        let Some(value) = found else { return Ok(self.matcher.is_match("")) };
        if let Some(is_match) = self.cache.get(&value) {
            return Ok(*is_match);
        }
        let is_match = self.matcher.is_match(&symbols.get(value)?);
        self.cache.insert(value, is_match);
        Ok(is_match)
    }
}

fn read_chunk(data: &[u8], from: i64, to: i64, out: &mut Vec<Sample>) -> Result<(), BlockError> {
    let result = chunk::for_each_sample(data, |sample| {
        if (from..=to).contains(&sample.timestamp_ms) {
            out.push(sample);
        }
    });
    result.or_else(|_| damaged("a chunk is truncated"))
}

/// Decodes a chunk of any encoding. Returns whether the encoding is known.
fn read_any(
    encoding: u8,
    data: &[u8],
    (from, to): (i64, i64),
    floats: &mut Vec<Sample>,
    histograms: &mut Vec<HistogramSample>,
) -> Result<bool, BlockError> {
    match encoding {
        XOR => read_chunk(data, from, to, floats).map(|()| true),
        _ if is_histogram(encoding) => {
            let result = head_histograms::read(&[(encoding, data)], (from, to), histograms, floats);
            result.or_else(|_| damaged("cannot decode a histogram chunk"))
        }
        _ => Ok(false),
    }
}

/// Returns whether the directory name marks the block as packed.
pub(crate) fn is_packed_dir(dir: &Path) -> bool {
    dir.as_os_str().as_encoded_bytes().ends_with(PACKED_SUFFIX.as_bytes())
}

/// Returns the total size of the files in a directory, excluding subdirectories.
fn dir_size(dir: &Path) -> Result<u64, BlockError> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        let metadata = entry?.metadata()?;
        bytes += if metadata.is_file() { metadata.len() } else { 0 };
    }
    Ok(bytes)
}

/// See [`Block::contents`].
pub(crate) struct SeriesCursor<'a> {
    block: &'a Block,
    series_refs: std::vec::IntoIter<u32>,
    series: SeriesReader<'a, FileReader>,
    chunks: AnyChunkReader<'a>,
}

impl SeriesCursor<'_> {
    /// Returns the reference and index entry of the next series.
    pub fn next(&mut self) -> Result<Option<(u32, SeriesEntry)>, BlockError> {
        let Some(number) = self.series_refs.next() else { return Ok(None) };
        Ok(Some((number, self.series.get(number)?)))
    }

    /// Returns the chunks of a series with tombstones applied.
    pub fn chunks(
        &mut self,
        number: u32,
        entry: &SeriesEntry,
    ) -> Result<Vec<ChunkData>, BlockError> {
        let deleted = self.block.tombstones.ranges(number);
        let mut chunks = Vec::with_capacity(entry.chunks.len());
        for chunk in &entry.chunks {
            let (encoding, data) = self.chunks.get(chunk.position)?;
            let min = chunk.min;
            let max = chunk.max;
            let is_known_encoding = encoding == XOR || is_histogram(encoding);
            if !is_known_encoding || !deleted.iter().any(|(from, to)| *from <= max && *to >= min) {
                chunks.push(ChunkData { min, max, encoding, data: data.into() });
                continue;
            }
            let mut samples = Vec::new();
            let mut histograms = Vec::new();
            let all_times = (i64::MIN, i64::MAX);
            if !read_any(encoding, data, all_times, &mut samples, &mut histograms)? {
                chunks.push(ChunkData { min, max, encoding, data: data.into() });
                continue;
            }
            let keep = |timestamp: i64| {
                !deleted.iter().any(|(from, to)| (*from..=*to).contains(&timestamp))
            };
            samples.retain(|s| keep(s.timestamp_ms));
            histograms.retain(|h| keep(h.timestamp_ms));
            chunks.extend(encode_mixed(samples, histograms));
        }
        Ok(chunks)
    }
}

/// Encodes unsorted samples into chunks.
pub(crate) fn encode_floats(samples: Vec<Sample>, range: i64) -> impl Iterator<Item = ChunkData> {
    let chunks = crate::out_of_order::encode_chunks(sort_dedup(samples), range);
    chunks.into_iter().map(|c| ChunkData { min: c.first, max: c.last, encoding: XOR, data: c.data })
}

/// Encodes unsorted floats and histograms into chunks, starting a new chunk whenever the sample
/// type changes.
fn encode_mixed(samples: Vec<Sample>, histograms: Vec<HistogramSample>) -> Vec<ChunkData> {
    let samples = sort_dedup(samples);
    let histograms = head_histograms::sort_dedup_histograms(histograms);
    let mut floats = &samples[..];
    let mut natives = &histograms[..];
    let mut chunks = Vec::new();
    while !floats.is_empty() || !natives.is_empty() {
        let next = natives.first().map_or(i64::MAX, |h| h.timestamp_ms);
        let (run, rest) = floats.split_at(floats.partition_point(|s| s.timestamp_ms < next));
        chunks.extend(encode_floats(run.to_vec(), i64::MAX));
        // If both types have the same timestamp, the histogram wins.
        floats = match rest.first() {
            Some(s) if s.timestamp_ms == next => &rest[1..],
            _ => rest,
        };
        let next = floats.first().map_or(i64::MAX, |s| s.timestamp_ms);
        let (run, rest) = natives.split_at(natives.partition_point(|h| h.timestamp_ms < next));
        for (encoding, c) in head_histograms::encode_histograms(run) {
            chunks.push(ChunkData { min: c.first, max: c.last, encoding, data: c.data });
        }
        natives = rest;
    }
    chunks
}

/// Merges chunks from several sources into time order, re-encoding those that overlap. For
/// duplicate timestamps the first source wins. Unknown or unreadable chunks are passed through.
pub(crate) fn merge_chunks(chunks: Vec<ChunkData>) -> Vec<ChunkData> {
    if chunks.is_sorted_by(|a, b| a.max < b.min) {
        return chunks;
    }
    let mut chunks: Vec<(usize, ChunkData)> = chunks.into_iter().enumerate().collect();
    chunks.sort_by_key(|(_, c)| c.min);
    let mut merged = Vec::new();
    let mut group = Vec::new();
    let mut end = i64::MIN;
    for (source, chunk) in chunks {
        if chunk.min > end {
            merged.extend(merge_overlapping(std::mem::take(&mut group)));
        }
        end = end.max(chunk.max);
        group.push((source, chunk));
    }
    merged.extend(merge_overlapping(group));
    merged
}

/// Merges a time-ordered group of overlapping chunks, each paired with its source position.
fn merge_overlapping(group: Vec<(usize, ChunkData)>) -> Vec<ChunkData> {
    let mut samples = Vec::new();
    let mut histograms = Vec::new();
    let times = (i64::MIN, i64::MAX);
    let mut decode = |(_, c): &&(usize, ChunkData)| {
        let result = read_any(c.encoding, &c.data, times, &mut samples, &mut histograms);
        result.unwrap_or(false)
    };
    let mut by_source: Vec<_> = group.iter().collect();
    by_source.sort_by_key(|(source, _)| *source);
    if group.len() < 2 || !by_source.iter().all(&mut decode) {
        return group.into_iter().map(|(_, chunk)| chunk).collect();
    }
    encode_mixed(samples, histograms)
}

/// The merged symbol table of several blocks, with each block's mapping into it.
pub(crate) struct MergedSymbols {
    pub list: Vec<Arc<str>>,
    pub mappings: Vec<Vec<u32>>,
}

/// Merges the symbol tables. An error includes the index of the unreadable block.
pub(crate) fn merge_symbols(blocks: &[Arc<Block>]) -> Result<MergedSymbols, (usize, BlockError)> {
    let mut readers: Vec<_> = blocks.iter().map(|b| index::SymbolIter::new(&b.index)).collect();
    let mut next = Vec::new();
    for (number, reader) in readers.iter_mut().enumerate() {
        next.push(reader.next().map_err(|error| (number, error))?);
    }
    let mut list = Vec::<Arc<str>>::new();
    let mut mappings = vec![Vec::new(); blocks.len()];
    while let Some(min) = next.iter().flatten().min().cloned() {
        let sources = readers.iter_mut().zip(&mut next).zip(&mut mappings).enumerate();
        for (number, ((reader, next), map)) in sources {
            if next.as_ref() == Some(&min) {
                map.push(list.len() as u32);
                let after = reader.next().map_err(|error| (number, error))?;
                if after.as_ref().is_some_and(|after| *after <= min) {
                    let reason = "the symbols are not in order".into();
                    return Err((number, BlockError::Damaged(reason)));
                }
                *next = after;
            }
        }
        list.push(min.into());
    }
    Ok(MergedSymbols { list, mappings })
}
