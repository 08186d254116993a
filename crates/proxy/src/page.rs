//! The admin pages: status overview and request traces.

use crate::directory::{Directory, Registry};
use crate::exposition;
use crate::service::Seen;
use http::header::{self, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use std::fmt::Write;
use synod_balance::Standing;

/// Path prefix for looking up a request trace by ID.
const REQUESTS: &str = "/requests/";

pub(crate) fn answer(directory: &Directory, request: &Request<Incoming>) -> Response<Full<Bytes>> {
    let reads = matches!(*request.method(), Method::GET | Method::HEAD);
    let path = request.uri().path();
    let (status, text) = match path {
        _ if !reads => (StatusCode::METHOD_NOT_ALLOWED, "only GET\n".to_owned()),
        _ if path.starts_with(REQUESTS) => became(directory, &path[REQUESTS.len()..]),
        "/metrics" => (StatusCode::OK, exposition::page(directory)),
        "/" => (StatusCode::OK, overview(directory)),
        _ => (StatusCode::NOT_FOUND, "there are /, /metrics, /sd and /v1/\n".to_owned()),
    };
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    let kind = HeaderValue::from_static(match path.starts_with(REQUESTS) && status.is_success() {
        true => "application/json",
        false => "text/plain; version=0.0.4; charset=utf-8",
    });
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

/// Returns a request's trace as JSON.
fn became(directory: &Directory, id: &str) -> (StatusCode, String) {
    let id = percent_encoding::percent_decode_str(id).decode_utf8_lossy();
    match directory.accounts.tell(directory, &id) {
        Some(told) => (StatusCode::OK, format!("{told}\n")),
        None => {
            let why = "no request of late has this id: X-Request-Id of an answer has it\n";
            (StatusCode::NOT_FOUND, why.to_owned())
        }
    }
}

/// Describes whether an instance receives requests and, if not, why.
pub(crate) fn standing(seen: &Seen) -> String {
    match seen.endpoint.standing {
        Standing::Up => "gets requests".to_owned(),
        Standing::Warming(ms) => format!("warms up for {} s more", ms.div_ceil(1_000)),
        Standing::Out => format!("gets none: {}", seen.why),
        Standing::Silent => format!("is silent: {}", seen.why),
        Standing::Ejected(ms) => {
            format!("gets none for {} s: too much failed there", ms.div_ceil(1_000))
        }
        Standing::Drained => "gets no new requests: its weight is 0".to_owned(),
    }
}

fn overview(directory: &Directory) -> String {
    let mut text = match directory.state() {
        Registry::Unknown(why) => format!("The services are not known yet: {why}\n"),
        Registry::Followed => "The table of services is up to date.\n".into(),
        Registry::Lost(since, why) => {
            format!("The table of services is {} s old: {why}\n", since.elapsed().as_secs())
        }
    };
    for service in directory.services().values() {
        let view = service.view();
        let _ = writeln!(text, "\n{}  {} open requests", service.name, view.open);
        if view.panics {
            text.push_str("  too many instances are suspected: suspicions are ignored\n");
        }
        for seen in &view.endpoints {
            let words = standing(seen);
            let (name, open) = (&seen.target.name, seen.endpoint.in_flight);
            let _ = writeln!(text, "  {name:<40} {open:>5} open  {words}");
        }
        for (at, event) in &view.events {
            let _ = writeln!(text, "  {} s ago: {event}", at.elapsed().as_secs());
        }
    }
    text
}
