//! Gets backups out of a versioned bucket whose files were deleted or overwritten.
//!
//! **Invariants**
//! - No deletion counts, except that of a backup whose pruning the key has announced. So whoever can only
//!   write to the bucket cannot make a reader take older data.
//! - A repair deletes no version, and replaces no authentic file but an outdated catalog.
//! - It brings a manifest back only after all its chunks.

mod catalogs;
mod harm;

pub use harm::salvage_time;

use crate::bucket::{Past, UNVERSIONED, Version, Versions};
use crate::prune::{PRUNED, needed_chunks};
use crate::repository::{
    MANIFESTS, MARKER, is_authentic, is_manifest, needed_for_restores, read_file,
};
use crate::upload::in_parallel;
use crate::wal_archive::Series;
use crate::{BackupError, BackupKey, Bucket, Manifest, Repository, Result, Target};
use crate::{editions, lock};
use catalogs::{Catalog, series_of};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

const NO_VERSIONS: &str = "the target has no earlier versions: it must be a bucket with versioning";
/// How many contents of the list of pruned backups are read. Each repeats the earlier ones, unless those
/// were deleted.
const ANNOUNCEMENTS_MAX: usize = 32;

/// The result of [`Repair::run`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct RepairReport {
    /// The number of files that were put back, without the manifests.
    pub files: usize,
    /// The manifests that were put back.
    pub restored: Vec<String>,
    /// The forged files, and the manifests whose data has expired. They now have a delete marker.
    pub unusable: Vec<String>,
}

fn no_versions() -> BackupError {
    BackupError::Unsupported(NO_VERSIONS.into())
}

fn bucket_of(target: &Target) -> Result<&Bucket> {
    match target {
        Target::S3(bucket) => Ok(bucket),
        Target::Directory(_) => Err(no_versions()),
    }
}

/// Returns the path of a WAL segment's file without the checksum.
fn segment_of(path: &str) -> Option<&str> {
    let (_, in_archive) = path.strip_prefix("archives/")?.split_once("/archive/db/")?;
    let file = in_archive.splitn(3, '/').nth(2).filter(|file| !Series::is_part(file))?;
    path.strip_suffix(file.split_once('-')?.1)
}

/// A bucket's versions, and the key that tells which of them are authentic.
struct Remains {
    versions: Versions,
    key: BackupKey,
    /// By the root of their series.
    catalogs: BTreeMap<String, Catalog>,
}

/// The newest authentic version of a file. The current version has the index 0.
type Found = Option<(usize, Vec<u8>)>;

impl Remains {
    fn list(target: &Target, key: &BackupKey, until_ms: u64) -> Result<Remains> {
        let versions = bucket_of(target)?.versions(until_ms).map_err(BackupError::Target)?;
        let versions = versions.ok_or_else(no_versions)?;

        let mut remains = Remains { versions, key: key.clone(), catalogs: BTreeMap::new() };
        remains.catalogs = remains.choose_catalogs(target)?;
        Ok(remains)
    }

    /// Returns a target that shows the authentic files, and the names that it hides.
    fn view(&self, mut target: Target) -> Result<(Target, BTreeSet<String>)> {
        let mut hidden = self.impostors(&target)?;
        hidden.extend(self.pruned(&target)?);

        // A forged manifest would pass for the newest backup.
        for name in self.versions.keys().filter(|name| is_manifest(name)) {
            if !hidden.contains(name) && self.find(&target, name)?.is_none() {
                hidden.insert(name.clone());
            }
        }

        // A file that is sealed anew has no editions.
        let mut substitutes = BTreeMap::new();
        for (path, content) in self.catalogs.values().flat_map(Catalog::files) {
            substitutes.insert(path.clone(), self.key.seal(&path, content)?);
        }

        let mut versions = self.versions.clone();
        versions.retain(|name, _| !hidden.contains(name) || substitutes.contains_key(name));
        if let Target::S3(bucket) = &mut target {
            bucket.past = Some(Past { versions, substitutes, key: self.key.clone() });
        }

        let view = Repository::unchecked(target, self.key.clone());
        let expired = self.expired(&view)?;
        let mut target = view.into_target()?;
        if let Target::S3(bucket) = &mut target
            && let Some(past) = &mut bucket.past
        {
            past.versions.retain(|name, _| !expired.contains(name));
        }

        hidden.extend(expired);
        Ok((target, hidden))
    }

    fn is_deleted(&self, name: &str) -> bool {
        self.of(name).first().is_some_and(|newest| newest.length.is_none())
    }

