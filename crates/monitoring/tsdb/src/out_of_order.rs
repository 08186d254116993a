//! Storage for out-of-order samples.

use crate::chunk::{Chunk, CorruptChunk, SealedChunk, count, for_each_sample};
use crate::head::AppendOutcome;
use crate::limits::AppendError;
use synod_promql::Sample;

/// Number of samples buffered before they are encoded as a chunk.
const BUFFER_SAMPLES: usize = 32;
/// Maximum number of samples in a re-encoded chunk.
const CHUNK_SAMPLES: usize = 240;

/// The out-of-order samples of one series. Chunks may overlap.
#[derive(Default, Debug)]
pub(crate) struct OutOfOrderSamples {
    /// Sorted by timestamp.
    buffer: Vec<Sample>,
    chunks: Vec<SealedChunk>,
    /// Number of leading chunks that belong to the current cut.
    cut_len: usize,
    /// Total number of samples in the buffer and the chunks.
    count: usize,
}

impl OutOfOrderSamples {
    pub fn insert(&mut self, sample: Sample) -> Result<AppendOutcome, AppendError> {
        let position = self.buffer.partition_point(|s| s.timestamp_ms < sample.timestamp_ms);
        match self.buffer.get(position) {
            Some(s)
                if s.timestamp_ms == sample.timestamp_ms
                    && s.value.to_bits() == sample.value.to_bits() =>
            {
                return Ok(AppendOutcome::Duplicate);
            }
            Some(s) if s.timestamp_ms == sample.timestamp_ms => return Err(AppendError::Duplicate),
            _ => self.buffer.insert(position, sample),
        }
        self.count += 1;
        if self.buffer.len() >= BUFFER_SAMPLES {
            self.flush();
        }
        Ok(AppendOutcome::OutOfOrder)
    }

    /// Returns an upper bound on the memory used by the samples.
    pub fn bytes(&self) -> usize {
        self.count * size_of::<Sample>()
    }

    fn recount(&mut self) {
        let chunks = self.chunks.iter().map(|c| count(&c.data));
        self.count = self.buffer.len() + chunks.sum::<usize>();
    }

    fn flush(&mut self) {
        self.chunks.extend(encode_chunks(std::mem::take(&mut self.buffer), i64::MAX));
    }

    /// Assigns all current samples to a new cut, and returns their chunks.
    pub fn begin_cut(&mut self) -> impl Iterator<Item = &SealedChunk> {
        self.flush();
        self.cut_len = self.chunks.len();
        self.chunks.iter()
    }

    /// Appends the current cut's samples in `from..to` to `out`.
    pub fn cut_samples(
        &self,
        from: i64,
        to: i64,
        out: &mut Vec<Sample>,
    ) -> Result<(), CorruptChunk> {
        read_range(&self.chunks[..self.cut_len], from, to - 1, out)
    }

    /// Finishes the cut by dropping its samples before `until`.
    pub fn end_cut(&mut self, until: i64) {
        let newer_chunks = self.chunks.split_off(self.cut_len);
        let mut retained = Vec::new();
        // These chunks were encoded here, and an unreadable one has nothing worth keeping.
        let _ = read_range(&self.chunks, until, i64::MAX, &mut retained);
        retained.sort_by_key(|s| s.timestamp_ms);
        retained.dedup_by_key(|s| s.timestamp_ms);
        self.chunks = encode_chunks(retained, i64::MAX);
        self.chunks.extend(newer_chunks);
        self.cut_len = 0;
        self.recount();
    }

    /// Drops buffered samples and whole chunks before `oldest`.
    pub fn drop_before(&mut self, oldest: i64) {
        self.chunks.retain(|c| c.last >= oldest);
        self.buffer.retain(|s| s.timestamp_ms >= oldest);
        // A failed cut starts over.
        self.cut_len = 0;
        self.recount();
    }

    pub fn is_empty(&self) -> bool {
        self.buffer.is_empty() && self.chunks.is_empty()
    }

    /// Appends the samples in `from..=to` to `out`, unsorted. Samples with equal timestamps appear
    /// in arrival order.
    pub fn samples(&self, from: i64, to: i64, out: &mut Vec<Sample>) -> Result<(), CorruptChunk> {
        read_range(&self.chunks, from, to, out)?;
        out.extend(self.buffer.iter().filter(|s| (from..=to).contains(&s.timestamp_ms)));
        Ok(())
    }

    /// Returns whether there may be samples in `from..=to`.
    pub fn overlaps(&self, from: i64, to: i64) -> bool {
        self.buffer.iter().any(|s| (from..=to).contains(&s.timestamp_ms))
            || self.chunks.iter().any(|c| c.first <= to && c.last >= from)
    }
}

fn read_range(
    chunks: &[SealedChunk],
    from: i64,
    to: i64,
    out: &mut Vec<Sample>,
) -> Result<(), CorruptChunk> {
    for chunk in chunks.iter().filter(|c| c.first <= to && c.last >= from) {
        for_each_sample(&chunk.data, |sample| {
            if (from..=to).contains(&sample.timestamp_ms) {
                out.push(sample);
            }
        })?;
    }
    Ok(())
}

/// Sorts samples by timestamp, keeping the first of any duplicates.
pub(crate) fn sort_dedup(mut samples: Vec<Sample>) -> Vec<Sample> {
    if !samples.is_sorted_by(|a, b| a.timestamp_ms < b.timestamp_ms) {
        samples.sort_by_key(|s| s.timestamp_ms);
        samples.dedup_by_key(|s| s.timestamp_ms);
    }
    samples
}

/// Encodes sorted samples into chunks that never cross a multiple of `range`.
pub(crate) fn encode_chunks(samples: Vec<Sample>, range: i64) -> Vec<SealedChunk> {
    let mut chunks = Vec::new();
    let mut open: Option<Chunk> = None;
    for sample in samples {
        let fits = |chunk: &Chunk| {
            chunk.len() < CHUNK_SAMPLES
                && chunk.first_at().div_euclid(range) == sample.timestamp_ms.div_euclid(range)
        };
        match &mut open {
            Some(chunk) if fits(chunk) => chunk.push(sample),
            _ => chunks.extend(open.replace(Chunk::new(sample)).map(Chunk::seal)),
        }
    }
    chunks.extend(open.map(Chunk::seal));
    chunks
}
