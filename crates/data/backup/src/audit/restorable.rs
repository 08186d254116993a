//! What a target can restore now, for a command that has no cluster to ask.

use crate::prune::needed_chunks;
use crate::repository::MANIFESTS;
use crate::wal_archive::{Extents, Inspection, WalArchive, Window};
use crate::{BackupError, Manifest, Repository, Result};
use std::collections::BTreeMap;

/// The most files of a backup or a base backup that are downloaded because they were written after it.
const DOWNLOADS_MAX: usize = 4;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Restorable {
    /// Whether the target lists every chunk of the backup, and none was found overwritten.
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
    // No base backup has this label, so all intact series are read.
    let mut windows = archive.recent_windows(Some(""))?;
    let unseen = Extents::new();

    let mut verdicts = Vec::new();
    for series in windows.chunk_by(|one, next| one.series.revision == next.series.revision) {
        let mut inspection = Inspection::begin(&series[0], &unseen, DOWNLOADS_MAX)?;
        let has_info = inspection.has_archive_info()?;
        for window in series {
            verdicts.push(
                has_info && inspection.is_intact(window)? && unless_damaged(window.is_present())?,
            );
        }
    }

    let mut verdicts = verdicts.into_iter();
    windows.retain(|_| verdicts.next() == Some(true));
    Ok(Window::spans(&windows))
}

fn has_all_chunks(repository: &Repository, backup: &Manifest) -> Result<bool> {
    let list = |dir: &str| repository.parts().0.files_below(dir).map_err(BackupError::Target);
    let ended_ms = list(MANIFESTS)?.remove(&format!("{MANIFESTS}/{}", backup.id)).unwrap_or(0);
    let listed = list("chunks")?;

    let mut downloads = 0;
    for name in needed_chunks(repository, &[backup])?.into_iter().map(|id| id.file_name()) {
        let Some(written_ms) = listed.get(&name) else { return Ok(false) };
        if *written_ms > ended_ms && downloads < DOWNLOADS_MAX {
            downloads += 1;
            repository.authenticate(&name)?;
        }
    }
    Ok(true)
}

impl Restorable {
    pub fn read(repository: &Repository, backup: &Manifest) -> Result<Restorable> {
        let has_all = has_all_chunks(repository, backup);

        let mut archives = BTreeMap::new();
        for archive in WalArchive::all(repository, "archives", backup.cluster_id())? {
            let service = archive.root.rsplit('/').next().unwrap_or_default();
            archives.insert(service.to_owned(), spans(&archive)?);
        }
        Ok(Restorable { is_complete: unless_damaged(has_all)?, archives })
    }
}
