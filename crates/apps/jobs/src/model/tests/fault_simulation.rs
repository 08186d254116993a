//! Seeded fault simulation of a whole cluster. Agents, programs and schedulers hang, die, get
//! partitioned and recover; agents restart and adopt tasks; transactions are delayed or dropped.
//!
//! Checks that no machine resource or licence is used twice, and that no task ends permanently
//! unless it exits. A second scenario adds a scheduled job and a service with volumes, and checks
//! that each run is submitted exactly once and that each instance stays with its data.

use crate::model::run_outcome::{RestartPolicy, RunInfo, RunOutcome, task_record};
use crate::model::scheduling::decide::decide;
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::state::runs::{grants_of, rebind, run_name};
use crate::model::tests::fake_keyspace::FakeKeyspace;
use crate::model::tests::seed_count;
use crate::{
    ExtraResources, GpuRequest, Grant, Job, JobRecord, JobSnapshot, LicencePool, NodeOffer,
    Overlap, Port, RunEnd, Schedule, Stored, TaskState, VolumeMount,
};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use synod_base::Rng;
use synod_client::{Change, Condition};
use synod_jobs_placement::{
    Allocation, Gpu, Requirements, ReservationRequest, Resources, WHOLE_GPU,
};

/// The session TTL.
const TTL: u64 = 12;
/// Work bound to a session is killed this long after the last renewal.
const KILL_AFTER: u64 = 10;
const CORES: u64 = 4_000;
const GPUS: u64 = 2;
const LICENCES: u64 = 2;
/// The machine of each node.
const MACHINES: [&str; 4] = ["m0", "m0", "m1", "m2"];
const PROGRAMS: usize = 3;
/// Maximum number of unfinished jobs.
const JOBS_MAX: usize = 10;
/// The length of a tick, and the interval of the scheduled job, ms.
const TICK_MS: u64 = 250;
const INTERVAL_MS: u64 = 2_000;

/// A bug injected to prove that the check can fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    /// Placements from a stale snapshot are accepted.
    StaleSnapshots,
    /// Work outlives its session.
    OutlivesSession,
    /// A program's reservation is freed as soon as a renewal is late.
    FreedTooEarly,
    /// A task killed because its node stalled is never rerun.
    StallEndsTask,
    /// A restarted agent adopts all tasks without checking their grants.
    AdoptsBlindly,
    /// A run is submitted, and its schedule advanced, in separate transactions.
    SplitsScheduleWrite,
    /// The scheduler ignores the volumes of nodes that are down.
    ForgetsVolumes,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Health {
    Healthy,
    /// The process is unresponsive, but its tasks keep running.
    Hung,
    /// The process has exited; its tasks keep running for the next agent to adopt.
    Exited,
    /// The process and all its tasks have exited.
    Dead,
}

/// A node's agent, or a program that holds resources without a job.
struct Process {
    health: Health,
    session: i64,
    /// The time of the last session renewal.
    renewed: u64,
    /// Resources in use, each with its kill deadline.
    usages: BTreeMap<String, (Usage, u64)>,
    /// The runs it has started.
    started: BTreeSet<String>,
    /// The outcomes of finished runs.
    finished: BTreeMap<String, RunOutcome>,
}

struct Usage {
    machine: &'static str,
    allocation: Allocation,
    /// The job and task number, if used by a task.
    task: Option<(String, u32)>,
}

struct World {
    keys: FakeKeyspace,
    now: u64,
    /// The last renewal time of each session.
    sessions: BTreeMap<i64, u64>,
    last_session: i64,
    /// The nodes' agents, then the programs.
    processes: Vec<Process>,
    /// In-flight transactions.
    writes: Vec<(Vec<Condition>, Vec<Change>)>,
    view: Rc<JobSnapshot>,
    /// A stale snapshot, as seen by lagging processes.
    stale: Rc<JobSnapshot>,
    bug: Option<Bug>,
    /// The number of resource uses checked.
    checked_usages: u64,
    /// The number of tasks adopted.
    adopted: u64,
    /// How often each run of the scheduled job was submitted, by its key.
    submitted: BTreeMap<String, u32>,
    /// The node and the ports of every start of each instance with a volume.
    starts: BTreeMap<u32, Vec<(usize, Vec<u16>)>>,
}

