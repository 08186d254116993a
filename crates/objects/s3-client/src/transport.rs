//! Signs, sends and retries requests.

use crate::{S3Account, S3Url};
use bytes::Bytes;
use http::header::{HOST, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use synod_http_client::Network;
use synod_http_client::outbound::{HttpClient, read_body};
use synod_s3_records::signing::{encode, encode_path};
use synod_s3_records::{signing, xml};
use tokio::runtime::Runtime;

/// The number of attempts. Retries use exponential backoff starting at `INITIAL_BACKOFF`.
const MAX_ATTEMPTS: u32 = 7;
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// The timeout for a request and its response, which carry at most a few MiB.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_RESPONSE_BYTES: usize = 64 << 20;

pub(crate) type PendingResponse = Receiver<io::Result<Response<Bytes>>>;

/// An S3 client for one account. Cheap to clone.
#[derive(Clone)]
pub struct S3Client(Arc<Shared>);

struct Shared {
    account: S3Account,
    /// The failover list, which includes the account's endpoint. The first is used until it fails.
    addresses: Mutex<VecDeque<String>>,
    http: HttpClient,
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

impl std::fmt::Debug for S3Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Buckets({})", self.0.account.endpoint)
    }
}

#[derive(Clone)]
pub(crate) struct ClientRequest {
    pub method: Method,
    pub url: S3Url,
    pub query: Vec<(&'static str, String)>,
    pub headers: Vec<(&'static str, String)>,
    pub body: Bytes,
}

impl ClientRequest {
    pub fn new(method: Method, url: &S3Url) -> ClientRequest {
        let query = Vec::new();
        let headers = Vec::new();
        let body = Bytes::new();
        ClientRequest { method, url: url.clone(), query, headers, body }
    }

    pub fn query(mut self, name: &'static str, value: impl ToString) -> ClientRequest {
        self.query.push((name, value.to_string()));
        self
    }

    pub fn header(mut self, name: &'static str, value: impl ToString) -> ClientRequest {
        self.headers.push((name, value.to_string()));
        self
    }

    pub fn body(mut self, body: impl Into<Bytes>) -> ClientRequest {
        self.body = body.into();
        self
    }
}

impl S3Client {
    /// Creates a client without connecting.
    pub fn open(account: S3Account) -> Result<S3Client, String> {
        let http = HttpClient::for_store(&Network::direct(REQUEST_TIMEOUT), account.trust())?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("buckets")
            .enable_all()
            .build()
            .map_err(|e| format!("cannot start the S3 client's runtime: {e}"))?;
        let addresses = Mutex::new([account.endpoint.clone()].into());
        Ok(S3Client(Arc::new(Shared { account, addresses, http, runtime: Some(runtime) })))
    }

    /// Returns the endpoint and credentials.
    pub fn account(&self) -> &S3Account {
        &self.0.account
    }

    /// Sets alternative addresses: `first` is preferred over the account's endpoint, and `others`
    /// are fallbacks.
    pub fn set_endpoints<'a>(
        &'a self,
        first: Option<&'a str>,
        others: impl Iterator<Item = &'a str>,
    ) {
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
    pub(crate) fn spawn_request(&self, spec: ClientRequest) -> PendingResponse {
        let (sender, receiver) = sync_channel(1);
        let shared = self.0.clone();
        if let Some(runtime) = &self.0.runtime {
            runtime.spawn(synod_task::boxed(async move {
                let response = shared.send(&spec).await;
                // The caller may have stopped waiting.
                let _ = sender.send(response);
            }));
        }
        receiver
    }

    /// Sends a request and waits for the response.
    pub(crate) fn send(&self, spec: ClientRequest) -> io::Result<Response<Bytes>> {
        wait_for_response(&self.spawn_request(spec))
    }
}

pub(crate) fn wait_for_response(pending: &PendingResponse) -> io::Result<Response<Bytes>> {
    pending.recv().unwrap_or_else(|_| Err(io::Error::other("the S3 client has shut down")))
}

impl Shared {
    fn addresses(&self) -> MutexGuard<'_, VecDeque<String>> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails over to the next address, unless another request already has.
    fn fail_over(&self, address: &str) {
        let mut addresses = self.addresses();
        if addresses[0] == address {
            addresses.rotate_left(1);
        }
    }

    async fn send(&self, spec: &ClientRequest) -> io::Result<Response<Bytes>> {
        let mut backoff = INITIAL_BACKOFF;
        for last in (0..MAX_ATTEMPTS).rev() {
            let host = self.addresses()[0].clone();
            let response = tokio::time::timeout(REQUEST_TIMEOUT, self.send_once(spec, &host)).await;
            let on_unreachable = |reason: String| {
                self.fail_over(&host);
                (
                    true,
                    io::Error::other(format!("{}: {host} is not responding: {reason}", spec.url)),
                )
            };
            let (retry, error) = match response {
                Ok(Ok(response)) if response.status().is_success() => return Ok(response),
                Ok(Ok(response)) => {
                    let retry = is_transient(&response);
                    // Only the account's endpoint is known to be reachable from here, so a server
                    // error from any other address causes a failover.
                    if retry && response.status().is_server_error() && host != self.account.endpoint
                    {
                        self.fail_over(&host);
                    }
                    (retry, response_error(spec, &response))
                }
                Ok(Err(reason)) => on_unreachable(reason),
                Err(_) => {
                    on_unreachable(format!("timed out after {} s", REQUEST_TIMEOUT.as_secs()))
                }
            };
            if !retry || last == 0 {
                return Err(error);
            }
            tokio::time::sleep(backoff).await;
            backoff *= 2;
        }
        Err(io::Error::other("no request was sent"))
    }

    async fn send_once(
        &self,
        spec: &ClientRequest,
        address: &str,
    ) -> Result<Response<Bytes>, String> {
        let account = &self.account;
        let pairs = spec.query.iter().map(|(name, value)| format!("{name}={}", encode(value)));
        let query = pairs.collect::<Vec<_>>().join("&");
        let separator = if query.is_empty() { "" } else { "?" };
        let path = encode_path(&format!("/{}/{}", spec.url.bucket, spec.url.key));
        let path = if spec.url.key.is_empty() { path.trim_end_matches('/') } else { &path };
        let request = Request::builder()
            .method(spec.method.clone())
            .uri(format!("{address}{path}{separator}{query}"))
            .body(());
        let mut head = request.map_err(|e| e.to_string())?.into_parts().0;
        let token = account.token.iter().map(|token| ("x-amz-security-token", token));
        let uri = head.uri.clone();
        let host = uri.authority().map_or("", |authority| authority.as_str());
        let host_header = [(HOST.as_str(), host)].into_iter();
        let extra_headers = spec.headers.iter().map(|(name, value)| (*name, value));
        for (name, value) in
            host_header.chain(token.chain(extra_headers).map(|(name, v)| (name, v.as_str())))
        {
            let value = HeaderValue::from_str(value).map_err(|e| format!("{name}: {e}"))?;
            head.headers.insert(HeaderName::from_static(name), value);
        }
        let now = synod_clock::now_ms() / 1_000;
        signing::sign_outgoing(&mut head, &account.credentials, &account.region, &spec.body, now)?;
        let response = self.http.send(Request::from_parts(head, spec.body.clone())).await;
        let (head, body) = response?.into_parts();
        let body = read_body(body, MAX_RESPONSE_BYTES).await?.ok_or("the response is too large")?;
        Ok(Response::from_parts(head, body))
    }
}

/// Returns whether a store's error response calls for another attempt.
pub fn is_transient(response: &Response<Bytes>) -> bool {
    match response.status().as_u16() {
        408 | 429 | 500 | 502.. => true,
        // S3 responds this way when a body arrives too slowly.
        400 => xml::parse_document(response.body(), "Error")
            .is_ok_and(|document| document.get("Code") == Some("RequestTimeout")),
        _ => false,
    }
}

/// Converts an error response into an I/O error.
pub(crate) fn response_error(spec: &ClientRequest, response: &Response<Bytes>) -> io::Error {
    let (kind, reason) = describe_response(response);
    io::Error::new(kind, format!("{}: {reason}", spec.url))
}

/// Returns the kind of an error response of S3 or STS, and its reason.
pub fn describe_response(response: &Response<Bytes>) -> (ErrorKind, String) {
    let status = response.status();
    let parse = |root| xml::parse_document(response.body(), root).ok();
    let document = parse("Error").or_else(|| {
        parse("ErrorResponse")?.children.into_iter().find(|child| child.name == "Error")
    });
    let get =
        |name: &str| document.as_ref().and_then(|document| document.get(name)).unwrap_or_default();
    let code = get("Code");
    let message = get("Message");
    let kind = match status {
        StatusCode::BAD_REQUEST if !is_transient(response) => ErrorKind::InvalidInput,
        StatusCode::NOT_FOUND => ErrorKind::NotFound,
        StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED => ErrorKind::PermissionDenied,
        StatusCode::PRECONDITION_FAILED => ErrorKind::InvalidData,
        StatusCode::RANGE_NOT_SATISFIABLE => ErrorKind::UnexpectedEof,
        _ => ErrorKind::Other,
    };
    let reason = match (status, message) {
        (StatusCode::PRECONDITION_FAILED, _) => "the object was modified concurrently".to_owned(),
        (StatusCode::NOT_FOUND, "") => "not found".to_owned(),
        (_, "") => format!("the server returned status {}", status.as_u16()),
        _ => format!("{} ({code})", message.trim_end_matches('.')),
    };
    let region =
        response.headers().get("x-amz-bucket-region").and_then(|region| region.to_str().ok());
    let region = region.filter(|_| status.is_redirection() || status == StatusCode::BAD_REQUEST);
    let hint = region.map(|region| format!("; set AWS_REGION={region}")).unwrap_or_default();
    (kind, reason + &hint)
}
