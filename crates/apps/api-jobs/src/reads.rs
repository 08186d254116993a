//! The job API's read methods.

use crate::logs::fetch_output;
use crate::service::JobApi;
use crate::tickets::{self, TicketSigner};
use base64::prelude::{BASE64_STANDARD, Engine};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;
use synod_http::Caller;
use synod_jobs::api::{
    Form, GetRequest, GetResponse, ListRequest, ListResponse, OutputRequest, OutputResponse,
    PlanRequest, ReadEntry, ReadRequest, ReadResponse, WAIT_MS_MAX,
};
use synod_jobs::{
    DryRun, Entries, JobError, JobSnapshot, PAGE_JOBS_MAX, Scope, Visibility, dry_run, now_ms,
};
use synod_jobs_rules::status::detail::output_location;
use synod_jobs_rules::status::json::status_json;
use tokio::time::Instant;

/// The minimum interval between checks of a scope while other keys change.
const RECHECK_INTERVAL: Duration = Duration::from_millis(25);
/// Limits on fetching a part of a task's output from its node.
const OUTPUT_BYTES_MAX: u64 = 8 << 20;
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(3);

fn fingerprint(entries: &Entries) -> String {
    let mut hasher = DefaultHasher::new();
    entries.iter().for_each(|(key, entry)| (key, entry.modified).hash(&mut hasher));
    format!("{:016x}", hasher.finish())
}

impl JobApi {
    /// Waits while a scope has the fingerprint `seen`. Returns whether it has changed.
    async fn wait_for_change(
        &self,
        scope: &Scope,
        seen: Option<&String>,
        wait_ms: u64,
        caller: &Caller,
    ) -> Result<bool, JobError> {
        let Some(seen) = seen else { return Ok(false) };
        let deadline = Instant::now() + Duration::from_millis(wait_ms.min(WAIT_MS_MAX));
        let mut permissions = self.keyspace.changes();
        let mut revisions = self.keyspace.handle().feed().subscribe();
        loop {
            permissions.mark_unchanged();
            revisions.mark_unchanged();
            let scope = scope.clone();
            let started = Instant::now();
            let current = self.with_state(caller, move |replica, permissions| {
                permissions.with_visibility(|sees| Ok(fingerprint(&replica.select(&scope, sees)?)))
            });
            if current.await? != *seen {
                return Ok(true);
            }
            // A large scope is checked less often.
            tokio::time::sleep(RECHECK_INTERVAL.max(started.elapsed())).await;
            let has_changed = tokio::select! {
                changed = permissions.changed() => changed.is_ok(),
                changed = revisions.changed() => changed.is_ok(),
                () = tokio::time::sleep_until(deadline) => false,
            };
            if !has_changed || Instant::now() >= deadline {
                return Ok(false);
            }
        }
    }

    /// Returns the keys of a scope, from which the command line builds its snapshot.
    pub(super) async fn read(
        &self,
        request: ReadRequest,
        form: Form,
        caller: &Caller,
    ) -> Result<ReadResponse, JobError> {
        let ReadRequest { scope, since, fingerprint: seen, wait_ms, explain } = request;
        let has_changed = self.wait_for_change(&scope, seen.as_ref(), wait_ms, caller).await?;
        let read = self.with_state(caller, move |replica, permissions| {
            permissions.with_visibility(|visibility| {
                let entries = replica.select(&scope, visibility)?;
                let obstacles = if explain && !has_changed {
                    replica.blocked_reasons(&JobSnapshot::from_entries(&entries), visibility)?
                } else {
                    Default::default()
                };
                Ok(ReadResponse {
                    revision: replica.revision,
                    fingerprint: fingerprint(&entries),
                    entries: entries
                        .iter()
                        .map(|(k, v)| ReadEntry::new(k, v, since, form))
                        .collect(),
                    obstacles,
                })
            })
        });
        read.await
    }

