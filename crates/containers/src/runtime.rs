//! The OCI runtime: runc, with crun as a fallback.

use crate::Image;
use crate::root::{ROOT, UPPER, WORK};
use crate::unpack::read_inside;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use synod_oci::{Spec, User};
use tokio::process::Command;

/// The runtimes to try, in order.
const KNOWN: [&str; 2] = ["runc", "crun"];
/// Standard directories that are appended to `PATH`.
const MORE_PATH: &str = "/usr/local/sbin:/usr/sbin:/sbin:/usr/local/bin:/usr/bin:/bin";
/// The timeout for runtime commands that probe or delete a container.
const WITHIN: Duration = Duration::from_secs(30);
/// The host's name resolution files, which are mounted into each container.
const SHOWN: [&str; 2] = ["/etc/resolv.conf", "/etc/hosts"];
const LOG: &str = "log";
const PID_FILE: &str = "pid";
const PROBE: &str = "probe";

/// An OCI runtime that works on this machine.
#[derive(Clone, Debug)]
pub struct Runtime {
    program: &'static str,
    /// The runtime's state directory.
    state: PathBuf,
}

/// A task that is to run in a container.
pub struct Task<'a> {
    /// The task's name, unique on the node.
    pub name: &'a str,
    /// The task's bundle directory, which will be created.
    pub folder: &'a Path,
    /// The command that overrides the image's `CMD`.
    pub command: &'a [String],
    /// Environment variables in addition to the image's.
    pub env: &'a BTreeMap<String, String>,
    /// The cgroup path, relative to this process's cgroup.
    pub group: &'a str,
}

fn path() -> String {
    let own = std::env::var("PATH").unwrap_or_default();
    if own.is_empty() { MORE_PATH.into() } else { format!("{own}:{MORE_PATH}") }
}

/// Builds a minimal ELF executable for this architecture that exits immediately.
fn ends_at_once() -> Option<Vec<u8>> {
    let (machine, code): (u16, &[u8]) = match std::env::consts::ARCH {
        // exit(0)
        "x86_64" => (62, &[0x31, 0xff, 0xb8, 0x3c, 0, 0, 0, 0x0f, 0x05]),
        "aarch64" => (183, &[0, 0, 0x80, 0xd2, 0xa8, 0x0b, 0x80, 0xd2, 0x01, 0, 0, 0xd4]),
        _ => return None,
    };
    const AT: u64 = 0x40_0000;
    const HEADERS: u64 = 64 + 56;
    let length = HEADERS + code.len() as u64;
    let mut file = vec![0x7f, b'E', b'L', b'F', 2, 1, 1];
    file.resize(16, 0);
    let mut put = |bytes: &[u8]| file.extend_from_slice(bytes);
    // The ELF header and one loadable segment.
    put(&2_u16.to_le_bytes());
    put(&machine.to_le_bytes());
    put(&1_u32.to_le_bytes());
    [AT + HEADERS, 64, 0].iter().for_each(|number| put(&number.to_le_bytes()));
    put(&0_u32.to_le_bytes());
    [64_u16, 56, 1, 64, 0, 0].iter().for_each(|number| put(&number.to_le_bytes()));
    put(&1_u32.to_le_bytes());
    put(&5_u32.to_le_bytes());
    [0, AT, AT, length, length, 0x1000].iter().for_each(|number| put(&number.to_le_bytes()));
    put(code);
    Some(file)
}

impl Runtime {
    /// Finds a working runtime by starting a probe container. `folder` holds the runtime's state.
    /// The probe's cgroup is created under `groups`, relative to this process's cgroup. Containers
    /// left by an earlier process are removed, except those in `stay`.
    pub async fn find(
        folder: &Path,
        groups: &str,
        stay: &BTreeSet<String>,
    ) -> Result<Runtime, String> {
        let mut why = Vec::new();
        for program in KNOWN {
            let runtime = Runtime { program, state: folder.join(program) };
            runtime.end_left(stay).await;
            match runtime.probe(&folder.join(PROBE), &format!("{groups}/{PROBE}")).await {
                Ok(()) => return Ok(runtime),
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => why.push(format!("{program} does not work here: {e}")),
            }
        }
        match why.is_empty() {
            true => Err("there is no runc: install it, e.g. apt install runc".into()),
            false => Err(why.join("; ")),
        }
    }

