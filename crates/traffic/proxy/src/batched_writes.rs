//! Joins the writes of an HTTP/2 connection.
//!
//! `h2` flushes after each frame of data. That costs a system call and a packet for each frame, and a
//! second TLS record for the header of a full one.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The size of a batch: four full TLS records, which is what rustls takes at once.
const BATCH_BYTES: usize = 64 << 10;

/// A stream that ignores flushes. Whoever polls its writer calls [`BatchedWrites::poll_send`] afterwards.
pub(crate) struct BatchedWrites<S>(Arc<Mutex<Batch<S>>>);

struct Batch<S> {
    stream: S,
    bytes: Vec<u8>,
    /// How many of them the stream has taken.
    sent: usize,
}

impl<S: AsyncWrite + Unpin> Batch<S> {
    fn poll_write_all(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.bytes.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.bytes[self.sent..]))? {
                0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                count => self.sent += count,
            }
        }

        self.bytes.clear();
        self.sent = 0;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> BatchedWrites<S> {
    /// Returns two handles: one for the writer, and one for its driver.
    pub fn pair(stream: S) -> [BatchedWrites<S>; 2] {
        let batch = Arc::new(Mutex::new(Batch { stream, bytes: Vec::new(), sent: 0 }));
        [batch.clone(), batch].map(BatchedWrites)
    }

    fn lock(&self) -> MutexGuard<'_, Batch<S>> {
        // Ignore poisoning: only one task uses the lock, and a panic ends it.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends all that has been written.
    pub fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let batch = &mut *self.lock();
        ready!(batch.poll_write_all(cx))?;

        // Most connections are idle, and should not keep a buffer.
        batch.bytes = Vec::new();
        Pin::new(&mut batch.stream).poll_flush(cx)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for BatchedWrites<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.lock().stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BatchedWrites<S> {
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
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let batch = &mut *self.lock();
        if batch.bytes.len() >= BATCH_BYTES {
            ready!(batch.poll_write_all(cx))?;
        }

        // Growing step by step would copy a large response several times.
        let before = batch.bytes.len();
        let offered = pieces.iter().map(|one| one.len()).sum();
        let expected: usize = if offered > BATCH_BYTES / 16 { BATCH_BYTES } else { offered };
        batch.bytes.reserve(expected.min(BATCH_BYTES - before));

        for piece in pieces {
            let room = BATCH_BYTES - batch.bytes.len();
            batch.bytes.extend_from_slice(&piece[..piece.len().min(room)]);
        }
        Poll::Ready(Ok(batch.bytes.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.lock().stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use std::task::Waker;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    #[tokio::test]
    async fn bytes_wait_for_the_driver_and_a_slow_reader_stops_the_writer() {
        let (near, mut far) = duplex(1_000);
        let [mut writer, driver] = BatchedWrites::pair(near);
        let cx = &mut Context::from_waker(Waker::noop());

        writer.write_all(b"head").await.unwrap();
        writer.flush().await.unwrap();
        assert!(Pin::new(&mut far).poll_read(cx, &mut ReadBuf::new(&mut [0])).is_pending());
        poll_fn(|cx| driver.poll_send(cx)).await.unwrap();
        assert_eq!(far.read(&mut [0; 9]).await.unwrap(), 4);

        let body = Vec::from_iter((0..3 * BATCH_BYTES).map(|index| (index % 251) as u8));
        assert_eq!(writer.write(&body).await.unwrap(), BATCH_BYTES);
        assert!(Pin::new(&mut writer).poll_write(cx, &body[BATCH_BYTES..]).is_pending());

        let mut received = Vec::new();
        let write_rest = async {
            writer.write_all(&body[BATCH_BYTES..]).await?;
            writer.shutdown().await
        };
        tokio::try_join!(write_rest, far.read_to_end(&mut received)).unwrap();
        assert!(received == body);
    }
}
