//! The load balancer for registered services. `synod-balance` makes its decisions.
//!
//! **Why a crate**: it runs in its own process, so that a flood of requests does not delay a node's
//! heartbeats.
//!
//! **Invariants**
//! - A request is retried only if it was never delivered, or if it is idempotent and has no body.
//! - Bodies are streamed in both directions, so memory use does not depend on their length.
//! - Lengths and chunked encoding are regenerated in each direction, and hop-by-hop headers are not
//!   forwarded. Both sides therefore agree on where a message ends.
//! - A public listener reaches a service only through a route, and its own responses name no
//!   service.
//! - While the registry is unavailable, the last table stays in use and its age is reported.
//!
//! **Must not know**: consensus, the keyspace.

mod account;
mod acked;
mod body;
mod client_side;
mod directory;
mod discovery;
mod exchange;
mod exposition;
mod fields;
mod headers;
mod hosts;
mod http1;
mod http2;
mod listen;
mod listing;
mod message;
mod metrics;
mod names;
mod page;
mod plain;
mod preface;
mod refusal;
mod registration;
mod resolve;
mod route;
mod routing;
mod rules;
mod service;
mod settings;
mod target;
mod traffic;
mod tunnel;

pub use directory::Directory;
pub use http1::read_and_write;
pub use listen::{Pages, Proxy};
pub use registration::{Registrar, Registration, Reported};
pub use resolve::Names;
pub use rules::{Goal, ROUTES, route_key};
pub use settings::{HashBy, Settings, Times};
pub use traffic::Traffic;
