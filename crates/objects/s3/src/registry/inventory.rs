//! Lists the images with their users, and removes the tags of unused ones.
//!
//! **Invariants**
//! - Only tags are removed here. The image stays for another day, so a deployment that has already
//!   resolved the tag can still submit it. [`super::gc`] deletes the data.
//! - A tag that a user has pushed never expires.

use super::gc::{TAGS, delete_unchanged, find_digests, for_each_pair};
use super::path::Reference;
use super::{BUCKET, blob_key, blobs, json_response, links, ownership, resolve, tag_key};
use crate::api::bucket_config::no_content;
use crate::api::router::S3Request;
use crate::auth::audit::log_image_removal;
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::find_object;
use crate::metadata::keyspace::{self as keys, KeyspaceError, ObjectMeta, Snapshot, WriteBatch};
use http::{Response, StatusCode};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_base::hex;
use synod_formats::DAY_MS;
use synod_http::Body;
use synod_kv_coordination::txn::mod_revision_eq;
use synod_kv_coordination::{JOB_RECORDS, JOBS, RELEASES};
use synod_oci::{Digest, Manifest};
use synod_s3_records::inventory::{PROVENANCE_HEADER, Provenance, StoredImage, UNUSED_PARAM};

/// The key prefix of the running operations, which may start jobs later.
pub(super) const OPERATIONS: &str = "synod/backup/operation/active/";
/// The age at which an unused tag expires.
pub(super) const RETENTION_MS: u64 = 7 * DAY_MS;
/// The metadata of a tag that holds its provenance, and its maximum size.
const PROVENANCE: &str = "x-amz-meta-provenance";
const PROVENANCE_BYTES_MAX: usize = 8 << 10;

/// By digest: descriptions of the records that name it.
type Users = BTreeMap<Digest, BTreeSet<String>>;

fn provenance_of(head: &ObjectMeta) -> Provenance {
    Provenance::from_header(head.headers.get(PROVENANCE).map_or("", String::as_str))
}

/// Writes a tag with the provenance that the request states.
pub(super) async fn write_tag(call: &S3Request, key: &str, digest: &Digest) -> S3Result<()> {
    let mut headers = BTreeMap::from([("content-type".to_owned(), "text/plain".to_owned())]);
    if let Some(text) = call.header(PROVENANCE_HEADER) {
        if text.len() > PROVENANCE_BYTES_MAX {
            return Err(S3Error::bad_request(
                "SIZE_INVALID",
                "The image's provenance is too long.",
            ));
        }
        headers.insert(PROVENANCE.to_owned(), text.to_owned());
    }
    blobs::write_with_headers(&call.ctx, (BUCKET, key), digest.to_string().into(), headers).await
}

/// Returns the provenance of a tag, unless the tag has moved away from `digest`.
pub(super) async fn provenance(
    ctx: &StoreContext,
    key: &str,
    digest: &Digest,
) -> S3Result<Option<Provenance>> {
    let etag = hex(&synod_s3_md5::md5(digest.as_str().as_bytes()));
    let tag = find_object(ctx, BUCKET, key).await?;
    Ok(tag.filter(|(head, _)| head.etag == etag).map(|(head, _)| provenance_of(&head)))
}

fn describe_user(key: &str) -> String {
    if let Some(job) = key.strip_prefix(JOB_RECORDS) {
        format!("job {job}")
    } else if let Some(rest) = key.strip_prefix(RELEASES) {
        format!("a release of {}", rest.split('/').next().unwrap_or(rest))
    } else {
        key.to_owned()
    }
}

/// Searches the records as text, so that one of an unknown format keeps its images too.
fn find_users(snapshot: &dyn Snapshot) -> Result<Users, KeyspaceError> {
    let mut users = Users::new();
    for prefix in [JOBS, RELEASES, OPERATIONS] {
        for_each_pair(snapshot, prefix.as_bytes(), |rest, pair| {
            for digest in find_digests(&pair.value) {
                users.entry(digest).or_default().insert(describe_user(&format!("{prefix}{rest}")));
            }
            Ok(())
        })?;
    }
    Ok(users)
}

