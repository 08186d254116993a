//! Proxies as Prometheus configures them. An HTTP proxy receives `http` requests with an absolute URL
//! and tunnels `https` requests with `CONNECT`. A SOCKS5 proxy carries both and resolves names itself.

use crate::{BoxError, BoxFuture, Dialer, Stream};
use http::{HeaderMap, HeaderValue, Uri};
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use rustls::ClientConfig;
use std::sync::Arc;
use tower_service::Service;

/// Selects the proxy for each request.
pub struct ProxyRules {
    pub matcher: Matcher,
    /// Headers sent with `CONNECT` requests.
    pub headers: HeaderMap,
}

impl ProxyRules {
    /// Returns the `Proxy-Authorization` header for a plain HTTP request to `uri`.
    pub fn authorization(&self, uri: &Uri) -> Option<HeaderValue> {
        let is_http = uri.scheme_str() == Some("http");
        self.matcher.intercept(uri).filter(|_| is_http)?.basic_auth().cloned()
    }

    /// Returns a dialer of either the server or its proxy. The caller adds TLS to the server.
    pub fn dialer(self: Arc<Self>, proxy_tls: ClientConfig) -> Dialer {
        let tcp = Dialer::tcp(None);
        let to_proxy = tcp.clone().with_tls(proxy_tls, None);

        Dialer::new(move |to| {
            let Some(via) = self.matcher.intercept(&to) else { return tcp.dial(to) };
            let address = via.uri().authority().map_or_else(String::new, ToString::to_string);

            let dialing: BoxFuture<'static, _> = match via.uri().scheme_str() {
                Some("http" | "https") => {
                    Box::pin(dial_http(to_proxy.clone(), via, self.headers.clone(), to))
                }
                _ => Box::pin(dial_socks(tcp.clone(), via, to)),
            };
            Box::pin(async move {
                dialing.await.map_err(|e| format!("the proxy {address}: {e}").into())
            })
        })
    }
}

async fn dial_http(
    dialer: Dialer,
    via: Intercept,
    headers: HeaderMap,
    to: Uri,
) -> Result<Stream, BoxError> {
    if to.scheme_str() != Some("https") {
        return Ok(dialer.dial(via.uri().clone()).await?.proxied());
    }

    let mut tunnel = Tunnel::new(via.uri().clone(), dialer).with_headers(headers);
    if let Some(secret) = via.basic_auth() {
        tunnel = tunnel.with_auth(secret.clone());
    }
    Ok(tunnel.call(to).await?.into_inner())
}

async fn dial_socks(dialer: Dialer, via: Intercept, to: Uri) -> Result<Stream, BoxError> {
    let mut proxy = via.uri().clone();
    if let (None, Some(host)) = (proxy.port(), proxy.host()) {
        let with_port = Uri::builder().scheme("http").authority(format!("{host}:1080"));
        proxy = with_port.path_and_query("/").build().unwrap_or(proxy);
    }

    let mut socks = SocksV5::new(proxy, dialer);
    if let Some((name, password)) = via.raw_auth() {
        socks = socks.with_auth(name.to_owned(), password.to_owned());
    }
    Ok(socks.call(to).await.map_err(|e| e.to_string())?.into_inner())
}
