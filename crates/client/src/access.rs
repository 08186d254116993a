//! Authentication between a client and its servers: TLS certificates, passwords and tokens.

use crate::Error;
use base64::prelude::{BASE64_STANDARD, Engine};
use hyper_util::rt::TokioIo;
use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use synod_task::BoxFuture;
use synod_tls::{ClientTls, ClusterCa, Stream};
use tokio::io::DuplexStream;
use tokio::net::TcpStream;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Request, Status};

/// How long a machine may take to accept a connection. It covers two lost packets. Without it, a
/// dead machine would use up the whole timeout of a request.
const DIAL_TIMEOUT: Duration = Duration::from_secs(4);

/// Connects to the first of a host's addresses that accepts in time.
pub async fn connect_tcp(address: &str) -> io::Result<TcpStream> {
    if let Some(connecting) = synod_http_client::detour::connect(address) {
        return connecting.await;
    }
    let mut error = io::Error::other("the host has no address");
    for address in tokio::net::lookup_host(address).await? {
        error = match tokio::time::timeout(DIAL_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(e)) => e,
            Err(_) => io::ErrorKind::TimedOut.into(),
        };
    }
    Err(error)
}

/// A gRPC channel that attaches credentials to every request.
pub type Connection = InterceptedService<Channel, Credentials>;

/// TLS settings and credentials for a cluster. The default uses neither.
#[derive(Clone, Default)]
pub struct Access {
    tls: Option<ClientTls>,
    credentials: Credentials,
    user: Option<(String, String)>,
    in_process_connector: Option<Arc<dyn Fn() -> DuplexStream + Send + Sync>>,
}

/// Optional request credentials, generated for each request because tokens expire.
#[derive(Clone, Default)]
pub struct Credentials(Option<Arc<dyn Fn() -> Option<MetadataValue<Ascii>> + Send + Sync>>);

impl Credentials {
    fn value(&self) -> Option<MetadataValue<Ascii>> {
        self.0.as_ref().and_then(|provider| provider())
    }
}

/// Builds a sensitive header value, or `None` if `text` is not valid in a header.
fn header(text: &str) -> Option<MetadataValue<Ascii>> {
    let mut value = text.parse::<MetadataValue<Ascii>>().ok()?;
    value.set_sensitive(true);
    Some(value)
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let has_credentials = self.credentials.0.is_some();
        f.debug_struct("Access")
            .field("tls", &self.tls.is_some())
            .field("user", &has_credentials)
            .finish()
    }
}

impl Interceptor for Credentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = self.value() {
            request.metadata_mut().insert("authorization", value);
        }
        Ok(request)
    }
}

/// A parsed endpoint: `host:port` with an optional scheme and credentials.
struct ParsedEndpoint<'a> {
    /// `host:port`
    address: &'a str,
    /// `name:password`
    user: Option<&'a str>,
    /// Whether the scheme selects TLS; `None` without a scheme.
    tls: Option<bool>,
}

impl ParsedEndpoint<'_> {
    fn parse(endpoint: &str) -> ParsedEndpoint<'_> {
        let (rest, tls) = match endpoint.trim().split_once("://") {
            Some(("https", rest)) => (rest, Some(true)),
            Some((_, rest)) => (rest, Some(false)),
            None => (endpoint, None),
        };
        let rest = rest.trim_end_matches('/').trim();
        let (user, address) = rest.rsplit_once('@').map_or((None, rest), |(u, a)| (Some(u), a));
        ParsedEndpoint { address, user, tls }
    }
}

/// Returns the `host:port` part of an endpoint.
pub fn address_of(endpoint: &str) -> &str {
    ParsedEndpoint::parse(endpoint).address
}

fn basic_auth(user: &str) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(user))
}

impl Access {
    /// Enables TLS, trusting the CA in `ca` and presenting `identity` (client certificate and key). All
    /// files are PEM.
    pub fn with_tls(self, ca: &Path, identity: Option<(&Path, &Path)>) -> Result<Access, Error> {
        let tls = ClientTls::open(ca, identity).map_err(Error::BadEndpoint)?;
        Ok(Access { tls: Some(tls), ..self })
    }

    /// Enables TLS with a configuration that is not read from files.
    #[doc(hidden)]
    pub fn with_client_tls(self, tls: ClientTls) -> Access {
        Access { tls: Some(tls), ..self }
    }

    /// Returns the file with the trusted CAs.
    pub(crate) fn ca_file(&self) -> Option<&Path> {
        self.tls.as_ref()?.ca_file()
    }

    /// Authenticates as this user.
    pub fn with_user(self, name: &str, password: &str) -> Access {
        let value = header(&basic_auth(&format!("{name}:{password}")));
        let user = Some((name.to_owned(), password.to_owned()));
        Access { credentials: Credentials(Some(Arc::new(move || value.clone()))), user, ..self }
    }

    /// Returns the user name and password, for servers such as etcd that exchange them for a token.
    pub fn user(&self) -> Option<&(String, String)> {
        self.user.as_ref()
    }

