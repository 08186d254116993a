//! Erasure coding of large blobs.
//!
//! The data is split into frames. A stripe has one frame per data shard, plus one computed frame
//! per parity shard (Reed-Solomon over GF(2^8)). A shard therefore has the same file format as a
//! replica. With `k` data shards, any `k` shards reconstruct the blob.

use crate::disk::blob_id::BlobId;
use crate::disk::format::{FRAME_DATA_BYTES, FrameEncoder, data_length, frames};
use crate::disk::frame_pool::FrameBuffer;
use bytes::Bytes;
use fec_rs::ReedSolomon;
use synod_s3_placement::Redundancy;

/// One frame per shard, or `None` where the frame is missing.
pub type Stripe = Vec<Option<Bytes>>;

/// Returns the data length of one shard of a `size`-byte blob.
pub fn shard_size(size: u64, data_shards: usize, shard: usize) -> u64 {
    // A parity frame is as long as its stripe's first frame, which is the longest.
    let total_frames = frames(size);
    let stripe_width = data_shards as u64;
    let shard = if shard < data_shards { shard as u64 } else { 0 };
    let shard_frames = (total_frames + stripe_width - 1).saturating_sub(shard) / stripe_width;
    let has_last = total_frames > 0 && (total_frames - 1) % stripe_width == shard;
    let shortfall = if has_last { total_frames * FRAME_DATA_BYTES as u64 - size } else { 0 };
    shard_frames * FRAME_DATA_BYTES as u64 - shortfall
}

fn codec(scheme: Redundancy) -> Result<ReedSolomon, String> {
    ReedSolomon::new(scheme.data, scheme.parity).map_err(|e| e.to_string())
}

/// A streaming encoder for all shard files of a blob. Replicas share one encoding.
pub struct StripeEncoder {
    scheme: Redundancy,
    codec: Option<ReedSolomon>,
    /// The data frames of the current stripe.
    stripe: Vec<Bytes>,
    shards: Vec<FrameEncoder>,
    size: u64,
}

/// Encoded bytes and the shard that they belong to. `None` means all replicas.
pub type ShardChunk = (Option<usize>, Bytes);

impl StripeEncoder {
    pub fn new(blob: BlobId, scheme: Redundancy) -> Result<StripeEncoder, String> {
        let codec = if scheme.data > 1 { Some(codec(scheme)?) } else { None };
        let count = if scheme.data > 1 { scheme.total_shards() } else { 1 };
        let shards = (0..count).map(|_| FrameEncoder::new(blob)).collect();
        Ok(StripeEncoder { scheme, codec, stripe: Vec::new(), shards, size: 0 })
    }

    /// Returns the number of data bytes consumed.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Consumes up to one frame of `data`, and returns any completed frames.
    pub fn feed(&mut self, data: &mut Bytes) -> Result<Vec<ShardChunk>, String> {
        let shard = self.stripe.len();
        let before = data.len();
        let frame = self.shards[shard].feed(data);
        self.size += (before - data.len()) as u64;
        match frame {
            None => Ok(Vec::new()),
            Some(frame) if self.codec.is_none() => Ok(vec![(None, frame)]),
            Some(frame) => self.add(frame),
        }
    }

    /// Adds a frame to the stripe, and computes parity once the stripe is full.
    fn add(&mut self, frame: Bytes) -> Result<Vec<ShardChunk>, String> {
        let mut chunks = vec![(Some(self.stripe.len()), frame.clone())];
        self.stripe.push(frame);
        if self.stripe.len() == self.scheme.data {
            self.close_stripe(&mut chunks)?;
        }
        Ok(chunks)
    }

