//! `synod ps`: one row for each instance.

use super::target::{Finder, FoundJob, Intent, ProjectArgs, short_name};
use crate::CliResult;
use crate::client::table;
use crate::job::follow::describe_standing;
use clap::{Args, ValueEnum};
use serde::Serialize;
use std::collections::BTreeSet;
use synod_cli_base::{line, note, scoped};
use synod_formats::format_age;
use synod_jobs_client::now_ms;
use synod_jobs_records::{Grant, RELAY_PORT, TaskRecord, TaskState};

/// Arguments of `synod ps`.
#[derive(Args)]
pub struct PsArgs {
    /// Applications (shop), services (web, shop/web) or instances (web/0) [default: the application
    /// of the Compose file in the current directory, or else all]
    #[arg(value_name = "NAME")]
    targets: Vec<String>,
    /// Also list stopped services and finished jobs
    #[arg(long, short)]
    all: bool,
    /// Print only the names of the instances
    #[arg(long, short)]
    quiet: bool,
    /// Print only the names of the services
    #[arg(long, conflicts_with = "quiet")]
    services: bool,
    /// Docker Compose's name for --output
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Print the names that the commands accept, for shell completion
    #[arg(long, hide = true)]
    complete: bool,
    #[command(flatten)]
    project: ProjectArgs,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Table,
    Json,
}

/// An instance, or a schedule.
#[derive(Serialize, Default)]
struct Row {
    /// The name that the other commands take.
    name: String,
    application: String,
    service: String,
    job: String,
    instance: Option<u32>,
    state: &'static str,
    /// The state in words, with its reason.
    status: String,
    /// The release that the instance runs, if one has made its version.
    release: Option<u64>,
    version: Option<u64>,
    node: Option<String>,
    ports: Vec<PublishedPort>,
    /// The number of consecutive exits of this version.
    restarts: u32,
    /// Whether it passes its service's primary check.
    primary: bool,
}

#[derive(Serialize)]
struct PublishedPort {
    published: u16,
    /// The container's port, if the job names it.
    target: Option<u16>,
}

fn age_since(since_ms: u64) -> String {
    format_age(now_ms().saturating_sub(since_ms))
}

/// Returns an instance's state, and its status.
fn describe(job: &FoundJob, task: Option<&TaskRecord>) -> (&'static str, String) {
    let is_stopped = job.record().stopped;
    let last_run = task.and_then(|task| task.attempts.last().filter(|_| task.backoff.is_some()));
    match task.map(|task| (&task.state, task)) {
        Some((TaskState::Running { .. } | TaskState::Granted { .. }, _)) if is_stopped => {
            ("stopping", "stopping".into())
        }
        Some((TaskState::Running { since_ms, .. }, task)) => {
            let role = if task.is_primary { "primary, " } else { "" };
            let up = format!("{role}up {}", age_since(*since_ms));
            match (task.healthy_ms, task.health_error.as_str()) {
                _ if !job.spec().is_service => ("running", up),
                (Some(_), _) => ("healthy", up),
                (None, "") => ("starting", up),
                (None, error) => ("unhealthy", format!("{up}: {error}")),
            }
        }
        Some((TaskState::Granted { .. }, _)) => ("starting", "starting".into()),
        _ if is_stopped => ("stopped", "stopped".into()),
        Some((TaskState::Ended { end, at_ms, .. }, _)) => {
            let state = if end.is_success() { "done" } else { "failed" };
            (state, format!("{end}, {} ago", age_since(*at_ms)))
        }
        None | Some((TaskState::Waiting, _)) => match last_run {
            Some(run) => ("restarting", format!("{run}, {} ago", age_since(run.at_ms))),
            None => ("pending", scoped(&format!("see {}", synod_advice::explain_job(&job.name)))),
        },
    }
}

fn ports(job: &FoundJob, grant: &Grant) -> Vec<PublishedPort> {
    let spec = job.spec();
    let target = |name: &str| {
        let isolation = spec.isolation.as_ref()?;
        isolation.published.get(name).or(isolation.published_udp.get(name)).copied()
    };
    let pairs = spec.extras.ports.iter().zip(&grant.extras.ports);
    pairs
        .filter(|(port, _)| port.name != RELAY_PORT)
        .map(|(port, &granted)| PublishedPort {
            published: port.routed_number().unwrap_or(granted),
            target: target(&port.name),
        })
        .collect()
}

fn job_row(job: &FoundJob) -> Row {
    Row {
        name: job.label(),
        application: job.application().to_owned(),
        service: short_name(job.spec()).to_owned(),
        job: job.name.clone(),
        ..Row::default()
    }
}

