//! Concurrent read access to the state as of the last commit.
//!
//! **Invariants**: a [`PublishedState`] is immutable, and a [`StateReader`] returns the latest one
//! atomically.

use crate::auth::AuthStore;
use crate::cells::CellDirectory;
use crate::kv::key_counts::KeyCountIndex;
use crate::kv::read::ReadContext;
use crate::storage::interface::{Space, StoreError, StoreView};
use crate::storage::records::{self, LeaseTimes};
use crate::twophase::prepared::PreparedTxns;
use crate::types::*;
use crate::version::ClusterVersion;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError, RwLock};
use synod_base::NodeId;

/// The current state of a lease.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaseInfo {
    pub id: i64,
    /// Granted time to live, seconds.
    pub granted_ttl: i64,
    /// The expiry, in milliseconds of the lease clock.
    pub expiry_clock: u64,
    /// The attached keys, in order.
    pub keys: Vec<bytes::Bytes>,
}

/// The state as of one commit.
pub struct PublishedState<V> {
    pub(crate) view: V,
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    pub(crate) swept: i64,
    pub(crate) applied: u64,
    pub(crate) applied_term: u64,
    pub(crate) lease_clock: u64,
    pub(crate) cluster_version: ClusterVersion,
    pub(crate) logical_size: u64,
    pub(crate) reclaimable_size: u64,
    pub(crate) members: Arc<BTreeMap<NodeId, MemberInfo>>,
    pub(crate) alarms: Arc<BTreeSet<(NodeId, AlarmKind)>>,
    pub(crate) users: Arc<AuthStore>,
    pub(crate) cells: Arc<CellDirectory>,
    pub(crate) prepared_txns: Arc<PreparedTxns>,
    pub(crate) counts: OpCounts,
    pub(crate) lease_count: usize,
    pub(crate) key_counts: Option<KeyCountIndex>,
}

impl<V> PublishedState<V> {
    /// Returns the counts of operations applied since the state was opened.
    pub fn counts(&self) -> OpCounts {
        self.counts
    }

    /// Returns the store's revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the compacted revision, or 0 before the first compaction.
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// Returns the latest compacted revision whose sweep has finished.
    pub fn swept(&self) -> i64 {
        self.swept
    }

    /// Returns the index of the last applied command.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns the term (ballot, epoch) of the last applied command.
    pub fn applied_term(&self) -> u64 {
        self.applied_term
    }

    /// Returns the lease clock in milliseconds.
    pub fn lease_clock(&self) -> u64 {
        self.lease_clock
    }

    /// Returns the cluster's version, if this is the first cell.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.cluster_version
    }

    /// Returns the logical bytes that a compaction at the current revision would free.
    pub fn reclaimable_size(&self) -> u64 {
        self.reclaimable_size
    }

    /// See `StateMachine::logical_size`.
    pub fn logical_size(&self) -> u64 {
        self.logical_size
    }

    /// Returns the number of keys, once they have been counted.
    pub fn key_count(&self) -> Option<u64> {
        self.key_counts.as_ref().map(KeyCountIndex::len)
    }

    pub fn members(&self) -> &Arc<BTreeMap<NodeId, MemberInfo>> {
        &self.members
    }

    /// Marks an internal command, which needs no user's permission, as authorized.
    pub fn authorize_internal(&self, command: Command) -> Command {
        if self.users.enabled {
            Command::Checked { revision: self.users.revision, command: Box::new(command) }
        } else {
            command
        }
    }

    /// Returns the users and roles.
    pub fn users(&self) -> &Arc<AuthStore> {
        &self.users
    }

    /// Returns the cell directory.
    pub fn cells(&self) -> &Arc<CellDirectory> {
        &self.cells
    }

    /// Returns the prepared cross-cell transactions.
    pub fn prepared_txns(&self) -> &Arc<PreparedTxns> {
        &self.prepared_txns
    }

    /// Returns the active alarms.
    pub fn alarms(&self) -> &Arc<BTreeSet<(NodeId, AlarmKind)>> {
        &self.alarms
    }
}

