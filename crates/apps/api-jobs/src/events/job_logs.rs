//! The job API's views of events: a job's lines, a page of entries, and the errors.

use super::log_filter::{LogFilter, line_of, position_text};
use super::{Api, Handled, json_response, run_blocking, unavailable};
use crate::access::{Permissions, check_job_access};
use crate::replica::Replica;
use http::{Method, StatusCode};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use synod_events::{Answer, Error, Event, Group, Kind, Selector, Want, label, millis, nanos};
use synod_http::{Caller, Request, Router, query_param, respond};
use synod_jobs::logs::{ACCESS_SUFFIX, LogEntry, LogLine, entries_by_time, parse_run, service_of};
use synod_jobs::{JobError, JobSnapshot, Scope, Visibility, now_ms};
use synod_kv_coordination::RequiredAccess;
use synod_kv_state::KeyPermission;

const ARCHIVE_PATH: &str = "/synod/job/archive";
const LINES_PATH: &str = "/synod/job/lines";
const ERRORS_PATH: &str = "/synod/job/errors";
/// How long before the requested time an error's first appearance is sought.
const LOOKBACK_MS: u64 = 86_400_000;
const GROUPS_MAX: usize = 100;

fn archive_permission(request: &Request) -> RequiredAccess {
    let is_access = query_param(request, "job").is_some_and(|job| job.ends_with(ACCESS_SUFFIX));
    match *request.method() {
        // The handler checks the job.
        Method::GET => RequiredAccess::User,
        Method::POST if is_access => RequiredAccess::REPORT_REQUESTS,
        Method::POST => RequiredAccess::Worker,
        _ => RequiredAccess::Root,
    }
}

/// The events that a request names. With neither name, all that the caller may read.
struct Target {
    application: Option<String>,
    /// A job, with its runs if it is a schedule.
    job: Option<String>,
    is_access: bool,
}

impl Target {
    fn of(request: &Request) -> Result<Target, Error> {
        let [application, job, access] =
            ["application", "job", "access"].map(|name| query_param(request, name));
        let access = access.or_else(|| Some(job.as_ref()?.strip_suffix(ACCESS_SUFFIX)?.to_owned()));

        let target = Target { application, is_access: access.is_some(), job: access.or(job) };
        let check = |job: &String| synod_jobs_placement::validate_name("job", job);
        target.job.iter().try_for_each(check).map_err(Error::Invalid)?;
        Ok(target)
    }

    fn selector(&self, kind: Kind) -> Selector {
        let selector =
            Selector::new(kind).optional_label(label::APPLICATION, self.application.as_deref());
        match &self.job {
            Some(job) if service_of(job) != job => selector.label(label::JOB, job),
            job => selector.optional_label(label::SERVICE, job.as_deref()),
        }
    }

    fn lines(&self) -> Selector {
        self.selector(if self.is_access { Kind::Request } else { Kind::Log })
    }

    fn line_of(&self, event: &Event) -> LogLine {
        line_of(event, if self.is_access { ACCESS_SUFFIX } else { "" })
    }
}

fn filter_of(request: &Request) -> Result<LogFilter, Error> {
    LogFilter::from_query(request.uri().query().unwrap_or_default())
}

fn warnings(answer: &Answer) -> Value {
    answer.gaps.iter().map(|gap| gap.message.as_str()).collect()
}

impl Api {
    pub(super) fn route_job_logs(&self, router: &mut Router) {
        self.route(router, ARCHIVE_PATH, archive_permission, Api::archive);
        self.route(router, LINES_PATH, |_| RequiredAccess::READ_OWN_JOBS, Api::entries);
        self.route(router, ERRORS_PATH, |_| RequiredAccess::READ_OWN_JOBS, Api::errors);
    }

    /// Any application may label its events with any service's name, so a job's own are those of its
    /// application.
    fn target(&self, request: &Request) -> Result<Target, Error> {
        let mut target = Target::of(request)?;
        if let (Some(job), None) = (&target.job, &target.application) {
            let replica = Replica::from_keyspace(&self.keyspace);
            let view =
                replica.view(&Scope::Job(job.clone()), Visibility::All).map_err(unavailable)?;
            target.application =
                view.jobs.get(job).map(|stored| stored.record.job.application_name().to_owned());
        }
        Ok(target)
    }

