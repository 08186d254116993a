//! The leader's loop that forecasts the limits of services and machines from its monitor's series.
//!
//! `forecaster.rs` keeps the histories of the table of resources, and makes the forecasts.
//! `loads.rs` measures the instances for the remedies. This file stores and publishes the results.
//!
//! **Invariants**
//! - A forecast ends only if its series shows that, or if its subject is gone.
//! - A cluster without jobs gets no writes.
//!
//! **Must not know**: the node's settings, how a task runs, how a remedy acts.

mod forecaster;
mod loads;
mod subjects;

use forecaster::Forecaster;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_client::{Change, Condition};
use synod_diagnose::{FailedRemedy, Outlook};
use synod_diagnose_collector::history::with_reader;
use synod_forecast::{Forecast, KEY};
use synod_http::Router;
use synod_jobs::model::releases::Cluster;
use synod_jobs::model::scheduling::decide::Transaction;
use synod_jobs::model::state::records::encode;
use synod_jobs::{JobSnapshot, RedisQueue, now_ms};
use synod_kv_coordination::Principal;
use synod_kv_coordination::txn::single_key;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::access::run_as;
use synod_kv_services::{Keyspace, LeaderJob};
use synod_kv_state::{Command, TxnRequest};
use synod_metrics::{Family, MetricsPage, gauge};
use synod_monitor::Monitor;
use synod_promql::quoted;
use synod_remedies::{Ledger, Observations, Outcome};

/// The key with the queues by which services scale, one in JSON on each line.
const QUEUES_KEY: &str = "synod/keyring/forecast/queues";
const QUEUES_MAX: usize = 500;
const INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a round is at least this multiple of the round's time, up to `PAUSE_MAX`.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(60);

const SECONDS_LEFT: &str = "synod_forecast_seconds";
const WATCHED_DISKS: &str = "synod_forecast_watched_disk";
const REMEDIES: &str = "synod_remedies";
const PAUSED: &str = "synod_remedies_paused";
/// The metric families of the forecasts and the remedies.
pub const METRICS: &[Family] = &[
    gauge(
        SECONDS_LEFT,
        "On a leader: time until each resource that is running out reaches its limit.",
    ),
    gauge(WATCHED_DISKS, "On a leader: 1 for each node whose disk is being forecast."),
    gauge(REMEDIES, "On a leader: number of kept remedies, by outcome."),
    gauge(PAUSED, "On a leader with kept remedies: whether new ones are paused."),
];

/// The results of the leader's last round.
#[derive(Default)]
struct Latest {
    outlook: Outlook,
    watched_disks: Vec<String>,
    outcomes: Vec<Outcome>,
    is_paused: bool,
}

/// A handle to the results. They are empty unless this node leads.
#[derive(Clone, Default)]
pub struct Forecasts(Arc<Mutex<Latest>>);

impl Forecasts {
    fn lock(&self) -> MutexGuard<'_, Latest> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the signals for the diagnosis.
    pub fn outlook(&self) -> Outlook {
        self.lock().outlook.clone()
    }

    /// Measures what the remedies need. A failed query leaves all instances unmeasured. Blocks.
    pub fn observations(
        &self,
        monitor: Option<&Monitor>,
        jobs: &JobSnapshot,
        hung: BTreeSet<String>,
    ) -> Observations {
        let loads = monitor.map(|monitor| loads::read(monitor, jobs, now_ms()));
        let loads = loads.transpose().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot measure the instances that have remedies; will retry");
            None
        });
        Observations { hung, loads: loads.unwrap_or_default(), forecasts: self.outlook().forecasts }
    }

    fn write_metrics(&self, page: &mut MetricsPage) {
        let latest = self.lock();
        let has_results = !latest.outlook.is_empty() || !latest.outcomes.is_empty();
        if !has_results && latest.watched_disks.is_empty() {
            return;
        }

        let row = |forecast: &Forecast| {
            let [service, name] = [&forecast.service, &forecast.name].map(|text| quoted(text));
            let labels =
                format!("resource=\"{}\",service={service},name={name}", forecast.resource.name());
            Some((labels, forecast.left_ms(now_ms())? / 1_000))
        };
        let count = |outcome: Outcome| {
            let count = latest.outcomes.iter().filter(|other| **other == outcome).count();
            (format!("outcome=\"{}\"", outcome.name()), count)
        };
        page.describe(METRICS);
        page.samples(SECONDS_LEFT, latest.outlook.forecasts.iter().filter_map(row));
        page.samples(
            WATCHED_DISKS,
            latest.watched_disks.iter().map(|node| (format!("name={}", quoted(node)), 1)),
        );
        page.samples(REMEDIES, Outcome::ALL.map(count));
        page.scalar(PAUSED, u8::from(latest.is_paused));
    }
}

/// Returns the value of a key in this node's replica, and the revision of its last write.
fn stored(handle: &MemberHandle, key: &str) -> Result<(Vec<u8>, i64), String> {
    let found = handle.published().page(&single_key(key.to_owned()), 1, usize::MAX);
    let found = found.map_err(|error| error.to_string())?.pop();
    Ok(found.map(|pair| (pair.value.to_vec(), pair.mod_revision)).unwrap_or_default())
}

/// Returns the queues that the nodes with jobs are to measure, one in JSON on each line.
pub fn wanted_queues(handle: &MemberHandle) -> String {
    String::from_utf8_lossy(&stored(handle, QUEUES_KEY).unwrap_or_default().0).into_owned()
}

