//! Puts, deletes and transactions.
//!
//! **Invariants**
//! - As in etcd, a transaction is validated and all its conditions, including nested ones, are
//!   evaluated before its first write.
//! - All writes of a command share one revision, with consecutive sub-revisions from 0. A command
//!   that writes nothing creates no revision.

use crate::decide::{Decided, branch, chosen};
use crate::read::At;
use crate::records::{self, Live, Past, Place};
use crate::state::State;
use crate::store::{Read, Space, Store, StoreError};
use crate::types::*;
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_base::planted;

/// The writes of one command so far.
#[derive(Default)]
pub(crate) struct Writing {
    events: Vec<(Event, Option<Place>)>,
    /// Bytes superseded, bytes written, and bytes of tombstones.
    superseded: u64,
    written: u64,
    tombs: u64,
    /// Whether later operations of the command may read earlier writes. If not, live pairs and
    /// versions are written only at the end, with their events.
    looked_at: bool,
}

impl Writing {
    /// Creates a write set whose writes are visible to later operations.
    pub(crate) fn that_is_looked_at() -> Writing {
        Writing { looked_at: true, ..Writing::default() }
    }
}

impl<S: Store> State<S> {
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
        let mut writing = Writing::default();
        let prev = self.put(req, &mut writing)?;
        self.finish(writing);
        self.counts.puts += 1;
        Ok(Ok(Outcome::Put(prev)))
    }

    pub(crate) fn apply_delete(&mut self, req: &DeleteRequest) -> Result<Outcome, StoreError> {
        let mut writing = Writing::default();
        let (n, prevs) = self.delete(req, &mut writing)?;
        self.finish(writing);
        self.counts.deletes += 1;
        Ok(Outcome::Delete(n, prevs))
    }

    pub(crate) fn apply_txn(
        &mut self,
        req: &TxnRequest,
    ) -> Result<Result<Outcome, Error>, StoreError> {
        let (revision, compacted) = (self.meta.revision, self.meta.compacted);
        let decided = if planted("state: a lock is given twice") {
            // Injected bug: the command misses earlier writes of its batch.
            At { view: &self.view, revision, compacted, tally: None }.decide(req)?
        } else {
            At { view: &self.overlay(), revision, compacted, tally: None }.decide(req)?
        };
        let mut ops = Vec::new();
        chosen(req, &decided, &mut ops);
        if let Err(e) = self.check_ops(&ops)? {
            return Ok(Err(e));
        }
        let mut writing = Writing::that_is_looked_at();
        let result = self.run(req, &decided, &mut writing)?;
        self.finish(writing);
        self.count(&result);
        Ok(Ok(Outcome::Txn(result)))
    }

    /// Updates the counters. As in etcd, only a transaction with more than one operation counts as
    /// one.
    fn count(&mut self, done: &TxnResult) {
        fn add(counts: &mut OpCounts, done: &TxnResult) {
            for result in &done.responses {
                match result {
                    OpResult::Range(_) => counts.ranges += 1,
                    OpResult::Put(_) => counts.puts += 1,
                    OpResult::Delete(..) => counts.deletes += 1,
                    OpResult::Txn(nested) => add(counts, nested),
                }
            }
        }
        let mut these = OpCounts::default();
        add(&mut these, done);
        let all = &mut self.counts;
        all.txns += u64::from(these.ranges + these.puts + these.deletes > 1);
        all.ranges += these.ranges;
        all.puts += these.puts;
        all.deletes += these.deletes;
    }

    pub(crate) fn live(&self, key: &Bytes) -> Result<Option<Live>, StoreError> {
        if let Some(known) = self.hot.get(key) {
            return Ok(known);
        }
        let record = self.overlay().get(Space::Latest, key)?;
        record.map(|record| Live::decode(key.clone(), record)).transpose()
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
        let (revision, compacted) = (self.meta.revision, self.meta.compacted);
        Ok(At { view: &view, revision, compacted, tally: None }.check_ranges(ops))
    }

    fn run(
        &mut self,
        txn: &TxnRequest,
        decided: &Decided,
        writing: &mut Writing,
    ) -> Result<TxnResult, StoreError> {
        let mut nested = decided.nested.iter();
        let ops = branch(txn, decided.succeeded);
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            responses.push(match op {
                Op::Range(req) => OpResult::Range(self.range_within(req, writing)?),
                Op::Put(req) => OpResult::Put(self.put(req, writing)?),
                Op::Delete(req) => {
                    let (n, prevs) = self.delete(req, writing)?;
                    OpResult::Delete(n, prevs)
                }
                Op::Txn(txn) => match nested.next() {
                    Some(decided) => OpResult::Txn(self.run(txn, decided, writing)?),
                    None => OpResult::Txn(TxnResult::default()),
                },
            });
        }
        Ok(TxnResult { succeeded: decided.succeeded, responses })
    }

    /// Executes a read in a transaction. The latest revision includes the transaction's earlier
    /// writes.
    fn range_within(
        &self,
        req: &RangeRequest,
        writing: &Writing,
    ) -> Result<RangeResult, StoreError> {
        let wrote = i64::from(!writing.events.is_empty());
        let view = self.overlay();
        let revision = self.meta.revision + wrote;
        // The key count at a past revision is derived from history, which lacks this transaction's
        // events so far.
        let knows = wrote == 0 || req.revision <= 0;
        let (compacted, tally) = (self.meta.compacted, self.tallied.known().filter(|_| knows));
        let at = At { view: &view, revision, compacted, tally };
        // The revision was checked before the first write.
        Ok(at.range(req)?.unwrap_or_default())
    }

    pub(crate) fn put(
        &mut self,
        req: &PutRequest,
        writing: &mut Writing,
    ) -> Result<Option<KeyValue>, StoreError> {
        let revision = self.meta.revision + 1;
        let sub = writing.events.len() as u32;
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
        self.bind(&req.key, old_lease, kv.lease);
        writing.written += records::cost(&kv.key, &kv.value);
        if old_kv.is_none() {
            self.tallied.note(&req.key, true);
        }
        let live = Live { kv, sub };
        if writing.looked_at {
            self.hot.forget(&req.key);
            // Copy the key, which would otherwise keep the whole request message alive.
            self.writes.put(Space::Latest, Bytes::copy_from_slice(&req.key), live.encode());
        }
        let (place, prev) = self.supersede(old, writing);
        let answer = if req.prev_kv { prev.clone() } else { None };
        writing.events.push((Event { deleted: false, kv: live.kv, prev }, place));
        Ok(answer)
    }

    /// Moves a key from one lease to another (0: none).
    fn bind(&mut self, key: &Bytes, from: i64, to: i64) {
        if from == to {
            return;
        }
        if from != 0 {
            self.writes.remove(Space::LeaseKeys, records::lease_key_of(from, key));
        }
        if to != 0 {
            self.writes.put(Space::LeaseKeys, records::lease_key_of(to, key), Bytes::new());
        }
    }

    /// Records the replaced pair as a past version.
    fn supersede(
        &mut self,
        old: Option<Live>,
        writing: &mut Writing,
    ) -> (Option<Place>, Option<KeyValue>) {
        let Some(old) = old else {
            return (None, None);
        };
        let place = old.place();
        if writing.looked_at {
            let record = records::version_record(self.meta.revision + 1);
            self.writes.put(Space::Versions, records::version_key(&old.kv.key, place), record);
        }
        writing.superseded += records::cost(&old.kv.key, &old.kv.value);
        (Some(place), Some(old.kv))
    }

    fn delete(
        &mut self,
        req: &DeleteRequest,
        writing: &mut Writing,
    ) -> Result<(i64, Vec<KeyValue>), StoreError> {
        let (revision, compacted) = (self.meta.revision, self.meta.compacted);
        let at = At { view: &self.overlay(), revision, compacted, tally: None };
        let lives = at.lives(&req.range)?;
        let n = lives.len() as i64;
        let mut prevs = Vec::new();
        for live in lives {
            if req.prev_kv {
                prevs.push(live.kv.clone());
            }
            self.delete_live(live, writing);
        }
        Ok((n, prevs))
    }

    /// Deletes an existing pair.
    pub(crate) fn delete_live(&mut self, live: Live, writing: &mut Writing) {
        let key = live.kv.key.clone();
        if writing.looked_at {
            self.hot.forget(&key);
            self.writes.remove(Space::Latest, key.clone());
        }
        self.tallied.note(&key, false);
        self.bind(&key, live.kv.lease, 0);
        let tomb = records::cost(&key, &[]);
        writing.written += tomb;
        writing.tombs += tomb;
        let (place, prev) = self.supersede(Some(live), writing);
        let revision = self.meta.revision + 1;
        let kv = KeyValue { key, mod_revision: revision, ..KeyValue::default() };
        writing.events.push((Event { deleted: true, kv, prev }, place));
    }

    /// Deletes these keys in one revision, skipping missing ones. Updates the child counters of
    /// deleted znodes' parents.
    pub(crate) fn delete_keys(&mut self, keys: &[Bytes]) -> Result<(), StoreError> {
        let mut writing = Writing::default();
        for key in keys {
            if let Some(live) = self.live(key)? {
                self.delete_live(live, &mut writing);
            }
        }
        self.orphan_znodes(keys, &mut writing)?;
        self.finish(writing);
        Ok(())
    }

    /// Turns a command's writes into a revision.
    pub(crate) fn finish(&mut self, writing: Writing) {
        if writing.events.is_empty() {
            return;
        }
        let revision = self.meta.begin_revision();
        self.meta.garbage += writing.superseded;
        self.meta.written += writing.written;
        self.meta.tombs = writing.tombs;
        let mut events = Vec::with_capacity(writing.events.len());
        for (sub, (mut event, prev)) in writing.events.into_iter().enumerate() {
            let place = (revision, sub as u32);
            let past = Past {
                deleted: event.deleted,
                kv: event.kv,
                sub: place.1,
                prev,
                garbage: self.meta.garbage,
            };
            let stored = past.store();
            event.kv = stored.kv;
            // Copy the key, because a memtable entry keeps its first key even after the value is
            // replaced.
            let key = Bytes::copy_from_slice(&event.kv.key);
            match stored.live {
                Some(record) => {
                    self.hot.set(Live { kv: event.kv.clone(), sub: place.1 });
                    self.writes.put(Space::Latest, key, record);
                }
                None => {
                    self.hot.forget(&key);
                    self.writes.remove(Space::Latest, key);
                }
            }
            if let Some((key, record)) = stored.version.filter(|_| !writing.looked_at) {
                self.writes.put(Space::Versions, key, record);
            }
            self.writes.put(Space::History, stored.place, stored.event);
            events.push(event);
        }
        if events.len() > 1 {
            settle_prevs(&mut events);
        }
        if planted("watch: an event is dropped") && revision % 97 == 0 {
            events.pop();
        }
        self.revisions.push(Revision { revision, events });
    }
}

/// Sets each event's `prev` to the pair before the whole revision, even if a transaction changed
/// the key twice. As in etcd, a put that creates its key has no `prev`.
fn settle_prevs(events: &mut [Event]) {
    let mut before: BTreeMap<Bytes, Option<KeyValue>> = BTreeMap::new();
    for event in events {
        let first = before.entry(event.kv.key.clone()).or_insert_with(|| event.prev.clone());
        event.prev = first.clone().filter(|_| event.kv.create_revision != event.kv.mod_revision);
    }
}
