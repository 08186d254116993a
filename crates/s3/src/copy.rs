//! Server-side copies of objects and parts.

use crate::access::{self, Access, Property, Wanted};
use crate::blob_id::hex;
use crate::conditions::{Conditions, range};
use crate::copies::{Writer, Written};
use crate::error::{Outcome, Refused};
use crate::history::{is_id, need_version};
use crate::hub::Hub;
use crate::keyspace::Head;
use crate::md5::Md5;
use crate::multipart;
use crate::objects::{PUT_MAX, kept, publish_written, refuse_unknown, tell_version};
use crate::payload::Sums;
use crate::publish::{Done, need_bucket};
use crate::query::decode;
use crate::router::{Call, xml_answer};
use crate::sums::{self, Kind, Running};
use crate::xml::Xml;
use crate::{lock, read, tags, time};
use http::{Response, StatusCode};
use std::sync::Arc;
use synod_http::Body;

/// The source of a copy.
struct Source {
    head: Head,
    /// Whether the source is also the destination.
    is_target: bool,
    /// The version ID, or `None` in an unversioned bucket.
    version: Option<String>,
}

/// The object that `x-amz-copy-source` names, decoded.
pub struct SourceName<'a> {
    pub bucket: String,
    pub key: String,
    pub version: Option<&'a str>,
}

/// Parses `x-amz-copy-source`. Policies see this normalized result, however the client spelled it.
pub fn source_name(call: &Call) -> Outcome<SourceName<'_>> {
    let text = call.header("x-amz-copy-source").unwrap_or_default();
    let (path, id) = text.split_once("?versionId=").map_or((text, None), |(p, id)| (p, Some(id)));
    // S3 reads `+` as a space here, though not in paths.
    let path = decode(&path.replace('+', " "))?;
    let name = path.strip_prefix('/').unwrap_or(&path).split_once('/');
    let Some((bucket, key)) = name.filter(|(_, key)| !key.is_empty() && id.is_none_or(is_id))
    else {
        let message = format!("x-amz-copy-source is {text:?}, not BUCKET/KEY of an object.");
        return Err(Refused::bad("InvalidArgument", message));
    };
    Ok(SourceName { bucket: bucket.to_owned(), key: key.to_owned(), version: id })
}

/// Finds the source, if the caller may read it. `with_tags`: the copy gets the source's tags.
async fn source(call: &Call, with_tags: bool) -> Outcome<Source> {
    let name = source_name(call)?;
    let (bucket, key, id) = (&*name.bucket, &*name.key, name.version);
    let record = need_bucket(&call.hub, bucket).await?;
    let action = if id.is_some() { "GetObjectVersion" } else { "GetObject" };
    let access = Access::read(&call.hub, bucket).await?;
    access.need(call, Wanted { action, key, version: id }).await?;
    let head = match need_version(&call.hub, bucket, key, id).await {
        Err(refused) if refused.status == StatusCode::METHOD_NOT_ALLOWED => {
            return Err(Refused::bad("InvalidRequest", refused.message));
        }
        found => found?.head,
    };
    if with_tags && !head.tags.is_empty() {
        let action = if id.is_some() { "GetObjectVersionTagging" } else { "GetObjectTagging" };
        access.need(call, Wanted { action, key, version: id }).await?;
        let target = Access::read(&call.hub, &call.bucket).await?;
        target.need_property(call, &Property::tags()).await?;
    }
    if !Conditions::of(&call.head.headers, "x-amz-copy-source-").check_read(&head)? {
        return Err(Refused::failed_condition("x-amz-copy-source-if-none-match"));
    }
    let is_target = id.is_none() && (bucket, key) == (&*call.bucket, &*call.key);
    let version = record.versions.map(|_| head.version().to_owned());
    Ok(Source { head, is_target, version })
}

/// Sets the version ID headers of the source and the copy.
fn tell_versions(answer: &mut Response<Body>, source: Option<&str>, done: &Done) {
    tell_version(answer.headers_mut(), done);
    if let Some(version) = source.and_then(|version| version.parse().ok()) {
        answer.headers_mut().insert("x-amz-copy-source-version-id", version);
    }
}

/// Copies bytes `from..to` of the source into a new blob.
async fn copy(
    call: &Call,
    hub: &Arc<Hub>,
    source: &Head,
    (from, to): (u64, u64),
    kind: Option<Kind>,
) -> Outcome<(Option<Written>, Sums)> {
    if to - from > PUT_MAX {
        let message = format!("More than {PUT_MAX} bytes at once: copy it in parts.");
        return Err(Refused::bad("InvalidRequest", message));
    }
    let (mut md5, mut sum) = (Md5::new(), kind.map(Running::new));
    let mut written = None;
    if from < to {
        let place = call.hub.transfer()?;
        let name = (&*call.bucket, &*call.key);
        let mut writer = Writer::begin(hub, name, Some(to - from)).await?;
        let mut pieces = read::read(&call.hub, source.pieces.clone(), from, to, place);
        while let Some(data) = pieces.next().await {
            let data = data?;
            md5.take(&data).await?;
            if let Some(sum) = &mut sum {
                sum.update(&data);
            }
            writer.write(data).await?;
        }
        let done = writer.finish().await?;
        if done.size != to - from {
            return Err(Refused::internal("The source ended too early."));
        }
        written = Some(done);
    }
    let sums = sum.into_iter().map(|sum| (sum.kind, sum.finish())).collect();
    Ok((written, Sums { md5: md5.finish().await?, sums }))
}

