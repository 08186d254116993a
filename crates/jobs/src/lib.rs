//! The job scheduler and the node agents. Placement decisions come from `crates/schedule`.
//!
//! All state lives in keys under [`keys::ROOT`]: node offers, jobs, task records, and grants, which
//! assign a task to a node. The leading scheduler issues grants, and each node's agent runs the
//! tasks granted to it.
//!
//! **Invariants**
//! - A grant expires with its agent's session, and the task stops before that: its keeper, a
//!   separate shim process, kills it at the session's deadline whatever happens to the agent. A
//!   task that lost its grant can thus be rescheduled without ever running twice at once. Only
//!   service instances keep running without a grant, unless the service sets `once`.
//! - Keepers outlive their agent, and the next agent takes over the grants that still exist.
//! - Grants are written in one transaction, fenced by the leader lock's sequencer, and only if each
//!   offer and task is unchanged since the scheduler read it.
//! - The transaction that records a task's end also deletes its grant, so resources are freed only
//!   after the task has stopped.
//!
//! **Must not know**: consensus, the keyspace.

mod agent;
mod answers;
mod calls;
mod contain;
mod decide;
mod detail;
mod drain;
mod event;
mod fate;
#[cfg(test)]
mod faults;
pub mod groups;
mod job;
pub mod keeper;
mod keeping;
mod keys;
#[cfg(test)]
mod keyspace;
mod latency;
mod left;
mod machine;
mod machine_settings;
mod main_process;
mod measure;
mod near;
mod node;
pub mod output;
mod records;
mod report;
mod restart;
mod rollout;
#[cfg(test)]
mod rollouts;
mod scheduler;
mod serve;
mod size;
pub mod units;
mod view;
mod work;

pub use answers::Answers;
pub use calls::{Forecast, Jobs, Refused};
pub use detail::{Detail, Ended, TaskDetail};
pub use drain::Drain;
pub use event::{Event, SizedBy};
pub use job::{Job, Like, More, Port, TASKS_MAX, TOGETHER_MAX};
pub use latency::Latency;
pub use machine_settings::MachineSettings;
pub use measure::Measure;
pub use near::{Near, S3_URL};
pub use node::{NodeSettings, Stop, run_node};
pub use records::{
    Attempt, End, Grant, JobRecord, Leave, Licences, MoreHeld, Offer, TaskRecord, TaskState,
};
pub use report::{JobReport, Load, NodeReport, QueueReport, Report, ServiceLoad};
pub use restart::Again;
pub use rollout::{Failed, Rollout, Version};
pub use size::{BalancerLoad, REQUESTS, Scaling};
pub use synod_containers::Resolved;
pub use synod_schedule::{Gpu, GpuNeed, GpuPart, NAME_MAX, QueueShare, Strategy, Wishes};
pub use view::{Known, View, now_ms};
