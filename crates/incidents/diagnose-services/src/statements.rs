//! The statements that containers send to databases: a service's slowest and most frequent ones,
//! and those that have changed with an incident.

use crate::calm::{GAP_MS_MAX, HISTORY_MS, LEAD_MS, SURGE_FACTOR, USUAL_MS};
use crate::service_signals::{CALLER, SERVICE};
use std::collections::{BTreeMap, BTreeSet};
pub use synod_api_records::usage::{StatementUsage, Statements};
use synod_diagnose::{Evidence, EvidenceKind, ONSET_ERROR_MS, ServiceVerdict};
use synod_diagnose_ranker::surprise;
use synod_metrics::requests::REQUESTS;
use synod_promql::{Matcher, NAME, Sample, Series, SeriesSource};

/// The counters of each shape's calls, of their total latency, and of their errors.
pub const STATEMENT_CALLS: &str = "synod_service_statements_total";
pub const STATEMENT_SECONDS: &str = "synod_service_statement_seconds_total";
pub const STATEMENT_ERRORS: &str = "synod_service_statement_errors_total";
const REQUEST_SECONDS: &str = "synod_service_request_seconds_sum";

/// The window of a service's lists, ms, and their length.
const WINDOW_MS: i64 = 300_000;
const LISTED_MAX: usize = 5;
/// The latest part of an incident that is compared with the time before it, ms.
const CURRENT_MS: i64 = 60_000;
/// A value has changed only if it has also grown by these amounts.
const SLOWER_SECS_MIN: f64 = 0.01;
const MORE_PER_REQUEST_MIN: f64 = 1.0;
const MORE_PER_SECOND_MIN: f64 = 10.0;
const FAILURES_MIN: f64 = 3.0;
/// A new statement that is not frequent is quoted if it takes this long.
const NEW_SLOW_SECS: f64 = 0.05;
/// A statement explains nothing if its additional time is below this share both of its caller's requests
/// and of one worker.
const NEGLIGIBLE_SHARE: f64 = 0.05;
const QUOTES_MAX: usize = 3;

/// A period without its start, in Unix milliseconds.
type Period = (i64, i64);
/// A caller, a database and a shape.
type Key = [String; 3];

/// The increases of a shape's counters in one period.
#[derive(Clone, Default)]
struct Totals {
    calls: f64,
    seconds: f64,
    errors: BTreeMap<String, f64>,
    /// The time of its first sample, in any period.
    first_ms: Option<i64>,
}

impl Totals {
    fn mean_seconds(&self) -> Option<f64> {
        (self.calls > 0.0 && self.seconds > 0.0).then(|| self.seconds / self.calls)
    }
}

/// Returns a counter's increase. The samples must begin [`GAP_MS_MAX`] before the period.
fn increase(samples: &[Sample], (from_ms, to_ms): Period) -> f64 {
    let mut previous = None::<&Sample>;
    let mut sum = 0.0;
    for sample in samples.iter().filter(|s| s.value.is_finite() && s.timestamp_ms <= to_ms) {
        let before = previous.replace(sample).filter(|before| {
            before.value <= sample.value && sample.timestamp_ms - before.timestamp_ms <= GAP_MS_MAX
        });
        if sample.timestamp_ms > from_ms {
            sum += sample.value - before.map_or(0.0, |before| before.value);
        }
    }
    sum
}

/// Reads the series with one label's value, for the increases in several periods.
struct Periods<'a, const N: usize> {
    source: &'a dyn SeriesSource,
    periods: [Period; N],
}

