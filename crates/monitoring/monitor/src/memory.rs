//! Estimates of the memory that reads and pushes need, for the node's memory budget.

use http::StatusCode;
use std::collections::BTreeSet;
use synod_kv_runtime::memory::{Exhausted, Reservation};
use synod_promql::{Labels, QueryValue, Series};
use synod_tsdb::SelectError;

/// A sample takes 16 bytes, and is copied once while series are merged or computed.
pub(crate) const SAMPLE_BYTES: usize = 32;
/// Bytes per sample in a JSON response, or in protobuf counted twice: before and after compression.
const ENCODED_SAMPLE_BYTES: usize = 48;
/// A histogram's buckets are encoded with both of their bounds.
const ENCODED_HISTOGRAM_FACTOR: usize = 4;
/// Multiplier for a string in a JSON response, whose buffer is copied once.
const ENCODED_TEXT_FACTOR: usize = 2;
/// Overhead of a series, excluding its labels and samples.
pub(crate) const SERIES_BYTES: usize = 160;
/// Size of a label that shares its name and value with another label set.
pub(crate) const SHARED_LABEL_BYTES: usize = 32;
/// Overhead of a label that owns its name and value, excluding their text.
pub(crate) const LABEL_BYTES: usize = 96;
/// The number of samples that a selection initially reserves memory for, and the growth factor for
/// each retry.
const INITIAL_SAMPLES: usize = 500_000;
const GROWTH_FACTOR: usize = 8;

/// Returns 503 if a retry may succeed, and otherwise `permanent`.
pub(crate) fn status(error: Exhausted, permanent: StatusCode) -> StatusCode {
    if error.retryable { StatusCode::SERVICE_UNAVAILABLE } else { permanent }
}

/// Returns the memory of a label set that shares no text.
pub(crate) fn label_bytes(labels: &Labels) -> usize {
    labels.iter().map(|(name, value)| name.len() + value.len() + LABEL_BYTES).sum()
}

/// Returns the memory of selected series.
pub(crate) fn selected_bytes(series: &[Series]) -> usize {
    let series_bytes =
        |s: &Series| SERIES_BYTES + s.labels.len() * SHARED_LABEL_BYTES + s.weight() * SAMPLE_BYTES;
    series.iter().map(series_bytes).sum()
}

/// Returns the memory of a response with these series.
pub(crate) fn encoded_bytes(series: &[Series]) -> usize {
    let series_bytes = |s: &Series| {
        let histograms = (s.weight() - s.samples.len()) * ENCODED_HISTOGRAM_FACTOR;
        2 * label_bytes(&s.labels) + (s.samples.len() + histograms) * ENCODED_SAMPLE_BYTES
    };
    series.iter().map(series_bytes).sum()
}

/// Returns the memory of a query's response. Scalars and strings have limits of their own.
pub(crate) fn answer_bytes(answer: &QueryValue) -> usize {
    match answer {
        QueryValue::Vector(series) | QueryValue::Matrix(series) => encoded_bytes(series),
        QueryValue::Scalar(_) | QueryValue::Text(_) => 0,
    }
}

/// Calls `select` with a sample limit, after reserving memory for that many samples. The size of a
/// selection is unknown in advance, so the limit grows until the selection fits or `samples_max` is
/// reached. The caller reserves the memory of the result.
pub(crate) fn select_in_budget(
    memory: &mut Reservation,
    samples_max: usize,
    select: impl Fn(usize) -> Result<Vec<Series>, SelectError>,
) -> Result<Vec<Series>, String> {
    let before = memory.bytes();
    let mut wanted = INITIAL_SAMPLES.min(samples_max);
    loop {
        let granted = memory.grow_at_most(wanted.saturating_mul(SAMPLE_BYTES)) / SAMPLE_BYTES;
        let found = select(granted);
        memory.shrink_to(before);
        let too_many = matches!(found, Err(SelectError::TooManySamples));
        if !too_many || granted >= samples_max {
            return found.map_err(String::from);
        }
        if granted < wanted {
            return Err(memory.refuse(before + (granted + 1) * SAMPLE_BYTES).to_string());
        }
        wanted = wanted.saturating_mul(GROWTH_FACTOR).min(samples_max);
    }
}

/// A sorted list of series or labels that stays within the memory budget.
pub(crate) struct Listing<T> {
    items: BTreeSet<T>,
    /// Maximum number of items returned. One extra item is kept to detect truncation.
    limit: usize,
    /// Returns an item's size in bytes, including its encoding in the response.
    weigh: fn(&T) -> usize,
    bytes: usize,
    memory: Reservation,
}

impl Listing<Labels> {
    pub fn of_series(limit: usize) -> Listing<Labels> {
        Listing::new(limit, |labels| {
            let text: usize = labels.iter().map(|(name, value)| name.len() + value.len()).sum();
            label_bytes(labels) + ENCODED_TEXT_FACTOR * text
        })
    }
}

impl Listing<String> {
    pub fn of_strings(limit: usize) -> Listing<String> {
        Listing::new(limit, |text| LABEL_BYTES + (1 + ENCODED_TEXT_FACTOR) * text.len())
    }
}

impl<T: Ord> Listing<T> {
    fn new(limit: usize, weigh: fn(&T) -> usize) -> Listing<T> {
        Listing { items: BTreeSet::new(), limit, weigh, bytes: 0, memory: Reservation::default() }
    }

    /// Returns the items up to the limit, unless they have exceeded the budget.
    pub fn items(&self) -> Result<impl Iterator<Item = &T>, Exhausted> {
        self.memory.refusal().map_or(Ok(self.items.iter().take(self.limit)), Err)
    }

    pub fn is_truncated(&self) -> bool {
        self.items.len() > self.limit
    }
}

impl<T: Ord> Extend<T> for Listing<T> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, items: I) {
        for item in items {
            if self.items.contains(&item) {
                continue;
            }
            self.bytes += (self.weigh)(&item);
            if self.memory.grow_to(self.bytes).is_err() {
                return;
            }
            self.items.insert(item);
            if self.items.len() - 1 > self.limit {
                self.bytes -= self.items.pop_last().as_ref().map_or(0, self.weigh);
            }
        }
    }
}

/// Passes each item to a function, instead of collecting it.
pub(crate) struct ForEach<F>(pub F);

impl<T, F: FnMut(T)> Extend<T> for ForEach<F> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, items: I) {
        items.into_iter().for_each(&mut self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    #[test]
    fn a_listing_keeps_only_the_first_items() {
        let mut listing = Listing::of_strings(2);
        listing.extend(["d", "b", "b", "e", "a", "c"].map(String::from));
        let items: Vec<&String> = listing.items().unwrap().collect();
        assert_eq!(items, ["a", "b"]);
        assert!(listing.is_truncated());
        assert_eq!(listing.bytes, 3 * (LABEL_BYTES + 3));
    }

    #[test]
    fn a_selection_is_retried_up_to_the_limit_on_samples() {
        let attempts = |stored: usize| {
            let mut memory = Reservation::default();
            let limits = RefCell::new(Vec::new());
            let found = select_in_budget(&mut memory, 600_000, |limit| {
                limits.borrow_mut().push(limit);
                if stored > limit { Err(SelectError::TooManySamples) } else { Ok(Vec::new()) }
            });
            assert_eq!((memory.bytes(), memory.refusal()), (0, None));
            (found.is_ok(), limits.into_inner())
        };
        assert_eq!(attempts(500_000), (true, vec![500_000]));
        assert_eq!(attempts(600_000), (true, vec![500_000, 600_000]));
        assert_eq!(attempts(600_001), (false, vec![500_000, 600_000]));
    }
}
