//! A child process that is killed when the test ends.

use std::process::{Child, Command};

/// Kills and reaps the child when dropped, even if the test fails.
pub struct Process(pub Child);

impl Process {
    /// Starts the command.
    #[track_caller]
    pub fn spawn(command: &mut Command) -> Process {
        match command.spawn() {
            Ok(child) => Process(child),
            Err(error) => panic!("cannot start {command:?}: {error}"),
        }
    }

    /// Sends a signal, given by its name without `SIG`.
    #[track_caller]
    pub fn signal(&self, name: &str) {
        let sent = Command::new("kill").args(["-s", name, &self.0.id().to_string()]).status();
        assert!(sent.is_ok_and(|status| status.success()), "cannot send {name}");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
