//! Manages a node's blocks: opening, cutting from the head, compaction and retention. A concurrent
//! query sees either the old blocks or their replacement.

mod event;
pub(crate) mod pack;

use crate::block::Block;
use crate::block::bytes::Fault;
use crate::block::meta::BlockId;
use crate::block::write::{DELETING, Files, MAKING, Place};
use crate::compact::{self, Unmerged};
use crate::cut::Picked;
use crate::head::Head;
use crate::late::merged;
use crate::limits::Limits;
use crate::native;
use std::collections::{BTreeSet, HashMap};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use synod_base::Rng;
use synod_promql::{Labels, Matcher, Series};

/// Linux's errno for a disk read error, which has no [`ErrorKind`].
const EIO: i32 = 5;

pub use event::BlockEvent;

/// A callback for block events.
pub type OnEvent = Box<dyn Fn(BlockEvent) + Send + Sync>;

/// The set of blocks in one directory.
pub struct Blocks {
    folder: PathBuf,
    files: Arc<dyn Files>,
    told: OnEvent,
    random: Mutex<Rng>,
    /// Open blocks, sorted by time.
    open: RwLock<Arc<Vec<Arc<Block>>>>,
    /// Blocks already reported as having chunks with an unknown encoding.
    known_other: Mutex<BTreeSet<PathBuf>>,
    /// Blocks that cannot be packed.
    unpackable: Mutex<BTreeSet<PathBuf>>,
    /// Blocks that could not be read during compaction.
    unreadable: Mutex<BTreeSet<PathBuf>>,
    /// Serialises changes to the set.
    changes: Mutex<()>,
    stopping: AtomicBool,
    /// Number of blocks dropped by the size limit before their retention time.
    cut_short: AtomicU64,
}

impl Blocks {
    /// Opens all blocks in a directory, creating it if needed. `seed` seeds the random part of new
    /// block IDs.
    pub fn open(
        folder: &Path,
        files: Arc<dyn Files>,
        seed: u64,
        told: OnEvent,
    ) -> Result<Blocks, Fault> {
        // Prometheus's tools expect a `wal` directory next to the blocks, and accept an empty one.
        std::fs::create_dir_all(folder.join("wal"))?;
        let blocks = Blocks {
            folder: folder.to_owned(),
            files,
            told,
            random: Mutex::new(Rng::new(seed)),
            open: RwLock::default(),
            known_other: Mutex::default(),
            unpackable: Mutex::default(),
            unreadable: Mutex::default(),
            changes: Mutex::default(),
            stopping: AtomicBool::new(false),
            cut_short: AtomicU64::new(0),
        };
        // List everything first, because some entries are renamed below.
        let entries = std::fs::read_dir(folder)?.map(|entry| Ok(entry?.path()));
        let (paths, mut found) = (entries.collect::<io::Result<Vec<PathBuf>>>()?, Vec::new());
        for path in paths {
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if name.ends_with(MAKING) || name.ends_with(DELETING) {
                let gone = std::fs::remove_dir_all(&path);
                blocks.cleared(path, gone);
            } else if BlockId::of_folder(&path).is_some() {
                let path = blocks.finish_packing(path);
                match Block::open(&path) {
                    Ok(block) => found.push(Arc::new(block)),
                    Err(fault) => blocks.not_readable(&path, &fault),
                }
            }
        }
        blocks.drop_unpacked(&mut found);
        // A crash after a compaction may have left its input blocks behind.
        let (gone, stay): (Vec<_>, Vec<_>) =
            found.iter().cloned().partition(|b| found.iter().any(|other| contains(other, b)));
        gone.iter().for_each(|block| blocks.delete(block.folder()));
        (blocks.told)(BlockEvent::Opened(stay.len()));
        blocks.replace(&[], stay);
        Ok(blocks)
    }

