mod fill;
mod info;
mod length;
mod native;
mod newer;

use super::*;
use crate::labels::all_match;
use crate::parse;

/// Series in memory.
struct Memory(Vec<Series>);

impl SeriesSource for Memory {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        let mut found: Vec<Series> =
            self.0.iter().filter(|s| all_match(matchers, &s.labels)).cloned().collect();
        for series in &mut found {
            series.samples.retain(|s| (from..=to).contains(&s.timestamp_ms));
            series.histograms.retain(|h| (from..=to).contains(&h.timestamp_ms));
        }
        found.retain(|s| !s.is_empty());
        Ok(found)
    }
}

/// Builds series with one value every ten seconds from time 0. `_` is a missing sample and `stale`
/// is a staleness marker.
fn memory(lines: &[&str]) -> Memory {
    let series = |line: &&str| {
        let (selector, values) = line.split_once(" | ").expect("the separator is present");
        let matchers = crate::parse_selector(selector).unwrap();
        let labels = Labels::new(matchers.iter().map(|m| (&*m.name, &*m.value)));
        let values = values.split(' ').enumerate().filter(|(_, v)| *v != "_");
        let samples = values.map(|(i, v)| Sample {
            timestamp_ms: i as i64 * 10_000,
            value: if v == "stale" { STALE } else { v.parse().unwrap() },
        });
        Series::new(labels, samples.collect())
    };
    Memory(lines.iter().map(series).collect())
}

/// A source that times out after a given number of deadline checks.
struct CancelAfter(Cell<usize>);

impl SeriesSource for CancelAfter {
    fn select(&self, _: &[Matcher], _: i64, _: i64) -> Result<Vec<Series>, String> {
        Ok(Vec::new())
    }

    fn is_cancelled(&self) -> bool {
        self.0.set(self.0.get().saturating_sub(1));
        self.0.get() == 0
    }
}

/// Each distinct value creates a series that spans all steps.
#[test]
fn count_values_series_count_toward_sample_limit() {
    let node = parse("count(count_over_time(count_values(\"v\", vector(time()))[3h:1s]))");
    let limits = Limits { samples: 1_000_000, ..Limits::default() };
    let query = QueryRange::instant(1_000_000_000);
    let refused = evaluate(&node.unwrap(), query, &CancelAfter(Cell::new(usize::MAX)), limits);
    assert!(refused.expect_err("too much").message.contains("too many samples"));
}

/// Each nesting level makes the label value ten times longer.
#[test]
fn generated_label_values_count_toward_sample_limit() {
    let joined = |inner: &str| format!("label_join({inner}, \"a\", \"\"{})", ", \"a\"".repeat(10));
    let replaced = |inner: &str| {
        format!("label_replace({inner}, \"a\", \"{}\", \"a\", \"(.*)\")", "$1".repeat(10))
    };
    let first = "label_replace(vector(1), \"a\", \"0123456789\", \"\", \"\")";
    for wrap in [&joined as &dyn Fn(&str) -> String, &replaced] {
        let query = (0..10).fold(first.to_owned(), |inner, _| wrap(&inner));
        let reported = eval_instant(&memory(&[]), 0, &query).concat();
        assert!(reported.contains("too many samples"), "{reported}");
        assert_eq!(eval_instant(&memory(&[]), 0, &wrap(first)).len(), 1);
    }
}

/// A source of 100 series with one sample each, which has memory for this many samples.
struct Small(usize);

impl SeriesSource for Small {
    fn select(&self, _: &[Matcher], _: i64, _: i64) -> Result<Vec<Series>, String> {
        let make_series = |n: usize| {
            Series::new(
                Labels::new([("n", n.to_string())]),
                vec![Sample { timestamp_ms: 0, value: 1.0 }],
            )
        };
        Ok((0..100).map(make_series).collect())
    }

    fn reserve(&self, samples: usize) -> Result<(), String> {
        if samples <= self.0 { Ok(()) } else { Err("no memory".into()) }
    }
}

#[test]
fn the_results_of_range_functions_need_memory() {
    let node = parse("count_over_time(m[1s])").unwrap();
    let query = QueryRange { start: 0, end: 999_000, step: 1_000 };
    let run = |samples| evaluate(&node, query, &Small(samples), Limits::default());
    assert!(run(60_000).is_ok());
    assert_eq!(run(40_000).expect_err("refused").message, "no memory");
}

