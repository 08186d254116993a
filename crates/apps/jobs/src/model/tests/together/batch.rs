//! Fills a cluster with tasks, reservations, a schedule and a database, and strikes at random. Agents and
//! programs hang, die and restart. The scheduler sees old keys, and its writes are delayed or dropped.

use super::machine::{Health, Machine, Process, SESSION_TTL_MS, Takeover, ended};
use super::world::World;
use super::{Checked, Rule, ensure};
use crate::model::run_outcome::RunOutcome;
use crate::model::scheduling::decide::{Transaction, prune_job};
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::tests::seed_count;
use crate::{
    ExtraResources, GpuRequest, Job, JobRecord, JobSnapshot, LicencePool, Overlap, Port, RunEnd,
    Schedule, TaskState, VolumeMount,
};
use std::collections::{BTreeMap, BTreeSet};
use synod_base::Rng;
use synod_client::{Change, Condition};
use synod_jobs_placement::{
    Allocation, Gpu, Requirements, ReservationRequest, Resources, WHOLE_GPU,
};

const TICKS: usize = 200;
/// Work that is bound to a session is killed this long after the last renewal.
const KILL_AFTER_MS: u64 = SESSION_TTL_MS - 3_000;
/// Each node, and its machine.
const NODES: [(&str, &str); 4] = [("n0", "m0"), ("n1", "m0"), ("n2", "m1"), ("n3", "m2")];
const PROGRAMS: usize = 3;
const CORES: u64 = 4_000;
const GPUS: u64 = 2;
const LICENCES: u64 = 2;
const JOBS_MAX: usize = 10;
const DATABASE: &str = "db";
const REPORT: &str = "report";
const INTERVAL_MS: u64 = 12_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    /// Placements from an old snapshot are accepted.
    StaleSnapshots,
    OutlivesSession,
    /// A program's reservation is freed as soon as a renewal is late.
    FreedTooEarly,
    /// A task that is killed because its agent has stalled never runs again.
    StallEndsTask,
    AdoptsBlindly,
    /// A run is submitted, and its schedule advanced, in separate transactions.
    SplitsScheduleWrite,
    /// The scheduler ignores the volumes of nodes that are down.
    ForgetsVolumes,
}

/// A program that holds resources without a job, once in each session.
#[derive(Default)]
struct Program {
    health: Health,
    session: Option<i64>,
    heard_ms: u64,
    /// The node, and what it uses there.
    usage: Option<(String, Allocation)>,
    is_done: bool,
}

/// What has happened, to show that the checks had something to look at.
#[derive(Default, Debug)]
struct Tally {
    usages: usize,
    adopted: usize,
    runs: usize,
    database_starts: usize,
}

struct Batch {
    world: World,
    rng: Rng,
    bug: Option<Bug>,
    programs: Vec<Program>,
    /// The scheduler's writes that are on their way.
    writes: Vec<Transaction>,
    old_view: JobSnapshot,
    first_run_ms: u64,
    /// How often each run of the schedule was submitted, by its key.
    submitted: BTreeMap<String, u32>,
    /// By instance of the database: its node, its ports, and the tokens of its runs.
    places: BTreeMap<u32, (String, Vec<u16>, BTreeSet<i64>)>,
    tally: Tally,
}

fn machine_of(node: &str) -> &'static str {
    NODES.iter().find(|(name, _)| *name == node).unwrap().1
}

fn reservation_id(session: i64) -> String {
    format!("{session:x}/1")
}

/// Returns the key of the run of the schedule that a transaction submits.
fn submitted_run(txn: &Transaction) -> Option<String> {
    let prefix = keys::job(&format!("{REPORT}."));
    txn.changes.iter().find_map(|change| match change {
        Change::Put(key, ..) if key.starts_with(&prefix) => Some(key.clone()),
        _ => None,
    })
}

fn small_job(name: &str) -> Job {
    Job {
        name: name.into(),
        command: vec!["run".into()],
        cores_milli: 500,
        memory: 1 << 20,
        reruns: 1_000,
        ..Job::default()
    }
}

