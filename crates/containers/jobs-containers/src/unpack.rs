//! Unpacks image layers into a directory.
//!
//! **Invariants**
//! - Nothing outside the directory is read or written, whatever paths and links a layer contains:
//!   the kernel resolves each path with the directory as its root.
//! - A layer that does not match its digest is an error, and the caller then discards the
//!   directory.

use ring::digest::{Context, SHA256};
use rustix::fs::{
    self, AtFlags, FileType, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, Uid,
};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use synod_disk::{SpaceClaim, WriteClass};
use synod_oci::{Descriptor, Digest};
use synod_volume_archive::tar_reader::{Entry, TarReader, invalid};
use tar::EntryType;

/// The limits on entries per layer and on unpacked bytes per image.
const ENTRIES_MAX: usize = 1_000_000;
pub const BYTES_MAX: u64 = 64 << 30;
/// The maximum total length of a layer's paths, which stay in memory during unpacking.
const PATHS_MAX: usize = 256 << 20;
/// The number of archive bytes between disk space checks. They can take eight times as much space
/// on disk, since a directory takes 512 bytes in the archive and a 4 KiB block on disk.
const CLAIM_STEP: usize = 512 << 10;
const CLAIM_BYTES: u64 = 8 * CLAIM_STEP as u64;
/// The space that a directory takes on disk.
const DIR_BYTES: u64 = 4 << 10;
/// The read buffer size.
const READ_BUFFER_BYTES: usize = 256 << 10;
/// The whiteout prefix, which deletes a lower layer's file. The opaque whiteout below clears a
/// whole directory.
const WHITEOUT: &[u8] = b".wh.";
const OPAQUE_WHITEOUT: &[u8] = b".wh..wh..opq";
/// The extended attributes to preserve: file capabilities and user attributes.
const KEPT_XATTRS: [&str; 2] = ["security.capability", "user."];

/// Confines path resolution to the image's root.
const IN_ROOT: ResolveFlags = ResolveFlags::IN_ROOT.union(ResolveFlags::NO_MAGICLINKS);
/// The mode of implicit directories. It is set explicitly, because this process's umask may be
/// stricter.
const DIR_MODE: Mode = Mode::from_raw_mode(0o755);
/// The read limit for files such as the image's `passwd`, in bytes.
const TEXT_MAX: u64 = 1 << 20;

/// A reader that counts and hashes its input.
struct HashingReader<R> {
    source: R,
    hasher: Context,
    size: u64,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        self.size += count as u64;
        Ok(count)
    }
}

/// A reader that yields an archive's bytes only while it can claim disk space for them.
struct ClaimingReader<'a, R> {
    archive: R,
    dir: &'a Path,
    claim: Option<SpaceClaim>,
    /// Bytes that may be read before the next claim.
    remaining: usize,
}

impl<'a, R> ClaimingReader<'a, R> {
    fn new(archive: R, dir: &'a Path) -> Self {
        ClaimingReader { archive, dir, claim: None, remaining: 0 }
    }
}

impl<R: Read> Read for ClaimingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.remaining == 0 {
            self.claim.take();
            self.claim.replace(synod_disk::claim(self.dir, WriteClass::Bulk, CLAIM_BYTES)?);
            self.remaining = CLAIM_STEP;
        }
        let max = buffer.len().min(self.remaining);
        let count = self.archive.read(&mut buffer[..max])?;
        self.remaining -= count;
        Ok(count)
    }
}

fn compare_digest(expected: &Digest, hasher: Context) -> io::Result<()> {
    let found = Digest::from_sha256(hasher.finish().as_ref());
    if found == *expected {
        Ok(())
    } else {
        Err(invalid(format!("digest mismatch: expected {expected}, found {found}")))
    }
}

/// Where a layer is unpacked.
#[derive(Clone, Copy)]
pub struct Target<'a> {
    /// The tree of the layers below.
    pub root: &'a Path,
    /// A directory on the disk that takes the files, since `root` may be an overlay.
    pub disk: &'a Path,
}

