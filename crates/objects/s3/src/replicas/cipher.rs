//! The format of an encrypted blob: chunks of 64 KiB, each sealed with AES-256-GCM.
//!
//! **Invariants**
//! - Every blob has a key of its own, derived from the object's key and the blob's ID. A chunk's nonce
//!   is its number, so no nonce is used twice, and no chunk can be moved.
//! - Replication, repair and backups see only the stored bytes, and need no key.

use crate::body::StreamBody;
use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::error::{S3Error, S3Result};
use crate::replicas::reader;
use bytes::{Bytes, BytesMut};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hmac;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

const STORED_CHUNK_BYTES: u64 = 64 << 10;
const TAG_BYTES: u64 = 16;
const CHUNK_BYTES: u64 = STORED_CHUNK_BYTES - TAG_BYTES;

/// Returns the length of the blob that holds this much plaintext.
pub fn stored_size(plaintext_size: u64) -> u64 {
    plaintext_size + plaintext_size.div_ceil(CHUNK_BYTES) * TAG_BYTES
}

/// Returns the length of the data in a blob.
pub fn data_size(stored: u64, is_encrypted: bool) -> u64 {
    let tags = if is_encrypted { stored.div_ceil(STORED_CHUNK_BYTES) } else { 0 };
    stored.saturating_sub(tags * TAG_BYTES)
}

/// The key of an object, or of an upload and the object that it becomes.
#[derive(Clone)]
pub struct ObjectKey(hmac::Key);

impl ObjectKey {
    pub fn new(material: &[u8]) -> ObjectKey {
        ObjectKey(hmac::Key::new(hmac::HMAC_SHA256, material))
    }

    /// Derives 32 bytes for one purpose.
    pub fn derive(&self, purpose: &str, input: &[u8]) -> hmac::Tag {
        hmac::sign(&self.0, &[purpose.as_bytes(), b"\0", input].concat())
    }

    fn blob_key(&self, blob: BlobId) -> S3Result<LessSafeKey> {
        let key = UnboundKey::new(&AES_256_GCM, self.derive("blob", &blob.0).as_ref());
        key.map(LessSafeKey::new)
            .map_err(|_| S3Error::internal("A blob's encryption key has the wrong length."))
    }
}

