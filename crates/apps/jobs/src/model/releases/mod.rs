//! Releases of whole applications.
//!
//! A [`Release`] is an immutable record of what an application is to run. The application's
//! [`Target`] says how far the cluster has come with the newest one. [`submit`] turns a request into
//! writes, and [`advance`] computes the leader's next write.
//!
//! **Invariants**
//! - Every change of a service's description is a release, and a service without an application is an
//!   application of one.
//! - Every write is conditional on the target. A step writes its job and its own progress in one
//!   transaction, so a new leader repeats no step, and a superseded release takes none.
//! - The submitter's rights are checked for the whole release, before anything is stored.
//! - A release does not overwrite what someone has done to a job or a route since it was submitted.
//! - A secret's file keeps its value until the release that changes it has succeeded.
//! - A rollback brings back no secret or password that a successful change has replaced.
//! - A service that a release leaves unchanged need only serve.
//! - A release converts its databases before its other steps, and none once it has ended.
//! - Siblings restart in turn.
//! - A release that breaks a probe, or adds a route that does not work, fails.
//! - A deployment repeats a migration whose data has been replaced since it ran.
//! - A rollback runs nothing that runs to completion, and lifts no restriction of a route.

mod advance;
mod closure;
mod deployment;
mod destination;
mod environments;
mod expiry;
mod finish;
mod migrations;
mod monitoring;
mod operations;
mod overwrites;
mod plan;
mod points;
mod ports;
mod probes;
mod reruns;
mod rollback;
mod room;
mod route_plan;
mod routes;
mod service_rollback;
mod sharing;
mod submit;
mod turns;
mod update;
pub mod upgrades;
pub mod verdict;

use synod_jobs_records::releases::{
    access, archive, closed_ports, data_return, first_start, passwords, progress, record, request,
    secrets, standing, status,
};

pub use access::{RouteNote, compare_options};
pub use advance::{Advance, abandon, advance, forget_lone_service};
pub use archive::release_key;
pub use archive::{Archive, forget_releases, source_key};
pub use closed_ports::{keep_ports_closed, opened_ports, withheld_ports};
pub use data_return::{DataReturn, ReturnPlan, Returned};
pub use expiry::{EXPIRY_STEP_MAX_MS, Expiry, expiry};
pub use finish::Chores;
pub use migrations::awaited_seeder;
pub use points::{
    PointReport, PointSettings, RestorePoint, RestorePoints, has_point, migration_warning,
    point_bytes, point_report, rollback_warning,
};
pub use ports::{BalancerPorts, PortReport, balancer_user};
pub use probes::{ProbeRequest, ProbeResults};
pub use progress::{
    Aftermath, Failure, Progress, completion_progress, rollout_progress, runs_steadily,
};
pub use record::{
    Action, Content, Dependency, FailureAction, Monitoring, Outcome, Release, ReleaseKind, Route,
    RouteOptions, Run, RunKind, RunState, Service, Step, StepState, Target,
};
pub use request::{
    Authority, ClusterAuthority, Deployment, Intent, Plan, PlannedStep, ReleaseRequest, RunId,
    Submission, Unrestricted, Update,
};
pub use secrets::{ReadFile, StoredFile, secret_file, version_directory, version_file};
pub use standing::{ROLLED_FORWARD, ReleaseStanding, ReleaseStandings};
pub use status::{UnfinishedRelease, unfinished_release, unfinished_releases};
pub use submit::submit;
pub use synod_jobs_records::releases::{
    Environment, Goal, WayBack, way_back, way_back_from_failure,
};

use crate::{JobSnapshot, ReadRange};

/// The state of the cluster at one revision.
#[derive(Clone, Copy)]
pub struct Cluster<'a> {
    /// All jobs and targets.
    pub jobs: &'a JobSnapshot,
    /// Reads the keys of releases and routes.
    pub read: ReadRange<'a>,
    pub now_ms: u64,
}
