//! Unpacks the layers of an image into a folder.
//!
//! **Invariants**
//! - Nothing outside the folder is read or written, whatever names and links a layer has: the system
//!   looks up each path as if the folder were the root.
//! - A layer that is not what its digest says is an error. Who calls this throws the folder away then.

use ring::digest::{Context, SHA256};
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, ResolveFlags, Uid};
use rustix::io::Errno;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use synod_disk::{Claim, Class};
use synod_oci::{Descriptor, Digest};
use tar::{Archive, Entry, EntryType};

/// Files of one layer, and bytes of a whole image when it is unpacked.
const ENTRIES_MAX: usize = 1_000_000;
pub const BYTES_MAX: u64 = 64 << 30;
/// The longest file name or link target, in bytes: Linux's `PATH_MAX`.
const PATH_MAX: usize = 4_096;
/// The most bytes that describe one file: long names, extended attributes and the map of a sparse file.
const HEADERS_MAX: u64 = 1 << 20;
/// The most bytes in all paths of one layer, which are kept in memory while it is unpacked.
const PATHS_MAX: usize = 256 << 20;
/// Bytes of an archive between two checks of the disk, and the space that they can take: a directory
/// has 512 bytes in the archive, and a block of 4 KiB on the disk.
const STEP: usize = 512 << 10;
const STEP_ON_DISK: u64 = 8 * STEP as u64;
/// Bytes that are read at once.
const READ: usize = 256 << 10;
/// What says that a file of a lower layer is gone begins so; this one says it of all that is in its folder.
const GONE: &[u8] = b".wh.";
const ALL_GONE: &[u8] = b".wh..wh..opq";
/// Attributes that are kept: what a program may do, and what users have set.
const ATTRIBUTES: [&str; 2] = ["security.capability", "user."];
const IN_ARCHIVES: &str = "SCHILY.xattr.";

/// How paths are looked up.
const INSIDE: ResolveFlags = ResolveFlags::IN_ROOT.union(ResolveFlags::NO_MAGICLINKS);
/// The mode of folders that no layer names. This process may make its own for its user alone.
const FOLDER: Mode = Mode::from_raw_mode(0o755);
/// What is read of an image's list of users, bytes.
const TEXT_MAX: u64 = 1 << 20;

/// Counts and sums up what is read.
struct Summed<R> {
    source: R,
    sum: Context,
    size: u64,
}

impl<R: Read> Read for Summed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        self.sum.update(&buffer[..count]);
        self.size += count as u64;
        Ok(count)
    }
}

/// Fails when its allowance is used up. The `tar` crate reads headers of any size into memory.
struct Metered<'a, R> {
    source: R,
    allowance: &'a Cell<u64>,
}

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        let left = self.allowance.get().checked_sub(count as u64).ok_or_else(|| {
            let most = HEADERS_MAX >> 20;
            invalid(format!("the name and attributes of a file take more than {most} MiB"))
        })?;
        self.allowance.set(left);
        Ok(count)
    }
}

/// Yields an archive's bytes only while the disk has room for them.
struct Budgeted<'a, R> {
    archive: R,
    dir: &'a Path,
    claim: Option<Claim>,
    /// Bytes that may be read before the next claim.
    left: usize,
}

impl<R: Read> Read for Budgeted<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.left == 0 {
            self.claim.take();
            self.claim.replace(synod_disk::claim(self.dir, Class::Bulk, STEP_ON_DISK)?);
            self.left = STEP;
        }
        let most = buffer.len().min(self.left);
        let count = self.archive.read(&mut buffer[..most])?;
        self.left -= count;
        Ok(count)
    }
}

/// Refuses content that is not what a manifest names.
pub fn check(digest: &Digest, content: &[u8]) -> io::Result<()> {
    let mut sum = Context::new(&SHA256);
    sum.update(content);
    compare(digest, sum)
}

fn compare(wanted: &Digest, sum: Context) -> io::Result<()> {
    let found = Digest::of(sum.finish().as_ref());
    match found == *wanted {
        true => Ok(()),
        false => Err(invalid(format!("{wanted} has other bytes: their digest is {found}"))),
    }
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why.into())
}

