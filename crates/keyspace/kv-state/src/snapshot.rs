//! The snapshot stream, used for lagging followers, backups and restores.
//!
//! **Format**: magic `SYNODSS1`, then frames of payload length u32, checksum u32, kind u8 and
//! payload (integers are little-endian). The checksum is a CRC-32C over the frame's stream offset,
//! kind and payload, so it detects lost, duplicated and reordered frames. A header frame comes
//! first, then the pairs ordered by space and key, then a footer with the totals.
//!
//! **Invariants**
//! - The bytes after a cursor depend only on the pinned state and the cursor, so an interrupted
//!   stream can resume.
//! - A reader returns only checksummed data. The staging area must not be used until
//!   [`SnapshotReader::finish`] has succeeded.

use crate::meta;
use crate::reader::PublishedState;
use crate::storage::interface::{Space, StoreError, StoreView};
use crate::storage::records::{LiveRecord, successor_key};
use bytes::{Buf, Bytes, BytesMut};
use std::fmt;
use std::sync::Arc;
use synod_base::codec::{DecodeError, Reader, put_bytes, put_varint};
use synod_base::crc32c_concat;

const MAGIC: &[u8; 8] = b"SYNODSS1";
/// The version of the snapshot stream, and of the records in it.
pub const FORMAT_VERSION: u64 = 2;
/// Length, checksum, kind.
const FRAME_HEADER_BYTES: usize = 9;
/// Maximum accepted payload. It far exceeds any chunk, but keeps a corrupt length from making the
/// reader wait for gigabytes.
const PAYLOAD_BYTES_MAX: usize = 64 << 20;
const HEADER_FRAME: u8 = 1;
const PAIRS_FRAME: u8 = 2;
const FOOTER_FRAME: u8 = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotHeader {
    /// Index of the last applied command.
    pub applied: u64,
    /// Term of the last applied command.
    pub term: u64,
    /// The store's revision.
    pub revision: i64,
    /// The compacted revision.
    pub compacted: i64,
}

/// A position between two chunks of a snapshot stream.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SnapshotCursor {
    offset: u64,
    pairs: u64,
    next: NextFrame,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
enum NextFrame {
    #[default]
    Header,
    Pairs(Space, Vec<u8>),
    Footer,
    End,
}

impl SnapshotCursor {
    /// Returns the byte offset in the stream.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns whether the cursor is at the end of the stream.
    pub fn is_end(&self) -> bool {
        self.next == NextFrame::End
    }
}

/// Writes a pinned state as chunks.
pub struct SnapshotWriter<V> {
    state: Arc<PublishedState<V>>,
    chunk_bytes: usize,
}

fn put_frame(out: &mut Vec<u8>, offset: u64, kind: u8, payload: &[u8]) {
    let checksum = crc32c_concat(&[&offset.to_le_bytes(), &[kind], payload]);
    out.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    out.extend_from_slice(&checksum.to_le_bytes());
    out.push(kind);
    out.extend_from_slice(payload);
}

impl<V: StoreView> SnapshotWriter<V> {
    /// Writes `state` in chunks of about `chunk_bytes` (64 KiB to 1 MiB; a
    /// single larger pair makes a larger chunk).
    pub fn new(state: Arc<PublishedState<V>>, chunk_bytes: usize) -> SnapshotWriter<V> {
        SnapshotWriter { state, chunk_bytes }
    }

    /// Returns the snapshot's header.
    pub fn head(&self) -> SnapshotHeader {
        SnapshotHeader {
            applied: self.state.applied,
            term: self.state.applied_term,
            revision: self.state.revision,
            compacted: self.state.compacted,
        }
    }

