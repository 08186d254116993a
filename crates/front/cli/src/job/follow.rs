//! Submits work for a whole application, and reports what the cluster does with it.

use super::deploy::{POLL_INTERVAL, RolloutProgress, format_cause, format_failure, print_healthy};
use super::logs::{StartupLogs, watch_views};
use super::{database_upgrade, probes, with_timeout};
use crate::CliResult;
use crate::client::ConnectArgs;
use serde_json::json;
use std::collections::BTreeMap;
use synod_cli_base::{note, printable, scoped};
use synod_jobs_client::{JobClient, now_ms};
use synod_jobs_records::releases::{
    Action, Intent, Plan, Run, RunId, RunKind, RunState, Step, StepState, Target, awaited_seeder,
    has_point, point_report, unfinished_release, way_back,
};
use synod_jobs_records::{JobSnapshot, Scope, TaskState};

/// One application in the cluster.
#[derive(Clone, Copy)]
pub(super) struct Application<'a> {
    pub connect: &'a ConnectArgs,
    pub jobs: &'a JobClient,
    pub name: &'a str,
}

pub(super) fn print_widenings(plan: &Plan) {
    plan.widenings.iter().for_each(|widening| note(&printable(widening)));
}

/// Prints what a plan changes.
pub(super) fn print_steps(plan: &Plan) {
    for step in plan.steps.iter().filter(|step| step.action != Action::Unchanged) {
        note(&super::compose::describe_step(step));
        step.settings.iter().for_each(|setting| note(&printable(&format!("  {setting}"))));
    }
    plan.deletions.iter().for_each(|deletion| note(&format!("{deletion}: remove")));
}

/// Prints the notices that [`print_widenings`] does not.
pub(super) fn print_notices(plan: &Plan) {
    for notice in plan.notices.iter().filter(|notice| !plan.widenings.contains(notice)) {
        note(&printable(notice));
    }
}

/// Prints the state of a job that has no instances to report.
pub(super) fn print_state(connect: &ConnectArgs, job: &str, state: &str) {
    connect.print(json!({ "job": job, "state": state }), format!("{job}: {state}"));
}

/// Describes an application's newest release, unless it has succeeded.
pub(super) fn describe_standing(view: &JobSnapshot, application: &str) -> Option<String> {
    let run = view.targets.get(application)?.record.release.as_ref()?;
    let number = run.number();
    if let Some(release) = unfinished_release(view, application, now_ms()) {
        let evidence =
            String::from_iter(release.evidence().iter().map(|fact| format!("\n  {fact}")));
        return Some(format!("{}{evidence}\n{}", release.summary(), release.remedy()));
    }
    let follow = synod_advice::release_follow(application);
    match run.state {
        RunState::Succeeded => None,
        state if state.is_active() => {
            Some(format!("release {number} of {application} is running: {follow}"))
        }
        state => {
            let summary =
                format!("release {number} of {application}: {}; {follow} says why", state.name());
            let lines = [summary].into_iter().chain(advise_after_rollback(view, application));
            Some(Vec::from_iter(lines).join("\n"))
        }
    }
}

/// Names the way out, if an application's newest release has failed to return to earlier code.
fn advise_after_rollback(view: &JobSnapshot, application: &str) -> Option<String> {
    let way = way_back(&view.offers, &view.targets, application)?;
    way.has_tried_code.then(|| way.after_failed_rollback())
}

