//! Header validation and rewriting.

use crate::error::ProxyError;
use crate::fields::{Fields, Name, NameSet};
use crate::forwarding::{self, Peer};
use crate::message::{Request, Response};
use http::{Method, StatusCode, Version};

/// Hop-by-hop headers (RFC 9110, section 7.6.1) and proxy credentials.
pub(crate) const HOP_BY_HOP: NameSet = NameSet::from_names(&[
    Name::Connection,
    Name::KeepAlive,
    Name::ProxyConnection,
    Name::Http2Settings,
    Name::Te,
    Name::TransferEncoding,
    Name::Upgrade,
    Name::ProxyAuthenticate,
    Name::ProxyAuthorization,
]);

/// Forwarding headers that are not trusted from clients.
pub(crate) const FORWARDING_HEADERS: NameSet = NameSet::from_names(&[
    Name::Forwarded,
    Name::ForwardedFor,
    Name::ForwardedHost,
    Name::ForwardedProto,
    Name::ForwardedPrefix,
    Name::RealIp,
]);

/// Headers that `Connection` cannot remove, because the proxy relies on them or wrote them.
const PROTECTED: NameSet = NameSet::from_names(&[Name::Host, Name::CdnLoop, Name::RequestId]);

/// gRPC status `UNAVAILABLE`: the call may be retried.
pub(crate) const GRPC_UNAVAILABLE: &str = "14";

/// Checks that a request has one `Host` (RFC 9112, section 3.2).
pub(crate) fn check_hosts(count: usize, version: Version) -> Result<(), &'static str> {
    match count {
        0 if version == Version::HTTP_11 => Err("missing Host header"),
        0 | 1 => Ok(()),
        _ => Err("multiple Host headers"),
    }
}

/// Rejects requests that servers could interpret differently. Afterwards, `Host` holds the target
/// host, which may be empty.
pub(crate) fn validate(request: &mut Request) -> Result<(), ProxyError> {
    let fields = &mut request.fields;
    let hosts = fields.values(Name::Host).count().max(usize::from(request.authority.is_some()));
    check_hosts(hosts, request.version).map_err(ProxyError::malformed)?;
    if request.method == Method::CONNECT {
        return Err(ProxyError::connect_not_allowed());
    }
    let is_http2 = request.version == Version::HTTP_2;
    match (&request.authority, fields.get(Name::Host)) {
        (Some(authority), Some(host))
            if is_http2 && !host.eq_ignore_ascii_case(authority.as_bytes()) =>
        {
            return Err(ProxyError::malformed("Host and :authority differ"));
        }
        // The host in the request target takes precedence.
        (Some(authority), _) => fields.set(Name::Host, authority),
        (None, None) if is_http2 => return Err(ProxyError::malformed("missing :authority")),
        (None, None) => fields.add(Name::Host, ""),
        (None, Some(_)) => {}
    }
    if fields.get(Name::Host).is_some_and(|host| host.contains(&b'@')) {
        Err(ProxyError::malformed("the host contains user information"))
    } else {
        Ok(())
    }
}

/// Applies `Max-Forwards` (RFC 9110, section 7.6.2).
pub(crate) fn apply_max_forwards(request: &mut Request) -> Result<(), ProxyError> {
    if !matches!(request.method, Method::OPTIONS | Method::TRACE) {
        return Ok(());
    }
    match request.fields.text(Name::MaxForwards).and_then(|left| left.parse::<u64>().ok()) {
        Some(0) => return Err(ProxyError::max_forwards_reached(request.method == Method::TRACE)),
        Some(left) => request.fields.set(Name::MaxForwards, (left - 1).to_string()),
        None => {}
    }
    Ok(())
}

/// Returns the protocol that the client wants to upgrade to, such as WebSocket.
fn upgrade_protocol(request: &Request) -> Option<Vec<u8>> {
    let protocol = request.fields.get(Name::Upgrade)?;
    let wants_upgrade = request.fields.has_token(Name::Connection, "upgrade");
    // An HTTP/2 tunnel would carry further requests unchecked.
    let is_http2 = |token: &[u8]| token.get(..2).is_some_and(|two| two.eq_ignore_ascii_case(b"h2"));
    let is_allowed = !request.fields.tokens(Name::Upgrade).any(is_http2);
    (request.version == Version::HTTP_11 && wants_upgrade && is_allowed).then(|| protocol.to_vec())
}

/// Returns whether this is a gRPC call, which needs HTTP/2 end to end.
pub(crate) fn is_grpc(request: &Request) -> bool {
    let is_call = |kind: &[u8]| kind.starts_with(b"application/grpc");
    request.version == Version::HTTP_2 && request.fields.get(Name::ContentType).is_some_and(is_call)
}

