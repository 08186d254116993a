//! A cell's state machine. It applies commands to a write buffer, commits the buffer in one batch,
//! and publishes the result to readers.
//!
//! **Invariants**
//! - The effect and result of [`StateMachine::apply`] depend only on the state and the command. A rejected
//!   command changes only the applied index.
//! - `leases` mirrors [`Space::Leases`] as seen through the buffer, and `hot_keys` mirrors part of
//!   [`Space::Latest`].
//! - The state must not be used after a [`StoreError`].

use crate::auth::{AuthChange, AuthError, AuthStore};
use crate::cells::{CellDirectory, CellsChange};
use crate::kv::hot_cache::HotKeyCache;
use crate::kv::key_counts::{self, KeyCountIndex, KeyCountResult, KeyCountStatus, KeyCountTask};
use crate::kv::read::ReadContext;
use crate::lease::LeaseTable;
use crate::meta::{self, Meta};
use crate::reader::{PublishedState, StateReader};
use crate::storage::interface::{Space, Store, StoreError, StoreRead, StoreSize};
use crate::storage::overlay::{Overlay, WriteBuffer};
use crate::storage::records;
use crate::twophase::prepared::{self, DecisionLog, PreparedTxns, TwoPhaseStep, TxnPart};
use crate::types::*;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_base::{NodeId, is_planted};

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

/// Once a revision has this many events, further deletions are packed. Committing packed deletions
/// waits for the disk, so this is far above the size of a command applied inline.
const PACK_THRESHOLD: usize = 20_000;

/// A cell's deterministic state machine on top of a [`Store`].
pub struct StateMachine<S: Store> {
    pub(crate) store: S,
    pub(crate) view: S::StoreView,
    pub(crate) writes: WriteBuffer,
    pub(crate) hot_keys: HotKeyCache,
    pub(crate) limits: StateLimits,
    /// See [`StateMachine::set_pack_threshold`].
    pub(crate) pack_threshold: usize,
    pub(crate) meta: Meta,
    pub(crate) leases: LeaseTable,
    pub(crate) members: Arc<BTreeMap<NodeId, MemberInfo>>,
    pub(crate) alarms: Arc<BTreeSet<(NodeId, AlarmKind)>>,
    pub(crate) users: Arc<AuthStore>,
    pub(crate) cells: Arc<CellDirectory>,
    pub(crate) prepared_txns: Arc<PreparedTxns>,
    pub(crate) decisions: DecisionLog,
    pub(crate) counts: OpCounts,
    pub(crate) revisions: Vec<Revision>,
    pub(crate) key_counts: KeyCountStatus,
    /// The generation of the key count, so that an abandoned count is not mistaken for a later one.
    count_generation: u64,
    reader: StateReader<S::StoreView>,
}

/// The data loaded from the store on open.
struct LoadedState {
    meta: Meta,
    leases: LeaseTable,
    members: Arc<BTreeMap<NodeId, MemberInfo>>,
    alarms: Arc<BTreeSet<(NodeId, AlarmKind)>>,
    users: Arc<AuthStore>,
    cells: Arc<CellDirectory>,
    prepared_txns: Arc<PreparedTxns>,
    decisions: DecisionLog,
}

fn load(view: &impl StoreRead) -> Result<LoadedState, StoreError> {
    let record = |key: &[u8]| view.get(Space::Meta, key);
    let meta = record(meta::META)?.map(Meta::decode).transpose()?;
    let members = record(meta::MEMBERS)?.map(meta::decode_members).transpose()?;
    let alarms = record(meta::ALARMS)?.map(meta::decode_alarms).transpose()?;
    let users = record(meta::USERS)?.map(AuthStore::decode).transpose()?;
    let cells = record(meta::CELLS)?.map(CellDirectory::decode).transpose()?;
    let (parts, decided) = prepared::load(view)?;
    Ok(LoadedState {
        users: Arc::new(users.unwrap_or_default()),
        cells: Arc::new(cells.unwrap_or_default()),
        prepared_txns: Arc::new(parts),
        decisions: decided,
        meta: meta.unwrap_or_default(),
        leases: LeaseTable::load(view)?,
        members: Arc::new(members.unwrap_or_default()),
        alarms: Arc::new(alarms.unwrap_or_default()),
    })
}

