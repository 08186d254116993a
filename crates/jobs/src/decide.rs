//! Computes the scheduler's transactions from a snapshot, without a clock or I/O.

use crate::records::encode;
use crate::view::asked_by;
use crate::{
    Attempt, End, Event, Grant, Known, Leave, MoreHeld, TaskRecord, TaskState, View, drain, keys,
    rollout,
};
use std::collections::{BTreeMap, BTreeSet};
use synod_client::{Change, Condition};
use synod_schedule::{Held, Holds, Plan, Request, State, plan};

/// Maximum placements per transaction. Each needs two writes and up to three conditions, and a
/// server accepts 128 of each.
const PLACES_MAX: usize = 40;
/// Maximum transactions per scheduling round. The rest wait for the next round.
const STEPS_MAX: usize = 200;
/// A task that ran this long is not what crashes its nodes, so its loss count resets.
const LONG_MS: u64 = 600_000;
/// Maximum number of finished jobs retained.
const ENDED_MAX: usize = 1_000;
/// A loss recorded this long after the node's process started proves that the process survived it.
/// A restarted process starts within seconds of the loss being recorded.
const SURELY_MS: u64 = 30_000;

/// One atomic transaction.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Step {
    pub events: Vec<Event>,
    pub conditions: Vec<Condition>,
    pub changes: Vec<Change>,
}

/// Returns the transactions to write now. They are independent of each other.
pub(crate) fn decide(view: &View, now_ms: u64) -> Vec<Step> {
    let mut steps = lost(view, now_ms);
    steps.extend(stood_still(view));
    steps.extend(returned(view));
    steps.extend(stopped(view));
    steps.extend(drain::steps(view));
    steps.extend(rollout::steps(view, now_ms));
    // Place tasks only after lost ones have been marked as pending.
    if steps.is_empty() {
        let state = view.state(now_ms);
        let plan = plan(&state, PLACES_MAX);
        steps.extend(preempted(view, &state, &plan));
        steps.extend(placed(view, &state, &plan));
    }
    steps.extend(forgotten(view));
    steps.truncate(STEPS_MAX);
    steps
}

/// Handles tasks whose grant expired with the agent's session. Their processes were killed before
/// that.
fn lost(view: &View, now_ms: u64) -> Vec<Step> {
    let places: BTreeSet<(&String, u32)> =
        view.grants.keys().map(|(_, job, number)| (job, *number)).collect();
    let step = |((job, number), task): (&(String, u32), &Known<TaskRecord>)| {
        let (node, address, token) = match &task.record.state {
            TaskState::Granted { node } => (node, "", 0),
            TaskState::Running { node, address, token, .. } => (node, &**address, *token),
            TaskState::Waiting | TaskState::Ended { .. } => return None,
        };
        if places.contains(&(job, *number)) {
            return None;
        }
        let known = view.jobs.get(job)?;
        // Occasional node failures must not exhaust the reruns of a task that runs for years.
        let ran_long = match &task.record.state {
            TaskState::Running { since_ms, .. } => now_ms.saturating_sub(*since_ms) >= LONG_MS,
            _ => false,
        };
        let lost = if ran_long { 0 } else { task.record.lost };
        let of = &known.record.job;
        let again = (lost < of.reruns || of.stays) && !known.record.stopped;
        let state = match again {
            true => TaskState::Waiting,
            false => TaskState::Ended {
                node: node.clone(),
                address: address.to_owned(),
                token,
                at_ms: now_ms,
                end: if known.record.stopped { End::Stopped } else { End::NodeLost },
                stderr: String::new(),
                ran_ms: 0,
            },
        };
        let attempt = Attempt::at(node, End::NodeLost, now_ms);
        let attempt = Attempt { address: address.to_owned(), token, ..attempt };
        let record = TaskRecord { lost, ..TaskRecord::after(Some(&task.record), state) };
        let record = if again { record.and(attempt) } else { record };
        let key = keys::task(job, *number);
        let (job, task_number, node) = (job.clone(), *number, node.clone());
        Some(Step {
            events: vec![Event::Lost { job, task: task_number, node, again }],
            conditions: vec![Condition::Modified(key.clone(), task.modified)],
            changes: vec![Change::Put(key, encode(&record), 0)],
        })
    };
    view.tasks.iter().filter_map(step).collect()
}

