//! The interface between a protocol and its driver.

use crate::durable_state::DurableState;
use crate::entries::Entries;
use crate::event::Event;
use crate::membership::{Change, Membership};
use crate::protocol::{Message, Record};
use bytes::Bytes;
use std::sync::Arc;
use synod_base::{NodeId, Tick};

/// The sequence number of a cell's journal write. The protocol assigns one per [`Output::Write`],
/// counting from 1 at each process start, so that a truncation and a rewrite of the same index are
/// distinguishable. 0 means "nothing to wait for".
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WriteSeq(pub u64);

/// The type of a log entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EntryKind {
    /// A command for the state machine.
    Command,
    /// A no-op: a new leader's first entry, or a filled hole.
    Noop,
    /// A membership (encoded [`Membership`] then the proposer's context).
    Config,
}

/// One entry of the replicated log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The log index, starting at 1 and contiguous.
    pub index: u64,
    /// The ballot in which the entry was *first* proposed (Raft: term; Zab: epoch). Identical on
    /// every node and non-decreasing with the index, so no entry of an earlier ballot is applied
    /// after one of a later ballot.
    pub term: u64,
    /// The entry type.
    pub kind: EntryKind,
    /// The command's bytes; for [`EntryKind::Config`] see [`Membership::decode_entry`].
    pub data: Bytes,
}

/// A client command to replicate.
#[derive(Clone, Debug)]
pub struct Proposal {
    /// The driver's request ID, returned in a refusal or in [`Output::Accepted`].
    pub ticket: u64,
    /// The command.
    pub data: Bytes,
}

/// Metadata of the log prefix that a snapshot replaces.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SnapshotMeta {
    /// Last index it covers.
    pub index: u64,
    /// Ballot of that entry.
    pub term: u64,
    /// Membership in force after that index.
    pub membership: Membership,
    /// Multi-Paxos only, where a membership takes effect one window of slots late. If `membership`
    /// has outgoing voters, they alone choose slots up to this index, and the new voters choose
    /// later slots. Otherwise 0.
    pub joint_until: u64,
}

/// The data recovered from the journal and the state machine at startup.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// The snapshot boundary: the state holds everything up to here.
    pub snapshot: SnapshotMeta,
    /// The cell's [`Output::Write`] records that have not been compacted, in write order.
    pub records: Vec<Bytes>,
    /// Applied index stored with the state (`>= snapshot.index`).
    pub applied: u64,
}

/// An input to the protocol state machine.
#[derive(Debug)]
pub enum Input {
    /// Time passed. Expected at least every quarter of a heartbeat interval.
    Tick,
    /// A message from a peer arrived.
    Receive {
        /// The sender, authenticated by the transport.
        from: NodeId,
        message: Message,
    },
    /// Proposes these commands in order. A non-leader refuses each with a leader hint.
    Propose(Vec<Proposal>),
    /// Requests the read index for a linearizable read. A follower forwards the request to the
    /// leader.
    Read {
        /// The driver's request ID.
        ticket: u64,
    },
    /// Transfers leadership to `to`, or to the most up-to-date voter.
    Transfer {
        /// The driver's request ID, returned in `Accepted` (on completion) or `Refused`.
        ticket: u64,
        /// The transfer target.
        to: Option<NodeId>,
    },
    /// Change the membership.
    Reconfigure {
        /// The driver's request ID.
        ticket: u64,
        change: Box<Change>,
        /// Opaque data stored in the configuration entry (addresses, names).
        context: Bytes,
    },
    /// Every write up to and including this one is durable (contiguous).
    Persisted(WriteSeq),
    /// The state machine has applied up to `index` and is durable up to `durable`. Entries up to
    /// `durable` may be dropped from memory and the journal, subject to the retention limits for
    /// slow peers.
    Applied {
        /// Applied index.
        index: u64,
        /// The highest applied index that survives a machine crash.
        durable: u64,
    },
    /// A received snapshot has been installed and is durable.
    SnapshotInstalled(SnapshotMeta),
    /// A snapshot transfer to a peer ended.
    SnapshotSent {
        /// The peer.
        to: NodeId,
        /// The index that the peer installed, or `None` if the transfer failed.
        installed: Option<u64>,
    },
    /// The response to [`Output::ReadJournal`].
    JournalRead {
        /// The peer that needs the entries.
        to: NodeId,
        /// The first requested index.
        from: u64,
        /// Any number of entries starting at `from`; empty if the read failed.
        entries: Entries,
    },
    /// The transport lost its connection to a peer (a hint, never proof).
    Disconnected(NodeId),
}

