//! The jobs page, from this node's replica. Its list shows only the latest jobs, so filtering runs here over all of them.

use crate::access::Permissions;
use crate::output;
use crate::private_values::hide_from;
use crate::status::{JOBS_PATH, network_status, read_snapshot, requested_job};
use http::StatusCode;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use synod_http::{Caller, Request, Router, query_param, respond};
use synod_jobs::{JobSnapshot, NodeStatus, Visibility, now_ms};
use synod_jobs_rules::status::detail::job_detail;
use synod_kv_services::Keyspace;

/// Registers the jobs page.
pub fn route(router: &mut Router, keyspace: Keyspace) {
    router.route(JOBS_PATH, output::permission, move |request: Request, caller: Caller| {
        let keyspace = keyspace.clone();
        let job = requested_job(&request);
        let [find, state] =
            ["find", "state"].map(|name| query_param(&request, name).unwrap_or_default());
        let page = move || -> Result<Option<String>, &'static str> {
            let handle = keyspace.handle();
            let view =
                read_snapshot(handle).ok_or("this node cannot read its copy of the keyspace")?;
            if job.as_ref().is_some_and(|job| view.check_job_readable(job).is_err()) {
                return Err("a record of this job cannot be read");
            }
            let published = handle.published();
            let permissions = Permissions { users: published.users(), principal: &caller.identity };
            let page = permissions.with_visibility(|visibility| match job {
                Some(job) => Ok(detail(&view, visibility, &job).map(|mut detail| {
                    hide_from(&keyspace, &caller.identity, &mut detail);
                    detail.to_string()
                })),
                None => {
                    let mut report = report(&view, visibility, &find, &state);
                    if matches!(visibility, Visibility::All) {
                        report["network"] = json!(network_status(handle, &view));
                    }
                    Ok(Some(report.to_string()))
                }
            });
            Ok(page.ok().flatten())
        };
        async move {
            match synod_task::spawn_blocking(page).await.unwrap_or(Err("the request failed")) {
                Ok(Some(text)) => respond(StatusCode::OK, "application/json", text),
                Ok(None) => respond(StatusCode::NOT_FOUND, "text/plain", "job not found\n"),
                Err(reason) => {
                    respond(StatusCode::SERVICE_UNAVAILABLE, "text/plain", format!("{reason}\n"))
                }
            }
        }
    });
}

/// Replaces the reason why a job is pending with one that names no job hidden from the caller.
fn limit_reason(view: &JobSnapshot, visibility: Visibility<'_>, job: &str, reason: &mut String) {
    if !reason.is_empty() && !matches!(visibility, Visibility::All) {
        let pending = view.blocked_reasons_of(job, visibility, now_ms()).pending;
        *reason = pending.map(|explanation| explanation.to_string()).unwrap_or_default();
    }
}

fn detail(view: &JobSnapshot, visibility: Visibility<'_>, job: &str) -> Option<Value> {
    view.jobs
        .get(job)
        .filter(|stored| visibility.includes(stored.record.job.application_name()))?;
    let mut detail = job_detail(view, job, now_ms())?;
    limit_reason(view, visibility, job, &mut detail.pending_reason);
    serde_json::to_value(&detail).ok()
}

/// Returns the job report with counts per state and the drained nodes. `find` filters by name
/// substring and `state` by state; both may be empty.
fn report(view: &JobSnapshot, visibility: Visibility<'_>, find: &str, state: &str) -> Value {
    let mut states = BTreeMap::<&str, usize>::new();
    let now_ms = now_ms();
    let mut report = view.report(now_ms, |record| {
        if !record.job.name.contains(find) || !visibility.includes(record.job.application_name()) {
            return false;
        }
        let status = JobSnapshot::status_name(record, view.task_counts(record));
        *states.entry(status).or_default() += 1;
        state.is_empty() || state == status
    });
    for job in &mut report.jobs {
        limit_reason(view, visibility, &job.job, &mut job.pending_reason);
    }
    if !matches!(visibility, Visibility::All) {
        return json!({"jobs": report.jobs, "states": states, "own_jobs_only": true});
    }
    let mut report = json!(report);
    report["states"] = json!(states);
    let with_zone = |status: NodeStatus| {
        let offered = view.offers.get(&status.node).map(|offer| &offer.record.attributes);
        let recorded = view.nodes.get(&status.node).map(|node| &node.record.attributes);
        let mut entry = json!(status);
        if let Some(zone) = offered.or(recorded).and_then(|attributes| attributes.get("zone")) {
            entry["zone"] = zone.as_str().into();
        }
        entry
    };
    report["node_states"] = view.node_statuses(now_ms).into_iter().map(with_zone).collect();
    report["drained"] = view.drains.keys().cloned().collect();
    report
}
