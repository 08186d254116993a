//! Sets up a task's root file system: the image plus a writable overlay.

use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// The overlay's mount point, upper directory and work directory.
pub(crate) const ROOT: &str = "root";
pub(crate) const UPPER: &str = "upper";
pub(crate) const WORK: &str = "work";
const NOT_RUNNABLE: i32 = 126;

/// Mounts the image with an overlay at the bundle's `root` directory, and executes the command.
/// Returns only on failure, with an exit code and a message.
///
/// The mount lives in a private mount namespace, so it needs no cleanup.
pub fn exec_in_rootfs(image: &Path, bundle: &Path, command: &[String]) -> (i32, String) {
    let prepared = mount_overlay(image, bundle).or_else(|_| copy_image(image, &bundle.join(ROOT)));
    if let Err(e) = prepared {
        return (NOT_RUNNABLE, format!("cannot mount the image's files: {e}"));
    }
    let Some((program, arguments)) = command.split_first() else {
        return (NOT_RUNNABLE, "no command specified".into());
    };
    let e = Command::new(program).args(arguments).exec();
    (NOT_RUNNABLE, format!("cannot run {program}: {e}"))
}

/// Returns whether the container in `bundle` has written a file at or below an absolute path.
pub fn has_written(bundle: &Path, path: &str) -> bool {
    let Ok(started) = bundle.join("config.json").metadata().and_then(|file| file.modified()) else {
        return false;
    };
    let layers = [UPPER, ROOT].map(|layer| bundle.join(layer));
    layers.into_iter().any(|mut dir| {
        let is_copy = dir.ends_with(ROOT);
        // The container may have replaced any part of the path with a link to the machine's files.
        for part in Path::new(path).iter().skip(1) {
            dir.push(part);
            if !dir.symlink_metadata().is_ok_and(|entry| entry.is_dir()) {
                return false;
            }
        }
        let mut dirs = vec![dir];
        while let Some(dir) = dirs.pop() {
            for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
                match entry.metadata() {
                    Ok(file) if file.is_dir() => dirs.push(entry.path()),
                    // A copy of the image also has the files that the container did not touch.
                    Ok(file) if is_copy && file.modified().is_ok_and(|time| time < started) => {}
                    _ => return true,
                }
            }
        }
        false
    })
}

#[allow(unsafe_code)]
fn mount_overlay(image: &Path, bundle: &Path) -> io::Result<()> {
    // SAFETY: this thread unshares only its mount namespace, and keeps its file descriptor table.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS)? };
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    let mut options = Vec::new();
    for (name, dir) in [
        ("lowerdir=", image),
        (",upperdir=", &bundle.join(UPPER)),
        (",workdir=", &bundle.join(WORK)),
    ] {
        let dir = dir.as_os_str().as_bytes();
        // These characters are special in overlayfs mount options.
        if dir.iter().any(|byte| b",:\\".contains(byte)) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        options.extend_from_slice(name.as_bytes());
        options.extend_from_slice(dir);
    }
    let options = CString::new(options)?;
    Ok(mount("overlay", bundle.join(ROOT), "overlay", MountFlags::NODEV, Some(&*options))?)
}

/// Copies the image, as a fallback where overlayfs is unavailable.
fn copy_image(image: &Path, root: &Path) -> io::Result<()> {
    let mut command = Command::new("cp");
    command.args(["--archive", "--reflink=auto"]).arg(image.join(".")).arg(root);
    if command.status()?.success() {
        Ok(())
    } else {
        Err(io::Error::other("cannot copy the image's files"))
    }
}
