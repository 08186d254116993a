//! One pass over one volume: compares its entries with the index, and sends the differences.
//!
//! **Invariants**
//! - The index has the receiver's paths and blocks, and two paths share a file in the index if they do
//!   at the receiver. An inode number that was used again therefore only costs a larger patch.
//! - Missing entries are removed last, so the files of a renamed directory are linked, and not read.

use crate::export::{Effort, Pass, SECOND_NS, Volume};
use crate::format::{Attributes, BLOCK_BYTES, Encoder, Record, ZEROS, at_path};
use crate::index::{ENTRIES_MAX, EntryPath, FileId, Inode};
use crate::{compare, kernel, os, xattrs};
use rustix::fs::{self, Dir, FileType, SeekFrom};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::xxh3_128_with_seed;

const PATH_MAX: usize = 4_096;
const DEPTH_MAX: usize = 256;
/// Maximum bytes of paths, link targets and extended attributes that a pass meets. The index keeps
/// them in memory.
const METADATA_BYTES_MAX: usize = 1 << 30;
/// A smaller file is read about as fast as it is cloned.
const LARGE_BYTES: u64 = if cfg!(test) { BLOCK_BYTES as u64 } else { 4 << 20 };
/// Maximum number of clones of a volume's files. Each takes a descriptor.
const CLONES_MAX: usize = 512;
/// The most that one call clones. A call cannot be interrupted at the deadline.
const CLONE_STEP: usize = if cfg!(test) { BLOCK_BYTES } else { 256 << 20 };
/// The number of blocks that are compared in parallel between two checks of the deadline.
const COMPARE_STEP: usize = 256;
/// The interval at which a pass that finds no change shows the receiver that it runs, and notices a hangup.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// A busy file that cannot be cloned is read again after this time, so that the last pass finds few
/// changed blocks in it.
const REREAD_INTERVAL: Duration = Duration::from_secs(30);

/// The entries below a path that a pass visits.
#[derive(Default)]
pub(crate) struct Scope {
    is_everything: bool,
    children: BTreeMap<Vec<u8>, Scope>,
}

impl Scope {
    pub fn everything() -> Scope {
        Scope { is_everything: true, children: BTreeMap::new() }
    }

    /// Adds a path and its parents, and returns the path's own scope.
    pub fn include(&mut self, path: &[u8]) -> &mut Scope {
        let names = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
        names.fold(self, |scope, name| scope.children.entry(name.into()).or_default())
    }
}

/// A file's contents as they were during the last pass.
pub(crate) struct Cloned {
    pub id: FileId,
    pub file: File,
    pub length: u64,
}

/// Writes records.
pub(crate) struct Sender<'a> {
    pub encoder: &'a mut Encoder,
    pub out: &'a mut dyn Write,
    pub seed: u64,
    pub effort: &'a mut Effort,
    /// Set once the receiver's files or index must change.
    pub has_changes: &'a mut bool,
    /// Whether the writers wait for this pass, which may then use their cores.
    pub is_urgent: bool,
    /// Called before each entry and each block.
    pub check: &'a mut dyn FnMut() -> io::Result<()>,
    /// The current volume, and when it was last named.
    pub selected: Option<(String, Instant)>,
}

/// Fills a buffer, with zeros where the file has ended.
fn read_block(file: &File, offset: u64, block: &mut [u8]) -> io::Result<()> {
    let mut filled = 0;
    while filled < block.len()
        && let count @ 1.. = file.read_at(&mut block[filled..], offset + filled as u64)?
    {
        filled += count;
    }
    block[filled..].fill(0);
    Ok(())
}

