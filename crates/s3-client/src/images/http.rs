//! The HTTP client for registries.

use crate::transport::{connector, error_chain};
use bytes::Bytes;
use http::Response;
use http::header::{HeaderName, USER_AGENT};
use http::request::Builder;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use std::path::Path;
use std::time::Duration;
use synod_oci::MANIFEST_MAX;

/// The time limit for a response's head, for a small body, and for the next part of a large one.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// A failed request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Failure {
    /// No connection could be opened.
    Unreachable(String),
    /// Another attempt may succeed, after the time that the registry has named, if any.
    Transient(String, Option<Duration>),
    Permanent(String),
}

impl From<Failure> for String {
    fn from(failure: Failure) -> String {
        let (Failure::Unreachable(reason)
        | Failure::Transient(reason, _)
        | Failure::Permanent(reason)) = failure;
        reason
    }
}

pub(super) struct Http(Client<HttpsConnector<HttpConnector>, Full<Bytes>>);

impl Http {
    pub fn new(ca_bundle: Option<&Path>) -> Result<Http, String> {
        // Disable pooling: uploads are not retried, so they must not reuse a connection that the
        // server has closed.
        let mut builder = Client::builder(TokioExecutor::new());
        Ok(Http(builder.pool_max_idle_per_host(0).build(connector(ca_bundle)?)))
    }

    /// Errors name only the host, because the URL of a redirect may contain a signature.
    pub async fn send(
        &self,
        request: Builder,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Response<Incoming>, Failure> {
        let request = request.header(USER_AGENT, "synod").body(Full::new(body));
        let request = request.map_err(|e| Failure::Permanent(e.to_string()))?;
        let host = request.uri().host().unwrap_or_default().to_owned();
        let Ok(response) = tokio::time::timeout(timeout, self.0.request(request)).await else {
            let reason = format!("{host} did not respond within {} s", timeout.as_secs());
            return Err(Failure::Transient(reason, None));
        };
        response.map_err(|e| {
            let reason = format!("{host}: {}", error_chain(&e));
            if e.is_connect() {
                Failure::Unreachable(reason)
            } else {
                Failure::Transient(reason, None)
            }
        })
    }
}

pub(super) fn header(response: &Response<Incoming>, name: HeaderName) -> &str {
    response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

pub(super) async fn read_small(response: Response<Incoming>) -> Result<Bytes, Failure> {
    let body = Limited::new(response.into_body(), MANIFEST_MAX).collect();
    let reason = match tokio::time::timeout(RESPONSE_TIMEOUT, body).await {
        Ok(Ok(body)) => return Ok(body.to_bytes()),
        Ok(Err(e)) if e.is::<LengthLimitError>() => {
            return Err(Failure::Permanent(format!("a response exceeds {MANIFEST_MAX} bytes")));
        }
        Ok(Err(e)) => error_chain(&*e),
        Err(_) => format!("a response took more than {} s", RESPONSE_TIMEOUT.as_secs()),
    };
    Err(Failure::Transient(reason, None))
}
