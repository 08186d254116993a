//! Columns with one value per step. Histograms are stored apart from floats, so float-only series
//! pay nothing for them.

use super::{ABSENT, QueryRange, Sample, Series, is_stale};
use crate::labels::Labels;
use crate::native::{Histogram, HistogramSample, ResetHint};
use std::sync::Arc;

/// One series' values, one per step.
#[derive(Clone, Debug)]
pub struct Column {
    pub(crate) labels: Labels,
    pub(crate) values: Vec<f64>,
    /// Either empty or as long as `values`. A step with a histogram has no float.
    histograms: Vec<Option<Arc<Histogram>>>,
}

/// A column's content at one step.
#[derive(Clone, Debug)]
pub(crate) enum StepValue {
    Absent,
    Float(f64),
    Histogram(Arc<Histogram>),
}

impl From<Option<f64>> for StepValue {
    fn from(number: Option<f64>) -> StepValue {
        number.map_or(StepValue::Absent, StepValue::Float)
    }
}

impl From<Histogram> for StepValue {
    fn from(histogram: Histogram) -> StepValue {
        StepValue::Histogram(Arc::new(histogram))
    }
}

impl Column {
    /// Creates a column of floats.
    pub(crate) fn new(labels: Labels, values: Vec<f64>) -> Column {
        Column { labels, values, histograms: Vec::new() }
    }

    /// Creates a column of floats and histograms.
    pub(crate) fn from_step_values(
        labels: Labels,
        contents: impl IntoIterator<Item = StepValue>,
    ) -> Column {
        let contents = contents.into_iter();
        let mut column = Column::new(labels, Vec::with_capacity(contents.size_hint().0));
        for content in contents {
            column.values.push(match &content {
                StepValue::Float(value) => *value,
                _ => ABSENT,
            });
            if let StepValue::Histogram(histogram) = content {
                column.histograms.resize(column.values.len() - 1, None);
                column.histograms.push(Some(histogram));
            }
        }
        if !column.histograms.is_empty() {
            column.histograms.resize(column.values.len(), None);
        }
        column
    }

    pub(crate) fn has_histograms(&self) -> bool {
        !self.histograms.is_empty()
    }

    pub(crate) fn histogram(&self, step: usize) -> Option<&Arc<Histogram>> {
        self.histograms.get(step)?.as_ref()
    }

    /// Returns whether there is a float or histogram at this step.
    pub(crate) fn has_value(&self, step: usize) -> bool {
        !is_stale(self.values[step]) || self.histogram(step).is_some()
    }

    pub(crate) fn content(&self, step: usize) -> StepValue {
        match self.histogram(step) {
            Some(histogram) => StepValue::Histogram(histogram.clone()),
            None => Some(self.values[step]).filter(|v| !is_stale(*v)).into(),
        }
    }

    pub(crate) fn contents(&self) -> impl Iterator<Item = StepValue> + '_ {
        (0..self.values.len()).map(|step| self.content(step))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.values.iter().all(|v| is_stale(*v)) && self.histograms.iter().all(Option::is_none)
    }

    /// Removes the value at a step.
    pub(crate) fn clear(&mut self, step: usize) {
        self.values[step] = ABSENT;
        if let Some(histogram) = self.histograms.get_mut(step) {
            *histogram = None;
        }
    }

    /// Drops the histograms.
    pub(crate) fn floats_only(mut self) -> Column {
        self.histograms = Vec::new();
        self
    }

    /// Copies another column's value at a step.
    pub(crate) fn copy_step(&mut self, other: &Column, step: usize) {
        self.values[step] = other.values[step];
        if let Some(histogram) = other.histogram(step) {
            self.histograms.resize(self.values.len(), None);
            self.histograms[step] = Some(histogram.clone());
        }
    }

    /// Merges another column into this one. Returns false if both have a value at the same step.
    pub(crate) fn merge(&mut self, other: Column) -> bool {
        for step in 0..self.values.len() {
            if other.has_value(step) {
                if self.has_value(step) {
                    return false;
                }
                self.copy_step(&other, step);
            }
        }
        true
    }

    /// Maps each histogram in place.
    pub(crate) fn map_histograms(&mut self, transform: impl Fn(Histogram) -> Histogram) {
        for histogram in self.histograms.iter_mut().flatten() {
            *histogram = Arc::new(transform(Histogram::clone(histogram)));
        }
    }

    /// Clears counter reset hints. A hint refers to the preceding sample, but a subquery may skip
    /// or repeat samples.
    pub(crate) fn clear_reset_hints(&mut self) {
        for histogram in self.histograms.iter_mut().flatten() {
            if matches!(histogram.hint, ResetHint::Reset | ResetHint::NoReset) {
                Arc::make_mut(histogram).hint = ResetHint::Unknown;
            }
        }
    }

    /// Converts the column to a result series.
    pub(crate) fn into_series(self, query: QueryRange) -> Series {
        let values = self.values.into_iter().enumerate().filter(|(_, v)| !is_stale(*v));
        let samples =
            values.map(|(i, value)| Sample { timestamp_ms: query.step_time(i), value }).collect();
        let histograms = self.histograms.into_iter().enumerate();
        let histograms = histograms.filter_map(|(i, h)| {
            Some(HistogramSample { timestamp_ms: query.step_time(i), value: h? })
        });
        Series { labels: self.labels, samples, histograms: histograms.collect() }
    }
}
