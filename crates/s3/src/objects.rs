//! Objects: put, get, head and delete.

use crate::access;
use crate::blob_id::hex;
use crate::conditions::{Conditions, range};
use crate::copies::{Writer, Written};
use crate::error::{Outcome, Refused};
use crate::history::need_version;
use crate::hub::Hub;
use crate::keyspace::{Change, Head};
use crate::payload::{Payload, Sums};
use crate::publish::{Done, Write, find, need_bucket, publish};
use crate::router::Call;
use crate::sign::Checked;
use crate::sums;
use crate::tags::{self, Tags};
use crate::{lifecycle, lock, read, time};
use http::header::*;
use http::{HeaderMap, Response, StatusCode};
use hyper::body::Incoming;
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_http::Body;

/// S3's size limit for a single request. Larger objects need a multipart upload.
pub const PUT_MAX: u64 = 5 << 30;
/// S3's size limit for user metadata names and values.
const METADATA_MAX: usize = 2 << 10;
const METADATA: &str = "x-amz-meta-";
/// Headers that are stored and returned verbatim.
const KEPT: [HeaderName; 5] =
    [CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_LANGUAGE, CONTENT_TYPE, EXPIRES];
/// Unsupported headers that must be rejected, because clients would rely on their effect.
const NOT_BUILT: [&str; 3] =
    ["x-amz-server-side-encryption", "x-amz-website-redirect-location", "x-amz-write-offset-bytes"];

/// Rejects unsupported features for a new object.
pub fn refuse_unknown(headers: &HeaderMap) -> Outcome<()> {
    let mut names = headers.keys().map(HeaderName::as_str);
    if let Some(name) = names.find(|name| NOT_BUILT.iter().any(|known| name.starts_with(known))) {
        return Err(Refused::not_built(&format!("what the header {name} asks for")));
    }
    let class = headers.get("x-amz-storage-class");
    if let Some(class) = class.filter(|class| *class != "STANDARD") {
        let class = String::from_utf8_lossy(class.as_bytes());
        return Err(Refused::not_built(&format!("x-amz-storage-class: {class}")));
    }
    Ok(())
}

/// Extracts the headers to store with an object.
pub fn kept(headers: &HeaderMap) -> Outcome<BTreeMap<String, String>> {
    let (mut kept, mut metadata) = (BTreeMap::new(), 0);
    for (name, value) in headers {
        let is_metadata = name.as_str().starts_with(METADATA);
        let is_encoding = name == CONTENT_ENCODING;
        if !is_metadata && !is_encoding && !KEPT.contains(name) {
            continue;
        }
        let text = std::str::from_utf8(value.as_bytes()).map_err(|_| {
            Refused::bad("InvalidArgument", format!("The header {name} is not UTF-8."))
        })?;
        let mut text = text.to_owned();
        if is_encoding {
            // `aws-chunked` describes the request, not the object.
            let codings = text.split(',').map(str::trim).filter(|coding| *coding != "aws-chunked");
            text = codings.collect::<Vec<_>>().join(",");
        }
        if is_metadata {
            metadata += name.as_str().len() - METADATA.len() + text.len();
        }
        if !text.is_empty() || is_metadata {
            let value = kept.entry(name.as_str().to_owned()).or_insert_with(String::new);
            // Join repeated headers with commas.
            value.push_str(if value.is_empty() { "" } else { "," });
            value.push_str(&text);
        }
    }
    if metadata > METADATA_MAX {
        let message = format!("The metadata have {metadata} bytes, more than {METADATA_MAX}.");
        return Err(Refused::bad("MetadataTooLarge", message));
    }
    Ok(kept)
}

/// Writes a request body to a quorum of nodes. An empty body needs no blob.
pub async fn store(call: &Call, mut payload: Payload) -> Outcome<(Option<Written>, Sums)> {
    let _place = call.hub.transfer()?;
    let received = async {
        if payload.left().is_some_and(|left| left > PUT_MAX) {
            let message = format!("More than {PUT_MAX} bytes at once: send it in parts.");
            return Err(Refused::bad("EntityTooLarge", message));
        }
        let (name, size) = ((&*call.bucket, &*call.key), payload.left());
        let begin = || Writer::begin(&call.hub, name, size);
        // Without a known length, wait for data before creating a blob: a form's file may be empty.
        let mut writer = match payload.left() {
            None | Some(0) => None,
            Some(_) => Some(begin().await?),
        };
        while let Some(data) = payload.next().await? {
            let writer = match &mut writer {
                Some(writer) => writer,
                None => writer.insert(begin().await?),
            };
            writer.write(data).await?;
        }
        Ok(writer)
    };
    match received.await {
        Ok(writer) => {
            // Verify the checksums before any file is finalized.
            let sums = payload.finish().await?;
            let written = match writer {
                Some(writer) => Some(writer.finish().await?),
                None => None,
            };
            Ok((written, sums))
        }
        Err(refused) => {
            payload.pass_over().await;
            Err(refused)
        }
    }
}

