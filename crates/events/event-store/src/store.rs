//! Opens a node's store, appends to it, and takes snapshots of it.

use crate::local_file::{SCRATCH_EXTENSION, write_durably};
use crate::parquet::{Footer, Reader, unreadable};
use crate::{Listing, LocalFile, Partition, journal};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use synod_disk::WriteClass;
use synod_events::{Block, Error, Kind};

/// Holds the store's ID, and the number of times that it was opened.
const IDENTITY_FILE: &str = "identity";
/// Each opening numbers its events from a new multiple of 2 to this power. The journal is not
/// synced, so it cannot tell which numbers are used.
const EPOCH_SHIFT: u32 = 44;
/// The size at which a head is sealed at once.
pub(crate) const HEAD_BYTES: usize = 32 << 20;
/// The size of all heads at which an append seals its own, and that at which it is refused.
const HEADS_BYTES_HIGH: usize = 96 << 20;
const HEADS_BYTES_MAX: usize = 256 << 20;
/// The maximum number of partitions, and of sources whose positions are remembered.
const PARTITIONS_MAX: usize = 10_000;
const SOURCES_MAX: usize = 50_000;

#[derive(Default)]
pub(crate) struct PartitionState {
    /// In the order of their numbers, as are the blocks of the head.
    pub files: Vec<Arc<LocalFile>>,
    pub head: Vec<Arc<Block>>,
    pub head_bytes: usize,
    /// When the oldest block of the head arrived.
    pub head_since: Option<Instant>,
    /// The journals of the head. Only the last can be open.
    pub journals: Vec<PathBuf>,
    pub open_journal: Option<File>,
    /// The time before which a budget has deleted files that the object store never had, ms.
    pub horizon_ms: Option<u64>,
}

impl PartitionState {
    fn push(&mut self, block: Block) {
        self.head_bytes += block.bytes();
        self.head_since.get_or_insert_with(Instant::now);
        self.head.push(Arc::new(block));
    }

    fn floor(&self) -> Option<u64> {
        let of_head = || Some(self.head.first()?.row(0).sequence);
        self.files.first().map(|file| file.name.first).or_else(of_head)
    }
}

#[derive(Default)]
pub(crate) struct State {
    pub partitions: BTreeMap<Partition, PartitionState>,
    next_sequence: u64,
    /// The next position of each source, and the number of an event from about when it last sent.
    sources: BTreeMap<String, (u64, u64)>,
}

impl State {
    fn heads_bytes(&self) -> usize {
        self.partitions.values().map(|partition| partition.head_bytes).sum()
    }

    fn advance(&mut self, source: &str, next: u64, sequence: u64) {
        let known = self.sources.entry(source.to_owned()).or_default();
        *known = (next, sequence).max(*known);

        if self.sources.len() > SOURCES_MAX {
            let mut ages = Vec::from_iter(self.sources.values().map(|(_, sequence)| *sequence));
            let (_, median, _) = ages.select_nth_unstable(SOURCES_MAX / 2);
            self.sources.retain(|_, (_, sequence)| sequence > median);
        }
    }

    fn note_block(&mut self, block: &Block) {
        if let Some(last) = block.rows().next_back().filter(|_| !block.source.is_empty()) {
            self.advance(&block.source, last.position + 1, last.sequence);
        }
    }
}

/// The events of some partitions at one moment.
pub struct Snapshot {
    pub writer: u64,
    /// It has no event with this number or a later one.
    pub next_sequence: u64,
    /// The first number that it has of each partition. Of the others it has no events.
    pub floors: Vec<(Partition, u64)>,
    pub horizons: Vec<(Partition, u64)>,
    pub(crate) heads: Vec<(Partition, Arc<Block>)>,
    pub(crate) files: Vec<Arc<LocalFile>>,
}

/// The sizes of a store, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    pub heads: u64,
    pub files: u64,
    /// The files that the object store lacks.
    pub not_uploaded: u64,
}

/// Returns the bytes that an application's files may take.
pub type BudgetOf = Box<dyn Fn(&str) -> u64 + Send + Sync>;

/// A node's events. Its methods block.
pub struct Store {
    pub(crate) dir: PathBuf,
    pub(crate) writer: u64,
    pub(crate) budget: BudgetOf,
    state: Mutex<State>,
    /// Held while files are written, so that each step of the upkeep sees the result of the last.
    pub(crate) upkeep: Mutex<()>,
}

/// Returns the store's ID and this opening's epoch.
fn next_identity(dir: &Path) -> io::Result<(u64, u64)> {
    let path = dir.join(IDENTITY_FILE);
    let (writer, epoch) = match fs::read(&path) {
        Ok(json) => serde_json::from_slice(&json)?,
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            (getrandom::u64().map_err(io::Error::other)?, 0)
        }
        Err(e) => return Err(e),
    };

    let identity: (u64, u64) = (writer, epoch + 1);
    write_durably(&path, &serde_json::to_vec(&identity)?)?;
    Ok(identity)
}

