//! Garbage collection: the only code that deletes object files automatically.
//!
//! **Invariant**: a file is deleted only with one of these proofs.
//! - Its object was deleted or overwritten, or its upload was rejected. The node that knows this
//!   notifies all others, and leaves a tombstone in the keyspace for each unreachable one.
//! - The holders in its blob's record have just verified every byte of the same data.
//!
//! A missing record is no proof, because the keyspace may come from an older snapshot. Such a file
//! is quarantined: it stays in place until an operator decides (see [`crate::repair::quarantine`]).

use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::disk::store::run_blocking;
use crate::metadata::keyspace::{self as keys, BlobRecord, KeyspaceError, WriteBatch};
use crate::repair::probe::{FileReport, ProbeDepth};
use crate::repair::repairer::MAX_UNCOMMITTED_MS;
use crate::{registry, time};
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;
use synod_kv_coordination::txn::{mod_revision_eq, single_key};
use synod_s3_placement::{
    Redundancy, StrayAction, classify_shard_of_replicas, classify_stray_replica,
    classify_stray_shard,
};

/// The age in ms after which a blob can no longer get a record. Twice the upload limit, to allow
/// for clock skew.
const SETTLE_AGE_MS: u64 = 2 * MAX_UNCOMMITTED_MS;
/// The grace period for stray files, which may be replicas moving to this node.
const SURPLUS_GRACE: Duration = Duration::from_secs(3_600);
/// Trash entries or tombstones per read.
const PAGE_SIZE: usize = 500;
/// Blobs deleted per transaction and request.
pub const DELETE_BATCH_SIZE: usize = 100;

/// The outcome for a stray file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StrayOutcome {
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

/// Returns the prefix of a node's tombstones. They sort after its repair entries.
pub fn tombstone_prefix(node: &str) -> Vec<u8> {
    [keys::repairs(node), b"x-dead-".to_vec()].concat()
}

pub fn unavailable(e: io::Error) -> KeyspaceError {
    KeyspaceError::Unavailable(e.to_string())
}

impl StoreContext {
    /// Returns whether no upload in progress can still write a record for this blob.
    pub fn is_settled(&self, blob: BlobId) -> bool {
        let now = synod_clock::expiry_time_ms(SETTLE_AGE_MS);
        blob.created_ms() < self.state_created_ms().max(now.saturating_sub(SETTLE_AGE_MS))
    }

    /// Returns when the keyspace was created or restored. A storage worker outlives a restore, so
    /// it uses the time that a member told it last.
    fn state_created_ms(&self) -> u64 {
        self.keys.as_remote().map_or(self.state_created_ms, |keys| keys.welcome().state_created_ms)
    }

    /// Tells `nodes` to delete blobs that the caller knows to be dead.
    pub async fn delete_blobs(
        &self,
        blobs: &[BlobId],
        nodes: &[String],
    ) -> Result<(), KeyspaceError> {
        let mut change = WriteBatch::default();
        for candidate in self.peers.candidates(nodes) {
            let node = candidate.node;
            let deleted = match candidate.reachable {
                _ if node == self.name => self.delete_dead_files(blobs).await.is_ok(),
                true => self.peers.remove(node, blobs).await.is_ok(),
                false => false,
            };
            if !deleted {
                let unique = BlobId::new(time::now()).to_string();
                change.put([tombstone_prefix(node), unique.into_bytes()].concat(), &blobs);
            }
        }
        if !change.is_empty() {
            self.keys.commit(change).await?;
        }
        Ok(())
    }

    /// Deletes the local files of dead blobs, except blobs that still have a record.
    pub async fn delete_dead_files(&self, blobs: &[BlobId]) -> Result<(), KeyspaceError> {
        let mut blobs = blobs.to_vec();
        if self.is_worker() {
            // Skip blobs without a local file: on workers, each lookup is an RPC.
            blobs.retain(|blob| self.store.path(*blob).exists());
        } else {
            self.keys.barrier().await?;
        }
        for blob in blobs {
            if self.keys.get(keys::blob(blob)).await?.is_none() {
                let store = self.store.clone();
                run_blocking(move || store.remove(blob)).await.map_err(unavailable)?;
            }
        }
        Ok(())
    }

    /// Deletes the files of blobs that died while this node was unreachable.
    pub async fn apply_tombstones(&self) -> Result<(), KeyspaceError> {
        let prefix = tombstone_prefix(&self.name);
        for tombstone in
            self.keys.page(prefix.clone(), keys::prefix_end(&prefix), PAGE_SIZE).await?
        {
            self.delete_dead_files(&keys::decode::<Vec<BlobId>>(&tombstone)?).await?;
            let deletes = vec![single_key(tombstone.key.to_vec())];
            self.keys.commit(WriteBatch { deletes, ..WriteBatch::default() }).await?;
        }
        Ok(())
    }

