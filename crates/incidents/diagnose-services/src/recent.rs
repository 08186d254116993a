//! Reads each metric once in a round.
//!
//! The signals' queries select the same few metrics dozens of times. Each selection from the store
//! would decode the same chunks, and sort the same labels.

use crate::NEAR_MS;
use std::cell::RefCell;
use std::collections::HashMap;
use synod_promql::{Matcher, NAME, Series, SeriesSource};

/// A source that keeps the last three minutes of the metrics that it was asked for.
pub(crate) struct RecentSeries<'a> {
    source: &'a dyn SeriesSource,
    now_ms: i64,
    /// `None` for a metric that cannot be read whole, although a narrower selection may succeed.
    by_metric: RefCell<HashMap<String, Option<Vec<Series>>>>,
}

impl<'a> RecentSeries<'a> {
    pub fn new(source: &'a dyn SeriesSource, now_ms: u64) -> RecentSeries<'a> {
        RecentSeries { source, now_ms: now_ms as i64, by_metric: RefCell::default() }
    }

    fn select_recent(&self, matchers: &[Matcher], from: i64, to: i64) -> Option<Vec<Series>> {
        let oldest = self.now_ms - NEAR_MS as i64;
        if from < oldest || to > self.now_ms {
            return None;
        }
        let name = matchers.iter().find(|one| one.name == NAME && one.equal_to().is_some())?;

        let read = || {
            let all = self.source.select(std::slice::from_ref(name), oldest, self.now_ms).ok()?;
            all.iter().all(|series| series.histograms.is_empty()).then_some(all)
        };
        let mut by_metric = self.by_metric.borrow_mut();
        let all = by_metric.entry(name.value.clone()).or_insert_with(read).as_ref()?;

        let narrow = |Series { labels, samples, .. }: &Series| {
            let start = samples.partition_point(|sample| sample.timestamp_ms < from);
            let end = samples.partition_point(|sample| sample.timestamp_ms <= to);
            let is_selected =
                start < end && matchers.iter().all(|one| one.is_match(labels.get(&one.name)));
            is_selected.then(|| Series::new(labels.clone(), samples[start..end].to_vec()))
        };
        Some(all.iter().filter_map(narrow).collect())
    }
}

impl SeriesSource for RecentSeries<'_> {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        match self.select_recent(matchers, from, to) {
            Some(series) => Ok(series),
            None => self.source.select(matchers, from, to),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use synod_promql::{Labels, Sample};

    /// Has a series for each of two services, and counts its selections.
    #[derive(Default)]
    struct Store(Cell<usize>);

    impl SeriesSource for Store {
        fn select(&self, _: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
            self.0.set(self.0.get() + 1);
            let times = (0..=200_000).step_by(10_000).filter(|ms| (from..=to).contains(ms));
            let samples =
                Vec::from_iter(times.map(|timestamp_ms| Sample { timestamp_ms, value: 1.0 }));
            let labels = |service| Labels::new([(NAME, "calls"), ("service", service)]);
            Ok(["db", "web"].map(|name| Series::new(labels(name), samples.clone())).into())
        }
    }

    #[test]
    fn recent_selections_share_one_read_and_older_ones_pass_through() {
        let store = Store::default();
        let recent = RecentSeries::new(&store, 200_000);
        let lengths = |operator, range| {
            let (from, to) = range;
            let matchers =
                [Matcher::new(NAME, "=", "calls"), Matcher::new("service", operator, "web")];
            let found = recent.select(&matchers.map(Result::unwrap), from, to);
            Vec::from_iter(found.unwrap().iter().map(|series| series.samples.len()))
        };

        assert_eq!(lengths("=", (180_000, 200_000)), [3]);
        assert_eq!(lengths("!=", (80_001, 190_000)), [11]);
        assert!(lengths("=", (190_001, 199_999)).is_empty());
        assert_eq!(store.0.get(), 1);

        lengths("=", (19_999, 200_000));
        assert_eq!(store.0.get(), 2);
    }
}