    async fn archive(self, request: Request, caller: Caller) -> Handled {
        if request.method() == Method::POST {
            return self.take_segment(request).await;
        }

        let target = self.target(&request)?;
        let job =
            target.job.as_deref().ok_or_else(|| Error::Invalid("name a job with ?job=".into()))?;
        if let Err(rejection) =
            check_job_access(&self.keyspace, &caller, job, None, KeyPermission::Read)
        {
            return Ok(rejection.to_response());
        }

        let filter = filter_of(&request)?;
        let answer = self.events.query(&caller.identity, filter.request(target.lines())).await?;

        let is_cut = answer.has_more && filter.tail != Some(answer.page.len());
        let truncated = is_cut || !answer.gaps.is_empty();
        let lines = Vec::from_iter(answer.page.iter().map(|event| target.line_of(event)));
        json_response(
            json!({"lines": lines, "truncated": truncated, "warnings": warnings(&answer)})
                .to_string(),
        )
    }

    /// Returns whether the caller may not know of the target's job. Its events outlive its record, but
    /// only those who may read all jobs can ask for them by its name.
    fn is_hidden(&self, caller: &Caller, target: &Target) -> Result<bool, Error> {
        let Some(job) = &target.job else { return Ok(false) };
        let users = self.keyspace.users();

        let permissions = Permissions { users: &users, principal: &caller.identity };
        let is_hidden = permissions.with_visibility(|visibility| match visibility {
            Visibility::All => Ok(false),
            _ => {
                let view = Replica::from_keyspace(&self.keyspace)
                    .view(&Scope::Job(job.clone()), visibility)?;
                Ok(!view.jobs.contains_key(job))
            }
        });
        is_hidden.map_err(unavailable)
    }

    async fn entries(self, request: Request, caller: Caller) -> Handled {
        let began_ms = now_ms();
        let target = self.target(&request)?;
        let filter = filter_of(&request)?;
        if self.is_hidden(&caller, &target)? {
            return not_found(target);
        }

        let ask = |selector| self.events.query(&caller.identity, filter.request(selector));
        let wants_errors = !target.is_access
            && (filter.errors_only || filter.whole_errors && filter.grep.is_some());
        let errors =
            if wants_errors { ask(target.selector(Kind::Error)).await? } else { Answer::default() };
        let lines =
            if filter.errors_only { Answer::default() } else { ask(target.lines()).await? };

        let body = run_blocking(move || {
            let mut body = page_of(&target, &filter, &lines, &errors);
            body["now_ms"] = began_ms.into();
            body["warnings"] = warnings(if filter.errors_only { &errors } else { &lines });
            Ok(body.to_string())
        });
        json_response(body.await?)
    }

    async fn errors(self, request: Request, caller: Caller) -> Handled {
        let began_ms = now_ms();
        let target = self.target(&request)?;
        let filter = filter_of(&request)?;
        if self.is_hidden(&caller, &target)? {
            return not_found(target);
        }

        let mut request = filter.request(target.selector(Kind::Error));
        request.want = Want::Groups(vec![label::SERVICE.into(), "error".into()]);
        let recent = self.events.query(&caller.identity, request.clone()).await?;

        let since_ms = filter.since_ms.unwrap_or(0);
        let mut earlier = Vec::new();
        if since_ms > 0 && !recent.groups.is_empty() {
            request.since_ns = Some(nanos(since_ms.saturating_sub(LOOKBACK_MS)));
            request.until_ns = Some(nanos(since_ms));
            earlier = self.events.query(&caller.identity, request).await?.groups;
        }

        let body = run_blocking(move || {
            let view = Replica::from_keyspace(&self.keyspace).view(&Scope::All, Visibility::All);
            let mut body =
                list_errors(&*view.map_err(unavailable)?, &recent.groups, earlier, since_ms);
            body["has_more"] = recent.has_more.into();
            body["now_ms"] = began_ms.into();
            body["warnings"] = warnings(&recent);
            Ok(body.to_string())
        });
        json_response(body.await?)
    }
}

fn not_found(target: Target) -> Handled {
    let error = JobError::NotFound(target.job.unwrap_or_default());
    Ok(respond(StatusCode::NOT_FOUND, "text/plain", format!("{error}\n")))
}

/// Splits an error into its lines, of which the first and the last have their true offsets.
fn lines_of_error(error: &Event) -> Vec<LogLine> {
    let first = line_of(error, "");
    let mut offset = first.offset;

    let mut lines = Vec::from_iter(error.line.split('\n').map(|text| {
        let line = LogLine { offset, text: text.to_owned(), run: first.run.clone(), ..first };
        offset += text.len() as u64 + 1;
        line
    }));
    if let (Some(last), Ok(offset)) = (lines.last_mut(), error.field("last_offset").parse()) {
        last.offset = offset;
    }
    lines
}

