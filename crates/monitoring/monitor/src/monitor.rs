//! The `Monitor`: startup, ingestion and shared state.

use crate::api::fanout::{Peer, PeerBackoffs};
use crate::config::Config;
use crate::ingest::gateway::{self, Gateway};
use crate::ingest::otlp::DeltaSums;
use crate::ingest::reports::{self, Ledgers};
use crate::metrics::MonitorMetrics;
use crate::remote_write::{self, ReceiverStatus, WriteQueue};
use crate::rules::{self, RuleManager, RuleSettings};
use crate::scrape::exposition::MetricMetadata;
use crate::scrape::manager::{self, ClusterContext, SecretFn};
use crate::scrape::shares::SeriesShares;
use crate::scrape::targets::{TargetKey, TargetStatus};
use crate::storage::disk_guard::{DiskGuard, IngestLevel};
use crate::storage::persistence::{self, Storage};
use crate::storage::rejections::explain_rejection;
use crate::stored::{Sources, StoredConfig};
use crate::traces::{self, Traces};
use crate::transport::client::Client;
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use synod_promql::{Histogram, Labels, Matcher, STALE, Sample, Series, SeriesSource};
use synod_tsdb::{
    AppendError, AppendOutcome, Exemplar, ExemplarError, Head, Limits, LogBuffer, SeriesId,
};
use tokio::sync::Semaphore;

/// Maximum time that a sample may be ahead of this node's clock, in milliseconds.
pub(crate) const FUTURE_MS_MAX: i64 = 600_000;
/// Maximum number of families with stored metadata.
const METADATA_MAX: usize = 20_000;

/// Settings of a monitor.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Data directory.
    pub dir: PathBuf,
    /// Storage limits.
    pub limits: Limits,
    /// Sync interval of the log, and thus the most data that a crash can lose.
    pub sync_interval: Duration,
    /// Disk space in bytes to leave free; 0 disables the check. A value above the default is capped
    /// at a tenth of the disk.
    pub reserve: u64,
    /// Resource limits of a query.
    pub query: synod_promql::Limits,
    /// Maximum query duration.
    pub query_timeout: Duration,
    /// Path of a `prometheus.yml` with additional scrape jobs, rules and receivers.
    pub config: Option<PathBuf>,
    /// Rules and alert receivers in addition to those in `config`.
    pub rules: RuleSettings,
    /// Whether the cluster may store a retention. No sample expires until [`Monitor::set_stored`] has
    /// made that known.
    pub awaits_retention: bool,
}

impl Settings {
    /// Returns the default settings with `dir` as the data directory.
    pub fn in_dir(dir: &Path) -> Settings {
        Settings {
            dir: dir.to_owned(),
            limits: Limits::default(),
            sync_interval: Duration::from_secs(5),
            reserve: 1 << 30,
            query: synod_promql::Limits::default(),
            query_timeout: Duration::from_secs(120),
            config: None,
            rules: RuleSettings::default(),
            awaits_retention: false,
        }
    }
}

impl Settings {
    /// Returns the limits, overridden by a configuration.
    pub(crate) fn limits_with(&self, config: &Config) -> Limits {
        let mut limits = self.limits;
        let ms = |d: Duration| d.as_millis() as i64;
        limits.out_of_order = config.out_of_order.map_or(limits.out_of_order, ms);
        limits.retention = config.retention.map_or(limits.retention, ms);
        limits.retention_bytes = config.retention_bytes.unwrap_or(limits.retention_bytes);
        limits
    }

    /// Returns the path of the file that stores the Pushgateway groups.
    fn pushed_file(&self) -> PathBuf {
        self.dir.with_extension("pushed")
    }
}

/// An error from starting a monitor.
#[derive(Debug)]
pub struct StartError(String);

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for StartError {}

/// A handle to this process's monitoring. Cheap to clone.
#[derive(Clone)]
pub struct Monitor(pub(crate) Arc<Shared>);

/// The status of all targets.
#[derive(Default)]
pub(crate) struct Targets {
    pub active: BTreeMap<TargetKey, TargetStatus>,
    /// Per job, the number of targets dropped by relabelling and the labels of some of them.
    pub dropped: BTreeMap<String, (usize, Vec<Labels>)>,
}

