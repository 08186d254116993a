//! Copies a file or a directory through a tar stream, whose only top-level entry is [`CONTENT_ENTRY`].
//!
//! **Invariant**: unpacking writes only at or below the destination. It follows no link there,
//! whether the stream has created it or not, and creates no device, hard link or setuid file.

use crate::os;
use rustix::fs::{self, AtFlags, Dir, Gid, Mode, OFlags, Uid};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Write};
use std::mem::ManuallyDrop;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};
use std::time::{Duration, UNIX_EPOCH};
use synod_oci::CONTENT_ENTRY;
use tar::{Builder, Entry, EntryType, Header};

const DEPTH_MAX: usize = 256;
const PERMISSIONS: u32 = 0o777;

fn at(path: &Path, error: impl Into<io::Error>) -> io::Error {
    let error = error.into();
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// This process's descriptors, which stay reachable after a change of the root directory.
pub struct Descriptors(File);

impl Descriptors {
    /// Opens their directory.
    pub fn open() -> io::Result<Descriptors> {
        File::open(os::DESCRIPTORS).map(Descriptors)
    }
}

/// Writes archives.
pub struct Packer {
    descriptors: Descriptors,
}

/// Reads exactly a file's announced size.
struct Exactly(io::Take<File>);

impl Read for Exactly {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer)? {
            0 if self.0.limit() > 0 => Err(io::Error::other("the file shrank while it was read")),
            count => Ok(count),
        }
    }
}

impl Packer {
    /// Creates a packer.
    pub fn new() -> io::Result<Packer> {
        Ok(Packer { descriptors: Descriptors::open()? })
    }

    /// Packs what `path` leads to. Links below it stay links. `on_skip` gets the sockets, pipes and
    /// devices.
    pub fn pack(
        &self,
        path: &Path,
        out: &mut dyn Write,
        on_skip: &mut dyn FnMut(&Path),
    ) -> io::Result<()> {
        let top = fs::open(path, os::HANDLE, Mode::empty());
        let top = File::from(top.map_err(|e| at(path, e))?);
        if !top.metadata().is_ok_and(|top| top.is_dir() || top.is_file()) {
            return Err(at(path, io::Error::other("it is neither a file nor a directory")));
        }
        // Dropping a builder would give a failed archive a proper end.
        let mut archive = ManuallyDrop::new(Builder::new(out));
        self.add(&mut archive, &top, (path, Path::new(CONTENT_ENTRY)), on_skip)?;
        archive.finish()?;
        archive.get_mut().flush()
    }

    fn add(
        &self,
        archive: &mut Builder<&mut dyn Write>,
        handle: &File,
        (path, name): (&Path, &Path),
        on_skip: &mut dyn FnMut(&Path),
    ) -> io::Result<()> {
        let metadata = handle.metadata()?;
        let mut header = Header::new_gnu();
        header.set_metadata(&metadata);
        let open = || os::reopen(&self.descriptors.0, handle).map_err(|e| at(path, e));
        if metadata.is_file() {
            let data = Exactly(open()?.take(metadata.len()));
            return archive.append_data(&mut header, name, data).map_err(|e| at(path, e));
        }
        if metadata.is_symlink() {
            let target = os::link_target(handle)?;
            return archive.append_link(&mut header, name, OsStr::from_bytes(target.as_bytes()));
        }
        if !metadata.is_dir() {
            on_skip(path);
            return Ok(());
        }
        if name.iter().count() > DEPTH_MAX {
            return Err(at(path, io::Error::other(format!("it is over {DEPTH_MAX} levels deep"))));
        }
        archive.append_data(&mut header, name, io::empty())?;
        for entry in Dir::new(open()?)? {
            let entry = entry?;
            let child = OsStr::from_bytes(entry.file_name().to_bytes());
            let path = path.join(child);
            let name = name.join(child);
            match os::open_entry(handle, child.as_bytes()) {
                _ if child == "." || child == ".." => {}
                Ok(None) => on_skip(&path),
                Ok(Some(child)) => self.add(archive, &child, (&path, &name), on_skip)?,
                Err(Errno::NOENT) => {}
                Err(e) => return Err(at(&path, e)),
            }
        }
        Ok(())
    }
}

/// The place that an archive is unpacked to.
pub struct Destination {
    dir: File,
    /// The name of the top entry in `dir`. Without one, that entry is `dir` itself.
    name: Option<OsString>,
    /// Whether the path ends with a slash.
    needs_dir: bool,
    /// The user and group of the new files, if not this process's.
    owner: Option<(u32, u32)>,
}

fn open_dir(parent: &File, name: &OsStr) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::RDONLY | OFlags::CLOEXEC;
    Ok(fs::openat(parent, name, flags, Mode::empty())?.into())
}

