//! Feeds the ranker from this node's monitor, and keeps its latest findings for the diagnosis.

use crate::activity::{self, Activity};
use crate::causes::Jobs;
use crate::inspection::Inspector;
use crate::peers::{self, Addresses, PeerUsage};
use crate::periods::{PeriodReader, Periods};
use crate::placement::Facts;
use crate::recent::RecentSeries;
use crate::refusals::Refusals;
use crate::service_signals::{self, CALLER, CALLS, LOGGED_ERRORS, SERVICE};
use crate::trace::Trace;
use crate::{
    backlogs, bursts, capacity, conclusion, errors, inquiries, noise, overlap, placement,
    program_signals, recovery, resumption, ties,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_diagnose::{
    Criterion, IGNORED_ERRORS, INCIDENT_NOTES, IncidentMemory, KnownIncident, MonitorFindings,
    NOTES_MAX, OPEN_INCIDENTS, PROBE_REPORTS, ProbeReport, Recovery, ServiceVerdict,
};
use synod_diagnose_ranker::{CallGraph, Observation, PAST_ROUNDS, ROUND_MS, SERIES_MAX, Tracker};
use synod_http::Router;
use synod_jobs::logs::ErrorExample;
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{ROUTES, prefix_range};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::registry;
use synod_metrics::{Family, MetricsPage, gauge};
use synod_monitor::{Monitor, ReportKind};
use synod_promql::{Labels, Limits, Matcher, QueryRange, QueryValue, Series, SeriesSource};

/// The alerts that call the cluster's health into question.
const FIRING_ALERTS: &str =
    r#"count by (alertname) (ALERTS{alertstate="firing", severity!="info"})"#;
/// The first round runs as soon as the monitor is ready, so that a node that restarts during an
/// incident does not report that all is well.
const START_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long after a start the reports of all machines have certainly returned.
const RESUMPTION_MS: u64 = 300_000;
/// Maximum samples that one query may hold in memory.
const QUERY_SAMPLES_MAX: usize = 5_000_000;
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

/// Pairs of caller and callee.
pub(crate) type Calls = Vec<(String, String)>;

/// What every round needs besides the series.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Inputs {
    pub now_ms: u64,
    /// Each with whether a user ignores it.
    examples: Vec<(bool, ErrorExample)>,
    failing_sites: BTreeSet<String>,
    criteria: Vec<Criterion>,
    traffic_digests: Vec<String>,
    task_digests: Vec<String>,
    periods: Periods,
}

/// The registered instances, which a round reads only if services have signals.
pub(crate) trait Registry {
    /// Returns the dependencies that they declare.
    fn declared_calls(&self) -> Calls;
    fn addresses(&self) -> Addresses;
}

impl Registry for MemberHandle {
    fn declared_calls(&self) -> Calls {
        declared_calls(self)
    }

    fn addresses(&self) -> Addresses {
        Addresses::read(self)
    }
}

/// The state between rounds.
pub(crate) struct State {
    tracker: Tracker,
    activity: Activity,
    bursts: bursts::Bursts,
    inspector: Inspector,
    /// The services whose probes fail, and the start of each inquiry.
    failing_sites: BTreeSet<String>,
    inquiries: BTreeMap<String, u64>,
    refusals: Refusals,
    /// The connections of the last round.
    connections: Vec<PeerUsage>,
    /// For `RESUMPTION_MS`, the starts of the incidents that were open at `started_ms`.
    resumed: BTreeMap<String, u64>,
    started_ms: u64,
    /// Whether there has been a verdict since then.
    has_judged: bool,
}

