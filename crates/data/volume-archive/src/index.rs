//! What the receiver of a stream has: every entry with its attributes, and the hash of every block.
//! A later copy begins with the index of an earlier one, and sends only the difference.

use crate::format::{Attributes, BLOCK_BYTES, Decoder, Encoder, damaged};
use crate::os::file_type;
use rustix::fs::FileType;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Write};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

const MAGIC: &[u8] = b"synod index 1\n";
/// Maximum number of entries in a volume. Each takes about 600 bytes of memory.
pub(crate) const ENTRIES_MAX: usize = 5_000_000;
/// The device of the files whose numbers mean nothing on this machine.
const NO_DEVICE: u64 = u64::MAX;
/// The device of the entries that only the receiver has.
const STRAY_DEVICE: u64 = u64::MAX - 1;

/// A path relative to its volume.
pub(crate) type EntryPath = Arc<[u8]>;
/// The numbers of an inode and of its device.
pub(crate) type FileId = (u64, u64);

/// A file of any type, as the receiver has it.
#[derive(Default)]
pub(crate) struct Inode {
    /// Never empty.
    pub paths: Vec<EntryPath>,
    pub attributes: Attributes,
    pub length: u64,
    /// The offset and hash of each block with data.
    pub blocks: Vec<(u64, u128)>,
    /// Its `ctime` in nanoseconds, if every later change must alter that.
    pub changed_ns: Option<i64>,
    /// The pass of this stream that last read it, or 0.
    pub read_in: u32,
}

impl Inode {
    pub fn kind(&self) -> FileType {
        file_type(self.attributes.mode)
    }

    /// Gives it a type that no file has, so that a pass removes the entry, and sends all of its own.
    pub fn condemn(&mut self) {
        self.attributes.mode = 0;
    }
}

/// The index of one volume.
#[derive(Default)]
pub(crate) struct Tree {
    /// Names the directory and the boot in which the inodes' numbers and times were seen.
    pub origin: Vec<u8>,
    /// How far the wall clock was ahead of the monotonic one.
    pub clock_offset_ns: i64,
    pub inodes: BTreeMap<FileId, Inode>,
    /// The file at each path, and the pass that last met it there.
    pub paths: BTreeMap<EntryPath, (FileId, u32)>,
}

impl Tree {
    /// Returns a path and all below it, parents first, each with the pass that last met it.
    pub fn subtree(&self, path: &[u8]) -> impl Iterator<Item = (&EntryPath, u32)> {
        // `0` is the byte after `/`.
        let first = [path, b"/"].concat();
        let end = [path, b"0"].concat();
        let below = match path {
            [] => (Excluded(path), Unbounded),
            _ => (Included(&first[..]), Excluded(&end[..])),
        };
        let own = self.paths.get_key_value(path).into_iter();
        own.chain(self.paths.range::<[u8], _>(below)).map(|(path, (_, met_in))| (path, *met_in))
    }

    pub fn at(&self, path: &[u8]) -> Option<&Inode> {
        self.inodes.get(&self.paths.get(path)?.0)
    }

    /// Returns the files with this inode number, on any device.
    pub fn numbered(&mut self, number: u64) -> impl Iterator<Item = &mut Inode> {
        self.inodes.range_mut((number, 0)..=(number, u64::MAX)).map(|(_, inode)| inode)
    }

    /// Adds a path that is not in use.
    pub fn attach(&mut self, path: &[u8], id: FileId, pass: u32) -> &mut Inode {
        let path = EntryPath::from(path);
        let inode = self.inodes.entry(id).or_default();
        self.paths.insert(path.clone(), (id, pass));
        inode.paths.reserve_exact(1);
        inode.paths.push(path);
        inode
    }

    /// Adds a path that the receiver should not have, so that a pass removes it.
    pub fn attach_stray(&mut self, path: &[u8]) {
        self.attach(path, (self.inodes.len() as u64, STRAY_DEVICE), 0).condemn();
    }

    /// Removes a path, and returns its file if that has no other.
    pub fn detach(&mut self, path: &[u8]) -> Option<Inode> {
        let (id, _) = self.paths.remove(path)?;
        let paths = &mut self.inodes.get_mut(&id)?.paths;
        paths.retain(|other| **other != *path);
        if paths.is_empty() { self.inodes.remove(&id) } else { None }
    }

