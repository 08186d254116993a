//! The head's inverted index: each distinct label pair is stored once, with the series that have
//! it.

use crate::head::RawLabel;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_promql::{Labels, Matcher};

/// A postings list: series numbers in ascending order.
pub(crate) type Postings = Vec<u32>;

/// The ID of a label pair, valid while any series has the pair.
pub(crate) type PairId = u32;

#[derive(Debug)]
struct LabelPair {
    name: Arc<str>,
    value: Arc<str>,
    series: Postings,
}

/// A matcher's postings are collected and sorted only if the candidates are at least this many
/// times as numerous.
pub(crate) const SELECTIVITY: usize = 4;

/// A check that remains to be applied to each candidate series.
#[derive(Debug)]
pub(crate) enum Filter<'a> {
    /// Match the label's value directly. Used when there are fewer candidates than values.
    Value(&'a Matcher),
    /// Test whether the series has one of the marked pairs.
    Pairs {
        /// Bitmap indexed by pair ID.
        marked: Vec<u64>,
        /// Whether the series must have a marked pair (`true`) or must not (`false`).
        must_match: bool,
    },
}

/// An inverted index from label pairs to series.
#[derive(Default, Debug)]
pub(crate) struct HeadIndex {
    names: BTreeMap<Arc<str>, BTreeMap<Arc<str>, PairId>>,
    /// Pairs by ID. A pair without series is free for reuse.
    pairs: Vec<LabelPair>,
    free: Vec<PairId>,
}

impl HeadIndex {
    /// Indexes a series and returns its pair IDs in label order.
    pub fn add(&mut self, number: u32, labels: &Labels) -> Box<[PairId]> {
        let mut pairs = Vec::with_capacity(labels.len());
        for (name, value) in labels.iter() {
            let id = self.intern_pair(name, value);
            let series = &mut self.pairs[id as usize].series;
            match series.last() {
                Some(last) if *last >= number => {
                    let position = series.partition_point(|n| *n < number);
                    series.insert(position, number);
                }
                _ => series.push(number),
            }
            pairs.push(id);
        }
        pairs.into()
    }

    /// Returns the number of series that have a label pair.
    pub fn series_count(&self, name: &str, value: &str) -> usize {
        let id = self.names.get(name).and_then(|values| values.get(value));
        id.map_or(0, |id| self.pairs[*id as usize].series.len())
    }

    pub fn value_count(&self, name: &str) -> usize {
        self.names.get(name).map_or(0, BTreeMap::len)
    }

    fn intern_pair(&mut self, name: &str, value: &str) -> PairId {
        if let Some(id) = self.names.get(name).and_then(|values| values.get(value)) {
            return *id;
        }
        let interned = self.names.get_key_value(name).map(|(name, _)| name.clone());
        let name = interned.unwrap_or_else(|| name.into());
        let value: Arc<str> = value.into();
        let pair = LabelPair { name: name.clone(), value: value.clone(), series: Vec::new() };
        let id = match self.free.pop() {
            Some(id) => {
                self.pairs[id as usize] = pair;
                id
            }
            None => {
                self.pairs.push(pair);
                self.pairs.len() as PairId - 1
            }
        };
        self.names.entry(name).or_default().insert(value, id);
        id
    }

    /// Removes series. `pairs` must contain all of their label pairs.
    pub fn remove(&mut self, removed: &BTreeSet<u32>, pairs: &BTreeSet<PairId>) {
        for id in pairs {
            let pair = &mut self.pairs[*id as usize];
            if pair.series.len() < removed.len() {
                pair.series.retain(|number| !removed.contains(number));
            } else {
                // Both lists are sorted, so one pass suffices however many are removed.
                let mut removed = removed.iter().peekable();
                pair.series.retain(|number| {
                    while removed.next_if(|removed| *removed < number).is_some() {}
                    removed.peek() != Some(&number)
                });
            }
            if !pair.series.is_empty() {
                continue;
            }
            pair.series = Vec::new();
            if let Some(values) = self.names.get_mut(&pair.name) {
                values.remove(&pair.value);
                if values.is_empty() {
                    self.names.remove(&pair.name);
                }
            }
            self.free.push(*id);
        }
    }

    /// Returns a pair's name and value.
    pub fn text(&self, id: PairId) -> (&Arc<str>, &Arc<str>) {
        let pair = &self.pairs[id as usize];
        (&pair.name, &pair.value)
    }

