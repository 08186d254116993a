//! The client for jobs.
//!
//! It calls the nodes' job API. Only a snapshot of all jobs is read from the keys themselves.

use crate::now_ms;
use crate::{ZoneLookup, confirmation, masking};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;
use synod_client::{Change, Client, Error, Mirror, Reply};
use synod_facts::{ErrorKind, KeyspaceError};
use synod_jobs_placement::{Explanation, QueueShare};
use synod_jobs_records::api::methods::{self, Method};
use synod_jobs_records::api::{
    ATTENDED_PARAMETER, ApplicationStatus, ApplicationsRequest, CONFIRM_PARAMETER,
    CURRENT_FORM_PARAMETER, ChangeResponse, Empty, ErrorResponse, ImageRequest, ImageResponse,
    JOB_API_PATH, PingResponse, PlanRequest, ReadRequest, ReleaseStatus, ReleasesRequest, Subjects,
};
use synod_jobs_records::history;
use synod_jobs_records::releases::{Intent, Plan, ReleaseRequest};
use synod_jobs_records::state::keys;
use synod_jobs_records::state::records::encode;
use synod_jobs_records::{
    BalancerLoad, Drain, DryRun, Entries, Job, JobChange, JobError, JobRecord, JobSnapshot,
    JobWrite, PAGE_JOBS_MAX, Scope, Stored, Visibility, VolumeKey,
};
use synod_task::BoxFuture;

/// Maximum attempts at a write that conflicts with concurrent changes.
pub const ATTEMPTS_MAX: usize = 10;
/// Poll interval while waiting for a stopped job to end.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for a change. Callers usually have a shorter one.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// A client for the cluster's jobs.
#[derive(Clone)]
pub struct JobClient {
    client: Client,
    pub(crate) scope: Scope,
    take_over: bool,
    /// See [`crate::Origin::batch`].
    batch: u64,
}

impl JobClient {
    /// Wraps a cluster client. Its snapshots cover all jobs until [`JobClient::scoped`] narrows
    /// them.
    pub fn new(client: Client) -> JobClient {
        JobClient { client, scope: Scope::All, take_over: false, batch: 0 }
    }

    /// Marks the versions that this client and its clones deploy as parts of one change.
    pub fn as_one_batch(&self) -> JobClient {
        // JSON readers keep 53 bits.
        JobClient { batch: RandomState::new().hash_one(now_ms()) >> 11, ..self.clone() }
    }

    /// Returns a client whose snapshots and watches are limited to `scope`. The scope does not
    /// affect changes.
    pub fn scoped(&self, scope: Scope) -> JobClient {
        JobClient { scope, ..self.clone() }
    }

    /// Sets whether this client's jobs may replace the services, and mount the volumes, of other
    /// applications.
    pub fn with_take_over(self, take_over: bool) -> JobClient {
        JobClient { take_over, ..self }
    }

    /// Returns a client whose snapshots and watches are limited to one job.
    pub fn for_job(&self, name: &str) -> JobClient {
        self.scoped(Scope::Job(name.to_owned()))
    }

    /// Returns the underlying cluster client.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Calls a method of the job API, and retries on other endpoints.
    pub async fn call<M: Method>(&self, request: &M::Request) -> Result<M::Response, JobError> {
        self.call_within::<M>(request, None).await
    }

    /// Like [`JobClient::call`], for a request that must not be repeated.
    pub async fn call_once<M: Method>(
        &self,
        request: &M::Request,
    ) -> Result<M::Response, JobError> {
        // Find a node that has a quorum first, since the write cannot be retried on another.
        self.ping().await?;
        self.call_within::<M>(request, Some(CHANGE_TIMEOUT)).await
    }

    /// With a timeout, the request is sent once; without, it is retried on other endpoints.
    pub(crate) async fn call_within<M: Method>(
        &self,
        request: &M::Request,
        timeout: Option<Duration>,
    ) -> Result<M::Response, JobError> {
        let json = serde_json::to_value(request).map_err(|e| JobError::Invalid(e.to_string()))?;
        let reply = self.post_masked(M::NAME, &json, timeout).await?;
        decode_reply(M::NAME, &reply)
    }

