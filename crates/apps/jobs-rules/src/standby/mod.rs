//! Standbys: where they are, what they have, and when one takes over.

pub mod failover;
pub mod failover_status;
pub mod recovery;
pub mod status;
pub mod upkeep;