impl World {
    fn new(bug: Option<Bug>) -> World {
        let mut world = World {
            keys: FakeKeyspace::default(),
            now: 0,
            sessions: BTreeMap::new(),
            last_session: 100,
            processes: Vec::new(),
            writes: Vec::new(),
            view: Rc::default(),
            stale: Rc::default(),
            bug,
            checked_usages: 0,
            adopted: 0,
            submitted: BTreeMap::new(),
            starts: BTreeMap::new(),
        };
        let licences = LicencePool { count: LICENCES };
        world.keys.put(keys::licences("x"), encode(&licences), 0);
        for number in 0..MACHINES.len() + PROGRAMS {
            let process = world.start_process(number);
            world.processes.push(process);
        }
        world
    }

    /// Opens a session for a process and, for an agent, publishes its offer.
    fn start_process(&mut self, number: usize) -> Process {
        self.last_session += 1;
        let session = self.last_session;
        self.sessions.insert(session, self.now);
        if let Some(machine) = MACHINES.get(number) {
            let gpu = |id: u64| Gpu { id: id.to_string(), model: "T4".into(), memory: 0 };
            let name = number.to_string();
            let attributes = [("node", name.as_str())];
            let offer = NodeOffer {
                attributes: attributes.map(|(k, v)| (k.to_owned(), v.to_owned())).into(),
                machine: (*machine).into(),
                cores_milli: CORES,
                memory: 4 << 30,
                gpus: (0..GPUS).map(gpu).collect(),
                ports: (1_000, 1_002),
                ..NodeOffer::default()
            };
            self.keys.put(keys::offer(&name), encode(&offer), session);
        }
        Process {
            health: Health::Healthy,
            session,
            renewed: self.now,
            usages: BTreeMap::new(),
            started: BTreeSet::new(),
            finished: BTreeMap::new(),
        }
    }

    fn submit(&mut self, rng: &mut Rng) {
        let gpus = |rng: &mut Rng| GpuRequest {
            milli: if rng.below(2) == 0 { WHOLE_GPU } else { 400 },
            ..GpuRequest::default()
        };
        let extras = ExtraResources {
            gpus: (rng.below(2) == 0).then(|| gpus(rng)),
            ports: (0..rng.below(2)).map(|_| Port { name: "p".into(), number: None }).collect(),
            licences: (0..rng.below(2)).map(|_| ("x".to_owned(), 1)).collect(),
            ..ExtraResources::default()
        };
        let job = Job {
            name: format!("j{}", self.now),
            command: vec!["true".into()],
            count: 1 + rng.below(4) as u32,
            gang: rng.below(4) == 0,
            cores_milli: 500 + 500 * rng.below(4),
            memory: 1 << 28,
            priority: rng.below(100) as u8,
            reruns: 1_000,
            extras,
            ..Job::default()
        };
        let name = job.name.clone();
        let record = JobRecord { job, ..JobRecord::default() };
        self.keys.put(keys::job(&name), encode(&record), 0);
    }

    /// Submits a scheduled job, and a service with volumes.
    fn submit_application(&mut self) {
        let small_job = Job { cores_milli: 500, memory: 1 << 20, reruns: 1_000, ..Job::default() };
        let schedule = Schedule { overlap: Overlap::Allow, ..Schedule::new("@every 2s") };
        let report = Job { name: "report".into(), schedule: Some(schedule), ..small_job.clone() };
        let ports = vec![Port { name: "peer".into(), number: None }];
        let database = Job {
            name: "db".into(),
            count: 2,
            priority: 100,
            is_service: true,
            volumes: vec![VolumeMount::new("data", "")],
            extras: ExtraResources { ports, ..ExtraResources::default() },
            ..small_job
        };
        for job in [report, database] {
            self.keys.put(
                keys::job(&job.name),
                encode(&JobRecord::from_submission(&job, None, 0)),
                0,
            );
        }
    }

