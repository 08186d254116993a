//! The client's file cache, which tracks valid entries and the registrations to release.
//!
//! **Invariants**
//! - An entry exists only until the client begins to release its registration, and is served only
//!   while the session is safe. The servers then still hold the registration, so no writer has
//!   changed the object.
//! - A response is cached only if the object was not invalidated since the request.
//! - The cache stays within its [`CacheLimits`].

use super::{CacheKey, Child, Node, Registration};
use std::collections::BTreeMap;
use synod_base::is_planted;

/// The cached value of an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CachedValue {
    /// The node, or `None` if it does not exist.
    Node(Option<Node>),
    /// The children, in the order of their names.
    Children(Vec<Child>),
}

impl CachedValue {
    fn size(&self) -> usize {
        match self {
            CachedValue::Node(node) => node.as_ref().map_or(0, |n| n.contents.len()),
            CachedValue::Children(children) => {
                children.iter().map(|c| c.name.len() + size_of::<Child>()).sum()
            }
        }
    }
}

/// A cache's size limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CacheLimits {
    /// Maximum number of objects. Each costs the cluster one key.
    pub entries_max: usize,
    /// Maximum bytes of contents and names.
    pub bytes_max: usize,
}

impl Default for CacheLimits {
    fn default() -> CacheLimits {
        CacheLimits { entries_max: 4_096, bytes_max: 16 << 20 }
    }
}

/// A cache's counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CacheStats {
    /// Reads served from the cache.
    pub hits: u64,
    /// Hits on a node that does not exist.
    pub negative_hits: u64,
    /// Reads not served from the cache.
    pub misses: u64,
    /// Objects invalidated by a writer.
    pub invalidations: u64,
    /// Full flushes caused by an unsafe session.
    pub flushes: u64,
    /// Objects evicted to stay within the limits.
    pub evictions: u64,
}

struct Entry {
    registration_revision: i64,
    value: CachedValue,
    /// The logical time of the last read, for LRU eviction.
    last_used: u64,
}

/// The ID of an in-flight read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct FillId(u64);

/// A coherent LRU cache of nodes and directory listings.
#[derive(Default)]
pub struct FileCache {
    limits: CacheLimits,
    entries: BTreeMap<CacheKey, Entry>,
    bytes: usize,
    filling: BTreeMap<FillId, CacheKey>,
    clock: u64,
    stats: CacheStats,
}

impl FileCache {
    /// Creates an empty cache.
    pub fn new(limits: CacheLimits) -> FileCache {
        FileCache { limits, ..FileCache::default() }
    }

    /// Returns the counters.
    pub fn stats(&self) -> CacheStats {
        self.stats
    }

    /// Looks up an object. `safe` says whether the session is currently safe.
    pub fn get(&mut self, object: &CacheKey, safe: bool) -> Option<&CachedValue> {
        if !safe && !is_planted("file: a cache outlives its session") {
            self.flush();
        }
        self.clock += 1;
        let Some(entry) = self.entries.get_mut(object) else {
            self.stats.misses += 1;
            return None;
        };
        entry.last_used = self.clock;
        self.stats.hits += 1;
        self.stats.negative_hits += u64::from(entry.value == CachedValue::Node(None));
        Some(&entry.value)
    }

    /// Starts tracking a read. Call this before sending the request.
    pub fn begin_fill(&mut self, object: CacheKey) -> FillId {
        self.clock += 1;
        let fill = FillId(self.clock);
        self.filling.insert(fill, object);
        fill
    }

    /// Completes a read. `response` holds the registration's revision and the value, if a
    /// registration was made. Returns the registrations to release.
    pub fn finish_fill(
        &mut self,
        fill: FillId,
        object: CacheKey,
        response: Option<(i64, CachedValue)>,
        safe: bool,
    ) -> Vec<Registration> {
        let is_current = self.filling.remove(&fill).is_some();
        let Some((registered, value)) = response else { return Vec::new() };
        if !safe {
            self.flush();
        }
        let is_invalidated = !is_current && !is_planted("file: a stale response is cached");
        if is_invalidated || !safe {
            return vec![Registration { object, revision: registered }];
        }
        if self.entries.get(&object).is_some_and(|e| e.registration_revision > registered) {
            return Vec::new();
        }
        self.drop_entry(&object);
        self.bytes += value.size();
        self.entries.insert(
            object,
            Entry { registration_revision: registered, value, last_used: self.clock },
        );
        self.evict()
    }

    /// Invalidates an object for a waiting writer, and returns the registration to release.
    pub fn invalidate(&mut self, object: &CacheKey, registered: i64) -> Registration {
        self.stats.invalidations += 1;
        if !is_planted("file: a cache keeps a released entry") {
            self.drop_entry(object);
        }
        self.filling.retain(|_, o| o != object);
        Registration { object: object.clone(), revision: registered }
    }

    /// Drops an object that this client is about to change. Returns its registration, if any.
    pub fn forget(&mut self, object: &CacheKey) -> Option<Registration> {
        self.filling.retain(|_, o| o != object);
        let revision = self.drop_entry(object)?.registration_revision;
        Some(Registration { object: object.clone(), revision })
    }

    /// Drops all entries and in-flight reads, because the session is not safe.
    pub fn flush(&mut self) {
        if !self.entries.is_empty() || !self.filling.is_empty() {
            self.stats.flushes += 1;
        }
        self.entries.clear();
        self.filling.clear();
        self.bytes = 0;
    }

    fn drop_entry(&mut self, object: &CacheKey) -> Option<Entry> {
        let entry = self.entries.remove(object)?;
        self.bytes -= entry.value.size();
        Some(entry)
    }

    fn evict(&mut self) -> Vec<Registration> {
        let mut evicted = Vec::new();
        while self.entries.len() > self.limits.entries_max || self.bytes > self.limits.bytes_max {
            let oldest =
                self.entries.iter().min_by_key(|(_, e)| e.last_used).map(|(o, _)| o.clone());
            let Some(object) = oldest else { break };
            if let Some(entry) = self.drop_entry(&object) {
                self.stats.evictions += 1;
                evicted.push(Registration { object, revision: entry.registration_revision });
            }
        }
        evicted
    }
}
