//! The versions of a service: the desired one, the one to roll back to, and earlier healthy ones.
//!
//! A version tells the scheduler which instances to replace, so a restart makes one too. People see
//! the number of its release instead.

use crate::spec::job::is_zero;
use crate::state::records::encode;
use crate::{Caution, Job, JobRecord, ReleaseStep, ScheduleState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Limits on the history of healthy versions: count and total bytes.
const HISTORY_MAX: usize = 10;
const HISTORY_BYTES_MAX: usize = 256 << 10;

/// A service's desired version and rollout progress.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug, Default)]
pub struct Rollout {
    /// The version number; 0 for a batch job.
    pub version: u64,
    /// Whether the rollout is in progress: not all instances have been healthy on this version yet.
    #[serde(rename = "open", default, skip_serializing_if = "std::ops::Not::not")]
    pub in_progress: bool,
    /// The version to roll back to if this one fails.
    #[serde(rename = "before", default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<Box<ServiceVersion>>,
    /// How the rollout in progress spares data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caution: Option<Caution>,
    /// The state of this version's release step, until it has succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<ReleaseStep>,
    /// The last version that was rolled back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<RolloutFailure>,
    /// Earlier healthy versions, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub past: Vec<ServiceVersion>,
    /// Who deployed the spec. A restart does not change it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// The node of each instance with a fixed port before the service was stopped, by task number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub port_nodes: BTreeMap<String, String>,
}

/// Who deployed a version, and when.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Origin {
    /// Unix time, ms.
    pub at_ms: u64,
    /// `None` in a cluster without users.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// A number that the versions of one command share, or 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub batch: u64,
    /// The number of the release that has made it, or 0 if none has.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub release: u64,
    /// Whether a user has returned to an earlier spec.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_revert: bool,
}

impl Origin {
    fn at(at_ms: u64) -> Option<Origin> {
        Some(Origin { at_ms, ..Origin::default() })
    }
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct ServiceVersion {
    pub number: u64,
    /// The job spec of that version.
    pub job: Job,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
}

/// The reason a version failed.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct RolloutFailure {
    /// The version number.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub version: u64,
    /// [`Origin::release`] of a version that was rolled back.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub release: u64,
    /// The task that failed.
    pub task: u32,
    /// The node it last ran on; empty if no single task was at fault.
    pub node: String,
    /// A description of the failure.
    #[serde(rename = "why")]
    pub reason: String,
    /// The tail of the task's stderr.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub stderr: String,
    /// The tail of its stdout, if it kept exiting. Programs such as Redis say why only there.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub stdout: String,
    /// Whether a user has abandoned the version, which is no fault.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_deliberate: bool,
}

impl RolloutFailure {
    /// Describes the failure and where it occurred.
    pub fn describe(&self, job: &str) -> String {
        let RolloutFailure { task, node, reason, .. } = self;
        if node.is_empty() { reason.clone() } else { format!("{job}/{task} on {node}: {reason}") }
    }
}

impl Rollout {
    pub fn is_none(&self) -> bool {
        self.version == 0
    }

    /// Completes the rollout of `job` and moves the previous version to the history.
    pub fn complete(&mut self, job: &Job) {
        self.in_progress = false;
        self.caution = None;
        let has_changed = |before: &ServiceVersion| before.job.with_size_of(job) != *job;
        // A version that differs only by a restart is not a useful rollback target.
        if let Some(before) = self.previous.take().filter(|before| has_changed(before)) {
            self.past.insert(0, *before);
        }
        let mut bytes = 0;
        let retained = self.past.iter().take(HISTORY_MAX).take_while(|version| {
            bytes += encode(*version).len();
            bytes <= HISTORY_BYTES_MAX
        });
        self.past.truncate(retained.count());
    }

    /// Returns whether the desired version is the target of a rollback, and so was healthy before.
    pub fn is_rollback(&self) -> bool {
        self.failed.as_ref().is_some_and(|failed| failed.version > self.version)
    }

    /// Returns whether a rollback to a version, or by default, only abandons the update in progress.
    pub fn is_abandoned_by(&self, target_version: Option<u64>) -> bool {
        let before = self.previous.as_ref().filter(|_| self.in_progress);
        before.is_some_and(|before| target_version.is_none_or(|number| number == before.number))
    }

    /// Returns whether the last change was a rollback, by a user or by the scheduler.
    pub fn has_returned(&self) -> bool {
        self.is_rollback() || self.origin.as_ref().is_some_and(|origin| origin.is_revert)
    }

