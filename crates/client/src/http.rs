//! Sends HTTP/1.1 requests to nodes.

use crate::{Access, Client, WENT_AWAY, address_of};
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::http::request::Builder;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use std::io::{Error, ErrorKind, Result};
use std::time::Duration;
use synod_http_client::{Body, BoxFuture, Http1Sender, Io, Stream, read_limited, send_once};
use tokio::io::{AsyncRead, AsyncWrite};

/// Error message for an endpoint whose response is not HTTP.
pub const NO_HTTP: &str = "the endpoint does not speak plaintext HTTP and may require TLS";

/// An HTTP response: status, head and body.
pub type Page = (u16, String, Vec<u8>);

/// Per-endpoint timeout of [`Client::fetch`].
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

impl Client {
    /// Returns the body of a node's HTTP page. Tries each endpoint until one responds with status
    /// 200, and otherwise returns the last failure, as `PermissionDenied` for status 401 or 403.
    pub async fn fetch(&self, path: &str) -> Result<Vec<u8>> {
        self.fetch_boxed(path).await
    }

    fn fetch_boxed<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<Vec<u8>>> {
        Box::pin(self.fetch_from_any(path))
    }

    async fn fetch_from_any(&self, path: &str) -> Result<Vec<u8>> {
        let first = self.endpoints.current().0;
        let count = self.endpoints.count();

        let mut failure = Error::other("no endpoint was given");
        for number in (first..count).chain(0..first) {
            let url = self.endpoints.name(number);
            let request = self.endpoints.access.get(url, path);
            let response = tokio::time::timeout(FETCH_TIMEOUT, request).await;
            let is_refusal = matches!(response, Ok(Ok((401 | 403, ..))));
            let kind = if is_refusal { ErrorKind::PermissionDenied } else { ErrorKind::Other };
            let reason = match response {
                Ok(Ok((200, _, body))) => return Ok(body),
                Ok(Ok((status, _, body))) => {
                    format!("status {status}: {}", String::from_utf8_lossy(&body).trim())
                }
                Ok(Err(e)) => e.to_string(),
                Err(_) => "timed out".to_owned(),
            };
            failure = Error::new(kind, format!("{}{path}: {reason}", address_of(url)));
        }
        Err(failure)
    }

    /// Returns this client's credentials, and its endpoints beginning with the one in use.
    #[doc(hidden)]
    pub fn http_endpoints(&self) -> (Access, Vec<String>) {
        let first = self.endpoints.current().0;
        let count = self.endpoints.count();
        let names = (first..count).chain(0..first).map(|one| self.endpoints.name(one).to_owned());
        (self.endpoints.access.clone(), names.collect())
    }

    /// Returns the file with the CAs that this client trusts.
    pub fn ca_file(&self) -> Option<&std::path::Path> {
        self.endpoints.access.ca_file()
    }
}

impl Access {
    /// Sends a GET request to a node.
    pub async fn get(&self, url: &str, path: &str) -> Result<Page> {
        let request = self.request(Method::GET, url, path).body(Bytes::new());
        self.exchange(url, request, usize::MAX).await.map(into_page)
    }

    /// Sends a POST request to a node.
    pub async fn post(&self, url: &str, path: &str, body: &[u8]) -> Result<Page> {
        let request = self.request(Method::POST, url, path).header("content-length", body.len());
        self.exchange(url, request.body(Bytes::copy_from_slice(body)), usize::MAX)
            .await
            .map(into_page)
    }

    /// Starts a request to a node, with this client's credentials.
    #[doc(hidden)]
    pub fn request(&self, method: Method, url: &str, path: &str) -> Builder {
        let credentials = self.header_at(url).into_iter();
        credentials.fold(anonymous(method, url, path), |r, value| r.header("authorization", value))
    }

    /// Sends a request over a new connection, and returns once the response's head has arrived.
    #[doc(hidden)]
    pub async fn send<B: RequestBody>(
        &self,
        url: &str,
        request: Request<B>,
    ) -> Result<Response<Incoming>> {
        self.send_boxed(url, request.map(Body::stream)).await
    }

    fn send_boxed<'a>(
        &'a self,
        url: &'a str,
        request: Request<Body>,
    ) -> BoxFuture<'a, Result<Response<Incoming>>> {
        Box::pin(async move {
            send_once(self.open_stream(url).await?, request).await.map_err(|e| describe(&e))
        })
    }

    async fn open_stream(&self, url: &str) -> Result<Stream> {
        Ok(match self.connect_in_process() {
            Some(stream) => Stream::new(stream),
            None => Stream::new(self.dial(url, "http/1.1").await?),
        })
    }

    /// Opens a connection for several requests.
    #[doc(hidden)]
    pub fn keep_alive<'a>(&'a self, url: &'a str) -> BoxFuture<'a, Result<KeptConnection>> {
        Box::pin(async move {
            let sender = Http1Sender::handshake(self.open_stream(url).await?).await;
            sender.map(KeptConnection).map_err(|e| describe(&e))
        })
    }

    /// Sends a request that is in memory, and reads a response of at most `limit` bytes.
    #[doc(hidden)]
    pub async fn exchange(
        &self,
        url: &str,
        request: hyper::http::Result<Request<Bytes>>,
        limit: usize,
    ) -> Result<Response<Bytes>> {
        let request = request.map_err(Error::other)?.map(Body::full);
        read_body(self.send_boxed(url, request).await?, limit).await
    }
}

