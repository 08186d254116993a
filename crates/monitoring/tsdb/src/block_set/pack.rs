//! Packs old blocks into a smaller encoding of the same chunks. The directory name selects the
//! authoritative form, so one rename switches it: `ULID` uses the files in `chunks`, and
//! `ULID.packed` uses the `packed` file.

use super::{BlockEvent, BlockSet, EIO};
use crate::block::bytes::{BlockError, FileReader, damaged};
use crate::block::chunks;
use crate::block::meta::PACKED_SUFFIX;
use crate::block::packed::{self, PackedFile};
use crate::block::write::{CREATING_SUFFIX, FileSystem, OffsetWriter, OsFileSystem};
use crate::block::{Block, is_packed_dir};
use crate::limits::Limits;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};

impl BlockSet {
    /// Returns the oldest block that is due for packing.
    fn next_to_pack(&self, limits: &Limits, newest: i64) -> Option<Arc<Block>> {
        let until = limits.pack_cutoff(self.end().unwrap_or(newest).max(newest))?;
        let unpackable = self.unpackable.lock().unwrap_or_else(PoisonError::into_inner);
        let due = |block: &&Arc<Block>| {
            let old = block.meta().max_time <= until;
            old && !block.is_packed() && !unpackable.contains(block.dir())
        };
        self.all().iter().find(due).cloned()
    }

    /// Returns the size of the block that [`BlockSet::pack`] would pack, which bounds the extra space
    /// needed, or 0 if none is due. `newest` is the timestamp of the newest sample.
    pub fn bytes_to_pack(&self, limits: &Limits, newest: i64) -> u64 {
        self.next_to_pack(limits, newest).map_or(0, |block| block.bytes())
    }

    /// Packs the oldest block that is due ([`Limits::pack_after`]), and returns whether there was
    /// one. A block that cannot be packed is skipped from then on. On error the block is unchanged.
    pub fn pack(&self, limits: &Limits, newest: i64) -> Result<bool, BlockError> {
        let _changes = self.change_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(block) = self.next_to_pack(limits, newest) else { return Ok(false) };
        let new = match self.pack_block(&block) {
            Ok(new) => Arc::new(new),
            Err(error) => return self.handle_pack_error(&block, error).map(|()| true),
        };
        let before = block.bytes();
        let after = new.bytes();
        let dir = new.dir().to_owned();
        self.replace(std::slice::from_ref(&block), vec![new]);
        if let Err(e) = fs::remove_dir_all(dir.join("chunks")) {
            (self.on_event)(BlockEvent::DeleteFailed(dir.join("chunks"), e.to_string()));
        }
        (self.on_event)(BlockEvent::Packed(dir, before, after));
        Ok(true)
    }

    /// Writes the `packed` file and renames the directory to `ULID.packed`. On error the block is
    /// unchanged.
    fn pack_block(&self, block: &Block) -> Result<Block, BlockError> {
        let dir = block.dir();
        let file = block.dir().join(packed::FILE_NAME);
        let to = dir.with_file_name(format!("{}{PACKED_SUFFIX}", block.meta().ulid));
        let pack = || {
            block.write_packed(&*self.files, &self.stopping)?;
            PackedFile::open(FileReader::open(&file)?)?;
            self.files.rename(dir, &to)?;
            Block::open(&to)
        };
        pack().inspect_err(|_| {
            // The rename may already have happened.
            let _ = fs::rename(&to, dir);
            let _ = fs::remove_file(&file);
        })
    }

    /// Marks a block as unpackable so that others can proceed. Returns errors that would affect
    /// every block, such as a full disk, too many open files or shutdown.
    fn handle_pack_error(&self, block: &Block, error: BlockError) -> Result<(), BlockError> {
        let dir = block.dir().to_owned();
        let event = match error {
            BlockError::Io(e) if is_block_specific(&e) => {
                BlockEvent::PackFailed(dir, e.to_string())
            }
            // If all indexed chunks are intact, only the layout is unsupported.
            BlockError::Damaged(reason) => match block.verify() {
                Ok(()) => BlockEvent::Unpackable(dir, reason),
                Err(error) => BlockEvent::PackFailed(dir, error.to_string()),
            },
            other => return Err(other),
        };
        let mut unpackable = self.unpackable.lock().unwrap_or_else(PoisonError::into_inner);
        unpackable.insert(block.dir().to_owned());
        (self.on_event)(event);
        Ok(())
    }

