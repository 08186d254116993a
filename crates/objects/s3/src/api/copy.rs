//! Server-side copies of objects and parts.

use crate::access::{self, AccessRequest, BucketAccess, ImpliedAction};
use crate::api::checksum::{self, ChecksumAlgorithm, ChecksumHasher};
use crate::api::encryption::{self, CUSTOMER_KEY_PREFIX, SOURCE_CUSTOMER_KEY_PREFIX, Unlocked};
use crate::api::etag::EtagHasher;
use crate::api::multipart;
use crate::api::objects::{
    MAX_PUT_BYTES, commit_blob, reject_unsupported, set_version, stored_headers,
};
use crate::api::payload::BodyChecksums;
use crate::api::preconditions::{Preconditions, parse_range};
use crate::api::query::decode;
use crate::api::router::{S3Request, xml_response};
use crate::api::xml::XmlWriter;
use crate::api::{object_lock, tagging};
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::{WriteResult, require_bucket};
use crate::metadata::keyspace::ObjectMeta;
use crate::metadata::versioning::{is_version_id, require_version};
use crate::replicas::cipher;
use crate::replicas::writer::{BlobWriter, WrittenBlob};
use http::{Response, StatusCode};
use std::sync::Arc;
use synod_base::hex;
use synod_http::Body;

struct CopySource {
    head: ObjectMeta,
    /// Whether the source is also the destination.
    is_target: bool,
    /// The version ID, or `None` in an unversioned bucket.
    version: Option<String>,
}

/// The object that `x-amz-copy-source` names, decoded.
pub struct CopySourceName<'a> {
    pub bucket: String,
    pub key: String,
    pub version: Option<&'a str>,
}

/// Parses `x-amz-copy-source`. Policies see this normalized result, however the client spelled it.
pub fn parse_source(call: &S3Request) -> S3Result<CopySourceName<'_>> {
    let text = call.header("x-amz-copy-source").unwrap_or_default();
    let (path, id) = text.split_once("?versionId=").map_or((text, None), |(p, id)| (p, Some(id)));
    // S3 reads `+` as a space here, though not in paths.
    let path = decode(&path.replace('+', " "))?;
    let name = path.strip_prefix('/').unwrap_or(&path).split_once('/');
    let Some((bucket, key)) =
        name.filter(|(_, key)| !key.is_empty() && id.is_none_or(is_version_id))
    else {
        let message = format!("Invalid x-amz-copy-source {text:?}: expected BUCKET/KEY.");
        return Err(S3Error::bad_request("InvalidArgument", message));
    };
    Ok(CopySourceName { bucket: bucket.to_owned(), key: key.to_owned(), version: id })
}

/// Finds the source, if the caller may read it. `with_tags`: the copy gets the source's tags.
async fn find_source(call: &S3Request, with_tags: bool) -> S3Result<CopySource> {
    let name = parse_source(call)?;
    let bucket = &*name.bucket;
    let key = &*name.key;
    let id = name.version;
    let record = require_bucket(&call.ctx, bucket).await?;
    let action = if id.is_some() { "GetObjectVersion" } else { "GetObject" };
    let access = BucketAccess::load(&call.ctx, bucket).await?;
    access.require(call, AccessRequest { action, key, version: id }).await?;
    let head = match require_version(&call.ctx, bucket, key, id).await {
        Err(error) if error.status == StatusCode::METHOD_NOT_ALLOWED => {
            return Err(S3Error::bad_request("InvalidRequest", error.message));
        }
        found => found?.head,
    };
    if with_tags && !head.tags.is_empty() {
        let action = if id.is_some() { "GetObjectVersionTagging" } else { "GetObjectTagging" };
        access.require(call, AccessRequest { action, key, version: id }).await?;
        let target = BucketAccess::load(&call.ctx, &call.bucket).await?;
        target.require_implied(call, &ImpliedAction::tags()).await?;
    }
    if !Preconditions::from_headers(&call.head.headers, "x-amz-copy-source-").check_read(&head)? {
        return Err(S3Error::precondition_failed("x-amz-copy-source-if-none-match"));
    }
    let is_target = id.is_none() && (bucket, key) == (&*call.bucket, &*call.key);
    let version = record.versioning.map(|_| head.version().to_owned());
    Ok(CopySource { head, is_target, version })
}