    /// Deletes the data of objects that were deleted or replaced earlier than `before`, unless a
    /// running backup may need it.
    pub async fn empty_trash(&self, before: u64) -> Result<(), KeyspaceError> {
        let before = self.limit_by_holds(before).await?;
        let from = keys::trash_prefix();
        let end = keys::trash(before, BlobId([0; 16]));
        // Notify all nodes, since former holders may still have a file.
        let nodes: Vec<String> = self.peers.nodes().await?.into_iter().map(|node| node.0).collect();
        for entries in self.keys.page(from, end, PAGE_SIZE).await?.chunks(DELETE_BATCH_SIZE) {
            let blobs =
                entries.iter().map(keys::decode).collect::<Result<Vec<Vec<BlobId>>, _>>()?;
            for batch in blobs.concat().chunks(DELETE_BATCH_SIZE) {
                let deletes = batch.iter().map(|blob| single_key(keys::blob(*blob))).collect();
                self.keys.commit(WriteBatch { deletes, ..WriteBatch::default() }).await?;
                self.delete_blobs(batch, &nodes).await?;
            }
            let deletes = entries.iter().map(|entry| single_key(entry.key.to_vec())).collect();
            self.keys.commit(WriteBatch { deletes, ..WriteBatch::default() }).await?;
        }
        Ok(())
    }

    /// Reconciles local files with the records: adopts needed files, deletes surplus ones and
    /// counts quarantined ones. Returns whether every file was resolved.
    pub async fn reconcile_files(&self) -> Result<bool, KeyspaceError> {
        self.keys.barrier().await?;
        let mut totals = QuarantineTotals::default();
        let mut adopted = 0_u64;
        let mut decided = true;
        // On workers, a single scan avoids one RPC per file.
        let held_blobs =
            if self.is_worker() { self.held_blobs(&self.name).await? } else { BTreeSet::new() };
        for dir in 0..=u8::MAX {
            let store = self.store.clone();
            for blob in run_blocking(move || store.list(dir)).await.map_err(unavailable)? {
                if held_blobs.contains(&blob) {
                    continue;
                }
                match self.blob_record(blob).await? {
                    Some((record, _)) if record.nodes.contains(&self.name) => {}
                    Some(_) => match self.resolve_stray(blob).await {
                        Ok(StrayOutcome::Adopted) => adopted += 1,
                        Ok(StrayOutcome::Removed | StrayOutcome::Kept) => {}
                        Ok(StrayOutcome::Undecided) | Err(_) => decided = false,
                    },
                    None if self.is_settled(blob) => {
                        self.count_quarantined(blob, &mut totals).await
                    }
                    None => {}
                }
            }
        }
        if adopted > 0 {
            tracing::info!(
                count = adopted,
                "found replicas on this node that the metadata assigned to other nodes; reassigned them to this node"
            );
        }
        if self.repair.set_quarantine(totals).files < totals.files {
            tracing::warn!(
                count = totals.files,
                bytes = totals.bytes,
                "files that no object refers to are quarantined: see `synod object quarantine list`"
            );
        }
        Ok(decided)
    }

    async fn count_quarantined(&self, blob: BlobId, totals: &mut QuarantineTotals) {
        let report = self.inspect_file(blob, ProbeDepth::Header).await.ok();
        let is_unread = report.is_none();
        let (label, size) = report.map(|report| (report.label, report.size)).unwrap_or_default();
        let is_image = is_unread || label.is_some_and(|label| label.bucket == registry::BUCKET);
        totals.files += 1;
        totals.bytes += size.unwrap_or(0);
        totals.restored_images +=
            u64::from(is_image && blob.created_ms() < self.state_created_ms());
    }

    /// Adopts or deletes a file that the blob's record does not list on this node, or lists as
    /// another shard.
    pub async fn resolve_stray(&self, blob: BlobId) -> Result<StrayOutcome, KeyspaceError> {
        self.resolve_stray_after(blob, SURPLUS_GRACE).await
    }

    /// Prepares for a shard or a replica that is coming to this node, which may still hold a
    /// different shard of the same blob.
    pub async fn clear_stray_shard(&self, blob: BlobId) -> Result<(), KeyspaceError> {
        let store = self.store.clone();
        if run_blocking(move || store.label(blob)).await.is_ok_and(|label| label.part.is_some()) {
            self.keys.barrier().await?;
            self.resolve_stray_after(blob, Duration::ZERO).await?;
        }
        Ok(())
    }

