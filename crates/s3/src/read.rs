//! Reads object data from whichever replicas or shards are intact.
//!
//! **Invariant**: only data with valid checksums is returned. If a replica fails midway, the read
//! resumes at the same frame on the next one. If none is left, the reader gets an error.

use crate::blob_id::BlobId;
use crate::error::{Outcome, Refused};
use crate::hub::Hub;
use crate::image::FRAME_DATA;
use crate::keyspace::Blob;
use crate::parts::Parts;
use crate::pieces::Pieces;
use crate::source::{Source, Stop};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_blob::reading_order;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

/// Streams bytes `from..to` of an object. Releases the transfer permit `place` at the end.
pub fn read(
    hub: &Arc<Hub>,
    pieces: Vec<(BlobId, u64)>,
    from: u64,
    to: u64,
    place: OwnedSemaphorePermit,
) -> Pieces {
    read_with(hub, pieces, BTreeMap::new(), (from, to), place)
}

/// Like [`read`], with extra blob records that are not in the keyspace.
pub fn read_with(
    hub: &Arc<Hub>,
    pieces: Vec<(BlobId, u64)>,
    mut records: BTreeMap<BlobId, Blob>,
    (from, to): (u64, u64),
    place: OwnedSemaphorePermit,
) -> Pieces {
    let hub = hub.clone();
    Pieces::made(Some(to - from), |out| async move {
        let _place = place;
        let mut begin = 0;
        for (blob, size) in pieces {
            let (first, last) =
                (from.max(begin) - begin, to.min(begin + size).saturating_sub(begin));
            begin += size;
            if first < last {
                let next = first / FRAME_DATA as u64;
                let mut part = Part { hub: &hub, blob, size, first, last, next, out: &out };
                match part.read(records.remove(&blob)).await {
                    Ok(()) => {}
                    Err(Stop::Unwanted) => return,
                    Err(Stop::Missing(why) | Stop::Failed(why)) => {
                        tracing::error!(%blob, error = why, "no copy of an object's data can be read");
                        // The text after the colon names nodes and files, which clients must not
                        // see.
                        let what = why.split(':').next().unwrap_or_default().trim_end_matches('.');
                        let told = format!("{what}; the log of the node has more.");
                        let _ = out.send(Err(Refused::internal(told))).await;
                        return;
                    }
                }
            }
        }
    })
}

/// The range to read from one blob, and the progress.
struct Part<'a> {
    hub: &'a Hub,
    blob: BlobId,
    size: u64,
    /// The byte range is `first..last`.
    first: u64,
    last: u64,
    /// The next frame.
    next: u64,
    out: &'a mpsc::Sender<Outcome<Bytes>>,
}

impl Part<'_> {
    async fn record(&self) -> Result<Blob, Stop> {
        let failed = |fault| Stop::Failed(format!("The keyspace says: {fault:?}."));
        if let Some((record, _)) = self.hub.blob_record(self.blob).await.map_err(failed)? {
            return Ok(record);
        }
        // The next repair round determines which case applies.
        self.hub.work.request_round();
        let why = "The object was deleted while it was read, or the record of its data is lost.";
        Err(Stop::Failed(why.into()))
    }

    async fn read(&mut self, record: Option<Blob>) -> Result<(), Stop> {
        let record = match record {
            Some(record) => record,
            None => self.record().await?,
        };
        if record.data > 1 {
            return self.of_parts(&record).await;
        }
        let mut why = Vec::new();
        let places = self.hub.peers.places(&record.nodes);
        for node in reading_order(&self.blob.0, &self.hub.name, &places) {
            match self.of_copy(node).await {
                Err(Stop::Missing(e)) => why.push(format!("{node}: {e}")),
                Err(Stop::Failed(e)) => {
                    tracing::warn!(blob = %self.blob, node, error = e, "another copy is read");
                    why.push(format!("{node}: {e}"));
                }
                done => return done,
            }
        }
        Err(Stop::Failed(format!(
            "None of the {} copies can be read: {}.",
            record.nodes.len(),
            why.join("; ")
        )))
    }

    fn end(&self) -> u64 {
        self.last.div_ceil(FRAME_DATA as u64)
    }

    /// Sends the requested part of a frame.
    async fn give(&mut self, frame: &Bytes) -> Result<(), Stop> {
        let begin = self.next * FRAME_DATA as u64;
        let within = |byte: u64| byte.saturating_sub(begin).min(frame.len() as u64) as usize;
        let wanted = frame.slice(within(self.first)..within(self.last));
        self.next += 1;
        self.out.send(Ok(wanted)).await.map_err(|_| Stop::Unwanted)
    }

    async fn of_copy(&mut self, node: &str) -> Result<(), Stop> {
        let range = (self.next, self.end());
        let mut source = Source::open(self.hub, node, (self.blob, None), self.size, range).await?;
        while self.next < self.end() {
            let frame = source.next(self.hub).await?;
            self.give(&frame).await?;
        }
        Ok(())
    }

    async fn of_parts(&mut self, record: &Blob) -> Result<(), Stop> {
        let data = record.data as u64;
        let (from, to) = (self.next / data, self.end().div_ceil(data));
        let mut parts = Parts::new(self.hub, self.blob, record, (from, to), None);
        for number in from..to {
            let stripe = parts.next(false).await?;
            for (frame, index) in stripe.into_iter().take(record.data).zip(number * data..) {
                if index == self.next && index < self.end() {
                    self.give(&frame.unwrap_or_default()).await?;
                }
            }
        }
        Ok(())
    }
}
