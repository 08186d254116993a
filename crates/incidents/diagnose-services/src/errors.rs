//! Selects the logged errors that a verdict quotes: those that began or surged with the incident.

use crate::calm::{GAP_MS_MAX, HISTORY_MS, LEAD_MS, SURGE_FACTOR, USUAL_MS};
use crate::service_signals::{LOG_LINES, LOGGED_ERRORS, SERVICE};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use synod_diagnose::{Evidence, EvidenceKind, QuotedError, ServiceVerdict};
use synod_diagnose_ranker::surprise;
use synod_jobs::logs::ErrorExample;
use synod_promql::{Matcher, NAME, Sample, SeriesSource};

/// An error that is not new, and has stopped this long before the harm was noticed, belongs to an
/// earlier fault, ms.
const STOPPED_MS: i64 = 20_000;
/// Maximum errors quoted of one service, and in one verdict.
const SERVICE_QUOTES_MAX: usize = 2;
const QUOTES_MAX: usize = 6;
/// A new line that is no warning is quoted if it has appeared this often.
const NEW_LINES_MIN: u64 = 3;

/// Returns whether a message or a template only reports a request's status, which the harm tells.
pub(crate) fn repeats_status(text: &str) -> bool {
    let words = || text.split([' ', '"']);
    // A whole URL belongs to a call that the service has made, whose status can be a cause.
    let has_request = words().zip(words().skip(1)).any(|(method, path)| {
        matches!(method, "GET" | "HEAD" | "POST" | "PUT" | "PATCH" | "DELETE")
            && path.starts_with(['/', '*'])
    });
    let has_status = words().any(|word| matches!(word, "500" | "502" | "503" | "504"))
        || text.contains("Internal Server Error");
    has_request && has_status || text.contains("Internal Server Error: /")
}

/// Returns whether PostgreSQL logs a login that `pg_isready` makes without `-U` or `-d`. An application
/// whose login fails logs an error of its own, which does not begin like this.
pub(crate) fn is_health_check(message: &str) -> bool {
    let text = message.strip_prefix("FATAL:").unwrap_or_default().trim();
    (text.starts_with("role \"") || text.starts_with("database \""))
        && text.ends_with("\" does not exist")
}

/// Returns whether a verdict quotes a logged error that includes this exception.
pub(crate) fn is_logged(verdict: &ServiceVerdict, exception: &str) -> bool {
    verdict.errors.iter().any(|error| error.message.contains(exception))
}

fn is_warning(template: &str) -> bool {
    template.to_lowercase().contains("warn")
        || template.split(' ').any(|word| matches!(word, "W" | "WRN"))
}

/// The occurrences of one group of errors.
#[derive(Default)]
struct Occurrences {
    during: f64,
    /// In the `USUAL_MS` before the incident.
    usual: f64,
    is_known: bool,
    /// The first one since shortly before the incident, and the last one.
    first_ms: Option<i64>,
    last_ms: i64,
}

impl Occurrences {
    fn add(&mut self, samples: &[Sample], onset_ms: i64) {
        let mut previous: Option<&Sample> = None;
        for sample in samples.iter().filter(|sample| sample.value.is_finite()) {
            let is_continued = |before: &&Sample| {
                before.value <= sample.value
                    && sample.timestamp_ms - before.timestamp_ms <= GAP_MS_MAX
            };
            let before = previous.replace(sample).filter(is_continued);
            let increase = sample.value - before.map_or(0.0, |before| before.value);
            if increase > 0.0 {
                self.last_ms = self.last_ms.max(sample.timestamp_ms);
            }
            if sample.timestamp_ms >= onset_ms {
                self.during += increase;
                if increase > 0.0 && self.first_ms.is_none_or(|ms| sample.timestamp_ms < ms) {
                    self.first_ms = Some(sample.timestamp_ms);
                }
            } else if sample.value > 0.0 {
                self.is_known = true;
                if sample.timestamp_ms >= onset_ms - USUAL_MS {
                    self.usual += increase;
                }
            }
        }
    }

    /// Returns how many times more frequent it is than usual.
    fn growth(&self, during_ms: i64) -> f64 {
        self.during / (self.usual * during_ms as f64 / USUAL_MS as f64)
    }

    fn rate(&self, fact: Evidence, during_ms: i64) -> Evidence {
        let since_ms = self.first_ms.map(|ms| ms as u64);
        Evidence { since_ms, ..fact }.with_surprise(surprise(self.growth(during_ms)))
    }
}

