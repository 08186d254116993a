//! The stored records of releases. See `docs/internals/releases.md`.

use super::Failure;
use super::probes::Verification;
use crate::state::keys;
use crate::state::records::encode;
use crate::state::transaction::Transaction;
use crate::{Caution, Job, JobEvent, JobRecord, Stored};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use synod_facts::{Change, Condition};

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// One version of a whole application. A `Spec` is a [`Job`], or the hash under which that is stored.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct Release<Spec = String> {
    pub number: u64,
    pub kind: ReleaseKind,
    /// `None` in a cluster without users, and for what the cluster has done by itself.
    pub user: Option<String>,
    pub at_ms: u64,
    /// The Git commit of the Compose file.
    pub commit: Option<String>,
    /// The release with which the Compose files are stored.
    pub source: Option<u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub promoted_from: Option<Promotion>,
    pub content: Content<Spec>,
}

impl<Spec> Release<Spec> {
    /// Says how it came about.
    pub fn origin(&self) -> String {
        match &self.promoted_from {
            Some(Promotion { application, release }) => {
                format!("promoted from {application} (release {release})")
            }
            None => self.kind.to_string(),
        }
    }
}

/// The release whose images a deployment takes, as its submitter states.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Promotion {
    pub application: String,
    pub release: u64,
}

/// How a release came about.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum ReleaseKind {
    /// A Compose file, which describes the whole application.
    Deployment,
    /// New specs of these jobs, from flags, a job file or the job API.
    Update(Vec<String>),
    /// A return of one service to its spec in an earlier release, if that is known.
    ServiceRollback { job: String, to: Option<u64> },
    /// A return to a release, or with `None` to the services' previous versions.
    Rollback(Option<u64>),
    /// A change of this job's variables.
    Variables(String),
    /// What was running, after changes that were made without a release.
    Observed,
}

impl std::fmt::Display for ReleaseKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ReleaseKind::Deployment => f.write_str("deployment"),
            ReleaseKind::Update(jobs) => write!(f, "deployment of {}", jobs.join(", ")),
            ReleaseKind::ServiceRollback { job, to: Some(number) } => {
                write!(f, "rollback of {job} to {number}")
            }
            ReleaseKind::ServiceRollback { job, to: None } => write!(f, "rollback of {job}"),
            ReleaseKind::Rollback(Some(number)) => write!(f, "rollback to {number}"),
            ReleaseKind::Rollback(None) => f.write_str("rollback"),
            ReleaseKind::Variables(job) => write!(f, "variables of {job}"),
            ReleaseKind::Observed => f.write_str("found running"),
        }
    }
}

/// What an application runs.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct Content<Spec> {
    /// Each comes after its dependencies.
    pub services: Vec<Service<Spec>>,
    /// By `HOST/PATH`.
    pub routes: BTreeMap<String, Route>,
    /// The version of each secret whose value came with the release, by file.
    pub secrets: BTreeMap<String, i64>,
    /// By job: the variables that belong to the environment, and override the Compose file. Their values
    /// are only in the specs, which are sealed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub own_variables: BTreeMap<String, BTreeSet<String>>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub monitoring: Monitoring,
}

/// What a release tells the monitor. It applies once the release has succeeded, and restarts nothing.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Monitoring {
    /// The rule files and dashboards, by `KIND/NAME`: their texts in a request, and the hashes of
    /// those in a release.
    #[serde(skip_serializing_if = "is_default")]
    pub documents: BTreeMap<String, String>,
    /// By job: a container port that is not published, and may serve metrics.
    #[serde(skip_serializing_if = "is_default")]
    pub ports: BTreeMap<String, u16>,
}

/// A service, a schedule, or a job that runs to completion.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct Service<Spec> {
    pub job: String,
    pub spec: Spec,
    #[serde(default, skip_serializing_if = "is_default")]
    pub depends_on: Vec<Dependency>,
    /// With `None`, it depends on whether the update may migrate data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub failure_action: Option<FailureAction>,
}

impl<Spec> Service<Spec> {
    /// Returns a service without dependencies.
    pub fn new(job: String, spec: Spec) -> Service<Spec> {
        Service { job, spec, depends_on: Vec::new(), failure_action: None }
    }
}

