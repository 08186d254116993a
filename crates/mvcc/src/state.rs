//! A cell's state machine. It applies commands to a write buffer, commits the buffer in one batch,
//! and publishes the result to readers.
//!
//! **Invariants**
//! - The effect and result of [`State::apply`] depend only on the state and the command. A rejected
//!   command changes only the applied index.
//! - `leases` and `due` mirror [`Space::Leases`] as seen through the buffer, and `hot` mirrors part
//!   of [`Space::Latest`].
//! - The state must not be used after a [`StoreError`].

use crate::cells::{Cells, CellsChange};
use crate::hot::Hot;
use crate::lease::Leases;
use crate::meta::{self, Meta};
use crate::overlay::{Overlay, Writes};
use crate::parts::{self, Decided, Part, PartStep, Parts};
use crate::read::At;
use crate::reader::{Published, Reader};
use crate::records;
use crate::store::{Read, Space, Store, StoreError, StoreSize};
use crate::tally::{self, Count, Counted, Tallied, Tally};
use crate::types::*;
use crate::users::{Users, UsersChange, UsersError};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_base::{NodeId, planted};

/// Limits of the state machine. They affect command results, so they must match on all members of a
/// cell.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StateLimits {
    /// The minimum lease TTL in seconds (etcd uses 1.5 election timeouts).
    pub lease_ttl_min: i64,
}

impl Default for StateLimits {
    fn default() -> StateLimits {
        StateLimits { lease_ttl_min: 2 }
    }
}

/// A cell's deterministic state machine on top of a [`Store`].
pub struct State<S: Store> {
    pub(crate) store: S,
    pub(crate) view: S::View,
    pub(crate) writes: Writes,
    pub(crate) hot: Hot,
    pub(crate) limits: StateLimits,
    pub(crate) meta: Meta,
    pub(crate) leases: Leases,
    pub(crate) members: Arc<BTreeMap<NodeId, MemberInfo>>,
    pub(crate) alarms: Arc<BTreeSet<(NodeId, AlarmKind)>>,
    pub(crate) users: Arc<Users>,
    pub(crate) cells: Arc<Cells>,
    pub(crate) parts: Arc<Parts>,
    pub(crate) decided: Decided,
    pub(crate) counts: OpCounts,
    pub(crate) revisions: Vec<Revision>,
    pub(crate) tallied: Tallied,
    /// The generation of the key count, so that an abandoned count is not mistaken for a later one.
    counts_begun: u64,
    reader: Reader<S::View>,
}

/// The data loaded from the store on open.
struct Loaded {
    meta: Meta,
    leases: Leases,
    members: Arc<BTreeMap<NodeId, MemberInfo>>,
    alarms: Arc<BTreeSet<(NodeId, AlarmKind)>>,
    users: Arc<Users>,
    cells: Arc<Cells>,
    parts: Arc<Parts>,
    decided: Decided,
}

fn load(view: &impl Read) -> Result<Loaded, StoreError> {
    let record = |key: &[u8]| view.get(Space::Meta, key);
    let meta = record(meta::META)?.map(Meta::decode).transpose()?;
    let members = record(meta::MEMBERS)?.map(meta::decode_members).transpose()?;
    let alarms = record(meta::ALARMS)?.map(meta::decode_alarms).transpose()?;
    let users = record(meta::USERS)?.map(Users::decode).transpose()?;
    let cells = record(meta::CELLS)?.map(Cells::decode).transpose()?;
    let (parts, decided) = parts::load(view)?;
    Ok(Loaded {
        users: Arc::new(users.unwrap_or_default()),
        cells: Arc::new(cells.unwrap_or_default()),
        parts: Arc::new(parts),
        decided,
        meta: meta.unwrap_or_default(),
        leases: Leases::load(view)?,
        members: Arc::new(members.unwrap_or_default()),
        alarms: Arc::new(alarms.unwrap_or_default()),
    })
}

