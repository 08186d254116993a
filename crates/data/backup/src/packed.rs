//! Stores copies of files as a catalog and packs, so that a backup needs only the changed blocks.
//!
//! **Invariants**
//! - A dump lists all chunks that it needs, so it outlives the backups with which it shares them.
//! - Nothing is taken from an earlier copy in which any damage was found.

use crate::manifest::{ChunkId, Dump, Packed};
use crate::upload::{Upload, Uploader};
use crate::{BackupError, DumpWriter, Repository, Result};
use bytes::Bytes;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::io::{self, Read};
use synod_volume_archive::{Catalog, Index, PackStore, Unpacker};

/// The number of backups that share the work of authenticating a copy's packs.
const CHECK_ROUNDS: usize = 30;
/// The least number of packs that a backup authenticates. Of the others, it checks only the length.
const CHECKED_PACKS_MIN: usize = 16;
const CHECK_THREADS: usize = 8;
/// From this number of packs on, listing all chunks takes far fewer requests than asking for each pack.
const LISTED_PACKS_MIN: usize = if cfg!(test) { 1 } else { 1_024 };

fn damaged(reason: impl std::fmt::Display) -> BackupError {
    BackupError::damaged("a volume's catalog", reason)
}

/// Recovers the error that the target has passed through the archive's code.
fn from_archive(error: io::Error) -> BackupError {
    error.downcast().unwrap_or_else(damaged)
}

/// Returns the catalog of a dump, and its packs.
fn open<'a>(
    repository: &Repository,
    dump: &'a Dump,
    packed: &Packed,
) -> Result<(Catalog, &'a [ChunkId])> {
    let parts = dump.chunks.split_at_checked(packed.catalog_chunks);
    let ((catalog, packs), mut bytes) =
        (parts.ok_or_else(|| damaged("it ends early"))?, Vec::new());
    for id in catalog {
        bytes.extend_from_slice(&repository.chunk(*id)?);
    }
    Ok((Catalog::read(&mut &bytes[..]).map_err(damaged)?, packs))
}

fn read_pack(repository: &Repository, id: Option<ChunkId>) -> io::Result<Vec<u8>> {
    let pack = id.ok_or_else(|| damaged("a pack is missing")).and_then(|id| repository.chunk(id));
    pack.map(Vec::from).map_err(io::Error::other)
}

/// Returns the stream of files that a packed dump stands for.
pub(crate) fn unpack<'a>(
    repository: &'a Repository,
    dump: &'a Dump,
    packed: &Packed,
) -> Result<impl Iterator<Item = Result<Bytes>> + use<'a>> {
    let (catalog, packs) = open(repository, dump, packed)?;
    let mut unpacker = Unpacker::new(catalog).map_err(damaged)?;
    Ok(std::iter::from_fn(move || {
        let piece = unpacker.next_piece(&mut |at| read_pack(repository, packs.get(at).copied()));
        Some(piece.transpose()?.map(Bytes::from).map_err(from_archive))
    }))
}

/// Returns how far a pack is ahead of `start`, on the circle in whose order packs are authenticated.
fn distance(start: u32, ChunkId([a, b, c, d, ..]): ChunkId) -> u32 {
    u32::from_be_bytes([a, b, c, d]).wrapping_sub(start)
}

/// Returns the distance of the last pack that this backup authenticates.
fn check_reach(start: u32, packs: &[ChunkId], rounds: usize) -> u32 {
    let mut distances = Vec::from_iter(packs.iter().map(|id| distance(start, *id)));
    distances.sort_unstable();
    let count = packs.len().div_ceil(rounds).max(CHECKED_PACKS_MIN);
    distances.get(count - 1).copied().unwrap_or(u32::MAX)
}

/// Returns the lengths of a large copy's packs, as far as the target lists them.
fn list_lengths(repository: &Repository, packs: &[ChunkId]) -> Result<HashMap<ChunkId, u64>> {
    let mut lengths = HashMap::new();
    if packs.len() < LISTED_PACKS_MIN {
        return Ok(lengths);
    }

    let wanted: HashSet<ChunkId> = packs.iter().copied().collect();
    for first_byte in BTreeSet::from_iter(packs.iter().map(|id| id.0[0])) {
        let listed = repository.list_chunks(first_byte)?;
        lengths.extend(listed.into_iter().filter(|(id, _)| wanted.contains(id)));
    }
    Ok(lengths)
}

struct Packs {
    repository: Repository,
    uploader: Uploader,
    uploads: Vec<Upload>,
}

impl PackStore for Packs {
    fn add(&mut self, pack: Vec<u8>) -> io::Result<()> {
        self.uploads.push(self.uploader.submit(pack).map_err(io::Error::other)?);
        Ok(())
    }

    fn get(&mut self, position: usize) -> io::Result<Vec<u8>> {
        let stored = || Some(self.uploads.get(position)?.stored()?.0);
        if stored().is_none() {
            self.uploader.wait().map_err(io::Error::other)?;
        }
        read_pack(&self.repository, stored())
    }
}

