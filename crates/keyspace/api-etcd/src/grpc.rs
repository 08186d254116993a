//! Minimal gRPC directly on HTTP/2, which bypasses tonic for the most frequent calls.
//!
//! Wire format: one flag byte (bit 0: compressed), a four-byte big-endian length, then the protobuf
//! message. The status is in the trailers.

use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::{Body as _, Frame};
use hyper::body::Incoming;
use prost::Message;
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use synod_http::{Body, BodyError, BodyProgress};
use tonic::{Code, Status};

/// Returns whether the request is uncompressed, which this module requires.
pub(crate) fn is_uncompressed<B>(request: &Request<B>) -> bool {
    request.headers().get("grpc-encoding").is_none_or(|e| e == "identity")
}

/// Returns whether the client wants an error instead of waiting for a leader.
pub(crate) fn requires_leader(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|v| v == "true")
}

/// Reads the single message of a unary call.
pub(crate) async fn read_message<I: Message + Default>(
    body: Incoming,
    bytes_max: usize,
) -> Result<I, Status> {
    let bytes = read_body(body, bytes_max + 5).await?;
    if bytes.len() < 5 {
        return Err(Status::internal("the gRPC message is shorter than its 5-byte header"));
    }
    if bytes[0] != 0 {
        return Err(Status::unimplemented("compressed messages need a grpc-encoding header"));
    }
    let length = u32::from_be_bytes([bytes[1], bytes[2], bytes[3], bytes[4]]) as usize;
    if length != bytes.len() - 5 {
        return Err(Status::internal("the gRPC message length does not match the body length"));
    }
    I::decode(bytes.slice(5..)).map_err(|e| Status::internal(format!("malformed protobuf: {e}")))
}

fn body_error(err: BodyError) -> Status {
    match err {
        BodyError::TimedOut => Status::deadline_exceeded(err.to_string()),
        err => Status::cancelled(err.to_string()),
    }
}

/// Collects a body, without copying if it arrives in one frame.
async fn read_body(mut body: Incoming, bytes_max: usize) -> Result<Bytes, Status> {
    let mut first: Option<Bytes> = None;
    let mut buffer = BytesMut::new();
    let mut progress = BodyProgress::default();
    while let Some(frame) = progress.next(&mut body).await.map_err(body_error)? {
        let Ok(data) = frame.into_data() else { continue };
        let so_far = buffer.len() + first.as_ref().map_or(0, Bytes::len);
        if so_far + data.len() > bytes_max {
            return Err(Status::resource_exhausted(format!(
                "grpc: received message larger than max ({} vs. {bytes_max})",
                so_far + data.len()
            )));
        }
        match first.take() {
            None if buffer.is_empty() => first = Some(data),
            None => buffer.extend_from_slice(&data),
            Some(before) => {
                buffer.extend_from_slice(&before);
                buffer.extend_from_slice(&data);
            }
        }
        if body.is_end_stream() {
            break;
        }
    }
    Ok(first.unwrap_or_else(|| buffer.freeze()))
}

async fn next_frame(body: &mut Incoming) -> Option<Result<Frame<Bytes>, hyper::Error>> {
    std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await
}

/// Encodes a message with gRPC's five-byte prefix.
pub(crate) fn encode_frame<O: Message>(message: O) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = BytesMut::with_capacity(length + 5);
    bytes.put_u8(0);
    bytes.put_u32(length as u32);
    // Cannot fail: the buffer is sized for the message.
    let _ = message.encode(&mut bytes);
    synod_kv_runtime::memory::count_until_sent(bytes.freeze())
}

/// Builds a successful response from one message encoded by [`encode_frame`].
pub(crate) fn ok_response(message: Bytes) -> Response<Body> {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    response(Body::Full(Some(message), Some(trailers)), None)
}

/// Builds a trailers-only response.
pub(crate) fn error_response(status: &Status) -> Response<Body> {
    let mut headers = HeaderMap::new();
    if status.add_header(&mut headers).is_err() {
        headers.insert("grpc-status", HeaderValue::from_static("13"));
    }
    response(Body::empty(), Some(headers))
}

fn response(body: Body, status: Option<HeaderMap>) -> Response<Body> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert("content-type", HeaderValue::from_static("application/grpc"));
    if let Some(status) = status {
        headers.extend(status);
    }
    response
}

/// A reader for the messages of a request stream.
pub(crate) struct MessageReader {
    body: Incoming,
    buffer: BytesMut,
    bytes_max: usize,
}

impl MessageReader {
    pub fn new(body: Incoming, bytes_max: usize) -> MessageReader {
        MessageReader { body, buffer: BytesMut::new(), bytes_max }
    }

    /// Returns the next message, or `None` at the end of the stream.
    pub async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        loop {
            if let Some(bytes) = self.split()? {
                let message = M::decode(bytes)
                    .map_err(|e| Status::internal(format!("malformed protobuf: {e}")))?;
                return Ok(Some(message));
            }
            match next_frame(&mut self.body).await {
                None => return Ok(None),
                Some(Err(e)) => return Err(Status::cancelled(e.to_string())),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.buffer.extend_from_slice(&data);
                    }
                }
            }
        }
    }

    fn split(&mut self) -> Result<Option<Bytes>, Status> {
        split_message(&mut self.buffer, self.bytes_max)
    }
}

