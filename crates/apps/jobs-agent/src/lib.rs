//! Runs jobs: the loop in which the leading scheduler issues grants, and each node's agent, which
//! starts, supervises and adopts the tasks granted to it.
//!
//! **Why a crate**: the job API needs `synod-jobs`, and must not be recompiled when the agent changes.
//!
//! **Invariants**
//! - A grant expires with its agent's session, and the task stops before that: its shim, a
//!   separate process, kills it at the session's deadline whatever happens to the agent. A
//!   task that lost its grant can thus be rescheduled without ever running twice at once. Only
//!   service instances keep running without a grant, unless the service sets `once`.
//! - Shims outlive their agent, and the next agent takes over the grants that still exist.
//! - Grants are written in one transaction, fenced by the leader lock's sequencer, and only if each
//!   offer and task is unchanged since the scheduler read it.
//! - The transaction that records a task's end also deletes its grant, so resources are freed only
//!   after the task has stopped.
//! - An instance with a volume runs only on that volume's node, and only while it holds the
//!   volume's file lock. Nothing but a user's request deletes a volume, or the source of a move.
//!
//! **Where to look**
//! - `scheduler/`: the loop that commits the decisions of the job model.
//! - `reconciler.rs`: the agent's loop. `task_runner.rs` runs one task, under a shim process that
//!   the manual calls the *keeper* (`shim.rs`). `container.rs` prepares a task with an image.
//! - `registration.rs`: registers tasks as service instances, and checks their health.
//! - `cgroups.rs`, `disk_pressure.rs`, `memory_pressure.rs`: limit tasks.
//! - `exec.rs`, `builtins.rs`, `attached.rs`, `hooks.rs`: run commands in tasks.
//! - `adopt.rs`: adopts tasks after a restart. `shutdown.rs` stops them with the machine, and
//!   `rehearsal.rs` confines them in a rehearsal.
//! - `volumes.rs`: this node's volumes. `volume_transfer.rs` copies them for backups and moves, and
//!   `standby.rs` keeps copies of other nodes' volumes.
//! - `task_runner/fence.rs`: renews the leases of tasks that can fail over.
//! - `task_usage/`: observes the tasks' files, locks and limits for the diagnosis, and surveys their
//!   databases (`surveys.rs`). `sampling.rs` runs the sampler of their threads.
//! - `network/`: the shell around `synod-jobs-network`.
//!
//! **Must not know**: consensus, how the keyspace is stored.

mod adopt;
mod attached;
pub mod builtins;
mod call_shipping;
pub mod cgroups;
mod connections;
mod container;
mod directory;
mod disk_pressure;
mod entrypoint;
mod exec;
mod fingerprint;
mod gateway;
mod health;
mod hooks;
mod isolated;
mod launch;
mod load_gate;
mod machine_settings;
mod main_process;
mod memory_pressure;
mod mirrored;
mod network;
mod node;
mod output_shipping;
mod peers;
mod process_stats;
mod programs;
mod reconciler;
mod registration;
mod rehearsal;
mod restore_points;
pub mod run_as;
mod scheduler;
pub mod shim;
mod shim_handle;
mod shutdown;
mod sqlite;
mod standby;
mod start_queue;
mod task_health;
mod task_runner;
mod task_usage;
mod telemetry;
pub mod trust;
mod upload;
mod visitor_gate;
mod volume_transfer;
mod volumes;
mod wakeups;

pub use connections::Connections;
pub use fingerprint::port_space;
pub use machine_settings::MachineSettings;
pub use node::{
    AgentStop, DEFAULT_SESSION_TTL_S, NodeSettings, WorkGate, run_node, run_scheduler, session_ttl,
};
pub use output_shipping::OutputShipping;
pub use shutdown::stop_unsupervised;
pub use synod_jobs_containers::{exec_in_rootfs, run_checker};
pub use synod_jobs_router::run_holder as keep_network;
pub use synod_jobs_sampler::run_sampler;
pub use task_usage::{
    QueueSample, SamplerStats, TaskResources, TaskSample, TaskStatements, TaskUsage,
};
pub use telemetry::CONTAINER_PREFIX;
