//! The scheduler's I/O layer: feeds snapshots to the model and commits its decisions.

pub(crate) mod custom_metrics;
pub(crate) mod leader;
mod standbys;
