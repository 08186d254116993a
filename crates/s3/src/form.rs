//! Browser uploads (PostObject): a multipart form with fields followed by a file.
//!
//! **Invariant**: buffering is independent of the file's size.

use crate::access;
use crate::error::{Outcome, Refused};
use crate::hub::Hub;
use crate::objects::{PUT_MAX, put_payload, tell_sums, tell_upload};
use crate::payload::{self, Payload};
use crate::policy::Policy;
use crate::query::{Query, encode, encode_path};
use crate::router::{Call, check_key, name_of, xml_answer};
use crate::users::Who;
use crate::xml::Xml;
use crate::{audit, sign, sums, tags, time};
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
use synod_http::{Body, PIECE_WITHIN};

/// S3's limit on all fields before the file.
const FIELDS_MAX: usize = 20 << 10;
/// The maximum number of bytes after the file.
const REST_MAX: usize = 64 << 10;
const FILENAME: &str = "${filename}";

/// Returns whether a request is a form upload to a bucket.
pub fn is_form(head: &Parts) -> bool {
    let kind = head.headers.get(CONTENT_TYPE).map(|kind| kind.as_bytes().to_ascii_lowercase());
    let bucket_alone =
        name_of(head.uri.path()).is_ok_and(|(b, key)| !b.is_empty() && key.is_empty());
    head.method == Method::POST
        && kind.is_some_and(|kind| kind.starts_with(b"multipart/form-data"))
        && head.uri.query().unwrap_or_default().is_empty()
        && bucket_alone
}

fn malformed(why: &str) -> Refused {
    Refused::bad("MalformedPOSTRequest", format!("The body is no form with a file: {why}."))
}