    /// Injects a fault into a random process, or recovers it.
    fn inject_fault(&mut self, rng: &mut Rng) {
        let number = rng.below(self.processes.len() as u64) as usize;
        let ended = if number < MACHINES.len() { Health::Exited } else { Health::Dead };
        let choices = [Health::Healthy, Health::Healthy, Health::Hung, Health::Dead, ended];
        let health = choices[rng.below(choices.len() as u64) as usize];
        let process = &mut self.processes[number];
        match (process.health, health) {
            // A fresh process with no memory of the old one.
            (Health::Dead, Health::Healthy) => self.processes[number] = self.start_process(number),
            (Health::Exited, Health::Healthy) => self.restart(number, rng),
            (Health::Dead, _) | (Health::Exited, Health::Hung) => {}
            (_, Health::Dead) => {
                process.health = health;
                process.usages.clear();
            }
            _ => process.health = health,
        }
    }

    /// Restarts an agent, which takes over the grants it read and stops the other tasks.
    fn restart(&mut self, node: usize, rng: &mut Rng) {
        let next = self.start_process(node);
        let Process { usages: uses, started, finished, session: earlier, .. } =
            std::mem::replace(&mut self.processes[node], next);
        let name = node.to_string();
        let session = self.processes[node].session;
        let entries = self.keys.entries.clone();
        if rng.below(3) == 0 {
            // The old session expires between the read and the takeover.
            self.keys.end_session(earlier);
        }
        let mut granted = BTreeSet::new();
        for (run, key, grant) in grants_of(&entries, &name, &started) {
            let (condition, change) = rebind(key, grant, session);
            if self.bug != Some(Bug::AdoptsBlindly) && self.keys.write(&[condition], vec![change]) {
                granted.insert(run);
            }
        }
        self.keys.end_session(earlier);
        let agent = &mut self.processes[node];
        let is_adopted =
            |run: &String| granted.contains(run) || self.bug == Some(Bug::AdoptsBlindly);
        agent.usages = uses.into_iter().filter(|(run, _)| is_adopted(run)).collect();
        self.adopted += agent.usages.len() as u64;
        (agent.started, agent.finished) = (started, finished);
    }

    /// Renews or expires sessions, and kills work before its session can expire.
    fn tick(&mut self) {
        self.now += 1;
        let now = self.now;
        let expired = self.sessions.extract_if(.., |_, renewed| now >= *renewed + TTL);
        for (session, _) in expired.collect::<Vec<_>>() {
            self.keys.end_session(session);
        }
        let overrun = if self.bug == Some(Bug::OutlivesSession) { TTL } else { 0 };
        for number in 0..self.processes.len() {
            let process = &mut self.processes[number];
            if process.health == Health::Healthy {
                match self.sessions.get_mut(&process.session) {
                    Some(renewed) => (*renewed, process.renewed) = (now, now),
                    // The session expired: stop everything and start over.
                    None => self.processes[number] = self.start_process(number),
                }
            }
            let process = &mut self.processes[number];
            if process.renewed == now {
                process.usages.values_mut().for_each(|(_, until)| *until = now + KILL_AFTER);
            }
            process.usages.retain(|_, (_, until)| *until + overrun > now);
        }
    }

    fn step_agent(&mut self, node: usize, rng: &mut Rng) {
        let view = if rng.below(3) == 0 { self.stale.clone() } else { self.view.clone() };
        let agent = &mut self.processes[node];
        let until = agent.renewed + KILL_AFTER;
        if agent.health != Health::Healthy || until <= self.now {
            return;
        }
        let own_grants = view.grants.iter().filter(|((grant_node, ..), stored)| {
            stored.session == agent.session && *grant_node == node.to_string()
        });
        for ((_, job, task), stored) in own_grants {
            let run = run_name(job, *task, stored.created);
            if agent.started.insert(run.clone()) {
                let allocation = stored
                    .record
                    .extras
                    .to_allocation(stored.record.cores_milli, stored.record.memory);
                if !stored.record.extras.volumes.is_empty() {
                    self.starts.entry(*task).or_default().push((node, allocation.ports.clone()));
                }
                let task = Some((job.clone(), *task));
                agent
                    .usages
                    .insert(run, (Usage { machine: MACHINES[node], allocation, task }, until));
            } else if !agent.usages.contains_key(&run) {
                // The run already ended: the write may have been lost, or the agent stalled.
                let fallback_outcome = match self.bug == Some(Bug::StallEndsTask) {
                    true => failed_outcome(),
                    false => RunOutcome::Stalled { started: true },
                };
                let outcome = agent.finished.get(&run).cloned().unwrap_or(fallback_outcome);
                self.writes.push(end_transaction(&node.to_string(), job, *task, stored, outcome));
            } else if rng.below(6) == 0 || stored.record.stop_reason.is_some() {
                agent.usages.remove(&run);
                let done =
                    RunOutcome::Ended { end: RunEnd::Exited { code: 0 }, stderr: String::new() };
                agent.finished.insert(run, done.clone());
                self.writes.push(end_transaction(&node.to_string(), job, *task, stored, done));
            }
        }
    }

