//! Makes node directories accessible to the user of a task that runs outside a container.

use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_bind_recursive, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// Makes `dirs` accessible at their usual paths to a user who lacks search permission on an
/// ancestor, such as the node's data directory. `may_search` returns whether that user can traverse
/// a directory.
///
/// In a private mount namespace, an empty file system that contains only `dirs` is mounted over the
/// topmost inaccessible ancestor. The node's other files stay inaccessible and keep their modes.
#[allow(unsafe_code)]
pub fn expose_dirs(dirs: &[PathBuf], may_search: impl Fn(&Metadata) -> bool) -> io::Result<()> {
    let is_inaccessible = |dir: &&Path| fs::metadata(dir).is_ok_and(|found| !may_search(&found));
    let mut mount_points = BTreeSet::new();
    let mut hidden = Vec::new();
    for dir in dirs {
        if let Some(cover) = dir.ancestors().skip(1).filter(is_inaccessible).last() {
            mount_points.insert(cover);
            hidden.push(dir);
        }
    }
    if hidden.is_empty() {
        return Ok(());
    }
    let current = std::env::current_dir()?;
    // SAFETY: this thread unshares only its mount namespace, and keeps its file descriptor table.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS)? };
    mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    // A bind mount needs a source that was opened in this namespace.
    let sources: Vec<File> = hidden.iter().map(File::open).collect::<io::Result<_>>()?;
    for cover in mount_points {
        mount("tmpfs", cover, "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, Some(c"mode=755"))?;
    }
    for (dir, source) in hidden.into_iter().zip(sources) {
        fs::create_dir_all(dir)?;
        mount_bind_recursive(format!("/proc/self/fd/{}", source.as_raw_fd()), dir.as_path())?;
    }
    std::env::set_current_dir(current)
}
