//! Multipart uploads. Each part is its own blob, so completion moves no data.

use crate::access;
use crate::api::bucket_config::no_content;
use crate::api::checksum::{self, ChecksumAlgorithm, DeclaredChecksum, checksum_type};
use crate::api::encryption::{self, CUSTOMER_KEY_PREFIX};
use crate::api::list::{ListEntry, ListScan, wants_url_encoding};
use crate::api::objects::{
    reject_unsupported, set, set_checksums, set_upload_version, store_body, stored_headers,
};
use crate::api::payload::{self, BodyChecksums, Payload};
use crate::api::preconditions::Preconditions;
use crate::api::query::encode_path;
use crate::api::router::{S3Request, xml_response};
use crate::api::virtual_host::original_path;
use crate::api::xml::{self, Element, XmlWriter};
use crate::api::{object_lock, tagging};
use crate::auth::sigv4::VerifiedSignature;
use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::{
    ObjectWrite, WriteResult, commit_write, find_object, require_bucket, trash_blobs,
};
use crate::metadata::keyspace::{
    self as keys, ObjectMeta, PartRecord, Snapshot, UploadRecord, WriteBatch,
};
use crate::replicas::writer::WrittenBlob;
use http::Response;
use hyper::body::Incoming;
use std::collections::BTreeMap;
use synod_base::hex;
use synod_http::Body;
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::{key_exists, mod_revision_eq, single_key};

/// S3's limits: the maximum number of parts, and the minimum size of all but the last.
pub const PARTS_MAX: u32 = 10_000;
const MIN_PART_BYTES: u64 = 5 << 20;
/// The size limit of a completion request, which lists ETags and checksums.
const MAX_COMPLETE_BYTES: usize = 8 << 20;
const PAGE_SIZE: usize = 1_000;
/// The retry limit for concurrent uploads of the same part.
const MAX_ATTEMPTS: usize = 20;

/// Returns the S3 name of the checksum type.
fn checksum_type_name(full_object: bool) -> &'static str {
    if full_object { "FULL_OBJECT" } else { "COMPOSITE" }
}

pub fn upload_id(call: &S3Request) -> &str {
    call.query.get("uploadId").unwrap_or_default()
}

fn upload_key(call: &S3Request) -> Vec<u8> {
    keys::upload(&call.bucket, &call.key, upload_id(call))
}

/// CreateMultipartUpload.
pub async fn create(call: &S3Request) -> S3Result<Response<Body>> {
    reject_unsupported(&call.head.headers)?;
    let algorithm =
        call.header("x-amz-checksum-algorithm").map(ChecksumAlgorithm::parse).transpose()?;
    let sum = match (algorithm, call.header("x-amz-checksum-type")) {
        (None, None) => None,
        (Some(ChecksumAlgorithm::Crc64Nvme), None | Some("FULL_OBJECT")) => {
            Some((ChecksumAlgorithm::Crc64Nvme, true))
        }
        (
            Some(algorithm @ (ChecksumAlgorithm::Crc32 | ChecksumAlgorithm::Crc32c)),
            Some("FULL_OBJECT"),
        ) => Some((algorithm, true)),
        (Some(algorithm), None | Some("COMPOSITE"))
            if algorithm != ChecksumAlgorithm::Crc64Nvme =>
        {
            Some((algorithm, false))
        }
        (_, other) => {
            let message =
                format!("x-amz-checksum-type {other:?} is not valid for the checksum algorithm.");
            return Err(S3Error::bad_request("InvalidRequest", message));
        }
    };
    let bucket = require_bucket(&call.ctx, &call.bucket).await?;
    let started = synod_clock::now_ms();
    let headers = &call.head.headers;
    let tags = tagging::from_headers(headers)?;
    let locked = object_lock::from_headers(headers, &bucket)?;
    let (owner, acl) = access::new_object_acl(call).await?;
    let headers = stored_headers(headers)?;
    let owner_number = call.requester.number();
    let encryption = encryption::for_new_object(call).await?.map(|key| key.record);
    let upload = UploadRecord {
        started,
        headers,
        checksum: sum,
        tags,
        lock: locked,
        owner,
        owner_number,
        acl,
        encryption,
    };
    let id = BlobId::new(started).to_string();
    let mut change = WriteBatch::default();
    change.conditions.push(key_exists(keys::bucket(&call.bucket)));
    change.put(keys::upload(&call.bucket, &call.key, &id), &upload);
    if !call.ctx.keys.commit(change).await? {
        return Err(S3Error::no_such_bucket(&call.bucket));
    }
    let mut xml = XmlWriter::new("InitiateMultipartUploadResult");
    xml.text("Bucket", &call.bucket).text("Key", &call.key).text("UploadId", &id);
    let mut response = xml_response(xml);
    encryption::set_headers(call, upload.encryption.as_ref(), response.headers_mut());
    if let Some((algorithm, full_object)) = sum {
        set(response.headers_mut(), "x-amz-checksum-algorithm", algorithm.name());
        set(response.headers_mut(), "x-amz-checksum-type", checksum_type_name(full_object));
    }
    Ok(response)
}

