//! The query evaluator.

mod aggregate;
mod binary;
mod call;
mod classic_histogram;
mod column;
mod info;
mod label_functions;
mod limit_ratio;
mod native_histogram;
mod over_time;
mod range_modifiers;
mod resets;
mod select;

use crate::ast::{
    Aggregation, AtModifier, BinaryOp, Expr, Node, RangeModifier, TimeModifiers, ValueType,
};
use crate::duration_expr::resolve_durations;
use crate::labels::{Labels, Matcher};
use crate::native::HistogramSample;
use crate::{Error, ErrorKind};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) use aggregate::format_float;
pub use column::Column;
pub(crate) use column::StepValue;

/// The staleness marker that ends a series: a NaN with exactly these bits.
pub const STALE: f64 = f64::from_bits(0x7ff0_0000_0000_0002);
/// Marks a step without a value in a column.
pub const ABSENT: f64 = STALE;

/// Returns whether a value is the staleness marker rather than a number or another NaN.
pub fn is_stale(value: f64) -> bool {
    value.to_bits() == STALE.to_bits()
}

/// Maximum magnitude of a query time, in ms. Leaves headroom for ranges and steps.
const TIME_MAX: i64 = i64::MAX / 4;

/// A float sample.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sample {
    /// Unix time, in ms.
    pub timestamp_ms: i64,
    pub value: f64,
}

/// A series with its samples in time order.
#[derive(Clone, Debug)]
pub struct Series {
    pub labels: Labels,
    /// Its float samples, including staleness markers.
    pub samples: Vec<Sample>,
    /// Its histogram samples, usually none. Timestamps are unique across both kinds.
    pub histograms: Vec<HistogramSample>,
}

impl Series {
    /// Creates a series with only float samples.
    pub fn new(labels: Labels, samples: Vec<Sample>) -> Series {
        Series { labels, samples, histograms: Vec::new() }
    }

    /// Returns whether the series has no samples.
    pub fn is_empty(&self) -> bool {
        self.samples.is_empty() && self.histograms.is_empty()
    }

    /// Returns the series' cost against the sample limit. A histogram counts by its size.
    pub fn weight(&self) -> usize {
        self.samples.len() + self.histograms.iter().map(|h| h.value.weight()).sum::<usize>()
    }
}

/// Number of window samples processed between cancellation checks. Takes well under a millisecond.
const CANCEL_CHECK_SAMPLES: usize = 1 << 17;

/// A source of series data.
pub trait SeriesSource {
    /// Returns the series that satisfy all matchers, with their samples in `from..=to`.
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String>;

    /// Returns whether to cancel the query, because it timed out or the client is gone.
    fn is_cancelled(&self) -> bool {
        false
    }

    /// Reserves memory for the total number of samples that the query holds, or returns why the
    /// query must fail. After one error, every later call must fail too.
    fn reserve(&self, _samples: usize) -> Result<(), String> {
        Ok(())
    }
}

/// Limits and defaults for a query.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of samples in memory at once, counting inputs and results.
    pub samples: usize,
    /// The lookback delta of instant selectors, in ms.
    pub lookback: i64,
    /// The default subquery step, in ms.
    pub subquery_step: i64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { samples: 50_000_000, lookback: 300_000, subquery_step: 60_000 }
    }
}

/// The evaluation times of a query: `start`, `start + step`, …, `end`, in ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueryRange {
    /// The time of the first step.
    pub start: i64,
    /// The inclusive upper bound on step times.
    pub end: i64,
    /// The interval between steps.
    pub step: i64,
}

impl QueryRange {
    /// Creates an instant query.
    pub fn instant(timestamp_ms: i64) -> QueryRange {
        QueryRange { start: timestamp_ms, end: timestamp_ms, step: 1 }
    }

    /// Returns the number of steps.
    pub fn steps(&self) -> usize {
        if self.end < self.start {
            0
        } else {
            ((self.end - self.start) / self.step.max(1)) as usize + 1
        }
    }

    pub fn step_time(&self, step: usize) -> i64 {
        self.start + step as i64 * self.step
    }
}

/// A query result.
#[derive(Clone, Debug)]
pub enum QueryValue {
    /// A number at each step.
    Scalar(Vec<f64>),
    /// A string.
    Text(String),
    /// Series with their values at the steps, in `sort` order if requested.
    Vector(Vec<Series>),
    /// A range vector, from a top-level range selector.
    Matrix(Vec<Series>),
}

