//! Format of the spill files that hold the head's full chunks. A file is self-describing, so a
//! later process can read it, up to the first damaged record.
//!
//! A file starts with [`MAGIC`]. Each record has the body's length and CRC-32C (four bytes each,
//! little-endian), followed by one of these bodies:
//! - 1, slot, generation, count, (name, value)…: the labels of the series with this slot and
//!   generation, valid for the whole file.
//! - 2, slot, generation, first timestamp, last timestamp, data: a float chunk with all in-order
//!   samples of the series in that range.
//! - 3, the same fields as 2: a chunk that must not be used for recovery.
//!
//! Integers and (zigzag) timestamps are varints. Strings are length-prefixed.

use crate::head::SeriesId;
use crate::varint::{put_zigzag, unzigzag, varint};
use std::ops::Range;
use synod_base::codec::{put_bytes, put_varint};
use synod_base::crc32c;
use synod_promql::Labels;

/// File header.
pub(crate) const MAGIC: &[u8; 8] = b"SYNCHNK1";
const LABELS: u8 = 1;
const CHUNK: u8 = 2;
const UNRECOVERABLE: u8 = 3;
/// Size of a record's length and checksum.
const FRAME_LEN: usize = 8;
/// Maximum size of a record body.
pub(crate) const BODY_MAX: usize = 1 << 20;

/// Slot and generation, which identify a series within one file.
pub(crate) type SeriesKey = (u64, u64);

/// A parsed record. Ranges index the record's bytes.
#[derive(Debug, PartialEq)]
pub(crate) enum SpillRecord {
    /// The labels of a series, encoded as in the log.
    Series { key: SeriesKey, labels: Range<usize> },
    /// A chunk that can be used for recovery.
    Chunk { key: SeriesKey, first: i64, last: i64, data: Range<usize> },
    /// A chunk that must not be used for recovery.
    Unrecoverable { data: Range<usize> },
}

fn write_frame(out: &mut Vec<u8>, body: impl FnOnce(&mut Vec<u8>)) -> Range<usize> {
    let frame_start = out.len();
    out.extend_from_slice(&[0; FRAME_LEN]);
    body(out);
    let len = out.len() - frame_start - FRAME_LEN;
    let sum = crc32c(&out[frame_start + FRAME_LEN..]);
    out[frame_start..frame_start + 4].copy_from_slice(&(len as u32).to_le_bytes());
    out[frame_start + 4..frame_start + FRAME_LEN].copy_from_slice(&sum.to_le_bytes());
    frame_start..out.len()
}

fn put_key(out: &mut Vec<u8>, id: SeriesId) {
    put_varint(out, id.slot_number());
    put_varint(out, id.generation());
}

/// Encodes labels. The log uses the same encoding.
pub(crate) fn put_labels(out: &mut Vec<u8>, labels: &Labels) {
    put_varint(out, labels.len() as u64);
    for (name, value) in labels.iter() {
        put_bytes(out, name.as_bytes());
        put_bytes(out, value.as_bytes());
    }
}

/// Appends a record with the labels of a series.
pub(crate) fn put_series(out: &mut Vec<u8>, id: SeriesId, labels: &Labels) {
    write_frame(out, |out| {
        out.push(LABELS);
        put_key(out, id);
        put_labels(out, labels);
    });
}

/// Appends a chunk record and returns its range in `out`.
pub(crate) fn put_chunk(
    out: &mut Vec<u8>,
    id: SeriesId,
    (first, last): (i64, i64),
    data: &[u8],
    recoverable: bool,
) -> Range<usize> {
    write_frame(out, |out| {
        out.push(if recoverable { CHUNK } else { UNRECOVERABLE });
        put_key(out, id);
        put_zigzag(out, first);
        put_zigzag(out, last);
        out.extend_from_slice(data);
    })
}

/// Returns the length of the record at the start of `bytes`, or `None` if the length is invalid or
/// incomplete.
pub(crate) fn record_len(bytes: &[u8]) -> Option<usize> {
    let len = u32::from_le_bytes(*bytes.first_chunk()?) as usize;
    (1..=BODY_MAX).contains(&len).then_some(FRAME_LEN + len)
}

/// Parses `bytes` as exactly one intact record.
pub(crate) fn read(bytes: &[u8]) -> Option<SpillRecord> {
    let checksum = u32::from_le_bytes(*bytes.get(4..)?.first_chunk()?);
    if record_len(bytes) != Some(bytes.len()) || crc32c(&bytes[FRAME_LEN..]) != checksum {
        return None;
    }
    let kind = bytes[FRAME_LEN];
    let rest = &mut &bytes[FRAME_LEN + 1..];
    let key = (varint(rest)?, varint(rest)?);
    if kind == LABELS {
        return Some(SpillRecord::Series { key, labels: bytes.len() - rest.len()..bytes.len() });
    }
    let first = unzigzag(varint(rest)?);
    let last = unzigzag(varint(rest)?);
    let data = bytes.len() - rest.len()..bytes.len();
    match kind {
        CHUNK => Some(SpillRecord::Chunk { key, first, last, data }),
        UNRECOVERABLE => Some(SpillRecord::Unrecoverable { data }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::head::Head;
    use crate::limits::Limits;

    #[test]
    fn records_round_trip_and_corruption_is_detected() {
        let mut head = Head::new(Limits::default());
        let labels = Labels::new([("__name__", "m"), ("n", "1")]);
        let id = head.series(&labels).expect("within the limit");
        let mut out = Vec::new();
        let mut text = Vec::new();
        put_labels(&mut text, &labels);
        put_series(&mut out, id, &labels);
        let name = read(&out).expect("the data is readable");
        assert_eq!(
            name,
            SpillRecord::Series { key: (0, 0), labels: out.len() - text.len()..out.len() }
        );
        assert!(out.ends_with(&text));
        out.clear();
        assert_eq!(put_chunk(&mut out, id, (-5, 1 << 40), b"bytes", true), 0..out.len());
        let data = out.len() - 5..out.len();
        let chunk =
            SpillRecord::Chunk { key: (0, 0), first: -5, last: 1 << 40, data: data.clone() };
        assert_eq!(read(&out), Some(chunk));
        for bit in 0..out.len() * 8 {
            let mut other = out.clone();
            other[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read(&other), None, "bit {bit}");
        }
        for len in 0..out.len() {
            assert_eq!(read(&out[..len]), None, "{len} bytes");
        }
        out.clear();
        put_chunk(&mut out, id, (-5, 1 << 40), b"bytes", false);
        assert_eq!(read(&out), Some(SpillRecord::Unrecoverable { data }));
    }
}