/// An action for the driver. Actions must be started in order.
#[derive(Debug)]
pub enum Output {
    /// Append this record to the journal.
    Write {
        /// The write's sequence number.
        seq: WriteSeq,
        /// The record, which the writer encodes into its own buffer.
        record: Record,
    },
    /// Send to a peer once every write up to `after` is durable. Messages may be lost, but should
    /// stay in order per peer.
    Send {
        /// The recipient.
        to: NodeId,
        message: Message,
        /// The write that the message depends on, or `WriteSeq(0)` for none.
        after: WriteSeq,
    },
    /// Local proposals, a transfer or a reconfiguration were accepted. Proposals and
    /// reconfigurations commit, if at all, at consecutive indexes from `index` with `term`. If a
    /// different entry is applied at one of these indexes, that proposal was lost.
    Accepted {
        /// The request IDs, in index order.
        tickets: Vec<u64>,
        /// The index of the first entry.
        index: u64,
        /// The ballot of the entries.
        term: u64,
    },
    /// These entries are committed and locally durable: apply them in order.
    Commit(Entries),
    /// Reads may be answered once the state has applied `index`.
    ReadReady {
        /// The request IDs of the reads.
        tickets: Vec<u64>,
        /// The read index.
        index: u64,
    },
    /// A request was refused and had no effect.
    Refused {
        /// The driver's request ID.
        ticket: u64,
        reason: Refusal,
        /// The leader hint.
        leader: Option<NodeId>,
    },
    /// A peer needs the state: stream a snapshot taken at or above the
    /// retained log's start, then report [`Input::SnapshotSent`].
    NeedSnapshot {
        /// The peer.
        to: NodeId,
    },
    /// Journal records that only concern indexes up to `upto` are no longer needed.
    Forget {
        /// Last index that may be dropped.
        upto: u64,
    },
    /// Retain old records for a peer that is catching up, despite [`Output::Forget`] and as far as
    /// space allows. Replaces the previous request.
    KeepJournal {
        /// The lowest index to retain, or `None` to retain nothing.
        from: Option<u64>,
    },
    /// Read committed entries back from the journal ([`crate::committed_entries`]), and always
    /// answer with [`Input::JournalRead`].
    ReadJournal {
        /// The peer that needs them.
        to: NodeId,
        /// The first index.
        from: u64,
        /// The last index that may be returned.
        upto: u64,
    },
    /// A membership took effect (Raft: when appended; again when truncated).
    Members(Membership),
    /// A protocol decision, for logs and metrics.
    Event(Event),
}

/// The output buffer, which the driver drains after each step.
pub type Outputs = Vec<Output>;

/// The reason for refusing a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// This node is not the leader; see the leader hint.
    NotLeader,
    /// This node knows of no leader.
    NoLeader,
    /// Leadership was lost before the request completed.
    LeaderChanged,
    /// A leadership transfer is in progress.
    Transferring,
    /// Too many bytes or entries are not yet committed ([`Limits`]).
    Overloaded,
    /// Another membership change is in progress.
    ChangeInProgress,
    /// The leader has not yet committed an entry in its current ballot.
    NotReady,
    /// The change or transfer names a node that is not eligible.
    UnknownMember,
    /// The learner is too far behind to be promoted.
    LearnerBehind,
    /// The member is not a learner.
    NotLearner,
    /// The change would leave no voter, or is empty.
    BadChange,
    /// The leadership transfer timed out.
    TransferTimedOut,
}

