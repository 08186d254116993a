//! On-demand scrub: verifies every byte, and rebuilds missing or corrupt files.

use crate::api::router::S3Request;
use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::disk::format::BlobLabel;
use crate::disk::store::run_blocking;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::{self as keys, BlobRecord, KvPair, ObjectMeta, Snapshot};
use crate::repair::integrity::IntegrityAudit;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, Response};
use synod_http::Body;
pub use synod_s3_records::admin::ScrubProgress;

/// The maximum number of failures reported by name.
const MAX_REPORTED_FAILURES: usize = 10;
/// Object versions per read.
const VERSION_PAGE_SIZE: usize = 500;

impl StoreContext {
    /// Starts a scrub on this node, unless one is running.
    pub fn begin_scrub(&self) {
        let mut scrub = self.repair.scrub();
        if !scrub.is_running() {
            *scrub =
                ScrubProgress { requested_ms: synod_clock::now_ms(), ..ScrubProgress::default() };
            self.repair.scrub_requested.notify_one();
        }
    }

    /// Records one scrubbed file. `rebuilt` is whether it was rebuilt, or the repair error.
    pub async fn record_scrubbed(
        &self,
        blob: BlobId,
        record: &BlobRecord,
        rebuilt: Result<bool, &String>,
    ) {
        let reported = self.repair.scrub().errors.len();
        let reason = match rebuilt {
            Err(reason) if reported < MAX_REPORTED_FAILURES => {
                Some(format!("{}: {reason}", self.describe_blob(blob, record).await))
            }
            _ => None,
        };
        let mut scrub = self.repair.scrub();
        scrub.checked += 1;
        scrub.repaired += u64::from(rebuilt == Ok(true));
        scrub.failed += u64::from(rebuilt.is_err());
        scrub.errors.extend(reason);
    }

    /// Counts objects with missing blob records as failures, since they have no files to check.
    pub fn count_missing_records(&self, audit: &IntegrityAudit) {
        if audit.unrecorded > 0 {
            let mut scrub = self.repair.scrub();
            scrub.failed += audit.unrecorded;
            let names =
                audit.names.iter().take(MAX_REPORTED_FAILURES.min(audit.unrecorded as usize));
            scrub.errors.extend(names.map(|name| format!("{name}: its data is lost")));
        }
    }

    /// Returns the blob's `BUCKET/KEY` if any holder knows it, otherwise the blob ID.
    async fn describe_blob(&self, blob: BlobId, record: &BlobRecord) -> String {
        let label = self.find_label(blob, record).await;
        label.map_or_else(|| format!("blob {blob}"), |l| format!("{}/{}", l.bucket, l.key))
    }

    /// Returns whether an object may still reference the blob. Blobs of deleted or overwritten
    /// objects linger for a while.
    pub async fn is_referenced(&self, blob: BlobId, record: &BlobRecord) -> bool {
        // A storage worker cannot read the objects' records.
        if self.is_worker() {
            return true;
        }
        let Some(BlobLabel { bucket, key, .. }) = self.find_label(blob, record).await else {
            return true;
        };
        let references_blob = move |pair: &KvPair| {
            let head = keys::decode::<ObjectMeta>(pair);
            head.map_or(true, |head| head.pieces.iter().any(|(piece, _)| *piece == blob))
        };
        let read = move |snapshot: &dyn Snapshot| {
            let object = keys::object(&bucket, &key);
            let versions = keys::version(&bucket, &key, "");
            let uploads = keys::upload(&bucket, &key, "");
            let object = snapshot.page(&object, &keys::successor(&object), 1)?;
            if object.iter().any(references_blob)
                || !snapshot.page(&uploads, &keys::prefix_end(&uploads), 1)?.is_empty()
            {
                return Ok(true);
            }
            let mut from = versions.clone();
            let end = keys::prefix_end(&versions);
            loop {
                let batch = snapshot.page(&from, &end, VERSION_PAGE_SIZE)?;
                let Some(last) = batch.last() else { return Ok(false) };
                if batch.iter().any(references_blob) {
                    return Ok(true);
                }
                from = keys::successor(&last.key);
            }
        };
        self.keys.read(read).await.unwrap_or(true)
    }

    async fn find_label(&self, blob: BlobId, record: &BlobRecord) -> Option<BlobLabel> {
        if let Some((bucket, key)) = record.object.clone() {
            return Some(BlobLabel::new(blob, &bucket, &key));
        }
        let store = self.store.clone();
        let mut label = run_blocking(move || store.label(blob)).await.ok();
        for node in record.nodes.iter().filter(|node| **node != self.name) {
            if label.is_none() {
                label = self.peers.label(node, blob).await.ok();
            }
        }
        label
    }
}

/// Starts a scrub on all nodes (`POST`) or reports its progress.
pub async fn handle(call: &S3Request) -> S3Result<Response<Body>> {
    call.requester.require_root(&call.ctx, "start or inspect a scrub")?;
    let statuses = call.ctx.statuses(call.head.method == Method::POST).await;
    let text = serde_json::to_string(&statuses.map_err(S3Error::unavailable)?);
    let mut response =
        Response::new(Body::from(text.map_err(|e| S3Error::internal(e.to_string()))?));
    let content_type = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    Ok(response)
}

#[cfg(test)]
#[path = "scrub_tests.rs"]
mod tests;
