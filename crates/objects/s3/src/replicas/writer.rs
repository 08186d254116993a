//! Writes a blob's replicas or erasure shards to all holders in parallel.
//!
//! **Invariants**
//! - A write succeeds only when the quorum set by [`Redundancy`] is durable.
//! - Buffering is independent of blob size: the slowest holder sets the pace, and a stalled holder
//!   is dropped and repaired later.

use crate::api::encryption::Unlocked;
use crate::body::StreamBody;
use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::disk::format::{self, BlobLabel};
use crate::disk::store::run_blocking;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::{self as keys, BlobRecord, WriteBatch};
use crate::repair::repairer::MAX_UNCOMMITTED_MS;
use crate::replicas::cipher::{Encryptor, stored_size};
use crate::replicas::erasure::{ShardChunk, StripeEncoder};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use synod_s3_placement::{Redundancy, choose_holders};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

/// The maximum number of frames queued per holder.
const MAX_QUEUED_FRAMES: usize = 16;
/// A holder that accepts no frame for this long is dropped.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for holders to sync after the last frame is sent.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// The extra wait for stragglers once the quorum is durable. It avoids most repairs.
const STRAGGLER_WAIT: Duration = Duration::from_millis(50);

/// A blob that is being written.
pub struct BlobWriter {
    ctx: Arc<StoreContext>,
    blob: BlobId,
    encryptor: Option<Encryptor>,
    encoder: StripeEncoder,
    scheme: Redundancy,
    nodes: Vec<String>,
    /// The index, name and channel of each active holder.
    active: Vec<(usize, String, mpsc::Sender<S3Result<Bytes>>)>,
    tasks: JoinSet<(String, Result<(), String>)>,
    errors: Vec<String>,
}

/// A durable blob that no object references yet.
pub struct WrittenBlob {
    pub blob: BlobId,
    /// The stored length.
    pub size: u64,
    pub is_encrypted: bool,
    data_shards: usize,
    nodes: Vec<String>,
    missing: Vec<String>,
}

impl WrittenBlob {
    /// Adds the blob's record and repair entries to the transaction that commits the object.
    pub fn add_to(&self, change: &mut WriteBatch) -> S3Result<()> {
        if self.blob.created_ms() + MAX_UNCOMMITTED_MS < synod_clock::now_ms() {
            // Its files are about to be quarantined.
            let hours = MAX_UNCOMMITTED_MS / 3_600_000;
            let message =
                format!("The upload took more than {hours} hours: use a multipart upload.");
            return Err(S3Error::bad_request("RequestTimeout", message));
        }
        let size = self.size;
        let nodes = self.nodes.clone();
        let data = self.data_shards;
        let record = BlobRecord { size, nodes, data_shards: data, object: None };
        change.put(keys::blob(self.blob), &record);
        for node in &self.missing {
            change.put(keys::repair(node, self.blob), &());
        }
        Ok(())
    }

    /// Deletes the blob, which no object will reference.
    pub fn discard(self, ctx: &Arc<StoreContext>) {
        discard(ctx, self.blob, self.nodes);
    }
}

/// Tells these nodes to delete a blob that this node wrote and will never record.
fn discard(ctx: &Arc<StoreContext>, blob: BlobId, nodes: Vec<String>) {
    let ctx = ctx.clone();
    synod_task::spawn(async move {
        if let Err(e) = ctx.delete_blobs(&[blob], &nodes).await {
            tracing::debug!(%blob, error = ?e, "cannot delete the files of a rejected upload; they will be quarantined");
        }
    });
}

