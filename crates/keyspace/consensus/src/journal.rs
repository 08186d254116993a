//! Interprets journal records for a driver that retains old records for a peer's backlog
//! (`parts/backlog.rs`).

use crate::entries::Entries;
use crate::protocol::{Record, RecordView};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use synod_base::codec::DecodeError;

fn span(indexes: impl Iterator<Item = u64> + Clone) -> Option<(u64, u64)> {
    indexes.clone().min().zip(indexes.max())
}

fn index_bounds(entries: &Entries) -> Option<(u64, u64)> {
    Some((entries.first()?.index, entries.last()?.index))
}

impl Record {
    /// Returns the lowest and highest index of the record's entries, if it has any.
    pub fn span(&self) -> Option<(u64, u64)> {
        match self {
            Record::Raft(record) => index_bounds(&record.entries),
            Record::Zab(record) => index_bounds(&record.entries),
            Record::Paxos(record) => {
                let rows = record.accepted.iter().filter_map(|(_, row)| index_bounds(row));
                rows.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))
            }
        }
    }
}

/// Answers [`crate::Output::ReadJournal`]: the entries from `from` on, up to `upto` or the first gap.
///
/// `records` must be in the order written, and must not omit any record in the journal that holds
/// an index of that range, because the last version of an entry is the committed one.
pub fn committed_entries(
    records: impl IntoIterator<Item = Bytes>,
    from: u64,
    upto: u64,
) -> Result<Entries, DecodeError> {
    let mut found = BTreeMap::new();
    for bytes in records {
        for (_, entry) in RecordView::decode(bytes)?.entries {
            if (from..=upto).contains(&entry.index) {
                found.insert(entry.index, entry);
            }
        }
    }
    Ok((from..=upto).map_while(|index| found.remove(&index)).collect())
}

/// Collects the records for [`crate::Recovered`]. Drops those that a later boundary made obsolete,
/// so that a journal retained for a backlog costs no memory at restart.
#[derive(Debug, Default)]
pub struct LiveRecords {
    /// (segment, last affected index, record), oldest first.
    records: VecDeque<(u64, u64, Bytes)>,
}

impl LiveRecords {
    /// Adds the next journal record and returns its [`Record::span`].
    pub fn push(&mut self, segment: u64, bytes: Bytes) -> Option<(u64, u64)> {
        let Ok(view) = RecordView::decode(bytes.clone()) else {
            // Keep the malformed record, so that recovery reports the error.
            self.records.push_back((segment, u64::MAX, bytes));
            return None;
        };
        if let Some(boundary) = &view.boundary {
            while self.records.front().is_some_and(|(_, last, _)| *last <= boundary.index) {
                self.records.pop_front();
            }
        }
        self.records.push_back((segment, view.last_index(), bytes));
        span(view.entries.iter().map(|(_, entry)| entry.index))
    }

    /// Returns the oldest segment that recovery needs, or 0 if there are no records.
    pub fn first_segment(&self) -> u64 {
        self.records.front().map_or(0, |(segment, ..)| *segment)
    }

    /// Returns the records in write order.
    pub fn into_records(self) -> Vec<Bytes> {
        self.records.into_iter().map(|(.., bytes)| bytes).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contract::{Entry, EntryKind, SnapshotMeta};
    use crate::{paxos, raft, zab};

    fn row(from: u64, to: u64, term: u64) -> Entries {
        let entry = |index| Entry { index, term, kind: EntryKind::Command, data: Bytes::new() };
        (from..=to).map(entry).collect()
    }

    /// The same entries in a record of each protocol.
    fn records(first: u64, to: u64, term: u64) -> [Record; 3] {
        let entries = row(first, to, term);
        let accepted = vec![(term, entries.clone())];
        [
            Record::Raft(raft::Record { first, entries: entries.clone(), ..Default::default() }),
            Record::Paxos(paxos::Record { accepted, ..Default::default() }),
            Record::Zab(zab::Record { first, entries, ..Default::default() }),
        ]
    }

    #[test]
    fn latest_version_of_entry_is_read() {
        for (old, new) in records(1, 6, 1).into_iter().zip(records(4, 7, 2)) {
            assert_eq!(new.span(), Some((4, 7)));
            let read = |from, upto| {
                let entries = committed_entries([old.to_bytes(), new.to_bytes()], from, upto);
                entries.unwrap().iter().map(|e| (e.index, e.term)).collect::<Vec<_>>()
            };
            assert_eq!(read(3, 5), [(3, 1), (4, 2), (5, 2)]);
            assert_eq!(read(7, 99), [(7, 2)]);
            assert!(read(0, 5).is_empty(), "the first entry is missing");
        }
    }

    #[test]
    fn restart_drops_only_records_before_boundary() {
        let membership = crate::Membership::of_voters([synod_base::NodeId(1)]);
        let boundary = Some(Box::new(SnapshotMeta { index: 5, membership, ..Default::default() }));
        let boundary = paxos::Record { boundary, ..Default::default() }.to_bytes();
        let mut live = LiveRecords::default();
        for (segment, from, to) in [(1, 1, 3), (2, 4, 6), (3, 4, 5)] {
            assert_eq!(live.push(segment, records(from, to, 1)[1].to_bytes()), Some((from, to)));
        }
        assert_eq!(live.push(3, boundary), None);
        assert_eq!(live.first_segment(), 2);
        assert_eq!(live.into_records().len(), 3);
    }
}