    /// Asks for a masked response first, if this process is to.
    async fn post_masked(
        &self,
        method: &str,
        request: &Value,
        timeout: Option<Duration>,
    ) -> Result<Reply, Error> {
        if masking::METHODS.contains(&method) && masking::is_requested() {
            let mut masked = request.clone();
            masked[masking::FIELD] = true.into();

            let reply = self.post(method, &masked, timeout).await?;
            if reply.status == 200 {
                return Ok(reply);
            }
            masking::report_unmasked();
        }
        self.post(method, request, timeout).await
    }

    async fn post(
        &self,
        target: &str,
        request: &Value,
        timeout: Option<Duration>,
    ) -> Result<Reply, Error> {
        let mut path = format!("{JOB_API_PATH}{target}");
        if target == methods::Read::NAME {
            add_parameter(&mut path, CURRENT_FORM_PARAMETER, "1");
        }
        if confirmation::is_attended() {
            add_parameter(&mut path, ATTENDED_PARAMETER, "1");
        }

        let json = request.to_string();
        let mut confirmed = Vec::new();
        loop {
            let reply = match timeout {
                Some(timeout) => self.client.post_once(&path, &json, timeout).await?,
                None => self.client.post_with_retry(&path, &json).await?,
            };
            if reply.status == 200 {
                return Ok(reply);
            }

            match decode_reply::<Empty>(target, &reply) {
                Err(JobError::Unconfirmed { application, environment })
                    if !confirmed.contains(&application)
                        && confirmation::obtain(&application, &environment) =>
                {
                    add_parameter(&mut path, CONFIRM_PARAMETER, &application);
                    confirmed.push(application);
                }
                _ => return Ok(reply),
            }
        }
    }

    /// Fails unless each protected environment among the subjects is confirmed. Call it before work
    /// that the job API does not see, or sees too late.
    pub async fn confirm(&self, subjects: &Subjects) -> Result<(), JobError> {
        match self.call::<methods::Confirm>(subjects).await {
            // A node without the method has no environments.
            Err(error) if error.kind() == ErrorKind::UnknownMethod => Ok(()),
            done => done.map(drop),
        }
    }

    /// Reads a snapshot of this client's scope. It may hold other jobs too.
    pub async fn view(&self) -> Result<JobSnapshot, JobError> {
        let view = self.read(self.scope.clone(), true).await?;
        if let Scope::Job(name) = &self.scope {
            view.check_job_readable(name)
                .map_err(|reason| JobError::refused(ErrorKind::Unreadable, reason))?;
        }
        Ok(view)
    }

