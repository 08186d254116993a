//! The requests of ACME (RFC 8555) that obtain a certificate for one name by an HTTP challenge.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use http::header::{CONTENT_TYPE, LOCATION, RETRY_AFTER, USER_AGENT};
use http::request::Builder;
use http::{Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper_rustls::{ConfigBuilderExt, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use ring::digest::{SHA256, digest};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 128 << 10;
/// How often a request is sent if the CA rejects its nonce, which it may do at any time.
const NONCE_ATTEMPTS: usize = 6;
const BAD_NONCE: &str = "urn:ietf:params:acme:error:badNonce";
/// The shortest and the longest time between two looks at a pending object, s.
const POLL_S: (u64, u64) = (1, 30);

/// An HTTPS client for a certificate authority.
#[derive(Clone)]
pub(super) struct Http(Client<HttpsConnector<HttpConnector>, Full<Bytes>>);

impl Http {
    /// Trusts the certificates in `ca_file`, or else the system's.
    pub fn new(ca_file: Option<&Path>) -> Result<Http, String> {
        let config = ClientConfig::builder_with_provider(Arc::new(synod_tls::provider()))
            .with_safe_default_protocol_versions()
            .map_err(|e| e.to_string())?;
        let config = match ca_file {
            None => config.with_native_roots().map_err(|e| {
                format!(
                    "cannot read the system's CA certificates: {e}; apt install ca-certificates"
                )
            })?,
            Some(path) => {
                let at = |e: &dyn std::fmt::Display| format!("{}: {e}", path.display());
                let mut roots = RootCertStore::empty();
                for certificate in CertificateDer::pem_file_iter(path).map_err(|e| at(&e))? {
                    roots.add(certificate.map_err(|e| at(&e))?).map_err(|e| at(&e))?;
                }
                config.with_root_certificates(roots)
            }
        };
        let builder = HttpsConnectorBuilder::new().with_tls_config(config.with_no_client_auth());
        let connector = builder.https_only().enable_http1().build();
        // Orders are months apart, and no request may meet a connection that the CA has closed.
        Ok(Http(Client::builder(TokioExecutor::new()).pool_max_idle_per_host(0).build(connector)))
    }

    async fn send(&self, request: Builder, body: String) -> Result<Response<Bytes>, String> {
        let request = request.header(USER_AGENT, "synod").body(Full::new(Bytes::from(body)));
        let request = request.map_err(|e| format!("the CA named an invalid URL: {e}"))?;
        let host = request.uri().host().unwrap_or_default().to_owned();
        let exchange = async {
            let (head, body) =
                self.0.request(request).await.map_err(|e| root_cause(&e))?.into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
            Ok::<_, String>(Response::from_parts(head, body.map_err(|e| e.to_string())?.to_bytes()))
        };
        let response = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await;
        let response = response.unwrap_or_else(|_| Err("timed out".into()));
        response.map_err(|why| format!("cannot reach the CA at {host}: {why}"))
    }
}

fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

fn header(response: &Response<Bytes>, name: &str) -> Option<String> {
    Some(response.headers().get(name)?.to_str().ok()?.to_owned())
}

fn json_of(response: &Response<Bytes>) -> Value {
    serde_json::from_slice(response.body()).unwrap_or_default()
}

fn text_of(object: &Value, key: &str) -> Result<String, String> {
    object[key].as_str().map(str::to_owned).ok_or_else(|| format!("the CA's response has no {key}"))
}

/// Describes a problem document.
fn describe(problem: &Value) -> String {
    let kind = problem["type"].as_str().and_then(|kind| kind.rsplit(':').next()).unwrap_or("error");
    format!("the CA reports {kind}: {}", problem["detail"].as_str().unwrap_or("no reason given"))
}

/// Generates the private key of an account, as PKCS #8.
pub(super) fn generate_account_key() -> Result<Vec<u8>, String> {
    let key = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new());
    Ok(key.map_err(|_| "cannot generate a key")?.as_ref().to_vec())
}

/// An order that the CA has accepted.
pub(super) struct Order {
    host: String,
    url: String,
    finalize: String,
    authorization: String,
}

/// The proof of control over a host that the CA asks for.
pub(super) struct Challenge {
    /// The last segment of the path that the CA requests.
    pub token: String,
    /// The body that it expects.
    pub answer: String,
    url: String,
}

/// An account at a certificate authority.
pub(super) struct Account {
    http: Http,
    directory: Value,
    key: EcdsaKeyPair,
    /// The account's URL, once the CA has named it.
    id: Option<String>,
    nonce: Option<String>,
}

impl Account {
    /// Finds the account with this key, or creates it and agrees to the CA's terms.
    pub async fn open(
        http: Http,
        directory_url: &str,
        pkcs8: &[u8],
        email: Option<&str>,
    ) -> Result<Account, String> {
        let key =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8, &SystemRandom::new());
        let key = key.map_err(|e| format!("the account's key is invalid: {e}"))?;
        let directory = json_of(&http.send(Request::get(directory_url), String::new()).await?);
        let url = text_of(&directory, "newAccount")
            .map_err(|_| format!("{directory_url} is not an ACME directory"))?;
        let mut account = Account { http, directory, key, id: None, nonce: None };
        let contact = Vec::from_iter(email.map(|email| format!("mailto:{email}")));
        let payload = json!({ "termsOfServiceAgreed": true, "contact": contact });
        let response = account.post(&url, Some(payload)).await?;
        account.id = Some(header(&response, LOCATION.as_str()).ok_or("the CA named no account")?);
        Ok(account)
    }

    /// Returns the public key, with its members in the order that its thumbprint needs (RFC 7638).
    fn jwk(&self) -> String {
        // An uncompressed point: one byte for the format, and two coordinates.
        let (x, y) = self.key.public_key().as_ref()[1..].split_at(32);
        format!(r#"{{"crv":"P-256","kty":"EC","x":"{}","y":"{}"}}"#, encode(x), encode(y))
    }

    /// Returns a signed request. Without a payload, it only reads.
    fn sign(&self, url: &str, nonce: &str, payload: Option<&Value>) -> Result<String, String> {
        let mut protected = json!({ "alg": "ES256", "nonce": nonce, "url": url });
        match &self.id {
            Some(id) => protected["kid"] = id.as_str().into(),
            None => {
                protected["jwk"] = serde_json::from_str(&self.jwk()).map_err(|e| e.to_string())?
            }
        }
        let protected = encode(protected.to_string());
        let payload = payload.map(|payload| encode(payload.to_string())).unwrap_or_default();
        let signature =
            self.key.sign(&SystemRandom::new(), format!("{protected}.{payload}").as_bytes());
        let signature = encode(signature.map_err(|_| "cannot sign a request")?);
        Ok(json!({ "protected": protected, "payload": payload, "signature": signature })
            .to_string())
    }

    async fn post(&mut self, url: &str, payload: Option<Value>) -> Result<Response<Bytes>, String> {
        let mut attempts = 0;
        loop {
            if self.nonce.is_none() {
                let request = Request::head(text_of(&self.directory, "newNonce")?);
                self.nonce = header(&self.http.send(request, String::new()).await?, "replay-nonce");
            }
            let nonce = self.nonce.take().ok_or("the CA issued no nonce")?;
            let request = Request::post(url).header(CONTENT_TYPE, "application/jose+json");
            let response =
                self.http.send(request, self.sign(url, &nonce, payload.as_ref())?).await?;
            self.nonce = header(&response, "replay-nonce");
            if response.status().is_success() {
                return Ok(response);
            }
            attempts += 1;
            let problem = json_of(&response);
            if problem["type"] != BAD_NONCE || attempts == NONCE_ATTEMPTS {
                return Err(describe(&problem));
            }
        }
    }

    /// Reads an order or an authorization until it is no longer pending. The caller limits the time.
    async fn settled(&mut self, url: &str) -> Result<Value, String> {
        loop {
            let response = self.post(url, None).await?;
            let object = json_of(&response);
            if !matches!(object["status"].as_str(), Some("pending" | "processing")) {
                return Ok(object);
            }
            let wait = header(&response, RETRY_AFTER.as_str()).and_then(|s| s.parse::<u64>().ok());
            let wait = wait.unwrap_or_default().clamp(POLL_S.0, POLL_S.1);
            tokio::time::sleep(Duration::from_secs(wait)).await;
        }
    }

    /// Orders a certificate. There is no challenge if the account has recently passed one.
    pub async fn order(&mut self, host: &str) -> Result<(Order, Option<Challenge>), String> {
        let payload = json!({ "identifiers": [{ "type": "dns", "value": host }] });
        let url = text_of(&self.directory, "newOrder")?;
        let response = self.post(&url, Some(payload)).await?;
        let created = json_of(&response);
        let authorization =
            created["authorizations"][0].as_str().ok_or("the order has no authorization")?;
        let order = Order {
            host: host.to_owned(),
            url: header(&response, LOCATION.as_str()).ok_or("the CA named no order")?,
            finalize: text_of(&created, "finalize")?,
            authorization: authorization.to_owned(),
        };
        let state = json_of(&self.post(authorization, None).await?);
        if state["status"] == "valid" {
            return Ok((order, None));
        }
        let mut offered = state["challenges"].as_array().into_iter().flatten();
        let offered = offered.find(|challenge| challenge["type"] == "http-01");
        let offered = offered.ok_or("the CA offers no HTTP challenge")?;
        let token = text_of(offered, "token")?;
        let answer = format!("{token}.{}", encode(digest(&SHA256, self.jwk().as_bytes())));
        Ok((order, Some(Challenge { token, answer, url: text_of(offered, "url")? })))
    }

    /// Has the CA check a challenge whose answer is being served.
    pub async fn validate(&mut self, order: &Order, challenge: &Challenge) -> Result<(), String> {
        // A balancer that died may have asked already, which some CAs report as an error.
        let asked = self.post(&challenge.url, Some(json!({}))).await;
        let mut state = json_of(&self.post(&order.authorization, None).await?);
        if state["status"] == "pending" {
            asked?;
            state = self.settled(&order.authorization).await?;
        }
        if state["status"] == "valid" {
            return Ok(());
        }
        let mut challenges = state["challenges"].as_array().into_iter().flatten();
        let problem = challenges.find_map(|challenge| challenge.get("error"));
        Err(describe(problem.unwrap_or(&Value::Null)))
    }

    /// Completes a validated order with a new key. Returns the chain and that key, as PEM.
    pub async fn finalize(&mut self, order: &Order) -> Result<String, String> {
        let (request, key) = signing_request(&order.host).map_err(|e| e.to_string())?;
        self.settled(&order.url).await?;
        self.post(&order.finalize, Some(json!({ "csr": request }))).await?;
        let state = self.settled(&order.url).await?;
        let url = text_of(&state, "certificate").map_err(|_| describe(&state["error"]))?;
        let chain = self.post(&url, None).await?.into_body();
        Ok(format!("{}\n{key}", String::from_utf8_lossy(&chain).trim_end()))
    }
}

/// Returns an encoded signing request for a host, and its new private key as PEM.
fn signing_request(host: &str) -> Result<(String, String), rcgen::Error> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut params = rcgen::CertificateParams::new(vec![host.to_owned()])?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    Ok((encode(params.serialize_request(&key)?.der()), key.serialize_pem()))
}
