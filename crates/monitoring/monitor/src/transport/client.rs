//! HTTP client for scrape targets, remote-write receivers and Alertmanagers, with TLS and
//! authentication.

use crate::transport::oauth::OAuth;
use crate::transport::proxy::proxy_rules;
use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST, HeaderName, HeaderValue, LOCATION, PROXY_AUTHORIZATION};
use http::{Method, Request, Response, StatusCode, Uri};
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use std::sync::Arc;
use std::time::Duration;
use synod_http_client::{
    Body, BoxError, Dialer, Incoming, Login, ProxyRules, Stream, Verify, brief_error_chain,
    read_response, resolve_redirect, send_once, take_url_credentials,
};
use synod_jobs_relay::{BalancerDialer, ContainerDialer, RelayKeys, balancer_secret};
use synod_monitor_config::{Http, Tls};

const REDIRECTS_MAX: usize = 10;
/// Idle timeout of pooled connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
const DEFAULT_USER_AGENT: HeaderValue = HeaderValue::from_static("synod");

/// An HTTP client built from one section of the configuration. Cheap to clone; connections are
/// pooled.
#[derive(Clone)]
pub struct Client {
    inner: synod_http_client::Client,
    http: Arc<Http>,
    proxies: Option<Arc<ProxyRules>>,
    oauth: Option<OAuth>,
}

pub(crate) enum RelayDialer {
    /// Leads to the port that the container serves to balancers.
    Served(BalancerDialer),
    /// Leads to a port that only containers and monitors may reach.
    Unpublished(ContainerDialer, u16),
}

impl RelayDialer {
    pub fn new(relay_secret: &str, id: &str, port: Option<u16>) -> std::io::Result<RelayDialer> {
        Ok(match port {
            None => RelayDialer::Served(BalancerDialer::new(&balancer_secret(relay_secret), id)?),
            Some(port) => {
                let key = RelayKeys::for_containers(relay_secret, id);
                RelayDialer::Unpublished(ContainerDialer::new(&key)?, port)
            }
        })
    }
}

/// The relay of a container, which leads to a request's address by TLS.
pub(crate) struct Relay<'a> {
    pub dialer: RelayDialer,
    pub address: &'a str,
}

impl Relay<'_> {
    /// Sends a request on a connection of its own, which closes with the response.
    async fn request(&self, mut request: Request<Body>) -> Result<Response<Incoming>, BoxError> {
        let uri = std::mem::take(request.uri_mut());
        let host = HeaderValue::try_from(uri.authority().map_or("", |host| host.as_str()))?;
        request.headers_mut().entry(HOST).or_insert(host);
        request.headers_mut().remove(PROXY_AUTHORIZATION);
        *request.uri_mut() = uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();

        let stream = Stream::new(match &self.dialer {
            RelayDialer::Served(dialer) => dialer.connect(self.address).await?,
            RelayDialer::Unpublished(dialer, port) => dialer.connect(self.address, *port).await?,
        });
        Ok(send_once(stream, request).await?)
    }
}

impl Client {
    /// Creates a client. Fails on unreadable certificates or keys, an invalid proxy, or an
    /// unsupported authentication method.
    pub fn new(http: &Http) -> Result<Client, String> {
        if let Some(method) = http.unsupported_auth {
            return Err(format!("{method} is not supported, so no request is sent"));
        }
        let proxies = proxy_rules(&http.proxy)?;
        let oauth = http.oauth2.as_ref().map(OAuth::new).transpose()?;

        let tls = tls_config(&http.tls_config)?;
        let name = Some(http.tls_config.server_name.clone()).filter(|name| !name.is_empty());
        let name = name.map(ServerName::try_from).transpose();
        let name = name.map_err(|e| format!("server_name: {e}"))?;

        let dialer = match proxies.clone() {
            Some(proxies) => proxies.dialer(tls.clone()),
            None => Dialer::tcp(None),
        };
        let inner = synod_http_client::Client::pooled(dialer.with_tls(tls, name), 2, IDLE_TIMEOUT);
        Ok(Client { inner, http: Arc::new(http.clone()), proxies, oauth })
    }

