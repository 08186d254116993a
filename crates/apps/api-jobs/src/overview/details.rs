//! The paths below `/synod/applications`: an application's state, the differences between its
//! releases, the progress of an action, and the tasks of a machine.

use super::{masking, state};
use crate::replica::Replica;
use crate::service::{JobApi, error_response, job_error};
use http::StatusCode;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use synod_changes::differences::{compare, compare_services, route_notes};
use synod_changes::progress::{Report, State};
use synod_http::{Caller, Request, RequiredAccess, Router, respond};
use synod_jobs::api::ReleasesRequest;
use synod_jobs::model::releases::{
    Cluster, Progress, RouteNote, RunKind, completion_progress, rollback_warning, rollout_progress,
};
use synod_jobs::model::status::machine::machine_tasks;
use synod_jobs::model::volumes::operations::OperationQuery;
use synod_jobs::{JobError, Scope, Visibility, now_ms};

const STATE_PATH: &str = "/synod/applications/state";
const DIFF_PATH: &str = "/synod/applications/diff";
const PROGRESS_PATH: &str = "/synod/applications/progress";
const MACHINE_PATH: &str = "/synod/applications/machine";
/// The most jobs whose progress one request asks for.
const JOBS_MAX: usize = 200;

type Query = BTreeMap<String, String>;

fn parameter<T: std::str::FromStr>(query: &Query, name: &str) -> Result<T, JobError> {
    let invalid = || JobError::Invalid(format!("the parameter `{name}` is missing or invalid"));
    query.get(name).and_then(|text| text.parse().ok()).ok_or_else(invalid)
}

fn diff(replica: &Replica, visibility: Visibility<'_>, query: &Query) -> Result<Value, JobError> {
    let content = |number: u64| -> Result<_, JobError> {
        let application = parameter::<String>(query, "name")?;
        let missing = JobError::Invalid(format!("{application} has no release {number}"));
        let request = ReleasesRequest { application, number: Some(number), with_source: false };
        let status = crate::releases::list(replica, &request, visibility)?.pop().ok_or(missing)?;
        Ok(status.release.content)
    };
    let old = content(parameter(query, "from")?)?;
    let new = content(parameter(query, "to")?)?;
    let known = masking::secrets_of(old.services.iter().chain(&new.services).map(|one| &one.spec));

    // A rollback starts from the routes as they are, and does not restore all that differs.
    let is_rollback = query.contains_key("rollback") && parameter::<bool>(query, "rollback")?;
    let mut by_setting = BTreeMap::<String, Vec<Value>>::new();
    let (settings, notes) = if is_rollback {
        let application = parameter::<String>(query, "name")?;
        let jobs = replica.view(&Scope::Application(application.clone()), visibility)?;
        if let Some(text) = rollback_warning(&jobs, &application, parameter(query, "to")?) {
            by_setting.insert("data".into(), vec![json!({ "text": text, "widens": false })]);
        }

        let cluster = Cluster { jobs: &jobs, read: replica.reader(), now_ms: now_ms() };
        let notes = cluster.preview_route_rollback(&application, new.clone())?;
        (compare_services(&old, &new, true), notes)
    } else {
        (compare(&old, &new, true), route_notes(&old, &new))
    };

    for note in &notes {
        let RouteNote { route, widens, .. } = note;
        let shown = json!({ "text": note.to_string(), "widens": widens });
        by_setting.entry(format!("route {route}")).or_default().push(shown);
    }

    let mut rows = Vec::new();
    for (setting, sides) in settings {
        let sides = sides.map(|side| masking::shown(&setting, side, &known));
        let mut row = json!({ "setting": setting, "old": sides[0], "new": sides[1] });
        if let Some(notes) = by_setting.remove(&setting) {
            row["notes"] = notes.into();
        }
        rows.push(row);
    }
    for (setting, notes) in by_setting {
        rows.push(json!({ "setting": setting, "old": null, "new": null, "notes": notes }));
    }

    Ok(rows.into())
}

/// `goal` is `JOB:VERSION`, `JOB:stopped` or `JOB:finished`.
fn job_progress(
    replica: &Replica,
    visibility: Visibility<'_>,
    goal: &str,
) -> Result<Report, JobError> {
    let invalid = || JobError::Invalid("expected JOB:VERSION, JOB:stopped or JOB:finished".into());
    let (name, goal) = goal.rsplit_once(':').ok_or_else(invalid)?;
    let view = replica.view(&Scope::Job(name.into()), visibility)?;
    view.check_job_readable(name).map_err(JobError::Invalid)?;
    let record = &view.jobs.get(name).ok_or_else(|| JobError::NotFound(name.into()))?.record;
    let progress = match goal {
        "finished" => completion_progress(&view, record),
        "stopped" if view.has_ended(record) => Progress::Complete,
        "stopped" if record.stopped => Progress::Pending,
        "stopped" => Progress::Failed(format!("{name} was started again").into()),
        version => rollout_progress(&view, name, version.parse().map_err(|_| invalid())?, now_ms()),
    };
    let mut report = Report::of_job(&view, record, progress);
    let obstacles = replica.blocked_reasons(&view, visibility)?.into_values();
    report.lines.extend(obstacles.filter_map(|one| Some(one.pending.or(one.update)?.to_string())));
    Ok(report)
}

