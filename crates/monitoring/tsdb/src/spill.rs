//! Moves the head's full chunks from memory to files, and periodically writes open chunks too. A
//! later run loads these chunks instead of replaying their samples from the log (`spill_recovery.rs`), which
//! speeds up startup. Crash recovery does not depend on them.
//!
//! **Invariants**
//! - A chunk leaves memory only after its file is synced, except during log replay.
//! - Each run writes only to its own files.
//! - The log still has everything in the files, so they may be lost or corrupted between runs.

use crate::head::{Head, SeriesId};
use crate::head_chunk::HeadChunk;
use crate::spill_format::{BODY_MAX, MAGIC, put_chunk, put_series};
use crate::spill_recovery::{PriorFile, SpillIndex, file_name};
use std::collections::btree_map::Entry::{Occupied, Vacant};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use synod_promql::Labels;

/// Number of series scanned per lock acquisition.
const SCAN_BATCH: usize = 4_096;
/// An open chunk is written once it has this many unwritten samples.
const UNSPILLED_MIN: usize = 60;

/// The spill files of a head.
#[derive(Debug)]
pub struct ChunkSpiller {
    dir: PathBuf,
    /// Number of the current run in this directory.
    run_number: u64,
    /// This run's files, by the start time of their chunks' block.
    files: BTreeMap<i64, SpillFile>,
    /// Files from earlier runs.
    prior_files: Vec<PriorFile>,
    index: SpillIndex,
}

#[derive(Debug)]
struct SpillFile {
    file: Arc<File>,
    path: PathBuf,
    len: u64,
    synced: bool,
    /// For each slot, one plus the generation of the series whose labels are in the file.
    labelled_generations: Vec<u32>,
    /// Series that have chunks in the file but whose labels are not yet written.
    unlabelled: Vec<SeriesId>,
}

/// The position of a chunk within its series.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ChunkPosition {
    /// The sealed chunk at this index.
    Sealed(usize),
    /// The open chunk, with its number of samples.
    Open(usize),
}

/// A chunk about to be spilled.
struct PendingChunk {
    id: SeriesId,
    position: ChunkPosition,
    chunk: HeadChunk,
    /// Whether a later run may use the chunk for recovery.
    recoverable: bool,
}

/// Spilled chunks with their positions in the head.
type SpilledChunks = Vec<(SeriesId, ChunkPosition, HeadChunk)>;

impl ChunkSpiller {
    /// Opens the directory, creating it if needed, and indexes the files of earlier runs. An
    /// unreadable directory is recreated, so that no later run finds files that this run did not
    /// see.
    pub fn open(dir: &Path) -> io::Result<ChunkSpiller> {
        std::fs::create_dir_all(dir)?;
        let (index, run_number) = SpillIndex::read(dir).or_else(|e| {
            std::fs::remove_dir_all(dir)?;
            std::fs::create_dir_all(dir)?;
            Ok::<_, io::Error>((SpillIndex::unreadable(dir, &e), 0))
        })?;
        let dir = dir.to_owned();
        Ok(ChunkSpiller { dir, run_number, files: BTreeMap::new(), prior_files: Vec::new(), index })
    }

    /// Describes the unreadable data in files from earlier runs. Empty once a log has been opened
    /// with this `ChunkSpiller`.
    pub fn damage(&self) -> &[String] {
        &self.index.damage
    }

    pub(crate) fn take_index(&mut self) -> SpillIndex {
        std::mem::take(&mut self.index)
    }

    /// Deletes the files that the log did not fully confirm, so that no later run finds them. If
    /// the log was unreadable, deletes all files.
    pub(crate) fn retain_confirmed(&mut self, index: SpillIndex, log_was_read: bool) {
        let (known, unknown) = index.into_files();
        self.prior_files = known;
        for file in unknown {
            remove(&file.path);
        }
        if !log_was_read {
            self.delete_before(i64::MAX, 0);
        }
        // Sync the deletions, or a power loss could bring the files back.
        let _ = File::open(&self.dir).and_then(|dir| dir.sync_all());
    }

