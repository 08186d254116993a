//! Reads directories, and sends what differs from the previous pass.

use crate::format::{Attributes, BLOCK_BYTES, Encoder, Record, at_path};
use crate::{os, xattrs};
use rustix::fs::{self, Dir, SeekFrom};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::PathBuf;
use std::time::{Instant, SystemTime, UNIX_EPOCH};
use xxhash_rust::xxh3::xxh3_128;

/// Maximum number of entries in a volume. Each takes about 200 bytes of memory.
const ENTRIES_MAX: usize = 5_000_000;
const PATH_MAX: usize = 4_096;
const DEPTH_MAX: usize = 256;
/// File times are coarse, so a file that changed shortly before a pass can change again unnoticed.
const TIME_MARGIN_S: i64 = 2;
static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// The settings of one pass.
#[derive(Default)]
pub struct Pass {
    /// The inodes that a process has mapped for writing, now or when the previous pass began. Writes
    /// through a mapping need not change a file's times.
    pub mapped: BTreeSet<u64>,
    /// Whether the writers are paused or stopped. An entry that vanishes is then an error.
    pub is_last: bool,
    /// The time at which the pass fails with [`ErrorKind::TimedOut`].
    pub deadline: Option<Instant>,
}

/// An entry as the receiver has it.
struct Sent {
    inode: u64,
    /// Its `ctime`, unless that proves nothing.
    changed: Option<(i64, i64)>,
    /// For a file that was sent with its contents: the offset and hash of each block with data.
    blocks: Option<Vec<(u64, u128)>>,
}

struct Volume {
    name: String,
    dir: PathBuf,
    sent: HashMap<Vec<u8>, Sent>,
}

/// Writes one stream.
pub struct Exporter {
    volumes: Vec<Volume>,
    encoder: Encoder,
}

impl Exporter {
    /// Begins a stream of these directories, each with its volume's name.
    pub fn new(volumes: impl IntoIterator<Item = (String, PathBuf)>) -> Exporter {
        let volume = |(name, dir)| Volume { name, dir, sent: HashMap::new() };
        Exporter { volumes: volumes.into_iter().map(volume).collect(), encoder: Encoder::default() }
    }

    /// Sends the changes since the previous pass. After an error, the stream cannot go on.
    pub fn pass(&mut self, out: &mut dyn Write, pass: &Pass) -> io::Result<()> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.pass_at(out, pass, now.as_secs() as i64 - TIME_MARGIN_S)
    }

    /// A file that has changed since the Unix time `recent_s` is read again by the next pass.
    pub(crate) fn pass_at(
        &mut self,
        out: &mut dyn Write,
        pass: &Pass,
        recent_s: i64,
    ) -> io::Result<()> {
        for Volume { name, dir, sent } in &mut self.volumes {
            let (encoder, previous, links) =
                (&mut self.encoder, std::mem::take(sent), HashMap::new());
            let mut walk = Walk { encoder, out, pass, recent_s, previous, sent, links };
            walk.send(&Record::Volume(name.clone().into()))?;
            let walked = File::open(&*dir).and_then(|root| walk.visit(&root, Vec::new(), 0));
            walked.map_err(|e| io::Error::new(e.kind(), format!("volume {name}: {e}")))?;
            let removed: BTreeSet<Vec<u8>> = walk.previous.drain().map(|(path, _)| path).collect();
            removed.into_iter().try_for_each(|path| walk.send(&Record::Remove(path)))?;
        }
        Ok(())
    }

    /// Asks the receiver to make everything so far durable, which shortens the last pass.
    pub fn checkpoint(&mut self, out: &mut dyn Write) -> io::Result<()> {
        self.encoder.write(out, &Record::Checkpoint)?;
        out.flush()
    }

    /// Ends the stream.
    pub fn finish(mut self, out: &mut dyn Write) -> io::Result<()> {
        self.encoder.write(out, &Record::End)?;
        out.flush()
    }
}

/// One pass over one volume.
struct Walk<'a, 'b> {
    encoder: &'a mut Encoder,
    out: &'a mut (dyn Write + 'b),
    pass: &'a Pass,
    recent_s: i64,
    /// The entries of the previous pass that this one has not met yet.
    previous: HashMap<Vec<u8>, Sent>,
    sent: &'a mut HashMap<Vec<u8>, Sent>,
    /// The first path of each file that has several, by device and inode.
    links: HashMap<(u64, u64), Vec<u8>>,
}

fn reopen(handle: &File) -> io::Result<File> {
    File::open(os::path_of(handle)?)
}

/// Reads until the buffer is full or the file ends.
fn read_block(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let (mut block, mut filled) = (vec![0; length], 0);
    while let count @ 1.. = file.read_at(&mut block[filled..], offset + filled as u64)? {
        filled += count;
    }
    block.truncate(filled);
    Ok(block)
}

impl Walk<'_, '_> {
    fn send(&mut self, record: &Record) -> io::Result<()> {
        self.encoder.write(self.out, record)
    }

    fn check_deadline(&self) -> io::Result<()> {
        match self.pass.deadline.is_some_and(|deadline| Instant::now() > deadline) {
            true => Err(ErrorKind::TimedOut.into()),
            false => Ok(()),
        }
    }

