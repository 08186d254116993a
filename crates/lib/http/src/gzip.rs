//! gzip compression of responses.

use crate::body::Body;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderMap, HeaderValue, Response, header};
use std::io::Write;

/// The minimum body size to compress.
const MIN_BYTES: usize = 1_400;

/// Bodies of at least this size are compressed on a blocking thread, to avoid stalling other tasks.
const BLOCKING_BYTES: usize = 64 << 10;
/// Compressible content types.
const COMPRESSIBLE_TYPES: [&str; 4] =
    ["text/", "application/json", "application/xml", "application/openmetrics-text"];

/// Compresses a response if the client accepts gzip and the body benefits.
pub(crate) async fn compress_response(
    client_accepts_gzip: bool,
    response: Response<Body>,
) -> Response<Body> {
    let content_type =
        response.headers().get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    let is_text = content_type.is_none_or(|content_type| {
        COMPRESSIBLE_TYPES.iter().any(|text| content_type.starts_with(text))
    });
    let is_encoded = response.headers().contains_key(header::CONTENT_ENCODING);
    let (mut head, body) = response.into_parts();
    let text = match body {
        Body::Full(Some(text), None) if text.len() >= MIN_BYTES && is_text && !is_encoded => text,
        body => return Response::from_parts(head, body),
    };
    head.headers.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
    if !client_accepts_gzip {
        return Response::from_parts(head, text.into());
    }
    let original = text.clone();
    let compress = move || {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&text).and_then(|()| encoder.finish())
    };
    let compressed = match original.len() {
        BLOCKING_BYTES.. => {
            synod_task::spawn_blocking(compress).await.map_err(std::io::Error::other)
        }
        _ => Ok(compress()),
    };
    // Writing to memory cannot fail, but fall back to the uncompressed body anyway.
    let Ok(body) = compressed.and_then(|compressed| compressed) else {
        return Response::from_parts(head, original.into());
    };
    head.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    head.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(head, body.into())
}

/// Returns whether `Accept-Encoding` allows gzip. An explicit `gzip` entry overrides `*`.
pub(crate) fn accepts_gzip(headers: &HeaderMap) -> bool {
    let lists = headers.get_all(header::ACCEPT_ENCODING).iter();
    let codings = lists.filter_map(|list| list.to_str().ok()).flat_map(|list| list.split(','));
    let mut wildcard = false;
    for coding in codings {
        let mut parts = coding.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default();
        let weight = parts.find_map(|part| part.strip_prefix("q="));
        let is_accepted = weight.is_none_or(|q| q.parse().is_ok_and(|q: f64| q > 0.0));
        match name {
            _ if name.eq_ignore_ascii_case("gzip") => return is_accepted,
            "*" => wildcard = is_accepted,
            _ => {}
        }
    }
    wildcard
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_follows_accept_encoding() {
        for (accept, takes) in [
            ("gzip", true),
            ("deflate, GZIP;q=0.5, *;q=0", true),
            ("br", false),
            ("*", true),
            ("*, gzip;q=0", false),
            ("gzip; q=0.0", false),
            ("", false),
        ] {
            let accept = HeaderValue::from_static(accept);
            let headers = HeaderMap::from_iter([(header::ACCEPT_ENCODING, accept.clone())]);
            assert_eq!(accepts_gzip(&headers), takes, "{accept:?}");
        }
    }
}
