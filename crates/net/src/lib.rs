//! TLS for connections of clients and peers: certificates from files, read again when they
//! change, and a stream that is plain or encrypted.
//!
//! **Invariants**
//! - A pair of files that does not fit is never taken: the one before stays.
//! - A handshake ends within [`HANDSHAKE_WITHIN`].
//! - No session is resumed: each connection proves anew who it is.
//! - Who is let in is checked in one place for all listeners: the authority, the revocation list
//!   and the allowed names.
//!
//! **Must not know**: what is said on a connection.

mod anybody;
mod authority;
mod caller;
mod options;
mod peer_certificate;
mod pem;
mod provider;
mod rate;
mod serial;
mod signing;
mod stream;
mod tls;
mod verify;

pub use anybody::AnyServer;
pub use authority::{Authority, MEMBER, Pair, self_signed};
pub use caller::CallerTls;
pub use options::{Strength, TlsOptions};
pub use peer_certificate::PeerCertificate;
pub use pem::fitted;
pub use provider::provider;
pub use rate::Rate;
pub use signing::Signer;
pub use stream::Stream;
pub use tls::{HANDSHAKE, HANDSHAKE_WITHIN, Tls, expires};
pub use verify::servers;
