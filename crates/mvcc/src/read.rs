//! Reading ranges, now and at old revisions, over any [`Read`].
//!
//! **Invariants**
//! - A key has at most one version visible at a revision `r`: the live pair if
//!   its last change is at or below `r`, else the superseded version `v` with
//!   `v <= r < superseded_by(v)`.
//! - What is visible does not depend on how far a compaction's removal has got.

use crate::budget::Budget;
use crate::records::{self, Live, Past, Place, bounds};
use crate::store::{Brief, Item, PASSED_MAX, Read, Space, Steps, StoreError};
use crate::tally::Tally;
use crate::types::*;
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::iter::Peekable;

/// How many versions of one key are passed over before seeking behind them.
const SKIPS_MAX: u32 = 16;
/// How many later events are looked at to know how many keys there were at an old revision.
const CHANGES_MAX: usize = 20_000;

/// Where a read looks: what is stored, and the revisions that hold there.
pub(crate) struct At<'v, V> {
    pub(crate) view: &'v V,
    /// The newest revision in the view.
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    /// How many keys the view has, if that is known.
    pub(crate) tally: Option<&'v Tally>,
}

/// A version visible at a revision, its value perhaps not loaded yet.
enum Found {
    Live(Live),
    Past(Bytes, Place),
}

impl Found {
    fn key(&self) -> &Bytes {
        match self {
            Found::Live(live) => &live.kv.key,
            Found::Past(key, _) => key,
        }
    }
}

type Founds<'a> = Box<dyn Iterator<Item = Result<Found, StoreError>> + 'a>;

impl<'v, V: Read> At<'v, V> {
    /// The live pair of a key.
    pub(crate) fn live(&self, key: &Bytes) -> Result<Option<Live>, StoreError> {
        let record = self.view.get(Space::Latest, key)?;
        record.map(|record| Live::decode(key.clone(), record)).transpose()
    }

    /// Whether a read at `revision` (0 or less: the present) can be answered.
    pub(crate) fn check_revision(&self, revision: i64) -> Result<(), Error> {
        if revision > self.revision {
            Err(Error::FutureRevision)
        } else if revision > 0 && revision < self.compacted {
            Err(Error::Compacted)
        } else {
            Ok(())
        }
    }

    /// The event at a place; it must be there.
    pub(crate) fn past(&self, place: Place) -> Result<Past, StoreError> {
        let record = self.view.get(Space::History, &records::place_key(place))?;
        let record = record.ok_or_else(|| {
            StoreError::corrupt(format!("the event of revision {}.{} is missing", place.0, place.1))
        })?;
        Past::decode(place, record)
    }

    fn load(&self, found: Found) -> Result<KeyValue, StoreError> {
        match found {
            Found::Live(live) => Ok(live.kv),
            Found::Past(_, place) => Ok(self.past(place)?.kv),
        }
    }

    /// Drops a value that the request does not need, so that a list of keys does not hold all values.
    fn load_for(&self, req: &RangeRequest, found: Found) -> Result<KeyValue, StoreError> {
        let mut kv = self.load(found)?;
        if req.keys_only && req.target != SortTarget::Value {
            kv.value = Bytes::new();
        }
        Ok(kv)
    }

