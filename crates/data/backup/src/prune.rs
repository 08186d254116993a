//! Deletes the backups that the retention rules do not keep, and the chunks that no backup needs.
//!
//! A chunk is deleted only if it is provably unused: every manifest and catalog in the target was
//! read and authenticated, none references the chunk, and no running backup could add a reference.

use crate::lock::{LockKind, TargetLock};
use crate::manifest::{ChunkId, Manifest};
use crate::records::read_catalog;
use crate::repository::MANIFESTS;
use crate::{BackupError, History, KeepReason, Lifecycle, Repository, Result, Retention, Target};
use serde::Serialize;
use std::collections::{BTreeMap, HashSet};

/// The exit code of `synod backup prune` while a backup runs: `EX_TEMPFAIL` of `sysexits.h`.
pub const PRUNE_DEFERRED_EXIT_CODE: i32 = 75;
/// Its exit code if the key or the bucket forbids a deletion: `EX_NOPERM`.
pub const PRUNE_REFUSED_EXIT_CODE: i32 = 77;
/// The number of chunks that are deleted after each confirmation of the lock.
const DELETE_BATCH_SIZE: usize = 100;
/// The file with the IDs of pruned backups, and how many it keeps of earlier runs.
pub(crate) const PRUNED: &str = "pruned";
const EARLIER_IDS_MAX: usize = 1_000;

/// The result of pruning, or of a dry run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct PruneReport {
    /// The IDs of the backups that remain.
    #[serde(rename = "kept")]
    pub retained: Vec<String>,
    /// The backups that remain although no rule selects them, by ID.
    pub protected: BTreeMap<String, KeepReason>,
    /// The IDs of the backups that were deleted.
    pub removed: Vec<String>,
    /// The number of chunks that were deleted.
    pub removed_chunks: u64,
    /// The total length of their files, if the target has freed it.
    pub freed_bytes: u64,
    /// That length, if the bucket keeps the files as earlier versions.
    pub hidden_bytes: u64,
    /// The rules of such a bucket.
    pub lifecycle: Option<Lifecycle>,
    /// Whether nothing was deleted because a backup is running.
    pub deferred: bool,
    /// Whether something remains because the key or the bucket forbids its deletion.
    pub refused: bool,
}

/// Returns the IDs of the backups that pruning has last deleted from a bucket, or has tried to.
pub(crate) fn pruned_ids(repository: &Repository) -> Result<Vec<String>> {
    match repository.read_mutable(PRUNED) {
        // It then excuses no deletion.
        Ok(None) | Err(BackupError::Damaged { .. }) => Ok(Vec::new()),
        Ok(Some(text)) => Ok(String::from_utf8_lossy(&text).lines().map(str::to_owned).collect()),
        Err(e) => Err(e),
    }
}

/// Tells the audits that these backups are not lost. Only a holder of the encryption key can.
fn announce(repository: &Repository, ids: &[String]) -> Result<()> {
    if ids.is_empty() || matches!(repository.parts().0, Target::Directory(_)) {
        return Ok(());
    }

    let mut all = pruned_ids(repository)?;
    all.retain(|id| !ids.contains(id));
    all.truncate(EARLIER_IDS_MAX);
    repository.append_mutable(PRUNED, [ids, all.as_slice()].concat().join("\n").as_bytes())
}

pub(crate) fn needed_chunks(
    repository: &Repository,
    backups: &[&Manifest],
) -> Result<HashSet<ChunkId>> {
    let mut needed = HashSet::new();
    for backup in backups {
        needed.extend(backup.cells.iter().flat_map(|cell| &cell.state.chunks));
        needed.extend(backup.dumps().flat_map(|(_, dump)| &dump.chunks));
        needed.extend(&backup.catalog.chunks);
        for entry in read_catalog(repository, &backup.catalog) {
            needed.extend(entry?.extents.iter().map(|extent| extent.chunk));
        }
    }
    Ok(needed)
}

