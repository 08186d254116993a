//! Messages between the members of a cell.
//!
//! A *ticket* is the ID that a member gives to a request of its own, so that it can match the
//! result to the waiting caller. An *incarnation* identifies one run of a member's process;
//! decoding errors call it "life".

use crate::envelope::WriteRequest;
use bytes::Bytes;
use synod_base::NodeId;
use synod_base::codec::{DecodeError, Reader, put_bytes, put_varint};
use synod_consensus::{Message, Refusal};

/// Identifies a [`PeerMessage::Forward`], so that duplicated or delayed messages are processed at
/// most once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct ForwardId {
    /// The sender's incarnation, chosen randomly at each start.
    pub incarnation: u64,
    /// The sequence number within the incarnation, starting at 1.
    pub number: u64,
}

/// The result of forwarding one request: the message ID, the ticket, and either the entry's (index,
/// term) or the reason it was not proposed.
pub type ForwardResult = (ForwardId, u64, Result<(u64, u64), Refusal>);

/// A message from one member of a cell to another.
#[derive(Clone, PartialEq, Debug)]
pub enum PeerMessage {
    /// A message of the consensus protocol.
    Consensus(Message),
    /// Forwards (ticket, request) pairs to the leader. They may be proposed only in this ballot, so
    /// that a delayed message cannot duplicate a request that was resent to another leader.
    Forward {
        /// The ballot.
        term: u64,
        /// The message ID, for deduplication.
        id: ForwardId,
        /// The requests.
        items: Vec<(u64, WriteRequest)>,
    },
    /// The leader's response to `Forward`.
    ForwardResponse(Vec<ForwardResult>),
    SnapshotChunk {
        /// The sender's stream ID.
        stream: u64,
        /// The chunk number, starting at 0.
        number: u64,
        /// Whether this is the last chunk.
        last: bool,
        /// The chunk's data.
        bytes: Bytes,
    },
    /// The receiver's acknowledgement of snapshot chunks.
    SnapshotAck {
        /// The sender's stream ID.
        stream: u64,
        /// The next expected chunk.
        next: u64,
        /// The installed index, once the snapshot is complete.
        installed: Option<u64>,
        /// Whether the receiver aborted the transfer.
        failed: bool,
    },
    /// Requests the keyspace hash at a revision.
    HashRequest { revision: i64 },
    /// The response to `HashRequest`.
    HashResponse {
        revision: i64,
        /// The hash and the compacted revision that it was computed with, or `None` if the revision
        /// is compacted or not yet applied.
        hash: Option<(u32, i64)>,
    },
}

const REFUSALS: [Refusal; 12] = [
    Refusal::NotLeader,
    Refusal::NoLeader,
    Refusal::LeaderChanged,
    Refusal::Transferring,
    Refusal::Overloaded,
    Refusal::ChangeInProgress,
    Refusal::NotReady,
    Refusal::UnknownMember,
    Refusal::LearnerBehind,
    Refusal::NotLearner,
    Refusal::BadChange,
    Refusal::TransferTimedOut,
];

fn put_id(out: &mut Vec<u8>, id: ForwardId) {
    put_varint(out, id.incarnation);
    put_varint(out, id.number);
}

fn decode_id(r: &mut Reader) -> Result<ForwardId, DecodeError> {
    Ok(ForwardId {
        incarnation: r.varint("life")?,
        number: r.varint("number of the forwarded request")?,
    })
}

impl PeerMessage {
    /// Appends the encoded message.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            PeerMessage::Consensus(m) => {
                out.push(1);
                m.encode(out);
            }
            PeerMessage::Forward { term, id, items } => {
                out.push(2);
                put_varint(out, *term);
                put_id(out, *id);
                put_varint(out, items.len() as u64);
                for (ticket, work) in items {
                    put_varint(out, *ticket);
                    work.encode(out);
                }
            }
            PeerMessage::ForwardResponse(items) => {
                out.push(3);
                put_varint(out, items.len() as u64);
                for (id, ticket, result) in items {
                    put_id(out, *id);
                    put_varint(out, *ticket);
                    match result {
                        Ok((index, term)) => {
                            out.push(255);
                            put_varint(out, *index);
                            put_varint(out, *term);
                        }
                        Err(reason) => {
                            let code = REFUSALS.iter().position(|r| r == reason).unwrap_or(0);
                            out.push(code as u8);
                        }
                    }
                }
            }
            PeerMessage::SnapshotChunk { stream, number, last, bytes } => {
                out.push(4);
                put_varint(out, *stream);
                put_varint(out, *number);
                out.push(u8::from(*last));
                put_bytes(out, bytes);
            }
            PeerMessage::SnapshotAck { stream, next, installed, failed } => {
                out.push(5);
                put_varint(out, *stream);
                put_varint(out, *next);
                put_varint(out, installed.map_or(0, |i| i + 1));
                out.push(u8::from(*failed));
            }
            PeerMessage::HashRequest { revision } => {
                out.push(6);
                put_varint(out, *revision as u64);
            }
            PeerMessage::HashResponse { revision, hash } => {
                out.push(7);
                put_varint(out, *revision as u64);
                out.push(u8::from(hash.is_some()));
                if let Some((hash, compacted)) = hash {
                    put_varint(out, u64::from(*hash));
                    put_varint(out, *compacted as u64);
                }
            }
        }
    }

    /// Reads an encoded message; payloads share `bytes`.
    pub fn decode(bytes: Bytes) -> Result<PeerMessage, DecodeError> {
        let mut r = Reader::new(bytes);
        let message = match r.u8("kind of message")? {
            1 => return Ok(PeerMessage::Consensus(Message::decode(r.rest())?)),
            2 => {
                let term = r.varint("term")?;
                let id = decode_id(&mut r)?;
                let n = r.count("forward count")?;
                let mut items = Vec::with_capacity(n.min(1024));
                for _ in 0..n {
                    items.push((r.varint("ticket")?, WriteRequest::decode(&mut r)?));
                }
                PeerMessage::Forward { term, id, items }
            }
            3 => {
                let n = r.count("forwarded count")?;
                let mut items = Vec::with_capacity(n.min(1024));
                for _ in 0..n {
                    let id = decode_id(&mut r)?;
                    let ticket = r.varint("ticket")?;
                    let result = match r.u8("result")? {
                        255 => Ok((r.varint("index")?, r.varint("term")?)),
                        code => Err(*REFUSALS
                            .get(code as usize)
                            .ok_or(DecodeError { item: "refusal", offset: 0 })?),
                    };
                    items.push((id, ticket, result));
                }
                PeerMessage::ForwardResponse(items)
            }
            4 => PeerMessage::SnapshotChunk {
                stream: r.varint("stream")?,
                number: r.varint("number")?,
                last: r.u8("last")? != 0,
                bytes: r.bytes("chunk")?,
            },
            5 => PeerMessage::SnapshotAck {
                stream: r.varint("stream")?,
                next: r.varint("next")?,
                installed: r.varint("installed")?.checked_sub(1),
                failed: r.u8("failed")? != 0,
            },
            6 => PeerMessage::HashRequest { revision: r.varint("revision")? as i64 },
            7 => PeerMessage::HashResponse {
                revision: r.varint("revision")? as i64,
                hash: match r.u8("has hash")? {
                    0 => None,
                    _ => Some((r.varint("hash")? as u32, r.varint("compacted")? as i64)),
                },
            },
            _ => return Err(DecodeError { item: "kind of message", offset: 0 }),
        };
        r.end("end of the message")?;
        Ok(message)
    }
}

/// A message and its recipient.
pub(crate) type Outgoing = (NodeId, PeerMessage);