/// Sets the version ID headers of the source and the copy.
fn set_version_headers(response: &mut Response<Body>, source: Option<&str>, result: &WriteResult) {
    set_version(response.headers_mut(), result);
    if let Some(version) = source.and_then(|version| version.parse().ok()) {
        response.headers_mut().insert("x-amz-copy-source-version-id", version);
    }
}

/// Copies bytes `from..to` of the source into a new blob.
async fn copy_range(
    call: &S3Request,
    ctx: &Arc<StoreContext>,
    source: &ObjectMeta,
    (from, to): (u64, u64),
    algorithm: Option<ChecksumAlgorithm>,
    key: Option<&Unlocked>,
) -> S3Result<(Option<WrittenBlob>, BodyChecksums)> {
    if to - from > MAX_PUT_BYTES {
        let message = format!("The source exceeds {MAX_PUT_BYTES} bytes: use a multipart copy.");
        return Err(S3Error::bad_request("InvalidRequest", message));
    }
    let source_key =
        encryption::unlock(call, source.encryption.as_ref(), SOURCE_CUSTOMER_KEY_PREFIX)?;
    let mut md5 = EtagHasher::new();
    let mut sum = algorithm.map(ChecksumHasher::new);
    let mut written = None;
    if from < to {
        let permit = call.ctx.acquire_transfer()?;
        let name = (&*call.bucket, &*call.key);
        let mut writer = BlobWriter::begin(ctx, name, Some(to - from), key).await?;
        let pieces = source.pieces.clone();
        let source_key = source_key.map(|data_key| data_key.key);
        let mut stream = cipher::read_range(&call.ctx, pieces, source_key, (from, to), permit);
        while let Some(data) = stream.next().await {
            let data = data?;
            md5.update(&data).await?;
            if let Some(sum) = &mut sum {
                sum.update(&data);
            }
            writer.write(data).await?;
        }
        let blob = writer.finish().await?;
        if cipher::data_size(blob.size, blob.is_encrypted) != to - from {
            return Err(S3Error::internal("The source object's data is shorter than expected."));
        }
        written = Some(blob);
    }
    let checksums = sum.into_iter().map(|sum| (sum.algorithm, sum.finish())).collect();
    let md5 = md5.finish().await?;
    Ok((written, BodyChecksums { md5: key.map_or(md5, |key| key.etag(md5)), checksums }))
}

/// Returns whether the directive header is `REPLACE` rather than `COPY`.
fn is_replace(call: &S3Request, directive: &str) -> S3Result<bool> {
    match call.header(directive).unwrap_or("COPY") {
        "COPY" => Ok(false),
        "REPLACE" => Ok(true),
        other => {
            let message = format!("{directive} is {other:?}, not COPY or REPLACE.");
            Err(S3Error::bad_request("InvalidArgument", message))
        }
    }
}

