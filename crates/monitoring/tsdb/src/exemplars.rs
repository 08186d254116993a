//! Exemplar storage: a fixed-size ring of the most recent exemplars across all series.

use std::collections::{BTreeMap, VecDeque};
use synod_promql::{Labels, Matcher, all_match};

/// Maximum total length of an exemplar's labels in characters, as in OpenMetrics.
pub const EXEMPLAR_CHARS_MAX: usize = 128;

/// An example observation with its own labels, such as a trace ID.
#[derive(Clone, Debug)]
pub struct Exemplar {
    /// The exemplar's labels, separate from those of the series.
    pub labels: Labels,
    /// The observed value.
    pub value: f64,
    /// Timestamp in milliseconds.
    pub timestamp_ms: i64,
}

impl PartialEq for Exemplar {
    fn eq(&self, other: &Exemplar) -> bool {
        let bits = |e: &Exemplar| (e.value.to_bits(), e.timestamp_ms);
        bits(self) == bits(other) && self.labels == other.labels
    }
}

/// The reason an exemplar was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ExemplarError {
    /// Its labels are too long.
    #[error("label length for exemplar exceeds maximum of {EXEMPLAR_CHARS_MAX} characters")]
    TooLong,
    /// The series has a later one.
    #[error("out of order exemplar")]
    OutOfOrder,
}

/// A ring buffer of recent exemplars.
#[derive(Debug)]
pub struct ExemplarStore {
    capacity: usize,
    /// Exemplars in arrival order.
    ring: VecDeque<(Labels, Exemplar)>,
    /// The newest exemplar of each series in the ring.
    newest: BTreeMap<Labels, Exemplar>,
}

impl ExemplarStore {
    /// Creates an empty store that holds up to `capacity` exemplars.
    pub fn new(capacity: usize) -> ExemplarStore {
        ExemplarStore { capacity, ring: VecDeque::new(), newest: BTreeMap::new() }
    }

    /// Adds an exemplar and returns whether it is new. Repeating the latest exemplar is not an
    /// error, since targets expose it until it is replaced.
    pub fn add(&mut self, series: &Labels, exemplar: Exemplar) -> Result<bool, ExemplarError> {
        let chars = exemplar.labels.iter().map(|(n, v)| n.chars().count() + v.chars().count());
        if chars.sum::<usize>() > EXEMPLAR_CHARS_MAX {
            return Err(ExemplarError::TooLong);
        }
        if let Some(newest) = self.newest.get(series) {
            if *newest == exemplar {
                return Ok(false);
            }
            if exemplar.timestamp_ms < newest.timestamp_ms {
                return Err(ExemplarError::OutOfOrder);
            }
        }
        if self.ring.len() >= self.capacity
            && let Some((series, oldest)) = self.ring.pop_front()
            && self.newest.get(&series) == Some(&oldest)
        {
            self.newest.remove(&series);
        }
        self.newest.insert(series.clone(), exemplar.clone());
        self.ring.push_back((series.clone(), exemplar));
        Ok(true)
    }

    /// Returns the exemplars in `from..=to` of series that match any of the matcher sets, grouped
    /// by series and oldest first.
    pub fn select(
        &self,
        sets: &[Vec<Matcher>],
        from: i64,
        to: i64,
    ) -> Vec<(Labels, Vec<Exemplar>)> {
        let mut found = BTreeMap::<&Labels, Vec<Exemplar>>::new();
        let in_range = self.ring.iter().filter(|(_, e)| (from..=to).contains(&e.timestamp_ms));
        for (series, exemplar) in in_range {
            if sets.iter().any(|set| all_match(set, series)) {
                found.entry(series).or_default().push(exemplar.clone());
            }
        }
        found.into_iter().map(|(series, exemplars)| (series.clone(), exemplars)).collect()
    }

    /// Returns the number of stored exemplars.
    pub fn len(&self) -> usize {
        self.ring.len()
    }

    /// Returns whether the store is empty.
    pub fn is_empty(&self) -> bool {
        self.ring.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exemplar(trace: &str, timestamp: i64) -> Exemplar {
        Exemplar { labels: Labels::new([("trace_id", trace)]), value: 1.5, timestamp_ms: timestamp }
    }

    #[test]
    fn newest_exemplars_are_kept_and_selected_by_series() {
        let mut store = ExemplarStore::new(3);
        let series = |n: &str| Labels::new([("__name__", "m"), ("n", n)]);
        for timestamp in 0..5 {
            let item = exemplar(&format!("t{timestamp}"), timestamp);
            assert_eq!(
                store.add(&series(if timestamp % 2 == 0 { "a" } else { "b" }), item),
                Ok(true)
            );
        }
        assert_eq!(store.add(&series("a"), exemplar("t4", 4)), Ok(false), "the same again");
        assert_eq!(store.add(&series("a"), exemplar("x", 3)), Err(ExemplarError::OutOfOrder));
        let oversized = exemplar(&"x".repeat(121), 9);
        assert_eq!(store.add(&series("a"), oversized), Err(ExemplarError::TooLong));
        assert_eq!(store.len(), 3);
        let timestamps = |value: &str, from, to| {
            let set = vec![Matcher::new("n", "=~", value).unwrap()];
            let found = store.select(&[set], from, to);
            let times =
                |(_, e): (Labels, Vec<Exemplar>)| e.iter().map(|e| e.timestamp_ms).collect();
            found.into_iter().map(times).collect::<Vec<Vec<i64>>>()
        };
        assert_eq!(timestamps(".*", 0, 9), [vec![2, 4], vec![3]]);
        assert_eq!(timestamps("a", 3, 9), [vec![4]]);
        assert!(timestamps("c", 0, 9).is_empty());
    }

    #[test]
    fn eviction_resets_the_out_of_order_check() {
        let mut store = ExemplarStore::new(1);
        let a = Labels::new([("n", "a")]);
        let b = Labels::new([("n", "b")]);
        store.add(&a, exemplar("late", 100)).expect("the exemplar is accepted");
        store.add(&b, exemplar("t", 1)).expect("the exemplar is accepted");
        assert_eq!(store.add(&a, exemplar("early", 5)), Ok(true));
    }
}
