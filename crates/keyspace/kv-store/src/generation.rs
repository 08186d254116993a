//! A generation: one LSM tree in one directory, with its flush and compaction threads.
//!
//! **Invariants**
//! - Only the writer inserts and seals. Any thread may flush, and one compacts.
//! - A memtable leaves the list only after its tables are in the tree. A reader that takes the list
//!   first and a sequence number afterwards misses nothing.
//! - Only flushing and compaction wait for the tree's lock: see [`TableSet`].
//! - No data visible at a pinned sequence number is dropped.
//! - Dropping [`Workers`] stops and joins the threads.

mod full_disk;

use crate::memtable::Memtable;
use crate::options::{DiskOptions, TABLE_BYTES};
use crate::retired::RetiredTable;
use crate::tables::TableSet;
use crate::throttle::SEALED_MAX;
use bytes::Bytes;
use lsm_tree::compaction::Leveled;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, SeqNo, SequenceNumberCounter, ValueType};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use synod_kv_state::{Space, StoreBatch, StoreError};

/// The Unix nice value for flushing and compaction. With a higher value they would fall behind on a
/// busy machine, and eventually stall clients.
const WORKERS_NICE: i32 = 5;
/// The maximum time that a flush waits for views to release a flushed memtable, so that the flush
/// thread frees it instead of the writer.
const MEMTABLE_RELEASE_TIMEOUT: Duration = Duration::from_millis(50);
/// The number of level 0 runs that triggers a merge into level 1.
const L0_RUNS: u8 = 4;

/// Maximum writes per table of a sorted batch. A table's filter is built in memory.
const SORTED_TABLE_WRITES_MAX: usize = if cfg!(test) { 100 } else { 500_000 };

/// The sequence numbers pinned by views, with reference counts.
#[derive(Default)]
pub(crate) struct PinnedSeqnos(Mutex<BTreeMap<SeqNo, usize>>);

impl PinnedSeqnos {
    pub(crate) fn add(&self, seqno: SeqNo) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(seqno).or_default() += 1;
    }

    pub(crate) fn remove(&self, seqno: SeqNo) {
        let mut pins = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(n) = pins.get_mut(&seqno) {
            *n -= 1;
            if *n == 0 {
                pins.remove(&seqno);
            }
        }
    }

    fn seqnos(&self) -> Vec<SeqNo> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).keys().copied().collect()
    }

    fn lowest(&self) -> Option<SeqNo> {
        let pins = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        pins.first_key_value().map(|(seqno, _)| *seqno)
    }
}

/// The data not yet flushed to tables.
#[derive(Clone, Default)]
pub(crate) struct Memtables {
    pub(crate) active: Arc<Memtable>,
    /// Oldest first.
    pub(crate) sealed: Vec<Arc<Memtable>>,
}

/// The outcome of one step of compaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Merge {
    Done,
    NotNeeded,
    /// The disk is full, and the tree is as it was.
    NoSpace,
}

/// One LSM tree and its memtables.
pub(crate) struct Generation {
    tree: AnyTree,
    tables: Mutex<Arc<TableSet>>,
    /// The tables whose blocks may still be in the cache. The lock also serializes updates of `tables`, so
    /// that an older list never replaces a newer one.
    retired: Mutex<Vec<RetiredTable>>,
    memtables: Mutex<Arc<Memtables>>,
    pub(crate) pins: PinnedSeqnos,
    pub(crate) number: u64,
    path: PathBuf,
    seqno: SequenceNumberCounter,
    memtable_bytes: u64,
    /// The first flush or compaction error. Once it is set, commits fail too.
    failed: Mutex<Option<StoreError>>,
    /// Whether this generation is superseded. Its directory is then removed with the last view.
    obsolete: AtomicBool,
}

