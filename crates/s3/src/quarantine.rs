//! Quarantine: files that no record references, and the operator API for them.
//!
//! They result from restoring an older snapshot, or from an upload whose node died before the
//! commit. A quarantined file stays in place, so a later restore of a newer snapshot finds it
//! again.

use crate::blob_id::BlobId;
use crate::collect::{REMOVED_AT_ONCE, unavailable};
use crate::error::{Outcome, Refused};
use crate::hub::Hub;
use crate::image::Label;
use crate::keyspace::{self as keys, Fault};
use crate::probe::{Depth, FileReport};
use crate::router::Call;
use crate::store::beside;
use crate::{recover, time};
use http::{Response, StatusCode};
use hyper::body::Incoming;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_http::{Body, respond};

/// A node ends its page after the subdirectory in which it reaches this many files.
const PAGE_FILES: usize = 2_000;
/// Enough for the 10,000 parts of the largest upload.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The maximum number of blobs per discard request.
pub const DISCARDED_MAX: usize = REMOVED_AT_ONCE;

/// An operator's request: the body of `POST /?synod-quarantine`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QuarantineRequest {
    /// Lists one [`QuarantinePage`].
    List {
        /// 0, or the previous page's `next`.
        from: u8,
    },
    /// Recovers an object from blobs; the response is a [`crate::Recovered`].
    Recover {
        /// The object's pieces, in order.
        blobs: Vec<BlobId>,
        /// An existing bucket to use instead of the one in the headers.
        into: Option<String>,
        /// Whether an object with the same key is replaced.
        replace: bool,
    },
    /// Deletes the files of blobs on all nodes; the response is their number.
    Discard {
        /// At most [`DISCARDED_MAX`].
        blobs: Vec<BlobId>,
    },
}

/// A quarantined blob, as the headers of its files describe it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Quarantined {
    /// The name of its files.
    pub blob: BlobId,
    /// Empty if all headers are damaged.
    pub bucket: String,
    /// The key that it was written for.
    pub key: String,
    /// When its upload began, as in `1994-11-06T08:49:37.000Z`.
    pub written: String,
    /// Bytes of data; `None` if too little is left to recover it.
    pub size: Option<u64>,
    /// The multipart upload that it belongs to, and its part number.
    pub upload: Option<(String, u32)>,
    /// The nodes that have a file.
    pub nodes: Vec<String>,
}

/// One page of the quarantined blobs of all nodes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct QuarantinePage {
    /// The blobs, in no particular order.
    pub blobs: Vec<Quarantined>,
    /// Where the next page begins; `None` after the last one.
    pub next: Option<u8>,
    /// The unreachable nodes, each with its error.
    pub silent: BTreeMap<String, String>,
}

/// One page of a node's quarantined files.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodePage {
    files: Vec<FileReport>,
    next: Option<u8>,
}

/// Handles a quarantine request.
pub async fn answer(call: &Call, body: Incoming) -> Outcome<Response<Body>> {
    let body = synod_http::whole(body, REQUEST_BYTES_MAX).await;
    call.who.need_root(&call.hub, "list, recover or discard quarantined files")?;
    let invalid = |why: String| Refused::bad("InvalidRequest", format!("Invalid request: {why}."));
    let body = body.map_err(|e| invalid(e.to_string()))?;
    let hub = &call.hub;
    hub.keys.barrier().await?;
    let json = match serde_json::from_slice(&body).map_err(|e| invalid(e.to_string()))? {
        QuarantineRequest::List { from } => serde_json::to_string(&list(hub, from).await?),
        QuarantineRequest::Recover { blobs, into, replace } => {
            serde_json::to_string(&recover::recover(hub, &blobs, into, replace).await?)
        }
        QuarantineRequest::Discard { blobs } if blobs.len() > DISCARDED_MAX => {
            return Err(invalid(format!("it names more than {DISCARDED_MAX} blobs")));
        }
        QuarantineRequest::Discard { blobs } => serde_json::to_string(&discard(hub, &blobs).await?),
    };
    let json = json.map_err(|e| Refused::internal(e.to_string()))?;
    Ok(respond(StatusCode::OK, "application/json", json))
}

