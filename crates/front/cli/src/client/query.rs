//! `synod query` and `synod targets`: PromQL queries and scrape targets.

use super::{ConnectArgs, node_http, table, unreachable_message};
use crate::CliResult;
use clap::Args;
use serde_json::Value;
use std::time::{SystemTime, UNIX_EPOCH};
use synod_cli_base::line;
use synod_formats::{format_age, format_timestamp_ms, parse_time_or_age};
use synod_monitor_rules::NODE;

/// Default number of steps in a range query, chosen to fit one line.
const DEFAULT_STEPS: f64 = 60.0;
/// Maximum number of points drawn per series.
const STEPS_MAX: usize = 11_001;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Arguments of `synod query`.
#[derive(Args)]
pub struct QueryArgs {
    /// PromQL expression
    #[arg(value_name = "PROMQL")]
    query: String,
    /// Run a range query over this duration, ending now or at --time (such as 10m)
    #[arg(long, value_parser = parse_seconds, value_name = "DURATION", group = "period")]
    range: Option<f64>,
    /// Run a range query from this time on
    #[arg(long, value_parser = parse_time, value_name = "TIME", group = "period")]
    since: Option<f64>,
    /// Resolution of a range query (such as 15s) [default: 1/60 of the range]
    #[arg(long, value_parser = parse_seconds, value_name = "DURATION", requires = "period")]
    step: Option<f64>,
    /// Evaluate at this time instead of now: Unix seconds, an age such as 10m, or RFC 3339 such as
    /// 2030-01-31T12:00:00+08:00
    #[arg(long, value_parser = parse_time, value_name = "TIME", visible_alias = "until")]
    time: Option<f64>,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// Parses a PromQL duration into seconds.
fn parse_seconds(text: &str) -> Result<f64, String> {
    let ms = synod_promql::parse_duration(text).filter(|ms| *ms > 0);
    ms.map(|ms| ms as f64 / 1_000.0)
        .ok_or_else(|| format!("{text:?} is not a duration such as 15s or 1h30m"))
}

fn now_s() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

/// Parses a time into Unix seconds.
fn parse_time(text: &str) -> Result<f64, &'static str> {
    match text.parse::<f64>() {
        Ok(seconds) if seconds.is_finite() => Ok(seconds),
        _ => parse_time_or_age(text, (now_s() * 1e3) as u64).map(|ms| ms as f64 / 1e3),
    }
}

/// Prints `data` from the first endpoint that responds, and any warnings.
pub(super) async fn print_data(
    connect: &ConnectArgs,
    path: &str,
    params: &[(&str, String)],
    print_text: impl FnOnce(&Value),
) -> CliResult {
    let (data, warnings) = fetch_with_warnings(connect, path, params).await?;
    warnings.iter().for_each(|warning| synod_cli_base::note(warning));
    if connect.is_json() {
        println!("{data}")
    } else {
        print_text(&data)
    }
    Ok(())
}

/// Returns `data` from the first endpoint that responds, and the warnings.
pub(super) async fn fetch_with_warnings(
    connect: &ConnectArgs,
    path: &str,
    params: &[(&str, String)],
) -> CliResult<(Value, Vec<String>)> {
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(params).finish();
    let path = format!("{path}?{query}");
    let accept = |status, text: String| match status {
        // This node has no series yet.
        503 => Err(text.trim_end().to_owned()),
        _ => Ok((status, text)),
    };
    let result = node_http::get_hedged(connect, &path, accept).await;
    let (endpoint, (status, body)) =
        result.map_err(|failed| unreachable_message(&failed.reasons))?;
    if let Some(error) = node_http::rejection_message(status, &body, "synod/api/series") {
        return Err(error);
    }
    let response: Value = serde_json::from_str(&body).map_err(|_| {
        format!("{endpoint} does not store metrics (is `monitor` set to false?): {body}")
    })?;
    let warnings = items(&response["warnings"]).iter().map(|w| as_text(w).to_owned()).collect();
    match response["error"].as_str() {
        Some(error) => Err(error.to_owned()),
        None => Ok((response["data"].clone(), warnings)),
    }
}

impl QueryArgs {
    pub(crate) async fn run(self) -> CliResult {
        let end = self.time.unwrap_or_else(now_s);
        let start = self.since.or(self.range.map(|range| end - range));
        if start.is_some_and(|start| start >= end) {
            return Err("--since must be earlier than now, or than --time".into());
        }
        let steps = start
            .map(|start| Steps { start, step: self.step.unwrap_or((end - start) / DEFAULT_STEPS) });

        let mut params = vec![("query", self.query.clone()), ("coverage", "1".into())];
        let path = match &steps {
            Some(Steps { start, step }) => {
                let times = [("start", start), ("end", &end), ("step", step)];
                params.extend(times.map(|(name, seconds)| (name, seconds.to_string())));
                "/api/v1/query_range"
            }
            None => {
                params.extend(self.time.map(|time| ("time", time.to_string())));
                "/api/v1/query"
            }
        };

        let print = |data: &Value| {
            print_result(data, steps.as_ref());
            if let Some(note) = coverage_note(&data["coverage"]) {
                synod_cli_base::note(&note);
            }
        };
        print_data(&self.connect, path, &params, print).await
    }
}

