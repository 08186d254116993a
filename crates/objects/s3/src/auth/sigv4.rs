//! Verifies AWS Signature Version 4 in headers, presigned URLs, body chunks and trailers.

use crate::api::query::{Query, decode, encode_path};
use crate::api::virtual_host::original_path;
use crate::auth::sigv2;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::KeyPair;
use http::header::{AUTHORIZATION, DATE};
use http::request::Parts;
use std::collections::BTreeMap;
use synod_s3_records::signing::{
    ALGORITHM, SigningKey, UNSIGNED_PAYLOAD, canonical_request, sha256,
};

/// The tolerated clock skew, in seconds.
const MAX_SKEW_SECS: u64 = 15 * 60;
/// The maximum lifetime of a presigned URL, in seconds.
const EXPIRES_MAX: u64 = 7 * 86_400;

/// The encoding and signing mode of a request body.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PayloadMode {
    /// An unsigned body.
    Unsigned,
    /// A body with this hex SHA-256.
    Hashed(String),
    /// An `aws-chunked` body.
    Chunked {
        /// Whether each chunk has a chained signature.
        signed: bool,
    },
}

impl PayloadMode {
    fn parse(text: &str) -> S3Result<PayloadMode> {
        Ok(match text {
            UNSIGNED_PAYLOAD => PayloadMode::Unsigned,
            "STREAMING-UNSIGNED-PAYLOAD-TRAILER" => PayloadMode::Chunked { signed: false },
            "STREAMING-AWS4-HMAC-SHA256-PAYLOAD" | "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER" => {
                PayloadMode::Chunked { signed: true }
            }
            _ if text.len() == 64 && text.bytes().all(|b| b.is_ascii_hexdigit()) => {
                PayloadMode::Hashed(text.to_ascii_lowercase())
            }
            _ if text.starts_with("STREAMING-") => {
                return Err(S3Error::not_implemented(&format!(
                    "the payload signing mode {text:?}"
                )));
            }
            _ => {
                let message =
                    format!("x-amz-content-sha256 is {text:?}, which is not a SHA-256 digest.");
                return Err(S3Error::bad_request("InvalidArgument", message));
            }
        })
    }
}

/// A verifier of chunk signatures, each of which covers the previous one.
pub struct ChunkVerifier {
    signing: SigningKey,
    previous_signature: String,
}

impl ChunkVerifier {
    /// Verifies the next chunk's signature, given the chunk's SHA-256.
    pub fn verify_chunk(&mut self, sha256_of_chunk: &str, signature: &str) -> bool {
        let rest = format!("{}\n{}\n{sha256_of_chunk}", self.previous_signature, sha256(b""));
        self.verify_next("AWS4-HMAC-SHA256-PAYLOAD", &rest, signature)
    }

    /// Verifies the signature of the trailers.
    pub fn verify_trailer(&mut self, lines: &str, signature: &str) -> bool {
        let rest = format!("{}\n{}", self.previous_signature, sha256(lines.as_bytes()));
        self.verify_next("AWS4-HMAC-SHA256-TRAILER", &rest, signature)
    }

    fn verify_next(&mut self, algorithm: &str, rest: &str, signature: &str) -> bool {
        let valid = self.signing.verify(&self.signing.string_to_sign(algorithm, rest), signature);
        self.previous_signature = signature.to_owned();
        valid
    }
}

/// The result of verifying a request's signature.
pub struct VerifiedSignature {
    /// The body's encoding.
    pub mode: PayloadMode,
    /// The chunk verifier, if chunks are signed.
    pub verifier: Option<ChunkVerifier>,
}

/// The signature fields of a request.
struct SignatureFields {
    access_key: String,
    scope: String,
    date: String,
    headers: String,
    signature: String,
    payload: String,
}

/// Returns whether a request claims to be signed.
pub fn is_signed(head: &Parts, query: &Query) -> bool {
    let in_url = ["X-Amz-Credential", "X-Amz-Signature"].iter().any(|name| query.has(name));
    in_url || sigv2::is_presigned(query) || head.headers.contains_key(AUTHORIZATION)
}