impl<'a> Target<'a> {
    pub fn dir(dir: &'a Path) -> Target<'a> {
        Target { root: dir, disk: dir }
    }
}

/// Unpacks a layer. `remaining` is the image's remaining size budget in bytes.
pub fn apply_layer(
    Target { root, disk }: Target<'_>,
    descriptor: &Descriptor,
    source: impl Read,
    remaining: &mut u64,
) -> io::Result<()> {
    let mut reader = HashingReader { source, hasher: Context::new(&SHA256), size: 0 };
    let fd = fs::open(root, OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    let mut layer =
        Layer { root: fd, dir: disk, added: BTreeSet::new(), added_bytes: 0, remaining };
    layer.unpack(ClaimingReader::new(decompress(&mut reader)?, disk))?;
    // Read the bytes after the end of the archive, so that the digest covers them.
    io::copy(&mut reader, &mut io::sink())?;
    if reader.size != descriptor.size {
        return Err(invalid(format!(
            "size mismatch: layer {} has {} bytes, expected {}",
            descriptor.digest, reader.size, descriptor.size
        )));
    }
    compare_digest(&descriptor.digest, reader.hasher)
}

/// Reads a small text file, resolving its path inside the image.
pub fn read_in_image(root: &Path, path: &str) -> io::Result<String> {
    let root = fs::open(root, OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    // Do not block on a FIFO.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(fs::openat2(root, path, flags, Mode::empty(), IN_ROOT)?);
    // A running container may have put a device there.
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("it is not a file"));
    }
    let mut text = Vec::new();
    file.take(TEXT_MAX).read_to_end(&mut text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// Detects a layer's compression from its magic bytes, and returns a decompressing reader.
fn decompress<'a>(source: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut source = BufReader::with_capacity(READ_BUFFER_BYTES, source);
    let head = source.fill_buf()?;
    let is_gzip = head.starts_with(&[0x1f, 0x8b]);
    // A regular or skippable zstd frame.
    let is_zstd = head.starts_with(&[0x28, 0xb5, 0x2f, 0xfd])
        || head.get(1..4) == Some(&[0x2a, 0x4d, 0x18]) && head[0] & 0xf0 == 0x50;
    Ok(match (is_gzip, is_zstd) {
        (true, _) => Box::new(flate2::bufread::MultiGzDecoder::new(source)),
        (_, true) => Box::new(zstd::Decoder::with_buffer(source)?),
        _ => Box::new(source),
    })
}

/// A layer that is being unpacked.
struct Layer<'a> {
    root: OwnedFd,
    /// The directory for claiming space.
    dir: &'a Path,
    /// The paths that this layer has added, with their ancestors.
    added: BTreeSet<PathBuf>,
    /// The total length of those paths.
    added_bytes: usize,
    remaining: &'a mut u64,
}

/// An entry name in an open directory.
struct EntryLocation {
    dir: OwnedFd,
    name: OsString,
}

impl EntryLocation {
    /// Returns a path to the entry for path-based functions, which must not follow a final symlink.
    fn path(&self) -> PathBuf {
        Path::new("/proc/self/fd").join(self.dir.as_raw_fd().to_string()).join(&self.name)
    }

    fn is_dir(&self) -> io::Result<Option<bool>> {
        match fs::statat(&self.dir, &self.name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(found) => Ok(Some(FileType::from_raw_mode(found.st_mode) == FileType::Directory)),
            Err(Errno::NOENT) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }

    fn remove(&self) -> io::Result<()> {
        match self.is_dir()? {
            Some(true) => std::fs::remove_dir_all(self.path()),
            Some(false) => Ok(fs::unlinkat(&self.dir, &self.name, AtFlags::empty())?),
            None => Ok(()),
        }
    }
}

/// Normalizes an archive path, and rejects `..`.
fn normalize(path: &Path) -> io::Result<PathBuf> {
    let mut normalized = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => normalized.push(name),
            Component::CurDir | Component::RootDir => {}
            Component::ParentDir | Component::Prefix(_) => {
                return Err(invalid(format!("{path:?} points outside the image")));
            }
        }
    }
    Ok(normalized)
}