/// An intermediate value during evaluation.
#[derive(Clone, Debug)]
pub enum Value {
    /// A number at each step.
    Scalar(Vec<f64>),
    /// A string.
    Text(String),
    /// An instant vector at each step.
    Vector(Vec<Column>),
}

/// The input of a range function: series and their window boundaries.
pub(crate) struct Windows {
    pub(crate) series: Vec<Series>,
    pub(crate) range: i64,
    /// The end of each step's window.
    pub(crate) ends: Vec<i64>,
}

/// Maximum number of annotations per query. Users see fewer.
const ANNOTATIONS_MAX: usize = 1_000;

/// The state of one evaluation.
pub(crate) struct Evaluator<'a> {
    source: &'a dyn SeriesSource,
    limits: Limits,
    /// The top-level query's time range.
    outer: QueryRange,
    charged: Cell<usize>,
    /// Memory, in samples, that does not count against the limit on samples.
    uncounted: Cell<usize>,
    /// Window samples processed since the last cancellation check.
    since_check: Cell<usize>,
    /// Total samples that steps have read, if statistics were requested.
    samples_read: Option<Cell<u64>>,
    coverage: Cell<Option<Coverage>>,
    cancelled: Cell<bool>,
    annotations: RefCell<BTreeSet<Annotation>>,
    /// The histogram data that the enclosing expression needs.
    histogram_needs: Cell<resets::HistogramNeeds>,
}

/// A warning or info annotation on a query result.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Annotation {
    /// The byte offset of the relevant expression in the query.
    pub offset: usize,
    /// True for a warning, false for an info annotation.
    pub is_warning: bool,
    /// The message.
    pub text: String,
}

/// Evaluates a query.
pub fn evaluate(
    node: &Node,
    query: QueryRange,
    source: &dyn SeriesSource,
    limits: Limits,
) -> Result<QueryValue, Error> {
    evaluate_annotated(node, query, source, limits).map(|(result, _)| result)
}

/// Evaluates a query and also returns its annotations, in query order.
pub fn evaluate_annotated(
    node: &Node,
    query: QueryRange,
    source: &dyn SeriesSource,
    limits: Limits,
) -> Result<(QueryValue, Vec<Annotation>), Error> {
    let node = resolve_durations(node, query)?;
    let eval = Evaluator::new(query, source, limits, None);
    let result = eval.run(&node, query)?;
    Ok((result, eval.annotations.into_inner().into_iter().collect()))
}

/// Query statistics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SampleStats {
    /// Samples read, counted once for each step that read them.
    pub read: u64,
    /// Samples that were counted against the limit.
    pub peak: u64,
    /// Set if the data covers clearly less than the query's longest range.
    pub shortfall: Option<Coverage>,
}

/// How far back the oldest selected sample reaches in a range, at the last step.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Coverage {
    pub range_ms: i64,
    pub covered_ms: i64,
}

/// Like [`evaluate_annotated`], but also returns statistics.
pub fn evaluate_with_stats(
    node: &Node,
    query: QueryRange,
    source: &dyn SeriesSource,
    limits: Limits,
) -> Result<(QueryValue, Vec<Annotation>, SampleStats), Error> {
    let node = resolve_durations(node, query)?;
    let eval = Evaluator::new(query, source, limits, Some(Cell::new(0)));
    let result = eval.run(&node, query)?;
    let read = eval.samples_read.as_ref().map_or(0, Cell::get);

    // Even a complete range lacks the time between its start and its first sample.
    let shortfall = eval.coverage.get().filter(|Coverage { range_ms, covered_ms }| {
        range_ms - covered_ms > limits.lookback.max(range_ms / 10)
    });
    let counts = SampleStats { read, peak: eval.charged.get() as u64, shortfall };
    Ok((result, eval.annotations.into_inner().into_iter().collect(), counts))
}

impl<'a> Evaluator<'a> {
    fn new(
        outer: QueryRange,
        source: &'a dyn SeriesSource,
        limits: Limits,
        samples_read: Option<Cell<u64>>,
    ) -> Evaluator<'a> {
        let (charged, since_check, cancelled) = Default::default();
        let (annotations, needs, uncounted) = Default::default();
        Evaluator {
            source,
            limits,
            outer,
            charged,
            uncounted,
            since_check,
            samples_read,
            coverage: Cell::new(None),
            cancelled,
            annotations,
            histogram_needs: needs,
        }
    }
}

