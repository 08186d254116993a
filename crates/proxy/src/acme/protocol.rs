//! Obtains a certificate for one name by an HTTP challenge. `instant-acme` speaks the protocol.

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Limited};
use hyper_rustls::{ConfigBuilderExt, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeStatus, ChallengeType,
    Error, HttpClient, Identifier, Key, NewOrder, Order, OrderStatus, RetryPolicy,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::{ClientConfig, RootCertStore};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 128 << 10;
/// The retry policy for polling a pending order.
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(90));

/// An HTTPS client for a certificate authority.
#[derive(Clone)]
pub(super) struct Http(Client<HttpsConnector<HttpConnector>, BodyWrapper<Bytes>>);

impl Http {
    /// Trusts the certificates in `ca_file`, or else the system's.
    pub fn new(ca_file: Option<&Path>) -> Result<Http, String> {
        let config = ClientConfig::builder_with_provider(Arc::new(synod_tls::provider()))
            .with_safe_default_protocol_versions()
            .map_err(|e| e.to_string())?;
        let config = match ca_file {
            None => config.with_native_roots().map_err(|e| {
                format!(
                    "cannot read the system's CA certificates: {e}; install them, for example with `apt install ca-certificates`"
                )
            })?,
            Some(path) => {
                let with_path = |e: &dyn std::fmt::Display| format!("{}: {e}", path.display());
                let mut roots = RootCertStore::empty();
                for certificate in CertificateDer::pem_file_iter(path).map_err(|e| with_path(&e))? {
                    roots
                        .add(certificate.map_err(|e| with_path(&e))?)
                        .map_err(|e| with_path(&e))?;
                }
                config.with_root_certificates(roots)
            }
        };
        let builder = HttpsConnectorBuilder::new().with_tls_config(config.with_no_client_auth());
        let connector = builder.https_only().enable_http1().build();
        // Disable pooling: orders are months apart, and no request may reuse a connection that the
        // CA has closed.
        Ok(Http(Client::builder(TokioExecutor::new()).pool_max_idle_per_host(0).build(connector)))
    }
}

impl HttpClient for Http {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let host = request.uri().host().unwrap_or_default().to_owned();
        let response = self.0.request(request);
        let exchange = async move {
            let (parts, body) = response.await.map_err(|e| root_cause(&e))?.into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
            let body = body.map_err(|e| e.to_string())?.to_bytes();
            Ok::<_, String>(BytesResponse { parts, body: Box::new(body) })
        };
        Box::pin(async move {
            let response = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await;
            let response = response.unwrap_or_else(|_| Err("timed out".into()));
            response.map_err(|error| other(format!("cannot reach the CA at {host}: {error}")))
        })
    }
}

fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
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

/// Orders a certificate with a new key, and returns the chain and that key as PEM. `serve` receives
/// a challenge's token and response, and returns once the response is being served.
pub(super) async fn obtain(
    account: &Account,
    host: &str,
    serve: impl AsyncFn(&str, &str) -> Result<(), String>,
) -> Result<String, Error> {
    let names = [Identifier::Dns(host.to_owned())];
    let mut order = account.new_order(&NewOrder::new(&names)).await?;
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        // The account may have passed a challenge recently.
        if matches!(authorization.status, AuthorizationStatus::Valid) {
            continue;
        }
        let challenge = authorization.challenge(ChallengeType::Http01);
        let mut challenge = challenge.ok_or_else(|| other("the CA offers no HTTP challenge"))?;
        let answer = challenge.key_authorization();
        serve(&challenge.token, answer.as_str()).await.map_err(other)?;
        // A balancer that has since died may already have requested validation.
        if matches!(challenge.status, ChallengeStatus::Pending) {
            challenge.set_ready().await?;
        }
    }
    let status = order.poll_ready(&POLLING).await;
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
