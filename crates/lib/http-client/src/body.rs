//! The body of every request, and bounded reading of responses.

use crate::{BoxError, BoxFuture, brief_error_chain};
use bytes::Bytes;
use http::Response;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Either, Full, LengthLimitError, Limited};
use hyper::body::{Frame, Incoming, SizeHint};
use std::pin::Pin;
use std::task::{Context, Poll};

/// The body of a request.
pub struct Body(Either<Full<Bytes>, UnsyncBoxBody<Bytes, BoxError>>);

impl Body {
    pub fn empty() -> Body {
        Body::full(Bytes::new())
    }

    /// Returns a body that is in memory.
    pub fn full(bytes: Bytes) -> Body {
        Body(Either::Left(Full::new(bytes)))
    }

    /// Wraps another body, and keeps its length if that is known.
    pub fn stream<B>(body: B) -> Body
    where
        B: hyper::body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        Body(Either::Right(body.map_err(Into::into).boxed_unsync()))
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Pin::new(&mut self.0).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

/// Reads a body, and fails if it exceeds `limit` bytes.
pub fn read_limited(body: Incoming, limit: usize) -> BoxFuture<'static, Result<Bytes, BoxError>> {
    Box::pin(async move { Ok(Limited::new(body, limit).collect().await?.to_bytes()) })
}

/// Like [`read_limited`], but keeps the head, and describes a failure for the user.
pub fn read_response(
    response: Response<Incoming>,
    limit: usize,
) -> BoxFuture<'static, Result<Response<Bytes>, String>> {
    Box::pin(async move {
        let (head, body) = response.into_parts();
        match read_limited(body, limit).await {
            Ok(body) => Ok(Response::from_parts(head, body)),
            Err(e) if e.is::<LengthLimitError>() => {
                Err(format!("body size limit exceeded: more than {limit} bytes"))
            }
            Err(e) => Err(format!("cannot read the response: {}", brief_error_chain(&*e))),
        }
    })
}
