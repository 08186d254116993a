//! Starts each service as soon as its own dependencies are ready.

use crate::CliResult;
use crate::client::ConnectArgs;
use crate::job::deploy::{Until, follow_rollout, print_deployed};
use crate::job::logs::watch_views;
use crate::job::{show, with_timeout};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;
use synod_compose::{Action, Condition, Step};
use synod_jobs::{Job, JobClient, JobSnapshot, TaskState};
use synod_supervisor::{line, note, scoped};

/// Delay before reporting why a one-off service has not finished.
const REPORT_DELAY: Duration = Duration::from_secs(5);
/// How much of a failed one-off service's stderr is shown.
const STDERR_LINES_MAX: usize = 15;

/// A service's progress in a deployment.
#[derive(Clone, PartialEq, Eq)]
enum State {
    Waiting,
    Submitted,
    /// It is healthy in this version.
    Healthy(u64),
    /// It has exited with 0, or waits for its schedule.
    Done,
    Failed(String),
}

/// Returns whether a step's dependencies are ready. Those that the deployment leaves alone count as
/// ready.
fn may_start(step: &Step<'_>, steps: &[Step<'_>], states: &[State]) -> CliResult<bool> {
    for dependency in &step.service.dependencies {
        let Some(index) = steps.iter().position(|s| s.service.name == dependency.service) else {
            continue;
        };
        let is_service = steps[index].service.job.is_service;
        match states[index] {
            State::Done if is_service && dependency.condition == Condition::Healthy => {
                return Err(format!(
                    "{} needs {} to be healthy, but that has exited; use `service_completed_successfully`",
                    step.service.name, dependency.service
                ));
            }
            State::Healthy(_) | State::Done => {}
            _ => return Ok(false),
        }
    }
    Ok(true)
}

