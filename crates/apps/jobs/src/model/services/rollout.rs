//! Zero-downtime rolling updates, computed from a snapshot.
//!
//! A service with N instances has tasks 0 to N-1. During a rollout, an extra task N runs the new
//! version as a canary. Once the canary is healthy, the others are replaced one by one, each when N
//! others are healthy. A service that cannot have an extra task is updated stop-first instead: each
//! instance stops before its replacement starts. A rollout is complete only when the new version
//! has stayed healthy for a while, because a program that is about to crash passes its first checks.
//! A primary is replaced last, so that an update causes one switchover.

use crate::model::scheduling::decide::{Transaction, request_stop};
use crate::model::scheduling::drain::is_move_in_progress;
use crate::model::scheduling::every_node;
use crate::model::services::release;
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::{JobEvent, JobRecord, JobSnapshot, StopReason, Stored, TaskRecord, TaskState};
use synod_base::is_planted;
use synod_client::{Change, Condition};
use synod_jobs_records::Preemptor;

pub use synod_jobs_records::services::instances::*;

/// The least time that the canary must be healthy before other instances are replaced.
const CANARY_MS: u64 = 5_000;
/// Replaces `CANARY_MS` while the canary's error rate is suspicious.
const SUSPECT_CANARY_MS: u64 = 30_000;

/// Returns whether all instances of a service's current version run, and none is known to be unfit.
pub(crate) fn has_started(view: &JobSnapshot, record: &JobRecord) -> bool {
    let runs = |task: &TaskRecord| {
        matches!(task.state, TaskState::Running { .. }) && task.health_error.is_empty()
    };
    let job = &record.job;
    let desired = view.desired_count(&record.job);
    let mut volumes = (0..job.count).flat_map(|number| job.volume_keys(number));
    let is_unloaded = volumes.any(|key| view.pending_loads.contains_key(&key));
    let tasks = (0..job.count).filter_map(|number| view.task(&job.name, number));
    // The exact count takes a pass over all grants.
    tasks.filter(|task| runs(task)).count() >= desired && !is_unloaded && {
        let instances = view.instances().remove(&*job.name).unwrap_or_default();
        let current = instances.iter().filter(|instance| is_current(record, instance));
        current.filter(|instance| instance.record.is_some_and(runs)).count() >= desired
    }
}

/// Returns the time until the next rollout timer fires, ms.
pub(crate) fn rollout_timer_ms(view: &JobSnapshot, now_ms: u64) -> Option<u64> {
    let is_replacing = |stored: &Stored<JobRecord>, by_service: &[Instance<'_>]| {
        stored.record.rollout.in_progress || by_service.iter().any(|i| i.draining)
    };
    let by_service = view.instances();
    let replacing = view.services().filter_map(|(name, stored)| {
        let instances = by_service.get(&**name).filter(|found| is_replacing(stored, found))?;
        Some(instances.iter().map(move |instance| (&stored.record.job, instance)))
    });
    let due = replacing.flatten().filter_map(|(job, instance)| {
        match (&instance.record?.state, instance.healthy_since()) {
            (_, Some(since)) => [job.min_healthy_millis(), CANARY_MS, SUSPECT_CANARY_MS]
                .into_iter()
                .chain(job.primary_check().map(|_| healthy_deadline_ms(job)))
                .map(|duration_ms| remaining_ms(since, duration_ms, now_ms))
                .filter(|remaining| *remaining > 0)
                .min(),
            (TaskState::Running { since_ms, .. }, None) => {
                Some(remaining_ms(*since_ms, healthy_deadline_ms(job), now_ms))
            }
            _ => None,
        }
    });
    due.filter(|remaining| *remaining > 0).min()
}

/// Returns the rollout transactions of all services.
pub(crate) fn transactions(view: &JobSnapshot, now_ms: u64) -> Vec<Transaction> {
    let by_service = view.instances();
    let mut moving = is_move_in_progress(view);
    let service_txns = |(name, stored): (&String, &Stored<JobRecord>)| {
        if stored.record.rollout.release.is_some() {
            return Vec::from_iter(release::advance(view, stored, now_ms));
        }
        let steps = every_node::transactions(view, stored);
        if !steps.is_empty() {
            return steps;
        }
        let instances = by_service.get(&**name).map_or(&[][..], |instances| instances);
        let steps = advance(view, stored, instances, now_ms);
        if steps.is_empty() {
            replace_next_instance(view, stored, instances, now_ms, &mut moving)
                .into_iter()
                .collect()
        } else {
            steps
        }
    };
    view.services().flat_map(service_txns).collect()
}

