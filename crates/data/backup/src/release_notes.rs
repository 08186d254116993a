//! Notes in the target that a release has begun. A WAL archive gets a migration sooner than a backup gets
//! its code, and these notes let a restore say so.

use crate::{BackupError, History, Manifest, Repository, Result, Selection};
use serde::{Deserialize, Serialize};

/// Ends the ID of an extra backup.
pub(crate) const EXTRA_SUFFIX: &str = "-e";

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReleaseNote {
    pub application: String,
    pub number: u64,
    /// The revision that has created the release.
    pub revision: i64,
    /// When it was submitted, in Unix ms.
    pub began_ms: u64,
}

/// Returns the key that says which releases the last good backup in a target has.
pub fn saved_releases_key(target: u64) -> String {
    format!("synod/backup/releases/{target:016x}")
}

impl Manifest {
    /// Returns whether the cluster has made this backup because of a release.
    pub fn is_extra(&self) -> bool {
        self.id.ends_with(EXTRA_SUFFIX)
    }
}

impl History {
    /// If a volume's last copy is in an extra backup, returns that, and the last other backup with a copy.
    pub fn around_release(&self, volume: &str) -> Option<(&Manifest, &Manifest)> {
        let has_copy = |backup: &&Manifest| backup.dumps().any(|(copy, _)| copy.has(volume));
        let mut backups = self.backups().iter().rev().filter(has_copy);

        let extra = backups.next().filter(|backup| backup.is_extra())?;
        Some((extra, backups.find(|backup| !backup.is_extra())?))
    }
}

impl Repository {
    /// Like [`Self::select`], but avoids an extra backup, which has only some volumes, unless it is named.
    pub fn select_whole(&self, selection: Selection<'_>) -> Result<Manifest> {
        let selected = self.select(selection)?;
        if !selected.is_extra() || matches!(selection, Selection::Backup(_)) {
            return Ok(selected);
        }

        let history = self.history(selection)?;
        Ok(history.backups().iter().rfind(|backup| !backup.is_extra()).cloned().unwrap_or(selected))
    }

    /// Stores a note, unless the target has it.
    pub fn note_release(&self, cluster: &str, note: &ReleaseNote) -> Result<()> {
        let name = format!("releases/{cluster}/{:020}", note.revision);
        if self.is_intact(&name)? {
            return Ok(());
        }

        let json = serde_json::to_vec(note).map_err(BackupError::local)?;
        self.write_once(&name, &json).map(drop)
    }

    /// Returns the releases that a backup's cluster has begun after it, oldest first.
    pub fn releases_after(&self, backup: &Manifest) -> Result<Vec<ReleaseNote>> {
        let is_later = |name: &str| name.parse::<i64>().is_ok_and(|at| at > backup.revision());
        self.read_authentic(&format!("releases/{}", backup.cluster_id()), &is_later)
    }
}
