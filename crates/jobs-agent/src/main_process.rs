//! Ties a container to its main process, and that process to the shim.
//!
//! Without a PID namespace, the kernel does not kill a container when its main process exits. The
//! runtime would wait for any process that holds the container's output open, and the task would
//! count as running.

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use std::path::Path;
use std::time::Duration;
use synod_process::{GroupGuard, Program};
use tokio::time::sleep;

/// How often the main process is polled. It is the runtime's child, so its exit sends us no signal.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Kills a container's remaining processes when its main process exits, and returns. The runtime keeps
/// running, to forward the remaining output and the exit code. Never returns without a `pid_file`.
pub(crate) async fn watch(runtime: &Program, pid_file: Option<&Path>) {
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

fn read_pid(file: &Path) -> Option<Pid> {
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
