//! Copies archives to a second target.
//!
//! **Invariants**
//! - The copy's tails and catalog change last, once the copy has all files of the latest moment.
//! - That catalog never goes back in time, whatever the source holds, and wherever a copy is interrupted.

use super::catalog::{ARCHIVE_INFO, BACKUP_INFO, MARKS, Reach};
use super::store::is_mutable;
use super::watch::list_files;
use super::{Series, WalArchive, Window};
use crate::copy::copy_file;
use crate::error::unless_damaged;
use crate::upload::in_parallel;
use crate::{BackupError, Repository, Result, editions};
use std::sync::{Mutex, PoisonError};

/// What the second target lacks of one series. Nothing that the database archives later is part of it.
pub(crate) struct PendingCopy {
    source: Series,
    series: Series,
    paths: Vec<String>,
    /// Empty until the first base backup has ended.
    windows: Vec<Window>,
    bases: Vec<u8>,
    marks: Vec<u8>,
}

impl PendingCopy {
    /// Copies the files, and returns those that are intact in neither target.
    fn copy_files(&self, paths: &[String]) -> Result<Vec<String>> {
        let damaged = Mutex::new(Vec::new());
        in_parallel(paths, &|path| match self.source.copy_file(&self.series, path) {
            Err(BackupError::Damaged { .. }) => {
                damaged.lock().unwrap_or_else(PoisonError::into_inner).push(path.to_owned());
                Ok(false)
            }
            result => result,
        })?;

        self.series.sync_dirs(paths)?;
        Ok(damaged.into_inner().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns whether the copy has all that a window needs, apart from its tail.
    fn has_arrived(&self, window: &Window, damaged: &[String]) -> Result<bool> {
        let arrived = window.in_series(&self.series);
        let mut listed = list_files(&self.series, &arrived)?;

        // A forged name stays behind, but a damaged file that the copy lists would pass for the real one.
        let wal = format!("{}/archive/db/", self.series.root());
        for path in damaged {
            let is_listed = listed.remove(path).is_some();
            if path.ends_with(ARCHIVE_INFO) || is_listed && path.starts_with(&wal) {
                return Ok(false);
            }
        }

        Ok(arrived.is_present()? && arrived.has_base_files(&listed)?)
    }

    /// Makes the copy. Returns its latest moment, in Unix ms.
    pub fn run(self) -> Result<Option<u64>> {
        let damaged = self.copy_files(&self.paths)?;
        let Some(latest) = self.windows.last() else { return Ok(None) };
        if !self.has_arrived(latest, &damaged)? {
            let reason = "files of its latest moment are missing or damaged";
            return Err(BackupError::damaged(&self.source.root(), reason));
        }

        // A tail may advance the copy at once, and the next run trusts the files up to that moment.
        let tails = Vec::from_iter(self.windows.iter().filter_map(Window::tail_path));
        let lost = self.copy_files(&tails)?;
        let has_tail = latest.tail_path().is_some_and(|tail| !lost.contains(&tail));
        let until_ms = if has_tail { latest.mark.time_ms } else { latest.anchor.time_ms };

        self.publish().map(|()| Some(until_ms))
    }

    /// Makes the new moments appear.
    fn publish(self) -> Result<()> {
        // A damaged setting must not stop the copy. The database's next report replaces it.
        if let Some(days) = unless_damaged(self.source.retention_days().map(Some))? {
            self.series.set_retention(days)?;
        }

        // If the new list lacks the base backups of the old marks, the new marks must be there first.
        let mut interim = unless_damaged(self.series.marks())?;
        let is_listed = |label: &String| self.windows.iter().any(|window| window.label() == label);
        if interim.keys().next_back().is_some_and(|label| !is_listed(label)) {
            interim
                .extend(self.windows.iter().map(|window| (window.label().into(), window.anchor)));
            self.series.put(MARKS, serde_json::to_vec(&interim).map_err(BackupError::local)?)?;
        }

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

    /// Lists the files that `copy` lacks. `copied` is its latest moment so far.
    fn plan_copy(
        &self,
        copy: Series,
        copied: Option<Reach>,
        is_thorough: bool,
    ) -> Result<Option<PendingCopy>> {
        // The windows must be those of the two files that are published, which a database keeps changing.
        let (windows, bases, marks) = match (self.read_whole(MARKS)?, self.read_whole(BACKUP_INFO)?)
        {
            (Some(marks), Some(bases)) => (self.windows_of(&bases, &marks)?, bases, marks),
            _ => Default::default(),
        };

        let source = self.clone();
        let (Some(oldest), Some(latest)) = (windows.first(), windows.last()) else {
            // This file tells a restore from the copy that the earlier series is superseded.
            let paths = vec![format!("{}/{ARCHIVE_INFO}", self.root())];
            return Ok(Some(PendingCopy { source, series: copy, paths, windows, bases, marks }));
        };
        if Some(latest.reach()) < copied {
            return Ok(None);
        }

        // What was written there since the previous copy's last moment is read back. For an archive
        // that stands still, those are the same files each time.
        let trusted_ms = match copied {
            Some(reach) if reach == latest.reach() && !is_thorough => u64::MAX,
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
        Ok(Some(PendingCopy { source, series: copy, paths, windows, bases, marks }))
    }
}

/// The series of one archive that have gone on since the last copy, oldest first.
pub(crate) struct ArchiveCopy(Vec<PendingCopy>);

impl ArchiveCopy {
    /// Makes the copy. Returns its latest moment, in Unix ms.
    pub fn run(self) -> Result<Option<u64>> {
        let count = self.0.len();
        let mut until_ms = None;

        for (index, series) in self.0.into_iter().enumerate() {
            match series.run() {
                Err(BackupError::Damaged { .. }) if index + 1 < count => {}
                result => until_ms = result?.or(until_ms),
            }
        }
        Ok(until_ms)
    }
}

impl WalArchive {
    /// Lists what a second target lacks. If it `is_thorough`, it also distrusts an unchanged copy.
    pub(crate) fn plan_copy(&self, to: &Repository, is_thorough: bool) -> Result<ArchiveCopy> {
        let archive = WalArchive { repository: to.clone(), root: self.root.clone() };
        let last = archive.recent_windows(None)?.pop();

        // Earlier series are final, and may have expired in the copy.
        let mut all = self.all_series()?;
        all.retain(|series| last.as_ref().is_none_or(|it| series.revision >= it.series.revision));

        let mut pending = Vec::new();
        for (index, series) in all.iter().enumerate() {
            let copy = Series { archive: archive.clone(), is_append_only: true, ..series.clone() };
            let copied = last.as_ref().filter(|it| it.series.revision == series.revision);
            match series.plan_copy(copy, copied.map(Window::reach), is_thorough) {
                // A database replaces a damaged series by itself.
                Err(BackupError::Damaged { .. }) if index + 1 < all.len() => {}
                result => pending.extend(result?),
            }
        }
        Ok(ArchiveCopy(pending))
    }
}
