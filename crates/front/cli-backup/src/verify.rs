//! `synod backup verify`: restores a backup into a temporary cluster, and compares the two.
//!
//! The cluster is one member in this process, without any listener or API. So it needs no login,
//! exposes no data, runs none of the restored jobs, and expires neither leases nor objects.

use crate::submit::reachable_first;
use crate::{CliResult, LocationArgs, SelectionArgs, trial_report};
use bytes::Bytes;
use clap::Args;
use serde_json::json;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use synod_backup::trials::{Trials, VolumeTrials};
use synod_backup::{Manifest, NewMember, Repository};
use synod_cli::client::{ConnectArgs, OutputFormat};
use synod_cli::host;
use synod_cli_base::{note, printable};
use synod_consensus::Protocol;
use synod_formats::format_bytes;
use synod_kv_runtime::{MemberConfig, MemberHandle, RestoreTarget};
use synod_kv_state::{KeyRange, KeyValue, REVISION_BUMP};
use synod_operations::cluster::block_on;
use synod_operations::summary::{describe, report_left_out, to_json};
use synod_operations::{Backups, Context, new_runtime, trial};
use synod_server::settings::Settings;

const MEMBER_NAME: &str = "verify";
/// The member's address, which nothing listens on or dials.
const PEER_URL: &str = "http://127.0.0.1:0";
const START_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const PAGE_KEYS: usize = 1_000;
const PAGE_BYTES: usize = 4 << 20;