/// Returns the request's part number and upload.
pub async fn find_upload(call: &S3Request) -> S3Result<(u32, UploadRecord)> {
    let text = call.query.get("partNumber").unwrap_or_default();
    let number = text.parse().ok().filter(|number| (1..=PARTS_MAX).contains(number));
    let number = number.ok_or_else(|| {
        let message = format!("partNumber={text} is not a number from 1 to {PARTS_MAX}.");
        S3Error::bad_request("InvalidArgument", message)
    })?;
    Ok((number, require_upload(call).await?))
}

pub async fn require_upload(call: &S3Request) -> S3Result<UploadRecord> {
    require_bucket(&call.ctx, &call.bucket).await?;
    let pair = call.ctx.keys.get(upload_key(call)).await?;
    Ok(keys::decode(&pair.ok_or_else(|| S3Error::no_such_upload(upload_id(call)))?)?)
}

pub async fn upload_part(
    call: &S3Request,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    let found = find_upload(call).await.and_then(|(number, upload)| {
        Ok((
            number,
            encryption::unlock(call, upload.encryption.as_ref(), CUSTOMER_KEY_PREFIX)?,
            upload,
        ))
    });
    let (number, key, upload) = match found {
        Ok(found) => found,
        Err(error) => {
            payload::drain_rejected(call.header("expect").is_some(), body).await;
            return Err(error);
        }
    };
    let sum_algorithm = upload.checksum.map(|(algorithm, _)| algorithm);
    let payload = Payload::new(body, &call.head.headers, verified, sum_algorithm)?;
    let part_call = S3Request {
        ctx: call.ctx.for_part(upload_id(call), number),
        head: call.head.clone(),
        query: call.query.clone(),
        bucket: call.bucket.clone(),
        key: call.key.clone(),
        requester: call.requester.clone(),
    };
    let (written, sums) = store_body(&part_call, payload, key.as_ref()).await?;
    let part = record_part(call, number, written, &sums).await?;
    let mut response = Response::new(Body::empty());
    let head = ObjectMeta { etag: part.etag, sums: part.sums, ..ObjectMeta::default() };
    set_checksums(response.headers_mut(), &head);
    encryption::set_headers(call, upload.encryption.as_ref(), response.headers_mut());
    Ok(response)
}

