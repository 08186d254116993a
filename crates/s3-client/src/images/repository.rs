//! The requests of the OCI distribution API that copying an image needs.

use super::RegistryLogin;
use crate::S3Account;
use crate::cluster::OWN_PARAM;
use crate::signing::encode;
use crate::transport::{connector, error_chain};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::header::{
    ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HeaderName, LOCATION, RETRY_AFTER,
    USER_AGENT, WWW_AUTHENTICATE,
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
use std::io::Read;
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

/// The longest wait after a rate-limit response. The client waits at most once per manifest or
/// blob.
const RATE_LIMIT_WAIT_MAX: Duration = Duration::from_secs(60);
/// The chunk size for uploading a local blob, in bytes.
const CHUNK_BYTES: u64 = 32 << 20;

/// A body in memory, or one that is passed on as it arrives.
type Body = Either<Full<Bytes>, Incoming>;

struct Http(Client<HttpsConnector<HttpConnector>, Body>);

impl Http {
    fn new(ca_bundle: Option<&Path>) -> Result<Http, String> {
        // Disable pooling: requests are not retried, so they must not reuse a connection that the
        // server has closed.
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
            Err(_) => Err(format!("{host} did not respond within {} s", timeout.as_secs())),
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
pub(super) fn resolve_location(
    origin: &str,
    current: &str,
    location: &str,
) -> Result<String, String> {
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
        Err("the registry directed the client to a URL that does not use HTTPS".into())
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
        401 | 403 => "the image does not exist, or needs a `docker login` with access to it".into(),
        404 => "the image does not exist".into(),
        429 => {
            "the registry's rate limit is reached; try again later, or use `docker login`".into()
        }
        status => format!("the registry returned status {status}"),
    }
}

/// A repository of another registry.
pub(super) struct Source {
    http: Http,
    /// `SCHEME://HOST/`
    origin: String,
    name: String,
    login: Option<RegistryLogin>,
    /// The value of the `Authorization` header, once the registry has asked for one.
    authorization: Option<String>,
}

impl Source {
    pub fn new(host: &str, name: &str, login: Option<RegistryLogin>) -> Result<Source, String> {
        let http_origin = format!("http://{host}/");
        let origin =
            if is_loopback(&http_origin) { http_origin } else { format!("https://{host}/") };
        Ok(Source {
            http: Http::new(None)?,
            origin,
            name: name.to_owned(),
            login,
            authorization: None,
        })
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
        let (mut has_new_token, mut has_waited) = (false, false);
        for _ in 0..REQUESTS_MAX {
            let is_registry = url.starts_with(&self.origin);
            let mut request = Request::get(url.as_str()).header(ACCEPT, accept);
            // The token is for the registry, not for the storage that it redirects to.
            if let Some(authorization) = self.authorization.as_ref().filter(|_| is_registry) {
                request = request.header(AUTHORIZATION, authorization.as_str());
            }
            let response = self.http.send(request, empty(), RESPONSE_TIMEOUT).await?;
            match response.status().as_u16() {
                200 => return Ok(response),
                301..=303 | 307 | 308 => {
                    url = resolve_location(&self.origin, &url, header(&response, LOCATION))?;
                }
                401 if is_registry && !has_new_token => {
                    let answer = self.answer_challenge(header(&response, WWW_AUTHENTICATE)).await?;
                    (self.authorization, has_new_token) = (Some(answer), true);
                }
                429 if !has_waited => {
                    let wait = header(&response, RETRY_AFTER).parse().ok().map(Duration::from_secs);
                    let wait = wait.filter(|wait| *wait <= RATE_LIMIT_WAIT_MAX);
                    tokio::time::sleep(wait.ok_or_else(|| describe_status(429))?).await;
                    has_waited = true;
                }
                status => return Err(describe_status(status)),
            }
        }
        Err("too many redirects from the registry".into())
    }

    /// Returns the `Authorization` header that a challenge asks for.
    async fn answer_challenge(&self, challenge: &str) -> Result<String, String> {
        let basic = self.login.as_ref().map(RegistryLogin::basic);
        let Some(realm) = challenge_parameter(challenge, "realm") else {
            return basic.ok_or_else(|| "the registry needs a `docker login`".into());
        };
        let mut url = resolve_location(&self.origin, &self.origin, realm)?;
        url.push(if url.contains('?') { '&' } else { '?' });
        url += &format!("scope={}", encode(&format!("repository:{}:pull", self.name)));
        if let Some(service) = challenge_parameter(challenge, "service") {
            url += &format!("&service={}", encode(service));
        }
        let mut request = Request::get(url);
        if let Some(basic) = basic {
            request = request.header(AUTHORIZATION, basic);
        }
        let response = self.http.send(request, empty(), RESPONSE_TIMEOUT).await?;
        if !response.status().is_success() {
            return Err(describe_status(response.status().as_u16()));
        }
        let body: Value = serde_json::from_slice(&read_small(response).await?).unwrap_or_default();
        let token = body["token"].as_str().or(body["access_token"].as_str());
        token
            .map(|token| format!("Bearer {token}"))
            .ok_or_else(|| "the registry issued no token".into())
    }
}

/// A repository of the cluster's registry, which verifies the digest of everything it is sent.
pub struct Repository {
    http: Http,
    url: String,
    authorization: String,
}

impl Repository {
    /// Creates a client for the repository `name` without connecting.
    pub fn new(account: &S3Account, name: &str) -> Result<Repository, String> {
        let pair = &account.credentials;
        let pair = BASE64_STANDARD.encode(format!("{}:{}", pair.access_key, pair.secret_key));
        Ok(Repository {
            http: Http::new(account.ca_bundle.as_deref())?,
            url: format!("{}/v2/{name}", account.endpoint.trim_end_matches('/')),
            authorization: format!("Basic {pair}"),
        })
    }

    fn request(&self, method: Method, path: &str) -> Builder {
        let request = Request::builder().method(method).uri(format!("{}/{path}", self.url));
        request.header(AUTHORIZATION, self.authorization.as_str())
    }

    /// Returns whether the registry has a blob. An error response counts as absent, and the upload
    /// that follows reports the reason.
    pub async fn has_blob(&self, digest: &Digest) -> Result<bool, String> {
        let request = self.request(Method::HEAD, &format!("blobs/{digest}"));
        Ok(self.http.send(request, empty(), RESPONSE_TIMEOUT).await?.status().is_success())
    }

    /// Returns whether a manifest belongs to this repository, and not only to another.
    pub async fn owns_manifest(&self, digest: &Digest) -> Result<bool, String> {
        self.owns(&format!("manifests/{digest}")).await
    }

    /// Returns whether a blob belongs to this repository, and not only to another.
    pub async fn owns_blob(&self, digest: &Digest) -> Result<bool, String> {
        self.owns(&format!("blobs/{digest}")).await
    }

    async fn owns(&self, path: &str) -> Result<bool, String> {
        let request = self.request(Method::HEAD, &format!("{path}?{OWN_PARAM}"));
        match self.http.send(request, empty(), RESPONSE_TIMEOUT).await?.status().as_u16() {
            204 => Ok(true),
            404 => Ok(false),
            200 => Err("the registry runs an older release: upgrade all nodes".into()),
            status => Err(format!("the cluster's registry returned status {status}")),
        }
    }

    /// Uploads a local blob, and keeps at most one chunk of it in memory.
    pub async fn upload(&self, digest: &Digest, mut content: impl Read) -> Result<(), String> {
        let request = self.request(Method::POST, "blobs/uploads/");
        let started = self.http.send(request, empty(), RESPONSE_TIMEOUT).await?;
        let id = header(&started, LOCATION).rsplit('/').next().unwrap_or_default();
        let path = format!("blobs/uploads/{id}");
        check_success(started).await?;
        loop {
            let mut chunk = Vec::new();
            let read = content.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk);
            let is_last = (read.map_err(|e| e.to_string())? as u64) < CHUNK_BYTES;
            let request = if is_last {
                self.request(Method::PUT, &format!("{path}?digest={digest}"))
            } else {
                self.request(Method::PATCH, &path)
            };
            let body = Either::Left(Full::new(Bytes::from(chunk)));
            check_success(self.http.send(request, body, BLOB_TIMEOUT).await?).await?;
            if is_last {
                return Ok(());
            }
        }
    }

    pub(super) async fn put_blob(
        &self,
        blob: &Descriptor,
        content: Incoming,
    ) -> Result<(), String> {
        let request = self.request(Method::POST, &format!("blobs/uploads/?digest={}", blob.digest));
        let request = request.header(CONTENT_LENGTH, blob.size);
        check_success(self.http.send(request, Either::Right(content), BLOB_TIMEOUT).await?).await
    }

    /// Stores a manifest under a tag or its digest. The registry must have its blobs.
    pub async fn put_manifest(
        &self,
        reference: &str,
        media_type: &str,
        text: Bytes,
    ) -> Result<(), String> {
        let request = self.request(Method::PUT, &format!("manifests/{reference}"));
        let request = request.header(CONTENT_TYPE, media_type);
        let body = Either::Left(Full::new(text));
        check_success(self.http.send(request, body, RESPONSE_TIMEOUT).await?).await
    }
}

async fn check_success(response: Response<Incoming>) -> Result<(), String> {
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let body: Value = serde_json::from_slice(&read_small(response).await?).unwrap_or_default();
    let message = body["errors"][0]["message"].as_str().unwrap_or(status.as_str());
    Err(format!("the cluster's registry refused the request: {message}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_loopback_registry_may_refer_to_plain_http() {
        let (public, local) = ("https://registry.example/", "http://127.0.0.1:5000/");
        let relative = resolve_location(public, "https://storage.example/a/b?c", "/d");
        assert_eq!(relative.as_deref(), Ok("https://storage.example/d"));
        assert!(resolve_location(local, local, "http://localhost:1/x").is_ok());
        assert!(resolve_location(public, public, "http://127.0.0.1/x").is_err());
        assert!(resolve_location(local, local, "http://127.0.0.1.example/x").is_err());
        assert!(resolve_location(public, public, "").is_err());
    }

    #[test]
    fn challenges_are_parsed() {
        let challenge =
            r#"Bearer scope="repository:a:pull,push", realm="https://a/t?x=1",service=b"#;
        assert_eq!(challenge_parameter(challenge, "realm"), Some("https://a/t?x=1"));
        assert_eq!(challenge_parameter(challenge, "service"), Some("b"));
        assert_eq!(challenge_parameter(r#"Basic realm="a""#, "realm"), None);
    }
}