#[derive(Args)]
pub(super) struct VerifyArgs {
    #[command(flatten)]
    pub location: LocationArgs,
    #[command(flatten)]
    pub selection: SelectionArgs,
    /// Directory in which the temporary cluster is created [default: TMPDIR]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Also try the copies of volumes in the cluster at --endpoints, as `synod backup trial` does
    #[arg(long)]
    pub load: bool,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

pub(super) fn run(
    VerifyArgs { location, selection, dir, load, connect }: &VerifyArgs,
) -> CliResult {
    let repository = location.open()?;
    let manifest = repository.select_whole(selection.get()).map_err(|e| e.to_string())?;
    let parent = dir.clone().unwrap_or_else(std::env::temp_dir);
    let failed = |e: std::io::Error| format!("{}: {e}", parent.display());
    std::fs::create_dir_all(&parent).map_err(failed)?;
    check_space(&parent, &manifest)?;
    let mut builder = tempfile::Builder::new();
    builder.prefix("synod-verify-").permissions(PermissionsExt::from_mode(0o700));
    let dir = builder.tempdir_in(&parent).map_err(failed)?;
    note(&format!("verifying {} in {}", describe(&manifest), dir.path().display()));
    let context = &host::without_cluster(connect.output);
    restore_and_compare(context, &repository, &manifest, dir.path())?;
    dir.close().map_err(failed)?;
    report_left_out(context, &manifest);
    let repository = &repository;
    let backup = &manifest;
    let is_latest = selection.backup.is_none();
    let request = trial::Request {
        repository,
        backup,
        is_latest,
        volumes: &[],
        only_problems: false,
        is_scheduled: false,
    };
    let trials = if *load {
        request.run(&host::context(&reachable_first(connect)?))?
    } else {
        Trials::default()
    };
    if !connect.is_json() && !trials.volumes.is_empty() {
        trial_report::print(&trials.volumes);
    }
    trial::conclude(&trials)?;
    let worked: Vec<&VolumeTrials> =
        trials.volumes.iter().filter(|one| one.last.outcome.has_worked()).collect();
    let loaded = worked.iter().filter(|one| one.kind == "dump");
    let loaded: Vec<String> = loaded.map(|one| one.volume.clone()).collect();
    if loaded.is_empty() && trials.volumes.iter().any(|one| one.kind == "dump") {
        return Err(
            "no dump was loaded: --load needs services that run in isolated containers".into()
        );
    }
    let dumps = manifest.dumps().map(|(volumes, _)| volumes);
    let dumps = dumps.filter(|saved| !worked.iter().any(|one| trial::concerns(one, saved)));
    let dumps: Vec<String> = dumps.flat_map(|volumes| volumes.labels()).collect();
    match connect.output {
        OutputFormat::Json => println!(
            "{}",
            json!({
                "backup": to_json(&manifest), "verified": true, "dumps_loaded": loaded,
                "dumps_not_loaded": dumps,
                "trials": Vec::from_iter(trials.volumes.iter().map(trial_report::to_json)),
            })
        ),
        OutputFormat::Text => println!("{}", summary(&manifest, &loaded, &dumps)),
    }
    Ok(())
}

/// Describes a successful verification. `loaded` and `dumps` list the volumes whose dumps were,
/// and were not, loaded.
fn summary(manifest: &Manifest, loaded: &[String], dumps: &[String]) -> String {
    let mut text = format!(
        "verified backup {}: the restored cluster has all {} keys and {} of objects",
        manifest.id,
        manifest.keys(),
        format_bytes(manifest.blob_bytes)
    );
    if !loaded.is_empty() {
        text += &format!("; these volume dumps were loaded: {}", loaded.join(", "));
    }
    if !dumps.is_empty() {
        let names = dumps.join(", ");
        text += &format!(
            "; these volume dumps are intact, but loading them into a service was not tested: {names}"
        );
    }
    printable(&text)
}

/// Fails if the restore needs more than half of the free space, since a running node may use the
/// same disk.
fn check_space(dir: &Path, manifest: &Manifest) -> CliResult {
    let disk = rustix::fs::statvfs(dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let size = manifest.blob_bytes + manifest.cells.iter().map(|c| c.state.bytes).sum::<u64>();
    if size > free / 2 {
        return Err(format!(
            "{} has {} free, and verifying this backup needs {}: choose another disk with --dir",
            dir.display(),
            format_bytes(free),
            format_bytes(2 * size)
        ));
    }
    Ok(())
}

fn member_config(data_dir: &Path) -> CliResult<MemberConfig> {
    let mut settings = Settings {
        name: MEMBER_NAME.into(),
        data_dir: data_dir.to_owned(),
        listen_peer_urls: PEER_URL.into(),
        ..Settings::default()
    };
    settings.fill_derived();
    let mut config = settings.checked_member_config()?;
    config.listen_peers.clear();
    config.cell.leases_paused = true;
    Ok(config)
}

/// Waits until every cell has elected its leader and serves reads.
async fn wait_until_ready(main: &MemberHandle, manifest: &Manifest) -> CliResult {
    for cell in &manifest.cells {
        loop {
            if let Some(member) = main.for_cell(cell.number)
                && member.barrier().await.is_ok()
            {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

fn restore_and_compare(
    context: &Context,
    repository: &Repository,
    manifest: &Manifest,
    dir: &Path,
) -> CliResult {
    let config = member_config(dir)?;
    let progress = context.progress();
    let name = MEMBER_NAME.to_owned();
    let member = NewMember {
        data_dir: dir.to_owned(),
        members: vec![name.clone()],
        name,
        revision_bump: REVISION_BUMP,
        is_rehearsal: false,
        takes_over: false,
        is_temporary: true,
    };
    let create_target = || {
        let MemberConfig { initial_cluster, token, protocol, .. } = &config;
        RestoreTarget::create(
            dir,
            MEMBER_NAME,
            initial_cluster,
            token,
            protocol.unwrap_or(Protocol::Raft),
        )
        .map_err(|e| e.to_string())
    };
    synod_backup::restore(repository, manifest, &member, create_target, &progress)
        .map_err(|e| e.to_string())?;
    let runtime = new_runtime()?;
    let started = block_on(&runtime, START_TIMEOUT, async {
        let main = synod_kv_runtime::start(config).await.map_err(|e| e.to_string())?;
        wait_until_ready(&main, manifest).await.map(|()| main)
    });
    let main = started.map_err(|e| format!("the restored cluster failed to start: {e}"))?;
    let page = |cell: u32, from: Bytes| -> CliResult<Vec<KeyValue>> {
        let member = main.for_cell(cell).ok_or("a cell of the restored cluster has stopped")?;
        let rest = KeyRange { key: from, end: Bytes::from_static(b"\0") };
        member.published().page(&rest, PAGE_KEYS, PAGE_BYTES).map_err(|e| e.to_string())
    };
    let compared = synod_backup::compare(repository, manifest, dir, &page, &progress);
    for cell in main.all_cells().iter().rev() {
        cell.stop();
        let _ = block_on(&runtime, STOP_TIMEOUT, cell.stopped());
    }
    compared.map_err(|e| e.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_says_that_dumps_were_not_loaded() {
        let manifest = Manifest::default();
        assert!(summary(&manifest, &[], &[]).ends_with("of objects"));
        let text = summary(&manifest, &[], &["data/0".to_owned()]);
        assert!(text.ends_with("into a service was not tested: data/0"), "{text}");
    }
}
