//! Finds the failures that are rare only because requests are, such as every order of a quiet night.
//!
//! **Invariant**: a series counts no failure from before its start, nor from an episode that has ended.

use crate::bursts::{Event, read_events};
use crate::ranking::Reader;
use crate::service_signals::{LOGGED_ERRORS, REQUESTS, SERVICE};
use synod_promql::{NAME, SeriesSource};

/// Failures that are closer than this belong to one occasion, ms.
const OCCASION_MS: i64 = 30_000;
/// An occasion with more failures is an interruption, which other rules judge.
const OCCASION_FAILURES_MAX: f64 = 3.0;
/// An occasion that lasts this long is more than one visitor's retries, ms.
const OUTAGE_MS_MIN: i64 = 60_000;
/// The occasions that make an incident, and the longest pause between two, ms.
const OCCASIONS_MIN: usize = 3;
const PAUSE_MS_MAX: i64 = 600_000;
/// The failures have stopped after this multiple of their longest pause, in time or in successes.
pub(crate) const QUIET_FACTOR: i64 = 3;
const QUIET_MS_MAX: i64 = QUIET_FACTOR * PAUSE_MS_MAX;
/// The least share of the recent requests that fails: for an incident to begin, and to go on.
const SHARE_MIN: (f64, f64) = (0.05, 0.01);
/// A scanner also finds pages that crash. It gets this many 4xx responses within `SCAN_MS` of them.
const SCAN_REFUSALS_MIN: f64 = 10.0;
const SCAN_MS: i64 = 10_000;

struct Occasion {
    first_ms: i64,
    last_ms: i64,
    is_small: bool,
}

/// Returns the services that are worth examining.
pub(crate) fn candidates(reader: &mut Reader<'_>) -> Vec<String> {
    let failures = format!(r#"{REQUESTS}{{code_class="5xx", protocol="", task!=""}}"#);
    let window_s = QUIET_MS_MAX / 1_000;
    let rows = reader.query(&format!("sum by ({SERVICE}) (increase({failures}[{window_s}s])) > 0"));
    rows.iter().map(|(labels, _)| labels.get(SERVICE).to_owned()).collect()
}

fn count(events: &[Event], from_ms: i64, to_ms: i64) -> f64 {
    let later = &events[events.partition_point(|event| event.0 < from_ms)..];
    later.iter().take_while(|event| event.0 <= to_ms).map(|event| event.1).sum()
}

/// Returns the failures since the last episode that successes have ended.
fn latest_episode<'a>(failures: &'a [Event], successes: &[Event], now_ms: i64) -> &'a [Event] {
    // Fewer successes say nothing about the least share that is an incident.
    let successes_min = 1.0 / SHARE_MIN.0;

    let mut start = 0;
    let mut end = 0;
    let mut occasions = 0;
    let mut longest_run: f64 = 0.0;
    for occasion in failures.chunk_by(|a, b| b.0 - a.0 < OCCASION_MS) {
        end += occasion.len();
        occasions += 1;

        let next_ms = failures.get(end).map_or(now_ms, |next| next.0 - 1);
        let run = count(successes, failures[end - 1].0 + 1, next_ms);
        let is_episode =
            occasions >= OCCASIONS_MIN || count(occasion, 0, now_ms) > OCCASION_FAILURES_MAX;
        if is_episode && run >= successes_min.max(QUIET_FACTOR as f64 * longest_run) {
            start = end;
            occasions = 0;
            longest_run = 0.0;
        } else {
            longest_run = longest_run.max(run);
        }
    }
    &failures[start..]
}

