//! Serves an HTTP/1.1 client connection, one request at a time.
//!
//! **Invariants**
//! - One task does all work on a connection. The lock exists for the request body, which reads the
//!   connection from inside the exchange. It is never held while the exchange or a response body is
//!   polled.
//! - A connection is not closed while its client may still be sending, since the reset could
//!   discard the response.

use super::{HEAD_MAX, Inbox, Outbox, Unreadable};
use crate::body::{Answer, NEXT_WITHIN, READ_ON_FOR, Upload};
use crate::client_side::{Busy, ClientSide, Watched};
use crate::directory::Directory;
use crate::exchange::{exchange, refuse};
use crate::fields::Name;
use crate::message::{Request, Response};
use crate::refusal::Refused;
use crate::service::PATIENCE;
use crate::tunnel::Switched;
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
    stream: Watched,
    inbox: Inbox,
    out: Outbox,
    /// The request body still has a reader.
    wanted: bool,
    /// The client waits for `100 Continue` before sending the body.
    expects: bool,
}

/// An HTTP/1.1 client connection.
pub(crate) struct Connection(Mutex<Wire>);

/// A request's body.
pub(crate) struct Incoming(Arc<Connection>);

impl Incoming {
    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let wire = &mut *self.0.wire();
        let frame = ready!(wire.inbox.poll_frame(&mut wire.stream, cx));
        wire.expects = false;
        Poll::Ready(frame)
    }

    pub fn is_end_stream(&self) -> bool {
        self.0.wire().inbox.is_at_end()
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        self.0.wire().wanted = false;
    }
}

