//! The releases of a service, and those that the rollback of an application undoes.

use crate::state::runs::run_name;
use crate::{Job, JobRecord, JobSnapshot, Origin, Rollout};
use serde::Serialize;

/// A version that a service's record remembers.
#[derive(Serialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Release {
    pub job: String,
    pub version: u64,
    /// The number of its release, if one has made it.
    pub release: Option<u64>,
    /// `current`, `deploying`, `stopped`, `earlier` or `rolled back`.
    pub state: &'static str,
    pub image: Option<String>,
    /// The settings that differ from the next older version.
    pub changes: Vec<String>,
    /// The names of the variables that differ from it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub variables: Vec<String>,
    /// The reason why the version failed.
    pub error: Option<String>,
    /// Who deployed it, in a cluster with users.
    pub user: Option<String>,
    /// The time of the deployment.
    pub at_ms: Option<u64>,
}

impl Rollout {
    /// Returns the version that a rollback returns to by default.
    pub fn previous_version(&self) -> Option<u64> {
        self.previous.as_deref().or(self.past.first()).map(|version| version.number)
    }

    /// Returns the highest version so far, which may have been rolled back.
    pub fn newest_version(&self) -> u64 {
        self.next_version() - 1
    }
}

fn changed_variables(old: &Job, new: &Job) -> Vec<String> {
    let added = new.env.keys().filter(|name| !old.env.contains_key(*name));
    let changed = old.env.keys().filter(|name| old.env.get(*name) != new.env.get(*name));
    changed.chain(added).cloned().collect()
}

impl JobRecord {
    /// Returns the current version and the earlier ones, newest first.
    pub fn versions(&self) -> Vec<(u64, &Job, Option<&Origin>)> {
        let JobRecord { job, rollout, .. } = self;
        let earlier = rollout.previous.as_deref().into_iter().chain(&rollout.past);
        let earlier = earlier.map(|old| (old.number, &old.job, old.origin.as_ref()));
        [(rollout.version, job, rollout.origin.as_ref())].into_iter().chain(earlier).collect()
    }

    /// Returns the number of the release that has made a version, as far as the record remembers.
    pub fn release_of(&self, version: u64) -> Option<u64> {
        let kept = self.versions().into_iter().find(|(number, ..)| *number == version);
        let failed = self.rollout.failed.as_ref().filter(|failed| failed.version == version);

        let release = kept.and_then(|(.., origin)| Some(origin?.release));
        release.or(failed.map(|failed| failed.release)).filter(|number| *number > 0)
    }

    /// Names a version in a sentence: `release 4`, or `v3` if no release has made it.
    pub fn version_label(&self, version: u64) -> String {
        self.release_of(version).map_or(format!("v{version}"), |number| format!("release {number}"))
    }

    /// Returns whether a version only restarts one that the record still keeps.
    pub fn is_restart(&self, version: u64) -> bool {
        let Some(release) = self.release_of(version) else { return false };
        let mut older = self.versions().into_iter().filter(|(number, ..)| *number < version);
        older.any(|(.., origin)| origin.is_some_and(|origin| origin.release == release))
    }

    /// Names the change that has made a version: its release, or `a restart`.
    pub fn change_label(&self, version: u64) -> String {
        if self.is_restart(version) { "a restart".into() } else { self.version_label(version) }
    }

    /// Says how the newest version has ended, in words that follow the service's name. Returns `None`
    /// unless it has failed or was abandoned.
    ///
    /// The failure comes first, because the release that has failed may itself be a rollback.
    pub fn describe_setback(&self) -> Option<String> {
        let version = self.rollout.version;
        let failed = self.rollout.failed.as_ref().filter(|failed| failed.version >= version)?;
        let [lost, kept] = [failed.version, version].map(|version| self.version_label(version));

        Some(match (failed.is_deliberate, self.is_restart(failed.version)) {
            _ if failed.version == version => format!("cannot start {lost}"),
            (true, true) => "abandoned a restart".into(),
            (true, false) => format!("abandoned {lost}, and was rolled back to {kept}"),
            (false, true) => "failed to restart".into(),
            (false, false) => format!("failed in {lost}, and was rolled back to {kept}"),
        })
    }

    /// Returns the newest kept version that a release has made.
    pub fn version_from(&self, release: u64) -> Option<u64> {
        let is_wanted = |origin: &Origin| origin.release == release;
        let mut versions = self.versions().into_iter();
        versions.find(|(.., origin)| origin.is_some_and(is_wanted)).map(|(version, ..)| version)
    }