impl Generation {
    pub(crate) fn open(
        root: &Path,
        number: u64,
        options: &DiskOptions,
    ) -> Result<Arc<Generation>, StoreError> {
        let path = generation_dir(root, number);
        let seqno = SequenceNumberCounter::default();
        let visible = SequenceNumberCounter::default();
        let config = options.config(&path, seqno.clone(), visible.clone());
        let tree = config.open().map_err(|e| tree_error("opening the tree", &path, e))?;
        // 0 is the sequence number of the first version of an opened tree;
        // views must be above it.
        let next = tree.get_highest_persisted_seqno().map_or(1, |seqno| seqno + 1);
        seqno.set(next);
        visible.set(next);
        Ok(Arc::new(Generation {
            tables: Mutex::new(Arc::new(TableSet::capture(&tree))),
            retired: Mutex::default(),
            tree,
            memtables: Mutex::default(),
            pins: PinnedSeqnos::default(),
            number,
            path,
            seqno,
            memtable_bytes: options.memtable_bytes,
            failed: Mutex::default(),
            obsolete: AtomicBool::new(false),
        }))
    }

    /// Returns the sequence number at which all inserted data is visible. Only the writer may call
    /// this, between batches.
    pub(crate) fn current_seqno(&self) -> SeqNo {
        self.seqno.get()
    }

    /// Returns the garbage collection watermark. Data visible at or above it must be kept.
    fn watermark(&self) -> SeqNo {
        self.pins.lowest().unwrap_or_else(|| self.seqno.get()).saturating_sub(1)
    }

    /// Inserts a batch and seals the memtable if it is full. Returns the bytes added and whether it
    /// was sealed.
    pub(crate) fn insert(&self, batch: StoreBatch) -> (u64, bool) {
        let memtables = self.memtables();
        let before = memtables.active.bytes();
        memtables.active.insert(batch, self.seqno.next(), &self.pins.seqnos());
        let bytes = memtables.active.bytes();
        (bytes.saturating_sub(before), bytes >= self.memtable_bytes && self.seal())
    }

