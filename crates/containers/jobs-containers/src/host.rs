//! The machine's own files and devices in a container.
//!
//! **Invariant**: this module only reads. A missing directory is an error, because it may be on a
//! disk that is not mounted, and a database would start empty.

use rustix::fs::{major, minor};
use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use synod_oci::{ContainerOptions, DeviceNode, FileAccess, MountSource};

/// Returns the real path of one of the machine's files or directories.
pub(crate) fn find(path: &str) -> io::Result<PathBuf> {
    fs::canonicalize(path).map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => io::Error::other(format!(
            "{path} does not exist on this machine; create it there, or name the machine that has it in the Compose file's top-level `x-synod: {{ node: NAME }}`"
        )),
        _ => io::Error::other(format!("{path}: {e}")),
    })
}

/// Looks up the devices that a container asks for.
pub(crate) fn devices(options: &ContainerOptions) -> Result<Vec<DeviceNode>, String> {
    let mut nodes = Vec::new();
    for mount in &options.mounts {
        let MountSource::Device { path, access } = &mount.source else { continue };
        let before = nodes.len();
        fs::canonicalize(path)
            .and_then(|source| collect(&source, Path::new(&mount.path), access, &mut nodes))
            .map_err(|e| format!("device {path}: {e}"))?;
        if nodes.len() == before {
            return Err(format!("{path} is not a device; mount it under `volumes` instead"));
        }
    }
    Ok(nodes)
}

/// Adds the devices at or below `source`, without following links.
fn collect(
    source: &Path,
    target: &Path,
    access: &str,
    nodes: &mut Vec<DeviceNode>,
) -> io::Result<()> {
    let found = fs::symlink_metadata(source)?;
    let kind = found.file_type();
    if kind.is_dir() {
        for entry in fs::read_dir(source)? {
            let entry = entry?;
            collect(&entry.path(), &target.join(entry.file_name()), access, nodes)?;
        }
    } else if kind.is_block_device() || kind.is_char_device() {
        nodes.push(DeviceNode {
            path: target.display().to_string(),
            is_block: kind.is_block_device(),
            number: (major(found.rdev()), minor(found.rdev())),
            file: FileAccess { uid: found.uid(), gid: found.gid(), mode: found.mode() & 0o777 },
            access: access.to_owned(),
        });
    }
    Ok(())
}
