//! Serves the console's host by relaying its requests to a node, which checks their sessions.
//!
//! **Invariant**: these requests reach no service, trace or access log.

mod nodes;
mod report;

pub(crate) use report::report;

use crate::body::{RequestBody, ResponseBody};
use crate::catalog::Catalog;
use crate::downstream::ClientConnection;
use crate::error::ProxyError;
use crate::fields::{Fields, Name};
use crate::gate::RateLimiter;
use crate::headers;
use crate::message::{Request, Response};
use bytes::Bytes;
use http::{HeaderName, StatusCode};
use http_body_util::BodyExt;
use nodes::{Nodes, Visit};
use std::io;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_api_records::console::{
    COOKIE, REQUEST_BYTES_MAX, RequestKind, STATUS_HEADER, Visitor, url,
};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Maximum requests of one client in a period.
const RATE: (u32, Duration) = (1_000, Duration::from_secs(10));
/// Maximum requests at the nodes. Others wait, so that a flood does not delay a node's heartbeats.
const IN_FLIGHT_MAX: usize = 32;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const TARGET_BYTES_MAX: usize = 12 << 10;
/// Maximum bytes that are relayed of a header.
const VALUE_BYTES_MAX: usize = 300;

/// The node's headers that a visitor gets. Those of CORS are not among them.
const RELAYED: [&str; 4] =
    ["content-encoding", "content-security-policy", "content-type", "set-cookie"];
const ADDED: [(&str, &str); 7] = [
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("strict-transport-security", "max-age=31536000"),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
];

pub(crate) struct Console {
    pub nodes: Nodes,
    limiter: Mutex<RateLimiter>,
    permits: Semaphore,
}

impl Default for Console {
    fn default() -> Console {
        Console {
            nodes: Nodes::default(),
            limiter: Mutex::new(RateLimiter::new(RATE.0, RATE.1)),
            permits: Semaphore::new(IN_FLIGHT_MAX),
        }
    }
}

impl Console {
    fn admit(&self, client: IpAddr) -> Result<(), ProxyError> {
        let mut limiter = self.limiter.lock().unwrap_or_else(PoisonError::into_inner);
        let admitted = limiter.admit(client, Instant::now());
        admitted.map_err(|wait| ProxyError::too_many("too many requests from this address", wait))
    }

    async fn send(&self, visit: &Visit) -> io::Result<(Response, Bytes)> {
        let answer = timeout(RESPONSE_TIMEOUT, async {
            let _permit = self.permits.acquire().await;
            self.nodes.send(visit).await
        });
        let (head, body) = answer.await??.into_parts();
        let status = head.headers.get(STATUS_HEADER).map(|status| status.as_bytes());
        let status = StatusCode::from_bytes(status.unwrap_or_default());
        let mut response = Response::new(status.map_err(io::Error::other)?);
        for name in RELAYED {
            if let Some(value) = head.headers.get(name) {
                response.fields.push(name.as_bytes(), value.as_bytes());
            }
        }
        Ok((response, body))
    }
}

fn printable(value: &[u8]) -> String {
    let bytes = value.iter().take(VALUE_BYTES_MAX);
    bytes.map(|byte| if (b' '..=b'~').contains(byte) { char::from(*byte) } else { '?' }).collect()
}

fn header(fields: &Fields, name: &'static str) -> Option<String> {
    fields.get_by_name(&HeaderName::from_static(name)).map(printable)
}

/// Returns each `NAME=VALUE`. A sibling host can set cookies that are not text.
fn cookies(fields: &Fields) -> impl Iterator<Item = &[u8]> {
    fields.values(Name::Cookie).flat_map(|line| line.split(|b| *b == b';')).map(<[u8]>::trim_ascii)
}

fn session_in(cookie: &[u8]) -> Option<&[u8]> {
    cookie.strip_prefix(COOKIE.as_bytes())?.strip_prefix(b"=")
}

