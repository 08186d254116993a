//! Converts another program's state to snapshot records: live pairs with their revisions and
//! versions, leases and users. Earlier history counts as compacted.

use crate::auth::AuthStore;
use crate::meta::{self, Meta};
use crate::snapshot::StagedPairs;
use crate::storage::interface::{Space, StoreBatch, StoreError, StoreRead};
use crate::storage::records::{self, HistoryRecord, LeaseTimes, LiveRecord};
use crate::types::KeyValue;

/// A builder of snapshot records. Pairs and leases may be added in any order, each once.
#[derive(Default)]
pub struct StateImporter {
    pairs: u64,
    bytes: u64,
}

impl StateImporter {
    /// Returns the records of a live pair. `sub` orders the writes of one revision.
    pub fn pair(&mut self, kv: KeyValue, sub: u32) -> StagedPairs {
        self.pairs += 1;
        self.bytes += records::logical_size(&kv.key, &kv.value);
        let lease = kv.lease;
        let record =
            HistoryRecord { deleted: false, kv, sub, prev: None, garbage: 0 }.into_encoded();
        let key = record.kv.key;
        let attachment = (lease != 0).then(|| {
            (Space::LeaseKeys, records::lease_attachment_key(lease, &key), bytes::Bytes::new())
        });
        let live = record.live.map(|live| (Space::Latest, key, live));
        let event = (Space::History, record.history_key, record.event);
        live.into_iter().chain([event]).chain(attachment).collect()
    }

    /// Applies a later write or deletion on top of `existing`, discarding the previous pair.
    pub fn apply_write(
        &mut self,
        existing: &impl StoreRead,
        kv: KeyValue,
        sub: u32,
        is_deleted: bool,
    ) -> Result<StoreBatch, StoreError> {
        let mut batch = StoreBatch::default();
        if let Some(record) = existing.get(Space::Latest, &kv.key)? {
            let old = LiveRecord::decode(kv.key.clone(), record)?;
            self.pairs -= 1;
            self.bytes -= records::logical_size(&kv.key, &old.kv.value);
            batch.remove(Space::History, records::history_key(old.position()));
            if old.kv.lease != 0 && (is_deleted || old.kv.lease != kv.lease) {
                batch
                    .remove(Space::LeaseKeys, records::lease_attachment_key(old.kv.lease, &kv.key));
            }
        }
        if is_deleted {
            batch.remove(Space::Latest, kv.key)
        } else {
            self.pair(kv, sub).into_iter().for_each(|(to, k, v)| batch.put(to, k, v))
        }
        Ok(batch)
    }

    /// Returns the number of live pairs.
    pub fn pairs(&self) -> u64 {
        self.pairs
    }

    /// Returns the record of a lease granted for `ttl` seconds with `remaining_s` seconds remaining.
    pub fn lease(&self, id: i64, ttl: i64, remaining_s: i64) -> StagedPairs {
        let times = LeaseTimes { ttl, expiry: (remaining_s.max(0) as u64).saturating_mul(1_000) };
        vec![(Space::Leases, records::lease_key(id), times.encode())]
    }

    /// Returns the metadata records.
    pub fn finish(self, revision: i64, users: &AuthStore) -> StagedPairs {
        let metadata = Meta {
            revision,
            compacted: revision,
            swept: revision,
            written: self.bytes,
            ..Meta::default()
        };
        vec![
            (Space::Meta, meta::META.into(), metadata.encode()),
            (Space::Meta, meta::USERS.into(), users.encode()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Command, KeyRange, MemStore, Outcome, PutRequest, RangeRequest, StateLimits, StateMachine,
        Store,
    };

    #[test]
    fn incremental_import_matches_later_full_import() {
        let kv = |key: &'static str, mod_revision, lease| {
            let value = format!("{mod_revision:0width$}", width = mod_revision as usize).into();
            KeyValue { key: key.into(), value, mod_revision, lease, ..KeyValue::default() }
        };
        let run_import = |writes: &[(KeyValue, bool)]| {
            let mut import = StateImporter::default();
            let mut store = MemStore::default();
            for (kv, is_deleted) in writes {
                let batch = import.apply_write(&store.view(), kv.clone(), 0, *is_deleted);
                store.commit(batch.expect("the data is readable")).unwrap();
            }
            let view = store.view();
            let contents =
                Space::ALL.map(|space| view.scan(space, b"", None, false).collect::<Vec<_>>());
            (contents, import.pairs(), import.finish(9, &AuthStore::default()))
        };
        let last = [(kv("a", 6, 8), false), (kv("c", 7, 7), false)];
        let before = [(kv("a", 2, 7), false), (kv("b", 3, 7), false), (kv("c", 4, 7), false)];
        assert_eq!(
            run_import(&[&before[..], &[(kv("b", 5, 0), true)], &last].concat()),
            run_import(&last)
        );
    }

    #[test]
    fn imported_state_serves_reads_and_writes() {
        let mut import = StateImporter::default();
        let kv = KeyValue {
            key: "a".into(),
            value: "1".into(),
            create_revision: 3,
            mod_revision: 7,
            version: 4,
            lease: 9,
        };
        let mut store = MemStore::default();
        store.stage_begin().unwrap();
        for pairs in [import.pair(kv.clone(), 2), import.lease(9, 60, 5)] {
            store.stage_put(pairs).unwrap();
        }
        store.stage_put(import.finish(12, &AuthStore::default())).unwrap();
        store.stage_swap().unwrap();
        let mut state =
            StateMachine::open(store, StateLimits::default()).expect("the state machine opens");
        assert_eq!((state.revision(), state.next_lease_expiry()), (12, Some(5_000)));
        let key = KeyRange { key: "a".into(), ..KeyRange::default() };
        let get = |state: &StateMachine<MemStore>, revision| {
            let get = RangeRequest { range: key.clone(), revision, ..RangeRequest::default() };
            state.reader().published().range(&get).expect("the data is readable")
        };
        assert_eq!(get(&state, 12).unwrap().kvs, std::slice::from_ref(&kv));
        assert!(get(&state, 11).is_err(), "the past is compacted");
        let put = PutRequest { key: "a".into(), value: "2".into(), ..PutRequest::default() };
        let done = state.apply(1, 1, &Command::Put(put));
        assert!(matches!(done, Ok(Ok(Outcome::Put(_)))), "{done:?}");
        state.commit().unwrap();
        let now = get(&state, 0).unwrap().kvs;
        assert_eq!((now[0].create_revision, now[0].mod_revision, now[0].version), (3, 13, 5));
        assert_eq!(get(&state, 12).unwrap().kvs, [kv]);
    }
}