impl Application<'_> {
    pub async fn submit(&self, intent: Intent, dry_run: bool) -> CliResult<Plan> {
        // The client has a longer timeout of its own for a change.
        with_timeout(self.connect, self.jobs.check_ready()).await?;
        self.jobs.release(self.name, intent, dry_run).await.map_err(|e| e.to_string())
    }

    /// Reports the progress of a plan until it has succeeded. With `prints_states`, also reports the
    /// jobs that have no instances.
    pub async fn follow(&self, plan: &Plan, prints_states: bool) -> CliResult {
        let Some(RunId { id, kind }) = &plan.run else { return Ok(()) };
        let jobs = self.jobs.scoped(Scope::Application(self.name.to_owned()));
        let mut views = watch_views(self.connect, &jobs).await?;
        let mut reporter = Reporter { connect: self.connect, prints_states, seen: BTreeMap::new() };
        let mut logs = StartupLogs::new(self.connect);
        let mut point_progress = RolloutProgress::new();
        let mut route_progress = RolloutProgress::new();
        loop {
            let view = views.borrow_and_update().clone();
            view.check_target_readable(self.name)?;
            let target = view.targets.get(self.name).map(|stored| &stored.record);
            let Some((target, run)) =
                target.and_then(|one| Some((one, one.runs().find(|run| run.id == *id)?)))
            else {
                return self.replaced(target, kind);
            };
            for message in describe_point(&view, target, run, point_progress.has_waited_long()) {
                if !plan.notices.contains(&message) {
                    point_progress.say(printable(&message));
                }
            }
            if let Some(wait) = database_upgrade::describe_wait(run)
                && point_progress.has_waited_long()
            {
                point_progress.say(wait);
            }
            run.steps.iter().for_each(|step| reporter.report(&view, step));
            if run.state == RunState::Succeeded {
                return self.check_routes(run);
            }
            for (route, reason) in run.failing_routes().iter().filter(|_| run.state.is_active()) {
                route_progress.say(printable(&format!("waiting for {route}: {reason}")));
            }
            let is_newest = target.release.as_ref() == Some(run);
            let awaits_rollback = run.state == RunState::Failed && run.undoes_failure && is_newest;
            if !run.state.is_active() && !awaits_rollback {
                return Err(self.failure(&view, target, run).await);
            }
            reporter.explain_waits(&view, run, &mut logs).await;
            let _ = tokio::time::timeout(POLL_INTERVAL, views.changed()).await;
        }
    }

    /// Waits until one service runs as a plan says, and its routes answer.
    ///
    /// A colleague's release of another service supersedes the run but not the rollout, so only the
    /// rollout decides.
    pub async fn follow_service(&self, plan: &Plan, job: &str) -> CliResult {
        let version = plan.version.ok_or("the cluster has not said which version it has stored")?;
        let served = super::deploy::wait_serving(self.connect, self.jobs, job, version).await;

        // The next command finds the release with its result.
        let ended = match &plan.run {
            Some(run) if plan.steps.len() == 1 => self.await_end(run.id).await,
            _ => Ok(()),
        };
        served.and(ended)
    }

    /// Follows the release of several services, and then waits until their routes answer.
    pub async fn follow_services(&self, plan: &Plan, jobs: &[String]) -> CliResult {
        self.follow(plan, false).await?;
        probes::check_all(self.connect, self.jobs, jobs).await
    }

    /// Waits until a run has ended, and fails if it has failed.
    async fn await_end(&self, id: u64) -> CliResult {
        let jobs = self.jobs.scoped(Scope::Application(self.name.to_owned()));
        let mut views = watch_views(self.connect, &jobs).await?;
        let mut progress = RolloutProgress::new();

        loop {
            let view = views.borrow_and_update().clone();
            view.check_target_readable(self.name)?;
            let mut runs =
                view.targets.get(self.name).into_iter().flat_map(|one| one.record.runs());
            let Some(run) = runs.find(|run| run.id == id) else { return Ok(()) };

            if run.state == RunState::Failed {
                return Err(self.ending(&run.kind, run.state, &run.outcome().error));
            } else if !run.state.is_active() {
                return Ok(());
            }
            for (route, reason) in run.failing_routes() {
                progress.say(printable(&format!("waiting for {route}: {reason}")));
            }
            let _ = tokio::time::timeout(POLL_INTERVAL, views.changed()).await;
        }
    }

    /// Prints a plan that changes nothing.
    pub fn print_dry_run(&self, plan: &Plan) {
        print_widenings(plan);
        print_steps(plan);
        print_notices(plan);

        if self.connect.is_json() {
            let release = plan.run.as_ref().and(plan.release);
            let application = synod_jobs_records::owner_of_releases(self.name);
            let steps = &plan.steps;
            println!(
                "{}",
                json!({ "application": application, "release": release, "steps": steps, "dry_run": true })
            );
        }
        note("dry run: nothing was changed");
    }

    /// Fails unless the routes have answered after a run that has succeeded.
    fn check_routes(&self, run: &Run) -> CliResult {
        let subject = format!("the services of {} run", self.name);
        probes::verdict(&subject, run.failing_routes(), run.unchecked_routes())
    }

    pub async fn follow_run(&self, run: &Run) -> CliResult {
        let run = Some(RunId { id: run.id, kind: run.kind.clone() });
        self.follow(&Plan { run, ..Plan::default() }, false).await
    }

    /// Returns the result of a run that the target no longer has.
    fn replaced(&self, target: Option<&Target>, kind: &RunKind) -> CliResult {
        let mut outcomes = target.into_iter().flat_map(Target::outcomes);
        match (kind, outcomes.find(|outcome| RunKind::Release(outcome.number) == *kind)) {
            (RunKind::Removal { .. }, _) if target.is_none() => Ok(()),
            (_, Some(outcome)) if outcome.state == RunState::Succeeded => Ok(()),
            (_, Some(outcome)) => Err(self.ending(kind, outcome.state, &outcome.error)),
            (_, None) => Err(format!(
                "{kind} of {} was replaced by another change; see `synod ps`",
                self.name
            )),
        }
    }

    fn ending(&self, kind: &RunKind, state: RunState, error: &str) -> String {
        let verb = match state {
            RunState::Failed => "has failed:".into(),
            _ => format!("was {}", state.name()),
        };
        printable(&format!("{kind} of {} {verb} {error}", self.name))
    }

    /// Describes a run that has not succeeded, after any automatic rollback has ended.
    async fn failure(&self, view: &JobSnapshot, target: &Target, run: &Run) -> String {
        // Advice for the failed version would act on the one that the rollback has restored.
        let is_undone = target.release.as_ref().is_some_and(|next| next.id == run.undo_id());
        let mut lines = Vec::from_iter(run.failures().map(|(job, failure)| match is_undone {
            true => format_cause(failure),
            false => format_failure(view, job, failure),
        }));

        if !lines.is_empty() {
            lines.extend(login_causes(view, self.name, run));
        }

        let left = run
            .steps
            .iter()
            .filter(|step| step.state == StepState::Waiting && step.action != Action::Unchanged);
        let left = Vec::from_iter(left.map(|step| step.job.as_str())).join(", ");
        if !left.is_empty() && !lines.is_empty() {
            lines.push(format!("not changed, because a dependency has failed: {left}"));
        }
        lines
            .extend((!run.error.is_empty()).then(|| self.ending(&run.kind, run.state, &run.error)));
        if run.resumes_until_ms.is_some() && target.release.as_ref() == Some(run) {
            let recovery = match run.failures().next() {
                Some(_) => "the failed services recover",
                None => "the page works",
            };
            lines.push(format!(
                "if {recovery} within an hour, {} goes on by itself; {} prevents that",
                run.kind,
                synod_advice::release_cancel(self.name)
            ));
        }
        match target.release.as_ref().filter(|_| run.number() > 0) {
            Some(next) if next.id == run.undo_id() => {
                note(&format!("release {} has failed: rolling {} back", run.number(), self.name));
                lines.push(match Box::pin(self.follow_run(next)).await {
                    Ok(()) => format!(
                        "{} was rolled back, in release {}. Changes to its data are not undone",
                        self.name,
                        next.number()
                    ),
                    Err(error) => {
                        format!("the automatic rollback has not succeeded either:\n{error}")
                    }
                });
            }
            Some(newest)
                if newest == run && unfinished_release(view, self.name, now_ms()).is_some() =>
            {
                lines.extend(describe_standing(view, self.name));
            }
            Some(newest) if newest == run => lines.extend(advise_after_rollback(view, self.name)),
            _ => {}
        }
        lines.join("\n")
    }
}

