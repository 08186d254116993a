//! Rebalancing and the prediction of a loss, with the real scheduler and agents that never fail.

mod replay;
mod what_if;

use crate::model::scheduling::decide::decide;
use crate::model::scheduling::rebalance::{
    SETTLE_MS, crowded_services, rebalance, withdraw_failed_move,
};
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::tests::together::store::Store;
use crate::{
    Attempt, Drain, Job, JobEvent, JobRecord, NodeOffer, NodeRecord, RunEnd, StopReason,
    TaskRecord, TaskState, VolumeMount, VolumeRecord,
};
use synod_base::Rng;
use synod_client::Change;
use synod_jobs_placement::MoveReason;
use synod_jobs_rules::rebalance::next_move;

const MIB: u64 = 1 << 20;
const STEP_MS: u64 = 10_000;

#[derive(Clone, Default)]
struct Fleet {
    store: Store,
    now_ms: u64,
    moves: Vec<(String, MoveReason)>,
    /// The service that has an incident.
    harmed: &'static str,
    /// The node on which no instance becomes healthy.
    broken: &'static str,
    /// Whether the instances there also exit.
    crashes: bool,
}

/// Returns a service with Compose's defaults.
fn service(name: &str, count: u32) -> Job {
    Job {
        command: vec!["serve".into()],
        count,
        cores_milli: 10,
        memory: 32 * MIB,
        memory_max: Some(1 << 40),
        stop_first: true,
        ..Job::service(name)
    }
}

fn with_volume(job: Job) -> Job {
    Job { volumes: vec![VolumeMount::new(format!("{}-data", job.name), "/data")], ..job }
}

impl Fleet {
    fn new(nodes: &[&str], memory: u64) -> Fleet {
        let mut fleet = Fleet::default();
        nodes.iter().for_each(|node| fleet.join(node, memory));
        fleet
    }

    fn join(&mut self, node: &str, memory: u64) {
        let attributes = [("node", node)];
        let offer = NodeOffer {
            machine: node.into(),
            cores_milli: 4_000,
            memory,
            attributes: attributes.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            ..NodeOffer::default()
        };
        let session = self.store.new_id();
        self.store.put(keys::offer(node), encode(&offer), session);
        self.store.put(keys::node(node), encode(&NodeRecord::new(&offer, session, self.now_ms)), 0);
    }

    fn lose(&mut self, node: &str) {
        self.store.end_session(self.store.view.offers[node].session);
    }

    fn submit(&mut self, job: &Job) {
        let record = JobRecord::from_submission(job, None, self.now_ms);
        self.store.put(keys::job(&job.name), encode(&record), 0);
    }

    fn deploy(&mut self, jobs: &[Job]) {
        jobs.iter().for_each(|job| self.submit(job));
        self.run(6);
    }

    /// Records a measurement of each of a service's instances.
    fn measure(&mut self, job: &str, bytes: u64) {
        for number in 0..self.store.view.jobs[job].record.job.count {
            let mut record = self.store.view.task(job, number).unwrap().clone();
            record.peaks.record(bytes, self.now_ms);
            self.store.put(keys::task(job, number), encode(&record), 0);
        }
    }

    fn run_agents(&mut self) {
        for ((node, job, number), grant) in self.store.view.grants.clone() {
            let previous = self.store.view.task(&job, number).cloned();
            let record = match &grant.record.stop_reason {
                Some(reason) => {
                    let end = match reason.clone() {
                        StopReason::Preempted { preemptor } => RunEnd::Preempted { preemptor },
                        StopReason::Stopped => RunEnd::Stopped,
                    };
                    self.store.write(&[], vec![Change::Delete(keys::grant(&node, &job, number))]);
                    let waiting = TaskRecord::transition(previous.as_ref(), TaskState::Waiting);
                    waiting.with_attempt(Attempt::new(&node, end, self.now_ms))
                }
                None if self.crashes && node == self.broken => {
                    self.store.write(&[], vec![Change::Delete(keys::grant(&node, &job, number))]);
                    let waiting = TaskRecord::transition(previous.as_ref(), TaskState::Waiting);
                    waiting.with_attempt(Attempt::new(
                        &node,
                        RunEnd::Exited { code: 1 },
                        self.now_ms,
                    ))
                }
                None if matches!(previous.as_ref().unwrap().state, TaskState::Running { .. }) => {
                    continue;
                }
                None => {
                    for name in &grant.record.extras.volumes {
                        let volume =
                            self.store.view.volumes[&(name.clone(), number)].record.clone();
                        let created = VolumeRecord { initialized: true, ..volume };
                        self.store.put(keys::volume(name, number), encode(&created), 0);
                    }

                    let healthy_ms = (node != self.broken).then_some(self.now_ms);
                    let address = String::new();
                    let state = TaskState::Running {
                        node,
                        address,
                        token: grant.created,
                        since_ms: self.now_ms,
                    };
                    TaskRecord { healthy_ms, ..TaskRecord::transition(previous.as_ref(), state) }
                }
            };
            self.store.put(keys::task(&job, number), encode(&record), 0);
        }
    }

