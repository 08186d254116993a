//! Sealed head chunks, in memory or spilled to files, and queries over them.

use crate::block::bytes::BlockError;
use crate::chunk::{SealedChunk, for_each_sample};
use crate::head::Head;
use crate::head_histograms::{self, EncodedChunk};
use crate::out_of_order::sort_dedup;
use crate::spill_format::{self, SpillRecord};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, PoisonError, RwLock};
use synod_promql::{HistogramSample, Labels, Matcher, Sample, Series};

/// Number of series that a query copies per lock acquisition.
const COPY_BATCH: usize = 256;

/// An immutable in-order chunk of the head.
#[derive(Clone, Debug)]
pub(crate) struct HeadChunk {
    pub first: i64,
    pub last: i64,
    data: ChunkStorage,
}

#[derive(Clone, Debug)]
enum ChunkStorage {
    Memory(Arc<[u8]>),
    /// Location of the chunk's record in a spill file.
    File {
        file: Arc<File>,
        offset: u32,
        len: u32,
    },
}

impl HeadChunk {
    /// Creates an in-memory chunk.
    pub fn new(first: i64, last: i64, data: &[u8]) -> HeadChunk {
        HeadChunk { first, last, data: ChunkStorage::Memory(data.into()) }
    }

    /// Creates a spilled chunk from the offset and length of its record.
    pub fn spilled(
        first: i64,
        last: i64,
        file: &Arc<File>,
        (offset, len): (u32, u32),
    ) -> HeadChunk {
        HeadChunk { first, last, data: ChunkStorage::File { file: file.clone(), offset, len } }
    }

    /// Returns whether `sample` is the last sample. Returns `false` if the chunk is unreadable.
    pub fn ends_with(&self, sample: Sample) -> bool {
        let mut buffer = Vec::new();
        let mut last = None;
        let bytes = self.bytes(&mut buffer);
        let decoded =
            bytes.is_ok_and(|bytes| for_each_sample(bytes, |sample| last = Some(sample)).is_ok());
        let is_same = |l: Sample| {
            l.timestamp_ms == sample.timestamp_ms && l.value.to_bits() == sample.value.to_bits()
        };
        decoded && last.is_some_and(is_same)
    }

    /// Returns the memory used by the data, which is 0 for a spilled chunk.
    pub fn memory(&self) -> usize {
        match &self.data {
            ChunkStorage::Memory(bytes) => bytes.len(),
            ChunkStorage::File { .. } => 0,
        }
    }

    /// Returns the encoded data, reading it into `buffer` if the chunk is spilled.
    pub fn bytes<'a>(&'a self, buffer: &'a mut Vec<u8>) -> io::Result<&'a [u8]> {
        match &self.data {
            ChunkStorage::Memory(bytes) => Ok(bytes),
            ChunkStorage::File { file, offset, len } => {
                buffer.resize(*len as usize, 0);
                file.read_exact_at(buffer, u64::from(*offset))?;
                match spill_format::read(buffer) {
                    Some(SpillRecord::Chunk { data, .. } | SpillRecord::Unrecoverable { data }) => {
                        Ok(&buffer[data])
                    }
                    _ => Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "a spilled head chunk is damaged",
                    )),
                }
            }
        }
    }
}

impl From<SealedChunk> for HeadChunk {
    fn from(sealed: SealedChunk) -> HeadChunk {
        HeadChunk::new(sealed.first, sealed.last, &sealed.data)
    }
}

/// A copy of a series' data that can be read without the head's lock.
#[derive(Debug, Default)]
pub(crate) struct SeriesSnapshot {
    pub chunks: Vec<HeadChunk>,
    pub out_of_order: Vec<Sample>,
    pub native: Vec<EncodedChunk>,
}

impl SeriesSnapshot {
    /// Decodes the floats and histograms in `from..=to` into an unlabelled series. Fails once the
    /// histograms' weight exceeds `max`.
    pub fn into_series(mut self, from: i64, to: i64, max: usize) -> Result<Series, BlockError> {
        let native = std::mem::take(&mut self.native);
        let mut series = Series::new(Labels::default(), self.into_samples(from, to)?);
        let mut buffer = Vec::new();
        let mut weight = 0;
        for (kind, held) in &native {
            let chunk = [(*kind, held.bytes(&mut buffer)?)];
            let before = series.histograms.len();
            let histograms = &mut series.histograms;
            let numbers = &mut series.samples;
            let result = head_histograms::read(&chunk, (from, to), histograms, numbers);
            result.map_err(|_| BlockError::Damaged("a histogram chunk is damaged".into()))?;
            weight += weight_of(&series.histograms[before..]);
            if weight > max {
                return Err(BlockError::TooManySamples);
            }
        }
        Ok(series)
    }

    /// Decodes the float samples in `from..=to`.
    pub fn into_samples(mut self, from: i64, to: i64) -> Result<Vec<Sample>, BlockError> {
        let mut samples = Vec::new();
        let mut buffer = Vec::new();
        for chunk in &self.chunks {
            let result = for_each_sample(chunk.bytes(&mut buffer)?, |sample| {
                if (from..=to).contains(&sample.timestamp_ms) {
                    samples.push(sample);
                }
            });
            result.map_err(|_| BlockError::Damaged("a head chunk is damaged".into()))?;
        }
        if self.out_of_order.is_empty() {
            return Ok(samples);
        }
        samples.append(&mut self.out_of_order);
        Ok(sort_dedup(samples))
    }
}

/// Returns the weight of the histograms towards the sample limit.
pub(crate) fn weight_of(histograms: &[HistogramSample]) -> usize {
    histograms.iter().map(|h| h.value.weight()).sum()
}

/// Returns the matching series with their samples in `from..=to`, failing if there are more than
/// `max` samples. Locks the head only briefly at a time.
pub fn select(
    head: &RwLock<Head>,
    matchers: &[Matcher],
    from: i64,
    to: i64,
    max: usize,
) -> Result<Vec<Series>, BlockError> {
    let locked = || head.read().unwrap_or_else(PoisonError::into_inner);
    let ids = locked().ids(matchers);
    let mut count = 0;
    let mut found = Vec::new();
    for batch in ids.chunks(COPY_BATCH) {
        let mut copies = Vec::with_capacity(batch.len());
        let head = locked();
        for id in batch {
            let (Some(snapshot), Some(labels)) = (head.copy(*id, from, to)?, head.labels(*id))
            else {
                continue;
            };
            copies.push((labels, snapshot));
        }
        drop(head);
        for (labels, snapshot) in copies {
            let series = snapshot.into_series(from, to, max)?;
            count += series.weight();
            if count > max {
                return Err(BlockError::TooManySamples);
            }
            if !series.is_empty() {
                found.push(Series { labels, ..series });
            }
        }
    }
    Ok(found)
}
