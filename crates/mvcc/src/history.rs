//! Reads history by revision for lagging watchers, and hashes it to detect diverged members.
//!
//! **Invariant**: neither result depends on the progress of a compaction sweep.

use crate::read::At;
use crate::reader::Published;
use crate::records::{self, Past, Place};
use crate::store::{Space, StoreError, View};
use crate::types::*;
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_base::{crc32c_append, planted};

/// Maximum events scanned per call. Bounds the time for a watcher that matches few of many keys.
const SCAN_MAX: usize = 20_000;

/// A page of history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct History {
    /// Whole revisions that hold matching events.
    pub revisions: Vec<Revision>,
    /// The revision to resume from. Every matching event below it has been returned.
    pub next_revision: i64,
}

/// A hash and the revisions that it covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HashKv {
    /// CRC-32C chained over the records.
    pub hash: u32,
    /// The compacted revision, where the hash starts.
    pub compact_revision: i64,
    /// The last revision covered.
    pub hash_revision: i64,
}

impl<V: View> Published<V> {
    /// Returns about `max_bytes` of the events on `range` in revisions `from..=to`, and at least
    /// one revision if any matches. With `prev`, each event includes the previous pair unless it
    /// was compacted.
    pub fn history(
        &self,
        from: i64,
        to: i64,
        range: &KeyRange,
        max_bytes: usize,
        prev: bool,
    ) -> Result<Result<History, Error>, StoreError> {
        if from < self.compacted {
            return Ok(Err(Error::Compacted));
        }
        let at = self.at();
        let to = to.min(self.revision);
        let mut found = Vec::new();
        let (mut bytes, mut seen) = (0, 0);
        let mut gathered: Vec<Past> = Vec::new();
        let late = i64::from(planted("watch: history begins one revision late"));
        let start = records::place_key((from + late, 0));
        let end = records::place_key((to.saturating_add(1), 0));
        for item in self.view.scan(Space::History, &start, Some(&end), false) {
            let (key, record) = item?;
            let place = records::place_of(&key)?;
            if gathered.last().is_some_and(|last| last.kv.mod_revision != place.0) {
                let whole = self.whole(&at, &mut gathered, prev)?;
                let events = whole.iter().flat_map(|revision| &revision.events);
                bytes +=
                    events.filter_map(|e| e.prev.as_ref()).map(|kv| kv.value.len()).sum::<usize>();
                found.extend(whole);
            }
            if gathered.is_empty() && (bytes >= max_bytes || seen >= SCAN_MAX) {
                return Ok(Ok(History { revisions: found, next_revision: place.0 }));
            }
            seen += 1;
            let past = Past::decode(place, record)?;
            if records::contains(range, &past.kv.key) {
                bytes += past.kv.key.len() + past.kv.value.len();
                gathered.push(past);
            }
        }
        found.extend(self.whole(&at, &mut gathered, prev)?);
        Ok(Ok(History { revisions: found, next_revision: to.saturating_add(1).max(from) }))
    }

    /// Builds a revision from the gathered events.
    fn whole(
        &self,
        at: &At<'_, V>,
        gathered: &mut Vec<Past>,
        prev: bool,
    ) -> Result<Option<Revision>, StoreError> {
        let Some(revision) = gathered.last().map(|last| last.kv.mod_revision) else {
            return Ok(None);
        };
        let mut events = std::mem::take(gathered);
        drop_compacted(self.compacted, &mut events);
        settle_prevs(&mut events);
        if events.is_empty() {
            return Ok(None);
        }
        let event = |past: Past| {
            let prev = match past.prev {
                // The previous pair was last readable at `revision - 1`.
                Some(place) if prev && revision > self.compacted => Some(at.past(place)?.kv),
                _ => None,
            };
            Ok(Event { deleted: past.deleted, kv: past.kv, prev })
        };
        let events = events.into_iter().map(event).collect::<Result<_, StoreError>>()?;
        Ok(Some(Revision { revision, events }))
    }