    /// Spills chunks and returns how many left memory. Chunks that cannot be written stay in
    /// memory.
    pub fn run(&mut self, head: &RwLock<Head>) -> io::Result<usize> {
        let mut slot = 0;
        let mut end = 1;
        let mut spilled = Vec::new();
        let mut done = Ok(());
        while slot < end && done.is_ok() {
            let locked = head.read().unwrap_or_else(PoisonError::into_inner);
            end = locked.slots();
            let pending = pending_chunks(&locked, slot..slot + SCAN_BATCH);
            let missing = self.missing_labels(&locked, &pending);
            let range = locked.limits().block_range;
            drop(locked);
            done =
                self.write_labels(missing).and_then(|()| self.write(pending, range, &mut spilled));
            slot += SCAN_BATCH;
        }
        self.sync()?;
        for batch in spilled.chunks(SCAN_BATCH) {
            head.write().unwrap_or_else(PoisonError::into_inner).swap_spilled(batch);
        }
        let sealed =
            spilled.iter().filter(|(_, position, _)| matches!(position, ChunkPosition::Sealed(_)));
        done.map(|()| sealed.count())
    }

    /// Spills the sealed chunks of a replay shard. Their labels are written later.
    pub(crate) fn spill_shard(
        &mut self,
        shard_head: &mut Head,
        shard: (usize, usize),
    ) -> io::Result<()> {
        let range = shard_head.limits().block_range;
        for slot in (0..shard_head.slots()).step_by(SCAN_BATCH) {
            let mut pending = pending_chunks(shard_head, slot..slot + SCAN_BATCH);
            pending.retain(|entry| matches!(entry.position, ChunkPosition::Sealed(_)));
            pending.iter_mut().for_each(|entry| entry.id = entry.id.unshard(shard));
            let mut spilled = Vec::new();
            let result = self.write(pending, range, &mut spilled);
            spilled.iter_mut().for_each(|(id, ..)| *id = id.to_shard(shard));
            shard_head.swap_spilled(&spilled);
            result?;
        }
        Ok(())
    }

    /// Returns the series whose labels still need writing: those of `pending`, and those deferred
    /// earlier.
    fn missing_labels(
        &mut self,
        head: &Head,
        pending: &[PendingChunk],
    ) -> Vec<(i64, SeriesId, Labels)> {
        let range = head.limits().block_range;
        let deferred = self.files.iter_mut().flat_map(|(begin, file)| {
            std::mem::take(&mut file.unlabelled).into_iter().map(|id| (*begin, id))
        });
        let deferred: Vec<(i64, SeriesId)> = deferred.collect();
        let new = pending.iter().map(|entry| (block_start(entry.chunk.first, range), entry.id));
        let mut needed: BTreeSet<(i64, SeriesId)> = deferred.into_iter().chain(new).collect();
        needed.retain(|(begin, id)| self.files.get(begin).is_none_or(|file| !file.has_labels(*id)));
        needed.into_iter().filter_map(|(begin, id)| Some((begin, id, head.labels(id)?))).collect()
    }

    fn write_labels(&mut self, missing: Vec<(i64, SeriesId, Labels)>) -> io::Result<()> {
        let mut by_file = BTreeMap::<i64, (Vec<u8>, Vec<SeriesId>)>::new();
        for (begin, id, labels) in missing {
            let (bytes, ids) = by_file.entry(begin).or_default();
            put_series(bytes, id, &labels);
            ids.push(id);
        }
        let mut result = Ok(());
        for (begin, (bytes, ids)) in by_file {
            let file = self.file(begin)?;
            match file.append(&bytes) {
                Ok(()) => ids.iter().for_each(|id| file.mark_labelled(*id)),
                Err(e) => {
                    file.unlabelled.extend(ids);
                    result = Err(e);
                }
            }
        }
        result
    }

    fn write(
        &mut self,
        pending: Vec<PendingChunk>,
        range: i64,
        spilled: &mut SpilledChunks,
    ) -> io::Result<()> {
        let mut by_file = BTreeMap::<i64, Vec<PendingChunk>>::new();
        for entry in pending {
            by_file.entry(block_start(entry.chunk.first, range)).or_default().push(entry);
        }
        for (begin, pending) in by_file {
            let file = self.file(begin)?;
            let mut bytes = Vec::new();
            let mut unused = Vec::new();
            let mut positions = Vec::with_capacity(pending.len());
            for entry in &pending {
                let chunk = &entry.chunk;
                let data = chunk.bytes(&mut unused)?;
                // Chunks that would exceed the file's size limit stay in memory.
                if file.len + (bytes.len() + BODY_MAX) as u64 > u64::from(u32::MAX) {
                    break;
                }
                let times = (chunk.first, chunk.last);
                let record = put_chunk(&mut bytes, entry.id, times, data, entry.recoverable);
                positions.push((file.len as u32 + record.start as u32, record.len() as u32));
            }
            file.append(&bytes)?;
            for (entry, position) in pending.into_iter().zip(positions) {
                if !file.has_labels(entry.id) {
                    file.unlabelled.push(entry.id);
                }
                let chunk =
                    HeadChunk::spilled(entry.chunk.first, entry.chunk.last, &file.file, position);
                spilled.push((entry.id, entry.position, chunk));
            }
        }
        Ok(())
    }

