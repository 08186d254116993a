//! What a user asks of an application, and what the cluster answers.

use super::record::size_of;
use super::{Action, Route, RunKind, Service};
use crate::history::Setting;
use crate::state::transaction::Transaction;
use crate::{Job, JobChange, JobError, JobSnapshot, Scope, lone_service};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The request of the job API's method `release`.
#[derive(Serialize, Deserialize, Clone, Debug)]
#[serde(deny_unknown_fields)]
pub struct ReleaseRequest {
    pub application: String,
    /// A random number of up to 53 bits. A request that arrives twice takes effect once.
    pub id: u64,
    /// Whether to make all checks, and change nothing.
    #[serde(default)]
    pub dry_run: bool,
    pub intent: Intent,
    /// The request is refused unless this is the application's newest release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seen: Option<u64>,
}

#[derive(Serialize, Deserialize, Clone, Debug)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Intent {
    Deploy(Box<Deployment>),
    #[serde(with = "crate::previous::rollback")]
    Rollback {
        /// The release. By default, the last change is undone.
        to: Option<u64>,
        /// Whether removed hosts, closed ports and looser rate limits return.
        widen_access: bool,
    },
    Update(Box<Update>),
    /// Returns one service to an earlier spec, and leaves the rest of the application as it is.
    RollbackService {
        job: String,
        /// By default, the service's last change is undone.
        to: Option<super::Goal>,
        /// Whether closed ports are published again.
        widen_access: bool,
    },
    /// Sets variables of a job, or with `None` removes them.
    SetVariables {
        job: String,
        variables: BTreeMap<String, Option<String>>,
    },
    /// Lets the next deployment apply the Compose file's values of a job's variables again.
    ResetVariables {
        job: String,
        names: Vec<String>,
    },
    /// Takes no further step of the running release.
    Cancel,
    Start(Vec<String>),
    Restart(Vec<String>),
    /// Stops these jobs. With `None`, stops all, and cancels the running release.
    Stop(Option<Vec<String>>),
    /// Deletes the application. If it has volumes, its data stays unless `volumes` is set.
    Remove {
        volumes: bool,
        /// Whether it has events, which may be all that it has. The node sets this.
        #[serde(skip)]
        has_events: bool,
    },
}

/// New specs for some services. The rest of the application stays as it is.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
#[serde(default, deny_unknown_fields)]
pub struct Update {
    /// Each is deployed once the one before it is healthy.
    pub services: Vec<Job>,
    /// The services of the routes to add, by `HOST/PATH`. No release removes these routes.
    pub hosts: BTreeMap<String, String>,
    /// By job: the revision of the record on which its spec is based, or 0 if there was none.
    pub revisions: BTreeMap<String, i64>,
    /// Whether to accept a service that no current node can run.
    pub anyway: bool,
    /// Whether to replace services, and mount volumes, of other applications.
    pub take_over: bool,
}

impl ReleaseRequest {
    /// Returns the jobs that the request changes, unless it concerns the whole application.
    pub fn named_jobs(&self) -> Vec<&str> {
        match &self.intent {
            Intent::Update(update) => update.services.iter().map(|job| &*job.name).collect(),
            Intent::RollbackService { job, .. } => vec![job],
            _ => Vec::new(),
        }
    }

    /// Returns the state that its plan needs. For most services without an application, that does not
    /// grow with the cluster.
    pub fn scope(&self) -> Scope {
        let Intent::Update(update) = &self.intent else { return Scope::All };
        let needs_little = |job: &Job| job.volumes.is_empty() && !job.has_claims();

        match (lone_service(&self.application), &update.services[..]) {
            (Some(name), [job]) if needs_little(job) && !self.dry_run => Scope::Job(name.into()),
            _ => Scope::All,
        }
    }

    /// Returns a job that has changed since the request's spec was derived from it.
    pub fn outdated_job(&self, view: &JobSnapshot) -> Option<&str> {
        let Intent::Update(update) = &self.intent else { return None };
        let target = view.targets.get(&self.application);
        if target.is_some_and(|stored| stored.record.runs().any(|run| run.id == self.id)) {
            return None;
        }

        let current = |job: &str| view.jobs.get(job).map_or(0, |stored| stored.modified);
        let mut revisions = update.revisions.iter();
        revisions.find(|(job, revision)| current(job) != **revision).map(|(job, _)| job.as_str())
    }
}

impl JobSnapshot {
    /// Returns whether giving a job this spec is a release. Scaling, starting and batch jobs are none,
    /// but another attempt at a spec that has failed is one.
    pub fn is_release(&self, spec: &Job, now_ms: u64) -> bool {
        if !spec.is_service || spec.is_temporary() {
            return false;
        }

        let Some(live) = self.record(&spec.name) else { return true };
        let is_retry =
            !live.stopped && size_of(spec) == size_of(&live.job) && self.needs_retry(live, now_ms);
        is_retry || !spec.to_stored().has_instances_of(&live.job.to_stored())
    }
}

