//! Bucket versioning configuration and version listings.

use crate::api::bucket_config::{read_xml_body, update_bucket};
use crate::api::list::{PAGE_MAX, common_prefix, initial_batch_size, wants_url_encoding};
use crate::api::query::encode_path;
use crate::api::router::{S3Request, xml_response};
use crate::api::xml::XmlWriter;
use crate::auth::sigv4::VerifiedSignature;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::require_bucket;
use crate::metadata::keyspace::{
    BucketRecord, KeyspaceError, ObjectMeta, Snapshot, VersioningState,
};
use crate::metadata::version_cursor::{VersionCursor, VersionEntry};
use crate::metadata::versioning::{NULL_VERSION, find_version, is_version_id};
use http::{Response, StatusCode};
use hyper::body::Incoming;
use synod_http::Body;

/// PutBucketVersioning.
pub async fn put_versioning(
    call: &S3Request,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    let request = read_xml_body(call, body, verified, "VersioningConfiguration").await?;
    let versions = match request.get("Status") {
        Some("Enabled") => VersioningState::Enabled,
        Some("Suspended") => VersioningState::Suspended,
        other => {
            let message = format!("The status is {other:?}, not Enabled or Suspended.");
            return Err(S3Error::bad_request("MalformedXML", message));
        }
    };
    if request.get("MfaDelete") == Some("Enabled") {
        return Err(S3Error::not_implemented("MFA delete (MfaDelete)"));
    }
    let set = |bucket: &mut BucketRecord| {
        if bucket.lock.is_some() && versions == VersioningState::Suspended {
            let message = "Versioning cannot be suspended in a bucket with object lock.";
            return Err(S3Error::new(StatusCode::CONFLICT, "InvalidBucketState", message));
        }
        bucket.versioning = Some(versions);
        Ok(())
    };
    update_bucket(call, set).await?;
    Ok(Response::new(Body::empty()))
}

/// GetBucketVersioning.
pub async fn get_versioning(call: &S3Request) -> S3Result<Response<Body>> {
    let bucket = require_bucket(&call.ctx, &call.bucket).await?;
    let mut xml = XmlWriter::new("VersioningConfiguration");
    if let Some(versions) = bucket.versioning {
        xml.text("Status", &format!("{versions:?}"));
    }
    Ok(xml_response(xml))
}

/// A listing entry.
enum Item {
    Version(Box<VersionEntry>),
    /// A common prefix.
    Prefix(String),
}

/// Returns a cursor positioned after the request's markers.
async fn start_cursor(call: &S3Request, prefix: &str, delimiter: &str) -> S3Result<VersionCursor> {
    let get = |name: &str| call.query.get(name).unwrap_or_default();
    let key = get("key-marker");
    let id = get("version-id-marker");
    let mut cursor = VersionCursor::new(&call.bucket, prefix);
    // Skip everything under a common prefix.
    if let Some(common) = common_prefix(key, prefix, delimiter) {
        cursor.skip_prefix(common);
        return Ok(cursor);
    }
    match (key, id) {
        ("", "") => {}
        ("", _) => {
            let message = "version-id-marker requires key-marker.";
            return Err(S3Error::bad_request("InvalidArgument", message));
        }
        (key, "") => cursor.skip_key(key),
        (key, NULL_VERSION) => {
            match find_version(&call.ctx, &call.bucket, key, Some(NULL_VERSION)).await? {
                Some(found) => cursor.skip_version(key, &found.head.position()),
                None => cursor.skip_key(key),
            }
        }
        (key, position) if is_version_id(position) => cursor.skip_version(key, position),
        (_, other) => {
            let message = format!("Invalid version-id-marker {other}.");
            return Err(S3Error::bad_request("InvalidArgument", message));
        }
    }
    Ok(cursor)
}