fn ports(count: u64) -> Vec<Port> {
    (0..count).map(|_| Port { name: "peer".into(), number: None }).collect()
}

impl Batch {
    fn new(seed: u64, bug: Option<Bug>) -> Batch {
        let mut world = World { has_even_ticks: true, ..World::empty() };
        world.store.put(keys::licences("x"), encode(&LicencePool { count: LICENCES }), 0);

        for (node, host) in NODES {
            let gpu = |id: u64| Gpu { id: id.to_string(), model: "T4".into(), memory: 0 };
            let mut machine = Machine::new(node);
            machine.offer.machine = host.into();
            machine.offer.cores_milli = CORES;
            machine.offer.gpus = (0..GPUS).map(gpu).collect();
            machine.offer.ports = (1_000, 1_002);
            world.join(machine);
        }

        let mut batch = Batch {
            world,
            rng: Rng::new(seed),
            bug,
            programs: (0..PROGRAMS).map(|_| Program::default()).collect(),
            writes: Vec::new(),
            old_view: JobSnapshot::default(),
            first_run_ms: 0,
            submitted: BTreeMap::new(),
            places: BTreeMap::new(),
            tally: Tally::default(),
        };

        let every = format!("@every {}s", INTERVAL_MS / 1_000);
        let schedule = Schedule { overlap: Overlap::Allow, ..Schedule::new(&every) };
        batch.submit(&Job { schedule: Some(schedule), ..small_job(REPORT) });
        batch.first_run_ms = batch.next_run_ms();

        batch.submit(&Job {
            count: 2,
            priority: 100,
            is_service: true,
            volumes: vec![VolumeMount::new("data", "")],
            extras: ExtraResources { ports: ports(1), ..ExtraResources::default() },
            ..small_job(DATABASE)
        });
        batch
    }

    fn submit(&mut self, job: &Job) {
        let record = JobRecord::from_submission(job, None, self.world.now_ms);
        self.world.store.put(keys::job(&job.name), encode(&record), 0);
    }

    fn next_run_ms(&self) -> u64 {
        let record = &self.world.store.view.jobs[REPORT].record;
        record.schedule.next_ms.expect("a schedule has a next run")
    }

    fn submit_random(&mut self) {
        let rng = &mut self.rng;
        let milli = if rng.one_in(2) { WHOLE_GPU } else { 400 };
        let extras = ExtraResources {
            gpus: rng.one_in(2).then(|| GpuRequest { milli, ..GpuRequest::default() }),
            ports: ports(rng.below(2)),
            licences: (0..rng.below(2)).map(|_| ("x".to_owned(), 1)).collect(),
            ..ExtraResources::default()
        };

        let job = Job {
            count: 1 + rng.below(4) as u32,
            gang: rng.one_in(4),
            cores_milli: 500 + 500 * rng.below(4),
            priority: rng.below(100) as u8,
            extras,
            ..small_job(&format!("j{}", self.world.now_ms))
        };
        self.submit(&job);
    }

    /// Deletes the finished jobs, which keeps the scheduler's rounds cheap.
    fn prune_jobs(&mut self) {
        let view = &self.world.store.view;
        let finished = view.jobs.values().filter(|stored| view.has_ended(&stored.record));
        for txn in Vec::from_iter(finished.map(prune_job)) {
            self.world.store.write(&txn.conditions, txn.changes);
        }
    }

    fn strike_program(&mut self) {
        let program = &mut self.programs[self.rng.below(PROGRAMS as u64) as usize];
        match program.health {
            Health::Dead => {
                program.health = Health::Up;
                program.is_done = true;
            }
            _ if self.rng.one_in(3) => {
                program.health = Health::Dead;
                program.usage = None;
            }
            Health::Up => program.health = Health::Cut,
            _ => program.health = Health::Up,
        }
    }

