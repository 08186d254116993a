//! Compressed float chunks: delta-of-delta timestamps and XORed values (Pelkonen et al., "Gorilla",
//! VLDB'15, section 4.1). The encoding is that of Prometheus's XOR chunks, so chunks go into blocks
//! unchanged.

use crate::bits::{BitReader, BitWriter, XorState};
use synod_promql::Sample;

/// An open chunk. The sample count in the first two bytes is filled in only when the data is
/// requested, since those bytes are far from the append position.
#[derive(Clone, Debug)]
pub struct Chunk {
    bits: BitWriter,
    last: Sample,
    first_at: i64,
    /// Delta between the last two timestamps.
    last_delta: i64,
    xor: XorState,
    count: u16,
    /// Number of samples that have also been spilled to a file.
    spilled: u16,
}

/// An immutable chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SealedChunk {
    /// Timestamp of the first sample.
    pub first: i64,
    /// Timestamp of the last sample.
    pub last: i64,
    /// Encoded data, as stored in blocks.
    pub data: Box<[u8]>,
}

/// Error for a truncated or malformed chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CorruptChunk;

/// Maximum number of samples that the header can represent.
const COUNT_MAX: usize = u16::MAX as usize;

impl Chunk {
    /// Creates a chunk with its first sample.
    pub fn new(first: Sample) -> Chunk {
        let mut bits = BitWriter::with_header(&[0, 0]);
        bits.varint(first.timestamp_ms);
        bits.put(first.value.to_bits(), 64);
        let first_at = first.timestamp_ms;
        Chunk {
            bits,
            last: first,
            first_at,
            last_delta: 0,
            xor: XorState::NONE,
            count: 1,
            spilled: 0,
        }
    }

    /// Returns the number of samples.
    pub fn len(&self) -> usize {
        usize::from(self.count)
    }

    /// Returns `false`, since a chunk always has a sample.
    pub fn is_empty(&self) -> bool {
        false
    }

    /// Returns the number of samples not yet spilled to a file.
    pub(crate) fn unspilled_len(&self) -> usize {
        self.len() - usize::from(self.spilled)
    }

    /// Records that `count` samples were spilled, if this chunk starts at `first`.
    pub(crate) fn mark_spilled(&mut self, first: i64, count: usize) {
        if self.first_at == first {
            self.spilled = count as u16;
        }
    }

    /// Returns the timestamp of the first sample.
    pub fn first_at(&self) -> i64 {
        self.first_at
    }

    /// Returns the last sample.
    pub fn last(&self) -> Sample {
        self.last
    }

    /// Returns a copy of the encoded data.
    pub fn data(&self) -> Vec<u8> {
        let mut bytes = self.bits.bytes.clone();
        bytes[..2].copy_from_slice(&self.count.to_be_bytes());
        bytes
    }

    /// Returns the allocated size of the buffer in bytes.
    pub fn capacity(&self) -> usize {
        self.bits.bytes.capacity()
    }

    /// Makes the chunk immutable and frees its spare capacity.
    pub fn seal(mut self) -> SealedChunk {
        self.bits.bytes[..2].copy_from_slice(&self.count.to_be_bytes());
        let first = self.first_at;
        let last = self.last.timestamp_ms;
        SealedChunk { first, last, data: self.bits.bytes.into_boxed_slice() }
    }

    /// Appends a sample, which must be later than the last. A chunk holds at most 65,535 samples.
    pub fn push(&mut self, sample: Sample) {
        debug_assert!(sample.timestamp_ms > self.last.timestamp_ms && self.len() < COUNT_MAX);
        let delta = sample.timestamp_ms.wrapping_sub(self.last.timestamp_ms);
        if self.count == 1 {
            self.bits.uvarint(delta as u64);
        } else {
            self.put_timestamp(delta.wrapping_sub(self.last_delta));
        }
        self.xor.write(&mut self.bits, self.last.value, sample.value);
        self.last_delta = delta;
        self.last = sample;
        self.count += 1;
    }

