//! Reads an image from another registry. Failed requests are retried with exponential backoff, and
//! a broken download resumes where it stopped.

use super::http::{header, read_small, send};
use super::{PullEvent, RegistryLogin};
use bytes::Bytes;
use http::header::{
    ACCEPT, AUTHORIZATION, CONTENT_RANGE, CONTENT_TYPE, LOCATION, RANGE, RETRY_AFTER,
    WWW_AUTHENTICATE,
};
use http::{HeaderName, Method, Request, Response, StatusCode, Uri};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::Value;
use std::time::{Duration, SystemTime};
use synod_http_client::outbound::HttpClient;
use synod_http_client::{Failure, LoginUrl, error_chain};
use synod_oci::{Descriptor, Digest, MEDIA_TYPES};
use synod_s3_records::signing::encode;
use url::Url;

/// Maximum number of requests in one attempt, including redirects.
const REQUESTS_MAX: usize = 10;
/// Maximum number of retries in a row that make no progress.
const RETRIES_MAX: u32 = 12;
/// Replaces `RETRIES_MAX` while the registry has never accepted a connection. Its name may be
/// misspelt, or the machine offline.
const UNREACHABLE_RETRIES_MAX: u32 = 2;
/// Replaces `RETRIES_MAX` for a mirror, which has a fallback.
const MIRROR_RETRIES_MAX: u32 = 4;
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(15);
/// The longest `Retry-After` that is waited for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// Returns the delay before the next attempt, or `None` to give up.
fn retry_delay(failure: &Failure, retries: u32, was_reached: bool) -> Option<Duration> {
    let (retries_max, requested) = match failure {
        Failure::Permanent(_) => return None,
        Failure::Unreachable(_) if !was_reached => (UNREACHABLE_RETRIES_MAX, None),
        Failure::Unreachable(_) => (RETRIES_MAX, None),
        Failure::Transient(_, requested) => (RETRIES_MAX, *requested),
    };
    let backoff = BACKOFF_MAX.min(INITIAL_BACKOFF * (1 << retries.min(RETRIES_MAX)));
    let delay = backoff.max(requested.unwrap_or_default());
    (retries < retries_max && delay <= RETRY_AFTER_MAX).then_some(delay)
}

/// Classifies a response that does not have the wanted content.
fn status_failure(response: &Response<Incoming>) -> Failure {
    let status = response.status().as_u16();
    let retry_after = header(response, RETRY_AFTER);
    if !matches!(status, 408 | 429 | 500 | 502..) {
        return Failure::Permanent(describe_status(status));
    }
    let until =
        || httpdate::parse_http_date(retry_after).ok()?.duration_since(SystemTime::now()).ok();
    let delay = retry_after.parse().ok().map(Duration::from_secs).or_else(until);
    Failure::Transient(describe_status(status), delay)
}

fn is_loopback(url: &str) -> bool {
    url.parse().is_ok_and(|uri| synod_http_client::is_loopback(&uri))
}

fn host_of(url: &str) -> Option<String> {
    url.parse::<Uri>().ok()?.host().map(str::to_owned)
}

/// Resolves a URL that the registry at `origin` pointed to while it served `current`. Only a
/// registry on plain HTTP may point to plain HTTP: to its own host, or from loopback to loopback.
fn resolve_location(origin: &str, current: &str, location: &str) -> Result<String, String> {
    let resolved = Url::parse(current).and_then(|base| base.join(location)).ok();
    let Some(url) = resolved.filter(|_| !location.is_empty()).map(String::from) else {
        return Err("the registry directed the client to an invalid URL".into());
    };

    let is_near = host_of(origin) == host_of(&url) || (is_loopback(origin) && is_loopback(&url));
    let is_local = url.starts_with("http://") && origin.starts_with("http://") && is_near;
    if url.starts_with("https://") || is_local {
        Ok(url)
    } else {
        Err("the registry directed the client to a URL that does not use HTTPS".into())
    }
}

/// Returns a parameter of a challenge such as `Bearer realm="…",service="…"`.
fn challenge_parameter<'a>(challenge: &'a str, name: &str) -> Option<&'a str> {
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
pub(super) struct Source<'a> {
    http: HttpClient,
    /// `SCHEME://HOST/`, which a mirror may follow with `PATH/`.
    origin: String,
    is_mirror: bool,
    name: String,
    login: Option<RegistryLogin>,
    /// The value of the `Authorization` header, once the registry has asked for one.
    authorization: Option<String>,
    /// Whether the registry has ever accepted a connection.
    was_reached: bool,
    report: &'a dyn Fn(PullEvent<'_>),
}

