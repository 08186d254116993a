//! The files of a command that joins a running container.

use crate::NetworkSpec;
use serde_json::{Value, json};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use synod_oci::User;

/// A file system in memory, which stays writable when the disk is full.
const MEMORY_DIR: &str = "/dev/shm";

/// How a command differs from its container's main process.
#[derive(Default)]
pub struct ExecProcess<'a> {
    /// The program and its arguments.
    pub command: &'a [String],
    /// Another user.
    pub user: Option<User>,
    /// The value of `TERM`, if it has a terminal.
    pub terminal: Option<&'a str>,
    /// Another working directory.
    pub working_dir: Option<&'a str>,
    /// Additional variables.
    pub env: Vec<(&'a str, &'a str)>,
}

/// A private directory for one command, which is removed when dropped.
///
/// No two commands share one. If runc fails to write a PID file, it leaves a temporary file behind, and
/// never writes to that path again.
pub struct ExecDir(pub(crate) PathBuf);

impl ExecDir {
    /// Fails unless there is room for a file, in memory or in the bundle.
    pub fn create(bundle: &Path) -> io::Result<ExecDir> {
        ExecDir::create_in(Path::new(MEMORY_DIR)).or_else(|_| ExecDir::create_in(bundle))
    }

    fn create_in(parent: &Path) -> io::Result<ExecDir> {
        let path = parent.join(format!("synod-check-{}", NetworkSpec::random_key()?));
        DirBuilder::new().mode(0o700).create(&path)?;
        let dir = ExecDir(path);

        fs::write(dir.pid_file(), "0")?;
        fs::remove_file(dir.pid_file())?;
        Ok(dir)
    }

    /// Returns the file to which the runtime can write the ID of the command.
    pub fn pid_file(&self) -> PathBuf {
        self.0.join("pid")
    }

    /// Describes the whole process in a file, and returns the option that names it. Without one, crun
    /// runs a command as root and in `/`, and `--env` replaces the container's environment.
    pub fn process_option(&self, bundle: &Path, exec: &ExecProcess<'_>) -> io::Result<String> {
        let config: Value = serde_json::from_slice(&fs::read(bundle.join("config.json"))?)?;
        let mut process = config["process"].clone();
        let mut env: Vec<String> = serde_json::from_value(process["env"].take())?;

        let home = exec.user.as_ref().map(|user| user.home.as_str());
        let implied = [("HOME", home), ("TERM", exec.terminal)];
        let implied = implied.into_iter().filter_map(|(name, value)| Some((name, value?)));
        for (name, value) in implied.chain(exec.env.iter().copied()) {
            let prefix = format!("{name}=");
            env.retain(|variable| !variable.starts_with(&prefix));
            env.push(format!("{prefix}{value}"));
        }

        if let Some(dir) = exec.working_dir {
            process["cwd"] = json!(dir);
        }
        process["env"] = json!(env);
        process["args"] = json!(exec.command);
        process["terminal"] = json!(exec.terminal.is_some());
        if let Some(User { uid, gid, groups, .. }) = &exec.user {
            process["user"] = json!({ "uid": uid, "gid": gid, "additionalGids": groups });
        }

        let file = self.0.join("process.json");
        fs::write(&file, process.to_string())?;
        Ok(format!("--process={}", file.display()))
    }
}

impl Drop for ExecDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}
