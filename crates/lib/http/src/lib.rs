//! The shared HTTP server: all APIs of a node use its listeners, limits and metrics.
//!
//! **Adding an API**: write a function from a [`Request`] and its [`Caller`] to a response, and
//! register it with its path prefix and required permission ([`Router::route`]). Both bodies are
//! streams; [`read_body`] collects a small one, up to the API's limit. The server's guard checks
//! the permission before your function runs. Register metrics with [`Router::register_metrics`].
//! Answer 501 for a path of a replaced product that Synod does not implement, because clients would
//! mistake 404 for an empty result.
//!
//! **Invariants**
//! - A connection that is idle, stalls mid-request or stops reading is closed after a defined
//!   timeout.
//! - A request that the guard rejects reaches no API, and every path declares a permission.
//! - Client connections never use up the file descriptors that the node itself needs.
//!
//! **Where to look**
//! - `listen.rs`: listeners and their limits.
//! - `router.rs`: dispatches HTTP and gRPC requests to the APIs. `body.rs` reads their bodies.
//! - `cors.rs`, `rebinding.rs`: keep other sites' pages out.
//! - `slow.rs`: tracks slow requests.
//! - `usage.rs`: counts each application's use of keys, locks and buckets.
//!
//! **Must not know**: the meaning of requests, and where state is stored.

mod authority;
mod body;
mod coalesce;
mod cors;
mod gzip;
mod listen;
mod load;
mod metrics;
mod preface;
mod query;
mod rebinding;
mod router;
mod slow;
mod stats;
mod upgrade;
mod usage;

pub use body::{Body, BodyError, BodyProgress, BoxError, drain_body, read_body, respond};
pub use coalesce::{CoalescingStream, Flusher, coalesce_writes};
pub use listen::{
    BODY_IDLE_TIMEOUT, ConnectionLimits, HEADER_TIMEOUT, InProcess, ListenConfig, ServerHandle,
    reserve_descriptors,
};
pub use load::{ClientLoad, LoadKey, LoadTracker, StallGuard};
pub use metrics::METRICS;
pub use query::query_param;
pub use rebinding::{foreign_name, foreign_name_error, host_name};
pub use router::{
    Admission, AllowAll, Api, Caller, Guard, MetricSources, Rejection, Request, ResponseFuture,
    RevocationFuture, Router, ServedPaths, is_grpc, is_read_only, node_permission,
};
pub use slow::{RequestId, RequestTarget, SlowLog, SlowRequest, TRACE_HEADER};
pub use stats::{
    BadCredentials, ClientError, EventFuture, IdleTime, RequestTotals, ServerStats, WRITE_TIMEOUT,
};
pub use synod_kv_coordination::{Principal, RequiredAccess};
pub use upgrade::Upgrade;
pub use usage::{Resource, Usage, record_use, timed_use};
