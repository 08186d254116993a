//! Rule manager: runs one task per group, which evaluates the group at its interval.

mod api;
mod load;
mod metrics;
mod notifier;
mod webhook;

pub(crate) use load::load;

use crate::api::fanout::Fanout;
use crate::api::params::CancelFlag;
use crate::monitor::{Monitor, lock_ignoring_poison, now_ms};
use crate::scrape::manager::ClusterContext;
use notifier::Notifier;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};
use synod_metrics::progress::Progress;
use synod_monitor_rules::{
    Alert, AlertState, RestoreOptions, Rule, RuleEnvironment, RuleGroup, RuleStorage,
    scheduled_time,
};
use synod_promql::{Histogram, Labels, Matcher, Series, SeriesSource};
use synod_tsdb::SeriesId;
use tokio::task::JoinHandle;

/// Poll interval for reloaded rules.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time without progress after which the loop counts as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(1800);
/// Resend interval of firing alerts, in milliseconds.
const RESEND_MS: i64 = 60_000;

/// Rule and alerting settings that supplement the configuration file.
#[derive(Clone, Debug)]
pub struct RuleSettings {
    /// Glob patterns of rule files.
    pub files: Vec<String>,
    /// Names and contents of the built-in rule files.
    pub builtin: Vec<(String, String)>,
    /// Base URLs of Alertmanagers, without the API path.
    pub alertmanagers: Vec<String>,
    /// URLs that receive alerts in Alertmanager's webhook format.
    pub webhooks: Vec<String>,
    /// Labels added to alerts, unless already present.
    pub external_labels: Vec<(String, String)>,
    /// Base URL of this server, for links in alerts.
    pub external_url: String,
    /// Evaluation interval used when neither the group nor the configuration sets one.
    pub interval: Duration,
    /// Settings for restoring alert state after a restart.
    pub restore: RestoreOptions,
}

impl Default for RuleSettings {
    fn default() -> RuleSettings {
        RuleSettings {
            files: Vec::new(),
            builtin: Vec::new(),
            alertmanagers: Vec::new(),
            webhooks: Vec::new(),
            external_labels: Vec::new(),
            external_url: String::new(),
            interval: Duration::from_secs(60),
            restore: RestoreOptions::default(),
        }
    }
}

/// A rule group with its evaluation timings.
pub(crate) struct GroupState {
    pub group: RuleGroup,
    /// Duration of each rule's last evaluation.
    pub rule_durations: Vec<Duration>,
    /// Duration of the group's last evaluation.
    pub duration: Duration,
}

/// Metrics of a group. They are stored separately so that the metrics page never waits for the
/// group's lock, which is held during evaluation.
#[derive(Clone, Copy, Default)]
pub(crate) struct GroupStats {
    /// Number of missed evaluations.
    pub missed: u64,
    /// Number of rule evaluations.
    pub evaluations: u64,
    /// Number of failed rule evaluations.
    pub failures: u64,
    /// Duration of the last evaluation.
    pub duration: Duration,
    /// Number of pending alerts.
    pub pending: usize,
    /// Number of firing alerts.
    pub firing: usize,
}

/// A running group with its state and metrics.
pub(crate) struct GroupHandle {
    pub file: String,
    pub name: String,
    state: Mutex<GroupState>,
    stats: Mutex<GroupStats>,
}

impl GroupHandle {
    /// Locks the group. Blocks while a rule is being evaluated, so avoid calling it on an async
    /// worker thread.
    pub fn lock(&self) -> MutexGuard<'_, GroupState> {
        lock_ignoring_poison(&self.state)
    }

    pub fn stats(&self) -> GroupStats {
        *lock_ignoring_poison(&self.stats)
    }
}

/// Returns the diagnosis of a service, if it has an incident.
type VerdictSource = Box<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// A monitor's rules.
#[derive(Default)]
pub(crate) struct RuleManager {
    /// The most recently loaded groups.
    loaded: RwLock<Arc<Vec<RuleGroup>>>,
    running: RwLock<Vec<Arc<GroupHandle>>>,
    pub notifier: Notifier,
    verdicts: OnceLock<VerdictSource>,
}

impl RuleManager {
    /// Replaces the loaded groups. They take effect at the manager's next poll.
    pub fn set(&self, groups: Vec<RuleGroup>) {
        *self.loaded.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(groups);
    }

    fn loaded_groups(&self) -> Arc<Vec<RuleGroup>> {
        self.loaded.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the running groups, sorted by file and name.
    pub fn running(&self) -> Vec<Arc<GroupHandle>> {
        self.running.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// The storage that rules read from and write to.
struct RuleStore<'a> {
    monitor: &'a Monitor,
    /// This node's series, within the memory budget and the query timeout.
    source: Fanout<'a>,
}

impl SeriesSource for RuleStore<'_> {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        self.source.select(matchers, from, to)
    }

