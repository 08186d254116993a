//! The request of an action, and its response.

use super::{ConsoleActions, plan};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::hash::{BuildHasher, RandomState};
use std::str::FromStr;
use synod_facts::{Error, ErrorKind};
use synod_jobs_client::JobClient;
use synod_jobs_records::api::{ReleaseStatus, ReleasesRequest};
use synod_jobs_records::releases::{Intent, ReleaseRequest, RunKind};
use synod_jobs_records::{JobError, JobRecord, JobSnapshot, Scope};

/// The size of a request's ID. An operation shows it as twelve hexadecimal digits.
const ID_BITS: u32 = 48;

pub(super) type Outcome = Result<Receipt, Refusal>;

pub(super) struct Call {
    pub node: ConsoleActions,
    /// A client with the caller's rights.
    pub jobs: JobClient,
    /// The action's subject.
    pub name: String,
    pub query: BTreeMap<String, String>,
    pub value: Option<String>,
    /// Whether to return the plan, and change nothing.
    pub is_plan: bool,
}

/// The response to an action that the cluster has accepted.
#[derive(Serialize, Deserialize, Clone, Default)]
#[serde(default)]
pub(super) struct Receipt {
    /// The query for `/synod/applications/progress`, unless the action is complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub follow: Option<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan: Option<Value>,
}

impl Receipt {
    pub fn following(query: Value) -> Receipt {
        Receipt { follow: Some(query), ..Receipt::default() }
    }

    /// `goal` is a service's version, `stopped` or `finished`.
    pub fn for_job(job: &str, goal: impl Display) -> Receipt {
        Receipt::following(json!({ "jobs": format!("{job}:{goal}") }))
    }

    pub fn for_release(application: &str, number: u64) -> Receipt {
        Receipt::following(json!({ "name": application, "release": number.to_string() }))
    }
}

/// A status, and the reason for it.
#[derive(PartialEq, Debug)]
pub(super) struct Refusal(pub StatusCode, pub String);

impl Refusal {
    pub fn invalid(reason: impl Into<String>) -> Refusal {
        Refusal(StatusCode::BAD_REQUEST, reason.into())
    }

    pub fn conflict(reason: impl Into<String>) -> Refusal {
        Refusal(StatusCode::CONFLICT, reason.into())
    }

    pub fn denied(reason: &str) -> Refusal {
        Refusal(StatusCode::FORBIDDEN, format!("You may not do this: {reason}."))
    }
}

impl From<String> for Refusal {
    fn from(reason: String) -> Refusal {
        Refusal::conflict(reason)
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        if error.kind != ErrorKind::Denied {
            return Refusal::conflict(error);
        }

        // The console has its own words for the beginning of the message.
        let text = error.to_string();
        let reason = text.split_once("denied: ").map(|(_, reason)| reason);
        Refusal::denied(reason.unwrap_or("none of your roles allows it"))
    }
}

impl From<JobError> for Refusal {
    fn from(error: JobError) -> Refusal {
        Error::from(error).into()
    }
}

impl From<synod_client::Error> for Refusal {
    fn from(error: synod_client::Error) -> Refusal {
        Error::from(error).into()
    }
}

impl Call {
    pub fn optional<T: FromStr>(&self, name: &str) -> Result<Option<T>, Refusal> {
        let parse = |text: &String| {
            text.parse::<T>().map_err(|_| Refusal::invalid(format!("invalid {name} {text:?}")))
        };
        self.query.get(name).map(parse).transpose()
    }

    pub fn required(&self, name: &str) -> Result<String, Refusal> {
        let missing = || Refusal::invalid(format!("the query parameter `{name}` is missing"));
        self.query.get(name).filter(|text| !text.is_empty()).cloned().ok_or_else(missing)
    }

    /// Returns the parameter `request`, with which work that is sent twice is done once, or a new ID.
    pub fn request_id(&self) -> Result<u64, Refusal> {
        let Some(text) = self.query.get("request") else {
            return Ok(RandomState::new().hash_one(()) >> (u64::BITS - ID_BITS));
        };
        let id = u64::from_str_radix(text, 16).ok().filter(|id| (1..1 << ID_BITS).contains(id));
        id.ok_or_else(|| Refusal::invalid("`request` must be twelve random hexadecimal digits"))
    }

    pub async fn record(&self, job: &str) -> Result<JobRecord, JobError> {
        let stored = self.jobs.for_job(job).view().await?.jobs.remove(job);
        stored.map(|stored| stored.record).ok_or_else(|| JobError::NotFound(job.into()))
    }

    /// Reads an application's jobs and volumes, without those that test a backup.
    pub async fn view(&self, application: &str) -> Result<JobSnapshot, Refusal> {
        let view = self.jobs.scoped(Scope::Application(application.into())).view().await?;
        view.check_jobs_readable(application)?;
        Ok(view.without_trials())
    }

    pub async fn newest_release(
        &self,
        application: &str,
    ) -> Result<Option<ReleaseStatus>, Refusal> {
        let request =
            ReleasesRequest { application: application.into(), number: None, with_source: false };
        Ok(self.jobs.releases(&request).await?.into_iter().next())
    }

    /// Submits work, or only plans it, unless the application has a newer release than the parameter
    /// `seen`.
    pub async fn submit(&self, application: &str, intent: Intent) -> Outcome {
        if application == synod_jobs_records::DEFAULT_APPLICATION {
            return Err(Refusal::conflict(
                "each service without an application has releases of its own: name the service",
            ));
        }

        let mut seen = self.optional::<u64>("seen")?;
        if self.is_plan && seen.is_none() {
            let newest = self.newest_release(application).await?;
            seen = Some(newest.map_or(0, |status| status.release.number));
        }

        let service = match &intent {
            Intent::RollbackService { job, .. } => Some(job.clone()),
            _ => None,
        };
        let id = self.request_id()?;
        let dry_run = self.is_plan;
        let request = ReleaseRequest { application: application.into(), id, dry_run, intent, seen };
        let plan = self.jobs.send_release(request).await?;
        if dry_run {
            let plan = Some(plan::describe(&plan, seen.unwrap_or_default()));
            return Ok(Receipt { plan, ..Receipt::default() });
        }

        // A release of another service supersedes the run, but not this service's rollout.
        let receipt = match service.zip(plan.version) {
            Some((job, version)) => Some(Receipt::for_job(&job, version)),
            None => plan.run.map(|run| match run.kind {
                RunKind::Release(number) => Receipt::for_release(application, number),
                _ => Receipt::following(json!({ "name": application, "run": run.id.to_string() })),
            }),
        };
        Ok(Receipt { notices: plan.notices, ..receipt.unwrap_or_default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denial_becomes_a_plain_sentence() {
        let quoted = JobError::Invalid("the image's entry point: permission denied".into());
        assert_eq!(Refusal::from(quoted).0, StatusCode::CONFLICT);

        let of_keys = Refusal::from(Error::new(ErrorKind::Denied, "etcdserver: permission denied"));
        assert_eq!(of_keys, Refusal::denied("none of your roles allows it"));
        assert_eq!(Refusal::from(JobError::Denied("no host".into())), Refusal::denied("no host"));
        assert_eq!(Refusal::from(JobError::NotFound("web".into())).0, StatusCode::CONFLICT);
    }
}
