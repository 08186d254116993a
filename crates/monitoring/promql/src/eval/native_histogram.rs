//! Operators, aggregations and functions on native histograms.

use super::aggregate::{Group, aggregate_floats};
use super::over_time::SampleSpan;
use super::select::Window;
use super::{
    ABSENT, Column, Evaluator, QueryRange, Sample, StepValue, Value, aggregate, binary, is_stale,
};
use crate::ast::{Aggregation, BinaryOp, Node};
use crate::labels::{Labels, NAME};
use crate::native::{
    CombineNotes, Histogram, HistogramSample, HistogramSum, IncompatibleLayout, ResetHint,
};
use crate::{Error, quoted};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// An incompatible mix of sample types or bucket layouts.
pub(super) enum Mismatch {
    Floats,
    Layouts,
}

/// The operation that combines two histograms.
#[derive(Clone, Copy)]
enum CombineOp {
    Subtraction,
    Addition,
}

impl Evaluator<'_> {
    pub(super) fn warn_mismatch(&self, node: &Node, mix: Mismatch, labels: &Labels) {
        let message = match mix {
            Mismatch::Floats => "encountered a mix of histograms and floats for",
            Mismatch::Layouts => {
                "vector contains a mix of histograms with exponential and custom buckets schemas for"
            }
        };
        let name = quoted(labels.get(NAME));
        self.annotate(node, true, format!("{message} metric name {name}"));
    }

    /// Adds or subtracts a histogram and records any annotations.
    fn add(
        &self,
        node: &Node,
        to: &mut Histogram,
        other: &Histogram,
        op: CombineOp,
    ) -> Result<(), IncompatibleLayout> {
        match op {
            CombineOp::Subtraction => {
                self.annotate_combine(node, to.subtract(other)?, "subtraction")
            }
            CombineOp::Addition => self.annotate_combine(node, to.add(other)?, "addition"),
        }
        Ok(())
    }

    fn annotate_combine(&self, node: &Node, notes: CombineNotes, operation: &str) {
        if notes.hint_conflict {
            self.annotate(
                node,
                true,
                format!("conflicting counter resets during histogram {operation}"),
            );
        }
        if notes.bounds_reduced {
            let text = format!("mismatched custom buckets were reconciled during {operation}");
            self.annotate(node, false, text);
        }
    }

    fn sum(
        &self,
        node: &Node,
        histograms: &[&Arc<Histogram>],
    ) -> Result<Histogram, IncompatibleLayout> {
        let mut total =
            HistogramSum::new(histograms.first().map(|h| Histogram::clone(h)).unwrap_or_default());
        // Conflicting hints need not be adjacent.
        let has_hint = |hint| histograms.iter().any(|h| h.hint == hint);
        let hint_conflict = has_hint(ResetHint::Reset) && has_hint(ResetHint::NoReset);
        self.annotate_combine(
            node,
            CombineNotes { hint_conflict, ..CombineNotes::default() },
            "aggregation",
        );
        for other in histograms.iter().skip(1) {
            let notes = CombineNotes { hint_conflict: false, ..total.add(other)? };
            self.annotate_combine(node, notes, "aggregation");
        }
        Ok(total.finish())
    }

    fn sum_or_mean(
        &self,
        node: &Node,
        histograms: &[&Arc<Histogram>],
        mean: bool,
    ) -> Result<Histogram, IncompatibleLayout> {
        let sum = self.sum(node, histograms)?;
        let count = histograms.len() as f64;
        if !mean {
            return Ok(sum);
        }
        if sum.is_finite() || !histograms.iter().all(|h| h.is_finite()) {
            return Ok(sum.divided(count));
        }
        // Scale by a power of two, which is exact, so that the sum stays finite.
        let scale = 0.5_f64.powf(count.log2().ceil());
        let scaled: Vec<_> =
            histograms.iter().map(|h| Arc::new(Histogram::clone(h).scaled(scale))).collect();
        let sum = self.sum(node, &scaled.iter().collect::<Vec<_>>())?;
        Ok(sum.divided(count * scale))
    }

    /// Aggregates a group that contains histograms, at one step.
    pub(super) fn aggregate_mixed(
        &self,
        spec: aggregate::AggregateSpec<'_>,
        group: &Group,
        step: usize,
        param: Option<f64>,
    ) -> StepValue {
        use Aggregation::{Avg, Count, Group as GroupOnly, Sum};
        let histograms: Vec<&Arc<Histogram>> =
            group.members.iter().filter_map(|c| c.histogram(step)).collect();
        let numbers = group.members.iter().map(|c| c.values[step]).filter(|v| !is_stale(*v));
        let numbers: Vec<f64> = numbers.collect();
        match spec.op {
            _ if histograms.is_empty() && numbers.is_empty() => StepValue::Absent,
            _ if histograms.is_empty() => {
                StepValue::Float(aggregate_floats(spec.op, numbers, param))
            }
            Count => StepValue::Float((histograms.len() + numbers.len()) as f64),
            GroupOnly => StepValue::Float(1.0),
            Sum | Avg if numbers.is_empty() => {
                match self.sum_or_mean(spec.node, &histograms, spec.op == Avg) {
                    Ok(total) => total.into(),
                    Err(IncompatibleLayout) => {
                        self.warn_mismatch(spec.node, Mismatch::Layouts, &Labels::default());
                        StepValue::Absent
                    }
                }
            }
            Sum | Avg => {
                let text = "encountered a mix of histograms and floats for aggregation";
                self.annotate(spec.node, true, text.into());
                StepValue::Absent
            }
            _ => {
                self.annotate_ignored(spec, group);
                if numbers.is_empty() {
                    StepValue::Absent
                } else {
                    StepValue::Float(aggregate_floats(spec.op, numbers, param))
                }
            }
        }
    }

    /// Adds an annotation that the aggregation ignored histograms.
    pub(super) fn annotate_ignored(&self, spec: aggregate::AggregateSpec<'_>, group: &Group) {
        if group.members.iter().any(Column::has_histograms) {
            let text = format!("ignored histogram in {} aggregation", spec.op.name());
            self.annotate(spec.node, false, text);
        }
    }

    /// Applies an operator for which at least one operand is a histogram.
    pub(super) fn apply_mixed_op(
        &self,
        spec: binary::BinarySpec<'_>,
        a: StepValue,
        b: StepValue,
    ) -> StepValue {
        use BinaryOp::{Add, Div, Eq, Mul, Ne, Sub, TrimLower, TrimUpper};
        let keep_if = |holds: bool, h: Arc<Histogram>| match (spec.returns_bool, holds) {
            (true, _) => StepValue::Float(f64::from(u8::from(holds))),
            (false, true) => StepValue::Histogram(h),
            (false, false) => StepValue::Absent,
        };
        let kind = |content: &StepValue| match content {
            StepValue::Histogram(_) => "histogram",
            _ => "float",
        };
        let kinds = (kind(&a), kind(&b));
        match (spec.op, a, b) {
            (Mul, StepValue::Histogram(h), StepValue::Float(v))
            | (Mul, StepValue::Float(v), StepValue::Histogram(h)) => {
                Histogram::clone(&h).scaled(v).into()
            }
            (Div, StepValue::Histogram(h), StepValue::Float(v)) => {
                Histogram::clone(&h).divided(v).into()
            }
            (Add | Sub, StepValue::Histogram(a), StepValue::Histogram(b)) => {
                let mut result = Histogram::clone(&a);
                let combine_op =
                    if spec.op == Sub { CombineOp::Subtraction } else { CombineOp::Addition };
                match self.add(spec.node, &mut result, &b, combine_op) {
                    Ok(()) => {
                        if spec.op == Sub {
                            result.hint = ResetHint::Gauge;
                        }
                        result.compacted().into()
                    }
                    Err(IncompatibleLayout) => {
                        let text = format!(
                            "incompatible bucket layout encountered for binary operator {}",
                            spec.op.symbol()
                        );
                        self.annotate(spec.node, true, text);
                        StepValue::Absent
                    }
                }
            }
            (TrimUpper | TrimLower, StepValue::Histogram(h), StepValue::Float(v)) => {
                Histogram::clone(&h).trimmed(v, spec.op == TrimUpper).into()
            }
            (Eq, StepValue::Histogram(a), StepValue::Histogram(b)) => keep_if(a.same_data(&b), a),
            (Ne, StepValue::Histogram(a), StepValue::Histogram(b)) => keep_if(!a.same_data(&b), a),
            _ => {
                let (op, (a, b)) = (spec.op.symbol(), kinds);
                let text = format!(
                    "incompatible sample types encountered for binary operator {}: {a} {op} {b}",
                    quoted(op)
                );
                self.annotate(spec.node, false, text);
                StepValue::Absent
            }
        }
    }

    /// Computes a statistic of each histogram, ignoring floats.
    pub(super) fn histogram_stat(
        &self,
        name: &str,
        node: &Node,
        query: QueryRange,
    ) -> Result<Vec<Column>, Error> {
        let extract = |h: &Histogram| match name {
            "histogram_avg" => h.sum / h.count,
            "histogram_count" => h.count,
            "histogram_sum" => h.sum,
            "histogram_stddev" => h.variance().sqrt(),
            _ => h.variance(),
        };
        let found = map_to_floats(&self.vector(node, query)?, |_, h| extract(h));
        self.merge_columns(found)
    }

    pub(super) fn histogram_quantile(
        &self,
        node: &Node,
        columns: Vec<Column>,
        q: &[f64],
    ) -> Result<Vec<Column>, Error> {
        let native = named_floats(&columns, |step, h| h.quantile(q[step]));
        self.annotate_nan(node, &columns, |step, h| match h.quantile(q[step]) {
            _ if !(0.0..=1.0).contains(&q[step]) => None,
            v if v.is_nan() => Some("histogram_quantile has NaN observations, result is NaN"),
            _ => Some("histogram_quantile has NaN observations, result is skewed higher"),
        });
        let (classic, fixed) =
            super::classic_histogram::quantiles(q, self.classic_buckets(node, columns));
        for name in fixed {
            let text = format!(
                "input to histogram_quantile needed to be fixed for monotonicity (see \
                 https://prometheus.io/docs/prometheus/latest/querying/functions/\
                 #histogram_quantile){}",
                metric_suffix(&name)
            );
            self.annotate(node, false, text);
        }
        self.merge_native_classic(node, native, classic)
    }

    pub(super) fn histogram_fraction(
        &self,
        node: &Node,
        lower: &[f64],
        upper: &[f64],
        query: QueryRange,
    ) -> Result<Vec<Column>, Error> {
        let columns = self.vector(node, query)?;
        let native = named_floats(&columns, |step, h| h.fraction(lower[step], upper[step]));
        self.annotate_nan(node, &columns, |_, _| {
            Some("histogram_fraction has NaN observations, which are excluded from all fractions")
        });
        let columns = self.classic_buckets(node, columns);
        let classic = super::classic_histogram::fractions(lower, upper, columns);
        self.merge_native_classic(node, native, classic)
    }

    /// Computes several quantiles of one vector, distinguished by a label.
    pub(super) fn histogram_quantiles(
        &self,
        args: &[Node],
        query: QueryRange,
    ) -> Result<Vec<Column>, Error> {
        let columns = self.vector(&args[0], query)?;
        let Value::Text(label) = self.value(&args[1], query)? else {
            return Err(Error::execution("a string is expected"));
        };
        super::label_functions::check_name(&label, "quantile", "histogram_quantiles")?;
        let mut output = Vec::new();
        for arg in &args[2..] {
            let q = self.scalar(arg, query)?;
            self.check_quantile(arg, &q);
            for column in self.histogram_quantile(&args[0], columns.clone(), &q)? {
                // The quantile may differ at each step.
                let mut by_text = BTreeMap::<String, Column>::new();
                for step in (0..q.len()).filter(|step| column.has_value(*step)) {
                    let text = super::label_functions::open_metrics_number(q[step]);
                    if !by_text.contains_key(&text) {
                        self.charge(q.len())?;
                    }
                    let built = by_text.entry(text).or_insert_with_key(|text| {
                        Column::new(column.labels.with(&label, text), vec![ABSENT; q.len()])
                    });
                    built.copy_step(&column, step);
                }
                output.extend(by_text.into_values());
            }
        }
        self.merge_columns(output)
    }

    /// Adds an annotation for NaN observations, which are in no bucket.
    fn annotate_nan(
        &self,
        node: &Node,
        columns: &[Column],
        describe: impl Fn(usize, &Histogram) -> Option<&'static str>,
    ) {
        for column in columns.iter().filter(|c| c.has_histograms()) {
            let nan_histogram_at = |step| column.histogram(step).filter(|h| h.has_nan());
            let annotations =
                (0..column.values.len()).filter_map(|step| describe(step, nan_histogram_at(step)?));
            for annotation in annotations.collect::<BTreeSet<_>>() {
                let name = metric_suffix(column.labels.get(NAME));
                self.annotate(node, false, format!("input to {annotation}{name}"));
            }
        }
    }

    /// Merges native and classic histogram results. Drops both where their labels and steps
    /// collide.
    fn merge_native_classic(
        &self,
        node: &Node,
        native: (Vec<Column>, Vec<String>),
        mut classic: Vec<Column>,
    ) -> Result<Vec<Column>, Error> {
        let (mut native, names) = native;
        if !native.is_empty() {
            let mut positions = BTreeMap::<Labels, Vec<usize>>::new();
            for (i, column) in native.iter().enumerate() {
                positions.entry(column.labels.clone()).or_default().push(i);
            }
            for column in &mut classic {
                let same_labels = positions.get(&column.labels).into_iter().flatten();
                for &i in same_labels {
                    for step in 0..column.values.len() {
                        if column.has_value(step) && native[i].has_value(step) {
                            column.clear(step);
                            native[i].clear(step);
                            let text = "vector contains a mix of classic and native histograms";
                            self.annotate(
                                node,
                                true,
                                format!("{text}{}", metric_suffix(&names[i])),
                            );
                        }
                    }
                }
            }
            classic.append(&mut native);
            classic.retain(|c| !c.is_empty());
        }
        self.merge_columns(classic)
    }

    /// Evaluates a range function over a window with histograms. `on_floats` is its float version.
    pub(super) fn mixed_range_function(
        &self,
        name: &str,
        node: &Node,
        labels: &Labels,
        window: &Window<'_>,
        on_floats: impl Fn(usize, &[Sample], i64) -> Option<f64>,
    ) -> StepValue {
        let Window { step, end, floats, histograms, .. } = *window;
        let count = floats.len() + histograms.len();
        let last_times =
            (floats.last().map(|s| s.timestamp_ms), histograms.last().map(|h| h.timestamp_ms));
        let first_times =
            (floats.first().map(|s| s.timestamp_ms), histograms.first().map(|h| h.timestamp_ms));
        let seconds =
            |timestamp: Option<i64>| StepValue::Float(timestamp.unwrap_or(0) as f64 / 1_000.0);
        match name {
            "count_over_time" => StepValue::Float(count as f64),
            "present_over_time" => StepValue::Float(1.0),
            "last_over_time" if last_times.0 > last_times.1 => float_value(floats.last()),
            "last_over_time" => histogram_value(histograms.last()),
            "first_over_time" if first_times.0.is_some() && first_times.0 < first_times.1 => {
                float_value(floats.first())
            }
            "first_over_time" => histogram_value(histograms.first()),
            "ts_of_last_over_time" => seconds(last_times.0.max(last_times.1)),
            "ts_of_first_over_time" => {
                seconds(first_times.0.into_iter().chain(first_times.1).min())
            }
            "changes" => {
                StepValue::Float(count_pairs(window, |a, b| a != b, |a, b| !a.same_data(b)))
            }
            "resets" => {
                StepValue::Float(count_pairs(window, |a, b| b < a, |a, b| b.is_reset_since(a)))
            }
            "irate" | "idelta" => self.instantaneous(name == "irate", node, labels, window),
            "rate" | "increase" | "delta" | "sum_over_time" | "avg_over_time"
                if !floats.is_empty() =>
            {
                self.warn_mismatch(node, Mismatch::Floats, labels);
                StepValue::Absent
            }
            "rate" | "increase" | "delta" => self.extrapolate(name, node, labels, window),
            "sum_over_time" | "avg_over_time" => {
                let values: Vec<&Arc<Histogram>> = histograms.iter().map(|h| &h.value).collect();
                match self.sum_or_mean(node, &values, name == "avg_over_time") {
                    Ok(total) => total.into(),
                    Err(IncompatibleLayout) => {
                        self.warn_mismatch(node, Mismatch::Layouts, labels);
                        StepValue::Absent
                    }
                }
            }
            _ if floats.is_empty() => StepValue::Absent,
            _ => {
                let text = format!(
                    "ignored histograms in a range containing both floats and histograms for \
                     metric name {}",
                    quoted(labels.get(NAME))
                );
                self.annotate(node, false, text);
                on_floats(step, floats, end).into()
            }
        }
    }

    /// Warns if the histograms are gauges where counters are expected, or vice versa.
    pub(super) fn check_hints(
        &self,
        node: &Node,
        counter: bool,
        labels: &Labels,
        samples: &[HistogramSample],
    ) {
        let is_gauge = |h: &HistogramSample| h.value.hint == ResetHint::Gauge;
        let message = match counter {
            true if samples.iter().any(is_gauge) => {
                "this native histogram metric is not a counter:"
            }
            false
                if !samples.first().is_some_and(is_gauge)
                    || !samples.last().is_some_and(is_gauge) =>
            {
                "this native histogram metric is not a gauge:"
            }
            _ => return,
        };
        self.annotate(node, true, format!("{message} {}", quoted(labels.get(NAME))));
    }

    fn extrapolate(
        &self,
        name: &str,
        node: &Node,
        labels: &Labels,
        window: &Window<'_>,
    ) -> StepValue {
        let samples = window.histograms;
        let [first, .., last] = samples else { return StepValue::Absent };
        let counter = name != "delta";
        self.check_hints(node, counter, labels, samples);
        let Ok(difference) = self.difference(node, counter, samples) else {
            self.warn_mismatch(node, Mismatch::Layouts, labels);
            return StepValue::Absent;
        };
        let initial = first.value.count;
        let zero = (counter && difference.count > 0.0 && initial >= 0.0)
            .then(|| initial / difference.count);
        let sampled =
            SampleSpan { first: first.timestamp_ms, last: last.timestamp_ms, count: samples.len() };
        let factor = sampled.extrapolation(window.end, window.range, zero, name == "rate");
        difference.scaled(factor).into()
    }

    /// Returns the last histogram minus the first, compensating for counter resets.
    pub(super) fn difference(
        &self,
        node: &Node,
        counter: bool,
        samples: &[HistogramSample],
    ) -> Result<Histogram, IncompatibleLayout> {
        let [first, .., last] = samples else { return Err(IncompatibleLayout) };
        // If a reset follows the first sample, ignore that sample, including its layout.
        let reset_after_first = counter && samples[1].value.is_reset_since(&first.value);
        let empty = Histogram {
            schema: samples[1].value.schema,
            bounds: samples[1].value.bounds.clone(),
            zero_threshold: samples[1].value.zero_threshold,
            ..Histogram::default()
        };
        let initial = if reset_after_first { &empty } else { &*first.value };
        let coarsest = if counter {
            samples[1..].iter().map(|h| h.value.schema).min().unwrap_or(initial.schema)
        } else {
            last.value.schema
        };
        if counter && samples[1..].iter().any(|h| h.value.is_custom() != initial.is_custom()) {
            return Err(IncompatibleLayout);
        }
        let mut result =
            Histogram::clone(&last.value).reduce_resolution(coarsest.min(initial.schema));
        // Conflicting reset hints are expected here, so suppress the warning.
        result.hint = ResetHint::Gauge;
        self.add(node, &mut result, initial, CombineOp::Subtraction)?;
        if counter {
            let mut before = initial;
            for next in &samples[1..] {
                if next.value.is_reset_since(before) {
                    self.add(node, &mut result, before, CombineOp::Addition)?;
                }
                before = &next.value;
            }
        }
        result.hint = ResetHint::Gauge;
        Ok(result.compacted())
    }

    /// Evaluates `irate` or `idelta` from the last two samples.
    fn instantaneous(
        &self,
        rate: bool,
        node: &Node,
        labels: &Labels,
        window: &Window<'_>,
    ) -> StepValue {
        let numbers = window.floats.iter().rev().take(2).map(|s| (s.timestamp_ms, None));
        let histograms =
            window.histograms.iter().rev().take(2).map(|h| (h.timestamp_ms, Some(&h.value)));
        let mut samples: Vec<(i64, Option<&Arc<Histogram>>)> = numbers.chain(histograms).collect();
        samples.sort_by_key(|(timestamp, _)| *timestamp);
        let [.., (initial, before), (ended, last)] = samples[..] else { return StepValue::Absent };
        let (before, last) = match (before, last) {
            (Some(before), Some(last)) => (before, last),
            (None, None) => {
                let value = super::over_time::instant_rate(window.floats, rate);
                return value.into();
            }
            _ => {
                self.warn_mismatch(node, Mismatch::Floats, labels);
                return StepValue::Absent;
            }
        };
        let pair = &window.histograms[window.histograms.len() - 2..];
        self.check_hints(node, rate, labels, pair);
        let mut result = Histogram::clone(last);
        result.hint = ResetHint::Gauge;
        if !rate || !last.is_reset_since(before) {
            if self.add(node, &mut result, before, CombineOp::Subtraction).is_err() {
                self.warn_mismatch(node, Mismatch::Layouts, labels);
                return StepValue::Absent;
            }
            result.hint = ResetHint::Gauge;
        }
        let result = result.compacted();
        if rate { result.divided((ended - initial) as f64 / 1_000.0).into() } else { result.into() }
    }
}

