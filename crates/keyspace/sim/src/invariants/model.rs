//! A minimal reference model of the documented keyspace. Every response from `mvcc` is compared
//! with it.

use crate::invariants::auth::AuthModel;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use synod_kv_state::{
    Command, Compare, CompareResult, CompareTarget, DeleteRequest, Error, Event, KeyRange,
    KeyValue, ListedRevision, Op, OpResult, Outcome, PutRequest, RangeRequest, RangeResult,
    Revision, TxnRequest, TxnResult,
};

struct Lease {
    ttl: i64,
    expiry: u64,
}

/// A key's versions by revision, oldest first. `None` is a tombstone.
type Versions = Vec<(i64, Option<KeyValue>)>;

fn as_of(versions: &Versions, revision: i64) -> Option<&KeyValue> {
    // Search backwards, since most lookups are for the latest revision.
    let after = versions.iter().rev().take_while(|(r, _)| *r > revision).count();
    versions.get((versions.len() - after).checked_sub(1)?)?.1.as_ref()
}

/// All revisions of a keyspace.
pub struct Model {
    revision: i64,
    compacted: i64,
    keys: BTreeMap<Bytes, Versions>,
    leases: BTreeMap<i64, Lease>,
    clock: u64,
    ttl_min: i64,
    /// Every revision, starting at 2.
    pub revisions: Vec<ListedRevision>,
    /// Leases that the last command expired.
    pub expired: Vec<i64>,
    pub auth: AuthModel,
}

/// Converts a key range to map bounds.
fn bounds(range: &KeyRange) -> (Bound<&[u8]>, Bound<&[u8]>) {
    let from = Bound::Included(&range.key[..]);
    match &range.end[..] {
        [] => (from, from),
        [0] => (from, Bound::Unbounded),
        end if end <= &range.key[..] => (from, Bound::Excluded(&range.key)),
        end => (from, Bound::Excluded(end)),
    }
}

impl Model {
    /// Creates a model with `writers` users, each with its own permission.
    pub fn new(ttl_min: i64, writers: u64) -> Model {
        Model {
            revision: 1,
            compacted: 0,
            keys: BTreeMap::new(),
            leases: BTreeMap::new(),
            clock: 0,
            ttl_min,
            revisions: Vec::new(),
            expired: Vec::new(),
            auth: AuthModel::new(writers),
        }
    }

    pub fn revision(&self) -> i64 {
        self.revision
    }

    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    pub fn has_leases(&self) -> bool {
        !self.leases.is_empty()
    }

    /// Returns a revision's changes, or `None` if it is out of range.
    pub fn changes_at(&self, revision: i64) -> Option<&ListedRevision> {
        self.revisions.get(usize::try_from(revision - 2).ok()?)
    }

    /// Returns a key's key-value pair as of a revision.
    pub fn get(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        as_of(self.keys.get(key)?, revision)
    }

    /// Returns a range's key-value pairs as of a revision.
    pub fn range(&self, range: &KeyRange, revision: i64) -> Vec<KeyValue> {
        let versions = self.keys.range::<[u8], _>(bounds(range)).map(|(_, versions)| versions);
        versions.filter_map(|v| as_of(v, revision)).cloned().collect()
    }

    pub fn apply(&mut self, command: &Command) -> Result<Outcome, Error> {
        self.expired.clear();
        let mut events = Vec::new();
        let result = self.run(command, &mut events);
        self.publish(events);
        result
    }

    fn publish(&mut self, mut events: Vec<Event>) {
        if !events.is_empty() {
            // `prev` is the value before the whole revision, if the key predates it.
            for event in &mut events {
                let existed_before = event.deleted || event.kv.create_revision <= self.revision;
                event.prev =
                    self.get(&event.kv.key, self.revision).cloned().filter(|_| existed_before);
            }
            self.revision += 1;
            self.revisions.push(Revision { revision: self.revision, events });
        }
    }

