//! The `anchored` and `smoothed` modifiers. A modified range has values at its boundaries, so it
//! needs no extrapolation. A smoothed instant selector interpolates between samples.

use super::native_histogram::Mismatch;
use super::over_time::simple_over_time;
use super::select::Window;
use super::{ABSENT, Column, Evaluator, QueryRange, Sample, Series, StepValue, Windows};
use crate::Error;
use crate::ast::{Expr, Node, RangeModifier, Selector};
use crate::native::{Histogram, HistogramSample, IncompatibleLayout, ResetHint};

/// The functions that accept each modifier.
const ANCHORED_FUNCTIONS: [&str; 5] = ["changes", "delta", "increase", "rate", "resets"];
const SMOOTHED_FUNCTIONS: [&str; 3] = ["delta", "increase", "rate"];

/// Returns the selector if `node` is an anchored or smoothed range.
pub(super) fn modified_selector(node: &Node) -> Option<&Selector> {
    match &node.expr {
        Expr::Paren(inner) => modified_selector(inner),
        Expr::Matrix { selector, .. } if selector.modifier != RangeModifier::Plain => {
            Some(selector)
        }
        _ => None,
    }
}

/// Checks that the function supports the range's modifier.
pub(super) fn check(function: &str, node: &Node) -> Result<(), Error> {
    let Some(selector) = modified_selector(node) else { return Ok(()) };
    let supported = match selector.modifier {
        RangeModifier::Smoothed => &SMOOTHED_FUNCTIONS[..],
        _ => &ANCHORED_FUNCTIONS[..],
    };
    if supported.contains(&function) {
        return Ok(());
    }
    Err(Error::execution(format!(
        "{} modifier can only be used with: {} - not with {function}",
        selector.modifier.name(),
        supported.join(", ")
    )))
}

/// A time range, with the lookback within which samples outside the range still count.
#[derive(Clone, Copy)]
struct RangeBounds {
    start: i64,
    end: i64,
    lookback: i64,
    smoothed: bool,
}

/// Indices of the samples within a range and of one on each side.
struct SampleIndices {
    before: Option<usize>,
    first: usize,
    /// One past the last sample within the range.
    end: usize,
    after: Option<usize>,
}

impl SampleIndices {
    /// Returns `None` if there are too few samples for a result.
    fn locate<T>(
        samples: &[T],
        span: RangeBounds,
        time_of: impl Fn(&T) -> i64,
    ) -> Option<SampleIndices> {
        let first = samples.partition_point(|s| time_of(s) <= span.start);
        let end = first + samples[first..].partition_point(|s| time_of(s) <= span.end);
        let before =
            first.checked_sub(1).filter(|i| time_of(&samples[*i]) > span.start - span.lookback);
        let in_lookback = |s: &T| span.smoothed && time_of(s) <= span.end + span.lookback;
        let after = samples.get(end).is_some_and(in_lookback).then_some(end);
        let has_samples = first < end || before.is_some() && after.is_some();
        has_samples.then_some(SampleIndices { before, first, end, after })
    }

    /// Returns all relevant samples.
    fn slice<'a, T>(&self, samples: &'a [T]) -> &'a [T] {
        &samples[self.before.unwrap_or(self.first)..self.after.map_or(self.end, |i| i + 1)]
    }
}

/// Interpolates between two samples. After a counter reset, starts from zero.
fn interpolate(a: Sample, b: Sample, timestamp_ms: i64, counter: bool) -> f64 {
    if timestamp_ms <= a.timestamp_ms || b.timestamp_ms == a.timestamp_ms {
        return a.value;
    }
    let fraction =
        (timestamp_ms - a.timestamp_ms) as f64 / (b.timestamp_ms - a.timestamp_ms) as f64;
    let from = if counter && b.value < a.value { 0.0 } else { a.value };
    from + (b.value - from) * fraction
}

/// Collects a range's samples, with one added at each boundary.
fn boundary_points(samples: &[Sample], span: RangeBounds, counter: bool, out: &mut Vec<Sample>) {
    out.clear();
    let Some(found) = SampleIndices::locate(samples, span, |s| s.timestamp_ms) else { return };
    let left = match found.before {
        Some(i) if span.smoothed => interpolate(samples[i], samples[i + 1], span.start, counter),
        i => samples[i.unwrap_or(found.first)].value,
    };
    let right = match found.after {
        Some(i) => interpolate(samples[i - 1], samples[i], span.end, counter),
        None => samples[found.end - 1].value,
    };
    let inner_samples =
        samples[found.first..found.end].iter().filter(|s| s.timestamp_ms < span.end);
    out.push(Sample { timestamp_ms: span.start, value: left });
    out.extend(inner_samples);
    out.push(Sample { timestamp_ms: span.end, value: right });
}