/// An application as its Compose file describes it.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
#[serde(default, deny_unknown_fields)]
pub struct Deployment {
    /// Each comes after its dependencies. One without a spec is left as it is.
    pub services: Vec<Service<Option<Job>>>,
    /// The jobs to stop first.
    pub stop: Vec<String>,
    /// The jobs without replicas. They keep their routes, which may have been restricted by hand.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub idle: Vec<String>,
    /// The routes of the services that have a spec, by `HOST/PATH`.
    pub routes: BTreeMap<String, Route>,
    /// The values of the secrets that those services mount, by file, in Base64. An external one has none.
    pub secrets: BTreeMap<String, Option<String>>,
    /// The user's own certificate for a job's hosts, with its private key, as PEM. No release keeps it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub certificates: BTreeMap<String, String>,
    /// A deployment of only some services leaves the documents as they are.
    #[serde(skip_serializing_if = "super::record::is_default")]
    pub monitoring: super::Monitoring,
    /// The name and text of each Compose file.
    pub source: Vec<(String, String)>,
    pub commit: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub promoted_from: Option<super::Promotion>,
    /// The environment that the application is, if the file declares environments.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub environment: Option<super::Environment>,
    /// Whether an application that exists, and is not that environment, becomes it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub use_existing: bool,
    /// Whether a failure is followed by a rollback of the whole application.
    pub undoes_failure: bool,
    #[serde(skip_serializing_if = "super::record::is_default")]
    pub restore_points: super::PointSettings,
    /// For a dry run: the volumes that will have got other data by the time of the release.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replaced_volumes: Vec<String>,
    /// Without it, another major version of a database is refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub major_change: Option<super::upgrades::MajorChange>,
    /// Whether to set [`super::Target::is_closed`]. The application must not be serving.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub starts_closed: bool,
    /// Whether to accept services for which there is no room now.
    pub anyway: bool,
    /// Whether to replace services, and mount volumes, of other applications.
    pub take_over: bool,
}

/// What a request does.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
#[serde(default)]
pub struct Plan {
    /// Says where a rollback leads, and why.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<String>,
    /// The run that carries it out, if there is anything to do.
    pub run: Option<RunId>,
    /// The release that the application has afterwards.
    pub release: Option<u64>,
    /// For a request about one service: the version that the service has afterwards.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    pub steps: Vec<PlannedStep>,
    /// The jobs whose data gets another major version.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub upgrades: Vec<String>,
    /// What it deletes, such as `route shop.example.com`.
    pub deletions: Vec<String>,
    /// Effects that the user may not expect.
    pub notices: Vec<String>,
    /// Those of the notices that widen access, to be shown before all else.
    pub widenings: Vec<String>,
    /// Whether a rollback leaves out something that `widen_access` would bring back.
    pub withholds_access: bool,
}

#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct RunId {
    pub id: u64,
    pub kind: RunKind,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct PlannedStep {
    pub job: String,
    pub action: Action,
    /// The settings that an update changes.
    pub changes: Vec<String>,
    /// Their values before and after, without secrets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<Setting>,
}

impl PlannedStep {
    /// Returns a step that changes no setting.
    pub fn new(job: &str, action: Action) -> PlannedStep {
        PlannedStep { job: job.to_owned(), action, changes: Vec::new(), settings: Vec::new() }
    }
}

/// A plan, and the writes that store it, in their order.
#[derive(Clone, Debug, Default)]
pub struct Submission {
    pub plan: Plan,
    /// The secret files to write.
    pub files: Vec<(String, Bytes)>,
    /// The routes whose hosts need a certificate.
    pub certificates: Vec<String>,
    /// The new value of each route that the release will change, or `None` if it deletes the route.
    pub routes: Vec<(String, Option<Bytes>)>,
    /// The key for the Compose files, which belongs into the last transaction.
    pub source_key: Option<String>,
    /// The last one writes the target. If one fails, the request has to be planned again.
    pub transactions: Vec<Transaction>,
}

/// The submitter of a request.
pub trait Authority {
    fn user(&self) -> Option<String>;
    /// Returns whether the submitter is limited to applications.
    fn is_confined(&self) -> bool;
    fn check_change(&self, view: &JobSnapshot, change: &JobChange) -> Result<(), JobError>;
    /// Checks that the submitter may add or remove a route of the application.
    fn check_route(&self, route: &str) -> Result<(), JobError>;
    /// Checks that the submitter may write or delete one of the cluster's files.
    fn check_file(&self, file: &str) -> Result<(), JobError>;
}

/// The cluster itself, which needs no rights.
pub enum ClusterAuthority {
    /// For a return to what ran before a failed release.
    Unrestricted,
    /// For what a team may have ordered, such as an expiry, which must leave its quotas in place.
    Confined,
}

pub use ClusterAuthority::Unrestricted;

impl Authority for ClusterAuthority {
    fn user(&self) -> Option<String> {
        None
    }

    fn is_confined(&self) -> bool {
        matches!(self, ClusterAuthority::Confined)
    }

    fn check_change(&self, _: &JobSnapshot, _: &JobChange) -> Result<(), JobError> {
        Ok(())
    }

    fn check_route(&self, _: &str) -> Result<(), JobError> {
        Ok(())
    }

    fn check_file(&self, _: &str) -> Result<(), JobError> {
        Ok(())
    }
}
