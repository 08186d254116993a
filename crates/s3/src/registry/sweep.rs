//! Mark-and-sweep garbage collection of the registry. Runs on one node at a time.
//!
//! **Invariants**
//! - Manifests referenced by a tag, or by digest in a job's keys, are kept with everything they
//!   reference.
//! - Anything written or untagged within the last day is kept, since a push may be about to
//!   reference it.
//! - If any of these cannot be read, nothing is deleted.
//! - Nothing is deleted while a restore has left registry files in quarantine, since they may be
//!   tags.

use super::{BUCKET, blobs};
use crate::conditions::Conditions;
use crate::error::{Outcome, Refused};
use crate::hub::Hub;
use crate::keyspace::{self as keys, Change, Fault, Head, Snapshot};
use crate::publish::{Write, find, prepare};
use crate::time::{self, DAY_MS};
use http::StatusCode;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use synod_coord::txn::written_at;
use synod_oci::{Digest, KINDS, MANIFEST_MAX, Manifest};

const ROUND_EVERY: Duration = Duration::from_secs(3_600);
const PAGE: usize = 1_000;
/// The maximum number of deletions per round.
const REMOVED_MAX: usize = 10_000;
const TAGS: &str = "tags/";
const BLOBS: &str = "blobs/sha256/";

/// A cache of each manifest's references. Manifests are immutable.
type Known = BTreeMap<Digest, Vec<Digest>>;

/// Collects garbage periodically until dropped. `jobs` is the key prefix of job records.
pub async fn run(hub: Arc<Hub>, jobs: String) {
    let mut known = Known::new();
    loop {
        tokio::time::sleep(ROUND_EVERY).await;
        match round(&hub, &jobs, &mut known, time::now()).await {
            Ok(0) => {}
            Ok(count) => tracing::info!(count, "layers and manifests went that no image needs"),
            Err(e) => tracing::debug!(error = %e, "what no image needs goes later"),
        }
    }
}

/// The registry's state in one snapshot.
#[derive(Default)]
struct Found {
    tags: Vec<String>,
    /// The roots other than tags: recent manifests and digests in jobs.
    roots: Vec<Digest>,
    /// The deletion candidates, with their revisions.
    old: Vec<(Digest, i64)>,
}

/// Calls `each` for every pair under `prefix`.
fn all(
    now: &dyn Snapshot,
    prefix: &[u8],
    mut each: impl FnMut(String, &keys::Pair) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let (mut from, end) = (prefix.to_vec(), keys::end_of(prefix));
    loop {
        let pairs = now.page(&from, &end, PAGE)?;
        let Some(last) = pairs.last() else { return Ok(()) };
        from = keys::after(&last.key);
        for pair in &pairs {
            each(String::from_utf8_lossy(&pair.key[prefix.len()..]).into_owned(), pair)?;
        }
    }
}

/// Finds all digests in arbitrary text.
fn digests(text: &[u8]) -> impl Iterator<Item = Digest> {
    let digest =
        |at: usize| std::str::from_utf8(text.get(at..at + Digest::LENGTH)?).ok()?.parse().ok();
    memchr::memmem::find_iter(text, "sha256:").filter_map(digest)
}

fn is_manifest(head: &Head) -> Option<&str> {
    let kind = head.headers.get("content-type").map(String::as_str);
    kind.filter(|kind| KINDS.contains(kind))
}

fn look(now: &dyn Snapshot, jobs: &str, before: u64) -> Result<Found, Fault> {
    let mut found = Found::default();
    all(now, &keys::object(BUCKET, BLOBS), |hex, pair| {
        let Ok(digest) = format!("sha256:{hex}").parse::<Digest>() else { return Ok(()) };
        let head: Head = keys::decode(pair)?;
        if head.modified >= before {
            found.roots.extend(is_manifest(&head).map(|_| digest));
        } else {
            found.old.push((digest, pair.revision));
        }
        Ok(())
    })?;
    if found.old.is_empty() {
        return Ok(found);
    }
    all(now, &keys::object(BUCKET, TAGS), |name, _| {
        found.tags.push(format!("{TAGS}{name}"));
        Ok(())
    })?;
    all(now, jobs.as_bytes(), |_, pair| {
        found.roots.extend(digests(&pair.value));
        Ok(())
    })?;
    Ok(found)
}

/// Runs one collection, and returns the number of blobs deleted.
async fn round(hub: &Arc<Hub>, jobs: &str, known: &mut Known, now: u64) -> Outcome<u64> {
    hub.keys.barrier().await?;
    let (jobs, before) = (jobs.to_owned(), now.saturating_sub(DAY_MS));
    let found = hub.keys.read(move |now| look(now, &jobs, before)).await?;
    if found.old.is_empty() {
        return Ok(0);
    }
    let nodes = hub.statuses(false).await.map_err(Refused::later)?;
    if nodes.iter().flat_map(|node| &node.status).any(|status| status.quarantined_image_files > 0) {
        tracing::info!(
            "unused layers stay until the quarantined files of the registry are decided"
        );
        return Ok(0);
    }
    let mut left = found.roots;
    for tag in &found.tags {
        let text = there(blobs::read(hub, tag, Digest::LENGTH).await)?.unwrap_or_default();
        left.extend(digests(&text));
    }
    let mut needed = BTreeSet::new();
    while let Some(digest) = left.pop() {
        if needed.insert(digest.clone()) {
            if !known.contains_key(&digest)
                && let Some(named) = named(hub, &digest).await?
            {
                known.insert(digest.clone(), named);
            }
            left.extend(known.get(&digest).into_iter().flatten().cloned());
        }
    }
    known.retain(|digest, _| needed.contains(digest));
    let mut removed = 0;
    for (digest, revision) in garbage(&found.old, &needed) {
        let (key, mut change) = (super::blob_key(digest), Change::default());
        change.conditions.push(written_at(keys::object(BUCKET, &key), *revision));
        let name = (BUCKET, &*key);
        prepare(hub, name, Write::Delete, &Conditions::default(), &mut change).await?;
        removed += u64::from(!change.is_empty() && hub.keys.commit(change).await?);
    }
    Ok(removed)
}

/// Returns one round's deletions. The limit applies after the reachability check, so that
/// referenced blobs cannot hide unreferenced ones.
fn garbage<'a>(old: &'a [(Digest, i64)], needed: &BTreeSet<Digest>) -> Vec<&'a (Digest, i64)> {
    old.iter().filter(|(digest, _)| !needed.contains(digest)).take(REMOVED_MAX).collect()
}

fn there<T>(found: Outcome<T>) -> Outcome<Option<T>> {
    match found {
        Err(Refused { status: StatusCode::NOT_FOUND, .. }) => Ok(None),
        found => found.map(Some),
    }
}

/// Returns a manifest's references, or `None` if the blob is missing or not a manifest.
async fn named(hub: &Arc<Hub>, digest: &Digest) -> Outcome<Option<Vec<Digest>>> {
    let key = super::blob_key(digest);
    let Some((head, _)) = find(hub, BUCKET, &key).await? else { return Ok(None) };
    let Some(kind) = is_manifest(&head) else { return Ok(None) };
    let Some(text) = there(blobs::read(hub, &key, MANIFEST_MAX).await)? else { return Ok(None) };
    let manifest = Manifest::read(kind, &text).map_err(Refused::internal)?;
    Ok(Some(manifest.needs().into_iter().map(|needed| needed.digest.clone()).collect()))
}

#[cfg(test)]
#[path = "sweep_tests.rs"]
mod tests;
