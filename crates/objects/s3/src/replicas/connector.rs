//! Connections to other nodes, with TLS for `https` addresses.

use crate::workers::remote::ClusterLink;
use http::Uri;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use synod_tls::{Stream, Tls};
use tokio::net::TcpStream;
use tower_service::Service;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for a worker's connections, which includes the TLS handshake.
const WORKER_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The connector for other nodes.
#[derive(Clone)]
pub struct PeerConnector(pub Option<Arc<Tls>>);

impl PeerConnector {
    async fn dial(self, to: Uri) -> io::Result<PeerConnection> {
        let secure = to.scheme_str() == Some("https");
        let host = to.host().unwrap_or_default();
        let bare_host = host.trim_start_matches('[').trim_end_matches(']');
        let port = to.port_u16().unwrap_or(if secure { 443 } else { 80 });
        let connected =
            tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((bare_host, port)));
        let stream = connected.await??;
        stream.set_nodelay(true)?;
        let stream = match (secure, &self.0) {
            (false, _) => Stream::Plain(stream),
            (true, Some(tls)) => tls.connect(host, stream).await?,
            (true, None) => {
                let reason = "the peer requires TLS, but this node has no CA for its peers";
                return Err(io::Error::other(reason));
            }
        };
        Ok(PeerConnection(TokioIo::new(stream)))
    }
}

/// The connection method of a member or a storage worker.
#[derive(Clone)]
pub enum Dialer {
    Member(PeerConnector),
    Worker(Arc<dyn ClusterLink>),
}

impl Dialer {
    async fn dial(self, to: Uri) -> io::Result<PeerConnection> {
        match self {
            Dialer::Member(connector) => connector.dial(to).await,
            Dialer::Worker(link) => {
                let dialed =
                    tokio::time::timeout(WORKER_CONNECT_TIMEOUT, link.dial(to.to_string()));
                Ok(PeerConnection(TokioIo::new(dialed.await??)))
            }
        }
    }
}

impl Service<Uri> for Dialer {
    type Response = PeerConnection;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<PeerConnection>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        Box::pin(self.clone().dial(to))
    }
}

/// A connection to another node.
pub struct PeerConnection(TokioIo<Stream>);

impl Connection for PeerConnection {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Read for PeerConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl Write for PeerConnection {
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
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
