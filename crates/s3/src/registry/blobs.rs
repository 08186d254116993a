//! What is named by its SHA-256, and small objects as a whole.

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

/// An answer with a blob, or with the part of it that is asked for.
pub async fn get(mut call: Call, digest: &Digest, with_body: bool) -> Outcome<Response<Body>> {
    call.key = blob_key(digest);
    // Parameters mean nothing here.
    call.query = Query::default();
    let no_blob = || format!("There is no blob {digest}.");
    // A client that pushes asks with HEAD, and must send again what is lost.
    if !with_body && is_lost(&call.hub, &call.key).await? {
        return Err(Refused::new(StatusCode::NOT_FOUND, "BLOB_UNKNOWN", no_blob()));
    }
    let answer = objects::get(&call, with_body).await;
    let mut answer = answer.map_err(|refused| unknown(refused, "BLOB_UNKNOWN", no_blob))?;
    set(answer.headers_mut(), "docker-content-digest", digest.as_str());
    Ok(answer)
}

/// Has a blob stay for another day, if it is there: until then nothing needs to name it.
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

/// Whether there is one whose data is not lost, as this node knows it.
pub async fn is_there(hub: &Hub, digest: &Digest) -> Outcome<bool> {
    let key = blob_key(digest);
    Ok(find(hub, BUCKET, &key).await?.is_some() && !is_lost(hub, &key).await?)
}

/// Whether an object of the registry exists, and its holders have lost its data.
pub async fn is_lost(hub: &Hub, key: &str) -> Outcome<bool> {
    let Some((head, _)) = find(hub, BUCKET, key).await? else { return Ok(false) };
    Ok(hub.object_readability(&head, Depth::Header).await? == Readability::Lost)
}

/// Removes an object of the registry.
pub async fn remove(hub: &Hub, key: &str) -> Outcome<()> {
    let (any, nothing) = (Conditions::default(), Change::default());
    publish(hub, (BUCKET, key), Write::Delete, &any, &nothing).await.map(drop)
}

/// All of a small object.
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

/// Makes a small object of these bytes.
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
