//! A test store with a head and blocks, as on a node.
#![allow(dead_code)]

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use synod_promql::{Labels, Matcher, Sample};
use synod_testkit::require_peer;
use synod_tsdb::{
    AppendError, AppendOutcome, BlockError, BlockSet, ChunkSpiller, FileSystem, Head, Limits,
    OsFileSystem, WritableFile,
};

/// The expected contents of a store: value bits by labels and timestamp.
pub type Model = BTreeMap<Labels, BTreeMap<i64, u64>>;

/// Returns an increasing time, so that each block is newer than the previous one.
fn now() -> i64 {
    static NOW: AtomicI64 = AtomicI64::new(1_000);
    NOW.fetch_add(1, Ordering::Relaxed)
}

pub struct Store {
    pub head: RwLock<Head>,
    pub blocks: BlockSet,
    pub limits: Limits,
    pub spill: Mutex<ChunkSpiller>,
    pub event_log: Arc<Mutex<Vec<String>>>,
}

impl Store {
    pub fn open(dir: &Path, limits: Limits, files: Arc<dyn FileSystem>) -> Store {
        let event_log = Arc::new(Mutex::new(Vec::new()));
        let sink = event_log.clone();
        let on_event = Box::new(move |event: synod_tsdb::BlockEvent| {
            sink.lock().expect("the lock is not poisoned").push(event.to_string());
        });
        let blocks = BlockSet::open(dir, files, 7, on_event).unwrap();
        let mut head = Head::new(limits);
        head.raise_floor(blocks.end().unwrap_or(i64::MIN / 4));
        let spill = ChunkSpiller::open(&dir.with_extension("head")).unwrap();
        Store { head: RwLock::new(head), blocks, limits, spill: Mutex::new(spill), event_log }
    }

    pub fn real(dir: &Path, limits: Limits) -> Store {
        Store::open(dir, limits, Arc::new(OsFileSystem))
    }

    pub fn append(
        &self,
        labels: &Labels,
        at: i64,
        value: f64,
    ) -> Result<AppendOutcome, AppendError> {
        let mut head = self.head.write().expect("the lock is not poisoned");
        let id = head.series(labels)?;
        head.append(id, Sample { timestamp_ms: at, value })
    }

    /// Spills chunks to disk and returns how many.
    pub fn spill(&self) -> usize {
        let mut spill = self.spill.lock().expect("the lock is not poisoned");
        spill.run(&self.head).expect("the chunks are spilled")
    }

    /// Cuts all due blocks and returns how many.
    pub fn cut(&self) -> Result<usize, BlockError> {
        let mut count = 0;
        while let Some(until) = self.blocks.cut(&self.head, now())? {
            self.spill
                .lock()
                .expect("the lock is not poisoned")
                .delete_before(until, self.limits.block_range);
            count += 1;
        }
        Ok(count)
    }

    /// Compacts all blocks, including packed ones, and returns the number of compactions.
    pub fn compact(&self) -> Result<usize, BlockError> {
        let limits = Limits { pack_after: 1, ..self.limits };
        let mut count = 0;
        while self.blocks.compact(&limits, now())? {
            count += 1;
        }
        Ok(count)
    }

    /// Packs all blocks, including the newest, and returns how many.
    pub fn pack(&self) -> Result<usize, BlockError> {
        let limits = Limits { pack_after: 1, ..self.limits };
        let mut count = 0;
        while self.blocks.pack(&limits, i64::MAX)? {
            count += 1;
        }
        Ok(count)
    }

    pub fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Model, String> {
        let found =
            synod_tsdb::select_all(&self.head, Some(&self.blocks), matchers, from, to, usize::MAX)?;
        let mut model = Model::new();
        for series in found {
            let samples = series.samples.iter().map(|s| (s.timestamp_ms, s.value.to_bits()));
            assert!(
                series.samples.is_sorted_by(|a, b| a.timestamp_ms < b.timestamp_ms),
                "{}",
                series.labels
            );
            assert!(model.insert(series.labels, samples.collect()).is_none(), "a series twice");
        }
        Ok(model)
    }

    pub fn select_all(&self) -> Model {
        self.select(&[], i64::MIN, i64::MAX).expect("the series are readable")
    }

    pub fn events(&self) -> Vec<String> {
        std::mem::take(&mut *self.event_log.lock().expect("the lock is not poisoned"))
    }
}

/// Filters a model by matchers and time range.
pub fn part(model: &Model, matchers: &[Matcher], from: i64, to: i64) -> Model {
    let matching = model.iter().filter(|(labels, _)| synod_promql::all_match(matchers, labels));
    let part =
        matching.map(|(l, s)| (l.clone(), s.range(from..=to).map(|(a, v)| (*a, *v)).collect()));
    part.filter(|(_, s): &(_, BTreeMap<i64, u64>)| !s.is_empty()).collect()
}

impl Drop for Store {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(self.blocks.dir().with_extension("head"));
    }
}

/// Copies a directory recursively.
pub fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// Lists the files in a directory recursively.
pub fn files(directory: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { paths.append(&mut files(&path)) } else { paths.push(path) }
    }
    paths.sort();
    paths
}

/// A disk that fills up after a given number of bytes.
pub struct SmallDisk(pub Arc<AtomicI64>);

struct SmallFile(Box<dyn WritableFile>, Arc<AtomicI64>);

impl FileSystem for SmallDisk {
    fn create(&self, path: &Path) -> io::Result<Box<dyn WritableFile>> {
        Ok(Box::new(SmallFile(OsFileSystem.create(path)?, self.0.clone())))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsFileSystem.rename(from, to)
    }
}

impl Write for SmallFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.1.fetch_sub(bytes.len() as i64, Ordering::Relaxed) < bytes.len() as i64 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl WritableFile for SmallFile {
    fn sync(&mut self) -> io::Result<()> {
        self.0.sync()
    }
}

/// Returns the path of a Prometheus binary.
pub fn program(name: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let program = root.join("target/peers/deb/prometheus/usr/bin").join(name);
    require_peer(&program);
    program
}
