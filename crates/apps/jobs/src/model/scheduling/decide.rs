//! Computes the scheduler's transactions from a snapshot, without a clock or I/O.

use crate::model::periodic::schedule;
use crate::model::scheduling::drain;
use crate::model::scheduling::mass_loss::Pacer;
use crate::model::services::autoscale::autoscale_timer_ms;
use crate::model::services::rollout;
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::state::snapshot::{reservation_id, state_if_pending};
use crate::model::volumes::stateful::{awaits_peers, returns_to_volumes};
use crate::{
    Attempt, ExtraAllocation, Grant, Job, JobEvent, JobSnapshot, RunEnd, StopReason, Stored,
    TaskRecord, TaskState, VolumeKey, VolumeRecord,
};
use std::collections::{BTreeMap, BTreeSet};
use synod_client::{Change, Condition};
use synod_jobs_placement::{
    Allocation, ClusterState, GrantedReservation, PlacementRequest, Plan, plan,
};
use synod_jobs_records::Preemptor;
use synod_jobs_rules::volumes::switch::stop_held_tasks;

pub use synod_jobs_records::state::transaction::*;

/// Maximum placements per transaction. Each needs two writes and up to three conditions, and a
/// server accepts 128 of each.
pub(crate) const PLACEMENTS_MAX: usize = 40;
/// Maximum volumes per placement transaction. Each may need one more write.
const VOLUMES_MAX: usize = 40;
/// Maximum instances per transaction that return to their volumes. Each volume may need one more
/// condition.
const RETURNS_MAX: usize = 10;
/// Maximum transactions per scheduling round. The rest wait for the next round.
pub(crate) const TRANSACTIONS_MAX: usize = 200;
/// A task that ran this long is not the cause of its nodes' crashes, so its loss count resets.
const LOSS_RESET_MS: u64 = 600_000;
/// Maximum number of finished jobs retained.
pub(crate) const FINISHED_JOBS_MAX: usize = 1_000;
/// If a node's loss is recorded this long after its process started, the process only stalled. A
/// restarted process starts within seconds of the loss being recorded.
const STALL_PROOF_MS: u64 = 30_000;

/// Returns the time until the scheduler's next timer fires, ms.
pub(crate) fn next_timer_ms(view: &JobSnapshot, now_ms: u64) -> Option<u64> {
    let pending = view.tasks.iter().filter(|(_, stored)| stored.record.state == TaskState::Waiting);
    let delay_ms = |((job, number), _): (&(String, u32), _)| view.backoff_ms(job, *number, now_ms);
    let delays_ms = pending.map(delay_ms).filter(|delay_ms| *delay_ms > 0);
    let timers = [
        rollout::rollout_timer_ms(view, now_ms),
        autoscale_timer_ms(view),
        schedule::schedule_timer_ms(view, now_ms),
    ];
    delays_ms.chain(timers.into_iter().flatten()).min()
}

/// Returns the transactions to write now. They are independent of each other.
pub fn decide(view: &JobSnapshot, now_ms: u64) -> Vec<Transaction> {
    let mut txns = handle_lost_tasks(view, now_ms);
    txns.extend(refund_stalled_runs(view));
    txns.extend(release_reservations(view));
    txns.extend(stop_unwanted_tasks(view));
    txns.extend(drain::transactions(view));
    txns.extend(stop_held_tasks(view));
    txns.extend(rollout::transactions(view, now_ms));
    txns.retain(|txn| !txn.is_refused(view));
    // Place tasks only after lost ones have been marked as pending.
    if txns.is_empty() {
        txns = placements(view, now_ms);
    }
    txns.extend(schedule::transactions(view, now_ms));
    txns.extend(prune_finished_jobs(view));
    txns.retain(|txn| !txn.is_refused(view));
    txns.truncate(TRANSACTIONS_MAX);
    txns
}

/// Places pending tasks, or preempts others for them.
pub(super) fn placements(view: &JobSnapshot, now_ms: u64) -> Vec<Transaction> {
    let Some(state) = state_if_pending(view, now_ms) else { return Vec::new() };
    if let Some(txn) = return_to_volumes(view, &state) {
        return vec![txn];
    }

    let plan = plan(&state, PLACEMENTS_MAX);
    let mut txns = preempt_victims(view, &state, &plan);
    txns.extend(place_tasks(view, &state, &plan));
    txns
}

