//! Cuts blocks from the head. The head is locked only long enough to scan a few thousand series or
//! copy the chunks of a few hundred.

use crate::block::bytes::{BlockError, damaged};
use crate::block::chunks::XOR;
use crate::block::meta::Compaction;
use crate::block::write::{BlockDest, BlockWriter, ChunkData};
use crate::block::{encode_floats, merge_chunks};
use crate::head::{Head, MemSeries, SeriesId};
use crate::head_chunk::{HeadChunk, SeriesSnapshot};
use crate::index::PairId;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// Number of series scanned per lock acquisition.
const SCAN_BATCH: usize = 4_096;
/// Number of series copied per lock acquisition.
const COPY_BATCH: usize = 256;

fn read(head: &RwLock<Head>) -> RwLockReadGuard<'_, Head> {
    head.read().unwrap_or_else(PoisonError::into_inner)
}

fn write(head: &RwLock<Head>) -> RwLockWriteGuard<'_, Head> {
    head.write().unwrap_or_else(PoisonError::into_inner)
}

/// The head's series with samples before `until`, sorted by labels within each block.
pub(crate) struct HeadCut {
    until: i64,
    range: i64,
    series: Vec<(SeriesId, Box<[PairId]>)>,
    pair_strings: HashMap<PairId, (Arc<str>, Arc<str>)>,
    /// For each block's start time, the indices of its series.
    blocks: BTreeMap<i64, Vec<u32>>,
}

impl HeadCut {
    /// Selects the series to cut. From now on the head accepts samples before `until` only as
    /// out-of-order samples.
    pub fn new(head: &RwLock<Head>, until: i64) -> HeadCut {
        write(head).raise_floor(until);
        let range = read(head).limits().block_range;
        let series = Vec::new();
        let pair_strings = HashMap::new();
        let blocks = BTreeMap::new();
        let mut cut = HeadCut { until, range, series, pair_strings, blocks };
        let mut slot = 0;
        let mut end = 1;
        while slot < end {
            let mut head = write(head);
            end = head.slots();
            head.visit_mut(slot..slot + SCAN_BATCH, |id, entry, index| {
                let starts = cut.block_starts(entry);
                if starts.is_empty() {
                    return;
                }
                for begin in starts {
                    cut.blocks.entry(begin).or_default().push(cut.series.len() as u32);
                }
                for pair in &entry.pairs {
                    cut.pair_strings.entry(*pair).or_insert_with(|| {
                        let (name, value) = index.text(*pair);
                        (name.clone(), value.clone())
                    });
                }
                cut.series.push((id, entry.pairs.clone()));
            });
            slot += SCAN_BATCH;
        }
        cut.sort();
        cut
    }

    /// Returns the start times of the blocks that a series contributes to.
    fn block_starts(&self, entry: &mut MemSeries) -> BTreeSet<i64> {
        let block_start =
            |timestamp: i64| timestamp.div_euclid(self.range).saturating_mul(self.range);
        let sealed = entry.sealed.iter().map(|c| c.first);
        let native = entry.native.iter().flat_map(|n| n.chunk_starts());
        let firsts = sealed.chain(entry.open.iter().map(|c| c.first_at())).chain(native);
        let mut starts: BTreeSet<i64> =
            firsts.filter(|timestamp| *timestamp < self.until).map(block_start).collect();
        for chunk in entry.out_of_order.iter_mut().flat_map(|late| late.begin_cut()) {
            let mut start = block_start(chunk.first);
            while start < self.until && start <= chunk.last {
                starts.insert(start);
                start += self.range;
            }
        }
        starts
    }

    fn sort(&mut self) {
        let mut pairs: Vec<PairId> = self.pair_strings.keys().copied().collect();
        pairs.sort_by(|a, b| self.pair_strings[a].cmp(&self.pair_strings[b]));
        let positions: HashMap<PairId, u32> = pairs.into_iter().zip(0..).collect();
        let keys: Vec<Vec<u32>> = self
            .series
            .iter()
            .map(|(_, pairs)| pairs.iter().map(|pair| positions[pair]).collect())
            .collect();
        for series in self.blocks.values_mut() {
            series.sort_by(|a, b| keys[*a as usize].cmp(&keys[*b as usize]));
        }
    }

    /// Returns the blocks' start times, oldest first.
    pub fn blocks(&self) -> Vec<i64> {
        self.blocks.keys().copied().collect()
    }