    /// Returns the open blocks, sorted by time.
    pub fn all(&self) -> Arc<Vec<Arc<Block>>> {
        self.open.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the exclusive end of the latest block, or `None` if there are no blocks.
    pub fn end(&self) -> Option<i64> {
        self.all().iter().map(|b| b.meta().max_time).max()
    }

    /// Returns the directory that contains the blocks.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the total size of all blocks.
    pub fn bytes(&self) -> u64 {
        self.all().iter().map(|b| b.bytes()).sum()
    }

    /// Returns the number of blocks dropped by the size limit before their retention time.
    pub fn cut_short(&self) -> u64 {
        self.cut_short.load(Ordering::Relaxed)
    }

    /// Aborts the current block write and all later ones.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    fn replace(&self, gone: &[Arc<Block>], new: Vec<Arc<Block>>) {
        let mut open = self.open.write().unwrap_or_else(PoisonError::into_inner);
        let stays = |b: &&Arc<Block>| !gone.iter().any(|g| Arc::ptr_eq(g, b));
        let mut all: Vec<_> = open.iter().filter(stays).cloned().chain(new).collect();
        all.sort_by_key(|b| (b.meta().min_time, b.meta().max_time));
        *open = Arc::new(all);
    }

    /// Reports the result of deleting a leftover. One that remains is harmless, since its name is
    /// not a block ID.
    fn cleared(&self, leftover: PathBuf, gone: io::Result<()>) {
        (self.told)(match gone {
            Ok(()) => BlockEvent::Unfinished(leftover),
            Err(e) => BlockEvent::Stays(leftover, e.to_string()),
        });
    }

    /// Moves a corrupt block aside. A block with a possibly transient error stays in place.
    fn not_readable(&self, path: &Path, fault: &Fault) {
        match fault {
            Fault::Io(e) if !matches!(e.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => {
                (self.told)(BlockEvent::Unreadable(path.to_owned(), fault.to_string()));
            }
            _ => {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                let to = path.with_file_name(format!("damaged-{name}"));
                let moved = std::fs::rename(path, &to).map(|()| to).map_err(|e| e.to_string());
                let (block, why) = (path.to_owned(), fault.to_string());
                (self.told)(BlockEvent::SetAside { block, to: moved, why });
            }
        }
    }

    /// Removes a block from the queried set if it is corrupt or the disk cannot read it.
    fn set_aside(&self, block: &Arc<Block>, fault: &Fault) {
        let known = self.all().iter().any(|b| Arc::ptr_eq(b, block));
        let lost = match fault {
            Fault::Damaged(_) => true,
            Fault::Io(e) => e.kind() == ErrorKind::UnexpectedEof || e.raw_os_error() == Some(EIO),
            _ => false,
        };
        if known && lost {
            self.replace(std::slice::from_ref(block), Vec::new());
            self.not_readable(block.folder(), fault);
        }
    }

    fn delete(&self, path: &Path) {
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(DELETING);
        let going = path.with_file_name(name);
        // Rename first, so that a half-deleted block is never mistaken for a valid one.
        let gone = std::fs::rename(path, &going).and_then(|()| std::fs::remove_dir_all(&going));
        if let Err(e) = gone {
            (self.told)(BlockEvent::Stays(path.to_owned(), e.to_string()));
        }
    }

    /// Returns the destination for a new block, with a fresh ID.
    fn place(&self, now: i64, packs: bool) -> Place<'_> {
        let mut random = self.random.lock().unwrap_or_else(PoisonError::into_inner);
        let random = u128::from(random.next_u64()) << 64 | u128::from(random.next_u64());
        Place {
            files: self.files.clone(),
            folder: &self.folder,
            id: BlockId::new(now, random),
            stopping: &self.stopping,
            packs,
        }
    }

    /// Cuts the oldest block from the head if one is due. Returns the time before which the head's
    /// samples are now in blocks. On error the head is left with all its samples.
    pub fn cut(&self, head: &RwLock<Head>, now: i64) -> Result<Option<i64>, Fault> {
        let _changes = self.changes.lock().unwrap_or_else(PoisonError::into_inner);
        let due = head.read().unwrap_or_else(PoisonError::into_inner).due();
        let Some(until) = due else { return Ok(None) };
        let picked = Picked::new(head, until);
        for begin in picked.blocks() {
            let made = picked.write(head, begin, self.place(now, false))?;
            let Some(path) = made else { continue };
            self.replace(&[], vec![Arc::new(Block::open(&path)?)]);
            (self.told)(BlockEvent::Cut(path));
        }
        picked.forget(head);
        Ok(Some(until))
    }