    /// Marks the desired version as a user's return to an earlier spec.
    pub fn mark_as_revert(&mut self) {
        // That version's release step has run before, and an old migration may reject a newer schema.
        self.release = None;
        // If the older code rejects the data, the newer code has to return.
        self.caution = self.caution.min(Some(Caution::Wait));
        self.origin.iter_mut().for_each(|origin| origin.is_revert = true);
    }

    /// The numbers of one application's releases mean something else in another.
    fn forget_release_numbers(&mut self) {
        let earlier = self.previous.as_deref_mut().into_iter().chain(&mut self.past);
        earlier.flat_map(|version| &mut version.origin).for_each(|origin| origin.release = 0);
        self.failed.iter_mut().for_each(|failed| failed.release = 0);
    }

    /// Returns the next version number. Numbers are never reused.
    pub(crate) fn next_version(&self) -> u64 {
        self.version.max(self.failed.as_ref().map_or(0, |failed| failed.version)) + 1
    }
}

impl JobRecord {
    /// Creates the record of a new job, replacing the finished job `previous`.
    pub fn from_submission(job: &Job, previous: Option<&JobRecord>, now_ms: u64) -> JobRecord {
        let version = if job.is_service {
            previous.map_or(1, |previous| previous.rollout.next_version())
        } else {
            0
        };
        // Another application must not read the earlier specs.
        let is_same = |stopped: &&JobRecord| {
            job.is_service
                && stopped.job.is_service
                && stopped.job.application_name() == job.application_name()
        };
        let mut history = previous
            .filter(is_same)
            .map(|stopped| stopped.with_update(job, true, now_ms).rollout)
            .unwrap_or_default();
        history.complete(&job.to_stored());
        let rollout = Rollout {
            version,
            in_progress: job.is_service,
            release: job.release_step(),
            past: history.past,
            origin: history.origin.or(Origin::at(now_ms)).filter(|_| job.is_service),
            ..Rollout::default()
        };
        let schedule = ScheduleState::initial(job, previous, now_ms);
        let job = job.to_stored();
        JobRecord { job, submitted_ms: now_ms, rollout, schedule, ..JobRecord::default() }
    }

    /// Returns the record after updating a running service to `job`. Scaling alone keeps the
    /// version, unless `force_restart` is set.
    pub fn with_update(&self, job: &Job, force_restart: bool, now_ms: u64) -> JobRecord {
        let mut job = job.to_stored();
        if job.every_node {
            job.count = self.job.count;
        }
        let is_unchanged = job.has_instances_of(&self.job);
        if is_unchanged && !force_restart {
            return JobRecord { job, ..self.clone() };
        }

        let mut rollout = self.rollout.clone();
        // A plain restart does not rerun the release step.
        let release = job.release_step().filter(|_| !is_unchanged || rollout.release.is_some());
        let inherited = rollout.caution.filter(|_| rollout.release.is_none());
        // During a release step and after its failure, the previous version runs. It has to fit the data.
        if release.is_some() && rollout.is_kept() {
            rollout.complete(&self.job);
        }

        // The target of a rollback in progress remains the rollback target.
        let previous = if rollout.in_progress && !rollout.is_rollback() {
            rollout.previous.clone()
        } else {
            let job = self.job.clone();
            let origin = rollout.origin.clone();
            Some(Box::new(ServiceVersion { number: rollout.version, job, origin }))
        };
        let caution = previous.as_ref().and_then(|old| Caution::of_update(&old.job, &job));

        let mut rollout = Rollout {
            version: rollout.next_version(),
            in_progress: true,
            previous,
            caution: caution.max(inherited).filter(|_| !job.auto_rollback),
            release,
            origin: if is_unchanged { rollout.origin.clone() } else { Origin::at(now_ms) },
            ..rollout
        };
        if job.application_name() != self.job.application_name() {
            rollout.forget_release_numbers();
        }
        JobRecord { job, submitted_ms: now_ms, stopped: false, rollout, ..JobRecord::default() }
    }

    /// Returns the record after rolling back the failed version.
    pub fn rolled_back(&self, failed: RolloutFailure) -> Option<JobRecord> {
        let previous = self.rollout.previous.as_ref()?;
        let job = previous.job.with_size_of(&self.job);
        let version = previous.number;
        let past = self.rollout.past.clone();
        let release = self.release_of(failed.version).unwrap_or(0);
        let failed = RolloutFailure { release, ..failed };
        let rollout = Rollout {
            version,
            in_progress: true,
            failed: Some(failed),
            past,
            origin: previous.origin.clone(),
            ..Rollout::default()
        };
        Some(JobRecord { job, rollout, ..self.clone() })
    }
}

