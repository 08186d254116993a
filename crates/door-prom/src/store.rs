//! The `Monitor`: startup, ingestion and shared state.

use crate::client::Client;
use crate::config::Config;
use crate::exposition::Meaning;
use crate::fan::{Peer, Silent};
use crate::keep::{self, Kept};
use crate::own::Own;
use crate::push::gateway::{self, Gateway};
use crate::push::otlp::Sums;
use crate::refused::explained;
use crate::room::{Level, Room};
use crate::rules::{self, RuleSettings, Rules};
use crate::scrape::{self, Surroundings};
use crate::send::{self, Outbox, ReceiverStatus};
use crate::targets::{TargetKey, TargetStatus};
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use synod_promql::{Histogram, Labels, Matcher, STALE, Sample, Series, Source};
use synod_tsdb::{Exemplar, Gather, Head, Limits, NoExemplar, Refused, SeriesId, Taken};
use tokio::sync::Semaphore;

/// Maximum time that a sample may be ahead of this node's clock, in milliseconds.
const AHEAD_MAX: i64 = 600_000;
/// Maximum number of families with stored metadata.
const MEANINGS_MAX: usize = 20_000;

/// Settings of a monitor.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Data directory.
    pub dir: PathBuf,
    /// Storage limits.
    pub limits: Limits,
    /// Sync interval of the log, and thus the most data that a crash can lose.
    pub sync_every: Duration,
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
}

impl Settings {
    /// Returns the default settings with `dir` as the data directory.
    pub fn in_dir(dir: &Path) -> Settings {
        Settings {
            dir: dir.to_owned(),
            limits: Limits::default(),
            sync_every: Duration::from_secs(5),
            reserve: 1 << 30,
            query: synod_promql::Limits::default(),
            query_timeout: Duration::from_secs(120),
            config: None,
            rules: RuleSettings::default(),
        }
    }
}

impl Settings {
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
    pub gather: Mutex<Gather>,
    pub kept: Kept,
    pub room: Room,
    meanings: RwLock<BTreeMap<String, Meaning>>,
    config: RwLock<Arc<Config>>,
    pub targets: Mutex<Targets>,
    own: Own,
    gateway: Gateway,
    sums: Sums,
    node: String,
    peers: Arc<dyn Fn() -> Vec<Peer> + Send + Sync>,
    silent: Silent,
    /// Client for requests to other cluster nodes.
    client: Client,
    pub rules: Rules,
    /// Remote-write queues.
    outboxes: RwLock<Vec<Arc<Outbox>>>,
    pub started: SystemTime,
    /// Whether the last configuration load succeeded, and the time of the last successful load.
    pub loaded: Mutex<(bool, SystemTime)>,
    /// Whether log replay has finished.
    pub ready: AtomicBool,
    /// Number of samples ingested.
    pub taken: AtomicU64,
    /// The error that currently prevents writing the log.
    pub failed: Mutex<Option<String>>,
    /// Limits the number of concurrent queries.
    pub turns: Arc<Semaphore>,
    /// Background threads. Each exits when its sender is dropped.
    threads: Mutex<Vec<(Sender<()>, JoinHandle<()>)>>,
}

/// Returns the query concurrency limit: twice the CPU count, since some queries wait for other
/// nodes.
fn queries_at_once() -> usize {
    2 * std::thread::available_parallelism().map_or(2, std::num::NonZero::get).max(2)
}

