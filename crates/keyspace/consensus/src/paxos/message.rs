//! Multi-Paxos messages and their wire format.
//!
//! **Invariants**
//! - Every message carries its sender's current round. Responses to a canvass or prepare also echo
//!   the requested round.
//! - A message's entries are contiguous from its first slot, except in a report, where each has its
//!   own slot and ballot.
//! - Decoding never panics and shares the buffer.

use crate::contract::Entry;
use crate::entries::Entries;
use crate::event::VoteRefusal;
use crate::parts::codec::{
    EntryIds, put_all, put_entries, put_entry, put_option, put_refusal, read_bool, read_entries,
    read_entry, read_option, read_refusal,
};
use bytes::Bytes;
use std::fmt;
use synod_base::codec::{DecodeError, Reader, put_varint};

/// The ballot of a value that is known to be chosen, in reports.
pub const CHOSEN: u64 = u64::MAX;

/// A message from one member to another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The sender's current round.
    pub round: u64,
    /// The payload.
    pub body: Body,
}

/// The payload of a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// A pre-vote request. Changes no state.
    Canvass(PrepareRequest),
    /// The response to a pre-vote request.
    CanvassAnswer(PrepareResponse),
    /// Requests a promise to reject earlier ballots, and a report of accepted values (phase 1a).
    Prepare(PrepareRequest),
    /// Refuses a promise.
    NoPromise(PrepareResponse),
    /// The promise, with the first part of the report (phase 1b).
    Promise(Report),
    /// Requests the next part of a report.
    More {
        /// The slot.
        from: u64,
    },
    /// A later part of a report.
    Report(Report),
    /// Requests acceptance of values (phase 2a).
    Accept {
        /// All slots up to here are chosen.
        commit: u64,
        /// The first slot.
        first: u64,
        /// The values, of this slot and those that follow.
        entries: Entries,
    },
    /// Accepted durably (phase 2b).
    Accepted {
        /// The first slot.
        first: u64,
        last: u64,
        /// Everything up to here is chosen and durable at the sender.
        reached: u64,
    },
    /// Requests the chosen values from a slot on.
    Fetch {
        /// The slot.
        from: u64,
    },
    /// Chosen values, in response to `Fetch`.
    Chosen {
        /// All slots up to here are chosen.
        commit: u64,
        /// The first slot.
        first: u64,
        /// The values.
        entries: Entries,
    },
    /// The leader's heartbeat.
    Heartbeat {
        /// All slots up to here are chosen.
        commit: u64,
        /// The heartbeat number, increasing within a ballot.
        beat: u64,
    },
    /// Confirms that the follower still followed the leader when the heartbeat arrived.
    HeartbeatAnswer {
        /// The heartbeat number.
        beat: u64,
        /// Everything up to here is chosen and durable at the sender.
        reached: u64,
    },
    /// Announces the commit watermark. Has no response.
    Committed {
        /// The slot.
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
    /// Tells the receiver to campaign immediately.
    TimeoutNow,
    /// Tells the receiver that its round is stale. The header carries the current round.
    OldRound,
}

/// A candidate's request for a promise or pre-vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PrepareRequest {
    /// The requested round.
    pub round: u64,
    /// The candidate's commit watermark.
    pub commit: u64,
    /// Whether this is a leadership transfer, which overrides leader stickiness.
    pub transfer: bool,
}

/// An acceptor's response to a candidate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PrepareResponse {
    /// The requested round.
    pub round: u64,
    /// The reason for refusing, or `None` if granted.
    pub refused: Option<VoteRefusal>,
}

/// One part of an acceptor's report of accepted values.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// Accepted values in order of their slots, each with its ballot ([`CHOSEN`] if that
    /// is known).
    pub accepted: Vec<(u64, Entry)>,
    /// The slot at which the report continues, if it is incomplete.
    pub next: Option<u64>,
}

