//! Copies backups and WAL archives to a second target with the same key.
//!
//! **Invariant**: only authentic files are copied, and no deletion is, so damage does not spread.

use crate::lineage::SUCCESSIONS;
use crate::prune::needed_chunks;
use crate::repository::{MANIFESTS, read_file};
use crate::upload::in_parallel;
use crate::wal_archive::WalArchive;
use crate::{BackupError, Manifest, Repository, Result};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct CopyReport {
    /// The IDs of the backups that were copied or completed, oldest first.
    pub backups: Vec<String>,
    pub chunks: usize,
    /// The latest moment of each database that was copied, in Unix ms, by its service.
    pub archives: BTreeMap<String, u64>,
    /// The earlier backups that are damaged in the source, each with the reason.
    pub skipped: BTreeMap<String, String>,
}

/// Returns whether the destination has lacked the file.
pub(crate) fn copy_file(from: &Repository, to: &Repository, name: &str) -> Result<bool> {
    match to.authenticate(name) {
        Ok(Some(_)) => return Ok(false),
        Ok(None) | Err(BackupError::Damaged { .. }) => {}
        Err(e) => return Err(e),
    }

    let (target, key) = to.parts();
    let file = read_file(from.parts().0, name)?;
    let file = file.ok_or_else(|| BackupError::damaged(name, "the file is missing"))?;
    key.decrypt(name, &mut file.clone())?;

    match target.put(name, file) {
        // A repeated request is refused if the bucket forbids overwriting.
        Err(e) if !matches!(to.authenticate(name), Ok(Some(_))) => Err(BackupError::Target(e)),
        _ => Ok(true),
    }
}

/// Copies the small files of a directory whose names the destination lacks. If it `is_thorough`, it also
/// replaces damaged ones, at a request for each file.
fn copy_records(from: &Repository, to: &Repository, dir: &str, is_thorough: bool) -> Result<()> {
    let mut names = from.parts().0.list(dir).map_err(BackupError::Target)?;
    if !is_thorough {
        let present = BTreeSet::from_iter(to.parts().0.list(dir).map_err(BackupError::Target)?);
        names.retain(|name| !present.contains(name));
    }

    for name in names {
        match copy_file(from, to, &format!("{dir}/{name}")) {
            // Readers ignore a forged record too.
            Ok(_) | Err(BackupError::Damaged { .. }) => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

/// Copies what a cluster's archives have gained. Returns the latest moment of each, by its service.
pub fn copy_archives(
    from: &Repository,
    to: &Repository,
    cluster: &str,
) -> Result<BTreeMap<String, u64>> {
    copy_wal(from, to, cluster, false)
}

fn copy_wal(
    from: &Repository,
    to: &Repository,
    cluster: &str,
    is_thorough: bool,
) -> Result<BTreeMap<String, u64>> {
    to.initialize()?;
    let archives = WalArchive::all(from, "archives", cluster)?;
    let plans = Vec::from_iter(archives.iter().map(|archive| archive.plan_copy(to, is_thorough)));

    // A restore must know of each release whose migrations it may replay, and it replays even the WAL
    // beyond the catalog. So the notes are listed after the WAL, and copied before it.
    copy_records(from, to, &format!("releases/{cluster}"), false)?;

    // One database's damage must not cost the others their copies.
    let mut moments = BTreeMap::new();
    let mut outcome = Ok(());
    for (archive, plan) in archives.iter().zip(plans) {
        match plan.and_then(|plan| plan.run()) {
            Ok(until_ms) => moments.extend(until_ms.map(|ms| (archive.service().to_owned(), ms))),
            Err(e) => outcome = outcome.and(Err(e)),
        }
    }
    outcome.map(|()| moments)
}

/// Returns the chunks of the last copy that have not been written to since its backup began.
fn unchanged_chunks(to: &Repository, last: Option<&Manifest>) -> Result<BTreeSet<String>> {
    let Some(last) = last else { return Ok(BTreeSet::new()) };
    let needed = match needed_chunks(to, &[last]) {
        Err(BackupError::Damaged { .. }) => return Ok(BTreeSet::new()),
        needed => needed?,
    };

    let list = |dir: &str| to.parts().0.files_below(dir).map_err(BackupError::Target);
    let copied_ms = list(MANIFESTS)?.remove(&format!("{MANIFESTS}/{}", last.id)).unwrap_or(0);

    // Anybody can upload a manifest again, but not change the time inside it.
    let copied_ms = copied_ms.min(last.created_ms());
    let chunks = list("chunks")?;
    let names = needed.into_iter().map(|id| id.file_name());
    Ok(names.filter(|name| chunks.get(name).is_some_and(|ms| *ms <= copied_ms)).collect())
}

/// Copies the latest backup of `cluster`, or of each cluster, and the others since its last copy, and
/// then the archives. Earlier backups may have been pruned from the destination.
pub fn copy(from: &Repository, to: &Repository, cluster: Option<&str>) -> Result<CopyReport> {
    let (mut backups, unreadable) = from.manifests()?;
    backups.retain(|backup| cluster.is_none_or(|id| id == backup.cluster));
    let newest = backups.last().ok_or_else(|| BackupError::no_backup(cluster))?;

    to.initialize()?;
    let lock = to.lock_against_pruning()?;
    let (copies, _) = to.manifests()?;
    let mut intact = unchanged_chunks(to, copies.last())?;
    let mut report = CopyReport { skipped: unreadable, ..CopyReport::default() };
    let sync = || to.parts().0.sync().map_err(BackupError::Target);

    for backup in &backups {
        let is_later = |other: &Manifest| other.cluster == backup.cluster && other.id > backup.id;
        let is_latest = !backups.iter().any(is_later);
        if !is_latest && copies.iter().any(is_later) {
            continue;
        }

        let copied = needed_chunks(from, &[backup]).and_then(|needed| {
            let names = needed.into_iter().map(|id| id.file_name());
            let names = Vec::from_iter(names.filter(|name| !intact.contains(name)));
            let count = in_parallel(&names, &|name| copy_file(from, to, name))?;
            intact.extend(names);
            Ok(count)
        });
        match copied {
            Err(e @ BackupError::Damaged { .. }) if !is_latest => {
                report.skipped.insert(backup.id.clone(), e.to_string());
                continue;
            }
            copied => report.chunks += copied?,
        }

        sync()?;
        let _locks = to.keep_locks();
        lock.confirm()?;
        copy_file(from, to, &format!("{MANIFESTS}/{}", backup.id))?;
        lock.confirm()?;
        report.backups.push(backup.id.clone());
    }

    // A cluster that is restored from the copy finds the backups of its originals by these.
    copy_records(from, to, SUCCESSIONS, true)?;
    sync()?;

    for cluster in BTreeSet::from_iter(backups.iter().map(Manifest::cluster_id)) {
        report.archives.extend(copy_wal(from, to, cluster, true)?);
    }

    // This comes last, so that a forged manifest keeps no good backup from being copied.
    if let Some((id, reason)) = report.skipped.last_key_value().filter(|(id, _)| **id > newest.id) {
        return Err(BackupError::Local(format!("cannot copy backup {id}: {reason}")));
    }
    Ok(report)
}
