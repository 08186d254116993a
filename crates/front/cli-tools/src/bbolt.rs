//! Read-only parser for bbolt, etcd's B+tree database format.
//!
//! **Invariant**: file contents are untrusted. Out-of-range offsets, cycles and unknown page types
//! are reported as corruption.

use std::collections::HashSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

type CliResult<T = ()> = Result<T, String>;

/// Magic number of a meta page.
pub const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// Page header size: page ID, type, entry count and overflow page count.
const PAGE_HEADER_BYTES: usize = 16;
const ENTRY_BYTES: usize = 16;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
/// Size of the metadata after a meta page's header, without the checksum that follows.
const META_BYTES: usize = 56;
const PAGE_SIZES: [u64; 5] = [4 << 10, 8 << 10, 16 << 10, 32 << 10, 64 << 10];
/// Maximum size of a page plus its overflow pages, which are read into memory together.
const PAGE_BYTES_MAX: u64 = 256 << 20;

/// An open bbolt database.
pub struct Bbolt {
    file: File,
    page_bytes: u64,
    page_count: u64,
    root: u64,
}

/// A B+tree of key-value pairs.
pub enum Bucket {
    /// The ID of the root page.
    Tree(u64),
    /// A single page, stored inline as a value.
    Inline(Vec<u8>),
}

fn corrupt_error(reason: &str) -> String {
    format!("the database is damaged: {reason}")
}

fn array_at<const N: usize>(bytes: &[u8], offset: usize) -> CliResult<[u8; N]> {
    let found = bytes.get(offset..).and_then(|rest| rest.first_chunk::<N>());
    found.copied().ok_or_else(|| corrupt_error("a page is truncated"))
}

fn u16_at(bytes: &[u8], offset: usize) -> CliResult<u16> {
    array_at(bytes, offset).map(u16::from_le_bytes)
}

fn u32_at(bytes: &[u8], offset: usize) -> CliResult<u32> {
    array_at(bytes, offset).map(u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], offset: usize) -> CliResult<u64> {
    array_at(bytes, offset).map(u64::from_le_bytes)
}

