//! How a request was signed, for the conditions of bucket policies.

use crate::api::query::Query;
use crate::auth::sigv2;
use http::request::Parts;
use std::collections::BTreeMap;

const VERSION_2: &str = "AWS";
const VERSION_4: &str = "AWS4-HMAC-SHA256";

/// The properties of a verified signature, stored in the request's `extensions`.
#[derive(Clone, Copy)]
pub struct Signing {
    /// The value of `s3:signatureversion`.
    pub version: &'static str,
    /// The value of `s3:authType`.
    pub auth_type: &'static str,
    /// The signing time, in Unix ms. Version 2 URLs and forms do not include one and get 0, so that
    /// they fail any limit on signature age.
    pub signed_ms: u64,
}

fn version_4(auth_type: &'static str, date: Option<&str>) -> Signing {
    let signed_ms = date.and_then(synod_formats::parse_compact).unwrap_or_default() * 1_000;
    Signing { version: VERSION_4, auth_type, signed_ms }
}

impl Signing {
    /// Describes the signature that [`super::sigv4::verify_request`] has accepted.
    pub fn from_request(head: &Parts, query: &Query) -> Signing {
        let header = |name: &str| head.headers.get(name)?.to_str().ok();
        if sigv2::is_presigned(query) {
            Signing { version: VERSION_2, auth_type: "REST-QUERY-STRING", signed_ms: 0 }
        } else if sigv2::parse_header(head).is_some() {
            let date = header("x-amz-date").or_else(|| header("date"));
            let signed_ms =
                date.and_then(synod_formats::parse_http_date).unwrap_or_default() * 1_000;
            Signing { version: VERSION_2, auth_type: "REST-HEADER", signed_ms }
        } else if query.has("X-Amz-Signature") {
            version_4("REST-QUERY-STRING", query.get("X-Amz-Date"))
        } else {
            version_4("REST-HEADER", header("x-amz-date"))
        }
    }

    /// Describes the signature that [`super::sigv4::verify_form`] has accepted.
    pub fn from_form(fields: &BTreeMap<String, String>) -> Signing {
        if fields.contains_key("awsaccesskeyid") {
            Signing { version: VERSION_2, auth_type: "POST", signed_ms: 0 }
        } else {
            version_4("POST", fields.get("x-amz-date").map(String::as_str))
        }
    }
}
