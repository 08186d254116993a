//! Opens the connections of a client.

use crate::{BoxError, BoxFuture, Stream};
use http::Uri;
use hyper_rustls::{
    FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder, MaybeHttpsStream,
};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tower_service::Service;

type Dialing = BoxFuture<'static, Result<Stream, BoxError>>;

/// A way to open a connection for a URL.
#[derive(Clone)]
pub struct Dialer(Arc<dyn Fn(Uri) -> Dialing + Send + Sync>);

impl Dialer {
    pub fn new(dial: impl Fn(Uri) -> Dialing + Send + Sync + 'static) -> Dialer {
        Dialer(Arc::new(dial))
    }

    /// Connects directly and without TLS, whatever the URL's scheme.
    pub fn tcp(connect_timeout: Option<Duration>) -> Dialer {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.enforce_http(false);
        tcp.set_connect_timeout(connect_timeout);

        Dialer::new(move |to| {
            let connecting = tcp.clone().call(to);
            Box::pin(async { Ok(Stream::new(connecting.await?.into_inner())) })
        })
    }

    /// Adds TLS for `https` URLs. `server_name` replaces the URL's host in the handshake.
    pub fn with_tls(
        self,
        config: ClientConfig,
        server_name: Option<ServerName<'static>>,
    ) -> Dialer {
        let mut builder = HttpsConnectorBuilder::new().with_tls_config(config).https_or_http();
        if let Some(name) = server_name {
            builder = builder.with_server_name_resolver(FixedServerNameResolver::new(name));
        }

        Dialer::from_connector(builder.enable_http1().wrap_connector(self))
    }

    /// Adds TLS, and refuses every scheme but `https`.
    pub fn https_only(self, config: ClientConfig) -> Dialer {
        let builder = HttpsConnectorBuilder::new().with_tls_config(config).https_only();
        Dialer::from_connector(builder.enable_http1().wrap_connector(self))
    }

    fn from_connector(connector: HttpsConnector<Dialer>) -> Dialer {
        Dialer::new(move |to| {
            let connecting = connector.clone().call(to);
            Box::pin(async {
                Ok(match connecting.await? {
                    MaybeHttpsStream::Http(plain) => plain.into_inner(),
                    MaybeHttpsStream::Https(encrypted) => Stream::new(encrypted.into_inner()),
                })
            })
        })
    }

    pub fn dial(&self, to: Uri) -> Dialing {
        (self.0)(to)
    }
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<Stream>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<TokioIo<Stream>, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let dialing = self.dial(to);
        Box::pin(async { dialing.await.map(TokioIo::new) })
    }
}
