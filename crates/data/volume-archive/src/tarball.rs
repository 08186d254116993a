//! Converts between streams and plain tar archives. No file is extracted on the way, so owners and
//! modes survive without root.

use crate::format::{Attributes, BLOCK_BYTES, Decoder, Encoder, Record, at_path, damaged};
use crate::os::{file_type, major, makedev, minor, mode_of};
use crate::tar_reader::{Entry, TarReader, XATTR_PREFIX};
use rustix::fs::FileType;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use tar::{Builder, EntryType, Header};

const PERMISSIONS: u32 = 0o7777;
const KINDS: [(EntryType, FileType); 6] = [
    (EntryType::Regular, FileType::RegularFile),
    (EntryType::Directory, FileType::Directory),
    (EntryType::Symlink, FileType::Symlink),
    (EntryType::Fifo, FileType::Fifo),
    (EntryType::Char, FileType::CharacterDevice),
    (EntryType::Block, FileType::BlockDevice),
];

/// Fails at the end of the input. A whole archive ends with a block of zeros before that, and the
/// reader would take one that is cut off between two files for whole.
struct Unending<R>(R);

impl<R: Read> Read for Unending<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer)? {
            0 if !buffer.is_empty() => Err(io::Error::other("the archive ends early")),
            count => Ok(count),
        }
    }
}

/// Returns a path in the volume, or `None` if it has fewer than `strip` components. As for tar, a
/// leading `.` counts as one.
fn inner_path(path: &[u8], strip: usize) -> io::Result<Option<Vec<u8>>> {
    let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').filter(|n| !n.is_empty()).collect();
    if names.contains(&&b".."[..]) {
        return Err(at_path(path, io::Error::other("the path leaves the volume")));
    }
    let kept =
        |names: &[&[u8]]| Vec::from_iter(names.iter().copied().filter(|n| *n != b".")).join(&b'/');
    Ok(names.get(strip..).map(kept))
}

fn attributes_of(entry: &Entry, kind: FileType) -> io::Result<Attributes> {
    if entry.has_text_acl {
        return Err(io::Error::other("its ACL is only text: use `tar --xattrs` without `--acls`"));
    }
    // The highest ID means "unchanged" to the kernel.
    if entry.uid.max(entry.gid) == u32::MAX {
        return Err(io::Error::other("its owner's ID is too large"));
    }
    // GNU tar escapes the two characters that would break a record.
    let unescape = |name: &str| name.replace("%3D", "=").replace("%25", "%").into_bytes();
    let xattrs = entry.xattrs.iter().map(|(name, value)| (unescape(name), value.clone()));
    Ok(Attributes {
        mode: mode_of(kind, entry.mode),
        uid: entry.uid,
        gid: entry.gid,
        modified: (entry.mtime, 0),
        device: makedev(entry.device.0, entry.device.1),
        target: entry.link.as_os_str().as_bytes().into(),
        xattrs: xattrs.collect(),
    })
}

/// Writes the extended attributes of the next entry as `tar --xattrs` does.
fn append_xattrs(builder: &mut Builder<impl Write>, attributes: &Attributes) -> io::Result<()> {
    let mut records = Vec::new();
    for (name, value) in &attributes.xattrs {
        let name = std::str::from_utf8(name)
            .map_err(|_| io::Error::other("the name of an extended attribute is not UTF-8"))?;
        records.push((
            format!("{XATTR_PREFIX}{}", name.replace('%', "%25").replace('=', "%3D")),
            value,
        ));
    }
    builder.append_pax_extensions(records.iter().map(|(key, value)| (&key[..], &value[..])))
}

struct Importer<'a> {
    encoder: Encoder,
    out: &'a mut dyn Write,
    strip: usize,
    dirs: BTreeSet<Vec<u8>>,
}