    fn file(&mut self, begin: i64) -> io::Result<&mut SpillFile> {
        let path = self.dir.join(file_name(begin, self.run_number));
        Ok(match self.files.entry(begin) {
            Occupied(known) => known.into_mut(),
            Vacant(new) => new.insert(SpillFile::create(path)?),
        })
    }

    fn sync(&mut self) -> io::Result<()> {
        for file in self.files.values_mut().filter(|file| !file.synced) {
            file.file.sync_data()?;
            file.synced = true;
        }
        Ok(())
    }

    /// Deletes the files of block ranges that end by `floor`, which the head no longer references.
    /// Readers with an open handle are unaffected.
    pub fn delete_before(&mut self, floor: i64, range: i64) {
        let is_expired = |begin: i64| begin.saturating_add(range) <= floor;
        self.files.extract_if(.., |begin, _| is_expired(*begin)).for_each(|(_, f)| remove(&f.path));
        self.prior_files
            .extract_if(.., |file| is_expired(file.block_start))
            .for_each(|file| remove(&file.path));
    }

    /// Returns the total size of the spill files.
    pub fn bytes(&self) -> u64 {
        let old = self.prior_files.iter().map(|file| file.len);
        self.files.values().map(|file| file.len).chain(old).sum()
    }
}

impl SpillFile {
    fn create(path: PathBuf) -> io::Result<SpillFile> {
        let mut options = File::options();
        let file =
            Arc::new(options.read(true).write(true).create(true).truncate(true).open(&path)?);
        let labelled = Vec::new();
        let unnamed = Vec::new();
        let mut spill_file = SpillFile {
            file,
            path,
            len: 0,
            synced: false,
            labelled_generations: labelled,
            unlabelled: unnamed,
        };
        spill_file.append(MAGIC)?;
        Ok(spill_file)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.synced = false;
        self.file.write_all_at(bytes, self.len)?;
        self.len += bytes.len() as u64;
        Ok(())
    }

    fn has_labels(&self, id: SeriesId) -> bool {
        self.labelled_generations
            .get(id.slot_number() as usize)
            .is_some_and(|run_number| u64::from(*run_number) == id.generation() + 1)
    }

    fn mark_labelled(&mut self, id: SeriesId) {
        let slot = id.slot_number() as usize;
        if slot >= self.labelled_generations.len() {
            self.labelled_generations.resize(slot + 1, 0);
        }
        self.labelled_generations[slot] = id.generation() as u32 + 1;
    }
}

fn block_start(timestamp_ms: i64, range: i64) -> i64 {
    timestamp_ms.div_euclid(range).saturating_mul(range)
}

/// Deletes a file and ignores errors. A leftover whose chunks predate the floor is ignored at
/// startup.
fn remove(path: &Path) {
    let _ = std::fs::remove_file(path);
}

/// Returns the in-memory chunks in `slots` that should be spilled.
fn pending_chunks(head: &Head, slots: std::ops::Range<usize>) -> Vec<PendingChunk> {
    let mut pending = Vec::new();
    head.for_each_series(slots, |id, entry| {
        // A series that mixes histograms and floats must be recovered from the log.
        let recoverable = entry.native.is_none();
        for (position, chunk) in entry.sealed.iter().enumerate() {
            if chunk.memory() > 0 {
                let position = ChunkPosition::Sealed(position);
                let chunk = chunk.clone();
                pending.push(PendingChunk { id, position, chunk, recoverable });
            }
        }
        let open =
            entry.open.as_ref().filter(|open| open.unspilled_len() >= UNSPILLED_MIN && recoverable);
        if let Some(open) = open {
            let chunk = HeadChunk::new(open.first_at(), open.last().timestamp_ms, &open.data());
            pending.push(PendingChunk {
                id,
                position: ChunkPosition::Open(open.len()),
                chunk,
                recoverable,
            });
        }
    });
    pending
}
