//! Feeds the ranker from this node's monitor, and keeps its latest findings for the diagnosis.

use crate::activity::{self, Activity};
use crate::causes::Jobs;
use crate::peers::{self, Addresses, PeerUsage};
use crate::placement::Facts;
use crate::service_signals::{self, CALLER, CALLS, SERVICE};
use crate::{bursts, conclusion, noise, program_signals};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use synod_diagnose::{
    INCIDENT_NOTES, IncidentMemory, KnownIncident, MonitorFindings, NOTES_MAX, ServiceVerdict,
};
use synod_diagnose_ranker::{
    CallGraph, Observation, PAST_ROUNDS, ROUND_MS, SERIES_MAX, Suspect, Tracker, Verdict,
};
use synod_http::Router;
use synod_jobs::logs::ErrorExample;
use synod_kv_coordination::prefix_range;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::registry;
use synod_metrics::{Family, MetricsPage, gauge};
use synod_monitor::Monitor;
use synod_promql::{Labels, Limits, QueryRange, QueryValue, SeriesSource};

/// The alerts that call the cluster's health into question.
const FIRING_ALERTS: &str =
    r#"count by (alertname) (ALERTS{alertstate="firing", severity!="info"})"#;
/// The first round runs as soon as the monitor is ready, so that a node that restarts during an
/// incident does not report that all is well.
const START_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum samples that one query may hold in memory.
const QUERY_SAMPLES_MAX: usize = 5_000_000;
/// Maximum bytes of notes that are read for one service.
const NOTES_BYTES_MAX: usize = 128 << 10;

/// The metric families of the ranking.
pub const METRICS: &[Family] = &[gauge(
    "synod_service_incident",
    "1 for each service that is the likely origin of an ongoing incident.",
)];

/// Returns the latest findings.
type FindingsFn = Arc<dyn Fn() -> MonitorFindings + Send + Sync>;

/// Pairs of caller and callee.
type Calls = Vec<(String, String)>;

/// The state between rounds.
struct State {
    tracker: Tracker,
    activity: Activity,
    bursts: bursts::Bursts,
    /// The connections of the last round.
    connections: Vec<PeerUsage>,
}

/// Ranks the services every round until the returned callback is dropped. `read_jobs` is called only
/// during an incident. Must be called within a Tokio runtime.
pub fn watch(
    monitor: Option<Monitor>,
    handle: MemberHandle,
    read_jobs: fn(&MemberHandle) -> Jobs,
) -> FindingsFn {
    let Some(monitor) = monitor else { return Arc::new(MonitorFindings::default) };
    let latest = Arc::new(Mutex::new(MonitorFindings { is_pending: true, ..Default::default() }));
    let weak_latest = Arc::downgrade(&latest);
    tokio::spawn(async move {
        let mut state: Option<(State, IncidentMemory)> = None;
        let mut pause = START_POLL_INTERVAL;
        loop {
            tokio::time::sleep(pause).await;
            let Some(latest) = weak_latest.upgrade() else { return };
            if !monitor.is_ready() {
                continue;
            }
            pause = Duration::from_millis(ROUND_MS);
            let (monitor, handle, previous) = (monitor.clone(), handle.clone(), state.take());
            let round = tokio::task::spawn_blocking(move || {
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                let now_ms = now.as_millis() as u64;
                let (mut state, mut memory) = previous.unwrap_or_else(|| {
                    (replay(&monitor, now_ms, Some(&handle)), IncidentMemory::default())
                });
                let mut found = run_round(&mut state, &monitor, now_ms, Some(&handle));
                let (reader, examples) = (Reader::new(&monitor, now_ms), error_examples(&monitor));
                complete(&mut found, &mut state, reader, &examples, || read_jobs(&handle));
                for verdict in &mut found.verdicts {
                    let notes = notes(&handle, &verdict.origin);
                    memory.recognise(verdict, &notes);
                }
                ((state, memory), found)
            });
            let found = match round.await {
                Ok((next, found)) => {
                    state = Some(next);
                    found
                }
                Err(e) => MonitorFindings { problem: Some(e.to_string()), ..Default::default() },
            };
            *latest.lock().unwrap_or_else(PoisonError::into_inner) = found;
        }
    });
    Arc::new(move || latest.lock().unwrap_or_else(PoisonError::into_inner).clone())
}

