//! Keeps old journal segments for members that catch up after a snapshot, and reads them back.

use crate::core_loop::{CoreMessage, MAIN_CELL};
use crate::mailbox::Mailbox;
use crate::storage::disk::FileDisk;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use synod_base::NodeId;
use synod_consensus::{Entries, committed_entries};
use synod_disk::{DiskSpace, WriteClass};
use synod_wal::{Journal, JournalError, ReadPlan, SegmentIndex};

/// Maximum journal bytes retained for other members.
const RETAINED_BYTES_MAX: u64 = 4 << 30;
/// Maximum segments deleted between two appends, because deletion blocks appends.
const TRIM_SEGMENTS_MAX: u64 = 4;

/// Returns the backlog's budget in bytes: half of the space that bulk writers would have without
/// it. `retained` is the backlog's current size.
fn budget(retained: u64, space: DiskSpace) -> u64 {
    let without_backlog = DiskSpace { free: space.free.saturating_add(retained), ..space };
    (without_backlog.available(WriteClass::Bulk) / 2).min(RETAINED_BYTES_MAX)
}

/// Owned by the journal's thread.
pub(crate) struct JournalBacklog {
    pub index: SegmentIndex,
    pub dir: PathBuf,
    pub node: NodeId,
    pub segment_bytes: u64,
}

impl JournalBacklog {
    /// Returns the number of segments that recovery does not need.
    pub fn extra_segments(&self, journal: &Journal<FileDisk>) -> u64 {
        journal
            .segments()
            .first()
            .map_or(0, |oldest| self.index.oldest_needed().saturating_sub(*oldest))
    }

    /// Deletes some of the segments that are unneeded or exceed the budget.
    pub fn trim(&mut self, journal: &mut Journal<FileDisk>) -> Result<(), JournalError> {
        let extra = self.extra_segments(journal);
        if extra == 0 {
            return Ok(());
        }
        let bytes = DiskSpace::measure(&self.dir)
            .map_or(0, |space| budget(extra * self.segment_bytes, space));
        let first = self.index.trim(bytes / self.segment_bytes);
        let oldest = journal.segments()[0];
        if first > oldest {
            journal.drop_before(first.min(oldest + TRIM_SEGMENTS_MAX))?;
        }
        Ok(())
    }

    /// Reads entries on a separate thread, so that neither the core nor appends block. Always sends
    /// a response.
    pub fn read(&self, to: NodeId, from: u64, upto: u64, mailbox: &Arc<Mailbox<CoreMessage>>) {
        let plan = self.index.plan(from, upto);
        let dir = self.dir.clone();
        let node = self.node;
        let core = mailbox.clone();
        let run = move || core.push(read_response(to, from, read_entries(&plan, &dir, node)));
        if let Err(error) = std::thread::Builder::new().name("journal-read".into()).spawn(run) {
            mailbox.push(read_response(to, from, Err(error)));
        }
    }
}

fn read_entries(plan: &ReadPlan, dir: &Path, node: NodeId) -> io::Result<Entries> {
    let records = plan.read(&mut FileDisk::open(dir)?, node.0)?;
    let records = records.into_iter().filter(|r| r.cell == MAIN_CELL).map(|r| r.bytes);
    let entries = committed_entries(records, plan.from, plan.upto)
        .map_err(|e| io::Error::other(e.to_string()))?;
    if entries.is_empty() {
        return Err(io::Error::other(
            "the log entries kept for this member exceeded their disk space limit",
        ));
    }
    Ok(entries)
}

fn read_response(to: NodeId, from: u64, read: io::Result<Entries>) -> CoreMessage {
    match &read {
        Ok(entries) => tracing::info!(
            peer = %to,
            index = from,
            count = entries.len(),
            "read the log entries that a member missed from the journal"
        ),
        Err(error) => tracing::warn!(
            peer = %to,
            index = from,
            error = %error,
            "cannot read the log entries that a member missed; the member needs another snapshot"
        ),
    }
    CoreMessage::JournalRead { to, from, entries: read.unwrap_or_default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_budget_shrinks_when_disk_is_low() {
        let total = 1 << 40;
        let floor = synod_disk::reserve(total) / 4 * 5;
        let budget = |retained, free| budget(retained, DiskSpace { total, free });
        assert_eq!(budget(0, total), RETAINED_BYTES_MAX);
        assert_eq!(budget(0, floor + 200), 100);
        assert_eq!(budget(100, floor + 100), 100, "using it does not shrink it");
        assert_eq!(budget(100, floor), 50, "other writers do");
        assert_eq!(budget(100, 0), 0);
    }
}