/// The user's choice of what follows the failure of a service's update.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum FailureAction {
    Pause,
    Rollback,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Dependency {
    pub job: String,
    /// Whether it has to be healthy, so that its exit is a failure.
    #[serde(default, skip_serializing_if = "is_default")]
    pub needs_health: bool,
}

/// Where the balancers send the requests for a host.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Route {
    pub service: String,
    /// Whether the balancers obtain a certificate for the host.
    #[serde(default, skip_serializing_if = "is_default")]
    pub certificate: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: RouteOptions,
}

/// The options of a route, by name. Releases only store them for the balancers.
pub type RouteOptions = serde_json::Map<String, serde_json::Value>;

impl<Spec> Default for Content<Spec> {
    fn default() -> Self {
        Content {
            services: Vec::new(),
            routes: BTreeMap::new(),
            secrets: BTreeMap::new(),
            own_variables: BTreeMap::new(),
            monitoring: Monitoring::default(),
        }
    }
}

impl<Spec> Content<Spec> {
    pub fn service(&self, job: &str) -> Option<&Service<Spec>> {
        self.services.iter().find(|service| service.job == job)
    }

    /// Converts each spec.
    pub(super) fn try_map<To, E>(
        &self,
        mut convert: impl FnMut(&Spec) -> Result<To, E>,
    ) -> Result<Content<To>, E> {
        let services =
            self.services.iter().map(|Service { job, spec, depends_on, failure_action }| {
                Ok(Service {
                    job: job.clone(),
                    spec: convert(spec)?,
                    depends_on: depends_on.clone(),
                    failure_action: *failure_action,
                })
            });
        let routes = self.routes.clone();
        let secrets = self.secrets.clone();
        let own_variables = self.own_variables.clone();
        Ok(Content {
            services: services.collect::<Result<_, E>>()?,
            routes,
            secrets,
            own_variables,
            monitoring: self.monitoring.clone(),
        })
    }
}

/// The work that the cluster does for an application, and the outcome of earlier work.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(default)]
pub struct Target {
    /// The progress of the newest release.
    pub release: Option<Run>,
    /// The progress of the last start, stop, restart or removal.
    pub operation: Option<Run>,
    /// The operation before that, and the release before the newest if it has failed. Their clients may
    /// not have seen them end.
    pub last_operation: Option<Run>,
    pub failed: Option<Run>,
    /// The other releases that are kept, newest first.
    pub earlier: Vec<Outcome>,
    /// The jobs that a release has stopped, because they are no part of it, until they are started.
    pub dropped: BTreeSet<String>,
    /// The routes that releases have claimed. No release removes another route.
    pub routes: BTreeMap<String, Route>,
    /// Those that existed before a release named them, and that no rollback removes.
    pub adopted_routes: BTreeSet<String>,
    /// The routes that were removed by hand, and that only a file brings back.
    #[serde(skip_serializing_if = "is_default")]
    pub withdrawn_routes: BTreeSet<String>,
    /// The claims to such routes, until their certificates are due for deletion.
    #[serde(skip_serializing_if = "is_default")]
    pub withdrawn_claims: BTreeMap<String, Route>,
    /// By route and option: the hash of a value that was set or removed by hand.
    #[serde(skip_serializing_if = "is_default")]
    pub manual_options: BTreeMap<String, BTreeMap<String, String>>,
    /// The routes that the newest release has yet to write. `None` stands for all that differ from it.
    #[serde(skip_serializing_if = "is_default")]
    pub route_edits: Option<BTreeMap<String, RouteEdit>>,
    /// The hosts that have lost their last route, and still have a certificate.
    pub retired_hosts: BTreeSet<String>,
    /// By job and variable: the release that has set it without the Compose file.
    pub overrides: BTreeMap<String, BTreeMap<String, u64>>,
    #[serde(skip_serializing_if = "is_default")]
    pub points: super::RestorePoints,
    #[serde(skip_serializing_if = "is_default")]
    pub environment: Option<super::Environment>,
    /// Whether the containers refuse visitors. This ends once all steps of a release have succeeded.
    #[serde(skip_serializing_if = "is_default")]
    pub is_closed: bool,
    /// Whether the archive may have keys that no kept release needs.
    pub needs_sweep: bool,
    /// Set by a restore. The original cluster may have taken further steps.
    pub is_restored: bool,
}

