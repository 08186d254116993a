//! An insert-only ordered map, optimized for many more writes than scans.
//!
//! **Why not a `BTreeMap`**: its lookup compares about two dozen separately allocated keys, and
//! those cache misses dominate the cost of a write. Here each node stores an integer *head* per
//! key: the eight bytes after the node's common prefix. The heads usually decide the search, so
//! only one full key is read. (Graefe and Larson, "B-tree indexes and CPU caches", ICDE 2001, call
//! this the poor man's normalized key.)
//!
//! **Invariants**
//! - A child holds the keys from its separator up to the next child's separator. The first
//!   separator of each level is empty.
//! - All keys that a row can ever contain share their first `prefix_len` bytes.
//! - Within a row, keys with different heads are ordered as their heads are.

use bytes::Bytes;
use std::cmp::Ordering;

/// Maximum pairs per row.
const ROW_CAPACITY: usize = 32;

/// An insert-only B+ tree with byte string keys.
pub(crate) struct PrefixBTree<V> {
    root: Node<V>,
    len: usize,
}

enum Node<V> {
    Leaf(Row<V>),
    Inner(Row<Box<Node<V>>>),
}

/// The sorted keys of one node, with their values or children.
struct Row<T> {
    prefix_len: usize,
    /// In key order, each key's head and its position in `pairs`.
    heads: [u64; ROW_CAPACITY],
    order: [u8; ROW_CAPACITY],
    /// In insertion order, so that inserting never moves a pair.
    pairs: Vec<(Bytes, T)>,
}

/// Returns the eight bytes after the first `prefix_len` as an integer, padded with zeros.
fn head(key: &[u8], prefix_len: usize) -> u64 {
    let rest = key.get(prefix_len..).unwrap_or_default();
    let eight = rest.first_chunk().copied().unwrap_or_else(|| {
        let mut eight = [0; 8];
        eight[..rest.len()].copy_from_slice(rest);
        eight
    });
    u64::from_be_bytes(eight)
}

/// Returns the length of the common prefix of two keys.
fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

impl<T> Row<T> {
    /// Creates a row from sorted pairs.
    fn new(pairs: Vec<(Bytes, T)>) -> Row<T> {
        let order = std::array::from_fn(|index| index as u8);
        let mut row = Row { prefix_len: 0, heads: [0; ROW_CAPACITY], order, pairs };
        row.set_prefix_len(0);
        row
    }

    fn len(&self) -> usize {
        self.pairs.len()
    }

    fn pair(&self, index: usize) -> &(Bytes, T) {
        &self.pairs[usize::from(self.order[index])]
    }

    fn item(&mut self, index: usize) -> &mut T {
        &mut self.pairs[usize::from(self.order[index])].1
    }

    fn pairs(&self) -> impl DoubleEndedIterator<Item = &(Bytes, T)> {
        self.order[..self.len()].iter().map(|index| &self.pairs[usize::from(*index)])
    }

    /// Sets the common prefix length and recomputes the heads.
    fn set_prefix_len(&mut self, prefix_len: usize) {
        self.prefix_len = prefix_len;
        for index in 0..self.len() {
            self.heads[index] = head(&self.pair(index).0, prefix_len);
        }
    }

    /// Returns the key's position, or its insertion point as the error.
    fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let head = head(key, self.prefix_len);
        let heads = &self.heads[..self.len()];
        let mut from = heads.partition_point(|other| *other < head);
        let mut to = from + heads[from..].iter().take_while(|other| **other == head).count();
        while from < to {
            let middle = usize::midpoint(from, to);
            match self.pair(middle).0[..].cmp(key) {
                Ordering::Less => from = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => to = middle,
            }
        }
        Err(from)
    }

    /// Returns the number of keys less than `key`.
    fn count_below(&self, key: &[u8]) -> usize {
        self.find(key).unwrap_or_else(|index| index)
    }

    /// Returns the position of the last key not greater than `key`, which must exist.
    fn child(&self, key: &[u8]) -> usize {
        self.find(key).unwrap_or_else(|behind| behind.saturating_sub(1))
    }

    fn insert(&mut self, index: usize, key: Bytes, item: T) {
        let len = self.len();
        self.heads.copy_within(index..len, index + 1);
        self.order.copy_within(index..len, index + 1);
        (self.heads[index], self.order[index]) = (head(&key, self.prefix_len), len as u8);
        self.pairs.push((key, item));
    }

    /// Splits off the pairs from position `index` on.
    fn split_off(&mut self, index: usize) -> Row<T> {
        let mut pairs: Vec<_> = std::mem::take(&mut self.pairs).into_iter().map(Some).collect();
        let mut sorted =
            self.order.into_iter().filter_map(|index| pairs.get_mut(usize::from(index))?.take());
        let build_row = |pairs: &mut dyn Iterator<Item = (Bytes, T)>| {
            let mut row = Vec::with_capacity(ROW_CAPACITY);
            row.extend(pairs);
            Row::new(row)
        };
        *self = build_row(&mut sorted.by_ref().take(index));
        build_row(&mut sorted)
    }
}

