//! The job API's methods for releases, and the leader's loop that carries them out. The decisions are
//! in [`synod_jobs::model::releases`].

mod authority;
pub(crate) mod certificates;
mod chain;
mod expiry;
pub(crate) mod files;
mod leader;
mod own_certificate;
mod probes;

pub(crate) use authority::on_behalf_of;
pub(crate) use expiry::Expiries;
pub(crate) use leader::Releaser;

use crate::access::Permissions;
use crate::replica::Replica;
use crate::service::{JobApi, job_error};
use crate::writes::transaction;
use authority::{Submitter, writes_named_jobs};
use bytes::Bytes;
use serde_json::json;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;
use synod_api_records::monitoring::check_release;
use synod_api_records::routes::RouteTarget;
use synod_client::Change;
use synod_http::Caller;
use synod_jobs::api::{ReleaseStatus, ReleasesRequest};
use synod_jobs::model::releases::{
    Archive, Cluster, Content, Deployment, Intent, Plan, Release, ReleaseRequest, Submission,
    Update, submit,
};
use synod_jobs::{
    DEFAULT_APPLICATION, Job, JobChange, JobError, JobEvent, Scope, Visibility, ZoneLookup, now_ms,
};
use synod_kv_services::access::{CallerContext, run_as_caller};
use tokio::time::Instant;

/// Maximum size of a request for a release, bytes.
pub(crate) const REQUEST_BYTES_MAX: usize = 16 << 20;
/// Larger Compose files are not stored.
const SOURCE_BYTES_MAX: usize = 512 << 10;
/// How long a request competes with other changes of its application.
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Returns a route's name as its key has it.
fn stored_name(route: &str) -> Result<String, JobError> {
    let mut key = synod_api_records::routes::route_key(route).map_err(JobError::Invalid)?;
    Ok(key.split_off(synod_api_records::routes::ROUTES.len()))
}

/// Returns the ID of a request that the node itself makes. JSON readers keep 53 bits.
pub(crate) fn new_id() -> u64 {
    RandomState::new().hash_one(()) >> 11
}

impl JobApi {
    async fn complete_spec(
        &self,
        spec: &mut Job,
        dry_run: bool,
        caller: &Caller,
    ) -> Result<(), JobError> {
        spec.validate().map_err(JobError::Invalid)?;
        *spec = spec.clone().with_zone_rules().map_err(JobError::Invalid)?;

        // A dry run comes before the uploads.
        if dry_run {
            return Ok(());
        }
        let permissions =
            Permissions { users: &self.keyspace.users(), principal: &caller.identity };
        let is_direct =
            permissions.may_write_directly(&JobChange::Stop { name: spec.name.clone() });
        self.pin_for(spec, is_direct, caller).await
    }

    async fn complete_update(
        &self,
        update: &mut Update,
        dry_run: bool,
        caller: &Caller,
    ) -> Result<(), JobError> {
        for spec in &mut update.services {
            self.complete_spec(spec, dry_run, caller).await?;
        }

        for (route, service) in std::mem::take(&mut update.hosts) {
            let target = RouteTarget { service: service.clone(), ..RouteTarget::default() };
            target.validate(&route).map_err(JobError::Invalid)?;
            if update
                .hosts
                .insert(stored_name(&route)?, service.clone())
                .is_some_and(|other| other != service)
            {
                return Err(JobError::Invalid(format!("the route {route} is listed twice")));
            }
        }
        Ok(())
    }

    /// Completes a deployment's specs and routes, and returns the Compose files to store.
    async fn complete(
        &self,
        deployment: &mut Deployment,
        dry_run: bool,
        caller: &Caller,
    ) -> Result<Option<Bytes>, JobError> {
        for spec in deployment.services.iter_mut().filter_map(|service| service.spec.as_mut()) {
            self.complete_spec(spec, dry_run, caller).await?;
        }

        let mut routes = BTreeMap::new();
        for (route, target) in std::mem::take(&mut deployment.routes) {
            let options: synod_api_records::routes::RouteOptions =
                crate::service::parse(json!(target.options))?;
            options.validate(&route).map_err(JobError::Invalid)?;
            if routes.insert(stored_name(&route)?, target).is_some() {
                return Err(JobError::Invalid(format!("the route {route} is listed twice")));
            }
        }
        deployment.routes = routes;
        let source = Bytes::from(json!(deployment.source).to_string());
        Ok((!deployment.source.is_empty() && source.len() <= SOURCE_BYTES_MAX).then_some(source))
    }