    /// Returns the version that was the newest at a time, if that is certain. A version that was rolled
    /// back leaves no time, so it could have run at any moment after the one before it.
    pub fn version_at(&self, time_ms: u64) -> Option<u64> {
        let mut next = self.rollout.next_version();
        for (version, _, origin) in self.versions() {
            if origin?.at_ms <= time_ms {
                return (version + 1 == next).then_some(version);
            }
            next = version;
        }
        None
    }

    /// Returns a service's releases, newest first.
    pub fn releases(&self) -> Vec<Release> {
        let failed = self.rollout.failed.as_ref();
        let release = |version, state| Release {
            job: self.job.name.clone(),
            version,
            release: self.release_of(version),
            state,
            error: failed.filter(|it| it.version == version).map(|it| it.reason.clone()),
            ..Release::default()
        };
        let state = match (self.stopped, self.rollout.in_progress) {
            (true, _) => "stopped",
            (false, true) => "deploying",
            (false, false) => "current",
        };
        let specs = self.versions();
        let mut releases = Vec::new();
        for (index, &(version, spec, origin)) in specs.iter().enumerate() {
            let changes = specs.get(index + 1).map(|&(_, older, _)| {
                let record = JobRecord { job: older.clone(), ..JobRecord::default() };
                record.changed_fields(&spec.with_size_of(older))
            });
            let variables = specs.get(index + 1).map(|older| changed_variables(older.1, spec));
            releases.push(Release {
                image: spec.image.as_ref().map(|image| image.name.clone()),
                changes: changes.unwrap_or_default(),
                variables: variables.unwrap_or_default(),
                user: origin.and_then(|origin| origin.user.clone()),
                at_ms: origin.map(|origin| origin.at_ms),
                ..release(version, if index == 0 { state } else { "earlier" })
            });
        }
        let rolled_back = failed.filter(|failed| failed.version != self.rollout.version);
        releases.extend(rolled_back.map(|failed| release(failed.version, "rolled back")));
        releases.sort_by_key(|release| std::cmp::Reverse(release.version));
        releases
    }
}

/// Returns the running services whose versions come from the same command as the newest one.
pub fn last_change<T>(jobs: &[T], record_of: impl Fn(&T) -> &JobRecord) -> Vec<&T> {
    let running = || {
        jobs.iter().filter_map(|job| {
            let record = record_of(job);
            let is_running = record.job.is_service && !record.stopped;
            Some((job, record.rollout.origin.as_ref().filter(|_| is_running)?))
        })
    };
    let Some((_, last)) = running().max_by_key(|(_, origin)| origin.at_ms) else {
        return Vec::new();
    };
    let is_part = |origin: &Origin| origin == last || last.batch != 0 && origin.batch == last.batch;
    running().filter(|(_, origin)| is_part(origin)).map(|(job, _)| job).collect()
}

impl JobSnapshot {
    /// Returns the version of a service's run, if its grant or its task's record still says so.
    pub fn version_of_run(&self, job: &str, task: u32, run: &str) -> Option<u64> {
        let granted = self.grants.values().map(|grant| (grant.created, grant.record.version));
        let own = self.grants.keys().zip(granted).filter(|(key, _)| key.1 == job && key.2 == task);
        let attempts = self.task(job, task).into_iter().flat_map(|record| &record.attempts);
        let mut all = attempts.map(|it| (it.token, it.version)).chain(own.map(|(_, it)| it));
        let found = all.find(|(token, _)| run_name(job, task, *token) == run);
        found.map(|(_, version)| version).filter(|version| *version > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a service that got version 1 at time 10, and is getting version 2 since time 20.
    fn updated() -> JobRecord {
        let job = |env: [(&str, &str); 3]| Job {
            env: env.into_iter().map(|(name, value)| (name.into(), value.into())).collect(),
            ..Job::service("web")
        };
        let first = job([("GONE", "1"), ("MODE", "a"), ("SAME", "1")]);
        let mut record = JobRecord::from_submission(&first, None, 10);
        record.rollout.complete(&first);
        record.with_update(&job([("MODE", "b"), ("NEW", "1"), ("SAME", "1")]), false, 20)
    }

    #[test]
    fn the_time_of_a_rolled_back_version_does_not_count_for_the_good_one() {
        let record = updated();
        assert_eq!([5, 15, 25].map(|ms| record.version_at(ms)), [None, Some(1), Some(2)]);
        assert_eq!(record.with_rollback(None, 30).unwrap().version_at(25), None);
    }

    #[test]
    fn a_release_names_the_variables_that_changed() {
        assert_eq!(updated().releases()[0].variables, ["GONE", "MODE", "NEW"]);
    }
}
