//! Loads the containers' AppArmor profile into the kernel.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::{env, fs};
use synod_jobs_router::search_path;
use synod_oci::apparmor::{NAME, PROFILE};

const LOADED_PROFILES: &str = "/sys/kernel/security/apparmor/profiles";
/// Without an ABI, the parser leaves out the rules for networks. With a later one, `network` lacks Unix
/// sockets.
const ABI: &str = "/etc/apparmor.d/abi/3.0";

/// Makes sure that the profile is loaded, and returns `false` on a machine without AppArmor. Blocks.
pub(super) fn ensure_profile() -> io::Result<bool> {
    // The first call replaces the profile of another version. Later, an administrator may unload it.
    static IS_CURRENT: Mutex<bool> = Mutex::new(false);

    let Some(parser) = find_parser().filter(|_| Path::new(LOADED_PROFILES).exists()) else {
        return Ok(false);
    };
    let mut is_current = IS_CURRENT.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    let loaded = fs::read_to_string(LOADED_PROFILES)?;
    if !*is_current || !loaded.lines().any(|line| line.split(' ').next() == Some(NAME)) {
        load(&parser)
            .map_err(|e| io::Error::other(format!("cannot load the AppArmor profile: {e}")))?;
        *is_current = true;
    }
    Ok(true)
}

fn find_parser() -> Option<PathBuf> {
    let path = search_path();
    env::split_paths(&path).map(|dir| dir.join("apparmor_parser")).find(|file| file.is_file())
}

fn load(parser: &Path) -> io::Result<()> {
    let mut command = Command::new(parser);
    command.args(["--replace", "--skip-cache"]).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.stdout(Stdio::null()).spawn()?;

    let mut input = child.stdin.take().expect("stdin is a pipe");
    let abi = if Path::new(ABI).exists() { format!("abi \"{ABI}\",") } else { String::new() };
    let written = input.write_all((abi + PROFILE).as_bytes());
    drop(input);

    let output = child.wait_with_output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    written
}