impl<V> Node<V> {
    fn is_full(&self) -> bool {
        match self {
            Node::Leaf(row) => row.len() == ROW_CAPACITY,
            Node::Inner(row) => row.len() == ROW_CAPACITY,
        }
    }

    fn set_prefix_len(&mut self, prefix_len: usize) {
        match self {
            Node::Leaf(row) => row.set_prefix_len(prefix_len),
            Node::Inner(row) => row.set_prefix_len(prefix_len),
        }
    }

    fn key(&self, index: usize) -> &Bytes {
        match self {
            Node::Leaf(row) => &row.pair(index).0,
            Node::Inner(row) => &row.pair(index).0,
        }
    }

    fn split_off(&mut self, index: usize) -> Node<V> {
        match self {
            Node::Leaf(row) => Node::Leaf(row.split_off(index)),
            Node::Inner(row) => Node::Inner(row.split_off(index)),
        }
    }
}

impl<V> Row<Box<Node<V>>> {
    /// Splits a full child to make room for `key`.
    fn split(&mut self, index: usize, key: &[u8]) {
        let next = (index + 1 < self.len()).then(|| self.pair(index + 1).0.clone());
        let (from, child) = &mut self.pairs[usize::from(self.order[index])];
        // For sequential inserts, split at the end so that nodes stay nearly full.
        let in_order = next.is_none() && child.key(ROW_CAPACITY - 1) < key;
        let mut upper = child.split_off(if in_order { ROW_CAPACITY - 1 } else { ROW_CAPACITY / 2 });
        let middle = upper.key(0).clone();
        child.set_prefix_len(common_prefix_len(from, &middle));
        upper.set_prefix_len(next.map_or(0, |next| common_prefix_len(&middle, &next)));
        self.insert(index + 1, middle, Box::new(upper));
    }
}

impl<V> Default for PrefixBTree<V> {
    fn default() -> PrefixBTree<V> {
        PrefixBTree { root: Node::Leaf(Row::new(Vec::new())), len: 0 }
    }
}

impl<V> PrefixBTree<V> {
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the leaf for `key` and the next leaf's lower bound.
    fn leaf(&self, key: &[u8]) -> (&Row<V>, Option<&Bytes>) {
        let mut node = &self.root;
        let mut next = None;
        loop {
            match node {
                Node::Leaf(row) => return (row, next),
                Node::Inner(row) => {
                    let index = row.child(key);
                    if index + 1 < row.len() {
                        next = Some(&row.pair(index + 1).0);
                    }
                    node = &row.pair(index).1;
                }
            }
        }
    }

    /// Returns the leaf with the last keys below `key` (the last leaf for `None`), and its lower
    /// bound.
    fn leaf_below(&self, key: Option<&[u8]>) -> (&Row<V>, &[u8]) {
        let mut node = &self.root;
        let mut from = &[][..];
        loop {
            match node {
                Node::Leaf(row) => return (row, from),
                Node::Inner(row) => {
                    let count_below = key.map_or(row.len(), |key| row.count_below(key));
                    let (first, child) = row.pair(count_below.saturating_sub(1));
                    (node, from) = (child, first);
                }
            }
        }
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &[u8]) -> Option<&V> {
        let (leaf, _) = self.leaf(key);
        leaf.find(key).ok().map(|index| &leaf.pair(index).1)
    }

