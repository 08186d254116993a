//! Finds the applications that a release has left between two versions.

use super::record::fingerprint;
use super::{Action, Progress, Run, RunState, Step, StepState, WayBack, way_back};
use crate::JobSnapshot;
use crate::releases::points::migration_warning;
use crate::releases::progress::{has_completed, rollout_progress};
use serde::Serialize;

/// A release that has changed some jobs, and has then failed or was cancelled.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct UnfinishedRelease {
    pub application: String,
    pub number: u64,
    pub state: RunState,
    /// The job at which it has stopped.
    pub job: String,
    /// How a probe has failed after the last step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub broken_route: Option<String>,
    /// The services and schedules that differ from the last whole release.
    pub changed: Vec<String>,
    /// Those that lack their change.
    pub unchanged: Vec<String>,
    /// The jobs that have run to completion, or have tried to.
    pub migrations: Vec<String>,
    /// The release to which a rollback returns.
    pub last_success: Option<u64>,
    /// Whether this release was itself a rollback to that one.
    #[serde(skip)]
    pub has_failed_to_return: bool,
    /// The words that follow the advice to roll back.
    #[serde(skip)]
    pub migration_warning: String,
    /// The way out, if the data may no longer fit the earlier code.
    #[serde(skip)]
    pub way_back: Option<WayBack>,
}

impl UnfinishedRelease {
    pub fn summary(&self) -> String {
        let UnfinishedRelease { application, number, .. } = self;
        let verb = if self.state == RunState::Cancelled { "was cancelled" } else { "has failed" };
        let extent = if self.broken_route.is_some() { "still" } else { "partly" };
        format!("Release {number} of {application} {verb}, and is {extent} deployed")
    }

    pub fn evidence(&self) -> Vec<String> {
        let lists = [
            ("changed", &self.changed),
            ("not changed", &self.unchanged),
            ("has run, which no rollback undoes", &self.migrations),
        ];
        let lists = lists.into_iter().filter(|(_, jobs)| !jobs.is_empty());
        let lists = lists.map(|(label, jobs)| format!("{label}: {}", jobs.join(", ")));
        self.broken_route.iter().cloned().chain(lists).collect()
    }

    pub fn remedy(&self) -> String {
        let application = &self.application;
        if let Some(way) = &self.way_back {
            return match self.broken_route {
                Some(_) => format!("deploy again if the site works by now, or else {way}"),
                None => format!("deploy a corrected release, or {way}"),
            };
        }

        match self.last_success {
            Some(number) if self.has_failed_to_return => format!(
                "the return to release {number} has failed, and {} says why. Remove that cause, or deploy a corrected release",
                synod_advice::explain_job(&self.job)
            ),
            Some(number) if self.broken_route.is_some() => format!(
                "deploy again if the site works by now, or else return to release {number} with {}{}",
                synod_advice::rollback_to(application, number),
                self.migration_warning
            ),
            Some(number) => format!(
                "deploy a corrected release, or return to release {number} with {}{}",
                synod_advice::rollback_to(application, number),
                self.migration_warning
            ),
            None => format!(
                "deploy a corrected release, or stop the application with {}",
                synod_advice::stop_application(application)
            ),
        }
    }
}

/// Returns whether a job lacks what its step was to bring about, and nobody has made up for that.
fn is_outstanding(view: &JobSnapshot, step: &Step, now_ms: u64) -> bool {
    if step.state.is_ready() || step.state == StepState::Waiting && step.action == Action::Unchanged
    {
        return false;
    }
    let Some(record) = view.record(&step.job) else { return step.action != Action::Stop };
    let planned = step.baseline.as_ref().map_or(0, |found| found.version + 1);
    match step.action {
        Action::Stop => !view.has_ended(record),
        _ if !record.job.is_lasting() => {
            step.state == StepState::Waiting || !has_completed(view, record)
        }
        _ if !record.job.is_service => step.state == StepState::Waiting,
        _ => {
            let version = record.rollout.version;
            version < if step.version > 0 { step.version } else { planned }
                || rollout_progress(view, &step.job, version, now_ms) != Progress::Complete
        }
    }
}

