//! Events that record protocol decisions and their reasons.
//!
//! One event stream feeds the log, the metrics, the recorder, the console and the diagnosis.
//! **Invariants**: an event records a decision, never a message (steady traffic emits none); the
//! reason is captured where the decision is made; `Display` prints one line.

use std::fmt;
use synod_base::NodeId;

/// The reason for starting an election.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CampaignReason {
    /// The randomized election timeout expired.
    LeaderSilent,
    /// The connection to the leader dropped.
    LeaderDisconnected,
    /// This node is the only voter.
    Alone,
    /// The leader is transferring leadership to this node.
    Transfer,
    /// A quorum granted the pre-vote.
    PreVoteWon,
    /// A peer started an election, and this node has no live leader either.
    PeerLooks,
}

/// The reason for refusing a vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VoteRefusal {
    /// The voter has recently heard from a leader.
    LeaderAlive,
    /// The candidate's log is behind the voter's.
    LogBehind,
    /// The voter has already voted for another candidate in this term.
    AlreadyVoted,
    /// The requested term is stale.
    OldTerm,
}

/// The reason why a leader or candidate stepped down.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StandDownReason {
    /// Too few voters were heard from.
    QuorumLost {
        /// Voters that were silent.
        silent: Vec<NodeId>,
    },
    /// A message of a later term arrived.
    LaterTerm {
        /// The sender.
        from: NodeId,
    },
    /// Members discovered after the election refused to promise (Multi-Paxos).
    NoPromise {
        /// The members that refused.
        refused: Vec<NodeId>,
    },
    /// Re-proposing the values of earlier ballots timed out (Multi-Paxos).
    RecoveryStuck {
        /// The first slot that is not known to be chosen.
        slot: u64,
        /// Voters that have not yet promised, or not yet accepted that slot.
        missing: Vec<NodeId>,
    },
    /// A snapshot replaced the prospective leader's history (Zab).
    HistoryReplaced {
        /// The snapshot's last index.
        index: u64,
    },
    /// The local journal is stalled and no successor took over in time.
    DiskStalled,
    /// The membership that removes this leader is committed.
    Removed,
}

/// The reason for a leadership transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransferReason {
    /// The transfer was requested.
    Asked,
    /// The leader's journal is stalled.
    DiskStalled,
}

/// The reason why a peer cannot catch up from the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotReason {
    /// The peer needs an entry that has been compacted.
    BelowLog {
        /// The entry it needs.
        next: u64,
        /// The first one retained.
        first: u64,
    },
}

/// The method by which a leader synchronises a peer's history (Zab).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncMethod {
    /// Send the missing entries.
    Diff,
    /// Truncate the divergent entries first.
    Trunc,
}

