//! Applies a stream to new directories, which nothing else may use meanwhile.

mod delta;
pub(crate) mod scrub;
pub(crate) mod standby;
mod verify;

use crate::format::{Attributes, Decoder, Record, at_path, damaged};
use crate::{os, xattrs};
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

/// Applies a stream to empty directories, by volume name, and skips its other volumes. The result is
/// durable. `on_checkpoint` is called when everything before a checkpoint is.
pub fn extract(
    input: impl Read,
    dirs: &BTreeMap<String, PathBuf>,
    on_checkpoint: &mut dyn FnMut() -> io::Result<()>,
) -> io::Result<()> {
    let mut trees = BTreeMap::new();
    for (name, dir) in dirs {
        trees.insert(
            name.as_bytes(),
            Tree { root: File::open(dir)?, dirs: BTreeMap::new(), file: None },
        );
    }
    let sync = |trees: &BTreeMap<_, Tree>| {
        trees.values().try_for_each(|tree| os::sync_file_system(&tree.root))
    };
    let mut decoder = Decoder::new(input)?;
    let mut current = Vec::new();
    loop {
        match decoder.read()? {
            Record::End => break,
            Record::Volume(name) => current = name,
            Record::Checkpoint => {
                sync(&trees)?;
                on_checkpoint()?;
            }
            record => trees.get_mut(&current[..]).map_or(Ok(()), |tree| tree.apply(record))?,
        }
    }
    for (name, tree) in &trees {
        tree.finish().map_err(|e| at_path(name, e))?;
    }
    Ok(sync(&trees)?)
}

/// One volume's directory.
struct Tree {
    root: File,
    /// The attributes of the directories. They are set last, because adding an entry needs write
    /// permission and changes the time.
    dirs: BTreeMap<Vec<u8>, Attributes>,
    /// The file that is being written.
    file: Option<(File, Attributes)>,
}

/// A name in an open directory.
struct Place<'a> {
    dir: File,
    name: &'a [u8],
}

fn open_dir(parent: &File, name: &[u8]) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::RDONLY | OFlags::CLOEXEC;
    Ok(fs::openat(parent, name, flags, Mode::empty())?.into())
}

