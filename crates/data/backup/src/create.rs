//! Creates a backup: the volumes, the cells, the blobs that their keys refer to, then the manifest.

use crate::key::random;
use crate::lock::LockKind;
use crate::manifest::{CatalogEntry, CellManifest, InstanceVolumes, Manifest, hex};
use crate::objects::{ObjectSource, copy_blobs};
use crate::records::RecordWriter;
use crate::release_notes::EXTRA_SUFFIX;
use crate::sorter::Sorter;
use crate::stream::{CellHeader, StateHeader, read_frame};
use crate::{BackupError, History, ProgressFn, Repository, Result};
use bytes::Bytes;
use std::io::Read;
use std::time::{Duration, SystemTime};
use synod_kv_coordination::KEYRING;
use synod_kv_state::{FIRST_CELL, SNAPSHOT_FORMAT, SnapshotReader, Space, live_value};
use synod_s3_client::backup::{may_refer_to_blobs, referenced_blobs};

/// The memory for sorting the list of blobs.
const SORT_RUN_BYTES: usize = 32 << 20;

/// Maximum number of attempts to stream the cells.
const STREAM_ATTEMPTS_MAX: usize = 3;
/// The interval at which a waiting backup checks whether pruning has ended.
const PRUNE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The cluster that is backed up.
pub trait ClusterSource: ObjectSource {
    /// Runs the services' dump commands, and stores their output with [`crate::DumpWriter`]. Returns
    /// all volumes, including those that are left out.
    fn dump_volumes(
        &mut self,
        repository: &Repository,
        progress: ProgressFn<'_>,
    ) -> Result<Vec<InstanceVolumes>>;

    /// Opens a [stream](crate::stream) of all cells as they are now. An error is final.
    fn open_cells(&mut self) -> Result<Box<dyn Read + '_>, String>;

    /// Returns the application, if only its volumes are backed up.
    fn application(&self) -> Option<&str> {
        None
    }

    /// Returns whether the backup is made only because of a release.
    fn is_extra(&self) -> bool {
        false
    }
}

/// A new backup.
#[derive(Debug)]
pub struct Created {
    pub manifest: Manifest,
    /// The reasons to doubt that it protects the cluster's data.
    pub warnings: Vec<String>,
}

/// The state collected so far by the pass over the cells.
struct Inventory {
    /// The stem of this backup's lock files, and whether one is among the cluster's objects.
    lock: String,
    stores_target: bool,
    cluster: String,
    cells: Vec<CellManifest>,
    blobs: Sorter,
    blob_bytes: u64,
    state_bytes: u64,
    sealed: bool,
}

fn cluster_error(reason: impl std::fmt::Display) -> BackupError {
    BackupError::Cluster(format!("cannot read the key-value data from the node: {reason}"))
}

impl Inventory {
    /// Records the blobs that a live key of the first cell references, and whether secrets are
    /// sealed.
    fn inspect(&mut self, key: &[u8], record: Bytes) -> Result<()> {
        self.sealed |= key == KEYRING.as_bytes();
        if !may_refer_to_blobs(key) {
            return Ok(());
        }
        let digits = key.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
        self.stores_target |= key[..key.len() - digits].ends_with(self.lock.as_bytes());
        let value = live_value(record).map_err(cluster_error)?;
        for blob in referenced_blobs(key, &value).map_err(BackupError::Cluster)? {
            self.blob_bytes += blob.size;
            let line =
                serde_json::to_string(&CatalogEntry::new(blob)).map_err(BackupError::local)?;
            self.blobs.push(line).map_err(crate::objects::sort_error)?;
        }
        Ok(())
    }
}

fn copy_cell(
    repository: &Repository,
    stream: &mut dyn Read,
    cell: CellHeader,
    inventory: &mut Inventory,
    progress: ProgressFn<'_>,
) -> Result<CellManifest> {
    let mut reader = SnapshotReader::new();
    let mut writer = RecordWriter::new(repository);
    let mut keys = 0;
    loop {
        let piece = read_frame(stream).map_err(cluster_error)?;
        if piece.is_empty() {
            break;
        }
        for (space, key, record) in reader.feed(&piece).map_err(cluster_error)? {
            writer.push(space as u8, &key, &record)?;
            keys += u64::from(space == Space::Latest);
            if space == Space::Latest && cell.number == FIRST_CELL {
                inventory.inspect(&key, record)?;
            }
        }
        inventory.state_bytes += piece.len() as u64;
        progress("saving keys", inventory.state_bytes, None);
    }
    let revision = reader.finish().map_err(cluster_error)?.revision;
    Ok(CellManifest {
        name: cell.name,
        number: cell.number,
        revision,
        keys,
        state: writer.finish()?,
    })
}

