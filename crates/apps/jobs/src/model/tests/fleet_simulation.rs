//! Simulates a large fleet under the real scheduler: a partition cuts off 30 % of the workers, a zone
//! is lost, and all voters restart. Checks that no instance on a healthy, reachable worker is lost.
//!
//! Sessions and workers are simulated. A worker that boots too many instances at once stops
//! renewing its session, which is how failures cascade.

use crate::model::scheduling::incremental::Scheduler;
use crate::model::scheduling::node_upkeep::node_upkeep;
use crate::model::state::keys::{self, Key};
use crate::model::state::node_state::RecordChange;
use crate::model::state::records::{decode, encode};
use crate::model::tests::fake_keyspace::FakeKeyspace;
use crate::{
    Entries, Grant, Job, JobEvent, JobRecord, JobSnapshot, NodeOffer, NodeRecord, NodeState,
    TaskRecord, TaskState,
};
use std::collections::BTreeMap;
use synod_base::Rng;
use synod_jobs_placement::{Affinity, Constraint, Operator};

const TICK_MS: u64 = 500;
const SESSION_TTL_MS: u64 = 6_000;
const RENEWAL_TICKS: u64 = 4;
const RECOVERY_MS: u64 = 60_000;
/// The time an instance takes to become healthy.
const BOOT_MS: u64 = 8_000;
/// A worker that boots more instances than this is too busy to renew its session.
const BOOTING_MAX: usize = 8;
const ZONES: usize = 3;
/// The instances of each service. There are as many services as workers.
const INSTANCES: usize = 10;

/// A bug injected to prove that the check can fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    /// Services prefer the same few workers, and the scheduler does not notice a mass loss.
    PacksAndHurries,
    /// Sessions keep expiring while the voters are down.
    SessionsExpireWithoutQuorum,
    /// A new scheduler reads only some of the grants.
    ReloadMissesGrants,
}

#[derive(Default)]
struct Worker {
    is_cut_off: bool,
    session: Option<i64>,
    renewed_ms: u64,
    recovering_until_ms: Option<u64>,
    /// The instances that must not be lost, by service and number.
    instances: BTreeMap<(String, u32), i64>,
    /// The instances that are still booting, each with the time it becomes healthy.
    booting: Vec<(String, u32, u64)>,
}

#[derive(Default)]
struct Fleet {
    bug: Option<Bug>,
    keys: FakeKeyspace,
    scheduler: Scheduler,
    /// The offers and node records, as the cluster's leader sees them.
    nodes: JobSnapshot,
    workers: Vec<Worker>,
    now_ms: u64,
    due_ms: Option<u64>,
    last_session: i64,
    is_quorum_lost: bool,
    /// Set once the faults begin. Until then, instances are healthy at once.
    boots_slowly: bool,
    placed: usize,
    delayed: usize,
}

fn worker_name(index: usize) -> String {
    format!("w{index:04}")
}

fn worker_index(name: &str) -> usize {
    name[1..].parse().expect("a worker's name has its index")
}

impl Fleet {
    fn publish_offer(&mut self, index: usize) {
        let name = worker_name(index);
        let worker = &self.workers[index];
        let attributes = [
            ("zone", (index % ZONES).to_string()),
            ("rack", (index / 30).to_string()),
            ("group", (index / INSTANCES).to_string()),
        ];
        let mut offer = NodeOffer {
            machine: name.clone(),
            cores_milli: 64_000,
            memory: 256 << 30,
            attributes: attributes.map(|(name, value)| (name.to_owned(), value)).into(),
            ..NodeOffer::default()
        };
        if worker.recovering_until_ms.is_some() {
            offer.set_state(NodeState::Recovering);
        }
        let session = worker.session.expect("a worker offers with a session");
        self.keys.put(keys::offer(&name), encode(&offer), session);
        self.keys.put(keys::node(&name), encode(&NodeRecord::new(&offer, session, self.now_ms)), 0);
    }

    fn deploy(&mut self, service: usize) {
        let mut job = Job {
            name: format!("s{service}"),
            count: INSTANCES as u32,
            cores_milli: 100,
            memory: 64 << 20,
            is_service: true,
            ..Job::default()
        };
        if self.bug == Some(Bug::PacksAndHurries) {
            let prefer = |group: i32| {
                let attribute = "group".to_owned();
                let value = group.to_string();
                Affinity {
                    to: Constraint { attribute, operator: Operator::Is, value },
                    weight: 9 - group,
                }
            };
            job.preferences.affinities = (0..9).map(prefer).collect();
        }
        let record = JobRecord::from_submission(&job, None, self.now_ms);
        self.keys.put(keys::job(&job.name), encode(&record), 0);
    }

