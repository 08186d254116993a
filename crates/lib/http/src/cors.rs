//! CORS as in the Fetch standard, with the same responses as etcd.

use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST,
    HeaderMap, HeaderName, HeaderValue, ORIGIN,
};

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Returns the `Access-Control-Allow-Origin` value, or `None` if the origin is not allowed.
pub(crate) fn allowed_origin(origins: &[String], headers: &HeaderMap) -> Option<HeaderValue> {
    if origins.iter().any(|origin| origin == "*") {
        return Some(HeaderValue::from_static("*"));
    }
    let origin = headers.get(ORIGIN)?;
    origins.iter().any(|known| known.as_bytes() == origin.as_bytes()).then(|| origin.clone())
}

/// Returns whether a browser sent this request from a foreign origin that is not allowed. The page
/// could not read the response, but the request would still take effect (CSRF). Follows
/// `CrossOriginProtection` in Go's net/http.
pub(crate) fn is_cross_origin(origins: &[String], headers: &HeaderMap) -> bool {
    let text = |name: &HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let is_cross_origin = match text(&SEC_FETCH_SITE) {
        Some("same-origin" | "none") => false,
        Some(_) => true,
        // Browsers send `Sec-Fetch-Site` only to trustworthy origins. Non-browser clients send no
        // `Origin`.
        None => headers.get(ORIGIN).is_some_and(|origin| {
            let host = origin.to_str().ok().and_then(|o| o.split_once("://")).map(|(_, host)| host);
            host.is_none() || host != text(&HOST)
        }),
    };
    is_cross_origin && allowed_origin(origins, headers).is_none()
}

/// Sets the CORS response headers.
pub(crate) fn set_headers(headers: &mut HeaderMap, origin: HeaderValue) {
    let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    let allowed_headers = HeaderValue::from_static("accept, content-type, authorization");
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, allowed_headers);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cross_origin_requests_are_detected() {
        let is_foreign = |headers: &[(&'static str, &'static str)]| {
            let headers = headers.iter().map(|(name, value)| {
                (HeaderName::from_static(name), HeaderValue::from_static(value))
            });
            is_cross_origin(&["http://a.example".to_owned()], &headers.collect())
        };
        let host = ("host", "node:2379");
        assert!(!is_foreign(&[host]), "a program");
        assert!(!is_foreign(&[host, ("origin", "http://node:2379")]));
        assert!(!is_foreign(&[host, ("origin", "http://a.example")]), "allowed");
        assert!(is_foreign(&[host, ("origin", "http://b.example")]));
        assert!(is_foreign(&[host, ("origin", "null")]));
        // Behind a proxy the Host header differs, so trust the browser's Sec-Fetch-Site header.
        let proxied =
            [host, ("origin", "https://console.example"), ("sec-fetch-site", "same-origin")];
        assert!(!is_foreign(&proxied));
        assert!(is_foreign(&[host, ("sec-fetch-site", "cross-site")]));
    }

    #[test]
    fn only_allowed_origins_get_cors_header() {
        let origin_headers = |origin: &'static str| {
            HeaderMap::from_iter([(ORIGIN, HeaderValue::from_static(origin))])
        };
        let allowlist = ["http://a.example".to_owned()];
        assert_eq!(
            allowed_origin(&["*".to_owned()], &HeaderMap::new()).expect("the origin is allowed"),
            "*"
        );
        assert_eq!(
            allowed_origin(&allowlist, &origin_headers("http://a.example"))
                .expect("the origin is allowed"),
            "http://a.example"
        );
        assert_eq!(allowed_origin(&allowlist, &origin_headers("http://b.example")), None);
        assert_eq!(allowed_origin(&allowlist, &HeaderMap::new()), None);
        assert_eq!(allowed_origin(&[], &origin_headers("http://a.example")), None);
    }
}