/// Returns all tags without their digests, and then all manifests.
fn scan(snapshot: &dyn Snapshot) -> Result<Vec<StoredImage>, KeyspaceError> {
    let mut images = Vec::new();
    for prefix in [TAGS, links::MANIFESTS] {
        for_each_pair(snapshot, &keys::object(BUCKET, prefix), |name, pair| {
            let Some((repository, last)) = name.rsplit_once('/') else { return Ok(()) };
            let head: ObjectMeta = keys::decode(pair)?;
            let is_tag = prefix == TAGS;
            images.push(StoredImage {
                repository: repository.to_owned(),
                tag: is_tag.then(|| last.to_owned()),
                digest: links::from_hex(last).filter(|_| !is_tag),
                provenance: is_tag.then(|| provenance_of(&head)),
                bytes: None,
                stored_ms: head.modified,
                revision: pair.revision,
                used_by: BTreeSet::new(),
            });
            Ok(())
        })?;
    }
    mark_bases(&mut images);
    Ok(images)
}

/// Counts a build as a user of the tags that it is based on. Any host may be a name of this registry.
fn mark_bases(images: &mut [StoredImage]) {
    let mut builds = BTreeMap::<String, BTreeSet<String>>::new();
    for image in images.iter() {
        let Some(Provenance::Built { bases, .. }) = &image.provenance else { continue };
        let paths = bases.keys().filter_map(|base| base.split('@').next()?.split_once('/'));
        for (_, path) in paths.filter(|(host, _)| host.contains(['.', ':'])) {
            let base = if path.contains(':') { path.to_owned() } else { format!("{path}:latest") };
            if base != image.name() {
                builds.entry(base).or_default().insert(format!("the build of {}", image.name()));
            }
        }
    }

    for image in images {
        image.used_by = builds.remove(&image.name()).unwrap_or_default();
    }
}

/// Adds the digests and the users to a scan. Drops the manifests that have a tag or no user.
async fn complete(
    ctx: &Arc<StoreContext>,
    scanned: Vec<StoredImage>,
) -> S3Result<Vec<StoredImage>> {
    let users = ctx.keys.read(find_users).await?;
    let mut seen = BTreeSet::new();
    let mut images = Vec::new();

    for mut image in scanned {
        if let Some(tag) = &image.tag {
            image.digest = resolve(ctx, &image.repository, &Reference::Tag(tag.clone())).await.ok();
        }
        let records = image.digest.as_ref().and_then(|digest| users.get(digest));
        image.used_by.extend(records.into_iter().flatten().cloned());

        let is_first = seen.insert((image.repository.clone(), image.digest.clone()));
        if image.tag.is_some() || is_first && !image.used_by.is_empty() {
            images.push(image);
        }
    }
    Ok(images)
}

/// Returns the bytes of everything that a manifest leads to.
async fn measure(ctx: &Arc<StoreContext>, digest: &Digest) -> Option<u64> {
    let mut sizes = BTreeMap::new();
    let mut pending = vec![digest.clone()];
    while let Some(digest) = pending.pop() {
        let (media_type, text) = links::read(ctx, &digest).await.ok()??;
        let manifest = Manifest::parse(&media_type, &text).ok()?;
        for part in manifest.required_blobs() {
            let is_new = sizes.insert(part.digest.clone(), part.size).is_none();
            if is_new && matches!(manifest, Manifest::Index(_)) {
                pending.push(part.digest.clone());
            }
        }
    }
    Some(sizes.into_values().fold(0, u64::saturating_add))
}

