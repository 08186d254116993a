//! The OCI runtime: runc, with crun as a fallback.

mod apparmor;

use crate::mounts;
use crate::network::{self, NAMESPACE_LINK};
use crate::rootfs::{ROOT, Stack};
use crate::unpack::read_in_image;
use crate::{ExecDir, ExecProcess, Image};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use synod_jobs_images::Registry;
use synod_jobs_router::search_path;
use synod_oci::{ContainerOptions, Namespaces, RuntimeMount, RuntimeSpec, User};
use tokio::process::Command;

/// The runtimes to try, in order.
const RUNTIMES: [&str; 2] = ["runc", "crun"];
/// The timeout for runtime commands that probe or delete a container.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// The host's name resolution files, which are mounted into each container.
const HOST_FILES: [&str; 2] = ["/etc/resolv.conf", "/etc/hosts"];
/// Statically linked programs that can be a container's process 1, and their path in the container.
const INIT_PROGRAMS: [&str; 3] = ["tini-static", "catatonit", "docker-init"];
const INIT_PATH: &str = "/sbin/docker-init";
const LOG_FILE: &str = "log";
const PID_FILE: &str = "pid";
const PROBE: &str = "probe";
const PROBE_RETRY_DELAY: Duration = Duration::from_secs(5);
/// With less free space, a failure of the runtime is put down to the disk.
const FREE_BYTES_MIN: u64 = 1 << 20;

/// An OCI runtime that works on this machine.
#[derive(Clone, Debug)]
pub struct ContainerRuntime {
    program: &'static str,
    /// The runtime's state directory.
    state_dir: PathBuf,
}

/// A task that is to run in a container.
pub struct ContainerTask {
    /// The task's name, unique on the node.
    pub name: String,
    /// The checksum of its job's name, by which a volume remembers the job.
    pub job_checksum: u32,
    /// The task's bundle directory, which will be created.
    pub bundle_dir: PathBuf,
    /// The host name, if the container is isolated in a [`crate::Network`].
    pub hostname: Option<String>,
    /// Whether a container with a host name uses the machine's network nonetheless.
    pub has_host_network: bool,
    /// The command that overrides the image's `CMD`.
    pub command: Vec<String>,
    /// The user that overrides the image's `USER`.
    pub user: Option<String>,
    /// Volumes, as (host directory, container path).
    pub volumes: Vec<(PathBuf, String)>,
    /// The part of its volume that is mounted at a container path, if not all of it.
    pub subpaths: BTreeMap<String, String>,
    /// Environment variables in addition to the image's.
    pub env: BTreeMap<String, String>,
    /// The cgroup path: absolute, or relative to this process's cgroup.
    pub cgroup: PathBuf,
    /// Whether the runtime exits once the container runs. See [`ContainerRuntime::can_detach`].
    pub is_detached: bool,
    /// Further settings.
    pub options: ContainerOptions,
    /// The contents of the cluster's files that `options` mounts, by name.
    pub files: BTreeMap<String, Vec<u8>>,
    /// The registry, if `options` mounts content.
    pub registry: Option<Registry>,
}

/// Returns the program for containers that ask for an init process, if the machine has one.
pub fn find_init() -> Option<PathBuf> {
    let path = format!("{}:/usr/libexec/docker:/usr/libexec/podman", search_path());
    let in_path = |name: &str| {
        std::env::split_paths(&path).map(|dir| dir.join(name)).find(|file| file.is_file())
    };
    INIT_PROGRAMS.into_iter().find_map(in_path)?.canonicalize().ok()
}

/// Returns whether the machine uses cgroup v2 alone.
fn has_cgroup_v2() -> bool {
    Path::new("/sys/fs/cgroup/cgroup.controllers").exists()
}

/// Returns the directories that tell when each processor is throttled, which is a side channel.
fn thermal_throttle_dirs() -> Vec<String> {
    let processors = fs::read_dir("/sys/devices/system/cpu").into_iter().flatten().flatten();
    let dirs = processors.map(|entry| entry.path().join("thermal_throttle"));
    dirs.filter(|dir| dir.exists()).map(|dir| dir.display().to_string()).collect()
}

