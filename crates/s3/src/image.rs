//! How a blob is stored, and sent from node to node: the same bytes.
//!
//! | part | bytes |
//! |---|---|
//! | head | `SYNBLOB1`, length of the label (u32), the label (JSON), CRC32C of all that |
//! | frames | up to 64 KiB of data each, all but the last have so many, and a CRC32C |
//! | foot | length of the data (u64), a CRC32C, `BEND` |
//!
//! Numbers are little-endian. **Invariants**: the checksums of frames and foot cover the blob's id
//! and the place in it, so that no frame can stand for another; what has no foot was never finished.

use crate::blob_id::BlobId;
use crate::buffers::Buffer;
use bytes::{BufMut, Bytes, BytesMut};
use crc_fast::{CrcAlgorithm, Digest};
use serde::{Deserialize, Serialize};
use synod_base::crc32c_append;

const MAGIC: &[u8; 8] = b"SYNBLOB1";
const END: &[u8; 4] = b"BEND";
/// Data of one frame.
pub const FRAME_DATA: usize = 64 << 10;
/// A whole frame.
pub const FRAME: usize = FRAME_DATA + SUM;
const SUM: usize = 4;
pub const FOOT: usize = 16;
/// A key of 1,024 bytes may take six times as many.
pub const LABEL_MAX: usize = 16 << 10;
/// What stands before the label.
pub const HEAD_BEGIN: usize = 12;

/// Whose the data are: lost heads can be made again from it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Label {
    pub blob: BlobId,
    pub bucket: String,
    pub key: String,
    /// Of a blob that is kept in parts: which one this is, and how many have data and parity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<[usize; 3]>,
    /// The length of a blob that is kept in parts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// The ID of the multipart upload that the blob was written for, and its part number there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload: Option<(String, u32)>,
}

impl Label {
    /// The label of a whole copy that was written by a single request.
    pub fn new(blob: BlobId, bucket: &str, key: &str) -> Label {
        Label { blob, bucket: bucket.into(), key: key.into(), part: None, size: None, upload: None }
    }
}

/// Frames of so much data.
pub fn frames(size: u64) -> u64 {
    size.div_ceil(FRAME_DATA as u64)
}

/// The length of a frame of a blob of this size.
pub fn frame_length(size: u64, index: u64) -> usize {
    let left = size - index * FRAME_DATA as u64;
    usize::try_from(left).unwrap_or(usize::MAX).min(FRAME_DATA) + SUM
}

/// How much of a frame is data.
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

/// The length of a whole head, by its first [`HEAD_BEGIN`] bytes.
pub fn head_length(begin: &[u8]) -> Result<usize, String> {
    let length = begin.get(8..HEAD_BEGIN).and_then(|four| four.try_into().ok());
    let length = length.map_or(usize::MAX, |four| u32::from_le_bytes(four) as usize);
    match begin.starts_with(MAGIC) && length <= LABEL_MAX {
        true => Ok(HEAD_BEGIN + length + SUM),
        false => Err("it does not begin as a blob does".into()),
    }
}

/// Reads a head.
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

/// Whether a frame is right.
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

/// The length of the data, by the foot.
pub fn size(blob: BlobId, foot: &[u8]) -> Result<u64, String> {
    let size = foot.get(..8).and_then(|eight| eight.try_into().ok()).map(u64::from_le_bytes);
    let right =
        |size: &u64| foot[8..12] == foot_sum(blob, *size).to_le_bytes() && foot[12..] == *END;
    let whole = size.filter(|size| foot.len() == FOOT && right(size));
    whole.ok_or_else(|| "it does not end as a blob does: it was cut or never finished".into())
}

/// Makes an image of data as they come.
pub struct Encoder {
    blob: BlobId,
    /// The data of a frame that is not full.
    frame: Option<Buffer>,
    size: u64,
}

impl Encoder {
    pub fn new(blob: BlobId) -> Encoder {
        Encoder { blob, frame: None, size: 0 }
    }

    /// Bytes of data so far.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Takes some of the data, as much as fits; gives a frame that is full.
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

    /// Takes the data of a whole frame, or of the last one.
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

    /// The last frame, if it is not full.
    pub fn rest(&mut self) -> Option<Bytes> {
        let rest = self.frame.take().filter(|frame| !frame.is_empty())?;
        Some(self.close(rest))
    }

    /// What is left: the last frame and the foot.
    pub fn finish(mut self) -> Vec<Bytes> {
        self.rest().into_iter().chain([foot(self.blob, self.size)]).collect()
    }
}

/// The CRC32C of any bytes that are followed by their own.
const RESIDUE: u64 = 0x4867_4bc7;

/// Checks an image as it comes, in whatever pieces, without a copy of them.
pub struct Checker {
    blob: BlobId,
    /// The head, until it is whole; then the last bytes, which may be the foot.
    kept: Vec<u8>,
    in_head: bool,
    /// Bytes of frames so far, and the sum of the one that is not full.
    framed: u64,
    sum: Digest,
}

impl Checker {
    pub fn new(blob: BlobId) -> Checker {
        let sum = Digest::new(CrcAlgorithm::Crc32Iscsi);
        Checker { blob, kept: Vec::new(), in_head: true, framed: 0, sum }
    }

    /// Takes what came.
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

    /// All came: the length of the data.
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