impl Layer<'_> {
    fn unpack(&mut self, source: impl Read) -> io::Result<()> {
        let mut archive = TarReader::new(source);
        // Adding an entry changes its directory's time, so those times are set last.
        let mut dir_times = BTreeMap::new();
        let mut count = 0;
        while let Some(entry) = archive.next_entry()? {
            let path = normalize(&entry.path)?;
            count += 1;
            if count > ENTRIES_MAX || self.added.len() > ENTRIES_MAX {
                return Err(invalid(format!("a layer has more than {ENTRIES_MAX} files")));
            }
            if self.added_bytes > PATHS_MAX {
                let max = PATHS_MAX >> 20;
                return Err(invalid(format!("the file names in a layer exceed {max} MiB")));
            }
            let result = self.apply_entry(&path, &entry, &mut archive);
            result.map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))?;
            if entry.kind == EntryType::Directory && self.added.contains(&path) {
                dir_times.insert(path, times(&entry));
            } else {
                dir_times.remove(&path);
            }
        }
        for (path, times) in dir_times {
            // A later entry may have replaced one of its ancestors.
            if let Ok(dir) = self.open(&path) {
                fs::futimens(dir, &times)?;
            }
        }
        Ok(())
    }

    /// Opens a directory, resolving its path inside the image.
    fn open(&self, path: &Path) -> io::Result<OwnedFd> {
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        let flags = OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC;
        Ok(fs::openat2(&self.root, path, flags, Mode::empty(), IN_ROOT)?)
    }

    /// Opens a directory, creating it and its ancestors if needed.
    fn create_dirs(&self, path: &Path) -> io::Result<OwnedFd> {
        match self.open(path) {
            Err(e) if e.kind() == ErrorKind::NotFound => {}
            opened => return opened,
        }
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(ErrorKind::NotFound.into());
        };
        let parent = self.create_dirs(parent)?;
        // One entry's path can imply two thousand directories.
        let _claim = synod_disk::claim(self.dir, WriteClass::Bulk, DIR_BYTES)?;
        match fs::mkdirat(&parent, name, DIR_MODE) {
            Err(e) if e != Errno::EXIST => Err(e.into()),
            Err(_) => self.open(path),
            Ok(()) => {
                let dir = self.open(path)?;
                fs::fchmod(&dir, DIR_MODE)?;
                Ok(dir)
            }
        }
    }

    fn apply_entry(&mut self, path: &Path, entry: &Entry, contents: impl Read) -> io::Result<()> {
        let kind = entry.kind;
        let parent = path.parent().unwrap_or(Path::new(""));
        let Some(name) = path.file_name() else {
            // The entry is the image's root directory.
            return apply_metadata(&self.open(path)?, entry);
        };
        if name.as_bytes().starts_with(WHITEOUT) {
            return self.apply_whiteout(parent, name);
        }
        let location = EntryLocation { dir: self.create_dirs(parent)?, name: name.to_owned() };
        for dir in path.ancestors() {
            if !self.added.insert(dir.to_owned()) {
                break;
            }
            self.added_bytes += dir.as_os_str().len();
        }
        if kind != EntryType::Directory || location.is_dir()? == Some(false) {
            location.remove()?;
        }
        match kind {
            EntryType::Directory => {
                match fs::mkdirat(&location.dir, name, Mode::from_raw_mode(0o755)) {
                    Err(e) if e != Errno::EXIST => return Err(e.into()),
                    _ => {}
                }
                let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let dir = fs::openat(&location.dir, name, flags, Mode::empty())?;
                apply_metadata(&dir, entry)
            }
            EntryType::Symlink => {
                fs::symlinkat(&entry.link, &location.dir, name)?;
                set_owner_and_times(&location, entry)
            }
            EntryType::Link => {
                let to = normalize(&entry.link)?;
                let dir = self.open(to.parent().unwrap_or(Path::new("")))?;
                let file = to.file_name().unwrap_or(OsStr::new("."));
                Ok(fs::linkat(dir, file, &location.dir, name, AtFlags::empty())?)
            }
            EntryType::Char | EntryType::Block | EntryType::Fifo => {
                create_special(&location, entry)
            }
            EntryType::Regular => self.write_file(&location, entry, contents),
            other => Err(invalid(format!("unsupported file type {other:?} in a layer"))),
        }
    }

    fn write_file(
        &mut self,
        location: &EntryLocation,
        entry: &Entry,
        contents: impl Read,
    ) -> io::Result<()> {
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::NOFOLLOW;
        let mode = Mode::from_raw_mode(0o600);
        let file = fs::openat(&location.dir, &location.name, flags | OFlags::CLOEXEC, mode)?;
        let mut file = File::from(file);
        let mut content = contents.take(*self.remaining + 1);
        // The holes are written as zeros, but are not among the archive's bytes.
        let size = if entry.is_sparse {
            io::copy(&mut ClaimingReader::new(content, self.dir), &mut file)?
        } else {
            io::copy(&mut content, &mut file)?
        };
        *self.remaining = self.remaining.checked_sub(size).ok_or_else(|| {
            let max = BYTES_MAX >> 30;
            invalid(format!("the unpacked image is larger than {max} GiB"))
        })?;
        fs::futimens(&file, &times(entry))?;
        apply_metadata(&file, entry)
    }

    /// Applies a whiteout, which removes one entry or all lower-layer contents of a directory.
    fn apply_whiteout(&mut self, parent: &Path, name: &OsStr) -> io::Result<()> {
        let dir = match self.open(parent) {
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
            dir => dir?,
        };
        if name.as_bytes() == OPAQUE_WHITEOUT {
            return self.apply_opaque_whiteout(parent, dir);
        }
        // Other `.wh..wh.` names are metadata of the tool that built the layer.
        let removed_name = OsStr::from_bytes(&name.as_bytes()[WHITEOUT.len()..]);
        match removed_name.as_bytes() {
            b"" | b"." | b".." => Err(invalid("an entry in the archive has no file name")),
            other if other.starts_with(WHITEOUT) => Ok(()),
            _ => self.remove_lower(
                &parent.join(removed_name),
                &EntryLocation { dir, name: removed_name.into() },
            ),
        }
    }

    /// Removes a directory's lower-layer contents, and keeps those of this layer.
    fn apply_opaque_whiteout(&self, path: &Path, dir: OwnedFd) -> io::Result<()> {
        let mut names = Vec::new();
        for entry in fs::Dir::read_from(&dir)? {
            let name = OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned();
            names.extend((name != "." && name != "..").then_some(name));
        }
        for name in names {
            let path = path.join(&name);
            let dir = dir.try_clone()?;
            self.remove_lower(&path, &EntryLocation { dir, name })?;
        }
        Ok(())
    }

    /// Removes what lower layers put at or below a path. Whiteouts do not apply to their own layer.
    fn remove_lower(&self, path: &Path, location: &EntryLocation) -> io::Result<()> {
        if !self.added.contains(path) {
            location.remove()
        } else if location.is_dir()? == Some(true) {
            self.apply_opaque_whiteout(path, self.open(path)?)
        } else {
            Ok(())
        }
    }
}