    /// Expires, renews or opens a worker's session, and reports its instances' health.
    fn step_worker(&mut self, index: usize) {
        let now_ms = self.now_ms;
        let worker = &mut self.workers[index];
        let is_expired = now_ms >= worker.renewed_ms + SESSION_TTL_MS;
        if let Some(session) = worker.session.take_if(|_| is_expired) {
            worker.recovering_until_ms = Some(u64::MAX);
            self.keys.end_session(session);
        }
        if worker.is_cut_off {
            return;
        }
        let healthy: Vec<_> = worker.booting.extract_if(.., |boot| boot.2 <= now_ms).collect();
        for (job, task, _) in healthy {
            let token = worker.instances[&(job.clone(), task)];
            let node = worker_name(index);
            let address = String::new();
            let state = TaskState::Running { node, address, token, since_ms: now_ms };
            let record =
                TaskRecord { healthy_ms: Some(now_ms), ..TaskRecord::transition(None, state) };
            self.keys.put(keys::task(&job, task), encode(&record), 0);
        }
        let is_renewal_due = (now_ms / TICK_MS + index as u64).is_multiple_of(RENEWAL_TICKS);
        if !is_renewal_due || worker.booting.len() > BOOTING_MAX {
            return;
        }
        worker.renewed_ms = now_ms;
        if worker.session.is_none() {
            self.last_session += 1;
            worker.session = Some(self.last_session);
            worker.recovering_until_ms = worker.recovering_until_ms.map(|_| now_ms + RECOVERY_MS);
        } else if worker.recovering_until_ms.take_if(|until_ms| *until_ms <= now_ms).is_none() {
            return;
        }
        self.publish_offer(index);
    }

    /// Hands the changed keys to the scheduler and the workers. Returns whether there were any.
    fn deliver_changes(&mut self) -> Result<bool, String> {
        let changed = std::mem::take(&mut self.keys.changed);
        for key in &changed {
            let entry = self.keys.entries.get(key);
            match keys::parse(key) {
                Some(Key::Node(_)) if self.bug == Some(Bug::PacksAndHurries) => continue,
                Some(key @ (Key::Offer(_) | Key::Node(_))) => self.nodes.apply(key, entry),
                Some(Key::Grant(node, job, task)) => {
                    let worker = &mut self.workers[worker_index(&node)];
                    let grant = entry.and_then(|entry| decode::<Grant>(&entry.value));
                    let is_wanted = grant.is_some_and(|grant| grant.stop_reason.is_none());
                    let instance = (job.clone(), task);
                    if !is_wanted && worker.instances.contains_key(&instance) {
                        return Err(format!(
                            "{job}/{task} lost its resource grant on healthy node {node}"
                        ));
                    }
                    if let Some(entry) = entry.filter(|_| !worker.is_cut_off) {
                        worker.instances.insert(instance, entry.created);
                        let boot_ms = if self.boots_slowly { BOOT_MS } else { 0 };
                        worker.booting.push((job, task, self.now_ms + boot_ms));
                    }
                }
                _ => {}
            }
            self.scheduler.apply(key, entry);
        }
        Ok(!changed.is_empty())
    }

    /// Runs rounds as the scheduler's loop does: after a change, and when its timer is due.
    fn step_scheduler(&mut self) -> Result<(), String> {
        let now_ms = self.now_ms;
        while self.deliver_changes()? || self.due_ms.is_some_and(|due_ms| due_ms <= now_ms) {
            let round = self.scheduler.round(now_ms);
            self.due_ms = round.timer_ms.map(|ms| now_ms + ms);
            for txn in round.transactions {
                if self.keys.write(&txn.conditions, txn.changes) {
                    txn.events.into_iter().try_for_each(|event| self.observe(event))?;
                }
            }
        }
        Ok(())
    }

    fn observe(&mut self, event: JobEvent) -> Result<(), String> {
        self.placed += usize::from(matches!(event, JobEvent::Placed { .. }));
        self.delayed += usize::from(matches!(event, JobEvent::Delayed { .. }));
        if let JobEvent::Lost { job, task, node, .. } = event
            && self.workers[worker_index(&node)].instances.contains_key(&(job.clone(), task))
        {
            return Err(format!("{job}/{task} was declared lost on healthy node {node}"));
        }
        Ok(())
    }

    fn run_for(&mut self, duration_ms: u64) -> Result<(), String> {
        for _ in 0..duration_ms / TICK_MS {
            self.now_ms += TICK_MS;
            if self.is_quorum_lost {
                continue;
            }
            (0..self.workers.len()).for_each(|index| self.step_worker(index));
            self.step_scheduler()?;
            if self.now_ms.is_multiple_of(5_000) {
                for (node, _, change) in node_upkeep(&self.nodes, self.now_ms, 0).changes {
                    if let RecordChange::MarkLost(record) = change {
                        self.keys.put(keys::node(&node), encode(&record), 0);
                    }
                }
            }
        }
        Ok(())
    }

    /// Runs until all instances are healthy on reachable workers.
    fn settle(&mut self) -> Result<(), String> {
        for _ in 0..600 {
            self.run_for(TICK_MS)?;
            let healthy = self.workers.iter().map(|w| w.instances.len() - w.booting.len());
            if healthy.sum::<usize>() == self.workers.len() * INSTANCES {
                return Ok(());
            }
        }
        Err("some instances were never replaced".into())
    }