/// Builds the transaction that replaces a job's record if it is unchanged.
pub(crate) fn update_job(
    stored: &Stored<JobRecord>,
    record: &JobRecord,
    event: JobEvent,
) -> Transaction {
    let key = keys::job(&stored.record.job.name);
    Transaction {
        events: vec![event],
        conditions: vec![Condition::Modified(key.clone(), stored.modified)],
        changes: vec![Change::Put(key, encode(record), 0)],
    }
}

/// Returns whether the desired version has been healthy for long enough to count as deployed.
fn has_stayed_healthy(record: &JobRecord, instances: &[Instance<'_>], now_ms: u64) -> bool {
    let JobRecord { job, rollout, .. } = record;
    let has_stayed = |instance: &Instance<'_>| {
        let since = instance.healthy_since();
        since.is_some_and(|since| remaining_ms(since, job.min_healthy_millis(), now_ms) == 0)
    };
    let current = || instances.iter().filter(|instance| is_current(record, instance));

    // A user may return to code that no longer fits the data, and crashes after its first check.
    let is_deliberate = rollout.failed.as_ref().is_some_and(|failed| failed.is_deliberate);
    // In an update, the first instance has been on trial for the others.
    rollout.is_rollback() && !is_deliberate
        || current().filter(|instance| instance.number < job.count).all(has_stayed)
        || rollout.previous.is_some() && current().any(has_stayed)
}

/// Completes or rolls back a rollout, and removes surplus tasks and their records.
fn advance(
    view: &JobSnapshot,
    stored: &Stored<JobRecord>,
    instances: &[Instance<'_>],
    now_ms: u64,
) -> Vec<Transaction> {
    let record = &stored.record;
    let name = &record.job.name;
    let count = record.job.count;
    let version = record.rollout.version;
    if record.rollout.in_progress {
        if record.rollout.rolls_back()
            && !is_planted("service: a bad version is not rolled back")
            && let Some(failed) = view.failure(record, now_ms)
            && let Some(rollback) = record.rolled_back(failed.clone())
        {
            let setback = rollback.describe_setback().unwrap_or_default();
            let event = JobEvent::RollingBack { job: name.clone(), setback, failed };
            return vec![update_job(stored, &rollback, event)];
        }
        let healthy = |i: &&Instance<'_>| {
            i.number < count && is_current(record, i) && i.healthy_since().is_some()
        };
        if instances.iter().filter(healthy).count() == view.desired_count(&record.job)
            && has_stayed_healthy(record, instances, now_ms)
            && view.primary_problem(&record.job).is_none()
        {
            let mut done = record.clone();
            done.rollout.complete(&record.job);
            let label = record.version_label(version);
            let event = JobEvent::Updated { job: name.clone(), version, label };
            return vec![update_job(stored, &done, event)];
        }
    }
    let target_count = task_count(view, record, instances);
    let surplus = instances.iter().filter(|i| i.number >= target_count && !i.is_stopping());
    let mut steps: Vec<Transaction> = surplus
        .map(|instance| {
            let (node, job, task) = instance.key.clone();
            let events = vec![JobEvent::Surplus { job, task, node }];
            Transaction {
                events,
                ..request_stop(instance.key, instance.grant, StopReason::Stopped)
            }
        })
        .collect();
    let surplus_records = view.tasks.range((name.clone(), target_count)..=(name.clone(), u32::MAX));
    for ((_, number), task) in surplus_records {
        if instances.iter().all(|instance| instance.number != *number) {
            let key = keys::task(name, *number);
            steps.push(Transaction {
                events: Vec::new(),
                conditions: vec![
                    Condition::Modified(key.clone(), task.modified),
                    Condition::Modified(keys::job(name), stored.modified),
                ],
                changes: vec![Change::Delete(key)],
            });
        }
    }
    steps
}

