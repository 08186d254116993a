//! The replicated state machine of a cell: etcd's keyspace with revisions, transactions, leases,
//! compaction and watch history.
//!
//! **Why a crate**: the same commands in the same order produce the same state on every node, on
//! any [`Store`].
//!
//! **Invariants**
//! - [`State::apply`] depends only on the state and the command.
//! - A batch's changes and the applied index reach the store in one atomic [`Store::commit`].
//! - A [`Reader`] sees all of a batch or none of it.
//!
//! **Must not know**: consensus, protobuf, files, clocks. Lease time is a number that the leader
//! stamps into commands ([`Command::LeaseRenew`]).

mod acl;
mod agree;
mod budget;
mod cells;
mod check;
mod command;
mod compact;
#[cfg(any(test, feature = "conformance"))]
pub mod conformance;
mod decide;
mod export;
mod history;
mod hot;
mod import;
mod lease;
mod long;
mod mem;
mod meta;
mod overlay;
mod parts;
mod pmap;
mod read;
mod reader;
mod recent;
mod records;
mod snapshot;
mod state;
mod store;
mod tally;
mod types;
mod users;
mod watch_index;
mod watches;
mod write;
mod znode;
mod znode_import;
mod znode_write;

pub use acl::*;
pub use budget::TXN_READ_BYTES_MAX;
pub use cells::{
    CELL_NAME_MAX, CELLS_MAX, CellInfo, Cells, CellsChange, CellsError, FIRST_CELL, FirstMember,
    Lies,
};
pub use check::{TxnProblem, check_put, check_txn};
pub use command::TXN_DEPTH_MAX;
pub use compact::REVISION_BUMP;
pub use export::Write;
pub use history::{HashKv, History};
pub use import::Import;
pub use lease::LEASE_TTL_MAX;
pub use mem::{MemStore, MemView, Rot};
pub use parts::{Decision, PREPARED_MAX, Part, PartOutcome, PartStep, Parts, TxnId};
pub use reader::{LeaseInfo, Published, Reader};
pub use recent::{Recent, Since};
pub use snapshot::{
    SnapshotCursor, SnapshotError, SnapshotHead, SnapshotReader, SnapshotWriter, StagedPairs,
};
pub use state::{State, StateLimits};
pub use store::{
    Backlog, Batch, Item, Pairs, Read, Space, Steps, Store, StoreError, StoreSize, Syncer, View,
};
pub use tally::{Count, Counted};
pub use types::*;
pub use users::{Grant, ROOT, Right, User, Users, UsersChange, UsersError};
pub use watch_index::WatchIndex;
pub use watches::{Follower, Sink, WatchKey, Watches};
pub use znode::*;
pub use znode_import::znode_pairs;