/// Returns whether a step has given a job another spec, which the job still has.
fn has_taken_effect(step: &Step, record: &crate::JobRecord) -> bool {
    matches!(step.action, Action::Start | Action::Update)
        && step.state != StepState::Waiting
        && !record.rollout.has_returned()
}

/// Describes an application's newest release, if it has left the application between two versions.
pub fn unfinished_release(
    view: &JobSnapshot,
    application: &str,
    now_ms: u64,
) -> Option<UnfinishedRelease> {
    // A single service cannot be half updated.
    if crate::lone_service(application).is_some() {
        return None;
    }

    let target = &view.targets.get(application)?.record;
    let has_stopped = |run: &&Run| match run.state {
        RunState::Failed => !run.undoes_failure,
        state => state == RunState::Cancelled,
    };
    let run = target.release.as_ref().filter(has_stopped)?;
    let failed = run.failures().next().map(|(job, _)| job);
    let mut release = UnfinishedRelease {
        application: application.to_owned(),
        number: run.number(),
        state: run.state,
        job: failed.or(run.verification.failed.as_deref()).unwrap_or_default().to_owned(),
        broken_route: run.verification.failed.as_ref().map(|_| run.error.clone()),
        changed: Vec::new(),
        unchanged: Vec::new(),
        migrations: Vec::new(),
        last_success: target.fallback_release(),
        migration_warning: migration_warning(&view.offers, &view.targets, application),
        way_back: way_back(&view.offers, &view.targets, application),
        has_failed_to_return: target.advised_release() != target.fallback_release(),
    };
    // The steps do not show a failure to switch routes or secrets.
    let mut is_unfinished = run.state == RunState::Failed && run.failures().next().is_none();
    for (job, settled) in run.settled() {
        let live = view.record(job).filter(|record| !record.stopped);
        let step = run.step(job);
        let differs = match live {
            // A viewer cannot compute the fingerprint, and goes by the versions.
            Some(record) if record.job.hidden_setting().is_some() => {
                step.is_none_or(|step| has_taken_effect(step, record))
            }
            _ => live.map(|record| fingerprint(&record.job)) != *settled,
        };
        let lacks_change = step.is_some_and(|step| is_outstanding(view, step, now_ms));
        let is_stop = step.is_none_or(|step| step.action == Action::Stop);
        is_unfinished |= lacks_change;
        match live {
            Some(record) if differs && !record.job.is_lasting() => {
                release.migrations.push(job.clone())
            }
            _ if differs && (live.is_some() || is_stop) => release.changed.push(job.clone()),
            _ if lacks_change => release.unchanged.push(job.clone()),
            _ => {}
        }
    }

    // Code that has neither failed nor migrated anything is no reason to discard writes.
    release.way_back.take_if(|_| run.state == RunState::Cancelled && release.migrations.is_empty());

    let first = release.unchanged.iter().chain(&release.changed).chain(&release.migrations);
    let known = [&release.job].into_iter().chain(first).find(|job| view.record(job).is_some());
    release.job = known?.clone();
    let is_running = view.jobs_of(application).any(|one| one.job.is_lasting() && !one.stopped);
    let is_mixed = !release.changed.is_empty() || !release.migrations.is_empty();
    // The earlier code on later data is between two versions too.
    let has_later_data = release.way_back.as_ref().is_some_and(|way| way.has_tried_code);
    (is_unfinished && is_running && (is_mixed || has_later_data)).then_some(release)
}

/// Lists the applications that a release has left between two versions.
pub fn unfinished_releases(
    view: &JobSnapshot,
    now_ms: u64,
) -> impl Iterator<Item = UnfinishedRelease> {
    view.targets.keys().filter_map(move |name| unfinished_release(view, name, now_ms))
}
