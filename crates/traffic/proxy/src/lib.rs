//! The load balancer for registered services. `synod-proxy-balance` makes its decisions.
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
//! **Where to look**
//! - `exchange.rs`: forwards one request. `route.rs` finds its service, and `catalog.rs` has the
//!   instances. `headers.rs` rewrites the headers of requests and responses.
//! - `gate/`: applies the options of a route.
//! - `front_proxy.rs`, `forwarding.rs`: who the visitor is, behind another proxy.
//! - `upstream/`: retries and connection pools. `upstream/hold.rs` holds requests during a restart.
//! - `passthrough.rs`: TLS and TCP routes.
//! - `access_log/`, `log_shipping.rs`: the access log.
//! - `probe/`: the probes of routes.
//! - `console/`: the console's public host, whose sessions are in `synod-console`.
//! - `dns/`: service discovery by DNS.
//! - `acme/`: certificates by ACME.
//!
//! **Must not know**: consensus, how the keyspace is stored.

mod access_log;
mod acme;
mod admin;
mod batched_writes;
mod body;
mod browsers;
mod catalog;
mod console;
mod dns;
mod downstream;
mod error;
mod exchange;
mod fields;
mod forwarding;
mod front_proxy;
mod gate;
mod headers;
mod host_grants;
mod http1;
mod http2;
mod listen;
mod listing;
pub mod log_shipping;
mod message;
mod metrics;
mod normal_path;
mod passthrough;
mod path_series;
mod presence;
mod probe;
mod proxy_protocol;
mod readiness;
mod request_series;
mod route;
mod route_outcomes;
mod route_table;
mod settings;
mod stream_set;
mod trace;
mod traffic;
mod tunnel;
mod upstream;

pub use access_log::AccessLog;
pub use acme::{
    AcmeSettings, LETS_ENCRYPT, certificate_file, certificate_key, follow_certificate_requests,
    maintain_certificates,
};
pub use catalog::Catalog;
pub use dns::server::DnsServer;
pub use forwarding::Networks;
pub use http1::reserialize;
pub use listen::{AdminServer, ConsulHandler, Proxy};
pub use passthrough::serve_ports;
pub use presence::announce_presence;
pub use probe::Prober;
pub use readiness::refuse_unless_ready;
pub use route_table::{
    NO_PROBE, ROUTES, RouteKind, RouteOptions, RouteTarget, check_restrictions, route_key,
};
pub use settings::{HashBy, Settings, Timeouts};
pub use synod_api_records::{console as console_records, routes};
pub use traffic::Traffic;