/// How a release has ended.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Outcome {
    pub number: u64,
    pub state: RunState,
    #[serde(default, skip_serializing_if = "is_default")]
    pub error: String,
    /// The services that have exited with 0, and so run to completion.
    #[serde(default, skip_serializing_if = "is_default")]
    pub completed: BTreeSet<String>,
}

/// The steps of a release or an operation.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct Run {
    /// The ID of the request. It is the [`crate::Origin::batch`] of the versions that the run creates.
    pub id: u64,
    pub kind: RunKind,
    pub user: Option<String>,
    pub state: RunState,
    /// Why it has not succeeded, unless a step says so.
    #[serde(default, skip_serializing_if = "is_default")]
    pub error: String,
    /// Whether a failure is still to be followed by a rollback.
    #[serde(default, skip_serializing_if = "is_default")]
    pub undoes_failure: bool,
    /// Until this time, a failed release goes on if its services recover. Unix time, ms.
    #[serde(default, skip_serializing_if = "is_default")]
    pub resumes_until_ms: Option<u64>,
    /// For a rollback: the release that it returns to.
    #[serde(default, skip_serializing_if = "is_default")]
    pub returns_to: Option<u64>,
    /// Whether the submitter is limited to applications.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_confined: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub takes_over: bool,
    /// [`Step::settled`] of the jobs that have a step only in the unfinished releases before it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub carried: BTreeMap<String, Option<String>>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub verification: Verification,
    pub steps: Vec<Step>,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum RunKind {
    /// The release with this number.
    Release(u64),
    Start,
    Stop,
    Restart,
    Removal {
        /// Whether secrets and etcd keys are deleted.
        deletes_data: bool,
        /// The volumes to delete, each with the create revision of its record.
        volumes: Vec<(crate::VolumeKey, i64)>,
    },
}

impl std::fmt::Display for RunKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            RunKind::Release(number) => write!(f, "release {number}"),
            RunKind::Start => f.write_str("the start"),
            RunKind::Stop => f.write_str("the stop"),
            RunKind::Restart => f.write_str("the restart"),
            RunKind::Removal { .. } => f.write_str("the removal"),
        }
    }
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum RunState {
    Running,
    /// All steps are done. Files are being written, which no transaction can guard, so nothing may
    /// replace the run.
    Finishing,
    Succeeded,
    Failed,
    Cancelled,
    Superseded,
}

impl RunState {
    pub fn is_active(self) -> bool {
        matches!(self, RunState::Running | RunState::Finishing)
    }

    pub fn name(self) -> &'static str {
        match self {
            RunState::Running => "running",
            RunState::Finishing => "finishing",
            RunState::Succeeded => "succeeded",
            RunState::Failed => "failed",
            RunState::Cancelled => "cancelled",
            RunState::Superseded => "superseded",
        }
    }
}

/// What a run does to a job.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// The job is not running, and is started.
    Start,
    /// Its spec has changed.
    Update,
    /// It is unchanged but has failed, and is started again.
    Retry,
    /// It is left alone. Its dependents still wait for it.
    Unchanged,
    Restart,
    Stop,
    /// Someone has stopped it. It gets the spec for its next start.
    Replace,
}

impl Action {
    /// Returns the action's name in output.
    pub fn name(self) -> &'static str {
        match self {
            Action::Start => "start",
            Action::Update => "update",
            Action::Retry => "retry",
            Action::Unchanged => "unchanged",
            Action::Restart => "restart",
            Action::Stop => "stop",
            Action::Replace => "update, but stay stopped",
        }
    }
}

/// One job's part in a run.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct Step {
    pub job: String,
    pub action: Action,
    pub state: StepState,
    /// The service's version, once the step has begun.
    #[serde(default, skip_serializing_if = "is_default")]
    pub version: u64,
    /// The hash of the spec. Without one, the job keeps its spec.
    #[serde(default, skip_serializing_if = "is_default")]
    pub spec: Option<String>,
    /// The earlier steps that it waits for, each with whether that has to be healthy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub after: Vec<(usize, bool)>,
    /// The job when the step was planned.
    #[serde(default, skip_serializing_if = "is_default")]
    pub baseline: Option<Baseline>,
    /// The job's fingerprint when the application was last whole, if it was active.
    #[serde(default, skip_serializing_if = "is_default")]
    pub settled: Option<String>,
    /// The number of changed jobs that were ready when the step began.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ready_before: Option<usize>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub policy: FailurePolicy,
    #[serde(default, skip_serializing_if = "is_default")]
    pub upgrade: Option<Box<super::upgrades::UpgradeStep>>,
}

