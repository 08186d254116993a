//! Merges a project's changed files into their volume, as [`synod_oci::project_files`] decides.
//!
//! **Invariants**
//! - No link in the volume is followed, whatever a running container does meanwhile.
//! - The marker is written after the files are durable, so the next start completes an interrupted merge.
//! - A mounted file keeps its inode, because other containers may have it mounted.

use crate::ContainerTask;
use crate::mounts::unpack_content;
use rustix::fs::{
    self as sys, AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, XattrFlags, openat2,
};
use rustix::io::Errno;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown, lchown};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use synod_jobs_images::{Archive, Registry};
use synod_oci::Content;
use synod_oci::project_files::{
    Change, Comparison, Entry, EntryKind, Listing, Marker, Merge, ProjectFiles, Proposal, Step,
    Tree, has_same_files, merge, paths_to_read,
};

/// The extended attribute of a volume's directory that holds its [`Marker`]. Backups, moves and
/// standbys copy it with the files.
const MARKER: &str = "user.synod.project_files";
const MARKER_BYTES_MAX: usize = 4 << 10;
/// The extension of the directory, next to a volume's, into which the new files are unpacked.
const STAGING: &str = "merge";
/// The conflicts that an error names.
const NAMES_MAX: usize = 5;

/// The directory of a volume.
pub(crate) struct Volume<'a> {
    path: &'a Path,
    root: File,
}

fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or((".", path))
}

/// Returns a path that leads into an open directory, even if its name now leads elsewhere.
fn path_in(dir: &File, name: &str) -> PathBuf {
    format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()).into()
}

fn read_tree(
    registry: Option<&Registry>,
    content: Option<&Content>,
    file: Option<&str>,
) -> io::Result<Tree> {
    let Some(content) = content else { return Ok(Tree::new()) };
    let registry = registry.ok_or_else(|| io::Error::other("the registry is unknown"))?;
    Archive::read_tree(registry.layer(&Registry::content_blob(content)?), file)
}

/// The base of a restored volume may be older than all kept releases. Without a base, a merge only adds files.
fn read_base(
    registry: Option<&Registry>,
    content: Option<&Content>,
    file: Option<&str>,
) -> io::Result<Tree> {
    match read_tree(registry, content, file) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(Tree::new()),
        tree => tree,
    }
}

/// Says what a merge would do to the volume in `dir`, and changes nothing.
pub fn compare_project_files(
    dir: &Path,
    Proposal { files, tree, is_partial, listing }: &Proposal,
    registry: &Registry,
) -> io::Result<Comparison> {
    let volume = Volume::open(dir)?;
    let marker = volume.marker()?;
    let base = marker.as_ref().map_or(&files.seed, |marker| &marker.content).as_ref();
    if let Some(listing) = listing {
        let base = read_base(Some(registry), base, None)?;
        let mut deleted = volume.find_deleted(listing, &base)?;
        deleted.retain(|path| !files.preferences.leaves_out(path));

        let changes = deleted.into_iter().map(|path| (path, Change::Remove)).collect();
        return Ok(Comparison { marker, merge: Merge { changes, ..Merge::default() } });
    }

    let takes_local = !files.preferences.local.is_empty();
    if !is_partial && !takes_local && has_same_files(base, files.content.as_ref()) {
        return Ok(Comparison { marker, merge: Merge::default() });
    }

    let base = read_base(Some(registry), base.filter(|_| !is_partial), files.file.as_deref())?;
    let left_out = marker.as_ref().map(|marker| marker.left_out.clone()).unwrap_or_default();
    let base = left_out.reopen(&base, tree, &files.preferences);
    let merge = merge(&base, tree, &volume.read(&base, tree)?, &files.preferences);
    if !is_partial && !volume.can_be_marked() {
        return Err(io::Error::other(
            "its file system has no extended attributes, so its files cannot be updated: move the \
             volume to another machine, or mount the files with `:ro`",
        ));
    }
    Ok(Comparison { marker, merge })
}

