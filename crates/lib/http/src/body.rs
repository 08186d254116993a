//! Response bodies, and bounded reading of request bodies.

use bytes::{Bytes, BytesMut};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};

use crate::listen::BODY_IDLE_TIMEOUT;

/// The minimum average rate of a request body, in bytes per second. A trickling client would hold
/// memory indefinitely.
const MIN_BYTES_PER_SECOND: u64 = 1_000;
/// The limits for draining a rejected request's body.
const DRAIN_BYTES_MAX: usize = 64 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The error type of a body stream.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A response body.
pub enum Body {
    /// One chunk and optional trailers. This covers most responses without boxing.
    Full(Option<Bytes>, Option<HeaderMap>),
    /// A streamed body.
    Stream(UnsyncBoxBody<Bytes, BoxError>),
}

impl Body {
    pub fn empty() -> Body {
        Body::Full(None, None)
    }

    /// Wraps another body as a stream.
    pub fn stream<B>(body: B) -> Body
    where
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        Body::Stream(body.map_err(Into::into).boxed_unsync())
    }
}

/// Builds a response with the content type `content_type`.
pub fn respond(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Body>,
) -> Response<Body> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

impl<T: Into<Bytes>> From<T> for Body {
    fn from(data: T) -> Body {
        Body::Full(Some(data.into()).filter(|data| !data.is_empty()), None)
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.get_mut() {
            Body::Stream(body) => Pin::new(body).poll_frame(cx),
            Body::Full(data, trailers) => Poll::Ready(match data.take() {
                Some(data) => Some(Ok(Frame::data(data))),
                None => trailers.take().map(|trailers| Ok(Frame::trailers(trailers))),
            }),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Body::Stream(body) => body.is_end_stream(),
            Body::Full(data, trailers) => data.is_none() && trailers.is_none(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Stream(body) => body.size_hint(),
            Body::Full(data, None) => {
                SizeHint::with_exact(data.as_ref().map_or(0, Bytes::len) as u64)
            }
            Body::Full(..) => SizeHint::default(),
        }
    }
}

/// An error from reading a request body.
#[derive(Debug)]
pub enum BodyError {
    /// The body exceeds this many bytes.
    TooLarge(usize),
    /// The body stalled for [`BODY_IDLE_TIMEOUT`], or fell below the minimum rate.
    TimedOut,
    /// The connection closed, or the data was not valid HTTP.
    Broken(hyper::Error),
}

impl fmt::Display for BodyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BodyError::TooLarge(max_bytes) => {
                write!(f, "the request body exceeds the limit of {max_bytes} bytes")
            }
            BodyError::TimedOut => {
                let seconds = BODY_IDLE_TIMEOUT.as_secs();
                write!(
                    f,
                    "timed out reading the request body: too little data arrived in {seconds} s"
                )
            }
            BodyError::Broken(e) => write!(f, "cannot read the request: {e}"),
        }
    }
}

impl From<BodyError> for Response<Body> {
    fn from(reason: BodyError) -> Response<Body> {
        let mut response = Response::new(Body::from(format!("{reason}\n")));
        *response.status_mut() = match reason {
            BodyError::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            BodyError::TimedOut => StatusCode::REQUEST_TIMEOUT,
            BodyError::Broken(_) => StatusCode::BAD_REQUEST,
        };
        response
    }
}

/// A tracker of a body's progress that times out stalled or slow clients.
pub struct BodyProgress {
    started: Instant,
    bytes: u64,
}

impl Default for BodyProgress {
    fn default() -> BodyProgress {
        BodyProgress { started: Instant::now(), bytes: 0 }
    }
}

impl BodyProgress {
    /// Returns the timeout for the next frame.
    fn next_timeout(&self) -> Duration {
        let time_budget =
            BODY_IDLE_TIMEOUT + Duration::from_secs(self.bytes / MIN_BYTES_PER_SECOND);
        time_budget.saturating_sub(self.started.elapsed()).min(BODY_IDLE_TIMEOUT)
    }

    /// Returns the body's next frame, subject to the timeout.
    pub async fn next<B>(&mut self, body: &mut B) -> Result<Option<Frame<Bytes>>, BodyError>
    where
        B: http_body::Body<Data = Bytes, Error = hyper::Error> + Unpin,
    {
        // The frame is usually ready, so create the timer lazily.
        let mut timer: Option<Pin<Box<Sleep>>> = None;
        let frame = poll_fn(|cx| match Pin::new(&mut *body).poll_frame(cx) {
            Poll::Ready(frame) => Poll::Ready(Ok(frame)),
            Poll::Pending => {
                let timer = timer.get_or_insert_with(|| Box::pin(sleep(self.next_timeout())));
                timer.as_mut().poll(cx).map(|()| Err(BodyError::TimedOut))
            }
        });
        let frame = frame.await?.transpose().map_err(BodyError::Broken)?;
        self.bytes += frame.as_ref().and_then(Frame::data_ref).map_or(0, |data| data.len() as u64);
        Ok(frame)
    }
}

/// Reads a whole request body, subject to a limit of `max_bytes` bytes and to timeouts.
pub async fn read_body(mut body: Incoming, max_bytes: usize) -> Result<Bytes, BodyError> {
    if body.size_hint().lower() > max_bytes as u64 {
        drain_body(body).await;
        return Err(BodyError::TooLarge(max_bytes));
    }
    let mut first = Bytes::new();
    let mut buffer = BytesMut::new();
    let mut progress = BodyProgress::default();
    while let Some(frame) = progress.next(&mut body).await? {
        let Ok(data) = frame.into_data() else { continue };
        if first.len() + buffer.len() + data.len() > max_bytes {
            drop((first, buffer));
            drain_body(body).await;
            return Err(BodyError::TooLarge(max_bytes));
        }
        // Avoid copying a body that arrives in one chunk.
        if first.is_empty() && buffer.is_empty() {
            first = data;
        } else {
            buffer.extend_from_slice(&std::mem::take(&mut first));
            buffer.extend_from_slice(&data);
        }
    }
    Ok(if buffer.is_empty() { first } else { buffer.freeze() })
}

/// Drains a body within limits, since most clients read the response only after sending everything.
/// A body that is declared larger than the limit is not drained, so that its refusal is not
/// delayed.
pub async fn drain_body(mut body: impl http_body::Body<Data = Bytes> + Unpin) {
    if body.size_hint().lower() > DRAIN_BYTES_MAX as u64 {
        return;
    }
    let mut left = DRAIN_BYTES_MAX;
    let reading = async {
        while let Some(Ok(frame)) = body.frame().await {
            left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len));
            if left == 0 {
                return;
            }
        }
    };
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, reading).await;
}
