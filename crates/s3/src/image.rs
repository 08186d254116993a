//! The blob file format (an *image*), used both on disk and between nodes.
//!
//! | section | bytes |
//! |---|---|
//! | header | `SYNBLOB1`, label length (u32), label (JSON), CRC32C of all three |
//! | frames | 64 KiB of data each (the last may be shorter) and a CRC32C |
//! | footer | data length (u64), a CRC32C, `BEND` |
//!
//! Integers are little-endian. **Invariants**: frame and footer checksums cover the blob ID and the
//! position, so a misplaced frame is detected; a file without a footer is incomplete.

use crate::blob_id::BlobId;
use crate::buffers::Buffer;
use bytes::{BufMut, Bytes, BytesMut};
use crc_fast::{CrcAlgorithm, Digest};
use serde::{Deserialize, Serialize};
use synod_base::crc32c_append;

const MAGIC: &[u8; 8] = b"SYNBLOB1";
const END: &[u8; 4] = b"BEND";
/// Data bytes per frame.
pub const FRAME_DATA: usize = 64 << 10;
/// The size of a full frame with its checksum.
pub const FRAME: usize = FRAME_DATA + SUM;
const SUM: usize = 4;
pub const FOOT: usize = 16;
/// The maximum label size. JSON escaping can expand a 1,024-byte key sixfold.
pub const LABEL_MAX: usize = 16 << 10;
/// The number of bytes before the label.
pub const HEAD_BEGIN: usize = 12;

/// The object that a blob belongs to. Lost metadata can be recovered from the label.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Label {
    pub blob: BlobId,
    pub bucket: String,
    pub key: String,
    /// The shard index, data shard count and parity shard count of an erasure-coded blob.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<[usize; 3]>,
    /// The total length of an erasure-coded blob.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// The ID of the multipart upload that the blob was written for, and its part number there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload: Option<(String, u32)>,
}

impl Label {
    /// Creates the label of a full replica written by a single request.
    pub fn new(blob: BlobId, bucket: &str, key: &str) -> Label {
        Label { blob, bucket: bucket.into(), key: key.into(), part: None, size: None, upload: None }
    }
}

/// Returns the number of frames for `size` bytes of data.
pub fn frames(size: u64) -> u64 {
    size.div_ceil(FRAME_DATA as u64)
}

/// Returns the length of frame `index`, including its checksum.
pub fn frame_length(size: u64, index: u64) -> usize {
    let left = size - index * FRAME_DATA as u64;
    usize::try_from(left).unwrap_or(usize::MAX).min(FRAME_DATA) + SUM
}

/// Returns a frame's length without its checksum.
pub fn data_of(frame: &[u8]) -> usize {
    frame.len().saturating_sub(SUM)
}

pub fn head(label: &Label) -> Bytes {
    let text = serde_json::to_vec(label).unwrap_or_default();
    let mut out = BytesMut::with_capacity(HEAD_BEGIN + text.len() + SUM);
    out.put_slice(MAGIC);
    out.put_u32_le(u32::try_from(text.len()).unwrap_or(u32::MAX));
    out.put_slice(&text);
    out.put_u32_le(crc32c_append(&[&out]));
    out.freeze()
}

/// Returns the header length, given its first [`HEAD_BEGIN`] bytes.
pub fn head_length(begin: &[u8]) -> Result<usize, String> {
    let length = begin.get(8..HEAD_BEGIN).and_then(|four| four.try_into().ok());
    let length = length.map_or(usize::MAX, |four| u32::from_le_bytes(four) as usize);
    match begin.starts_with(MAGIC) && length <= LABEL_MAX {
        true => Ok(HEAD_BEGIN + length + SUM),
        false => Err("it does not begin as a blob does".into()),
    }
}

/// Verifies a header and returns its label.
pub fn label(head: &[u8]) -> Result<Label, String> {
    let (data, sum) = head.split_at(head.len().saturating_sub(SUM));
    if crc32c_append(&[data]).to_le_bytes() != sum {
        return Err("its head has a wrong checksum".into());
    }
    serde_json::from_slice(&data[HEAD_BEGIN..]).map_err(|e| format!("its label: {e}"))
}

fn frame_sum(blob: BlobId, index: u64, data: &[u8]) -> [u8; SUM] {
    crc32c_append(&[&blob.0, &index.to_le_bytes(), data]).to_le_bytes()
}

