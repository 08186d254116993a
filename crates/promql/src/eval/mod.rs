//! The query evaluator.

mod aggregate;
mod binary;
mod call;
mod column;
mod edges;
mod histogram;
mod info;
mod labelling;
mod native;
mod over_time;
mod ratio;
mod resets;
mod select;

use crate::ast::{Aggregation, At, BinaryOp, Edges, Expr, Kind, Node, When};
use crate::labels::{Labels, Matcher};
use crate::length::resolved;
use crate::native::HistogramSample;
use crate::{Error, ErrorKind};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) use aggregate::number_text;
pub use column::Column;
pub(crate) use column::Content;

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
    pub at: i64,
    /// The value.
    pub value: f64,
}

/// A series with its samples in time order.
#[derive(Clone, Debug)]
pub struct Series {
    /// Its labels.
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
const ASK_EVERY: usize = 1 << 17;

/// A source of series data.
pub trait Source {
    /// Returns the series that satisfy all matchers, with their samples in `from..=to`.
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String>;

    /// Returns whether to cancel the query, because it timed out or the client is gone.
    fn gives_up(&self) -> bool {
        false
    }

    /// Makes room for the samples that the query holds in total, or returns why it must fail. After
    /// one error, every later call must fail too.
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
pub struct Query {
    /// The time of the first step.
    pub start: i64,
    /// The inclusive upper bound on step times.
    pub end: i64,
    /// The interval between steps.
    pub step: i64,
}

impl Query {
    /// Creates an instant query.
    pub fn instant(at: i64) -> Query {
        Query { start: at, end: at, step: 1 }
    }

    /// Returns the number of steps.
    pub fn steps(&self) -> usize {
        if self.end < self.start {
            0
        } else {
            ((self.end - self.start) / self.step.max(1)) as usize + 1
        }
    }

    /// Returns the time of a step.
    pub fn at(&self, step: usize) -> i64 {
        self.start + step as i64 * self.step
    }
}

/// A query result.
#[derive(Clone, Debug)]
pub enum Answer {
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
const NOTES_MAX: usize = 1_000;

/// The state of one evaluation.
pub(crate) struct Eval<'a> {
    source: &'a dyn Source,
    limits: Limits,
    /// The top-level query's time range.
    outer: Query,
    taken: Cell<usize>,
    /// Memory, in samples, that does not count against the limit on samples.
    uncounted: Cell<usize>,
    /// Window samples processed since the last cancellation check.
    looked_at: Cell<usize>,
    /// Total samples that steps have read, if statistics were requested.
    seen: Option<Cell<u64>>,
    given_up: Cell<bool>,
    notes: RefCell<BTreeSet<Note>>,
    /// The histogram data that the enclosing expression needs.
    wanted: Cell<resets::Wanted>,
}

/// A warning or info annotation on a query result.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Note {
    /// The byte offset of the relevant expression in the query.
    pub at: usize,
    /// True for a warning, false for an info annotation.
    pub warns: bool,
    /// The message.
    pub text: String,
}

/// Evaluates a query.
pub fn evaluate(
    node: &Node,
    query: Query,
    source: &dyn Source,
    limits: Limits,
) -> Result<Answer, Error> {
    evaluate_noted(node, query, source, limits).map(|(answer, _)| answer)
}

/// Evaluates a query and also returns its annotations, in query order.
pub fn evaluate_noted(
    node: &Node,
    query: Query,
    source: &dyn Source,
    limits: Limits,
) -> Result<(Answer, Vec<Note>), Error> {
    let node = resolved(node, query)?;
    let eval = Eval::new(query, source, limits, None);
    let answer = eval.answer(&node, query)?;
    Ok((answer, eval.notes.into_inner().into_iter().collect()))
}

/// Query statistics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Samples read, counted once for each step that read them.
    pub looked_at: u64,
    /// Samples that were counted against the limit.
    pub peak: u64,
}

