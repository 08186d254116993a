//! A connection to an instance: plain, by a shortcut into its container, or by TLS to its relay.

use crate::upstream::shortcut::LineGuard;
use crate::upstream::tcp_info::bytes_acked;
use std::io::{self, ErrorKind, IoSlice};
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use synod_tls::Stream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::task::coop::unconstrained;

pub(crate) struct InstanceStream {
    stream: Stream,
    line: Option<Box<LineGuard>>,
    /// The client whose address the instance sees. No other client may use the connection.
    pub visitor: Option<IpAddr>,
}

impl From<Stream> for InstanceStream {
    fn from(stream: Stream) -> InstanceStream {
        InstanceStream { stream, line: None, visitor: None }
    }
}

impl InstanceStream {
    pub(super) fn with_line(stream: Stream, line: Box<LineGuard>) -> InstanceStream {
        InstanceStream { stream, line: Some(line), visitor: None }
    }

    pub(super) fn for_visitor(stream: Stream, visitor: Option<IpAddr>) -> InstanceStream {
        InstanceStream { stream, line: None, visitor }
    }

    /// Returns whether the instance has neither closed the connection nor sent data.
    pub fn is_silent(&mut self) -> bool {
        let mut byte = [0];
        if let Stream::Plain(stream) = &self.stream {
            return stream.try_read(&mut byte).is_err_and(|e| e.kind() == ErrorKind::WouldBlock);
        }
        let read = pin!(unconstrained(self.stream.read(&mut byte)));
        read.poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    /// Returns whether the counts of written and acknowledged bytes show what the instance has got.
    pub fn is_plain(&self) -> bool {
        matches!(self.stream, Stream::Plain(_))
    }

    pub fn bytes_acked(&self) -> Option<u64> {
        bytes_acked(self.stream.tcp()?)
    }
}

impl Drop for InstanceStream {
    /// Sends TLS's closing alert. Without it, the relay would reset its connection to the container.
    fn drop(&mut self) {
        let Stream::Dialled(stream) = &mut self.stream else { return };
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
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if polled.is_pending() && self.line.as_ref().is_some_and(|line| line.poll_ended(cx)) {
            let reason = "its container is gone";
            return Poll::Ready(Err(io::Error::new(ErrorKind::ConnectionReset, reason)));
        }
        polled
    }
}

impl AsyncWrite for InstanceStream {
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
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