/// FNV-1a.
fn fnv1a(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

/// Parses a meta page into transaction ID, page size, page count and root page.
fn parse_meta(bytes: &[u8]) -> Option<(u64, u64, u64, u64)> {
    let meta = bytes.get(PAGE_HEADER_BYTES..PAGE_HEADER_BYTES + META_BYTES)?;
    let is_header_valid = u32_at(meta, 0).ok()? == MAGIC
        && u32_at(meta, 4).ok()? == VERSION
        && u64_at(bytes, PAGE_HEADER_BYTES + META_BYTES).ok()? == fnv1a(meta);
    let page_bytes = u64::from(u32_at(meta, 8).ok()?);
    let root = u64_at(meta, 16).ok()?;
    let pages = u64_at(meta, 40).ok()?;
    let is_valid = is_header_valid && PAGE_SIZES.contains(&page_bytes);
    is_valid.then_some((u64_at(meta, 48).ok()?, page_bytes, pages, root))
}

impl Bbolt {
    /// Opens a database at its last committed transaction.
    pub fn open(path: &Path) -> CliResult<Bbolt> {
        let file = File::open(path).map_err(|e| e.to_string())?;
        // The two meta pages are written alternately, so one is always valid.
        let offsets = [0].into_iter().chain(PAGE_SIZES);
        let found = offsets.filter_map(|place| {
            let mut header = [0; PAGE_HEADER_BYTES + META_BYTES + 8];
            file.read_exact_at(&mut header, place).ok()?;
            parse_meta(&header)
        });
        let (_, page_bytes, pages, root) =
            found.max().ok_or_else(|| corrupt_error("both meta pages are invalid"))?;
        // Every later bound relies on the page count.
        let length = file.metadata().map_err(|e| e.to_string())?.len();
        if pages > length / page_bytes {
            return Err(corrupt_error(&format!(
                "the header declares {pages} pages of {page_bytes} bytes, but the file has {length} bytes"
            )));
        }
        Ok(Bbolt { file, page_bytes, page_count: pages, root })
    }

    fn page(&self, id: u64) -> CliResult<Vec<u8>> {
        let read = |count: u64| {
            if id.checked_add(count).is_none_or(|end| end > self.page_count) {
                return Err(corrupt_error("a page reference points beyond the end of the file"));
            }
            if count * self.page_bytes > PAGE_BYTES_MAX {
                let max_mib = PAGE_BYTES_MAX >> 20;
                return Err(format!("a database page declares a size of more than {max_mib} MiB"));
            }
            let mut bytes = vec![0; (count * self.page_bytes) as usize];
            let read = self.file.read_exact_at(&mut bytes, id * self.page_bytes);
            read.map_err(|_| corrupt_error("the file is truncated"))?;
            Ok(bytes)
        };
        let first = read(1)?;
        if u64_at(&first, 0)? != id {
            return Err(corrupt_error("a page has the wrong page number"));
        }
        match u32_at(&first, 12)? {
            0 => Ok(first),
            more => read(1 + u64::from(more)),
        }
    }

    /// Looks up a top-level bucket.
    pub fn bucket(&self, name: &str) -> CliResult<Option<Bucket>> {
        let mut found = None;
        self.for_each(&Bucket::Tree(self.root), |key, value| {
            if key == name.as_bytes() {
                found = Some(match u64_at(value, 0)? {
                    0 => Bucket::Inline(value.get(16..).unwrap_or_default().to_vec()),
                    root => Bucket::Tree(root),
                });
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Calls `visit` for each pair, in key order.
    pub fn for_each(
        &self,
        bucket: &Bucket,
        mut visit: impl FnMut(&[u8], &[u8]) -> CliResult,
    ) -> CliResult {
        // Stack of pages to visit.
        let mut stack = match bucket {
            Bucket::Inline(page) => return visit_page(page, &mut visit).map(drop),
            Bucket::Tree(root) => vec![*root],
        };
        let mut seen = HashSet::new();
        while let Some(id) = stack.pop() {
            let page = self.page(id)?;
            let end = id + page.len() as u64 / self.page_bytes;
            if !(id..end).all(|part| seen.insert(part)) {
                return Err(corrupt_error("a B+tree references the same page twice"));
            }
            let children = visit_page(&page, &mut visit)?;
            stack.extend(children.into_iter().rev());
        }
        Ok(())
    }
}

/// Calls `visit` for each pair of a leaf page, or returns the children of a branch page.
fn visit_page(
    page: &[u8],
    visit: &mut impl FnMut(&[u8], &[u8]) -> CliResult,
) -> CliResult<Vec<u64>> {
    let kind = u16_at(page, 8)?;
    let count = usize::from(u16_at(page, 10)?);
    let remaining = page.len().checked_sub(PAGE_HEADER_BYTES + count * ENTRY_BYTES);
    let mut remaining =
        remaining.ok_or_else(|| corrupt_error("a page declares more entries than it holds"))?;
    let mut children = Vec::new();
    for entry in (0..count).map(|n| PAGE_HEADER_BYTES + n * ENTRY_BYTES) {
        match kind {
            BRANCH => children.push(u64_at(page, entry + 8)?),
            LEAF => {
                let [offset, key, value] =
                    [4, 8, 12].map(|field| u32_at(page, entry + field).map(|n| n as usize));
                let from = entry + offset?;
                let key = key?;
                let value = value?;
                let pair_bytes = page.get(from..from + key + value);
                let pair_bytes = pair_bytes
                    .ok_or_else(|| corrupt_error("a key-value pair extends beyond its page"))?;
                remaining = remaining
                    .checked_sub(pair_bytes.len())
                    .ok_or_else(|| corrupt_error("pairs overlap"))?;
                visit(&pair_bytes[..key], &pair_bytes[key..])?;
            }
            _ => {
                return Err(corrupt_error(
                    "a B+tree has a page that is neither a branch nor a leaf",
                ));
            }
        }
    }
    Ok(children)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: usize = 4 << 10;

    fn page(id: u64, kind: u16, count: u16, overflow: u32, body: &[u8]) -> Vec<u8> {
        let mut page = id.to_le_bytes().to_vec();
        page.extend(kind.to_le_bytes());
        page.extend(count.to_le_bytes());
        page.extend(overflow.to_le_bytes());
        page.extend(body);
        page.resize(PAGE, 0);
        page
    }

    /// Counts the key-value pairs in a file with the given declared and actual page counts. The
    /// tree starts at page 1.
    fn count(pages: u64, length: u64, tree: &[u8]) -> CliResult<usize> {
        let mut meta = [MAGIC, VERSION, PAGE as u32, 0].map(u32::to_le_bytes).concat();
        meta.extend([1, 0, 0, pages, 0].map(u64::to_le_bytes).concat());
        let checksum = fnv1a(&meta);
        meta.extend(checksum.to_le_bytes());
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), [&page(0, 4, 0, 0, &meta)[..], tree].concat()).unwrap();
        file.as_file().set_len(length * PAGE as u64).unwrap();
        let mut pairs = 0;
        Bbolt::open(file.path())?.for_each(&Bucket::Tree(1), |_, _| {
            pairs += 1;
            Ok(())
        })?;
        Ok(pairs)
    }

    #[test]
    fn declared_sizes_are_checked_before_they_are_used() {
        let refused = |pages: u64, length: u64, tree: &[u8], words: &str| {
            let reason = count(pages, length, tree).expect_err(words);
            assert!(reason.contains(words), "{reason}");
        };
        let pair = [0, 32, 1, 3_000].map(u32::to_le_bytes).concat();
        let branch = |children: [u64; 2]| {
            page(1, BRANCH, 2, 0, &[0, children[0], 0, children[1]].map(u64::to_le_bytes).concat())
        };
        assert_eq!(count(2, 2, &page(1, LEAF, 1, 0, &pair)), Ok(1));

        let endless = page(1, LEAF, 1, u32::MAX, &pair);
        refused(u64::MAX, 2, &endless, "but the file has");
        refused(3, 2, &endless, "but the file has");
        refused(2, 2, &endless, "beyond the end");
        refused(70_000, 70_000, &page(1, LEAF, 1, 66_000, &pair), "more than 256 MiB");
        refused(2, 2, &page(1, LEAF, u16::MAX, 0, &pair), "more entries");
        refused(2, 2, &page(1, LEAF, 2, 0, &pair.repeat(2)), "overlap");
        refused(2, 2, &branch([1, 1]), "twice");
        let shared = [branch([2, 3]), page(2, LEAF, 0, 1, &[]), page(3, LEAF, 0, 0, &[])];
        refused(4, 4, &shared.concat(), "twice");
    }
}
