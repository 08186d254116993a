//! Notices with one listing that WAL segments were deleted or overwritten.

use crate::wal_archive::Window;
use crate::{BackupError, Repository, Result};
use serde::{Deserialize, Serialize};

/// A summary of the first page of a window's WAL. Later segments do not change it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Segments {
    dir: String,
    after: String,
    last: String,
    count: usize,
    /// The latest write to any of them, on the store's clock.
    written_ms: u64,
}

impl Segments {
    pub fn list(repository: &Repository, window: &Window) -> Result<Segments> {
        let (dir, after) = window.wal_start();
        let files = repository.parts().0.page(&dir, &after).map_err(BackupError::Target)?.files;

        Ok(Segments {
            dir,
            after,
            last: files.keys().next_back().cloned().unwrap_or_default(),
            count: files.len(),
            written_ms: files.values().copied().max().unwrap_or(0),
        })
    }

    pub fn are_unchanged(&self, repository: &Repository) -> Result<bool> {
        let page =
            repository.parts().0.page(&self.dir, &self.after).map_err(BackupError::Target)?;
        let same =
            page.files.iter().filter(|(name, ms)| **name <= self.last && **ms <= self.written_ms);
        Ok(same.count() == self.count)
    }
}