/// Joins the matching lines with the matching errors, which replace their own lines.
fn page_of(target: &Target, filter: &LogFilter, lines: &Answer, errors: &Answer) -> Value {
    let is_forward = filter.start.is_some();

    // Beyond the end of a full answer, the other one would leave holes.
    let edge = |answer: &Answer| {
        let event = if is_forward { answer.page.last() } else { answer.page.first() };
        event.filter(|_| answer.has_more).map(|event| event.position)
    };
    let is_within = |event: &&Event| {
        let mut edges = [edge(lines), edge(errors)].into_iter().flatten();
        edges.all(|edge| if is_forward { event.position <= edge } else { event.position >= edge })
    };

    let whole = Vec::from_iter(errors.page.iter().filter(is_within).map(lines_of_error));
    let spans = BTreeMap::from_iter(whole.iter().map(|lines| {
        ((lines[0].run.clone(), lines[0].stream, lines[0].offset), lines[lines.len() - 1].offset)
    }));
    let is_in_error = |line: &LogLine| {
        let nearest = spans.range(..=(line.run.clone(), line.stream, line.offset)).next_back();
        nearest.is_some_and(|((run, stream, _), last)| {
            *run == line.run && *stream == line.stream && line.offset <= *last
        })
    };

    let mut single =
        Vec::from_iter(lines.page.iter().filter(is_within).map(|event| target.line_of(event)));
    single.retain(|line| !is_in_error(line));
    let found = entries_by_time(single)
        .into_iter()
        .map(|LogEntry { lines, error }| (lines, error.is_some()));

    let mut entries = Vec::from_iter(found.chain(whole.into_iter().map(|lines| (lines, true))));
    entries.sort_by_key(|(lines, _)| lines[0].time_ms);

    // The next page is found by these, so they are in the store's order.
    let events = || lines.page.iter().chain(&errors.page).filter(is_within);
    let text = |event: &Event| position_text(&target.line_of(event));
    let first = events().min_by_key(|event| event.position).map(text);
    let last = events().max_by_key(|event| event.position).map(text);

    let entries = entries.into_iter().map(|(lines, is_error)| {
        let own = lines.iter().map(|line| json!([line.time_ms, line.offset, line.text]));
        json!({"run": lines[0].run, "stream": lines[0].stream, "is_error": is_error, "lines": Value::from_iter(own)})
    });
    json!({"entries": Value::from_iter(entries), "first": first, "last": last, "has_more": lines.has_more || errors.has_more})
}

/// Returns the version in which a group first appeared, and whether no later one exists.
fn first_version(view: &JobSnapshot, group: &Group) -> Option<(u64, bool)> {
    let run = group.first_labels.get(label::RUN)?;
    let (job, task) = parse_run(run)?;
    let record = &view.jobs.get(job).filter(|stored| stored.record.job.is_service)?.record;

    let by_time = || record.version_at(millis(group.first.time_ns));
    let version = view.version_of_run(job, task, run).or_else(by_time)?;
    Some((version, version == record.rollout.newest_version()))
}

/// Lists the errors since a time, the new ones first.
fn list_errors(view: &JobSnapshot, recent: &[Group], earlier: Vec<Group>, since_ms: u64) -> Value {
    let earlier =
        BTreeMap::from_iter(earlier.into_iter().map(|group| (group.values.clone(), group)));
    let mut pairs =
        Vec::from_iter(recent.iter().map(|it| (earlier.get(&it.values).unwrap_or(it), it)));
    pairs.sort_by_key(|(oldest, _)| std::cmp::Reverse(oldest.first));

    let mut groups = Vec::new();
    for (oldest, Group { values, count, last, .. }) in pairs {
        let first_ms = millis(oldest.first.time_ns);
        let version = first_version(view, oldest);
        let is_new = first_ms >= since_ms && version.is_none_or(|(_, is_newest)| is_newest);

        let run = last.label(label::RUN);
        let last_version =
            parse_run(run).and_then(|(job, task)| view.version_of_run(job, task, run));
        groups.push(json!({
            "job": values[0], "id": values[1], "count": count, "first_ms": first_ms, "last_ms": last.time_ms(),
            "first_version": version.map(|it| it.0), "is_new": is_new, "line": position_text(&line_of(last, "")),
            "message": last.field("message"), "location": last.field("location"), "last_version": last_version,
        }));
    }

    groups.sort_by_key(|group| group["is_new"] == false);
    let total = groups.len();
    groups.truncate(GROUPS_MAX);
    json!({"errors": groups, "total": total})
}