    fn run(&mut self, command: &Command, events: &mut Vec<Event>) -> Result<Outcome, Error> {
        let (command, allowed_at) = match command {
            Command::Checked { revision, command } => (&**command, Some(*revision)),
            command => (command, None),
        };
        self.auth.admit(command, allowed_at).map_err(Error::Users)?;
        match command {
            Command::Put(req) => {
                self.check_put(req)?;
                Ok(Outcome::Put(self.put(req, events)))
            }
            Command::Delete(req) => {
                let (n, prevs) = self.delete(req, events);
                Ok(Outcome::Delete(n, prevs))
            }
            Command::Txn(txn) => self.txn(txn, events).map(Outcome::Txn),
            Command::Compact { revision } => {
                if *revision <= self.compacted {
                    return Err(Error::Compacted);
                }
                if *revision > self.revision {
                    return Err(Error::FutureRevision);
                }
                self.compacted = *revision;
                Ok(Outcome::Done)
            }
            Command::LeaseGrant { id, ttl, clock } => {
                if self.leases.contains_key(id) {
                    return Err(Error::LeaseExists);
                }
                self.clock = self.clock.max(*clock);
                let ttl = (*ttl).max(self.ttl_min);
                let expiry = self.clock + ttl as u64 * 1000;
                self.leases.insert(*id, Lease { ttl, expiry });
                Ok(Outcome::LeaseGranted(ttl))
            }
            Command::LeaseRevoke { id } => {
                self.leases.remove(id).ok_or(Error::LeaseNotFound)?;
                self.drop_keys_of(*id, events);
                Ok(Outcome::Done)
            }
            Command::LeaseRenew { ids, clock } => {
                self.clock = self.clock.max(*clock);
                let now = self.clock;
                let renewed = ids.iter().map(|id| match self.leases.get_mut(id) {
                    Some(lease) => {
                        lease.expiry = now + lease.ttl as u64 * 1000;
                        (*id, lease.ttl)
                    }
                    None => (*id, 0),
                });
                Ok(Outcome::LeaseRenewed(renewed.collect()))
            }
            Command::LeaseExpire { ids, clock } => {
                self.clock = self.clock.max(*clock);
                self.expire(ids, *clock);
                Ok(Outcome::Done)
            }
            Command::LeaseClock { clock } => {
                self.clock = self.clock.max(*clock);
                Ok(Outcome::Done)
            }
            Command::Users(change) => {
                self.auth.change(change).map_err(Error::Users)?;
                Ok(Outcome::Done)
            }
            // A simulated cluster has one cell, and `Checked` is never nested.
            Command::Checked { .. }
            | Command::Cells(_)
            | Command::TwoPhase(_)
            | Command::Znodes(_)
            | Command::Version(_)
            | Command::Alarm { .. }
            | Command::MemberSet(_)
            | Command::MemberRemove(_)
            | Command::MemberUpdate(_) => Ok(Outcome::Done),
        }
    }

    /// Deletes each expired lease's keys in a separate revision.
    fn expire(&mut self, ids: &[i64], clock: u64) {
        for id in ids {
            if self.leases.get(id).is_some_and(|l| l.expiry <= clock) {
                self.leases.remove(id);
                self.expired.push(*id);
                let mut events = Vec::new();
                self.drop_keys_of(*id, &mut events);
                self.publish(events);
            }
        }
    }

    fn drop_keys_of(&mut self, lease: i64, events: &mut Vec<Event>) {
        let now = self.revision;
        let is_attached = |k: &&Bytes| self.get(k, now).is_some_and(|kv| kv.lease == lease);
        let keys: BTreeSet<Bytes> = self.keys.keys().filter(is_attached).cloned().collect();
        for key in keys {
            self.remove(&key, events);
        }
    }

    /// Returns the current key-value pair, including the running command's writes.
    fn current(&self, key: &[u8]) -> Option<&KeyValue> {
        self.get(key, i64::MAX)
    }

    fn check_put(&self, req: &PutRequest) -> Result<(), Error> {
        if req.lease != 0 && !self.leases.contains_key(&req.lease) {
            return Err(Error::LeaseNotFound);
        }
        if (req.ignore_value || req.ignore_lease) && self.current(&req.key).is_none() {
            return Err(Error::KeyNotFound);
        }
        Ok(())
    }