    /// Computes the current stripe's parity. The last stripe may be short.
    fn close_stripe(&mut self, chunks: &mut Vec<ShardChunk>) -> Result<(), String> {
        let frames = std::mem::take(&mut self.stripe);
        let (Some(codec), Some(first)) = (&self.codec, frames.first()) else { return Ok(()) };
        let longest = data_length(first);
        let mut data: Vec<Bytes> =
            frames.iter().map(|frame| frame.slice(..data_length(frame))).collect();
        data.resize(self.scheme.data, Bytes::new());
        for short in data.iter_mut().filter(|frame| frame.len() < longest) {
            let mut padded = short.to_vec();
            padded.resize(longest, 0);
            *short = padded.into();
        }
        let mut parity: Vec<FrameBuffer> =
            (0..self.scheme.parity).map(|_| FrameBuffer::new(longest)).collect();
        codec.encode_sep(&data, &mut parity).map_err(|e| e.to_string())?;
        for (shard, parity) in (self.scheme.data..).zip(parity) {
            chunks.push((Some(shard), self.shards[shard].encode_frame(parity)));
        }
        Ok(())
    }

    /// Returns the remaining frames and the footers.
    pub fn finish(mut self) -> Result<Vec<ShardChunk>, String> {
        let mut pieces = Vec::new();
        let shard = self.stripe.len();
        if self.codec.is_some() {
            if let Some(rest) = self.shards[shard].flush() {
                pieces = self.add(rest)?;
            }
            self.close_stripe(&mut pieces)?;
        }
        let is_replicated = self.codec.is_none();
        for (shard, encoder) in self.shards.into_iter().enumerate() {
            let target = if is_replicated { None } else { Some(shard) };
            pieces.extend(encoder.finish().into_iter().map(|piece| (target, piece)));
        }
        Ok(pieces)
    }
}

/// Reconstructs the missing frames of stripe `number` of a `size`-byte blob. Parity frames are
/// rebuilt only if `with_parity` is set.
pub fn reconstruct_stripe(
    scheme: Redundancy,
    size: u64,
    number: u64,
    stripe: Stripe,
    with_parity: bool,
) -> Result<Stripe, String> {
    let needed_shards = if with_parity { scheme.total_shards() } else { scheme.data };
    let length = |shard: usize| frame_length(size, scheme.data, shard, number);
    if stripe
        .iter()
        .take(needed_shards)
        .enumerate()
        .all(|(shard, f)| f.is_some() || length(shard) == 0)
    {
        return Ok(stripe);
    }
    let longest = length(0);
    let mut stripe: Vec<Option<Vec<u8>>> =
        stripe.into_iter().map(|frame| frame.map(Vec::from)).collect();
    for (shard, frame) in stripe.iter_mut().enumerate() {
        match frame {
            Some(frame) => frame.resize(longest, 0),
            // Frames past the end of the blob count as zeros.
            None if length(shard) == 0 => *frame = Some(vec![0; longest]),
            None => {}
        }
    }
    let codec = codec(scheme)?;
    let result = if with_parity {
        codec.reconstruct(&mut stripe)
    } else {
        codec.reconstruct_data(&mut stripe)
    };
    result.map_err(|e| e.to_string())?;
    let trim_frame = |(shard, frame): (usize, Option<Vec<u8>>)| {
        frame.map(|frame| Bytes::from(frame).slice(..length(shard)))
    };
    Ok(stripe.into_iter().enumerate().map(trim_frame).collect())
}

