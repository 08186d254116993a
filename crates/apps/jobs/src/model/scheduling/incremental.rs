//! The scheduler's state between rounds, which makes a round's cost independent of settled jobs.
//!
//! A job is *settled* when time alone cannot give the scheduler anything to do for it: it has ended,
//! or all its tasks are placed. Such a job is *parked*: its records leave the snapshot that
//! `decide` sees, and only the sums of its resources stay. A change to one of its keys wakes it,
//! and so does each `Trigger` that it was parked with. Jobs are parked and woken by *family*, the
//! part of the name before the first dot, so a job is always seen with its runs and release step.
//!
//! **Invariant**: a round gives the same transactions as `decide` on a snapshot of all keys.

use crate::model::periodic::schedule::{CLOCK_SKEW_MAX_MS, TIMER_MAX_MS};
use crate::model::scheduling::decide::{
    FINISHED_JOBS_MAX, PLACEMENTS_MAX, TRANSACTIONS_MAX, Transaction, decide, next_timer_ms,
};
use crate::model::services::autoscale::{Autoscaler, EVALUATION_INTERVAL_MS};
use crate::model::state::keys::{self, Key, job_of};
use crate::model::state::snapshot::state_if_pending;
use crate::model::volumes::pairing::APPLICATION_HOLD;
use crate::model::volumes::stateful::returns_to_volumes;
use crate::{Entries, Job, JobRecord, JobSnapshot, RunEnd, Strategy, TaskState};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use synod_client::{Condition, Entry};
use synod_jobs_placement::{PRIORITY_GAP, RunningTask, plan};

/// The delay before a write that the cluster has refused is tried again, ms.
const REFUSED_RETRY_MS: u64 = 2_000;

/// A reason to wake a parked family.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Trigger {
    /// This time has come, Unix time, ms.
    Time(u64),
    /// The offer of this node changes. One of the family's runs was lost on the node.
    Offer(String),
    /// This node, which runs one of the family's tasks, is drained.
    Drain(String),
    /// Any offer or drain changes.
    Nodes,
    /// A load report or a query result changes.
    Load,
    /// A record of this volume changes, or a job that is awake mounts it.
    Volume(String),
    /// A job that is awake has siblings with this key.
    Siblings(String),
    /// A job that is awake has this port of this node in a volume's record.
    Port(String, u16),
    /// A blocked request may preempt tasks of this priority.
    Priority(u8),
    /// A blocked request may wait for tasks with a run time limit.
    TimeLimit,
    /// A request may wait for batch tasks, whose ends can be estimated.
    Batch,
}

/// The records of a settled family.
struct Family {
    /// Its jobs, tasks and grants, and the volumes that those hold.
    records: JobSnapshot,
    /// Its contribution to the settled usage.
    running: Vec<RunningTask>,
    /// Its entries in [`Scheduler::finished`].
    finished: Vec<(i64, String)>,
    triggers: BTreeSet<Trigger>,
}

/// The decisions of one round.
pub struct Round {
    pub transactions: Vec<Transaction>,
    /// The time until the next round is due even if no key changes, ms.
    pub timer_ms: Option<u64>,
    /// The number of job, task, grant and volume records that the round examined.
    pub examined: usize,
}

/// The job state, updated incrementally as keys change.
#[derive(Default)]
pub struct Scheduler {
    /// All keys that are not about jobs, and the families that are awake.
    view: JobSnapshot,
    parked: BTreeMap<String, Family>,
    /// The parked families by trigger.
    triggers: BTreeMap<Trigger, BTreeSet<String>>,
    /// The parked jobs that have ended: the revision of each record, and its name.
    finished: BTreeSet<(i64, String)>,
    autoscaler: Autoscaler,
    /// When the view's refused keys are tried again, Unix time, ms.
    retry_ms: Option<u64>,
    /// The latest time of a round, since the clock was last set back.
    latest_ms: u64,
    queries: BTreeMap<String, String>,
    /// The jobs that ask for a standby.
    with_standby: BTreeSet<String>,
}

fn family_of(job: &str) -> &str {
    job.split_once('.').map_or(job, |(family, _)| family)
}

/// Returns the specs that a job's tasks may start with.
fn specs(record: &JobRecord) -> impl Iterator<Item = &Job> {
    let runnable = record.runnable().map(|(_, job)| job);
    std::iter::once(&record.job).chain(runnable).filter(|_| !record.stopped)
}

