//! Copies archives to a second target.
//!
//! **Invariants**
//! - The copy's catalog changes last, once the copy has all files of the latest moment.
//! - That catalog never goes back in time, whatever the source holds.

use super::catalog::{BACKUP_INFO, MARKS, Reach};
use super::store::is_mutable;
use super::watch::list_files;
use super::{Series, WalArchive, Window};
use crate::copy::copy_file;
use crate::error::unless_damaged;
use crate::upload::in_parallel;
use crate::{BackupError, Repository, Result, editions};

/// A series whose files are in the second target, while its catalog is not yet.
pub(crate) struct PendingCopy {
    series: Series,
    bases: Vec<u8>,
    marks: Vec<u8>,
    /// The latest moment, in Unix ms.
    pub until_ms: u64,
}

impl PendingCopy {
    pub fn service(&self) -> &str {
        self.series.archive.service()
    }

    /// Makes the new moments appear.
    pub fn publish(self) -> Result<()> {
        for (name, content) in [(BACKUP_INFO, self.bases), (MARKS, self.marks)] {
            let path = format!("{}/{name}", self.series.root());
            match self.series.read_whole(name) {
                Ok(Some(stored)) if stored == content => {}
                Ok(_) => self.series.put(name, content)?,
                // An edition would leave a forged one with a higher number in place.
                Err(BackupError::Damaged { .. }) => {
                    let stored = super::store::whole(content);
                    self.series.archive.repository.write_mutable(&path, &stored)?;
                }
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }
}

impl Series {
    /// Copies one file, by its path in the target. Returns whether the copy has lacked it.
    fn copy_file(&self, copy: &Series, path: &str) -> Result<bool> {
        let from = &self.archive.repository;
        let to = &copy.archive.repository;
        if !is_mutable(path) {
            return copy_file(from, to, path);
        }

        // Such a file may have editions, but is final once a window needs it.
        if unless_damaged(to.read_mutable(path))?.is_some() {
            return Ok(false);
        }

        let Some(content) = from.read_mutable(path)? else { return Ok(false) };
        to.write_mutable(path, &content).map(|()| true)
    }

    /// Copies the files that `copy` lacks. `copied` is its latest moment so far.
    fn copy_to(&self, copy: Series, copied: Option<Reach>) -> Result<Option<PendingCopy>> {
        // The windows must be those of the two files that are published, which a database keeps changing.
        let Some(marks) = self.read_whole(MARKS)? else { return Ok(None) };
        let Some(bases) = self.read_whole(BACKUP_INFO)? else { return Ok(None) };
        let windows = self.windows_of(&bases, &marks)?;
        let (Some(oldest), Some(latest)) = (windows.first(), windows.last()) else {
            return Ok(None);
        };
        if Some(latest.reach()) < copied {
            return Ok(None);
        }

        // What was written there since the previous copy's last moment is read back once.
        let trusted_ms = match copied {
            Some(reach) if reach == latest.reach() => u64::MAX,
            reach => reach.map_or(0, |reach| reach.time_ms),
        };
        let present = list_files(&copy, oldest)?;
        let mut paths = Vec::from_iter(list_files(self, oldest)?.into_keys());
        paths.retain(|path| {
            windows.iter().any(|window| window.may_need(path))
                && editions::split(path).is_none()
                && !path.ends_with(".copy")
                && present.get(path).is_none_or(|written_ms| *written_ms > trusted_ms)
        });
        paths.extend(windows.iter().filter_map(Window::tail_path));
        paths.sort();
        paths.dedup();

        // A forged file stays behind. If a real one does, the test below fails.
        in_parallel(&paths, &|path| unless_damaged(self.copy_file(&copy, path)))?;
        copy.sync_dirs(&paths)?;

        let until_ms = latest.mark.time_ms;
        let arrived = latest.in_series(&copy);
        if !arrived.is_present()? || !arrived.has_base_files(&list_files(&copy, &arrived)?)? {
            let reason = "files of its latest moment are missing or damaged";
            return Err(BackupError::damaged(&self.root(), reason));
        }
        Ok(Some(PendingCopy { series: copy, bases, marks, until_ms }))
    }
}

impl WalArchive {
    /// Copies the files of the series that have gone on since the last copy, oldest first.
    pub(crate) fn copy_to(&self, to: &Repository) -> Result<Vec<PendingCopy>> {
        let archive = WalArchive { repository: to.clone(), root: self.root.clone() };
        let last = archive.recent_windows(None)?.pop();

        // Earlier series are final, and may have expired in the copy.
        let mut all = self.all_series()?;
        all.retain(|series| last.as_ref().is_none_or(|it| series.revision >= it.series.revision));

        let mut pending = Vec::new();
        for (index, series) in all.iter().enumerate() {
            let copy = Series { archive: archive.clone(), is_append_only: true, ..series.clone() };
            let copied = last.as_ref().filter(|it| it.series.revision == series.revision);
            match series.copy_to(copy, copied.map(Window::reach)) {
                // A database replaces a damaged series by itself.
                Err(BackupError::Damaged { .. }) if index + 1 < all.len() => {}
                result => pending.extend(result?),
            }
        }
        Ok(pending)
    }
}
