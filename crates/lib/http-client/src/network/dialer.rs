//! Opens connections, directly or through a proxy, and fails those that stall.

use crate::{BoxFuture, Dialer, Failure, LoginUrl, Network, Stream, error_chain, host_and_port};
use http::Uri;
use rustls::ClientConfig;
use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of a proxy's answer to `CONNECT`.
const HEAD_BYTES_MAX: usize = 16 << 10;

/// Starts a connection to `HOST:PORT` in another way, or returns `None` for a direct one.
pub type Detour = fn(&str) -> Option<BoxFuture<'static, io::Result<TcpStream>>>;

impl Network {
    /// Returns a dialer whose errors are [`Failure`]s. The caller adds TLS to the server.
    pub fn dialer(&self, proxy_tls: ClientConfig, detour: Detour) -> Dialer {
        let tcp = Dialer::tcp(Some(CONNECT_TIMEOUT));
        let to_proxy = tcp.clone().with_tls(proxy_tls, None);
        let routes = Routes { tcp, to_proxy, detour, network: self.clone() };

        Dialer::new(move |to| {
            let routes = routes.clone();
            Box::pin(async move { Ok(routes.dial(to).await?) })
        })
    }
}

/// Describes a proxy's error status.
pub fn refusal(proxy: &LoginUrl, host: &str, status: u16) -> Failure {
    let reason = format!("the proxy {} answered {status} for {host}", proxy.address());
    match status {
        407 => Failure::Permanent(format!("{reason}: put a valid USER:PASSWORD@ into its URL")),
        408 | 429 | 500 | 502.. => Failure::Transient(reason, None),
        _ => Failure::Permanent(format!("{reason}: allow the host there, or add it to NO_PROXY")),
    }
}

/// Sends `CONNECT`, and returns the status. hyper-util's tunnel hides it, so that a refusal would
/// look like an outage.
async fn request_tunnel(link: &mut Link, proxy: &LoginUrl, target: &str) -> io::Result<u16> {
    let login = proxy.login.as_ref();
    let login = login.map(|login| format!("Proxy-Authorization: {}\r\n", login.basic()));
    let request =
        format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{}\r\n", login.unwrap_or_default());
    link.write_all(request.as_bytes()).await?;
    link.flush().await?;
    let mut head = Vec::new();
    while head.len() < HEAD_BYTES_MAX && !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        head.push(link.read_u8().await?);
    }
    let head = String::from_utf8_lossy(&head);
    let status = head.strip_prefix("HTTP/").and_then(|rest| rest.split_whitespace().nth(1));
    status.and_then(|status| status.parse().ok()).ok_or_else(|| io::Error::other("not HTTP"))
}

#[derive(Clone)]
struct Routes {
    tcp: Dialer,
    /// A proxy may use TLS itself.
    to_proxy: Dialer,
    detour: Detour,
    network: Network,
}

impl Routes {
    async fn dial(&self, to: Uri) -> Result<Stream, Failure> {
        let proxy = self.network.proxy_for(&to)?;
        let timeout = self.network.stall_timeout;
        let host = to.host().unwrap_or_default();
        let needs_tunnel = to.scheme_str() == Some("https");
        let target = format!("{host}:{}", host_and_port(&to).1);
        let name = proxy.map_or(target.clone(), |proxy| format!("the proxy {}", proxy.address()));

        let connecting = async {
            let stream = match proxy {
                Some(proxy) => self.to_proxy.dial(proxy.uri.clone()).await,
                None => match (self.detour)(&target) {
                    Some(tcp) => tcp.await.map(Stream::new).map_err(Into::into),
                    None => self.tcp.dial(to.clone()).await,
                },
            };
            stream.map_err(|e| error_chain(&*e))
        };
        let stream = tokio::time::timeout(timeout, connecting).await;
        let stream = stream.unwrap_or_else(|_| Err(format!("no connection within {timeout:?}")));
        let stream = stream.map_err(|reason| Failure::Unreachable(format!("{name}: {reason}")))?;

        let mut link = Link { stream, timeout, deadline: Box::pin(tokio::time::sleep(timeout)) };
        let Some(proxy) = proxy else { return Ok(Stream::new(link)) };
        if !needs_tunnel {
            return Ok(Stream::new(link).proxied());
        }

        match request_tunnel(&mut link, proxy, &target).await {
            Ok(200..300) => Ok(Stream::new(link)),
            Ok(status) => Err(refusal(proxy, host, status)),
            Err(e) => Err(Failure::Transient(format!("{name}: {e}"), None)),
        }
    }
}

/// A connection that fails if no byte moves for a while. A slow transfer may take any time.
struct Link {
    stream: Stream,
    timeout: Duration,
    deadline: Pin<Box<Sleep>>,
}

impl Link {
    fn watch<T>(&mut self, cx: &mut Context<'_>, poll: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if poll.is_ready() {
            self.deadline.as_mut().reset(Instant::now() + self.timeout);
            return poll;
        }
        let stalled = self.deadline.as_mut().poll(cx);
        stalled.map(|()| {
            Err(io::Error::new(ErrorKind::TimedOut, format!("no data for {:?}", self.timeout)))
        })
    }
}

impl AsyncRead for Link {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_read(cx, into);
        self.watch(cx, poll)
    }
}

impl AsyncWrite for Link {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.watch(cx, poll)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A flush that returns at once has moved nothing.
        match Pin::new(&mut self.stream).poll_flush(cx) {
            Poll::Pending => self.watch(cx, Poll::Pending),
            flushed => flushed,
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.watch(cx, poll)
    }
}