    /// Sends a request and reads a response body of at most `limit` bytes. The caller is
    /// responsible for the timeout.
    pub async fn send(
        &self,
        request: Request<Bytes>,
        limit: usize,
    ) -> Result<Response<Bytes>, String> {
        self.send_through(None, request, limit).await
    }

    /// Like [`Client::send`], but reaches the request's origin through `relay`, if there is one.
    pub(crate) async fn send_through(
        &self,
        mut relay: Option<Relay<'_>>,
        request: Request<Bytes>,
        limit: usize,
    ) -> Result<Response<Bytes>, String> {
        let (mut parts, body) = request.into_parts();
        parts.headers.entry(http::header::USER_AGENT).or_insert(DEFAULT_USER_AGENT);
        for (name, values) in &self.http.http_headers {
            let name = HeaderName::try_from(&**name).map_err(|e| format!("{name:?}: {e}"))?;
            for value in values.values.iter().chain(&values.secrets) {
                parts.headers.append(&name, sensitive_header(value)?);
            }
            for file in &values.files {
                parts.headers.append(&name, sensitive_header(&read_secret("", file)?)?);
            }
        }
        let authorization = match &self.oauth {
            Some(oauth) => Some(oauth.authorization().await?),
            None => self.authorization()?,
        };
        if let Some(value) = authorization.or(take_url_credentials(&mut parts.uri)?) {
            parts.headers.insert(AUTHORIZATION, value);
        }
        for _ in 0..=REDIRECTS_MAX {
            let mut request = Request::new(Body::full(body.clone()));
            *request.method_mut() = parts.method.clone();
            *request.uri_mut() = parts.uri.clone();
            *request.headers_mut() = parts.headers.clone();
            let secret = self.proxies.as_ref().and_then(|p| p.authorization(&parts.uri));
            if let Some(secret) = secret {
                request.headers_mut().insert(PROXY_AUTHORIZATION, secret);
            }
            let response = match &relay {
                Some(relay) => relay.request(request).await.map_err(|e| brief_error_chain(&*e))?,
                None => self.inner.request(request).await.map_err(|e| brief_error_chain(&e))?,
            };
            match redirect_target(&parts.uri, &response) {
                Some((to, keeps_method))
                    if self.http.follow_redirects
                        && (keeps_method || parts.method == Method::GET) =>
                {
                    let origin = |uri: &Uri| {
                        let (host, port) = synod_http_client::host_and_port(uri);
                        (uri.scheme().cloned(), host.to_ascii_lowercase(), port)
                    };
                    if origin(&to) != origin(&parts.uri) {
                        relay = None;
                        // Do not leak credentials to another origin.
                        parts.headers.remove(AUTHORIZATION);
                        for name in self.http.http_headers.keys() {
                            parts.headers.remove(&**name);
                        }
                    }
                    parts.uri = to;
                }
                _ => return read_response(response, limit).await,
            }
        }
        Err(format!("more than {REDIRECTS_MAX} redirects"))
    }

    fn authorization(&self) -> Result<Option<HeaderValue>, String> {
        let http = &self.http;
        if let Some(basic) = &http.basic_auth {
            let username = read_secret(&basic.username, &basic.username_file)?;
            let password = read_secret(&basic.password, &basic.password_file)?;
            return sensitive_header(&Login { username, password }.basic()).map(Some);
        }
        let (kind, value) = match &http.authorization {
            Some(a) => {
                let kind = if a.r#type.is_empty() { "Bearer" } else { &a.r#type };
                (kind, read_secret(&a.credentials, &a.credentials_file)?)
            }
            None => ("Bearer", read_secret(&http.bearer_token, &http.bearer_token_file)?),
        };
        if value.is_empty() {
            return Ok(None);
        }
        sensitive_header(&format!("{kind} {value}")).map(Some)
    }
}

