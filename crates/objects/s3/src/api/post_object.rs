//! Browser uploads (PostObject): a multipart form with fields followed by a file.
//!
//! **Invariant**: buffering is independent of the file's size.

use crate::access;
use crate::api::encryption;
use crate::api::objects::{MAX_PUT_BYTES, put_payload, set_checksums, set_upload_version};
use crate::api::payload::{self, Payload};
use crate::api::query::{Query, encode, encode_path};
use crate::api::router::{S3Request, check_key, split_path, xml_response};
use crate::api::xml::XmlWriter;
use crate::api::{checksum, tagging};
use crate::auth::identity::Requester;
use crate::auth::post_policy::PostPolicy;
use crate::auth::signing::Signing;
use crate::auth::{audit, sigv4};
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use bytes::{Bytes, BytesMut};
use http::header::{CONTENT_DISPOSITION, CONTENT_TYPE, HOST, HeaderName, HeaderValue, LOCATION};
use http::header::{REFERER, USER_AGENT};
use http::request::Parts;
use http::{HeaderMap, Method, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use memchr::memmem::Finder;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use synod_http::{BODY_IDLE_TIMEOUT, Body};

/// S3's limit on all fields before the file.
const MAX_FIELDS_BYTES: usize = 20 << 10;
/// The maximum number of bytes after the file.
const MAX_TRAILING_BYTES: usize = 64 << 10;
const FILENAME_VARIABLE: &str = "${filename}";

/// Returns whether a request is a form upload to a bucket.
pub fn is_form(head: &Parts) -> bool {
    let kind = head.headers.get(CONTENT_TYPE).map(|kind| kind.as_bytes().to_ascii_lowercase());
    let targets_bucket =
        split_path(head.uri.path()).is_ok_and(|(b, key)| !b.is_empty() && key.is_empty());
    head.method == Method::POST
        && kind.is_some_and(|kind| kind.starts_with(b"multipart/form-data"))
        && head.uri.query().unwrap_or_default().is_empty()
        && targets_bucket
}

fn malformed(reason: &str) -> S3Error {
    S3Error::bad_request(
        "MalformedPOSTRequest",
        format!("Malformed multipart/form-data body: {reason}."),
    )
}

/// Returns a header parameter's unquoted value.
fn header_parameter(header: &str, name: &str) -> Option<String> {
    let (_, mut rest) = header.split_once(';')?;
    loop {
        let (known, value) = rest.trim_start().split_once('=')?;
        let (value, after) = match value.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => value.split_once(';').unwrap_or((value, "")),
        };
        if known.eq_ignore_ascii_case(name) {
            return Some(value.trim().to_owned());
        }
        rest = after.trim_start_matches([';', ' ']);
    }
}

/// The form fields that precede the file.
#[derive(Debug, Default)]
struct FormFields {
    /// The values by lowercase name.
    values: BTreeMap<String, String>,
    /// The file name that the browser sent.
    filename: String,
}

