//! Streaming HTTP bodies.

use crate::error::S3Result;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use synod_http::BoxError;
use tokio::sync::mpsc::{self, Receiver, Sender};

/// A body that is produced while it is sent.
pub struct StreamBody {
    /// The producer, unless it runs in another task.
    producer: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    /// The prefetched first chunk.
    first: Option<Bytes>,
    chunks: Receiver<S3Result<Bytes>>,
    /// The remaining length in bytes, if known.
    remaining: Option<u64>,
}

impl StreamBody {
    /// Creates a body that another task feeds.
    pub fn from_channel(chunks: Receiver<S3Result<Bytes>>) -> StreamBody {
        StreamBody { producer: None, first: None, chunks, remaining: None }
    }

    /// Creates a body that `produce` feeds. The consumer polls `produce` inline and on demand, so the
    /// data is still in the CPU cache when it is sent.
    pub fn from_producer<F: Future<Output = ()> + Send + 'static>(
        length: Option<u64>,
        produce: impl FnOnce(Sender<S3Result<Bytes>>) -> F,
    ) -> StreamBody {
        let (sender, chunks) = mpsc::channel(1);
        StreamBody {
            producer: Some(Box::pin(produce(sender))),
            first: None,
            chunks,
            remaining: length,
        }
    }

    /// Prefetches the first chunk, so that an early failure can still become an error response.
    pub async fn prefetch(&mut self) -> S3Result<()> {
        self.first = self.next().await.transpose()?;
        Ok(())
    }

    /// Returns the next chunk, or `None` at the end.
    pub async fn next(&mut self) -> Option<S3Result<Bytes>> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<S3Result<Bytes>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(first)));
        }
        if let Poll::Ready(chunk @ Some(_)) = self.chunks.poll_recv(cx) {
            return Poll::Ready(chunk);
        }
        if self.producer.as_mut().is_some_and(|producer| producer.as_mut().poll(cx).is_ready()) {
            self.producer = None;
        }
        self.chunks.poll_recv(cx)
    }
}

impl http_body::Body for StreamBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Poll::Ready(match (ready!(self.poll_next(cx)), self.remaining) {
            (Some(Ok(data)), left) => {
                self.remaining = left.map(|left| left.saturating_sub(data.len() as u64));
                Some(Ok(Frame::data(data)))
            }
            // Abort the connection: a truncated response must not look complete.
            (Some(Err(e)), _) => Some(Err(e.into())),
            (None, Some(1..)) => Some(Err("the body ended too early".into())),
            (None, _) => None,
        })
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