pub(crate) struct Shared {
    pub settings: Settings,
    pub head: RwLock<Head>,
    pub log_buffer: Mutex<LogBuffer>,
    pub storage: Storage,
    pub disk_guard: DiskGuard,
    metadata: RwLock<BTreeMap<String, MetricMetadata>>,
    pub sources: Mutex<Sources>,
    /// The configuration that results from the sources.
    pub config: RwLock<Arc<Config>>,
    pub targets: Mutex<Targets>,
    pub shares: SeriesShares,
    metrics: MonitorMetrics,
    gateway: Gateway,
    delta_sums: DeltaSums,
    pub reports: Ledgers,
    pub traces: Traces,
    node: String,
    peers: Arc<dyn Fn() -> Vec<Peer> + Send + Sync>,
    peer_backoffs: PeerBackoffs,
    /// Client for requests to other cluster nodes.
    client: Client,
    relay_secret: SecretFn,
    pub rules: RuleManager,
    /// Remote-write queues.
    write_queues: RwLock<Vec<Arc<WriteQueue>>>,
    pub started: SystemTime,
    /// Whether the last configuration load succeeded, and the time of the last successful load.
    pub reload_status: Mutex<(bool, SystemTime)>,
    /// Whether log replay has finished.
    pub ready: AtomicBool,
    /// Number of samples ingested.
    pub ingested: AtomicU64,
    /// The error that currently prevents writing the log.
    pub log_error: Mutex<Option<String>>,
    /// Limits the number of concurrent queries.
    pub query_permits: Arc<Semaphore>,
    /// Limits the number of concurrent requests of low priority.
    pub low_priority_permits: Arc<Semaphore>,
    /// Background threads. Each exits when its sender is dropped.
    threads: Mutex<Vec<(Sender<()>, JoinHandle<()>)>>,
}

/// Returns the query concurrency limit: twice the CPU count, since some queries wait for other
/// nodes.
fn query_concurrency() -> usize {
    2 * std::thread::available_parallelism().map_or(2, std::num::NonZero::get).max(2)
}

pub(crate) fn lock_ignoring_poison<T>(lock: &Mutex<T>) -> MutexGuard<'_, T> {
    lock.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the Unix time in milliseconds.
pub(crate) fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_millis() as i64)
}

impl Monitor {
    /// Starts a monitor without waiting for log replay. Until replay finishes the API reports "not
    /// ready"; then scraping of the cluster and the configured targets begins. Must be called
    /// within a Tokio runtime, on which it spawns tasks.
    pub fn start(settings: Settings, cluster: ClusterContext) -> Result<Monitor, StartError> {
        let config = read_config(&settings).map_err(StartError)?;
        let files = rules::load(&settings, config.clone()).map_err(StartError)?;
        let retention = (!settings.awaits_retention).then(Default::default);
        let sources = Sources::new(files, StoredConfig { retention, ..StoredConfig::default() });
        let groups = sources.groups();
        let shared = Arc::new(Shared {
            head: RwLock::new(Head::new(settings.limits)),
            disk_guard: DiskGuard::new(cluster.disk.clone(), settings.reserve),
            settings,
            log_buffer: Mutex::default(),
            storage: Storage::default(),
            metadata: RwLock::default(),
            sources: Mutex::new(sources),
            config: RwLock::new(Arc::new(config)),
            targets: Mutex::default(),
            shares: SeriesShares::new(cluster.series_quota.clone()),
            gateway: Gateway::default(),
            delta_sums: DeltaSums::default(),
            reports: Ledgers::default(),
            traces: Traces::default(),
            node: cluster.node.clone(),
            metrics: MonitorMetrics::default(),
            peers: cluster.peers.clone(),
            peer_backoffs: PeerBackoffs::default(),
            client: Client::new(&cluster.job.http).map_err(StartError)?,
            relay_secret: cluster.relay_secret.clone(),
            rules: RuleManager::default(),
            write_queues: RwLock::default(),
            started: SystemTime::now(),
            reload_status: Mutex::new((true, SystemTime::now())),
            ready: AtomicBool::new(false),
            ingested: AtomicU64::new(0),
            log_error: Mutex::default(),
            query_permits: Arc::new(Semaphore::new(query_concurrency())),
            low_priority_permits: Arc::new(Semaphore::new(query_concurrency() / 2)),
            threads: Mutex::default(),
        });
        let (stop, stopped) = channel();
        let task_monitor = shared.clone();
        let thread = std::thread::Builder::new().name("series-log".into()).spawn(move || {
            synod_kv_runtime::contain_panics();
            let log = persistence::recover(&task_monitor);
            task_monitor.gateway.load(&task_monitor.settings.pushed_file());
            task_monitor.ready.store(true, Ordering::Release);
            persistence::write_loop(&task_monitor, log, &stopped);
        });
        let thread = thread.map_err(|e| StartError(format!("cannot start the WAL thread: {e}")))?;
        let (stop_blocks, stopped) = channel();
        let task_monitor = shared.clone();
        let blocks = std::thread::Builder::new().name("series-blocks".into());
        let blocks = blocks.spawn(move || {
            synod_kv_runtime::contain_panics();
            persistence::block_loop(&task_monitor, &stopped);
        });
        let blocks = blocks
            .map_err(|e| StartError(format!("cannot start the block maintenance thread: {e}")))?;
        *lock_ignoring_poison(&shared.threads) = vec![(stop_blocks, blocks), (stop, thread)];
        let monitor = Monitor(shared);
        monitor.0.rules.set(groups);
        synod_task::spawn(rules::manage(monitor.clone(), cluster.clone()));
        synod_task::spawn(manager::manage(monitor.clone(), cluster));
        synod_task::spawn(gateway::append_loop(monitor.clone()));
        synod_task::spawn(reports::expire_loop(monitor.clone()));
        synod_task::spawn(traces::report_loop(monitor.clone()));
        synod_task::spawn(remote_write::manage(monitor.clone()));
        Ok(monitor)
    }