fn nonce(chunk: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&chunk.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Encrypts the data of one blob.
pub struct Encryptor {
    key: LessSafeKey,
    pending: Vec<u8>,
    chunk: u64,
}

impl Encryptor {
    pub fn new(key: &ObjectKey, blob: BlobId) -> S3Result<Encryptor> {
        Ok(Encryptor { key: key.blob_key(blob)?, pending: Vec::new(), chunk: 0 })
    }

    /// Takes bytes from the front of `data`, and returns a chunk if they complete one.
    pub fn feed(&mut self, data: &mut Bytes) -> S3Result<Bytes> {
        let remaining = CHUNK_BYTES as usize - self.pending.len();
        self.pending.reserve(remaining + TAG_BYTES as usize);
        self.pending.extend_from_slice(&data.split_to(remaining.min(data.len())));
        if self.pending.len() < CHUNK_BYTES as usize { Ok(Bytes::new()) } else { self.flush() }
    }

    /// Returns the pending data as a chunk. Only the last chunk may be short.
    pub fn flush(&mut self) -> S3Result<Bytes> {
        let mut chunk = std::mem::take(&mut self.pending);
        if !chunk.is_empty() {
            let sealed =
                self.key.seal_in_place_append_tag(nonce(self.chunk), Aad::empty(), &mut chunk);
            sealed.map_err(|_| S3Error::internal("A chunk cannot be encrypted."))?;
            self.chunk += 1;
        }
        Ok(chunk.into())
    }
}

/// One chunk that a read needs.
struct Chunk {
    blob: BlobId,
    number: u64,
    /// The chunk's byte range in the concatenation of the object's blobs.
    stored: std::ops::Range<u64>,
    /// The requested range of the chunk's plaintext.
    data_range: std::ops::Range<usize>,
}

/// Lists the chunks that hold the object's bytes `from..to`.
fn chunks(pieces: Vec<(BlobId, u64)>, from: u64, to: u64) -> impl Iterator<Item = Chunk> + Clone {
    let mut next_data = 0;
    let mut next_stored = 0;
    pieces.into_iter().flat_map(move |(blob, size)| {
        let data_start = next_data;
        let stored_start = next_stored;
        next_data += data_size(size, true);
        next_stored += size;
        let to_offset = |byte: u64| byte.clamp(data_start, next_data) - data_start;
        let first = to_offset(from);
        let last = to_offset(to);
        let end = if first < last { last.div_ceil(CHUNK_BYTES) } else { 0 };
        (first / CHUNK_BYTES..end).map(move |number| {
            let data = number * CHUNK_BYTES;
            let stored = number * STORED_CHUNK_BYTES;
            Chunk {
                blob,
                number,
                stored: stored_start + stored..stored_start + size.min(stored + STORED_CHUNK_BYTES),
                data_range: first.saturating_sub(data) as usize
                    ..(last - data).min(CHUNK_BYTES) as usize,
            }
        })
    })
}

/// Like [`reader::read_range`], but decrypts if there is a key. `from..to` counts bytes of data.
pub fn read_range(
    ctx: &Arc<StoreContext>,
    pieces: Vec<(BlobId, u64)>,
    key: Option<ObjectKey>,
    (from, to): (u64, u64),
    permit: OwnedSemaphorePermit,
) -> StreamBody {
    let Some(key) = key else { return reader::read_range(ctx, pieces, from, to, permit) };
    let range_chunks = chunks(pieces.clone(), from, to);
    let span = range_chunks
        .clone()
        .map(|chunk| chunk.stored)
        .reduce(|covered, next| covered.start..next.end);
    let span = span.unwrap_or_default();
    let mut stored = reader::read_range(ctx, pieces, span.start, span.end, permit);
    StreamBody::from_producer(Some(to - from), |out| async move {
        let mut buffer = BytesMut::new();
        for chunk in range_chunks {
            let data = decrypt_next(&mut stored, &mut buffer, &key, chunk).await;
            let has_failed = data.is_err();
            if out.send(data).await.is_err() || has_failed {
                return;
            }
        }
    })
}

async fn decrypt_next(
    stored: &mut StreamBody,
    buffer: &mut BytesMut,
    key: &ObjectKey,
    chunk: Chunk,
) -> S3Result<Bytes> {
    let length = (chunk.stored.end - chunk.stored.start) as usize;
    while buffer.len() < length {
        let next_bytes =
            stored.next().await.ok_or_else(|| S3Error::internal("The data ended too early."))?;
        buffer.extend_from_slice(&next_bytes?);
    }
    let mut data = buffer.split_to(length);
    if key
        .blob_key(chunk.blob)?
        .open_in_place(nonce(chunk.number), Aad::empty(), &mut data)
        .is_err()
    {
        tracing::error!(blob = %chunk.blob, "cannot decrypt an object's data: its integrity check failed");
        return Err(S3Error::internal(
            "The object's data failed its integrity check: it was altered.",
        ));
    }
    Ok(data.freeze().slice(chunk.data_range))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_cover_exactly_the_range() {
        let sizes = [CHUNK_BYTES, 1, 2 * CHUNK_BYTES + 5];
        assert_eq!(sizes.map(|size| data_size(stored_size(size), true)), sizes);
        let pieces: Vec<_> = sizes.map(|size| (BlobId([0; 16]), stored_size(size))).into();
        let edges = [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES + 1, 3 * CHUNK_BYTES + 6];
        for (index, from) in edges.into_iter().enumerate() {
            for to in edges.into_iter().skip(index + 1) {
                let planned: Vec<Chunk> = chunks(pieces.clone(), from, to).collect();
                let length: usize = planned.iter().map(|chunk| chunk.data_range.len()).sum();
                assert_eq!(length as u64, to - from, "{from}..{to}");
                assert!(planned.windows(2).all(|pair| pair[0].stored.end == pair[1].stored.start));
            }
        }
    }
}
