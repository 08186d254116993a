//! A page-by-page writer for B+trees of bbolt, etcd's database.
//!
//! A page refers to its children by page ID, and IDs depend on the sizes of all earlier pages.
//! Writing a file sequentially therefore takes two passes over the pairs.

/// Page size in bytes. Larger nodes use overflow pages.
pub const PAGE_BYTES: usize = 4 << 10;
/// Page header size: ID, flags, entry count and overflow page count.
const HEADER_BYTES: usize = 16;
const ENTRY_BYTES: usize = 16;
const BRANCH_PAGE: u16 = 1;
const LEAF_PAGE: u16 = 2;
const META_PAGE: u16 = 4;
const FREELIST_PAGE: u16 = 16;
const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// bbolt panics when it rebalances a page whose parent has fewer children.
const CHILDREN_MIN: usize = 2;
/// Flag for an entry whose value refers to a bucket.
const BUCKET_FLAG: u32 = 1;

fn write_at(page: &mut [u8], pos: usize, bytes: &[u8]) {
    page[pos..pos + bytes.len()].copy_from_slice(bytes);
}

/// Pads a page to a page boundary and writes its header.
fn finish_page(mut page: Vec<u8>, id: u64, kind: u16, count: usize) -> Vec<u8> {
    page.resize(page.len().next_multiple_of(PAGE_BYTES), 0);
    let overflow = page.len() / PAGE_BYTES - 1;
    write_at(&mut page, 0, &id.to_le_bytes());
    write_at(&mut page, 8, &kind.to_le_bytes());
    write_at(&mut page, 10, &(count as u16).to_le_bytes());
    write_at(&mut page, 12, &(overflow as u32).to_le_bytes());
    page
}

/// Returns the two meta pages and an empty freelist page. `root` is the root bucket's page, and
/// `pages` the total page count.
pub fn header_pages(root: u64, pages: u64) -> Vec<u8> {
    let meta_page = |id: u64| {
        let mut fields = Vec::with_capacity(64);
        fields.extend([MAGIC, VERSION, PAGE_BYTES as u32, 0].iter().flat_map(|n| n.to_le_bytes()));
        fields.extend([root, 0, 2, pages, id].iter().flat_map(|n| n.to_le_bytes()));
        // FNV-1a.
        let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        let hash = fields.iter().fold(0xcbf2_9ce4_8422_2325, step);
        fields.extend(hash.to_le_bytes());
        finish_page([vec![0; HEADER_BYTES], fields].concat(), id, META_PAGE, 0)
    };
    [meta_page(0), meta_page(1), finish_page(vec![0; HEADER_BYTES], 2, FREELIST_PAGE, 0)].concat()
}

