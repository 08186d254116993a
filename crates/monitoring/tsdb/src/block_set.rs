//! Manages a node's blocks: opening, cutting from the head, compaction and retention. A concurrent
//! query sees either the old blocks or their replacement.

mod event;
mod floor;
pub(crate) mod pack;

use crate::block::Block;
use crate::block::bytes::BlockError;
use crate::block::meta::BlockId;
use crate::block::write::{BlockDest, CREATING_SUFFIX, DELETING_SUFFIX, FileSystem};
use crate::compact::{self, CompactionError};
use crate::cut::HeadCut;
use crate::head::Head;
use crate::head_histograms;
use crate::limits::Limits;
use crate::out_of_order::sort_dedup;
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
pub type EventCallback = Box<dyn Fn(BlockEvent) + Send + Sync>;

/// The set of blocks in one directory.
pub struct BlockSet {
    dir: PathBuf,
    files: Arc<dyn FileSystem>,
    on_event: EventCallback,
    random: Mutex<Rng>,
    /// Open blocks, sorted by time.
    open: RwLock<Arc<Vec<Arc<Block>>>>,
    /// Blocks already reported as having chunks with an unknown encoding.
    reported_unknown: Mutex<BTreeSet<PathBuf>>,
    /// Blocks that cannot be packed.
    unpackable: Mutex<BTreeSet<PathBuf>>,
    /// Blocks that could not be read during compaction.
    unreadable: Mutex<BTreeSet<PathBuf>>,
    /// Serialises changes to the set.
    change_lock: Mutex<()>,
    stopping: AtomicBool,
    /// Number of blocks dropped by the size limit before their retention time.
    evicted: AtomicU64,
}

impl BlockSet {
    /// Opens all blocks in a directory, creating it if needed. `seed` seeds the random part of new
    /// block IDs.
    pub fn open(
        dir: &Path,
        files: Arc<dyn FileSystem>,
        seed: u64,
        on_event: EventCallback,
    ) -> Result<BlockSet, BlockError> {
        // Prometheus's tools expect a `wal` directory next to the blocks, and accept an empty one.
        std::fs::create_dir_all(dir.join("wal"))?;
        let blocks = BlockSet {
            dir: dir.to_owned(),
            files,
            on_event,
            random: Mutex::new(Rng::new(seed)),
            open: RwLock::default(),
            reported_unknown: Mutex::default(),
            unpackable: Mutex::default(),
            unreadable: Mutex::default(),
            change_lock: Mutex::default(),
            stopping: AtomicBool::new(false),
            evicted: AtomicU64::new(0),
        };
        // List everything first, because some entries are renamed below.
        let entries = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
        let paths = entries.collect::<io::Result<Vec<PathBuf>>>()?;
        let mut found = Vec::new();
        for path in paths {
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if name.ends_with(CREATING_SUFFIX) || name.ends_with(DELETING_SUFFIX) {
                let removed = std::fs::remove_dir_all(&path);
                blocks.report_cleanup(path, removed);
            } else if BlockId::from_dir(&path).is_some() {
                let path = blocks.finish_packing(path);
                match Block::open(&path) {
                    Ok(block) => found.push(Arc::new(block)),
                    Err(error) => blocks.handle_unreadable(&path, &error),
                }
            }
        }
        blocks.drop_unpacked(&mut found);
        // A crash after a compaction may have left its input blocks behind.
        let (removed, kept): (Vec<_>, Vec<_>) =
            found.iter().cloned().partition(|b| found.iter().any(|other| supersedes(other, b)));
        removed.iter().for_each(|block| blocks.delete(block.dir()));
        (blocks.on_event)(BlockEvent::Opened(kept.len()));
        blocks.replace(&[], kept);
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
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the total size of all blocks.
    pub fn bytes(&self) -> u64 {
        self.all().iter().map(|b| b.bytes()).sum()
    }

    /// Returns the number of blocks dropped by the size limit before their retention time.
    pub fn evicted(&self) -> u64 {
        self.evicted.load(Ordering::Relaxed)
    }

    /// Aborts the current block write and all later ones.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    fn replace(&self, removed: &[Arc<Block>], new: Vec<Arc<Block>>) {
        let mut open = self.open.write().unwrap_or_else(PoisonError::into_inner);
        let keep = |b: &&Arc<Block>| !removed.iter().any(|g| Arc::ptr_eq(g, b));
        let mut blocks: Vec<_> = open.iter().filter(keep).cloned().chain(new).collect();
        blocks.sort_by_key(|b| (b.meta().min_time, b.meta().max_time));
        *open = Arc::new(blocks);
    }