impl<S: Store> State<S> {
    /// Opens the state that is in `store`; an empty store is at revision 1.
    /// Reads the leases, never the keyspace.
    pub fn open(store: S, limits: StateLimits) -> Result<Self, StoreError> {
        let view = store.view();
        let Loaded { meta, leases, members, alarms, users, cells, parts, decided } = load(&view)?;
        let counts = OpCounts::default();
        let known = Known {
            members: &members,
            alarms: &alarms,
            users: &users,
            cells: &cells,
            parts: &parts,
        };
        let first = publication(view.clone(), &meta, known, counts, leases.len(), None);
        Ok(State {
            store,
            view,
            writes: Writes::default(),
            hot: Hot::default(),
            limits,
            meta,
            leases,
            members,
            alarms,
            users,
            cells,
            parts,
            decided,
            counts,
            revisions: Vec::new(),
            tallied: Tallied::Not,
            counts_begun: 0,
            reader: Reader::new(first),
        })
    }

    /// Reloads the state after a staged snapshot was swapped in. Drops buffered writes and
    /// publishes the new content.
    pub fn reload(&mut self) -> Result<(), StoreError> {
        self.view = self.store.view();
        let Loaded { meta, leases, members, alarms, users, cells, parts, decided } =
            load(&self.view)?;
        (self.meta, self.leases, self.members, self.alarms) = (meta, leases, members, alarms);
        (self.users, self.cells, self.parts) = (users, cells, parts);
        self.decided = decided;
        self.writes = Writes::default();
        self.hot.clear();
        self.tallied = Tallied::Not;
        self.revisions.clear();
        self.publish();
        Ok(())
    }

    /// Returns the store, for syncing and staging. Committing to it directly corrupts the state.
    /// Call [`State::reload`] after a swap.
    pub fn store_mut(&mut self) -> &mut S {
        &mut self.store
    }

    /// Returns the store.
    pub fn store(&self) -> &S {
        &self.store
    }

    /// Returns the store, discarding uncommitted writes.
    pub fn into_store(self) -> S {
        self.store
    }

    /// Returns the index of the last applied command.
    pub fn applied(&self) -> u64 {
        self.meta.applied
    }

    /// Returns the term (ballot, epoch) of the last applied command.
    pub fn applied_term(&self) -> u64 {
        self.meta.term
    }

    /// Returns the revision, including buffered writes.
    pub fn revision(&self) -> i64 {
        self.meta.revision
    }

    /// Returns the compacted revision, or 0 before the first compaction.
    pub fn compacted(&self) -> i64 {
        self.meta.compacted
    }

    /// Returns the highest lease clock that any command carried, in milliseconds.
    pub fn lease_clock(&self) -> u64 {
        self.meta.lease_clock
    }

    /// Returns the members.
    pub fn members(&self) -> &BTreeMap<NodeId, MemberInfo> {
        &self.members
    }

    /// Returns the active alarms.
    pub fn alarms(&self) -> &BTreeSet<(NodeId, AlarmKind)> {
        &self.alarms
    }

    /// Returns the bytes of all readable versions: keys, values and a fixed overhead each. The
    /// result is the same on every member, regardless of the store and of sweep progress.
    pub fn logical_size(&self) -> u64 {
        self.meta.logical_size()
    }

    /// Returns the store's disk and memory use.
    pub fn size(&self) -> StoreSize {
        self.store.size()
    }

    /// Returns a task that builds the key count index, unless one was already started. Call this
    /// after a commit, run the task on any thread, and pass its result to [`State::counted`].
    pub fn count_keys(&mut self) -> Option<Count> {
        matches!(self.tallied, Tallied::Not).then(|| {
            self.counts_begun += 1;
            self.tallied = Tallied::Counting(self.counts_begun, Vec::new());
            Count::of(self.view.clone(), self.counts_begun)
        })
    }

