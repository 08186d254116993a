//! Obtains a certificate for one name, by an HTTP or a DNS challenge.
//! `instant-acme` speaks the protocol.

use super::dns_challenge::Challenge;
use super::schedule::RenewalAdvice;
use bytes::Bytes;
use http::header::RETRY_AFTER;
use http::response::Parts;
use http::{Method, Request, StatusCode};
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, CertificateIdentifier,
    ChallengeStatus, ChallengeType, Error, HttpClient, Identifier, Key, NewOrder, Order,
    OrderStatus, Problem, RetryPolicy,
};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use std::path::Path;
use std::pin::Pin;
use std::time::{Duration, Instant, SystemTime};
use synod_http_client::{Body, Client, Dialer, Network, Verify, read_limited, root_cause};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 128 << 10;
/// The retry policy for polling a pending order.
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(90));

/// The longest `Retry-After` that is obeyed, s. Let's Encrypt's limits last up to a week.
const RETRY_AFTER_S_MAX: u32 = 8 * 86_400;
/// The interval between requests for renewal information if the CA names none, s.
const DEFAULT_POLL_S: u32 = 6 * 3_600;

/// A CA's request to come back later.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Throttle {
    /// The time to wait, or 0 if the CA names none.
    pub delay_s: i64,
    reason: String,
}

impl std::fmt::Display for Throttle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.reason)
    }
}

impl std::error::Error for Throttle {}

