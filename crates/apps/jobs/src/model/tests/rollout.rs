//! Rollout tests that run the real scheduler on an in-memory keyspace. They check that capacity
//! never drops, bad versions roll back, and services converge.

use crate::model::run_outcome::{RestartPolicy, RunInfo, RunOutcome, task_record};
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::tests::fake_keyspace::FakeKeyspace;
use crate::model::tests::incremental::CheckedScheduler;
use crate::{
    Drain, ExtraResources, Grant, Job, JobEvent, JobRecord, NodeOffer, Port, RunEnd, Stored,
    TaskRecord, TaskState,
};
use std::collections::BTreeMap;
use synod_client::{Change, Condition};
use synod_jobs_rules::rebalance::next_move;
use synod_jobs_rules::status::totals::job_totals;

const NODES: u32 = 3;
/// The time an instance takes to become healthy, ms.
const HEALTHY_AFTER_MS: u64 = 700;
const TICK_MS: u64 = 200;

/// The behavior of a simulated program.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Program {
    Good,
    Crashes,
    /// Passes its health checks, and exits three seconds after its start.
    CrashesLate,
    /// Exits with code 0.
    Succeeds,
    /// Runs, but never passes its health checks.
    NeverHealthy,
    /// Is healthy, but never passes its primary check.
    NeverPrimary,
}

pub(crate) struct World {
    pub keys: FakeKeyspace,
    scheduler: CheckedScheduler,
    pub now: u64,
    /// Programs by name.
    programs: BTreeMap<String, Program>,
    /// The start time and command of each run, by task and token.
    runs: BTreeMap<(u32, i64), (u64, String)>,
    pub events: Vec<JobEvent>,
}

pub(crate) fn job(command: &str, count: u32) -> Job {
    let ports = vec![Port { name: "http".into(), number: None }];
    Job {
        name: "web".into(),
        command: vec![command.into()],
        count,
        cores_milli: 100,
        memory: 1 << 20,
        is_service: true,
        extras: ExtraResources { ports, ..ExtraResources::default() },
        ..Job::default()
    }
}

impl World {
    pub fn new() -> World {
        let programs =
            [("v1", Program::Good), ("v2", Program::Good), ("crashes", Program::Crashes)];
        let mut by_name: BTreeMap<String, Program> =
            programs.into_iter().map(|(name, program)| (name.to_owned(), program)).collect();
        by_name.insert("succeeds".into(), Program::Succeeds);
        by_name.insert("crashes late".into(), Program::CrashesLate);
        by_name.insert("sick".into(), Program::NeverHealthy);
        by_name.insert("standby".into(), Program::NeverPrimary);
        let mut keys = FakeKeyspace::default();
        for node in 0..NODES {
            let name = format!("n{node}");
            let attributes = [synod_jobs_placement::ISOLATION_ATTRIBUTE, ("node", name.as_str())];
            let offer = NodeOffer {
                machine: node.to_string(),
                cores_milli: 4_000,
                memory: 4 << 30,
                ports: (1_000, 1_100),
                attributes: attributes.map(|(k, v)| (k.to_owned(), v.to_owned())).into(),
                ..NodeOffer::default()
            };
            keys.put(keys::offer(&name), encode(&offer), i64::from(node) + 1);
        }
        let scheduler = CheckedScheduler::default();
        World {
            keys,
            scheduler,
            now: 1_000,
            programs: by_name,
            runs: BTreeMap::new(),
            events: Vec::new(),
        }
    }

    pub fn record(&self) -> JobRecord {
        self.keys.snapshot().jobs["web"].record.clone()
    }

    pub fn deploy(&mut self, job: &Job, force_restart: bool) {
        let record = match self.keys.snapshot().jobs.get("web") {
            Some(stored) if stored.record.stopped => {
                self.keys.write(&[], vec![Change::DeleteAll(keys::tasks("web"))]);
                JobRecord::from_submission(job, Some(&stored.record), self.now)
            }
            Some(stored) => stored.record.with_update(job, force_restart, self.now),
            None => JobRecord::from_submission(job, None, self.now),
        };
        self.keys.put(keys::job("web"), encode(&record), 0);
    }

