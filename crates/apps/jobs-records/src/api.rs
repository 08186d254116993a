//! The messages of the job API, which the nodes serve as JSON over HTTP.

pub mod methods;

pub use crate::previous::Form;
use crate::releases::{Outcome, Release};
use crate::{Entries, Job, JobError, JobSnapshot, Obstacles, RolloutFailure, Scope};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use synod_facts::{Entry, ErrorKind};

/// The path of the API. The method's name follows.
pub const JOB_API_PATH: &str = "/synod/v1/job/";
/// The query parameter that names a protected application whose change the user has confirmed.
pub const CONFIRM_PARAMETER: &str = "confirm";
/// The query parameter by which a person asks not to be taken for CI.
pub const ATTENDED_PARAMETER: &str = "attended";
/// The query parameter of a client that reads records in [`Form::Current`].
pub const CURRENT_FORM_PARAMETER: &str = "current-form";
/// Path of the task output endpoint.
pub const OUTPUT_PATH: &str = "/synod/job/output";
/// Response header with the byte offset at which the returned output starts.
pub const OFFSET_HEADER: &str = "synod-from";
/// Issues a ticket: `?task=JOB.NUMBER.TOKEN`.
pub const ISSUE_PATH: &str = "/synod/job/ticket";
/// `POST ?request=JSON&ticket=TICKET`, where the JSON is an [`ExecRequest`](crate::exec::ExecRequest).
pub const EXEC_PATH: &str = "/synod/job/exec";
/// Issues a ticket for the command in the body.
pub const ISSUE_EXEC_PATH: &str = "/synod/job/exec-ticket";
/// The path at which nodes serve the secret from which relay keys are derived.
pub const RELAY_SECRET_PATH: &str = "/synod/job/relay-secret";
/// Returns the [`EtcdAccess`] of a job's containers: `?job=NAME`.
pub const ETCD_ACCESS_PATH: &str = "/synod/job/etcd-access";

/// How a container's relay reaches its application's keys.
#[derive(serde::Serialize, serde::Deserialize)]
pub struct EtcdAccess {
    /// The members' client URLs.
    pub urls: Vec<String>,
    /// A client certificate and its key, in PEM. Empty in a cluster without TLS.
    pub identity: String,
}

/// The request and the response of the method `open-saved`, which opens the sealed values of jobs from a
/// backup.
#[derive(serde::Serialize, serde::Deserialize)]
pub struct SavedRecords {
    /// The backup's keyring.
    pub keyring: String,
    /// Each job's name and record.
    pub records: Vec<(String, String)>,
}

/// A request or a response without fields.
#[derive(Serialize, Deserialize)]
pub struct Empty {}

/// The longest that a request waits for a change, ms.
pub const WAIT_MS_MAX: u64 = 10_000;

/// A request for the keys of a scope.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
#[serde(default, deny_unknown_fields)]
pub struct ReadRequest {
    /// The jobs.
    pub scope: Scope,
    /// Values that are unchanged since this revision are left out.
    pub since: i64,
    /// The fingerprint of the previous response. The node waits until the fingerprint changes.
    pub fingerprint: Option<String>,
    /// How long the node waits, ms.
    pub wait_ms: u64,
    /// Whether to compute why jobs are blocked. Skipped if a wait ends because of a change.
    pub explain: bool,
}

/// A key of a scope.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct ReadEntry {
    pub key: String,
    /// The value, omitted if the caller already has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The key's create revision.
    pub created: i64,
    /// The revision of its last write.
    pub modified: i64,
    /// The session that it is bound to, or 0.
    pub session: i64,
}

/// The keys of a scope at one revision.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct ReadResponse {
    pub revision: i64,
    /// Changes whenever the keys do.
    pub fingerprint: String,
    /// All keys of the scope.
    pub entries: Vec<ReadEntry>,
    /// The reasons why jobs are blocked, by job name.
    pub obstacles: BTreeMap<String, Obstacles>,
}

impl ReadEntry {
    /// Converts a key, without its value if that is unchanged since the revision `since`.
    pub fn new(key: &[u8], entry: &Entry, since: i64, form: Form) -> ReadEntry {
        let Entry { created, modified, session, .. } = *entry;
        let value = (modified > since).then(|| {
            let converted = match form {
                Form::Previous => crate::previous::to_previous(key, &entry.value),
                // Such a client also reads what is still stored in the previous form.
                Form::Current => None,
            };
            String::from_utf8_lossy(converted.as_deref().unwrap_or(&entry.value)).into_owned()
        });
        let key = String::from_utf8_lossy(key).into_owned();
        ReadEntry { key, value, created, modified, session }
    }
}