    fn strike_machine(&mut self) {
        let World { machines, store, now_ms, .. } = &mut self.world;
        let machine = machines.get_mut(NODES[self.rng.below(4) as usize].0).unwrap();
        if machine.is_up() && !self.rng.one_in(3) {
            return machine.strike(if self.rng.one_in(3) { Health::Dead } else { Health::Cut });
        }

        let takeover = match self.bug {
            Some(Bug::AdoptsBlindly) => Takeover::Blind,
            _ if self.rng.one_in(3) => Takeover::TooLate,
            _ => Takeover::InTime,
        };
        let before = BTreeSet::from_iter(machine.processes.keys().cloned());
        machine.is_lagging = false;
        machine.restart_agent(store, *now_ms, takeover);
        self.tally.adopted += machine.processes.keys().filter(|run| before.contains(run)).count();
    }

    fn kill_after_ms(&self) -> u64 {
        if self.bug == Some(Bug::OutlivesSession) { 3 * SESSION_TTL_MS } else { KILL_AFTER_MS }
    }

    /// Lets agents recover or lag, lets processes exit, and kills the tasks of agents that have stalled.
    fn run_machines(&mut self) {
        let kill_after_ms = self.kill_after_ms();
        let stalled = match self.bug {
            Some(Bug::StallEndsTask) => ended(RunEnd::NotStarted { error: "late".into() }),
            _ => RunOutcome::Stalled { started: true },
        };

        for machine in self.world.machines.values_mut() {
            let is_overdue = self.world.now_ms >= machine.heard_ms + kill_after_ms;
            for process in machine.processes.values_mut().filter(|it| it.outcome.is_none()) {
                if is_overdue && process.job != DATABASE {
                    process.outcome = Some(stalled.clone());
                } else if self.rng.one_in(6) {
                    process.outcome = Some(ended(RunEnd::Exited { code: 0 }));
                }
            }

            if machine.health == Health::Cut && self.rng.one_in(6) {
                machine.strike(Health::Up);
            }
            machine.is_lagging = self.rng.one_in(4);
        }
    }

    fn run_programs(&mut self) {
        let kill_after_ms = self.kill_after_ms();
        let World { store, now_ms, .. } = &mut self.world;

        for program in &mut self.programs {
            let silent_ms = *now_ms - program.heard_ms;
            if program.health != Health::Up {
                program.usage.take_if(|_| silent_ms >= kill_after_ms);
                if let Some(session) = program.session.take_if(|_| silent_ms >= SESSION_TTL_MS) {
                    store.end_session(session);
                }
                if let Some(session) = program.session
                    && self.bug == Some(Bug::FreedTooEarly)
                {
                    let key = keys::reservation(&reservation_id(session));
                    store.write(&[], vec![Change::Delete(key)]);
                }
                continue;
            }

            if program.is_done || program.session.is_none() {
                if let Some(session) = program.session {
                    store.end_session(session);
                }
                *program = Program { session: Some(store.new_id()), ..Program::default() };
            }
            program.heard_ms = *now_ms;

            let session = program.session.unwrap();
            let id = reservation_id(session);
            match store.view.reservations.get(&id).map(|stored| &stored.record) {
                Some(_) if program.usage.is_some() && self.rng.one_in(8) => {
                    program.usage = None;
                    program.is_done = true;
                    let released = [keys::reservation_request(&id), keys::reservation(&id)];
                    store.write(&[], released.map(Change::Delete).into());
                }
                Some(held) => {
                    program.usage.get_or_insert((held.node.clone(), held.allocation.clone()));
                }
                None if !store.view.reservation_requests.contains_key(&id) => {
                    store.put(keys::reservation_request(&id), encode(&reservation()), session);
                }
                None => {}
            }
        }
    }

    /// Chooses what the scheduler sees in the next tick.
    fn choose_view(&mut self) {
        let current = &self.world.store.view;
        if self.rng.one_in(4) {
            self.old_view.clone_from(current);
        }

        let mut view = self.rng.one_in(3).then(|| self.old_view.clone());
        if self.bug == Some(Bug::ForgetsVolumes) {
            let JobSnapshot { volumes, offers, .. } = view.get_or_insert_with(|| current.clone());
            volumes.retain(|_, volume| offers.contains_key(&volume.record.node));
        }
        self.world.leader.stale_view = view;
    }

