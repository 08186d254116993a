//! Measures an application's archives for its quota.
//!
//! Expired files that the target protects do not count, because the application cannot make room.

use super::WalArchive;
use super::receipts::receipt_path;
use super::store::walk;
use crate::error::unless_damaged;
use crate::{BackupError, Result};
use std::collections::BTreeSet;

impl WalArchive {
    /// The flag lies beside the receipts, so a database cannot exempt its own files.
    fn protection_flag(&self) -> String {
        format!("{}/protected", receipt_path(&self.root))
    }

    fn is_protected(&self) -> Result<bool> {
        let length = self.repository.parts().0.length(&self.protection_flag());
        Ok(length.map_err(BackupError::Target)?.is_some())
    }

    /// Remembers that the target has refused a deletion.
    pub(super) fn note_protection(&self) -> Result<()> {
        if self.is_protected()? {
            return Ok(());
        }

        let target = self.repository.parts().0;
        target.put_flag(&self.protection_flag(), Vec::new()).map_err(BackupError::Target)
    }

    /// Returns the paths of the directories that only the target's protection keeps.
    fn expired_paths(&self, now_ms: u64) -> Result<Vec<String>> {
        let mut paths = Vec::new();
        if !self.is_protected()? {
            return Ok(paths);
        }

        let mut is_replaced = false;
        for series in self.all_series()?.iter().rev() {
            let root = series.root();
            if is_replaced {
                paths.push(root);
                continue;
            }

            let dirs = match series.expired_dirs() {
                // Without a catalog, nothing is known to have expired.
                Err(BackupError::Damaged { .. } | BackupError::Unsupported(_)) => continue,
                dirs => dirs?,
            };
            paths.extend(dirs.iter().map(|dir| format!("{root}/{dir}")));
            is_replaced = unless_damaged(series.has_outlasted_predecessors(now_ms))?;
        }
        Ok(paths)
    }

    /// Returns the stored size of all archives of this one's application, also of removed databases.
    pub fn application_bytes(&self, now_ms: u64) -> Result<u64> {
        let application = self.root.rsplit_once('/').map_or("", |(parent, _)| parent);
        let target = self.repository.parts().0;

        let mut expired = BTreeSet::new();
        for (service, _) in target.entries(application).map_err(BackupError::Target)? {
            let archive = WalArchive { root: format!("{application}/{service}"), ..self.clone() };
            expired.extend(archive.expired_paths(now_ms)?);
        }

        let files = walk(application, |dir| match expired.contains(dir) {
            true => Ok(Vec::new()),
            false => target.entries(dir).map_err(BackupError::Target),
        })?;
        Ok(files.iter().map(|(_, bytes)| bytes).sum())
    }
}
