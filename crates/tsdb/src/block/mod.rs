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
use crate::held::weight_of;
use crate::late::merged;
use crate::native::{self, is_native};
use bytes::{Fault, FileAt, ReadAt, damaged};
use chunks::{ChunkWalk, XOR};
use hashbrown::HashMap;
use index::{IndexReader, SeriesEntry, SeriesWalk, Symbols};
use meta::{BlockId, Meta, PACKED};
use packed::{Packed, PackedWalk, Stored};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use synod_promql::{HistogramSample, Labels, Matcher, Sample, Series};
use tombstones::Tombstones;
use write::{ChunkData, Files};

/// The chunks of a block.
#[derive(Debug)]
enum Chunks {
    /// The files in the `chunks` directory.
    Plain(Vec<FileAt>),
    /// The `packed` file.
    Packed(Packed<FileAt>),
}

impl Chunks {
    fn walk(&self) -> Walk<'_> {
        match self {
            Chunks::Plain(files) => Walk::Plain(ChunkWalk::new(files)),
            Chunks::Packed(packed) => Walk::Packed(PackedWalk::new(packed)),
        }
    }
}

/// A sequential reader over either kind of chunk storage.
enum Walk<'a> {
    Plain(ChunkWalk<'a, FileAt>),
    Packed(PackedWalk<'a, FileAt>),
}

impl Walk<'_> {
    /// Returns the chunk at reference `at` in Prometheus's format: encoding and data.
    fn get(&mut self, at: u64) -> Result<(u8, &[u8]), Fault> {
        match self {
            Walk::Plain(walk) => walk.get(at),
            Walk::Packed(walk) => walk.get(at),
        }
    }

    /// Appends the chunk's samples within `times`. Returns whether its encoding is known.
    fn read(
        &mut self,
        at: u64,
        times: (i64, i64),
        numbers: &mut Vec<Sample>,
        histograms: &mut Vec<HistogramSample>,
    ) -> Result<bool, Fault> {
        let (encoding, data) = match self {
            Walk::Plain(walk) => walk.get(at)?,
            Walk::Packed(walk) => match walk.stored(at)? {
                (Stored::Plain(encoding, data), _) => (encoding, data),
                (Stored::Columns(data), columns) => {
                    let read = columns.read(data, times, numbers);
                    return read.map(|()| true).or_else(packed::unreadable);
                }
            },
        };
        read_any(encoding, data, times, numbers, histograms)
    }
}

/// A block opened for reading.
#[derive(Debug)]
pub struct Block {
    folder: PathBuf,
    meta: Meta,
    bytes: u64,
    pub(crate) index: IndexReader<FileAt>,
    chunks: Chunks,
    tombstones: Tombstones,
    /// Whether a chunk with an unknown encoding has been encountered.
    other_chunks: AtomicBool,
}

impl Block {
    /// Opens the block in a directory. The directory name must be the ID in `meta.json`, followed
    /// by `.packed` if the chunks are packed.
    pub fn open(folder: &Path) -> Result<Block, Fault> {
        Block::open_as(folder, named_packed(folder))
    }

    /// Opens the block with packed or plain chunks, regardless of the directory suffix.
    pub(crate) fn open_as(folder: &Path, packed: bool) -> Result<Block, Fault> {
        let meta = Meta::read(&std::fs::read(folder.join("meta.json"))?)?;
        if BlockId::of_folder(folder) != meta.ulid.parse().ok() {
            return damaged(format!("meta.json is that of {}", meta.ulid));
        }
        let index = IndexReader::open(FileAt::open(&folder.join("index"))?)?;
        let (mut bytes, chunks) = (size(folder)?, folder.join("chunks"));
        let chunks = if packed {
            Chunks::Packed(Packed::open(FileAt::open(&folder.join(packed::NAME))?)?)
        } else {
            bytes += size(&chunks)?;
            Chunks::Plain(chunks::open(&chunks)?)
        };
        let tombstones = match std::fs::read(folder.join("tombstones")) {
            Ok(bytes) => Tombstones::read(&bytes)?,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Tombstones::default(),
            Err(e) => return Err(e.into()),
        };
        let other_chunks = AtomicBool::new(false);
        Ok(Block {
            folder: folder.to_owned(),
            meta,
            bytes,
            index,
            chunks,
            tombstones,
            other_chunks,
        })
    }

    /// Returns the block's metadata.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Returns the block's directory.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the total size of the block's files.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the size that the block has when unpacked.
    pub(crate) fn plain_bytes(&self) -> Result<u64, Fault> {
        match &self.chunks {
            Chunks::Plain(_) => Ok(self.bytes),
            Chunks::Packed(packed) => Ok(self.bytes - packed.bytes() + packed.plain_bytes()?),
        }
    }