/// Records an uploaded part, replacing any earlier part with the same number.
pub async fn record_part(
    call: &S3Request,
    number: u32,
    written: Option<WrittenBlob>,
    sums: &BodyChecksums,
) -> S3Result<PartRecord> {
    let part = PartRecord {
        size: written.as_ref().map_or(0, |written| written.size),
        etag: hex(&sums.md5),
        modified: synod_clock::now_ms(),
        sums: sums
            .checksums
            .iter()
            .map(|(algorithm, sum)| (*algorithm, checksum::encode(sum)))
            .collect(),
        blob: written.as_ref().map(|written| written.blob),
        encrypted: written.as_ref().is_some_and(|written| written.is_encrypted),
    };
    let key = keys::part(upload_id(call), number);
    for _ in 0..MAX_ATTEMPTS {
        let old = call.ctx.keys.get(key.clone()).await?;
        let mut change = WriteBatch::default();
        change.conditions.push(key_exists(upload_key(call)));
        let revision = old.as_ref().map_or(0, |old| old.revision);
        change.conditions.push(mod_revision_eq(key.clone(), revision));
        change.put(key.clone(), &part);
        if let Some(written) = &written {
            written.add_to(&mut change)?;
        }
        let old: Option<PartRecord> = old.map(|old| keys::decode(&old)).transpose()?;
        trash_blobs(&mut change, &old.into_iter().filter_map(|old| old.blob).collect::<Vec<_>>());
        if call.ctx.keys.commit(change).await? {
            return Ok(part);
        }
        call.ctx.keys.barrier().await?;
        if call.ctx.keys.get(upload_key(call)).await?.is_none() {
            break;
        }
    }
    if let Some(written) = written {
        written.discard(&call.ctx);
    }
    Err(S3Error::no_such_upload(upload_id(call)))
}

/// Returns all uploaded parts by number.
pub async fn all_parts(ctx: &StoreContext, id: &str) -> S3Result<BTreeMap<u32, PartRecord>> {
    let prefix = keys::parts(id);
    let mut from = prefix.clone();
    let end = keys::prefix_end(&prefix);
    let mut parts = BTreeMap::new();
    loop {
        let page = ctx.keys.page(from, end.clone(), PAGE_SIZE).await?;
        let Some(last) = page.last() else { return Ok(parts) };
        from = keys::successor(&last.key);
        for pair in &page {
            let number = std::str::from_utf8(&pair.key[prefix.len()..]).ok();
            if let Some(number) = number.and_then(|number| number.parse().ok()) {
                parts.insert(number, keys::decode(pair)?);
            }
        }
    }
}

/// Validates the client's part list against the uploaded parts, and returns those that form the
/// object.
fn select_parts(
    request: &Element,
    uploaded: &mut BTreeMap<u32, PartRecord>,
) -> S3Result<Vec<PartRecord>> {
    let listed: Vec<_> = request.children.iter().filter(|child| child.name == "Part").collect();
    if listed.is_empty() {
        return Err(S3Error::bad_request("MalformedXML", "The list of parts is empty."));
    }
    let numbers = listed.iter().map(|part| part.get("PartNumber")?.parse::<u32>().ok());
    let numbers = numbers.collect::<Option<Vec<_>>>();
    let numbers =
        numbers.ok_or_else(|| S3Error::bad_request("MalformedXML", "A part has no number."))?;
    if let Some(pair) = numbers.windows(2).find(|pair| pair[0] >= pair[1]) {
        let message =
            format!("Parts must be in ascending order: part {} follows part {}.", pair[1], pair[0]);
        return Err(S3Error::bad_request("InvalidPartOrder", message));
    }
    let mut parts: Vec<PartRecord> = Vec::new();
    for (number, element) in numbers.into_iter().zip(&listed) {
        let etag = element.get("ETag").unwrap_or_default().trim_matches('"');
        let is_mismatch = |part: &PartRecord| {
            let sum_differs = |(algorithm, sum): (&ChecksumAlgorithm, &String)| {
                element.get(&algorithm.element()).is_some_and(|claimed| claimed != sum)
            };
            part.etag != etag || part.sums.iter().any(sum_differs)
        };
        let Some(part) = uploaded.remove(&number).filter(|part| !is_mismatch(part)) else {
            let message =
                format!("Part {number} was not uploaded, or its ETag or checksum does not match.");
            return Err(S3Error::bad_request("InvalidPart", message));
        };
        if part.data_size() < MIN_PART_BYTES && parts.len() + 1 < listed.len() {
            let message = format!(
                "Part {number} has {} bytes, less than {MIN_PART_BYTES}.",
                part.data_size()
            );
            return Err(S3Error::bad_request("EntityTooSmall", message));
        }
        parts.push(part);
    }
    Ok(parts)
}

