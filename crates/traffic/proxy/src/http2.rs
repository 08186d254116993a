//! HTTP/2 through hyper: client connections, and gRPC calls to instances.

use crate::batched_writes::BatchedWrites;
use crate::body::{Http2Upload, RequestBody, ResponseBody};
use crate::catalog::Catalog;
use crate::downstream::{ClientConnection, ClientStream, RequestGuard};
use crate::exchange::exchange;
use crate::fields::{Fields, Name};
use crate::headers::is_grpc;
use crate::http1::HEAD_MAX;
use crate::message::{Request, Response};
use crate::stream_set::StreamSet;
use bytes::Bytes;
use http::{Method, Uri};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use synod_task::BoxFuture;

/// Maximum concurrent streams per connection.
const STREAMS_MAX: u32 = 1_000;
/// Flow-control windows in bytes, per stream and per connection.
const STREAM_WINDOW: u32 = 128 << 10;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// Keep-alive ping interval and timeout.
const PING_INTERVAL: Duration = Duration::from_secs(20);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Serves a client connection until it closes.
pub(crate) async fn serve(stream: ClientStream, catalog: &Arc<Catalog>) {
    let client = stream.client.clone();
    let service = service_fn(|request| handle(catalog.clone(), client.clone(), request));
    let mut streams = StreamSet::default();
    let mut http = Builder::new(streams.executor());
    http.timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEAD_MAX as u32)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);

    let [stream, batch] = BatchedWrites::pair(stream);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
    let mut shutting_down = false;
    let served = std::future::poll_fn(|cx| {
        if client.is_closing() && !std::mem::replace(&mut shutting_down, true) {
            connection.as_mut().graceful_shutdown();
        }

        // The connection writes what the streams have produced, and then starts new ones.
        streams.poll(cx);
        let polled = connection.as_mut().poll(cx);
        streams.poll(cx);

        match (polled, batch.poll_send(cx)) {
            (Poll::Pending, Poll::Ready(Err(_))) => Poll::Ready(Ok(())),
            (polled, _) => polled,
        }
    });
    if served.await.is_err_and(|e| e.is_parse()) {
        catalog.frontend.malformed.inc();
    }
}

async fn handle(
    catalog: Arc<Catalog>,
    client: Arc<ClientConnection>,
    request: http::Request<Incoming>,
) -> Result<http::Response<TrackedBody>, Infallible> {
    let mut guard = RequestGuard::new(&client);
    let (parts, body) = request.into_parts();
    let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
    let request = Request {
        // Without a leading slash, an instance would parse the target as a URL.
        target: if path.starts_with('/') || path == "*" { path.into() } else { format!("/{path}") },
        authority: parts.uri.authority().map(|host| host.as_str().to_owned()),
        fields: Fields::from_map(&parts.headers),
        length: if body.is_end_stream() { Some(0) } else { body.size_hint().exact() },
        method: parts.method,
        version: parts.version,
    };
    let upload = if !request.has_body() {
        RequestBody::Empty
    } else if is_grpc(&request) && request.length.is_none() {
        RequestBody::Grpc(body)
    } else {
        RequestBody::Http2(Http2Upload::new(body))
    };

    let is_head = request.method == Method::HEAD;
    let (mut response, mut body) = exchange(&catalog, &client, request, upload, None).await;
    guard.mark_answered();

    // hyper would send the text, which a client takes for a protocol error.
    if is_head && let ResponseBody::Text(text) = &mut body {
        response.fields.set(Name::ContentLength, std::mem::take(text).len().to_string());
    }

    let mut reply = http::Response::new(TrackedBody { body, deferred_error: None, _guard: guard });
    (*reply.status_mut(), *reply.headers_mut()) = (response.status, response.fields.to_map());
    Ok(reply)
}

/// A response body that keeps its request counted as in flight.
struct TrackedBody {
    body: ResponseBody,
    /// Yields to the scheduler, and then returns the body's error.
    deferred_error: Option<BoxFuture<'static, io::Error>>,
    _guard: RequestGuard,
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if let Some(deferred) = &mut self.deferred_error {
            let error = ready!(deferred.as_mut().poll(cx));
            self.deferred_error = None;
            return Poll::Ready(Some(Err(error)));
        }
        match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            // An error resets the stream immediately, so yield to flush earlier data first.
            Some(Err(error)) => {
                self.deferred_error = Some(Box::pin(async {
                    tokio::task::yield_now().await;
                    error
                }));
                self.poll_frame(cx)
            }
            frame => Poll::Ready(frame),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.deferred_error.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Builds the URI of a gRPC call to an instance.
pub(crate) fn uri(request: &Request) -> http::Result<Uri> {
    let host = request.fields.get(Name::Host).unwrap_or_default();
    Uri::builder().scheme("http").authority(host).path_and_query(&request.target).build()
}

/// Builds the gRPC request to an instance.
pub(crate) fn grpc_request(
    request: &Request,
    uri: Uri,
    body: RequestBody,
) -> http::Request<RequestBody> {
    let mut call = http::Request::new(body);
    (*call.method_mut(), *call.uri_mut()) = (request.method.clone(), uri);
    (*call.version_mut(), *call.headers_mut()) = (request.version, request.fields.to_map());
    // `:authority` replaces `Host`.
    call.headers_mut().remove(http::header::HOST);
    call
}

/// Splits an instance's gRPC response into head and body.
pub(crate) fn split_response(response: http::Response<Incoming>) -> (Response, Incoming) {
    let (parts, body) = response.into_parts();
    (Response { status: parts.status, fields: Fields::from_map(&parts.headers) }, body)
}