    fn step_program(&mut self, number: usize, rng: &mut Rng) {
        let program = &mut self.processes[number];
        let until = program.renewed + KILL_AFTER;
        if program.health != Health::Healthy || until <= self.now {
            return;
        }
        let id = format!("{:x}/1", program.session);
        match self.view.reservations.get(&id) {
            Some(_) if !program.usages.is_empty() && rng.below(8) == 0 => {
                program.usages.clear();
                program.started.insert(id.clone());
                let deletions = vec![
                    Change::Delete(keys::reservation_request(&id)),
                    Change::Delete(keys::reservation(&id)),
                ];
                assert!(self.keys.write(&[], deletions));
            }
            // The snapshot may still show a reservation that the program released.
            Some(held) if !program.started.contains(&id) && program.usages.is_empty() => {
                let machine =
                    MACHINES[held.record.node.parse::<usize>().expect("node name is not a number")];
                let used =
                    Usage { machine, allocation: held.record.allocation.clone(), task: None };
                program.usages.insert(id, (used, until));
            }
            None if !program.started.contains(&id)
                && !self.view.reservation_requests.contains_key(&id) =>
            {
                let requirements = Requirements {
                    amounts: Resources { cores: 1_000, ..Resources::default() },
                    gpus: Some(GpuRequest::default()),
                    ports: vec![None],
                    ..Requirements::default()
                };
                let request = ReservationRequest {
                    requirements,
                    queue: "default".into(),
                    priority: 60,
                    ..ReservationRequest::default()
                };
                self.keys.put(keys::reservation_request(&id), encode(&request), program.session);
            }
            _ => {}
        }
    }

    /// Runs a scheduler that believes it is the leader, possibly on a stale snapshot.
    fn step_scheduler(&mut self, rng: &mut Rng) {
        let mut snapshot = if rng.below(3) == 0 { self.stale.clone() } else { self.view.clone() };
        if self.bug == Some(Bug::ForgetsVolumes) {
            let JobSnapshot { volumes, offers, .. } = Rc::make_mut(&mut snapshot);
            volumes.retain(|_, volume| offers.contains_key(&volume.record.node));
        }
        for mut step in decide(&snapshot, self.now * TICK_MS) {
            if self.bug == Some(Bug::SplitsScheduleWrite) && submitted_run(&step.changes).is_some()
            {
                self.writes.push((step.conditions.split_off(1), vec![step.changes.remove(0)]));
            }
            if self.bug == Some(Bug::StaleSnapshots) {
                let is_fence = |c: &Condition| matches!(c, Condition::Modified(key, _) if key == keys::PLACEMENT_FENCE);
                step.conditions.retain(|condition| !is_fence(condition));
            }
            self.writes.push((step.conditions, step.changes));
        }
        if self.bug == Some(Bug::FreedTooEarly) {
            for program in &self.processes[MACHINES.len()..] {
                if self.now > program.renewed + 2 {
                    let reservation_key = keys::reservation(&format!("{:x}/1", program.session));
                    self.keys.write(&[], vec![Change::Delete(reservation_key)]);
                }
            }
        }
    }

    /// Delivers some in-flight transactions in random order, and drops others.
    fn deliver_writes(&mut self, rng: &mut Rng) {
        while !self.writes.is_empty() && rng.below(5) > 0 {
            let next = rng.below(self.writes.len() as u64) as usize;
            let (conditions, changes) = self.writes.swap_remove(next);
            let run = submitted_run(&changes);
            if rng.below(10) > 0
                && self.keys.write(&conditions, changes)
                && let Some(run) = run
            {
                *self.submitted.entry(run).or_default() += 1;
            }
        }
    }

