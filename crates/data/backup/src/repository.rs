//! A target together with its key: chunks and manifests.

use crate::key::MAGIC;
use crate::lock::{Lease, LockKind, TargetLock};
use crate::manifest::{ChunkId, Manifest, parse_hex};
use crate::target::FILE_BYTES_MAX;
use crate::{BackupError, BackupKey, FORMAT_VERSION, History, Result, Target, Unreadable};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The only unencrypted file. It distinguishes a wrong key from corruption.
pub(crate) const MARKER: &str = "synod-backup.json";
pub(crate) const MANIFESTS: &str = "backups";
/// The directories whose files a restore may read.
const DATA_DIRS: [&str; 7] =
    ["archives", MANIFESTS, "chunks", "receipts", "releases", "successions", "trials"];

#[derive(Serialize, Deserialize)]
struct Marker {
    format: u64,
    #[serde(default)]
    key: String,
}

/// Which backup to read.
#[derive(Clone, Copy, Debug)]
pub enum Selection<'a> {
    /// The backup with this ID.
    Backup(&'a str),
    /// The latest backup of the cluster with this ID.
    LatestOf(&'a str),
    /// The latest backup, provided that all backups are of one cluster.
    Latest,
}

/// The backups in one target. Clones share their counters.
#[derive(Clone)]
pub struct Repository {
    target: Arc<Target>,
    key: Arc<BackupKey>,
    /// The cluster whose backups are meant if the target holds those of several, and none is selected.
    pub own_cluster: Option<String>,
    pub(crate) has_application_backups: bool,
    has_marker: Arc<AtomicBool>,
    added_bytes: Arc<AtomicU64>,
    replaced_chunks: Arc<AtomicU64>,
    /// The locks that were taken in the target. The mutex is held during each write that relies on one.
    locks: Arc<Mutex<Vec<Arc<Lease>>>>,
}

/// Distinguishes backup IDs from other file names, such as those that a file manager leaves.
fn is_backup_id(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_hexdigit() || "TZ.-".contains(c))
}

pub(crate) fn is_manifest(path: &str) -> bool {
    path.split_once('/').is_some_and(|(dir, id)| dir == MANIFESTS && is_backup_id(id))
}

/// Keeps those of the sorted paths that a restore may read.
pub(crate) fn needed_for_restores(
    mut paths: Vec<String>,
    is_genuine: &dyn Fn(&str) -> Result<bool>,
) -> Result<Vec<String>> {
    paths.retain(|path| {
        path == MARKER || path.split_once('/').is_some_and(|(dir, _)| DATA_DIRS.contains(&dir))
    });

    // The last genuine tail of a WAL segment supersedes the others in its directory.
    let mut needed: Vec<String> = Vec::new();
    for path in paths.into_iter().rev() {
        let is_tail = path.split('/').nth(5) == Some("tails");
        let is_sibling = |later: &String| path.split('/').take(7).eq(later.split('/').take(7));
        if !is_tail || (!needed.last().is_some_and(is_sibling) && is_genuine(&path)?) {
            needed.push(path);
        }
    }

    needed.reverse();
    Ok(needed)
}

fn parse_marker(file: &[u8]) -> Option<Marker> {
    synod_facts::if_readable(file)
}

/// Returns whether a file is as the holder of the key has written it.
pub(crate) fn is_authentic(key: &BackupKey, name: &str, file: &[u8]) -> bool {
    if name == MARKER {
        let is_own = |marker: Marker| {
            marker.format == u64::from(FORMAT_VERSION) && marker.key == key.fingerprint()
        };
        return parse_marker(file).is_some_and(is_own);
    }

    crate::editions::is_flag(name)
        || !matches!(key.decrypt(name, &mut file.to_vec()), Err(BackupError::Damaged { .. }))
}

pub(crate) fn read_file(target: &Target, name: &str) -> Result<Option<Vec<u8>>> {
    target.get(name).map_err(|e| match e.kind() {
        ErrorKind::FileTooLarge => {
            BackupError::damaged(name, format!("the file is larger than {FILE_BYTES_MAX} bytes"))
        }
        _ => BackupError::Target(e),
    })
}

impl Repository {
    /// Opens a target, which may be empty. Checks its format and the key, and writes nothing.
    pub fn open(target: Target, key: BackupKey) -> Result<Repository> {
        let found = read_file(&target, MARKER)?;
        // A damaged marker must not stop the backups. The next one replaces it.
        let found = found.and_then(|bytes| parse_marker(&bytes));
        if let Some(marker) = &found {
            if marker.format != u64::from(FORMAT_VERSION) {
                return Err(BackupError::Unsupported(format!(
                    "the target has format {}, but this version supports only {FORMAT_VERSION}",
                    marker.format
                )));
            }
            if marker.key != key.fingerprint() {
                return Err(BackupError::WrongKey);
            }
        }

        let repository = Repository::unchecked(target, key);
        repository.has_marker.store(found.is_some(), Relaxed);
        Ok(repository)
    }

