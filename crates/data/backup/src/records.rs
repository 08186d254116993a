//! Stores sequences of records in chunks. Chunk boundaries depend on the keys, so a change leaves
//! neighboring chunks unchanged.

use crate::manifest::{CatalogEntry, RecordList};
use crate::upload::{Upload, Uploader};
use crate::{BackupError, Repository, Result};
use bytes::Bytes;
use synod_base::codec::{DecodeError, Reader, put_bytes};
use synod_base::hash64;

const CHUNK_BYTES_MIN: usize = 64 << 10;
const CHUNK_BYTES_MEAN: u64 = 512 << 10;
/// A chunk ends with the record that reaches this length.
const CHUNK_BYTES_MAX: usize = 4 << 20;

/// Returns true about once in `mean` bytes, depending only on an item's key and length.
pub(crate) fn is_boundary(key: &[u8], bytes: u64, mean: u64) -> bool {
    hash64(&[key]) % mean < bytes
}

/// A record's kind, key and value.
pub(crate) type Record = (u8, Bytes, Bytes);

pub(crate) struct RecordWriter {
    uploader: Uploader,
    uploads: Vec<Upload>,
    buffer: Vec<u8>,
    list: RecordList,
}

impl RecordWriter {
    pub fn new(repository: &Repository) -> RecordWriter {
        let uploader = Uploader::new(repository);
        let list = RecordList::default();
        RecordWriter { uploader, uploads: Vec::new(), buffer: Vec::new(), list }
    }

    pub fn push(&mut self, kind: u8, key: &[u8], value: &[u8]) -> Result<()> {
        self.buffer.push(kind);
        put_bytes(&mut self.buffer, key);
        put_bytes(&mut self.buffer, value);
        self.list.count += 1;
        let ends_chunk = self.buffer.len() >= CHUNK_BYTES_MIN
            && is_boundary(key, (key.len() + value.len()) as u64, CHUNK_BYTES_MEAN);
        if ends_chunk || self.buffer.len() >= CHUNK_BYTES_MAX { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<()> {
        if !self.buffer.is_empty() {
            self.list.bytes += self.buffer.len() as u64;
            self.uploads.push(self.uploader.submit(std::mem::take(&mut self.buffer))?);
        }
        Ok(())
    }

    pub fn finish(mut self) -> Result<RecordList> {
        self.flush()?;
        Ok(RecordList { chunks: self.uploader.finish(&self.uploads)?, ..self.list })
    }
}

fn decode(content: Bytes) -> Result<Vec<Record>, DecodeError> {
    let mut reader = Reader::new(content);
    let mut records = Vec::new();
    while !reader.is_empty() {
        records.push((reader.u8("kind")?, reader.bytes("key")?, reader.bytes("value")?));
    }
    Ok(records)
}

/// Reads a list, one chunk's records at a time.
pub(crate) fn read_batches<'a>(
    repository: &'a Repository,
    list: &'a RecordList,
) -> impl Iterator<Item = Result<Vec<Record>>> + 'a {
    list.chunks.iter().map(move |id| {
        decode(repository.chunk(*id)?).map_err(|e| BackupError::damaged(&id.file_name(), e))
    })
}

/// Reads the entries of a catalog.
pub(crate) fn read_catalog<'a>(
    repository: &'a Repository,
    list: &'a RecordList,
) -> impl Iterator<Item = Result<CatalogEntry>> + 'a {
    let parse = |(_, _, json): Record| -> Result<CatalogEntry> {
        serde_json::from_slice(&json).map_err(|e| BackupError::damaged("the catalog", e))
    };
    read_batches(repository, list).flat_map(move |batch| match batch {
        Ok(records) => records.into_iter().map(parse).collect::<Vec<_>>(),
        Err(e) => vec![Err(e)],
    })
}