    /// Deletes finished jobs to keep full scans cheap.
    fn prune_jobs(&mut self) {
        let view = self.view.clone();
        for (name, stored) in view.jobs.iter().filter(|(_, stored)| view.has_ended(&stored.record))
        {
            let deletions =
                vec![Change::Delete(keys::job(name)), Change::DeleteAll(keys::tasks(name))];
            self.keys.write(&[Condition::Modified(keys::job(name), stored.modified)], deletions);
        }
    }

    /// Checks that every past run of the schedule was submitted exactly once.
    fn check_schedule(&self) -> Result<(), String> {
        let Some(stored) = self.view.jobs.get("report") else { return Ok(()) };
        let next_ms = stored.record.schedule.next_ms.ok_or("the scheduled job has no next run")?;
        for number in 1..next_ms / INTERVAL_MS {
            let run = stored.record.job.run_at(number * INTERVAL_MS).name;
            let count = self.submitted.get(&keys::job(&run)).copied().unwrap_or(0);
            if count != 1 {
                return Err(format!("{run} was submitted {count} times"));
            }
        }
        Ok(())
    }

    /// Checks that each instance with a volume has its own machine, and keeps its node and ports.
    fn check_volumes(&self) -> Result<(), String> {
        let mut machines = BTreeSet::new();
        for (task, starts) in &self.starts {
            if starts.iter().any(|start| *start != starts[0]) {
                return Err(format!(
                    "db/{task} restarted with a different volume or ports: {starts:?}"
                ));
            }
            if !machines.insert(MACHINES[starts[0].0]) {
                return Err(format!("db/{task} shares a machine with another instance of db"));
            }
        }
        Ok(())
    }

    /// Checks that nothing is used twice and that every finished task succeeded.
    fn check(&mut self) -> Result<(), String> {
        self.check_schedule()?;
        self.check_volumes()?;
        for ((job, task), stored) in &self.view.tasks {
            if let TaskState::Ended { end, .. } = &stored.record.state
                && !end.is_success()
            {
                return Err(format!("{job}/{task} has ended for good: {end}"));
            }
        }
        let mut cores: BTreeMap<&str, u64> = BTreeMap::new();
        let mut gpus = BTreeMap::new();
        let mut ports = BTreeSet::new();
        let mut licences = 0;
        let mut tasks = BTreeSet::new();
        for (used, _) in self.processes.iter().flat_map(|process| process.usages.values()) {
            self.checked_usages += 1;
            *cores.entry(used.machine).or_default() += used.allocation.amounts.cores;
            for part in &used.allocation.gpus {
                *gpus.entry((used.machine, &part.id)).or_insert(0) += part.milli;
            }
            for port in &used.allocation.ports {
                if !ports.insert((used.machine, port)) {
                    return Err(format!("port {port} of {} is in use twice", used.machine));
                }
            }
            licences += used.allocation.licences.values().sum::<u64>();
            if let Some(task) = &used.task
                && !tasks.insert(task)
            {
                return Err(format!("{}/{} runs twice at once", task.0, task.1));
            }
        }
        if let Some((machine, cores)) = cores.iter().find(|(_, cores)| **cores > CORES) {
            return Err(format!("{machine} is overcommitted: {cores} millicores are in use"));
        }
        if let Some(((machine, id), milli)) = gpus.iter().find(|(_, milli)| **milli > WHOLE_GPU) {
            return Err(format!("GPU {id} of {machine} is overcommitted: {milli}/1000 is in use"));
        }
        match licences > LICENCES {
            true => Err(format!("too many licences are in use: {licences}")),
            false => Ok(()),
        }
    }
}

/// Returns the key of the scheduled job's run that these changes create, if any.
fn submitted_run(changes: &[Change]) -> Option<String> {
    changes.iter().find_map(|change| match change {
        Change::Put(key, ..) if key.starts_with(&keys::job("report.")) => Some(key.clone()),
        _ => None,
    })
}

