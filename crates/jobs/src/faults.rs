//! Seeded fault simulation of a whole cluster. Agents, programs and schedulers hang, die, get
//! partitioned and recover; agents restart and adopt tasks; transactions are delayed or dropped.
//!
//! Checks that no machine resource or licence is used twice, and that no task ends permanently
//! unless it exits.

use crate::decide::decide;
use crate::fate::{self, Ran, Reruns, Run};
use crate::keyspace::Keys;
use crate::left;
use crate::records::encode;
use crate::work::run_name;
use crate::{
    End, GpuNeed, Grant, Job, JobRecord, Known, Licences, More, Offer, Port, Rollout, TaskState,
    View, keys,
};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use synod_base::Rng;
use synod_client::{Change, Condition};
use synod_schedule::{Amounts, Ask, Gpu, Holds, Needs, WHOLE};

/// The session TTL.
const TTL: u64 = 12;
/// Work bound to a session is killed this long after the last renewal.
const KILLED: u64 = 10;
const CORES: u64 = 4_000;
const GPUS: u64 = 2;
const LICENCES: u64 = 2;
/// The machine of each node.
const MACHINES: [&str; 4] = ["m0", "m0", "m1", "m2"];
const PROGRAMS: usize = 3;
/// Maximum number of unfinished jobs.
const JOBS_MAX: usize = 10;

/// A bug injected to prove that the check can fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    /// Placements from a stale snapshot are accepted.
    OldStates,
    /// Work outlives its session.
    OutlivesSession,
    /// A program's reservation is freed as soon as a renewal is late.
    GivenTooEarly,
    /// A task killed because its node stalled is never rerun.
    EndsWithPause,
    /// A restarted agent adopts all tasks without checking their grants.
    AdoptsBlindly,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Health {
    Well,
    /// The process is unresponsive, but its tasks keep running.
    Hangs,
    /// The process has exited; its tasks keep running for the next agent to adopt.
    Away,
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
    uses: BTreeMap<String, (Use, u64)>,
    /// The runs it has started.
    begun: BTreeSet<String>,
    /// The outcomes of finished runs.
    over: BTreeMap<String, Run>,
}

struct Use {
    machine: &'static str,
    holds: Holds,
    /// The job and task number, if used by a task.
    task: Option<(String, u32)>,
}

struct World {
    keys: Keys,
    now: u64,
    /// The last renewal time of each session.
    sessions: BTreeMap<i64, u64>,
    latest: i64,
    /// The nodes' agents, then the programs.
    processes: Vec<Process>,
    /// In-flight transactions.
    writes: Vec<(Vec<Condition>, Vec<Change>)>,
    view: Rc<View>,
    /// A stale snapshot, as seen by lagging processes.
    old: Rc<View>,
    bug: Option<Bug>,
    /// The number of resource uses checked.
    used: u64,
    /// The number of tasks adopted.
    adopted: u64,
}

impl World {
    fn new(bug: Option<Bug>) -> World {
        let mut world = World {
            keys: Keys::default(),
            now: 0,
            sessions: BTreeMap::new(),
            latest: 100,
            processes: Vec::new(),
            writes: Vec::new(),
            view: Rc::default(),
            old: Rc::default(),
            bug,
            used: 0,
            adopted: 0,
        };
        let licences = Licences { count: LICENCES };
        world.keys.put(keys::licences("x"), encode(&licences), 0);
        for number in 0..MACHINES.len() + PROGRAMS {
            let process = world.begin(number);
            world.processes.push(process);
        }
        world
    }

    /// Opens a session for a process and, for an agent, publishes its offer.
    fn begin(&mut self, number: usize) -> Process {
        self.latest += 1;
        let session = self.latest;
        self.sessions.insert(session, self.now);
        if let Some(machine) = MACHINES.get(number) {
            let gpu = |id: u64| Gpu { id: id.to_string(), model: "T4".into(), memory: 0 };
            let offer = Offer {
                machine: (*machine).into(),
                cores_milli: CORES,
                memory: 4 << 30,
                gpus: (0..GPUS).map(gpu).collect(),
                ports: (1_000, 1_002),
                ..Offer::default()
            };
            self.keys.put(keys::offer(&number.to_string()), encode(&offer), session);
        }
        Process {
            health: Health::Well,
            session,
            renewed: self.now,
            uses: BTreeMap::new(),
            begun: BTreeSet::new(),
            over: BTreeMap::new(),
        }
    }