/// Returns the access key that a request claims. [`verify_request`] verifies the claim.
pub fn claimed_key(head: &Parts, query: &Query) -> Option<String> {
    if sigv2::is_presigned(query) {
        return query.get("AWSAccessKeyId").map(str::to_owned);
    }
    if let Some((key, _)) = sigv2::parse_header(head) {
        return Some(key.to_owned());
    }
    let credential = query.get("X-Amz-Credential").or_else(|| {
        let text = header(head, AUTHORIZATION.as_str())?;
        text.split_once("Credential=")?.1.split(',').next()
    });
    split_credential(credential?.trim()).ok().map(|(key, _)| key)
}

/// Returns the access key that a form claims. Field names must be lowercase.
pub fn claimed_form_key(fields: &BTreeMap<String, String>) -> Option<String> {
    match fields.get("awsaccesskeyid") {
        Some(key) => Some(key.clone()),
        None => split_credential(fields.get("x-amz-credential")?).ok().map(|(key, _)| key),
    }
}

/// Determines the body encoding of an unsigned request.
pub fn accept_unsigned(head: &Parts) -> S3Result<VerifiedSignature> {
    let mode =
        PayloadMode::parse(header(head, "x-amz-content-sha256").unwrap_or(UNSIGNED_PAYLOAD))?;
    match mode {
        PayloadMode::Chunked { signed: true } => {
            Err(S3Error::denied("AccessDenied", "The chunks are signed, but the request is not."))
        }
        mode => Ok(VerifiedSignature { mode, verifier: None }),
    }
}

/// Verifies a request's signature. `now` is in Unix seconds.
pub fn verify_request(
    head: &Parts,
    query: &Query,
    key_pair: &KeyPair,
    now: u64,
) -> S3Result<VerifiedSignature> {
    if sigv2::is_presigned(query) {
        sigv2::verify_presigned(head, query, key_pair, now)?;
        return Ok(VerifiedSignature { mode: PayloadMode::Unsigned, verifier: None });
    }
    if sigv2::parse_header(head).is_some() {
        sigv2::verify_header(head, query, key_pair, now)?;
        return accept_unsigned(head);
    }
    let in_url = query.has("X-Amz-Signature");
    let claimed =
        if in_url { parse_query_auth(head, query, now)? } else { parse_header_auth(head, now)? };
    if claimed.access_key != key_pair.access_key {
        let message = format!(
            "The access key {:?} is not known; `synod object key` prints a valid one.",
            claimed.access_key
        );
        return Err(S3Error::denied("InvalidAccessKeyId", message));
    }
    let date = claimed.date.get(..8).unwrap_or_default();
    let parts: Vec<&str> = claimed.scope.split('/').collect();
    if parts.len() != 4 || parts[0] != date || parts[2..] != ["s3", "aws4_request"] {
        let message = format!(
            "The credential's scope {:?} is not {date}/REGION/s3/aws4_request.",
            claimed.scope
        );
        return Err(S3Error::bad_request("AuthorizationHeaderMalformed", message));
    }
    require_signed_headers(head, &claimed.headers, in_url)?;
    let signing = SigningKey::new(&key_pair.secret_key, &claimed.date, &claimed.scope);
    let sent_path = original_path(head);
    // Accept the path as sent or in S3's canonical encoding, since a proxy may have re-encoded it.
    let paths = [sent_path.to_owned(), encode_path(&decode(sent_path)?)];
    let valid = paths.iter().any(|path| {
        let canonical = canonical_request(head, path, &query.0, &claimed.headers, &claimed.payload);
        let text = signing.string_to_sign(ALGORITHM, &sha256(&canonical));
        signing.verify(&text, &claimed.signature)
    });
    if !valid {
        let host = head.headers.get("host").and_then(|host| host.to_str().ok()).unwrap_or_default();
        let message = format!(
            "The signature does not match. Check the secret key, and that the request was \
             signed for the host {host:?}."
        );
        return Err(S3Error::denied("SignatureDoesNotMatch", message));
    }
    let mode = PayloadMode::parse(&claimed.payload)?;
    let signed = mode == PayloadMode::Chunked { signed: true };
    let verifier =
        signed.then_some(ChunkVerifier { signing, previous_signature: claimed.signature });
    Ok(VerifiedSignature { mode, verifier })
}