/// Computes an object's checksum from those of its parts.
fn combine_checksums(
    parts: &[PartRecord],
    algorithm: ChecksumAlgorithm,
    full_object: bool,
) -> Option<String> {
    let sums = parts.iter().map(|part| checksum::decode(part.sums.get(&algorithm)?));
    let sums = sums.collect::<Option<Vec<_>>>()?;
    if !full_object {
        return Some(format!(
            "{}-{}",
            checksum::encode(&algorithm.compute(&sums.concat())),
            parts.len()
        ));
    }
    let mut part_sums = sums.into_iter().zip(parts);
    let (first, _) = part_sums.next()?;
    let sum = part_sums
        .try_fold(first, |sum, (next, part)| algorithm.combine(&sum, &next, part.data_size()))?;
    Some(checksum::encode(&sum))
}

/// Verifies the object checksum that the client claims. An unverifiable checksum is rejected, since
/// the client relies on the check.
fn verify_checksum(
    parts: &[PartRecord],
    algorithm: ChecksumAlgorithm,
    claimed: &str,
    upload_checksum: Option<(ChecksumAlgorithm, bool)>,
) -> S3Result<()> {
    let full_object = match upload_checksum {
        Some((upload_algorithm, full_object)) if upload_algorithm == algorithm => full_object,
        _ => !claimed.contains('-'),
    };
    let Some(sum) = combine_checksums(parts, algorithm, full_object) else {
        let name = algorithm.name();
        let message = format!(
            "The object's {name} cannot be verified, because its parts do not have \
             that checksum: create the upload with x-amz-checksum-algorithm: {name}."
        );
        return Err(S3Error::bad_request("InvalidRequest", message));
    };
    // The part count suffix is optional.
    if sum != claimed && sum.split_once('-').is_none_or(|(sum, _)| sum != claimed) {
        let message = format!("The object's {} is {sum}, not {claimed}.", algorithm.name());
        return Err(S3Error::bad_request("BadDigest", message));
    }
    Ok(())
}

/// CompleteMultipartUpload.
pub async fn complete(
    call: &S3Request,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    // A checksum in the headers is the object's, not the body's.
    let claim = checksum::from_headers(&call.head.headers)?;
    let mut headers = call.head.headers.clone();
    ChecksumAlgorithm::ALL.iter().for_each(|algorithm| drop(headers.remove(algorithm.header())));
    let body = Payload::new(body, &headers, verified, None)?.read_all(MAX_COMPLETE_BYTES).await?;
    let request = xml::parse_document(&body, "CompleteMultipartUpload")?;
    let upload = match require_upload(call).await {
        Err(error) if error.code == "NoSuchUpload" => {
            // A client that lost the response retries, so completion is idempotent.
            return match find_object(&call.ctx, &call.bucket, &call.key).await? {
                Some((head, _)) if head.upload == upload_id(call) => {
                    let version =
                        Some(head.version().to_owned()).filter(|_| !head.position.is_empty());
                    Ok(complete_response(
                        call,
                        &head,
                        &WriteResult { version, delete_marker: false },
                    ))
                }
                _ => Err(error),
            };
        }
        upload => upload?,
    };
    let mut uploaded = all_parts(&call.ctx, upload_id(call)).await?;
    let parts = select_parts(&request, &mut uploaded)?;
    let mut head = ObjectMeta {
        headers: upload.headers,
        tags: upload.tags,
        lock: upload.lock,
        owner: upload.owner,
        owner_number: upload.owner_number,
        acl: upload.acl,
        encryption: upload.encryption,
        upload: upload_id(call).to_owned(),
        ..meta_from_parts(&parts)
    };
    if let Some(text) = call.header("x-amz-mp-object-size")
        && text.parse() != Ok(head.size)
    {
        let message = format!("x-amz-mp-object-size is {text}, but the parts total {}.", head.size);
        return Err(S3Error::bad_request("InvalidRequest", message));
    }
    if let DeclaredChecksum::InHeader(algorithm, text) = &claim {
        verify_checksum(&parts, *algorithm, text, upload.checksum)?;
    }
    if let Some((algorithm, full_object)) = upload.checksum
        && let Some(sum) = combine_checksums(&parts, algorithm, full_object)
    {
        head.sums.insert(algorithm, sum);
        let pieces = parts.iter().filter(|part| part.blob.is_some());
        head.part_sums = pieces.filter_map(|part| part.sums.get(&algorithm).cloned()).collect();
    }
    let change = end_upload(upload_key(call), upload_id(call), uploaded.values());
    let conditions = Preconditions::from_headers(&call.head.headers, "");
    let name = (&*call.bucket, &*call.key);
    let result =
        commit_write(&call.ctx, name, ObjectWrite::Put(&head), &conditions, &change).await?;
    Ok(complete_response(call, &head, &result))
}

