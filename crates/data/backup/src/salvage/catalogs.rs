//! Chooses the marks and the list of base backups of each series, from all that were ever stored.
//!
//! The newest authentic ones would not do. Anybody can upload old ones again, and a database whose archive
//! was deleted writes empty ones. So the choice follows from their content, which only the key can make.
//!
//! Unreadable marks may reach furthest, so they are chosen, and only the restore of their series fails.

use super::{Remains, bucket_of};
use crate::bucket::Version;
use crate::error::unless_damaged;
use crate::wal_archive::{BACKUP_INFO, MARKS, Reach, lists_base};
use crate::{BackupError, Repository, Result, Target, editions};
use std::collections::BTreeMap;

/// How far a database's clock may be ahead of the store's.
const SKEW_MS: u64 = 3_600_000;

/// The contents of the two files of a series that together reach furthest.
pub(super) struct Catalog {
    root: String,
    /// `None` if the marks are unreadable.
    reach: Option<Reach>,
    marks: Option<Vec<u8>>,
    bases: Option<Vec<u8>>,
}

/// Returns the root of a series, if this is the path of one of the two files.
pub(super) fn series_of(path: &str) -> Option<&str> {
    let name = path.strip_prefix("archives/")?.splitn(5, '/').nth(4)?;
    let root = path.strip_suffix(name)?.strip_suffix('/');
    root.filter(|_| [MARKS, BACKUP_INFO].contains(&name))
}

impl Catalog {
    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.root)
    }

    /// Returns the path and the content of each file.
    pub fn files(&self) -> impl Iterator<Item = (String, &[u8])> {
        let files = [(BACKUP_INFO, &self.bases), (MARKS, &self.marks)].into_iter();
        files.filter_map(|(name, content)| Some((self.path(name), content.as_deref()?)))
    }

    /// Returns those of the files whose current content in the bucket restores less.
    pub fn outdated_files(&self, present: &Repository) -> Result<Vec<(String, &[u8])>> {
        let read = |name: &str| unless_damaged(present.read_mutable(&self.path(name)));

        let Some(own) = &self.reach else { return Ok(Vec::new()) };

        // A running database may have gone on since the listing.
        let has_marks = match read(MARKS)?.as_deref().map(Reach::of) {
            Some(Some(reach)) if reach <= *own => reach == *own,
            Some(_) => return Ok(Vec::new()),
            None => false,
        };

        let has_bases = read(BACKUP_INFO)?.is_some_and(|bases| lists_base(&bases, own));
        let is_current = |path: &str| if path.ends_with(MARKS) { has_marks } else { has_bases };
        Ok(self.files().filter(|(path, _)| !is_current(path)).collect())
    }
}

impl Remains {
    /// Lists the stored versions of a file and of its editions, newest first.
    pub(super) fn contents(&self, path: &str) -> Vec<(&str, &Version)> {
        let editions = format!("{path}{}", editions::SUFFIX);
        let is_content =
            |name: &str| name == path || name.starts_with(&editions) && !editions::is_flag(name);

        let mut contents = Vec::new();
        for (name, versions) in self.below(path).filter(|(name, _)| is_content(name)) {
            let stored = versions.iter().filter(|version| version.length.is_some());
            contents.extend(stored.map(|version| (name.as_str(), version)));
        }

        contents.sort_by_key(|(_, version)| std::cmp::Reverse(version.time_ms));
        contents
    }

    /// Returns the content of a version, if it is authentic.
    pub(super) fn open(
        &self,
        target: &Target,
        name: &str,
        version: &Version,
    ) -> Result<Option<Vec<u8>>> {
        let found =
            bucket_of(target)?.first_authentic(name, std::slice::from_ref(version), &self.key);
        found.map_err(BackupError::Target)?.map(|(_, file)| self.key.open(name, file)).transpose()
    }

    fn catalog(&self, target: &Target, root: &str) -> Result<Catalog> {
        let reach = Some(Reach::default());
        let mut catalog = Catalog { root: root.to_owned(), reach, marks: None, bases: None };

        for (name, version) in self.contents(&catalog.path(MARKS)) {
            let Some(furthest) = &catalog.reach else { break };

            // No version knows of a moment after it was written.
            if version.time_ms.saturating_add(SKEW_MS) < furthest.time_ms {
                break;
            }

            let Some(marks) = self.open(target, name, version)? else { continue };
            let reach = Reach::of(&marks);
            if catalog.marks.is_none() || reach.as_ref().is_none_or(|reach| reach > furthest) {
                catalog.reach = reach;
                catalog.marks = Some(marks);
            }
        }

        for (name, version) in self.contents(&catalog.path(BACKUP_INFO)) {
            let Some(bases) = self.open(target, name, version)? else { continue };
            if catalog.reach.as_ref().is_none_or(|reach| lists_base(&bases, reach)) {
                catalog.bases = Some(bases);
                break;
            }
            catalog.bases.get_or_insert(bases);
        }
        Ok(catalog)
    }

    /// Returns the catalog of each series, by its root.
    pub(super) fn choose_catalogs(&self, target: &Target) -> Result<BTreeMap<String, Catalog>> {
        let mut catalogs = BTreeMap::new();
        for root in self.versions.keys().filter_map(|name| series_of(name)) {
            if !catalogs.contains_key(root) {
                catalogs.insert(root.to_owned(), self.catalog(target, root)?);
            }
        }
        Ok(catalogs)
    }
}
