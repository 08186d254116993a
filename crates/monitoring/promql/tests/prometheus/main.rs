//! Runs the same queries on the same samples in our evaluator and in a real Prometheus.
//!
//! The peer is Prometheus 2.42, but we implement the 3.x language. Differences between the two are
//! kept out of the data and queries, or listed as exceptions below:
//!
//! - Ranges and the lookback are left-closed in 2.42 and left-open in 3.x, so no sample here falls
//!   on a window boundary.
//!
//! - If a window starts long before its first sample and that sample is near zero, 3.x extrapolates
//!   a counter by half an interval and 2.42 further. So counters with gaps are far from zero here.
//!
//! - `stddev` and `stdvar` of a single infinity or NaN are 0 in 2.42 and NaN in 3.x.
//!
//! - When the squares overflow, `stddev_over_time` and `stdvar_over_time` are NaN in 2.42 and
//!   infinite in 3.x.
//!
//! - `atan2` keeps the metric name in 2.42. Since 2.47 it drops the name, like other arithmetic.
//!
//! Features newer than 2.42 have unit tests in the evaluator. If `SYNOD_PROMETHEUS_3` names a
//! directory with Prometheus 3.x, this test uses that instead and also runs the queries in
//! `queries/newer.rs`.

mod data;
mod peer;
mod queries;
mod random;

use data::{BASE, Data};
use peer::Prometheus;
use serde_json::Value;
use std::collections::BTreeMap;
use synod_promql::{Limits, QueryRange, QueryValue, Series, ValueType, evaluate, parse};

/// Maximum relative difference between values that count as equal.
const TOLERANCE: f64 = 1e-9;
/// Smaller differences count as zero, because the residue of cancelling terms depends on the order
/// of additions.
const ZERO: f64 = 1e-11;
/// Minimum number of queries.
const QUERIES_MIN: usize = 600;
/// Queries whose results differ between 3.x and 2.42, with the reason.
const ALLOWED: [(&str, &str); 17] = [
    ("sum(heat) by (a:b)", "3.x takes any name for a label's"),
    ("quantile(1, odd)", EXACT),
    ("quantile_over_time(0, odd[2m])", EXACT),
    ("quantile_over_time(0.5, odd[2m])", EXACT),
    ("quantile_over_time(1, odd[2m])", EXACT),
    ("quantile_over_time(scalar(share{job=\"api\",code=\"200\"}), odd[2m])", EXACT),
    (
        "max by (le) (quantile without (instance, odd) (0.3, (odd{mix=\"at_times\",kind!=\"huge\"} - 1)))",
        EXACT,
    ),
    ("(\"text\")", "2.42 fails inside on a text in parentheses"),
    ("heat offset 5", "3.x takes a number for seconds where a duration is expected"),
    ("5m", "3.x takes a duration for a number of seconds"),
    ("heat < on (host) heat{zone=\"a\"}", FILTERED),
    ("heat{zone=\"a\"} > on () heat{zone=\"b\",host=\"h1\"}", FILTERED),
    ("small > on (odd) small{n=\"2\"}", FILTERED),
    ("small{n=~\"1|2\"} > on (odd) small{n=\"3\"}", FILTERED),
    ("({__name__=~\"heat.*\",zone=\"b\"} != ignoring (code) heat_limit)", FILTERED),
    ("-{__name__=~\"early|late\"}", RENAMED),
    ("sum_over_time({__name__=~\"early|late\"}[5m])", RENAMED),
];
const EXACT: &str = "3.x interpolates nothing at a sample that is infinite";
const RENAMED: &str = "3.x joins series without their names if both are never there at once";
const FILTERED: &str = "3.x tells of many matches for one also if a comparison filters them out";

/// Functions that we implement and 2.42 lacks.
const NEWER: [&str; 22] = [
    "double_exponential_smoothing",
    "end",
    "first_over_time",
    "histogram_avg",
    "histogram_quantiles",
    "histogram_stddev",
    "histogram_stdvar",
    "info",
    "integral",
    "mad_over_time",
    "max_of",
    "min_of",
    "range",
    "sort_by_label",
    "sort_by_label_desc",
    "start",
    "start_timestamp",
    "step",
    "ts_of_first_over_time",
    "ts_of_last_over_time",
    "ts_of_max_over_time",
    "ts_of_min_over_time",
];

/// A series' labels and its timestamped values.
type Row = (BTreeMap<String, String>, Vec<(i64, f64)>);