    /// Returns the deleted manifests whose pruning was announced.
    fn pruned(&self, target: &Target) -> Result<BTreeSet<String>> {
        let mut pruned = BTreeSet::new();
        let mut read = 0;

        for (name, version) in self.contents(PRUNED) {
            let Some(text) = self.open(target, name, version)? else { continue };
            let text = String::from_utf8_lossy(&text);
            let names = text.lines().map(|id| format!("{MANIFESTS}/{id}"));
            pruned.extend(names.filter(|name| self.is_deleted(name)));

            read += 1;
            if read == ANNOUNCEMENTS_MAX {
                break;
            }
        }
        Ok(pruned)
    }

    /// Returns the deleted manifests whose data has expired, as after pruning without a note. A cluster's
    /// newest backup is never pruned, so its loss must not pass in silence.
    fn expired(&self, view: &Repository) -> Result<BTreeSet<String>> {
        let mut clusters = BTreeSet::new();
        let mut expired = BTreeSet::new();

        for id in view.list()?.into_iter().rev() {
            let name = format!("{MANIFESTS}/{id}");
            let backup = view.manifest(&id)?;
            let is_newest = clusters.insert(backup.cluster.clone());
            if !is_newest && self.is_deleted(&name) && self.chunks(view, &backup)?.is_none() {
                expired.insert(name);
            }
        }
        Ok(expired)
    }

    fn of(&self, name: &str) -> &[Version] {
        self.versions.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    fn below<'a>(
        &'a self,
        prefix: &str,
    ) -> impl Iterator<Item = (&'a String, &'a Vec<Version>)> + use<'a> {
        let prefix = prefix.to_owned();
        self.versions.range(prefix.clone()..).take_while(move |(name, _)| name.starts_with(&prefix))
    }

    fn find(&self, target: &Target, name: &str) -> Result<Found> {
        bucket_of(target)?
            .first_authentic(name, self.of(name), &self.key)
            .map_err(BackupError::Target)
    }

    /// Returns whether a file was added to a base backup that was complete.
    fn is_late_in_base(&self, name: &str) -> bool {
        let Some((series, rest)) = name.split_once("/backup/db/") else { return false };
        let label = rest.split('/').next().unwrap_or_default();

        let created_ms = |name: &str| self.of(name).last().map(|first| first.time_ms);
        let ended_ms = created_ms(&format!("{series}/backup/db/{label}/backup.manifest"));
        ended_ms.is_some() && created_ms(name) >= ended_ms
    }

    /// Returns the forged files that stop a restore by their name alone: an edition with a higher number, a
    /// second file for one WAL segment, a segment after the last, a further file of a base backup, and the catalog of a further series.
    fn impostors(&self, target: &Target) -> Result<BTreeSet<String>> {
        let mut edited = BTreeMap::<&str, Vec<_>>::new();
        let mut segments = BTreeMap::<&str, Vec<&String>>::new();
        for name in self.versions.keys() {
            if let Some((dir, rest)) = editions::split(name) {
                let numbers = Vec::from_iter(rest.split('/').map(|part| part.parse::<u64>().ok()));
                edited.entry(dir).or_default().push((numbers, name));
            } else if let Some(segment) = segment_of(name) {
                segments.entry(segment).or_default().push(name);
            }
        }

        let mut wal = BTreeMap::<&str, Vec<&String>>::new();
        for (segment, names) in &segments {
            let series = segment.split("/archive/db/").next().unwrap_or_default();
            wal.entry(series).or_default().extend(names);
        }

        let numbered = edited.into_values().map(|mut all| {
            all.sort();
            Vec::from_iter(all.into_iter().map(|(_, name)| name))
        });

        let mut forged = BTreeSet::new();
        for mut all in numbered.chain(wal.into_values()) {
            while let Some(name) = all.pop()
                && self.find(target, name)?.is_none()
            {
                forged.insert(name.clone());
            }
        }

        let added = self
            .versions
            .keys()
            .filter(|name| series_of(name).is_some() || self.is_late_in_base(name));
        for name in segments.into_values().filter(|all| all.len() > 1).flatten().chain(added) {
            if self.find(target, name)?.is_none() {
                forged.insert(name.clone());
            }
        }
        Ok(forged)
    }

    /// Returns whether a deletion would hide the file, and keep its content.
    fn can_hide(&self, name: &str) -> bool {
        self.of(name).first().is_some_and(|one| one.length.is_some() && one.id != UNVERSIONED)
    }

    /// Returns the names of a backup's chunks, unless some have no version left.
    fn chunks(&self, repository: &Repository, backup: &Manifest) -> Result<Option<Vec<String>>> {
        let chunks = match needed_chunks(repository, &[backup]) {
            Err(BackupError::Damaged { .. }) => return Ok(None),
            chunks => Vec::from_iter(chunks?.into_iter().map(|id| id.file_name())),
        };

        let has_content = |name: &String| self.of(name).iter().any(|it| it.length.is_some());
        Ok(chunks.iter().all(has_content).then_some(chunks))
    }

    /// Makes the newest authentic version the current one. Returns whether that took a write.
    fn put_back(&self, target: &Target, name: &str) -> Result<bool> {
        if self.of(name).len() < 2 {
            return Ok(false);
        }
        let Some((1.., file)) = self.find(target, name)? else { return Ok(false) };

        // A running cluster may have written the file since the listing.
        match read_file(target, name) {
            Ok(Some(current)) if is_authentic(&self.key, name, &current) => return Ok(false),
            Ok(_) | Err(BackupError::Damaged { .. }) => {}
            Err(e) => return Err(e),
        }

        target.put(name, file).map(|()| true).map_err(BackupError::Target)
    }
}