impl BlobWriter {
    /// Chooses the holders and connects to them. `size` is the data length, if known.
    pub async fn begin(
        ctx: &Arc<StoreContext>,
        (bucket, key): (&str, &str),
        size: Option<u64>,
        encryption: Option<&Unlocked>,
    ) -> S3Result<BlobWriter> {
        let blob = BlobId::new(synod_clock::now_ms());
        let encryptor = encryption.map(|sse| Encryptor::new(&sse.key, blob)).transpose()?;
        let size = if encryptor.is_some() { size.map(stored_size) } else { size };
        let mut all_nodes = ctx.peers.nodes().await?;
        all_nodes.retain(|(_, node)| !node.is_draining());
        let candidates = ctx.peers.placement_candidates(&all_nodes);
        let live = ctx.peers.placement_candidates(all_nodes.iter().filter(|(_, node)| !node.lost));
        // Lost nodes narrow the erasure code, but never reduce the number of replicas.
        let scheme = Some(Redundancy::select(ctx.erasure_code, &live, size))
            .filter(|scheme| scheme.data > 1)
            .unwrap_or_else(|| Redundancy::default_for(all_nodes.len(), None));
        let nodes = choose_holders(&blob.0, &candidates, scheme.total_shards());
        let nodes: Vec<String> = nodes.into_iter().map(str::to_owned).collect();
        let quorum = scheme.write_quorum();
        if nodes.len() < quorum {
            return Err(S3Error::unavailable("No storage node has registered yet."));
        }
        let is_reachable =
            |node: &&String| candidates.iter().any(|p| p.node == **node && p.reachable);
        // Skip recently unreachable nodes, which would only delay the others.
        let target_nodes: Vec<String> = if nodes.iter().filter(is_reachable).count() >= quorum {
            nodes.iter().filter(is_reachable).cloned().collect()
        } else {
            nodes.clone()
        };
        let mut active = Vec::new();
        let mut tasks = JoinSet::new();
        for (shard, node) in
            nodes.iter().enumerate().filter(|(_, node)| target_nodes.contains(node))
        {
            let (sender, receiver) = mpsc::channel(MAX_QUEUED_FRAMES);
            let ctx = ctx.clone();
            let name = node.clone();
            tasks.spawn(synod_task::boxed(async move {
                let result = if name == ctx.name {
                    write_local(&ctx, blob, receiver).await.map_err(|e| e.to_string())
                } else {
                    ctx.peers.send(&name, blob, StreamBody::from_channel(receiver)).await
                };
                (name, result)
            }));
            active.push((shard, node.clone(), sender));
        }
        let encoder = StripeEncoder::new(blob, scheme).map_err(S3Error::internal)?;
        let ctx = ctx.clone();
        let failed = Vec::new();
        let mut writer = BlobWriter {
            ctx,
            blob,
            encryptor,
            encoder,
            scheme,
            nodes,
            active,
            tasks,
            errors: failed,
        };
        let label = BlobLabel {
            upload: writer.ctx.upload.clone(),
            encryption: encryption.map(|sse| sse.record.for_label()),
            ..BlobLabel::new(blob, bucket, key)
        };
        let shard_label = |shard| BlobLabel {
            part: Some([shard, scheme.data, scheme.parity]),
            size,
            ..label.clone()
        };
        let headers: Vec<ShardChunk> = match scheme.data {
            1 => vec![(None, format::encode_header(&label))],
            _ => (0..scheme.total_shards())
                .map(|shard| (Some(shard), format::encode_header(&shard_label(shard))))
                .collect(),
        };
        writer.send(headers).await?;
        Ok(writer)
    }

    /// Appends data.
    pub async fn write(&mut self, mut data: Bytes) -> S3Result<()> {
        while !data.is_empty() {
            let stored = match &mut self.encryptor {
                Some(encryptor) => encryptor.feed(&mut data)?,
                None => std::mem::take(&mut data),
            };
            self.store(stored).await?;
        }
        Ok(())
    }

    async fn store(&mut self, mut data: Bytes) -> S3Result<()> {
        while !data.is_empty() {
            let pieces = self.encoder.feed(&mut data).map_err(S3Error::internal)?;
            self.send(pieces).await?;
        }
        Ok(())
    }

