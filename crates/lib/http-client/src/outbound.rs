//! The HTTP client of S3 stores, registries, DNS providers and downloads.

mod download;

pub use download::download;

use crate::{Body, BoxFuture, Client, Failure, Network, Verify, error_chain, find_cause, refusal};
use bytes::Bytes;
use http::header::PROXY_AUTHORIZATION;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use std::error::Error;
use std::path::Path;
use std::time::Duration;

/// The idle timeout of pooled connections, which is shorter than that of servers.
const POOL_TIMEOUT: Duration = Duration::from_secs(15);

/// The certificate authorities that a client trusts. The files are PEM.
#[derive(Clone, Copy, Default)]
pub struct Trust<'a> {
    /// `AWS_CA_BUNDLE`, which replaces the system's roots.
    pub bundle: Option<&'a Path>,
    /// The cluster's own authority, which is trusted too.
    pub cluster: Option<&'a Path>,
}

fn add_roots(roots: &mut RootCertStore, path: &Path) -> Result<(), Box<dyn Error>> {
    for certificate in CertificateDer::pem_slice_iter(&synod_tls::read_file(path)?) {
        roots.add(certificate?)?;
    }
    Ok(())
}

impl Trust<'_> {
    fn tls_config(self) -> Result<ClientConfig, String> {
        let mut roots = RootCertStore::empty();
        if let Some(path) = self.bundle {
            add_roots(&mut roots, path)
                .map_err(|e| format!("AWS_CA_BUNDLE {}: {e}", path.display()))?;
        }
        if let Some(path) = self.cluster {
            add_roots(&mut roots, path).map_err(|e| format!("{}: {e}", path.display()))?;
        }

        match self.bundle {
            Some(_) => Verify::Roots(roots).config(),
            None => Verify::SystemRootsAnd(roots).config(),
        }
    }
}

/// An HTTP/1 client that neither retries nor follows redirects.
#[derive(Clone)]
pub struct HttpClient {
    client: Client,
    network: Network,
    /// The variable with which the user can add a certificate authority.
    ca_variable: &'static str,
}

impl HttpClient {
    /// Creates a client of an S3 store, which reuses connections. The server may have closed one,
    /// so the caller must retry.
    pub fn for_store(network: &Network, trust: Trust<'_>) -> Result<HttpClient, String> {
        HttpClient::new(network, trust, usize::MAX, "AWS_CA_BUNDLE")
    }

    /// Creates a client that keeps at most `pool_size` idle connections to each host.
    pub fn new(
        network: &Network,
        trust: Trust<'_>,
        pool_size: usize,
        ca_variable: &'static str,
    ) -> Result<HttpClient, String> {
        let tls = trust.tls_config()?;
        let dialer = network.dialer(tls.clone(), crate::detour::connect).with_tls(tls, None);
        let client = Client::pooled(dialer, pool_size, POOL_TIMEOUT);

        Ok(HttpClient { client, network: network.clone(), ca_variable })
    }

    /// Errors name only the host, because a URL may contain a signature or a token.
    pub fn send(
        &self,
        request: Request<Bytes>,
    ) -> BoxFuture<'_, Result<Response<Incoming>, Failure>> {
        Box::pin(self.exchange(request))
    }

    async fn exchange(&self, mut request: Request<Bytes>) -> Result<Response<Incoming>, Failure> {
        let proxy = self.network.proxy_for(request.uri())?;
        // The dialer logs in for a tunnel, whose requests the proxy passes on unchanged.
        if let Some(login) = proxy.and_then(|proxy| proxy.login.as_ref())
            && request.uri().scheme_str() == Some("http")
            && let Ok(value) = login.basic().parse()
        {
            request.headers_mut().insert(PROXY_AUTHORIZATION, value);
        }
        let host = request.uri().host().unwrap_or_default().to_owned();
        match (self.client.request(request.map(Body::full)).await, proxy) {
            (Ok(response), Some(proxy))
                if response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED =>
            {
                Err(refusal(proxy, &host, response.status().as_u16()))
            }
            (Ok(response), _) => Ok(response),
            (Err(error), _) => Err(self.classify(&host, &error)),
        }
    }

    fn classify(&self, host: &str, error: &crate::Error) -> Failure {
        let reason = format!("{host}: {}", error_chain(error.source().unwrap_or(error)));
        match (find_cause::<Failure>(error), find_cause::<rustls::Error>(error)) {
            (Some(failure), _) => failure.clone(),
            (_, Some(rustls::Error::InvalidCertificate(problem))) => {
                Failure::Permanent(match problem {
                    rustls::CertificateError::UnknownIssuer => {
                        format!("{reason}; set {} to the server's CA certificate", self.ca_variable)
                    }
                    _ => reason,
                })
            }
            (_, Some(_)) if error.is_connect() => Failure::Unreachable(reason),
            _ => Failure::Transient(reason, None),
        }
    }
}

/// Reads a body. Returns `None` if it has more than `max_bytes`.
pub async fn read_body(mut body: Incoming, max_bytes: usize) -> Result<Option<Bytes>, Failure> {
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if announced > max_bytes {
        return Ok(None);
    }
    let mut bytes = Vec::with_capacity(announced);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|e| Failure::Transient(error_chain(&e), None))?;
        bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
        if bytes.len() > max_bytes {
            return Ok(None);
        }
    }
    Ok(Some(bytes.into()))
}
