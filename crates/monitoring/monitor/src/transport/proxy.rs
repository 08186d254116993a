//! Proxy support. An HTTP proxy receives `http` requests with an absolute URL and tunnels `https`
//! requests with `CONNECT`. A SOCKS5 proxy carries both and resolves host names itself.

use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder, MaybeHttpsStream};
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use synod_monitor_config::Proxy;
use tokio::net::TcpStream;
use tower_service::Service;

type Stream = MaybeHttpsStream<TokioIo<TcpStream>>;

/// Supported schemes of `proxy_url`.
const SCHEMES: [&str; 4] = ["http://", "https://", "socks5://", "socks5h://"];

/// Selects the proxy for each request.
pub(crate) struct Proxies {
    matcher: Matcher,
    /// Headers sent with `CONNECT` requests.
    headers: HeaderMap,
}

impl Proxies {
    /// Builds the proxy selection from the settings. Returns `None` if no proxy is configured.
    pub fn new(settings: &Proxy) -> Result<Option<Arc<Proxies>>, String> {
        let matcher = if !settings.proxy_url.is_empty() {
            let url = &*settings.proxy_url;
            if !SCHEMES.iter().any(|scheme| url.starts_with(scheme)) {
                let schemes = SCHEMES.join(", ");
                return Err(format!("proxy_url: the scheme must be one of {schemes}"));
            }
            let matcher = Matcher::builder().all(url).no(&*settings.no_proxy).build();
            let placeholder = Uri::from_static("http://synod.invalid/");
            if settings.no_proxy.is_empty() && matcher.intercept(&placeholder).is_none() {
                return Err("proxy_url has no host".into());
            }
            matcher
        } else if settings.proxy_from_environment {
            Matcher::from_env()
        } else {
            return Ok(None);
        };
        let mut headers = HeaderMap::new();
        for (name, values) in &settings.proxy_connect_header {
            let key = HeaderName::try_from(&**name)
                .map_err(|e| format!("proxy_connect_header {name:?}: {e}"))?;
            for value in values {
                let mut value = HeaderValue::try_from(&**value)
                    .map_err(|e| format!("proxy_connect_header {name:?}: {e}"))?;
                value.set_sensitive(true);
                headers.append(&key, value);
            }
        }
        Ok(Some(Arc::new(Proxies { matcher, headers })))
    }

    /// Returns the `Proxy-Authorization` header for a plain HTTP request to `uri`.
    pub fn authorization(&self, uri: &Uri) -> Option<HeaderValue> {
        let is_http = uri.scheme_str() == Some("http");
        self.matcher.intercept(uri).filter(|_| is_http)?.basic_auth().cloned()
    }
}

/// A connector that dials either the destination or its proxy.
#[derive(Clone)]
pub(crate) struct Dialer {
    tcp: HttpConnector,
    /// Connector for proxies, which may use TLS.
    tls: HttpsConnector<HttpConnector>,
    proxies: Option<Arc<Proxies>>,
}

impl Dialer {
    pub fn new(tcp: HttpConnector, tls: ClientConfig, proxies: Option<Arc<Proxies>>) -> Dialer {
        let tls = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1();
        Dialer { tls: tls.wrap_connector(tcp.clone()), tcp, proxies }
    }

    fn socks(&self, via: &Intercept) -> SocksV5<HttpConnector> {
        let mut proxy = via.uri().clone();
        if let (None, Some(host)) = (proxy.port(), proxy.host()) {
            let with_port = Uri::builder().scheme("http").authority(format!("{host}:1080"));
            proxy = with_port.path_and_query("/").build().unwrap_or(proxy);
        }
        let socks = SocksV5::new(proxy, self.tcp.clone());
        match via.raw_auth() {
            Some((name, password)) => socks.with_auth(name.to_owned(), password.to_owned()),
            None => socks,
        }
    }

    fn tunnel(&self, via: &Intercept, proxies: &Proxies) -> Tunnel<HttpsConnector<HttpConnector>> {
        let tunnel = Tunnel::new(via.uri().clone(), self.tls.clone());
        let tunnel = tunnel.with_headers(proxies.headers.clone());
        match via.basic_auth() {
            Some(secret) => tunnel.with_auth(secret.clone()),
            None => tunnel,
        }
    }
}

type BoxError = Box<dyn Error + Send + Sync>;

impl Service<Uri> for Dialer {
    type Response = ProxyConnection;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<ProxyConnection, BoxError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let proxies = self.proxies.clone();
        let via = proxies.and_then(|p| Some((p.matcher.intercept(&to)?, p)));
        let Some((via, proxies)) = via else {
            let connecting = self.tcp.call(to);
            return Box::pin(async { Ok(ProxyConnection::direct(connecting.await?)) });
        };
        if !matches!(via.uri().scheme_str(), Some("http" | "https")) {
            let connecting = self.socks(&via).call(to);
            return Box::pin(async move {
                let stream =
                    connecting.await.map_err(|e| format!("{}: {e}", describe_proxy(&via)))?;
                Ok(ProxyConnection::direct(stream))
            });
        }
        if to.scheme_str() == Some("https") {
            let connecting = self.tunnel(&via, &proxies).call(to);
            return Box::pin(async move {
                let stream =
                    connecting.await.map_err(|e| format!("{}: {e}", describe_proxy(&via)))?;
                Ok(ProxyConnection { stream, proxied: false })
            });
        }
        let connecting = self.tls.call(via.uri().clone());
        Box::pin(async move {
            let stream = connecting.await.map_err(|e| format!("{}: {e}", describe_proxy(&via)))?;
            Ok(ProxyConnection { stream, proxied: true })
        })
    }
}

/// Describes a proxy for error messages.
fn describe_proxy(via: &Intercept) -> String {
    format!("the proxy {}", via.uri().authority().map_or("", |a| a.as_str()))
}

/// A connection, and whether it leads to a proxy that expects absolute URLs.
pub(crate) struct ProxyConnection {
    stream: Stream,
    proxied: bool,
}

impl ProxyConnection {
    /// Wraps a direct or transparently proxied connection.
    fn direct(stream: TokioIo<TcpStream>) -> ProxyConnection {
        ProxyConnection { stream: MaybeHttpsStream::Http(stream), proxied: false }
    }
}

impl Connection for ProxyConnection {
    fn connected(&self) -> Connected {
        self.stream.connected().proxy(self.proxied)
    }
}

impl Read for ProxyConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, into)
    }
}

impl Write for ProxyConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }
}
