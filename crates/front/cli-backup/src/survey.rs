//! `synod backup survey`: tells `synod init --from-backup` what a restore of a backup would lack.

use crate::{CliResult, LocationArgs, SelectionArgs};
use clap::Args;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use synod_backup::wal_archive::WalArchive;
use synod_backup::{History, Manifest, Repository, VolumeData, read_keys};
use synod_cli::client::OutputFormat;
use synod_jobs_records::releases::ReleaseStandings;
use synod_jobs_records::volumes::replicas::database_with;
use synod_jobs_records::{Job, JobSnapshot, VolumeKey, volume_label};
use synod_jobs_rules::volumes::coverage::job_excluding;
use synod_kv_coordination::KEYRING;
use synod_operations::rebuild::missing_releases;
use synod_operations::saved::Saved;
use synod_operations::summary::{UNREADABLE_SHOWN, describe_host_dump};
use synod_operations::{Backups, Context, read_history};
use synod_server::settings::Settings;
use synod_setup::StaleVolume;

#[derive(Args)]
pub(super) struct SurveyArgs {
    /// Cluster file with which the backup is to be restored
    file: PathBuf,
    #[command(flatten)]
    location: LocationArgs,
    #[command(flatten)]
    selection: SelectionArgs,
}

/// Returns whether a backup has the copy of a replicated database that a restore would take.
fn has_primary(backup: &Manifest, name: &str) -> bool {
    let mut replicas = backup.volumes.iter().filter(|one| one.has(name));
    match replicas.clone().find(|one| one.is_primary) {
        Some(primary) => primary.dump().is_some(),
        None => {
            replicas.clone().any(|one| one.dump().is_some())
                && !replicas.any(|one| matches!(one.data, VolumeData::Failed(_)))
        }
    }
}

/// Returns the label of a volume that has data, and the backup from which a restore takes it.
fn source_of<'a>(
    history: &'a History,
    saved: &JobSnapshot,
    key: &VolumeKey,
) -> Option<(String, Option<&'a Manifest>)> {
    let record = &saved.volumes.get(key)?.record;
    if !record.initialized || record.removing {
        return None;
    }

    if database_with(&saved.jobs, &key.0).is_some() {
        let source = history.backups().iter().rfind(|one| has_primary(one, &key.0));
        return Some((key.0.clone(), source));
    }

    let copy = history.last_copy(&key.0, key.1, Some(record.data_id()));
    Some((volume_label(key), copy.map(|copy| copy.backup)))
}

/// Describes the data that does not return as it was at the time of `backup`.
fn gaps(history: &History, backup: &Manifest, saved: &JobSnapshot) -> BTreeSet<String> {
    let mut gaps = BTreeSet::new();
    for key in saved.volumes.keys() {
        let Some((label, source)) = source_of(history, saved, key) else { continue };
        gaps.insert(match source {
            Some(source) if source.id == backup.id => continue,
            _ if job_excluding(saved, key).is_some() => {
                format!("volume {label} starts empty, because backups leave it out")
            }
            Some(Manifest { id, created, .. }) => {
                format!("volume {label} comes from the older backup {id}, of {created}")
            }
            None => format!("volume {label} is in no backup"),
        });
    }
    let paths = backup.volumes.iter().filter(|one| one.is_of_host()).flat_map(|one| &one.names);
    gaps.extend(paths.map(|path| match history.last_copy(path, 0, None) {
        Some(_) => describe_host_dump(path),
        None => format!("the host path {path} is in no backup"),
    }));
    let objects = backup.unreadable.iter().take(UNREADABLE_SHOWN);
    gaps.extend(objects.map(|one| format!("the backup lacks the object {}", one.object)));
    if let more @ 1.. = backup.unreadable.len().saturating_sub(UNREADABLE_SHOWN) {
        gaps.insert(format!(
            "the backup lacks {more} more objects, which `synod backup list --output json` names"
        ));
    }
    gaps
}

