//! Looks at the backups and at the original before a restore begins. It runs on the first machine, with a
//! program that is not installed yet.

use super::bucket::as_of_option;
use super::plan::{self, Backup};
use super::{Progress, RecoveryFile, Restore, Stage, StaleVolume};
use crate::error::{Error, Result};
use crate::system::{self, OWN_BINARY, io_error};
use serde::Deserialize;
use serde_json::Value;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;
use synod_cli_base::note;
use synod_client::Access;
use synod_formats::parse_timestamp;
use synod_jobs_records::releases::ReleaseStandings;
use synod_join::messages::CLIENT_PORT;
use tempfile::NamedTempFile;
use tokio::task::JoinSet;

const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
const PROBED_MAX: usize = 100;
const UNREAD_VERSIONS: &str = "the bucket's earlier versions cannot be read, so a newer backup or later WAL that \
    was deleted would go unnoticed. After an attack on a bucket with versioning, pass --new-access-key with a \
    key that has s3:ListBucketVersions and s3:GetObjectVersion";

/// The output of `synod backup survey`.
#[derive(Deserialize)]
struct Survey {
    gaps: Vec<String>,
    #[serde(default)]
    outdated: ReleaseStandings,
    #[serde(default)]
    stale: Vec<StaleVolume>,
    #[serde(default)]
    superseded: Vec<String>,
    unseals: bool,
    /// The addresses of the original's workers.
    workers: Vec<String>,
}

fn store(text: &str) -> Result<NamedTempFile> {
    let stored = NamedTempFile::new_in("/run");
    let stored = stored.and_then(|mut one| one.write_all(text.as_bytes()).map(|()| one));
    stored.map_err(io_error("create", "a file in /run"))
}

fn read_backups(file: &RecoveryFile, as_of_ms: Option<u64>, args: &[&str]) -> Result<Output> {
    let key = store(&file.backups.key)?;
    let mut command = Command::new(OWN_BINARY);
    command.arg("backup").args(args).args(["--from", &file.backups.target, "--key-file"]);
    command.arg(key.path()).env_clear().envs(file.backups.environment()).stderr(Stdio::inherit());
    command.args(as_of_option(as_of_ms)).output().map_err(io_error("run", "`synod backup`"))
}

/// Returns the time at which to read the bucket, if its earlier versions have more than its current files, and
/// the gap if that is unknown. `answer` is the output of `synod backup salvage-time`.
fn salvage_time(answer: &[u8], has_named_backup: bool) -> Result<(Option<u64>, Option<String>)> {
    match serde_json::from_slice::<Value>(answer) {
        Ok(Value::Null) => Ok((None, None)),
        Ok(Value::String(time)) if parse_timestamp(&time).is_some() => Ok((parse_timestamp(&time), None)),
        Ok(Value::Bool(false)) => Ok((None, Some(UNREAD_VERSIONS.into()))),
        _ if has_named_backup => Ok((None, Some(UNREAD_VERSIONS.into()))),
        // Whoever has hidden the newest backup may also have caused this failure.
        _ => Err(Error::BadArgument(
            "cannot tell whether backups in the bucket are hidden. If that persists, pass --as-of with a time \
             before an attack, or --backup ID to use only the current files, which `synod backup list` shows"
                .into(),
        )),
    }
}

/// Lists the backups. An unreadable one may be the newest.
fn list_backups(
    file: &RecoveryFile,
    as_of_ms: Option<u64>,
    wanted: Option<&str>,
) -> Result<Vec<Backup>> {
    let output = read_backups(file, as_of_ms, &["list", "--output=json"])?;
    let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
    let backups = lines.collect::<serde_json::Result<Vec<Backup>>>();
    let backups = backups.map_err(|e| Error::System(format!("unexpected list of backups: {e}")))?;
    if output.status.success() || backups.iter().any(|one| Some(&*one.id) == wanted) {
        return Ok(backups);
    }
    let advice =
        backups.last().map(|one| format!(": `--backup {}` takes the newest readable one", one.id));
    Err(Error::System(format!(
        "cannot read all backups in {}{}",
        file.backups.target,
        advice.unwrap_or_default()
    )))
}

