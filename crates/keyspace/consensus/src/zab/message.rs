//! Zab messages and their wire format.
//!
//! **Invariants**
//! - Every message carries an epoch: the leader's epoch in messages from or to a leader, and the
//!   sender's accepted epoch in notifications and refusals.
//! - The entries of a proposal or synchronisation are contiguous. Their indexes are not on the
//!   wire.
//! - Decoding never panics and shares the buffer.

use crate::contract::Entry;
use crate::entries::Entries;
use crate::event::VoteRefusal;
use crate::parts::codec::{
    EntryIds, put_all, put_entries, put_option, put_refusal, read_bool, read_entries, read_option,
    read_refusal,
};
use bytes::Bytes;
use std::fmt;
use synod_base::NodeId;
use synod_base::codec::{DecodeError, Reader, put_varint};

/// A message from one member to another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The leader's epoch, or the sender's accepted epoch in notifications and refusals.
    pub epoch: u64,
    /// The payload.
    pub body: Body,
}

/// The recency of a history. A later current epoch outranks a later zxid.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Rank {
    /// The last epoch whose history the node has acknowledged.
    pub current: u64,
    /// Epoch of the last entry.
    pub term: u64,
    /// Index of the last entry.
    pub index: u64,
}

/// A leader election notification.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Look {
    /// The election round, as known to the sender.
    pub round: u64,
    /// The sender's notification number within the round.
    pub seq: u64,
    /// The sender's history.
    pub rank: Rank,
    /// Whether the sender joined this election instead of starting it.
    pub joined: bool,
    /// Whether the sender is a voter with two-way connectivity to a quorum.
    pub reaches_quorum: bool,
    /// Whether the sender has heard from the receiver in this round.
    pub has_heard_receiver: bool,
    /// The sender's preferred leader.
    pub vote: Option<NodeId>,
}

/// The payload of a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// An election notification.
    Look(Look),
    /// Refuses a notification because a leader is alive.
    LookRefused {
        /// The round of the notification.
        round: u64,
    },
    /// LEADERINFO: requests a promise to join this epoch and no earlier one.
    LeaderInfo {
        /// A quorum has promised already.
        won: bool,
        /// Whether this is a leadership transfer, which overrides leader stickiness.
        transfer: bool,
    },
    /// Refuses LEADERINFO or another message from a leader.
    Refused {
        /// The epoch of the leader.
        epoch: u64,
        reason: VoteRefusal,
    },
    /// ACKEPOCH: a durable promise, with the rank of the sender's history. Also requests
    /// resynchronisation.
    AckEpoch(Rank),
    /// Requests entries from a peer with a newer history.
    Fetch {
        /// An index at which the histories may match.
        index: u64,
        /// Its epoch.
        term: u64,
    },
    /// Part of a history, in response to `Fetch`.
    History {
        /// Index before the first entry.
        prev_index: u64,
        /// Its epoch.
        prev_term: u64,
        entries: Entries,
    },
    /// DIFF or TRUNC: tells the follower to truncate after a common position and append the
    /// entries.
    Sync {
        /// Whether the leader expects a truncation.
        trunc: bool,
        /// Index before the first entry.
        prev_index: u64,
        /// Its epoch.
        prev_term: u64,
        entries: Entries,
    },
    /// Rejects `Sync` and suggests a position at which the histories may match.
    Diverged {
        index: u64,
        /// Its epoch.
        term: u64,
    },
    /// Acknowledges a durable prefix of the leader's history. Does not count towards commits.
    SyncAck {
        /// Last index.
        matched: u64,
    },
    /// NEWLEADER: marks the end of the epoch's initial history.
    NewLeader {
        /// Its last index.
        last: u64,
    },
    /// Acknowledges that the initial history is durable and the epoch is current.
    NewLeaderAck {
        /// The last index that matches the leader's history.
        matched: u64,
    },
    /// UPTODATE: a quorum has acknowledged the epoch.
    UpToDate {
        /// The commit index.
        commit: u64,
    },
    /// PROPOSE: replicates new entries.
    Propose {
        /// Index before the first one.
        prev_index: u64,
        /// The commit index.
        commit: u64,
        entries: Entries,
    },
    /// ACK: the history is durable up to `matched`, in the leader's epoch.
    Ack {
        /// Last index.
        matched: u64,
    },
    Commit {
        /// The commit index.
        commit: u64,
    },
    /// The leader's heartbeat.
    Ping {
        /// The heartbeat round, increasing within an epoch.
        round: u64,
        /// The commit index.
        commit: u64,
        /// A quorum has acknowledged the epoch.
        established: bool,
    },
    /// Confirms that the follower still followed the leader when the ping arrived.
    Pong {
        round: u64,
        /// The index of the last membership that the follower durably knows to be committed.
        active: u64,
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
    /// Tells the receiver to lead the next epoch.
    TakeOver,
}

fn put_rank(out: &mut Vec<u8>, r: &Rank) {
    put_all(out, &[r.current, r.term, r.index]);
}

