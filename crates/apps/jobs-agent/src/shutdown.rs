//! Stops a machine's tasks before the init system does, which would signal all of their processes at
//! once, including those that provide their network.

use crate::adopt::{self, RunManifest};
use crate::task_runner::TaskCommand;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use synod_jobs::model::scheduling::shutdown::{STAGE_TIMEOUT, ShutdownStage, stop_reason};
use synod_jobs::model::state::runs::run_name;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time for a killed task to disappear.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

struct Run {
    dir: PathBuf,
    manifest: RunManifest,
}

impl Run {
    /// Returns the shim, if it runs. Its working directory tells it from a later owner of its ID.
    fn shim(&self) -> Option<Pid> {
        let pid = self.manifest.shim_pid;
        let dir = std::fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
        Pid::from_raw(pid).filter(|_| dir == self.dir)
    }

    /// Asks the run's supervisor to drain and stop it, or else its shim.
    fn stop(&self, supervisors: &BTreeMap<String, mpsc::Sender<TaskCommand>>) {
        let RunManifest { job, task, token, .. } = &self.manifest;
        // A batch task counts as lost, so that its limit on reruns applies.
        let command =
            if job.is_service { TaskCommand::Stop(stop_reason()) } else { TaskCommand::Shutdown };
        let supervisor = supervisors.get(&run_name(&job.name, *task, *token));
        if supervisor.is_none_or(|supervisor| supervisor.try_send(command).is_err()) {
            // After a signal, the shim reports that the task did not exit on its own.
            let _ = self.shim().map(|shim| kill_process(shim, Signal::TERM));
        }
    }
}

/// Returns whether the runs have ended in time.
async fn wait_for_exit(runs: &[&Run], timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    while runs.iter().any(|run| run.shim().is_some()) {
        if Instant::now() > deadline {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}

/// Stops the tasks in a node's directory stage by stage, and waits for them.
pub(crate) async fn stop_in_order(
    dir: &Path,
    supervisors: &BTreeMap<String, mpsc::Sender<TaskCommand>>,
) -> io::Result<()> {
    let mut runs = Vec::new();
    let mut result = Ok(());
    for (dir, manifest) in adopt::manifests(&dir.canonicalize()?)? {
        match manifest {
            Ok(manifest) => runs.push(Run { dir, manifest }),
            Err(e) => result = Err(e),
        }
    }
    // A task that is still pulling its image must not start now.
    for (name, supervisor) in supervisors {
        if !runs.iter().any(|run| run.dir.ends_with(name)) {
            let _ = supervisor.try_send(TaskCommand::Shutdown);
        }
    }
    for stage in ShutdownStage::ORDER {
        let is_due = |run: &&Run| ShutdownStage::of(&run.manifest.job) == stage;
        let due = Vec::from_iter(runs.iter().filter(is_due));
        due.iter().for_each(|run| run.stop(supervisors));
        wait_for_exit(&due, STAGE_TIMEOUT).await;
    }
    let longest = runs.iter().map(|run| run.manifest.job.stop_time_limit()).max();
    if !wait_for_exit(&Vec::from_iter(&runs), longest.unwrap_or_default() + KILL_TIMEOUT).await {
        return Err(io::Error::other("some tasks still run after their grace periods"));
    }
    result
}

/// Stops the tasks in a directory that no agent is using.
pub async fn stop_unsupervised(dir: &Path) -> io::Result<()> {
    stop_in_order(dir, &BTreeMap::new()).await
}
