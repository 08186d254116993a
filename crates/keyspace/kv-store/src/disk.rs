//! The on-disk store: selects the current generation and stages the next.
//!
//! **Directory layout**: `LOCK` (held while open), `CURRENT` (the current generation's number) and
//! `generation-N/`. Opening removes all other generations, which are either superseded or left over
//! from aborted staging.

use crate::generation::{Generation, Workers, generation_dir, io_error};
use crate::options::DiskOptions;
use crate::throttle::{self, WriteThrottle};
use crate::view::DiskView;
use bytes::Bytes;
use std::fs::{self, File, TryLockError};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use synod_kv_state::{Space, Store, StoreBacklog, StoreBatch, StoreError, StoreSize, Syncer};

const CURRENT: &str = "CURRENT";

/// The on-disk implementation of the state machine's store.
pub struct DiskStore {
    // Declared before `generation`, so that the threads stop before it is dropped.
    workers: Workers,
    generation: Arc<Generation>,
    staged: Option<(Workers, Arc<Generation>)>,
    throttle: WriteThrottle,
    /// The total time that commits were throttled.
    throttled_us: u64,
    root: PathBuf,
    options: DiskOptions,
    _lock: File,
}

impl DiskStore {
    /// Opens the store in directory `root`, creating it if missing.
    pub fn open(root: impl AsRef<Path>, options: DiskOptions) -> Result<DiskStore, StoreError> {
        let root = root.as_ref().to_path_buf();
        fs::create_dir_all(&root).map_err(|e| io_error("creating the directory", &root, &e))?;
        let lock = lock(&root)?;
        let number = match read_current(&root)? {
            Some(number) => number,
            // `CURRENT` is written before the first generation, so it was lost and any generation
            // could be the current one.
            None if !generations(&root)?.is_empty() => {
                let missing = root.join(CURRENT);
                return Err(StoreError::corrupt(format!("{} is missing", missing.display())));
            }
            None => {
                set_current(&root, 1)?;
                1
            }
        };
        remove_other_generations(&root, number)?;
        let generation = Generation::open(&root, number, &options)?;
        let workers = Workers::start(&generation)?;
        let staged = None;
        let throttle = WriteThrottle::default();
        let throttled_us = 0;
        Ok(DiskStore {
            workers,
            generation,
            staged,
            throttle,
            throttled_us,
            root,
            options,
            _lock: lock,
        })
    }

    /// Like [`Store::syncer`], but waits while the disk has no room for the flush. It is for a caller whose
    /// journal keeps the writes meanwhile.
    pub fn waiting_syncer(&self) -> Syncer {
        let sync = self.syncer();
        let generation = Arc::clone(&self.generation);
        let waker = self.workers.waker();

        Box::new(move || {
            generation.await_room_to_flush(&|| waker.strong_count() > 0);
            sync()
        })
    }
}

#[cfg(test)]
impl DiskStore {
    pub(crate) fn generation(&self) -> Arc<Generation> {
        Arc::clone(&self.generation)
    }
}

fn lock(root: &Path) -> Result<File, StoreError> {
    let path = root.join("LOCK");
    let file = File::create(&path).map_err(|e| io_error("creating the lock file", root, &e))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StoreError {
            message: format!("{} is in use by another process", root.display()),
            remedy: "stop the other process or choose another data directory",
        }),
        Err(TryLockError::Error(e)) => Err(io_error("locking", root, &e)),
    }
}

fn read_current(root: &Path) -> Result<Option<u64>, StoreError> {
    let path = root.join(CURRENT);
    match fs::read_to_string(&path) {
        Ok(text) => {
            let number = text.trim().parse();
            let not_a_number = |_| {
                StoreError::corrupt(format!(
                    "{} does not contain a valid generation number",
                    path.display()
                ))
            };
            number.map(Some).map_err(not_a_number)
        }
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(io_error("reading CURRENT", root, &e)),
    }
}

/// Sets the current generation atomically and durably.
fn set_current(root: &Path, number: u64) -> Result<(), StoreError> {
    let write = || -> std::io::Result<()> {
        let new = root.join("CURRENT.new");
        let mut file = File::create(&new)?;
        writeln!(file, "{number}")?;
        file.sync_all()?;
        fs::rename(&new, root.join(CURRENT))?;
        File::open(root)?.sync_all()
    };
    write().map_err(|e| io_error("writing CURRENT", root, &e))
}