/// Handles tasks whose grant expired with the agent's session. Their processes were killed before
/// that.
pub(super) fn handle_lost_tasks(view: &JobSnapshot, now_ms: u64) -> Vec<Transaction> {
    let granted: BTreeSet<(&String, u32)> =
        view.grants.keys().map(|(_, job, number)| (job, *number)).collect();
    let mut lost: Vec<(&(String, u32), &Stored<TaskRecord>)> = (view.tasks.iter())
        .filter(|((job, number), task)| {
            matches!(task.record.state, TaskState::Granted { .. } | TaskState::Running { .. })
                && !granted.contains(&(job, *number))
        })
        .collect();
    let mut pacer = if lost.is_empty() { None } else { Pacer::detect(view, now_ms) };
    if pacer.is_some() {
        // Order the replacements so that the service with the fewest instances always goes next.
        let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
        for (job, _) in &granted {
            *counts.entry(job.as_str()).or_default() += 1;
        }
        let mut ranked = Vec::new();
        for (key, task) in lost {
            let count = counts.entry(key.0.as_str()).or_default();
            ranked.push((*count, key, task));
            *count += 1;
        }
        ranked.sort_by_key(|(count, ..)| *count);
        lost = ranked.into_iter().map(|(_, key, task)| (key, task)).collect();
    }
    let txn = |((job, number), task): (&(String, u32), &Stored<TaskRecord>)| {
        let (node, address, token) = match &task.record.state {
            TaskState::Granted { node } => (node, "", 0),
            TaskState::Running { node, address, token, .. } => (node, &**address, *token),
            TaskState::Waiting | TaskState::Ended { .. } => return None,
        };
        let stored = view.jobs.get(job)?;
        // Occasional node failures must not exhaust the reruns of a task that runs for years.
        let ran_long = match &task.record.state {
            TaskState::Running { since_ms, .. } => {
                now_ms.saturating_sub(*since_ms) >= LOSS_RESET_MS
            }
            _ => false,
        };
        let lost = if ran_long { 0 } else { task.record.lost };
        let spec = &stored.record.job;
        let rescheduled = (lost < spec.reruns || spec.is_service) && !stored.record.stopped;
        let state = match rescheduled {
            true => TaskState::Waiting,
            false => TaskState::Ended {
                node: node.clone(),
                address: address.to_owned(),
                token,
                at_ms: now_ms,
                end: if stored.record.stopped { RunEnd::Stopped } else { RunEnd::NodeLost },
                stderr: String::new(),
                ran_ms: 0,
            },
        };
        let attempt = Attempt::new(node, RunEnd::NodeLost, now_ms);
        let attempt = Attempt { address: address.to_owned(), token, ..attempt };
        let record = TaskRecord { lost, ..TaskRecord::transition(Some(&task.record), state) };
        let mut record = if rescheduled { record.with_attempt(attempt) } else { record };
        record.delay = pacer.as_mut().filter(|_| rescheduled).and_then(|pacer| pacer.delay(spec));
        let key = keys::task(job, *number);
        let mut events = vec![JobEvent::Lost {
            job: job.clone(),
            task: *number,
            node: node.clone(),
            rescheduled,
        }];
        events.extend(record.delay.map(|delay| {
            let job = job.clone();
            let node = node.clone();
            let wait_ms = delay.until_ms - now_ms;
            JobEvent::Delayed { job, task: *number, node, delay, wait_ms }
        }));
        Some(Transaction {
            events,
            conditions: vec![Condition::Modified(key.clone(), task.modified)],
            changes: vec![Change::Put(key, encode(&record), 0)],
        })
    };
    lost.into_iter().filter_map(txn).take(TRANSACTIONS_MAX).collect()
}