    /// Simulates the agent of one instance.
    fn step_agent(&mut self, (node, name, task): (String, String, u32), grant: &Stored<Grant>) {
        let view = self.keys.snapshot();
        let record = &view.jobs[&name].record;
        let token = grant.created;
        let version = grant.record.version;
        let before = view.task(&name, task).cloned();
        // An instance of an earlier version lacks the volumes that were added since, and a load
        // abandons those of the instance that it stops.
        let is_current = version == record.rollout.version && grant.record.stop_reason.is_none();
        for key in
            record.job.mounted_keys(task).filter(|key| is_current || view.volumes.contains_key(key))
        {
            let volume = &view.volumes[&key].record;
            assert_eq!(volume.node, node, "a task runs where its volumes are");
            if !volume.initialized {
                let created = crate::VolumeRecord { initialized: true, ..volume.clone() };
                self.keys.put(keys::volume(&key.0, key.1), encode(&created), 0);
            }
        }
        let run_start = self.runs.entry((task, token)).or_insert_with(|| {
            let (wanted, job) = record.runnable().expect("a placed task has a version to run");
            assert_eq!(version, wanted, "a new run starts with the desired version");
            (self.now, job.command[0].clone())
        });
        let (since_ms, command) = run_start.clone();
        let program = self.programs[&command];
        let end = match (program, &grant.record.stop_reason) {
            (_, Some(_)) => Some(RunEnd::Signalled { signal: 15 }),
            (Program::Succeeds, _) => Some(RunEnd::Exited { code: 0 }),
            (Program::Crashes, _) => Some(RunEnd::Exited { code: 7 }),
            (Program::CrashesLate, _) if self.now >= since_ms + 3_000 => {
                Some(RunEnd::Exited { code: 7 })
            }
            _ => None,
        };
        let key = keys::task(&name, task);
        let grants = keys::grant(&node, &name, task);
        let mut changes = Vec::new();
        let record = match end {
            Some(end) => {
                let run = RunOutcome::Ended { end, stderr: "it was me".into() };
                let at_ms = self.now;
                let address = "http://n".to_owned();
                let run_info = RunInfo { node, address, token, since_ms, at_ms, version };
                let reruns =
                    RestartPolicy { max_reruns: 0, ..RestartPolicy::of(&record.job, task) };
                changes.push(Change::Delete(grants.clone()));
                task_record(
                    run,
                    grant.record.stop_reason.clone(),
                    before.as_ref(),
                    reruns,
                    run_info,
                )
                .1
            }
            None => {
                let healthy =
                    program != Program::NeverHealthy && self.now >= since_ms + HEALTHY_AFTER_MS;
                let healthy_since = before.as_ref().and_then(|before| before.healthy_ms);
                let healthy_ms = healthy.then(|| healthy_since.unwrap_or(self.now));
                let state = TaskState::Running { node, address: String::new(), token, since_ms };
                // A healthy instance takes over if nobody else is the primary.
                let primaries = view.primaries(&record.job);
                let is_primary = record.job.primary_check().is_some()
                    && program != Program::NeverPrimary
                    && (primaries == [task] || primaries.is_empty() && healthy);
                TaskRecord {
                    healthy_ms,
                    is_primary,
                    ..TaskRecord::transition(before.as_ref(), state)
                }
            }
        };
        changes.push(Change::Put(key, encode(&record), 0));
        assert!(self.keys.write(&[Condition::Created(grants, token)], changes));
    }

    /// Advances one tick, and returns the number of serving instances.
    pub fn step(&mut self) -> usize {
        self.now += TICK_MS;
        for step in self.scheduler.decide(&self.keys, self.now) {
            if self.keys.write(&step.conditions, step.changes) {
                self.events.extend(step.events);
            }
        }
        for (place, grant) in self.keys.snapshot().grants {
            self.step_agent(place, &grant);
        }
        let view = self.keys.snapshot();
        let serves = |((_, name, task), grant): &(&(String, String, u32), &Stored<Grant>)| {
            grant.record.stop_reason.is_none()
                && view.task(name, *task).is_some_and(|task| task.healthy_ms.is_some())
        };
        view.grants.iter().filter(serves).count()
    }