/// How a step treats a service that does not become healthy.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct FailurePolicy {
    #[serde(skip_serializing_if = "is_default")]
    pub action: Option<FailureAction>,
    /// Whether another job may migrate the service's data for the new version.
    #[serde(skip_serializing_if = "is_default")]
    pub follows_migration: bool,
    /// The jobs before whose end the service may be unable to run, each with whether to wait for it
    /// without a limit.
    #[serde(skip_serializing_if = "is_default")]
    pub awaits: BTreeMap<String, bool>,
}

impl FailurePolicy {
    /// Returns the caution of an update, given the one that the service's own data requires.
    pub fn caution(&self, own: Option<Caution>) -> Option<Caution> {
        match self.action {
            Some(FailureAction::Rollback) => None,
            None if !self.follows_migration => own,
            _ => Some(Caution::Keep),
        }
    }
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum StepState {
    Waiting,
    Submitted,
    /// A new service is healthy, but has not stayed so for long enough.
    Healthy,
    Done,
    /// The job has exited with 0.
    Finished,
    /// The job had exited with 0 before, and did not run again.
    Skipped,
    Failed(Failure),
}

impl std::fmt::Display for StepState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            StepState::Waiting => "waits",
            StepState::Submitted => "has begun",
            StepState::Healthy => "is healthy",
            StepState::Done => "is done",
            StepState::Finished => "has finished",
            StepState::Skipped => "had finished before",
            StepState::Failed(failure) => return write!(f, "has failed: {}", failure.reason),
        })
    }
}

impl StepState {
    /// Returns whether dependent steps may begin.
    pub fn is_ready(&self) -> bool {
        !matches!(self, StepState::Waiting | StepState::Submitted | StepState::Failed(_))
    }
}

/// Enough of a job's record to notice that someone else has changed it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Baseline {
    /// The highest version so far. The scheduler's rollback does not change it.
    pub version: u64,
    pub fingerprint: String,
    pub size: (u32, u32),
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_stopped: bool,
}

impl Baseline {
    pub fn of(record: &JobRecord) -> Baseline {
        Baseline {
            version: record.rollout.newest_version(),
            fingerprint: fingerprint(&record.job),
            size: size_of(&record.job),
            is_stopped: record.stopped,
        }
    }
}

/// Returns 128 bits of a SHA-256, in hexadecimal.
pub fn hash(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    crate::Digest::from_sha256(digest.as_ref()).hex()[..32].to_owned()
}

/// Identifies a spec, whatever its size.
pub fn fingerprint(job: &Job) -> String {
    hash(&encode(&Job { count: 0, scaling: None, ..job.to_stored() }))
}

/// Returns the fewest and the most instances that a user has asked for.
pub fn size_of(job: &Job) -> (u32, u32) {
    match &job.scaling {
        Some(scaling) => (scaling.min, scaling.max),
        None if job.every_node => (0, 0),
        None => (job.count, job.count),
    }
}

/// Returns `spec` with the size that it gets when it replaces `live`. The size stays if someone has
/// changed it from `expected`, and so does a count that the scheduler has chosen.
pub fn sized(spec: &Job, live: &Job, expected: (u32, u32)) -> Job {
    match &spec.scaling {
        _ if size_of(live) != expected || spec.every_node => spec.with_size_of(live),
        Some(scaling) => Job { count: scaling.clamp_count(live.count), ..spec.clone() },
        None => spec.clone(),
    }
}

impl Run {
    /// Returns the number of its release, or 0 for an operation.
    pub fn number(&self) -> u64 {
        if let RunKind::Release(number) = self.kind { number } else { 0 }
    }

    /// Returns the ID of the automatic rollback that may follow.
    pub fn undo_id(&self) -> u64 {
        self.id ^ 1
    }

