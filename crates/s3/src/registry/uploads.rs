//! Blob pushes, stored as multipart uploads with one part per request.

use super::path::{digest_of, uploads_unknown};
use super::{BUCKET, at, blob_key, blobs, make_bucket};
use crate::blob_id::BlobId;
use crate::conditions::Conditions;
use crate::error::{Outcome, Refused};
use crate::hub::Hub;
use crate::keyspace::{self as keys, Blob, Change, Head, Part, Upload};
use crate::multipart::{PARTS_MAX, abort_upload, all_parts, ended, joined, need_upload, record};
use crate::objects::{PUT_MAX, set, store};
use crate::payload::{self, Payload};
use crate::probe::{Depth, Readability};
use crate::publish::{Write, find, publish};
use crate::query::Query;
use crate::router::Call;
use crate::sums::{self, Kind, Running};
use crate::{read, time};
use http::header::{CONTENT_TYPE, EXPECT, RANGE};
use http::{Response, StatusCode};
use hyper::body::Incoming;
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_coord::txn::{is_there, written_at};
use synod_http::Body;
use synod_oci::Digest;

/// The retry limit for conflicts with rebalancing.
const TRIES_MAX: usize = 20;

fn upload_key(name: &str) -> String {
    format!("uploads/{name}")
}

fn place(name: &str, id: &str) -> String {
    format!("/v2/{name}/blobs/uploads/{id}")
}

/// A push in progress.
struct Push {
    /// The request, rewritten as an S3 part upload.
    call: Call,
    id: String,
    sent: BTreeMap<u32, Part>,
}

impl Push {
    async fn find(mut call: Call, name: &str, id: &str) -> Outcome<Push> {
        call.key = upload_key(name);
        call.query = Query(vec![("uploadId".into(), id.into())]);
        let found = need_upload(&call).await;
        found.map_err(|refused| match refused.status {
            StatusCode::NOT_FOUND => uploads_unknown(id),
            _ => refused,
        })?;
        let sent = all_parts(&call.hub, id).await?;
        Ok(Push { call, id: id.into(), sent })
    }

    fn size(&self) -> u64 {
        self.sent.values().map(|part| part.size).sum()
    }

    /// Rejects a chunk that does not start where the previous one ended.
    fn check_place(&self) -> Outcome<()> {
        let Some(text) = self.call.header("content-range") else { return Ok(()) };
        let from = text.trim_start_matches("bytes ").split('-').next();
        if from.and_then(|from| from.parse().ok()) == Some(self.size()) {
            return Ok(());
        }
        let message = format!("Content-Range is {text:?}, and {} bytes came before.", self.size());
        let refused =
            Refused::new(StatusCode::RANGE_NOT_SATISFIABLE, "BLOB_UPLOAD_INVALID", message);
        Err(refused.with(RANGE.as_str(), self.came()))
    }

    /// Returns the `Range` header value for the bytes received.
    fn came(&self) -> String {
        format!("0-{}", self.size().max(1) - 1)
    }

    /// Stores a request's body as the next part.
    async fn take(&mut self, body: Incoming) -> Outcome<()> {
        let number = self.sent.last_key_value().map_or(1, |(last, _)| last + 1);
        let may = match number > PARTS_MAX {
            true => {
                let message = format!("A blob comes in {PARTS_MAX} requests at most.");
                Err(Refused::bad("BLOB_UPLOAD_INVALID", message))
            }
            false => self.check_place(),
        };
        let headers = &self.call.head.headers;
        if let Err(refused) = may {
            payload::refuse(headers.contains_key(EXPECT), body).await;
            return Err(refused);
        }
        let payload = Payload::open(body, headers, PUT_MAX, Some(Kind::Sha256));
        self.call.hub = self.call.hub.for_part(&self.id, number);
        let (written, sums) = store(&self.call, payload).await?;
        if written.is_some() {
            self.sent.insert(number, record(&self.call, number, written, &sums).await?);
        }
        Ok(())
    }

    /// Returns the SHA-256 of all data received.
    async fn digest(&self) -> Outcome<Digest> {
        let sum = match (self.sent.len(), self.sent.values().next()) {
            // A single part was hashed during upload.
            (1, Some(part)) => part.sums.get(&Kind::Sha256).and_then(|sum| sums::decode(sum)),
            _ => None,
        };
        let sum = match sum {
            Some(sum) => sum,
            None => hash(&self.call.hub, &joined(&self.parts())).await?,
        };
        Ok(Digest::of(&sum))
    }

    fn parts(&self) -> Vec<Part> {
        self.sent.values().cloned().collect()
    }
}

async fn hash(hub: &Arc<Hub>, head: &Head) -> Outcome<Vec<u8>> {
    let mut sum = Running::new(Kind::Sha256);
    let mut pieces = read::read(hub, head.pieces.clone(), 0, head.size, hub.transfer()?);
    while let Some(piece) = pieces.next().await {
        sum.update(&piece?);
    }
    Ok(sum.finish())
}