impl JobRecord {
    /// Returns the record after a manual rollback, abandoning any rollout in progress.
    pub fn with_rollback(
        &self,
        target_version: Option<u64>,
        now_ms: u64,
    ) -> Result<JobRecord, String> {
        let Rollout { version, in_progress: open, previous: before, past, .. } = &self.rollout;
        let name = &self.job.name;
        let before = before.as_ref().filter(|_| *open);
        if self.rollout.is_abandoned_by(target_version) {
            let failed = RolloutFailure {
                version: *version,
                reason: "a user has rolled it back".into(),
                is_deliberate: true,
                ..RolloutFailure::default()
            };
            return self
                .rolled_back(failed)
                .ok_or_else(|| format!("{name} has no earlier release"));
        }
        let stored = || before.into_iter().map(|before| &**before).chain(past);
        let found = stored().find(|stored| {
            target_version.is_none_or(|target_version| target_version == stored.number)
        });
        let Some(found) = found else {
            let stored: Vec<String> =
                stored().map(|version| self.version_label(version.number)).collect();
            return Err(match stored.is_empty() {
                true => format!("{name} has no earlier healthy release"),
                false => format!("{name} can only return to {}", stored.join(", ")),
            });
        };
        let mut record = self.with_update(&found.job.with_size_of(&self.job), false, now_ms);
        record.rollout.mark_as_revert();
        Ok(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_with_a_volume_rolls_back_only_on_request() {
        let job = |program: &str, auto_rollback: bool| Job {
            command: vec![program.into()],
            volumes: vec![crate::VolumeMount::new("data", "/data")],
            auto_rollback,
            ..Job::service("db")
        };
        let mut record = JobRecord::from_submission(&job("a", false), None, 1);
        record.rollout.complete(&job("a", false));

        assert!(!record.with_update(&job("b", false), false, 2).rollout.rolls_back());
        assert!(record.with_update(&job("b", true), false, 2).rollout.rolls_back());
    }

    #[test]
    fn rollback_during_a_rollout_is_marked_as_deliberate() {
        let job = |program: &str| Job { command: vec![program.into()], ..Job::service("web") };
        let mut record = JobRecord::from_submission(&job("a"), None, 1);
        record.rollout.complete(&job("a"));
        let reverted = record.with_update(&job("b"), false, 2).with_rollback(None, 3).unwrap();
        assert!(reverted.rollout.failed.unwrap().is_deliberate);
    }

    /// Returns a healthy service whose first version comes from release 5.
    fn released() -> JobRecord {
        let mut record = JobRecord::from_submission(&Job::service("web"), None, 1);
        record.rollout.complete(&Job::service("web"));
        record.rollout.origin.as_mut().unwrap().release = 5;
        record
    }

    fn after_failure(record: &JobRecord) -> JobRecord {
        let failed = RolloutFailure { version: record.rollout.version, ..Default::default() };
        record.rolled_back(failed).unwrap()
    }

    #[test]
    fn failed_release_is_described_without_versions() {
        let job = Job { command: vec!["older".into()], ..Job::service("web") };
        let mut record = released().with_update(&job, false, 2);
        record.rollout.mark_as_revert();
        record.rollout.origin.as_mut().unwrap().release = 6;
        assert_eq!(record.change_label(2), "release 6");
        assert_eq!(record.describe_setback(), None);

        let failed = after_failure(&record).describe_setback().unwrap();
        assert_eq!(failed, "failed in release 6, and was rolled back to release 5");

        let abandoned = record.with_rollback(None, 3).unwrap().describe_setback().unwrap();
        assert_eq!(abandoned, "abandoned release 6, and was rolled back to release 5");
    }

    #[test]
    fn restart_is_not_described_as_a_release() {
        let record = released().with_update(&Job::service("web"), true, 2);

        assert_eq!([1, 2].map(|version| record.change_label(version)), ["release 5", "a restart"]);
        assert_eq!(after_failure(&record).describe_setback().unwrap(), "failed to restart");
    }

    #[test]
    fn stopped_service_keeps_its_history_only_within_its_application() {
        let job = |program: &str| Job { command: vec![program.into()], ..Job::service("web") };
        let mut record = JobRecord::from_submission(&job("a"), None, 1);
        record.rollout.complete(&job("a"));
        record = JobRecord { stopped: true, ..record.with_update(&job("b"), false, 2) };
        record.rollout.complete(&job("b"));
        let start = |job: &Job| {
            let Rollout { past, previous, origin, .. } =
                JobRecord::from_submission(job, Some(&record), 3).rollout;
            assert_eq!(previous, None);
            (Vec::from_iter(past.iter().map(|version| version.number)), origin.map(|o| o.at_ms))
        };
        assert_eq!(start(&job("b")), (vec![1], Some(2)));
        assert_eq!(start(&job("c")), (vec![2, 1], Some(3)));
        assert_eq!(start(&Job { application: "other".into(), ..job("b") }), (vec![], Some(3)));
    }
}
