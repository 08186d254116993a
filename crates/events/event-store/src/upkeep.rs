//! Seals, merges, rewrites and drops a store's files.

use crate::local_file::write_durably;
use crate::parquet::{Footer, Reader, encode_with_footer};
use crate::policy::{self, Eviction};
use crate::store::HEAD_BYTES;
use crate::{FileName, LocalFile, Partition, Store};
use std::fs;
use std::io;
use std::path::Path;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};
use synod_disk::{CacheEntry, EvictableCache};
use synod_events::{Block, Error};

/// A budget deletes only whole files. So the newest events are sealed into a file of at most the
/// first of these fractions of it, and a merged file has at most the second.
const SEALED_SHARE: u64 = 2;
const MERGED_SHARE: u64 = 16;

/// A file that is encoded, but not yet written.
struct Draft {
    name: FileName,
    bytes: Vec<u8>,
    footer: Footer,
}

impl Store {
    fn begin_upkeep(&self) -> MutexGuard<'_, ()> {
        self.upkeep.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Seals the heads that have waited for `age`. One that fails does not hold up the others.
    pub fn seal_older_than(&self, age: Duration, now_ms: u64) -> io::Result<()> {
        let due: Vec<Partition> = {
            let state = self.state();
            let partitions = state.partitions.iter();
            let due =
                partitions.filter(|(_, it)| it.head_since.is_some_and(|at| at.elapsed() >= age));
            due.map(|(key, _)| key.clone()).collect()
        };
        due.iter().map(|key| self.seal(key, now_ms)).fold(Ok(()), Result::and)
    }

    pub(crate) fn seal(&self, key: &Partition, now_ms: u64) -> io::Result<()> {
        let _upkeep = self.begin_upkeep();
        let (blocks, journals) = {
            let mut state = self.state();
            let partition = state.partitions.entry(key.clone()).or_default();
            partition.open_journal = None;
            (partition.head.clone(), partition.journals.clone())
        };

        let blocks = Vec::from_iter(blocks.iter().map(|block| &**block));
        if blocks.is_empty() {
            return Ok(());
        }

        let mut files = Vec::new();
        for Draft { name, bytes, footer } in self.draft(key, &blocks, now_ms)? {
            let created = LocalFile::create(&self.dir, name, &bytes, &footer).map(Arc::new);
            if created.is_err() {
                // The next attempt may divide the events at another place.
                files.iter().rev().try_for_each(|file: &Arc<LocalFile>| file.retire())?;
            }
            files.push(created?);
        }

        {
            let mut state = self.state();
            let partition = state.partitions.entry(key.clone()).or_default();
            partition.files.extend(files);
            partition.journals.drain(..journals.len());
            partition.head.drain(..blocks.len());
            partition.head_bytes = partition.head.iter().map(|block| block.bytes()).sum();
            partition.head_since = (!partition.head.is_empty()).then(std::time::Instant::now);
        }
        journals.iter().try_for_each(fs::remove_file)
    }

    fn encode(&self, key: &Partition, blocks: &[&Block], now_ms: u64) -> io::Result<Draft> {
        let name = FileName::of(key.clone(), self.writer, blocks.iter().copied(), now_ms);
        let name = name.ok_or_else(|| io::Error::other("there are no events to seal"))?;

        let mut footer = Footer::default();
        let bytes = encode_with_footer(blocks.to_vec(), &mut footer)?;
        Ok(Draft { name, bytes, footer })
    }