    /// Reloads the configuration and rule files. If any file is invalid, nothing changes.
    pub fn reload(&self) -> Result<(), String> {
        let result = self.reload_files();
        let mut loaded = lock_ignoring_poison(&self.0.reload_status);
        *loaded = (result.is_ok(), if result.is_ok() { SystemTime::now() } else { loaded.1 });
        result
    }

    fn reload_files(&self) -> Result<(), String> {
        let config = read_config(&self.0.settings)?;
        self.set_files(rules::load(&self.0.settings, config)?);
        Ok(())
    }

    pub(crate) fn config(&self) -> Arc<Config> {
        self.0.config()
    }

    /// Returns whether log replay has finished.
    pub fn is_ready(&self) -> bool {
        self.0.ready.load(Ordering::Acquire)
    }

    /// Flushes ingested samples and closes the log. Blocks until done.
    pub fn close(&self) {
        if let Some(blocks) = self.blocks() {
            blocks.stop();
        }
        for (stop, thread) in std::mem::take(&mut *lock_ignoring_poison(&self.0.threads)) {
            drop(stop);
            // Any panic has already been reported.
            let _ = thread.join();
        }
    }

    pub(crate) fn head(&self) -> RwLockReadGuard<'_, Head> {
        self.0.head.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn head_mut(&self) -> RwLockWriteGuard<'_, Head> {
        self.0.head.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the series with these labels, creating it if needed. A caller that might not append
    /// a sample must call [`Monitor::release`].
    pub(crate) fn series(&self, labels: &Labels) -> Result<SeriesId, AppendError> {
        let found = self.head_mut().series(labels);
        if found.is_err() {
            self.0.metrics.series_rejected.inc();
        }
        found
    }

    /// Releases series, once per acquisition. Removes and returns those that have no samples.
    pub(crate) fn release(&self, ids: &[SeriesId]) -> Vec<SeriesId> {
        if ids.is_empty() { Vec::new() } else { self.head_mut().release(ids) }
    }

    /// Counts and logs the rejected samples of one timestamp.
    fn record_rejected(&self, timestamp_ms: i64, rejected: &[(SeriesId, AppendError)]) {
        self.0.metrics.rejected.add(rejected.len() as u64);
        let Some((id, reason)) = rejected.first() else { return };
        self.0.metrics.rejection_log.record(rejected.len(), || {
            let labels = self.head().labels(*id).unwrap_or_default();
            format!("series {labels}: {}", self.explain(timestamp_ms, reason))
        });
    }

    /// Formats the reason why a sample at `timestamp_ms` was rejected.
    pub(crate) fn explain(&self, timestamp_ms: i64, reason: &AppendError) -> String {
        explain_rejection(reason, timestamp_ms, now_ms(), self.head().newest())
    }

