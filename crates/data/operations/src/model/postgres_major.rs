//! Refuses to restore PostgreSQL's files for a major version that cannot read them.

use std::collections::BTreeSet;
use synod_jobs_records::state::snapshot::VolumeTable;
use synod_jobs_records::volumes::postgres_major::{former_major, misfit, postgres_data};
use synod_jobs_records::{Job, JobSnapshot, VolumeMount};

/// Returns the volumes whose major version has changed, each with the time of that change.
pub fn major_changes(volumes: &VolumeTable) -> BTreeSet<(String, u64)> {
    let changes = volumes.iter().filter_map(|(key, stored)| {
        Some((key.0.clone(), stored.record.former_major.as_ref()?.left_ms))
    });
    changes.collect()
}

/// Fails if `job`, or the service that it replaces, cannot read a backup's files of these volumes.
pub fn check_postgres_copy(
    view: &JobSnapshot,
    job: &Job,
    saved: &JobSnapshot,
    volumes: &[String],
) -> Result<(), String> {
    let data = postgres_data(saved, &job.name);
    let Some((copied, _)) = data.filter(|(_, mount)| volumes.contains(&mount.name)) else {
        return Ok(());
    };

    let live = postgres_data(view, &job.name).map(|(major, _)| major);
    match live.into_iter().chain(job.postgres_major()).find(|runs| *runs != copied) {
        Some(runs) => Err(misfit(view, job, runs, copied)),
        None => Ok(()),
    }
}

/// Fails if a database cannot replay the WAL of this version.
pub fn check_postgres_archive(view: &JobSnapshot, job: &Job, archived: u32) -> Result<(), String> {
    // The archive has the server's own number, and only an upgrade has compared the tag with that.
    let verified =
        |(_, mount): &(u32, &VolumeMount)| former_major(&view.volumes, &mount.name).is_some();
    match postgres_data(view, &job.name).filter(verified) {
        Some((runs, _)) if runs != archived => Err(misfit(view, job, runs, archived)),
        _ => Ok(()),
    }
}

/// Returns the volume of a database that has been upgraded since a backup, whose files it cannot read.
pub fn upgraded_since<'a>(
    view: &'a JobSnapshot,
    saved: &JobSnapshot,
    service: &str,
) -> Option<&'a VolumeMount> {
    let (runs, mount) = postgres_data(view, service)?;
    let (copied, earlier) = postgres_data(saved, service)?;
    (copied < runs && earlier.name == mount.name).then_some(mount)
}
