//! Selector evaluation: turns series into columns and windows.

use super::{
    ABSENT, Column, Coverage, Evaluator, QueryRange, Sample, Series, StepValue, Value, Windows,
    is_stale,
};
use crate::ast::{Expr, Node, Selector, TimeModifiers};
use crate::native::HistogramSample;
use crate::{Error, ErrorKind};

impl Evaluator<'_> {
    pub(super) fn fetch(
        &self,
        selector: &Selector,
        from: i64,
        to: i64,
    ) -> Result<Vec<Series>, Error> {
        let found = self.source.select(&selector.matchers, from, to);
        let mut found =
            found.map_err(|message| Error { kind: ErrorKind::Source, span: None, message })?;
        self.charge(found.iter().map(Series::weight).sum())?;
        found.iter_mut().for_each(|s| self.find_resets(&mut s.histograms));
        Ok(found)
    }

    /// Returns a selector's first and last evaluation times.
    pub(super) fn time_bounds(&self, modifiers: &TimeModifiers, query: QueryRange) -> (i64, i64) {
        let last = query.step_time(query.steps().saturating_sub(1));
        (self.apply_time(modifiers, query.start), self.apply_time(modifiers, last))
    }

    /// Selects the latest value within the lookback window, whose start is exclusive.
    pub(super) fn instant(
        &self,
        selector: &Selector,
        query: QueryRange,
    ) -> Result<Vec<Column>, Error> {
        self.select_latest(selector, query, |s| s.value, |h| StepValue::Histogram(h.value.clone()))
    }

    /// Like [`Evaluator::timestamps`], but leaves histograms unchanged.
    pub(super) fn sample_times(
        &self,
        s: &Selector,
        query: QueryRange,
    ) -> Result<Vec<Column>, Error> {
        let time = |s: &Sample| s.timestamp_ms as f64 / 1_000.0;
        self.select_latest(s, query, time, |h| StepValue::Histogram(h.value.clone()))
    }

    /// Like [`Evaluator::instant`], but returns the sample timestamps in seconds.
    pub(super) fn timestamps(&self, s: &Selector, query: QueryRange) -> Result<Vec<Column>, Error> {
        let seconds = |timestamp: i64| timestamp as f64 / 1_000.0;
        self.select_latest(
            s,
            query,
            |s| seconds(s.timestamp_ms),
            |h| StepValue::Float(seconds(h.timestamp_ms)),
        )
    }

    fn select_latest(
        &self,
        selector: &Selector,
        query: QueryRange,
        to_value: impl Fn(&Sample) -> f64,
        on_histogram: impl Fn(&HistogramSample) -> StepValue,
    ) -> Result<Vec<Column>, Error> {
        let (first, last) = self.time_bounds(&selector.time, query);
        let lookback = self.limits.lookback;
        let steps = query.steps();
        let found = self.fetch(selector, first.saturating_sub(lookback) + 1, last)?;
        self.charge(found.len().saturating_mul(steps))?;
        let column = |series: Series| {
            if !series.histograms.is_empty() {
                let times =
                    (0..steps).map(|step| self.apply_time(&selector.time, query.step_time(step)));
                return latest_mixed(series, times, lookback, &to_value, &on_histogram);
            }
            let mut next = 0;
            let mut values = Vec::with_capacity(steps);
            for step in 0..steps {
                let timestamp_ms = self.apply_time(&selector.time, query.step_time(step));
                while series.samples.get(next).is_some_and(|s| s.timestamp_ms <= timestamp_ms) {
                    next += 1;
                }
                let newest = next.checked_sub(1).map(|i| &series.samples[i]);
                let fresh = newest
                    .filter(|s| s.timestamp_ms > timestamp_ms - lookback && !is_stale(s.value));
                values.push(fresh.map_or(ABSENT, &to_value));
            }
            Column::new(series.labels, values)
        };
        let columns: Vec<Column> =
            found.into_iter().map(column).filter(|c| !c.is_empty()).collect();
        self.count_read(|| {
            let steps = |c: &Column| (0..steps).filter(|step| c.has_value(*step)).count() as u64;
            columns.iter().map(steps).sum()
        });
        Ok(columns)
    }

    /// Evaluates a range selector or subquery into windows for a range function.
    pub(super) fn windows(&self, node: &Node, query: QueryRange) -> Result<Windows, Error> {
        match &node.expr {
            Expr::Paren(inner) => self.windows(inner, query),
            Expr::Matrix { selector, range, .. } => {
                let (first, last) = self.time_bounds(&selector.time, query);
                let series = self.fetch(selector, first.saturating_sub(*range) + 1, last)?;
                self.note_coverage(&series, *range, last);
                Ok(self.build_windows(series, *range, &selector.time, query))
            }
            Expr::Subquery { inner, range, step, time, .. } => {
                let step = step.unwrap_or(self.limits.subquery_step);
                let (first, last) = self.time_bounds(time, query);
                // Align steps to multiples of the step, regardless of the query's start.
                let start = (first - range).div_euclid(step) * step + step;
                let inner_query = QueryRange { start, end: last, step };
                let series: Vec<Series> =
                    match self.with_buckets(|| self.value(inner, inner_query))? {
                        Value::Vector(columns) => {
                            let without_hints = |mut column: Column| {
                                column.clear_reset_hints();
                                column.into_series(inner_query)
                            };
                            columns.into_iter().map(without_hints).collect()
                        }
                        _ => return Err(Error::execution("a subquery needs an instant vector")),
                    };
                self.note_coverage(&series, *range, last);
                Ok(self.build_windows(series, *range, time, query))
            }
            _ => Err(Error::execution("a range vector is expected")),
        }
    }

    /// Keeps the best coverage of the longest range. A ratio's counter of errors may be much younger
    /// than its total, without any data being missing.
    fn note_coverage(&self, series: &[Series], range_ms: i64, end: i64) {
        let floats = series.iter().filter_map(|one| Some(one.samples.first()?.timestamp_ms));
        let histograms = series.iter().filter_map(|one| Some(one.histograms.first()?.timestamp_ms));

        let oldest = floats.chain(histograms).min();
        let coverage = oldest.map(|at| Coverage { range_ms, covered_ms: (end - at).min(range_ms) });
        self.coverage.set(self.coverage.get().max(coverage));
    }

    pub(super) fn build_windows(
        &self,
        mut series: Vec<Series>,
        range: i64,
        modifiers: &TimeModifiers,
        query: QueryRange,
    ) -> Windows {
        for entry in &mut series {
            entry.samples.retain(|s| !is_stale(s.value));
            entry.histograms.retain(|h| !h.value.is_stale());
        }
        let window_ends =
            (0..query.steps()).map(|i| self.apply_time(modifiers, query.step_time(i))).collect();
        let windows = Windows { series, range, ends: window_ends };
        self.count_read(|| windows.sample_count());
        windows
    }
}

