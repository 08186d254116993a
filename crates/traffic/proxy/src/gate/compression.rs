//! Decides which responses are compressed, and adjusts their headers (RFC 9110, sections 8.4 and 12.5).

use super::encoder::{Coding, Compressed, Encoder};
use crate::body::ResponseBody;
use crate::fields::{Fields, Name};
use crate::message::{Request, Response};
use http::header::ETAG;
use http::{Method, StatusCode};

/// A shorter body fits into one packet anyway.
const BYTES_MIN: u64 = 512;
/// The types that compress well, besides text, JSON and XML.
const TYPES: [&str; 6] = [
    "application/javascript",
    "application/x-javascript",
    "application/x-ndjson",
    "application/wasm",
    "font/otf",
    "font/ttf",
];
/// The headers that describe a body's exact bytes.
const EXACT: [&str; 6] =
    ["content-encoding", "content-range", "content-digest", "content-md5", "digest", "repr-digest"];

fn forbids_changes(fields: &Fields) -> bool {
    fields.list_by_name("cache-control").iter().any(|one| one == "no-transform")
}

fn has_compressible_type(fields: &Fields) -> bool {
    let kind = fields.text(Name::ContentType).unwrap_or_default().to_ascii_lowercase();
    let kind = kind.split(';').next().unwrap_or_default().trim();
    let is_text =
        kind.starts_with("text/") || matches!(kind.rsplit(['/', '+']).next(), Some("json" | "xml"));
    // A stream of events would hold an encoder for hours, and gRPC compresses its own messages.
    (is_text || TYPES.contains(&kind))
        && kind != "text/event-stream"
        && !kind.starts_with("application/grpc")
}

/// Returns the coding that the client prefers.
fn negotiate(request: &Fields) -> Option<Coding> {
    let accepted = request.list_by_name("accept-encoding");
    let weight = |name: &str| {
        let mut items =
            accepted.iter().map(|one| one.split_once(';').unwrap_or((one.as_str(), "q=1")));
        let (_, weight) = items.find(|(coding, _)| coding.trim() == name)?;
        Some(weight.trim().trim_start_matches("q=").parse::<f32>().unwrap_or(0.0))
    };
    let gzip = weight("gzip").or_else(|| weight("*")).unwrap_or(0.0);
    let [zstd, identity] = ["zstd", "identity"].map(|name| weight(name).unwrap_or(0.0));
    let (coding, best) = if zstd >= gzip { (Coding::Zstd, zstd) } else { (Coding::Gzip, gzip) };
    (best > 0.0 && best >= identity).then_some(coding)
}

/// Returns the end of a compressed response's tag. It differs from those that instances add themselves.
fn tag_end(coding: Coding) -> String {
    format!("-synod-{}\"", coding.name())
}

/// A strong tag promises the same bytes, so each coding needs its own. A weak one would fail `If-Match`.
fn mark_tag(fields: &mut Fields, coding: Coding) {
    let strong = fields.get_by_name(&ETAG).filter(|tag| !tag.starts_with(b"W/"));
    let open = strong.and_then(|tag| tag.strip_suffix(b"\""));
    if let Some(marked) = open.map(|tag| [tag, tag_end(coding).as_bytes()].concat()) {
        fields.remove_by_name("etag");
        fields.push(b"etag", &marked);
    }
}

/// Gives a request's conditions the instance's own tags, and returns the coding of the client's copy.
/// `If-Range` keeps its mark, so that a compressed download is never resumed with plain bytes.
pub(super) fn restore_tags(request: &mut Fields) -> Option<Coding> {
    for coding in [Coding::Gzip, Coding::Zstd] {
        request.replace_by_name("if-match", &tag_end(coding), "\"");
    }
    let coding = negotiate(request)?;
    request.replace_by_name("if-none-match", &tag_end(coding), "\"").then_some(coding)
}