/// Splits one complete message off the buffer.
fn split_message(b: &mut BytesMut, bytes_max: usize) -> Result<Option<Bytes>, Status> {
    if b.len() < 5 {
        return Ok(None);
    }
    let length = u32::from_be_bytes([b[1], b[2], b[3], b[4]]) as usize;
    if b[0] != 0 {
        return Err(Status::unimplemented("compressed messages are not supported on this stream"));
    }
    if length > bytes_max {
        return Err(Status::resource_exhausted(format!(
            "grpc: received message larger than max ({length} vs. {bytes_max})"
        )));
    }
    if b.len() < 5 + length {
        return Ok(None);
    }
    let _ = b.split_to(5);
    Ok(Some(b.split_to(length).freeze()))
}

/// Decodes all messages in a buffer, ignoring an incomplete one at the end.
pub fn split_messages<M: Message + Default>(mut b: BytesMut) -> Result<Vec<M>, Status> {
    let mut messages = Vec::new();
    while let Some(bytes) = split_message(&mut b, usize::MAX)? {
        let message =
            M::decode(bytes).map_err(|e| Status::internal(format!("malformed protobuf: {e}")))?;
        messages.push(message);
    }
    Ok(messages)
}

/// A stream of encoded messages; an error ends it with that status.
pub(crate) struct StreamBody {
    messages: Option<tokio::sync::mpsc::Receiver<Result<Bytes, Status>>>,
    trailers: Option<HeaderMap>,
    /// Whether to add gRPC's five-byte prefix to each message.
    framed: bool,
}

/// Size up to which messages are batched into one body frame.
const FRAME_BYTES: usize = 64 << 10;

impl StreamBody {
    /// Creates a body without gRPC framing or trailers, for JSON.
    pub fn unframed(messages: tokio::sync::mpsc::Receiver<Result<Bytes, Status>>) -> StreamBody {
        StreamBody { messages: Some(messages), trailers: None, framed: false }
    }

    fn end(&mut self, status: &Status) {
        let mut trailers = HeaderMap::new();
        if status.add_header(&mut trailers).is_err() {
            trailers.insert("grpc-status", HeaderValue::from_static("13"));
        }
        self.messages = None;
        self.trailers = self.framed.then_some(trailers);
    }
}

impl http_body::Body for StreamBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let mut out = BytesMut::new();
        while let Some(messages) = &mut self.messages {
            match messages.poll_recv(cx) {
                Poll::Ready(Some(Ok(message))) => {
                    out.reserve(message.len() + 5);
                    if self.framed {
                        out.put_u8(0);
                        out.put_u32(message.len() as u32);
                    }
                    out.put_slice(&message);
                    if out.len() >= FRAME_BYTES {
                        break;
                    }
                }
                Poll::Ready(Some(Err(status))) => self.end(&status),
                Poll::Ready(None) => self.end(&Status::new(Code::Ok, "")),
                Poll::Pending if out.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        if !out.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(out.freeze()))));
        }
        Poll::Ready(self.trailers.take().map(|t| Ok(Frame::trailers(t))))
    }
}

/// A response stream whose messages are produced as the body is polled. It needs no task and no
/// buffer.
pub(crate) struct PolledBody(Option<PolledResponses>);

/// A future for the next encoded response and the rest of the stream; `None` ends the stream.
pub(crate) struct PolledResponses(Pin<Box<dyn Future<Output = Option<NextResponse>> + Send>>);

type NextResponse = (Result<Bytes, Status>, PolledResponses);

impl PolledResponses {
    /// Wraps a future that yields the first response and the rest of the stream.
    pub fn new(
        next: impl Future<Output = Option<NextResponse>> + Send + 'static,
    ) -> PolledResponses {
        PolledResponses(Box::pin(next))
    }
}

impl http_body::Body for PolledBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let status = match &mut self.0 {
            None => return Poll::Ready(None),
            Some(next) => match next.0.as_mut().poll(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Some((Ok(message), rest))) => {
                    self.0 = Some(rest);
                    let mut out = BytesMut::with_capacity(message.len() + 5);
                    out.put_u8(0);
                    out.put_u32(message.len() as u32);
                    out.put_slice(&message);
                    return Poll::Ready(Some(Ok(Frame::data(out.freeze()))));
                }
                Poll::Ready(Some((Err(status), _))) => status,
                Poll::Ready(None) => Status::new(Code::Ok, ""),
            },
        };
        self.0 = None;
        let mut trailers = HeaderMap::with_capacity(2);
        if status.add_header(&mut trailers).is_err() {
            trailers.insert("grpc-status", HeaderValue::from_static("13"));
        }
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}

impl PolledBody {
    /// Wraps a response stream as a body.
    pub fn new(responses: PolledResponses) -> PolledBody {
        PolledBody(Some(responses))
    }
}

/// Builds a response that streams the channel's messages.
pub(crate) fn streaming_response(
    messages: tokio::sync::mpsc::Receiver<Result<Bytes, Status>>,
) -> Response<StreamBody> {
    let mut response =
        Response::new(StreamBody { messages: Some(messages), trailers: None, framed: true });
    response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
    response
}