/// Carries out the steps, and waits until the services have stayed healthy.
pub(super) async fn run(
    connect: &ConnectArgs,
    jobs: &JobClient,
    view: &JobSnapshot,
    steps: &[Step<'_>],
) -> CliResult {
    let mut states = vec![State::Waiting; steps.len()];
    // The number of changed services that are ready, in all and when each step was last submitted.
    let (mut ready, mut ready_before) = (0, vec![None; steps.len()]);
    let mut running = FuturesUnordered::new();
    loop {
        for (index, step) in steps.iter().enumerate() {
            if states[index] != State::Waiting {
                continue;
            }
            let submitted = match may_start(step, steps, &states) {
                Ok(false) => continue,
                Ok(true) => submit(connect, jobs, view, step, ready_before[index].is_some()).await,
                Err(error) => Err(error),
            };
            states[index] = match submitted {
                Ok(version) => {
                    ready_before[index] = Some(ready);
                    running.push(async move {
                        (index, wait_ready(connect, jobs, view, step, version).await)
                    });
                    State::Submitted
                }
                Err(error) => {
                    ready_before[index] = None;
                    State::Failed(error)
                }
            };
        }
        if let Some((index, result)) = running.next().await {
            ready += usize::from(result.is_ok() && steps[index].action != Action::Unchanged);
            states[index] = result.unwrap_or_else(State::Failed);
            continue;
        }
        // A program may have crashed only because it needs a service that it does not declare.
        for (index, step) in steps.iter().enumerate() {
            if matches!(states[index], State::Failed(_))
                && ready_before[index].is_some_and(|before| before < ready)
                && keeps_restarting(connect, jobs, &step.service.job.name).await
            {
                note(&format!(
                    "{} has failed before other services were ready; trying again",
                    step.service.job.name
                ));
                states[index] = State::Waiting;
            }
        }
        let is_due = |(step, state): (&Step<'_>, &State)| {
            *state == State::Waiting && may_start(step, steps, &states) != Ok(false)
        };
        if !steps.iter().zip(&states).any(is_due) {
            break;
        }
    }
    check_all_started(steps, &states)?;
    // New services prove themselves together, instead of one after the other.
    for (step, state) in steps.iter().zip(states) {
        let (State::Healthy(version), name) = (state, &step.service.job.name) else { continue };
        let nodes = follow_rollout(connect, jobs, name, version, Until::Complete).await?;
        if nodes.is_empty() && is_finished(connect, jobs, &step.service.job).await? {
            print_finished(connect, name, true);
        }
    }
    Ok(())
}

/// Fails with the errors of the services, and names those that were left alone because of them.
fn check_all_started(steps: &[Step<'_>], states: &[State]) -> CliResult {
    let (mut lines, mut left) = (Vec::new(), Vec::new());
    for (step, state) in steps.iter().zip(states) {
        match state {
            State::Failed(error) => lines.push(error.clone()),
            State::Waiting => left.push(step.service.name.as_str()),
            _ => {}
        }
    }
    if !left.is_empty() {
        lines.push(format!("not changed, because a dependency has failed: {}", left.join(", ")));
    }
    if lines.is_empty() { Ok(()) } else { Err(lines.join("\n")) }
}

/// Returns whether a service that has no version to go back to has exited, and is being restarted.
async fn keeps_restarting(connect: &ConnectArgs, jobs: &JobClient, name: &str) -> bool {
    let Ok(view) = with_timeout(connect, jobs.for_job(name).view()).await else { return false };
    let Some(record) = view.jobs.get(name).map(|stored| &stored.record) else { return false };
    let has_exited = |number: u32| {
        let backoff = view.task(name, number).and_then(|task| task.backoff.as_ref());
        backoff.is_some_and(|last| last.version == record.rollout.version)
            && view.final_end(record, number).is_none()
    };
    let is_rolled_back = record
        .rollout
        .failed
        .as_ref()
        .is_some_and(|failed| failed.version >= record.rollout.version);
    record.job.is_service
        && !record.stopped
        && !is_rolled_back
        && (0..record.job.count).any(has_exited)
}

/// Submits a service unless it is unchanged. Returns its version.
async fn submit(
    connect: &ConnectArgs,
    jobs: &JobClient,
    view: &JobSnapshot,
    step: &Step<'_>,
    is_retry: bool,
) -> CliResult<u64> {
    let job = &step.service.job;
    if step.action == Action::Unchanged && !is_retry {
        return Ok(view.jobs.get(&job.name).map_or(0, |known| known.record.rollout.version));
    }
    if !job.is_service {
        return with_timeout(connect, jobs.submit(job)).await.map(|_| 0);
    }
    let runs_again = !is_retry && view.is_finished(job);
    with_timeout(connect, jobs.deploy(&job.name, runs_again, |_: Option<&Job>| Ok(job.clone())))
        .await
}

async fn is_finished(connect: &ConnectArgs, jobs: &JobClient, job: &Job) -> CliResult<bool> {
    Ok(job.restart_limit.is_some()
        && with_timeout(connect, jobs.for_job(&job.name).view()).await?.is_finished(job))
}

/// Waits until other services may follow a step. `before` is the state from before the deployment.
async fn wait_ready(
    connect: &ConnectArgs,
    jobs: &JobClient,
    before: &JobSnapshot,
    step: &Step<'_>,
    version: u64,
) -> CliResult<State> {
    let job = &step.service.job;
    if job.schedule.is_some() {
        return Ok(State::Done);
    }
    let had_ended =
        before.jobs.get(&job.name).is_some_and(|stored| before.has_ended(&stored.record));
    let is_skipped = step.action == Action::Unchanged && (had_ended || before.is_finished(job));
    if job.is_service {
        let nodes = follow_rollout(connect, jobs, &job.name, version, Until::Usable).await?;
        if !nodes.is_empty() || !is_finished(connect, jobs, job).await? {
            print_deployed(connect, &job.name, version, &nodes);
            return Ok(State::Healthy(version));
        }
    } else {
        wait_finished(connect, jobs, &job.name).await?;
    }
    print_finished(connect, &job.name, !is_skipped);
    Ok(State::Done)
}

fn print_finished(connect: &ConnectArgs, name: &str, has_run: bool) {
    match (connect.is_json(), has_run) {
        (true, _) => {
            println!("{}", json!({ "job": name, "finished": has_run, "skipped": !has_run }))
        }
        (false, true) => line!("{name}: finished"),
        (false, false) => line!(
            "{name}: not run again; its last run succeeded, and {} repeats it",
            scoped(&synod_advice::job_restart(name).to_string())
        ),
    }
}

/// Waits until a one-off service has ended, and fails unless all its tasks succeeded.
async fn wait_finished(connect: &ConnectArgs, jobs: &JobClient, name: &str) -> CliResult {
    let mut views = watch_views(connect, &jobs.for_job(name)).await?;
    let mut reported = BTreeSet::new();
    loop {
        let view = views.borrow_and_update().clone();
        let stored_job = view.jobs.get(name).ok_or_else(|| format!("job {name:?} was deleted"))?;
        if view.has_ended(&stored_job.record) {
            for number in 0..stored_job.record.job.count {
                match view.task(name, number).map(|task| &task.state) {
                    Some(TaskState::Ended { end, .. }) if end.is_success() => {}
                    Some(TaskState::Ended { end, stderr, .. }) => {
                        let skipped = stderr.lines().count().saturating_sub(STDERR_LINES_MAX);
                        let tail = Vec::from_iter(stderr.lines().skip(skipped)).join("\n");
                        let failure =
                            format!("{name}: {end}\n{}", show::printable_lines(&tail, "    "));
                        return Err(format!(
                            "{}\n{} prints its whole output, and `synod deploy` runs it again",
                            failure.trim_end(),
                            synod_advice::logs(name)
                        ));
                    }
                    _ => return Err(format!("job {name:?} was stopped")),
                }
            }
            return Ok(());
        }
        if tokio::time::timeout(REPORT_DELAY, views.changed()).await.is_err() {
            let message = match view.explain_pending(stored_job) {
                Some(reason) => {
                    format!("{name} is pending\n{}", show::indent(&reason.to_string(), "  "))
                }
                None => {
                    format!("waiting for {name} to finish: {}", synod_advice::job_logs_follow(name))
                }
            };
            if reported.insert(message.clone()) {
                note(&message);
            }
        }
    }
}