fn print_result(data: &Value, steps: Option<&Steps>) {
    match (as_text(&data["resultType"]), items(&data["result"]), steps) {
        ("scalar" | "string", ..) => line!("{}", as_text(&data["result"][1])),
        (_, [], _) => line!("nothing matches"),
        ("matrix", results, Some(steps)) => results.iter().for_each(|one| print_range(one, steps)),
        ("matrix", results, None) => {
            results.iter().flat_map(sample_lines).for_each(|text| line!("{text}"));
        }
        (_, results, _) => print_table(results),
    }
}

pub(super) fn as_text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the items of a JSON array, or none for another value.
pub(super) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Formats a series' labels in PromQL notation.
fn format_labels(series: &Value) -> String {
    let labels = series["metric"].as_object().into_iter().flatten();
    synod_promql::Labels::new(labels.map(|(n, v)| (&**n, as_text(v)))).to_string()
}

/// Says how much of the query's longest range has data, if that is clearly less than all.
fn coverage_note(coverage: &Value) -> Option<String> {
    let covered = format_age(coverage["covered_ms"].as_u64()?);
    let range = synod_promql::format_duration(coverage["range_ms"].as_i64()?);
    Some(format!("the data covers only {covered} of the range [{range}]"))
}

/// Lists the samples of a range vector's series, each with its time in UTC.
fn sample_lines(series: &Value) -> Vec<String> {
    let floats = items(&series["values"]).iter().map(|it| (&it[0], as_text(&it[1]).to_owned()));
    let histograms = items(&series["histograms"]).iter().map(|it| (&it[0], histogram_text(&it[1])));

    let in_ms =
        |(time, value): (&Value, String)| Some(((time.as_f64()? * 1e3).round() as u64, value));
    let mut samples = Vec::from_iter(floats.chain(histograms).filter_map(in_ms));
    samples.sort();

    let lines =
        samples.iter().map(|(ms, value)| format!("  {}  {value}", format_timestamp_ms(*ms)));
    [format_labels(series)].into_iter().chain(lines).collect()
}

fn print_table(results: &[Value]) {
    let value = |s: &Value| match s.get("histogram") {
        Some(histogram) => histogram_text(&histogram[1]),
        None => as_text(&s["value"][1]).to_owned(),
    };
    let rows: Vec<(String, String)> =
        results.iter().map(|s| (format_labels(s), value(s))).collect();
    let width = rows.iter().map(|(name, _)| name.chars().count()).max().unwrap_or(0);
    for (name, value) in rows {
        line!("{name:<width$}  {value}");
    }
}

/// Formats a native histogram as the PromQL docs do, with each bucket's bounds.
fn histogram_text(histogram: &Value) -> String {
    let count = as_text(&histogram["count"]);
    let sum = as_text(&histogram["sum"]);
    let mut text = format!("{{count:{count}, sum:{sum}");
    for bucket in items(&histogram["buckets"]) {
        // The boundary rule says which bounds are inclusive.
        let (open, close) = match bucket[0].as_u64() {
            Some(0) => ('(', ']'),
            Some(1) => ('[', ')'),
            Some(2) => ('(', ')'),
            _ => ('[', ']'),
        };
        let lower = as_text(&bucket[1]);
        let upper = as_text(&bucket[2]);
        let count = as_text(&bucket[3]);
        text += &format!(", {open}{lower},{upper}{close}:{count}");
    }
    text + "}"
}

/// The start and step of a range query, in seconds.
struct Steps {
    start: f64,
    step: f64,
}

impl Steps {
    /// Aligns samples to steps, filling gaps with NaN.
    fn align(&self, samples: impl Iterator<Item = (f64, f64)>) -> Vec<f64> {
        let mut values = Vec::new();
        for (time, value) in samples {
            let index = ((time - self.start) / self.step).round().max(0.0) as usize;
            // A response cannot exceed the server's step limit.
            if index >= values.len() && index < STEPS_MAX {
                values.resize(index + 1, f64::NAN);
            }
            if let Some(slot) = values.get_mut(index) {
                *slot = value;
            }
        }
        values
    }
}