    /// Hashes the data readable from the compacted revision up to `revision` (0 or less means the
    /// latest). The hash is equal on all members that have applied `revision` and have the same
    /// compacted revision.
    pub fn hash_kv(&self, revision: i64) -> Result<Result<HashKv, Error>, StoreError> {
        let at = self.at();
        if let Err(e) = at.check_revision(revision) {
            return Ok(Err(e));
        }
        let hash_revision = if revision <= 0 { self.revision } else { revision };
        let mut hash = Hash::default();
        let base = self.compacted.min(hash_revision);
        for kv in at.pairs(&[], None, base) {
            hash.pair(&kv?);
        }
        let start = records::place_key((base.saturating_add(1), 0));
        let end = records::place_key((hash_revision.saturating_add(1), 0));
        for item in self.view.scan(Space::History, &start, Some(&end), false) {
            let (key, record) = item?;
            hash.add(&[&key, &record]);
        }
        Ok(Ok(HashKv { hash: hash.0, compact_revision: self.compacted, hash_revision }))
    }

    /// Hashes everything that must match on members at the same applied index: the data of
    /// [`Published::hash_kv`], the stored live pairs, leases, members and alarms.
    pub fn hash(&self) -> Result<u32, StoreError> {
        let mut hash = Hash::default();
        if let Ok(kv) = self.hash_kv(0)? {
            hash.add(&[&kv.hash.to_le_bytes()]);
        }
        for space in [Space::Latest, Space::Leases, Space::LeaseKeys] {
            for item in self.view.scan(space, &[], None, false) {
                let (key, value) = item?;
                hash.add(&[&[space as u8], &key, &value]);
            }
        }
        hash.add(&[&crate::meta::encode_members(&self.members)]);
        hash.add(&[&crate::meta::encode_alarms(&self.alarms)]);
        let numbers = [
            self.applied,
            self.applied_term,
            self.revision as u64,
            self.compacted as u64,
            self.lease_clock,
            self.logical_size,
        ];
        for number in numbers {
            hash.add(&[&number.to_le_bytes()]);
        }
        Ok(hash.0)
    }
}

/// Sets each event's `prev` to the version before the whole revision, as `settle_prevs` in `write`
/// does for live watchers.
fn settle_prevs(events: &mut [Past]) {
    if events.len() < 2 {
        return;
    }
    let mut before: BTreeMap<Bytes, Option<Place>> = BTreeMap::new();
    for event in events {
        let first = *before.entry(event.kv.key.clone()).or_insert(event.prev);
        event.prev = first.filter(|_| event.kv.create_revision != event.kv.mod_revision);
    }
}

/// Drops the events of the compacted revision that were superseded within it, because the sweep may
/// already have removed them.
fn drop_compacted(compacted: i64, events: &mut Vec<Past>) {
    if events.last().is_none_or(|last| last.kv.mod_revision != compacted) {
        return;
    }
    let superseded: Vec<Place> = events.iter().filter_map(|e| e.prev).collect();
    events.retain(|e| !superseded.contains(&(e.kv.mod_revision, e.sub)));
}

/// A chained checksum. Each step covers the previous sum and the part's length, so record
/// boundaries are unambiguous.
#[derive(Default)]
struct Hash(u32);

impl Hash {
    fn add(&mut self, parts: &[&[u8]]) {
        for part in parts {
            let length = (part.len() as u64).to_le_bytes();
            self.0 = crc32c_append(&[&self.0.to_le_bytes(), &length, part]);
        }
    }

    fn pair(&mut self, kv: &KeyValue) {
        let numbers = [kv.create_revision, kv.mod_revision, kv.version, kv.lease];
        self.add(&[&kv.key, &kv.value]);
        self.add(&numbers.map(i64::to_le_bytes).each_ref().map(|n| &n[..]));
    }
}