/// Applies an entry's owner, mode and extended attributes.
fn apply_metadata(file: &impl AsFd, entry: &Entry) -> io::Result<()> {
    let (uid, gid) = owner(entry)?;
    fs::fchown(file, Some(uid), Some(gid))?;
    // Set the mode second, since `chown` clears the setuid and setgid bits.
    fs::fchmod(file, Mode::from_raw_mode(entry.mode))?;
    let is_kept = |name: &str| KEPT_XATTRS.iter().any(|known| name.starts_with(known));
    for (name, value) in entry.xattrs.iter().filter(|(name, _)| is_kept(name)) {
        match fs::fsetxattr(file, name.as_str(), value, fs::XattrFlags::empty()) {
            // The file system may not support extended attributes.
            Ok(()) | Err(Errno::NOTSUP) => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(())
}

fn owner(entry: &Entry) -> io::Result<(Uid, Gid)> {
    if entry.uid.max(entry.gid) == u32::MAX {
        return Err(invalid(format!("owner {}", u32::MAX)));
    }
    Ok((Uid::from_raw(entry.uid), Gid::from_raw(entry.gid)))
}

/// Returns an entry's modification time, which also serves as its access time.
fn times(entry: &Entry) -> Timestamps {
    let time = Timespec { tv_sec: entry.mtime, tv_nsec: 0 };
    Timestamps { last_access: time, last_modification: time }
}

fn set_owner_and_times(location: &EntryLocation, entry: &Entry) -> io::Result<()> {
    let (uid, gid) = owner(entry)?;
    let flags = AtFlags::SYMLINK_NOFOLLOW;
    fs::chownat(&location.dir, &location.name, Some(uid), Some(gid), flags)?;
    Ok(fs::utimensat(&location.dir, &location.name, &times(entry), flags)?)
}

/// Creates a FIFO or a device node.
fn create_special(location: &EntryLocation, entry: &Entry) -> io::Result<()> {
    let kind = match entry.kind {
        EntryType::Char => FileType::CharacterDevice,
        EntryType::Block => FileType::BlockDevice,
        _ => FileType::Fifo,
    };
    let device = fs::makedev(entry.device.0, entry.device.1);
    let mode = Mode::from_raw_mode(entry.mode);
    match fs::mknodat(&location.dir, &location.name, kind, mode, device) {
        Ok(()) => {
            set_owner_and_times(location, entry)?;
            Ok(fs::chmodat(&location.dir, &location.name, mode, AtFlags::empty())?)
        }
        // Device nodes can be skipped, since containers get their own `/dev`.
        Err(Errno::PERM) if kind != FileType::Fifo => Ok(()),
        Err(e) => Err(e.into()),
    }
}

#[cfg(test)]
#[path = "unpack_tests.rs"]
pub(crate) mod tests;