fn eval_points(name: &str, points: &[Sample], range: i64) -> Option<f64> {
    let first = points.first()?;
    let last = points.last()?;
    let resets = points.windows(2).filter(|pair| name != "delta" && pair[1].value < pair[0].value);
    let change = || last.value - first.value + resets.map(|pair| pair[0].value).sum::<f64>();
    match name {
        "rate" => Some(change() / (range as f64 / 1_000.0)),
        "increase" | "delta" => Some(change()),
        _ => simple_over_time(name, points),
    }
}

/// Like [`interpolate`], for histograms. Also returns whether there was a reset.
fn interpolate_histograms(
    a: &HistogramSample,
    b: &HistogramSample,
    timestamp_ms: i64,
    counter: bool,
) -> Result<(Histogram, bool), IncompatibleLayout> {
    if timestamp_ms <= a.timestamp_ms || b.timestamp_ms == a.timestamp_ms {
        return Ok((Histogram::clone(&a.value), false));
    }
    if a.value.is_custom() != b.value.is_custom() {
        return Err(IncompatibleLayout);
    }
    let fraction =
        (timestamp_ms - a.timestamp_ms) as f64 / (b.timestamp_ms - a.timestamp_ms) as f64;
    let next = Histogram::clone(&b.value);
    if counter && next.is_reset_since(&a.value) {
        return Ok((next.scaled(fraction), true));
    }
    let increment = next.combine(&a.value, true).ok_or(IncompatibleLayout)?.scaled(fraction);
    let mut sum =
        Histogram::clone(&a.value).combine(&increment, false).ok_or(IncompatibleLayout)?;
    sum.hint = a.value.hint;
    Ok((sum, false))
}

/// Like [`boundary_points`], for histograms.
fn histogram_points(
    samples: &[HistogramSample],
    span: RangeBounds,
    counter: bool,
) -> Result<Vec<HistogramSample>, IncompatibleLayout> {
    let Some(found) = SampleIndices::locate(samples, span, |h| h.timestamp_ms) else {
        return Ok(Vec::new());
    };
    // A reset hint refers to the preceding sample, which may be excluded here.
    let with_hint = |timestamp: i64, mut value: Histogram, reset: bool| {
        if value.hint != ResetHint::Gauge {
            value.hint = if reset { ResetHint::Reset } else { ResetHint::NoReset };
        }
        HistogramSample { timestamp_ms: timestamp, value: value.into() }
    };
    let (left, is_reset) = match found.before {
        Some(i) if span.smoothed => {
            interpolate_histograms(&samples[i], &samples[i + 1], span.start, counter)?
        }
        Some(i) => (Histogram::clone(&samples[i].value), false),
        None => (Histogram::clone(&samples[found.first].value), true),
    };
    let mut out = vec![HistogramSample { timestamp_ms: span.start, value: left.into() }];
    out.extend(samples[found.first..found.end].iter().cloned());
    if let Some(first) = out.get_mut(1).filter(|_| is_reset) {
        *first = with_hint(first.timestamp_ms, Histogram::clone(&first.value), false);
    }
    let (right, reset) = match found.after {
        Some(i) => interpolate_histograms(&samples[i - 1], &samples[i], span.end, counter)?,
        None => (Histogram::clone(&samples[found.end - 1].value), false),
    };
    let reset_at_end = reset && !(is_reset && found.first == found.end);
    out.push(with_hint(span.end, right, reset_at_end));
    Ok(out)
}

