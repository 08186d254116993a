//! Compares a standby's files with its index in small steps, between which streams may change both.
//!
//! **Invariant**: a step holds the standby's lock and reads the current index, so it never sees half of
//! a stream.

use super::Tree;
use crate::format::{BLOCK_BYTES, Decoder, Encoder, ZEROS, at_path, damaged};
use crate::index::{self, Inode};
use crate::{kernel, os};
use rustix::fs::{self, FileType, SeekFrom};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::ops::Bound::{Included, Unbounded};
use std::os::unix::fs::FileExt;
use xxhash_rust::xxh3::xxh3_128_with_seed;

const MAGIC: &[u8] = b"synod scrub 1\n";
/// Looking an entry up counts as reading this much.
const ENTRY_BYTES: u64 = 4 << 10;

/// The progress of a copy's verification. A *round* reads every file once.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Scrub {
    /// The end of the last round that could read everything, and found it intact.
    pub verified_ms: Option<u64>,
    /// The end of the latest round, or `None` while one is under way.
    pub ended_ms: Option<u64>,
    /// The bytes that the latest round has read.
    pub read_bytes: u64,
    /// Whether this user may not read one of the files.
    pub(super) has_gaps: bool,
    /// The volume, path and offset at which the round goes on.
    pub(super) volume: usize,
    pub(super) path: Vec<u8>,
    pub(super) offset: u64,
}

impl Scrub {
    pub(super) fn read(input: impl Read) -> io::Result<Scrub> {
        let mut decoder = Decoder::with_magic(input, MAGIC)?;
        let scrub = Scrub {
            verified_ms: Some(decoder.number()?).filter(|ms| *ms != 0),
            ended_ms: Some(decoder.number()?).filter(|ms| *ms != 0),
            read_bytes: decoder.number()?,
            has_gaps: decoder.number()? != 0,
            volume: decoder.number()? as usize,
            path: decoder.bytes()?,
            offset: decoder.number()?,
        };

        decoder.end().map(|()| scrub)
    }

    pub(super) fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut encoder = Encoder::with_magic(MAGIC);
        encoder.number(self.verified_ms.unwrap_or(0)).number(self.ended_ms.unwrap_or(0));
        encoder.number(self.read_bytes).number(self.has_gaps.into());
        encoder.number(self.volume as u64).bytes(&self.path).number(self.offset);
        encoder.end(out)
    }
}

/// Returns whether an error in reading a standby shows a fault of the copy. A lack of memory, descriptors
/// or space does not.
pub fn is_damage(error: &io::Error) -> bool {
    use ErrorKind::{InvalidData, NotADirectory, NotFound, UnexpectedEof};

    matches!(error.kind(), InvalidData | NotADirectory | NotFound | UnexpectedEof)
        || Errno::from_io_error(error) == Some(Errno::IO)
}

/// Returns the first block from `offset` on that has data, in the file or in its index.
fn next_block(file: &File, inode: &Inode, offset: u64) -> Option<u64> {
    let found = match fs::seek(file, SeekFrom::Data(offset)) {
        Ok(data) => Some(data - data % BLOCK_BYTES as u64),
        Err(Errno::NXIO) => None,
        Err(_) => Some(offset),
    };

    let position = inode.blocks.partition_point(|(at, _)| *at < offset);
    let expected = inode.blocks.get(position).map(|(at, _)| *at);
    found.into_iter().chain(expected).min().filter(|at| *at < inode.length)
}

/// One step of a round. Its methods return whether they have reached their end.
pub(super) struct Step<'a> {
    pub scrub: &'a mut Scrub,
    pub seed: u64,
    /// Learns the size of each read, and returns whether another may follow.
    pub may_go_on: &'a mut dyn FnMut(u64) -> bool,
}

impl Step<'_> {
    fn count(&mut self, bytes: u64) -> bool {
        self.scrub.read_bytes += bytes;
        (self.may_go_on)(bytes)
    }

    pub fn check_tree(&mut self, tree: &Tree, expected: &index::Tree) -> io::Result<bool> {
        let first = self.scrub.path.clone();
        for (path, (id, _)) in expected.paths.range::<[u8], _>((Included(&first[..]), Unbounded)) {
            if path[..] != first[..] {
                self.scrub.path = path.to_vec();
                self.scrub.offset = 0;
                if !self.count(ENTRY_BYTES) {
                    return Ok(false);
                }
            }

            // A file's first path stands for its hard links.
            let inode = &expected.inodes[id];
            if inode.paths[0] != *path {
                continue;
            }

            match self.check_entry(tree, expected, inode) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(e) if e.kind() == ErrorKind::PermissionDenied => self.scrub.has_gaps = true,
                Err(e) if is_damage(&e) => {
                    return Err(at_path(path, io::Error::new(ErrorKind::InvalidData, e)));
                }
                Err(e) => return Err(at_path(path, e)),
            }
        }

        self.scrub.volume += 1;
        self.scrub.path.clear();
        self.scrub.offset = 0;
        Ok(true)
    }

    fn check_entry(
        &mut self,
        tree: &Tree,
        expected: &index::Tree,
        inode: &Inode,
    ) -> io::Result<bool> {
        tree.compare(inode)?;
        if inode.kind() == FileType::Directory
            && let Some(stray) = tree.strays(&inode.paths[0], expected)?.first()
        {
            return Err(at_path(stray, damaged("its index lacks this entry")));
        }

        let Some(handle) = tree.check_links(inode)? else { return Ok(true) };
        let file = File::open(os::path_of(&handle)?)?;

        // Cached pages would hide what the disk has, and afterwards displace those of the programs.
        kernel::drop_cached_pages(&file);
        let checked = self.check_blocks(&file, inode);
        kernel::drop_cached_pages(&file);
        checked
    }

    fn check_blocks(&mut self, file: &File, inode: &Inode) -> io::Result<bool> {
        let length_at = |offset: u64| (inode.length - offset).min(BLOCK_BYTES as u64) as usize;
        let mut buffer = vec![0; length_at(0)];

        while let Some(offset) = next_block(file, inode, self.scrub.offset) {
            let block = &mut buffer[..length_at(offset)];
            file.read_exact_at(block, offset)?;

            let is_intact = match inode.blocks.binary_search_by_key(&offset, |(at, _)| *at) {
                Ok(position) => inode.blocks[position].1 == xxh3_128_with_seed(block, self.seed),
                Err(_) => *block == ZEROS[..block.len()],
            };
            if !is_intact {
                return Err(damaged(&format!("the block at byte {offset} has changed")));
            }

            self.scrub.offset = offset + BLOCK_BYTES as u64;
            if !self.count(block.len() as u64) {
                return Ok(false);
            }
        }

        Ok(true)
    }
}
