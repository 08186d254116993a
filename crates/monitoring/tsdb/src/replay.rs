//! Log replay. One thread reads (`wal.rs`), one decodes, and several append. The main cost of a
//! sample is the cache miss on its series' chunk, so samples are batched and appended series by
//! series. Samples already in spill files (`spill_recovery.rs`) are skipped.
//!
//! **Invariants**: each series belongs to one appender, which receives its samples in order.

use crate::head::{Head, SeriesId};
use crate::head_histograms;
use crate::limits::Limits;
use crate::spill::ChunkSpiller;
use crate::spill_recovery::{Coverage, SpillIndex};
use crate::varint::{bits, unzigzag, varint};
use crate::wal::{HISTOGRAMS, OUT_OF_ORDER, ReplayStats, SAMPLES, SERIES};
use bytes::Bytes;
use std::num::NonZero;
use std::ops::Range;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{ScopedJoinHandle, available_parallelism, scope};
use synod_base::codec::{DecodeError, Reader};
use synod_promql::{Histogram, Labels, Sample};

/// Maximum number of appender threads.
const APPENDERS_MAX: usize = 4;
/// Samples per batch sent to an appender (6 MiB). `QUEUED_BATCHES_MAX` batches may be queued.
const BATCH_SAMPLES: usize = 1 << 18;
const BATCH_HISTOGRAMS: usize = 1 << 12;
const QUEUED_BATCHES_MAX: usize = 1;
/// Chunks are spilled whenever their memory has grown by this many bytes.
const SPILL_BYTES: usize = 16 << 20;
/// Sanity limit on series numbers.
const NUMBER_MAX: usize = 1 << 26;

/// A batch of samples for one appender, keyed by shard-local series number.
struct ReplayBatch {
    out_of_order: bool,
    samples: Vec<(u32, Sample)>,
    histograms: Vec<(u32, i64, Arc<Histogram>)>,
}

/// A handle to the thread that appends one shard of the series.
struct Appender<'scope> {
    batches: SyncSender<ReplayBatch>,
    pending: ReplayBatch,
    thread: ScopedJoinHandle<'scope, (Head, ReplayStats)>,
}

impl Appender<'_> {
    fn put(&mut self, out_of_order: bool, number: u32, sample: Sample) {
        if self.pending.out_of_order != out_of_order || self.pending.samples.len() >= BATCH_SAMPLES
        {
            self.flush();
            self.pending.out_of_order = out_of_order;
        }
        self.pending.samples.push((number, sample));
    }

    fn put_histogram(&mut self, number: u32, timestamp_ms: i64, histogram: Arc<Histogram>) {
        if self.pending.histograms.len() >= BATCH_HISTOGRAMS {
            self.flush();
        }
        self.pending.histograms.push((number, timestamp_ms, histogram));
    }

    fn flush(&mut self) {
        let histograms = std::mem::take(&mut self.pending.histograms);
        let samples =
            std::mem::replace(&mut self.pending.samples, Vec::with_capacity(BATCH_SAMPLES));
        // If the thread has exited, its panic is propagated on join.
        let _ = self.batches.send(ReplayBatch {
            out_of_order: self.pending.out_of_order,
            samples,
            histograms,
        });
    }
}

/// Appends batches until the channel closes.
fn run_appender(
    shard: (usize, usize),
    limits: Limits,
    floor: i64,
    batches: &Receiver<ReplayBatch>,
    spill: &Mutex<Option<&mut ChunkSpiller>>,
) -> (Head, ReplayStats) {
    let mut recovered = ReplayStats::default();
    let mut spilled_at = 0;
    let mut head = Head::new_shard(limits, floor);
    for ReplayBatch { out_of_order, mut samples, mut histograms } in batches {
        // The sort is stable, so each series' samples stay in time order.
        samples.sort_by_key(|(number, _)| *number);
        histograms.sort_by_key(|(number, ..)| *number);
        let mut histograms = histograms.into_iter().peekable();
        let mut append_histograms_before =
            |head: &mut Head, recovered: &mut ReplayStats, before: (u32, i64)| {
                while let Some((number, timestamp, h)) =
                    histograms.next_if(|next| (next.0, next.1) < before)
                {
                    let id = head.unlabelled_series(number);
                    match head.append_histogram(id, timestamp, &h) {
                        Ok(_) => recovered.samples += 1,
                        Err(_) => recovered.skipped += 1,
                    }
                }
            };
        for (number, sample) in samples {
            append_histograms_before(&mut head, &mut recovered, (number, sample.timestamp_ms));
            let id = head.unlabelled_series(number);
            let outcome =
                if out_of_order { head.put_late(id, sample) } else { head.append(id, sample) };
            match outcome {
                Ok(_) => recovered.samples += 1,
                Err(_) => recovered.skipped += 1,
            }
        }
        append_histograms_before(&mut head, &mut recovered, (u32::MAX, i64::MAX));
        if head.stats().chunk_bytes > spilled_at + SPILL_BYTES {
            let mut spill = spill.lock().unwrap_or_else(PoisonError::into_inner);
            // Chunks that cannot be written stay in memory, and the owner reports spill errors.
            let _ = spill.as_mut().map(|spill| spill.spill_shard(&mut head, shard));
            spilled_at = head.stats().chunk_bytes;
        }
    }
    (head, recovered)
}