    /// Charges the pairs that [`At::range`] would examine, until the budget is spent.
    pub(crate) fn charge_range(
        &self,
        req: &RangeRequest,
        budget: &mut Budget,
    ) -> Result<(), StoreError> {
        if self.check_revision(req.revision) == Err(Error::Compacted) {
            return Ok(());
        }
        let revision =
            if req.revision <= 0 { self.revision } else { req.revision.min(self.revision) };
        let founds: Founds<'v> = match bounds(&req.range) {
            None => Box::new(self.find(&req.range.key, revision).transpose().into_iter()),
            Some((from, to)) if to.is_some_and(|to| to <= from) => return Ok(()),
            Some((from, to)) => self.founds(from, to, revision, req.order == SortOrder::Descend),
        };
        let stops_early = req.revision <= 0 && req.target == SortTarget::Key && !filters(req);
        let examined = match stops_early {
            true if req.count_only => 1,
            true if req.limit > 0 => (req.limit as usize).saturating_add(1),
            _ => usize::MAX,
        };
        for found in founds.take(examined) {
            let kv = self.load_for(req, found?)?;
            if !budget.charge(&kv.key, &kv.value) {
                break;
            }
        }
        Ok(())
    }

    /// The version of one key visible at `revision`.
    fn find(&self, key: &Bytes, revision: i64) -> Result<Option<Found>, StoreError> {
        if let Some(live) = self.live(key)?
            && live.kv.mod_revision <= revision
        {
            return Ok(Some(Found::Live(live)));
        }
        let from = records::version_key(key, (revision, u32::MAX));
        let to = records::version_key(key, (0, 0));
        let newest = self.view.scan(Space::Versions, &from, Some(&to), false).next();
        let Some((stored, record)) = newest.transpose()? else {
            return Ok(None);
        };
        let visible = records::superseded_by(record)? > revision;
        Ok(if visible {
            Some(Found::Past(key.clone(), records::version_of(&stored)?.1))
        } else {
            None
        })
    }

    /// The versions in a range of keys visible at `revision`, in key order.
    fn founds(&self, from: &[u8], to: Option<&[u8]>, revision: i64, reverse: bool) -> Founds<'v> {
        let live = self.view.scan(Space::Latest, from, to, reverse);
        if revision >= self.revision {
            return Box::new(live.map(|item| {
                let (key, record) = item?;
                Ok(Found::Live(Live::decode(key, record)?))
            }));
        }
        let live: Founds<'v> = Box::new(live.filter_map(move |item| {
            let live = item.and_then(|(key, record)| Live::decode(key, record));
            match live {
                Ok(live) if live.kv.mod_revision > revision => None,
                Ok(live) => Some(Ok(Found::Live(live))),
                Err(e) => Some(Err(e)),
            }
        }));
        let superseded = Superseded {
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
        let superseded: Founds<'v> = Box::new(superseded);
        Box::new(Merged { a: live.peekable(), b: superseded.peekable(), reverse })
    }

    /// How many keys are visible in a range.
    fn count(&self, from: &[u8], to: Option<&[u8]>, revision: i64) -> Result<i64, StoreError> {
        if revision >= self.revision {
            return Ok(match self.tally {
                Some(tally) => tally.within(self.view, from, to)? as i64,
                None => self.view.count(Space::Latest, from, to)? as i64,
            });
        }
        if self.tally.is_some()
            && let Some(more) = self.more_since(from, to, revision)?
        {
            return Ok(self.count(from, to, self.revision)? - more);
        }
        let mut n = 0;
        for found in self.founds(from, to, revision, false) {
            found?;
            n += 1;
        }
        Ok(n)
    }

    /// How many more keys a range has now than it had at `revision`; `None`: so much has happened
    /// since that counting them costs less.
    fn more_since(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        revision: i64,
    ) -> Result<Option<i64>, StoreError> {
        let start = records::place_key((revision + 1, 0));
        // Key -> whether it was there then, and is there now.
        let mut changed: BTreeMap<Bytes, (bool, bool)> = BTreeMap::new();
        for (seen, item) in self.view.scan(Space::History, &start, None, false).enumerate() {
            if seen >= CHANGES_MAX {
                return Ok(None);
            }
            let (place, record) = item?;
            let past = Past::decode(records::place_of(&place)?, record)?;
            let key = &past.kv.key;
            if key[..] >= *from && to.is_none_or(|to| key[..] < *to) {
                let before = past.prev.is_some();
                changed.entry(past.kv.key).or_insert((before, false)).1 = !past.deleted;
            }
        }
        let more = changed.values().map(|(then, now)| i64::from(*now) - i64::from(*then));
        Ok(Some(more.sum()))
    }

    /// The pairs visible at `revision`, in key order.
    pub(crate) fn pairs(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        revision: i64,
    ) -> impl Iterator<Item = Result<KeyValue, StoreError>> + use<'_, 'v, V> {
        self.founds(from, to, revision, false).map(|found| self.load(found?))
    }

    /// See [`RangeRequest`].
    pub(crate) fn range(
        &self,
        req: &RangeRequest,
    ) -> Result<Result<RangeResult, Error>, StoreError> {
        if let Err(e) = self.check_revision(req.revision) {
            return Ok(Err(e));
        }
        let revision = if req.revision <= 0 { self.revision } else { req.revision };
        let mut result = match bounds(&req.range) {
            None => self.one(req, revision)?,
            Some((from, to)) if to.is_some_and(|to| to <= from) => RangeResult::default(),
            Some((from, to)) if req.count_only => {
                RangeResult { count: self.count(from, to, revision)?, ..RangeResult::default() }
            }
            Some((from, to)) if req.target == SortTarget::Key => {
                self.by_key(req, from, to, revision)?
            }
            Some((from, to)) => self.sorted(req, from, to, revision)?,
        };
        if req.keys_only {
            for kv in &mut result.kvs {
                kv.value = Bytes::new();
            }
        }
        Ok(Ok(result))
    }

    /// The same, if it is about no more than `most` pairs of the present and gives no more than
    /// so many bytes of values; so it takes no longer than these do.
    pub(crate) fn range_of_few(
        &self,
        req: &RangeRequest,
        most: usize,
        most_bytes: usize,
    ) -> Result<Option<Result<RangeResult, Error>>, StoreError> {
        if bounds(&req.range).is_none() {
            return self.range(req).map(Some);
        }
        let steps = Steps::new(PASSED_MAX);
        let view = &Brief { view: self.view, steps: &steps };
        let (revision, compacted) = (self.revision, self.compacted);
        let few = At { view, revision, compacted, tally: self.tally }.few(req, most, most_bytes)?;
        Ok(few.filter(|_| steps.were_enough()))
    }

    fn few(
        &self,
        req: &RangeRequest,
        most: usize,
        most_bytes: usize,
    ) -> Result<Option<Result<RangeResult, Error>>, StoreError> {
        let Some((from, to)) = bounds(&req.range) else { return Ok(None) };
        let present = req.revision <= 0 || req.revision == self.revision;
        if !present || req.target != SortTarget::Key || to.is_some_and(|to| to <= from) {
            return Ok(None);
        }
        if self.tally.is_some() && req.count_only {
            return self.range(req).map(Some);
        }
        let reverse = req.order == SortOrder::Descend;
        let limit = if req.limit > 0 { req.limit as usize } else { usize::MAX };
        let (mut result, mut bytes) = (RangeResult::default(), 0);
        for found in self.founds(from, to, self.revision, reverse) {
            let found = found?;
            result.count += 1;
            if result.count as usize > most || bytes > most_bytes {
                return Ok(None);
            }
            if req.count_only || result.more {
                if self.tally.is_some() {
                    result.count = self.count(from, to, self.revision)?;
                    break;
                }
                continue;
            }
            let mut kv = self.load(found)?;
            let full = result.kvs.len() >= limit;
            if full {
                result.more = !filters(req) || passes(req, &kv);
            } else if passes(req, &kv) {
                if req.keys_only {
                    kv.value = Bytes::new();
                }
                bytes += kv.value.len();
                result.kvs.push(kv);
            }
        }
        Ok(Some(Ok(result)))
    }

    fn one(&self, req: &RangeRequest, revision: i64) -> Result<RangeResult, StoreError> {
        let Some(found) = self.find(&req.range.key, revision)? else {
            return Ok(RangeResult::default());
        };
        let mut result = RangeResult { count: 1, ..RangeResult::default() };
        if !req.count_only {
            let kv = self.load(found)?;
            if passes(req, &kv) {
                result.kvs.push(kv);
            }
        }
        Ok(result)
    }

    fn by_key(
        &self,
        req: &RangeRequest,
        from: &[u8],
        to: Option<&[u8]>,
        revision: i64,
    ) -> Result<RangeResult, StoreError> {
        let reverse = req.order == SortOrder::Descend;
        let limit = if req.limit > 0 { req.limit as usize } else { usize::MAX };
        let mut result = RangeResult::default();
        for found in self.founds(from, to, revision, reverse) {
            let found = found?;
            let key = found.key().clone();
            result.count += 1;
            let full = result.kvs.len() >= limit;
            if full && !filters(req) {
                result.more = true;
            } else {
                let kv = self.load_for(req, found)?;
                if passes(req, &kv) {
                    result.more = full;
                    if !full {
                        result.kvs.push(kv);
                    }
                }
            }
            if result.more {
                // What is left matters only for its number.
                result.count += if reverse {
                    self.count(from, Some(&key), revision)?
                } else {
                    self.count(&records::after(&key), to, revision)?
                };
                break;
            }
        }
        Ok(result)
    }

    fn sorted(
        &self,
        req: &RangeRequest,
        from: &[u8],
        to: Option<&[u8]>,
        revision: i64,
    ) -> Result<RangeResult, StoreError> {
        let limit = if req.limit > 0 { req.limit as usize } else { usize::MAX };
        // Only the best `limit` are kept, so that a small answer costs little
        // memory; the cut comes seldom enough for its sort not to matter.
        let room = limit.saturating_mul(2).saturating_add(1024);
        // As etcd: without an order, the limit cuts in the order of keys, and what
        // is left (and one more) is then sorted by the target.
        let early = req.order == SortOrder::None && !filters(req);
        let mut result = RangeResult::default();
        for found in self.founds(from, to, revision, false) {
            result.count += 1;
            let kv = self.load_for(req, found?)?;
            let key = kv.key.clone();
            if passes(req, &kv) {
                result.kvs.push(kv);
            }
            if early && result.kvs.len() > limit {
                result.count += self.count(&records::after(&key), to, revision)?;
                break;
            }
            if result.kvs.len() >= room {
                cut(req, &mut result, limit);
            }
        }
        cut(req, &mut result, limit);
        Ok(result)
    }
}