/// Lists the files in all partitions' directories, with their sizes.
fn list(dir: &Path) -> io::Result<Vec<(String, u64)>> {
    let mut keys = Vec::new();
    let mut pending = vec![dir.to_owned()];
    while let Some(next) = pending.pop() {
        for entry in fs::read_dir(next)? {
            let entry = entry?;
            let (path, metadata) = (entry.path(), entry.metadata()?);
            if metadata.is_dir() {
                pending.push(path);
            } else if let Ok(key) = path.strip_prefix(dir) {
                keys.push((key.to_string_lossy().into_owned(), metadata.len()));
            }
        }
    }
    keys.sort();
    Ok(keys)
}

impl Store {
    /// Opens the store in a directory, and finishes what a crash has interrupted.
    pub fn open(dir: &Path, budget: BudgetOf) -> io::Result<Store> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let Listing { files, horizons, obsolete, foreign } = Listing::new(list(dir)?);

        let has_extension = |key: &&String, wanted| Path::new(key).extension() == Some(wanted);
        let scratch = foreign.iter().filter(|key| has_extension(key, SCRATCH_EXTENSION.as_ref()));
        for key in obsolete.iter().chain(scratch) {
            fs::remove_file(dir.join(key))?;
        }

        let (writer, epoch) = next_identity(dir)?;
        let mut state = State { next_sequence: epoch << EPOCH_SHIFT, ..State::default() };
        for (partition, before_ms) in horizons {
            state.partitions.entry(partition).or_default().horizon_ms = Some(before_ms);
        }

        for (name, bytes) in files {
            let footer = read_footer(&dir.join(name.key()));
            for (source, next) in &footer.sources {
                state.advance(source, *next, name.last);
            }
            let partition = state.partitions.entry(name.partition.clone()).or_default();
            partition.files.push(Arc::new(LocalFile::existing(
                dir,
                name,
                bytes,
                footer.decoded_bytes,
            )));
        }

        for key in foreign.iter().filter(|key| has_extension(key, journal::EXTENSION.as_ref())) {
            replay(&mut state, dir.join(key))?;
        }
        Ok(Store {
            dir: dir.to_owned(),
            writer,
            budget,
            state: Mutex::new(state),
            upkeep: Mutex::default(),
        })
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn writer(&self) -> u64 {
        self.writer
    }

    /// Stores blocks, except for the events that their sources have sent before. Returns the number
    /// of those for each block.
    pub fn append(&self, blocks: Vec<Block>, now_ms: u64) -> Result<Vec<usize>, Error> {
        let partitions = blocks.iter().map(|block| Partition::of(&block.labels));
        let partitions = partitions.collect::<Result<Vec<_>, _>>()?;

        let bytes: usize = blocks.iter().map(Block::bytes).sum();
        let claim = synod_disk::claim(&self.dir, WriteClass::Logs, bytes as u64);
        let claim = claim.map_err(|e| Error::Unavailable(format!("cannot store events: {e}")))?;

        let mut state = self.state();
        let is_new = |partition: &&Partition| !state.partitions.contains_key(partition);
        if state.partitions.len() + partitions.iter().filter(is_new).count() > PARTITIONS_MAX {
            return Err(Error::Unavailable("this node has events of too many applications".into()));
        }
        if state.heads_bytes() > HEADS_BYTES_MAX {
            return Err(Error::Unavailable("this node cannot seal its events fast enough".into()));
        }

        let mut repeated = Vec::new();
        for (mut block, partition) in blocks.into_iter().zip(&partitions) {
            block.note_arrival(now_ms);
            let appended = self.append_block(&mut state, partition, block);
            let in_doubt = |e| Error::InDoubt(format!("cannot store events: {e}"));
            repeated.push(appended.map_err(in_doubt)?);
        }

        // A sender that outruns the sealing waits for it, and the others do not.
        let limit =
            if state.heads_bytes() > HEADS_BYTES_HIGH { HEAD_BYTES / 8 } else { HEAD_BYTES };
        let is_full =
            |key: &Partition| state.partitions.get(key).is_some_and(|it| it.head_bytes >= limit);
        let full = std::collections::BTreeSet::from_iter(partitions.into_iter().filter(is_full));
        drop((state, claim));

        for partition in full {
            if let Err(error) = self.seal(&partition, now_ms) {
                tracing::warn!(%error, application = partition.application, "cannot seal events");
            }
        }
        Ok(repeated)
    }

