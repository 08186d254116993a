//! Mark-and-sweep garbage collection of the registry. Runs on one node at a time.
//!
//! **Invariants**
//! - A manifest is kept if a tag references it or a job or a release has its digest. Everything it
//!   references is also kept, as are its referrers (manifests that name it as `subject`).
//! - Anything written or untagged within the last day is kept, since a push may be about to
//!   reference it.
//! - If any of these cannot be read, nothing is deleted.
//! - Nothing is deleted while a restore has left registry files in quarantine, since they may be
//!   tags.

use super::{BUCKET, blobs, inventory, links};
use crate::api::preconditions::Preconditions;
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::{ObjectWrite, find_object, prepare};
use crate::metadata::keyspace::{self as keys, KeyspaceError, ObjectMeta, Snapshot, WriteBatch};
use http::StatusCode;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use synod_formats::DAY_MS;
use synod_kv_coordination::txn::mod_revision_eq;
use synod_oci::{Digest, MANIFEST_MAX, MEDIA_TYPES, Manifest};

const GC_INTERVAL: Duration = Duration::from_secs(3_600);
const PAGE_SIZE: usize = 1_000;
/// The maximum number of deletions per round.
const MAX_CANDIDATES: usize = 10_000;
pub(super) const TAGS: &str = "tags/";
const BLOBS: &str = "blobs/sha256/";

/// A cache of each manifest's references. Manifests are immutable.
type ReferenceCache = BTreeMap<Digest, Vec<Digest>>;

/// Collects garbage periodically until dropped. `jobs_prefix` is the key prefix of job records.
pub async fn run(ctx: Arc<StoreContext>, jobs_prefix: String) {
    let mut cache = ReferenceCache::new();
    loop {
        tokio::time::sleep(GC_INTERVAL).await;
        let now = synod_clock::expiry_time_ms(DAY_MS);
        match collect_garbage(&ctx, &jobs_prefix, &mut cache, now).await {
            Ok(0) => {}
            Ok(count) => tracing::info!(count, "deleted unused layers and manifests"),
            Err(e) => tracing::debug!(error = %e, "cannot delete unused layers; will retry"),
        }
        let now = synod_clock::expiry_time_ms(inventory::RETENTION_MS);
        if let Err(e) = inventory::expire(&ctx, now).await {
            tracing::debug!(error = %e, "cannot remove unused images; will retry");
        }
    }
}

/// The registry's state in one snapshot.
#[derive(Default)]
struct RegistryScan {
    /// The keys and revisions of the tags.
    tags: Vec<(String, i64)>,
    /// The roots other than tags: recent manifests and digests in jobs.
    roots: Vec<Digest>,
    /// The deletion candidates, with their revisions.
    candidates: Vec<(Digest, i64)>,
    /// The manifests that have each subject.
    referrers: BTreeMap<Digest, Vec<Digest>>,
    /// The keys and revisions of the links to each blob. A link keeps nothing alive.
    links: BTreeMap<Digest, Vec<(String, i64)>>,
}

/// Calls `visit` for every pair under `prefix`.
pub(super) fn for_each_pair(
    snapshot: &dyn Snapshot,
    prefix: &[u8],
    mut visit: impl FnMut(String, &keys::KvPair) -> Result<(), KeyspaceError>,
) -> Result<(), KeyspaceError> {
    let mut from = prefix.to_vec();
    let end = keys::prefix_end(prefix);
    loop {
        let pairs = snapshot.page(&from, &end, PAGE_SIZE)?;
        let Some(last) = pairs.last() else { return Ok(()) };
        from = keys::successor(&last.key);
        for pair in &pairs {
            visit(String::from_utf8_lossy(&pair.key[prefix.len()..]).into_owned(), pair)?;
        }
    }
}

/// Finds all digests in arbitrary text.
pub(super) fn find_digests(text: &[u8]) -> impl Iterator<Item = Digest> {
    let digest =
        |pos: usize| std::str::from_utf8(text.get(pos..pos + Digest::LENGTH)?).ok()?.parse().ok();
    memchr::memmem::find_iter(text, "sha256:").filter_map(digest)
}

fn manifest_type(head: &ObjectMeta) -> Option<&str> {
    let kind = head.headers.get("content-type").map(String::as_str);
    kind.filter(|kind| MEDIA_TYPES.contains(kind))
}

fn scan_registry(
    snapshot: &dyn Snapshot,
    jobs_prefix: &str,
    cutoff_ms: u64,
) -> Result<RegistryScan, KeyspaceError> {
    let mut scan = RegistryScan::default();
    for_each_pair(snapshot, &keys::object(BUCKET, BLOBS), |hex, pair| {
        let Ok(digest) = format!("sha256:{hex}").parse::<Digest>() else { return Ok(()) };
        let head: ObjectMeta = keys::decode(pair)?;
        if head.modified >= cutoff_ms {
            scan.roots.extend(manifest_type(&head).map(|_| digest));
        } else {
            scan.candidates.push((digest, pair.revision));
        }
        Ok(())
    })?;
    if scan.candidates.is_empty() {
        return Ok(scan);
    }
    for_each_pair(snapshot, &keys::object(BUCKET, TAGS), |name, pair| {
        scan.tags.push((format!("{TAGS}{name}"), pair.revision));
        Ok(())
    })?;
    for prefix in [links::MANIFESTS, links::REFERRERS, links::UPLOADED] {
        for_each_pair(snapshot, &keys::object(BUCKET, prefix), |name, pair| {
            let Some((blob, subject)) = links::parse_key(&name) else { return Ok(()) };
            if let Some(subject) = subject {
                scan.referrers.entry(subject).or_default().push(blob.clone());
            }
            scan.links.entry(blob).or_default().push((format!("{prefix}{name}"), pair.revision));
            Ok(())
        })?;
    }
    for prefix in [jobs_prefix, synod_kv_coordination::RELEASES, inventory::OPERATIONS] {
        for_each_pair(snapshot, prefix.as_bytes(), |_, pair| {
            scan.roots.extend(find_digests(&pair.value));
            Ok(())
        })?;
    }
    Ok(scan)
}