fn cut(req: &RangeRequest, result: &mut RangeResult, limit: usize) {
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

pub(crate) fn filters(req: &RangeRequest) -> bool {
    req.min_mod_revision != 0
        || req.max_mod_revision != 0
        || req.min_create_revision != 0
        || req.max_create_revision != 0
}

fn passes(req: &RangeRequest, kv: &KeyValue) -> bool {
    (req.min_mod_revision == 0 || kv.mod_revision >= req.min_mod_revision)
        && (req.max_mod_revision == 0 || kv.mod_revision <= req.max_mod_revision)
        && (req.min_create_revision == 0 || kv.create_revision >= req.min_create_revision)
        && (req.max_create_revision == 0 || kv.create_revision <= req.max_create_revision)
}

/// The superseded versions visible at a revision, in key order.
struct Superseded<'v, V> {
    view: &'v V,
    scan: Box<dyn Iterator<Item = Item> + 'v>,
    to: Option<Vec<u8>>,
    revision: i64,
    reverse: bool,
    skipped: u32,
}

impl<V: Read> Superseded<'_, V> {
    /// Passes over a version; after many of one key, seeks to `next` instead.
    fn pass_over(&mut self, next: impl FnOnce() -> Bytes) {
        self.skipped += 1;
        if self.skipped > SKIPS_MAX && !self.reverse {
            self.scan = self.view.scan(Space::Versions, &next(), self.to.as_deref(), false);
            self.skipped = 0;
        }
    }

    fn look(&mut self, item: Item) -> Result<Option<Found>, StoreError> {
        let (stored, record) = item?;
        let (key, place) = records::version_of(&stored)?;
        let revision = self.revision;
        if place.0 > revision {
            self.pass_over(|| records::version_key(&key, (revision, u32::MAX)));
            return Ok(None);
        }
        if records::superseded_by(record)? <= revision {
            // So are all older versions of this key. Revision 0 has none.
            self.pass_over(|| records::version_key(&key, (0, 0)));
            return Ok(None);
        }
        self.skipped = 0;
        Ok(Some(Found::Past(key, place)))
    }
}

impl<V: Read> Iterator for Superseded<'_, V> {
    type Item = Result<Found, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let item = self.scan.next()?;
            match self.look(item) {
                Ok(None) => {}
                Ok(Some(found)) => return Some(Ok(found)),
                Err(e) => return Some(Err(e)),
            }
        }
    }
}

/// Two streams in key order made one; they have no key in common.
struct Merged<'a> {
    a: Peekable<Founds<'a>>,
    b: Peekable<Founds<'a>>,
    reverse: bool,
}

impl Iterator for Merged<'_> {
    type Item = Result<Found, StoreError>;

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