fn error_examples(monitor: &Monitor) -> Vec<ErrorExample> {
    monitor.error_examples().iter().filter_map(|text| serde_json::from_str(text).ok()).collect()
}

/// Adds what the ranker does not know to the findings of the last round.
fn complete(
    found: &mut MonitorFindings,
    state: &mut State,
    mut reader: Reader<'_>,
    examples: &[ErrorExample],
    read_jobs: impl FnOnce() -> Jobs,
) {
    let State { tracker, activity, bursts, connections } = state;
    let (calls, now_ms): (Calls, _) = (tracker.calls().cloned().collect(), reader.at_ms);
    let graph = CallGraph::new(calls.iter().map(|(from, to)| (&from[..], &to[..])));
    let refusals =
        Vec::from_iter(examples.iter().filter(|one| noise::is_refusal(&one.message)).cloned());
    let mut harms = bursts::find(&mut reader, &graph, &refusals, bursts);
    harms.extend(activity.silences(&graph, now_ms));
    if !harms.is_empty() || !found.verdicts.is_empty() {
        let (jobs, deviations) = (read_jobs(), tracker.deviations());
        let facts = Facts { graph: &graph, jobs: &jobs, activity, deviations, now_ms };
        conclusion::conclude(found, harms, &facts, (examples, connections), &mut reader);
    }
    found.anomalies.extend(bursts::steady_errors(&mut reader, found));
    activity.held.clear();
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
    found.problem = found.problem.take().or(reader.problem);
}

/// Exports the verdicts as a metric, and adds them to the notifications of alerts about services.
pub fn publish(router: &Router, monitor: Option<&Monitor>, findings: &FindingsFn) {
    let latest = findings.clone();
    router.register_metrics(move |page: &mut MetricsPage| {
        let origins: BTreeSet<String> = latest().verdicts.into_iter().map(|v| v.origin).collect();
        if !origins.is_empty() {
            page.describe(METRICS);
            let row = |origin: &String| (format!("service={}", synod_promql::quoted(origin)), 1);
            page.samples("synod_service_incident", origins.iter().map(row));
        }
    });
    let latest = findings.clone();
    if let Some(monitor) = monitor {
        monitor.set_verdict_source(move |service| {
            let verdicts = latest().verdicts;
            verdicts.iter().find(|verdict| verdict.involves(service)).map(ServiceVerdict::one_line)
        });
    }
}