impl Evaluator<'_> {
    fn run(&self, node: &Node, query: QueryRange) -> Result<QueryValue, Error> {
        if query.start.min(query.end) < -TIME_MAX || query.start.max(query.end) > TIME_MAX {
            return Err(Error::execution("the time of the query is out of bounds"));
        }
        if node.kind() == ValueType::Matrix {
            if query.steps() != 1 {
                return Err(Error {
                    kind: ErrorKind::Parse,
                    span: None,
                    message: "invalid expression type \"range vector\" for range query, must be Scalar or \
                          instant Vector"
                        .into(),
                });
            }
            let result = self.matrix(node, query)?;
            self.charge(0)?;
            return Ok(result);
        }
        let value = self.value(node, query)?;
        // Report a limit or timeout that the last step hit.
        self.charge(0)?;
        Ok(match value {
            Value::Scalar(values) => QueryValue::Scalar(values),
            Value::Text(text) => QueryValue::Text(text),
            Value::Vector(columns) => QueryValue::Vector(
                self.merge_columns(columns)?
                    .into_iter()
                    .map(|column| column.into_series(query))
                    .filter(|s| !s.is_empty())
                    .collect(),
            ),
        })
    }

    fn matrix(&self, node: &Node, query: QueryRange) -> Result<QueryValue, Error> {
        if let Some(selector) = range_modifiers::modified_selector(node) {
            return self.modified_matrix(node, selector, query).map(QueryValue::Matrix);
        }
        let windows = self.windows(node, query)?;
        let range = windows.range;
        let end = windows.ends[0];
        let in_window = |timestamp: i64| timestamp > end - range && timestamp <= end;
        let series = windows.series.into_iter().map(|mut s| {
            s.samples.retain(|s| in_window(s.timestamp_ms) && !is_stale(s.value));
            s.histograms.retain(|h| in_window(h.timestamp_ms));
            s
        });
        Ok(QueryValue::Matrix(series.filter(|s| !s.is_empty()).collect()))
    }

    /// Adds an annotation for a part of the query, ignoring duplicates.
    pub(crate) fn annotate(&self, node: &Node, is_warning: bool, text: String) {
        let mut notes = self.annotations.borrow_mut();
        if notes.len() < ANNOTATIONS_MAX {
            notes.insert(Annotation { offset: node.span.start, is_warning, text });
        }
    }

    /// Warns if a quantile is not between 0 and 1.
    pub(crate) fn check_quantile(&self, node: &Node, q: &[f64]) {
        let is_invalid = |q: &&f64| q.is_nan() || **q < 0.0 || **q > 1.0;
        if let Some(q) = q.iter().find(is_invalid) {
            let q = aggregate::format_float(*q);
            self.annotate(node, true, format!("quantile value should be between 0 and 1, got {q}"));
        }
    }

    /// Warns if a ratio is outside -1 to 1.
    fn check_ratio(&self, node: &Node, ratios: &[f64]) {
        if let Some(ratio) = ratios.iter().find(|ratio| ratio.abs() > 1.0) {
            let got = aggregate::format_float(*ratio);
            let max = ratio.signum();
            let text = "ratio value should be between -1 and 1";
            self.annotate(node, true, format!("{text}, got {got}, capping to {max}"));
        }
    }

    /// Adds to the statistic of samples read.
    fn count_read(&self, count: impl FnOnce() -> u64) {
        if let Some(seen) = &self.samples_read {
            seen.set(seen.get() + count());
        }
    }

    /// Counts samples against the limit.
    fn charge(&self, samples: usize) -> Result<(), Error> {
        self.charged.set(self.charged.get().saturating_add(samples));
        if self.charged.get() > self.limits.samples {
            let message =
                "query processing would load too many samples into memory in query execution";
            return Err(Error::execution(message));
        }
        let total = self.charged.get().saturating_add(self.uncounted.get());
        self.source.reserve(total).map_err(Error::execution)?;
        if self.cancelled.get() || self.source.is_cancelled() {
            let message = "query timed out in expression evaluation".into();
            return Err(Error { kind: ErrorKind::Timeout, span: None, message });
        }
        Ok(())
    }

    /// Reserves memory for one value per series and step. A value is half the size of a sample.
    fn reserve_columns(&self, series: usize, query: QueryRange) -> Result<(), Error> {
        let samples = series.saturating_mul(query.steps()) / 2;
        self.uncounted.set(self.uncounted.get().saturating_add(samples));
        self.charge(0)
    }

    /// Returns whether the query is cancelled, polling the source periodically. Call it before
    /// processing `samples` more samples. On cancellation, produce no value: the next `charge`
    /// reports the error.
    pub(crate) fn poll_cancelled(&self, samples: usize) -> bool {
        let examined = self.since_check.get() + samples + 1;
        self.since_check.set(examined);
        if examined >= CANCEL_CHECK_SAMPLES {
            self.since_check.set(0);
            self.cancelled.set(self.cancelled.get() || self.source.is_cancelled());
        }
        self.cancelled.get()
    }

    /// Counts a computed histogram against the limit. Over the limit it is dropped, and the next
    /// `charge` reports the error.
    pub(crate) fn charge_histogram(&self, value: StepValue) -> StepValue {
        match &value {
            StepValue::Histogram(h) if self.charge(h.weight()).is_err() => StepValue::Absent,
            _ => value,
        }
    }

    /// Evaluates an expression at all steps.
    pub(crate) fn value(&self, node: &Node, query: QueryRange) -> Result<Value, Error> {
        self.with_needs(node, || self.eval_node(node, query))
    }

    fn eval_node(&self, node: &Node, query: QueryRange) -> Result<Value, Error> {
        let steps = query.steps();
        self.charge(steps)?;
        match &node.expr {
            Expr::Number(n) => Ok(Value::Scalar(vec![*n; steps])),
            Expr::Text(t) => Ok(Value::Text(t.clone())),
            Expr::Paren(inner) | Expr::Plus(inner) => self.value(inner, query),
            Expr::Minus(inner) => Ok(match self.value(inner, query)? {
                Value::Scalar(values) => Value::Scalar(values.into_iter().map(|v| -v).collect()),
                Value::Vector(mut columns) => {
                    for column in &mut columns {
                        let present = column.values.iter_mut().filter(|v| !is_stale(**v));
                        present.for_each(|v| *v = -*v);
                        column.map_histograms(|h| h.scaled(-1.0));
                        column.labels = column.labels.without_name();
                    }
                    Value::Vector(self.merge_columns(columns)?)
                }
                text => text,
            }),
            Expr::Vector(selector) if selector.modifier == RangeModifier::Smoothed => {
                Ok(Value::Vector(self.select_smoothed(node, selector, query)?))
            }
            Expr::Vector(selector) => Ok(Value::Vector(self.instant(selector, query)?)),
            Expr::Call { function, args } => {
                self.warn_range_sort(node, function.name, query);
                self.call(function.name, args, query)
            }
            Expr::Aggregate { op, param, inner, grouping } => {
                let columns = self.vector(inner, query)?;
                let node = param;
                let param = node.as_ref().map(|p| self.value(p, query)).transpose()?;
                if let (Aggregation::Quantile, Some(node), Some(Value::Scalar(q))) =
                    (op, node, &param)
                {
                    self.check_quantile(node, q);
                }
                if let (Aggregation::LimitRatio, Some(node), Some(Value::Scalar(ratios))) =
                    (op, node, &param)
                {
                    self.check_ratio(node, ratios);
                }
                let spec = aggregate::AggregateSpec { op: *op, grouping, node: inner };
                Ok(Value::Vector(self.aggregate(spec, param, columns, query)?))
            }
            Expr::Binary { op, left, right, returns_bool, matching } => {
                let left = self.value(left, query)?;
                let right = self.value(right, query)?;
                let spec =
                    binary::BinarySpec { op: *op, returns_bool: *returns_bool, matching, node };
                self.binary(spec, left, right)
            }
            Expr::Matrix { .. } | Expr::Subquery { .. } => {
                Err(Error::execution("a range vector cannot be used here"))
            }
        }
    }

    pub(crate) fn vector(&self, node: &Node, query: QueryRange) -> Result<Vec<Column>, Error> {
        match self.value(node, query)? {
            Value::Vector(columns) => Ok(columns),
            _ => Err(Error::execution("an instant vector is expected")),
        }
    }

    pub(crate) fn scalar(&self, node: &Node, query: QueryRange) -> Result<Vec<f64>, Error> {
        match self.value(node, query)? {
            Value::Scalar(values) => Ok(values),
            _ => Err(Error::execution("a scalar is expected")),
        }
    }

    /// Applies a function to each value and drops metric names.
    pub(crate) fn map(
        &self,
        columns: Vec<Column>,
        transform: impl Fn(f64) -> f64,
    ) -> Result<Vec<Column>, Error> {
        self.map_steps(columns, |_, v| transform(v))
    }

    /// Like [`Evaluator::map`], but also passes the step index.
    pub(crate) fn map_steps(
        &self,
        columns: Vec<Column>,
        transform: impl Fn(usize, f64) -> f64,
    ) -> Result<Vec<Column>, Error> {
        let mapped = columns.into_iter().map(|c| {
            let values = c.values.into_iter().enumerate();
            let values = values.map(|(i, v)| if is_stale(v) { ABSENT } else { transform(i, v) });
            Column::new(c.labels.without_name(), values.collect())
        });
        self.merge_columns(mapped.filter(|c| !c.is_empty()).collect())
    }

    /// Merges columns with equal labels. Fails if two have a value at the same step.
    pub(crate) fn merge_columns(&self, columns: Vec<Column>) -> Result<Vec<Column>, Error> {
        // Selectors return their series in order, and most functions keep it.
        if columns.is_sorted_by(|left, right| left.labels < right.labels) {
            return Ok(columns);
        }

        let mut positions: BTreeMap<Labels, usize> = BTreeMap::new();
        let mut merged: Vec<Column> = Vec::with_capacity(columns.len());
        for column in columns {
            match positions.get(&column.labels) {
                None => {
                    positions.insert(column.labels.clone(), merged.len());
                    merged.push(column);
                }
                Some(&index) => {
                    if !merged[index].merge(column) {
                        let reason = "vector cannot contain metrics with the same labelset";
                        return Err(Error::execution(reason));
                    }
                }
            }
        }
        Ok(merged)
    }

    /// Applies the `@` and `offset` modifiers to the time `step`.
    pub(crate) fn apply_time(&self, modifiers: &TimeModifiers, step: i64) -> i64 {
        let timestamp_ms = match modifiers.at {
            None => step,
            Some(AtModifier::Time(t)) => t,
            Some(AtModifier::Start) => self.outer.start,
            Some(AtModifier::End) => self.outer.end,
        };
        timestamp_ms.saturating_sub(modifiers.offset).clamp(-TIME_MAX, TIME_MAX)
    }
}

