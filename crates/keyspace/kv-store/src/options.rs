//! Tuning options and their mapping to the storage library's configuration.

use lsm_tree::config::{
    BlockSizePolicy, BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry,
    HashRatioPolicy, PinningPolicy,
};
use lsm_tree::{Cache, CompressionType, Config, DescriptorTable, SequenceNumberCounter};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// Tuning options of an on-disk store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskOptions {
    /// The block cache size, from 8 MiB to several GiB. The frequently read data should fit. The
    /// stores of a process that have the same size share one cache.
    pub cache_bytes: u64,
    /// The size at which a memtable is sealed and flushed, from 4 MiB to 256 MiB. At most four hold
    /// data at once: commits block when more than three await flushing. Smaller values cause more
    /// compaction. Larger ones use more memory and lengthen journal replay after a crash.
    pub memtable_bytes: u64,
    /// The maximum number of open files. At least 64.
    pub files_max: usize,
    /// Whether to compress the deeper levels with LZ4. Shrinks text to between a third and a half
    /// of its size, and costs CPU on cache misses.
    pub compress: bool,
}

impl Default for DiskOptions {
    fn default() -> DiskOptions {
        DiskOptions {
            cache_bytes: 64 << 20,
            memtable_bytes: 32 << 20,
            files_max: 256,
            compress: true,
        }
    }
}

/// The target table size. Compaction rewrites whole tables, so smaller ones are less disruptive,
/// while larger ones mean fewer files.
pub(crate) const TABLE_BYTES: u64 = 32 << 20;

/// Returns the process's cache of this size, so that neither more cells nor a staged generation
/// multiply it. The library keys each block by its tree.
fn shared_cache(bytes: u64) -> Arc<Cache> {
    static CACHES: Mutex<Vec<Weak<Cache>>> = Mutex::new(Vec::new());
    let mut caches = CACHES.lock().unwrap_or_else(PoisonError::into_inner);
    caches.retain(|cache| cache.strong_count() > 0);
    let found = caches.iter().filter_map(Weak::upgrade).find(|cache| cache.capacity() == bytes);
    found.unwrap_or_else(|| {
        let cache = Arc::new(Cache::with_capacity_bytes(bytes));
        caches.push(Arc::downgrade(&cache));
        cache
    })
}

impl DiskOptions {
    pub(crate) fn config(
        &self,
        path: &Path,
        seqno: SequenceNumberCounter,
        visible: SequenceNumberCounter,
    ) -> Config {
        let deep_compression =
            if self.compress { CompressionType::Lz4 } else { CompressionType::None };
        Config::new(path, seqno, visible)
            .use_cache(shared_cache(self.cache_bytes))
            .use_descriptor_table(Some(Arc::new(DescriptorTable::new(self.files_max))))
            .data_block_size_policy(BlockSizePolicy::all(4 << 10))
            // The upper levels are rewritten soon: not worth compressing.
            .data_block_compression_policy(CompressionPolicy::new([
                CompressionType::None,
                CompressionType::None,
                deep_compression,
            ]))
            .data_block_hash_ratio_policy(HashRatioPolicy::all(0.0))
            // Most puts of new keys look up a previous value that does not exist. Bloom filters
            // answer those without reading a block.
            .filter_policy(FilterPolicy::all(FilterPolicyEntry::Bloom(
                BloomConstructionPolicy::BitsPerKey(10.0),
            )))
            // A table's whole index or filter can take megabytes. These would evict each other from
            // the cache, and every lookup would reload one. So partition them in merged tables, and
            // pin the unpartitioned ones in memory.
            .filter_block_partitioning_policy(PinningPolicy::new([false, true]))
            .index_block_partitioning_policy(PinningPolicy::new([false, true]))
            .filter_block_pinning_policy(PinningPolicy::all(true))
            .index_block_pinning_policy(PinningPolicy::all(true))
    }
}
