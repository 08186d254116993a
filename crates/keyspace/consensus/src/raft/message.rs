//! Raft messages and their wire format.
//!
//! **Invariants**
//! - Every message carries its sender's current term. Vote and pre-vote responses also echo the
//!   requested term, so that a node in an earlier term can respond.
//! - An append's entries are contiguous from `prev_index`. Their indexes are not on the wire, so a
//!   gap cannot be encoded.
//! - Decoding never panics and shares the buffer.

use crate::entries::Entries;
use crate::event::VoteRefusal;
use crate::parts::codec::{
    EntryIds, put_all, put_entries, put_option, put_refusal, read_bool, read_entries, read_option,
    read_refusal,
};
use bytes::Bytes;
use std::fmt;
use synod_base::codec::{DecodeError, Reader, put_varint};

/// A message from one member to another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The sender's current term.
    pub term: u64,
    /// The payload.
    pub body: Body,
}

/// The payload of a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// A pre-vote request (thesis 9.6).
    PreVote(VoteRequest),
    /// A RequestVote request (5.2).
    Vote(VoteRequest),
    /// The response to a pre-vote request.
    PreVoteAnswer(VoteResponse),
    /// The response to a vote request.
    VoteAnswer(VoteResponse),
    /// An AppendEntries request (5.3).
    Append {
        /// Index before the first entry.
        prev_index: u64,
        prev_term: u64,
        /// The leader's commit index.
        commit: u64,
        entries: Entries,
    },
    /// Acknowledges an append.
    Appended {
        /// The last durable index known to match the leader's log.
        matched: u64,
    },
    /// Rejects an append whose previous index and term do not match the log.
    Conflict {
        /// The append's `prev_index`.
        rejected: u64,
        /// The last index that may still match (thesis p. 21).
        hint_index: u64,
        hint_term: u64,
    },
    /// The leader's heartbeat. Refers only to entries known to match.
    Heartbeat {
        /// The commit index, capped at the receiver's match index.
        commit: u64,
        /// The heartbeat round, increasing within a term.
        round: u64,
    },
    /// Confirms that the follower still followed the leader when the heartbeat arrived.
    HeartbeatAnswer { round: u64 },
    /// Announces the commit index, capped at the receiver's match index. Has no response.
    Committed {
        /// The index.
        commit: u64,
    },
    /// A read index request.
    ReadAsk {
        /// The follower's batch number.
        batch: u64,
    },
    /// A read index response.
    ReadAnswer {
        /// The follower's batch number.
        batch: u64,
        /// The read index, or `None` if the sender is not the leader.
        index: Option<u64>,
    },
    /// Requests entries from a voter that refused a pre-vote.
    Borrow {
        /// An index at which the logs may match.
        last_index: u64,
        last_term: u64,
    },
    /// Entries from the sender's log, in response to `Borrow`.
    Lend {
        /// The sender's last index.
        last_index: u64,
        last_term: u64,
        /// Index before the first entry.
        prev_index: u64,
        prev_term: u64,
        entries: Entries,
    },
    /// Tells the receiver to campaign immediately (3.10).
    TimeoutNow,
    /// Tells the receiver that its term is stale. The header carries the current term.
    OldTerm,
}

/// A vote or pre-vote request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VoteRequest {
    /// The requested term.
    pub term: u64,
    /// The candidate's last index.
    pub last_index: u64,
    /// The term of the candidate's last entry.
    pub last_term: u64,
    /// Whether this is a leadership transfer, which overrides leader stickiness.
    pub transfer: bool,
}

/// A vote or pre-vote response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VoteResponse {
    /// The requested term.
    pub term: u64,
    /// The reason for refusing, or `None` if granted.
    pub refused: Option<VoteRefusal>,
}

fn put_request(out: &mut Vec<u8>, request: &VoteRequest) {
    put_all(
        out,
        &[request.term, request.last_index, request.last_term, u64::from(request.transfer)],
    );
}

fn read_request(r: &mut Reader) -> Result<VoteRequest, DecodeError> {
    Ok(VoteRequest {
        term: r.varint("asked term")?,
        last_index: r.varint("last index")?,
        last_term: r.varint("last term")?,
        transfer: read_bool(r, "transfer flag")?,
    })
}

fn put_response(out: &mut Vec<u8>, response: &VoteResponse) {
    put_varint(out, response.term);
    put_refusal(out, response.refused);
}

fn read_response(r: &mut Reader) -> Result<VoteResponse, DecodeError> {
    let term = r.varint("asked term")?;
    Ok(VoteResponse { term, refused: read_refusal(r)? })
}

