//! Prepares what a container mounts: volumes, the release's content, and the cluster's files.
//!
//! **Invariant**: a volume is filled only while it is empty, and then completely or not at all.
//! Its directory is never replaced, because another container may have it mounted.

use crate::project_files::Volume;
use crate::rootfs::OpenDir;
use crate::unpack::{self, Target};
use crate::{ContainerTask, database_links, file_mounts};
use rustix::fs::{
    CWD, Mode, OFlags, RenameFlags, ResolveFlags, mkdirat, openat, openat2, renameat_with, syncfs,
};
use rustix::io::Errno;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use synod_jobs_images::Registry;
use synod_oci::{
    CONTENT_BYTES_MAX, CONTENT_ENTRY, Content, FileAccess, Mount, MountSource, RuntimeMount, User,
    VolumeSeed,
};

/// The directory in the bundle that holds the task's copies of content and files.
const MOUNTS_DIR: &str = "mounts";
/// The extension of the staging directory, next to a volume's, in which its initial files are
/// assembled.
const STAGING: &str = "new";
/// The extension of that directory once it is complete. An interrupted start leaves it to the next.
const SEED: &str = "seed";

/// The extension of the file that is locked while a volume is filled or updated. A stopped task's attempt
/// may still be running.
const FILL_LOCK: &str = "filling";

/// Creates the sources of all of a task's mounts. `image` is the image's root directory.
pub(crate) fn prepare(
    image: &Path,
    task: &ContainerTask,
    user: &User,
) -> Result<Vec<RuntimeMount>, String> {
    let mut mounts = Vec::new();
    for (number, (dir, path)) in task.volumes.iter().enumerate() {
        let source = MountSource::Volume(VolumeSeed::Image);
        let plain = Mount { path: path.clone(), read_only: false, source };
        let mount = task.options.mounts.iter().find(|mount| mount.path == *path).unwrap_or(&plain);
        let failed = |e: io::Error| format!("volume at {path}: {e}");

        let in_image = image_dir(image, path).map_err(failed)?;
        let in_image_path = in_image.as_ref().map(OpenDir::path);
        if let Some(subpath) = task.subpaths.get(path) {
            fill_subpath((dir, subpath), mount, in_image_path.as_deref(), task, user)
                .map_err(failed)?;
            let source = file_mounts::prepare_subpath(&task.bundle_dir, number, dir, subpath);
            let source = source.map_err(failed)?.display().to_string();
            mounts.push(RuntimeMount::bind(source, path, mount.read_only));
            continue;
        }
        fill(dir, mount, in_image_path.as_deref(), task, user).map_err(failed)?;

        // A volume that an image will fill has to stay empty.
        if mount.read_only && mount.source != plain.source {
            create_mount_points(dir, path, task);
        }
        let linked = database_links::prepare(image, task, user, (number, dir), mount);
        if let Some(linked) = linked.map_err(failed)? {
            mounts.extend(linked);
            continue;
        }

        let source = match mount.volume_file() {
            Some(name) => {
                file_mounts::prepare(&task.bundle_dir, number, &dir.join(name)).map_err(failed)?
            }
            None => dir.clone(),
        };
        mounts.push(RuntimeMount::bind(source.display().to_string(), path, mount.read_only));
    }
    for (index, Mount { path, read_only, source }) in task.options.mounts.iter().enumerate() {
        let dir = task.bundle_dir.join(MOUNTS_DIR).join(index.to_string());
        let created = match source {
            MountSource::Volume(_) | MountSource::Device { .. } => continue,
            MountSource::Host(source) => crate::host::find(source),
            MountSource::Tmpfs(options) => {
                mounts.push(RuntimeMount::tmpfs(path, options));
                continue;
            }
            MountSource::Content(content) => unpack_content(&dir, content, task)
                .inspect(|copy| create_mount_points(copy, path, task)),
            MountSource::File { name, access, .. } => {
                let contents = task.files.get(name).map(Vec::as_slice).unwrap_or_default();
                write_file(&dir, contents, *access)
            }
        };
        let created = created.map_err(|e| format!("mount at {path}: {e}"))?;
        mounts.push(RuntimeMount::bind(created.display().to_string(), path, *read_only));
    }
    Ok(mounts)
}