    /// Installs the key count index, so that counting a range needs no full scan.
    pub fn counted(&mut self, counted: Counted) -> Result<(), StoreError> {
        let missed = match &mut self.tallied {
            Tallied::Counting(number, missed) if *number == counted.number => {
                std::mem::take(missed)
            }
            // The count was restarted in the meantime.
            _ => return Ok(()),
        };
        let Ok(tally) = counted.found else {
            self.tallied = Tallied::Failed;
            return Ok(());
        };
        self.tallied = Tallied::Known(tally, Vec::new());
        missed.iter().for_each(|(key, created)| self.tallied.note(key, *created));
        tally::settle(&mut self.tallied, &self.view)?;
        self.publish();
        Ok(())
    }

    /// Returns a reader of the committed state, usable from any thread.
    pub fn reader(&self) -> Reader<S::View> {
        self.reader.clone()
    }

    /// Sets the initial members; only before the first command.
    pub fn bootstrap(&mut self, members: impl IntoIterator<Item = MemberInfo>) {
        for member in members {
            self.set_member(member);
        }
    }

    /// Returns the value staged by [`State::stage_boundary`], if the state came from a snapshot.
    pub fn boundary(&self) -> Result<Option<Bytes>, StoreError> {
        self.view.get(Space::Meta, meta::BOUNDARY)
    }

    /// Adds the snapshot's log position (opaque bytes from the driver) to the staging area. Both
    /// become durable together, so a crash right after the swap cannot leave a state with an
    /// unknown position.
    pub fn stage_boundary(&mut self, boundary: Bytes) -> Result<(), StoreError> {
        let key = Bytes::from_static(meta::BOUNDARY);
        self.store.stage_put(vec![(Space::Meta, key, boundary)])
    }