/// Unpacks a layer over those that are in the folder. `left`: bytes that the image may still take.
pub fn layer(root: &Path, from: &Descriptor, source: impl Read, left: &mut u64) -> io::Result<()> {
    let mut summed = Summed { source, sum: Context::new(&SHA256), size: 0 };
    let fd = fs::open(root, OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    let mut layer = Layer { root: fd, added: BTreeSet::new(), added_bytes: 0, left };
    layer.unpack(Budgeted { archive: archive(&mut summed)?, dir: root, claim: None, left: 0 })?;
    // An archive ends before its file does.
    io::copy(&mut summed, &mut io::sink())?;
    if summed.size != from.size {
        return Err(invalid(format!(
            "{} has {} bytes, not {}",
            from.digest, summed.size, from.size
        )));
    }
    compare(&from.digest, summed.sum)
}

/// The text of a small file of an image, as its programs would find it.
pub fn read_inside(root: &Path, path: &str) -> io::Result<String> {
    let root = fs::open(root, OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    // A pipe must not make anybody wait.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = fs::openat2(root, path, flags, Mode::empty(), INSIDE)?;
    let mut text = Vec::new();
    File::from(file).take(TEXT_MAX).read_to_end(&mut text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// What is in a layer's file: its first bytes say how it was compressed.
fn archive<'a>(source: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut source = BufReader::with_capacity(READ, source);
    let head = source.fill_buf()?;
    let is_gzip = head.starts_with(&[0x1f, 0x8b]);
    // A frame with content, or one to be skipped.
    let is_zstd = head.starts_with(&[0x28, 0xb5, 0x2f, 0xfd])
        || head.get(1..4) == Some(&[0x2a, 0x4d, 0x18]) && head[0] & 0xf0 == 0x50;
    Ok(match (is_gzip, is_zstd) {
        (true, _) => Box::new(flate2::bufread::MultiGzDecoder::new(source)),
        (_, true) => Box::new(synod_zstd::Frames::new(source)),
        _ => Box::new(source),
    })
}

/// A layer that is being unpacked.
struct Layer<'a> {
    root: OwnedFd,
    /// What it has brought, with the folders around it.
    added: BTreeSet<PathBuf>,
    /// The length of those paths together.
    added_bytes: usize,
    left: &'a mut u64,
}

/// A name in an open folder.
struct Place {
    folder: OwnedFd,
    name: OsString,
}

impl Place {
    /// A way to it for functions that take paths; they do not follow it if it is a link.
    fn path(&self) -> PathBuf {
        Path::new("/proc/self/fd").join(self.folder.as_raw_fd().to_string()).join(&self.name)
    }

    fn is_folder(&self) -> io::Result<Option<bool>> {
        match fs::statat(&self.folder, &self.name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(found) => Ok(Some(FileType::from_raw_mode(found.st_mode) == FileType::Directory)),
            Err(Errno::NOENT) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }

    fn remove(&self) -> io::Result<()> {
        match self.is_folder()? {
            Some(true) => std::fs::remove_dir_all(self.path()),
            Some(false) => Ok(fs::unlinkat(&self.folder, &self.name, AtFlags::empty())?),
            None => Ok(()),
        }
    }
}

/// A path of an archive, without what means nothing.
fn plain(path: &Path) -> io::Result<PathBuf> {
    let mut plain = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => plain.push(name),
            Component::CurDir | Component::RootDir => {}
            Component::ParentDir | Component::Prefix(_) => {
                return Err(invalid(format!("{path:?} leads out of the image")));
            }
        }
    }
    Ok(plain)
}

impl Layer<'_> {
    fn unpack(&mut self, source: impl Read) -> io::Result<()> {
        let allowance = Cell::new(HEADERS_MAX);
        let mut archive = Archive::new(Metered { source, allowance: &allowance });
        for (number, entry) in archive.entries()?.enumerate() {
            let mut entry = entry?;
            let link_length = entry.link_name_bytes().map_or(0, |target| target.len());
            if entry.path_bytes().len().max(link_length) > PATH_MAX {
                return Err(invalid(format!("a file name has more than {PATH_MAX} bytes")));
            }
            let path = plain(&entry.path()?)?;
            if number >= ENTRIES_MAX || self.added.len() > ENTRIES_MAX {
                return Err(invalid(format!("a layer has more than {ENTRIES_MAX} files")));
            }
            if self.added_bytes > PATHS_MAX {
                let most = PATHS_MAX >> 20;
                return Err(invalid(format!(
                    "the file names of a layer take more than {most} MiB"
                )));
            }
            let kind = entry.header().entry_type();
            if matches!(kind, EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse) {
                // Contents go to the disk, and count against the size of the image.
                allowance.set(u64::MAX);
            }
            let done = self.take(&path, &mut entry);
            allowance.set(HEADERS_MAX);
            done.map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))?;
        }
        Ok(())
    }

    /// Opens a folder as the image's programs would find it.
    fn open(&self, path: &Path) -> io::Result<OwnedFd> {
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        let flags = OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC;
        Ok(fs::openat2(&self.root, path, flags, Mode::empty(), INSIDE)?)
    }

    /// The same; what is missing of it is made.
    fn make(&self, path: &Path) -> io::Result<OwnedFd> {
        match self.open(path) {
            Err(e) if e.kind() == ErrorKind::NotFound => {}
            opened => return opened,
        }
        let (Some(above), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(ErrorKind::NotFound.into());
        };
        let above = self.make(above)?;
        match fs::mkdirat(&above, name, FOLDER) {
            Err(e) if e != Errno::EXIST => Err(e.into()),
            Err(_) => self.open(path),
            Ok(()) => {
                let folder = self.open(path)?;
                fs::fchmod(&folder, FOLDER)?;
                Ok(folder)
            }
        }
    }

    fn take(&mut self, path: &Path, entry: &mut Entry<'_, impl Read>) -> io::Result<()> {
        let kind = entry.header().entry_type();
        let above = path.parent().unwrap_or(Path::new(""));
        let Some(name) = path.file_name() else {
            // The image's own folder.
            return self.keep(&self.open(path)?, entry);
        };
        if kind == EntryType::XGlobalHeader {
            return Ok(());
        }
        if name.as_bytes().starts_with(GONE) {
            return self.forget(above, name);
        }
        let place = Place { folder: self.make(above)?, name: name.to_owned() };
        for folder in path.ancestors() {
            if !self.added.insert(folder.to_owned()) {
                break;
            }
            self.added_bytes += folder.as_os_str().len();
        }
        if kind != EntryType::Directory || place.is_folder()? == Some(false) {
            place.remove()?;
        }
        match kind {
            EntryType::Directory => {
                match fs::mkdirat(&place.folder, name, Mode::from_raw_mode(0o755)) {
                    Err(e) if e != Errno::EXIST => return Err(e.into()),
                    _ => {}
                }
                let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let folder = fs::openat(&place.folder, name, flags, Mode::empty())?;
                self.keep(&folder, entry)
            }
            EntryType::Symlink => {
                let to = entry.link_name()?.ok_or_else(|| invalid("the link leads nowhere"))?;
                fs::symlinkat(&*to, &place.folder, name)?;
                own(&place, entry)
            }
            EntryType::Link => {
                let to = entry.link_name()?.ok_or_else(|| invalid("the link leads nowhere"))?;
                let to = plain(&to)?;
                let folder = self.open(to.parent().unwrap_or(Path::new("")))?;
                let file = to.file_name().unwrap_or(OsStr::new("."));
                Ok(fs::linkat(folder, file, &place.folder, name, AtFlags::empty())?)
            }
            EntryType::Char | EntryType::Block | EntryType::Fifo => special(&place, entry),
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                self.file(&place, entry)
            }
            other => Err(invalid(format!("a layer cannot have a file of the type {other:?}"))),
        }
    }

    fn file(&mut self, place: &Place, entry: &mut Entry<'_, impl Read>) -> io::Result<()> {
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::NOFOLLOW;
        let mode = Mode::from_raw_mode(0o600);
        let file = fs::openat(&place.folder, &place.name, flags | OFlags::CLOEXEC, mode)?;
        let mut file = File::from(file);
        let size = io::copy(&mut entry.take(*self.left + 1), &mut file)?;
        *self.left = self.left.checked_sub(size).ok_or_else(|| {
            let most = BYTES_MAX >> 30;
            invalid(format!("the image has more than {most} GiB when it is unpacked"))
        })?;
        self.keep(&file, entry)
    }

    /// Gives a file or a folder its owner, its mode and its attributes.
    fn keep(&self, file: &impl AsFd, entry: &mut Entry<'_, impl Read>) -> io::Result<()> {
        let (uid, gid) = owner(entry)?;
        fs::fchown(file, Some(uid), Some(gid))?;
        // Another owner takes some modes away.
        fs::fchmod(file, Mode::from_raw_mode(entry.header().mode()? & 0o7777))?;
        for attribute in entry.pax_extensions()?.into_iter().flatten() {
            let attribute = attribute?;
            let name = attribute.key().ok().and_then(|key| key.strip_prefix(IN_ARCHIVES));
            let name = name.filter(|name| ATTRIBUTES.iter().any(|known| name.starts_with(known)));
            let Some(name) = name else { continue };
            let flags = fs::XattrFlags::empty();
            match fs::fsetxattr(file, name, attribute.value_bytes(), flags) {
                // The file system has none.
                Ok(()) | Err(Errno::NOTSUP) => {}
                Err(e) => return Err(e.into()),
            }
        }
        Ok(())
    }

    /// Removes what lower layers have of a name, or all that they have in a folder.
    fn forget(&mut self, above: &Path, name: &OsStr) -> io::Result<()> {
        let folder = match self.open(above) {
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
            folder => folder?,
        };
        if name.as_bytes() == ALL_GONE {
            return self.forget_all(above, folder);
        }
        // Others with this beginning are notes of who made the layer.
        let gone = OsStr::from_bytes(&name.as_bytes()[GONE.len()..]);
        match gone.as_bytes() {
            b"" | b"." | b".." => Err(invalid("it names no file")),
            other if other.starts_with(GONE) => Ok(()),
            _ => Place { folder, name: gone.to_owned() }.remove(),
        }
    }

    /// Removes what is there from lower layers, but not what came with this one.
    fn forget_all(&self, path: &Path, folder: OwnedFd) -> io::Result<()> {
        let mut names = Vec::new();
        for entry in fs::Dir::read_from(&folder)? {
            let name = OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned();
            names.extend((name != "." && name != "..").then_some(name));
        }
        for name in names {
            let (path, folder) = (path.join(&name), folder.try_clone()?);
            let place = Place { folder, name };
            if !self.added.contains(&path) {
                place.remove()?;
            } else if place.is_folder()? == Some(true) {
                self.forget_all(&path, self.open(&path)?)?;
            }
        }
        Ok(())
    }
}

