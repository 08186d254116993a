//! Moves healthy instances, to spread a service out or to relieve an overfull machine.
//!
//! **Invariants**
//! - One instance in the cluster moves at a time, and the next waits until it has stayed healthy.
//! - An instance stops only while another one of its service is healthy.
//! - No instance with a volume, a host path or a fixed port moves, nor a database or a cache by itself.
//! - The target is the node that the scheduler will choose.
//! - A start-first move whose extra instance fails is withdrawn, and the old instance stays.

use crate::model::scheduling::decide::Transaction;
use crate::model::scheduling::drain::is_move_in_progress;
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::state::snapshot::GrantKey;
use crate::model::volumes::pairing::is_application_held;
use crate::{
    Attempt, Grant, JobEvent, JobRecord, JobSnapshot, NodeState, RunEnd, TaskRecord, TaskState,
};
use std::collections::{BTreeMap, BTreeSet};
use synod_client::{Change, Condition};
use synod_jobs_placement::{free_capacity, plan};
use synod_jobs_records::Preemptor;
use synod_jobs_records::services::instances::healthy_deadline_ms;
use synod_jobs_rules::rebalance::{
    FUTILE_COOLDOWN_MS, Placed, begin_move, destination, has_withdrawn_move, is_movable,
    marked_moves,
};

use synod_jobs_records::scheduling::rebalance::Rebalancing;

/// How long the target must have been ready, and the service's instances healthy, ms.
pub(crate) const SETTLE_MS: u64 = 30_000;
/// How long an instance stays after a move, and holds up other moves unless it becomes healthy, ms.
const COOLDOWN_MS: u64 = 600_000;
/// A node gets no healthy instances if it was lost twice within this time, or a move to it was withdrawn, ms.
const FLAPPING_MS: u64 = 3_600_000;
/// The runs of the extra instance that must have ended before its move is withdrawn.
const FAILED_RUNS_MIN: usize = 2;
/// Maximum crowded services reported. Each takes a dry run.
const CROWDED_MAX: usize = 20;

/// A service whose instances share one machine, although another could take one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CrowdedService {
    pub job: String,
    pub application: String,
    pub node: String,
    /// Whether its instances move by themselves.
    pub is_movable: bool,
}

/// Returns the last run of a task that ended with a move, if that was within `window_ms`.
fn recent_move(task: &TaskRecord, window_ms: u64, now_ms: u64) -> Option<&Attempt> {
    task.attempts.iter().rev().find(|run| {
        matches!(run.end, RunEnd::Preempted { preemptor: Preemptor::Drain })
            && now_ms.abs_diff(run.at_ms) < window_ms
    })
}

fn has_settled(task: &TaskRecord, now_ms: u64) -> bool {
    task.healthy_ms.is_some_and(|since_ms| now_ms.abs_diff(since_ms) >= SETTLE_MS)
}

/// Returns whether a service may move although nobody has asked. Its only instance may keep state in
/// memory, as a store always does.
fn moves_by_itself(view: &JobSnapshot, record: &JobRecord) -> bool {
    is_movable(view, record) && record.job.count > 1 && record.job.restart_risk().is_none()
}

/// Returns the services that have not been stopped, each with its placed instances.
fn placed_services(view: &JobSnapshot) -> Vec<(&JobRecord, Vec<Placed<'_>>)> {
    let mut by_job: BTreeMap<&str, Vec<Placed<'_>>> = BTreeMap::new();
    for (place, grant) in &view.grants {
        by_job.entry(&place.1).or_default().push((place, grant));
    }

    let all = by_job.into_iter().filter_map(|(job, placed)| Some((view.record(job)?, placed)));
    all.filter(|(record, _)| record.job.is_service && !record.stopped).collect()
}

/// Returns the transaction that gives up a start-first move whose extra instance keeps ending, or is
/// not healthy in time. The scheduler then removes that instance.
pub fn withdraw_failed_move(view: &JobSnapshot, now_ms: u64) -> Option<Transaction> {
    view.grants.iter().find_map(|((node, name, task), grant)| {
        let is_waiting = grant.record.should_move && grant.record.stop_reason.is_none();
        let marked = grant.record.rebalancing.as_ref().filter(|_| is_waiting)?;
        let job = &view.record(name)?.job;

        let keeps_ending = view.task(name, job.count).is_some_and(|extra| {
            extra.attempts.len() >= FAILED_RUNS_MIN && extra.healthy_ms.is_none()
        });
        let allowed_ms = COOLDOWN_MS + healthy_deadline_ms(job) + job.min_healthy_millis();
        if !keeps_ending && now_ms.abs_diff(marked.began_ms) < allowed_ms {
            return None;
        }

        let rebalancing = Some(Rebalancing { withdrawn_ms: Some(now_ms), ..marked.clone() });
        let staying = Grant { should_move: false, rebalancing, ..grant.record.clone() };
        let key = keys::grant(node, name, *task);
        let event = JobEvent::MoveWithdrawn { job: name.clone(), task: *task, node: node.clone() };
        Some(Transaction {
            events: vec![event],
            conditions: vec![Condition::Modified(key.clone(), grant.modified)],
            changes: vec![Change::Put(key, encode(&staying), grant.session)],
        })
    })
}

