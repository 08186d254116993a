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
//! **Must not know**: consensus, protobuf, files, clocks. Lease time is a number that the leader
//! stamps into commands ([`Command::LeaseRenew`]).

mod watch;
mod storage;
mod kv;
mod twophase;
mod znode;
mod cells;
mod command;
#[cfg(any(test, feature = "conformance"))]
pub mod conformance;
mod export;
mod import;
mod lease;
mod meta;
mod reader;
mod snapshot;
mod state;
mod types;
mod auth;

pub use znode::acl::*;
pub use kv::read_budget::TXN_READ_BYTES_MAX;
pub use cells::{
    CELL_NAME_MAX, CELLS_MAX, CellInfo, CellDirectory, CellsChange, CellsError, FIRST_CELL, InitialMember,
    RangeLocation,
};
pub use kv::validate::{InvalidTxn, check_put, check_txn};
pub use command::TXN_DEPTH_MAX;
pub use kv::compaction::REVISION_BUMP;
pub use export::ExportedWrite;
pub use kv::history::{HashKv, HistoryPage};
pub use import::StateImporter;
pub use lease::LEASE_TTL_MAX;
pub use storage::memory::{MemStore, MemView, BitRot};
pub use twophase::prepared::{TxnDecision, PREPARED_MAX, TxnPart, TwoPhaseOutcome, TwoPhaseStep, PreparedTxns, TxnId};
pub use reader::{LeaseInfo, PublishedState, StateReader};
pub use watch::recent::{RecentRevisions, RevisionBatch};
pub use snapshot::{
    SnapshotCursor, SnapshotError, SnapshotHeader, SnapshotReader, SnapshotWriter, StagedPairs,
};
pub use state::{StateMachine, StateLimits};
pub use storage::interface::{
    StoreBacklog, StoreBatch, ScanItem, PairIter, StoreRead, Space, TombstoneBudget, Store, StoreError, StoreSize, Syncer, StoreView,
};
pub use kv::key_counts::{KeyCountTask, KeyCountResult};
pub use types::*;
pub use auth::{RangeGrant, ROOT, KeyPermission, User, AuthStore, AuthChange, AuthError};
pub use watch::index::WatchIndex;
pub use watch::dispatcher::{SyncedWatcher, WatchSink, WatchKey, WatchDispatcher};
pub use znode::layout::*;
pub use znode::import::znode_pairs;
