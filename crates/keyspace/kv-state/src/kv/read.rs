//! Range reads at the current or a past revision, over any [`StoreRead`].
//!
//! **Invariants**
//! - At most one version of a key is visible at revision `r`: the live pair if it last changed at
//!   or below `r`, otherwise the superseded version `v` with `v <= r < superseded_by(v)`.
//! - Visibility does not depend on the progress of a compaction sweep.

use crate::kv::key_counts::KeyCountIndex;
use crate::kv::read_budget::{ReadBudget, cost};
use crate::storage::interface::{
    BudgetedView, SKIPPED_TOMBSTONES_MAX, ScanItem, Space, StoreError, StoreRead, TombstoneBudget,
};
use crate::storage::records::{self, HistoryPosition, HistoryRecord, LiveRecord, bounds};
use crate::types::*;
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::iter::Peekable;

/// Maximum versions of one key to skip before seeking past them.
const SKIPS_MAX: u32 = 16;
/// Maximum later events to scan when deriving the key count at a past revision.
const CHANGES_MAX: usize = 20_000;

/// The context of a read: a view and its revision bounds.
pub(crate) struct ReadContext<'v, V> {
    pub(crate) view: &'v V,
    /// The newest revision in the view.
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    /// The key count index, if available.
    pub(crate) key_counts: Option<&'v KeyCountIndex>,
}

/// A version visible at a revision. Its value may not be loaded yet.
enum VisibleVersion {
    Live(LiveRecord),
    Past(Bytes, HistoryPosition),
}

impl VisibleVersion {
    fn key(&self) -> &Bytes {
        match self {
            VisibleVersion::Live(live) => &live.kv.key,
            VisibleVersion::Past(key, _) => key,
        }
    }
}

type VersionIter<'a> = Box<dyn Iterator<Item = Result<VisibleVersion, StoreError>> + 'a>;

impl<'v, V: StoreRead> ReadContext<'v, V> {
    /// Returns the live pair of a key.
    pub(crate) fn live(&self, key: &Bytes) -> Result<Option<LiveRecord>, StoreError> {
        let record = self.view.get(Space::Latest, key)?;
        record.map(|record| LiveRecord::decode(key.clone(), record)).transpose()
    }

    /// Checks that `revision` is readable (0 or less means the latest).
    pub(crate) fn check_revision(&self, revision: i64) -> Result<(), Error> {
        if revision > self.revision {
            Err(Error::FutureRevision)
        } else if revision > 0 && revision < self.compacted {
            Err(Error::Compacted)
        } else {
            Ok(())
        }
    }

    /// Loads the event at a history position, which must exist.
    pub(crate) fn load_event(
        &self,
        position: HistoryPosition,
    ) -> Result<HistoryRecord, StoreError> {
        let record = self.view.get(Space::History, &records::history_key(position))?;
        let record = record.ok_or_else(|| {
            StoreError::corrupt(format!(
                "the event of revision {}.{} is missing",
                position.0, position.1
            ))
        })?;
        HistoryRecord::decode(position, record)
    }

    fn load(&self, found: VisibleVersion) -> Result<KeyValue, StoreError> {
        match found {
            VisibleVersion::Live(live) => Ok(live.kv),
            VisibleVersion::Past(_, position) => Ok(self.load_event(position)?.kv),
        }
    }

    /// Drops a value that the request does not need, so that a list of keys does not hold all values.
    fn load_for(&self, req: &RangeRequest, found: VisibleVersion) -> Result<KeyValue, StoreError> {
        let mut kv = self.load(found)?;
        if req.keys_only && req.target != SortTarget::Value {
            kv.value = Bytes::new();
        }
        Ok(kv)
    }

