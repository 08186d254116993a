//! The requests of the OCI distribution API that copying an image needs.

use crate::api::query::encode;
use crate::client::S3Account;
use crate::client::transport::{connector, error_chain};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::header::{
    ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HeaderName, LOCATION, USER_AGENT,
    WWW_AUTHENTICATE,
};
use http::request::Builder;
use http::{Method, Request, Response, Uri};
use http_body_util::{BodyExt, Either, Full, Limited};
use hyper::body::Incoming;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;
use synod_oci::{Descriptor, Digest, MANIFEST_MAX, MEDIA_TYPES};

/// Maximum number of requests for one manifest or blob, including redirects.
const REQUESTS_MAX: usize = 10;
/// The time limit for a response's head, and for a small body.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time limit for transferring one blob.
const BLOB_TIMEOUT: Duration = Duration::from_secs(3_600);

/// A body in memory, or one that is passed on as it arrives.
type Body = Either<Full<Bytes>, Incoming>;

struct Http(Client<HttpsConnector<HttpConnector>, Body>);

impl Http {
    fn new(ca_bundle: Option<&Path>) -> Result<Http, String> {
        // Requests are not retried, so none may meet a connection that the server has closed.
        let mut builder = Client::builder(TokioExecutor::new());
        Ok(Http(builder.pool_max_idle_per_host(0).build(connector(ca_bundle)?)))
    }

    /// Errors name only the host, because the URL of a redirect may contain a signature.
    async fn send(
        &self,
        request: Builder,
        body: Body,
        timeout: Duration,
    ) -> Result<Response<Incoming>, String> {
        let request = request.header(USER_AGENT, "synod").body(body).map_err(|e| e.to_string())?;
        let host = request.uri().host().unwrap_or_default().to_owned();
        match tokio::time::timeout(timeout, self.0.request(request)).await {
            Ok(response) => response.map_err(|e| format!("{host}: {}", error_chain(&e))),
            Err(_) => Err(format!("{host} did not answer within {} s", timeout.as_secs())),
        }
    }
}

fn empty() -> Body {
    Either::Left(Full::default())
}

fn header(response: &Response<Incoming>, name: HeaderName) -> &str {
    response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

async fn read_small(response: Response<Incoming>) -> Result<Bytes, String> {
    let body = Limited::new(response.into_body(), MANIFEST_MAX).collect();
    match tokio::time::timeout(RESPONSE_TIMEOUT, body).await {
        Ok(body) => Ok(body.map_err(|e| error_chain(&*e))?.to_bytes()),
        Err(_) => Err(format!("a response took more than {} s", RESPONSE_TIMEOUT.as_secs())),
    }
}

fn is_loopback(url: &str) -> bool {
    let uri: Option<Uri> = url.parse().ok();
    let host = uri.as_ref().and_then(Uri::host).unwrap_or_default();
    let address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// Resolves a URL that the registry at `origin` pointed to while it served `current`. Only a
/// registry on loopback may point to plain HTTP, and only to loopback.
pub(super) fn follow(origin: &str, current: &str, location: &str) -> Result<String, String> {
    let url = match location.strip_prefix('/') {
        Some(path) if !path.starts_with('/') => {
            let base: Vec<&str> = current.splitn(4, '/').take(3).collect();
            format!("{}/{path}", base.join("/"))
        }
        _ => location.to_owned(),
    };
    let is_local = url.starts_with("http://") && is_loopback(origin) && is_loopback(&url);
    if url.starts_with("https://") || is_local {
        Ok(url)
    } else {
        Err("the registry refers to an address that is not HTTPS".into())
    }
}

/// Returns a parameter of a challenge such as `Bearer realm="…",service="…"`.
pub(super) fn challenge_parameter<'a>(challenge: &'a str, name: &str) -> Option<&'a str> {
    let (scheme, mut rest) = challenge.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("bearer") {
        return None;
    }
    loop {
        let (key, after) = rest.split_once('=')?;
        let (value, after) = match after.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => after.split_once(',').unwrap_or((after, "")),
        };
        if key.trim_start_matches([',', ' ']).eq_ignore_ascii_case(name) {
            return Some(value);
        }
        rest = after;
    }
}

fn describe_status(status: u16) -> String {
    match status {
        401 | 403 => "the image does not exist or is private".into(),
        404 => "the image does not exist".into(),
        429 => "the registry's rate limit is reached; try again later".into(),
        status => format!("the registry answered with status {status}"),
    }
}

/// A repository of another registry, read anonymously.
pub(super) struct Source {
    http: Http,
    /// `SCHEME://HOST/`
    origin: String,
    name: String,
    token: Option<String>,
}

impl Source {
    pub fn new(host: &str, name: &str) -> Result<Source, String> {
        let plain = format!("http://{host}/");
        let origin = if is_loopback(&plain) { plain } else { format!("https://{host}/") };
        Ok(Source { http: Http::new(None)?, origin, name: name.to_owned(), token: None })
    }

