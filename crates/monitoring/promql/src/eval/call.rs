//! Function call evaluation.

use super::over_time::{
    extrapolated_rate, holt_smoothing, instant_rate, integral, linear_regression, quantile,
    simple_over_time,
};
use super::{
    ABSENT, Column, Evaluator, QueryRange, Sample, StepValue, Value, is_stale, range_modifiers,
};
use crate::Error;
use crate::ast::{Expr, Node, RangeModifier};
use crate::duration_expr::{DurationExpr, float_max, float_min};
use crate::labels::{Labels, Matcher, NAME};
use std::cell::Cell;
use std::collections::BTreeMap;

impl Evaluator<'_> {
    pub(super) fn call(
        &self,
        name: &str,
        args: &[Node],
        query: QueryRange,
    ) -> Result<Value, Error> {
        let steps = query.steps();
        let column = |values| Column::new(Labels::default(), values);
        Ok(Value::Vector(match name {
            "time" => {
                let times = (0..steps).map(|i| seconds(query.step_time(i)));
                return Ok(Value::Scalar(times.collect()));
            }
            "start" | "end" | "step" | "range" => {
                return Ok(Value::Scalar(vec![self.query_bound(name); steps]));
            }
            "min_of" | "max_of" => {
                let a = self.scalar(&args[0], query)?;
                let b = self.scalar(&args[1], query)?;
                let pick = if name == "min_of" { float_min } else { float_max };
                return Ok(Value::Scalar(a.iter().zip(b).map(|(a, b)| pick(*a, b)).collect()));
            }
            "pi" => return Ok(Value::Scalar(vec![std::f64::consts::PI; steps])),
            "scalar" => return Ok(Value::Scalar(to_scalar(&self.vector(&args[0], query)?, steps))),
            "vector" => vec![column(self.scalar(&args[0], query)?)],
            "timestamp" => self.timestamp(&args[0], query)?,
            "absent" => {
                let found = self.vector(&args[0], query)?;
                absent(&args[0], &found, steps)
            }
            "absent_over_time" => {
                range_modifiers::check(name, &args[0])?;
                let windows = self.windows(&args[0], query)?;
                self.reserve_columns(windows.series.len(), query)?;
                let found =
                    windows.map_windows(true, |_, _, _| Some(1.0), |_, _| StepValue::Float(1.0));
                absent(&args[0], &found, steps)
            }
            "clamp" | "clamp_min" | "clamp_max" => self.clamp(name, args, query)?,
            "round" => self.round(args, query)?,
            "sort" | "sort_desc" => {
                let floats = self.vector(&args[0], query)?.into_iter().map(Column::floats_only);
                sort_by_value(floats.filter(|c| !c.is_empty()).collect(), name == "sort_desc")
            }
            "sort_by_label" | "sort_by_label_desc" => {
                let names = string_args(self, &args[1..], query)?;
                super::label_functions::sort_by_labels(
                    self.vector(&args[0], query)?,
                    &names,
                    name.ends_with("desc"),
                )
            }
            "label_replace" | "label_join" => {
                let columns = self.vector(&args[0], query)?;
                let texts = string_args(self, &args[1..], query)?;
                let relabeled = match name {
                    "label_join" => self.label_join(columns, &texts)?,
                    _ => self.label_replace(columns, &texts)?,
                };
                self.merge_columns(relabeled)?
            }
            "info" => self.info(args, query)?,
            "histogram_quantile" => {
                let q = self.scalar(&args[0], query)?;
                self.check_quantile(&args[0], &q);
                let columns = self.vector(&args[1], query)?;
                self.histogram_quantile(&args[1], columns, &q)?
            }
            "histogram_quantiles" => self.histogram_quantiles(args, query)?,
            // Counter start timestamps are not tracked.
            "start_timestamp" => self.vector(&args[0], query).map(|_| Vec::new())?,
            "histogram_fraction" => {
                let lower = self.scalar(&args[0], query)?;
                let upper = self.scalar(&args[1], query)?;
                self.histogram_fraction(&args[2], &lower, &upper, query)?
            }
            "histogram_avg" | "histogram_count" | "histogram_sum" | "histogram_stddev"
            | "histogram_stdvar" => self.histogram_stat(name, &args[0], query)?,
            "minute" | "hour" | "day_of_week" | "day_of_month" | "day_of_year"
            | "days_in_month" | "month" | "year" => {
                let timestamps = match args.first() {
                    Some(node) => self.vector(node, query)?,
                    None => vec![column((0..steps).map(|i| seconds(query.step_time(i))).collect())],
                };
                self.map(timestamps, |t| super::label_functions::date_part(name, t))?
            }
            _ => match math_function(name) {
                Some(function) => self.map(self.vector(&args[0], query)?, function)?,
                None => self.range_function(name, args, query)?,
            },
        }))
    }

    /// Returns the top-level query's start, end, step or range, in seconds.
    fn query_bound(&self, name: &str) -> f64 {
        let query = self.outer;
        let length = |duration: DurationExpr| duration.seconds(query).unwrap_or(0.0);
        match name {
            "start" => seconds(query.start),
            "end" => seconds(query.end),
            "step" => length(DurationExpr::Step),
            _ => length(DurationExpr::Range),
        }
    }

    /// Evaluates `timestamp`: the sample time for a plain selector, otherwise the step time.
    fn timestamp(&self, node: &Node, query: QueryRange) -> Result<Vec<Column>, Error> {
        let mut inner = node;
        while let Expr::Paren(next) = &inner.expr {
            inner = next;
        }
        match &inner.expr {
            Expr::Vector(selector) if selector.modifier == RangeModifier::Plain => {
                self.map(self.timestamps(selector, query)?, |t| t)
            }
            _ => {
                let mut columns = self.vector(node, query)?;
                for column in columns.iter_mut().filter(|c| c.has_histograms()) {
                    let value_at = |step| column.has_value(step).then_some(0.0).into();
                    let contents: Vec<StepValue> = (0..query.steps()).map(value_at).collect();
                    *column = Column::from_step_values(column.labels.clone(), contents);
                }
                self.map_steps(columns, |i, _| seconds(query.step_time(i)))
            }
        }
    }

    /// Warns about sorting in a range query, whose results are always ordered by labels.
    pub(super) fn warn_range_sort(&self, node: &Node, name: &str, query: QueryRange) {
        if name.starts_with("sort") && query.start != query.end {
            let text = "sort is ineffective for range queries since results are always ordered by \
                        labels";
            self.annotate(node, true, text.into());
        }
    }

    fn clamp(&self, name: &str, args: &[Node], query: QueryRange) -> Result<Vec<Column>, Error> {
        let columns = self.vector(&args[0], query)?;
        let first = self.scalar(&args[1], query)?;
        match name {
            "clamp_min" => self.map_steps(columns, |i, v| float_max(v, first[i])),
            "clamp_max" => self.map_steps(columns, |i, v| float_min(v, first[i])),
            _ => {
                let last = self.scalar(&args[2], query)?;
                let mut columns = columns;
                for column in &mut columns {
                    for (i, v) in column.values.iter_mut().enumerate() {
                        if first[i] > last[i] {
                            *v = ABSENT;
                        }
                    }
                }
                columns.retain(|c| !c.is_empty());
                self.map_steps(columns, |i, v| float_max(first[i], float_min(last[i], v)))
            }
        }
    }

    fn round(&self, args: &[Node], query: QueryRange) -> Result<Vec<Column>, Error> {
        let columns = self.vector(&args[0], query)?;
        let to_nearest = args.get(1).map(|n| self.scalar(n, query)).transpose()?;
        self.map_steps(columns, |i, v| {
            let inverse = 1.0 / to_nearest.as_ref().map_or(1.0, |to_nearest| to_nearest[i]);
            (v * inverse + 0.5).floor() / inverse
        })
    }

    /// Keeps the columns with a valid `le` label and warns about the others.
    pub(super) fn classic_buckets(&self, node: &Node, mut columns: Vec<Column>) -> Vec<Column> {
        columns.retain(|column| {
            if column.has_histograms() && column.values.iter().all(|v| is_stale(*v)) {
                return false;
            }
            let le = column.labels.get("le");
            let has_bound = super::classic_histogram::bound(le).is_ok_and(|bound| !bound.is_nan());
            if !has_bound {
                let text = format!(
                    "bucket label \"le\" is missing or has a malformed value of {}{}",
                    crate::quoted(le),
                    super::native_histogram::metric_suffix(column.labels.get(NAME))
                );
                self.annotate(node, true, text);
            }
            has_bound
        });
        columns
    }

    /// Warns about an invalid `integral` strategy.
    fn check_strategy(&self, node: Option<&Node>, strategies: &[f64]) {
        let invalid = strategies.iter().find(|strategy| !matches!(**strategy, 0.0 | 1.0 | 2.0));
        if let (Some(node), Some(invalid)) = (node, invalid) {
            let invalid = super::aggregate::format_float(*invalid);
            let text = format!("integral strategy should be 0, 1 or 2, got {invalid}, using 2");
            self.annotate(node, true, text);
        }
    }

    /// Annotates rates of metrics that do not look like counters, then drops the metric names.
    pub(super) fn check_counters(&self, node: &Node, rates: &mut [Column]) {
        const COUNTER_SUFFIXES: [&str; 4] = ["_total", "_sum", "_count", "_bucket"];
        for column in rates {
            let labels = std::mem::take(&mut column.labels);
            column.labels = labels.without_name();
            let name = labels.get(NAME);
            let has_floats = column.values.iter().any(|v| !is_stale(*v));
            if has_floats
                && !name.is_empty()
                && !COUNTER_SUFFIXES.iter().any(|end| name.ends_with(end))
            {
                let text = format!(
                    "metric might not be a counter, name does not end in _total/_sum/_count/_bucket: {}",
                    crate::quoted(name)
                );
                self.annotate(node, false, text);
            }
        }
    }

    fn range_function(
        &self,
        name: &str,
        args: &[Node],
        query: QueryRange,
    ) -> Result<Vec<Column>, Error> {
        let scalar = |i: usize| match args.get(i) {
            Some(node) => self.scalar(node, query),
            None => Ok(Vec::new()),
        };
        let (param, matrix) = match name {
            "quantile_over_time" => (scalar(0)?, &args[1]),
            _ => (scalar(1)?, &args[0]),
        };
        if let Some(selector) = range_modifiers::modified_selector(matrix) {
            return self.modified_range_function(name, matrix, selector, query);
        }
        let second_param = scalar(2)?;
        let windows = self.windows(matrix, query)?;
        self.reserve_columns(windows.series.len(), query)?;
        let range = windows.range;
        let keeps_name = matches!(name, "last_over_time" | "first_over_time" | "rate" | "increase");
        // A bad factor matters only at a step that has samples.
        let invalid_factor = Cell::new(None);
        let on_floats = |step: usize, window: &[Sample], end: i64| match name {
            _ if self.poll_cancelled(window.len()) => None,
            "rate" => extrapolated_rate(window, end, range, true, true),
            "increase" => extrapolated_rate(window, end, range, true, false),
            "delta" => extrapolated_rate(window, end, range, false, false),
            "irate" => instant_rate(window, true),
            "idelta" => instant_rate(window, false),
            "integral" => Some(integral(window, param.get(step).copied())),
            "deriv" => linear_regression(window, window[0].timestamp_ms).map(|(slope, _)| slope),
            "predict_linear" => {
                let timestamp_ms = query.step_time(step);
                linear_regression(window, timestamp_ms)
                    .map(|(slope, now)| slope * param[step] + now)
            }
            "quantile_over_time" => {
                Some(quantile(param[step], window.iter().map(|s| s.value).collect()))
            }
            "double_exponential_smoothing" | "holt_winters" => {
                // NaN passes, as in Prometheus.
                let bad_factor = |v: &f64| *v <= 0.0 || *v >= 1.0;
                let factors = [param[step], second_param[step]];
                invalid_factor.set(factors.into_iter().find(bad_factor).or(invalid_factor.get()));
                holt_smoothing(window, factors[0], factors[1])
            }
            _ => simple_over_time(name, window),
        };
        let mut columns = windows.map_windows(keeps_name, on_floats, |labels, window| {
            if self.poll_cancelled(window.histograms.len()) {
                return StepValue::Absent;
            }
            self.charge_histogram(
                self.mixed_range_function(name, matrix, labels, &window, on_floats),
            )
        });
        if let Some(invalid_factor) = invalid_factor.get() {
            let reason =
                format!("invalid smoothing factor. Expected: 0 < sf < 1, got: {invalid_factor}");
            return Err(Error::execution(reason));
        }
        match name {
            "rate" | "increase" => self.check_counters(matrix, &mut columns),
            "quantile_over_time" if !columns.is_empty() => self.check_quantile(&args[0], &param),
            "integral" if !columns.is_empty() => self.check_strategy(args.get(1), &param),
            _ => {}
        }
        self.merge_columns(columns)
    }
}

