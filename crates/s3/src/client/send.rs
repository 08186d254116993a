//! Signs, sends and retries requests.

use super::{Account, Place};
use crate::query::{encode, encode_path};
use crate::{sign, time, xml};
use bytes::Bytes;
use http::header::{HOST, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper_rustls::{ConfigBuilderExt, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::runtime::Runtime;

/// The number of attempts. Retries use exponential backoff starting at `PAUSE`.
const TRIES: u32 = 7;
const PAUSE: Duration = Duration::from_millis(100);
/// The timeout for a request and its response, which carry at most a few MiB.
const ANSWER_WITHIN: Duration = Duration::from_secs(120);
const CONNECT_WITHIN: Duration = Duration::from_secs(10);
/// The idle timeout of pooled connections, which is shorter than that of servers.
const IDLE: Duration = Duration::from_secs(15);
const ANSWER_MAX: usize = 64 << 20;

/// A pending response.
pub(super) type Told = Receiver<io::Result<Response<Bytes>>>;

/// An S3 client for one account. Cheap to clone.
#[derive(Clone)]
pub struct Buckets(Arc<Shared>);

struct Shared {
    account: Account,
    /// The failover list, which includes the account's endpoint. The first is used until it fails.
    addresses: Mutex<VecDeque<String>>,
    http: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    /// `None` only during drop.
    runtime: Option<Runtime>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        // The caller may be an async task, which must not block.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl std::fmt::Debug for Buckets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Buckets({})", self.0.account.endpoint)
    }
}

/// A request.
#[derive(Clone)]
pub(super) struct Ask {
    pub method: Method,
    pub place: Place,
    pub query: Vec<(&'static str, String)>,
    pub headers: Vec<(&'static str, String)>,
    pub body: Bytes,
}

impl Ask {
    pub fn new(method: Method, place: &Place) -> Ask {
        let (query, headers, body) = (Vec::new(), Vec::new(), Bytes::new());
        Ask { method, place: place.clone(), query, headers, body }
    }

    pub fn query(mut self, name: &'static str, value: impl ToString) -> Ask {
        self.query.push((name, value.to_string()));
        self
    }

    pub fn header(mut self, name: &'static str, value: impl ToString) -> Ask {
        self.headers.push((name, value.to_string()));
        self
    }

    pub fn body(mut self, body: impl Into<Bytes>) -> Ask {
        self.body = body.into();
        self
    }
}

fn tls(authorities: Option<&Path>) -> Result<ClientConfig, String> {
    let config =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|e| e.to_string())?;
    let config = match authorities {
        None => match config.clone().with_native_roots() {
            Ok(config) => config,
            // Plain HTTP needs no roots, and TLS will report an unknown issuer.
            Err(_) => config.with_root_certificates(RootCertStore::empty()),
        },
        Some(path) => {
            let at = |e: &dyn std::fmt::Display| format!("AWS_CA_BUNDLE {}: {e}", path.display());
            let mut roots = RootCertStore::empty();
            for certificate in CertificateDer::pem_file_iter(path).map_err(|e| at(&e))? {
                let added = roots.add(certificate.map_err(|e| at(&e))?);
                added.map_err(|e| at(&e))?;
            }
            config.with_root_certificates(roots)
        }
    };
    Ok(config.with_no_client_auth())
}

/// Formats an error with its source chain, whose end has the root cause.
fn words(e: &dyn std::error::Error) -> String {
    let mut text = e.to_string();
    let mut inner = e.source();
    while let Some(e) = inner {
        text = format!("{text}: {e}");
        inner = e.source();
    }
    text
}

impl Buckets {
    /// Creates a client without connecting.
    pub fn open(account: Account) -> Result<Buckets, String> {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.enforce_http(false);
        tcp.set_connect_timeout(Some(CONNECT_WITHIN));
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls(account.authorities.as_deref())?)
            .https_or_http()
            .enable_http1()
            .wrap_connector(tcp);
        let http = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE)
            .build(connector);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("buckets")
            .enable_all()
            .build()
            .map_err(|e| format!("cannot start a runtime for buckets: {e}"))?;
        let addresses = Mutex::new([account.endpoint.clone()].into());
        Ok(Buckets(Arc::new(Shared { account, addresses, http, runtime: Some(runtime) })))
    }

    /// Returns the endpoint and credentials.
    pub fn account(&self) -> &Account {
        &self.0.account
    }

    /// Sets alternative addresses: `first` is preferred over the account's endpoint, and `others`
    /// are fallbacks.
    pub fn ask_at<'a>(&'a self, first: Option<&'a str>, others: impl Iterator<Item = &'a str>) {
        let mut addresses = self.0.addresses();
        addresses.clear();
        for address in first.into_iter().chain([&*self.0.account.endpoint]).chain(others) {
            let address = address.trim_end_matches('/').to_owned();
            if !addresses.contains(&address) {
                addresses.push_back(address);
            }
        }
    }

    /// Sends a request in the background, and returns a channel for the response.
    pub(super) fn begin(&self, ask: Ask) -> Told {
        let (tell, told) = sync_channel(1);
        let shared = self.0.clone();
        if let Some(runtime) = &self.0.runtime {
            runtime.spawn(async move {
                let answer = shared.send(&ask).await;
                // The caller may have stopped waiting.
                let _ = tell.send(answer);
            });
        }
        told
    }

    /// Sends a request and waits for the response.
    pub(super) fn send(&self, ask: Ask) -> io::Result<Response<Bytes>> {
        answer_of(&self.begin(ask))
    }
}

