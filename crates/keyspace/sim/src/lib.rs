//! Deterministic simulation of a whole cluster in one thread. One seed drives a simulated network,
//! disk and clock, along with faults, clients and invariant checkers.
//!
//! **Why a crate**: it runs the same cores as the host (`synod-kv-replica`, and below it consensus,
//! the state machine and the journal with its recovery) on simulated machines, and adds a global
//! view that product code must not have.
//!
//! **Invariants**
//! - A run depends only on its [`Scenario`]: the same scenario gives the same run, event by event,
//!   on every machine.
//! - Faults are realistic: unsynced sectors may be lost, torn or reordered, but synced ones may
//!   not; clocks are monotonic.
//! - A checker compares against what was promised (to a client, or by a rule), never against what
//!   the code under test believes.
//!
//! **Where to look**
//! - `run.rs`, `world.rs`: one run, and its event loop.
//! - `faults/`, `clients/`: what happens to the cluster.
//! - `invariants/`, `check/`: the checkers.
//! - `shrink.rs`: reduces a failing run to a smaller one.
//!
//! **Must not know**: real time, files, threads, tokio, protobuf.
//!
//! **Caveats**: the asynchronous API layers (HTTP/2, streams) are not simulated. The state lives in
//! the in-memory store, which a crash rolls back to its last sync.

#[cfg(test)]
mod catch_up;
pub mod check;
mod clients;
mod disk;
mod faults;
mod invariants;
mod machine;
mod multi_cell;
mod network;
mod run;
mod scenario;
mod shrink;
mod trace;
mod world;

pub use multi_cell::{CellsReport, run_multi_cell};
pub use run::{Report, Violation, run, run_traced};
pub use scenario::{Fault, Faults, Scenario};
pub use shrink::shrink;
