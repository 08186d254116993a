//! Runs the checks of the agent's node, each in a task of its own. Only changed results are written.

use super::Agent;
use crate::catalog::definition::truncate_output;
use crate::catalog::{Check, Node, Probe, Schedule, Status};
use crate::limits::DEREGISTER_AFTER_MIN;
use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;
use synod_kv_services::access::spawn_as_member;
use tokio::task::JoinHandle;
use tokio::time::Instant;

const TTL_EXPIRED: &str = "TTL expired";
/// The minimum interval between rechecks of an expired TTL check, and the retry delay after a
/// failed write.
const TTL_RECHECK_MIN: Duration = Duration::from_millis(500);
const DEREGISTER_SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// A check's task, which is aborted on drop.
struct Runner {
    schedule: Schedule,
    task: JoinHandle<()>,
}

impl Drop for Runner {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Counts consecutive probe results and applies the probe's thresholds to them.
#[derive(Default)]
struct Streak {
    successes: u32,
    failures: u32,
}

impl Streak {
    /// Returns the check's new status, or `None` while no threshold is reached.
    fn record(&mut self, probe: &Probe, result: Status) -> Option<Status> {
        if result != Status::Critical {
            *self = Streak { successes: self.successes.saturating_add(1), failures: 0 };
            return (self.successes >= probe.successes_before_passing).then_some(result);
        }
        *self = Streak { successes: 0, failures: self.failures.saturating_add(1) };
        if self.failures >= probe.failures_before_critical {
            Some(Status::Critical)
        } else {
            (self.failures >= probe.failures_before_warning).then_some(Status::Warning)
        }
    }
}

impl Agent {
    fn reports(&self) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn restart_ttls(&self, ids: &[&str]) {
        self.reports().extend(ids.iter().map(|id| (id.to_string(), Instant::now())));
    }

    /// Keeps one task running for each scheduled check.
    pub(super) async fn run_checks(self: &Arc<Self>) {
        let mut changes = self.store.catalog.subscribe();
        let mut runners: BTreeMap<String, Runner> = BTreeMap::new();
        loop {
            let catalog = changes.borrow_and_update().clone();
            let node = catalog.node(&self.name);
            let schedule_of = |id: &str| node?.checks.get(id)?.schedule.as_ref();
            runners.retain(|id, runner| schedule_of(id) == Some(&runner.schedule));
            self.reports().retain(|id, _| schedule_of(id).is_some());
            for check in node.into_iter().flat_map(|node| node.checks.values()) {
                let Some(schedule) = &check.schedule else { continue };
                if !runners.contains_key(&check.id) {
                    let run = self.clone().run_check(check.id.clone(), schedule.clone());
                    let runner = Runner { schedule: schedule.clone(), task: spawn_as_member(run) };
                    runners.insert(check.id.clone(), runner);
                }
            }
            let _ = changes.changed().await;
        }
    }

    async fn run_check(self: Arc<Self>, id: String, schedule: Schedule) {
        match &schedule {
            Schedule::Ttl(ttl) => self.run_ttl(&id, &schedule, *ttl).await,
            Schedule::Probe(probe) => self.run_probe(&id, &schedule, probe).await,
        }
    }