    fn put(&mut self, req: &PutRequest, events: &mut Vec<Event>) -> Option<KeyValue> {
        let next = self.revision + 1;
        let old = self.current(&req.key).cloned();
        let kv = KeyValue {
            key: req.key.clone(),
            create_revision: old.as_ref().map_or(next, |o| o.create_revision),
            mod_revision: next,
            version: old.as_ref().map_or(1, |o| o.version + 1),
            value: match &old {
                Some(o) if req.ignore_value => o.value.clone(),
                _ => req.value.clone(),
            },
            lease: match &old {
                Some(o) if req.ignore_lease => o.lease,
                _ => req.lease,
            },
        };
        self.keys.entry(req.key.clone()).or_default().push((next, Some(kv.clone())));
        events.push(Event { deleted: false, kv, prev: None });
        old.filter(|_| req.prev_kv)
    }

    fn remove(&mut self, key: &Bytes, events: &mut Vec<Event>) -> Option<KeyValue> {
        let next = self.revision + 1;
        let old = self.current(key).cloned()?;
        self.keys.entry(key.clone()).or_default().push((next, None));
        let kv = KeyValue { key: key.clone(), mod_revision: next, ..KeyValue::default() };
        events.push(Event { deleted: true, kv, prev: None });
        Some(old)
    }

    fn delete(&mut self, req: &DeleteRequest, events: &mut Vec<Event>) -> (i64, Vec<KeyValue>) {
        let existing =
            |(key, versions): (&Bytes, &Versions)| as_of(versions, i64::MAX).map(|_| key.clone());
        let keys: Vec<Bytes> =
            self.keys.range::<[u8], _>(bounds(&req.range)).filter_map(existing).collect();
        let removed: Vec<_> = keys.iter().filter_map(|k| self.remove(k, events)).collect();
        (removed.len() as i64, if req.prev_kv { removed } else { Vec::new() })
    }

    fn evaluate_compare(&self, c: &Compare) -> bool {
        let pairs = self.range(&c.range, i64::MAX);
        if pairs.is_empty() {
            return !matches!(c.target, CompareTarget::Value(_))
                && compare(c, &KeyValue::default());
        }
        pairs.iter().all(|kv| compare(c, kv))
    }

    /// Runs a transaction. In the simulated clients' nested transactions, no condition depends on
    /// an earlier write of the same transaction.
    fn txn(&mut self, txn: &TxnRequest, events: &mut Vec<Event>) -> Result<TxnResult, Error> {
        let succeeded = txn.compare.iter().all(|c| self.evaluate_compare(c));
        let ops = if succeeded { &txn.success } else { &txn.failure };
        for op in ops {
            if let Op::Put(req) = op {
                self.check_put(req)?;
            }
        }
        let mut responses = Vec::new();
        for op in ops {
            responses.push(match op {
                Op::Put(req) => OpResult::Put(self.put(req, events)),
                Op::Delete(req) => {
                    let (n, prevs) = self.delete(req, events);
                    OpResult::Delete(n, prevs)
                }
                Op::Range(RangeRequest { range, limit, keys_only, .. }) => {
                    let mut kvs = self.range(range, i64::MAX);
                    let count = kvs.len() as i64;
                    let more = *limit > 0 && count > *limit;
                    if more {
                        kvs.truncate(*limit as usize);
                    }
                    if *keys_only {
                        kvs.iter_mut().for_each(|kv| kv.value.clear());
                    }
                    OpResult::Range(RangeResult { kvs, more, count })
                }
                Op::Txn(inner) => OpResult::Txn(self.txn(inner, events)?),
            });
        }
        Ok(TxnResult { succeeded, responses })
    }
}

fn compare(c: &Compare, kv: &KeyValue) -> bool {
    let order = match &c.target {
        CompareTarget::Version(v) => kv.version.cmp(v),
        CompareTarget::Create(v) => kv.create_revision.cmp(v),
        CompareTarget::Mod(v) => kv.mod_revision.cmp(v),
        CompareTarget::Lease(v) => kv.lease.cmp(v),
        CompareTarget::Value(v) => kv.value.cmp(v),
    };
    match c.result {
        CompareResult::Equal => order.is_eq(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
        CompareResult::NotEqual => order.is_ne(),
    }
}
