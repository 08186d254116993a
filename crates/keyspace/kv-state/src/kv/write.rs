//! Puts, deletes and transactions.
//!
//! **Invariants**
//! - As in etcd, a transaction is validated and all its conditions, including nested ones, are
//!   evaluated before its first write.
//! - All writes of a command share one revision, with consecutive sub-revisions from 0. A command
//!   that writes nothing creates no revision.
//! - Packing deletions changes neither the results nor the stored records. No put of a transaction
//!   touches a key whose deletion it packs.

use crate::kv::compare::{BranchChoice, branch, collect_chosen_ops};
use crate::kv::events::EventList;
use crate::kv::read::ReadContext;
use crate::lease::keys_of_lease;
use crate::state::StateMachine;
use crate::storage::interface::{Space, Store, StoreError, StoreRead};
use crate::storage::packed::PackedDeletes;
use crate::storage::records::{self, HistoryPosition, HistoryRecord, LiveRecord};
use crate::types::*;
use crate::znode::layout::{znode_counts_key, znode_of_key};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_base::is_planted;

/// Maximum packed runs in a revision, because every later read of the command searches each run.
const PACKED_RUNS_MAX: usize = 128;

/// The writes of one command so far.
#[derive(Default)]
pub(crate) struct WriteSet {
    /// The events that are not packed, each with its sub-revision and the version that it replaces.
    events: Vec<(Event, u32, Option<HistoryPosition>)>,
    packed: Vec<Arc<PackedDeletes>>,
    /// Bytes superseded, bytes written, and bytes of tombstones.
    superseded: u64,
    written: u64,
    tombstone_bytes: u64,
    /// Whether later operations of the command may read earlier writes. If not, live pairs and
    /// versions are written only at the end, with their events.
    read_your_writes: bool,
}

impl WriteSet {
    /// Creates a write set whose writes are visible to later operations.
    pub(crate) fn with_read_your_writes() -> WriteSet {
        WriteSet { read_your_writes: true, ..WriteSet::default() }
    }

    /// Returns the sub-revision of the next event.
    fn next_sub(&self) -> usize {
        self.events.len() + self.packed.iter().map(|run| run.len()).sum::<usize>()
    }
}

/// The pairs that one operation deletes, in key order.
struct Selection {
    listed: Vec<LiveRecord>,
    packed: Option<PackedDeletes>,
}

impl<S: Store> StateMachine<S> {
    pub(crate) fn apply_put(
        &mut self,
        req: &PutRequest,
    ) -> Result<Result<Outcome, Error>, StoreError> {
        // As in etcd, a standalone put checks its lease first, and a put in a transaction checks it
        // last.
        if let Err(e) = self.check_lease(req) {
            return Ok(Err(e));
        }
        if let Err(e) = self.check_put(req)? {
            return Ok(Err(e));
        }
        let mut write_set = WriteSet::default();
        let prev = self.put(req, &mut write_set)?;
        self.finish_revision(write_set);
        self.counts.puts += 1;
        Ok(Ok(Outcome::Put(prev)))
    }

    pub(crate) fn apply_delete(&mut self, req: &DeleteRequest) -> Result<Outcome, StoreError> {
        let mut write_set = WriteSet::default();
        let (n, prevs) = self.delete(req, &[], &mut write_set)?;
        self.finish_revision(write_set);
        self.counts.deletes += 1;
        Ok(Outcome::Delete(n, prevs))
    }

    pub(crate) fn apply_txn(
        &mut self,
        req: &TxnRequest,
    ) -> Result<Result<Outcome, Error>, StoreError> {
        let revision = self.meta.revision;
        let compacted = self.meta.compacted;
        let choice = if is_planted("state: a lock is granted twice") {
            // Injected bug: the command misses earlier writes of its batch.
            ReadContext { view: &self.view, revision, compacted, key_counts: None }.evaluate(req)?
        } else {
            ReadContext { view: &self.overlay(), revision, compacted, key_counts: None }
                .evaluate(req)?
        };
        let mut ops = Vec::new();
        collect_chosen_ops(req, &choice, &mut ops);
        if let Err(e) = self.check_ops(&ops)? {
            return Ok(Err(e));
        }
        let mut write_set = WriteSet::with_read_your_writes();
        let result = self.execute_txn(req, &choice, &ops, &mut write_set)?;
        self.finish_revision(write_set);
        self.count_ops(&result);
        Ok(Ok(Outcome::Txn(result)))
    }

