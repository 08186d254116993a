//! Serves an HTTP/1.1 client connection, one request at a time.
//!
//! **Invariants**
//! - One task does all work on a connection. The lock exists for the request body, which reads the
//!   connection from inside the exchange. It is never held while the exchange or a response body is
//!   polled.
//! - A connection is not closed while its client may still be sending, since the reset could
//!   discard the response.

use super::{HEAD_MAX, MessageReader, MessageWriter, ParseError};
use crate::body::{DRAIN_READ_TIMEOUT, DRAIN_TIMEOUT, RequestBody, ResponseBody};
use crate::catalog::Catalog;
use crate::downstream::{ClientConnection, ClientStream, RequestGuard};
use crate::error::ProxyError;
use crate::exchange::{error_response, exchange};
use crate::fields::Name;
use crate::message::{Request, Response};
use crate::tunnel::UpgradedConnection;
use crate::upstream::service::SLOW_RESPONSE;
use bytes::Bytes;
use http::{Method, StatusCode, Version};
use http_body::{Body, Frame};
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::SystemTime;
use tokio::io::AsyncWriteExt;
use tokio::time::{sleep, timeout};

struct Wire {
    stream: ClientStream,
    reader: MessageReader,
    writer: MessageWriter,
    /// The request body still has a reader.
    has_body_reader: bool,
    /// The client waits for `100 Continue` before sending the body.
    expects_continue: bool,
}

/// An HTTP/1.1 client connection.
pub(crate) struct Connection(Mutex<Wire>);

/// A request's body.
pub(crate) struct Incoming(Arc<Connection>);

impl Incoming {
    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let wire = &mut *self.0.wire();
        let frame = ready!(wire.reader.poll_frame(&mut wire.stream, cx));
        wire.expects_continue = false;
        Poll::Ready(frame)
    }

    pub fn is_end_stream(&self) -> bool {
        self.0.wire().reader.is_at_end()
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        self.0.wire().has_body_reader = false;
    }
}

