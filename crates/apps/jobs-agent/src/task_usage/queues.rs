//! Measures the queues in Redis: those by which a service scales, the default ones of common libraries,
//! and the streams that have groups of consumers. It also measures those of RabbitMQ.
//!
//! **Invariant**: a queue that is found, and not named, counts only once it has had a consumer. Others,
//! such as dead letters, are long by design.

use super::surveys::{CLIENT_BYTES, lock, may_survey, run_script};
use super::{TaskUsage, rabbitmq};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use synod_jobs::{Database, Job, RedisQueue, now_ms};
use synod_jobs_rules::volumes::databases::{Script, script_for};
use tokio::task::JoinSet;

/// The default queues of Celery, Sidekiq, Laravel, RQ and Resque, and the databases in which to look.
const DEFAULT_QUEUES: [&str; 5] =
    ["celery", "queue:default", "queues:default", "rq:queue:default", "resque:queue:default"];
const DEFAULT_DATABASES: u32 = 2;
const TICK: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(5);
/// The time between two measurements: of a queue in use, of a Redis without one, and after a failure.
const INTERVAL_MS: u64 = 9_000;
const IDLE_INTERVAL_MS: u64 = 19_000;
const FAILURE_PAUSE_MS: u64 = 600_000;
/// An older measurement is not reported, so that it lets no service scale down.
const FRESH_MS: u64 = 30_000;
/// Maximum scripts that a node runs at once, and maximum named or found queues of one broker.
const CONCURRENT_MAX: usize = 4;
const NAMED_MAX: usize = 32;

/// The number of a database, and the key of a list or a stream.
type QueueName = (u32, String);

/// The items of a queue, including those that Celery's workers have prefetched.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QueueSample {
    pub queue: RedisQueue,
    /// The broker's instance.
    pub instance: String,
    pub items: u64,
}

/// The Redis or the RabbitMQ of a run.
#[derive(Debug)]
pub(super) struct Broker {
    job: Job,
    run_name: String,
    run_dir: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    tried_ms: u64,
    has_failed: bool,
    /// The queues that are named, or have had items.
    items: BTreeMap<QueueName, u64>,
    /// How far the search for streams has come in each database.
    cursors: [u64; DEFAULT_DATABASES as usize],
    /// The streams that its last step has found, or the queues of RabbitMQ that have had consumers.
    found: Vec<QueueName>,
}

impl Broker {
    pub fn of(job: &Job, run_name: String, run_dir: PathBuf) -> Option<Broker> {
        let is_redis = job.is_service && job.reachable_database() == Some(Database::Redis);
        let is_broker = is_redis || rabbitmq::is_server(job) && may_survey(job);
        // A server that is just starting would fail.
        let state = Mutex::new(State { tried_ms: now_ms(), ..State::default() });
        is_broker.then(|| Broker { job: job.clone(), run_name, run_dir, state })
    }

    /// Returns when it is to be measured next, if at all.
    fn due_ms(&self, has_named: bool) -> Option<u64> {
        let state = lock(&self.state);
        let interval_ms = match has_named {
            true => INTERVAL_MS,
            false if !may_survey(&self.job) => return None,
            false if !state.items.is_empty() => INTERVAL_MS,
            false if state.has_failed => FAILURE_PAUSE_MS,
            false => IDLE_INTERVAL_MS,
        };
        Some(state.tried_ms + interval_ms)
    }

    /// Returns the output of a script, unless it fails.
    async fn ask(&self, script: &Script) -> Option<String> {
        let output = Mutex::default();
        let run = run_script(script, &self.run_name, &self.run_dir, &output);
        tokio::time::timeout(TIMEOUT, run).await.ok()?.ok()?;

        Some(String::from_utf8_lossy(&lock(&output)).into_owned())
    }

    async fn measure(&self, named: Vec<QueueName>) {
        match rabbitmq::is_server(&self.job) {
            true => self.measure_rabbitmq().await,
            false => self.measure_redis(named).await,
        }
    }

    async fn measure_rabbitmq(&self) {
        let output = self.ask(&rabbitmq::script()).await;

        // Nothing logs a failure, and the server takes long to start, so there is no pause after one.
        let mut state = lock(&self.state);
        state.tried_ms = now_ms();
        state.items.clear();
        let Some(output) = output else { return };

        let queues = rabbitmq::parse(&output).into_iter();
        let mut queues = Vec::from_iter(queues.map(|(name, queue)| ((0, name), queue)));
        queues.retain(|(name, queue)| queue.consumers > 0 || state.found.contains(name));
        queues.sort_by_key(|(_, queue)| std::cmp::Reverse(queue.messages));

        let longest = queues.into_iter().take(NAMED_MAX);
        state.items = longest.map(|(name, queue)| (name, queue.messages)).collect();
        state.found = state.items.keys().cloned().collect();
    }

