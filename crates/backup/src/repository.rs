//! A target together with its key: chunks and manifests.

use crate::manifest::{ChunkId, Manifest};
use crate::{BackupError, BackupKey, FORMAT_VERSION, Result, Target};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::cell::Cell;

/// The only file that is not encrypted. It tells a wrong key from damage.
const MARKER: &str = "synod-backup.json";
const MANIFESTS: &str = "backups";

#[derive(Serialize, Deserialize)]
struct Marker {
    format: u64,
    #[serde(default)]
    key: String,
}

/// The backups in one target.
pub struct Repository {
    target: Target,
    key: BackupKey,
    has_marker: bool,
    added_bytes: Cell<u64>,
}

/// Tells IDs from other files, such as those that a file manager leaves.
fn is_backup_id(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_hexdigit() || "TZ.-".contains(c))
}

impl Repository {
    /// Opens a target, which may be empty. Checks its format and the key, and writes nothing.
    pub fn open(target: Target, key: BackupKey) -> Result<Repository> {
        let found = target.get(MARKER).map_err(BackupError::Target)?;
        if let Some(bytes) = &found {
            let marker: Marker = serde_json::from_slice(bytes).map_err(|e| {
                BackupError::damaged(MARKER, format!("{e}; the backups work without this file"))
            })?;
            if marker.format != u64::from(FORMAT_VERSION) {
                return Err(BackupError::Unsupported(format!(
                    "the target has format {}, and this release knows only {FORMAT_VERSION}",
                    marker.format
                )));
            }
            if marker.key != key.fingerprint() {
                return Err(BackupError::WrongKey);
            }
        }
        Ok(Repository { target, key, has_marker: found.is_some(), added_bytes: Cell::new(0) })
    }

    /// Binds a new target to the key.
    pub(crate) fn initialize(&self) -> Result<()> {
        if self.has_marker {
            return Ok(());
        }
        if let Some(id) = self.list()?.last() {
            self.manifest(Some(id))?;
        }
        let marker = Marker { format: FORMAT_VERSION.into(), key: self.key.fingerprint().into() };
        let json = serde_json::to_vec(&marker).map_err(BackupError::local)?;
        self.target.put(MARKER, json).map_err(BackupError::Target)
    }

    /// Returns the IDs of the complete backups, oldest first.
    pub fn list(&self) -> Result<Vec<String>> {
        let mut ids = self.target.list(MANIFESTS).map_err(BackupError::Target)?;
        ids.retain(|id| is_backup_id(id));
        ids.sort();
        Ok(ids)
    }

    /// Reads the manifest of a backup, or that of the latest one for `None`.
    pub fn manifest(&self, id: Option<&str>) -> Result<Manifest> {
        let none = || BackupError::NotFound("the target holds no complete backup".into());
        let id = match id {
            Some(id) => id.to_owned(),
            None => self.list()?.pop().ok_or_else(none)?,
        };
        let name = format!("{MANIFESTS}/{id}");
        let file = match is_backup_id(&id) {
            true => self.target.get(&name).map_err(BackupError::Target)?,
            false => None,
        };
        let Some(file) = file else {
            let reason = format!("there is no backup {id:?}: see `synod backup list`");
            return Err(BackupError::NotFound(reason));
        };
        let json = self.key.open(&name, file)?;
        serde_json::from_slice(&json).map_err(|e| BackupError::damaged(&name, e))
    }

    /// Completes a backup.
    pub(crate) fn commit(&self, manifest: &Manifest) -> Result<()> {
        let name = format!("{MANIFESTS}/{}", manifest.id);
        let json = serde_json::to_vec(manifest).map_err(BackupError::local)?;
        let file = self.key.seal(&name, &json)?;
        self.target.sync().map_err(BackupError::Target)?;
        self.target.put(&name, file).map_err(BackupError::Target)?;
        self.target.sync().map_err(BackupError::Target)
    }

    pub(crate) fn has_chunk(&self, id: ChunkId) -> Result<bool> {
        self.target.contains(&id.file_name()).map_err(BackupError::Target)
    }

    /// Stores a chunk, unless the target has it.
    pub(crate) fn put_chunk(&self, content: &[u8]) -> Result<ChunkId> {
        let id = self.key.chunk_id(content);
        if !self.has_chunk(id)? {
            let file = self.key.seal(&id.file_name(), content)?;
            self.added_bytes.set(self.added_bytes.get() + file.len() as u64);
            self.target.put(&id.file_name(), file).map_err(BackupError::Target)?;
        }
        Ok(id)
    }

    /// Reads and authenticates a chunk.
    pub(crate) fn chunk(&self, id: ChunkId) -> Result<Bytes> {
        let name = id.file_name();
        let file = self.target.get(&name).map_err(BackupError::Target)?;
        let file = file.ok_or_else(|| BackupError::damaged(&name, "it is missing"))?;
        self.key.open(&name, file).map(Bytes::from)
    }

    /// Returns the bytes of chunks written since the previous call.
    pub(crate) fn take_added_bytes(&self) -> u64 {
        self.added_bytes.take()
    }
}
