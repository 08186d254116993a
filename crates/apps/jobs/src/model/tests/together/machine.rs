//! A model of a machine: its disk, its processes, and the agent that runs and reports them.

use super::application::{SHOP, is_broken};
use super::copies::StandbyCopy;
use super::points::PointPart;
use super::remedies::Symptom;
use super::store::Store;
use crate::model::run_outcome::{RestartPolicy, RunInfo, RunOutcome, task_record};
use crate::model::scheduling::shutdown::stop_reason;
use crate::model::spec::features::LEVEL_ATTRIBUTE;
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::state::runs::{grants_of, rebind, run_name};
use crate::{
    JobSnapshot, NodeOffer, NodeRecord, NodeState, RunEnd, StopReason, TaskRecord, TaskState,
    VolumeId, VolumeRecord, VolumeSize,
};
use std::collections::{BTreeMap, BTreeSet};
use synod_client::{Change, Condition};
use synod_jobs_placement::{Allocation, IMAGES_ATTRIBUTE, ISOLATION_ATTRIBUTE};

pub const SESSION_TTL_MS: u64 = 6_000;
const DISK_BYTES: u64 = 100 << 30;

/// The contents of a directory: the times of the writes that it has, in order.
pub type Data = Vec<u64>;
/// A grant's token, job and task. The grants of one transaction share a token.
pub type RunId = (i64, String, u32);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Health {
    #[default]
    Up,
    /// The agent is cut off or stopped, and clients still reach the processes.
    Cut,
    Frozen,
    Dead,
}

/// How a new agent takes over the runs of the one before.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Takeover {
    InTime,
    /// The old session expires after the new agent has read its grants.
    TooLate,
    /// A bug: it keeps all processes, without their grants.
    Blind,
}

#[derive(Clone)]
pub struct Process {
    pub job: String,
    pub task: u32,
    pub directories: Vec<VolumeId>,
    pub allocation: Allocation,
    /// The end of its lease, if it has a fence.
    pub lease_ms: Option<u64>,
    /// The start of a successful read of its grant, whose answer is on its way.
    pub renewal_ms: Option<u64>,
    pub is_serving: bool,
    /// Whether it turns visitors away, because its application is closed.
    pub is_closed: bool,
    pub symptom: Option<Symptom>,
    /// How it has ended, until the agent reports that.
    pub outcome: Option<RunOutcome>,
    /// Whether it gets no clients until a dump is loaded.
    awaits_load: bool,
    is_broken: bool,
    since_ms: u64,
    version: u64,
}

#[derive(Clone, Default)]
pub struct Machine {
    pub name: String,
    pub health: Health,
    pub session: Option<i64>,
    pub processes: BTreeMap<RunId, Process>,
    pub disk: BTreeMap<VolumeId, Data>,
    pub copies: BTreeMap<u64, StandbyCopy>,
    pub points: BTreeMap<u64, PointPart>,
    pub offer: NodeOffer,
    pub is_full: bool,
    /// Whether a process without a fence goes on after it has lost its grant.
    pub is_slow_to_stop: bool,
    /// Whether its agent renews the session, and does nothing else.
    pub is_lagging: bool,
    /// Whether its offer may be out of date although no key has changed.
    pub has_news: bool,
    pub heard_ms: u64,
    seen_changes: u64,
}

pub fn ended(end: RunEnd) -> RunOutcome {
    RunOutcome::Ended { end, stderr: String::new() }
}

fn is_closed(view: &JobSnapshot, job: &str) -> bool {
    let target = view.record(job).and_then(|live| view.targets.get(live.job.application_name()));
    target.is_some_and(|target| target.record.is_closed)
}

fn is_unloaded(view: &JobSnapshot, directories: &[VolumeId]) -> bool {
    view.pending_loads.keys().any(|key| directories.iter().any(|id| id.key() == *key))
}

impl Machine {
    pub fn new(name: &str) -> Machine {
        let level = synod_base::Version::CURRENT.to_string();
        let attributes =
            [IMAGES_ATTRIBUTE, ISOLATION_ATTRIBUTE, (LEVEL_ATTRIBUTE, &level), ("node", name)];
        let offer = NodeOffer {
            machine: name.into(),
            cores_milli: 4_000,
            memory: 4 << 30,
            ports: (1_000, 1_100),
            attributes: attributes.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            ..NodeOffer::default()
        };
        Machine { name: name.into(), offer, has_news: true, ..Machine::default() }
    }

    pub fn is_up(&self) -> bool {
        self.health == Health::Up
    }