impl Evaluator<'_> {
    /// Fetches the samples in and around an anchored or smoothed range.
    fn modified_windows(&self, node: &Node, query: QueryRange) -> Result<Windows, Error> {
        let mut inner = node;
        while let Expr::Paren(next) = &inner.expr {
            inner = next;
        }
        let Expr::Matrix { selector, range, .. } = &inner.expr else {
            return Err(Error::execution("a range vector is expected"));
        };
        let (first, last) = self.time_bounds(&selector.time, query);
        let lookback = self.limits.lookback;
        let lookahead = if selector.modifier == RangeModifier::Smoothed { lookback } else { 0 };
        let from = first.saturating_sub(*range).saturating_sub(lookback) + 1;
        let series = self.fetch(selector, from, last.saturating_add(lookahead))?;
        Ok(self.build_windows(series, *range, &selector.time, query))
    }

    fn bounds(&self, selector: &Selector, range: i64, end: i64) -> RangeBounds {
        let smoothed = selector.modifier == RangeModifier::Smoothed;
        RangeBounds { start: end - range, end, lookback: self.limits.lookback, smoothed }
    }

    /// Evaluates a range function over an anchored or smoothed range.
    pub(super) fn modified_range_function(
        &self,
        name: &str,
        node: &Node,
        selector: &Selector,
        query: QueryRange,
    ) -> Result<Vec<Column>, Error> {
        check(name, node)?;
        let windows = self.modified_windows(node, query)?;
        self.reserve_columns(windows.series.len(), query)?;
        let Windows { series, range, ends } = windows;
        let counter = name != "delta";
        let mut buffer = Vec::new();
        let compares_pairs = matches!(name, "changes" | "resets");
        let mut eval_floats = |samples: &[Sample], end: i64| {
            // Estimate this window's size from the previous one.
            if self.poll_cancelled(buffer.len()) {
                return None;
            }
            boundary_points(samples, self.bounds(selector, range, end), counter, &mut buffer);
            eval_points(name, &buffer, range)
        };
        let expects_counter = matches!(name, "rate" | "increase");
        let column = |s: Series| {
            let labels = if expects_counter { s.labels.clone() } else { s.labels.without_name() };
            if s.histograms.is_empty() {
                let values = ends.iter().map(|end| eval_floats(&s.samples, *end).unwrap_or(ABSENT));
                return Column::new(labels, values.collect());
            }
            let contents = ends.iter().enumerate().map(|(step, &end)| {
                let span = self.bounds(selector, range, end);
                let window = if compares_pairs {
                    changes_window(&s, span, step)
                } else {
                    window_at(&s, span, step)
                };
                match (window.floats.is_empty(), window.histograms.is_empty()) {
                    (true, true) => StepValue::Absent,
                    (false, true) if !compares_pairs => eval_floats(&s.samples, end).into(),
                    _ if self.poll_cancelled(window.histograms.len()) => StepValue::Absent,
                    _ => self
                        .charge_histogram(self.modified_histograms(name, node, &s, &window, span)),
                }
            });
            Column::from_step_values(labels, contents)
        };
        let columns = series.into_iter().map(column).filter(|c| !c.is_empty());
        let mut columns: Vec<Column> = columns.collect();
        if expects_counter {
            self.check_counters(node, &mut columns);
        }
        self.merge_columns(columns)
    }

    fn modified_histograms(
        &self,
        name: &str,
        node: &Node,
        series: &Series,
        window: &Window<'_>,
        span: RangeBounds,
    ) -> StepValue {
        if matches!(name, "changes" | "resets") {
            return self.mixed_range_function(name, node, &series.labels, window, |_, _, _| None);
        }
        if !window.floats.is_empty() {
            self.warn_mismatch(node, Mismatch::Floats, &series.labels);
            return StepValue::Absent;
        }
        let counter = name != "delta";
        let change = histogram_points(&series.histograms, span, counter).and_then(|points| {
            self.check_hints(node, counter, &series.labels, window.histograms);
            self.difference(node, counter, &points)
        });
        match change {
            Ok(change) if name == "rate" => {
                change.divided((span.end - span.start) as f64 / 1_000.0).into()
            }
            Ok(change) => change.into(),
            Err(IncompatibleLayout) => {
                self.warn_mismatch(node, Mismatch::Layouts, &series.labels);
                StepValue::Absent
            }
        }
    }

    /// Evaluates a top-level anchored or smoothed range: its samples plus one at each boundary.
    pub(super) fn modified_matrix(
        &self,
        node: &Node,
        selector: &Selector,
        query: QueryRange,
    ) -> Result<Vec<Series>, Error> {
        let Windows { series, range, ends } = self.modified_windows(node, query)?;
        let span = self.bounds(selector, range, ends[0]);
        let modify = |mut s: Series| {
            let mut floats = Vec::new();
            boundary_points(&s.samples, span, false, &mut floats);
            s.samples = floats;
            s.histograms = histogram_points(&s.histograms, span, false).unwrap_or_default();
            s
        };
        Ok(series.into_iter().map(modify).filter(|s| !s.is_empty()).collect())
    }

    /// Evaluates a smoothed instant selector by linear interpolation.
    pub(super) fn select_smoothed(
        &self,
        node: &Node,
        selector: &Selector,
        query: QueryRange,
    ) -> Result<Vec<Column>, Error> {
        let (first, last) = self.time_bounds(&selector.time, query);
        let lookback = self.limits.lookback;
        let found = self.fetch(
            selector,
            first.saturating_sub(lookback) + 1,
            last.saturating_add(lookback),
        )?;
        self.charge(found.len().saturating_mul(query.steps()))?;
        let windows = self.build_windows(found, lookback, &selector.time, query);
        let column = |s: Series| {
            let value_at = |timestamp: &i64| {
                let bounds = RangeBounds {
                    start: *timestamp - lookback,
                    end: *timestamp + lookback,
                    lookback: 0,
                    smoothed: false,
                };
                let window = self::window_at(&s, bounds, 0);
                if !window.floats.is_empty() && !window.histograms.is_empty() {
                    self.warn_mismatch(node, Mismatch::Floats, &s.labels);
                    return StepValue::Absent;
                }
                match (
                    neighbors(window.floats, *timestamp, |s| s.timestamp_ms),
                    neighbors(window.histograms, *timestamp, |h| h.timestamp_ms),
                ) {
                    (Some((a, b)), _) => StepValue::Float(interpolate(*a, *b, *timestamp, false)),
                    (None, Some((a, b))) => {
                        let counter = b.value.hint != ResetHint::Gauge;
                        match interpolate_histograms(a, b, *timestamp, counter) {
                            Ok((histogram, _)) => self.charge_histogram(histogram.into()),
                            Err(IncompatibleLayout) => {
                                self.warn_mismatch(node, Mismatch::Layouts, &s.labels);
                                StepValue::Absent
                            }
                        }
                    }
                    (None, None) => StepValue::Absent,
                }
            };
            let contents: Vec<StepValue> = windows.ends.iter().map(value_at).collect();
            Column::from_step_values(s.labels.clone(), contents)
        };
        Ok(windows.series.into_iter().map(column).filter(|c| !c.is_empty()).collect())
    }
}

