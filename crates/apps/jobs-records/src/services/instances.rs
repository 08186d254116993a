//! The instances of a service: how many it needs, which are healthy, and why a version fails.

use crate::services::canary::CanaryComparison;
use crate::state::snapshot::GrantKey;
use crate::{
    Grant, Job, JobRecord, JobSnapshot, ReleaseStep, RolloutFailure, Stored, TaskRecord, TaskState,
};
use std::collections::{BTreeMap, BTreeSet};
use synod_base::is_planted;

/// Consecutive exits of one instance that fail a version.
pub const CRASHES_MAX: u32 = 3;
/// An instance that is not healthy this long after starting fails its version, unless that has a
/// [`crate::Caution`].
pub const HEALTHY_DEADLINE_MS: u64 = 300_000;
/// A time that is further in the future comes from a wrong clock, and starts no timer.
const CLOCK_SKEW_MAX_MS: u64 = 60_000;

/// A placed task of a service.
pub struct Instance<'a> {
    pub number: u32,
    pub key: &'a GrantKey,
    pub grant: &'a Stored<Grant>,
    pub record: Option<&'a TaskRecord>,
    /// Whether a drain or a rebalancing requires the instance to leave its node.
    pub draining: bool,
}

impl Instance<'_> {
    pub fn is_stopping(&self) -> bool {
        self.grant.record.stop_reason.is_some()
    }

    pub fn has_volumes(&self) -> bool {
        self.grant.record.extras.has_volumes()
    }

    pub fn is_primary(&self) -> bool {
        self.record.is_some_and(|record| record.is_primary)
    }

    /// Returns the time it became healthy, unless it is unhealthy or stopping.
    pub fn healthy_since(&self) -> Option<u64> {
        let record = self.record.filter(|_| !self.is_stopping())?;
        match record.state {
            // Ignore the record of an earlier run.
            TaskState::Running { token, .. } if token == self.grant.created => record.healthy_ms,
            _ => None,
        }
    }
}

/// Returns the time left until `since_ms + duration_ms`, where another node's clock gave `since_ms`.
pub fn remaining_ms(since_ms: u64, duration_ms: u64, now_ms: u64) -> u64 {
    let remaining = since_ms.saturating_add(duration_ms).saturating_sub(now_ms);
    if since_ms > now_ms.saturating_add(CLOCK_SKEW_MAX_MS) { 0 } else { remaining }
}

/// Returns the least time that an instance gets to become healthy, ms.
pub fn healthy_deadline_ms(job: &Job) -> u64 {
    let start_period_ms = job.isolation.as_ref().and_then(|own| own.health_check.start_period_ms);
    HEALTHY_DEADLINE_MS.max(start_period_ms.unwrap_or(0))
}

impl JobSnapshot {
    /// Returns the services that have not been stopped.
    pub fn services(&self) -> impl Iterator<Item = (&String, &Stored<JobRecord>)> {
        self.jobs
            .iter()
            .filter(|(_, stored)| stored.record.job.is_service && !stored.record.stopped)
    }

