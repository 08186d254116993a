//! Tests of the whole model, on an in-memory keyspace.

mod balance;
mod canary;
pub(crate) mod fake_keyspace;
mod fleet_simulation;
pub(crate) mod incremental;
mod lifecycle;
mod neighbours;
mod node_state;
mod primary;
mod releases;
mod restarts;
pub(crate) mod rollout;
mod sequence;
mod sharing;
mod standby;
mod together;
mod volume;

fn is_short() -> bool {
    std::env::var_os("TEST_SHORT").is_some()
}

/// Returns the number of seeds for a random search, which `TEST_SHORT` halves.
pub(crate) fn seed_count(full: u64) -> u64 {
    if is_short() { full / 2 } else { full }
}