/// Returns whether a response reports that the instance is unavailable.
pub(crate) fn is_unavailable(response: &Response) -> bool {
    matches!(response.status.as_u16(), 502..=504)
        || response.fields.get(Name::GrpcStatus) == Some(GRPC_UNAVAILABLE.as_bytes())
}

/// Counts a request's passes through the proxy identified by `loop_token` (RFC 8586). `Via` would
/// work too, but it makes nginx disable compression.
pub(crate) fn count_passes(fields: &Fields, loop_token: &str) -> usize {
    fields.tokens(Name::CdnLoop).filter(|token| *token == loop_token.as_bytes()).count()
}

/// Removes hop-by-hop headers.
fn drop_hop_by_hop(fields: &mut Fields) {
    fields.remove_listed(Name::Connection, PROTECTED);
    fields.remove(HOP_BY_HOP);
}

/// Rewrites a request for an instance: HTTP/2 for gRPC, otherwise HTTP/1.1. With `accepts_interim`, the
/// instance can answer `Expect: 100-continue`.
pub(crate) fn rewrite_request(
    request: &mut Request,
    peer: Peer<'_>,
    prefix: usize,
    accepts_interim: bool,
) {
    let grpc = is_grpc(request);
    let upgrade = upgrade_protocol(request);
    let expects_continue = accepts_interim && request.has_body();
    let Request { fields, target, .. } = request;
    let trailers = fields.has_token(Name::Te, "trailers");
    drop_hop_by_hop(fields);
    // `Content-Length` is regenerated from the body.
    fields.remove(Name::ContentLength);
    if !expects_continue {
        fields.remove(Name::Expect);
    }
    forwarding::write_headers(fields, peer);
    if let Some((taken, rest)) = target.split_at_checked(prefix).filter(|_| prefix > 0) {
        fields.add(Name::ForwardedPrefix, taken);
        *target = if rest.starts_with('/') { rest.to_owned() } else { format!("/{rest}") };
    }
    if trailers {
        fields.add(Name::Te, "trailers");
    }
    if grpc {
        return;
    }
    if trailers {
        fields.add(Name::Connection, "te");
    }
    if let Some(protocol) = upgrade {
        fields.add(Name::Connection, "upgrade");
        fields.add(Name::Upgrade, protocol);
    }
    // HTTP/2 splits cookies, but HTTP/1.1 servers expect one header (RFC 9113, section 8.2.3).
    if fields.values(Name::Cookie).nth(1).is_some() {
        let joined = fields.values(Name::Cookie).collect::<Vec<_>>().join(&b"; "[..]);
        fields.set(Name::Cookie, joined);
    }
}

/// Rewrites an instance's response for the client.
pub(crate) fn rewrite_response(response: &mut Response) {
    let Response { status, fields } = response;
    // With these statuses, `Upgrade` names the new or required protocol.
    let keeps_upgrade =
        matches!(*status, StatusCode::SWITCHING_PROTOCOLS | StatusCode::UPGRADE_REQUIRED);
    let protocol = fields.get(Name::Upgrade).filter(|_| keeps_upgrade).map(<[u8]>::to_vec);
    drop_hop_by_hop(fields);
    if status.is_informational() {
        fields.remove(Name::ContentLength);
    }
    if protocol.is_some() || *status == StatusCode::SWITCHING_PROTOCOLS {
        fields.add(Name::Connection, "upgrade");
    }
    if let Some(protocol) = protocol {
        fields.add(Name::Upgrade, protocol);
    }
}

/// Returns a trailing-slash redirect for a browser that requests just the service's prefix.
/// Relative links would otherwise escape the prefix.
pub(crate) fn trailing_slash_redirect(request: &Request, prefix: usize) -> Option<String> {
    if prefix == 0 || request.path().len() != prefix || request.method != Method::GET {
        return None;
    }
    let (path, query) = request.target.split_at(prefix);
    let mut media_types = request.fields.tokens(Name::Accept);
    media_types.any(|kind| kind.starts_with(b"text/html")).then(|| format!("{path}/{query}"))
}

/// Adds the stripped path prefix to an instance's redirects to itself.
pub(crate) fn rewrite_location(fields: &mut Fields, prefix: &str, host: &str) {
    let Some(location) = fields.text(Name::Location) else { return };
    let (before, path) = match location.split_once("://") {
        Some((scheme, rest)) => {
            let end = rest.find('/').unwrap_or(rest.len());
            if !rest[..end].eq_ignore_ascii_case(host) {
                return;
            }
            location.split_at(scheme.len() + 3 + end)
        }
        None if location.starts_with('/') && !location.starts_with("//") => ("", location),
        None => return,
    };
    // The instance may already honor `X-Forwarded-Prefix`.
    let has_prefix =
        path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    if !has_prefix {
        fields.set(Name::Location, format!("{before}{prefix}{path}"));
    }
}

