//! Rule manager: runs one task per group, which evaluates the group at its interval.
//!
//! Every node evaluates every group, so an alert needs neither a leader nor a quorum.
//!
//! **Invariants**
//! - Reading rules and alerts never waits for an evaluation, which may wait for a dead node.
//! - An application evaluates one group at a time, so its rules can delay only each other.

mod api;
mod load;
mod metrics;
mod notifier;
mod store;
mod webhook;

pub(crate) use load::{LoadedGroup, load, stored_groups};
pub use store::{EventAnswer, EventQuery, EventSource};

use crate::monitor::{Monitor, lock_ignoring_poison, now_ms};
use crate::scrape::manager::ClusterContext;
use load::Reach;
use notifier::Notifier;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant};
use synod_metrics::progress::Progress;
use synod_monitor_rules::{Alert, AlertState, RestoreOptions, Rule, RuleGroup, scheduled_time};
use tokio::task::JoinHandle;

/// Poll interval for reloaded rules.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time without progress after which the loop counts as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(1800);
/// A group that arrives within this time may have had alerts before the restart. The stored groups
/// arrive a moment after those of the files.
const STARTING_FOR: Duration = Duration::from_secs(30);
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

/// A rule group as its last evaluation has left it.
#[derive(Clone)]
pub(crate) struct GroupState {
    pub group: RuleGroup,
    /// Duration of each rule's last evaluation.
    pub rule_durations: Vec<Duration>,
    pub stats: GroupStats,
}

/// Metrics of a group.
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

/// A running group.
pub(crate) struct GroupHandle {
    loaded: Arc<LoadedGroup>,
    /// An evaluation works on a copy, and then replaces it.
    state: Mutex<Arc<GroupState>>,
}

impl GroupHandle {
    pub fn state(&self) -> Arc<GroupState> {
        lock_ignoring_poison(&self.state).clone()
    }

    pub fn application(&self) -> Option<&str> {
        self.loaded.reach.application()
    }
}

/// Returns the diagnosis of a service, if it has an incident.
type VerdictSource = Box<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// A monitor's rules.
#[derive(Default)]
pub(crate) struct RuleManager {
    /// The most recently loaded groups.
    loaded: RwLock<Arc<Vec<Arc<LoadedGroup>>>>,
    running: RwLock<Vec<Arc<GroupHandle>>>,
    pub notifier: Notifier,
    verdicts: OnceLock<VerdictSource>,
    events: OnceLock<EventSource>,
    /// The lock that each application holds during an evaluation.
    turns: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

impl RuleManager {
    /// Replaces the loaded groups. They take effect at the manager's next poll.
    pub fn set(&self, groups: Vec<Arc<LoadedGroup>>) {
        *self.loaded.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(groups);
    }

