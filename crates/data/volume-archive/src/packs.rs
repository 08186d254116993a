//! Keeps a copy in a store that cannot change what it holds. A *pack* is a run of blocks, and a copy's
//! *catalog* is its index and the contents of its packs. A later copy shares the packs that it still needs.
//!
//! **Invariants**
//! - A catalog is made only if its packs have every block of its index. It refers to no other catalog.
//! - The unused bytes and the number of small packs are bounded, however many copies came before.

use crate::format::{BLOCK_BYTES, Decoder, Encoder, Record, ZEROS, damaged};
use crate::index::Index;
use std::collections::HashSet;
use std::io::{self, Read, Write};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

const MAGIC: &[u8] = b"synod packs 1\n";
/// Above this length, a pack ends where its content says, on average after as much again. Equal data
/// then gives equal packs, so a store can recognize those of an interrupted copy.
const PACK_BYTES_MIN: usize = if cfg!(test) { BLOCK_BYTES } else { 1 << 20 };
const PACK_BYTES_MAX: usize = 4 * PACK_BYTES_MIN;
/// Each copy can add one small pack. When there are more than this, they are merged.
const SMALL_PACKS_MAX: usize = 8;
/// The packs have at most one unused byte for this many used ones.
const USED_PER_UNUSED: u64 = 4;

/// The hash and the length of each block in a pack.
type Contents = Vec<(u128, usize)>;

/// The packs of a catalog, by their positions in it, followed by those that were added.
pub trait PackStore {
    fn add(&mut self, pack: Vec<u8>) -> io::Result<()>;
    fn get(&mut self, position: usize) -> io::Result<Vec<u8>>;
}

/// The description of a whole copy.
pub struct Catalog {
    pub index: Index,
    pub(crate) packs: Vec<Contents>,
}

fn length_of<'a>(blocks: impl IntoIterator<Item = &'a (u128, usize)>) -> u64 {
    blocks.into_iter().map(|(_, length)| *length as u64).sum()
}

/// Returns the block at an offset of a pack, if it has the expected hash.
pub(crate) fn block_at(
    pack: &[u8],
    offset: usize,
    (hash, length): (u128, usize),
    seed: u64,
) -> io::Result<&[u8]> {
    let block = pack.get(offset..offset + length);
    let block = block.filter(|block| xxh3_128_with_seed(block, seed) == hash);
    block.ok_or_else(|| damaged("a pack differs from the catalog"))
}

/// Returns which packs to give up, from the used and the total bytes of each.
fn choose_dissolved(packs: &[(u64, u64)]) -> Vec<bool> {
    let is_small = |(used, total): &(u64, u64)| *used > 0 && *total < PACK_BYTES_MIN as u64;
    let merges = packs.iter().filter(|pack| is_small(pack)).count() > SMALL_PACKS_MAX;
    let mut dissolved = Vec::from_iter(packs.iter().map(|p| p.0 == 0 || merges && is_small(p)));
    let mut allowance = packs.iter().map(|pack| pack.0).sum::<u64>() / USED_PER_UNUSED;
    let mut fullest = Vec::from_iter((0..packs.len()).filter(|at| !dissolved[*at]));
    fullest.sort_by_key(|at| (packs[*at].1 - packs[*at].0) * 1_000 / packs[*at].1);
    for at in fullest {
        match allowance.checked_sub(packs[at].1 - packs[at].0) {
            Some(left) => allowance = left,
            None => dissolved[at] = true,
        }
    }
    dissolved
}

/// Collects blocks into new packs.
struct Packer<'a> {
    store: &'a mut dyn PackStore,
    packs: Vec<Contents>,
    open: (Contents, Vec<u8>),
}

