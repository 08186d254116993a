//! Probes the files that nodes actually have on disk, regardless of the records.

use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::disk::format::BlobLabel;
use crate::disk::store::{is_lost, run_blocking};
use crate::metadata::keyspace::{self as keys, BlobRecord, KeyspaceError, ObjectMeta};
use crate::repair::repairer::{PAGE_SIZE, read_record};
use crate::replicas::erasure::shard_size;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use synod_s3_placement::{BlobHealth, ReplicaState, assess_health};

/// The thoroughness of a file check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProbeDepth {
    /// Check the header, footer and length.
    Header,
    /// Check every byte.
    Content,
}

/// A node's report on its file of one blob.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FileReport {
    /// The node that answered. After a restore, an old name's address may lead to another node.
    pub node: String,
    pub blob: BlobId,
    /// `None` if the file is missing or its header is damaged.
    pub label: Option<BlobLabel>,
    /// Bytes of data; `None` if the file is missing or damaged.
    pub size: Option<u64>,
    /// Whether no upload in progress can still reference the blob.
    pub settled: bool,
}

impl FileReport {
    /// Returns the file's shard index, or `None` for a full replica.
    pub fn shard(&self) -> Option<usize> {
        self.label.as_ref()?.part.map(|[shard, ..]| shard)
    }

    /// Returns whether the file is what the record expects of the holder at `position`.
    pub fn matches(&self, record: &BlobRecord, position: usize) -> bool {
        let expected = match record.data_shards {
            1 => (None, Some(record.size)),
            data => (Some(position), Some(shard_size(record.size, data, position))),
        };
        (self.shard(), self.size) == expected
    }
}

impl StoreContext {
    /// Reports on this node's file.
    pub async fn inspect_file(&self, blob: BlobId, depth: ProbeDepth) -> io::Result<FileReport> {
        // A file whose repair failed may still have a valid header and footer.
        let check_content = depth == ProbeDepth::Content || self.repair.failing_for(blob).is_some();
        let store = self.store.clone();
        let node = self.name.clone();
        let settled = self.is_settled(blob);
        run_blocking(move || {
            let label = none_if_lost(store.label(blob))?;
            let shard = label.as_ref().and_then(|label| label.part).map(|[shard, ..]| shard);
            let size = if check_content {
                store.verify(blob, shard)
            } else {
                store.read(blob).map(|reader| reader.size)
            };
            Ok(FileReport { node, blob, label, size: none_if_lost(size)?, settled })
        })
        .await
    }

    /// Reports on any node's file.
    pub async fn probe(
        &self,
        node: &str,
        blob: BlobId,
        depth: ProbeDepth,
    ) -> Result<FileReport, String> {
        if node == self.name {
            return self.inspect_file(blob, depth).await.map_err(|e| e.to_string());
        }
        if !self.peers.candidates(&[node.to_owned()])[0].reachable {
            return Err("the node is not responding".into());
        }
        let report = self.peers.report(node, blob, depth).await?;
        if report.node == node {
            Ok(report)
        } else {
            Err(format!("a different node, {:?}, responds at this node's address", report.node))
        }
    }

    /// Returns the state of the file on the holder at `position` in the record.
    pub async fn holder_state(
        &self,
        (blob, record): (BlobId, &BlobRecord),
        position: usize,
        depth: ProbeDepth,
    ) -> ReplicaState {
        let node = record.nodes.get(position).map_or("", String::as_str);
        if node.is_empty() || !self.is_storage_node(node).await {
            return ReplicaState::Missing;
        }
        match self.probe(node, blob, depth).await {
            Ok(report) if report.matches(record, position) => ReplicaState::Whole,
            Ok(_) => ReplicaState::Missing,
            Err(_) => ReplicaState::Unknown,
        }
    }

    /// Reads a blob's record and its revision from the local replica.
    pub async fn blob_record(
        &self,
        blob: BlobId,
    ) -> Result<Option<(BlobRecord, i64)>, KeyspaceError> {
        let pair = self.keys.get(keys::blob(blob)).await?;
        pair.map(|pair| Ok((keys::decode(&pair)?, pair.revision))).transpose()
    }

    /// Returns the blobs whose records list a node.
    pub async fn held_blobs(&self, node: &str) -> Result<BTreeSet<BlobId>, KeyspaceError> {
        let mut from = keys::blobs();
        let end = keys::prefix_end(&keys::blobs());
        let mut blob_ids = BTreeSet::new();
        loop {
            let page = self.keys.page(from, end.clone(), PAGE_SIZE).await?;
            let Some(last) = page.last() else { return Ok(blob_ids) };
            from = keys::successor(&last.key);
            for pair in &page {
                let Some((blob, record)) = read_record(pair)? else { continue };
                blob_ids.extend(record.nodes.iter().any(|holder| holder == node).then_some(blob));
            }
        }
    }

    /// Determines whether a blob is readable, probing only as many holders as necessary.
    pub async fn readability(
        &self,
        blob: BlobId,
        depth: ProbeDepth,
    ) -> Result<Readability, KeyspaceError> {
        let Some((record, _)) = self.blob_record(blob).await? else { return Ok(Readability::Lost) };
        let mut positions: Vec<usize> = (0..record.nodes.len()).collect();
        positions.sort_by_key(|position| record.nodes[*position] != self.name);
        let mut states = Vec::new();
        for position in positions {
            states.push(self.holder_state((blob, &record), position, depth).await);
            if matches!(
                assess_health(&states, record.data_shards),
                BlobHealth::Healthy | BlobHealth::Degraded(_)
            ) {
                return Ok(Readability::Readable);
            }
        }
        Ok(match assess_health(&states, record.data_shards) {
            BlobHealth::Lost => Readability::Lost,
            _ => Readability::Unknown,
        })
    }

    /// Returns the worst readability among an object's pieces.
    pub async fn object_readability(
        &self,
        head: &ObjectMeta,
        depth: ProbeDepth,
    ) -> Result<Readability, KeyspaceError> {
        let mut worst = Readability::Readable;
        for (blob, _) in &head.pieces {
            worst = worst.max(self.readability(*blob, depth).await?);
        }
        Ok(worst)
    }
}

/// Whether data can be read, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Readability {
    Readable,
    /// The answer depends on an unreachable node.
    Unknown,
    Lost,
}

fn none_if_lost<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(e) if is_lost(&e) => Ok(None),
        read => read.map(Some),
    }
}
