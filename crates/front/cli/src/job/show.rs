//! Formats jobs as text and JSON.

use super::compose::scope::target_of;
use crate::CliResult;
use crate::client::{ConnectArgs, display_inline};
use serde_json::json;
use synod_cli_base::{line, printable, scoped};
use synod_formats::format_age;
use synod_jobs_client::{JobClient, explain_pending, now_ms};
use synod_jobs_placement::Explanation;
use synod_jobs_records::{
    Attempt, CustomMetric, DEFAULT_APPLICATION, DryRun, Job, JobRecord, JobSnapshot, ReleaseStep,
    Rollout, ScalingPolicy,
};
use synod_jobs_rules::status::detail::{stderr_tail, task_status};
use synod_jobs_rules::status::json::{explanation_json, status_json};

/// Maximum number of tasks listed per job.
const TASKS_SHOWN: u32 = 50;
/// Maximum number of earlier runs listed per service instance.
const RUNS_SHOWN: usize = 3;
/// Maximum number of nodes that a refusal names as down.
const DOWN_NODES_SHOWN: usize = 10;

/// Indents each line and escapes control characters, since the text may contain user input.
pub(super) fn indent(text: &str, prefix: &str) -> String {
    let lines: Vec<String> =
        text.lines().map(|line| format!("{prefix}{}", printable(line))).collect();
    lines.join("\n").trim_end().to_owned()
}

/// Indents a program's output and escapes it for the terminal.
pub(super) fn printable_lines(text: &str, prefix: &str) -> String {
    let lines: Vec<String> = text.lines().map(|line| display_inline(line.as_bytes())).collect();
    indent(&lines.join("\n"), prefix)
}

pub(super) fn pending_message(name: &str, reason: impl ToString) -> String {
    format!("{name} is pending\n{}", indent(&reason.to_string(), "  "))
}

/// Formats why no node fits, and names the nodes that are down, because one of them might.
pub(crate) fn refusal_reason(view: &JobSnapshot, reason: &Explanation) -> String {
    let absent = view.nodes.keys().filter(|node| !view.offers.contains_key(*node));
    let names = Vec::from_iter(absent.map(String::as_str));
    let down = match names.len() {
        0 => return reason.to_string(),
        1 => format!("node {} is down", names[0]),
        2..=DOWN_NODES_SHOWN => format!("nodes {} are down", names.join(", ")),
        count => {
            format!("{count} nodes are down, such as {}", names[..DOWN_NODES_SHOWN].join(", "))
        }
    };

    format!("{}\nnot considered: {down}", reason.to_string().trim_end())
}

/// Formats the error for a job that no node can run.
pub(super) fn unplaceable_message(view: &JobSnapshot, job: &Job, reason: &Explanation) -> String {
    let tasks =
        if job.gang { format!("each of its {} tasks needs", job.count) } else { "it needs".into() };
    format!(
        "no node can run job {:?}: {tasks} {}\n{}\nnothing was submitted; pass --anyway to queue \
         the job until a suitable node joins",
        job.name,
        job.resources(),
        indent(&refusal_reason(view, reason), "  ")
    )
}

pub(super) fn print_submitted(connect: &ConnectArgs, name: &str) {
    connect.print(json!({ "job": name }), name);
}

/// Prints where a job would be placed.
pub(super) fn print_plan(connect: &ConnectArgs, job: &Job, dry_run: &DryRun) {
    if connect.is_json() {
        let placement_json = |(task, node): &(u32, String)| json!({ "task": task, "node": node });
        let victim = |(job, task, node): &(String, u32, String)| json!({ "job": job, "task": task, "node": node });
        let json = json!({
            "job": job.name,
            "places": dry_run.placements.iter().map(placement_json).collect::<Vec<_>>(),
            "victims": dry_run.victims.iter().map(victim).collect::<Vec<_>>(),
            "why": dry_run.pending_reason.as_ref().map(explanation_json),
        });
        return println!("{json}");
    }
    for (task, node) in dry_run.placements.iter().take(TASKS_SHOWN as usize) {
        line!("{}/{task} would start now on {}", job.name, display_inline(node.as_bytes()));
    }
    for (victim, task, node) in &dry_run.victims {
        line!("{victim}/{task} on {} would be preempted", display_inline(node.as_bytes()));
    }
    let waiting = job.count as usize - dry_run.placements.len();
    if waiting > 0 {
        line!("{waiting} of {} would wait", crate::count(job.count.into(), "task"));
    }
    if let (Some(reason), true) = (&dry_run.pending_reason, dry_run.victims.is_empty()) {
        println!("{}", indent(&scoped(&reason.to_string()), "  "));
    }
}

