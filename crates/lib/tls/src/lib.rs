//! TLS for client and peer connections: certificates that reload when their files change, and a
//! stream that is plaintext or encrypted. The writer of the [`audit`] log is here too.
//!
//! **Invariants**
//! - A mismatched certificate and key are never loaded. The previous pair stays in use.
//! - A handshake ends within [`HANDSHAKE_TIMEOUT`].
//! - Session resumption is disabled, so every connection authenticates from scratch.
//! - All listeners share one admission check: the CA, the revocation list and the allowed names.
//!
//! **Where to look**
//! - `config.rs`, `stream.rs`: certificates, handshakes and streams.
//! - `ca.rs`: the cluster's certificate authority.
//! - `audit.rs`: the writer of the audit log.
//!
//! **Must not know**: the application protocol.

pub mod audit;
mod ca;
mod client;
mod config;
mod enroll;
mod insecure;
mod jwt;
mod log_limiter;
mod options;
mod peer_certificate;
mod pem;
mod provider;
mod serial;
mod site_certificate;
mod stream;
mod subject;
mod verify;

pub use ca::{CertPair, ClusterCa, MEMBER_COMMON_NAME, self_signed};
pub use client::ClientTls;
pub use config::{HANDSHAKE_BYTE, HANDSHAKE_TIMEOUT, Tls, expires};
pub use enroll::{PublicKey, fingerprints, generate_key};
pub use insecure::InsecureVerifier;
pub use jwt::JwtSigner;
pub use log_limiter::LogLimiter;
pub use options::{CipherPolicy, TlsOptions};
pub use peer_certificate::PeerCertificate;
pub use pem::certified_key;
pub use pem::read_file;
pub use provider::provider;
pub use serial::{OWN_PROCESS_VARIABLE, is_own_serial};
pub use site_certificate::SiteCertificate;
pub use stream::Stream;
pub use verify::server_verifier;