/// Verifies a form's signature, which covers its policy. Field names must be lowercase.
pub fn verify_form(
    fields: &BTreeMap<String, String>,
    policy: &str,
    key_pair: &KeyPair,
) -> S3Result<()> {
    let field = |name: &str| {
        let message = format!("The form has a policy, but the field {name:?} is missing.");
        let value = fields.get(name).map(String::as_str);
        value.ok_or_else(|| S3Error::bad_request("InvalidArgument", message))
    };
    let is_v2 = fields.contains_key("awsaccesskeyid");
    let (key, scope) = if is_v2 {
        (field("awsaccesskeyid")?.to_owned(), String::new())
    } else {
        split_credential(field("x-amz-credential")?)?
    };
    if key != key_pair.access_key {
        let message = format!("The access key {key:?} is not known.");
        return Err(S3Error::denied("InvalidAccessKeyId", message));
    }
    let valid = if is_v2 {
        sigv2::verify_signature(key_pair, policy, field("signature")?)
    } else {
        let signing = SigningKey::new(&key_pair.secret_key, field("x-amz-date")?, &scope);
        signing.verify(policy, field("x-amz-signature")?)
    };
    if valid {
        Ok(())
    } else {
        let message = "The form's signature does not match. Check the secret key.";
        Err(S3Error::denied("SignatureDoesNotMatch", message))
    }
}

/// Requires `host` and all `x-amz-` headers to be signed. Otherwise the holder of a presigned URL
/// could turn it into another request, such as a copy of any object.
fn require_signed_headers(head: &Parts, signed_headers: &str, in_url: bool) -> S3Result<()> {
    let is_signed = |name: &str| signed_headers.split(';').any(|known| known == name);
    let mut needed =
        head.headers.keys().map(http::HeaderName::as_str).filter(|name| {
            name.starts_with("x-amz-") && !(in_url && *name == "x-amz-content-sha256")
        });
    match needed.find(|name| !is_signed(name)).or(Some("host").filter(|host| !is_signed(host))) {
        None => Ok(()),
        Some(name) => {
            let message = format!("The header {name} is not signed.");
            Err(S3Error::denied("AccessDenied", message))
        }
    }
}

fn malformed(message: impl Into<String>) -> S3Error {
    S3Error::bad_request("AuthorizationHeaderMalformed", message)
}

fn header<'a>(head: &'a Parts, name: &str) -> Option<&'a str> {
    head.headers.get(name)?.to_str().ok()
}

fn parse_header_auth(head: &Parts, now: u64) -> S3Result<SignatureFields> {
    let Some(text) = head.headers.get(AUTHORIZATION) else {
        let message = "The request is not signed; `synod object key` shows the keys to sign with.";
        return Err(S3Error::denied("AccessDenied", message));
    };
    let text = text.to_str().map_err(|_| malformed("The Authorization header is not ASCII."))?;
    let rest = text.strip_prefix(ALGORITHM).ok_or_else(|| {
        let message = format!(
            "The Authorization header does not begin with {ALGORITHM}: use Signature Version 4."
        );
        S3Error::bad_request("InvalidArgument", message)
    })?;
    let field = |name: &str| {
        let mut fields = rest.split(',').filter_map(|field| field.trim().split_once('='));
        let value = fields.find(|(known, _)| *known == name).map(|(_, value)| value.to_owned());
        value.ok_or_else(|| malformed(format!("The Authorization header has no {name} field.")))
    };
    let credential = field("Credential")?;
    let (access_key, scope) = split_credential(&credential)?;
    let date = match header(head, "x-amz-date") {
        Some(date) => date.to_owned(),
        None => {
            let date = head
                .headers
                .get(DATE)
                .and_then(|date| synod_formats::parse_http_date(date.to_str().ok()?));
            synod_formats::format_compact(
                date.ok_or_else(|| malformed("The header x-amz-date is missing."))?,
            )
        }
    };
    let signed_at = synod_formats::parse_compact(&date)
        .ok_or_else(|| malformed("x-amz-date is not a valid date."))?;
    if signed_at.abs_diff(now) > MAX_SKEW_SECS {
        let message = format!(
            "The request was signed at {date}, but the server's time is {}: synchronize the clocks.",
            synod_formats::format_compact(now)
        );
        return Err(S3Error::denied("RequestTimeTooSkewed", message));
    }
    let payload = header(head, "x-amz-content-sha256").ok_or_else(|| {
        S3Error::bad_request("MissingSecurityHeader", "The header x-amz-content-sha256 is missing.")
    })?;
    Ok(SignatureFields {
        access_key,
        scope,
        date,
        headers: field("SignedHeaders")?,
        signature: field("Signature")?,
        payload: payload.to_owned(),
    })
}