/// Returns whether the file system of `dir` is known to lack room for the runtime's files.
pub(crate) fn is_out_of_space(dir: &Path) -> bool {
    rustix::fs::statvfs(dir).is_ok_and(|disk| {
        // A file system without a limit reports a total of 0.
        let lacks_bytes =
            disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN;
        let lacks_inodes = disk.f_files > 0 && disk.f_ffree == 0;
        lacks_bytes || lacks_inodes
    })
}

/// Builds a minimal ELF executable for this architecture that exits immediately.
fn probe_executable() -> Option<Vec<u8>> {
    let (machine, code): (u16, &[u8]) = match std::env::consts::ARCH {
        // exit(0)
        "x86_64" => (62, &[0x31, 0xff, 0xb8, 0x3c, 0, 0, 0, 0x0f, 0x05]),
        "aarch64" => (183, &[0, 0, 0x80, 0xd2, 0xa8, 0x0b, 0x80, 0xd2, 0x01, 0, 0, 0xd4]),
        _ => return None,
    };
    const LOAD_ADDRESS: u64 = 0x40_0000;
    const HEADERS: u64 = 64 + 56;
    let length = HEADERS + code.len() as u64;
    let mut file = vec![0x7f, b'E', b'L', b'F', 2, 1, 1];
    file.resize(16, 0);
    let mut put = |bytes: &[u8]| file.extend_from_slice(bytes);
    // The ELF header and one loadable segment.
    put(&2_u16.to_le_bytes());
    put(&machine.to_le_bytes());
    put(&1_u32.to_le_bytes());
    [LOAD_ADDRESS + HEADERS, 64, 0].iter().for_each(|number| put(&number.to_le_bytes()));
    put(&0_u32.to_le_bytes());
    [64_u16, 56, 1, 64, 0, 0].iter().for_each(|number| put(&number.to_le_bytes()));
    put(&1_u32.to_le_bytes());
    put(&5_u32.to_le_bytes());
    [0, LOAD_ADDRESS, LOAD_ADDRESS, length, length, 0x1000]
        .iter()
        .for_each(|number| put(&number.to_le_bytes()));
    put(code);
    Some(file)
}

impl ContainerRuntime {
    /// Finds a working runtime by starting a probe container. `dir` holds the runtime's state. The
    /// probe's cgroup is created under `parent_cgroup`.
    /// Containers left by an earlier process are removed, except those in `adopted`.
    pub async fn detect(
        dir: &Path,
        parent_cgroup: &Path,
        adopted: &BTreeSet<String>,
    ) -> Result<ContainerRuntime, String> {
        let mut errors = Vec::new();
        for program in RUNTIMES {
            let runtime = ContainerRuntime { program, state_dir: dir.join(program) };
            runtime.delete_leftovers(adopted).await;
            match runtime.probe_with_space(dir, &parent_cgroup.join(PROBE)).await {
                Ok(()) => return Ok(runtime),
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => errors.push(format!("{program} does not work on this machine: {e}")),
            }
        }
        if errors.is_empty() {
            Err("runc is missing: apt install runc".into())
        } else {
            Err(errors.join("; "))
        }
    }

    /// Repeats a probe that a full disk has failed, because the result stands for the life of the process.
    async fn probe_with_space(&self, dir: &Path, cgroup: &Path) -> io::Result<()> {
        loop {
            let Err(e) = self.probe(&dir.join(PROBE), cgroup).await else { return Ok(()) };
            let is_full = e.kind() == io::ErrorKind::StorageFull || is_out_of_space(dir);
            if e.kind() == io::ErrorKind::NotFound || !is_full {
                return Err(e);
            }

            tracing::warn!(error = %e, "the disk is full: this node accepts no jobs until it can start a container");
            tokio::time::sleep(PROBE_RETRY_DELAY).await;
        }
    }

