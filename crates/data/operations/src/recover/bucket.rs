//! Recovers the current objects of a bucket, through the S3 API of the running cluster.

use super::batches::{Batches, version_of};
use super::{Counts, Recovery};
use crate::cluster::{
    StorageNodes, TRANSFER_TIMEOUT, block_on, find_storage_nodes, s3_error, xml_text,
};
use crate::{Context, OpResult};
use bytes::Bytes;
use hyper::{Method, Response, StatusCode};
use std::collections::BTreeMap;
use synod_backup::BucketReader;
use synod_client::address_of;
use synod_s3_records::backup::{ObjectRecord, UnsignedRequest};

/// Larger objects are written in parts of at least this length.
const PART_BYTES_MIN: u64 = 16 << 20;
/// S3's limit on the parts of an object.
const PARTS_MAX: u64 = 10_000;
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// The number of objects between two stored steps.
const BATCH_OBJECTS: usize = 100;
static NO_HEADERS: BTreeMap<String, String> = BTreeMap::new();

fn request<'a>(
    method: Method,
    path: &'a str,
    query: &'a [(&'a str, &'a str)],
) -> UnsignedRequest<'a> {
    UnsignedRequest { method, path, query, headers: &NO_HEADERS, body: Bytes::new() }
}

async fn exchange(
    context: &Context,
    url: &str,
    request: hyper::Request<Bytes>,
) -> OpResult<Response<Bytes>> {
    context.access.exchange(url, Ok(request), RESPONSE_BYTES_MAX).await.map_err(|e| e.to_string())
}

fn require_success(response: Response<Bytes>) -> OpResult<Response<Bytes>> {
    if response.status().is_success() {
        Ok(response)
    } else {
        Err(s3_error(response.status().as_u16(), response.body()))
    }
}

struct ObjectWriter<'a> {
    recovery: &'a Recovery<'a>,
    nodes: StorageNodes,
}

impl ObjectWriter<'_> {
    /// Sends a request to the first node that responds.
    fn send(&mut self, request: &UnsignedRequest<'_>) -> OpResult<Response<Bytes>> {
        let mut reason = "no node runs the object store".to_owned();
        for _ in 0..self.nodes.urls.len() {
            let url = &self.nodes.urls[0];
            let signed = request.sign(&self.nodes.key_pair, address_of(url))?;
            match block_on(
                &self.recovery.runtime,
                TRANSFER_TIMEOUT,
                exchange(self.recovery.context, url, signed),
            ) {
                Ok(response) => return Ok(response),
                Err(e) => reason = format!("{url}: {e}"),
            }
            self.nodes.urls.rotate_left(1);
        }
        Err(reason)
    }

    /// Returns a number that changes with the object, or `None` if that does not exist.
    fn version(&mut self, path: &str) -> OpResult<Option<u64>> {
        let response = self.send(&request(Method::HEAD, path, &[]))?;
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(None);
        }

        // An object with a customer's key refuses the request, but can still be replaced.
        if response.status() == StatusCode::BAD_REQUEST {
            return Ok(Some(1));
        }

        let response = require_success(response)?;
        let headers =
            ["etag", "last-modified"].into_iter().filter_map(|name| response.headers().get(name));
        Ok(Some(version_of(&Vec::from_iter(headers.map(|value| value.as_bytes())))))
    }

    fn exists(&mut self, path: &str) -> OpResult<bool> {
        let response = self.send(&request(Method::HEAD, path, &[]))?;
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(false);
        }
        require_success(response).map(|_| true)
    }

    /// Sends the request that creates an object. Returns false if a client has created it meanwhile.
    fn commit(&mut self, request: UnsignedRequest<'_>) -> OpResult<bool> {
        let mut headers = request.headers.clone();
        if !self.recovery.replace {
            headers.insert("if-none-match".into(), "*".into());
        }
        let response = self.send(&UnsignedRequest { headers: &headers, ..request })?;
        if response.status() == StatusCode::PRECONDITION_FAILED {
            return Ok(false);
        }
        let response = require_success(response)?;
        // Completing an upload may report an error after the status 200.
        xml_text(response.body(), "Message").map_or(Ok(true), Err)
    }

    fn write(
        &mut self,
        path: &str,
        object: &ObjectRecord,
        data: impl Iterator<Item = OpResult<Bytes>>,
    ) -> OpResult<bool> {
        let headers = &object.headers;
        if object.size <= PART_BYTES_MIN {
            let body = data.collect::<OpResult<Vec<Bytes>>>()?.concat().into();
            return self.commit(UnsignedRequest {
                headers,
                body,
                ..request(Method::PUT, path, &[])
            });
        }
        let query = [("uploads", "")];
        let started =
            self.send(&UnsignedRequest { headers, ..request(Method::POST, path, &query) })?;
        let id = xml_text(require_success(started)?.body(), "UploadId");
        let id = id.ok_or("the server returned no ID for the multipart upload")?;
        let query = [("uploadId", id.as_str())];
        let result = self.write_parts(path, &id, object.size, data).and_then(|parts| {
            let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>").into();
            self.commit(UnsignedRequest { body, ..request(Method::POST, path, &query) })
        });
        if result != Ok(true) {
            let _ = self.send(&request(Method::DELETE, path, &query));
        }
        result
    }

    /// Uploads the parts, and returns their list in XML.
    fn write_parts(
        &mut self,
        path: &str,
        id: &str,
        size: u64,
        data: impl Iterator<Item = OpResult<Bytes>>,
    ) -> OpResult<String> {
        let part_bytes = PART_BYTES_MIN.max(size.div_ceil(PARTS_MAX)) as usize;
        let mut data = data.peekable();
        let mut part = Vec::new();
        let mut list = String::new();
        let mut count = 0_u32;
        while let Some(piece) = data.next() {
            part.extend_from_slice(&piece?);
            if part.len() < part_bytes && data.peek().is_some() {
                continue;
            }
            count += 1;
            let number = count.to_string();
            let body = std::mem::take(&mut part).into();
            let query = [("partNumber", number.as_str()), ("uploadId", id)];
            let sent =
                self.send(&UnsignedRequest { body, ..request(Method::PUT, path, &query) })?;
            let sent = require_success(sent)?;
            let etag = sent.headers().get("etag").and_then(|etag| etag.to_str().ok());
            let etag = etag.ok_or("the server returned no ETag for an uploaded part")?;
            list += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
        }
        Ok(list)
    }
}

