//! Erasure coding of large blobs.
//!
//! The data is split into frames. A stripe has one frame per data shard, plus one computed frame
//! per parity shard (Reed-Solomon over GF(2^8)). A shard therefore has the same file format as a
//! replica. With `k` data shards, any `k` shards reconstruct the blob.

use crate::blob_id::BlobId;
use crate::buffers::Buffer;
use crate::image::{Encoder, FRAME_DATA, data_of, frames};
use bytes::Bytes;
use fec_rs::ReedSolomon;
use synod_blob::Redundancy;

/// One frame per shard, or `None` where the frame is missing.
pub type Stripe = Vec<Option<Bytes>>;

/// Returns the data length of one shard of a `size`-byte blob.
pub fn part_size(size: u64, data: usize, part: usize) -> u64 {
    // A parity frame is as long as its stripe's first frame, which is the longest.
    let (all, of) = (frames(size), data as u64);
    let part = if part < data { part as u64 } else { 0 };
    let own = (all + of - 1).saturating_sub(part) / of;
    let has_last = all > 0 && (all - 1) % of == part;
    let short = if has_last { all * FRAME_DATA as u64 - size } else { 0 };
    own * FRAME_DATA as u64 - short
}

fn codec(of: Redundancy) -> Result<ReedSolomon, String> {
    ReedSolomon::new(of.data, of.parity).map_err(|e| e.to_string())
}

/// A streaming encoder for all shard files of a blob. Replicas share one encoding.
pub struct Striper {
    of: Redundancy,
    codec: Option<ReedSolomon>,
    /// The data frames of the current stripe.
    stripe: Vec<Bytes>,
    parts: Vec<Encoder>,
    size: u64,
}

/// Encoded bytes and the shard that they belong to. `None` means all replicas.
pub type Piece = (Option<usize>, Bytes);

impl Striper {
    pub fn new(blob: BlobId, of: Redundancy) -> Result<Striper, String> {
        let codec = if of.data > 1 { Some(codec(of)?) } else { None };
        let count = if of.data > 1 { of.parts() } else { 1 };
        let parts = (0..count).map(|_| Encoder::new(blob)).collect();
        Ok(Striper { of, codec, stripe: Vec::new(), parts, size: 0 })
    }

    /// Returns the number of data bytes consumed.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Consumes up to one frame of `data`, and returns any completed frames.
    pub fn take(&mut self, data: &mut Bytes) -> Result<Vec<Piece>, String> {
        let (part, before) = (self.stripe.len(), data.len());
        let frame = self.parts[part].take(data);
        self.size += (before - data.len()) as u64;
        match frame {
            None => Ok(Vec::new()),
            Some(frame) if self.codec.is_none() => Ok(vec![(None, frame)]),
            Some(frame) => self.add(frame),
        }
    }

    /// Adds a frame to the stripe, and computes parity once the stripe is full.
    fn add(&mut self, frame: Bytes) -> Result<Vec<Piece>, String> {
        let mut pieces = vec![(Some(self.stripe.len()), frame.clone())];
        self.stripe.push(frame);
        if self.stripe.len() == self.of.data {
            self.close(&mut pieces)?;
        }
        Ok(pieces)
    }

    /// Computes the current stripe's parity. The last stripe may be short.
    fn close(&mut self, pieces: &mut Vec<Piece>) -> Result<(), String> {
        let frames = std::mem::take(&mut self.stripe);
        let (Some(codec), Some(first)) = (&self.codec, frames.first()) else { return Ok(()) };
        let longest = data_of(first);
        let mut data: Vec<Bytes> =
            frames.iter().map(|frame| frame.slice(..data_of(frame))).collect();
        data.resize(self.of.data, Bytes::new());
        for short in data.iter_mut().filter(|frame| frame.len() < longest) {
            let mut padded = short.to_vec();
            padded.resize(longest, 0);
            *short = padded.into();
        }
        let mut parity: Vec<Buffer> = (0..self.of.parity).map(|_| Buffer::new(longest)).collect();
        codec.encode_sep(&data, &mut parity).map_err(|e| e.to_string())?;
        for (part, parity) in (self.of.data..).zip(parity) {
            pieces.push((Some(part), self.parts[part].take_whole(parity)));
        }
        Ok(())
    }

    /// Returns the remaining frames and the footers.
    pub fn finish(mut self) -> Result<Vec<Piece>, String> {
        let (mut pieces, part) = (Vec::new(), self.stripe.len());
        if self.codec.is_some() {
            if let Some(rest) = self.parts[part].rest() {
                pieces = self.add(rest)?;
            }
            self.close(&mut pieces)?;
        }
        let copies = self.codec.is_none();
        for (part, encoder) in self.parts.into_iter().enumerate() {
            let whose = if copies { None } else { Some(part) };
            pieces.extend(encoder.finish().into_iter().map(|piece| (whose, piece)));
        }
        Ok(pieces)
    }
}

