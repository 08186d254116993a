//! File helpers for jobs that span several Unix users: permissions, moves, and errors that name the
//! user and path.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The system's user database.
const PASSWD_PATH: &str = "/etc/passwd";

/// Returns a function that adds `path` to an I/O error. A permission error also names the user and
/// any inaccessible parent directory.
pub fn with_path(path: &Path) -> impl Fn(io::Error) -> io::Error + '_ {
    move |e| {
        let mut reason = format!("{}: {e}", path.display());
        if e.kind() == io::ErrorKind::PermissionDenied {
            reason += &match blocked_ancestor(path) {
                Some(dir) => {
                    format!(": {} cannot access directory {}", current_user(), dir.display())
                }
                None => format!(" for {}", current_user()),
            };
        }
        io::Error::new(e.kind(), reason)
    }
}

/// Returns the outermost ancestor directory that this user cannot enter.
fn blocked_ancestor(path: &Path) -> Option<&Path> {
    let is_inaccessible = |dir: &&Path| {
        let inner = fs::metadata(dir.join("."));
        inner.is_err_and(|e| e.kind() == io::ErrorKind::PermissionDenied)
    };
    path.ancestors().skip(1).filter(is_inaccessible).last()
}

/// Describes this process's effective user.
fn current_user() -> String {
    let uid = rustix::process::geteuid().as_raw().to_string();
    let users = fs::read_to_string(PASSWD_PATH).unwrap_or_default();
    let name = users.lines().find_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        (fields.get(2) == Some(&&*uid)).then(|| fields[0].to_owned())
    });
    format!("user {}", name.unwrap_or(uid))
}

/// Makes a file or directory tree world-readable. `dir_mode` holds the mode bits to add to
/// directories.
pub fn make_readable(path: &Path, dir_mode: u32) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path).map_err(with_path(path))?;
    if metadata.is_symlink() {
        return Ok(());
    }
    let mode = metadata.permissions().mode();
    let new_mode = mode | if metadata.is_dir() { dir_mode } else { 0o444 };
    if new_mode != mode {
        fs::set_permissions(path, PermissionsExt::from_mode(new_mode)).map_err(with_path(path))?;
    }
    if metadata.is_dir() {
        for entry in fs::read_dir(path).map_err(with_path(path))? {
            make_readable(&entry.map_err(with_path(path))?.path(), dir_mode)?;
        }
    }
    Ok(())
}

/// Moves a file or directory tree, also across file systems.
pub fn move_tree(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(e) if e.kind() == io::ErrorKind::CrossesDevices => {
            copy_tree(from, to)?;
            let is_dir = from.is_dir();
            let removed = if is_dir { fs::remove_dir_all(from) } else { fs::remove_file(from) };
            removed.map_err(with_path(from))
        }
        done => done.map_err(with_path(to)),
    }
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return fs::copy(from, to).map(drop).map_err(with_path(to));
    }
    fs::create_dir(to).map_err(with_path(to))?;
    // Set the mode first, so that other users can remove an interrupted copy.
    let mode = fs::metadata(from).map_err(with_path(from))?.permissions();
    fs::set_permissions(to, mode).map_err(with_path(to))?;
    for entry in fs::read_dir(from).map_err(with_path(from))? {
        let entry = entry.map_err(with_path(from))?;
        copy_tree(&entry.path(), &to.join(entry.file_name()))?;
    }
    Ok(())
}