/// Refunds the rerun of each task whose node was declared lost but only stalled, and came back as
/// the same process.
fn refund_stalled_runs(view: &JobSnapshot) -> Vec<Transaction> {
    let is_stall = |attempt: &Attempt| {
        let started_ms =
            view.offers.get(&attempt.node).map_or(0, |stored| stored.record.started_ms);
        started_ms != 0 && started_ms.saturating_add(STALL_PROOF_MS) < attempt.at_ms
    };
    let txn = |((job, number), task): (&(String, u32), &Stored<TaskRecord>)| {
        if let TaskState::Ended { .. } = task.record.state {
            return None;
        }
        let record = task.record.refund_stalls(is_stall)?;
        let key = keys::task(job, *number);
        Some(Transaction {
            events: Vec::new(),
            conditions: vec![Condition::Modified(key.clone(), task.modified)],
            changes: vec![Change::Put(key, encode(&record), 0)],
        })
    };
    view.tasks.iter().filter_map(txn).collect()
}

/// Frees the reservations of programs that released them or lost their session.
fn release_reservations(view: &JobSnapshot) -> Vec<Transaction> {
    let stale =
        view.reservations.iter().filter(|(id, _)| !view.reservation_requests.contains_key(*id));
    let txn = |(id, stored): (&String, &Stored<GrantedReservation>)| {
        let GrantedReservation { owner, node, .. } = stored.record.clone();
        let key = keys::reservation(id);
        Transaction {
            events: vec![JobEvent::Released { owner, node }],
            conditions: vec![
                Condition::Modified(key.clone(), stored.modified),
                Condition::Modified(keys::reservation_request(id), 0),
            ],
            changes: vec![Change::Delete(key)],
        }
    };
    stale.map(txn).collect()
}

/// Stops the tasks of stopped or deleted jobs.
fn stop_unwanted_tasks(view: &JobSnapshot) -> Vec<Transaction> {
    let is_active = |job: &String| view.jobs.get(job).is_some_and(|stored| !stored.record.stopped);
    let is_stopping =
        |grant: &Stored<Grant>| matches!(grant.record.stop_reason, Some(StopReason::Stopped));
    let inactive_grants =
        view.grants.iter().filter(|((_, job, _), grant)| !is_active(job) && !is_stopping(grant));
    inactive_grants
        .map(|(placement, grant)| request_stop(placement, grant, StopReason::Stopped))
        .collect()
}

/// Places the instances whose volumes already exist, before any other task can take their capacity.
fn return_to_volumes(view: &JobSnapshot, state: &ClusterState) -> Option<Transaction> {
    let returning = state
        .pending
        .iter()
        .filter(|request| returns_to_volumes(&view.jobs, &view.volumes, request));
    // Owners go first, because a task that only shares a volume could take their recorded ports.
    let is_owner = |request: &PlacementRequest| {
        let runnable = view.jobs.get(&request.job).and_then(|stored| stored.record.runnable());
        runnable.is_some_and(|(_, job)| job.owns_volumes())
    };
    let (owners, others): (Vec<_>, Vec<_>) = returning.cloned().partition(is_owner);
    [owners, others].into_iter().filter(|pending| !pending.is_empty()).find_map(|pending| {
        let state = ClusterState { pending, ..state.clone() };
        place_tasks(view, &state, &plan(&state, RETURNS_MAX))
    })
}

fn preempt_victims(view: &JobSnapshot, state: &ClusterState, plan: &Plan) -> Vec<Transaction> {
    let preempt = |job_name: &String, victim: usize| {
        let victim = &state.running[victim];
        let grant_key = (victim.node.clone(), victim.job.clone(), victim.task);
        let grant = view.grants.get(&grant_key)?;
        let preemptor = Preemptor::Job { name: job_name.clone() };
        Some(request_stop(&grant_key, grant, StopReason::Preempted { preemptor }))
    };
    let preemptions = plan.preemptions.iter().flat_map(|preemption| {
        let preemptor = &state.pending[preemption.request].job;
        preemption.victims.iter().filter_map(move |victim| preempt(preemptor, *victim))
    });
    preemptions.collect()
}