    fn loaded_groups(&self) -> Arc<Vec<Arc<LoadedGroup>>> {
        self.loaded.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn turn_of(&self, application: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = lock_ignoring_poison(&self.turns);
        turns.retain(|_, turn| turn.strong_count() > 0);

        let turn = turns.get(application).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(application.to_owned(), Arc::downgrade(&turn));
        turn
    }

    /// Returns the running groups, sorted by file and name.
    pub fn running(&self) -> Vec<Arc<GroupHandle>> {
        self.running.read().unwrap_or_else(PoisonError::into_inner).clone()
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
}

/// A group's file, name and reach. A node's file cannot pass its alerts on to an application's.
type GroupKey = (String, String, Reach);
type Tasks = BTreeMap<GroupKey, (Arc<GroupHandle>, JoinHandle<()>)>;

/// Keeps one task running per group and per alert receiver.
pub(crate) async fn manage(monitor: Monitor, cluster: ClusterContext) {
    while !monitor.is_ready() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    let started = Instant::now();
    let mut tasks = Tasks::new();
    let mut receivers = notifier::ReceiverTasks::default();
    let mut applied = Arc::default();
    let mut ticker = synod_kv_runtime::aligned_interval(POLL_INTERVAL);
    loop {
        ticker.tick().await;
        receivers.reconcile(&monitor, &cluster);

        let loaded = monitor.0.rules.loaded_groups();
        if !Arc::ptr_eq(&applied, &loaded) {
            tasks = reconcile(&monitor, &loaded, tasks, started.elapsed() < STARTING_FOR);
            let running = tasks.values().map(|(handle, _)| handle.clone()).collect();
            *monitor.0.rules.running.write().unwrap_or_else(PoisonError::into_inner) = running;
            applied = loaded;
        }
    }
}

/// Starts the groups that are new or have changed, and stops those that are gone.
fn reconcile(
    monitor: &Monitor,
    loaded: &[Arc<LoadedGroup>],
    mut before: Tasks,
    is_starting: bool,
) -> Tasks {
    let mut tasks = Tasks::new();
    for new in loaded {
        let key = (new.group.file.clone(), new.group.name.clone(), new.reach.clone());
        let running = match before.remove(&key) {
            Some(running) if Arc::ptr_eq(&running.0.loaded, new) => running,
            old => start(monitor, new, old.map(stop), is_starting),
        };
        tasks.insert(key, running);
    }

    for ((.., reach), running) in before {
        stop(running).group.mark_stale(now_ms(), &monitor.rule_store(&reach));
    }
    tasks
}

fn stop((handle, task): (Arc<GroupHandle>, JoinHandle<()>)) -> GroupState {
    task.abort();
    GroupState::clone(&handle.state())
}

fn start(
    monitor: &Monitor,
    loaded: &Arc<LoadedGroup>,
    old: Option<GroupState>,
    is_starting: bool,
) -> (Arc<GroupHandle>, JoinHandle<()>) {
    let mut group = loaded.group.clone();
    let stats = old.as_ref().map(|old| old.stats).unwrap_or_default();
    match old {
        Some(old) => group.copy_state(old.group, now_ms(), &monitor.rule_store(&loaded.reach)),
        None if is_starting => group.await_restore(),
        None => {}
    }

    let rule_durations = vec![Duration::ZERO; group.rules.len()];
    let state = Mutex::new(Arc::new(GroupState { group, rule_durations, stats }));
    let handle = Arc::new(GroupHandle { loaded: loaded.clone(), state });
    (handle.clone(), synod_task::spawn(run_group(monitor.clone(), handle)))
}

/// Evaluates a group at its interval.
async fn run_group(monitor: Monitor, handle: Arc<GroupHandle>) {
    let RuleGroup { file, name, interval, .. } = &handle.loaded.group;
    let interval = *interval;
    let turn = handle.application().map(|name| monitor.0.rules.turn_of(name));

    let mut last = scheduled_time(file, name, interval, now_ms());
    let mut rounds = 0u32;
    // An application's slow rules are no fault of the node.
    let progress = turn.is_none().then(|| Progress::new("rule evaluation"));
    loop {
        if let Some(progress) = &progress {
            progress.expect_within(STALLED_AFTER + Duration::from_millis(interval.unsigned_abs()));
        }

        // Never wait longer than the interval, even if the clock was set back.
        let wait = (last + interval - now_ms()).clamp(0, interval);
        tokio::time::sleep(Duration::from_millis(wait as u64)).await;
        let permit = match &turn {
            Some(turn) => Some(turn.clone().lock_owned().await),
            None => None,
        };

        let due = scheduled_time(file, name, interval, now_ms());
        if due == last {
            continue;
        }
        // Skip the slots that passed during the previous evaluation.
        let missed = ((due - last) / interval - 1).max(0) as u64;
        last = due;
        rounds = rounds.saturating_add(1);

        let (monitor, handle) = (monitor.clone(), handle.clone());
        let evaluating = synod_task::spawn_blocking(move || {
            let reach = &handle.loaded.reach;
            let mut state = GroupState::clone(&handle.state());
            state.stats.missed += missed;
            evaluate(&monitor, &mut state, reach, due);

            // From the second evaluation on, the inputs have been scraped or recorded by other rules.
            if rounds >= 2 {
                restore(&monitor, &mut state.group, reach);
            }
            *lock_ignoring_poison(&handle.state) = Arc::new(state);
            drop(permit);
        });
        if let Err(e) = evaluating.await {
            tracing::error!(file, group = name, error = %e, "evaluating a group failed");
        }
    }
}

/// Restores the alerts of the rules that still wait for that.
fn restore(monitor: &Monitor, group: &mut RuleGroup, reach: &Reach) {
    let options = monitor.0.settings.rules.restore;
    if let Err(reason) = group.restore(now_ms(), &monitor.rule_store(reach), &options) {
        tracing::error!(group = group.name, error = %reason, "cannot restore alert states");
    }
}

fn evaluate(monitor: &Monitor, state: &mut GroupState, reach: &Reach, eval_ms: i64) {
    let GroupState { group, rule_durations, stats } = state;
    let started = Instant::now();
    for (index, duration) in rule_durations.iter_mut().enumerate() {
        let started = Instant::now();
        let previous_error = group.rules[index].error.clone();
        group.eval_rule(index, eval_ms, &monitor.rule_store(reach));
        *duration = started.elapsed();

        let rule = &group.rules[index];
        stats.evaluations += 1;
        stats.failures += u64::from(!rule.error.is_empty());
        if !rule.error.is_empty() && rule.error != previous_error {
            let (group, rule, reason) = (&group.name, rule.spec.name(), &rule.error);
            tracing::warn!(group, rule, error = reason, "evaluating a rule failed");
        }
    }
    stats.duration = started.elapsed();

    let mut due = group.take_due(eval_ms, RESEND_MS);
    due.iter_mut().for_each(|(_, alert)| monitor.add_verdict(alert));
    if !due.is_empty() {
        monitor.0.rules.notifier.notify(monitor, group, due);
    }

    let active = || group.rules.iter().flat_map(Rule::active);
    stats.firing = active().filter(|a| a.state == AlertState::Firing).count();
    stats.pending = active().count() - stats.firing;
}