impl<'a> Source<'a> {
    pub fn new(
        http: &HttpClient,
        host: &str,
        name: &str,
        login: Option<RegistryLogin>,
        report: &'a dyn Fn(PullEvent<'_>),
    ) -> Source<'a> {
        let http_origin = format!("http://{host}/");
        let origin =
            if is_loopback(&http_origin) { http_origin } else { format!("https://{host}/") };
        Source {
            http: http.clone(),
            origin,
            is_mirror: false,
            name: name.to_owned(),
            login,
            authorization: None,
            was_reached: false,
            report,
        }
    }

    /// Like [`Source::new`], for a mirror. It gets only its own login.
    pub fn mirror(
        http: &HttpClient,
        mirror: &LoginUrl,
        name: &str,
        report: &'a dyn Fn(PullEvent<'_>),
    ) -> Source<'a> {
        Source {
            origin: format!("{}/", mirror.uri.to_string().trim_end_matches('/')),
            is_mirror: true,
            ..Source::new(http, mirror.address(), name, mirror.login.clone(), report)
        }
    }

    /// Returns a manifest's digest without fetching it, or `None` if the registry does not tell.
    pub async fn digest(&mut self, reference: &str) -> Result<Option<Digest>, String> {
        let path = format!("manifests/{reference}");
        let mut retries = 0;
        loop {
            match self.request(Method::HEAD, &path, &MEDIA_TYPES.join(", "), 0).await {
                Ok(response) => {
                    let name = HeaderName::from_static("docker-content-digest");
                    return Ok(header(&response, name).parse().ok());
                }
                // The GET that follows succeeds, or explains the failure.
                Err(Failure::Permanent(_)) => return Ok(None),
                Err(failure) => self.back_off(failure, &mut retries).await?,
            }
        }
    }

    /// Returns a manifest's media type and text.
    pub async fn manifest(&mut self, reference: &str) -> Result<(String, Bytes), String> {
        let mut retries = 0;
        loop {
            match self.try_manifest(reference).await {
                Ok(manifest) => return Ok(manifest),
                Err(failure) => self.back_off(failure, &mut retries).await?,
            }
        }
    }

    async fn try_manifest(&mut self, reference: &str) -> Result<(String, Bytes), Failure> {
        let response = self
            .request(Method::GET, &format!("manifests/{reference}"), &MEDIA_TYPES.join(", "), 0)
            .await?;
        let media_type = header(&response, CONTENT_TYPE).split(';').next().unwrap_or_default();
        let media_type = media_type.trim().to_owned();
        Ok((media_type, read_small(response).await?))
    }

    /// Waits before the next attempt, or returns the failure if there is to be none.
    async fn back_off(&self, failure: Failure, retries: &mut u32) -> Result<(), String> {
        let delay = retry_delay(&failure, *retries, self.was_reached);
        let delay = delay.filter(|_| !self.is_mirror || *retries < MIRROR_RETRIES_MAX);
        let reason = String::from(failure);
        let Some(delay) = delay else { return Err(reason) };
        (self.report)(PullEvent::Retry { reason: &reason, delay });
        *retries += 1;
        tokio::time::sleep(delay).await;
        Ok(())
    }

    /// Requests content from this offset on. It starts at the registry each time, because the URL
    /// of a redirect expires.
    async fn request(
        &mut self,
        method: Method,
        path: &str,
        accept: &str,
        offset: u64,
    ) -> Result<Response<Incoming>, Failure> {
        let mut url = format!("{}v2/{}/{path}", self.origin, self.name);
        // A token can expire during a long copy, so each request may ask for one.
        let mut has_new_token = false;
        for _ in 0..REQUESTS_MAX {
            let is_registry = url.starts_with(&self.origin);
            let mut request =
                Request::builder().method(&method).uri(url.as_str()).header(ACCEPT, accept);
            if offset > 0 {
                request = request.header(RANGE, format!("bytes={offset}-"));
            }
            // The token is for the registry, not for the storage that it redirects to.
            if let Some(authorization) = self.authorization.as_ref().filter(|_| is_registry) {
                request = request.header(AUTHORIZATION, authorization.as_str());
            }
            let response = send(&self.http, request, Bytes::new()).await;
            self.was_reached |= !matches!(response, Err(Failure::Unreachable(_)));
            let response = response?;
            match response.status().as_u16() {
                200 | 206 => return Ok(response),
                301..=303 | 307 | 308 => {
                    let location =
                        resolve_location(&self.origin, &url, header(&response, LOCATION));
                    url = location.map_err(Failure::Permanent)?;
                }
                401 if is_registry && !has_new_token => {
                    let answer = self.answer_challenge(header(&response, WWW_AUTHENTICATE)).await?;
                    (self.authorization, has_new_token) = (Some(answer), true);
                }
                _ => return Err(status_failure(&response)),
            }
        }
        Err(Failure::Permanent("too many redirects from the registry".into()))
    }

    /// Returns the `Authorization` header that a challenge asks for.
    async fn answer_challenge(&self, challenge: &str) -> Result<String, Failure> {
        let basic = self.login.as_ref().map(RegistryLogin::basic);
        let Some(realm) = challenge_parameter(challenge, "realm") else {
            return basic
                .ok_or_else(|| Failure::Permanent("the registry needs a `docker login`".into()));
        };
        let mut url =
            resolve_location(&self.origin, &self.origin, realm).map_err(Failure::Permanent)?;
        url.push(if url.contains('?') { '&' } else { '?' });
        url += &format!("scope={}", encode(&format!("repository:{}:pull", self.name)));
        if let Some(service) = challenge_parameter(challenge, "service") {
            url += &format!("&service={}", encode(service));
        }
        let mut request = Request::get(url);
        if let Some(basic) = basic {
            request = request.header(AUTHORIZATION, basic);
        }
        let response = send(&self.http, request, Bytes::new()).await?;
        if !response.status().is_success() {
            return Err(status_failure(&response));
        }
        let body: Value = serde_json::from_slice(&read_small(response).await?).unwrap_or_default();
        let token = body["token"].as_str().or(body["access_token"].as_str());
        token
            .map(|token| format!("Bearer {token}"))
            .ok_or_else(|| Failure::Permanent("the registry issued no token".into()))
    }
}

