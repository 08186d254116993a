//! Gets backups out of a versioned bucket whose files were deleted or overwritten.
//!
//! **Invariants**
//! - A repair deletes no version, and replaces no authentic file but an outdated catalog.
//! - It brings a manifest back only after all its chunks.

mod replays;

use crate::bucket::{Past, UNVERSIONED, Version, Versions};
use crate::prune::needed_chunks;
use crate::repository::{
    MANIFESTS, MARKER, is_authentic, is_manifest, needed_for_restores, read_file,
};
use crate::upload::in_parallel;
use crate::wal_archive::{Series, WalArchive};
use crate::{BackupError, BackupKey, Bucket, Manifest, Repository, Result, Target};
use crate::{editions, lock};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_s3_client::time::DAY_MS;

/// The list of a series' base backups, and their marks.
const CATALOGS: [&str; 2] = ["backup/db/backup.info", "marks.json"];
/// How long before a backup the same attack may have deleted an archive.
const ATTACK_MS_MAX: u64 = 3_600_000;
/// How long before the latest mark of any database a tail may be the last of its own.
const RECENT_TAIL_MS: u64 = 600_000;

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
    BackupError::Unsupported(
        "the target has no earlier versions: it must be a bucket with versioning".into(),
    )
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

fn is_catalog(path: &str) -> bool {
    let in_series = path.strip_prefix("archives/").and_then(|rest| rest.splitn(5, '/').nth(4));
    in_series.is_some_and(|name| CATALOGS.contains(&name))
}

/// A bucket's versions, and the key that tells which of them are authentic.
struct Remains {
    versions: Arc<Versions>,
    key: BackupKey,
}

/// The newest authentic version of a file. The current version has the index 0.
type Found = Option<(usize, Vec<u8>)>;

impl Remains {
    fn list(target: &Target, key: &BackupKey, until_ms: u64) -> Result<Remains> {
        let versions = bucket_of(target)?.versions(until_ms).map_err(BackupError::Target)?;
        let versions = versions.ok_or_else(no_versions)?;

        let mut remains = Remains { versions: Arc::new(versions), key: key.clone() };
        remains.mark_replays(target)?;
        Ok(remains)
    }

    fn view(&self, mut target: Target, time_ms: u64) -> Target {
        if let Target::S3(bucket) = &mut target {
            bucket.past =
                Some(Past { versions: self.versions.clone(), time_ms, key: self.key.clone() });
        }
        target
    }