impl<S: Store> StateMachine<S> {
    /// Opens the state that is in `store`; an empty store is at revision 1.
    /// Reads the leases, never the keyspace.
    pub fn open(store: S, limits: StateLimits) -> Result<Self, StoreError> {
        let view = store.view();
        let LoadedState { meta, leases, members, alarms, users, cells, prepared_txns, decisions } =
            load(&view)?;
        let counts = OpCounts::default();
        let shared = SharedState {
            members: &members,
            alarms: &alarms,
            users: &users,
            cells: &cells,
            prepared_txns: &prepared_txns,
        };
        let first = build_published(view.clone(), &meta, shared, counts, leases.len(), None);
        Ok(StateMachine {
            store,
            view,
            writes: WriteBuffer::default(),
            hot_keys: HotKeyCache::default(),
            limits,
            pack_threshold: PACK_THRESHOLD,
            meta,
            leases,
            members,
            alarms,
            users,
            cells,
            prepared_txns,
            decisions,
            counts,
            revisions: Vec::new(),
            key_counts: KeyCountStatus::NotStarted,
            count_generation: 0,
            reader: StateReader::new(first),
        })
    }

    /// Overrides `PACK_THRESHOLD`, for tests. The threshold affects neither results nor stored
    /// data, so members may use different values.
    pub fn set_pack_threshold(&mut self, events: usize) {
        self.pack_threshold = events;
    }

    /// Reloads the state after a staged snapshot was swapped in. Drops buffered writes and
    /// publishes the new content.
    pub fn reload(&mut self) -> Result<(), StoreError> {
        self.view = self.store.view();
        let LoadedState {
            meta,
            leases,
            members,
            alarms,
            users,
            cells,
            prepared_txns: parts,
            decisions: decided,
        } = load(&self.view)?;
        (self.meta, self.leases, self.members, self.alarms) = (meta, leases, members, alarms);
        (self.users, self.cells, self.prepared_txns) = (users, cells, parts);
        self.decisions = decided;
        self.writes = WriteBuffer::default();
        self.hot_keys.clear();
        self.key_counts = KeyCountStatus::NotStarted;
        self.revisions.clear();
        self.publish();
        Ok(())
    }

    /// Returns the store, for syncing and staging. Committing to it directly corrupts the state.
    /// Call [`StateMachine::reload`] after a swap.
    pub fn store_mut(&mut self) -> &mut S {
        &mut self.store
    }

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
    /// after a commit, run the task on any thread, and pass its result to [`StateMachine::install_key_counts`].
    pub fn count_keys(&mut self) -> Option<KeyCountTask> {
        matches!(self.key_counts, KeyCountStatus::NotStarted).then(|| {
            self.count_generation += 1;
            self.key_counts = KeyCountStatus::Counting(self.count_generation, Vec::new());
            KeyCountTask::new(self.view.clone(), self.count_generation)
        })
    }

    /// Installs the key count index, so that counting a range needs no full scan.
    pub fn install_key_counts(&mut self, counted: KeyCountResult) -> Result<(), StoreError> {
        let missed = match &mut self.key_counts {
            KeyCountStatus::Counting(number, missed) if *number == counted.generation => {
                std::mem::take(missed)
            }
            // The count was restarted in the meantime.
            _ => return Ok(()),
        };
        let Ok(tally) = counted.index else {
            self.key_counts = KeyCountStatus::Failed;
            return Ok(());
        };
        self.key_counts = KeyCountStatus::Ready(tally, Vec::new());
        missed.iter().for_each(|(key, created)| self.key_counts.record(key, *created));
        key_counts::split_full_buckets(&mut self.key_counts, &self.view)?;
        self.publish();
        Ok(())
    }

    /// Returns a reader of the committed state, usable from any thread.
    pub fn reader(&self) -> StateReader<S::StoreView> {
        self.reader.clone()
    }

