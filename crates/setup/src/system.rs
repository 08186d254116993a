//! Files, programs and systemd.

use crate::error::{Error, Result};
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The search path of systemd's services. The user's own may lack `sbin`, or have programs that the
/// services would not find.
const SERVICE_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const LOCK_FILE: &str = "/run/synod-setup.lock";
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
    let (part, dir) = (format!("{path}.part"), Path::new(path).parent().unwrap_or(Path::new("/")));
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

/// Keeps other runs out until the file is closed.
pub fn lock() -> Result<File> {
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(LOCK_FILE);
    let file = file.map_err(io_error("create", LOCK_FILE))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(Error::AlreadyRunning),
        Err(TryLockError::Error(e)) => Err(io_error("lock", LOCK_FILE)(e)),
    }
}

pub fn has_program(name: &str) -> bool {
    SERVICE_PATH.split(':').any(|dir| Path::new(dir).join(name).is_file())
}

/// Returns the file of this program.
pub fn own_binary() -> Result<PathBuf> {
    std::env::current_exe().map_err(io_error("find", "this program"))
}

/// Runs a program, and returns its output. If it fails, the error has its last lines.
pub fn run(program: &str, args: &[&str]) -> Result<String> {
    let mut command = Command::new(program);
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
}

impl UnitState {
    pub fn of(unit: &str) -> Result<UnitState> {
        let text = run("systemctl", &["show", "--property=ActiveState,UnitFileState", unit])?;
        let value = |key| text.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default();
        Ok(UnitState {
            active: value("ActiveState=").to_owned(),
            is_enabled: value("UnitFileState=") == "enabled",
        })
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
