//! The shared HTTP server: all APIs of a node use its listeners, limits and metrics.
//!
//! **Adding an API**: write a function from a [`Request`] and its [`Caller`] to a response, and
//! register it with its path prefix and required permission ([`Front::route`]). Both bodies are
//! streams; [`whole`] collects a small one, up to the API's limit. Register metrics with
//! [`Front::show`].
//!
//! **Invariants**
//! - A connection that is idle, stalls mid-request or stops reading is closed after a defined
//!   timeout.
//! - A request that the guard rejects reaches no API, and every path declares a permission.
//! - Client connections never use up the file descriptors that the node itself needs.
//!
//! **Must not know**: the meaning of requests, and where state is stored.

mod authority;
mod begin;
mod body;
mod cors;
mod counts;
mod demand;
mod front;
mod listen;
mod packed;
mod page;
mod slow;

pub use body::{Arrival, Body, BoxError, Unread, pass_over, respond, whole};
pub use counts::{BadCredentials, Calls, Counts, Mistake, TAKEN_WITHIN, Until};
pub use demand::{Asked, Deaf, Demand, Kind};
pub use front::{
    Admission, Answer, Api, Caller, Front, Guard, Open, Refusal, Request, Serves, Sources,
    about_node, is_grpc, only_reads,
};
pub use listen::{HEAD_WITHIN, Inside, Limits, Listen, PIECE_WITHIN, Serving, reserve_descriptors};
pub use page::METRICS;
pub use slow::{RequestId, Slow, SlowRequest, Subject, TRACE_HEADER};
pub use synod_coord::{Need, Who};