impl Throttle {
    /// Recognises a rate limit, or an outage whose end the CA announces.
    fn of(status: StatusCode, delay_s: Option<u32>, body: &[u8]) -> Option<Throttle> {
        if status.is_success() {
            return None;
        }
        let problem = serde_json::from_slice::<Problem>(body).ok();
        let (kind, detail) =
            problem.map_or((None, None), |problem| (problem.r#type, problem.detail));
        let is_limit = kind.is_some_and(|kind| kind.ends_with(":rateLimited"));
        let cause = match status {
            StatusCode::SERVICE_UNAVAILABLE if delay_s.is_some() => "the CA is unavailable",
            _ if is_limit || status == StatusCode::TOO_MANY_REQUESTS => {
                "the CA's rate limit is reached"
            }
            _ => return None,
        };
        let detail = detail.unwrap_or_else(|| format!("status {}", status.as_u16()));
        Some(Throttle {
            delay_s: delay_s.unwrap_or(0).into(),
            reason: format!("{cause}: {detail}"),
        })
    }
}

/// Returns the CA's request to wait, if that caused the error.
pub(super) fn as_throttle(error: &Error) -> Option<Throttle> {
    match error {
        Error::Other(cause) => cause.downcast_ref().cloned(),
        Error::Timeout(Some(next_poll)) => Some(Throttle {
            delay_s: next_poll.saturating_duration_since(Instant::now()).as_secs() as i64,
            reason: "the CA has postponed the order".into(),
        }),
        _ => None,
    }
}

/// Parses a `Retry-After` value, which is a number of seconds or a date, into seconds from `now`.
fn parse_retry_after(text: &str, now: SystemTime) -> Option<u32> {
    let seconds = if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        text.parse().unwrap_or(u64::MAX)
    } else {
        let left = httpdate::parse_http_date(text).ok()?.duration_since(now);
        left.map_or(0, |left| left.as_secs() + u64::from(left.subsec_nanos() > 0))
    };
    Some(u32::try_from(seconds).unwrap_or(u32::MAX).min(RETRY_AFTER_S_MAX))
}

/// Prepares a response for `instant-acme`. Its errors omit `Retry-After`, it overflows on a huge
/// value, and it rejects renewal information without one.
fn screen(mut parts: Parts, body: Bytes, is_get: bool) -> Result<BytesResponse, Error> {
    let header = parts.headers.remove(RETRY_AFTER);
    let text = header.as_ref().and_then(|value| value.to_str().ok());
    let delay_s = text.and_then(|text| parse_retry_after(text.trim(), SystemTime::now()));
    if let Some(throttle) = Throttle::of(parts.status, delay_s, &body) {
        return Err(Error::Other(Box::new(throttle)));
    }
    if let Some(delay_s) = delay_s.or(is_get.then_some(DEFAULT_POLL_S)) {
        parts.headers.insert(RETRY_AFTER, delay_s.into());
    }
    Ok(BytesResponse { parts, body: Box::new(body) })
}

/// An HTTPS client for a certificate authority.
#[derive(Clone)]
pub(super) struct Http(Client);

impl Http {
    /// Trusts the certificates in `ca_file`, or else the system's. `variable` reads `HTTPS_PROXY`
    /// and `NO_PROXY`.
    pub fn new(
        ca_file: Option<&Path>,
        variable: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Http, String> {
        let verify = match ca_file {
            None => Verify::RequiredSystemRoots,
            Some(path) => {
                let with_path = |e: &dyn std::fmt::Display| format!("{}: {e}", path.display());
                let mut roots = RootCertStore::empty();
                for certificate in CertificateDer::pem_file_iter(path).map_err(|e| with_path(&e))? {
                    roots
                        .add(certificate.map_err(|e| with_path(&e))?)
                        .map_err(|e| with_path(&e))?;
                }
                Verify::Roots(roots)
            }
        };
        let tls = verify.config()?;

        // A direct connection has no limit but the request's.
        let direct = Dialer::tcp(None);
        let network = Network::with_proxies(variable, REQUEST_TIMEOUT);
        let proxied = network.dialer(tls.clone(), |_| None);
        let dialer = Dialer::new(move |to| match network.proxy_for(&to) {
            Ok(None) => direct.dial(to),
            Ok(Some(_)) | Err(_) => proxied.dial(to),
        });

        // Disable pooling: orders are months apart, and no request may reuse a connection that the
        // CA has closed.
        Ok(Http(Client::unpooled(dialer.https_only(tls))))
    }
}

impl HttpClient for Http {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let host = request.uri().host().unwrap_or_default().to_owned();
        let is_get = request.method() == Method::GET;
        let response = self.0.request(request.map(Body::stream));
        let exchange = async move {
            let (parts, body) =
                response.await.map_err(|e| root_cause(&e).to_string())?.into_parts();
            let body = read_limited(body, RESPONSE_BYTES_MAX).await.map_err(|e| e.to_string())?;
            Ok::<_, String>((parts, body))
        };
        Box::pin(async move {
            let response = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await;
            let response = response.unwrap_or_else(|_| Err("timed out".into()));
            let (parts, body) = response
                .map_err(|error| other(format!("cannot reach the CA at {host}: {error}")))?;
            screen(parts, body, is_get)
        })
    }
}

fn other(message: impl ToString) -> Error {
    Error::Other(message.to_string().into())
}

/// Describes an error for the user.
pub(super) fn describe(error: Error) -> String {
    let Error::Api(problem) = error else { return error.to_string() };
    let kind = problem.r#type.as_deref().and_then(|kind| kind.rsplit(':').next());
    let detail = problem.detail.as_deref().unwrap_or("no reason given");
    format!("the CA reports {}: {detail}", kind.unwrap_or("an error"))
}

/// Generates the private key of an account, as PKCS #8.
pub(super) fn generate_account_key() -> Result<Vec<u8>, Error> {
    Ok(Key::generate_pkcs8()?.1.secret_pkcs8_der().to_vec())
}

/// Finds the account with this key, or creates it and agrees to the CA's terms.
pub(super) async fn open_account(
    http: Http,
    directory: &str,
    pkcs8: Vec<u8>,
    email: Option<&str>,
) -> Result<Account, Error> {
    let pkcs8 = PrivatePkcs8KeyDer::from(pkcs8);
    let key = (Key::from_pkcs8_der(pkcs8.clone_key())?, PrivateKeyDer::Pkcs8(pkcs8));
    let builder = Account::builder_with_http(Box::new(http));
    let (account, _) = builder.create_from_key(key, directory.to_owned()).await?;
    if let Some(email) = email {
        let contact = format!("mailto:{email}");
        account.update_contacts(&[contact.as_str()]).await?;
    }
    Ok(account)
}

/// Returns when the CA wants a certificate renewed and the URL of its explanation, or `None` if the
/// CA offers no renewal information.
pub(super) async fn renewal_advice(
    http: Http,
    directory: &str,
    id: &CertificateIdentifier<'_>,
) -> Result<Option<(RenewalAdvice, Option<String>)>, Error> {
    // The request is not signed, so it needs no real account.
    let builder = Account::builder_with_http(Box::new(http));
    let key = Key::generate_pkcs8()?.1;
    let anonymous = builder.from_parts(String::new(), key, directory.to_owned()).await?;
    let (info, delay) = match anonymous.renewal_info(id).await {
        Err(Error::Unsupported(_)) => return Ok(None),
        result => result?,
    };
    let window = info.suggested_window;
    if window.end <= window.start {
        return Err(other("the CA suggests a window that ends before it starts"));
    }
    let start = window.start.unix_timestamp();
    let end = window.end.unix_timestamp();
    Ok(Some((RenewalAdvice { start, end, poll_s: delay.as_secs() as i64 }, info.explanation_url)))
}

/// Creates an order. Naming the certificate that it `replaces` exempts it from rate limits.
async fn create_order(
    account: &Account,
    host: &str,
    replaces: Option<CertificateIdentifier<'_>>,
) -> Result<Order, Error> {
    let names = [Identifier::Dns(host.to_owned())];
    if let Some(id) = replaces {
        match account.new_order(&NewOrder::new(&names).replaces(id)).await {
            // The CA may lack the extension, or count an interrupted order as the replacement.
            Err(error) if as_throttle(&error).is_none() => {
                tracing::debug!(target: "synod::proxy", host, error = describe(error), "ordering without naming the old certificate");
            }
            result => return result,
        }
    }
    account.new_order(&NewOrder::new(&names)).await
}

/// Orders a certificate with a new key, and returns the chain and that key as PEM. `serve` receives
/// a challenge's token and response, and returns once the response is being served.
pub(super) async fn obtain(
    account: &Account,
    host: &str,
    challenge: Challenge,
    replaces: Option<CertificateIdentifier<'_>>,
    serve: impl AsyncFn(&str, &str) -> Result<(), String>,
) -> Result<String, Error> {
    let mut order = create_order(account, host, replaces).await?;
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        // The account may have passed a challenge recently.
        if matches!(authorization.status, AuthorizationStatus::Valid) {
            continue;
        }
        let by_dns = challenge == Challenge::Dns;
        let (kind, name) =
            if by_dns { (ChallengeType::Dns01, "DNS") } else { (ChallengeType::Http01, "HTTP") };
        let challenge = authorization.challenge(kind);
        let mut challenge =
            challenge.ok_or_else(|| other(format!("the CA offers no {name} challenge")))?;
        let proof = challenge.key_authorization();
        let answer = if by_dns { proof.dns_value() } else { proof.as_str().to_owned() };
        serve(&challenge.token, &answer).await.map_err(other)?;
        // A balancer that has since died may already have requested validation.
        if matches!(challenge.status, ChallengeStatus::Pending) {
            challenge.set_ready().await?;
        }
    }
    let status = match order.poll_ready(&POLLING).await {
        Err(error) if as_throttle(&error).is_some() => return Err(error),
        status => status,
    };
    if !matches!(status, Ok(OrderStatus::Ready)) {
        let reason = failed_challenge(&mut order).await.or(status.err());
        return Err(reason.unwrap_or_else(|| other("the CA has rejected the order")));
    }
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(other)?;
    let mut params = rcgen::CertificateParams::new(vec![host.to_owned()]).map_err(other)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    let request = params.serialize_request(&key).map_err(other)?;
    order.finalize_csr(request.der()).await?;
    let chain = order.poll_certificate(&POLLING).await?;
    Ok(format!("{}\n{}", chain.trim_end(), key.serialize_pem()))
}

