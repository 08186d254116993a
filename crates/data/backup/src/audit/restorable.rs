//! What a target can restore now, for a command that has no cluster to ask.

use crate::prune::needed_chunks;
use crate::wal_archive::{WalArchive, Window};
use crate::{BackupError, Manifest, Repository, Result};
use std::collections::BTreeMap;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Restorable {
    /// Whether the target lists every chunk of the backup.
    pub is_complete: bool,
    /// The unbroken spans of each archive of the backup's cluster, by service.
    pub archives: BTreeMap<String, Vec<(u64, u64)>>,
}

fn unless_damaged<T: Default>(result: Result<T>) -> Result<T> {
    match result {
        Err(BackupError::Damaged { .. }) => Ok(T::default()),
        other => other,
    }
}

fn spans(archive: &WalArchive) -> Result<Vec<(u64, u64)>> {
    let mut present = Vec::new();
    // No base backup has this label, so all intact series are read.
    for window in archive.recent_windows(Some(""))? {
        if unless_damaged(window.is_present())? {
            present.push(window);
        }
    }
    Ok(Window::spans(&present))
}

impl Restorable {
    pub fn read(repository: &Repository, backup: &Manifest) -> Result<Restorable> {
        let listed = repository.parts().0.files_below("chunks").map_err(BackupError::Target)?;
        let needed = needed_chunks(repository, &[backup]);
        let has_all = needed.map(|ids| ids.iter().all(|id| listed.contains_key(&id.file_name())));

        let mut archives = BTreeMap::new();
        for archive in WalArchive::all(repository, "archives", backup.cluster_id())? {
            let service = archive.root.rsplit('/').next().unwrap_or_default();
            archives.insert(service.to_owned(), spans(&archive)?);
        }
        Ok(Restorable { is_complete: unless_damaged(has_all)?, archives })
    }
}
