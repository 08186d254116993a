//! Unit tests of rule files, in promtool's format.

mod notation;
mod run;
mod store;

pub use notation::{labels as read_labels, values as read_values};
pub use run::{TestOutcome, run};
#[cfg(test)]
pub(crate) use store::MemoryStore;

use crate::file::{FileError, FilePosition, duration};
use crate::{SampleValue, yaml};
use serde::Deserialize;
use serde_saphyr::Spanned;
use std::collections::{BTreeMap, BTreeSet};
use synod_promql::{Labels, Node, parse};

/// The default evaluation interval, in ms.
const DEFAULT_INTERVAL_MS: i64 = 60_000;
/// Maximum number of evaluations per test.
const STEPS_MAX: i64 = 1_000_000;

/// A validated test file.
#[derive(Clone, Debug)]
pub struct TestFile {
    /// Rule file globs. Relative paths start at this file's directory.
    pub rule_files: Vec<String>,
    /// The evaluation interval, in ms.
    pub interval: i64,
    /// Group names in evaluation order, where the order matters.
    pub order: Vec<String>,
    /// Whether to compare numbers with a tolerance.
    pub fuzzy: bool,
    /// The tests, in file order.
    pub tests: Vec<RuleTest>,
}

/// One test: input series and the expected alerts and query results.
#[derive(Clone, Debug)]
pub struct RuleTest {
    /// Its name; may be empty.
    pub name: String,
    pub position: FilePosition,
    pub(crate) interval: i64,
    pub(crate) start: i64,
    pub(crate) series: Vec<(Labels, Vec<Option<SampleValue>>)>,
    pub(crate) alerts: Vec<AlertTest>,
    pub(crate) queries: Vec<QueryTest>,
    pub(crate) external_labels: Labels,
    pub(crate) external_url: String,
}

/// The alerts with a given name that should be firing at a given time.
#[derive(Clone, Debug)]
pub(crate) struct AlertTest {
    pub eval_time_ms: i64,
    pub name: String,
    pub expected: Vec<(Labels, Labels)>,
}

/// The expected result of a query at a given time.
#[derive(Clone, Debug)]
pub(crate) struct QueryTest {
    pub eval_time_ms: i64,
    pub text: String,
    pub node: Node,
    pub expected: Vec<(Labels, SampleValue)>,
}

