//! The `anchored` and `smoothed` modifiers. A modified range has values at its boundaries, so it
//! needs no extrapolation. A smoothed instant selector interpolates between samples.

use super::native::Mix;
use super::over_time::plain;
use super::select::Window;
use super::{ABSENT, Column, Content, Eval, Query, Sample, Series, Windows};
use crate::Error;
use crate::ast::{Edges, Expr, Node, Selector};
use crate::native::{Histogram, HistogramSample, ResetHint, Unlike};

/// The functions that accept each modifier.
const OF_ANCHORED: [&str; 5] = ["changes", "delta", "increase", "rate", "resets"];
const OF_SMOOTHED: [&str; 3] = ["delta", "increase", "rate"];

/// Returns the selector if `node` is an anchored or smoothed range.
pub(super) fn edged(node: &Node) -> Option<&Selector> {
    match &node.expr {
        Expr::Paren(inner) => edged(inner),
        Expr::Matrix { selector, .. } if selector.edges != Edges::Plain => Some(selector),
        _ => None,
    }
}

/// Checks that the function supports the range's modifier.
pub(super) fn check(function: &str, node: &Node) -> Result<(), Error> {
    let Some(selector) = edged(node) else { return Ok(()) };
    let takes = match selector.edges {
        Edges::Smoothed => &OF_SMOOTHED[..],
        _ => &OF_ANCHORED[..],
    };
    if takes.contains(&function) {
        return Ok(());
    }
    Err(Error::execution(format!(
        "{} modifier can only be used with: {} - not with {function}",
        selector.edges.name(),
        takes.join(", ")
    )))
}

/// A range, with the distance outside it in which samples count.
#[derive(Clone, Copy)]
struct Span {
    start: i64,
    end: i64,
    around: i64,
    smoothed: bool,
}

/// Indices of the samples within a range and of one on each side.
struct Found {
    before: Option<usize>,
    first: usize,
    /// One past the last sample within the range.
    end: usize,
    after: Option<usize>,
}

impl Found {
    /// Returns `None` if there are too few samples for a result.
    fn of<T>(samples: &[T], span: Span, at: impl Fn(&T) -> i64) -> Option<Found> {
        let first = samples.partition_point(|s| at(s) <= span.start);
        let end = first + samples[first..].partition_point(|s| at(s) <= span.end);
        let before = first.checked_sub(1).filter(|i| at(&samples[*i]) > span.start - span.around);
        let near = |s: &T| span.smoothed && at(s) <= span.end + span.around;
        let after = samples.get(end).is_some_and(near).then_some(end);
        let enough = first < end || before.is_some() && after.is_some();
        enough.then_some(Found { before, first, end, after })
    }

    /// Returns all relevant samples.
    fn all<'a, T>(&self, samples: &'a [T]) -> &'a [T] {
        &samples[self.before.unwrap_or(self.first)..self.after.map_or(self.end, |i| i + 1)]
    }
}

/// Interpolates between two samples. After a counter reset, starts from zero.
fn between(a: Sample, b: Sample, at: i64, counter: bool) -> f64 {
    if at <= a.at || b.at == a.at {
        return a.value;
    }
    let part = (at - a.at) as f64 / (b.at - a.at) as f64;
    let from = if counter && b.value < a.value { 0.0 } else { a.value };
    from + (b.value - from) * part
}

/// Collects a range's samples, with one added at each boundary.
fn points(samples: &[Sample], span: Span, counter: bool, out: &mut Vec<Sample>) {
    out.clear();
    let Some(found) = Found::of(samples, span, |s| s.at) else { return };
    let left = match found.before {
        Some(i) if span.smoothed => between(samples[i], samples[i + 1], span.start, counter),
        i => samples[i.unwrap_or(found.first)].value,
    };
    let right = match found.after {
        Some(i) => between(samples[i - 1], samples[i], span.end, counter),
        None => samples[found.end - 1].value,
    };
    let within = samples[found.first..found.end].iter().filter(|s| s.at < span.end);
    out.push(Sample { at: span.start, value: left });
    out.extend(within);
    out.push(Sample { at: span.end, value: right });
}

