//! Links from repositories to their manifests and blobs, and from subjects to their referrers.
//!
//! All repositories share their blobs, so empty objects record these relations. Manifests from
//! releases without links lack the header [`LINKED`]. For a caller who may read the whole bucket,
//! they belong to every repository until they are pushed again or deleted.

use super::ownership::{self, Role};
use super::{BUCKET, blob_key, blobs, json_response, lists};
use crate::api::objects::set;
use crate::api::preconditions::Preconditions;
use crate::api::query::Query;
use crate::api::router::S3Request;
use crate::context::StoreContext;
use crate::error::S3Result;
use crate::metadata::commit::{ObjectWrite, commit_write, find_object};
use crate::metadata::keyspace::{ObjectMeta, WriteBatch};
use crate::metadata::versioning::update_version;
use http::Response;
use http::header::CONTENT_TYPE;
use serde_json::json;
use std::sync::Arc;
use synod_base::hex;
use synod_http::Body;
use synod_oci::{Digest, MANIFEST_MAX, MEDIA_TYPES, Referrer};

/// The prefix of `manifests/NAME/HEX`.
pub const MANIFESTS: &str = "manifests/";
/// The prefix of `uploaded/NAME/HEX`.
pub const UPLOADED: &str = "uploaded/";
/// The prefix of `referrers/NAME/@SUBJECT_HEX/HEX`. No repository's name contains `@`.
pub const REFERRERS: &str = "referrers/";
/// The header that marks a manifest whose repositories are recorded as links.
const LINKED: &str = "x-amz-meta-linked";
/// Maximum number of referrers in one response.
const PAGE_MAX: usize = 200;

pub fn manifest_link(name: &str, digest: &Digest) -> String {
    format!("{MANIFESTS}{name}/{}", digest.hex())
}

pub fn blob_link(name: &str, digest: &Digest) -> String {
    format!("{UPLOADED}{name}/{}", digest.hex())
}

fn referrers_prefix(name: &str, subject: &Digest) -> String {
    format!("{REFERRERS}{name}/@{}/", subject.hex())
}

pub fn from_hex(hex: &str) -> Option<Digest> {
    format!("sha256:{hex}").parse().ok()
}

/// Parses a link's key into the blob's digest and, for a referrer link, the subject's digest.
pub fn parse_key(key: &str) -> Option<(Digest, Option<Digest>)> {
    let (rest, manifest) = key.rsplit_once('/')?;
    let subject = rest.rsplit_once("/@").and_then(|(_, subject)| from_hex(subject));
    Some((from_hex(manifest)?, subject))
}

async fn write_link(ctx: &StoreContext, key: &str) -> S3Result<()> {
    let etag = hex(&synod_s3_md5::md5(b""));
    let head = ObjectMeta { etag, modified: synod_clock::now_ms(), ..ObjectMeta::default() };
    let unconditional = Preconditions::default();
    let nothing = WriteBatch::default();
    commit_write(ctx, (BUCKET, key), ObjectWrite::Put(&head), &unconditional, &nothing)
        .await
        .map(drop)
}

async fn mark_linked(call: &mut S3Request, digest: &Digest) -> S3Result<()> {
    (call.key, call.query) = (blob_key(digest), Query::default());
    let mark = |head: &mut ObjectMeta| {
        head.headers.insert(LINKED.into(), "true".into());
        Ok(())
    };
    update_version(call, mark).await.map(drop)
}

/// Adds a blob to a repository. The caller must have uploaded its content or already have read
/// access to it.
pub async fn add_blob(ctx: &StoreContext, name: &str, digest: &Digest) -> S3Result<()> {
    write_link(ctx, &blob_link(name, digest)).await
}