    /// Returns a manifest's media type and text.
    pub async fn manifest(&mut self, reference: &str) -> Result<(String, Bytes), String> {
        let response = self.get(&format!("manifests/{reference}"), &MEDIA_TYPES.join(", ")).await?;
        let media_type = header(&response, CONTENT_TYPE).split(';').next().unwrap_or_default();
        let media_type = media_type.trim().to_owned();
        Ok((media_type, read_small(response).await?))
    }

    pub async fn blob(&mut self, digest: &Digest) -> Result<Incoming, String> {
        self.get(&format!("blobs/{digest}"), "*/*").await.map(Response::into_body)
    }

    async fn get(&mut self, path: &str, accept: &str) -> Result<Response<Incoming>, String> {
        let mut url = format!("{}v2/{}/{path}", self.origin, self.name);
        // A token can expire during a long copy, so each request may ask for one.
        let mut has_new_token = false;
        for _ in 0..REQUESTS_MAX {
            let is_registry = url.starts_with(&self.origin);
            let mut request = Request::get(url.as_str()).header(ACCEPT, accept);
            // The token is for the registry, not for the storage that it redirects to.
            if let Some(token) = self.token.as_ref().filter(|_| is_registry) {
                request = request.header(AUTHORIZATION, format!("Bearer {token}"));
            }
            let response = self.http.send(request, empty(), RESPONSE_TIMEOUT).await?;
            match response.status().as_u16() {
                200 => return Ok(response),
                301..=303 | 307 | 308 => {
                    url = follow(&self.origin, &url, header(&response, LOCATION))?;
                }
                401 if is_registry && !has_new_token => {
                    let token = self.request_token(header(&response, WWW_AUTHENTICATE)).await?;
                    (self.token, has_new_token) = (Some(token), true);
                }
                status => return Err(describe_status(status)),
            }
        }
        Err("the registry redirects too often".into())
    }

    async fn request_token(&self, challenge: &str) -> Result<String, String> {
        let realm = challenge_parameter(challenge, "realm").ok_or("the registry needs a login")?;
        let mut url = follow(&self.origin, &self.origin, realm)?;
        url.push(if url.contains('?') { '&' } else { '?' });
        url += &format!("scope={}", encode(&format!("repository:{}:pull", self.name)));
        if let Some(service) = challenge_parameter(challenge, "service") {
            url += &format!("&service={}", encode(service));
        }
        let response = self.http.send(Request::get(url), empty(), RESPONSE_TIMEOUT).await?;
        if !response.status().is_success() {
            return Err(describe_status(response.status().as_u16()));
        }
        let body: Value = serde_json::from_slice(&read_small(response).await?).unwrap_or_default();
        let token = body["token"].as_str().or(body["access_token"].as_str());
        token.map(str::to_owned).ok_or_else(|| "the registry issued no token".into())
    }
}

/// A repository of the cluster's registry, which verifies the digest of everything it is sent.
pub(super) struct Destination {
    http: Http,
    url: String,
    login: String,
}

impl Destination {
    pub fn new(account: &S3Account, name: &str) -> Result<Destination, String> {
        let pair = &account.credentials;
        let pair = BASE64_STANDARD.encode(format!("{}:{}", pair.access_key, pair.secret_key));
        Ok(Destination {
            http: Http::new(account.ca_bundle.as_deref())?,
            url: format!("{}/v2/{name}", account.endpoint.trim_end_matches('/')),
            login: format!("Basic {pair}"),
        })
    }

    fn request(&self, method: Method, path: &str) -> Builder {
        let request = Request::builder().method(method).uri(format!("{}/{path}", self.url));
        request.header(AUTHORIZATION, self.login.as_str())
    }

    /// A refusal counts as absence. The upload that follows reports its reason.
    pub async fn has_blob(&self, digest: &Digest) -> Result<bool, String> {
        let request = self.request(Method::HEAD, &format!("blobs/{digest}"));
        Ok(self.http.send(request, empty(), RESPONSE_TIMEOUT).await?.status().is_success())
    }

    pub async fn put_blob(&self, blob: &Descriptor, content: Incoming) -> Result<(), String> {
        let request = self.request(Method::POST, &format!("blobs/uploads/?digest={}", blob.digest));
        let request = request.header(CONTENT_LENGTH, blob.size);
        created(self.http.send(request, Either::Right(content), BLOB_TIMEOUT).await?).await
    }

    pub async fn put_manifest(
        &self,
        reference: &str,
        media_type: &str,
        text: Bytes,
    ) -> Result<(), String> {
        let request = self.request(Method::PUT, &format!("manifests/{reference}"));
        let request = request.header(CONTENT_TYPE, media_type);
        let body = Either::Left(Full::new(text));
        created(self.http.send(request, body, RESPONSE_TIMEOUT).await?).await
    }
}

async fn created(response: Response<Incoming>) -> Result<(), String> {
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let body: Value = serde_json::from_slice(&read_small(response).await?).unwrap_or_default();
    let message = body["errors"][0]["message"].as_str().unwrap_or(status.as_str());
    Err(format!("the cluster's registry refused it: {message}"))
}
