//! The HTTP client that all parts of Synod share. A [`Dialer`] opens [`Stream`]s, a [`Client`] pools
//! them, and [`send_once`] uses one that the caller has opened.
//!
//! **Invariants**
//! - hyper's client is compiled only here. A generic or `async` function is compiled again in each
//!   crate that calls it, so futures are boxed, and generic functions only box their argument.
//! - A request uses a proxy only if its dialer comes from [`Network`] or [`ProxyRules`].
//!
//! **Where to look**
//! - `client.rs`, `dialer.rs`, `tls.rs`: pools, connections and TLS.
//! - `network.rs`: the environment's proxies. `proxy_rules.rs` has the monitor's, and `detour.rs` lets a
//!   process reroute its connections.
//! - `outbound.rs`: a client of outside services, which tells the failures that are worth a retry.
//!
//! **Must not know**: what a request is for.

mod body;
mod client;
pub mod detour;
mod dialer;
mod error;
mod network;
pub mod outbound;
mod proxy_rules;
mod stream;
mod tls;
mod url;

pub use self::url::{
    Login, basic_auth, host_and_port, resolve_redirect, take_url_credentials, url_credentials,
};
pub use body::{Body, read_limited, read_response};
pub use client::{Client, Http1Sender, Http2Sender, send_once};
pub use dialer::Dialer;
pub use error::{Failure, brief_error_chain, error_chain, find_cause, root_cause};
pub use hyper::body::Incoming;
pub use hyper_util::client::legacy::Error;
pub use hyper_util::client::proxy::matcher::Matcher;
pub use network::{Detour, LoginUrl, Network, is_loopback, refusal};
pub use proxy_rules::ProxyRules;
pub use stream::{Io, Stream};
pub use synod_task::BoxFuture;
pub use tls::Verify;

/// An error of any type.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;