/// Parses the fields and returns them with the file's offset, or `None` if more input is needed.
fn parse_fields(form: &[u8], boundary: &[u8]) -> S3Result<Option<(FormFields, usize)>> {
    // Each part starts after the boundary line.
    let boundary = Finder::new(boundary);
    let blank = Finder::new(b"\r\n\r\n");
    // The first boundary has no leading CRLF.
    let first = &boundary.needle()[2..];
    let mut offset = match form.len() < first.len() {
        true => return Ok(None),
        false if form.starts_with(first) => first.len(),
        false => return Err(malformed("the body does not begin with the boundary")),
    };
    let mut fields = FormFields::default();
    loop {
        let rest = &form[offset..];
        if rest.starts_with(b"--") {
            return Err(S3Error::bad_request("InvalidArgument", "The form has no file."));
        }
        let Some(head) = blank.find(rest) else { return Ok(None) };
        let text = std::str::from_utf8(&rest[..head]).map_err(|_| malformed("a part's head"))?;
        let mut lines = text.lines().filter_map(|line| line.split_once(':'));
        let disposition =
            lines.find(|(name, _)| name.eq_ignore_ascii_case(CONTENT_DISPOSITION.as_str()));
        let disposition =
            disposition.ok_or_else(|| malformed("a part has no Content-Disposition"))?.1;
        let name = header_parameter(disposition, "name")
            .ok_or_else(|| malformed("a field has no name"))?;
        let value_start = head + blank.needle().len();
        if name.eq_ignore_ascii_case("file") {
            let filename = header_parameter(disposition, "filename").unwrap_or_default();
            // Some browsers send the whole path.
            fields.filename = filename.rsplit(['/', '\\']).next().unwrap_or_default().to_owned();
            return Ok(Some((fields, offset + value_start)));
        }
        let Some(length) = boundary.find(&rest[value_start..]) else { return Ok(None) };
        let text = std::str::from_utf8(&rest[value_start..value_start + length]);
        let text = text.map_err(|_| malformed("a field is not UTF-8"))?.to_owned();
        if fields.values.insert(name.to_ascii_lowercase(), text).is_some() {
            return Err(malformed(&format!("duplicate field {name:?}")));
        }
        offset += value_start + length + boundary.needle().len();
    }
}

/// A streaming decoder of a form's file, which ends at the next boundary.
pub struct FormFileDecoder {
    boundary: Finder<'static>,
    buffer: BytesMut,
    decoded: VecDeque<Bytes>,
    ended: bool,
    trailing_bytes: usize,
}

impl FormFileDecoder {
    fn new(boundary: &[u8]) -> FormFileDecoder {
        let boundary = Finder::new(boundary).into_owned();
        let buffer = BytesMut::new();
        let decoded = VecDeque::new();
        FormFileDecoder { boundary, buffer, decoded, ended: false, trailing_bytes: 0 }
    }

    /// Feeds bytes to the decoder.
    pub fn feed(&mut self, data: &[u8]) -> S3Result<()> {
        if self.ended {
            self.trailing_bytes += data.len();
            return if self.trailing_bytes > MAX_TRAILING_BYTES {
                Err(malformed("the file must be the last field"))
            } else {
                Ok(())
            };
        }
        self.buffer.extend_from_slice(data);
        // Hold back a tail that may be the start of the boundary.
        let safe_len = self.buffer.len().saturating_sub(self.boundary.needle().len() - 1);
        let found = self.boundary.find(&self.buffer);
        self.ended = found.is_some();
        let file = self.buffer.split_to(found.unwrap_or(safe_len)).freeze();
        if !file.is_empty() {
            self.decoded.push_back(file);
        }
        if self.ended {
            self.buffer.clear();
        }
        Ok(())
    }

    /// Returns the next decoded file data.
    pub fn next(&mut self) -> Option<Bytes> {
        self.decoded.pop_front()
    }

    /// Checks that the file is complete.
    pub fn finish(&self) -> S3Result<()> {
        if self.ended { Ok(()) } else { Err(malformed("the body ends in the middle of the file")) }
    }
}

/// Reads the fields, and returns them with any file bytes already received.
async fn read_fields(body: &mut Incoming, boundary: &[u8]) -> S3Result<(FormFields, Bytes)> {
    let mut buffer = BytesMut::new();
    loop {
        let found = parse_fields(&buffer, boundary)?;
        let length = found.as_ref().map_or(buffer.len(), |(_, length)| *length);
        if length > MAX_FIELDS_BYTES {
            let message = format!("The fields before the file exceed {MAX_FIELDS_BYTES} bytes.");
            return Err(S3Error::bad_request("MaxPostPreDataLengthExceeded", message));
        }
        if let Some((fields, length)) = found {
            return Ok((fields, buffer.split_off(length).freeze()));
        }
        let frame = tokio::time::timeout(BODY_IDLE_TIMEOUT, body.frame()).await;
        let frame = frame
            .map_err(|_| S3Error::bad_request("RequestTimeout", "Timed out reading the form."))?;
        let frame =
            frame.and_then(Result::ok).ok_or_else(|| malformed("the body ends before the file"))?;
        if let Ok(data) = frame.into_data() {
            buffer.extend_from_slice(&data);
        }
    }
}