#[test]
fn query_times_out_while_iterating_windows() {
    // The sample limit does not apply while iterating these 86,400 windows of 86,400 samples each.
    let inner = "max_over_time(vector(time())[1d:1s])[1d:1s]";
    for query in [format!("max_over_time({inner})"), inner.to_owned()] {
        let node = parse(&query).unwrap();
        let source = CancelAfter(Cell::new(100));
        let given_up =
            evaluate(&node, QueryRange::instant(1_000_000_000), &source, Limits::default());
        assert_eq!(given_up.expect_err("no answer").kind, ErrorKind::Timeout, "{query}");
    }
}

fn format_value(answer: QueryValue) -> Vec<String> {
    let format_series = |s: Series| {
        let values: Vec<String> = s.samples.iter().map(|s| format!("{}", s.value)).collect();
        format!("{} {}", s.labels, values.join(" "))
    };
    match answer {
        QueryValue::Scalar(values) => values.iter().map(f64::to_string).collect(),
        QueryValue::Text(text) => vec![text],
        QueryValue::Vector(series) | QueryValue::Matrix(series) => {
            let mut lines: Vec<String> = series.into_iter().map(format_series).collect();
            lines.sort();
            lines
        }
    }
}

fn eval_query(memory: &Memory, query: &str, when: QueryRange) -> Vec<String> {
    let node = parse(query).unwrap_or_else(|e| panic!("{query}: {e}"));
    match evaluate(&node, when, memory, Limits::default()) {
        Ok(answer) => format_value(answer),
        Err(e) => vec![format!("error: {e}")],
    }
}

fn eval_instant(memory: &Memory, seconds: i64, query: &str) -> Vec<String> {
    eval_query(memory, query, QueryRange::instant(seconds * 1_000))
}

#[test]
fn selector_returns_latest_sample_until_stale_or_expired() {
    let m = memory(&["up{job=\"a\"} | 1 2 stale", "up{job=\"b\"} | 5"]);
    assert_eq!(eval_instant(&m, 15, "up"), ["up{job=\"a\"} 2", "up{job=\"b\"} 5"]);
    assert_eq!(eval_instant(&m, 20, "up"), ["up{job=\"b\"} 5"]);
    assert_eq!(eval_instant(&m, 299, "up{job!=\"a\"}"), ["up{job=\"b\"} 5"]);
    // The lookback window is left-open.
    assert!(eval_instant(&m, 300, "up").is_empty());
    assert_eq!(eval_instant(&m, 400, "up @ 10"), ["up{job=\"a\"} 2", "up{job=\"b\"} 5"]);
    assert_eq!(eval_instant(&m, 25, "up offset 10s"), ["up{job=\"a\"} 2", "up{job=\"b\"} 5"]);
}

#[test]
fn rates_are_extrapolated_and_count_resets() {
    let m = memory(&["c | 0 10 20 30 5 15"]);
    // Windows are left-open: 10 to 50 s excludes the sample at 10 s.
    assert_eq!(eval_instant(&m, 50, "increase(c[40s])"), ["{} 33.33333333333333"]);
    assert_eq!(eval_instant(&m, 50, "resets(c[1m])"), ["{} 1"]);
    assert_eq!(eval_instant(&m, 50, "irate(c[1m])"), ["{} 1"]);
    assert_eq!(eval_instant(&m, 50, "changes(c[1m])"), ["{} 5"]);
    assert!(eval_instant(&m, 50, "rate(c[5s])").is_empty());
}

#[test]
fn binary_operands_match_by_labels() {
    let m = memory(&[
        "a{i=\"1\",j=\"x\"} | 6",
        "a{i=\"2\",j=\"x\"} | 8",
        "b{i=\"1\",j=\"x\"} | 2",
        "k{j=\"x\",v=\"9\"} | 10",
    ]);
    assert_eq!(eval_instant(&m, 0, "a / b"), ["{i=\"1\", j=\"x\"} 3"]);
    assert_eq!(
        eval_instant(&m, 0, "a * on(j) group_left(v) k"),
        ["{i=\"1\", j=\"x\", v=\"9\"} 60", "{i=\"2\", j=\"x\", v=\"9\"} 80"]
    );
    assert!(eval_instant(&m, 0, "k * on(j) a")[0].starts_with("error: found duplicate series"));
    assert!(
        eval_instant(&m, 0, "a * on(j) k")[0].starts_with("error: multiple matches for labels")
    );
    assert_eq!(eval_instant(&m, 0, "a > 6"), ["a{i=\"2\", j=\"x\"} 8"]);
    assert_eq!(eval_instant(&m, 0, "a > bool 6"), ["{i=\"1\", j=\"x\"} 0", "{i=\"2\", j=\"x\"} 1"]);
    assert_eq!(eval_instant(&m, 0, "a unless b"), ["a{i=\"2\", j=\"x\"} 8"]);
    assert_eq!(eval_instant(&m, 0, "a and b"), ["a{i=\"1\", j=\"x\"} 6"]);
    assert_eq!(eval_instant(&m, 0, "b or a").len(), 2);
}