pub async fn copy_object(call: &S3Request) -> S3Result<Response<Body>> {
    let headers = &call.head.headers;
    reject_unsupported(headers)?;
    let replace_tags = is_replace(call, "x-amz-tagging-directive")?;
    let CopySource { head: source, is_target, version } = find_source(call, !replace_tags).await?;
    let replace_metadata = is_replace(call, "x-amz-metadata-directive")?;
    let tags = if replace_tags { tagging::from_headers(headers)? } else { source.tags.clone() };
    if !replace_metadata && is_target && !encryption::is_requested(call) {
        let message =
            "An object can be copied onto itself only if its metadata or encryption is replaced.";
        return Err(S3Error::bad_request("InvalidRequest", message));
    }
    let bucket = require_bucket(&call.ctx, &call.bucket).await?;
    let lock = object_lock::from_headers(headers, &bucket)?;
    let (owner, acl) = access::new_object_acl(call).await?;
    let algorithm =
        call.header("x-amz-checksum-algorithm").map(ChecksumAlgorithm::parse).transpose()?;
    let key = encryption::for_new_object(call).await?;
    let (written, sums) =
        copy_range(call, &call.ctx, &source, (0, source.size), algorithm, key.as_ref()).await?;
    let mut head = ObjectMeta {
        size: source.size,
        etag: hex(&sums.md5),
        modified: synod_clock::now_ms(),
        headers: if replace_metadata { stored_headers(headers)? } else { source.headers.clone() },
        pieces: written.iter().map(|written| (written.blob, written.size)).collect(),
        tags,
        lock,
        owner,
        owner_number: call.requester.number(),
        acl,
        encryption: key.map(|key| key.record),
        ..ObjectMeta::default()
    };
    head.sums
        .extend(sums.checksums.iter().map(|(algorithm, sum)| (*algorithm, checksum::encode(sum))));
    if head.sums.is_empty() {
        // Full-object checksums also hold for the copy.
        head.sums.extend(source.sums.into_iter().filter(|(_, sum)| !sum.contains('-')));
    }
    let conditions = Preconditions::from_headers(headers, "");
    let name = (&*call.bucket, &*call.key);
    let result = commit_blob(&call.ctx, name, &head, written, &conditions).await?;
    let mut xml = XmlWriter::new("CopyObjectResult");
    xml.text("LastModified", &synod_formats::format_timestamp_ms(head.modified));
    xml.text("ETag", &format!("\"{}\"", head.etag));
    for (algorithm, sum) in &head.sums {
        xml.text(&algorithm.element(), sum);
    }
    let mut response = xml_response(xml);
    set_version_headers(&mut response, version.as_deref(), &result);
    encryption::set_headers(call, head.encryption.as_ref(), response.headers_mut());
    Ok(response)
}

/// Parses a copy's source range. Unlike a read's range, it must lie entirely within the object.
fn parse_source_range(text: &str, size: u64) -> S3Result<(u64, u64)> {
    let found = parse_range(text, size)?.ok_or_else(|| {
        let message = format!("x-amz-copy-source-range is {text:?}, not bytes=FIRST-LAST.");
        S3Error::bad_request("InvalidArgument", message)
    })?;
    let last = text.rsplit('-').next().and_then(|last| last.parse::<u64>().ok());
    let in_bounds = if text.contains("=-") {
        last.is_none_or(|bytes| bytes <= size)
    } else {
        last.is_none_or(|last| last < size)
    };
    if !in_bounds {
        let message = format!("The range {text:?} exceeds the source's {size} bytes.");
        return Err(S3Error::new(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidRange", message));
    }
    Ok(found)
}

pub async fn upload_part_copy(call: &S3Request) -> S3Result<Response<Body>> {
    let (number, upload) = multipart::find_upload(call).await?;
    let CopySource { head: source, version, .. } = find_source(call, false).await?;
    let range = match call.header("x-amz-copy-source-range") {
        None => (0, source.size),
        Some(text) => parse_source_range(text, source.size)?,
    };
    let ctx = call.ctx.for_part(multipart::upload_id(call), number);
    let key = encryption::unlock(call, upload.encryption.as_ref(), CUSTOMER_KEY_PREFIX)?;
    let algorithm = upload.checksum.map(|(algorithm, _)| algorithm);
    let (written, sums) = copy_range(call, &ctx, &source, range, algorithm, key.as_ref()).await?;
    let part = multipart::record_part(call, number, written, &sums).await?;
    let mut xml = XmlWriter::new("CopyPartResult");
    xml.text("LastModified", &synod_formats::format_timestamp_ms(part.modified));
    xml.text("ETag", &format!("\"{}\"", part.etag));
    for (algorithm, sum) in &part.sums {
        xml.text(&algorithm.element(), sum);
    }
    let mut response = xml_response(xml);
    set_version_headers(&mut response, version.as_deref(), &WriteResult::default());
    encryption::set_headers(call, upload.encryption.as_ref(), response.headers_mut());
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::parse_source_range;

    #[test]
    fn copy_range_must_lie_within_the_source() {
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
            assert_eq!(parse_source_range(text, 100).map_err(|error| error.code), found, "{text}");
        }
    }
}
