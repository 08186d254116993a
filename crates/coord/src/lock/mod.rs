//! Lock queues, elections, sequencers and deadlock detection.

pub(crate) mod txns;
pub(crate) mod sequencer;
pub(crate) mod queue;
pub(crate) mod token_tracker;
pub(crate) mod election;
pub(crate) mod deadlock;
pub(crate) mod claim;
pub(crate) mod acquire;