/// Returns the start of a series of small occasions that is going on. One that `is_known`
/// need not be new.
fn series(failures: &[Event], is_known: bool, now_ms: i64) -> Option<i64> {
    let occasions = failures.chunk_by(|a, b| b.0 - a.0 < OCCASION_MS).map(|all| Occasion {
        first_ms: all[0].0,
        last_ms: all[all.len() - 1].0,
        is_small: count(all, 0, now_ms) <= OCCASION_FAILURES_MAX,
    });
    let occasions = Vec::from_iter(occasions);
    let is_linked = |a: &Occasion, b: &Occasion| match is_known {
        true => b.last_ms - a.last_ms <= QUIET_MS_MAX,
        false => b.last_ms - a.last_ms <= PAUSE_MS_MAX && a.is_small && b.is_small,
    };
    let linked = occasions.chunk_by(is_linked).next_back()?;
    let earlier = &occasions[..occasions.len() - linked.len()];
    let latest = linked.last()?;
    let recurs = |all: &[Occasion]| all.iter().filter(|one| one.is_small).count() >= OCCASIONS_MIN;
    let longest_ms = linked.windows(2).map(|pair| pair[1].first_ms - pair[0].last_ms).max()?;
    // The start of an outage looks like a small occasion. If the series needs it as one, then its
    // failures are not rare, and a short pause shows their end.
    let is_outage = !recurs(linked) && latest.last_ms - latest.first_ms >= OUTAGE_MS_MIN;
    let pause_ms = if is_outage { OCCASION_MS } else { longest_ms };
    let is_new = recurs(linked) && !recurs(earlier);
    ((is_known || is_new) && now_ms - latest.last_ms <= QUIET_FACTOR * pause_ms)
        .then_some(linked[0].last_ms)
}

