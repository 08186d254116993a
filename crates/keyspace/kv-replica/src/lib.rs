//! One replicated keyspace: a consensus protocol, its state machine and the pending requests.
//!
//! **Why a crate**: this is a complete member without I/O. It has no clock, thread, file or socket,
//! so the simulator runs it unchanged.
//!
//! **Invariants**
//! - Every request gets exactly one response: its outcome, a refusal that guarantees nothing
//!   changed, or "unknown" after its deadline.
//! - The node that received a write responds after applying and publishing it, so a subsequent read
//!   on that node sees the write.
//! - A message is sent only after the journal writes that it depends on are durable.
//! - All buffers are bounded by [`CellLimits`].
//!
//! **Where to look**
//! - `cell.rs`: the inputs, the outputs and the turn that drives the protocol.
//! - `propose.rs`, `read.rs`: pending writes and linearizable reads.
//! - `apply.rs`, `background_apply.rs`: apply committed entries to the state machine.
//! - `snapshot.rs`: the transfer of snapshots.
//! - `leader_duties.rs`: the leases' clock and expiry, and alarms.
//!
//! **Must not know**: protobuf, HTTP, the underlying store or disk.

mod apply;
mod background_apply;
mod cell;
mod envelope;
mod event;
mod idle;
mod leader_duties;
mod message;
mod peer_states;
mod propose;
mod read;
mod snapshot;

pub use background_apply::{BackgroundApply, BackgroundApplyResult};
pub use cell::{
    CellInput, CellLimits, CellOutput, CellReply, CellStatus, ObservedEntry, Replica,
    RequestFailure,
};
pub use envelope::{ConfigContext, WriteRequest};
pub use event::CellEvent;
pub use message::{ForwardId, ForwardResult, PeerMessage};
pub use snapshot::{SnapshotChunks, SnapshotJob, SnapshotProgress};