    /// Opens a target without a look at its marker, which may be forged.
    pub(crate) fn unchecked(target: Target, key: BackupKey) -> Repository {
        Repository {
            target: Arc::new(target),
            key: Arc::new(key),
            own_cluster: None,
            has_application_backups: false,
            has_marker: Arc::default(),
            added_bytes: Arc::default(),
            replaced_chunks: Arc::default(),
            locks: Arc::default(),
        }
    }

    /// Fails if the repository has clones.
    pub(crate) fn into_target(self) -> Result<Target> {
        Arc::into_inner(self.target).ok_or_else(|| BackupError::local("the target is still in use"))
    }

    pub(crate) fn parts(&self) -> (&Target, &BackupKey) {
        (&self.target, &self.key)
    }

    /// Binds a new target to the key.
    pub(crate) fn initialize(&self) -> Result<()> {
        if self.has_marker.load(Relaxed) {
            return Ok(());
        }

        // Only a file in Synod's format can show that the target belongs to another key.
        for id in self.list()?.iter().rev() {
            let file = read_file(&self.target, &format!("{MANIFESTS}/{id}"))?;
            if file.is_some_and(|file| file.starts_with(MAGIC)) {
                self.manifest(id)?;
                break;
            }
        }

        let marker = Marker { format: FORMAT_VERSION.into(), key: self.key.fingerprint().into() };
        let json = serde_json::to_vec(&marker).map_err(BackupError::local)?;
        if let Err(e) = self.target.put(MARKER, json.clone()) {
            // Another backup may have been first in a bucket that forbids overwriting.
            if !self.target.is_refusal(&e) || read_file(&self.target, MARKER)? != Some(json) {
                return Err(BackupError::Target(e));
            }
        }
        self.has_marker.store(true, Relaxed);
        Ok(())
    }

    /// Returns the IDs of the complete backups, oldest first.
    pub fn list(&self) -> Result<Vec<String>> {
        let mut ids = self.target.list(MANIFESTS).map_err(BackupError::Target)?;
        ids.retain(|id| is_backup_id(id));
        ids.sort();
        Ok(ids)
    }

    /// Reads the manifest of the selected backup.
    pub fn select(&self, selection: Selection<'_>) -> Result<Manifest> {
        if let Selection::Backup(id) = selection {
            return self.selected(id);
        }
        let history = self.history(selection)?;
        history.backups().last().cloned().ok_or_else(|| BackupError::no_backup(None))
    }

    /// Reads the selected backup, and the earlier backups of its cluster.
    pub fn history(&self, selection: Selection<'_>) -> Result<History> {
        let now_ms = synod_s3_client::time::now();
        let cluster = match selection {
            Selection::Backup(id) => {
                let selected = self.selected(id)?;
                let (mut backups, mut unreadable) = self.manifests()?;
                unreadable.retain(|other, _| other.as_str() < id);
                backups.retain(|backup| {
                    backup.cluster_id() == selected.cluster_id() && backup.id != id
                });
                backups.push(selected);
                return Ok(History::new(backups, now_ms).ending_with(id).lacking(unreadable));
            }
            Selection::LatestOf(cluster) => Some(cluster),
            Selection::Latest => None,
        };
        let mut backups = Vec::<Manifest>::new();
        let mut unreadable = Unreadable::new();
        for id in self.list()?.iter().rev() {
            let is_later = |b: &Manifest| Some(&*b.cluster) == cluster && b.created_ms() <= now_ms;
            match self.read_candidate(id) {
                Ok(backup) => backups.extend(self.shows(&backup).then_some(backup)),
                Err(e @ BackupError::Damaged { .. }) if backups.iter().any(is_later) => {
                    unreadable.insert(id.clone(), e.to_string());
                }
                // A prune has deleted it meanwhile.
                Err(BackupError::NotFound(_)) => {}
                Err(e) => return Err(e),
            }
        }
        let mut histories = History::grouped(backups, Manifest::cluster_id, now_ms);
        let cluster =
            cluster.or(self.own_cluster.as_deref().filter(|id| histories.contains_key(*id)));
        histories.retain(|id, _| cluster.is_none_or(|cluster| cluster == id));
        if histories.len() > 1 {
            let latest = histories.values().filter_map(|history| history.backups().last());
            let latest = latest.map(|backup| (backup.cluster_id().to_owned(), backup.id.clone()));
            return Err(BackupError::SeveralClusters(latest.collect()));
        }
        histories
            .into_values()
            .next()
            .map(|history| history.lacking(unreadable))
            .ok_or_else(|| BackupError::no_backup(cluster))
    }