pub(crate) fn held<T>(lock: &Mutex<T>) -> MutexGuard<'_, T> {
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
    pub fn start(settings: Settings, around: Surroundings) -> Result<Monitor, StartError> {
        let config = read_config(&settings).map_err(StartError)?;
        let groups = rules::load(&settings, &config).map_err(StartError)?;
        let shared = Arc::new(Shared {
            head: RwLock::new(Head::new(settings.limits)),
            room: Room::new(around.disk.clone(), settings.reserve),
            settings,
            gather: Mutex::default(),
            kept: Kept::default(),
            meanings: RwLock::default(),
            config: RwLock::new(Arc::new(config)),
            targets: Mutex::default(),
            gateway: Gateway::default(),
            sums: Sums::default(),
            node: around.node.clone(),
            own: Own::default(),
            peers: around.peers.clone(),
            silent: Silent::default(),
            client: Client::new(&around.job.http).map_err(StartError)?,
            rules: Rules::default(),
            outboxes: RwLock::default(),
            started: SystemTime::now(),
            loaded: Mutex::new((true, SystemTime::now())),
            ready: AtomicBool::new(false),
            taken: AtomicU64::new(0),
            failed: Mutex::default(),
            turns: Arc::new(Semaphore::new(queries_at_once())),
            threads: Mutex::default(),
        });
        let (stop, stopped) = channel();
        let own = shared.clone();
        let thread = std::thread::Builder::new().name("series-log".into()).spawn(move || {
            synod_host::contain_panics();
            let log = keep::bring_back(&own);
            own.gateway.load(&own.settings.pushed_file());
            own.ready.store(true, Ordering::Release);
            keep::write_loop(&own, log, &stopped);
        });
        let thread = thread.map_err(|e| StartError(format!("starting the log's thread: {e}")))?;
        let (stop_blocks, stopped) = channel();
        let own = shared.clone();
        let blocks = std::thread::Builder::new().name("series-blocks".into());
        let blocks = blocks.spawn(move || {
            synod_host::contain_panics();
            keep::block_loop(&own, &stopped);
        });
        let blocks = blocks.map_err(|e| StartError(format!("starting the blocks' thread: {e}")))?;
        *held(&shared.threads) = vec![(stop_blocks, blocks), (stop, thread)];
        let monitor = Monitor(shared);
        monitor.0.rules.set(groups);
        tokio::spawn(rules::manage(monitor.clone(), around.clone()));
        tokio::spawn(scrape::manage(monitor.clone(), around));
        tokio::spawn(gateway::keep(monitor.clone()));
        tokio::spawn(send::manage(monitor.clone()));
        Ok(monitor)
    }

    /// Reloads the configuration and rule files. If any file is invalid, nothing changes.
    pub fn reload(&self) -> Result<(), String> {
        let done = self.load_again();
        let mut loaded = held(&self.0.loaded);
        *loaded = (done.is_ok(), if done.is_ok() { SystemTime::now() } else { loaded.1 });
        done
    }

    fn load_again(&self) -> Result<(), String> {
        let config = read_config(&self.0.settings)?;
        self.0.rules.set(rules::load(&self.0.settings, &config)?);
        *self.0.config.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(config);
        self.head_mut().set_limits(self.limits());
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
        for (stop, thread) in std::mem::take(&mut *held(&self.0.threads)) {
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
    pub(crate) fn series(&self, labels: &Labels) -> Result<SeriesId, Refused> {
        let found = self.head_mut().series(labels);
        if found.is_err() {
            self.0.own.series_refused.inc();
        }
        found
    }

    /// Releases series, once per acquisition. Removes and returns those that have no samples.
    pub(crate) fn release(&self, ids: &[SeriesId]) -> Vec<SeriesId> {
        if ids.is_empty() { Vec::new() } else { self.head_mut().release(ids) }
    }

    /// Counts and logs the rejected samples of one timestamp.
    fn note_refused(&self, at: i64, refused: &[(SeriesId, Refused)]) {
        self.0.own.refused.add(refused.len() as u64);
        let Some((id, why)) = refused.first() else { return };
        self.0.own.teller.note(refused.len(), || {
            let labels = self.head().labels(*id).unwrap_or_default();
            format!("series {labels}: {}", self.explained(at, why))
        });
    }

    /// Formats the reason why a sample at `at` was rejected.
    pub(crate) fn explained(&self, at: i64, why: &Refused) -> String {
        explained(why, at, now_ms(), self.head().newest())
    }

    /// Appends samples that share a timestamp and returns the rejected ones.
    pub(crate) fn append(&self, at: i64, samples: &[(SeriesId, f64)]) -> Vec<(SeriesId, Refused)> {
        if let Some(why) = self.refuses(at) {
            let refused: Vec<_> = samples.iter().map(|(id, _)| (*id, why.clone())).collect();
            self.note_refused(at, &refused);
            return refused;
        }
        let (mut taken, mut refused) = (Vec::with_capacity(samples.len()), Vec::new());
        let mut late = Vec::new();
        let mut head = self.head_mut();
        for &(id, value) in samples {
            match head.append(id, Sample { at, value }) {
                Ok(Taken::InOrder) => taken.push((id, value)),
                Ok(Taken::Late) => late.push((id, value)),
                Ok(Taken::Again) => {}
                Err(why) => refused.push((id, why)),
            }
        }
        self.0.taken.fetch_add((taken.len() + late.len()) as u64, Ordering::Relaxed);
        // Keep the head locked, so that each series' samples reach the log in order.
        let mut gather = held(&self.0.gather);
        gather.add(&head, at, &taken);
        gather.add_late(&head, at, &late);
        drop(gather);
        taken.append(&mut late);
        for outbox in self.outboxes().iter() {
            outbox.put(at, &taken);
        }
        drop(head);
        self.note_refused(at, &refused);
        refused
    }

    /// Returns the reason for rejecting every sample at `at`, if there is one.
    fn refuses(&self, at: i64) -> Option<Refused> {
        if at > now_ms() + AHEAD_MAX {
            // A sample far in the future would make all correct samples look too old.
            return Some(Refused::Ahead);
        }
        (self.0.room.level() == Level::Nothing).then_some(Refused::NoRoom)
    }

    /// Appends histograms that share a timestamp and returns the rejected ones.
    pub(crate) fn append_histograms(
        &self,
        at: i64,
        all: &[(SeriesId, Arc<Histogram>)],
    ) -> Vec<(SeriesId, Refused)> {
        if let Some(why) = self.refuses(at) {
            let refused: Vec<_> = all.iter().map(|(id, _)| (*id, why.clone())).collect();
            self.note_refused(at, &refused);
            return refused;
        }
        // Staleness markers are always stored as floats, even for histogram series.
        let ended = all.iter().filter(|(_, h)| h.is_stale()).map(|(id, _)| (*id, STALE));
        let ended: Vec<(SeriesId, f64)> = ended.collect();
        let mut refused = if ended.is_empty() { Vec::new() } else { self.append(at, &ended) };
        let (before, mut taken) = (refused.len(), Vec::with_capacity(all.len()));
        let mut head = self.head_mut();
        for (id, histogram) in all.iter().filter(|(_, h)| !h.is_stale()) {
            match head.append_histogram(*id, at, histogram) {
                Ok(Taken::Again) => {}
                Ok(_) => taken.push((*id, histogram.clone())),
                Err(why) => refused.push((*id, why)),
            }
        }
        self.0.taken.fetch_add(taken.len() as u64, Ordering::Relaxed);
        held(&self.0.gather).add_histograms(&head, at, &taken);
        for outbox in self.outboxes().iter() {
            outbox.put_histograms(at, &taken);
        }
        drop(head);
        self.note_refused(at, &refused[before..]);
        refused
    }

    /// Stores an exemplar of a series and forwards it to remote-write receivers.
    pub fn exemplar(&self, series: &Labels, exemplar: Exemplar) -> Result<(), NoExemplar> {
        let new = held(&self.0.kept.exemplars).add(series, exemplar.clone())?;
        let id = self.head().find(series);
        if let Some(id) = id.filter(|_| new) {
            for outbox in self.outboxes().iter() {
                outbox.put_exemplar(id, &exemplar);
            }
        }
        Ok(())
    }

    /// Records `TYPE`, `HELP` or `UNIT` metadata for a family.
    pub(crate) fn learn(&self, what: &str, name: &str, says: &str) {
        let known = |m: &Meaning| match what {
            "TYPE" => m.kind == says,
            "HELP" => m.help == says,
            _ => m.unit == says,
        };
        let meanings = self.0.meanings.read().unwrap_or_else(PoisonError::into_inner);
        if meanings.get(name).is_some_and(known) {
            return;
        }
        drop(meanings);
        let mut meanings = self.0.meanings.write().unwrap_or_else(PoisonError::into_inner);
        if meanings.len() >= MEANINGS_MAX && !meanings.contains_key(name) {
            return;
        }
        let meaning = meanings.entry(name.to_owned()).or_default();
        match what {
            "TYPE" => meaning.kind = says.to_owned(),
            "HELP" => meaning.help = says.to_owned(),
            _ => meaning.unit = says.to_owned(),
        }
    }

    /// Returns the metadata by family name. Holding the guard blocks metadata updates.
    pub(crate) fn meanings(&self) -> RwLockReadGuard<'_, BTreeMap<String, Meaning>> {
        self.0.meanings.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the error that currently prevents writing the log, if any.
    pub fn log_failure(&self) -> Option<String> {
        held(&self.0.failed).clone()
    }

    pub(crate) fn outboxes(&self) -> RwLockReadGuard<'_, Vec<Arc<Outbox>>> {
        self.0.outboxes.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the status of each remote-write receiver.
    pub fn receivers(&self) -> Vec<ReceiverStatus> {
        self.outboxes().iter().map(|outbox| outbox.status()).collect()
    }

    pub(crate) fn send_to(&self, outboxes: Vec<Arc<Outbox>>) {
        *self.0.outboxes.write().unwrap_or_else(PoisonError::into_inner) = outboxes;
    }

    pub(crate) fn peers(&self) -> Vec<Peer> {
        (self.0.peers)()
    }

    pub(crate) fn silent(&self) -> &Silent {
        &self.0.silent
    }

    pub(crate) fn client(&self) -> &Client {
        &self.0.client
    }

    pub(crate) fn own(&self) -> &Own {
        &self.0.own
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

    pub(crate) fn sums(&self) -> &Sums {
        &self.0.sums
    }

    pub(crate) fn targets(&self) -> MutexGuard<'_, Targets> {
        held(&self.0.targets)
    }
}

impl Shared {
    pub fn config(&self) -> Arc<Config> {
        self.config.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Counts samples skipped during log replay.
    pub fn note_skipped(&self, samples: u64) {
        self.own.skipped.add(samples);
    }

    /// Returns the timestamp of the newest sample.
    pub fn newest(&self) -> i64 {
        self.head.read().unwrap_or_else(PoisonError::into_inner).newest()
    }
}

impl Source for Monitor {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        self.stored(matchers, from, to)
    }
}

fn read_config(settings: &Settings) -> Result<Config, String> {
    let Some(file) = &settings.config else { return Ok(Config::default()) };
    let config = Config::load(file)?;
    let (jobs, file) = (config.jobs.len(), file.display());
    tracing::info!(%file, count = jobs, "read so many scrape jobs");
    for field in &config.ignored {
        tracing::warn!(%file, setting = field, "a setting has no effect here");
    }
    Ok(config)
}