    /// Returns the chunk at `cursor` and the next cursor, or `None` at the end.
    pub fn chunk(
        &self,
        cursor: &SnapshotCursor,
    ) -> Result<Option<(Bytes, SnapshotCursor)>, StoreError> {
        let mut out = Vec::new();
        let mut after = cursor.clone();
        match &cursor.next {
            NextFrame::End => return Ok(None),
            NextFrame::Header => {
                out.extend_from_slice(MAGIC);
                let head = self.head();
                let mut payload = Vec::new();
                for number in [
                    FORMAT_VERSION,
                    head.applied,
                    head.term,
                    head.revision as u64,
                    head.compacted as u64,
                ] {
                    put_varint(&mut payload, number);
                }
                put_frame(&mut out, MAGIC.len() as u64, HEADER_FRAME, &payload);
                after.next = NextFrame::Pairs(Space::Meta, Vec::new());
            }
            NextFrame::Pairs(space, from) => {
                let (payload, pairs, next) = self.pairs(*space, from.clone())?;
                put_frame(&mut out, cursor.offset, PAIRS_FRAME, &payload);
                after.pairs += pairs;
                after.next = next;
            }
            NextFrame::Footer => {
                let mut footer = Vec::new();
                put_varint(&mut footer, cursor.pairs);
                put_frame(&mut out, cursor.offset, FOOTER_FRAME, &footer);
                after.next = NextFrame::End;
            }
        }
        after.offset += out.len() as u64;
        Ok(Some((out.into(), after)))
    }

    /// Encodes one chunk of pairs, starting at the given space and key.
    fn pairs(
        &self,
        first: Space,
        mut from: Vec<u8>,
    ) -> Result<(Vec<u8>, u64, NextFrame), StoreError> {
        let mut payload = Vec::new();
        let mut pairs = 0;
        for space in Space::ALL.into_iter().filter(|space| *space >= first) {
            for item in self.state.view.scan(space, &from, None, false) {
                let (key, value) = item?;
                if space == Space::Meta && key == meta::BOUNDARY {
                    continue;
                }
                payload.push(space as u8);
                put_bytes(&mut payload, &key);
                put_bytes(&mut payload, &value);
                pairs += 1;
                if payload.len() >= self.chunk_bytes {
                    return Ok((payload, pairs, NextFrame::Pairs(space, successor_key(&key))));
                }
            }
            from.clear();
        }
        Ok((payload, pairs, NextFrame::Footer))
    }
}

/// An error in reading a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotError {
    pub message: String,
    /// The stream offset of the invalid frame.
    pub offset: u64,
}

impl fmt::Display for SnapshotError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "snapshot: {} (at byte {}): fetch it again", self.message, self.offset)
    }
}

impl std::error::Error for SnapshotError {}

/// Pairs of a snapshot, for [`crate::Store::stage_put`].
pub type StagedPairs = Vec<(Space, Bytes, Bytes)>;

/// Returns the user's value in a record of [`Space::Latest`].
pub fn live_value(record: Bytes) -> Result<Bytes, StoreError> {
    Ok(LiveRecord::decode(Bytes::new(), record)?.kv.value)
}

/// Decodes a record of [`Space::Latest`] with its key.
pub fn live_pair(key: Bytes, record: Bytes) -> Result<crate::KeyValue, StoreError> {
    Ok(LiveRecord::decode(key, record)?.kv)
}

/// Reads a snapshot from pieces of any size.
#[derive(Default)]
pub struct SnapshotReader {
    buffer: BytesMut,
    /// Offset of the buffer in the stream.
    offset: u64,
    head: Option<SnapshotHeader>,
    pairs: u64,
    complete: bool,
}

impl SnapshotReader {
    /// Creates a reader at the start of a stream.
    pub fn new() -> SnapshotReader {
        SnapshotReader::default()
    }

    /// Returns the snapshot's header, once it has been read.
    pub fn head(&self) -> Option<SnapshotHeader> {
        self.head
    }

    fn fail<T>(&self, message: impl Into<String>) -> Result<T, SnapshotError> {
        Err(SnapshotError { message: message.into(), offset: self.offset })
    }

    /// Consumes the next piece and returns the pairs that are complete and verified.
    pub fn feed(&mut self, piece: &[u8]) -> Result<StagedPairs, SnapshotError> {
        self.buffer.extend_from_slice(piece);
        let mut pairs = Vec::new();
        if self.offset == 0 {
            let available = self.buffer.len().min(MAGIC.len());
            if self.buffer[..available] != MAGIC[..available] {
                return self.fail("not a Synod snapshot, or one of an unsupported version");
            }
            if available < MAGIC.len() {
                return Ok(pairs);
            }
            self.advance(MAGIC.len());
        }
        while let Some((kind, payload)) = self.next_frame()? {
            let length = FRAME_HEADER_BYTES + payload.len();
            if let Err(malformed) = self.process_frame(kind, payload, &mut pairs)? {
                return self.fail(malformed.to_string());
            }
            self.offset += length as u64;
        }
        if self.complete && !self.buffer.is_empty() {
            return self.fail("unexpected trailing data");
        }
        Ok(pairs)
    }