/// Returns a job's status for display. JSON output keeps the released values `runs` and `waits`.
pub(super) fn job_status(job: &JobRecord, task_counts: [usize; 4]) -> &'static str {
    match JobSnapshot::status_name(job, task_counts) {
        "runs" => "running",
        "waits" => "pending",
        other => other,
    }
}

pub(super) fn format_task_state(view: &JobSnapshot, job: &JobRecord, number: u32) -> String {
    display_inline(task_status(view, job, number, now_ms()).as_bytes())
}

/// Formats an earlier run's node, outcome and age, and its release if that is known and not current.
pub(super) fn format_earlier_run(job: &JobRecord, run: &Attempt) -> String {
    let release = job.release_of(run.version);
    let release = release.filter(|_| release != job.release_of(job.rollout.version));
    let release = release.map_or(String::new(), |number| format!(", release {number}"));
    let age = format_age(now_ms().saturating_sub(run.at_ms));
    display_inline(format!("earlier run on {}{release}: {run} ({age} ago)", run.node).as_bytes())
}

/// Prints a service's current release, those that it can return to, and the last that has failed.
fn print_releases(record: &JobRecord) {
    let Rollout { version, in_progress, previous, failed, past, .. } = &record.rollout;
    let current = record.version_label(*version);
    match previous.as_ref().filter(|_| *in_progress) {
        Some(_) if record.is_restart(*version) => line!("  {current} is restarting"),
        Some(replaced) => line!(
            "  {current} is replacing {}; {} cancels the update",
            record.version_label(replaced.number),
            scoped(&synod_advice::rollback(target_of(&record.job)).to_string())
        ),
        None if *in_progress => line!("  {current} is starting"),
        None => line!("  {current}"),
    }

    let earlier = Vec::from_iter(past.iter().map(|old| record.version_label(old.number)));
    if !earlier.is_empty() {
        line!("  earlier: {}", earlier.join(", "));
    }

    if let Some(failed) = failed {
        let change = record.change_label(failed.version);
        let reason = display_inline(failed.reason.as_bytes());
        match failed.version == *version {
            true => line!("  {change} cannot start: {reason}"),
            false if failed.is_deliberate => line!("  {change} was abandoned"),
            false => line!("  {change} failed: {reason}"),
        }
    }
}

/// Describes the release step that a service waits for, if any.
pub(super) fn describe_release_step(record: &JobRecord) -> Option<String> {
    let step = record.job.release_job_name();
    let label = record.version_label(record.rollout.version);
    record.rollout.release.filter(|state| *state != ReleaseStep::Failed).map(|_| {
        format!(
            "{label} is waiting for its release command: see {}",
            synod_advice::job_status(step)
        )
    })
}