    async fn measure_redis(&self, named: Vec<QueueName>) {
        let mut queues = named.clone();
        let mut scans = Vec::new();
        if may_survey(&self.job) {
            let mut state = lock(&self.state);
            for (database, cursor) in (0..).zip(state.cursors) {
                queues.extend(DEFAULT_QUEUES.map(|name| (database, name.to_owned())));
                scans.push((database, format!("*{cursor}")));
            }

            let streams = std::mem::take(&mut state.found);
            queues.extend(state.items.keys().cloned().chain(streams).take(2 * NAMED_MAX));
        }
        queues.sort();
        queues.dedup();

        let arguments =
            queues.iter().chain(&scans).map(|(database, name)| format!("{database} '{name}'"));
        let arguments = Vec::from_iter(arguments).join(" ");
        let main = format!("cli EVAL '{}' 0 {arguments} </dev/null", include_str!("queues.lua"));
        let script = script_for(Database::Redis, &self.job, &main);

        // The client prints a server's error as text, and exits with 0.
        let output = self.ask(&script).await.unwrap_or_default();
        let numbers: Vec<i64> =
            output.lines().take(queues.len()).map_while(|line| line.trim().parse().ok()).collect();

        let mut state = lock(&self.state);
        let known = std::mem::take(&mut state.items);
        state.tried_ms = now_ms();
        state.has_failed = numbers.len() != queues.len();
        if state.has_failed {
            // A busy server must not make a queue in use wait for the long pause.
            state.has_failed = known.is_empty();
            tracing::debug!(job = self.job.name, "cannot measure the queues of a Redis");
            return;
        }

        for ((database, _), line) in scans.into_iter().zip(output.lines().skip(queues.len())) {
            let mut words = line.split_whitespace();
            state.cursors[database as usize] =
                words.next().and_then(|word| word.parse().ok()).unwrap_or(0);

            // Their names become words of the next script.
            let service = &self.job.name;
            let queue =
                |name: &str| RedisQueue { service: service.clone(), database, name: name.into() };
            let valid = words.map(queue).filter(|queue| queue.validate().is_ok());
            state.found.extend(valid.take(NAMED_MAX).map(|queue| (database, queue.name)));
        }

        for (queue, number) in queues.into_iter().zip(numbers) {
            let Ok(items) = u64::try_from(number) else { continue };
            if items > 0 || named.contains(&queue) || known.contains_key(&queue) {
                state.items.insert(queue, items);
            }
        }
    }
}

impl TaskUsage {
    /// Takes the queues by which services scale.
    pub fn request_queues(&self, mut queues: Vec<RedisQueue>) {
        // Their names become words of a script.
        queues.retain(|queue| queue.validate().is_ok());
        *lock(&self.wanted_queues) = queues;
    }

    /// Returns the brokers that have waited longest, each with its named queues.
    fn due_brokers(&self, now_ms: u64) -> Vec<(u64, Arc<Broker>, Vec<QueueName>)> {
        let runs = Vec::from_iter(self.lock().values().filter_map(|entry| entry.run.clone()));
        let wanted = lock(&self.wanted_queues);

        let mut due = Vec::new();
        for run in runs {
            let Some(broker) = &run.broker else { continue };
            let own =
                wanted.iter().filter(|queue| queue.service == broker.job.name).take(NAMED_MAX);
            let named = Vec::from_iter(own.map(|queue| (queue.database, queue.name.clone())));

            let has_room = lock(&run.totals).last.memory_bytes + CLIENT_BYTES <= run.memory_limit;
            let due_ms = broker.due_ms(!named.is_empty()).filter(|ms| has_room && *ms <= now_ms);
            due.extend(due_ms.map(|due_ms| (due_ms, broker.clone(), named)));
        }

        due.sort_by_key(|(due_ms, ..)| *due_ms);
        due.truncate(CONCURRENT_MAX);
        due
    }

    /// Measures the queues for as long as the future is polled.
    pub async fn measure_queues(&self) {
        loop {
            crate::wakeups::sleep_aligned(TICK).await;

            let mut measurements = JoinSet::new();
            for (_, broker, named) in self.due_brokers(now_ms()) {
                measurements.spawn(synod_task::boxed(async move { broker.measure(named).await }));
            }
            measurements.join_all().await;
        }
    }

    /// Returns the recent measurements.
    pub fn queue_samples(&self, now_ms: u64) -> Vec<QueueSample> {
        let mut samples = Vec::new();
        for ((service, instance), entry) in self.lock().iter() {
            let Some(broker) = entry.run.as_ref().and_then(|run| run.broker.as_ref()) else {
                continue;
            };

            let state = lock(&broker.state);
            for ((database, name), items) in
                state.items.iter().filter(|_| now_ms < state.tried_ms + FRESH_MS)
            {
                let queue = RedisQueue {
                    service: service.clone(),
                    database: *database,
                    name: name.clone(),
                };
                samples.push(QueueSample { queue, instance: instance.clone(), items: *items });
            }
        }
        samples
    }
}
