//! Mounts of a single file or directory of a volume.
//!
//! Another container may replace it with a link, which the runtime would follow to the machine's files.
//! So the runtime gets a placeholder in the bundle, on which the opened and checked file is mounted.

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;
use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// The directory in the bundle that has a link to each file, and its placeholder.
const DIR: &str = "files";
const LINK: &str = "source";
/// The file beside the link to a volume that names a path in it.
const SUBPATH: &str = "subpath";
const PLACEHOLDER: &str = "file";

/// Returns the path that the runtime mounts instead of `file`.
pub(crate) fn prepare(bundle: &Path, number: usize, file: &Path) -> io::Result<PathBuf> {
    let dir = bundle.join(DIR).join(number.to_string());
    fs::create_dir_all(&dir)?;
    symlink(std::path::absolute(file)?, dir.join(LINK))?;
    File::create(dir.join(PLACEHOLDER))?;
    Ok(dir.join(PLACEHOLDER))
}

/// Opens a file or directory of a volume. Links may not lead out of the volume.
pub(crate) fn open_subpath(volume: &Path, subpath: &str) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;

    openat2(File::open(volume)?, subpath, flags, Mode::empty(), resolve).map(File::from).map_err(|e| {
        io::Error::other(match e {
            Errno::NOENT => format!(
                "the volume has no {subpath}: create it in a service that runs first and mounts the whole volume"
            ),
            Errno::XDEV => format!("{subpath} leads out of the volume"),
            other => format!("{subpath}: {other}"),
        })
    })
}

/// Returns the path that the runtime mounts instead of a part of `volume`.
pub(crate) fn prepare_subpath(
    bundle: &Path,
    number: usize,
    volume: &Path,
    subpath: &str,
) -> io::Result<PathBuf> {
    let placeholder = prepare(bundle, number, volume)?;
    fs::write(placeholder.with_file_name(SUBPATH), subpath)?;

    if open_subpath(volume, subpath)?.metadata()?.is_dir() {
        fs::remove_file(&placeholder)?;
        fs::create_dir(&placeholder)?;
    }
    Ok(placeholder)
}

fn open_file(source: &Path) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = rustix::fs::open(source, flags, Mode::empty()).map(File::from);
    let file = file.ok().filter(|it| it.metadata().is_ok_and(|it| it.is_file()));
    file.ok_or_else(|| io::Error::other(format!("{} is not a file", source.display())))
}

/// Mounts each file on its placeholder, in a new mount namespace of this thread.
#[allow(unsafe_code)]
pub(crate) fn attach(bundle: &Path) -> io::Result<()> {
    let dirs = match fs::read_dir(bundle.join(DIR)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        dirs => dirs?,
    };

    // SAFETY: this thread unshares only its mount namespace, and keeps its file descriptor table.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS)? };
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;

    for dir in dirs {
        let dir = dir?.path();
        let source = fs::read_link(dir.join(LINK))?;
        let file = match fs::read_to_string(dir.join(SUBPATH)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => open_file(&source)?,
            subpath => open_subpath(&source, &subpath?)?,
        };

        mount_bind(format!("/proc/self/fd/{}", file.as_raw_fd()), dir.join(PLACEHOLDER))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subpath_exists_and_stays_in_its_volume() {
        let volume = tempfile::tempdir().unwrap();
        fs::create_dir(volume.path().join("site")).unwrap();
        symlink("site", volume.path().join("current")).unwrap();
        symlink("..", volume.path().join("up")).unwrap();
        let error = |subpath| open_subpath(volume.path(), subpath).unwrap_err().to_string();

        assert!(open_subpath(volume.path(), "current").unwrap().metadata().unwrap().is_dir());
        assert!(error("up").contains("leads out"));
        assert!(error("absent").contains("has no absent"));
    }
}