    /// Reports the result of deleting a leftover. One that remains is harmless, since its name is
    /// not a block ID.
    fn report_cleanup(&self, leftover: PathBuf, removed: io::Result<()>) {
        (self.on_event)(match removed {
            Ok(()) => BlockEvent::Unfinished(leftover),
            Err(e) => BlockEvent::DeleteFailed(leftover, e.to_string()),
        });
    }

    /// Moves a corrupt block aside. A block with a possibly transient error stays in place.
    fn handle_unreadable(&self, path: &Path, error: &BlockError) {
        match error {
            BlockError::Io(e)
                if !matches!(e.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) =>
            {
                (self.on_event)(BlockEvent::Unreadable(path.to_owned(), error.to_string()));
            }
            _ => {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                let to = path.with_file_name(format!("damaged-{name}"));
                let moved = std::fs::rename(path, &to).map(|()| to).map_err(|e| e.to_string());
                let block = path.to_owned();
                let reason = error.to_string();
                (self.on_event)(BlockEvent::Quarantined { block, to: moved, reason });
            }
        }
    }

    /// Removes a block from the queried set if it is corrupt or the disk cannot read it.
    fn quarantine(&self, block: &Arc<Block>, error: &BlockError) {
        let is_listed = self.all().iter().any(|b| Arc::ptr_eq(b, block));
        let is_lost = match error {
            BlockError::Damaged(_) => true,
            BlockError::Io(e) => {
                e.kind() == ErrorKind::UnexpectedEof || e.raw_os_error() == Some(EIO)
            }
            _ => false,
        };
        if is_listed && is_lost {
            self.replace(std::slice::from_ref(block), Vec::new());
            self.handle_unreadable(block.dir(), error);
        }
    }

    fn delete(&self, path: &Path) {
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(DELETING_SUFFIX);
        let deleting = path.with_file_name(name);
        // Rename first, so that a half-deleted block is never mistaken for a valid one.
        let removed =
            std::fs::rename(path, &deleting).and_then(|()| std::fs::remove_dir_all(&deleting));
        if let Err(e) = removed {
            (self.on_event)(BlockEvent::DeleteFailed(path.to_owned(), e.to_string()));
        }
    }

