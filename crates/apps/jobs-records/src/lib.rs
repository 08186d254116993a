//! The specs and stored records of jobs, releases and volumes, the messages of the job API, and the rules
//! that admit a change. It is pure.
//!
//! All state lives in keys under `synod/job/`: node offers, jobs, task records, and grants, which
//! assign a task to a node.
//!
//! **Why a crate**: commands read records, and must not be recompiled when the scheduler changes. A rule
//! that only the scheduler, operations and commands apply belongs in `synod-jobs-rules`.
//!
//! **Where to look**
//! - `spec/`, `state/`: what a user asks for, and what the cluster stores. `state/snapshot.rs` holds all of it
//!   at one revision, and `state/change.rs` turns a user's change into a write.
//! - `api.rs`: the messages of the job API. `api/methods.rs` declares its methods.
//! - `previous.rs`: the formats of the previous version, which no other module knows.
//! - `status/`: reports. `scheduling/` explains why tasks wait, and `scheduling/usage.rs` measures memory.
//! - `services/`: versions, and the health of instances. `periodic/` has the schedules.
//! - `releases/`: the records of releases, and their progress. `history/` stores who changed what.
//! - `volumes/`: the records of volumes, standbys, stored operations and trials.
//!
//! **Must not know**: the scheduler's rounds, how a release advances, the job client, how a task runs.

pub mod api;
mod event_log;
pub mod history;
pub mod periodic;
pub mod permission_keys;
pub mod previous;
pub mod releases;
pub mod scheduling;
pub mod services;
pub mod spec;
pub mod state;
pub mod status;
pub mod volumes;

pub use periodic::calendar::ZoneRules;
pub use periodic::schedule::{
    MissedRuns, Overlap, Schedule, ScheduleState, ScheduleStatus, SkipReason,
};
pub use scheduling::drain::Drain;
pub use scheduling::dry_run::DryRun;
pub use scheduling::mass_loss::ReplacementDelay;
pub use services::autoscale::{BalancerLoad, DEFAULT_TARGET_REQUESTS, ScalingPolicy};
pub use services::autoscale_latency::Latency;
pub use services::canary::RequestCounts;
pub use services::caution::Caution;
pub use services::custom_metric::{CustomMetric, QUEUE_METRIC, RedisQueue};
pub use services::release::ReleaseStep;
pub use services::versions::{Origin, Rollout, RolloutFailure, ServiceVersion};
pub use spec::application::{Amounts, Application, QuotaKind};
pub use spec::features::TRIAL_VARIABLE;
pub use spec::hooks::Hook;
pub use spec::host::HOST_NETWORK;
pub use spec::isolation::{BALANCER_PORT, CommandCheck, Isolation, NetworkMembership, RELAY_PORT};
pub use spec::job::{ExtraResources, GANG_MAX, Job, JobConstraint, Port, TASKS_MAX};
pub use spec::lifecycle::{CheckSettings, StopSettings};
pub use spec::locality::{DataLocality, S3_URL_VARIABLE};
pub use spec::ownership::{
    DEFAULT_APPLICATION, is_named_after, lone_application, lone_service, owner_of_releases,
    qualified_name,
};
pub use spec::remedies::Fault;
pub use spec::replication::{PrimaryCheck, etcd_prefix};
pub use spec::resolver::Resolver;
pub use spec::units;
pub use spec::volume_mount::VolumeMount;
pub use state::backoff::{FailedRun, RestartBackoff};
pub use state::change::{JobChange, JobWrite};
pub use state::error::JobError;
pub use state::event::{JobEvent, ScalingSignal};
pub use state::keys::label as volume_label;
pub use state::node_state::{NodeRecord, NodeState, NodeStatus, NodeUpkeep};
pub use state::records::{
    Attempt, ExtraAllocation, Grant, JobRecord, LicencePool, NodeOffer, Preemptor, RunEnd,
    StopReason, TaskRecord, TaskState,
};
pub use state::scope::{Entries, Obstacles, PAGE_JOBS_MAX, ReadRange, Scope, Visibility};
pub use state::snapshot::{JobSnapshot, Stored};
pub use status::releases::{Release, last_change};
pub use status::report::{ClusterReport, JobReport, NodeReport, QueueReport};
pub use synod_call_parser::{AttemptKind, Attempts, Hold, HoldKind, StatementCalls};
pub use synod_jobs_placement::{
    Gpu, GpuAllocation, GpuRequest, NAME_MAX, Preferences, QueueShare, Strategy,
};
pub use synod_oci::{Digest, ImageReference, PinnedImage};
pub use volumes::databases::{AUTOMATIC_DUMP_VARIABLE, Database};
pub use volumes::load::{DUMP_VARIABLE, PendingLoad};
pub use volumes::orphans::VolumeId;
pub use volumes::patroni::ApplicationKeys;
pub use volumes::placement::{VolumeKey, VolumeRecord};
pub use volumes::replicas::{Reseed, SeedSource};
pub use volumes::status::{VOLUME_COPIES_KEY, VolumeCopies, VolumeSize};
pub use volumes::switch::VolumeSwitch;
pub use volumes::wal_archive::WAL_ARCHIVE_SCRIPT;