/// Prints a job's full status.
pub(super) fn print_job(connect: &ConnectArgs, view: &JobSnapshot, name: &str) -> CliResult {
    let stored = super::find_job(view, name)?;
    if connect.is_json() {
        println!("{}", status_json(view, stored, now_ms()));
        return Ok(());
    }
    let job = &stored.record;
    line!("{name}  {}", job_status(job, view.task_counts(job)));
    if job.job.application_name() != DEFAULT_APPLICATION {
        line!("  application {}", job.job.application_name());
    }
    match job.job.count {
        1 => line!("  requires {}", job.job.resources()),
        count => line!("  {count} tasks, each requires {}", job.job.resources()),
    }
    if let Some(policy) = &job.job.scaling {
        print_scaling(view, name, policy);
    }
    if let Some(image) = &job.job.image {
        let digest = image.digest.as_ref().map_or("", |digest| digest.as_str());
        line!("  image {} {digest}", display_inline(image.name.as_bytes()));
    }
    if job.job.is_service {
        print_releases(job);
        if let Some(text) = describe_release_step(job) {
            line!("  {}", scoped(&text));
        }
        super::volume_command::print_for_job(view, name);
    }
    super::schedule::print_status(view, job);
    // For a long-running service, only recent runs are relevant.
    let runs_shown = if job.job.is_service { RUNS_SHOWN } else { usize::MAX };
    for number in 0..view.shown_tasks(job).min(TASKS_SHOWN) {
        let version = view.version_of(name, number).filter(|_| job.rollout.in_progress);
        let label =
            version.map_or(String::new(), |version| format!(", {}", job.version_label(version)));
        let extra = if number < job.job.count { "" } else { " (extra instance during the update)" };
        line!("  task {number}  {}{label}{extra}", format_task_state(view, job, number));
        let Some(task) = view.task(name, number) else { continue };
        if !task.health_error.is_empty() {
            line!("    health check failed: {}", display_inline(task.health_error.as_bytes()));
        }
        for before in &task.attempts[task.attempts.len().saturating_sub(runs_shown)..] {
            line!("    {}", format_earlier_run(job, before));
        }
        let stderr = stderr_tail(view, name, number);
        if !stderr.is_empty() {
            println!("    stderr (last lines):\n{}", printable_lines(stderr, "      "));
        }
    }
    if job.job.count > TASKS_SHOWN {
        line!("  ({} more; use --output json to see all)", job.job.count - TASKS_SHOWN);
    }
    let explain = |title: &str, reason: Explanation| {
        println!("  {title}:\n{}", indent(&scoped(&reason.to_string()), "    "))
    };
    if let Some(reason) = explain_pending(view, stored) {
        explain("pending", reason);
    }
    if let Some(reason) = view.explain_blocked_drain(name, now_ms()) {
        explain("instances stay on a drained node until another node has capacity", reason);
    } else if let Some(reason) = view.explain_blocked_update(name, now_ms()) {
        explain("the update waits until there is capacity for the new one", reason);
    }
    Ok(())
}

fn print_scaling(view: &JobSnapshot, name: &str, policy: &ScalingPolicy) {
    let ScalingPolicy { min, max, requests, latency_ms, metric } = policy;
    let in_flight_text = match view.in_flight(name) {
        Some(open) => format!("{} open now", open.round()),
        None => "no load balancer is reporting, so the service does not scale down".into(),
    };
    line!("  {min} to {max} instances, targeting {requests} open requests each: {in_flight_text}");
    if let Some(target) = latency_ms {
        let observed = match view.latency(name).filter(|seen| seen.per_s > 0.0) {
            Some(seen) => format!("now {} ms", seen.p95_ms.round()),
            None => "too few requests to measure".into(),
        };
        line!("  target p95 latency {target} ms: {observed}");
    }
    if let Some(CustomMetric { query, target, .. }) = metric {
        let query_result = match view.query_results.get(name) {
            Some(value) => format!("returns {value}"),
            None => "returns no value; the service will not scale down until it returns one".into(),
        };
        line!(
            "  target {target} per instance for the query {}, which {query_result}",
            display_inline(query.as_bytes())
        );
    }
}

/// Prints one line per job, newest last.
pub(super) async fn list(
    connect: &ConnectArgs,
    jobs: &JobClient,
    application: Option<String>,
) -> CliResult {
    let mut rows = Vec::new();
    let mut next = Some(String::new());
    while let Some(after) = next {
        let page = jobs.page(after, application.clone(), connect.is_json());
        let (view, last) = super::with_timeout(connect, page).await?;
        for (name, stored) in &view.jobs {
            let counts = view.task_counts(&stored.record);
            let [waiting, running, done, failed] = counts;
            let row = if connect.is_json() {
                status_json(&view, stored, now_ms()).to_string()
            } else {
                printable(&format!(
                    "{name:<24} {:<9} {waiting} pending, {running} running, {done} done, \
                     {failed} failed",
                    job_status(&stored.record, counts)
                ))
            };
            rows.push((stored.record.submitted_ms, row));
        }
        next = last;
    }
    if rows.is_empty() && !connect.is_json() {
        line!("{}", scoped("no jobs found; start one with `synod job run --command PROGRAM`"));
    }
    rows.sort_by_key(|(submitted_ms, _)| *submitted_ms);
    rows.iter().for_each(|(_, row)| println!("{row}"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_escapes_in_reasons_are_neutralized() {
        let reason = "2 nodes lack rack = \x1b[2J\x07\nnearest: n1\u{202e}\n";
        let expected = "  2 nodes lack rack = \\u{1b}[2J\\u{7}\n  nearest: n1\\u{202e}";
        assert_eq!(indent(reason, "  "), expected);
    }
}