/// Runs one collection, and returns the number of blobs deleted.
async fn collect_garbage(
    ctx: &Arc<StoreContext>,
    jobs: &str,
    cache: &mut ReferenceCache,
    now: u64,
) -> S3Result<u64> {
    ctx.keys.barrier().await?;
    let jobs = jobs.to_owned();
    let before = now.saturating_sub(DAY_MS);
    let scan = ctx.keys.read(move |snapshot| scan_registry(snapshot, &jobs, before)).await?;
    if scan.candidates.is_empty() {
        return Ok(0);
    }
    let nodes = ctx.statuses(false).await.map_err(S3Error::unavailable)?;
    if nodes.iter().any(|node| {
        node.status.as_ref().map_or(!node.lost, |status| status.quarantined_image_files > 0)
    }) {
        tracing::info!(
            "not deleting unused image layers while a node is unreachable, or any of the image registry's files are quarantined"
        );
        return Ok(0);
    }
    let mut pending = scan.roots;
    for (tag, revision) in &scan.tags {
        let text =
            none_if_missing(blobs::read(ctx, tag, Digest::LENGTH).await)?.unwrap_or_default();
        // The image that has just lost this tag keeps its layers for a day, but is not among the roots.
        if find_object(ctx, BUCKET, tag).await?.is_none_or(|(_, current)| current != *revision) {
            return Ok(0);
        }
        pending.extend(find_digests(&text));
    }
    let mut needed = BTreeSet::new();
    while let Some(digest) = pending.pop() {
        if needed.insert(digest.clone()) {
            if !cache.contains_key(&digest)
                && let Some(references) = manifest_references(ctx, &digest).await?
            {
                cache.insert(digest.clone(), references);
            }
            pending.extend(cache.get(&digest).into_iter().flatten().cloned());
            pending.extend(scan.referrers.get(&digest).into_iter().flatten().cloned());
        }
    }
    cache.retain(|digest, _| needed.contains(digest));
    let mut removed = 0;
    for (digest, revision) in garbage(&scan.candidates, &needed) {
        if delete_unchanged(ctx, &super::blob_key(digest), *revision).await? {
            removed += 1;
            for (key, revision) in scan.links.get(digest).into_iter().flatten() {
                delete_unchanged(ctx, key, *revision).await?;
            }
        }
    }
    Ok(removed)
}

/// Deletes an object unless it was written after `revision`, and returns whether it did.
pub(super) async fn delete_unchanged(
    ctx: &Arc<StoreContext>,
    key: &str,
    revision: i64,
) -> S3Result<bool> {
    let mut change = WriteBatch::default();
    change.conditions.push(mod_revision_eq(keys::object(BUCKET, key), revision));
    prepare(ctx, (BUCKET, key), ObjectWrite::Delete, &Preconditions::default(), &mut change)
        .await?;
    Ok(!change.is_empty() && ctx.keys.commit(change).await?)
}

/// Returns one round's deletions. The limit applies after the reachability check, so that
/// referenced blobs cannot hide unreferenced ones.
fn garbage<'a>(
    candidates: &'a [(Digest, i64)],
    needed: &BTreeSet<Digest>,
) -> Vec<&'a (Digest, i64)> {
    candidates.iter().filter(|(digest, _)| !needed.contains(digest)).take(MAX_CANDIDATES).collect()
}

fn none_if_missing<T>(found: S3Result<T>) -> S3Result<Option<T>> {
    match found {
        Err(S3Error { status: StatusCode::NOT_FOUND, .. }) => Ok(None),
        found => found.map(Some),
    }
}

/// Returns a manifest's references, or `None` if the blob is missing or not a manifest.
async fn manifest_references(
    ctx: &Arc<StoreContext>,
    digest: &Digest,
) -> S3Result<Option<Vec<Digest>>> {
    let key = super::blob_key(digest);
    let Some((head, _)) = find_object(ctx, BUCKET, &key).await? else { return Ok(None) };
    let Some(kind) = manifest_type(&head) else { return Ok(None) };
    let Some(text) = none_if_missing(blobs::read(ctx, &key, MANIFEST_MAX).await)? else {
        return Ok(None);
    };
    let manifest = Manifest::parse(kind, &text).map_err(S3Error::internal)?;
    Ok(Some(manifest.required_blobs().into_iter().map(|needed| needed.digest.clone()).collect()))
}

#[cfg(test)]
#[path = "gc_tests.rs"]
mod tests;