/// A node's role in its cell.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Checks whether it could win an election, without changing state (Raft: pre-vote).
    PreCandidate,
    /// Campaigns for leadership.
    Candidate,
    /// Leads the cell.
    Leader,
    /// Receives the log but does not vote.
    Learner,
}

/// The protocol's current state, for status output, metrics and tests.
#[derive(Clone, Debug)]
pub struct Status {
    pub id: NodeId,
    pub role: Role,
    /// The current ballot.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// Last index of the log.
    pub last: u64,
    /// Commit index.
    pub commit: u64,
    /// Last index applied by the driver.
    pub applied: u64,
    /// Last index durable in the local journal.
    pub persisted: u64,
    /// First index still held in memory.
    pub first: u64,
    /// Membership in force.
    pub membership: Arc<Membership>,
    /// On a leader, the highest index known to be durable on each peer.
    pub matched: Vec<(NodeId, u64)>,
    /// Whether linearizable reads can be served locally: this node is the sole voter, is the
    /// leader, and has committed in its current ballot.
    pub reads_alone: bool,
}

/// Timings and bounds. Times in milliseconds.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The heartbeat interval. Reasonable values are 10 to 1,000.
    pub heartbeat_ms: u64,
    /// The election timeout, extended by a random jitter of up to the same length. At least 3 ×
    /// `heartbeat_ms`.
    pub election_ms: u64,
    /// If its oldest pending journal write is older than this, a leader transfers leadership, or
    /// steps down if there is no successor. At least `election_ms`.
    pub disk_stall_ms: u64,
    /// Whether a leader may answer reads within a lease instead of a quorum
    /// round. Assumes that no clock runs faster than another by more than
    /// `lease_drift_percent`.
    pub lease_reads: bool,
    /// Bound on the difference of the rates of two members' clocks.
    pub lease_drift_percent: u64,
    /// Maximum entry bytes per append message. At least one entry is always sent.
    pub append_bytes_max: usize,
    /// Maximum unacknowledged append messages per peer.
    pub inflight_messages_max: usize,
    /// Maximum unacknowledged bytes per peer.
    pub inflight_bytes_max: usize,
    /// Maximum uncommitted bytes. Further proposals get `Overloaded`.
    pub uncommitted_bytes_max: usize,
    /// Maximum reads waiting for a read index. Further reads get `Overloaded`.
    pub reads_waiting_max: usize,
    /// Maximum bytes of applied and durable entries kept in memory for slow peers. After a
    /// snapshot, a peer gets older entries from the journal.
    pub retained_bytes_max: usize,
    /// Maximum number of applied and durable entries kept in memory for slow peers.
    pub retained_entries_max: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            heartbeat_ms: 20,
            election_ms: 150,
            disk_stall_ms: 1_000,
            lease_reads: false,
            lease_drift_percent: 10,
            append_bytes_max: 256 << 10,
            inflight_messages_max: 256,
            inflight_bytes_max: 8 << 20,
            uncommitted_bytes_max: 64 << 20,
            reads_waiting_max: 100_000,
            retained_bytes_max: 16 << 20,
            retained_entries_max: 20_000,
        }
    }
}

/// A consensus protocol for a replicated log.
pub trait Consensus: Send + std::fmt::Debug {
    /// Processes one input. Pushes outputs in the order in which the driver must start them.
    fn step(&mut self, now: Tick, input: Input, out: &mut Outputs);

    /// Returns the current status.
    fn status(&self) -> Status;

    /// Returns this member's ballot, vote stage and last log index.
    fn durable_state(&self) -> DurableState;

    /// Returns the snapshot metadata (membership and ballot) at an applied index, or `None` if the
    /// index has been compacted.
    fn boundary(&self, index: u64) -> Option<SnapshotMeta>;
}
