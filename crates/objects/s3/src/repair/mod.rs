//! Background work: repair, scrubbing, garbage collection, expiration and recovery.

pub(crate) mod expiration;
pub(crate) mod gc;
pub(crate) mod integrity;
pub(crate) mod lost_nodes;
pub(crate) mod probe;
pub(crate) mod quarantine;
pub(crate) mod recover;
pub(crate) mod repairer;
pub(crate) mod scrub;
pub(crate) mod status;
pub(crate) mod zones;