fn failed_outcome() -> RunOutcome {
    RunOutcome::Ended { end: RunEnd::NotStarted { error: "late".into() }, stderr: String::new() }
}

/// Builds an agent's transaction that records a run's end if the grant still exists.
fn end_transaction(
    node: &str,
    job: &str,
    task: u32,
    grant: &Stored<Grant>,
    outcome: RunOutcome,
) -> (Vec<Condition>, Vec<Change>) {
    let key = keys::grant(node, job, task);
    let token = grant.created;
    let run_info = RunInfo {
        node: node.into(),
        address: String::new(),
        token,
        since_ms: 0,
        at_ms: 1,
        version: 0,
    };
    let policy = RestartPolicy { max_reruns: 1_000, is_service: false, limit: None };
    let (_, record) =
        task_record(outcome, grant.record.stop_reason.clone(), None, policy, run_info);
    let put = Change::Put(keys::task(job, task), encode(&record), 0);
    (vec![Condition::Created(key.clone(), token)], vec![put, Change::Delete(key)])
}

/// Simulates one cluster. Returns the numbers of resource uses and adopted tasks.
fn simulate(seed: u64, bug: Option<Bug>) -> Result<(u64, u64), String> {
    run_world(seed, World::new(bug)).map(|world| (world.checked_usages, world.adopted))
}

/// Simulates one cluster that also has a scheduled job and a service with volumes.
fn simulate_application(seed: u64, bug: Option<Bug>) -> Result<World, String> {
    let mut world = World::new(bug);
    world.submit_application();
    run_world(seed, world)
}

fn run_world(seed: u64, mut world: World) -> Result<World, String> {
    let rng = &mut Rng::new(seed);
    for _ in 0..200 {
        world.tick();
        world.view = Rc::new(world.keys.snapshot());
        if rng.below(4) == 0 {
            world.stale = world.view.clone();
        }
        match rng.below(8) {
            0..5 if world.view.jobs.len() < JOBS_MAX => world.submit(rng),
            5 | 6 => world.inject_fault(rng),
            _ => world.prune_jobs(),
        }
        (0..MACHINES.len()).for_each(|node| world.step_agent(node, rng));
        (0..PROGRAMS).for_each(|number| world.step_program(MACHINES.len() + number, rng));
        world.step_scheduler(rng);
        world.deliver_writes(rng);
        world.check().map_err(|error| format!("seed {seed}, at {}: {error}", world.now))?;
    }
    Ok(world)
}

#[test]
fn nothing_is_in_use_twice_under_all_faults() {
    let seeds = 0..seed_count(60);
    let results = seeds.map(|seed| simulate(seed, None).expect("no resource is granted twice"));
    let (used, adopted) = results.fold((0, 0), |sum, life| (sum.0 + life.0, sum.1 + life.1));
    assert!(used > 10_000 && adopted > 3, "{used} {adopted}");
}

#[test]
fn the_check_finds_planted_bugs() {
    let bugs = [
        Bug::StaleSnapshots,
        Bug::OutlivesSession,
        Bug::FreedTooEarly,
        Bug::StallEndsTask,
        Bug::AdoptsBlindly,
    ];
    for bug in bugs {
        let found = (0..60).find_map(|seed| simulate(seed, Some(bug)).err());
        assert!(found.is_some(), "{bug:?} is not found");
    }
}

#[test]
fn runs_start_once_and_instances_stay_with_their_volumes_under_all_faults() {
    let mut runs = 0;
    let mut starts = 0;
    for seed in 0..seed_count(30) {
        let world = simulate_application(seed, None).unwrap_or_else(|error| panic!("{error}"));
        runs += world.submitted.len();
        starts += world.starts.values().map(Vec::len).sum::<usize>();
    }
    assert!(runs > 150 && starts > 50, "{runs} runs, {starts} starts");
}

#[test]
fn the_check_finds_planted_schedule_and_volume_bugs() {
    for (bug, symptom) in
        [(Bug::SplitsScheduleWrite, "was submitted"), (Bug::ForgetsVolumes, "different volume")]
    {
        let mut errors = (0..30).filter_map(|seed| simulate_application(seed, Some(bug)).err());
        assert!(errors.any(|error| error.contains(symptom)), "{bug:?} is not found");
    }
}
