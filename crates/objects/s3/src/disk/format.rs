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

use crate::api::encryption::Encryption;
use crate::disk::blob_id::BlobId;
use crate::disk::frame_pool::FrameBuffer;
use bytes::{BufMut, Bytes, BytesMut};
use crc_fast::{CrcAlgorithm, Digest};
use serde::{Deserialize, Serialize};
use synod_base::crc32c_concat;

const MAGIC: &[u8; 8] = b"SYNBLOB1";
const FOOTER_MAGIC: &[u8; 4] = b"BEND";
/// Data bytes per frame.
pub const FRAME_DATA_BYTES: usize = 64 << 10;
/// The size of a full frame with its checksum.
pub const FRAME_BYTES: usize = FRAME_DATA_BYTES + CHECKSUM_BYTES;
const CHECKSUM_BYTES: usize = 4;
pub const FOOTER_BYTES: usize = 16;
/// The maximum label size. JSON escaping can expand a 1,024-byte key sixfold.
pub const LABEL_MAX: usize = 16 << 10;
/// The number of bytes before the label.
pub const HEADER_PREFIX_BYTES: usize = 12;

/// The object that a blob belongs to. Lost metadata can be recovered from the label.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlobLabel {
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
    /// How the data is encrypted, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
}

impl BlobLabel {
    /// Creates the label of a full replica written by a single request.
    pub fn new(blob: BlobId, bucket: &str, key: &str) -> BlobLabel {
        BlobLabel {
            blob,
            bucket: bucket.into(),
            key: key.into(),
            part: None,
            size: None,
            upload: None,
            encryption: None,
        }
    }
}

/// Returns the number of frames for `size` bytes of data.
pub fn frames(size: u64) -> u64 {
    size.div_ceil(FRAME_DATA_BYTES as u64)
}

/// Returns the length of frame `index`, including its checksum.
pub fn frame_length(size: u64, index: u64) -> usize {
    let left = size - index * FRAME_DATA_BYTES as u64;
    usize::try_from(left).unwrap_or(usize::MAX).min(FRAME_DATA_BYTES) + CHECKSUM_BYTES
}

/// Returns a frame's length without its checksum.
pub fn data_length(frame: &[u8]) -> usize {
    frame.len().saturating_sub(CHECKSUM_BYTES)
}

pub fn encode_header(label: &BlobLabel) -> Bytes {
    let text = serde_json::to_vec(label).unwrap_or_default();
    let mut out = BytesMut::with_capacity(HEADER_PREFIX_BYTES + text.len() + CHECKSUM_BYTES);
    out.put_slice(MAGIC);
    out.put_u32_le(u32::try_from(text.len()).unwrap_or(u32::MAX));
    out.put_slice(&text);
    out.put_u32_le(crc32c_concat(&[&out]));
    out.freeze()
}

/// Returns the header length, given its first [`HEADER_PREFIX_BYTES`] bytes.
pub fn header_length(prefix: &[u8]) -> Result<usize, String> {
    let length = prefix.get(8..HEADER_PREFIX_BYTES).and_then(|four| four.try_into().ok());
    let length = length.map_or(usize::MAX, |four| u32::from_le_bytes(four) as usize);
    if prefix.starts_with(MAGIC) && length <= LABEL_MAX {
        Ok(HEADER_PREFIX_BYTES + length + CHECKSUM_BYTES)
    } else {
        Err("invalid blob header".into())
    }
}

/// Verifies a header and returns its label.
pub fn parse_header(header: &[u8]) -> Result<BlobLabel, String> {
    let (data, sum) = header.split_at(header.len().saturating_sub(CHECKSUM_BYTES));
    if crc32c_concat(&[data]).to_le_bytes() != sum {
        return Err("header checksum mismatch".into());
    }
    serde_json::from_slice(&data[HEADER_PREFIX_BYTES..]).map_err(|e| format!("its label: {e}"))
}

fn frame_checksum(blob: BlobId, index: u64, data: &[u8]) -> [u8; CHECKSUM_BYTES] {
    crc32c_concat(&[&blob.0, &index.to_le_bytes(), data]).to_le_bytes()
}

/// Verifies a frame's checksum.
pub fn check_frame(blob: BlobId, index: u64, frame: &[u8]) -> Result<(), String> {
    let (data, sum) = frame.split_at(frame.len().saturating_sub(CHECKSUM_BYTES));
    if frame_checksum(blob, index, data) == sum { Ok(()) } else { Err(checksum_error(index)) }
}

fn checksum_error(frame: u64) -> String {
    format!("checksum mismatch at byte {} of the data", frame * FRAME_DATA_BYTES as u64)
}

