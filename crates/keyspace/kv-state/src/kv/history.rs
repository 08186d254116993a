//! Reads history by revision for lagging watchers, and hashes it to detect diverged members.
//!
//! **Invariant**: neither result depends on the progress of a compaction sweep.

use crate::kv::read::ReadContext;
use crate::reader::PublishedState;
use crate::storage::interface::{Space, StoreError, StoreView};
use crate::storage::records::{self, HistoryPosition, HistoryRecord};
use crate::types::*;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_base::{crc32c_concat, is_planted};

/// Maximum events scanned per call. Bounds the time for a watcher that matches few of many keys.
const SCAN_EVENTS_MAX: usize = 20_000;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HistoryPage {
    /// Whole revisions that hold matching events.
    pub revisions: Vec<ListedRevision>,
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

impl<V: StoreView> PublishedState<V> {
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
    ) -> Result<Result<HistoryPage, Error>, StoreError> {
        if from < self.compacted {
            return Ok(Err(Error::Compacted));
        }
        let context = self.read_context();
        let to = to.min(self.revision);
        let mut found = Vec::new();
        let mut bytes = 0;
        let mut gathered: Vec<HistoryRecord> = Vec::new();
        let skew = i64::from(is_planted("watch: history begins one revision late"));
        let start = records::history_key((from + skew, 0));
        let end = records::history_key((to.saturating_add(1), 0));
        for (seen, item) in self.view.scan(Space::History, &start, Some(&end), false).enumerate() {
            let (key, record) = item?;
            let position = records::parse_history_key(&key)?;
            if gathered.last().is_some_and(|last| last.kv.mod_revision != position.0) {
                let built = self.build_revision(&context, &mut gathered, prev)?;
                let events = built.iter().flat_map(|revision| &revision.events);
                bytes +=
                    events.filter_map(|e| e.prev.as_ref()).map(|kv| kv.value.len()).sum::<usize>();
                found.extend(built);
            }
            if gathered.is_empty() && (bytes >= max_bytes || seen >= SCAN_EVENTS_MAX) {
                return Ok(Ok(HistoryPage { revisions: found, next_revision: position.0 }));
            }
            let record_event = HistoryRecord::decode(position, record)?;
            if records::contains(range, &record_event.kv.key) {
                bytes += record_event.kv.key.len() + record_event.kv.value.len();
                gathered.push(record_event);
            }
        }
        found.extend(self.build_revision(&context, &mut gathered, prev)?);
        Ok(Ok(HistoryPage { revisions: found, next_revision: to.saturating_add(1).max(from) }))
    }

    /// Returns the logical size of the keys in a range, with their versions that are not compacted.
    pub fn retained_bytes(&self, range: &KeyRange) -> Result<u64, StoreError> {
        let context = self.read_context();
        let next_key = records::successor_key(&range.key);
        let (from, to) = records::bounds(range).unwrap_or((&range.key[..], Some(&next_key[..])));
        let size = |kv: KeyValue| records::logical_size(&kv.key, &kv.value);
        let mut bytes = 0;
        for kv in context.pairs(from, to, self.revision) {
            bytes += size(kv?);
        }
        let start = records::versions_from(from);
        let end = to.map(records::versions_from);
        for item in self.view.scan(Space::Versions, &start, end.as_deref(), false) {
            let (stored, record) = item?;
            if records::superseded_by(record)? > self.compacted {
                bytes += size(context.load_event(records::parse_version_key(&stored)?.1)?.kv);
            }
        }
        Ok(bytes)
    }

    /// Builds a revision from the gathered events.
    fn build_revision(
        &self,
        context: &ReadContext<'_, V>,
        gathered: &mut Vec<HistoryRecord>,
        prev: bool,
    ) -> Result<Option<ListedRevision>, StoreError> {
        let Some(revision) = gathered.last().map(|last| last.kv.mod_revision) else {
            return Ok(None);
        };
        let mut events = std::mem::take(gathered);
        drop_compacted(self.compacted, &mut events);
        fix_prev_versions(&mut events);
        if events.is_empty() {
            return Ok(None);
        }
        let event = |record_event: HistoryRecord| {
            let prev = match record_event.prev {
                // The previous pair was last readable at `revision - 1`.
                Some(position) if prev && revision > self.compacted => {
                    Some(context.load_event(position)?.kv)
                }
                _ => None,
            };
            Ok(Event { deleted: record_event.deleted, kv: record_event.kv, prev })
        };
        let events = events.into_iter().map(event).collect::<Result<_, StoreError>>()?;
        Ok(Some(Revision { revision, events }))
    }

    /// Hashes the data readable from the compacted revision up to `revision` (0 or less means the
    /// latest). The hash is equal on all members that have applied `revision` and have the same
    /// compacted revision.
    pub fn hash_kv(&self, revision: i64) -> Result<Result<HashKv, Error>, StoreError> {
        let context = self.read_context();
        if let Err(e) = context.check_revision(revision) {
            return Ok(Err(e));
        }
        let hash_revision = if revision <= 0 { self.revision } else { revision };
        let mut hash = ChainedHash::default();
        let base = self.compacted.min(hash_revision);
        for kv in context.pairs(&[], None, base) {
            hash.pair(&kv?);
        }
        let start = records::history_key((base.saturating_add(1), 0));
        let end = records::history_key((hash_revision.saturating_add(1), 0));
        for item in self.view.scan(Space::History, &start, Some(&end), false) {
            let (key, record) = item?;
            hash.add(&[&key, &record]);
        }
        Ok(Ok(HashKv { hash: hash.0, compact_revision: self.compacted, hash_revision }))
    }

    /// Hashes everything that must match on members at the same applied index: the data of
    /// [`PublishedState::hash_kv`], the stored live pairs, leases, members and alarms.
    pub fn hash(&self) -> Result<u32, StoreError> {
        let mut hash = ChainedHash::default();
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

/// Sets each event's `prev` to the version before the whole revision, as `fix_prev_versions` in `write`
/// does for live watchers.
fn fix_prev_versions(events: &mut [HistoryRecord]) {
    // A range deletion has ascending keys, so no key occurs twice in its many events.
    if events.is_sorted_by(|a, b| a.kv.key < b.kv.key) {
        return;
    }
    let mut before: BTreeMap<Bytes, Option<HistoryPosition>> = BTreeMap::new();
    for event in events {
        let first = *before.entry(event.kv.key.clone()).or_insert(event.prev);
        event.prev = first.filter(|_| event.kv.create_revision != event.kv.mod_revision);
    }
}

/// Drops the events of the compacted revision that were superseded within it, because the sweep may
/// already have removed them.
fn drop_compacted(compacted: i64, events: &mut Vec<HistoryRecord>) {
    if events.last().is_none_or(|last| last.kv.mod_revision != compacted) {
        return;
    }
    let superseded: BTreeSet<HistoryPosition> =
        events.iter().filter_map(|e| e.prev).filter(|prev| prev.0 == compacted).collect();
    events.retain(|e| !superseded.contains(&(e.kv.mod_revision, e.sub)));
}

/// A chained checksum. Each step covers the previous sum and the part's length, so record
/// boundaries are unambiguous.
#[derive(Default)]
struct ChainedHash(u32);

impl ChainedHash {
    fn add(&mut self, parts: &[&[u8]]) {
        for part in parts {
            let length = (part.len() as u64).to_le_bytes();
            self.0 = crc32c_concat(&[&self.0.to_le_bytes(), &length, part]);
        }
    }

    fn pair(&mut self, kv: &KeyValue) {
        let numbers = [kv.create_revision, kv.mod_revision, kv.version, kv.lease];
        self.add(&[&kv.key, &kv.value]);
        self.add(&numbers.map(i64::to_le_bytes).each_ref().map(|n| &n[..]));
    }
}
