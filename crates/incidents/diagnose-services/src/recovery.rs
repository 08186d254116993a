//! Measures the criteria of the open incidents, and adds those of new harms.
//!
//! **Invariants**
//! - A measurement depends only on the stored criterion and on recent samples, and on no other memory.
//! - A lack of samples is never a recovery.

use crate::detect::{Harm, lost_pages};
use crate::digests::Digests;
use crate::reader::Reader;
use crate::service_signals::{CALLER, LOG_LINES, LOGGED_ERRORS, REQUESTS, SERVICE, THREADS};
use crate::timelines::{self, Counts, Timeline};
use crate::{GRADUAL_MS, WINDOW};
use serde_json::Value;
use std::collections::BTreeMap;
use synod_diagnose::{Aspect, Criterion, Recovery};
use synod_diagnose_comparison::{LEAD_MS, RISE_FACTOR, ratio};
use synod_promql::quoted;

/// The latest requests are those of at least this period, ms, and at least this many.
const LATEST_MS: u64 = 20_000;
const REQUESTS_MIN: f64 = 3.0;
/// The least time for which a worker's error must stay away, and the most for any error, ms. The
/// latter ends before a quiet incident is closed.
const QUIET_MS: (u64, u64) = (150_000, 480_000);
/// A value has recovered at this multiple of the usual one.
const RECOVERED_FACTOR: f64 = 2.0;

/// Returns the criteria in an incident's record. Those that this release cannot read are never met.
pub(crate) fn decode(record: &[u8]) -> Vec<Criterion> {
    let record: Value = synod_facts::if_readable(record).unwrap_or_default();
    let harms = record["criteria"].as_object().into_iter().flat_map(|all| all.values());
    let criteria = harms.filter_map(Value::as_object).flat_map(|all| all.values());
    criteria.filter_map(|one| serde_json::from_value(one.clone()).ok()).collect()
}

/// Returns the level of some requests. A scanner's missing pages say nothing about the others.
fn level(aspect: Aspect, counts: &Counts) -> (f64, f64) {
    let (amount, requests) = match aspect {
        Aspect::Refusals => (counts.refused, counts.requests),
        _ => (counts.parts(aspect).0, counts.requests - counts.refused),
    };
    (amount / requests.max(1.0), requests)
}

/// Returns the highest level of a recovery, and the lowest level of a continuing harm.
fn limits(aspect: Aspect, usual: Option<f64>) -> (f64, f64) {
    let (slack, floor): (f64, f64) = match aspect {
        Aspect::Latency => (0.05, 1.0),
        Aspect::Refusals => (0.1, 0.5),
        _ => (0.01, 0.2),
    };
    let Some(usual) = usual else { return (floor / RECOVERED_FACTOR, f64::INFINITY) };

    // A share has not recovered before it is half of the way back from 1.
    let cap = if aspect == Aspect::Latency { f64::INFINITY } else { f64::midpoint(usual, 1.0) };
    let good_max = cap.min(RECOVERED_FACTOR * usual + slack);
    (good_max, floor.max(RISE_FACTOR * good_max))
}

fn judge_requests(criterion: &Criterion, timeline: &Timeline, now_ms: u64) -> Recovery {
    let aspect = criterion.aspect;
    let (good_max, bad_min) = limits(aspect, criterion.usual);

    let mut latest = Counts::default();
    for (at_ms, counts) in timeline.range(criterion.since_ms..).rev() {
        if at_ms + LATEST_MS <= now_ms && level(aspect, &latest).1 >= REQUESTS_MIN {
            break;
        }
        latest = [latest, *counts].iter().sum();
    }

    let is_bad = |counts: &Counts| level(aspect, counts).0 >= bad_min;
    let last = timeline.range(now_ms.saturating_sub(LEAD_MS)..).next_back();
    if latest.successes() >= REQUESTS_MIN && level(aspect, &latest).0 <= good_max {
        Recovery::Observed
    } else if is_bad(&latest) && last.is_some_and(|(_, counts)| is_bad(counts)) {
        Recovery::Failing
    } else {
        Recovery::Unknown
    }
}