    /// Returns the instances of each service.
    pub fn instances(&self) -> BTreeMap<&str, Vec<Instance<'_>>> {
        let mut by_service: BTreeMap<&str, Vec<Instance<'_>>> =
            self.services().map(|(name, _)| (&**name, Vec::new())).collect();
        for (key, grant) in &self.grants {
            let (_, job, number) = key;
            if let Some(instances) = by_service.get_mut(&**job) {
                let record = self.task(job, *number);
                let draining = (self.drains.get(&key.0)).is_some_and(|drain| {
                    !self.jobs[job].record.job.every_node
                        && (drain.leave_volumes || !grant.record.extras.has_volumes())
                });
                let draining = draining || grant.record.should_move || grant.record.should_restart;
                instances.push(Instance { number: *number, key, grant, record, draining });
            }
        }
        by_service
    }

    /// Returns whether a service's instances stop before their replacements start.
    pub fn stops_first(&self, record: &JobRecord) -> bool {
        let job = &record.job;
        let has_local_state = !job.volumes.is_empty() || job.uses_host();
        let has_no_spare = job.at_most_once || job.every_node || job.is_replicated();
        if job.stop_first || has_no_spare || has_local_state {
            return true;
        }
        if !record.rollout.in_progress || job.extras.ports.iter().all(|port| port.number.is_none())
        {
            return false;
        }
        // With a fixed port, the extra task needs a machine of its own.
        let constraints = job.constraints();
        let eligible = self.offers.iter().filter(|(node, offer)| {
            !self.drains.contains_key(*node)
                && constraints.iter().all(|c| c.matches(&offer.record.attributes))
        });
        let machines: BTreeSet<&String> =
            eligible.map(|(_, offer)| &offer.record.machine).collect();
        machines.len() <= job.count as usize
    }

    /// Returns each service's current task count, including a rollout's extra task.
    pub(crate) fn service_task_counts(&self) -> BTreeMap<&str, u32> {
        let mut by_job = BTreeMap::new();
        for (name, instances) in self.instances() {
            let stored = self.jobs.get(name);
            by_job
                .extend(stored.map(|stored| (name, task_count(self, &stored.record, &instances))));
        }
        by_job
    }

    /// Counts each service's healthy instances of any version, excluding those that are stopping.
    pub fn serving_counts(&self) -> BTreeMap<String, usize> {
        let count_healthy = |instances: Vec<Instance<'_>>| {
            instances.iter().filter(|instance| instance.healthy_since().is_some()).count()
        };
        let by_service = self.instances().into_iter();
        by_service.map(|(name, instances)| (name.to_owned(), count_healthy(instances))).collect()
    }

    /// Returns the number of tasks to display, including a rollout's extra task.
    pub fn shown_tasks(&self, job: &JobRecord) -> u32 {
        if job.job.schedule.is_some() {
            return 0;
        }
        let extra = job.job.is_service && self.task(&job.job.name, job.job.count).is_some();
        job.job.count + u32::from(extra)
    }

    /// Returns the version that an instance runs, if it is placed.
    pub fn version_of(&self, job: &str, number: u32) -> Option<u64> {
        let mut grants = self.grants.iter();
        let grant = grants.find(|((_, name, task), _)| name == job && *task == number);
        grant.map(|(_, grant)| grant.record.version)
    }

    /// Counts a service's healthy instances of the desired version.
    pub fn healthy_count(&self, job: &JobRecord) -> usize {
        let instances = self.instances();
        let job_instances = instances.get(&*job.job.name).into_iter().flatten();
        let healthy = |instance: &&Instance<'_>| {
            instance.number < job.job.count
                && is_current(job, instance)
                && instance.healthy_since().is_some()
        };
        job_instances.filter(healthy).count()
    }

    /// Returns the evidence that a service's current version has failed, if any.
    pub fn failure(&self, job: &JobRecord, now_ms: u64) -> Option<RolloutFailure> {
        if let Some(step) = job.rollout.release {
            return job.rollout.failed.clone().filter(|_| step == ReleaseStep::Failed);
        }
        let version = job.rollout.version;
        let task_failure = |number: u32| {
            let record = self.task(&job.job.name, number)?;
            let backoff = record.backoff.as_ref().filter(|backoff| backoff.version == version);
            if let Some(end) = self.final_end(job, number) {
                let TaskState::Ended { node, stderr, .. } = &record.state else { return None };
                let reason = match job.job.may_be_script() {
                    true => format!(
                        "an instance has ended, and runs only once because it has no `restart` and listens on no port: {end}"
                    ),
                    false => format!("an instance has ended, and has no restarts left: {end}"),
                };
                return (!job.job.is_finished_by(end)).then(|| RolloutFailure {
                    version,
                    task: number,
                    node: node.clone(),
                    reason,
                    stderr: stderr.clone(),
                    ..RolloutFailure::default()
                });
            }

            // This run may be the one that migrates the data, whatever became of the earlier ones.
            let is_running = matches!(record.state, TaskState::Running { .. });
            let has_recovered = !job.rollout.in_progress
                && record.healthy_ms.is_some_and(|since_ms| {
                    since_ms.saturating_add(job.job.min_healthy_millis()) <= now_ms
                });
            if is_running && (job.rollout.caution.is_some() || has_recovered) {
                return None;
            }

            if let Some(backoff) = backoff.filter(|backoff| backoff.exits >= CRASHES_MAX) {
                let last = record.attempts.last();
                let node = last.map_or_else(String::new, |last| last.node.clone());
                let end = last.map_or_else(String::new, |last| last.end.to_string());
                let reason = format!("an instance exited {} times in a row: {end}", backoff.exits);
                return Some(RolloutFailure {
                    release: 0,
                    version,
                    task: number,
                    node,
                    reason,
                    stderr: backoff.stderr.clone(),
                    stdout: backoff.stdout.clone(),
                    is_deliberate: false,
                });
            }
            let TaskState::Running { node, since_ms, .. } = &record.state else { return None };
            let deadline_ms = healthy_deadline_ms(&job.job);
            // A container's own check gives no verdict during its start period and its retries, which
            // may come from its image.
            let has_own_check = job.job.isolation.is_some() && job.job.check_path.is_none();
            let error = match record.health_error.as_str() {
                "" if has_own_check => return None,
                "" => "no check has given a result",
                error => error,
            };
            let is_overdue = remaining_ms(*since_ms, deadline_ms, now_ms) == 0;
            let runs_version = self.grants.iter().any(|((_, name, n), grant)| {
                *name == job.job.name && *n == number && grant.record.version == version
            });
            (record.healthy_ms.is_none() && is_overdue && runs_version).then(|| RolloutFailure {
                version,
                task: number,
                node: node.clone(),
                reason: format!(
                    "its health checks did not pass within {} min: {error}",
                    deadline_ms / 60_000
                ),
                ..RolloutFailure::default()
            })
        };
        (0..=job.job.count).find_map(task_failure).or_else(|| {
            let canary = self.compare_canary(job).filter(CanaryComparison::is_worse);
            let reason = canary.map(|compared| compared.to_string()).or_else(|| {
                // Until then, the instances may still run a version that has no primary check.
                (self.healthy_count(job) == job.job.count as usize).then_some(())?;
                self.lasting_primary_problem(&job.job, healthy_deadline_ms(&job.job), now_ms)
            })?;
            Some(RolloutFailure { version, reason, ..RolloutFailure::default() })
        })
    }

    /// Returns a service's [`JobSnapshot::primary_problem`], once it has run for `duration_ms`.
    pub fn lasting_primary_problem(
        &self,
        job: &Job,
        duration_ms: u64,
        now_ms: u64,
    ) -> Option<String> {
        let problem = self.primary_problem(job)?;
        (remaining_ms(self.running_since(job)?, duration_ms, now_ms) == 0).then_some(problem)
    }
}

