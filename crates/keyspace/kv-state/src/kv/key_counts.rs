//! An in-memory index that counts the live keys in any range without a full scan: a tree of buckets
//! with key counts.
//!
//! A background scan ([`KeyCountTask`]) builds it once, and each write then updates it. Until it is built,
//! keys are counted one by one, with the same results.
//!
//! **Invariants**
//! - A bucket spans from its first key to the next bucket's. The first bucket starts at the
//!   beginning of the keyspace (its first key is ignored), so any empty bucket can be dropped.
//! - An entry's count is the sum of its children's. All leaves are at the same depth.
//! - Cloning is O(1). A later change copies the path to its bucket.

use crate::storage::interface::{
    SKIPPED_TOMBSTONES_MAX, Space, StoreError, StoreRead, StoreView, TombstoneBudget,
};
use bytes::Bytes;
use std::sync::Arc;

/// Maximum entries per node.
const FANOUT: usize = 32;
/// A bucket with more keys is split. A range boundary costs a scan of half a bucket on average.
const BUCKET_KEYS_MAX: u64 = 256;
/// Maximum changes buffered during the initial scan. With more, the scan restarts.
const BUFFERED_CHANGES_MAX: usize = 1 << 20;

#[derive(Clone)]
struct Entry {
    first: Bytes,
    keys: u64,
    child: Option<Arc<Node>>,
}

type Node = Vec<Entry>;

#[derive(Clone, Default)]
pub(crate) struct KeyCountIndex {
    root: Arc<Node>,
}

/// The bucket that a key belongs to.
struct Bucket {
    /// The bounds. `to` is `None` for the last bucket.
    from: Bytes,
    to: Option<Bytes>,
    /// The number of keys in the bucket.
    keys: u64,
    /// The number of keys before the bucket.
    before: u64,
}

fn entry_index(node: &Node, key: &[u8]) -> usize {
    node.partition_point(|entry| &entry.first[..] <= key).saturating_sub(1)
}

/// Splits off the upper half of an overfull node.
fn split(node: &mut Node) -> Option<Entry> {
    (node.len() > FANOUT).then(|| entry_of(node.split_off(FANOUT / 2)))
}

fn entry_of(node: Node) -> Entry {
    let keys = node.iter().map(|entry| entry.keys).sum();
    Entry { first: node[0].first.clone(), keys, child: Some(Arc::new(node)) }
}

/// Increments or decrements the count of a key's bucket, and returns the new count.
fn update_count(node: &mut Node, key: &[u8], created: bool) -> u64 {
    let index = entry_index(node, key);
    let entry = &mut node[index];
    entry.keys = if created { entry.keys + 1 } else { entry.keys.saturating_sub(1) };
    let keys = match &mut entry.child {
        Some(below) => update_count(Arc::make_mut(below), key, created),
        None => entry.keys,
    };
    if entry.keys == 0 {
        node.remove(index);
    }
    keys
}

/// Splits a bucket at `first`, leaving `lower` keys in the lower half.
fn split_bucket(node: &mut Node, first: &Bytes, lower: u64) -> Option<Entry> {
    let index = entry_index(node, first);
    let entry = &mut node[index];
    let upper = match &mut entry.child {
        Some(below) => {
            let upper = split_bucket(Arc::make_mut(below), first, lower)?;
            entry.keys -= upper.keys;
            upper
        }
        None => {
            let keys = entry.keys - lower;
            entry.keys = lower;
            Entry { first: first.clone(), keys, child: None }
        }
    };
    node.insert(index + 1, upper);
    split(node)
}

impl KeyCountIndex {
    /// Returns the total number of keys.
    pub(crate) fn len(&self) -> u64 {
        self.root.iter().map(|entry| entry.keys).sum()
    }

    /// Records a key's creation or deletion, and returns whether its bucket must be split.
    fn update_count(&mut self, key: &[u8], created: bool) -> bool {
        let root = Arc::make_mut(&mut self.root);
        if root.is_empty() {
            let first = Bytes::copy_from_slice(key);
            root.extend(created.then_some(Entry { first, keys: 1, child: None }));
            return false;
        }
        let keys = update_count(root, key, created);
        while let [Entry { child: Some(below), .. }] = &self.root[..] {
            self.root = Arc::clone(below);
        }
        created && keys > BUCKET_KEYS_MAX
    }

