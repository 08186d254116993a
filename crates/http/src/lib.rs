//! The shared HTTP server: all APIs of a node use its listeners, limits and metrics.
//!
//! **Adding an API**: write a function from a [`Request`] and its [`Caller`] to a response, and
//! register it with its path prefix and required permission ([`Router::route`]). Both bodies are
//! streams; [`read_body`] collects a small one, up to the API's limit. Register metrics with
//! [`Router::register_metrics`].
//!
//! **Invariants**
//! - A connection that is idle, stalls mid-request or stops reading is closed after a defined
//!   timeout.
//! - A request that the guard rejects reaches no API, and every path declares a permission.
//! - Client connections never use up the file descriptors that the node itself needs.
//!
//! **Must not know**: the meaning of requests, and where state is stored.

mod authority;
mod preface;
mod body;
mod cors;
mod stats;
mod load;
mod router;
mod listen;
mod gzip;
mod metrics;
mod slow;

pub use body::{BodyProgress, Body, BoxError, BodyError, drain_body, respond, read_body};
pub use stats::{BadCredentials, RequestTotals, ServerStats, ClientError, WRITE_TIMEOUT, EventFuture};
pub use load::{ClientLoad, StallGuard, LoadTracker, LoadKey};
pub use router::{
    Admission, ResponseFuture, Api, Caller, Router, Guard, AllowAll, Rejection, Request, ServedPaths, MetricSources,
    node_permission, is_grpc, is_read_only,
};
pub use listen::{HEADER_TIMEOUT, InProcess, ConnectionLimits, ListenConfig, BODY_IDLE_TIMEOUT, ServerHandle, reserve_descriptors};
pub use metrics::METRICS;
pub use slow::{RequestId, SlowLog, SlowRequest, RequestTarget, TRACE_HEADER};
pub use synod_coord::{RequiredAccess, Principal};
