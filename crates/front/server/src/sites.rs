//! Reads the routes and the balancers' probes from this node's replica, for the diagnosis.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_diagnose::{
    BALANCER_REPORTS, Balancers, PROBE_REPORTS, PROBES_MAX, ProbeReport, PublicRoute, SiteSignals,
};
use synod_jobs::model::services::rollout::HEALTHY_DEADLINE_MS;
use synod_jobs::model::state::keys;
use synod_jobs::{JobRecord, TaskRecord, now_ms};
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::single_key;
use synod_kv_runtime::MemberHandle;
use synod_kv_state::KeyValue;
use synod_proxy::{ROUTES, RouteTarget};

/// How long a reading is reused. Every member asks for the signals once a second.
const REUSE_FOR: Duration = Duration::from_secs(2);
/// Maximum keys, and maximum bytes, that are read of each kind.
const READ_MAX: (usize, usize) = (5_000, 8 << 20);
/// The time in which a balancer learns of a healthy instance, probes it and reports, in ms.
const PROBE_LAG_MS: u64 = 10_000;
/// The users of the balancers of joined machines have this prefix before the machine's name.
const BALANCER_USER: &str = "balancer:";

#[derive(Default)]
struct Reader {
    had_public: bool,
    /// By service: the start of the only healthy period that excuses a failed probe.
    first_healthy_ms: BTreeMap<String, u64>,
    read_at: Option<Instant>,
    signals: Option<SiteSignals>,
}

fn list(handle: &MemberHandle, prefix: &str) -> Option<Vec<KeyValue>> {
    handle.published().page(&prefix_range(prefix.as_bytes()), READ_MAX.0, READ_MAX.1).ok()
}

fn get(handle: &MemberHandle, key: String) -> Option<KeyValue> {
    handle.published().page(&single_key(key), 1, usize::MAX).ok()?.pop()
}

fn job(handle: &MemberHandle, service: &str) -> Option<JobRecord> {
    synod_facts::if_readable(&get(handle, keys::job(service))?.value)
}

/// Returns whether a user has stopped a service, so that its routes are meant to fail.
fn is_stopped(handle: &MemberHandle, service: &str) -> bool {
    job(handle, service).is_some_and(|record| record.stopped || record.job.count == 0)
}

fn first_task(handle: &MemberHandle, service: &str) -> Option<TaskRecord> {
    synod_facts::if_readable(&get(handle, keys::task(service, 0))?.value)
}

fn routes(handle: &MemberHandle) -> Option<Vec<PublicRoute>> {
    let mut routes = Vec::new();
    let mut probes = 0;
    for kv in list(handle, ROUTES)? {
        let Some(target) = synod_facts::if_readable::<RouteTarget>(&kv.value) else { continue };
        let route = String::from_utf8_lossy(&kv.key[ROUTES.len()..]).into_owned();
        let has_probe = target.probe_path(&route).is_some();
        probes += usize::from(has_probe);
        let is_in_maintenance = target.options.maintenance_s.is_some();
        if is_in_maintenance || !is_stopped(handle, &target.service) {
            let is_probed = has_probe && probes <= PROBES_MAX;
            routes.push(PublicRoute {
                route,
                service: target.service,
                is_probed,
                is_in_maintenance,
            });
        }
    }
    Some(routes)
}

impl Reader {
    /// Returns whether a new service became healthy so recently that a failed probe may be from before that.
    fn has_just_come_up(&mut self, record: &JobRecord, task: &TaskRecord, now_ms: u64) -> bool {
        let Some(healthy_ms) = task.healthy_ms else { return false };
        let is_new = record.rollout.version == 1
            && now_ms.abs_diff(record.submitted_ms) < HEALTHY_DEADLINE_MS;

        // A service that keeps crashing, or whose checks flap, has always just become healthy.
        let first_ms = *self.first_healthy_ms.entry(record.job.name.clone()).or_insert(healthy_ms);
        let is_first = task.backoff.is_none() && healthy_ms == first_ms;

        is_new && is_first && now_ms.abs_diff(healthy_ms) < PROBE_LAG_MS
    }

