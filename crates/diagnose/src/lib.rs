//! What is wrong with a cluster, where, why, and what to do: judged from what its nodes tell of
//! themselves and of each other.
//!
//! **Invariants**
//! - A verdict is a function of the signals alone, and needs no quorum: any node can judge.
//! - It names what speaks for it. Where nothing decides, it says so.
//!
//! **Must not know**: sockets, clocks, and which fault a test has made.

mod addresses;
mod blame;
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