    /// Appends samples that share a timestamp and returns the rejected ones.
    pub(crate) fn append(
        &self,
        timestamp_ms: i64,
        samples: &[(SeriesId, f64)],
    ) -> Vec<(SeriesId, AppendError)> {
        if let Some(reason) = self.rejection_at(timestamp_ms) {
            let rejected: Vec<_> = samples.iter().map(|(id, _)| (*id, reason.clone())).collect();
            self.record_rejected(timestamp_ms, &rejected);
            return rejected;
        }
        let mut accepted = Vec::with_capacity(samples.len());
        let mut rejected = Vec::new();
        let mut out_of_order = Vec::new();
        let mut head = self.head_mut();
        for &(id, value) in samples {
            match head.append(id, Sample { timestamp_ms, value }) {
                Ok(AppendOutcome::InOrder) => accepted.push((id, value)),
                Ok(AppendOutcome::OutOfOrder) => out_of_order.push((id, value)),
                Ok(AppendOutcome::Duplicate) => {}
                Err(reason) => rejected.push((id, reason)),
            }
        }
        self.0.ingested.fetch_add((accepted.len() + out_of_order.len()) as u64, Ordering::Relaxed);
        // Keep the head locked, so that each series' samples reach the log in order.
        let mut buffer = lock_ignoring_poison(&self.0.log_buffer);
        buffer.add(&head, timestamp_ms, &accepted);
        buffer.add_late(&head, timestamp_ms, &out_of_order);
        drop(buffer);
        accepted.append(&mut out_of_order);
        for queue in self.write_queues().iter() {
            queue.push_floats(timestamp_ms, &accepted);
        }
        drop(head);
        self.record_rejected(timestamp_ms, &rejected);
        rejected
    }

    /// Returns the reason for rejecting every sample at `timestamp_ms`, if there is one.
    fn rejection_at(&self, timestamp_ms: i64) -> Option<AppendError> {
        if timestamp_ms > now_ms() + FUTURE_MS_MAX {
            // A sample far in the future would make all correct samples look too old.
            return Some(AppendError::TooFarInFuture);
        }
        (self.0.disk_guard.level() == IngestLevel::Nothing).then_some(AppendError::DiskFull)
    }

    /// Appends histograms that share a timestamp and returns the rejected ones.
    pub(crate) fn append_histograms(
        &self,
        timestamp_ms: i64,
        histograms: &[(SeriesId, Arc<Histogram>)],
    ) -> Vec<(SeriesId, AppendError)> {
        if let Some(reason) = self.rejection_at(timestamp_ms) {
            let rejected: Vec<_> = histograms.iter().map(|(id, _)| (*id, reason.clone())).collect();
            self.record_rejected(timestamp_ms, &rejected);
            return rejected;
        }
        // Staleness markers are always stored as floats, even for histogram series.
        let ended = histograms.iter().filter(|(_, h)| h.is_stale()).map(|(id, _)| (*id, STALE));
        let ended: Vec<(SeriesId, f64)> = ended.collect();
        let mut rejected =
            if ended.is_empty() { Vec::new() } else { self.append(timestamp_ms, &ended) };
        let before = rejected.len();
        let mut accepted = Vec::with_capacity(histograms.len());
        let mut head = self.head_mut();
        for (id, histogram) in histograms.iter().filter(|(_, h)| !h.is_stale()) {
            match head.append_histogram(*id, timestamp_ms, histogram) {
                Ok(AppendOutcome::Duplicate) => {}
                Ok(_) => accepted.push((*id, histogram.clone())),
                Err(reason) => rejected.push((*id, reason)),
            }
        }
        self.0.ingested.fetch_add(accepted.len() as u64, Ordering::Relaxed);
        lock_ignoring_poison(&self.0.log_buffer).add_histograms(&head, timestamp_ms, &accepted);
        for queue in self.write_queues().iter() {
            queue.push_histograms(timestamp_ms, &accepted);
        }
        drop(head);
        self.record_rejected(timestamp_ms, &rejected[before..]);
        rejected
    }

    /// Stores an exemplar of a series and forwards it to remote-write receivers.
    pub fn add_exemplar(&self, series: &Labels, exemplar: Exemplar) -> Result<(), ExemplarError> {
        let is_new =
            lock_ignoring_poison(&self.0.storage.exemplars).add(series, exemplar.clone())?;
        let id = self.head().find(series);
        if let Some(id) = id.filter(|_| is_new) {
            for queue in self.write_queues().iter() {
                queue.push_exemplar(id, &exemplar);
            }
        }
        Ok(())
    }