    fn send_writes(&mut self) {
        for mut txn in std::mem::take(&mut self.world.leader.in_flight) {
            if self.bug == Some(Bug::SplitsScheduleWrite) && submitted_run(&txn).is_some() {
                let conditions = txn.conditions.split_off(1);
                let changes = vec![txn.changes.remove(0)];
                self.writes.push(Transaction { events: Vec::new(), conditions, changes });
            }
            if self.bug == Some(Bug::StaleSnapshots) {
                txn.conditions.retain(
                    |it| !matches!(it, Condition::Modified(key, _) if key == keys::PLACEMENT_FENCE),
                );
            }
            self.writes.push(txn);
        }
    }

    /// Delivers most writes in a random order, drops some, and holds up the others.
    fn deliver_writes(&mut self) {
        let mut writes = std::mem::take(&mut self.writes);
        while !writes.is_empty() {
            let txn = writes.swap_remove(self.rng.below(writes.len() as u64) as usize);
            let run = submitted_run(&txn);
            match self.rng.below(10) {
                0 => {}
                1..4 => self.writes.push(txn),
                _ => {
                    let has_held = self.world.store.write(&txn.conditions, txn.changes);
                    if let Some(run) = run.filter(|_| has_held) {
                        *self.submitted.entry(run).or_default() += 1;
                    }
                }
            }
        }
    }

    fn step(&mut self) -> Checked {
        match self.rng.below(8) {
            0..5 if self.world.store.view.jobs.len() < JOBS_MAX => self.submit_random(),
            5 => self.strike_machine(),
            6 => self.strike_program(),
            _ => self.prune_jobs(),
        }

        self.run_machines();
        self.run_programs();
        self.deliver_writes();
        self.choose_view();
        self.world.tick()?;
        self.send_writes();

        self.check_runs()?;
        self.check_places()?;
        self.check_resources()
    }

    fn check_runs(&self) -> Checked {
        let view = &self.world.store.view;
        for at_ms in (self.first_run_ms..self.next_run_ms()).step_by(INTERVAL_MS as usize) {
            let run = view.jobs[REPORT].record.job.run_at(at_ms).name;
            let count = self.submitted.get(&keys::job(&run)).copied().unwrap_or(0);
            ensure(count == 1, Rule::EachRun, || format!("{run} was submitted {count} times"))?;
        }

        view.tasks.iter().try_for_each(|((job, task), stored)| match &stored.record.state {
            TaskState::Ended { end, .. } => ensure(end.is_success(), Rule::EachRun, || {
                format!("{job}/{task} has ended for good: {end}")
            }),
            _ => Ok(()),
        })
    }

    fn check_places(&mut self) -> Checked {
        for (node, machine) in &self.world.machines {
            let own = machine.processes.iter().filter(|(_, process)| process.job == DATABASE);
            for ((token, _, task), Process { allocation: Allocation { ports, .. }, .. }) in own {
                let first = || (node.clone(), ports.clone(), BTreeSet::new());
                let (home, own_ports, runs) = self.places.entry(*task).or_insert_with(first);
                runs.insert(*token);
                ensure(home == node && own_ports == ports, Rule::SamePlace, || {
                    format!(
                        "{DATABASE}/{task} has gone from {home} {own_ports:?} to {node} {ports:?}"
                    )
                })?;
            }
        }

        let machines = BTreeSet::from_iter(self.places.values().map(|place| machine_of(&place.0)));
        ensure(machines.len() == self.places.len(), Rule::SamePlace, || {
            format!("two instances of {DATABASE} share a machine")
        })
    }