    fn bucket(&self, key: &[u8]) -> Bucket {
        let mut found = Bucket { from: Bytes::new(), to: None, keys: 0, before: 0 };
        let mut next = Some(&self.root);
        while let Some(node) = next {
            let index = entry_index(node, key);
            found.before +=
                node[..index.min(node.len())].iter().map(|entry| entry.keys).sum::<u64>();
            if let Some(entry) = node.get(index + 1) {
                found.to = Some(entry.first.clone());
            }
            let Some(entry) = node.get(index) else { break };
            if index > 0 {
                found.from = entry.first.clone();
            }
            found.keys = entry.keys;
            next = entry.child.as_ref();
        }
        found
    }

    /// Splits the bucket that contains `first`, leaving `lower` keys in the lower half.
    fn split_bucket(&mut self, first: &Bytes, lower: u64) {
        let root = Arc::make_mut(&mut self.root);
        if let Some(upper) = split_bucket(root, first, lower) {
            let lower = entry_of(std::mem::take(root));
            *root = vec![lower, upper];
        }
    }

    /// Counts the keys below `key`.
    fn rank(&self, view: &impl StoreRead, key: &[u8]) -> Result<u64, StoreError> {
        let bucket = self.bucket(key);
        Ok(bucket.before + view.count(Space::Latest, &bucket.from, Some(key))?)
    }

    /// Counts the keys in a range. `view` must be the keyspace that this index tracks.
    pub(crate) fn count_range(
        &self,
        view: &impl StoreRead,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Result<u64, StoreError> {
        let end_rank = match to {
            Some(to) => self.rank(view, to)?,
            None => self.len(),
        };
        Ok(end_rank - self.rank(view, from)?)
    }
}

/// The build status of the key count index.
pub(crate) enum KeyCountStatus {
    NotStarted,
    /// The [`KeyCountTask`] of this generation is running, and these keys were created or deleted since it
    /// started.
    Counting(u64, Vec<(Bytes, bool)>),
    /// The scan hit a read error.
    Failed,
    /// Up to date. The buckets of these keys still need splitting.
    Ready(KeyCountIndex, Vec<Bytes>),
}

impl KeyCountStatus {
    /// Returns the index if it is ready.
    pub(crate) fn index(&self) -> Option<&KeyCountIndex> {
        if let KeyCountStatus::Ready(index, _) = self { Some(index) } else { None }
    }

    /// Records a key's creation or deletion.
    pub(crate) fn record(&mut self, key: &Bytes, created: bool) {
        match self {
            KeyCountStatus::NotStarted | KeyCountStatus::Failed => {}
            KeyCountStatus::Counting(_, missed) if missed.len() >= BUFFERED_CHANGES_MAX => {
                *self = KeyCountStatus::NotStarted
            }
            KeyCountStatus::Counting(_, missed) => {
                missed.push((Bytes::copy_from_slice(key), created))
            }
            KeyCountStatus::Ready(index, full) => {
                if index.update_count(key, created) {
                    full.push(Bytes::copy_from_slice(key));
                }
            }
        }
    }
}

/// Splits overfull buckets according to the current keyspace.
pub(crate) fn split_full_buckets(
    status: &mut KeyCountStatus,
    view: &impl StoreRead,
) -> Result<(), StoreError> {
    let KeyCountStatus::Ready(index, full) = status else { return Ok(()) };
    let tombstones = TombstoneBudget::new(SKIPPED_TOMBSTONES_MAX);
    for key in std::mem::take(full) {
        let bucket = index.bucket(&key);
        if bucket.keys <= BUCKET_KEYS_MAX {
            continue;
        }
        let lower = bucket.keys / 2;
        let to = bucket.to.as_deref();
        let mut keys = view.pairs(Space::Latest, &bucket.from, to, false, Some(&tombstones));
        if let Some(middle) = keys.nth(lower as usize) {
            index.split_bucket(&Bytes::copy_from_slice(&middle?.0), lower);
        }
    }
    if !tombstones.has_remaining() {
        // There are too many tombstones to scan here. A background rebuild blocks no one.
        *status = KeyCountStatus::NotStarted;
    }
    Ok(())
}

/// A task that scans all keys to build the key count index. It can be slow.
pub struct KeyCountTask {
    generation: u64,
    scan: Box<dyn FnOnce() -> Result<KeyCountIndex, StoreError> + Send>,
}

/// The result of a [`KeyCountTask`].
pub struct KeyCountResult {
    pub(crate) generation: u64,
    pub(crate) index: Result<KeyCountIndex, StoreError>,
}

impl KeyCountTask {
    pub(crate) fn new(view: impl StoreView, generation: u64) -> KeyCountTask {
        let scan = Box::new(move || {
            let mut buckets = Node::new();
            for (keys, item) in (0..).zip(view.scan(Space::Latest, &[], None, false)) {
                let (key, _) = item?;
                if keys % (BUCKET_KEYS_MAX / 2) == 0 {
                    let first = Bytes::copy_from_slice(&key);
                    buckets.push(Entry { first, keys: 0, child: None });
                }
                if let Some(bucket) = buckets.last_mut() {
                    bucket.keys += 1;
                }
            }
            while buckets.len() > FANOUT {
                buckets =
                    buckets.chunks(FANOUT / 2).map(|group| entry_of(group.to_vec())).collect();
            }
            Ok(KeyCountIndex { root: Arc::new(buckets) })
        });
        KeyCountTask { generation, scan }
    }

