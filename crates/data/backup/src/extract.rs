//! Reads single keys and objects from a backup, for a partial restore.

use crate::manifest::{CellManifest, Extent, Manifest};
use crate::reading::{ExtentReader, read_cell, split_cells};
use crate::records::read_catalog;
use crate::{BackupError, Repository, Result};
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_kv_state::{AuthStore, KeyValue, Space, live_pair};
use synod_s3_records::BlobId;
use synod_s3_records::backup::{ObjectRecord, bucket_key, object_prefix};

/// Passes a cell's live keys that begin with `prefix` to `on_batch`, in order and in batches.
pub fn read_keys(
    repository: &Repository,
    cell: &CellManifest,
    prefix: &[u8],
    mut on_batch: impl FnMut(Vec<KeyValue>) -> Result<()>,
) -> Result<()> {
    read_cell(repository, cell, &|_| (), |pairs| {
        let mut batch = Vec::new();
        for (space, key, record) in pairs {
            if space == Space::Latest && key.starts_with(prefix) {
                let pair = live_pair(key, record);
                batch.push(pair.map_err(|e| BackupError::damaged(&cell.label(), e))?);
            }
        }
        if batch.is_empty() { Ok(()) } else { on_batch(batch) }
    })
}

/// Returns the users and roles that the cluster had when the backup was made.
pub fn read_users(repository: &Repository, manifest: &Manifest) -> Result<AuthStore> {
    let ((main, _), mut users) = (split_cells(manifest)?, AuthStore::default());
    read_cell(repository, main, &|_| (), |pairs| {
        for (space, key, record) in pairs {
            let found = AuthStore::from_record(space, &key, record);
            if let Some(found) = found.map_err(|e| BackupError::damaged(&main.label(), e))? {
                users = found;
            }
        }
        Ok(())
    })?;
    Ok(users)
}

impl Manifest {
    /// Returns whether an object was readable when the backup was made.
    pub fn has_data_of(&self, object: &ObjectRecord) -> bool {
        !object.blobs.iter().any(|blob| self.lacks_blob(*blob))
    }
}

/// The current objects of one bucket in a backup.
pub struct BucketReader<'a> {
    reader: ExtentReader<'a>,
    extents: BTreeMap<BlobId, Vec<Extent>>,
}

impl<'a> BucketReader<'a> {
    /// Lists a bucket's objects in the order in which they are stored, and checks the data of those
    /// that are not encrypted. The list includes the objects whose data the backup lacks.
    pub fn open(
        repository: &'a Repository,
        manifest: &Manifest,
        bucket: &str,
    ) -> Result<(BucketReader<'a>, Vec<ObjectRecord>)> {
        let (main, _) = split_cells(manifest)?;
        let record = bucket_key(bucket);
        let prefix = object_prefix(bucket);
        let mut exists = false;
        let mut objects = Vec::new();
        read_keys(repository, main, b"", |pairs| {
            for pair in pairs {
                exists |= pair.key == record;
                if let Some(name) = pair.key.strip_prefix(&prefix[..]) {
                    let object = ObjectRecord::parse(name, &pair.value);
                    objects.push(object.map_err(|e| BackupError::damaged(&main.label(), e))?);
                }
            }
            Ok(())
        })?;
        if !exists {
            return Err(BackupError::NotFound(format!("the backup has no bucket {bucket:?}")));
        }
        objects.sort_by_key(|object| object.blobs.first().copied());
        let blobs = objects.iter().flat_map(|object| &object.blobs);
        let mut extents: BTreeMap<_, _> = blobs.map(|blob| (*blob, Vec::new())).collect();
        for entry in read_catalog(repository, &manifest.catalog) {
            let entry = entry?;
            if let Some(slot) = extents.get_mut(&entry.blob) {
                *slot = entry.extents;
            }
        }
        let mut this = BucketReader { reader: ExtentReader::new(repository), extents };
        for object in
            objects.iter().filter(|object| !object.is_encrypted && manifest.has_data_of(object))
        {
            let lengths = this.read(object).map(|piece| piece.map(|data| data.len() as u64));
            if lengths.sum::<Result<u64>>()? != object.size {
                let name = format!("{bucket}/{}", object.key.escape_debug());
                return Err(BackupError::damaged(&name, "unexpected length"));
            }
        }
        Ok((this, objects))
    }

    /// Reads an object's data in pieces.
    pub fn read(&mut self, object: &ObjectRecord) -> impl Iterator<Item = Result<Bytes>> {
        let extents = object.blobs.iter().filter_map(|blob| self.extents.get(blob));
        let extents: Vec<Extent> = extents.flatten().copied().collect();
        extents.into_iter().map(move |extent| self.reader.read(&extent))
    }
}