fn copy_cells(
    repository: &Repository,
    stream: &mut dyn Read,
    lock: &str,
    progress: ProgressFn<'_>,
) -> Result<Inventory> {
    let header = read_frame(stream).map_err(cluster_error)?;
    let header: StateHeader = serde_json::from_slice(&header).map_err(cluster_error)?;
    let mut inventory = Inventory {
        lock: lock.to_owned(),
        stores_target: false,
        cluster: header.cluster,
        cells: Vec::new(),
        blobs: Sorter::new(SORT_RUN_BYTES),
        blob_bytes: 0,
        state_bytes: 0,
        sealed: false,
    };
    for cell in header.cells {
        let cell = copy_cell(repository, stream, cell, &mut inventory, progress)?;
        inventory.cells.push(cell);
    }
    Ok(inventory)
}

/// Backs up a cluster. After an error, the target has no new backup, and the next run reuses the
/// chunks of this one.
pub fn create(
    repository: &Repository,
    source: &mut dyn ClusterSource,
    started_at: SystemTime,
    progress: ProgressFn<'_>,
) -> Result<Created> {
    repository.initialize()?;
    let lock = repository.lock(LockKind::Backup)?;
    while lock.is_contended_by(LockKind::Prune)? {
        progress("waiting for `synod backup prune` to finish", 0, None);
        std::thread::sleep(PRUNE_POLL_INTERVAL);
    }
    repository.take_added_bytes();
    // Dumps come first, so that the objects which their rows refer to are in the backup.
    let volumes = source.dump_volumes(repository, progress)?;
    let mut attempts = 1;
    let inventory = loop {
        let mut stream = source.open_cells().map_err(BackupError::Cluster)?;
        match copy_cells(repository, &mut *stream, lock.stem(), progress) {
            Err(BackupError::Cluster(_)) if attempts < STREAM_ATTEMPTS_MAX => attempts += 1,
            done => break done?,
        }
    };
    let Inventory { cluster, cells, blobs, blob_bytes: total, sealed, stores_target, .. } =
        inventory;
    let (cluster, blobs) = match source.application() {
        Some(name) => (format!("{cluster}/{name}"), Sorter::new(SORT_RUN_BYTES)),
        None => (cluster, blobs),
    };
    // A backup is worth more, not less, if the earlier ones are out of reach.
    let (mut backups, read_error) = match repository.manifests() {
        Ok((backups, unreadable)) => (backups, unreadable.into_values().next_back()),
        Err(e) => (Vec::new(), Some(e.to_string())),
    };
    // A restored cluster has a new ID and the old blobs, so any cluster's catalog may save work.
    let previous = backups.iter().rfind(|backup| backup.cluster == cluster).or(backups.last());
    let previous = previous.map(|backup| backup.catalog.clone()).unwrap_or_default();
    let report = |done: u64| progress("saving objects", done, Some(total));
    let (catalog, blob_bytes, unreadable) =
        copy_blobs(repository, blobs, &previous, source, &report)?;
    let created = humantime::format_rfc3339_millis(started_at).to_string();
    let suffix = if source.is_extra() { EXTRA_SUFFIX } else { "" };
    let manifest = Manifest {
        id: format!("{}-{}{suffix}", created.replace(['-', ':'], ""), hex(&random::<4>()?)),
        created,
        release: env!("CARGO_PKG_VERSION").into(),
        cluster,
        state_format: SNAPSHOT_FORMAT,
        sealed,
        cells,
        catalog,
        blob_bytes,
        added_bytes: repository.take_added_bytes(),
        volumes,
        unreadable,
    };
    repository.commit(&manifest, &lock)?;
    // No alert follows the warnings of an extra backup, so the next whole one repeats them.
    backups.retain(|backup| backup.cluster == manifest.cluster && !backup.is_extra());
    backups.push(manifest.clone());
    let mut warnings =
        compare_with_earlier(&History::new(backups, manifest.created_ms()), &manifest);
    warnings
        .extend(read_error.map(|reason| format!("not all earlier backups can be read: {reason}")));
    warnings.extend(manifest.copy_warnings());
    if stores_target {
        warnings.push("the target is a bucket of this cluster, and would be lost with it".into());
    }
    Ok(Created { manifest, warnings })
}

fn compare_with_earlier(history: &History, new: &Manifest) -> Vec<String> {
    let shrinkages = history.shrinkages().into_iter().filter(|found| found.smaller.id == new.id);
    shrinkages.map(|shrinkage| shrinkage.to_string()).collect()
}