/// Writes one copy of files to a target. Like a [`DumpWriter`], it needs the backup's lock.
pub struct PackedWriter {
    catalog: Catalog,
    packs: Packs,
    next_check: u32,
}

impl PackedWriter {
    /// Begins a copy that needs all blocks.
    pub fn new(repository: &Repository) -> PackedWriter {
        let (repository, uploader) = (repository.clone(), Uploader::new(repository));
        let packs = Packs { repository, uploader, uploads: Vec::new() };
        PackedWriter { catalog: Catalog::empty(), packs, next_check: 0 }
    }

    /// Begins a copy that needs only the blocks that an earlier one lacks. Fails if that one is damaged.
    /// Of a spare copy, which no restore takes unasked, only the fewest packs are downloaded.
    pub fn since(repository: &Repository, earlier: &Dump, is_spare: bool) -> Result<PackedWriter> {
        let mut writer = PackedWriter::new(repository);
        let Some(packed) = &earlier.packed else { return Ok(writer) };
        let (catalog, packs) = open(repository, earlier, packed)?;
        let rounds = if is_spare { usize::MAX } else { CHECK_ROUNDS };
        let reach = check_reach(packed.next_check, packs, rounds);
        let listed = list_lengths(repository, packs)?;
        let suspects = repository.findings()?;
        let check = |id: &ChunkId| {
            let is_checked =
                distance(packed.next_check, *id) <= reach || suspects.contains(&id.file_name());
            match listed.get(id) {
                Some(length) if !is_checked => Ok(*length),
                _ => repository.chunk_length(*id, is_checked),
            }
        };
        let lengths: Result<Vec<Vec<u64>>> = std::thread::scope(|scope| {
            let shares = packs.chunks(packs.len().div_ceil(CHECK_THREADS).max(1));
            let threads = shares.map(|ids| scope.spawn(move || ids.iter().map(check).collect()));
            let joined = Vec::from_iter(threads).into_iter().map(|thread| thread.join());
            joined.map(|done| done.map_err(|_| BackupError::local("a check panicked"))?).collect()
        });
        let lengths = lengths?.concat();
        if lengths.iter().sum::<u64>() != packed.stored_bytes {
            return Err(damaged("one of its packs has an unexpected length"));
        }
        writer.packs.uploads.extend(packs.iter().copied().zip(lengths).map(Upload::done));
        let next_check = packed.next_check.wrapping_add(reach).wrapping_add(1);
        Ok(PackedWriter { catalog, next_check, ..writer })
    }

    /// Returns the index of what the target has.
    pub fn index(&self) -> &Index {
        &self.catalog.index
    }

    /// Stores the stream since [`PackedWriter::index`], which the new index must follow. The inner error
    /// comes from `input`, the outer one from the target. `read_warning` gets the rest of the input.
    pub fn write(
        self,
        input: &mut dyn Read,
        read_warning: impl FnOnce(&mut dyn Read) -> io::Result<Option<String>>,
    ) -> Result<io::Result<Dump>> {
        let PackedWriter { catalog, mut packs, next_check } = self;
        let mut warning = None;
        let updated = catalog
            .update(input, &mut packs, |rest| read_warning(rest).map(|found| warning = found));
        let (catalog, kept) = match updated.map_err(io::Error::downcast) {
            Ok(updated) => updated,
            Err(Ok(of_target)) => return Err(of_target),
            Err(Err(of_input)) => return Ok(Err(of_input)),
        };
        packs.uploader.wait()?;
        let kept = kept.iter().map(|at| packs.uploads.get(*at)?.stored());
        let kept: Vec<_> =
            kept.collect::<Option<_>>().ok_or_else(|| damaged("a pack is missing"))?;
        let mut writer = DumpWriter::new(&packs.repository);
        let mut bytes = Vec::new();
        catalog.write(&mut bytes).map_err(BackupError::local)?;
        writer.write(&bytes)?;
        let Dump { bytes, mut chunks, .. } = writer.finish()?;
        let catalog_chunks = chunks.len();
        let stored_bytes = kept.iter().map(|pack| pack.1).sum();
        chunks.extend(kept.iter().map(|pack| pack.0));
        let content_bytes = bytes + catalog.index.data_bytes();
        let packed =
            Some(Packed { catalog_chunks, content_bytes, stored_bytes, next_check, warning });
        Ok(Ok(Dump { bytes: bytes + catalog.pack_bytes(), chunks, packed }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successive_backups_authenticate_every_pack() {
        let mut rng = synod_base::Rng::new(1);
        let random = |_| ChunkId(std::array::from_fn(|_| rng.below(256) as u8));
        let packs = Vec::from_iter((0..900).map(random));
        let mut unchecked = packs.clone();
        let mut start = u32::MAX / 3;
        for left in (0..CHECK_ROUNDS).rev() {
            let reach = check_reach(start, &packs, CHECK_ROUNDS);
            unchecked.retain(|id| distance(start, *id) > reach);
            assert_eq!(unchecked.len(), left * 30);
            start = start.wrapping_add(reach).wrapping_add(1);
        }
    }
}