    fn put_timestamp(&mut self, delta_of_delta: i64) {
        let fits =
            |bits: u32| (-(1i64 << (bits - 1)) + 1..=1i64 << (bits - 1)).contains(&delta_of_delta);
        match delta_of_delta {
            0 => self.bits.put(0, 1),
            _ if fits(14) => {
                self.bits.put(0b10, 2);
                self.bits.put(delta_of_delta as u64, 14);
            }
            _ if fits(17) => {
                self.bits.put(0b110, 3);
                self.bits.put(delta_of_delta as u64, 17);
            }
            _ if fits(20) => {
                self.bits.put(0b1110, 4);
                self.bits.put(delta_of_delta as u64, 20);
            }
            _ => {
                self.bits.put(0b1111, 4);
                self.bits.put(delta_of_delta as u64, 64);
            }
        }
    }

    /// Decodes the samples in order.
    pub fn samples(&self) -> Result<Vec<Sample>, CorruptChunk> {
        samples(&self.data())
    }
}

/// Returns the sample count from a chunk's header.
pub fn count(data: &[u8]) -> usize {
    data.first_chunk().map_or(0, |count| usize::from(u16::from_be_bytes(*count)))
}

/// Decodes the samples of an encoded chunk.
pub fn samples(data: &[u8]) -> Result<Vec<Sample>, CorruptChunk> {
    // A sample takes at least two bits.
    let mut samples = Vec::with_capacity(count(data).min(data.len() * 4));
    for_each_sample(data, |sample| samples.push(sample))?;
    Ok(samples)
}

/// Calls `visit` with each sample of an encoded chunk, in order.
pub fn for_each_sample(data: &[u8], mut visit: impl FnMut(Sample)) -> Result<(), CorruptChunk> {
    let count = count(data);
    if count == 0 {
        return if data.len() < 2 { Err(CorruptChunk) } else { Ok(()) };
    }
    let mut reader = BitReader::at_offset(data, 2);
    let timestamp_ms = reader.varint()?;
    let mut sample = Sample { timestamp_ms, value: f64::from_bits(reader.get(64)?) };
    visit(sample);
    let mut delta = 0i64;
    let mut window = XorState::default();
    for number in 1..count {
        delta = if number == 1 {
            reader.uvarint()? as i64
        } else {
            delta.wrapping_add(reader.delta_of_delta()?)
        };
        sample.timestamp_ms = sample.timestamp_ms.wrapping_add(delta);
        sample.value = window.read(&mut reader, sample.value)?;
        visit(sample);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn samples_round_trip(
            start in -1i64 << 45..1i64 << 45,
            steps in prop::collection::vec((1i64..1 << 22, prop::num::f64::ANY), 0..200),
            steady in 0usize..50,
        ) {
            let mut sample = Sample { timestamp_ms: start, value: 1.5 };
            let mut expected = vec![sample];
            let mut chunk = Chunk::new(sample);
            let steady_steps = std::iter::repeat_n((1_000, 1.5), steady);
            for (step, value) in steady_steps.chain(steps) {
                sample = Sample { timestamp_ms: sample.timestamp_ms + step, value };
                expected.push(sample);
                chunk.push(sample);
            }
            let read = chunk.samples().expect("the data is intact");
            prop_assert_eq!(read.len(), expected.len());
            for (a, b) in read.iter().zip(&expected) {
                prop_assert_eq!((a.timestamp_ms, a.value.to_bits()), (b.timestamp_ms, b.value.to_bits()));
            }
        }

        #[test]
        fn corrupt_bytes_never_panic(
            bytes in prop::collection::vec(any::<u8>(), 2..200)
        ) {
            let _ = samples(&bytes);
        }
    }

    #[test]
    fn constant_series_takes_two_bits_per_sample() {
        let mut chunk = Chunk::new(Sample { timestamp_ms: 0, value: 7.0 });
        for i in 1..=1_000 {
            chunk.push(Sample { timestamp_ms: i * 1_000, value: 7.0 });
        }
        assert!(chunk.data().len() < 270, "{}", chunk.data().len());
    }
}