/// Commits the object for a written blob, and discards the blob if the commit is rejected.
pub async fn publish_written(
    hub: &Arc<Hub>,
    name: (&str, &str),
    head: &Head,
    written: Option<Written>,
    conditions: &Conditions,
) -> Outcome<Done> {
    let mut change = Change::default();
    let recorded = written.as_ref().map_or(Ok(()), |written| written.record(&mut change));
    let done = match recorded {
        Ok(()) => publish(hub, name, Write::Put(head), conditions, &change).await,
        Err(refused) => Err(refused),
    };
    // After a server error, the commit may still have succeeded.
    if let (Err(refused), Some(written)) = (&done, written)
        && refused.status.is_client_error()
    {
        written.discard(hub);
    }
    done
}

/// PutObject.
pub async fn put(call: &Call, body: Incoming, checked: Checked) -> Outcome<Response<Body>> {
    let payload = Payload::new(body, &call.head.headers, checked, None)?;
    let (head, done) = put_payload(call, payload, None).await?;
    let mut response = Response::new(Body::empty());
    tell_sums(response.headers_mut(), &head);
    tell_upload(response.headers_mut(), &done);
    // The write succeeded, even if the expiration header cannot be computed.
    drop(lifecycle::tell(call, &head, response.headers_mut()).await);
    Ok(response)
}

/// Stores a payload as an object. If `tags` is `None`, they come from the headers.
pub async fn put_payload(
    call: &Call,
    mut payload: Payload,
    tags: Option<Tags>,
) -> Outcome<(Head, Done)> {
    let headers = &call.head.headers;
    let conditions = Conditions::of(headers, "");
    // Reject as much as possible before the client sends the body.
    let may = async {
        refuse_unknown(headers)?;
        let bucket = need_bucket(&call.hub, &call.bucket).await?;
        let old = find(&call.hub, &call.bucket, &call.key).await?;
        conditions.check_write(&call.key, old.as_ref().map(|(old, _)| old))?;
        let tags = tags.map_or_else(|| tags::of_headers(headers), Ok)?;
        let (headers, kept) = (kept(headers)?, lock::of_headers(headers, &bucket)?);
        let (owner, acl) = access::of_new_object(call).await?;
        let owner_number = call.who.number();
        Ok(Head { headers, tags, kept, owner, owner_number, acl, ..Head::default() })
    };
    let known = match may.await {
        Ok(known) => known,
        Err(refused) => {
            payload.pass_over().await;
            return Err(refused);
        }
    };
    let (written, sums) = store(call, payload).await?;
    let head = Head {
        size: written.as_ref().map_or(0, |written| written.size),
        etag: hex(&sums.md5),
        modified: time::now(),
        sums: sums.sums.iter().map(|(kind, sum)| (*kind, sums::encode(sum))).collect(),
        pieces: written.iter().map(|written| (written.blob, written.size)).collect(),
        ..known
    };
    let name = (&*call.bucket, &*call.key);
    let done = publish_written(&call.hub, name, &head, written, &conditions).await?;
    Ok((head, done))
}

/// Sets a header, unless the value is invalid.
pub fn set(headers: &mut HeaderMap, name: impl IntoHeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
        headers.insert(name, value);
    }
}

/// Sets an upload's version ID header. As in S3, it is omitted while versioning is suspended.
pub fn tell_upload(headers: &mut HeaderMap, done: &Done) {
    if done.version.as_deref() != Some(crate::history::NULL) {
        tell_version(headers, done);
    }
}

/// Sets the headers for the version that a write created or deleted.
pub fn tell_version(headers: &mut HeaderMap, done: &Done) {
    if let Some(version) = &done.version {
        set(headers, "x-amz-version-id", version);
    }
    if done.marker {
        set(headers, "x-amz-delete-marker", "true");
    }
}

/// Sets an object's ETag and checksum headers.
pub fn tell_sums(headers: &mut HeaderMap, head: &Head) {
    set(headers, ETAG, &format!("\"{}\"", head.etag));
    for (kind, sum) in &head.sums {
        if let Ok(name) = kind.header().parse::<HeaderName>() {
            set(headers, name, sum);
            set(headers, "x-amz-checksum-type", sums::whole_or_parts(sum));
        }
    }
}

