//! A parsed query, and the last step of a metric query.
//!
//! Above its range aggregations, LogQL is PromQL. So that part is a PromQL tree, whose selectors
//! stand for the scans, and whose clock counts steps.

use crate::limits::POINTS_MAX;
use crate::metric::plan_identities;
use crate::{Error, Partial, Scan, Series, Steps};
use std::cell::RefCell;
use synod_promql::ast::{Expr, Selector};
use synod_promql::{self as promql, Node, QueryRange, QueryValue, ValueType};

#[derive(Clone, Debug)]
pub struct Query {
    scans: Vec<Scan>,
    /// `None` for a log query.
    expression: Option<Node>,
}

impl Query {
    pub fn parse(text: &str) -> Result<Query, Error> {
        let (expression, mut scans) = crate::parse::parse(text)?;
        if let Some(expression) = &expression {
            plan_identities(expression, &[], &mut scans);
        }
        Ok(Query { scans, expression })
    }

    /// Returns whether the result is series, and not log lines.
    pub fn is_metric(&self) -> bool {
        self.expression.is_some()
    }

    /// Returns whether the query is a plain number, such as `1 + 1`. Its series has no labels.
    pub fn is_scalar(&self) -> bool {
        self.expression.as_ref().is_some_and(|node| node.kind() == ValueType::Scalar)
    }

    /// Returns the leaves: one for a log query, and one for each range aggregation.
    pub fn scans(&self) -> &[Scan] {
        &self.scans
    }

    /// Makes all selectors require a label to have this value, instead of what they required of it.
    pub fn pin_label(&mut self, name: &str, value: &str) -> Result<(), Error> {
        let pinned = crate::Matcher::new(name, "=", value).map_err(Error::Evaluation)?;
        for scan in &mut self.scans {
            scan.matchers.retain(|matcher| matcher.name != name);
            scan.matchers.push(pinned.clone());
        }
        Ok(())
    }

    /// Computes a metric query's result from one merged partial for each scan, in their order.
    pub fn finish(&self, steps: Steps, partials: Vec<Partial>) -> Result<Vec<Series>, Error> {
        let Some(expression) = &self.expression else {
            return Err(Error::evaluation("a log query has no series"));
        };
        if partials.len() != self.scans.len() {
            return Err(Error::evaluation("the query needs one partial result for each scan"));
        }

        let count = Steps::new(steps.start_ns, steps.end_ns, steps.step_ns)?.count();
        if partials.iter().map(Partial::series_count).sum::<usize>() > POINTS_MAX / count {
            return Err(Error::too_large(POINTS_MAX, "points (series times steps)"));
        }

        let mut leaves = Vec::new();
        for (scan, partial) in self.scans.iter().zip(partials) {
            if let Some(aggregation) = &scan.aggregation {
                leaves.push(partial.into_series(scan, aggregation, steps)?);
            }
        }

        let range = QueryRange { start: 0, end: count as i64 - 1, step: 1 };
        let limits = promql::Limits { lookback: 1, ..promql::Limits::default() };
        let result = promql::evaluate(expression, range, &Leaves(RefCell::new(leaves)), limits);

        match result.map_err(|error| Error::Evaluation(error.message))? {
            QueryValue::Vector(series) => {
                Ok(series.into_iter().map(|series| with_times(series, steps)).collect())
            }
            QueryValue::Scalar(values) => {
                let points = (0..count).map(|step| steps.time(step)).zip(values).collect();
                Ok(vec![Series { labels: crate::Labels::new(), points }])
            }
            QueryValue::Text(_) | QueryValue::Matrix(_) => {
                Err(Error::evaluation("the query's result is not a vector"))
            }
        }
    }
}

fn with_times(series: promql::Series, steps: Steps) -> Series {
    let point = |sample: &promql::Sample| (steps.time(sample.timestamp_ms as usize), sample.value);
    Series {
        labels: series.labels.iter().map(|(name, value)| (name.into(), value.into())).collect(),
        points: series.samples.iter().map(point).collect(),
    }
}

/// Returns the selector that stands for a scan.
pub(crate) fn scan_selector(index: usize) -> Expr {
    let matcher = promql::Matcher::new("scan", "=", &index.to_string());
    Expr::Vector(Selector { matchers: matcher.into_iter().collect(), ..Selector::default() })
}

/// Returns the scan that a node stands for, if it is a leaf.
pub(crate) fn scan_index(node: &Node) -> Option<usize> {
    match &node.expr {
        Expr::Vector(selector) => selected_index(&selector.matchers),
        _ => None,
    }
}

fn selected_index(matchers: &[promql::Matcher]) -> Option<usize> {
    matchers.first()?.value.parse().ok()
}

/// The series of each scan. The evaluator asks for each once.
struct Leaves(RefCell<Vec<Vec<promql::Series>>>);

impl promql::SeriesSource for Leaves {
    fn select(
        &self,
        matchers: &[promql::Matcher],
        _from: i64,
        _to: i64,
    ) -> Result<Vec<promql::Series>, String> {
        let mut leaves = self.0.borrow_mut();
        let leaf = selected_index(matchers).and_then(|index| leaves.get_mut(index));
        leaf.map(std::mem::take).ok_or_else(|| "the query has no such scan".to_owned())
    }
}