/// Converts form fields into the equivalent PutObject headers.
fn fields_to_headers(fields: &BTreeMap<String, String>) -> S3Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in fields {
        let name = if name == "acl" { "x-amz-acl" } else { name };
        let signature_fields =
            ["x-amz-algorithm", "x-amz-credential", "x-amz-date", "x-amz-signature"];
        let is_standard_header =
            ["cache-control", "expires"].contains(&name) || name.starts_with("content-");
        // A form upload is never a copy, so a policy must not mistake it for one.
        let is_dropped = signature_fields.contains(&name) || name.starts_with("x-amz-copy-source");
        if !is_standard_header && !name.starts_with("x-amz-") || is_dropped {
            continue;
        }
        let pair =
            name.parse::<HeaderName>().ok().zip(HeaderValue::from_bytes(value.as_bytes()).ok());
        let message = format!("The form field {name:?} is not valid as an HTTP header.");
        let (name, value) = pair.ok_or_else(|| S3Error::bad_request("InvalidArgument", message))?;
        headers.insert(name, value);
    }
    Ok(headers)
}

/// Checks the form's signature and policy. Returns the signer and the allowed range of file sizes.
async fn authenticate_form(
    ctx: &StoreContext,
    bucket: &str,
    fields: &mut FormFields,
) -> S3Result<(Requester, (u64, u64))> {
    let filename = std::mem::take(&mut fields.filename);
    let verbatim_fields = ["policy", "signature", "x-amz-signature"];
    for (_, value) in
        fields.values.iter_mut().filter(|(field, _)| !verbatim_fields.contains(&field.as_str()))
    {
        *value = value.replace(FILENAME_VARIABLE, &filename);
    }
    // A form without a policy is anonymous.
    let Some(policy) = fields.values.get("policy") else {
        return Ok((Requester::Anonymous, (0, MAX_PUT_BYTES)));
    };
    let (access, requester) =
        ctx.resolve_signer(sigv4::claimed_form_key(&fields.values).as_deref()).await?;
    sigv4::verify_form(&fields.values, policy, &access)?;
    let text = checksum::decode(policy);
    let text = text.ok_or_else(|| {
        S3Error::bad_request("InvalidPolicyDocument", "The policy is not valid Base64.")
    })?;
    let policy = PostPolicy::parse(&text, synod_clock::now_ms())?;
    // The bucket is in the path, and the policy must name it.
    fields.values.insert("bucket".into(), bucket.to_owned());
    policy.check(&fields.values)?;
    Ok((requester, policy.size_range))
}

