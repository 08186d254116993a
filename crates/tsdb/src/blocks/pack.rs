//! Packs old blocks into a smaller encoding of the same chunks. The directory name selects the
//! authoritative form, so one rename switches it: `ULID` uses the files in `chunks`, and
//! `ULID.packed` uses the `packed` file.

use super::{BlockEvent, Blocks, EIO};
use crate::block::bytes::{Fault, FileAt, damaged};
use crate::block::chunks;
use crate::block::meta::PACKED;
use crate::block::packed::{self, Packed};
use crate::block::write::{Files, MAKING, Out, RealFiles};
use crate::block::{Block, named_packed};
use crate::limits::Limits;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};

impl Blocks {
    /// Returns the oldest block that is due for packing.
    fn next_to_pack(&self, limits: &Limits, newest: i64) -> Option<Arc<Block>> {
        let until = limits.packs_until(self.end().unwrap_or(newest).max(newest))?;
        let unpackable = self.unpackable.lock().unwrap_or_else(PoisonError::into_inner);
        let due = |block: &&Arc<Block>| {
            let old = block.meta().max_time <= until;
            old && !block.is_packed() && !unpackable.contains(block.folder())
        };
        self.all().iter().find(due).cloned()
    }

    /// Returns the size of the block that [`Blocks::pack`] would pack, which bounds the extra space
    /// needed, or 0 if none is due. `newest` is the timestamp of the newest sample.
    pub fn bytes_to_pack(&self, limits: &Limits, newest: i64) -> u64 {
        self.next_to_pack(limits, newest).map_or(0, |block| block.bytes())
    }

    /// Packs the oldest block that is due ([`Limits::pack_after`]), and returns whether there was
    /// one. A block that cannot be packed is skipped from then on. On error the block is unchanged.
    pub fn pack(&self, limits: &Limits, newest: i64) -> Result<bool, Fault> {
        let _changes = self.changes.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(block) = self.next_to_pack(limits, newest) else { return Ok(false) };
        let new = match self.packed(&block) {
            Ok(new) => Arc::new(new),
            Err(fault) => return self.not_packed(&block, fault).map(|()| true),
        };
        let (before, after, folder) = (block.bytes(), new.bytes(), new.folder().to_owned());
        self.replace(std::slice::from_ref(&block), vec![new]);
        if let Err(e) = fs::remove_dir_all(folder.join("chunks")) {
            (self.told)(BlockEvent::Stays(folder.join("chunks"), e.to_string()));
        }
        (self.told)(BlockEvent::Packed(folder, before, after));
        Ok(true)
    }

    /// Writes the `packed` file and renames the directory to `ULID.packed`. On error the block is
    /// unchanged.
    fn packed(&self, block: &Block) -> Result<Block, Fault> {
        let (folder, file) = (block.folder(), block.folder().join(packed::NAME));
        let to = folder.with_file_name(format!("{}{PACKED}", block.meta().ulid));
        let pack = || {
            block.write_packed(&*self.files, &self.stopping)?;
            Packed::open(FileAt::open(&file)?)?;
            self.files.rename(folder, &to)?;
            Block::open(&to)
        };
        pack().inspect_err(|_| {
            // The rename may already have happened.
            let _ = fs::rename(&to, folder);
            let _ = fs::remove_file(&file);
        })
    }

    /// Marks a block as unpackable so that others can proceed. Returns errors that would affect
    /// every block, such as a full disk, too many open files or shutdown.
    fn not_packed(&self, block: &Block, fault: Fault) -> Result<(), Fault> {
        let folder = block.folder().to_owned();
        let event = match fault {
            Fault::Io(e) if of_one(&e) => BlockEvent::NotPacked(folder, e.to_string()),
            // If all indexed chunks are intact, only the layout is unsupported.
            Fault::Damaged(why) => match block.check() {
                Ok(()) => BlockEvent::Unpackable(folder, why),
                Err(fault) => BlockEvent::NotPacked(folder, fault.to_string()),
            },
            other => return Err(other),
        };
        let mut known = self.unpackable.lock().unwrap_or_else(PoisonError::into_inner);
        known.insert(block.folder().to_owned());
        (self.told)(event);
        Ok(())
    }