    fn of(&self, name: &str) -> &[Version] {
        self.versions.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    fn was_written_since(&self, prefix: &str, time_ms: u64) -> bool {
        let files = self.versions.iter().filter(|(name, _)| name.starts_with(prefix));
        files.flat_map(|(_, all)| all).any(|one| one.length.is_some() && one.time_ms >= time_ms)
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
    /// second file for one WAL segment, a further file of a base backup, and the catalog of a further series.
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

        let mut forged = BTreeSet::new();
        for mut all in edited.into_values() {
            all.sort();
            while let Some((_, name)) = all.pop()
                && self.find(target, name)?.is_none()
            {
                forged.insert(name.clone());
            }
        }

        let added =
            self.versions.keys().filter(|name| is_catalog(name) || self.is_late_in_base(name));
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

    /// Returns a backup and the names of its chunks, unless some have no version left.
    fn backup(
        &self,
        repository: &Repository,
        name: &str,
        file: &[u8],
    ) -> Result<Option<(Manifest, Vec<String>)>> {
        let json = self.key.open(name, file.to_vec())?;
        let manifest: Manifest =
            serde_json::from_slice(&json).map_err(|e| BackupError::damaged(name, e))?;
        let chunks = match needed_chunks(repository, &[&manifest]) {
            Err(BackupError::Damaged { .. }) => return Ok(None),
            chunks => Vec::from_iter(chunks?.into_iter().map(|id| id.file_name())),
        };

        let has_content = |name: &String| self.of(name).iter().any(|one| one.length.is_some());
        Ok(chunks.iter().all(has_content).then_some((manifest, chunks)))
    }

    /// Returns the files of the whole backup to which an extra one leaves the other applications' volumes.
    fn whole_before(&self, repository: &Repository, extra: &Manifest) -> Result<Vec<String>> {
        let earlier = self.versions.range(..format!("{MANIFESTS}/{}", extra.id)).rev();
        for (name, _) in earlier.filter(|(name, _)| is_manifest(name)) {
            if let Some((_, file)) = self.find(repository.parts().0, name)?
                && let Some((backup, mut names)) = self.backup(repository, name, &file)?
                && backup.cluster == extra.cluster
                && !backup.is_extra()
            {
                names.push(name.clone());
                return Ok(names);
            }
        }
        Ok(Vec::new())
    }

    /// Returns the authentic file below a prefix that was created last.
    fn youngest(&self, target: &Target, prefix: &str) -> Result<Option<String>> {
        let mut names =
            Vec::from_iter(self.versions.keys().filter(|name| name.starts_with(prefix)));
        names.sort_by_key(|name| self.of(name).last().map(|first| first.time_ms));

        for name in names.into_iter().rev().filter(|name| !editions::is_flag(name)) {
            if self.find(target, name)?.is_some() {
                return Ok(Some(name.clone()));
            }
        }
        Ok(None)
    }

    /// Returns the files without which a series would look intact, but end early.
    fn end_of_series(&self, target: &Target, dir: &str) -> Result<Vec<String>> {
        let mut names = Vec::from_iter(self.youngest(target, &format!("{dir}tails/"))?);
        for catalog in CATALOGS {
            let edition = self.youngest(target, &format!("{dir}{catalog}~"))?;
            let parts = edition.as_deref().and_then(editions::split);
            names.extend(parts.map(|(parent, _)| format!("{parent}{}", editions::FLAG)));
            names.extend(edition);
            names.push(format!("{dir}{catalog}"));
        }
        Ok(names)
    }

    /// Returns the base backup of each archive's latest window, and the WAL that follows it.
    fn latest_windows(&self, repository: &Repository, backup: &Manifest) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for archive in WalArchive::all(repository, "archives", &backup.cluster)? {
            let Some(window) = archive.recent_windows(None)?.pop() else { continue };
            let root = window.series.root();

            // Users delete the archives of removed databases.
            if window.mark.time_ms + DAY_MS < backup.created_ms() {
                continue;
            }

            let (first, _) = window.wal_range();
            let wal = format!("{root}/archive/db/");
            let history = format!("/{:08X}.history", window.mark.timeline);
            let bases = Vec::from_iter(window.base_dirs());
            let is_needed = |name: &&String| match name.starts_with(&wal) {
                true => **name >= first || name.ends_with(&history),
                false => bases.iter().any(|dir| name.starts_with(dir)),
            };
            names.extend(self.versions.keys().filter(is_needed).cloned());
        }
        Ok(names)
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

    /// Makes the newest authentic version the current one. Returns whether that took a write.
    fn put_back(&self, target: &Target, name: &str) -> Result<bool> {
        if self.of(name).len() < 2 {
            return Ok(false);
        }
        let Some((1.., file)) = self.find(target, name)? else { return Ok(false) };

        // A running cluster may have written the file since the listing.
        match read_file(target, name) {
            Ok(Some(current)) if is_authentic(&self.key, name, &current) => {
                if !self.is_replay(target, name, &current)? {
                    return Ok(false);
                }
            }
            Ok(_) | Err(BackupError::Damaged { .. }) => {}
            Err(e) => return Err(e),
        }

        target.put(name, file).map(|()| true).map_err(BackupError::Target)
    }
}

impl Target {
    /// Returns a read-only view of a versioned bucket at an earlier time, on the store's clock.
    pub fn at_time(self, time_ms: u64, key: &BackupKey) -> Result<Target> {
        let mut remains = Remains::list(&self, key, time_ms)?;
        let mut forged = remains.impostors(&self)?;

        // A forged manifest would pass for the newest backup.
        for (name, all) in remains.versions.iter().filter(|(name, _)| is_manifest(name)) {
            if !all[0].is_old_deletion(time_ms) && remains.find(&self, name)?.is_none() {
                forged.insert(name.clone());
            }
        }

        Arc::make_mut(&mut remains.versions).retain(|name, _| !forged.contains(name));
        Ok(remains.view(self, time_ms))
    }
}

/// If the newest backup or its WAL is intact only in earlier versions, returns the time for [`Target::at_time`].
pub fn last_intact_time(target: Target, key: &BackupKey) -> Result<Option<u64>> {
    let remains = match Remains::list(&target, key, u64::MAX) {
        Err(BackupError::Unsupported(_)) => return Ok(None),
        remains => remains?,
    };
    let repository = Repository::open(remains.view(target, u64::MAX), key.clone())?;
    let target = repository.parts().0;

    let mut has_forgery = remains.impostors(target)?.iter().any(|name| remains.can_hide(name));
    for (name, versions) in remains.versions.iter().rev().filter(|(name, _)| is_manifest(name)) {
        let Some((index, file)) = remains.find(target, name)? else {
            has_forgery |= versions[0].length.is_some();
            continue;
        };
        let Some((backup, mut needed)) = remains.backup(&repository, name, &file)? else {
            continue;
        };
        if backup.application().is_some() {
            continue;
        }

        if backup.is_extra() {
            needed.extend(remains.whole_before(&repository, &backup)?);
        }

        // Without the notes of later releases, a restore would not warn of their migrations.
        let notes = format!("releases/{}/", backup.cluster);
        let is_later = |name: &&String| {
            name.strip_prefix(&notes).and_then(|revision| revision.parse::<i64>().ok())
                > Some(backup.revision())
        };
        needed.extend(remains.versions.keys().filter(is_later).cloned());

        let written_ms = versions[index].time_ms;
        let root = format!("archives/{}/", backup.cluster);
        let archived = remains.versions.iter().filter(|(name, _)| name.starts_with(&root));
        let later_wal = archived.clone().filter(|(name, all)| {
            name.contains("/archive/db/")
                && all.iter().all(|one| one.time_ms >= backup.created_ms())
        });
        needed.extend(later_wal.map(|(name, _)| name.clone()));
        needed.extend(remains.latest_windows(&repository, &backup)?);
        needed.push(MARKER.into());

        // The last hour's WAL is only in tails, which expire at least an hour before the latest mark.
        let marks = archived.clone().filter(|(name, _)| name.contains("/marks.json"));
        let writes = marks.flat_map(|(_, all)| all).filter(|one| one.length.is_some());
        let marked_ms = writes.map(|one| one.time_ms).max().unwrap_or(u64::MAX);
        let tails = archived.clone().filter(|(name, all)| {
            name.contains("/tails/")
                && all.iter().all(|one| one.time_ms >= marked_ms.saturating_sub(RECENT_TAIL_MS))
        });
        let tails = tails.map(|(name, _)| name.clone()).collect();
        needed
            .extend(needed_for_restores(tails, &|name| Ok(remains.find(target, name)?.is_some()))?);

        // A series expires with its list of base backups, but only a week after its last write.
        let lists = archived.filter(|(name, _)| {
            let series = name.strip_suffix(CATALOGS[0]);
            series.is_some_and(|dir| {
                remains.was_written_since(dir, written_ms.saturating_sub(DAY_MS))
            })
        });
        for dir in lists.clone().filter_map(|(name, _)| name.strip_suffix(CATALOGS[0])) {
            needed.extend(remains.end_of_series(target, dir)?);
        }

        let end_ms = if index > 0 {
            versions[index - 1].time_ms.saturating_sub(1)
        } else if has_forgery || remains.is_any_harmed(target, &needed)? {
            remains.versions.values().map(|all| all[0].time_ms).fold(written_ms, u64::max)
        } else {
            return Ok(None);
        };

        // After that list's deletion, the database writes an empty one, which is authentic too.
        let deletions = lists.flat_map(|(_, all)| all).filter(|one| one.length.is_none());
        let times = deletions.map(|one| one.time_ms.saturating_sub(1));
        let earliest_ms = end_ms.saturating_sub(ATTACK_MS_MAX).max(written_ms);
        return Ok(Some(
            times.filter(|ms| *ms >= earliest_ms).fold(end_ms, u64::min).max(written_ms),
        ));
    }
    Ok(None)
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
        let files = in_parallel(&files, &|name| remains.put_back(target, name))?;

        let mut unusable = Vec::from_iter(remains.impostors(target)?);
        unusable.retain(|name| remains.can_hide(name));

        let mut report = RepairReport { files, unusable, restored: Vec::new() };
        let present = target.files_below("chunks").map_err(BackupError::Target)?;
        for name in manifests {
            let backup = match remains.find(target, &name)? {
                Some((0, _)) => continue,
                Some((_, file)) => remains.backup(repository, &name, &file)?,
                None => None,
            };

            let _locks = repository.keep_locks();
            lock.confirm()?;
            if backup.is_some_and(|(_, chunks)| chunks.iter().all(|one| present.contains_key(one)))
            {
                remains.put_back(target, &name)?;
                report.restored.push(name);
            } else if remains.can_hide(&name) {
                // An unreadable manifest stops all pruning.
                report.unusable.push(name);
            }
        }

        // This comes last, so that a key that may not delete still brings all backups back.
        target.delete(&report.unusable).map_err(BackupError::Target)?;
        Ok(report)
    }
}
