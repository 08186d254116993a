//! File helpers for jobs that span several Unix users: permissions, moves, and errors that name the
//! user and path.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The system's user database.
const USERS: &str = "/etc/passwd";

/// Returns a function that adds `path` to an I/O error. A permission error also names the user and
/// any inaccessible parent directory.
pub fn at(path: &Path) -> impl Fn(io::Error) -> io::Error + '_ {
    move |e| {
        let mut why = format!("{}: {e}", path.display());
        if e.kind() == io::ErrorKind::PermissionDenied {
            why += &match barrier(path) {
                Some(folder) => format!(": {} may not enter {}", user(), folder.display()),
                None => format!(" for {}", user()),
            };
        }
        io::Error::new(e.kind(), why)
    }
}

/// Returns the outermost ancestor directory that this user cannot enter.
fn barrier(path: &Path) -> Option<&Path> {
    let is_closed = |folder: &&Path| {
        let inner = fs::metadata(folder.join("."));
        inner.is_err_and(|e| e.kind() == io::ErrorKind::PermissionDenied)
    };
    path.ancestors().skip(1).filter(is_closed).last()
}

/// Describes this process's effective user.
fn user() -> String {
    let number = rustix::process::geteuid().as_raw().to_string();
    let users = fs::read_to_string(USERS).unwrap_or_default();
    let name = users.lines().find_map(|line| {
        let words: Vec<&str> = line.split(':').collect();
        (words.get(2) == Some(&&*number)).then(|| words[0].to_owned())
    });
    format!("user {}", name.unwrap_or(number))
}

/// Makes a file or directory tree world-readable. `folders` holds the mode bits to add to
/// directories.
pub fn open_up(path: &Path, folders: u32) -> io::Result<()> {
    let about = fs::symlink_metadata(path).map_err(at(path))?;
    if about.is_symlink() {
        return Ok(());
    }
    let mode = about.permissions().mode();
    let open = mode | if about.is_dir() { folders } else { 0o444 };
    if open != mode {
        fs::set_permissions(path, PermissionsExt::from_mode(open)).map_err(at(path))?;
    }
    if about.is_dir() {
        for entry in fs::read_dir(path).map_err(at(path))? {
            open_up(&entry.map_err(at(path))?.path(), folders)?;
        }
    }
    Ok(())
}

/// Moves a file or directory tree, also across file systems.
pub fn take_to(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(e) if e.kind() == io::ErrorKind::CrossesDevices => {
            copy(from, to)?;
            let is_dir = from.is_dir();
            let gone = if is_dir { fs::remove_dir_all(from) } else { fs::remove_file(from) };
            gone.map_err(at(from))
        }
        done => done.map_err(at(to)),
    }
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return fs::copy(from, to).map(drop).map_err(at(to));
    }
    fs::create_dir(to).map_err(at(to))?;
    // Set the mode first, so that other users can remove an interrupted copy.
    let mode = fs::metadata(from).map_err(at(from))?.permissions();
    fs::set_permissions(to, mode).map_err(at(to))?;
    for entry in fs::read_dir(from).map_err(at(from))? {
        let entry = entry.map_err(at(from))?;
        copy(&entry.path(), &to.join(entry.file_name()))?;
    }
    Ok(())
}