/// Serves the images of the repositories that the caller may read.
pub(super) async fn list(call: &S3Request) -> S3Result<Response<Body>> {
    let ctx = &call.ctx;
    ctx.keys.barrier().await?;
    let mut scanned = ctx.keys.read(scan).await?;
    scanned.retain(|image| {
        call.requester.check_role(ctx, &format!("{BUCKET}/{}", image.repository), false).is_ok()
    });

    let mut images = complete(ctx, scanned).await?;
    for image in &mut images {
        if let Some(digest) = &image.digest {
            image.bytes = measure(ctx, digest).await;
        }
        // Other teams' applications may use it too.
        if !image.used_by.is_empty() && !ownership::may_read_bucket(call) {
            image.used_by = ["a job, release or build".to_owned()].into();
        }
    }
    Ok(json_response(&serde_json::json!(images)))
}

/// Removes a tag that still has this revision, and returns whether it did.
async fn untag(
    ctx: &Arc<StoreContext>,
    key: &str,
    revision: i64,
    digest: &Digest,
    now: u64,
) -> S3Result<bool> {
    // The collector keeps a manifest for a day after its last write.
    let manifest = blob_key(digest);
    if let Some((mut head, written)) = find_object(ctx, BUCKET, &manifest).await? {
        head.modified = now;
        let mut change = WriteBatch::default();
        change.conditions.push(mod_revision_eq(keys::object(BUCKET, &manifest), written));
        change.put(keys::object(BUCKET, &manifest), &head);
        if !ctx.keys.commit(change).await? {
            return Ok(false);
        }
    }

    delete_unchanged(ctx, key, revision).await
}

/// Answers a deletion with [`UNUSED_PARAM`].
pub(super) async fn remove_unused(
    call: &S3Request,
    name: &str,
    tag: &str,
) -> S3Result<Response<Body>> {
    let ctx = &call.ctx;
    let conflict = |reason: &str| {
        S3Error::new(
            StatusCode::CONFLICT,
            "UNSUPPORTED",
            format!("The image {name}:{tag} {reason}."),
        )
    };

    ctx.keys.barrier().await?;
    let digest = resolve(ctx, name, &Reference::Tag(tag.to_owned())).await?;
    if ctx.keys.read(find_users).await?.contains_key(&digest) {
        return Err(conflict("is in use"));
    }

    let revision = call.query.get(UNUSED_PARAM).and_then(|text| text.parse().ok()).unwrap_or(0);
    if !untag(ctx, &tag_key(name, tag), revision, &digest, synod_clock::now_ms()).await? {
        return Err(conflict("has changed meanwhile"));
    }

    log_image_removal(Some(call), &format!("{name}:{tag}@{digest}"));
    Ok(no_content())
}

/// Returns the tags of a scan that expire if they are unused.
fn candidates(mut images: Vec<StoredImage>, now: u64) -> Vec<StoredImage> {
    // An administrator may have pulled an image for teams, which cannot pull it again.
    let mut last_pulls = BTreeMap::<String, (u64, i64)>::new();
    for image in
        images.iter().filter(|image| matches!(image.provenance, Some(Provenance::Pulled { .. })))
    {
        let last = last_pulls.entry(image.repository.clone()).or_default();
        *last = (image.stored_ms, image.revision).max(*last);
    }

    images.retain(|image| {
        image.is_replaceable()
            && now.saturating_sub(image.stored_ms) > RETENTION_MS
            && last_pulls.get(&image.repository) != Some(&(image.stored_ms, image.revision))
    });
    images
}

/// Removes the old tags that deployments have written, and that nothing uses.
pub(super) async fn expire(ctx: &Arc<StoreContext>, now: u64) -> S3Result<()> {
    ctx.keys.barrier().await?;
    let old = candidates(ctx.keys.read(scan).await?, now);
    if old.is_empty() {
        return Ok(());
    }

    for image in complete(ctx, old).await? {
        if let (Some(tag), Some(digest)) = (&image.tag, &image.digest)
            && image.is_unused()
            && untag(ctx, &tag_key(&image.repository, tag), image.revision, digest, now).await?
        {
            log_image_removal(None, &format!("{}@{digest}", image.name()));
        }
    }
    Ok(())
}