    pub fn strike(&mut self, health: Health) {
        self.health = health;
        self.processes.retain(|_, _| health != Health::Dead);
    }

    pub fn shut_down(&mut self, store: &mut Store, now_ms: u64) {
        for run in &Vec::from_iter(self.processes.keys().cloned()) {
            self.end(store, run, ended(RunEnd::Stopped), Some(stop_reason()), now_ms);
        }

        if let Some(session) = self.session.take() {
            let mut record = NodeRecord::new(&self.offer, session, now_ms);
            record.state = NodeState::Stopped;
            store.put(keys::node(&self.name), encode(&record), 0);
            store.end_session(session);
        }
        self.strike(Health::Dead);
    }

    /// Starts an agent with a new session, to which it binds the grants of the processes that it finds.
    pub fn restart_agent(&mut self, store: &mut Store, now_ms: u64, takeover: Takeover) {
        self.strike(Health::Up);
        self.heard_ms = now_ms;
        let Some(old) = self.session else { return };

        let session = *self.session.insert(store.new_id());
        self.announce(store, session, now_ms);

        let runs = self.processes.keys().map(|(token, job, task)| run_name(job, *task, *token));
        let runs = BTreeSet::from_iter(runs);
        let found = grants_of(&store.keys.entries, &self.name, &runs);
        let writes = Vec::from_iter(found.map(|(_, key, grant)| rebind(key, grant, session)));

        if takeover != Takeover::InTime {
            store.end_session(old);
        }
        for (condition, change) in writes {
            store.write(&[condition], vec![change]);
        }
        store.end_session(old);

        self.is_slow_to_stop |= takeover == Takeover::Blind;
        self.run_agent(store, now_ms);
    }

    pub fn run_agent(&mut self, store: &mut Store, now_ms: u64) {
        if !self.is_up() {
            let has_expired = now_ms >= self.heard_ms + SESSION_TTL_MS;
            if let Some(session) = self.session.take_if(|_| has_expired) {
                store.end_session(session);
            }
            return;
        }
        self.heard_ms = now_ms;
        if self.is_lagging {
            return;
        }

        let own = store.view.grants.iter().filter(|((node, ..), _)| *node == self.name);
        let grants = Vec::from_iter(own.map(|((_, job, task), grant)| {
            ((grant.created, job.clone(), *task), grant.record.stop_reason.clone())
        }));
        let is_granted = |run: &RunId| grants.iter().any(|(granted, ..)| granted == run);
        self.processes.retain(|run, process| {
            is_granted(run) || self.is_slow_to_stop && process.lease_ms.is_none()
        });
        let strays = self.processes.keys().filter(|run| !is_granted(run)).count();
        self.offer.unfenced_strays = Some(strays);

        for (ref run, stop_reason) in grants {
            match self.processes.get_mut(run) {
                None => self.start(store, run, now_ms),
                Some(process)
                    if process.is_broken || process.outcome.is_some() || stop_reason.is_some() =>
                {
                    let outcome = process.outcome.take();
                    let outcome = outcome.unwrap_or_else(|| ended(RunEnd::Exited { code: 1 }));
                    self.end(store, run, outcome, stop_reason, now_ms);
                }
                Some(process) => {
                    let view = &store.view;
                    process.renewal_ms = Some(now_ms);
                    process.is_closed = process.is_closed && is_closed(view, &process.job);
                    process.awaits_load =
                        process.awaits_load && is_unloaded(view, &process.directories);

                    if !process.awaits_load && !std::mem::replace(&mut process.is_serving, true) {
                        self.report_running(store, run, Some(now_ms));
                    }
                }
            }
        }

        if std::mem::take(&mut self.has_news) || self.seen_changes != store.changes {
            self.publish(store, now_ms);
            self.seen_changes = store.changes;
        }
    }