    /// Returns the store's view with the write buffer overlaid.
    pub(crate) fn overlay(&self) -> Overlay<'_, S::View> {
        Overlay { base: &self.view, writes: &self.writes }
    }

    /// Applies the command at `index`. The outer error is a fatal store error, and the inner error
    /// rejects the command. The effect is buffered: later commands see it at once, and readers
    /// after [`State::commit`].
    pub fn apply(
        &mut self,
        index: u64,
        term: u64,
        command: &Command,
    ) -> Result<Result<Outcome, Error>, StoreError> {
        self.skip(index, term);
        let command = match command {
            Command::Checked { revision, .. }
                if *revision < self.users.revision
                    && !planted("users: a right is not checked again") =>
            {
                return Ok(Err(Error::Users(UsersError::Stale)));
            }
            Command::Checked { command, .. } => &**command,
            _ if self.users.enabled && is_asked_for(command) => {
                return Ok(Err(Error::Users(UsersError::Stale)));
            }
            command => command,
        };
        if let Err(refused) = self.admit(command) {
            return Ok(Err(refused));
        }
        if self.cells.gave_away(command) {
            return Ok(Err(Error::GivenAway));
        }
        if self.parts.bar(command) {
            return Ok(Err(Error::Locked));
        }
        match command {
            Command::Cells(change) => self.change_cells(change),
            Command::Part(step) => self.apply_part(step),
            Command::Znodes(writes) => self.apply_znodes(writes),
            Command::Users(change) => Ok(self.change_users(change).map_err(Error::Users)),
            // The decoder rejects nested `Checked` commands.
            Command::Checked { .. } => Ok(Err(Error::Users(UsersError::Stale))),
            Command::Put(req) => self.apply_put(req),
            Command::Delete(req) => self.apply_delete(req).map(Ok),
            Command::Txn(req) => self.apply_txn(req),
            Command::Compact { revision } => self.apply_compact(*revision),
            Command::LeaseGrant { id, ttl, clock } => Ok(self.lease_grant(*id, *ttl, *clock)),
            Command::LeaseRevoke { id } => self.lease_revoke(*id),
            Command::LeaseRenew { ids, clock } => Ok(Ok(self.lease_renew(ids, *clock))),
            Command::LeaseExpire { ids, clock } => self.lease_expire(ids, *clock).map(Ok),
            Command::LeaseClock { clock } => {
                self.move_clock(*clock);
                Ok(Ok(Outcome::Done))
            }
            Command::Alarm { raise, member, kind } => {
                self.set_alarm(*raise, *member, *kind);
                Ok(Ok(Outcome::Done))
            }
            Command::MemberSet(member) => {
                self.set_member(member.clone());
                Ok(Ok(Outcome::Done))
            }
            Command::MemberRemove(id) => {
                self.remove_member(*id);
                Ok(Ok(Outcome::Done))
            }
            Command::MemberUpdate(member) => {
                if self.members.contains_key(&member.id) {
                    self.set_member(member.clone());
                }
                Ok(Ok(Outcome::Done))
            }
        }
    }

    /// Advances the applied index past an entry that is not a command.
    pub fn skip(&mut self, index: u64, term: u64) {
        // A membership change carries several commands in one entry.
        assert!(index >= self.meta.applied, "entry {index} comes late");
        self.meta.applied = index;
        self.meta.term = term;
    }

    /// Commits the buffered writes and the applied index in one batch, and publishes them. Returns
    /// the new revisions.
    pub fn commit(&mut self) -> Result<Vec<Revision>, StoreError> {
        if planted("state: the applied index is stored apart from the data") {
            let apart = Meta { applied: self.meta.applied.saturating_sub(1), ..self.meta.clone() };
            self.writes.put(Space::Meta, Bytes::from_static(meta::META), apart.encode());
        } else {
            self.writes.put(Space::Meta, Bytes::from_static(meta::META), self.meta.encode());
        }
        self.store.commit(self.writes.drain())?;
        self.view = self.store.view();
        tally::settle(&mut self.tallied, &self.view)?;
        self.publish();
        Ok(std::mem::take(&mut self.revisions))
    }

    fn publish(&self) {
        self.reader.publish(publication(
            self.view.clone(),
            &self.meta,
            Known {
                members: &self.members,
                alarms: &self.alarms,
                users: &self.users,
                cells: &self.cells,
                parts: &self.parts,
            },
            self.counts,
            self.leases.len(),
            self.tallied.known().cloned(),
        ));
    }

    /// Rejects a command that an active alarm forbids.
    fn admit(&self, command: &Command) -> Result<(), Error> {
        if self.alarms.is_empty() {
            return Ok(());
        }
        let raised = |kind| self.alarms.iter().any(|(_, k)| *k == kind);
        let changes_keys = matches!(
            command,
            Command::Put(_)
                | Command::Delete(_)
                | Command::Txn(_)
                | Command::Compact { .. }
                | Command::LeaseGrant { .. }
                | Command::LeaseRevoke { .. }
                | Command::LeaseExpire { .. }
                | Command::Part(PartStep::Prepare(_) | PartStep::Decide { .. })
                | Command::Znodes(_)
        );
        if changes_keys && raised(AlarmKind::Corrupt) {
            return Err(Error::Corrupt);
        }
        let needs_space = match command {
            Command::Put(_) | Command::LeaseGrant { .. } => true,
            Command::Txn(txn)
            | Command::Part(
                PartStep::Prepare(Part { txn, .. })
                | PartStep::Decide { part: Part { txn, .. }, .. },
            ) => puts(txn),
            Command::Znodes(writes) => writes.need_space(),
            _ => false,
        };
        if needs_space && raised(AlarmKind::NoSpace) {
            return Err(Error::NoSpace);
        }
        Ok(())
    }

    fn change_users(&mut self, change: &UsersChange) -> Result<Outcome, UsersError> {
        Arc::make_mut(&mut self.users).change(change)?;
        self.writes.put(Space::Meta, Bytes::from_static(meta::USERS), self.users.encode());
        Ok(Outcome::Done)
    }

    fn change_cells(&mut self, change: &CellsChange) -> Result<Result<Outcome, Error>, StoreError> {
        let mut cells = (*self.cells).clone();
        let in_use = |range: &KeyRange| -> Result<bool, StoreError> {
            let (from, to) = records::bounds(range).unwrap_or((&range.key, None));
            let first = self.overlay().scan(Space::Latest, from, to, false).next().transpose()?;
            Ok(first.is_some() || self.parts.bars_writing(range))
        };
        if let Err(refused) = cells.change(change, in_use)? {
            return Ok(Err(Error::Cells(refused)));
        }
        self.writes.put(Space::Meta, Bytes::from_static(meta::CELLS), cells.encode());
        self.cells = Arc::new(cells);
        Ok(Ok(Outcome::Done))
    }

    fn set_alarm(&mut self, raise: bool, member: NodeId, kind: AlarmKind) {
        let alarms = Arc::make_mut(&mut self.alarms);
        if raise {
            alarms.insert((member, kind));
        } else {
            alarms.remove(&(member, kind));
        }
        let record = meta::encode_alarms(&self.alarms);
        self.writes.put(Space::Meta, Bytes::from_static(meta::ALARMS), record);
    }

    fn set_member(&mut self, member: MemberInfo) {
        Arc::make_mut(&mut self.members).insert(member.id, member);
        self.write_members();
    }

    pub(crate) fn remove_member(&mut self, id: NodeId) {
        Arc::make_mut(&mut self.members).remove(&id);
        // A removed member cannot clear its own alarms.
        let alarms = Arc::make_mut(&mut self.alarms);
        alarms.retain(|(member, _)| *member != id);
        let record = meta::encode_alarms(&self.alarms);
        self.writes.put(Space::Meta, Bytes::from_static(meta::ALARMS), record);
        self.write_members();
    }

    fn write_members(&mut self) {
        let record = meta::encode_members(&self.members);
        self.writes.put(Space::Meta, Bytes::from_static(meta::MEMBERS), record);
    }

    /// Executes a range request, including buffered writes.
    pub fn range(&self, req: &RangeRequest) -> Result<Result<RangeResult, Error>, StoreError> {
        let view = self.overlay();
        let (revision, compacted) = (self.meta.revision, self.meta.compacted);
        At { view: &view, revision, compacted, tally: self.tallied.known() }.range(req)
    }
}