/// Returns the names of the volumes that a snapshot's jobs mount, hold or are grouped with.
fn volume_names<'a>(view: &'a JobSnapshot) -> impl Iterator<Item = &'a String> {
    let jobs = view.jobs.values().flat_map(|stored| specs(&stored.record));
    let names = |job: &'a Job| job.volumes.iter().map(|mount| &mount.name).chain(&job.volume_group);
    let allocations = view.grants.values().map(|grant| &grant.record.extras);
    let held = allocations.flat_map(|extras| extras.volumes.iter().chain(&extras.shared_volumes));
    jobs.flat_map(names).chain(held)
}

/// An instance is placed apart from those of its siblings that the snapshot shows.
fn sibling_triggers(view: &JobSnapshot) -> impl Iterator<Item = Trigger> {
    let jobs = view.jobs.values().flat_map(|stored| specs(&stored.record));
    jobs.filter_map(Job::sibling_key).map(Trigger::Siblings)
}

/// An instance gives up a recorded port only if the snapshot shows the grant that has taken it.
fn recorded_ports(view: &JobSnapshot) -> Vec<Trigger> {
    let names: BTreeSet<&String> = volume_names(view).collect();
    let mut triggers = Vec::new();

    for (_, stored) in view.volumes.iter().filter(|(key, _)| names.contains(&key.0)) {
        let ports = stored.record.ports.values();
        triggers.extend(ports.map(|port| Trigger::Port(stored.record.node.clone(), *port)));
    }
    triggers
}

impl Scheduler {
    /// Replaces the state with these entries. The autoscaler keeps its history.
    pub fn load(&mut self, entries: &Entries) {
        let autoscaler = std::mem::take(&mut self.autoscaler);
        *self = Scheduler::default();
        for (key, entry) in entries {
            self.apply(key, Some(entry));
        }
        self.autoscaler = autoscaler;
        self.autoscaler.retain(&self.view);
    }

    /// Applies a key's new value, or its deletion.
    pub fn apply(&mut self, key: &[u8], entry: Option<&Entry>) {
        let Some(key) = keys::parse(key) else { return };
        match &key {
            Key::Job(job) | Key::Task(job, _) | Key::Grant(_, job, _) => self.wake(family_of(job)),
            Key::Offer(node) => self.fire([Trigger::Offer(node.clone()), Trigger::Nodes]),
            Key::Drain(node) => self.fire([Trigger::Drain(node.clone()), Trigger::Nodes]),
            Key::Load(_) | Key::QueryResults => self.fire([Trigger::Load]),
            Key::VolumeHold(name, _) if name.starts_with(APPLICATION_HOLD) => {
                self.wake_application(&name[1..])
            }
            Key::Volume(name, _) | Key::VolumeHold(name, _) => {
                self.fire([Trigger::Volume(name.clone())])
            }
            Key::PlacementFence | Key::Node(_) | Key::Licences(_) | Key::Queue(_) => {}
            Key::Target(_) => return,
            Key::Application(_)
            | Key::ReservationRequest(_)
            | Key::Reservation(_)
            | Key::Standby(_)
            | Key::PendingLoad(..) => {}
        }
        let job = if let Key::Job(name) = &key { Some(name.clone()) } else { None };
        self.view.apply(key, entry);
        let Some(name) = job else { return };
        let record = self.view.jobs.get(&name).map(|stored| &stored.record);
        if record.is_some_and(|r| !r.stopped && r.job.has_standby()) {
            self.with_standby.insert(name.clone());
        } else {
            self.with_standby.remove(&name);
        }
        let scaling = record.filter(|r| !r.stopped).and_then(|r| r.job.scaling.as_ref());
        if scaling.is_none() {
            self.autoscaler.remove(&name);
        }
        match scaling.and_then(|scaling| scaling.metric.as_ref()) {
            Some(metric) => self.queries.insert(name, metric.query.clone()),
            None => self.queries.remove(&name),
        };
    }

    /// Returns whether `standby_upkeep` may have anything to do.
    pub fn has_standbys(&self) -> bool {
        !self.with_standby.is_empty() || !self.view.standbys.is_empty()
    }