fn put_report(out: &mut Vec<u8>, report: &Report) {
    put_option(out, report.next);
    put_accepted(out, &report.accepted);
}

/// Encodes each value with its slot and ballot.
fn put_accepted(out: &mut Vec<u8>, accepted: &[(u64, Entry)]) {
    put_varint(out, accepted.len() as u64);
    for (ballot, e) in accepted {
        put_all(out, &[e.index, *ballot]);
        put_entry(out, e);
    }
}

fn read_accepted(r: &mut Reader) -> Result<Vec<(u64, Entry)>, DecodeError> {
    let n = r.count("value count")?;
    // A value takes at least five bytes, which bounds the allocation for a bogus count.
    let mut accepted = Vec::with_capacity(n.min(r.remaining() / 5));
    for _ in 0..n {
        let slot = r.varint("slot")?;
        let ballot = r.varint("ballot")?;
        accepted.push((ballot, read_entry(r, slot)?));
    }
    Ok(accepted)
}

fn read_report(r: &mut Reader) -> Result<Report, DecodeError> {
    Ok(Report { next: read_option(r, "next slot")?, accepted: read_accepted(r)? })
}

fn read_request(r: &mut Reader) -> Result<PrepareRequest, DecodeError> {
    Ok(PrepareRequest {
        round: r.varint("asked round")?,
        commit: r.varint("commit")?,
        transfer: read_bool(r, "transfer flag")?,
    })
}

fn read_response(r: &mut Reader) -> Result<PrepareResponse, DecodeError> {
    Ok(PrepareResponse { round: r.varint("asked round")?, refused: read_refusal(r)? })
}

/// Decodes the commit watermark, the first slot and the entries.
fn read_batch(r: &mut Reader) -> Result<(u64, u64, Entries), DecodeError> {
    let commit = r.varint("commit")?;
    let first = r.varint("first slot")?;
    Ok((commit, first, read_entries(r, first)?))
}

impl Message {
    /// Appends the encoded message.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.round);
        out.push(self.body.tag());
        match &self.body {
            Body::Canvass(a) | Body::Prepare(a) => {
                put_all(out, &[a.round, a.commit, u64::from(a.transfer)]);
            }
            Body::CanvassAnswer(a) | Body::NoPromise(a) => {
                put_varint(out, a.round);
                put_refusal(out, a.refused);
            }
            Body::Promise(report) | Body::Report(report) => put_report(out, report),
            Body::Accept { commit, first, entries } | Body::Chosen { commit, first, entries } => {
                put_all(out, &[*commit, *first]);
                put_entries(out, entries);
            }
            Body::Accepted { first, last, reached } => put_all(out, &[*first, *last, *reached]),
            Body::Heartbeat { commit, beat } => put_all(out, &[*commit, *beat]),
            Body::HeartbeatAnswer { beat, reached } => put_all(out, &[*beat, *reached]),
            Body::More { from: v }
            | Body::Fetch { from: v }
            | Body::Committed { commit: v }
            | Body::ReadAsk { batch: v } => put_varint(out, *v),
            Body::ReadAnswer { batch, index } => {
                put_varint(out, *batch);
                put_option(out, *index);
            }
            Body::TimeoutNow | Body::OldRound => {}
        }
    }

    /// Reads an encoded message; the entries' data share `bytes`.
    pub fn decode(bytes: Bytes) -> Result<Message, DecodeError> {
        let r = &mut Reader::new(bytes);
        let round = r.varint("round")?;
        let body = match r.u8("message kind")? {
            0 => Body::Canvass(read_request(r)?),
            1 => Body::CanvassAnswer(read_response(r)?),
            2 => Body::Prepare(read_request(r)?),
            3 => Body::NoPromise(read_response(r)?),
            4 => Body::Promise(read_report(r)?),
            5 => Body::More { from: r.varint("slot")? },
            6 => Body::Report(read_report(r)?),
            7 => {
                let (commit, first, entries) = read_batch(r)?;
                Body::Accept { commit, first, entries }
            }
            8 => Body::Accepted {
                first: r.varint("first slot")?,
                last: r.varint("last slot")?,
                reached: r.varint("reached slot")?,
            },
            9 => Body::Fetch { from: r.varint("slot")? },
            10 => {
                let (commit, first, entries) = read_batch(r)?;
                Body::Chosen { commit, first, entries }
            }
            11 => Body::Heartbeat { commit: r.varint("commit")?, beat: r.varint("beat")? },
            12 => Body::HeartbeatAnswer {
                beat: r.varint("beat")?,
                reached: r.varint("reached slot")?,
            },
            13 => Body::Committed { commit: r.varint("commit")? },
            14 => Body::ReadAsk { batch: r.varint("batch")? },
            15 => {
                let batch = r.varint("batch")?;
                Body::ReadAnswer { batch, index: read_option(r, "read index")? }
            }
            16 => Body::TimeoutNow,
            17 => Body::OldRound,
            _ => return Err(DecodeError { item: "message kind", offset: 0 }),
        };
        r.clone().end("end of the message")?;
        Ok(Message { round, body })
    }
}

