//! Removes the blocks of merged tables from the block cache.
//!
//! The library leaves them there until the cache is full. A small keyspace, whose tables are merged again
//! and again, would fill gigabytes with blocks that nobody can read any more.

use lsm_tree::coding::Decode;
use lsm_tree::table::block::Header;
use lsm_tree::table::{BlockOffset, Table};
use lsm_tree::{Cache, GlobalTableId, TreeId};
use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

/// The cache has four shards for each core. Up to this size, each is smaller than a block can claim to be.
const CACHE_BYTES_PER_CORE_MAX: u64 = 16 << 30;

/// A table that has left the tree. Views may still read it.
pub(crate) struct RetiredTable {
    id: GlobalTableId,
    /// It lives as long as anything can read the table.
    path: Weak<PathBuf>,
    blocks: Vec<BlockOffset>,
}

impl RetiredTable {
    pub fn new(tree: TreeId, table: &Table) -> RetiredTable {
        let id = (tree, table.id()).into();
        let path = Arc::downgrade(&table.path);
        RetiredTable { id, path, blocks: block_offsets(&table.path) }
    }

    pub fn is_in_use(&self) -> bool {
        self.path.strong_count() > 0
    }

    pub fn evict(self, cache: &Cache) {
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
        if cache.capacity() / cores > CACHE_BYTES_PER_CORE_MAX {
            return;
        }

        // The cache cannot remove a block. But it drops one whose replacement is too large to keep.
        for offset in self.blocks {
            if let Some(mut block) = cache.get_block(self.id, offset) {
                block.header.uncompressed_length = u32::MAX;
                cache.insert_block(self.id, offset, block);
            }
        }
    }
}

/// Lists the blocks of a table, which follow each other from the start of its file. A block that cannot be
/// listed only stays in the cache for longer.
fn block_offsets(path: &Path) -> Vec<BlockOffset> {
    let Ok(mut file) = File::open(path).map(BufReader::new) else { return Vec::new() };

    let mut offsets = Vec::new();
    let mut offset = 0;
    while let Ok(header) = Header::decode_from(&mut file)
        && file.seek_relative(header.data_length.into()).is_ok()
    {
        offsets.push(BlockOffset(offset));
        offset += Header::serialized_len() as u64 + u64::from(header.data_length);
    }
    offsets
}