    /// Returns the autoscaling queries by service name.
    pub fn queries(&self) -> &BTreeMap<String, String> {
        &self.queries
    }

    /// Holds back the keys of a transaction that the cluster has refused for a while, so that the
    /// other jobs go on.
    pub fn record_refusal(&mut self, txn: &Transaction, now_ms: u64) {
        self.view.refused_keys.extend(txn.keys().cloned());
        self.retry_ms.get_or_insert(now_ms + REFUSED_RETRY_MS);
    }

    /// Decides what to write now.
    pub fn round(&mut self, now_ms: u64) -> Round {
        // The clock may have been set back.
        if self
            .retry_ms
            .take_if(|at_ms| !(now_ms + 1..=now_ms + REFUSED_RETRY_MS).contains(at_ms))
            .is_some()
        {
            self.view.refused_keys.clear();
        }
        let is_set_back = now_ms + CLOCK_SKEW_MAX_MS < self.latest_ms;
        self.latest_ms = if is_set_back { now_ms } else { self.latest_ms.max(now_ms) };
        let until_ms = if is_set_back { u64::MAX } else { now_ms };
        self.fire_range(Trigger::Time(0)..=Trigger::Time(until_ms));
        let volumes: Vec<Trigger> =
            volume_names(&self.view).cloned().map(Trigger::Volume).collect();
        self.fire(volumes);
        self.fire(recorded_ports(&self.view));
        self.fire(Vec::from_iter(sibling_triggers(&self.view)));
        self.wake_oldest_finished();
        self.wake_contenders(now_ms);
        let view = &self.view;
        let examined = view.jobs.len() + view.tasks.len() + view.grants.len() + view.volumes.len();
        let mut transactions = self.autoscaler.transactions(view, now_ms);
        transactions.retain(|txn| !txn.is_refused(view));
        let decided = decide(view, now_ms);
        let is_complete = decided.len() < TRANSACTIONS_MAX;
        transactions.extend(decided);
        if is_complete {
            self.park_settled(&transactions, now_ms);
        }
        let parked_timer_ms = match self.triggers.keys().next() {
            Some(Trigger::Time(at_ms)) => Some(at_ms.saturating_sub(now_ms).clamp(1, TIMER_MAX_MS)),
            _ => None,
        };
        let timers = [
            next_timer_ms(&self.view, now_ms),
            parked_timer_ms,
            self.retry_ms.map(|at_ms| at_ms - now_ms),
        ];
        let timer_ms = timers.into_iter().flatten().min();
        Round { transactions, timer_ms, examined }
    }

    fn wake_application(&mut self, application: &str) {
        let own = self
            .parked
            .iter()
            .filter(|(_, family)| family.records.jobs_of(application).next().is_some());
        for name in Vec::from_iter(own.map(|(name, _)| name.clone())) {
            self.wake(&name);
        }
    }

    fn fire(&mut self, triggers: impl IntoIterator<Item = Trigger>) {
        for trigger in triggers {
            self.fire_range(trigger.clone()..=trigger);
        }
    }

    fn fire_range(&mut self, triggers: RangeInclusive<Trigger>) {
        let families = self.triggers.range(triggers).flat_map(|(_, families)| families);
        for name in families.cloned().collect::<Vec<String>>() {
            self.wake(&name);
        }
    }

    /// Returns a family's records to the snapshot, if it is parked.
    fn wake(&mut self, name: &str) {
        let Some(Family { records, running, finished, triggers }) = self.parked.remove(name) else {
            return;
        };
        for trigger in triggers {
            let Some(families) = self.triggers.get_mut(&trigger) else { continue };
            families.remove(name);
            if families.is_empty() {
                self.triggers.remove(&trigger);
            }
        }
        let usage = Arc::make_mut(&mut self.view.settled_usage);
        running.iter().for_each(|task| usage.remove(task));
        for job in &finished {
            self.finished.remove(job);
        }
        self.view.settled_finished = self.finished.len();
        self.view.jobs.extend(records.jobs);
        self.view.tasks.extend(records.tasks);
        self.view.grants.extend(records.grants);
        self.view.volumes.extend(records.volumes);
    }