    /// Authenticates with a token generated for each request. If `provider` returns `None`, no
    /// token is sent.
    pub fn with_tokens(
        self,
        provider: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> Access {
        let provider = move || header(&provider()?);
        Access { credentials: Credentials(Some(Arc::new(provider))), ..self }
    }

    /// Authenticates as `user` with a client certificate issued by the CA in the cluster file.
    pub fn with_cluster_file(self, file: &Path, user: &str) -> Result<Access, Error> {
        let tls = ClusterCa::client_tls(file, user).map_err(Error::BadEndpoint)?;
        Ok(Access { tls: Some(tls), ..self })
    }

    /// Connects to an in-process server through `connect`, ignoring the endpoints.
    pub fn with_inside(self, connect: impl Fn() -> DuplexStream + Send + Sync + 'static) -> Access {
        Access { in_process_connector: Some(Arc::new(connect)), ..self }
    }

    /// Returns the `authorization` header for HTTP requests.
    pub fn header(&self) -> Option<String> {
        self.credentials.value().and_then(|value| value.to_str().ok().map(str::to_owned))
    }

    /// Returns the `authorization` header for an endpoint supplied by a third party. A client
    /// configured for TLS sends no credentials to a plaintext endpoint. Credentials in the endpoint
    /// itself take precedence.
    pub fn header_at(&self, endpoint: &str) -> Option<String> {
        let parsed = ParsedEndpoint::parse(endpoint);
        match parsed.user {
            Some(user) => Some(basic_auth(user)),
            None if parsed.tls == Some(false) && self.tls.is_some() => None,
            None => self.header(),
        }
    }

    /// Connects to the in-process node, if there is one.
    pub(crate) fn connect_in_process(&self) -> Option<DuplexStream> {
        self.in_process_connector.as_ref().map(|connect| connect())
    }

    /// Connects to `host:port`, `http://host:port` or `https://host:port`. Without a scheme, uses
    /// TLS if certificates are configured.
    pub fn dial<'a>(
        &'a self,
        endpoint: &'a str,
        protocol: &'a str,
    ) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let ParsedEndpoint { address, tls: wants_tls, .. } = ParsedEndpoint::parse(endpoint);
            let tls = match (wants_tls, &self.tls) {
                (Some(false), _) | (None, None) => None,
                (_, Some(tls)) => Some(tls),
                (Some(true), None) => {
                    return Err(io::Error::other(
                        "the endpoint requires TLS: specify a trusted CA certificate",
                    ));
                }
            };
            let stream = connect_tcp(address).await?;
            stream.set_nodelay(true)?;
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            match tls {
                None => Ok(Stream::Plain(stream)),
                Some(tls) => tls.connect(host, protocol, stream).await,
            }
        })
    }

    /// Creates a connection with the given transport settings that connects on first use.
    pub fn lazily(
        &self,
        endpoint: &str,
        settings: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Connection, Error> {
        let ParsedEndpoint { address, user, tls: wants_tls } = ParsedEndpoint::parse(endpoint);
        if user.is_some() {
            // The credentials would leak into error messages.
            let reason =
                format!("the endpoint {address} contains a user name: pass it with --user instead");
            return Err(Error::BadEndpoint(reason));
        }
        let invalid_endpoint = |_| {
            Error::BadEndpoint(format!(
                "endpoint {endpoint:?} is not an address: expected HOST:PORT"
            ))
        };
        let transport =
            Endpoint::from_shared(format!("http://{address}")).map_err(invalid_endpoint)?;

        Ok(self.lazy_connection(endpoint, settings(transport), wants_tls))
    }

    // Not generic, because each connector's type compiles a whole HTTP/2 client.
    fn lazy_connection(
        &self,
        endpoint: &str,
        transport: Endpoint,
        wants_tls: Option<bool>,
    ) -> Connection {
        if let Some(connect) = self.in_process_connector.clone() {
            let connect = tower::service_fn(move |_: Uri| {
                let stream = TokioIo::new(connect());
                async move { Ok::<_, io::Error>(stream) }
            });
            let channel = transport.connect_with_connector_lazy(connect);
            return InterceptedService::new(channel, self.credentials.clone());
        }
        let is_plaintext =
            wants_tls != Some(true) && (wants_tls == Some(false) || self.tls.is_none());
        let channel = match is_plaintext {
            // The transport's default connector applies the TCP keepalive settings.
            true => transport.connect_lazy(),
            false => {
                let access = self.clone();
                let endpoint = endpoint.to_owned();
                transport.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
                    let access = access.clone();
                    let endpoint = endpoint.clone();
                    async move { access.dial(&endpoint, "h2").await.map(TokioIo::new) }
                }))
            }
        };
        InterceptedService::new(channel, self.credentials.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_scheme_selects_tls() {
        let read = |endpoint| {
            let parsed = ParsedEndpoint::parse(endpoint);
            (parsed.address, parsed.user, parsed.tls)
        };
        assert_eq!(read("a:1"), ("a:1", None, None));
        assert_eq!(read("http://a:1/"), ("a:1", None, Some(false)));
        assert_eq!(read("https://ann:p@ss@[::1]:2"), ("[::1]:2", Some("ann:p@ss"), Some(true)));
    }

    #[test]
    fn password_is_sent_but_hidden_from_debug_output() {
        let access = Access::default().with_user("ann", "secret");
        assert_eq!(access.header().as_deref(), Some("Basic YW5uOnNlY3JldA=="));
        assert!(!format!("{access:?}{:?}", access.credentials.value()).contains("YW5u"));
        assert_eq!(access.header_at("http://a:1"), access.header());
        assert_eq!(access.header_at("http://b:c@a:1").as_deref(), Some("Basic Yjpj"));
        let file = tempfile::NamedTempFile::new().unwrap();
        let pair = synod_tls::self_signed(vec!["a".into()], std::time::Duration::from_secs(60));
        std::fs::write(file.path(), pair.unwrap().cert).unwrap();
        let access = access.with_tls(file.path(), None).unwrap();
        assert_eq!(access.header_at("http://a:1"), None);
        assert_eq!(access.header_at("a:1"), access.header());
    }
}
