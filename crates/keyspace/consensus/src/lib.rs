//! Consensus protocols (Raft, Multi-Paxos, Zab) behind one interface.
//!
//! **Why a crate**: a protocol is a pure state machine. It takes an [`Input`] and the current
//! [`Tick`](synod_base::Tick), and pushes [`Output`]s: records to write, messages to send, commits,
//! responses and events. The host and the simulator drive the same code.
//!
//! **Invariants**
//! - Deterministic: the same seed and the same inputs give the same outputs.
//! - *Persist before send is explicit*: a message names the write that it depends on
//!   ([`Output::Send::after`]). The driver sends it only when every write up to that sequence
//!   number is durable.
//! - [`Output::Commit`] contains only entries that are durable in the local journal, so the state
//!   machine is never ahead of the journal.
//! - Every queue and buffer is bounded by a field of [`Limits`].
//! - Every decision emits an [`Event`] that carries its reason.
//!
//! **Where to look**
//! - `contract.rs`: the interface between a protocol and its driver.
//! - `raft/`, `paxos/`, `zab/`: the protocols.
//! - `member/`, `parts/`: the code that all three share.
//! - `event.rs`: the decisions and their reasons.
//!
//! **Must not know**: the meaning of commands (they are opaque bytes), files, sockets, clocks or
//! threads. The protocols do not depend on each other.

mod contract;
mod durable_state;
mod entries;
mod event;
mod journal;
mod member;
mod membership;
mod parts;
pub mod paxos;
mod protocol;
pub mod raft;
pub mod zab;

pub use contract::{
    Consensus, Entry, EntryKind, Input, Limits, Output, Outputs, Proposal, Recovered, Refusal,
    Role, SnapshotMeta, Status, WriteSeq,
};
pub use durable_state::DurableState;
pub use entries::Entries;
pub use event::{
    CampaignReason, Event, SnapshotReason, StandDownReason, SyncMethod, TransferReason, VoteRefusal,
};
pub use journal::{LiveRecords, committed_entries};
pub use membership::{Change, Membership};
pub use protocol::{Message, Protocol, Record, RecordView};