/// Names the changes of a release that its databases ignore.
fn login_causes(view: &JobSnapshot, application: &str, run: &Run) -> Vec<String> {
    let changed = view.jobs_of(application).filter(|record| run.step(&record.job.name).is_some());
    let changes = changed.flat_map(|record| view.ignored_changes(&record.job));
    changes.map(|change| format!("A likely cause: {change}")).collect()
}

/// Prints each step's progress once.
struct Reporter<'a> {
    connect: &'a ConnectArgs,
    prints_states: bool,
    seen: BTreeMap<String, (StepState, RolloutProgress)>,
}

impl Reporter<'_> {
    /// Says what the slow steps wait for, and how to get on without them.
    async fn explain_waits(&mut self, view: &JobSnapshot, run: &Run, logs: &mut StartupLogs) {
        for step in &run.steps {
            let Some((_, progress)) = self.seen.get_mut(&step.job) else { continue };
            let Some(record) = view.jobs.get(&step.job).map(|stored| &stored.record) else {
                continue;
            };
            let is_open = step.state == StepState::Submitted && step.action != Action::Stop;
            if !is_open || !record.job.is_service || !progress.has_waited_long() {
                continue;
            }

            let is_working = |seeder: &&str| {
                view.task(seeder, 0)
                    .is_some_and(|task| matches!(task.state, TaskState::Running { .. }))
            };
            if view.healthy_count(record) < view.desired_count(&record.job) {
                for cause in login_causes(view, record.job.application_name(), run) {
                    progress.say(format!("{} is not healthy yet. {cause}", step.job));
                }
            }

            let has_failed = view.failure(record, now_ms()).is_some();
            let seeder = awaited_seeder(view, step, now_ms()).filter(is_working);
            if let Some(seeder) = seeder.filter(|_| has_failed) {
                progress.say(format!(
                    "{} fails while {seeder} runs, which may be preparing its data, so Synod waits. {} ends the wait",
                    step.job,
                    synod_advice::release_cancel(record.job.application_name())
                ));
                logs.print(view, seeder, 0).await;
            } else if record.rollout.caution.is_some() && view.migrating_instance(record).is_some()
            {
                progress.show_migration(view, record, logs).await;
            } else if step.action == Action::Unchanged
                || !has_failed
                    && (0..record.job.count).any(|number| view.is_pending(record, number))
            {
                progress.say(describe_way_out(run, &record.job));
            }
        }
    }

    fn report(&mut self, view: &JobSnapshot, step: &Step) {
        let connect = self.connect;
        let name = &step.job;
        let new = || (StepState::Waiting, RolloutProgress::new());
        let (seen, progress) = self.seen.entry(name.clone()).or_insert_with(new);
        let before = std::mem::replace(seen, step.state.clone());
        let Some(stored) = view.jobs.get(name) else { return };
        if before != step.state {
            progress.restart_timer();
        }
        if let StepState::Failed(_) = before
            && before != step.state
        {
            note(&format!("{name} has failed before other services were ready; trying again"));
        }
        let state = match (&step.state, step.action) {
            (StepState::Waiting | StepState::Submitted, _) if !stored.record.job.is_lasting() => {
                return progress.report_one_off(view, stored);
            }
            (StepState::Submitted | StepState::Healthy, _)
                if before == step.state && step.action != Action::Stop =>
            {
                return progress.report(view, stored);
            }
            _ if before == step.state || !step.state.is_ready() => return,
            (StepState::Finished | StepState::Skipped, _) => {
                return print_finished(
                    connect,
                    &stored.record.job,
                    step.state == StepState::Finished,
                );
            }
            (_, Action::Stop | Action::Replace) => "stopped",
            _ if !stored.record.job.is_service => "scheduled",
            _ if before == StepState::Healthy => return,
            _ => {
                if step.action == Action::Unchanged {
                    warn_of_missing_instances(view, &stored.record);
                }
                return print_healthy(connect, view, &stored.record.job, step.version);
            }
        };
        if self.prints_states {
            print_state(connect, name, state);
        }
    }
}