    /// Inserts a key, or calls `change` on its existing value. Returns whether the key is new.
    pub fn put(&mut self, key: Bytes, value: V, change: impl FnOnce(&mut V, V)) -> bool {
        if self.root.is_full() {
            let old_root = std::mem::replace(&mut self.root, Node::Leaf(Row::new(Vec::new())));
            self.root = Node::Inner(Row::new(vec![(Bytes::new(), Box::new(old_root))]));
        }
        let mut node = &mut self.root;
        loop {
            match node {
                Node::Inner(row) => {
                    let mut index = row.child(&key);
                    if row.item(index).is_full() {
                        row.split(index, &key);
                        index = row.child(&key);
                    }
                    node = row.item(index);
                }
                Node::Leaf(leaf) => match leaf.find(&key) {
                    Ok(pos) => {
                        change(leaf.item(pos), value);
                        return false;
                    }
                    Err(pos) => {
                        leaf.insert(pos, key, value);
                        self.len += 1;
                        return true;
                    }
                },
            }
        }
    }

    /// Iterates in ascending order from `from`, excluding `from` itself if `exclusive` is set.
    pub fn ascend(&self, from: &[u8], exclusive: bool) -> impl Iterator<Item = &(Bytes, V)> {
        let first = self.leaf(from);
        let before = match first.0.find(from) {
            Ok(index) => index + usize::from(exclusive),
            Err(index) => index,
        };
        let leaves =
            std::iter::successors(Some(first), |(_, next)| next.map(|next| self.leaf(next)));
        leaves.flat_map(|(leaf, _)| leaf.pairs()).skip(before)
    }

    /// Iterates in descending order over the keys less than `below`, or over all keys for `None`.
    pub fn descend(&self, below: Option<&[u8]>) -> impl Iterator<Item = &(Bytes, V)> {
        let last = self.leaf_below(below);
        let skip_count = below.map_or(0, |key| last.0.len() - last.0.count_below(key));
        let leaves = std::iter::successors(Some(last), |(_, from)| {
            (!from.is_empty()).then(|| self.leaf_below(Some(from)))
        });
        leaves.flat_map(|(leaf, _)| leaf.pairs().rev()).skip(skip_count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use synod_base::Rng;

    /// Generates keys with shared and nested prefixes, and with zero bytes that resemble padding.
    fn key(rng: &mut Rng) -> Bytes {
        const BEGIN: [&[u8]; 6] = [
            b"",
            b"/",
            b"/registry/pods/",
            b"/registry/pods/default/",
            b"/registry/services/",
            b"a\0\0",
        ];
        let mut key = BEGIN[rng.below(6) as usize].to_vec();
        for _ in 0..rng.below(12) {
            key.push([0, 1, b'/', b'0', b'1', 255][rng.below(6) as usize]);
        }
        key.into()
    }

    #[test]
    fn sorted_map_behaves_like_btreemap() {
        let mut rng = Rng::new(1);
        for round in 0..12 {
            let mut sorted = PrefixBTree::default();
            let mut model = BTreeMap::new();
            for n in 0..rng.below(4_000) {
                let in_order = || Bytes::copy_from_slice(&n.to_be_bytes());
                let key = if round % 4 == 0 { in_order() } else { key(&mut rng) };
                let is_new = sorted.put(key.clone(), n, |old, new| *old = new);
                assert_eq!(is_new, model.insert(key, n).is_none());
            }
            assert_eq!(sorted.len(), model.len());
            let pair = |(key, n): &(Bytes, u64)| (key.clone(), *n);
            let to_owned = |(key, n): (&Bytes, &u64)| (key.clone(), *n);
            assert!(sorted.ascend(b"", false).map(pair).eq(model.iter().map(to_owned)));
            assert!(sorted.descend(None).map(pair).eq(model.iter().rev().map(to_owned)));
            for _ in 0..20 {
                let key = key(&mut rng);
                assert_eq!(sorted.get(&key), model.get(&key));
                let from = || model.range(key.clone()..).map(to_owned);
                assert!(sorted.ascend(&key, false).map(pair).eq(from()));
                let expected_after = from().filter(|(other, _)| *other != key);
                assert!(sorted.ascend(&key, true).map(pair).eq(expected_after));
                let expected_before = model.range(..key.clone()).rev().map(to_owned);
                assert!(sorted.descend(Some(&key)).map(pair).eq(expected_before));
            }
        }
    }
}