impl Destination {
    /// Follows the rules of `cp -r`: if `path` is a directory, the copy is its child `name`, or with an
    /// empty name, is merged into it. Otherwise the copy is `path`.
    pub fn open(path: &Path, name: &OsStr, owner: Option<(u32, u32)>) -> io::Result<Destination> {
        if !name.is_empty() && Path::new(name).file_name() != Some(name) {
            return Err(io::Error::other(format!("{name:?} is not a file name")));
        }
        let (dir, name, needs_dir) = match (path.is_dir(), path.parent(), path.file_name()) {
            (false, Some(parent), Some(own)) => {
                (Path::new(".").join(parent), own, path.as_os_str().as_bytes().ends_with(b"/"))
            }
            _ => (path.to_owned(), name, false),
        };
        let opened = fs::open(&dir, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        let name = Some(name.to_owned()).filter(|name| !name.is_empty());
        Ok(Destination { dir: opened.map_err(|e| at(&dir, e))?.into(), name, needs_dir, owner })
    }

    /// Unpacks an archive. Each file is replaced whole or not at all. The end of the stream between two
    /// entries is no error, so the caller must learn otherwise whether the sender has finished.
    pub fn unpack(&self, input: impl Read, descriptors: &Descriptors) -> io::Result<()> {
        for entry in tar::Archive::new(input).entries()? {
            let mut entry = entry?;
            let path = entry.path()?.into_owned();
            let is_plain = path.components().all(|part| matches!(part, Component::Normal(_)));
            let Some(below) = path.strip_prefix(CONTENT_ENTRY).ok().filter(|_| is_plain) else {
                return Err(at(&path, io::Error::other("the path leaves the destination")));
            };
            let names: Vec<&OsStr> = self.name.as_deref().into_iter().chain(below).collect();
            let is_dir = entry.header().entry_type() == EntryType::Directory;
            let is_top = below.as_os_str().is_empty();
            let written = match names.split_last() {
                None if is_dir => Ok(()),
                Some((name, parents)) if is_dir || !is_top || !self.needs_dir => {
                    let top = self.dir.try_clone()?;
                    let dir = parents.iter().try_fold(top, |dir, name| open_dir(&dir, name));
                    dir.and_then(|dir| self.create(&dir, name, &mut entry, descriptors))
                }
                _ => Err(io::Error::other("no such directory")),
            };
            written.map_err(|e| at(&std::path::PathBuf::from_iter(names), e))?;
        }
        Ok(())
    }

    fn set_owner(&self, dir: &File, name: &OsStr) -> io::Result<()> {
        let Some((uid, gid)) = self.owner else { return Ok(()) };
        let uid = Some(Uid::from_raw(uid));
        let gid = Some(Gid::from_raw(gid));
        Ok(fs::chownat(dir, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?)
    }

    fn create(
        &self,
        dir: &File,
        name: &OsStr,
        entry: &mut Entry<'_, impl Read>,
        descriptors: &Descriptors,
    ) -> io::Result<()> {
        let mode = os::permissions(entry.header().mode()? & PERMISSIONS);
        if entry.header().entry_type() == EntryType::Directory {
            return match fs::mkdirat(dir, name, mode | Mode::RWXU) {
                Err(Errno::EXIST) => open_dir(dir, name).map(drop),
                created => created.map_err(Into::into).and_then(|()| self.set_owner(dir, name)),
            };
        }
        let nanos = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let partial = OsString::from(format!(".synod-cp-{nanos:x}"));
        let written = write_new(dir, &partial, mode, entry, descriptors).and_then(|()| {
            self.set_owner(dir, &partial)?;
            fs::renameat(dir, &partial, dir, name).map_err(|e| match e {
                Errno::BUSY => {
                    io::Error::other("it is a mounted file: change it with a deployment")
                }
                e => e.into(),
            })
        });
        if written.is_err() {
            let _ = fs::unlinkat(dir, &partial, AtFlags::empty());
        }
        written
    }
}

fn write_new(
    dir: &File,
    name: &OsStr,
    mode: Mode,
    entry: &mut Entry<'_, impl Read>,
    descriptors: &Descriptors,
) -> io::Result<()> {
    match (entry.header().entry_type(), entry.link_name()?.map(|target| target.into_owned())) {
        (EntryType::Symlink, Some(target)) => Ok(fs::symlinkat(target, dir, name)?),
        (EntryType::Regular, _) => {
            let open = |name: &OsStr, flags| {
                let flags = flags | OFlags::WRONLY | OFlags::CLOEXEC;
                fs::openat(dir, name, flags, Mode::RUSR | Mode::WUSR)
            };
            // A file without a name vanishes if this process is killed. Some file systems have none.
            let unnamed = os::UNNAMED.map_or(Err(Errno::NOTSUP), |flags| open(".".as_ref(), flags));
            let needs_name = unnamed.is_ok();
            let mut file =
                File::from(unnamed.or_else(|_| open(name, OFlags::CREATE | OFlags::EXCL))?);
            if io::copy(entry, &mut file)? != entry.size() {
                return Err(io::Error::other("the copy was cut off"));
            }
            fs::fchmod(&file, mode)?;
            let modified = UNIX_EPOCH.checked_add(Duration::from_secs(entry.header().mtime()?));
            modified.map_or(Ok(()), |time| file.set_modified(time))?;
            if needs_name {
                let number = file.as_raw_fd().to_string();
                fs::linkat(&descriptors.0, number, dir, name, AtFlags::SYMLINK_FOLLOW)?;
            }
            Ok(())
        }
        _ => Err(io::Error::other("only files, directories and symbolic links are copied")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    fn unpack(path: &Path, name: &str, archive: &[u8]) -> io::Result<()> {
        Destination::open(path, name.as_ref(), None)?.unpack(archive, &Descriptors::open()?)
    }

    /// Builds an archive without the checks of the tar crate.
    fn archive_of(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
        let mut archive = Builder::new(Vec::new());
        for (kind, name, target) in entries {
            let mut header = Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.as_old_mut().linkname[..target.len()].copy_from_slice(target.as_bytes());
            header.set_entry_type(*kind);
            header.set_mode(0o4755);
            header.set_size(0);
            header.set_cksum();
            archive.append(&header, io::empty()).unwrap();
        }
        archive.into_inner().unwrap()
    }

    #[test]
    fn copy_follows_the_rules_of_cp() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let long = format!("sub/{}", "n".repeat(200));
        std::fs::create_dir_all(path("from/sub")).unwrap();
        std::fs::write(path("from").join(&long), [7; 2_000]).unwrap();
        symlink("/missing", path("from/link")).unwrap();
        let pack = |name: &str| {
            let mut bytes = Vec::new();
            Packer::new().unwrap().pack(&path(name), &mut bytes, &mut |_| {}).unwrap();
            bytes
        };
        for (name, copy) in [("from", "to"), ("from", "to/from"), ("", "to")] {
            unpack(&path("to"), name, &pack("from")).unwrap();
            assert_eq!(std::fs::read(path(copy).join(&long)).unwrap(), [7; 2_000]);
            assert_eq!(path(copy).join("link").read_link().unwrap(), Path::new("/missing"));
        }
        let file = pack(&format!("from/{long}"));
        assert!(unpack(&path("missing/"), "file", &file).is_err());
        std::fs::create_dir(path("cut")).unwrap();
        assert!(unpack(&path("cut"), "file", &file[..1_000]).is_err());
        assert_eq!(path("cut").read_dir().unwrap().count(), 0);
    }

    #[test]
    fn file_has_no_name_while_it_is_written() {
        struct Observer<'a>(&'a Path);
        impl Read for Observer<'_> {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::Error::other(format!("{} files", self.0.read_dir()?.count())))
            }
        }
        let dir = tempfile::tempdir().unwrap();
        let mut header = Header::new_gnu();
        header.set_path(CONTENT_ENTRY).unwrap();
        header.set_mode(0o644);
        header.set_size(9);
        header.set_cksum();
        let input = header.as_bytes().chain(Observer(dir.path()));
        let destination = Destination::open(dir.path(), "a".as_ref(), None).unwrap();
        let error = destination.unpack(input, &Descriptors::open().unwrap()).unwrap_err();
        assert_eq!(error.to_string(), "a: 0 files");
    }

