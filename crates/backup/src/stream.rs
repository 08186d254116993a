//! The stream in which a node sends all its cells.
//!
//! It consists of frames: a length (u32, little-endian) and that many bytes. The first frame is a
//! [`StateHeader`] in JSON. Each cell follows as the pieces of its snapshot stream and an empty frame.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::io::{self, Read};

/// The path at which nodes serve the stream.
pub const STATE_PATH: &str = "/synod/backup";
const FRAME_BYTES_MAX: usize = 64 << 20;

/// What a stream holds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StateHeader {
    /// The cluster's ID in hex.
    pub cluster: String,
    /// The cells in the order in which they follow, beginning with `main`.
    pub cells: Vec<CellHeader>,
}

/// One cell of a stream.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CellHeader {
    /// The cell's name.
    pub name: String,
    /// The cell's number.
    pub number: u32,
}

/// Encodes a frame.
pub fn frame(payload: &[u8]) -> Bytes {
    [&(payload.len() as u32).to_le_bytes()[..], payload].concat().into()
}

/// Reads a frame's payload.
pub(crate) fn read_frame(stream: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(io::Error::other(format!("a frame claims {length} bytes")));
    }
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload)?;
    Ok(payload)
}
