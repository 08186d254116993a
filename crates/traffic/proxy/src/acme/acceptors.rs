//! Ends TLS with the certificate that the client's SNI selects.

use super::{Certificates, Loaded};
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::TlsAcceptor;

const PLACEHOLDER_NAME: &str = "synod.invalid";
const PLACEHOLDER_LIFETIME: Duration = Duration::from_secs(10 * 365 * 86_400);

pub(crate) struct Acceptors {
    pub for_visitors: TlsAcceptor,
    /// Presents a self-signed certificate for a host that has none. A proxy that redirects everything to
    /// HTTPS could otherwise never deliver the challenge for the host's first one.
    pub for_proxy: TlsAcceptor,
}

#[derive(Debug)]
struct Resolver {
    certificates: Arc<Certificates>,
    placeholder: Option<Arc<CertifiedKey>>,
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let host = hello.server_name().unwrap_or_default().to_ascii_lowercase();
        let chosen = self.certificates.read().choose(&host).map(|loaded| loaded.key.clone());
        chosen.or_else(|| self.placeholder.clone())
    }
}

impl Resolver {
    fn into_acceptor(self) -> io::Result<TlsAcceptor> {
        let mut config = ServerConfig::builder_with_provider(Arc::new(synod_tls::provider()))
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(self));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(TlsAcceptor::from(Arc::new(config)))
    }
}

fn placeholder() -> Result<Arc<CertifiedKey>, String> {
    let pair = synod_tls::self_signed(vec![PLACEHOLDER_NAME.into()], PLACEHOLDER_LIFETIME)?;
    Ok(Loaded::parse(format!("{}{}", pair.cert, pair.key).as_bytes())?.key)
}

impl Acceptors {
    pub fn new(certificates: &Arc<Certificates>) -> io::Result<Acceptors> {
        let acceptor = |placeholder| {
            Resolver { certificates: certificates.clone(), placeholder }.into_acceptor()
        };

        Ok(Acceptors {
            for_visitors: acceptor(None)?,
            for_proxy: acceptor(Some(placeholder().map_err(io::Error::other)?))?,
        })
    }
}
