//! Checks that every object's data has a record, and finds the objects that cannot be read.

use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::metadata::keyspace::{
    self as keys, BlobRecord, KeyspaceError, KvPair, ObjectMeta, PartRecord, Snapshot, WriteBatch,
};
use crate::repair::probe::{ProbeDepth, Readability};
use crate::repair::status::RepairState;
use synod_kv_coordination::txn::mod_revision_eq;

const PAGE_SIZE: usize = 500;
/// The maximum number of unreadable objects reported by name.
const MAX_REPORTED_NAMES: usize = 10;
const NAME_CHARS_MAX: usize = 200;

/// The result of an audit.
#[derive(Clone, Default, Debug)]
pub struct IntegrityAudit {
    /// Objects, versions and uploaded parts whose data is lost.
    pub unreadable: u64,
    /// The first unreadable objects, as `BUCKET/KEY`.
    pub names: Vec<String>,
    /// The number of unreadable objects that reference a blob without a record.
    pub unrecorded: u64,
}

/// An object, version or uploaded part with pieces that have no record, or that this node failed to repair.
struct Suspect {
    pair: KvPair,
    pieces: Vec<(BlobId, u64)>,
}

/// Returns the suspects of one page, and its last key.
fn find_suspects(
    snapshot: &dyn Snapshot,
    repair: &RepairState,
    kind: &str,
    (from, to): (&[u8], &[u8]),
) -> Result<(Vec<Suspect>, Option<Vec<u8>>), KeyspaceError> {
    let page = snapshot.page(from, to, PAGE_SIZE)?;
    let last = page.last().map(|pair| pair.key.to_vec());
    let mut found = Vec::new();
    for pair in page {
        let blobs = match kind {
            "part" => keys::decode::<PartRecord>(&pair)
                .map(|part| part.blob.map(|blob| (blob, part.size)).into_iter().collect()),
            _ => keys::decode::<ObjectMeta>(&pair).map(|head| head.pieces),
        };
        let mut pieces = Vec::new();
        for (blob, size) in blobs.unwrap_or_default() {
            let key = keys::blob(blob);
            if repair.failing_for(blob).is_some()
                || snapshot.page(&key, &keys::successor(&key), 1)?.is_empty()
            {
                pieces.push((blob, size));
            }
        }
        found.extend((!pieces.is_empty()).then_some(Suspect { pair, pieces }));
    }
    Ok((found, last))
}

impl StoreContext {
    /// Audits all objects, versions and uploaded parts. Recreates a missing blob record if this
    /// node or a storage worker has the file. Workers leave the audit to the members.
    pub async fn audit_integrity(&self) -> Result<IntegrityAudit, KeyspaceError> {
        let mut audit = IntegrityAudit::default();
        if self.is_worker() {
            return Ok(audit);
        }
        self.keys.barrier().await?;
        for kind in ["object", "version", "part"] {
            let prefix = format!("{}{kind}/", keys::ROOT).into_bytes();
            let mut next = Some(prefix.clone());
            while let Some(from) = next {
                let repair = self.repair.clone();
                let to = keys::prefix_end(&prefix);
                let read = move |snapshot: &dyn Snapshot| {
                    find_suspects(snapshot, &repair, kind, (&from, &to))
                };
                let (found, last) = self.keys.read(read).await?;
                next = last.map(|last| keys::successor(&last));
                for suspect in found {
                    let name = String::from_utf8_lossy(&suspect.pair.key[prefix.len()..]);
                    let name = name.split('\0').next().unwrap_or_default();
                    self.check_suspect(&suspect, (kind != "part").then_some(name), &mut audit)
                        .await?;
                }
            }
        }
        if self.repair.set_audit(audit.clone()).unreadable < audit.unreadable {
            let count = audit.unreadable;
            let key = audit.names.join(", ");
            tracing::error!(count, ?key, "the data of these objects is lost");
        }
        Ok(audit)
    }

    /// Checks a suspect and updates the audit. `name` is `BUCKET/KEY`, or `None` for an uploaded
    /// part.
    async fn check_suspect(
        &self,
        suspect: &Suspect,
        name: Option<&str>,
        audit: &mut IntegrityAudit,
    ) -> Result<(), KeyspaceError> {
        let mut lost = false;
        let mut unrecorded = false;
        for (blob, size) in suspect.pieces.iter().copied() {
            if self.blob_record(blob).await?.is_some() {
                lost |= self.readability(blob, ProbeDepth::Header).await? == Readability::Lost;
            } else {
                unrecorded |= !self.restore_blob_record(&suspect.pair, name, (blob, size)).await?;
            }
        }
        if lost || unrecorded {
            audit.unreadable += 1;
            audit.unrecorded += u64::from(unrecorded);
            let name = name.unwrap_or("a part of an unfinished upload");
            let below_limit = audit.names.len() < MAX_REPORTED_NAMES;
            audit.names.extend(below_limit.then(|| name.chars().take(NAME_CHARS_MAX).collect()));
        }
        Ok(())
    }

    /// Writes a blob's record from this node's or a worker's file. Returns false if there is no such file.
    async fn restore_blob_record(
        &self,
        referrer: &KvPair,
        name: Option<&str>,
        (blob, size): (BlobId, u64),
    ) -> Result<bool, KeyspaceError> {
        let workers = self.peers.records(keys::worker("")).await?;
        let mut found = None;
        for node in
            [self.name.clone()].into_iter().chain(workers.into_iter().map(|worker| worker.0))
        {
            let report = self.probe(&node, blob, ProbeDepth::Header).await;
            found = report.ok().and_then(|report| report.label).map(|label| (node, label));
            if found.is_some() {
                break;
            }
        }
        let Some((node, label)) = found else { return Ok(false) };
        let [own_shard, data, parity] = label.part.unwrap_or([0, 1, 0]);
        // The other holders add themselves when they adopt their files.
        let holder = |position| if position == own_shard { node.clone() } else { String::new() };
        let nodes = (0..data + parity).map(holder).collect();
        let object = name.and_then(|name| name.split_once('/'));
        let object = object.map(|(bucket, key)| (bucket.to_owned(), key.to_owned()));
        let mut change = WriteBatch::default();
        change.conditions.push(mod_revision_eq(referrer.key.to_vec(), referrer.revision));
        change.conditions.push(mod_revision_eq(keys::blob(blob), 0));
        change.put(keys::blob(blob), &BlobRecord { size, nodes, data_shards: data, object });
        if self.keys.commit(change).await? {
            tracing::warn!(%blob, "recreated the missing metadata that lists which nodes store an object's data");
        }
        Ok(true)
    }
}
