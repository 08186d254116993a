//! Writes a blob's replicas or erasure shards to all holders in parallel.
//!
//! **Invariants**
//! - A write succeeds only when the quorum set by [`Redundancy`] is durable.
//! - Buffering is independent of blob size: the slowest holder sets the pace, and a stalled holder
//!   is dropped and repaired later.

use crate::blob_id::BlobId;
use crate::error::{Outcome, Refused};
use crate::hub::Hub;
use crate::image::{self, Label};
use crate::keyspace::{self as keys, Blob, Change};
use crate::pieces::Pieces;
use crate::repair::UNNAMED_MAX;
use crate::store::beside;
use crate::stripes::{Piece, Striper};
use crate::time;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use synod_blob::{Redundancy, holders};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

/// The maximum number of frames queued per holder.
const WAITING_MAX: usize = 16;
/// A holder that accepts no frame for this long is dropped.
const STALLED_AFTER: Duration = Duration::from_secs(5);
/// The timeout for holders to sync after the last frame is sent.
const DURABLE_WITHIN: Duration = Duration::from_secs(30);
/// The extra wait for stragglers once the quorum is durable. It avoids most repairs.
const LATE_AFTER: Duration = Duration::from_millis(50);

/// A blob that is being written.
pub struct Writer {
    hub: Arc<Hub>,
    blob: BlobId,
    striper: Striper,
    of: Redundancy,
    nodes: Vec<String>,
    /// The index, name and channel of each active holder.
    open: Vec<(usize, String, mpsc::Sender<Outcome<Bytes>>)>,
    copies: JoinSet<(String, Result<(), String>)>,
    failed: Vec<String>,
}

/// A durable blob that no object references yet.
pub struct Written {
    pub blob: BlobId,
    pub size: u64,
    data: usize,
    nodes: Vec<String>,
    missing: Vec<String>,
}

impl Written {
    /// Adds the blob's record and repair entries to the transaction that commits the object.
    pub fn record(&self, change: &mut Change) -> Outcome<()> {
        if self.blob.made() + UNNAMED_MAX < time::now() {
            // Its files are about to be quarantined.
            let hours = UNNAMED_MAX / 3_600_000;
            let message = format!("The upload took more than {hours} hours: send it in parts.");
            return Err(Refused::bad("RequestTimeout", message));
        }
        let (size, nodes, data) = (self.size, self.nodes.clone(), self.data);
        let record = Blob { size, nodes, data, object: None };
        change.put(keys::blob(self.blob), &record);
        for node in &self.missing {
            change.put(keys::repair(node, self.blob), &());
        }
        Ok(())
    }

    /// Deletes the blob, which no object will reference.
    pub fn discard(self, hub: &Arc<Hub>) {
        discard(hub, self.blob, self.nodes);
    }
}

/// Tells these nodes to delete a blob that this node wrote and will never record.
fn discard(hub: &Arc<Hub>, blob: BlobId, nodes: Vec<String>) {
    let hub = hub.clone();
    tokio::spawn(async move {
        if let Err(e) = hub.remove(&[blob], &nodes).await {
            tracing::debug!(%blob, error = ?e, "files of a refused upload will be quarantined");
        }
    });
}

impl Writer {
    /// Chooses the holders and connects to them. `size` is the data length, if known.
    pub async fn begin(
        hub: &Arc<Hub>,
        (bucket, key): (&str, &str),
        size: Option<u64>,
    ) -> Outcome<Writer> {
        let blob = BlobId::new(time::now());
        let all: Vec<String> = hub.peers.nodes().await?.into_iter().map(|(name, _)| name).collect();
        let places = hub.peers.places(&all);
        let of = Redundancy::chosen(hub.large, all.len(), size);
        let nodes = holders(&blob.0, &places, of.parts());
        let nodes: Vec<String> = nodes.into_iter().map(str::to_owned).collect();
        let needed = of.durable();
        if nodes.len() < needed {
            return Err(Refused::later("No node that keeps objects is known yet."));
        }
        let answering = |node: &&String| places.iter().any(|p| p.node == **node && p.answers);
        // Skip recently unreachable nodes, which would only delay the others.
        let wanted: Vec<String> = match nodes.iter().filter(answering).count() >= needed {
            true => nodes.iter().filter(answering).cloned().collect(),
            false => nodes.clone(),
        };
        let (mut open, mut copies) = (Vec::new(), JoinSet::new());
        for (part, node) in nodes.iter().enumerate().filter(|(_, node)| wanted.contains(node)) {
            let (sender, receiver) = mpsc::channel(WAITING_MAX);
            let (hub, name) = (hub.clone(), node.clone());
            copies.spawn(async move {
                let done = match name == hub.name {
                    true => keep(&hub, blob, receiver).await.map_err(|e| e.to_string()),
                    false => hub.peers.send(&name, blob, Pieces::of(receiver)).await,
                };
                (name, done)
            });
            open.push((part, node.clone(), sender));
        }
        let striper = Striper::new(blob, of).map_err(Refused::internal)?;
        let (hub, failed) = (hub.clone(), Vec::new());
        let mut writer = Writer { hub, blob, striper, of, nodes, open, copies, failed };
        let label = Label { upload: writer.hub.upload.clone(), ..Label::new(blob, bucket, key) };
        let of_part =
            |part| Label { part: Some([part, of.data, of.parity]), size, ..label.clone() };
        let heads: Vec<Piece> = match of.data {
            1 => vec![(None, image::head(&label))],
            _ => (0..of.parts()).map(|part| (Some(part), image::head(&of_part(part)))).collect(),
        };
        writer.send(heads).await?;
        Ok(writer)
    }