    /// Runs the scan.
    pub fn run(self) -> KeyCountResult {
        KeyCountResult { generation: self.generation, index: (self.scan)() }
    }
}

impl std::fmt::Debug for KeyCountTask {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Count")
    }
}

impl std::fmt::Debug for KeyCountResult {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Counted")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::interface::{Store, StoreBatch};
    use crate::storage::memory::MemStore;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn key(n: u16) -> Bytes {
        Bytes::from(format!("{n:05}"))
    }

    /// Applies the changes and checks the counts against the actual keys.
    fn check_counts(initial: &[u16], changes: &[u16]) {
        let mut keys = BTreeSet::new();
        let mut store = MemStore::new();
        let mut batch = StoreBatch::default();
        for n in initial.iter().copied().collect::<BTreeSet<_>>() {
            keys.insert(key(n));
            batch.put(Space::Latest, key(n), Bytes::new());
        }
        store.commit(batch).unwrap();
        let mut status =
            KeyCountStatus::Ready(KeyCountTask::new(store.view(), 1).run().index.unwrap(), vec![]);
        for (i, n) in changes.iter().enumerate() {
            let key = key(*n);
            let mut batch = StoreBatch::default();
            let created = keys.insert(key.clone());
            if created {
                batch.put(Space::Latest, key.clone(), Bytes::new())
            } else {
                keys.remove(&key);
                batch.remove(Space::Latest, key.clone());
            }
            store.commit(batch).unwrap();
            status.record(&key, created);
            split_full_buckets(&mut status, &store.view()).unwrap();
            let Some(index) = status.index() else { panic!("it is known") };
            assert_eq!(index.len(), keys.len() as u64);
            let from = super::tests::key(changes[i / 2]);
            let to = &key;
            if from < *to {
                let found = index.count_range(&store.view(), &from, Some(to)).unwrap();
                assert_eq!(found, keys.range(from.clone()..to.clone()).count() as u64);
            }
            let tail_count = index.count_range(&store.view(), &key, None).unwrap();
            assert_eq!(tail_count, keys.range(key..).count() as u64);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn numbers_follow_the_keys(
            begun in prop::collection::vec(0u16..2_000, 0..1_500),
            changes in prop::collection::vec(0u16..2_000, 1..1_200),
        ) {
            check_counts(&begun, &changes);
        }
    }

    #[test]
    fn deleting_all_sequential_keys_leaves_no_buckets() {
        let numbers: Vec<u16> = (0..20_000).chain(0..20_000).collect();
        let mut status = KeyCountStatus::Ready(KeyCountIndex::default(), Vec::new());
        let mut store = MemStore::new();
        for (i, n) in numbers.iter().enumerate() {
            let mut batch = StoreBatch::default();
            if i < 20_000 {
                batch.put(Space::Latest, key(*n), Bytes::new())
            } else {
                batch.remove(Space::Latest, key(*n))
            }
            store.commit(batch).unwrap();
            status.record(&key(*n), i < 20_000);
            split_full_buckets(&mut status, &store.view()).unwrap();
        }
        let Some(index) = status.index() else { panic!("it is known") };
        assert!(index.root.is_empty());
    }
}
