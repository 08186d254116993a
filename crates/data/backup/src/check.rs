//! Reads and authenticates everything that a restore needs, and writes nothing.

use crate::manifest::{CellManifest, Manifest};
use crate::reading::{ExtentReader, read_cell, split_cells};
use crate::records::read_catalog;
use crate::{BackupError, ProgressFn, Repository, Result};
use serde::Serialize;
use std::collections::BTreeMap;
use synod_kv_state::SNAPSHOT_FORMAT;

/// A missing or damaged part of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Damage {
    /// A file's path in the target, or the part of the backup that is inconsistent.
    pub name: String,
    /// A description of the damage.
    pub reason: String,
}

struct Checker<'a> {
    repository: &'a Repository,
    progress: ProgressFn<'a>,
    /// Whether to collect damage instead of failing at the first error.
    keep_going: bool,
    /// Maps each damaged file or part to the reason.
    damage: BTreeMap<String, String>,
}

impl Checker<'_> {
    /// With `keep_going`, records a damage error and returns `None`. Passes other results through.
    fn collect<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(BackupError::Damaged { name, reason }) if self.keep_going => {
                self.damage.insert(name, reason);
                Ok(None)
            }
            other => other.map(Some),
        }
    }

    fn require(&mut self, condition: bool, error: impl FnOnce() -> BackupError) -> Result<()> {
        if condition { Ok(()) } else { self.collect::<()>(Err(error())).map(drop) }
    }

    fn check_cell(&mut self, cell: &CellManifest) -> Result<()> {
        let repository = self.repository;
        let progress = self.progress;
        let report = |done: u64| progress("checking keys", done, Some(cell.state.bytes));
        if self.collect(read_cell(repository, cell, &report, |_| Ok(())))?.is_none() {
            // `read_cell` stopped at the first damaged chunk, so check each chunk separately.
            for id in &cell.state.chunks {
                self.collect(repository.chunk(*id))?;
            }
        }
        Ok(())
    }

    fn check_objects(&mut self, manifest: &Manifest) -> Result<()> {
        let repository = self.repository;
        let mut reader = ExtentReader::new(repository);
        let mut count = 0_u64;
        let mut done = 0_u64;
        let mut has_gaps = false;
        for entry in read_catalog(repository, &manifest.catalog) {
            let Some(entry) = self.collect(entry)? else {
                has_gaps = true;
                continue;
            };
            let before = done;
            for extent in &entry.extents {
                // Many blobs may share a damaged chunk, which is read only once.
                if self.damage.is_empty() || !self.damage.contains_key(&extent.chunk.file_name()) {
                    self.collect(reader.read(extent))?;
                }
                done += u64::from(extent.length);
                (self.progress)("checking objects", done, Some(manifest.blob_bytes));
            }
            self.require(done - before == entry.size, || {
                BackupError::damaged(&entry.describe(), "unexpected length")
            })?;
            count += 1;
        }
        let totals_match = (count, done) == (manifest.catalog.count, manifest.blob_bytes);
        self.require(has_gaps || totals_match, || {
            BackupError::damaged("the catalog", "entries are missing")
        })
    }

    fn run(mut self, manifest: &Manifest) -> Result<Vec<Damage>> {
        if manifest.state_format != SNAPSHOT_FORMAT {
            return Err(BackupError::Unsupported(format!(
                "this version cannot read the backup's key-value data (format {}): restore it with version {}",
                manifest.state_format, manifest.release
            )));
        }
        self.collect(split_cells(manifest))?;
        for cell in &manifest.cells {
            self.check_cell(cell)?;
        }
        self.check_objects(manifest)?;
        let repository = self.repository;
        for (_, dump) in manifest.dumps() {
            if self.collect(dump.verify(repository))?.is_none() {
                for id in &dump.chunks {
                    self.collect(repository.chunk(*id))?;
                }
            }
        }
        Ok(self.damage.into_iter().map(|(name, reason)| Damage { name, reason }).collect())
    }
}

/// Returns all damage in a backup, sorted by name. A damaged chunk of the catalog hides the chunks
/// that it lists.
pub fn check(
    repository: &Repository,
    manifest: &Manifest,
    progress: ProgressFn<'_>,
) -> Result<Vec<Damage>> {
    Checker { repository, progress, keep_going: true, damage: BTreeMap::new() }.run(manifest)
}

/// Like [`check`], but fails at the first damage.
#[cfg(feature = "server")]
pub(crate) fn verify(
    repository: &Repository,
    manifest: &Manifest,
    progress: ProgressFn<'_>,
) -> Result<()> {
    let checker = Checker { repository, progress, keep_going: false, damage: BTreeMap::new() };
    checker.run(manifest).map(drop)
}