/// Lists the queues by which services scale. A service can name only a Redis of its own application.
fn list_queues(jobs: &JobSnapshot) -> Vec<u8> {
    let mut queues = BTreeSet::<&RedisQueue>::new();
    for record in jobs.jobs.values().map(|stored| &stored.record).filter(|record| !record.stopped) {
        let metric = record.job.scaling.as_ref().and_then(|scaling| scaling.metric.as_ref());
        let is_own = |queue: &&RedisQueue| {
            let broker = jobs.jobs.get(&queue.service).map(|stored| &stored.record.job);
            broker.is_some_and(|broker| broker.application_name() == record.job.application_name())
        };
        queues.extend(metric.and_then(|metric| metric.queue.as_ref()).filter(is_own));
    }
    queues
        .into_iter()
        .take(QUEUES_MAX)
        .flat_map(|queue| [&encode(queue)[..], b"\n"].concat())
        .collect()
}

fn replace(key: &str, revision: i64, value: Vec<u8>) -> Transaction {
    let change = match value.is_empty() {
        true => Change::Delete(key.into()),
        false => Change::Put(key.into(), value.into(), 0),
    };
    Transaction {
        events: Vec::new(),
        conditions: vec![Condition::Modified(key.into(), revision)],
        changes: vec![change],
    }
}

/// The loop's sources, and its way to write.
pub struct Config {
    pub keyspace: Keyspace,
    pub monitor: Option<Monitor>,
    /// Reads the jobs from this node's replica.
    pub jobs: fn(&MemberHandle) -> Option<Arc<JobSnapshot>>,
    pub translate: fn(&Transaction) -> TxnRequest,
    pub results: Forecasts,
}

/// Empties the results when the leadership ends.
struct Term<'a>(&'a Forecasts);

impl Drop for Term<'_> {
    fn drop(&mut self) {
        *self.0.lock() = Latest::default();
    }
}

impl Config {
    /// Returns the round's results and writes. Blocks.
    fn round(
        &self,
        forecaster: &mut Option<Forecaster>,
    ) -> Result<(Latest, Vec<Transaction>), String> {
        let handle = self.keyspace.handle();
        let jobs = (self.jobs)(handle).ok_or("the jobs cannot be read")?;
        let now_ms = now_ms();
        let mut writes = Vec::new();

        let (old_queues, revision) = stored(handle, QUEUES_KEY)?;
        let queues = list_queues(&jobs);
        writes.extend((queues != old_queues).then(|| replace(QUEUES_KEY, revision, queues)));

        // An unreadable list is replaced, because the series can make it again.
        let (value, revision) = stored(handle, KEY)?;
        let old: Option<Vec<Forecast>> =
            if value.is_empty() { Some(Vec::new()) } else { synod_facts::if_readable(&value) };
        let forecaster = forecaster
            .get_or_insert_with(|| Forecaster::new(old.clone().unwrap_or_default(), now_ms));

        let ledger = with_reader(handle, |read| {
            if let Some(monitor) = self.monitor.as_ref().filter(|monitor| monitor.is_ready()) {
                forecaster.advance(monitor, Cluster { jobs: &jobs, read, now_ms })?;
            }
            Ledger::read(read).map_err(|error| error.to_string())
        })?;

        let all = &forecaster.forecasts;
        let may_write = !jobs.jobs.is_empty() || revision > 0;
        if may_write && old.is_none_or(|old| forecaster::is_worth_storing(&old, all, now_ms)) {
            writes.push(replace(
                KEY,
                revision,
                if all.is_empty() { Vec::new() } else { encode(all).to_vec() },
            ));
        }

        let failed = ledger.unhelped(&jobs).map(|remedy| FailedRemedy {
            service: remedy.service.clone(),
            summary: remedy.summary(),
            advice: remedy.advice(),
        });
        let forecasts =
            all.iter().filter(|forecast| forecast.ended_ms.is_none()).cloned().collect();
        let latest = Latest {
            outlook: Outlook { at_ms: now_ms, forecasts, failed_remedies: failed.collect() },
            watched_disks: forecaster.watched_disks(),
            outcomes: ledger.remedies(&jobs).map(|remedy| remedy.outcome).collect(),
            is_paused: ledger.switch.is_paused,
        };
        Ok((latest, writes))
    }
}

impl LeaderJob for Config {
    const NAME: &'static str = "forecasts";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, _: MemberHandle) {
        let term = Term(&self.results);
        let mut forecaster = None;

        loop {
            let started = Instant::now();
            let config = self.clone();
            let computed =
                synod_task::spawn_blocking(move || (config.round(&mut forecaster), forecaster));
            let round;
            (round, forecaster) =
                computed.await.unwrap_or_else(|error| (Err(error.to_string()), None));
            let pause = (started.elapsed() * PAUSE_FACTOR).clamp(INTERVAL, PAUSE_MAX);

            match round {
                Ok((latest, writes)) => {
                    *term.0.lock() = latest;
                    for transaction in writes {
                        let command = Command::Txn((self.translate)(&transaction));
                        let commit = self.keyspace.commit_if_permitted(&command, |_| Ok(()));
                        if let Err(error) = run_as(Principal::Member, commit).await {
                            tracing::warn!(%error, "cannot store the forecasts; will retry");
                        }
                    }
                }
                Err(error) => tracing::warn!(%error, "cannot make forecasts; will retry"),
            }
            tokio::time::sleep(pause).await;
        }
    }
}

/// Makes forecasts whenever this node leads. Call it within a runtime.
pub fn start(router: &Router, config: Config) {
    let results = config.results.clone();
    router.register_metrics(move |page| results.write_metrics(page));
    config.keyspace.clone().jobs().add(config);
}
