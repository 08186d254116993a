//! Gets backups out of a versioned bucket whose files were deleted or overwritten.
//!
//! **Invariants**
//! - A repair deletes no version, and replaces no file that is authentic.
//! - It brings a manifest back only after all its chunks.

use crate::bucket::{Past, Version, Versions};
use crate::lock;
use crate::prune::needed_chunks;
use crate::repository::{MARKER, is_authentic, is_manifest, needed_for_restores, read_file};
use crate::upload::in_parallel;
use crate::{BackupError, BackupKey, Bucket, Manifest, Repository, Result, Target};
use serde::Serialize;
use std::collections::BTreeSet;
use std::sync::Arc;
use synod_s3_client::time::DAY_MS;

/// The ID of a file that was written while the bucket kept no versions.
const UNVERSIONED: &str = "null";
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
    /// The manifests that are forged, or whose data has expired. They now have a delete marker.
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

/// A bucket's versions, and the key that tells which of them are authentic.
struct Remains {
    versions: Arc<Versions>,
    key: BackupKey,
}

/// The newest authentic version of a file. The current version has the index 0.
type Found = Option<(usize, Vec<u8>)>;

impl Remains {
    fn list(target: &Target, key: &BackupKey) -> Result<Remains> {
        let versions = bucket_of(target)?.versions().map_err(BackupError::Target)?;
        if versions.values().flatten().all(|version| version.id == UNVERSIONED) {
            return Err(no_versions());
        }

        Ok(Remains { versions: Arc::new(versions), key: key.clone() })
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
        let mut remains = Remains::list(&self, key)?;

        // A forged manifest would pass for the newest backup.
        let mut forged = BTreeSet::new();
        for (name, all) in remains.versions.iter().filter(|(name, _)| is_manifest(name)) {
            let shown = all.iter().find(|one| one.time_ms <= time_ms);
            if shown.is_some_and(|one| one.length.is_some()) && remains.find(&self, name)?.is_none()
            {
                forged.insert(name.clone());
            }
        }

        Arc::make_mut(&mut remains.versions).retain(|name, _| !forged.contains(name));
        Ok(remains.view(self, time_ms))
    }
}

/// If the newest backup or its WAL is intact only in earlier versions, returns the time for [`Target::at_time`].
pub fn last_intact_time(target: Target, key: &BackupKey) -> Result<Option<u64>> {
    let remains = match Remains::list(&target, key) {
        Err(BackupError::Unsupported(_)) => return Ok(None),
        remains => remains?,
    };
    let repository = Repository::open(remains.view(target, u64::MAX), key.clone())?;
    let target = repository.parts().0;

    let mut has_forgery = false;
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

        let written_ms = versions[index].time_ms;
        let root = format!("archives/{}/", backup.cluster);
        let archived = remains.versions.iter().filter(|(name, _)| name.starts_with(&root));
        let later_wal = archived.clone().filter(|(name, all)| {
            name.contains("/archive/db/")
                && all.iter().all(|one| one.time_ms >= backup.created_ms())
        });
        needed.extend(later_wal.map(|(name, _)| name.clone()));
        needed.push(MARKER.into());

        // The last hour's WAL is only in tails, which expire at least an hour before the latest mark.
        let marks = archived.clone().filter(|(name, _)| name.contains("/marks.json"));
        let writes = marks.flat_map(|(_, all)| all).filter(|one| one.length.is_some());
        let marked_ms = writes.map(|one| one.time_ms).max().unwrap_or(u64::MAX);
        let tails = archived.clone().filter(|(name, all)| {
            name.contains("/tails/")
                && all.iter().all(|one| one.time_ms >= marked_ms.saturating_sub(RECENT_TAIL_MS))
        });
        needed.extend(tails.map(|(name, _)| name.clone()));

        // A series expires with its list of base backups, but only a week after its last write.
        let lists = archived.filter(|(name, _)| {
            let series = name.strip_suffix("backup/db/backup.info");
            series.is_some_and(|dir| {
                remains.was_written_since(dir, written_ms.saturating_sub(DAY_MS))
            })
        });
        needed.extend(lists.clone().map(|(name, _)| name.clone()));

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
        let remains = Remains::list(&target, &key)?;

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
        let changed = needed_for_restores(changed.map(|(name, _)| name.clone()).collect());
        let (manifests, files): (Vec<String>, Vec<String>) =
            changed.into_iter().partition(|name| is_manifest(name));
        let files = in_parallel(&files, &|name| remains.put_back(target, name))?;

        let mut report = RepairReport { files, ..RepairReport::default() };
        let present = target.files_below("chunks").map_err(BackupError::Target)?;
        for name in manifests {
            let backup = match remains.find(target, &name)? {
                Some((0, _)) => continue,
                Some((_, file)) => remains.backup(repository, &name, &file)?,
                None => None,
            };

            let _locks = repository.keep_locks();
            lock.confirm()?;
            let current = &remains.of(&name)[0];
            if backup.is_some_and(|(_, chunks)| chunks.iter().all(|one| present.contains_key(one)))
            {
                remains.put_back(target, &name)?;
                report.restored.push(name);
            } else if current.length.is_some() && current.id != UNVERSIONED {
                // An unreadable manifest stops all pruning.
                target.delete(std::slice::from_ref(&name)).map_err(BackupError::Target)?;
                report.unusable.push(name);
            }
        }
        Ok(report)
    }
}
