//! Sends requests over a pool of connections, or over a single one.

use crate::{Body, BoxFuture, Dialer, Error, Incoming, Stream};
use http::{Request, Response};
use hyper::client::conn::{http1, http2};
use hyper_util::client::legacy::{self, ResponseFuture};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use std::sync::Arc;
use std::time::Duration;

/// Resolves once the head of a response has arrived.
type Responding<E> = BoxFuture<'static, Result<Response<Incoming>, E>>;

/// An HTTP/1.1 client that has no timeout and follows no redirect. Clones share their connections.
// The closure hides the pool's type, so that no caller compiles the code that clones or drops it.
#[derive(Clone)]
pub struct Client(Arc<dyn Fn(Request<Body>) -> ResponseFuture + Send + Sync>);

impl Client {
    /// Creates a client that keeps at most `idle_max` idle connections to each host.
    pub fn pooled(dialer: Dialer, idle_max: usize, idle_timeout: Duration) -> Client {
        let client = legacy::Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(idle_timeout)
            .pool_max_idle_per_host(idle_max)
            .build(dialer);

        Client(Arc::new(move |request| client.request(request)))
    }

    /// Creates a client that opens a connection for each request.
    pub fn unpooled(dialer: Dialer) -> Client {
        Client::pooled(dialer, 0, Duration::ZERO)
    }

    /// Sends a request, whose URL must be absolute.
    pub fn request(&self, request: Request<Body>) -> Responding<Error> {
        Box::pin((self.0)(request))
    }
}

/// Sends one HTTP/1.1 request as it is. The connection closes when the response is read or dropped.
pub fn send_once(stream: Stream, request: Request<Body>) -> Responding<hyper::Error> {
    Box::pin(async move {
        let (mut sender, driver) = http1::handshake(TokioIo::new(stream)).await?;

        // The request is queued first, so that it gets the error of a connection that fails at once.
        let response = sender.send_request(request);
        synod_task::spawn(driver);
        response.await
    })
}

/// An HTTP/1.1 connection, which closes with the sender and its last response.
pub struct Http1Sender(http1::SendRequest<Body>);

impl Http1Sender {
    pub fn handshake(stream: Stream) -> BoxFuture<'static, hyper::Result<Http1Sender>> {
        Box::pin(async move {
            let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
            synod_task::spawn(driver);
            Ok(Http1Sender(sender))
        })
    }

    pub fn is_ready(&self) -> bool {
        self.0.is_ready()
    }

    /// Waits until the connection can take another request.
    pub fn ready(&mut self) -> BoxFuture<'_, hyper::Result<()>> {
        Box::pin(self.0.ready())
    }

    pub fn send_request(&mut self, request: Request<Body>) -> Responding<hyper::Error> {
        Box::pin(self.0.send_request(request))
    }
}

/// An HTTP/2 connection, which clones share.
#[derive(Clone)]
pub struct Http2Sender(http2::SendRequest<Body>);

impl Http2Sender {
    /// Starts a connection that fails if a ping gets no answer while a request is open.
    pub fn handshake(
        stream: Stream,
        ping_interval: Duration,
        ping_timeout: Duration,
    ) -> BoxFuture<'static, hyper::Result<Http2Sender>> {
        Box::pin(async move {
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder.timer(TokioTimer::new());
            builder.keep_alive_interval(ping_interval).keep_alive_timeout(ping_timeout);

            let (sender, driver) = builder.handshake(TokioIo::new(stream)).await?;
            synod_task::spawn(driver);
            Ok(Http2Sender(sender))
        })
    }

    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    pub fn send_request(&mut self, request: Request<Body>) -> Responding<hyper::Error> {
        Box::pin(self.0.send_request(request))
    }
}
