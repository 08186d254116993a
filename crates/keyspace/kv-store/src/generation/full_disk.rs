//! Lets the background work of a generation wait for free space, while commits and reads go on.
//!
//! **Invariants**
//! - A failed merge's tables are deleted only if the disk still names the version that is in memory.
//! - The next attempt writes new tables, so nothing rests on a file whose sync has failed.

use super::Generation;
use lsm_tree::AbstractTree;
use lsm_tree::file::{CURRENT_VERSION_FILE, TABLES_FOLDER};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io, thread};
use synod_disk::{DiskSpace, has_room};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Room for a table's index and filter, and for the list of tables.
const MARGIN_BYTES: u64 = 1 << 20;
/// Each attempt at a merge may fill the disk again, so it waits until this much more is free.
const MERGE_GAIN_BYTES: u64 = 16 << 20;
const MERGE_DELAY_MIN: Duration = Duration::from_secs(5);
/// Deleted keys can make a merge fit although no space was freed.
const MERGE_DELAY_MAX: Duration = Duration::from_secs(600);

/// The IDs of the tables at one moment.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Inventory {
    /// Those that have a file. Views may still read some that have left the tree.
    files: BTreeSet<u64>,
    live: BTreeSet<u64>,
}

impl Generation {
    pub(super) fn inventory(&self) -> io::Result<Inventory> {
        let mut files = BTreeSet::new();
        for entry in fs::read_dir(self.path.join(TABLES_FOLDER))? {
            files.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u64>().ok()));
        }

        let version = self.tree.current_version();
        let live = version.iter_tables().map(|table| table.id()).collect();
        Ok(Inventory { files, live })
    }

    /// Deletes the output of a failed merge. Returns false if the merge may have taken effect, which only
    /// opening the tree again can settle. The caller must hold the flush lock.
    pub(super) fn discard_merge(&self, before: &Inventory) -> io::Result<bool> {
        let now = self.inventory()?;
        let pointer = fs::read(self.path.join(CURRENT_VERSION_FILE))?;
        let version = self.tree.current_version().id().to_le_bytes();
        if !pointer.starts_with(&version) || !before.live.is_subset(&now.live) {
            return Ok(false);
        }

        // Flushes may have added live tables meanwhile.
        for id in now.files.difference(&before.files).filter(|id| !now.live.contains(*id)) {
            fs::remove_file(self.path.join(TABLES_FOLDER).join(id.to_string()))?;
        }

        Ok(true)
    }

    /// If the disk cannot be measured, the write itself finds out.
    fn lacks_room(&self, bytes: u64) -> bool {
        matches!(has_room(&self.path, bytes + MARGIN_BYTES), Ok(false))
    }

    pub(super) fn await_room_to_merge(&self, stop: &AtomicBool) {
        tracing::warn!(file = %self.path.display(), "the disk is full: a merge of the state's tables waits for free space");

        let started = Instant::now();
        let mut needed = self.tables().bytes;
        if let Ok(space) = DiskSpace::measure(&self.path) {
            needed = needed.min(space.free.saturating_add(MERGE_GAIN_BYTES));
        }

        while !stop.load(Ordering::Relaxed)
            && started.elapsed() < MERGE_DELAY_MAX
            && (started.elapsed() < MERGE_DELAY_MIN || self.lacks_room(needed))
        {
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Blocks until the sealed memtables fit on the disk, or `is_wanted` returns false.
    pub(crate) fn await_room_to_flush(&self, is_wanted: &dyn Fn() -> bool) {
        let must_wait = || {
            let bytes: u64 = self.memtables().sealed.iter().map(|sealed| sealed.bytes()).sum();
            bytes > 0 && self.lacks_room(bytes) && self.check().is_ok() && is_wanted()
        };
        if !must_wait() {
            return;
        }

        let file = self.path.display();
        tracing::warn!(%file, "the disk is full: a flush of the state waits for free space, and the journal keeps the writes");
        while must_wait() {
            thread::sleep(POLL_INTERVAL);
        }
        tracing::info!(%file, "a flush of the state no longer waits for free space");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generation::Merge;
    use crate::{DiskOptions, DiskView};
    use synod_kv_state::{Space, StoreBatch, StoreRead};

    /// Adds a table that overlaps all others, and has one key of its own.
    fn add_table(generation: &Generation, number: u64) {
        let mut batch = StoreBatch::default();
        for key in ["a".to_owned(), format!("m{number}"), "z".to_owned()] {
            batch.put(Space::Latest, bytes::Bytes::from(key), "value");
        }

        generation.insert(batch);
        generation.seal();
        generation.flush().unwrap();
    }

    #[test]
    fn merge_that_meets_a_full_disk_leaves_nothing_and_is_repeated() {
        const TABLES: u64 = 8;
        let dir = tempfile::tempdir().unwrap();
        let open = || Generation::open(dir.path(), 1, &DiskOptions::default()).unwrap();
        let generation = open();
        (0..TABLES).for_each(|number| add_table(&generation, number));

        let before = generation.inventory().unwrap();
        let list = generation.path.join(format!("v{}", generation.tree.current_version().id() + 1));
        std::os::unix::fs::symlink("/dev/full", &list).unwrap();
        assert_eq!(generation.merge_once(), Ok(Merge::NoSpace));
        assert_eq!(generation.inventory().unwrap(), before);

        fs::remove_file(list).unwrap();
        add_table(&generation, TABLES);
        assert_eq!(generation.merge_once(), Ok(Merge::Done));
        assert_eq!(generation.inventory().unwrap().live.len(), 1);

        drop(generation);
        assert_eq!(DiskView::pin(&open()).count(Space::Latest, b"", None).unwrap(), TABLES + 3);
    }

    #[test]
    fn tables_that_the_disk_may_name_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let generation = Generation::open(dir.path(), 1, &DiskOptions::default()).unwrap();
        let before = generation.inventory().unwrap();
        let output = generation.path.join(TABLES_FOLDER).join("99");

        add_table(&generation, 0);
        let flushed = generation.inventory().unwrap();
        fs::write(&output, "merged").unwrap();
        assert!(generation.discard_merge(&before).unwrap());
        assert_eq!(generation.inventory().unwrap(), flushed);

        // The pointer was renamed into place, and then its sync failed.
        let next = generation.tree.current_version().id() + 1;
        fs::write(&output, "merged").unwrap();
        fs::write(generation.path.join(CURRENT_VERSION_FILE), next.to_le_bytes()).unwrap();
        assert!(!generation.discard_merge(&before).unwrap() && output.exists());
    }
}