fn instance_row(job: &FoundJob, number: u32) -> Row {
    let view = &job.view;
    let record = job.record();
    let task = view.task(&job.name, number);
    let node = task.and_then(|task| match &task.state {
        TaskState::Granted { node }
        | TaskState::Running { node, .. }
        | TaskState::Ended { node, .. } => Some(node),
        TaskState::Waiting => None,
    });
    let grant = node.and_then(|node| view.grants.get(&(node.clone(), job.name.clone(), number)));
    let version = grant.map_or(record.rollout.version, |grant| grant.record.version);
    let backoff = task.and_then(|task| task.backoff.as_ref()).filter(|b| b.version == version);
    let final_exits = u32::from(view.final_end(record, number).is_some());
    let (state, status) = describe(job, task);
    Row {
        name: format!("{}/{number}", job.label()),
        instance: Some(number),
        state,
        status,
        release: record.release_of(version),
        version: record.job.is_service.then_some(version),
        node: node.cloned(),
        ports: grant.map_or_else(Vec::new, |grant| ports(job, &grant.record)),
        restarts: backoff.map_or(0, |backoff| backoff.exits.saturating_sub(final_exits)),
        primary: task.is_some_and(|task| task.is_primary),
        ..job_row(job)
    }
}

fn rows(job: &FoundJob) -> Vec<Row> {
    let view = &job.view;
    let record = job.record();
    let Some(schedule) = &record.job.schedule else {
        let numbers = (0..view.shown_tasks(record)).filter(|n| !view.is_vacant(&record.job, *n));
        return numbers.map(|number| instance_row(job, number)).collect();
    };
    let last_run = view.runs_of(&job.name).into_iter().rfind(|run| view.has_ended(&run.record));
    let has_failed = last_run.is_some_and(|run| view.task_counts(&run.record)[3] > 0);
    let status = schedule.cron.clone() + if has_failed { "; the last run failed" } else { "" };
    vec![Row {
        state: if record.stopped { "stopped" } else { "scheduled" },
        status,
        ..job_row(job)
    }]
}

/// Returns whether a service that runs to completion, such as a migration, has failed.
fn has_failed(job: &FoundJob) -> bool {
    let record = job.record();
    let spec = job.spec();
    let is_declared =
        spec.isolation.is_some() && !super::run::is_one_off(spec) && !job.name.contains('.');
    is_declared && !record.stopped && job.view.task_counts(record)[3] > 0
}

fn cells(row: Row) -> [String; 7] {
    let or_dash = |text: String| if text.is_empty() { "-".into() } else { text };
    let port = |port: &PublishedPort| match port.target {
        Some(target) => format!("{}->{target}", port.published),
        None => port.published.to_string(),
    };
    let ports: Vec<String> = row.ports.iter().map(port).collect();
    let release = match (row.release, row.version) {
        (Some(number), _) => number.to_string(),
        (None, Some(version)) => format!("v{version}"),
        (None, None) => "-".into(),
    };
    [
        row.name,
        row.state.into(),
        release,
        or_dash(row.node.unwrap_or_default()),
        or_dash(ports.join(",")),
        row.restarts.to_string(),
        if row.status == row.state { String::new() } else { row.status },
    ]
}

async fn print_names(finder: &Finder) -> CliResult {
    let mut names = BTreeSet::new();
    for job in finder.read(None).await? {
        let is_current = finder.application() == Ok(job.application());
        let is_declared =
            job.spec().isolation.is_some() && is_current && !super::run::is_one_off(job.spec());
        if job.spec().is_service || job.spec().schedule.is_some() || is_declared {
            names.extend([job.application().to_owned(), job.label()]);
            names.extend(is_current.then(|| short_name(job.spec()).to_owned()));
        }
    }
    names.iter().for_each(|name| line!("{name}"));
    Ok(())
}

impl PsArgs {
    pub(super) async fn run(self) -> CliResult {
        let finder = self.project.open(Intent::Read).await?;
        if self.complete {
            return print_names(&finder).await;
        }
        let mut shown = Vec::new();
        let mut names = BTreeSet::new();
        let mut has_hidden = false;
        let mut standings = BTreeSet::new();
        for selection in finder.find_all(&self.targets).await? {
            standings.extend(describe_standing(
                &selection.jobs[0].view,
                selection.jobs[0].application(),
            ));
            for job in &selection.jobs {
                if selection.is_application && !self.all && job.has_ended() && !has_failed(job) {
                    has_hidden = true;
                    continue;
                }
                let is_wanted =
                    |row: &Row| selection.instance.is_none_or(|n| row.instance == Some(n));
                let wanted = rows(job).into_iter().filter(is_wanted);
                shown.extend(wanted.filter(|row| names.insert(row.name.clone())));
            }
        }
        if shown.is_empty() {
            note(match has_hidden {
                true => "nothing is running; --all lists what has stopped or finished",
                false => "nothing is running; `synod deploy` starts an application",
            });
        }
        if finder.connect.is_json() || self.format == Some(Format::Json) {
            shown.iter().for_each(|row| println!("{}", serde_json::json!(row)));
        } else if self.quiet {
            shown.iter().for_each(|row| line!("{}", row.name));
        } else if self.services {
            let is_one_application = shown.windows(2).all(|w| w[0].application == w[1].application);
            shown.dedup_by(|a, b| a.job == b.job);
            for Row { application, service, .. } in &shown {
                match is_one_application {
                    true => line!("{service}"),
                    false => line!("{application}/{service}"),
                }
            }
        } else {
            let headings = ["NAME", "STATE", "RELEASE", "NODE", "PORTS", "RESTARTS", "STATUS"];
            table::print(headings, shown.into_iter().map(cells));
        }
        standings.iter().filter(|_| !self.quiet && !self.services).for_each(|text| note(text));
        Ok(())
    }
}