fn read_rank(r: &mut Reader) -> Result<Rank, DecodeError> {
    let current = r.varint("current epoch")?;
    let term = r.varint("last epoch")?;
    Ok(Rank { current, term, index: r.varint("last index")? })
}

fn put_look(out: &mut Vec<u8>, l: &Look) {
    put_all(out, &[l.round, l.seq]);
    put_rank(out, &l.rank);
    [l.joined, l.reaches_quorum, l.has_heard_receiver].iter().for_each(|&b| out.push(u8::from(b)));
    put_varint(out, l.vote.map_or(0, |id| id.0));
}

fn read_look(r: &mut Reader) -> Result<Look, DecodeError> {
    Ok(Look {
        round: r.varint("round")?,
        seq: r.varint("notification number")?,
        rank: read_rank(r)?,
        joined: read_bool(r, "joined flag")?,
        reaches_quorum: read_bool(r, "reach flag")?,
        has_heard_receiver: read_bool(r, "hearing flag")?,
        vote: Some(NodeId(r.varint("vote")?)).filter(|id| id.is_some()),
    })
}

fn put_part(out: &mut Vec<u8>, head: &[u64], entries: &[Entry]) {
    put_all(out, head);
    put_entries(out, entries);
}

fn read_part(r: &mut Reader) -> Result<(u64, u64, Entries), DecodeError> {
    let prev_index = r.varint("previous index")?;
    let term_or_commit = r.varint("previous epoch or commit index")?;
    let entries = read_entries(r, prev_index.saturating_add(1))?;
    Ok((prev_index, term_or_commit, entries))
}

impl Message {
    /// Appends the encoded message.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.epoch);
        out.push(self.body.tag());
        match &self.body {
            Body::Look(l) => put_look(out, l),
            Body::LookRefused { round } => put_varint(out, *round),
            Body::LeaderInfo { won, transfer } => {
                put_all(out, &[u64::from(*won), u64::from(*transfer)]);
            }
            Body::Refused { epoch: asked, reason } => {
                put_varint(out, *asked);
                put_refusal(out, Some(*reason));
            }
            Body::AckEpoch(rank) => put_rank(out, rank),
            Body::Fetch { index, term } | Body::Diverged { index, term } => {
                put_all(out, &[*index, *term]);
            }
            Body::History { prev_index, prev_term, entries } => {
                put_part(out, &[*prev_index, *prev_term], entries);
            }
            Body::Sync { trunc, prev_index, prev_term, entries } => {
                out.push(u8::from(*trunc));
                put_part(out, &[*prev_index, *prev_term], entries);
            }
            Body::Propose { prev_index, commit, entries } => {
                put_part(out, &[*prev_index, *commit], entries);
            }
            Body::SyncAck { matched } | Body::NewLeaderAck { matched } | Body::Ack { matched } => {
                put_varint(out, *matched);
            }
            Body::NewLeader { last } => put_varint(out, *last),
            Body::UpToDate { commit } | Body::Commit { commit } => put_varint(out, *commit),
            Body::Ping { round, commit, established } => {
                put_all(out, &[*round, *commit, u64::from(*established)]);
            }
            Body::Pong { round, active } => put_all(out, &[*round, *active]),
            Body::ReadAsk { batch } => put_varint(out, *batch),
            Body::ReadAnswer { batch, index } => {
                put_varint(out, *batch);
                put_option(out, *index);
            }
            Body::TakeOver => {}
        }
    }

    /// Reads an encoded message; the entries' data share `bytes`.
    pub fn decode(bytes: Bytes) -> Result<Message, DecodeError> {
        let r = &mut Reader::new(bytes);
        let epoch = r.varint("epoch")?;
        let tag = r.u8("message kind")?;
        let body = Body::decode(tag, r)?;
        r.clone().end("end of the message")?;
        Ok(Message { epoch, body })
    }
}

