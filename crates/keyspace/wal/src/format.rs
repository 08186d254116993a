//! The segment file format. Keep it in sync with `docs/internals/journal.md`.
//!
//! A segment is a header followed by records, each padded to 8 bytes, laid out over stamped sectors
//! (`sectors.rs`). A batch is the records of one append, terminated by a footer record. All
//! integers are little-endian, and all offsets are logical.

use bytes::Bytes;
use std::fmt;
use synod_base::{CellId, crc32c_concat, is_planted};

/// The current format version, stored in each segment header.
pub const VERSION: u32 = 3;
/// The oldest readable format version.
pub const VERSION_OLDEST: u32 = 2;
/// Bytes before the first record.
pub const SEGMENT_HEADER_LEN: usize = 64;
pub(crate) const RECORD_HEADER_LEN: usize = 24;
pub(crate) const FOOTER_CELL: u32 = u32::MAX;
pub(crate) const FOOTER_LEN: usize = RECORD_HEADER_LEN + 8;
/// The length of the release name in a header.
const WRITER_LEN: usize = 16;
const MAGIC: &[u8; 8] = b"SYNODWAL";

/// One record of one cell.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The cell that wrote the record.
    pub cell: CellId,
    /// The payload.
    pub bytes: Bytes,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentHeader {
    pub version: u32,
    pub node: u64,
    pub segment: u64,
    pub first_batch: u64,
    pub prev_crc: u32,
    /// The release that created the segment, in ASCII (since version 3).
    pub writer: [u8; WRITER_LEN],
    /// The file's minimum length in sectors, or 0 if unknown.
    pub sectors: u32,
}

/// Returns this program's release in header format.
pub(crate) fn this_release() -> [u8; WRITER_LEN] {
    let mut writer = [0; WRITER_LEN];
    let release = env!("CARGO_PKG_VERSION").bytes();
    writer.iter_mut().zip(release).for_each(|(to, from)| *to = from);
    writer
}

/// Decodes the release name of a header.
fn decode_release(writer: &[u8]) -> String {
    let text = writer.split(|b| *b == 0).next().unwrap_or_default();
    text.iter().filter(|b| b.is_ascii_graphic()).map(|b| char::from(*b)).collect()
}

impl SegmentHeader {
    pub fn encode(&self) -> [u8; SEGMENT_HEADER_LEN] {
        let mut b = [0u8; SEGMENT_HEADER_LEN];
        b[..8].copy_from_slice(MAGIC);
        b[8..12].copy_from_slice(&self.version.to_le_bytes());
        b[12..20].copy_from_slice(&self.node.to_le_bytes());
        b[20..28].copy_from_slice(&self.segment.to_le_bytes());
        b[28..36].copy_from_slice(&self.first_batch.to_le_bytes());
        b[36..40].copy_from_slice(&self.prev_crc.to_le_bytes());
        if self.version >= 3 {
            b[40..40 + WRITER_LEN].copy_from_slice(&self.writer);
        }
        b[56..60].copy_from_slice(&self.sectors.to_le_bytes());
        let crc = crc32c_concat(&[&b[..60]]);
        b[60..].copy_from_slice(&crc.to_le_bytes());
        b
    }

    /// Decodes a header. Returns `Ok(None)` if there is no valid one.
    pub fn decode(b: &[u8]) -> Result<Option<SegmentHeader>, UnknownVersion> {
        let Some(b) = b.get(..SEGMENT_HEADER_LEN) else {
            return Ok(None);
        };
        if &b[..8] != MAGIC || crc32c_concat(&[&b[..60]]) != u32_at(b, 60) {
            return Ok(None);
        }
        let version = u32_at(b, 8);
        let writer = b[40..40 + WRITER_LEN].try_into().expect("slice length mismatch");
        if !(VERSION_OLDEST..=VERSION).contains(&version) {
            return Err(UnknownVersion {
                version,
                writer: decode_release(&b[40..40 + WRITER_LEN]),
            });
        }
        if version != VERSION
            && is_planted("journal: a segment in the old format is treated as empty")
        {
            return Ok(None);
        }
        Ok(Some(SegmentHeader {
            version,
            writer,
            node: u64_at(b, 12),
            segment: u64_at(b, 20),
            first_batch: u64_at(b, 28),
            prev_crc: u32_at(b, 36),
            sectors: u32_at(b, 56),
        }))
    }

