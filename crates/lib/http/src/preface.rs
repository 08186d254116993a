//! Detects the HTTP version from a connection's first bytes.

use crate::authority::AuthorityFilter;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// The HTTP/2 connection preface (RFC 9113, section 3.4), which matches no HTTP/1.1 method.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The read size until the first request has arrived.
const READ_BYTES: usize = 1 << 10;

/// A connection that replays the bytes consumed by protocol detection.
pub(crate) struct SniffedStream<S> {
    buffered: Vec<u8>,
    offset: usize,
    /// The `authority` filter, until the first HTTP/2 request has arrived.
    filter: Option<AuthorityFilter>,
    stream: S,
}

/// Reads until it is known whether the client speaks HTTP/2. Returns `None` if the client
/// disconnects first.
pub(crate) async fn sniff_protocol<S: AsyncRead + Unpin>(
    mut stream: S,
) -> io::Result<Option<(SniffedStream<S>, bool)>> {
    let mut buffered = Vec::with_capacity(PREFACE.len());
    while PREFACE.starts_with(&buffered) && buffered.len() < PREFACE.len() {
        let mut buffer = [0; PREFACE.len()];
        let count = stream.read(&mut buffer[..PREFACE.len() - buffered.len()]).await?;
        if count == 0 {
            return Ok(None);
        }
        buffered.extend_from_slice(&buffer[..count]);
    }
    let http2 = buffered == PREFACE;
    let filter = http2.then(AuthorityFilter::default);
    Ok(Some((SniffedStream { buffered, offset: 0, filter, stream }, http2)))
}

impl<S: AsyncRead + Unpin> AsyncRead for SniffedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        loop {
            if this.offset < this.buffered.len() {
                let count = buffer.remaining().min(this.buffered.len() - this.offset);
                buffer.put_slice(&this.buffered[this.offset..this.offset + count]);
                this.offset += count;
                return Poll::Ready(Ok(()));
            }
            (this.buffered, this.offset) = (Vec::new(), 0);
            let Some(filter) = &mut this.filter else {
                return Pin::new(&mut this.stream).poll_read(cx, buffer);
            };
            let mut scratch = [0; READ_BYTES];
            let mut chunk = ReadBuf::new(&mut scratch);
            ready!(Pin::new(&mut this.stream).poll_read(cx, &mut chunk))?;
            if chunk.filled().is_empty() {
                this.buffered =
                    this.filter.take().map(AuthorityFilter::into_buffered).unwrap_or_default();
            } else if filter.feed(chunk.filled(), &mut this.buffered) {
                this.filter = None;
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SniffedStream<S> {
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
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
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