/// Lists the directories of all generations.
fn generations(root: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let entries = fs::read_dir(root).and_then(|entries| entries.collect::<Result<Vec<_>, _>>());
    let mut entries = entries.map_err(|e| io_error("listing generations", root, &e))?;
    entries.retain(|entry| entry.file_name().to_string_lossy().starts_with("generation-"));
    Ok(entries.iter().map(fs::DirEntry::path).collect())
}

fn remove_other_generations(root: &Path, number: u64) -> Result<(), StoreError> {
    let keep = generation_dir(root, number);
    for path in generations(root)?.iter().filter(|path| **path != keep) {
        fs::remove_dir_all(path)
            .map_err(|e| io_error("removing an old generation directory", root, &e))?;
    }
    Ok(())
}

fn no_staging() -> StoreError {
    StoreError::io("a snapshot is being installed, but no staging area was created")
}

impl Store for DiskStore {
    type StoreView = DiskView;

    fn view(&self) -> DiskView {
        DiskView::pin(&self.generation)
    }

    fn commit(&mut self, batch: StoreBatch) -> Result<(), StoreError> {
        self.generation.check()?;
        let (bytes, sealed) = self.generation.insert(batch);
        if sealed {
            self.workers.wake();
            self.generation.wait_for_flush()?;
        }
        let (runs, sealed) = self.generation.backlog();
        let wait = self.throttle.delay(bytes, runs, sealed);
        if !wait.is_zero() {
            std::thread::sleep(wait);
            self.throttled_us += wait.as_micros() as u64;
        }
        Ok(())
    }

    fn commit_sorted(
        &mut self,
        ops: impl Iterator<Item = (Space, Bytes, Option<Bytes>)>,
    ) -> Result<(), StoreError> {
        self.generation.check()?;
        self.generation.insert_sorted(ops)?;
        self.workers.wake();
        Ok(())
    }

    fn syncer(&self) -> Syncer {
        self.generation.seal();
        let generation = Arc::clone(&self.generation);
        let waker = self.workers.waker();
        Box::new(move || {
            generation.flush()?;
            if let Some(waker) = waker.upgrade() {
                // The flush thread has nothing to do and wakes the compaction thread.
                let _ = waker.try_send(());
            }
            generation.check()
        })
    }

    fn size(&self) -> StoreSize {
        let cache = self.generation.cache_bytes();
        let memtables = self.generation.memtables();
        let memtables =
            memtables.sealed.iter().chain([&memtables.active]).map(|m| m.bytes()).sum::<u64>();
        let (runs, sealed) = self.generation.backlog();
        let runs = runs as u64;
        let buffers = sealed as u64;
        let throttled_us = self.throttled_us;
        let backlog = StoreBacklog { runs, buffers, throttled_us };
        StoreSize { on_disk: self.generation.tables().bytes, in_memory: cache + memtables, backlog }
    }

    fn is_behind(&self) -> bool {
        let (runs, sealed) = self.generation.backlog();
        throttle::is_behind(runs, sealed)
    }

    fn stage_begin(&mut self) -> Result<(), StoreError> {
        self.stage_abort()?;
        let number = self.generation.number + 1;
        let path = generation_dir(&self.root, number);
        if path.exists() {
            fs::remove_dir_all(&path)
                .map_err(|e| io_error("clearing the snapshot staging area", &path, &e))?;
        }
        let staged = Generation::open(&self.root, number, &self.options)?;
        self.staged = Some((Workers::start(&staged)?, staged));
        Ok(())
    }

    fn stage_put(&mut self, pairs: Vec<(Space, Bytes, Bytes)>) -> Result<(), StoreError> {
        let (workers, staged) = self.staged.as_ref().ok_or_else(no_staging)?;
        staged.check()?;
        let mut batch = StoreBatch::default();
        for (space, key, value) in pairs {
            batch.put(space, key, value);
        }
        if staged.insert(batch).1 {
            workers.wake();
            staged.wait_for_flush()?;
        }
        Ok(())
    }

    fn stage_swap(&mut self) -> Result<(), StoreError> {
        let (workers, staged) = self.staged.take().ok_or_else(no_staging)?;
        staged.seal();
        staged.flush()?;
        staged.check()?;
        set_current(&self.root, staged.number)?;
        self.workers = workers;
        self.generation.retire();
        self.generation = staged;
        Ok(())
    }

    fn stage_abort(&mut self) -> Result<(), StoreError> {
        if let Some((workers, staged)) = self.staged.take() {
            drop(workers);
            staged.retire();
        }
        Ok(())
    }
}