/// Describes the releases that do not return whole.
fn release_gaps(
    repository: &Repository,
    backup: &Manifest,
    saved: &JobSnapshot,
) -> CliResult<Vec<String>> {
    let mut gaps = Vec::new();
    for (application, lack) in missing_releases(repository, backup)? {
        let risk = match saved.jobs_of(&application).any(|record| record.job.archives_wal()) {
            true => {
                ". If its database rolls forward past that time, the old code runs on the new schema"
            }
            false => "",
        };
        gaps.push(format!("{lack}{risk}: deploy it again"));
    }

    for (application, standing) in ReleaseStandings::of(saved).0 {
        if standing.is_active {
            let number = standing.number;
            gaps.push(format!(
                "the backup has only a part of release {number} of {application}: deploy it again"
            ));
        }
    }
    Ok(gaps)
}

/// Returns whether an application has had a release, or got another program, between two backups.
fn has_newer_code(then: &JobSnapshot, now: &JobSnapshot, application: &str) -> bool {
    let released = ReleaseStandings::of(now).run_since(&ReleaseStandings::of(then));
    let is_changed = |job: &Job| {
        let old = then.jobs.get(&job.name).map(|stored| &stored.record.job);
        old.is_some_and(|old| old.image != job.image || old.command != job.command)
    };

    released.contains_key(application) || now.jobs_of(application).any(|one| is_changed(&one.job))
}

/// Returns whether a database's WAL archive reaches the time of a backup.
fn is_archived(repository: &Repository, backup: &Manifest, job: &Job) -> bool {
    let archive = WalArchive::new(repository, &backup.cluster, job.application_name(), &job.name);
    let windows = archive.and_then(|archive| archive.windows()).unwrap_or_default();
    windows.last().is_some_and(|window| window.mark.time_ms >= backup.created_ms())
}

/// Finds the volumes whose copies may be older than their application's code, each with its gap.
fn stale_volumes(
    context: &Context,
    repository: &Repository,
    history: &History,
    backup: &Manifest,
    saved: &JobSnapshot,
) -> Vec<(StaleVolume, String)> {
    let standings = ReleaseStandings::of(saved);
    let mut earlier = BTreeMap::new();
    let mut stale = Vec::new();

    for (key, volume) in saved.volumes.iter().filter(|(key, _)| job_excluding(saved, key).is_none())
    {
        let Some((label, Some(source))) = source_of(history, saved, key) else { continue };
        let application = volume.record.application_name();

        let gap = if source.dumps().any(|(copy, _)| copy.has(&key.0) && copy.may_lack_migrations) {
            format!(
                "volume {label} was copied during a release of {application}, and may lack its migrations"
            )
        } else if source.id == backup.id {
            continue;
        } else {
            // The notes of releases would not do, because they can be deleted.
            let read = || Saved::read(context, repository, source);
            match earlier.entry(&source.id).or_insert_with(read) {
                Ok(then) if !has_newer_code(&then.jobs, saved, application) => continue,
                Ok(_) => format!(
                    "volume {label} is older than the code of {application}, and may lack its migrations. \
                     `--backup {}` has the code of its time",
                    source.id
                ),
                Err(reason) => format!("volume {label} may be older than its code: {reason}"),
            }
        };

        let mut jobs = saved.jobs_of(application).map(|record| &record.job);
        let archiver =
            jobs.find(|job| job.archives_wal() && job.volumes.iter().any(|it| it.name == key.0));
        let volume = StaleVolume {
            name: key.0.clone(),
            application: application.to_owned(),
            run: standings.0.get(application).map(|standing| standing.run),
            is_archived: archiver.is_some_and(|job| is_archived(repository, backup, job)),
        };
        stale.push((volume, gap));
    }

    // The replicas of a database have one copy.
    stale.dedup();
    stale
}