impl Message {
    /// Appends the encoded message.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.term);
        out.push(self.body.tag());
        match &self.body {
            Body::PreVote(a) | Body::Vote(a) => put_request(out, a),
            Body::PreVoteAnswer(a) | Body::VoteAnswer(a) => put_response(out, a),
            Body::Append { prev_index, prev_term, commit, entries } => {
                put_all(out, &[*prev_index, *prev_term, *commit]);
                put_entries(out, entries);
            }
            Body::Appended { matched } => put_varint(out, *matched),
            Body::Conflict { rejected, hint_index, hint_term } => {
                put_all(out, &[*rejected, *hint_index, *hint_term]);
            }
            Body::Heartbeat { commit, round } => put_all(out, &[*commit, *round]),
            Body::HeartbeatAnswer { round } => put_varint(out, *round),
            Body::Committed { commit } => put_varint(out, *commit),
            Body::ReadAsk { batch } => put_varint(out, *batch),
            Body::ReadAnswer { batch, index } => {
                put_varint(out, *batch);
                put_option(out, *index);
            }
            Body::Borrow { last_index, last_term } => put_all(out, &[*last_index, *last_term]),
            Body::Lend { last_index, last_term, prev_index, prev_term, entries } => {
                put_all(out, &[*last_index, *last_term, *prev_index, *prev_term]);
                put_entries(out, entries);
            }
            Body::TimeoutNow | Body::OldTerm => {}
        }
    }

    /// Reads an encoded message; the entries' data share `bytes`.
    pub fn decode(bytes: Bytes) -> Result<Message, DecodeError> {
        let r = &mut Reader::new(bytes);
        let term = r.varint("term")?;
        let body = match r.u8("message kind")? {
            0 => Body::PreVote(read_request(r)?),
            1 => Body::Vote(read_request(r)?),
            2 => Body::PreVoteAnswer(read_response(r)?),
            3 => Body::VoteAnswer(read_response(r)?),
            4 => {
                let prev_index = r.varint("previous index")?;
                let prev_term = r.varint("previous term")?;
                let commit = r.varint("commit index")?;
                let entries = read_entries(r, prev_index.saturating_add(1))?;
                Body::Append { prev_index, prev_term, commit, entries }
            }
            5 => Body::Appended { matched: r.varint("matched index")? },
            6 => Body::Conflict {
                rejected: r.varint("rejected index")?,
                hint_index: r.varint("hint index")?,
                hint_term: r.varint("hint term")?,
            },
            7 => Body::Heartbeat { commit: r.varint("commit index")?, round: r.varint("round")? },
            8 => Body::HeartbeatAnswer { round: r.varint("round")? },
            9 => Body::Committed { commit: r.varint("commit index")? },
            10 => Body::ReadAsk { batch: r.varint("batch")? },
            11 => {
                let batch = r.varint("batch")?;
                Body::ReadAnswer { batch, index: read_option(r, "read index")? }
            }
            12 => Body::TimeoutNow,
            13 => Body::OldTerm,
            14 => Body::Borrow {
                last_index: r.varint("last index")?,
                last_term: r.varint("last term")?,
            },
            15 => {
                let last_index = r.varint("last index")?;
                let last_term = r.varint("last term")?;
                let prev_index = r.varint("previous index")?;
                let prev_term = r.varint("previous term")?;
                let entries = read_entries(r, prev_index.saturating_add(1))?;
                Body::Lend { last_index, last_term, prev_index, prev_term, entries }
            }
            _ => return Err(DecodeError { item: "message kind", offset: 0 }),
        };
        r.clone().end("end of the message")?;
        Ok(Message { term, body })
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "term {} {}", self.term, self.body)
    }
}

impl fmt::Display for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let write_response =
            |f: &mut fmt::Formatter<'_>, label: &str, a: &VoteResponse| match a.refused {
                None => write!(f, "{label} for {}: yes", a.term),
                Some(reason) => write!(f, "{label} for {}: no, {reason}", a.term),
            };
        match self {
            Body::PreVote(a) => {
                write!(f, "pre-vote for {}? last {}:{}", a.term, a.last_index, a.last_term)
            }
            Body::Vote(a) => {
                let transfer = if a.transfer { " (transfer)" } else { "" };
                write!(f, "vote for {}? last {}:{}{transfer}", a.term, a.last_index, a.last_term)
            }
            Body::PreVoteAnswer(a) => write_response(f, "pre-vote", a),
            Body::VoteAnswer(a) => write_response(f, "vote", a),
            Body::Append { prev_index, prev_term, commit, entries } => {
                write!(f, "append after {prev_index}:{prev_term} [{}]", EntryIds(entries))?;
                write!(f, " commit {commit}")
            }
            Body::Borrow { last_index, last_term } => {
                write!(f, "what follows {last_index}:{last_term}?")
            }
            Body::Lend { last_index, last_term, prev_index, prev_term, entries } => {
                write!(f, "lends after {prev_index}:{prev_term} [{}]", EntryIds(entries))?;
                write!(f, " of {last_index}:{last_term}")
            }
            Body::Conflict { rejected, hint_index, hint_term } => {
                write!(f, "conflict at {rejected}, may agree at {hint_index}:{hint_term}")
            }
            other => f.write_str(&format!("{other:?}").to_lowercase()),
        }
    }
}

impl Body {
    fn tag(&self) -> u8 {
        match self {
            Body::PreVote(_) => 0,
            Body::Vote(_) => 1,
            Body::PreVoteAnswer(_) => 2,
            Body::VoteAnswer(_) => 3,
            Body::Append { .. } => 4,
            Body::Appended { .. } => 5,
            Body::Conflict { .. } => 6,
            Body::Heartbeat { .. } => 7,
            Body::HeartbeatAnswer { .. } => 8,
            Body::Committed { .. } => 9,
            Body::ReadAsk { .. } => 10,
            Body::ReadAnswer { .. } => 11,
            Body::TimeoutNow => 12,
            Body::OldTerm => 13,
            Body::Borrow { .. } => 14,
            Body::Lend { .. } => 15,
        }
    }
}
