//! Ties a container to its main process, and that process to the shim.
//!
//! Without a PID namespace, the kernel does not kill a container when its main process exits. A
//! runtime that has not detached would wait for any process that holds the container's output open,
//! and the task would count as running.

use crate::shim::LaunchSpec;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, test_kill_process};
use std::io;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;
use synod_process::{Detached, GroupGuard, Program, process_tree};
use tokio::time::sleep;

/// How often the main process is polled. It is the runtime's child, so its exit sends us no signal.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The process whose exit ends a task.
pub(crate) enum Supervised<'a> {
    /// The task's program, or a container runtime that waits, with its PID file.
    Child(&'a Program, Option<&'a Path>),
    /// A container's main process.
    Detached(Detached<'a>),
}

impl<'a> Supervised<'a> {
    /// Also arranges for orphans to be reaped.
    pub fn new(program: &'a Program, spec: &'a LaunchSpec) -> Supervised<'a> {
        match spec.pid_file.as_deref() {
            Some(file) if spec.is_detached => Supervised::Detached(Detached::new(program, file)),
            file => {
                synod_task::spawn(process_tree::reap_orphans());
                Supervised::Child(program, file)
            }
        }
    }

    pub async fn wait_for_exit(&self) -> io::Result<ExitStatus> {
        match self {
            Supervised::Child(program, _) => program.wait_for_exit().await,
            Supervised::Detached(main) => main.wait_for_exit().await,
        }
    }

    pub fn terminate_within(&self, signal: Signal, grace: Duration) {
        match self {
            Supervised::Child(program, _) => program.terminate_within(signal, grace),
            Supervised::Detached(main) => main.terminate_within(signal, grace),
        }
    }

    pub fn kill(&self) {
        match self {
            Supervised::Child(program, _) => program.kill(),
            Supervised::Detached(main) => main.kill(),
        }
    }

    /// Returns when it has cleaned up after the main process of a runtime that waits.
    pub async fn clean_up(&self) {
        match self {
            Supervised::Child(runtime, pid_file) => watch(runtime, *pid_file).await,
            Supervised::Detached(_) => std::future::pending().await,
        }
    }
}

/// Kills a container's remaining processes when its main process exits, and returns. The runtime keeps
/// running, to forward the remaining output and the exit code. Never returns without a `pid_file`.
async fn watch(runtime: &Program, pid_file: Option<&Path>) {
    let Some(file) = pid_file else { return std::future::pending().await };
    let main = loop {
        match read_pid(file) {
            Some(pid) => break pid,
            None => sleep(POLL_INTERVAL).await,
        }
    };
    // The main process leads its own session, so the guard on the runtime's process group does not
    // cover it. This fails if the process has already exited.
    let _guard = GroupGuard::new(main).ok();
    while test_kill_process(main) != Err(Errno::SRCH) {
        sleep(POLL_INTERVAL).await;
    }
    runtime.kill_descendants();
}

pub(crate) fn read_pid(file: &Path) -> Option<Pid> {
    let number: i32 = std::fs::read_to_string(file).ok()?.trim().parse().ok()?;
    Pid::from_raw(number.max(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;
    use synod_process::Tracking;

    #[tokio::test]
    async fn leftover_child_does_not_keep_the_runtime_running() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pid");
        // Like runc, this reaps the main process, waits for the leftover, and passes on the exit code.
        let script = "sleep 60 & left=$!; sh -c 'echo $$ > $0; exit 3' $0; code=$?; \
                      wait $left; [ $? = 137 ] && exit $code";
        let mut command = Command::new("sh");
        command.args(["-c", script]).arg(&file);
        let runtime = Program::start(&mut command, Tracking::Group).unwrap();
        let status = tokio::select! {
            status = runtime.wait_for_exit() => status.unwrap(),
            never = async { watch(&runtime, Some(&file)).await; std::future::pending().await } => never,
        };
        assert_eq!(status.code(), Some(3));
    }
}
