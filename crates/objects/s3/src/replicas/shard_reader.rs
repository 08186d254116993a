//! Reads an erasure-coded blob from its intact shards.

use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::disk::format::{BlobLabel, FRAME_DATA_BYTES, FrameEncoder, encode_header};
use crate::disk::store::run_blocking;
use crate::metadata::keyspace::BlobRecord;
use crate::replicas::erasure::{Stripe, frame_length, reconstruct_stripe, shard_size};
use crate::replicas::frame_source::{FrameSource, ReadError};
use crate::replicas::peer_server::RateLimiter;
use std::collections::{BTreeMap, VecDeque};
use synod_s3_placement::Redundancy;

/// A sequential reader of a blob's stripes. It switches to another shard if one fails midway.
pub struct ShardReader<'a> {
    ctx: &'a StoreContext,
    blob: BlobId,
    record: &'a BlobRecord,
    scheme: Redundancy,
    next: u64,
    end_stripe: u64,
    open: BTreeMap<usize, FrameSource>,
    /// Untried shards, best first.
    untried: VecDeque<usize>,
    errors: Vec<String>,
}

impl<'a> ShardReader<'a> {
    /// Creates a reader of stripes `next..to`. `excluded` is a shard to skip because it is being
    /// rebuilt.
    pub fn new(
        ctx: &'a StoreContext,
        blob: BlobId,
        record: &'a BlobRecord,
        (next, to): (u64, u64),
        excluded: Option<usize>,
    ) -> ShardReader<'a> {
        let scheme = Redundancy {
            data: record.data_shards,
            parity: record.nodes.len() - record.data_shards,
        };
        let candidates = ctx.peers.candidates(&record.nodes);
        let mut shard_order: Vec<usize> =
            (0..record.nodes.len()).filter(|shard| Some(*shard) != excluded).collect();
        // Prefer data shards, which need no decoding.
        shard_order
            .sort_by_key(|shard| (!candidates[*shard].reachable, *shard >= scheme.data, *shard));
        let open = BTreeMap::new();
        let errors = Vec::new();
        ShardReader {
            ctx,
            blob,
            record,
            scheme,
            next,
            end_stripe: to,
            open,
            untried: shard_order.into(),
            errors,
        }
    }

    /// Returns the next stripe's data frames, and its parity frames if `with_parity` is set.
    pub async fn next(&mut self, with_parity: bool) -> Result<Stripe, ReadError> {
        let mut stripe: Stripe = vec![None; self.scheme.total_shards()];
        let size = self.record.size;
        let data = self.scheme.data;
        let number = self.next;
        let length = move |shard: usize| frame_length(size, data, shard, number);
        // In the last stripe, some shards have no frame to read.
        let empty = (0..self.scheme.data).filter(|shard| length(*shard) == 0).count();
        while stripe.iter().flatten().count() + empty < self.scheme.data {
            let missing = self
                .open
                .keys()
                .copied()
                .find(|shard| stripe[*shard].is_none() && length(*shard) > 0);
            let shard = match missing {
                Some(shard) => shard,
                None => {
                    self.open_next_shard().await?;
                    continue;
                }
            };
            let Some(source) = self.open.get_mut(&shard) else { continue };
            match source.next(self.ctx).await {
                Ok(frame) => stripe[shard] = Some(frame),
                Err(ReadError::Cancelled) => return Err(ReadError::Cancelled),
                Err(ReadError::Missing(error) | ReadError::Failed(error)) => {
                    self.open.remove(&shard);
                    self.record_failure(shard, error);
                }
            }
        }
        let stripe = reconstruct_stripe(self.scheme, size, self.next, stripe, with_parity)
            .map_err(ReadError::Failed)?;
        self.next += 1;
        Ok(stripe)
    }

    async fn open_next_shard(&mut self) -> Result<(), ReadError> {
        let Some(shard) = self.untried.pop_front() else {
            let needed = self.scheme.data;
            let all = self.scheme.total_shards();
            let error = self.errors.join("; ");
            let text =
                format!("{needed} of {all} shards are needed, but too few can be read: {error}.");
            return Err(ReadError::Failed(text));
        };
        let size = shard_size(self.record.size, self.scheme.data, shard);
        let range = (self.next, self.end_stripe);
        let file = (self.blob, Some(shard));
        match FrameSource::open(self.ctx, &self.record.nodes[shard], file, size, range).await {
            Ok(source) => drop(self.open.insert(shard, source)),
            Err(ReadError::Cancelled) => return Err(ReadError::Cancelled),
            Err(ReadError::Missing(error) | ReadError::Failed(error)) => {
                self.record_failure(shard, error)
            }
        }
        Ok(())
    }

    fn record_failure(&mut self, shard: usize, error: String) {
        let node = &self.record.nodes[shard];
        tracing::warn!(blob = %self.blob, node, error = error, "cannot read a shard; trying another");
        self.errors.push(format!("{node}: {error}"));
    }
}

/// Rebuilds this node's shard from the others, and returns its length.
pub async fn rebuild_shard(
    ctx: &StoreContext,
    blob: BlobId,
    record: &BlobRecord,
    own_shard: usize,
    limiter: &mut RateLimiter,
) -> Result<u64, String> {
    let stripes = record.size.div_ceil((record.data_shards * FRAME_DATA_BYTES) as u64);
    let mut shards = ShardReader::new(ctx, blob, record, (0, stripes), Some(own_shard));
    let store = ctx.store.clone();
    let error_text = |e: std::io::Error| e.to_string();
    let mut writer = run_blocking(move || store.create(blob)).await.map_err(error_text)?;
    let shard = Some([own_shard, record.data_shards, record.nodes.len() - record.data_shards]);
    let mut label =
        BlobLabel { part: shard, size: Some(record.size), ..BlobLabel::new(blob, "", "") };
    for node in record.nodes.iter().filter(|node| **node != ctx.name) {
        if let Ok(other) = ctx.peers.label(node, blob).await {
            label = BlobLabel { part: shard, ..other };
            break;
        }
    }
    let mut encoder = FrameEncoder::new(blob);
    let mut pieces = vec![encode_header(&label)];
    for _ in 0..stripes {
        limiter.throttle(record.data_shards * FRAME_DATA_BYTES).await;
        let mut stripe = shards.next(true).await.map_err(|stop| match stop {
            ReadError::Cancelled => "the read was cancelled".into(),
            ReadError::Missing(error) | ReadError::Failed(error) => error,
        })?;
        let mut frame = stripe[own_shard].take().unwrap_or_default();
        if !frame.is_empty() {
            pieces.extend(encoder.feed(&mut frame));
        }
        writer = writer.write(&std::mem::take(&mut pieces)).await.map_err(error_text)?;
    }
    let size = encoder.size();
    let writer = writer.write(&encoder.finish()).await.map_err(error_text)?;
    run_blocking(move || writer.finish()).await.map_err(error_text)?;
    Ok(size)
}
