//! One budget for everything that a node writes to its disk.
//!
//! A node cannot serve unless it can write its journal, so all other writers leave a [`reserve`] free. They
//! call [`claim`] before they write. When space is short, the entries of all registered [`EvictableCache`]s are
//! evicted, oldest first; if that is not enough, the write is refused.
//!
//! Free space is read from the file system, so the budget also counts what other processes write.
//!
//! The keyspace and the tasks cannot claim space before they write. [`KeyspaceGauge`] and
//! [`GrowthLedger`] decide from measurements when they must stop.
//!
//! **Where to look**
//! - This file: the reserve, claims and eviction.
//! - `keyspace.rs`, `growth.rs`: when the keyspace, or a task, must stop growing.
//!
//! **Must not know**: what the files hold.

mod exhaustion;
mod growth;
mod keyspace;

pub use exhaustion::{has_room, has_run_out, is_out_of_space, note_fatal};
pub use growth::GrowthLedger;
pub use keyspace::{KeyspaceGauge, KeyspacePressure};

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::SystemTime;

/// The reserve of a large disk.
pub const RESERVE_MAX: u64 = 1 << 30;
/// The reserve of a small disk: a few journal segments, and a flush of the state.
const RESERVE_MIN: u64 = 96 << 20;

/// Bytes that this process has claimed and not yet written.
static CLAIMED: AtomicU64 = AtomicU64::new(0);
/// The caches of this process. The lock is held during an eviction, so that only one runs at a time.
static CACHES: Mutex<Vec<Weak<dyn EvictableCache>>> = Mutex::new(Vec::new());

/// Returns the bytes that only the journal and the state may use on a disk of this size: a tenth of it,
/// between 96 MiB and 1 GiB, but never more than two fifths.
pub fn reserve(total: u64) -> u64 {
    (total / 10).clamp(RESERVE_MIN, RESERVE_MAX).min(total / 5 * 2)
}

/// The kind of a write, which decides how much space it leaves free.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteClass {
    /// Job output and the recorder. They leave the reserve.
    Logs,
    /// Objects and unpacked images. They leave 1.25 times the reserve, so that uploads cannot block
    /// job output.
    Bulk,
}

/// The size of a file system, and its free bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskSpace {
    /// Size in bytes.
    pub total: u64,
    /// Bytes that an unprivileged process can still write.
    pub free: u64,
}

impl DiskSpace {
    /// Measures the file system that holds `dir`.
    pub fn measure(dir: &Path) -> io::Result<DiskSpace> {
        let disk = rustix::fs::statvfs(dir)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        Ok(DiskSpace { total: bytes(disk.f_blocks), free: bytes(disk.f_bavail) })
    }

    fn min_free(self, class: WriteClass) -> u64 {
        match class {
            WriteClass::Logs => reserve(self.total),
            WriteClass::Bulk => reserve(self.total) / 4 * 5,
        }
    }

    /// Returns the bytes that writes of this class may still use without an eviction.
    pub fn available(self, class: WriteClass) -> u64 {
        self.free.saturating_sub(self.min_free(class))
    }

    /// Returns whether job output cannot be written. A full disk needs a wider margin to count as
    /// not full again (hysteresis), so that the result does not flap. [`keep_headroom`] frees more
    /// than that margin.
    pub fn is_full(self, was_full: bool) -> bool {
        // A write is refused as a whole, so a full disk still has slightly more than the reserve
        // free.
        let margin = reserve(self.total) / if was_full { 16 } else { 128 };
        self.shortfall(WriteClass::Logs, margin) > 0
    }

    /// Returns how many more bytes must be free for this write. Some network file systems report no size;
    /// they have no budget.
    fn shortfall(self, class: WriteClass, bytes: u64) -> u64 {
        let needed = self.min_free(class).saturating_add(bytes.max(1));
        if self.total == 0 { 0 } else { needed.saturating_sub(self.free) }
    }
}

/// A file or directory that can be evicted.
#[derive(Clone, Debug)]
pub struct CacheEntry {
    pub path: PathBuf,
    /// The time of its last use.
    pub last_used: SystemTime,
    /// Its size, if it is the only copy of its data. `None` if it can be fetched again.
    pub unique_bytes: Option<u64>,
}