    /// Updates the counters. As in etcd, `txns` counts only transactions with more than one
    /// operation.
    fn count_ops(&mut self, txn_result: &TxnResult) {
        fn add(counts: &mut OpCounts, txn_result: &TxnResult) {
            for result in &txn_result.responses {
                match result {
                    OpResult::Range(_) => counts.ranges += 1,
                    OpResult::Put(_) => counts.puts += 1,
                    OpResult::Delete(..) => counts.deletes += 1,
                    OpResult::Txn(nested) => add(counts, nested),
                }
            }
        }
        let mut txn_counts = OpCounts::default();
        add(&mut txn_counts, txn_result);
        let totals = &mut self.counts;
        totals.txns += u64::from(txn_counts.ranges + txn_counts.puts + txn_counts.deletes > 1);
        totals.ranges += txn_counts.ranges;
        totals.puts += txn_counts.puts;
        totals.deletes += txn_counts.deletes;
    }

    pub(crate) fn live(&self, key: &Bytes) -> Result<Option<LiveRecord>, StoreError> {
        self.hot_keys.get(key).map_or_else(|| self.live_uncached(key), Ok)
    }

    /// Like [`Self::live`], but caches the result, for keys that are read more often than written.
    pub(crate) fn live_cached(&mut self, key: &Bytes) -> Result<Option<LiveRecord>, StoreError> {
        if let Some(known) = self.hot_keys.get(key) {
            return Ok(known);
        }
        let found = self.live_uncached(key)?;
        match &found {
            Some(live) => self.hot_keys.set_copy(live),
            None => self.hot_keys.set_missing(key),
        }
        Ok(found)
    }

    fn live_uncached(&self, key: &Bytes) -> Result<Option<LiveRecord>, StoreError> {
        let record = self.overlay().get(Space::Latest, key)?;
        record.map(|record| LiveRecord::decode(key.clone(), record)).transpose()
    }

    fn check_put(&self, req: &PutRequest) -> Result<Result<(), Error>, StoreError> {
        if req.key.len() > KEY_BYTES_MAX {
            return Ok(Err(Error::KeyTooLong));
        }
        if (req.ignore_value || req.ignore_lease) && self.live(&req.key)?.is_none() {
            return Ok(Err(Error::KeyNotFound));
        }
        Ok(self.check_lease(req))
    }

    fn check_lease(&self, req: &PutRequest) -> Result<(), Error> {
        if req.lease != 0 && !req.ignore_lease && !self.leases.contains(req.lease) {
            return Err(Error::LeaseNotFound);
        }
        Ok(())
    }

    /// Validates the chosen operations against the state before them. As in etcd, puts are checked
    /// before ranges.
    pub(crate) fn check_ops(&self, ops: &[&Op]) -> Result<Result<(), Error>, StoreError> {
        for op in ops {
            if let Op::Put(req) = op
                && let Err(e) = self.check_put(req)?
            {
                return Ok(Err(e));
            }
        }
        let view = self.overlay();
        let revision = self.meta.revision;
        let compacted = self.meta.compacted;
        Ok(ReadContext { view: &view, revision, compacted, key_counts: None }.check_ranges(ops))
    }