    /// Runs until the service converges. Returns the minimum number of serving instances.
    pub fn settle(&mut self) -> usize {
        let mut fewest = usize::MAX;
        for _ in 0..3_000 {
            fewest = fewest.min(self.step());
            let view = self.keys.snapshot();
            let record = self.record();
            let count = record.job.count as usize;
            let is_complete = !record.rollout.in_progress && view.healthy_count(&record) == count;
            let tasks = view.tasks.keys().filter(|(job, _)| job == "web").count();
            if is_complete && view.grants.len() == count && tasks == count {
                return fewest;
            }
        }
        panic!("the rollout does not finish: {:?}", self.record());
    }

    /// Returns whether the instances are evenly spread over the nodes.
    fn is_spread(&self) -> bool {
        let view = self.keys.snapshot();
        let grants_on =
            |node: u32| view.grants.keys().filter(|(n, ..)| *n == format!("n{node}")).count();
        let max_per_node = self.record().job.count.div_ceil(NODES) as usize;
        (0..NODES).all(|node| grants_on(node) <= max_per_node)
    }

    /// Returns the running commands, ordered by task number.
    pub fn commands(&self) -> Vec<String> {
        let view = self.keys.snapshot();
        let mut grants: Vec<_> =
            view.grants.iter().map(|((_, _, task), g)| (*task, g.created)).collect();
        grants.sort_unstable();
        grants.iter().map(|run| self.runs[run].1.clone()).collect()
    }
}

/// Finding obstacles takes a read of all jobs, so an update that makes progress must not ask for it.
#[test]
fn only_an_update_without_its_extra_task_may_be_blocked() {
    let mut world = World::new();
    let may_be_blocked = |world: &World| world.keys.snapshot().may_be_blocked(&world.record());
    for version in ["v1", "v2"] {
        world.deploy(&job(version, 2), false);
        assert!(may_be_blocked(&world), "{version}");
        world.step();
        assert!(world.record().rollout.in_progress && !may_be_blocked(&world), "{version}");
        world.settle();
    }
}

#[test]
fn an_update_has_all_instances_serve_all_the_time() {
    for count in [1, 3, 7] {
        let mut world = World::new();
        world.deploy(&job("v1", count), false);
        world.settle();
        assert!(world.is_spread());

        world.deploy(&job("v2", count), false);
        assert_eq!(world.settle(), count as usize, "all instances stay available");
        assert_eq!(world.commands(), vec!["v2"; count as usize]);
        assert!(world.is_spread());
        let updated = |event: &&JobEvent| matches!(event, JobEvent::Updated { version: 2, .. });
        assert_eq!(world.events.iter().filter(updated).count(), 1);

        // Redeploying the same spec does nothing unless forced.
        let before = world.runs.len();
        world.deploy(&job("v2", count), false);
        world.settle();
        assert_eq!(world.runs.len(), before);
        world.deploy(&job("v2", count), true);
        assert_eq!(world.settle(), count as usize);
        assert_eq!(world.runs.len(), before + count as usize + 1);
    }
}

/// A `once` service never exceeds its instance count, whatever is deployed.
#[test]
fn there_are_never_two_where_one_is_asked_for() {
    for count in [1, 3] {
        let mut world = World::new();
        let at_most_once = |command: &str| Job { at_most_once: true, ..job(command, count) };
        for command in ["v1", "v2", "sick", "v2", "crashes", "v1"] {
            world.deploy(&at_most_once(command), false);
            let steps = if command == "sick" { 20 } else { 250 };
            for _ in 0..steps {
                world.step();
                assert!(world.keys.snapshot().grants.len() <= count as usize);
            }
        }
        world.settle();
        assert_eq!(world.commands(), vec!["v1"; count as usize]);
        // Drain one node.
        let node = world.keys.snapshot().grants.keys().next().expect("a task is running").0.clone();
        world.keys.put(keys::drain(&node), encode(&Drain::default()), 0);
        for _ in 0..500 {
            world.step();
            assert!(world.keys.snapshot().grants.len() <= count as usize);
        }
        assert!(world.keys.snapshot().remaining_on(&node).is_empty());
    }
}