impl<const N: usize> Periods<'_, N> {
    fn select(&self, name: &str, label: &str, value: &str) -> Result<Vec<Series>, String> {
        let from_ms = self.periods.iter().map(|period| period.0).min().unwrap_or(0);
        let to_ms = self.periods.iter().map(|period| period.1).max().unwrap_or(0);
        let matchers = [Matcher::new(NAME, "=", name)?, Matcher::new(label, "=", value)?];
        self.source.select(&matchers, from_ms - GAP_MS_MAX, to_ms)
    }

    fn statements(&self, label: &str, value: &str) -> Result<BTreeMap<Key, [Totals; N]>, String> {
        let mut all = BTreeMap::<Key, [Totals; N]>::new();
        for name in [STATEMENT_CALLS, STATEMENT_SECONDS, STATEMENT_ERRORS] {
            for Series { labels, samples, .. } in self.select(name, label, value)? {
                let key = [CALLER, SERVICE, "statement"].map(|label| labels.get(label).to_owned());
                let row = all.entry(key).or_insert_with(|| self.periods.map(|_| Totals::default()));
                for (totals, period) in row.iter_mut().zip(self.periods) {
                    let first_ms = samples.first().map(|sample| sample.timestamp_ms);
                    totals.first_ms = totals.first_ms.into_iter().chain(first_ms).min();

                    let added = increase(&samples, period);
                    match name {
                        _ if added == 0.0 => {}
                        STATEMENT_CALLS => totals.calls += added,
                        STATEMENT_SECONDS => totals.seconds += added,
                        _ => *totals.errors.entry(labels.get("code").into()).or_default() += added,
                    }
                }
            }
        }
        Ok(all)
    }

    /// Returns the increases of one of a service's counters.
    fn total(&self, name: &str, service: &str) -> Result<[f64; N], String> {
        let series = self.select(name, SERVICE, service)?;
        let sum = |period| series.iter().map(|one| increase(&one.samples, period)).sum::<f64>();
        Ok(self.periods.map(sum))
    }

    /// Returns the requests that each caller of these statements has served.
    fn served<'k>(
        &self,
        keys: impl Iterator<Item = &'k Key>,
    ) -> Result<BTreeMap<String, [f64; N]>, String> {
        let served = |caller: &String| Ok((caller.clone(), self.total(REQUESTS, caller)?));
        BTreeSet::from_iter(keys.map(|[caller, ..]| caller)).into_iter().map(served).collect()
    }
}

/// Returns the statements of a service, or `None` if it has none.
pub(crate) fn report(
    source: &dyn SeriesSource,
    service: &str,
    at_ms: i64,
) -> Result<Option<Statements>, String> {
    let reader = Periods { source, periods: [(at_ms - WINDOW_MS, at_ms)] };
    let mut all = reader.statements(SERVICE, service)?;
    all.extend(reader.statements(CALLER, service)?);
    all.retain(|_, [totals]| totals.calls > 0.0);
    let served = reader.served(all.keys())?;
    let usage = |([caller, service, statement], [totals]): (Key, [Totals; 1])| StatementUsage {
        calls: totals.calls as u64,
        calls_per_request: Some(totals.calls / served[&caller][0]).filter(|n| n.is_finite()),
        mean_seconds: totals.mean_seconds(),
        errors: totals.errors.into_iter().map(|(code, count)| (code, count as u64)).collect(),
        caller,
        service,
        statement,
    };
    let rows: Vec<StatementUsage> = all.into_iter().map(usage).collect();
    let top = |score: fn(&StatementUsage) -> f64| {
        let mut best: Vec<&StatementUsage> = rows.iter().filter(|row| score(row) > 0.0).collect();
        best.sort_by(|a, b| score(b).total_cmp(&score(a)));
        best.into_iter().take(LISTED_MAX).cloned().collect()
    };
    Ok((!rows.is_empty()).then(|| Statements {
        window_seconds: WINDOW_MS as f64 / 1e3,
        slowest: top(|row| row.mean_seconds.unwrap_or(0.0)),
        most_frequent: top(|row| row.calls as f64),
        failing: top(|row| row.errors.values().sum::<u64>() as f64),
    }))
}

fn format_number(value: f64) -> String {
    if value < 9.95 { format!("{value:.1}") } else { format!("{value:.0}") }
}

fn format_time(seconds: f64) -> String {
    if seconds < 1.0 { format_number(seconds * 1e3) + " ms" } else { format_number(seconds) + " s" }
}