    fn reserve(&self, samples: usize) -> Result<(), String> {
        self.source.reserve(samples)
    }

    fn is_cancelled(&self) -> bool {
        self.source.is_cancelled()
    }
}

impl RuleStorage for RuleStore<'_> {
    fn append(&self, timestamp_ms: i64, samples: &[(Labels, f64)]) -> usize {
        let resolved = self.resolve_series(samples);
        let rejected =
            samples.len() - resolved.len() + self.monitor.append(timestamp_ms, &resolved).len();
        self.monitor.release(&resolved.iter().map(|(id, _)| *id).collect::<Vec<_>>());
        rejected
    }

    fn append_histograms(
        &self,
        timestamp_ms: i64,
        histograms: &[(Labels, Arc<Histogram>)],
    ) -> usize {
        let resolved = self.resolve_series(histograms);
        let rejected = histograms.len() - resolved.len()
            + self.monitor.append_histograms(timestamp_ms, &resolved).len();
        self.monitor.release(&resolved.iter().map(|(id, _)| *id).collect::<Vec<_>>());
        rejected
    }
}

impl RuleStore<'_> {
    /// Resolves or creates the series of a rule's results, skipping rejected ones.
    fn resolve_series<T: Clone>(&self, samples: &[(Labels, T)]) -> Vec<(SeriesId, T)> {
        let resolve = |(labels, value): &(Labels, T)| match self.monitor.series(labels) {
            Ok(id) => Some((id, value.clone())),
            Err(reason) => {
                tracing::debug!(series = %labels, error = %reason, "a rule's series was refused");
                None
            }
        };
        samples.iter().filter_map(resolve).collect()
    }
}

impl Monitor {
    /// Sets the source of the annotation `verdict`, which is added to the notifications of alerts
    /// with the label `service`.
    pub fn set_verdict_source(
        &self,
        source: impl Fn(&str) -> Option<String> + Send + Sync + 'static,
    ) {
        let _ = self.0.rules.verdicts.set(Box::new(source));
    }

    /// Adds the `verdict` annotation for a firing alert's service, unless the alert's rule already
    /// sets it.
    fn add_verdict(&self, alert: &mut Alert) {
        let service = alert.labels.get("service");
        if !service.is_empty()
            && alert.resolved_at.is_none()
            && let Err(index) = alert
                .annotations
                .binary_search_by(|annotation| annotation.0.as_str().cmp("verdict"))
            && let Some(verdict) = self.0.rules.verdicts.get().and_then(|source| source(service))
        {
            alert.annotations.insert(index, ("verdict".into(), verdict));
        }
    }

    fn rule_store(&self) -> RuleStore<'_> {
        let deadline = Instant::now() + self.0.settings.query_timeout;
        RuleStore {
            monitor: self,
            source: Fanout::new(self, true, &CancelFlag::default(), deadline),
        }
    }
}

type GroupKey = (String, String);

/// Keeps one task running per group and per alert receiver.
pub(crate) async fn manage(monitor: Monitor, cluster: ClusterContext) {
    while !monitor.is_ready() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mut tasks: HashMap<GroupKey, (Arc<GroupHandle>, JoinHandle<()>)> = HashMap::new();
    let mut receivers = notifier::ReceiverTasks::default();
    let mut applied: Option<Arc<Vec<RuleGroup>>> = None;
    let mut ticker = synod_kv_runtime::aligned_interval(POLL_INTERVAL);
    loop {
        ticker.tick().await;
        receivers.reconcile(&monitor, &cluster);
        let loaded = monitor.0.rules.loaded_groups();
        if applied.as_ref().is_some_and(|t| Arc::ptr_eq(t, &loaded)) {
            continue;
        }
        let is_first_load = applied.is_none();
        let mut old_tasks = tasks;
        tasks = HashMap::new();
        for (_, task) in old_tasks.values() {
            task.abort();
        }
        for group in loaded.iter() {
            let key = (group.file.clone(), group.name.clone());
            let old = old_tasks.remove(&key).map(|(old, _)| old);
            let started = start(&monitor, group.clone(), old, is_first_load);
            let task =
                synod_task::spawn(run_group(monitor.clone(), started.clone(), group.interval));
            tasks.insert(key, (started, task));
        }
        for (removed, _) in old_tasks.into_values() {
            removed.lock().group.mark_stale(now_ms(), &monitor.rule_store());
        }
        let sorted: BTreeMap<&GroupKey, _> =
            tasks.iter().map(|(k, (group, _))| (k, group)).collect();
        let running = sorted.into_values().cloned().collect();
        *monitor.0.rules.running.write().unwrap_or_else(PoisonError::into_inner) = running;
        applied = Some(loaded);
    }
}