    fn check_resources(&mut self) -> Checked {
        let check = |holds, what: String| ensure(holds, Rule::NoOveruse, || what);

        let mut usages = Vec::new();
        let mut tasks = BTreeSet::new();
        for (node, machine) in &self.world.machines {
            for ((token, job, task), process) in &machine.processes {
                // A service outlives its agent's session, until the agent is back and stops it.
                let grant = self.world.store.view.grants.get(&(node.clone(), job.clone(), *task));
                let is_stray = job == DATABASE && grant.is_none_or(|it| it.created != *token);
                if process.outcome.is_none() && !is_stray {
                    check(tasks.insert((job, task)), format!("{job}/{task} runs twice at once"))?;
                    usages.push((machine_of(node), &process.allocation));
                }
            }
        }
        let reserved = self.programs.iter().filter_map(|program| program.usage.as_ref());
        usages.extend(reserved.map(|(node, allocation)| (machine_of(node), allocation)));
        self.tally.usages += usages.len();

        // By resource: how much is in use, and how much there is.
        let mut totals: BTreeMap<String, (u64, u64)> = BTreeMap::new();
        let mut add = |name, amount, limit| totals.entry(name).or_insert((0, limit)).0 += amount;
        for (machine, allocation) in usages {
            add(format!("the cores of {machine}"), allocation.amounts.cores, CORES);
            add("the licences".into(), allocation.licences.values().sum(), LICENCES);
            for part in &allocation.gpus {
                add(format!("GPU {} of {machine}", part.id), part.milli.into(), WHOLE_GPU.into());
            }
            for port in &allocation.ports {
                add(format!("port {port} of {machine}"), 1, 1);
            }
        }
        totals.into_iter().try_for_each(|(name, (used, limit))| {
            check(used <= limit, format!("{name}: {used} of {limit} are in use"))
        })
    }
}

fn reservation() -> ReservationRequest {
    let requirements = Requirements {
        amounts: Resources { cores: 1_000, ..Resources::default() },
        gpus: Some(GpuRequest::default()),
        ports: vec![None],
        ..Requirements::default()
    };
    let queue = "default".into();
    ReservationRequest { requirements, queue, priority: 60, ..ReservationRequest::default() }
}

fn simulate(seed: u64, bug: Option<Bug>) -> Checked<Tally> {
    let mut batch = Batch::new(seed, bug);
    (0..TICKS).try_for_each(|_| batch.step())?;

    let database_starts = batch.places.values().map(|(.., runs)| runs.len()).sum();
    Ok(Tally { runs: batch.submitted.len(), database_starts, ..batch.tally })
}

#[test]
fn nothing_is_in_use_twice_and_each_run_starts_once() {
    let seeds = 0..seed_count(40);
    let check = |seed| simulate(seed, None).unwrap_or_else(|found| panic!("{seed}: {found:?}"));
    let tallies = Vec::from_iter(seeds.map(check));

    let sum = |part: fn(&Tally) -> usize| tallies.iter().map(part).sum::<usize>();
    assert!(sum(|it| it.usages) > 10_000 && sum(|it| it.adopted) > 3, "{tallies:?}");
    assert!(sum(|it| it.runs) > 150 && sum(|it| it.database_starts) > 50, "{tallies:?}");
}

#[test]
fn bugs_of_scheduler_and_agents_are_found() {
    for (bug, rule) in [
        (Bug::StaleSnapshots, Rule::NoOveruse),
        (Bug::OutlivesSession, Rule::NoOveruse),
        (Bug::FreedTooEarly, Rule::NoOveruse),
        (Bug::StallEndsTask, Rule::EachRun),
        (Bug::AdoptsBlindly, Rule::NoOveruse),
        (Bug::SplitsScheduleWrite, Rule::EachRun),
        (Bug::ForgetsVolumes, Rule::SamePlace),
    ] {
        let is_found = |seed: &u64| simulate(*seed, Some(bug)).is_err_and(|it| it.rule == rule);
        let seed = (0..40).find(is_found).unwrap_or_else(|| panic!("{bug:?} is not found"));
        println!("{bug:?}: seed {seed}");
    }
}