/// PostObject.
pub async fn post(
    ctx: Arc<StoreContext>,
    mut head: Parts,
    mut body: Incoming,
) -> S3Result<Response<Body>> {
    let parsed = async {
        let kind = head.headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
        let boundary = kind
            .and_then(|kind| header_parameter(kind, "boundary"))
            .filter(|boundary| !boundary.is_empty());
        let boundary = boundary.ok_or_else(|| malformed("Content-Type has no boundary"))?;
        let boundary = format!("\r\n--{boundary}").into_bytes();
        let (mut fields, rest) = read_fields(&mut body, &boundary).await?;
        let (bucket, _) = split_path(head.uri.path())?;
        audit::record_access_key(&head, sigv4::claimed_form_key(&fields.values).as_deref());
        let (requester, (min, limit)) = authenticate_form(&ctx, &bucket, &mut fields).await?;
        let key = fields.values.get("key").filter(|key| !key.is_empty()).cloned();
        let key = key.ok_or_else(|| {
            S3Error::bad_request("InvalidArgument", "The form field `key` is missing.")
        })?;
        check_key(&key)?;
        let mut file = FormFileDecoder::new(&boundary);
        file.feed(&rest)?;
        let tags =
            fields.values.get("tagging").map(|tags| tagging::from_form_field(tags)).transpose()?;
        let mut headers = fields_to_headers(&fields.values)?;
        if let Some(tags) = &tags {
            headers.insert("x-amz-tagging", tagging::to_header(tags));
        }
        let length = (min, limit.min(MAX_PUT_BYTES));
        Ok((fields.values, headers, (bucket, key), requester, tags, file, length))
    };
    let (fields, headers, (bucket, key), requester, tags, file, length) = match parsed.await {
        Ok(parsed) => parsed,
        Err(error) => {
            payload::drain_rejected(false, body).await;
            return Err(error);
        }
    };
    // Bucket policies can have conditions on `Referer` and `User-Agent`.
    let original_headers = std::mem::replace(&mut head.headers, headers.clone());
    for name in [HOST, REFERER, USER_AGENT] {
        head.headers.extend(original_headers.get(&name).cloned().map(|value| (name, value)));
    }
    head.method = Method::PUT;
    if requester != Requester::Anonymous {
        head.extensions.insert(Signing::from_form(&fields));
    }
    let call = S3Request { ctx, head, query: Query::default(), bucket, key, requester };
    let location = format!("{}/{}/{}", call.origin(), call.bucket, encode_path(&call.key));
    let call = match access::authorize(call).await {
        Ok(call) => call,
        Err(error) => {
            payload::drain_rejected(false, body).await;
            return Err(error);
        }
    };
    let payload = Payload::from_form(body, &headers, file, length)?;
    let (object, done) = put_payload(&call, payload, tags).await?;
    let mut response = success_response(&call, &fields, &object.etag, &location);
    set_checksums(response.headers_mut(), &object);
    set_upload_version(response.headers_mut(), &done);
    encryption::set_headers(&call, object.encryption.as_ref(), response.headers_mut());
    if let (false, Ok(location)) = (response.headers().contains_key(LOCATION), location.parse()) {
        response.headers_mut().insert(LOCATION, location);
    }
    Ok(response)
}

/// Builds the success response or redirect that the form requests.
fn success_response(
    call: &S3Request,
    fields: &BTreeMap<String, String>,
    etag: &str,
    location: &str,
) -> Response<Body> {
    let field = |name: &str| fields.get(name).map(String::as_str);
    let next = field("success_action_redirect").or(field("redirect"));
    let next = next.filter(|url| url.starts_with("http://") || url.starts_with("https://"));
    if let Some(url) = next {
        let separator = if url.contains('?') { '&' } else { '?' };
        let bucket = encode(&call.bucket);
        let key = encode(&call.key);
        let url = format!("{url}{separator}bucket={bucket}&key={key}&etag=%22{etag}%22");
        if let Ok(url) = HeaderValue::from_str(&url) {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::SEE_OTHER;
            response.headers_mut().insert(LOCATION, url);
            return response;
        }
    }
    let (status, mut response) = match field("success_action_status") {
        Some("200") => (StatusCode::OK, Response::new(Body::empty())),
        Some("201") => {
            let mut xml = XmlWriter::without_namespace("PostResponse");
            xml.text("Location", location).text("Bucket", &call.bucket).text("Key", &call.key);
            xml.text("ETag", &format!("\"{etag}\""));
            (StatusCode::CREATED, xml_response(xml))
        }
        _ => (StatusCode::NO_CONTENT, Response::new(Body::empty())),
    };
    *response.status_mut() = status;
    response
}

#[cfg(test)]
#[path = "post_object_tests.rs"]
mod tests;
