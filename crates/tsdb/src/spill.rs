//! Moves the head's full chunks from memory to files, and periodically writes open chunks too. A
//! later run loads these chunks instead of replaying their samples from the log (`found.rs`), which
//! speeds up startup. Crash recovery does not depend on them.
//!
//! **Invariants**
//! - A chunk leaves memory only after its file is synced, except during log replay.
//! - Each run writes only to its own files.
//! - The log still has everything in the files, so they may be lost or corrupted between runs.

use crate::chunk_file::{BODY_MAX, MAGIC, put_chunk, put_name};
use crate::found::{Found, OldFile, file_name};
use crate::head::{Head, SeriesId};
use crate::held::Held;
use std::collections::btree_map::Entry::{Occupied, Vacant};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use synod_promql::Labels;

/// Number of series scanned per lock acquisition.
const LOOK: usize = 4_096;
/// An open chunk is written once it has this many unwritten samples.
const MORE: usize = 60;

/// The spill files of a head.
#[derive(Debug)]
pub struct Spill {
    folder: PathBuf,
    /// Number of the current run in this directory.
    life: u64,
    /// This run's files, by the start time of their chunks' block.
    files: BTreeMap<i64, SpillFile>,
    /// Files from earlier runs.
    old: Vec<OldFile>,
    found: Found,
}

#[derive(Debug)]
struct SpillFile {
    file: Arc<File>,
    path: PathBuf,
    len: u64,
    synced: bool,
    /// For each slot, one plus the generation of the series whose labels are in the file.
    named: Vec<u32>,
    /// Series that have chunks in the file but whose labels are not yet written.
    unnamed: Vec<SeriesId>,
}

/// The position of a chunk within its series.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Place {
    /// The sealed chunk at this index.
    Sealed(usize),
    /// The open chunk, with its number of samples.
    Open(usize),
}

/// A chunk about to be spilled.
struct Moving {
    id: SeriesId,
    place: Place,
    chunk: Held,
    /// Whether a later run may use the chunk for recovery.
    comes_back: bool,
}

/// Spilled chunks with their positions in the head.
type Moved = Vec<(SeriesId, Place, Held)>;

impl Spill {
    /// Opens the directory, creating it if needed, and indexes the files of earlier runs. An
    /// unreadable directory is recreated, so that no later run finds files that this run did not
    /// see.
    pub fn open(folder: &Path) -> io::Result<Spill> {
        std::fs::create_dir_all(folder)?;
        let (found, life) = Found::read(folder).or_else(|e| {
            std::fs::remove_dir_all(folder)?;
            std::fs::create_dir_all(folder)?;
            Ok::<_, io::Error>((Found::unreadable(folder, &e), 0))
        })?;
        let folder = folder.to_owned();
        Ok(Spill { folder, life, files: BTreeMap::new(), old: Vec::new(), found })
    }

    /// Describes the unreadable data in files from earlier runs. Empty once a log has been opened
    /// with this `Spill`.
    pub fn damage(&self) -> &[String] {
        &self.found.damage
    }

    pub(crate) fn take_found(&mut self) -> Found {
        std::mem::take(&mut self.found)
    }

    /// Deletes the files that the log did not fully confirm, so that no later run finds them. If
    /// the log was unreadable, deletes all files.
    pub(crate) fn keep(&mut self, found: Found, log_is_read: bool) {
        let (known, unknown) = found.into_files();
        self.old = known;
        for file in unknown {
            remove(&file.path);
        }
        if !log_is_read {
            self.forget(i64::MAX, 0);
        }
        // Sync the deletions, or a power loss could bring the files back.
        let _ = File::open(&self.folder).and_then(|folder| folder.sync_all());
    }

    /// Spills chunks and returns how many left memory. Chunks that cannot be written stay in
    /// memory.
    pub fn run(&mut self, head: &RwLock<Head>) -> io::Result<usize> {
        let (mut at, mut end, mut moved, mut done) = (0, 1, Vec::new(), Ok(()));
        while at < end && done.is_ok() {
            let locked = head.read().unwrap_or_else(PoisonError::into_inner);
            end = locked.slots();
            let moving = to_write(&locked, at..at + LOOK);
            let names = self.names(&locked, &moving);
            let range = locked.limits().block_range;
            drop(locked);
            done = self.put_names(names).and_then(|()| self.write(moving, range, &mut moved));
            at += LOOK;
        }
        self.sync()?;
        for some in moved.chunks(LOOK) {
            head.write().unwrap_or_else(PoisonError::into_inner).put_back(some);
        }
        let full = moved.iter().filter(|(_, place, _)| matches!(place, Place::Sealed(_)));
        done.map(|()| full.count())
    }

    /// Spills the sealed chunks of a replay shard. Their labels are written later.
    pub(crate) fn run_alone(&mut self, part: &mut Head, shard: (usize, usize)) -> io::Result<()> {
        let range = part.limits().block_range;
        for at in (0..part.slots()).step_by(LOOK) {
            let mut moving = to_write(part, at..at + LOOK);
            moving.retain(|one| matches!(one.place, Place::Sealed(_)));
            moving.iter_mut().for_each(|one| one.id = one.id.of_part(shard));
            let mut moved = Vec::new();
            let done = self.write(moving, range, &mut moved);
            moved.iter_mut().for_each(|(id, ..)| *id = id.in_part(shard));
            part.put_back(&moved);
            done?;
        }
        Ok(())
    }