    /// Returns the next blocks to compact, and whether to pack the result immediately. The result
    /// is packed if any input is, because it would otherwise triple in size and could evict other
    /// blocks. Packed inputs therefore wait until the whole group is old enough to pack.
    fn next_to_merge(&self, limits: &Limits) -> Option<(Vec<Arc<Block>>, bool)> {
        let (all, until) = (self.all(), limits.packs_until(self.end()?));
        let metas: Vec<_> = all.iter().map(|b| b.meta()).collect();
        let packs = |group: &[usize]| group.iter().any(|n| all[*n].is_packed());
        let old = |n: &usize| until.is_some_and(|until| metas[*n].max_time <= until);
        let unreadable = self.unreadable.lock().unwrap_or_else(PoisonError::into_inner);
        let reads = |n: &usize| !unreadable.contains(all[*n].folder());
        let may =
            |group: &[usize]| group.iter().all(reads) && (!packs(group) || group.iter().all(old));
        let mut group = compact::plan(&metas, &compact::spans(limits), may)?;
        group.sort_by_key(|n| metas[*n].oldest_source());
        Some((group.iter().map(|n| all[*n].clone()).collect(), packs(&group)))
    }

    /// Returns an upper bound on the extra disk space that [`Blocks::compact`] needs, or 0 if no
    /// compaction is due.
    pub fn due_bytes(&self, limits: &Limits) -> u64 {
        let Some((blocks, packs)) = self.next_to_merge(limits) else { return 0 };
        let bytes = |block: &Arc<Block>| {
            // If the block is unreadable, compaction reports it.
            let plain = block.plain_bytes().unwrap_or(block.bytes());
            // The plain and packed forms coexist until the final rename.
            plain + if packs { block.bytes() } else { 0 }
        };
        blocks.iter().map(bytes).sum()
    }

    /// Runs one compaction, and returns whether one was due. On error the blocks are unchanged,
    /// except that a corrupt block is moved aside. An unreadable block is excluded from later
    /// compactions.
    pub fn compact(&self, limits: &Limits, now: i64) -> Result<bool, Fault> {
        let _changes = self.changes.lock().unwrap_or_else(PoisonError::into_inner);
        let Some((chosen, packs)) = self.next_to_merge(limits) else { return Ok(false) };
        let made = match compact::merge(&chosen, self.place(now, packs)) {
            Ok(made) => made,
            Err(Unmerged::Writing(fault)) => return Err(fault),
            Err(Unmerged::Block(number, Fault::Io(e))) => {
                // Exclude the block until the next startup, so that it does not hold up the others.
                let path = chosen[number].folder().to_owned();
                let mut known = self.unreadable.lock().unwrap_or_else(PoisonError::into_inner);
                known.insert(path.clone());
                (self.told)(BlockEvent::Unreadable(path, e.to_string()));
                return Ok(true);
            }
            Err(Unmerged::Block(number, fault)) => {
                self.set_aside(&chosen[number], &fault);
                return Err(fault);
            }
        };
        let new = match &made {
            Some(path) => vec![Arc::new(Block::open(path)?)],
            None => Vec::new(),
        };
        self.replace(&chosen, new);
        (self.told)(BlockEvent::Compacted(chosen.len(), made));
        chosen.iter().for_each(|block| self.delete(block.folder()));
        Ok(true)
    }

    /// Applies retention: drops expired blocks, and the oldest blocks while their total size plus
    /// `other` bytes exceeds the size limit.
    pub fn retire(&self, limits: &Limits, newest: i64, other: u64) {
        let _changes = self.changes.lock().unwrap_or_else(PoisonError::into_inner);
        let newest = self.end().unwrap_or(newest).max(newest);
        let mut bytes = self.bytes() + other;
        for block in self.all().iter() {
            let old = block.meta().max_time <= newest.saturating_sub(limits.retention);
            let many = limits.retention_bytes > 0 && bytes > limits.retention_bytes;
            if old || many {
                bytes -= block.bytes();
                self.replace(std::slice::from_ref(block), Vec::new());
                self.delete(block.folder());
                let path = block.folder().to_owned();
                (self.told)(if old {
                    BlockEvent::Retired(path)
                } else {
                    self.cut_short.fetch_add(1, Ordering::Relaxed);
                    BlockEvent::CutShort(path, limits.retention_bytes)
                });
            }
        }
    }

