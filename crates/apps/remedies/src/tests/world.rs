//! A cluster with the real scheduler, releases and remedies, and simulated programs.

use crate::{InstanceLoad, Ledger, Observations, Outcome, Switch, advance};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_client::{Change, Condition, Entry};
use synod_forecast::{Forecast, Trend};
use synod_jobs::model::releases::verdict::{
    Judgement, Measure, Regression, Subject, Verdict, watches,
};
use synod_jobs::model::releases::{
    self, Advance, Cluster, Deployment, Intent, ReleaseRequest, Service, Unrestricted, submit,
};
use synod_jobs::model::scheduling::decide::{Transaction, decide};
use synod_jobs::model::spec::features::LEVEL_ATTRIBUTE;
use synod_jobs::model::state::keys;
use synod_jobs::model::state::records::encode;
use synod_jobs::{
    Entries, Fault, Job, JobError, JobSnapshot, NodeOffer, StopReason, TaskRecord, TaskState,
};

pub const TICK_MS: u64 = 5_000;
/// A leaking run gains one unit of memory in each second.
const MEMORY_LIMIT: f64 = 600.0;

/// Returns a service that allows all remedies. Its command says how it behaves.
pub fn service(application: &str, name: &str, command: &str, count: u32) -> Job {
    let mut job = Job {
        command: vec![command.into()],
        count,
        remedies: Fault::ALL.into(),
        ..Job::service(&format!("{application}-{name}"))
    };
    job.set_application(application);
    job
}

#[derive(Default)]
pub struct World {
    entries: BTreeMap<Bytes, Entry>,
    revision: i64,
    pub jobs: JobSnapshot,
    pub now_ms: u64,
    /// The runs that answer nothing, by service, number and token.
    pub hung: BTreeSet<(String, u32, i64)>,
    /// The services whose connections wait for a peer.
    pub waiting: BTreeSet<String>,
    pub has_operation: bool,
    /// The service of each run that was stopped for a remedy.
    pub restarts: Vec<String>,
    pub oom_kills: u32,
}

impl World {
    pub fn new() -> World {
        let mut world = World { now_ms: 1_000_000, ..World::default() };
        let level = synod_base::Version::CURRENT.to_string();
        let attributes = [(LEVEL_ATTRIBUTE, level.as_str()), ("node", "n")];
        let offer = NodeOffer {
            machine: "m".into(),
            cores_milli: 8_000,
            memory: 16 << 30,
            attributes: attributes.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            ..NodeOffer::default()
        };
        world.put(Change::Put(keys::offer("n"), encode(&offer), 1));
        world
    }

    pub fn put(&mut self, change: Change) {
        self.write(Transaction {
            events: Vec::new(),
            conditions: Vec::new(),
            changes: vec![change],
        });
    }

    pub fn pause(&mut self, is_paused: bool) {
        self.put(Switch { is_paused, ..Switch::default() }.put());
    }

    pub fn write(&mut self, transaction: Transaction) -> bool {
        let entry = |key: &String| self.entries.get(key.as_bytes());
        let holds = |condition: &Condition| match condition {
            Condition::Created(key, revision) => entry(key).map_or(0, |it| it.created) == *revision,
            Condition::Modified(key, revision) => {
                entry(key).map_or(0, |it| it.modified) == *revision
            }
        };
        if !transaction.conditions.iter().all(holds) {
            return false;
        }

        self.revision += 1;
        for change in transaction.changes {
            match change {
                Change::Put(key, value, session) => {
                    let created =
                        self.entries.get(key.as_bytes()).map_or(self.revision, |old| old.created);
                    self.entries.insert(
                        key.into(),
                        Entry { value, created, modified: self.revision, session },
                    );
                }
                Change::Delete(key) => drop(self.entries.remove(key.as_bytes())),
                Change::DeleteAll(prefix) => {
                    self.entries.retain(|key, _| !key.starts_with(prefix.as_bytes()))
                }
            }
        }
        self.jobs = JobSnapshot::from_entries(&self.entries);
        true
    }

