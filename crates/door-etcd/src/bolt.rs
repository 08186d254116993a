//! A page-by-page writer for B+trees of bbolt, etcd's database.
//!
//! A page refers to its children by page ID, and IDs depend on the sizes of all earlier pages.
//! Writing a file sequentially therefore takes two passes over the pairs.

/// Page size in bytes. Larger nodes use overflow pages.
pub const PAGE: usize = 4 << 10;
/// Page header size: ID, flags, entry count and overflow page count.
const HEAD: usize = 16;
const ENTRY: usize = 16;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const WHOLE: u16 = 4;
const FREE: u16 = 16;
const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// bbolt panics when it rebalances a page whose parent has fewer children.
const CHILDREN_MIN: usize = 2;
/// Flag for an entry whose value refers to a bucket.
const BUCKET: u32 = 1;

fn set(page: &mut [u8], at: usize, bytes: &[u8]) {
    page[at..at + bytes.len()].copy_from_slice(bytes);
}

/// Pads a page to a page boundary and writes its header.
fn finish(mut page: Vec<u8>, id: u64, kind: u16, count: usize) -> Vec<u8> {
    page.resize(page.len().next_multiple_of(PAGE), 0);
    let more = page.len() / PAGE - 1;
    set(&mut page, 0, &id.to_le_bytes());
    set(&mut page, 8, &kind.to_le_bytes());
    set(&mut page, 10, &(count as u16).to_le_bytes());
    set(&mut page, 12, &(more as u32).to_le_bytes());
    page
}

/// Returns the two meta pages and an empty freelist page. `root` is the root bucket's page, and
/// `pages` the total page count.
pub fn begin(root: u64, pages: u64) -> Vec<u8> {
    let whole = |id: u64| {
        let mut about = Vec::with_capacity(64);
        about.extend([MAGIC, VERSION, PAGE as u32, 0].iter().flat_map(|n| n.to_le_bytes()));
        about.extend([root, 0, 2, pages, id].iter().flat_map(|n| n.to_le_bytes()));
        // FNV-1a.
        let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        let hash = about.iter().fold(0xcbf2_9ce4_8422_2325, step);
        about.extend(hash.to_le_bytes());
        finish([vec![0; HEAD], about].concat(), id, WHOLE, 0)
    };
    [whole(0), whole(1), finish(vec![0; HEAD], 2, FREE, 0)].concat()
}

/// Splits a level of at least [`CHILDREN_MIN`] pages into the children of each branch above it. A
/// branch overflows its page where it would otherwise have too few.
fn branches(mut level: &[(Vec<u8>, u64)]) -> Vec<&[(Vec<u8>, u64)]> {
    let mut groups = Vec::new();
    while !level.is_empty() {
        let sizes = level.iter().scan(HEAD, |bytes, (key, _)| {
            *bytes += ENTRY + key.len();
            Some(*bytes)
        });
        let fitting = sizes.take_while(|bytes| *bytes <= PAGE).count();
        let count = match fitting.max(CHILDREN_MIN) {
            _ if fitting == level.len() || level.len() < 2 * CHILDREN_MIN => level.len(),
            count => count.min(level.len() - CHILDREN_MIN),
        };
        let (group, rest) = level.split_at(count);
        groups.push(group);
        level = rest;
    }
    groups
}

/// A B+tree under construction.
pub struct Tree {
    /// Next page ID.
    next: u64,
    flags: u32,
    pairs: Vec<(Vec<u8>, Vec<u8>)>,
    bytes: usize,
    /// First key and page ID of each leaf.
    leaves: Vec<(Vec<u8>, u64)>,
}

impl Tree {
    /// Creates a tree of key-value pairs that starts at page `first`.
    pub fn new(first: u64) -> Tree {
        Tree { next: first, flags: 0, pairs: Vec::new(), bytes: HEAD, leaves: Vec::new() }
    }

    /// Creates a tree whose entries are named buckets.
    pub fn of_trees(first: u64) -> Tree {
        Tree { flags: BUCKET, ..Tree::new(first) }
    }

    /// Appends a pair in key order. Returns a leaf page when one is full.
    pub fn push(&mut self, key: Vec<u8>, value: Vec<u8>) -> Option<Vec<u8>> {
        let more = ENTRY + key.len() + value.len();
        let full = !self.pairs.is_empty() && self.bytes + more > PAGE;
        let page = full.then(|| self.leaf());
        self.bytes += more;
        self.pairs.push((key, value));
        page
    }

    /// Appends a bucket with the given root page, like [`Tree::push`].
    pub fn push_tree(&mut self, name: &str, root: u64) -> Option<Vec<u8>> {
        self.push(name.into(), [root.to_le_bytes(), [0; 8]].concat())
    }

    fn leaf(&mut self) -> Vec<u8> {
        let pairs = std::mem::take(&mut self.pairs);
        let mut page = vec![0; HEAD + pairs.len() * ENTRY];
        for (at, (key, value)) in (HEAD..).step_by(ENTRY).zip(&pairs) {
            let place = page.len() - at;
            let about = [self.flags as usize, place, key.len(), value.len()];
            set(&mut page, at, &about.map(|n| (n as u32).to_le_bytes()).concat());
            page.extend_from_slice(key);
            page.extend_from_slice(value);
        }
        self.bytes = HEAD;
        let (id, count) = (self.next, pairs.len());
        let first = pairs.into_iter().next().map_or(Vec::new(), |(key, _)| key);
        self.leaves.push((first, id));
        self.add(page, id, LEAF, count)
    }