    /// Records `TYPE`, `HELP` or `UNIT` metadata for a family.
    pub(crate) fn set_metadata(&self, keyword: &str, name: &str, text: &str) {
        let is_unchanged = |m: &MetricMetadata| match keyword {
            "TYPE" => m.kind == text,
            "HELP" => m.help == text,
            _ => m.unit == text,
        };
        let metadata = self.0.metadata.read().unwrap_or_else(PoisonError::into_inner);
        if metadata.get(name).is_some_and(is_unchanged) {
            return;
        }
        drop(metadata);
        let mut metadata = self.0.metadata.write().unwrap_or_else(PoisonError::into_inner);
        if metadata.len() >= METADATA_MAX && !metadata.contains_key(name) {
            return;
        }
        let meta = metadata.entry(name.to_owned()).or_default();
        match keyword {
            "TYPE" => meta.kind = text.to_owned(),
            "HELP" => meta.help = text.to_owned(),
            _ => meta.unit = text.to_owned(),
        }
    }

    /// Returns the metadata by family name. Holding the guard blocks metadata updates.
    pub(crate) fn metadata(&self) -> RwLockReadGuard<'_, BTreeMap<String, MetricMetadata>> {
        self.0.metadata.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the error that currently prevents writing the log, if any.
    pub fn log_failure(&self) -> Option<String> {
        lock_ignoring_poison(&self.0.log_error).clone()
    }

    pub(crate) fn write_queues(&self) -> RwLockReadGuard<'_, Vec<Arc<WriteQueue>>> {
        self.0.write_queues.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the status of each remote-write receiver.
    pub fn receivers(&self) -> Vec<ReceiverStatus> {
        self.write_queues().iter().map(|queue| queue.status()).collect()
    }

    pub(crate) fn set_write_queues(&self, queues: Vec<Arc<WriteQueue>>) {
        *self.0.write_queues.write().unwrap_or_else(PoisonError::into_inner) = queues;
    }

    pub(crate) fn peers(&self) -> Vec<Peer> {
        (self.0.peers)()
    }

    pub(crate) fn peer_backoffs(&self) -> &PeerBackoffs {
        &self.0.peer_backoffs
    }

    pub(crate) fn client(&self) -> &Client {
        &self.0.client
    }

    pub(crate) fn relay_secret(&self) -> &SecretFn {
        &self.0.relay_secret
    }

    pub(crate) fn metrics(&self) -> &MonitorMetrics {
        &self.0.metrics
    }

    pub(crate) fn gateway(&self) -> &Gateway {
        &self.0.gateway
    }

    pub(crate) fn pushed_file(&self) -> PathBuf {
        self.0.settings.pushed_file()
    }

    /// Returns this node's name, which is empty outside a cluster.
    pub(crate) fn node(&self) -> &str {
        &self.0.node
    }

    pub(crate) fn delta_sums(&self) -> &DeltaSums {
        &self.0.delta_sums
    }

    pub(crate) fn targets(&self) -> MutexGuard<'_, Targets> {
        lock_ignoring_poison(&self.0.targets)
    }
}

impl Shared {
    pub fn config(&self) -> Arc<Config> {
        self.config.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Counts samples skipped during log replay.
    pub fn record_skipped(&self, samples: u64) {
        self.metrics.skipped.add(samples);
    }

    /// Returns the timestamp of the newest sample.
    pub fn newest(&self) -> i64 {
        self.head.read().unwrap_or_else(PoisonError::into_inner).newest()
    }
}

impl Monitor {
    /// Validates the configuration and the rules by loading them, as [`Monitor::start`] does.
    pub fn check(settings: &Settings) -> Result<(), String> {
        rules::load(settings, read_config(settings)?).map(drop)
    }
}

impl SeriesSource for Monitor {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        self.select_stored(matchers, from, to)
    }
}

fn read_config(settings: &Settings) -> Result<Config, String> {
    let Some(file) = &settings.config else { return Ok(Config::default()) };
    let config = Config::load(file)?;
    let jobs = config.jobs.len();
    let file = file.display();
    tracing::info!(%file, count = jobs, "loaded the scrape configuration");
    for field in &config.ignored {
        tracing::warn!(%file, setting = field, "ignoring an unsupported setting");
    }
    Ok(config)
}
