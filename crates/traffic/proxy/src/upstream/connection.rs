//! An HTTP/1.1 connection to an instance. It carries one request at a time and is driven by the
//! requesting task.

use crate::body::RequestBody;
use crate::headers;
use crate::http1::server::Connection;
use crate::http1::{MessageReader, MessageWriter};
use crate::message::{Request, Response};
use crate::upstream::stream::InstanceStream;
use bytes::Bytes;
use http::Method;
use http_body::{Body, Frame};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{Error, ErrorKind, Result};
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::AsyncWrite;
use tokio::time::{Instant, Sleep, sleep};

/// Maximum body bytes buffered for replay in case the instance never read them.
const REPLAY_BYTES_MAX: usize = 256 << 10;
/// Maximum 1xx responses per request.
const INTERIM_MAX: usize = 1_000;

/// An upstream HTTP/1.1 connection.
pub(crate) struct Http1Connection {
    stream: InstanceStream,
    reader: MessageReader,
    writer: MessageWriter,
    /// Total bytes sent.
    sent: u64,
    /// The peer reset the connection.
    was_reset: bool,
    /// TLS may still hold written bytes.
    is_flushing: bool,
    /// Shared by all requests, because resetting a timer is much cheaper than creating one.
    timer: Pin<Box<Sleep>>,
    current: RequestState,
}

/// The state of the current request.
struct RequestState {
    /// Bytes sent before this request.
    sent_before: u64,
    is_head: bool,
    /// The unsent body, its declared remaining length, and the time of its last progress.
    upload: Option<RequestBody>,
    remaining: u64,
    last_progress: Instant,
    /// Replay buffer and its size; `None` once the body cannot be replayed.
    replay: Option<(VecDeque<Bytes>, usize)>,
    /// The client aborted the body or sent a malformed one.
    lost_client: bool,
    interim: usize,
    /// Whether the connection is kept alive after the response.
    keep_alive: bool,
}

impl RequestState {
    fn new(sent_before: u64) -> RequestState {
        RequestState {
            sent_before,
            is_head: false,
            upload: None,
            remaining: 0,
            last_progress: Instant::now(),
            replay: Some(Default::default()),
            lost_client: false,
            interim: 0,
            keep_alive: false,
        }
    }

    /// Polls for the next request body frame. A truncated body must not look complete to the
    /// instance.
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>>> {
        let Some(upload) = &mut self.upload else { return Poll::Ready(Ok(None)) };
        let frame = match ready!(Pin::new(upload).poll_frame(cx)) {
            None if self.remaining > 0 => {
                Err(Error::other("the request body is shorter than its Content-Length"))
            }
            frame => frame.transpose(),
        };
        match &frame {
            Ok(Some(frame)) => self.buffer_for_replay(frame),
            ended => {
                self.upload = None;
                self.lost_client = ended.is_err();
            }
        }
        Poll::Ready(frame)
    }

    fn buffer_for_replay(&mut self, frame: &Frame<Bytes>) {
        self.last_progress = Instant::now();
        self.remaining =
            self.remaining.saturating_sub(frame.data_ref().map_or(0, Bytes::len) as u64);
        self.replay = self.replay.take().and_then(|(mut replay, bytes)| {
            let data = frame.data_ref()?;
            let bytes = bytes + data.len();
            if !data.is_empty() {
                replay.push_back(data.clone());
            }
            (bytes <= REPLAY_BYTES_MAX).then_some((replay, bytes))
        });
    }
}

impl Http1Connection {
    pub fn new(stream: InstanceStream) -> Box<Http1Connection> {
        Box::new(Http1Connection {
            stream,
            reader: Default::default(),
            writer: Default::default(),
            sent: 0,
            was_reset: false,
            is_flushing: false,
            timer: Box::pin(sleep(Duration::ZERO)),
            current: RequestState::new(0),
        })
    }

    /// Returns whether the instance has neither closed the connection nor sent unsolicited data.
    pub fn is_usable(&mut self) -> bool {
        self.stream.is_silent()
    }

    /// Returns the client whose address the instance sees.
    pub fn visitor(&self) -> Option<IpAddr> {
        self.stream.visitor
    }