    /// Sets the initial members; only before the first command.
    pub fn bootstrap(&mut self, members: impl IntoIterator<Item = MemberInfo>) {
        for member in members {
            self.set_member(member);
        }
    }

    /// Returns the value staged by [`StateMachine::stage_boundary`], if the state came from a snapshot.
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
    pub(crate) fn overlay(&self) -> Overlay<'_, S::StoreView> {
        Overlay { base: &self.view, writes: &self.writes }
    }

    /// Applies the command at `index`. The outer error is a fatal store error, and the inner error
    /// rejects the command. The effect is buffered: later commands see it at once, and readers
    /// after [`StateMachine::commit`].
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
                    && !is_planted("users: a permission is not rechecked") =>
            {
                return Ok(Err(Error::Users(AuthError::Stale)));
            }
            Command::Checked { command, .. } => &**command,
            _ if self.users.enabled && needs_authorization(command) => {
                return Ok(Err(Error::Users(AuthError::Stale)));
            }
            command => command,
        };
        if let Err(error) = self.check_alarms(command) {
            return Ok(Err(error));
        }
        if self.cells.touches_delegated(command) {
            return Ok(Err(Error::WrongCell));
        }
        if self.prepared_txns.blocks_command(command) {
            return Ok(Err(Error::Locked));
        }
        match command {
            Command::Cells(change) => self.change_cells(change),
            Command::TwoPhase(step) => self.apply_two_phase_step(step),
            Command::Znodes(writes) => self.apply_znodes(writes),
            Command::Users(change) => Ok(self.change_users(change).map_err(Error::Users)),
            // The decoder rejects nested `Checked` commands.
            Command::Checked { .. } => Ok(Err(Error::Users(AuthError::Stale))),
            Command::Put(req) => self.apply_put(req),
            Command::Delete(req) => self.apply_delete(req).map(Ok),
            Command::Txn(req) => self.apply_txn(req),
            Command::Compact { revision } => self.apply_compact(*revision),
            Command::LeaseGrant { id, ttl, clock } => Ok(self.lease_grant(*id, *ttl, *clock)),
            Command::LeaseRevoke { id } => self.lease_revoke(*id),
            Command::LeaseRenew { ids, clock } => Ok(Ok(self.lease_renew(ids, *clock))),
            Command::LeaseExpire { ids, clock } => self.lease_expire(ids, *clock).map(Ok),
            Command::LeaseClock { clock } => {
                self.advance_lease_clock(*clock);
                Ok(Ok(Outcome::Done))
            }
            Command::Alarm { raise, member, kind } => {
                self.set_alarm(*raise, *member, *kind);
                Ok(Ok(Outcome::Done))
            }
            Command::Version(change) => {
                self.meta.cluster.apply(*change);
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
        assert!(index >= self.meta.applied, "entry {index} is older than the applied index");
        self.meta.applied = index;
        self.meta.term = term;
    }

    /// Commits the buffered writes and the applied index in one batch, and publishes them. Returns
    /// the new revisions.
    pub fn commit(&mut self) -> Result<Vec<Revision>, StoreError> {
        if is_planted("state: the applied index is stored apart from the data") {
            let apart = Meta { applied: self.meta.applied.saturating_sub(1), ..self.meta.clone() };
            self.writes.put(Space::Meta, Bytes::from_static(meta::META), apart.encode());
        } else {
            self.writes.put(Space::Meta, Bytes::from_static(meta::META), self.meta.encode());
        }
        self.writes.commit_to(&mut self.store)?;
        self.view = self.store.view();
        key_counts::split_full_buckets(&mut self.key_counts, &self.view)?;
        self.publish();
        Ok(std::mem::take(&mut self.revisions))
    }

    fn publish(&self) {
        self.reader.publish(build_published(
            self.view.clone(),
            &self.meta,
            SharedState {
                members: &self.members,
                alarms: &self.alarms,
                users: &self.users,
                cells: &self.cells,
                prepared_txns: &self.prepared_txns,
            },
            self.counts,
            self.leases.len(),
            self.key_counts.index().cloned(),
        ));
    }

    /// Rejects a command that an active alarm forbids.
    fn check_alarms(&self, command: &Command) -> Result<(), Error> {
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
                | Command::TwoPhase(TwoPhaseStep::Prepare(_) | TwoPhaseStep::Decide { .. })
                | Command::Znodes(_)
        );
        if changes_keys && raised(AlarmKind::Corrupt) {
            return Err(Error::Corrupt);
        }
        let needs_space = match command {
            Command::Put(_) | Command::LeaseGrant { .. } => true,
            Command::Txn(txn)
            | Command::TwoPhase(
                TwoPhaseStep::Prepare(TxnPart { txn, .. })
                | TwoPhaseStep::Decide { part: TxnPart { txn, .. }, .. },
            ) => has_put(txn),
            Command::Znodes(writes) => writes.needs_space(),
            _ => false,
        };
        if needs_space && raised(AlarmKind::NoSpace) {
            return Err(Error::NoSpace);
        }
        Ok(())
    }

    fn change_users(&mut self, change: &AuthChange) -> Result<Outcome, AuthError> {
        Arc::make_mut(&mut self.users).change(change)?;
        self.writes.put(Space::Meta, Bytes::from_static(meta::USERS), self.users.encode());
        Ok(Outcome::Done)
    }

    fn change_cells(&mut self, change: &CellsChange) -> Result<Result<Outcome, Error>, StoreError> {
        let mut cells = (*self.cells).clone();
        let in_use = |range: &KeyRange| -> Result<bool, StoreError> {
            let (from, to) = records::bounds(range).unwrap_or((&range.key, None));
            let first = self.overlay().scan(Space::Latest, from, to, false).next().transpose()?;
            Ok(first.is_some() || self.prepared_txns.blocks_write(range))
        };
        if let Err(error) = cells.change(change, in_use)? {
            return Ok(Err(Error::Cells(error)));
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
        let revision = self.meta.revision;
        let compacted = self.meta.compacted;
        ReadContext { view: &view, revision, compacted, key_counts: self.key_counts.index() }
            .range(req)
    }
}

