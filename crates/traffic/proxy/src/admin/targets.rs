//! Prometheus HTTP service discovery, at `/sd` and `/sd/NAME`.

use crate::catalog::Catalog;
use crate::listing::ListedInstance;
use http::header::{self, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use serde_json::{Value, json};

/// Returns whether `path` belongs to this API.
pub(crate) fn handles(path: &str) -> bool {
    path == "/sd" || path.starts_with("/sd/")
}

pub(crate) fn text_response(status: StatusCode, reason: &str) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(format!("{reason}\n"))));
    *response.status_mut() = status;
    response
}

pub(crate) fn handle(catalog: &Catalog, request: &Request<Incoming>) -> Response<Full<Bytes>> {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return text_response(StatusCode::METHOD_NOT_ALLOWED, "this endpoint is read-only");
    }
    if !catalog.is_loaded() {
        let reason = "the service table is not loaded yet";
        return text_response(StatusCode::SERVICE_UNAVAILABLE, reason);
    }
    let name = request.uri().path().trim_end_matches('/').strip_prefix("/sd/");
    let name = name.map(|name| percent_encoding::percent_decode_str(name).decode_utf8_lossy());
    let body = targets(catalog, name.as_deref()).to_string();
    let mut response = Response::new(Full::new(Bytes::from(body)));
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

/// Returns all instances as scrape targets, including unhealthy ones.
fn targets(catalog: &Catalog, service: Option<&str>) -> Value {
    let services = catalog.services();
    let names = services.keys().filter(|name| service.is_none_or(|only| only == *name));
    let instances = names.flat_map(|name| catalog.list_instances(name).unwrap_or_default());
    let target = |l: ListedInstance| {
        let host = if l.host.contains(':') { format!("[{}]", l.host) } else { l.host.clone() };
        json!({
            "targets": [format!("{host}:{}", l.port)],
            "labels": {
                "__meta_synod_service": l.instance.service,
                "__meta_synod_instance": l.instance.instance,
                "__meta_synod_offered": l.routable.to_string(),
            },
        })
    };
    instances.map(target).collect()
}