impl Importer<'_> {
    fn send(&mut self, record: &Record) -> io::Result<()> {
        self.encoder.write(self.out, record)
    }

    /// Creates the directories that the archive does not list, with the owner of their first entry.
    fn send_parents(&mut self, path: &[u8], child: &Attributes) -> io::Result<()> {
        let slashes = (0..path.len()).filter(|at| path[*at] == b'/');
        for end in std::iter::once(0).chain(slashes) {
            if self.dirs.insert(path[..end].into()) {
                let mode = mode_of(FileType::Directory, 0o755);
                self.send(&Record::Entry(
                    path[..end].into(),
                    Attributes { mode, xattrs: Vec::new(), ..child.clone() },
                ))?;
            }
        }
        Ok(())
    }

    fn send_entry(
        &mut self,
        entry: &Entry,
        contents: &mut TarReader<impl Read>,
        path: Vec<u8>,
    ) -> io::Result<()> {
        let listed = entry.kind;
        let kind = KINDS.iter().find(|kinds| kinds.0 == listed).map(|kinds| kinds.1);
        let attributes = attributes_of(entry, kind.unwrap_or(FileType::RegularFile))?;
        if path.is_empty() && kind != Some(FileType::Directory) {
            return Err(io::Error::other("stripping leaves this file without a name"));
        }
        self.send_parents(&path, &attributes)?;
        if listed.is_hard_link() {
            let target = inner_path(&attributes.target, self.strip)?.unwrap_or_default();
            // GNU tar stores a file that it was given twice as a link to itself.
            return if target == path { Ok(()) } else { self.send(&Record::Link(path, target)) };
        }
        let kind = kind.ok_or_else(|| io::Error::other("this kind of entry is not supported"))?;
        if kind == FileType::Directory {
            self.dirs.insert(path.clone());
        }
        self.send(&Record::Entry(path, attributes))?;
        if kind != FileType::RegularFile {
            return Ok(());
        }
        loop {
            let offset = contents.skip_hole(BLOCK_BYTES as u64);
            let mut block = Vec::new();
            let count = contents.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
            if count == 0 {
                return self.send(&Record::Close(offset));
            }
            if block.iter().any(|byte| *byte != 0) {
                self.send(&Record::Data(offset, block))?;
            }
        }
    }
}

/// Writes a tar archive as the stream of one volume, without the first `strip` components of each
/// path. After an error, the stream has no end, so its receiver discards it.
pub fn from_tar(
    mut input: impl Read,
    volume: &str,
    strip: usize,
    out: &mut dyn Write,
) -> io::Result<()> {
    let mut importer = Importer { encoder: Encoder::default(), out, strip, dirs: BTreeSet::new() };
    importer.send(&Record::Volume(volume.into()))?;
    let mut archive = TarReader::new(Unending(&mut input));
    while let Some(entry) = archive.next_entry()? {
        let listed = entry.path.as_os_str().as_bytes();
        if let Some(path) = inner_path(listed, strip)? {
            importer.send_entry(&entry, &mut archive, path).map_err(|e| at_path(listed, e))?;
        }
    }
    if importer.dirs.is_empty() {
        return Err(io::Error::other("the archive has no files"));
    }
    // The writer of a pipe fails if its padding is not read.
    io::copy(&mut input, &mut io::sink())?;
    importer.send(&Record::End)?;
    importer.out.flush()
}

/// A file, which may have several paths.
#[derive(Default)]
struct Inode {
    attributes: Attributes,
    length: u64,
    /// The position and the length in the spool of each block, by its offset in the file.
    blocks: BTreeMap<u64, (u64, usize)>,
}

/// The state of a volume after all passes of a stream. The contents of its files are in a spool.
pub struct Spooled {
    spool: File,
    paths: BTreeMap<Vec<u8>, usize>,
    inodes: Vec<Inode>,
}

/// Reads a file's contents from the spool.
struct Contents<'a> {
    spool: &'a File,
    inode: &'a Inode,
    offset: u64,
}

impl Read for Contents<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let inside = self.offset as usize % BLOCK_BYTES;
        let left = (self.inode.length - self.offset).min((BLOCK_BYTES - inside) as u64);
        let count = buffer.len().min(left as usize);
        buffer[..count].fill(0);
        if let Some((position, length)) = self.inode.blocks.get(&(self.offset - inside as u64)) {
            let stored = count.min(length.saturating_sub(inside));
            self.spool.read_exact_at(&mut buffer[..stored], position + inside as u64)?;
        }
        self.offset += count as u64;
        Ok(count)
    }
}

