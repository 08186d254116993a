//! An in-memory store for the simulator and tests. It tracks what would survive a crash, and
//! [`MemStore::lose_unsynced`] reverts to that.
//!
//! **Invariants**: `durable` is the content after some commit and never moves backwards, even if
//! syncs finish out of order.

use crate::storage::interface::{
    PairIter, Space, Store, StoreBatch, StoreError, StoreRead, StoreSize, Syncer, TombstoneBudget,
};
use crate::storage::persistent_map::PersistentMap;
use bytes::Bytes;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

type Maps = [PersistentMap; Space::ALL.len()];

/// Simulated bit rot in a [`MemStore`]: a fraction of the keys, selected by a salted hash, is
/// unreadable.
#[derive(Clone, Default)]
pub struct BitRot(Arc<[AtomicU64; 2]>);

impl BitRot {
    /// Makes one key in `odds` unreadable, or none if `odds` is 0.
    pub fn set(&self, odds: u64, salt: u64) {
        self.0[1].store(salt, Ordering::Relaxed);
        self.0[0].store(odds, Ordering::Relaxed);
    }

    /// Returns whether rot is enabled.
    pub fn is_set(&self) -> bool {
        self.0[0].load(Ordering::Relaxed) > 0
    }

    fn check(&self, space: Space, key: &[u8]) -> Result<(), StoreError> {
        let odds = self.0[0].load(Ordering::Relaxed);
        if odds == 0 {
            return Ok(());
        }
        let salt = self.0[1].load(Ordering::Relaxed) ^ space as u64;
        let sum = synod_base::crc32c_concat(&[&salt.to_le_bytes(), key]);
        match u64::from(sum) % odds {
            0 => Err(StoreError::corrupt(format!("checksum of a pair in {space:?}"))),
            _ => Ok(()),
        }
    }
}

/// An in-memory [`Store`] that can simulate crashes.
#[derive(Default)]
pub struct MemStore {
    maps: Maps,
    commits: u64,
    durable: Arc<Mutex<(u64, Maps)>>,
    staged: Option<Maps>,
    behind: bool,
    rot: BitRot,
}

/// A pinned state of a [`MemStore`].
#[derive(Clone)]
pub struct MemView(Arc<Maps>, BitRot);

impl MemStore {
    /// Creates an empty store.
    pub fn new() -> MemStore {
        MemStore::default()
    }

    /// Sets whether the store reports a maintenance backlog.
    pub fn set_behind(&mut self, behind: bool) {
        self.behind = behind;
    }

    /// Returns the handle that controls bit rot.
    pub fn rot(&self) -> BitRot {
        self.rot.clone()
    }

    /// Returns an independent store with the content that would survive a crash.
    pub fn durable_copy(&self) -> MemStore {
        let (commits, maps) = self.durable.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let durable = Arc::new(Mutex::new((commits, maps.clone())));
        MemStore { maps, commits, durable, ..MemStore::default() }
    }

    /// Simulates a crash by reverting to the last completed sync.
    pub fn lose_unsynced(&mut self) {
        let durable = self.durable.lock().unwrap_or_else(PoisonError::into_inner);
        self.maps = durable.1.clone();
        self.commits = durable.0;
        drop(durable);
        self.staged = None;
    }
}

impl StoreRead for MemView {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let found = self.0[space as usize].get(key).cloned();
        found.map(|value| self.1.check(space, key).map(|()| value)).transpose()
    }

    fn pairs<'a>(
        &'a self,
        space: Space,
        from: &[u8],
        to: Option<&[u8]>,
        reverse: bool,
        _: Option<&'a TombstoneBudget>,
    ) -> PairIter<'a> {
        let range = self.0[space as usize].range(from, to, reverse);
        Box::new(range.map(move |(k, v)| {
            self.1.check(space, k)?;
            Ok((k.clone(), v.clone()))
        }))
    }

    fn count(&self, space: Space, from: &[u8], to: Option<&[u8]>) -> Result<u64, StoreError> {
        Ok(self.0[space as usize].range(from, to, false).count() as u64)
    }
}

impl Store for MemStore {
    type StoreView = MemView;

    fn view(&self) -> MemView {
        MemView(Arc::new(self.maps.clone()), self.rot.clone())
    }

    fn commit(&mut self, batch: StoreBatch) -> Result<(), StoreError> {
        for (space, key, value) in batch.ops {
            let map = &mut self.maps[space as usize];
            match value {
                Some(value) => map.insert(key, value),
                None => map.remove(&key),
            }
        }
        self.commits += 1;
        Ok(())
    }

    fn syncer(&self) -> Syncer {
        let commits = self.commits;
        let maps = self.maps.clone();
        let durable = Arc::clone(&self.durable);
        Box::new(move || {
            let mut durable = durable.lock().unwrap_or_else(PoisonError::into_inner);
            if durable.0 < commits {
                *durable = (commits, maps);
            }
            Ok(())
        })
    }

    fn size(&self) -> StoreSize {
        StoreSize::default()
    }

    fn is_behind(&self) -> bool {
        self.behind
    }

    fn stage_begin(&mut self) -> Result<(), StoreError> {
        self.staged = Some(Maps::default());
        Ok(())
    }

    fn stage_put(&mut self, pairs: Vec<(Space, Bytes, Bytes)>) -> Result<(), StoreError> {
        let staged = self.staged.as_mut().ok_or_else(no_staging)?;
        for (space, key, value) in pairs {
            staged[space as usize].insert(key, value);
        }
        Ok(())
    }

    fn stage_swap(&mut self) -> Result<(), StoreError> {
        self.maps = self.staged.take().ok_or_else(no_staging)?;
        self.commits += 1;
        self.sync()
    }

    fn stage_abort(&mut self) -> Result<(), StoreError> {
        self.staged = None;
        Ok(())
    }
}

fn no_staging() -> StoreError {
    StoreError::io("a snapshot is being installed, but no staging area was created")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conformance::{StoreFixture, run};

    struct Memory;

    impl StoreFixture for Memory {
        type Store = MemStore;

        fn create(&mut self) -> MemStore {
            MemStore::new()
        }

        fn crash(&mut self, mut store: MemStore) -> MemStore {
            store.lose_unsynced();
            store
        }
    }

    #[test]
    fn memory_store_passes_conformance_suite() {
        run(&mut Memory);
    }
}