    pub(crate) async fn release(
        &self,
        mut request: ReleaseRequest,
        caller: &Caller,
    ) -> Result<Plan, JobError> {
        let application = request.application.clone();
        let users = self.keyspace.users();
        Submitter::of(Permissions { users: &users, principal: &caller.identity }, &request)?;
        if matches!(
            request.intent,
            Intent::Deploy(_)
                | Intent::Update(_)
                | Intent::RollbackService { .. }
                | Intent::Rollback { .. }
                | Intent::SetVariables { .. }
                | Intent::ResetVariables { .. }
        ) {
            self.await_upgrade().await?;
        }

        if let Intent::Update(update) = &mut request.intent {
            self.complete_update(update, request.dry_run, caller).await?;
        }

        if let Intent::Remove { has_events, .. } = &mut request.intent {
            *has_events = self.has_only_events(&application, caller).await?;
        }

        let mut source = None;
        let mut notices = Vec::<String>::new();
        let mut own_certificates = Vec::<certificates::CertificateChange>::new();
        if let Intent::Deploy(deployment) = &mut request.intent {
            check_release(&application, &deployment.monitoring.documents)
                .map_err(JobError::Invalid)?;
            source = self.complete(deployment, request.dry_run, caller).await?;
            if let Some(change) = &mut deployment.major_change {
                let users = self.keyspace.users();
                change.clearance =
                    self.clear_upgrades(Permissions { users: &users, principal: &caller.identity });
            }

            let wanted = certificates::take(deployment)?;
            own_certificates =
                self.plan_own_certificates(application.clone(), wanted, caller).await?;
            notices.extend(own_certificates.iter().map(|change| change.notice.clone()));
            if source.is_none() && !std::mem::take(&mut deployment.source).is_empty() {
                notices.push(format!(
                    "the Compose files are not kept, because they exceed {} KiB",
                    SOURCE_BYTES_MAX >> 10
                ));
            }
        }
        let deadline = Instant::now() + SUBMIT_TIMEOUT;
        for attempt in 0.. {
            match self.plan_release(request.clone(), attempt, caller).await? {
                // The release is acceptable. Its next plan finds the certificates, and so orders none.
                Ok(_) if !request.dry_run && !own_certificates.is_empty() => {
                    for change in std::mem::take(&mut own_certificates) {
                        self.store_certificate(change, caller).await?;
                    }
                }
                Ok(mut submission) => {
                    submission.plan.notices.extend(notices.clone());
                    submission
                        .plan
                        .notices
                        .extend(files::sealing_notice(&self.keyspace, &submission.files));
                    if request.dry_run
                        || self.store(&submission, source.as_ref(), &request, caller).await?
                    {
                        return Ok(submission.plan);
                    }
                }
                Err(JobError::Contended(_)) => {}
                Err(error) => return Err(error),
            }
            if Instant::now() > deadline {
                break;
            }
            tokio::time::sleep(RETRY_DELAY).await;
            self.keyspace.barrier().await.map_err(job_error)?;
        }
        Err(JobError::Contended(application))
    }

    /// The outer error is final. After the inner one, another attempt may succeed.
    async fn plan_release(
        &self,
        request: ReleaseRequest,
        attempt: u64,
        caller: &Caller,
    ) -> Result<Result<Submission, JobError>, JobError> {
        let keyspace = self.keyspace.clone();
        let plan = self.with_state(caller, move |replica, permissions| {
            let submitter = Submitter::of(permissions, &request)?;

            // The release records the other services too, whose values may be hidden from this user.
            // A plan shows nothing of them, and is denied if it would change one.
            let whole =
                writes_named_jobs(permissions, &request).then(|| Replica::from_keyspace(&keyspace));
            let replica = whole.as_ref().unwrap_or(replica);

            let scope = request.scope();
            let mut jobs = replica.view(&scope, Visibility::All)?;
            if scope != Scope::All && jobs.application(DEFAULT_APPLICATION).limits_jobs() {
                jobs = replica.view(&Scope::All, Visibility::All)?;
            }
            if let Some(job) = request.outdated_job(&jobs) {
                return Err(JobError::Contended(job.to_owned()));
            }

            let cluster = Cluster { jobs: &jobs, read: replica.reader(), now_ms: now_ms() };
            let read_file = |file: &str| {
                submitter.check_file_read(file)?;
                files::read(&keyspace, replica, file)
            };
            let mut submission = match submit(cluster, (&request, attempt), &submitter, &read_file)
            {
                Ok(submission) => submission,
                Err(error) => return Ok(Err(error)),
            };
            crate::routes::check_release(replica, &submission)?;
            submitter.plan_certificates(replica, &mut submission)?;
            Ok(Ok(submission))
        });
        plan.await
    }