    /// Returns the files for a head, oldest first. The last is small enough for the budget to keep.
    fn draft(&self, key: &Partition, blocks: &[&Block], now_ms: u64) -> io::Result<Vec<Draft>> {
        let bytes_max = policy::charged_bytes((self.budget)(&key.application) / SEALED_SHARE);
        let whole = self.encode(key, blocks, now_ms)?;
        let rows: usize = blocks.iter().map(|block| block.len()).sum();
        if whole.bytes.len() as u64 <= bytes_max || rows == 1 {
            return Ok(vec![whole]);
        }

        // Fewer events compress less well, so this aims below the limit.
        let newest = (rows as u64 * bytes_max * 3 / 4 / whole.bytes.len() as u64).max(1);
        let sequences = blocks.iter().flat_map(|block| block.rows()).map(|row| row.sequence);
        let cut = sequences.rev().nth(newest as usize - 1).expect("there are more rows");
        let part = |is_newer: bool| {
            let parts =
                blocks.iter().map(|it| it.filtered(|row| (row.sequence >= cut) == is_newer));
            Vec::from_iter(parts.filter(|block| !block.is_empty()))
        };

        let mut drafts = vec![self.encode(key, &Vec::from_iter(&part(false)), now_ms)?];
        drafts.extend(self.draft(key, &Vec::from_iter(&part(true)), now_ms)?);
        Ok(drafts)
    }

    /// Replaces consecutive files with one that has the `blocks`.
    fn replace(
        &self,
        old: &[Arc<LocalFile>],
        name: FileName,
        blocks: &[Block],
        mut footer: Footer,
    ) -> io::Result<()> {
        let bytes = encode_with_footer(blocks.iter().collect(), &mut footer)?;
        let new = Arc::new(LocalFile::create(&self.dir, name, &bytes, &footer)?);

        let mut state = self.state();
        let files = &mut state.partitions.entry(new.name.partition.clone()).or_default().files;
        files.retain(|file| !new.name.covers(&file.name));
        files.insert(files.partition_point(|file| file.name.first < new.name.first), new);
        drop(state);

        old.iter().try_for_each(|file| file.retire())
    }

    /// Merges small files.
    pub fn merge(&self, now_ms: u64) -> io::Result<()> {
        let mut result = Ok(());
        for key in self.files().into_keys() {
            let _upkeep = self.begin_upkeep();
            let files = self.files_of(&key);

            let bytes_max = ((self.budget)(&key.application) / MERGED_SHARE) as f64;
            let sizes = files.iter().map(|file| {
                let of_memory = file.decoded_bytes as f64 / HEAD_BYTES as f64;
                (file.name.sealed_ms, of_memory.max(file.bytes as f64 / bytes_max))
            });
            for run in policy::merges(&Vec::from_iter(sizes), now_ms) {
                result = result.and(self.merge_run(&files[run]));
            }
        }
        result
    }

    fn files_of(&self, key: &Partition) -> Vec<Arc<LocalFile>> {
        self.state()
            .partitions
            .get(key)
            .map(|partition| partition.files.clone())
            .unwrap_or_default()
    }

    fn merge_run(&self, files: &[Arc<LocalFile>]) -> io::Result<()> {
        let Some(name) = FileName::covering(files.iter().map(|file| &file.name)) else {
            return Ok(());
        };

        let mut footer = Footer::default();
        let mut blocks = Vec::new();
        for file in files {
            blocks.extend(read_all(file, &mut footer)?);
        }
        self.replace(files, name, &blocks, footer)
    }

    /// Offers the events of each file that `is_wanted` accepts to `edit`, which returns those that
    /// are to remain, or `None` if all are.
    pub fn rewrite(
        &self,
        is_wanted: impl Fn(&FileName) -> bool,
        mut edit: impl FnMut(Vec<Block>) -> Result<Option<Vec<Block>>, Error>,
    ) -> io::Result<()> {
        for key in self.files().into_keys() {
            let _upkeep = self.begin_upkeep();
            for file in self.files_of(&key).into_iter().filter(|file| is_wanted(&file.name)) {
                let mut footer = Footer::default();
                let blocks = read_all(&file, &mut footer)?;

                if let Some(remaining) = edit(blocks).map_err(io::Error::other)? {
                    let name = FileName { revision: file.name.revision + 1, ..file.name.clone() };
                    self.replace(&[file], name, &remaining, footer)?;
                }
            }
        }
        Ok(())
    }