    /// Returns a job's status. If the request has a fingerprint, first waits for it to change.
    pub(super) async fn get(
        &self,
        request: GetRequest,
        caller: &Caller,
    ) -> Result<GetResponse, JobError> {
        let GetRequest { name, fingerprint: seen, wait_ms } = request;
        let scope = Scope::Job(name.clone());
        let has_changed = self.wait_for_change(&scope, seen.as_ref(), wait_ms, caller).await?;
        let get = self.with_state(caller, move |replica, permissions| {
            permissions.with_visibility(|visibility| {
                let entries = replica.select(&scope, visibility)?;
                let mut view = JobSnapshot::from_entries(&entries);
                view.blocked_reasons = Some(if has_changed {
                    Default::default()
                } else {
                    replica.blocked_reasons(&view, visibility)?
                });
                view.check_job_readable(&name).map_err(JobError::Invalid)?;

                let stored =
                    view.jobs.get(&name).ok_or_else(|| JobError::NotFound(name.clone()))?;
                let record = &stored.record;
                let is_service = record.job.is_service;
                Ok(GetResponse {
                    status: status_json(&view, stored, now_ms()),
                    revision: stored.modified,
                    fingerprint: fingerprint(&entries),
                    is_healthy: is_service
                        && !record.rollout.in_progress
                        && view.healthy_count(record) == view.desired_count(&record.job),
                    failure: is_service.then(|| view.failure(record, now_ms())).flatten(),
                })
            })
        });
        get.await
    }

    /// Returns the status of a page of jobs, and where the next page starts.
    pub(super) async fn list(
        &self,
        ListRequest { after, application }: ListRequest,
        caller: &Caller,
    ) -> Result<ListResponse, JobError> {
        let scope = Scope::Page { after, application };
        let list = self.with_state(caller, move |replica, permissions| {
            permissions.with_visibility(|visibility| {
                let mut view = Arc::unwrap_or_clone(replica.view(&scope, visibility)?);
                view.blocked_reasons = Some(replica.blocked_reasons(&view, visibility)?);
                Ok(ListResponse {
                    jobs: view.jobs.values().map(|job| status_json(&view, job, now_ms())).collect(),
                    next: view.jobs.keys().nth(PAGE_JOBS_MAX - 1).cloned(),
                })
            })
        });
        list.await
    }

    /// Returns the next part of the output of a task's latest run.
    pub(super) async fn output(
        &self,
        OutputRequest { name, task, stderr, offset }: OutputRequest,
        caller: &Caller,
    ) -> Result<OutputResponse, JobError> {
        let location = self.with_state(caller, move |replica, permissions| {
            let scope = Scope::Job(name.clone());
            let view =
                permissions.with_visibility(|visibility| replica.view(&scope, visibility))?;
            view.check_job_readable(&name).map_err(JobError::Invalid)?;
            view.jobs.get(&name).ok_or_else(|| JobError::NotFound(name.clone()))?;
            Ok(output_location(&view, &name, task))
        });
        let Some((address, run)) = location.await? else { return Ok(OutputResponse::default()) };
        let ticket = tickets::issue(&TicketSigner::from_keyspace(&self.keyspace), &run, now_ms());
        let ticket = ticket.unwrap_or_default();
        let stream = if stderr { "stderr" } else { "stdout" };
        let encoded: String = form_urlencoded::byte_serialize(run.as_bytes()).collect();
        let query = format!("task={encoded}&ticket={ticket}&stream={stream}&from={offset}");
        let fetch = fetch_output(&self.output_access, &address, &query, OUTPUT_BYTES_MAX);
        Ok(match tokio::time::timeout(OUTPUT_TIMEOUT, fetch).await {
            Ok(Some((offset, bytes))) => OutputResponse {
                run: Some(run),
                offset: Some(offset),
                data: Some(BASE64_STANDARD.encode(bytes)),
            },
            _ => OutputResponse::default(),
        })
    }

    /// Runs the scheduler for a job without writing anything.
    pub(super) async fn plan(
        &self,
        PlanRequest { job }: PlanRequest,
        caller: &Caller,
    ) -> Result<DryRun, JobError> {
        job.validate().map_err(JobError::Invalid)?;
        let plan = self.with_state(caller, move |replica, permissions| {
            permissions.with_visibility(|visibility| {
                let view = replica.view(&Scope::All, Visibility::All)?;
                if !matches!(visibility, Visibility::All) {
                    permissions.check_job(&view, &job)?;
                }
                view.check_planned_quotas(&job).map_err(JobError::Invalid)?;
                Ok(dry_run(&view, &job, visibility))
            })
        });
        plan.await
    }
}