    /// Reads a manifest during a search. A damaged one ends the search, because it may be the
    /// backup that the user wants.
    fn read_candidate(&self, id: &str) -> Result<Manifest> {
        self.manifest(id).map_err(|e| match e {
            BackupError::Damaged { name, reason } => BackupError::damaged(
                &name,
                format!("{reason}; select another backup with --backup ID"),
            ),
            other => other,
        })
    }

    /// Returns the manifests of all clusters, oldest first, and the backups that cannot be read.
    pub fn manifests(&self) -> Result<(Vec<Manifest>, Unreadable)> {
        let mut manifests = Vec::new();
        let mut unreadable = Unreadable::new();
        for id in self.list()? {
            match self.manifest(&id) {
                Ok(manifest) => manifests.extend(self.shows(&manifest).then_some(manifest)),
                // A prune has deleted it meanwhile.
                Err(BackupError::NotFound(_)) => {}
                Err(e) => drop(unreadable.insert(id, e.to_string())),
            }
        }
        Ok((manifests, unreadable))
    }

    /// Reads the manifest of a backup.
    pub fn manifest(&self, id: &str) -> Result<Manifest> {
        self.read_manifest(id)
    }

    /// Reads a manifest. Fails if it has fields that this release does not know, because they may
    /// reference chunks.
    pub(crate) fn strict_manifest(&self, id: &str) -> Result<Manifest> {
        let manifest = self.manifest(id)?;
        let known_fields = serde_json::to_value(&manifest).map_err(BackupError::local)?;
        let fields: serde_json::Map<String, serde_json::Value> = self.read_manifest(id)?;
        match fields.keys().find(|field| known_fields.get(field.as_str()).is_none()) {
            Some(field) => Err(BackupError::Unsupported(format!(
                "backup {id} has the unknown field {field:?}: prune with the version that wrote it"
            ))),
            None => Ok(manifest),
        }
    }

    fn read_manifest<T: DeserializeOwned>(&self, id: &str) -> Result<T> {
        let name = format!("{MANIFESTS}/{id}");
        let file = if is_backup_id(id) { read_file(&self.target, &name)? } else { None };
        let Some(file) = file else {
            let reason = format!("backup {id:?} not found: see `synod backup list`");
            return Err(BackupError::NotFound(reason));
        };
        let json = self.key.open(&name, file)?;
        serde_json::from_slice(&json).map_err(|e| BackupError::damaged(&name, e))
    }

    /// Writes an encrypted file whose content never changes, and returns its length.
    ///
    /// A repeated request or a second writer finds the content stored, and leaves it. Other content is
    /// replaced, because it is damaged or left from a base backup that has failed.
    pub(crate) fn write_once(&self, name: &str, content: &[u8]) -> Result<u64> {
        let file = self.key.seal(name, content)?;
        let length = file.len() as u64;
        let refusal = match self.target.create(name, file, Some(&*self.key)) {
            Err(e) if self.target.is_refusal(&e) => e,
            result => return result.map(|()| length).map_err(BackupError::Target),
        };

        if let Ok(Some(file)) = self.target.get(name)
            && let length = file.len() as u64
            && self.key.open(name, file).is_ok_and(|stored| stored == content)
        {
            return Ok(length);
        }

        // Another writer's edition has been acknowledged.
        if crate::editions::split(name).is_some() {
            return Err(BackupError::Target(refusal));
        }

        let file = self.key.seal(name, content)?;
        self.target.put(name, file).map(|()| length).map_err(BackupError::Target)
    }

    /// Takes a lock in the target.
    pub(crate) fn lock(&self, kind: LockKind) -> Result<TargetLock> {
        let mut locks = self.keep_locks();
        TargetLock::acquire(&self.target, kind).inspect(|lock| locks.push(lock.lease()))
    }

    /// Takes a backup's lock. Fails while the target is being pruned.
    pub(crate) fn lock_against_pruning(&self) -> Result<TargetLock> {
        let lock = self.lock(LockKind::Backup)?;
        if lock.is_contended_by(LockKind::Prune)? {
            return Err(BackupError::local(
                "the target is being pruned: try again when that has ended, or 15 minutes after it was killed",
            ));
        }
        Ok(lock)
    }

    /// Makes [`Repository::abandon`] wait until the result is dropped.
    pub(crate) fn keep_locks(&self) -> MutexGuard<'_, Vec<Arc<Lease>>> {
        self.locks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes the locks of a process that is about to exit. Its other threads block before they complete
    /// a backup or delete anything.
    pub fn abandon(&self) -> Result<()> {
        let locks = std::mem::ManuallyDrop::new(self.keep_locks());
        locks.iter().try_for_each(|lease| lease.release())
    }

