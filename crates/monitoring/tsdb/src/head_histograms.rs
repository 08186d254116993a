//! Native histograms in the head, stored alongside a series' float samples. They must arrive in
//! order, and their chunks stay in memory until they are in a block.

use crate::chunk::{CorruptChunk, SealedChunk};
use crate::head::{AppendOutcome, Head, MemSeries, SeriesId};
use crate::head_chunk::HeadChunk;
use crate::histogram_chunk::{DecodedSample, FLOAT, HistogramChunk, INTEGER, for_each_histogram};
use crate::limits::AppendError;
use std::sync::Arc;
use synod_base::codec::{DecodeError, Reader, put_varint};
use synod_promql::{Histogram, HistogramSample, ResetHint, STALE, Sample};

/// A histogram chunk with its encoding.
pub(crate) type EncodedChunk = (u8, HeadChunk);

/// The histogram chunks of one series.
#[derive(Debug, Default)]
pub(crate) struct HistogramSeries {
    open: Option<HistogramChunk>,
    /// Oldest first, with their encodings.
    sealed: Vec<(u8, SealedChunk)>,
}

impl HistogramSeries {
    pub fn first_at(&self) -> Option<i64> {
        let open = self.open.as_ref().map(HistogramChunk::first_at);
        self.sealed.first().map(|(_, c)| c.first).or(open)
    }

    pub fn last_at(&self) -> Option<i64> {
        let open = self.open.as_ref().map(HistogramChunk::last_at);
        open.or(self.sealed.last().map(|(_, c)| c.last))
    }

    /// Returns the number of chunks and their memory usage in bytes.
    pub fn size(&self) -> (usize, usize) {
        let sealed = self.sealed.iter().map(|(_, c)| c.data.len()).sum::<usize>();
        let open = self.open.as_ref().map_or(0, HistogramChunk::memory);
        (self.sealed.len() + usize::from(self.open.is_some()), sealed + open)
    }

    /// Seals the open chunk, so that the next sample starts a new one.
    fn close(&mut self) {
        self.sealed.extend(self.open.take().map(HistogramChunk::seal));
    }

    fn push(&mut self, timestamp_ms: i64, histogram: &Arc<Histogram>, block_start: i64) {
        if let Some(open) = &mut self.open
            && open.first_at() >= block_start
            && open.push(timestamp_ms, histogram) == Ok(true)
        {
            return;
        }
        self.close();
        self.open = Some(HistogramChunk::new(timestamp_ms, histogram.clone()));
    }

    /// Sets the counter reset hint of `next`. A sender's "reset" is trusted, but its "no reset" is
    /// recomputed, since samples in between may have been lost.
    fn with_reset_hint(&self, mut next: Arc<Histogram>) -> Arc<Histogram> {
        if matches!(next.hint, ResetHint::Gauge | ResetHint::Reset) {
            return next;
        }
        let previous = self.open.as_ref().map(HistogramChunk::last);
        let unknown = Histogram { hint: ResetHint::Unknown, ..Histogram::clone(&next) };
        let hint = match previous {
            Some(previous) if unknown.is_reset_since(previous) => ResetHint::Reset,
            Some(_) => ResetHint::NoReset,
            None => ResetHint::Unknown,
        };
        if next.hint != hint {
            next = Arc::new(Histogram { hint, ..unknown });
        }
        next
    }

    /// Copies the chunks that overlap `from..=to` or, with `whole`, lie entirely within it.
    pub fn chunks(&self, from: i64, to: i64, whole: bool) -> Vec<EncodedChunk> {
        let open = self.open.iter().map(|c| (c.encoding(), c.first_at(), c.last_at(), c.data()));
        let sealed = self.sealed.iter().map(|(kind, c)| (*kind, c.first, c.last, &*c.data));
        let in_range = |first: i64, last: i64| {
            if whole { first >= from && last <= to } else { first <= to && last >= from }
        };
        let chunks = sealed.chain(open).filter(|(_, first, last, _)| in_range(*first, *last));
        chunks.map(|(kind, first, last, data)| (kind, HeadChunk::new(first, last, data))).collect()
    }

    /// Returns whether there may be samples in `from..=to`.
    pub fn overlaps(&self, from: i64, to: i64) -> bool {
        let open = self.open.iter().any(|c| c.first_at() <= to && c.last_at() >= from);
        open || self.sealed.iter().any(|(_, c)| c.first <= to && c.last >= from)
    }