pub(crate) fn sensitive_header(value: &str) -> Result<HeaderValue, String> {
    let mut value = HeaderValue::try_from(value)
        .map_err(|_| "a header value contains invalid bytes".to_owned())?;
    value.set_sensitive(true);
    Ok(value)
}

/// Returns the inline value, or the current contents of `file` if set. The file may change between
/// calls.
pub(crate) fn read_secret(value: &str, file: &str) -> Result<String, String> {
    if file.is_empty() {
        return Ok(value.to_owned());
    }
    let contents = crate::files::read(file).map_err(|e| format!("reading {file}: {e}"))?;
    Ok(contents.trim().to_owned())
}

/// Returns the redirect target, and whether the redirect preserves the method and body.
fn redirect_target<B>(from: &Uri, response: &Response<B>) -> Option<(Uri, bool)> {
    use StatusCode as S;
    let keeps_method = match response.status() {
        S::MOVED_PERMANENTLY | S::FOUND | S::SEE_OTHER => false,
        S::TEMPORARY_REDIRECT | S::PERMANENT_REDIRECT => true,
        _ => return None,
    };
    let to = response.headers().get(LOCATION)?.to_str().ok()?;
    Some((resolve_redirect(from, to).parse().ok()?, keeps_method))
}

fn tls_config(settings: &Tls) -> Result<ClientConfig, String> {
    let provider = Arc::new(synod_tls::provider());
    let versions: &[&rustls::SupportedProtocolVersion] = match &*settings.min_version {
        "" | "TLS10" | "TLS11" | "TLS12" => rustls::ALL_VERSIONS,
        "TLS13" => &[&rustls::version::TLS13],
        other => {
            return Err(format!("min_version: {other:?} is not one of TLS10, TLS11, TLS12, TLS13"));
        }
    };

    let ca = read_pem(&settings.ca, &settings.ca_file)?;
    let verify = if settings.insecure_skip_verify {
        Verify::Nothing
    } else if let Some((text, origin)) = ca {
        let verifier = synod_tls::server_verifier(&parse_certificates(&text, &origin)?, &provider);
        Verify::Custom(verifier.map_err(|e| format!("{origin}: {e}"))?)
    } else {
        Verify::SystemRoots
    };
    let mut config = verify.config_for(versions)?;

    let cert = read_pem(&settings.cert, &settings.cert_file)?;
    let key = read_pem(&settings.key, &settings.key_file)?;
    match (cert, key) {
        (None, None) => Ok(config),
        (Some((cert, origin)), Some((key, key_origin))) => {
            let chain = parse_certificates(&cert, &origin)?;
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes());
            let key =
                key.map_err(|_| format!("{key_origin} contains no usable PEM private key"))?;
            config.client_auth_cert_resolver =
                synod_tls::certified_key(chain, &key).map_err(|e| format!("{origin}: {e}"))?;
            Ok(config)
        }
        _ => {
            Err("tls_config: a client certificate and its private key must be set together".into())
        }
    }
}

/// Returns the PEM text and its origin, for error messages.
fn read_pem(text: &str, file: &str) -> Result<Option<(String, String)>, String> {
    match (text, file) {
        ("", "") => Ok(None),
        ("", file) => {
            let contents = crate::files::read(file).map_err(|e| format!("reading {file}: {e}"))?;
            Ok(Some((contents, file.to_owned())))
        }
        (text, _) => Ok(Some((text.to_owned(), "tls_config".into()))),
    }
}

fn parse_certificates(text: &str, origin: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let certificates =
        certificates.map_err(|_| format!("{origin} contains an invalid PEM certificate"))?;
    if certificates.is_empty() {
        Err(format!("{origin} holds no certificate"))
    } else {
        Ok(certificates)
    }
}
