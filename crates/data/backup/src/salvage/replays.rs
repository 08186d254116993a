//! Finds the old catalogs that somebody has uploaded again. They pass authentication, and would make an
//! archive end early.

use super::{Remains, bucket_of, is_catalog};
use crate::wal_archive::Reach;
use crate::{BackupError, Result, Target, editions};
use std::sync::Arc;

impl Remains {
    /// Returns how far a stored catalog reaches with its latest edition.
    fn reach(&self, target: &Target, name: &str, original: Vec<u8>) -> Result<Reach> {
        let edition = self.youngest(target, &editions::dir_of(name, &original))?;
        let (path, file) = match &edition {
            Some(path) => (path.as_str(), self.find(target, path)?.unwrap_or_default().1),
            None => (name, original),
        };
        Ok(Reach::of(name, &self.key.open(path, file)?))
    }

    /// Returns the index of the version of a catalog that reaches furthest.
    fn furthest(&self, target: &Target, name: &str) -> Result<usize> {
        let versions = self.of(name);
        let mut best: Option<(Reach, usize)> = None;

        for index in 0..versions.len() {
            // No version knows of a moment after its replacement.
            if best.is_some_and(|(reach, _)| versions[index - 1].time_ms < reach.time_ms) {
                break;
            }

            let one = &versions[index..=index];
            let found = bucket_of(target)?.first_authentic(name, one, &self.key);
            let Some((_, file)) = found.map_err(BackupError::Target)? else { continue };
            let reach = self.reach(target, name, file)?;
            if best.is_none_or(|(furthest, _)| reach > furthest) {
                best = Some((reach, index));
            }
        }
        Ok(best.map_or(0, |(_, index)| index))
    }

    /// Returns whether a file's current content is still the stale version that was listed.
    pub(super) fn is_replay(&self, target: &Target, name: &str, current: &[u8]) -> Result<bool> {
        let listed = self.of(name).first().filter(|one| one.is_stale && one.length.is_some());
        let Some(version) = listed else { return Ok(false) };

        let file = bucket_of(target)?.get_version(name, &version.id);
        Ok(file.map_err(BackupError::Target)? == current)
    }

    /// Makes all readers pass over the versions that hide a catalog which reaches further.
    pub(super) fn mark_replays(&mut self, target: &Target) -> Result<()> {
        let changed = self.versions.iter().filter(|(name, all)| is_catalog(name) && all.len() > 1);

        for name in Vec::from_iter(changed.map(|(name, _)| name.clone())) {
            let furthest = self.furthest(target, &name)?;
            let versions = Arc::make_mut(&mut self.versions).get_mut(&name).into_iter().flatten();
            versions.take(furthest).for_each(|version| version.is_stale = true);
        }
        Ok(())
    }
}