    /// Returns the current set of tables.
    pub(crate) fn tables(&self) -> Arc<TableSet> {
        Arc::clone(&self.tables.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Refreshes the cached set of tables.
    fn refresh_tables(&self) {
        let mut retired = self.retired.lock().unwrap_or_else(PoisonError::into_inner);
        let old = self.tables();
        let new = Arc::new(TableSet::capture(&self.tree));
        let kept = BTreeSet::from_iter(new.all.iter().map(|table| table.id()));
        *self.tables.lock().unwrap_or_else(PoisonError::into_inner) = new;

        let merged = old.all.iter().filter(|table| !kept.contains(&table.id()));
        retired.extend(merged.map(|table| RetiredTable::new(self.tree.id(), table)));
        for table in retired.extract_if(.., |table| !table.is_in_use()) {
            table.evict(&self.tree.tree_config().cache);
        }
    }

    /// Returns the size of the block cache in bytes.
    pub(crate) fn cache_bytes(&self) -> u64 {
        self.tree.tree_config().cache.size()
    }

    /// Returns the current memtables.
    pub(crate) fn memtables(&self) -> Arc<Memtables> {
        Arc::clone(&self.memtables.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn change_memtables(&self, change: impl FnOnce(&mut Memtables)) {
        let mut memtables = self.memtables.lock().unwrap_or_else(PoisonError::into_inner);
        change(Arc::make_mut(&mut memtables));
    }

    /// Seals the active memtable, so that a flush covers all inserted data. Returns false if it was
    /// empty.
    pub(crate) fn seal(&self) -> bool {
        let active = Arc::clone(&self.memtables().active);
        let has_data = !active.is_empty();
        if has_data {
            active.merge_all_buffered();
            self.change_memtables(|m| m.sealed.push(std::mem::take(&mut m.active)));
        }
        has_data
    }

    /// Flushes the sealed memtables. On success, all data sealed before the call is durable.
    pub(crate) fn flush(&self) -> Result<(), StoreError> {
        let _guard = self.tree.get_flush_lock();
        // After a failure, the disk may name a version that memory lacks. A flush would overwrite it.
        self.check()?;
        // Ignore memtables sealed after this point, or the loop would never end under load.
        let sealed = self.memtables().sealed.clone();
        for oldest in sealed {
            let flushed = self.flush_one(&oldest);
            flushed.map_err(|e| self.fail(tree_error("flushing", &self.path, e)))?;
            self.refresh_tables();
            self.change_memtables(|m| drop(m.sealed.remove(0)));
            let started = Instant::now();
            while Arc::strong_count(&oldest) > 1 && started.elapsed() < MEMTABLE_RELEASE_TIMEOUT {
                std::thread::sleep(Duration::from_millis(2));
            }
        }
        Ok(())
    }

    fn flush_one(&self, memtable: &Memtable) -> lsm_tree::Result<()> {
        let tables = memtable.with_newest(|pairs| {
            let pairs = pairs
                .map(|(space, key, seqno, value)| Ok(tree_entry(space, key, seqno, value.clone())));
            self.tree.flush_to_tables(pairs)
        })?;
        match tables {
            Some((tables, _)) => {
                self.tree.register_tables(&tables, None, None, &[], self.watermark())
            }
            None => Ok(()),
        }
    }

    /// Writes a sorted batch straight to tables, atomically and durably. Only the writer may call
    /// this.
    pub(crate) fn insert_sorted(
        &self,
        ops: impl Iterator<Item = (Space, Bytes, Option<Bytes>)>,
    ) -> Result<(), StoreError> {
        // Memtables shadow tables, and the disk must hold all earlier batches before this one.
        self.seal();
        self.flush()?;

        // Until they are registered, these tables look like the output of a failed merge.
        let _guard = self.tree.get_flush_lock();
        self.check()?;

        let written = self.write_run(ops, self.seqno.next());
        written.map_err(|e| self.fail(tree_error("writing a large batch", &self.path, e)))?;
        self.refresh_tables();
        Ok(())
    }

    /// Writes tables and adds them to the tree in one step. After a crash before that step, opening
    /// the tree removes their files.
    fn write_run(
        &self,
        ops: impl Iterator<Item = (Space, Bytes, Option<Bytes>)>,
        seqno: SeqNo,
    ) -> lsm_tree::Result<()> {
        let entries = ops.map(|(space, key, value)| Ok(tree_entry(space, &key, seqno, value)));
        let mut entries = entries.fuse().peekable();
        let mut run = Vec::new();
        while entries.peek().is_some() {
            let part = entries.by_ref().take(SORTED_TABLE_WRITES_MAX);
            if let Some((tables, _)) = self.tree.flush_to_tables(part)? {
                run.extend(tables);
            }
        }
        self.tree.register_tables(&run, None, None, &[], self.watermark())
    }

    /// Compacts until there is nothing to do.
    fn compact(&self, stop: &AtomicBool) -> Result<(), StoreError> {
        while !stop.load(Ordering::Relaxed) {
            match self.merge_once()? {
                Merge::Done => {}
                Merge::NotNeeded => break,
                Merge::NoSpace => self.await_room_to_merge(stop),
            }
        }

        Ok(())
    }

    fn merge_once(&self) -> Result<Merge, StoreError> {
        // After a failure, the disk may name a version that memory lacks. A merge would overwrite it.
        self.check()?;

        let strategy =
            Leveled::default().with_l0_threshold(L0_RUNS).with_table_target_size(TABLE_BYTES);
        let version = self.tree.current_version().id();
        let before = self.inventory();

        match self.tree.compact(Arc::new(strategy), self.watermark()) {
            Ok(()) if self.tree.current_version().id() == version => Ok(Merge::NotNeeded),
            Ok(()) => {
                self.refresh_tables();
                Ok(Merge::Done)
            }
            Err(lsm_tree::Error::Io(e)) if synod_disk::is_out_of_space(&e) => {
                let _guard = self.tree.get_flush_lock();
                self.check()?;

                match before.and_then(|before| self.discard_merge(&before)) {
                    Ok(true) => Ok(Merge::NoSpace),
                    Ok(false) | Err(_) => Err(self.fail(io_error("compacting", &self.path, &e))),
                }
            }
            Err(e) => Err(self.fail(tree_error("compacting", &self.path, e))),
        }
    }

    fn fail(&self, error: StoreError) -> StoreError {
        let mut failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        failed.get_or_insert_with(|| error.clone());
        error
    }

    pub(crate) fn check(&self) -> Result<(), StoreError> {
        let failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        failed.as_ref().map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Blocks while too many memtables are sealed, which bounds memory use.
    pub(crate) fn wait_for_flush(&self) -> Result<(), StoreError> {
        while self.memtables().sealed.len() > SEALED_MAX {
            self.check()?;
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Returns the number of level 0 runs and of sealed memtables.
    pub(crate) fn backlog(&self) -> (usize, usize) {
        (self.tables().runs, self.memtables().sealed.len())
    }

    /// Marks the directory for removal once the last reader is gone.
    pub(crate) fn retire(&self) {
        self.obsolete.store(true, Ordering::Relaxed);
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        if self.obsolete.load(Ordering::Relaxed) {
            // Anything that cannot be removed now is removed on the next open.
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

/// Returns a generation's directory.
pub(crate) fn generation_dir(root: &Path, number: u64) -> PathBuf {
    root.join(format!("generation-{number}"))
}

/// Returns the tree key, which is `key` prefixed with its key space.
pub(crate) fn tree_key(space: Space, key: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(1 + key.len());
    out.push(space as u8);
    out.extend_from_slice(key);
    out.into()
}

/// Returns the tree's entry for a write. A value of `None` is a tombstone.
fn tree_entry(space: Space, key: &[u8], seqno: SeqNo, value: Option<Bytes>) -> InternalValue {
    let key = tree_key(space, key);
    match value {
        Some(value) => InternalValue::from_components(key, value, seqno, ValueType::Value),
        None => InternalValue::new_tombstone(key, seqno),
    }
}

/// Classifies a tree error as an I/O error or as corruption.
pub(crate) fn tree_error(operation: &str, path: &Path, error: lsm_tree::Error) -> StoreError {
    match error {
        lsm_tree::Error::Io(e) => io_error(operation, path, &e),
        other => StoreError::corrupt(format!(
            "{operation} in {} failed: {}",
            path.display(),
            describe_corruption(&other)
        )),
    }
}

/// Describes a corruption error.
pub(crate) fn describe_corruption(error: &lsm_tree::Error) -> String {
    match error {
        lsm_tree::Error::ChecksumMismatch { .. } => "a checksum does not match".into(),
        lsm_tree::Error::Decompress(_) => "a block cannot be decompressed".into(),
        other => other.to_string(),
    }
}

/// Creates an I/O error that names the operation and the path.
pub(crate) fn io_error(operation: &str, path: &Path, error: &std::io::Error) -> StoreError {
    synod_disk::note_fatal(error);

    let message = format!("{operation} in {} failed: {error}", path.display());
    match synod_disk::is_out_of_space(error) {
        true => StoreError { message, remedy: "free some space: nothing acknowledged was lost" },
        false => StoreError::io(message),
    }
}

/// The threads of a generation: one flushes, one compacts, so that a long
/// compaction does not hold up flushing.
pub(crate) struct Workers {
    /// The only strong reference to the wakeup channel. Set to `None` to stop the threads.
    wake: Option<Arc<SyncSender<()>>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Workers {
    pub(crate) fn start(generation: &Arc<Generation>) -> Result<Workers, StoreError> {
        let (wake, sealed) = sync_channel(1);
        let (flushed, compact) = sync_channel(1);
        // The previous run may have left compaction work.
        let _ = flushed.try_send(());
        let stop = Arc::new(AtomicBool::new(false));
        let mut workers =
            Workers { wake: Some(Arc::new(wake)), stop: Arc::clone(&stop), threads: Vec::new() };
        let shared = Arc::clone(generation);
        workers.spawn("state-flush", move || {
            // Run at lower priority. Commits wait only if flushing falls far behind.
            let _ = rustix::process::nice(WORKERS_NICE);
            flush_loop(&shared, &sealed, &flushed);
        })?;
        let shared = Arc::clone(generation);
        workers.spawn("state-compact", move || {
            let _ = rustix::process::nice(WORKERS_NICE);
            while compact.recv().is_ok() && shared.compact(&stop).is_ok() {}
        })?;
        Ok(workers)
    }

    fn spawn(&mut self, name: &str, run: impl FnOnce() + Send + 'static) -> Result<(), StoreError> {
        let thread = std::thread::Builder::new().name(name.into()).spawn(run);
        let thread = thread.map_err(|e| StoreError::io(format!("starting thread {name}: {e}")))?;
        self.threads.push(thread);
        Ok(())
    }

    /// Wakes the workers after a memtable was sealed, or was flushed by another thread.
    pub(crate) fn wake(&self) {
        if let Some(wake) = &self.wake {
            // A full channel means that a wakeup is already pending.
            let _ = wake.try_send(());
        }
    }

    /// Returns a weak handle that acts like [`Workers::wake`] without keeping the threads alive.
    pub(crate) fn waker(&self) -> Weak<SyncSender<()>> {
        self.wake.as_ref().map(Arc::downgrade).unwrap_or_default()
    }
}

fn flush_loop(generation: &Generation, sealed: &Receiver<()>, flushed: &SyncSender<()>) {
    while sealed.recv().is_ok() && generation.flush().is_ok() {
        let _ = flushed.try_send(());
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.wake = None;
        for thread in self.threads.drain(..) {
            // In a node, a worker's panic has already aborted the process.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{DiskOptions, DiskStore};
    use bytes::Bytes;
    use lsm_tree::AbstractTree;
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::time::Duration;
    use synod_kv_state::{Space, Store, StoreBatch, StoreRead};

    /// The batch spans several tables. A panic in its iterator simulates a crash.
    #[test]
    fn sorted_batch_is_atomic_across_crashes() {
        const KEYS: usize = 350;
        let key = |n: usize| Bytes::from(format!("{n:04}"));
        let count = |view: &crate::DiskView| view.count(Space::Latest, b"", None).unwrap();
        for crash_at in [0, 1, 100, 101, 250, KEYS - 1, KEYS] {
            let dir = tempfile::tempdir().unwrap();
            let open = || DiskStore::open(dir.path(), DiskOptions::default()).unwrap();
            let mut store = open();
            let mut batch = StoreBatch::default();
            (0..KEYS).for_each(|n| batch.put(Space::Latest, key(n), "value"));
            store.commit(batch).unwrap();
            let before = store.view();
            let removals = (0..KEYS).map(|n| {
                assert_ne!(n, crash_at, "the simulated crash");
                (Space::Latest, key(n), None)
            });
            let done = catch_unwind(AssertUnwindSafe(|| store.commit_sorted(removals)));
            assert_eq!(done.ok(), (crash_at == KEYS).then_some(Ok(())));
            let left = if crash_at == KEYS { 0 } else { KEYS as u64 };
            assert_eq!((count(&before), count(&store.view())), (KEYS as u64, left));
            drop((before, store));
            assert_eq!(count(&open().view()), left, "after a crash at {crash_at}");
        }
    }

    /// Holding the lock simulates a slow disk, where syncing the list of tables takes a long time.
    #[test]
    fn reads_and_writes_never_wait_for_tree_lock() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = DiskStore::open(dir.path(), DiskOptions::default()).unwrap();
        let put = |store: &mut DiskStore, key: &'static str| {
            let mut batch = StoreBatch::default();
            batch.put(Space::Latest, key, "value");
            store.commit(batch).unwrap();
        };
        put(&mut store, "in a table");
        store.syncer()().unwrap();
        let generation = store.generation();
        let lock = generation.tree.get_version_history_lock();
        let (done, is_done) = std::sync::mpsc::channel();
        let other = std::thread::spawn(move || {
            put(&mut store, "in memory");
            let view = store.view();
            let found = view.get(Space::Latest, b"in a table").unwrap();
            let pairs = view.scan(Space::Latest, b"", None, false).count();
            let size = store.size();
            done.send((found.is_some(), pairs, size.on_disk > 0)).expect("somebody waits");
            store
        });
        let seen = is_done.recv_timeout(Duration::from_secs(20));
        drop(lock);
        assert_eq!(seen, Ok((true, 2, true)));
        drop(other.join().expect("no panic"));
    }
}
