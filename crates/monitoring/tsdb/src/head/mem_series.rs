//! The samples of one series in the head.

use crate::block::bytes::BlockError;
use crate::chunk::Chunk;
use crate::head_chunk::{HeadChunk, SeriesSnapshot};
use crate::head_histograms::HistogramSeries;
use crate::index::PairId;
use crate::out_of_order::OutOfOrderSamples;

#[derive(Debug, Default)]
pub(crate) struct MemSeries {
    pub pairs: Box<[PairId]>,
    /// The chunk being appended to.
    pub open: Option<Chunk>,
    /// Full chunks, oldest first.
    pub sealed: Vec<HeadChunk>,
    pub out_of_order: Option<Box<OutOfOrderSamples>>,
    /// Native histograms, if the series has had any.
    pub native: Option<Box<HistogramSeries>>,
}

impl MemSeries {
    /// Returns whether the series has no sample storage at all.
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_none()
            && self.sealed.is_empty()
            && self.out_of_order.is_none()
            && self.native.is_none()
    }

    pub fn first_at(&self) -> Option<i64> {
        let open = self.open.as_ref().map(Chunk::first_at);
        let first_float = self.sealed.first().map(|c| c.first).or(open);
        match &self.native {
            None => first_float,
            Some(native) => first_float.into_iter().chain(native.first_at()).min(),
        }
    }

    pub(super) fn overlaps(&self, from: i64, to: i64) -> bool {
        let open = self.open.as_ref().map(|c| c.last().timestamp_ms);
        let last = open.or(self.sealed.last().map(|c| c.last));
        let in_order = self.first_at().is_some_and(|timestamp| timestamp <= to)
            && last.is_some_and(|timestamp| timestamp >= from);
        in_order
            || self.out_of_order.as_ref().is_some_and(|late| late.overlaps(from, to))
            || self.native.is_some()
                && (self.sealed.iter().any(|c| c.first <= to && c.last >= from)
                    || self.native.iter().any(|n| n.overlaps(from, to)))
    }

    /// Copies the data in `from..=to`.
    pub fn copy(&self, from: i64, to: i64) -> Result<SeriesSnapshot, BlockError> {
        let sealed = self.sealed.iter().filter(|c| c.first <= to && c.last >= from);
        let mut chunks: Vec<HeadChunk> = sealed.cloned().collect();
        if let Some(open) = &self.open
            && open.first_at() <= to
            && open.last().timestamp_ms >= from
        {
            chunks.push(HeadChunk::new(open.first_at(), open.last().timestamp_ms, &open.data()));
        }
        let mut late_samples = Vec::new();
        if let Some(held) = &self.out_of_order {
            let result = held.samples(from, to, &mut late_samples);
            result.map_err(|_| BlockError::Damaged("an out-of-order chunk is damaged".into()))?;
        }
        let native = self.native.as_ref().map_or(Vec::new(), |n| n.chunks(from, to, false));
        Ok(SeriesSnapshot { chunks, out_of_order: late_samples, native })
    }

    /// Drops data before `until`. Returns the number of in-order chunks removed and the bytes
    /// freed.
    pub(super) fn trim(&mut self, until: i64, written: bool) -> (usize, usize) {
        let old_count = self.sealed.partition_point(|c| c.last < until);
        let sealed = self.sealed.drain(..old_count).map(|c| c.memory());
        let (mut count, mut freed) = sealed.fold((0, 0), |(n, b), len| (n + 1, b + len));
        if old_count > 0 {
            self.sealed.shrink_to_fit();
        }
        if let Some(open) = self.open.take_if(|c| c.last().timestamp_ms < until) {
            (count, freed) = (count + 1, freed + open.capacity());
        }
        if let Some(native) = &mut self.native {
            let removed = native.trim(until);
            (count, freed) = (count + removed.0, freed + removed.1);
        }
        if let Some(late) = &mut self.out_of_order {
            let before = late.bytes();
            if written {
                late.end_cut(until);
            } else {
                late.drop_before(until);
            }
            freed += before - late.bytes();
            if late.is_empty() {
                self.out_of_order = None;
            }
        }
        (count, freed)
    }
}