impl<V: StoreView> PublishedState<V> {
    pub(crate) fn read_context(&self) -> ReadContext<'_, V> {
        let revision = self.revision;
        let compacted = self.compacted;
        ReadContext { view: &self.view, revision, compacted, key_counts: self.key_counts.as_ref() }
    }

    /// Executes a range request.
    pub fn range(&self, req: &RangeRequest) -> Result<Result<RangeResult, Error>, StoreError> {
        self.read_context().range(req)
    }

    /// Executes a range request only if it is cheap: one key, or at most `max_pairs` current pairs and
    /// about `max_bytes` of values.
    pub fn range_if_cheap(
        &self,
        req: &RangeRequest,
        max_pairs: usize,
        max_bytes: usize,
    ) -> Result<Option<Result<RangeResult, Error>>, StoreError> {
        self.read_context().range_if_cheap(req, max_pairs, max_bytes)
    }

    /// Returns up to `max_pairs` pairs from the start of a range, stopping once their values reach
    /// `max_bytes`. The rest is not counted, so a page of a large range is cheap.
    pub fn page(
        &self,
        range: &KeyRange,
        max_pairs: usize,
        max_bytes: usize,
    ) -> Result<Vec<KeyValue>, StoreError> {
        let Some((from, to)) = records::bounds(range) else {
            return Ok(self
                .read_context()
                .live(&range.key)?
                .map(|live| live.kv)
                .into_iter()
                .collect());
        };
        let mut page = Vec::new();
        let mut bytes = 0;
        if to.is_some_and(|to| to <= from) {
            return Ok(page);
        }
        for pair in self.read_context().pairs(from, to, self.revision).take(max_pairs) {
            let pair = pair?;
            bytes += pair.value.len();
            page.push(pair);
            if bytes >= max_bytes {
                break;
            }
        }
        Ok(page)
    }

    /// Returns the number of leases.
    pub fn lease_count(&self) -> usize {
        self.lease_count
    }

    /// Returns the IDs of all leases.
    pub fn leases(&self) -> Result<Vec<i64>, StoreError> {
        let leases = self.view.scan(Space::Leases, &[], None, false);
        leases.map(|item| records::parse_lease_id(&item?.0)).collect()
    }

    /// Returns a lease's granted TTL in seconds and its expiry on the lease clock.
    pub fn lease_times(&self, id: i64) -> Result<Option<(i64, u64)>, StoreError> {
        let record = self.view.get(Space::Leases, &records::lease_key(id))?;
        let times = record.map(LeaseTimes::decode).transpose()?;
        Ok(times.map(|times| (times.ttl, times.expiry)))
    }

    /// Returns a lease with its keys.
    pub fn lease(&self, id: i64) -> Result<Option<LeaseInfo>, StoreError> {
        let Some(record) = self.view.get(Space::Leases, &records::lease_key(id))? else {
            return Ok(None);
        };
        let times = LeaseTimes::decode(record)?;
        let from = records::lease_key(id);
        let to = records::lease_end(id);
        let keys = self.view.scan(Space::LeaseKeys, &from, to.as_ref().map(|t| &t[..]), false);
        Ok(Some(LeaseInfo {
            id,
            granted_ttl: times.ttl,
            expiry_clock: times.expiry,
            keys: keys.map(|item| Ok(item?.0.slice(8..))).collect::<Result<_, StoreError>>()?,
        }))
    }
}

/// A handle to the latest [`PublishedState`]. It is cheap to clone and usable from any thread.
pub struct StateReader<V> {
    newest: Arc<RwLock<Arc<PublishedState<V>>>>,
}

impl<V> Clone for StateReader<V> {
    fn clone(&self) -> StateReader<V> {
        StateReader { newest: Arc::clone(&self.newest) }
    }
}

impl<V> StateReader<V> {
    pub(crate) fn new(first: PublishedState<V>) -> StateReader<V> {
        StateReader { newest: Arc::new(RwLock::new(Arc::new(first))) }
    }

    pub(crate) fn publish(&self, next: PublishedState<V>) {
        // Hold the lock only for the pointer swap, and drop the old state outside it.
        let next = Arc::new(next);
        let old = {
            let mut newest = self.newest.write().unwrap_or_else(PoisonError::into_inner);
            std::mem::replace(&mut *newest, next)
        };
        drop(old);
    }

    /// Returns the state as of the last commit.
    pub fn published(&self) -> Arc<PublishedState<V>> {
        Arc::clone(&self.newest.read().unwrap_or_else(PoisonError::into_inner))
    }
}
