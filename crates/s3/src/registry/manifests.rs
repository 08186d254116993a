//! Manifests and tags.

use super::path::Reference;
use super::{at, blob_key, blobs, make_bucket, resolve, tag_key};
use crate::error::{Outcome, Refused};
use crate::payload::Payload;
use crate::router::Call;
use crate::sums::Kind;
use http::header::CONTENT_TYPE;
use http::{Response, StatusCode};
use hyper::body::Incoming;
use synod_http::Body;
use synod_oci::{Digest, KINDS, MANIFEST_MAX, Manifest};

fn no_manifest(name: &str, digest: &Digest) -> Refused {
    let message = format!("There is no manifest {name}@{digest}.");
    Refused::new(StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN", message)
}

/// Serves a manifest.
pub async fn get(
    call: Call,
    name: &str,
    which: &Reference,
    with_body: bool,
) -> Outcome<Response<Body>> {
    call.hub.keys.barrier().await?;
    if let (Reference::Tag(tag), false) = (which, with_body)
        && blobs::is_lost(&call.hub, &tag_key(name, tag)).await?
    {
        let message = format!("The image {name}:{tag} is lost: push it again.");
        return Err(Refused::new(StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN", message));
    }
    let digest = resolve(&call.hub, name, which).await?;
    let answer = blobs::get(call, &digest, with_body).await;
    let absent = |refused: Refused| match refused.status {
        StatusCode::NOT_FOUND => no_manifest(name, &digest),
        _ => refused,
    };
    let answer = answer.map_err(absent)?;
    let kind = answer.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    match kind.is_some_and(|kind| KINDS.contains(&kind)) {
        true => Ok(answer),
        false => Err(no_manifest(name, &digest)),
    }
}

/// Stores a manifest, and tags it if the reference is a tag.
pub async fn put(
    mut call: Call,
    name: &str,
    which: &Reference,
    body: Incoming,
) -> Outcome<Response<Body>> {
    let headers = &call.head.headers;
    let payload = Payload::open(body, headers, MANIFEST_MAX as u64, None);
    let text = payload.whole(MANIFEST_MAX).await?;
    let digest = Digest::of(&Kind::Sha256.sum(&text));
    if let Reference::Digest(claimed) = which
        && *claimed != digest
    {
        let message = format!("The manifest has the digest {digest}, not {claimed}.");
        return Err(Refused::bad("DIGEST_INVALID", message));
    }
    let kind = call.header("content-type").unwrap_or_default();
    let kind = kind.split(';').next().unwrap_or_default().trim().to_owned();
    let manifest = Manifest::read(&kind, &text);
    let manifest = manifest.map_err(|why| Refused::bad("MANIFEST_INVALID", format!("{why}.")))?;
    make_bucket(&call.hub).await?;
    for needed in manifest.needs() {
        if !blobs::touch(&mut call, &needed.digest).await? {
            let message = format!("The manifest names {}, which was not pushed.", needed.digest);
            return Err(Refused::bad("MANIFEST_BLOB_UNKNOWN", message));
        }
        if blobs::is_lost(&call.hub, &blob_key(&needed.digest)).await? {
            let message = format!("The data of {} is lost: push it again.", needed.digest);
            return Err(Refused::bad("MANIFEST_BLOB_UNKNOWN", message));
        }
    }
    blobs::write(&call.hub, &blob_key(&digest), text, &kind).await?;
    if let Reference::Tag(tag) = which {
        // Keep the previous manifest for now, since a pull of it may be in progress.
        if let Ok(before) = resolve(&call.hub, name, which).await {
            blobs::touch(&mut call, &before).await?;
        }
        let text = digest.to_string().into();
        blobs::write(&call.hub, &tag_key(name, tag), text, "text/plain").await?;
    }
    let place = format!("/v2/{name}/manifests/{digest}");
    Ok(at(StatusCode::CREATED, &place, Some(&digest)))
}

/// Deletes a tag, or all of the repository's tags that point to a digest. Like layers, the manifest
/// is garbage-collected once unreferenced.
pub async fn delete(mut call: Call, name: &str, which: &Reference) -> Outcome<Response<Body>> {
    call.hub.keys.barrier().await?;
    let digest = resolve(&call.hub, name, which).await?;
    if !blobs::touch(&mut call, &digest).await? && matches!(which, Reference::Digest(_)) {
        return Err(no_manifest(name, &digest));
    }
    let tags = match which {
        Reference::Tag(tag) => vec![tag.clone()],
        Reference::Digest(_) => super::lists::all_tags(&call.hub, name).await?,
    };
    for tag in tags {
        let named = Reference::Tag(tag.clone());
        if resolve(&call.hub, name, &named).await.is_ok_and(|named| named == digest) {
            blobs::remove(&call.hub, &tag_key(name, &tag)).await?;
        }
    }
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::ACCEPTED;
    Ok(response)
}