    async fn resolve_stray_after(
        &self,
        blob: BlobId,
        grace: Duration,
    ) -> Result<StrayOutcome, KeyspaceError> {
        let local_file = self.inspect_file(blob, ProbeDepth::Header).await.map_err(unavailable)?;
        let Some((record, revision)) = self.stray_record(&local_file).await? else {
            return Ok(StrayOutcome::Kept);
        };
        let mut action = self.classify_stray(&local_file, &record, ProbeDepth::Header).await?;
        if action == StrayAction::Surplus {
            let written = self.store.path(blob).metadata().and_then(|file| file.modified());
            let age = written.ok().and_then(|written| written.elapsed().ok()).unwrap_or_default();
            if !record.nodes.contains(&self.name) && age < grace {
                return Ok(StrayOutcome::Kept);
            }
            action = self.classify_stray(&local_file, &record, ProbeDepth::Content).await?;
        }
        match action {
            StrayAction::Undecided => Ok(StrayOutcome::Undecided),
            StrayAction::Adopt(nodes) => {
                let adopted = match self.keys.as_remote() {
                    Some(member) => member.adopt(blob).await?,
                    None => self.commit_adoption(&local_file, (record, revision), nodes).await?,
                };
                Ok(if adopted { StrayOutcome::Adopted } else { StrayOutcome::Undecided })
            }
            StrayAction::Surplus => {
                // The proof is valid only while the holders are unchanged.
                self.keys.barrier().await?;
                if self.blob_record(blob).await?.is_none_or(|(_, now)| now != revision) {
                    return Ok(StrayOutcome::Undecided);
                }
                let store = self.store.clone();
                run_blocking(move || store.remove(blob)).await.map_err(unavailable)?;
                tracing::debug!(%blob, "deleted a surplus replica: the nodes that should store this blob have verified theirs");
                Ok(StrayOutcome::Removed)
            }
        }
    }

    /// Returns the record of a file's blob and its revision, if the file is a stray of that record.
    async fn stray_record(
        &self,
        file: &FileReport,
    ) -> Result<Option<(BlobRecord, i64)>, KeyspaceError> {
        Ok(self.blob_record(file.blob).await?.filter(|(record, _)| {
            let position = record.nodes.iter().position(|node| *node == file.node);
            match file.shard() {
                Some(shard) => record.data_shards == 1 || position != Some(shard),
                None => record.data_shards == 1 && position.is_none(),
            }
        }))
    }

    /// Adds a storage worker to a blob's record if this node finds that the worker's stray file is
    /// needed. Returns whether the record was updated.
    pub async fn adopt_for(&self, worker: &str, blob: BlobId) -> Result<bool, KeyspaceError> {
        let file = self.probe(worker, blob, ProbeDepth::Header).await;
        let Some(file) = file.ok().filter(|file| file.blob == blob && file.size.is_some()) else {
            return Ok(false);
        };
        let Some((record, revision)) = self.stray_record(&file).await? else { return Ok(false) };
        match self.classify_stray(&file, &record, ProbeDepth::Header).await? {
            StrayAction::Adopt(nodes) => {
                self.commit_adoption(&file, (record, revision), nodes).await
            }
            StrayAction::Surplus | StrayAction::Undecided => Ok(false),
        }
    }

    /// Replaces a record's holders by `nodes`, which include the node of `file`.
    async fn commit_adoption(
        &self,
        file: &FileReport,
        (record, revision): (BlobRecord, i64),
        nodes: Vec<String>,
    ) -> Result<bool, KeyspaceError> {
        // Listing a removed node again would undo the repair that replaced it.
        if !self.is_storage_node(&file.node).await {
            return Ok(false);
        }
        let mut change = WriteBatch::default();
        change.conditions.push(mod_revision_eq(keys::blob(file.blob), revision));
        // After a swap, the other node has a new shard to check.
        let position = record.nodes.iter().position(|node| *node == file.node);
        if let Some(node) = position.map(|position| &nodes[position])
            && self.is_storage_node(node).await
        {
            change.put(keys::repair(node, file.blob), &());
        }
        change.put(keys::blob(file.blob), &BlobRecord { nodes, ..record });
        self.keys.commit(change).await
    }

    async fn classify_stray(
        &self,
        file: &FileReport,
        record: &BlobRecord,
        depth: ProbeDepth,
    ) -> Result<StrayAction, KeyspaceError> {
        if let Some(shard) = file.shard().filter(|_| record.data_shards > 1) {
            let state = self.holder_state((file.blob, record), shard, depth).await;
            return Ok(classify_stray_shard(&file.node, &record.nodes, shard, state));
        }
        let mut states = Vec::new();
        for position in 0..record.nodes.len() {
            states.push(self.holder_state((file.blob, record), position, depth).await);
        }
        if file.shard().is_some() {
            return Ok(classify_shard_of_replicas(&states));
        }
        let replicas = |nodes| Redundancy::default_for(nodes, None).total_shards();
        let mut target_count = replicas(usize::MAX);
        // Count the nodes only if the list is short: on workers, that takes two RPCs.
        if record.nodes.len() < target_count {
            target_count = replicas(self.peers.nodes().await?.len());
        }
        Ok(classify_stray_replica(&file.node, &record.nodes, &states, target_count))
    }
}

#[cfg(test)]
#[path = "gc_tests.rs"]
mod tests;