/// A connection to a node that takes one request after another.
#[doc(hidden)]
pub struct KeptConnection(Http1Sender);

impl KeptConnection {
    /// Like [`Access::exchange`]. The node may have closed the connection since its last response.
    pub async fn exchange(
        &mut self,
        request: hyper::http::Result<Request<Bytes>>,
        limit: usize,
    ) -> Result<Response<Bytes>> {
        let request = request.map_err(Error::other)?.map(Body::full);
        self.0.ready().await.map_err(|e| describe(&e))?;
        read_body(self.0.send_request(request).await.map_err(|e| describe(&e))?, limit).await
    }
}

/// The body of a request.
pub trait RequestBody:
    HttpBody<Data = Bytes, Error = std::convert::Infallible> + Send + 'static
{
}

impl<B: HttpBody<Data = Bytes, Error = std::convert::Infallible> + Send + 'static> RequestBody
    for B
{
}

/// Starts a request without credentials.
pub fn anonymous(method: Method, url: &str, path: &str) -> Builder {
    Request::builder().method(method).uri(path).header("host", address_of(url))
}

/// Starts HTTP/1.1 on a stream. The connection closes with the sender and its last response.
// Each caller compiles hyper's connection for its own types, so Synod uses `send_once` instead.
pub async fn handshake<B: RequestBody>(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<SendRequest<B>> {
    let (sender, driver) =
        http1::handshake(TokioIo::new(stream)).await.map_err(|e| describe(&e))?;
    synod_task::spawn(driver);
    Ok(sender)
}

/// Reads a response's body, and fails if it exceeds `limit` bytes.
pub async fn read_body(response: Response<Incoming>, limit: usize) -> Result<Response<Bytes>> {
    let (head, body) = response.into_parts();
    let body = read_limited(body, limit).await;
    let body = body.map_err(|e| e.downcast().map_or_else(Error::other, |e| describe(&e)))?;
    Ok(Response::from_parts(head, body))
}

/// Returns a response's body as text, without its final line break.
pub fn text_of(response: &Response<Bytes>) -> String {
    String::from_utf8_lossy(response.body()).trim_end().to_owned()
}

fn describe(error: &hyper::Error) -> Error {
    match std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<Error>()) {
        Some(cause) if cause.kind() != ErrorKind::UnexpectedEof => {
            Error::new(cause.kind(), cause.to_string())
        }
        _ => Error::other(if error.is_parse() { NO_HTTP } else { WENT_AWAY }),
    }
}

fn into_page(response: Response<Bytes>) -> Page {
    let mut head = format!("{:?} {}", response.version(), response.status());
    for (name, value) in response.headers() {
        head += &format!("\r\n{name}: {}", String::from_utf8_lossy(value.as_bytes()));
    }
    (response.status().as_u16(), head, response.into_body().into())
}

fn page_request(address: &str, path: &str, authorization: &str) -> Result<Request<Body>> {
    let mut request = anonymous(Method::GET, address, path).header("connection", "close");
    if let Some((name, value)) = authorization.split_once(':') {
        request = request.header(name, value.trim());
    }
    request.body(Body::empty()).map_err(Error::other)
}

/// Like [`read_page`] without credentials. It owns the stream, so its caller compiles no HTTP client.
#[doc(hidden)]
pub async fn get_over(stream: impl Io, address: &str, path: &str) -> Result<Page> {
    let response = send_once(Stream::new(stream), page_request(address, path, "")?).await;
    read_body(response.map_err(|e| describe(&e))?, usize::MAX).await.map(into_page)
}

/// Sends a GET request over `stream`. `authorization` is an extra header line, or empty.
pub async fn read_page(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    address: &str,
    path: &str,
    authorization: &str,
) -> Result<Page> {
    let request = page_request(address, path, authorization)?;
    let (mut sender, driver) =
        http1::handshake(TokioIo::new(stream)).await.map_err(|e| describe(&e))?;
    let response = async move {
        read_body(sender.send_request(request).await.map_err(|e| describe(&e))?, usize::MAX).await
    };
    // The stream may be borrowed, so its driver cannot be spawned.
    tokio::join!(response, driver).0.map(into_page)
}
