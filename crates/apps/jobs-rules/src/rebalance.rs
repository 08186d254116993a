//! The move of one healthy instance: whether it may move, where it would go, and the write that begins it.

use std::ops::RangeInclusive;
use synod_facts::{Change, Condition};
use synod_jobs_placement::{MoveReason, RunningTask, chosen_node, move_reason, plan};
use synod_jobs_records::scheduling::rebalance::Rebalancing;
use synod_jobs_records::state::keys;
use synod_jobs_records::state::records::encode;
use synod_jobs_records::state::snapshot::GrantKey;
use synod_jobs_records::state::transaction::{Transaction, request_stop};
use synod_jobs_records::{
    Grant, JobEvent, JobRecord, JobSnapshot, JobWrite, Preemptor, StopReason, Stored,
};

/// The lock of the commands that take machines down one at a time. Nothing is rebalanced meanwhile.
pub const MAINTENANCE_LOCK: &str = "synod-machine-reboot";

/// How long a service is left alone after a move that was withdrawn or ended where it began, ms.
pub const FUTILE_COOLDOWN_MS: u64 = 6 * 3_600_000;

/// Lists the moves that grants record, each with its service.
pub fn marked_moves(view: &JobSnapshot) -> impl Iterator<Item = (&String, &Rebalancing)> {
    let grants = view.grants.iter();
    grants.filter_map(|((_, job, _), grant)| Some((job, grant.record.rebalancing.as_ref()?)))
}

/// Returns whether a service is left alone, because one of its moves was withdrawn.
pub fn has_withdrawn_move(view: &JobSnapshot, job: &str, now_ms: u64) -> bool {
    let mut own = marked_moves(view).filter(|(name, _)| *name == job);
    own.any(|(_, marked)| marked.was_withdrawn(FUTILE_COOLDOWN_MS, now_ms))
}

/// The move of one instance.
pub struct Move {
    pub job: String,
    pub task: u32,
    pub from: String,
    /// The write that begins it. The scheduler does the rest.
    pub write: JobWrite,
}

pub type Placed<'a> = (&'a GrantKey, &'a Stored<Grant>);

pub fn is_movable(view: &JobSnapshot, record: &JobRecord) -> bool {
    let job = &record.job;
    let is_tied = !job.volumes.is_empty()
        || job.uses_host()
        || job.every_node
        || job.is_replicated()
        || job.extras.ports.iter().any(|port| port.number.is_some());
    !is_tied && !job.is_temporary() && (job.count > 1 || !view.stops_first(record))
}

/// Returns where the scheduler would put an instance if it stopped now, and why that is better.
pub fn destination<'a>(
    view: &'a JobSnapshot,
    place: &GrantKey,
    now_ms: u64,
) -> Option<(&'a String, Option<MoveReason>)> {
    let record = view.record(&place.1)?;
    let (mut state, request) = view.state_after_stop(place, now_ms)?;
    state.pending.push(request.clone());

    // The extra instance of a start-first move may take the room that the replacement needs.
    if !view.stops_first(record) {
        let mut before = view.cluster_state(now_ms);
        before.pending = vec![request];
        let extra = plan(&before, 1).placements.pop()?;
        state.running.push(RunningTask {
            job: place.1.clone(),
            task: record.job.count,
            node: before.offers[*extra.nodes.first()?].node.clone(),
            allocation: extra.allocations.first()?.clone(),
            queue: record.job.queue.clone(),
            temporary: true,
            is_reservation: true,
            ..RunningTask::default()
        });
    }

    let from = view.offers.keys().position(|node| *node == place.0)?;
    let to = chosen_node(&state)?;
    Some((view.offers.keys().nth(to)?, move_reason(&state, from, to)))
}

/// Builds the transaction that begins a move.
pub fn begin_move(
    view: &JobSnapshot,
    (place, grant): Placed<'_>,
    rebalancing: Rebalancing,
) -> Option<Transaction> {
    let (node, job, task) = place.clone();
    let stored = view.jobs.get(&job)?;
    let target = view.offers.get(&rebalancing.to)?;
    let mut marked = grant.clone();
    marked.record.rebalancing = Some(rebalancing.clone());

    let mut txn = if view.stops_first(&stored.record) {
        // A mark would stop the instance later, when the others may be gone.
        let reason = StopReason::Preempted { preemptor: Preemptor::Drain };
        let mut txn = request_stop(place, &marked, reason);
        let mut others = view.grants.iter().filter(|(key, _)| key.1 == job && key.2 != task);
        let ((other_node, _, other), serving) = others.next()?;
        let health = view.tasks.get(&(job.clone(), *other))?;
        txn.conditions.extend([
            Condition::Modified(keys::grant(other_node, &job, *other), serving.modified),
            Condition::Modified(keys::task(&job, *other), health.modified),
        ]);
        txn
    } else {
        marked.record.should_move = true;
        let key = keys::grant(&node, &job, task);
        Transaction {
            events: Vec::new(),
            conditions: vec![Condition::Modified(key.clone(), grant.modified)],
            changes: vec![Change::Put(key, encode(&marked.record), grant.session)],
        }
    };

    txn.conditions.extend([
        Condition::Modified(keys::job(&job), stored.modified),
        Condition::Created(keys::offer(&rebalancing.to), target.created),
    ]);
    txn.events = vec![JobEvent::Rebalanced { job, task, node, rebalancing }];
    Some(txn)
}

/// Returns the next move among the start-first instances that a command has displaced, which were
/// placed at these revisions. A replacement is placed later, so the moves come to an end.
pub fn next_move(view: &JobSnapshot, placed: &RangeInclusive<i64>, now_ms: u64) -> Option<Move> {
    let try_move = |(place, grant): Placed<'_>| {
        let record = view.record(&place.1).filter(|_| placed.contains(&grant.created))?;
        let is_due = record.job.is_service
            && !record.stopped
            && !view.stops_first(record)
            && is_movable(view, record)
            && !has_withdrawn_move(view, &place.1, now_ms)
            && view.is_at_rest(&place.1);
        let (to, reason) = is_due.then(|| destination(view, place, now_ms))??;

        let load = |node: &str| {
            let others = || view.grants.keys().filter(|key| key.0 == node && *key != place);
            (others().filter(|key| key.1 == place.1).count(), others().count())
        };
        let reason = reason.or((load(to) < load(&place.0)).then_some(MoveReason::FewerTasks))?;
        let rebalancing = Rebalancing::new(reason, to, now_ms);
        let Transaction { conditions, changes, .. } =
            begin_move(view, (place, grant), rebalancing)?;

        let (from, job, task) = place.clone();
        Some(Move { job, task, from, write: JobWrite { conditions, changes, record: None } })
    };
    view.grants.iter().find_map(try_move)
}
