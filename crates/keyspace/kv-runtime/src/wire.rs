//! The peer wire protocol. A connection starts with a magic string and a JSON handshake that states
//! its purpose. A stream then carries binary frames of [`synod_kv_replica::PeerMessage`]s in one
//! direction.
//!
//! Frame: length of the payload (u32), CRC-32C of cell and payload (u32), cell (u32), payload.

use crate::peer::state_check::WireDurableState;
use bytes::{Buf, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use std::io;
use synod_base::crc32c_concat;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub(crate) const MAGIC: &[u8; 8] = b"SYNODP1\n";
pub(crate) const FRAME_HEADER_BYTES: usize = 12;
/// Largest frame accepted from a peer.
pub(crate) const FRAME_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a handshake request or response.
const HANDSHAKE_BYTES_MAX: usize = 1 << 20;

/// A member's description, as exchanged between peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerInfo {
    pub id: u64,
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    #[serde(default)]
    pub learner: bool,
}

/// The handshake request, which states the connection's purpose.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub(crate) enum Handshake {
    /// Opens a message stream. `urls` are the caller's, in case the receiver does not know them.
    Stream {
        cluster: u64,
        from: u64,
        to: u64,
        #[serde(default)]
        urls: Vec<String>,
        /// The caller's incarnation. `startup_state` is its durable state at startup.
        #[serde(default)]
        #[serde(rename = "life")]
        incarnation: u64,
        #[serde(default)]
        #[serde(rename = "held")]
        startup_state: WireDurableState,
        /// The [`synod_base::Version`] of the caller's program.
        #[serde(default)]
        version: Option<u32>,
    },
    /// Requests the durable state that the receiver has observed for `member`.
    Recall { cluster: u64, member: u64 },
    /// Requests the receiver's view of a cell. 0 selects the first cell.
    Info {
        #[serde(default)]
        cell: u32,
    },
    /// Requests readmission under a new ID for a member that lost its disk.
    Rejoin { cluster: u64, member: PeerInfo },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub(crate) enum HandshakeResponse {
    /// Accepts a stream or a rejoin.
    Welcome {
        /// Always true. The previous version relays nothing through a peer that leaves it out.
        #[serde(default)]
        #[serde(rename = "passes")]
        supports_relay: bool,
    },
    /// Refuses the request.
    Refused {
        #[serde(rename = "why")]
        reason: String,
    },
    /// Refuses a caller that was removed from the cluster.
    Removed,
    /// Refuses a caller that has lost promises. Sent only to callers that reported their durable state.
    Forgotten {
        #[serde(rename = "what")]
        reason: String,
    },
    /// The observed state, in response to `Recall`.
    Recalled {
        #[serde(rename = "known")]
        observed: WireDurableState,
    },
    /// This process has not created or joined its cluster yet.
    Fresh,
    /// The cluster as this member knows it.
    Info {
        cluster: u64,
        id: u64,
        protocol: String,
        members: Vec<PeerInfo>,
        /// The [`synod_base::Version`] of the member's program.
        #[serde(default)]
        #[serde(rename = "knows")]
        version: u32,
    },
}

pub(crate) async fn write_json<W: AsyncWrite + Unpin, T: Serialize>(
    writer: &mut W,
    value: &T,
) -> io::Result<()> {
    let bytes = serde_json::to_vec(value)?;
    writer.write_u32_le(bytes.len() as u32).await?;
    writer.write_all(&bytes).await?;
    writer.flush().await
}

pub(crate) async fn read_json<R: AsyncRead + Unpin, T: for<'a> Deserialize<'a>>(
    reader: &mut R,
) -> io::Result<T> {
    let len = reader.read_u32_le().await? as usize;
    if len > HANDSHAKE_BYTES_MAX {
        return Err(io::Error::other(format!("a handshake of {len} bytes is too long")));
    }
    let mut bytes = vec![0; len];
    reader.read_exact(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// Decodes and re-encodes a handshake request or response, for fuzzing.
pub async fn read_and_write(mut from: &[u8], is_response: bool) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    if is_response {
        write_json(&mut out, &read_json::<_, HandshakeResponse>(&mut from).await?).await?
    } else {
        write_json(&mut out, &read_json::<_, Handshake>(&mut from).await?).await?
    }
    Ok(out)
}

/// Appends one frame whose payload `fill` writes.
pub fn put_frame(out: &mut Vec<u8>, cell: u32, fill: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; FRAME_HEADER_BYTES]);
    out[start + 8..start + 12].copy_from_slice(&cell.to_le_bytes());
    fill(out);
    let len = (out.len() - start - FRAME_HEADER_BYTES) as u32;
    let crc = crc32c_concat(&[&out[start + 8..]]);
    out[start..start + 4].copy_from_slice(&len.to_le_bytes());
    out[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
}

/// Removes one complete frame from the front of `buffer` and returns (cell, payload).
pub fn take_frame(buffer: &mut BytesMut) -> io::Result<Option<(u32, Bytes)>> {
    if buffer.len() < FRAME_HEADER_BYTES {
        return Ok(None);
    }
    let len = u32::from_le_bytes([buffer[0], buffer[1], buffer[2], buffer[3]]) as usize;
    if len > FRAME_BYTES_MAX {
        return Err(io::Error::other(format!("a frame of {len} bytes is too long")));
    }
    if buffer.len() < FRAME_HEADER_BYTES + len {
        buffer.reserve(FRAME_HEADER_BYTES + len - buffer.len());
        return Ok(None);
    }
    let crc = u32::from_le_bytes([buffer[4], buffer[5], buffer[6], buffer[7]]);
    if crc32c_concat(&[&buffer[8..FRAME_HEADER_BYTES + len]]) != crc {
        return Err(io::Error::other("frame checksum mismatch"));
    }
    buffer.advance(8);
    let cell = buffer.get_u32_le();
    Ok(Some((cell, buffer.split_to(len).freeze())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip_and_bit_flips_are_detected() {
        let mut out = Vec::new();
        put_frame(&mut out, 7, |o| o.extend_from_slice(b"hello"));
        put_frame(&mut out, 8, |_| ());
        let mut buffer = BytesMut::from(&out[..]);
        assert_eq!(take_frame(&mut buffer).unwrap(), Some((7, Bytes::from_static(b"hello"))));
        assert_eq!(take_frame(&mut buffer).unwrap(), Some((8, Bytes::new())));
        assert_eq!(take_frame(&mut buffer).unwrap(), None);
        for bit in 32..out.len() * 8 {
            let mut corrupted = out.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            let mut buffer = BytesMut::from(&corrupted[..]);
            let result = (0..2).try_for_each(|_| take_frame(&mut buffer).map(drop));
            // The second frame's length may now exceed the available bytes.
            assert!(result.is_err() || !buffer.is_empty(), "bit {bit}");
        }
    }
}
