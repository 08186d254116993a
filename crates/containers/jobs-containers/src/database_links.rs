//! Shows a singly mounted SQLite database as a link into its volume.
//!
//! SQLite creates and deletes its logs beside the database, where they would be in the container's own layer
//! and end with it. It resolves links first, so behind one it keeps them in the volume, and thus in backups.
//!
//! The volume is mounted beside the link, so that an entrypoint's `chown -R`, which follows no link, reaches it.
//!
//! **Invariants**
//! - The link and the database are mount points, so that, like a mounted file, they cannot be replaced.
//! - The database keeps its owner and its mode.

use crate::{ContainerTask, file_mounts};
use rustix::fs::{CWD, Mode, OFlags};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use serde::{Deserialize, Serialize};
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Component, Path, PathBuf};
use synod_oci::project_files::database;
use synod_oci::{Mount, RuntimeMount, User};

/// The directory in the bundle that describes each [`Link`].
const DIR: &str = "links";
/// Followed by a number, the name of the directory beside a link that has its volume.
const VOLUME_PREFIX: &str = ".volume-";
/// The mounts that each container has.
const SYSTEM_DIRS: [&str; 3] = ["/dev", "/proc", "/sys"];
/// Linux's limit on the links in one path.
const LINKS_MAX: usize = 40;

/// Both paths are those in the container. No part of `path` is a link in the image.
#[derive(Serialize, Deserialize)]
struct Link {
    path: PathBuf,
    target: PathBuf,
}

/// Follows the image's links in an absolute path, whose end need not exist.
fn resolve(image: &Path, path: &Path, followed: &mut usize) -> io::Result<PathBuf> {
    let mut resolved = PathBuf::from("/");
    for part in path.components() {
        match part {
            Component::Normal(name) => resolved.push(name),
            Component::ParentDir => _ = resolved.pop(),
            _ => continue,
        }

        let target = match fs::read_link(below(image, &resolved)) {
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::InvalidInput) => continue,
            target => target?,
        };
        *followed += 1;
        if *followed > LINKS_MAX {
            return Err(rustix::io::Errno::LOOP.into());
        }

        resolved.pop();
        resolved = resolve(image, &resolved.join(target), followed)?;
    }
    Ok(resolved)
}

fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// Returns where a mount ends up in the container's layer, or `None` if it lies in another mount, which then
/// gets the logs as it does under Docker.
fn place_in_layer(image: &Path, task: &ContainerTask, path: &str) -> io::Result<Option<PathBuf>> {
    let resolve = |path: &str| resolve(image, Path::new(path), &mut 0);
    let place = resolve(path)?;

    let mounts = task.options.mounts.iter().map(|mount| mount.path.as_str());
    let volumes = task.volumes.iter().map(|(_, path)| path.as_str());
    for other in mounts.chain(volumes).chain(SYSTEM_DIRS).filter(|other| *other != path) {
        if Path::new(path).starts_with(other) || place.starts_with(resolve(other)?) {
            return Ok(None);
        }
    }
    Ok(Some(place))
}

/// Opens a volume's file if it may be a database. A container may have put anything in its place.
fn open_database(path: &Path, target: &str) -> io::Result<Option<File>> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let handle = rustix::fs::open(path, flags, Mode::empty()).map(File::from);
    // The plain mount reports what is not a file.
    let Some(handle) = handle.ok().filter(|it| it.metadata().is_ok_and(|it| it.is_file())) else {
        return Ok(None);
    };

    let file = File::open(crate::project_files::reopened(&handle))?;
    let mut start = Vec::new();
    (&file).take(database::HEADER.len() as u64).read_to_end(&mut start)?;
    Ok(database::is_possible(target, &start).then_some(file))
}

/// Opens a volume to those who may write its database or, in the image, the directory around it. Whoever can
/// create a log can change the database.
fn admit_writers(volume: &Path, file: &Metadata, around: &Path, user: &User) -> io::Result<()> {
    let around = fs::metadata(around).ok();

    // An entrypoint that runs as root may be about to give the database to that directory's owner.
    let is_settled = file.uid() != 0 && fs::metadata(volume)?.uid() == file.uid();
    let heir = around.as_ref().map(Metadata::uid);
    let heir = heir.filter(|uid| *uid != 0 && user.uid == 0 && !is_settled);
    chown(volume, Some(heir.unwrap_or(file.uid())), Some(file.gid()))?;

    let is_public = file.mode() & 0o002 != 0 || around.is_some_and(|dir| dir.mode() & 0o002 != 0);
    let mode = if is_public { 0o777 } else { 0o755 | file.mode() & 0o020 };
    fs::set_permissions(volume, Permissions::from_mode(mode))
}

/// Returns the mounts that replace that of a volume's single file, if the file may be a database.
pub(crate) fn prepare(
    image: &Path,
    task: &ContainerTask,
    user: &User,
    (number, volume): (usize, &Path),
    mount: &Mount,
) -> io::Result<Option<[RuntimeMount; 2]>> {
    // A reader could not create the index of the log in a read-only directory.
    let Some(name) = mount.volume_file().filter(|_| !mount.read_only) else { return Ok(None) };
    let Some(file) = open_database(&volume.join(name), &mount.path)? else { return Ok(None) };
    let Some(path) = place_in_layer(image, task, &mount.path)? else { return Ok(None) };

    let around = path.parent().unwrap_or(Path::new("/"));
    admit_writers(volume, &file.metadata()?, &below(image, around), user)?;

    let inside = around.join(format!("{VOLUME_PREFIX}{number}"));
    let link = Link { path, target: inside.join(name) };
    let dir = task.bundle_dir.join(DIR);
    fs::create_dir_all(&dir)?;
    fs::write(dir.join(number.to_string()), serde_json::to_vec(&link)?)?;

    let placeholder = file_mounts::prepare(&task.bundle_dir, number, &volume.join(name))?;
    let bind = |source: &Path, target: &Path| {
        RuntimeMount::bind(source.display().to_string(), &target.to_string_lossy(), false)
    };
    Ok(Some([bind(volume, &inside), bind(&placeholder, &link.target)]))
}

/// Creates the links in the container's `root`. The caller has mounted that directory, and so has a private
/// mount namespace.
pub(crate) fn attach(bundle: &Path, root: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(bundle.join(DIR)) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };

    for entry in entries {
        let Link { path, target } = serde_json::from_slice(&fs::read(entry?.path())?)?;
        let path = below(root, &path);
        fs::create_dir_all(path.parent().unwrap_or(root))?;
        match fs::remove_file(&path) {
            Err(e) if e.kind() != ErrorKind::NotFound => return Err(e),
            _ => symlink(target, &path)?,
        }

        // Unlike `mount`, these calls do not follow the link.
        let flags = OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_SYMLINK_NOFOLLOW;
        let link = open_tree(CWD, &path, flags)?;
        move_mount(link.as_fd(), "", CWD, &path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_of_an_image_never_lead_out_of_it() {
        let image = tempfile::tempdir().unwrap();
        fs::create_dir_all(image.path().join("opt/app")).unwrap();
        for (link, target) in [("app", "opt/app"), ("opt/app/up", "../../../.."), ("a", "/a")] {
            symlink(target, image.path().join(link)).unwrap();
        }
        let resolve = |path: &str| resolve(image.path(), Path::new(path), &mut 0);

        assert_eq!(resolve("/app/new/app.db").unwrap(), Path::new("/opt/app/new/app.db"));
        assert_eq!(resolve("/app/up/etc/app.db").unwrap(), Path::new("/etc/app.db"));
        assert!(resolve("/a/app.db").is_err());
    }
}