/// Writes the objects of `bucket` into the bucket `into`, which is created if it is missing.
pub(super) fn recover(recovery: &Recovery<'_>, bucket: &str, into: &str) -> OpResult<Counts> {
    if into.is_empty() || into.contains('/') {
        return Err(format!("{into:?} is not a valid bucket name"));
    }
    let nodes = recovery.call(find_storage_nodes(recovery.context))?;
    let opened = BucketReader::open(recovery.repository, recovery.manifest, bucket);
    let (mut reader, objects) = opened.map_err(|e| e.to_string())?;
    let (encrypted, objects): (Vec<ObjectRecord>, Vec<ObjectRecord>) =
        objects.into_iter().partition(|object| object.is_encrypted);
    let (objects, lost): (Vec<ObjectRecord>, Vec<ObjectRecord>) =
        objects.into_iter().partition(|object| recovery.manifest.has_data_of(object));
    let mut failures = Vec::new();
    for (skipped, reason) in [
        (&encrypted, "have server-side encryption, and only `synod backup restore` restores them"),
        (&lost, "were unreadable when the backup was made"),
    ] {
        let describe = |first: &ObjectRecord| {
            format!("{} objects, such as {:?}, {reason}", skipped.len(), first.key)
        };
        failures.extend(skipped.first().map(describe));
    }
    let skipped = (encrypted.len() + lost.len()) as u64;
    let mut writer = ObjectWriter { recovery, nodes };
    let root = format!("/{into}");
    let count = || {
        let mut existing = 0;
        for object in &objects {
            existing += u64::from(writer.exists(&format!("{root}/{}", object.key))?);
        }
        Ok((objects.len() as u64 - existing, existing))
    };
    if let Some(counts) = recovery.review_counts("objects", count)? {
        return Ok(Counts { skipped, failures, ..counts });
    }
    if !writer.exists(&root)? {
        require_success(writer.send(&request(Method::PUT, &root, &[]))?)?;
    }
    let total: u64 = objects.iter().map(|object| object.size).sum();
    let path_of = |object: &ObjectRecord| format!("{root}/{}", object.key);
    let progress = recovery.context.progress();
    let mut batches = Batches::new(recovery.context.journal.clone());
    let mut done = 0_u64;

    for batch in objects.chunks(BATCH_OBJECTS) {
        let unwritten = batches.begin(Vec::from_iter(batch), |batch| {
            let versions = batch.iter().map(|object| writer.version(&path_of(object)));
            versions.map(|version| version.map(Option::unwrap_or_default)).collect()
        })?;
        let batch_end = done + batch.iter().map(|object| object.size).sum::<u64>();

        for object in unwritten {
            let path = path_of(object);
            let failed = |reason: String| format!("{into}/{}: {reason}", object.key.escape_debug());
            let data = reader.read(object).map(|piece| piece.map_err(|e| e.to_string()));
            let should_write = recovery.replace || !writer.exists(&path).map_err(failed)?;
            if should_write && writer.write(&path, object, data).map_err(failed)? {
                batches.counts.recovered += 1;
            } else {
                batches.counts.existing += 1;
            }

            done += object.size;
            progress("recovering objects", done, Some(total));
        }
        done = batch_end;
    }

    Ok(Counts { skipped, failures, ..batches.counts })
}