/// Selects the latest float or histogram at each time, unless it is stale or outside the lookback.
fn latest_mixed(
    series: Series,
    times: impl Iterator<Item = i64>,
    lookback: i64,
    to_value: impl Fn(&Sample) -> f64,
    on_histogram: impl Fn(&HistogramSample) -> StepValue,
) -> Column {
    let Series { labels, samples, histograms } = series;
    let contents: Vec<StepValue> = times
        .map(|timestamp| {
            let number = samples.partition_point(|s| s.timestamp_ms <= timestamp).checked_sub(1);
            let number =
                number.map(|i| &samples[i]).filter(|s| s.timestamp_ms > timestamp - lookback);
            let histogram =
                histograms.partition_point(|h| h.timestamp_ms <= timestamp).checked_sub(1);
            let histogram =
                histogram.map(|i| &histograms[i]).filter(|h| h.timestamp_ms > timestamp - lookback);
            match (number, histogram) {
                (Some(s), Some(h)) if s.timestamp_ms < h.timestamp_ms && !h.value.is_stale() => {
                    on_histogram(h)
                }
                (None, Some(h)) if !h.value.is_stale() => on_histogram(h),
                (Some(s), h)
                    if h.is_none_or(|h| h.timestamp_ms < s.timestamp_ms) && !is_stale(s.value) =>
                {
                    StepValue::Float(to_value(s))
                }
                _ => StepValue::Absent,
            }
        })
        .collect();
    Column::from_step_values(labels, contents)
}

