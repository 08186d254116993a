//! The leader's loop that judges releases. The decisions are in [`synod_jobs::model::releases::verdict`].

use crate::ranking::{METRICS, WORSE_RELEASE_METRIC};
use crate::release_traffic;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_diagnose_collector::history::with_reader;
use synod_http::Router;
use synod_jobs::model::releases::Cluster;
use synod_jobs::model::releases::verdict::{
    Baseline, Judgement, SLOT_MS, Traffic, Watch, watches, worse_releases,
};
use synod_jobs::model::scheduling::decide::Transaction;
use synod_jobs::model::state::keys::TARGETS;
use synod_jobs::{JobSnapshot, now_ms};
use synod_kv_coordination::{Principal, prefix_range};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::access::run_as;
use synod_kv_services::{Keyspace, LeaderJob};
use synod_kv_state::{Command, TxnRequest};
use synod_monitor::Monitor;
use synod_promql::{SeriesSource, quoted};

const INTERVAL: Duration = Duration::from_secs(30);
/// The least time between rounds while releases take their steps.
const PAUSE: Duration = Duration::from_secs(5);
/// The time of a round after which it reads no further baseline. A new leader has to read them all.
const BASELINES_TIME: Duration = Duration::from_secs(2);
/// The least new time that is read, so that one application's steps do not have all others judged.
const STEP_MS: u64 = 2 * SLOT_MS;
/// The time in which a report's samples are stored.
const STORING_MS: u64 = 2_000;
/// The longest time whose samples are in memory at once.
const CHUNK_MS: u64 = 60 * SLOT_MS;
/// A baseline reaches back until it has this many slots with requests.
const BASELINE_SLOTS: usize = 450;

fn slot_start(at_ms: u64) -> u64 {
    at_ms - at_ms % SLOT_MS
}

/// What this leader has read about a release.
struct Reading {
    baseline: Baseline,
    traffic: Traffic,
    until_ms: u64,
}

/// Readings by application and [`Watch::run`].
type Readings = BTreeMap<(String, u64), Reading>;

impl Reading {
    fn begin(source: &dyn SeriesSource, watch: &Watch) -> Result<Reading, String> {
        let oldest_ms = watch.assessment.baseline_ms.start.next_multiple_of(SLOT_MS);
        let mut end_ms = slot_start(watch.assessment.baseline_ms.end);
        let mut before = Traffic::default();

        while end_ms > oldest_ms && before.busy_slots() < BASELINE_SLOTS {
            let start_ms = oldest_ms.max(end_ms.saturating_sub(CHUNK_MS));
            release_traffic::read(source, &watch.services, start_ms..end_ms, &mut before)?;
            end_ms = start_ms;
        }

        Ok(Reading {
            baseline: Baseline::new(&before, &watch.updated),
            traffic: Traffic::default(),
            until_ms: slot_start(watch.from_ms()),
        })
    }

    /// Reads the new slots, and judges all.
    fn advance(
        mut self,
        source: &dyn SeriesSource,
        watch: &Watch,
        now_ms: u64,
    ) -> Result<(Reading, Judgement), String> {
        let newest_ms = slot_start(now_ms.saturating_sub(STORING_MS));
        while self.until_ms < newest_ms {
            let end_ms = newest_ms.min(self.until_ms + CHUNK_MS);
            release_traffic::read(
                source,
                &watch.services,
                self.until_ms..end_ms,
                &mut self.traffic,
            )?;
            self.until_ms = end_ms;
        }

        self.traffic.leave_out(&watch.assessment.gaps_ms);
        let judgement = self.baseline.judge(&self.traffic);
        Ok((self, judgement))
    }
}

#[derive(Default)]
struct Round {
    readings: Readings,
    writes: Vec<Transaction>,
    baselines_time: Duration,
    /// The applications whose running release is worse.
    worse: Vec<String>,
}

