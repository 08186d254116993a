//! Compares the incremental scheduler with a full recomputation, and counts its work.

use crate::model::run_outcome::{RestartPolicy, RunInfo, RunOutcome, task_record};
use crate::model::scheduling::decide::{FINISHED_JOBS_MAX, Transaction, decide, next_timer_ms};
use crate::model::scheduling::incremental::{Round, Scheduler};
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::state::snapshot::GrantKey;
use crate::model::tests::fake_keyspace::FakeKeyspace;
use crate::{
    BalancerLoad, Drain, Entries, ExtraAllocation, Gpu, GpuRequest, Grant, Job, JobEvent,
    JobRecord, JobSnapshot, LicencePool, NodeOffer, NodeRecord, Port, QueueShare, RunEnd,
    ScalingPolicy, Schedule, Stored, Strategy, TaskRecord, TaskState, VolumeMount,
};
use std::collections::BTreeMap;
use synod_base::Rng;
use synod_client::Change;
use synod_jobs_placement::{Requirements, ReservationRequest, Resources};
use synod_jobs_rules::status::totals::job_totals;

/// An incremental scheduler that checks each of its rounds.
#[derive(Default)]
pub(crate) struct CheckedScheduler {
    scheduler: Scheduler,
    seen: Entries,
    /// The rounds that left some records out.
    partial_rounds: usize,
}

impl CheckedScheduler {
    /// Returns a round's transactions, which must be those of a full recomputation.
    pub fn decide(&mut self, store: &FakeKeyspace, now_ms: u64) -> Vec<Transaction> {
        for key in self.seen.keys().chain(store.entries.keys()) {
            if self.seen.get(key) != store.entries.get(key) {
                self.scheduler.apply(key, store.entries.get(key));
            }
        }
        self.seen.clone_from(&store.entries);
        let Round { transactions, timer_ms, examined } = self.scheduler.round(now_ms);
        // The store's own snapshot is incremental too.
        let mut view = JobSnapshot::from_entries(&store.entries);
        let is_scaling = |txn: &&Transaction| matches!(txn.events[..], [JobEvent::Scaled { .. }]);
        let decided: Vec<Transaction> =
            transactions.iter().filter(|txn| !is_scaling(txn)).cloned().collect();
        assert_eq!(decided, decide(&view, now_ms), "at {now_ms}");
        let record_count =
            view.jobs.len() + view.tasks.len() + view.grants.len() + view.volumes.len();
        self.partial_rounds += usize::from(examined < record_count);
        // The backoff of a stopped job's task needs no timer.
        let JobSnapshot { jobs, tasks, .. } = &mut view;
        tasks.retain(|(job, _), _| jobs.get(job).is_some_and(|stored| !stored.record.stopped));
        let needed_ms = next_timer_ms(&view, now_ms).unwrap_or(u64::MAX);
        assert!(timer_ms.unwrap_or(u64::MAX) <= needed_ms, "{timer_ms:?}, not {needed_ms} ms");
        transactions
    }
}

/// Registers a node. Nodes 0 and 1 share a machine.
fn join(store: &mut FakeKeyspace, node: u64, cores_milli: u64, session: i64) {
    let name = format!("n{node}");
    let zone = (node % 3).to_string();
    let attributes = [("node", name.as_str()), ("zone", zone.as_str())];
    let offer = NodeOffer {
        machine: node.max(1).to_string(),
        cores_milli,
        memory: 1 << 50,
        gpus: vec![Gpu { id: "0".into(), model: "T4".into(), memory: 0 }],
        ports: (1_000, 2_000),
        attributes: attributes.map(|(k, v)| (k.to_owned(), v.to_owned())).into(),
        // Some nodes only stall, and return as the same process.
        started_ms: node % 2,
        ..NodeOffer::default()
    };
    store.put(keys::offer(&name), encode(&offer), session);
    store.put(keys::node(&name), encode(&NodeRecord::new(&offer, session, 0)), 0);
}