    /// Charges the pairs that [`ReadContext::range`] would examine, until the budget is spent.
    pub(crate) fn charge_range(
        &self,
        req: &RangeRequest,
        budget: &mut ReadBudget,
    ) -> Result<(), StoreError> {
        if self.check_revision(req.revision) == Err(Error::Compacted) {
            return Ok(());
        }
        let revision =
            if req.revision <= 0 { self.revision } else { req.revision.min(self.revision) };
        let versions: VersionIter<'v> = match bounds(&req.range) {
            None => Box::new(self.find(&req.range.key, revision).transpose().into_iter()),
            Some((from, to)) if to.is_some_and(|to| to <= from) => return Ok(()),
            Some((from, to)) => {
                self.visible_versions(from, to, revision, req.order == SortOrder::Descend)
            }
        };
        let stops_early =
            req.revision <= 0 && req.target == SortTarget::Key && !has_revision_filters(req);
        let examined = match stops_early {
            true if req.count_only => 1,
            true if req.limit > 0 => (req.limit as usize).saturating_add(1),
            _ => usize::MAX,
        };
        for found in versions.take(examined) {
            let kv = self.load_for(req, found?)?;
            if !budget.charge(&kv.key, &kv.value) {
                break;
            }
        }
        Ok(())
    }

    /// Returns the version of a key visible at `revision`.
    fn find(&self, key: &Bytes, revision: i64) -> Result<Option<VisibleVersion>, StoreError> {
        if let Some(live) = self.live(key)?
            && live.kv.mod_revision <= revision
        {
            return Ok(Some(VisibleVersion::Live(live)));
        }
        // No superseded version is visible now, and a scan cannot use the store's Bloom filters.
        if revision >= self.revision {
            return Ok(None);
        }
        let from = records::version_key(key, (revision, u32::MAX));
        let to = records::version_key(key, (0, 0));
        let newest = self.view.scan(Space::Versions, &from, Some(&to), false).next();
        let Some((stored, record)) = newest.transpose()? else {
            return Ok(None);
        };
        let visible = records::superseded_by(record)? > revision;
        Ok(if visible {
            Some(VisibleVersion::Past(key.clone(), records::parse_version_key(&stored)?.1))
        } else {
            None
        })
    }

    /// Iterates in key order over the versions in a range that are visible at `revision`.
    fn visible_versions(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        revision: i64,
        reverse: bool,
    ) -> VersionIter<'v> {
        let live = self.view.scan(Space::Latest, from, to, reverse);
        if revision >= self.revision {
            return Box::new(live.map(|item| {
                let (key, record) = item?;
                Ok(VisibleVersion::Live(LiveRecord::decode(key, record)?))
            }));
        }
        let live: VersionIter<'v> = Box::new(live.filter_map(move |item| {
            let live = item.and_then(|(key, record)| LiveRecord::decode(key, record));
            match live {
                Ok(live) if live.kv.mod_revision > revision => None,
                Ok(live) => Some(Ok(VisibleVersion::Live(live))),
                Err(e) => Some(Err(e)),
            }
        }));
        let superseded = SupersededIter {
            view: self.view,
            scan: self.view.scan(
                Space::Versions,
                &records::versions_from(from),
                to.map(records::versions_from).as_deref(),
                reverse,
            ),
            to: to.map(records::versions_from),
            revision,
            reverse,
            skipped: 0,
        };
        let superseded: VersionIter<'v> = Box::new(superseded);
        Box::new(MergedVersions { a: live.peekable(), b: superseded.peekable(), reverse })
    }

    /// Counts the visible keys in a range.
    fn count(&self, from: &[u8], to: Option<&[u8]>, revision: i64) -> Result<i64, StoreError> {
        if revision >= self.revision {
            return Ok(match self.key_counts {
                Some(tally) => tally.count_range(self.view, from, to)? as i64,
                None => self.view.count(Space::Latest, from, to)? as i64,
            });
        }
        if self.key_counts.is_some()
            && let Some(added) = self.keys_added_since(from, to, revision)?
        {
            return Ok(self.count(from, to, self.revision)? - added);
        }
        let mut n = 0;
        for found in self.visible_versions(from, to, revision, false) {
            found?;
            n += 1;
        }
        Ok(n)
    }

    /// Returns the net number of keys added to a range since `revision`, or `None` if there are so
    /// many events that counting directly is cheaper.
    fn keys_added_since(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        revision: i64,
    ) -> Result<Option<i64>, StoreError> {
        let start = records::history_key((revision + 1, 0));
        // Key -> (existed at `revision`, exists now).
        let mut changed: BTreeMap<Bytes, (bool, bool)> = BTreeMap::new();
        for (seen, item) in self.view.scan(Space::History, &start, None, false).enumerate() {
            if seen >= CHANGES_MAX {
                return Ok(None);
            }
            let (position, record) = item?;
            let history_record =
                HistoryRecord::decode(records::parse_history_key(&position)?, record)?;
            let key = &history_record.kv.key;
            if key[..] >= *from && to.is_none_or(|to| key[..] < *to) {
                let before = history_record.prev.is_some();
                changed.entry(history_record.kv.key).or_insert((before, false)).1 =
                    !history_record.deleted;
            }
        }
        let deltas = changed.values().map(|(existed, now)| i64::from(*now) - i64::from(*existed));
        Ok(Some(deltas.sum()))
    }

    /// Iterates in key order over the pairs visible at `revision`.
    pub(crate) fn pairs(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        revision: i64,
    ) -> impl Iterator<Item = Result<KeyValue, StoreError>> + use<'_, 'v, V> {
        self.visible_versions(from, to, revision, false).map(|found| self.load(found?))
    }

    /// Executes a [`RangeRequest`].
    pub(crate) fn range(
        &self,
        req: &RangeRequest,
    ) -> Result<Result<RangeResult, Error>, StoreError> {
        self.range_while(req, &mut |_| true)
    }

    /// Like [`ReadContext::range`], but stops with an incomplete result if `fits` rejects the bytes
    /// accumulated so far.
    pub(crate) fn range_while(
        &self,
        req: &RangeRequest,
        fits: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Result<RangeResult, Error>, StoreError> {
        if let Err(e) = self.check_revision(req.revision) {
            return Ok(Err(e));
        }
        let revision = if req.revision <= 0 { self.revision } else { req.revision };
        let mut result = match bounds(&req.range) {
            None => self.read_single_key(req, revision)?,
            Some((from, to)) if to.is_some_and(|to| to <= from) => RangeResult::default(),
            Some((from, to)) if req.count_only => {
                RangeResult { count: self.count(from, to, revision)?, ..RangeResult::default() }
            }
            Some((from, to)) if req.target == SortTarget::Key => {
                self.range_by_key(req, from, to, revision, fits)?
            }
            Some((from, to)) => self.range_sorted(req, from, to, revision, fits)?,
        };
        if req.keys_only {
            for kv in &mut result.kvs {
                kv.value = Bytes::new();
            }
        }
        Ok(Ok(result))
    }

    /// Executes a range request only if it is cheap: one key, or at most `max_pairs` current pairs and
    /// about `max_bytes` of values.
    pub(crate) fn range_if_cheap(
        &self,
        req: &RangeRequest,
        max_pairs: usize,
        max_bytes: usize,
    ) -> Result<Option<Result<RangeResult, Error>>, StoreError> {
        if bounds(&req.range).is_none() {
            return self.range(req).map(Some);
        }
        let tombstones = TombstoneBudget::new(SKIPPED_TOMBSTONES_MAX);
        let view = &BudgetedView { view: self.view, budget: &tombstones };
        let revision = self.revision;
        let compacted = self.compacted;
        let inline_result = ReadContext { view, revision, compacted, key_counts: self.key_counts }
            .bounded_range(req, max_pairs, max_bytes)?;
        Ok(inline_result.filter(|_| tombstones.has_remaining()))
    }

    fn bounded_range(
        &self,
        req: &RangeRequest,
        max_pairs: usize,
        max_bytes: usize,
    ) -> Result<Option<Result<RangeResult, Error>>, StoreError> {
        let Some((from, to)) = bounds(&req.range) else { return Ok(None) };
        let is_latest = req.revision <= 0 || req.revision == self.revision;
        if !is_latest || req.target != SortTarget::Key || to.is_some_and(|to| to <= from) {
            return Ok(None);
        }
        if self.key_counts.is_some() && req.count_only {
            return self.range(req).map(Some);
        }
        let reverse = req.order == SortOrder::Descend;
        let limit = if req.limit > 0 { req.limit as usize } else { usize::MAX };
        let mut result = RangeResult::default();
        let mut bytes = 0;
        for found in self.visible_versions(from, to, self.revision, reverse) {
            let found = found?;
            result.count += 1;
            if result.count as usize > max_pairs || bytes > max_bytes {
                return Ok(None);
            }
            if req.count_only || result.more {
                if self.key_counts.is_some() {
                    result.count = self.count(from, to, self.revision)?;
                    break;
                }
                continue;
            }
            let mut kv = self.load(found)?;
            let is_full = result.kvs.len() >= limit;
            if is_full {
                result.more = !has_revision_filters(req) || passes_filters(req, &kv);
            } else if passes_filters(req, &kv) {
                if req.keys_only {
                    kv.value = Bytes::new();
                }
                bytes += kv.value.len();
                result.kvs.push(kv);
            }
        }
        Ok(Some(Ok(result)))
    }

    fn read_single_key(
        &self,
        req: &RangeRequest,
        revision: i64,
    ) -> Result<RangeResult, StoreError> {
        let Some(found) = self.find(&req.range.key, revision)? else {
            return Ok(RangeResult::default());
        };
        let mut result = RangeResult { count: 1, ..RangeResult::default() };
        if !req.count_only {
            let kv = self.load(found)?;
            if passes_filters(req, &kv) {
                result.kvs.push(kv);
            }
        }
        Ok(result)
    }

    fn range_by_key(
        &self,
        req: &RangeRequest,
        from: &[u8],
        to: Option<&[u8]>,
        revision: i64,
        fits: &mut dyn FnMut(usize) -> bool,
    ) -> Result<RangeResult, StoreError> {
        let reverse = req.order == SortOrder::Descend;
        let mut held = 0;
        let limit = if req.limit > 0 { req.limit as usize } else { usize::MAX };
        let mut result = RangeResult::default();
        for found in self.visible_versions(from, to, revision, reverse) {
            let found = found?;
            let key = found.key().clone();
            result.count += 1;
            let is_full = result.kvs.len() >= limit;
            if is_full && !has_revision_filters(req) {
                result.more = true;
            } else {
                let kv = self.load_for(req, found)?;
                if passes_filters(req, &kv) {
                    result.more = is_full;
                    if !is_full {
                        held += cost(&kv.key, &kv.value);
                        if !fits(held) {
                            break;
                        }
                        result.kvs.push(kv);
                    }
                }
            }
            if result.more {
                // The remaining keys only need counting.
                result.count += if reverse {
                    self.count(from, Some(&key), revision)?
                } else {
                    self.count(&records::successor_key(&key), to, revision)?
                };
                break;
            }
        }
        Ok(result)
    }

    fn range_sorted(
        &self,
        req: &RangeRequest,
        from: &[u8],
        to: Option<&[u8]>,
        revision: i64,
        fits: &mut dyn FnMut(usize) -> bool,
    ) -> Result<RangeResult, StoreError> {
        let limit = if req.limit > 0 { req.limit as usize } else { usize::MAX };
        // Truncate to the best `limit` periodically, so that a small response needs little memory.
        // This happens rarely enough that sorting is cheap.
        let buffer_max = limit.saturating_mul(2).saturating_add(1024);
        // As in etcd, without a sort order the first `limit + 1` pairs in key order are taken, and
        // only then sorted by the target.
        let can_stop_early = req.order == SortOrder::None && !has_revision_filters(req);
        let mut result = RangeResult::default();
        let mut held = 0;
        for found in self.visible_versions(from, to, revision, false) {
            result.count += 1;
            let kv = self.load_for(req, found?)?;
            let key = kv.key.clone();
            if passes_filters(req, &kv) {
                held += cost(&kv.key, &kv.value);
                if !fits(held) {
                    return Ok(result);
                }
                result.kvs.push(kv);
            }
            if can_stop_early && result.kvs.len() > limit {
                result.count += self.count(&records::successor_key(&key), to, revision)?;
                break;
            }
            if result.kvs.len() >= buffer_max {
                sort_and_truncate(req, &mut result, limit);
                held = result.kvs.iter().map(|kv| cost(&kv.key, &kv.value)).sum();
            }
        }
        sort_and_truncate(req, &mut result, limit);
        Ok(result)
    }
}