/// Returns the coding for a response, and tells caches if another client could get another one.
fn choose(request: &Fields, Response { status, fields }: &mut Response) -> Option<Coding> {
    let is_unmodified = *status == StatusCode::NOT_MODIFIED;
    if forbids_changes(fields) || !(is_unmodified || has_compressible_type(fields)) {
        return None;
    }
    if !fields.list_by_name("vary").iter().any(|one| one == "accept-encoding" || one == "*") {
        fields.push(b"vary", b"Accept-Encoding");
    }
    let length = fields.text(Name::ContentLength).and_then(|text| text.parse::<u64>().ok());
    let stays = matches!(status.as_u16(), ..200 | 204..=206 | 304)
        || length.is_some_and(|length| length < BYTES_MIN)
        || EXACT.iter().any(|name| !fields.list_by_name(name).is_empty())
        || forbids_changes(request);
    negotiate(request).filter(|_| !stays)
}

/// Compresses a response if it lends itself to that, the client accepts it, and an encoder is free.
pub(super) fn apply(
    request: &Request,
    response: &mut Response,
    body: ResponseBody,
    cached: Option<Coding>,
) -> ResponseBody {
    // A cache finds its copy by the tag that it was given.
    if let Some(coding) = cached.filter(|_| response.status == StatusCode::NOT_MODIFIED) {
        mark_tag(&mut response.fields, coding);
    }
    let Some(coding) = choose(&request.fields, response) else { return body };
    let body = if request.method == Method::HEAD {
        body
    } else {
        let Some(encoder) = Encoder::new(coding) else { return body };
        ResponseBody::Compressed(Box::new(Compressed::new(body, encoder)))
    };
    let fields = &mut response.fields;
    fields.remove(Name::ContentLength);
    fields.remove_by_name("accept-ranges");
    fields.push(b"content-encoding", coding.name().as_bytes());
    mark_tag(fields, coding);
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_gets_its_own_tag_back_except_for_a_range() {
        let mut response = Fields::from_pairs(&[("etag", "\"A\"")]);
        mark_tag(&mut response, Coding::Gzip);
        let tag = std::str::from_utf8(response.get_by_name(&ETAG).unwrap()).unwrap();
        for name in ["if-match", "if-none-match", "if-range"] {
            let mut request = Fields::from_pairs(&[("accept-encoding", "gzip"), (name, tag)]);
            assert_eq!(restore_tags(&mut request).is_some(), name == "if-none-match");
            assert_eq!(request.written().contains("\"A\""), name != "if-range");
        }
    }

    #[test]
    fn client_gets_the_coding_that_it_prefers() {
        for (accepted, coding) in [
            ("gzip, br, zstd", Some(Coding::Zstd)),
            ("GZIP, zstd; q=0.5", Some(Coding::Gzip)),
            ("*", Some(Coding::Gzip)),
            ("*, gzip;q=0", None),
            ("identity, gzip;q=0.1", None),
            ("", None),
        ] {
            assert_eq!(
                negotiate(&Fields::from_pairs(&[("accept-encoding", accepted)])),
                coding,
                "{accepted}"
            );
        }
    }

    #[test]
    fn only_whole_text_that_may_change_is_compressed() {
        let request = Fields::from_pairs(&[("accept-encoding", "gzip")]);
        for (status, header, is_compressed, varies) in [
            (200, ("vary", "Cookie"), true, true),
            (404, ("content-type", "application/problem+json"), true, true),
            (200, ("content-length", "9"), false, true),
            (200, ("content-encoding", "br"), false, true),
            (206, ("content-range", "bytes 0-999/2000"), false, true),
            (304, ("etag", "\"a\""), false, true),
            (200, ("cache-control", "public, No-Transform"), false, false),
            (200, ("content-type", "text/event-stream; charset=utf-8"), false, false),
            (200, ("content-type", "application/grpc+json"), false, false),
            (200, ("content-type", "image/png"), false, false),
        ] {
            let fields = Fields::from_pairs(&[header, ("content-type", "text/html")]);
            let mut response = Response { status: StatusCode::from_u16(status).unwrap(), fields };
            assert_eq!(choose(&request, &mut response).is_some(), is_compressed, "{header:?}");
            let written = response.fields.written();
            assert_eq!(written.contains("vary: Accept-Encoding"), varies, "{header:?}");
        }
    }
}