    async fn probe(&self, bundle: &Path, cgroup: &Path) -> io::Result<()> {
        let version = self.run(&["--version"]).await?;
        let program =
            probe_executable().ok_or_else(|| io::Error::other("unsupported CPU architecture"))?;
        let _ = fs::remove_dir_all(bundle);
        fs::create_dir_all(bundle.join(ROOT))?;
        let file = bundle.join(ROOT).join(PROBE);
        fs::write(&file, program)?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755))?;
        let spec = RuntimeSpec {
            root: ROOT.into(),
            command: vec![format!("/{PROBE}")],
            namespaces: None,
            env: BTreeMap::new(),
            working_dir: "/".into(),
            user: User { uid: 0, gid: 0, groups: Vec::new(), home: "/".into() },
            cgroup: self.joins_cgroup().then(|| cgroup.display().to_string()),
            cgroup_namespace: has_cgroup_v2(),
            has_apparmor: synod_task::spawn_blocking(apparmor::ensure_profile).await??,
            masked_paths: Vec::new(),
            mounts: Vec::new(),
            devices: Vec::new(),
            options: ContainerOptions::default(),
        };
        fs::write(bundle.join("config.json"), spec.to_json().to_string())?;
        let args = self.args(PROBE, bundle, false);
        let result = self.run(&args.iter().map(String::as_str).collect::<Vec<_>>()[1..]).await;
        self.delete(PROBE).await;
        let _ = fs::remove_dir_all(bundle);
        result?;
        let version = version.lines().next().unwrap_or_default();
        tracing::info!(version, "this node can run container images");
        Ok(())
    }

    /// Runs the runtime to completion, and returns its stdout.
    async fn run(&self, args: &[&str]) -> io::Result<String> {
        let mut command = Command::new(self.program);
        command.args(args).env("PATH", search_path()).stdin(Stdio::null()).kill_on_drop(true);
        let result = tokio::time::timeout(COMMAND_TIMEOUT, command.output()).await;
        let output = result.map_err(|_| io::Error::other("timed out"))??;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() {
            Ok(text(&output.stdout))
        } else {
            Err(io::Error::other(text(&output.stderr)))
        }
    }

    /// Returns the file to which the runtime writes the PID of a task's main process.
    pub fn pid_file(dir: &Path) -> PathBuf {
        dir.join(PID_FILE)
    }

    fn args(&self, name: &str, bundle: &Path, is_detached: bool) -> Vec<String> {
        let path_string = |path: PathBuf| path.display().to_string();
        let state = path_string(self.state_dir.clone());
        let log = path_string(bundle.join(LOG_FILE));
        let pid_file = path_string(ContainerRuntime::pid_file(bundle));
        let bundle = path_string(bundle.to_owned());
        let args = [self.program, "--root", &state, "--log", &log, "--log-format", "json"];
        // `--keep` preserves the cgroup, which tells whether the container ran out of memory.
        let run = if self.joins_cgroup() {
            ["run", "--keep"]
        } else {
            ["--cgroup-manager=disabled", "run"]
        };
        let rest = ["--pid-file", &pid_file, "--bundle", &bundle, name];
        let detach = is_detached.then_some("--detach");
        args.into_iter().chain(run).chain(detach).chain(rest).map(str::to_owned).collect()
    }

    /// Returns whether the runtime can leave such a container to its caller. A waiting runc takes
    /// 2 MiB and copies all output, but it provides the terminal. A waiting crun is small.
    pub fn can_detach(&self, options: &ContainerOptions) -> bool {
        self.program == "runc" && !options.tty
    }

    /// Returns whether the runtime moves the container into the task's cgroup. If not, the runtime
    /// itself must be started there: crun resolves a relative cgroup path from the root, and its
    /// older versions always delete the cgroup.
    pub fn joins_cgroup(&self) -> bool {
        self.program == "runc"
    }

    /// Writes a task's bundle. Returns the command and environment that start the task, which must
    /// be run through [`crate::exec_in_rootfs`]. Blocks on disk and network I/O.
    pub fn prepare(
        &self,
        image: &Image,
        task: &ContainerTask,
    ) -> Result<(Vec<String>, BTreeMap<String, String>), String> {
        let config = &image.config;
        let options = &task.options;
        let bundle = &task.bundle_dir;
        let unreadable = |e: io::Error| format!("cannot read the image's files: {e}");
        let stack = Stack::of_image(&image.dir).map_err(unreadable)?;
        let files = stack.open(None).map_err(unreadable)?;
        let user = resolve_user(image, &files.path(), task)?;
        let mut command = config.command(options.entrypoint.as_deref(), &task.command)?;
        let failed = |e: io::Error| format!("{}: {e}", bundle.display());
        create_bundle(bundle, &stack).map_err(failed)?;
        let mut mounts = name_resolution_mounts(task);
        mounts.extend(mounts::prepare(&files.path(), task, &user)?);
        // The deployment has reported the nodes that have no such program.
        if let Some(init) = options.init.then(find_init).flatten() {
            mounts.push(RuntimeMount::bind(init.display().to_string(), INIT_PATH, true));
            command.splice(..0, [INIT_PATH.to_owned(), "--".to_owned()]);
        }
        let mut env = config.env(&task.env, &user.home);
        if options.tty {
            env.entry("TERM".into()).or_insert("xterm".into());
        }
        let namespaces = task.hostname.clone().map(|hostname| Namespaces {
            hostname,
            network: (!task.has_host_network)
                .then(|| bundle.join(NAMESPACE_LINK).display().to_string()),
        });
        let spec = RuntimeSpec {
            root: ROOT.into(),
            command,
            namespaces,
            env,
            working_dir: options.working_dir.clone().unwrap_or_else(|| config.working_dir()),
            user,
            cgroup: self.joins_cgroup().then(|| task.cgroup.display().to_string()),
            cgroup_namespace: has_cgroup_v2(),
            has_apparmor: apparmor::ensure_profile().map_err(|e| e.to_string())?,
            masked_paths: thermal_throttle_dirs(),
            mounts,
            devices: crate::host::devices(options)?,
            options: crate::ulimits::attainable(&task.name, options),
        };
        fs::write(bundle.join("config.json"), spec.to_json().to_string()).map_err(failed)?;
        let args = self.args(&task.name, bundle, task.is_detached);
        Ok((args, [("PATH".to_owned(), search_path())].into()))
    }

    /// Builds a command that runs `command` in a container, with the user and environment of its
    /// main process. The runtime writes the new process's PID to a file in `dir`.
    pub(crate) fn exec(
        &self,
        name: &str,
        bundle: &Path,
        dir: &ExecDir,
        command: &[String],
    ) -> io::Result<Command> {
        let mut exec = Command::new(self.program);
        exec.arg("--root").arg(&self.state_dir).args(["exec", "--pid-file"]).arg(dir.pid_file());
        if self.program == "crun" {
            exec.arg(dir.process_option(bundle, &ExecProcess { command, ..Default::default() })?);
        }
        exec.arg(name).args(command).env("PATH", search_path());
        Ok(exec)
    }

    /// Returns the directory with runc's state of a container, or `None` for another runtime.
    pub(crate) fn runc_state_dir(&self, name: &str) -> Option<PathBuf> {
        (self.program == "runc").then(|| self.state_dir.join(name))
    }

    /// Returns the argument prefix for running another command in a container. The last argument is
    /// the container's name.
    pub fn exec_args(&self, name: &str) -> Vec<String> {
        let state = self.state_dir.display().to_string();
        [self.program, "--root", state.as_str(), "exec", name].map(str::to_owned).into()
    }

    /// Returns the runtime's error if the task failed to start.
    pub fn start_error(&self, dir: &Path) -> Option<String> {
        start_error(&fs::read_to_string(dir.join(LOG_FILE)).ok()?)
    }

    /// Deletes a container's state after it has exited.
    pub async fn delete(&self, name: &str) {
        if let Err(e) = self
            .run(&["--root", &self.state_dir.display().to_string(), "delete", "--force", name])
            .await
        {
            tracing::debug!(task = name, error = %e, "cannot delete the container; it may already be deleted");
        }
    }

    /// Deletes the containers left by an earlier process of this node, except those in `adopted`.
    async fn delete_leftovers(&self, adopted: &BTreeSet<String>) {
        for entry in fs::read_dir(&self.state_dir).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if !adopted.contains(&name) {
                self.delete(&name).await;
            }
        }
    }
}