fn progress(
    replica: &Replica,
    visibility: Visibility<'_>,
    query: &Query,
) -> Result<Value, JobError> {
    if let Some(goals) = query.get("jobs") {
        if goals.split(',').count() > JOBS_MAX {
            return Err(JobError::Invalid(format!("expected at most {JOBS_MAX} jobs")));
        }
        let reports = goals.split(',').map(|goal| job_progress(replica, visibility, goal));
        let reports = reports.collect::<Result<Vec<Report>, JobError>>()?;
        return Ok(json!(reports.into_iter().reduce(Report::and)));
    }
    let name: String = parameter(query, "name")?;
    let view = replica.view(&Scope::Application(name.clone()), visibility)?;
    view.check_target_readable(&name).map_err(JobError::Invalid)?;
    let missing = || JobError::Invalid(format!("{name} has no record of this work"));
    let target = &view.targets.get(&name).ok_or_else(missing)?.record;
    let report = if query.contains_key("run") {
        let id: u64 = parameter(query, "run")?;
        target.runs().find(|run| run.id == id).map(|run| Report::of_run(&view, run))
    } else {
        let number: u64 = parameter(query, "release")?;
        let run = target.runs().find(|run| run.kind == RunKind::Release(number));
        let outcome = target.earlier.iter().find(|outcome| outcome.number == number);
        run.map(|run| Report::of_run(&view, run)).or(outcome.map(Report::of_outcome))
    };
    let mut report = report.ok_or_else(missing)?;
    if report.state == State::Running {
        let obstacles = replica.blocked_reasons(&view, visibility)?.into_values();
        let reasons = obstacles.filter_map(|one| Some(one.pending.or(one.update)?.to_string()));
        report.lines.extend(reasons);
    }
    Ok(json!(report))
}

async fn answer(api: JobApi, path: &str, query: Query, caller: Caller) -> Result<Value, JobError> {
    if path == STATE_PATH {
        let name = parameter::<String>(&query, "name")?;
        let job = query.get("job").cloned();
        let has_backups = api.abilities.has_backups;
        let operations = api.operations(OperationQuery::default(), &caller).await;
        let read = api.with_state(&caller, move |replica, permissions| {
            state::report(replica, permissions, (&name, job.as_deref()), operations, has_backups)
        });
        let mut report = read.await?;
        report["backup_max_age_s"] = api.backup_max_age_s.into();
        return Ok(report);
    }
    if path == MACHINE_PATH {
        let name = parameter::<String>(&query, "name")?;
        let read = api.with_state(&caller, move |replica, permissions| {
            permissions.with_visibility(|visibility| {
                let view = replica.view(&Scope::All, visibility)?.production();
                Ok(json!(machine_tasks(&view, &name, |owner| visibility.includes(owner))))
            })
        });
        return read.await;
    }
    let is_diff = path == DIFF_PATH;
    if !is_diff {
        // A record from before the action could look like its success.
        api.keyspace.barrier().await.map_err(job_error)?;
        if let Some(id) = query.get("operation").cloned() {
            let query = OperationQuery { id: Some(id), ..OperationQuery::default() };
            let found = api.operations(query, &caller).await?;
            return Ok(json!(found.first().map(Report::of_operation)));
        }
    }
    let read = api.with_state(&caller, move |replica, permissions| {
        permissions.with_visibility(|visibility| match is_diff {
            true => diff(replica, visibility, &query),
            false => progress(replica, visibility, &query),
        })
    });
    read.await
}

pub(crate) fn route(router: &mut Router, api: &JobApi) {
    for path in [STATE_PATH, DIFF_PATH, PROGRESS_PATH, MACHINE_PATH] {
        let api = api.clone();
        let handler = move |request: Request, caller: Caller| {
            let text = request.uri().query().unwrap_or_default();
            let query: Query = form_urlencoded::parse(text.as_bytes()).into_owned().collect();
            let api = api.clone();
            async move {
                match answer(api, path, query, caller).await {
                    Ok(value) => respond(StatusCode::OK, "application/json", value.to_string()),
                    Err(error) => error_response(&error),
                }
            }
        };
        router.route(path, |_| RequiredAccess::READ_OWN_JOBS, handler);
    }
}
