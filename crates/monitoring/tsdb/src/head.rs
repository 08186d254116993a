//! The head: the in-memory series.

mod mem_series;

use crate::block::bytes::BlockError;
use crate::chunk::Chunk;
use crate::head_chunk::{HeadChunk, SeriesSnapshot};
use crate::index::{HeadIndex, PairId};
use crate::limits::{AppendError, Limits};
use crate::spill::ChunkPosition;
use hashbrown::{DefaultHashBuilder, HashTable};
pub(crate) use mem_series::MemSeries;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, Hasher};
use std::ops::Range;
use synod_promql::{Labels, Matcher, Sample, Series};

/// Maximum number of samples per chunk.
const CHUNK_SAMPLES: usize = 240;
/// Sentinel for the newest timestamp of an empty head, and for the floor of a head that was never
/// cut.
const NEVER: i64 = i64::MIN / 4;

/// A handle to a series, valid while the series is in the head.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct SeriesId {
    slot: u32,
    generation: u32,
}

impl SeriesId {
    /// Returns the slot number, which the log uses as the series reference. A reused slot is
    /// redefined in the log before use.
    pub(crate) fn slot_number(self) -> u64 {
        u64::from(self.slot)
    }

    /// Returns the generation: the number of earlier series that used this slot.
    pub(crate) fn generation(self) -> u64 {
        u64::from(self.generation)
    }

    /// Maps an ID in a replay shard to the ID in the full head. See [`Head::merge_shard`].
    pub(crate) fn unshard(self, (shard, shards): (usize, usize)) -> SeriesId {
        SeriesId { slot: (self.slot as usize * shards + shard) as u32, generation: 0 }
    }

    /// Maps an ID in the full head to the ID in its replay shard.
    pub(crate) fn to_shard(self, (_, shards): (usize, usize)) -> SeriesId {
        SeriesId { slot: (self.slot as usize / shards) as u32, generation: 0 }
    }
}

/// The outcome of a successful append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendOutcome {
    /// The sample is the newest of its series.
    InOrder,
    /// The sample was accepted out of order.
    OutOfOrder,
    /// The sample is an exact duplicate and was ignored.
    Duplicate,
}

/// A label's name and value, as they arrive in a request.
pub type RawLabel<'a> = (&'a [u8], &'a [u8]);

fn raw(labels: &Labels) -> impl Iterator<Item = RawLabel<'_>> + Clone {
    labels.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()))
}

fn hash<'a>(hasher: &DefaultHashBuilder, labels: impl Iterator<Item = RawLabel<'a>>) -> u64 {
    let mut state = hasher.build_hasher();
    for (name, value) in labels {
        state.write(name);
        state.write(value);
    }
    state.finish()
}

#[derive(Debug, Default)]
struct Slot {
    /// Generation: the number of earlier series that used this slot.
    generation: u32,
    /// Reference count while the series has no samples. See [`Head::release`].
    refs: u32,
    entry: Option<Box<MemSeries>>,
}

/// Statistics of a head.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HeadStats {
    /// Number of series.
    pub series: usize,
    /// Number of distinct label pairs.
    pub pairs: usize,
    /// Number of chunks.
    pub chunks: usize,
    /// Memory used by chunks, in bytes.
    pub chunk_bytes: usize,
    /// Timestamp of the oldest sample, or 0 if there is none.
    pub oldest: i64,
    /// Timestamp of the newest sample, or 0 if there is none.
    pub newest: i64,
}

/// The in-memory series and their label index. The owner appends, and provides the lock for sharing
/// with readers.
#[derive(Debug)]
pub struct Head {
    limits: Limits,
    slots: Vec<Slot>,
    free: Vec<u32>,
    /// Slot numbers by label hash.
    by_labels: HashTable<u32>,
    hasher: DefaultHashBuilder,
    pub(crate) index: HeadIndex,
    newest: i64,
    /// Lower bound on the timestamps of in-order samples.
    oldest: i64,
    /// Samples before this time are in blocks or being written to one.
    floor: i64,
    /// Maximum age of an in-order sample relative to `newest`.
    span: i64,
    /// Number of in-order chunks. `chunk_bytes` is their memory plus that of out-of-order samples.
    chunks: usize,
    chunk_bytes: usize,
    /// Cached time range of one block.
    range: Range<i64>,
}