/// Applies an operator to two floats. Returns `None` for a false comparison.
pub(crate) fn apply_op(op: BinaryOp, a: f64, b: f64) -> Option<f64> {
    use BinaryOp::*;
    let keep_if = |holds: bool| holds.then_some(a);
    match op {
        Add => Some(a + b),
        Sub => Some(a - b),
        Mul => Some(a * b),
        Div => Some(a / b),
        Mod => Some(a % b),
        Pow => Some(a.powf(b)),
        Atan2 => Some(a.atan2(b)),
        BitAnd => Some(bitwise(a, b, |a, b| a & b)),
        BitOr => Some(bitwise(a, b, |a, b| a | b)),
        BitXor => Some(bitwise(a, b, |a, b| a ^ b)),
        Eq => keep_if(a == b),
        Ne => keep_if(a != b),
        Gt => keep_if(a > b),
        Lt => keep_if(a < b),
        Ge => keep_if(a >= b),
        Le => keep_if(a <= b),
        And | Or | Unless | TrimUpper | TrimLower => None,
    }
}

/// Applies a bitwise operator to non-negative, exactly representable integers; other operands give
/// NaN. Not inlined, to keep the common operators small.
#[inline(never)]
fn bitwise(a: f64, b: f64, op: fn(u64, u64) -> u64) -> f64 {
    const END: f64 = (1u64 << 53) as f64;
    let is_integral = |v: f64| (0.0..END).contains(&v) && v.fract() == 0.0;
    if is_integral(a) && is_integral(b) { op(a as u64, b as u64) as f64 } else { f64::NAN }
}

#[cfg(test)]
mod tests;
