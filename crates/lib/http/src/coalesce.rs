//! Write coalescing for HTTP/2 connections.
//!
//! The `h2` crate flushes after every DATA frame of 256 bytes or more, so a connection with many
//! small responses makes one system call and one TCP segment for each. [`coalesce_writes`] collects
//! everything that one poll of the connection writes, and sends it when that poll ends. Nothing
//! waits for a timer, so a single request gains no latency.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum bytes buffered per connection.
const BUFFER_BYTES_MAX: usize = 64 << 10;
/// Writes of this size fill whole TCP segments, and are not copied.
const DIRECT_WRITE_BYTES: usize = 16 << 10;

/// A stream whose writes are buffered until its [`Flusher`] sends them.
pub struct CoalescingStream<S>(Arc<Mutex<Buffered<S>>>);

/// Sends what was written to a [`CoalescingStream`].
pub struct Flusher<S>(Arc<Mutex<Buffered<S>>>);

struct Buffered<S> {
    stream: S,
    buffer: Vec<u8>,
    /// The length of the buffer's prefix that the stream has accepted.
    sent: usize,
    /// Whether the stream may hold unflushed bytes of its own, as TLS does.
    needs_flush: bool,
}

/// Wraps `stream`. Run the connection that owns the result with [`Flusher::drive`].
pub fn coalesce_writes<S>(stream: S) -> (CoalescingStream<S>, Flusher<S>) {
    let buffered = Buffered { stream, buffer: Vec::new(), sent: 0, needs_flush: false };
    let shared = Arc::new(Mutex::new(buffered));
    (CoalescingStream(shared.clone()), Flusher(shared))
}

fn lock<S>(shared: &Mutex<Buffered<S>>) -> MutexGuard<'_, Buffered<S>> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<S: AsyncWrite + Unpin> Buffered<S> {
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.buffer.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.buffer[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.sent += written,
            }
        }
        // Free the memory, because most connections are idle most of the time.
        (self.buffer, self.sent) = (Vec::new(), 0);
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.needs_flush {
            ready!(self.poll_drain(cx))?;
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> Flusher<S> {
    /// Runs `connection`, and flushes after each poll. Fails if the stream does.
    pub async fn drive<F: Future>(&self, connection: F) -> io::Result<F::Output> {
        let mut connection = pin!(connection);
        let output = std::future::poll_fn(|cx| {
            let polled = connection.as_mut().poll(cx);
            match lock(&self.0).poll_flush(cx) {
                Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
                _ => polled.map(Ok),
            }
        })
        .await?;
        std::future::poll_fn(|cx| lock(&self.0).poll_flush(cx)).await?;
        Ok(output)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(&self.0).stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *lock(&self.0);
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        let is_direct = length >= DIRECT_WRITE_BYTES;
        if is_direct || this.buffer.len() + length > BUFFER_BYTES_MAX {
            ready!(this.poll_drain(cx))?;
        }
        this.needs_flush = true;
        if is_direct {
            return Pin::new(&mut this.stream).poll_write_vectored(cx, slices);
        }
        this.buffer.reserve(length);
        slices.iter().for_each(|slice| this.buffer.extend_from_slice(slice));
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does nothing: the [`Flusher`] flushes when the current poll of the connection ends.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *lock(&self.0);
        ready!(this.poll_flush(cx))?;
        Pin::new(&mut this.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    /// Records the size of each write.
    struct WriteSizes(Vec<usize>);

    impl AsyncWrite for WriteSizes {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0.push(bytes.len());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn each_poll_makes_one_write() {
        let (mut stream, flusher) = coalesce_writes(WriteSizes(Vec::new()));
        let connection = async {
            for responses in [10, 1] {
                for _ in 0..responses {
                    stream.write_all(&[0; 300]).await.unwrap();
                    stream.flush().await.unwrap();
                }
                tokio::task::yield_now().await;
            }
        };
        flusher.drive(connection).await.unwrap();
        assert_eq!(lock(&flusher.0).stream.0, [3_000, 300]);
    }

    #[tokio::test]
    async fn slow_reader_gets_all_bytes_in_order_from_a_bounded_buffer() {
        let (near, mut far) = duplex(1_000);
        let (mut stream, flusher) = coalesce_writes(near);
        let sent: Vec<u8> = (0..500_000u32).map(|i| (i % 251) as u8).collect();
        let connection = async {
            let mut rest = &sent[..];
            let mut sizes = [7, 9_000, 300, 15_000, 40_000].iter().cycle();
            while let Some(&size) = sizes.next().filter(|_| !rest.is_empty()) {
                let chunk = rest.split_off(..size.min(rest.len())).expect("in range");
                stream.write_all(chunk).await.unwrap();
                assert!(lock(&flusher.0).buffer.len() <= BUFFER_BYTES_MAX);
            }
        };
        let mut received = vec![0; sent.len()];
        let (driven, read) = tokio::join!(flusher.drive(connection), far.read_exact(&mut received));
        assert!(driven.is_ok() && read.is_ok() && received == sent);
    }

    #[tokio::test]
    async fn failed_flush_ends_the_connection() {
        let (mut stream, flusher) = coalesce_writes(duplex(10).0);
        let connection = async {
            stream.write_all(b"response").await.unwrap();
            std::future::pending::<()>().await;
        };
        let error = flusher.drive(connection).await.expect_err("the peer is gone");
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }
}
