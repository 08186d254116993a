//! Building blocks shared by the protocols. They contain no consensus logic.
//!
//! **Must not know**: ballots, epochs, quorum rules, or any protocol.

pub mod backlog;
pub mod codec;
pub mod failure_detector;
pub mod history;
pub mod log;
pub mod progress;
pub mod reads;
pub mod recover;
pub mod snapshot_throttle;
pub mod tally;
pub mod writes;