fn resolve_user(image: &Image, root: &Path, task: &ContainerTask) -> Result<User, String> {
    // A user who is not in the file gets the group 0.
    let read_image_file = |path: &str| match read_in_image(root, path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        text => text.map_err(|e| format!("cannot read the image's /{path}: {e}")),
    };
    let passwd = read_image_file("etc/passwd")?;
    let groups = read_image_file("etc/group")?;
    let name = task.user.clone().unwrap_or_else(|| image.config.user());
    let resolve = |name: &str| User::resolve(name, &passwd, &groups).map_err(|e| e.to_string());
    let mut user = resolve(&name)?;
    for group in &task.options.group_add {
        user.groups.push(resolve(&format!("0:{group}"))?.gid);
    }
    Ok(user)
}

fn create_bundle(bundle: &Path, image: &Stack) -> io::Result<()> {
    // Mode 0700 keeps other host users away from the container's secrets and setuid programs.
    DirBuilder::new().recursive(true).mode(0o700).create(bundle)?;
    fs::create_dir(bundle.join(ROOT))?;
    image.create_upper(bundle)
}

/// Returns the mounts of the name resolution files: the bundle's for an isolated container, and
/// otherwise the machine's.
fn name_resolution_mounts(task: &ContainerTask) -> Vec<RuntimeMount> {
    // As under Docker, an isolated container may edit its own files.
    let has_own_files = task.hostname.is_some();
    let read_only = !has_own_files || task.options.read_only;
    let bind =
        |file: PathBuf, path: &str| RuntimeMount::bind(file.display().to_string(), path, read_only);
    if has_own_files {
        let bind_etc_file = |name: &str| bind(task.bundle_dir.join(name), &format!("/etc/{name}"));
        network::ETC_FILES.map(bind_etc_file).into()
    } else {
        let bind_host_file = |path: &&str| Some(bind(fs::canonicalize(path).ok()?, path));
        HOST_FILES.iter().filter_map(bind_host_file).collect()
    }
}