    fn execute_txn(
        &mut self,
        txn: &TxnRequest,
        choice: &BranchChoice,
        all_ops: &[&Op],
        write_set: &mut WriteSet,
    ) -> Result<TxnResult, StoreError> {
        let mut nested = choice.nested.iter();
        let ops = branch(txn, choice.succeeded);
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            responses.push(match op {
                Op::Range(req) => OpResult::Range(self.range_in_txn(req, write_set)?),
                Op::Put(req) => OpResult::Put(self.put(req, write_set)?),
                Op::Delete(req) => {
                    let (n, prevs) = self.delete(req, all_ops, write_set)?;
                    OpResult::Delete(n, prevs)
                }
                Op::Txn(txn) => match nested.next() {
                    Some(choice) => {
                        OpResult::Txn(self.execute_txn(txn, choice, all_ops, write_set)?)
                    }
                    None => OpResult::Txn(TxnResult::default()),
                },
            });
        }
        Ok(TxnResult { succeeded: choice.succeeded, responses })
    }

    /// Executes a read in a transaction. The latest revision includes the transaction's earlier
    /// writes.
    fn range_in_txn(
        &self,
        req: &RangeRequest,
        write_set: &WriteSet,
    ) -> Result<RangeResult, StoreError> {
        let wrote = i64::from(!write_set.events.is_empty());
        let view = self.overlay();
        let revision = self.meta.revision + wrote;
        // The key count at a past revision is derived from history, which lacks this transaction's
        // events so far.
        let can_use_counts = wrote == 0 || req.revision <= 0;
        let compacted = self.meta.compacted;
        let key_counts = self.key_counts.index().filter(|_| can_use_counts);
        let context = ReadContext { view: &view, revision, compacted, key_counts };
        // The revision was checked before the first write.
        Ok(context.range(req)?.unwrap_or_default())
    }

    pub(crate) fn put(
        &mut self,
        req: &PutRequest,
        write_set: &mut WriteSet,
    ) -> Result<Option<KeyValue>, StoreError> {
        let revision = self.meta.revision + 1;
        let sub = write_set.next_sub() as u32;
        let old = self.live(&req.key)?;
        let old_kv = old.as_ref().map(|old| &old.kv);
        let old_lease = old_kv.map_or(0, |kv| kv.lease);
        // With `ignore_value`, the key existed before the transaction. If the transaction has
        // deleted it since, the value is empty.
        let value = match (req.ignore_value, old_kv) {
            (false, _) => req.value.clone(),
            (true, Some(kv)) => kv.value.clone(),
            (true, None) => Bytes::new(),
        };
        let kv = KeyValue {
            key: req.key.clone(),
            create_revision: old_kv.map_or(revision, |kv| kv.create_revision),
            mod_revision: revision,
            version: old_kv.map_or(1, |kv| kv.version + 1),
            lease: if req.ignore_lease { old_lease } else { req.lease },
            value,
        };
        self.reattach_lease(&req.key, old_lease, kv.lease);
        write_set.written += records::logical_size(&kv.key, &kv.value);
        if old_kv.is_none() {
            self.key_counts.record(&req.key, true);
        }
        let live = LiveRecord { kv, sub };
        if write_set.read_your_writes {
            self.hot_keys.invalidate(&req.key);
            // Copy the key, which would otherwise keep the whole request message alive.
            self.writes.put(Space::Latest, Bytes::copy_from_slice(&req.key), live.encode());
        }
        let (position, prev) = self.supersede(old, write_set);
        let returned_prev = if req.prev_kv { prev.clone() } else { None };
        write_set.events.push((Event { deleted: false, kv: live.kv, prev }, sub, position));
        Ok(returned_prev)
    }

    /// Moves a key from one lease to another (0: none).
    fn reattach_lease(&mut self, key: &Bytes, from: i64, to: i64) {
        if from == to {
            return;
        }
        if from != 0 {
            self.writes.remove(Space::LeaseKeys, records::lease_attachment_key(from, key));
        }
        if to != 0 {
            self.writes.put(Space::LeaseKeys, records::lease_attachment_key(to, key), Bytes::new());
        }
    }

    /// Records the replaced pair as a past version.
    fn supersede(
        &mut self,
        old: Option<LiveRecord>,
        write_set: &mut WriteSet,
    ) -> (Option<HistoryPosition>, Option<KeyValue>) {
        let Some(old) = old else {
            return (None, None);
        };
        let position = old.position();
        if write_set.read_your_writes {
            let record = records::version_record(self.meta.revision + 1);
            self.writes.put(Space::Versions, records::version_key(&old.kv.key, position), record);
        }
        write_set.superseded += records::logical_size(&old.kv.key, &old.kv.value);
        (Some(position), Some(old.kv))
    }

    /// Deletes a range. `all_ops` are the operations of the enclosing transaction, if any.
    fn delete(
        &mut self,
        req: &DeleteRequest,
        all_ops: &[&Op],
        write_set: &mut WriteSet,
    ) -> Result<(i64, Vec<KeyValue>), StoreError> {
        let mut prevs = Vec::new();
        let selection = {
            let revision = self.meta.revision;
            let compacted = self.meta.compacted;
            let view = self.overlay();
            let context = ReadContext { view: &view, revision, compacted, key_counts: None };
            let pairs = context.scan_live(&req.range).inspect(|live| {
                if req.prev_kv
                    && let Ok(live) = live
                {
                    prevs.push(live.kv.clone());
                }
            });
            let may_pack = || {
                !all_ops.iter().any(|op| match op {
                    Op::Put(put) => records::contains(&req.range, &put.key),
                    _ => false,
                })
            };
            self.select(pairs, write_set, may_pack)?
        };
        Ok((self.delete_selection(selection, write_set) as i64, prevs))
    }

    /// Reads the pairs to delete, and packs those beyond the threshold if `may_pack` allows it.
    fn select(
        &self,
        pairs: impl Iterator<Item = Result<LiveRecord, StoreError>>,
        write_set: &WriteSet,
        may_pack: impl FnOnce() -> bool,
    ) -> Result<Selection, StoreError> {
        let mut pairs = pairs.fuse().peekable();
        let remaining = self.pack_threshold.saturating_sub(write_set.next_sub()).max(1);
        let mut listed = pairs.by_ref().take(remaining).collect::<Result<Vec<_>, _>>()?;
        if pairs.peek().is_some() && write_set.packed.len() < PACKED_RUNS_MAX && may_pack() {
            let first_sub = write_set.next_sub() + listed.len();
            let run = PackedDeletes::new(self.meta.revision + 1, first_sub, pairs)?;
            return Ok(Selection { listed, packed: Some(run) });
        }
        for live in pairs {
            listed.push(live?);
        }
        Ok(Selection { listed, packed: None })
    }

    /// Deletes the selected pairs and returns their number.
    fn delete_selection(&mut self, selection: Selection, write_set: &mut WriteSet) -> usize {
        let before = write_set.next_sub();
        for live in selection.listed {
            self.delete_live(live, write_set);
        }
        if let Some(run) = selection.packed.map(Arc::new) {
            for index in 0..run.len() {
                self.key_counts.record(&run.key(index), false);
            }
            write_set.superseded += run.superseded_bytes;
            write_set.written += run.tombstone_bytes;
            write_set.tombstone_bytes += run.tombstone_bytes;
            if write_set.read_your_writes {
                self.buffer_packed(&run);
            }
            write_set.packed.push(run);
        }
        write_set.next_sub() - before
    }

    /// Makes packed deletions visible to later operations.
    fn buffer_packed(&mut self, run: &Arc<PackedDeletes>) {
        self.hot_keys.clear();
        self.writes.add_packed(Arc::clone(run));
    }

    /// Deletes an existing pair.
    pub(crate) fn delete_live(&mut self, live: LiveRecord, write_set: &mut WriteSet) {
        let key = live.kv.key.clone();
        if write_set.read_your_writes {
            self.hot_keys.invalidate(&key);
            self.writes.remove(Space::Latest, key.clone());
        }
        self.key_counts.record(&key, false);
        self.reattach_lease(&key, live.kv.lease, 0);
        let tombstone_size = records::logical_size(&key, &[]);
        write_set.written += tombstone_size;
        write_set.tombstone_bytes += tombstone_size;
        let (position, prev) = self.supersede(Some(live), write_set);
        let revision = self.meta.revision + 1;
        let kv = KeyValue { key, mod_revision: revision, ..KeyValue::default() };
        let sub = write_set.next_sub() as u32;
        write_set.events.push((Event { deleted: true, kv, prev }, sub, position));
    }

    /// Deletes the keys of a lease in one revision. Updates the child counters of deleted znodes'
    /// parents.
    pub(crate) fn delete_lease_keys(&mut self, id: i64) -> Result<(), StoreError> {
        let mut write_set = WriteSet::default();
        let mut removed: BTreeMap<Bytes, u64> = BTreeMap::new();
        let selection = {
            let view = self.overlay();
            let pairs = keys_of_lease(&view, id).filter_map(|key| {
                let live = key.and_then(|key| {
                    if let Some((parent, _)) = znode_of_key(&key) {
                        *removed.entry(znode_counts_key(parent)).or_default() += 1;
                    }
                    self.live(&key)
                });
                live.transpose()
            });
            self.select(pairs, &write_set, || true)?
        };
        self.delete_selection(selection, &mut write_set);
        self.decrement_child_counts(removed, &mut write_set)?;
        self.finish_revision(write_set);
        Ok(())
    }

    /// Turns a command's writes into a revision.
    pub(crate) fn finish_revision(&mut self, write_set: WriteSet) {
        if write_set.events.is_empty() {
            return;
        }
        let revision = self.meta.begin_revision();
        self.meta.garbage += write_set.superseded;
        self.meta.written += write_set.written;
        self.meta.tombstone_bytes = write_set.tombstone_bytes;
        if !write_set.read_your_writes {
            write_set.packed.iter().for_each(|run| self.buffer_packed(run));
        }
        let mut events = Vec::with_capacity(write_set.events.len());
        for (mut event, sub, prev) in write_set.events {
            let history_record = HistoryRecord {
                deleted: event.deleted,
                kv: event.kv,
                sub,
                prev,
                garbage: self.meta.garbage,
            };
            let stored = history_record.into_encoded();
            event.kv = stored.kv;
            // Copy the key, because a memtable entry keeps its first key even after the value is
            // replaced.
            let key = Bytes::copy_from_slice(&event.kv.key);
            match stored.live {
                Some(record) => {
                    self.hot_keys.set(LiveRecord { kv: event.kv.clone(), sub });
                    self.writes.put(Space::Latest, key, record);
                }
                None => {
                    self.hot_keys.invalidate(&key);
                    self.writes.remove(Space::Latest, key);
                }
            }
            if let Some((key, record)) = stored.version.filter(|_| !write_set.read_your_writes) {
                self.writes.put(Space::Versions, key, record);
            }
            self.writes.put(Space::History, stored.history_key, stored.event);
            events.push(event);
        }
        // A range deletion has ascending keys, so no key occurs twice in its many events.
        if !events.is_sorted_by(|a, b| a.kv.key < b.kv.key) {
            fix_prev_pairs(&mut events);
        }
        if is_planted("watch: an event is dropped")
            && revision % 97 == 0
            && write_set.packed.is_empty()
        {
            events.pop();
        }
        let events = EventList::new(events, write_set.packed);
        self.revisions.push(Revision { revision, events });
    }
}

/// Sets each event's `prev` to the pair before the whole revision, even if a transaction changed
/// the key twice. As in etcd, a put that creates its key has no `prev`.
fn fix_prev_pairs(events: &mut [Event]) {
    let mut before: BTreeMap<Bytes, Option<KeyValue>> = BTreeMap::new();
    for event in events {
        let first = before.entry(event.kv.key.clone()).or_insert_with(|| event.prev.clone());
        event.prev = first.clone().filter(|_| event.kv.create_revision != event.kv.mod_revision);
    }
}
