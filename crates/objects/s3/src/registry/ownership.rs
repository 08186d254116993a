//! Proof that a blob belongs to a repository.
//!
//! Repositories share their blobs, and a digest is no secret. A caller who may not read the whole
//! bucket therefore reaches a blob only through a repository that has a link to it, or whose
//! manifests lead to it. Such a caller adds a blob to a repository only by uploading its content, or
//! by mounting it from a repository that they may read.

use super::path::Reference;
use super::{BUCKET, blob_key, blobs, links, lists, resolve};
use crate::api::bucket_config::no_content;
use crate::api::router::S3Request;
use crate::context::StoreContext;
use crate::error::S3Result;
use crate::metadata::commit::find_object;
use http::Response;
use std::collections::BTreeSet;
use std::sync::Arc;
use synod_http::Body;
use synod_oci::{Digest, Manifest};

/// The role in which a blob is used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Plain bytes.
    Blob,
    /// A manifest, which gives access to everything it references. A blob that merely contains a
    /// manifest's text does not count, because its references have not been checked.
    Manifest,
}

impl Role {
    /// Returns the role of the blobs that a manifest references.
    pub fn of_references(manifest: &Manifest) -> Role {
        match manifest {
            Manifest::Image { .. } => Role::Blob,
            Manifest::Index(_) => Role::Manifest,
        }
    }
}

/// Returns whether the caller may read the bucket, and so every blob.
pub fn may_read_bucket(call: &S3Request) -> bool {
    call.requester.check_role(&call.ctx, BUCKET, false).is_ok()
}

/// Returns whether a repository holds an application's uploads and mounted files, which the caller only
/// views. They can contain secrets, such as the project's `.env`.
fn is_withheld(call: &S3Request, name: &str) -> bool {
    name.ends_with("/content")
        && call.requester.check_role(&call.ctx, &format!("{BUCKET}/{name}"), true).is_err()
}

/// Returns whether the caller may use a blob through a repository. It may still be missing.
pub async fn may_use(call: &S3Request, name: &str, role: Role, digest: &Digest) -> S3Result<bool> {
    Ok(may_read_bucket(call)
        || !is_withheld(call, name) && has_blob(&call.ctx, name, role, digest).await?)
}

/// Returns whether the caller may mount a blob from the repository `from`.
pub async fn may_mount(call: &S3Request, from: &str, digest: &Digest) -> S3Result<bool> {
    let may_read = synod_oci::validate_name(from).is_ok()
        && !is_withheld(call, from)
        && call.requester.check_role(&call.ctx, &format!("{BUCKET}/{from}"), false).is_ok();
    Ok(may_read_bucket(call) || may_read && has_blob(&call.ctx, from, Role::Blob, digest).await?)
}

/// Answers a request with [`super::OWN_PARAM`].
pub async fn handle_ownership_query(
    call: &S3Request,
    name: &str,
    role: Role,
    digest: &Digest,
) -> S3Result<Response<Body>> {
    call.ctx.keys.barrier().await?;
    if has_blob(&call.ctx, name, role, digest).await? {
        Ok(no_content())
    } else {
        Err(blobs::no_blob(digest))
    }
}

/// Returns whether a blob exists and belongs to a repository. Call it after a read barrier.
pub async fn has_blob(
    ctx: &Arc<StoreContext>,
    name: &str,
    role: Role,
    digest: &Digest,
) -> S3Result<bool> {
    if find_object(ctx, BUCKET, &blob_key(digest)).await?.is_none() {
        return Ok(false);
    }
    let link = match role {
        Role::Blob => links::blob_link(name, digest),
        Role::Manifest => links::manifest_link(name, digest),
    };
    Ok(find_object(ctx, BUCKET, &link).await?.is_some()
        || is_reachable_from_manifests(ctx, name, role, digest).await?)
}

/// Searches a repository's manifests for a blob without a link. A stored blob may have none, and
/// an index may list another repository's image. Unreadable tags and manifests are skipped.
async fn is_reachable_from_manifests(
    ctx: &Arc<StoreContext>,
    name: &str,
    role: Role,
    target: &Digest,
) -> S3Result<bool> {
    let linked = lists::children(ctx, format!("{}{name}/", links::MANIFESTS)).await?;
    let mut pending: Vec<Digest> = linked.iter().filter_map(|hex| links::from_hex(hex)).collect();
    for tag in lists::all_tags(ctx, name).await? {
        pending.extend(resolve(ctx, name, &Reference::Tag(tag)).await.ok());
    }
    let mut seen = BTreeSet::new();
    while let Some(digest) = pending.pop() {
        if digest == *target {
            return Ok(true);
        }
        if !seen.insert(digest.clone()) {
            continue;
        }
        let Ok(Some((media_type, text))) = links::read(ctx, &digest).await else { continue };
        let Ok(manifest) = Manifest::parse(&media_type, &text) else { continue };
        let mut parts = manifest.required_blobs().into_iter().map(|part| &part.digest);
        if Role::of_references(&manifest) == Role::Manifest {
            pending.extend(parts.cloned());
        } else if role == Role::Blob && parts.any(|part| part == target) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
#[path = "ownership_tests.rs"]
mod tests;