/// Checks that these tests catch the injected bugs.
#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    let bugs: [(&str, fn()); 3] = [
        (
            "service: an update starts too many instances",
            there_are_never_two_where_one_is_asked_for,
        ),
        (
            "service: an old instance does not wait for the next",
            an_update_has_all_instances_serve_all_the_time,
        ),
        ("service: a bad version is not rolled back", a_bad_version_goes_and_the_good_one_stays),
    ];
    bugs.into_iter().for_each(crate::model::tests::fake_keyspace::assert_bug_found);
}

#[test]
fn a_bad_version_goes_and_the_good_one_stays() {
    for bad in ["crashes", "sick"] {
        let mut world = World::new();
        world.deploy(&job("v1", 3), false);
        world.settle();
        let before = world.runs.clone();
        world.deploy(&job(bad, 3), false);
        assert_eq!(world.settle(), 3, "{bad}: all instances stay available");
        assert_eq!(world.commands(), ["v1"; 3]);
        let failed = world.record().rollout.failed.expect("the rollout has failed");
        assert_eq!((failed.version, failed.task), (2, 3), "{failed:?}");
        assert!(failed.reason.contains(if bad == "sick" { "checks" } else { "exit code 7" }));
        let stay = before.keys().filter(|(task, token)| {
            world
                .keys
                .snapshot()
                .grants
                .iter()
                .any(|((_, _, n), g)| (*n, g.created) == (*task, *token))
        });
        assert_eq!(stay.count(), 3, "healthy instances are not restarted");
        world.deploy(&job("v2", 3), false);
        assert_eq!((world.settle(), world.record().rollout.version), (3, 3));
        let history = world.record().rollout.past;
        assert_eq!(history.iter().map(|version| version.number).collect::<Vec<_>>(), [1]);
    }
}

#[test]
fn version_that_crashes_soon_after_it_is_healthy_does_not_count() {
    for stop_first in [false, true] {
        let mut world = World::new();
        let spec = |command: &str| Job { stop_first, ..job(command, 1) };
        world.deploy(&spec("crashes late"), false);
        for _ in 0..100 {
            world.step();
            assert!(world.record().rollout.in_progress);
        }
        world.deploy(&spec("v1"), false);
        world.settle();
        world.deploy(&spec("crashes late"), false);
        world.settle();
        assert_eq!(world.commands(), ["v1"]);
        assert_eq!(world.record().rollout.failed.map(|failed| failed.version), Some(3));
    }
}

#[test]
fn agent_whose_clock_is_slightly_ahead_does_not_shorten_the_trial() {
    let mut world = World::new();
    world.deploy(&job("v1", 1), false);
    while world.step() == 0 {}
    let decided = crate::model::scheduling::decide::decide(&world.keys.snapshot(), world.now - 500);
    assert_eq!(decided, []);
}

/// A new deployment or a rollback supersedes a stuck rollout at once.
#[test]
fn a_later_version_does_not_wait_for_an_update_that_hangs() {
    for taken_back in [false, true] {
        let mut world = World::new();
        world.deploy(&job("v1", 3), false);
        world.settle();
        let mut fewest = 3;
        for hangs in ["sick", "v2", "sick"] {
            world.deploy(&job(hangs, 3), false);
            fewest = (0..10).map(|_| world.step()).min().unwrap().min(fewest);
        }
        let started_ms = world.now;
        if taken_back {
            let record =
                world.record().with_rollback(None, world.now).expect("an earlier version exists");
            world.keys.put(keys::job("web"), encode(&record), 0);
        } else {
            world.deploy(&job("v2", 3), false);
        }
        assert_eq!((world.settle().min(fewest), world.now - started_ms < 60_000), (3, true));
        assert_eq!(world.commands(), [if taken_back { "v1" } else { "v2" }; 3]);
        // Version numbers are never reused.
        world.deploy(&job("v2", 3), true);
        assert!(world.record().rollout.version >= 5, "{:?}", world.record().rollout);
    }
}