/// Returns whether a service has done something, while its error has stayed away for longer than it
/// ever did during the incident. An error that was routine need only be as rare as it was.
fn works(reader: &Reader<'_>, criterion: &Criterion) -> bool {
    let Criterion { service, part, usual, since_ms, .. } = criterion;
    let now_ms = reader.now_ms;
    let labels = [(SERVICE, service.as_str()), ("error", part)];
    let mut errors = reader.total(LOGGED_ERRORS, &labels, now_ms.saturating_sub(GRADUAL_MS));
    errors.increases.retain(|(at_ms, _)| at_ms >= since_ms);
    errors.increases.sort_by_key(|(at_ms, _)| *at_ms);

    let pairs = errors.increases.iter().zip(errors.increases.iter().skip(1));
    let pause_ms = pairs.map(|(one, next)| next.0 - one.0).max().unwrap_or(0);

    // Between two runs of a failing task, a worker looks healthy.
    let worker_ms = if part.is_empty() { LATEST_MS } else { QUIET_MS.0 };
    let name = quoted(service);
    let signs = [
        (format!(r#"{REQUESTS}{{{SERVICE}={name}, code_class=~"2xx|3xx"}}"#), LATEST_MS),
        (format!(r#"{REQUESTS}{{{CALLER}={name}, code_class=~"2xx|3xx"}}"#), worker_ms),
        (format!("{LOG_LINES}{{{SERVICE}={name}}}"), worker_ms),
    ];
    signs.into_iter().any(|(counter, least_ms)| {
        let quiet_ms = (RECOVERED_FACTOR as u64 * pause_ms).clamp(least_ms, QUIET_MS.1);
        let count = errors.sum(&(now_ms.saturating_sub(quiet_ms) + 1..u64::MAX));

        ratio(count, quiet_ms as f64 / 1e3) <= RECOVERED_FACTOR * usual.unwrap_or(0.0)
            && !reader.query(&format!("increase({counter}[{quiet_ms}ms]) > 0")).is_empty()
    })
}

fn runs(reader: &Reader<'_>, service: &str) -> bool {
    let task = format!("last_over_time({THREADS}{{{SERVICE}={}}}[{WINDOW}])", quoted(service));

    // The scrape job of a program that runs elsewhere may lack the name of its application.
    let starts = service.match_indices('-').map(|(index, _)| index + 1).chain([0]);
    let targets = starts.map(|start| format!("up{{job={}}} == 1", quoted(&service[start..])));
    !reader.query(&Vec::from_iter(targets.chain([task])).join(" or ")).is_empty()
}

/// Measures a criterion.
pub(crate) fn judge(reader: &Reader<'_>, criterion: &Criterion, digests: &Digests) -> Recovery {
    let Criterion { service, aspect, part, .. } = criterion;
    match aspect {
        Aspect::Failures | Aspect::Refusals | Aspect::Latency => {
            let timeline = timelines::read(reader, service).remove(part).unwrap_or_default();
            judge_requests(criterion, &timeline, reader.now_ms)
        }
        Aspect::Content => lost_pages::judge(digests.pages.get(&(service.clone(), part.clone()))),
        Aspect::Work if works(reader, criterion) => Recovery::Observed,
        Aspect::Uptime if runs(reader, service) => Recovery::Observed,
        Aspect::Work | Aspect::Uptime => Recovery::Unknown,
    }
}

/// Returns the `stored` criteria, and one for each harm that they do not cover.
pub(crate) fn complete<'a>(
    stored: Vec<(Criterion, Recovery)>,
    harms: impl Iterator<Item = &'a Harm>,
    idle: &BTreeMap<String, String>,
) -> Vec<(Criterion, Recovery)> {
    // A worker that has almost stopped still does a little.
    let doubt = |(criterion, recovery): (Criterion, Recovery)| {
        let is_idle = criterion.aspect == Aspect::Work && idle.contains_key(&criterion.service);
        (criterion, if is_idle { Recovery::Unknown } else { recovery })
    };
    let mut all = Vec::from_iter(stored.into_iter().map(doubt));

    for new in harms.map(Harm::criterion) {
        // One page stands for a fault. Another that fails after its recovery has a fault of its own.
        let covers = |(known, recovery): &(Criterion, Recovery)| {
            let is_next_page = new.aspect.is_about_requests()
                && *recovery == Recovery::Observed
                && ![&known.part[..], ""].contains(&&new.part[..]);
            known.service == new.service && known.aspect == new.aspect && !is_next_page
        };
        if !all.iter().any(covers) {
            all.push((new, Recovery::Failing));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use Recovery::{Failing, Observed, Unknown};
    use synod_promql::{Labels, Matcher, NAME, Sample, Series, SeriesSource, all_match};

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

    /// Stores a criterion on the cart, and judges it at the end of the `minutes`, as a new process would.
    fn after(aspect: Aspect, minutes: &str) -> Recovery {
        let shop = Shop(format!(".....{minutes}"));
        let criterion = Criterion { usual: Some(0.0), ..rough(aspect, "GET /cart") };
        let record = serde_json::json!({ "criteria": { "job/web": { "one": criterion } } });
        let stored = decode(record.to_string().as_bytes());

        let reader = Reader::new(&shop, shop.0.len() as u64 * MINUTE_MS);
        let found = judge(&reader, &stored[0], &Digests::default());
        assert_eq!(reader.take_problem(), None);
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
    fn page_that_fails_after_the_first_has_recovered_gets_a_criterion() {
        let added = |page: &str, first_state| {
            let harm = Harm::new(crate::detect::HarmKind::Failures, "web", 0, String::new());
            let harm = Harm { part: page.into(), ..harm };
            let stored = vec![(rough(Aspect::Failures, "GET /order"), first_state)];
            complete(stored, [&harm].into_iter(), &BTreeMap::new()).len() - 1
        };

        assert_eq!([added("GET /cart", Observed), added("GET /cart", Failing)], [1, 0]);
        assert_eq!([added("GET /order", Observed), added("", Observed)], [0, 0]);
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
        let recovery_s = |usual, fails: fn(i64) -> bool| {
            let criterion = Criterion { since_ms: 1_200_000, usual, ..rough(Aspect::Work, "e") };
            let mut seconds = (1_240..2_000_u64).step_by(10);
            seconds.find(|s| works(&Reader::new(&Worker(fails), s * 1_000), &criterion))
        };
        assert_eq!(recovery_s(None, |s| (1_200..=1_240).contains(&s)), Some(1_390));
        assert_eq!(recovery_s(None, |s| s >= 1_200 && s % 120 < 5), None);

        let routine = |s| (1_200..=1_400).contains(&s) || s % 60 < 5;
        assert!(recovery_s(Some(1.0 / 60.0), routine) > Some(1_400));
    }

    #[test]
    fn page_that_always_fails_at_times_recovers_at_that_share() {
        let criterion = Criterion { usual: Some(0.3), ..rough(Aspect::Failures, "") };
        let found = [30.0, 90.0].map(|failed| {
            let tally = Counts { requests: 100.0, failed, ..Counts::default() };
            judge_requests(&criterion, &Timeline::from([(900_000, tally)]), 900_000)
        });
        assert_eq!(found, [Observed, Unknown]);
    }

    #[test]
    fn long_harm_does_not_become_usual() {
        assert_eq!(after(Aspect::Failures, &"x".repeat(600)), Failing);
        assert_eq!(after(Aspect::Latency, &"s".repeat(600)), Failing);
    }
}
