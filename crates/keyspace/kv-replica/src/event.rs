use std::fmt;
use synod_base::NodeId;
use synod_consensus::Event;
use synod_kv_state::{AlarmKind, StoreBacklog};

/// A decision of a cell, with its reason.
#[derive(Clone, PartialEq, Debug)]
pub enum CellEvent {
    /// An event of the consensus protocol.
    Consensus(Event),
    /// A snapshot is being streamed to a peer that needs entries this node no
    /// longer holds.
    SnapshotStarted {
        /// The peer.
        to: NodeId,
        /// The snapshot's last index.
        index: u64,
    },
    /// A snapshot transfer ended.
    SnapshotEnded {
        /// The peer.
        to: NodeId,
        /// The index that the peer installed, or `None` if the transfer failed.
        installed: Option<u64>,
    },
    /// This node installed a peer's snapshot.
    SnapshotInstalled {
        /// The peer.
        from: NodeId,
        /// The snapshot's last index.
        index: u64,
        /// The snapshot's revision.
        revision: i64,
    },
    /// An incoming snapshot was refused or abandoned.
    SnapshotRefused {
        /// The peer.
        from: NodeId,
        reason: String,
    },
    /// The leader is revoking expired leases.
    LeasesExpired {
        /// The number of leases.
        count: usize,
    },
    /// An alarm is being raised or cleared.
    AlarmProposed {
        /// Whether the alarm is raised or cleared.
        raise: bool,
        /// The member that the alarm concerns.
        member: NodeId,
        /// The alarm type.
        kind: AlarmKind,
        reason: String,
    },
    /// A long command was applied in the background.
    AppliedApart {
        /// Its log index.
        index: u64,
        /// The duration in milliseconds.
        took_ms: u64,
    },
    RequestTimedOut {
        /// Whether the request was in the log or had been sent to a leader.
        placed: bool,
    },
    /// The store started or stopped throttling commits to let flushing and merging catch up.
    Slowed {
        backlog: StoreBacklog,
        /// The duration of the throttling in milliseconds, or `None` at its start.
        ended_ms: Option<u64>,
    },
    /// The failure detector suspects that a peer is down or partitioned. This is informational and
    /// triggers no action.
    PeerSuspected {
        peer: NodeId,
        /// Time since the peer's last heartbeat.
        silence_ms: u64,
        /// The typical heartbeat interval.
        mean_interval_ms: u64,
        /// The suspicion level: the negative logarithm of the probability that the peer is merely
        /// late.
        phi: f64,
    },
    /// A suspected peer responded again.
    PeerHeard {
        peer: NodeId,
        /// The length of the silence.
        silence_ms: u64,
    },
    /// A joining member is in sync and becomes a voter.
    AutoPromoted {
        /// The promoted member.
        member: NodeId,
        /// The lost member that it replaces.
        replaces: Option<NodeId>,
    },
}

impl fmt::Display for CellEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CellEvent::Consensus(e) => write!(f, "{e}"),
            CellEvent::SnapshotStarted { to, index } => {
                write!(
                    f,
                    "sending a snapshot at index {index} to {to}, which needs compacted log entries"
                )
            }
            CellEvent::SnapshotEnded { to, installed: Some(i) } => {
                write!(f, "{to} installed the snapshot at index {i}")
            }
            CellEvent::SnapshotEnded { to, installed: None } => {
                write!(f, "the snapshot for {to} was not installed")
            }
            CellEvent::SnapshotInstalled { from, index, revision } => {
                write!(f, "installed a snapshot from {from}: index {index}, revision {revision}")
            }
            CellEvent::SnapshotRefused { from, reason } => {
                write!(f, "abandoned a snapshot from {from}: {reason}")
            }
            CellEvent::LeasesExpired { count } => write!(f, "{count} leases expired"),
            CellEvent::AlarmProposed { raise, member, kind, reason } => {
                let verb = if *raise { "raising" } else { "clearing" };
                write!(f, "{verb} alarm {kind:?} of {member}: {reason}")
            }
            CellEvent::AppliedApart { index, took_ms } => {
                write!(f, "applied the long command at index {index} in {took_ms} ms")
            }
            CellEvent::RequestTimedOut { placed } => {
                let when = if *placed { "after" } else { "before" };
                write!(f, "a request timed out {when} it was known to be in the log")
            }
            CellEvent::Slowed { backlog, ended_ms: None } => write!(
                f,
                "throttling commits: the store has {} sorted runs to merge and {} buffers to write",
                backlog.runs, backlog.buffers
            ),
            CellEvent::Slowed { ended_ms: Some(ms), .. } => {
                write!(f, "stopped throttling commits after {ms} ms")
            }
            CellEvent::PeerSuspected { peer, silence_ms, mean_interval_ms, phi } => write!(
                f,
                "suspects {peer}: silent for {silence_ms} ms, usually {mean_interval_ms} ms (phi {phi:.1})"
            ),
            CellEvent::PeerHeard { peer, silence_ms } => {
                write!(f, "{peer} is responding again after {silence_ms} ms")
            }
            CellEvent::AutoPromoted { member, replaces } => match replaces {
                Some(old) => write!(f, "{member} is in sync and replaces {old}"),
                None => write!(f, "{member} is in sync and becomes a voter"),
            },
        }
    }
}