    fn submit(&mut self, rng: &mut Rng) {
        let gpus = |rng: &mut Rng| GpuNeed {
            milli: if rng.below(2) == 0 { WHOLE } else { 400 },
            ..GpuNeed::default()
        };
        let more = More {
            gpus: (rng.below(2) == 0).then(|| gpus(rng)),
            ports: (0..rng.below(2)).map(|_| Port { name: "p".into(), number: None }).collect(),
            licences: (0..rng.below(2)).map(|_| ("x".to_owned(), 1)).collect(),
            ..More::default()
        };
        let job = Job {
            name: format!("j{}", self.now),
            command: vec!["true".into()],
            count: 1 + rng.below(4) as u32,
            together: rng.below(4) == 0,
            cores_milli: 500 + 500 * rng.below(4),
            memory: 1 << 28,
            priority: rng.below(100) as u8,
            reruns: 1_000,
            more,
            ..Job::default()
        };
        let name = job.name.clone();
        let record =
            JobRecord { job, submitted_ms: 0, stopped: false, rollout: Rollout::default() };
        self.keys.put(keys::job(&name), encode(&record), 0);
    }

    /// Injects a fault into a random process, or recovers it.
    fn fault(&mut self, rng: &mut Rng) {
        let number = rng.below(self.processes.len() as u64) as usize;
        let ended = if number < MACHINES.len() { Health::Away } else { Health::Dead };
        let all = [Health::Well, Health::Well, Health::Hangs, Health::Dead, ended];
        let health = all[rng.below(all.len() as u64) as usize];
        let process = &mut self.processes[number];
        match (process.health, health) {
            // A fresh process with no memory of the old one.
            (Health::Dead, Health::Well) => self.processes[number] = self.begin(number),
            (Health::Away, Health::Well) => self.restart(number, rng),
            (Health::Dead, _) | (Health::Away, Health::Hangs) => {}
            (_, Health::Dead) => {
                process.health = health;
                process.uses.clear();
            }
            _ => process.health = health,
        }
    }

    /// Restarts an agent, which takes over the grants it read and stops the other tasks.
    fn restart(&mut self, node: usize, rng: &mut Rng) {
        let next = self.begin(node);
        let Process { uses, begun, over, session: earlier, .. } =
            std::mem::replace(&mut self.processes[node], next);
        let (name, session) = (node.to_string(), self.processes[node].session);
        let read = self.keys.entries.clone();
        if rng.below(3) == 0 {
            // The old session expires between the read and the takeover.
            self.keys.end(earlier);
        }
        let mut granted = BTreeSet::new();
        for (run, key, grant) in left::grants_of(&read, &name, &begun) {
            let (condition, change) = left::moved(key, grant, session);
            if self.bug != Some(Bug::AdoptsBlindly) && self.keys.write(&[condition], vec![change]) {
                granted.insert(run);
            }
        }
        self.keys.end(earlier);
        let agent = &mut self.processes[node];
        let stays = |run: &String| granted.contains(run) || self.bug == Some(Bug::AdoptsBlindly);
        agent.uses = uses.into_iter().filter(|(run, _)| stays(run)).collect();
        self.adopted += agent.uses.len() as u64;
        (agent.begun, agent.over) = (begun, over);
    }

    /// Renews or expires sessions, and kills work before its session can expire.
    fn tick(&mut self) {
        self.now += 1;
        let now = self.now;
        let over = self.sessions.extract_if(.., |_, renewed| now >= *renewed + TTL);
        for (session, _) in over.collect::<Vec<_>>() {
            self.keys.end(session);
        }
        let late = if self.bug == Some(Bug::OutlivesSession) { TTL } else { 0 };
        for number in 0..self.processes.len() {
            let process = &mut self.processes[number];
            if process.health == Health::Well {
                match self.sessions.get_mut(&process.session) {
                    Some(renewed) => (*renewed, process.renewed) = (now, now),
                    // The session expired: stop everything and start over.
                    None => self.processes[number] = self.begin(number),
                }
            }
            let process = &mut self.processes[number];
            if process.renewed == now {
                process.uses.values_mut().for_each(|(_, until)| *until = now + KILLED);
            }
            process.uses.retain(|_, (_, until)| *until + late > now);
        }
    }