impl Sender<'_> {
    pub fn send(&mut self, record: &Record) -> io::Result<()> {
        *self.has_changes |= matches!(record, Record::Data(..) | Record::Remove(_));
        self.encoder.write(self.out, record)
    }

    pub fn select(&mut self, volume: &str) -> io::Result<()> {
        self.selected = Some((volume.into(), Instant::now()));
        self.send(&Record::Volume(volume.into()))
    }

    fn tick(&mut self) -> io::Result<()> {
        if let Some((volume, _)) =
            self.selected.take_if(|(_, at)| at.elapsed() > HEARTBEAT_INTERVAL)
        {
            self.select(&volume)?;
            self.out.flush()?;
        }
        (self.check)()
    }

    /// Returns an unnamed file in `dir` that shares the first `length` bytes of `file`.
    fn clone_file(&mut self, file: &File, dir: &File, length: u64) -> io::Result<File> {
        let clone = kernel::create_unnamed(dir)?;
        for offset in (0..length).step_by(CLONE_STEP) {
            (self.check)()?;
            let started = Instant::now();
            kernel::clone_range(file, &clone, offset, (length - offset).min(CLONE_STEP as u64))?;
            self.effort.cloning += started.elapsed();
        }
        Ok(clone)
    }

    /// Sends a file's attributes, and the blocks that differ from the receiver's.
    pub fn send_file(
        &mut self,
        inode: &mut Inode,
        file: &File,
        length: u64,
        is_new: bool,
    ) -> io::Result<()> {
        let record = if is_new { Record::Entry } else { Record::Patch };
        self.send(&record(inode.paths[0].to_vec(), inode.attributes.clone()))?;
        if length > self.effort.largest.0 {
            self.effort.largest = (length, String::from_utf8_lossy(&inode.paths[0]).into());
        }
        let length_at = |offset: u64| (length - offset).min(BLOCK_BYTES as u64) as usize;
        let mut old = BTreeMap::from_iter(std::mem::take(&mut inode.blocks));
        let mut buffer = vec![0; length_at(0)];
        let mut offset = 0;
        let mut equal = BTreeMap::<u64, u128>::new();
        let mut compared_to = 0;
        *self.has_changes |= inode.length != length;
        while offset < length {
            self.tick()?;
            if self.is_urgent && length >= LARGE_BYTES && offset >= compared_to {
                let ahead = old.range(offset..).take(COMPARE_STEP);
                let ahead = Vec::from_iter(ahead.map(|(at, hash)| (*at, *hash)));
                compared_to = ahead.last().map_or(length, |(at, _)| at + 1);
                equal.extend(compare::equal_blocks(file, &ahead, self.seed));
            }
            if let Some(hash) = equal.remove(&offset).filter(|_| length_at(offset) == BLOCK_BYTES) {
                old.remove(&offset);
                inode.blocks.push((offset, hash));
                self.effort.read_bytes += BLOCK_BYTES as u64;
                offset += BLOCK_BYTES as u64;
                continue;
            }
            // A sparse file may have terabytes of holes.
            offset = match fs::seek(file, SeekFrom::Data(offset)) {
                Ok(data) if data < length => data - data % BLOCK_BYTES as u64,
                Ok(_) | Err(Errno::NXIO) => break,
                Err(_) => offset,
            };
            let block = &mut buffer[..length_at(offset)];
            read_block(file, offset, block)?;
            self.effort.read_bytes += block.len() as u64;
            if *block != ZEROS[..block.len()] {
                let hash = xxh3_128_with_seed(block, self.seed);
                inode.blocks.push((offset, hash));
                if old.remove(&offset) != Some(hash) {
                    self.send(&Record::Data(offset, block.to_vec()))?;
                }
            }
            offset += BLOCK_BYTES as u64;
        }
        for offset in old.into_keys().filter(|offset| *offset < length) {
            self.send(&Record::Data(offset, ZEROS[..length_at(offset)].into()))?;
        }
        inode.blocks.shrink_to_fit();
        inode.length = length;
        self.send(&Record::Close(length))
    }
}

pub(crate) struct Walk<'a, 'b> {
    sender: &'a mut Sender<'b>,
    volume: &'a mut Volume,
    pass: &'a Pass,
    /// The pass's number, from 1.
    number: u32,
    clone_dir: Option<&'a File>,
    /// The paths at and below which an entry is gone unless this pass meets it.
    searched: Vec<Vec<u8>>,
    entries: usize,
    metadata_bytes: usize,
}

fn reopen(handle: &File) -> io::Result<File> {
    File::open(os::path_of(handle)?)
}

fn id_of(metadata: &Metadata) -> FileId {
    (metadata.ino(), metadata.dev())
}

fn changed_ns(metadata: &Metadata) -> i64 {
    metadata.ctime().saturating_mul(SECOND_NS).saturating_add(metadata.ctime_nsec())
}

fn attributes_of(handle: &File, metadata: &Metadata) -> io::Result<Attributes> {
    let target = metadata.is_symlink().then(|| os::link_target(handle)).transpose()?;
    Ok(Attributes {
        mode: metadata.mode(),
        uid: metadata.uid(),
        gid: metadata.gid(),
        modified: (metadata.mtime(), metadata.mtime_nsec()),
        device: metadata.rdev(),
        target: target.map(|target| target.into_bytes()).unwrap_or_default(),
        xattrs: if metadata.is_symlink() { Vec::new() } else { xattrs::read(handle)? },
    })
}