fn number_of(name: &str, points: &[Sample], range: i64) -> Option<f64> {
    let (first, last) = (points.first()?, points.last()?);
    let pairs = points.windows(2).filter(|pair| name != "delta" && pair[1].value < pair[0].value);
    let change = || last.value - first.value + pairs.map(|pair| pair[0].value).sum::<f64>();
    match name {
        "rate" => Some(change() / (range as f64 / 1_000.0)),
        "increase" | "delta" => Some(change()),
        _ => plain(name, points),
    }
}

/// Like [`between`], for histograms. Also returns whether there was a reset.
fn between_histograms(
    a: &HistogramSample,
    b: &HistogramSample,
    at: i64,
    counter: bool,
) -> Result<(Histogram, bool), Unlike> {
    if at <= a.at || b.at == a.at {
        return Ok((Histogram::clone(&a.value), false));
    }
    if a.value.is_custom() != b.value.is_custom() {
        return Err(Unlike);
    }
    let part = (at - a.at) as f64 / (b.at - a.at) as f64;
    let next = Histogram::clone(&b.value);
    if counter && next.is_reset_since(&a.value) {
        return Ok((next.times(part), true));
    }
    let more = next.joined(&a.value, true).ok_or(Unlike)?.times(part);
    let mut sum = Histogram::clone(&a.value).joined(&more, false).ok_or(Unlike)?;
    sum.hint = a.value.hint;
    Ok((sum, false))
}

/// Like [`points`], for histograms.
fn histogram_points(
    samples: &[HistogramSample],
    span: Span,
    counter: bool,
) -> Result<Vec<HistogramSample>, Unlike> {
    let Some(found) = Found::of(samples, span, |h| h.at) else { return Ok(Vec::new()) };
    // A reset hint refers to the preceding sample, which may be excluded here.
    let hinted = |at: i64, mut value: Histogram, reset: bool| {
        if value.hint != ResetHint::Gauge {
            value.hint = if reset { ResetHint::Reset } else { ResetHint::NoReset };
        }
        HistogramSample { at, value: value.into() }
    };
    let (left, anew) = match found.before {
        Some(i) if span.smoothed => {
            between_histograms(&samples[i], &samples[i + 1], span.start, counter)?
        }
        Some(i) => (Histogram::clone(&samples[i].value), false),
        None => (Histogram::clone(&samples[found.first].value), true),
    };
    let mut out = vec![HistogramSample { at: span.start, value: left.into() }];
    out.extend(samples[found.first..found.end].iter().cloned());
    if let Some(first) = out.get_mut(1).filter(|_| anew) {
        *first = hinted(first.at, Histogram::clone(&first.value), false);
    }
    let (right, reset) = match found.after {
        Some(i) => between_histograms(&samples[i - 1], &samples[i], span.end, counter)?,
        None => (Histogram::clone(&samples[found.end - 1].value), false),
    };
    let counts = reset && !(anew && found.first == found.end);
    out.push(hinted(span.end, right, counts));
    Ok(out)
}