/// Refunds the rerun of each task whose node was declared lost but only stalled, and came back as
/// the same process.
fn stood_still(view: &View) -> Vec<Step> {
    let paused = |attempt: &Attempt| {
        let begun = view.offers.get(&attempt.node).map_or(0, |known| known.record.begun_ms);
        begun != 0 && begun.saturating_add(SURELY_MS) < attempt.at_ms
    };
    let step = |((job, number), task): (&(String, u32), &Known<TaskRecord>)| {
        if let TaskState::Ended { .. } = task.record.state {
            return None;
        }
        let record = task.record.without_pauses(paused)?;
        let key = keys::task(job, *number);
        Some(Step {
            events: Vec::new(),
            conditions: vec![Condition::Modified(key.clone(), task.modified)],
            changes: vec![Change::Put(key, encode(&record), 0)],
        })
    };
    view.tasks.iter().filter_map(step).collect()
}

/// Frees the reservations of programs that released them or lost their session.
fn returned(view: &View) -> Vec<Step> {
    let gone = view.held.iter().filter(|(id, _)| !view.asks.contains_key(*id));
    let step = |(id, known): (&String, &Known<Held>)| {
        let Held { owner, node, .. } = known.record.clone();
        let key = keys::held(id);
        Step {
            events: vec![Event::Returned { owner, node }],
            conditions: vec![
                Condition::Modified(key.clone(), known.modified),
                Condition::Modified(keys::ask(id), 0),
            ],
            changes: vec![Change::Delete(key)],
        }
    };
    gone.map(step).collect()
}

/// Builds the transaction that asks a task to stop.
pub(crate) fn leaves(place: &(String, String, u32), grant: &Known<Grant>, why: Leave) -> Step {
    let (node, job, task) = place.clone();
    let key = keys::grant(&node, &job, task);
    let record = Grant { leave: Some(why.clone()), ..grant.record.clone() };
    Step {
        events: vec![Event::Leaves { job, task, node, why }],
        conditions: vec![Condition::Modified(key.clone(), grant.modified)],
        changes: vec![Change::Put(key, encode(&record), grant.session)],
    }
}

/// Stops the tasks of stopped or deleted jobs.
fn stopped(view: &View) -> Vec<Step> {
    let wanted = |job: &String| view.jobs.get(job).is_some_and(|known| !known.record.stopped);
    let stay = |grant: &Known<Grant>| matches!(grant.record.leave, Some(Leave::Stopped));
    let over = view.grants.iter().filter(|((_, job, _), grant)| !wanted(job) && !stay(grant));
    over.map(|(place, grant)| leaves(place, grant, Leave::Stopped)).collect()
}

fn preempted(view: &View, state: &State, plan: &Plan) -> Vec<Step> {
    let step = |by: &String, victim: usize| {
        let victim = &state.running[victim];
        let place = (victim.node.clone(), victim.job.clone(), victim.task);
        let grant = view.grants.get(&place)?;
        Some(leaves(&place, grant, Leave::Preempted { by: by.clone() }))
    };
    let each = plan.preemptions.iter().flat_map(|preemption| {
        let by = &state.waiting[preemption.request].job;
        preemption.victims.iter().filter_map(move |victim| step(by, *victim))
    });
    each.collect()
}

/// Builds one transaction for all placements. It fails if an offer, job or task has changed, or if
/// other placements were made since, perhaps by a transaction presumed lost.
fn placed(view: &View, state: &State, plan: &Plan) -> Option<Step> {
    let mut begins = Begins::new(view, state.now_ms);
    for place in &plan.places {
        let request = &state.waiting[place.request];
        let given = place.nodes.iter().map(|node| &*state.offers[*node].node).zip(&place.holds);
        match asked_by(request) {
            Some(id) => given.for_each(|(node, holds)| begins.grant(id, node, holds)),
            None => (request.tasks.iter().zip(given))
                .for_each(|(number, (node, holds))| begins.task(request, *number, node, holds)),
        }
    }
    let Begins { same, mut changes, events, .. } = begins;
    if changes.is_empty() {
        return None;
    }
    changes.push(Change::Put(keys::TURN.into(), encode(&state.now_ms), 0));
    let conditions = same.into_iter().map(|(key, at)| Condition::Modified(key, at)).collect();
    Some(Step { events, conditions, changes })
}