    /// Cuts workers off, and checks that their instances are replaced slowly.
    fn cut_off(&mut self, chosen: impl Fn(usize) -> bool) -> Result<(), String> {
        let mut lost = 0;
        for (_, worker) in self.workers.iter_mut().enumerate().filter(|(index, _)| chosen(*index)) {
            lost += std::mem::take(&mut worker.instances).len();
            (worker.is_cut_off, worker.booting) = (true, Vec::new());
        }
        (self.placed, self.delayed) = (0, 0);
        self.run_for(SESSION_TTL_MS + 4_000)?;
        let placed = self.placed;
        let delayed = self.delayed;
        let is_paced = 0 < placed && placed < lost / 2 && delayed > lost / 2;
        if !is_paced && self.bug.is_none() {
            return Err(format!(
                "{lost} lost instances were not replaced gradually: {placed} were placed at once \
                 and {delayed} were delayed"
            ));
        }
        Ok(())
    }

    fn restart_voters(&mut self) -> Result<(), String> {
        self.is_quorum_lost = true;
        self.run_for(20_000)?;
        self.is_quorum_lost = false;
        if self.bug != Some(Bug::SessionsExpireWithoutQuorum) {
            let now_ms = self.now_ms;
            self.workers.iter_mut().for_each(|worker| worker.renewed_ms = now_ms);
        }
        let mut entries: Entries = self.keys.entries.clone();
        if self.bug == Some(Bug::ReloadMissesGrants) {
            let first_ten = format!("{}w000", keys::GRANTS);
            entries.retain(|key, _| !key.starts_with(first_ten.as_bytes()));
        }
        (self.scheduler, self.due_ms) = (Scheduler::default(), Some(0));
        self.scheduler.load(&entries);
        Ok(())
    }

    /// Checks that no worker or zone has much more than its fair share of instances.
    fn check_spread(&self) -> Result<(), String> {
        let mut in_zone: BTreeMap<(&str, usize), usize> = BTreeMap::new();
        for (index, worker) in self.workers.iter().enumerate() {
            if worker.instances.len() > INSTANCES + INSTANCES / 2 {
                return Err(format!("worker {index} has {} instances", worker.instances.len()));
            }
            for (job, _) in worker.instances.keys() {
                *in_zone.entry((job.as_str(), index % ZONES)).or_default() += 1;
            }
        }
        match in_zone.into_iter().find(|(_, count)| *count > INSTANCES.div_ceil(ZONES)) {
            Some(((job, zone), count)) => {
                Err(format!("{job} has too many instances in zone {zone}: {count}"))
            }
            None => Ok(()),
        }
    }
}

fn simulate(workers: usize, seed: u64, bug: Option<Bug>) -> Result<(), String> {
    let mut fleet = Fleet { bug, ..Fleet::default() };
    fleet.workers.resize_with(workers, Worker::default);
    fleet.run_for(RENEWAL_TICKS * TICK_MS)?;
    for service in 0..workers {
        fleet.deploy(service);
        if service % 8 == 7 {
            fleet.run_for(TICK_MS)?;
        }
    }
    fleet.settle()?;
    if bug.is_none() {
        fleet.check_spread()?;
    }
    fleet.boots_slowly = true;

    // Cut off three of every ten workers, so that the loss is spread across the fleet.
    let rng = &mut Rng::new(seed);
    let offsets: Vec<usize> = (0..workers.div_ceil(10)).map(|_| rng.below(10) as usize).collect();
    fleet.cut_off(|index| (index + offsets[index / 10]) % 10 < 3)?;
    fleet.settle()?;
    fleet.workers.iter_mut().for_each(|worker| worker.is_cut_off = false);
    fleet.run_for(RECOVERY_MS + 10_000)?;

    // The voters restart while the zone's instances are still being replaced.
    fleet.cut_off(|index| index.is_multiple_of(ZONES))?;
    fleet.restart_voters()?;
    fleet.settle()?;
    fleet.run_for(3 * SESSION_TTL_MS)
}

#[test]
fn sixty_workers_lose_no_healthy_instance() {
    assert_eq!(simulate(60, 1, None), Ok(()));
}

#[test]
#[ignore = "takes minutes; `cargo xtask qualify planted` runs it"]
fn thousand_workers_lose_no_healthy_instance() {
    assert_eq!(simulate(1_000, 1, None), Ok(()));
}

#[test]
fn the_check_finds_planted_bugs() {
    for bug in [Bug::PacksAndHurries, Bug::SessionsExpireWithoutQuorum, Bug::ReloadMissesGrants] {
        let reason = simulate(40, 1, Some(bug)).expect_err("the bug loses an instance");
        assert!(reason.contains("on healthy node"), "{bug:?}: {reason}");
    }
}