impl Body {
    fn decode(tag: u8, r: &mut Reader) -> Result<Body, DecodeError> {
        Ok(match tag {
            0 => Body::Look(read_look(r)?),
            1 => Body::LookRefused { round: r.varint("round")? },
            2 => {
                let won = read_bool(r, "won flag")?;
                Body::LeaderInfo { won, transfer: read_bool(r, "transfer flag")? }
            }
            3 => {
                let epoch = r.varint("asked epoch")?;
                let reason = read_refusal(r)?.ok_or(DecodeError { item: "refusal", offset: 0 })?;
                Body::Refused { epoch, reason }
            }
            4 => Body::AckEpoch(read_rank(r)?),
            5 => Body::Fetch { index: r.varint("index")?, term: r.varint("epoch")? },
            6 => {
                let (prev_index, prev_term, entries) = read_part(r)?;
                Body::History { prev_index, prev_term, entries }
            }
            7 => {
                let trunc = read_bool(r, "truncation flag")?;
                let (prev_index, prev_term, entries) = read_part(r)?;
                Body::Sync { trunc, prev_index, prev_term, entries }
            }
            8 => Body::Diverged { index: r.varint("index")?, term: r.varint("epoch")? },
            9 => Body::SyncAck { matched: r.varint("matched index")? },
            10 => Body::NewLeader { last: r.varint("last index")? },
            11 => Body::NewLeaderAck { matched: r.varint("matched index")? },
            12 => Body::UpToDate { commit: r.varint("commit index")? },
            13 => {
                let (prev_index, commit, entries) = read_part(r)?;
                Body::Propose { prev_index, commit, entries }
            }
            14 => Body::Ack { matched: r.varint("matched index")? },
            15 => Body::Commit { commit: r.varint("commit index")? },
            16 => {
                let round = r.varint("round")?;
                let commit = r.varint("commit index")?;
                Body::Ping { round, commit, established: read_bool(r, "established flag")? }
            }
            17 => Body::Pong { round: r.varint("round")?, active: r.varint("active membership")? },
            18 => Body::ReadAsk { batch: r.varint("batch")? },
            19 => {
                let batch = r.varint("batch")?;
                Body::ReadAnswer { batch, index: read_option(r, "read index")? }
            }
            20 => Body::TakeOver,
            _ => return Err(DecodeError { item: "message kind", offset: 0 }),
        })
    }

    fn tag(&self) -> u8 {
        match self {
            Body::Look(_) => 0,
            Body::LookRefused { .. } => 1,
            Body::LeaderInfo { .. } => 2,
            Body::Refused { .. } => 3,
            Body::AckEpoch(_) => 4,
            Body::Fetch { .. } => 5,
            Body::History { .. } => 6,
            Body::Sync { .. } => 7,
            Body::Diverged { .. } => 8,
            Body::SyncAck { .. } => 9,
            Body::NewLeader { .. } => 10,
            Body::NewLeaderAck { .. } => 11,
            Body::UpToDate { .. } => 12,
            Body::Propose { .. } => 13,
            Body::Ack { .. } => 14,
            Body::Commit { .. } => 15,
            Body::Ping { .. } => 16,
            Body::Pong { .. } => 17,
            Body::ReadAsk { .. } => 18,
            Body::ReadAnswer { .. } => 19,
            Body::TakeOver => 20,
        }
    }

    /// Returns whether only a leader sends this message, to members that promised its epoch.
    pub(super) fn is_from_leader(&self) -> bool {
        matches!(
            self,
            Body::Fetch { .. }
                | Body::Sync { .. }
                | Body::NewLeader { .. }
                | Body::UpToDate { .. }
                | Body::Propose { .. }
                | Body::Commit { .. }
                | Body::Ping { .. }
                | Body::ReadAnswer { .. }
                | Body::TakeOver
        )
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "epoch {} {}", self.epoch, self.body)
    }
}

impl fmt::Display for Rank {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "current {} last {}:{}", self.current, self.index, self.term)
    }
}

impl fmt::Display for Look {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "looks in round {}, {}", self.round, self.rank)?;
        for (is_set, label) in [
            (self.joined, ", joined"),
            (self.has_heard_receiver, ", hears you"),
            (self.reaches_quorum, ", reaches a quorum"),
        ] {
            if is_set {
                f.write_str(label)?;
            }
        }
        self.vote.map_or(Ok(()), |id| write!(f, ", for {id:?}"))
    }
}

impl fmt::Display for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Body::Look(look) => look.fmt(f),
            Body::LookRefused { round } => write!(f, "round {round}: no, a leader is alive"),
            Body::LeaderInfo { won, transfer } => {
                f.write_str("leader info")?;
                let labels = [(*won, " (promised by a quorum)"), (*transfer, " (transfer)")];
                labels
                    .into_iter()
                    .filter(|(is_set, _)| *is_set)
                    .try_for_each(|(_, w)| f.write_str(w))
            }
            Body::Refused { epoch: asked, reason } => {
                write!(f, "refuses epoch {asked}: {reason}")
            }
            Body::AckEpoch(rank) => write!(f, "ack epoch, {rank}"),
            Body::Fetch { index, term } => write!(f, "fetch after {index}:{term}"),
            Body::History { prev_index, prev_term, entries } => {
                write!(f, "history after {prev_index}:{prev_term} [{}]", EntryIds(entries))
            }
            Body::Sync { trunc, prev_index, prev_term, entries } => {
                let method = if *trunc { "trunc to" } else { "diff after" };
                write!(f, "{method} {prev_index}:{prev_term} [{}]", EntryIds(entries))
            }
            Body::Diverged { index, term } => write!(f, "diverged, may agree at {index}:{term}"),
            Body::Propose { prev_index, commit, entries } => {
                write!(f, "propose after {prev_index} [{}] commit {commit}", EntryIds(entries))
            }
            other => f.write_str(&format!("{other:?}").to_lowercase()),
        }
    }
}
