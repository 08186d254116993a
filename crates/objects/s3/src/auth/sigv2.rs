//! AWS Signature Version 2, which boto3 still uses for presigned URLs by default, and which old
//! clients require.

use crate::api::checksum;
use crate::api::query::Query;
use crate::api::router::is_subresource;
use crate::auth::query_headers;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::KeyPair;
use http::header::{AUTHORIZATION, CONTENT_TYPE, DATE};
use http::request::Parts;
use ring::hmac;
use std::collections::BTreeMap;

/// Parameters that belong to the signature.
const AUTH_PARAMS: [&str; 3] = ["AWSAccessKeyId", "Signature", "Expires"];
/// Parameters that the signature covers, in addition to those starting with `response-`. Anyone
/// with the URL could add the others.
const SIGNED_PARAMS: [&str; 21] = [
    "accelerate",
    "acl",
    "cors",
    "delete",
    "lifecycle",
    "location",
    "logging",
    "notification",
    "object-lock",
    "partNumber",
    "policy",
    "replication",
    "requestPayment",
    "restore",
    "tagging",
    "uploadId",
    "uploads",
    "versionId",
    "versioning",
    "versions",
    "website",
];

/// The prefix of the `Authorization` header.
const HEADER_PREFIX: &str = "AWS ";
/// The tolerated clock skew, in seconds.
const MAX_SKEW_SECS: u64 = 15 * 60;

/// Returns whether a URL has a version 2 signature.
pub fn is_presigned(query: &Query) -> bool {
    query.has("AWSAccessKeyId") && query.has("Signature")
}

/// Returns the access key and signature of a version 2 `Authorization` header.
pub fn parse_header(head: &Parts) -> Option<(&str, &str)> {
    let text = head.headers.get(AUTHORIZATION)?.to_str().ok()?;
    text.strip_prefix(HEADER_PREFIX)?.trim().rsplit_once(':')
}

fn unknown_key(key: &str) -> S3Error {
    S3Error::denied("InvalidAccessKeyId", format!("The access key {key:?} is not known."))
}

/// Verifies a header signature. `now` is in Unix seconds.
pub fn verify_header(head: &Parts, query: &Query, key_pair: &KeyPair, now: u64) -> S3Result<()> {
    let (key, signature) = parse_header(head).unwrap_or_default();
    if key != key_pair.access_key {
        return Err(unknown_key(key));
    }
    let amz_date = head.headers.get("x-amz-date").and_then(|date| date.to_str().ok());
    let date = head.headers.get(DATE).and_then(|date| date.to_str().ok()).unwrap_or_default();
    let date_text = amz_date.unwrap_or(date);
    let signed_at = synod_formats::parse_http_date(date_text)
        .or_else(|| synod_formats::parse_compact(date_text));
    let signed_at =
        signed_at.ok_or_else(|| S3Error::denied("AccessDenied", "The request has no date."))?;
    if signed_at.abs_diff(now) > MAX_SKEW_SECS {
        let message = format!(
            "The request's time {date_text} is too far from the server's: synchronize the clocks."
        );
        return Err(S3Error::denied("RequestTimeTooSkewed", message));
    }
    let (signed, others): (Vec<_>, Vec<_>) = query.0.iter().partition(|(name, _)| is_signed(name));
    // Parameters that select no operation, such as pagination, need not be signed.
    if let Some((name, _)) = others.into_iter().find(|(name, _)| is_subresource(name)) {
        return Err(unsigned_param(name));
    }
    let date = if amz_date.is_some() { "" } else { date };
    // Some clients sign a trailing slash after the bucket name.
    let path = head.uri.path();
    let valid = [path.to_owned(), format!("{path}/")]
        .iter()
        .take(if is_bucket(path) { 2 } else { 1 })
        .any(|path| {
            verify_signature(key_pair, &string_to_sign(head, path, &signed, date), signature)
        });
    if valid {
        Ok(())
    } else {
        let message = "The signature does not match. Check the secret key.";
        Err(S3Error::denied("SignatureDoesNotMatch", message))
    }
}