/// Verifies a frame's checksum.
pub fn check_frame(blob: BlobId, index: u64, frame: &[u8]) -> Result<(), String> {
    let (data, sum) = frame.split_at(frame.len().saturating_sub(SUM));
    if frame_sum(blob, index, data) == sum { Ok(()) } else { Err(wrong_sum(index)) }
}

fn wrong_sum(frame: u64) -> String {
    format!("the checksum at byte {} of the data is wrong", frame * FRAME_DATA as u64)
}

fn foot_sum(blob: BlobId, size: u64) -> u32 {
    crc32c_append(&[&blob.0, b"end", &size.to_le_bytes()])
}

fn foot(blob: BlobId, size: u64) -> Bytes {
    let mut out = BytesMut::with_capacity(FOOT);
    out.put_u64_le(size);
    out.put_u32_le(foot_sum(blob, size));
    out.put_slice(END);
    out.freeze()
}

/// Verifies a footer and returns the data length.
pub fn size(blob: BlobId, foot: &[u8]) -> Result<u64, String> {
    let size = foot.get(..8).and_then(|eight| eight.try_into().ok()).map(u64::from_le_bytes);
    let right =
        |size: &u64| foot[8..12] == foot_sum(blob, *size).to_le_bytes() && foot[12..] == *END;
    let whole = size.filter(|size| foot.len() == FOOT && right(size));
    whole.ok_or_else(|| "it does not end as a blob does: it was cut or never finished".into())
}

/// A streaming encoder of frames and the footer.
pub struct Encoder {
    blob: BlobId,
    /// The current partial frame.
    frame: Option<Buffer>,
    size: u64,
}

impl Encoder {
    pub fn new(blob: BlobId) -> Encoder {
        Encoder { blob, frame: None, size: 0 }
    }

    /// Returns the number of data bytes consumed.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Consumes up to one frame of `data`, and returns the frame if it is full.
    pub fn take(&mut self, data: &mut Bytes) -> Option<Bytes> {
        let mut frame = self.frame.take().unwrap_or_else(|| Buffer::new(0));
        let before = frame.len();
        let some = data.split_to(data.len().min(FRAME_DATA - before));
        frame.resize(before + some.len());
        frame[before..].copy_from_slice(&some);
        self.size += some.len() as u64;
        if frame.len() == FRAME_DATA {
            return Some(self.close(frame));
        }
        self.frame = Some(frame);
        None
    }

    /// Encodes a full frame, or the final one.
    pub fn take_whole(&mut self, frame: Buffer) -> Bytes {
        self.size += frame.len() as u64;
        self.close(frame)
    }

    fn close(&self, mut frame: Buffer) -> Bytes {
        let (index, length) = ((self.size - 1) / FRAME_DATA as u64, frame.len());
        let sum = frame_sum(self.blob, index, &frame);
        frame.resize(length + SUM);
        frame[length..].copy_from_slice(&sum);
        frame.freeze()
    }

    /// Flushes the partial frame, if any.
    pub fn rest(&mut self) -> Option<Bytes> {
        let rest = self.frame.take().filter(|frame| !frame.is_empty())?;
        Some(self.close(rest))
    }

    /// Returns the remaining partial frame and the footer.
    pub fn finish(mut self) -> Vec<Bytes> {
        self.rest().into_iter().chain([foot(self.blob, self.size)]).collect()
    }
}

/// The CRC32C of any message followed by its own checksum.
const RESIDUE: u64 = 0x4867_4bc7;

/// A zero-copy streaming verifier of blob files that accepts chunks of any size.
pub struct Checker {
    blob: BlobId,
    /// The incomplete header, and later the trailing bytes that may be the footer.
    kept: Vec<u8>,
    in_head: bool,
    /// The number of frame bytes seen. `sum` covers the current frame.
    framed: u64,
    sum: Digest,
}

impl Checker {
    pub fn new(blob: BlobId) -> Checker {
        let sum = Digest::new(CrcAlgorithm::Crc32Iscsi);
        Checker { blob, kept: Vec::new(), in_head: true, framed: 0, sum }
    }