    /// Returns the release that created the segment, or an empty string if unknown.
    pub fn writer(&self) -> String {
        decode_release(&self.writer)
    }
}

/// A segment with an unsupported format version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnknownVersion {
    /// The format version.
    pub version: u32,
    /// The release that wrote the segment, if recorded.
    pub writer: String,
}

impl fmt::Display for UnknownVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "in format version {}", self.version)?;
        if !self.writer.is_empty() {
            write!(f, ", written by synod {}", self.writer)?;
        }
        write!(f, "; this version reads versions {VERSION_OLDEST} to {VERSION}")
    }
}

/// The node and segment that a record's checksum covers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentId {
    pub node: u64,
    pub segment: u64,
}

impl SegmentId {
    fn crc(self, offset: u64, header: &[u8], payload: &[u8]) -> u32 {
        crc32c_concat(&[
            &self.node.to_le_bytes(),
            &self.segment.to_le_bytes(),
            &offset.to_le_bytes(),
            header,
            payload,
        ])
    }

    /// Appends a record for offset `base + out.len()` and returns its checksum.
    pub fn append_record(
        self,
        out: &mut Vec<u8>,
        base: u64,
        batch: u64,
        prev_crc: u32,
        cell: u32,
        payload: &[u8],
    ) -> u32 {
        let offset = base + out.len() as u64;
        let start = out.len();
        out.extend_from_slice(&(payload.len() as u32).to_le_bytes());
        out.extend_from_slice(&cell.to_le_bytes());
        out.extend_from_slice(&batch.to_le_bytes());
        out.extend_from_slice(&prev_crc.to_le_bytes());
        let crc = self.crc(offset, &out[start..], payload);
        out.extend_from_slice(&crc.to_le_bytes());
        out.extend_from_slice(payload);
        out.resize(start + padded_len(RECORD_HEADER_LEN + payload.len()), 0);
        crc
    }

    /// Returns the record at `offset` if its checksum is valid for that position.
    pub fn read_record(self, segment: &[u8], offset: usize) -> Option<RawRecord> {
        self.read_record_since(segment, offset, 0)
    }

    /// Returns the valid record at `offset` if its batch is `since` or later. Skips the checksum
    /// for older batches.
    pub fn read_record_since(self, segment: &[u8], offset: usize, since: u64) -> Option<RawRecord> {
        let header = segment.get(offset..offset + RECORD_HEADER_LEN)?;
        if u64_at(header, 8) < since {
            return None;
        }
        let len = u32_at(header, 0) as usize;
        let from = offset + RECORD_HEADER_LEN;
        let payload = segment.get(from..from.checked_add(len)?)?;
        let crc = u32_at(header, 20);
        // The injected bug affects only batch reads through `get`, not the scan of the tail.
        let skip_checksum = since == 0 && is_planted("journal: a torn tail is accepted");
        if !skip_checksum && self.crc(offset as u64, &header[..20], payload) != crc {
            return None;
        }
        Some(RawRecord {
            cell: u32_at(header, 4),
            batch: u64_at(header, 8),
            prev_crc: u32_at(header, 16),
            crc,
            payload: (from, from + len),
            next: offset + padded_len(RECORD_HEADER_LEN + len),
        })
    }
}

/// A record with a valid checksum.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RawRecord {
    pub cell: u32,
    pub batch: u64,
    pub prev_crc: u32,
    pub crc: u32,
    pub payload: (usize, usize),
    pub next: usize,
}

/// Returns the encoded size of a record with `len` payload bytes.
pub(crate) fn record_size(len: usize) -> usize {
    padded_len(RECORD_HEADER_LEN + len)
}

fn padded_len(len: usize) -> usize {
    (len + 7) & !7
}

pub(crate) fn u32_at(b: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(b[offset..offset + 4].try_into().expect("slice is not 4 bytes"))
}

pub(crate) fn u64_at(b: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(b[offset..offset + 8].try_into().expect("slice is not 8 bytes"))
}