    /// Returns the destination for a new block, with a fresh ID.
    fn new_dest(&self, now: i64, pack: bool) -> BlockDest<'_> {
        let mut random = self.random.lock().unwrap_or_else(PoisonError::into_inner);
        let random = u128::from(random.next_u64()) << 64 | u128::from(random.next_u64());
        BlockDest {
            files: self.files.clone(),
            dir: &self.dir,
            id: BlockId::new(now, random),
            stopping: &self.stopping,
            pack,
        }
    }

    /// Cuts the oldest block from the head if one is due. Returns the time before which the head's
    /// samples are now in blocks. On error the head is left with all its samples.
    pub fn cut(&self, head: &RwLock<Head>, now: i64) -> Result<Option<i64>, BlockError> {
        let _changes = self.change_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let cut_until = head.read().unwrap_or_else(PoisonError::into_inner).next_cut();
        let Some(until) = cut_until else { return Ok(None) };
        self.cut_until(head, until, now)?;
        Ok(Some(until))
    }

    /// Moves all of the head's samples into blocks.
    pub fn flush(&self, head: &RwLock<Head>, now: i64) -> Result<(), BlockError> {
        let _changes = self.change_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let locked = head.read().unwrap_or_else(PoisonError::into_inner);
        let limits = locked.limits();
        let until = (limits.block_start(locked.newest()) + limits.block_range).max(locked.floor());
        drop(locked);

        self.cut_until(head, until, now)
    }

    fn cut_until(&self, head: &RwLock<Head>, until: i64, now: i64) -> Result<(), BlockError> {
        let head_cut = HeadCut::new(head, until);
        for begin in head_cut.blocks() {
            let output = head_cut.write(head, begin, self.new_dest(now, false))?;
            let Some(path) = output else { continue };
            self.replace(&[], vec![Arc::new(Block::open(&path)?)]);
            (self.on_event)(BlockEvent::Cut(path));
        }
        head_cut.trim_head(head);
        Ok(self.set_floor(until)?)
    }

    /// Returns the next blocks to compact, and whether to pack the result immediately. The result
    /// is packed if any input is, because it would otherwise triple in size and could evict other
    /// blocks. Packed inputs therefore wait until the whole group is old enough to pack.
    fn next_compaction(&self, limits: &Limits) -> Option<(Vec<Arc<Block>>, bool)> {
        let blocks = self.all();
        let until = limits.pack_cutoff(self.end()?);
        let metas: Vec<_> = blocks.iter().map(|b| b.meta()).collect();
        let has_packed = |group: &[usize]| group.iter().any(|n| blocks[*n].is_packed());
        let is_old = |n: &usize| until.is_some_and(|until| metas[*n].max_time <= until);
        let unreadable = self.unreadable.lock().unwrap_or_else(PoisonError::into_inner);
        let is_readable = |n: &usize| !unreadable.contains(blocks[*n].dir());
        let allowed = |group: &[usize]| {
            group.iter().all(is_readable) && (!has_packed(group) || group.iter().all(is_old))
        };
        let mut group = compact::plan(&metas, &compact::level_ranges(limits), allowed)?;
        group.sort_by_key(|n| metas[*n].oldest_source());
        Some((group.iter().map(|n| blocks[*n].clone()).collect(), has_packed(&group)))
    }

    /// Returns an upper bound on the extra disk space that [`BlockSet::compact`] needs, or 0 if no
    /// compaction is due.
    pub fn compaction_bytes(&self, limits: &Limits) -> u64 {
        let Some((blocks, pack)) = self.next_compaction(limits) else { return 0 };
        let bytes = |block: &Arc<Block>| {
            // If the block is unreadable, compaction reports it.
            let plain_bytes = block.plain_bytes().unwrap_or(block.bytes());
            // The plain and packed forms coexist until the final rename.
            plain_bytes + if pack { block.bytes() } else { 0 }
        };
        blocks.iter().map(bytes).sum()
    }

    /// Runs one compaction, and returns whether one was due. On error the blocks are unchanged,
    /// except that a corrupt block is moved aside. An unreadable block is excluded from later
    /// compactions.
    pub fn compact(&self, limits: &Limits, now: i64) -> Result<bool, BlockError> {
        let _changes = self.change_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let Some((chosen, pack)) = self.next_compaction(limits) else { return Ok(false) };
        let output = match compact::merge(&chosen, self.new_dest(now, pack)) {
            Ok(output) => output,
            Err(CompactionError::Writing(error)) => return Err(error),
            Err(CompactionError::Block(number, BlockError::Io(e))) => {
                // Exclude the block until the next startup, so that it does not hold up the others.
                let path = chosen[number].dir().to_owned();
                let mut unreadable = self.unreadable.lock().unwrap_or_else(PoisonError::into_inner);
                unreadable.insert(path.clone());
                (self.on_event)(BlockEvent::Unreadable(path, e.to_string()));
                return Ok(true);
            }
            Err(CompactionError::Block(number, error)) => {
                self.quarantine(&chosen[number], &error);
                return Err(error);
            }
        };
        let new = match &output {
            Some(path) => vec![Arc::new(Block::open(path)?)],
            None => Vec::new(),
        };
        self.replace(&chosen, new);
        (self.on_event)(BlockEvent::Compacted(chosen.len(), output));
        chosen.iter().for_each(|block| self.delete(block.dir()));
        Ok(true)
    }

    /// Applies retention: drops expired blocks, and the oldest blocks while their total size plus
    /// `other_bytes` exceeds the size limit.
    pub fn apply_retention(&self, limits: &Limits, newest: i64, other_bytes: u64) {
        let _changes = self.change_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let newest = self.end().unwrap_or(newest).max(newest);
        let mut bytes = self.bytes() + other_bytes;
        for block in self.all().iter() {
            let expired = block.meta().max_time <= newest.saturating_sub(limits.retention);
            let over_size = limits.retention_bytes > 0 && bytes > limits.retention_bytes;
            if expired || over_size {
                bytes -= block.bytes();
                self.replace(std::slice::from_ref(block), Vec::new());
                self.delete(block.dir());
                let path = block.dir().to_owned();
                (self.on_event)(if expired {
                    BlockEvent::Expired(path)
                } else {
                    self.evicted.fetch_add(1, Ordering::Relaxed);
                    BlockEvent::Evicted(path, limits.retention_bytes)
                });
            }
        }
    }

    /// Returns the matching series in `from..=to`, one list per block, with at most `max` samples
    /// in total. A corrupt block is moved aside and fails the query.
    pub fn select(
        &self,
        matchers: &[Matcher],
        from: i64,
        to: i64,
        mut max: usize,
    ) -> Result<Vec<Vec<Series>>, SelectError> {
        let blocks = self.all();
        let mut parts = Vec::new();
        let mut overlapping: Vec<_> = blocks.iter().filter(|b| b.overlaps(from, to)).collect();
        overlapping.sort_by_key(|b| b.meta().oldest_source());
        for block in overlapping {
            let found = block.select(matchers, from, to, &mut max);
            parts.push(found.map_err(|error| self.query_error(block, &error))?);
            if block.has_unknown_chunks() {
                let mut reported =
                    self.reported_unknown.lock().unwrap_or_else(PoisonError::into_inner);
                if reported.insert(block.dir().to_owned()) {
                    (self.on_event)(BlockEvent::UnknownChunks(block.dir().to_owned()));
                }
            }
        }
        Ok(parts)
    }

    fn query_error(&self, block: &Arc<Block>, error: &BlockError) -> SelectError {
        self.quarantine(block, error);
        match error {
            BlockError::TooManySamples => SelectError::TooManySamples,
            _ => SelectError::Unreadable(format!("block {}: {error}", block.meta().ulid)),
        }
    }

    /// Adds the matching label sets to `found`. See [`Head::labels_of`].
    pub fn labels_of(
        &self,
        sets: &[Vec<Matcher>],
        from: i64,
        to: i64,
        found: &mut impl Extend<Labels>,
    ) -> Result<(), String> {
        for block in self.all().iter().filter(|b| b.overlaps(from, to)) {
            let result = block.labels_of(sets, from, to, found);
            result.map_err(|error| self.query_error(block, &error))?;
        }
        Ok(())
    }
}