    /// Writes the block that starts at `begin`. Returns its directory, or `None` if it is empty.
    pub fn write(
        &self,
        head: &RwLock<Head>,
        begin: i64,
        dest: BlockDest<'_>,
    ) -> Result<Option<PathBuf>, BlockError> {
        let series = &self.blocks[&begin];
        let series_at = |number: &u32| &self.series[*number as usize];
        let pairs: BTreeSet<PairId> =
            series.iter().flat_map(|n| series_at(n).1.iter().copied()).collect();
        let texts = pairs.iter().map(|pair| &self.pair_strings[pair]);
        let symbols: BTreeSet<&Arc<str>> = texts.flat_map(|(n, v)| [n, v]).collect();
        let symbol_refs: HashMap<&str, u32> = symbols.iter().map(|s| &***s).zip(0..).collect();
        let labels: HashMap<PairId, (u32, u32)> = pairs
            .iter()
            .map(|pair| {
                let (name, value) = &self.pair_strings[pair];
                (*pair, (symbol_refs[&**name], symbol_refs[&**value]))
            })
            .collect();
        let symbols = symbols.into_iter().cloned().collect();
        let mut writer = BlockWriter::create(dest, symbols)?;
        let end = begin.saturating_add(self.range).min(self.until);
        for batch in series.chunks(COPY_BATCH) {
            let mut copied = Vec::with_capacity(batch.len());
            let locked = read(head);
            for number in batch {
                let Some(entry) = locked.get(series_at(number).0) else { continue };
                copied.push((number, copy_for_cut(entry, begin, end)?));
            }
            drop(locked);
            for (number, copied) in copied {
                let chunks = to_block_chunks(copied, self.range)?;
                let labels: Vec<_> = series_at(number).1.iter().map(|pair| labels[pair]).collect();
                writer.add(&labels, &chunks)?;
            }
        }
        let compaction = Compaction { level: 1, ..Compaction::default() };
        writer.finish((begin, end), compaction)
    }

    /// Drops the cut samples from the head. Call this after all blocks are written.
    pub fn trim_head(&self, head: &RwLock<Head>) {
        trim(head, self.until, true);
    }
}

/// Drops samples before `until` from the head, in batches. See [`Head::trim`].
pub fn trim(head: &RwLock<Head>, until: i64, written: bool) -> usize {
    let mut slot = 0;
    let mut end = 1;
    let mut removed = 0;
    while slot < end {
        let mut head = write(head);
        end = head.slots();
        removed += head.trim(slot..slot + SCAN_BATCH, until, written);
        slot += SCAN_BATCH;
    }
    removed
}

/// Copies the data of a series in `from..to` that belongs to the current cut.
fn copy_for_cut(entry: &MemSeries, from: i64, to: i64) -> Result<SeriesSnapshot, BlockError> {
    let in_range = |c: &&HeadChunk| c.first >= from && c.last < to;
    let mut chunks: Vec<HeadChunk> = entry.sealed.iter().filter(in_range).cloned().collect();
    let open =
        entry.open.iter().map(|c| HeadChunk::new(c.first_at(), c.last().timestamp_ms, &c.data()));
    chunks.extend(open.filter(|c| in_range(&c)));
    let native = entry.native.as_ref().map_or(Vec::new(), |n| n.chunks(from, to - 1, true));
    let mut out_of_order = Vec::new();
    match entry.out_of_order.as_ref().map_or(Ok(()), |l| l.cut_samples(from, to, &mut out_of_order))
    {
        Ok(()) => Ok(SeriesSnapshot { chunks, out_of_order, native }),
        Err(_) => damaged("cannot decode an out-of-order chunk"),
    }
}

/// Converts copied data to block chunks, re-encoding only if out-of-order samples must be merged
/// in.
fn to_block_chunks(mut copied: SeriesSnapshot, range: i64) -> Result<Vec<ChunkData>, BlockError> {
    let native = std::mem::take(&mut copied.native);
    let mut buffer = Vec::new();
    let mut histogram_chunks = Vec::with_capacity(native.len());
    for (encoding, chunk) in &native {
        let data = chunk.bytes(&mut buffer)?.into();
        histogram_chunks.push(ChunkData {
            min: chunk.first,
            max: chunk.last,
            encoding: *encoding,
            data,
        });
    }
    if !copied.out_of_order.is_empty() {
        let float_chunks = encode_floats(copied.into_samples(i64::MIN, i64::MAX)?, range);
        return Ok(merge_chunks(float_chunks.chain(histogram_chunks).collect()));
    }
    let mut chunks = Vec::with_capacity(copied.chunks.len());
    for chunk in &copied.chunks {
        let data = chunk.bytes(&mut buffer)?.into();
        chunks.push(ChunkData { min: chunk.first, max: chunk.last, encoding: XOR, data });
    }
    if !histogram_chunks.is_empty() {
        chunks.append(&mut histogram_chunks);
        chunks.sort_by_key(|c| c.min);
    }
    Ok(chunks)
}
