//! Quarantine: files that no record references, and the operator API for them.
//!
//! They result from restoring an older snapshot, or from an upload whose node died before the
//! commit. A quarantined file stays in place, so a later restore of a newer snapshot finds it
//! again.

use crate::api::router::S3Request;
use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::disk::format::BlobLabel;
use crate::disk::store::run_blocking;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::{self as keys, KeyspaceError};
use crate::repair::gc::{DELETE_BATCH_SIZE, unavailable};
use crate::repair::probe::{FileReport, ProbeDepth};
use crate::repair::recover;
use http::{Response, StatusCode};
use hyper::body::Incoming;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_http::{Body, respond};
pub use synod_s3_records::admin::{
    MAX_DISCARD_BLOBS, QuarantinePage, QuarantineRequest, QuarantinedBlob,
};

/// A node ends its page after the subdirectory in which it reaches this many files.
const PAGE_FILES: usize = 2_000;
/// Enough for the 10,000 parts of the largest upload.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// One page of a node's quarantined files.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeQuarantinePage {
    files: Vec<FileReport>,
    next: Option<u8>,
}

/// Handles a quarantine request.
pub async fn handle(call: &S3Request, body: Incoming) -> S3Result<Response<Body>> {
    let body = synod_http::read_body(body, REQUEST_BYTES_MAX).await;
    call.requester.require_root(&call.ctx, "list, recover or discard quarantined files")?;
    let invalid = |reason: String| {
        S3Error::bad_request("InvalidRequest", format!("Invalid request: {reason}."))
    };
    let body = body.map_err(|e| invalid(e.to_string()))?;
    let ctx = &call.ctx;
    ctx.keys.barrier().await?;
    let json = match serde_json::from_slice(&body).map_err(|e| invalid(e.to_string()))? {
        QuarantineRequest::List { from } => serde_json::to_string(&list(ctx, from).await?),
        QuarantineRequest::Recover { blobs, bucket: into, replace } => {
            serde_json::to_string(&recover::recover(ctx, &blobs, into, replace).await?)
        }
        QuarantineRequest::Discard { blobs } if blobs.len() > MAX_DISCARD_BLOBS => {
            return Err(invalid(format!("the request lists more than {MAX_DISCARD_BLOBS} blobs")));
        }
        QuarantineRequest::Discard { blobs } => serde_json::to_string(&discard(ctx, &blobs).await?),
    };
    let json = json.map_err(|e| S3Error::internal(e.to_string()))?;
    Ok(respond(StatusCode::OK, "application/json", json))
}

async fn list(ctx: &StoreContext, from: u8) -> S3Result<QuarantinePage> {
    let mut page = QuarantinePage::default();
    let mut files = BTreeMap::<_, Vec<_>>::new();
    for (node, _) in ctx.peers.nodes().await? {
        let listed = if node == ctx.name {
            ctx.list_quarantined(from).await.map_err(|e| format!("{e:?}"))
        } else {
            ctx.peers.fetch_quarantine(&node, from).await
        };
        match listed {
            Ok(listed) => {
                page.next = page.next.into_iter().chain(listed.next).min();
                listed.files.into_iter().for_each(|f| files.entry(f.blob).or_default().push(f));
            }
            Err(reason) => drop(page.unreachable.insert(node, reason)),
        }
    }
    ctx.keys.barrier().await?;
    for (blob, files) in files {
        // A node that was queried later may have restored the record.
        let is_quarantined = ctx.blob_record(blob).await?.is_none();
        if is_quarantined && page.next.is_none_or(|next| blob.0[15] < next) {
            let label = first_label(&files);
            page.blobs.push(QuarantinedBlob {
                blob,
                bucket: label.map(|label| label.bucket.clone()).unwrap_or_default(),
                key: label.map(|label| label.key.clone()).unwrap_or_default(),
                written: synod_formats::format_timestamp_ms(blob.created_ms()),
                size: recover::record_from_files(&files).map(|record| record.size),
                upload: label.and_then(|label| label.upload.clone()),
                nodes: files.iter().map(|file| file.node.clone()).collect(),
            });
        }
    }
    Ok(page)
}

/// Returns the first label that names an object. A rebuilt shard's label may not.
pub fn first_label(files: &[FileReport]) -> Option<&BlobLabel> {
    files.iter().filter_map(|file| file.label.as_ref()).find(|label| !label.bucket.is_empty())
}

async fn discard(ctx: &StoreContext, blobs: &[BlobId]) -> S3Result<u64> {
    let mut count = 0;
    let mut failures = Vec::new();
    for (node, _) in ctx.peers.nodes().await? {
        let discarded = if node == ctx.name {
            ctx.discard_quarantined(blobs).await.map_err(|e| format!("{e:?}"))
        } else {
            ctx.peers.discard(&node, blobs).await
        };
        match discarded {
            Ok(files) => count += files,
            Err(reason) => failures.push(format!("{node}: {reason}")),
        }
    }
    if failures.is_empty() {
        Ok(count)
    } else {
        Err(S3Error::unavailable(format!(
            "Could not discard the quarantined files on {}.",
            failures.join("; ")
        )))
    }
}

const _: () = assert!(MAX_DISCARD_BLOBS <= DELETE_BATCH_SIZE, "a discard is one batch");

impl StoreContext {
    async fn is_quarantined(&self, blob: BlobId) -> Result<bool, KeyspaceError> {
        Ok(self.is_settled(blob) && self.keys.get(keys::blob(blob)).await?.is_none())
    }

    /// Lists this node's quarantined files, starting at subdirectory `from`.
    pub async fn list_quarantined(&self, from: u8) -> Result<NodeQuarantinePage, KeyspaceError> {
        if from == 0 {
            // A file that an object refers to must not be offered for deletion, even if its record is gone.
            self.audit_integrity().await?;
        }
        self.keys.barrier().await?;
        let mut files = Vec::new();
        for dir in from..=u8::MAX {
            if files.len() >= PAGE_FILES {
                return Ok(NodeQuarantinePage { files, next: Some(dir) });
            }
            let store = self.store.clone();
            for blob in run_blocking(move || store.list(dir)).await.map_err(unavailable)? {
                if self.is_quarantined(blob).await? {
                    files.push(
                        self.inspect_file(blob, ProbeDepth::Header).await.map_err(unavailable)?,
                    );
                }
            }
        }
        Ok(NodeQuarantinePage { files, next: None })
    }

    /// Deletes the local files of the given blobs if they are quarantined, and returns their
    /// number.
    pub async fn discard_quarantined(&self, blobs: &[BlobId]) -> Result<u64, KeyspaceError> {
        self.keys.barrier().await?;
        let mut count = 0;
        for blob in blobs.iter().copied() {
            if self.is_quarantined(blob).await? && self.store.path(blob).exists() {
                let store = self.store.clone();
                run_blocking(move || store.remove(blob)).await.map_err(unavailable)?;
                tracing::info!(%blob, "an operator discarded a quarantined file");
                count += 1;
            }
        }
        self.repair.request_round();
        Ok(count)
    }
}
