//! Reads a segment and distinguishes a torn tail from corruption.
//!
//! Only one append is in flight at a time, and the next begins once it is durable. So the last good
//! batch `n` may be followed by fragments of batch `n + 1` (torn by a crash and never
//! acknowledged), but never by any of `n + 2`. A batch counts as torn only if one of its sectors
//! was not written (`sectors.rs`).

use crate::format::{
    FOOTER_CELL, RECORD_HEADER_LEN, Record, SEGMENT_HEADER_LEN, SegmentHeader, SegmentId,
    UnknownVersion, u32_at, u64_at,
};
use crate::sectors::{SECTOR_BYTES, Sectors, physical_offset};
use bytes::Bytes;
use synod_base::CellId;

/// Bytes of a footer's payload.
const FOOTER_PAYLOAD_LEN: u32 = 8;

/// Returns a segment's file name.
pub fn segment_name(segment: u64) -> String {
    format!("{segment:016x}.seg")
}

pub(crate) fn segment_number(name: &str) -> Option<u64> {
    let hex = name.strip_suffix(".seg")?;
    if hex.len() != 16 {
        return None;
    }
    u64::from_str_radix(hex, 16).ok()
}

/// A complete batch.
#[derive(Clone, Debug)]
pub struct ScannedBatch {
    /// The batch number, starting at 1 and contiguous.
    pub number: u64,
    /// The batch's offset in the file.
    pub offset: u64,
    pub records: Vec<Record>,
}

/// The state of a segment after its last complete batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SegmentTail {
    /// Nothing written since the segment was last reused follows the last batch.
    Clean,
    /// Fragments of an incomplete batch follow, and must be truncated.
    Torn {
        /// The offset of the fragments.
        offset: u64,
    },
    /// Acknowledged data cannot be read.
    Corrupt {
        /// The offset of the corruption.
        offset: u64,
        /// A description of the corruption.
        reason: String,
    },
}

/// The contents of a segment.
#[derive(Clone, Debug)]
pub struct SegmentScan {
    /// The node ID and segment number, or `None` if there is no valid header.
    pub owner: Option<(u64, u64)>,
    /// The complete batches, in order.
    pub batches: Vec<ScannedBatch>,
    /// The state of the tail.
    pub tail: SegmentTail,
    pub(crate) header: Option<SegmentHeader>,
    pub(crate) end: usize,
    pub(crate) last_crc: u32,
    pub(crate) next_batch: u64,
}

impl SegmentScan {
    /// Returns the format version and the release that created the segment (empty if unknown).
    pub fn format(&self) -> Option<(u32, String)> {
        self.header.map(|h| (h.version, h.writer()))
    }
}

/// Reads a segment's bytes.
pub fn scan_segment(file: &[u8]) -> Result<SegmentScan, UnknownVersion> {
    let sectors = Sectors::read(file);
    let header = SegmentHeader::decode(&sectors.data)?;
    let mut scan = SegmentScan {
        owner: header.map(|h| (h.node, h.segment)),
        batches: Vec::new(),
        tail: SegmentTail::Clean,
        header,
        end: SEGMENT_HEADER_LEN,
        last_crc: 0,
        next_batch: 0,
    };
    let Some(header) = header else {
        return Ok(scan);
    };
    scan.last_crc = header.prev_crc;
    scan.next_batch = header.first_batch;
    let segment_id = SegmentId { node: header.node, segment: header.segment };
    while read_batch(&sectors.data, segment_id, &mut scan) {}
    scan.tail = classify_tail(&sectors, segment_id, &scan);
    let min_file_bytes = u64::from(header.sectors) * SECTOR_BYTES as u64;
    if (file.len() as u64) < min_file_bytes
        && matches!(scan.tail, SegmentTail::Clean | SegmentTail::Torn { .. })
    {
        let reason = format!(
            "the file is truncated at this offset; expected at least {min_file_bytes} bytes"
        );
        scan.tail = SegmentTail::Corrupt { offset: file.len() as u64, reason };
    }
    Ok(scan)
}

