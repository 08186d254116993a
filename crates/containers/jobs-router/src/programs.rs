//! Runs the firewall's programs, and writes files.

use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, fs};

/// Directories to search in addition to `PATH`, which often lacks them under a service manager.
const EXTRA_PATH: &str = "/usr/local/sbin:/usr/sbin:/sbin:/usr/local/bin:/usr/bin:/bin";

/// Returns the directories in which the machine's programs are looked for.
pub fn search_path() -> String {
    let own_path = env::var("PATH").unwrap_or_default();
    if own_path.is_empty() { EXTRA_PATH.into() } else { format!("{own_path}:{EXTRA_PATH}") }
}

/// Runs a program in this thread's network namespace, and returns its output.
pub(crate) fn run(program: &str, args: &[&str], input: &str) -> io::Result<String> {
    let mut command = Command::new(program);
    command.args(args).env("PATH", search_path());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    // A program that exits early says why.
    let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
    let output = child.wait_with_output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let reason = Vec::from_iter(stderr.lines().map(str::trim).take(2)).join(": ");
    Err(io::Error::other(format!("`{program}` failed: {reason:.300}")))
}

/// Runs a script of nftables in this thread's network namespace.
pub fn nft(script: &str) -> io::Result<String> {
    run("nft", &["--handle", "--file", "-"], script).map_err(|e| match e.kind() {
        ErrorKind::NotFound => io::Error::other("nft is missing: apt install nftables"),
        _ => e,
    })
}

/// Replaces a file in one step. Only its owner can read it.
pub fn replace_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    let write = || {
        let new = path.with_added_extension("new");
        let mut options = fs::File::options();
        options.write(true).create(true).truncate(true).mode(0o600);
        options.open(&new)?.write_all(contents)?;
        fs::rename(new, path)
    };
    write().map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))
}

/// Sets a parameter of this thread's network namespace, such as `ipv4/ip_forward`.
pub(crate) fn set_sysctl(name: &str, value: &str) -> io::Result<()> {
    let written = fs::write(format!("/proc/sys/net/{name}"), value);
    written.map_err(|e| io::Error::new(e.kind(), format!("cannot set /proc/sys/net/{name}: {e}")))
}

pub(crate) fn sysctl(name: &str) -> Option<String> {
    Some(fs::read_to_string(format!("/proc/sys/net/{name}")).ok()?.trim().to_owned())
}