/// Lists a directory in a stable order, so that equal volumes give equal streams.
pub(crate) fn names_in(handle: &File) -> io::Result<BTreeSet<Vec<u8>>> {
    let names = Dir::new(reopen(handle)?)?.map(|entry| Ok(entry?.file_name().to_bytes().to_vec()));
    names
        .filter(|name: &io::Result<Vec<u8>>| !matches!(name.as_deref(), Ok(b"." | b"..")))
        .collect()
}

impl<'a, 'b> Walk<'a, 'b> {
    pub fn new(
        sender: &'a mut Sender<'b>,
        volume: &'a mut Volume,
        pass: &'a Pass,
        number: u32,
        clone_dir: Option<&'a File>,
    ) -> Self {
        let searched = Vec::new();
        Walk { sender, volume, pass, number, clone_dir, searched, entries: 0, metadata_bytes: 0 }
    }

    pub fn run(mut self, root: &File, scope: &Scope) -> io::Result<()> {
        self.visit(root, &[], Some(scope), 0)?;
        for path in std::mem::take(&mut self.searched) {
            self.remove(&path, Some(self.number))?;
        }
        Ok(())
    }

    /// Removes the entries at and below a path, except those that the pass `spared` has met.
    fn remove(&mut self, path: &[u8], spared: Option<u32>) -> io::Result<()> {
        let gone = self.volume.tree.subtree(path).filter(|(_, met_in)| Some(*met_in) != spared);
        let gone: Vec<EntryPath> = gone.map(|(path, _)| path.clone()).collect();
        for path in gone.iter().rev() {
            self.sender.tick()?;
            self.volume.tree.detach(path);
            self.sender.send(&Record::Remove(path.to_vec()))?;
        }
        Ok(())
    }

    fn count(&mut self, path: &[u8], depth: usize) -> io::Result<()> {
        self.entries += 1;
        self.sender.effort.entries += 1;
        if self.entries > ENTRIES_MAX
            || path.len() > PATH_MAX
            || depth > DEPTH_MAX
            || self.metadata_bytes > METADATA_BYTES_MAX
        {
            return Err(io::Error::other(format!(
                "it exceeds {ENTRIES_MAX} files, {DEPTH_MAX} levels, {PATH_MAX} bytes in a path or \
                 {METADATA_BYTES_MAX} bytes of paths and extended attributes"
            )));
        }
        self.sender.tick()
    }

    /// Sends an entry and those below it that are in `scope`, which is `None` inside a directory that is
    /// searched in full. `handle` may have been opened with `O_PATH`.
    fn visit(
        &mut self,
        handle: &File,
        path: &[u8],
        mut scope: Option<&Scope>,
        depth: usize,
    ) -> io::Result<()> {
        self.count(path, depth)?;
        let metadata = handle.metadata()?;
        if metadata.file_type().is_socket() {
            self.searched.push(path.into());
            return Ok(());
        }
        // Changes in a file system that is mounted inside the volume are not reported.
        self.volume.watcher.take_if(|watcher| watcher.device != metadata.dev());
        let known = self.volume.tree.paths.get_mut(path).filter(|at| at.0 == id_of(&metadata));
        let is_known = known.map(|(_, met_in)| *met_in = self.number).is_some();
        self.send_entry(handle, &metadata, path, is_known).map_err(|e| at_path(path, e))?;
        if !metadata.is_dir() {
            return Ok(());
        }
        if scope.take_if(|scope| scope.is_everything || !is_known).is_some() {
            self.searched.push(path.into());
        }
        let names = match scope {
            Some(scope) => scope.children.keys().cloned().collect(),
            None => names_in(handle).map_err(|e| at_path(path, e))?,
        };
        for name in &names {
            let child = if path.is_empty() { name.clone() } else { [path, b"/", name].concat() };
            let inner = scope.and_then(|scope| scope.children.get(name));
            match os::open_entry(handle, name) {
                Ok(Some(handle)) => self.visit(&handle, &child, inner, depth + 1)?,
                Err(e) if e != Errno::NOENT || self.pass.is_last && scope.is_none() => {
                    return Err(at_path(&child, e.into()));
                }
                _ => self.searched.push(child),
            }
        }
        Ok(())
    }