    async fn send(&mut self, pieces: Vec<ShardChunk>) -> S3Result<()> {
        for (target, piece) in pieces {
            let mut dropped = Vec::new();
            let is_target = |shard: usize| target.is_none_or(|target| target == shard);
            for (shard, node, sender) in self.active.iter().filter(|(shard, ..)| is_target(*shard))
            {
                match timeout(STALL_TIMEOUT, sender.send(Ok(piece.clone()))).await {
                    Ok(Ok(())) => {}
                    // The holder's task reports the error.
                    Ok(Err(_)) => dropped.push(*shard),
                    Err(_) => {
                        self.ctx.peers.mark_unreachable(node);
                        let seconds = STALL_TIMEOUT.as_secs();
                        self.errors.push(format!("{node} accepted no data for {seconds} s"));
                        dropped.push(*shard);
                    }
                }
            }
            self.active.retain(|(shard, ..)| !dropped.contains(shard));
        }
        if self.active.len() >= self.scheme.write_quorum() {
            return Ok(());
        }
        while let Ok(Some(done)) = timeout(STRAGGLER_WAIT, self.tasks.join_next()).await {
            self.errors.extend(done.ok().and_then(|(node, done)| failure_message(&node, done)));
        }
        Err(self.quorum_error())
    }

    fn quorum_error(&self) -> S3Error {
        let quorum = self.scheme.write_quorum();
        let reason = self.errors.join("; ");
        tracing::warn!(
            error = reason,
            count = quorum,
            "too few nodes can store a replica of an object"
        );
        let message =
            format!("{quorum} nodes must store a replica, but too few are available: {reason}.");
        S3Error::unavailable(message)
    }

    /// Waits until the write quorum is durable.
    pub async fn finish(mut self) -> S3Result<WrittenBlob> {
        if let Some(last) = self.encryptor.as_mut().map(Encryptor::flush).transpose()? {
            self.store(last).await?;
        }
        let quorum = self.scheme.write_quorum();
        let empty_encoder =
            StripeEncoder::new(self.blob, self.scheme).map_err(S3Error::internal)?;
        let encoder = std::mem::replace(&mut self.encoder, empty_encoder);
        let size = encoder.size();
        self.send(encoder.finish().map_err(S3Error::internal)?).await?;
        self.active.clear();
        let mut durable = Vec::new();
        let mut deadline = Instant::now() + SYNC_TIMEOUT;
        while let Ok(Some(done)) = timeout_at(deadline, self.tasks.join_next()).await {
            match done {
                Ok((node, Ok(()))) => durable.push(node),
                Ok((node, done)) => self.errors.extend(failure_message(&node, done)),
                Err(e) => self.errors.push(e.to_string()),
            }
            if durable.len() == quorum {
                deadline = deadline.min(Instant::now() + STRAGGLER_WAIT);
            }
        }
        if durable.len() < quorum {
            discard(&self.ctx, self.blob, durable);
            return Err(self.quorum_error());
        }
        // Let stragglers finish. Repair will find their files already in place.
        self.tasks.detach_all();
        let missing = self.nodes.iter().filter(|node| !durable.contains(node)).cloned().collect();
        Ok(WrittenBlob {
            blob: self.blob,
            size,
            is_encrypted: self.encryptor.is_some(),
            data_shards: self.scheme.data,
            nodes: self.nodes,
            missing,
        })
    }
}

fn failure_message(node: &str, result: Result<(), String>) -> Option<String> {
    result.err().map(|reason| format!("{node}: {reason}"))
}

/// Writes the local replica or shard.
async fn write_local(
    ctx: &StoreContext,
    blob: BlobId,
    mut pieces: mpsc::Receiver<S3Result<Bytes>>,
) -> std::io::Result<()> {
    let store = ctx.store.clone();
    let mut writer = run_blocking(move || store.create(blob)).await?;
    let mut last = Bytes::new();
    let mut batch = Vec::with_capacity(MAX_QUEUED_FRAMES);
    while pieces.recv_many(&mut batch, MAX_QUEUED_FRAMES).await > 0 {
        let chunks: S3Result<Vec<Bytes>> = batch.drain(..).collect();
        let chunks = chunks.map_err(std::io::Error::other)?;
        last = chunks.last().cloned().unwrap_or(last);
        writer = writer.write(&chunks).await?;
    }
    // A missing footer means that the client aborted.
    format::parse_footer(blob, &last).map_err(std::io::Error::other)?;
    run_blocking(move || writer.finish()).await
}