/// Finds the volumes whose database has gone on beyond the end of its archive, each with its gap.
fn superseded_volumes(
    repository: &Repository,
    backup: &Manifest,
    saved: &JobSnapshot,
) -> CliResult<BTreeMap<String, String>> {
    let mut superseded = BTreeMap::new();

    for job in saved.jobs.values().map(|stored| &stored.record.job).filter(|job| job.archives_wal())
    {
        let archive =
            WalArchive::new(repository, &backup.cluster, job.application_name(), &job.name);
        let end_ms = archive.and_then(|archive| archive.superseded_end_ms());
        let Some(end_ms) = end_ms.map_err(|e| e.to_string())? else { continue };

        let gap = format!(
            "database {} has begun a new WAL archive after {}, which has no base backup: its later commits are \
             lost. If you had just restored it, repeat that with `--cluster {}`",
            job.name,
            synod_formats::format_timestamp_ms(end_ms),
            backup.cluster
        );
        superseded.extend(job.own_volumes().map(|mount| (mount.name.clone(), gap.clone())));
    }
    Ok(superseded)
}

pub(super) fn unseals(
    repository: &Repository,
    backup: &Manifest,
    cluster_file: PathBuf,
) -> CliResult<bool> {
    let main = backup.cells.first().ok_or("the backup has no cells")?;
    let mut keyring = Vec::new();
    let read = read_keys(repository, main, KEYRING.as_bytes(), |pairs| {
        keyring.extend(pairs.into_iter().filter(|pair| pair.key == KEYRING));
        Ok(())
    });
    read.map_err(|e| e.to_string())?;
    let keys = synod_server::security::sealing::master_keys(&Settings {
        cluster_file,
        ..Settings::default()
    })?;
    keyring.first().map_or(Ok(true), |pair| keys.open(&pair.value).map_err(|e| e.to_string()))
}

pub(super) fn run(SurveyArgs { file, location, selection }: SurveyArgs) -> CliResult {
    let repository = &location.open()?;
    let context = &synod_cli::host::without_cluster(OutputFormat::Json);
    let history = read_history(context, repository, selection.get())?;
    let backup = history.backups().last().ok_or("the target holds no complete backup")?;
    let saved = Saved::read(context, repository, backup)?.jobs;
    let workers =
        saved.offers.values().map(|offer| synod_client::address_of(&offer.record.address));
    let mut gaps = gaps(&history, backup, &saved);
    gaps.extend(release_gaps(repository, backup, &saved)?);
    let (stale, stale_gaps): (Vec<_>, Vec<_>) =
        stale_volumes(context, repository, &history, backup, &saved).into_iter().unzip();
    gaps.extend(stale_gaps);
    let superseded = superseded_volumes(repository, backup, &saved)?;
    gaps.extend(superseded.values().cloned());

    let missing = missing_releases(repository, backup)?;
    let mut outdated = ReleaseStandings::of(&saved);
    outdated.0.retain(|application, _| missing.contains_key(application));

    let survey = serde_json::json!({
        "outdated": outdated,
        "stale": stale,
        "superseded": Vec::from_iter(superseded.keys()),
        "gaps": gaps,
        "unseals": unseals(repository, backup, file)?,
        "workers": Vec::from_iter(workers),
    });
    println!("{survey}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_that_the_backup_lacks_are_named_or_counted() {
        let blob = |number| synod_backup::UnreadableBlob {
            blob: synod_s3_records::BlobId([0; 16]),
            object: format!("photos/{number}"),
            reason: String::new(),
        };
        let backup = Manifest { unreadable: (0..12).map(blob).collect(), ..Manifest::default() };
        let gaps = gaps(&History::new(Vec::new(), 0), &backup, &JobSnapshot::default());
        assert!(gaps.contains("the backup lacks the object photos/0"));
        assert!(gaps.len() == 11 && gaps.iter().any(|gap| gap.contains("2 more")), "{gaps:?}");
    }
}
