//! The storage interface: an ordered map with several key spaces, atomic batches, pinned views, and
//! a staging area for snapshots.
//!
//! **Invariants of an implementation** (`conformance` checks them)
//! - A batch is atomic, both for views and across a crash.
//! - A view is unaffected by later commits.
//! - After a crash, the store holds the state as of some commit at or after the last completed
//!   sync, without gaps (prefix consistency).
//! - Staged content replaces the current content atomically and durably.

use bytes::Bytes;
use std::cell::Cell;
use std::fmt;

/// The key spaces of the state. Numbers are part of the formats on disk.
#[repr(u8)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Space {
    /// Metadata, such as the applied index, revision and members.
    Meta = 0,
    /// User key to its live pair.
    Latest = 1,
    /// (revision, sub-revision) to the event, for watchers that read history.
    History = 2,
    /// (user key, revision descending) to the superseding revision, for reads at past revisions.
    Versions = 3,
    /// Lease ID to its TTL and expiry.
    Leases = 4,
    /// (lease id, user key): the keys bound to a lease.
    LeaseKeys = 5,
}

impl Space {
    /// All spaces, in numeric order.
    pub const ALL: [Space; 6] = [
        Space::Meta,
        Space::Latest,
        Space::History,
        Space::Versions,
        Space::Leases,
        Space::LeaseKeys,
    ];

    /// Returns the space with this number.
    pub fn from_u8(number: u8) -> Option<Space> {
        Space::ALL.get(usize::from(number)).copied()
    }
}

/// A storage failure or data corruption. The in-memory state must be discarded and reopened from
/// disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreError {
    /// The operation, its location and the cause of the failure.
    pub message: String,
    /// Advice for the operator.
    pub remedy: &'static str,
}

const CORRUPTION_REMEDY: &str = "this member's data is damaged or was written by a newer version: start it \
                       with --rebuild to fetch everything from its peers, or restore a snapshot";

impl StoreError {
    /// Creates an error for corrupt or unrecognized data.
    pub fn corrupt(message: impl Into<String>) -> StoreError {
        StoreError { message: message.into(), remedy: CORRUPTION_REMEDY }
    }

    /// Returns whether the error reports corrupt or unrecognized data.
    pub fn is_corruption(&self) -> bool {
        self.remedy == CORRUPTION_REMEDY
    }

    /// Creates an error for a failure of the disk or storage library.
    pub fn io(message: impl Into<String>) -> StoreError {
        StoreError {
            message: message.into(),
            remedy: "check the disk's health, free space and permissions, then restart",
        }
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "state store: {} ({})", self.message, self.remedy)
    }
}

impl std::error::Error for StoreError {}

impl From<synod_base::codec::DecodeError> for StoreError {
    fn from(m: synod_base::codec::DecodeError) -> StoreError {
        StoreError::corrupt(format!("a record cannot be read: {m}"))
    }
}

/// A key and its value, or a read error.
pub type ScanItem = Result<(Bytes, Bytes), StoreError>;

/// An iterator over pairs in the requested order.
pub type PairIter<'a> = Box<dyn Iterator<Item = ScanItem> + 'a>;

/// Maximum tombstones that a latency-sensitive thread may skip.
pub(crate) const SKIPPED_TOMBSTONES_MAX: usize = 10_000;

/// A budget of tombstones that a latency-sensitive scan may skip. A store retains tombstones for a
/// while, so after a large deletion the next live pair may be a million entries away.
#[derive(Debug)]
pub struct TombstoneBudget(Cell<usize>);

impl TombstoneBudget {
    /// Creates a budget of `max` tombstones.
    pub fn new(max: usize) -> TombstoneBudget {
        TombstoneBudget(Cell::new(max))
    }

    /// Charges one tombstone. Returns `false` if the budget is exhausted.
    pub fn charge(&self) -> bool {
        let left = self.0.get();
        self.0.set(left.saturating_sub(1));
        left > 0
    }

    /// Returns whether budget remains, which means that no scan was cut short.
    pub fn has_remaining(&self) -> bool {
        self.0.get() > 0
    }
}

/// Read access to an ordered map with key spaces.
pub trait StoreRead {
    /// Returns the value of a key.
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Iterates from `from` (inclusive) to `to` (exclusive, or the end of the space for `None`),
    /// backwards if `reverse`. The scan ends early if `budget` runs out. A store without tombstones
    /// may ignore `budget`.
    fn pairs<'a>(
        &'a self,
        space: Space,
        from: &[u8],
        to: Option<&[u8]>,
        reverse: bool,
        budget: Option<&'a TombstoneBudget>,
    ) -> PairIter<'a>;

    /// Like [`StoreRead::pairs`], without a tombstone budget.
    fn scan<'a>(
        &'a self,
        space: Space,
        from: &[u8],
        to: Option<&[u8]>,
        reverse: bool,
    ) -> PairIter<'a> {
        self.pairs(space, from, to, reverse, None)
    }

    /// Counts the keys in a range.
    fn count(&self, space: Space, from: &[u8], to: Option<&[u8]>) -> Result<u64, StoreError> {
        let mut n = 0;
        for item in self.scan(space, from, to, false) {
            item?;
            n += 1;
        }
        Ok(n)
    }
}

