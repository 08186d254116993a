//! Detects the HTTP version from a connection's first bytes.

use crate::authority::Beginning;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// The HTTP/2 connection preface (RFC 9113, section 3.4), which matches no HTTP/1.1 method.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The read size until the first request has arrived.
const PIECE: usize = 1 << 10;

/// A connection that replays the bytes consumed by protocol detection.
pub(crate) struct Begun<S> {
    first: Vec<u8>,
    given: usize,
    /// The `:authority` filter, until the first HTTP/2 request has arrived.
    beginning: Option<Beginning>,
    stream: S,
}

/// Reads until it is known whether the client speaks HTTP/2. Returns `None` if the client
/// disconnects first.
pub(crate) async fn begin<S: AsyncRead + Unpin>(
    mut stream: S,
) -> io::Result<Option<(Begun<S>, bool)>> {
    let mut first = Vec::with_capacity(PREFACE.len());
    while PREFACE.starts_with(&first) && first.len() < PREFACE.len() {
        let mut more = [0; PREFACE.len()];
        let count = stream.read(&mut more[..PREFACE.len() - first.len()]).await?;
        if count == 0 {
            return Ok(None);
        }
        first.extend_from_slice(&more[..count]);
    }
    let http2 = first == PREFACE;
    let beginning = http2.then(Beginning::default);
    Ok(Some((Begun { first, given: 0, beginning, stream }, http2)))
}

impl<S: AsyncRead + Unpin> AsyncRead for Begun<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let begun = &mut *self;
        loop {
            if begun.given < begun.first.len() {
                let count = buffer.remaining().min(begun.first.len() - begun.given);
                buffer.put_slice(&begun.first[begun.given..begun.given + count]);
                begun.given += count;
                return Poll::Ready(Ok(()));
            }
            (begun.first, begun.given) = (Vec::new(), 0);
            let Some(beginning) = &mut begun.beginning else {
                return Pin::new(&mut begun.stream).poll_read(cx, buffer);
            };
            let mut more = [0; PIECE];
            let mut piece = ReadBuf::new(&mut more);
            ready!(Pin::new(&mut begun.stream).poll_read(cx, &mut piece))?;
            if piece.filled().is_empty() {
                begun.first = begun.beginning.take().map(Beginning::rest).unwrap_or_default();
            } else if beginning.feed(piece.filled(), &mut begun.first) {
                begun.beginning = None;
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Begun<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