    /// Deletes manifests durably, so that none reappears after its chunks are gone. Returns for each
    /// whether the target has permitted it.
    pub(crate) fn remove_manifests(&self, ids: &[String]) -> Result<Vec<bool>> {
        let names: Vec<String> = ids.iter().map(|id| format!("{MANIFESTS}/{id}")).collect();
        let gone = self.target.try_delete(&names).map_err(BackupError::Target)?;
        self.target.sync().map_err(BackupError::Target)?;
        Ok(gone)
    }

    /// Lists the chunks whose IDs begin with this byte, with the lengths of their files.
    pub(crate) fn list_chunks(&self, first_byte: u8) -> Result<Vec<(ChunkId, u64)>> {
        let files = self.target.list_with_lengths(&format!("chunks/{first_byte:02x}"));
        let files = files.map_err(BackupError::Target)?.into_iter();
        Ok(files.filter_map(|(name, bytes)| Some((ChunkId(parse_hex(&name)?), bytes))).collect())
    }

    /// Deletes chunks. Returns for each whether the target has permitted it.
    pub(crate) fn remove_chunks(&self, ids: impl Iterator<Item = ChunkId>) -> Result<Vec<bool>> {
        let names: Vec<String> = ids.map(ChunkId::file_name).collect();
        self.target.try_delete(&names).map_err(BackupError::Target)
    }

    /// Completes a backup. A process that breaks `lock` after the last confirmation sees the
    /// manifest.
    pub(crate) fn commit(&self, manifest: &Manifest, lock: &TargetLock) -> Result<()> {
        let name = format!("{MANIFESTS}/{}", manifest.id);
        let json = serde_json::to_vec(manifest).map_err(BackupError::local)?;
        self.target.sync().map_err(BackupError::Target)?;
        let _locks = self.keep_locks();
        lock.confirm()?;
        self.write_once(&name, &json)?;
        if let Err(e) = lock.confirm() {
            self.remove_manifests(std::slice::from_ref(&manifest.id))?;
            return Err(e);
        }
        self.target.sync().map_err(BackupError::Target)
    }

    /// Returns whether a chunk's file exists and has this length.
    pub(crate) fn has_chunk(&self, id: ChunkId, expected_len: u64) -> Result<bool> {
        let length = self.target.length(&id.file_name()).map_err(BackupError::Target)?;
        Ok(length == Some(expected_len))
    }

    /// Returns the length of a chunk's file, which must exist, and must be intact if it `is_checked`.
    pub(crate) fn chunk_length(&self, id: ChunkId, is_checked: bool) -> Result<u64> {
        let name = id.file_name();
        let length = match is_checked {
            true => self.authenticate(&name)?,
            false => self.target.length(&name).map_err(BackupError::Target)?,
        };
        length.ok_or_else(|| BackupError::damaged(&name, "the file is missing"))
    }

    /// Authenticates a file, and returns its length if it exists.
    pub(crate) fn authenticate(&self, name: &str) -> Result<Option<u64>> {
        let Some(mut file) = read_file(&self.target, name)? else { return Ok(None) };
        let length = file.len() as u64;
        self.key.decrypt(name, &mut file).map(|_| Some(length))
    }

    /// Returns whether a file exists, and is authentic.
    pub(crate) fn is_intact(&self, name: &str) -> Result<bool> {
        match self.authenticate(name) {
            Err(BackupError::Damaged { .. }) => Ok(false),
            length => Ok(length?.is_some()),
        }
    }

    /// Stores a chunk, unless the target has it intact. Returns its ID and the length of its file.
    pub(crate) fn put_chunk(&self, content: &[u8]) -> Result<(ChunkId, u64)> {
        let id = self.key.chunk_id(content);
        let name = id.file_name();
        let is_damaged = match self.authenticate(&name) {
            Ok(Some(stored)) => return Ok((id, stored)),
            Ok(None) => false,
            Err(BackupError::Damaged { .. }) => true,
            Err(e) => return Err(e),
        };
        let stored = self.write_once(&name, content)?;
        self.added_bytes.fetch_add(stored, Relaxed);
        self.replaced_chunks.fetch_add(u64::from(is_damaged), Relaxed);
        Ok((id, stored))
    }

    /// Returns the number of damaged chunks that were replaced since the target was opened.
    pub fn replaced_chunks(&self) -> u64 {
        self.replaced_chunks.load(Relaxed)
    }

    /// Reads and authenticates a chunk.
    pub(crate) fn chunk(&self, id: ChunkId) -> Result<Bytes> {
        let name = id.file_name();
        let file = read_file(&self.target, &name)?;
        let file = file.ok_or_else(|| BackupError::damaged(&name, "the file is missing"))?;
        self.key.open(&name, file).map(Bytes::from)
    }

    /// Returns the bytes of chunks written since the previous call.
    pub(crate) fn take_added_bytes(&self) -> u64 {
        self.added_bytes.swap(0, Relaxed)
    }
}