impl Volume<'_> {
    pub fn open(path: &Path) -> io::Result<Volume<'_>> {
        Ok(Volume { path, root: File::open(path)? })
    }

    pub fn marker(&self) -> io::Result<Option<Marker>> {
        let mut value = [0; MARKER_BYTES_MAX];
        match sys::fgetxattr(&self.root, MARKER, &mut value) {
            // A container can overwrite the attribute, and then only loses the base.
            Ok(length) => Ok(synod_facts::if_readable(&value[..length])),
            Err(Errno::NODATA | Errno::NOTSUP | Errno::RANGE) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }

    fn can_be_marked(&self) -> bool {
        sys::fgetxattr(&self.root, MARKER, &mut [0; 1]) != Err(Errno::NOTSUP)
    }

    fn mark(&self, marker: &Marker) -> io::Result<()> {
        match sys::fsetxattr(&self.root, MARKER, &serde_json::to_vec(marker)?, XattrFlags::empty())
        {
            // A deployment refuses to change the files of such a volume.
            Err(Errno::NOTSUP) => Ok(()),
            marked => marked.map_err(io::Error::from).and_then(|()| self.root.sync_all()),
        }
    }

    fn open_at(&self, path: &str, flags: OFlags) -> Result<File, Errno> {
        let flags = flags | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        let beneath = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        openat2(&self.root, path, flags, Mode::empty(), beneath).map(File::from)
    }

    /// Returns a handle, which has no effect on a pipe or a device, or `None` if nothing is there.
    fn find(&self, path: &str) -> io::Result<Option<File>> {
        match self.open_at(path, OFlags::PATH) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::NAMETOOLONG) => Ok(None),
            handle => Ok(Some(handle?)),
        }
    }

    /// Reads the entries that a merge looks at.
    fn read(&self, base: &Tree, local: &Tree) -> io::Result<Tree> {
        let mut found = Tree::new();
        for path in paths_to_read(base, local) {
            let Some(handle) = self.find(&path)? else { continue };
            let known = [base, local].map(|tree| tree.get(&path).map(|entry| &entry.kind));
            let entry = describe(&handle, known)?;

            if entry.kind == EntryKind::Directory && known[1] != Some(&EntryKind::Directory) {
                for child in fs::read_dir(path_in(&handle, "."))? {
                    let child = format!("{path}/{}", child?.file_name().to_string_lossy());
                    found.insert(child, Entry { kind: EntryKind::Other, mode: 0 });
                }
            }
            found.insert(path, entry);
        }
        Ok(found)
    }

    /// Returns the entries that have come from the project, and that its directories no longer have.
    fn find_deleted(&self, listing: &Listing, base: &Tree) -> io::Result<Vec<String>> {
        let unix_ms = |time: SystemTime| {
            time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
        };

        let mut deleted = Vec::new();
        for (dir, names) in &listing.directories {
            let Some(handle) = self.find(if dir.is_empty() { "." } else { dir })? else { continue };
            if !handle.metadata()?.is_dir() {
                continue;
            }

            for entry in fs::read_dir(path_in(&handle, "."))? {
                let entry = entry?;
                let name = entry.file_name().to_string_lossy().into_owned();
                if names.contains(&name) || name == ".git" {
                    continue;
                }

                let found = match entry.metadata() {
                    Err(e) if e.kind() == ErrorKind::NotFound => continue,
                    found => found?,
                };
                let path = Path::new(dir).join(name).to_string_lossy().into_owned();
                let created_ms = found.created().ok().map(unix_ms);
                let is_original = base.contains_key(&path)
                    || listing.is_original(created_ms, unix_ms(found.modified()?));

                // Sockets and pipes come and go with their programs.
                if is_original && (found.is_file() || found.is_dir() || found.is_symlink()) {
                    deleted.push(path);
                }
            }
        }
        Ok(deleted)
    }

    /// Brings the volume up to date for a container that mounts it at `target`.
    pub fn update(
        &self,
        files: &ProjectFiles,
        target: &str,
        task: &ContainerTask,
    ) -> io::Result<()> {
        let marker = self.marker()?;
        let is_empty = fs::read_dir(self.path)?.next().is_none();
        let mut next_marker = files.next_marker(marker.as_ref(), task.job_checksum);

        let (base, preferences, is_strict) =
            match files.step(marker.as_ref(), task.job_checksum, is_empty) {
                Step::Leave => return Ok(()),
                Step::Mark => return self.mark(&next_marker),
                Step::Merge { base, preferences, is_strict } => (base, preferences, is_strict),
            };

        let file = files.file.as_deref();
        let base = read_base(task.registry.as_ref(), base.as_ref(), file)?;
        let local = read_tree(task.registry.as_ref(), files.content.as_ref(), file)?;

        let left_out = next_marker.left_out.after(&base, &local, &preferences);
        let base = next_marker.left_out.reopen(&base, &local, &preferences);
        next_marker.left_out = left_out;

        // The download comes first, so that a running container has little time to write unnoticed.
        let staging = self.path.with_extension(STAGING);
        let _ = fs::remove_dir_all(&staging);
        let staged = match &files.content {
            Some(content) => unpack_content(&staging, content, task)?,
            None => PathBuf::new(),
        };

        let merge = merge(&base, &local, &self.read(&base, &local)?, &preferences);
        let conflicts = Vec::from_iter(merge.conflicts.iter().take(NAMES_MAX).map(String::as_str));
        let conflicts = conflicts.join(", ");
        let applied = if is_strict && !conflicts.is_empty() {
            Err(io::Error::other(format!(
                "both the project and a container have changed {conflicts}. No file was replaced: \
                 deploy again, with --prefer-local or --prefer-volume"
            )))
        } else {
            self.apply(&merge, (&staged, file), target, task)
        };
        let _ = fs::remove_dir_all(&staging);
        applied?;

        if !conflicts.is_empty() {
            tracing::warn!(task = %task.name, file = conflicts, "kept files that a container has changed");
        }
        sys::syncfs(&self.root)?;
        self.mark(&next_marker)
    }

    fn apply(
        &self,
        merge: &Merge,
        (staged, file): (&Path, Option<&str>),
        target: &str,
        task: &ContainerTask,
    ) -> io::Result<()> {
        // A renamed file whose contents a power cut has lost would look like a container's write.
        sys::syncfs(&self.root)?;

        let is_removal = |(_, change): &(&String, &Change)| **change == Change::Remove;
        let removals = merge.changes.iter().rev().filter(is_removal);
        for (path, change) in removals.chain(merge.changes.iter().filter(|it| !is_removal(it))) {
            // Replacing a mount point would detach the mount from the containers that still run.
            let inside = format!("{target}/{path}");
            let is_file = file == Some(path.as_str());
            let is_mounted = is_file || task.options.mounts.iter().any(|it| it.path == inside);

            let done = match change {
                Change::Remove if is_mounted => Ok(()),
                Change::Remove => self.remove(path),
                Change::Put if is_file => self.put(path, staged, is_mounted),
                Change::Put => self.put(path, &staged.join(path), is_mounted),
                Change::SetMode(mode) => self.set_mode(path, *mode),
            };
            done.map_err(|e| io::Error::new(e.kind(), format!("{path}: {e}")))?;
        }
        Ok(())
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let (parent, name) = split(path);
        let parent = self.open_at(parent, OFlags::DIRECTORY)?;

        let removed = match sys::unlinkat(&parent, name, AtFlags::empty()) {
            Err(Errno::ISDIR) => sys::unlinkat(&parent, name, AtFlags::REMOVEDIR),
            removed => removed,
        };
        match removed {
            Ok(()) | Err(Errno::NOENT | Errno::NOTEMPTY) => Ok(()),
            Err(e) => Err(e.into()),
        }
    }

    fn set_mode(&self, path: &str, mode: u32) -> io::Result<()> {
        match self.find(path)? {
            Some(handle) if !handle.metadata()?.is_symlink() => {
                fs::set_permissions(reopened(&handle), Permissions::from_mode(mode))
            }
            _ => Ok(()),
        }
    }

    fn put(&self, path: &str, source: &Path, is_mounted: bool) -> io::Result<()> {
        let (parent, name) = split(path);
        let parent = self.open_at(parent, OFlags::DIRECTORY)?;
        let new = fs::symlink_metadata(source)?;

        if let Some(handle) = self.find(path)? {
            let old = handle.metadata()?;
            if old.is_file() && new.is_file() && is_mounted {
                let mut file = File::options().write(true).open(reopened(&handle))?;
                let length = io::copy(&mut File::open(source)?, &mut file)?;
                file.set_len(length)?;
                return file.set_permissions(new.permissions());
            } else if old.is_file() && new.is_file() {
                // An entrypoint may have given the file to the user who runs the program.
                lchown(source, Some(old.uid()), Some(old.gid()))?;
            } else if old.is_dir() {
                fs::remove_dir_all(path_in(&parent, name))?;
            } else {
                sys::unlinkat(&parent, name, AtFlags::empty())?;
            }
        }

        if !new.is_dir() {
            return Ok(sys::renameat(CWD, source, &parent, name)?);
        }
        sys::mkdirat(&parent, name, Mode::RWXU)?;
        let dir = self.open_at(path, OFlags::DIRECTORY)?;
        fchown(&dir, Some(new.uid()), Some(new.gid()))?;
        dir.set_permissions(new.permissions())
    }
}