#[test]
fn groups_are_aggregated() {
    let m = memory(&["a{i=\"1\",j=\"x\"} | 1", "a{i=\"2\",j=\"x\"} | 3", "a{i=\"3\",j=\"y\"} | 5"]);
    assert_eq!(eval_instant(&m, 0, "sum by (j) (a)"), ["{j=\"x\"} 4", "{j=\"y\"} 5"]);
    assert_eq!(eval_instant(&m, 0, "sum(a) without (i)"), ["{j=\"x\"} 4", "{j=\"y\"} 5"]);
    assert_eq!(eval_instant(&m, 0, "stddev(a)"), ["{} 1.632993161855452"]);
    assert_eq!(eval_instant(&m, 0, "topk(1, a)"), ["a{i=\"3\", j=\"y\"} 5"]);
    assert_eq!(eval_instant(&m, 0, "bottomk by (j) (1, a)").len(), 2);
    assert_eq!(eval_instant(&m, 0, "quantile(0.5, a)"), ["{} 3"]);
    assert_eq!(
        eval_instant(&m, 0, "count_values(\"v\", a)"),
        ["{v=\"1\"} 1", "{v=\"3\"} 1", "{v=\"5\"} 1"]
    );
}

#[test]
fn range_query_is_evaluated_at_each_step() {
    let m = memory(&["c | 0 10 20 30 40 50"]);
    let range = QueryRange { start: 0, end: 50_000, step: 10_000 };
    assert_eq!(eval_query(&m, "c + 1", range), ["{} 1 11 21 31 41 51"]);
    assert_eq!(eval_query(&m, "sum_over_time(c[20s])", range), ["{} 0 10 30 50 70 90"]);
    assert_eq!(eval_query(&m, "time()", range), ["0", "10", "20", "30", "40", "50"]);
    assert_eq!(
        eval_query(&m, "max_over_time(c[20s:10s] @ end())", range),
        ["{} 50 50 50 50 50 50"]
    );
    assert_eq!(eval_query(&m, "absent(c > 20)", range), ["{} 1 1 1"]);
}

#[test]
fn histogram_quantile_interpolates_classic_buckets() {
    let m = memory(&[
        "h_bucket{le=\"0.1\"} | 50",
        "h_bucket{le=\"0.2\"} | 100",
        "h_bucket{le=\"+Inf\"} | 100",
    ]);
    assert_eq!(
        eval_instant(&m, 0, "histogram_quantile(0.75, h_bucket)"),
        ["{} 0.15000000000000002"]
    );
    assert_eq!(eval_instant(&m, 0, "histogram_quantile(1.5, h_bucket)"), ["{} inf"]);
}

#[test]
fn label_date_and_scalar_functions_are_evaluated() {
    let m = memory(&["a{i=\"web-7\"} | 2"]);
    let replaced = "label_replace(a, \"n\", \"$1\", \"i\", \".*-(.*)\")";
    assert_eq!(eval_instant(&m, 0, replaced), ["a{i=\"web-7\", n=\"7\"} 2"]);
    assert_eq!(
        eval_instant(&m, 0, "label_join(a, \"n\", \"+\", \"i\", \"i\")"),
        ["a{i=\"web-7\", n=\"web-7+web-7\"} 2"]
    );
    assert_eq!(eval_instant(&m, 951_782_400, "day_of_year()"), ["{} 60"]);
    assert_eq!(
        eval_instant(&m, 951_782_400, "days_in_month() + month() * 100 + year()"),
        ["{} 2229"]
    );
    assert_eq!(eval_instant(&m, 0, "day_of_week()"), ["{} 4"]);
    assert_eq!(eval_instant(&m, 0, "scalar(a) ^ 3 ^ 0 - -1"), ["3"]);
    assert_eq!(eval_instant(&m, 0, "-2 ^ 2"), ["-4"]);
    assert_eq!(eval_instant(&m, 0, "1 == bool 1"), ["1"]);
}