pub(super) fn answer_of(told: &Told) -> io::Result<Response<Bytes>> {
    told.recv().unwrap_or_else(|_| Err(io::Error::other("the client of buckets has ended")))
}

impl Shared {
    fn addresses(&self) -> MutexGuard<'_, VecDeque<String>> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails over to the next address, unless another request already has.
    fn leave(&self, address: &str) {
        let mut addresses = self.addresses();
        if addresses[0] == address {
            addresses.rotate_left(1);
        }
    }

    async fn send(&self, ask: &Ask) -> io::Result<Response<Bytes>> {
        let mut pause = PAUSE;
        for last in (0..TRIES).rev() {
            let host = self.addresses()[0].clone();
            let answer = tokio::time::timeout(ANSWER_WITHIN, self.once(ask, &host)).await;
            let unreached = |why: String| {
                let why = match why.contains("UnknownIssuer") {
                    true => format!("{why}; AWS_CA_BUNDLE can name the file of its authority"),
                    false => why,
                };
                self.leave(&host);
                (true, io::Error::other(format!("{}: {host} does not answer: {why}", ask.place)))
            };
            let (again, error) = match answer {
                Ok(Ok(answer)) if answer.status().is_success() => return Ok(answer),
                Ok(Ok(answer)) => {
                    let status = answer.status();
                    let again = status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED;
                    // S3 responds this way when a body arrives too slowly.
                    let slow = status == StatusCode::BAD_REQUEST
                        && xml::read(answer.body(), "Error")
                            .is_ok_and(|told| told.get("Code") == Some("RequestTimeout"));
                    let busy = status == StatusCode::TOO_MANY_REQUESTS || slow;
                    // Only the account's endpoint is known to be reachable from here, so retry only
                    // there.
                    if again && host != self.account.endpoint {
                        self.leave(&host);
                    }
                    (again || busy, refusal(ask, &answer))
                }
                Ok(Err(why)) => unreached(why),
                Err(_) => unreached(format!("not within {} s", ANSWER_WITHIN.as_secs())),
            };
            if !again || last == 0 {
                return Err(error);
            }
            tokio::time::sleep(pause).await;
            pause *= 2;
        }
        Err(io::Error::other("nothing was asked"))
    }

    async fn once(&self, ask: &Ask, address: &str) -> Result<Response<Bytes>, String> {
        let account = &self.account;
        let pairs = ask.query.iter().map(|(name, value)| format!("{name}={}", encode(value)));
        let query = pairs.collect::<Vec<_>>().join("&");
        let mark = if query.is_empty() { "" } else { "?" };
        let path = encode_path(&format!("/{}/{}", ask.place.bucket, ask.place.key));
        let path = if ask.place.key.is_empty() { path.trim_end_matches('/') } else { &path };
        let request = Request::builder()
            .method(ask.method.clone())
            .uri(format!("{address}{path}{mark}{query}"))
            .body(());
        let mut head = request.map_err(|e| e.to_string())?.into_parts().0;
        let token = account.token.iter().map(|token| ("x-amz-security-token", token));
        let host = address.split_once("://").map_or(address, |(_, host)| host);
        let own = [(HOST.as_str(), host)].into_iter();
        let given = ask.headers.iter().map(|(name, value)| (*name, value));
        for (name, value) in own.chain(token.chain(given).map(|(name, v)| (name, v.as_str()))) {
            let value = HeaderValue::from_str(value).map_err(|e| format!("{name}: {e}"))?;
            head.headers.insert(HeaderName::from_static(name), value);
        }
        let now = time::now() / 1_000;
        sign::authorize(&mut head, &account.access, &account.region, &ask.body, now)?;
        let request = Request::from_parts(head, Full::new(ask.body.clone()));
        let answer = self.http.request(request).await.map_err(|e| words(&e))?;
        let (head, body) = answer.into_parts();
        let body = Limited::new(body, ANSWER_MAX).collect().await.map_err(|e| words(&*e))?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }
}

/// Converts an error response into an I/O error.
pub(super) fn refusal(ask: &Ask, answer: &Response<Bytes>) -> io::Error {
    let status = answer.status();
    let told = xml::read(answer.body(), "Error").ok();
    let get = |name: &str| told.as_ref().and_then(|told| told.get(name)).unwrap_or_default();
    let (code, message) = (get("Code"), get("Message"));
    let kind = match status {
        StatusCode::NOT_FOUND => ErrorKind::NotFound,
        StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED => ErrorKind::PermissionDenied,
        StatusCode::PRECONDITION_FAILED => ErrorKind::InvalidData,
        StatusCode::RANGE_NOT_SATISFIABLE => ErrorKind::UnexpectedEof,
        _ => ErrorKind::Other,
    };
    let why = match (status, message) {
        (StatusCode::PRECONDITION_FAILED, _) => "it was changed meanwhile".to_owned(),
        (StatusCode::NOT_FOUND, "") => "it is not there".to_owned(),
        (_, "") => format!("the store answers with status {}", status.as_u16()),
        _ => format!("{} ({code})", message.trim_end_matches('.')),
    };
    let region =
        answer.headers().get("x-amz-bucket-region").and_then(|region| region.to_str().ok());
    let region = region.filter(|_| status.is_redirection() || status == StatusCode::BAD_REQUEST);
    let hint = region.map(|region| format!("; set AWS_REGION={region}")).unwrap_or_default();
    io::Error::new(kind, format!("{}: {why}{hint}", ask.place))
}
