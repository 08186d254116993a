//! Runs check and hook commands with `sh -c`. Each gets its own process group, which is killed as a
//! whole along with descendants in other groups.

use crate::{Program, Tracking};
use std::process::{Command, Stdio};

/// The policy for processes that a successful command leaves running.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Leftovers {
    /// Keep them: a hook may start a server.
    Keep,
    /// Kill them.
    Kill,
}

/// Runs a command to completion. If it fails or the future is dropped, kills the command and its
/// descendants.
pub async fn run(
    command: &str,
    environment: &[(&'static str, String)],
    stdout: Stdio,
    leftovers: Leftovers,
) -> Result<(), String> {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).stdin(Stdio::null()).stdout(stdout);
    shell.envs(environment.iter().map(|(name, value)| (name, value)));
    let shell = Program::start(&mut shell, Tracking::Group).map_err(|e| format!("sh: {e}"))?;
    let status = shell.wait_for_exit().await.map_err(|e| format!("sh: {e}"))?;
    if !status.success() || leftovers == Leftovers::Kill {
        shell.kill_remaining();
    }
    status.success().then_some(()).ok_or_else(|| format!("{command}: {status}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;
    use std::time::Duration;

    const SOON: Duration = Duration::from_millis(300);

    /// Returns a command whose grandchild appends heartbeats to a file.
    fn heartbeat_command(beats: &Path, then: &str) -> String {
        format!("sh -c 'while :; do echo >>{}; sleep 0.02; done' {then}", beats.display())
    }

    async fn is_still_beating(beats: &Path) -> bool {
        let read = || std::fs::read_to_string(beats).unwrap_or_default();
        // Let writes that were in flight at the kill finish first.
        tokio::time::sleep(SOON).await;
        let before = read();
        tokio::time::sleep(SOON).await;
        read() != before
    }

    async fn run_outcome(then: &str, leftovers: Leftovers) -> (bool, bool) {
        wrapped_outcome("", then, leftovers).await
    }

    async fn wrapped_outcome(wrapper: &str, then: &str, leftovers: Leftovers) -> (bool, bool) {
        let dir = tempfile::tempdir().unwrap();
        let beats = dir.path().join("beats");
        let command = format!("{wrapper} {}", heartbeat_command(&beats, then));
        // With the heartbeat in the background, the command ends by itself and must not be cut off.
        let limit = if then.starts_with('&') { Duration::from_secs(30) } else { SOON };
        let done = tokio::time::timeout(limit, run(&command, &[], Stdio::null(), leftovers)).await;
        let seen = (done.is_ok_and(|d| d.is_ok()), is_still_beating(&beats).await);
        std::fs::remove_dir_all(dir.path()).unwrap();
        seen
    }

    #[tokio::test]
    async fn descendants_are_killed_with_the_command() {
        assert_eq!(run_outcome("; true", Leftovers::Kill).await, (false, false), "given up");
        // `timeout` creates its own process group.
        let nested = wrapped_outcome("timeout 60", "; true", Leftovers::Kill).await;
        assert_eq!(nested, (false, false), "given up below another");
        assert_eq!(run_outcome("& exit 3", Leftovers::Keep).await, (false, false), "failed");
        assert_eq!(run_outcome("& sleep 0.1", Leftovers::Kill).await, (true, false), "a check's");
    }

    #[tokio::test]
    async fn hook_may_leave_a_server_running() {
        let dir = tempfile::tempdir().unwrap();
        let beats = dir.path().join("beats");
        let command =
            format!("echo $$ >{}.pid; {}", beats.display(), heartbeat_command(&beats, "&"));
        assert!(run(&command, &[], Stdio::null(), Leftovers::Keep).await.is_ok());
        // A stalled server can miss one observation, but a killed one misses them all.
        let started = std::time::Instant::now();
        while !is_still_beating(&beats).await {
            assert!(started.elapsed() < Duration::from_secs(30), "the server is not running");
        }
        let pid =
            std::fs::read_to_string(dir.path().join("beats.pid")).expect("the file is readable");
        let group = rustix::process::Pid::from_raw(pid.trim().parse().unwrap());
        crate::process_tree::kill_tree(group.unwrap());
    }
}
