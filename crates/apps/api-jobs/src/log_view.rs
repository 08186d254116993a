//! The console's views of logs: a page of lines, and the errors in them.

use crate::log_search::{Found, Searcher, Target};
use crate::{masking, output};
use http::{Response, StatusCode};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use synod_http::{Body, Caller, Request, Router, query_param, respond};
use synod_jobs::logs::{
    ErrorGroup, LogEntry, LogFilter, LogLine, entries_by_time, group_errors, is_inner_line,
    parse_run,
};
use synod_jobs::{JobError, JobSnapshot, now_ms};
use synod_jobs_secrets::SecretCache;

pub(crate) use synod_jobs::api::LINES_PATH;

pub(crate) const ERRORS_PATH: &str = "/synod/job/errors";
/// How long before the requested time an error's first appearance is sought.
const LOOKBACK_MS: u64 = 86_400_000;
const GROUPS_MAX: usize = 100;

pub(crate) fn route(router: &mut Router, searcher: Searcher, secrets: &SecretCache) {
    for path in [LINES_PATH, ERRORS_PATH] {
        let searcher = searcher.clone();
        let secrets = secrets.clone();
        router.route(path, output::permission, move |request: Request, caller: Caller| {
            handle(searcher.clone(), secrets.clone(), path == ERRORS_PATH, request, caller)
        });
    }
}

async fn handle(
    searcher: Searcher,
    secrets: SecretCache,
    wants_errors: bool,
    request: Request,
    caller: Caller,
) -> Response<Body> {
    let refuse = |status, reason: String| respond(status, "text/plain", reason + "\n");
    let [application, job, access] =
        ["application", "job", "access"].map(|name| query_param(&request, name));
    let is_access = access.is_some();
    let job = access.or(job);

    let mut filter = match LogFilter::from_query(request.uri().query().unwrap_or_default()) {
        Ok(filter) => filter,
        Err(reason) => return refuse(StatusCode::BAD_REQUEST, reason),
    };
    if let Some(Err(reason)) =
        job.as_ref().map(|job| synod_jobs_placement::validate_name("job", job))
    {
        return refuse(StatusCode::BAD_REQUEST, reason);
    }
    let since_ms = filter.since_ms.unwrap_or(0);
    let began_ms = now_ms();
    if wants_errors {
        (filter.since_ms, filter.errors_only) = (Some(since_ms.saturating_sub(LOOKBACK_MS)), true);
    }

    let is_masked = !wants_errors && query_param(&request, "masked").as_deref() == Some("1");
    if is_masked && filter.grep.is_some() && filter.selects_entries() {
        return refuse(StatusCode::BAD_REQUEST, "a masked search for errors takes no grep".into());
    }

    let search = if is_masked { masking::without_pattern(&filter) } else { filter.clone() };
    let found = match searcher.search(caller, Target { application, job, is_access }, &search).await
    {
        Ok(found) => found,
        Err(e @ JobError::NotFound(_)) => return refuse(StatusCode::NOT_FOUND, e.to_string()),
        Err(e @ JobError::Denied(_)) => return refuse(StatusCode::FORBIDDEN, e.to_string()),
        Err(e) => return refuse(StatusCode::SERVICE_UNAVAILABLE, e.to_string()),
    };
    let render = move || -> Result<String, String> {
        let Found { view, page, warnings } = found;
        if is_masked {
            let known = secrets.current()?;
            let logs = masking::mask_logs(page, warnings, &filter, &known)?;
            return serde_json::to_string(&logs).map_err(|e| e.to_string());
        }

        let has_more = page.truncated || filter.tail == Some(page.lines.len());
        let found = match has_more && filter.selects_entries() {
            true => without_cut_trace(page.lines, filter.start.is_some()),
            false => page.lines,
        };

        let mut body = if wants_errors {
            let jobs = BTreeSet::from_iter(
                found.iter().filter_map(|line| Some(parse_run(&line.run)?.0.to_owned())),
            );

            let mut list = errors(&view, found, since_ms);
            secrets.current()?.mask_report(&mut list, |job| jobs.contains(job));
            list
        } else {
            lines(found)
        };

        (body["has_more"], body["now_ms"]) = (has_more.into(), began_ms.into());
        body["warnings"] = json!(warnings);
        Ok(body.to_string())
    };
    match synod_task::spawn_blocking(render).await.unwrap_or_else(|e| Err(e.to_string())) {
        Ok(body) => respond(StatusCode::OK, "application/json", body),
        Err(reason) => refuse(StatusCode::INTERNAL_SERVER_ERROR, reason),
    }
}