/// Ranks the services every round until the returned callback is dropped. `read_jobs` is called only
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
        let mut state: Option<(State, IncidentMemory)> = None;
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
                let found =
                    observe(&mut kept, &monitor, &handle, periods, trace.as_deref(), read_jobs);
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
    kept: &mut Option<(State, IncidentMemory)>,
    monitor: &Monitor,
    handle: &MemberHandle,
    periods: Periods,
    trace: Option<&Trace>,
    read_jobs: fn(&MemberHandle) -> Jobs,
) -> Result<MonitorFindings, String> {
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
    let (state, memory) = match kept {
        Some(kept) => kept,
        None => kept.insert((replay(source, now_ms, Some(handle))?, IncidentMemory::default())),
    };
    let mut found = state.judge(source, handle, &inputs, || read_jobs(handle));
    if let Some(Err(error)) = trace.map(|trace| trace.write(inputs, handle, read_jobs(handle))) {
        tracing::warn!(%error, "cannot trace the diagnosis");
    }

    synod_diagnose_collector::history::with_reader(handle, |read| {
        crate::manual_changes::report(&mut found, read);
        state.refusals.report(&mut found, Reader::new(monitor, now_ms), read);
    });
    for verdict in &mut found.verdicts {
        let notes = notes(handle, &verdict.origin);
        memory.recognise(verdict, &notes);
    }
    Ok(found)
}

impl State {
    /// Runs a round on its inputs, which are live or recorded.
    pub fn judge(
        &mut self,
        source: &dyn SeriesSource,
        registry: &dyn Registry,
        inputs: &Inputs,
        read_jobs: impl FnOnce() -> Jobs,
    ) -> MonitorFindings {
        let now_ms = inputs.now_ms;

        // A broken site may answer very fast, and would seem slow once it works again.
        for service in &inputs.failing_sites {
            self.tracker.hold(service, now_ms);
        }
        self.failing_sites.clone_from(&inputs.failing_sites);
        self.inspector.receive(&inputs.traffic_digests, &inputs.task_digests);

        let mut found = run_round(self, source, now_ms, Some(registry));
        measure(&mut found, self, Reader::new(source, now_ms), inputs.criteria.clone());
        complete(&mut found, self, Reader::new(source, now_ms), inputs, || {
            (read_jobs(), registry.addresses())
        });
        found
    }
}

/// Returns the criteria of the open incidents in this node's replica.
fn stored_criteria(handle: &MemberHandle) -> Result<Vec<Criterion>, String> {
    let range = prefix_range(OPEN_INCIDENTS.as_bytes());
    let records = handle.published().page(&range, usize::MAX, usize::MAX);
    let records = records.map_err(|e| format!("cannot read the open incidents: {e}"))?;
    Ok(records.iter().flat_map(|kv| recovery::decode(&kv.value)).collect())
}

/// Adds the state of each stored criterion to the findings.
fn measure(
    found: &mut MonitorFindings,
    state: &mut State,
    mut reader: Reader<'_>,
    criteria: Vec<Criterion>,
) {
    for criterion in criteria {
        let recovery = recovery::judge(&mut reader, &criterion, &state.inspector);
        if recovery != Recovery::Observed {
            state.tracker.hold(&criterion.service, reader.at_ms);
            found.unrecovered.insert(criterion.service.clone());
        }
        found.criteria.push((criterion, recovery));
    }
    found.problem = found.problem.take().or(reader.problem);
}

/// Returns the errors of the last ten minutes, each with whether it is an exception that no scanner,
/// mistaken visitor or passing failure of a peer explains.
pub fn recent_errors(monitor: &Monitor) -> Vec<(ErrorExample, bool)> {
    judge_exceptions(error_examples(monitor), Reader::new(monitor, synod_jobs::now_ms()))
}