    /// Resolves pair IDs to labels.
    pub fn labels(&self, pairs: &[PairId]) -> Labels {
        Labels::from_sorted(pairs.iter().map(|id| {
            let (name, value) = self.text(*id);
            (name.clone(), value.clone())
        }))
    }

    /// Resolves pair IDs to labels, without allocating.
    pub fn raw_labels(&self, pairs: &[PairId]) -> impl Iterator<Item = RawLabel<'_>> {
        pairs.iter().map(|id| {
            let (name, value) = self.text(*id);
            (name.as_bytes(), value.as_bytes())
        })
    }

    /// Returns whether `pairs` represents exactly these labels.
    pub fn has_labels<'a>(
        &self,
        pairs: &[PairId],
        mut labels: impl Iterator<Item = RawLabel<'a>>,
    ) -> bool {
        self.raw_labels(pairs).all(|own| labels.next() == Some(own)) && labels.next().is_none()
    }

    /// Returns the sorted candidate series, and the checks still to be applied to each.
    /// `series_count` is the number of series slots. Equality matchers usually leave few
    /// candidates, so patterns are tested against those instead of collecting all their postings.
    pub fn select<'a>(
        &self,
        matchers: &'a [Matcher],
        series_count: usize,
    ) -> (Postings, Vec<Filter<'a>>) {
        let mut equal = Vec::new();
        let mut rest = Vec::new();
        for matcher in matchers.iter().filter(|m| !m.matches_all()) {
            match matcher.equal_to().filter(|value| !value.is_empty()) {
                Some(value) => match self.names.get(&*matcher.name).and_then(|v| v.get(value)) {
                    Some(id) => equal.push(&self.pairs[*id as usize].series),
                    None => return (Vec::new(), Vec::new()),
                },
                None => rest.push(matcher),
            }
        }
        equal.sort_by_key(|series| series.len());
        let found = match equal.split_first() {
            Some((smallest, others)) => others
                .iter()
                .fold((*smallest).clone(), |smallest, larger| intersection(smallest, larger)),
            None => {
                self.most_selective(&mut rest).unwrap_or_else(|| (0..series_count as u32).collect())
            }
        };
        self.plan_filters(found, rest)
    }

    /// Removes the most selective matcher and returns its series. Returns `None` if every matcher
    /// also matches series without its label.
    fn most_selective(&self, matchers: &mut Vec<&Matcher>) -> Option<Postings> {
        let selective = matchers.iter().enumerate().filter(|(_, m)| !m.is_match(""));
        let ids = selective.map(|(place, m)| (place, self.ids(m, true)));
        let (place, ids) = ids.min_by_key(|(_, ids)| self.count(ids))?;
        matchers.remove(place);
        Some(self.postings_for(&ids))
    }

    /// Chooses the cheapest way to apply each remaining matcher.
    fn plan_filters<'a>(
        &self,
        mut found: Postings,
        matchers: Vec<&'a Matcher>,
    ) -> (Postings, Vec<Filter<'a>>) {
        let mut filters = Vec::new();
        for matcher in matchers {
            // If a matcher accepts a missing label, mark the values that it rejects, which are
            // usually few.
            let needs_label = !matcher.is_match("");
            let value_count = match matcher.literals().filter(|_| needs_label) {
                Some(listed) => listed.len(),
                None => self.names.get(&*matcher.name).map_or(0, BTreeMap::len),
            };
            if found.len() < value_count {
                filters.push(Filter::Value(matcher));
                continue;
            }
            let ids = self.ids(matcher, needs_label);
            if needs_label && self.count(&ids) <= found.len() / SELECTIVITY {
                found = intersection(found, &self.postings_for(&ids));
                continue;
            }
            let mut marked = vec![0u64; self.pairs.len().div_ceil(64)];
            ids.iter().for_each(|id| marked[*id as usize / 64] |= 1 << (id % 64));
            filters.push(Filter::Pairs { marked, must_match: needs_label });
        }
        (found, filters)
    }

    /// Returns the pairs of the matcher's label that match or, if `matching` is false, those that
    /// do not.
    fn ids(&self, matcher: &Matcher, matching: bool) -> Vec<PairId> {
        let Some(values) = self.names.get(&*matcher.name) else { return Vec::new() };
        match matcher.literals().filter(|_| matching) {
            Some(listed) => listed.iter().filter_map(|v| values.get(&**v)).copied().collect(),
            None => {
                let selected =
                    values.iter().filter(|(value, _)| matcher.is_match(value) == matching);
                selected.map(|(_, id)| *id).collect()
            }
        }
    }

    /// Returns the number of series that have one of these pairs, which must share a label name.
    fn count(&self, ids: &[PairId]) -> usize {
        ids.iter().map(|id| self.pairs[*id as usize].series.len()).sum()
    }

    /// Returns the series that have one of these pairs, which must share a label name.
    fn postings_for(&self, ids: &[PairId]) -> Postings {
        let mut postings: Postings =
            ids.iter().flat_map(|id| &self.pairs[*id as usize].series).copied().collect();
        if ids.len() > 1 {
            postings.sort_unstable();
        }
        postings
    }

    /// Returns whether a series with these pairs passes all checks.
    pub fn passes(&self, filters: &[Filter<'_>], pairs: &[PairId]) -> bool {
        filters.iter().all(|check| match check {
            Filter::Pairs { marked, must_match: wanted } => {
                let is_marked = |id: &PairId| marked[*id as usize / 64] >> (id % 64) & 1 == 1;
                pairs.iter().any(is_marked) == *wanted
            }
            Filter::Value(matcher) => {
                let mut found = pairs.iter().map(|id| &self.pairs[*id as usize]);
                let pair = found.find(|pair| *pair.name == *matcher.name);
                matcher.is_match(pair.map_or("", |pair| &pair.value))
            }
        })
    }

    /// Returns all label names in ascending order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.names.keys().map(|name| &**name)
    }

    /// Returns all values of a label in ascending order.
    pub fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        self.names.get(name).into_iter().flat_map(|values| values.keys().map(|v| &**v))
    }

    /// Returns the number of distinct label pairs.
    pub fn pairs(&self) -> usize {
        self.pairs.len() - self.free.len()
    }
}

