//! Root cause analysis for a cluster: finds faults, their locations and their remedies from what
//! the nodes report about themselves and each other.
//!
//! **Invariants**
//! - A verdict depends only on the signals and needs no quorum, so any node can compute it.
//! - A verdict lists its evidence, and says so when that is inconclusive.
//!
//! **Must not know**: sockets, clocks, and which fault a test injected.

mod addresses;
mod blame;
mod cause;
mod cells;
mod changes;
mod checks;
mod forgot;
mod heal;
mod history;
mod jobs;
mod judge;
mod links;
mod load;
mod machine;
mod mistakes;
mod proxies;
mod restarts;
mod runs_out;
mod sealing;
mod services;
mod signals;
mod snapshots;
mod zookeeper;

pub use cause::{Cause, ReportedCause};
pub use changes::{Changed, Kind, Timeline};
pub use checks::{Checked, Checks, Turn};
pub use heal::successor;
pub use history::{History, Past, remembered};
pub use judge::{ASKED_TO, Certainty, Diagnosis, Incident, Warning, judge};
pub use proxies::EXPOSED_PROXIES;
pub use runs_out::NO_INODES;
pub use sealing::SealingProblem;
pub use signals::{
    Asks, Cell, Change, End, Failing, Jobs, Mistakes, Node, Peer, Record, Release, Series, Service,
    Signals, SnapshotTransfer, Waits, ZooKeeper,
};