/// Returns whether the directive header is `REPLACE` rather than `COPY`.
fn replaces(call: &Call, directive: &str) -> Outcome<bool> {
    match call.header(directive).unwrap_or("COPY") {
        "COPY" => Ok(false),
        "REPLACE" => Ok(true),
        other => {
            let message = format!("{directive} is {other:?}, not COPY or REPLACE.");
            Err(Refused::bad("InvalidArgument", message))
        }
    }
}

/// CopyObject.
pub async fn object(call: &Call) -> Outcome<Response<Body>> {
    let headers = &call.head.headers;
    refuse_unknown(headers)?;
    let own_tags = replaces(call, "x-amz-tagging-directive")?;
    let Source { head: source, is_target, version } = source(call, !own_tags).await?;
    let replace = replaces(call, "x-amz-metadata-directive")?;
    let tags = match own_tags {
        true => tags::of_headers(headers)?,
        false => source.tags.clone(),
    };
    if !replace && is_target {
        let message = "The copy of an object onto itself must replace its metadata.";
        return Err(Refused::bad("InvalidRequest", message));
    }
    let bucket = need_bucket(&call.hub, &call.bucket).await?;
    let locked = lock::of_headers(headers, &bucket)?;
    let (owner, acl) = access::of_new_object(call).await?;
    let kind = call.header("x-amz-checksum-algorithm").map(Kind::of).transpose()?;
    let (written, sums) = copy(call, &call.hub, &source, (0, source.size), kind).await?;
    let mut head = Head {
        size: source.size,
        etag: hex(&sums.md5),
        modified: time::now(),
        headers: if replace { kept(headers)? } else { source.headers.clone() },
        pieces: written.iter().map(|written| (written.blob, written.size)).collect(),
        tags,
        kept: locked,
        owner,
        owner_number: call.who.number(),
        acl,
        ..Head::default()
    };
    head.sums.extend(sums.sums.iter().map(|(kind, sum)| (*kind, sums::encode(sum))));
    if head.sums.is_empty() {
        // Full-object checksums also hold for the copy.
        head.sums.extend(source.sums.into_iter().filter(|(_, sum)| !sum.contains('-')));
    }
    let conditions = Conditions::of(headers, "");
    let name = (&*call.bucket, &*call.key);
    let done = publish_written(&call.hub, name, &head, written, &conditions).await?;
    let mut xml = Xml::new("CopyObjectResult");
    xml.text("LastModified", &time::iso(head.modified));
    xml.text("ETag", &format!("\"{}\"", head.etag));
    for (kind, sum) in &head.sums {
        xml.text(&kind.element(), sum);
    }
    let mut answer = xml_answer(xml);
    tell_versions(&mut answer, version.as_deref(), &done);
    Ok(answer)
}

/// Parses a copy's source range. Unlike a read's range, it must lie entirely within the object.
fn whole_range(text: &str, size: u64) -> Outcome<(u64, u64)> {
    let found = range(text, size)?.ok_or_else(|| {
        let message = format!("x-amz-copy-source-range is {text:?}, not bytes=FIRST-LAST.");
        Refused::bad("InvalidArgument", message)
    })?;
    let last = text.rsplit('-').next().and_then(|last| last.parse::<u64>().ok());
    let is_there = match text.contains("=-") {
        true => last.is_none_or(|bytes| bytes <= size),
        false => last.is_none_or(|last| last < size),
    };
    if !is_there {
        let message = format!("The source has {size} bytes, and {text:?} asks for more.");
        return Err(Refused::new(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidRange", message));
    }
    Ok(found)
}

/// UploadPartCopy.
pub async fn part(call: &Call) -> Outcome<Response<Body>> {
    let (number, upload) = multipart::find_upload(call).await?;
    let Source { head: source, version, .. } = source(call, false).await?;
    let bytes = match call.header("x-amz-copy-source-range") {
        None => (0, source.size),
        Some(text) => whole_range(text, source.size)?,
    };
    let hub = call.hub.for_part(multipart::id(call), number);
    let (written, sums) =
        copy(call, &hub, &source, bytes, upload.sum.map(|(kind, _)| kind)).await?;
    let part = multipart::record(call, number, written, &sums).await?;
    let mut xml = Xml::new("CopyPartResult");
    xml.text("LastModified", &time::iso(part.modified));
    xml.text("ETag", &format!("\"{}\"", part.etag));
    for (kind, sum) in &part.sums {
        xml.text(&kind.element(), sum);
    }
    let mut answer = xml_answer(xml);
    tell_versions(&mut answer, version.as_deref(), &Done::default());
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::whole_range;

    #[test]
    fn a_copy_has_all_bytes_that_were_asked_for() {
        for (text, found) in [
            ("bytes=0-99", Ok((0, 100))),
            ("bytes=5-", Ok((5, 100))),
            ("bytes=-100", Ok((0, 100))),
            ("bytes=0-100", Err("InvalidRange")),
            ("bytes=100-200", Err("InvalidRange")),
            ("bytes=-101", Err("InvalidRange")),
            ("bytes=0-99999999999999999999", Err("InvalidArgument")),
            ("0-5", Err("InvalidArgument")),
        ] {
            assert_eq!(whole_range(text, 100).map_err(|refused| refused.code), found, "{text}");
        }
    }
}