/// Intersects two sorted lists.
pub(crate) fn intersection(smaller: Postings, larger: &[u32]) -> Postings {
    let mut position = 0;
    let mut common = smaller;
    common.retain(|number| {
        // Galloping search, since `larger` may be much longer.
        let mut step = 1;
        let mut low = position;
        while position < larger.len() && larger[position] < *number {
            low = position;
            position += step;
            step *= 2;
        }
        let high = position.min(larger.len());
        position = low + larger[low..high].partition_point(|n| n < number);
        larger.get(position) == Some(number)
    });
    common
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Generates matchers of every type, on labels of low and high cardinality.
    fn matcher() -> impl Strategy<Value = Matcher> {
        let name = prop::sample::select(vec!["few", "many", "rare", "none"]);
        let op = prop::sample::select(vec!["=", "!=", "=~", "!~"]);
        let value =
            prop::sample::select(vec!["", "1", "7", ".*", ".+", "1.*", "1|2|33", "[0-3]", "x"]);
        (name, op, value).prop_map(|(n, op, v)| Matcher::new(n, op, v).unwrap())
    }

    proptest! {
        #[test]
        fn select_returns_exactly_the_matching_series(
            matchers in prop::collection::vec(matcher(), 0..5),
            count in 0u32..400,
        ) {
            let mut index = HeadIndex::default();
            let labels = |n: u32| {
                let rare = if n.is_multiple_of(50) { "7" } else { "" };
                Labels::new([("few", &*(n % 3).to_string()), ("many", &n.to_string()), ("rare", rare)])
            };
            let pairs: Vec<_> = (0..count).map(|n| index.add(n, &labels(n))).collect();
            let (found, filters) = index.select(&matchers, count as usize);
            let found = found.into_iter().filter(|n| index.passes(&filters, &pairs[*n as usize]));
            let expected = (0..count).filter(|n| synod_promql::all_match(&matchers, &labels(*n)));
            prop_assert_eq!(found.collect::<Postings>(), expected.collect::<Postings>());
        }

        #[test]
        fn intersection_returns_the_common_elements(
            a in prop::collection::btree_set(0u32..300, 0..60),
            b in prop::collection::btree_set(0u32..300, 0..200),
        ) {
            let expected: Postings = a.intersection(&b).copied().collect();
            let (a, b): (Postings, Postings) = (a.into_iter().collect(), b.into_iter().collect());
            prop_assert_eq!(intersection(a, &b), expected);
        }
    }
}
