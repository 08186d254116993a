//! What `synod backup list` and `synod backup check` say about WAL archives.

use crate::Context;
use crate::saved::Saved;
use std::cell::OnceCell;
use std::collections::BTreeSet;
use synod_backup::{BackupError, Damage, Manifest, Repository, wal_archive};
use synod_base::printable;
use synod_jobs_records::Database;

pub const HOW_TO_ARCHIVE: &str = "To restore any moment, run PostgreSQL from the current \
    deploy/postgres.yaml instead of a plain image: see docs/guides/databases.md#move-existing-data-in";

pub const DAMAGED: &str = "the backup is intact, but a WAL archive is damaged, so some of its \
    moments cannot be restored: see docs/reference/backup.md#check-an-archive";

/// Returns what is damaged or missing in the archives of the cluster whose `latest` backup this is.
pub fn check(
    context: &Context,
    repository: &Repository,
    latest: &Manifest,
) -> Result<Vec<Damage>, BackupError> {
    let cluster = latest.cluster_id();
    let saved = OnceCell::new();
    let is_needed = |service: &str, revision: u64, is_last: bool| {
        let Ok(Saved { jobs, .. }) = saved.get_or_init(|| Saved::read(context, repository, latest))
        else {
            return true;
        };
        match jobs.jobs.get(service).filter(|stored| stored.record.job.archives_wal()) {
            // A service may continue the last series of a removed namesake.
            Some(stored) => is_last || revision > stored.created.unsigned_abs(),
            None => revision > latest.revision().unsigned_abs(),
        }
    };
    let mut damage = wal_archive::check(repository, cluster, &context.progress())?;
    damage.extend(wal_archive::find_deleted(repository, cluster, is_needed)?);
    Ok(damage)
}

/// Names the PostgreSQL servers in a backup that have no archive.
pub fn note_unarchived(context: &Context, repository: &Repository, backup: &Manifest) {
    let dumps = backup.volumes.iter();
    let dumps = dumps.filter(|one| one.database.as_deref() == Some(Database::Postgresql.name()));
    let mut services = BTreeSet::from_iter(dumps.map(|one| one.service.as_str()));
    services
        .retain(|name| !backup.volumes.iter().any(|one| one.is_primary && one.service == *name));

    // A single replica gets a dump too.
    if !services.is_empty() {
        let Ok(archived) = wal_archive::WalArchive::services(repository, backup.cluster_id())
        else {
            return;
        };
        services.retain(|name| archived.iter().all(|service| service != name));
    }

    if !services.is_empty() {
        let names = printable(&Vec::from_iter(services).join(", "));
        context.note(&format!(
            "without a WAL archive, {names} can return only to these backups. {HOW_TO_ARCHIVE}"
        ));
    }
}