impl Place<'_> {
    fn kind(&self) -> io::Result<Option<FileType>> {
        match fs::statat(&self.dir, self.name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => Ok(None),
            found => Ok(Some(FileType::from_raw_mode(found?.st_mode))),
        }
    }

    fn remove(&self) -> io::Result<()> {
        match self.kind()? {
            Some(FileType::Directory) => {
                let dir = os::path_of(&self.dir)?;
                std::fs::remove_dir_all(dir.join(OsStr::from_bytes(self.name)))
            }
            Some(_) => Ok(fs::unlinkat(&self.dir, self.name, AtFlags::empty())?),
            None => Ok(()),
        }
    }

    fn open_file(&self, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(fs::openat(&self.dir, self.name, flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    /// Creates a symbolic link, a FIFO or a device.
    fn create_special(&self, attributes: &Attributes) -> io::Result<()> {
        let (Place { dir, name }, kind) = (self, os::file_type(attributes.mode));
        if kind == FileType::Symlink {
            fs::symlinkat(&attributes.target[..], dir, *name)?;
        } else {
            os::create_node(dir, name, kind, attributes.device)?;
        }
        let (uid, gid) = owner(attributes);
        if_permitted(fs::chownat(dir, *name, uid, gid, AtFlags::SYMLINK_NOFOLLOW))?;
        if kind != FileType::Symlink {
            xattrs::replace(&self.open_file(os::HANDLE)?, &attributes.xattrs)?;
            fs::chmodat(dir, *name, os::permissions(attributes.mode), AtFlags::empty())?;
        }
        Ok(fs::utimensat(dir, *name, &times(attributes), AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

impl Tree {
    fn place<'a>(&self, path: &'a [u8]) -> io::Result<Place<'a>> {
        let mut names = path.split(|byte| *byte == b'/');
        if names.clone().any(|name| matches!(name, b"" | b"." | b"..")) {
            return Err(damaged("a path leaves the volume"));
        }
        let name = names.next_back().unwrap_or_default();
        let dir = names.try_fold(self.root.try_clone()?, |dir, name| open_dir(&dir, name))?;
        Ok(Place { dir, name })
    }

    /// Removes an entry, and returns its place.
    fn clear<'a>(&mut self, path: &'a [u8]) -> io::Result<Place<'a>> {
        self.dirs.remove(path);
        let place = self.place(path)?;
        place.remove().map(|()| place)
    }

    fn apply(&mut self, record: Record) -> io::Result<()> {
        let no_file = || damaged("data belongs to no file");
        match record {
            Record::Entry(path, attributes) => {
                self.create(&path, attributes).map_err(|e| at_path(&path, e))
            }
            Record::Patch(path, attributes) => {
                self.reopen(&path, attributes).map_err(|e| at_path(&path, e))
            }
            Record::Data(offset, bytes) => {
                self.file.as_ref().ok_or_else(no_file)?.0.write_all_at(&bytes, offset)
            }
            Record::Close(length) => {
                let (file, attributes) = self.file.take().ok_or_else(no_file)?;
                file.set_len(length)?;
                set_attributes(&file, &attributes)
            }
            Record::Link(path, target) => {
                let from = self.place(&target)?;
                let to = self.clear(&path)?;
                Ok(fs::linkat(&from.dir, from.name, &to.dir, to.name, AtFlags::empty())?)
            }
            Record::Remove(path) => match self.clear(&path) {
                // It has gone with a parent that was removed or replaced.
                Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                    Ok(())
                }
                cleared => cleared.map(drop).map_err(|e| at_path(&path, e)),
            },
            Record::End | Record::Volume(_) | Record::Checkpoint => Ok(()),
        }
    }

    fn create(&mut self, path: &[u8], attributes: Attributes) -> io::Result<()> {
        match os::file_type(attributes.mode) {
            FileType::Directory => {
                if !path.is_empty() && self.place(path)?.kind()? != Some(FileType::Directory) {
                    let Place { dir, name } = self.clear(path)?;
                    fs::mkdirat(dir, name, Mode::RWXU)?;
                }
                self.dirs.insert(path.into(), attributes);
            }
            FileType::RegularFile => {
                let file = self.clear(path)?.open_file(OFlags::CREATE | OFlags::EXCL)?;
                self.file = Some((file, attributes));
            }
            _ => self.clear(path)?.create_special(&attributes)?,
        }
        Ok(())
    }

    fn reopen(&mut self, path: &[u8], attributes: Attributes) -> io::Result<()> {
        let place = self.place(path)?;
        if place.kind()? != Some(FileType::RegularFile) {
            return Err(damaged("it changes a file that it has not created"));
        }
        fs::chmodat(&place.dir, place.name, Mode::RUSR | Mode::WUSR, AtFlags::empty())?;
        self.file = Some((place.open_file(OFlags::empty())?, attributes));
        Ok(())
    }

    fn finish(&self) -> io::Result<()> {
        let root = self
            .dirs
            .get(&b""[..])
            .ok_or_else(|| io::Error::other("the copy lacks this volume"))?;
        for (path, attributes) in self.dirs.iter().rev().filter(|(path, _)| !path.is_empty()) {
            let Place { dir, name } = self.place(path)?;
            set_attributes(&open_dir(&dir, name)?, attributes)?;
        }
        set_attributes(&self.root, root)
    }
}

fn owner(attributes: &Attributes) -> (Option<Uid>, Option<Gid>) {
    (Some(Uid::from_raw(attributes.uid)), Some(Gid::from_raw(attributes.gid)))
}

fn times(Attributes { modified, .. }: &Attributes) -> Timestamps {
    let time = Timespec { tv_sec: modified.0, tv_nsec: modified.1 };
    Timestamps { last_access: time, last_modification: time }
}

/// As with tar, the files that another user than root extracts belong to that user.
pub(crate) fn if_permitted(result: rustix::io::Result<()>) -> io::Result<()> {
    match result {
        Err(Errno::PERM) if !rustix::process::geteuid().is_root() => Ok(()),
        result => Ok(result?),
    }
}

fn set_attributes(file: &File, attributes: &Attributes) -> io::Result<()> {
    // A change of the owner clears setuid bits and capabilities, so it comes first.
    let (uid, gid) = owner(attributes);
    if_permitted(fs::fchown(file, uid, gid))?;
    xattrs::replace(file, &attributes.xattrs)?;
    fs::fchmod(file, os::permissions(attributes.mode))?;
    Ok(fs::futimens(file, &times(attributes))?)
}