impl Body {
    fn tag(&self) -> u8 {
        match self {
            Body::Canvass(_) => 0,
            Body::CanvassAnswer(_) => 1,
            Body::Prepare(_) => 2,
            Body::NoPromise(_) => 3,
            Body::Promise(_) => 4,
            Body::More { .. } => 5,
            Body::Report(_) => 6,
            Body::Accept { .. } => 7,
            Body::Accepted { .. } => 8,
            Body::Fetch { .. } => 9,
            Body::Chosen { .. } => 10,
            Body::Heartbeat { .. } => 11,
            Body::HeartbeatAnswer { .. } => 12,
            Body::Committed { .. } => 13,
            Body::ReadAsk { .. } => 14,
            Body::ReadAnswer { .. } => 15,
            Body::TimeoutNow => 16,
            Body::OldRound => 17,
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[")?;
        for (i, (ballot, e)) in self.accepted.iter().enumerate() {
            let separator = if i > 0 { " " } else { "" };
            write!(f, "{separator}{}:{}", e.index, e.term)?;
            match *ballot {
                CHOSEN => f.write_str(" chosen")?,
                ballot if ballot != e.term => write!(f, " in {ballot}")?,
                _ => {}
            }
        }
        f.write_str("]")?;
        self.next.map_or(Ok(()), |next| write!(f, " more from {next}"))
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "round {} ", self.round)?;
        match &self.body {
            Body::Canvass(a) => write!(f, "canvass for {}? commit {}", a.round, a.commit),
            Body::Prepare(a) => {
                let transfer = if a.transfer { " (transfer)" } else { "" };
                write!(f, "prepare {} above {}{transfer}", a.round, a.commit)
            }
            Body::CanvassAnswer(PrepareResponse { round, refused: None }) => {
                write!(f, "canvass for {round}: yes")
            }
            Body::CanvassAnswer(PrepareResponse { round, refused: Some(reason) }) => {
                write!(f, "canvass for {round}: no, {reason}")
            }
            Body::NoPromise(PrepareResponse { round, refused }) => {
                write!(f, "no promise for {round}")?;
                refused.map_or(Ok(()), |reason| write!(f, ": {reason}"))
            }
            Body::Promise(report) => write!(f, "promise, accepted {report}"),
            Body::Report(report) => write!(f, "accepted {report}"),
            Body::Accept { commit, entries, .. } => {
                write!(f, "accept [{}] commit {commit}", EntryIds(entries))
            }
            Body::Chosen { commit, entries, .. } => {
                write!(f, "chosen [{}] commit {commit}", EntryIds(entries))
            }
            other => f.write_str(&format!("{other:?}").to_lowercase()),
        }
    }
}