#[test]
fn who_goes_back_finds_another_version() {
    let mut world = World::new();
    for (command, force_restart) in [("v1", false), ("v2", false), ("v2", true), ("v2", true)] {
        world.deploy(&job(command, 1), force_restart);
        world.settle();
    }
    let mut roll_back = |to| {
        let record = world.record().with_rollback(to, world.now)?;
        world.keys.put(keys::job("web"), encode(&record), 0);
        world.settle();
        Ok::<_, String>(world.commands().remove(0))
    };
    assert_eq!(roll_back(None), Ok("v1".into()));
    assert_eq!(roll_back(Some(4)), Ok("v2".into()));
    assert!(roll_back(Some(77)).is_err_and(|error| error.contains("can only return to")));
}

/// Spreading ignores the rollout's extra instance, which is removed at the end.
#[test]
fn what_came_together_is_spread_by_an_update() {
    let mut world = World::new();
    let entries = world.keys.entries.clone();
    (2..=i64::from(NODES)).for_each(|session| world.keys.end_session(session));
    world.deploy(&job("v1", 3), false);
    world.settle();
    assert!(!world.is_spread());
    for (key, entry) in entries.into_iter().filter(|(_, entry)| entry.session > 1) {
        let key = String::from_utf8(key.to_vec()).unwrap();
        world.keys.put(key, entry.value, entry.session);
    }
    world.deploy(&job("v2", 3), false);
    assert_eq!(world.settle(), 3);
    assert!(world.is_spread());
}

#[test]
fn more_and_fewer_instances() {
    let mut world = World::new();
    world.deploy(&job("v1", 2), false);
    world.settle();
    let first: Vec<_> = world.runs.keys().copied().collect();
    for (count, runs) in [(5, 5), (1, 5), (2, 6)] {
        world.deploy(&job("v1", count), false);
        assert!(world.settle() >= 1);
        assert_eq!((world.commands().len(), world.runs.len()), (count as usize, runs));
    }
    assert!(first.iter().all(|run| world.runs.contains_key(run)));
    let surplus = |event: &&JobEvent| matches!(event, JobEvent::Surplus { .. });
    assert_eq!(world.events.iter().filter(surplus).count(), 4);
}

#[test]
fn a_first_version_that_crashes_is_tried_again() {
    let mut world = World::new();
    world.deploy(&job("crashes", 1), false);
    for _ in 0..100 {
        world.step();
    }
    let view = world.keys.snapshot();
    let record = world.record();
    let failed = view.failure(&record, world.now).expect("the version is reported as failed");
    assert_eq!((failed.version, &*failed.stderr), (1, "it was me"));
    let crashing = job_totals(&view, world.now).crashing;
    assert!(crashing.len() == 1 && crashing[0].1.contains("exit code 7"), "{crashing:?}");
    assert!(record.rollout.in_progress && world.runs.len() > 4, "{}", world.runs.len());
    // A new version skips the restart backoff.
    world.deploy(&job("v1", 1), false);
    let started_ms = world.now;
    world.settle();
    assert!(world.now - started_ms < 13_000, "{}", world.now - started_ms);
}

/// Instances on a draining node stop only after their replacements run.
#[test]
fn a_node_is_empty_and_nobody_missed_it() {
    for count in [1, 3, 6] {
        let mut world = World::new();
        world.deploy(&job("v1", count), false);
        world.settle();
        let (node, ..) =
            world.keys.snapshot().grants.keys().next().expect("a task is running").clone();
        let remaining = world.keys.snapshot().remaining_on(&node).len();
        world.keys.put(keys::drain(&node), encode(&Drain::default()), 0);
        let mut fewest = usize::MAX;
        for _ in 0..500 {
            fewest = fewest.min(world.step());
        }
        assert_eq!(world.settle(), count as usize);
        assert_eq!((fewest, world.keys.snapshot().remaining_on(&node).len()), (count as usize, 0));
        let moved = |event: &&JobEvent| matches!(event, JobEvent::Moved { .. });
        assert_eq!(world.events.iter().filter(moved).count(), remaining);
        assert_eq!(world.record().rollout.version, 1);
        // Ending the drain makes the node schedulable, but moves nothing back.
        world.keys.write(&[], vec![Change::Delete(keys::drain(&node))]);
        let runs = world.runs.len();
        world.settle();
        assert_eq!(world.runs.len(), runs);
        world.deploy(&job("v1", 9), false);
        world.settle();
        assert!(!world.keys.snapshot().remaining_on(&node).is_empty());
    }
}

