//! Compaction. The command only advances the compacted revision; a sweep then removes the data
//! incrementally.
//!
//! After compacting to `c`, no revision below `c` is readable. The sweep removes versions
//! superseded at or below `c`, and tombstones strictly below `c` (watches starting at `c` need
//! those at `c`; etcd #19179). It walks the events since the previous compaction, so its cost
//! depends on the changes, not on the size of the keyspace.
//!
//! **Invariants**: a sweep keeps its target until it finishes. The next sweep starts at the
//! previous target, to remove that revision's tombstones.

use crate::auth::ROOT;
use crate::meta::{self, Sweep};
use crate::state::StateMachine;
use crate::storage::interface::{Space, Store, StoreError, StoreRead};
use crate::storage::records::{self, HistoryRecord};
use crate::types::{Error, MemberInfo, Outcome};
use bytes::Bytes;
use std::sync::Arc;
use synod_base::is_planted;

/// The default revision increase on restore. It exceeds what a cell writes between a backup and its
/// loss.
pub const REVISION_BUMP: i64 = 1_000_000_000;

impl<S: Store> StateMachine<S> {
    pub(crate) fn apply_compact(
        &mut self,
        revision: i64,
    ) -> Result<Result<Outcome, Error>, StoreError> {
        if revision <= self.meta.compacted {
            return Ok(Err(Error::Compacted));
        }
        if revision > self.meta.revision {
            return Ok(Err(Error::FutureRevision));
        }
        // Revision 1 is that of the empty store and has no event.
        let first = self.overlay().get(Space::History, &records::history_key((revision, 0)))?;
        if let Some(record) = first {
            self.meta.freed = HistoryRecord::decode((revision, 0), record)?.garbage;
        }
        self.meta.compacted = revision;
        Ok(Ok(Outcome::Done))
    }

    /// Returns whether a sweep is pending and the store has capacity for it. A removal costs about
    /// as much as a write, and client writes take priority.
    pub fn is_compaction_due(&self) -> bool {
        (self.meta.sweep.is_some() || self.meta.swept < self.meta.compacted)
            && !self.store.is_behind()
    }

    /// Sweeps at most `budget` events and returns whether more remain. The changes are buffered
    /// like a command's: the next [`StateMachine::commit`] writes them, and a restart resumes from there.
    pub fn compact_step(&mut self, budget: usize) -> Result<bool, StoreError> {
        let sweep = match self.meta.sweep {
            Some(sweep) => sweep,
            None if self.meta.swept < self.meta.compacted => {
                Sweep { target: self.meta.compacted, cursor: (self.meta.swept, 0) }
            }
            None => return Ok(false),
        };
        let from = records::history_key(sweep.cursor);
        let end = records::history_key((sweep.target + 1, 0));
        let (events, next) = {
            let view = self.overlay();
            let mut scan = view.scan(Space::History, &from, Some(&end), false);
            let mut events = Vec::new();
            for item in scan.by_ref().take(budget.max(1)) {
                let (key, record) = item?;
                events.push(HistoryRecord::decode(records::parse_history_key(&key)?, record)?);
            }
            (events, scan.next().transpose()?)
        };
        for event in &events {
            self.sweep_event(event, sweep.target);
        }
        match next {
            Some((key, _)) => {
                self.meta.sweep =
                    Some(Sweep { cursor: records::parse_history_key(&key)?, ..sweep });
            }
            None => {
                self.meta.sweep = None;
                self.meta.swept = sweep.target;
            }
        }
        Ok(self.meta.sweep.is_some() || self.meta.swept < self.meta.compacted)
    }

    /// Turns a restored state into the state of a new cell. Commit afterwards.
    ///
    /// Raises the revision by `bump` and compacts everything before it, so that no revision seen
    /// after the backup is reused for different content (etcd #16028). Replaces the applied index,
    /// term and members, and keeps live pairs and leases. A snapshot does not include other cells,
    /// so this drops them and returns their names and prefixes.
    pub fn rebase(
        &mut self,
        bump: i64,
        applied: u64,
        term: u64,
        members: impl IntoIterator<Item = MemberInfo>,
    ) -> Vec<(String, Bytes)> {
        let meta = &mut self.meta;
        (meta.applied, meta.term) = (applied, term);
        meta.cluster.snapshot_member = None;
        if bump > 0 {
            meta.revision = meta.revision.saturating_add(bump);
            meta.compacted = meta.revision;
            meta.garbage += std::mem::take(&mut meta.tombstone_bytes);
            meta.freed = meta.garbage;
        }
        let old: Vec<_> = self.members.keys().copied().collect();
        for member in old {
            self.remove_member(member);
        }
        self.bootstrap(members);
        // A cell other than the first has authentication enabled but no users, and would reject
        // everyone.
        if self.users.enabled && !self.users.users.contains_key(ROOT) {
            self.users = Arc::default();
            self.writes.remove(Space::Meta, Bytes::from_static(meta::USERS));
        }
        self.writes.remove(Space::Meta, Bytes::from_static(meta::BOUNDARY));
        self.writes.remove(Space::Meta, Bytes::from_static(meta::CELLS));
        let cells = std::mem::take(&mut self.cells);
        cells.iter().map(|cell| (cell.name.clone(), cell.prefix.clone())).collect()
    }

    /// Removes the records that this event made unreadable.
    fn sweep_event(&mut self, event: &HistoryRecord, target: i64) {
        if let Some(position) = event.prev {
            self.writes.remove(Space::History, records::history_key(position));
            self.writes.remove(Space::Versions, records::version_key(&event.kv.key, position));
        }
        if is_planted("state: a compaction deletes a live pair")
            && !event.deleted
            && event.sub == 0
            && event.kv.mod_revision % 7 == 0
        {
            self.writes.remove(Space::Latest, event.kv.key.clone());
            self.hot_keys.invalidate(&event.kv.key);
        }
        if event.deleted && event.kv.mod_revision < target {
            let position = (event.kv.mod_revision, event.sub);
            self.writes.remove(Space::History, records::history_key(position));
        }
    }
}