/// Returns the next page of versions and prefixes, and whether it is truncated.
fn read_page(
    snapshot: &dyn Snapshot,
    mut cursor: VersionCursor,
    (prefix, delimiter): (&str, &str),
    limit: usize,
) -> Result<(Vec<Item>, bool), KeyspaceError> {
    let mut items = Vec::new();
    let mut batch_size = initial_batch_size(delimiter);
    'pages: loop {
        // Read one extra to detect truncation.
        let entries = cursor.next(snapshot, batch_size.min(limit + 1 - items.len()))?;
        if limit == 0 || entries.is_empty() {
            return Ok((items, false));
        }
        for entry in entries {
            if items.len() == limit {
                return Ok((items, true));
            }
            if let Some(common) = common_prefix(&entry.key, prefix, delimiter) {
                cursor.skip_prefix(common);
                items.push(Item::Prefix(common.to_owned()));
                batch_size = 1;
                continue 'pages;
            }
            items.push(Item::Version(Box::new(entry)));
        }
        batch_size = batch_size.saturating_mul(8);
    }
}

/// ListObjectVersions.
pub async fn list_versions(call: &S3Request) -> S3Result<Response<Body>> {
    let get = |name: &str| call.query.get(name).unwrap_or_default();
    let url_encode = wants_url_encoding(call)?;
    let encode_key = |text: &str| if url_encode { encode_path(text) } else { text.to_owned() };
    let prefix = get("prefix");
    let delimiter = get("delimiter");
    let limit = call.query.number("max-keys", PAGE_MAX)?;
    require_bucket(&call.ctx, &call.bucket).await?;
    let cursor = start_cursor(call, prefix, delimiter).await?;
    let filter = (prefix.to_owned(), delimiter.to_owned());
    let read =
        move |snapshot: &dyn Snapshot| read_page(snapshot, cursor, (&filter.0, &filter.1), limit);
    let (items, truncated) = call.ctx.keys.read(read).await?;
    let mut xml = XmlWriter::new("ListVersionsResult");
    xml.text("Name", &call.bucket).text("Prefix", &encode_key(prefix));
    xml.text("KeyMarker", &encode_key(get("key-marker")));
    xml.text("VersionIdMarker", get("version-id-marker")).value("MaxKeys", limit);
    if !delimiter.is_empty() {
        xml.text("Delimiter", &encode_key(delimiter));
    }
    if url_encode {
        xml.text("EncodingType", "url");
    }
    xml.value("IsTruncated", truncated);
    match items.last().filter(|_| truncated) {
        Some(Item::Version(entry)) => {
            xml.text("NextKeyMarker", &encode_key(&entry.key));
            // Use the position, which is stable even for a `null` version.
            xml.text("NextVersionIdMarker", &entry.head.position());
        }
        Some(Item::Prefix(prefix)) => {
            xml.text("NextKeyMarker", &encode_key(prefix));
        }
        None => {}
    }
    for items in &items {
        if let Item::Version(entry) = items {
            write_version(&mut xml, &encode_key(&entry.key), &entry.head, entry.is_latest);
        }
    }
    for items in &items {
        if let Item::Prefix(prefix) = items {
            xml.open("CommonPrefixes").text("Prefix", &encode_key(prefix)).close();
        }
    }
    Ok(xml_response(xml))
}

fn write_version(xml: &mut XmlWriter, key: &str, head: &ObjectMeta, is_latest: bool) {
    xml.open(if head.is_delete_marker { "DeleteMarker" } else { "Version" });
    xml.text("Key", key).text("VersionId", head.version()).value("IsLatest", is_latest);
    xml.text("LastModified", &synod_formats::format_timestamp_ms(head.modified));
    if !head.is_delete_marker {
        xml.text("ETag", &format!("\"{}\"", head.etag));
        for (kind, sum) in &head.sums {
            let checksum_type = if sum.contains('-') { "COMPOSITE" } else { "FULL_OBJECT" };
            xml.text("ChecksumAlgorithm", kind.name()).text("ChecksumType", checksum_type);
        }
        xml.value("Size", head.size).text("StorageClass", "STANDARD");
    }
    xml.owner("Owner", &head.owner).close();
}