fn service(name: &str, count: u32) -> Job {
    let mut job =
        Job { name: name.into(), count, cores_milli: 100, is_service: true, ..Job::default() };
    job.extras.ports = vec![Port { name: "http".into(), number: None }];
    job
}

fn submit(store: &mut FakeKeyspace, job: &Job, now_ms: u64) {
    store.put(keys::job(&job.name), encode(&JobRecord::from_submission(job, None, now_ms)), 0);
}

/// Records that an instance is running and healthy.
fn report_healthy(store: &mut FakeKeyspace, place: &GrantKey, before: Option<&TaskRecord>) {
    let (node, job, task) = place.clone();
    let token = store.entries[keys::grant(&node, &job, task).as_bytes()].created;
    let state = TaskState::Running { node, address: String::new(), token, since_ms: 0 };
    let record = TaskRecord { healthy_ms: Some(0), ..TaskRecord::transition(before, state) };
    store.put(keys::task(&job, task), encode(&record), 0);
}

/// A random history of users, agents and faults.
struct History {
    store: FakeKeyspace,
    rng: Rng,
    now_ms: u64,
}

impl History {
    const NODES: u64 = 6;

    fn one_in(&mut self, count: u64) -> bool {
        self.rng.below(count) == 0
    }

    fn random_job(&mut self, name: &str, is_service: bool) -> Job {
        let mut job = Job {
            is_service,
            command: vec![self.now_ms.to_string()],
            cores_milli: 250 << self.rng.below(4),
            priority: [50, 50, 20, 90][self.rng.below(4) as usize],
            queue: if self.one_in(4) { "other" } else { "default" }.into(),
            ..service(name, 1 + self.rng.below(3) as u32)
        };
        match self.rng.below(8) {
            0 => job.extras.gpus = Some(GpuRequest { milli: 400, ..GpuRequest::default() }),
            1 => job.extras.licences = [("x".to_owned(), 1)].into(),
            2 => job.extras.ports[0].number = Some(1_001),
            3 => job.preferences.strategy = Strategy::Fast,
            _ => {}
        }
        match (is_service, self.rng.below(7)) {
            (true, 0) => job.at_most_once = true,
            (true, 1) => (job.every_node, job.cores_milli) = (true, 100),
            (true, 2) => job.volumes = vec![VolumeMount::new(name, "")],
            (true, 3) => job.release_command = vec!["migrate".into()],
            (false, 0) => job.gang = true,
            (false, 1) => (job.schedule, job.count) = (Some(Schedule::new("@every 60s")), 1),
            (false, 2 | 3) => job.run_s = Some(30 + self.rng.below(300)),
            _ => {}
        }
        job
    }

    fn step_user(&mut self, view: &JobSnapshot) {
        let is_service = self.one_in(2);
        let name = format!("{}{}", if is_service { "s" } else { "b" }, self.rng.below(6));
        let job = self.random_job(&name, is_service);
        let record = match view.jobs.get(&name).map(|stored| &stored.record) {
            Some(old) if view.has_ended(old) => {
                assert!(self.store.write(&[], vec![Change::DeleteAll(keys::tasks(&name))]));
                JobRecord::from_submission(&job, Some(old), self.now_ms)
            }
            Some(old) if !is_service || old.stopped || self.one_in(3) => {
                JobRecord { stopped: true, ..old.clone() }
            }
            Some(old) if self.one_in(2) => old.with_update(&job, false, self.now_ms),
            Some(old) => {
                old.with_update(&Job { count: job.count, ..old.job.clone() }, false, self.now_ms)
            }
            None => JobRecord::from_submission(&job, None, self.now_ms),
        };
        self.store.put(keys::job(&name), encode(&record), 0);
    }

    /// Writes a key, or deletes it if it exists.
    fn toggle(&mut self, key: String, value: bytes::Bytes) {
        if self.store.entries.remove(key.as_bytes()).is_none() {
            self.store.put(key, value, 0);
        }
    }