    /// Appends data.
    pub async fn write(&mut self, mut data: Bytes) -> Outcome<()> {
        while !data.is_empty() {
            let pieces = self.striper.take(&mut data).map_err(Refused::internal)?;
            self.send(pieces).await?;
        }
        Ok(())
    }

    async fn send(&mut self, pieces: Vec<Piece>) -> Outcome<()> {
        for (whose, piece) in pieces {
            let mut given_up = Vec::new();
            let wanted = |part: usize| whose.is_none_or(|whose| whose == part);
            for (part, node, sender) in self.open.iter().filter(|(part, ..)| wanted(*part)) {
                match timeout(STALLED_AFTER, sender.send(Ok(piece.clone()))).await {
                    Ok(Ok(())) => {}
                    // The holder's task reports the error.
                    Ok(Err(_)) => given_up.push(*part),
                    Err(_) => {
                        self.hub.peers.is_silent(node);
                        let seconds = STALLED_AFTER.as_secs();
                        self.failed.push(format!("{node} took nothing for {seconds} s"));
                        given_up.push(*part);
                    }
                }
            }
            self.open.retain(|(part, ..)| !given_up.contains(part));
        }
        if self.open.len() >= self.of.durable() {
            return Ok(());
        }
        while let Ok(Some(done)) = timeout(LATE_AFTER, self.copies.join_next()).await {
            self.failed.extend(done.ok().and_then(|(node, done)| words(&node, done)));
        }
        Err(self.too_few())
    }

    fn too_few(&self) -> Refused {
        let (needed, why) = (self.of.durable(), self.failed.join("; "));
        tracing::warn!(error = why, count = needed, "too few nodes can keep a copy of an object");
        let message = format!("{needed} nodes must keep a copy, and too few can: {why}.");
        Refused::later(message)
    }

    /// Waits until the write quorum is durable.
    pub async fn finish(mut self) -> Outcome<Written> {
        let needed = self.of.durable();
        let none = Striper::new(self.blob, self.of).map_err(Refused::internal)?;
        let striper = std::mem::replace(&mut self.striper, none);
        let size = striper.size();
        self.send(striper.finish().map_err(Refused::internal)?).await?;
        self.open.clear();
        let mut durable = Vec::new();
        let mut until = Instant::now() + DURABLE_WITHIN;
        while let Ok(Some(done)) = timeout_at(until, self.copies.join_next()).await {
            match done {
                Ok((node, Ok(()))) => durable.push(node),
                Ok((node, done)) => self.failed.extend(words(&node, done)),
                Err(e) => self.failed.push(e.to_string()),
            }
            if durable.len() == needed {
                until = until.min(Instant::now() + LATE_AFTER);
            }
        }
        if durable.len() < needed {
            discard(&self.hub, self.blob, durable);
            return Err(self.too_few());
        }
        // Let stragglers finish. Repair will find their files already in place.
        self.copies.detach_all();
        let missing = self.nodes.iter().filter(|node| !durable.contains(node)).cloned().collect();
        Ok(Written { blob: self.blob, size, data: self.of.data, nodes: self.nodes, missing })
    }
}

fn words(node: &str, done: Result<(), String>) -> Option<String> {
    done.err().map(|why| format!("{node}: {why}"))
}

/// Writes the local replica or shard.
async fn keep(
    hub: &Hub,
    blob: BlobId,
    mut pieces: mpsc::Receiver<Outcome<Bytes>>,
) -> std::io::Result<()> {
    let store = hub.store.clone();
    let mut writing = beside(move || store.begin(blob)).await?;
    let mut last = Bytes::new();
    let mut some = Vec::with_capacity(WAITING_MAX);
    while pieces.recv_many(&mut some, WAITING_MAX).await > 0 {
        let all: Outcome<Vec<Bytes>> = some.drain(..).collect();
        let all = all.map_err(std::io::Error::other)?;
        last = all.last().cloned().unwrap_or(last);
        writing = writing.write(&all).await?;
    }
    // A missing footer means that the client aborted.
    image::size(blob, &last).map_err(std::io::Error::other)?;
    beside(move || writing.finish()).await
}