/// One line of the runtime's JSON log.
#[derive(Deserialize)]
struct LogLine {
    level: String,
    msg: String,
}

/// Returns the log's last error, without the runtime's wrapper prefixes.
fn start_error(log: &str) -> Option<String> {
    let mut lines = log.lines().filter_map(|line| serde_json::from_str::<LogLine>(line).ok());
    let error = lines.rfind(|line| line.level == "error")?.msg;
    let prefixes =
        ["runc run failed: ", "unable to start container process: ", "container_linux.go:"];
    let message = prefixes
        .iter()
        .fold(&*error, |message, known| message.strip_prefix(known).unwrap_or(message));
    Some(message.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_message_is_extracted_from_the_runc_log() {
        let log = r#"{"level":"warning","msg":"x","time":"t"}
{"level":"error","msg":"runc run failed: unable to start container process: exec: \"no\": executable file not found in $PATH","time":"t"}
"#;
        let errors = "exec: \"no\": executable file not found in $PATH";
        assert_eq!(start_error(log).as_deref(), Some(errors));
        assert_eq!(start_error("{\"level\":\"warning\",\"msg\":\"x\"}"), None);
    }

    #[test]
    fn probe_program_exits_successfully() {
        let Some(program) = probe_executable() else { return };
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(PROBE);
        fs::write(&file, program).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
        assert!(std::process::Command::new(&file).status().unwrap().success());
    }
}