/// The in-memory state shared with readers.
struct Known<'a> {
    members: &'a Arc<BTreeMap<NodeId, MemberInfo>>,
    alarms: &'a Arc<BTreeSet<(NodeId, AlarmKind)>>,
    users: &'a Arc<Users>,
    cells: &'a Arc<Cells>,
    parts: &'a Arc<Parts>,
}

fn publication<V>(
    view: V,
    meta: &Meta,
    known: Known<'_>,
    counts: OpCounts,
    lease_count: usize,
    tally: Option<Tally>,
) -> Published<V> {
    Published {
        view,
        revision: meta.revision,
        compacted: meta.compacted,
        swept: meta.swept,
        applied: meta.applied,
        applied_term: meta.term,
        lease_clock: meta.lease_clock,
        logical_size: meta.logical_size(),
        old_size: meta.garbage.saturating_sub(meta.freed),
        members: Arc::clone(known.members),
        alarms: Arc::clone(known.alarms),
        users: Arc::clone(known.users),
        cells: Arc::clone(known.cells),
        parts: Arc::clone(known.parts),
        counts,
        lease_count,
        tally,
    }
}

/// Returns whether a command is a client request that needs authorization. All others originate
/// from members.
fn is_asked_for(command: &Command) -> bool {
    match command {
        Command::Put(_)
        | Command::Delete(_)
        | Command::Txn(_)
        | Command::LeaseGrant { .. }
        | Command::LeaseRevoke { .. }
        | Command::Znodes(_)
        | Command::Part(PartStep::Prepare(_) | PartStep::Decide { .. }) => true,
        Command::Users(change) => !matches!(change, UsersChange::Follow(_)),
        _ => false,
    }
}

/// Returns whether any branch of a transaction contains a put.
fn puts(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Put(_) => true,
        Op::Txn(nested) => puts(nested),
        Op::Range(_) | Op::Delete(_) => false,
    })
}
