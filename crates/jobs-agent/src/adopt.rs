//! Adopts the tasks of a previous agent that was reloaded, stopped or killed. Each task's directory
//! holds a run manifest, and the new agent rebinds the task's grant to its own session.
//!
//! **Invariants**
//! - The manifest exists from before the task starts until its end is recorded in the cluster.
//! - A grant is rebound only if it still exists, so the task cannot have been placed elsewhere.

use crate::shim::PROCESS_NAME;
use crate::shim_handle::ShimHandle;
use rustix::process::Pid;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::{fs, io};
use synod_client::{Client, Error};
use synod_jobs::model::state::keys;
use synod_jobs::model::state::runs::{grants_of, rebind, run_name};
use synod_jobs::{Grant, Job, VolumeId};
use synod_jobs_output::{FINAL_REPORT, SOCKET, WORK_DIR};

/// The file name of the run manifest.
const MANIFEST_FILE: &str = "run";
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
        io::Write::write_all(
            &mut options.open(dir.join(MANIFEST_FILE))?,
            &serde_json::to_vec(self)?,
        )
    }
}

/// Returns the shims of the runs that can write to one of these volumes, with or without a grant.
pub(crate) fn shims_with(dir: &Path, volumes: &[VolumeId]) -> io::Result<Vec<Pid>> {
    let mut shims = Vec::new();
    for entry in fs::read_dir(dir)? {
        let run_dir = entry?.path();
        let text = fs::read(run_dir.join(MANIFEST_FILE)).unwrap_or_default();
        let Ok(run) = serde_json::from_slice::<RunManifest>(&text) else { continue };
        let is_written = |id: &VolumeId| {
            let mut mounts = run.job.volumes.iter().filter(|mount| !run.job.is_read_only(mount));
            mounts.any(|mount| mount.key(run.task) == id.key())
        };
        // The ID of a shim that has exited may belong to another process by now.
        let name = fs::read_to_string(format!("/proc/{}/comm", run.shim_pid)).unwrap_or_default();
        if volumes.iter().any(is_written) && name.trim_end() == PROCESS_NAME {
            shims.extend(Pid::from_raw(run.shim_pid));
        }
    }
    shims.sort_by_key(|pid| pid.as_raw_pid());
    Ok(shims)
}

/// Removes everything but the output from a task's directory.
pub(crate) fn clean_run_dir(dir: &Path) {
    let _ = fs::remove_dir_all(dir.join(WORK_DIR));
    for file in [SOCKET, synod_jobs::exec::SOCKET, FINAL_REPORT, MANIFEST_FILE] {
        let _ = fs::remove_file(dir.join(file));
    }
}

/// Adoptable tasks and their shims, by run name.
pub(crate) type AdoptableRuns = BTreeMap<String, (RunManifest, ShimHandle)>;

/// Finds the tasks in a node's directory that are running or whose end is unreported.
pub(crate) fn find(dir: &Path) -> AdoptableRuns {
    let mut runs = AdoptableRuns::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let dir = entry.path();
        let Ok(text) = fs::read(dir.join(MANIFEST_FILE)) else { continue };
        let manifest = serde_json::from_slice::<RunManifest>(&text).ok();
        match manifest
            .and_then(|manifest| Some((ShimHandle::find(&dir, manifest.shim_pid)?, manifest)))
        {
            Some((shim, manifest)) => {
                runs.insert(
                    run_name(&manifest.job.name, manifest.task, manifest.token),
                    (manifest, shim),
                );
            }
            // The scheduler marks the task lost when its grant expires.
            None => clean_run_dir(&dir),
        }
    }
    runs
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
        let (mut granted, mut rebinds) = (BTreeMap::new(), Vec::new());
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