    /// Deletes plain blocks that an operator unpacked next to their packed original. Otherwise both
    /// would count, especially towards the size limit.
    pub(super) fn drop_unpacked(&self, found: &mut Vec<Arc<Block>>) {
        let packed: Vec<Arc<Block>> = found.iter().filter(|b| b.is_packed()).cloned().collect();
        found.retain(|block| {
            let is_duplicate =
                |b: &&Arc<Block>| !block.is_packed() && b.meta().ulid == block.meta().ulid;
            // Verify the packed block first, since the plain one may be the only good copy.
            let duplicate = packed.iter().find(is_duplicate).is_some_and(|b| b.verify().is_ok());
            if duplicate {
                (self.on_event)(BlockEvent::DuplicateDeleted(block.dir().to_owned()));
                self.delete(block.dir());
            }
            !duplicate
        });
    }

    /// Recovers from a crash during packing by deleting the non-authoritative form; the block is
    /// valid even if that fails. Returns the block's directory, which is renamed back if only the
    /// plain form is readable.
    pub(super) fn finish_packing(&self, block: PathBuf) -> PathBuf {
        let chunks = block.join("chunks");
        let packed = block.join(packed::FILE_NAME);
        if !chunks.exists() || !packed.exists() {
            return block;
        }
        if !is_packed_dir(&block) {
            let removed = fs::remove_file(&packed);
            self.report_cleanup(packed, removed);
            return block;
        }
        // The packed form was synced, but verify it in case the disk did not persist it.
        let verify = |packed| Block::open_as(&block, packed)?.verify();
        let Err(error) = verify(true) else {
            let removed = fs::remove_dir_all(&chunks);
            self.report_cleanup(chunks, removed);
            return block;
        };
        let plain_dir = block.with_extension("");
        let restored = verify(false).and_then(|()| Ok(self.files.rename(&block, &plain_dir)?));
        if restored.is_err() {
            // Keep both forms, so that the corruption can be investigated.
            return block;
        }
        // If this fails, the next startup deletes the file.
        let _ = fs::remove_file(plain_dir.join(packed::FILE_NAME));
        (self.on_event)(BlockEvent::RevertedToPlain(plain_dir.clone(), error.to_string()));
        plain_dir
    }
}

/// Returns whether an I/O error is specific to one block.
fn is_block_specific(e: &io::Error) -> bool {
    use io::ErrorKind::*;
    let kinds = [NotFound, PermissionDenied, AlreadyExists, IsADirectory, UnexpectedEof];
    kinds.contains(&e.kind()) || e.raw_os_error() == Some(EIO)
}

/// Copies a packed or plain block into the directory `to` in Prometheus's format. Returns the new
/// block directory, which must not already exist. The files are byte-identical to those before
/// packing. The source is only read, so it may belong to a running node.
pub fn unpack(block: &Path, to: &Path) -> Result<PathBuf, BlockError> {
    let block = Block::open(block)?;
    let name = &block.meta().ulid;
    let output = to.join(name);
    let temp_dir = to.join(format!("{name}{CREATING_SUFFIX}"));
    if output.exists() {
        return Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            "the unpacked block already exists",
        )
        .into());
    }
    // Remove the leftovers of an interrupted unpack.
    let _ = fs::remove_dir_all(&temp_dir);
    let written =
        write_plain(&block, &temp_dir).and_then(|()| Ok(OsFileSystem.rename(&temp_dir, &output)?));
    if written.is_err() {
        let _ = fs::remove_dir_all(&temp_dir);
    }
    written.map(|()| output)
}

fn write_plain(block: &Block, temp_dir: &Path) -> Result<(), BlockError> {
    let dir = temp_dir.join("chunks");
    fs::create_dir_all(&dir)?;
    let mut out = None::<OffsetWriter>;
    let mut number = 0;
    block.for_each_packed_chunk(|chunk_ref, encoding, data| {
        if out.is_none() || number != chunk_ref >> 32 {
            if let Some(full) = out.take() {
                full.finish()?;
                number += 1;
            }
            let path = dir.join(chunks::file_name(number as u32 + 1));
            out.insert(OffsetWriter::create(&OsFileSystem, &path)?).put(&chunks::header())?;
        }
        match &mut out {
            Some(out) if number << 32 | out.offset == chunk_ref => {
                Ok(out.put_chunk(encoding, data)?)
            }
            _ => damaged(format!("packed chunk {chunk_ref} is at an unexpected position")),
        }
    })?;
    if let Some(last) = out {
        last.finish()?;
    }
    if !block.is_packed() {
        copy_files(&block.dir().join("chunks"), &dir)?;
    }
    copy_files(block.dir(), temp_dir)?;
    Ok(fs::File::open(&dir)?.sync_all()?)
}

/// Copies and syncs a directory's files, except for `packed`.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_file() && entry.file_name() != packed::FILE_NAME {
            let copy = to.join(entry.file_name());
            fs::copy(entry.path(), &copy)?;
            fs::File::open(&copy)?.sync_all()?;
        }
    }
    Ok(())
}