/// A range function's input for one series at one step.
pub(super) struct Window<'a> {
    pub(super) step: usize,
    pub(super) end: i64,
    pub(super) range: i64,
    pub(super) floats: &'a [Sample],
    pub(super) histograms: &'a [HistogramSample],
}

impl Windows {
    /// Returns the total number of samples in all windows.
    fn sample_count(&self) -> u64 {
        let count_samples = |s: &Series| {
            let mut numbers = SlidingWindow::default();
            let mut histograms = SlidingWindow::default();
            let window = |end: &i64| {
                let numbers = numbers.advance(&s.samples, *end, self.range, |s| s.timestamp_ms);
                let histograms =
                    histograms.advance(&s.histograms, *end, self.range, |h| h.timestamp_ms);
                (numbers.len() + histograms.len()) as u64
            };
            self.ends.iter().map(window).sum::<u64>()
        };
        self.series.iter().map(count_samples).sum()
    }

    /// Computes a value for each non-empty window, using `on_mixed` for those with histograms.
    /// Drops metric names unless `keep_name` is set.
    pub(super) fn map_windows(
        self,
        keep_name: bool,
        on_floats: impl Fn(usize, &[Sample], i64) -> Option<f64>,
        on_mixed: impl Fn(&crate::Labels, Window<'_>) -> StepValue,
    ) -> Vec<Column> {
        let Windows { series, range, ends } = self;
        let column = |s: Series| {
            let mut floats = SlidingWindow::default();
            if !s.histograms.is_empty() {
                let mut histograms = SlidingWindow::default();
                let contents = ends.iter().enumerate().map(|(step, &end)| {
                    let floats = floats.advance(&s.samples, end, range, |s| s.timestamp_ms);
                    let histograms =
                        histograms.advance(&s.histograms, end, range, |h| h.timestamp_ms);
                    match (floats.is_empty(), histograms.is_empty()) {
                        (true, true) => StepValue::Absent,
                        (false, true) => on_floats(step, floats, end).into(),
                        _ => on_mixed(&s.labels, Window { step, end, range, floats, histograms }),
                    }
                });
                let contents: Vec<StepValue> = contents.collect();
                let labels = if keep_name { s.labels } else { s.labels.without_name() };
                return Column::from_step_values(labels, contents);
            }
            let values = ends.iter().enumerate().map(|(step, &end)| {
                let window = floats.advance(&s.samples, end, range, |s| s.timestamp_ms);
                if window.is_empty() {
                    ABSENT
                } else {
                    on_floats(step, window, end).unwrap_or(ABSENT)
                }
            });
            let values = values.collect();
            Column::new(if keep_name { s.labels } else { s.labels.without_name() }, values)
        };
        series.into_iter().map(column).filter(|c| !c.is_empty()).collect()
    }
}

/// A sliding window over samples. It only moves forward, and with `@` it stays in place.
#[derive(Default)]
struct SlidingWindow {
    from: usize,
    to: usize,
}

impl SlidingWindow {
    fn advance<'a, T>(
        &mut self,
        samples: &'a [T],
        end: i64,
        range: i64,
        time_of: impl Fn(&T) -> i64,
    ) -> &'a [T] {
        while samples.get(self.to).is_some_and(|s| time_of(s) <= end) {
            self.to += 1;
        }
        while self.from < self.to && time_of(&samples[self.from]) <= end - range {
            self.from += 1;
        }
        &samples[self.from..self.to]
    }
}