/// Like [`evaluate_noted`], but also returns statistics.
pub fn evaluate_counted(
    node: &Node,
    query: Query,
    source: &dyn Source,
    limits: Limits,
) -> Result<(Answer, Vec<Note>, Counts), Error> {
    let node = resolved(node, query)?;
    let eval = Eval::new(query, source, limits, Some(Cell::new(0)));
    let answer = eval.answer(&node, query)?;
    let looked_at = eval.seen.as_ref().map_or(0, Cell::get);
    let counts = Counts { looked_at, peak: eval.taken.get() as u64 };
    Ok((answer, eval.notes.into_inner().into_iter().collect(), counts))
}

impl<'a> Eval<'a> {
    fn new(
        outer: Query,
        source: &'a dyn Source,
        limits: Limits,
        seen: Option<Cell<u64>>,
    ) -> Eval<'a> {
        let (taken, looked_at, given_up) = Default::default();
        let (notes, wanted, uncounted) = Default::default();
        Eval { source, limits, outer, taken, uncounted, looked_at, seen, given_up, notes, wanted }
    }
}

impl Eval<'_> {
    fn answer(&self, node: &Node, query: Query) -> Result<Answer, Error> {
        if query.start.min(query.end) < -TIME_MAX || query.start.max(query.end) > TIME_MAX {
            return Err(Error::execution("the time of the query is out of bounds"));
        }
        if node.kind() == Kind::Matrix {
            if query.steps() != 1 {
                return Err(Error {
                    kind: ErrorKind::Parse,
                    span: None,
                    why: "invalid expression type \"range vector\" for range query, must be Scalar or \
                          instant Vector"
                        .into(),
                });
            }
            let answer = self.matrix(node, query)?;
            self.take(0)?;
            return Ok(answer);
        }
        let value = self.value(node, query)?;
        // Report a limit or timeout that the last step hit.
        self.take(0)?;
        Ok(match value {
            Value::Scalar(values) => Answer::Scalar(values),
            Value::Text(text) => Answer::Text(text),
            Value::Vector(columns) => Answer::Vector(
                self.merged(columns)?
                    .into_iter()
                    .map(|column| column.series(query))
                    .filter(|s| !s.is_empty())
                    .collect(),
            ),
        })
    }

    fn matrix(&self, node: &Node, query: Query) -> Result<Answer, Error> {
        if let Some(selector) = edges::edged(node) {
            return self.edged_matrix(node, selector, query).map(Answer::Matrix);
        }
        let windows = self.windows(node, query)?;
        let (range, end) = (windows.range, windows.ends[0]);
        let inside = |at: i64| at > end - range && at <= end;
        let series = windows.series.into_iter().map(|mut s| {
            s.samples.retain(|s| inside(s.at) && !is_stale(s.value));
            s.histograms.retain(|h| inside(h.at));
            s
        });
        Ok(Answer::Matrix(series.filter(|s| !s.is_empty()).collect()))
    }

    /// Adds an annotation for a part of the query, ignoring duplicates.
    pub(crate) fn note(&self, at: &Node, warns: bool, text: String) {
        let mut notes = self.notes.borrow_mut();
        if notes.len() < NOTES_MAX {
            notes.insert(Note { at: at.span.start, warns, text });
        }
    }

    /// Warns if a quantile is not between 0 and 1.
    pub(crate) fn check_quantile(&self, at: &Node, q: &[f64]) {
        let bad = |q: &&f64| q.is_nan() || **q < 0.0 || **q > 1.0;
        if let Some(q) = q.iter().find(bad) {
            let q = aggregate::number_text(*q);
            self.note(at, true, format!("quantile value should be between 0 and 1, got {q}"));
        }
    }

    /// Warns if a ratio is outside -1 to 1.
    fn check_ratio(&self, at: &Node, ratios: &[f64]) {
        if let Some(ratio) = ratios.iter().find(|ratio| ratio.abs() > 1.0) {
            let (got, most) = (aggregate::number_text(*ratio), ratio.signum());
            let text = "ratio value should be between -1 and 1";
            self.note(at, true, format!("{text}, got {got}, capping to {most}"));
        }
    }

    /// Adds to the statistic of samples read.
    fn see(&self, count: impl FnOnce() -> u64) {
        if let Some(seen) = &self.seen {
            seen.set(seen.get() + count());
        }
    }

    /// Counts samples against the limit.
    fn take(&self, samples: usize) -> Result<(), Error> {
        self.taken.set(self.taken.get().saturating_add(samples));
        if self.taken.get() > self.limits.samples {
            let why = "query processing would load too many samples into memory in query execution";
            return Err(Error::execution(why));
        }
        let held = self.taken.get().saturating_add(self.uncounted.get());
        self.source.reserve(held).map_err(Error::execution)?;
        if self.given_up.get() || self.source.gives_up() {
            let why = "query timed out in expression evaluation".into();
            return Err(Error { kind: ErrorKind::Timeout, span: None, why });
        }
        Ok(())
    }

    /// Reserves memory for a value of each series at each step, which takes half of a sample.
    fn reserve_columns(&self, series: usize, query: Query) -> Result<(), Error> {
        let samples = series.saturating_mul(query.steps()) / 2;
        self.uncounted.set(self.uncounted.get().saturating_add(samples));
        self.take(0)
    }

    /// Returns whether the query is cancelled, polling the source periodically. Call it before
    /// processing `samples` more samples. On cancellation, produce no value: the next `take`
    /// reports the error.
    pub(crate) fn gives_up_before(&self, samples: usize) -> bool {
        let looked_at = self.looked_at.get() + samples + 1;
        self.looked_at.set(looked_at);
        if looked_at >= ASK_EVERY {
            self.looked_at.set(0);
            self.given_up.set(self.given_up.get() || self.source.gives_up());
        }
        self.given_up.get()
    }

    /// Counts a computed histogram against the limit. Over the limit it is dropped, and the next
    /// `take` reports the error.
    pub(crate) fn counted(&self, content: Content) -> Content {
        match &content {
            Content::Histogram(h) if self.take(h.weight()).is_err() => Content::Nothing,
            _ => content,
        }
    }

    /// Evaluates an expression at all steps.
    pub(crate) fn value(&self, node: &Node, query: Query) -> Result<Value, Error> {
        self.within(node, || self.value_of(node, query))
    }

    fn value_of(&self, node: &Node, query: Query) -> Result<Value, Error> {
        let steps = query.steps();
        self.take(steps)?;
        match &node.expr {
            Expr::Number(n) => Ok(Value::Scalar(vec![*n; steps])),
            Expr::Text(t) => Ok(Value::Text(t.clone())),
            Expr::Paren(inner) | Expr::Plus(inner) => self.value(inner, query),
            Expr::Minus(inner) => Ok(match self.value(inner, query)? {
                Value::Scalar(values) => Value::Scalar(values.into_iter().map(|v| -v).collect()),
                Value::Vector(mut columns) => {
                    for column in &mut columns {
                        let there = column.values.iter_mut().filter(|v| !is_stale(**v));
                        there.for_each(|v| *v = -*v);
                        column.each_histogram(|h| h.times(-1.0));
                        column.labels = column.labels.nameless();
                    }
                    Value::Vector(self.merged(columns)?)
                }
                text => text,
            }),
            Expr::Vector(selector) if selector.edges == Edges::Smoothed => {
                Ok(Value::Vector(self.smoothed(node, selector, query)?))
            }
            Expr::Vector(selector) => Ok(Value::Vector(self.instant(selector, query)?)),
            Expr::Call { function, args } => {
                self.check_order(node, function.name, query);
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
                let by = aggregate::By { op: *op, grouping, node: inner };
                Ok(Value::Vector(self.aggregate(by, param, columns, query)?))
            }
            Expr::Binary { op, left, right, returns_bool, matching } => {
                let (left, right) = (self.value(left, query)?, self.value(right, query)?);
                let by = binary::By { op: *op, returns_bool: *returns_bool, matching, node };
                self.binary(by, left, right)
            }
            Expr::Matrix { .. } | Expr::Subquery { .. } => {
                Err(Error::execution("a range vector has no value at a moment"))
            }
        }
    }

    pub(crate) fn vector(&self, node: &Node, query: Query) -> Result<Vec<Column>, Error> {
        match self.value(node, query)? {
            Value::Vector(columns) => Ok(columns),
            _ => Err(Error::execution("an instant vector is expected")),
        }
    }

    pub(crate) fn scalar(&self, node: &Node, query: Query) -> Result<Vec<f64>, Error> {
        match self.value(node, query)? {
            Value::Scalar(values) => Ok(values),
            _ => Err(Error::execution("a scalar is expected")),
        }
    }

    /// Applies a function to each value and drops metric names.
    pub(crate) fn map(
        &self,
        columns: Vec<Column>,
        with: impl Fn(f64) -> f64,
    ) -> Result<Vec<Column>, Error> {
        self.map_steps(columns, |_, v| with(v))
    }

    /// Like [`Eval::map`], but also passes the step index.
    pub(crate) fn map_steps(
        &self,
        columns: Vec<Column>,
        with: impl Fn(usize, f64) -> f64,
    ) -> Result<Vec<Column>, Error> {
        let mapped = columns.into_iter().map(|c| {
            let values = c.values.into_iter().enumerate();
            let values = values.map(|(i, v)| if is_stale(v) { ABSENT } else { with(i, v) });
            Column::new(c.labels.nameless(), values.collect())
        });
        self.merged(mapped.filter(|c| !c.is_empty()).collect())
    }

    /// Merges columns with equal labels. Fails if two have a value at the same step.
    pub(crate) fn merged(&self, columns: Vec<Column>) -> Result<Vec<Column>, Error> {
        let mut places: BTreeMap<Labels, usize> = BTreeMap::new();
        let mut all: Vec<Column> = Vec::with_capacity(columns.len());
        for column in columns {
            match places.get(&column.labels) {
                None => {
                    places.insert(column.labels.clone(), all.len());
                    all.push(column);
                }
                Some(&at) => {
                    if !all[at].join(column) {
                        let why = "vector cannot contain metrics with the same labelset";
                        return Err(Error::execution(why));
                    }
                }
            }
        }
        Ok(all)
    }

    /// Applies the `@` and `offset` modifiers to the time `step`.
    pub(crate) fn time(&self, when: &When, step: i64) -> i64 {
        let at = match when.at {
            None => step,
            Some(At::Time(t)) => t,
            Some(At::Start) => self.outer.start,
            Some(At::End) => self.outer.end,
        };
        at.saturating_sub(when.offset).clamp(-TIME_MAX, TIME_MAX)
    }
}