/// Says how far a release has come with its restore point.
fn describe_point(view: &JobSnapshot, target: &Target, run: &Run, is_slow: bool) -> Vec<String> {
    if let Some(point) =
        target.pending_point().filter(|point| is_slow && point.before == run.number())
    {
        let busy =
            point.parts.keys().filter(|node| point_report(&view.offers, node, point.id).is_none());
        let busy = busy.map(|node| format!("{node} is copying the restore point"));
        let gaps = point
            .blocking_gaps()
            .map(|(label, why)| format!("the restore point waits for {label}, because {why}"));
        return busy
            .chain(gaps)
            .map(|wait| {
                format!("{wait}; to go on without one, deploy again with --no-restore-point")
            })
            .collect();
    }

    let Some(point) = target.points.taken.iter().find(|point| point.before == run.number()) else {
        return Vec::new();
    };
    let mut messages = Vec::from_iter(point.warnings());
    if has_point(&view.offers, point) {
        let reports =
            point.parts.keys().filter_map(|node| point_report(&view.offers, node, point.id));
        let size =
            synod_formats::format_bytes(reports.map(|report| report.added_bytes).sum::<u64>());
        messages
            .push(format!("took a restore point of release {}, which adds {size}", point.release));
    }
    messages
}

/// Says how to get past a service that holds a run up.
fn describe_way_out(run: &Run, blocker: &synod_jobs_records::Job) -> String {
    let application = blocker.application_name();
    let mut text = format!(
        "{} waits for {}: {} says why, and {} ends the wait",
        run.kind,
        blocker.name,
        synod_advice::explain_job(&blocker.name),
        synod_advice::release_cancel(application)
    );

    let is_held = |step: &&Step| step.state == StepState::Waiting && step.action == Action::Update;
    if let Some(Step { job, .. }) = run.steps.iter().find(is_held) {
        let service = job.strip_prefix(&format!("{application}-")).unwrap_or(job);
        text += &format!(
            ". After that, {} or {} changes {job} alone",
            synod_advice::deploy_without_dependencies(application, service),
            synod_advice::rollback(synod_advice::service(application, job))
        );
    }
    text
}

fn warn_of_missing_instances(view: &JobSnapshot, record: &synod_jobs_records::JobRecord) {
    let name = &record.job.name;
    let healthy = view.healthy_count(record);
    let desired = view.desired_count(&record.job);
    if healthy < desired {
        note(&format!(
            "warning: {name} is unchanged, and has only {healthy} of {desired} healthy instances: {} says why",
            synod_advice::explain_job(name)
        ));
    }
}

fn print_finished(connect: &ConnectArgs, job: &synod_jobs_records::Job, has_run: bool) {
    let name = &job.name;
    let target = super::compose::scope::target_of(job);
    let restart = scoped(&synod_advice::restart(target).to_string());
    let text = match has_run {
        true => format!("{name}: finished"),
        false => format!("{name}: not run again; its last run succeeded, and {restart} repeats it"),
    };
    connect.print(json!({ "job": name, "finished": has_run, "skipped": !has_run }), text);
}