/// A builder for the placement transaction.
struct Begins<'a> {
    view: &'a View,
    now_ms: u64,
    /// The expected modification revision of each key.
    same: BTreeMap<String, i64>,
    changes: Vec<Change>,
    events: Vec<Event>,
}

impl<'a> Begins<'a> {
    fn new(view: &'a View, now_ms: u64) -> Begins<'a> {
        let same = BTreeMap::from([(keys::TURN.to_owned(), view.turn)]);
        Begins { view, now_ms, same, changes: Vec::new(), events: Vec::new() }
    }

    /// Places a task on a node.
    fn task(&mut self, request: &Request, number: u32, node: &str, holds: &Holds) {
        let Request { job, queue, priority, run_ms, .. } = request;
        let (Some(offer), Some(known)) = (self.view.offers.get(node), self.view.jobs.get(job))
        else {
            return;
        };
        self.same.insert(keys::offer(node), offer.modified);
        self.same.insert(keys::job(job), known.modified);
        let before = self.view.tasks.get(&(job.clone(), number));
        let key = keys::task(job, number);
        self.same.insert(key.clone(), before.map_or(0, |known| known.modified));
        let state = TaskState::Granted { node: node.to_owned() };
        let record = TaskRecord::after(before.map(|known| &known.record), state);
        let grant = Grant {
            cores_milli: holds.amounts.cores,
            memory: holds.amounts.memory,
            queue: queue.clone(),
            priority: *priority,
            since_ms: self.now_ms,
            ends_ms: run_ms.map(|run| self.now_ms.saturating_add(run)),
            leave: None,
            version: known.record.rollout.version,
            more: MoreHeld::of(holds),
        };
        // The grant expires with the agent's session.
        let place = keys::grant(node, job, number);
        self.changes.push(Change::Put(place, encode(&grant), offer.session));
        self.changes.push(Change::Put(key, encode(&record), 0));
        let (job, node, more) = (job.clone(), node.to_owned(), grant.more);
        let near = request.near.clone();
        self.events.push(Event::Placed { job, task: number, node, more, near });
    }

    /// Reserves resources for a program that is not a job.
    fn grant(&mut self, id: &str, node: &str, holds: &Holds) {
        let (Some(offer), Some(ask)) = (self.view.offers.get(node), self.view.asks.get(id)) else {
            return;
        };
        self.same.insert(keys::offer(node), offer.modified);
        self.same.insert(keys::ask(id), ask.modified);
        let (owner, queue) = (ask.record.owner.clone(), ask.record.queue.clone());
        let held = Held {
            node: node.to_owned(),
            machine: offer.record.machine.clone(),
            holds: holds.clone(),
            owner: owner.clone(),
            queue,
            since_ms: self.now_ms,
        };
        // Another user's session cannot be named here. The request expires with that session, and
        // `returned` then deletes this key.
        self.changes.push(Change::Put(keys::held(id), encode(&held), 0));
        let (node, more) = (node.to_owned(), MoreHeld::of(holds));
        self.events.push(Event::Granted { owner, node, more });
    }
}

/// Deletes the oldest finished jobs beyond the retention limit.
fn forgotten(view: &View) -> Vec<Step> {
    if view.jobs.len() <= ENDED_MAX {
        return Vec::new();
    }
    let mut ended: Vec<_> =
        view.jobs.iter().filter(|(_, known)| view.has_ended(&known.record)).collect();
    ended.sort_by_key(|(_, known)| known.modified);
    let old = ended.len().saturating_sub(ENDED_MAX);
    let step = |(job, known): &(&String, &Known<_>)| Step {
        events: vec![Event::Forgotten { job: (*job).clone() }],
        conditions: vec![Condition::Modified(keys::job(job), known.modified)],
        changes: vec![Change::Delete(keys::job(job)), Change::DeleteAll(keys::tasks(job))],
    };
    ended[..old].iter().map(step).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::Keys;
    use crate::{Job, JobRecord, Offer, Rollout};
    use synod_base::Rng;

    const NODES: i64 = 4;

    /// Nodes 0 and 1 share a machine of 4 cores, the others have one each.
    fn offer(keys: &mut Keys, node: i64, session: i64) {
        let machine = node.max(1).to_string();
        let offer = Offer { machine, cores_milli: 4_000, memory: 4 << 30, ..Offer::default() };
        keys.put(keys::offer(&node.to_string()), encode(&offer), session);
    }

    fn submit(keys: &mut Keys, rng: &mut Rng, name: String) {
        let job = Job {
            name: name.clone(),
            command: vec!["true".into()],
            count: 1 + rng.below(6) as u32,
            together: rng.below(4) == 0,
            cores_milli: 500 + 500 * rng.below(4),
            memory: 1 << 28,
            priority: rng.below(100) as u8,
            reruns: 1_000,
            ..Job::default()
        };
        let record =
            JobRecord { job, submitted_ms: 0, stopped: false, rollout: Rollout::default() };
        keys.put(keys::job(&name), encode(&record), 0);
    }

    /// An agent writes what became of a task, if it still has the grant.
    fn end(keys: &mut Keys, place: &(String, String, u32), grant: &Known<Grant>) {
        let (node, job, task) = place.clone();
        let (key, token) = (keys::grant(&node, &job, task), grant.created);
        let state = match &grant.record.leave {
            Some(Leave::Preempted { .. }) => TaskState::Waiting,
            _ => TaskState::Ended {
                node,
                address: String::new(),
                token,
                at_ms: 0,
                end: End::Exited { code: 0 },
                stderr: String::new(),
                ran_ms: 0,
            },
        };
        let record = encode(&TaskRecord::after(None, state));
        let changes =
            vec![Change::Put(keys::task(&job, task), record, 0), Change::Delete(key.clone())];
        assert!(keys.write(&[Condition::Created(key, token)], changes));
    }

    fn check(view: &View, seed: u64) {
        let (mut cores, mut places) = (BTreeMap::new(), BTreeSet::new());
        for ((node, job, task), grant) in &view.grants {
            assert!(places.insert((job, task)), "seed {seed}: {job}/{task} has two places");
            let machine = node.parse::<i64>().expect("a number").max(1);
            *cores.entry(machine).or_insert(0) += grant.record.cores_milli;
        }
        assert!(cores.values().all(|cores| *cores <= 4_000), "seed {seed}: {cores:?}");
    }

    /// Schedulers that know an old state, transactions that come late, nodes that are lost: no
    /// room is given out twice, no task has two places, and all jobs come to their end.
    #[test]
    fn no_room_and_no_task_is_given_out_twice() {
        let (mut given, mut late, mut lost, mut preempted) = (0, 0, 0, 0);
        for seed in 0..30 {
            let (rng, mut keys) = (&mut Rng::new(seed), Keys::default());
            (0..NODES).for_each(|node| offer(&mut keys, node, 100 + node));
            let (mut old, mut steps, mut session) = (keys.clone(), Vec::new(), 1_000);
            for turn in 0..300 {
                match rng.below(10) {
                    0 if turn < 150 => submit(&mut keys, rng, format!("j{turn}")),
                    1 if turn < 200 => {
                        // A session ends, with all that is bound to it, and another begins.
                        let node = rng.below(NODES as u64) as i64;
                        let name = keys::offer(&node.to_string());
                        let over = keys.entries[name.as_bytes()].session;
                        keys.entries.retain(|_, entry| entry.session != over);
                        session += 1;
                        offer(&mut keys, node, session);
                    }
                    2 => old = keys.clone(),
                    3 | 4 => steps.extend(decide(&old.view(), turn)),
                    5 | 6 => {
                        let view = keys.view();
                        view.grants
                            .iter()
                            .filter(|_| rng.below(3) == 0)
                            .for_each(|(place, grant)| end(&mut keys, place, grant));
                    }
                    _ => steps.extend(decide(&keys.view(), turn)),
                }
                while !steps.is_empty() && rng.below(3) > 0 {
                    let step = steps.swap_remove(rng.below(steps.len() as u64) as usize);
                    let events = step.events.clone();
                    if !keys.write(&step.conditions, step.changes) {
                        late += 1;
                        continue;
                    }
                    for event in events {
                        given += u32::from(matches!(event, Event::Placed { .. }));
                        lost += u32::from(matches!(event, Event::Lost { .. }));
                        let why =
                            matches!(event, Event::Leaves { why: Leave::Preempted { .. }, .. });
                        preempted += u32::from(why);
                    }
                    check(&keys.view(), seed);
                }
            }
            // Without faults all that was asked for is done.
            for turn in 0..1_000 {
                for step in decide(&keys.view(), turn) {
                    keys.write(&step.conditions, step.changes);
                }
                let view = keys.view();
                check(&view, seed);
                if view.jobs.values().all(|known| view.has_ended(&known.record)) {
                    break;
                }
                view.grants.iter().for_each(|(place, grant)| end(&mut keys, place, grant));
            }
            let view = keys.view();
            let open = view.jobs.values().find(|known| !view.has_ended(&known.record));
            assert_eq!(open, None, "seed {seed}");
        }
        let seen = [given, late, lost, preempted];
        assert!(seen.iter().all(|count| *count > 30), "{seen:?}");
    }

    /// A node that stands still for longer than its session lives, again and again, is back as the
    /// same process each time: its task goes on to wait. A process that was begun anew is another.
    #[test]
    fn a_node_that_stood_still_was_not_lost() {
        for (same, ends) in [(true, false), (false, true)] {
            let mut keys = Keys::default();
            let job = Job { name: "a".into(), reruns: 3, ..Job::default() };
            let record =
                JobRecord { job, submitted_ms: 0, stopped: false, rollout: Rollout::default() };
            keys.put(keys::job("a"), encode(&record), 0);
            for turn in 1..=20 {
                let now = turn * 60_000;
                let begun_ms = if same { 1 } else { now - 1_000 };
                let offer =
                    Offer { cores_milli: 4_000, memory: 4 << 30, begun_ms, ..Offer::default() };
                keys.put(keys::offer("n1"), encode(&offer), turn as i64);
                for _ in 0..3 {
                    for step in decide(&keys.view(), now) {
                        assert!(keys.write(&step.conditions, step.changes));
                    }
                }
                keys.end(turn as i64);
                for step in decide(&keys.view(), now + 6_000) {
                    assert!(keys.write(&step.conditions, step.changes));
                }
            }
            let view = keys.view();
            assert_eq!(view.has_ended(&view.jobs["a"].record), ends, "{:?}", view.tasks);
        }
    }

    #[test]
    fn a_lost_task_runs_again_unless_its_job_forbids_it() {
        for (reruns, stopped, again) in [(1, false, true), (0, false, false), (1, true, false)] {
            let mut keys = Keys::default();
            offer(&mut keys, 0, 7);
            let job = Job { name: "a".into(), reruns, ..Job::default() };
            let record =
                JobRecord { job, submitted_ms: 0, stopped: false, rollout: Rollout::default() };
            keys.put(keys::job("a"), encode(&record), 0);
            for step in decide(&keys.view(), 1) {
                assert!(keys.write(&step.conditions, step.changes));
            }
            assert_eq!(keys.view().grants.len(), 1);
            keys.put(keys::job("a"), encode(&JobRecord { stopped, ..record }), 0);
            keys.entries.retain(|_, entry| entry.session != 7);
            let steps = decide(&keys.view(), 2);
            let lost = |event: &Event| matches!(event, Event::Lost { again: a, .. } if *a == again);
            assert!(steps.len() == 1 && steps[0].events.iter().all(lost), "{steps:?}");
            for step in steps {
                assert!(keys.write(&step.conditions, step.changes));
            }
            let view = keys.view();
            assert_eq!(view.waits(&view.jobs["a"].record, 0), again);
            assert_eq!(view.has_ended(&view.jobs["a"].record), !again);
        }
    }
}
