//! Tells whether a restore from a bucket's current files would miss what its earlier versions have.

use super::Remains;
use super::catalogs::series_of;
use crate::repository::{MANIFESTS, MARKER, is_manifest};
use crate::wal_archive::WalArchive;
use crate::{BackupError, BackupKey, Manifest, Repository, Result, Target};
use std::collections::BTreeSet;
use synod_formats::DAY_MS;

impl Remains {
    /// Returns the manifests and chunks of the newest backup, and of the earlier ones with a volume's last copy.
    fn backup_files(&self, view: &Repository, newest: &Manifest) -> Result<Vec<String>> {
        let mut copied = BTreeSet::new();
        let mut names = Vec::new();

        for id in view.list()?.into_iter().rev().filter(|id| *id <= newest.id) {
            let backup = view.manifest(&id)?;
            if backup.cluster != newest.cluster {
                continue;
            }

            let known = copied.len();
            copied.extend(backup.dumps().flat_map(|(volumes, _)| volumes.labels()));
            if id == newest.id || copied.len() > known {
                names.extend(self.chunks(view, &backup)?.unwrap_or_default());
                names.push(format!("{MANIFESTS}/{id}"));
            }
        }
        Ok(names)
    }

    /// Returns the root of each archive's latest series, and the files that its latest moment needs.
    fn archive_files(
        &self,
        view: &Repository,
        newest: &Manifest,
    ) -> Result<(Vec<String>, Vec<String>)> {
        let mut roots = Vec::new();
        let mut names = Vec::new();

        for archive in WalArchive::all(view, "archives", &newest.cluster)? {
            let Some(window) = archive.recent_windows(None)?.pop() else { continue };

            // Users delete the archives of removed databases.
            if window.mark.time_ms + DAY_MS < newest.created_ms() {
                continue;
            }

            let root = window.series.root();
            let needed = self.below(&root).filter(|(name, _)| window.may_need(name));
            names.extend(needed.map(|(name, _)| name.clone()));
            roots.push(root);
        }
        Ok((roots, names))
    }

    /// Returns whether one of the files has lost its authentic content.
    fn is_any_harmed(&self, target: &Target, names: &[String]) -> Result<bool> {
        for name in names.iter().filter(|name| self.of(name).len() > 1) {
            if self.find(target, name)?.is_some_and(|(index, _)| index > 0) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn is_harmed(&self, target: Target) -> Result<bool> {
        let present = Repository::unchecked(target, self.key.clone());
        let mut outdated = BTreeSet::new();
        for (root, catalog) in &self.catalogs {
            if !catalog.outdated_files(&present)?.is_empty() {
                outdated.insert(root.as_str());
            }
        }

        let (target, hidden) = self.view(present.into_target()?)?;
        let view = Repository::open(target, self.key.clone())?;
        let mut backups = view.list()?.into_iter().rev().map(|id| view.manifest(&id));
        let is_of_application = |backup: &Manifest| backup.application().is_some();
        let newest = backups.find(|backup| !backup.as_ref().is_ok_and(is_of_application));
        let Some(newest) = newest.transpose()? else { return Ok(false) };

        // A forged name stops a restore, and so does the forged catalog of any series of the cluster.
        let is_current = |name: &str| self.of(name).first().is_some_and(|top| top.length.is_some());
        let archives = format!("archives/{}/", newest.cluster);
        let is_in_the_way = |name: &String| {
            series_of(name).is_some_and(|root| outdated.contains(root)) && is_current(name)
        };
        if hidden.iter().any(|name| self.can_hide(name) || is_manifest(name) && is_current(name))
            || self.below(&archives).any(|(name, _)| is_in_the_way(name))
        {
            return Ok(true);
        }

        let (roots, mut needed) = self.archive_files(&view, &newest)?;
        if roots.iter().any(|root| outdated.contains(root.as_str())) {
            return Ok(true);
        }

        // Without the notes of later releases, a restore would not warn of their migrations.
        let notes = format!("releases/{}/", newest.cluster);
        let is_later = |name: &str| name[notes.len()..].parse().ok() > Some(newest.revision());
        let later = self.below(&notes).filter(|(name, _)| is_later(name));
        needed.extend(later.map(|(name, _)| name.clone()));

        needed.extend(self.backup_files(&view, &newest)?);
        needed.push(MARKER.into());
        self.is_any_harmed(view.parts().0, &needed)
    }
}

/// If the newest backup or its WAL is intact only in earlier versions, returns the time of the bucket's last
/// change, for [`Target::at_time`].
pub fn salvage_time(target: Target, key: &BackupKey) -> Result<Option<u64>> {
    let remains = match Remains::list(&target, key, u64::MAX) {
        Err(BackupError::Unsupported(reason)) if reason == super::NO_VERSIONS => return Ok(None),
        remains => remains?,
    };

    let changed_ms = remains.versions.values().flatten().map(|version| version.time_ms).max();
    Ok(if remains.is_harmed(target)? { changed_ms } else { None })
}