    /// Forgets the files' numbers and times. Each is then read, and compared with the one at its path.
    pub fn forget_identities(&mut self) {
        for (number, inode) in (0..).zip(std::mem::take(&mut self.inodes).into_values()) {
            let id = (number, NO_DEVICE);
            self.paths.extend(inode.paths.iter().map(|path| (path.clone(), (id, 0))));
            self.inodes.insert(id, Inode { changed_ns: None, ..inode });
        }
    }

    fn read(decoder: &mut Decoder<impl Read>) -> io::Result<Tree> {
        let origin = decoder.bytes()?;
        let clock_offset_ns = decoder.number()? as i64;
        let inodes = decoder.list(|decoder| {
            let id = (decoder.number()?, decoder.number()?);
            let inode = Inode {
                changed_ns: Some(decoder.number()? as i64).filter(|time| *time != 0),
                attributes: decoder.attributes()?,
                length: decoder.number()?,
                paths: decoder.list(|decoder| Ok(decoder.bytes()?.into()))?,
                blocks: decoder.list(|decoder| Ok((decoder.number()?, decoder.hash()?)))?,
                read_in: 0,
            };
            if inode.paths.is_empty() {
                Err(damaged("a file has no path"))
            } else {
                Ok((id, inode))
            }
        })?;
        let inodes = BTreeMap::from_iter(inodes);
        let paths = inodes
            .iter()
            .flat_map(|(id, inode)| inode.paths.iter().map(|path| (path.clone(), (*id, 0))));
        Ok(Tree { origin, clock_offset_ns, paths: paths.collect(), inodes })
    }
}

/// The index of the volumes in one stream.
pub struct Index {
    /// The seed of the blocks' hashes. It is random, so that nobody can prepare a file whose hash is
    /// that of another.
    pub(crate) seed: u64,
    pub(crate) trees: BTreeMap<Vec<u8>, Tree>,
}

impl Index {
    /// Returns the index of a receiver that has nothing.
    pub fn empty() -> Index {
        Index { seed: RandomState::new().hash_one(0), trees: BTreeMap::new() }
    }

    /// Returns the number of paths.
    pub fn entries(&self) -> usize {
        self.trees.values().map(|tree| tree.paths.len()).sum()
    }

    /// Returns the total length of the files, without their holes.
    pub fn data_bytes(&self) -> u64 {
        let inodes = self.trees.values().flat_map(|tree| tree.inodes.values());
        inodes.map(|inode| inode.length.min((inode.blocks.len() * BLOCK_BYTES) as u64)).sum()
    }

    /// Returns the names of the volumes that have nothing but directories.
    pub fn empty_volumes(&self) -> BTreeSet<String> {
        let is_empty =
            |tree: &Tree| tree.inodes.values().all(|inode| inode.kind() == FileType::Directory);
        let empty = self.trees.iter().filter(|(_, tree)| is_empty(tree));
        empty.map(|(name, _)| String::from_utf8_lossy(name).into_owned()).collect()
    }

    /// Reads an index, and nothing after it.
    pub fn read(input: &mut dyn Read) -> io::Result<Index> {
        let mut decoder = Decoder::with_magic(input, MAGIC)?;
        let seed = decoder.number()?;
        let trees = decoder.list(|decoder| Ok((decoder.bytes()?, Tree::read(decoder)?)))?;
        decoder.end().map(|()| Index { seed, trees: trees.into_iter().collect() })
    }

    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut encoder = Encoder::with_magic(MAGIC);
        encoder.number(self.seed).number(self.trees.len() as u64);
        for (name, Tree { origin, clock_offset_ns, inodes, .. }) in &self.trees {
            encoder.bytes(name).bytes(origin).number(*clock_offset_ns as u64);
            encoder.number(inodes.len() as u64);
            for (id, inode) in inodes {
                encoder.number(id.0).number(id.1).number(inode.changed_ns.unwrap_or(0) as u64);
                encoder.attributes(&inode.attributes).number(inode.length);
                encoder.list(&inode.paths, |encoder, path| encoder.bytes(path));
                encoder.list(&inode.blocks, |encoder, block| encoder.number(block.0).hash(block.1));
                encoder.send(out)?;
            }
        }
        encoder.end(out)
    }
}
