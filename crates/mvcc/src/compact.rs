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

use crate::meta::{self, Sweep};
use crate::records::{self, Past};
use crate::state::State;
use crate::store::{Read, Space, Store, StoreError};
use crate::types::{Error, MemberInfo, Outcome};
use crate::users::ROOT;
use bytes::Bytes;
use std::sync::Arc;
use synod_base::planted;

/// The default revision increase on restore. It exceeds what a cell writes between a backup and its
/// loss.
pub const REVISION_BUMP: i64 = 1_000_000_000;

impl<S: Store> State<S> {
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
        let first = self.overlay().get(Space::History, &records::place_key((revision, 0)))?;
        if let Some(record) = first {
            self.meta.freed = Past::decode((revision, 0), record)?.garbage;
        }
        self.meta.compacted = revision;
        Ok(Ok(Outcome::Done))
    }

    /// Returns whether a sweep is pending and the store has capacity for it. A removal costs about
    /// as much as a write, and client writes take priority.
    pub fn compaction_due(&self) -> bool {
        (self.meta.sweep.is_some() || self.meta.swept < self.meta.compacted)
            && !self.store.is_behind()
    }

    /// Sweeps at most `budget` events and returns whether more remain. The changes are buffered
    /// like a command's: the next [`State::commit`] writes them, and a restart resumes from there.
    pub fn compact_step(&mut self, budget: usize) -> Result<bool, StoreError> {
        let sweep = match self.meta.sweep {
            Some(sweep) => sweep,
            None if self.meta.swept < self.meta.compacted => {
                Sweep { target: self.meta.compacted, cursor: (self.meta.swept, 0) }
            }
            None => return Ok(false),
        };
        let from = records::place_key(sweep.cursor);
        let end = records::place_key((sweep.target + 1, 0));
        let (pasts, next) = {
            let view = self.overlay();
            let mut scan = view.scan(Space::History, &from, Some(&end), false);
            let mut pasts = Vec::new();
            for item in scan.by_ref().take(budget.max(1)) {
                let (key, record) = item?;
                pasts.push(Past::decode(records::place_of(&key)?, record)?);
            }
            (pasts, scan.next().transpose()?)
        };
        for past in &pasts {
            self.sweep(past, sweep.target);
        }
        match next {
            Some((key, _)) => {
                self.meta.sweep = Some(Sweep { cursor: records::place_of(&key)?, ..sweep });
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
        if bump > 0 {
            meta.revision = meta.revision.saturating_add(bump);
            meta.compacted = meta.revision;
            meta.garbage += std::mem::take(&mut meta.tombs);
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
    fn sweep(&mut self, past: &Past, target: i64) {
        if let Some(place) = past.prev {
            self.writes.remove(Space::History, records::place_key(place));
            self.writes.remove(Space::Versions, records::version_key(&past.kv.key, place));
        }
        if planted("state: a compaction takes a live pair")
            && !past.deleted
            && past.sub == 0
            && past.kv.mod_revision % 7 == 0
        {
            self.writes.remove(Space::Latest, past.kv.key.clone());
            self.hot.forget(&past.kv.key);
        }
        if past.deleted && past.kv.mod_revision < target {
            let place = (past.kv.mod_revision, past.sub);
            self.writes.remove(Space::History, records::place_key(place));
        }
    }
}