/// Reconstructs the missing frames of stripe `number` of a `size`-byte blob. Parity frames are
/// rebuilt only if `all` is set.
pub fn restore(
    of: Redundancy,
    size: u64,
    number: u64,
    stripe: Stripe,
    all: bool,
) -> Result<Stripe, String> {
    let wanted = if all { of.parts() } else { of.data };
    let length = |part: usize| frame_length(size, of.data, part, number);
    if stripe.iter().take(wanted).enumerate().all(|(part, f)| f.is_some() || length(part) == 0) {
        return Ok(stripe);
    }
    let longest = length(0);
    let mut stripe: Vec<Option<Vec<u8>>> =
        stripe.into_iter().map(|frame| frame.map(Vec::from)).collect();
    for (part, frame) in stripe.iter_mut().enumerate() {
        match frame {
            Some(frame) => frame.resize(longest, 0),
            // Frames past the end of the blob count as zeros.
            None if length(part) == 0 => *frame = Some(vec![0; longest]),
            None => {}
        }
    }
    let codec = codec(of)?;
    let done =
        if all { codec.reconstruct(&mut stripe) } else { codec.reconstruct_data(&mut stripe) };
    done.map_err(|e| e.to_string())?;
    let cut = |(part, frame): (usize, Option<Vec<u8>>)| {
        frame.map(|frame| Bytes::from(frame).slice(..length(part)))
    };
    Ok(stripe.into_iter().enumerate().map(cut).collect())
}

/// Returns the length of a shard's frame in a stripe.
pub fn frame_length(size: u64, data: usize, part: usize, stripe: u64) -> usize {
    let left = part_size(size, data, part).saturating_sub(stripe * FRAME_DATA as u64);
    usize::try_from(left).unwrap_or(usize::MAX).min(FRAME_DATA)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::{Checker, FOOT, FRAME, Label, head};

    const LAYOUTS: [Redundancy; 4] = [
        Redundancy { data: 2, parity: 2 },
        Redundancy { data: 3, parity: 2 },
        Redundancy { data: 4, parity: 2 },
        Redundancy { data: 8, parity: 3 },
    ];

    /// The parts of so many bytes, as frames.
    fn parts(of: Redundancy, data: &[u8]) -> Vec<Vec<Vec<u8>>> {
        let blob = BlobId::new(7);
        let label = Label::new(blob, "b", "k");
        let mut striper = Striper::new(blob, of).expect("a codec");
        let mut images = vec![head(&label).to_vec(); of.parts()];
        let mut keep = |pieces: Vec<Piece>| {
            for (part, piece) in pieces {
                images[part.expect("of one part")].extend_from_slice(&piece);
            }
        };
        for piece in data.chunks(100_000) {
            let mut piece = Bytes::copy_from_slice(piece);
            while !piece.is_empty() {
                keep(striper.take(&mut piece).expect("it is coded"));
            }
        }
        assert_eq!(striper.size(), data.len() as u64);
        keep(striper.finish().expect("it is coded"));
        let frames = |(part, image): (usize, &Vec<u8>)| {
            let mut checker = Checker::new(blob);
            checker.take(image).expect("right");
            let size = checker.finish().expect("whole");
            assert_eq!(size, part_size(data.len() as u64, of.data, part), "{of:?} {part}");
            let inner = image[head(&label).len()..image.len() - FOOT].chunks(FRAME);
            inner.map(|frame| frame[..frame.len() - 4].to_vec()).collect()
        };
        images.iter().enumerate().map(frames).collect()
    }

    #[test]
    fn any_parts_give_back_the_data() {
        for of in LAYOUTS {
            let stripe = of.data * FRAME_DATA;
            for size in [1, FRAME_DATA, stripe - 1, stripe, stripe + 1, 2 * stripe + 70_000] {
                let data: Vec<u8> = (0..size).map(|n| (n * 31 + n / 253) as u8).collect();
                let parts = parts(of, &data);
                // Each part once among the lost, with its neighbours.
                for lost in 0..of.parts() {
                    let is_lost = |part: usize| (part + of.parts() - lost) % of.parts() < of.parity;
                    let mut found = Vec::new();
                    for number in 0..(size.div_ceil(stripe)) {
                        let frame = |(part, frames): (usize, &Vec<Vec<u8>>)| {
                            let frame = frames.get(number).filter(|_| !is_lost(part))?;
                            Some(Bytes::copy_from_slice(frame))
                        };
                        let some: Stripe = parts.iter().enumerate().map(frame).collect();
                        let all =
                            restore(of, size as u64, number as u64, some, true).expect("enough");
                        for (part, frame) in all.iter().enumerate() {
                            let wanted = parts[part].get(number).cloned().unwrap_or_default();
                            assert_eq!(frame.clone().unwrap_or_default(), wanted, "{of:?} {part}");
                        }
                        found.extend(all.into_iter().take(of.data).flatten().flatten());
                    }
                    assert!(found == data, "{of:?}, {size} bytes, lost from {lost} on");
                }
            }
        }
    }

    /// The parity is part of the format: files of an older release are read with it.
    #[test]
    fn parity_stays_what_it_is() {
        let data: Vec<u8> = (0..4 * FRAME_DATA).map(|n| (n % 251) as u8).collect();
        let parts = parts(Redundancy { data: 4, parity: 2 }, &data);
        let begin = |part: usize| parts[part][0][..8].to_vec();
        assert_eq!((begin(4), begin(5)), (PARITY[0].to_vec(), PARITY[1].to_vec()));
    }

    const PARITY: [[u8; 8]; 2] =
        [[105, 243, 231, 44, 59, 82, 68, 108], [241, 229, 127, 104, 163, 177, 122, 113]];
}