    pub fn to_id(&self) -> super::RunId {
        super::RunId { id: self.id, kind: self.kind.clone() }
    }

    pub fn step(&self, job: &str) -> Option<&Step> {
        self.steps.iter().find(|step| step.job == job)
    }

    /// Returns what each job that may have changed was in the last whole release.
    pub fn settled(&self) -> impl Iterator<Item = (&String, &Option<String>)> {
        self.steps.iter().map(|step| (&step.job, &step.settled)).chain(&self.carried)
    }

    /// Returns the steps that have failed.
    pub fn failures(&self) -> impl Iterator<Item = (&str, &Failure)> {
        self.steps.iter().filter_map(|step| match &step.state {
            StepState::Failed(failure) => Some((&*step.job, failure)),
            _ => None,
        })
    }

    pub fn outcome(&self) -> Outcome {
        let error = self.failures().next().map_or(&self.error, |(_, failure)| &failure.reason);
        let is_completed = |s: &&Step| matches!(s.state, StepState::Finished | StepState::Skipped);
        let completed = self.steps.iter().filter(is_completed).map(|step| step.job.clone());
        let number = self.number();
        let state = self.state;
        Outcome { number, state, error: error.clone(), completed: completed.collect() }
    }

    /// Changes the state, and returns the event that records it.
    pub fn enter(&mut self, application: &str, state: RunState, error: &str) -> JobEvent {
        (self.state, self.error) = (state, error.to_owned());
        let application = application.to_owned();
        let run = self.kind.clone();
        JobEvent::RunChanged { application, run, state, error: self.outcome().error }
    }
}

impl Target {
    /// Returns how each kept release stands, newest first.
    pub fn outcomes(&self) -> impl Iterator<Item = Outcome> {
        self.release.iter().map(Run::outcome).chain(self.earlier.iter().cloned())
    }

    /// Returns the number of the newest release that has succeeded.
    pub fn last_success(&self) -> Option<u64> {
        self.outcomes().find(|one| one.state == RunState::Succeeded).map(|one| one.number)
    }

    /// Returns the release to advise after a failure, unless the failure is that of a rollback to it.
    pub fn advised_release(&self) -> Option<u64> {
        let tried = self.release.as_ref().filter(|run| run.state != RunState::Cancelled);
        self.fallback_release()
            .filter(|number| tried.is_none_or(|run| run.returns_to != Some(*number)))
    }

    /// Returns whether a job has left the application, so that starting the application leaves it out.
    pub fn has_dropped(&self, job: &str) -> bool {
        self.dropped.contains(job)
    }

    /// Returns the runs that the target still has.
    pub fn runs(&self) -> impl Iterator<Item = &Run> {
        self.release.iter().chain(&self.operation).chain(&self.last_operation).chain(&self.failed)
    }

    /// Returns whether the leader has work to do, or has to watch for a failed release's recovery.
    pub fn needs_leader(&self) -> bool {
        self.is_active() || self.release.as_ref().is_some_and(|run| run.resumes_until_ms.is_some())
    }

    /// Returns whether the leader has work to do.
    pub fn is_active(&self) -> bool {
        let undoes = |run: &Run| run.state == RunState::Failed && run.undoes_failure;
        self.needs_sweep
            || self.is_restored
            || self.pending_return().is_some()
            || self
                .release
                .iter()
                .chain(&self.operation)
                .any(|run| run.state.is_active() || undoes(run))
    }
}

/// Starts a transaction that holds only while an application's target is unchanged.
pub fn guarded(application: &str, stored: Option<&Stored<Target>>) -> Transaction {
    let revision = stored.map_or(0, |stored| stored.modified);
    let mut conditions = vec![Condition::Modified(keys::target(application), revision)];
    conditions.retain(|_| !synod_base::is_planted("releases: a write ignores the target"));
    Transaction { events: Vec::new(), conditions, changes: Vec::new() }
}

pub fn put_target(application: &str, target: &Target) -> Change {
    Change::Put(keys::target(application), encode(target), 0)
}

/// What a release may change of a route. The new values are in the release.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct RouteEdit {
    /// Whether the route was absent when the release was planned.
    pub creates: bool,
    /// The hash that each option had then. An option that someone has changed since stays.
    pub options: BTreeMap<String, String>,
}
