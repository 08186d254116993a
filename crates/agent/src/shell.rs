//! Runs check and hook commands with `sh -c`. Each gets its own process group, which is killed as a
//! whole along with descendants in other groups.

use crate::Outcome;
use std::process::{Command, Stdio};
use synod_keeper::{Program, Reach};

/// The policy for processes that a successful command leaves running.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LeftBehind {
    /// Keep them: a hook may start a server.
    Stays,
    /// Kill them.
    Ends,
}

/// Runs a command to completion. If it fails or the future is dropped, kills the command and its
/// descendants.
pub async fn run(
    command: &str,
    environment: &[(&'static str, String)],
    stdout: Stdio,
    left: LeftBehind,
) -> Outcome {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).stdin(Stdio::null()).stdout(stdout);
    shell.envs(environment.iter().map(|(name, value)| (name, value)));
    let shell = Program::start(&mut shell, Reach::Group).map_err(|e| format!("sh: {e}"))?;
    let status = shell.ended().await.map_err(|e| format!("sh: {e}"))?;
    if !status.success() || left == LeftBehind::Ends {
        shell.end_rest();
    }
    status.success().then_some(()).ok_or_else(|| format!("{command}: {status}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;
    use std::time::Duration;

    const SOON: Duration = Duration::from_millis(300);

    /// A command whose grandchild notes in the file that it lives.
    fn busy(beats: &Path, then: &str) -> String {
        format!("sh -c 'while :; do echo >>{}; sleep 0.02; done' {then}", beats.display())
    }

    async fn beats_on(beats: &Path) -> bool {
        let read = || std::fs::read_to_string(beats).unwrap_or_default();
        // What was written when it was killed counts.
        tokio::time::sleep(SOON).await;
        let before = read();
        tokio::time::sleep(SOON).await;
        read() != before
    }

    async fn ends(then: &str, left: LeftBehind) -> (bool, bool) {
        ends_below("", then, left).await
    }

    async fn ends_below(above: &str, then: &str, left: LeftBehind) -> (bool, bool) {
        let dir = tempfile::tempdir().expect("a folder");
        let beats = dir.path().join("beats");
        let command = format!("{above} {}", busy(&beats, then));
        let done = tokio::time::timeout(SOON, run(&command, &[], Stdio::null(), left)).await;
        let seen = (done.is_ok_and(|d| d.is_ok()), beats_on(&beats).await);
        std::fs::remove_dir_all(dir.path()).expect("removed");
        seen
    }

    #[tokio::test]
    async fn what_a_command_started_ends_with_it() {
        assert_eq!(ends("; true", LeftBehind::Ends).await, (false, false), "given up");
        // It makes a group of its own.
        let below = ends_below("timeout 60", "; true", LeftBehind::Ends).await;
        assert_eq!(below, (false, false), "given up below another");
        assert_eq!(ends("& exit 3", LeftBehind::Stays).await, (false, false), "failed");
        assert_eq!(ends("& sleep 0.1", LeftBehind::Ends).await, (true, false), "a check's");
    }

    #[tokio::test]
    async fn a_hook_may_start_a_server() {
        let dir = tempfile::tempdir().expect("a folder");
        let beats = dir.path().join("beats");
        let command = format!("echo $$ >{}.pid; {}", beats.display(), busy(&beats, "&"));
        assert!(run(&command, &[], Stdio::null(), LeftBehind::Stays).await.is_ok());
        assert!(beats_on(&beats).await);
        let pid = std::fs::read_to_string(dir.path().join("beats.pid")).expect("its group");
        let group = rustix::process::Pid::from_raw(pid.trim().parse().expect("a number"));
        synod_keeper::processes::end_all(group.expect("a group"));
    }
}
