//! Carries the library's requests, and tells it which failures to retry.

use crate::target::FILE_BYTES_MAX;
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, IF_NONE_MATCH};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use object_store::aws::AmazonS3Builder;
use object_store::client::{
    HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{BackoffConfig, ClientOptions, RetryConfig};
use std::fmt;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_http_client::Failure;
use synod_http_client::outbound::{HttpClient, read_body};
use synod_s3_client::{describe_response, is_transient};
use synod_s3_records::xml;

/// How long failures are retried. A request is signed once, with credentials that may have only
/// five minutes left.
const PATIENCE: Duration = Duration::from_secs(4 * 60);
/// Replaces `PATIENCE` until the first contact, because the address may be wrong.
const FIRST_CONTACT_PATIENCE: Duration = Duration::from_secs(6);
/// The same for the instance metadata service, which most machines lack.
const METADATA_PATIENCE: Duration = Duration::from_millis(500);
/// The age at which an outage is first reported, and the interval of further reports.
const REPORT_DELAY: Duration = Duration::from_secs(2);
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// The statuses, apart from 403, with which stores refuse to replace or delete a protected file.
const LOCKED: [StatusCode; 3] =
    [StatusCode::METHOD_NOT_ALLOWED, StatusCode::CONFLICT, StatusCode::PRECONDITION_FAILED];
/// The statuses with which stores reject a header that they do not know.
const UNKNOWN_HEADER: [StatusCode; 2] = [StatusCode::BAD_REQUEST, StatusCode::NOT_IMPLEMENTED];

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Peer {
    Store,
    Sts,
    /// A container's credential agent, and the token to send if no file has one.
    Agent {
        token: Option<String>,
    },
    Metadata,
}

/// The reason for a failed request, which the library hands back as the source of its error.
#[derive(Debug)]
pub(super) struct RequestError {
    pub kind: ErrorKind,
    pub reason: String,
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

impl std::error::Error for RequestError {}

#[derive(PartialEq, Eq, Debug)]
enum Verdict {
    Retry,
    RetryAndReport,
    GiveUp,
}

/// The failures since a peer's last answer. All requests share them, so that a command does not
/// wait for a dead store once for each file.
#[derive(Default)]
struct Outage {
    was_reached: bool,
    /// The time of the first failure, and of the next report.
    times: Option<(Instant, Instant)>,
}

impl Outage {
    fn record_failure(&mut self, now: Instant, first_contact_patience: Duration) -> Verdict {
        let (began, report_at) = self.times.get_or_insert((now, now + REPORT_DELAY));
        if now - *began >= if self.was_reached { PATIENCE } else { first_contact_patience } {
            Verdict::GiveUp
        } else if now >= *report_at {
            *report_at = now + REPORT_INTERVAL;
            Verdict::RetryAndReport
        } else {
            Verdict::Retry
        }
    }
}

/// Checks a listing, and cuts each key down to its last segment, which the library can parse
/// whatever the prefix is. The library would take any other document for an empty listing, and
/// pruning would believe it.
fn shorten_listing(body: &[u8]) -> Result<Bytes, String> {
    xml::parse_document(body, "ListBucketResult")?;
    let text = String::from_utf8_lossy(body);
    let pieces = text.split("<Key>").map(|piece| match piece.split_once("</Key>") {
        Some((key, _)) => &piece[key.rfind('/').map_or(0, |slash| slash + 1)..],
        None => piece,
    });
    Ok(pieces.collect::<Vec<_>>().join("<Key>").into())
}

#[derive(Clone)]
pub(super) struct Service {
    http: HttpClient,
    peer: Peer,
    outage: Arc<Mutex<Outage>>,
    report: fn(&str),
}

impl fmt::Debug for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Service")
    }
}

impl Service {
    pub fn new(http: HttpClient, peer: Peer, report: fn(&str)) -> Service {
        Service { http, peer, outage: Arc::default(), report }
    }

    /// Makes the next failure the last of a long outage.
    #[cfg(test)]
    pub fn exhaust_patience(&self) {
        let began = Instant::now() - PATIENCE;
        *self.outage.lock().unwrap() = Outage { was_reached: true, times: Some((began, began)) };
    }

    /// Returns a builder of clients that use this service.
    pub fn builder(self) -> AmazonS3Builder {
        // Each delay is random, up to `base` times the last one. With 2 it would hardly grow.
        let backoff = BackoffConfig { base: 4.0, ..Default::default() };
        let retry = RetryConfig { backoff, max_retries: usize::MAX, retry_timeout: PATIENCE };
        AmazonS3Builder::new().with_http_connector(self).with_retry(retry)
    }

