//! TLS configurations of clients.

use hyper_rustls::ConfigBuilderExt;
use rustls::client::danger::ServerCertVerifier;
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use std::sync::Arc;
use synod_tls::InsecureVerifier;

/// Reads the system's CAs. It may have none: plain HTTP needs none, and TLS reports an unknown issuer.
pub fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

/// How a server's certificate is verified.
pub enum Verify {
    /// Any certificate is accepted.
    Nothing,
    Roots(RootCertStore),
    /// Like [`system_roots`], but a system without CAs is an error.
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

        let builder = match self {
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