/// Replays into `head` the records that `run` supplies.
pub(crate) fn replay<R>(
    head: &mut Head,
    spill_index: &mut SpillIndex,
    spill: Option<&mut ChunkSpiller>,
    run: impl FnOnce(&mut Replay<'_, '_>) -> R,
) -> (R, ReplayStats) {
    let count = available_parallelism().map_or(1, NonZero::get).min(APPENDERS_MAX);
    let limits = head.limits();
    let floor = head.floor();
    let spill = Mutex::new(spill);
    scope(|scope| {
        let start = |number| {
            let (batches, waiting) = sync_channel(QUEUED_BATCHES_MAX);
            let samples = Vec::with_capacity(BATCH_SAMPLES);
            let pending = ReplayBatch { out_of_order: false, samples, histograms: Vec::new() };
            let spill = &spill;
            let thread =
                scope.spawn(move || run_appender((number, count), limits, floor, &waiting, spill));
            Appender { batches, pending, thread }
        };
        let appenders = (0..count).map(start).collect();
        let newest = head.newest();
        let recovered = ReplayStats::default();
        let series_ids = Vec::new();
        let definitions = Vec::new();
        let text = Vec::new();
        let coverage = Vec::new();
        let mut replay = Replay {
            head,
            spill_index,
            series_ids,
            definitions,
            label_bytes: text,
            coverage,
            appenders,
            newest,
            recovered,
        };
        let result = run(&mut replay);
        (result, replay.finish())
    })
}

/// Decodes log records and distributes their samples to the appenders.
pub(crate) struct Replay<'head, 'scope> {
    /// Holds all series during replay, but not yet their samples.
    head: &'head mut Head,
    spill_index: &'head mut SpillIndex,
    /// Series by log number. `None` if the number is undefined or the head rejected the series.
    series_ids: Vec<Option<SeriesId>>,
    /// For each log number, the range of its encoded labels in `label_bytes`. Detects repeated
    /// definitions, which are common.
    definitions: Vec<Range<usize>>,
    label_bytes: Vec<u8>,
    /// For each slot, the samples covered by spill files.
    coverage: Vec<Coverage>,
    appenders: Vec<Appender<'scope>>,
    newest: i64,
    recovered: ReplayStats,
}

impl Replay<'_, '_> {
    /// Replays a record and returns the newest timestamp so far.
    pub fn record(&mut self, record: Bytes) -> i64 {
        if self.read(&record).is_err() {
            // The journal's checksum passed, so this is an unknown format and not corruption.
            self.recovered.skipped += 1;
        }
        self.newest
    }

    fn read(&mut self, record: &Bytes) -> Result<(), DecodeError> {
        let mut offset = 0;
        while let Some(kind) = record.get(offset) {
            offset += 1;
            match *kind {
                SERIES => {
                    let len = self.read_series(&record[offset..]);
                    offset += len.ok_or(DecodeError { item: "series", offset })?;
                }
                kind @ (SAMPLES | OUT_OF_ORDER) => {
                    let rest = &record[offset..];
                    let left = self.read_samples(kind == OUT_OF_ORDER, rest);
                    let left = left.ok_or(DecodeError { item: "samples", offset })?;
                    offset += rest.len() - left;
                }
                HISTOGRAMS => offset += self.read_histograms(record.slice(offset..))?,
                _ => return Err(DecodeError { item: "kind", offset }),
            }
        }
        Ok(())
    }

    /// Reads a series definition. Returns the bytes consumed, or `None` if it is malformed.
    fn read_series(&mut self, bytes: &[u8]) -> Option<usize> {
        let rest = &mut &*bytes;
        let number = usize::try_from(varint(rest)?).ok().filter(|n| *n <= NUMBER_MAX)?;
        let labels_start = bytes.len() - rest.len();
        let mut labels = Vec::new();
        for _ in 0..varint(rest)? {
            labels.push((read_string(rest)?, read_string(rest)?));
        }
        let len = bytes.len() - rest.len();
        let encoded_labels = &bytes[labels_start..len];
        if number >= self.series_ids.len() {
            self.series_ids.resize(number + 1, None);
            self.definitions.resize(number + 1, 0..0);
        }
        if self.label_bytes[self.definitions[number].clone()] == *encoded_labels {
            return Some(len);
        }
        self.definitions[number] =
            self.label_bytes.len()..self.label_bytes.len() + encoded_labels.len();
        self.label_bytes.extend_from_slice(encoded_labels);
        let id = self.head.series(&Labels::new(labels)).ok();
        self.series_ids[number] = id;
        if let Some(id) = id
            && id.slot_number() as usize >= self.coverage.len()
            && !self.spill_index.is_empty()
        {
            // Slots are assigned in order, so this series is new.
            self.coverage.resize(id.slot_number() as usize, Coverage::NONE);
            self.coverage.push(self.spill_index.coverage_of(encoded_labels));
        }
        Some(len)
    }