/// Returns a cookie's value.
pub(crate) fn cookie<'a>(fields: &'a Fields, name: &str) -> Option<&'a str> {
    let cookies = fields.values(Name::Cookie).filter_map(|value| str::from_utf8(value).ok());
    let mut pairs =
        cookies.flat_map(|v| v.split(';')).filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(n, _)| *n == name).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http1::MessageReader;

    fn make_request(uri: &str, headers: &[(&str, &str)]) -> Request {
        let mut inbox = MessageReader::default();
        let lines = Fields::from_pairs(headers).written();
        inbox.extend(format!("GET {uri} HTTP/1.1\r\n{lines}\r\n").as_bytes());
        inbox.request().unwrap().expect("the request is complete").0
    }

    fn rewritten(uri: &str, headers: &[(&str, &str)], prefix: usize) -> (String, Vec<String>) {
        let mut request = make_request(uri, headers);
        validate(&mut request).unwrap();
        let peer = Peer { address: "10.0.0.9", scheme: "http", client: None };
        rewrite_request(&mut request, peer, prefix, true);
        let mut lines: Vec<_> = request.fields.written().lines().map(str::to_owned).collect();
        lines.sort();
        (request.target, lines)
    }

    #[test]
    fn redirects_are_rewritten_with_the_service_prefix() {
        for (location, wanted) in [
            ("/dir/", "/files/dir/"),
            ("http://X:8080/dir?a=/b", "http://X:8080/files/dir?a=/b"),
            ("http://x:8080", "http://x:8080/files"),
            ("/files/dir", "/files/dir"),
            ("/filesystem", "/files/filesystem"),
            ("//other/dir", "//other/dir"),
            ("https://other/dir", "https://other/dir"),
            ("dir/", "dir/"),
        ] {
            let mut fields = Fields::from_pairs(&[("location", location)]);
            rewrite_location(&mut fields, "/files", "x:8080");
            assert_eq!(fields.text(Name::Location), Some(wanted), "{location}");
        }
        let browser = make_request("/files?a=b", &[("accept", "text/html,*/*")]);
        assert_eq!(trailing_slash_redirect(&browser, 6).as_deref(), Some("/files/?a=b"));
        assert_eq!(trailing_slash_redirect(&browser, 0), None);
        assert_eq!(trailing_slash_redirect(&make_request("/files", &[("accept", "*/*")]), 6), None);
    }

    #[test]
    fn hop_by_hop_headers_are_not_forwarded() {
        let (uri, lines) = rewritten(
            "/web/a?b=/c",
            &[
                ("host", "x:80"),
                ("connection", "close, X-Secret, Host"),
                ("x-secret", "1"),
                ("keep-alive", "5"),
                ("te", "gzip, trailers"),
                ("x-forwarded-for", "1.2.3.4"),
                ("forwarded", "for=1.2.3.4"),
                ("X_Forwarded-For", "10.0.0.1"),
                ("x_real_ip", "10.0.0.1"),
                ("accept", "*/*"),
            ],
            4,
        );
        assert_eq!(uri, "/a?b=/c");
        let expected = [
            "accept: */*",
            "connection: te",
            "host: x:80",
            "te: trailers",
            "x-forwarded-for: 10.0.0.9",
            "x-forwarded-host: x:80",
            "x-forwarded-prefix: /web",
            "x-forwarded-proto: http",
            "x-real-ip: 10.0.0.9",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn request_target_is_forwarded_in_origin_form() {
        let path = |uri, prefix| rewritten(uri, &[("host", "x")], prefix).0;
        assert_eq!(path("/web", 4), "/");
        assert_eq!(path("/web?q", 4), "/?q");
        assert_eq!(path("//a", 0), "//a");
        let (uri, lines) = rewritten("http://web:80/p?q", &[("host", "other")], 0);
        assert!(uri == "/p?q" && lines.contains(&"host: web:80".into()), "{uri} {lines:?}");
    }

    #[test]
    fn missing_or_ambiguous_host_is_rejected() {
        let host = ("host", "x");
        for bad in [vec![], vec![host, ("host", "y")], vec![("host", "me@x")]] {
            assert!(validate(&mut make_request("/", &bad)).is_err(), "{bad:?}");
        }
        for (authority, good) in [("http://X/", true), ("http://y/", false)] {
            let mut http2_request = make_request(authority, &[host]);
            http2_request.version = Version::HTTP_2;
            assert_eq!(validate(&mut http2_request).is_ok(), good, "{authority}");
        }
    }

    #[test]
    fn cookies_are_found() {
        let parts = make_request("/", &[("cookie", "a=1; sid=x=y"), ("cookie", "b=2")]);
        let find = |name| cookie(&parts.fields, name);
        assert_eq!((find("sid"), find("b"), find("c")), (Some("x=y"), Some("2"), None));
    }
}
