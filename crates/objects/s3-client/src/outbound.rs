//! The HTTP client of image pulls, downloads, backups and [`crate::S3Client`].

mod dialer;
mod download;
mod proxies;

pub use download::download;
pub(crate) use proxies::LoginUrl;
pub use proxies::is_loopback;

use bytes::Bytes;
use dialer::Dialer;
use http::header::PROXY_AUTHORIZATION;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use proxies::Proxies;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

/// The variable that overrides the time for which a connection may carry no data.
const STALL_TIMEOUT_VARIABLE: &str = "SYNOD_STALL_TIMEOUT";
/// The idle timeout of pooled connections, which is shorter than that of servers.
const POOL_TIMEOUT: Duration = Duration::from_secs(15);

/// How servers are reached.
#[derive(Clone)]
pub struct Network {
    proxies: Arc<Proxies>,
    /// A connection fails once it has carried no data in either direction for this long.
    stall_timeout: Duration,
}

impl Network {
    /// Uses no proxy, as befits the cluster's own nodes.
    pub fn direct(stall_timeout: Duration) -> Network {
        Network { proxies: Arc::default(), stall_timeout }
    }

    /// Reads the proxy variables, and the one that overrides `stall_timeout`.
    pub fn from_env(
        variable: impl Fn(&str) -> Option<String>,
        stall_timeout: Duration,
    ) -> Result<Network, String> {
        let stall_timeout = match variable(STALL_TIMEOUT_VARIABLE) {
            None => stall_timeout,
            Some(text) => synod_base::parse_duration_ns(&text)
                .filter(|nanos| *nanos > 0)
                .map(Duration::from_nanos)
                .ok_or_else(|| {
                    format!("{STALL_TIMEOUT_VARIABLE} is {text:?}: expected a duration such as 90s")
                })?,
        };
        Ok(Network { proxies: Arc::new(Proxies::from_env(variable)), stall_timeout })
    }
}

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
        } else {
            // A system may have no roots. Plain HTTP needs none, and TLS reports an unknown issuer.
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        if let Some(path) = self.cluster {
            add_roots(&mut roots, path).map_err(|e| format!("{}: {e}", path.display()))?;
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|e| e.to_string())?;
        Ok(config.with_root_certificates(roots).with_no_client_auth())
    }
}

/// A failed request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Failure {
    /// No connection could be opened.
    Unreachable(String),
    /// Another attempt may succeed, after the time that the server has named, if any.
    Transient(String, Option<Duration>),
    Permanent(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Failure::Unreachable(reason)
        | Failure::Transient(reason, _)
        | Failure::Permanent(reason)) = self;
        f.write_str(reason)
    }
}

impl Error for Failure {}

impl From<Failure> for String {
    fn from(failure: Failure) -> String {
        failure.to_string()
    }
}

/// Formats an error with its source chain, root cause last.
pub(crate) fn error_chain(error: &dyn Error) -> String {
    let chain = std::iter::successors(Some(error), |&e| e.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// Returns the first error of this type in a source chain.
pub fn find_cause<'a, E: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    // The source of an I/O error skips the error that it wraps.
    let wrapped = error.downcast_ref::<io::Error>().and_then(|e| Some(e.get_ref()? as _));
    error.downcast_ref().or_else(|| find_cause(wrapped.or(error.source())?))
}

/// An HTTP/1 client that neither retries nor follows redirects.
#[derive(Clone)]
pub struct HttpClient {
    client: Client<HttpsConnector<Dialer>, Full<Bytes>>,
    proxies: Arc<Proxies>,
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
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(POOL_TIMEOUT)
            .pool_max_idle_per_host(pool_size)
            .build(dialer::connector(network, trust.tls_config()?));
        Ok(HttpClient { client, proxies: network.proxies.clone(), ca_variable })
    }

    /// Errors name only the host, because a URL may contain a signature or a token.
    pub async fn send(&self, mut request: Request<Bytes>) -> Result<Response<Incoming>, Failure> {
        let proxy = self.proxies.select(request.uri())?;
        // The dialer logs in for a tunnel, whose requests the proxy passes on unchanged.
        if let Some(login) = proxy.and_then(|proxy| proxy.login.as_ref())
            && request.uri().scheme_str() == Some("http")
            && let Ok(value) = login.basic().parse()
        {
            request.headers_mut().insert(PROXY_AUTHORIZATION, value);
        }
        let host = request.uri().host().unwrap_or_default().to_owned();
        match (self.client.request(request.map(Full::new)).await, proxy) {
            (Ok(response), Some(proxy))
                if response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED =>
            {
                Err(dialer::refusal(proxy, &host, response.status().as_u16()))
            }
            (Ok(response), _) => Ok(response),
            (Err(error), _) => Err(self.classify(&host, &error)),
        }
    }

    fn classify(&self, host: &str, error: &hyper_util::client::legacy::Error) -> Failure {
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
