//! Copies blobs into chunks, and writes the catalog.
//!
//! Blobs are immutable, so a blob that is in the previous backup is not read again. Both lists are
//! sorted by ID, so a merge join finds these blobs. Small blobs share chunks.

use crate::manifest::{CatalogEntry, ChunkId, Extent, RecordList, UnreadableBlob};
use crate::records::{RecordWriter, is_boundary, read_catalog};
use crate::sorter::Sorter;
use crate::upload::{Upload, Uploader};
use crate::{BackupError, Repository, Result};
use std::collections::{BTreeSet, VecDeque};
use synod_s3_records::backup::{BlobRange, READ_BYTES_MAX, READ_RANGES_MAX};

/// Blobs of at least this size get chunks of their own.
const LARGE_BLOB_BYTES: u64 = 1 << 20;
/// The mean length of a chunk of small blobs.
const PACK_BYTES_MEAN: u64 = 2 << 20;
/// The minimum size that a blob counts as when choosing chunk boundaries.
const PACK_WEIGHT_MIN: u64 = 8 << 10;
/// The number of entries that may wait behind a chunk that is still being stored.
const QUEUED_MAX: usize = 10_000;
/// A backup gives up after this many unreadable blobs.
const UNREADABLE_MAX: usize = 1_000;

/// Why the data of blobs could not be read.
#[derive(Debug)]
pub enum ReadError {
    /// The store answered that it can read no copy. The backup goes on without the blob.
    Lost(String),
    /// The store did not answer. The backup fails.
    Unavailable(String),
}

/// The cluster's object store.
pub trait ObjectSource {
    /// Returns the concatenation of the ranges. An error is final: retries are up to the source.
    fn read(&mut self, ranges: &[BlobRange]) -> Result<Vec<u8>, ReadError>;
    /// Keeps the data of deleted objects readable. Called for every blob and every chunk.
    fn keep_alive(&mut self);
}

pub(crate) fn sort_error(e: std::io::Error) -> BackupError {
    BackupError::Local(format!(
        "cannot use a temporary file in {}: {e}",
        std::env::temp_dir().display()
    ))
}

fn range(entry: &CatalogEntry, from: u64, to: u64) -> BlobRange {
    BlobRange { blob: entry.blob, size: entry.size, from, to }
}

/// An entry whose data may not be in the target yet.
struct Queued {
    entry: CatalogEntry,
    /// Its new extents: a chunk, an offset and a length.
    parts: Vec<(Upload, u32, u32)>,
}

impl Queued {
    fn lacks_data(&self) -> bool {
        self.entry.size > 0 && self.entry.extents.is_empty() && self.parts.is_empty()
    }

    /// Returns the new extents, once all their chunks are stored.
    fn extents(&self) -> Option<Vec<Extent>> {
        let extent = |&(ref upload, offset, length): &(Upload, u32, u32)| {
            let (chunk, stored) = upload.stored()?;
            Some(Extent { chunk, offset, length, stored: Some(stored) })
        };
        self.parts.iter().map(extent).collect()
    }
}

struct Copier<'a> {
    repository: &'a Repository,
    source: &'a mut dyn ObjectSource,
    report: &'a dyn Fn(u64),
    catalog: RecordWriter,
    uploader: Uploader,
    /// Entries that wait for the open chunk of small blobs. Those that lack data go into it.
    pending: Vec<Queued>,
    /// Earlier entries, which wait for their chunks to be stored.
    uploading: VecDeque<Queued>,
    pack_bytes: u64,
    /// The chunk that was most recently found in the target, and the length of its file.
    confirmed: Option<(ChunkId, u64)>,
    /// The files that audits have found damaged, whose lengths prove nothing.
    suspects: BTreeSet<String>,
    done_bytes: u64,
    unreadable: Vec<UnreadableBlob>,
}