/// Returns the samples on both sides of `timestamp_ms`. After the last sample its value persists;
/// before the first there is none.
fn neighbors<T>(samples: &[T], timestamp_ms: i64, time_of: impl Fn(&T) -> i64) -> Option<(&T, &T)> {
    let next = samples.partition_point(|s| time_of(s) <= timestamp_ms);
    let before = samples.get(next.checked_sub(1)?)?;
    Some((before, samples.get(next).filter(|_| time_of(before) < timestamp_ms).unwrap_or(before)))
}

/// Returns the float and histogram samples relevant to a range.
fn window_at(series: &Series, span: RangeBounds, step: usize) -> Window<'_> {
    let mut floats: &[Sample] = &[];
    let mut histograms: &[HistogramSample] = &[];
    if let Some(found) = SampleIndices::locate(&series.samples, span, |s| s.timestamp_ms) {
        floats = found.slice(&series.samples);
    }
    if let Some(found) = SampleIndices::locate(&series.histograms, span, |h| h.timestamp_ms) {
        histograms = found.slice(&series.histograms);
    }
    Window { step, end: span.end, range: span.end - span.start, floats, histograms }
}

/// Returns the window for `changes` and `resets`: the samples in the range plus the latest one
/// before it, whether float or histogram.
fn changes_window(series: &Series, span: RangeBounds, step: usize) -> Window<'_> {
    let (number, mut floats) = with_previous(&series.samples, span, |s| s.timestamp_ms);
    let (histogram, mut histograms) = with_previous(&series.histograms, span, |h| h.timestamp_ms);
    if number.is_some() && number < histogram {
        floats = &floats[1..];
    }
    if histogram.is_some() && histogram < number {
        histograms = &histograms[1..];
    }
    let previous_count = usize::from(number.or(histogram).is_some());
    if floats.len() + histograms.len() == previous_count {
        (floats, histograms) = (&[], &[]);
    }
    Window { step, end: span.end, range: span.end - span.start, floats, histograms }
}

/// Returns the time of the latest sample before the range, and the range's samples preceded by that
/// one.
fn with_previous<T>(
    samples: &[T],
    span: RangeBounds,
    time_of: impl Fn(&T) -> i64,
) -> (Option<i64>, &[T]) {
    let first = samples.partition_point(|s| time_of(s) <= span.start);
    let end = samples.partition_point(|s| time_of(s) <= span.end);
    let before =
        first.checked_sub(1).filter(|i| time_of(&samples[*i]) > span.start - span.lookback);
    (before.map(|i| time_of(&samples[i])), &samples[before.unwrap_or(first)..end])
}
