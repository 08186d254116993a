//! What a node tells of its copies: how many it has, how full its disk is, and how far it is with
//! those that it still has to make.

use crate::blob_id::BlobId;
use crate::collect::QuarantineTotals;
use crate::hub::Hub;
use crate::integrity::Audit;
use crate::scrub::Scrub;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Copies that could not be made and are remembered; more are only counted as missing.
const LOST_MAX: usize = 100_000;

/// Counts of a node's own work, since it started.
#[derive(Default)]
pub struct Work {
    /// Copies that were made again, and their bytes.
    made: AtomicU64,
    bytes: AtomicU64,
    /// Copies that this node is known to lack.
    missing: AtomicU64,
    /// Copies that should be here, while it looks for all that are not; else 0.
    wanted: AtomicU64,
    /// Copies that moved to other nodes, so that all have their part.
    moved: AtomicU64,
    /// Bytes that objects may still use, and all of the disk.
    free: AtomicU64,
    disk: AtomicU64,
    scrub: Mutex<Scrub>,
    /// Copies that could not be made, and since when that is known.
    lost: Mutex<BTreeMap<BlobId, Instant>>,
    /// The results of the last survey and the last audit.
    quarantine: Mutex<QuarantineTotals>,
    audit: Mutex<Audit>,
    round_requested: AtomicBool,
    /// Somebody has asked for a check of all copies.
    pub asked: Notify,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Work {
    pub fn scrub(&self) -> MutexGuard<'_, Scrub> {
        locked(&self.scrub)
    }

    fn lost(&self) -> MutexGuard<'_, BTreeMap<BlobId, Instant>> {
        locked(&self.lost)
    }

    /// Stores the result of a survey, and returns the previous one.
    pub fn set_quarantine(&self, totals: QuarantineTotals) -> QuarantineTotals {
        std::mem::replace(&mut *locked(&self.quarantine), totals)
    }

    /// Stores the result of an audit, and returns the previous one.
    pub fn set_audit(&self, audit: Audit) -> Audit {
        std::mem::replace(&mut *locked(&self.audit), audit)
    }

    /// Whether some data is known to be lost, or may be.
    pub fn suspects_loss(&self) -> bool {
        locked(&self.audit).unreadable > 0 || !self.lost().is_empty()
    }

    /// Has the node compare its files with the records soon.
    pub fn request_round(&self) {
        self.round_requested.store(true, Relaxed);
    }

    pub fn take_round_request(&self) -> bool {
        self.round_requested.swap(false, Relaxed)
    }

    /// Notes whether this node's copy is whole, or could not be made.
    pub fn has(&self, blob: BlobId, whole: bool) {
        let mut lost = self.lost();
        if whole {
            lost.remove(&blob);
        } else if lost.len() < LOST_MAX {
            lost.entry(blob).or_insert_with(Instant::now);
        }
    }

    /// For how long this node's copy could not be made; `None`: as far as is known, it is whole.
    pub fn lost_for(&self, blob: BlobId) -> Option<Duration> {
        self.lost().get(&blob).map(Instant::elapsed)
    }

    /// Some of the copies that could not be made: those that follow this one, and then the first.
    pub fn some_lost(&self, after: BlobId, most: usize) -> Vec<BlobId> {
        let lost = self.lost();
        let (first, next) = (lost.range(..=after), lost.range((Excluded(after), Unbounded)));
        next.chain(first).take(most).map(|(blob, _)| *blob).collect()
    }

    pub fn made(&self, bytes: u64) {
        self.made.fetch_add(1, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
    }

    pub fn moved(&self) {
        self.moved.fetch_add(1, Relaxed);
    }

    pub fn has_room(&self, (free, disk): (u64, u64)) {
        self.free.store(free, Relaxed);
        self.disk.store(disk, Relaxed);
    }

    pub fn misses(&self, count: usize) {
        self.missing.store(count as u64, Relaxed);
    }

    pub fn wants(&self, count: u64) {
        self.wanted.store(count, Relaxed);
    }
}

/// What a node tells.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// Files with a copy or a part of an object's data.
    pub copies: u64,
    /// What they take up.
    pub bytes: u64,
    /// Bytes of the disk, and those that objects may still use.
    pub disk: u64,
    /// See `disk`.
    pub free: u64,
    /// Copies that are to be made here.
    pub missing: u64,
    /// Those of them that were tried and could not be made yet.
    pub lost: u64,
    /// Copies that were made again since the node started, because they were late, lost or damaged.
    pub made: u64,
    /// Their bytes.
    pub made_bytes: u64,
    /// Copies that it has had moved to other nodes since then.
    pub moved: u64,
    /// The last check of all its copies that somebody asked for.
    pub scrub: Scrub,
    /// Files that no record refers to. They stay until an operator decides.
    pub quarantined: u64,
    /// Bytes of data in these files.
    pub quarantined_bytes: u64,
    /// Those of these files that belong to the registry and were there before a restore.
    pub quarantined_image_files: u64,
    /// Objects whose data this node has found to be lost.
    pub unreadable: u64,
    /// The first of these, as `BUCKET/KEY`.
    pub unreadable_objects: Vec<String>,
}

/// A node of the cluster, as another one finds it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStatus {
    /// Its name.
    pub name: String,
    /// Where its objects are.
    pub url: String,
    /// It was silent for so long that others make its copies.
    pub lost: bool,
    /// `None`: it does not answer.
    pub status: Option<Status>,
    /// Why.
    pub why: String,
}

impl Hub {
    /// What this node tells.
    pub fn status(&self) -> Status {
        let (copies, bytes) = self.store.held();
        let (of, work) = (|count: &AtomicU64| count.load(Relaxed), &self.work);
        let (quarantine, audit) = (*locked(&work.quarantine), locked(&work.audit).clone());
        let lost = work.lost().len() as u64 + audit.unrecorded;
        let missing = of(&work.missing).max(of(&work.wanted).saturating_sub(copies));
        Status {
            copies,
            bytes,
            disk: of(&work.disk),
            free: of(&work.free),
            missing: missing.max(lost),
            lost,
            made: of(&work.made),
            made_bytes: of(&work.bytes),
            moved: of(&work.moved),
            scrub: work.scrub().clone(),
            quarantined: quarantine.files,
            quarantined_bytes: quarantine.bytes,
            quarantined_image_files: quarantine.restored_images,
            unreadable: audit.unreadable,
            unreadable_objects: audit.names,
        }
    }

    /// What all nodes tell, by name. `scrub`: they begin to read all their copies.
    pub async fn statuses(&self, scrub: bool) -> Result<Vec<NodeStatus>, String> {
        let nodes = self.peers.nodes().await.map_err(|e| format!("{e:?}"))?;
        let ask = |(name, node): (String, crate::keyspace::Node)| async move {
            let told = match name == self.name {
                true => {
                    if scrub {
                        self.begin_scrub();
                    }
                    Ok(self.status())
                }
                false => self.peers.status(&name, scrub).await,
            };
            let why = told.as_ref().err().cloned().unwrap_or_default();
            NodeStatus { name, url: node.url, lost: node.lost, status: told.ok(), why }
        };
        Ok(futures_util::future::join_all(nodes.into_iter().map(ask)).await)
    }
}