    fn start(&mut self, store: &mut Store, run: &RunId, now_ms: u64) {
        let (_, job, task) = run.clone();
        let view = &store.view;
        let grant = &view.grants[&(self.name.clone(), job.clone(), task)].record;
        let (version, spec) = view.jobs[&job].record.runnable().expect("a placed task has a spec");
        let directory = |key| VolumeId::new(&key, &view.volumes[&key].record);
        let directories = Vec::from_iter(spec.mounted_keys(task).map(directory));

        let stop_reason = grant.stop_reason.clone();
        let is_outdated = grant.version != version;
        let mut locked = self.processes.values().flat_map(|process| &process.directories);
        if stop_reason.is_none() && locked.any(|id| directories.contains(id)) {
            return;
        }

        let process = Process {
            is_closed: is_closed(view, &job),
            job,
            task,
            directories: directories.clone(),
            allocation: grant.extras.to_allocation(grant.cores_milli, grant.memory),
            lease_ms: spec.has_failover().then_some(0),
            renewal_ms: None,
            is_serving: false,
            symptom: None,
            outcome: None,
            awaits_load: is_unloaded(view, &directories),
            is_broken: is_broken(spec),
            since_ms: now_ms,
            version: grant.version,
        };
        self.processes.insert(run.clone(), process);
        if is_outdated || stop_reason.is_some() {
            return self.end(store, run, ended(RunEnd::NodeLost), stop_reason, now_ms);
        }

        for id in directories {
            let record = &store.view.volumes[&id.key()].record;
            if !record.initialized {
                let record = VolumeRecord { initialized: true, ..record.clone() };
                store.put(keys::volume(&id.name, id.instance), encode(&record), 0);
                self.disk.insert(id, Data::new());
            } else if !self.disk.contains_key(&id) {
                let end = RunEnd::NotStarted { error: "its data is missing".into() };
                return self.end(store, run, ended(end), None, now_ms);
            }
        }
        self.report_running(store, run, None);
    }

    fn report_running(&self, store: &mut Store, run: &RunId, healthy_ms: Option<u64>) {
        let Process { ref job, task, since_ms, awaits_load, .. } = self.processes[run];
        let node = self.name.clone();
        let state = TaskState::Running { node, address: String::new(), token: run.0, since_ms };

        let record = TaskRecord::transition(store.view.task(job, task), state);
        let record = TaskRecord { healthy_ms, accepts_load: awaits_load, ..record };
        store.put(keys::task(job, task), encode(&record), 0);
    }

    fn end(
        &mut self,
        store: &mut Store,
        run: &RunId,
        outcome: RunOutcome,
        stop_reason: Option<StopReason>,
        at_ms: u64,
    ) {
        let Process { job, task, since_ms, version, .. } = self.processes.remove(run).unwrap();
        let node = self.name.clone();
        let info = RunInfo { node, address: String::new(), token: run.0, since_ms, at_ms, version };
        let policy = RestartPolicy::of(&store.view.jobs[&job].record.job, task);
        let (_, record) =
            task_record(outcome, stop_reason, store.view.task(&job, task), policy, info);

        let grant = keys::grant(&self.name, &job, task);
        let changes = vec![
            Change::Delete(grant.clone()),
            Change::Put(keys::task(&job, task), encode(&record), 0),
        ];
        store.write(&[Condition::Created(grant, run.0)], changes);
    }

    fn scan_disk(&mut self, view: &JobSnapshot) {
        let own = view.volumes.iter().filter(|(_, stored)| stored.record.node == self.name);
        let created = own.filter(|(_, stored)| stored.record.initialized);
        let ids = created.map(|(key, stored)| VolumeId::new(key, &stored.record));
        let (present, missing): (Vec<_>, Vec<_>) = ids.partition(|id| self.disk.contains_key(id));

        let orphans = self.disk.keys().filter(|id| !present.contains(id));
        let size = |volume| VolumeSize { volume, application: SHOP.into(), bytes: 1 };
        self.offer.orphaned_volumes = orphans.cloned().collect();
        self.offer.missing_volumes = Some(missing);
        self.offer.volume_sizes = present.into_iter().map(size).collect();
        self.offer.standbys = self.copies.values().map(|copy| copy.report.clone()).collect();
        self.offer.restore_points = self.points.values().map(|part| part.report.clone()).collect();
        self.offer.disk_space = Some((if self.is_full { 0 } else { DISK_BYTES }, DISK_BYTES));
        self.offer.set_state(if self.is_full { NodeState::Full } else { NodeState::Ready });
    }

    pub fn publish(&mut self, store: &mut Store, now_ms: u64) {
        self.scan_disk(&store.view);
        let stored = store.view.offers.get(&self.name).map(|stored| &stored.record);
        if stored == Some(&self.offer) {
            return;
        }

        let has_new_state = stored.is_none_or(|stored| stored.state() != self.offer.state());
        let session = *self.session.get_or_insert_with(|| store.new_id());
        match has_new_state {
            true => self.announce(store, session, now_ms),
            false => store.put(keys::offer(&self.name), encode(&self.offer), session),
        }
    }

    /// Writes the offer, and the node's record.
    fn announce(&self, store: &mut Store, session: i64, now_ms: u64) {
        let record = NodeRecord::new(&self.offer, session, now_ms);
        store.put(keys::offer(&self.name), encode(&self.offer), session);
        store.put(keys::node(&self.name), encode(&record), 0);
    }
}