impl Spooled {
    /// Reads the stream of one volume. `spool` must be empty.
    pub fn read(input: impl Read, spool: File) -> io::Result<Spooled> {
        let mut this = Spooled { spool, paths: BTreeMap::new(), inodes: Vec::new() };
        let mut decoder = Decoder::new(input)?;
        let mut current = 0;
        let mut position = 0;
        let unknown = || damaged("it changes a file that it has not created");
        loop {
            match decoder.read()? {
                Record::End => return Ok(this),
                Record::Volume(_) | Record::Checkpoint => {}
                Record::Entry(path, attributes) => {
                    if file_type(attributes.mode) != FileType::Directory {
                        this.remove(&path);
                    }
                    current = this.inodes.len();
                    this.paths.insert(path, current);
                    this.inodes.push(Inode { attributes, ..Inode::default() });
                }
                Record::Patch(path, attributes) => {
                    current = *this.paths.get(&path).ok_or_else(unknown)?;
                    this.inodes[current].attributes = attributes;
                }
                Record::Data(offset, bytes) => {
                    this.spool.write_all(&bytes)?;
                    let inode = this.inodes.get_mut(current).ok_or_else(unknown)?;
                    inode.blocks.insert(offset, (position, bytes.len()));
                    position += bytes.len() as u64;
                }
                Record::Close(length) => {
                    let inode = this.inodes.get_mut(current).ok_or_else(unknown)?;
                    inode.length = length;
                    inode.blocks.retain(|offset, _| *offset < length);
                }
                Record::Link(path, target) => {
                    let inode = *this.paths.get(&target).ok_or_else(unknown)?;
                    this.remove(&path);
                    this.paths.insert(path, inode);
                }
                Record::Remove(path) => this.remove(&path),
            }
        }
    }

    fn remove(&mut self, path: &[u8]) {
        // `0` is the byte after `/`.
        let below = self.paths.range([path, b"/"].concat()..[path, b"0"].concat());
        for child in Vec::from_iter(below.map(|(child, _)| child.clone())) {
            self.paths.remove(&child);
        }
        self.paths.remove(path);
    }

    /// Writes a tar archive, whose paths are relative to the volume.
    pub fn write_tar(&self, out: impl Write) -> io::Result<()> {
        // Dropping a builder ends its archive, which would make a partial one look whole.
        let mut builder = std::mem::ManuallyDrop::new(Builder::new(out));
        let mut first_paths = BTreeMap::new();
        // Tar sets a directory's time when it leaves it, so the children must follow at once.
        let mut paths = Vec::from_iter(&self.paths);
        paths.sort_by(|a, b| a.0.split(|byte| *byte == b'/').cmp(b.0.split(|byte| *byte == b'/')));
        for (path, number) in paths {
            let inode = &self.inodes[*number];
            let mut header = Header::new_gnu();
            let Attributes { mode, uid, gid, modified, device, target, .. } = &inode.attributes;
            let kind = KINDS.iter().find(|kinds| kinds.1 == file_type(*mode));
            let kind = kind.ok_or_else(|| damaged("unknown kind of file"))?.0;
            header.set_entry_type(kind);
            header.set_mode(mode & PERMISSIONS);
            header.set_uid((*uid).into());
            header.set_gid((*gid).into());
            header.set_mtime(modified.0.max(0) as u64);
            header.set_device_major(major(*device))?;
            header.set_device_minor(minor(*device))?;
            header.set_size(0);
            let name = OsStr::from_bytes(if path.is_empty() { b"./" } else { path });
            let first = *first_paths.entry(number).or_insert(name);
            append_xattrs(&mut builder, &inode.attributes).map_err(|e| at_path(path, e))?;
            if first != name {
                header.set_entry_type(EntryType::Link);
                builder.append_link(&mut header, name, first)
            } else if kind.is_symlink() {
                builder.append_link(&mut header, name, OsStr::from_bytes(target))
            } else {
                header.set_size(inode.length);
                builder.append_data(
                    &mut header,
                    name,
                    Contents { spool: &self.spool, inode, offset: 0 },
                )
            }
            .map_err(|e| at_path(path, e))?;
        }
        std::mem::ManuallyDrop::into_inner(builder).into_inner()?.flush()
    }
}
