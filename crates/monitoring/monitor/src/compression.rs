//! Decompression of HTTP bodies, with a limit on the decompressed size.

use bytes::Bytes;
use http::{HeaderMap, StatusCode, header};
use std::io::Read;

/// Maximum decompressed size of a pushed body.
pub(crate) const BODY_BYTES_MAX: u64 = 32 << 20;

/// HTTP status and message for a body that cannot be decoded.
pub type BodyError = (StatusCode, String);

/// Decompresses a body according to its `Content-Encoding`, up to `max` bytes.
pub(crate) fn decode_body(headers: &HeaderMap, body: &Bytes, max: u64) -> Result<Bytes, BodyError> {
    let encoding =
        headers.get(header::CONTENT_ENCODING).map_or(&b""[..], |encoding| encoding.as_bytes());
    match encoding.to_ascii_lowercase().as_slice() {
        b"" | b"identity" => Ok(body.clone()),
        b"gzip" | b"x-gzip" => {
            read_limited(flate2::read::MultiGzDecoder::new(&body[..]), "gzip", max)
        }
        // Framed format. Only remote-write and remote-read use the block format.
        b"snappy" => read_limited(snap::read::FrameDecoder::new(&body[..]), "snappy", max),
        _ => {
            let encoding = String::from_utf8_lossy(encoding);
            let reason =
                format!("unsupported content encoding {encoding:?}: use gzip, snappy or none");
            Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, reason))
        }
    }
}

fn read_limited(decoder: impl Read, encoding: &str, max: u64) -> Result<Bytes, BodyError> {
    let mut body = Vec::new();
    let read = decoder.take(max.saturating_add(1)).read_to_end(&mut body);
    read.map_err(|e| {
        (StatusCode::BAD_REQUEST, format!("cannot decode the body as {encoding}: {e}"))
    })?;
    if body.len() as u64 > max { Err(too_large(max)) } else { Ok(body.into()) }
}

fn too_large(max: u64) -> BodyError {
    let reason = format!("body size limit exceeded: more than {max} bytes after decompression");
    (StatusCode::PAYLOAD_TOO_LARGE, reason)
}

/// Decompresses a body in Snappy block format, as used by remote-write and remote-read.
pub(crate) fn decode_snappy(body: &[u8]) -> Result<Vec<u8>, BodyError> {
    let invalid_snappy = |e: snap::Error| {
        (StatusCode::BAD_REQUEST, format!("the body is not valid snappy data: {e}"))
    };
    if snap::raw::decompress_len(body).map_err(invalid_snappy)? as u64 > BODY_BYTES_MAX {
        return Err(too_large(BODY_BYTES_MAX));
    }
    snap::raw::Decoder::new().decompress_vec(body).map_err(invalid_snappy)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn bodies_are_decoded_and_bounded() {
        let text = "a 1\n".repeat(100);
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), Default::default());
        gzip.write_all(text.as_bytes()).unwrap();
        let gzip: Bytes = gzip.finish().unwrap().into();
        let mut snappy = snap::write::FrameEncoder::new(Vec::new());
        snappy.write_all(text.as_bytes()).unwrap();
        let snappy: Bytes = snappy.into_inner().unwrap().into();
        let try_decode = |encoding: &str, body: &Bytes, max: u64| {
            let headers = [(header::CONTENT_ENCODING, encoding.parse().unwrap())];
            decode_body(&headers.into_iter().collect(), body, max).map_err(|(status, _)| status)
        };
        let uncompressed = Bytes::from(text);
        for (encoding, body) in
            [("", &uncompressed), ("identity", &uncompressed), ("gzip", &gzip), ("GZIP", &gzip)]
        {
            assert_eq!(try_decode(encoding, body, 400).as_ref(), Ok(&uncompressed), "{encoding}");
        }
        assert_eq!(try_decode("snappy", &snappy, 400).as_ref(), Ok(&uncompressed));
        assert_eq!(try_decode("gzip", &gzip, u64::MAX).as_ref(), Ok(&uncompressed));
        for (encoding, body) in [("gzip", &gzip), ("snappy", &snappy)] {
            assert_eq!(
                try_decode(encoding, body, 399),
                Err(StatusCode::PAYLOAD_TOO_LARGE),
                "{encoding}"
            );
            assert_eq!(
                try_decode(encoding, &uncompressed, 400),
                Err(StatusCode::BAD_REQUEST),
                "{encoding}"
            );
        }
        assert_eq!(try_decode("br", &uncompressed, 400), Err(StatusCode::UNSUPPORTED_MEDIA_TYPE));
    }
}