    fn advance(&mut self, n: usize) {
        self.buffer.advance(n);
        self.offset += n as u64;
    }

    /// Removes the next complete frame from the buffer and verifies it.
    fn next_frame(&mut self) -> Result<Option<(u8, Bytes)>, SnapshotError> {
        let Some(head) = self.buffer.first_chunk::<FRAME_HEADER_BYTES>() else {
            return Ok(None);
        };
        let [l0, l1, l2, l3, c0, c1, c2, c3, kind] = *head;
        let length = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
        let checksum = u32::from_le_bytes([c0, c1, c2, c3]);
        if length > PAYLOAD_BYTES_MAX {
            return self.fail(format!("damaged frame: invalid length of {length} bytes"));
        }
        if self.buffer.len() < FRAME_HEADER_BYTES + length {
            return Ok(None);
        }
        let payload = &self.buffer[FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + length];
        if crc32c_concat(&[&self.offset.to_le_bytes(), &[kind], payload]) != checksum {
            return self.fail("damaged data: checksum mismatch");
        }
        let frame = self.buffer.split_to(FRAME_HEADER_BYTES + length).freeze();
        Ok(Some((kind, frame.slice(FRAME_HEADER_BYTES..))))
    }

    /// Processes a frame. The inner error reports a malformed payload.
    fn process_frame(
        &mut self,
        kind: u8,
        payload: Bytes,
        pairs: &mut StagedPairs,
    ) -> Result<Result<(), DecodeError>, SnapshotError> {
        if self.complete {
            return self.fail("unexpected frame after the end");
        }
        if (kind == HEADER_FRAME) != self.head.is_none() {
            return self.fail("frames are out of order");
        }
        match kind {
            HEADER_FRAME => Ok(decode_header(payload).map(|head| self.head = Some(head))),
            PAIRS_FRAME => Ok(self.decode_pairs(payload, pairs)),
            FOOTER_FRAME => {
                let mut r = Reader::new(payload);
                match r.varint("number of key-value pairs") {
                    Ok(total) if total == self.pairs && r.is_empty() => {
                        self.complete = true;
                        Ok(Ok(()))
                    }
                    Ok(total) => {
                        self.fail(format!("the data ends after {} of {total} pairs", self.pairs))
                    }
                    Err(malformed) => Ok(Err(malformed)),
                }
            }
            other => self.fail(format!("unknown frame kind {other}")),
        }
    }

    fn decode_pairs(&mut self, payload: Bytes, pairs: &mut StagedPairs) -> Result<(), DecodeError> {
        let mut r = Reader::new(payload);
        while !r.is_empty() {
            let space = Space::from_u8(r.u8("space")?);
            let space = space.ok_or(DecodeError { item: "space", offset: 0 })?;
            pairs.push((space, r.bytes("key")?, r.bytes("value")?));
            self.pairs += 1;
        }
        Ok(())
    }

    /// Fails unless the stream is complete. On success, the staging area may be swapped in.
    pub fn finish(self) -> Result<SnapshotHeader, SnapshotError> {
        match self.head {
            Some(head) if self.complete => Ok(head),
            _ => self.fail("the data is truncated"),
        }
    }
}

fn decode_header(payload: Bytes) -> Result<SnapshotHeader, DecodeError> {
    let mut r = Reader::new(payload);
    if r.varint("snapshot format")? != FORMAT_VERSION {
        return Err(DecodeError { item: "snapshot format that this version reads", offset: 0 });
    }
    let head = SnapshotHeader {
        applied: r.varint("applied index")?,
        term: r.varint("applied term")?,
        revision: r.varint("revision")? as i64,
        compacted: r.varint("compacted revision")? as i64,
    };
    r.end("end of the snapshot header")?;
    Ok(head)
}