impl Wire {
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.out.poll_flush(&mut self.stream, cx, &mut 0)
    }

    /// Polls for the next request and its keep-alive flag; `None` if there are no more.
    fn poll_request(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<(Request, bool)>, Unreadable>> {
        loop {
            if let Some(request) = self.inbox.request()? {
                return Poll::Ready(Ok(Some(request)));
            }
            match self.inbox.poll_fill(&mut self.stream, cx) {
                Poll::Ready(Ok(1..)) => {}
                Poll::Pending
                    if !(self.stream.client.is_closing() && self.inbox.unread().is_empty()) =>
                {
                    return Poll::Pending;
                }
                _ => return Poll::Ready(Ok(None)),
            }
        }
    }

    /// While a request is being served, drains an unwanted body and fails if the client
    /// disconnects.
    fn listen(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while !self.inbox.is_at_end() {
            if self.wanted || self.inbox.is_broken() {
                return Ok(());
            }
            if self.inbox.poll_frame(&mut self.stream, cx).is_pending() {
                return Ok(());
            }
        }
        while self.inbox.unread().len() < HEAD_MAX {
            match self.inbox.poll_fill(&mut self.stream, cx)? {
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
struct Manner {
    asks_for_head: bool,
    is_old: bool,
    takes_trailers: bool,
    stays: bool,
}

impl Manner {
    fn of(request: &Request, stays: bool) -> Manner {
        Manner {
            asks_for_head: request.method == Method::HEAD,
            is_old: request.version == Version::HTTP_10,
            takes_trailers: request.fields.has_word(Name::Te, "trailers"),
            stays,
        }
    }
}

/// Serves a connection until it closes. After a protocol upgrade, returns the tunnel's future.
pub(crate) async fn serve(
    stream: Watched,
    directory: &Arc<Directory>,
) -> Option<impl Future<Output = ()> + Send + use<>> {
    let client = stream.client.clone();
    let (inbox, out) = Default::default();
    let wire = Wire { stream, inbox, out, wanted: false, expects: false };
    let connection = Arc::new(Connection(Mutex::new(wire)));
    // A broken connection is routine.
    let ended = connection.answer_all(directory, &client).await.ok()?;
    let wire = Arc::into_inner(connection)?.0.into_inner().unwrap_or_else(PoisonError::into_inner);
    let Wire { mut stream, mut inbox, .. } = wire;
    if let Some(switched) = ended {
        return Some(switched.tunnel(stream, inbox));
    }
    let _ = stream.shutdown().await;
    if !inbox.is_at_end() || !inbox.unread().is_empty() {
        let _busy = Busy::answered_already(&client);
        read_on(|cx| {
            inbox = Inbox::default();
            inbox.poll_fill(&mut stream, cx).map(|filled| matches!(filled, Ok(1..)))
        })
        .await;
    }
    None
}

/// Discards input until it ends or a drain timeout expires.
async fn read_on(mut piece: impl FnMut(&mut Context<'_>) -> Poll<bool>) {
    let all = async { while timeout(NEXT_WITHIN, poll_fn(&mut piece)).await == Ok(true) {} };
    let _ = timeout(READ_ON_FOR, all).await;
}

impl Connection {
    fn wire(&self) -> MutexGuard<'_, Wire> {
        // Ignore poisoning: only one task uses the lock, and a panic ends it.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forwards a 1xx response, unless the client does not expect it or is not reading.
    pub fn hint(&self, response: &Response) {
        let wire = &mut *self.wire();
        let goes_on = response.status == StatusCode::CONTINUE;
        if if goes_on { std::mem::take(&mut wire.expects) } else { wire.out.has_room() } {
            wire.out.response(response, None, false);
        }
    }

    async fn answer_all(
        self: &Arc<Connection>,
        directory: &Arc<Directory>,
        client: &Arc<ClientSide>,
    ) -> io::Result<Option<Box<Switched>>> {
        loop {
            let (request, stays) = match poll_fn(|cx| self.wire().poll_request(cx)).await {
                Ok(Some(request)) => request,
                Ok(None) => return Ok(None),
                Err(why) => {
                    let (response, body) = refuse(directory, &Refused::unreadable(why), false);
                    directory.front.responses.add(response.status);
                    return self.send(response, body, Manner::default()).await.map(|_| None);
                }
            };
            let (mut busy, manner) = (Busy::new(client), Manner::of(&request, stays));
            let (response, body) = self.exchange(directory, client, request).await?;
            busy.answered();
            if let Answer::Switched(switched) = body {
                self.wire().out.response(&response, None, false);
                return poll_fn(|cx| self.wire().poll_flush(cx)).await.map(|()| Some(switched));
            }
            if !self.send(response, body, manner).await? || !self.finish_upload().await {
                return Ok(None);
            }
        }
    }

    /// Forwards a request, failing if the client disconnects meanwhile.
    async fn exchange(
        self: &Arc<Connection>,
        directory: &Arc<Directory>,
        client: &Arc<ClientSide>,
        request: Request,
    ) -> io::Result<(Response, Answer)> {
        let takes_hints = request.version > Version::HTTP_10;
        let (mut upload, mut patience) = (Upload::Nothing, None);
        if request.has_body() {
            let expects = takes_hints && request.fields.has_word(Name::Expect, "100-continue");
            let wire = &mut *self.wire();
            (wire.wanted, wire.expects) = (true, expects);
            upload = Upload::Http1(Incoming(self.clone()));
            // The instance may never send `100 Continue`.
            patience = expects.then(|| Box::pin(sleep(PATIENCE)));
        }
        let hints = takes_hints.then_some(&**self);
        let mut answer = pin!(exchange(directory, client, request, upload, hints));
        poll_fn(|cx| {
            if let Poll::Ready(answer) = answer.as_mut().poll(cx) {
                return Poll::Ready(Ok(answer));
            }
            if patience.take_if(|patience| patience.as_mut().poll(cx).is_ready()).is_some() {
                self.hint(&Response::new(StatusCode::CONTINUE));
            }
            let wire = &mut *self.wire();
            let _ = wire.poll_flush(cx)?;
            wire.listen(cx)?;
            Poll::Pending
        })
        .await
    }

    /// Writes a response head. Returns whether a body follows and whether to keep the connection
    /// alive.
    fn begin(&self, mut response: Response, length: Option<u64>, manner: Manner) -> (bool, bool) {
        let wire = &mut *self.wire();
        let is_bare = response.is_bare(manner.asks_for_head);
        let fields = &mut response.fields;
        // A client that got no `100 Continue` may or may not send its body.
        let is_unclear = std::mem::take(&mut wire.expects) || wire.inbox.is_broken();
        let stays = manner.stays
            && !is_unclear
            && !wire.stream.client.is_closing()
            && !fields.has_word(Name::Connection, "close")
            && (is_bare || length.is_some() || !manner.is_old);
        if !stays && !fields.has_word(Name::Connection, "close") {
            fields.add(Name::Connection, "close");
        } else if stays && manner.is_old {
            fields.add(Name::Connection, "keep-alive");
        }
        if !fields.has(Name::Date) {
            fields.add(Name::Date, httpdate::fmt_http_date(SystemTime::now()));
        }
        // A response to HEAD keeps the length that its body would have.
        if !is_bare || response.status == StatusCode::NO_CONTENT {
            fields.remove(Name::ContentLength);
        }
        let chunked = !is_bare && length.is_none() && !manner.is_old;
        wire.out.response(&response, length.filter(|length| !is_bare || *length > 0), chunked);
        (!is_bare, stays)
    }

    /// Sends a response and returns whether to keep the connection alive.
    async fn send(&self, response: Response, body: Answer, manner: Manner) -> io::Result<bool> {
        let (has_body, mut stays) = self.begin(response, body.size_hint().exact(), manner);
        let mut body = Some(body).filter(|body| has_body && !body.is_end_stream());
        poll_fn(|cx| {
            loop {
                let mut waits = false;
                while let Some(rest) = body.as_mut().filter(|_| self.wire().out.has_room()) {
                    let Poll::Ready(frame) = Pin::new(&mut *rest).poll_frame(cx) else {
                        waits = true;
                        break;
                    };
                    let is_last = frame.is_none() || rest.is_end_stream();
                    match frame {
                        // Closing the connection mid-message signals the error to the client.
                        Some(Err(_)) => {
                            (body, stays) = (None, false);
                            break;
                        }
                        Some(Ok(frame)) if frame.is_data() || manner.takes_trailers => {
                            self.wire().out.frame(frame);
                        }
                        _ => {}
                    }
                    if is_last {
                        body = None;
                        self.wire().out.end();
                    }
                }
                let wire = &mut *self.wire();
                match wire.poll_flush(cx)? {
                    Poll::Ready(()) if body.is_none() => return Poll::Ready(Ok(stays)),
                    Poll::Ready(()) if !waits => {}
                    _ => {
                        return wire
                            .listen(cx)
                            .map_or_else(|e| Poll::Ready(Err(e)), |()| Poll::Pending);
                    }
                }
            }
        })
        .await
    }

    /// Drains the rest of the request body and returns whether it ended.
    async fn finish_upload(&self) -> bool {
        if !self.wire().inbox.is_at_end() {
            // Boxed because this is rare and its timers are large.
            Box::pin(read_on(|cx| {
                let wire = &mut *self.wire();
                wire.inbox
                    .poll_frame(&mut wire.stream, cx)
                    .map(|frame| matches!(frame, Some(Ok(_))))
            }))
            .await;
        }
        self.wire().inbox.is_at_end()
    }
}