    /// Returns whether the chunks are packed, which is smaller but unreadable by Prometheus.
    pub fn is_packed(&self) -> bool {
        matches!(self.chunks, Chunks::Packed(_))
    }

    /// Writes the `packed` file next to the chunk files.
    pub(crate) fn write_packed(
        &self,
        files: &dyn Files,
        stopping: &AtomicBool,
    ) -> Result<(), Fault> {
        match &self.chunks {
            Chunks::Plain(chunks) => packed::write(&self.folder, chunks, files, stopping),
            Chunks::Packed(_) => Ok(()),
        }
    }

    /// Calls `take` with the reference, encoding and data of each packed chunk, in order. Does
    /// nothing for a plain block.
    pub(crate) fn each_packed(
        &self,
        take: impl FnMut(u64, u8, &[u8]) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        match &self.chunks {
            Chunks::Plain(_) => Ok(()),
            Chunks::Packed(packed) => packed.each(take),
        }
    }

    /// Returns whether a query has encountered chunks with an unknown encoding.
    pub fn has_other_chunks(&self) -> bool {
        self.other_chunks.load(Ordering::Relaxed)
    }

    /// Returns whether the block's time range overlaps `from..=to`.
    pub fn overlaps(&self, from: i64, to: i64) -> bool {
        self.meta.min_time <= to && self.meta.max_time > from
    }