/// A decision of a protocol, with its reason.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// This node requested votes.
    Campaigned {
        /// The term of the campaign.
        term: u64,
        /// Whether this is a pre-vote, which changes no state.
        pre: bool,
        reason: CampaignReason,
    },
    /// A campaign can no longer win.
    CampaignLost {
        /// The term of the campaign.
        term: u64,
        /// Whether it was the pre-vote.
        pre: bool,
        /// The voters that refused, with their reasons.
        refused: Vec<(NodeId, VoteRefusal)>,
    },
    /// This node gave its vote (never for a pre-vote).
    VoteGranted {
        /// The candidate.
        to: NodeId,
        term: u64,
    },
    /// This node refused a vote or pre-vote.
    VoteRefused {
        /// The candidate.
        to: NodeId,
        /// The requested term.
        term: u64,
        /// Whether it was a pre-vote.
        pre: bool,
        reason: VoteRefusal,
    },
    /// This node became the leader.
    BecameLeader {
        term: u64,
        /// The index of its first entry; reads and changes wait for it.
        index: u64,
    },
    /// This node follows a (new) leader.
    FollowsLeader { leader: NodeId, term: u64 },
    /// This node stepped down as leader or candidate.
    StoodDown {
        /// The term it had.
        term: u64,
        reason: StandDownReason,
    },
    /// A follower timed out waiting for the leader.
    LeaderLost {
        leader: NodeId,
        /// Time since the leader's last message.
        silent_ms: u64,
    },
    /// The process was paused for so long that missing heartbeats prove nothing. The election or
    /// quorum check is postponed.
    Starved {
        /// The gap between two ticks.
        gap_ms: u64,
        /// The length of the postponement.
        extended_ms: u64,
    },
    /// A journal write is stalled.
    DiskStalled {
        /// Age of the oldest unfinished write.
        age_ms: u64,
        /// Whether this node is the leader (and therefore transfers leadership).
        leading: bool,
    },
    /// Journal writes are completing again.
    DiskRecovered,
    /// A leadership transfer started.
    TransferStarted {
        /// The target.
        to: NodeId,
        reason: TransferReason,
    },
    /// The transfer target became the leader.
    TransferDone {
        /// The new leader.
        to: NodeId,
    },
    /// The transfer target did not take over in time.
    TransferAborted {
        /// The target.
        to: NodeId,
        /// The target's lag, in entries.
        lag: u64,
    },
    /// A peer needs a snapshot.
    SnapshotNeeded {
        /// The peer.
        to: NodeId,
        reason: SnapshotReason,
    },
    /// An installed snapshot became the start of the log.
    SnapshotAdopted {
        /// Its last index.
        index: u64,
        /// Whether entries beyond it were kept (they matched).
        kept_log: bool,
    },
    /// An installed snapshot was ignored because the local state is newer.
    SnapshotStale {
        /// Its last index.
        index: u64,
        /// The last index already passed to the state machine.
        emitted: u64,
    },
    /// Entries that conflict with the leader's log were truncated.
    LogTruncated {
        /// First index removed.
        from: u64,
        /// Last index removed.
        to: u64,
        /// The leader with the conflicting entries.
        leader: NodeId,
    },
    /// A member that promised the epoch has a newer history, which the prospective leader fetches
    /// (Zab's discovery).
    HistoryBehind {
        /// The member with the newest history.
        newest: NodeId,
        /// Its last index.
        last: u64,
        /// The epoch of its last entry.
        term: u64,
    },
    /// The newest history has been fetched.
    HistoryTaken {
        /// Its last index.
        upto: u64,
    },
    /// The leader is synchronising a peer (Zab).
    Synchronised {
        /// The peer.
        to: NodeId,
        how: SyncMethod,
        /// The last index that both have.
        after: u64,
    },
    /// This node has the epoch's complete initial history and acknowledges it.
    EpochEntered { epoch: u64, leader: NodeId },
    /// A membership took effect.
    MembersChanged {
        /// Index of its entry.
        index: u64,
        voters: Vec<NodeId>,
        /// Old voters while joint.
        outgoing: Vec<NodeId>,
        learners: Vec<NodeId>,
        /// Whether this membership was restored because a later one was truncated.
        fell_back: bool,
    },
    /// Proposals are being refused because too many bytes are uncommitted. Emitted once per period
    /// of overload.
    Overloaded { uncommitted_bytes: u64 },
    /// A number of reads were refused together.
    ReadsRefused {
        /// The number of reads.
        count: usize,
        reason: crate::Refusal,
    },
    /// Values of earlier ballots were proposed again (Multi-Paxos).
    Recovered {
        /// The ballot.
        term: u64,
        /// First slot.
        from: u64,
        /// Last slot.
        to: u64,
        /// The number of slots without a value, filled with no-ops.
        holes: u64,
        /// The number of values dropped because they cannot have been chosen.
        dropped: usize,
    },
    /// This node copied entries from a voter with a newer log, to become electable.
    Borrowed {
        /// The voter.
        from: NodeId,
        /// Last index copied.
        upto: u64,
    },
    /// An invalid message from a peer was dropped.
    BadMessage {
        /// The peer.
        from: NodeId,
        /// A description of the problem.
        problem: &'static str,
    },
}

impl fmt::Display for CampaignReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CampaignReason::LeaderSilent => "the election timeout expired",
            CampaignReason::LeaderDisconnected => "the connection to the leader dropped",
            CampaignReason::Alone => "it is the only voter",
            CampaignReason::Transfer => "the leader is transferring leadership",
            CampaignReason::PreVoteWon => "it won the pre-vote",
            CampaignReason::PeerLooks => "a peer started an election",
        })
    }
}

impl fmt::Display for VoteRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            VoteRefusal::LeaderAlive => "a leader is alive",
            VoteRefusal::LogBehind => "the candidate's log is behind",
            VoteRefusal::AlreadyVoted => "already voted for another candidate",
            VoteRefusal::OldTerm => "the term is stale",
        })
    }
}