/// Builds the metadata of the object that these parts form.
pub fn meta_from_parts(parts: &[PartRecord]) -> ObjectMeta {
    let digests: Vec<u8> =
        parts.iter().filter_map(|part| synod_base::parse_hex(&part.etag)).flatten().collect();
    ObjectMeta {
        size: parts.iter().map(|part| part.data_size()).sum(),
        etag: format!("{}-{}", hex(&synod_s3_md5::md5(&digests)), parts.len()),
        modified: synod_clock::now_ms(),
        pieces: parts.iter().filter_map(|part| Some((part.blob?, part.size))).collect(),
        ..ObjectMeta::default()
    }
}

/// Returns the change that ends an upload and moves its `unused` parts to the trash.
pub fn end_upload<'a>(
    record_key: Vec<u8>,
    id: &str,
    unused: impl Iterator<Item = &'a PartRecord>,
) -> WriteBatch {
    let mut change = WriteBatch::default();
    change.conditions.push(key_exists(record_key.clone()));
    change.deletes.push(single_key(record_key));
    change.deletes.push(prefix_range(&keys::parts(id)));
    trash_blobs(&mut change, &unused.filter_map(|part| part.blob).collect::<Vec<_>>());
    change
}

fn complete_response(call: &S3Request, head: &ObjectMeta, result: &WriteResult) -> Response<Body> {
    let mut xml = XmlWriter::new("CompleteMultipartUploadResult");
    xml.text("Location", &format!("{}{}", call.origin(), original_path(&call.head)));
    xml.text("Bucket", &call.bucket).text("Key", &call.key);
    xml.text("ETag", &format!("\"{}\"", head.etag));
    for (algorithm, sum) in &head.sums {
        xml.text(&algorithm.element(), sum).text("ChecksumType", checksum_type(sum));
    }
    let mut response = xml_response(xml);
    set_upload_version(response.headers_mut(), result);
    encryption::set_headers(call, head.encryption.as_ref(), response.headers_mut());
    response
}

/// AbortMultipartUpload.
pub async fn abort(call: &S3Request) -> S3Result<Response<Body>> {
    require_upload(call).await?;
    if abort_upload(&call.ctx, (&call.bucket, &call.key), upload_id(call)).await? {
        Ok(no_content())
    } else {
        Err(S3Error::no_such_upload(upload_id(call)))
    }
}

/// Removes an upload and its parts, and returns whether it existed.
pub async fn abort_upload(
    ctx: &StoreContext,
    (bucket, key): (&str, &str),
    id: &str,
) -> S3Result<bool> {
    let uploaded = all_parts(ctx, id).await?;
    let change = end_upload(keys::upload(bucket, key, id), id, uploaded.values());
    Ok(ctx.keys.commit(change).await?)
}