    fn add(&mut self, page: Vec<u8>, id: u64, kind: u16, count: usize) -> Vec<u8> {
        let page = finish(page, id, kind, count);
        self.next += (page.len() / PAGE) as u64;
        page
    }

    /// Returns the remaining pages, the root page ID and the next free page ID.
    pub fn end(mut self) -> (Vec<u8>, u64, u64) {
        let mut pages = self.leaf();
        let mut level = std::mem::take(&mut self.leaves);
        while level.len() > 1 {
            let mut above = Vec::new();
            for below in branches(&level) {
                above.push((below[0].0.clone(), self.next));
                pages.extend(self.branch(below));
            }
            level = above;
        }
        (pages, level.first().map_or(0, |(_, root)| *root), self.next)
    }

    fn branch(&mut self, below: &[(Vec<u8>, u64)]) -> Vec<u8> {
        let mut page = vec![0; HEAD + below.len() * ENTRY];
        for (at, (key, id)) in (HEAD..).step_by(ENTRY).zip(below) {
            let place = page.len() - at;
            set(&mut page, at, &[place, key.len()].map(|n| (n as u32).to_le_bytes()).concat());
            set(&mut page, at + 8, &id.to_le_bytes());
            page.extend_from_slice(key);
        }
        let id = self.next;
        self.add(page, id, BRANCH, below.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The length of a key in etcd's history.
    const REVISION_KEY: usize = 17;

    fn number(bytes: &[u8], at: usize, width: usize) -> usize {
        bytes[at..at + width].iter().rev().fold(0, |n, byte| (n << 8) | usize::from(*byte))
    }

    /// Checks the subtree at page `id`, marks its pages and appends its keys. Returns its height.
    fn walk<'f>(file: &'f [u8], id: usize, used: &mut [bool], keys: &mut Vec<&'f [u8]>) -> usize {
        let pages = 1 + number(file, id * PAGE + 12, 4);
        let page = &file[id * PAGE..(id + pages) * PAGE];
        assert_eq!(number(page, 0, 8), id);
        assert!(!used[id..id + pages].contains(&true), "page {id} is used twice");
        used[id..id + pages].fill(true);
        let (kind, count) = (number(page, 8, 2), number(page, 10, 2));
        let key = |entry: usize, field: usize| {
            let start = entry + number(page, entry + field, 4);
            start..start + number(page, entry + field + 4, 4)
        };
        let entries = (0..count).map(|n| HEAD + n * ENTRY);
        if kind == usize::from(LEAF) {
            assert_eq!(count, 1, "each pair fills a leaf");
            keys.extend(entries.map(|entry| &page[key(entry, 4)]));
            return 0;
        }
        assert_eq!(kind, usize::from(BRANCH));
        assert!(count >= 2, "branch {id} has {count} children");
        let mut heights = Vec::new();
        for entry in entries {
            let first = keys.len();
            heights.push(walk(file, number(page, entry + 8, 8), used, keys));
            assert_eq!(keys[first], &page[key(entry, 0)], "a branch has each child's first key");
        }
        assert!(heights.iter().all(|height| *height == heights[0]), "the tree is balanced");
        heights[0] + 1
    }

    /// Writes and checks a tree with one leaf for each key length. Returns its height.
    fn check(lengths: impl Iterator<Item = usize>) -> usize {
        let key = |(n, length): (usize, usize)| {
            let mut key = n.to_be_bytes().to_vec();
            key.resize(length, b'k');
            key
        };
        let written: Vec<Vec<u8>> = lengths.enumerate().map(key).collect();
        let (mut tree, mut file) = (Tree::new(0), Vec::new());
        for key in &written {
            file.append(&mut tree.push(key.clone(), vec![0; PAGE / 2]).unwrap_or_default());
        }
        let (mut rest, root, pages) = tree.end();
        file.append(&mut rest);
        assert_eq!(file.len(), pages as usize * PAGE);
        let (mut used, mut keys) = (vec![false; pages as usize], Vec::new());
        let height = walk(&file, root as usize, &mut used, &mut keys);
        assert!(!used.contains(&false), "every page is reachable");
        assert!(keys == written, "the keys of {} leaves are all there, in order", written.len());
        height
    }

    #[test]
    fn trees_of_every_size_are_valid() {
        let fanout = (PAGE - HEAD) / (ENTRY + REVISION_KEY);
        let full = fanout * fanout;
        for leaves in (1..=300).chain(full - 1..=full + 2).chain([full + fanout + 1]) {
            let height = [1, fanout, full].iter().filter(|most| leaves > **most).count();
            assert_eq!(check(std::iter::repeat_n(REVISION_KEY, leaves)), height, "{leaves}");
        }
    }

    #[test]
    fn trees_with_long_keys_are_valid() {
        for leaves in 1..=20 {
            for length in [1_300, 2_024, 2_025, PAGE, 32_000] {
                check(std::iter::repeat_n(length, leaves));
                check([8, length, length, 8, 8].into_iter().cycle().take(leaves));
            }
        }
    }
}