/// Leaves a trace at the cut edge of a page to the next page, where it is whole.
fn without_cut_trace(mut lines: Vec<LogLine>, keeps_oldest: bool) -> Vec<LogLine> {
    let count = lines.len();
    let half = lines.len() / 2;
    let is_border = |at: &usize| !lines[at - 1..=*at].iter().any(|line| is_inner_line(&line.text));
    let kept = match keeps_oldest {
        true => 0..(half + 1..count).rfind(is_border).unwrap_or(count),
        false => (1..half).find(is_border).unwrap_or(0)..count,
    };
    lines.drain(kept).collect()
}

fn lines(lines: Vec<LogLine>) -> Value {
    let [first, last] =
        [lines.first(), lines.last()].map(|it| it.map(|it| it.position().to_string()));
    let entry = |LogEntry { lines, error }: LogEntry| {
        let LogLine { run, stream, .. } = &lines[0];
        let own = lines.iter().map(|line| json!([line.time_ms, line.offset, line.text]));
        json!({"run": run, "stream": stream, "is_error": error.is_some(), "lines": Value::from_iter(own)})
    };
    json!({"entries": Value::from_iter(entries_by_time(lines).into_iter().map(entry)), "first": first, "last": last})
}

/// Returns the version in which a group first appeared, and whether no later one exists.
fn first_version(view: &JobSnapshot, group: &ErrorGroup) -> Option<(u64, bool)> {
    let (job, task) = parse_run(&group.first_run)?;
    let record = &view.jobs.get(job).filter(|stored| stored.record.job.is_service)?.record;
    let by_time = || record.version_at(group.first_ms);
    let version = view.version_of_run(job, task, &group.first_run).or_else(by_time)?;
    Some((version, version == record.rollout.newest_version()))
}

/// Lists the errors since a time, the new ones first. The runs of a schedule count as the schedule.
fn errors(view: &JobSnapshot, lines: Vec<LogLine>, since_ms: u64) -> Value {
    let service_of = |run: &str| {
        let job = parse_run(run).map_or(run, |(job, _)| job);
        let owner = job.rsplit_once('.').map(|(owner, _)| owner);
        let has_run = |owner: &&str| view.runs_of(owner).iter().any(|it| it.record.job.name == job);
        owner.filter(has_run).unwrap_or(job).to_owned()
    };
    let mut groups = Vec::new();
    for group in group_errors(lines, since_ms, service_of).into_iter().rev() {
        let version = first_version(view, &group);
        let is_new = group.first_ms >= since_ms && version.is_none_or(|(_, is_newest)| is_newest);
        let ErrorGroup { service, id, count, first_ms, last_ms, last_position, latest, .. } = group;
        let run = last_position.run();
        let last_version =
            parse_run(run).and_then(|(job, task)| view.version_of_run(job, task, run));
        groups.push(json!({
            "job": service, "id": id, "count": count, "first_ms": first_ms, "last_ms": last_ms,
            "first_version": version.map(|it| it.0), "is_new": is_new, "line": last_position.to_string(),
            "message": latest.message, "location": latest.location, "last_version": last_version,
        }));
    }
    groups.sort_by_key(|group| group["is_new"] == false);
    let total = groups.len();
    groups.truncate(GROUPS_MAX);
    json!({"errors": groups, "total": total})
}
