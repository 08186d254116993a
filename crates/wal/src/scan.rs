//! Reads a segment and distinguishes a torn tail from corruption.
//!
//! Only one append is in flight at a time, and the next begins once it is durable. So the last good
//! batch `n` may be followed by fragments of batch `n + 1` (torn by a crash and never
//! acknowledged), but never by any of `n + 2`. A batch counts as torn only if one of its sectors
//! was not written (`sectors.rs`).

use crate::format::{
    FOOTER_CELL, Place, RECORD_HEADER_LEN, Record, SEGMENT_HEADER_LEN, SegmentHeader,
    UnknownVersion, u32_at, u64_at,
};
use crate::sectors::{SECTOR, Sectors, physical};
use bytes::Bytes;
use synod_base::CellId;

/// Bytes of a footer's payload.
const FOOTER_LEN: u32 = 8;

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
    /// Its records.
    pub records: Vec<Record>,
}

/// The state of a segment after its last complete batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Tail {
    /// Nothing written since the segment was last reused follows the last batch.
    Clean,
    /// Fragments of an incomplete batch follow, and must be truncated.
    Torn {
        /// The offset of the fragments.
        offset: u64,
    },
    /// Acknowledged data cannot be read.
    Damaged {
        /// The offset of the corruption.
        offset: u64,
        /// A description of the corruption.
        what: String,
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
    pub tail: Tail,
    pub(crate) header: Option<SegmentHeader>,
    pub(crate) end: usize,
    pub(crate) chain: u32,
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
        tail: Tail::Clean,
        header,
        end: SEGMENT_HEADER_LEN,
        chain: 0,
        next_batch: 0,
    };
    let Some(header) = header else {
        return Ok(scan);
    };
    scan.chain = header.prev;
    scan.next_batch = header.first_batch;
    let place = Place { node: header.node, segment: header.segment };
    while read_batch(&sectors.data, place, &mut scan) {}
    scan.tail = judge_tail(&sectors, place, &scan);
    let whole = u64::from(header.sectors) * SECTOR as u64;
    if (file.len() as u64) < whole && matches!(scan.tail, Tail::Clean | Tail::Torn { .. }) {
        let what = format!("the file ends here, and was of {whole} bytes");
        scan.tail = Tail::Damaged { offset: file.len() as u64, what };
    }
    Ok(scan)
}

/// Reads one batch at `scan.end`. Returns false if there is no complete batch.
fn read_batch(bytes: &Bytes, place: Place, scan: &mut SegmentScan) -> bool {
    let (mut at, mut chain) = (scan.end, scan.chain);
    let mut records = Vec::new();
    loop {
        let Some(raw) = place.get(bytes, at) else {
            return false;
        };
        if raw.batch != scan.next_batch || raw.prev != chain {
            return false;
        }
        chain = raw.crc;
        at = raw.next;
        let payload = bytes.slice(raw.payload.0..raw.payload.1);
        if raw.cell != FOOTER_CELL {
            records.push(Record { cell: CellId(raw.cell), bytes: payload });
            continue;
        }
        let whole = payload.len() == FOOTER_LEN as usize
            && u32_at(&payload, 0) as usize == records.len()
            && u32_at(&payload, 4) == scan.chain;
        if !whole {
            return false;
        }
        scan.batches.push(ScannedBatch {
            number: scan.next_batch,
            offset: physical(scan.end) as u64,
            records,
        });
        scan.end = at;
        scan.chain = chain;
        scan.next_batch += 1;
        return true;
    }
}

/// Classifies the data after the last complete batch.
fn judge_tail(sectors: &Sectors, place: Place, scan: &SegmentScan) -> Tail {
    let bytes = &sectors.data;
    let damaged = |at: usize, what: String| Tail::Damaged { offset: physical(at) as u64, what };
    let mut pieces = false;
    let mut at = scan.end;
    while at < bytes.len() {
        let Some(raw) = place.get_since(bytes, at, scan.next_batch) else {
            at += 8;
            continue;
        };
        if raw.batch > scan.next_batch {
            let what = format!(
                "batch {} cannot be read but batch {} behind it can",
                scan.next_batch, raw.batch
            );
            return damaged(scan.end, what);
        }
        pieces |= raw.batch == scan.next_batch;
        at = raw.next;
    }
    if let Some(at) = first_damage(sectors, place, scan) {
        let what = format!("a record of batch {} was written and cannot be read", scan.next_batch);
        return damaged(at, what);
    }
    // Check every sector, not just the first. A leftover sector would look like part of the next
    // batch with this number.
    let begun = sectors.any_written(scan.end, scan.next_batch);
    match pieces || begun {
        true => Tail::Torn { offset: physical(scan.end) as u64 },
        false => Tail::Clean,
    }
}

/// Returns the offset of the incomplete batch's first unreadable record if all sectors were
/// written, which indicates corruption.
fn first_damage(sectors: &Sectors, place: Place, scan: &SegmentScan) -> Option<usize> {
    let batch = scan.next_batch;
    let mut at = scan.end;
    let readable = |at| {
        let raw = place.get(&sectors.data, at).filter(|raw| raw.batch == batch)?;
        (raw.cell != FOOTER_CELL).then_some(raw.next)
    };
    while let Some(next) = readable(at) {
        at = next;
    }
    let head = at + RECORD_HEADER_LEN;
    if !sectors.written(at, head, batch) {
        return None;
    }
    let header = sectors.data.get(at..head)?;
    // Take the batch's end from its footer, because the bad record's length field may itself be
    // corrupt.
    let footer = |at| {
        let raw = place.get_since(&sectors.data, at, batch)?;
        (raw.batch == batch && raw.cell == FOOTER_CELL).then_some(raw.next)
    };
    let end = (head..sectors.data.len()).step_by(8).find_map(footer).unwrap_or_else(|| {
        // Without a footer, trust the record's length if its batch number matches.
        let ours = u64_at(header, 8) == batch;
        let len = if u32_at(header, 4) == FOOTER_CELL { FOOTER_LEN } else { u32_at(header, 0) };
        if ours { head.saturating_add(len as usize) } else { head }
    });
    (end > sectors.data.len() || sectors.written(at, end, batch)).then_some(at)
}
