//! Jobs: their specs and records, the decisions about them, and a client. `synod-jobs-agent` runs
//! them, and placement decisions come from `synod-jobs-placement`.
//!
//! All state lives in keys under [`model::keys::ROOT`]: node offers, jobs, task records, and grants, which
//! assign a task to a node.
//!
//! **Must not know**: consensus, the keyspace, how a task runs.

mod aliases;
pub mod api;
mod client;
mod clock;
mod event_log;
pub mod exec;
mod images;
pub mod logs;
pub mod model;
mod node_records;
pub mod permission_keys;
mod time_zones;
mod watch;

#[doc(hidden)]
pub use aliases::*;
pub use client::{ATTEMPTS_MAX, JobClient};
pub use clock::now_ms;
pub use images::{image_volumes, pin_image};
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
pub use synod_jobs_containers::{PinnedImage, Registry};
pub use synod_jobs_placement::{
    Gpu, GpuAllocation, GpuRequest, NAME_MAX, Preferences, QueueShare, Strategy,
};
pub use synod_oci::{Digest, ImageReference};
