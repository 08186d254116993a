//! `synod backup recovery-file --check`, which needs no cluster, and only reads the bucket.

use std::path::Path;
use synod_backup::{BackupKey, Manifest, Repository, Target, read_users};
use synod_cli::client::OutputFormat;
use synod_cli_base::{CliResult, note, printable};
use synod_formats::format_age;
use synod_operations::summary::{describe, warn_of_unreadable};
use synod_setup::RecoveryFile;

/// The default of `backup-max-age-s`.
const STALE_MS: u64 = 36 * 3_600_000;

/// Returns whether it has checked that the cluster file unseals the backup's secrets.
#[cfg(feature = "server")]
fn check_seal(file: &RecoveryFile, repository: &Repository, backup: &Manifest) -> CliResult<bool> {
    let copy = tempfile::NamedTempFile::new().map_err(|e| e.to_string())?;
    std::fs::write(copy.path(), &file.cluster_file).map_err(|e| e.to_string())?;
    match crate::survey::unseals(repository, backup, copy.path().to_owned())? {
        true => Ok(true),
        false => {
            Err("its cluster file cannot unseal the newest backup: write a new recovery file"
                .into())
        }
    }
}

#[cfg(not(feature = "server"))]
fn check_seal(_: &RecoveryFile, _: &Repository, _: &Manifest) -> CliResult<bool> {
    note(
        "this program is only the client, and cannot tell whether the cluster file was replaced since",
    );
    Ok(false)
}

pub(super) fn check(path: &Path, output: OutputFormat) -> CliResult {
    let context = synod_cli::host::without_cluster(output);
    let (file, has_checksum) = RecoveryFile::inspect(path).map_err(|e| e.to_string())?;
    if !has_checksum {
        context.warn(
            "the file has no checksum: `synod backup recovery-file FILE` writes one that has",
        );
    }

    let settings = &file.backups;
    let key = BackupKey::parse(&settings.key, "the file's key").map_err(|e| e.to_string())?;
    let variable = |name: &str| settings.variable(name, |name| std::env::var(name).ok());
    let target = Target::parse(&settings.target, variable, note)?;
    let repository = Repository::open(target, key).map_err(|e| e.to_string())?;

    let (backups, unreadable) = repository.manifests().map_err(|e| e.to_string())?;
    warn_of_unreadable(&context, &unreadable);
    let backup = backups.last().ok_or("the file's bucket holds no backup that it can read")?;
    // Credentials may read manifests but no chunks, as when those are in cold storage.
    read_users(&repository, backup).map_err(|e| e.to_string())?;
    let unseals = check_seal(&file, &repository, backup)?.then_some(true);

    let age_ms = synod_jobs_client::now_ms().saturating_sub(backup.created_ms());
    if age_ms > STALE_MS {
        let age = format_age(age_ms);
        context
            .warn(&format!("the newest backup is {age} old: has the cluster got another target?"));
    }

    let json = serde_json::json!({
        "target": settings.target, "backup": backup.id, "created": backup.created,
        "checksum": has_checksum, "unseals": unseals,
    });
    let line = format!("the recovery file reads {}, in {}", describe(backup), settings.target);
    context.report(json, vec![printable(&line)]);
    Ok(())
}
