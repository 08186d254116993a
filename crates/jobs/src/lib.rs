//! The job scheduler and the node agents. Placement decisions come from `crates/jobs-placement`.
//!
//! All state lives in keys under [`model::keys::ROOT`]: node offers, jobs, task records, and grants, which
//! assign a task to a node. The leading scheduler issues grants, and each node's agent runs the
//! tasks granted to it.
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
//!   volume's file lock. Nothing but a user's request deletes a volume.
//!
//! **Must not know**: consensus, the keyspace.

pub mod agent;
mod aliases;
pub mod api;
mod client;
mod clock;
mod event_log;
pub mod logs;
pub mod model;
mod node;
mod node_records;
mod scheduler;
mod time_zones;
mod watch;

pub use agent::container::{image_volumes, pin_image};
pub use agent::directory::RELAY_SECRET_PATH;
pub use agent::machine_settings::MachineSettings;
pub use agent::task_usage::{TaskResources, TaskSample, TaskUsage};
#[doc(hidden)]
pub use aliases::*;
pub use client::{ATTEMPTS_MAX, JobClient};
pub use clock::now_ms;
pub use model::autoscale::{BalancerLoad, DEFAULT_TARGET_REQUESTS, ScalingPolicy};
pub use model::autoscale_latency::Latency;
pub use model::backoff::{FailedRun, RestartBackoff};
pub use model::calendar::ZoneRules;
pub use model::canary::RequestCounts;
pub use model::change::{JobChange, JobWrite};
pub use model::custom_metric::CustomMetric;
pub use model::detail::{FinishedRun, JobDetail, TaskDetail};
pub use model::drain::Drain;
pub use model::dry_run::DryRun;
pub use model::error::JobError;
pub use model::event::{JobEvent, ScalingSignal};
pub use model::isolation::{CommandCheck, Isolation, NetworkMembership, RELAY_PORT};
pub use model::keys::label as volume_label;
pub use model::lifecycle::{CheckSettings, StopSettings};
pub use model::locality::{DataLocality, S3_URL_VARIABLE};
pub use model::mass_loss::ReplacementDelay;
pub use model::node_state::{NodeRecord, NodeState, NodeStatus, NodeUpkeep};
pub use model::ownership::{DEFAULT_APPLICATION, is_named_after, qualified_name};
pub use model::records::{
    Attempt, ExtraAllocation, Grant, JobRecord, LicencePool, NodeOffer, RunEnd, StopReason,
    TaskRecord, TaskState,
};
pub use model::release::ReleaseStep;
pub use model::report::{
    ClusterReport, JobReport, JobTotals, NodeReport, QueueReport, ServiceStatus,
};
pub use model::schedule::{
    MissedRuns, Overlap, Schedule, ScheduleState, ScheduleStatus, SkipReason,
};
pub use model::scope::{Entries, Obstacles, PAGE_JOBS_MAX, ReadRange, Scope, Visibility};
pub use model::snapshot::{JobSnapshot, Stored};
pub use model::spec::{ExtraResources, GANG_MAX, Job, JobConstraint, Port, TASKS_MAX};
pub use model::status_json::explanation_json;
pub use model::versions::{Rollout, RolloutFailure, ServiceVersion};
pub use model::volume::{VolumeKey, VolumeRecord};
pub use model::volume_load::{
    DUMP_VARIABLE, DumpAction, DumpTarget, LoadRequest, LoadStep, PendingLoad, RESTORE_VARIABLE,
    VolumeCondition,
};
pub use model::volume_orphans::VolumeId;
pub use model::volume_spec::VolumeMount;
pub use node::{
    AgentStop, DEFAULT_SESSION_TTL_S, NodeSettings, run_node, run_scheduler, session_ttl,
};
pub use synod_jobs_containers::{PinnedImage, Registry};
pub use synod_jobs_placement::{
    Gpu, GpuAllocation, GpuRequest, NAME_MAX, Preferences, QueueShare, Strategy,
};
pub use synod_oci::{Digest, ImageReference};