    /// Reads the whole response, so that a break in its body is retried like any other failure.
    /// Returns `None` if it is too large.
    async fn exchange(
        &self,
        request: HttpRequest,
        is_listing: bool,
    ) -> Result<Option<Response<Bytes>>, Failure> {
        let (mut head, body) = request.into_parts();
        let body = body.collect().await.map_err(|e| Failure::Permanent(e.to_string()))?.to_bytes();
        if let Peer::Agent { token } = &self.peer
            && head.headers.get(AUTHORIZATION).is_some_and(HeaderValue::is_empty)
        {
            head.headers.remove(AUTHORIZATION);
            let token = token.as_deref().and_then(|token| HeaderValue::from_str(token).ok());
            head.headers.extend(token.map(|token| (AUTHORIZATION, token)));
        }
        if [Method::PUT, Method::POST].contains(&head.method) {
            head.headers.insert(CONTENT_LENGTH, body.len().into());
        }
        let has_body = head.method != Method::HEAD;
        let (mut head, body) = self.http.send(Request::from_parts(head, body)).await?.into_parts();
        let Some(mut body) = read_body(body, FILE_BYTES_MAX as usize).await? else {
            return Ok(None);
        };
        if is_listing && head.status.is_success() {
            body = shorten_listing(&body)
                .map_err(|e| Failure::Permanent(format!("cannot read the store's listing: {e}")))?;
        }
        if has_body {
            // The library needs this header, which a proxy may have replaced with chunks.
            head.headers.insert(CONTENT_LENGTH, body.len().into());
        }
        let response = Response::from_parts(head, body);
        match is_transient(&response) {
            true => Err(Failure::Transient(describe_response(&response).1, None)),
            false => Ok(Some(response)),
        }
    }

    /// Sends a request that is not the library's. Also returns whether to repeat it.
    pub async fn attempt(&self, request: HttpRequest) -> (io::Result<Response<Bytes>>, bool) {
        let result = self.exchange(request, false).await;
        let should_retry = self.should_retry(result.as_ref().err());

        let response = match result {
            Ok(Some(response)) => Ok(response),
            Ok(None) => Err(io::Error::from(ErrorKind::FileTooLarge)),
            Err(failure) => Err(io::Error::other(failure.to_string())),
        };
        (response, should_retry)
    }

    /// Records the outcome of a request, and returns whether to repeat it.
    fn should_retry(&self, failure: Option<&Failure>) -> bool {
        let mut outage = self.outage.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(failure @ (Failure::Transient(..) | Failure::Unreachable(_))) = failure else {
            *outage = Outage { was_reached: true, times: None };
            return false;
        };
        // A firewall may accept a connection to the metadata address, and then stay silent.
        let patience = if self.peer == Peer::Metadata {
            METADATA_PATIENCE
        } else {
            outage.was_reached |= matches!(failure, Failure::Transient(..));
            FIRST_CONTACT_PATIENCE
        };
        let verdict = outage.record_failure(Instant::now(), patience);
        if verdict == Verdict::RetryAndReport {
            (self.report)(&format!("retrying a request for the backup's target: {failure}"));
        }
        verdict != Verdict::GiveUp
    }
}

#[async_trait::async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_change = [Method::PUT, Method::DELETE].contains(request.method());
        let is_conditional = request.headers().contains_key(IF_NONE_MATCH);
        let is_listing = self.peer == Peer::Store && request.uri().query().is_some();
        let result = self.exchange(request, is_listing).await;
        // Every request of a backup may be repeated, and the library always repeats this kind.
        let retry = match self.should_retry(result.as_ref().err()) {
            true => HttpErrorKind::Request,
            false => HttpErrorKind::Unknown,
        };
        let (kind, reason) = match result {
            Ok(Some(response)) if response.status().is_success() => {
                return Ok(response.map(Into::into));
            }
            Ok(Some(response)) if is_change && LOCKED.contains(&response.status()) => {
                (ErrorKind::PermissionDenied, describe_response(&response).1)
            }
            Ok(Some(response)) if is_conditional && UNKNOWN_HEADER.contains(&response.status()) => {
                (ErrorKind::Unsupported, describe_response(&response).1)
            }
            Ok(Some(response)) => describe_response(&response),
            Ok(None) => (ErrorKind::FileTooLarge, "the response is too large".to_owned()),
            Err(failure) => (ErrorKind::Other, failure.into()),
        };
        // A failure to renew the credentials must not pass for a missing or damaged file.
        let (kind, reason) = match self.peer {
            Peer::Store => (kind, reason),
            Peer::Sts => (ErrorKind::Other, format!("STS: {reason}")),
            Peer::Agent { .. } => (ErrorKind::Other, format!("the container's agent: {reason}")),
            Peer::Metadata => (ErrorKind::Other, format!("instance metadata: {reason}")),
        };
        Err(HttpError::new(retry, RequestError { kind, reason }))
    }
}

impl HttpConnector for Service {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<object_store::client::HttpClient> {
        Ok(object_store::client::HttpClient::new(self.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_store_that_was_reached_is_waited_for() {
        use Verdict::{GiveUp, Retry, RetryAndReport};
        let start = Instant::now();
        let verdicts = |was_reached| {
            let mut outage = Outage { was_reached, times: None };
            [0, 3, 7, 239, 240, 241].map(|seconds| {
                outage.record_failure(start + Duration::from_secs(seconds), FIRST_CONTACT_PATIENCE)
            })
        };
        assert_eq!(verdicts(true), [Retry, RetryAndReport, Retry, RetryAndReport, GiveUp, GiveUp]);
        assert_eq!(verdicts(false)[..3], [Retry, RetryAndReport, GiveUp]);
    }
}