impl Target {
    /// Returns a read-only view of a versioned bucket at an earlier time, on the store's clock.
    pub fn at_time(self, time_ms: u64, key: &BackupKey) -> Result<Target> {
        let (view, _) = Remains::list(&self, key, time_ms)?.view(self)?;
        Ok(view)
    }
}

/// A repair that has found the key to be right.
pub struct Repair {
    pub repository: Repository,
    remains: Remains,
}

impl Repair {
    pub fn begin(target: Target, key: BackupKey) -> Result<Repair> {
        bucket_of(&target)?.check_present().map_err(BackupError::Target)?;
        let remains = Remains::list(&target, &key, u64::MAX)?;

        // With a wrong key, every manifest would look forged.
        let manifests = remains.versions.keys().rev().filter(|name| is_manifest(name));
        let proof = manifests.map(|name| remains.find(&target, name)).find_map(Result::transpose);
        let unproven = "no version of a backup in this bucket was made with this key file";
        proof.ok_or_else(|| BackupError::NotFound(unproven.into()))??;

        remains.put_back(&target, MARKER)?;
        Ok(Repair { repository: Repository::open(target, key)?, remains })
    }

    /// Undoes the deletions and the forged writes since a time.
    pub fn run(&self, since_ms: u64) -> Result<RepairReport> {
        let Repair { repository, remains } = self;
        let target = repository.parts().0;
        lock::end_postdated(target)?;
        let lock = repository.lock_against_pruning()?;

        let changed = remains.versions.iter().filter(|(_, all)| all[0].time_ms >= since_ms);
        let changed = changed.map(|(name, _)| name.clone()).collect();
        let changed =
            needed_for_restores(changed, &|name| Ok(remains.find(target, name)?.is_some()))?;
        let (manifests, files): (Vec<String>, Vec<String>) =
            changed.into_iter().partition(|name| is_manifest(name));
        let is_changed = |root: &str| files.iter().any(|name| name.starts_with(root));
        let catalogs = Vec::from_iter(remains.catalogs.iter().filter(|(root, _)| is_changed(root)));

        let files = in_parallel(&files, &|name| remains.put_back(target, name))?;

        let mut unusable = Vec::from_iter(remains.impostors(target)?);
        unusable.retain(|name| remains.can_hide(name));

        let mut report = RepairReport { files, unusable, restored: Vec::new() };
        let present = target.files_below("chunks").map_err(BackupError::Target)?;
        let pruned = remains.pruned(target)?;
        for name in manifests.into_iter().filter(|name| !pruned.contains(name)) {
            let chunks = match remains.find(target, &name)? {
                Some((0, _)) => continue,
                Some((_, file)) => {
                    let backup = serde_json::from_slice(&remains.key.open(&name, file)?);
                    remains
                        .chunks(repository, &backup.map_err(|e| BackupError::damaged(&name, e))?)?
                }
                None => None,
            };

            let _locks = repository.keep_locks();
            lock.confirm()?;
            if chunks.is_some_and(|all| all.iter().all(|chunk| present.contains_key(chunk))) {
                remains.put_back(target, &name)?;
                report.restored.push(name);
            } else if remains.can_hide(&name) {
                // An unreadable manifest stops all pruning.
                report.unusable.push(name);
            }
        }

        // A running database may have replaced a forged file since the listing.
        for name in std::mem::take(&mut report.unusable) {
            if !repository.is_intact(&name)? {
                report.unusable.push(name);
            }
        }

        // A key that may not delete must still bring all backups and catalogs back.
        let hidden = target.delete(&report.unusable).map_err(BackupError::Target);
        for (_, catalog) in catalogs {
            for (path, content) in catalog.outdated_files(repository)? {
                repository.write_mutable(&path, content)?;
                report.files += 1;
            }
        }
        hidden.map(|()| report)
    }
}
