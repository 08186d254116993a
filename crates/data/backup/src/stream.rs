//! The stream in which a node sends all its cells.
//!
//! It consists of frames: a length (u32, little-endian) and that many bytes. The first frame is a
//! [`StateHeader`] in JSON. Each cell follows as the pieces of its snapshot stream and an empty frame.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read};
use std::sync::Arc;
use synod_kv_state::{FIRST_CELL, PublishedState, SnapshotCursor, SnapshotWriter, StoreView};

/// The path at which nodes serve the stream.
pub const STATE_PATH: &str = "/synod/backup";
const FRAME_BYTES_MAX: usize = 64 << 20;
/// The usual length of a piece of a cell.
const PIECE_BYTES: usize = 256 << 10;

/// The contents of a stream.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StateHeader {
    /// The ID of the cluster's [identity](crate::status::Identity).
    pub cluster: String,
    /// The cells in the order in which they follow, beginning with `main`.
    pub cells: Vec<CellHeader>,
}

/// One cell of a stream.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CellHeader {
    pub name: String,
    pub number: u32,
}

/// Produces the stream of a node's cells.
pub struct StateWriter<V> {
    header: Option<StateHeader>,
    cells: VecDeque<SnapshotWriter<V>>,
    /// The position in the first of `cells`.
    cursor: SnapshotCursor,
}

impl<V: StoreView> StateWriter<V> {
    /// Begins a stream of these cells, which must include the first cell.
    pub fn new(cluster: String, states: BTreeMap<u32, Arc<PublishedState<V>>>) -> StateWriter<V> {
        let directory = states[&FIRST_CELL].cells().clone();
        let cells = states
            .keys()
            .map(|number| CellHeader { name: directory.name(*number).to_owned(), number: *number });
        let header = StateHeader { cluster, cells: cells.collect() };
        let cells = states.into_values().map(|state| SnapshotWriter::new(state, PIECE_BYTES));
        StateWriter {
            header: Some(header),
            cells: cells.collect(),
            cursor: SnapshotCursor::default(),
        }
    }

    /// Returns the next frame, or `None` at the end. It reads from the disk.
    pub fn next_frame(&mut self) -> io::Result<Option<Bytes>> {
        if let Some(header) = self.header.take() {
            return Ok(Some(frame(&serde_json::to_vec(&header)?)));
        }
        let Some(cell) = self.cells.front() else { return Ok(None) };
        let chunk = cell.chunk(&self.cursor).map_err(|e| io::Error::other(e.to_string()))?;
        let (payload, cursor) = chunk.unwrap_or_default();
        self.cursor = cursor;
        if payload.is_empty() {
            self.cells.pop_front();
        }
        Ok(Some(frame(&payload)))
    }
}

/// Encodes a frame.
pub(crate) fn frame(payload: &[u8]) -> Bytes {
    [&(payload.len() as u32).to_le_bytes()[..], payload].concat().into()
}

/// Reads a frame's payload.
pub(crate) fn read_frame(stream: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(io::Error::other(format!("invalid frame length: {length} bytes")));
    }
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload)?;
    Ok(payload)
}