/// Applies the rules to the backups of `cluster`, or else to those of each cluster. With `dry_run`,
/// it only reports.
pub fn prune(
    repository: &Repository,
    rules: &Retention,
    cluster: Option<&str>,
    dry_run: bool,
) -> Result<PruneReport> {
    // Without a manifest, nothing shows that the key is right or that this is a target at all.
    if repository.list()?.is_empty() {
        return Err(BackupError::no_backup(None));
    }
    let lock = if dry_run { None } else { Some(repository.lock(LockKind::Prune)?) };
    if let Some(lock) = &lock
        && lock.is_contended_by(LockKind::Backup)?
    {
        return Ok(PruneReport {
            retained: repository.list()?,
            deferred: true,
            ..Default::default()
        });
    }
    let ids = repository.list()?;
    let backups: Result<Vec<_>> = ids.iter().map(|id| repository.strict_manifest(id)).collect();
    let now_ms = synod_s3_client::time::now();
    let mut histories = History::by_cluster(backups?, now_ms);
    let clock_jump_ms = synod_clock::jump_ms(synod_clock::PROBATION_MAX_MS);
    histories.values_mut().for_each(|history| history.set_clock_jump(clock_jump_ms));
    let expiry_time_ms = histories.values().map(History::expiry_time_ms).max().unwrap_or_default();
    if cluster.is_some_and(|cluster| !histories.contains_key(cluster)) {
        return Err(BackupError::no_backup(cluster));
    }
    let mut kept = Vec::new();
    let mut removed = Vec::new();
    let mut protected = BTreeMap::new();
    // A cluster's series sorts before those of its applications.
    for (id, history) in &histories {
        if cluster.is_some_and(|only| only != id && id.split('/').next() != Some(only)) {
            kept.extend(history.backups());
            continue;
        }
        let reasons = rules.keep(history);
        for backup in history.backups() {
            let reason = reasons.get(backup.id.as_str()).copied();
            let reason = reason.filter(|_| !backup.is_outlived(&kept, expiry_time_ms));
            if reason.is_some() { &mut kept } else { &mut removed }.push(backup);
            let exception = reason.filter(|reason| *reason != KeepReason::Rule);
            protected.extend(exception.map(|reason| (backup.id.clone(), reason)));
        }
    }
    let mut needed = needed_chunks(repository, &kept)?;
    let lifecycle = kept_versions(repository, &ids)?;

    let undeletable = match &lock {
        Some(lock) => remove_backups(repository, lock, &removed)?,
        None => Vec::new(),
    };
    removed.retain(|backup| undeletable.iter().all(|other| other.id != backup.id));
    protected.extend(undeletable.iter().map(|backup| (backup.id.clone(), KeepReason::Undeletable)));
    kept.extend(&undeletable);

    let mut report = PruneReport {
        retained: sorted_ids(&kept),
        protected,
        removed: sorted_ids(&removed),
        refused: !undeletable.is_empty(),
        lifecycle,
        ..Default::default()
    };

    // A key that may delete nothing would read the catalogs of ever more backups in vain.
    if !report.refused || !removed.is_empty() {
        needed.extend(needed_chunks(repository, &undeletable)?);
        remove_unused_chunks(repository, lock.as_ref(), &needed, &mut report)?;
    }

    lock.iter().try_for_each(TargetLock::sweep)?;
    Ok(report)
}

/// Returns the rules of a target that keeps deleted files. `ids` are those of its backups.
fn kept_versions(repository: &Repository, ids: &[String]) -> Result<Option<Lifecycle>> {
    let (Target::S3(bucket), Some(id)) = (repository.parts().0, ids.last()) else {
        return Ok(None);
    };
    bucket.kept_versions(&format!("{MANIFESTS}/{id}")).map_err(BackupError::Target)
}

fn sorted_ids(backups: &[&Manifest]) -> Vec<String> {
    let mut ids: Vec<String> = backups.iter().map(|backup| backup.id.clone()).collect();
    ids.sort();
    ids
}

/// Deletes manifests, and returns those that the target protects.
fn remove_backups<'a>(
    repository: &Repository,
    lock: &TargetLock,
    backups: &[&'a Manifest],
) -> Result<Vec<&'a Manifest>> {
    let _locks = repository.keep_locks();
    lock.confirm()?;

    let ids = Vec::from_iter(backups.iter().map(|backup| backup.id.clone()));
    announce(repository, &ids)?;

    let outcomes = backups.iter().zip(repository.remove_manifests(&ids)?);
    Ok(outcomes.filter(|(_, is_gone)| !is_gone).map(|(backup, _)| *backup).collect())
}

/// Without a lock, only counts the chunks.
fn remove_unused_chunks(
    repository: &Repository,
    lock: Option<&TargetLock>,
    needed: &HashSet<ChunkId>,
    report: &mut PruneReport,
) -> Result<()> {
    for dir in 0..=u8::MAX {
        let mut unused = repository.list_chunks(dir)?;
        unused.retain(|(id, _)| !needed.contains(id));
        for batch in unused.chunks(DELETE_BATCH_SIZE) {
            let gone = match lock {
                Some(lock) => {
                    let _locks = repository.keep_locks();
                    lock.confirm()?;
                    repository.remove_chunks(batch.iter().map(|(id, _)| *id))?
                }
                None => vec![true; batch.len()],
            };

            report.refused |= gone.contains(&false);
            for ((_, bytes), _) in batch.iter().zip(gone).filter(|(_, is_gone)| *is_gone) {
                report.removed_chunks += 1;
                match report.lifecycle {
                    Some(_) => report.hidden_bytes += bytes,
                    None => report.freed_bytes += bytes,
                }
            }
        }
    }
    Ok(())
}
