//! The in-memory lease table and the lease commands.
//!
//! **Invariants**: `by_expiry` holds exactly the (expiry, ID) of every lease in `times`. Time is
//! the lease clock, a monotonic number carried in commands.

use crate::state::StateMachine;
use crate::storage::interface::{Space, Store, StoreError, StoreRead};
use crate::storage::records::{self, LeaseTimes};
use crate::types::{Error, Outcome};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_base::is_planted;

/// The maximum TTL that etcd grants, in seconds.
pub const LEASE_TTL_MAX: i64 = 9_000_000_000;

/// All leases, indexed by ID and by expiry.
#[derive(Default)]
pub(crate) struct LeaseTable {
    times: BTreeMap<i64, LeaseTimes>,
    by_expiry: BTreeSet<(u64, i64)>,
}

impl LeaseTable {
    pub(crate) fn load(view: &impl StoreRead) -> Result<LeaseTable, StoreError> {
        let mut leases = LeaseTable::default();
        for item in view.scan(Space::Leases, &[], None, false) {
            let (key, record) = item?;
            leases.set(records::parse_lease_id(&key)?, LeaseTimes::decode(record)?);
        }
        Ok(leases)
    }

    pub(crate) fn len(&self) -> usize {
        self.times.len()
    }

    pub(crate) fn contains(&self, id: i64) -> bool {
        self.times.contains_key(&id)
    }

    fn set(&mut self, id: i64, times: LeaseTimes) {
        if let Some(old) = self.times.insert(id, times) {
            self.by_expiry.remove(&(old.expiry, id));
        }
        self.by_expiry.insert((times.expiry, id));
    }

    fn remove(&mut self, id: i64) {
        if let Some(old) = self.times.remove(&id) {
            self.by_expiry.remove(&(old.expiry, id));
        }
    }
}

/// Iterates in order over the keys attached to a lease.
pub(crate) fn keys_of_lease<V: StoreRead>(
    view: &V,
    id: i64,
) -> impl Iterator<Item = Result<Bytes, StoreError>> {
    let from = records::lease_key(id);
    let to = records::lease_end(id);
    let attached = view.scan(Space::LeaseKeys, &from, to.as_ref().map(|to| &to[..]), false);
    attached.map(|item| item.map(|(key, _)| key.slice(8..)))
}

impl<S: Store> StateMachine<S> {
    /// Returns at most `max` leases that have expired at `clock`, earliest first.
    pub fn expired_leases(&self, clock: u64, max: usize) -> Vec<i64> {
        let due = self.leases.by_expiry.iter().take_while(|(expiry, _)| *expiry <= clock);
        due.take(max).map(|(_, id)| *id).collect()
    }

    /// Returns the next lease expiry, in milliseconds of the lease clock.
    pub fn next_lease_expiry(&self) -> Option<u64> {
        self.leases.by_expiry.first().map(|(expiry, _)| *expiry)
    }

    pub(crate) fn advance_lease_clock(&mut self, clock: u64) {
        self.meta.lease_clock = self.meta.lease_clock.max(clock);
    }

    /// Starts or restarts a lease's TTL.
    fn start_lease(&mut self, id: i64, ttl: i64) {
        let expiry = self.meta.lease_clock.saturating_add((ttl as u64).saturating_mul(1000));
        let times = LeaseTimes { ttl, expiry };
        self.leases.set(id, times);
        self.writes.put(Space::Leases, records::lease_key(id), times.encode());
    }

    pub(crate) fn lease_grant(&mut self, id: i64, ttl: i64, clock: u64) -> Result<Outcome, Error> {
        if ttl > LEASE_TTL_MAX {
            return Err(Error::LeaseTtlTooLarge);
        }
        if id == 0 {
            return Err(Error::LeaseNotFound); // As etcd says: 0 names no lease.
        }
        if self.leases.contains(id) {
            return Err(Error::LeaseExists);
        }
        self.advance_lease_clock(clock);
        let ttl = ttl.max(self.limits.lease_ttl_min);
        self.start_lease(id, ttl);
        self.counts.leases_granted += 1;
        Ok(Outcome::LeaseGranted(ttl))
    }

    pub(crate) fn lease_renew(&mut self, ids: &[i64], clock: u64) -> Outcome {
        self.advance_lease_clock(clock);
        let renew = |id: &i64| match self.leases.times.get(id).map(|times| times.ttl) {
            Some(ttl) => {
                self.start_lease(*id, ttl);
                self.counts.leases_renewed += 1;
                (*id, ttl)
            }
            None => (*id, 0),
        };
        Outcome::LeaseRenewed(ids.iter().map(renew).collect())
    }

    pub(crate) fn lease_revoke(&mut self, id: i64) -> Result<Result<Outcome, Error>, StoreError> {
        if !self.leases.contains(id) {
            return Ok(Err(Error::LeaseNotFound));
        }
        if self.is_lease_pinned(id)? {
            return Ok(Err(Error::Locked));
        }
        self.end_lease(id)?;
        Ok(Ok(Outcome::Done))
    }

    pub(crate) fn lease_expire(&mut self, ids: &[i64], clock: u64) -> Result<Outcome, StoreError> {
        self.advance_lease_clock(clock);
        for id in ids {
            let expiry = self.leases.times.get(id).map(|times| times.expiry);
            let due = expiry.is_some_and(|expiry| expiry <= clock);
            if due || (expiry.is_some() && is_planted("lease: a renewal does not prevent expiry")) {
                // A lease pinned by a prepared transaction expires after that transaction finishes.
                let is_pinned = self.is_lease_pinned(*id)?;
                if !is_pinned || is_planted("txn: a lease that is needed expires") {
                    self.end_lease(*id)?;
                    self.counts.leases_expired += 1;
                }
            }
        }
        Ok(Outcome::Done)
    }

    /// Returns whether a prepared transaction needs the lease or has locked one of its keys.
    fn is_lease_pinned(&self, id: i64) -> Result<bool, StoreError> {
        if self.prepared_txns.prepared().is_empty() {
            return Ok(false);
        }
        let keys = keys_of_lease(&self.overlay(), id).collect::<Result<Vec<_>, _>>()?;
        Ok(self.prepared_txns.pins_lease(id, &keys))
    }

    /// Ends a lease, deleting its keys in one revision.
    fn end_lease(&mut self, id: i64) -> Result<(), StoreError> {
        if !is_planted("lease: its keys outlive it") {
            self.delete_lease_keys(id)?;
        }
        self.leases.remove(id);
        self.counts.leases_ended += 1;
        self.writes.remove(Space::Leases, records::lease_key(id));
        Ok(())
    }
}