fn sort_and_truncate(req: &RangeRequest, result: &mut RangeResult, limit: usize) {
    let order = |a: &KeyValue, b: &KeyValue| match req.target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    };
    match req.order {
        SortOrder::Descend => result.kvs.sort_by(|a, b| order(b, a)),
        SortOrder::None | SortOrder::Ascend => result.kvs.sort_by(order),
    }
    result.more |= result.kvs.len() > limit;
    result.kvs.truncate(limit);
}

pub(crate) fn has_revision_filters(req: &RangeRequest) -> bool {
    req.min_mod_revision != 0
        || req.max_mod_revision != 0
        || req.min_create_revision != 0
        || req.max_create_revision != 0
}

fn passes_filters(req: &RangeRequest, kv: &KeyValue) -> bool {
    (req.min_mod_revision == 0 || kv.mod_revision >= req.min_mod_revision)
        && (req.max_mod_revision == 0 || kv.mod_revision <= req.max_mod_revision)
        && (req.min_create_revision == 0 || kv.create_revision >= req.min_create_revision)
        && (req.max_create_revision == 0 || kv.create_revision <= req.max_create_revision)
}

/// The superseded versions visible at a revision, in key order.
struct SupersededIter<'v, V> {
    view: &'v V,
    scan: Box<dyn Iterator<Item = ScanItem> + 'v>,
    to: Option<Vec<u8>>,
    revision: i64,
    reverse: bool,
    skipped: u32,
}