impl fmt::Display for StandDownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StandDownReason::QuorumLost { silent } => {
                write!(f, "lost contact with a quorum; no response from {silent:?}")
            }
            StandDownReason::LaterTerm { from } => write!(f, "{from:?} has a higher term"),
            StandDownReason::NoPromise { refused } => {
                write!(f, "newly discovered members rejected its ballot: {refused:?}")
            }
            StandDownReason::RecoveryStuck { slot, missing } => {
                write!(f, "log recovery timed out at slot {slot}; no response from {missing:?}")
            }
            StandDownReason::HistoryReplaced { index } => {
                write!(f, "a snapshot at index {index} replaced its history")
            }
            StandDownReason::DiskStalled => f.write_str("its disk is stalled"),
            StandDownReason::Removed => f.write_str("it is no longer a voter"),
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = |pre: &bool| if *pre { "pre-vote" } else { "vote" };
        match self {
            // Released versions of `synod status` parse this line and that of `BecameLeader`.
            Event::Campaigned { term, pre, reason } => {
                write!(f, "asks for a {} of term {term}: {reason}", kind(pre))
            }
            Event::CampaignLost { term, pre, refused } => {
                write!(f, "lost the {} in term {term}", kind(pre))?;
                refused.iter().try_for_each(|(id, reason)| write!(f, "; {id:?} refused: {reason}"))
            }
            Event::VoteGranted { to, term } => write!(f, "voted for {to:?} in term {term}"),
            Event::VoteRefused { to, term, pre, reason } => {
                write!(f, "rejected a {} request from {to:?} in term {term}: {reason}", kind(pre))
            }
            Event::BecameLeader { term, index } => {
                write!(f, "leads term {term} from index {index}")
            }
            Event::FollowsLeader { leader, term } => {
                write!(f, "following leader {leader:?} in term {term}")
            }
            Event::StoodDown { term, reason } => {
                write!(f, "stepped down in term {term}: {reason}")
            }
            Event::LeaderLost { leader, silent_ms } => {
                write!(f, "lost leader {leader:?}: no message for {silent_ms} ms")
            }
            Event::Starved { gap_ms, extended_ms } => {
                write!(f, "paused for {gap_ms} ms; extending timeouts by {extended_ms} ms")
            }
            Event::DiskStalled { age_ms, leading } => {
                let owner = if *leading { "leader's " } else { "" };
                write!(f, "the {owner}disk is stalled: a journal write has waited {age_ms} ms")
            }
            Event::DiskRecovered => {
                f.write_str("the disk has recovered: journal writes complete again")
            }
            Event::TransferStarted { to, reason } => {
                let reason = match reason {
                    TransferReason::Asked => "on request",
                    TransferReason::DiskStalled => "its disk is stalled",
                };
                write!(f, "transferring leadership to {to:?}: {reason}")
            }
            Event::TransferDone { to } => write!(f, "transferred leadership to {to:?}"),
            Event::TransferAborted { to, lag } => {
                write!(f, "leadership transfer to {to:?} timed out; it is {lag} entries behind")
            }
            Event::SnapshotNeeded { to, reason: SnapshotReason::BelowLog { next, first } } => {
                write!(
                    f,
                    "{to:?} needs a snapshot: it needs entry {next}, but the log starts at {first}"
                )
            }
            Event::SnapshotAdopted { index, kept_log } => {
                let log = if *kept_log { "kept the later entries" } else { "discarded the log" };
                write!(f, "restored the snapshot at index {index}, and {log}")
            }
            Event::SnapshotStale { index, emitted } => {
                write!(f, "ignored a snapshot at index {index}: already at index {emitted}")
            }
            Event::LogTruncated { from, to, leader } => {
                write!(f, "truncated entries {from} to {to}, which conflict with leader {leader:?}")
            }
            Event::HistoryBehind { .. }
            | Event::HistoryTaken { .. }
            | Event::Synchronised { .. }
            | Event::EpochEntered { .. }
            | Event::Recovered { .. }
            | Event::Borrowed { .. } => self.fmt_recovery(f),
            Event::MembersChanged { .. } => self.fmt_members(f),
            Event::Overloaded { uncommitted_bytes } => {
                write!(f, "rejecting proposals: {uncommitted_bytes} bytes are uncommitted")
            }
            Event::ReadsRefused { count, reason } => {
                write!(f, "rejected {count} reads: {reason:?}")
            }
            Event::BadMessage { from, problem } => {
                write!(f, "dropped a message from {from:?}: {problem}")
            }
        }
    }
}

impl Event {
    /// Formats the events with which Zab and Multi-Paxos recover the log for a new leader.
    fn fmt_recovery(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Event::HistoryBehind { newest, last, term } => {
                write!(
                    f,
                    "fetching newer history from {newest:?}, up to index {last} of epoch {term}"
                )
            }
            Event::HistoryTaken { upto } => {
                write!(f, "fetched the newest history, up to index {upto}")
            }
            Event::Synchronised { to, how, after } => {
                let how = match how {
                    SyncMethod::Diff => "sending the entries after",
                    SyncMethod::Trunc => "truncating its log to",
                };
                write!(f, "synchronising {to:?} by {how} index {after}")
            }
            Event::EpochEntered { epoch, leader } => {
                write!(f, "entered epoch {epoch} with the history of leader {leader:?}")
            }
            Event::Recovered { term, from, to, holes, dropped } => {
                write!(
                    f,
                    "recovering slots {from} to {to} in ballot {term}: filled {holes} gaps, "
                )?;
                write!(f, "dropped {dropped} uncommitted values")
            }
            Event::Borrowed { from, upto } => {
                write!(f, "copied entries up to index {upto} from {from:?}, whose log is newer")
            }
            _ => Ok(()),
        }
    }

    fn fmt_members(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Event::MembersChanged { index, voters, outgoing, learners, fell_back } = self else {
            return Ok(());
        };
        let verb = if *fell_back { "reverted to" } else { "switched to" };
        write!(f, "{verb} the membership at index {index}: voters {voters:?}")?;
        if !outgoing.is_empty() {
            write!(f, " outgoing {outgoing:?}")?;
        }
        if !learners.is_empty() {
            write!(f, " learners {learners:?}")?;
        }
        Ok(())
    }
}
