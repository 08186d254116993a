//! The WAL of the segment that a primary is still writing. Ending that segment instead would send all
//! its 16 MB to each standby, and would cost pgBackRest several requests on each replica.
//!
//! **Invariants**
//! - A tail continues one stored mark, its *anchor*, and has all WAL since. So only the latest is needed,
//!   and storing it takes one request.
//! - A tail is deleted only after every window has left its anchor behind.

use super::{Mark, Series};
use crate::{BackupError, Result};
use serde::Deserialize;

/// Has a directory for the time of each anchor, with a file for the time of each tail.
pub(super) const TAILS: &str = "tails";
/// How long after its anchor a tail is kept in any case, for those who have just read the marks.
const RETENTION_MS: u64 = 2 * 3_600_000;
const CHECKSUM_DIGITS: usize = 40;

/// A line of JSON, followed by the segment.
#[derive(Deserialize, PartialEq, Eq, Debug)]
pub struct Tail {
    pub anchor: Mark,
    pub mark: Mark,
    /// The segment's SHA-1, which pgBackRest expects in its name.
    pub(super) checksum: String,
    /// The segment with zeros after the mark, in gzip's format. Empty if no commit follows the anchor.
    #[serde(skip)]
    pub(super) segment: Vec<u8>,
}

impl Tail {
    /// Returns `None` unless the message has a tail that follows its anchor without a gap.
    pub fn parse(message: &[u8]) -> Option<Tail> {
        let end = message.iter().position(|byte| *byte == b'\n')?;
        let mut tail: Tail = serde_json::from_slice(&message[..end]).ok()?;
        tail.segment = message[end + 1..].to_vec();

        let Tail { anchor, mark, checksum, segment } = &tail;
        let is_adjacent = if segment.is_empty() {
            mark.lsn == anchor.lsn
        } else {
            mark.segment().checked_sub(anchor.segment()) == Some(1)
                && checksum.len() == CHECKSUM_DIGITS
                && checksum.bytes().all(|digit| digit.is_ascii_hexdigit())
        };

        let is_valid = is_adjacent
            && mark.timeline == anchor.timeline
            && mark.segment_bytes == anchor.segment_bytes
            && mark.time_ms > anchor.time_ms;
        is_valid.then_some(tail)
    }
}

impl Series {
    /// Stores the message from which `tail` was parsed.
    pub fn put_tail(&self, tail: &Tail, message: Vec<u8>) -> Result<()> {
        self.put(&format!("{TAILS}/{}/{}", tail.anchor.time_ms, tail.mark.time_ms), message)
    }

    /// Lists the entries that are named after a time, oldest first.
    fn times(&self, dir: &str) -> Result<Vec<u64>> {
        let entries = self.list(dir)?;
        let mut times = Vec::from_iter(entries.iter().filter_map(|(name, _)| name.parse().ok()));
        times.sort_unstable();
        Ok(times)
    }

    /// Returns the latest intact tail. A damaged one costs only its own moments.
    pub(super) fn tail_after(&self, anchor: Mark) -> Result<Option<Tail>> {
        let dir = format!("{TAILS}/{}", anchor.time_ms);

        for time_ms in self.times(&dir)?.into_iter().rev() {
            let message = match self.read_whole(&format!("{dir}/{time_ms}")) {
                Err(BackupError::Damaged { .. } | BackupError::Unsupported(_)) => continue,
                message => message?.unwrap_or_default(),
            };
            if let Some(tail) = Tail::parse(&message).filter(|tail| tail.anchor == anchor) {
                return Ok(Some(tail));
            }
        }
        Ok(None)
    }

    /// Returns the directories of the tails that whole segments have replaced, oldest first.
    pub(super) fn superseded_tails(&self) -> Result<Vec<String>> {
        let anchors = Vec::from_iter(self.marks()?.values().map(|mark| mark.time_ms));
        let limit_ms = anchors.iter().max().map_or(0, |latest| latest.saturating_sub(RETENTION_MS));

        let mut times = self.times(TAILS)?;
        times.retain(|time_ms| *time_ms < limit_ms && !anchors.contains(time_ms));
        Ok(times.iter().map(|time_ms| format!("{TAILS}/{time_ms}")).collect())
    }

    /// Deletes the superseded tails, until the target refuses.
    pub fn expire_tails(&self) -> Result<()> {
        for dir in self.superseded_tails()? {
            let names = Vec::from_iter(self.walk(&dir)?.into_iter().map(|(name, _)| name));
            if !self.delete(&names)? {
                break;
            }
        }
        Ok(())
    }
}