    fn step_operator(&mut self) {
        let node = self.rng.below(Self::NODES);
        match self.rng.below(5) {
            0 => {
                let drain = Drain { force: self.one_in(2), ..Drain::default() };
                self.toggle(keys::drain(&format!("n{}", node % 2)), encode(&drain));
            }
            1 => {
                let share = QueueShare { min: 300, max: 500, ..QueueShare::default() };
                self.toggle(keys::queue("other"), encode(&share));
            }
            2 => {
                let amounts = Resources { cores: 1_000, ..Resources::default() };
                let requirements = Requirements { amounts, ..Requirements::default() };
                let request =
                    ReservationRequest { requirements, priority: 70, ..Default::default() };
                self.toggle(keys::reservation_request("1/1"), encode(&request));
            }
            3 if self.one_in(3) => {
                (2..Self::NODES).for_each(|n| self.store.end_session(1 + n as i64))
            }
            _ => self.store.end_session(1 + node as i64),
        }
    }

    fn step_agent(&mut self, view: &JobSnapshot, place: &GrantKey, grant: &Stored<Grant>) {
        let (node, job, task) = place.clone();
        let before = view.task(&job, task);
        let is_service = view.jobs.get(&job).is_some_and(|stored| stored.record.job.is_service);
        let stop_reason = grant.record.stop_reason.clone();
        if stop_reason.is_none() && !self.one_in(if is_service { 100 } else { 10 }) {
            if before.is_some_and(|task| task.healthy_ms.is_none()) {
                report_healthy(&mut self.store, place, before);
            }
            return;
        }
        let end = RunEnd::Exited { code: i32::from(self.one_in(5)) };
        let release = Change::Delete(keys::grant(&node, &job, task));
        let since_ms = grant.record.since_ms;
        let version = grant.record.version;
        let address = String::new();
        let token = grant.created;
        let at_ms = self.now_ms;
        let run_info = RunInfo { node, address, token, since_ms, at_ms, version };
        let run = RunOutcome::Ended { end, stderr: String::new() };
        let policy = RestartPolicy { max_reruns: 3, is_service, limit: None };
        let (_, record) = task_record(run, stop_reason, before, policy, run_info);
        let put = Change::Put(keys::task(&job, task), encode(&record), 0);
        assert!(self.store.write(&[], vec![put, release]));
    }

    fn step(&mut self) {
        self.now_ms += self.rng.below(3_000);
        let view = self.store.snapshot();
        for (place, grant) in &view.grants {
            if self.one_in(2) {
                self.step_agent(&view, place, grant);
            }
        }
        for node in 0..Self::NODES {
            if !view.offers.contains_key(&format!("n{node}")) && self.one_in(6) {
                join(&mut self.store, node, 4_000, 1 + node as i64);
            }
        }
        match self.rng.below(20) {
            0..5 => self.step_user(&view),
            5 => self.step_operator(),
            _ => {}
        }
    }
}

/// Runs random histories. Returns the partial rounds, and how often each event occurred.
fn compare_histories(seeds: std::ops::Range<u64>) -> (usize, BTreeMap<&'static str, u32>) {
    let mut partial_rounds = 0;
    let mut events = BTreeMap::new();
    for seed in seeds {
        println!("seed {seed}");
        let store = FakeKeyspace::default();
        let rng = Rng::new(seed);
        let mut history = History { store, rng, now_ms: 1_000_000 };
        history.store.put(keys::licences("x"), encode(&LicencePool { count: 3 }), 0);
        let mut checked = CheckedScheduler::default();
        for _ in 0..300 {
            history.step();
            for txn in checked.decide(&history.store, history.now_ms) {
                if !history.one_in(10) && history.store.write(&txn.conditions, txn.changes) {
                    txn.events.iter().for_each(|e| *events.entry(e.name()).or_insert(0) += 1);
                }
            }
        }
        partial_rounds += checked.partial_rounds;
    }
    (partial_rounds, events)
}