impl Wire {
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer.poll_flush(&mut self.stream, cx, &mut 0)
    }

    /// Polls for the next request and its keep-alive flag; `None` if there are no more.
    fn poll_request(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<(Request, bool)>, ParseError>> {
        loop {
            if let Some(request) = self.reader.request()? {
                return Poll::Ready(Ok(Some(request)));
            }
            match self.reader.poll_fill(&mut self.stream, cx) {
                Poll::Ready(Ok(1..)) => {}
                Poll::Pending
                    if !(self.stream.client.is_closing() && self.reader.buffered().is_empty()) =>
                {
                    return Poll::Pending;
                }
                _ => return Poll::Ready(Ok(None)),
            }
        }
    }

    /// While a request is being served, drains an unwanted body and fails if the client
    /// disconnects.
    fn watch_client(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while !self.reader.is_at_end() {
            if self.has_body_reader || self.reader.is_broken() {
                return Ok(());
            }
            if self.reader.poll_frame(&mut self.stream, cx).is_pending() {
                return Ok(());
            }
        }
        while self.reader.buffered().len() < HEAD_MAX {
            match self.reader.poll_fill(&mut self.stream, cx)? {
                Poll::Pending => break,
                Poll::Ready(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Poll::Ready(_) => {}
            }
        }
        Ok(())
    }
}

/// Request properties that affect how the response is written.
#[derive(Clone, Copy, Default)]
struct ResponseOptions {
    is_head: bool,
    is_http10: bool,
    accepts_trailers: bool,
    keep_alive: bool,
}

impl ResponseOptions {
    fn for_request(request: &Request, keep_alive: bool) -> ResponseOptions {
        ResponseOptions {
            is_head: request.method == Method::HEAD,
            is_http10: request.version == Version::HTTP_10,
            accepts_trailers: request.fields.has_token(Name::Te, "trailers"),
            keep_alive,
        }
    }
}

/// Serves a connection until it closes. After a protocol upgrade, returns the tunnel's future.
pub(crate) async fn serve(
    stream: ClientStream,
    catalog: &Arc<Catalog>,
) -> Option<impl Future<Output = ()> + Send + use<>> {
    let client = stream.client.clone();
    let (reader, writer) = Default::default();
    let wire = Wire { stream, reader, writer, has_body_reader: false, expects_continue: false };
    let connection = Arc::new(Connection(Mutex::new(wire)));
    // A broken connection is routine.
    let upgraded = connection.serve_requests(catalog, &client).await.ok()?;
    let wire = Arc::into_inner(connection)?.0.into_inner().unwrap_or_else(PoisonError::into_inner);
    let Wire { mut stream, mut reader, .. } = wire;
    if let Some(switched) = upgraded {
        return Some(switched.tunnel(stream, reader));
    }
    let _ = stream.shutdown().await;
    if !reader.is_at_end() || !reader.buffered().is_empty() {
        let _busy = RequestGuard::already_answered(&client);
        drain_input(|cx| {
            reader = MessageReader::default();
            reader.poll_fill(&mut stream, cx).map(|filled| matches!(filled, Ok(1..)))
        })
        .await;
    }
    None
}

/// Discards input until it ends or a drain timeout expires.
async fn drain_input(mut poll_discard: impl FnMut(&mut Context<'_>) -> Poll<bool>) {
    let drain = async {
        while timeout(DRAIN_READ_TIMEOUT, poll_fn(&mut poll_discard)).await == Ok(true) {}
    };
    let _ = timeout(DRAIN_TIMEOUT, drain).await;
}

impl Connection {
    fn wire(&self) -> MutexGuard<'_, Wire> {
        // Ignore poisoning: only one task uses the lock, and a panic ends it.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forwards a 1xx response, unless the client does not expect it or is not reading.
    pub fn send_interim(&self, response: &Response) {
        let wire = &mut *self.wire();
        let is_continue = response.status == StatusCode::CONTINUE;
        if if is_continue {
            std::mem::take(&mut wire.expects_continue)
        } else {
            wire.writer.has_capacity()
        } {
            wire.writer.response(response, None, false);
        }
    }

    async fn serve_requests(
        self: &Arc<Connection>,
        catalog: &Arc<Catalog>,
        client: &Arc<ClientConnection>,
    ) -> io::Result<Option<Box<UpgradedConnection>>> {
        loop {
            let (request, keep_alive) = match poll_fn(|cx| self.wire().poll_request(cx)).await {
                Ok(Some(request)) => request,
                Ok(None) => return Ok(None),
                Err(error) => {
                    let (response, body) =
                        error_response(catalog, &ProxyError::unreadable(error), false);
                    catalog.frontend.responses.add(response.status);
                    return self
                        .send(response, body, ResponseOptions::default())
                        .await
                        .map(|_| None);
                }
            };
            let mut busy = RequestGuard::new(client);
            let options = ResponseOptions::for_request(&request, keep_alive);
            let (response, body) = self.exchange(catalog, client, request).await?;
            busy.mark_answered();
            if let ResponseBody::Upgraded(switched) = body {
                self.wire().writer.response(&response, None, false);
                return poll_fn(|cx| self.wire().poll_flush(cx)).await.map(|()| Some(switched));
            }
            if !self.send(response, body, options).await? || !self.finish_upload().await {
                return Ok(None);
            }
        }
    }

    /// Forwards a request, failing if the client disconnects meanwhile.
    async fn exchange(
        self: &Arc<Connection>,
        catalog: &Arc<Catalog>,
        client: &Arc<ClientConnection>,
        request: Request,
    ) -> io::Result<(Response, ResponseBody)> {
        let accepts_interim = request.version > Version::HTTP_10;
        let mut upload = RequestBody::Empty;
        let mut continue_timer = None;
        if request.has_body() {
            let expects = accepts_interim && request.fields.has_token(Name::Expect, "100-continue");
            let wire = &mut *self.wire();
            (wire.has_body_reader, wire.expects_continue) = (true, expects);
            upload = RequestBody::Http1(Incoming(self.clone()));
            // The instance may never send `100 Continue`.
            continue_timer = expects.then(|| Box::pin(sleep(SLOW_RESPONSE)));
        }
        let interim_to = accepts_interim.then_some(&**self);
        let mut answer = pin!(exchange(catalog, client, request, upload, interim_to));
        poll_fn(|cx| {
            if let Poll::Ready(answer) = answer.as_mut().poll(cx) {
                return Poll::Ready(Ok(answer));
            }
            if continue_timer
                .take_if(|continue_timer| continue_timer.as_mut().poll(cx).is_ready())
                .is_some()
            {
                self.send_interim(&Response::new(StatusCode::CONTINUE));
            }
            let wire = &mut *self.wire();
            let _ = wire.poll_flush(cx)?;
            wire.watch_client(cx)?;
            Poll::Pending
        })
        .await
    }

    /// Writes a response head. Returns whether a body follows and whether to keep the connection
    /// alive.
    fn write_head(
        &self,
        mut response: Response,
        length: Option<u64>,
        options: ResponseOptions,
    ) -> (bool, bool) {
        let wire = &mut *self.wire();
        let is_bodyless = response.is_bodyless(options.is_head);
        let fields = &mut response.fields;
        // A client that got no `100 Continue` may or may not send its body.
        let is_ambiguous = std::mem::take(&mut wire.expects_continue) || wire.reader.is_broken();
        let keep_alive = options.keep_alive
            && !is_ambiguous
            && !wire.stream.client.is_closing()
            && !fields.has_token(Name::Connection, "close")
            && (is_bodyless || length.is_some() || !options.is_http10);
        if !keep_alive && !fields.has_token(Name::Connection, "close") {
            fields.add(Name::Connection, "close");
        } else if keep_alive && options.is_http10 {
            fields.add(Name::Connection, "keep-alive");
        }
        if !fields.has(Name::Date) {
            fields.add(Name::Date, httpdate::fmt_http_date(SystemTime::now()));
        }
        // A response to HEAD keeps the length that its body would have.
        if !is_bodyless || response.status == StatusCode::NO_CONTENT {
            fields.remove(Name::ContentLength);
        }
        let chunked = !is_bodyless && length.is_none() && !options.is_http10;
        wire.writer.response(
            &response,
            length.filter(|length| !is_bodyless || *length > 0),
            chunked,
        );
        (!is_bodyless, keep_alive)
    }

    /// Sends a response and returns whether to keep the connection alive.
    async fn send(
        &self,
        response: Response,
        body: ResponseBody,
        options: ResponseOptions,
    ) -> io::Result<bool> {
        let (has_body, mut keep_alive) =
            self.write_head(response, body.size_hint().exact(), options);
        let mut body = Some(body).filter(|body| has_body && !body.is_end_stream());
        poll_fn(|cx| {
            loop {
                let mut is_pending = false;
                while let Some(rest) = body.as_mut().filter(|_| self.wire().writer.has_capacity()) {
                    let Poll::Ready(frame) = Pin::new(&mut *rest).poll_frame(cx) else {
                        is_pending = true;
                        break;
                    };
                    let is_last = frame.is_none() || rest.is_end_stream();
                    match frame {
                        // Closing the connection mid-message signals the error to the client.
                        Some(Err(_)) => {
                            (body, keep_alive) = (None, false);
                            break;
                        }
                        Some(Ok(frame)) if frame.is_data() || options.accepts_trailers => {
                            self.wire().writer.frame(frame);
                        }
                        _ => {}
                    }
                    if is_last {
                        body = None;
                        self.wire().writer.end();
                    }
                }
                let wire = &mut *self.wire();
                match wire.poll_flush(cx)? {
                    Poll::Ready(()) if body.is_none() => return Poll::Ready(Ok(keep_alive)),
                    Poll::Ready(()) if !is_pending => {}
                    _ => {
                        return wire
                            .watch_client(cx)
                            .map_or_else(|e| Poll::Ready(Err(e)), |()| Poll::Pending);
                    }
                }
            }
        })
        .await
    }

    /// Drains the rest of the request body and returns whether it ended.
    async fn finish_upload(&self) -> bool {
        if !self.wire().reader.is_at_end() {
            // Boxed because this is rare and its timers are large.
            Box::pin(drain_input(|cx| {
                let wire = &mut *self.wire();
                wire.reader
                    .poll_frame(&mut wire.stream, cx)
                    .map(|frame| matches!(frame, Some(Ok(_))))
            }))
            .await;
        }
        self.wire().reader.is_at_end()
    }
}
