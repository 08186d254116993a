//! Content-addressed blobs, and helpers for small objects.

use super::{BUCKET, blob_key, unknown};
use crate::blob_id::hex;
use crate::conditions::Conditions;
use crate::copies::Writer;
use crate::error::{Outcome, Refused};
use crate::history::alter;
use crate::hub::Hub;
use crate::keyspace::{Change, Head};
use crate::objects::{self, publish_written, set};
use crate::probe::{Depth, Readability};
use crate::publish::{Write, find, publish};
use crate::query::Query;
use crate::router::Call;
use crate::{read, time};
use bytes::{Bytes, BytesMut};
use http::header::CONTENT_TYPE;
use http::{Response, StatusCode};
use std::sync::Arc;
use synod_http::Body;
use synod_oci::Digest;

/// Serves a blob or a range of it.
pub async fn get(mut call: Call, digest: &Digest, with_body: bool) -> Outcome<Response<Body>> {
    call.key = blob_key(digest);
    // Ignore S3 query parameters.
    call.query = Query::default();
    let no_blob = || format!("There is no blob {digest}.");
    // Pushing clients check with `HEAD`, so report lost data as missing to have it uploaded again.
    if !with_body && is_lost(&call.hub, &call.key).await? {
        return Err(Refused::new(StatusCode::NOT_FOUND, "BLOB_UNKNOWN", no_blob()));
    }
    let answer = objects::get(&call, with_body).await;
    let mut answer = answer.map_err(|refused| unknown(refused, "BLOB_UNKNOWN", no_blob))?;
    set(answer.headers_mut(), "docker-content-digest", digest.as_str());
    Ok(answer)
}

/// Protects a blob from garbage collection for another day, and returns whether it exists.
pub async fn touch(call: &mut Call, digest: &Digest) -> Outcome<bool> {
    call.key = blob_key(digest);
    call.query = Query::default();
    let touched = alter(call, |head| {
        head.modified = time::now();
        Ok(())
    });
    match touched.await {
        Err(refused) if refused.status == StatusCode::NOT_FOUND => Ok(false),
        touched => touched.map(|_| true),
    }
}

/// Returns whether a blob exists and its data is not lost, according to this node.
pub async fn is_there(hub: &Hub, digest: &Digest) -> Outcome<bool> {
    let key = blob_key(digest);
    Ok(find(hub, BUCKET, &key).await?.is_some() && !is_lost(hub, &key).await?)
}

/// Returns whether a registry object exists but its data is lost.
pub async fn is_lost(hub: &Hub, key: &str) -> Outcome<bool> {
    let Some((head, _)) = find(hub, BUCKET, key).await? else { return Ok(false) };
    Ok(hub.object_readability(&head, Depth::Header).await? == Readability::Lost)
}

/// Removes an object of the registry.
pub async fn remove(hub: &Hub, key: &str) -> Outcome<()> {
    let (any, nothing) = (Conditions::default(), Change::default());
    publish(hub, (BUCKET, key), Write::Delete, &any, &nothing).await.map(drop)
}

/// Reads a small object into memory.
pub async fn read(hub: &Arc<Hub>, key: &str, most: usize) -> Outcome<Bytes> {
    let (head, _) = find(hub, BUCKET, key).await?.ok_or_else(|| Refused::no_key(key))?;
    if head.size > most as u64 {
        let message = format!("{key:?} has {} bytes, more than {most}.", head.size);
        return Err(Refused::bad("SIZE_INVALID", message));
    }
    let mut pieces = read::read(hub, head.pieces, 0, head.size, hub.transfer()?);
    let mut all = BytesMut::new();
    while let Some(piece) = pieces.next().await {
        all.extend_from_slice(&piece?);
    }
    Ok(all.freeze())
}

/// Writes a small object.
pub async fn write(hub: &Arc<Hub>, key: &str, bytes: Bytes, kind: &str) -> Outcome<()> {
    let size = bytes.len() as u64;
    let etag = hex(&synod_md5::md5(&bytes));
    let mut writer = Writer::begin(hub, (BUCKET, key), Some(size)).await?;
    writer.write(bytes).await?;
    let written = writer.finish().await?;
    let head = Head {
        size,
        etag,
        modified: time::now(),
        headers: [(CONTENT_TYPE.as_str().to_owned(), kind.to_owned())].into(),
        pieces: vec![(written.blob, size)],
        ..Head::default()
    };
    publish_written(hub, (BUCKET, key), &head, Some(written), &Conditions::default())
        .await
        .map(drop)
}