/// Returns a path to the file of a handle.
pub(crate) fn reopened(handle: &File) -> PathBuf {
    format!("/proc/self/fd/{}", handle.as_raw_fd()).into()
}

/// Describes an entry. A file is read only if it has the size of one of the `known` ones.
fn describe(handle: &File, known: [Option<&EntryKind>; 2]) -> io::Result<Entry> {
    let metadata = handle.metadata()?;
    let has_size = |kind| matches!(kind, &EntryKind::File { size, .. } if size == metadata.len());

    let kind = match FileType::from_raw_mode(metadata.mode()) {
        FileType::Directory => EntryKind::Directory,
        FileType::RegularFile if known.into_iter().flatten().any(has_size) => {
            Archive::describe_file(File::open(reopened(handle))?)?
        }
        FileType::RegularFile => EntryKind::File { size: metadata.len(), hash: String::new() },
        FileType::Symlink => {
            let target = sys::readlinkat(handle, "", Vec::new())?.to_string_lossy().into_owned();
            return Ok(Entry { kind: EntryKind::Link { target }, mode: 0 });
        }
        _ => EntryKind::Other,
    };
    Ok(Entry { kind, mode: metadata.mode() & 0o7777 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn link_of_a_container_leads_nowhere() {
        let dir = tempfile::tempdir().unwrap();
        let [data, outside] = ["data", "outside"].map(|name| dir.path().join(name));
        fs::create_dir(&data).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("page"), "the machine's").unwrap();
        fs::write(dir.path().join("new"), "the project's").unwrap();
        symlink(&outside, data.join("dir")).unwrap();
        symlink(outside.join("page"), data.join("page")).unwrap();
        let volume = Volume::open(&data).unwrap();

        assert!(volume.find("dir/page").unwrap().is_none());
        assert!(volume.remove("dir/page").is_err());
        assert!(volume.put("dir/page", &dir.path().join("new"), true).is_err());
        volume.put("page", &dir.path().join("new"), true).unwrap();

        assert_eq!(fs::read_to_string(data.join("page")).unwrap(), "the project's");
        assert_eq!(fs::read_to_string(outside.join("page")).unwrap(), "the machine's");
    }
}
