//! Mounts of a single file of a volume.
//!
//! Another container may replace that file with a link, which the runtime would follow to the machine's
//! files. So the runtime gets a placeholder in the bundle, on which the opened and checked file is mounted.

use rustix::fs::{Mode, OFlags};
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
const PLACEHOLDER: &str = "file";

/// Returns the path that the runtime mounts instead of `file`.
pub(crate) fn prepare(bundle: &Path, number: usize, file: &Path) -> io::Result<PathBuf> {
    let dir = bundle.join(DIR).join(number.to_string());
    fs::create_dir_all(&dir)?;
    symlink(std::path::absolute(file)?, dir.join(LINK))?;
    File::create(dir.join(PLACEHOLDER))?;
    Ok(dir.join(PLACEHOLDER))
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
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = rustix::fs::open(&source, flags, Mode::empty()).map(File::from);
        let Some(file) = file.ok().filter(|it| it.metadata().is_ok_and(|it| it.is_file())) else {
            return Err(io::Error::other(format!("{} is not a file", source.display())));
        };

        mount_bind(format!("/proc/self/fd/{}", file.as_raw_fd()), dir.join(PLACEHOLDER))?;
    }
    Ok(())
}