/// One shape before and during an incident.
struct Comparison<'a> {
    key: &'a Key,
    history: &'a Totals,
    usual: &'a Totals,
    current: &'a Totals,
    /// The caller's requests, and the seconds for which it has sent statements: usual and current.
    requests: [f64; 2],
    seconds: [f64; 2],
}

impl Comparison<'_> {
    /// Returns a fact about the shape, of which something has grown by `factor`.
    fn fact(&self, change: &str, factor: f64, label: &str) -> Evidence {
        let [caller, database, shape] = self.key;
        Evidence::new(EvidenceKind::Behaviour, caller, format!("a statement of {caller} ("))
            .with_quote(shape, format!(") {change}"))
            .pointing_to(database)
            .with_surprise(surprise(factor))
            .with_label(label)
    }

    /// Returns whether the shape is new, and slow enough to hold up others.
    fn may_block(&self) -> bool {
        // Without earlier statements of the caller, every statement would be new.
        self.history.calls == 0.0
            && self.seconds[0] > 0.0
            && self.current.mean_seconds().is_some_and(|mean| mean >= NEW_SLOW_SECS)
    }

    /// Describes the error code that has surged most, and returns its count.
    fn failure(&self) -> Option<(f64, Evidence)> {
        let expected = |code: &String| {
            let count = self.usual.errors.get(code).copied().unwrap_or(0.0);
            count / self.usual.calls.max(1.0) * self.current.calls
        };
        let has_surged = |(code, count): &(&String, &f64)| {
            **count >= FAILURES_MIN && **count > SURGE_FACTOR * expected(code)
        };
        let surged = self.current.errors.iter().filter(has_surged);
        let (code, count) = surged.max_by(|a, b| a.1.total_cmp(b.1))?;
        let new = if self.history.errors.contains_key(code) { "" } else { ", new" };
        let meaning = crate::error_codes::meaning(code);
        let reason = meaning.map_or(String::new(), |text| format!(", because {text}"));
        let change = format!("fails in {} with {code} ({count} times{new}){reason}", self.key[1]);

        // A logged error has the server's message, which says more than its code does.
        let mut fact = self.fact(&change, count / expected(code), "a failing statement");
        fact.surprise = fact.surprise.min(Evidence::NEW - 0.1);
        Some((*count, fact))
    }

    /// Describes a shape that is sent more often. A caller that sends it more often while it finishes far
    /// fewer requests is in a loop.
    fn describe_frequent(&self, change: &str, factor: f64) -> Evidence {
        let [caller, database, _] = self.key;
        let [usual_served, served] = [0, 1].map(|index| self.requests[index] / self.seconds[index]);
        let [usual_sent, sent] =
            [self.usual.calls / self.seconds[0], self.current.calls / self.seconds[1]];
        if served >= usual_served / 2.0 || sent < SURGE_FACTOR * usual_sent {
            return self.fact(change, factor, "a frequent statement");
        }

        let change = format!(
            "{change}: {caller} repeats it instead of answering, as when it waits for a lock that nobody releases"
        );
        let remedy = format!(
            "find the key or row for which {caller} waits in {database}, and delete it if its holder is gone"
        );
        self.fact(&change, factor, "a retry loop").with_remedy(remedy)
    }

    /// Describes how the shape has become more expensive, and returns the seconds that this costs.
    fn slowdown(&self) -> Option<(f64, Evidence)> {
        let Comparison { key: [_, database, _], usual, current, .. } = *self;
        let (unit, [usual_base, base], more_min) = match self.requests.iter().all(|n| *n > 0.0) {
            true => ("request", self.requests, MORE_PER_REQUEST_MIN),
            false => ("second", self.seconds, MORE_PER_SECOND_MIN),
        };
        let mean = current.mean_seconds().filter(|_| self.seconds[0] > 0.0)?;
        let rate = current.calls / base;
        let usual_rate = usual.calls / usual_base;
        let is_frequent = rate >= SURGE_FACTOR * usual_rate && rate - usual_rate >= more_min;
        let time = format_time(mean);
        let times = format!("{} times per {unit}", format_number(rate));
        if self.history.calls == 0.0 {
            let text = match is_frequent {
                true => format!("is new: it is sent to {database} {times}, and takes {time}"),
                false => format!("is new, and takes {time} in {database}"),
            };
            let factor = if self.may_block() { f64::INFINITY } else { rate / more_min };
            let fact = self.fact(&text, factor, "a new statement");
            let fact = Evidence { since_ms: current.first_ms.map(|ms| ms as u64), ..fact };
            return (is_frequent || self.may_block()).then_some((current.seconds, fact));
        }
        let usual_mean = usual.mean_seconds().or(self.history.mean_seconds())?;
        let fact = if mean >= SURGE_FACTOR * usual_mean && mean - usual_mean >= SLOWER_SECS_MIN {
            let text = format!("takes {time} in {database}, usually {}", format_time(usual_mean));
            self.fact(&text, mean / usual_mean, "a slow statement")
        } else if is_frequent {
            let text =
                format!("is sent to {database} {times}, usually {}", format_number(usual_rate));
            self.describe_frequent(&text, rate / usual_rate)
        } else {
            return None;
        };
        Some((current.seconds - usual_rate * base * usual_mean, fact))
    }
}