#[test]
fn random_histories_give_the_transactions_of_a_full_recomputation() {
    let seeds = std::env::var("SYNOD_SEEDS").map_or(12, |text| text.parse().unwrap());
    let (partial_rounds, events) = compare_histories(0..seeds);
    assert!(partial_rounds as u64 > 150 * seeds, "{partial_rounds} rounds left records out");
    let expected = "task_placed task_lost task_delayed task_leaves task_replaced task_moved \
        task_surplus run_submitted release_succeeded service_nodes_changed resources_granted";
    assert!(expected.split(' ').all(|name| events.contains_key(name)), "{events:?}");
}

/// Runs checked rounds until there is nothing to write, and returns the events.
fn run_rounds(
    checked: &mut CheckedScheduler,
    store: &mut FakeKeyspace,
    now_ms: u64,
) -> Vec<JobEvent> {
    let mut events = Vec::new();
    loop {
        let txns = checked.decide(store, now_ms);
        if txns.is_empty() {
            return events;
        }
        for txn in txns {
            if store.write(&txn.conditions, txn.changes) {
                events.extend(txn.events);
            }
        }
    }
}

/// Runs rounds and starts instances until all are healthy.
fn settle(checked: &mut CheckedScheduler, store: &mut FakeKeyspace, now_ms: u64) {
    run_rounds(checked, store, now_ms);
    let view = store.snapshot();
    for place in view.grants.keys() {
        report_healthy(store, place, view.task(&place.1, place.2));
    }
    run_rounds(checked, store, now_ms);
}

#[test]
fn oldest_parked_jobs_are_pruned() {
    let mut store = FakeKeyspace::default();
    let mut checked = CheckedScheduler::default();
    let finish = |store: &mut FakeKeyspace, number: usize| {
        let job = Job { name: format!("j{number}"), ..Job::default() };
        let record = JobRecord { job, stopped: true, ..JobRecord::default() };
        store.put(keys::job(&record.job.name), encode(&record), 0);
    };
    (0..FINISHED_JOBS_MAX).for_each(|number| finish(&mut store, number));
    assert!(run_rounds(&mut checked, &mut store, 1).is_empty());
    (0..2).for_each(|number| finish(&mut store, FINISHED_JOBS_MAX + number));
    let pruned = ["j0", "j1"].map(|job| JobEvent::Pruned { job: job.into() });
    assert_eq!(run_rounds(&mut checked, &mut store, 1), pruned);
}

#[test]
fn parked_service_is_autoscaled() {
    let mut store = FakeKeyspace::default();
    let mut checked = CheckedScheduler::default();
    join(&mut store, 0, 4_000, 1);
    let scaling = ScalingPolicy { min: 1, max: 2, requests: 10, latency_ms: None, metric: None };
    submit(&mut store, &Job { scaling: Some(scaling), ..service("web", 1) }, 0);
    let mut count_after = |load: f64, seconds: std::ops::Range<u64>| {
        let load =
            BalancerLoad { in_flight: [("web".to_owned(), load)].into(), ..Default::default() };
        store.put(keys::load("balancer"), encode(&load), 0);
        settle(&mut checked, &mut store, seconds.start * 1_000);
        for second in seconds.step_by(5) {
            run_rounds(&mut checked, &mut store, second * 1_000);
        }
        store.snapshot().jobs["web"].record.job.count
    };
    assert_eq!(count_after(5.0, 100..120), 1);
    assert_eq!(count_after(20.0, 120..140), 2);
    assert_eq!(count_after(5.0, 140..400), 2, "the history outlives parking");
    assert_eq!(count_after(5.0, 400..460), 1);
}

