//! TLS configurations of clients.

mod system;

use hyper_rustls::ConfigBuilderExt;
use rustls::client::danger::ServerCertVerifier;
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use std::sync::Arc;
use synod_tls::InsecureVerifier;
use system::SystemVerifier;

/// How a server's certificate is verified.
pub enum Verify {
    /// Any certificate is accepted.
    Nothing,
    Roots(RootCertStore),
    /// The system's CAs, which are read at the first handshake. Without any, each issuer is unknown.
    SystemRoots,
    /// Like [`Verify::SystemRoots`], and these too.
    SystemRootsAnd(RootCertStore),
    /// The system's CAs, which are read at once. A system without any is an error.
    RequiredSystemRoots,
    Custom(Arc<dyn ServerCertVerifier>),
}

impl Verify {
    /// Returns a configuration without a client certificate.
    pub fn config(self) -> Result<ClientConfig, String> {
        self.config_for(rustls::DEFAULT_VERSIONS)
    }

    /// Like [`Verify::config`], but only for these versions of TLS.
    pub fn config_for(
        self,
        versions: &[&'static SupportedProtocolVersion],
    ) -> Result<ClientConfig, String> {
        let provider = Arc::new(synod_tls::provider());
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(versions)
            .map_err(|e| e.to_string())?;

        let system = |extra| Arc::new(SystemVerifier::new(extra, provider.clone()));

        let builder = match self {
            Verify::SystemRoots => {
                builder.dangerous().with_custom_certificate_verifier(system(RootCertStore::empty()))
            }
            Verify::SystemRootsAnd(extra) => {
                builder.dangerous().with_custom_certificate_verifier(system(extra))
            }
            Verify::Nothing => builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(InsecureVerifier(provider))),
            Verify::Roots(roots) => builder.with_root_certificates(roots),
            Verify::RequiredSystemRoots => builder.with_native_roots().map_err(|e| {
                format!(
                    "cannot read the system's CA certificates: {e}; install them, for example \
                     with `apt install ca-certificates`"
                )
            })?,
            Verify::Custom(verifier) => {
                builder.dangerous().with_custom_certificate_verifier(verifier)
            }
        };
        Ok(builder.with_no_client_auth())
    }
}
