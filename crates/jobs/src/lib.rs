//! The scheduler and the agents that run jobs; decides by `crates/schedule`.
//!
//! Everything is a key below [`keys::ROOT`]: what a node offers, jobs, what became of their
//! tasks, and grants, by which a task has a place. One node's scheduler holds the office and
//! gives out grants; a node's agent runs what it has grants for.
//!
//! **Invariants**
//! - A grant ends with its agent's session, and the work ends before that: its keeper, a
//!   process of its own, kills it at the session's deadline, whatever becomes of the agent. So
//!   a task that has lost its grant can have another one, and never runs twice at once. Only
//!   the instances of a service go on without a grant, unless it runs `once`.
//! - Keepers outlive their agent, and the next one takes over the grants that are still there.
//! - Grants are written in one transaction with the office's sequencer, and only if each offer
//!   and each task is as the scheduler knew it.
//! - What a task became is written in one transaction that takes its grant away: room is free
//!   only when the work has ended.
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