    /// Returns the first timestamp of each chunk.
    pub fn chunk_starts(&self) -> impl Iterator<Item = i64> + '_ {
        let open = self.open.iter().map(HistogramChunk::first_at);
        self.sealed.iter().map(|(_, c)| c.first).chain(open)
    }

    /// Drops the chunks that end before `until`. Returns their number and the bytes freed.
    pub fn trim(&mut self, until: i64) -> (usize, usize) {
        let before = self.size();
        self.sealed.retain(|(_, c)| c.last >= until);
        self.open.take_if(|c| c.last_at() < until);
        let after = self.size();
        (before.0 - after.0, before.1 - after.1)
    }
}

impl MemSeries {
    /// Returns the timestamp of the newest in-order float or histogram.
    fn last_at(&self) -> Option<i64> {
        let open = self.open.as_ref().map(|c| c.last().timestamp_ms);
        let last_float = open.or(self.sealed.last().map(|c| c.last));
        last_float.max(self.native.as_ref().and_then(|native| native.last_at()))
    }

    /// Prepares a series with histograms for a float sample by checking the order and sealing the
    /// histogram chunk. Returns the bytes freed.
    pub(crate) fn prepare_float(&mut self, timestamp_ms: i64) -> Result<usize, AppendError> {
        if self.open.is_none() && self.last_at().is_some_and(|last| timestamp_ms <= last) {
            return Err(AppendError::OutOfOrder);
        }
        if let Some(native) = &mut self.native {
            if native.last_at().is_some_and(|last| timestamp_ms <= last) {
                return Err(AppendError::OutOfOrder);
            }
            // The chunks of a series must not overlap.
            let before = native.size().1;
            native.close();
            return Ok(before - native.size().1);
        }
        Ok(0)
    }
}

impl Head {
    /// Appends a histogram. Out-of-order histograms are rejected.
    pub fn append_histogram(
        &mut self,
        id: SeriesId,
        timestamp_ms: i64,
        histogram: &Arc<Histogram>,
    ) -> Result<AppendOutcome, AppendError> {
        let bound = self.min_valid_time();
        let block = self.limits().block_start(timestamp_ms);
        let reached_limit = self.exceeded_limit();
        let entry = self.entry_mut(id).ok_or(AppendError::SeriesGone)?;
        let last = entry.last_at();
        let native = entry.native.get_or_insert_default();
        if last == Some(timestamp_ms) {
            let is_duplicate = native
                .open
                .as_ref()
                .is_some_and(|c| c.last_at() == timestamp_ms && c.last().same_data(histogram));
            return if is_duplicate {
                Ok(AppendOutcome::Duplicate)
            } else {
                Err(AppendError::Duplicate)
            };
        }
        if timestamp_ms < bound {
            return Err(AppendError::OutOfBounds);
        }
        if last.is_some_and(|last| timestamp_ms < last) {
            return Err(AppendError::OutOfOrderHistogram);
        }
        if let Some(max) = reached_limit {
            return Err(AppendError::HeadFull(max));
        }
        // The chunks of a series must not overlap.
        let closed = entry.open.take();
        let before = native.size();
        let histogram = native.with_reset_hint(histogram.clone());
        native.push(timestamp_ms, &histogram, block);
        let after = native.size();
        let freed = closed.as_ref().map_or(0, |c| c.capacity());
        let sealed = closed.map(|c| HeadChunk::from(c.seal()));
        let added_bytes = sealed.as_ref().map_or(0, HeadChunk::memory);
        entry.sealed.extend(sealed);
        self.account_append(
            timestamp_ms,
            after.0 - before.0,
            after.1 + added_bytes,
            before.1 + freed,
        );
        Ok(AppendOutcome::InOrder)
    }
}

/// Decodes the histograms in `from..=to`. Staleness markers go to `floats`. Returns whether all
/// schemas are known.
pub(crate) fn read(
    chunks: &[(u8, &[u8])],
    (from, to): (i64, i64),
    histograms: &mut Vec<HistogramSample>,
    floats: &mut Vec<Sample>,
) -> Result<bool, CorruptChunk> {
    let mut all_decoded = true;
    for (kind, data) in chunks {
        all_decoded &= for_each_histogram(*kind, data, |sample| match sample {
            DecodedSample::Histogram(h) if (from..=to).contains(&h.timestamp_ms) => {
                histograms.push(h)
            }
            DecodedSample::Stale(timestamp) if (from..=to).contains(&timestamp) => {
                floats.push(Sample { timestamp_ms: timestamp, value: STALE });
            }
            _ => {}
        })?;
    }
    Ok(all_decoded)
}

