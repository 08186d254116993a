//! TLS for client and peer connections: certificates that reload when their files change, and a
//! stream that is plaintext or encrypted. The writer of the [`audit`] log is here too.
//!
//! **Invariants**
//! - A mismatched certificate and key are never loaded. The previous pair stays in use.
//! - A handshake ends within [`HANDSHAKE_WITHIN`].
//! - Session resumption is disabled, so every connection authenticates from scratch.
//! - All listeners share one admission check: the CA, the revocation list and the allowed names.
//!
//! **Must not know**: the application protocol.

mod anybody;
pub mod audit;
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