    async fn run_ttl(&self, id: &str, schedule: &Schedule, ttl: Duration) {
        let started = Instant::now();
        let time_left = || {
            let last = self.reports().get(id).map_or(started, |report| started.max(*report));
            ttl.saturating_sub(last.elapsed())
        };
        let expire = |check: &Check| {
            let is_marked =
                check.status == Status::Critical && check.output.starts_with(TTL_EXPIRED);
            let output = match check.output.as_str() {
                "" => TTL_EXPIRED.to_owned(),
                last => format!("{TTL_EXPIRED} (last output before timeout follows): {last}"),
            };
            (time_left().is_zero() && !is_marked).then_some((Status::Critical, output))
        };
        loop {
            let mut pause = time_left();
            if pause.is_zero() {
                // A report that arrives during the pause expires only after the pause ends.
                let is_stored = self.store_result(id, schedule, &expire).await;
                pause = if is_stored { ttl.max(TTL_RECHECK_MIN) } else { TTL_RECHECK_MIN };
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn run_probe(&self, id: &str, schedule: &Schedule, probe: &Probe) {
        let mut streak = Streak::default();
        loop {
            let (result, output) = super::probe::run(probe).await;
            self.store.metrics.probes.inc();
            if let Some(status) = streak.record(probe, result) {
                self.store_result(id, schedule, &|_: &Check| Some((status, output.clone()))).await;
            }
            tokio::time::sleep(probe.interval).await;
        }
    }

    /// Stores the status and output that `result` returns for the check, unless the check has been
    /// redefined. Returns `false` if the write failed.
    async fn store_result(
        &self,
        id: &str,
        schedule: &Schedule,
        result: &(dyn Fn(&Check) -> Option<(Status, String)> + Sync),
    ) -> bool {
        let pending_change = |node: &Node| {
            let check =
                node.checks.get(id).filter(|one| one.schedule.as_ref() == Some(schedule))?;
            let (status, output) = result(check)?;
            let output = truncate_output(output);
            (status != check.status || output != check.output).then_some((status, output))
        };
        let current = self.store.catalog.current();
        let Some((status, output)) = current.node(&self.name).and_then(pending_change) else {
            return true;
        };
        drop(current);
        let edit = |node: &mut Node| {
            if let Some((status, output)) = pending_change(node) {
                node.set_status(id, status, &output);
            }
        };
        let stored = self.edit(&self.name, edit).await;
        match &stored {
            Ok(()) => {
                let event = status.name();
                tracing::info!(key = id, event, reason = output, "a Consul check's result changed");
            }
            Err(error) => {
                tracing::debug!(key = id, error = %error, "cannot store a check's result")
            }
        }
        stored.is_ok()
    }

    /// Enforces `DeregisterCriticalServiceAfter`. The time counts from when this process first saw
    /// the check as critical.
    pub(super) async fn deregister_critical_services(&self) {
        let mut changes = self.store.catalog.subscribe();
        let mut critical_since: BTreeMap<String, Instant> = BTreeMap::new();
        loop {
            let _ = tokio::time::timeout(DEREGISTER_SWEEP_INTERVAL, changes.changed()).await;
            let catalog = changes.borrow_and_update().clone();
            let mut before = std::mem::take(&mut critical_since);
            let Some(node) = catalog.node(&self.name) else { continue };
            for check in node.checks.values() {
                let Some(after) = check.deregister_after else { continue };
                if check.status != Status::Critical || check.service.is_empty() {
                    continue;
                }
                let since = before.remove(&check.id).unwrap_or_else(Instant::now);
                critical_since.insert(check.id.clone(), since);
                if since.elapsed() >= after.max(DEREGISTER_AFTER_MIN) {
                    self.deregister_service_of(check).await;
                }
            }
        }
    }

    async fn deregister_service_of(&self, check: &Check) {
        let remove = |node: &mut Node| {
            if node.checks.get(&check.id).is_some_and(|now| now.indexes == check.indexes) {
                node.remove_service(&check.service);
            }
        };
        let removed = self.edit(&self.name, remove).await;
        match removed {
            Ok(()) => tracing::info!(
                instance = check.service,
                key = check.id,
                "deregistered a service: critical for longer than DeregisterCriticalServiceAfter"
            ),
            Err(reason) => tracing::debug!(error = %reason, "cannot deregister a critical service"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Target;

    #[test]
    fn status_changes_only_after_enough_equal_results() {
        use Status::{Critical, Passing, Warning};
        let probe = Probe {
            target: Target::Tcp(String::new()),
            interval: Duration::ZERO,
            timeout: Duration::ZERO,
            successes_before_passing: 2,
            failures_before_warning: 2,
            failures_before_critical: 3,
        };
        let mut streak = Streak::default();
        let results = [Passing, Passing, Critical, Passing, Critical, Critical, Critical];
        let statuses = results.map(|result| streak.record(&probe, result));
        assert_eq!(
            statuses,
            [None, Some(Passing), None, None, None, Some(Warning), Some(Critical)]
        );
    }
}