impl Eval<'_> {
    /// Fetches the samples in and around an anchored or smoothed range.
    fn edged_windows(&self, node: &Node, query: Query) -> Result<Windows, Error> {
        let mut inner = node;
        while let Expr::Paren(next) = &inner.expr {
            inner = next;
        }
        let Expr::Matrix { selector, range, .. } = &inner.expr else {
            return Err(Error::execution("a range vector is expected"));
        };
        let (first, last) = self.reach(&selector.time, query);
        let around = self.limits.lookback;
        let later = if selector.edges == Edges::Smoothed { around } else { 0 };
        let from = first.saturating_sub(*range).saturating_sub(around) + 1;
        let series = self.fetch(selector, from, last.saturating_add(later))?;
        Ok(self.sorted(series, *range, &selector.time, query))
    }

    fn span(&self, selector: &Selector, range: i64, end: i64) -> Span {
        let smoothed = selector.edges == Edges::Smoothed;
        Span { start: end - range, end, around: self.limits.lookback, smoothed }
    }

    /// Evaluates a range function over an anchored or smoothed range.
    pub(super) fn of_edged(
        &self,
        name: &str,
        node: &Node,
        selector: &Selector,
        query: Query,
    ) -> Result<Vec<Column>, Error> {
        check(name, node)?;
        let windows = self.edged_windows(node, query)?;
        self.reserve_columns(windows.series.len(), query)?;
        let Windows { series, range, ends } = windows;
        let (counter, mut buffer) = (name != "delta", Vec::new());
        let pairs = matches!(name, "changes" | "resets");
        let mut number = |samples: &[Sample], end: i64| {
            // Estimate this window's size from the previous one.
            if self.gives_up_before(buffer.len()) {
                return None;
            }
            points(samples, self.span(selector, range, end), counter, &mut buffer);
            number_of(name, &buffer, range)
        };
        let counts = matches!(name, "rate" | "increase");
        let column = |s: Series| {
            let labels = if counts { s.labels.clone() } else { s.labels.nameless() };
            if s.histograms.is_empty() {
                let values = ends.iter().map(|end| number(&s.samples, *end).unwrap_or(ABSENT));
                return Column::new(labels, values.collect());
            }
            let contents = ends.iter().enumerate().map(|(step, &end)| {
                let span = self.span(selector, range, end);
                let window = if pairs { since(&s, span, step) } else { around(&s, span, step) };
                match (window.numbers.is_empty(), window.histograms.is_empty()) {
                    (true, true) => Content::Nothing,
                    (false, true) if !pairs => number(&s.samples, end).into(),
                    _ if self.gives_up_before(window.histograms.len()) => Content::Nothing,
                    _ => self.counted(self.of_edged_histograms(name, node, &s, &window, span)),
                }
            });
            Column::mixed(labels, contents)
        };
        let columns = series.into_iter().map(column).filter(|c| !c.is_empty());
        let mut columns: Vec<Column> = columns.collect();
        if counts {
            self.check_counters(node, &mut columns);
        }
        self.merged(columns)
    }

    fn of_edged_histograms(
        &self,
        name: &str,
        node: &Node,
        series: &Series,
        window: &Window<'_>,
        span: Span,
    ) -> Content {
        if matches!(name, "changes" | "resets") {
            return self.of_both_kinds(name, node, &series.labels, window, |_, _, _| None);
        }
        if !window.numbers.is_empty() {
            self.note_mix(node, Mix::Floats, &series.labels);
            return Content::Nothing;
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
            Err(Unlike) => {
                self.note_mix(node, Mix::Layouts, &series.labels);
                Content::Nothing
            }
        }
    }

    /// Evaluates a top-level anchored or smoothed range: its samples plus one at each boundary.
    pub(super) fn edged_matrix(
        &self,
        node: &Node,
        selector: &Selector,
        query: Query,
    ) -> Result<Vec<Series>, Error> {
        let Windows { series, range, ends } = self.edged_windows(node, query)?;
        let span = self.span(selector, range, ends[0]);
        let one = |mut s: Series| {
            let mut numbers = Vec::new();
            points(&s.samples, span, false, &mut numbers);
            s.samples = numbers;
            s.histograms = histogram_points(&s.histograms, span, false).unwrap_or_default();
            s
        };
        Ok(series.into_iter().map(one).filter(|s| !s.is_empty()).collect())
    }

    /// Evaluates a smoothed instant selector by linear interpolation.
    pub(super) fn smoothed(
        &self,
        node: &Node,
        selector: &Selector,
        query: Query,
    ) -> Result<Vec<Column>, Error> {
        let (first, last) = self.reach(&selector.time, query);
        let near = self.limits.lookback;
        let found =
            self.fetch(selector, first.saturating_sub(near) + 1, last.saturating_add(near))?;
        self.take(found.len().saturating_mul(query.steps()))?;
        let windows = self.sorted(found, near, &selector.time, query);
        let column = |s: Series| {
            let at = |at: &i64| {
                let around =
                    Span { start: *at - near, end: *at + near, around: 0, smoothed: false };
                let around = self::around(&s, around, 0);
                if !around.numbers.is_empty() && !around.histograms.is_empty() {
                    self.note_mix(node, Mix::Floats, &s.labels);
                    return Content::Nothing;
                }
                match (line(around.numbers, *at, |s| s.at), line(around.histograms, *at, |h| h.at))
                {
                    (Some((a, b)), _) => Content::Number(between(*a, *b, *at, false)),
                    (None, Some((a, b))) => {
                        let counter = b.value.hint != ResetHint::Gauge;
                        match between_histograms(a, b, *at, counter) {
                            Ok((histogram, _)) => self.counted(histogram.into()),
                            Err(Unlike) => {
                                self.note_mix(node, Mix::Layouts, &s.labels);
                                Content::Nothing
                            }
                        }
                    }
                    (None, None) => Content::Nothing,
                }
            };
            let contents: Vec<Content> = windows.ends.iter().map(at).collect();
            Column::mixed(s.labels.clone(), contents)
        };
        Ok(windows.series.into_iter().map(column).filter(|c| !c.is_empty()).collect())
    }
}

