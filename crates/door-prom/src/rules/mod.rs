//! Rule manager: runs one task per group, which evaluates the group at its interval.

mod api;
mod load;
mod notify;
mod own;
mod webhook;

pub(crate) use load::load;

use crate::scrape::Surroundings;
use crate::store::{Monitor, now_ms};
use notify::Notifier;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};
use synod_promql::{Histogram, Labels, Matcher, Series, Source};
use synod_rules::{Environment, Group, Restore, Rule, State, Store, slot};
use synod_tsdb::SeriesId;
use tokio::task::JoinHandle;

/// Poll interval for reloaded rules.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Resend interval of firing alerts, in milliseconds.
const RESEND: i64 = 60_000;

/// Rule and alerting settings that supplement the configuration file.
#[derive(Clone, Debug)]
pub struct RuleSettings {
    /// Glob patterns of rule files.
    pub files: Vec<String>,
    /// Names and contents of the built-in rule files.
    pub shipped: Vec<(String, String)>,
    /// Base URLs of Alertmanagers, without the API path.
    pub alertmanagers: Vec<String>,
    /// URLs that receive alerts in Alertmanager's webhook format.
    pub webhooks: Vec<String>,
    /// Labels added to alerts, unless already present.
    pub external_labels: Vec<(String, String)>,
    /// Base URL of this server, for links in alerts.
    pub external_url: String,
    /// Evaluation interval used when neither the group nor the configuration sets one.
    pub every: Duration,
    /// Settings for restoring alert state after a restart.
    pub restore: Restore,
}

impl Default for RuleSettings {
    fn default() -> RuleSettings {
        RuleSettings {
            files: Vec::new(),
            shipped: Vec::new(),
            alertmanagers: Vec::new(),
            webhooks: Vec::new(),
            external_labels: Vec::new(),
            external_url: String::new(),
            every: Duration::from_secs(60),
            restore: Restore::default(),
        }
    }
}

/// A rule group with its evaluation timings.
pub(crate) struct Running {
    pub group: Group,
    /// Duration of each rule's last evaluation.
    pub rules_took: Vec<Duration>,
    /// Duration of the group's last evaluation.
    pub took: Duration,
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
    pub took: Duration,
    /// Number of pending alerts.
    pub pending: usize,
    /// Number of firing alerts.
    pub firing: usize,
}

/// A running group with its state and metrics.
pub(crate) struct Evaluated {
    pub file: String,
    pub name: String,
    running: Mutex<Running>,
    shown: Mutex<GroupStats>,
}

impl Evaluated {
    /// Locks the group. Blocks while a rule is being evaluated, so avoid calling it on an async
    /// worker thread.
    pub fn running(&self) -> MutexGuard<'_, Running> {
        held(&self.running)
    }

    pub fn shown(&self) -> GroupStats {
        *held(&self.shown)
    }
}

/// A monitor's rules.
#[derive(Default)]
pub(crate) struct Rules {
    /// The most recently loaded groups.
    read: RwLock<Arc<Vec<Group>>>,
    running: RwLock<Vec<Arc<Evaluated>>>,
    pub notifier: Notifier,
}

fn held<T>(lock: &Mutex<T>) -> MutexGuard<'_, T> {
    lock.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Rules {
    /// Replaces the loaded groups. They take effect at the manager's next poll.
    pub fn set(&self, groups: Vec<Group>) {
        *self.read.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(groups);
    }

    fn read(&self) -> Arc<Vec<Group>> {
        self.read.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the running groups, sorted by file and name.
    pub fn running(&self) -> Vec<Arc<Evaluated>> {
        self.running.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// The storage that rules read from and write to.
struct Stored<'a> {
    monitor: &'a Monitor,
    until: Instant,
}

impl Source for Stored<'_> {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        self.monitor.select(matchers, from, to)
    }

    fn gives_up(&self) -> bool {
        Instant::now() > self.until
    }
}

impl Store for Stored<'_> {
    fn append(&self, at: i64, samples: &[(Labels, f64)]) -> usize {
        let known = self.known(samples);
        let refused = samples.len() - known.len() + self.monitor.append(at, &known).len();
        self.monitor.release(&known.iter().map(|(id, _)| *id).collect::<Vec<_>>());
        refused
    }

    fn append_histograms(&self, at: i64, all: &[(Labels, Arc<Histogram>)]) -> usize {
        let known = self.known(all);
        let refused = all.len() - known.len() + self.monitor.append_histograms(at, &known).len();
        self.monitor.release(&known.iter().map(|(id, _)| *id).collect::<Vec<_>>());
        refused
    }
}

impl Stored<'_> {
    /// Resolves or creates the series of a rule's results, skipping rejected ones.
    fn known<T: Clone>(&self, all: &[(Labels, T)]) -> Vec<(SeriesId, T)> {
        let one = |(labels, value): &(Labels, T)| match self.monitor.series(labels) {
            Ok(id) => Some((id, value.clone())),
            Err(why) => {
                tracing::debug!(series = %labels, error = %why, "a rule's series was refused");
                None
            }
        };
        all.iter().filter_map(one).collect()
    }
}

impl Monitor {
    fn rule_store(&self) -> Stored<'_> {
        Stored { monitor: self, until: Instant::now() + self.0.settings.query_timeout }
    }
}

type Key = (String, String);

