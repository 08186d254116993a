//! Decides which releases are watched, which times count, and what is stored.

use super::record::is_changed_since;
use super::remedy::{allows_rollback, obstacle_to_rollback};
use super::{Assessment, Judgement, Verdict, key, remedy_if_worse};
use crate::model::releases::record::guarded;
use crate::model::releases::{Action, Archive, Cluster, ReleaseKind, RunState, Target};
use crate::model::scheduling::decide::Transaction;
use crate::model::state::records::encode;
use crate::{JobError, JobRecord, JobSnapshot, NodeState, TaskState};
use std::collections::BTreeSet;
use std::ops::Range;
use synod_client::{Change, Condition};

const HOUR_MS: u64 = 3_600_000;
/// The longest time that is measured, before and after a release.
const WINDOW_MS: u64 = 6 * HOUR_MS;
/// No watch begins for a release that was submitted longer ago.
const AGE_MAX_MS: u64 = 24 * HOUR_MS;
/// The time after a release that does not count.
pub(super) const WARM_UP_MS: u64 = 60_000;
/// A fault may be noticed this late, and its effects last at least this much longer.
const FAULT_MARGIN_MS: u64 = 60_000;
/// How long "worse" is news.
const NEWS_MS: u64 = HOUR_MS;
/// A team that keeps a worse release for this long has accepted it.
const ACCEPTED_MS: u64 = 24 * HOUR_MS;

/// A release whose verdict is not final.
pub struct Watch {
    pub application: String,
    /// The ID of the newest release's request. An application of the same name repeats only numbers.
    pub run: u64,
    /// The assessment, with the gaps up to now. It has ended if the release no longer runs.
    pub assessment: Assessment,
    pub services: BTreeSet<String>,
    /// The services that the release has changed.
    pub updated: BTreeSet<String>,
    stored: Option<(Assessment, i64)>,
}

impl Watch {
    /// Returns the time from which measurements count.
    pub fn from_ms(&self) -> u64 {
        self.assessment.since_ms + WARM_UP_MS
    }

    /// Returns the write that stores the assessment, if that has changed. Without a judgement, the
    /// verdict stays.
    pub fn conclude(self, cluster: Cluster<'_>, found: Option<Judgement>) -> Option<Transaction> {
        let Watch { application, mut assessment, stored, .. } = self;
        if let Some(judgement) = found.filter(|_| assessment.ended_ms.is_none()) {
            assessment.verdict = judgement.verdict;
            assessment.regressions = judgement.regressions;
            assessment.ended_ms = judgement.is_final.then_some(cluster.now_ms);

            let is_expected =
                cluster.jobs.jobs_of(&application).any(|one| allows_rollback(&one.job));
            if assessment.verdict == Verdict::Worse && is_expected {
                assessment.obstacle = obstacle_to_rollback(cluster, &application, &assessment)
                    .unwrap_or_else(|error| Some(error.to_string()));
            }
        }
        if stored.as_ref().is_some_and(|(old, _)| *old == assessment) {
            return None;
        }

        let key = key(&application, assessment.release);
        let revision = stored.map_or(0, |(_, revision)| revision);
        let mut txn = guarded(&application, cluster.jobs.targets.get(&application));
        txn.conditions.push(Condition::Modified(key.clone(), revision));
        txn.changes.push(Change::Put(key, encode(&assessment), 0));
        Some(txn)
    }
}