/// Splits a level of at least [`CHILDREN_MIN`] pages into groups, one per parent branch. A branch
/// uses overflow pages if it would otherwise have too few children.
fn group_children(mut level: &[(Vec<u8>, u64)]) -> Vec<&[(Vec<u8>, u64)]> {
    let mut groups = Vec::new();
    while !level.is_empty() {
        let sizes = level.iter().scan(HEADER_BYTES, |bytes, (key, _)| {
            *bytes += ENTRY_BYTES + key.len();
            Some(*bytes)
        });
        let fitting = sizes.take_while(|bytes| *bytes <= PAGE_BYTES).count();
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
pub struct TreeBuilder {
    /// Next page ID.
    next_page: u64,
    flags: u32,
    pairs: Vec<(Vec<u8>, Vec<u8>)>,
    bytes: usize,
    /// First key and page ID of each leaf.
    leaves: Vec<(Vec<u8>, u64)>,
}

impl TreeBuilder {
    /// Creates a tree of key-value pairs that starts at page `first`.
    pub fn new(first: u64) -> TreeBuilder {
        TreeBuilder {
            next_page: first,
            flags: 0,
            pairs: Vec::new(),
            bytes: HEADER_BYTES,
            leaves: Vec::new(),
        }
    }

    /// Creates a tree whose entries are named buckets.
    pub fn for_buckets(first: u64) -> TreeBuilder {
        TreeBuilder { flags: BUCKET_FLAG, ..TreeBuilder::new(first) }
    }

    /// Appends a pair in key order. Returns a leaf page when one is full.
    pub fn push(&mut self, key: Vec<u8>, value: Vec<u8>) -> Option<Vec<u8>> {
        let entry_bytes = ENTRY_BYTES + key.len() + value.len();
        let is_full = !self.pairs.is_empty() && self.bytes + entry_bytes > PAGE_BYTES;
        let page = is_full.then(|| self.flush_leaf());
        self.bytes += entry_bytes;
        self.pairs.push((key, value));
        page
    }

    /// Appends a bucket with the given root page, like [`TreeBuilder::push`].
    pub fn push_bucket(&mut self, name: &str, root: u64) -> Option<Vec<u8>> {
        self.push(name.into(), [root.to_le_bytes(), [0; 8]].concat())
    }

    fn flush_leaf(&mut self) -> Vec<u8> {
        let pairs = std::mem::take(&mut self.pairs);
        let mut page = vec![0; HEADER_BYTES + pairs.len() * ENTRY_BYTES];
        for (pos, (key, value)) in (HEADER_BYTES..).step_by(ENTRY_BYTES).zip(&pairs) {
            let offset = page.len() - pos;
            let fields = [self.flags as usize, offset, key.len(), value.len()];
            write_at(&mut page, pos, &fields.map(|n| (n as u32).to_le_bytes()).concat());
            page.extend_from_slice(key);
            page.extend_from_slice(value);
        }
        self.bytes = HEADER_BYTES;
        let id = self.next_page;
        let count = pairs.len();
        let first = pairs.into_iter().next().map_or(Vec::new(), |(key, _)| key);
        self.leaves.push((first, id));
        self.add_page(page, id, LEAF_PAGE, count)
    }

    fn add_page(&mut self, page: Vec<u8>, id: u64, kind: u16, count: usize) -> Vec<u8> {
        let page = finish_page(page, id, kind, count);
        self.next_page += (page.len() / PAGE_BYTES) as u64;
        page
    }

    /// Returns the remaining pages, the root page ID and the next free page ID.
    pub fn finish(mut self) -> (Vec<u8>, u64, u64) {
        let mut pages = self.flush_leaf();
        let mut level = std::mem::take(&mut self.leaves);
        while level.len() > 1 {
            let mut parents = Vec::new();
            for children in group_children(&level) {
                parents.push((children[0].0.clone(), self.next_page));
                pages.extend(self.write_branch(children));
            }
            level = parents;
        }
        (pages, level.first().map_or(0, |(_, root)| *root), self.next_page)
    }

    fn write_branch(&mut self, children: &[(Vec<u8>, u64)]) -> Vec<u8> {
        let mut page = vec![0; HEADER_BYTES + children.len() * ENTRY_BYTES];
        for (pos, (key, id)) in (HEADER_BYTES..).step_by(ENTRY_BYTES).zip(children) {
            let offset = page.len() - pos;
            write_at(
                &mut page,
                pos,
                &[offset, key.len()].map(|n| (n as u32).to_le_bytes()).concat(),
            );
            write_at(&mut page, pos + 8, &id.to_le_bytes());
            page.extend_from_slice(key);
        }
        let id = self.next_page;
        self.add_page(page, id, BRANCH_PAGE, children.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The length of a key in etcd's history.
    const REVISION_KEY: usize = 17;

    fn number(bytes: &[u8], pos: usize, width: usize) -> usize {
        bytes[pos..pos + width].iter().rev().fold(0, |n, byte| (n << 8) | usize::from(*byte))
    }

    /// Checks the subtree at page `id`, marks its pages and appends its keys. Returns its height.
    fn walk<'f>(file: &'f [u8], id: usize, used: &mut [bool], keys: &mut Vec<&'f [u8]>) -> usize {
        let pages = 1 + number(file, id * PAGE_BYTES + 12, 4);
        let page = &file[id * PAGE_BYTES..(id + pages) * PAGE_BYTES];
        assert_eq!(number(page, 0, 8), id);
        assert!(!used[id..id + pages].contains(&true), "page {id} is used twice");
        used[id..id + pages].fill(true);
        let kind = number(page, 8, 2);
        let count = number(page, 10, 2);
        let key = |entry: usize, field: usize| {
            let start = entry + number(page, entry + field, 4);
            start..start + number(page, entry + field + 4, 4)
        };
        let entries = (0..count).map(|n| HEADER_BYTES + n * ENTRY_BYTES);
        if kind == usize::from(LEAF_PAGE) {
            assert_eq!(count, 1, "each pair fills a leaf");
            keys.extend(entries.map(|entry| &page[key(entry, 4)]));
            return 0;
        }
        assert_eq!(kind, usize::from(BRANCH_PAGE));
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
        let mut tree = TreeBuilder::new(0);
        let mut file = Vec::new();
        for key in &written {
            file.append(&mut tree.push(key.clone(), vec![0; PAGE_BYTES / 2]).unwrap_or_default());
        }
        let (mut rest, root, pages) = tree.finish();
        file.append(&mut rest);
        assert_eq!(file.len(), pages as usize * PAGE_BYTES);
        let mut used = vec![false; pages as usize];
        let mut keys = Vec::new();
        let height = walk(&file, root as usize, &mut used, &mut keys);
        assert!(!used.contains(&false), "every page is reachable");
        assert!(keys == written, "the keys of {} leaves are all there, in order", written.len());
        height
    }

    #[test]
    fn trees_of_every_size_are_valid() {
        let fanout = (PAGE_BYTES - HEADER_BYTES) / (ENTRY_BYTES + REVISION_KEY);
        let capacity = fanout * fanout;
        for leaves in (1..=300).chain(capacity - 1..=capacity + 2).chain([capacity + fanout + 1]) {
            let height =
                [1, fanout, capacity].iter().filter(|max_bytes| leaves > **max_bytes).count();
            assert_eq!(check(std::iter::repeat_n(REVISION_KEY, leaves)), height, "{leaves}");
        }
    }

    #[test]
    fn trees_with_long_keys_are_valid() {
        for leaves in 1..=20 {
            for length in [1_300, 2_024, 2_025, PAGE_BYTES, 32_000] {
                check(std::iter::repeat_n(length, leaves));
                check([8, length, length, 8, 8].into_iter().cycle().take(leaves));
            }
        }
    }
}