    /// Returns the buffered input and the stream, for a protocol upgrade.
    pub fn into_parts(self) -> (MessageReader, InstanceStream) {
        (self.reader, self.stream)
    }

    /// Queues a request, which is sent while its response is polled.
    pub fn send_request(&mut self, request: &Request, body: RequestBody) {
        self.writer.request(request);
        self.current = RequestState {
            is_head: request.method == Method::HEAD,
            upload: Some(body).filter(|_| request.has_body()),
            remaining: request.length.unwrap_or(0),
            ..RequestState::new(self.sent)
        };
    }

    /// Waits for the response head, forwarding 1xx responses to `interim_to`. Returns `None` if `timeout`
    /// passes without a response or upload progress.
    pub async fn read_response(
        &mut self,
        timeout: Duration,
        interim_to: Option<&Connection>,
    ) -> Option<Result<Response>> {
        poll_fn(|cx| {
            if let Poll::Ready(response) = self.poll_response(cx, interim_to) {
                return Poll::Ready(Some(response));
            }
            let due = self.current.last_progress + timeout;
            if self.timer.deadline() != due {
                self.timer.as_mut().reset(due);
            }
            self.timer.as_mut().poll(cx).map(|()| None)
        })
        .await
    }

    /// Returns whether the client caused the request to fail.
    pub fn has_lost_client(&self) -> bool {
        self.current.lost_client
    }

    /// Returns the body for a retry if the instance certainly read none of the request. An instance
    /// may close a pooled connection just as it is reused, and its kernel then acknowledges nothing
    /// more. A reset proves nothing, since data may have been read but not yet acknowledged.
    pub fn into_unsent_body(mut self) -> Option<RequestBody> {
        let before = self.current.sent_before;
        let is_unacked = || {
            let is_silent = !self.was_reset && self.reader.buffered().is_empty();
            before > 0
                && is_silent
                && self.stream.bytes_acked().is_some_and(|acked| acked <= before)
        };
        let is_unread = self.stream.is_plain() && (self.sent == before || is_unacked());
        let (replay, _) = self.current.replay.take().filter(|_| is_unread)?;
        let rest = self.current.upload.take().unwrap_or(RequestBody::Empty);
        Some(if replay.is_empty() { rest } else { RequestBody::Replay(replay, Box::new(rest)) })
    }