    /// Runs the scheduler, the rebalancer and the agents, and checks each move.
    fn run(&mut self, steps: usize) {
        for _ in 0..steps {
            self.now_ms += STEP_MS;
            let mut txns = decide(&self.store.view, self.now_ms);
            txns.extend(withdraw_failed_move(&self.store.view, self.now_ms));
            txns.extend(rebalance(&self.store.view, &|job| job == self.harmed, self.now_ms));

            for txn in txns {
                if self.store.write(&txn.conditions, txn.changes)
                    && let [JobEvent::Rebalanced { job, rebalancing, .. }] = &txn.events[..]
                {
                    assert!(self.store.view.serving_counts()[job] > 0, "{job} is down");
                    self.moves.push((job.clone(), rebalancing.reason));
                }
            }
            self.run_agents();
        }
    }

    /// Returns the nodes of a service's instances, sorted.
    fn nodes_of(&self, job: &str) -> Vec<&str> {
        let own = self.store.view.grants.keys().filter(|key| key.1 == job);
        own.map(|key| key.0.as_str()).collect()
    }

    fn crowded(&self) -> Vec<String> {
        crowded_services(&self.store.view, self.now_ms).into_iter().map(|found| found.job).collect()
    }
}

#[test]
fn replicas_spread_out_after_a_join_and_after_a_return_and_nothing_else_moves() {
    for stop_first in [true, false] {
        let mut fleet = Fleet::new(&["a"], 4 << 30);
        let web = Job { stop_first, ..service("web", 3) };
        fleet.deploy(&[web, service("beat", 1), with_volume(service("db", 1))]);
        assert!(fleet.crowded().is_empty());

        fleet.join("b", 4 << 30);
        fleet.join("c", 4 << 30);
        fleet.run((SETTLE_MS / STEP_MS - 1) as usize);
        assert_eq!(fleet.crowded(), ["web"]);
        assert!(fleet.moves.is_empty(), "the machines are too new");

        fleet.run(40);
        assert_eq!(fleet.nodes_of("web"), ["a", "b", "c"]);
        assert!(fleet.crowded().is_empty());

        fleet.lose("c");
        fleet.run(10);
        fleet.join("c", 4 << 30);
        fleet.run(200);
        assert_eq!(fleet.nodes_of("web"), ["a", "b", "c"]);
        assert_eq!(fleet.moves, vec![("web".to_owned(), MoveReason::SharedMachine); 3]);
    }
}

#[test]
fn service_waits_for_its_incident_its_update_and_a_drain() {
    let mut crowded = Fleet::new(&["a"], 4 << 30);
    crowded.deploy(&[service("web", 2)]);
    crowded.join("b", 4 << 30);
    crowded.now_ms += SETTLE_MS;
    let is_due = |fleet: &Fleet| {
        rebalance(&fleet.store.view, &|job| job == fleet.harmed, fleet.now_ms).is_some()
    };
    assert!(is_due(&crowded));

    assert!(!is_due(&Fleet { harmed: "web", ..crowded.clone() }));

    let mut updating = crowded.clone();
    updating.store.view.jobs.get_mut("web").unwrap().record.rollout.in_progress = true;
    assert!(!is_due(&updating));

    for node in ["a", "b"] {
        let mut draining = crowded.clone();
        draining.store.put(keys::drain(node), encode(&Drain::default()), 0);
        assert!(!is_due(&draining), "{node}");
    }
}

#[test]
fn late_move_fails_if_the_other_instance_has_become_unhealthy() {
    let mut fleet = Fleet::new(&["a"], 4 << 30);
    fleet.deploy(&[service("web", 2)]);
    fleet.join("b", 4 << 30);
    let txn = rebalance(&fleet.store.view, &|_| false, fleet.now_ms + SETTLE_MS).unwrap();
    assert!(fleet.clone().store.write(&txn.conditions, txn.changes.clone()));

    let unhealthy =
        TaskRecord { healthy_ms: None, ..fleet.store.view.task("web", 0).unwrap().clone() };
    fleet.store.put(keys::task("web", 0), encode(&unhealthy), 0);
    assert!(!fleet.store.write(&txn.conditions, txn.changes));
}

#[test]
fn broken_machine_gets_one_instance_and_no_second() {
    let mut fleet = Fleet { broken: "b", ..Fleet::new(&["a"], 4 << 30) };
    fleet.deploy(&[service("api", 2), service("web", 2)]);
    fleet.join("b", 4 << 30);
    fleet.run(200);

    assert_eq!(fleet.moves.len(), 1);
}