    /// Returns the matching series in `from..=to`, one list per block, with at most `most` samples
    /// in total. A corrupt block is moved aside and fails the query.
    pub fn select(
        &self,
        matchers: &[Matcher],
        from: i64,
        to: i64,
        mut most: usize,
    ) -> Result<Vec<Vec<Series>>, String> {
        let (all, mut parts) = (self.all(), Vec::new());
        let mut asked: Vec<_> = all.iter().filter(|b| b.overlaps(from, to)).collect();
        asked.sort_by_key(|b| b.meta().oldest_source());
        for block in asked {
            let found = block.select(matchers, from, to, &mut most);
            parts.push(found.map_err(|fault| self.broken(block, &fault))?);
            if block.has_other_chunks() {
                let mut known = self.known_other.lock().unwrap_or_else(PoisonError::into_inner);
                if known.insert(block.folder().to_owned()) {
                    (self.told)(BlockEvent::OtherChunks(block.folder().to_owned()));
                }
            }
        }
        Ok(parts)
    }

    fn broken(&self, block: &Arc<Block>, fault: &Fault) -> String {
        self.set_aside(block, fault);
        match fault {
            Fault::TooMany => fault.to_string(),
            _ => format!("block {}: {fault}", block.meta().ulid),
        }
    }

    /// Adds the matching label sets to `found`. See [`Head::labels_of`].
    pub fn labels_of(
        &self,
        sets: &[Vec<Matcher>],
        from: i64,
        to: i64,
        found: &mut BTreeSet<Labels>,
    ) -> Result<(), String> {
        for block in self.all().iter().filter(|b| b.overlaps(from, to)) {
            let read = block.labels_of(sets, from, to, found);
            read.map_err(|fault| self.broken(block, &fault))?;
        }
        Ok(())
    }
}

impl Blocks {
    /// Adds to `all` the label names, or the values of the label `name`, of the blocks that overlap
    /// the range.
    pub fn texts(
        &self,
        name: Option<&str>,
        from: i64,
        to: i64,
        all: &mut BTreeSet<String>,
    ) -> Result<(), String> {
        for block in self.all().iter().filter(|b| b.overlaps(from, to)) {
            match name {
                None => all.extend(block.label_names().map(str::to_owned)),
                Some(name) => {
                    let values = block.label_values(name);
                    all.extend(values.map_err(|fault| self.broken(block, &fault))?);
                }
            }
        }
        Ok(())
    }
}

/// Returns whether `block` supersedes `other`, because it was compacted from `other` or from all of
/// its sources.
fn contains(block: &Block, other: &Block) -> bool {
    let (all, part) = (&block.meta().compaction, &other.meta().compaction);
    let name = &other.meta().ulid;
    all.parents.iter().any(|p| p.ulid == *name)
        || all.level > part.level
            && !part.sources.is_empty()
            && part.sources.iter().all(|source| all.sources.contains(source))
}

/// Selects series from the head and the blocks, with at most `most` samples. The head is read
/// first, so a sample that moves to a block meanwhile is seen twice and never missed.
pub fn stored(
    head: &RwLock<Head>,
    blocks: Option<&Blocks>,
    matchers: &[Matcher],
    from: i64,
    to: i64,
    most: usize,
) -> Result<Vec<Series>, String> {
    let head = crate::held::select(head, matchers, from, to, most);
    let head = head.map_err(|fault| fault.to_string())?;
    let Some(blocks) = blocks else { return Ok(head) };
    let samples: usize = head.iter().map(Series::weight).sum();
    let mut parts = blocks.select(matchers, from, to, most.saturating_sub(samples))?;
    parts.push(head);
    Ok(united(parts))
}

/// Merges series from several sources by label set. For duplicate timestamps the first source wins.
pub fn united(parts: Vec<Vec<Series>>) -> Vec<Series> {
    let mut parts = parts.into_iter().filter(|part| !part.is_empty());
    let Some(mut all) = parts.next() else { return Vec::new() };
    let Some(second) = parts.next() else { return all };
    let mut places: HashMap<Labels, usize> =
        all.iter().enumerate().map(|(n, s)| (s.labels.clone(), n)).collect();
    for series in std::iter::once(second).chain(parts).flatten() {
        match places.get(&series.labels) {
            Some(place) => {
                all[*place].samples.extend(series.samples);
                all[*place].histograms.extend(series.histograms);
            }
            None => {
                places.insert(series.labels.clone(), all.len());
                all.push(series);
            }
        }
    }
    for series in &mut all {
        series.samples = merged(std::mem::take(&mut series.samples));
        if !series.histograms.is_empty() {
            series.histograms = native::merged(std::mem::take(&mut series.histograms));
        }
    }
    all
}