/// The in-memory state shared with readers.
struct SharedState<'a> {
    members: &'a Arc<BTreeMap<NodeId, MemberInfo>>,
    alarms: &'a Arc<BTreeSet<(NodeId, AlarmKind)>>,
    users: &'a Arc<AuthStore>,
    cells: &'a Arc<CellDirectory>,
    prepared_txns: &'a Arc<PreparedTxns>,
}

fn build_published<V>(
    view: V,
    meta: &Meta,
    shared: SharedState<'_>,
    counts: OpCounts,
    lease_count: usize,
    key_counts: Option<KeyCountIndex>,
) -> PublishedState<V> {
    PublishedState {
        view,
        revision: meta.revision,
        compacted: meta.compacted,
        swept: meta.swept,
        applied: meta.applied,
        applied_term: meta.term,
        lease_clock: meta.lease_clock,
        cluster_version: meta.cluster,
        logical_size: meta.logical_size(),
        reclaimable_size: meta.garbage.saturating_sub(meta.freed),
        members: Arc::clone(shared.members),
        alarms: Arc::clone(shared.alarms),
        users: Arc::clone(shared.users),
        cells: Arc::clone(shared.cells),
        prepared_txns: Arc::clone(shared.prepared_txns),
        counts,
        lease_count,
        key_counts,
    }
}

/// Returns whether a command is a client request that needs authorization. All others originate
/// from members.
fn needs_authorization(command: &Command) -> bool {
    match command {
        Command::Put(_)
        | Command::Delete(_)
        | Command::Txn(_)
        | Command::LeaseGrant { .. }
        | Command::LeaseRevoke { .. }
        | Command::Znodes(_)
        | Command::TwoPhase(TwoPhaseStep::Prepare(_) | TwoPhaseStep::Decide { .. }) => true,
        Command::Users(change) => !matches!(change, AuthChange::SyncRevision(_)),
        _ => false,
    }
}

/// Returns whether any branch of a transaction contains a put.
fn has_put(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Put(_) => true,
        Op::Txn(nested) => has_put(nested),
        Op::Range(_) | Op::Delete(_) => false,
    })
}