#[test]
fn mass_loss_is_paced_until_the_workers_return() {
    let mut store = FakeKeyspace::default();
    let mut checked = CheckedScheduler::default();
    (1..=8).for_each(|node| join(&mut store, node, 4_000, node as i64));
    submit(&mut store, &service("web", 8), 0);
    submit(&mut store, &Job { at_most_once: true, ..service("once", 8) }, 0);
    settle(&mut checked, &mut store, 1_000);
    let mut placed_at = |store: &mut FakeKeyspace, now_ms: u64| {
        let events = run_rounds(&mut checked, store, now_ms);
        let is_placed = |e: &&JobEvent| matches!(e, JobEvent::Placed { job, .. } if job == "web");
        events.iter().filter(is_placed).count()
    };
    store.end_session(8);
    assert_eq!(placed_at(&mut store, 2_000), 1, "a single loss is not paced");
    (4..=7).for_each(|session| store.end_session(session));
    assert_eq!(placed_at(&mut store, 3_000), 0);
    let view = store.snapshot();
    assert_eq!(view.task_counts(&view.jobs["once"].record)[0], 0, "these do not run any more");
    let explanation = view.explain_pending_at(&view.jobs["web"], 3_000).unwrap().to_string();
    assert!(explanation.starts_with("5 of 8 workers were lost at once"), "{explanation}");
    assert!(
        explanation.ends_with("4 instance(s) of this service will be replaced within 2 s"),
        "{explanation}"
    );
    assert_eq!((job_totals(&view, 3_000).delayed, next_timer_ms(&view, 3_000)), (4, Some(500)));
    assert_eq!(placed_at(&mut store, 3_500), 1);
    (4..=7).for_each(|node| join(&mut store, node, 4_000, 10 + node as i64));
    assert_eq!(placed_at(&mut store, 3_600), 3);
}

/// Deploys a service beside this many healthy instances, and counts the records examined for it.
fn work_of_one_deploy(tasks: u32) -> usize {
    let mut store = FakeKeyspace::default();
    (1..=100).for_each(|node| join(&mut store, node, 1_000_000, 1));
    for number in 0..tasks {
        let node = 1 + number % 100;
        let job = format!("s{}", number / 50);
        let task = number % 50;
        if task == 0 {
            let mut record = JobRecord::from_submission(&service(&job, 50), None, 0);
            record.rollout.in_progress = false;
            store.put(keys::job(&job), encode(&record), 0);
        }
        let ports = vec![1_000 + (number / 100) as u16];
        let grant = Grant {
            cores_milli: 100,
            memory: 1 << 20,
            queue: "default".into(),
            priority: 50,
            since_ms: 0,
            ends_ms: None,
            stop_reason: None,
            should_move: false,
            should_restart: false,
            rebalancing: None,
            is_fenced: None,
            version: 1,
            extras: ExtraAllocation { ports, ..ExtraAllocation::default() },
        };
        let placement = (format!("n{node}"), job, task);
        store.put(keys::grant(&placement.0, &placement.1, task), encode(&grant), 1);
        report_healthy(&mut store, &placement, None);
    }
    let mut scheduler = Scheduler::default();
    scheduler.load(&store.entries);
    assert!(scheduler.round(1_000).transactions.is_empty());
    store.changed.clear();

    submit(&mut store, &Job { min_healthy_ms: Some(0), ..service("web", 3) }, 1_000);
    let mut work = 0;
    let mut events = Vec::new();
    while !store.changed.is_empty() {
        for key in std::mem::take(&mut store.changed) {
            scheduler.apply(&key, store.entries.get(&key));
            work += 1;
        }
        let round = scheduler.round(2_000);
        work += round.examined;
        for txn in round.transactions {
            assert!(store.write(&txn.conditions, txn.changes));
            for event in txn.events {
                if let JobEvent::Placed { job, task, node, extras, .. } = &event {
                    assert_eq!(extras.ports, [1_000 + (tasks / 100) as u16], "the first free port");
                    report_healthy(&mut store, &(node.clone(), job.clone(), *task), None);
                }
                events.push(event.name());
            }
        }
    }
    assert_eq!(events, ["task_placed", "task_placed", "task_placed", "service_updated"]);
    work
}

#[test]
fn work_of_a_deploy_does_not_depend_on_other_jobs() {
    assert_eq!(work_of_one_deploy(10_000), work_of_one_deploy(500));
}