/// Applies an operator to two floats. Returns `None` for a false comparison.
pub(crate) fn operate(op: BinaryOp, a: f64, b: f64) -> Option<f64> {
    use BinaryOp::*;
    let kept = |holds: bool| holds.then_some(a);
    match op {
        Add => Some(a + b),
        Sub => Some(a - b),
        Mul => Some(a * b),
        Div => Some(a / b),
        Mod => Some(a % b),
        Pow => Some(a.powf(b)),
        Atan2 => Some(a.atan2(b)),
        BitAnd => Some(of_bits(a, b, |a, b| a & b)),
        BitOr => Some(of_bits(a, b, |a, b| a | b)),
        BitXor => Some(of_bits(a, b, |a, b| a ^ b)),
        Eq => kept(a == b),
        Ne => kept(a != b),
        Gt => kept(a > b),
        Lt => kept(a < b),
        Ge => kept(a >= b),
        Le => kept(a <= b),
        And | Or | Unless | TrimUpper | TrimLower => None,
    }
}

/// Applies a bitwise operator to non-negative, exactly representable integers; other operands give
/// NaN. Not inlined, to keep the common operators small.
#[inline(never)]
fn of_bits(a: f64, b: f64, of: fn(u64, u64) -> u64) -> f64 {
    const END: f64 = (1u64 << 53) as f64;
    let whole = |v: f64| (0.0..END).contains(&v) && v.fract() == 0.0;
    if whole(a) && whole(b) { of(a as u64, b as u64) as f64 } else { f64::NAN }
}

#[cfg(test)]
mod tests;