    /// Returns the new signals, or `None` if the replica cannot be read.
    fn read(&mut self, handle: &MemberHandle) -> Option<Option<SiteSignals>> {
        let parse =
            |kv: &KeyValue| Some((kv.lease, synod_facts::if_readable::<ProbeReport>(&kv.value)?));
        let (sessions, mut reports): (BTreeSet<i64>, Vec<ProbeReport>) =
            list(handle, PROBE_REPORTS)?.iter().filter_map(parse).unzip();
        // A follower keeps watch too, because it may lead when the balancers are gone.
        self.had_public |= reports.iter().any(|one| one.is_public);
        let routes = if handle.is_leader() { routes(handle)? } else { Vec::new() };
        self.first_healthy_ms.retain(|name, _| routes.iter().any(|route| route.service == *name));
        if routes.is_empty() {
            return Some(None);
        }

        for PublicRoute { route, service, .. } in &routes {
            for report in &mut reports {
                if report.failures.contains_key(route)
                    && let Some(record) = job(handle, service)
                    && let Some(task) = first_task(handle, service)
                    && self.has_just_come_up(&record, &task, now_ms())
                {
                    // The route is neither failing nor healthy until this balancer's next result.
                    report.failures.remove(route);
                    report.is_ready = false;
                }
            }
        }

        let all: BTreeSet<i64> =
            list(handle, BALANCER_REPORTS)?.iter().map(|kv| kv.lease).collect();
        let published = handle.published();
        let machines =
            published.users().users.keys().filter_map(|name| name.strip_prefix(BALANCER_USER));
        let balancers = Balancers {
            reports,
            starting: all.difference(&sessions).count(),
            machines: machines.map(String::from).collect(),
            had_public: self.had_public,
        };
        Some(Some(SiteSignals::new(&routes, &balancers)))
    }
}

/// Returns a callback for the signals, which only the leader of a cluster with routes has.
pub(crate) fn watch(handle: MemberHandle) -> Arc<dyn Fn() -> Option<SiteSignals> + Send + Sync> {
    let reader = Mutex::new(Reader::default());
    Arc::new(move || {
        let mut reader = reader.lock().unwrap_or_else(PoisonError::into_inner);
        if reader.read_at.is_none_or(|at| at.elapsed() >= REUSE_FOR) {
            reader.read_at = Some(Instant::now());
            // A failed read must not end an incident.
            if let Some(signals) = reader.read(&handle) {
                reader.signals = signals;
            }
        }
        reader.signals.clone()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs::{RestartBackoff, TaskState};

    fn service(version: u64) -> JobRecord {
        let mut record = JobRecord::default();
        record.rollout.version = version;
        record
    }

    fn task(healthy_ms: Option<u64>) -> TaskRecord {
        TaskRecord { healthy_ms, ..TaskRecord::transition(None, TaskState::Waiting) }
    }

    #[test]
    fn only_the_first_seconds_of_a_new_service_excuse_a_failed_probe() {
        let restarted = TaskRecord { backoff: Some(RestartBackoff::default()), ..task(Some(0)) };

        for (case, version, task, now_ms, is_excused) in [
            ("just healthy", 1, task(Some(0)), 1, true),
            ("still failing", 1, task(Some(0)), PROBE_LAG_MS, false),
            ("never healthy", 1, task(None), 1, false),
            ("a crash loop", 1, restarted, 1, false),
            ("an update", 2, task(Some(0)), 1, false),
            ("an old service", 1, task(Some(HEALTHY_DEADLINE_MS)), HEALTHY_DEADLINE_MS, false),
        ] {
            let found = Reader::default().has_just_come_up(&service(version), &task, now_ms);
            assert_eq!(found, is_excused, "{case}");
        }
    }

    #[test]
    fn flapping_service_is_excused_once() {
        let mut reader = Reader::default();

        assert!(reader.has_just_come_up(&service(1), &task(Some(1_000)), 2_000));
        assert!(!reader.has_just_come_up(&service(1), &task(Some(5_000)), 6_000));
    }
}