fn print_range(series: &Value, steps: &Steps) {
    let aligned_values = |name: &str, value: fn(&Value) -> &Value| {
        let points = items(&series[name]).iter();
        let samples =
            points.filter_map(|v| Some((v[0].as_f64()?, as_text(value(&v[1])).parse().ok()?)));
        steps.align(samples)
    };
    let values = match series["histograms"].is_array() {
        // Plot the number of observations.
        true => aligned_values("histograms", |histogram| &histogram["count"]),
        false => aligned_values("values", |value| value),
    };
    let finite = || values.iter().copied().filter(|v| v.is_finite());
    let (min, max) =
        finite().fold((f64::INFINITY, f64::NEG_INFINITY), |(l, m), v| (l.min(v), m.max(v)));
    line!("{}", format_labels(series));
    let last = values.last().copied().unwrap_or(f64::NAN);
    // Start the scale at 0 for positive values, so bar heights are proportional.
    let bars = sparkline(&values, min.min(0.0), max);
    let prefix = if series["histograms"].is_array() { "histogram counts: " } else { "" };
    line!(
        "  {bars}  {prefix}{} to {}, last {}",
        format_number(min),
        format_number(max),
        format_number(last)
    );
}

/// Formats a number with about four significant digits.
fn format_number(v: f64) -> String {
    if v == v.trunc() || !v.is_finite() {
        return v.to_string();
    }
    let digits = (3 - v.abs().log10().floor() as i32).clamp(0, 12) as usize;
    format!("{v:.digits$}")
}

/// Renders a sparkline with one bar per value.
pub(super) fn sparkline(values: &[f64], min: f64, max: f64) -> String {
    let bar = |v: &f64| {
        if !v.is_finite() {
            return ' ';
        }
        let share = if max > min { (v - min) / (max - min) } else { 0.0 };
        BARS[((share * 7.0).round() as usize).min(7)]
    };
    values.iter().map(bar).collect()
}

/// Runs `synod targets`.
pub(super) async fn targets(connect: &ConnectArgs) -> CliResult {
    let row = |t: &Value| {
        let duration_ms = t["lastScrapeDuration"].as_f64().unwrap_or(0.0) * 1_000.0;
        let labels = &t["labels"];
        let error = as_text(&t["lastError"]);
        let colon = if error.is_empty() { "" } else { ": " };
        let scrape_summary =
            format!("every {}, took {duration_ms:.1} ms", as_text(&t["scrapeInterval"]));
        let text = |value: &Value| as_text(value).to_owned();
        [
            text(&t["health"]),
            text(&labels["instance"]),
            text(&labels["job"]),
            text(&t["discoveredLabels"][NODE]),
            format!("{scrape_summary}{colon}{error}"),
        ]
    };
    let headings = ["HEALTH", "INSTANCE", "JOB", "NODE", "SCRAPES"];
    let print =
        |data: &Value| table::print(headings, items(&data["activeTargets"]).iter().map(row));
    print_data(connect, "/api/v1/targets", &[], print).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sparkline_scales_from_minimum_to_maximum() {
        assert_eq!(sparkline(&[0.0, 3.5, f64::NAN, 7.0], 0.0, 7.0), "▁▅ █");
        assert_eq!(sparkline(&[2.0, 2.0], 2.0, 2.0), "▁▁");
        let formatted = [3.0, 0.0288888, 1234.56, -1.5, f64::NAN].map(format_number);
        assert_eq!(formatted, ["3", "0.02889", "1235", "-1.500", "NaN"]);
    }

    #[test]
    fn sparkline_keeps_gaps_and_shows_nonzero_constants() {
        let steps = Steps { start: 100.0, step: 5.0 };
        let values = steps.align([(100.0, 1.0), (105.0, 1.0), (120.0, 1.0)].into_iter());
        assert_eq!(sparkline(&values, 0.0, 1.0), "██  █");
        assert_eq!(steps.align([(1e300, 1.0)].into_iter()), [0.0; 0]);
    }

    #[test]
    fn range_vector_lists_its_samples_with_their_zone() {
        let series =
            serde_json::json!({"metric": {"__name__": "x"}, "values": [[0.5, "1"], [60, "2"]]});
        assert_eq!(
            sample_lines(&series),
            ["x", "  1970-01-01T00:00:00.500Z  1", "  1970-01-01T00:01:00.000Z  2"]
        );
    }

    #[test]
    fn time_may_have_an_offset() {
        assert_eq!(["1970-01-02T08:00:00+08:00", "86400"].map(parse_time), [Ok(86_400.0); 2]);
        assert!(parse_time("NaN").is_err());
    }

    #[test]
    fn histogram_is_shown_with_bucket_bounds() {
        let histogram = serde_json::json!({"count": "6", "sum": "2.5", "buckets": [
            [1, "-2", "-1", "3"], [3, "-0.001", "0.001", "1"], [0, "0.5", "1", "2"]]});
        assert_eq!(
            histogram_text(&histogram),
            "{count:6, sum:2.5, [-2,-1):3, [-0.001,0.001]:1, (0.5,1]:2}"
        );
        assert_eq!(
            histogram_text(&serde_json::json!({"count": "0", "sum": "0"})),
            "{count:0, sum:0}"
        );
    }
}
