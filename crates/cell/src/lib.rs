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
//! **Must not know**: protobuf, HTTP, the underlying store or disk.

mod apply;
mod away;
mod cell;
mod envelope;
mod event;
mod lease;
mod message;
mod pledges;
mod propose;
mod read;
mod rest;
mod snapshot;

pub use away::{LongWork, LongWorkDone};
pub use cell::{Agreed, Cell, CellInput, CellLimits, CellOutput, CellStatus, Failure, Reply};
pub use envelope::{ConfigContext, Work};
pub use event::CellEvent;
pub use message::{ForwardId, PeerMessage, Verdict};
pub use snapshot::{SnapshotJob, SnapshotPieces, SnapshotProgress};