/// Returns a header parameter's unquoted value.
fn parameter(header: &str, name: &str) -> Option<String> {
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
struct Fields {
    /// The values by lowercase name.
    all: BTreeMap<String, String>,
    /// The file name that the browser sent.
    filename: String,
}

/// Parses the fields and returns them with the file's offset, or `None` if more input is needed.
fn fields(form: &[u8], mark: &[u8]) -> Outcome<Option<(Fields, usize)>> {
    // Each part starts after the boundary line.
    let (mark, blank) = (Finder::new(mark), Finder::new(b"\r\n\r\n"));
    // The first boundary has no leading CRLF.
    let first = &mark.needle()[2..];
    let mut at = match form.len() < first.len() {
        true => return Ok(None),
        false if form.starts_with(first) => first.len(),
        false => return Err(malformed("it does not begin with the boundary")),
    };
    let mut fields = Fields::default();
    loop {
        let rest = &form[at..];
        if rest.starts_with(b"--") {
            return Err(Refused::bad("InvalidArgument", "The form has no file."));
        }
        let Some(head) = blank.find(rest) else { return Ok(None) };
        let text = std::str::from_utf8(&rest[..head]).map_err(|_| malformed("a part's head"))?;
        let mut lines = text.lines().filter_map(|line| line.split_once(':'));
        let about = lines.find(|(name, _)| name.eq_ignore_ascii_case(CONTENT_DISPOSITION.as_str()));
        let about = about.ok_or_else(|| malformed("a part has no Content-Disposition"))?.1;
        let name = parameter(about, "name").ok_or_else(|| malformed("a field has no name"))?;
        let value = head + blank.needle().len();
        if name.eq_ignore_ascii_case("file") {
            let filename = parameter(about, "filename").unwrap_or_default();
            // Some browsers send the whole path.
            fields.filename = filename.rsplit(['/', '\\']).next().unwrap_or_default().to_owned();
            return Ok(Some((fields, at + value)));
        }
        let Some(length) = mark.find(&rest[value..]) else { return Ok(None) };
        let text = std::str::from_utf8(&rest[value..value + length]);
        let text = text.map_err(|_| malformed("a field is not UTF-8"))?.to_owned();
        if fields.all.insert(name.to_ascii_lowercase(), text).is_some() {
            return Err(malformed(&format!("there are two fields {name:?}")));
        }
        at += value + length + mark.needle().len();
    }
}

/// A streaming decoder of a form's file, which ends at the next boundary.
pub struct File {
    mark: Finder<'static>,
    buffer: BytesMut,
    decoded: VecDeque<Bytes>,
    ended: bool,
    rest: usize,
}

impl File {
    fn new(mark: &[u8]) -> File {
        let mark = Finder::new(mark).into_owned();
        let (buffer, decoded) = (BytesMut::new(), VecDeque::new());
        File { mark, buffer, decoded, ended: false, rest: 0 }
    }

    /// Feeds bytes to the decoder.
    pub fn take(&mut self, data: &[u8]) -> Outcome<()> {
        if self.ended {
            self.rest += data.len();
            return match self.rest > REST_MAX {
                true => Err(malformed("there is too much behind the file, which must be last")),
                false => Ok(()),
            };
        }
        self.buffer.extend_from_slice(data);
        // Hold back a tail that may be the start of the boundary.
        let sure = self.buffer.len().saturating_sub(self.mark.needle().len() - 1);
        let found = self.mark.find(&self.buffer);
        self.ended = found.is_some();
        let file = self.buffer.split_to(found.unwrap_or(sure)).freeze();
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
    pub fn finish(&self) -> Outcome<()> {
        if self.ended { Ok(()) } else { Err(malformed("it ends within the file")) }
    }
}

/// Reads the fields, and returns them with any file bytes already received.
async fn begin(body: &mut Incoming, mark: &[u8]) -> Outcome<(Fields, Bytes)> {
    let mut buffer = BytesMut::new();
    loop {
        let found = fields(&buffer, mark)?;
        let length = found.as_ref().map_or(buffer.len(), |(_, length)| *length);
        if length > FIELDS_MAX {
            let message = format!("Before the file stand more than {FIELDS_MAX} bytes.");
            return Err(Refused::bad("MaxPostPreDataLengthExceeded", message));
        }
        if let Some((fields, length)) = found {
            return Ok((fields, buffer.split_off(length).freeze()));
        }
        let frame = tokio::time::timeout(PIECE_WITHIN, body.frame()).await;
        let frame = frame.map_err(|_| Refused::bad("RequestTimeout", "Nothing more came."))?;
        let frame =
            frame.and_then(Result::ok).ok_or_else(|| malformed("it ends before the file"))?;
        if let Ok(data) = frame.into_data() {
            buffer.extend_from_slice(&data);
        }
    }
}

/// Converts form fields into the equivalent PutObject headers.
fn headers(fields: &BTreeMap<String, String>) -> Outcome<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in fields {
        let name = if name == "acl" { "x-amz-acl" } else { name };
        let is_signature = ["x-amz-algorithm", "x-amz-credential", "x-amz-date", "x-amz-signature"];
        let is_plain = ["cache-control", "expires"].contains(&name) || name.starts_with("content-");
        // A form never copies, so a policy must not take it for a copy.
        let is_dropped = is_signature.contains(&name) || name.starts_with("x-amz-copy-source");
        if !is_plain && !name.starts_with("x-amz-") || is_dropped {
            continue;
        }
        let pair =
            name.parse::<HeaderName>().ok().zip(HeaderValue::from_bytes(value.as_bytes()).ok());
        let message = format!("The field {name:?} cannot be a header.");
        let (name, value) = pair.ok_or_else(|| Refused::bad("InvalidArgument", message))?;
        headers.insert(name, value);
    }
    Ok(headers)
}

/// Checks the form's signature and policy. Returns the signer and the allowed range of file sizes.
async fn admit(hub: &Hub, bucket: &str, fields: &mut Fields) -> Outcome<(Who, (u64, u64))> {
    let name = std::mem::take(&mut fields.filename);
    let signed = ["policy", "signature", "x-amz-signature"];
    for (_, value) in fields.all.iter_mut().filter(|(field, _)| !signed.contains(&field.as_str())) {
        *value = value.replace(FILENAME, &name);
    }
    // A form without a policy is anonymous.
    let Some(policy) = fields.all.get("policy") else { return Ok((Who::Anybody, (0, PUT_MAX))) };
    let (access, who) = hub.signer(sign::signer_of_form(&fields.all).as_deref()).await?;
    sign::check_form(&fields.all, policy, &access)?;
    let text = sums::decode(policy);
    let text = text.ok_or_else(|| Refused::bad("InvalidPolicyDocument", "It is not Base64."))?;
    let policy = Policy::read(&text, time::now())?;
    // The bucket is in the path, and the policy must name it.
    fields.all.insert("bucket".into(), bucket.to_owned());
    policy.check(&fields.all)?;
    Ok((who, policy.length))
}

/// PostObject.
pub async fn post(hub: Arc<Hub>, mut head: Parts, mut body: Incoming) -> Outcome<Response<Body>> {
    let begun = async {
        let kind = head.headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
        let mark =
            kind.and_then(|kind| parameter(kind, "boundary")).filter(|mark| !mark.is_empty());
        let mark = mark.ok_or_else(|| malformed("Content-Type has no boundary"))?;
        let mark = format!("\r\n--{mark}").into_bytes();
        let (mut fields, rest) = begin(&mut body, &mark).await?;
        let (bucket, _) = name_of(head.uri.path())?;
        audit::claims(&head, sign::signer_of_form(&fields.all).as_deref());
        let (who, (least, most)) = admit(&hub, &bucket, &mut fields).await?;
        let key = fields.all.get("key").filter(|key| !key.is_empty()).cloned();
        let key = key.ok_or_else(|| Refused::bad("InvalidArgument", "The form has no key."))?;
        check_key(&key)?;
        let mut file = File::new(&mark);
        file.take(&rest)?;
        let tags = fields.all.get("tagging").map(|tags| tags::of_field(tags)).transpose()?;
        let mut headers = headers(&fields.all)?;
        if let Some(tags) = &tags {
            headers.insert("x-amz-tagging", tags::header(tags));
        }
        let length = (least, most.min(PUT_MAX));
        Ok((fields.all, headers, (bucket, key), who, tags, file, length))
    };
    let (fields, headers, (bucket, key), who, tags, file, length) = match begun.await {
        Ok(begun) => begun,
        Err(refused) => {
            payload::refuse(false, body).await;
            return Err(refused);
        }
    };
    // Bucket policies can have conditions on `Referer` and `User-Agent`.
    let sent = std::mem::replace(&mut head.headers, headers.clone());
    for name in [HOST, REFERER, USER_AGENT] {
        head.headers.extend(sent.get(&name).cloned().map(|value| (name, value)));
    }
    head.method = Method::PUT;
    let call = Call { hub, head, query: Query::default(), bucket, key, who };
    let place = format!("{}/{}/{}", call.origin(), call.bucket, encode_path(&call.key));
    let call = match access::admit(call).await {
        Ok(call) => call,
        Err(refused) => {
            payload::refuse(false, body).await;
            return Err(refused);
        }
    };
    let payload = Payload::of_form(body, &headers, file, length)?;
    let (object, done) = put_payload(&call, payload, tags).await?;
    let mut answer = answer(&call, &fields, &object.etag, &place);
    tell_sums(answer.headers_mut(), &object);
    tell_upload(answer.headers_mut(), &done);
    if let (false, Ok(place)) = (answer.headers().contains_key(LOCATION), place.parse()) {
        answer.headers_mut().insert(LOCATION, place);
    }
    Ok(answer)
}

/// Builds the success response or redirect that the form requests.
fn answer(
    call: &Call,
    fields: &BTreeMap<String, String>,
    etag: &str,
    place: &str,
) -> Response<Body> {
    let field = |name: &str| fields.get(name).map(String::as_str);
    let next = field("success_action_redirect").or(field("redirect"));
    let next = next.filter(|url| url.starts_with("http://") || url.starts_with("https://"));
    if let Some(url) = next {
        let mark = if url.contains('?') { '&' } else { '?' };
        let (bucket, key) = (encode(&call.bucket), encode(&call.key));
        let url = format!("{url}{mark}bucket={bucket}&key={key}&etag=%22{etag}%22");
        if let Ok(url) = HeaderValue::from_str(&url) {
            let mut answer = Response::new(Body::empty());
            *answer.status_mut() = StatusCode::SEE_OTHER;
            answer.headers_mut().insert(LOCATION, url);
            return answer;
        }
    }
    let (status, mut answer) = match field("success_action_status") {
        Some("200") => (StatusCode::OK, Response::new(Body::empty())),
        Some("201") => {
            let mut xml = Xml::bare("PostResponse");
            xml.text("Location", place).text("Bucket", &call.bucket).text("Key", &call.key);
            xml.text("ETag", &format!("\"{etag}\""));
            (StatusCode::CREATED, xml_answer(xml))
        }
        _ => (StatusCode::NO_CONTENT, Response::new(Body::empty())),
    };
    *answer.status_mut() = status;
    answer
}

#[cfg(test)]
#[path = "form_tests.rs"]
mod tests;