/// Creates the directories in `source` on which volumes below `path` are mounted. The runtime cannot
/// do that in a read-only mount, and it reports a directory that is still missing.
fn create_mount_points(source: &Path, path: &str, task: &ContainerTask) {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    for (_, at) in &task.volumes {
        let Ok(below) = Path::new(at).strip_prefix(path) else { continue };
        let Ok(top) = openat(CWD, source, flags, Mode::empty()) else { return };

        // The project's directory has the file on which a volume's file is mounted.
        let mut mounts = task.options.mounts.iter();
        if mounts.any(|mount| mount.path == *at && mount.volume_file().is_some()) {
            continue;
        }
        let _ = below.iter().try_fold(top, |dir, name| {
            let _ = mkdirat(&dir, name, Mode::from_raw_mode(0o755));
            openat(&dir, name, flags, Mode::empty())
        });
    }
}

fn write_file(dir: &Path, contents: &[u8], access: FileAccess) -> io::Result<PathBuf> {
    fs::create_dir_all(dir)?;
    let file = dir.join(CONTENT_ENTRY);
    fs::write(&file, contents)?;
    chown(&file, Some(access.uid), Some(access.gid))?;
    fs::set_permissions(&file, Permissions::from_mode(access.mode))?;
    Ok(file)
}

/// Unpacks an archive into `dir`, and returns the path of its file or directory.
pub(crate) fn unpack_content(
    dir: &Path,
    content: &Content,
    task: &ContainerTask,
) -> io::Result<PathBuf> {
    let blob = Registry::content_blob(content)?;
    let registry =
        task.registry.as_ref().ok_or_else(|| io::Error::other("the registry is unknown"))?;
    fs::create_dir_all(dir)?;
    let mut budget = CONTENT_BYTES_MAX;
    unpack::apply_layer(Target::dir(dir), &blob, registry.layer(&blob), &mut budget)?;
    let entry = dir.join(CONTENT_ENTRY);
    // Reject symlinks, which the runtime would follow to the host's files.
    let kind = fs::symlink_metadata(&entry)?.file_type();
    if !kind.is_dir() && !kind.is_file() {
        return Err(io::Error::other("its content is neither a file nor a directory"));
    }
    Ok(entry)
}

/// Opens a directory of the image. Symlinks are resolved inside the image.
fn image_dir(image: &Path, path: &str) -> io::Result<Option<OpenDir>> {
    let flags = OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC;
    match openat2(File::open(image)?, path, flags, Mode::empty(), ResolveFlags::IN_ROOT) {
        Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
        dir => Ok(Some(OpenDir(dir?.into()))),
    }
}

fn is_empty(dir: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(dir)?.next().is_none())
}

fn lock_for_filling(volume: &Path) -> io::Result<File> {
    let lock = File::options().create(true).append(true).open(volume.with_extension(FILL_LOCK))?;
    lock.lock()?;
    Ok(lock)
}

/// Gives an empty directory of a volume the image's files, as Docker does.
fn fill_subpath(
    (volume, subpath): (&Path, &str),
    mount: &Mount,
    in_image: Option<&Path>,
    task: &ContainerTask,
    user: &User,
) -> io::Result<()> {
    let _lock = lock_for_filling(volume)?;
    let opened = OpenDir(file_mounts::open_subpath(volume, subpath)?);
    let MountSource::Volume(seed @ VolumeSeed::Image) = &mount.source else { return Ok(()) };
    if in_image.is_none() || !opened.path().is_dir() {
        return Ok(());
    }

    let beside = volume.with_file_name(format!("subpath-{}", opened.0.metadata()?.ino()));
    fill_if_empty((&opened.path(), &beside), (seed, mount.read_only), in_image, task, user)
}

/// Gives a volume its initial files, or the changes of its project's files.
fn fill(
    dir: &Path,
    mount: &Mount,
    in_image: Option<&Path>,
    task: &ContainerTask,
    user: &User,
) -> io::Result<()> {
    let _lock = lock_for_filling(dir)?;

    let fill_with = |seed| fill_if_empty((dir, dir), (seed, mount.read_only), in_image, task, user);
    let Some(files) = mount.project_files() else {
        let MountSource::Volume(seed) = &mount.source else { return Ok(()) };
        return fill_with(seed);
    };

    // A volume with a marker is empty only because a container has deleted its files.
    let volume = Volume::open(dir)?;
    let seed = match &files.content {
        Some(content) if files.fills_empty_volume() && volume.marker()?.is_none() => {
            VolumeSeed::Content(content.clone())
        }
        _ => VolumeSeed::Empty,
    };
    fill_with(&seed)?;
    volume.update(&files, &mount.path, task)
}