    /// Drops a partition's oldest files, for as long as `is_droppable` accepts them.
    pub fn drop_oldest(
        &self,
        key: &Partition,
        is_droppable: impl FnMut(&LocalFile) -> bool,
    ) -> io::Result<()> {
        let _upkeep = self.begin_upkeep();
        self.drop_while(key, is_droppable)
    }

    fn drop_while(
        &self,
        key: &Partition,
        mut is_droppable: impl FnMut(&LocalFile) -> bool,
    ) -> io::Result<()> {
        let mut state = self.state();
        let Some(partition) = state.partitions.get_mut(key) else { return Ok(()) };

        while let Some(oldest) = partition.files.first().filter(|file| is_droppable(file)) {
            oldest.retire()?;
            partition.files.remove(0);
        }
        if partition.files.is_empty()
            && partition.journals.is_empty()
            && partition.horizon_ms.is_none()
        {
            state.partitions.remove(key);
        }
        Ok(())
    }

    /// Deletes the files that a budget has chosen, and forgets horizons before `expiry_ms`.
    pub fn evict(&self, eviction: &Eviction, expiry_ms: u64) -> io::Result<()> {
        let _upkeep = self.begin_upkeep();
        let keys = Vec::from_iter(self.state().partitions.keys().cloned());

        for key in keys {
            let is_evicted = |file: &LocalFile| eviction.files.contains(&file.name);
            let files = self.files_of(&key);
            let is_lost = files.iter().any(|file| !file.is_uploaded() && is_evicted(file));

            // The horizon comes first, so that no event goes without a trace.
            let old = self.state().partitions.get(&key).and_then(|partition| partition.horizon_ms);
            let raised = eviction.horizons.get(&key).copied().filter(|_| is_lost);
            self.set_horizon(&key, old, old.max(raised).filter(|time| *time >= expiry_ms))?;
            self.drop_while(&key, is_evicted)?;
        }
        Ok(())
    }

    fn set_horizon(&self, key: &Partition, old: Option<u64>, new: Option<u64>) -> io::Result<()> {
        if old == new {
            return Ok(());
        }

        let path = |before_ms| self.dir.join(key.horizon_key(before_ms));
        new.map_or(Ok(()), |before_ms| write_durably(&path(before_ms), &[]))?;
        self.state().partitions.entry(key.clone()).or_default().horizon_ms = new;
        old.map_or(Ok(()), |before_ms| fs::remove_file(path(before_ms)))
    }
}

/// Returns a file's events, and adds its sources to `footer`.
fn read_all(file: &LocalFile, footer: &mut Footer) -> io::Result<Vec<Block>> {
    let mut read = || {
        let reader = Reader::open(file.open().map_err(crate::parquet::unreadable)?)?;
        for (source, next) in reader.footer()?.sources {
            footer.add_source(&source, next);
        }
        reader.blocks()
    };
    read().map_err(|e| io::Error::other(format!("{}: {e}", file.name.key())))
}

/// The files that the object store has too make room when the disk is nearly full.
impl EvictableCache for Store {
    fn dir(&self) -> &Path {
        &self.dir
    }

    fn entries(&self) -> Vec<CacheEntry> {
        let uploaded = self
            .files()
            .into_values()
            .flat_map(|files| files.into_iter().take_while(|file| file.is_uploaded()));
        let entry = |file: Arc<LocalFile>| CacheEntry {
            path: self.dir.join(file.name.key()),
            last_used: UNIX_EPOCH + Duration::from_millis(file.name.sealed_ms),
            unique_bytes: None,
        };
        uploaded.map(entry).collect()
    }

    fn evict(&self, entry: &Path) -> io::Result<bool> {
        // The upkeep itself may be asking for room, for a file that replaces this one.
        let Ok(_upkeep) = self.upkeep.try_lock() else { return Ok(false) };

        let is_entry = |file: &LocalFile| self.dir.join(file.name.key()) == entry;
        let found = self.files().into_iter().find(|(_, files)| is_entry(&files[0]));
        found.map_or(Ok(false), |(key, _)| self.drop_while(&key, is_entry).map(|()| true))
    }
}
