//! Adopts the tasks of a previous agent that was reloaded, stopped or killed. Each task's directory
//! holds a run manifest, and the new agent rebinds the task's grant to its own session.
//!
//! **Invariants**
//! - The manifest exists from before the task starts until its end is recorded in the cluster.
//! - A grant is rebound only if it still exists, so the task cannot have been placed elsewhere.

use crate::shim::PROCESS_NAME;
use crate::shim_handle::ShimHandle;
use rustix::io::Errno;
use rustix::process::Pid;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind::{IsADirectory, NotADirectory, NotFound};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};
use synod_client::{Client, Error};
use synod_jobs::model::state::keys;
use synod_jobs::model::state::runs::{grants_of, rebind};
use synod_jobs::{Grant, Job, VolumeId};
use synod_jobs_output::{FINAL_REPORT, SOCKET, WORK_DIR};

/// The file name of the run manifest.
const MANIFEST_FILE: &str = "run";
const PARTIAL_MANIFEST_FILE: &str = "run.partial";
/// Maximum grants rebound per transaction. A server accepts 128 conditions.
const REBINDS_MAX: usize = 100;

/// A run manifest. Later releases must be able to read it.
#[derive(Serialize, Deserialize, Debug)]
pub(crate) struct RunManifest {
    pub job: Job,
    pub task: u32,
    pub token: i64,
    pub grant: Grant,
    #[serde(rename = "keeper")]
    pub shim_pid: i32,
}

impl RunManifest {
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        let mut options = fs::File::options();
        // Owner-only, because the manifest contains the task's environment.
        let options = options.write(true).create(true).truncate(true).mode(0o600);
        // A copy of a volume reads all manifests, and fails if one is partial.
        let partial = dir.join(PARTIAL_MANIFEST_FILE);
        io::Write::write_all(&mut options.open(&partial)?, &serde_json::to_vec(self)?)?;
        fs::rename(partial, dir.join(MANIFEST_FILE))
    }
}

/// Lists the task directories that have a manifest, including those where it cannot be read.
pub(crate) fn manifests(dir: &Path) -> io::Result<Vec<(PathBuf, io::Result<RunManifest>)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let run_dir = entry?.path();
        let file = run_dir.join(MANIFEST_FILE);
        let manifest = match fs::read(&file) {
            // The other directories, such as that of the volumes, may have an entry of this name.
            Err(e) if matches!(e.kind(), NotFound | NotADirectory | IsADirectory) => continue,
            text => text.and_then(|text| Ok(serde_json::from_slice(&text)?)),
        };
        let with_path = |e| io::Error::other(format!("cannot read {}: {e}", file.display()));
        found.push((run_dir, manifest.map_err(with_path)));
    }
    Ok(found)
}

/// Returns the shims of the runs that can write to one of these volumes, with or without a grant.
pub(crate) fn shims_with(dir: &Path, volumes: &[VolumeId]) -> io::Result<Vec<Pid>> {
    let mut shims = Vec::new();
    for (run_dir, manifest) in manifests(dir)? {
        if manifest.is_err() && run_dir.join(FINAL_REPORT).try_exists()? {
            continue;
        }
        let run = manifest?;
        let is_written = |id: &VolumeId| {
            let mut mounts = run.job.volumes.iter().filter(|mount| !run.job.is_read_only(mount));
            mounts.any(|mount| mount.key(run.task) == id.key())
        };
        if volumes.iter().any(is_written) && is_shim(run.shim_pid)? {
            shims.extend(Pid::from_raw(run.shim_pid));
        }
    }
    shims.sort_by_key(|pid| pid.as_raw_pid());
    Ok(shims)
}

/// Returns the longest pause that all the runs of these shims permit, if each has said so.
pub(crate) fn permitted_pause(dir: &Path, shims: &[Pid]) -> io::Result<Option<Duration>> {
    let runs = manifests(dir)?.into_iter().filter_map(|(_, manifest)| manifest.ok());
    let paused = runs.filter(|run| shims.iter().any(|pid| pid.as_raw_pid() == run.shim_pid));
    Ok(paused.map(|run| run.job.permitted_pause()).min().flatten())
}

/// Counts the runs that may still write to a volume, with neither a grant nor a fence.
pub(crate) fn count_unfenced_strays(
    dir: &Path,
    is_granted: impl Fn(&str) -> bool,
) -> io::Result<usize> {
    let mut count = 0;
    for (run_dir, manifest) in manifests(dir)? {
        let name = run_dir.file_name().unwrap_or_default().to_string_lossy();
        let is_harmless =
            manifest.is_ok_and(|run| run.job.volumes.is_empty() || run.job.has_failover());

        if !is_harmless && !is_granted(&name) && may_have_shim(&run_dir) {
            count += 1;
        }
    }

    Ok(count)
}