/// Starts a push, and completes it immediately if the request has a digest.
pub async fn begin(call: Call, name: &str, body: Incoming) -> Outcome<Response<Body>> {
    make_bucket(&call.hub).await?;
    if let Some(digest) = call.query.get("mount") {
        let digest = digest_of(digest)?;
        // All repositories share their blobs.
        if blobs::is_there(&call.hub, &digest).await? {
            return Ok(at(StatusCode::CREATED, &blob_place(name, &digest), Some(&digest)));
        }
    }
    let started = time::now();
    let id = BlobId::new(started).to_string();
    let upload = Upload {
        started,
        headers: BTreeMap::new(),
        sum: Some((Kind::Sha256, false)),
        tags: BTreeMap::new(),
        kept: keys::Kept::default(),
        owner: None,
        owner_number: 0,
        acl: None,
    };
    let mut change = Change::default();
    change.conditions.push(is_there(keys::bucket(BUCKET)));
    change.put(keys::upload(BUCKET, &upload_key(name), &id), &upload);
    if !call.hub.keys.commit(change).await? {
        return Err(Refused::no_bucket(BUCKET));
    }
    if call.query.has("digest") {
        return finish(call, name, &id, body).await;
    }
    let mut answer = at(StatusCode::ACCEPTED, &place(name, &id), None);
    set(answer.headers_mut(), "docker-upload-uuid", &id);
    set(answer.headers_mut(), RANGE, "0-0");
    Ok(answer)
}

fn blob_place(name: &str, digest: &Digest) -> String {
    format!("/v2/{name}/blobs/{digest}")
}

/// Looks up a push, and drains the request body on failure.
async fn found(call: Call, name: &str, id: &str, body: Incoming) -> Outcome<(Push, Incoming)> {
    let waits = call.head.headers.contains_key(EXPECT);
    match Push::find(call, name, id).await {
        Ok(push) => Ok((push, body)),
        Err(refused) => {
            payload::refuse(waits, body).await;
            Err(refused)
        }
    }
}

/// Appends a chunk to a push.
pub async fn more(call: Call, name: &str, id: &str, body: Incoming) -> Outcome<Response<Body>> {
    let (mut push, body) = found(call, name, id, body).await?;
    push.take(body).await?;
    Ok(far(&push, name, StatusCode::ACCEPTED))
}

/// Reports a push's progress.
pub async fn status(call: Call, name: &str, id: &str) -> Outcome<Response<Body>> {
    Ok(far(&Push::find(call, name, id).await?, name, StatusCode::NO_CONTENT))
}

fn far(push: &Push, name: &str, status: StatusCode) -> Response<Body> {
    let mut answer = at(status, &place(name, &push.id), None);
    set(answer.headers_mut(), "docker-upload-uuid", &push.id);
    set(answer.headers_mut(), RANGE, &push.came());
    answer
}

/// Cancels a push.
pub async fn cancel(call: Call, name: &str, id: &str) -> Outcome<Response<Body>> {
    let push = Push::find(call, name, id).await?;
    abort_upload(&push.call.hub, (BUCKET, &push.call.key), id).await?;
    Ok(crate::settings::nothing())
}

/// Completes a push if the data matches the client's digest.
pub async fn finish(call: Call, name: &str, id: &str, body: Incoming) -> Outcome<Response<Body>> {
    let claimed = call.query.get("digest").unwrap_or_default().to_owned();
    let (mut push, body) = found(call, name, id, body).await?;
    push.take(body).await?;
    // Make the last part's records visible locally.
    push.call.hub.keys.barrier().await?;
    let (hub, digest) = (push.call.hub.clone(), push.digest().await?);
    if digest.as_str() != claimed {
        abort_upload(&hub, (BUCKET, &push.call.key), id).await?;
        let message = format!("What came has the digest {digest}, not {claimed:?}.");
        return Err(Refused::bad("DIGEST_INVALID", message));
    }
    let created = at(StatusCode::CREATED, &blob_place(name, &digest), Some(&digest));
    let (parts, key, upload) = (push.parts(), blob_key(&digest), upload_key(name));
    let old = find(&hub, BUCKET, &key).await?.map(|(old, _)| old);
    // Discard a duplicate upload only if the stored data is verified to be readable.
    if let Some(old) = &old
        && hub.object_readability(old, Depth::Content).await? == Readability::Readable
        && blobs::touch(&mut push.call, &digest).await?
    {
        abort_upload(&hub, (BUCKET, &upload), id).await?;
        return Ok(created);
    }
    for blob in parts.iter().filter_map(|part| part.blob) {
        give(&hub, blob, &key).await?;
    }
    let kind = "application/octet-stream".to_owned();
    let headers = [(CONTENT_TYPE.as_str().to_owned(), kind)].into();
    let head = Head {
        // Keep the content type, since the blob may be a manifest.
        headers: old.map_or(headers, |old| old.headers),
        upload: id.to_owned(),
        ..joined(&parts)
    };
    let upload = keys::upload(BUCKET, &upload, id);
    let change = ended(upload, id, std::iter::empty());
    publish(&hub, (BUCKET, &key), Write::Put(&head), &Conditions::default(), &change).await?;
    Ok(created)
}

/// Records a blob's final object key, which was unknown during the upload.
async fn give(hub: &Hub, blob: BlobId, key: &str) -> Outcome<()> {
    for _ in 0..TRIES_MAX {
        let Some(pair) = hub.keys.get(keys::blob(blob)).await? else { break };
        let object = Some((BUCKET.to_owned(), key.to_owned()));
        let record = Blob { object, ..keys::decode(&pair)? };
        let mut change = Change::default();
        change.conditions.push(written_at(keys::blob(blob), pair.revision));
        change.put(keys::blob(blob), &record);
        if hub.keys.commit(change).await? {
            return Ok(());
        }
        hub.keys.barrier().await?;
    }
    Err(Refused::later("The data of this upload are being moved; try again."))
}