/// Returns the machines whose node or worker still shows a certificate of the cluster. A stranger who
/// has got such an address sees only the start of a handshake.
async fn still_running(workers: &[String], cluster_file: &Path) -> Result<Vec<String>> {
    let access = Access::default().with_cluster_file(cluster_file, "root");
    let access = access.map_err(|e| Error::System(e.to_string()))?;
    let mut probes = JoinSet::new();
    for worker in workers.iter().filter_map(|one| one.parse::<SocketAddr>().ok()).take(PROBED_MAX) {
        for address in [worker, SocketAddr::new(worker.ip(), CLIENT_PORT)] {
            let access = access.clone();
            let url = format!("https://{address}");
            probes.spawn(synod_task::boxed(async move {
                let dialled = tokio::time::timeout(PROBE_TIMEOUT, access.dial(&url, "http/1.1"));
                matches!(dialled.await, Ok(Ok(_))).then(|| address.ip().to_string())
            }));
        }
    }
    let running =
        std::collections::BTreeSet::from_iter(probes.join_all().await.into_iter().flatten());
    Ok(Vec::from_iter(running))
}

/// Chooses the backup of a new restore.
pub fn begin(Restore { file, backup, is_rehearsal, as_of_ms, .. }: &Restore) -> Result<Progress> {
    let cluster_file = store(&file.cluster_file)?;
    synod_tls::ClusterCa::open(cluster_file.path())
        .map_err(|_| Error::BadArgument("the recovery file's `cluster_file` is damaged".into()))?;
    let (as_of_ms, doubt) = match as_of_ms {
        Some(time_ms) => (Some(*time_ms), None),
        None => {
            let answer = read_backups(file, None, &["salvage-time"])?.stdout;
            let (time_ms, doubt) = salvage_time(&answer, backup.is_some())?;
            if time_ms.is_some() {
                note(&format!(
                    "files in {} were deleted or overwritten, so their earlier versions are used",
                    file.backups.target
                ));
            }
            (time_ms, doubt)
        }
    };

    let backups = list_backups(file, as_of_ms, backup.as_deref())?;
    let backup = plan::choose(&backups, backup.as_deref()).map_err(Error::BadArgument)?.clone();
    let id = &backup.id;
    let path = cluster_file.path();
    let output =
        read_backups(file, as_of_ms, &["survey", &path.to_string_lossy(), "--backup", id])?;
    let Survey { gaps, outdated, stale, superseded, unseals, workers } =
        serde_json::from_slice(&output.stdout).map_err(|_| {
            Error::System(format!("cannot read backup {id}: --backup chooses another"))
        })?;
    if !unseals {
        return Err(Error::BadArgument(format!(
            "the recovery file's cluster file cannot unseal the secrets in backup {id}. Use the recovery \
             file of that time, or choose a backup of this file's time with --backup"
        )));
    }
    let original_machines = match is_rehearsal {
        true => Vec::new(),
        false => system::block_on(still_running(&workers, path))??,
    };
    Ok(Progress {
        backup,
        stage: Stage::Planned,
        as_of_ms,
        is_rehearsal: *is_rehearsal,
        gaps: gaps.into_iter().chain(doubt).collect(),
        outdated,
        stale,
        superseded,
        original_machines,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn current_files_count_without_a_gap_only_if_the_versions_were_read() {
        let has_gap = |answer: &str, has_named_backup: bool| {
            salvage_time(answer.as_bytes(), has_named_backup).ok().map(|(_, gap)| gap.is_some())
        };

        assert_eq!(has_gap("null", false), Some(false));
        assert_eq!(has_gap("\"2026-01-01T00:00:00Z\"", false), Some(false));
        assert_eq!(has_gap("false", false), Some(true));
        assert_eq!(has_gap("false", true), Some(true));
        assert_eq!(has_gap("", true), Some(true));
        assert_eq!(has_gap("", false), None);
    }
}
