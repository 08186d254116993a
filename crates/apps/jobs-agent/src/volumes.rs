//! The directories of this node's volumes: creating, locking and deleting them.
//!
//! Each volume has a directory with its data and its lock files. The shim takes its locks before it
//! starts a task, and the task inherits them. A second owner, or a second run of a task that shares
//! the volume, therefore cannot start while the shim or any process of the first is alive,
//! regardless of the state in the agent or the cluster.

use crate::NodeSettings;
use crate::launch::FailedStart;
use crate::task_runner::{AgentContext, TaskRunner};
use rustix::io::{FdFlags, fcntl_setfd};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::PoisonError;
use std::time::Duration;
use synod_client::{Change, Client, Condition, Error};
use synod_jobs::exec::VOLUMES_DIR;
use synod_jobs::model::state::keys;
use synod_jobs::model::state::records::encode;
use synod_jobs::model::volumes::orphans::is_assigned;
use synod_jobs::{Job, JobSnapshot, RunEnd, Stored, VolumeId, VolumeKey, VolumeRecord};
use tokio::sync::watch;

/// Entries in a volume's directory.
pub(crate) const DATA_DIR: &str = "data";
/// The owner locks the first file exclusively. All other tasks share a lock on the second.
const LOCK_FILE: &str = "lock";
const SHARED_LOCK_FILE: &str = "lock.shared";
/// Delay before retrying a cluster request or a removal.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often the directory is compared with the records while none of them changes.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// Replaces `SCAN_INTERVAL` while a directory is missing, because a load would abandon it.
const RESCAN_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of orphans, and of missing volumes, in a node's offer.
const REPORTED_MAX: usize = 200;

fn volume_dir(jobs_dir: &Path, key: &VolumeKey, record: &VolumeRecord) -> PathBuf {
    jobs_dir.join(VOLUMES_DIR).join(VolumeId::new(key, record).dir_name())
}

/// Returns the directory of a task's volume, and creates it on first use.
pub(crate) async fn open(runner: &TaskRunner, key: VolumeKey) -> Result<PathBuf, FailedStart> {
    let shared = &*runner.shared;
    let failed = |reason: &dyn std::fmt::Display| {
        FailedStart::from(format!("volume {}: {reason}", keys::label(&key)))
    };
    if !runner.grant.extras.mounts(runner.task, &key) {
        return Err(failed(&"the scheduler did not assign it to this task"));
    }
    loop {
        match try_open(shared, &key).await {
            Ok(dir) => return Ok(dir),
            Err(OpenError::Changed | OpenError::Cluster(Error::Unavailable(_)))
                if !shared.should_give_up() =>
            {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(OpenError::Changed) => {
                return Err(failed(&"the volume's record was modified concurrently"));
            }
            Err(OpenError::Missing(dir)) => {
                let dir = dir.display().to_string();
                return Err(FailedStart(RunEnd::DataMissing { volume: key.clone(), dir }));
            }
            Err(OpenError::Cluster(e)) => return Err(failed(&e)),
            Err(OpenError::Unusable(reason)) => return Err(failed(&reason)),
        }
    }
}

enum OpenError {
    /// The record changed after it was read.
    Changed,
    /// This directory has lost its data.
    Missing(PathBuf),
    Cluster(Error),
    Unusable(String),
}

async fn try_open(shared: &AgentContext, key: &VolumeKey) -> Result<PathBuf, OpenError> {
    let record_key = keys::volume(&key.0, key.1);
    let (_, entries) = shared.client.read_all(&record_key).await.map_err(OpenError::Cluster)?;
    let stored = JobSnapshot::from_entries(&entries).volumes.remove(key);
    let Some(Stored { record, modified, .. }) =
        stored.filter(|v| v.record.node == shared.settings.name && !v.record.removing)
    else {
        return Err(OpenError::Unusable("it is not on this node, or is being removed".into()));
    };
    let dir = volume_dir(&shared.settings.dir, key, &record);
    let target = dir.clone();
    let initialized = record.initialized;
    let ensured = synod_task::spawn_blocking(move || ensure_dir(&target, initialized)).await;
    let ensured = ensured.unwrap_or_else(|e| Err(io::Error::other(e)));
    if !ensured.map_err(|e| OpenError::Unusable(format!("{}: {e}", dir.display())))? {
        return Err(OpenError::Missing(dir));
    }
    if !initialized {
        let unchanged = Condition::Modified(record_key.clone(), modified);
        let put = Change::Put(record_key, encode(&VolumeRecord { initialized: true, ..record }), 0);
        let written = shared.client.write_if(vec![unchanged], vec![put], None).await;
        written.map_err(OpenError::Cluster)?.ok_or(OpenError::Changed)?;
    }
    Ok(dir)
}

/// Creates a new volume's directory durably. Returns false if an existing volume's data is gone.
fn ensure_dir(dir: &Path, initialized: bool) -> io::Result<bool> {
    let data = dir.join(DATA_DIR);
    if initialized && !data.try_exists()? {
        return Ok(false);
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&data)?;
    if !initialized {
        // Sync the volume's directory, the `volumes` directory and the node's directory.
        for parent in dir.ancestors().take(3) {
            File::open(parent)?.sync_all()?;
        }
    }
    Ok(true)
}

/// A lock on a file in a volume's directory.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct VolumeLock {
    file: PathBuf,
    is_shared: bool,
}

