//! Requests to registries.

use bytes::Bytes;
use http::Response;
use http::header::{HeaderName, USER_AGENT};
use http::request::Builder;
use hyper::body::Incoming;
use synod_http_client::Failure;
use synod_http_client::outbound::{HttpClient, read_body};
use synod_oci::MANIFEST_MAX;

pub(super) async fn send(
    client: &HttpClient,
    request: Builder,
    body: Bytes,
) -> Result<Response<Incoming>, Failure> {
    let request = request.header(USER_AGENT, "synod").body(body);
    client.send(request.map_err(|e| Failure::Permanent(e.to_string()))?).await
}

pub(super) fn header(response: &Response<Incoming>, name: HeaderName) -> &str {
    response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

pub(super) async fn read_small(response: Response<Incoming>) -> Result<Bytes, Failure> {
    let body = read_body(response.into_body(), MANIFEST_MAX).await?;
    body.ok_or_else(|| Failure::Permanent(format!("a response exceeds {MANIFEST_MAX} bytes")))
}