impl<V: StoreRead> SupersededIter<'_, V> {
    /// Skips a version. After many versions of one key, seeks to `next` instead.
    fn skip_version(&mut self, next: impl FnOnce() -> Bytes) {
        self.skipped += 1;
        if self.skipped > SKIPS_MAX && !self.reverse {
            self.scan = self.view.scan(Space::Versions, &next(), self.to.as_deref(), false);
            self.skipped = 0;
        }
    }

    fn visit(&mut self, item: ScanItem) -> Result<Option<VisibleVersion>, StoreError> {
        let (stored, record) = item?;
        let (key, position) = records::parse_version_key(&stored)?;
        let revision = self.revision;
        if position.0 > revision {
            self.skip_version(|| records::version_key(&key, (revision, u32::MAX)));
            return Ok(None);
        }
        if records::superseded_by(record)? <= revision {
            // All older versions of this key are superseded too. No version has revision 0.
            self.skip_version(|| records::version_key(&key, (0, 0)));
            return Ok(None);
        }
        self.skipped = 0;
        Ok(Some(VisibleVersion::Past(key, position)))
    }
}

impl<V: StoreRead> Iterator for SupersededIter<'_, V> {
    type Item = Result<VisibleVersion, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let item = self.scan.next()?;
            match self.visit(item) {
                Ok(None) => {}
                Ok(Some(found)) => return Some(Ok(found)),
                Err(e) => return Some(Err(e)),
            }
        }
    }
}