    /// Gives a path to a file in the index. Returns whether the receiver must still create the entry.
    fn place(&mut self, path: &[u8], id: FileId, kind: FileType) -> io::Result<bool> {
        let namesake = self.volume.tree.inodes.get(&id).filter(|inode| inode.kind() != kind);
        for stale in namesake.map(|inode| inode.paths.clone()).unwrap_or_default() {
            self.remove(&stale, None)?;
        }
        if self.volume.tree.at(path).is_some_and(|old| old.kind() != kind) {
            self.remove(path, None)?;
        }
        let tree = &mut self.volume.tree;
        let replaced = tree.detach(path).filter(|_| kind == FileType::RegularFile);
        let inode = tree.attach(path, id, self.number);
        if inode.paths.len() > 1 && kind != FileType::Directory {
            self.sender.send(&Record::Link(path.into(), inode.paths[0].to_vec()))?;
        } else if let Some(old) = replaced {
            // A file that replaces another often has most of its blocks.
            (inode.blocks, inode.length) = (old.blocks, old.length);
        } else {
            return Ok(true);
        }
        Ok(false)
    }

    fn send_entry(
        &mut self,
        handle: &File,
        metadata: &Metadata,
        path: &[u8],
        is_known: bool,
    ) -> io::Result<()> {
        let id = id_of(metadata);
        let kind = os::file_type(metadata.mode());
        let is_placed =
            is_known && self.volume.tree.inodes.get(&id).is_some_and(|old| old.kind() == kind);
        let is_new = !is_placed && self.place(path, id, kind)?;
        let inode = self.volume.tree.inodes.entry(id).or_default();
        let is_unchanged = inode.changed_ns == Some(changed_ns(metadata))
            && inode.attributes.modified == (metadata.mtime(), metadata.mtime_nsec())
            && (!metadata.is_file() || inode.length == metadata.len());
        let is_current = !is_new && (is_unchanged || inode.read_in == self.number);
        *self.sender.has_changes |= !is_placed;
        if !is_current {
            let attributes = attributes_of(handle, metadata)?;
            *self.sender.has_changes |= attributes != inode.attributes;
            inode.attributes = attributes;
        }
        self.metadata_bytes += path.len() + inode.attributes.target.len();
        let xattrs = inode.attributes.xattrs.iter();
        self.metadata_bytes += xattrs.map(|(name, value)| name.len() + value.len()).sum::<usize>();
        if is_current {
            return Ok(());
        }
        let is_settled =
            self.pass.settles(id.0, changed_ns(metadata), self.volume.watcher.is_some());
        // The receiver must learn a time that can be trusted, or each stream would read the file.
        *self.sender.has_changes |= is_settled;
        (inode.changed_ns, inode.read_in) = (is_settled.then(|| changed_ns(metadata)), self.number);
        if metadata.is_file() {
            let file = reopen(handle)?;
            let is_deferred = self.defer(&file, metadata, is_settled);
            let inode = self.volume.tree.inodes.entry(id).or_default();
            return match (is_deferred, is_new) {
                (false, _) => self.sender.send_file(inode, &file, metadata.len(), is_new),
                // Links need a file to refer to.
                (true, true) => self.sender.send_file(inode, &file, 0, true),
                (true, false) => Ok(()),
            };
        }
        for (position, path) in inode.paths.iter().enumerate() {
            self.sender.send(&match position == 0 || metadata.is_dir() {
                true => Record::Entry(path.to_vec(), inode.attributes.clone()),
                false => Record::Link(path.to_vec(), inode.paths[0].to_vec()),
            })?;
        }
        Ok(())
    }

    /// Arranges for a changed file to be read later if that saves work, and returns whether it has.
    fn defer(&mut self, file: &File, metadata: &Metadata, is_settled: bool) -> bool {
        let id = id_of(metadata);
        let length = metadata.len();
        let Some(dir) = self.clone_dir.filter(|_| length >= LARGE_BYTES) else { return false };
        let Volume { clones, postponed, awaited, read_at, .. } = &mut *self.volume;
        if self.pass.is_last {
            let others = if awaited.remove(&id.0) { 0 } else { awaited.len() };
            let has_room = clones.len() + others < CLONES_MAX;
            let clone = has_room.then(|| self.sender.clone_file(file, dir, length));
            let Some(Ok(file)) = clone else { return false };
            clones.push(Cloned { id, file, length });
            return true;
        }
        let will_clone = !is_settled
            && postponed.len() < CLONES_MAX
            && self.sender.clone_file(file, dir, BLOCK_BYTES as u64).is_ok();
        if will_clone {
            // A clone waits for the file's dirty pages.
            kernel::start_writeback(file);
        } else if is_settled || read_at.get(&id).is_none_or(|at| at.elapsed() > REREAD_INTERVAL) {
            read_at.insert(id, Instant::now());
            return false;
        }
        postponed.insert(id.0);
        true
    }
}