impl Head {
    /// Creates an empty head.
    pub fn new(limits: Limits) -> Head {
        Head {
            limits,
            slots: Vec::new(),
            free: Vec::new(),
            by_labels: HashTable::new(),
            hasher: DefaultHashBuilder::default(),
            index: HeadIndex::default(),
            newest: NEVER,
            oldest: i64::MAX,
            floor: NEVER,
            span: limits.head_span(),
            chunks: 0,
            chunk_bytes: 0,
            range: 0..0,
        }
    }

    fn entry(&self, id: SeriesId) -> Option<&MemSeries> {
        let slot = self.slots.get(id.slot as usize)?;
        slot.entry.as_deref().filter(|_| slot.generation == id.generation)
    }

    /// Looks up the series with these labels.
    pub fn find(&self, labels: &Labels) -> Option<SeriesId> {
        self.find_raw(raw(labels))
    }

    fn find_raw<'a>(&self, labels: impl Iterator<Item = RawLabel<'a>> + Clone) -> Option<SeriesId> {
        let has_labels = |number: &u32| {
            let entry = self.slots[*number as usize].entry.as_deref();
            entry.is_some_and(|e| self.index.has_labels(&e.pairs, labels.clone()))
        };
        let number = *self.by_labels.find(hash(&self.hasher, labels.clone()), has_labels)?;
        Some(SeriesId { slot: number, generation: self.slots[number as usize].generation })
    }

    /// Like [`Head::series`], but creates nothing. It finds a series only by labels in the form of
    /// [`Labels`]: sorted, unique, not empty, and valid UTF-8.
    pub fn existing_series(&mut self, labels: &[RawLabel<'_>]) -> Option<SeriesId> {
        self.find_raw(labels.iter().copied()).inspect(|id| self.acquire(*id))
    }

    fn acquire(&mut self, id: SeriesId) {
        let slot = &mut self.slots[id.slot as usize];
        slot.refs += u32::from(slot.entry.as_deref().is_some_and(MemSeries::is_empty));
    }

    /// Returns the series with these labels, creating it if needed. A caller that might not append
    /// a sample must call [`Head::release`].
    pub fn series(&mut self, labels: &Labels) -> Result<SeriesId, AppendError> {
        if let Some(id) = self.find(labels) {
            self.acquire(id);
            return Ok(id);
        }
        if self.by_labels.len() >= self.limits.series {
            return Err(AppendError::TooManySeries(self.limits.series));
        }
        if labels.len() > self.limits.labels {
            return Err(AppendError::TooManyLabels(self.limits.labels));
        }
        let bytes: usize = labels.iter().map(|(n, v)| n.len() + v.len()).sum();
        if bytes > self.limits.label_bytes {
            return Err(AppendError::TooManyLabels(self.limits.label_bytes));
        }
        let number = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            self.slots.len() as u32 - 1
        });
        let pairs = self.index.add(number, labels);
        let slot = &mut self.slots[number as usize];
        slot.entry = Some(Box::new(MemSeries { pairs, ..MemSeries::default() }));
        slot.refs = 1;
        let generation = slot.generation;
        let slots = &self.slots;
        let index = &self.index;
        let hasher = &self.hasher;
        self.by_labels.insert_unique(hash(hasher, raw(labels)), number, |number| {
            let entry = slots[*number as usize].entry.as_deref();
            entry.map_or(0, |e| hash(hasher, index.raw_labels(&e.pairs)))
        });
        Ok(SeriesId { slot: number, generation })
    }

    /// Creates an empty replay shard, whose series have no labels. See [`Head::unlabelled_series`].
    /// It has no age limit, since its samples were already accepted once and one series may be far
    /// ahead of another.
    pub(crate) fn new_shard(limits: Limits, floor: i64) -> Head {
        Head { floor, span: -NEVER, ..Head::new(limits) }
    }

    /// Returns the unlabelled series in slot `number`, creating it if needed. It gets its labels in
    /// [`Head::merge_shard`].
    pub(crate) fn unlabelled_series(&mut self, number: u32) -> SeriesId {
        let slot_index = number as usize;
        if slot_index >= self.slots.len() {
            self.slots.resize_with(slot_index + 1, Slot::default);
        }
        self.slots[slot_index].entry.get_or_insert_default();
        SeriesId { slot: number, generation: 0 }
    }

    /// Moves the samples of a replay shard into this head. `map_slot` maps the shard's slots to
    /// this head's, whose series must have no samples yet.
    pub(crate) fn merge_shard(&mut self, other: Head, map_slot: impl Fn(usize) -> usize) {
        for (number, slot) in other.slots.into_iter().enumerate() {
            let entry = self.slots.get_mut(map_slot(number)).and_then(|slot| slot.entry.as_mut());
            if let (Some(entry), Some(theirs)) = (entry, slot.entry) {
                let pairs = std::mem::take(&mut entry.pairs);
                **entry = MemSeries { pairs, ..*theirs };
            }
        }
        self.newest = self.newest.max(other.newest);
        self.oldest = self.oldest.min(other.oldest);
        self.chunks += other.chunks;
        self.chunk_bytes += other.chunk_bytes;
    }

    /// Prepends spilled chunks to a series. They must be older than its other chunks.
    pub(crate) fn prepend_chunks(&mut self, slot: usize, chunks: Vec<HeadChunk>) {
        let entry = self.slots.get_mut(slot).and_then(|slot| slot.entry.as_deref_mut());
        let (Some(entry), Some(first), Some(last)) = (entry, chunks.first(), chunks.last()) else {
            return;
        };
        self.chunks += chunks.len();
        self.oldest = self.oldest.min(first.first);
        self.newest = self.newest.max(last.last);
        entry.sealed.splice(0..0, chunks);
    }

    /// Appends a sample.
    pub fn append(&mut self, id: SeriesId, sample: Sample) -> Result<AppendOutcome, AppendError> {
        let min_time = self.min_valid_time();
        let slot =
            self.slots.get_mut(id.slot as usize).filter(|slot| slot.generation == id.generation);
        let entry =
            slot.and_then(|slot| slot.entry.as_deref_mut()).ok_or(AppendError::SeriesGone)?;
        if entry.native.is_some() {
            self.chunk_bytes -= entry.prepare_float(sample.timestamp_ms)?;
        }
        let Some(chunk) = &mut entry.open else {
            // The newest chunk may have been recovered from an earlier run.
            let last_sealed = entry.sealed.last().filter(|c| c.last >= sample.timestamp_ms);
            if let Some(last_sealed) = last_sealed.filter(|c| c.last == sample.timestamp_ms) {
                return if last_sealed.ends_with(sample) {
                    Ok(AppendOutcome::Duplicate)
                } else {
                    Err(AppendError::Duplicate)
                };
            }
            if sample.timestamp_ms < min_time || last_sealed.is_some() {
                let in_bounds = sample.timestamp_ms >= min_time;
                let reason =
                    if in_bounds { AppendError::OutOfOrder } else { AppendError::OutOfBounds };
                return self.append_late(id, sample, reason);
            }
            self.chunks += 1;
            self.chunk_bytes += entry.open.insert(Chunk::new(sample)).capacity();
            self.newest = self.newest.max(sample.timestamp_ms);
            self.oldest = self.oldest.min(sample.timestamp_ms);
            return Ok(AppendOutcome::InOrder);
        };
        let last = chunk.last();
        if sample.timestamp_ms == last.timestamp_ms {
            let is_duplicate = sample.value.to_bits() == last.value.to_bits();
            return if is_duplicate {
                Ok(AppendOutcome::Duplicate)
            } else {
                Err(AppendError::Duplicate)
            };
        }
        if sample.timestamp_ms < min_time {
            return self.append_late(id, sample, AppendError::OutOfBounds);
        }
        if sample.timestamp_ms < last.timestamp_ms {
            return self.append_late(id, sample, AppendError::OutOfOrder);
        }
        if !self.range.contains(&sample.timestamp_ms) {
            let block_start = self.limits.block_start(sample.timestamp_ms);
            self.range = block_start..block_start.saturating_add(self.limits.block_range);
        }
        // A chunk must not cross a block boundary.
        if chunk.len() < CHUNK_SAMPLES && chunk.first_at() >= self.range.start {
            let old_capacity = chunk.capacity();
            chunk.push(sample);
            self.chunk_bytes += chunk.capacity() - old_capacity;
        } else {
            if self.chunk_bytes > self.limits.head_bytes {
                return Err(AppendError::HeadFull(self.limits.head_bytes));
            }
            let full_chunk = std::mem::replace(chunk, Chunk::new(sample));
            self.chunk_bytes = self.chunk_bytes + chunk.capacity() - full_chunk.capacity();
            let sealed = HeadChunk::from(full_chunk.seal());
            self.chunk_bytes += sealed.memory();
            self.chunks += 1;
            if entry.sealed.len() == entry.sealed.capacity() {
                entry.sealed.reserve_exact(2);
            }
            entry.sealed.push(sealed);
        }
        self.newest = self.newest.max(sample.timestamp_ms);
        Ok(AppendOutcome::InOrder)
    }

    /// Appends an out-of-order sample if it is within the out-of-order window.
    fn append_late(
        &mut self,
        id: SeriesId,
        sample: Sample,
        error_if_disabled: AppendError,
    ) -> Result<AppendOutcome, AppendError> {
        match self.limits.out_of_order {
            0 => Err(error_if_disabled),
            window if sample.timestamp_ms < self.newest - window => Err(AppendError::TooOld),
            _ if self.chunk_bytes > self.limits.head_bytes => {
                Err(AppendError::HeadFull(self.limits.head_bytes))
            }
            _ => self.put_late(id, sample),
        }
    }

    /// Appends an out-of-order sample without checking the window.
    pub(crate) fn put_late(
        &mut self,
        id: SeriesId,
        sample: Sample,
    ) -> Result<AppendOutcome, AppendError> {
        let slot =
            self.slots.get_mut(id.slot as usize).filter(|slot| slot.generation == id.generation);
        let entry =
            slot.and_then(|slot| slot.entry.as_deref_mut()).ok_or(AppendError::SeriesGone)?;
        self.newest = self.newest.max(sample.timestamp_ms);
        let out_of_order = entry.out_of_order.get_or_insert_default();
        let before = out_of_order.bytes();
        let outcome = out_of_order.insert(sample);
        self.chunk_bytes += out_of_order.bytes() - before;
        outcome
    }

    pub(crate) fn entry_mut(&mut self, id: SeriesId) -> Option<&mut MemSeries> {
        let slot =
            self.slots.get_mut(id.slot as usize).filter(|slot| slot.generation == id.generation);
        slot.and_then(|slot| slot.entry.as_deref_mut())
    }

    /// Returns the oldest timestamp accepted for in-order samples.
    pub(crate) fn min_valid_time(&self) -> i64 {
        self.floor.max(self.newest - self.span)
    }

    /// Returns the chunk memory limit if it is exceeded.
    pub(crate) fn exceeded_limit(&self) -> Option<usize> {
        (self.chunk_bytes > self.limits.head_bytes).then_some(self.limits.head_bytes)
    }

    /// Updates the statistics after an append that added `chunks` chunks and changed the series'
    /// memory usage from `old_bytes` to `new_bytes`.
    pub(crate) fn account_append(
        &mut self,
        timestamp_ms: i64,
        chunks: usize,
        new_bytes: usize,
        old_bytes: usize,
    ) {
        self.chunks += chunks;
        self.chunk_bytes = self.chunk_bytes + new_bytes - old_bytes;
        self.newest = self.newest.max(timestamp_ms);
        self.oldest = self.oldest.min(timestamp_ms);
    }

    /// Returns the labels of a series.
    pub fn labels(&self, id: SeriesId) -> Option<Labels> {
        Some(self.index.labels(&self.entry(id)?.pairs))
    }

    fn matching<'a>(
        &'a self,
        matchers: &'a [Matcher],
    ) -> impl Iterator<Item = (SeriesId, &'a MemSeries)> {
        let (found, checks) = self.index.select(matchers, self.slots.len());
        let entries = found.into_iter().filter_map(|number| {
            let slot = &self.slots[number as usize];
            Some((SeriesId { slot: number, generation: slot.generation }, slot.entry.as_deref()?))
        });
        entries.filter(move |(_, e)| self.index.passes(&checks, &e.pairs))
    }

    /// Returns the series that satisfy all matchers.
    pub(crate) fn ids(&self, matchers: &[Matcher]) -> Vec<SeriesId> {
        self.matching(matchers).map(|(id, _)| id).collect()
    }

    /// Copies the data of a series in `from..=to`.
    pub(crate) fn copy(
        &self,
        id: SeriesId,
        from: i64,
        to: i64,
    ) -> Result<Option<SeriesSnapshot>, BlockError> {
        self.entry(id).map(|entry| entry.copy(from, to)).transpose()
    }

    /// Returns the matching series with their samples in `from..=to`. For a shared head, use
    /// [`crate::select`].
    pub fn select(
        &self,
        matchers: &[Matcher],
        from: i64,
        to: i64,
    ) -> Result<Vec<Series>, BlockError> {
        let mut found = Vec::new();
        for (_, entry) in self.matching(matchers) {
            let series = entry.copy(from, to)?.into_series(from, to, usize::MAX)?;
            if !series.is_empty() {
                found.push(Series { labels: self.index.labels(&entry.pairs), ..series });
            }
        }
        Ok(found)
    }

    /// Returns the labels of series that have samples in `from..=to` and match any of the matcher
    /// sets. An empty `sets` matches all series.
    pub fn labels_of(&self, sets: &[Vec<Matcher>], from: i64, to: i64) -> BTreeSet<Labels> {
        let sets = if sets.is_empty() { &[Vec::new()] } else { sets };
        let found = sets.iter().flat_map(|set| self.matching(set));
        found
            .filter(|(_, e)| e.overlaps(from, to))
            .map(|(_, e)| self.index.labels(&e.pairs))
            .collect()
    }

    /// Returns all label names in ascending order.
    pub fn label_names(&self) -> Vec<String> {
        self.index.names().map(str::to_owned).collect()
    }

    /// Returns all values of a label in ascending order.
    pub fn label_values(&self, name: &str) -> Vec<String> {
        self.index.values(name).map(str::to_owned).collect()
    }

    /// Returns the number of a label's values.
    pub fn value_count(&self, name: &str) -> usize {
        self.index.value_count(name)
    }

    /// Returns the number of series that have a label with this value, which is not empty.
    pub fn series_with(&self, name: &str, value: &str) -> usize {
        self.index.series_count(name, value)
    }

    /// Marks everything before `floor` as belonging to blocks. In-order samples before it are
    /// rejected from now on.
    pub fn raise_floor(&mut self, floor: i64) {
        self.floor = self.floor.max(floor);
    }

    /// Makes a head whose samples are all in blocks accept samples from `floor` on again.
    pub fn rewind(&mut self, floor: i64) {
        debug_assert!(self.newest < self.floor, "the head has samples that are in no block");
        self.floor = floor;
        self.newest = NEVER;
    }

    /// Returns the time before which samples are in blocks or being written to one.
    pub fn floor(&self) -> i64 {
        self.floor
    }

    /// Returns the timestamp of the newest sample, or a time far in the past if there is none.
    pub fn newest(&self) -> i64 {
        self.newest
    }

    /// Returns the end time of the next block if a cut is due.
    pub fn next_cut(&self) -> Option<i64> {
        let due = self.oldest < self.newest.saturating_sub(self.limits.head_span());
        due.then(|| self.limits.block_start(self.oldest) + self.limits.block_range)
    }

    /// Returns the number of series slots. See [`Head::trim`].
    pub fn slots(&self) -> usize {
        self.slots.len()
    }

    /// Calls `visitor` with mutable access to each series in `slots`.
    pub(crate) fn visit_mut(
        &mut self,
        slots: Range<usize>,
        mut visitor: impl FnMut(SeriesId, &mut MemSeries, &HeadIndex),
    ) {
        let end = slots.end.min(self.slots.len());
        for number in slots.start.min(end)..end {
            let slot = &mut self.slots[number];
            if let Some(entry) = slot.entry.as_deref_mut() {
                visitor(
                    SeriesId { slot: number as u32, generation: slot.generation },
                    entry,
                    &self.index,
                );
            }
        }
    }

    /// Calls `visit` for each series in `slots`.
    pub(crate) fn for_each_series(
        &self,
        slots: Range<usize>,
        mut visit: impl FnMut(SeriesId, &MemSeries),
    ) {
        let end = slots.end.min(self.slots.len());
        for number in slots.start.min(end)..end {
            let slot = &self.slots[number];
            let id = SeriesId { slot: number as u32, generation: slot.generation };
            slot.entry.iter().for_each(|entry| visit(id, entry));
        }
    }

    /// Replaces sealed chunks with their spilled copies, and records how much of each open chunk
    /// has been spilled.
    pub(crate) fn swap_spilled(&mut self, chunks: &[(SeriesId, ChunkPosition, HeadChunk)]) {
        for (id, place, chunk) in chunks {
            let slot = self
                .slots
                .get_mut(id.slot as usize)
                .filter(|slot| slot.generation == id.generation);
            let Some(entry) = slot.and_then(|slot| slot.entry.as_deref_mut()) else { continue };
            let sealed_index = match *place {
                ChunkPosition::Sealed(place) => place,
                ChunkPosition::Open(count) => {
                    entry.open.iter_mut().for_each(|open| open.mark_spilled(chunk.first, count));
                    continue;
                }
            };
            let Some(old) = entry.sealed.get_mut(sealed_index) else { continue };
            if (old.first, old.last) == (chunk.first, chunk.last) {
                self.chunk_bytes = self.chunk_bytes + chunk.memory() - old.memory();
                *old = chunk.clone();
            }
        }
    }

    /// Returns the entry of a series. See [`Head::visit_mut`].
    pub(crate) fn get(&self, id: SeriesId) -> Option<&MemSeries> {
        self.entry(id)
    }

    /// Drops the chunks in `slots` that end before `until`, removes series left empty, and returns
    /// how many were removed. If `written`, the samples are now in blocks, and only out-of-order
    /// samples present at the start of the cut are dropped. A pass over all slots must start at
    /// slot 0.
    pub fn trim(&mut self, slots: Range<usize>, until: i64, written: bool) -> usize {
        if slots.start == 0 {
            self.oldest = i64::MAX;
        }
        let mut removed = BTreeSet::new();
        let mut pairs = BTreeSet::new();
        let mut chunks = 0;
        let mut freed = 0;
        let mut oldest = self.oldest;
        let mut empty = Vec::new();
        self.visit_mut(slots, |id, entry, _| {
            if entry.is_empty() {
                return empty.push(id.slot);
            }
            let (count, bytes) = entry.trim(until, written);
            (chunks, freed) = (chunks + count, freed + bytes);
            oldest = oldest.min(entry.first_at().unwrap_or(i64::MAX));
            if entry.first_at().is_none() && entry.out_of_order.is_none() {
                removed.insert(id.slot);
                pairs.extend(&entry.pairs);
            }
        });
        // An empty series that is still referenced is about to receive a sample.
        for number in empty.into_iter().filter(|n| self.slots[*n as usize].refs == 0) {
            removed.insert(number);
            pairs.extend(self.slots[number as usize].entry.iter().flat_map(|entry| &entry.pairs));
        }
        self.oldest = oldest;
        (self.chunks, self.chunk_bytes) = (self.chunks - chunks, self.chunk_bytes - freed);
        self.remove_series(&removed, &pairs);
        removed.len()
    }

    /// Releases series, once per call to [`Head::series`]. Removes and returns those with no
    /// samples and no other references, so that rejected samples leave nothing behind.
    pub fn release(&mut self, ids: &[SeriesId]) -> Vec<SeriesId> {
        let mut removed = BTreeSet::new();
        let mut pairs = BTreeSet::new();
        let mut dropped = Vec::new();
        for id in ids {
            let slot = self
                .slots
                .get_mut(id.slot as usize)
                .filter(|slot| slot.generation == id.generation);
            let Some(slot) = slot else { continue };
            let Some(entry) = slot.entry.as_deref().filter(|entry| entry.is_empty()) else {
                continue;
            };
            slot.refs = slot.refs.saturating_sub(1);
            if slot.refs == 0 && removed.insert(id.slot) {
                pairs.extend(&entry.pairs);
                dropped.push(*id);
            }
        }
        self.remove_series(&removed, &pairs);
        dropped
    }

    /// Removes series. `pairs` must contain all of their label pairs.
    fn remove_series(&mut self, removed: &BTreeSet<u32>, pairs: &BTreeSet<PairId>) {
        for number in removed {
            let slot = &mut self.slots[*number as usize];
            let Some(entry) = slot.entry.take() else { continue };
            slot.generation += 1;
            self.free.push(*number);
            let hash = hash(&self.hasher, self.index.raw_labels(&entry.pairs));
            if let Ok(known) = self.by_labels.find_entry(hash, |n| n == number) {
                known.remove();
            }
        }
        self.index.remove(removed, pairs);
    }

    /// Drops samples older than the retention, and returns the number of series removed.
    pub fn drop_expired(&mut self) -> usize {
        self.trim(0..self.slots.len(), self.newest - self.limits.retention, false)
    }

    /// Returns the head's statistics. Out-of-order samples are included in `chunk_bytes` but not in
    /// `chunks`.
    pub fn stats(&self) -> HeadStats {
        let has_samples = self.oldest < i64::MAX;
        HeadStats {
            series: self.by_labels.len(),
            pairs: self.index.pairs(),
            chunks: self.chunks,
            chunk_bytes: self.chunk_bytes,
            oldest: if has_samples { self.oldest } else { 0 },
            newest: if has_samples { self.newest } else { 0 },
        }
    }

    /// Replaces the limits, except for the block range.
    pub fn set_limits(&mut self, limits: Limits) {
        self.limits = Limits { block_range: self.limits.block_range, ..limits };
    }

    /// Returns the current limits.
    pub fn limits(&self) -> Limits {
        self.limits
    }
}

#[cfg(test)]
mod tests;