/// Returns whether a path is a bucket name without a trailing slash.
fn is_bucket(path: &str) -> bool {
    path.len() > 1 && !path[1..].contains('/')
}

fn is_signed(name: &str) -> bool {
    SIGNED_PARAMS.contains(&name) || name.starts_with("response-")
}

fn unsigned_param(name: &str) -> S3Error {
    let message = format!("The parameter {name:?} is not covered by a version 2 signature.");
    S3Error::denied("AccessDenied", message)
}

/// Verifies a presigned URL. `now` is in Unix seconds.
pub fn verify_presigned(head: &Parts, query: &Query, key_pair: &KeyPair, now: u64) -> S3Result<()> {
    let get = |name: &str| query.get(name).unwrap_or_default();
    if get("AWSAccessKeyId") != key_pair.access_key {
        return Err(unknown_key(get("AWSAccessKeyId")));
    }
    let expires = get("Expires").parse::<u64>().map_err(|_| {
        S3Error::denied("AccessDenied", "Expires in the URL is not a number of seconds.")
    })?;
    if now > expires {
        let message = format!("The URL expired at {}.", synod_formats::format_compact(expires));
        return Err(S3Error::denied("AccessDenied", message));
    }
    // Parameters that represent headers are signed as headers.
    let is_other = |name: &str| !AUTH_PARAMS.contains(&name) && !query_headers::is_header(name);
    let other_params: Vec<_> = query.0.iter().filter(|(name, _)| is_other(name)).collect();
    if let Some((name, _)) = other_params.iter().find(|(name, _)| !is_signed(name)) {
        return Err(unsigned_param(name));
    }
    if verify_signature(
        key_pair,
        &string_to_sign(head, head.uri.path(), &other_params, get("Expires")),
        get("Signature"),
    ) {
        Ok(())
    } else {
        let message = "The URL's signature does not match. Check the secret key.";
        Err(S3Error::denied("SignatureDoesNotMatch", message))
    }
}

/// Builds the string to sign.
fn string_to_sign(head: &Parts, path: &str, signed: &[&(String, String)], date: &str) -> String {
    let pair = |(name, value): &(String, String)| {
        if value.is_empty() {
            (name.clone(), name.clone())
        } else {
            (name.clone(), format!("{name}={value}"))
        }
    };
    let signed: BTreeMap<String, String> = signed.iter().map(|header| pair(header)).collect();
    let signed: Vec<String> = signed.into_values().collect();
    let separator = if signed.is_empty() { "" } else { "?" };
    let resource = format!("{path}{separator}{}", signed.join("&"));
    let text = |name: &str| {
        let values = head.headers.get_all(name).iter();
        let values = values.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
        values.collect::<Vec<_>>().join(",")
    };
    let names = head.headers.keys().map(http::HeaderName::as_str);
    let mut names: Vec<&str> = names.filter(|name| name.starts_with("x-amz-")).collect();
    names.sort_unstable();
    let headers: String =
        names.into_iter().map(|name| format!("{name}:{}\n", text(name).trim())).collect();
    let md5 = text("content-md5");
    let kind = text(CONTENT_TYPE.as_str());
    format!("{}\n{md5}\n{kind}\n{date}\n{headers}{resource}", head.method)
}