/// Returns an application's watches. It fails if a record that they need cannot be read.
pub fn watches(cluster: Cluster<'_>, application: &str) -> Result<Vec<Watch>, JobError> {
    let Cluster { jobs, read, now_ms } = cluster;
    let Some(target) = jobs.targets.get(application).map(|stored| &stored.record) else {
        return Ok(Vec::new());
    };
    let Some(run) = &target.release else { return Ok(Vec::new()) };
    let archive = Archive { read, application };

    let mut watches = Vec::new();
    for outcome in target.outcomes().filter(|one| one.state == RunState::Succeeded) {
        let is_newest = outcome.number == run.number();
        let stored = match archive.assessment(outcome.number) {
            // An old record that is unreadable stays as it is, and holds up no later verdict.
            Err(_) if !is_newest => continue,
            found => found?,
        };
        let assessment = match &stored {
            Some((assessment, _)) => Some(assessment.clone()),
            None if is_newest => begin(archive, target, outcome.number, now_ms)?,
            None => None,
        };
        let Some(mut assessment) = assessment.filter(|one| one.ended_ms.is_none()) else {
            continue;
        };

        let is_overdue = now_ms >= assessment.since_ms + WINDOW_MS;
        if !is_newest || is_overdue || is_changed_since(jobs, application, assessment.since_ms) {
            assessment.ended_ms = Some(now_ms);
        } else if is_disturbed(cluster, application, target, &assessment) {
            extend_gaps(&mut assessment.gaps_ms, now_ms);
        }

        let updates = run.steps.iter().filter(|step| step.action == Action::Update);
        watches.push(Watch {
            application: application.to_owned(),
            run: run.id,
            assessment,
            services: services(jobs, application).map(|one| one.job.name.clone()).collect(),
            updated: updates.map(|step| step.job.clone()).collect(),
            stored,
        });
    }
    Ok(watches)
}

/// Returns the first assessment of the newest release, unless there is nothing to compare it with.
fn begin(
    archive: Archive<'_>,
    target: &Target,
    release: u64,
    now_ms: u64,
) -> Result<Option<Assessment>, JobError> {
    let Some(before) = target.earlier.iter().find(|one| one.state == RunState::Succeeded) else {
        return Ok(None);
    };
    if now_ms > archive.release(release)?.at_ms + AGE_MAX_MS {
        return Ok(None);
    }

    // A return from a worse release has to show that things are as they were before that one.
    let returns_to = target.release.as_ref().and_then(|run| run.returns_to);
    if let Ok(Some((worse, _))) = archive.assessment(before.number)
        && worse.verdict == Verdict::Worse
        && returns_to == Some(worse.compared_with)
    {
        let Assessment { compared_with, baseline_ms, .. } = worse;
        return Ok(Some(Assessment {
            release,
            compared_with,
            baseline_ms,
            since_ms: now_ms,
            ..Assessment::default()
        }));
    }

    // A release that has failed in between may have changed some services.
    let later = target.earlier.iter().map(|one| one.number).filter(|one| *one > before.number);
    let end_ms = archive.release(later.min().unwrap_or(release))?.at_ms;

    let old = archive.release(before.number)?;
    let start_ms = match archive.assessment(before.number) {
        Ok(Some((assessment, _))) => assessment.since_ms,
        // Such a release is recorded when it is replaced.
        _ if old.kind == ReleaseKind::Observed => {
            let first = target.earlier.iter().find(|one| one.number < before.number);
            first.map(|one| archive.release(one.number)).transpose()?.map_or(0, |one| one.at_ms)
        }
        _ => old.at_ms,
    };

    Ok(Some(Assessment {
        release,
        compared_with: before.number,
        baseline_ms: start_ms.max(end_ms.saturating_sub(WINDOW_MS))..end_ms,
        since_ms: now_ms,
        ..Assessment::default()
    }))
}

fn services<'a>(
    jobs: &'a JobSnapshot,
    application: &'a str,
) -> impl Iterator<Item = &'a JobRecord> {
    jobs.jobs_of(application).filter(|record| record.job.is_service)
}