/// Adds the statements that have changed to a verdict's evidence: those that its origin receives,
/// and those that its services send. Of equally unusual ones, errors come first, and then what costs the
/// most time.
pub(crate) fn quote(
    source: &dyn SeriesSource,
    verdict: &mut ServiceVerdict,
    now_ms: i64,
) -> Result<(), String> {
    let since_ms = verdict.since_ms as i64;
    let onset_ms = (since_ms - LEAD_MS).max(now_ms - HISTORY_MS);
    let current = ((since_ms - ONSET_ERROR_MS as i64).max(now_ms - CURRENT_MS), now_ms);
    let periods = [(onset_ms - HISTORY_MS, onset_ms), (onset_ms - USUAL_MS, onset_ms), current];
    let reader = Periods { source, periods };
    let mut all = reader.statements(SERVICE, &verdict.origin)?;
    for caller in BTreeSet::from_iter(verdict.affected.iter().chain([&verdict.origin])) {
        all.extend(reader.statements(CALLER, caller)?);
    }
    let served = Periods { source, periods: [periods[1], current] }.served(all.keys())?;
    let mut usual_seconds = BTreeMap::new();
    for caller in served.keys() {
        let series = Periods { source, periods: [periods[1]] };
        let series = series.select(STATEMENT_CALLS, CALLER, caller)?;
        let first_ms =
            series.iter().filter_map(|one| Some(one.samples.first()?.timestamp_ms)).min();
        let covered_ms = first_ms.map_or(0, |first_ms| (onset_ms - first_ms).min(USUAL_MS));
        usual_seconds.insert(caller, covered_ms as f64 / 1e3);
    }

    let comparisons = all.iter().map(|(key @ [caller, ..], [history, usual, now])| {
        let seconds = [usual_seconds[caller], (current.1 - current.0) as f64 / 1e3];
        Comparison { key, history, usual, current: now, requests: served[caller], seconds }
    });
    let comparisons = Vec::from_iter(comparisons);

    // Known statements that have become slow behind a new one are its victims, however much time they take.
    let came_first = |comparison: &&Comparison<'_>| {
        let latest_ms = since_ms + ONSET_ERROR_MS as i64;
        comparison.may_block() && comparison.current.first_ms.is_some_and(|ms| ms <= latest_ms)
    };
    let blocked = BTreeSet::from_iter(comparisons.iter().filter(came_first).map(|new| &new.key[1]));

    // Requests that queue take far longer than the statement for which their workers wait.
    let mut negligible_seconds = BTreeMap::new();
    for caller in served.keys() {
        let [seconds] = Periods { source, periods: [current] }.total(REQUEST_SECONDS, caller)?;
        let worker_seconds = (current.1 - current.0) as f64 / 1e3;
        negligible_seconds.insert(caller, NEGLIGIBLE_SHARE * seconds.min(worker_seconds));
    }

    let mut failures = Vec::new();
    let mut slowdowns = Vec::new();
    for comparison in &comparisons {
        if let Some(failure) = comparison.failure() {
            failures.push(failure);
        } else if let Some((cost, mut fact)) = comparison.slowdown() {
            let [caller, database, _] = comparison.key;
            let is_aside = blocked.contains(database) || cost < negligible_seconds[caller];
            if comparison.history.calls > 0.0 && is_aside {
                fact.kind = EvidenceKind::Context;
                fact.label.clear();
            }
            slowdowns.push((cost, fact));
        }
    }
    for list in [&mut failures, &mut slowdowns] {
        list.sort_by(|(a, _), (b, _)| b.total_cmp(a));
    }

    let mut facts = Vec::from_iter(failures.into_iter().chain(slowdowns).map(|(_, fact)| fact));
    Evidence::rank(&mut facts, Some(&verdict.origin), verdict.since_ms);
    verdict.add(facts.into_iter().take(QUOTES_MAX));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_promql::{Labels, all_match};

    const SINCE_MS: i64 = 10_000_000;
    const NOW_MS: i64 = SINCE_MS + 40_000;

    /// Counters with their increase per second before and during the incident. A release resets
    /// them when it begins.
    #[derive(Default)]
    struct Counters(Vec<(Labels, [f64; 2])>);

    impl SeriesSource for Counters {
        fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
            let series = |(labels, [before, during]): &(Labels, [f64; 2])| {
                let samples = (0..=to).step_by(5_000).map(|timestamp_ms| {
                    let value = match (timestamp_ms - (SINCE_MS - 20_000)) / 1_000 {
                        ..=0 => before * timestamp_ms as f64 / 1e3,
                        seconds => during * seconds as f64,
                    };
                    Sample { timestamp_ms, value }
                });
                let samples = samples.filter(|s| s.timestamp_ms >= from && s.value > 0.0);
                Series::new(labels.clone(), samples.collect())
            };
            Ok(self.0.iter().filter(|one| all_match(matchers, &one.0)).map(series).collect())
        }
    }

    impl Counters {
        fn add(&mut self, name: &str, caller: &str, shape: &str, rates: [f64; 2]) {
            let labels = [(NAME, name), (CALLER, caller), (SERVICE, "db"), ("statement", shape)];
            let code = (name == STATEMENT_ERRORS).then_some(("code", "25006"));
            self.0.push((Labels::new(labels.into_iter().chain(code)), rates));
        }

        fn with(mut self, caller: &str, shape: &str, rates: [f64; 2], ms: [f64; 2]) -> Counters {
            self.add(STATEMENT_CALLS, caller, shape, rates);
            self.add(STATEMENT_SECONDS, caller, shape, [0, 1].map(|i| rates[i] * ms[i] / 1e3));
            self
        }

        /// A service whose traffic grows fourfold, and whose statements keep up with it.
        fn busy() -> Counters {
            Counters(vec![(Labels::new([(NAME, REQUESTS), (SERVICE, "web")]), [10.0, 40.0])])
                .with("web", "SELECT steady", [20.0, 80.0], [1.0, 2.0])
                .with("web", "BRPOP", [1.0, 1.0], [0.0, 0.0])
        }

        fn evidence(&self, origin: &str) -> Vec<String> {
            let origin = origin.into();
            let affected = vec!["web".into()];
            let since_ms = SINCE_MS as u64;
            let mut verdict = ServiceVerdict { origin, affected, since_ms, ..Default::default() };
            quote(self, &mut verdict, NOW_MS).unwrap();
            verdict.sentences().evidence
        }
    }

    #[test]
    fn verdict_quotes_what_is_new_slower_or_more_frequent_and_nothing_routine() {
        let counters = Counters::busy()
            .with("web", "SELECT item", [10.0, 1_600.0], [0.5, 0.5])
            .with("web", "SELECT scan", [1.0, 4.0], [2.0, 300.0])
            .with("web", "SELECT added", [0.0, 200.0], [0.0, 1.0])
            .with("web", "SELECT harmless", [0.0, 4.0], [0.0, 1.0]);
        let expected = [
            "a statement of web (SELECT scan) takes 300 ms in db, usually 2.0 ms",
            "a statement of web (SELECT item) is sent to db 40 times per request, usually 1.0",
            "a statement of web (SELECT added) is new: it is sent to db 5.0 times per request, and takes 1.0 ms",
        ];
        assert_eq!(counters.evidence("web"), expected);
        assert_eq!(Counters::busy().evidence("db"), [""; 0]);
    }

    #[test]
    fn new_command_that_blocks_a_database_comes_before_its_victims() {
        let mut counters = Counters::busy().with("web", "KEYS ?", [0.0, 0.2], [0.0, 2_000.0]);
        for victim in ["GET ?", "HGET ? ?", "LPUSH ? ?", "SET ? ?"] {
            counters = counters.with("web", victim, [20.0, 20.0], [0.1, 900.0]);
        }

        let evidence = counters.evidence("db");
        assert_eq!(evidence[0], "a statement of web (KEYS ?) is new, and takes 2.0 s in db");
        assert_eq!(evidence.len(), QUOTES_MAX);
    }

    #[test]
    fn statement_that_takes_a_trifle_of_the_time_is_no_cause() {
        let kind = |statement_ms| {
            let mut counters =
                Counters::busy().with("web", "SELECT stars", [0.3, 0.3], [4.0, statement_ms]);
            let request_seconds = Labels::new([(NAME, REQUEST_SECONDS), (SERVICE, "web")]);
            counters.0.push((request_seconds, [0.2, 25.0]));

            let mut verdict = ServiceVerdict {
                origin: "web".into(),
                since_ms: SINCE_MS as u64,
                ..ServiceVerdict::default()
            };
            quote(&counters, &mut verdict, NOW_MS).unwrap();
            verdict.facts[0].kind
        };

        assert_eq!(kind(34.0), EvidenceKind::Context);
        assert_eq!(kind(2_000.0), EvidenceKind::Behaviour);
    }

    #[test]
    fn errors_come_first_and_other_callers_count_only_if_the_database_is_the_origin() {
        let mut counters = Counters::busy()
            .with("web", "INSERT", [1.0, 4.0], [1.0, 1.0])
            .with("mailer", "SELECT poll", [1.0, 90.0], [9.0, 9.0])
            .with("newcomer", "SELECT first", [0.0, 90.0], [0.0, 99.0]);
        counters.add(STATEMENT_ERRORS, "web", "INSERT", [0.0, 4.0]);
        counters.add(STATEMENT_ERRORS, "web", "SELECT steady", [2.0, 8.0]);
        let expected = [
            "a statement of web (INSERT) fails in db with 25006 (240 times, new), because the database or the table is read-only",
            "a statement of mailer (SELECT poll) is sent to db 90 times per second, usually 1.0",
        ];
        assert_eq!(counters.evidence("db"), expected);
        assert_eq!(counters.evidence("web"), expected[..1]);
    }

    #[test]
    fn caller_and_database_list_the_same_statements() {
        let counters = Counters::busy().with("web", "SELECT scan", [1.0; 2], [50.0; 2]);
        for service in ["web", "db"] {
            let found = report(&counters, service, SINCE_MS / 2).unwrap().unwrap();
            let slowest: Vec<_> = found.slowest.iter().map(|row| &*row.statement).collect();
            assert_eq!(slowest, ["SELECT scan", "SELECT steady"]);
            let first = &found.most_frequent[0];
            assert_eq!((first.calls, first.calls_per_request), (6_000, Some(2.0)));
        }
        assert!(report(&counters, "other", NOW_MS).unwrap().is_none());
    }
}
