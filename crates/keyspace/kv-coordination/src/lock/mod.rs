//! Lock queues, elections, sequencers and deadlock detection.

pub(crate) mod acquire;
pub(crate) mod claim;
pub(crate) mod deadlock;
pub(crate) mod election;
pub(crate) mod queue;
pub(crate) mod sequencer;
pub(crate) mod token_tracker;
pub(crate) mod txns;