async fn list(hub: &Hub, from: u8) -> Outcome<QuarantinePage> {
    let (mut page, mut files) = (QuarantinePage::default(), BTreeMap::<_, Vec<_>>::new());
    for (node, _) in hub.peers.nodes().await? {
        let listed = match node == hub.name {
            true => hub.quarantined(from).await.map_err(|e| format!("{e:?}")),
            false => hub.peers.quarantined(&node, from).await,
        };
        match listed {
            Ok(listed) => {
                page.next = page.next.into_iter().chain(listed.next).min();
                listed.files.into_iter().for_each(|f| files.entry(f.blob).or_default().push(f));
            }
            Err(why) => drop(page.silent.insert(node, why)),
        }
    }
    hub.keys.barrier().await?;
    for (blob, files) in files {
        // A node that was queried later may have restored the record.
        let is_quarantined = hub.blob_record(blob).await?.is_none();
        if is_quarantined && page.next.is_none_or(|next| blob.0[15] < next) {
            let label = label_of(&files);
            page.blobs.push(Quarantined {
                blob,
                bucket: label.map(|label| label.bucket.clone()).unwrap_or_default(),
                key: label.map(|label| label.key.clone()).unwrap_or_default(),
                written: time::iso(blob.made()),
                size: recover::record_of(&files).map(|record| record.size),
                upload: label.and_then(|label| label.upload.clone()),
                nodes: files.iter().map(|file| file.node.clone()).collect(),
            });
        }
    }
    Ok(page)
}

/// Returns the first label that names an object. A rebuilt shard's label may not.
pub fn label_of(files: &[FileReport]) -> Option<&Label> {
    files.iter().filter_map(|file| file.label.as_ref()).find(|label| !label.bucket.is_empty())
}

async fn discard(hub: &Hub, blobs: &[BlobId]) -> Outcome<u64> {
    let (mut count, mut failures) = (0, Vec::new());
    for (node, _) in hub.peers.nodes().await? {
        let discarded = match node == hub.name {
            true => hub.discard(blobs).await.map_err(|e| format!("{e:?}")),
            false => hub.peers.discard(&node, blobs).await,
        };
        match discarded {
            Ok(files) => count += files,
            Err(why) => failures.push(format!("{node}: {why}")),
        }
    }
    match failures.is_empty() {
        true => Ok(count),
        false => Err(Refused::later(format!("Files remain on {}.", failures.join("; ")))),
    }
}

impl Hub {
    async fn is_quarantined(&self, blob: BlobId) -> Result<bool, Fault> {
        Ok(self.is_settled(blob) && self.keys.get(keys::blob(blob)).await?.is_none())
    }

    /// Lists this node's quarantined files, starting at subdirectory `from`.
    pub async fn quarantined(&self, from: u8) -> Result<NodePage, Fault> {
        if from == 0 {
            // A file that an object refers to must not be offered for deletion, even if its record is gone.
            self.audit().await?;
        }
        self.keys.barrier().await?;
        let mut files = Vec::new();
        for folder in from..=u8::MAX {
            if files.len() >= PAGE_FILES {
                return Ok(NodePage { files, next: Some(folder) });
            }
            let store = self.store.clone();
            for blob in beside(move || store.list(folder)).await.map_err(unavailable)? {
                if self.is_quarantined(blob).await? {
                    files.push(self.report(blob, Depth::Header).await.map_err(unavailable)?);
                }
            }
        }
        Ok(NodePage { files, next: None })
    }

    /// Deletes the local files of the given blobs if they are quarantined, and returns their
    /// number.
    pub async fn discard(&self, blobs: &[BlobId]) -> Result<u64, Fault> {
        self.keys.barrier().await?;
        let mut count = 0;
        for blob in blobs.iter().copied() {
            if self.is_quarantined(blob).await? && self.store.path(blob).exists() {
                let store = self.store.clone();
                beside(move || store.remove(blob)).await.map_err(unavailable)?;
                tracing::info!(%blob, "an operator discarded a quarantined file");
                count += 1;
            }
        }
        self.work.request_round();
        Ok(count)
    }
}