fn start(
    monitor: &Monitor,
    mut group: RuleGroup,
    old: Option<Arc<GroupHandle>>,
    is_first_load: bool,
) -> Arc<GroupHandle> {
    let mut stats = GroupStats::default();
    if is_first_load {
        group.await_restore();
    }
    if let Some(old) = old {
        let previous_group = old.lock().group.clone();
        group.copy_state(previous_group, now_ms(), &monitor.rule_store());
        stats = old.stats();
    }
    let file = group.file.clone();
    let name = group.name.clone();
    let rule_durations = vec![Duration::ZERO; group.rules.len()];
    let state = Mutex::new(GroupState { group, rule_durations, duration: Duration::ZERO });
    Arc::new(GroupHandle { file, name, state, stats: Mutex::new(stats) })
}

/// Evaluates a group at its interval.
async fn run_group(monitor: Monitor, group: Arc<GroupHandle>, interval: i64) {
    let file = &group.file;
    let name = &group.name;
    let mut last = scheduled_time(file, name, interval, now_ms());
    let mut rounds = 0u32;
    let progress = Progress::new("rule evaluation");
    loop {
        progress.expect_within(STALLED_AFTER + Duration::from_millis(interval.unsigned_abs()));
        // Never wait longer than the interval, even if the clock was set back.
        let wait = (last + interval - now_ms()).clamp(0, interval);
        tokio::time::sleep(Duration::from_millis(wait as u64)).await;
        let due = scheduled_time(file, name, interval, now_ms());
        if due == last {
            continue;
        }
        // Skip the slots that passed during the previous evaluation.
        let missed = ((due - last) / interval - 1).max(0) as u64;
        last = due;
        rounds = rounds.saturating_add(1);
        // Restore after the second evaluation, when the inputs have been scraped or recorded by
        // other rules.
        let should_restore = rounds == 2;
        let task_monitor = monitor.clone();
        let handle = group.clone();
        let evaluating = synod_task::spawn_blocking(move || {
            evaluate(&task_monitor, &handle, due, missed);
            if should_restore {
                restore(&task_monitor, &handle);
            }
        });
        if let Err(e) = evaluating.await {
            tracing::error!(file, group = name, error = %e, "evaluating a group failed");
        }
    }
}

fn restore(monitor: &Monitor, group: &GroupHandle) {
    let restore_settings = monitor.0.settings.rules.restore;
    let restored = group.lock().group.restore(now_ms(), &monitor.rule_store(), &restore_settings);
    if let Err(reason) = restored {
        tracing::error!(group = group.name, error = %reason, "cannot restore alert states");
    }
}

fn evaluate(monitor: &Monitor, handle: &GroupHandle, eval_ms: i64, missed: u64) {
    let started = Instant::now();
    let rule_count = handle.lock().group.rules.len();
    let mut failures = 0;
    for index in 0..rule_count {
        // Lock per rule, so that API requests can read the group in between.
        let mut running = handle.lock();
        let started = Instant::now();
        let previous_error = running.group.rules[index].error.clone();
        running.group.eval_rule(index, eval_ms, &monitor.rule_store());
        running.rule_durations[index] = started.elapsed();
        let rule = &running.group.rules[index];
        if !rule.error.is_empty() {
            if rule.error != previous_error {
                let (group, rule, reason) = (&handle.name, rule.spec.name(), &rule.error);
                tracing::warn!(group, rule, error = reason, "evaluating a rule failed");
            }
            failures += 1;
        }
    }
    let mut running = handle.lock();
    running.duration = started.elapsed();
    let mut due = running.group.take_due(eval_ms, RESEND_MS);
    due.iter_mut().for_each(|(_, alert)| monitor.add_verdict(alert));
    if !due.is_empty() {
        monitor.0.rules.notifier.notify(monitor, &running.group, due);
    }
    let active = || running.group.rules.iter().flat_map(Rule::active);
    let firing = active().filter(|a| a.state == AlertState::Firing).count();
    let pending = active().count() - firing;
    let mut stats = lock_ignoring_poison(&handle.stats);
    let evaluations = stats.evaluations + rule_count as u64;
    let failures = stats.failures + failures;
    let missed = stats.missed + missed;
    let duration = running.duration;
    *stats = GroupStats { missed, evaluations, failures, duration, pending, firing };
}

/// Builds the environment shared by all groups.
fn environment(
    settings: &RuleSettings,
    external: &Labels,
    limits: synod_promql::Limits,
) -> RuleEnvironment {
    RuleEnvironment {
        external_labels: external.clone(),
        external_url: settings.external_url.clone(),
        limits,
    }
}