impl Packer<'_> {
    fn push(&mut self, hash: u128, block: &[u8]) -> io::Result<()> {
        self.open.0.push((hash, block.len()));
        self.open.1.extend_from_slice(block);
        let is_boundary = || xxh3_64(block) as usize % PACK_BYTES_MIN < block.len();
        let length = self.open.1.len();
        if length + BLOCK_BYTES > PACK_BYTES_MAX || length >= PACK_BYTES_MIN && is_boundary() {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        let (contents, bytes) = std::mem::take(&mut self.open);
        if contents.is_empty() {
            return Ok(());
        }
        self.packs.push(contents);
        self.store.add(bytes)
    }

    /// Moves the used blocks out of wasteful packs, and returns the positions of the packs that remain.
    fn compact(&mut self, used: &HashSet<u128>, seed: u64) -> io::Result<Vec<usize>> {
        let sizes = Vec::from_iter(self.packs.iter().map(|pack| {
            (length_of(pack.iter().filter(|block| used.contains(&block.0))), length_of(pack))
        }));
        let dissolved = choose_dissolved(&sizes);
        for at in (0..sizes.len()).filter(|at| dissolved[*at] && sizes[*at].0 > 0) {
            let bytes = self.store.get(at)?;
            let mut offset = 0;
            for block in std::mem::take(&mut self.packs[at]) {
                if used.contains(&block.0) {
                    self.push(block.0, block_at(&bytes, offset, block, seed)?)?;
                }
                offset += block.1;
            }
        }
        self.flush()?;
        Ok((0..self.packs.len()).filter(|at| dissolved.get(*at) != Some(&true)).collect())
    }
}

impl Catalog {
    /// Returns the catalog with which a first copy begins.
    pub fn empty() -> Catalog {
        Catalog { index: Index::empty(), packs: Vec::new() }
    }

    pub fn read(input: &mut dyn Read) -> io::Result<Catalog> {
        let mut decoder = Decoder::with_magic(&mut *input, MAGIC)?;
        let packs = decoder.list(|decoder| {
            decoder.list(|block| Ok((block.hash()?, block.at_most(BLOCK_BYTES as u64)? as usize)))
        })?;
        decoder.end()?;
        Ok(Catalog { index: Index::read(input)?, packs })
    }

    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut encoder = Encoder::with_magic(MAGIC);
        encoder.number(self.packs.len() as u64);
        for pack in &self.packs {
            encoder.list(pack, |encoder, block| encoder.hash(block.0).number(block.1 as u64));
            encoder.send(out)?;
        }
        encoder.end(out)?;
        self.index.write(out)
    }

    /// Returns the total length of the packs.
    pub fn pack_bytes(&self) -> u64 {
        length_of(self.packs.iter().flatten())
    }

    /// Stores a later copy. `input` has the stream since this catalog's index, and then the new index.
    /// Returns the new catalog, and the positions of its packs in `store`. `read_rest` gets the input
    /// after the index, before packs are rewritten, which can take longer than the sender waits.
    pub fn update(
        self,
        input: &mut dyn Read,
        store: &mut dyn PackStore,
        read_rest: impl FnOnce(&mut dyn Read) -> io::Result<()>,
    ) -> io::Result<(Catalog, Vec<usize>)> {
        let seed = self.index.seed;
        drop(self.index);
        let mut stored: HashSet<u128> = self.packs.iter().flatten().map(|block| block.0).collect();
        let mut packer = Packer { store, packs: self.packs, open: Default::default() };
        let mut decoder = Decoder::new(&mut *input)?;
        loop {
            match decoder.read()? {
                Record::End => break,
                Record::Data(_, block) if block != ZEROS[..block.len()] => {
                    let hash = xxh3_128_with_seed(&block, seed);
                    if stored.insert(hash) {
                        packer.push(hash, &block)?;
                    }
                }
                // The index says where the blocks belong.
                _ => {}
            }
        }
        packer.flush()?;
        let index = Index::read(input)?;
        read_rest(input)?;
        let inodes = index.trees.values().flat_map(|tree| tree.inodes.values());
        let used: HashSet<u128> = inodes.flat_map(|inode| &inode.blocks).map(|b| b.1).collect();
        if index.seed != seed || !used.is_subset(&stored) {
            return Err(damaged("a block is missing"));
        }
        let kept = packer.compact(&used, seed)?;
        let packs = kept.iter().map(|at| std::mem::take(&mut packer.packs[*at])).collect();
        Ok((Catalog { index, packs }, kept))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emptiest_packs_are_dissolved_and_small_ones_merged() {
        let tenths = |used: u64| (used * 100_000, 1_000_000);
        assert_eq!(choose_dissolved(&[9, 0, 10, 6].map(tenths)), [false, true, false, false]);
        assert_eq!(choose_dissolved(&[2, 9, 10, 6].map(tenths)), [true, false, false, false]);
        assert!(!choose_dissolved(&[(5, 5); SMALL_PACKS_MAX]).contains(&true));
        assert!(!choose_dissolved(&[(5, 5); SMALL_PACKS_MAX + 1]).contains(&false));
    }
}
