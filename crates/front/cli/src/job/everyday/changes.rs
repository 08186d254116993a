//! `synod restart`, `stop`, `start` and `scale`.
//!
//! Each command checks all of its arguments before it changes anything.

use super::target::{Finder, FoundJob, Intent, ProjectArgs, short_name};
use crate::CliResult;
use crate::client::ConnectArgs;
use crate::job::deploy::{self, POLL_INTERVAL};
use crate::job::follow::{print_notices, print_state};
use crate::job::logs::{wait_ended, watch_views};
use crate::job::scaling::{InstanceCount, parse_count, scaled};
use crate::job::{probes, with_timeout};
use clap::Args;
use serde_json::json;
use std::collections::BTreeMap;
use synod_changes::lifecycle;
use synod_cli_base::note;
use synod_jobs_client::{JobClient, explain_pending, now_ms};
use synod_jobs_records::releases;
use synod_jobs_records::volumes::placement::successor_of;
use synod_jobs_records::{DEFAULT_APPLICATION, JobChange, JobSnapshot, TaskState};

/// Arguments of the commands that take any number of services.
#[derive(Args)]
pub struct ServicesArgs {
    /// Applications (shop) or services (web, shop/web); for restart, also instances (web/0) [default:
    /// the application of the Compose file in the current directory]
    #[arg(value_name = "NAME")]
    pub(super) targets: Vec<String>,
    #[command(flatten)]
    pub(super) project: ProjectArgs,
}

/// Returns the jobs that were named, and those of the named applications that `is_implied` accepts.
async fn find_jobs(
    finder: &Finder,
    targets: &[String],
    command: &str,
    is_implied: impl Fn(&FoundJob) -> bool,
) -> CliResult<Vec<FoundJob>> {
    let mut found = BTreeMap::new();
    for selection in finder.find_all(targets).await? {
        let selection = selection.without_instance(command)?;
        let jobs = selection.jobs.iter().filter(|job| !selection.is_application || is_implied(job));
        found.extend(jobs.map(|job| (job.name.clone(), job.clone())));
    }
    Ok(found.into_values().collect())
}

/// Has the cluster change several services of an application in the order of their dependencies.
/// Returns the other jobs, which have no order.
async fn change_in_order(
    finder: &Finder,
    jobs: Vec<FoundJob>,
    intent: fn(Vec<String>) -> releases::Intent,
) -> CliResult<Vec<FoundJob>> {
    let mut by_application = BTreeMap::<String, Vec<FoundJob>>::new();
    let mut rest = Vec::new();
    for job in jobs {
        match job.spec().is_lasting() && job.application() != DEFAULT_APPLICATION {
            true => by_application.entry(job.application().to_owned()).or_default().push(job),
            false => rest.push(job),
        }
    }
    for (name, jobs) in by_application {
        if jobs.len() == 1 {
            rest.extend(jobs);
            continue;
        }

        let application = finder.whole(&name);
        let names = Vec::from_iter(jobs.into_iter().map(|job| job.name));
        let plan = application.submit(intent(names), false).await?;
        print_notices(&plan);
        application.follow(&plan, true).await?;
    }
    Ok(rest)
}

/// Waits for the rollouts of services, and prints their instances.
async fn wait_healthy(finder: &Finder, rollouts: &[(&FoundJob, u64)]) -> CliResult {
    for &(job, version) in rollouts {
        deploy::wait_healthy(&finder.connect, &finder.jobs, &job.name, version).await?;
    }
    Ok(())
}

fn service_names<'a>(jobs: impl IntoIterator<Item = &'a FoundJob>) -> Vec<String> {
    jobs.into_iter().filter(|job| job.spec().is_service).map(|job| job.name.clone()).collect()
}

/// Waits until a stopped job has no tasks left.
async fn wait_stopped(connect: &ConnectArgs, jobs: &JobClient, name: &str) -> CliResult {
    wait_ended(connect, jobs, name).await?;
    let view = with_timeout(connect, jobs.for_job(name).view()).await?;
    match view.jobs.get(name).is_none_or(|stored| view.has_ended(&stored.record)) {
        true => Ok(()),
        false => Err(format!("{name} has not stopped yet")),
    }
}

async fn stop_at_once(connect: &ConnectArgs, jobs: &JobClient, names: &[String]) -> CliResult {
    for name in names {
        with_timeout(connect, jobs.stop(name)).await?;
    }
    for name in names {
        wait_stopped(connect, jobs, name).await?;
    }
    Ok(())
}