    pub fn with_cluster<T>(&self, work: impl FnOnce(Cluster<'_>) -> T) -> T {
        let read = |from: Bytes, to: Bytes, _| -> Result<Entries, JobError> {
            Ok(self
                .entries
                .range(from..to)
                .map(|(key, entry)| (key.clone(), entry.clone()))
                .collect())
        };
        work(Cluster { jobs: &self.jobs, read: &read, now_ms: self.now_ms })
    }

    fn plan(&self, request: &ReleaseRequest) -> Vec<Transaction> {
        let planned = self
            .with_cluster(|cluster| submit(cluster, (request, 0), &Unrestricted, &|_| Ok(None)));
        planned.unwrap().transactions
    }

    pub fn deploy(&mut self, jobs: &[Job]) {
        let services =
            jobs.iter().map(|job| Service::new(job.name.clone(), Some(job.clone()))).collect();
        let request = ReleaseRequest {
            application: jobs[0].application_name().into(),
            id: 2 * self.revision as u64,
            dry_run: false,
            intent: Intent::Deploy(Deployment { services, ..Deployment::default() }.into()),
            seen: None,
        };
        for transaction in self.plan(&request) {
            assert!(self.write(transaction));
        }
    }

    /// Stores a verdict on the newest release of `shop`.
    pub fn judge(&mut self, verdict: Verdict) {
        let subject =
            Subject { measure: Measure::ServerErrors, part: String::new(), job: "shop-web".into() };
        let is_final = verdict == Verdict::Worse;
        let regressions =
            Vec::from_iter(is_final.then_some(Regression { subject, before: 0.0, after: 0.5 }));
        let judgement = Judgement { verdict, regressions, is_final };

        let writes: Vec<Transaction> = self.with_cluster(|cluster| {
            let all = watches(cluster, "shop").unwrap().into_iter();
            all.filter_map(|watch| watch.conclude(cluster, Some(judgement.clone()))).collect()
        });
        writes.into_iter().for_each(|write| assert!(self.write(write)));
    }

    /// Returns the service, the number, the token and the start of each run.
    pub fn runs(&self) -> Vec<(String, u32, i64, u64)> {
        let runs =
            self.jobs.tasks.iter().filter_map(|((job, number), task)| match task.record.state {
                TaskState::Running { token, since_ms, .. } => {
                    Some((job.clone(), *number, token, since_ms))
                }
                _ => None,
            });
        runs.collect()
    }

    /// Makes the first `count` instances of a service hang.
    pub fn hang(&mut self, service: &str, count: u32) {
        let own =
            self.runs().into_iter().filter(|(job, number, ..)| job == service && *number < count);
        self.hung.extend(own.map(|(job, number, token, _)| (job, number, token)));
    }

    fn command(&self, service: &str) -> &str {
        &self.jobs.jobs[service].record.job.command[0]
    }

    fn observe(&self) -> Observations {
        let mut seen = Observations::default();
        let mut answering = BTreeSet::new();

        for (service, number, run, since_ms) in self.runs() {
            let command = self.command(&service);
            let is_hung = command == "hangs" || self.hung.contains(&(service.clone(), number, run));
            let leaks = command == "leaks" || command == "second leaks" && number == 1;
            let used = if leaks { (self.now_ms - since_ms) as f64 / 1e3 } else { 10.0 };
            let answered = if is_hung { 0.0 } else { 30.0 };
            let load = InstanceLoad {
                answered,
                answered_earlier: answered,
                timeouts: 30.0 - answered,
                is_waiting: self.waiting.contains(&service),
                cores: 0.0,
                memory: Some(used),
            };
            seen.loads.insert((service.clone(), number), load);

            if used >= 200.0 {
                let trend = Trend { at_ms: self.now_ms, used, per_second: 1.0, ..Trend::default() };
                let limit = Some(MEMORY_LIMIT);
                seen.forecasts.push(Forecast {
                    service: service.clone(),
                    name: format!("{number}@n"),
                    run,
                    used,
                    limit,
                    trend,
                    ..Forecast::default()
                });
            }
            let services = if is_hung { &mut seen.hung } else { &mut answering };
            services.insert(service);
        }

        seen.hung.retain(|service| !answering.contains(service));
        seen
    }

    pub fn ledger(&self) -> Ledger {
        self.with_cluster(|cluster| Ledger::read(cluster.read)).unwrap()
    }

    pub fn outcomes(&self) -> Vec<Outcome> {
        self.ledger().remedies(&self.jobs).map(|remedy| remedy.outcome).collect()
    }

    /// Returns the writes of a leader that has just been elected.
    pub fn lead(&self) -> Vec<Transaction> {
        let steps = self.with_cluster(|cluster| {
            advance(cluster, &self.ledger(), &self.observe(), &|_| self.has_operation)
        });

        let mut writes = Vec::new();
        for step in steps {
            let Some(request) = step.rollback else {
                writes.push(step.transaction);
                continue;
            };
            writes.extend(self.plan(&request));
            let last = writes.last_mut().unwrap();
            last.conditions.extend(step.transaction.conditions);
            last.changes.extend(step.transaction.changes);
        }
        writes
    }

    /// Advances the time, the releases, the scheduler and the programs.
    pub fn tick(&mut self) {
        self.now_ms += TICK_MS;
        for application in Vec::from_iter(self.jobs.targets.keys().cloned()) {
            let task =
                self.with_cluster(|cluster| releases::advance(cluster, &application)).unwrap();
            if let Some(Advance::Commit(write) | Advance::Finish(_, write)) = task {
                self.write(write);
            }
        }
        for write in decide(&self.jobs, self.now_ms) {
            self.write(write);
        }

        for ((node, job, number), grant) in self.jobs.grants.clone() {
            let before = self.jobs.task(&job, number).cloned();
            let since_ms = grant.record.since_ms;
            let is_killed = self.command(&job) == "leaks"
                && (self.now_ms - since_ms) as f64 / 1e3 >= MEMORY_LIMIT;
            self.oom_kills += u32::from(is_killed);

            let record = if is_killed || grant.record.stop_reason.is_some() {
                let is_remedy = grant.record.stop_reason == Some(StopReason::hang())
                    || grant.record.should_restart;
                self.restarts.extend(is_remedy.then(|| job.clone()));
                self.put(Change::Delete(keys::grant(&node, &job, number)));
                TaskRecord::transition(before.as_ref(), TaskState::Waiting)
            } else {
                let state = TaskState::Running {
                    node,
                    address: String::new(),
                    token: grant.created,
                    since_ms,
                };
                TaskRecord {
                    healthy_ms: Some(since_ms),
                    ..TaskRecord::transition(before.as_ref(), state)
                }
            };
            if before.as_ref() != Some(&record) {
                self.put(Change::Put(keys::task(&job, number), encode(&record), 0));
            }
        }
    }

    /// Runs without faults. Returns the fewest runs that there were.
    pub fn run(&mut self, seconds: u64) -> usize {
        let mut fewest = usize::MAX;
        for _ in 0..seconds * 1_000 / TICK_MS {
            self.tick();
            for write in self.lead() {
                assert!(self.write(write));
            }
            fewest = fewest.min(self.runs().len());
        }
        fewest
    }
}
