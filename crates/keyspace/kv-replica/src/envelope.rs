//! The log format of a request: its origin node, its request ID and the encoded command.

use bytes::Bytes;
use std::collections::BTreeSet;
use synod_base::NodeId;
use synod_base::codec::{DecodeError, Reader, put_bytes, put_varint};
use synod_consensus::Change;

/// A write request for the leader to propose.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WriteRequest {
    /// An encoded [`synod_kv_state::Command`].
    Command(Bytes),
    /// A membership change and its accompanying commands.
    Change(Change, Vec<Bytes>),
}

impl WriteRequest {
    /// Returns the approximate memory used while the request is pending.
    pub fn size(&self) -> usize {
        match self {
            WriteRequest::Command(c) => c.len(),
            WriteRequest::Change(_, commands) => {
                64 + commands.iter().map(Bytes::len).sum::<usize>()
            }
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            WriteRequest::Command(c) => {
                out.push(0);
                put_bytes(out, c);
            }
            WriteRequest::Change(change, commands) => {
                out.push(1);
                for set in [
                    &change.add_learners,
                    &change.promote,
                    &change.add_voters,
                    &change.remove,
                    &change.remove_learners,
                ] {
                    put_varint(out, set.len() as u64);
                    for id in set {
                        put_varint(out, id.0);
                    }
                }
                put_varint(out, commands.len() as u64);
                for c in commands {
                    put_bytes(out, c);
                }
            }
        }
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<WriteRequest, DecodeError> {
        if r.u8("kind of write request")? == 0 {
            return Ok(WriteRequest::Command(r.bytes("command")?));
        }
        let mut set = || -> Result<BTreeSet<NodeId>, DecodeError> {
            let n = r.count("member count")?;
            (0..n).map(|_| Ok(NodeId(r.varint("member id")?))).collect()
        };
        let change = Change {
            add_learners: set()?,
            promote: set()?,
            add_voters: set()?,
            remove: set()?,
            remove_learners: set()?,
        };
        let n = r.count("command count")?;
        let commands = (0..n).map(|_| r.bytes("command")).collect::<Result<_, _>>()?;
        Ok(WriteRequest::Change(change, commands))
    }
}

/// Encodes a command entry: `origin`, `ticket`, then the command.
pub(crate) fn encode_envelope(origin: NodeId, ticket: u64, command: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(command.len() + 20);
    put_varint(&mut out, origin.0);
    put_varint(&mut out, ticket);
    out.extend_from_slice(command);
    out.into()
}

/// Decodes the output of [`encode_envelope`] without copying.
pub(crate) fn decode_envelope(data: Bytes) -> Result<(NodeId, u64, Bytes), DecodeError> {
    let mut r = Reader::new(data);
    let origin = NodeId(r.varint("origin")?);
    let ticket = r.varint("ticket")?;
    Ok((origin, ticket, r.rest()))
}

/// The context of a configuration entry: the requester, and the commands that take effect with it
/// (such as addresses).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConfigContext {
    /// The node that received the request, or 0 if no client is waiting.
    pub origin: NodeId,
    /// The request's ID on that node.
    pub ticket: u64,
    /// Encoded commands, applied in order at the entry's index.
    pub commands: Vec<Bytes>,
}

impl ConfigContext {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        put_varint(&mut out, self.origin.0);
        put_varint(&mut out, self.ticket);
        put_varint(&mut out, self.commands.len() as u64);
        for c in &self.commands {
            put_bytes(&mut out, c);
        }
        out.into()
    }

    pub(crate) fn decode(data: Bytes) -> Result<ConfigContext, DecodeError> {
        if data.is_empty() {
            return Ok(ConfigContext::default());
        }
        let mut r = Reader::new(data);
        let origin = NodeId(r.varint("origin")?);
        let ticket = r.varint("ticket")?;
        let n = r.count("command count")?;
        let commands = (0..n).map(|_| r.bytes("command")).collect::<Result<_, _>>()?;
        r.end("end of the context")?;
        Ok(ConfigContext { origin, ticket, commands })
    }
}
