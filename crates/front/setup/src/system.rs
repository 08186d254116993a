//! Files, programs and systemd.

use crate::error::{Error, Result};
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use synod_cli_base::note;

/// The search path of systemd's services. The user's own may lack `sbin`, or have programs that the
/// services would not find.
const SERVICE_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const LOCK_FILE: &str = "/run/synod-setup.lock";
const LOCK_TIMEOUT_S: u32 = 600;
/// The file of this program, even after its path was deleted or replaced.
pub const OWN_BINARY: &str = "/proc/self/exe";
/// Maximum lines of a program's output in an error message.
const OUTPUT_LINES_MAX: usize = 12;

pub fn io_error(action: &str, path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> Error {
    move |e| Error::System(format!("cannot {action} {}: {e}", path.as_ref().display()))
}

/// Turns the error for a missing file into `None`.
pub fn optional<T>(result: io::Result<T>, path: &str) -> Result<Option<T>> {
    match result {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(io_error("read", path)),
    }
}

pub fn read(path: &str) -> Result<Option<String>> {
    optional(fs::read_to_string(path), path)
}

/// Returns whether a path exists, even as a link that leads nowhere.
pub fn exists(path: &str) -> Result<bool> {
    Ok(optional(fs::symlink_metadata(path), path)?.is_some())
}

/// Replaces a file durably, so that it is never seen half written or with other permissions.
pub fn write(path: &str, mut content: impl Read, mode: u32, owner: Option<u32>) -> Result {
    let part = format!("{path}.part");
    let dir = Path::new(path).parent().unwrap_or(Path::new("/"));
    let mut write = || {
        fs::create_dir_all(dir)?;
        // A killed run may have left one.
        let _ = fs::remove_file(&part);
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&part)?;
        io::copy(&mut content, &mut file)?;
        std::os::unix::fs::fchown(&file, owner, None)?;
        file.set_permissions(Permissions::from_mode(mode))?;
        file.sync_all()?;
        fs::rename(&part, path)?;
        File::open(dir)?.sync_all()
    };
    write().map_err(io_error("write", path))
}

/// Checks that this process may change the machine, and keeps other runs out until the file is closed.
/// It waits for another run, because one that has lost its SSH connection goes on by itself.
pub fn take_machine() -> Result<File> {
    if !cfg!(feature = "server") {
        return Err(Error::OnlyClient);
    }
    if !rustix::process::geteuid().is_root() {
        return Err(Error::NotRoot);
    }
    if !Path::new("/run/systemd/system").is_dir() {
        return Err(Error::NoSystemd);
    }
    // The services run as other users, and must be able to enter the directories.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(LOCK_FILE);
    let file = file.map_err(io_error("create", LOCK_FILE))?;
    for waited_s in 0..LOCK_TIMEOUT_S {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if waited_s == 0 => {
                note("waiting for an earlier run on this machine")
            }
            Err(TryLockError::WouldBlock) => {}
            Err(TryLockError::Error(e)) => return Err(io_error("lock", LOCK_FILE)(e)),
        }
        std::thread::sleep(Duration::from_secs(1));
    }
    Err(Error::AlreadyRunning)
}

/// Runs a future in a runtime of its own.
pub fn block_on<T>(future: impl Future<Output = T>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(io_error("start", "a runtime"))?;
    let output = runtime.block_on(future);
    // A lookup of a host name may still hang.
    runtime.shutdown_background();
    Ok(output)
}

pub fn has_program(name: &str) -> bool {
    SERVICE_PATH.split(':').any(|dir| Path::new(dir).join(name).is_file())
}

/// Runs a program, and returns its output. If it fails, the error has its last lines.
pub fn run(program: &str, args: &[&str]) -> Result<String> {
    execute(Command::new(program), program, args)
}

/// Like [`run`], but with only these variables, as a service would have.
pub fn run_with<'a>(
    program: &str,
    args: &[&str],
    variables: impl Iterator<Item = (&'a str, &'a str)>,
) -> Result<String> {
    let mut command = Command::new(program);
    command.env_clear().envs(variables);
    execute(command, program, args)
}

fn execute(mut command: Command, program: &str, args: &[&str]) -> Result<String> {
    command.args(args).env("PATH", SERVICE_PATH).env("DEBIAN_FRONTEND", "noninteractive");
    let output = command.stdin(Stdio::null()).output().map_err(io_error("run", program))?;
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    if output.status.success() {
        return Ok(stdout.into_owned());
    }
    let lines: Vec<&str> = stdout.lines().chain(stderr.lines()).collect();
    let last = lines[lines.len().saturating_sub(OUTPUT_LINES_MAX)..].join("\n  ");
    Err(Error::System(format!(
        "`{program} {}` failed ({}):\n  {last}",
        args.join(" "),
        output.status
    )))
}

/// Returns a system user's ID, or `None` if there is no such user.
pub fn user_id(user: &str) -> Option<u32> {
    run("id", &["-u", user]).ok()?.trim().parse().ok()
}

/// A unit's state in systemd.
pub struct UnitState {
    /// Such as `active`, `activating`, `inactive` or `failed`.
    pub active: String,
    pub is_enabled: bool,
    /// The ID of its main process, or 0.
    pub process: u32,
    /// The automatic restarts since `systemctl reset-failed`.
    restarts: u32,
}

impl UnitState {
    pub fn of(unit: &str) -> Result<UnitState> {
        let text = run(
            "systemctl",
            &["show", "--property=ActiveState,UnitFileState,MainPID,NRestarts", unit],
        )?;
        let value = |key| text.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default();
        Ok(UnitState {
            active: value("ActiveState=").to_owned(),
            is_enabled: value("UnitFileState=") == "enabled",
            process: value("MainPID=").parse().unwrap_or(0),
            restarts: value("NRestarts=").parse().unwrap_or(0),
        })
    }

    /// Returns whether the unit cannot start. systemd itself keeps restarting it.
    pub fn has_failed(&self) -> bool {
        const RESTARTS_MAX: u32 = 5;
        self.active == "failed" || self.active != "active" && self.restarts >= RESTARTS_MAX
    }

    pub fn is_stopped(&self) -> bool {
        matches!(&*self.active, "inactive" | "failed")
    }
}

/// Returns the last lines of a unit's log, indented.
pub fn log_tail(unit: &str) -> String {
    let lines = format!("--lines={OUTPUT_LINES_MAX}");
    let log = run("journalctl", &["--no-pager", "--output=cat", &lines, "--unit", unit]);
    log.unwrap_or_default().lines().map(|line| format!("\n  {line}")).collect()
}
