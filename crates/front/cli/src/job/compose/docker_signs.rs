//! Looks for signs of a Docker engine that does not answer. The user may have stopped it to free its ports.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// The names of the socket of the machine's own engine.
const SYSTEM_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
/// The data of that engine, from a package or a snap, and the settings that may name another place.
const SYSTEM_ROOTS: [&str; 2] = ["/var/lib/docker", "/var/snap/docker/common/var-lib-docker"];
const SYSTEM_SETTINGS: &str = "/etc/docker/daemon.json";
/// The same for a rootless engine, below the home directory.
const USER_ROOT: &str = ".local/share/docker";
const USER_SETTINGS: &str = ".config/docker/daemon.json";
/// The virtual machines of Docker Desktop, Colima, OrbStack and Rancher Desktop, below the home directory.
const MACHINES: [&str; 6] = [
    ".docker/desktop/vms",
    "Library/Containers/com.docker.docker/Data/vms",
    ".colima/_lima",
    ".orbstack/config",
    ".local/share/rancher-desktop/lima",
    "Library/Application Support/rancher-desktop/lima",
];

/// Returns whether a directory has a subdirectory, or does not tell.
fn may_have_data(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(mut entries) => entries.any(|entry| entry.map_or(true, |it| it.path().is_dir())),
        Err(error) => !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
    }
}

fn configured_root(settings: &Path) -> Option<PathBuf> {
    let settings: serde_json::Value = serde_json::from_slice(&fs::read(settings).ok()?).ok()?;
    Some(settings["data-root"].as_str()?.into())
}

/// Returns a path that shows an engine which may have volumes. `host` is the client's endpoint, if known.
pub(super) fn find(host: Option<&str>, home: Option<&Path>) -> Option<PathBuf> {
    let socket = host.map_or(Some(SYSTEM_SOCKETS[0]), |host| host.strip_prefix("unix://"))?;
    if fs::metadata(socket).is_ok_and(|found| found.file_type().is_socket()) {
        return Some(socket.into());
    }

    let mut roots = Vec::new();
    if SYSTEM_SOCKETS.contains(&socket) {
        roots.extend(SYSTEM_ROOTS.map(PathBuf::from));
        roots.extend(configured_root(Path::new(SYSTEM_SETTINGS)));
    }

    // Docker Desktop points the client back at the system's socket when it stops.
    let mut machines = Vec::new();
    if let Some(home) = home.filter(|home| fs::read_dir(home).is_ok()) {
        roots.push(home.join(USER_ROOT));
        roots.extend(configured_root(&home.join(USER_SETTINGS)));
        machines.extend(MACHINES.map(|dir| home.join(dir)));
    }

    let mut volumes = roots.into_iter().map(|root| root.join("volumes"));
    volumes.find(|dir| may_have_data(dir)).or_else(|| machines.into_iter().find(|dir| dir.exists()))
}