pub async fn list_parts(call: &S3Request) -> S3Result<Response<Body>> {
    let upload = require_upload(call).await?;
    let limit = call.query.number("max-parts", PAGE_SIZE)?;
    let marker = call.query.number("part-number-marker", PARTS_MAX as usize)?;
    let marker = if call.query.has("part-number-marker") { marker } else { 0 };
    let from =
        keys::successor(&keys::part(upload_id(call), u32::try_from(marker).unwrap_or(PARTS_MAX)));
    let prefix = keys::parts(upload_id(call));
    let mut found = call.ctx.keys.page(from, keys::prefix_end(&prefix), limit + 1).await?;
    let truncated = found.len() > limit;
    found.truncate(limit);
    let mut xml = XmlWriter::new("ListPartsResult");
    xml.text("Bucket", &call.bucket).text("Key", &call.key).text("UploadId", upload_id(call));
    xml.owner("Initiator", &upload.owner).owner("Owner", &upload.owner);
    xml.text("StorageClass", "STANDARD").value("PartNumberMarker", marker);
    xml.value("MaxParts", limit).value("IsTruncated", truncated);
    if let Some((algorithm, full_object)) = upload.checksum {
        xml.text("ChecksumAlgorithm", algorithm.name());
        xml.text("ChecksumType", checksum_type_name(full_object));
    }
    let mut last = marker;
    for pair in &found {
        let part: PartRecord = keys::decode(pair)?;
        let number = String::from_utf8_lossy(&pair.key[prefix.len()..]).into_owned();
        last = number.parse().unwrap_or(last);
        xml.open("Part").value("PartNumber", last).value("Size", part.data_size());
        xml.text("LastModified", &synod_formats::format_timestamp_ms(part.modified));
        xml.text("ETag", &format!("\"{}\"", part.etag));
        for (algorithm, sum) in &part.sums {
            xml.text(&algorithm.element(), sum);
        }
        xml.close();
    }
    if truncated {
        xml.value("NextPartNumberMarker", last);
    }
    Ok(xml_response(xml))
}

/// ListMultipartUploads.
pub async fn list_uploads(call: &S3Request) -> S3Result<Response<Body>> {
    let get = |name: &str| call.query.get(name).unwrap_or_default();
    let url_encode = wants_url_encoding(call)?;
    let encode_key = |text: &str| if url_encode { encode_path(text) } else { text.to_owned() };
    require_bucket(&call.ctx, &call.bucket).await?;
    let limit = call.query.number("max-uploads", PAGE_SIZE)?;
    let prefix = get("prefix").to_owned();
    let delimiter = get("delimiter").to_owned();
    let scan = ListScan { root: keys::uploads(&call.bucket, ""), prefix, delimiter, limit };
    let from = match (get("key-marker"), get("upload-id-marker")) {
        (key, id) if !key.is_empty() && !id.is_empty() => {
            scan.start_key("").max(keys::successor(&keys::upload(&call.bucket, key, id)))
        }
        // Start after all uploads of that key.
        (key, _) => scan.start_key(key).max(match key {
            "" => Vec::new(),
            key => keys::upload(&call.bucket, key, "\u{7f}"),
        }),
    };
    let read = move |snapshot: &dyn Snapshot| scan.page::<UploadRecord>(snapshot, from);
    let page = call.ctx.keys.read(read).await?;
    let mut xml = XmlWriter::new("ListMultipartUploadsResult");
    xml.text("Bucket", &call.bucket).text("Prefix", &encode_key(get("prefix")));
    xml.text("KeyMarker", &encode_key(get("key-marker")));
    xml.text("UploadIdMarker", get("upload-id-marker"));
    if !get("delimiter").is_empty() {
        xml.text("Delimiter", &encode_key(get("delimiter")));
    }
    if url_encode {
        xml.text("EncodingType", "url");
    }
    xml.value("MaxUploads", limit).value("IsTruncated", page.truncated);
    if let Some(ListEntry::Item(name, _) | ListEntry::Prefix(name)) =
        page.entries.last().filter(|_| page.truncated)
    {
        let (key, id) = name.split_once('\0').unwrap_or((name, ""));
        xml.text("NextKeyMarker", &encode_key(key)).text("NextUploadIdMarker", id);
    }
    for entry in &page.entries {
        if let ListEntry::Item(name, upload) = entry {
            let (key, id) = name.split_once('\0').unwrap_or((name, ""));
            xml.open("Upload").text("Key", &encode_key(key)).text("UploadId", id);
            xml.owner("Initiator", &upload.owner).owner("Owner", &upload.owner);
            xml.text("StorageClass", "STANDARD");
            xml.text("Initiated", &synod_formats::format_timestamp_ms(upload.started)).close();
        }
    }
    for entry in &page.entries {
        if let ListEntry::Prefix(prefix) = entry {
            xml.open("CommonPrefixes").text("Prefix", &encode_key(prefix)).close();
        }
    }
    Ok(xml_response(xml))
}