    /// Reads a histograms entry and returns the bytes consumed.
    fn read_histograms(&mut self, bytes: Bytes) -> Result<usize, DecodeError> {
        let total = bytes.len();
        let mut r = Reader::new(bytes);
        let timestamp_ms = unzigzag(r.varint("time")?);
        let in_blocks = timestamp_ms < self.head.floor();
        let shards = self.appenders.len();
        for _ in 0..r.varint("histograms")? {
            let number = r.varint("series")?;
            let histogram = head_histograms::get_histogram(&mut r)?;
            if in_blocks {
                self.recovered.in_blocks += 1;
                continue;
            }
            let id = self.series_ids.get(number as usize).copied().flatten();
            let Some(id) = id.filter(|_| histogram.check().is_ok()) else {
                self.recovered.skipped += 1;
                continue;
            };
            let slot = id.slot_number() as usize;
            let shard = slot % shards;
            let place = (slot / shards) as u32;
            self.appenders[shard].put_histogram(place, timestamp_ms, Arc::new(histogram));
        }
        if !in_blocks {
            self.newest = self.newest.max(timestamp_ms);
        }
        Ok(total - r.remaining())
    }

    /// Reads a samples entry. Returns the bytes remaining, or `None` if it is truncated.
    fn read_samples(&mut self, out_of_order: bool, bytes: &[u8]) -> Option<usize> {
        let rest = &mut &*bytes;
        let timestamp_ms = unzigzag(varint(rest)?);
        let count = varint(rest)?;
        let mut number = 0;
        let in_blocks = !out_of_order && timestamp_ms < self.head.floor();
        let shards = self.appenders.len();
        for _ in 0..count {
            let header = varint(rest)?;
            number = unzigzag(header >> 4).wrapping_add(number);
            let value = bits(rest, header as usize & 15)?;
            if in_blocks {
                self.recovered.in_blocks += 1;
                continue;
            }
            let Some(id) = self.series_ids.get(number as usize).copied().flatten() else {
                self.recovered.skipped += 1;
                continue;
            };
            let slot = id.slot_number() as usize;
            if !out_of_order
                && let Some(cover) = self.coverage.get_mut(slot)
                && (timestamp_ms <= cover.to
                    || cover.try_extend(self.spill_index, timestamp_ms, value))
            {
                self.recovered.from_spill += 1;
                continue;
            }
            let value = f64::from_bits(value);
            self.appenders[slot % shards].put(
                out_of_order,
                (slot / shards) as u32,
                Sample { timestamp_ms, value },
            );
        }
        if out_of_order {
            // Out-of-order samples go into the next cut, so the segment must be kept until then.
            self.newest = self.newest.max(self.head.floor());
        }
        if !in_blocks {
            self.newest = self.newest.max(timestamp_ms);
        }
        Some(rest.len())
    }

    /// Joins the appenders and merges their shards into the head.
    fn finish(self) -> ReplayStats {
        let shards = self.appenders.len();
        let mut recovered = self.recovered;
        recovered.samples += recovered.from_spill;
        // Close all channels before joining any thread, so that the appenders finish in parallel.
        let threads: Vec<_> = self
            .appenders
            .into_iter()
            .map(|mut appender| {
                appender.flush();
                appender.thread
            })
            .collect();
        for (shard, thread) in threads.into_iter().enumerate() {
            match thread.join() {
                Ok((part, count)) => {
                    self.head.merge_shard(part, |number| number * shards + shard);
                    recovered.samples += count.samples;
                    recovered.skipped += count.skipped;
                }
                Err(panic) => std::panic::resume_unwind(panic),
            }
        }
        for (slot, cover) in self.coverage.iter().enumerate() {
            self.head.prepend_chunks(slot, self.spill_index.confirmed_chunks(cover));
        }
        recovered
    }
}

/// Reads a length-prefixed string.
fn read_string<'a>(rest: &mut &'a [u8]) -> Option<&'a str> {
    let len = usize::try_from(varint(rest)?).ok()?;
    let (text, tail) = rest.split_at_checked(len)?;
    *rest = tail;
    std::str::from_utf8(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arbitrary_record_never_panics() {
        let mut rng = synod_base::Rng::new(7);
        let mut head = Head::new(Limits::default());
        replay(&mut head, &mut SpillIndex::default(), None, |replay| {
            for _ in 0..20_000 {
                let bytes: Vec<u8> = (0..rng.below(60)).map(|_| rng.below(256) as u8).collect();
                replay.record(bytes.into());
            }
        });
    }
}
