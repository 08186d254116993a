//! AWS Signature Version 4: the parts that a client and a server compute alike.

use crate::KeyPair;
use http::Method;
use http::header::{AUTHORIZATION, HOST, HeaderValue};
use http::request::Parts;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::{digest, hmac};
use synod_base::hex;

/// The name of the signature algorithm.
pub const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The payload hash of a body that is not signed.
pub const UNSIGNED_PAYLOAD: &str = "UNSIGNED-PAYLOAD";
/// The characters to escape in signatures and listings: all but RFC 3986's unreserved ones.
const QUERY_ESCAPES: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const PATH_ESCAPES: &AsciiSet = &QUERY_ESCAPES.remove(b'/');

/// Percent-encodes a query parameter.
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, QUERY_ESCAPES).to_string()
}

/// Percent-encodes a path, preserving slashes.
pub fn encode_path(text: &str) -> String {
    utf8_percent_encode(text, PATH_ESCAPES).to_string()
}

/// The signing key, date and scope, which all chunks of a body share.
#[derive(Clone)]
pub struct SigningKey {
    key: hmac::Key,
    date: String,
    scope: String,
}

impl SigningKey {
    /// Derives the signing key. `date` looks like `20130524T000000Z`, and `scope` like
    /// `20130524/us-east-1/s3/aws4_request`.
    pub fn new(secret: &str, date: &str, scope: &str) -> SigningKey {
        let mut key = format!("AWS4{secret}").into_bytes();
        for part in scope.split('/') {
            key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes())
                .as_ref()
                .to_vec();
        }
        let key = hmac::Key::new(hmac::HMAC_SHA256, &key);
        SigningKey { key, date: date.to_owned(), scope: scope.to_owned() }
    }

    /// Prefixes the text that is signed with the algorithm, the date and the scope.
    pub fn string_to_sign(&self, algorithm: &str, rest: &str) -> String {
        format!("{algorithm}\n{}\n{}\n{rest}", self.date, self.scope)
    }

    /// Returns the signature of `text`.
    pub fn sign(&self, text: &str) -> String {
        hex(hmac::sign(&self.key, text.as_bytes()).as_ref())
    }

    /// Returns the signature of a canonical request.
    pub fn sign_request(&self, canonical: &[u8]) -> String {
        self.sign(&self.string_to_sign(ALGORITHM, &sha256(canonical)))
    }

    /// Returns whether a signature is that of `text`.
    pub fn verify(&self, text: &str, signature: &str) -> bool {
        // Compared in constant time.
        let provided = synod_base::parse_hex(signature).unwrap_or_default();
        hmac::verify(&self.key, text.as_bytes(), &provided).is_ok()
    }
}

/// Returns the SHA-256 in hex.
pub fn sha256(bytes: &[u8]) -> String {
    hex(digest::digest(&digest::SHA256, bytes).as_ref())
}

/// Builds the canonical request.
pub fn canonical_request(
    head: &Parts,
    path: &str,
    query: &[(String, String)],
    signed_headers: &str,
    payload: &str,
) -> Vec<u8> {
    let pairs = query.iter().filter(|(name, _)| name != "X-Amz-Signature");
    let mut pairs: Vec<_> = pairs.map(|(name, value)| (encode(name), encode(value))).collect();
    pairs.sort();
    let pairs: Vec<String> = pairs.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let mut out = format!("{}\n{path}\n{}\n", head.method, pairs.join("&")).into_bytes();
    for name in signed_headers.split(';') {
        out.extend_from_slice(name.as_bytes());
        out.push(b':');
        let values = head.headers.get_all(name);
        let mut values: Vec<&[u8]> = values.iter().map(HeaderValue::as_bytes).collect();
        // HTTP/2 carries the host in `authority`.
        if name == HOST.as_str() && values.is_empty() {
            values.extend(head.uri.authority().map(|host| host.as_str().as_bytes()));
        }
        for (number, value) in values.iter().enumerate() {
            if number > 0 {
                out.push(b',');
            }
            let tokens = value.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
            out.extend_from_slice(&tokens.collect::<Vec<_>>().join(&b' '));
        }
        out.push(b'\n');
    }
    out.extend_from_slice(format!("\n{signed_headers}\n{payload}").as_bytes());
    out
}

/// Returns a presigned path and query that is valid for `expires` seconds from `now`.
pub fn presign(
    key_pair: &KeyPair,
    method: &Method,
    host: &str,
    path: &str,
    extra_params: &[(&str, &str)],
    now: u64,
    expires: u64,
) -> String {
    let date = synod_formats::format_compact(now);
    let scope = format!("{}/us-east-1/s3/aws4_request", &date[..8]);
    let credential = format!("{}/{scope}", key_pair.access_key);
    let expires = expires.to_string();
    let auth_params = [
        ("X-Amz-Algorithm", ALGORITHM),
        ("X-Amz-Credential", &credential),
        ("X-Amz-Date", &date),
        ("X-Amz-Expires", &expires),
        ("X-Amz-SignedHeaders", "host"),
    ];
    let mut pairs: Vec<(String, String)> = auth_params
        .iter()
        .chain(extra_params)
        .map(|(name, value)| (encode(name), encode(value)))
        .collect();
    pairs.sort();
    let pairs: Vec<String> = pairs.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let path = encode_path(path);
    let query = pairs.join("&");
    let canonical = format!("{method}\n{path}\n{query}\nhost:{host}\n\nhost\n{UNSIGNED_PAYLOAD}");
    let signature =
        SigningKey::new(&key_pair.secret_key, &date, &scope).sign_request(canonical.as_bytes());
    format!("{path}?{query}&X-Amz-Signature={signature}")
}

/// Signs an outgoing request, covering all headers and the body.
pub fn sign_outgoing(
    head: &mut Parts,
    key_pair: &KeyPair,
    region: &str,
    body: &[u8],
    now: u64,
) -> Result<(), String> {
    let date = synod_formats::format_compact(now);
    let payload = sha256(body);
    let value = |text: &str| HeaderValue::from_str(text).map_err(|e| e.to_string());
    head.headers.insert("x-amz-date", value(&date)?);
    head.headers.insert("x-amz-content-sha256", value(&payload)?);
    let mut names: Vec<&str> = head.headers.keys().map(http::HeaderName::as_str).collect();
    names.sort_unstable();
    let names = names.join(";");
    let query = head.uri.query().unwrap_or_default();
    let query: Vec<_> = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
    let canonical = canonical_request(head, head.uri.path(), &query, &names, &payload);
    let scope = format!("{}/{region}/s3/aws4_request", &date[..8]);
    let signature = SigningKey::new(&key_pair.secret_key, &date, &scope).sign_request(&canonical);
    let credential = format!("Credential={}/{scope}", key_pair.access_key);
    let authorization =
        format!("{ALGORITHM} {credential}, SignedHeaders={names}, Signature={signature}");
    head.headers.insert(AUTHORIZATION, value(&authorization)?);
    Ok(())
}
