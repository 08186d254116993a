//! Runs the rounds of the diagnosis on this node's monitor, and keeps their latest findings.

use crate::evidence::manual_changes;
use crate::jobs::Jobs;
use crate::messages::{is_about_peer, is_refusal};
use crate::peers::Addresses;
use crate::periods::{PeriodReader, Periods};
use crate::reader::Reader;
use crate::recent::RecentSeries;
use crate::refusals::Refusals;
use crate::round::{Calls, Inputs, Registry, State};
use crate::service_signals::{LOGGED_ERRORS, SERVICE};
use crate::trace::Trace;
use crate::{NEAR_MS, WINDOW, recovery};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_diagnose::{
    Criterion, Evidence, IGNORED_ERRORS, INCIDENT_NOTES, IncidentMemory, KnownIncident,
    MonitorFindings, NOTES_MAX, OPEN_INCIDENTS, PROBE_REPORTS, ProbeReport, ServiceVerdict,
};
use synod_diagnose_collector::history::with_reader;
use synod_diagnose_ranker::ROUND_MS;
use synod_http::Router;
use synod_jobs::logs::ErrorExample;
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{ROUTES, prefix_range};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::registry;
use synod_metrics::{Family, MetricsPage, gauge};
use synod_monitor::{Monitor, ReportKind};
use synod_promql::SeriesSource;

/// The first round runs as soon as the monitor is ready, so that a node that restarts during an
/// incident does not report that all is well.
const START_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum bytes of notes that are read for one service.
const NOTES_BYTES_MAX: usize = 128 << 10;

pub(crate) const INCIDENT_METRIC: &str = "synod_service_incident";
pub(crate) const WORSE_RELEASE_METRIC: &str = "synod_release_worse";
/// The metric families of the ranking, and of the verdicts on releases.
pub const METRICS: &[Family] = &[
    gauge(INCIDENT_METRIC, "1 for each service that is the likely origin of an ongoing incident."),
    gauge(
        WORSE_RELEASE_METRIC,
        "On a leader: 1 for each application whose running release was judged worse than the one before.",
    ),
];

/// Returns the latest findings.
pub type FindingsFn = Arc<dyn Fn() -> Arc<MonitorFindings> + Send + Sync>;

/// This node's replica.
struct Replica<'a> {
    handle: &'a MemberHandle,
    read_jobs: fn(&MemberHandle) -> Jobs,
}

impl Registry for Replica<'_> {
    fn declared_calls(&self) -> Calls {
        let mut calls = BTreeSet::new();
        for instance in registry::list_local(self.handle, "").unwrap_or_default() {
            let needs = instance.record.needs.iter();
            calls.extend(needs.map(|need| (instance.service.clone(), need.clone())));
        }
        calls.into_iter().collect()
    }

    fn addresses(&self) -> Addresses {
        Addresses::read(self.handle)
    }

    fn jobs(&self) -> Jobs {
        (self.read_jobs)(self.handle)
    }

    fn changed_settings(&self, service: &str, since_ms: u64) -> Vec<Evidence> {
        with_reader(self.handle, |read| manual_changes::find(read, service, since_ms))
    }
}

/// The state between rounds.
struct Kept {
    state: State,
    refusals: Refusals,
    memory: IncidentMemory,
    /// The time of this node's first round, until it has had a verdict.
    started_ms: Option<u64>,
}