/// Data that may be deleted to make room.
pub trait EvictableCache: Send + Sync {
    /// The directory that holds the entries.
    fn dir(&self) -> &Path;
    /// Lists the entries that can be evicted now.
    fn entries(&self) -> Vec<CacheEntry>;
    /// Deletes an entry, unless it has come into use. Returns whether it did. Must not call [`claim`].
    fn evict(&self, entry: &Path) -> io::Result<bool>;
}

/// Offers a cache for eviction until it is dropped.
pub fn register<C: EvictableCache + 'static>(cache: &Arc<C>) {
    let mut caches = CACHES.lock().unwrap_or_else(PoisonError::into_inner);
    caches.retain(|known| known.strong_count() > 0);
    caches.push(Arc::<C>::downgrade(cache));
}

/// Space that is set aside for a write. Drop it when the bytes are written.
#[derive(Debug)]
pub struct SpaceClaim(u64);

impl Drop for SpaceClaim {
    fn drop(&mut self) {
        CLAIMED.fetch_sub(self.0, Relaxed);
    }
}

/// Sets space aside for a write below `dir`, and evicts cached data if necessary. May block.
///
/// Fails with [`io::ErrorKind::StorageFull`] if the write would take from the reserve.
pub fn claim(dir: &Path, class: WriteClass, bytes: u64) -> io::Result<SpaceClaim> {
    // Concurrent writers must not all count on the same free bytes.
    let total_claimed = CLAIMED.fetch_add(bytes, Relaxed).saturating_add(bytes);
    let claim = SpaceClaim(bytes);
    let space = evict_until_available(dir, class, |_| total_claimed)?;
    if space.shortfall(class, total_claimed) == 0 {
        return Ok(claim);
    }
    let message = format!(
        "the disk is full: {} MiB are free, and {} MiB are reserved for the keyspace",
        space.free >> 20,
        space.min_free(class) >> 20
    );
    Err(io::Error::new(io::ErrorKind::StorageFull, message))
}

/// Evicts cached data proactively, because writers in other processes cannot evict it. Returns the
/// remaining space. May block.
pub fn keep_headroom(dir: &Path) -> io::Result<DiskSpace> {
    evict_until_available(dir, WriteClass::Logs, |space| reserve(space.total) / 8)
}

/// Evicts cached data until `bytes` are free above the reserve, and returns whether they are. May
/// block.
pub fn make_room(dir: &Path, bytes: u64) -> io::Result<bool> {
    let space = evict_until_available(dir, WriteClass::Logs, |_| bytes)?;
    Ok(space.shortfall(WriteClass::Logs, bytes) == 0)
}

/// Evicts entries on the file system of `dir` until there is enough space or none are left.
fn evict_until_available(
    dir: &Path,
    class: WriteClass,
    required_bytes: impl Fn(DiskSpace) -> u64,
) -> io::Result<DiskSpace> {
    let shortfall = |space: DiskSpace| space.shortfall(class, required_bytes(space));
    let space = DiskSpace::measure(dir)?;
    if shortfall(space) == 0 {
        return Ok(space);
    }
    let device = |dir: &Path| dir.metadata().map(|dir| dir.dev()).ok();
    let registered = CACHES.lock().unwrap_or_else(PoisonError::into_inner);
    let mut caches: Vec<_> = registered.iter().filter_map(Weak::upgrade).collect();
    caches.retain(|cache| device(cache.dir()) == device(dir));
    let count = evict_oldest(&caches, class, || DiskSpace::measure(dir).map_or(0, shortfall));
    let space = DiskSpace::measure(dir)?;
    if count > 0 {
        tracing::info!(
            count,
            free_bytes = space.free,
            reserve_bytes = reserve(space.total),
            "the disk is nearly full: evicted the oldest job output and unused images"
        );
    }
    Ok(space)
}