/// Returns why the CA could not validate the host. The order itself does not say.
async fn failed_challenge(order: &mut Order) -> Option<Error> {
    let mut authorizations = order.authorizations();
    let mut authorization = authorizations.next().await?.ok()?;
    let state = authorization.refresh().await.ok()?;
    state.challenges.iter().find_map(|challenge| challenge.error.clone()).map(Error::Api)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use synod_http_client::Io;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    /// Leads to this machine without DNS, but is not exempt from proxies as `127.0.0.1` is.
    const CA_HOST: &str = "0.0.0.0";

    /// Answers a request with status 200, and returns its first line.
    async fn answer(stream: &mut dyn Io) -> String {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }

        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        stream.flush().await.unwrap();
        head.lines().next().unwrap().to_owned()
    }

    /// Fetches a mock CA's directory, and returns whether the request came through the proxy.
    async fn uses_proxy(no_proxy: &str) -> bool {
        let pair =
            synod_tls::self_signed(vec![CA_HOST.into()], Duration::from_secs(3_600)).unwrap();
        let ca_file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&ca_file, &pair.cert).unwrap();

        let certificate = CertificateDer::from_pem_slice(pair.cert.as_bytes()).unwrap();
        let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).unwrap();
        let config = rustls::ServerConfig::builder_with_provider(Arc::new(synod_tls::provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)
            .unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));

        let ca = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = format!("{CA_HOST}:{}", ca.local_addr().unwrap().port());
        let request = Request::get(format!("https://{target}/directory"));
        let variable = |name: &str| match name {
            "HTTPS_PROXY" => Some(format!("http://{}", proxy.local_addr().unwrap())),
            "NO_PROXY" => Some(no_proxy.to_owned()),
            _ => None,
        };
        let http = Http::new(Some(ca_file.path()), &variable).unwrap();

        let server = synod_task::spawn(async move {
            let (mut stream, is_proxied) = tokio::select! {
                accepted = ca.accept() => (accepted.unwrap().0, false),
                accepted = proxy.accept() => (accepted.unwrap().0, true),
            };
            if is_proxied {
                assert_eq!(answer(&mut stream).await, format!("CONNECT {target} HTTP/1.1"));
            }

            let mut stream = acceptor.accept(stream).await.unwrap();
            assert_eq!(answer(&mut stream).await, "GET /directory HTTP/1.1");
            is_proxied
        });

        let response = http.request(request.body(BodyWrapper::default()).unwrap()).await.unwrap();
        assert_eq!(response.parts.status, StatusCode::OK);
        server.await.unwrap()
    }

    #[tokio::test]
    async fn the_ca_is_reached_through_https_proxy_unless_no_proxy_names_it() {
        assert!(uses_proxy("other.test").await);
        assert!(!uses_proxy(CA_HOST).await);
    }

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let now = httpdate::parse_http_date("Sun, 06 Nov 1994 08:49:37 GMT").unwrap();
        for (text, seconds) in [
            ("12000", Some(12_000)),
            ("Sun, 06 Nov 1994 09:49:37 GMT", Some(3_600)),
            ("Sat, 05 Nov 1994 09:49:37 GMT", Some(0)),
            ("99999999999999999999999", Some(RETRY_AFTER_S_MAX)),
            ("-1", None),
            ("", None),
        ] {
            assert_eq!(parse_retry_after(text, now), seconds, "{text}");
        }
    }

    #[test]
    fn only_limits_and_announced_outages_throttle() {
        let limit = r#"{"type": "urn:ietf:params:acme:error:rateLimited", "detail": "too many"}"#;
        let nonce = r#"{"type": "urn:ietf:params:acme:error:badNonce"}"#;
        for (status, delay_s, body, reason) in [
            (429, None, "<html>", Some("the CA's rate limit is reached: status 429")),
            (403, Some(9), limit, Some("the CA's rate limit is reached: too many")),
            (503, Some(9), "", Some("the CA is unavailable: status 503")),
            (503, None, "", None),
            (400, Some(9), nonce, None),
            (200, Some(9), "{}", None),
        ] {
            let found =
                Throttle::of(StatusCode::from_u16(status).unwrap(), delay_s, body.as_bytes());
            assert_eq!(found.map(|throttle| throttle.reason).as_deref(), reason, "{status}");
        }
    }
}