/// Diagnoses the services every round until the returned callback is dropped. `read_jobs` is called only
/// while something is unusual. Must be called within a Tokio runtime.
pub fn watch(
    monitor: Option<Monitor>,
    events: synod_event_service::Events,
    handle: MemberHandle,
    read_jobs: fn(&MemberHandle) -> Jobs,
) -> FindingsFn {
    let Some(monitor) = monitor else {
        let blind = Arc::new(MonitorFindings { lacks_monitor: true, ..Default::default() });
        return Arc::new(move || blind.clone());
    };
    let pending = Arc::new(MonitorFindings { is_pending: true, ..Default::default() });
    let latest = Arc::new(Mutex::new(pending));
    let weak_latest = Arc::downgrade(&latest);
    synod_task::spawn(async move {
        let mut state: Option<Kept> = None;
        let trace = Trace::open(&monitor).map(Arc::new);
        let mut reader = PeriodReader::new(events);
        let mut pause = START_POLL_INTERVAL;
        loop {
            tokio::time::sleep(pause).await;
            let Some(latest) = weak_latest.upgrade() else { return };
            if !monitor.is_ready() {
                continue;
            }
            pause = Duration::from_millis(ROUND_MS);

            let last = latest.lock().unwrap_or_else(PoisonError::into_inner).clone();
            let verdicts = last.verdicts.iter().chain(&last.inquiries);
            let periods = reader.read(verdicts, synod_jobs::now_ms()).await;

            let monitor = monitor.clone();
            let handle = handle.clone();
            let mut kept = state.take();
            let trace = trace.clone();
            let round = synod_task::spawn_blocking(move || {
                let found = observe(
                    &mut kept,
                    &monitor,
                    &Replica { handle: &handle, read_jobs },
                    periods,
                    trace.as_deref(),
                );
                (kept, found)
            });
            let found;
            (state, found) = round.await.unwrap_or_else(|e| (None, Err(e.to_string())));
            // Findings with a problem resolve no incident.
            let found = found
                .unwrap_or_else(|e| MonitorFindings { problem: Some(e), ..Default::default() });
            *latest.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(found);
        }
    });
    Arc::new(move || latest.lock().unwrap_or_else(PoisonError::into_inner).clone())
}

/// Runs the round of the present moment. A round that fails leaves the state as it was.
fn observe(
    kept: &mut Option<Kept>,
    monitor: &Monitor,
    replica: &Replica<'_>,
    periods: Periods,
    trace: Option<&Trace>,
) -> Result<MonitorFindings, String> {
    let handle = replica.handle;
    let now_ms = synod_jobs::now_ms();
    let mark = |error| Ok((is_ignored(handle, &error)?, error));
    let inputs = Inputs {
        now_ms,
        examples: error_examples(monitor).into_iter().map(mark).collect::<Result<_, String>>()?,
        failing_sites: failing_sites(handle)?,
        criteria: stored_criteria(handle)?,
        traffic_digests: monitor.digests(ReportKind::Requests),
        task_digests: monitor.digests(ReportKind::Tasks),
        periods,
    };

    let recent = RecentSeries::new(monitor, now_ms);
    let source: &dyn SeriesSource = match trace {
        Some(trace) => trace,
        None => &recent,
    };
    let Kept { state, refusals, memory, started_ms } = kept.get_or_insert_with(|| Kept {
        state: State::new(source, replica, &inputs),
        refusals: Refusals::default(),
        memory: IncidentMemory::default(),
        started_ms: Some(now_ms),
    });
    let mut found = state.judge(source, replica, &inputs);
    if let Some(Err(error)) = trace.map(|trace| trace.write(inputs, replica)) {
        tracing::warn!(%error, "cannot trace the diagnosis");
    }

    let reader = Reader::new(monitor, now_ms);
    let (refused, anomalies) =
        with_reader(handle, |read| refusals.find(&reader, read, &found.verdicts));
    found.verdicts.extend(refused);
    found.anomalies.extend(anomalies);
    for verdict in &mut found.verdicts {
        let notes = notes(handle, &verdict.origin);
        memory.recognise(verdict, &notes);
    }

    *started_ms = started_ms.filter(|_| found.verdicts.is_empty());
    let doubt = started_ms.and_then(|started_ms| doubt_after_start(&reader, started_ms));
    found.problem = found.problem.or(reader.take_problem()).or(doubt);
    Ok(found)
}

/// Returns why a node without a verdict may be wrong. It lacks the samples from while it was down, so
/// the others may know better.
pub(crate) fn doubt_after_start(reader: &Reader<'_>, started_ms: u64) -> Option<String> {
    let query = format!("last_over_time({INCIDENT_METRIC}[{WINDOW}]) > 0");
    let is_contradicted = reader.now_ms < started_ms + NEAR_MS && !reader.query(&query).is_empty();
    is_contradicted
        .then(|| "this node has just started, and another one reports an incident".into())
}

/// Returns the criteria of the open incidents in this node's replica.
fn stored_criteria(handle: &MemberHandle) -> Result<Vec<Criterion>, String> {
    let range = prefix_range(OPEN_INCIDENTS.as_bytes());
    let records = handle.published().page(&range, usize::MAX, usize::MAX);
    let records = records.map_err(|e| format!("cannot read the open incidents: {e}"))?;
    Ok(records.iter().flat_map(|kv| recovery::decode(&kv.value)).collect())
}

