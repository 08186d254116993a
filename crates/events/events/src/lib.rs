//! Events, the questions that you can ask about them, and the answers.
//!
//! An *event* has a time, a line and fields. It belongs to a *stream*, whose labels name its kind
//! and its owner.
//!
//! **Why a crate**: commands, shippers and the store share these types, and a query has the same
//! meaning wherever its rows come from.
//!
//! **Where to look**
//! - `block.rs`: events in columns, as they travel and wait to be sealed. `text.rs` makes output
//!   searchable.
//! - `stream.rs`: kinds and labels. `span.rs` reads a span's fields, and `sample.rs` names a
//!   sample's.
//! - `request.rs`, `answer.rs`, `gap.rs`: a question, its answer, and what the answer lacks.
//! - `collect/`: evaluates a question over rows, and merges partial results.
//! - `selector.rs`: builds a query from flags or parameters.
//!
//! **Manual**: `docs/guides/events.md`.
//!
//! **Must not know**: where events are stored, jobs, or who may read what.

mod answer;
mod block;
mod collect;
mod gap;
mod request;
pub mod sample;
mod selector;
mod span;
mod stream;
mod text;

pub use answer::{Answer, Cursor, Deletion, Event, Group, Position};
pub use block::{Batch, Block, Row, Rows, Texts};
pub use collect::{Collected, Collector, LineMask, Plan};
pub use gap::{Dropped, Gap, GapReport};
pub use request::{Direction, EVENTS_MAX, Page, Request, Want};
pub use selector::Selector;
pub use span::Span;
pub use stream::{Kind, label, stream_id};
pub use synod_logql::{Labels, Series, label_name, quote};
pub use text::{ENDPOINT_FIELD, fields_as_line};

/// Answers a [`Request`] in the query string with an [`Answer`].
pub const QUERY_PATH: &str = "/synod/event/query";
/// Accepts a [`Batch`] from a worker.
pub const INGEST_PATH: &str = "/synod/event/ingest";
/// Accepts a balancer's records: `?service=NAME&sender=ID&offset=N`.
pub const REQUESTS_PATH: &str = "/synod/event/requests";
/// Deletes the events that a [`Request`] in the query string selects, and returns a [`Deletion`].
pub const DELETE_PATH: &str = "/synod/event/delete";

pub const NANOS_PER_MS: i64 = 1_000_000;

/// Converts Unix milliseconds to the nanoseconds of an event's time.
pub fn nanos(time_ms: u64) -> i64 {
    i64::try_from(time_ms).unwrap_or(i64::MAX).saturating_mul(NANOS_PER_MS)
}

/// Converts an event's time to Unix milliseconds.
pub fn millis(time_ns: i64) -> u64 {
    u64::try_from(time_ns / NANOS_PER_MS).unwrap_or(0)
}

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, serde::Serialize, serde::Deserialize)]
pub enum Error {
    /// The request or the batch can never succeed.
    #[error("{0}")]
    Invalid(String),
    /// The caller may not read or change these events.
    #[error("{0}")]
    Denied(String),
    /// Stored events cannot be decoded.
    #[error("{0}")]
    Unreadable(String),
    /// Nothing was done. Another attempt may succeed, also on another node.
    #[error("{0}")]
    Unavailable(String),
    /// A write has failed, and a part of it may be stored.
    #[error("{0}")]
    InDoubt(String),
}

impl From<synod_logql::Error> for Error {
    fn from(error: synod_logql::Error) -> Error {
        Error::Invalid(error.to_string())
    }
}