#[test]
fn a_drain_does_not_stop_a_once_service_that_has_nowhere_to_go() {
    let mut world = World::new();
    let label = |world: &mut World, node: &str| {
        let Stored { mut record, session, .. } = world.keys.snapshot().offers[node].clone();
        record.attributes.insert("disk".into(), "ssd".into());
        world.keys.put(keys::offer(node), encode(&record), session);
    };
    label(&mut world, "n0");
    let ssd = crate::JobConstraint { attribute: "disk".into(), equals: true, value: "ssd".into() };
    world.deploy(&Job { at_most_once: true, constraints: vec![ssd], ..job("v1", 1) }, false);
    world.settle();

    world.keys.put(keys::drain("n0"), encode(&Drain::default()), 0);
    for _ in 0..100 {
        assert_eq!(world.step(), 1, "the service stays available");
    }
    assert_eq!(world.keys.snapshot().remaining_on("n0"), ["web/0"]);
    assert!(world.keys.snapshot().explain_blocked_drain("web", world.now).is_some());

    label(&mut world, "n1");
    assert!(world.keys.snapshot().explain_blocked_drain("web", world.now).is_none());
    for _ in 0..100 {
        world.step();
    }
    assert_eq!(world.keys.snapshot().remaining_on("n1"), ["web/0"]);
}

#[test]
fn crowded_instances_spread_out_unless_they_would_have_to_stop_first() {
    for (stop_first, expected) in [(false, [1, 1, 1]), (true, [3, 0, 0])] {
        let mut world = World::new();
        let away = ["n1", "n2"].map(keys::drain);
        away.iter().for_each(|key| world.keys.put(key.clone(), encode(&Drain::default()), 0));
        world.deploy(&Job { stop_first, ..job("v1", 3) }, false);
        world.settle();
        world.keys.write(&[], away.map(Change::Delete).into());
        assert!(next_move(&world.keys.snapshot(), &(0..=0), world.now).is_none());
        let placed = 0..=world.keys.snapshot().last_placement();
        for _ in 0..400 {
            if let Some(next) = next_move(&world.keys.snapshot(), &placed, world.now) {
                assert!(world.keys.write(&next.write.conditions, next.write.changes));
            }
            assert!(world.step() >= 3);
        }
        let view = world.keys.snapshot();
        assert_eq!(["n0", "n1", "n2"].map(|node| view.remaining_on(node).len()), expected);
    }
}

#[test]
fn two_once_services_do_not_stop_for_the_same_room() {
    let mut world = World::new();
    // Only n0 exists at first, and both services fill it.
    let spare = world.keys.snapshot().offers["n1"].clone();
    (2..=i64::from(NODES)).for_each(|session| world.keys.end_session(session));
    for name in ["db", "web"] {
        let job = Job { name: name.into(), at_most_once: true, cores_milli: 2_000, ..job("v1", 1) };
        world.keys.put(
            keys::job(name),
            encode(&JobRecord::from_submission(&job, None, world.now)),
            0,
        );
    }
    for _ in 0..100 {
        world.step();
    }
    assert_eq!(world.keys.snapshot().remaining_on("n0").len(), 2);

    let small_offer = NodeOffer { cores_milli: 2_000, ..spare.record };
    world.keys.put(keys::offer("n1"), encode(&small_offer), spare.session);
    world.keys.put(keys::drain("n0"), encode(&Drain::default()), 0);
    for _ in 0..100 {
        world.step();
    }
    let view = world.keys.snapshot();
    assert_eq!((view.remaining_on("n0").len(), view.remaining_on("n1").len()), (1, 1));
}
