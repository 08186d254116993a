//! Enforces bucket lifecycle rules. Runs on one node at a time.
//!
//! **Invariants**
//! - Each batch examines a bounded number of objects, so clients hardly notice the load.
//! - An object that was written or locked since it was examined is kept.

use crate::api::lifecycle::{LifecycleRule, load_rules};
use crate::api::multipart::abort_upload;
use crate::api::preconditions::Preconditions;
use crate::context::StoreContext;
use crate::error::S3Result;
use crate::metadata::commit::{ObjectWrite, prepare};
use crate::metadata::keyspace::{self as keys, UploadRecord, WriteBatch};
use crate::metadata::version_cursor::{VersionCursor, VersionEntry};
use crate::metadata::versioning::find_version;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_kv_coordination::txn::{between, key_exists, mod_revision_eq, range_is_empty};

/// Versions, uploads or buckets examined per batch.
const BATCH_SIZE: usize = 1_000;
const BATCH_INTERVAL: Duration = Duration::from_millis(200);
/// The interval between full scans. Rules have a granularity of days.
const SCAN_INTERVAL: Duration = Duration::from_secs(3_600);
/// The retry delay after a failed scan.
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// Runs lifecycle scans until dropped. The next leader starts over.
pub async fn run(ctx: Arc<StoreContext>) {
    let mut scan = LifecycleScan::default();
    let mut next_scan = Instant::now() + RETRY_DELAY;
    loop {
        tokio::time::sleep(BATCH_INTERVAL.max(next_scan.saturating_duration_since(Instant::now())))
            .await;
        match scan.step(&ctx, synod_clock::expiry_time_ms(synod_clock::PROBATION_MAX_MS)).await {
            Ok(true) => continue,
            Ok(false) => next_scan = Instant::now() + SCAN_INTERVAL,
            Err(e) => {
                tracing::debug!(error = %e, "cannot apply lifecycle rules; will retry");
                next_scan = Instant::now() + RETRY_DELAY;
            }
        }
        if scan.removed > 0 {
            let count = scan.removed;
            tracing::info!(count, "lifecycle rules expired objects, versions or uploads");
        }
        scan = LifecycleScan::default();
    }
}

/// The state of one scan over all buckets.
#[derive(Default)]
struct LifecycleScan {
    /// The key from which to resume listing buckets.
    bucket_cursor: Vec<u8>,
    bucket: Option<BucketScan>,
    removed: u64,
}

/// The scan state within one bucket.
struct BucketScan {
    bucket: String,
    rules: Vec<LifecycleRule>,
    /// The version cursor, or `None` once all versions are done.
    versions: Option<VersionCursor>,
    /// The key from which to resume listing uploads.
    upload_cursor: Vec<u8>,
    /// The number of noncurrent versions seen for the current key. `previous_modified` is the previous
    /// entry's modification time.
    noncurrent: u32,
    previous_modified: u64,
}

impl BucketScan {
    fn new(bucket: String, rules: Vec<LifecycleRule>) -> BucketScan {
        let prefix = common_prefix(&rules).to_owned();
        let versions = VersionCursor::new(&bucket, &prefix);
        let uploads = keys::uploads(&bucket, &prefix);
        BucketScan {
            bucket,
            rules,
            versions: Some(versions),
            upload_cursor: uploads,
            noncurrent: 0,
            previous_modified: 0,
        }
    }

    /// Returns the write that expires a version, if it is due.
    fn expiry_write<'a>(&mut self, entry: &'a VersionEntry, now: u64) -> Option<ObjectWrite<'a>> {
        let key = &entry.key;
        let head = &entry.head;
        let replaced = self.previous_modified;
        self.previous_modified = head.modified;
        let remove = |version| Some(ObjectWrite::DeleteVersion { version, bypass: false });
        if entry.is_latest {
            self.noncurrent = 0;
            if self.rules.iter().any(|rule| rule.expires_object(key, head, now)) {
                return Some(ObjectWrite::Delete);
            }
            let is_due = self.rules.iter().any(|rule| rule.expires_marker(key, head, now));
            return if is_due { remove(head.version()) } else { None };
        }
        let newer = self.noncurrent;
        self.noncurrent += 1;
        let is_due =
            self.rules.iter().any(|rule| rule.expires_noncurrent(key, head, replaced, newer, now));
        if is_due { remove(head.version()) } else { None }
    }
}