/// Returns the number of entries that were evicted.
fn evict_oldest(
    caches: &[Arc<dyn EvictableCache>],
    class: WriteClass,
    shortfall: impl Fn() -> u64,
) -> usize {
    let mut entries = Vec::new();
    for cache in caches {
        entries.extend(cache.entries().into_iter().map(|entry| (entry, cache)));
    }
    entries.sort_by(|(a, _), (b, _)| (a.last_used, &a.path).cmp(&(b.last_used, &b.path)));
    let mut unique: u64 = entries.iter().filter_map(|(entry, _)| entry.unique_bytes).sum();
    let mut count = 0;
    for (CacheEntry { path, unique_bytes, .. }, cache) in entries {
        let missing = shortfall();
        if missing == 0 {
            break;
        }
        // Do not evict job output for an upload that would be refused anyway.
        if class == WriteClass::Bulk && unique_bytes.is_some() && unique < missing {
            continue;
        }
        unique -= unique_bytes.unwrap_or(0);
        match cache.evict(&path) {
            Ok(evicted) => count += usize::from(evicted),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => {
                tracing::warn!(file = %path.display(), error = %e, "cannot delete a cached file to free disk space")
            }
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const MIB: u64 = 1 << 20;

    #[test]
    fn reserve_scales_with_disk_size() {
        let reserves = [100, 250, 900, 5_000, 1_000_000].map(|mib| reserve(mib * MIB) / MIB);
        assert_eq!(reserves, [40, 96, 96, 500, 1_024]);
    }

    #[test]
    fn bulk_writes_stop_before_logs_do() {
        let space = |free| DiskSpace { total: 250 * MIB, free: free * MIB };
        let fits = |free| {
            [WriteClass::Bulk, WriteClass::Logs].map(|class| space(free).shortfall(class, MIB) == 0)
        };
        assert_eq!([fits(121), fits(120), fits(96)], [[true, true], [false, true], [false, false]]);
        assert_eq!(DiskSpace { total: 0, free: 0 }.shortfall(WriteClass::Bulk, MIB), 0);
    }

    #[test]
    fn full_disk_needs_a_margin_to_recover() {
        let is_full =
            |free: u64, was| DiskSpace { total: 250 * MIB, free: free * MIB }.is_full(was);
        assert_eq!([96, 97, 102].map(|free| is_full(free, false)), [true, false, false]);
        assert_eq!([96, 97, 102].map(|free| is_full(free, true)), [true, true, false]);
        assert!(!DiskSpace { total: 0, free: 0 }.is_full(false));
    }

    #[test]
    fn write_larger_than_free_space_is_rejected() {
        let refused =
            claim(Path::new("."), WriteClass::Bulk, 1 << 60).expect_err("no disk is so large");
        assert_eq!(refused.kind(), io::ErrorKind::StorageFull);
        assert_eq!(CLAIMED.load(Relaxed), 0);
    }

    /// Entries are named by their time of use; the one named `2` is in use.
    struct Fake(&'static [u64], Arc<Mutex<Vec<PathBuf>>>);

    impl EvictableCache for Fake {
        fn dir(&self) -> &Path {
            Path::new(".")
        }

        fn entries(&self) -> Vec<CacheEntry> {
            let entry = |used: &u64| CacheEntry {
                path: used.to_string().into(),
                last_used: SystemTime::UNIX_EPOCH + Duration::from_secs(*used),
                unique_bytes: Some(1),
            };
            self.0.iter().map(entry).collect()
        }

        fn evict(&self, entry: &Path) -> io::Result<bool> {
            let unused = entry != Path::new("2");
            self.1
                .lock()
                .expect("the lock is not poisoned")
                .extend(unused.then(|| entry.to_owned()));
            Ok(unused)
        }
    }

    #[test]
    fn eviction_is_lru_across_caches_and_minimal() {
        let evicted = Arc::new(Mutex::new(Vec::new()));
        let cache = |used| Arc::new(Fake(used, evicted.clone())) as Arc<dyn EvictableCache>;
        let caches = [cache(&[6, 1, 4]), cache(&[5, 3, 2])];
        assert_eq!(evict_oldest(&caches, WriteClass::Bulk, || 7), 0, "all of them are not enough");
        let shortfall = || 3 - evicted.lock().expect("the lock is not poisoned").len() as u64;
        assert_eq!(evict_oldest(&caches, WriteClass::Bulk, shortfall), 3);
        assert_eq!(
            *evicted.lock().expect("the lock is not poisoned"),
            ["1", "3", "4"].map(PathBuf::from)
        );
    }
}