    /// Returns whether the submission's conditions held.
    async fn store(
        &self,
        submission: &Submission,
        source: Option<&Bytes>,
        request: &ReleaseRequest,
        caller: &Caller,
    ) -> Result<bool, JobError> {
        let context = CallerContext::new(caller.identity.clone(), Some(caller.address.ip()));
        run_as_caller(context, files::write_all(&self.keyspace, &submission.files)).await?;
        let mut transactions = submission.transactions.clone();
        if let Some(((key, source), last)) =
            submission.source_key.as_ref().zip(source).zip(transactions.last_mut())
        {
            // It can hold passwords.
            let sealed = self.keyspace.sealer().seal(key.as_bytes(), source).map_err(job_error)?;
            last.changes.push(Change::Put(key.clone(), sealed, 0));
        }

        let jobs = request.named_jobs().join(",");
        let audited = match jobs.is_empty() {
            true => ("Release", &*request.application),
            false => ("JobWrite", &*jobs),
        };
        for txn in transactions {
            let admit =
                |permissions: Permissions<'_>| Submitter::of(permissions, request).map(drop);
            let write = transaction(&txn.conditions, &txn.changes);
            if !self.commit_for(caller, write, audited, admit).await? {
                return Ok(false);
            }
            txn.events.iter().for_each(JobEvent::log);
        }
        Ok(true)
    }

    pub(crate) async fn releases(
        &self,
        request: ReleasesRequest,
        caller: &Caller,
    ) -> Result<Vec<ReleaseStatus>, JobError> {
        let keyspace = self.keyspace.clone();
        let read = self.with_state(caller, move |replica, permissions| {
            let application = request.application.as_str();
            if request.with_source {
                Submitter::new(permissions, application)?.check_file_read(application)?;
            }
            let mut statuses =
                permissions.with_visibility(|visibility| list(replica, &request, visibility))?;
            let archive = Archive { read: replica.reader(), application };
            for status in statuses.iter_mut().filter(|_| request.with_source) {
                let Some((key, stored)) =
                    status.release.source.map(|n| archive.source(n)).transpose()?.flatten()
                else {
                    continue;
                };
                let text = keyspace.sealer().open(key.as_bytes(), &stored).map_err(job_error)?;
                status.source = synod_facts::decode(key.as_bytes(), &text)?;
            }
            Ok(statuses)
        });
        read.await
    }
}

pub(crate) fn list(
    replica: &Replica,
    request: &ReleasesRequest,
    visibility: Visibility<'_>,
) -> Result<Vec<ReleaseStatus>, JobError> {
    let application = request.application.as_str();
    let view = replica.view(&Scope::Application(application.into()), visibility)?;
    view.check_target_readable(application).map_err(JobError::Invalid)?;
    let archive = Archive { read: replica.reader(), application };
    let outcomes =
        view.targets.get(application).into_iter().flat_map(|stored| stored.record.outcomes());
    let wanted =
        outcomes.filter(|outcome| request.number.is_none_or(|number| number == outcome.number));
    let statuses = wanted.map(|outcome| {
        let release = match request.number {
            Some(number) => archive.whole_release(number)?,
            None => {
                let Release { number, kind, user, at_ms, commit, source, promoted_from, .. } =
                    archive.release(outcome.number)?;
                let content = Content::default();
                Release { number, kind, user, at_ms, commit, source, promoted_from, content }
            }
        };
        // An unreadable verdict must not stand in the way of a rollback.
        let stored = archive.assessment(outcome.number).ok().flatten();
        let assessment = stored.map(|(assessment, _)| assessment);

        Ok(ReleaseStatus { release, outcome, assessment, source: Vec::new() })
    });
    statuses.collect()
}