    /// Sends the available data; ready once the whole request is written.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        loop {
            let mut is_pending = false;
            while !is_pending && self.current.upload.is_some() && self.writer.has_capacity() {
                match self.current.poll_frame(cx)? {
                    Poll::Pending => is_pending = true,
                    Poll::Ready(Some(frame)) => self.writer.frame(frame),
                    Poll::Ready(None) => self.writer.end(),
                }
            }
            let flushed = self.writer.poll_flush(&mut self.stream, cx, &mut self.sent);
            self.is_flushing = flushed.is_pending();
            ready!(flushed).map_err(|e| self.record_reset(e))?;
            match self.current.upload {
                None => return Poll::Ready(Ok(())),
                Some(_) if is_pending => return Poll::Pending,
                Some(_) => {}
            }
        }
    }

    /// Remembers a reset. The kernel reports it only once, and later reads see a normal EOF.
    fn record_reset(&mut self, e: Error) -> Error {
        self.was_reset |= e.kind() == ErrorKind::ConnectionReset;
        e
    }

    fn poll_response(
        &mut self,
        cx: &mut Context<'_>,
        interim_to: Option<&Connection>,
    ) -> Poll<Result<Response>> {
        // An instance may reject a long body early and close, and that response counts. After a
        // write error, the received data can still be read up to EOF.
        let send_error = match self.poll_send(cx) {
            Poll::Ready(Err(e)) if self.current.lost_client => return Poll::Ready(Err(e)),
            Poll::Ready(Err(e)) => Some(e),
            _ => None,
        };
        loop {
            let unreadable = |reason| Error::other(format!("invalid response: {reason}"));
            match self.reader.response(self.current.is_head).map_err(unreadable)? {
                Some((mut response, _)) if response.is_interim() => {
                    self.current.interim += 1;
                    if self.current.interim > INTERIM_MAX {
                        return Poll::Ready(Err(Error::other("too many interim responses")));
                    }
                    headers::rewrite_response(&mut response);
                    interim_to.inspect(|client| client.send_interim(&response));
                    continue;
                }
                Some((response, keep_alive)) => {
                    (self.current.keep_alive, self.current.replay) = (keep_alive, None);
                    return Poll::Ready(Ok(response));
                }
                None => {}
            }
            let filled = ready!(self.reader.poll_fill(&mut self.stream, cx));
            if filled.map_err(|e| self.record_reset(e))? == 0 {
                let closed = || {
                    Error::other(
                        "the instance closed the connection before the response was complete",
                    )
                };
                return Poll::Ready(Err(send_error.unwrap_or_else(closed)));
            }
        }
    }

    /// Returns the remaining length of the response body, if known.
    pub fn length(&self) -> Option<u64> {
        self.reader.length()
    }

    /// Polls for the next response body frame.
    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>>>> {
        // The upload may still be in progress. If it fails, the response is still valid.
        if !self.is_sent()
            && let Poll::Ready(Err(_)) = self.poll_send(cx)
        {
            (self.writer, self.current.upload, self.current.keep_alive) = Default::default();
            // The instance may be waiting for the rest. Shutdown fails only on a closed connection.
            let _ = Pin::new(&mut self.stream).poll_shutdown(cx);
        }
        self.reader.poll_frame(&mut self.stream, cx)
    }

    fn is_sent(&self) -> bool {
        self.current.upload.is_none() && self.writer.is_empty() && !self.is_flushing
    }

    /// Returns whether the connection can take another request.
    pub fn is_reusable(&self) -> bool {
        let is_read = self.reader.is_at_end() && self.reader.buffered().is_empty();
        self.current.keep_alive && self.is_sent() && is_read
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fields::Fields;
    use http::{StatusCode, Version};
    use http_body_util::BodyExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    fn plain(stream: TcpStream) -> Box<Http1Connection> {
        Http1Connection::new(synod_tls::Stream::Plain(stream).into())
    }

    fn request(method: Method, length: u64) -> Request {
        let target = "/a?b".to_owned();
        let fields = Fields::from_pairs(&[("host", "x")]);
        let version = Version::HTTP_11;
        let length = Some(length);
        Request { method, target, authority: None, version, fields, length }
    }

    async fn exchange(
        connection: &mut Http1Connection,
        request: &Request,
        body: RequestBody,
    ) -> Result<Response> {
        connection.send_request(request, body);
        connection.read_response(Duration::from_secs(60), None).await.unwrap()
    }

    /// Sends a request to a server that replies with these bytes in pieces and optionally closes.
    /// Returns the status, body, trailer count, and whether the connection is reusable.
    async fn read_scripted_response(
        method: Method,
        response: &[u8],
        piece: usize,
        closes: bool,
    ) -> Result<(StatusCode, Vec<u8>, usize, bool)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let response = response.to_vec();
        let server = synod_task::spawn(async move {
            let (mut stream, _) = listener.accept().await?;
            let mut request = vec![0; 1_000];
            let count = stream.read(&mut request).await?;
            for piece in response.chunks(piece) {
                stream.write_all(piece).await?;
                tokio::task::yield_now().await;
            }
            if !closes {
                // Wait until the client has read everything.
                let _ = stream.read(&mut request[count..]).await;
            }
            Ok::<_, Error>(String::from_utf8_lossy(&request[..count]).into_owned())
        });
        let mut connection = plain(TcpStream::connect(address).await?);
        let status =
            exchange(&mut connection, &request(method, 0), RequestBody::Empty).await?.status;
        let mut bytes = Vec::new();
        let mut trailers = 0;
        while let Some(frame) = poll_fn(|cx| connection.poll_frame(cx)).await {
            match frame?.into_data() {
                Ok(data) => bytes.extend(data),
                Err(frame) => trailers += frame.into_trailers().map_or(0, |t| t.len()),
            }
        }
        let keep_alive = connection.is_reusable();
        drop(connection);
        let request = server.await.map_err(Error::other)??;
        assert!(request.contains(" /a?b HTTP/1.1\r\nhost: x\r\n\r\n"), "{request}");
        Ok((status, bytes, trailers, keep_alive))
    }

    #[tokio::test]
    async fn response_body_ends_according_to_its_framing() {
        let chunks: &[u8] =
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3;x=y\r\nabc\r\n\
                       A\r\n0123456789\r\n0\r\nx-sum: 1\r\n\r\n";
        let interim: &[u8] = b"HTTP/1.1 103 Early Hints\r\nlink: x\r\n\r\nHTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
        type Case = (&'static [u8], bool, &'static [u8], usize, bool);
        let cases: [Case; 7] = [
            (b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok", false, b"ok", 0, true),
            (chunks, false, b"abc0123456789", 1, true),
            (interim, false, b"ok", 0, true),
            (
                b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 2\r\n\r\nok",
                true,
                b"ok",
                0,
                false,
            ),
            (b"HTTP/1.1 200 OK\r\nempty:\r\n\r\nall of it", true, b"all of it", 0, false),
            (b"HTTP/1.0 200 OK\r\ncontent-length: 0\r\n\r\n", true, b"", 0, false),
            (b"HTTP/1.1 204 No Content\r\n\r\n", false, b"", 0, true),
        ];
        for (response, closes, body, trailers, keep_alive) in cases {
            for piece in [1, 7, 10_000] {
                let found =
                    read_scripted_response(Method::GET, response, piece, closes).await.unwrap();
                let expected = (found.0, body.to_vec(), trailers, keep_alive);
                assert_eq!(found, expected, "{}", String::from_utf8_lossy(response));
            }
        }
        let head = b"HTTP/1.1 200 OK\r\ncontent-length: 200\r\n\r\n";
        let found = read_scripted_response(Method::HEAD, head, 99, false).await.unwrap();
        assert_eq!((found.1.len(), found.3), (0, true));
    }

    /// Sends a second request on a connection that the server closes after the first response,
    /// either before or after reading part of the second request. The close is optionally a TCP
    /// reset.
    async fn reuse_connection(reads: bool, resets: bool) -> (Result<()>, Option<usize>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = synod_task::spawn(async move {
            let (mut stream, _) = listener.accept().await?;
            for _ in 0..=u8::from(reads) {
                let _ = stream.read(&mut [0; 1_000]).await?;
                stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await?;
                if reads {
                    // Read the second request without responding.
                    let _ = stream.read(&mut [0; 10]).await?;
                    if resets {
                        stream.set_zero_linger()?;
                    }
                    break;
                }
            }
            Ok::<_, Error>(())
        });
        let mut connection = plain(TcpStream::connect(address).await.unwrap());
        exchange(&mut connection, &request(Method::POST, 0), RequestBody::Empty).await.unwrap();
        assert!(connection.is_reusable());
        if !reads {
            server.await.expect("no panic").unwrap();
        }
        let body = RequestBody::Replay(
            [Bytes::from_static(b"hello")].into(),
            Box::new(RequestBody::Empty),
        );
        match exchange(&mut connection, &request(Method::POST, 5), body).await {
            Ok(_) => (Ok(()), None),
            Err(error) => {
                let left = connection.into_unsent_body().map(|unsent| unsent.collect());
                let left = match left {
                    Some(left) => Some(left.await.unwrap().to_bytes().len()),
                    None => None,
                };
                (Err(error), left)
            }
        }
    }

    #[tokio::test]
    async fn provably_unread_request_is_returned_for_retry() {
        for _ in 0..20 {
            let (done, left) = reuse_connection(false, false).await;
            assert_eq!(
                (done.is_err(), left),
                (true, Some(5)),
                "the resolution was still in flight"
            );
            for resets in [false, true] {
                let (done, left) = reuse_connection(true, resets).await;
                assert_eq!((done.is_err(), left), (true, None), "it may have worked on it");
            }
        }
    }

    #[tokio::test]
    async fn ambiguous_or_truncated_responses_are_errors() {
        let cases: [&[u8]; 8] = [
            b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nok",
            b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\ncontent-length: 3\r\n\r\nok",
            b"HTTP/1.1 200 OK\r\ncontent-length: +2\r\n\r\nok",
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok!\r\n0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nx\r\n",
            b"SSH-2.0-x\r\n",
            b"",
        ];
        for response in cases {
            let found = read_scripted_response(Method::GET, response, 10_000, true).await;
            assert!(found.is_err(), "{}: {found:?}", String::from_utf8_lossy(response));
        }
    }
}