/// Returns the errors to quote, each also as a fact, those of the likeliest origin first. Of `bystanders`,
/// which no known call links to the incident, only new errors count.
pub(crate) fn quote(
    source: &dyn SeriesSource,
    examples: &[ErrorExample],
    verdict: &ServiceVerdict,
    bystanders: &BTreeSet<String>,
    now_ms: i64,
) -> Result<Vec<(QuotedError, Evidence)>, String> {
    let onset_ms = (verdict.since_ms as i64 - LEAD_MS).max(now_ms - HISTORY_MS);
    let is_linked = |service: &String| verdict.related.contains(service);
    let services: BTreeSet<&String> = examples.iter().map(|example| &example.service).collect();
    let mut quotes = Vec::new();
    for service in services.into_iter().filter(|s| is_linked(s) || bystanders.contains(*s)) {
        let matchers =
            [Matcher::new(NAME, "=", LOGGED_ERRORS)?, Matcher::new(SERVICE, "=", service)?];
        let mut groups = BTreeMap::<String, Occurrences>::new();
        for series in source.select(&matchers, onset_ms - HISTORY_MS, now_ms)? {
            let group = groups.entry(series.labels.get("error").to_owned()).or_default();
            group.add(&series.samples, onset_ms);
        }
        for example in examples.iter().filter(|one| one.service == *service) {
            let outer = example.outer_id.as_ref().and_then(|id| groups.get(id));
            let usual = outer.filter(|outer| outer.is_known).map(|outer| outer.usual);
            if let Some((group, usual)) = groups.get_mut(&example.id).zip(usual) {
                (group.is_known, group.usual) = (true, group.usual.max(usual));
            }
        }
        let continues = |group: &Occurrences| group.last_ms >= verdict.since_ms as i64 - STOPPED_MS;
        groups.retain(|_, group| {
            group.growth(now_ms - onset_ms) > SURGE_FACTOR
                && (!group.is_known || continues(group) && is_linked(service))
        });
        let quote = |(id, group): (&String, &Occurrences)| {
            let ErrorExample { service, id, message, location, .. } =
                examples.iter().find(|one| one.service == *service && one.id == *id)?.clone();
            let count = group.during as u64;
            let is_new = !group.is_known;
            Some(QuotedError { service, id, message, location, count, is_new })
        };
        let mut own: Vec<QuotedError> = groups.iter().filter_map(quote).collect();
        own.sort_by_key(|quote| {
            let has_cause = !repeats_status(&quote.message);
            // A cause may be logged only once, whereas its statuses go on.
            let is_current = continues(&groups[&quote.id]);
            Reverse((has_cause, is_current, quote.is_new, quote.count))
        });
        // One exception that is raised in several places says nothing new the second time.
        let mut messages = BTreeSet::new();
        own.retain(|quote| messages.insert(quote.message.clone()));

        for quote in own.into_iter().take(SERVICE_QUOTES_MAX) {
            let mut fact = groups[&quote.id].rate(quote.evidence(), now_ms - onset_ms);
            // The harm says as much, and an error that has stopped explains no harm that goes on.
            if repeats_status(&quote.message) {
                fact = fact.with_surprise(0.0).with_label("");
            } else if !continues(&groups[&quote.id]) {
                fact.surprise /= 2.0;
            }
            quotes.push((quote, fact));
        }
    }
    quotes.sort_by_key(|(quote, _)| {
        let rank = verdict.candidates.iter().position(|service| *service == quote.service);
        (rank.unwrap_or(usize::MAX), !verdict.related.contains(&quote.service))
    });
    quotes.truncate(QUOTES_MAX);
    Ok(quotes)
}