/// Returns whether a machine's fault or an operator's work may be harming the application.
fn is_disturbed(
    cluster: Cluster<'_>,
    application: &str,
    target: &Target,
    assessment: &Assessment,
) -> bool {
    let jobs = cluster.jobs;
    let steps = target.release.iter().flat_map(|run| &run.steps);
    let mut machines = BTreeSet::new();

    for record in services(jobs, application) {
        let job = &record.job;
        let step = steps.clone().find(|step| step.job == job.name);
        let action = step.map(|step| step.action);
        if record.stopped {
            let was_running = step.is_some_and(|step| match step.action {
                Action::Stop | Action::Replace => false,
                Action::Unchanged => step.baseline.as_ref().is_some_and(|old| !old.is_stopped),
                _ => true,
            });
            if was_running {
                return true;
            }
            continue;
        }

        let is_untouched_store = job.writes_data() && action != Some(Action::Update);
        for number in 0..job.count {
            let Some(task) = jobs.task(&job.name, number) else { continue };
            let is_well = match &task.state {
                TaskState::Running { node, .. } => {
                    machines.insert(node);
                    task.health_error.is_empty()
                }
                TaskState::Ended { end, .. } => end.is_success(),
                _ => false,
            };
            if is_untouched_store && !is_well {
                return true;
            }

            // The survivors carry a lost machine's load until it returns.
            let recent = task.attempts.iter().filter(|run| run.at_ms >= assessment.baseline_ms.end);
            machines.extend(recent.map(|run| &run.node));
        }
    }

    // A leader may take over when the machine is back already.
    let recent_ms = assessment.since_ms.max(cluster.now_ms.saturating_sub(FAULT_MARGIN_MS));
    let mut nodes = machines.into_iter().filter_map(|name| jobs.nodes.get(name));
    let has_fault =
        nodes.any(|node| node.record.state != NodeState::Ready || node.record.since_ms > recent_ms);

    let held = jobs.jobs_with(jobs.volume_holds.keys().chain(jobs.pending_loads.keys()));
    has_fault
        || held.iter().any(|job| job.belongs_to(application))
        || target.operation.as_ref().is_some_and(|run| run.state.is_active())
}

/// Leaves out the time around `now_ms`. A gap reaches further ahead, so that few rounds write.
fn extend_gaps(gaps_ms: &mut Vec<Range<u64>>, now_ms: u64) {
    let gap = now_ms.saturating_sub(FAULT_MARGIN_MS)..now_ms + 2 * FAULT_MARGIN_MS;

    match gaps_ms.last_mut() {
        Some(last) if last.end >= now_ms + FAULT_MARGIN_MS => {}
        Some(last) if last.end >= gap.start => last.end = gap.end,
        _ => gaps_ms.push(gap),
    }
}

/// A release that was judged worse, and still runs.
#[derive(Clone, PartialEq, Debug)]
pub struct WorseRelease {
    pub application: String,
    pub assessment: Assessment,
    pub remedy: String,
}

impl WorseRelease {
    pub fn summary(&self) -> String {
        self.assessment.worse_summary(&self.application)
    }

    pub fn is_news(&self, now_ms: u64) -> bool {
        self.assessment.ended_ms.is_some_and(|ended_ms| now_ms < ended_ms + NEWS_MS)
    }
}

/// Lists the running releases that are known to be worse, until they count as accepted.
pub fn worse_releases(cluster: Cluster<'_>) -> Vec<WorseRelease> {
    let worse = cluster.jobs.targets.iter().filter_map(|(application, target)| {
        let number = target.record.release.as_ref()?.number();
        let archive = Archive { read: cluster.read, application };
        let (assessment, _) = archive.assessment(number).ok()??;
        if assessment.ended_ms.is_some_and(|ended_ms| cluster.now_ms >= ended_ms + ACCEPTED_MS) {
            return None;
        }

        let remedy = remedy_if_worse(cluster.jobs, application, &assessment)?;
        Some(WorseRelease { application: application.clone(), assessment, remedy })
    });
    worse.collect()
}

impl WorseRelease {
    /// Returns whether the application lets Synod roll this release back, and no data stands against that.
    pub fn may_roll_back(&self, cluster: Cluster<'_>) -> Result<bool, JobError> {
        Ok(obstacle_to_rollback(cluster, &self.application, &self.assessment)?.is_none())
    }
}