/// Returns the requested half-open byte range, or `None` for the whole object.
fn wanted(call: &Call, head: &Head) -> Outcome<Option<(u64, u64)>> {
    if let Some(number) = call.query.get("partNumber") {
        let number = number.parse::<usize>().ok().filter(|number| *number > 0);
        if head.pieces.is_empty() && number == Some(1) {
            return Ok(None);
        }
        let part = number.and_then(|number| head.pieces.get(number - 1).map(|part| (number, part)));
        let Some((number, (_, size))) = part else {
            let message = format!("The object has {} parts.", head.pieces.len());
            let status = StatusCode::RANGE_NOT_SATISFIABLE;
            return Err(Refused::new(status, "InvalidPartNumber", message));
        };
        let from = head.pieces[..number - 1].iter().map(|(_, size)| size).sum();
        return Ok(Some((from, from + size)));
    }
    // If `If-Range` does not match, return the whole object.
    let same = |tag: &str| tag.trim_matches('"') == head.etag;
    match (call.header("range"), call.header("if-range")) {
        (Some(text), tag) if tag.is_none_or(same) => range(text, head.size),
        _ => Ok(None),
    }
}

/// GetObject and HeadObject.
pub async fn get(call: &Call, with_body: bool) -> Outcome<Response<Body>> {
    let bucket = need_bucket(&call.hub, &call.bucket).await?;
    let head = need_version(&call.hub, &call.bucket, &call.key, call.version()).await?.head;
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    if bucket.versions.is_some() {
        set(headers, "x-amz-version-id", head.version());
    }
    set(headers, ETAG, &format!("\"{}\"", head.etag));
    set(headers, LAST_MODIFIED, &time::http(head.modified));
    for name in [CACHE_CONTROL, EXPIRES] {
        if let Some(value) = head.headers.get(name.as_str()) {
            set(headers, name, value);
        }
    }
    if !Conditions::of(&call.head.headers, "").check_read(&head)? {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        return Ok(response);
    }
    let part = wanted(call, &head)?;
    let (from, to) = part.unwrap_or((0, head.size));
    set(headers, ACCEPT_RANGES, "bytes");
    set(headers, CONTENT_TYPE, "binary/octet-stream");
    for (name, value) in &head.headers {
        if let Ok(name) = name.parse::<HeaderName>() {
            set(headers, name, value);
        }
    }
    for name in KEPT.iter().chain([&CONTENT_ENCODING]) {
        if let Some(value) = call.query.get(&format!("response-{name}")) {
            set(headers, name, value);
        }
    }
    if call.header("x-amz-checksum-mode").is_some_and(|mode| mode.eq_ignore_ascii_case("enabled"))
        && part.is_none()
    {
        tell_sums(headers, &head);
    }
    lock::tell(headers, &head.kept);
    if call.version().is_none() {
        lifecycle::tell(call, &head, headers).await?;
    }
    if !head.tags.is_empty() {
        set(headers, "x-amz-tagging-count", &head.tags.len().to_string());
    }
    // Only multipart objects have a part count.
    if call.query.has("partNumber") && head.etag.contains('-') {
        set(headers, "x-amz-mp-parts-count", &head.pieces.len().to_string());
    }
    set(headers, CONTENT_LENGTH, &(to - from).to_string());
    if part.is_some() {
        set(headers, CONTENT_RANGE, &format!("bytes {from}-{}/{}", to.max(1) - 1, head.size));
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    if with_body && from < to {
        let place = call.hub.transfer()?;
        let mut pieces = read::read(&call.hub, head.pieces, from, to, place);
        // If the first read fails, return an error response instead of aborting the connection.
        pieces.begin().await?;
        *response.body_mut() = Body::stream(pieces);
    }
    Ok(response)
}

/// DeleteObject. Deleting a missing object succeeds.
pub async fn delete(call: &Call) -> Outcome<Response<Body>> {
    need_bucket(&call.hub, &call.bucket).await?;
    let conditions = Conditions::of_delete(&call.head.headers)?;
    let passes = lock::passes(call)?;
    let write = call.version().map(|version| Write::Remove { version, passes });
    let write = write.unwrap_or(Write::Delete);
    let name = (&*call.bucket, &*call.key);
    let done = publish(&call.hub, name, write, &conditions, &Change::default()).await?;
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    tell_version(response.headers_mut(), &done);
    Ok(response)
}
