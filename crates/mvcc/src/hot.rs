//! A cache of recently written pairs and of missing keys. It saves a store lookup for the previous
//! pair when a hot key is written.
//!
//! **Invariants**
//! - An entry matches [`Space::Latest`](crate::Space::Latest) as seen through the write buffer. A
//!   slot that may be stale is cleared.
//! - The cache is direct-mapped, so it needs no eviction policy. Its memory is bounded by the slot
//!   count times the largest cached pair.

use crate::records::Live;
use bytes::Bytes;
use synod_base::crc32c;

/// Maximum number of slots, a power of two. A collision between hot keys only costs store lookups.
const SLOTS: usize = 1 << 15;
/// Initial number of slots. It doubles whenever half are occupied.
const SLOTS_AT_FIRST: usize = 1 << 6;
/// Maximum bytes of a cached key and value, for at most 32 MiB in total.
const PAIR_BYTES_MAX: usize = 1 << 10;
const _: () =
    assert!(SLOTS.is_power_of_two() && SLOTS <= 1 << 16 && SLOTS_AT_FIRST.is_power_of_two());
const _: () = assert!(SLOTS * PAIR_BYTES_MAX <= 32 << 20);

/// A cache entry.
enum Known {
    Live(Live),
    Missing(Bytes),
}

impl Known {
    fn key(&self) -> &Bytes {
        match self {
            Known::Live(live) => &live.kv.key,
            Known::Missing(key) => key,
        }
    }
}

#[derive(Default)]
pub(crate) struct Hot {
    /// Empty until the first insertion.
    slots: Vec<Option<Known>>,
    taken: usize,
}

impl Hot {
    fn slot(&self, key: &[u8]) -> usize {
        // Similar keys have similar checksums, so use multiplicative hashing (Knuth, The Art of
        // Computer Programming, volume 3, section 6.4).
        let mixed = crc32c(key).wrapping_mul(0x9e37_79b1) >> 16;
        mixed as usize & self.slots.len().wrapping_sub(1)
    }

    /// Returns `None` on a cache miss, and `Some(None)` if the key is known not to exist.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<Live>> {
        match self.slots.get(self.slot(key))?.as_ref().filter(|known| known.key() == key)? {
            Known::Live(live) => Some(Some(live.clone())),
            Known::Missing(_) => Some(None),
        }
    }

    /// Caches a live pair.
    pub(crate) fn set(&mut self, live: Live) {
        self.know(live.kv.key.len() + live.kv.value.len(), Known::Live(live));
    }

    /// Records that the key does not exist.
    pub(crate) fn miss(&mut self, key: Bytes) {
        self.know(key.len(), Known::Missing(key));
    }

    fn know(&mut self, bytes: usize, known: Known) {
        if self.taken * 2 >= self.slots.len() && self.slots.len() < SLOTS {
            self.grow();
        }
        self.fill(self.slot(known.key()), (bytes <= PAIR_BYTES_MAX).then_some(known));
    }

    /// Invalidates a key's entry.
    pub(crate) fn forget(&mut self, key: &[u8]) {
        if !self.slots.is_empty() {
            self.fill(self.slot(key), None);
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Hot::default();
    }

    fn fill(&mut self, slot: usize, known: Option<Known>) {
        let (now, before) = (known.is_some(), self.slots[slot].is_some());
        self.taken = self.taken + usize::from(now) - usize::from(before);
        self.slots[slot] = known;
    }

    /// Doubles the table. Entries in distinct slots cannot collide after the move.
    fn grow(&mut self) {
        let size = (self.slots.len() * 2).max(SLOTS_AT_FIRST);
        let old = std::mem::replace(&mut self.slots, (0..size).map(|_| None).collect());
        for known in old.into_iter().flatten() {
            let slot = self.slot(known.key());
            self.slots[slot] = Some(known);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::KeyValue;

    fn live(key: &Bytes, value: Vec<u8>) -> Live {
        let kv = KeyValue { key: key.clone(), value: value.into(), ..KeyValue::default() };
        Live { kv, sub: 0 }
    }

    #[test]
    fn a_slot_holds_the_last_pair_that_fits_and_never_another_key() {
        let mut hot = Hot::default();
        let one = Bytes::from_static(b"0");
        hot.forget(&one);
        assert_eq!(hot.get(&one), None);
        hot.set(live(&one, vec![1]));
        let same_slot = (1u32..).map(|n| Bytes::from(n.to_string()));
        let other = same_slot.into_iter().find(|k| hot.slot(k) == hot.slot(&one)).unwrap();
        assert_eq!(hot.get(&one), Some(Some(live(&one, vec![1]))));
        assert_eq!(hot.get(&other), None);
        hot.set(live(&other, vec![2]));
        assert_eq!(hot.get(&one), None);
        assert_eq!(hot.get(&other), Some(Some(live(&other, vec![2]))));
        // Too large: not the new pair, but not the old one either.
        hot.set(live(&other, vec![3; PAIR_BYTES_MAX]));
        assert_eq!(hot.get(&other), None);
        hot.miss(one.clone());
        assert_eq!((hot.get(&one), hot.get(&other)), (Some(None), None));
        hot.set(live(&one, vec![4]));
        hot.forget(&one);
        assert_eq!(hot.get(&one), None);
    }

    #[test]
    fn it_grows_with_what_it_holds_and_not_beyond_its_bound() {
        let key = |n: u32| Bytes::from(n.to_string());
        let mut hot = Hot::default();
        for n in 0..1_000 {
            hot.set(live(&key(n), vec![1]));
        }
        let held = |hot: &Hot| (0..1_000).filter(|n| hot.get(&key(*n)).is_some()).count();
        assert!(held(&hot) > 500 && hot.slots.len() <= 2_048);
        assert_eq!(hot.taken, hot.slots.iter().flatten().count());
        for n in 0..200_000 {
            hot.set(live(&key(n), vec![1]));
        }
        assert_eq!(hot.slots.len(), SLOTS);
        for n in 0..200_000 {
            hot.forget(&key(n));
        }
        assert_eq!(hot.taken, 0);
    }
}