impl Copier<'_> {
    /// Reads ranges. The inner error is the reason why a blob among them is lost.
    fn read(&mut self, ranges: &[BlobRange]) -> Result<Result<Vec<u8>, String>> {
        self.source.keep_alive();
        let expected_len: u64 = ranges.iter().map(|range| range.to - range.from).sum();
        let reason = match self.source.read(ranges) {
            Ok(data) if data.len() as u64 == expected_len => return Ok(Ok(data)),
            Err(ReadError::Lost(reason)) => return Ok(Err(reason)),
            Ok(data) => format!("the cluster sent {} bytes instead of {expected_len}", data.len()),
            Err(ReadError::Unavailable(reason)) => reason,
        };
        Err(BackupError::Cluster(format!("cannot read objects: {reason}")))
    }

    /// Leaves out a blob that is lost.
    fn leave_out(&mut self, entry: &CatalogEntry, reason: String) -> Result<()> {
        let object = entry.describe();
        if self.unreadable.len() >= UNREADABLE_MAX {
            return Err(BackupError::Cluster(format!(
                "more than {UNREADABLE_MAX} objects cannot be read, such as {object}: {reason}"
            )));
        }
        self.unreadable.push(UnreadableBlob { blob: entry.blob, object, reason });
        Ok(())
    }

    fn is_reusable(&self, id: ChunkId, length: u64) -> Result<bool> {
        let name = id.file_name();
        match self.suspects.contains(&name) {
            true => self.repository.is_intact(&name),
            false => self.repository.has_chunk(id, length),
        }
    }

    /// Returns whether the extents' chunks exist and have the recorded lengths.
    fn target_has(&mut self, extents: &[Extent]) -> Result<bool> {
        for extent in extents {
            let Some(stored) = extent.stored else { return Ok(false) };
            let expected = Some((extent.chunk, stored));
            if self.confirmed != expected && !self.is_reusable(extent.chunk, stored)? {
                return Ok(false);
            }
            self.confirmed = expected;
        }
        Ok(true)
    }

    fn add(&mut self, mut entry: CatalogEntry, previous: Option<CatalogEntry>) -> Result<()> {
        self.source.keep_alive();
        let mut ends_pack = false;
        let mut parts = Vec::new();
        if let Some(previous) = previous
            && previous.size == entry.size
            && self.target_has(&previous.extents)?
        {
            entry.extents = previous.extents;
        } else if entry.size >= LARGE_BLOB_BYTES {
            if !self.copy_large(&entry, &mut parts)? {
                return Ok(());
            }
        } else {
            if self.pack_bytes + entry.size > READ_BYTES_MAX {
                self.flush()?;
            }
            self.pack_bytes += entry.size;
            ends_pack =
                is_boundary(&entry.blob.0, entry.size.max(PACK_WEIGHT_MIN), PACK_BYTES_MEAN);
        }
        self.done_bytes += entry.size;
        (self.report)(self.done_bytes);
        self.pending.push(Queued { entry, parts });
        if ends_pack || self.pack_bytes == 0 || self.pending.len() >= READ_RANGES_MAX {
            self.flush()?;
        }
        Ok(())
    }

    /// Copies a blob into chunks of its own, and returns whether it was readable.
    fn copy_large(
        &mut self,
        entry: &CatalogEntry,
        parts: &mut Vec<(Upload, u32, u32)>,
    ) -> Result<bool> {
        for from in (0..entry.size).step_by(READ_BYTES_MAX as usize) {
            let to = entry.size.min(from + READ_BYTES_MAX);
            let data = match self.read(&[range(entry, from, to)])? {
                Ok(data) => data,
                Err(reason) => return self.leave_out(entry, reason).map(|()| false),
            };
            parts.push((self.uploader.submit(data)?, 0, (to - from) as u32));
            (self.report)(self.done_bytes + to);
        }
        Ok(true)
    }

    /// Reads the small blobs that lack data in one request. If one is lost, reads them one by one,
    /// and removes the lost ones from `entries`.
    fn read_pack(&mut self, entries: &mut Vec<Queued>) -> Result<Vec<u8>> {
        let whole = |queued: &Queued| range(&queued.entry, 0, queued.entry.size);
        let ranges: Vec<BlobRange> = entries.iter().filter(|q| q.lacks_data()).map(whole).collect();
        if ranges.len() > 1
            && let Ok(data) = self.read(&ranges)?
        {
            return Ok(data);
        }
        let mut data = Vec::new();
        for queued in std::mem::take(entries) {
            match queued.lacks_data().then(|| self.read(&[whole(&queued)])).transpose()? {
                Some(Err(reason)) => {
                    self.done_bytes -= queued.entry.size;
                    self.leave_out(&queued.entry, reason)?;
                    continue;
                }
                Some(Ok(bytes)) => data.extend(bytes),
                None => {}
            }
            entries.push(queued);
        }
        Ok(data)
    }

    /// Starts storing the open chunk of small blobs.
    fn flush(&mut self) -> Result<()> {
        let mut pending = std::mem::take(&mut self.pending);
        self.pack_bytes = 0;
        let data = self.read_pack(&mut pending)?;
        if !data.is_empty() {
            let upload = self.uploader.submit(data)?;
            let mut offset = 0;
            for queued in pending.iter_mut().filter(|queued| queued.lacks_data()) {
                let length = queued.entry.size as u32;
                queued.parts.push((upload.clone(), offset, length));
                offset += length;
            }
        }
        self.uploading.extend(pending);
        if self.uploading.len() > QUEUED_MAX {
            self.uploader.wait()?;
        }
        self.write_catalog()
    }

    /// Adds the entries whose chunks are stored to the catalog, in order.
    fn write_catalog(&mut self) -> Result<()> {
        while let Some(extents) = self.uploading.front().and_then(Queued::extents)
            && let Some(Queued { mut entry, .. }) = self.uploading.pop_front()
        {
            entry.extents.extend(extents);
            let json = serde_json::to_vec(&entry).map_err(BackupError::local)?;
            self.catalog.push(0, &entry.blob.0, &json)?;
        }
        Ok(())
    }
}

/// Copies the blobs whose entries are in `required`. Returns the catalog, its blobs' total
/// length, and the blobs that are lost.
pub(crate) fn copy_blobs(
    repository: &Repository,
    required: Sorter,
    previous: &RecordList,
    source: &mut dyn ObjectSource,
    report: &dyn Fn(u64),
) -> Result<(RecordList, u64, Vec<UnreadableBlob>)> {
    let mut previous = read_catalog(repository, previous).filter_map(Result::ok).peekable();
    let mut copier = Copier {
        repository,
        source,
        report,
        catalog: RecordWriter::new(repository),
        uploader: Uploader::new(repository),
        pending: Vec::new(),
        uploading: VecDeque::new(),
        pack_bytes: 0,
        confirmed: None,
        suspects: repository.findings()?,
        done_bytes: 0,
        unreadable: Vec::new(),
    };
    let mut last = None;
    for line in required.finish().map_err(sort_error)? {
        let entry: CatalogEntry =
            serde_json::from_str(&line.map_err(sort_error)?).map_err(BackupError::local)?;
        let blob = entry.blob;
        // Several objects may refer to one blob.
        if last.replace(blob) != Some(blob) {
            while previous.next_if(|old| old.blob < blob).is_some() {}
            copier.add(entry, previous.next_if(|old| old.blob == blob))?;
        }
    }
    copier.flush()?;
    copier.uploader.wait()?;
    copier.write_catalog()?;
    Ok((copier.catalog.finish()?, copier.done_bytes, copier.unreadable))
}