/// Builds one transaction for all placements. It fails if an offer, job or task has changed, or if
/// other placements were made since, perhaps by a transaction presumed lost.
fn place_tasks(view: &JobSnapshot, state: &ClusterState, plan: &Plan) -> Option<Transaction> {
    let mut builder = PlacementBuilder::new(view, state.now_ms);
    for placement in &plan.placements {
        let request = &state.pending[placement.request];
        let assignments = placement
            .nodes
            .iter()
            .map(|node| &*state.offers[*node].node)
            .zip(&placement.allocations);
        match reservation_id(request) {
            Some(id) => {
                assignments.for_each(|(node, allocation)| builder.reserve(id, node, allocation))
            }
            None => {
                (request.tasks.iter().zip(assignments)).for_each(|(number, (node, allocation))| {
                    builder.place_task(request, *number, node, allocation)
                })
            }
        }
    }
    let PlacementBuilder { expected, mut changes, events, .. } = builder;
    if changes.is_empty() {
        return None;
    }
    changes.push(Change::Put(keys::PLACEMENT_FENCE.into(), encode(&state.now_ms), 0));
    let conditions =
        expected.into_iter().map(|(key, revision)| Condition::Modified(key, revision)).collect();
    Some(Transaction { events, conditions, changes })
}

/// A builder for the placement transaction.
struct PlacementBuilder<'a> {
    view: &'a JobSnapshot,
    now_ms: u64,
    /// The expected modification revision of each key.
    expected: BTreeMap<String, i64>,
    changes: Vec<Change>,
    events: Vec<JobEvent>,
    /// The volumes of the tasks placed so far.
    volumes: BTreeSet<VolumeKey>,
    /// The volumes whose node this transaction decides. The plan has not considered that.
    homed: BTreeSet<VolumeKey>,
}

