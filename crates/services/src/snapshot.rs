//! Exports a cell's state as a snapshot file for clients.

use crate::{Keyspace, Result};
use bytes::Bytes;
use sha2::{Digest, Sha256};
use std::sync::Arc;
use synod_mvcc::{Published, SnapshotCursor, SnapshotWriter, View};

/// The chunk size in bytes.
const PIECE_BYTES: usize = 64 << 10;
/// Clients recognize a complete snapshot by its size: a multiple of this, plus a hash.
const BLOCK: u64 = 512;

/// Passes the current state to `give` in chunks, each with the number of bytes remaining. Stops if
/// `give` fails. This is slow, so call it on a blocking thread.
///
/// The file holds the snapshot stream, zero padding to eight bytes before a block boundary, the
/// stream's length (u64, little-endian), and the SHA-256 of everything before.
pub fn export(cell: &Keyspace, give: impl FnMut(Bytes, u64) -> Result<()>) -> Result<()> {
    write(cell.handle().published(), give)
}

/// Like [`export`], for any published state.
pub fn write<V: View>(
    state: Arc<Published<V>>,
    mut give: impl FnMut(Bytes, u64) -> Result<()>,
) -> Result<()> {
    let writer = SnapshotWriter::new(state, PIECE_BYTES);
    // A first pass measures the length, so that the remaining byte count is exact.
    let mut cursor = SnapshotCursor::default();
    while let Some((_, next)) = writer.chunk(&cursor)? {
        cursor = next;
    }
    let length = cursor.offset();
    let padded = (length + 8).div_ceil(BLOCK) * BLOCK;
    let mut left = padded + 32;
    let mut send = |piece: Bytes| {
        left -= piece.len() as u64;
        give(piece, left)
    };
    let (mut cursor, mut hash) = (SnapshotCursor::default(), Sha256::new());
    while let Some((piece, next)) = writer.chunk(&cursor)? {
        hash.update(&piece);
        send(piece)?;
        cursor = next;
    }
    let mut padding = vec![0; (padded - length) as usize];
    let at = padding.len() - 8;
    padding[at..].copy_from_slice(&length.to_le_bytes());
    hash.update(&padding);
    send(padding.into())?;
    send(Bytes::copy_from_slice(&hash.finalize()))
}