fn owner(entry: &Entry<'_, impl Read>) -> io::Result<(Uid, Gid)> {
    let header = entry.header();
    let number = |id: u64| u32::try_from(id).map_err(|_| invalid(format!("owner {id}")));
    Ok((Uid::from_raw(number(header.uid()?)?), Gid::from_raw(number(header.gid()?)?)))
}

fn own(place: &Place, entry: &Entry<'_, impl Read>) -> io::Result<()> {
    let (uid, gid) = owner(entry)?;
    let flags = AtFlags::SYMLINK_NOFOLLOW;
    Ok(fs::chownat(&place.folder, &place.name, Some(uid), Some(gid), flags)?)
}

/// Pipes and devices.
fn special(place: &Place, entry: &Entry<'_, impl Read>) -> io::Result<()> {
    let header = entry.header();
    let kind = match header.entry_type() {
        EntryType::Char => FileType::CharacterDevice,
        EntryType::Block => FileType::BlockDevice,
        _ => FileType::Fifo,
    };
    let number = |number: io::Result<Option<u32>>| Ok::<_, io::Error>(number?.unwrap_or(0));
    let device = fs::makedev(number(header.device_major())?, number(header.device_minor())?);
    let mode = Mode::from_raw_mode(header.mode()? & 0o7777);
    match fs::mknodat(&place.folder, &place.name, kind, mode, device) {
        Ok(()) => {
            own(place, entry)?;
            Ok(fs::chmodat(&place.folder, &place.name, mode, AtFlags::empty())?)
        }
        // Programs find the usual devices in a /dev of their own.
        Err(Errno::PERM) if kind != FileType::Fifo => Ok(()),
        Err(e) => Err(e.into()),
    }
}

#[cfg(test)]
#[path = "unpack_tests.rs"]
mod tests;
