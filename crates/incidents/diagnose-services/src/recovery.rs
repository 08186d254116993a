//! Derives a criterion from each harm, and measures the criteria of the open incidents.
//!
//! **Invariants**
//! - A measurement depends only on the stored criterion and on recent samples, and on no rule's memory.
//! - A lack of samples is never a recovery.

use crate::bursts::{Bursts, Event, events, read_events};
use crate::conclusion::{Harm, HarmKind};
use crate::demand::REQUESTS_MIN;
use crate::inspection::Inspector;
use crate::ranking::{Reader, select};
use crate::service_signals::{CALLER, LOG_LINES, LOGGED_ERRORS, REQUESTS, SERVICE};
use crate::sparse::QUIET_FACTOR;
use serde_json::Value;
use std::collections::BTreeMap;
use synod_diagnose::{
    Aspect, Criterion, EvidenceKind, MonitorFindings, Recovery, ServiceVerdict, Tally,
};
use synod_diagnose_ranker::HOLD_MS_MAX;
use synod_promql::{NAME, quoted};

/// The longest period that is read for the present, and for the time before a harm, ms.
const PERIOD_MS: i64 = 900_000;
/// The latest requests are those of at least this period, ms.
const LATEST_MS: i64 = 20_000;
/// A harm continues for this long after a bad request, and may begin this long before it is noticed, ms.
const LAG_MS: i64 = 45_000;
/// The least time for which a worker's error must stay away, and the most for any error, ms. The
/// latter ends before a quiet incident is closed.
const QUIET_MS: (i64, i64) = (150_000, 480_000);
/// A value has recovered at the first multiple of the usual one, and fails from the second on.
const FACTORS: (f64, f64) = (2.0, 5.0);
/// Maximum criteria that one round derives.
const DERIVED_MAX: usize = 100;

/// The requests by the time of their sample.
pub(crate) type Timeline = BTreeMap<i64, Tally>;

/// Returns the criteria in an incident's record. Those that this release cannot read are never met.
pub(crate) fn decode(record: &[u8]) -> Vec<Criterion> {
    let record: Value = synod_facts::if_readable(record).unwrap_or_default();
    let harms = record["criteria"].as_object().into_iter().flat_map(|all| all.values());
    let criteria = harms.filter_map(Value::as_object).flat_map(|all| all.values());
    criteria.filter_map(|one| serde_json::from_value(one.clone()).ok()).collect()
}

fn add(sum: Tally, more: &Tally) -> Tally {
    sum.combine(*more, |sum, more| sum + more)
}

/// Returns a service's requests to each page, and under an empty name all of them.
pub(crate) fn read(
    reader: &mut Reader<'_>,
    service: &str,
    to_ms: i64,
) -> BTreeMap<String, Timeline> {
    let mut found = BTreeMap::<String, Timeline>::new();
    let none = Tally::default();
    let count = Tally { requests: 1.0, ..none };
    let time = Tally { ms: 1e3, ..none };
    let from_ms = to_ms - PERIOD_MS;
    for (metric, unit) in [
        (REQUESTS, count),
        ("synod_service_request_seconds_sum", time),
        ("synod_service_request_paths_total", count),
        ("synod_service_request_path_seconds_total", time),
        ("synod_service_request_path_errors_total", none),
    ] {
        let matchers = [(NAME, "=", metric), (SERVICE, "=", service)];
        let all = match select(reader.source, &matchers, (from_ms, to_ms)) {
            Ok(all) => all,
            Err(e) => {
                reader.problem = Some(format!("cannot read {metric}: {e}"));
                return BTreeMap::new();
            }
        };
        for series in all {
            let is_class = |class: &str| f64::from(series.labels.get("code_class") == class);
            let unit = Tally { failed: is_class("5xx"), refused: is_class("4xx"), ..unit };
            let timeline = found.entry(series.labels.get("path").to_owned()).or_default();
            for (at_ms, increase) in events(&series.samples, from_ms) {
                let sum = timeline.entry(at_ms).or_default();
                *sum = sum.combine(unit, |sum, unit| sum + increase * unit);
            }
        }
    }
    found
}

/// Returns the number of requests that count. A scanner's missing pages say nothing about the others.
fn counted(aspect: Aspect, tally: &Tally) -> f64 {
    tally.requests - if aspect == Aspect::Refusals { 0.0 } else { tally.refused }
}