fn seconds(ms: i64) -> f64 {
    ms as f64 / 1_000.0
}

fn string_args(
    eval: &Evaluator<'_>,
    nodes: &[Node],
    query: QueryRange,
) -> Result<Vec<String>, Error> {
    let text = |node: &Node| match eval.value(node, query)? {
        Value::Text(text) => Ok(text),
        _ => Err(Error::execution("a string is expected")),
    };
    nodes.iter().map(text).collect()
}

/// Returns the value of the only series at each step, or NaN.
fn to_scalar(columns: &[Column], steps: usize) -> Vec<f64> {
    let value_at = |step: usize| {
        let mut present = columns.iter().map(|c| c.values[step]).filter(|v| !is_stale(*v));
        match (present.next(), present.next()) {
            (Some(v), None) => v,
            _ => f64::NAN,
        }
    };
    (0..steps).map(value_at).collect()
}

/// Returns 1 at steps without any value, labelled from the selector's equality matchers.
fn absent(node: &Node, found: &[Column], steps: usize) -> Vec<Column> {
    let is_absent = |step: usize| !found.iter().any(|c| c.has_value(step));
    let values: Vec<f64> = (0..steps).map(|i| if is_absent(i) { 1.0 } else { ABSENT }).collect();
    let column = Column::new(absent_labels(node), values);
    if column.is_empty() { Vec::new() } else { vec![column] }
}

