//! Finds the harm that no share or mean shows: failures that are few, but new and persistent.

use crate::calm::{GAP_MS_MAX, HISTORY_MS};
use crate::conclusion::{Harm, HarmKind};
use crate::ranking::{Reader, select};
use crate::service_signals::{ERROR_SIGNAL, LOGGED_ERRORS, REQUESTS, SERVICE};
use crate::sparse;
use std::collections::{BTreeMap, BTreeSet};
use synod_diagnose::{Evidence, EvidenceKind, MonitorFindings};
use synod_diagnose_ranker::CallGraph;
use synod_jobs::logs::ErrorExample;
use synod_promql::{NAME, Sample, SeriesSource};

/// A service must have been observed for this long before a burst of errors, which is new otherwise
/// only because the service is, ms.
const OBSERVED_MS_MIN: i64 = 60_000;
/// The same for a burst of at least [`SURGE_COUNT_MIN`] errors, ms.
const OBSERVED_MS_MIN_FOR_SURGE: i64 = 15_000;
/// Errors that have occurred before count if they are this many times as frequent, and this numerous.
const SURGE_FACTOR: f64 = 5.0;
const SURGE_COUNT_MIN: f64 = 20.0;
/// Maximum counters of each kind that are examined in a round.
const EXAMINED_MAX: usize = 100;
/// Maximum services whose steady errors are listed.
const STEADY_MAX: usize = 5;

/// What makes a series of events a burst.
struct Rule {
    count_min: f64,
    /// The minimum time from its first event to its last, ms.
    span_ms: i64,
    /// The longest pause within it, and the pause after which it is over, ms.
    pause_ms: i64,
    quiet_ms: i64,
    /// Whether such events may be routine, so that only new or more frequent ones count.
    may_be_routine: bool,
    /// The start of an incident during which this node has restarted. No pause after it counts.
    resumed_ms: Option<i64>,
}

/// A release interrupts a service and logs errors, but for less than this span.
const ERRORS: Rule = Rule {
    count_min: 5.0,
    span_ms: 30_000,
    pause_ms: 30_000,
    quiet_ms: 25_000,
    may_be_routine: true,
    resumed_ms: None,
};
const KILLS: Rule = Rule {
    count_min: 2.0,
    span_ms: 1,
    pause_ms: 300_000,
    quiet_ms: 60_000,
    may_be_routine: false,
    ..ERRORS
};
const RESTARTS: Rule =
    Rule { count_min: 3.0, span_ms: 20_000, quiet_ms: 45_000, pause_ms: 60_000, ..KILLS };

/// The start of each burst of the last round, by its kind, its service and its label's value.
pub(crate) type Bursts = BTreeMap<(HarmKind, String, String), u64>;

/// The time and the size of a counter's increase.
pub(crate) type Event = (i64, f64);

pub(crate) fn events(samples: &[Sample], from_ms: i64) -> Vec<Event> {
    let mut previous = None::<&Sample>;
    let mut found = Vec::new();
    for sample in samples.iter().filter(|sample| sample.value.is_finite()) {
        let increase = match previous.replace(sample) {
            Some(last) if last.value <= sample.value => sample.value - last.value,
            // The counter is older than the samples.
            None if sample.timestamp_ms < from_ms + GAP_MS_MAX => 0.0,
            _ => sample.value,
        };
        found.extend((increase > 0.0).then_some((sample.timestamp_ms, increase)));
    }
    found
}