/// Returns the notes on a service's incidents from this node's replica.
fn notes(handle: &MemberHandle, service: &str) -> Vec<KnownIncident> {
    let range = prefix_range(format!("{INCIDENT_NOTES}{service}/").as_bytes());
    let pairs = handle.published().page(&range, NOTES_MAX, NOTES_BYTES_MAX).unwrap_or_default();
    pairs.iter().filter_map(|kv| serde_json::from_slice(&kv.value).ok()).collect()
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
fn replay(source: &dyn SeriesSource, now_ms: u64, handle: Option<&MemberHandle>) -> State {
    let tracker = Tracker::new(service_signals::all());
    let (activity, bursts, connections) = Default::default();
    let mut state = State { tracker, activity, bursts, connections };
    if !Reader::new(source, now_ms).values(&state.tracker).is_empty() {
        for rounds_ago in (1..=PAST_ROUNDS as u64).rev() {
            run_round(&mut state, source, now_ms.saturating_sub(rounds_ago * ROUND_MS), handle);
        }
    }
    state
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
    handle: Option<&MemberHandle>,
) -> MonitorFindings {
    let (mut reader, tracker) = (Reader::new(source, at_ms), &mut state.tracker);
    let mut values = reader.values(tracker);
    let mut calls = handle.filter(|_| !values.is_empty()).map(declared_calls).unwrap_or_default();
    let connections = peers::read(&mut reader, || handle.map(Addresses::read).unwrap_or_default());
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
    let report = tracker.observe(at_ms, values, calls);
    let over_limit = (report.dropped > 0).then(|| {
        format!(
            "{} series were ignored because the limit of {SERIES_MAX} series is reached",
            report.dropped
        )
    });
    MonitorFindings {
        verdicts: report.verdicts.into_iter().map(to_record).collect(),
        anomalies: report.anomalies,
        calls: report.calls,
        alerts: alerts.into_iter().collect(),
        problem: reader.problem.or(over_limit),
        is_pending: false,
    }
}

fn to_record(verdict: Verdict) -> ServiceVerdict {
    let suspect = |Suspect { service, impact, evidence }| synod_diagnose::Suspect {
        service,
        impact,
        evidence,
    };
    ServiceVerdict {
        origin: verdict.origin,
        is_probable: verdict.is_probable,
        affected: verdict.affected,
        since_ms: verdict.since_ms,
        summary: verdict.summary,
        impact: verdict.impact,
        evidence: verdict.evidence,
        runners_up: verdict.runners_up,
        blind_spots: verdict.blind_spots,
        fingerprint: verdict.fingerprint,
        suspects: verdict.suspects.into_iter().map(suspect).collect(),
        ..ServiceVerdict::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_promql::{Matcher, NAME, Sample, Series, all_match};

    const NOW_MS: u64 = 1_000_000;

    /// Counters that grow at a constant rate per second, sampled every 5 s.
    struct Counters(Vec<(Labels, f64)>);

    impl SeriesSource for Counters {
        fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
            let series = |(labels, rate): &(Labels, f64)| {
                let times = (0..=to).step_by(5_000).filter(|time| *time >= from);
                let samples = times
                    .map(|time| Sample { timestamp_ms: time, value: rate * time as f64 / 1e3 });
                Series::new(labels.clone(), samples.collect())
            };
            Ok(self.0.iter().filter(|one| all_match(matchers, &one.0)).map(series).collect())
        }
    }

    fn requests(caller: &str, service: &str, class: &str, rate: f64) -> (Labels, f64) {
        let name = (NAME, "synod_service_requests_total");
        let labels =
            [name, (SERVICE, service), ("task", "0"), (CALLER, caller), ("code_class", class)];
        (Labels::new(labels), rate)
    }

    fn findings(counters: Vec<(Labels, f64)>) -> MonitorFindings {
        let source = Counters(counters);
        let mut state = replay(&source, NOW_MS, None);
        let mut found = run_round(&mut state, &source, NOW_MS, None);
        complete(&mut found, &mut state, Reader::new(&source, NOW_MS), &[], Default::default);
        found
    }

    #[test]
    fn idle_or_healthy_cluster_has_no_findings() {
        assert_eq!(findings(Vec::new()), MonitorFindings::default());
        assert_eq!(findings(vec![requests("", "web", "2xx", 9.0)]), MonitorFindings::default());
    }

    #[test]
    fn failures_are_traced_along_the_caller_label() {
        let found = findings(vec![
            requests("", "web", "2xx", 6.0),
            requests("", "web", "5xx", 2.0),
            requests("web", "db", "2xx", 6.0),
            requests("web", "db", "5xx", 2.0),
        ]);
        let [verdict] = &found.verdicts[..] else { panic!("{found:?}") };
        assert_eq!(verdict.summary, "Requests to web fail. The problem probably begins at db");
        assert!(verdict.impact.starts_with("the 5xx share of web is 25 %"), "{verdict:?}");
        let suspects: Vec<_> = verdict.suspects.iter().map(|one| &*one.service).collect();
        assert_eq!(suspects, ["db", "web"]);
    }

    #[test]
    fn database_is_the_origin_by_its_errors_but_rejected_queries_alone_are_no_incident() {
        let queries = |class, rate| {
            let (labels, rate) = requests("web", "db", class, rate);
            (labels.with("protocol", "postgresql"), rate)
        };
        let found = findings(vec![requests("", "web", "5xx", 2.0), queries("5xx", 2.0)]);
        assert_eq!((&*found.verdicts[0].origin, found.verdicts[0].related.len()), ("db", 2));
        let found = findings(vec![requests("", "web", "2xx", 2.0), queries("4xx", 2.0)]);
        assert_eq!(found.verdicts, []);
    }

    /// Counters that begin to grow a minute before [`NOW_MS`], beside those that always have.
    struct Recent(Counters, Counters);

    impl SeriesSource for Recent {
        fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
            let mut all = self.0.select(matchers, from, to)?;
            for Series { labels, samples, .. } in self.1.select(matchers, from, to)? {
                let delay = |&Sample { timestamp_ms, value }: &Sample| {
                    let share = (timestamp_ms - (NOW_MS as i64 - 60_000)).max(0) as f64
                        / timestamp_ms.max(1) as f64;
                    Sample { timestamp_ms, value: (value * share).round() }
                };
                all.push(Series::new(labels, samples.iter().map(delay).collect()));
            }
            Ok(all)
        }
    }

    fn summaries(always: Vec<(Labels, f64)>, recent: Vec<(Labels, f64)>) -> Vec<String> {
        let source = Recent(Counters(always), Counters(recent));
        let mut state = replay(&source, NOW_MS, None);
        let mut found = run_round(&mut state, &source, NOW_MS, None);
        complete(&mut found, &mut state, Reader::new(&source, NOW_MS), &[], Default::default);
        assert_eq!(found.problem, None);
        found.verdicts.iter().map(|one| format!("{}: {}", one.summary, one.impact)).collect()
    }

    fn counter(name: &str, label: (&str, &str), rate: f64) -> (Labels, f64) {
        (Labels::new([(NAME, name), (SERVICE, "web"), label]), rate)
    }

    #[test]
    fn small_share_of_failures_is_an_incident_only_if_it_is_new() {
        let [good, bad] =
            [("2xx", 100.0), ("5xx", 0.2)].map(|(class, rate)| requests("", "web", class, rate));
        let found = summaries(vec![good.clone()], vec![bad.clone()]);
        assert!(found[0].starts_with("Some requests to web fail"), "{found:?}");
        assert_eq!(summaries(vec![good, bad], Vec::new()), [""; 0]);
    }

    #[test]
    fn abandoned_requests_are_slow_and_not_refused() {
        let abandoned = counter("synod_service_requests_abandoned_total", ("task", "0"), 6.0);
        let found = summaries(
            vec![requests("", "web", "2xx", 2.0)],
            vec![requests("", "web", "4xx", 6.0), abandoned],
        );
        assert!(
            found[0].starts_with("Requests to web are slow") && !found[0].contains("4xx"),
            "{found:?}"
        );
    }

    #[test]
    fn refused_requests_are_an_incident_only_in_place_of_successful_ones() {
        let [good, refused] = ["2xx", "4xx"].map(|class| requests("", "web", class, 2.0));
        assert_eq!(summaries(vec![good.clone()], vec![refused.clone()]), [""; 0]);
        let source = Recent(Counters(vec![good.clone()]), Counters(vec![refused]));
        let source = Frozen(source, good.0);
        let mut state = replay(&source, NOW_MS, None);
        let mut found = run_round(&mut state, &source, NOW_MS, None);
        complete(&mut found, &mut state, Reader::new(&source, NOW_MS), &[], Default::default);
        assert!(found.verdicts[0].impact.starts_with("the 4xx share of web"), "{found:?}");
    }

    /// A source of which one counter stops a minute before [`NOW_MS`].
    struct Frozen(Recent, Labels);

    impl SeriesSource for Frozen {
        fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
            let mut all = self.0.select(matchers, from, to)?;
            let frozen = all.iter_mut().filter(|one| one.labels == self.1);
            for sample in frozen.flat_map(|one| &mut one.samples) {
                let share = (NOW_MS - 60_000) as f64 / sample.timestamp_ms.max(1) as f64;
                sample.value *= share.min(1.0);
            }
            Ok(all)
        }
    }

    #[test]
    fn slow_page_is_named() {
        let page = |name: &str, rate| {
            counter(&format!("synod_service_request_{name}_total"), ("path", "GET /cart"), rate)
        };
        let always = vec![page("paths", 1.0), page("path_seconds", 0.03)];
        let (labels, rate) = page("path_seconds", 1.0);
        let found = summaries(always, vec![(labels.with("balancer", "b"), rate)]);
        assert!(
            found[0].contains("the mean latency of GET /cart at web is 1 s, usually 30 ms"),
            "{found:?}"
        );
    }

    #[test]
    fn rarely_called_service_is_judged_over_a_longer_window() {
        let found = findings(vec![requests("", "web", "5xx", 0.1)]);
        assert_eq!(found.verdicts.len(), 1, "{found:?}");
    }

    /// Counters that grow only from 110 to 75 s before [`NOW_MS`], beside those that always do.
    struct Past(Counters, Counters);

    impl SeriesSource for Past {
        fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
            let mut all = self.0.select(matchers, from, to)?;
            for Series { labels, samples, .. } in self.1.select(matchers, from, to)? {
                let limit = |&Sample { timestamp_ms, value }: &Sample| {
                    let grown_ms = (timestamp_ms - (NOW_MS as i64 - 110_000)).clamp(0, 35_000);
                    Sample {
                        timestamp_ms,
                        value: value * grown_ms as f64 / timestamp_ms.max(1) as f64,
                    }
                };
                all.push(Series::new(labels, samples.iter().map(limit).collect()));
            }
            Ok(all)
        }
    }

    #[test]
    fn incident_of_a_quiet_service_does_not_outlast_its_outage_by_minutes() {
        let seconds = |name: &str, task, rate| {
            counter(&format!("synod_service_request_seconds_{name}"), ("task", task), rate)
        };
        let (queries, rate) = requests("web", "db", "2xx", 0.5);
        let always = vec![
            (queries.with("protocol", "postgresql"), rate),
            seconds("count", "0", 0.5),
            seconds("sum", "0", 0.02),
        ];
        let outage = vec![requests("web", "db", "5xx", 0.5), seconds("sum", "1", 2.0)];
        let source = Past(Counters(always), Counters(outage));
        let impacts = |at_ms| {
            let found = run_round(&mut replay(&source, at_ms, None), &source, at_ms, None);
            assert_eq!(found.problem, None);
            found.verdicts.into_iter().map(|verdict| verdict.impact).collect::<String>()
        };
        let during = impacts(NOW_MS - 75_000);
        assert!(
            during.contains("failed queries of db") && during.contains("latency of web"),
            "{during}"
        );
        assert_eq!(impacts(NOW_MS - 20_000), "");
    }

    #[test]
    fn slow_spell_is_no_incident_once_the_requests_have_stopped() {
        let seconds = |name: &str, rate| {
            counter(&format!("synod_service_request_seconds_{name}"), ("task", "0"), rate)
        };
        let source =
            Past(Counters(Vec::new()), Counters(vec![seconds("count", 5.0), seconds("sum", 9.0)]));
        let signals = service_signals::all();
        let latency = signals.iter().find(|one| one.name == "the mean latency").unwrap();
        let samples = |ago_ms| Reader::new(&source, NOW_MS - ago_ms).query(&latency.query).len();
        assert_eq!([80_000, 30_000].map(samples), [1, 0]);
    }

    #[test]
    fn errors_that_a_service_has_always_logged_are_listed_without_an_incident() {
        let found = |rate| {
            let errors = counter(crate::service_signals::LOGGED_ERRORS, ("error", "1"), rate);
            findings(vec![errors])
        };
        assert_eq!(found(1.0).anomalies, ["the rate of logged errors of web is 60 a minute"]);
        assert!(found(1.0).verdicts.is_empty() && found(0.1).is_empty());
    }

    #[test]
    fn only_firing_alerts_are_listed() {
        let alert = |name: &str, state: &str| {
            (Labels::new([(NAME, "ALERTS"), ("alertname", name), ("alertstate", state)]), 1.0)
        };
        assert_eq!(findings(vec![alert("A", "firing"), alert("B", "pending")]).alerts, ["A"]);
    }
}