impl VolumeLock {
    pub(crate) fn exclusive(file: PathBuf) -> VolumeLock {
        VolumeLock { file, is_shared: false }
    }

    /// Returns the locks of a task that owns or shares the volume in `dir`.
    pub(crate) fn for_task(dir: &Path, is_shared: bool, job: &Job, task: u32) -> Vec<VolumeLock> {
        let file = dir.join(if is_shared { SHARED_LOCK_FILE } else { LOCK_FILE });
        let mut locks = vec![VolumeLock { file, is_shared }];
        // Only an instance of a service outlives its grant, and so can meet its replacement.
        let own = dir.join(format!("{LOCK_FILE}.{}.{task}", job.name));
        locks.extend(job.is_service.then(|| VolumeLock::exclusive(own)));
        locks
    }

    /// Takes the lock, or fails with [`io::ErrorKind::WouldBlock`] if the volume is in use.
    fn acquire(&self) -> io::Result<File> {
        let file = File::options().create(true).append(true).open(&self.file)?;
        match if self.is_shared { file.try_lock_shared() } else { file.try_lock() } {
            Ok(()) => Ok(file),
            Err(TryLockError::Error(e)) => Err(e),
            Err(TryLockError::WouldBlock) => {
                let dir = self.file.parent().unwrap_or(&self.file).display();
                let reason = format!("the volume in {dir} is in use by another process");
                Err(io::Error::new(io::ErrorKind::WouldBlock, reason))
            }
        }
    }
}

/// Takes all of a task's locks or none. Child processes inherit them.
pub(crate) fn lock_for_task(locks: &[VolumeLock]) -> io::Result<Vec<File>> {
    let inheritable = |lock: &VolumeLock| -> io::Result<File> {
        let file = lock.acquire()?;
        fcntl_setfd(&file, FdFlags::empty())?;
        Ok(file)
    };
    // A task may mount one volume twice.
    locks.iter().collect::<BTreeSet<_>>().into_iter().map(inheritable).collect()
}

/// Locks a volume against all tasks.
pub(crate) fn lock_unused(dir: &Path) -> io::Result<[File; 2]> {
    let lock = |name: &str| VolumeLock::exclusive(dir.join(name)).acquire();
    Ok([lock(LOCK_FILE)?, lock(SHARED_LOCK_FILE)?])
}

/// Deletes a volume's directory, unless it is in use.
pub(crate) fn delete_dir(dir: &Path) -> io::Result<()> {
    let is_gone = |e: &io::Error| e.kind() == io::ErrorKind::NotFound;
    let _locks = match lock_unused(dir) {
        Err(e) if !is_gone(&e) => return Err(e),
        locked => locked.ok(),
    };
    match fs::remove_dir_all(dir) {
        Err(e) if !is_gone(&e) => Err(e),
        _ => Ok(()),
    }
}

/// A node's volumes, and the differences between its directories and the records.
#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) struct Scan {
    /// The directories that no record assigns to this node, newest first.
    pub orphans: Vec<VolumeId>,
    /// The volumes whose directories are gone. `None` before the first scan.
    pub missing: Option<Vec<VolumeId>>,
    /// The volumes that records assign to this node, with their applications.
    pub assigned: Vec<(VolumeId, String)>,
}

pub(crate) fn add_to_offer(agent: &AgentContext, Scan { orphans, missing, .. }: Scan) {
    let mut offer = agent.offer.lock().unwrap_or_else(PoisonError::into_inner);
    (offer.orphaned_volumes, offer.missing_volumes) = (orphans, missing);
}

fn scan(settings: &NodeSettings, view: &JobSnapshot) -> Scan {
    let dirs = fs::read_dir(settings.dir.join(VOLUMES_DIR)).into_iter().flatten().flatten();
    let dirs = dirs.filter(|dir| dir.path().join(DATA_DIR).exists());
    let ids = dirs.filter_map(|dir| VolumeId::from_dir_name(dir.file_name().to_str()?));
    let mut orphans: Vec<VolumeId> =
        ids.filter(|id| !is_assigned(&view.volumes, &settings.name, id)).collect();
    orphans.sort_by(|a, b| b.created_ms.cmp(&a.created_ms).then(a.cmp(b)));
    orphans.truncate(REPORTED_MAX);
    let missing = view.volumes.iter().filter(|(key, Stored { record, .. })| {
        let data = || volume_dir(&settings.dir, key, record).join(DATA_DIR);
        record.node == settings.name
            && record.initialized
            && matches!(data().try_exists(), Ok(false))
    });
    let missing = missing.map(|(key, stored)| VolumeId::new(key, &stored.record));
    let own = view.volumes.iter().filter(|(_, stored)| stored.record.node == settings.name);
    let assigned = own.map(|(key, Stored { record, .. })| {
        (VolumeId::new(key, record), record.application_name().to_owned())
    });
    Scan {
        orphans,
        missing: Some(missing.take(REPORTED_MAX).collect()),
        assigned: assigned.collect(),
    }
}