impl Round {
    fn judge(
        &mut self,
        cluster: Cluster<'_>,
        application: &str,
        monitor: Option<&Monitor>,
        earlier: &mut Readings,
    ) -> Result<(), String> {
        for watch in watches(cluster, application).map_err(|error| error.to_string())? {
            let is_due = watch.assessment.ended_ms.is_none() && cluster.now_ms >= watch.from_ms();
            let Some(monitor) = monitor.filter(|_| is_due) else {
                self.writes.extend(watch.conclude(cluster, None));
                continue;
            };

            let key = (watch.application.clone(), watch.run);
            let reading = match earlier.remove(&key) {
                None if self.baselines_time < BASELINES_TIME => {
                    let started = Instant::now();
                    let begun = Reading::begin(monitor, &watch);
                    self.baselines_time += started.elapsed();
                    begun?
                }
                Some(reading) if cluster.now_ms >= reading.until_ms + STEP_MS + STORING_MS => {
                    reading
                }
                waiting => {
                    self.readings.extend(waiting.map(|reading| (key, reading)));
                    self.writes.extend(watch.conclude(cluster, None));
                    continue;
                }
            };
            let (reading, judgement) = reading.advance(monitor, &watch, cluster.now_ms)?;

            self.readings.insert(key, reading);
            self.writes.extend(watch.conclude(cluster, Some(judgement)));
        }
        Ok(())
    }
}

/// The judge's sources, and its way to write.
pub struct Config {
    pub keyspace: Keyspace,
    pub monitor: Option<Monitor>,
    /// Reads the jobs from this node's replica.
    pub jobs: fn(&MemberHandle) -> Option<Arc<JobSnapshot>>,
    pub translate: fn(&Transaction) -> TxnRequest,
}

struct Judge {
    config: Config,
    /// [`Round::worse`] of the last round.
    worse: Arc<Mutex<Vec<String>>>,
}

impl Judge {
    /// Blocks.
    fn compute(&self, mut earlier: Readings) -> Round {
        let handle = self.config.keyspace.handle();
        let mut round = Round::default();

        let first = handle.published().page(&prefix_range(TARGETS.as_bytes()), 1, usize::MAX);
        if first.is_ok_and(|targets| targets.is_empty()) {
            return round;
        }
        let Some(jobs) = (self.config.jobs)(handle) else { return round };
        let monitor = self.config.monitor.as_ref().filter(|monitor| monitor.is_ready());

        with_reader(handle, |read| {
            let cluster = Cluster { jobs: &jobs, read, now_ms: now_ms() };
            for application in jobs.targets.keys() {
                if let Err(reason) = round.judge(cluster, application, monitor, &mut earlier) {
                    let error = format!("{application}: {reason}");
                    tracing::warn!(%error, "cannot judge a release; will retry");
                }
            }
            round.worse = worse_releases(cluster).into_iter().map(|one| one.application).collect();
        });
        round
    }
}

impl LeaderJob for Judge {
    const NAME: &'static str = "release_verdicts";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, _: MemberHandle) {
        let keyspace = &self.config.keyspace;
        let mut readings = Readings::new();

        loop {
            let next = keyspace.handle().published().revision() + 1;
            let judge = self.clone();
            let computed = synod_task::spawn_blocking(move || judge.compute(readings)).await;
            let round = computed.unwrap_or_default();
            readings = round.readings;
            *self.worse.lock().unwrap_or_else(PoisonError::into_inner) = round.worse;

            // If a write's conditions fail, the next round starts from what is stored.
            for txn in round.writes {
                let command = Command::Txn((self.config.translate)(&txn));
                let commit = keyspace.commit_if_permitted(&command, |_| Ok(()));
                if let Err(error) = run_as(Principal::Member, commit).await {
                    tracing::warn!(%error, "cannot store the verdict on a release; will retry");
                }
            }

            tokio::time::sleep(PAUSE).await;
            let targets = prefix_range(TARGETS.as_bytes());
            keyspace.wait_for_change_within(targets, next, false, INTERVAL - PAUSE).await;
        }
    }
}

/// Judges releases whenever this node leads. Call it within a runtime.
pub fn start(router: &Router, config: Config) {
    let keyspace = config.keyspace.clone();
    let worse = Arc::<Mutex<Vec<String>>>::default();
    keyspace.jobs().add(Judge { config, worse: worse.clone() });

    router.register_metrics(move |page| {
        let applications = worse.lock().unwrap_or_else(PoisonError::into_inner);
        if keyspace.handle().is_leader() && !applications.is_empty() {
            let rows = applications.iter().map(|name| (format!("application={}", quoted(name)), 1));
            page.describe(METRICS);
            page.samples(WORSE_RELEASE_METRIC, rows);
        }
    });
}