/// A query result from either side.
#[derive(Debug)]
enum ExpectedText {
    Error(#[allow(dead_code)] String),
    Text(String),
    Rows(Vec<Row>),
}

fn rows(series: Vec<Series>) -> Vec<Row> {
    let row = |s: Series| {
        let labels = s.labels.iter().map(|(n, v)| (n.to_owned(), v.to_owned())).collect();
        (labels, s.samples.iter().map(|s| (s.timestamp_ms, s.value)).collect())
    };
    series.into_iter().map(row).collect()
}

fn query_synod(data: &Data, text: &str, when: QueryRange, ranged: bool) -> ExpectedText {
    let node = match parse(text) {
        Ok(node) => node,
        Err(e) => return ExpectedText::Error(e.to_string()),
    };
    if ranged && matches!(node.kind(), ValueType::Matrix | ValueType::Text) {
        return ExpectedText::Error("no values by step".into());
    }
    match evaluate(&node, when, data, Limits::default()) {
        Err(e) => ExpectedText::Error(e.to_string()),
        Ok(QueryValue::Text(text)) => ExpectedText::Text(text),
        Ok(QueryValue::Scalar(values)) => {
            let values = values.into_iter().enumerate().map(|(i, v)| (when.step_time(i), v));
            ExpectedText::Rows(vec![(BTreeMap::new(), values.collect())])
        }
        Ok(QueryValue::Vector(series) | QueryValue::Matrix(series)) => {
            ExpectedText::Rows(rows(series))
        }
    }
}

fn query_prometheus(
    server: &Prometheus,
    text: &str,
    when: QueryRange,
    ranged: bool,
) -> ExpectedText {
    let seconds = |ms: i64| format!("{}.{:03}", ms / 1_000, ms % 1_000);
    let start = seconds(when.start);
    let end = seconds(when.end);
    let answer = if ranged {
        let step = seconds(when.step);
        let form = [("query", text), ("start", &start), ("end", &end), ("step", &step)];
        server.json("/api/v1/query_range", &form)
    } else {
        server.json("/api/v1/query", &[("query", text), ("time", &start)])
    };
    if answer["status"] != "success" {
        return ExpectedText::Error(answer["error"].as_str().unwrap_or_default().to_owned());
    }
    let result = &answer["data"]["result"];
    let pair = |p: &Value| {
        let timestamp_ms = (p[0].as_f64().unwrap() * 1_000.0).round() as i64;
        (timestamp_ms, p[1].as_str().and_then(|v| v.parse().ok()).unwrap())
    };
    match answer["data"]["resultType"].as_str() {
        Some("string") => ExpectedText::Text(result[1].as_str().unwrap().to_owned()),
        Some("scalar") => ExpectedText::Rows(vec![(BTreeMap::new(), vec![pair(result)])]),
        _ => {
            let row = |r: &Value| {
                let labels = r["metric"].as_object().unwrap().iter();
                let labels = labels.map(|(n, v)| (n.clone(), v.as_str().unwrap().into()));
                let values = match r.get("values") {
                    Some(values) => values.as_array().unwrap().iter().map(pair).collect(),
                    None => vec![pair(&r["value"])],
                };
                (labels.collect(), values)
            };
            ExpectedText::Rows(result.as_array().unwrap().iter().map(row).collect())
        }
    }
}

fn same_value(a: f64, b: f64) -> bool {
    if a.is_nan() || b.is_nan() {
        return a.is_nan() && b.is_nan();
    }
    let size = a.abs().max(b.abs());
    a == b || (a - b).abs() <= (TOLERANCE * size).max(ZERO) && (a - b).is_finite()
}

fn same_values(a: &[(i64, f64)], b: &[(i64, f64)]) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(x, y)| x.0 == y.0 && same_value(x.1, y.1))
}

/// Describes how the results differ, or returns `None` if they match.
fn difference(ours: &ExpectedText, theirs: &ExpectedText, ordered: bool) -> Option<String> {
    let (ours, theirs) = match (ours, theirs) {
        (ExpectedText::Error(_), ExpectedText::Error(_)) => return None,
        (ExpectedText::Text(a), ExpectedText::Text(b)) if a == b => return None,
        (ExpectedText::Rows(a), ExpectedText::Rows(b)) => (a, b),
        _ => return Some(format!("ours {ours:?}\ntheirs {theirs:?}")),
    };
    let by_labels = |rows: &[Row]| rows.iter().cloned().collect::<BTreeMap<_, _>>();
    let a = by_labels(ours);
    let b = by_labels(theirs);
    if ours.len() != theirs.len() || a.len() != ours.len() || !a.keys().eq(b.keys()) {
        let only = |a: &BTreeMap<_, _>, b: &BTreeMap<_, _>| {
            a.iter()
                .filter(|(k, _)| !b.contains_key(*k))
                .map(|p| format!("{p:?}"))
                .collect::<Vec<_>>()
        };
        return Some(format!("only ours {:?}\nonly theirs {:?}", only(&a, &b), only(&b, &a)));
    }
    for (labels, values) in &a {
        if !same_values(values, &b[labels]) {
            let other = &b[labels];
            let index =
                values.iter().zip(other).position(|(x, y)| x.0 != y.0 || !same_value(x.1, y.1));
            let index = index.unwrap_or(values.len().min(other.len()));
            let count = values.len();
            let others = other.len();
            let x = values.get(index);
            let y = other.get(index);
            return Some(format!("{labels:?}: ours {x:?} of {count}, theirs {y:?} of {others}"));
        }
    }
    // Series with equal values may come in either order.
    let in_order = ours.iter().zip(theirs).all(|(a, b)| same_values(&a.1, &b.1));
    (ordered && !in_order).then(|| format!("another order: ours {ours:?}\ntheirs {theirs:?}"))
}