    fn agent_looks(&mut self, node: usize, rng: &mut Rng) {
        let view = if rng.below(3) == 0 { self.old.clone() } else { self.view.clone() };
        let agent = &mut self.processes[node];
        let until = agent.renewed + KILLED;
        if agent.health != Health::Well || until <= self.now {
            return;
        }
        let own = view
            .grants
            .iter()
            .filter(|((at, ..), known)| known.session == agent.session && *at == node.to_string());
        for ((_, job, task), known) in own {
            let run = run_name(job, *task, known.created);
            if agent.begun.insert(run.clone()) {
                let holds = known.record.more.holds(known.record.cores_milli, known.record.memory);
                let task = Some((job.clone(), *task));
                agent.uses.insert(run, (Use { machine: MACHINES[node], holds, task }, until));
            } else if !agent.uses.contains_key(&run) {
                // The run already ended: the write may have been lost, or the agent stalled.
                let paused = match self.bug == Some(Bug::EndsWithPause) {
                    true => failed(),
                    false => Run::Paused { began: true },
                };
                let over = agent.over.get(&run).cloned().unwrap_or(paused);
                self.writes.push(ended(&node.to_string(), job, *task, known, over));
            } else if rng.below(6) == 0 || known.record.leave.is_some() {
                agent.uses.remove(&run);
                let done = Run::Ended { end: End::Exited { code: 0 }, stderr: String::new() };
                agent.over.insert(run, done.clone());
                self.writes.push(ended(&node.to_string(), job, *task, known, done));
            }
        }
    }

    fn program_acts(&mut self, number: usize, rng: &mut Rng) {
        let program = &mut self.processes[number];
        let until = program.renewed + KILLED;
        if program.health != Health::Well || until <= self.now {
            return;
        }
        let id = format!("{:x}/1", program.session);
        match self.view.held.get(&id) {
            Some(_) if !program.uses.is_empty() && rng.below(8) == 0 => {
                program.uses.clear();
                program.begun.insert(id.clone());
                let gone = vec![Change::Delete(keys::ask(&id)), Change::Delete(keys::held(&id))];
                assert!(self.keys.write(&[], gone));
            }
            // The snapshot may still show a reservation that the program released.
            Some(held) if !program.begun.contains(&id) && program.uses.is_empty() => {
                let machine = MACHINES[held.record.node.parse::<usize>().expect("a number")];
                let used = Use { machine, holds: held.record.holds.clone(), task: None };
                program.uses.insert(id, (used, until));
            }
            None if !program.begun.contains(&id) && !self.view.asks.contains_key(&id) => {
                let needs = Needs {
                    amounts: Amounts { cores: 1_000, ..Amounts::default() },
                    gpus: Some(GpuNeed::default()),
                    ports: vec![None],
                    ..Needs::default()
                };
                let ask = Ask { needs, queue: "default".into(), priority: 60, ..Ask::default() };
                self.keys.put(keys::ask(&id), encode(&ask), program.session);
            }
            _ => {}
        }
    }

    /// Runs a scheduler that believes it is the leader, possibly on a stale snapshot.
    fn schedules(&mut self, rng: &mut Rng) {
        let known = if rng.below(3) == 0 { self.old.clone() } else { self.view.clone() };
        for mut step in decide(&known, self.now) {
            if self.bug == Some(Bug::OldStates) {
                let turn =
                    |c: &Condition| matches!(c, Condition::Modified(key, _) if key == keys::TURN);
                step.conditions.retain(|condition| !turn(condition));
            }
            self.writes.push((step.conditions, step.changes));
        }
        if self.bug == Some(Bug::GivenTooEarly) {
            for program in &self.processes[MACHINES.len()..] {
                if self.now > program.renewed + 2 {
                    let held = keys::held(&format!("{:x}/1", program.session));
                    self.keys.write(&[], vec![Change::Delete(held)]);
                }
            }
        }
    }

    /// Delivers some in-flight transactions in random order, and drops others.
    fn arrives(&mut self, rng: &mut Rng) {
        while !self.writes.is_empty() && rng.below(5) > 0 {
            let next = rng.below(self.writes.len() as u64) as usize;
            let (conditions, changes) = self.writes.swap_remove(next);
            if rng.below(10) > 0 {
                self.keys.write(&conditions, changes);
            }
        }
    }

    /// Deletes finished jobs to keep full scans cheap.
    fn forget(&mut self) {
        let view = self.view.clone();
        for (name, known) in view.jobs.iter().filter(|(_, known)| view.has_ended(&known.record)) {
            let gone = vec![Change::Delete(keys::job(name)), Change::DeleteAll(keys::tasks(name))];
            self.keys.write(&[Condition::Modified(keys::job(name), known.modified)], gone);
        }
    }