impl Rule {
    /// Returns the start and the size of the burst that is going on. `events` are in order, and the
    /// service has been observed since `observed_ms`.
    fn burst(&self, events: &[Event], observed_ms: i64, now_ms: i64) -> Option<Event> {
        let last_ms = events.last()?.0;
        let pause = events.windows(2).rposition(|pair| pair[1].0 - pair[0].0 > self.pause_ms);
        let (before, burst) = events.split_at(match self.resumed_ms {
            Some(since_ms) => events.partition_point(|event| event.0 < since_ms),
            None => pause.map_or(0, |index| index + 1),
        });
        let sum = |events: &[Event]| events.iter().map(|event| event.1).sum::<f64>();
        let first_ms = burst.first()?.0;
        let count = sum(burst);
        let span_ms = last_ms - first_ms;
        let past_ms = first_ms - observed_ms;
        let expected = sum(before) * span_ms as f64 / past_ms.max(1) as f64;
        let has_surged = count >= SURGE_COUNT_MIN.max(SURGE_FACTOR * expected);
        // Two short interruptions are not one long one.
        let is_spread = burst.len() >= 4;
        let is_first = before.is_empty() && past_ms >= OBSERVED_MS_MIN;
        let is_new = is_spread && (is_first || has_surged && past_ms >= OBSERVED_MS_MIN_FOR_SURGE);
        let is_lasting = span_ms >= self.span_ms && now_ms - last_ms <= self.quiet_ms;
        (is_lasting && count >= self.count_min && (is_new || !self.may_be_routine))
            .then_some((first_ms, count))
    }
}

/// Returns the increases of the counters that match, in order.
pub(crate) fn read_events(
    source: &dyn SeriesSource,
    matchers: &[(&str, &str, &str)],
    (from_ms, now_ms): (i64, i64),
) -> Result<Vec<Event>, String> {
    let series = select(source, matchers, (from_ms, now_ms))?;
    let mut all: Vec<Event> = series.iter().flat_map(|one| events(&one.samples, from_ms)).collect();
    all.sort_by_key(|event| event.0);
    Ok(all)
}

/// Returns the burst of the counters with these labels, of which the first is the service.
fn read_burst(
    source: &dyn SeriesSource,
    (metric, [service, label]): (&str, [(&str, &str, &str); 2]),
    rule: &Rule,
    period: (i64, i64),
) -> Result<Option<Event>, String> {
    let all = read_events(source, &[(NAME, "=", metric), service, label], period)?;
    let presence = if metric == REQUESTS { REQUESTS } else { "synod_task_threads" };
    let presence = select(source, &[(NAME, "=", presence), service], period)?;
    let firsts = presence.iter().filter_map(|one| Some(one.samples.first()?.timestamp_ms));
    Ok(rule.burst(&all, firsts.min().unwrap_or(period.1), period.1))
}