/// Stops one instance, and waits until its next run is healthy.
async fn restart_instance(finder: &Finder, job: &FoundJob, instance: u32) -> CliResult {
    let (Finder { connect, jobs, .. }, name) = (finder, &job.name);
    let label = format!("{}/{instance}", job.label());
    if !job.spec().is_service {
        return Err(format!("{} is not a long-running service", job.label()));
    }
    let run_of = |view: &JobSnapshot| {
        let mut grants = view.grants.iter();
        grants.find(|((_, job, task), _)| job == name && *task == instance).map(|(_, g)| g.created)
    };
    let mut views = watch_views(connect, &jobs.for_job(name)).await?;
    let old = run_of(&views.borrow()).unwrap_or(0);
    let change = JobChange::RestartInstance { name: name.clone(), instance };
    with_timeout(connect, jobs.change(change)).await?;
    let mut reported = String::new();
    loop {
        let view = views.borrow_and_update().clone();
        let record = view.jobs.get(name).map(|stored| &stored.record).filter(|r| !r.stopped);
        let found = record.zip(view.task(name, instance));
        let (record, task) = found.ok_or_else(|| format!("{label} was stopped"))?;
        if let Some(failed) = task.attempts.last().filter(|attempt| attempt.token > old) {
            return Err(format!(
                "{label} has ended again: {failed}; see {}",
                synod_advice::logs(&label)
            ));
        }
        match &task.state {
            TaskState::Running { node, token, .. } if *token > old && task.healthy_ms.is_some() => {
                let json = json!({ "job": name, "instance": instance, "nodes": [node] });
                connect.print(json, format!("{label} is healthy, at {node}"));
                return Ok(());
            }
            TaskState::Ended { end, .. } => return Err(format!("{label} has ended: {end}")),
            TaskState::Running { token, .. } if *token > old => {
                if let Some(failed) = view.failure(record, now_ms()).filter(|f| f.task == instance)
                {
                    return Err(failed.describe(name));
                }
            }
            _ => {}
        }
        let pending = explain_pending(&view, &view.jobs[name]).map(|reason| reason.to_string());
        let reason = pending.unwrap_or_else(|| task.health_error.clone());
        if !reason.is_empty() && reason != reported {
            note(&format!("{label} is not healthy yet: {reason}"));
            reported = reason;
        }
        let _ = tokio::time::timeout(POLL_INTERVAL, views.changed()).await;
    }
}

pub(super) async fn restart(args: ServicesArgs) -> CliResult {
    let finder = args.project.open(Intent::Change).await?;
    let named = finder.find_all(&args.targets).await?;
    let instances =
        Vec::from_iter(named.iter().filter_map(|one| Some((&one.jobs[0], one.instance?))));
    if !instances.is_empty() {
        if instances.len() < named.len() {
            return Err("name either instances or whole services, but not both".into());
        }
        for &(job, instance) in &instances {
            restart_instance(&finder, job, instance).await?;
        }

        let mut services = service_names(instances.iter().map(|(job, _)| *job));
        services.sort();
        services.dedup();
        return probes::check_all(&finder.connect, &finder.jobs, &services).await;
    }
    let is_running_service =
        |job: &FoundJob| lifecycle::restarts_with_application(&job.view, job.record());
    let jobs = find_jobs(&finder, &args.targets, "restart", is_running_service).await?;
    if jobs.is_empty() {
        return Err("no service is running: `synod start` starts the stopped ones".into());
    }
    let services = service_names(&jobs);
    let jobs = change_in_order(&finder, jobs, releases::Intent::Restart).await?;
    let mut rollouts = Vec::new();
    for job in &jobs {
        if job.record().stopped {
            wait_stopped(&finder.connect, &finder.jobs, &job.name).await?;
        }
        match with_timeout(&finder.connect, finder.jobs.restart(&job.name)).await? {
            Some(version) => rollouts.push((job, version)),
            None => print_state(&finder.connect, &job.name, "submitted"),
        }
    }
    wait_healthy(&finder, &rollouts).await?;
    probes::check_all(&finder.connect, &finder.jobs, &services).await
}

pub(super) async fn stop(args: ServicesArgs) -> CliResult {
    let finder = args.project.open(Intent::Change).await?;
    let is_shown = |job: &FoundJob| job.spec().is_service || !job.has_ended();
    let mut jobs = find_jobs(&finder, &args.targets, "stop", is_shown).await?;
    if jobs.is_empty() {
        note("nothing is running");
    }
    for selection in finder.find_all(&args.targets).await?.iter().filter(|one| one.is_application) {
        let application = finder.whole(selection.jobs[0].application());
        if application.name != DEFAULT_APPLICATION {
            let plan = application.submit(releases::Intent::Stop(None), false).await?;
            application.follow(&plan, false).await?;
            let mut stopped =
                Vec::from_iter(jobs.extract_if(.., |job| job.application() == application.name));
            stopped.sort_by_key(|job| plan.steps.iter().position(|step| step.job == job.name));
            stopped.iter().for_each(|job| print_state(&finder.connect, &job.name, "stopped"));
        }
    }
    let rest = change_in_order(&finder, jobs, |names| releases::Intent::Stop(Some(names))).await?;
    let names = Vec::from_iter(rest.into_iter().map(|job| job.name));
    stop_at_once(&finder.connect, &finder.jobs, &names).await?;
    names.iter().for_each(|name| print_state(&finder.connect, name, "stopped"));
    Ok(())
}