    /// Checks that nothing is used twice and that every finished task succeeded.
    fn check(&mut self) -> Result<(), String> {
        for ((job, task), known) in &self.view.tasks {
            if let TaskState::Ended { end, .. } = &known.record.state
                && !end.is_success()
            {
                return Err(format!("{job}/{task} has ended for good: {end}"));
            }
        }
        let mut cores: BTreeMap<&str, u64> = BTreeMap::new();
        let (mut gpus, mut ports, mut licences) = (BTreeMap::new(), BTreeSet::new(), 0);
        let mut tasks = BTreeSet::new();
        for (used, _) in self.processes.iter().flat_map(|process| process.uses.values()) {
            self.used += 1;
            *cores.entry(used.machine).or_default() += used.holds.amounts.cores;
            for part in &used.holds.gpus {
                *gpus.entry((used.machine, &part.id)).or_insert(0) += part.milli;
            }
            for port in &used.holds.ports {
                if !ports.insert((used.machine, port)) {
                    return Err(format!("port {port} of {} is in use twice", used.machine));
                }
            }
            licences += used.holds.licences.values().sum::<u64>();
            if let Some(task) = &used.task
                && !tasks.insert(task)
            {
                return Err(format!("{}/{} runs twice at once", task.0, task.1));
            }
        }
        if let Some((machine, cores)) = cores.iter().find(|(_, cores)| **cores > CORES) {
            return Err(format!("{cores} thousandths of cores are in use at {machine}"));
        }
        if let Some(((machine, id), milli)) = gpus.iter().find(|(_, milli)| **milli > WHOLE) {
            return Err(format!("{milli} thousandths of GPU {id} are in use at {machine}"));
        }
        match licences > LICENCES {
            true => Err(format!("{licences} licences are in use")),
            false => Ok(()),
        }
    }
}

fn failed() -> Run {
    Run::Ended { end: End::NotStarted { error: "late".into() }, stderr: String::new() }
}

/// Builds an agent's transaction that records a run's end if the grant still exists.
fn ended(
    node: &str,
    job: &str,
    task: u32,
    grant: &Known<Grant>,
    run: Run,
) -> (Vec<Condition>, Vec<Change>) {
    let (key, token) = (keys::grant(node, job, task), grant.created);
    let ran =
        Ran { node: node.into(), address: String::new(), token, since_ms: 0, at_ms: 1, version: 0 };
    let reruns = Reruns { lost: 1_000, stays: false };
    let (_, record) = fate::after(run, grant.record.leave.clone(), None, reruns, ran);
    let put = Change::Put(keys::task(job, task), encode(&record), 0);
    (vec![Condition::Created(key.clone(), token)], vec![put, Change::Delete(key)])
}

/// Simulates one cluster. Returns the numbers of resource uses and adopted tasks.
fn live(seed: u64, bug: Option<Bug>) -> Result<(u64, u64), String> {
    let (rng, mut world) = (&mut Rng::new(seed), World::new(bug));
    for _ in 0..200 {
        world.tick();
        world.view = Rc::new(world.keys.view());
        if rng.below(4) == 0 {
            world.old = world.view.clone();
        }
        match rng.below(8) {
            0..5 if world.view.jobs.len() < JOBS_MAX => world.submit(rng),
            5 | 6 => world.fault(rng),
            _ => world.forget(),
        }
        (0..MACHINES.len()).for_each(|node| world.agent_looks(node, rng));
        (0..PROGRAMS).for_each(|number| world.program_acts(MACHINES.len() + number, rng));
        world.schedules(rng);
        world.arrives(rng);
        world.check().map_err(|why| format!("seed {seed}, at {}: {why}", world.now))?;
    }
    Ok((world.used, world.adopted))
}

#[test]
fn nothing_is_in_use_twice_under_all_faults() {
    let lives = (0..60).map(|seed| live(seed, None).expect("nothing is used twice"));
    let (used, adopted) = lives.fold((0, 0), |sum, life| (sum.0 + life.0, sum.1 + life.1));
    assert!(used > 20_000 && adopted > 10, "{used} {adopted}");
}

#[test]
fn the_check_finds_planted_bugs() {
    let bugs = [
        Bug::OldStates,
        Bug::OutlivesSession,
        Bug::GivenTooEarly,
        Bug::EndsWithPause,
        Bug::AdoptsBlindly,
    ];
    for bug in bugs {
        let found = (0..60).find_map(|seed| live(seed, Some(bug)).err());
        assert!(found.is_some(), "{bug:?} is not found");
    }
}
