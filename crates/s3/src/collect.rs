//! Garbage collection: the only code that deletes object files automatically.
//!
//! **Invariant**: a file is deleted only with one of these proofs.
//! - Its object was deleted or overwritten, or its upload was rejected. The node that knows this
//!   notifies all others, and leaves a tombstone in the keyspace for each unreachable one.
//! - The holders in its blob's record have just verified every byte of the same data.
//!
//! A missing record is no proof, because the keyspace may come from an older snapshot. Such a file
//! is quarantined: it stays in place until an operator decides (see [`crate::quarantine`]).

use crate::blob_id::BlobId;
use crate::hub::Hub;
use crate::keyspace::{self as keys, Blob, Change, Fault};
use crate::probe::{Depth, FileReport};
use crate::repair::UNNAMED_MAX;
use crate::store::beside;
use crate::{registry, time};
use std::io;
use std::time::Duration;
use synod_blob::{Redundancy, Stray, stray_copy, stray_part};
use synod_coord::txn::{one, written_at};

/// The age in ms after which a blob can no longer get a record. Twice the upload limit, to allow
/// for clock skew.
const SETTLED_AFTER: u64 = 2 * UNNAMED_MAX;
/// The grace period for stray files, which may be replicas moving to this node.
const SURPLUS_AFTER: Duration = Duration::from_secs(3_600);
/// Trash entries or tombstones per read.
const PAGE: usize = 500;
/// Blobs deleted per transaction and request.
pub const REMOVED_AT_ONCE: usize = 100;

/// The outcome for a stray file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Settled {
    Adopted,
    Removed,
    /// Kept until a later round.
    Kept,
    /// Kept, and to be rechecked soon.
    Undecided,
}

/// The quarantined files of a node.
#[derive(Clone, Copy, Default, Debug)]
pub struct QuarantineTotals {
    pub files: u64,
    pub bytes: u64,
    /// Registry files that are older than this node's state.
    pub restored_images: u64,
}

/// Returns the prefix of a node's tombstones. They sort after its repair entries, and older nodes
/// discard them.
pub fn tombstones(node: &str) -> Vec<u8> {
    [keys::repairs(node), b"x-dead-".to_vec()].concat()
}

pub fn unavailable(e: io::Error) -> Fault {
    Fault::Unavailable(e.to_string())
}

impl Hub {
    /// Returns whether no upload in progress can still write a record for this blob.
    pub fn is_settled(&self, blob: BlobId) -> bool {
        blob.made() < self.founded.max(time::now().saturating_sub(SETTLED_AFTER))
    }

    /// Has these nodes delete blobs that the caller knows to be dead.
    pub async fn remove(&self, blobs: &[BlobId], nodes: &[String]) -> Result<(), Fault> {
        let mut change = Change::default();
        for place in self.peers.places(nodes) {
            let node = place.node;
            let done = match place.answers {
                _ if node == self.name => self.remove_dead(blobs).await.is_ok(),
                true => self.peers.remove(node, blobs).await.is_ok(),
                false => false,
            };
            if !done {
                let unique = BlobId::new(time::now()).to_string();
                change.put([tombstones(node), unique.into_bytes()].concat(), &blobs);
            }
        }
        if !change.is_empty() {
            self.keys.commit(change).await?;
        }
        Ok(())
    }

    /// Deletes the local files of dead blobs, except blobs that still have a record.
    pub async fn remove_dead(&self, blobs: &[BlobId]) -> Result<(), Fault> {
        self.keys.barrier().await?;
        for blob in blobs.iter().copied() {
            if self.keys.get(keys::blob(blob)).await?.is_none() {
                let store = self.store.clone();
                beside(move || store.remove(blob)).await.map_err(unavailable)?;
            }
        }
        Ok(())
    }

    /// Deletes the files of blobs that died while this node was unreachable.
    pub async fn apply_tombstones(&self) -> Result<(), Fault> {
        let prefix = tombstones(&self.name);
        for tombstone in self.keys.page(prefix.clone(), keys::end_of(&prefix), PAGE).await? {
            self.remove_dead(&keys::decode::<Vec<BlobId>>(&tombstone)?).await?;
            let deletes = vec![one(tombstone.key.to_vec())];
            self.keys.commit(Change { deletes, ..Change::default() }).await?;
        }
        Ok(())
    }

    /// Deletes the data of objects that were deleted or replaced before this time.
    pub async fn empty_trash(&self, before: u64) -> Result<(), Fault> {
        let (from, end) = (keys::all_trash(), keys::trash(before, BlobId([0; 16])));
        // Notify all nodes, since former holders may still have a file.
        let nodes: Vec<String> = self.peers.nodes().await?.into_iter().map(|node| node.0).collect();
        for entries in self.keys.page(from, end, PAGE).await?.chunks(REMOVED_AT_ONCE) {
            let blobs =
                entries.iter().map(keys::decode).collect::<Result<Vec<Vec<BlobId>>, _>>()?;
            for some in blobs.concat().chunks(REMOVED_AT_ONCE) {
                let deletes = some.iter().map(|blob| one(keys::blob(*blob))).collect();
                self.keys.commit(Change { deletes, ..Change::default() }).await?;
                self.remove(some, &nodes).await?;
            }
            let deletes = entries.iter().map(|entry| one(entry.key.to_vec())).collect();
            self.keys.commit(Change { deletes, ..Change::default() }).await?;
        }
        Ok(())
    }