/// Returns the errors of the last ten minutes, each with whether it is an exception that no scanner,
/// mistaken visitor or passing failure of a peer explains.
pub fn recent_errors(monitor: &Monitor) -> Vec<(ErrorExample, bool)> {
    judge_exceptions(error_examples(monitor), Reader::new(monitor, synod_jobs::now_ms()))
}

pub(crate) fn judge_exceptions(
    examples: Vec<ErrorExample>,
    reader: Reader<'_>,
) -> Vec<(ErrorExample, bool)> {
    let [changes, earlier] = [
        format!("changes({LOGGED_ERRORS}[{NEAR_MS}ms])"),
        format!("{LOGGED_ERRORS} offset {NEAR_MS}ms"),
    ]
    .map(|series| format!("sum by ({SERVICE}, error) ({series})"));
    let query = format!("{changes} == 0 and {earlier}");
    let stopped = if examples.is_empty() { Vec::new() } else { reader.query(&query) };

    let judge = |error: ErrorExample| {
        let has_stopped = stopped.iter().any(|(labels, _)| {
            labels.get(SERVICE) == error.service && labels.get("error") == error.id
        });
        let has_passed = has_stopped && is_about_peer(&error.message);
        let is_exception = error.has_trace && !has_passed && !is_refusal(&error.message);
        (error, is_exception)
    };
    examples.into_iter().map(judge).collect()
}

/// Returns the services whose probes fail.
fn failing_sites(handle: &MemberHandle) -> Result<BTreeSet<String>, String> {
    let read = |range| {
        let page = handle.published().page(&range, usize::MAX, usize::MAX);
        page.map_err(|e| format!("cannot read the probes: {e}"))
    };
    let reports = read(prefix_range(PROBE_REPORTS.as_bytes()))?;
    let reports = reports.iter().filter_map(|kv| synod_facts::if_readable(&kv.value));
    let routes = BTreeSet::from_iter(reports.flat_map(|one: ProbeReport| one.failures.into_keys()));
    let service = |stored: &[u8]| {
        let target: serde_json::Value = synod_facts::if_readable(stored)?;
        Some(target["service"].as_str()?.to_owned())
    };
    let mut services = BTreeSet::new();
    for route in routes {
        let stored = read(single_key(format!("{ROUTES}{route}")))?;
        services.extend(stored.first().and_then(|kv| service(&kv.value)));
    }
    Ok(services)
}

fn is_ignored(handle: &MemberHandle, error: &ErrorExample) -> Result<bool, String> {
    let key = single_key(format!("{IGNORED_ERRORS}{}/{}", error.service, error.id));
    let found = handle.published().page(&key, 1, usize::MAX);
    Ok(!found.map_err(|e| format!("cannot read the ignored errors: {e}"))?.is_empty())
}

fn error_examples(monitor: &Monitor) -> Vec<ErrorExample> {
    monitor.error_examples().iter().filter_map(|text| serde_json::from_str(text).ok()).collect()
}

/// Exports the verdicts as a metric, and adds them to the notifications of alerts about services.
pub fn publish(router: &Router, monitor: Option<&Monitor>, findings: &FindingsFn) {
    let latest = findings.clone();
    router.register_metrics(move |page: &mut MetricsPage| {
        let origins = BTreeSet::from_iter(latest().verdicts.iter().map(|v| v.origin.clone()));
        if !origins.is_empty() {
            page.describe(METRICS);
            let row = |origin: &String| (format!("service={}", synod_promql::quoted(origin)), 1);
            page.samples(INCIDENT_METRIC, origins.iter().map(row));
        }
    });
    let latest = findings.clone();
    if let Some(monitor) = monitor {
        monitor.set_verdict_source(move |service| {
            let found = latest();
            found
                .verdicts
                .iter()
                .find(|verdict| verdict.involves(service))
                .map(ServiceVerdict::one_line)
        });
    }
}

/// Returns the notes on a service's incidents from this node's replica.
fn notes(handle: &MemberHandle, service: &str) -> Vec<KnownIncident> {
    let range = prefix_range(format!("{INCIDENT_NOTES}{service}/").as_bytes());
    let pairs = handle.published().page(&range, NOTES_MAX, NOTES_BYTES_MAX).unwrap_or_default();
    pairs.iter().filter_map(|kv| synod_facts::if_readable(&kv.value)).collect()
}