/// Verifies a version 2 signature over `text`.
pub fn verify_signature(key_pair: &KeyPair, text: &str, signature: &str) -> bool {
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key_pair.secret_key.as_bytes());
    let provided = checksum::decode(signature).unwrap_or_default();
    hmac::verify(&key, text.as_bytes(), &provided).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Request;

    const NOW: u64 = 1_175_139_000;

    fn verify_code(
        method: &str,
        url: &str,
        header: Option<(&str, &str)>,
        now: u64,
    ) -> &'static str {
        let key_pair = KeyPair {
            access_key: "AKIAIOSFODNN7EXAMPLE".into(),
            secret_key: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".into(),
        };
        let mut request = Request::builder().method(method).uri(url);
        if let Some((name, value)) = header {
            request = request.header(name, value);
        }
        let head = request.body(()).unwrap().into_parts().0;
        let query = Query::parse(head.uri.query().unwrap_or_default()).unwrap();
        assert!(is_presigned(&query));
        verify_presigned(&head, &query, &key_pair, now).err().map_or("", |error| error.code)
    }

    /// The examples are from the Signature Version 2 documentation.
    #[test]
    fn verifies_known_sigv2_headers() {
        let key_pair = KeyPair {
            access_key: "AKIAIOSFODNN7EXAMPLE".into(),
            secret_key: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".into(),
        };
        let verified = |path: &str, date: &str, signature: &str, now: u64| {
            let authorization = format!("AWS AKIAIOSFODNN7EXAMPLE:{signature}");
            let request =
                Request::get(path).header("date", date).header("authorization", authorization);
            let head = request.body(()).unwrap().into_parts().0;
            let query = Query::parse(head.uri.query().unwrap_or_default()).unwrap();
            verify_header(&head, &query, &key_pair, now).err().map_or("", |error| error.code)
        };
        let date = "Tue, 27 Mar 2007 19:36:42 +0000";
        let now = 1_175_024_202;
        let get = "bWq2s1WEIj+Ydj0vQ697zp+IXMU=";
        assert_eq!(verified("/johnsmith/photos/puppy.jpg", date, get, now), "");
        assert_eq!(
            verified("/johnsmith/photos/other.jpg", date, get, now),
            "SignatureDoesNotMatch"
        );
        assert_eq!(
            verified("/johnsmith/photos/puppy.jpg", date, get, now + 1_000),
            "RequestTimeTooSkewed"
        );
        let date = "Tue, 27 Mar 2007 19:42:41 +0000";
        let list = "htDYFYduRNen8P9ZfE/s9SuKy0U=";
        let path = "/johnsmith/?prefix=photos&max-keys=50&marker=puppy";
        assert_eq!(verified(path, date, list, now), "");
        assert_eq!(verified(&path.replace("/?", "?"), date, list, now), "");
        assert_eq!(verified(&format!("{path}&synod-scrub"), date, list, now), "AccessDenied");
    }

    /// The first URL is from the documentation; botocore generated the others.
    #[test]
    fn verifies_known_sigv2_urls() {
        let key = "AWSAccessKeyId=AKIAIOSFODNN7EXAMPLE";
        let photo = format!(
            "/johnsmith/photos/puppy.jpg?{key}&Signature=NpgCjnDzrM%2BWFzoENXmpNDUsSn8%3D&Expires=1175139620"
        );
        assert_eq!(verify_code("GET", &photo, None, NOW), "");
        assert_eq!(verify_code("GET", &photo, None, 1_175_139_621), "AccessDenied");
        assert_eq!(verify_code("PUT", &photo, None, NOW), "SignatureDoesNotMatch");
        assert_eq!(
            verify_code("GET", &format!("{photo}&synod-explain"), None, NOW),
            "AccessDenied"
        );
        assert_eq!(verify_code("GET", &format!("{photo}&acl"), None, NOW), "SignatureDoesNotMatch");
        let get = format!(
            "/test/a%20b/c?response-content-type=x%2Fy&{key}&Signature=oE3WwgMh6QrsKbJ1FygH8YfwDgI%3D&Expires=1369353660"
        );
        assert_eq!(verify_code("GET", &get, None, NOW), "");
        let put = format!(
            "/test/a%20b/c?{key}&Signature=GxKfn1cwV%2FAMXKWR45O9xcxFnE0%3D&Expires=1369353660"
        );
        assert_eq!(verify_code("PUT", &put, None, NOW), "");
        let copy = Some(("x-amz-copy-source", "secret/x"));
        assert_eq!(verify_code("PUT", &put, copy, NOW), "SignatureDoesNotMatch");
    }
}
