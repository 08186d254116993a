//! Streaming HTTP bodies.

use crate::error::Outcome;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use synod_http::BoxError;
use tokio::sync::mpsc::{self, Receiver, Sender};

/// A body that is produced while it is sent.
pub struct Pieces {
    /// The producer, unless it runs in another task.
    maker: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    /// The prefetched first chunk.
    first: Option<Bytes>,
    pieces: Receiver<Outcome<Bytes>>,
    /// The remaining length in bytes, if known.
    left: Option<u64>,
}

impl Pieces {
    /// Creates a body that another task feeds.
    pub fn of(pieces: Receiver<Outcome<Bytes>>) -> Pieces {
        Pieces { maker: None, first: None, pieces, left: None }
    }

    /// Creates a body that `make` feeds. The consumer polls `make` inline and on demand, so the
    /// data is still in the CPU cache when it is sent.
    pub fn made<F: Future<Output = ()> + Send + 'static>(
        length: Option<u64>,
        make: impl FnOnce(Sender<Outcome<Bytes>>) -> F,
    ) -> Pieces {
        let (sender, pieces) = mpsc::channel(1);
        Pieces { maker: Some(Box::pin(make(sender))), first: None, pieces, left: length }
    }

    /// Prefetches the first chunk, so that an early failure can still become an error response.
    pub async fn begin(&mut self) -> Outcome<()> {
        self.first = self.next().await.transpose()?;
        Ok(())
    }

    /// Returns the next chunk, or `None` at the end.
    pub async fn next(&mut self) -> Option<Outcome<Bytes>> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Outcome<Bytes>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(first)));
        }
        if let Poll::Ready(piece @ Some(_)) = self.pieces.poll_recv(cx) {
            return Poll::Ready(piece);
        }
        if self.maker.as_mut().is_some_and(|maker| maker.as_mut().poll(cx).is_ready()) {
            self.maker = None;
        }
        self.pieces.poll_recv(cx)
    }
}

impl http_body::Body for Pieces {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Poll::Ready(match (ready!(self.poll_next(cx)), self.left) {
            (Some(Ok(data)), left) => {
                self.left = left.map(|left| left.saturating_sub(data.len() as u64));
                Some(Ok(Frame::data(data)))
            }
            // Abort the connection: a truncated response must not look complete.
            (Some(Err(e)), _) => Some(Err(e.into())),
            (None, Some(1..)) => Some(Err("the body ended too early".into())),
            (None, _) => None,
        })
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