    /// Returns the series whose labels still need writing: those of `moving`, and those deferred
    /// earlier.
    fn names(&mut self, head: &Head, moving: &[Moving]) -> Vec<(i64, SeriesId, Labels)> {
        let range = head.limits().block_range;
        let waiting = self.files.iter_mut().flat_map(|(begin, file)| {
            std::mem::take(&mut file.unnamed).into_iter().map(|id| (*begin, id))
        });
        let waiting: Vec<(i64, SeriesId)> = waiting.collect();
        let new = moving.iter().map(|one| (block_of(one.chunk.first, range), one.id));
        let mut all: BTreeSet<(i64, SeriesId)> = waiting.into_iter().chain(new).collect();
        all.retain(|(begin, id)| self.files.get(begin).is_none_or(|file| !file.names(*id)));
        all.into_iter().filter_map(|(begin, id)| Some((begin, id, head.labels(id)?))).collect()
    }

    fn put_names(&mut self, names: Vec<(i64, SeriesId, Labels)>) -> io::Result<()> {
        let mut by_file = BTreeMap::<i64, (Vec<u8>, Vec<SeriesId>)>::new();
        for (begin, id, labels) in names {
            let (bytes, ids) = by_file.entry(begin).or_default();
            put_name(bytes, id, &labels);
            ids.push(id);
        }
        let mut done = Ok(());
        for (begin, (bytes, ids)) in by_file {
            let file = self.file(begin)?;
            match file.append(&bytes) {
                Ok(()) => ids.iter().for_each(|id| file.set_named(*id)),
                Err(e) => {
                    file.unnamed.extend(ids);
                    done = Err(e);
                }
            }
        }
        done
    }

    fn write(&mut self, moving: Vec<Moving>, range: i64, moved: &mut Moved) -> io::Result<()> {
        let mut by_file = BTreeMap::<i64, Vec<Moving>>::new();
        for one in moving {
            by_file.entry(block_of(one.chunk.first, range)).or_default().push(one);
        }
        for (begin, moving) in by_file {
            let file = self.file(begin)?;
            let (mut bytes, mut unused) = (Vec::new(), Vec::new());
            let mut places = Vec::with_capacity(moving.len());
            for one in &moving {
                let chunk = &one.chunk;
                let data = chunk.bytes(&mut unused)?;
                // Chunks that would exceed the file's size limit stay in memory.
                if file.len + (bytes.len() + BODY_MAX) as u64 > u64::from(u32::MAX) {
                    break;
                }
                let times = (chunk.first, chunk.last);
                let record = put_chunk(&mut bytes, one.id, times, data, one.comes_back);
                places.push((file.len as u32 + record.start as u32, record.len() as u32));
            }
            file.append(&bytes)?;
            for (one, place) in moving.into_iter().zip(places) {
                if !file.names(one.id) {
                    file.unnamed.push(one.id);
                }
                let chunk = Held::in_file(one.chunk.first, one.chunk.last, &file.file, place);
                moved.push((one.id, one.place, chunk));
            }
        }
        Ok(())
    }

    fn file(&mut self, begin: i64) -> io::Result<&mut SpillFile> {
        let path = self.folder.join(file_name(begin, self.life));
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
    pub fn forget(&mut self, floor: i64, range: i64) {
        let goes = |begin: i64| begin.saturating_add(range) <= floor;
        self.files.extract_if(.., |begin, _| goes(*begin)).for_each(|(_, f)| remove(&f.path));
        self.old.extract_if(.., |file| goes(file.begin)).for_each(|file| remove(&file.path));
    }

    /// Returns the total size of the spill files.
    pub fn bytes(&self) -> u64 {
        let old = self.old.iter().map(|file| file.len);
        self.files.values().map(|file| file.len).chain(old).sum()
    }
}

impl SpillFile {
    fn create(path: PathBuf) -> io::Result<SpillFile> {
        let mut made = File::options();
        let file = Arc::new(made.read(true).write(true).create(true).truncate(true).open(&path)?);
        let (named, unnamed) = (Vec::new(), Vec::new());
        let mut made = SpillFile { file, path, len: 0, synced: false, named, unnamed };
        made.append(MAGIC)?;
        Ok(made)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.synced = false;
        self.file.write_all_at(bytes, self.len)?;
        self.len += bytes.len() as u64;
        Ok(())
    }

    fn names(&self, id: SeriesId) -> bool {
        self.named.get(id.number() as usize).is_some_and(|life| u64::from(*life) == id.life() + 1)
    }

    fn set_named(&mut self, id: SeriesId) {
        let slot = id.number() as usize;
        if slot >= self.named.len() {
            self.named.resize(slot + 1, 0);
        }
        self.named[slot] = id.life() as u32 + 1;
    }
}

fn block_of(at: i64, range: i64) -> i64 {
    at.div_euclid(range).saturating_mul(range)
}

/// Deletes a file and ignores errors. A leftover whose chunks predate the floor is ignored at
/// startup.
fn remove(path: &Path) {
    let _ = std::fs::remove_file(path);
}

/// Returns the in-memory chunks in `slots` that should be spilled.
fn to_write(head: &Head, slots: std::ops::Range<usize>) -> Vec<Moving> {
    let mut moving = Vec::new();
    head.each(slots, |id, entry| {
        // A series that mixes histograms and floats must be recovered from the log.
        let comes_back = entry.native.is_none();
        for (place, chunk) in entry.sealed.iter().enumerate() {
            if chunk.memory() > 0 {
                let (place, chunk) = (Place::Sealed(place), chunk.clone());
                moving.push(Moving { id, place, chunk, comes_back });
            }
        }
        let open = entry.open.as_ref().filter(|open| open.unwritten() >= MORE && comes_back);
        if let Some(open) = open {
            let chunk = Held::new(open.first_at(), open.last().at, &open.data());
            moving.push(Moving { id, place: Place::Open(open.len()), chunk, comes_back });
        }
    });
    moving
}