/// A view whose scans share one tombstone budget.
pub(crate) struct BudgetedView<'v, V> {
    pub(crate) view: &'v V,
    pub(crate) budget: &'v TombstoneBudget,
}

impl<V: StoreRead> StoreRead for BudgetedView<'_, V> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.view.get(space, key)
    }

    fn pairs<'a>(
        &'a self,
        space: Space,
        from: &[u8],
        to: Option<&[u8]>,
        reverse: bool,
        budget: Option<&'a TombstoneBudget>,
    ) -> PairIter<'a> {
        self.view.pairs(space, from, to, reverse, budget.or(Some(self.budget)))
    }
}

/// A pinned state of a store: cheap to clone, readable from any thread.
pub trait StoreView: StoreRead + Clone + Send + Sync + 'static {}

impl<T: StoreRead + Clone + Send + Sync + 'static> StoreView for T {}

/// Changes that take effect together. No key occurs twice.
#[derive(Clone, Default, Debug)]
pub struct StoreBatch {
    /// The writes. A value of `None` removes the key.
    pub ops: Vec<(Space, Bytes, Option<Bytes>)>,
}

impl StoreBatch {
    /// Sets a key.
    pub fn put(&mut self, space: Space, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.ops.push((space, key.into(), Some(value.into())));
    }

    /// Removes a key, if it exists.
    pub fn remove(&mut self, space: Space, key: impl Into<Bytes>) {
        self.ops.push((space, key.into(), None));
    }
}

/// A store's resource use.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct StoreSize {
    /// Bytes in files (0 for a store in memory).
    pub on_disk: u64,
    /// Bytes in buffers and caches, as far as the store knows.
    pub in_memory: u64,
    /// Pending background maintenance.
    pub backlog: StoreBacklog,
}

/// A store's pending background maintenance.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct StoreBacklog {
    /// Sorted runs that wait to be merged.
    pub runs: u64,
    /// Full buffers that wait to be flushed.
    pub buffers: u64,
    /// Total time that commits were throttled, in microseconds.
    pub throttled_us: u64,
}

/// A task that makes durable all commits before its creation. It may run on another thread.
pub type Syncer = Box<dyn FnOnce() -> Result<(), StoreError> + Send>;

/// The storage for one cell's state, with a single writer and concurrent views.
pub trait Store: Send + 'static {
    /// See [`StoreView`].
    type StoreView: StoreView;

    /// Returns a pinned view of the last commit.
    fn view(&self) -> Self::StoreView;

    /// Applies a batch atomically. It need not be durable yet.
    fn commit(&mut self, batch: StoreBatch) -> Result<(), StoreError>;

    /// Like [`Store::commit`], for a batch that is too large to hold in memory. The writes ascend
    /// by space and key, and a value of `None` removes the key. The call may wait for the disk.
    fn commit_sorted(
        &mut self,
        ops: impl Iterator<Item = (Space, Bytes, Option<Bytes>)>,
    ) -> Result<(), StoreError> {
        self.commit(StoreBatch { ops: ops.collect() })
    }

    /// Makes everything committed durable.
    fn sync(&mut self) -> Result<(), StoreError> {
        self.syncer()()
    }

    /// Returns a task that performs [`Store::sync`] concurrently with further commits. Everything
    /// committed before this call is durable once the task succeeds.
    fn syncer(&self) -> Syncer;

    /// Returns the store's resource use.
    fn size(&self) -> StoreSize;

    /// Returns whether background maintenance is behind. Deferrable work should then wait, because
    /// it would stall commits.
    fn is_behind(&self) -> bool {
        false
    }

    /// Starts an empty staging area, dropping an earlier one.
    fn stage_begin(&mut self) -> Result<(), StoreError>;

    /// Adds pairs to the staging area. Fastest in ascending order of space and key.
    fn stage_put(&mut self, pairs: Vec<(Space, Bytes, Bytes)>) -> Result<(), StoreError>;

    /// Replaces the content with the staging area, atomically and durably. Existing views are
    /// unaffected.
    fn stage_swap(&mut self) -> Result<(), StoreError>;

    /// Drops the staging area, if there is one.
    fn stage_abort(&mut self) -> Result<(), StoreError>;
}
