//! The replicated state machine of a cell: etcd's keyspace with revisions, transactions, leases,
//! compaction and watch history.
//!
//! **Why a crate**: the same commands in the same order produce the same state on every node, on
//! any [`Store`].
//!
//! **Invariants**
//! - [`StateMachine::apply`] depends only on the state and the command.
//! - A batch's changes and the applied index reach the store in one atomic [`Store::commit`].
//! - A [`StateReader`] sees all of a batch or none of it.
//!
//! **Where to look**
//! - `state.rs`: the state machine. `types.rs` has its commands and outcomes.
//! - `kv/`: revisions, transactions and compaction. `lease.rs` has the leases.
//! - `watch/`: the dispatch of events to watches.
//! - `znode/`: ZooKeeper's tree.
//! - `snapshot.rs`: the snapshot format.
//! - `version.rs`: the cluster's version.
//!
//! **Must not know**: consensus, protobuf, files, clocks. Lease time is a number that the leader
//! stamps into commands ([`Command::LeaseRenew`]).

mod auth;
mod cells;
mod command;
#[cfg(any(test, feature = "conformance"))]
pub mod conformance;
mod export;
mod import;
mod kv;
mod lease;
mod meta;
mod reader;
mod snapshot;
mod state;
mod storage;
mod twophase;
mod types;
mod version;
mod watch;
mod znode;

pub use auth::{AuthChange, AuthError, AuthStore, KeyPermission, ROOT, RangeGrant, User};
pub use cells::{
    CELL_NAME_MAX, CELLS_MAX, CellDirectory, CellInfo, CellsChange, CellsError, FIRST_CELL,
    InitialMember, RangeLocation,
};
pub use command::TXN_DEPTH_MAX;
pub use export::ExportedWrite;
pub use import::StateImporter;
pub use kv::compaction::REVISION_BUMP;
pub use kv::events::EventList;
pub use kv::history::{HashKv, HistoryPage};
pub use kv::key_counts::{KeyCountResult, KeyCountTask};
pub use kv::read_budget::TXN_READ_BYTES_MAX;
pub use kv::validate::{InvalidTxn, check_put, check_txn};
pub use lease::LEASE_TTL_MAX;
pub use reader::{LeaseInfo, PublishedState, StateReader};
pub use snapshot::{
    FORMAT_VERSION as SNAPSHOT_FORMAT, SnapshotCursor, SnapshotError, SnapshotHeader,
    SnapshotReader, SnapshotWriter, StagedPairs, live_pair, live_value,
};
pub use state::{StateLimits, StateMachine};
pub use storage::interface::{
    PairIter, ScanItem, Space, Store, StoreBacklog, StoreBatch, StoreError, StoreRead, StoreSize,
    StoreView, Syncer, TombstoneBudget,
};
pub use storage::memory::{BitRot, MemStore, MemView};
pub use twophase::prepared::{
    PREPARED_MAX, PreparedTxns, TwoPhaseOutcome, TwoPhaseStep, TxnDecision, TxnId, TxnPart,
};
pub use types::*;
pub use version::{ClusterVersion, VersionChange};
pub use watch::dispatcher::{SyncedWatcher, WatchDispatcher, WatchKey, WatchSink};
pub use watch::index::WatchIndex;
pub use watch::recent::{RecentRevisions, RevisionBatch};
pub use znode::acl::*;
pub use znode::import::znode_pairs;
pub use znode::layout::*;
