//! A cache of the pairs and missing keys that recent writes have used. It saves the store lookups
//! for a hot key's previous pair, and for a znode's parent, ACL and session.
//!
//! **Invariants**
//! - An entry matches [`Space::Latest`](crate::Space::Latest) as seen through the write buffer. A
//!   slot that may be stale is cleared.
//! - The cache is direct-mapped, so it needs no eviction policy. Its memory is bounded by the slot
//!   count times the largest cached pair.

use crate::storage::records::LiveRecord;
use bytes::Bytes;
use synod_base::crc32c;

/// Maximum number of slots, a power of two. A collision between hot keys only costs store lookups.
const SLOTS_MAX: usize = 1 << 15;
/// Initial number of slots. It doubles whenever half are occupied.
const INITIAL_SLOTS: usize = 1 << 6;
/// Maximum bytes of a cached key and value, for at most 32 MiB in total.
const PAIR_BYTES_MAX: usize = 1 << 10;
const _: () =
    assert!(SLOTS_MAX.is_power_of_two() && SLOTS_MAX <= 1 << 16 && INITIAL_SLOTS.is_power_of_two());
const _: () = assert!(SLOTS_MAX * PAIR_BYTES_MAX <= 32 << 20);

enum CacheEntry {
    Live(LiveRecord),
    Missing(Bytes),
}

impl CacheEntry {
    fn key(&self) -> &Bytes {
        match self {
            CacheEntry::Live(live) => &live.kv.key,
            CacheEntry::Missing(key) => key,
        }
    }
}

#[derive(Default)]
pub(crate) struct HotKeyCache {
    /// Empty until the first insertion.
    slots: Vec<Option<CacheEntry>>,
    occupied: usize,
}

impl HotKeyCache {
    fn slot(&self, key: &[u8]) -> usize {
        // Similar keys have similar checksums, so use multiplicative hashing (Knuth, The Art of
        // Computer Programming, volume 3, section 6.4).
        let hash = crc32c(key).wrapping_mul(0x9e37_79b1) >> 16;
        hash as usize & self.slots.len().wrapping_sub(1)
    }

    /// Returns `None` on a cache miss, and `Some(None)` if the key is known not to exist.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<LiveRecord>> {
        match self.slots.get(self.slot(key))?.as_ref().filter(|entry| entry.key() == key)? {
            CacheEntry::Live(live) => Some(Some(live.clone())),
            CacheEntry::Missing(_) => Some(None),
        }
    }

    /// Caches a live pair.
    pub(crate) fn set(&mut self, live: LiveRecord) {
        self.insert(live.kv.key.len() + live.kv.value.len(), CacheEntry::Live(live));
    }

    /// Caches a pair that was read from the store. Its value is copied, because it would keep a whole
    /// block alive.
    pub(crate) fn set_copy(&mut self, live: &LiveRecord) {
        if live.kv.value.len() <= PAIR_BYTES_MAX {
            let mut copy = live.clone();
            copy.kv.value = Bytes::copy_from_slice(&live.kv.value);
            self.set(copy);
        }
    }

    /// Records that the key does not exist.
    pub(crate) fn set_missing(&mut self, key: &Bytes) {
        self.insert(key.len(), CacheEntry::Missing(key.clone()));
    }

    fn insert(&mut self, bytes: usize, entry: CacheEntry) {
        if self.occupied * 2 >= self.slots.len() && self.slots.len() < SLOTS_MAX {
            self.grow();
        }
        self.set_slot(self.slot(entry.key()), (bytes <= PAIR_BYTES_MAX).then_some(entry));
    }

    /// Invalidates a key's entry.
    pub(crate) fn invalidate(&mut self, key: &[u8]) {
        if !self.slots.is_empty() {
            self.set_slot(self.slot(key), None);
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = HotKeyCache::default();
    }

    fn set_slot(&mut self, slot: usize, entry: Option<CacheEntry>) {
        let now = entry.is_some();
        let before = self.slots[slot].is_some();
        self.occupied = self.occupied + usize::from(now) - usize::from(before);
        self.slots[slot] = entry;
    }

    /// Doubles the table. Entries in distinct slots cannot collide after the move.
    fn grow(&mut self) {
        let size = (self.slots.len() * 2).max(INITIAL_SLOTS);
        let old = std::mem::replace(&mut self.slots, (0..size).map(|_| None).collect());
        for entry in old.into_iter().flatten() {
            let slot = self.slot(entry.key());
            self.slots[slot] = Some(entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::KeyValue;

    fn live(key: &Bytes, value: Vec<u8>) -> LiveRecord {
        let kv = KeyValue { key: key.clone(), value: value.into(), ..KeyValue::default() };
        LiveRecord { kv, sub: 0 }
    }

    #[test]
    fn cache_never_returns_stale_or_colliding_pair() {
        let mut hot = HotKeyCache::default();
        let first_key = Bytes::from_static(b"0");
        hot.invalidate(&first_key);
        assert_eq!(hot.get(&first_key), None);
        hot.set(live(&first_key, vec![1]));
        let same_slot = (1u32..).map(|n| Bytes::from(n.to_string()));
        let other = same_slot.into_iter().find(|k| hot.slot(k) == hot.slot(&first_key)).unwrap();
        assert_eq!(hot.get(&first_key), Some(Some(live(&first_key, vec![1]))));
        assert_eq!(hot.get(&other), None);
        hot.set(live(&other, vec![2]));
        assert_eq!(hot.get(&first_key), None);
        assert_eq!(hot.get(&other), Some(Some(live(&other, vec![2]))));
        // An oversized pair is not cached, and evicts the old value.
        hot.set(live(&other, vec![3; PAIR_BYTES_MAX]));
        assert_eq!(hot.get(&other), None);
        hot.set_missing(&first_key);
        assert_eq!((hot.get(&first_key), hot.get(&other)), (Some(None), None));
        hot.set(live(&first_key, vec![4]));
        hot.invalidate(&first_key);
        assert_eq!(hot.get(&first_key), None);
    }

    #[test]
    fn cache_grows_on_demand_up_to_limit() {
        let key = |n: u32| Bytes::from(n.to_string());
        let mut hot = HotKeyCache::default();
        for n in 0..1_000 {
            hot.set(live(&key(n), vec![1]));
        }
        let cached_count =
            |hot: &HotKeyCache| (0..1_000).filter(|n| hot.get(&key(*n)).is_some()).count();
        assert!(cached_count(&hot) > 500 && hot.slots.len() <= 2_048);
        assert_eq!(hot.occupied, hot.slots.iter().flatten().count());
        for n in 0..200_000 {
            hot.set(live(&key(n), vec![1]));
        }
        assert_eq!(hot.slots.len(), SLOTS_MAX);
        for n in 0..200_000 {
            hot.invalidate(&key(n));
        }
        assert_eq!(hot.occupied, 0);
    }
}