#[test]
fn parse_errors_include_the_position() {
    for (query, reported) in [
        ("", "1:1: parse error: no expression found in input"),
        ("sum(", "1:5: parse error: unexpected end of input"),
        ("{}", "1:1: parse error: vector selector must contain at least one non-empty matcher"),
        ("1 == 1", "1:3: parse error: comparisons between scalars must use BOOL modifier"),
        ("foo(1)", "1:1: parse error: unknown function with name \"foo\""),
        ("a offset 1m[5m]", "1:1: parse error: no offset or @ modifiers allowed before range"),
        (
            "rate(a)",
            "1:6: parse error: expected type range vector in call to function \"rate\", got instant vector",
        ),
    ] {
        assert_eq!(parse(query).expect_err(query).to_string(), reported, "{query}");
    }
    let nested = "(".repeat(100_000);
    assert!(parse(&nested).expect_err("too deep").to_string().contains("nests deeper"));
}

#[test]
fn printed_expressions_round_trip() {
    for (query, printed) in [
        ("sum(a{x='1'})by(y)", "sum by (y) (a{x=\"1\"})"),
        ("topk without() (3,a)", "topk without () (3, a)"),
        ("a+on(x)group_left b*-c^2", "a + on (x) group_left () b * -c ^ 2"),
        ("(a>bool 1)[90m:10]@end()offset-5s", "(a > bool 1)[1h30m:10s] @ end() offset -5s"),
        ("rate(a[1d1ms]@ -1.5)", "rate(a[1d1ms] @ -1.500)"),
        ("a offset 1w and ignoring(x) b", "a offset 1w and ignoring (x) b"),
        ("{__name__='on'}", "{__name__=\"on\"}"),
        ("{__name__='',x='1'}", "{__name__=\"\", x=\"1\"}"),
        ("{'a','ä b'!~'c'}", "a{\"ä b\"!~\"c\"}"),
        ("0x10 + 1e3 - -inf", "16 + 1000 - -Inf"),
        ("time() * 5m + nan", "time() * 300 + NaN"),
    ] {
        let node = parse(query).unwrap_or_else(|e| panic!("{query}: {e}"));
        assert_eq!(node.to_string(), printed, "{query}");
        assert_eq!(parse(printed).expect(printed).to_string(), printed);
    }
}

#[test]
fn annotations_include_the_position() {
    let m = memory(&[
        "up | 1 1 1 1",
        "a_total | 1 2 3 4",
        "h_bucket{le=\"1\"} | 5 5 5 5",
        "h_bucket{le=\"+Inf\"} | 3 3 3 3",
        "bad_bucket{le=\"x\"} | 1 1 1 1",
    ]);
    let reported = |query: &str| {
        let node = parse(query).expect(query);
        let (_, notes) =
            evaluate_annotated(&node, QueryRange::instant(30_000), &m, Limits::default())
                .unwrap_or_else(|e| panic!("{query}: {e}"));
        let format_note = |n: Annotation| {
            let kind = if n.is_warning { "warning" } else { "info" };
            format!("{kind} {}: {}", crate::line_column(query, n.offset), n.text)
        };
        notes.into_iter().map(format_note).collect::<Vec<_>>()
    };
    assert!(
        reported("sum(rate(a_total[30s])) + histogram_quantile(0.9, a_total{le=\"1\"})").is_empty()
    );
    let counter =
        "metric might not be a counter, name does not end in _total/_sum/_count/_bucket: \"up\"";
    assert_eq!(reported("sum(\n  rate(up[30s]))"), [format!("info 2:8: {counter}")]);
    let share = |got: &str| format!("quantile value should be between 0 and 1, got {got}");
    assert_eq!(reported("quantile(1.5, up)"), [format!("warning 1:10: {}", share("1.5"))]);
    assert_eq!(
        reported("quantile_over_time(-1, up[1m])"),
        [format!("warning 1:20: {}", share("-1"))]
    );
    assert_eq!(
        reported("histogram_quantile(NaN, h_bucket)")[0],
        format!("warning 1:20: {}", share("NaN"))
    );
    let decreasing = reported("histogram_quantile(0.5, h_bucket)");
    assert!(
        decreasing.len() == 1
            && decreasing[0].contains("info 1:25")
            && decreasing[0].contains("\"h_bucket\"")
    );
    assert_eq!(
        reported("histogram_quantile(0.5, bad_bucket)"),
        [
            "warning 1:25: bucket label \"le\" is missing or has a malformed value of \"x\" for metric name \
          \"bad_bucket\""
        ]
    );
    // Positions are in lines and characters, as clients count them.
    let error = parse("up +\n é €").expect_err("no query");
    assert!(
        error.render("up +\n é €").starts_with("2:4: parse error"),
        "{}",
        error.render("up +\n é €")
    );
}
