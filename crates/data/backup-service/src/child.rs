//! Starts `synod backup` as a child process, which keeps its memory use and its failures away from the node.

use crate::Config;
use rustix::process::{Pid, setpriority_process};
use std::path::PathBuf;
use std::process::Stdio;
use tokio::process::{Child, Command};

const BACKGROUND_NICENESS: i32 = 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    /// For work that a stopped service may be waiting for.
    Normal,
    Background,
}

/// This node's program, and how that reaches the node.
#[derive(Clone)]
pub(crate) struct Launcher {
    program: PathBuf,
    /// This node's client URL.
    pub endpoint: String,
    cluster_file: PathBuf,
}

impl Launcher {
    pub fn new(config: &Config, endpoint: String) -> Result<Launcher, String> {
        let program = std::env::current_exe()
            .map_err(|e| format!("cannot find the current executable: {e}"))?;
        Ok(Launcher { program, endpoint, cluster_file: config.cluster_file.clone() })
    }

    /// Returns a subcommand of `synod backup`, without input and with its output in pipes.
    pub fn command(&self, name: &str) -> Command {
        let mut command = Command::new(&self.program);
        // The program acts as etcd if it is called by that name.
        command.arg0("synod").args(["backup", name]).kill_on_drop(true);
        command.envs([synod_clock::child_variable()]);
        command.env(synod_jobs_client::confirmation::NODE_VARIABLE, "1");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Adds the options that connect a command to this node.
    pub fn add_login(&self, command: &mut Command) {
        command.arg("--endpoints").arg(&self.endpoint);
        if !self.cluster_file.as_os_str().is_empty() && self.endpoint.starts_with("https://") {
            command.arg("--cluster-file").arg(&self.cluster_file);
            command.env(synod_tls::OWN_PROCESS_VARIABLE, "1");
        }
    }

    pub fn spawn(&self, mut command: Command, priority: Priority) -> Result<Child, String> {
        let child =
            command.spawn().map_err(|e| format!("cannot run {}: {e}", self.program.display()))?;
        if priority == Priority::Background
            && let Some(pid) = child.id().and_then(|id| Pid::from_raw(id as i32))
        {
            let _ = setpriority_process(Some(pid), BACKGROUND_NICENESS);
        }
        Ok(child)
    }
}