/// Describes the log lines that the origin has begun to write, warnings first. Without an error, they
/// are the only cause in the program's own words.
pub(crate) fn new_lines(
    source: &dyn SeriesSource,
    verdict: &ServiceVerdict,
    now_ms: i64,
) -> Result<Vec<Evidence>, String> {
    let origin = &verdict.origin;
    let onset_ms = verdict.since_ms as i64 - LEAD_MS;
    let matchers = [Matcher::new(NAME, "=", LOG_LINES)?, Matcher::new(SERVICE, "=", origin)?];
    let mut templates = BTreeMap::<String, Occurrences>::new();
    for series in
        source.select(&matchers, onset_ms.max(now_ms - HISTORY_MS) - HISTORY_MS, now_ms)?
    {
        let template = templates.entry(series.labels.get("template").to_owned()).or_default();
        template.add(&series.samples, onset_ms);
    }
    // Every line of a service that has just started is new, as is that of one which never logs.
    let has_past = templates.values().any(|lines| lines.is_known);
    // The ranker's count of a warning is only a measurement, and would rank below the harm's own pages.
    let is_quoted = |template: &String| {
        !is_warning(template) && verdict.facts.iter().any(|fact| fact.quote == *template)
    };
    let new = templates.iter().filter(|(template, lines)| {
        let keeps_warning = is_warning(template) && lines.during as u64 >= NEW_LINES_MIN;
        (has_past || keeps_warning)
            && !lines.is_known
            && !template.starts_with('(')
            && !is_quoted(template)
    });
    let new = new.filter(|(template, _)| !repeats_status(template));
    let rows = new.map(|(text, lines)| (is_warning(text), lines.during as u64, text));
    let mut rows: Vec<_> =
        rows.filter(|(is_warning, count, _)| *is_warning || *count >= NEW_LINES_MIN).collect();
    rows.sort_by_key(|row| Reverse(*row));
    let describe = |(is_warning, count, text): (bool, u64, &String)| {
        let times = if count == 1 { "once".into() } else { format!("{count} times") };
        let (kind, label) = match is_warning {
            true => (EvidenceKind::Behaviour, "a new warning"),
            false => (EvidenceKind::Context, ""),
        };
        let fact =
            Evidence::new(kind, origin, format!("a new log line of {origin} (")).with_label(label);
        templates[text]
            .rate(fact.with_quote(text, format!(") has appeared {times}")), now_ms - onset_ms)
    };
    Ok(rows.into_iter().take(SERVICE_QUOTES_MAX).map(describe).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_promql::{Labels, Series, all_match};

    const SINCE_MS: i64 = 10_000_000;
    const NOW_MS: i64 = SINCE_MS + 30_000;

    /// Each group's service and ID, and its errors per sample before and during the incident.
    struct Groups(Vec<(&'static str, &'static str, f64, f64)>);

    impl SeriesSource for Groups {
        fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
            let series = |&(service, id, before, during): &(&str, &str, f64, f64)| {
                let mut value = 0.0;
                let samples = (0..=to).step_by(5_000).map(|timestamp_ms| {
                    value += if timestamp_ms > SINCE_MS - 20_000 { during } else { before };
                    Sample { timestamp_ms, value }
                });
                let samples = samples.filter(|s| s.timestamp_ms >= from && s.value > 0.0);
                let labels = [(NAME, LOGGED_ERRORS), (SERVICE, service), ("error", id)];
                Series::new(Labels::new(labels), samples.collect())
            };
            Ok(self.0.iter().map(series).filter(|one| all_match(matchers, &one.labels)).collect())
        }
    }

    #[test]
    fn new_errors_come_first_and_routine_ones_are_left_out() {
        let groups = Groups(vec![
            ("web", "routine", 50.0, 50.0),
            ("web", "surged", 1.0, 30.0),
            ("web", "new", 0.0, 2.0),
            ("db", "full", 0.0, 1.0),
            ("cache", "surged", 1.0, 30.0),
            ("cache", "new", 0.0, 9.0),
            ("stranger", "new", 0.0, 9.0),
        ]);
        let example = |&(service, id, ..): &(&str, &str, f64, f64)| ErrorExample {
            service: service.into(),
            id: id.into(),
            message: id.into(),
            ..ErrorExample::default()
        };
        let verdict = ServiceVerdict {
            since_ms: SINCE_MS as u64,
            candidates: ["db", "web"].map(String::from).into(),
            related: ["db", "web"].map(String::from).into(),
            ..ServiceVerdict::default()
        };
        let examples: Vec<_> = groups.0.iter().map(example).collect();
        let quotes = quote(&groups, &examples, &verdict, &["cache".into()].into(), NOW_MS).unwrap();
        let expected = [
            "db: full (10 times, new)",
            "web: new (20 times, new)",
            "web: surged (309 times)",
            "cache: new (90 times, new)",
        ];
        assert_eq!(Vec::from_iter(quotes.iter().map(|(_, fact)| fact.to_string())), expected);
    }

    #[test]
    fn counter_that_restarts_after_a_gap_counts_again() {
        let samples = [(0, 1.0), (4, 1.0), (8, f64::NAN), (900, 1.0), (904, 3.0), (908, 1.0)];
        let samples = samples.map(|(s, value)| Sample { timestamp_ms: s * 1_000, value });
        let mut group = Occurrences::default();
        group.add(&samples, 800_000);
        assert_eq!((group.during, group.usual, group.is_known), (4.0, 0.0, true));
    }

    #[test]
    fn cause_is_quoted_before_a_more_frequent_status() {
        let [status, cause] = ["GET /a 500 Internal Server Error", "GET https://pay/a: 503"];
        let groups = Groups(vec![("web", status, 0.0, 9.0), ("web", cause, 0.0, 1.0)]);
        let examples = [status, cause].map(|text| ErrorExample {
            service: "web".into(),
            id: text.into(),
            message: text.into(),
            ..ErrorExample::default()
        });
        let since_ms = SINCE_MS as u64;
        let related = ["web".to_owned()].into();
        let verdict = ServiceVerdict { since_ms, related, ..ServiceVerdict::default() };
        let quotes = quote(&groups, &examples, &verdict, &BTreeSet::new(), NOW_MS).unwrap();
        assert_eq!(
            Vec::from_iter(quotes.iter().map(|(error, _)| &*error.message)),
            [cause, status]
        );
        assert!(quotes[0].1.weight(since_ms) > quotes[1].1.weight(since_ms));
        assert!(is_warning("* W slow query") && !is_warning("* I Welcome"));
    }
}