/// Seeds an empty volume with its initial files and sets its owner. `in_image` is the image's
/// directory at the volume's path. The files are assembled next to `beside`.
fn fill_if_empty(
    (volume, beside): (&Path, &Path),
    (seed, read_only): (&VolumeSeed, bool),
    in_image: Option<&Path>,
    task: &ContainerTask,
    user: &User,
) -> io::Result<()> {
    let staging = beside.with_extension(STAGING);
    let complete = beside.with_extension(SEED);
    if complete.exists() {
        return move_into(volume, &complete);
    }
    if !is_empty(volume)? {
        return Ok(());
    }
    let _ = fs::remove_dir_all(&staging);
    let filled = match (seed, in_image) {
        (VolumeSeed::Content(content), _) => unpack_content(&staging, content, task)?,
        (VolumeSeed::Image, Some(source)) if !is_empty(source)? => {
            let copy = copy_tree(source, &staging)?;
            set_owner_and_mode(&copy, initial_owner(in_image, user)?)?;
            copy
        }
        _ => {
            let current = fs::metadata(volume)?;
            let owner = initial_owner(in_image, user)?;
            let is_new = current.uid() == 0 && current.mode() & 0o777 == 0o700;
            // Root and readers must not take a shared volume from the user who writes to it.
            let takes_over = is_new || !read_only && owner.0 != 0;
            return if takes_over { set_owner_and_mode(volume, owner) } else { Ok(()) };
        }
    };
    syncfs(File::open(&staging)?)?;
    fs::rename(filled, &complete)?;
    fs::remove_dir_all(&staging)?;
    sync_parent(&complete)?;
    move_into(volume, &complete)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

/// Moves the entries, the owner and the mode of `source` to a volume. It overwrites nothing that a
/// running container has written meanwhile.
fn move_into(volume: &Path, source: &Path) -> io::Result<()> {
    let dir = fs::metadata(source)?;
    set_owner_and_mode(volume, (dir.uid(), dir.gid(), dir.permissions()))?;
    for entry in fs::read_dir(source)?.collect::<io::Result<Vec<_>>>()? {
        let target = volume.join(entry.file_name());
        match renameat_with(CWD, entry.path(), CWD, target, RenameFlags::NOREPLACE) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => {}
            Err(e) => return Err(e.into()),
        }
    }
    File::open(volume)?.sync_all()?;
    fs::remove_dir_all(source)?;
    sync_parent(source)
}

/// Copies a directory into `dir` with owners and times, and returns the copy's path.
fn copy_tree(source: &Path, dir: &Path) -> io::Result<PathBuf> {
    fs::create_dir_all(dir)?;
    let copy = dir.join(CONTENT_ENTRY);
    let mut command = Command::new("cp");
    let output = command.args(["--archive", "--reflink=auto"]).arg(source).arg(&copy).output()?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("cannot copy the image's files: {}", reason.trim())));
    }
    Ok(copy)
}

/// Returns the owner and the mode of the image's directory. If that directory is missing or belongs
/// to root, the container's user is the owner.
fn initial_owner(in_image: Option<&Path>, user: &User) -> io::Result<(u32, u32, Permissions)> {
    let image_metadata = in_image.map(fs::metadata).transpose()?;
    let owner =
        image_metadata.as_ref().filter(|dir| dir.uid() != 0).map(|dir| (dir.uid(), dir.gid()));
    let (uid, gid) = owner.unwrap_or((user.uid, user.gid));
    Ok((uid, gid, image_metadata.map_or(Permissions::from_mode(0o755), |dir| dir.permissions())))
}

fn set_owner_and_mode(dir: &Path, (uid, gid, mode): (u32, u32, Permissions)) -> io::Result<()> {
    chown(dir, Some(uid), Some(gid))?;
    fs::set_permissions(dir, mode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_directory_of_an_image_is_not_absent() {
        let image = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("data", image.path().join("data")).unwrap();
        assert!(image_dir(image.path(), "/none").unwrap().is_none());
        assert!(image_dir(image.path(), "/data").is_err());
    }
}