fn footer_checksum(blob: BlobId, size: u64) -> u32 {
    crc32c_concat(&[&blob.0, b"end", &size.to_le_bytes()])
}

fn encode_footer(blob: BlobId, size: u64) -> Bytes {
    let mut out = BytesMut::with_capacity(FOOTER_BYTES);
    out.put_u64_le(size);
    out.put_u32_le(footer_checksum(blob, size));
    out.put_slice(FOOTER_MAGIC);
    out.freeze()
}

/// Verifies a footer and returns the data length.
pub fn parse_footer(blob: BlobId, footer: &[u8]) -> Result<u64, String> {
    let size = footer.get(..8).and_then(|eight| eight.try_into().ok()).map(u64::from_le_bytes);
    let is_valid = |size: &u64| {
        footer[8..12] == footer_checksum(blob, *size).to_le_bytes() && footer[12..] == *FOOTER_MAGIC
    };
    let valid_size = size.filter(|size| footer.len() == FOOTER_BYTES && is_valid(size));
    valid_size.ok_or_else(|| "invalid blob footer: the file is truncated or incomplete".into())
}

/// A streaming encoder of frames and the footer.
pub struct FrameEncoder {
    blob: BlobId,
    /// The current partial frame.
    frame: Option<FrameBuffer>,
    size: u64,
}

impl FrameEncoder {
    pub fn new(blob: BlobId) -> FrameEncoder {
        FrameEncoder { blob, frame: None, size: 0 }
    }

    /// Returns the number of data bytes consumed.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Consumes up to one frame of `data`, and returns the frame if it is full.
    pub fn feed(&mut self, data: &mut Bytes) -> Option<Bytes> {
        let mut frame = self.frame.take().unwrap_or_else(|| FrameBuffer::new(0));
        let before = frame.len();
        let chunk = data.split_to(data.len().min(FRAME_DATA_BYTES - before));
        frame.resize(before + chunk.len());
        frame[before..].copy_from_slice(&chunk);
        self.size += chunk.len() as u64;
        if frame.len() == FRAME_DATA_BYTES {
            return Some(self.seal(frame));
        }
        self.frame = Some(frame);
        None
    }

    /// Encodes a full frame, or the final one.
    pub fn encode_frame(&mut self, frame: FrameBuffer) -> Bytes {
        self.size += frame.len() as u64;
        self.seal(frame)
    }

    fn seal(&self, mut frame: FrameBuffer) -> Bytes {
        let index = (self.size - 1) / FRAME_DATA_BYTES as u64;
        let length = frame.len();
        let sum = frame_checksum(self.blob, index, &frame);
        frame.resize(length + CHECKSUM_BYTES);
        frame[length..].copy_from_slice(&sum);
        frame.freeze()
    }

    /// Flushes the partial frame, if any.
    pub fn flush(&mut self) -> Option<Bytes> {
        let rest = self.frame.take().filter(|frame| !frame.is_empty())?;
        Some(self.seal(rest))
    }

    /// Returns the remaining partial frame and the footer.
    pub fn finish(mut self) -> Vec<Bytes> {
        self.flush().into_iter().chain([encode_footer(self.blob, self.size)]).collect()
    }
}

/// The CRC32C of any message followed by its own checksum.
const CRC_RESIDUE: u64 = 0x4867_4bc7;

/// A zero-copy streaming verifier of blob files that accepts chunks of any size.
pub struct BlobVerifier {
    blob: BlobId,
    /// The incomplete header, and later the trailing bytes that may be the footer.
    pending: Vec<u8>,
    in_header: bool,
    /// The number of frame bytes seen. `crc` covers the current frame.
    frame_bytes: u64,
    crc: Digest,
}

impl BlobVerifier {
    pub fn new(blob: BlobId) -> BlobVerifier {
        let crc = synod_base::crc_digest(CrcAlgorithm::Crc32Iscsi);
        BlobVerifier { blob, pending: Vec::new(), in_header: true, frame_bytes: 0, crc }
    }

    /// Verifies the next chunk.
    pub fn feed(&mut self, mut data: &[u8]) -> Result<(), String> {
        while self.in_header && !data.is_empty() {
            let has_prefix = self.pending.len() >= HEADER_PREFIX_BYTES;
            let needed_len =
                if has_prefix { header_length(&self.pending)? } else { HEADER_PREFIX_BYTES };
            let (chunk, rest) = data.split_at(data.len().min(needed_len - self.pending.len()));
            self.pending.extend_from_slice(chunk);
            data = rest;
            if has_prefix && self.pending.len() == needed_len {
                if parse_header(&std::mem::take(&mut self.pending))?.blob != self.blob {
                    return Err("the file holds a different blob".into());
                }
                self.in_header = false;
            }
        }
        if self.in_header {
            return Ok(());
        }
        let frame_data_len = (self.pending.len() + data.len()).saturating_sub(FOOTER_BYTES);
        let held_back: Vec<u8> =
            self.pending.drain(..frame_data_len.min(self.pending.len())).collect();
        let (frame_data, last) = data.split_at(frame_data_len - held_back.len());
        self.pending.extend_from_slice(last);
        self.verify_frames(&held_back)?;
        self.verify_frames(frame_data)
    }

