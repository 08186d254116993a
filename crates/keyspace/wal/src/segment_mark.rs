//! The mark file records the range of segments, so that a lost or emptied segment is not mistaken
//! for one that was never written.
//!
//! **Invariants**
//! - A segment is marked after its first batch is durable and before that batch is acknowledged.
//! - A segment is dropped only after the mark names a later segment as the first.

use crate::disk::Disk;
use crate::error::JournalError;
use crate::format::{u32_at, u64_at};
use crate::journal::io_error;
use crate::scan::segment_name;
use crate::sectors::SECTOR_BYTES;
use synod_base::{crc32c_concat, is_planted};

/// The name of the mark file.
pub const MARK_FILE: &str = "reached";
const MAGIC: &[u8; 8] = b"SYNODMRK";
/// Magic, node, first segment, last segment, checksum.
const MARK_BYTES: usize = 36;

/// The contents of the mark file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentMark {
    /// The node that owns the journal.
    pub node: u64,
    /// The oldest segment that is needed.
    pub first: u64,
    /// The last segment with acknowledged records, or 0 if there is none yet.
    pub reached: u64,
}

impl SegmentMark {
    /// Decodes a mark file. A file that was created but never written yields an empty mark.
    pub fn decode(bytes: &[u8], node: u64) -> Result<SegmentMark, JournalError> {
        if bytes.len() == SECTOR_BYTES && bytes.iter().all(|b| *b == 0) {
            return Ok(SegmentMark { node, first: 0, reached: 0 });
        }
        let is_valid = bytes.len() == SECTOR_BYTES
            && bytes.starts_with(MAGIC)
            && crc32c_concat(&[&bytes[..MARK_BYTES - 4]]) == u32_at(bytes, MARK_BYTES - 4);
        if !is_valid {
            return Err(corruption_error(MARK_FILE.into(), "the list of segments is unreadable"));
        }
        Ok(SegmentMark {
            node: u64_at(bytes, 8),
            first: u64_at(bytes, 16),
            reached: u64_at(bytes, 24),
        })
    }

    /// Reads the mark from `disk`, whose files are `names`, and creates it if missing.
    pub(crate) fn open(
        disk: &mut impl Disk,
        names: &[String],
        node: u64,
    ) -> Result<SegmentMark, JournalError> {
        if !names.iter().any(|name| name == MARK_FILE) {
            let temporary = format!("{MARK_FILE}.making");
            disk.create(&temporary, SECTOR_BYTES as u64)
                .map_err(io_error("creating", &temporary))?;
            disk.rename(&temporary, MARK_FILE).map_err(io_error("naming", &temporary))?;
            return Ok(SegmentMark { node, first: 0, reached: 0 });
        }
        let mark = SegmentMark::decode(
            &disk.read(MARK_FILE).map_err(io_error("reading", MARK_FILE))?,
            node,
        )?;
        if mark.node != node {
            let reason = format!("the journal of node {:x}, not of {node:x}", mark.node);
            return Err(JournalError::Foreign { file: MARK_FILE.into(), reason });
        }
        // Rewrite the mark, because its last sync may have failed (see `Journal::rewrite_tail`).
        if mark.reached > 0 || mark.first > 0 {
            mark.write(disk)?;
        }
        Ok(mark)
    }

    /// Returns whether this segment has held acknowledged records.
    pub fn has_reached(&self, segment: u64) -> bool {
        segment <= self.reached && !is_planted("journal: an emptied segment is treated as new")
    }

    /// Checks that the first and last segments exist. The chain of segment headers covers those in
    /// between.
    pub fn check(&self, segments: &[u64]) -> Result<(), JournalError> {
        let needed =
            [self.first, self.reached].map(|n| (n > 0 && self.has_reached(n)).then_some(n));
        let first = segments.first().copied();
        let last = segments.last().copied();
        match needed {
            [Some(n), _] if first.is_none_or(|first| first > n) => Err(missing_segment_error(n)),
            [_, Some(n)] if last.is_none_or(|last| last < n) => Err(missing_segment_error(n)),
            _ => Ok(()),
        }
    }

    /// Records that `segment` has a durable batch.
    pub(crate) fn advance(
        &mut self,
        disk: &mut impl Disk,
        segment: u64,
    ) -> Result<(), JournalError> {
        let first = if self.first == 0 { segment } else { self.first };
        self.set(disk, first, self.reached.max(segment))
    }

    /// Records that `segment` is the new first segment.
    pub(crate) fn set_first(
        &mut self,
        disk: &mut impl Disk,
        segment: u64,
    ) -> Result<(), JournalError> {
        self.set(disk, self.first.max(segment), self.reached)
    }

    fn set(&mut self, disk: &mut impl Disk, first: u64, reached: u64) -> Result<(), JournalError> {
        if (first, reached) == (self.first, self.reached) {
            return Ok(());
        }
        (self.first, self.reached) = (first, reached);
        self.write(disk)
    }

    fn write(self, disk: &mut impl Disk) -> Result<(), JournalError> {
        let mut bytes = MAGIC.to_vec();
        [self.node, self.first, self.reached]
            .iter()
            .for_each(|n| bytes.extend_from_slice(&n.to_le_bytes()));
        bytes.extend_from_slice(&crc32c_concat(&[&bytes]).to_le_bytes());
        disk.write_at(MARK_FILE, 0, &bytes).map_err(io_error("writing", MARK_FILE))?;
        disk.sync(MARK_FILE).map_err(io_error("syncing", MARK_FILE))
    }
}

fn corruption_error(file: String, reason: &str) -> JournalError {
    JournalError::Corrupt { file, offset: 0, reason: reason.into() }
}

fn missing_segment_error(segment: u64) -> JournalError {
    corruption_error(segment_name(segment), "a segment that held acknowledged records is missing")
}