    /// Wakes the finished jobs that may be beyond the retention limit.
    fn wake_oldest_finished(&mut self) {
        let view = &self.view;
        if view.jobs.len() + self.finished.len() <= FINISHED_JOBS_MAX {
            return;
        }
        let awake = view.jobs.values().filter(|stored| view.has_ended(&stored.record)).count();
        let excess = (awake + self.finished.len()).saturating_sub(FINISHED_JOBS_MAX);
        let oldest = self.finished.iter().take(excess.min(TRANSACTIONS_MAX));
        for (_, job) in oldest.cloned().collect::<Vec<_>>() {
            self.wake(family_of(&job));
        }
    }

    /// Wakes the parked tasks that a pending request may preempt or wait for, if there is
    /// contention.
    fn wake_contenders(&mut self, now_ms: u64) {
        let view = &self.view;
        let jobs = || view.jobs.values().flat_map(|stored| specs(&stored.record));
        let pending_reservations = (view.reservation_requests.iter())
            .filter(|(id, _)| !view.reservations.contains_key(*id))
            .map(|(_, ask)| (ask.record.priority, &ask.record.queue));
        // A queue reclaims its guaranteed share from tasks of any priority.
        let max_victim_priority = |(priority, queue): (u8, &String)| {
            let is_guaranteed = view.queues.get(queue).is_some_and(|share| share.min > 0);
            if is_guaranteed { Some(u8::MAX) } else { priority.checked_sub(PRIORITY_GAP) }
        };
        let requests = jobs().map(|job| (job.priority, &job.queue)).chain(pending_reservations);
        let victim_priority = requests.filter_map(max_victim_priority).max();
        let mut ranges = vec![Trigger::TimeLimit..=Trigger::TimeLimit];
        ranges.extend(
            victim_priority.map(|priority| Trigger::Priority(0)..=Trigger::Priority(priority)),
        );
        if jobs().any(|job| job.preferences.strategy == Strategy::Fast) {
            ranges.push(Trigger::Batch..=Trigger::Batch);
        }
        ranges.retain(|range| self.triggers.range(range.clone()).next().is_some());
        if !ranges.is_empty() && is_contended(view, now_ms) {
            for range in ranges {
                self.fire_range(range);
            }
        }
    }

    /// Parks the settled families for which the round has no transaction.
    fn park_settled(&mut self, transactions: &[Transaction], now_ms: u64) {
        let mut busy = unsettled_families(&self.view);
        // Each transaction about a job is conditional on one of its keys.
        let conditions = transactions.iter().flat_map(|txn| &txn.conditions);
        let compared =
            conditions.map(|(Condition::Created(key, _) | Condition::Modified(key, _))| key);
        for key in compared.chain(&self.view.refused_keys) {
            let key = keys::parse(key.as_bytes());
            busy.extend(key.as_ref().and_then(job_of).map(|job| family_of(job).to_owned()));
        }
        let is_settled = |job: &str| !busy.contains(family_of(job));
        let mut families: BTreeMap<String, JobSnapshot> = BTreeMap::new();
        let view = &mut self.view;
        for (job, stored) in view.jobs.extract_if(.., |job, _| is_settled(job)) {
            families.entry(family_of(&job).to_owned()).or_default().jobs.insert(job, stored);
        }
        for (key, stored) in view.tasks.extract_if(.., |key, _| is_settled(&key.0)) {
            families.entry(family_of(&key.0).to_owned()).or_default().tasks.insert(key, stored);
        }
        for (key, stored) in view.grants.extract_if(.., |key, _| is_settled(&key.1)) {
            let records = families.entry(family_of(&key.1).to_owned()).or_default();
            for name in &stored.record.extras.volumes {
                records.volumes.extend(view.volumes.remove_entry(&(name.clone(), key.2)));
            }
            records.grants.insert(key, stored);
        }
        for (name, records) in families {
            self.park(name, records, now_ms);
        }
    }

    fn park(&mut self, name: String, records: JobSnapshot, now_ms: u64) {
        let triggers = triggers_of(&records, now_ms);
        for trigger in &triggers {
            self.triggers.entry(trigger.clone()).or_default().insert(name.clone());
        }
        let running = records.running_tasks();
        let usage = Arc::make_mut(&mut self.view.settled_usage);
        running.iter().for_each(|task| usage.add(task));
        let ended = records.jobs.iter().filter(|(_, stored)| records.has_ended(&stored.record));
        let finished: Vec<(i64, String)> =
            ended.map(|(job, stored)| (stored.written(), job.clone())).collect();
        self.finished.extend(finished.iter().cloned());
        self.view.settled_finished = self.finished.len();
        self.parked.insert(name, Family { records, running, finished, triggers });
    }
}