fn absent_labels(node: &Node) -> Labels {
    let matchers: &[Matcher] = match &node.expr {
        Expr::Paren(inner) => return absent_labels(inner),
        Expr::Vector(s) | Expr::Matrix { selector: s, .. } => &s.matchers,
        _ => return Labels::default(),
    };
    // Only a label's first equality matcher counts, and any later matcher removes the label.
    let mut labels: BTreeMap<&str, &str> = BTreeMap::new();
    for matcher in matchers.iter().filter(|m| m.name != NAME) {
        match matcher.equal_to() {
            Some(value) if !has_prior_equality(matchers, matcher) => {
                labels.insert(&matcher.name, value)
            }
            _ => labels.remove(&*matcher.name),
        };
    }
    Labels::new(labels)
}

fn has_prior_equality(matchers: &[Matcher], matcher: &Matcher) -> bool {
    let before = matchers.iter().take_while(|m| !std::ptr::eq(*m, matcher));
    before.filter(|m| m.name == matcher.name).any(|m| m.equal_to().is_some())
}

/// Sorts by the value at an instant query's only step, with NaN last.
fn sort_by_value(mut columns: Vec<Column>, descending: bool) -> Vec<Column> {
    let value = |c: &Column| c.values.first().copied().unwrap_or(ABSENT);
    columns.sort_by(|a, b| {
        let a = value(a);
        let b = value(b);
        match (a.is_nan(), b.is_nan()) {
            (false, false) if descending => b.total_cmp(&a),
            (false, false) => a.total_cmp(&b),
            (a, b) => a.cmp(&b),
        }
    });
    columns
}

/// Looks up a unary math function.
fn math_function(name: &str) -> Option<fn(f64) -> f64> {
    Some(match name {
        "abs" => f64::abs,
        "ceil" => f64::ceil,
        "floor" => f64::floor,
        "exp" => f64::exp,
        "ln" => f64::ln,
        "log2" => f64::log2,
        "log10" => f64::log10,
        "sqrt" => f64::sqrt,
        "sin" => f64::sin,
        "cos" => f64::cos,
        "tan" => f64::tan,
        "asin" => f64::asin,
        "acos" => f64::acos,
        "atan" => f64::atan,
        "sinh" => f64::sinh,
        "cosh" => f64::cosh,
        "tanh" => f64::tanh,
        "asinh" => f64::asinh,
        "acosh" => f64::acosh,
        "atanh" => f64::atanh,
        "deg" => f64::to_degrees,
        "rad" => f64::to_radians,
        "sgn" => |v| {
            if v > 0.0 {
                1.0
            } else if v < 0.0 {
                -1.0
            } else {
                v
            }
        },
        _ => return None,
    })
}
