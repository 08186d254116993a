//! Reads series as of one moment.

use std::cell::Cell;
use std::collections::BTreeMap;
use synod_diagnose_comparison::{Counter, LEAD_MS};
use synod_promql::{
    Labels, Limits, Matcher, NAME, QueryRange, QueryValue, Sample, Series, SeriesSource,
};

/// Maximum samples that one query may hold in memory.
const QUERY_SAMPLES_MAX: usize = 5_000_000;

/// A failed read yields nothing, and leaves its error as the reader's problem.
pub(crate) struct Reader<'a> {
    pub source: &'a dyn SeriesSource,
    pub now_ms: u64,
    problem: Cell<Option<String>>,
}

fn counter(samples: &[Sample], from_ms: u64) -> Counter {
    let mut counter = Counter::default();
    let mut previous = None;

    for sample in samples.iter().filter(|sample| sample.value.is_finite()) {
        let at_ms = sample.timestamp_ms as u64;
        let increase = match previous.replace(sample.value) {
            Some(last) if last <= sample.value => sample.value - last,
            // The counter may be older than the samples.
            None if at_ms < from_ms + LEAD_MS => 0.0,
            _ => sample.value,
        };

        counter.first_ms = counter.first_ms.or((sample.value > 0.0).then_some(at_ms));
        counter.increases.extend((increase > 0.0).then_some((at_ms, increase)));
    }
    counter
}

impl<'a> Reader<'a> {
    pub fn new(source: &'a dyn SeriesSource, now_ms: u64) -> Reader<'a> {
        Reader { source, now_ms, problem: Cell::default() }
    }

    pub fn take_problem(&self) -> Option<String> {
        self.problem.take()
    }

    pub fn or_report<T: Default>(&self, result: Result<T, String>, what: &str) -> T {
        result.unwrap_or_else(|error| {
            self.problem.set(Some(format!("cannot read {what}: {error}")));
            T::default()
        })
    }

    /// Evaluates an instant query.
    pub fn query(&self, query: &str) -> Vec<(Labels, f64)> {
        let range = QueryRange::instant(self.now_ms as i64);
        let limits = Limits { samples: QUERY_SAMPLES_MAX, ..Limits::default() };
        let result = synod_promql::parse(query)
            .and_then(|node| synod_promql::evaluate(&node, range, self.source, limits));

        let vector = result.map_err(|error| error.to_string()).and_then(|value| match value {
            QueryValue::Vector(vector) => Ok(vector),
            _ => Err(format!("the query {query} yields none")),
        });
        let latest = |series: Series| Some((series.labels, series.samples.last()?.value));
        self.or_report(vector, "the series").into_iter().filter_map(latest).collect()
    }

    /// Returns the series of a metric that have these values of labels.
    pub fn select(&self, metric: &str, labels: &[(&str, &str)], from_ms: u64) -> Vec<Series> {
        let name = [(NAME, metric)];
        let matchers =
            name.iter().chain(labels).map(|(name, value)| Matcher::new(name, "=", value));

        let found = matchers
            .collect::<Result<Vec<_>, _>>()
            .and_then(|all| self.source.select(&all, from_ms as i64, self.now_ms as i64));
        self.or_report(found, metric)
    }

    /// Returns the sums of such counters `by` some labels. PromQL's `increase` would extrapolate, and
    /// miss the event with which a counter begins.
    pub fn counters<const N: usize>(
        &self,
        metric: &str,
        labels: &[(&str, &str)],
        by: [&str; N],
        from_ms: u64,
    ) -> BTreeMap<[String; N], Counter> {
        let mut sums = BTreeMap::<_, Counter>::new();
        for series in self.select(metric, labels, from_ms) {
            let key = by.map(|label| series.labels.get(label).to_owned());
            sums.entry(key).or_default().merge(counter(&series.samples, from_ms));
        }
        sums
    }

    pub fn total(&self, metric: &str, labels: &[(&str, &str)], from_ms: u64) -> Counter {
        self.counters(metric, labels, [], from_ms).remove(&[]).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_sample_is_an_increase_only_if_the_counter_is_new() {
        let samples = [(100, 2.0), (105, 2.0), (110, f64::NAN), (115, 5.0), (120, 1.0)];
        let samples = samples.map(|(s, value)| Sample { timestamp_ms: s * 1_000, value });

        let later = [(115_000, 3.0), (120_000, 1.0)];
        assert_eq!(counter(&samples, 99_000).increases, later);
        assert_eq!(counter(&samples, 0).increases, [&[(100_000, 2.0)], &later[..]].concat());
    }
}