/// Stops the next instance that is due for replacement, if any. `moving` is set while a stop-first
/// instance is leaving a draining node.
fn replace_next_instance(
    view: &JobSnapshot,
    stored: &Stored<JobRecord>,
    instances: &[Instance<'_>],
    now_ms: u64,
    moving: &mut bool,
) -> Option<Transaction> {
    let record = &stored.record;
    if record.rollout.is_kept() && view.failure(record, now_ms).is_some() {
        return None;
    }

    let suspicious = view.compare_canary(record).is_some_and(|compared| compared.is_suspicious());
    let canary_ms = if suspicious { SUSPECT_CANARY_MS } else { CANARY_MS };
    let steady_ms = canary_ms.max(record.job.min_healthy_millis());
    let is_stable = |i: &Instance<'_>| {
        is_settled(record, i)
            && i.healthy_since().is_some_and(|since| remaining_ms(since, steady_ms, now_ms) == 0)
    };
    let count = record.job.count;
    let old = || instances.iter().filter(|i| !is_settled(record, i) && !i.is_stopping());
    let has_surplus = instances.iter().filter(|i| i.healthy_since().is_some()).count()
        > count as usize
        || is_planted("service: an old instance does not wait for the next");
    // Replace unhealthy instances first, since they serve no traffic.
    let next = match instances.iter().any(is_stable) {
        // No extra task: each instance stops before its replacement starts, while the others serve.
        _ if view.stops_first(record) => {
            let is_unsettled =
                |i: &Instance<'_>| i.is_stopping() || is_settled(record, i) && !is_stable(i);
            let needs_move = |i: &Instance<'_>| i.draining && !i.has_volumes();
            let all_stable = instances.len() == view.desired_count(&record.job)
                && !instances.iter().any(is_unsettled);
            // A replacement that is never placed would never fail, so nothing would roll it back.
            let has_capacity =
                |i: &Instance<'_>| i.draining || view.has_capacity_for_update(i.key, now_ms);
            let has_old_standby = old().any(|i| !i.is_primary());
            let is_due = |i: &&Instance<'_>| !(i.is_primary() && has_old_standby);
            let replaceable = old().filter(|i| all_stable && has_capacity(i));
            // A primary that fails its health check may still take writes.
            let unhealthy = old().filter(|i| i.healthy_since().is_none());
            let unhealthy = unhealthy.filter(|i| all_stable || !i.is_primary());
            let mut due = unhealthy.chain(replaceable).filter(is_due);
            let found = due
                .find(|i| !needs_move(i) || !*moving && view.has_capacity_elsewhere(i.key, now_ms));
            *moving |= found.is_some_and(needs_move);
            found
        }
        true => old()
            .find(|i| i.healthy_since().is_none())
            .or_else(|| old().next().filter(|_| has_surplus)),
        // A canary of an earlier version, or on a draining node, blocks the one that is needed. An
        // unhealthy instance on a draining node can also move at once.
        false => old().find(|i| {
            let is_extra = i.number >= count;
            is_extra && has_surplus
                || is_expendable(record, i)
                || i.healthy_since().is_none() && (is_extra || is_current(record, i))
        }),
    }?;
    let job = record.job.name.clone();
    let version = record.rollout.version;
    // Like any preempted task, the instance is requeued once it has stopped.
    let is_move = is_current(record, next);
    let is_remedy = is_move && next.grant.record.should_restart;
    let preemptor = if is_remedy {
        Preemptor::Leak
    } else if is_move {
        Preemptor::Drain
    } else {
        Preemptor::Update { job: job.clone(), version }
    };
    let mut step = request_stop(next.key, next.grant, StopReason::Preempted { preemptor });
    step.conditions.push(Condition::Modified(keys::job(&job), stored.modified));
    if is_remedy {
        return Some(step);
    }

    let node = next.key.0.clone();
    let task = next.number;
    step.events = vec![match is_move {
        true => JobEvent::Moved { job, task, node },
        false => JobEvent::Replaced { job, task, node, change: record.change_label(version) },
    }];
    Some(step)
}