impl BlockSet {
    /// Adds to `out` the label names, or the values of the label `name`, of the blocks that overlap
    /// the range.
    pub fn label_strings(
        &self,
        name: Option<&str>,
        from: i64,
        to: i64,
        out: &mut impl Extend<String>,
    ) -> Result<(), String> {
        for block in self.all().iter().filter(|b| b.overlaps(from, to)) {
            match name {
                None => out.extend(block.label_names().map(str::to_owned)),
                Some(name) => {
                    let values = block.label_values(name);
                    out.extend(values.map_err(|error| self.query_error(block, &error))?);
                }
            }
        }
        Ok(())
    }
}

/// Returns whether `block` supersedes `other`, because it was compacted from `other` or from all of
/// its sources.
fn supersedes(block: &Block, other: &Block) -> bool {
    let merged = &block.meta().compaction;
    let part = &other.meta().compaction;
    let name = &other.meta().ulid;
    merged.parents.iter().any(|p| p.ulid == *name)
        || merged.level > part.level
            && !part.sources.is_empty()
            && part.sources.iter().all(|source| merged.sources.contains(source))
}

/// The reason that a selection has failed.
#[derive(PartialEq, Eq, Debug)]
pub enum SelectError {
    /// It may succeed with a higher limit.
    TooManySamples,
    /// The head or a block cannot be read.
    Unreadable(String),
}

impl From<SelectError> for String {
    fn from(error: SelectError) -> String {
        match error {
            SelectError::TooManySamples => BlockError::TooManySamples.to_string(),
            SelectError::Unreadable(reason) => reason,
        }
    }
}

/// Selects series from the head and the blocks, with at most `max` samples. The head is read
/// first, so a sample that moves to a block meanwhile is seen twice and never missed.
pub fn select_all(
    head: &RwLock<Head>,
    blocks: Option<&BlockSet>,
    matchers: &[Matcher],
    from: i64,
    to: i64,
    max: usize,
) -> Result<Vec<Series>, SelectError> {
    let head = crate::head_chunk::select(head, matchers, from, to, max);
    let head = head.map_err(|error| match error {
        BlockError::TooManySamples => SelectError::TooManySamples,
        other => SelectError::Unreadable(other.to_string()),
    })?;

    let Some(blocks) = blocks else { return Ok(head) };
    let samples: usize = head.iter().map(Series::weight).sum();
    let mut parts = blocks.select(matchers, from, to, max.saturating_sub(samples))?;
    parts.push(head);
    Ok(merge_series(parts))
}

/// Merges series from several sources by label set. For duplicate timestamps the first source wins.
pub fn merge_series(parts: Vec<Vec<Series>>) -> Vec<Series> {
    let mut parts = parts.into_iter().filter(|part| !part.is_empty());
    let Some(mut merged) = parts.next() else { return Vec::new() };
    let Some(second) = parts.next() else { return merged };
    let mut positions: HashMap<Labels, usize> =
        merged.iter().enumerate().map(|(n, s)| (s.labels.clone(), n)).collect();
    for series in std::iter::once(second).chain(parts).flatten() {
        match positions.get(&series.labels) {
            Some(place) => {
                merged[*place].samples.extend(series.samples);
                merged[*place].histograms.extend(series.histograms);
            }
            None => {
                positions.insert(series.labels.clone(), merged.len());
                merged.push(series);
            }
        }
    }
    for series in &mut merged {
        series.samples = sort_dedup(std::mem::take(&mut series.samples));
        if !series.histograms.is_empty() {
            series.histograms =
                head_histograms::sort_dedup_histograms(std::mem::take(&mut series.histograms));
        }
    }
    merged
}
