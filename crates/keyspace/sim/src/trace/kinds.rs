//! Protocol-independent message categories.

use synod_consensus::{Message, paxos, raft, zab};
use synod_kv_replica::PeerMessage;

/// The category of a peer message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MessageKind {
    Election,
    Entries,
    Response,
    Commit,
    Request,
    Read,
    Snapshot,
    Heartbeat,
}

impl MessageKind {
    /// All kinds, in legend order.
    pub const ALL: [MessageKind; 8] = [
        MessageKind::Election,
        MessageKind::Entries,
        MessageKind::Response,
        MessageKind::Commit,
        MessageKind::Request,
        MessageKind::Read,
        MessageKind::Snapshot,
        MessageKind::Heartbeat,
    ];

    pub fn from_message(message: &PeerMessage) -> MessageKind {
        match message {
            PeerMessage::Consensus(m) if m.is_heartbeat() => MessageKind::Heartbeat,
            PeerMessage::Consensus(Message::Raft(m)) => raft_kind(&m.body),
            PeerMessage::Consensus(Message::Paxos(m)) => paxos_kind(&m.body),
            PeerMessage::Consensus(Message::Zab(m)) => zab_kind(&m.body),
            PeerMessage::Forward { .. } | PeerMessage::ForwardResponse(_) => MessageKind::Request,
            PeerMessage::SnapshotChunk { .. } | PeerMessage::SnapshotAck { .. } => {
                MessageKind::Snapshot
            }
            PeerMessage::HashRequest { .. } | PeerMessage::HashResponse { .. } => MessageKind::Read,
        }
    }

    /// Returns the legend label.
    pub fn label(self) -> &'static str {
        match self {
            MessageKind::Election => "election: votes, promises, epochs, who leads",
            MessageKind::Entries => "entries of the log",
            MessageKind::Response => "answer to entries",
            MessageKind::Commit => "notice of what is committed",
            MessageKind::Request => "a client's request on its way to the leader, or its answer",
            MessageKind::Read => "barrier of a read, hashes",
            MessageKind::Snapshot => "piece of a snapshot, or its answer",
            MessageKind::Heartbeat => "heartbeat, or its answer",
        }
    }

    /// Returns the colour, and a dash pattern for colour-blind readers.
    pub fn style(self) -> (&'static str, &'static str) {
        match self {
            MessageKind::Election => ("#7d3c98", "none"),
            MessageKind::Entries => ("#1f5fa8", "none"),
            MessageKind::Response => ("#5fa8d3", "5 2"),
            MessageKind::Commit => ("#1e8449", "2 2"),
            MessageKind::Request => ("#d68910", "none"),
            MessageKind::Read => ("#b03a78", "1 3"),
            MessageKind::Snapshot => ("#7b4a12", "8 3"),
            MessageKind::Heartbeat => ("#dddddd", "none"),
        }
    }
}

fn raft_kind(body: &raft::Body) -> MessageKind {
    use raft::Body as B;
    match body {
        B::Append { .. } | B::Lend { .. } => MessageKind::Entries,
        B::Appended { .. } | B::Conflict { .. } | B::Borrow { .. } => MessageKind::Response,
        B::Committed { .. } => MessageKind::Commit,
        B::ReadAsk { .. } | B::ReadAnswer { .. } => MessageKind::Read,
        _ => MessageKind::Election,
    }
}

fn paxos_kind(body: &paxos::Body) -> MessageKind {
    use paxos::Body as B;
    match body {
        B::Accept { .. } | B::Chosen { .. } => MessageKind::Entries,
        B::Accepted { .. } | B::Fetch { .. } => MessageKind::Response,
        B::Committed { .. } => MessageKind::Commit,
        B::ReadAsk { .. } | B::ReadAnswer { .. } => MessageKind::Read,
        _ => MessageKind::Election,
    }
}

fn zab_kind(body: &zab::Body) -> MessageKind {
    use zab::Body as B;
    match body {
        B::Propose { .. } | B::Sync { .. } | B::History { .. } => MessageKind::Entries,
        B::Ack { .. } | B::SyncAck { .. } | B::Fetch { .. } | B::Diverged { .. } => {
            MessageKind::Response
        }
        B::Commit { .. } => MessageKind::Commit,
        B::ReadAsk { .. } | B::ReadAnswer { .. } => MessageKind::Read,
        _ => MessageKind::Election,
    }
}

/// Extracts the name of the message body's variant from `Debug` output.
pub fn variant_name(debug: &str) -> String {
    let body = debug.split_once("body: ").map_or(debug, |(_, body)| body);
    body.chars().take_while(|c| c.is_alphanumeric()).collect()
}