#[test]
fn queries_cover_every_function() {
    let queries = queries::all();
    let newer = queries::prometheus3::all();
    for function in &synod_promql::functions::FUNCTIONS {
        let call = format!("{}(", function.name);
        // After `@`, `start()` and `end()` are not function calls.
        let called = |q: &String| q.replace("@ start()", "").replace("@ end()", "").contains(&call);
        let is_newer = NEWER.contains(&function.name);
        assert_eq!(queries.iter().any(called), !is_newer, "{}", function.name);
        assert!(!is_newer || newer.iter().any(called), "{}", function.name);
    }
}

#[test]
fn printed_queries_round_trip() {
    let mut read = 0;
    let newer = queries::prometheus3::all().into_iter().chain(random::newer());
    for text in queries::all().into_iter().chain(random::all()).chain(newer) {
        let Ok(node) = parse(&text) else { continue };
        let printed = node.to_string();
        let reparsed = parse(&printed).unwrap_or_else(|e| panic!("{text}: {printed}: {e}"));
        assert_eq!(reparsed.to_string(), printed, "{text}");
        assert_eq!(reparsed.kind(), node.kind(), "{text}: {printed}");
        read += 1;
    }
    assert!(read > 2_500, "{read}");
}

#[test]
fn query_results_match_prometheus() {
    let data = Data::new();
    let server = Prometheus::start(&data.text());
    let mut queries = queries::all();
    assert!(queries.len() >= QUERIES_MIN, "only {} queries", queries.len());
    queries.extend(random::all());
    if peer::newer().is_some() {
        queries.extend(queries::prometheus3::all());
        queries.extend(random::newer());
    }
    let instants =
        [613, 1_700, 2_105, 3_500, 3_807].map(|s| QueryRange::instant(BASE + s * 1_000 + 13));
    let ranges = [(300, 3_900, 97), (1_207, 2_300, 31)]
        .map(|(from, to, step)| (BASE + from * 1_000 + 13, BASE + to * 1_000 + 13, step * 1_000))
        .map(|(start, end, step)| QueryRange { start, end, step });
    let mut compared = 0;
    let mut errors = 0;
    let mut empty = 0;
    let mut wrong = Vec::new();
    for (i, text) in queries.iter().enumerate() {
        let left_out = match peer::newer() {
            None => ALLOWED.iter().any(|(allowed, _)| allowed == text),
            // We also accept the old name, which 3.x rejects.
            Some(_) => text.contains("holt_winters"),
        };
        if left_out {
            continue;
        }
        let sorts = ["sort", "topk", "bottomk"].iter().any(|s| text.starts_with(s));
        let instant_cases = [instants[i % 5], instants[(i + 2) % 5]].map(|when| (when, false));
        for (when, ranged) in instant_cases.into_iter().chain([(ranges[i % 2], true)]) {
            let ours = query_synod(&data, text, when, ranged);
            let theirs = query_prometheus(&server, text, when, ranged);
            let ordered = sorts && !ranged && !text.contains(" by ") && !text.contains(" without ");
            compared += 1;
            errors += usize::from(matches!(theirs, ExpectedText::Error(_)));
            empty += usize::from(matches!(&theirs, ExpectedText::Rows(rows) if rows.is_empty()));
            if let Some(why) = difference(&ours, &theirs, ordered) {
                wrong.push(format!("{text}\n  at {when:?} (range: {ranged})\n{why}"));
            }
        }
    }
    println!(
        "{} series, {} queries, {compared} answers compared ({errors} of them errors, {empty} \
         empty), {} differ",
        data.len(),
        queries.len(),
        wrong.len()
    );
    let nonempty = compared - errors - empty;
    assert!(nonempty > 5_000, "only {nonempty} answers have values");
    assert!(wrong.is_empty(), "{} differ:\n\n{}", wrong.len(), wrong.join("\n\n"));
}