    fn read(&self, scope: Scope, explain: bool) -> BoxFuture<'_, Result<JobSnapshot, JobError>> {
        Box::pin(async move {
            let request = ReadRequest { scope, explain, ..ReadRequest::default() };
            if request.scope != Scope::All
                && let response = self.call::<methods::Read>(&request).await?
                && let Some(entries) = response.complete(&Entries::new())
            {
                return Ok(response.into_snapshot(&entries));
            }

            masking::report_unmasked();
            Ok(JobSnapshot::from_entries(&self.client.read_all(keys::ROOT).await?.1))
        })
    }

    /// Reads the jobs whose names sort after `after`, and returns the cursor of the next page, if
    /// there may be one. With `explain`, the snapshot includes why jobs are pending.
    pub async fn page(
        &self,
        after: String,
        application: Option<String>,
        explain: bool,
    ) -> Result<(JobSnapshot, Option<String>), JobError> {
        let scope = Scope::Page { after: after.clone(), application: application.clone() };
        let mut view = self.read(scope, explain).await?;
        if view.blocked_reasons.is_some() {
            let last = view.jobs.keys().nth(PAGE_JOBS_MAX - 1).cloned();
            return Ok((view, last));
        }
        view.jobs.retain(|name, stored| {
            let owner = stored.record.job.application_name();
            *name > after && application.as_deref().is_none_or(|wanted| wanted == owner)
        });
        Ok((view, None))
    }

    /// Mirrors the keys of all jobs, whatever the scope. See also [`JobClient::watch`].
    pub fn follow(&self) -> Mirror {
        masking::report_unmasked();
        self.client.mirror(keys::ROOT)
    }

    /// Runs the scheduler for a job without writing anything.
    pub async fn plan(&self, job: &Job) -> Result<DryRun, JobError> {
        self.call::<methods::Plan>(&PlanRequest { job: job.clone() }).await
    }

    /// Makes any change, and returns the service's version.
    pub async fn change(&self, mut change: JobChange) -> Result<u64, JobError> {
        if let Some(job) = change.job_mut() {
            job.validate().map_err(JobError::Invalid)?;
            *job = job.clone().with_zone_rules().map_err(JobError::Invalid)?;
        }

        // A change is serialized as an object with one field, which is named after its method.
        let tagged = json!(change);
        let field = tagged.as_object().and_then(|object| object.iter().next());
        let (method, request) = field.expect("every kind of change has fields");

        self.ping().await?;
        let target = format!("{method}?batch={}", self.batch);
        let reply = self.post(&target, request, Some(CHANGE_TIMEOUT)).await?;
        Ok(decode_reply::<ChangeResponse>(method, &reply)?.version)
    }

    /// Submits a job, replacing a finished or a scheduled job of the same name.
    pub async fn submit(&self, job: &Job) -> Result<(), JobError> {
        let job = Box::new(job.clone());
        let take_over = self.take_over;
        self.change(JobChange::Submit { job, anyway: true, take_over }).await.map(drop)
    }

    /// Creates or updates a service, and returns its version. `change` maps the current spec, if
    /// any, to the new one. `force_restart` restarts all instances even if the spec is unchanged.
    pub async fn deploy(
        &self,
        name: &str,
        force_restart: bool,
        change: impl Fn(Option<&Job>) -> Result<Job, String>,
    ) -> Result<u64, JobError> {
        for _ in 0..ATTEMPTS_MAX {
            let view = self.read(Scope::Job(name.into()), false).await?;
            let stored = view.jobs.get(name);
            let current = stored.map(|stored| &stored.record.job).filter(|job| job.is_service);
            let job = Box::new(change(current).map_err(JobError::Invalid)?);
            let revision = Some(stored.map_or(0, |stored| stored.modified));
            let restart = force_restart;
            let take_over = self.take_over;
            let deploy = JobChange::Deploy { job, anyway: true, restart, revision, take_over };
            match self.change(deploy).await {
                Err(JobError::Contended(_)) => {}
                done => return done,
            }
        }
        Err(JobError::Contended(name.into()))
    }

    /// Rolls a service back to version `to`, or to the previous one. Returns the resulting version
    /// number.
    pub async fn revert(&self, name: &str, to: Option<u64>) -> Result<u64, JobError> {
        self.change(JobChange::Revert { name: name.into(), version: to, widen_access: false }).await
    }

    /// Stops a job's running tasks and prevents the rest from starting.
    pub async fn stop(&self, name: &str) -> Result<(), JobError> {
        self.change(JobChange::Stop { name: name.into() }).await.map(drop)
    }

    /// Restarts all tasks of a job.
    ///
    /// A service gets a rolling restart, whose version is returned. A batch job is stopped, then
    /// resubmitted once it has ended; if this future is dropped in between, the job stays stopped.
    pub async fn restart(&self, name: &str) -> Result<Option<u64>, JobError> {
        let not_found = || JobError::NotFound(name.into());
        let mut view = self.read(Scope::Job(name.into()), false).await?;
        let previous = view.jobs.remove(name).ok_or_else(not_found)?.record;
        if previous.job.is_service {
            let unchanged_job =
                |job: Option<&Job>| job.cloned().ok_or_else(|| not_found().to_string());
            return self.deploy(name, true, unchanged_job).await.map(Some);
        }
        let application = previous.job.application_name();
        if view.application(application).limits_jobs() {
            // Once stopped, the job would count as new, and be refused.
            for ApplicationStatus { record, usage, .. } in
                self.applications(Some(application)).await?
            {
                let mut reserved =
                    usage.iter().filter(|(kind, _)| **kind <= synod_jobs_records::QuotaKind::Jobs);
                if let Some((kind, _)) = reserved
                    .find(|(kind, used)| record.quota.get(kind).is_some_and(|quota| *used > quota))
                {
                    return Err(JobError::Invalid(format!(
                        "application {application} is over its {} quota, so job {name} could not start again, and was not stopped",
                        kind.name()
                    )));
                }
            }
        }
        self.stop(name).await?;
        loop {
            match self.submit(&previous.job).await {
                Err(JobError::Stopping(_)) => tokio::time::sleep(STOP_POLL_INTERVAL).await,
                Err(
                    error @ (JobError::Invalid(_) | JobError::Denied(_) | JobError::Refused(_)),
                ) => {
                    return Err(JobError::Invalid(format!(
                        "job {name} is stopped, and cannot start again: {error}"
                    )));
                }
                done => return done.map(|()| None),
            }
        }
    }

    /// Sets the size of a licence pool; 0 deletes the pool. Running tasks keep their licences even
    /// if the pool shrinks below the number in use.
    pub async fn set_licences(&self, name: &str, count: u64) -> Result<(), JobError> {
        self.change(JobChange::SetLicences { name: name.into(), count }).await.map(drop)
    }

    /// Sets a queue's share of the cluster.
    pub async fn set_queue(&self, name: &str, share: QueueShare) -> Result<(), JobError> {
        self.change(JobChange::SetQueue { name: name.into(), share }).await.map(drop)
    }

    /// Starts draining a node, or with `None` makes it schedulable again.
    pub async fn drain(&self, node: &str, drain: Option<Drain>) -> Result<(), JobError> {
        self.change(JobChange::Drain { node: node.into(), drain }).await.map(drop)
    }

    /// Asks a volume's node to delete it. With `forget`, deletes only the record of a volume whose
    /// node is lost. `created` is the record's create revision, so a newer volume is kept.
    pub async fn remove_volume(
        &self,
        key: &VolumeKey,
        created: i64,
        forget: bool,
    ) -> Result<(), JobError> {
        let (volume, instance) = key.clone();
        self.change(JobChange::RemoveVolume { volume, instance, created, forget }).await.map(drop)
    }

    /// Commits a write that a snapshot has built, and returns whether its conditions held. It needs
    /// the permission to write the job keys.
    pub async fn commit(&self, write: JobWrite) -> Result<bool, JobError> {
        Ok(self.client.write_if(write.conditions, write.changes, None).await?.is_some())
    }

    /// Returns whether the user may read every image, and so can pin images without a node.
    pub async fn reads_all_images(&self) -> Result<bool, JobError> {
        Ok(self.ping().await?.reads_all_images)
    }

    /// Returns whether a node says that the user reaches routes only through the job API. An attempt
    /// on their keys would leave a denial in the audit log.
    pub async fn is_confined(&self) -> bool {
        matches!(self.ping().await, Ok(response) if response.is_confined)
    }

    /// Returns false while the cluster has nodes of the previous version, or migrates its data.
    pub async fn is_upgraded(&self) -> Result<bool, JobError> {
        Ok(self.ping().await?.is_upgraded)
    }

    /// Fails unless a node with a quorum answers.
    pub async fn check_ready(&self) -> Result<(), JobError> {
        self.ping().await.map(drop)
    }

    async fn ping(&self) -> Result<PingResponse, JobError> {
        self.call::<methods::Ping>(&Empty {}).await
    }

    /// Reports the applications that the user may see, or only the one with this name.
    pub async fn applications(
        &self,
        name: Option<&str>,
    ) -> Result<Vec<ApplicationStatus>, JobError> {
        let request = ApplicationsRequest { name: name.map(str::to_owned) };
        Ok(self.call::<methods::Applications>(&request).await?.applications)
    }

    /// Asks for a release, or for other work on a whole application.
    pub async fn release(
        &self,
        application: &str,
        intent: Intent,
        dry_run: bool,
    ) -> Result<Plan, JobError> {
        let application = application.to_owned();
        let id = self.as_one_batch().batch;
        self.send_release(ReleaseRequest { application, id, dry_run, intent, seen: None }).await
    }

    /// Like [`JobClient::release`], for a caller that chooses the request's ID or its condition.
    pub async fn send_release(&self, request: ReleaseRequest) -> Result<Plan, JobError> {
        let mut attempts = 1..=3;
        loop {
            // Its ID keeps a repetition from taking effect twice.
            match self.call_once::<methods::Release>(&request).await {
                Err(JobError::Cluster(KeyspaceError::Unavailable(_)))
                    if attempts.next().is_some() => {}
                done => return done,
            }
        }
    }

    /// Reads an application's releases, newest first.
    pub async fn releases(
        &self,
        request: &ReleasesRequest,
    ) -> Result<Vec<ReleaseStatus>, JobError> {
        self.call::<methods::Releases>(request).await
    }

    /// Reads the history of applications.
    pub async fn history(&self, query: &history::Query) -> Result<history::Page, JobError> {
        self.call::<methods::History>(query).await
    }

    /// Looks up an image through a node.
    pub async fn image(&self, name: &str) -> Result<ImageResponse, JobError> {
        self.call::<methods::Image>(&ImageRequest { name: name.into() }).await
    }
}