fn level(aspect: Aspect, tally: &Tally) -> f64 {
    let amount = match aspect {
        Aspect::Latency => tally.ms / 1e3,
        Aspect::Refusals => tally.refused,
        _ => tally.failed,
    };
    amount / counted(aspect, tally).max(1.0)
}

/// Returns the highest level of a recovery, and the lowest level of a continuing harm.
fn limits(aspect: Aspect, usual: Option<f64>) -> (f64, f64) {
    // Above the cap nothing has recovered, even if an earlier incident has made that level usual.
    let (slack, floor, cap): (f64, f64, f64) = match aspect {
        Aspect::Latency => (0.05, 1.0, f64::INFINITY),
        Aspect::Refusals => (0.1, 0.5, 0.8),
        _ => (0.01, 0.2, 0.5),
    };
    match usual {
        Some(usual) => (cap.min(FACTORS.0 * usual + slack), floor.max(FACTORS.1 * usual)),
        None => (floor / FACTORS.0, f64::INFINITY),
    }
}

fn judge_requests(criterion: &Criterion, timeline: &Timeline, now_ms: i64) -> Recovery {
    let aspect = criterion.aspect;
    let (good_max, bad_min) = limits(aspect, criterion.usual);
    let mut latest = Tally::default();
    for (at_ms, tally) in timeline.range(criterion.since_ms as i64..).rev() {
        if *at_ms <= now_ms - LATEST_MS && counted(aspect, &latest) >= REQUESTS_MIN {
            break;
        }
        latest = add(latest, tally);
    }
    let is_bad = |tally: &Tally| level(aspect, tally) >= bad_min;
    let last = timeline.range(now_ms - LAG_MS..).next_back();
    let successes = latest.requests - latest.failed - latest.refused;
    if successes >= REQUESTS_MIN && level(aspect, &latest) <= good_max {
        Recovery::Observed
    } else if is_bad(&latest) && last.is_some_and(|(_, tally)| is_bad(tally)) {
        Recovery::Failing
    } else {
        Recovery::Unknown
    }
}

/// Returns whether a new harm has already passed: more requests have gone well in a row than ever did
/// while it lasted.
fn has_passed(criterion: &Criterion, timeline: &Timeline) -> bool {
    let (good_max, _) = limits(criterion.aspect, criterion.usual);

    let mut run = None;
    let mut longest_run: f64 = 0.0;
    for (_, tally) in timeline.range(criterion.since_ms as i64 - LAG_MS..) {
        if level(criterion.aspect, tally) > good_max {
            longest_run = longest_run.max(run.replace(0.0).unwrap_or(0.0));
        } else if let Some(run) = &mut run {
            *run += tally.requests - tally.failed - tally.refused;
        }
    }
    run.is_some_and(|run| run >= REQUESTS_MIN.max(QUIET_FACTOR as f64 * longest_run))
}

/// Returns the occurrences of a criterion's error, or `None` if they cannot be read.
fn read_errors(reader: &mut Reader<'_>, criterion: &Criterion, to_ms: i64) -> Option<Vec<Event>> {
    let service = criterion.service.as_str();
    let error = criterion.part.as_str();
    let matchers = [(NAME, "=", LOGGED_ERRORS), (SERVICE, "=", service), ("error", "=", error)];
    let found = read_events(reader.source, &matchers, (to_ms - PERIOD_MS, to_ms));
    found.map_err(|e| reader.problem = Some(format!("cannot read {LOGGED_ERRORS}: {e}"))).ok()
}

