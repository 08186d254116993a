//! Runs a test by evaluating the rules up to its last `eval_time`.

use super::store::MemoryStore;
use super::{AlertTest, QueryTest, RuleTest, TestFile};
use crate::SampleValue;
use crate::alert::AlertState;
use crate::file::RuleFile;
use crate::group::{RuleEnvironment, RuleGroup, RuleHealth};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_promql::{Labels, Limits, QueryRange, format_duration};

/// Relative tolerance for fuzzy comparison.
const TOLERANCE: f64 = 1e-6;

/// A test's result.
#[derive(Clone, Debug, PartialEq)]
pub struct TestOutcome {
    /// Failure messages, each possibly several lines long.
    pub failures: Vec<String>,
}

/// Runs one test against the given rule files, each paired with its name.
pub fn run(file: &TestFile, test: &RuleTest, rules: &[(String, RuleFile)]) -> TestOutcome {
    let store = MemoryStore::default();
    let mut failures = Vec::new();
    for (labels, values) in &test.series {
        for (i, value) in values.iter().enumerate() {
            if let Some(value) = value {
                store.put(test.start + i as i64 * test.interval, labels, value.clone());
            }
        }
    }
    let environment = Arc::new(RuleEnvironment {
        external_labels: test.external_labels.clone(),
        external_url: test.external_url.clone(),
        limits: Limits::default(),
    });
    let mut groups: Vec<RuleGroup> = rules
        .iter()
        .flat_map(|(name, rules)| rules.groups.iter().map(move |g| (name, g.clone())))
        .map(|(name, spec)| RuleGroup::new(spec, name, file.interval, 0, environment.clone()))
        .collect();
    groups.sort_by_key(|g| file.order.iter().position(|name| *name == g.name).unwrap_or(0));
    let mut checks: BTreeMap<i64, Vec<&AlertTest>> = BTreeMap::new();
    for alert in &test.alerts {
        checks.entry(alert.eval_time_ms).or_default().push(alert);
    }
    let last_check = checks.keys().max().copied();
    let last = last_check.max(test.queries.iter().map(|q| q.eval_time_ms).max()).unwrap_or(0);
    let mut reported = BTreeSet::new();
    let mut now_ms = 0;
    while now_ms <= last {
        for group in &mut groups {
            group.eval(test.start + now_ms, &store);
            for rule in group.rules.iter().filter(|r| r.health == RuleHealth::Failed) {
                let name = rule.spec.name();
                let time = format_duration(now_ms);
                // Report it once, since it probably fails at every evaluation.
                if reported.insert((group.name.clone(), name.to_owned())) {
                    failures.push(format!("rule {name}, at {time}: {}", rule.error));
                }
            }
        }
        for test in checks.range(now_ms..now_ms + file.interval).flat_map(|(_, tests)| tests) {
            failures.extend(alert_failure(test, &groups));
        }
        now_ms += file.interval;
    }
    for query in &test.queries {
        failures.extend(query_failure(query, test.start, &store, file.fuzzy));
    }
    TestOutcome { failures }
}

fn alert_failure(test: &AlertTest, groups: &[RuleGroup]) -> Option<String> {
    let mut actual = Vec::new();
    for rule in groups.iter().flat_map(|g| &g.rules).filter(|r| r.spec.name() == test.name) {
        for alert in rule.active().filter(|a| a.state == AlertState::Firing) {
            actual.push((alert.labels.clone(), Labels::new(alert.annotations.clone())));
        }
    }
    let mut expected = test.expected.clone();
    actual.sort();
    expected.sort();
    if actual == expected {
        return None;
    }
    let show = |(labels, texts): &(Labels, Labels)| {
        let texts = texts.iter().map(|(n, v)| format!("\n        {n}: {v}"));
        format!("{labels}{}", texts.collect::<String>())
    };
    let actual = actual.iter().map(show).collect();
    let expected = expected.iter().map(show).collect();
    Some(format_diff(
        &format!("alert {} at {}", test.name, format_time(test.eval_time_ms)),
        expected,
        actual,
    ))
}

/// Formats a duration, including 0, for which `format_duration` returns an empty string.
fn format_time(ms: i64) -> String {
    if ms == 0 { "0s".into() } else { format_duration(ms) }
}

/// Formats a diff, in which `-` marks missing items and `+` unexpected ones.
fn format_diff(title: &str, expected: Vec<String>, mut actual: Vec<String>) -> String {
    let mut out = format!("{title}: {} expected, {} given", expected.len(), actual.len());
    for line in expected {
        match actual.iter().position(|g| *g == line) {
            Some(index) => {
                actual.remove(index);
                out += &format!("\n      {line}");
            }
            None => out += &format!("\n    - {line}"),
        }
    }
    for line in actual {
        out += &format!("\n    + {line}");
    }
    out
}

fn query_failure(test: &QueryTest, start: i64, store: &MemoryStore, fuzzy: bool) -> Option<String> {
    let title = format!("query {:?} at {}", test.text, format_time(test.eval_time_ms));
    let query = QueryRange::instant(start + test.eval_time_ms);
    let mut actual = match crate::query_values(&test.node, query, store, Limits::default()) {
        Ok(actual) => actual,
        Err(reason) => return Some(format!("{title}: {reason}")),
    };
    let mut expected = test.expected.clone();
    actual.sort_by(|a, b| a.0.cmp(&b.0));
    expected.sort_by(|a, b| a.0.cmp(&b.0));
    let floats_equal = |a: f64, b: f64| {
        a.to_bits() == b.to_bits()
            || a == b
            || (a.is_nan() && b.is_nan())
            || (fuzzy && (a - b).abs() <= TOLERANCE * a.abs().max(b.abs()))
    };
    let values_equal = |a: &SampleValue, b: &SampleValue| match (a, b) {
        (SampleValue::Number(a), SampleValue::Number(b)) => floats_equal(*a, *b),
        (SampleValue::Histogram(a), SampleValue::Histogram(b)) => a.same_data(b),
        _ => false,
    };
    let equal = actual.len() == expected.len()
        && actual.iter().zip(&expected).all(|(a, b)| a.0 == b.0 && values_equal(&a.1, &b.1));
    if equal {
        return None;
    }
    let show = |(labels, v): &(Labels, SampleValue)| match v {
        SampleValue::Number(v) => format!("{labels} {v}"),
        SampleValue::Histogram(h) => format!("{labels} {h}"),
    };
    Some(format_diff(
        &title,
        expected.iter().map(show).collect(),
        actual.iter().map(show).collect(),
    ))
}