pub(super) async fn start(args: ServicesArgs) -> CliResult {
    let finder = args.project.open(Intent::Change).await?;
    let is_lasting = |job: &FoundJob| job.spec().is_lasting();
    let view = finder.read_records().await?;
    let is_in_file = |job: &FoundJob| {
        let project = finder.project_of(job.application())?;
        Some(project.services.iter().any(|service| service.job.name == job.name))
    };
    // A service that was renamed or removed must not come back beside its successor.
    let successor = |job: &FoundJob| {
        successor_of(&view.jobs, &job.name).filter(|_| is_in_file(job) != Some(true))
    };
    let is_implied = |job: &FoundJob| {
        let is_orphan =
            lifecycle::is_orphan(&job.view, job.spec(), is_in_file(job), successor(job).is_some());
        if is_lasting(job) && is_orphan && job.record().stopped {
            let name = short_name(job.spec());
            note(&format!(
                "{name} stays stopped, because the Compose file does not enable it, or a release or another service has taken its place; {} starts it",
                synod_advice::start(job.target())
            ));
        }
        !is_orphan && lifecycle::starts_with_application(&job.view, job.spec())
    };
    let jobs = find_jobs(&finder, &args.targets, "start", is_implied).await?;
    if let Some(job) = jobs.iter().find(|job| !is_lasting(job)) {
        let label = job.label();
        return Err(format!(
            "{label} runs to completion: {} runs it again",
            synod_advice::restart(job.target())
        ));
    }
    let names = Vec::from_iter(jobs.iter().map(|job| job.name.clone()));
    for job in &jobs {
        lifecycle::check_successor(job.spec(), successor(job), &names)?;
    }
    if jobs.is_empty() {
        return Err("there is no service to start: `synod deploy` creates one".into());
    }
    let services = service_names(&jobs);
    let jobs = change_in_order(&finder, jobs, releases::Intent::Start).await?;
    let mut rollouts = Vec::new();
    for job in &jobs {
        rollouts.extend(start_job(&finder, job).await?.map(|version| (job, version)));
    }
    wait_healthy(&finder, &rollouts).await?;
    probes::check_all(&finder.connect, &finder.jobs, &services).await
}

/// Submits a service or a schedule if it is stopped. Returns the version of a service.
async fn start_job(finder: &Finder, job: &FoundJob) -> CliResult<Option<u64>> {
    let Finder { connect, jobs, .. } = finder;
    if job.record().stopped {
        wait_stopped(connect, jobs, &job.name).await?;
    }
    let version = with_timeout(connect, lifecycle::start(jobs, &job.view, job.record())).await?;
    if version.is_none() {
        print_state(connect, &job.name, "scheduled");
    }
    Ok(version)
}

/// Finds the one service that `word` names, which must not be stopped.
pub(super) async fn find_running_service(
    finder: &Finder,
    word: &str,
    command: &str,
) -> CliResult<FoundJob> {
    let selection = finder.find(word).await?.without_instance(command)?;
    let job = selection.only_job(command)?;
    let label = job.label();
    if !job.spec().is_service {
        Err(format!("{label} is not a long-running service"))
    } else if job.record().stopped {
        Err(format!("{label} is stopped: {} starts it", synod_advice::start(job.target())))
    } else {
        Ok(job.clone())
    }
}

/// Arguments of `synod scale`.
#[derive(Args)]
pub struct ScaleArgs {
    /// Service and number of instances, or a range to autoscale within: web=3, shop/web=2..10
    #[arg(required = true, value_name = "SERVICE=COUNT")]
    counts: Vec<String>,
    #[command(flatten)]
    project: ProjectArgs,
}

/// Parses `web=3 worker=2`, or `web 3`.
fn parse_counts(words: &[String]) -> CliResult<Vec<(&str, InstanceCount)>> {
    if let [service, count] = words
        && !service.contains('=')
        && !count.contains('=')
    {
        if service == "count" {
            return Err(format!("name the service and its count, such as web={count}"));
        }
        return Ok(vec![(service, parse_count(count)?)]);
    }
    let pairs = words.iter().map(|word| match word.split_once('=') {
        Some((service, count)) => Ok((service, parse_count(count)?)),
        None => Err(format!("{word:?}: expected SERVICE=COUNT, such as web=3")),
    });
    pairs.collect()
}

impl ScaleArgs {
    pub(super) async fn run(self) -> CliResult {
        let counts = parse_counts(&self.counts)?;
        let finder = self.project.open(Intent::Change).await?;
        let mut changes = Vec::new();
        for (word, count) in counts {
            let job = find_running_service(&finder, word, "scale").await?;
            scaled(job.spec(), count)?;
            changes.push((job, count));
        }
        for (job, count) in changes {
            deploy::scale(&finder.connect, &finder.jobs, &job.name, count).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_pairs_or_two_words() {
        let parse = |line: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            parse_counts(&words).map(|counts| format!("{counts:?}"))
        };
        assert_eq!(parse("web 3"), parse("web=3"));
        assert_eq!(parse("a=1 s/b=2..4").unwrap(), r#"[("a", Fixed(1)), ("s/b", Between(2, 4))]"#);
        for line in ["web", "web=", "web x", "web=3 4", "web db=3", "a 1 b 2"] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