/// Returns the annotation suffix that names the metric, if it has a name.
pub(super) fn metric_suffix(name: &str) -> String {
    match name {
        "" => String::new(),
        name => format!(" for metric name {}", quoted(name)),
    }
}

/// Maps each histogram to a float and drops metric names.
fn map_to_floats(columns: &[Column], to_float: impl Fn(usize, &Histogram) -> f64) -> Vec<Column> {
    let histogram_columns = columns.iter().filter(|c| c.has_histograms());
    let column = |c: &Column| {
        let value_at = |step| c.histogram(step).map(|h| to_float(step, h)).into();
        let contents: Vec<StepValue> = (0..c.values.len()).map(value_at).collect();
        Column::from_step_values(c.labels.without_name(), contents)
    };
    histogram_columns.map(column).collect()
}

/// Like [`map_to_floats`], but also returns the dropped names.
fn named_floats(
    columns: &[Column],
    to_float: impl Fn(usize, &Histogram) -> f64,
) -> (Vec<Column>, Vec<String>) {
    let histogram_columns = columns.iter().filter(|c| c.has_histograms());
    (
        map_to_floats(columns, to_float),
        histogram_columns.map(|c| c.labels.get(NAME).to_owned()).collect(),
    )
}

fn float_value(sample: Option<&Sample>) -> StepValue {
    sample.map(|s| s.value).into()
}