impl ReadResponse {
    /// Returns the entries, with omitted values filled in from `cached`, or `None` if `cached`
    /// lacks one.
    pub fn complete(&self, cached: &Entries) -> Option<Entries> {
        let mut entries = Entries::new();
        for ReadEntry { key, value, created, modified, session } in &self.entries {
            let created = *created;
            let modified = *modified;
            let session = *session;
            let entry = match value {
                Some(value) => Entry { value: value.clone().into(), created, modified, session },
                None => cached.get(key.as_bytes()).filter(|old| old.modified == modified)?.clone(),
            };
            entries.insert(key.clone().into(), entry);
        }
        Some(entries)
    }

    /// Builds the snapshot from the completed keys.
    pub fn into_snapshot(self, entries: &Entries) -> JobSnapshot {
        let mut view = JobSnapshot::from_entries(entries);
        view.blocked_reasons = Some(self.obstacles);
        view
    }
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
pub struct OutputRequest {
    pub name: String,
    pub task: u32,
    pub stderr: bool,
    pub offset: u64,
}

#[derive(Serialize, Deserialize, Default)]
pub struct OutputResponse {
    /// The task's latest run. `None` if it has not run, or if the node cannot fetch its output.
    pub run: Option<String>,
    /// Where `data` starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// The output, in Base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetRequest {
    pub name: String,
    #[serde(default)]
    pub fingerprint: Option<String>,
    #[serde(default)]
    pub wait_ms: u64,
}

#[derive(Serialize, Deserialize)]
pub struct GetResponse {
    /// See `status_json` in `synod-jobs-rules`.
    pub status: Value,
    /// The revision of the job's record.
    pub revision: i64,
    pub fingerprint: String,
    /// Whether it is a service whose rollout has ended, and whose instances are all healthy.
    pub is_healthy: bool,
    pub failure: Option<RolloutFailure>,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
pub struct ListRequest {
    pub after: String,
    pub application: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct ListResponse {
    /// See `status_json` in `synod-jobs-rules`.
    pub jobs: Vec<Value>,
    /// The value of `after` for the next page, if there may be one.
    pub next: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlanRequest {
    pub job: Job,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageRequest {
    pub name: String,
}

#[derive(Serialize, Deserialize)]
pub struct PingResponse {
    pub reads_all_images: bool,
    /// Whether the keys of routes and balancers are closed to the caller.
    pub is_confined: bool,
    /// Whether all nodes run this node's version, and the stored data is migrated. Version 0.5 omits it.
    #[serde(default)]
    pub is_upgraded: bool,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
pub struct ApplicationsRequest {
    /// Only this application.
    pub name: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct ApplicationsResponse {
    pub applications: Vec<ApplicationStatus>,
}

/// An application's record, with who has access to it and what it uses.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct ApplicationStatus {
    pub name: String,
    #[serde(flatten)]
    pub record: crate::Application,
    /// The revision of the record; 0 if it has none.
    pub revision: i64,
    /// The roles that may change it, each with its users.
    pub owners: BTreeMap<String, Vec<String>>,
    /// The roles that may only view it, each with its users.
    pub viewers: BTreeMap<String, Vec<String>>,
    /// A resource is absent if this node cannot measure it.
    pub usage: crate::Amounts,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub environment: Option<crate::releases::Environment>,
    /// Whether it has no jobs and no releases, but events that a team with its name would see.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_only_events: bool,
}

/// What a change touches. Each name stands for the application that owns it.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
#[serde(default, deny_unknown_fields)]
pub struct Subjects {
    pub applications: Vec<String>,
    pub jobs: Vec<String>,
    pub volumes: Vec<String>,
    /// Each as `HOST/PATH`.
    pub routes: Vec<String>,
    /// Whether it may touch any application.
    pub is_everything: bool,
}

impl Subjects {
    pub fn application(name: &str) -> Subjects {
        Subjects { applications: vec![name.to_owned()], ..Subjects::default() }
    }

    pub fn jobs(jobs: Vec<String>) -> Subjects {
        Subjects { jobs, ..Subjects::default() }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForgetRequest {
    pub application: String,
}

/// A request for an application's releases.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReleasesRequest {
    pub application: String,
    /// The release to return whole. Without one, all are listed without their content.
    #[serde(default)]
    pub number: Option<u64>,
    /// Whether to add its Compose files, which needs the right to change the application.
    #[serde(default)]
    pub with_source: bool,
}

/// A release, and how it stands.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct ReleaseStatus {
    pub release: Release<Job>,
    pub outcome: Outcome,
    /// Its verdict, if it has one that this node can read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assessment: Option<crate::releases::verdict::Assessment>,
    /// The name and text of each Compose file.
    #[serde(default)]
    pub source: Vec<(String, String)>,
}

/// The response to a change.
#[derive(Serialize, Deserialize, Clone, Copy, Debug)]
pub struct ChangeResponse {
    /// The service's version, or 0.
    pub version: u64,
}

/// An image in the cluster's registry.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct ImageResponse {
    /// Its name and its current digest.
    pub image: crate::PinnedImage,
    /// The paths that it declares with `VOLUME`.
    pub volumes: Vec<String>,
}

/// The request to delete a record that the node cannot read.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiscardRequest {
    pub key: String,
}

/// The routes that lead to the caller's applications.
#[derive(Serialize, Deserialize)]
pub struct RoutesResponse {
    /// Each route's target as it is stored, with the fields that this version does not know.
    pub routes: BTreeMap<String, Value>,
}

/// Asks which public balancers have yet to apply the latest changes of these routes.
#[derive(Serialize, Deserialize)]
pub struct LagRequest {
    pub routes: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemediesRequest {
    /// Only this application.
    pub application: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct RemediesResponse {
    pub switch: RemedySwitch,
    /// Oldest first.
    pub remedies: Vec<RemedyReport>,
    pub forecasts: Vec<ForecastReport>,
}

#[derive(Serialize, Deserialize)]
pub struct RemedyReport {
    pub summary: String,
    pub details: Vec<String>,
    pub needs_help: bool,
    /// The fields of its record, which commands pass on.
    #[serde(flatten)]
    pub record: Map<String, Value>,
}

#[derive(Serialize, Deserialize)]
pub struct ForecastReport {
    pub summary: String,
    pub advice: String,
    pub left_ms: Option<u64>,
    /// The fields of its record, which commands pass on.
    #[serde(flatten)]
    pub record: Map<String, Value>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PauseRequest {
    pub is_paused: bool,
}

/// Whether the remedies of all applications are paused.
#[derive(Serialize, Deserialize)]
pub struct RemedySwitch {
    pub is_paused: bool,
    /// Who has last set it, if the caller may know.
    pub user: Option<String>,
    pub at_ms: u64,
}

/// The body of an error response.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct ErrorResponse {
    /// The gRPC status code, as in the errors of the JSON gateway.
    pub code: u8,
    /// The message for the user.
    pub message: String,
    pub kind: String,
    /// The job's name or the reason, depending on the kind.
    pub detail: String,
    /// The name of its [`ErrorKind`], which tells apart the errors whose `kind` is `invalid`.
    #[serde(default)]
    pub cause: Option<String>,
}

impl ErrorResponse {
    /// Returns the HTTP status and the body for an error.
    pub fn new(error: &JobError) -> (u16, ErrorResponse) {
        let message = error.to_string();
        let (status, code, kind, detail) = match error {
            JobError::Unconfirmed { application, environment } => {
                (428, 9, "unconfirmed", &format!("{application}/{environment}"))
            }
            JobError::StillActive(name) => (409, 6, "still_active", name),
            JobError::Stopping(name) => (409, 9, "stopping", name),
            JobError::Contended(name) => (409, 10, "contended", name),
            JobError::NotFound(name) => (404, 5, "not_found", name),
            JobError::Denied(reason) => (403, 7, "denied", reason),
            JobError::Invalid(_) | JobError::Cluster(_) | JobError::Refused(_) => {
                (400, 3, "invalid", &message)
            }
        };
        let detail = detail.clone();
        let cause = Some(error.kind().name().to_owned());
        (status, ErrorResponse { code, message, kind: kind.into(), detail, cause })
    }
}

impl From<ErrorResponse> for JobError {
    fn from(ErrorResponse { message, kind, detail, cause, .. }: ErrorResponse) -> JobError {
        let cause = cause.map_or(ErrorKind::Invalid, |name| ErrorKind::from_name(&name));

        match &*kind {
            "still_active" => JobError::StillActive(detail),
            "stopping" => JobError::Stopping(detail),
            "contended" => JobError::Contended(detail),
            "not_found" => JobError::NotFound(detail),
            "denied" => JobError::Denied(detail),
            "unconfirmed" => {
                let (application, environment) = detail.split_once('/').unwrap_or((&detail, ""));
                JobError::Unconfirmed {
                    application: application.into(),
                    environment: environment.into(),
                }
            }
            _ if matches!(cause, ErrorKind::Invalid | ErrorKind::Other) => {
                JobError::Invalid(message)
            }
            _ => JobError::refused(cause, message),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_travels_beside_the_released_kind() {
        let sent = JobError::refused(ErrorKind::OldMembers, "reworded".into());
        let (status, response) = ErrorResponse::new(&sent);

        assert_eq!((status, response.kind.as_str()), (400, "invalid"));
        assert_eq!(JobError::from(response).kind(), ErrorKind::OldMembers);
    }
}
