//! A cache of child lists, kept current by events.
//!
//! **Why**: every waiter for a lock lists the lock's children, and until compaction the store must
//! scan past all deleted ones.
//!
//! **Invariants**
//! - A list is returned only for its exact `pzxid`, which changes with every change of the
//!   children.
//! - The cache is a pure function of its inputs.

use bytes::Bytes;
use hashbrown::HashMap;
use std::collections::BTreeSet;
use synod_kv_state::{Event, znode_of_key};

/// Approximate memory limit. Exceeding it clears the cache.
const BYTES_MAX: usize = 16 << 20;
/// Maximum names in a cached list, since events wait while a list is copied.
const NAMES_MAX: usize = 10_000;
/// Approximate memory overhead per name or path.
const OVERHEAD: usize = 64;

struct CachedChildren {
    pzxid: i64,
    /// Revision at which the list was read. It already reflects earlier events.
    read_at: i64,
    names: BTreeSet<Bytes>,
}

/// Cached child lists by path.
#[derive(Default)]
pub struct ChildCache {
    by_path: HashMap<Bytes, CachedChildren>,
    bytes: usize,
}

fn entry_size(name: &[u8]) -> usize {
    name.len() + OVERHEAD
}

impl ChildCache {
    /// Returns a node's children as of `pzxid`, if cached.
    pub fn get(&self, path: &[u8], pzxid: i64) -> Option<&BTreeSet<Bytes>> {
        self.by_path.get(path).filter(|list| list.pzxid == pzxid).map(|list| &list.names)
    }

    /// Caches a list read at `read_at`. The caller must apply all later events.
    pub fn insert(&mut self, path: &[u8], pzxid: i64, read_at: i64, names: &[Bytes]) {
        self.evict(path);
        if names.len() > NAMES_MAX {
            return;
        }
        // Copy, because the names are slices of requests and store blocks.
        let names: BTreeSet<Bytes> =
            names.iter().map(|name| Bytes::copy_from_slice(name)).collect();
        self.bytes += entry_size(path) + names.iter().map(|name| entry_size(name)).sum::<usize>();
        self.by_path.insert(Bytes::copy_from_slice(path), CachedChildren { pzxid, read_at, names });
        self.enforce_limit();
    }

    /// Applies an event to the affected list, restricted to the path `only` if given.
    pub fn apply(&mut self, revision: i64, event: &Event, only: Option<&[u8]>) {
        let Some((parent, name)) = znode_of_key(&event.kv.key) else { return };
        let Some(list) = self.by_path.get_mut(parent) else { return };
        // The root is not its own child.
        if name.is_empty() || revision <= list.read_at || only.is_some_and(|only| only != parent) {
            return;
        }
        if event.deleted {
            self.bytes -= if list.names.remove(name) { entry_size(name) } else { 0 };
        } else if event.kv.version == 1 {
            self.bytes +=
                if list.names.insert(Bytes::copy_from_slice(name)) { entry_size(name) } else { 0 };
        } else {
            return;
        }
        list.pzxid = revision;
        if list.names.len() > NAMES_MAX {
            self.evict(parent);
        }
        self.enforce_limit();
    }

    fn evict(&mut self, path: &[u8]) {
        if let Some(list) = self.by_path.remove(path) {
            self.bytes -=
                entry_size(path) + list.names.iter().map(|name| entry_size(name)).sum::<usize>();
        }
    }

    fn enforce_limit(&mut self) {
        if self.bytes > BYTES_MAX {
            *self = ChildCache::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_state::{KeyValue, znode_key};

    fn event(path: &str, version: i64) -> Event {
        let kv = KeyValue { key: znode_key(path.as_bytes()), version, ..KeyValue::default() };
        Event { deleted: version == 0, kv, prev: None }
    }

    fn names(lists: &ChildCache, pzxid: i64) -> Option<Vec<Bytes>> {
        lists.get(b"/q", pzxid).map(|names| names.iter().cloned().collect())
    }

    #[test]
    fn cached_child_list_tracks_changes_by_revision() {
        let mut lists = ChildCache::default();
        lists.insert(b"/q", 5, 7, &["a".into(), "b".into()]);
        // Events before the read, data changes, grandchildren and other parents' children have no
        // effect.
        for (revision, path, version) in [(4, "/q/gone", 1), (8, "/q/a", 2), (9, "/q/a/x", 1)] {
            lists.apply(revision, &event(path, version), None);
        }
        lists.apply(10, &event("/q/c", 1), Some(b"/other"));
        assert_eq!(names(&lists, 5), Some(vec!["a".into(), "b".into()]));
        lists.apply(10, &event("/q/c", 1), None);
        lists.apply(11, &event("/q/a", 0), None);
        assert_eq!((names(&lists, 5), names(&lists, 10)), (None, None));
        assert_eq!(names(&lists, 11), Some(vec!["b".into(), "c".into()]));
        lists.evict(b"/q");
        assert_eq!(lists.bytes, 0);
    }

    #[test]
    fn child_list_cache_is_bounded() {
        let mut lists = ChildCache::default();
        lists.insert(b"/q", 1, 1, &[]);
        for n in 0..=NAMES_MAX as i64 {
            assert!(lists.get(b"/q", 1 + n).is_some());
            lists.apply(2 + n, &event(&format!("/q/{n}"), 1), None);
        }
        assert_eq!((lists.by_path.len(), lists.bytes), (0, 0));
        let long_names = [Bytes::from(vec![b'x'; 10_000])];
        for n in 0..2_000 {
            lists.insert(format!("/{n}").as_bytes(), 1, 1, &long_names);
            assert!(lists.bytes <= BYTES_MAX);
        }
    }
}