/// Reads one batch at `scan.end`. Returns false if there is no complete batch.
fn read_batch(bytes: &Bytes, segment_id: SegmentId, scan: &mut SegmentScan) -> bool {
    let mut pos = scan.end;
    let mut chain = scan.last_crc;
    let mut records = Vec::new();
    loop {
        let Some(raw) = segment_id.read_record(bytes, pos) else {
            return false;
        };
        if raw.batch != scan.next_batch || raw.prev_crc != chain {
            return false;
        }
        chain = raw.crc;
        pos = raw.next;
        let payload = bytes.slice(raw.payload.0..raw.payload.1);
        if raw.cell != FOOTER_CELL {
            records.push(Record { cell: CellId(raw.cell), bytes: payload });
            continue;
        }
        let is_complete = payload.len() == FOOTER_PAYLOAD_LEN as usize
            && u32_at(&payload, 0) as usize == records.len()
            && u32_at(&payload, 4) == scan.last_crc;
        if !is_complete {
            return false;
        }
        scan.batches.push(ScannedBatch {
            number: scan.next_batch,
            offset: physical_offset(scan.end) as u64,
            records,
        });
        scan.end = pos;
        scan.last_crc = chain;
        scan.next_batch += 1;
        return true;
    }
}

/// Classifies the data after the last complete batch.
fn classify_tail(sectors: &Sectors, segment_id: SegmentId, scan: &SegmentScan) -> SegmentTail {
    let bytes = &sectors.data;
    let damaged = |pos: usize, reason: String| SegmentTail::Corrupt {
        offset: physical_offset(pos) as u64,
        reason,
    };
    let mut has_fragments = false;
    let mut offset = scan.end;
    while offset < bytes.len() {
        let Some(raw) = segment_id.read_record_since(bytes, offset, scan.next_batch) else {
            offset += 8;
            continue;
        };
        if raw.batch > scan.next_batch {
            let reason = format!(
                "batch {} is unreadable, but the later batch {} is intact",
                scan.next_batch, raw.batch
            );
            return damaged(scan.end, reason);
        }
        has_fragments |= raw.batch == scan.next_batch;
        offset = raw.next;
    }
    if let Some(offset) = first_corruption(sectors, segment_id, scan) {
        let reason =
            format!("a record of batch {} was written but cannot be read", scan.next_batch);
        return damaged(offset, reason);
    }
    // Check every sector, not just the first. A leftover sector would look like part of the next
    // batch with this number.
    let started = sectors.any_written(scan.end, scan.next_batch);
    if has_fragments || started {
        SegmentTail::Torn { offset: physical_offset(scan.end) as u64 }
    } else {
        SegmentTail::Clean
    }
}

/// Returns the offset of the incomplete batch's first unreadable record if all sectors were
/// written, which indicates corruption.
fn first_corruption(sectors: &Sectors, segment_id: SegmentId, scan: &SegmentScan) -> Option<usize> {
    let batch = scan.next_batch;
    let mut offset = scan.end;
    let next_if_readable = |offset| {
        let raw = segment_id.read_record(&sectors.data, offset).filter(|raw| raw.batch == batch)?;
        (raw.cell != FOOTER_CELL).then_some(raw.next)
    };
    while let Some(next) = next_if_readable(offset) {
        offset = next;
    }
    let header_end = offset + RECORD_HEADER_LEN;
    if !sectors.all_written(offset, header_end, batch) {
        return None;
    }
    let header = sectors.data.get(offset..header_end)?;
    // Take the batch's end from its footer, because the bad record's length field may itself be
    // corrupt.
    let footer_end = |offset| {
        let raw = segment_id.read_record_since(&sectors.data, offset, batch)?;
        (raw.batch == batch && raw.cell == FOOTER_CELL).then_some(raw.next)
    };
    let end =
        (header_end..sectors.data.len()).step_by(8).find_map(footer_end).unwrap_or_else(|| {
            // Without a footer, trust the record's length if its batch number matches.
            let is_same_batch = u64_at(header, 8) == batch;
            let len = if u32_at(header, 4) == FOOTER_CELL {
                FOOTER_PAYLOAD_LEN
            } else {
                u32_at(header, 0)
            };
            if is_same_batch { header_end.saturating_add(len as usize) } else { header_end }
        });
    (end > sectors.data.len() || sectors.all_written(offset, end, batch)).then_some(offset)
}
