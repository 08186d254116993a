//! Atomic transactions across cells: splits a transaction by cell and coordinates its two-phase
//! commit.
//!
//! Every cell except one prepares: it evaluates its comparisons, locks its keys and votes. The
//! lowest-numbered cell, called *home*, then evaluates and applies its own part and records the
//! decision, all in one log entry. That entry is the durable commit point. The other cells then
//! apply their parts and unlock.
//!
//! **Why a crate**: the coordinator ([`TwoPhaseDriver`]) can crash between any two steps. The steps are
//! therefore a pure function of the responses, which `tests/it` runs with random delays and
//! crashes.
//!
//! **Invariants**
//! - A transaction that waits for a lock holds locks only in higher-numbered cells, so there are no
//!   deadlocks.
//! - Only the coordinator asks home to decide, and only once. A leader that finds an orphaned part
//!   queries home for the decision. If there is none, the transaction is permanently aborted.
//!
//! **Where to look**
//! - `split.rs`: splits a transaction into one part for each cell.
//! - `coordinator.rs`: the two phases.
//! - `recovery.rs`: takes over if the coordinator is lost.
//!
//! **Must not know**: clocks, the cells' consensus protocol, protobuf.

mod coordinator;
mod cut;
mod read_only;
mod recovery;
mod split;

pub use coordinator::{CommittedTxn, DriverStep, ProposalResult, TwoPhaseDriver, TxnFailure};
pub use cut::{CellMark, freeze_txn, moving_cell};
pub use read_only::{CellRead, combine_reads, is_consistent};
pub use recovery::{OrphanTracker, finish_command, forget_command, resolve_command};
pub use split::{CELLS_PER_TXN_MAX, SplitError, TxnPlan, split};

/// The metadata key on the error for an etcd `Txn` that spans several cells. A client that sees it
/// can retry with `synod.v1.Transaction`.
pub const CROSS_CELL_HEADER: &str = "synod-cells";
/// The metadata key that routes a call to a specific cell, regardless of its keys.
pub const CELL_HEADER: &str = "synod-cell";