#[test]
fn start_first_move_that_fails_is_withdrawn_and_tried_again_only_hours_later() {
    for (crashes, steps) in [(true, 12), (false, 120)] {
        let mut fleet = Fleet { broken: "b", crashes, ..Fleet::new(&["a"], 4 << 30) };
        fleet.deploy(&[Job { stop_first: false, ..service("api", 2) }, service("web", 2)]);
        let placed_at = fleet.store.view.last_placement();
        fleet.join("b", 4 << 30);
        fleet.run(steps);

        let view = &fleet.store.view;
        assert!(view.is_at_rest("api") && view.task("api", 2).is_none(), "crashes: {crashes}");
        assert!(view.grants.values().all(|grant| grant.created <= placed_at), "all have stayed");
        assert!(next_move(view, &(0..=placed_at), fleet.now_ms).is_none());
        assert!(!crowded_services(view, fleet.now_ms)[0].is_movable);

        fleet.run(200);
        assert_eq!(fleet.moves.len(), 1, "no other service tries that machine");

        fleet.broken = "";
        fleet.now_ms += 3_600_000;
        fleet.run(30);
        assert_eq!([fleet.nodes_of("api"), fleet.nodes_of("web")], [["a", "a"], ["a", "b"]]);

        fleet.now_ms += 5 * 3_600_000;
        fleet.run(30);
        assert_eq!(fleet.nodes_of("api"), ["a", "b"]);
    }
}

#[test]
fn peak_blocks_no_start_and_sets_no_limit() {
    let mut fleet = Fleet::new(&["a", "b"], 1 << 30);
    fleet.deploy(&[service("big", 1)]);
    fleet.measure("big", 8 << 30);
    fleet.lose("a");
    fleet.run(3);

    assert_eq!(fleet.nodes_of("big"), ["b"]);
    assert!(fleet.store.view.grants.values().all(|grant| grant.record.memory == 32 * MIB));
    assert_eq!(fleet.store.view.peak_memory(&service("big", 1)), 8 << 30);
}

#[test]
fn only_an_overfull_machine_sheds_an_instance_and_only_to_one_with_headroom() {
    for (database_mib, other_mib, expected) in [(690, 0, 0), (750, 0, 1), (750, 650, 0)] {
        let mut fleet = Fleet::new(&["a"], 1_000 * MIB);
        fleet.deploy(&[with_volume(service("db", 1))]);
        fleet.join("b", 1_000 * MIB);
        fleet.deploy(&[service("web", 2)]);
        fleet.join("c", 1_000 * MIB);
        fleet.deploy(&[with_volume(service("cache", 1))]);
        assert_eq!([fleet.nodes_of("web"), fleet.nodes_of("cache")].concat(), ["a", "b", "c"]);

        fleet.measure("db", database_mib * MIB);
        fleet.measure("web", 300 * MIB);
        fleet.measure("cache", other_mib * MIB);
        fleet.run(200);
        assert_eq!(fleet.moves, vec![("web".to_owned(), MoveReason::OverfullMachine); expected]);
    }
}

/// Time leaps past every cooldown, so that only the ranking can end the moves.
#[test]
fn moves_come_to_an_end_in_random_clusters() {
    let mut moves = 0;
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let mut fleet = Fleet::new(&["a"], 1_000 * MIB);
        let names = ["p", "q", "r", "s"];
        let random =
            |name| Job { stop_first: rng.one_in(2), ..service(name, 1 + rng.below(3) as u32) };
        fleet.deploy(&names.map(random));
        names.iter().for_each(|name| fleet.measure(name, rng.below(500) * MIB));
        ["b", "c"].iter().for_each(|node| fleet.join(node, (500 + rng.below(1_500)) * MIB));

        let rests = (0..20).any(|_| {
            let before = fleet.moves.len();
            fleet.now_ms += 86_400_000;
            fleet.run(12);
            fleet.moves.len() == before
        });
        assert!(rests, "seed {seed}: {:?}", fleet.moves);
        moves += fleet.moves.len();
    }
    assert!(moves > 80, "{moves}");
}

#[test]
fn only_instance_stays_on_an_overfull_machine() {
    let mut fleet = Fleet::new(&["a"], 1_000 * MIB);
    let counter = Job { stop_first: false, ..service("counter", 1) };
    fleet.deploy(&[with_volume(service("db", 1)), counter]);
    fleet.join("b", 1_000 * MIB);

    fleet.measure("db", 750 * MIB);
    fleet.measure("counter", 400 * MIB);
    fleet.run(50);

    assert_eq!(fleet.moves, []);
}

#[test]
fn machine_that_was_lost_twice_is_not_refilled_for_a_while() {
    let mut fleet = Fleet::new(&["a", "b"], 4 << 30);
    fleet.deploy(&[service("web", 2)]);

    for expected in [["a", "b"], ["a", "a"]] {
        fleet.lose("b");
        fleet.run(70);
        fleet.join("b", 4 << 30);
        fleet.run(70);
        assert_eq!(fleet.nodes_of("web"), expected);
    }

    fleet.run(300);
    assert_eq!(fleet.nodes_of("web"), ["a", "b"]);
}