/// Returns the samples on both sides of `moment`. After the last sample its value persists; before
/// the first there is none.
fn line<T>(samples: &[T], moment: i64, at: impl Fn(&T) -> i64) -> Option<(&T, &T)> {
    let next = samples.partition_point(|s| at(s) <= moment);
    let before = samples.get(next.checked_sub(1)?)?;
    Some((before, samples.get(next).filter(|_| at(before) < moment).unwrap_or(before)))
}

/// Returns the float and histogram samples relevant to a range.
fn around(series: &Series, span: Span, step: usize) -> Window<'_> {
    let mut numbers: &[Sample] = &[];
    let mut histograms: &[HistogramSample] = &[];
    if let Some(found) = Found::of(&series.samples, span, |s| s.at) {
        numbers = found.all(&series.samples);
    }
    if let Some(found) = Found::of(&series.histograms, span, |h| h.at) {
        histograms = found.all(&series.histograms);
    }
    Window { step, end: span.end, range: span.end - span.start, numbers, histograms }
}

/// Returns the window for `changes` and `resets`: the samples in the range plus the latest one
/// before it, whether float or histogram.
fn since(series: &Series, span: Span, step: usize) -> Window<'_> {
    let (number, mut numbers) = with_one_before(&series.samples, span, |s| s.at);
    let (histogram, mut histograms) = with_one_before(&series.histograms, span, |h| h.at);
    if number.is_some() && number < histogram {
        numbers = &numbers[1..];
    }
    if histogram.is_some() && histogram < number {
        histograms = &histograms[1..];
    }
    let before = usize::from(number.or(histogram).is_some());
    if numbers.len() + histograms.len() == before {
        (numbers, histograms) = (&[], &[]);
    }
    Window { step, end: span.end, range: span.end - span.start, numbers, histograms }
}

/// Returns the time of the latest sample before the range, and the range's samples preceded by that
/// one.
fn with_one_before<T>(samples: &[T], span: Span, at: impl Fn(&T) -> i64) -> (Option<i64>, &[T]) {
    let first = samples.partition_point(|s| at(s) <= span.start);
    let end = samples.partition_point(|s| at(s) <= span.end);
    let before = first.checked_sub(1).filter(|i| at(&samples[*i]) > span.start - span.around);
    (before.map(|i| at(&samples[i])), &samples[before.unwrap_or(first)..end])
}