    #[test]
    fn no_archive_writes_outside_the_destination() {
        use EntryType::{Char, Directory, Link, Regular, Symlink};
        let dir = tempfile::tempdir().unwrap();
        let inside = dir.path().join("in");
        let outside = dir.path().join("out");
        std::fs::create_dir(&outside).unwrap();
        let out = outside.to_str().unwrap();
        let absolute = format!("{}/x", outside.display());
        let top = (Directory, "content", "");
        for entries in [
            &[top, (Regular, "content/../../out/x", "")][..],
            &[(Regular, &absolute, "")],
            &[(Regular, "sibling", "")],
            &[top, (Symlink, "content/a", out), (Regular, "content/a/x", "")],
            &[top, (Symlink, "content/a", out), (Directory, "content/a", "")],
            &[(Symlink, "content", out), (Regular, "content/x", "")],
            &[top, (Link, "content/a", out)],
            &[top, (Char, "content/a", "")],
        ] {
            std::fs::create_dir(&inside).unwrap();
            assert!(unpack(&inside, "copy", &archive_of(entries)).is_err(), "{entries:?}");
            assert!(inside.read_dir().unwrap().all(|e| e.unwrap().file_name() == "copy"));
            std::fs::remove_dir_all(&inside).unwrap();
        }
        let replaced = [top, (Symlink, "content/a", &absolute), (Regular, "content/a", "")];
        unpack(&inside, "", &archive_of(&replaced)).unwrap();
        let mode = inside.join("a").symlink_metadata().unwrap().permissions().mode();
        assert_eq!((mode, outside.read_dir().unwrap().count()), (0o100_755, 0));
    }
}