/// Returns the start and the description of a service's sparse failures, except for those that come
/// with one of its `muted` errors. `known_ms` is the start that the last round has found.
pub(crate) fn read(
    source: &dyn SeriesSource,
    (service, muted): (&str, &[&str]),
    known_ms: Option<u64>,
    period @ (_, now_ms): (i64, i64),
) -> Result<Option<(i64, String)>, String> {
    // A request that has reached no instance belongs to an outage.
    let read = |classes| {
        let matchers = [
            (NAME, "=", REQUESTS),
            (SERVICE, "=", service),
            ("protocol", "=", ""),
            ("task", "!=", ""),
            ("code_class", "=~", classes),
        ];
        read_events(source, &matchers, period)
    };
    let mut failures = read("5xx")?;
    let refusals = read("4xx")?;
    failures.retain(|(ms, _)| count(&refusals, ms - SCAN_MS, ms + SCAN_MS) < SCAN_REFUSALS_MIN);
    for id in muted {
        let matchers = [(NAME, "=", LOGGED_ERRORS), (SERVICE, "=", service), ("error", "=", *id)];
        let errors = read_events(source, &matchers, period)?;
        failures.retain(|(ms, _)| count(&errors, ms - SCAN_MS, ms + SCAN_MS) == 0.0);
    }
    failures.retain(|(ms, _)| known_ms.is_none_or(|known_ms| *ms >= known_ms as i64));

    let is_known = known_ms.is_some();
    let successes = read("2xx|3xx")?;
    let failures = latest_episode(&failures, &successes, now_ms);
    let Some(since_ms) = series(failures, is_known, now_ms) else { return Ok(None) };

    let from_ms = since_ms.max(now_ms - QUIET_MS_MAX);
    let failed = count(failures, from_ms, now_ms);
    let all = failed + count(&successes, from_ms, now_ms);
    let minutes = (now_ms - from_ms + 59_999) / 60_000;
    let text = format!("{failed} of {all} requests to {service} got a 5xx status in {minutes} min");
    let share = if is_known { SHARE_MIN.1 } else { SHARE_MIN.0 };
    Ok((failed >= share * all).then_some((since_ms, text)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_promql::{Labels, Matcher, Sample, Series, all_match};

    /// The seconds at which requests fail, and the successes of each second.
    struct Site(Vec<i64>, fn(i64) -> f64);

    impl SeriesSource for Site {
        fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
            let counter = |class: &str, increase: &dyn Fn(i64) -> f64| {
                let mut value = 0.0;
                let mut samples = Vec::new();
                for second in 0..=to / 1_000 {
                    value += increase(second);
                    let timestamp_ms = second * 1_000;
                    if timestamp_ms >= from && second % 5 == 0 {
                        samples.push(Sample { timestamp_ms, value: value.floor() });
                    }
                }

                let labels =
                    [(NAME, REQUESTS), (SERVICE, "web"), ("task", "0"), ("code_class", class)];
                Series::new(Labels::new(labels), samples)
            };

            let failures = counter("5xx", &|second| f64::from(self.0.contains(&second)));
            let all = [failures, counter("2xx", &self.1)];
            Ok(all.into_iter().filter(|series| all_match(matchers, &series.labels)).collect())
        }
    }

    /// Runs a round every 10 s. Returns each incident's first and last second, and its last description.
    fn incidents(site: &Site) -> Vec<(i64, i64, String)> {
        let mut found: Vec<(i64, i64, String)> = Vec::new();
        let mut known_ms = None;
        for now_s in (10..3_000).step_by(10) {
            let harm = read(site, ("web", &[]), known_ms, (0, now_s * 1_000)).unwrap();
            let Some((since_ms, text)) = harm else {
                known_ms = None;
                continue;
            };

            if known_ms.is_some() {
                found.pop();
            }
            known_ms = known_ms.or(Some(since_ms as u64));
            found.push((since_ms / 1_000, now_s, text));
        }
        found
    }

    #[test]
    fn successes_end_an_episode_and_the_next_one_borrows_nothing() {
        let outage = (200..260).step_by(2);
        let orders = [700, 1_000, 1_300, 1_800, 1_900, 2_000];
        let site = Site(outage.chain(orders).collect(), |second| match second {
            1_400..1_500 => 2.0,
            _ => 0.0625,
        });

        let expected = [
            (700, 1_420, "3 of 89 requests to web got a 5xx status in 12 min".to_owned()),
            (1_800, 2_300, "3 of 34 requests to web got a 5xx status in 9 min".to_owned()),
        ];
        assert_eq!(incidents(&site), expected);
    }

    fn at(failures: &[(i64, f64)], now_s: i64) -> Option<i64> {
        let past = failures.iter().filter(|event| event.0 <= now_s);
        series(&Vec::from_iter(past.map(|(s, size)| (s * 1_000, *size))), false, now_s * 1_000)
    }

    #[test]
    fn third_failure_counts_until_the_next_ones_are_overdue() {
        let orders = [(1_000, 1.0), (1_070, 1.0), (1_140, 1.0)];
        let found = [1_139, 1_140, 1_350, 1_351].map(|now_s| at(&orders, now_s));
        assert_eq!(found, [None, Some(1_000_000), Some(1_000_000), None]);
    }

    #[test]
    fn interruptions_and_routine_failures_do_not_count() {
        assert_eq!(at(&[(1_000, 9.0), (1_070, 1.0), (1_140, 9.0)], 1_150), None);
        let routine = [10, 700, 1_400, 2_100, 2_200, 2_300].map(|s| (s, 1.0));
        assert_eq!(at(&routine, 2_310), None);
    }

    /// Returns the last second at which the failures count, if a round runs every second.
    fn end(rare: &[i64], dense: std::ops::RangeInclusive<i64>) -> Option<i64> {
        let all = rare.iter().copied().chain(dense.step_by(5));
        let all = Vec::from_iter(all.map(|s| (s * 1_000, 1.0)));
        let mut end = None;
        for now_s in 0..3_000 {
            let past = &all[..all.partition_point(|event| event.0 <= now_s * 1_000)];
            end = series(past, end == Some(now_s - 1), now_s * 1_000).map(|_| now_s).or(end);
        }
        end
    }

    #[test]
    fn outage_after_two_interruptions_ends_with_its_failures() {
        assert_eq!(end(&[100, 200], 300..=450), Some(540));
    }

    #[test]
    fn retries_and_outages_do_not_change_the_pause_of_rare_failures() {
        assert_eq!(end(&[100, 200], 300..=325), Some(625));
        assert_eq!(end(&[100, 200, 300], 400..=550), Some(850));
    }
}