/// Returns the length of a shard's frame in a stripe.
pub fn frame_length(size: u64, data_shards: usize, shard: usize, stripe: u64) -> usize {
    let remaining =
        shard_size(size, data_shards, shard).saturating_sub(stripe * FRAME_DATA_BYTES as u64);
    usize::try_from(remaining).unwrap_or(usize::MAX).min(FRAME_DATA_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::format::{BlobLabel, BlobVerifier, FOOTER_BYTES, FRAME_BYTES, encode_header};

    const LAYOUTS: [Redundancy; 4] = [
        Redundancy { data: 2, parity: 2 },
        Redundancy { data: 3, parity: 2 },
        Redundancy { data: 4, parity: 2 },
        Redundancy { data: 8, parity: 3 },
    ];

    /// Erasure-codes the data, and returns the frames of each shard.
    fn parts(scheme: Redundancy, data: &[u8]) -> Vec<Vec<Vec<u8>>> {
        let blob = BlobId::new(7);
        let label = BlobLabel::new(blob, "b", "k");
        let mut striper = StripeEncoder::new(blob, scheme).unwrap();
        let mut shard_files = vec![encode_header(&label).to_vec(); scheme.total_shards()];
        let mut keep = |pieces: Vec<ShardChunk>| {
            for (shard, piece) in pieces {
                shard_files[shard.expect("erasure-coded chunk has no shard index")]
                    .extend_from_slice(&piece);
            }
        };
        for piece in data.chunks(100_000) {
            let mut piece = Bytes::copy_from_slice(piece);
            while !piece.is_empty() {
                keep(striper.feed(&mut piece).expect("failed to encode a stripe"));
            }
        }
        assert_eq!(striper.size(), data.len() as u64);
        keep(striper.finish().expect("failed to encode the last stripe"));
        let frames = |(shard, image): (usize, &Vec<u8>)| {
            let mut checker = BlobVerifier::new(blob);
            checker.feed(image).unwrap();
            let size = checker.finish().unwrap();
            assert_eq!(
                size,
                shard_size(data.len() as u64, scheme.data, shard),
                "{scheme:?} {shard}"
            );
            let inner =
                image[encode_header(&label).len()..image.len() - FOOTER_BYTES].chunks(FRAME_BYTES);
            inner.map(|frame| frame[..frame.len() - 4].to_vec()).collect()
        };
        shard_files.iter().enumerate().map(frames).collect()
    }

    #[test]
    fn data_is_restored_after_tolerated_shard_losses() {
        for scheme in LAYOUTS {
            let stripe = scheme.data * FRAME_DATA_BYTES;
            for size in [1, FRAME_DATA_BYTES, stripe - 1, stripe, stripe + 1, 2 * stripe + 70_000] {
                let data: Vec<u8> = (0..size).map(|n| (n * 31 + n / 253) as u8).collect();
                let shards = parts(scheme, &data);
                // Lose each shard in turn, together with its neighbors.
                for lost in 0..scheme.total_shards() {
                    let is_lost = |shard: usize| {
                        (shard + scheme.total_shards() - lost) % scheme.total_shards()
                            < scheme.parity
                    };
                    let mut found = Vec::new();
                    for number in 0..(size.div_ceil(stripe)) {
                        let frame = |(shard, frames): (usize, &Vec<Vec<u8>>)| {
                            let frame = frames.get(number).filter(|_| !is_lost(shard))?;
                            Some(Bytes::copy_from_slice(frame))
                        };
                        let batch: Stripe = shards.iter().enumerate().map(frame).collect();
                        let rebuilt =
                            reconstruct_stripe(scheme, size as u64, number as u64, batch, true)
                                .unwrap();
                        for (shard, frame) in rebuilt.iter().enumerate() {
                            let expected = shards[shard].get(number).cloned().unwrap_or_default();
                            assert_eq!(
                                frame.clone().unwrap_or_default(),
                                expected,
                                "{scheme:?} {shard}"
                            );
                        }
                        found.extend(rebuilt.into_iter().take(scheme.data).flatten().flatten());
                    }
                    assert!(found == data, "{scheme:?}, {size} bytes, lost from {lost} on");
                }
            }
        }
    }

    /// Parity is part of the on-disk format: stored files depend on it.
    #[test]
    fn parity_bytes_are_stable_across_releases() {
        let data: Vec<u8> = (0..4 * FRAME_DATA_BYTES).map(|n| (n % 251) as u8).collect();
        let shards = parts(Redundancy { data: 4, parity: 2 }, &data);
        let shard_prefix = |shard: usize| shards[shard][0][..8].to_vec();
        assert_eq!((shard_prefix(4), shard_prefix(5)), (PARITY[0].to_vec(), PARITY[1].to_vec()));
    }

    const PARITY: [[u8; 8]; 2] =
        [[105, 243, 231, 44, 59, 82, 68, 108], [241, 229, 127, 104, 163, 177, 122, 113]];
}
