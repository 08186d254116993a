//! Compares a large file with its index on several cores. Where files cannot be cloned, that is most of a
//! pause.

use crate::format::BLOCK_BYTES;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use xxhash_rust::xxh3::xxh3_128_with_seed;

const THREADS_MAX: usize = 4;
/// The number of consecutive blocks that a thread takes, so that the kernel still reads ahead.
const RUN_BLOCKS: usize = if cfg!(test) { 1 } else { 8 };

static THREADS: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX));

/// Returns those of the blocks that are whole and still have their hashes. One that cannot be read is left
/// out, so the caller meets the error.
pub(crate) fn equal_blocks(file: &File, blocks: &[(u64, u128)], seed: u64) -> Vec<(u64, u128)> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut buffer = vec![0; BLOCK_BYTES];
        let mut equal = Vec::new();
        while let Some(run) = blocks.chunks(RUN_BLOCKS).nth(next.fetch_add(1, Ordering::Relaxed)) {
            for &(offset, hash) in run {
                if file.read_exact_at(&mut buffer, offset).is_ok()
                    && xxh3_128_with_seed(&buffer, seed) == hash
                {
                    equal.push((offset, hash));
                }
            }
        }
        equal
    };
    thread::scope(|scope| {
        let helpers: Vec<_> = (1..*THREADS)
            .filter_map(|_| thread::Builder::new().spawn_scoped(scope, work).ok())
            .collect();
        let mut equal = work();
        for helper in helpers {
            equal.extend(helper.join().unwrap_or_default());
        }
        equal
    })
}
