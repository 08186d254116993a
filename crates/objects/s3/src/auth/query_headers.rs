//! Headers that a presigned URL carries as query parameters.
//!
//! SDKs move `x-amz-` headers into the query, so that the URL works without them. S3 treats them
//! as headers.

use crate::api::query::Query;
use crate::error::{S3Error, S3Result};
use http::{HeaderMap, HeaderName, HeaderValue};

/// Parameters that only describe the signature or the SDK.
const NON_HEADER_PARAMS: [&str; 9] = [
    "x-amz-algorithm",
    "x-amz-content-sha256",
    "x-amz-credential",
    "x-amz-date",
    "x-amz-expires",
    "x-amz-sdk-checksum-algorithm",
    "x-amz-security-token",
    "x-amz-signature",
    "x-amz-signedheaders",
];
/// The checksum of an empty body, which the JavaScript SDK adds to a presigned URL because it has
/// not seen the real body.
const EMPTY_BODY_CHECKSUM: (&str, &str) = ("x-amz-checksum-crc32", "AAAAAA==");

/// Returns whether a query parameter represents a header.
pub fn is_header(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.starts_with("x-amz-") && !NON_HEADER_PARAMS.contains(&name.as_str())
}

/// Copies the headers carried in the query into `headers`. Rejects a name with two different
/// values.
pub fn copy_to_headers(query: &Query, headers: &mut HeaderMap) -> S3Result<()> {
    for (name, value) in &query.0 {
        if !is_header(name) || (name.as_str(), value.as_str()) == EMPTY_BODY_CHECKSUM {
            continue;
        }
        let invalid = |reason: &str| {
            S3Error::bad_request("InvalidArgument", format!("The parameter {name:?} {reason}."))
        };
        let header = name.parse::<HeaderName>().ok();
        let header = header.zip(HeaderValue::from_bytes(value.as_bytes()).ok());
        let (header, value) = header.ok_or_else(|| invalid("is not valid as an HTTP header"))?;
        if headers.get_all(&header).iter().any(|other| *other != value) {
            return Err(invalid("is given twice, with different values"));
        }
        headers.try_insert(header, value).map_err(|_| invalid("exceeds the limit on headers"))?;
    }
    Ok(())
}
