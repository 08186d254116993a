//! Fault scheduling and injection, and the simulated operator.

pub(crate) mod inject;
pub(crate) mod membership;
pub(crate) mod schedule;
pub(crate) mod stale_copy;