/// Returns the longest common prefix of all rules.
fn common_prefix(rules: &[LifecycleRule]) -> &str {
    let mut prefixes = rules.iter().map(LifecycleRule::prefix);
    let first = prefixes.next().unwrap_or_default();
    prefixes.fold(first, |common, next| {
        let shared_chars = common.chars().zip(next.chars()).take_while(|(a, b)| a == b);
        &common[..shared_chars.map(|(c, _)| c.len_utf8()).sum()]
    })
}

impl LifecycleScan {
    /// Processes one batch, and returns whether more work remains.
    async fn step(&mut self, ctx: &StoreContext, now: u64) -> S3Result<bool> {
        let Some(mut work) = self.bucket.take() else { return self.next_bucket(ctx).await };
        if let Some(cursor) = &mut work.versions {
            let entries = cursor.next_page(ctx, BATCH_SIZE).await?;
            if entries.is_empty() {
                work.versions = None;
            }
            for entry in &entries {
                if let Some(write) = work.expiry_write(entry, now) {
                    self.removed +=
                        u64::from(expire_version(ctx, &work.bucket, entry, write).await?);
                }
            }
            self.bucket = Some(work);
            return Ok(true);
        }
        let end = keys::prefix_end(&keys::uploads(&work.bucket, common_prefix(&work.rules)));
        let uploads = ctx.keys.page(work.upload_cursor.clone(), end, BATCH_SIZE).await?;
        let Some(last) = uploads.last() else { return Ok(true) };
        work.upload_cursor = keys::successor(&last.key);
        let prefix_len = keys::uploads(&work.bucket, "").len();
        for pair in &uploads {
            let name = String::from_utf8_lossy(&pair.key[prefix_len..]).into_owned();
            let Some((key, id)) = name.split_once('\0') else { continue };
            let upload: UploadRecord = keys::decode(pair)?;
            if work.rules.iter().any(|rule| rule.expires_upload(key, upload.started, now)) {
                self.removed += u64::from(abort_upload(ctx, (&work.bucket, key), id).await?);
            }
        }
        self.bucket = Some(work);
        Ok(true)
    }

    /// Searches the next batch of buckets for one with enabled rules.
    async fn next_bucket(&mut self, ctx: &StoreContext) -> S3Result<bool> {
        let prefix = keys::bucket("");
        let from = prefix.clone().max(std::mem::take(&mut self.bucket_cursor));
        let buckets = ctx.keys.page(from, keys::prefix_end(&prefix), BATCH_SIZE).await?;
        for pair in &buckets {
            self.bucket_cursor = keys::successor(&pair.key);
            let bucket = String::from_utf8_lossy(&pair.key[prefix.len()..]).into_owned();
            let mut rules = load_rules(ctx, &bucket).await?;
            rules.retain(LifecycleRule::is_enabled);
            if !rules.is_empty() {
                self.bucket = Some(BucketScan::new(bucket, rules));
                return Ok(true);
            }
        }
        Ok(!buckets.is_empty())
    }
}

/// Expires a version unless it has changed.
async fn expire_version(
    ctx: &StoreContext,
    bucket: &str,
    entry: &VersionEntry,
    write: ObjectWrite<'_>,
) -> S3Result<bool> {
    let mut change = WriteBatch::default();
    change.conditions.push(mod_revision_eq(entry.record_key.clone(), entry.revision));
    if entry.is_latest && entry.head.is_delete_marker {
        // Keep a delete marker while older versions exist.
        let end = keys::prefix_end(&keys::version(bucket, &entry.key, ""));
        change.conditions.push(range_is_empty(between(keys::successor(&entry.record_key), end)));
    }
    if !entry.is_latest {
        // A delete marker that has since become the latest version must stay, because it hides
        // older ones.
        let newest = find_version(ctx, bucket, &entry.key, None).await?;
        let Some(newest) = newest.filter(|newest| newest.key != entry.record_key) else {
            return Ok(false);
        };
        change.conditions.push(key_exists(newest.key));
    }
    let name = (bucket, &*entry.key);
    let unconditional = Preconditions::default();
    match prepare(ctx, name, write, &unconditional, &mut change).await {
        Ok(_) => Ok(!change.is_empty() && ctx.keys.commit(change).await?),
        // The version is locked, or the bucket was deleted.
        Err(error) if error.status.is_client_error() => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
#[path = "expiration_tests.rs"]
mod tests;