/// Deletes this node's volumes when they are marked for removal, and reports each [`Scan`]. Runs
/// until dropped.
pub(crate) async fn maintain(client: Client, settings: NodeSettings, scans: watch::Sender<Scan>) {
    let mut last_error = String::new();
    loop {
        // A new mirror yields the current records at once, which retries what failed.
        let mut mirror = client.mirror(keys::VOLUMES);
        let mut changed = mirror.changed().await;
        while changed.is_ok() {
            let view = JobSnapshot::from_entries(mirror.entries());
            let found = scan(&settings, &view);
            let dirs = found.assigned.iter().map(|(id, _)| {
                (id.key(), settings.dir.join(VOLUMES_DIR).join(id.dir_name()).join(DATA_DIR))
            });
            settings.usage.set_volumes(dirs.collect());
            let is_whole = found.missing.as_ref().is_none_or(Vec::is_empty);
            let interval = if is_whole { SCAN_INTERVAL } else { RESCAN_INTERVAL };
            scans.send_if_modified(|sent| std::mem::replace(sent, found) != *sent);
            let mut errors = Vec::new();
            for (key, stored) in view.volumes {
                if stored.record.removing && stored.record.node == settings.name {
                    errors.extend(remove(&client, &settings.dir, &key, &stored).await.err());
                }
            }
            let error = errors.join("; ");
            if !error.is_empty() && error != last_error {
                tracing::warn!(error, "cannot remove a volume; retrying");
            }
            last_error = error;
            if !errors.is_empty() {
                break;
            }
            changed = tokio::time::timeout(interval, mirror.changed()).await.unwrap_or(Ok(()));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Deletes a volume's data, and then its record.
async fn remove(
    client: &Client,
    jobs_dir: &Path,
    key: &VolumeKey,
    stored: &Stored<VolumeRecord>,
) -> Result<(), String> {
    let dir = volume_dir(jobs_dir, key, &stored.record);
    let file = dir.display().to_string();
    let deleted = synod_task::spawn_blocking(move || delete_dir(&dir)).await;
    deleted.unwrap_or_else(|e| Err(io::Error::other(e))).map_err(|e| format!("{file}: {e}"))?;
    let key = keys::volume(&key.0, key.1);
    let unchanged = Condition::Modified(key.clone(), stored.modified);
    let written = client.write_if(vec![unchanged], vec![Change::Delete(key)], None).await;
    if written.map_err(|e| e.to_string())?.is_some() {
        tracing::info!(file, "deleted a volume at a user's request");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initialized_volume_is_never_recreated_empty() {
        let node = tempfile::tempdir().unwrap();
        let dir = node.path().join("volumes/data.0.7");
        assert!(!ensure_dir(&dir, true).unwrap());
        assert!(!dir.exists());
        ensure_dir(&dir, false).unwrap();
        assert!(ensure_dir(&dir, true).unwrap());
    }

    #[test]
    fn locked_volume_cannot_be_relocked_or_deleted() {
        let node = tempfile::tempdir().unwrap();
        let dirs = ["volumes/used.0.7", "volumes/free.0.7"].map(|dir| node.path().join(dir));
        dirs.iter().for_each(|dir| assert!(ensure_dir(dir, false).unwrap()));
        let lock = |is_shared: bool, job: &str, task: u32| {
            let locks = VolumeLock::for_task(&dirs[0], is_shared, &Job::service(job), task);
            locks.iter().map(VolumeLock::acquire).collect::<io::Result<Vec<File>>>()
        };
        let owner = lock(false, "db", 0).unwrap();
        let _sharers = [lock(true, "web", 0).unwrap(), lock(true, "web", 1).unwrap()];
        for busy in [lock(false, "other", 0), lock(true, "db", 0), lock(true, "web", 1)] {
            assert!(busy.is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock));
        }
        drop(owner);
        assert!(delete_dir(&dirs[0]).is_err() && dirs[0].join(DATA_DIR).exists());
        delete_dir(&dirs[1]).unwrap();
        delete_dir(&dirs[1]).expect("deleting is idempotent");
        assert!(!dirs[1].exists());
    }
}