fn histogram_value(sample: Option<&HistogramSample>) -> StepValue {
    sample.map_or(StepValue::Absent, |h| StepValue::Histogram(h.value.clone()))
}

/// Counts the adjacent sample pairs that satisfy a predicate. A change of sample type always
/// counts.
fn count_pairs(
    window: &Window<'_>,
    on_floats: impl Fn(f64, f64) -> bool,
    on_histograms: impl Fn(&Histogram, &Histogram) -> bool,
) -> f64 {
    enum Either<'a> {
        Number(f64),
        Histogram(&'a Histogram),
    }
    let numbers = window.floats.iter().map(|s| (s.timestamp_ms, Either::Number(s.value)));
    let histograms =
        window.histograms.iter().map(|h| (h.timestamp_ms, Either::Histogram(&h.value)));
    let mut samples: Vec<(i64, Either<'_>)> = numbers.chain(histograms).collect();
    samples.sort_by_key(|(timestamp, _)| *timestamp);
    let has_changed = |pair: &&[(i64, Either<'_>)]| match (&pair[0].1, &pair[1].1) {
        (Either::Number(a), Either::Number(b)) => on_floats(*a, *b) && !(a.is_nan() && b.is_nan()),
        (Either::Histogram(a), Either::Histogram(b)) => on_histograms(a, b),
        _ => true,
    };
    samples.windows(2).filter(has_changed).count() as f64
}
