//! The admin pages: status overview and request traces.

use crate::admin::exposition;
use crate::catalog::{Catalog, RegistryState};
use crate::upstream::service::InstanceStatus;
use http::header::{self, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use std::fmt::Write;
use synod_api_records::routes::SERVING_HEADER;
use synod_proxy_balance::Availability;

/// Path prefix for looking up a request trace by ID.
const TRACES_PATH: &str = "/requests/";

pub(crate) fn handle(catalog: &Catalog, request: &Request<Incoming>) -> Response<Full<Bytes>> {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let path = request.uri().path();
    let (status, text) = match path {
        _ if !is_read => (StatusCode::METHOD_NOT_ALLOWED, "only GET\n".to_owned()),
        _ if path.starts_with(TRACES_PATH) => trace_page(catalog, &path[TRACES_PATH.len()..]),
        "/metrics" => (StatusCode::OK, exposition::render(catalog)),
        "/" => (StatusCode::OK, overview(catalog)),
        _ => (
            StatusCode::NOT_FOUND,
            "not found; available paths are /, /metrics, /sd and /v1/\n".to_owned(),
        ),
    };
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    let content_type =
        HeaderValue::from_static(match path.starts_with(TRACES_PATH) && status.is_success() {
            true => "application/json",
            false => "text/plain; version=0.0.4; charset=utf-8",
        });
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);

    let serves =
        matches!(catalog.state(), RegistryState::Synced) && catalog.closed_reason().is_none();
    response.headers_mut().insert(SERVING_HEADER, HeaderValue::from(u16::from(serves)));
    response
}

/// Returns a request's trace as JSON.
fn trace_page(catalog: &Catalog, id: &str) -> (StatusCode, String) {
    let id = percent_encoding::percent_decode_str(id).decode_utf8_lossy();
    match catalog.traces.lookup(catalog, &id) {
        Some(trace) => (StatusCode::OK, format!("{trace}\n")),
        None => {
            let reason = "no recent request has this ID; use a response's X-Request-Id header\n";
            (StatusCode::NOT_FOUND, reason.to_owned())
        }
    }
}

/// Describes whether an instance receives requests and, if not, why.
pub(crate) fn describe_availability(status: &InstanceStatus) -> String {
    match status.endpoint.availability {
        Availability::Up => "gets requests".to_owned(),
        Availability::Warming(ms) => format!("warming up, {} s left", ms.div_ceil(1_000)),
        Availability::Out => format!("gets none: {}", status.reason),
        Availability::Silent => format!("is silent: {}", status.reason),
        Availability::Ejected(ms) => {
            format!("ejected for {} s after consecutive failures", ms.div_ceil(1_000))
        }
        Availability::Drained => "receives no new requests: its weight is 0".to_owned(),
    }
}

fn overview(catalog: &Catalog) -> String {
    let mut text = match catalog.state() {
        RegistryState::Unknown(reason) => {
            format!("The service table is not loaded yet: {reason}\n")
        }
        RegistryState::Synced => match catalog.closed_reason() {
            Some(reason) => format!("Visitors cannot connect: {reason}\n"),
            None => "The service table is up to date.\n".into(),
        },
        RegistryState::Stale(since, reason) => {
            format!("The service table is {} s old: {reason}\n", since.elapsed().as_secs())
        }
    };
    for service in catalog.services().values() {
        let snapshot = service.snapshot();
        let _ = writeln!(text, "\n{}  {} open requests", service.name, snapshot.open);
        if snapshot.in_panic {
            text.push_str(
                "  panic mode: too few instances are healthy, so all instances receive requests\n",
            );
        }
        for status in &snapshot.endpoints {
            let description = describe_availability(status);
            let name = &status.target.name;
            let open = status.endpoint.in_flight;
            let _ = writeln!(text, "  {name:<40} {open:>5} open  {description}");
        }
        for (time, event) in &snapshot.events {
            let _ = writeln!(text, "  {} s ago: {event}", time.elapsed().as_secs());
        }
    }
    text
}