/// Returns whether an instance is leaving its node, or has yet to prove itself on its new one.
fn has_unfinished_move(view: &JobSnapshot, now_ms: u64) -> bool {
    // A move whose extra instance finds no room or never becomes healthy must not hold up the others.
    let is_stuck = |job: &str| {
        let count = view.record(job).map_or(0, |record| record.job.count);
        let extra = view.task(job, count);
        extra.is_none_or(|task| !task.attempts.is_empty() || !task.health_error.is_empty())
    };
    let is_leaving = marked_moves(view).any(|(job, marked)| marked.is_active() && !is_stuck(job));
    let is_arriving = view.tasks.iter().any(|((job, _), task)| {
        recent_move(&task.record, COOLDOWN_MS, now_ms).is_some()
            && !has_settled(&task.record, now_ms)
            && view.record(job).is_some_and(|record| record.job.is_service && !record.stopped)
    });
    is_leaving || is_arriving || is_move_in_progress(view)
}

/// Returns whether nothing else is happening to a service.
fn is_calm(view: &JobSnapshot, record: &JobRecord, placed: &[Placed<'_>], now_ms: u64) -> bool {
    let job = &record.job;
    let target = view.targets.get(&job.released_as());
    let is_releasing = record.rollout.release.is_some()
        || target.is_some_and(|stored| stored.record.needs_leader())
        || view.check_target_readable(job.application_name()).is_err();

    let is_steady = |((node, name, number), _): &Placed<'_>| {
        view.task(name, *number).is_some_and(|task| {
            let last_move = recent_move(task, FUTILE_COOLDOWN_MS, now_ms);
            has_settled(task, now_ms)
                && !view.drains.contains_key(node)
                && last_move
                    .is_none_or(|run| run.node != *node || Some(run) != task.attempts.last())
        })
    };
    !is_releasing
        && !view.is_frozen(&job.name)
        && !is_application_held(&view.volume_holds, job)
        && !has_withdrawn_move(view, &job.name, now_ms)
        && placed.iter().all(is_steady)
        && view.is_at_rest(&job.name)
}

/// Returns whether a node has been ready for a while, and no instance fails there that works elsewhere.
fn is_trusted(view: &JobSnapshot, node: &str, now_ms: u64) -> bool {
    let is_ready = view.node_status(node, now_ms).is_some_and(|status| {
        status.state == NodeState::Ready
            && status.since_ms.is_none_or(|since_ms| now_ms.abs_diff(since_ms) >= SETTLE_MS)
    });

    let fails_here = |task: &TaskRecord| match &task.state {
        TaskState::Granted { node: at } | TaskState::Running { node: at, .. } => {
            at == node && task.healthy_ms.is_none()
        }
        TaskState::Waiting => task.attempts.last().is_some_and(|run| run.node == node),
        TaskState::Ended { .. } => false,
    };
    let works_elsewhere = |job: &str| {
        let mut others = view.grants.keys().filter(|(at, name, _)| name == job && at != node);
        others.any(|key| view.task(job, key.2).is_some_and(|task| task.healthy_ms.is_some()))
    };
    let mut failing = view.tasks.iter().filter(|(_, task)| fails_here(&task.record));
    let has_failed_move = marked_moves(view)
        .any(|(_, marked)| marked.to == node && marked.was_withdrawn(FLAPPING_MS, now_ms));

    is_ready
        && !has_failed_move
        && !flaps(view, node, now_ms)
        && !failing.any(|((job, _), _)| works_elsewhere(job))
}

/// Returns whether a node has lately been lost more than once.
fn flaps(view: &JobSnapshot, node: &str, now_ms: u64) -> bool {
    let runs = view.tasks.values().flat_map(|task| &task.record.attempts);
    let lost = runs.filter(|run| run.node == node && run.end == RunEnd::NodeLost);
    let times = lost.map(|run| run.at_ms).filter(|ms| now_ms.abs_diff(*ms) < FLAPPING_MS);

    // The runs that end in one loss are recorded at about the same time.
    let first_and_last = times.clone().min().zip(times.max());
    first_and_last.is_some_and(|(first_ms, last_ms)| last_ms - first_ms > SETTLE_MS)
}

/// Returns the machine and the zone of a node that is up.
fn domains<'a>(view: &'a JobSnapshot, node: &str) -> [Option<&'a String>; 2] {
    let offer = view.offers.get(node).map(|stored| &stored.record);
    [offer.map(|offer| &offer.machine), offer.and_then(|offer| offer.attributes.get("zone"))]
}

