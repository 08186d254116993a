//! Protocol selection, and protocol-independent wrappers for messages and records.

use crate::contract::{Consensus, Entry, Limits, Recovered, SnapshotMeta};
use crate::membership::Membership;
use crate::{paxos, raft, zab};
use bytes::Bytes;
use std::fmt;
use synod_base::codec::DecodeError;
use synod_base::{NodeId, Tick};

/// A cell's consensus protocol, fixed when the cell is created.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum Protocol {
    #[default]
    Raft,
    /// Multi-Paxos.
    Paxos,
    Zab,
}

impl Protocol {
    pub const ALL: [Protocol; 3] = [Protocol::Raft, Protocol::Paxos, Protocol::Zab];

    /// Starts a member from recovered state. A new cell passes a [`SnapshotMeta`] with the initial
    /// membership. Fails if the recovered state is inconsistent.
    pub fn start(
        self,
        id: NodeId,
        limits: Limits,
        seed: u64,
        recovered: Recovered,
        now: Tick,
    ) -> Result<Box<dyn Consensus>, String> {
        match self {
            Protocol::Raft => raft::Raft::start(id, limits, seed, recovered, now)
                .map(|core| Box::new(core) as Box<dyn Consensus>)
                .map_err(|e| e.to_string()),
            Protocol::Paxos => paxos::Paxos::start(id, limits, seed, recovered, now)
                .map(|core| Box::new(core) as Box<dyn Consensus>),
            Protocol::Zab => zab::Zab::start(id, limits, seed, recovered, now)
                .map(|core| Box::new(core) as Box<dyn Consensus>)
                .map_err(|e| e.to_string()),
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Protocol::Raft => "raft",
            Protocol::Paxos => "paxos",
            Protocol::Zab => "zab",
        })
    }
}

impl std::str::FromStr for Protocol {
    type Err = String;

    fn from_str(s: &str) -> Result<Protocol, String> {
        let found = Protocol::ALL.into_iter().find(|p| p.to_string() == s);
        found.ok_or_else(|| format!("unknown protocol {s:?}: expected raft, paxos or zab"))
    }
}

/// A message between members, tagged with its protocol. Delivering it to a cell of another protocol
/// is a driver bug.
#[derive(Clone, PartialEq, Debug)]
pub enum Message {
    Raft(raft::Message),
    /// A Multi-Paxos message.
    Paxos(paxos::Message),
    Zab(zab::Message),
}

impl Message {
    /// Returns whether this is a heartbeat or a heartbeat response.
    pub fn is_heartbeat(&self) -> bool {
        match self {
            Message::Raft(m) => {
                use raft::Body::{Heartbeat, HeartbeatAnswer};
                matches!(m.body, Heartbeat { .. } | HeartbeatAnswer { .. })
            }
            Message::Paxos(m) => {
                use paxos::Body::{Heartbeat, HeartbeatAnswer};
                matches!(m.body, Heartbeat { .. } | HeartbeatAnswer { .. })
            }
            Message::Zab(m) => {
                matches!(m.body, zab::Body::Ping { .. } | zab::Body::Pong { .. })
            }
        }
    }

    /// Appends the encoded message: a protocol byte, then its own codec.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Message::Raft(m) => {
                out.push(b'R');
                m.encode(out);
            }
            Message::Paxos(m) => {
                out.push(b'P');
                m.encode(out);
            }
            Message::Zab(m) => {
                out.push(b'Z');
                m.encode(out);
            }
        }
    }

    /// Reads an encoded message; payloads share `bytes`.
    pub fn decode(bytes: Bytes) -> Result<Message, DecodeError> {
        match bytes.first() {
            Some(b'R') => Ok(Message::Raft(raft::Message::decode(bytes.slice(1..))?)),
            Some(b'P') => Ok(Message::Paxos(paxos::Message::decode(bytes.slice(1..))?)),
            Some(b'Z') => Ok(Message::Zab(zab::Message::decode(bytes.slice(1..))?)),
            _ => Err(DecodeError { item: "protocol byte", offset: 0 }),
        }
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Message::Raft(m) => m.fmt(f),
            Message::Paxos(m) => m.fmt(f),
            Message::Zab(m) => m.fmt(f),
        }
    }
}

