//! Building blocks shared by the protocols. They contain no consensus logic.
//!
//! **Must not know**: ballots, epochs, quorum rules, or any protocol.

pub mod catching_up;
pub mod codec;
pub mod history;
pub mod log;
pub mod poll;
pub mod progress;
pub mod reads;
pub mod recover;
pub mod streams;
pub mod watch;
pub mod writes;
