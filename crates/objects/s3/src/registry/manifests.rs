//! Manifests and tags.

use super::ownership::{self, Role};
use super::path::Reference;
use super::{
    blob_key, blobs, ensure_bucket, inventory, links, location_response, quota, resolve, tag_key,
};
use crate::api::checksum::ChecksumAlgorithm;
use crate::api::objects::set;
use crate::api::payload::Payload;
use crate::api::router::S3Request;
use crate::auth::audit::log_image_removal;
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use http::header::CONTENT_TYPE;
use http::{Response, StatusCode};
use hyper::body::Incoming;
use std::sync::Arc;
use synod_http::Body;
use synod_oci::{Digest, MANIFEST_MAX, MEDIA_TYPES, Manifest, Referrer};
use synod_s3_records::inventory::PROVENANCE_HEADER;

fn no_manifest(name: &str, digest: &Digest) -> S3Error {
    let message = format!("The manifest {name}@{digest} does not exist.");
    S3Error::new(StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN", message)
}

/// Serves a manifest.
pub async fn get(
    call: S3Request,
    name: &str,
    reference: &Reference,
    with_body: bool,
) -> S3Result<Response<Body>> {
    call.ctx.keys.barrier().await?;
    if let (Reference::Tag(tag), false) = (reference, with_body)
        && blobs::is_lost(&call.ctx, &tag_key(name, tag)).await?
    {
        let message = format!("The image {name}:{tag} is lost: push it again.");
        return Err(S3Error::new(StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN", message));
    }
    let digest = resolve(&call.ctx, name, reference).await?;
    if matches!(reference, Reference::Digest(_))
        && !links::serves_manifest(&call, name, &digest).await?
    {
        return Err(no_manifest(name, &digest));
    }
    let provenance = match reference {
        Reference::Tag(tag) => {
            inventory::provenance(&call.ctx, &tag_key(name, tag), &digest).await?
        }
        Reference::Digest(_) => None,
    };

    let response = blobs::get(call, &digest, with_body).await;
    let to_manifest_unknown = |error: S3Error| match error.status {
        StatusCode::NOT_FOUND => no_manifest(name, &digest),
        _ => error,
    };
    let mut response = response.map_err(to_manifest_unknown)?;
    if let Some(provenance) = provenance {
        set(response.headers_mut(), PROVENANCE_HEADER, &provenance.to_header());
    }

    let media_type =
        response.headers().get(CONTENT_TYPE).and_then(|media_type| media_type.to_str().ok());
    if media_type.is_some_and(|media_type| MEDIA_TYPES.contains(&media_type)) {
        Ok(response)
    } else {
        Err(no_manifest(name, &digest))
    }
}

/// Stores a manifest, and tags it if the reference is a tag.
pub async fn put(
    mut call: S3Request,
    name: &str,
    reference: &Reference,
    body: Incoming,
) -> S3Result<Response<Body>> {
    let headers = &call.head.headers;
    let payload = Payload::with_limit(body, headers, MANIFEST_MAX as u64, None);
    let text = payload.read_all(MANIFEST_MAX).await?;
    let digest = Digest::from_sha256(&ChecksumAlgorithm::Sha256.compute(&text));
    if let Reference::Digest(claimed) = reference
        && *claimed != digest
    {
        let message = format!("The manifest has the digest {digest}, not {claimed}.");
        return Err(S3Error::bad_request("DIGEST_INVALID", message));
    }
    let media_type = call.header("content-type").unwrap_or_default();
    let media_type = media_type.split(';').next().unwrap_or_default().trim().to_owned();
    let manifest = Manifest::parse(&media_type, &text);
    let manifest = manifest
        .map_err(|reason| S3Error::bad_request("MANIFEST_INVALID", format!("{reason}.")))?;
    ensure_bucket(&call.ctx).await?;
    let role = Role::of_references(&manifest);
    for needed in manifest.required_blobs() {
        if !ownership::may_use(&call, name, role, &needed.digest).await?
            || !blobs::touch(&mut call, &needed.digest).await?
        {
            let message =
                format!("The manifest refers to {}, which was not pushed.", needed.digest);
            return Err(S3Error::bad_request("MANIFEST_BLOB_UNKNOWN", message));
        }
        if blobs::is_lost(&call.ctx, &blob_key(&needed.digest)).await? {
            let message = format!("The data of {} is lost: push it again.", needed.digest);
            return Err(S3Error::bad_request("MANIFEST_BLOB_UNKNOWN", message));
        }
    }
    let parts = manifest.required_blobs().into_iter().map(|part| (part.digest.clone(), 0));
    let wanted = parts.chain([(digest.clone(), text.len() as u64)]).collect();
    quota::admit_links(&call.ctx, name, wanted).await?;
    for needed in manifest.required_blobs() {
        // Clients do not upload blobs that already exist. Link them here, so pulls need not search.
        links::add_blob(&call.ctx, name, &needed.digest).await?;
    }
    let subject = Referrer::parse(&media_type, &digest, &text).map(|referrer| referrer.subject);
    blobs::write(&call.ctx, &blob_key(&digest), text, &media_type).await?;
    links::add(&mut call, name, &digest, subject.as_ref()).await?;
    if let Reference::Tag(tag) = reference {
        // Keep the previous manifest for now, since a pull of it may be in progress.
        if let Some(before) = tagged(&call.ctx, name, tag).await? {
            blobs::touch(&mut call, &before).await?;
        }
        inventory::write_tag(&call, &tag_key(name, tag), &digest).await?;
    }
    let location = format!("/v2/{name}/manifests/{digest}");
    let mut response = location_response(StatusCode::CREATED, &location, Some(&digest));
    if let Some(subject) = subject {
        set(response.headers_mut(), "oci-subject", subject.as_str());
    }
    Ok(response)
}

/// Returns a tag's digest, or `None` if the tag is missing or its data is lost.
async fn tagged(ctx: &Arc<StoreContext>, name: &str, tag: &str) -> S3Result<Option<Digest>> {
    match resolve(ctx, name, &Reference::Tag(tag.into())).await {
        Err(e) if e.status == StatusCode::NOT_FOUND => Ok(None),
        Err(_) if blobs::is_lost(ctx, &tag_key(name, tag)).await? => Ok(None),
        found => found.map(Some),
    }
}

/// Deletes a tag, or removes a manifest and its tags from the repository. Like layers, the
/// manifest's data is garbage-collected once unreferenced.
pub async fn delete(
    mut call: S3Request,
    name: &str,
    reference: &Reference,
) -> S3Result<Response<Body>> {
    call.ctx.keys.barrier().await?;
    let digest = resolve(&call.ctx, name, reference).await?;
    let by_digest = matches!(reference, Reference::Digest(_));
    if by_digest && !links::serves_manifest(&call, name, &digest).await? {
        return Err(no_manifest(name, &digest));
    }
    blobs::touch(&mut call, &digest).await?;
    let tags = match reference {
        Reference::Tag(tag) => vec![tag.clone()],
        Reference::Digest(_) => super::lists::all_tags(&call.ctx, name).await?,
    };
    for tag in tags {
        if tagged(&call.ctx, name, &tag).await?.as_ref() == Some(&digest) {
            blobs::remove(&call.ctx, &tag_key(name, &tag)).await?;
            log_image_removal(Some(&call), &format!("{name}:{tag}@{digest}"));
        }
    }
    if by_digest {
        links::remove(&mut call, name, &digest).await?;
        log_image_removal(Some(&call), &format!("{name}@{digest}"));
    }
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::ACCEPTED;
    Ok(response)
}