#[cfg(test)]
mod tests {
    use crate::api::checksum::{ChecksumAlgorithm, encode};
    use crate::test_nodes::{TestCluster, element_text};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn uploads_are_listed_with_common_prefixes() {
        let nodes = TestCluster::start().await;
        for key in ["a%20b", "d/1", "d/2", "e"] {
            let path = format!("/b/{key}?uploads=");
            let algorithm = [("x-amz-checksum-algorithm", "CRC32")];
            let (_, head, _) = nodes.request_text("POST", &path, &algorithm, "").await;
            assert_eq!(head["x-amz-checksum-algorithm"], "CRC32");
            assert_eq!(head["x-amz-checksum-type"], "COMPOSITE");
        }
        let names = async |query: &str| {
            let (_, _, message) = nodes.request_text("GET", &format!("/b?{query}"), &[], "").await;
            let entries = message.split("<IsTruncated>").nth(1).unwrap_or_default();
            let entries = entries.replace("<Prefix>", "<Key>");
            let found = entries.split("<Key>").skip(1).filter_map(|rest| rest.split('<').next());
            let found = found.collect::<Vec<_>>().join(" ");
            (found, element_text(&message, "NextKeyMarker").to_owned())
        };
        assert_eq!(names("encoding-type=url&uploads=").await.0, "a%20b d/1 d/2 e");
        assert_eq!(names("delimiter=%2F&uploads=").await.0, "a b e d/");
        assert_eq!(
            names("delimiter=%2F&max-uploads=2&uploads=").await,
            ("a b d/".into(), "d/".into())
        );
        assert_eq!(names("delimiter=%2F&key-marker=d%2F&uploads=").await.0, "e");
        assert_eq!(names("key-marker=d%2F1&prefix=d%2F&uploads=").await.0, "d/2");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn completion_verifies_declared_size_and_checksum() {
        let nodes = TestCluster::start().await;
        for algorithm in [None, Some(("x-amz-checksum-algorithm", "CRC64NVME"))] {
            let created =
                nodes.request_text("POST", "/b/x?uploads=", algorithm.as_slice(), "").await;
            let id = element_text(&created.2, "UploadId");
            let first = "x".repeat(5 << 20);
            let second = "end";
            let mut list = String::new();
            for (number, data) in [(1, &*first), (2, second)] {
                let path = format!("/b/x?partNumber={number}&uploadId={id}");
                let (_, head, _) = nodes.request_text("PUT", &path, &[], data).await;
                let etag = head["etag"].to_str().unwrap();
                list +=
                    &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
            }
            let complete_body =
                format!("<CompleteMultipartUpload>{list}</CompleteMultipartUpload>");
            let path = format!("/b/x?uploadId={id}");
            let complete = async |name: &str, value: &str| {
                let (status, _, message) =
                    nodes.request_text("POST", &path, &[(name, value)], &complete_body).await;
                (status, element_text(&message, "Code").to_owned())
            };
            let error = |code: &str| (400, code.to_owned());
            let size = (first.len() + second.len()).to_string();
            assert_eq!(complete("x-amz-mp-object-size", "7").await, error("InvalidRequest"));
            let kind = ChecksumAlgorithm::Crc64Nvme;
            let full_object = [first.as_bytes(), second.as_bytes()].concat();
            let wrong_checksum = encode(&kind.compute(b"other"));
            let sha = ChecksumAlgorithm::Sha256;
            let unknown = complete(&sha.header(), &encode(&sha.compute(&full_object))).await;
            assert_eq!(unknown, error("InvalidRequest"));
            let code = if algorithm.is_some() { "BadDigest" } else { "InvalidRequest" };
            assert_eq!(complete(&kind.header(), &wrong_checksum).await, error(code));
            let response = match algorithm {
                Some(_) => complete(&kind.header(), &encode(&kind.compute(&full_object))).await,
                None => complete("x-amz-mp-object-size", &size).await,
            };
            assert_eq!(response, (200, String::new()));
        }
    }
}