/// Returns the bursts of OOM kills, restarts, 5xx responses, and logged errors other than the `muted`.
/// `resumed` has the starts of the incidents that were open before this node started.
pub(crate) fn find(
    reader: &mut Reader<'_>,
    graph: &CallGraph<'_>,
    (heeded, muted): (&[ErrorExample], &[ErrorExample]),
    resumed: &BTreeMap<String, u64>,
    bursts: &mut Bursts,
) -> Vec<Harm> {
    let mut harms = Vec::new();
    let known = std::mem::take(bursts);
    let now_ms = reader.at_ms;
    let period = |service: &str| {
        (*resumed.get(service).unwrap_or(&now_ms) as i64 - HISTORY_MS, now_ms as i64)
    };
    for (kind, metric, label, matchers, rule) in [
        (HarmKind::Kills, "synod_task_oom_kills_total", "task", "", &KILLS),
        (HarmKind::Restarts, "synod_task_restarts_total", "task", "", &RESTARTS),
        (HarmKind::Errors, LOGGED_ERRORS, "error", "", &ERRORS),
        (HarmKind::Failures, REQUESTS, "code_class", r#"code_class="5xx", protocol="""#, &ERRORS),
    ] {
        let counters = format!("{metric}{{{matchers}}}");
        // A release resets the count of kills, and so ends their burst.
        let rising = format!("(increase({counters}[70s]) > 0) and ({counters} > 0)");
        let rising = reader.query(&format!("count by ({SERVICE}, {label}) ({rising})"));
        let mut harmed = BTreeSet::new();
        for (labels, _) in rising.iter().take(EXAMINED_MAX) {
            let service = labels.get(SERVICE);
            // A database logs its callers' mistakes, such as duplicate keys. If they matter, the callers log them too.
            let is_leaf = graph.callees(service).is_empty() && !graph.callers(service).is_empty();
            let value = labels.get(label);
            let is_muted = || muted.iter().any(|one| one.service == service && one.id == value);
            if kind == HarmKind::Errors && (is_leaf || is_muted()) || harmed.contains(service) {
                continue;
            }
            let key = (kind, service.to_owned(), value.to_owned());
            // A burst that has filled the history has not become routine by that.
            let may_be_routine = rule.may_be_routine && !known.contains_key(&key);
            let resumed_ms = resumed.get(service).map(|since_ms| *since_ms as i64);
            // An error is not new if it was routine under the ID without its cause.
            let example = heeded.iter().find(|one| one.service == service && one.id == value);
            let ids = example.and_then(|one| Some(format!("{value}|{}", one.outer_id.as_ref()?)));
            let group = ids.as_deref().map_or((label, "=", value), |ids| (label, "=~", ids));
            let selector = [(SERVICE, "=", service), group];
            let rule = Rule { may_be_routine, resumed_ms, ..*rule };
            match read_burst(reader.source, (metric, selector), &rule, period(service)) {
                Ok(Some((since_ms, count))) => {
                    harmed.insert(service);
                    let description = describe(kind, service, count, reader);
                    let since_ms = known.get(&key).copied().unwrap_or(since_ms as u64);
                    let service = service.to_owned();
                    bursts.insert(key, since_ms);
                    harms.push(Harm { kind, service, since_ms, description });
                }
                Ok(None) => {}
                Err(e) => reader.problem = Some(format!("cannot read {metric}: {e}")),
            }
        }
    }
    for service in sparse::candidates(reader).into_iter().take(EXAMINED_MAX) {
        let key = (HarmKind::Failures, service.clone(), String::new());
        let known_ms = known.get(&key).copied();
        let muted = muted.iter().filter(|one| one.service == service).map(|one| &*one.id);
        match sparse::read(
            reader.source,
            (&service, &Vec::from_iter(muted)),
            known_ms,
            period(&service),
        ) {
            Ok(Some((since_ms, description))) => {
                let since_ms = known_ms.unwrap_or(since_ms as u64);
                bursts.insert(key, since_ms);
                harms.push(Harm { kind: HarmKind::Failures, service, since_ms, description });
            }
            Ok(None) => {}
            Err(e) => reader.problem = Some(format!("cannot read {REQUESTS}: {e}")),
        }
    }
    harms
}

/// Describes the services that log errors all the time. Those of a first release have no baseline, so
/// nothing else would mention them.
pub(crate) fn steady_errors(reader: &mut Reader<'_>, found: &MonitorFindings) -> Vec<Evidence> {
    let [minute, now] = ["1m", "20s"]
        .map(|window| format!("sum by ({SERVICE}) (increase({LOGGED_ERRORS}[{window}]))"));
    let rows = reader.query(&format!("{minute} >= {SURGE_COUNT_MIN} and {now} > 0"));
    let lines = rows.iter().filter_map(|(labels, count)| {
        let service = labels.get(SERVICE);
        let is_listed =
            |fact: &Evidence| fact.kind == EvidenceKind::ErrorRate && fact.is_owned_by(service);
        let is_told = found.verdicts.iter().any(|verdict| verdict.involves(service))
            || found.anomalies.iter().any(is_listed);

        let words = format!("{ERROR_SIGNAL} of {service} is {count:.0} a minute");
        (!is_told)
            .then(|| Evidence::new(EvidenceKind::ErrorRate, service, words).with_surprise(0.0))
    });
    lines.take(STEADY_MAX).collect()
}

fn describe(kind: HarmKind, service: &str, count: f64, reader: &mut Reader<'_>) -> String {
    match kind {
        HarmKind::Kills => {
            let limit = format!(
                "max(synod_task_memory_limit_bytes{{{SERVICE}={}}})",
                synod_promql::quoted(service)
            );
            let limit = reader.query(&limit).pop().map(|(_, bytes)| bytes / f64::from(1 << 20));
            let limit =
                limit.map_or(String::new(), |mib| format!(", with a limit of {mib:.0} MiB"));
            format!("{count} processes of {service} were killed for lack of memory{limit}")
        }
        HarmKind::Restarts => format!("{service} has exited unexpectedly {count} times"),
        HarmKind::Failures => {
            format!("{count} requests to {service} got a 5xx status, which is unusual")
        }
        _ => {
            format!("some work of {service} probably fails: it has logged one error {count} times")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns one event every `step` seconds.
    fn every(step: usize, seconds: std::ops::Range<i64>) -> Vec<Event> {
        seconds.step_by(step).map(|s| (s * 1_000, 1.0)).collect()
    }

    #[test]
    fn new_errors_count_once_they_persist_and_until_they_stop() {
        let at = |now_s: i64| ERRORS.burst(&every(4, 600..now_s.min(700)), 0, now_s * 1_000);
        assert_eq!([at(620), at(640), at(730)], [None, Some((600_000, 10.0)), None]);
    }

    #[test]
    fn errors_of_a_release_and_routine_errors_do_not_count() {
        let shutdown = [(600_000, 40.0), (604_000, 30.0), (608_000, 9.0)];
        assert_eq!(ERRORS.burst(&shutdown, 0, 620_000), None);
        assert_eq!(ERRORS.burst(&[(600_000, 40.0), (630_000, 40.0)], 0, 640_000), None);
        assert_eq!(ERRORS.burst(&every(4, 10..900), 0, 900_000), None, "it always had them");
        let routine = [every(45, 0..800), every(8, 850..900)].concat();
        assert_eq!(ERRORS.burst(&routine, 0, 900_000), None);
        let surge = [every(45, 0..800), every(1, 850..900)].concat();
        assert_eq!(ERRORS.burst(&surge, 0, 900_000), Some((850_000, 50.0)));
    }

    #[test]
    fn restart_of_the_node_does_not_make_errors_routine() {
        let events = [every(4, 600..1_800), every(4, 1_900..1_905)].concat();
        let resumed = Rule { resumed_ms: Some(550_000), ..ERRORS };
        assert_eq!(ERRORS.burst(&events, 0, 1_905_000), None);
        assert_eq!(resumed.burst(&events, 0, 1_905_000), Some((600_000, 302.0)));
    }

    #[test]
    fn many_errors_count_even_in_the_first_minute_of_a_service() {
        assert_eq!(ERRORS.burst(&every(1, 40..80), 0, 80_000), Some((40_000, 40.0)));
        assert_eq!(ERRORS.burst(&every(4, 40..80), 0, 80_000), None);
    }

    #[test]
    fn one_kill_is_no_burst_but_two_are() {
        assert_eq!(KILLS.burst(&[(9_000, 2.0)], 0, 20_000), None);
        assert_eq!(KILLS.burst(&every(100, 9..110), 0, 120_000), Some((9_000, 2.0)));
    }

    #[test]
    fn first_sample_is_an_event_only_if_the_counter_is_new() {
        let samples = [(100, 5.0), (104, 5.0), (108, 7.0), (112, 1.0)];
        let samples = samples.map(|(s, value)| Sample { timestamp_ms: s * 1_000, value });
        assert_eq!(events(&samples, 0), [(100_000, 5.0), (108_000, 2.0), (112_000, 1.0)]);
        assert_eq!(events(&samples, 98_000), [(108_000, 2.0), (112_000, 1.0)]);
    }
}
