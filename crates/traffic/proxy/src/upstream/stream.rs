//! A connection to an instance: plain, or by TLS to its container's relay.

use crate::upstream::tcp_info::bytes_acked;
use std::io::{self, ErrorKind, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use synod_tls::Stream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::task::coop::unconstrained;

pub(crate) struct InstanceStream(pub Stream);

impl InstanceStream {
    /// Returns whether the instance has neither closed the connection nor sent data.
    pub fn is_silent(&mut self) -> bool {
        let mut byte = [0];
        if let Stream::Plain(stream) = &self.0 {
            return stream.try_read(&mut byte).is_err_and(|e| e.kind() == ErrorKind::WouldBlock);
        }
        let read = pin!(unconstrained(self.0.read(&mut byte)));
        read.poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    /// Returns whether the counts of written and acknowledged bytes show what the instance has got.
    pub fn is_plain(&self) -> bool {
        matches!(self.0, Stream::Plain(_))
    }

    pub fn bytes_acked(&self) -> Option<u64> {
        bytes_acked(self.0.tcp()?)
    }
}

impl Drop for InstanceStream {
    /// Sends TLS's closing alert. Without it, the relay would reset its connection to the container.
    fn drop(&mut self) {
        let Stream::Dialled(stream) = &mut self.0 else { return };
        let ((socket, session), mut rest) = (stream.get_mut(), Vec::new());
        session.send_close_notify();
        while session.write_tls(&mut rest).is_ok_and(|count| count > 0) {}
        if !rest.is_empty() {
            let _ = socket.try_write(&rest);
        }
    }
}

impl AsyncRead for InstanceStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for InstanceStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