/// Returns whether `encoding` is a histogram encoding.
pub(crate) fn is_histogram(encoding: u8) -> bool {
    encoding == INTEGER || encoding == FLOAT
}

/// Sorts histograms by timestamp, keeping the first of any duplicates. If they were not already in
/// order, "no reset" hints become unknown.
pub(crate) fn sort_dedup_histograms(mut samples: Vec<HistogramSample>) -> Vec<HistogramSample> {
    if !samples.is_sorted_by(|a, b| a.timestamp_ms < b.timestamp_ms) {
        samples.sort_by_key(|h| h.timestamp_ms);
        samples.dedup_by_key(|h| h.timestamp_ms);
        for sample in &mut samples {
            if sample.value.hint == ResetHint::NoReset {
                let value = Histogram::clone(&sample.value);
                sample.value = Arc::new(Histogram { hint: ResetHint::Unknown, ..value });
            }
        }
    }
    samples
}

/// Encodes sorted histograms into chunks, each with its encoding.
pub(crate) fn encode_histograms(histograms: &[HistogramSample]) -> Vec<(u8, SealedChunk)> {
    let mut native = HistogramSeries::default();
    for sample in histograms {
        native.push(sample.timestamp_ms, &native.with_reset_hint(sample.value.clone()), i64::MIN);
    }
    native.close();
    native.sealed
}

/// Encodes a histogram for the log.
pub(crate) fn put_histogram(out: &mut Vec<u8>, h: &Histogram) {
    let zigzag = |v: i32| u64::from(((v << 1) ^ (v >> 31)) as u32);
    out.push(match h.hint {
        ResetHint::Unknown => 0,
        ResetHint::NoReset => 1,
        ResetHint::Reset => 2,
        ResetHint::Gauge => 3,
    });
    put_varint(out, zigzag(h.schema));
    for v in [h.zero_threshold, h.zero_count, h.count, h.sum] {
        put_float(out, v);
    }
    put_varint(out, h.bounds.len() as u64);
    h.bounds.iter().for_each(|bound| put_float(out, *bound));
    for buckets in [&h.positive, &h.negative] {
        put_varint(out, buckets.len() as u64);
        let mut previous_index = 0;
        for (index, count) in buckets {
            put_varint(out, zigzag(index.wrapping_sub(previous_index)));
            put_float(out, *count);
            previous_index = *index;
        }
    }
}

/// Writes a length byte, then the float's big-endian bytes without trailing zero bytes.
fn put_float(out: &mut Vec<u8>, v: f64) {
    let len = 8 - v.to_bits().trailing_zeros() as usize / 8;
    out.push(len as u8);
    out.extend_from_slice(&v.to_bits().to_be_bytes()[..len]);
}

fn get_float(r: &mut Reader) -> Result<f64, DecodeError> {
    let mut bits = 0;
    for place in (0..8).rev().take(usize::from(r.u8("length")?)) {
        bits |= u64::from(r.u8("number")?) << (8 * place);
    }
    Ok(f64::from_bits(bits))
}

/// Decodes a histogram from the log.
pub(crate) fn get_histogram(r: &mut Reader) -> Result<Histogram, DecodeError> {
    let unzigzag = |raw: u64| (raw as u32 >> 1) as i32 ^ -((raw & 1) as i32);
    let mut h = Histogram {
        hint: match r.u8("reset")? {
            1 => ResetHint::NoReset,
            2 => ResetHint::Reset,
            3 => ResetHint::Gauge,
            _ => ResetHint::Unknown,
        },
        schema: unzigzag(r.varint("schema")?),
        zero_threshold: get_float(r)?,
        zero_count: get_float(r)?,
        count: get_float(r)?,
        sum: get_float(r)?,
        ..Histogram::default()
    };
    for _ in 0..r.count("bounds")? {
        h.bounds.push(get_float(r)?);
    }
    for buckets in [&mut h.positive, &mut h.negative] {
        let mut index = 0i32;
        for _ in 0..r.count("buckets")? {
            index = index.wrapping_add(unzigzag(r.varint("bucket")?));
            buckets.push((index, get_float(r)?));
        }
    }
    Ok(h)
}

#[cfg(test)]
mod tests;