    fn append_block(
        &self,
        state: &mut State,
        key: &Partition,
        mut block: Block,
    ) -> io::Result<usize> {
        let next = state.sources.get(&block.source).map_or(0, |(next, _)| *next);
        let repeated = block.rows().take_while(|row| row.position < next).count();
        if repeated > 0 {
            block = block.filtered(|row| row.position >= next);
        }
        if block.is_empty() {
            return Ok(repeated);
        }

        let first = state.next_sequence;
        block.assign_sequences(first);
        state.next_sequence += block.len() as u64;

        // After a failed write, the journal stays closed, because its end is torn.
        let partition = state.partitions.entry(key.clone()).or_default();
        let mut file = match partition.open_journal.take() {
            Some(file) => file,
            None => {
                let dir = self.dir.join(key.prefix());
                fs::create_dir_all(&dir)?;
                let path = journal::path(&dir, first);
                let file = File::create(&path)?;
                partition.journals.push(path);
                file
            }
        };
        journal::append(&mut file, &block)?;
        partition.open_journal = Some(file);

        state.note_block(&block);
        state.partitions.entry(key.clone()).or_default().push(block);
        Ok(repeated)
    }

    /// Returns the events of the partitions that `is_wanted` accepts.
    pub fn snapshot(&self, is_wanted: impl Fn(&Partition) -> bool) -> Snapshot {
        let state = self.state();
        let mut snapshot = Snapshot {
            writer: self.writer,
            next_sequence: state.next_sequence,
            floors: Vec::new(),
            horizons: Vec::new(),
            heads: Vec::new(),
            files: Vec::new(),
        };

        for (key, partition) in state.partitions.iter().filter(|(key, _)| is_wanted(key)) {
            snapshot.floors.extend(partition.floor().map(|floor| (key.clone(), floor)));
            snapshot.horizons.extend(partition.horizon_ms.map(|time| (key.clone(), time)));
            snapshot.heads.extend(partition.head.iter().map(|block| (key.clone(), block.clone())));
            snapshot.files.extend(partition.files.iter().cloned());
        }
        snapshot
    }

    /// Returns the sealed files of each partition that has any, in the order of their numbers.
    pub fn files(&self) -> BTreeMap<Partition, Vec<Arc<LocalFile>>> {
        let state = self.state();
        let sealed = state.partitions.iter().filter(|(_, partition)| !partition.files.is_empty());
        sealed.map(|(key, partition)| (key.clone(), partition.files.clone())).collect()
    }

    /// Returns the times before which this node has deleted events that had no other copy.
    pub fn horizons(&self) -> BTreeMap<Partition, u64> {
        let state = self.state();
        let all = state.partitions.iter();
        all.filter_map(|(key, partition)| Some((key.clone(), partition.horizon_ms?))).collect()
    }

    pub fn has_application(&self, name: &str) -> bool {
        let state = self.state();
        let partition = |kind| Partition { application: name.to_owned(), kind };
        Kind::ALL.into_iter().any(|kind| state.partitions.contains_key(&partition(kind)))
    }

    pub fn usage(&self) -> Usage {
        let state = self.state();
        let mut usage = Usage { heads: state.heads_bytes() as u64, ..Usage::default() };
        for file in state.partitions.values().flat_map(|partition| &partition.files) {
            usage.files += file.bytes;
            usage.not_uploaded += if file.is_uploaded() { 0 } else { file.bytes };
        }
        usage
    }
}

/// A damaged file stays in the store, so that queries report it, but it is never merged.
fn read_footer(path: &Path) -> Footer {
    let footer = File::open(path).map_err(unreadable).and_then(|file| Reader::open(file)?.footer());
    footer.unwrap_or_else(|error| {
        tracing::warn!(file = %path.display(), %error, "cannot read a file of events");
        Footer { decoded_bytes: u64::MAX, ..Footer::default() }
    })
}

/// Adds a journal's events to their head, except for those that were sealed just before a crash.
fn replay(state: &mut State, path: PathBuf) -> io::Result<()> {
    let mut blocks = journal::read(&path)?;
    let Some(first) = blocks.first() else { return fs::remove_file(path) };

    let key = Partition::of(&first.labels).map_err(io::Error::other)?;
    let partition = state.partitions.entry(key.clone()).or_default();
    if let Some(sealed) = partition.files.last().map(|file| file.name.last) {
        for block in blocks.iter_mut().filter(|block| block.row(0).sequence <= sealed) {
            *block = block.filtered(|row| row.sequence > sealed);
        }
        blocks.retain(|block| !block.is_empty());
    }
    if blocks.is_empty() {
        return fs::remove_file(path);
    }

    partition.journals.push(path);
    for block in blocks {
        state.note_block(&block);
        state.partitions.entry(key.clone()).or_default().push(block);
    }
    Ok(())
}