/// A journal record of any protocol. It shares the entries with the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    Raft(raft::Record),
    /// A Multi-Paxos record.
    Paxos(paxos::Record),
    Zab(zab::Record),
}

impl Record {
    /// Appends the encoded record.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Record::Raft(record) => record.encode(out),
            Record::Paxos(record) => record.encode(out),
            Record::Zab(record) => record.encode(out),
        }
    }

    /// Returns the encoded record.
    pub fn to_bytes(&self) -> Bytes {
        match self {
            Record::Raft(record) => record.to_bytes(),
            Record::Paxos(record) => record.to_bytes(),
            Record::Zab(record) => record.to_bytes(),
        }
    }

    /// Converts the record into its protocol-independent view.
    pub fn view(self) -> RecordView {
        match self {
            Record::Raft(record) => record.view(),
            Record::Paxos(record) => record.view(),
            Record::Zab(record) => record.view(),
        }
    }
}

/// The protocol-independent contents of a journal record, for tools and tests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordView {
    /// The protocol that wrote the record.
    pub protocol: Protocol,
    /// The writer's ballot.
    pub term: u64,
    /// The node that the writer voted for or promised in that ballot.
    pub supports: Option<NodeId>,
    /// Commit index when written; a hint.
    pub commit: u64,
    /// A new start of the log.
    pub boundary: Option<SnapshotMeta>,
    /// Discards all previously written entries at or above this index.
    pub void_from: Option<u64>,
    /// Entries, each with the ballot in which it was accepted.
    pub entries: Vec<(u64, Entry)>,
}

impl RecordView {
    /// Decodes a record of any protocol, which the first byte identifies.
    pub fn decode(bytes: Bytes) -> Result<RecordView, DecodeError> {
        match bytes.first().map(|flags| flags >> 6) {
            Some(0) => Ok(raft::Record::decode(bytes)?.view()),
            Some(1) => Ok(paxos::Record::decode(bytes)?.view()),
            Some(0b10) => Ok(zab::Record::decode(bytes)?.view()),
            _ => Err(DecodeError { item: "record flags", offset: 0 }),
        }
    }

    /// Returns the last index that the record concerns, or 0 if it has only a ballot. After `Forget
    /// { upto }`, a segment may be deleted if this is at most `upto` for all its records (see
    /// `raft/record.rs`).
    pub fn last_index(&self) -> u64 {
        let boundary = self.boundary.as_ref().map_or(0, |b| b.index);
        self.entries.iter().map(|(_, e)| e.index).max().unwrap_or(0).max(boundary)
    }
}

impl fmt::Display for RecordView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ballot {}", self.protocol, self.term)?;
        if let Some(id) = self.supports {
            write!(f, " for {id:?}")?;
        }
        write!(f, " commit {}", self.commit)?;
        if let Some(b) = &self.boundary {
            let Membership { voters, outgoing, learners } = &b.membership;
            write!(f, ", starts after {}:{} voters {voters:?}", b.index, b.term)?;
            for (name, set) in [("outgoing", outgoing), ("learners", learners)] {
                if !set.is_empty() {
                    write!(f, " {name} {set:?}")?;
                }
            }
        }
        if let Some(from) = self.void_from {
            write!(f, ", cuts from {from}")?;
        }
        for (ballot, e) in &self.entries {
            write!(f, ", {}:{} {:?} {} bytes", e.index, e.term, e.kind, e.data.len())?;
            if *ballot != e.term {
                write!(f, " accepted in {ballot}")?;
            }
        }
        Ok(())
    }
}