/// Removes the console's cookie from a request to a service. Browsers keep it after the console has moved.
pub(crate) fn remove_cookie(fields: &mut Fields) {
    if cookies(fields).any(|one| session_in(one).is_some()) {
        let others = Vec::from_iter(cookies(fields).filter(|one| session_in(one).is_none()));
        let line: Vec<u8> = others.join(&b"; "[..]);
        fields.remove(Name::Cookie);
        if !line.is_empty() {
            fields.add(Name::Cookie, line);
        }
    }
}

fn visitor(host: String, address: IpAddr, fields: &Fields) -> Visitor {
    Visitor {
        host,
        address,
        agent: header(fields, "user-agent").unwrap_or_default(),
        cookie: cookies(fields).find_map(session_in).map(printable),
        origin: header(fields, "origin"),
        site: header(fields, "sec-fetch-site"),
        is_marked: header(fields, "synod-console").is_some(),
    }
}

async fn read_body(mut body: RequestBody) -> Result<Bytes, ProxyError> {
    let mut bytes = Vec::new();
    let deadline = tokio::time::Instant::now() + BODY_TIMEOUT;
    loop {
        match tokio::time::timeout_at(deadline, body.frame()).await {
            Ok(None) => return Ok(Bytes::from(bytes)),
            Ok(Some(Ok(frame))) => bytes.extend_from_slice(&frame.into_data().unwrap_or_default()),
            _ => return Err(ProxyError::malformed("its body is incomplete")),
        }
        if bytes.len() > REQUEST_BYTES_MAX {
            return Err(ProxyError::console(
                StatusCode::PAYLOAD_TOO_LARGE,
                "the body is too large",
            ));
        }
    }
}

async fn relay(
    catalog: &Catalog,
    client: &ClientConnection,
    host: String,
    mut request: Request,
    body: RequestBody,
) -> Result<(Response, Bytes), ProxyError> {
    headers::validate(&mut request)?;
    if !client.is_secure(&request.fields) || request.path() == "/" {
        return Err(ProxyError::redirect(url(&host)));
    } else if request.target.len() > TARGET_BYTES_MAX {
        return Err(ProxyError::console(StatusCode::URI_TOO_LONG, "the URL is too long"));
    }
    let Some(kind) = RequestKind::of(request.method.as_str(), request.path()) else {
        let reason = "this is not available on the console's public host";
        return Err(ProxyError::console(StatusCode::NOT_FOUND, reason));
    };
    let Request { method, target, fields, .. } = request;
    let address = client.visitor(&fields);
    catalog.console.admit(address)?;
    let visitor = visitor(host, address, &fields);
    let body = read_body(body).await?;
    let encodings = header(&fields, "accept-encoding").unwrap_or_default();
    let visit = Visit { kind, method, target, visitor, encodings, body };
    let answer = catalog.console.send(&visit).await;
    answer.map_err(|_| ProxyError::console(StatusCode::BAD_GATEWAY, "no node has answered"))
}

/// Answers a request for the console's host.
pub(crate) async fn serve(
    catalog: &Catalog,
    client: &ClientConnection,
    host: String,
    request: Request,
    body: RequestBody,
) -> (Response, ResponseBody) {
    let relayed = relay(catalog, client, host, request, body).await;
    let (mut response, text) = relayed.unwrap_or_else(|error| error.to_http());
    for (name, value) in ADDED {
        response.fields.push(name.as_bytes(), value.as_bytes());
    }
    catalog.frontend.responses.add(response.status);
    (response, ResponseBody::Text(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_gets_every_cookie_but_the_consoles() {
        let mut fields = Fields::default();
        fields.add(Name::Cookie, format!("a=1; {COOKIE}=secret"));
        fields.add(Name::Cookie, b"b=\xff");
        assert_eq!(cookies(&fields).find_map(session_in), Some(&b"secret"[..]));
        remove_cookie(&mut fields);
        assert_eq!(Vec::from_iter(fields.values(Name::Cookie)), [&b"a=1; b=\xff"[..]]);
    }
}