    /// Reconciles local files with the records: adopts needed files, deletes surplus ones and
    /// counts quarantined ones. Returns whether every file was resolved.
    pub async fn survey(&self) -> Result<bool, Fault> {
        self.keys.barrier().await?;
        let (mut totals, mut adopted, mut decided) = (QuarantineTotals::default(), 0_u64, true);
        for folder in 0..=u8::MAX {
            let store = self.store.clone();
            for blob in beside(move || store.list(folder)).await.map_err(unavailable)? {
                match self.blob_record(blob).await? {
                    Some((record, _)) if record.nodes.contains(&self.name) => {}
                    Some(_) => match self.settle(blob).await {
                        Ok(Settled::Adopted) => adopted += 1,
                        Ok(Settled::Removed | Settled::Kept) => {}
                        Ok(Settled::Undecided) | Err(_) => decided = false,
                    },
                    None if self.is_settled(blob) => self.count(blob, &mut totals).await,
                    None => {}
                }
            }
        }
        if adopted > 0 {
            tracing::info!(count = adopted, "adopted files that the records listed on other nodes");
        }
        if self.work.set_quarantine(totals).files < totals.files {
            tracing::warn!(
                count = totals.files,
                bytes = totals.bytes,
                "files that no object refers to are quarantined: see `synod object quarantine list`"
            );
        }
        Ok(decided)
    }

    async fn count(&self, blob: BlobId, totals: &mut QuarantineTotals) {
        let report = self.report(blob, Depth::Header).await.ok();
        let (label, size) = report.map(|report| (report.label, report.size)).unwrap_or_default();
        let is_image = label.is_some_and(|label| label.bucket == registry::BUCKET);
        totals.files += 1;
        totals.bytes += size.unwrap_or(0);
        totals.restored_images += u64::from(is_image && blob.made() < self.founded);
    }

    /// Adopts or deletes a file that the blob's record does not list on this node, or lists as
    /// another shard.
    pub async fn settle(&self, blob: BlobId) -> Result<Settled, Fault> {
        let own = self.report(blob, Depth::Header).await.map_err(unavailable)?;
        let Some((record, revision)) = self.blob_record(blob).await? else {
            return Ok(Settled::Kept);
        };
        let position = record.nodes.iter().position(|node| *node == self.name);
        let is_listed = position.is_some() && (record.data == 1 || position == own.part());
        if is_listed || (record.data > 1) != own.part().is_some() {
            return Ok(Settled::Kept);
        }
        let mut fate = self.judge_stray(&own, &record, Depth::Header).await?;
        if fate == Stray::Surplus {
            let written = self.store.path(blob).metadata().and_then(|file| file.modified());
            let age = written.ok().and_then(|written| written.elapsed().ok()).unwrap_or_default();
            if position.is_none() && age < SURPLUS_AFTER {
                return Ok(Settled::Kept);
            }
            fate = self.judge_stray(&own, &record, Depth::Content).await?;
        }
        match fate {
            Stray::Undecided => Ok(Settled::Undecided),
            Stray::Adopt(nodes) => {
                let mut change = Change::default();
                change.conditions.push(written_at(keys::blob(blob), revision));
                // After a swap, the other node has a new shard to check.
                let swapped = position.map(|position| &nodes[position]);
                if let Some(node) = swapped.filter(|node| self.keys.is_member(node)) {
                    change.put(keys::repair(node, blob), &());
                }
                change.put(keys::blob(blob), &Blob { nodes, ..record });
                let adopted = self.keys.commit(change).await?;
                Ok(if adopted { Settled::Adopted } else { Settled::Undecided })
            }
            Stray::Surplus => {
                // The proof is valid only while the holders are unchanged.
                self.keys.barrier().await?;
                if self.blob_record(blob).await?.is_none_or(|(_, now)| now != revision) {
                    return Ok(Settled::Undecided);
                }
                let store = self.store.clone();
                beside(move || store.remove(blob)).await.map_err(unavailable)?;
                tracing::debug!(%blob, "deleted a surplus copy: its holders have verified theirs");
                Ok(Settled::Removed)
            }
        }
    }

    async fn judge_stray(
        &self,
        own: &FileReport,
        record: &Blob,
        depth: Depth,
    ) -> Result<Stray, Fault> {
        if let Some(part) = own.part() {
            let state = self.holder_state((own.blob, record), part, depth).await;
            return Ok(stray_part(&self.name, &record.nodes, part, state));
        }
        let mut states = Vec::new();
        for position in 0..record.nodes.len() {
            states.push(self.holder_state((own.blob, record), position, depth).await);
        }
        let wanted = Redundancy::of(self.peers.nodes().await?.len(), None).parts();
        Ok(stray_copy(&self.name, &record.nodes, &states, wanted))
    }
}

#[cfg(test)]
#[path = "collect_tests.rs"]
mod tests;
