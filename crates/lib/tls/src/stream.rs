//! A connection, plain or encrypted.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

/// A plaintext or TLS connection. Writes may be buffered until a flush.
pub enum Stream {
    /// Plaintext TCP.
    Plain(TcpStream),
    /// A plaintext Unix domain socket.
    Local(UnixStream),
    /// The server side of a TLS connection.
    Accepted(Box<tokio_rustls::server::TlsStream<TcpStream>>),
    /// The client side of a TLS connection.
    Dialled(Box<tokio_rustls::client::TlsStream<TcpStream>>),
}

impl Stream {
    /// Returns the TCP connection, unless this is a Unix domain socket.
    pub fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Stream::Plain(stream) => Some(stream),
            Stream::Local(_) => None,
            Stream::Accepted(stream) => Some(stream.get_ref().0),
            Stream::Dialled(stream) => Some(stream.get_ref().0),
        }
    }

    /// Returns the local and peer addresses of an open TCP connection.
    pub fn socket_addrs(&self) -> Option<(SocketAddr, SocketAddr)> {
        let stream = self.tcp()?;
        Some((stream.local_addr().ok()?, stream.peer_addr().ok()?))
    }

    /// Returns the TLS version of an accepted connection: `1.2` or `1.3`.
    pub fn tls_version(&self) -> Option<&'static str> {
        let Stream::Accepted(stream) = self else { return None };
        let is_tls13 = stream.get_ref().1.protocol_version()? == rustls::ProtocolVersion::TLSv1_3;
        Some(if is_tls13 { "1.3" } else { "1.2" })
    }

    /// Returns the negotiated ALPN protocol, if any.
    pub fn protocol(&self) -> Option<&[u8]> {
        match self {
            Stream::Plain(_) | Stream::Local(_) => None,
            Stream::Accepted(stream) => stream.get_ref().1.alpn_protocol(),
            Stream::Dialled(stream) => stream.get_ref().1.alpn_protocol(),
        }
    }
}

macro_rules! each {
    ($self:ident, $stream:ident => $do:expr) => {
        match $self.get_mut() {
            Stream::Plain(stream) => {
                let $stream = Pin::new(stream);
                $do
            }
            Stream::Local(stream) => {
                let $stream = Pin::new(stream);
                $do
            }
            Stream::Accepted(stream) => {
                let $stream = Pin::new(&mut **stream);
                $do
            }
            Stream::Dialled(stream) => {
                let $stream = Pin::new(&mut **stream);
                $do
            }
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        each!(self, stream => stream.poll_read(cx, buffer))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        each!(self, stream => stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        each!(self, stream => stream.poll_write_vectored(cx, pieces))
    }

    fn is_write_vectored(&self) -> bool {
        matches!(self, Stream::Plain(_) | Stream::Local(_))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self, stream => stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self, stream => stream.poll_shutdown(cx))
    }
}
