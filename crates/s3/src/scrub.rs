//! On-demand scrub: verifies every byte, and rebuilds missing or corrupt files.

use crate::blob_id::BlobId;
use crate::error::{Outcome, Refused};
use crate::hub::Hub;
use crate::image::Label;
use crate::integrity::Audit;
use crate::keyspace::{self as keys, Blob, Head, Pair, Snapshot};
use crate::router::Call;
use crate::store::beside;
use crate::time;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, Response};
use serde::{Deserialize, Serialize};
use synod_http::Body;

/// The maximum number of failures reported by name.
const TOLD_MAX: usize = 10;
/// Object versions per read.
const VERSIONS_READ: usize = 500;

/// A node's scrub progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Scrub {
    /// The request time in Unix ms, or 0 if there was none since the node started.
    pub asked: u64,
    /// The end time in Unix ms, or 0 if the scrub has not ended.
    pub ended: u64,
    /// The number of replicas and shards checked.
    pub checked: u64,
    /// The number that were missing or corrupt and have been repaired.
    pub made: u64,
    /// The number that cannot be repaired yet.
    pub failed: u64,
    /// The first failures, each with its object and error.
    pub why: Vec<String>,
}

impl Scrub {
    /// Resets the progress to start or restart the scrub.
    pub fn begin(&mut self) {
        *self = Scrub { asked: self.asked, ..Scrub::default() };
    }

    /// Returns whether a scrub was requested and has not ended.
    pub fn runs(&self) -> bool {
        self.asked > 0 && self.ended == 0
    }
}

impl Hub {
    /// Starts a scrub on this node, unless one is running.
    pub fn begin_scrub(&self) {
        let mut scrub = self.work.scrub();
        if !scrub.runs() {
            *scrub = Scrub { asked: time::now(), ..Scrub::default() };
            self.work.asked.notify_one();
        }
    }

    /// Records one scrubbed file. `made` is whether it was rebuilt, or the repair error.
    pub async fn scrubbed(&self, blob: BlobId, record: &Blob, made: Result<bool, &String>) {
        let told = self.work.scrub().why.len();
        let why = match made {
            Err(why) if told < TOLD_MAX => {
                Some(format!("{}: {why}", self.whose(blob, record).await))
            }
            _ => None,
        };
        let mut scrub = self.work.scrub();
        scrub.checked += 1;
        scrub.made += u64::from(made == Ok(true));
        scrub.failed += u64::from(made.is_err());
        scrub.why.extend(why);
    }

    /// Counts objects with missing blob records as failures, since they have no files to check.
    pub fn scrubbed_records(&self, audit: &Audit) {
        if audit.unrecorded > 0 {
            let mut scrub = self.work.scrub();
            scrub.failed += audit.unrecorded;
            let names = audit.names.iter().take(TOLD_MAX.min(audit.unrecorded as usize));
            scrub.why.extend(names.map(|name| format!("{name}: its data is lost")));
        }
    }

    /// Returns the blob's `BUCKET/KEY` if any holder knows it, otherwise the blob ID.
    async fn whose(&self, blob: BlobId, record: &Blob) -> String {
        let label = self.label(blob, record).await;
        label.map_or_else(|| format!("blob {blob}"), |l| format!("{}/{}", l.bucket, l.key))
    }

    /// Returns whether an object may still reference the blob. Blobs of deleted or overwritten
    /// objects linger for a while.
    pub async fn is_needed(&self, blob: BlobId, record: &Blob) -> bool {
        let Some(Label { bucket, key, .. }) = self.label(blob, record).await else { return true };
        let has = move |pair: &Pair| {
            let head = keys::decode::<Head>(pair);
            head.map_or(true, |head| head.pieces.iter().any(|(piece, _)| *piece == blob))
        };
        let read = move |now: &dyn Snapshot| {
            let (object, versions) =
                (keys::object(&bucket, &key), keys::version(&bucket, &key, ""));
            let uploads = keys::upload(&bucket, &key, "");
            let object = now.page(&object, &keys::after(&object), 1)?;
            if object.iter().any(has) || !now.page(&uploads, &keys::end_of(&uploads), 1)?.is_empty()
            {
                return Ok(true);
            }
            let (mut from, end) = (versions.clone(), keys::end_of(&versions));
            loop {
                let some = now.page(&from, &end, VERSIONS_READ)?;
                let Some(last) = some.last() else { return Ok(false) };
                if some.iter().any(has) {
                    return Ok(true);
                }
                from = keys::after(&last.key);
            }
        };
        self.keys.read(read).await.unwrap_or(true)
    }

    async fn label(&self, blob: BlobId, record: &Blob) -> Option<Label> {
        if let Some((bucket, key)) = record.object.clone() {
            return Some(Label::new(blob, &bucket, &key));
        }
        let store = self.store.clone();
        let mut label = beside(move || store.label(blob)).await.ok();
        for node in record.nodes.iter().filter(|node| **node != self.name) {
            if label.is_none() {
                label = self.peers.label(node, blob).await.ok();
            }
        }
        label
    }
}

/// Starts a scrub on all nodes (`POST`) or reports its progress.
pub async fn answer(call: &Call) -> Outcome<Response<Body>> {
    call.who.need_root(&call.hub, "have all copies read")?;
    let all = call.hub.statuses(call.head.method == Method::POST).await;
    let text = serde_json::to_string(&all.map_err(Refused::later)?);
    let mut response =
        Response::new(Body::from(text.map_err(|e| Refused::internal(e.to_string()))?));
    let kind = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    Ok(response)
}

#[cfg(test)]
#[path = "scrub_tests.rs"]
mod tests;