    /// Calls `take` with the reference, labels and index entry of each matching series.
    fn matching(
        &self,
        matchers: &[Matcher],
        mut take: impl FnMut(u32, Labels, SeriesEntry) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let (numbers, asked) = self.index.select(matchers)?;
        let mut asked: Vec<Asked<'_>> = asked.into_iter().map(Asked::new).collect();
        let mut symbols = Symbols::new(&self.index);
        let mut walk = SeriesWalk::new(&self.index);
        'series: for number in numbers {
            let entry = walk.get(number)?;
            for one in &mut asked {
                if !one.takes(&entry.labels, &mut symbols)? {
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
            take(number, Labels::sorted(pairs), entry)?;
        }
        Ok(())
    }

    /// Returns the matching series with their samples in `from..=to`. `most` is the remaining
    /// sample budget, and is reduced by the samples returned.
    pub fn select(
        &self,
        matchers: &[Matcher],
        from: i64,
        to: i64,
        most: &mut usize,
    ) -> Result<Vec<Series>, Fault> {
        let (mut found, mut walk) = (Vec::new(), self.chunks.walk());
        self.matching(matchers, |number, labels, entry| {
            let (mut samples, mut histograms, mut weight) = (Vec::new(), Vec::new(), 0);
            for chunk in entry.chunks.iter().filter(|c| c.min <= to && c.max >= from) {
                let before = histograms.len();
                if !walk.read(chunk.at, (from, to), &mut samples, &mut histograms)? {
                    self.other_chunks.store(true, Ordering::Relaxed);
                }
                weight += weight_of(&histograms[before..]);
                if samples.len() + weight > *most {
                    return Err(Fault::TooMany);
                }
            }
            let gone =
                |at: &i64| self.tombstones.of(number).iter().any(|(a, b)| (a..=b).contains(&at));
            samples.retain(|s| !gone(&s.at));
            histograms.retain(|h| !gone(&h.at));
            let series =
                Series { labels, samples: merged(samples), histograms: native::merged(histograms) };
            *most = most.checked_sub(series.weight()).ok_or(Fault::TooMany)?;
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
        found: &mut BTreeSet<Labels>,
    ) -> Result<(), Fault> {
        let sets = if sets.is_empty() { &[Vec::new()] } else { sets };
        for set in sets {
            self.matching(set, |_, labels, entry| {
                if entry.chunks.iter().any(|c| c.min <= to && c.max >= from) {
                    found.insert(labels);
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
    pub fn label_values(&self, name: &str) -> Result<Vec<String>, Fault> {
        let mut all = Vec::new();
        self.index.values(name, |value, _| all.push(value.to_owned()))?;
        Ok(all)
    }

    /// Reads every chunk to verify its checksum.
    pub(crate) fn check(&self) -> Result<(), Fault> {
        let mut contents = self.contents()?;
        while let Some((number, entry)) = contents.next()? {
            contents.chunks(number, &entry)?;
        }
        Ok(())
    }

    /// Returns a cursor over all series, for copying them to another block.
    pub(crate) fn contents(&self) -> Result<Contents<'_>, Fault> {
        Ok(Contents {
            block: self,
            numbers: self.index.all()?.into_iter(),
            series: SeriesWalk::new(&self.index),
            chunks: self.chunks.walk(),
        })
    }
}

/// A matcher applied to one series at a time. It caches its label's symbol and the result for each
/// value symbol.
struct Asked<'a> {
    matcher: &'a Matcher,
    name: Option<u32>,
    known: HashMap<u32, bool>,
}

impl<'a> Asked<'a> {
    fn new(matcher: &'a Matcher) -> Asked<'a> {
        Asked { matcher, name: None, known: HashMap::new() }
    }

    fn takes<R: ReadAt>(
        &mut self,
        labels: &[(u32, u32)],
        symbols: &mut Symbols<'_, R>,
    ) -> Result<bool, Fault> {
        let mut found = None;
        for (name, value) in labels {
            let is = match self.name {
                Some(known) => known == *name,
                None => *symbols.get(*name)? == *self.matcher.name,
            };
            if is {
                self.name = Some(*name);
                found = Some(*value);
                break;
            }
        }
        let Some(value) = found else { return Ok(self.matcher.takes("")) };
        if let Some(takes) = self.known.get(&value) {
            return Ok(*takes);
        }
        let takes = self.matcher.takes(&symbols.get(value)?);
        self.known.insert(value, takes);
        Ok(takes)
    }
}

fn read_chunk(data: &[u8], from: i64, to: i64, out: &mut Vec<Sample>) -> Result<(), Fault> {
    let read = chunk::each(data, |sample| {
        if (from..=to).contains(&sample.at) {
            out.push(sample);
        }
    });
    read.or_else(|_| damaged("a chunk ends before its samples do"))
}

/// Decodes a chunk of any encoding. Returns whether the encoding is known.
fn read_any(
    encoding: u8,
    data: &[u8],
    (from, to): (i64, i64),
    numbers: &mut Vec<Sample>,
    histograms: &mut Vec<HistogramSample>,
) -> Result<bool, Fault> {
    match encoding {
        XOR => read_chunk(data, from, to, numbers).map(|()| true),
        _ if is_native(encoding) => {
            let read = native::read(&[(encoding, data)], (from, to), histograms, numbers);
            read.or_else(|_| damaged("a chunk of histograms cannot be read"))
        }
        _ => Ok(false),
    }
}

/// Returns whether the directory name marks the block as packed.
pub(crate) fn named_packed(folder: &Path) -> bool {
    folder.as_os_str().as_encoded_bytes().ends_with(PACKED.as_bytes())
}

/// Returns the total size of the files in a directory, excluding subdirectories.
fn size(folder: &Path) -> Result<u64, Fault> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(folder)? {
        let found = entry?.metadata()?;
        bytes += if found.is_file() { found.len() } else { 0 };
    }
    Ok(bytes)
}

/// See [`Block::contents`].
pub(crate) struct Contents<'a> {
    block: &'a Block,
    numbers: std::vec::IntoIter<u32>,
    series: SeriesWalk<'a, FileAt>,
    chunks: Walk<'a>,
}

impl Contents<'_> {
    /// Returns the reference and index entry of the next series.
    pub fn next(&mut self) -> Result<Option<(u32, SeriesEntry)>, Fault> {
        let Some(number) = self.numbers.next() else { return Ok(None) };
        Ok(Some((number, self.series.get(number)?)))
    }

    /// Returns the chunks of a series with tombstones applied.
    pub fn chunks(&mut self, number: u32, entry: &SeriesEntry) -> Result<Vec<ChunkData>, Fault> {
        let gone = self.block.tombstones.of(number);
        let mut all = Vec::with_capacity(entry.chunks.len());
        for chunk in &entry.chunks {
            let (encoding, data) = self.chunks.get(chunk.at)?;
            let (min, max) = (chunk.min, chunk.max);
            let known = encoding == XOR || is_native(encoding);
            if !known || !gone.iter().any(|(from, to)| *from <= max && *to >= min) {
                all.push(ChunkData { min, max, encoding, data: data.into() });
                continue;
            }
            let (mut samples, mut histograms) = (Vec::new(), Vec::new());
            let all_times = (i64::MIN, i64::MAX);
            if !read_any(encoding, data, all_times, &mut samples, &mut histograms)? {
                all.push(ChunkData { min, max, encoding, data: data.into() });
                continue;
            }
            let stays = |at: i64| !gone.iter().any(|(from, to)| (*from..=*to).contains(&at));
            samples.retain(|s| stays(s.at));
            histograms.retain(|h| stays(h.at));
            all.extend(of_both(samples, histograms));
        }
        Ok(all)
    }
}

/// Encodes unsorted samples into chunks.
pub(crate) fn repacked(samples: Vec<Sample>, range: i64) -> impl Iterator<Item = ChunkData> {
    let chunks = crate::late::packed(merged(samples), range);
    chunks.into_iter().map(|c| ChunkData { min: c.first, max: c.last, encoding: XOR, data: c.data })
}

/// Encodes unsorted floats and histograms into chunks, starting a new chunk whenever the sample
/// type changes.
fn of_both(samples: Vec<Sample>, histograms: Vec<HistogramSample>) -> Vec<ChunkData> {
    let (samples, histograms) = (merged(samples), native::merged(histograms));
    let (mut numbers, mut natives, mut all) = (&samples[..], &histograms[..], Vec::new());
    while !numbers.is_empty() || !natives.is_empty() {
        let next = natives.first().map_or(i64::MAX, |h| h.at);
        let (run, rest) = numbers.split_at(numbers.partition_point(|s| s.at < next));
        all.extend(repacked(run.to_vec(), i64::MAX));
        // If both types have the same timestamp, the histogram wins.
        numbers = match rest.first() {
            Some(s) if s.at == next => &rest[1..],
            _ => rest,
        };
        let next = numbers.first().map_or(i64::MAX, |s| s.at);
        let (run, rest) = natives.split_at(natives.partition_point(|h| h.at < next));
        for (encoding, c) in native::packed(run) {
            all.push(ChunkData { min: c.first, max: c.last, encoding, data: c.data });
        }
        natives = rest;
    }
    all
}

/// Merges chunks from several sources into time order, re-encoding those that overlap. For
/// duplicate timestamps the first source wins. Unknown or unreadable chunks are passed through.
pub(crate) fn joined(chunks: Vec<ChunkData>) -> Vec<ChunkData> {
    if chunks.is_sorted_by(|a, b| a.max < b.min) {
        return chunks;
    }
    let mut chunks: Vec<(usize, ChunkData)> = chunks.into_iter().enumerate().collect();
    chunks.sort_by_key(|(_, c)| c.min);
    let (mut all, mut group, mut end) = (Vec::new(), Vec::new(), i64::MIN);
    for (source, chunk) in chunks {
        if chunk.min > end {
            all.extend(as_one(std::mem::take(&mut group)));
        }
        end = end.max(chunk.max);
        group.push((source, chunk));
    }
    all.extend(as_one(group));
    all
}

/// Merges a time-ordered group of overlapping chunks, each paired with its source position.
fn as_one(group: Vec<(usize, ChunkData)>) -> Vec<ChunkData> {
    let (mut samples, mut histograms, times) = (Vec::new(), Vec::new(), (i64::MIN, i64::MAX));
    let mut all = |(_, c): &&(usize, ChunkData)| {
        let read = read_any(c.encoding, &c.data, times, &mut samples, &mut histograms);
        read.unwrap_or(false)
    };
    let mut by_source: Vec<_> = group.iter().collect();
    by_source.sort_by_key(|(source, _)| *source);
    if group.len() < 2 || !by_source.iter().all(&mut all) {
        return group.into_iter().map(|(_, chunk)| chunk).collect();
    }
    of_both(samples, histograms)
}

/// The merged symbol table of several blocks, with each block's mapping into it.
pub(crate) struct AllSymbols {
    pub list: Vec<Arc<str>>,
    pub of_blocks: Vec<Vec<u32>>,
}

/// Merges the symbol tables. An error includes the index of the unreadable block.
pub(crate) fn symbols_of(blocks: &[Arc<Block>]) -> Result<AllSymbols, (usize, Fault)> {
    let mut walks: Vec<_> = blocks.iter().map(|b| index::SymbolWalk::new(&b.index)).collect();
    let mut next = Vec::new();
    for (number, walk) in walks.iter_mut().enumerate() {
        next.push(walk.next().map_err(|fault| (number, fault))?);
    }
    let (mut list, mut of_blocks) = (Vec::<Arc<str>>::new(), vec![Vec::new(); blocks.len()]);
    while let Some(least) = next.iter().flatten().min().cloned() {
        let each = walks.iter_mut().zip(&mut next).zip(&mut of_blocks).enumerate();
        for (number, ((walk, next), map)) in each {
            if next.as_ref() == Some(&least) {
                map.push(list.len() as u32);
                let after = walk.next().map_err(|fault| (number, fault))?;
                if after.as_ref().is_some_and(|after| *after <= least) {
                    let what = "the symbols are not in order".into();
                    return Err((number, Fault::Damaged(what)));
                }
                *next = after;
            }
        }
        list.push(least.into());
    }
    Ok(AllSymbols { list, of_blocks })
}