/// Returns whether this round's plan may depend on other jobs' individual tasks, rather than only
/// on the sums of their resources.
fn is_contended(view: &JobSnapshot, now_ms: u64) -> bool {
    // Before a stop-first instance stops, a separate plan checks that there is capacity for its
    // replacement.
    let has_stop_first_replacement = view.grants.iter().any(|((node, job, _), grant)| {
        view.jobs.get(job).map(|stored| &stored.record).is_some_and(|record| {
            (grant.record.version != record.rollout.version || view.drains.contains_key(node))
                && view.stops_first(record)
        })
    });
    if has_stop_first_replacement {
        return true;
    }
    let Some(state) = state_if_pending(view, now_ms) else { return false };
    let has_own_plan = state.pending.iter().any(|request| {
        request.preferences.strategy == Strategy::Fast
            || returns_to_volumes(&view.jobs, &view.volumes, request)
    });
    has_own_plan || plan(&state, PLACEMENTS_MAX).blocked > 0
}

/// Returns the families whose next step may depend on the time or on other jobs.
fn unsettled_families(view: &JobSnapshot) -> BTreeSet<String> {
    let jobs = view.jobs.iter().filter(|(_, stored)| {
        let record = &stored.record;
        !record.stopped
            && (record.rollout.in_progress
                || record.rollout.release.is_some()
                || (0..record.job.count).any(|number| view.is_pending(record, number)))
    });
    let grants = view.grants.iter().filter(|((node, job, task), grant)| {
        let is_current = view.jobs.get(job).is_some_and(|stored| {
            *task < stored.record.job.count && grant.record.version == stored.record.rollout.version
        });
        let is_leaving = grant.record.stop_reason.is_some()
            || grant.record.should_move
            || grant.record.should_restart;
        !is_current || is_leaving || view.drains.contains_key(node)
    });
    let names = jobs.map(|(job, _)| job).chain(grants.map(|((_, job, _), _)| job));
    names.map(|job| family_of(job).to_owned()).collect()
}

/// Returns the triggers that wake a settled family, besides a change to its own keys.
fn triggers_of(records: &JobSnapshot, now_ms: u64) -> BTreeSet<Trigger> {
    let mut triggers: BTreeSet<Trigger> =
        volume_names(records).cloned().map(Trigger::Volume).collect();
    triggers.extend(sibling_triggers(records));
    for record in records.jobs.values().map(|stored| &stored.record).filter(|r| !r.stopped) {
        let next_run_ms = record.job.schedule.as_ref().and(record.schedule.next_ms);
        triggers.extend(next_run_ms.map(Trigger::Time));
        triggers.extend(record.job.every_node.then_some(Trigger::Nodes));
        if record.job.scaling.is_some() {
            // Aligned, so that all services share a round.
            let due_ms = (now_ms + 1).next_multiple_of(EVALUATION_INTERVAL_MS);
            triggers.extend([Trigger::Load, Trigger::Time(due_ms)]);
        }
    }
    for ((node, job, _), grant) in &records.grants {
        triggers.extend([Trigger::Drain(node.clone()), Trigger::Priority(grant.record.priority)]);
        triggers.extend(grant.record.ends_ms.map(|_| Trigger::TimeLimit));
        let is_batch = records.jobs.get(job).is_some_and(|stored| !stored.record.job.is_service);
        triggers.extend(is_batch.then_some(Trigger::Batch));

        let extras = &grant.record.extras;
        if !extras.volumes.is_empty() {
            triggers.extend(extras.ports.iter().map(|port| Trigger::Port(node.clone(), *port)));
        }
    }
    let tasks = records.tasks.values().map(|stored| &stored.record);
    let unfinished = tasks.filter(|task| !matches!(task.state, TaskState::Ended { .. }));
    let lost = unfinished.flat_map(|task| &task.attempts).filter(|run| run.end == RunEnd::NodeLost);
    triggers.extend(lost.filter(|run| !run.stalled).map(|run| Trigger::Offer(run.node.clone())));
    triggers
}