    async fn probe(&self, bundle: &Path, group: &str) -> io::Result<()> {
        let version = self.run(&["--version"]).await?;
        let program =
            ends_at_once().ok_or_else(|| io::Error::other("this processor is not known"))?;
        let _ = fs::remove_dir_all(bundle);
        fs::create_dir_all(bundle.join(ROOT))?;
        let file = bundle.join(ROOT).join(PROBE);
        fs::write(&file, program)?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755))?;
        let spec = Spec {
            root: ROOT.into(),
            command: vec![format!("/{PROBE}")],
            env: BTreeMap::new(),
            folder: "/".into(),
            user: User { uid: 0, gid: 0, groups: Vec::new(), home: "/".into() },
            group: group.into(),
            shown: Vec::new(),
        };
        fs::write(bundle.join("config.json"), spec.document().to_string())?;
        let args = self.args(PROBE, bundle);
        let ran = self.run(&args.iter().map(String::as_str).collect::<Vec<_>>()[1..]).await;
        self.delete(PROBE).await;
        let _ = fs::remove_dir_all(bundle);
        ran?;
        let version = version.lines().next().unwrap_or_default();
        tracing::info!(version, "container images can run here");
        Ok(())
    }

    /// Runs the runtime to completion, and returns its stdout.
    async fn run(&self, args: &[&str]) -> io::Result<String> {
        let mut command = Command::new(self.program);
        command.args(args).env("PATH", path()).stdin(Stdio::null()).kill_on_drop(true);
        let ended = tokio::time::timeout(WITHIN, command.output()).await;
        let output = ended.map_err(|_| io::Error::other("it does not end"))??;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        match output.status.success() {
            true => Ok(text(&output.stdout)),
            false => Err(io::Error::other(text(&output.stderr))),
        }
    }

    /// Returns the file to which the runtime writes the PID of a task's main process.
    pub fn pid_file(folder: &Path) -> PathBuf {
        folder.join(PID_FILE)
    }

    fn args(&self, name: &str, bundle: &Path) -> Vec<String> {
        let show = |path: PathBuf| path.display().to_string();
        let (state, log) = (show(self.state.clone()), show(bundle.join(LOG)));
        let pid_file = show(Runtime::pid_file(bundle));
        let bundle = show(bundle.to_owned());
        // `--keep` preserves the container's state for inspection after it exits.
        let words = [self.program, "--root", &state, "--log", &log, "--log-format", "json"];
        let run = ["run", "--keep", "--pid-file", &pid_file, "--bundle", &bundle, name];
        words.iter().chain(&run).map(|word| (*word).to_owned()).collect()
    }

    /// Writes a task's bundle. Returns the command and environment that start the task, which must
    /// be run through [`crate::contain`].
    pub fn prepare(
        &self,
        image: &Image,
        task: &Task<'_>,
    ) -> Result<(Vec<String>, BTreeMap<String, String>), String> {
        let inside = |path: &str| read_inside(&image.root, path).unwrap_or_default();
        let config = &image.config;
        let user = User::find(&config.user(), &inside("etc/passwd"), &inside("etc/group"))?;
        let found =
            |file: &&str| Some((fs::canonicalize(file).ok()?.to_str()?.to_owned(), (*file).into()));
        let spec = Spec {
            root: ROOT.into(),
            command: config.command(task.command)?,
            env: config.env(task.env, &user.home),
            folder: config.folder(),
            user,
            group: task.group.into(),
            shown: SHOWN.iter().filter_map(found).collect(),
        };
        let write = || {
            // Mode 0700 keeps other host users away from the container's setuid programs.
            DirBuilder::new().recursive(true).mode(0o700).create(task.folder)?;
            for folder in [ROOT, UPPER, WORK] {
                fs::create_dir(task.folder.join(folder))?;
            }
            // The overlay's root directory takes its owner and mode from the upper directory.
            let (root, upper) = (fs::metadata(&image.root)?, task.folder.join(UPPER));
            chown(&upper, Some(root.uid()), Some(root.gid()))?;
            fs::set_permissions(&upper, root.permissions())?;
            fs::write(task.folder.join("config.json"), spec.document().to_string())
        };
        write().map_err(|e| format!("{}: {e}", task.folder.display()))?;
        Ok((self.args(task.name, task.folder), [("PATH".to_owned(), path())].into()))
    }

    /// Returns the runtime's error if the task failed to start.
    pub fn why_not(&self, folder: &Path) -> Option<String> {
        why_not(&fs::read_to_string(folder.join(LOG)).ok()?)
    }

    /// Deletes a container's state after it has exited.
    pub async fn delete(&self, name: &str) {
        if let Err(e) = self
            .run(&["--root", &self.state.display().to_string(), "delete", "--force", name])
            .await
        {
            tracing::debug!(task = name, error = %e, "nothing is left of a container");
        }
    }

    /// Deletes the containers left by an earlier process of this node, except those in `stay`.
    async fn end_left(&self, stay: &BTreeSet<String>) {
        for entry in fs::read_dir(&self.state).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if !stay.contains(&name) {
                self.delete(&name).await;
            }
        }
    }
}

/// One line of the runtime's JSON log.
#[derive(Deserialize)]
struct Line {
    level: String,
    msg: String,
}

/// Returns the log's last error, without the runtime's wrapper prefixes.
fn why_not(log: &str) -> Option<String> {
    let mut lines = log.lines().filter_map(|line| serde_json::from_str::<Line>(line).ok());
    let error = lines.rfind(|line| line.level == "error")?.msg;
    let inner = ["runc run failed: ", "unable to start container process: ", "container_linux.go:"];
    let words =
        inner.iter().fold(&*error, |words, known| words.strip_prefix(known).unwrap_or(words));
    Some(words.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_told_in_words() {
        let log = r#"{"level":"warning","msg":"x","time":"t"}
{"level":"error","msg":"runc run failed: unable to start container process: exec: \"no\": executable file not found in $PATH","time":"t"}
"#;
        let why = "exec: \"no\": executable file not found in $PATH";
        assert_eq!(why_not(log).as_deref(), Some(why));
        assert_eq!(why_not("{\"level\":\"warning\",\"msg\":\"x\"}"), None);
    }

    #[test]
    fn the_program_for_a_trial_ends_well() {
        let Some(program) = ends_at_once() else { return };
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join(PROBE);
        fs::write(&file, program).expect("a file");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).expect("a mode");
        assert!(std::process::Command::new(&file).status().expect("it runs").success());
    }
}