/// Adds a stored manifest to a repository, and to the referrers of its subject.
pub async fn add(
    call: &mut S3Request,
    name: &str,
    digest: &Digest,
    subject: Option<&Digest>,
) -> S3Result<()> {
    write_link(&call.ctx, &manifest_link(name, digest)).await?;
    if let Some(subject) = subject {
        write_link(&call.ctx, &(referrers_prefix(name, subject) + digest.hex())).await?;
    }
    mark_linked(call, digest).await
}

/// Removes a manifest from a repository. Its tags must be gone already.
pub async fn remove(call: &mut S3Request, name: &str, digest: &Digest) -> S3Result<()> {
    if let Some(Referrer { subject, .. }) = referrer(&call.ctx, digest).await? {
        blobs::remove(&call.ctx, &(referrers_prefix(name, &subject) + digest.hex())).await?;
    }
    blobs::remove(&call.ctx, &manifest_link(name, digest)).await?;
    mark_linked(call, digest).await
}

/// Returns a manifest's media type and text, or `None` if there is no such manifest.
pub async fn read(
    ctx: &Arc<StoreContext>,
    digest: &Digest,
) -> S3Result<Option<(String, bytes::Bytes)>> {
    let key = blob_key(digest);
    let Some((head, _)) = find_object(ctx, BUCKET, &key).await? else { return Ok(None) };
    let media_type = head.headers.get(CONTENT_TYPE.as_str());
    match media_type.filter(|kind| MEDIA_TYPES.contains(&kind.as_str())) {
        Some(kind) => Ok(Some((kind.clone(), blobs::read(ctx, &key, MANIFEST_MAX).await?))),
        None => Ok(None),
    }
}

async fn referrer(ctx: &Arc<StoreContext>, digest: &Digest) -> S3Result<Option<Referrer>> {
    let manifest = read(ctx, digest).await?;
    Ok(manifest.and_then(|(media_type, text)| Referrer::parse(&media_type, digest, &text)))
}

/// Returns whether a repository serves a manifest to this caller.
pub async fn serves_manifest(call: &S3Request, name: &str, digest: &Digest) -> S3Result<bool> {
    let Some((head, _)) = find_object(&call.ctx, BUCKET, &blob_key(digest)).await? else {
        return Ok(false);
    };
    if !head.headers.contains_key(LINKED) && ownership::may_read_bucket(call) {
        return Ok(true);
    }
    ownership::has_blob(&call.ctx, name, Role::Manifest, digest).await
}

/// Serves the index of a repository's manifests that have this subject.
pub async fn referrers(call: &S3Request, name: &str, subject: &Digest) -> S3Result<Response<Body>> {
    call.ctx.keys.barrier().await?;
    let wanted = call.query.get("artifactType");
    let last = call.query.get("last").unwrap_or_default();
    let mut digests = lists::children(&call.ctx, referrers_prefix(name, subject)).await?;
    digests.retain(|hex| hex.as_str() > last);
    let mut manifests = Vec::new();
    for digest in digests.iter().take(PAGE_MAX).filter_map(|hex| from_hex(hex)) {
        let found = referrer(&call.ctx, &digest).await?.map(|found| found.descriptor);
        manifests.extend(
            found.filter(|manifest| wanted.is_none_or(|kind| manifest["artifactType"] == kind)),
        );
    }
    let index = json!({ "schemaVersion": 2, "mediaType": MEDIA_TYPES[3], "manifests": manifests });
    let mut response = json_response(&index);
    let headers = response.headers_mut();
    set(headers, "content-type", MEDIA_TYPES[3]);
    if wanted.is_some() {
        set(headers, "oci-filters-applied", "artifactType");
    }
    if digests.len() > PAGE_MAX {
        let filter =
            wanted.map(|kind| format!("&artifactType={}", crate::api::query::encode(kind)));
        let path = call.head.uri.path();
        let last = &digests[PAGE_MAX - 1];
        let next = format!("<{path}?last={last}{}>; rel=\"next\"", filter.unwrap_or_default());
        set(headers, "link", &next);
    }
    Ok(response)
}