fn add_parameter(path: &mut String, name: &str, value: &str) {
    let separator = if path.contains('?') { '&' } else { '?' };
    path.push_str(&format!("{separator}{name}={value}"));
}

fn decode_reply<R: DeserializeOwned>(method: &str, reply: &Reply) -> Result<R, JobError> {
    if reply.status == 200 {
        return serde_json::from_slice(&reply.body).map_err(|e| {
            JobError::Invalid(format!("invalid response to {JOB_API_PATH}{method}: {e}"))
        });
    }
    if let Ok(error) = serde_json::from_slice::<ErrorResponse>(&reply.body) {
        return Err(error.into());
    }

    // The request was refused before it reached the job API.
    let json: Value = serde_json::from_slice(&reply.body).unwrap_or_default();
    let text = String::from_utf8_lossy(&reply.body);
    let message = json["message"].as_str().unwrap_or(text.trim()).to_owned();
    match reply.status {
        403 => Err(JobError::Denied(message)),
        _ => Err(JobError::Invalid(message)),
    }
}

/// Runs the scheduler for a job without writing anything.
pub fn dry_run(view: &JobSnapshot, job: &Job, visibility: Visibility<'_>) -> DryRun {
    let mut plan = view.dry_run_at(job, now_ms());
    for (job, ..) in plan.victims.iter_mut().filter(|v| !view.is_visible(&v.0, visibility)) {
        *job = "(another application)".into();
    }
    plan.pending_reason = plan.pending_reason.map(|reason| view.redact(reason, visibility));
    plan
}

/// Explains why a job's tasks are pending. Returns `None` if none is, or they are about to
/// start.
pub fn explain_pending(view: &JobSnapshot, job: &Stored<JobRecord>) -> Option<Explanation> {
    view.explain_pending_at(job, now_ms())
}

/// Explains why a job could not start now if it were submitted.
pub fn explain_unplaceable(view: &JobSnapshot, job: &Job) -> Option<Explanation> {
    view.explain_unplaceable_at(job, now_ms())
}

/// Publishes a balancer's report under its name, bound to its session.
pub async fn publish_load(
    client: &Client,
    balancer: &str,
    load: &BalancerLoad,
    session: i64,
) -> Result<(), Error> {
    let put = Change::Put(keys::load(balancer), encode(load), session);
    client.write_if(Vec::new(), vec![put], None).await.map(drop)
}