/// Returns whether a process is a shim. The ID of one that has exited may have been reused.
fn is_shim(pid: i32) -> io::Result<bool> {
    match fs::read_to_string(format!("/proc/{pid}/comm")) {
        Err(e) if matches!(Errno::from_io_error(&e), Some(Errno::NOENT | Errno::SRCH)) => Ok(false),
        name => Ok(name?.trim_end() == PROCESS_NAME),
    }
}

/// Returns whether the run in `dir` has a shim, or that cannot be ruled out.
pub(crate) fn may_have_shim(dir: &Path) -> bool {
    match fs::read(dir.join(MANIFEST_FILE)).map(|text| serde_json::from_slice::<RunManifest>(&text))
    {
        Ok(Ok(manifest)) => is_shim(manifest.shim_pid).unwrap_or(true),
        Err(e) => e.kind() != NotFound,
        Ok(Err(_)) => !dir.join(FINAL_REPORT).exists(),
    }
}

/// Removes everything but the output from a task's directory.
pub(crate) fn clean_run_dir(dir: &Path) {
    let _ = fs::remove_dir_all(dir.join(WORK_DIR));
    for file in
        [SOCKET, synod_jobs::exec::SOCKET, FINAL_REPORT, PARTIAL_MANIFEST_FILE, MANIFEST_FILE]
    {
        let _ = fs::remove_file(dir.join(file));
    }
}

/// Adoptable tasks and their shims, by run name.
pub(crate) type AdoptableRuns = BTreeMap<String, (RunManifest, ShimHandle)>;

/// The tasks that a previous agent has left.
#[derive(Default)]
pub(crate) struct Leftovers {
    pub adoptable: AdoptableRuns,
    /// The shims of running tasks whose manifests cannot be read, by run name.
    pub unreadable: BTreeMap<String, ShimHandle>,
}

/// Finds the tasks in a node's directory that are running or whose end is unreported.
pub(crate) fn find(dir: &Path) -> io::Result<Leftovers> {
    let mut found = Leftovers::default();
    for (dir, manifest) in manifests(dir)? {
        let pid = manifest.as_ref().map_or(0, |manifest| manifest.shim_pid);
        let run = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
        match (ShimHandle::find(&dir, pid)?, manifest) {
            (Some(shim), Ok(manifest)) => drop(found.adoptable.insert(run, (manifest, shim))),
            (Some(shim), Err(e)) if shim.is_connected() => {
                tracing::error!(error = %e, "cannot adopt a running task; stopping it");
                found.unreadable.insert(run, shim);
            }
            // The scheduler marks the task lost when its grant expires.
            _ => clean_run_dir(&dir),
        }
    }
    Ok(found)
}

/// Rebinds the grants of `runs` to `session`. Returns the runs that still have a grant, each with
/// its previous session.
pub(crate) async fn take_over(
    client: &Client,
    node: &str,
    runs: &BTreeSet<String>,
    session: i64,
) -> Result<BTreeMap<String, i64>, Error> {
    let mut previous_sessions = BTreeMap::new();
    if runs.is_empty() {
        return Ok(previous_sessions);
    }
    loop {
        let (_, entries) = client.read_all(&keys::grants(node)).await?;
        let mut granted = BTreeMap::new();
        let mut rebinds = Vec::new();
        for (run, key, grant) in grants_of(&entries, node, runs) {
            granted.insert(run.clone(), *previous_sessions.entry(run).or_insert(grant.session));
            rebinds.extend((grant.session != session).then(|| rebind(key, grant, session)));
        }
        if rebinds.is_empty() {
            return Ok(granted);
        }
        let (conditions, changes) = rebinds.into_iter().take(REBINDS_MAX).unzip();
        client.write_if(conditions, changes, None).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn task_with_an_unreadable_manifest_is_not_taken_for_dead() {
        let jobs = tempfile::tempdir().unwrap();
        let dir = jobs.path().join("db.0.7");
        fs::create_dir_all(dir.join(WORK_DIR)).unwrap();
        fs::write(dir.join(MANIFEST_FILE), "{\"job\":").unwrap();
        let _shim = std::os::unix::net::UnixListener::bind(dir.join(SOCKET)).unwrap();
        assert!(find(jobs.path()).unwrap().unreadable.contains_key("db.0.7"));
        assert!(dir.join(WORK_DIR).exists());
        let error = shims_with(jobs.path(), &[]).unwrap_err();
        assert!(error.to_string().contains("db.0.7/run"), "it may write to any volume: {error}");
        assert_eq!(count_unfenced_strays(jobs.path(), |_| false).unwrap(), 1);

        fs::remove_file(dir.join(SOCKET)).unwrap();
        assert!(find(jobs.path()).unwrap().unreadable.is_empty());
        assert!(!dir.join(WORK_DIR).exists());
        assert_eq!(count_unfenced_strays(jobs.path(), |_| false).unwrap(), 0);
        assert!(find(&jobs.path().join("missing")).is_err());
    }
}