    /// Sends an entry and everything below it. `handle` may have been opened with `O_PATH`.
    fn visit(&mut self, handle: &File, path: Vec<u8>, depth: usize) -> io::Result<()> {
        self.check_deadline()?;
        if self.sent.len() >= ENTRIES_MAX || path.len() > PATH_MAX || depth > DEPTH_MAX {
            return Err(io::Error::other(format!(
                "it exceeds {ENTRIES_MAX} files, {DEPTH_MAX} levels or {PATH_MAX} bytes in a path"
            )));
        }
        let metadata = handle.metadata()?;
        if metadata.file_type().is_socket() {
            return Ok(());
        }
        let sent = self.send_entry(handle, &metadata, &path).map_err(|e| at_path(&path, e))?;
        self.sent.insert(path.clone(), sent);
        if !metadata.is_dir() {
            return Ok(());
        }
        let dir = reopen(handle).map_err(|e| at_path(&path, e))?;
        let name =
            |entry: rustix::io::Result<fs::DirEntry>| Ok(entry?.file_name().to_bytes().to_vec());
        // A stable order lets a backup recognize the unchanged parts of the stream.
        let names: BTreeSet<Vec<u8>> = Dir::new(dir)?.map(name).collect::<io::Result<_>>()?;
        for name in names.iter().filter(|name| *name != b"." && *name != b"..") {
            let child =
                if path.is_empty() { name.clone() } else { [&path[..], b"/", name].concat() };
            match os::open_entry(handle, name) {
                Ok(Some(handle)) => self.visit(&handle, child, depth + 1)?,
                Ok(None) => {}
                Err(Errno::NOENT) if !self.pass.is_last => {}
                Err(e) => return Err(at_path(&child, e.into())),
            }
        }
        Ok(())
    }

    fn send_entry(&mut self, handle: &File, metadata: &Metadata, path: &[u8]) -> io::Result<Sent> {
        let (inode, previous) = (metadata.ino(), self.previous.remove(path));
        let changed =
            Some((metadata.ctime(), metadata.ctime_nsec())).filter(|t| t.0 < self.recent_s);
        if !metadata.is_dir() && metadata.nlink() > 1 {
            let first = self.links.entry((metadata.dev(), inode)).or_insert_with(|| path.into());
            // Each pass renews the links, because the receiver may have replaced their file.
            if first != path {
                let link = Record::Link(path.into(), first.clone());
                return self.send(&link).map(|()| Sent { inode, changed: None, blocks: None });
            }
        }
        let old_blocks = match previous {
            Some(sent)
                if changed.is_some()
                    && (sent.inode, sent.changed) == (inode, changed)
                    && !self.pass.mapped.contains(&inode) =>
            {
                return Ok(sent);
            }
            previous => previous.and_then(|sent| sent.blocks).filter(|_| metadata.is_file()),
        };
        let file = metadata.is_file().then(|| reopen(handle)).transpose()?;
        let target = metadata.is_symlink().then(|| os::link_target(handle)).transpose()?;
        let attributes = Attributes {
            mode: metadata.mode(),
            uid: metadata.uid(),
            gid: metadata.gid(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            device: metadata.rdev(),
            target: target.map(|target| target.into_bytes()).unwrap_or_default(),
            xattrs: if metadata.is_symlink() { Vec::new() } else { xattrs::read(handle)? },
        };
        let record = if old_blocks.is_some() { Record::Patch } else { Record::Entry };
        self.send(&record(path.into(), attributes))?;
        let blocks = file
            .map(|file| self.send_blocks(&file, metadata.len(), old_blocks.unwrap_or_default()));
        Ok(Sent { inode, changed, blocks: blocks.transpose()? })
    }

    /// Sends the blocks of a file that differ from the receiver's, and returns the new hashes.
    fn send_blocks(
        &mut self,
        file: &File,
        length: u64,
        old: Vec<(u64, u128)>,
    ) -> io::Result<Vec<(u64, u128)>> {
        let (mut old, mut blocks, mut offset) = (BTreeMap::from_iter(old), Vec::new(), 0);
        let length_at = |offset: u64| (length - offset).min(BLOCK_BYTES as u64) as usize;
        while offset < length {
            self.check_deadline()?;
            // A sparse file may have terabytes of holes.
            offset = match fs::seek(file, SeekFrom::Data(offset)) {
                Ok(data) if data < length => data - data % BLOCK_BYTES as u64,
                Ok(_) | Err(Errno::NXIO) => break,
                Err(_) => offset,
            };
            let mut block = read_block(file, offset, length_at(offset))?;
            block.resize(length_at(offset), 0);
            if block != ZEROS[..block.len()] {
                let hash = xxh3_128(&block);
                blocks.push((offset, hash));
                if old.remove(&offset) != Some(hash) {
                    self.send(&Record::Data(offset, block))?;
                }
            }
            offset += BLOCK_BYTES as u64;
        }
        for offset in old.into_keys().filter(|offset| *offset < length) {
            self.send(&Record::Data(offset, ZEROS[..length_at(offset)].into()))?;
        }
        self.send(&Record::Close(length)).map(|()| blocks)
    }
}