pub fn is_current(job: &JobRecord, instance: &Instance<'_>) -> bool {
    instance.grant.record.version == job.rollout.version
}

/// Returns whether an instance runs the desired version on a node that is not draining.
pub fn is_settled(job: &JobRecord, instance: &Instance<'_>) -> bool {
    is_current(job, instance) && !instance.draining
}

/// Returns whether an instance of another version can be replaced without a canary: it is
/// unhealthy, and there is no rollback target. Otherwise a failed update would leave two versions
/// running.
pub fn is_expendable(job: &JobRecord, instance: &Instance<'_>) -> bool {
    job.rollout.previous.is_none()
        && !is_current(job, instance)
        && instance.record.is_none_or(|record| record.healthy_ms.is_none())
}

/// Returns a service's current task count: one extra from the start of replacements until all
/// instances are healthy.
pub fn task_count(view: &JobSnapshot, job: &JobRecord, instances: &[Instance<'_>]) -> u32 {
    let count = job.job.count;
    let has_no_extra =
        view.stops_first(job) && !is_planted("service: an update starts too many instances");
    if has_no_extra || job.rollout.release.is_some() {
        return count;
    }
    let is_old = |i: &Instance<'_>| !is_settled(job, i) && !is_expendable(job, i);
    let has_old = instances.iter().any(|i| i.number < count && is_old(i));
    let is_extra = |i: &Instance<'_>| i.number == count && is_settled(job, i) && !i.is_stopping();
    let healthy =
        |i: &&Instance<'_>| i.number < count && is_settled(job, i) && i.healthy_since().is_some();
    let all_healthy = instances.iter().filter(healthy).count() == count as usize;
    count + u32::from(has_old || !all_healthy && instances.iter().any(is_extra))
}
