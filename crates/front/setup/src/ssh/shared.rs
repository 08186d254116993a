//! One SSH connection for each machine, which all commands share. Otherwise `ufw limit ssh` would refuse
//! the sixth, and each would ask for a password. The connection ends by itself soon after its last use.

use crate::error::{Error, Result};
use crate::system::io_error;
use std::fs::{self, DirBuilder};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const OPTIONS: [&str; 6] = [
    "-oControlMaster=auto",
    // `ufw limit` counts the connections of the last 30 s.
    "-oControlPersist=60",
    "-oServerAliveInterval=3",
    "-oServerAliveCountMax=5",
    // The user's settings for interactive logins.
    "-oRemoteCommand=none",
    "-oClearAllForwardings=yes",
];
/// For a caller that has other machines to try if this one is dead.
pub const QUICKLY: &str = "-oConnectTimeout=5";
/// Leaves room for a socket's name, and for the suffix that `ssh` adds, in the 104 bytes of an address.
const PARENT_BYTES_MAX: usize = 40;

/// The connection to a destination, which need not be open.
pub struct SharedConnection {
    pub destination: String,
    /// The control socket of its `ssh`.
    pub socket: PathBuf,
    /// Whether the user has opened it, with a `ControlPath` of their own.
    is_users: bool,
}

/// Creates a directory that only this user can enter. Whoever reaches a socket in it can log in.
fn private_dir(parent: &Path) -> Result<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let dir = parent.join(format!("synod-ssh-{user}"));
    let created = DirBuilder::new().mode(0o700).create(&dir);
    let found = fs::symlink_metadata(&dir).map_err(|e| created.err().unwrap_or(e));
    let found = found.map_err(io_error("create", &dir))?;
    if !found.is_dir() || found.uid() != user || found.mode() & 0o077 != 0 {
        return Err(Error::System(format!(
            "{} is not a directory that only you can use: delete it, or set XDG_RUNTIME_DIR",
            dir.display()
        )));
    }
    Ok(dir)
}

fn socket_dir() -> Result<PathBuf> {
    let runtime = std::env::var_os("XDG_RUNTIME_DIR").filter(|dir| dir.len() <= PARENT_BYTES_MAX);
    let runtime = runtime.map(PathBuf::from).filter(|dir| dir.is_absolute());
    // After `su`, the variable names the other user's directory.
    runtime.and_then(|dir| private_dir(&dir).ok()).map_or_else(|| private_dir("/tmp".as_ref()), Ok)
}

impl SharedConnection {
    pub fn to(destination: &str) -> Result<SharedConnection> {
        let mut query = Command::new("ssh");
        query.args(OPTIONS).args(["-T", "-G", "--", destination]).stdin(Stdio::null());
        // Wrong settings fail again at the login, which shows the reason.
        let settings = query.output().map_err(io_error("run", "ssh"))?.stdout;
        let settings = String::from_utf8_lossy(&settings);
        let users = settings.lines().find_map(|line| line.strip_prefix("controlpath "));
        let destination = destination.to_owned();
        if let Some(socket) = users.filter(|socket| UnixStream::connect(socket).is_ok()) {
            return Ok(SharedConnection { destination, socket: socket.into(), is_users: true });
        }
        // The same address behind two jump hosts is two machines, which ssh's own `%C` would confuse.
        let mut hasher = DefaultHasher::new();
        (&destination, &settings).hash(&mut hasher);
        let socket = socket_dir()?.join(format!("{:016x}", hasher.finish()));
        Ok(SharedConnection { destination, socket, is_users: false })
    }

    pub fn is_open(&self) -> bool {
        UnixStream::connect(&self.socket).is_ok()
    }

    /// Returns a command that lacks only the script. It opens the connection if necessary.
    pub fn ssh(&self, options: &[&str]) -> Command {
        let mut command = Command::new("ssh");
        command.args(OPTIONS).arg("-S").arg(self.socket.to_string_lossy().replace('%', "%%"));
        command.args(options).args(["-T", "--", &self.destination]);
        command
    }

    /// Makes later commands open a new connection, and returns whether they will.
    pub fn abandon(&self) -> bool {
        !self.is_users && self.ssh(&["-O", "stop"]).output().is_ok_and(|end| end.status.success())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn sockets_never_go_where_others_can_reach_them() {
        let parent = tempfile::tempdir().unwrap();
        let dir = private_dir(parent.path()).unwrap();
        assert_eq!(private_dir(parent.path()).unwrap(), dir);
        let moved = parent.path().join("moved");
        fs::rename(&dir, &moved).unwrap();
        std::os::unix::fs::symlink(&moved, &dir).unwrap();
        assert!(private_dir(parent.path()).is_err());
        fs::remove_file(&dir).unwrap();
        fs::rename(&moved, &dir).unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o750)).unwrap();
        assert!(private_dir(parent.path()).is_err());
    }
}
