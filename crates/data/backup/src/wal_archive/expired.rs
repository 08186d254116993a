//! Deletes what the cluster would have deleted from its archives, if its key had been allowed to.

use super::{Series, WalArchive};
use crate::{BackupError, Repository, Result};

impl Series {
    /// Returns whether the target has permitted the deletions.
    fn delete_expired(&self, now_ms: u64) -> Result<bool> {
        let mut is_permitted = true;
        for dir in self.expired_dirs()? {
            let names = Vec::from_iter(self.walk(&dir)?.into_iter().map(|(name, _)| name));
            is_permitted = is_permitted && self.delete(&names)?;
        }

        self.expire_predecessors(now_ms)?;
        self.trim_editions()?;
        Ok(is_permitted)
    }
}

/// Prunes the archives of one cluster, or of all. Returns whether the target has permitted it.
pub fn prune(repository: &Repository, cluster: Option<&str>, now_ms: u64) -> Result<bool> {
    let mut clusters = repository.parts().0.entries("archives").map_err(BackupError::Target)?;
    clusters.retain(|(id, length)| length.is_none() && cluster.is_none_or(|only| only == id));

    let mut is_permitted = true;
    for (id, _) in clusters {
        for archive in WalArchive::all(repository, "archives", &id)? {
            for series in archive.all_series()? {
                match series.delete_expired(now_ms) {
                    // Without a catalog, nothing is known to have expired.
                    Err(BackupError::Damaged { .. } | BackupError::Unsupported(_)) => {}
                    result => is_permitted &= result?,
                }
            }
        }
    }
    Ok(is_permitted)
}