/// Keeps one task running per group and per alert receiver.
pub(crate) async fn manage(monitor: Monitor, around: Surroundings) {
    while !monitor.is_ready() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mut tasks: HashMap<Key, (Arc<Evaluated>, JoinHandle<()>)> = HashMap::new();
    let mut receivers = notify::Receivers::default();
    let mut taken: Option<Arc<Vec<Group>>> = None;
    let mut ticker = tokio::time::interval(LOOK_EVERY);
    loop {
        ticker.tick().await;
        receivers.follow(&monitor, &around);
        let read = monitor.0.rules.read();
        if taken.as_ref().is_some_and(|t| Arc::ptr_eq(t, &read)) {
            continue;
        }
        let first = taken.is_none();
        let mut before = tasks;
        tasks = HashMap::new();
        for (_, task) in before.values() {
            task.abort();
        }
        for group in read.iter() {
            let key = (group.file.clone(), group.name.clone());
            let old = before.remove(&key).map(|(old, _)| old);
            let started = start(&monitor, group.clone(), old, first);
            let task = tokio::spawn(follow(monitor.clone(), started.clone(), group.interval));
            tasks.insert(key, (started, task));
        }
        for (gone, _) in before.into_values() {
            gone.running().group.end(now_ms(), &monitor.rule_store());
        }
        let sorted: BTreeMap<&Key, _> = tasks.iter().map(|(k, (group, _))| (k, group)).collect();
        let running = sorted.into_values().cloned().collect();
        *monitor.0.rules.running.write().unwrap_or_else(PoisonError::into_inner) = running;
        taken = Some(read);
    }
}

fn start(
    monitor: &Monitor,
    mut group: Group,
    old: Option<Arc<Evaluated>>,
    first: bool,
) -> Arc<Evaluated> {
    let mut shown = GroupStats::default();
    if first {
        group.await_restore();
    }
    if let Some(old) = old {
        let known = old.running().group.clone();
        group.take_over(known, now_ms(), &monitor.rule_store());
        shown = old.shown();
    }
    let (file, name) = (group.file.clone(), group.name.clone());
    let rules_took = vec![Duration::ZERO; group.rules.len()];
    let running = Mutex::new(Running { group, rules_took, took: Duration::ZERO });
    Arc::new(Evaluated { file, name, running, shown: Mutex::new(shown) })
}

/// Evaluates a group at its interval.
async fn follow(monitor: Monitor, group: Arc<Evaluated>, interval: i64) {
    let (file, name) = (&group.file, &group.name);
    let mut last = slot(file, name, interval, now_ms());
    let mut rounds = 0u32;
    loop {
        // Never wait longer than the interval, even if the clock was set back.
        let wait = (last + interval - now_ms()).clamp(0, interval);
        tokio::time::sleep(Duration::from_millis(wait as u64)).await;
        let due = slot(file, name, interval, now_ms());
        if due == last {
            continue;
        }
        // Skip the slots that passed during the previous evaluation.
        let missed = ((due - last) / interval - 1).max(0) as u64;
        last = due;
        rounds = rounds.saturating_add(1);
        // Restore after the second evaluation, when the inputs have been scraped or recorded by
        // other rules.
        let restores = rounds == 2;
        let (own, evaluated) = (monitor.clone(), group.clone());
        let evaluating = tokio::task::spawn_blocking(move || {
            evaluate(&own, &evaluated, due, missed);
            if restores {
                restore(&own, &evaluated);
            }
        });
        if let Err(e) = evaluating.await {
            tracing::error!(file, group = name, error = %e, "evaluating a group failed");
        }
    }
}

fn restore(monitor: &Monitor, group: &Evaluated) {
    let how = monitor.0.settings.rules.restore;
    let restored = group.running().group.restore(now_ms(), &monitor.rule_store(), &how);
    if let Err(why) = restored {
        tracing::error!(group = group.name, error = %why, "states of alerts cannot be restored");
    }
}

fn evaluate(monitor: &Monitor, evaluated: &Evaluated, at: i64, missed: u64) {
    let begun = Instant::now();
    let rules = evaluated.running().group.rules.len();
    let mut failures = 0;
    for index in 0..rules {
        // Lock per rule, so that API requests can read the group in between.
        let mut running = evaluated.running();
        let begun = Instant::now();
        let before = running.group.rules[index].error.clone();
        running.group.eval_rule(index, at, &monitor.rule_store());
        running.rules_took[index] = begun.elapsed();
        let rule = &running.group.rules[index];
        if !rule.error.is_empty() {
            if rule.error != before {
                let (group, rule, why) = (&evaluated.name, rule.spec.name(), &rule.error);
                tracing::warn!(group, rule, error = why, "evaluating a rule failed");
            }
            failures += 1;
        }
    }
    let mut running = evaluated.running();
    running.took = begun.elapsed();
    let due = running.group.take_due(at, RESEND);
    if !due.is_empty() {
        monitor.0.rules.notifier.tell(monitor, &running.group, due);
    }
    let active = || running.group.rules.iter().flat_map(Rule::active);
    let firing = active().filter(|a| a.state == State::Firing).count();
    let pending = active().count() - firing;
    let mut shown = held(&evaluated.shown);
    let (evaluations, failures) = (shown.evaluations + rules as u64, shown.failures + failures);
    let (missed, took) = (shown.missed + missed, running.took);
    *shown = GroupStats { missed, evaluations, failures, took, pending, firing };
}

/// Builds the environment shared by all groups.
fn environment(
    settings: &RuleSettings,
    external: &Labels,
    limits: synod_promql::Limits,
) -> Environment {
    Environment {
        external_labels: external.clone(),
        external_url: settings.external_url.clone(),
        limits,
    }
}