    /// Deletes plain blocks that an operator unpacked next to their packed original. Otherwise both
    /// would count, especially towards the size limit.
    pub(super) fn drop_unpacked(&self, found: &mut Vec<Arc<Block>>) {
        let packed: Vec<Arc<Block>> = found.iter().filter(|b| b.is_packed()).cloned().collect();
        found.retain(|block| {
            let same = |b: &&Arc<Block>| !block.is_packed() && b.meta().ulid == block.meta().ulid;
            // Verify the packed block first, since the plain one may be the only good copy.
            let twice = packed.iter().find(same).is_some_and(|b| b.check().is_ok());
            if twice {
                (self.told)(BlockEvent::Twice(block.folder().to_owned()));
                self.delete(block.folder());
            }
            !twice
        });
    }

    /// Recovers from a crash during packing by deleting the non-authoritative form; the block is
    /// valid even if that fails. Returns the block's directory, which is renamed back if only the
    /// plain form is readable.
    pub(super) fn finish_packing(&self, block: PathBuf) -> PathBuf {
        let (chunks, packed) = (block.join("chunks"), block.join(packed::NAME));
        if !chunks.exists() || !packed.exists() {
            return block;
        }
        if !named_packed(&block) {
            let gone = fs::remove_file(&packed);
            self.cleared(packed, gone);
            return block;
        }
        // The packed form was synced, but verify it in case the disk lied.
        let whole = |packed| Block::open_as(&block, packed)?.check();
        let Err(fault) = whole(true) else {
            let gone = fs::remove_dir_all(&chunks);
            self.cleared(chunks, gone);
            return block;
        };
        let plain = block.with_extension("");
        let again = whole(false).and_then(|()| Ok(self.files.rename(&block, &plain)?));
        if again.is_err() {
            // Keep both forms for whoever investigates the corruption.
            return block;
        }
        // If this fails, the next startup deletes the file.
        let _ = fs::remove_file(plain.join(packed::NAME));
        (self.told)(BlockEvent::PlainAgain(plain.clone(), fault.to_string()));
        plain
    }
}

/// Returns whether an I/O error is specific to one block.
fn of_one(e: &io::Error) -> bool {
    use io::ErrorKind::*;
    let kinds = [NotFound, PermissionDenied, AlreadyExists, IsADirectory, UnexpectedEof];
    kinds.contains(&e.kind()) || e.raw_os_error() == Some(EIO)
}

/// Copies a packed or plain block into the directory `to` in Prometheus's format. Returns the new
/// block directory, which must not already exist. The files are byte-identical to those before
/// packing. The source is only read, so it may belong to a running node.
pub fn unpack(block: &Path, to: &Path) -> Result<PathBuf, Fault> {
    let block = Block::open(block)?;
    let name = &block.meta().ulid;
    let (made, making) = (to.join(name), to.join(format!("{name}{MAKING}")));
    if made.exists() {
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, "it is there already").into());
    }
    // Remove the leftovers of an interrupted unpack.
    let _ = fs::remove_dir_all(&making);
    let written = write_plain(&block, &making).and_then(|()| Ok(RealFiles.rename(&making, &made)?));
    if written.is_err() {
        let _ = fs::remove_dir_all(&making);
    }
    written.map(|()| made)
}

fn write_plain(block: &Block, making: &Path) -> Result<(), Fault> {
    let folder = making.join("chunks");
    fs::create_dir_all(&folder)?;
    let (mut out, mut number) = (None::<Out>, 0);
    block.each_packed(|at, encoding, data| {
        if out.is_none() || number != at >> 32 {
            if let Some(full) = out.take() {
                full.end()?;
                number += 1;
            }
            let path = folder.join(chunks::name(number as u32 + 1));
            out.insert(Out::create(&RealFiles, &path)?).put(&chunks::header())?;
        }
        match &mut out {
            Some(out) if number << 32 | out.at == at => Ok(out.chunk(encoding, data)?),
            _ => damaged(format!("packed chunk {at} is not where it should be")),
        }
    })?;
    if let Some(last) = out {
        last.end()?;
    }
    if !block.is_packed() {
        copy_files(&block.folder().join("chunks"), &folder)?;
    }
    copy_files(block.folder(), making)?;
    Ok(fs::File::open(&folder)?.sync_all()?)
}

/// Copies and syncs a directory's files, except for `packed`.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_file() && entry.file_name() != packed::NAME {
            let copy = to.join(entry.file_name());
            fs::copy(entry.path(), &copy)?;
            fs::File::open(&copy)?.sync_all()?;
        }
    }
    Ok(())
}
