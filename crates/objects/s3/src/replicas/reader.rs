//! Reads object data from whichever replicas or shards are intact.
//!
//! **Invariant**: only data with valid checksums is returned. If a replica fails midway, the read
//! resumes at the same frame on the next one. If none is left, the reader gets an error.

use crate::body::StreamBody;
use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::disk::format::FRAME_DATA_BYTES;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::BlobRecord;
use crate::replicas::frame_source::{FrameSource, ReadError};
use crate::replicas::shard_reader::ShardReader;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_s3_placement::read_order;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

/// Streams bytes `from..to` of an object. Releases the transfer permit at the end.
pub fn read_range(
    ctx: &Arc<StoreContext>,
    pieces: Vec<(BlobId, u64)>,
    from: u64,
    to: u64,
    permit: OwnedSemaphorePermit,
) -> StreamBody {
    read_range_with(ctx, pieces, BTreeMap::new(), (from, to), permit)
}

/// Like [`read_range`], with extra blob records that are not in the keyspace.
pub fn read_range_with(
    ctx: &Arc<StoreContext>,
    pieces: Vec<(BlobId, u64)>,
    mut records: BTreeMap<BlobId, BlobRecord>,
    (from, to): (u64, u64),
    permit: OwnedSemaphorePermit,
) -> StreamBody {
    let ctx = ctx.clone();
    StreamBody::from_producer(Some(to - from), |out| async move {
        let _permit = permit;
        let mut start = 0;
        for (blob, size) in pieces {
            let first = from.max(start) - start;
            let last = to.min(start + size).saturating_sub(start);
            start += size;
            if first < last {
                let next = first / FRAME_DATA_BYTES as u64;
                let mut part = BlobRead { ctx: &ctx, blob, size, first, last, next, out: &out };
                match part.read_range(records.remove(&blob)).await {
                    Ok(()) => {}
                    Err(ReadError::Cancelled) => return,
                    Err(ReadError::Missing(error) | ReadError::Failed(error)) => {
                        tracing::error!(%blob, error = error, "no copy of an object's data can be read");
                        // The text after the colon names nodes and files, which clients must not
                        // see.
                        let summary =
                            error.split(':').next().unwrap_or_default().trim_end_matches('.');
                        let message = format!("{summary}; see the node's log.");
                        let _ = out.send(Err(S3Error::internal(message))).await;
                        return;
                    }
                }
            }
        }
    })
}

/// The range to read from one blob, and the progress.
struct BlobRead<'a> {
    ctx: &'a StoreContext,
    blob: BlobId,
    size: u64,
    /// The byte range is `first..last`.
    first: u64,
    last: u64,
    /// The next frame.
    next: u64,
    out: &'a mpsc::Sender<S3Result<Bytes>>,
}

impl BlobRead<'_> {
    async fn record(&self) -> Result<BlobRecord, ReadError> {
        let failed =
            |fault| ReadError::Failed(format!("Cannot read the object's metadata: {fault:?}."));
        if let Some((record, _)) = self.ctx.blob_record(self.blob).await.map_err(failed)? {
            return Ok(record);
        }
        // The next repair round determines whether the object was deleted or its record is lost.
        self.ctx.repair.request_round();
        let error = "The object was deleted during the read, or the metadata that locates its data is lost.";
        Err(ReadError::Failed(error.into()))
    }

    async fn read_range(&mut self, record: Option<BlobRecord>) -> Result<(), ReadError> {
        let record = match record {
            Some(record) => record,
            None => self.record().await?,
        };
        if record.data_shards > 1 {
            return self.read_shards(&record).await;
        }
        let mut errors = Vec::new();
        let candidates = self.ctx.peers.candidates(&record.nodes);
        for node in read_order(&self.blob.0, &self.ctx.name, &candidates) {
            match self.read_replica(node).await {
                Err(ReadError::Missing(e)) => errors.push(format!("{node}: {e}")),
                Err(ReadError::Failed(e)) => {
                    tracing::warn!(blob = %self.blob, node, error = e, "cannot read a replica; trying another");
                    errors.push(format!("{node}: {e}"));
                }
                done => return done,
            }
        }
        Err(ReadError::Failed(format!(
            "None of the {} copies can be read: {}.",
            record.nodes.len(),
            errors.join("; ")
        )))
    }

    fn end_frame(&self) -> u64 {
        self.last.div_ceil(FRAME_DATA_BYTES as u64)
    }

    /// Sends the requested part of a frame.
    async fn send_frame(&mut self, frame: &Bytes) -> Result<(), ReadError> {
        let frame_start = self.next * FRAME_DATA_BYTES as u64;
        let to_offset =
            |byte: u64| byte.saturating_sub(frame_start).min(frame.len() as u64) as usize;
        let payload = frame.slice(to_offset(self.first)..to_offset(self.last));
        self.next += 1;
        self.out.send(Ok(payload)).await.map_err(|_| ReadError::Cancelled)
    }

    async fn read_replica(&mut self, node: &str) -> Result<(), ReadError> {
        let range = (self.next, self.end_frame());
        let mut source =
            FrameSource::open(self.ctx, node, (self.blob, None), self.size, range).await?;
        while self.next < self.end_frame() {
            let frame = source.next(self.ctx).await?;
            self.send_frame(&frame).await?;
        }
        Ok(())
    }

    async fn read_shards(&mut self, record: &BlobRecord) -> Result<(), ReadError> {
        let data_shards = record.data_shards as u64;
        let from = self.next / data_shards;
        let to = self.end_frame().div_ceil(data_shards);
        let mut shards = ShardReader::new(self.ctx, self.blob, record, (from, to), None);
        for number in from..to {
            let stripe = shards.next(false).await?;
            for (frame, index) in
                stripe.into_iter().take(record.data_shards).zip(number * data_shards..)
            {
                if index == self.next && index < self.end_frame() {
                    self.send_frame(&frame.unwrap_or_default()).await?;
                }
            }
        }
        Ok(())
    }
}