type RawLabels = Option<BTreeMap<String, Option<String>>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawFile {
    #[serde(default)]
    rule_files: Option<Vec<String>>,
    #[serde(default)]
    evaluation_interval: Option<String>,
    #[serde(default)]
    group_eval_order: Option<Vec<String>>,
    #[serde(default)]
    fuzzy_compare: Option<bool>,
    #[serde(default)]
    tests: Option<Vec<Spanned<RawTest>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawTest {
    #[serde(default)]
    name: Option<String>,
    #[serde(default)]
    interval: Option<String>,
    #[serde(default)]
    start_timestamp: Option<f64>,
    #[serde(default)]
    input_series: Option<Vec<Spanned<RawSeries>>>,
    #[serde(default)]
    alert_rule_test: Option<Vec<Spanned<RawAlertTest>>>,
    #[serde(default)]
    promql_expr_test: Option<Vec<Spanned<RawQueryTest>>>,
    #[serde(default)]
    external_labels: RawLabels,
    #[serde(default)]
    external_url: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawSeries {
    series: String,
    #[serde(default)]
    values: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawAlertTest {
    #[serde(default)]
    eval_time: Option<String>,
    #[serde(default)]
    alertname: Option<String>,
    #[serde(default)]
    exp_alerts: Option<Vec<RawAlert>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawAlert {
    #[serde(default)]
    exp_labels: RawLabels,
    #[serde(default)]
    exp_annotations: RawLabels,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawQueryTest {
    expr: String,
    #[serde(default)]
    eval_time: Option<String>,
    #[serde(default)]
    exp_samples: Option<Vec<RawSample>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawSample {
    #[serde(default)]
    labels: Option<String>,
    #[serde(default)]
    value: Option<f64>,
    #[serde(default)]
    histogram: Option<String>,
}

fn fail(position: FilePosition, message: String) -> FileError {
    FileError { position: Some(position), rule: None, message }
}

fn position_of<T>(spanned: &Spanned<T>) -> FilePosition {
    FilePosition { line: spanned.referenced.line(), column: spanned.referenced.column() }
}

fn labels_of(texts: RawLabels) -> Labels {
    let pairs = texts.unwrap_or_default().into_iter();
    Labels::new(pairs.map(|(n, v)| (n, v.unwrap_or_default())))
}

fn duration_or(text: Option<&str>, default: i64) -> Result<i64, String> {
    match text.filter(|t| !t.is_empty()) {
        None => Ok(default),
        Some(text) => {
            duration(text).ok_or_else(|| format!("not a valid duration string: {text:?}"))
        }
    }
}

impl TestFile {
    pub fn parse(text: &str) -> Result<TestFile, FileError> {
        let raw: Option<RawFile> = yaml(text)?;
        let Some(raw) = raw else {
            return Err(fail(FilePosition { line: 1, column: 1 }, "the file is empty".into()));
        };
        let file_error = |message| FileError { position: None, rule: None, message };
        let interval = duration_or(raw.evaluation_interval.as_deref(), 0).map_err(file_error)?;
        let interval = if interval == 0 { DEFAULT_INTERVAL_MS } else { interval };
        let order = raw.group_eval_order.unwrap_or_default();
        let mut seen = BTreeSet::new();
        if let Some(duplicated) = order.iter().find(|name| !seen.insert(*name)) {
            return Err(file_error(format!(
                "group name repeated in evaluation order: {duplicated}"
            )));
        }
        let tests = raw.tests.unwrap_or_default().into_iter().map(|t| build_test(t, interval));
        Ok(TestFile {
            rule_files: raw.rule_files.unwrap_or_default(),
            interval,
            order,
            fuzzy: raw.fuzzy_compare.unwrap_or(false),
            tests: tests.collect::<Result<_, _>>()?,
        })
    }
}

fn build_test(raw: Spanned<RawTest>, eval_interval: i64) -> Result<RuleTest, FileError> {
    let position = position_of(&raw);
    let raw = raw.value;
    let interval =
        duration_or(raw.interval.as_deref(), 0).map_err(|reason| fail(position, reason))?;
    let interval = if interval == 0 { eval_interval } else { interval };
    let mut series = Vec::new();
    for input in raw.input_series.unwrap_or_default() {
        let position = position_of(&input);
        let labels =
            notation::labels(&input.value.series).map_err(|reason| fail(position, reason))?;
        let values = notation::values(input.value.values.as_deref().unwrap_or_default());
        series.push((labels, values.map_err(|reason| fail(position, reason))?));
    }
    let alerts = raw.alert_rule_test.unwrap_or_default().into_iter().map(alert_test);
    let alerts: Vec<AlertTest> = alerts.collect::<Result<_, _>>()?;
    let queries = raw.promql_expr_test.unwrap_or_default().into_iter().map(query_test);
    let queries: Vec<QueryTest> = queries.collect::<Result<_, _>>()?;
    let last_eval_ms = alerts
        .iter()
        .map(|t| t.eval_time_ms)
        .chain(queries.iter().map(|t| t.eval_time_ms))
        .max()
        .unwrap_or(0);
    if last_eval_ms / eval_interval > STEPS_MAX {
        return Err(fail(position, format!("more than {STEPS_MAX} evaluations")));
    }
    let start = raw.start_timestamp.unwrap_or(0.0) * 1_000.0;
    if !start.is_finite() || start.abs() > 1e15 {
        return Err(fail(position, "start_timestamp is out of bounds".into()));
    }
    Ok(RuleTest {
        name: raw.name.unwrap_or_default(),
        position,
        interval,
        start: start as i64,
        series,
        alerts,
        queries,
        external_labels: labels_of(raw.external_labels),
        external_url: raw.external_url.unwrap_or_default(),
    })
}

fn alert_test(raw: Spanned<RawAlertTest>) -> Result<AlertTest, FileError> {
    let position = position_of(&raw);
    let time =
        duration_or(raw.value.eval_time.as_deref(), 0).map_err(|reason| fail(position, reason))?;
    let name = raw.value.alertname.filter(|n| !n.is_empty());
    let name = name.ok_or_else(|| fail(position, "alertname is missing".into()))?;
    let expected = raw.value.exp_alerts.unwrap_or_default().into_iter();
    let expected = expected
        .map(|e| (labels_of(e.exp_labels).with("alertname", &name), labels_of(e.exp_annotations)));
    Ok(AlertTest { eval_time_ms: time, expected: expected.collect(), name })
}

fn query_test(raw: Spanned<RawQueryTest>) -> Result<QueryTest, FileError> {
    let position = position_of(&raw);
    let raw = raw.value;
    let time = duration_or(raw.eval_time.as_deref(), 0).map_err(|reason| fail(position, reason))?;
    let node = parse(&raw.expr)
        .map_err(|e| fail(position, format!("{:?}: {}", raw.expr, e.render(&raw.expr))))?;
    let mut expected = Vec::new();
    for sample in raw.exp_samples.unwrap_or_default() {
        let value = match &sample.histogram {
            None => SampleValue::Number(sample.value.unwrap_or(0.0)),
            Some(text) => {
                let histogram =
                    notation::histogram(text).map_err(|reason| fail(position, reason))?;
                SampleValue::Histogram(histogram.into())
            }
        };
        let labels = notation::labels(sample.labels.as_deref().unwrap_or_default());
        expected.push((labels.map_err(|reason| fail(position, reason))?, value));
    }
    Ok(QueryTest { eval_time_ms: time, text: raw.expr, node, expected })
}

#[cfg(test)]
mod tests;
