//! The load balancer in front of the registered services; decides by `synod-balance`.
//!
//! **Why a crate**: it runs as a process of its own, so that a flood of requests does not
//! delay the heartbeats of a node.
//!
//! **Invariants**
//! - A request is sent a second time only if it was not sent before, or if its method is
//!   idempotent and it has no body.
//! - Bodies are streamed both ways: what is held of one does not depend on its length.
//! - Lengths and the chunked encoding are written anew in each direction, and headers that
//!   concern one connection stay on it. So both sides agree on where a message ends.
//! - A public listener reaches a service only through a route, and its own responses name none.
//! - Without the registry the last table stays in use, and its age is shown.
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