impl<'a> PlacementBuilder<'a> {
    fn new(view: &'a JobSnapshot, now_ms: u64) -> PlacementBuilder<'a> {
        let expected = BTreeMap::from([(keys::PLACEMENT_FENCE.to_owned(), view.fence_revision)]);
        let changes = Vec::new();
        let events = Vec::new();
        let volumes = BTreeSet::new();
        PlacementBuilder {
            view,
            now_ms,
            expected,
            changes,
            events,
            volumes,
            homed: BTreeSet::new(),
        }
    }

    /// Assigns a task its volumes, and records its address and dynamic ports with them. Returns
    /// `false` if the task has to wait for the next round.
    fn claim_volumes(&mut self, job: &Job, number: u32, node: &str, ports: &[u16]) -> bool {
        let view = self.view;
        let is_new = |key: &VolumeKey| !view.volumes.contains_key(key);
        // A task leaves the record of a shared volume to its owner, unless it creates the volume.
        let mut volume_keys: BTreeSet<VolumeKey> = job.volume_keys(number).collect();
        volume_keys.extend(job.mounted_keys(number).filter(is_new));
        let is_claimed = !self.volumes.is_disjoint(&volume_keys)
            || job.colocated_keys(number).any(|key| self.homed.contains(&key));
        if is_claimed || self.volumes.len() + volume_keys.len() > VOLUMES_MAX {
            return false;
        }
        if volume_keys.iter().any(is_new) {
            self.homed.extend(job.colocated_keys(number));
        }
        for key in volume_keys {
            let stored = view.volumes.get(&key);
            let node = node.to_owned();
            let created_ms = self.now_ms;
            let application = job.stored_application();
            let new = || VolumeRecord { node, created_ms, application, ..VolumeRecord::default() };
            let mut record = stored.map_or_else(new, |stored| stored.record.clone());
            if let Some(offer) = view.offers.get(&record.node) {
                record.address.clone_from(&offer.record.address);
                record.machine.clone_from(&offer.record.machine);
            }
            let dynamic = job.extras.ports.iter().zip(ports).filter(|(p, _)| p.number.is_none());
            if job.volume_keys(number).any(|own| own == key) {
                record.ports = dynamic.map(|(port, number)| (port.name.clone(), *number)).collect();
            }
            if stored.is_none_or(|stored| stored.record != record) {
                let record_key = keys::volume(&key.0, key.1);
                self.expected.extend(stored.map(|stored| (record_key.clone(), stored.modified)));
                self.changes.push(Change::Put(record_key, encode(&record), 0));
            }
            self.volumes.insert(key);
        }
        true
    }

    /// Places a task on a node.
    fn place_task(
        &mut self,
        request: &PlacementRequest,
        number: u32,
        node: &str,
        allocation: &Allocation,
    ) {
        let PlacementRequest { job, queue, priority, run_ms, .. } = request;
        let (Some(offer), Some(stored)) = (self.view.offers.get(node), self.view.jobs.get(job))
        else {
            return;
        };
        let Some((version, spec)) = stored.record.runnable() else { return };
        if !self.claim_volumes(spec, number, node, &allocation.ports) {
            return;
        }
        self.expected.insert(keys::offer(node), offer.modified);
        self.expected.insert(keys::job(job), stored.modified);
        if awaits_peers(self.view, spec, number) {
            let job = job.clone();
            let node = node.to_owned();
            self.events.push(JobEvent::Assigned { job, task: number, node });
            return;
        }
        let names = |shared: bool| -> Vec<String> {
            spec.volumes.iter().filter(|v| v.shared == shared).map(|v| v.name.clone()).collect()
        };
        let previous = self.view.tasks.get(&(job.clone(), number));
        let key = keys::task(job, number);
        self.expected.insert(key.clone(), previous.map_or(0, |stored| stored.modified));
        let state = TaskState::Granted { node: node.to_owned() };
        let record = TaskRecord::transition(previous.map(|stored| &stored.record), state);
        let grant = Grant {
            cores_milli: allocation.amounts.cores,
            memory: allocation.amounts.memory,
            queue: queue.clone(),
            priority: *priority,
            since_ms: self.now_ms,
            ends_ms: run_ms.map(|run| self.now_ms.saturating_add(run)),
            stop_reason: None,
            should_move: false,
            should_restart: false,
            rebalancing: None,
            version,
            is_fenced: (!spec.volumes.is_empty()).then(|| spec.has_failover()),
            extras: ExtraAllocation {
                volumes: names(false),
                shared_volumes: names(true),
                ..ExtraAllocation::from_allocation(allocation)
            },
        };
        // The grant expires with the agent's session.
        let grant_key = keys::grant(node, job, number);
        self.changes.push(Change::Put(grant_key, encode(&grant), offer.session));
        self.changes.push(Change::Put(key, encode(&record), 0));
        let job = job.clone();
        let node = node.to_owned();
        let extras = grant.extras;
        let preferred_nodes = request.preferred_nodes.clone();
        self.events.push(JobEvent::Placed {
            job,
            task: number,
            node,
            extras,
            near: preferred_nodes,
        });
    }

    /// Reserves resources for a program that is not a job.
    fn reserve(&mut self, id: &str, node: &str, allocation: &Allocation) {
        let (Some(offer), Some(ask)) =
            (self.view.offers.get(node), self.view.reservation_requests.get(id))
        else {
            return;
        };
        self.expected.insert(keys::offer(node), offer.modified);
        self.expected.insert(keys::reservation_request(id), ask.modified);
        let owner = ask.record.owner.clone();
        let queue = ask.record.queue.clone();
        let reservation = GrantedReservation {
            node: node.to_owned(),
            machine: offer.record.machine.clone(),
            allocation: allocation.clone(),
            owner: owner.clone(),
            queue,
            since_ms: self.now_ms,
        };
        // This key cannot be attached to another user's session. The request expires with that
        // session, and `release_reservations` then deletes this key.
        self.changes.push(Change::Put(keys::reservation(id), encode(&reservation), 0));
        let node = node.to_owned();
        let extras = ExtraAllocation::from_allocation(allocation);
        self.events.push(JobEvent::Reserved { owner, node, extras });
    }
}

/// Deletes the oldest finished jobs beyond the retention limit.
fn prune_finished_jobs(view: &JobSnapshot) -> Vec<Transaction> {
    if view.jobs.len() + view.settled_finished <= FINISHED_JOBS_MAX {
        return Vec::new();
    }
    let mut ended: Vec<_> =
        view.jobs.iter().filter(|(_, stored)| view.has_ended(&stored.record)).collect();
    ended.sort_by_key(|(_, stored)| stored.written());
    let excess = (ended.len() + view.settled_finished).saturating_sub(FINISHED_JOBS_MAX);
    ended.iter().take(excess).map(|(_, stored)| prune_job(stored)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::tests::fake_keyspace::FakeKeyspace;
    use crate::model::tests::seed_count;
    use crate::{JobRecord, NodeOffer};
    use synod_base::Rng;

    const NODES: i64 = 4;

    /// Registers a node. Nodes 0 and 1 share a 4-core machine; the others have a machine each.
    fn offer(keys: &mut FakeKeyspace, node: i64, session: i64) {
        let machine = node.max(1).to_string();
        let offer =
            NodeOffer { machine, cores_milli: 4_000, memory: 4 << 30, ..NodeOffer::default() };
        keys.put(keys::offer(&node.to_string()), encode(&offer), session);
    }

    fn submit(keys: &mut FakeKeyspace, rng: &mut Rng, name: String) {
        let job = Job {
            name: name.clone(),
            command: vec!["true".into()],
            count: 1 + rng.below(6) as u32,
            gang: rng.below(4) == 0,
            cores_milli: 500 + 500 * rng.below(4),
            memory: 1 << 28,
            priority: rng.below(100) as u8,
            reruns: 1_000,
            ..Job::default()
        };
        let record = JobRecord { job, ..JobRecord::default() };
        keys.put(keys::job(&name), encode(&record), 0);
    }

    /// Records a task's outcome as an agent would, conditional on still holding the grant.
    fn finish_task(
        keys: &mut FakeKeyspace,
        grant_key: &(String, String, u32),
        grant: &Stored<Grant>,
    ) {
        let (node, job, task) = grant_key.clone();
        let key = keys::grant(&node, &job, task);
        let token = grant.created;
        let state = match &grant.record.stop_reason {
            Some(StopReason::Preempted { .. }) => TaskState::Waiting,
            _ => TaskState::Ended {
                node,
                address: String::new(),
                token,
                at_ms: 0,
                end: RunEnd::Exited { code: 0 },
                stderr: String::new(),
                ran_ms: 0,
            },
        };
        let record = encode(&TaskRecord::transition(None, state));
        let changes =
            vec![Change::Put(keys::task(&job, task), record, 0), Change::Delete(key.clone())];
        assert!(keys.write(&[Condition::Created(key, token)], changes));
    }

    fn check(view: &JobSnapshot, seed: u64) {
        let mut cores = BTreeMap::new();
        let mut granted = BTreeSet::new();
        for ((node, job, task), grant) in &view.grants {
            assert!(granted.insert((job, task)), "seed {seed}: {job}/{task} has two places");
            let machine = node.parse::<i64>().unwrap().max(1);
            *cores.entry(machine).or_insert(0) += grant.record.cores_milli;
        }
        assert!(cores.values().all(|cores| *cores <= 4_000), "seed {seed}: {cores:?}");
    }

    /// With stale scheduler views, late transactions and lost nodes, no machine is overcommitted,
    /// no task is placed twice, and all jobs finish.
    #[test]
    fn resources_and_tasks_are_never_allocated_twice() {
        let mut given = 0;
        let mut late = 0;
        let mut lost = 0;
        let mut preempted = 0;
        for seed in 0..seed_count(30) {
            let rng = &mut Rng::new(seed);
            let mut keys = FakeKeyspace::default();
            (0..NODES).for_each(|node| offer(&mut keys, node, 100 + node));
            let mut old = keys.clone();
            let mut txns = Vec::new();
            let mut session = 1_000;
            for turn in 0..300 {
                match rng.below(10) {
                    0 if turn < 150 => submit(&mut keys, rng, format!("j{turn}")),
                    1 if turn < 200 => {
                        // A session expires with all its keys, and a new one starts.
                        let node = rng.below(NODES as u64) as i64;
                        let name = keys::offer(&node.to_string());
                        let expired_session = keys.entries[name.as_bytes()].session;
                        keys.entries.retain(|_, entry| entry.session != expired_session);
                        session += 1;
                        offer(&mut keys, node, session);
                    }
                    2 => old = keys.clone(),
                    3 | 4 => txns.extend(decide(&old.snapshot(), turn)),
                    5 | 6 => {
                        let view = keys.snapshot();
                        view.grants.iter().filter(|_| rng.below(3) == 0).for_each(
                            |(placement, grant)| finish_task(&mut keys, placement, grant),
                        );
                    }
                    _ => txns.extend(decide(&keys.snapshot(), turn)),
                }
                while !txns.is_empty() && rng.below(3) > 0 {
                    let txn = txns.swap_remove(rng.below(txns.len() as u64) as usize);
                    let events = txn.events.clone();
                    if !keys.write(&txn.conditions, txn.changes) {
                        late += 1;
                        continue;
                    }
                    for event in events {
                        given += u32::from(matches!(event, JobEvent::Placed { .. }));
                        lost += u32::from(matches!(event, JobEvent::Lost { .. }));
                        let reason = matches!(
                            event,
                            JobEvent::StopRequested { reason: StopReason::Preempted { .. }, .. }
                        );
                        preempted += u32::from(reason);
                    }
                    check(&keys.snapshot(), seed);
                }
            }
            // Once the faults stop, all jobs finish.
            for turn in 0..1_000 {
                for txn in decide(&keys.snapshot(), turn) {
                    keys.write(&txn.conditions, txn.changes);
                }
                let view = keys.snapshot();
                check(&view, seed);
                if view.jobs.values().all(|stored| view.has_ended(&stored.record)) {
                    break;
                }
                view.grants
                    .iter()
                    .for_each(|(placement, grant)| finish_task(&mut keys, placement, grant));
            }
            let view = keys.snapshot();
            let open = view.jobs.values().find(|stored| !view.has_ended(&stored.record));
            assert_eq!(open, None, "seed {seed}");
        }
        let seen = [given, late, lost, preempted];
        assert!(seen.iter().all(|count| *count > seed_count(30) as u32), "{seen:?}");
    }

    /// A node that repeatedly stalls past its session TTL returns as the same process, so its task
    /// stays pending. A restarted process counts as a lost node.
    #[test]
    fn stalled_node_does_not_count_as_lost() {
        for (expected, ends) in [(true, false), (false, true)] {
            let mut keys = FakeKeyspace::default();
            let job = Job { name: "a".into(), reruns: 3, ..Job::default() };
            let record = JobRecord { job, ..JobRecord::default() };
            keys.put(keys::job("a"), encode(&record), 0);
            for turn in 1..=20 {
                let now = turn * 60_000;
                let started_ms = if expected { 1 } else { now - 1_000 };
                let offer = NodeOffer {
                    cores_milli: 4_000,
                    memory: 4 << 30,
                    started_ms,
                    ..NodeOffer::default()
                };
                keys.put(keys::offer("n1"), encode(&offer), turn as i64);
                for _ in 0..3 {
                    for txn in decide(&keys.snapshot(), now) {
                        assert!(keys.write(&txn.conditions, txn.changes));
                    }
                }
                keys.end_session(turn as i64);
                for txn in decide(&keys.snapshot(), now + 6_000) {
                    assert!(keys.write(&txn.conditions, txn.changes));
                }
            }
            let view = keys.snapshot();
            assert_eq!(view.has_ended(&view.jobs["a"].record), ends, "{:?}", view.tasks);
        }
    }

    #[test]
    fn lost_task_is_rerun_unless_its_job_forbids_it() {
        for (reruns, stopped, rerun) in [(1, false, true), (0, false, false), (1, true, false)] {
            let mut keys = FakeKeyspace::default();
            offer(&mut keys, 0, 7);
            let job = Job { name: "a".into(), reruns, ..Job::default() };
            let record = JobRecord { job, ..JobRecord::default() };
            keys.put(keys::job("a"), encode(&record), 0);
            for txn in decide(&keys.snapshot(), 1) {
                assert!(keys.write(&txn.conditions, txn.changes));
            }
            assert_eq!(keys.snapshot().grants.len(), 1);
            keys.put(keys::job("a"), encode(&JobRecord { stopped, ..record }), 0);
            keys.entries.retain(|_, entry| entry.session != 7);
            let txns = decide(&keys.snapshot(), 2);
            let lost = |event: &JobEvent| matches!(event, JobEvent::Lost { rescheduled: a, .. } if *a == rerun);
            assert!(txns.len() == 1 && txns[0].events.iter().all(lost), "{txns:?}");
            for txn in txns {
                assert!(keys.write(&txn.conditions, txn.changes));
            }
            let view = keys.snapshot();
            assert_eq!(view.is_pending(&view.jobs["a"].record, 0), rerun);
            assert_eq!(view.has_ended(&view.jobs["a"].record), !rerun);
        }
    }
}