/// Returns whether a service has done something, while its error has stayed away for longer than it
/// ever did during the incident. An error that was routine need only be as rare as it was.
fn works(reader: &mut Reader<'_>, criterion: &Criterion) -> bool {
    let name = quoted(&criterion.service);
    let now_ms = reader.at_ms as i64;
    let Some(mut errors) = read_errors(reader, criterion, now_ms) else { return false };
    errors.retain(|one| one.0 >= criterion.since_ms as i64);
    let pause_ms = errors.windows(2).map(|pair| pair[1].0 - pair[0].0).max().unwrap_or(0);
    // Between two runs of a failing task, a worker looks healthy.
    let worker_ms = if criterion.part.is_empty() { LATEST_MS } else { QUIET_MS.0 };
    let signs = [
        (format!(r#"{REQUESTS}{{{SERVICE}={name}, code_class=~"2xx|3xx"}}"#), LATEST_MS),
        (format!(r#"{REQUESTS}{{{CALLER}={name}, code_class=~"2xx|3xx"}}"#), worker_ms),
        (format!("{LOG_LINES}{{{SERVICE}={name}}}"), worker_ms),
    ];
    signs.into_iter().any(|(counter, least_ms)| {
        let quiet_s = (pause_ms * 3 / 2).clamp(least_ms, QUIET_MS.1) / 1_000;
        let recent = errors.iter().filter(|one| one.0 > now_ms - quiet_s * 1_000);
        let count: f64 = recent.map(|one| one.1).sum();
        count <= FACTORS.0 * criterion.usual.unwrap_or(0.0) * quiet_s as f64
            && !reader.query(&format!("increase({counter}[{quiet_s}s]) > 0")).is_empty()
    })
}

/// Measures a criterion.
pub(crate) fn judge(
    reader: &mut Reader<'_>,
    criterion: &Criterion,
    inspector: &Inspector,
) -> Recovery {
    let Criterion { service, aspect, part, .. } = criterion;
    let now_ms = reader.at_ms as i64;
    match aspect {
        Aspect::Failures | Aspect::Refusals | Aspect::Latency => {
            let timeline = read(reader, service, now_ms).remove(part).unwrap_or_default();
            judge_requests(criterion, &timeline, now_ms)
        }
        Aspect::Content => match inspector.page(service, part) {
            page if page.served > page.blank => Recovery::Observed,
            page if page.blank + page.refused > 0.0 => Recovery::Failing,
            _ => Recovery::Unknown,
        },
        Aspect::Work if works(reader, criterion) => Recovery::Observed,
        Aspect::Uptime if runs(reader, service) => Recovery::Observed,
        Aspect::Work | Aspect::Uptime => Recovery::Unknown,
    }
}

fn runs(reader: &mut Reader<'_>, service: &str) -> bool {
    let threads = format!("synod_task_threads{{{SERVICE}={}}}", quoted(service));
    let task = format!("last_over_time({threads}[{}s])", LATEST_MS / 1_000);

    // The scrape job of a program that runs elsewhere may lack the name of its application.
    let starts = service.match_indices('-').map(|(index, _)| index + 1).chain([0]);
    let targets = starts.map(|start| format!("up{{job={}}} == 1", quoted(&service[start..])));
    !reader.query(&Vec::from_iter(targets.chain([task])).join(" or ")).is_empty()
}

/// Returns the harm of a criterion that still fails. After a day, anything but a 5xx status may be
/// what the owner wants.
pub(crate) fn harm(criterion: &Criterion, now_ms: u64) -> Option<Harm> {
    let Criterion { service, aspect, since_ms, .. } = criterion.clone();
    let (kind, predicate) = match aspect {
        Aspect::Failures => (HarmKind::Failures, "still fail"),
        _ if now_ms > since_ms + HOLD_MS_MAX => return None,
        Aspect::Refusals => (HarmKind::Failures, "still get a 4xx status"),
        Aspect::Latency => (HarmKind::Slowness, "are still slow"),
        Aspect::Content => (HarmKind::LostPages, "still get no content"),
        Aspect::Work | Aspect::Uptime => return None,
    };
    let description = format!("the latest requests to {service} {predicate}");
    Some(Harm { kind, service, since_ms, description })
}

/// Returns a rough criterion for each harm, and for each service that the ranker finds affected.
pub(crate) fn outline(
    (ranked, harms): (&[ServiceVerdict], &[Harm]),
    bursts: &Bursts,
    inspector: &Inspector,
) -> Vec<Criterion> {
    let mut found = Vec::new();
    let mut push = |service: &str, aspect, part: Option<&String>, since_ms| {
        let part = part.cloned().unwrap_or_default();
        found.push(Criterion { service: service.into(), aspect, part, usual: None, since_ms });
    };
    for verdict in ranked {
        for service in &verdict.candidates {
            let mut harms = verdict.facts.iter().filter(|fact| fact.kind.is_harm());
            let aspect = match harms.find(|fact| fact.is_owned_by(service)).map(|fact| fact.kind) {
                None => continue,
                Some(EvidenceKind::Refusals) => Aspect::Refusals,
                Some(EvidenceKind::Slowness) => Aspect::Latency,
                Some(_) => Aspect::Failures,
            };
            push(service, aspect, None, verdict.since_ms);
        }
    }
    for Harm { kind, service, since_ms, .. } in harms {
        let burst = bursts.keys().find(|key| key.0 == *kind && key.1 == *service);
        let (aspect, part) = match kind {
            HarmKind::Down | HarmKind::Kills | HarmKind::Restarts | HarmKind::Backlog => {
                (Aspect::Uptime, None)
            }
            HarmKind::Errors | HarmKind::Silence => (Aspect::Work, burst.map(|key| &key.2)),
            HarmKind::Failures | HarmKind::Inquiry => (Aspect::Failures, None),
            HarmKind::LostPages => (Aspect::Content, inspector.lost_page(service)),
            HarmKind::Slowness => (Aspect::Latency, None),
        };
        push(service, aspect, part, *since_ms);
    }
    found
}

/// Narrows a criterion to the page that has suffered most, and adds its usual value. If some pages have
/// `recovered`, it is another one that suffers now.
fn refine(reader: &mut Reader<'_>, rough: Criterion, recovered: &[&str]) -> Criterion {
    let aspect = rough.aspect;
    let began_ms = rough.since_ms as i64 - LAG_MS;
    if aspect == Aspect::Work {
        let errors = read_errors(reader, &rough, began_ms).unwrap_or_default();
        let count: f64 = errors.iter().map(|one| one.1).sum();
        let usual = (count > 0.0).then_some(count * 1e3 / PERIOD_MS as f64);
        return Criterion { usual, ..rough };
    }
    if matches!(aspect, Aspect::Content | Aspect::Uptime) {
        return rough;
    }
    let [before, during] =
        [began_ms, reader.at_ms as i64].map(|to_ms| read(reader, &rough.service, to_ms));
    let usual = |page: &str| {
        let past = before.get(page).into_iter().flat_map(|all| all.values());
        let sum = past.fold(Tally::default(), add);
        // A page without a past may be slow or refuse by design, but it should not fail.
        (counted(aspect, &sum) > 0.0 || aspect == Aspect::Failures).then(|| level(aspect, &sum))
    };

    let from_ms = if recovered.is_empty() { began_ms } else { reader.at_ms as i64 - LATEST_MS };
    let pages =
        during.iter().filter(|(page, _)| !page.is_empty() && !recovered.contains(&&page[..]));
    let harmed = pages.filter_map(|(page, timeline)| {
        let sum = timeline.range(from_ms..).map(|one| one.1).fold(Tally::default(), add);
        let usual = usual(page)?;
        let excess = level(aspect, &sum) - limits(aspect, Some(usual)).0.max(usual);
        (excess > 0.0).then_some((page, excess * counted(aspect, &sum).max(1.0)))
    });
    let part = harmed.max_by(|a, b| a.1.total_cmp(&b.1)).map_or("", |one| one.0.as_str());
    Criterion { usual: usual(part), part: part.into(), ..rough }
}

/// Returns the criterion that a harm adds to the `known` ones of its service and aspect, if any.
fn derive(
    reader: &mut Reader<'_>,
    rough: Criterion,
    known: &[&(Criterion, Recovery)],
) -> Option<(Criterion, Recovery)> {
    if !rough.aspect.is_about_requests() {
        return known.is_empty().then(|| (refine(reader, rough, &[]), Recovery::Failing));
    }

    // One page stands for a fault. Another that fails after its recovery has a fault of its own.
    if known.iter().any(|(_, state)| *state != Recovery::Observed) {
        return None;
    }
    let recovered = Vec::from_iter(known.iter().map(|(criterion, _)| criterion.part.as_str()));
    let criterion = refine(reader, rough, &recovered);
    if criterion.part.is_empty() && !known.is_empty() {
        return None;
    }

    let mut timelines = read(reader, &criterion.service, reader.at_ms as i64);
    let timeline = timelines.remove(&criterion.part).unwrap_or_default();
    let state =
        if has_passed(&criterion, &timeline) { Recovery::Observed } else { Recovery::Failing };
    Some((criterion, state))
}

/// Adds the criteria that no record has yet, for the services that the findings call harmed.
pub(crate) fn propose(reader: &mut Reader<'_>, found: &mut MonitorFindings, rough: Vec<Criterion>) {
    // A worker that has almost stopped still does a little.
    for (one, state) in &mut found.criteria {
        if one.aspect == Aspect::Work && found.idle.contains_key(&one.service) {
            *state = Recovery::Unknown;
        }
    }
    let count_max = found.criteria.len() + DERIVED_MAX;
    for harm in rough {
        let mut verdicts = found.verdicts.iter().chain(&found.inquiries);
        if !verdicts.any(|verdict| verdict.harms(&harm.service))
            || found.criteria.len() >= count_max
        {
            continue;
        }

        let is_alike = |(known, _): &&(Criterion, Recovery)| {
            known.service == harm.service && known.aspect == harm.aspect
        };
        let known = Vec::from_iter(found.criteria.iter().filter(is_alike));
        let derived = derive(reader, harm, &known);
        found.criteria.extend(derived);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Recovery::{Failing, Observed, Unknown};
    use synod_diagnose::{Facet, TrafficDigest};
    use synod_promql::{Labels, Matcher, Sample, Series, SeriesSource, all_match};

    const MINUTE_MS: u64 = 60_000;

    /// Has one character for each minute's request to the cart: `.` works, `x` fails, `s` is slow, and
    /// `?` is refused. The front page works in every minute.
    struct Shop(String);

    impl SeriesSource for Shop {
        fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
            let all = [
                ("paths", "GET /", "", ".xs? ", 1.0),
                ("paths", "GET /cart", "", ".xs?", 1.0),
                ("path_errors", "GET /cart", "5xx", "x", 1.0),
                ("path_errors", "GET /cart", "4xx", "?", 1.0),
                ("path_seconds", "GET /cart", "", "s", 9.0),
            ];
            let all = all.map(|(name, page, class, marks, size)| {
                let name = format!("synod_service_request_{name}_total");
                let labels =
                    [(NAME, &*name), (SERVICE, "web"), ("path", page), ("code_class", class)];
                let sample = |timestamp_ms: i64| {
                    let past = self.0.chars().take((timestamp_ms as u64 / MINUTE_MS) as usize);
                    let value = size * past.filter(|c| marks.contains(*c)).count() as f64;
                    Sample { timestamp_ms, value }
                };
                let times = (0..=to).step_by(30_000).filter(|ms| *ms >= from);
                Series::new(Labels::new(labels), times.map(sample).collect())
            });
            Ok(all.into_iter().filter(|one| all_match(matchers, &one.labels)).collect())
        }
    }

    fn rough(aspect: Aspect, part: &str) -> Criterion {
        let since_ms = 6 * MINUTE_MS;
        Criterion { service: "web".into(), aspect, part: part.into(), usual: None, since_ms }
    }

    /// Stores a criterion after two of the `minutes`, and judges it at their end, as a new process would.
    fn after(aspect: Aspect, minutes: &str) -> Recovery {
        let shop = Shop(format!(".....{minutes}"));
        let criterion = refine(&mut Reader::new(&shop, 7 * MINUTE_MS), rough(aspect, ""), &[]);
        let record = serde_json::json!({ "criteria": { "job/web": { "one": criterion } } });
        let stored = decode(record.to_string().as_bytes());
        let mut reader = Reader::new(&shop, shop.0.len() as u64 * MINUTE_MS);
        let found = judge(&mut reader, &stored[0], &Inspector::default());
        assert_eq!(reader.problem, None);
        found
    }

    #[test]
    fn only_successes_of_the_harmed_page_are_a_recovery() {
        for (aspect, harm) in [(Aspect::Failures, "xx"), (Aspect::Latency, "ss")] {
            let found = ["", "       ", "????", "..", ". . . "]
                .map(|later| after(aspect, &format!("{harm}{later}")));
            assert_eq!(found, [Failing, Unknown, Unknown, Unknown, Observed], "{aspect:?}");
        }
        assert_eq!(after(Aspect::Latency, "ssxxx"), Unknown);
        assert_eq!([Aspect::Work, Aspect::Uptime].map(|one| after(one, "  ")), [Unknown; 2]);
    }

    #[test]
    fn new_harm_has_passed_only_after_more_successes_than_it_ever_allowed() {
        for (minutes, expected) in [
            ("xx", Failing),
            ("xx..", Failing),
            ("xx...", Observed),
            ("x..x.....", Failing),
            ("x..x......", Observed),
        ] {
            let shop = Shop(format!(".....{minutes}"));
            let mut reader = Reader::new(&shop, shop.0.len() as u64 * MINUTE_MS);
            let (_, state) = derive(&mut reader, rough(Aspect::Failures, ""), &[]).unwrap();
            assert_eq!(state, expected, "{minutes}");
        }
    }

    #[test]
    fn page_that_fails_after_the_first_has_recovered_gets_a_criterion() {
        let next_page = |minutes: &str, first_state| {
            let shop = Shop(format!(".....{minutes}"));
            let mut reader = Reader::new(&shop, shop.0.len() as u64 * MINUTE_MS);
            let first = (rough(Aspect::Failures, "GET /order"), first_state);
            derive(&mut reader, rough(Aspect::Failures, ""), &[&first]).map(|(next, _)| next.part)
        };

        assert_eq!(next_page("..xx", Observed).as_deref(), Some("GET /cart"));
        assert_eq!(next_page("..xx", Failing), None);
        assert_eq!(next_page("xx  ", Observed), None, "it failed only with the first");
    }

    /// Logs a line every 5 s, and an error in those of these seconds that its function selects.
    struct Worker(fn(i64) -> bool);

    impl SeriesSource for Worker {
        fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
            let all = [LOG_LINES, LOGGED_ERRORS].map(|name| {
                let mut samples = Vec::new();
                let mut value = 0.0;
                for timestamp_ms in (0..=to).step_by(5_000) {
                    value += f64::from(name == LOG_LINES || (self.0)(timestamp_ms / 1_000));
                    samples
                        .extend((timestamp_ms >= from).then_some(Sample { timestamp_ms, value }));
                }
                Series::new(Labels::new([(NAME, name), (SERVICE, "web"), ("error", "e")]), samples)
            });
            Ok(all.into_iter().filter(|one| all_match(matchers, &one.labels)).collect())
        }
    }

    #[test]
    fn worker_recovers_once_its_error_is_overdue_or_as_rare_as_before() {
        let recovery_s = |fails: fn(i64) -> bool| {
            let worker = Worker(fails);
            let first = Criterion { since_ms: 1_200_000, ..rough(Aspect::Work, "e") };
            let criterion = refine(&mut Reader::new(&worker, 1_240_000), first, &[]);
            let mut seconds = (1_240..2_000_u64).step_by(10);
            seconds.find(|s| works(&mut Reader::new(&worker, s * 1_000), &criterion))
        };
        assert_eq!(recovery_s(|s| (1_200..=1_240).contains(&s)), Some(1_390));
        assert_eq!(recovery_s(|s| s >= 1_200 && s % 120 < 5), None);
        assert!(recovery_s(|s| (1_200..=1_400).contains(&s) || s % 60 < 5) > Some(1_400));
    }

    #[test]
    fn page_that_always_fails_at_times_recovers_at_that_share() {
        let criterion = Criterion { usual: Some(0.3), ..rough(Aspect::Failures, "") };
        let found = [30.0, 90.0].map(|failed| {
            let tally = Tally { requests: 100.0, failed, ..Tally::default() };
            judge_requests(&criterion, &Timeline::from([(900_000, tally)]), 900_000)
        });
        assert_eq!(found, [Observed, Unknown]);
    }

    #[test]
    fn long_harm_does_not_become_usual() {
        assert_eq!(after(Aspect::Failures, &"x".repeat(600)), Failing);
        assert_eq!(after(Aspect::Latency, &"s".repeat(600)), Failing);
        let lasts = |aspect| harm(&rough(aspect, ""), 2 * HOLD_MS_MAX).is_some();
        assert_eq!([Aspect::Failures, Aspect::Latency].map(lasts), [true, false]);
    }

    #[test]
    fn lost_page_is_judged_without_its_past() {
        let found = [(0.0, 0.0), (1.0, 1.0), (1.0, 0.0)].map(|(served, blank)| {
            let tally = Tally { served, blank, ..Tally::default() };
            let rows = vec![(Facet::Page, "GET /".into(), tally)];
            let mut inspector = Inspector::default();
            let shop = Shop(String::new());
            inspector.traffic.push(TrafficDigest { service: "web".into(), rows, failures: vec![] });
            judge(&mut Reader::new(&shop, 0), &rough(Aspect::Content, "GET /"), &inspector)
        });
        assert_eq!(found, [Unknown, Failing, Observed]);
    }
}