/// A blob that is being read.
pub(super) struct Download<'a, 'b> {
    source: &'a mut Source<'b>,
    blob: &'a Descriptor,
    /// The number of bytes received, without repetitions.
    received: u64,
    /// The open response, and the position of its next byte in the blob.
    response: Option<(Incoming, u64)>,
}

impl<'a, 'b> Download<'a, 'b> {
    pub fn new(source: &'a mut Source<'b>, blob: &'a Descriptor) -> Download<'a, 'b> {
        Download { source, blob, received: 0, response: None }
    }

    pub fn is_complete(&self) -> bool {
        self.received >= self.blob.size
    }

    /// Returns at least `length` bytes, or the rest of the blob.
    pub async fn read(&mut self, length: usize) -> Result<Vec<u8>, String> {
        let mut chunk = Vec::new();
        let mut retries = 0;
        while chunk.len() < length && !self.is_complete() {
            match self.next_bytes().await {
                Ok(bytes) if bytes.is_empty() => {}
                Ok(bytes) => {
                    self.received += bytes.len() as u64;
                    chunk.extend_from_slice(&bytes);
                    retries = 0;
                }
                Err(failure) => self.source.back_off(failure, &mut retries).await?,
            }
        }
        Ok(chunk)
    }

    /// Requests the bytes that are missing. A registry may ignore the range, and send all of them.
    async fn open(&mut self) -> Result<(Incoming, u64), Failure> {
        let path = format!("blobs/{}", self.blob.digest);
        let response = self.source.request(Method::GET, &path, "*/*", self.received).await?;
        if response.status() != StatusCode::PARTIAL_CONTENT {
            return Ok((response.into_body(), 0));
        }
        let range = header(&response, CONTENT_RANGE).trim_start_matches("bytes ");
        match range.split('-').next().and_then(|start| start.parse().ok()) {
            Some(start) if start <= self.received => Ok((response.into_body(), start)),
            _ => Err(Failure::Permanent("the registry sent another range than requested".into())),
        }
    }

    async fn next_bytes(&mut self) -> Result<Bytes, Failure> {
        let (mut body, position) = match self.response.take() {
            Some(response) => response,
            None => self.open().await?,
        };
        let reason = match body.frame().await {
            Some(Ok(frame)) => {
                let bytes = frame.into_data().unwrap_or_default();
                let length = bytes.len() as u64;
                self.response = Some((body, position + length));
                return Ok(bytes.slice((self.received - position).min(length) as usize..));
            }
            Some(Err(e)) => error_chain(&e),
            None => "the response ended early".into(),
        };
        let received = self.received;
        let size = self.blob.size;
        let reason = format!("a download stopped after {received} of {size} bytes: {reason}");
        Err(Failure::Transient(reason, None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_http_registry_may_refer_to_plain_http() {
        let public = "https://registry.example/";
        let local = "http://127.0.0.1:5000/";
        let relative = resolve_location(public, "https://storage.example/a/b?c", "/d");
        assert_eq!(relative.as_deref(), Ok("https://storage.example/d"));
        assert!(resolve_location(local, local, "http://localhost:1/x").is_ok());
        assert!(resolve_location(public, public, "http://127.0.0.1/x").is_err());
        assert!(resolve_location(local, local, "http://127.0.0.1.example/x").is_err());
        assert!(resolve_location(public, public, "http://registry.example/x").is_err());
        let mirror = "http://mirror.example:5000/";
        assert!(resolve_location(mirror, mirror, "/x").is_ok());
        assert!(resolve_location(mirror, mirror, "http://127.0.0.1/x").is_err());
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

    #[test]
    fn retries_back_off_and_end() {
        let delays = |failure: Failure, was_reached: bool| -> Vec<Duration> {
            (0..).map_while(|retries| retry_delay(&failure, retries, was_reached)).collect()
        };
        let after = |seconds| Failure::Transient(String::new(), Some(Duration::from_secs(seconds)));
        let total: Duration = delays(after(0), true).iter().sum();
        assert_eq!(total.as_secs(), 85);
        assert_eq!(delays(after(20), true)[0].as_secs(), 20);
        assert!(delays(after(3_600), true).is_empty());
        assert!(delays(Failure::Permanent(String::new()), true).is_empty());
        let unreachable = |was_reached| delays(Failure::Unreachable(String::new()), was_reached);
        assert_eq!([unreachable(false).len(), unreachable(true).len()], [2, 12]);
    }
}
