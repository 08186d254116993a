//! Exports a cell's state as a snapshot file for clients.

use crate::{Keyspace, Result};
use bytes::Bytes;
use sha2::{Digest, Sha256};
use std::sync::Arc;
use synod_kv_state::{PublishedState, SnapshotCursor, SnapshotWriter, StoreView};

/// The chunk size in bytes.
const CHUNK_BYTES: usize = 64 << 10;
/// Clients recognize a complete snapshot by its size: a multiple of this, plus a hash.
const BLOCK_BYTES: u64 = 512;

/// Passes the current state to `emit` in chunks, each with the number of bytes remaining. Stops if
/// `emit` fails. This is slow, so call it on a blocking thread.
///
/// The file holds the snapshot stream, zero padding to eight bytes before a block boundary, the
/// stream's length (u64, little-endian), and the SHA-256 of everything before.
pub fn export(cell: &Keyspace, emit: impl FnMut(Bytes, u64) -> Result<()>) -> Result<()> {
    write(cell.handle().published(), emit)
}

/// Like [`export`], for any published state.
pub fn write<V: StoreView>(
    state: Arc<PublishedState<V>>,
    mut emit: impl FnMut(Bytes, u64) -> Result<()>,
) -> Result<()> {
    let writer = SnapshotWriter::new(state, CHUNK_BYTES);
    // A first pass measures the length, so that the remaining byte count is exact.
    let mut cursor = SnapshotCursor::default();
    while let Some((_, next)) = writer.chunk(&cursor)? {
        cursor = next;
    }
    let length = cursor.offset();
    let padded = (length + 8).div_ceil(BLOCK_BYTES) * BLOCK_BYTES;
    let mut remaining = padded + 32;
    let mut send = |chunk: Bytes| {
        remaining -= chunk.len() as u64;
        emit(chunk, remaining)
    };
    let mut cursor = SnapshotCursor::default();
    let mut hash = Sha256::new();
    while let Some((chunk, next)) = writer.chunk(&cursor)? {
        hash.update(&chunk);
        send(chunk)?;
        cursor = next;
    }
    let mut padding = vec![0; (padded - length) as usize];
    let offset = padding.len() - 8;
    padding[offset..].copy_from_slice(&length.to_le_bytes());
    hash.update(&padding);
    send(padding.into())?;
    send(Bytes::copy_from_slice(&hash.finalize()))
}