    fn verify_frames(&mut self, mut data: &[u8]) -> Result<(), String> {
        while !data.is_empty() {
            let index = self.frame_bytes / FRAME_BYTES as u64;
            let within = self.frame_bytes as usize % FRAME_BYTES;
            if within == 0 {
                self.crc.reset();
                self.crc.update(&self.blob.0);
                self.crc.update(&index.to_le_bytes());
            }
            let (chunk, rest) = data.split_at(data.len().min(FRAME_BYTES - within));
            self.crc.update(chunk);
            self.frame_bytes += chunk.len() as u64;
            data = rest;
            if within + chunk.len() == FRAME_BYTES {
                self.end_frame()?;
            }
        }
        Ok(())
    }

    fn end_frame(&self) -> Result<(), String> {
        let is_valid = self.frame_bytes == 0 || self.crc.finalize() == CRC_RESIDUE;
        if is_valid {
            Ok(())
        } else {
            Err(checksum_error((self.frame_bytes - 1) / FRAME_BYTES as u64))
        }
    }

    /// Checks that the file is complete, and returns the data length.
    pub fn finish(self) -> Result<u64, String> {
        if self.in_header || self.pending.len() < FOOTER_BYTES {
            return Err("unexpected end of file".into());
        }
        let size = parse_footer(self.blob, &self.pending)?;
        if self.frame_bytes.checked_sub(CHECKSUM_BYTES as u64 * frames(size)) != Some(size) {
            return Err(format!("length mismatch: expected {size} bytes of data"));
        }
        self.end_frame().map(|()| size)
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Returns an encoded blob file with the given payload size, and the payload.
    pub fn image(blob: BlobId, size: usize) -> (Vec<u8>, Vec<u8>) {
        let data: Vec<u8> = (0..size).map(|n| (n * 7 + n / 251) as u8).collect();
        let label = BlobLabel::new(blob, "b", "k");
        let mut out = encode_header(&label).to_vec();
        let mut encoder = FrameEncoder::new(blob);
        for piece in data.chunks(50_000) {
            let mut piece = Bytes::copy_from_slice(piece);
            while !piece.is_empty() {
                out.extend(encoder.feed(&mut piece).into_iter().flatten());
            }
        }
        out.extend(encoder.finish().into_iter().flatten());
        (out, data)
    }

    fn verify_image(blob: BlobId, image: &[u8], step: usize) -> Result<u64, String> {
        let mut checker = BlobVerifier::new(blob);
        image.chunks(step).try_for_each(|piece| checker.feed(piece))?;
        checker.finish()
    }

    #[test]
    fn blob_files_of_all_sizes_verify() {
        let blob = BlobId::new(1);
        for size in [
            0,
            1,
            100,
            FRAME_DATA_BYTES - 1,
            FRAME_DATA_BYTES,
            FRAME_DATA_BYTES + 1,
            3 * FRAME_DATA_BYTES,
            200_001,
        ] {
            let (image, _) = image(blob, size);
            for step in [7, 1_000, FRAME_BYTES, image.len()] {
                assert_eq!(verify_image(blob, &image, step), Ok(size as u64));
            }
            assert!(verify_image(BlobId::new(2), &image, 5_000).is_err());
        }
    }

    #[test]
    fn corruption_and_truncation_are_detected() {
        let blob = BlobId::new(1);
        let (image, _) = image(blob, 2 * FRAME_DATA_BYTES + 100);
        for pos in (0..200)
            .chain((200..image.len() - 200).step_by(997))
            .chain(image.len() - 200..image.len())
        {
            let mut corrupt = image.clone();
            corrupt[pos] ^= 1;
            assert!(verify_image(blob, &corrupt, 100_000).is_err(), "flipped {pos}");
            assert!(verify_image(blob, &image[..pos], 100_000).is_err(), "cut at {pos}");
        }
        // Swap two frames.
        let mut swapped = image.clone();
        let from = image.len() - FOOTER_BYTES - 104 - 2 * FRAME_BYTES;
        swapped[from..from + 2 * FRAME_BYTES].rotate_left(FRAME_BYTES);
        assert!(verify_image(blob, &swapped, 100_000).is_err());
    }
}