/// Merges two key-ordered streams with disjoint keys.
struct MergedVersions<'a> {
    a: Peekable<VersionIter<'a>>,
    b: Peekable<VersionIter<'a>>,
    reverse: bool,
}

impl Iterator for MergedVersions<'_> {
    type Item = Result<VisibleVersion, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let order = match (self.a.peek(), self.b.peek()) {
            (Some(Ok(a)), Some(Ok(b))) => a.key().cmp(b.key()),
            (Some(Err(_)), _) | (_, None) => Ordering::Less,
            (_, Some(_)) => Ordering::Greater,
        };
        let first = if self.reverse && self.a.peek().is_some() && self.b.peek().is_some() {
            order.reverse()
        } else {
            order
        };
        if first == Ordering::Less { self.a.next() } else { self.b.next() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::interface::PairIter;
    use std::cell::Cell;

    /// An empty store that counts its scans.
    #[derive(Default)]
    struct ScanCounter(Cell<usize>);

    impl StoreRead for ScanCounter {
        fn get(&self, _: Space, _: &[u8]) -> Result<Option<Bytes>, StoreError> {
            Ok(None)
        }

        fn pairs<'a>(
            &'a self,
            _: Space,
            _: &[u8],
            _: Option<&[u8]>,
            _: bool,
            _: Option<&'a TombstoneBudget>,
        ) -> PairIter<'a> {
            self.0.set(self.0.get() + 1);
            Box::new(std::iter::empty())
        }
    }

    #[test]
    fn missing_key_needs_a_scan_only_at_past_revisions() {
        let view = ScanCounter::default();
        let context = ReadContext { view: &view, revision: 5, compacted: 0, key_counts: None };
        for (revision, scans) in [(5, 0), (4, 1)] {
            assert!(context.find(&"key".into(), revision).unwrap().is_none());
            assert_eq!(view.0.get(), scans);
        }
    }
}
