//! Reads the cells and the blobs of a backup.

use crate::manifest::{CellManifest, ChunkId, Extent, Manifest};
use crate::records::{Record, read_batches};
use crate::{BackupError, Repository, Result};
use bytes::Bytes;
use synod_kv_state::{FIRST_CELL, Space, StagedPairs};

/// The number of chunks in memory. Blobs from different backups may alternate in the catalog.
const CACHED_CHUNKS: usize = 4;

/// Reads extents through a cache of the most recently used chunks.
pub(crate) struct ExtentReader<'a> {
    repository: &'a Repository,
    cache: Vec<(ChunkId, Bytes)>,
}

impl<'a> ExtentReader<'a> {
    pub fn new(repository: &'a Repository) -> ExtentReader<'a> {
        ExtentReader { repository, cache: Vec::new() }
    }

    pub fn read(&mut self, extent: &Extent) -> Result<Bytes> {
        let content = match self.cache.iter().position(|(id, _)| *id == extent.chunk) {
            Some(index) => self.cache.remove(index).1,
            None => self.repository.chunk(extent.chunk)?,
        };
        self.cache.insert(0, (extent.chunk, content.clone()));
        self.cache.truncate(CACHED_CHUNKS);
        let from = extent.offset as usize;
        let length = extent.length as usize;
        if from + length <= content.len() {
            Ok(content.slice(from..from + length))
        } else {
            Err(BackupError::damaged(
                &extent.chunk.file_name(),
                "the chunk is shorter than expected",
            ))
        }
    }
}

/// Passes a cell's records to `on_batch`, and checks that none is missing.
pub(crate) fn read_cell(
    repository: &Repository,
    cell: &CellManifest,
    report: &dyn Fn(u64),
    mut on_batch: impl FnMut(StagedPairs) -> Result<()>,
) -> Result<()> {
    let damaged = |reason: &str| BackupError::damaged(&cell.label(), reason);
    let mut count = 0;
    let mut bytes = 0;
    for batch in read_batches(repository, &cell.state) {
        let to_pair = |(kind, key, value): Record| Some((Space::from_u8(kind)?, key, value));
        let pairs: Option<StagedPairs> = batch?.into_iter().map(to_pair).collect();
        let pairs = pairs.ok_or_else(|| damaged("unknown record type"))?;
        count += pairs.len() as u64;
        bytes += pairs.iter().map(|(_, key, value)| (key.len() + value.len()) as u64).sum::<u64>();
        on_batch(pairs)?;
        report(bytes);
    }
    if count == cell.state.count { Ok(()) } else { Err(damaged("records are missing")) }
}

/// Returns the cell `main` and the others.
pub(crate) fn split_cells(manifest: &Manifest) -> Result<(&CellManifest, &[CellManifest])> {
    match manifest.cells.split_first() {
        Some((main, others)) if main.number == FIRST_CELL => Ok((main, others)),
        _ => Err(BackupError::damaged("the manifest", "the main cell is missing")),
    }
}