fn parse_query_auth(head: &Parts, query: &Query, now: u64) -> S3Result<SignatureFields> {
    let invalid_query =
        |message: String| S3Error::bad_request("AuthorizationQueryParametersError", message);
    let field = |name: &str| {
        let value = query.get(name).map(str::to_owned);
        value.ok_or_else(|| invalid_query(format!("The URL has no {name}.")))
    };
    if field("X-Amz-Algorithm")? != ALGORITHM {
        return Err(invalid_query(format!("X-Amz-Algorithm is not {ALGORITHM}.")));
    }
    let (access_key, scope) = split_credential(&field("X-Amz-Credential")?)?;
    let date = field("X-Amz-Date")?;
    let signed_at = synod_formats::parse_compact(&date)
        .ok_or_else(|| invalid_query("X-Amz-Date is not a valid date.".into()))?;
    let expires = field("X-Amz-Expires")?.parse::<u64>().ok().filter(|s| *s <= EXPIRES_MAX);
    let expires = expires.ok_or_else(|| {
        invalid_query(format!("X-Amz-Expires must be from 0 to {EXPIRES_MAX} seconds."))
    })?;
    if signed_at > now + MAX_SKEW_SECS {
        let message = format!("The URL is not valid before {date}.");
        return Err(S3Error::denied("AccessDenied", message));
    }
    if now >= signed_at + expires {
        let message =
            format!("The URL expired at {}.", synod_formats::format_compact(signed_at + expires));
        return Err(S3Error::denied("AccessDenied", message));
    }
    let payload = header(head, "x-amz-content-sha256").or(query.get("X-Amz-Content-Sha256"));
    Ok(SignatureFields {
        access_key,
        scope,
        date,
        headers: field("X-Amz-SignedHeaders")?,
        signature: field("X-Amz-Signature")?,
        payload: payload.unwrap_or(UNSIGNED_PAYLOAD).to_owned(),
    })
}

/// Splits `KEY/20130524/us-east-1/s3/aws4_request` into key and scope. The key may contain slashes.
fn split_credential(credential: &str) -> S3Result<(String, String)> {
    let index = credential.rmatch_indices('/').nth(3).map(|(pos, _)| pos);
    let index =
        index.ok_or_else(|| malformed(format!("The credential {credential:?} has no scope: expected ACCESS_KEY/DATE/REGION/s3/aws4_request.")))?;
    Ok((credential[..index].to_owned(), credential[index + 1..].to_owned()))
}

/// Signs a form's policy.
#[cfg(test)]
pub fn sign_policy(key_pair: &KeyPair, date: &str, scope: &str, policy: &str) -> String {
    SigningKey::new(&key_pair.secret_key, date, scope).sign(policy)
}

/// Returns the signed headers for a request whose path needs no encoding.
#[cfg(test)]
pub fn signed_headers(
    key_pair: &KeyPair,
    method: &http::Method,
    host: &str,
    path: &str,
    headers: &[(&str, &str)],
    now: u64,
) -> Vec<(String, String)> {
    let date = synod_formats::format_compact(now);
    let base_headers =
        [("host", host), ("x-amz-content-sha256", UNSIGNED_PAYLOAD), ("x-amz-date", &date)];
    let mut signed: Vec<(String, String)> = base_headers
        .iter()
        .chain(headers)
        .map(|(n, v)| ((*n).to_owned(), (*v).to_owned()))
        .collect();
    signed.sort();
    let names: Vec<&str> = signed.iter().map(|(name, _)| name.as_str()).collect();
    let names = names.join(";");
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let mut query: Vec<&str> = query.split('&').collect();
    query.sort_unstable();
    let query = query.join("&");
    let lines: String = signed.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
    let canonical = format!("{method}\n{path}\n{query}\n{lines}\n{names}\n{UNSIGNED_PAYLOAD}");
    let scope = format!("{}/us-east-1/s3/aws4_request", &date[..8]);
    let signature =
        SigningKey::new(&key_pair.secret_key, &date, &scope).sign_request(canonical.as_bytes());
    let credential = format!("Credential={}/{scope}", key_pair.access_key);
    let value = format!("{ALGORITHM} {credential}, SignedHeaders={names}, Signature={signature}");
    signed.push(("authorization".into(), value));
    signed
}

#[cfg(test)]
#[path = "sigv4_tests.rs"]
mod tests;