    /// Verifies the next chunk.
    pub fn take(&mut self, mut data: &[u8]) -> Result<(), String> {
        while self.in_head && !data.is_empty() {
            let begun = self.kept.len() >= HEAD_BEGIN;
            let wanted = if begun { head_length(&self.kept)? } else { HEAD_BEGIN };
            let (some, rest) = data.split_at(data.len().min(wanted - self.kept.len()));
            self.kept.extend_from_slice(some);
            data = rest;
            if begun && self.kept.len() == wanted {
                if label(&std::mem::take(&mut self.kept))?.blob != self.blob {
                    return Err("it is another blob".into());
                }
                self.in_head = false;
            }
        }
        if self.in_head {
            return Ok(());
        }
        let of_frames = (self.kept.len() + data.len()).saturating_sub(FOOT);
        let earlier: Vec<u8> = self.kept.drain(..of_frames.min(self.kept.len())).collect();
        let (more, last) = data.split_at(of_frames - earlier.len());
        self.kept.extend_from_slice(last);
        self.frames(&earlier)?;
        self.frames(more)
    }

    fn frames(&mut self, mut data: &[u8]) -> Result<(), String> {
        while !data.is_empty() {
            let (index, within) = (self.framed / FRAME as u64, self.framed as usize % FRAME);
            if within == 0 {
                self.sum.reset();
                self.sum.update(&self.blob.0);
                self.sum.update(&index.to_le_bytes());
            }
            let (some, rest) = data.split_at(data.len().min(FRAME - within));
            self.sum.update(some);
            self.framed += some.len() as u64;
            data = rest;
            if within + some.len() == FRAME {
                self.end_frame()?;
            }
        }
        Ok(())
    }

    fn end_frame(&self) -> Result<(), String> {
        let is_right = self.framed == 0 || self.sum.finalize() == RESIDUE;
        if is_right { Ok(()) } else { Err(wrong_sum((self.framed - 1) / FRAME as u64)) }
    }

    /// Checks that the file is complete, and returns the data length.
    pub fn finish(self) -> Result<u64, String> {
        if self.in_head || self.kept.len() < FOOT {
            return Err("it ends too early".into());
        }
        let size = size(self.blob, &self.kept)?;
        if self.framed.checked_sub(SUM as u64 * frames(size)) != Some(size) {
            return Err(format!("it should have {size} bytes of data"));
        }
        self.end_frame().map(|()| size)
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// An image of so many bytes, and these bytes.
    pub fn image(blob: BlobId, size: usize) -> (Vec<u8>, Vec<u8>) {
        let data: Vec<u8> = (0..size).map(|n| (n * 7 + n / 251) as u8).collect();
        let label = Label::new(blob, "b", "k");
        let (mut out, mut encoder) = (head(&label).to_vec(), Encoder::new(blob));
        for piece in data.chunks(50_000) {
            let mut piece = Bytes::copy_from_slice(piece);
            while !piece.is_empty() {
                out.extend(encoder.take(&mut piece).into_iter().flatten());
            }
        }
        out.extend(encoder.finish().into_iter().flatten());
        (out, data)
    }

    fn checked(blob: BlobId, image: &[u8], step: usize) -> Result<u64, String> {
        let mut checker = Checker::new(blob);
        image.chunks(step).try_for_each(|piece| checker.take(piece))?;
        checker.finish()
    }

    #[test]
    fn images_of_all_lengths_are_right() {
        let blob = BlobId::new(1);
        for size in [0, 1, 100, FRAME_DATA - 1, FRAME_DATA, FRAME_DATA + 1, 3 * FRAME_DATA, 200_001]
        {
            let (image, _) = image(blob, size);
            for step in [7, 1_000, FRAME, image.len()] {
                assert_eq!(checked(blob, &image, step), Ok(size as u64));
            }
            assert!(checked(BlobId::new(2), &image, 5_000).is_err());
        }
    }

    #[test]
    fn no_flipped_byte_and_no_cut_passes() {
        let blob = BlobId::new(1);
        let (image, _) = image(blob, 2 * FRAME_DATA + 100);
        for at in (0..200)
            .chain((200..image.len() - 200).step_by(997))
            .chain(image.len() - 200..image.len())
        {
            let mut bad = image.clone();
            bad[at] ^= 1;
            assert!(checked(blob, &bad, 100_000).is_err(), "flipped {at}");
            assert!(checked(blob, &image[..at], 100_000).is_err(), "cut at {at}");
        }
        // Two frames that changed places.
        let mut swapped = image.clone();
        let from = image.len() - FOOT - 104 - 2 * FRAME;
        swapped[from..from + 2 * FRAME].rotate_left(FRAME);
        assert!(checked(blob, &swapped, 100_000).is_err());
    }
}