/// Returns the nodes whose machine or zone has two instances of a service more than another that suits
/// it. This spares the dry runs for all other instances.
fn crowded_nodes<'a>(
    view: &JobSnapshot,
    record: &JobRecord,
    placed: &[Placed<'a>],
) -> BTreeSet<&'a String> {
    let mut crowded = BTreeSet::new();
    if placed.len() < 2 {
        return crowded;
    }

    let constraints = record.job.constraints();
    let suitable = Vec::from_iter(view.offers.iter().filter(|(node, offer)| {
        !view.drains.contains_key(*node)
            && constraints.iter().all(|constraint| constraint.matches(&offer.record.attributes))
    }));
    for level in 0..2 {
        let mut counts: BTreeMap<Option<&String>, usize> = BTreeMap::new();
        for ((node, ..), _) in placed {
            *counts.entry(domains(view, node)[level]).or_default() += 1;
        }

        let count_at = |node: &str| counts.get(&domains(view, node)[level]).copied().unwrap_or(0);
        let Some(fewest) = suitable.iter().map(|(node, _)| count_at(node)).min() else { break };
        let nodes = placed.iter().map(|(place, _)| &place.0);
        crowded.extend(nodes.filter(|node| count_at(node) >= fewest + 2));
    }
    crowded
}

/// Returns the transaction that begins the next move, if one is due. The snapshot must have all keys.
/// `has_incident` says whether a service has an open incident.
pub fn rebalance(
    view: &JobSnapshot,
    has_incident: &dyn Fn(&str) -> bool,
    now_ms: u64,
) -> Option<Transaction> {
    let state = view.cluster_state(now_ms);
    if has_unfinished_move(view, now_ms) || !plan(&state, 1).placements.is_empty() {
        return None;
    }

    let capacities = view.offers.keys().zip(free_capacity(&state).nodes);
    let overfull = capacities.filter(|(_, capacity)| capacity.is_overfull());
    let overfull = BTreeSet::from_iter(overfull.map(|(node, _)| node));

    // The largest instance relieves a machine with the fewest moves.
    let mut services = placed_services(view);
    services.retain(|(record, _)| moves_by_itself(view, record));
    services.sort_by_cached_key(|(record, _)| std::cmp::Reverse(view.peak_memory(&record.job)));

    for (record, placed) in services {
        let mut sources = crowded_nodes(view, record, &placed);
        let nodes = placed.iter().map(|(place, _)| &place.0);
        sources.extend(nodes.filter(|node| overfull.contains(node)));
        if sources.is_empty()
            || has_incident(&record.job.name)
            || !is_calm(view, record, &placed, now_ms)
        {
            continue;
        }

        let has_stayed = |(_, job, number): &GrantKey| {
            let task = view.task(job, *number);
            task.is_some_and(|task| recent_move(task, COOLDOWN_MS, now_ms).is_none())
        };
        // The instances on one node are alike, so one dry run stands for them all.
        for (place, grant) in placed.iter().rev().copied() {
            if has_stayed(place)
                && sources.remove(&place.0)
                && let Some((to, Some(reason))) = destination(view, place, now_ms)
                && is_trusted(view, to, now_ms)
            {
                let rebalancing = Rebalancing::new(reason, to, now_ms);
                let mut txn = begin_move(view, (place, grant), rebalancing)?;

                // No two moves, and no move and a placement, may follow from the same snapshot.
                let fence = keys::PLACEMENT_FENCE.to_owned();
                txn.conditions.push(Condition::Modified(fence.clone(), view.fence_revision));
                txn.changes.push(Change::Put(fence, encode(&now_ms), 0));
                return Some(txn);
            }
        }
    }
    None
}

/// Lists the services that would lose all of their several instances with one machine, needlessly.
pub fn crowded_services(view: &JobSnapshot, now_ms: u64) -> Vec<CrowdedService> {
    let mut services = placed_services(view);
    services.retain(|(record, placed)| {
        let machines = BTreeSet::from_iter(placed.iter().map(|(at, _)| domains(view, &at.0)[0]));
        record.job.count > 1
            && !record.rollout.in_progress
            && record.job.volumes.is_empty()
            && machines.len() == 1
            && !crowded_nodes(view, record, placed).is_empty()
    });

    let describe = |(record, placed): (&JobRecord, Vec<Placed<'_>>)| {
        let (place, _) = placed.first()?;
        destination(view, place, now_ms)?.1?;
        Some(CrowdedService {
            job: record.job.name.clone(),
            application: record.job.application_name().to_owned(),
            node: place.0.clone(),
            is_movable: moves_by_itself(view, record)
                && !has_withdrawn_move(view, &record.job.name, now_ms),
        })
    };
    services.into_iter().take(CROWDED_MAX).filter_map(describe).collect()
}
