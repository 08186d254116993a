//! Compares a cluster that was just restored with its backup.

use crate::extract::read_keys;
use crate::manifest::{CellManifest, Manifest};
use crate::reading::ExtentReader;
use crate::records::read_catalog;
use crate::{BackupError, ProgressFn, Repository, Result};
use bytes::Bytes;
use ring::digest::{Context, SHA256};
use std::collections::VecDeque;
use std::path::Path;
use synod_kv_state::{FIRST_CELL, KeyValue};
use synod_s3::backup::{RestoredBlobs, placement_prefixes};
use synod_s3_records::backup::{may_refer_to_blobs, referenced_blobs};

/// Returns a sorted page of a cell's keys, starting at the given key. An empty page marks the end.
pub type PageFn<'a> = &'a dyn Fn(u32, Bytes) -> Result<Vec<KeyValue>, String>;

fn mismatch(subject: &str, reason: impl std::fmt::Display) -> BackupError {
    BackupError::Differs(format!("{subject}: {reason}"))
}

/// The keys of one restored cell.
struct RestoredKeys<'a> {
    cell: &'a CellManifest,
    page: PageFn<'a>,
    next_key: Bytes,
    unread: VecDeque<KeyValue>,
}

impl RestoredKeys<'_> {
    fn next_pair(&mut self, ignored: &[Vec<u8>]) -> Result<Option<KeyValue>> {
        loop {
            if self.unread.is_empty() {
                let page = (self.page)(self.cell.number, self.next_key.clone());
                self.unread = page.map_err(|e| mismatch(&self.cell.label(), e))?.into();
                let Some(last) = self.unread.back() else { return Ok(None) };
                self.next_key = [&last.key[..], &[0]].concat().into();
            }
            let pair = self.unread.pop_front().filter(|pair| !has_prefix(&pair.key, ignored));
            if pair.is_some() {
                return Ok(pair);
            }
        }
    }
}

fn has_prefix(key: &[u8], prefixes: &[Vec<u8>]) -> bool {
    prefixes.iter().any(|prefix| key.starts_with(prefix))
}

/// Checks that the files of an object's record exist, which does not rely on the catalog.
fn check_references(manifest: &Manifest, blobs: &RestoredBlobs, pair: &KeyValue) -> Result<()> {
    let referenced = referenced_blobs(&pair.key, &pair.value).map_err(BackupError::Differs)?;
    for blob in referenced.iter().filter(|blob| !manifest.lacks_blob(blob.blob)) {
        let object = format!("{}/{}", blob.bucket, blob.key.escape_debug());
        if blobs.size(blob.blob).map_err(|e| mismatch(&object, e))? != blob.size {
            return Err(mismatch(&object, "the length has changed"));
        }
    }
    Ok(())
}

fn compare_cell(
    repository: &Repository,
    manifest: &Manifest,
    cell: &CellManifest,
    page: PageFn<'_>,
    blobs: &RestoredBlobs,
    progress: ProgressFn<'_>,
) -> Result<()> {
    let is_main = cell.number == FIRST_CELL;
    // A restore rewrites the records of where files are kept.
    let mut ignored = Vec::new();
    if is_main {
        ignored.extend(placement_prefixes());
        ignored.push(synod_s3::NODES.as_bytes().to_vec());
    }
    let from = Bytes::from_static(b"\0");
    let mut restored = RestoredKeys { cell, page, next_key: from, unread: VecDeque::new() };
    let key_differs = |pair: &KeyValue, reason: &str| {
        mismatch(&format!("{}, key {}", cell.label(), pair.key.escape_ascii()), reason)
    };
    let mut done = 0;
    read_keys(repository, cell, b"", |pairs| {
        for saved in pairs.iter().filter(|pair| !has_prefix(&pair.key, &ignored)) {
            if restored.next_pair(&ignored)?.as_ref() != Some(saved) {
                return Err(key_differs(saved, "missing or changed"));
            }
            if is_main && may_refer_to_blobs(&saved.key) {
                check_references(manifest, blobs, saved)?;
            }
            done += (saved.key.len() + saved.value.len()) as u64;
        }
        progress("comparing keys", done, None);
        Ok(())
    })?;
    match restored.next_pair(&ignored)? {
        Some(extra) => Err(key_differs(&extra, "not in the backup")),
        None => Ok(()),
    }
}

/// Compares every key, with its value, revisions and lease, and every byte of every object.
/// `data_dir` belongs to the only member of the restored cluster.
pub fn compare(
    repository: &Repository,
    manifest: &Manifest,
    data_dir: &Path,
    page: PageFn<'_>,
    progress: ProgressFn<'_>,
) -> Result<()> {
    let blobs = RestoredBlobs::open(&data_dir.join("objects")).map_err(BackupError::local)?;
    for cell in &manifest.cells {
        compare_cell(repository, manifest, cell, page, &blobs, progress)?;
    }
    let mut reader = ExtentReader::new(repository);
    let mut done = 0;
    for entry in read_catalog(repository, &manifest.catalog) {
        let entry = entry?;
        let mut saved = Context::new(&SHA256);
        let mut restored = Context::new(&SHA256);
        for extent in &entry.extents {
            saved.update(&reader.read(extent)?);
        }
        let read = blobs.read(entry.blob, |data| restored.update(data));
        read.map_err(|e| mismatch(&entry.describe(), e))?;
        if saved.finish().as_ref() != restored.finish().as_ref() {
            return Err(mismatch(&entry.describe(), "the data has changed"));
        }
        done += entry.size;
        progress("comparing objects", done, Some(manifest.blob_bytes));
    }
    Ok(())
}