fn judge_exceptions(
    examples: Vec<ErrorExample>,
    mut reader: Reader<'_>,
) -> Vec<(ErrorExample, bool)> {
    let [changes, earlier] =
        [format!("changes({LOGGED_ERRORS}[3m])"), format!("{LOGGED_ERRORS} offset 3m")]
            .map(|series| format!("sum by ({SERVICE}, error) ({series})"));
    let query = format!("{changes} == 0 and {earlier}");
    let stopped = if examples.is_empty() { Vec::new() } else { reader.query(&query) };

    let judge = |error: ErrorExample| {
        let has_stopped = stopped.iter().any(|(labels, _)| {
            labels.get(SERVICE) == error.service && labels.get("error") == error.id
        });
        let has_passed = has_stopped && placement::is_about_peer(&error.message);
        let is_exception = error.has_trace && !has_passed && !noise::is_refusal(&error.message);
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

/// Adds what the ranker does not know to the findings of the last round.
fn complete(
    found: &mut MonitorFindings,
    state: &mut State,
    mut reader: Reader<'_>,
    Inputs { examples, periods, .. }: &Inputs,
    read_services: impl FnOnce() -> (Jobs, Addresses),
) {
    let State { tracker, activity, bursts, connections, resumed, inspector, .. } = state;
    let (calls, now_ms): (Calls, _) = (tracker.calls().cloned().collect(), reader.at_ms);
    let graph = CallGraph::new(calls.iter().map(|(from, to)| (&from[..], &to[..])));
    let is_heeded = |(is_ignored, error): &&(bool, ErrorExample)| {
        !is_ignored && !errors::is_health_check(&error.message)
    };
    let muted =
        examples.iter().filter(|pair| !is_heeded(pair) || noise::is_refusal(&pair.1.message));
    let muted = Vec::from_iter(muted.map(|(_, error)| error.clone()));
    let examples =
        Vec::from_iter(examples.iter().filter(is_heeded).map(|(_, error)| error.clone()));
    let mut harms = bursts::find(&mut reader, &graph, (&examples, &muted), resumed, bursts);
    harms.extend(crate::wire::harms(&mut reader));
    harms.extend(crate::quiet::harms(&mut reader));
    harms.extend(crate::targets::harms(&mut reader, activity));
    resumed.retain(|_, _| now_ms < state.started_ms + RESUMPTION_MS);
    let (silences, mut idle) = activity.silences(&graph, now_ms);
    harms.extend(silences);
    harms.extend(inspector.observe(&mut reader, activity, &examples));
    let (delays, backlogs): (Vec<_>, Vec<_>) =
        backlogs::find(&mut reader, &graph).into_iter().unzip();
    harms.extend(delays);
    harms.extend(inquiries::observe(&mut reader, &state.failing_sites, &mut state.inquiries));
    let rough = recovery::outline((&found.verdicts, &harms), bursts, inspector);
    let failing = found.criteria.iter().filter(|one| one.1 == Recovery::Failing);
    harms.extend(failing.filter_map(|one| recovery::harm(&one.0, now_ms)));
    if !harms.is_empty()
        || !idle.is_empty()
        || !found.verdicts.is_empty()
        || inspector.has_notices()
    {
        let (jobs, addresses) = read_services();
        let ties = ties::read(&mut reader, &jobs, &addresses.registered(), &graph, tracker);
        if let Some(verdicts) = tracker.regroup(&ties, now_ms) {
            found.verdicts = verdicts;
        }
        let deviations = tracker.deviations();
        idle.retain(|name, _| jobs.get(name).is_none_or(|job| job.is_service && !job.is_stopped));
        let facts = Facts { graph: &graph, jobs: &jobs, activity, deviations, periods, now_ms };
        let implicated = conclusion::conclude(
            found,
            harms,
            &facts,
            inspector,
            (&examples, connections),
            &mut reader,
        );
        inspector.report(found, &facts, &implicated);
        found.surveyed = crate::databases::surveyed(found, &jobs);
        for verdict in &mut found.verdicts {
            for backlog in &backlogs {
                if verdict.harms(&backlog.subject) {
                    let is_origin = verdict.origin == backlog.subject;
                    let advice =
                        capacity::more_instances(&backlog.subject, &facts).filter(|_| is_origin);
                    verdict.add(advice.into_iter().chain([backlog.clone()]));
                }
            }
            ties::name_lost_machine(verdict, &jobs, &ties, tracker.ties());
        }

        let overlapping = Vec::from_iter(found.verdicts.iter_mut().filter_map(overlap::split));
        found.verdicts.extend(overlapping);
    }
    found.inquiries = found.verdicts.extract_if(.., |one| one.is_inquiry).collect();
    found.anomalies.extend(bursts::steady_errors(&mut reader, found));
    activity.held = idle.keys().chain(&found.unrecovered).cloned().collect();
    found.idle = idle;
    recovery::propose(&mut reader, found, rough);
    let mut callers = BTreeSet::new();
    for verdict in &mut found.verdicts {
        for name in [&verdict.origin].into_iter().chain(&verdict.affected) {
            tracker.hold(name, now_ms);
            callers.extend(graph.downstream(name).into_iter().chain([&name[..]]).map(String::from));
        }
        let linked = graph.linked(&verdict.origin).into_iter().chain([&verdict.origin[..]]);
        activity.held.extend(linked.map(String::from));
        callers.extend(graph.upstream(&verdict.origin).into_iter().map(String::from));
        for (labels, _) in reader.query(&service_signals::used_resources(&verdict.origin)) {
            let is_key = labels.get("resource") == "key";
            let used = if is_key { &mut verdict.key_prefixes } else { &mut verdict.buckets };
            used.push(labels.get("name").to_owned());
        }
    }
    let further = calls.iter().filter(|(caller, _)| callers.contains(caller)).cloned();
    found.calls = BTreeSet::from_iter(found.calls.drain(..).chain(further)).into_iter().collect();
    state.has_judged |= !found.verdicts.is_empty();
    // This node lacks the samples from while it was down, so the others may know better.
    if !state.has_judged
        && now_ms < state.started_ms + RESUMPTION_MS
        && !reader.query(&format!("last_over_time({INCIDENT_METRIC}[15s]) > 0")).is_empty()
    {
        found.problem.get_or_insert_with(|| {
            "this node has just started, and another one reports an incident".into()
        });
    }
    found.problem = found.problem.take().or(reader.problem);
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

/// Returns the dependencies that registered instances declare.
fn declared_calls(handle: &MemberHandle) -> Calls {
    let mut calls = BTreeSet::new();
    for instance in registry::list_local(handle, "").unwrap_or_default() {
        calls.extend(
            instance.record.needs.iter().map(|need| (instance.service.clone(), need.clone())),
        );
    }
    calls.into_iter().collect()
}

/// Returns a state warmed up with the stored series, so that a restart does not lose their history.
pub(crate) fn replay(
    source: &dyn SeriesSource,
    now_ms: u64,
    handle: Option<&dyn Registry>,
) -> Result<State, String> {
    let tracker = Tracker::new(service_signals::all());
    let (activity, bursts, connections) = Default::default();
    let resumed = resumption::open_incidents(source, now_ms)
        .map_err(|e| format!("cannot read the incidents from before the restart: {e}"))?;
    let mut state = State {
        has_judged: false,
        inspector: Inspector::default(),
        failing_sites: BTreeSet::new(),
        inquiries: BTreeMap::new(),
        refusals: Refusals::default(),
        tracker,
        activity,
        bursts,
        connections,
        resumed: BTreeMap::new(),
        started_ms: now_ms,
    };
    if resumed.is_empty() && Reader::new(source, now_ms).values(&state.tracker).is_empty() {
        return Ok(state);
    }
    let oldest = resumed.values().min().map(|since_ms| (now_ms - since_ms) / ROUND_MS);
    let rounds = oldest.into_iter().chain([0]).flat_map(|end| end + 1..=end + PAST_ROUNDS as u64);
    for rounds_ago in BTreeSet::from_iter(rounds).into_iter().rev() {
        let at_ms = now_ms.saturating_sub(rounds_ago * ROUND_MS);
        let held = resumed.iter().filter(|(_, since_ms)| **since_ms <= at_ms);
        state.activity.held = held.map(|(service, _)| service.clone()).collect();
        state.activity.held.iter().for_each(|service| state.tracker.hold(service, at_ms));
        run_round(&mut state, source, at_ms, handle);
    }
    Ok(State { resumed, ..state })
}

/// Returns the series that match labels, each given with an operator and a value.
pub(crate) fn select(
    source: &dyn SeriesSource,
    matchers: &[(&str, &str, &str)],
    (from_ms, to_ms): (i64, i64),
) -> Result<Vec<Series>, String> {
    let matchers: Result<Vec<_>, _> = matchers
        .iter()
        .map(|(name, operator, value)| Matcher::new(name, operator, value))
        .collect();
    source.select(&matchers?, from_ms, to_ms)
}

/// Evaluates instant queries. A failed query yields nothing, and leaves its error in `problem`.
pub(crate) struct Reader<'a> {
    pub source: &'a dyn SeriesSource,
    pub at_ms: u64,
    pub problem: Option<String>,
}

impl<'a> Reader<'a> {
    pub fn new(source: &'a dyn SeriesSource, at_ms: u64) -> Reader<'a> {
        Reader { source, at_ms, problem: None }
    }

    pub fn query(&mut self, query: &str) -> Vec<(Labels, f64)> {
        let range = QueryRange::instant(self.at_ms as i64);
        let limits = Limits { samples: QUERY_SAMPLES_MAX, ..Limits::default() };
        let result = synod_promql::parse(query)
            .and_then(|node| synod_promql::evaluate(&node, range, self.source, limits));
        match result {
            Ok(QueryValue::Vector(vector)) => {
                let values = vector
                    .into_iter()
                    .map(|series| (series.labels, series.samples.last().map(|s| s.value)));
                return values.filter_map(|(labels, value)| Some((labels, value?))).collect();
            }
            Ok(_) => self.problem = Some(format!("the query {query} yields no series")),
            Err(e) => self.problem = Some(format!("a query failed: {e}")),
        }
        Vec::new()
    }

    fn values(&mut self, tracker: &Tracker) -> Vec<Observation> {
        let mut results = Vec::new();
        match program_signals::read(self.source, self.at_ms as i64) {
            Ok(values) => {
                results.extend(values.into_iter().map(|((derived, (owner, metric)), value)| {
                    Observation { signal: derived as usize, owner, instance: Some(metric), value }
                }))
            }
            Err(e) => {
                self.problem =
                    Some(format!("cannot read the metrics that the services export: {e}"))
            }
        }
        let signals = tracker.signals().iter().enumerate();
        for (index, signal) in signals.filter(|(_, signal)| !signal.query.is_empty()) {
            results.extend(self.query(&signal.query).into_iter().map(|(labels, value)| {
                Observation {
                    signal: index,
                    owner: labels.get(signal.owner_label).to_owned(),
                    instance: signal.instance_label.map(|label| labels.get(label).to_owned()),
                    value,
                }
            }));
        }
        results.retain(|entry| !entry.owner.is_empty());
        results
    }
}

/// Runs the round at `at_ms`. The registry of `handle` is read only if any service has signals.
fn run_round(
    state: &mut State,
    source: &dyn SeriesSource,
    at_ms: u64,
    handle: Option<&dyn Registry>,
) -> MonitorFindings {
    let mut reader = Reader::new(source, at_ms);
    let tracker = &mut state.tracker;
    let mut values = reader.values(tracker);
    let mut calls =
        handle.filter(|_| !values.is_empty()).map(Registry::declared_calls).unwrap_or_default();
    let connections =
        peers::read(&mut reader, || handle.map(Registry::addresses).unwrap_or_default());
    values.extend(peers::observations(tracker.signals(), &connections));
    calls.extend(connections.iter().map(|row| (row.caller.clone(), row.peer.clone())));
    state.activity.observe(&activity::read(&mut reader, &connections));
    state.connections = connections;
    for (labels, _) in reader.query(CALLS) {
        calls.push((labels.get(CALLER).to_owned(), labels.get(SERVICE).to_owned()));
    }
    let alerts = reader.query(FIRING_ALERTS).into_iter();
    let alerts: BTreeSet<String> =
        alerts.map(|(labels, _)| labels.get("alertname").into()).collect();
    tracker.excuse(|signal, service, part| noise::is_scan(&state.activity, signal, service, part));
    let report = tracker.observe(at_ms, values, calls);
    let over_limit = (report.dropped > 0).then(|| {
        format!(
            "{} series were ignored because the limit of {SERIES_MAX} series is reached",
            report.dropped
        )
    });
    MonitorFindings {
        verdicts: report.verdicts,
        anomalies: report.anomalies,
        calls: report.calls,
        alerts: alerts.into_iter().collect(),
        problem: reader.problem.or(over_limit),
        ..MonitorFindings::default()
    }
}

#[cfg(test)]
mod tests;
