//! A node's storage status: file counts, disk usage and repair progress.

use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::metadata::keyspace::NodeRecord;
use crate::repair::gc::QuarantineTotals;
use crate::repair::integrity::IntegrityAudit;
use crate::repair::scrub::ScrubProgress;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
pub use synod_s3_records::admin::{NodeStatus, StorageStatus};
use tokio::sync::Notify;

/// The maximum number of failed repairs tracked. Further ones count only as missing.
const LOST_MAX: usize = 100_000;
/// The age at which the leader's cached status of the storage workers expires.
const WORKER_STATUS_TTL: Duration = Duration::from_secs(30);

/// A node's repair counters and state since startup.
#[derive(Default)]
pub struct RepairState {
    /// The number of files rebuilt.
    rebuilt: AtomicU64,
    rebuilt_bytes: AtomicU64,
    /// The number of queued repairs.
    missing: AtomicU64,
    /// The number of files that the node should hold while it is catching up, otherwise 0.
    expected: AtomicU64,
    /// The number of files moved to other nodes by rebalancing.
    moved: AtomicU64,
    /// The bytes available to objects.
    free_bytes: AtomicU64,
    disk_bytes: AtomicU64,
    scrub: Mutex<ScrubProgress>,
    /// Failed repairs, with the time of the first failure.
    lost: Mutex<BTreeMap<BlobId, Instant>>,
    /// The results of the last file reconciliation and the last audit.
    /// `None` until the files have been counted.
    quarantine: Mutex<Option<QuarantineTotals>>,
    audit: Mutex<IntegrityAudit>,
    round_requested: AtomicBool,
    /// The storage workers' status at the last check, which only the leader runs.
    workers: Mutex<Option<(Instant, Vec<NodeStatus>)>>,
    /// Signals a scrub request.
    pub scrub_requested: Notify,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl RepairState {
    pub fn scrub(&self) -> MutexGuard<'_, ScrubProgress> {
        lock(&self.scrub)
    }

    fn lost(&self) -> MutexGuard<'_, BTreeMap<BlobId, Instant>> {
        lock(&self.lost)
    }

    /// Stores the totals from a file reconciliation, and returns the previous totals.
    pub fn set_quarantine(&self, totals: QuarantineTotals) -> QuarantineTotals {
        lock(&self.quarantine).replace(totals).unwrap_or_default()
    }

    /// Stores the result of an audit, and returns the previous one.
    pub fn set_audit(&self, audit: IntegrityAudit) -> IntegrityAudit {
        std::mem::replace(&mut *lock(&self.audit), audit)
    }

    /// Returns whether any data is known or suspected to be lost.
    pub fn suspects_loss(&self) -> bool {
        lock(&self.audit).unreadable > 0 || !self.lost().is_empty()
    }

    /// Requests an early repair round.
    pub fn request_round(&self) {
        self.round_requested.store(true, Relaxed);
    }

    pub fn take_round_request(&self) -> bool {
        self.round_requested.swap(false, Relaxed)
    }

    /// Records whether the local file is intact or its repair failed.
    pub fn record_result(&self, blob: BlobId, intact: bool) {
        let mut lost = self.lost();
        if intact {
            lost.remove(&blob);
        } else if lost.len() < LOST_MAX {
            lost.entry(blob).or_insert_with(Instant::now);
        }
    }

    /// Returns how long the blob's repair has been failing, or `None` if no failure is known.
    pub fn failing_for(&self, blob: BlobId) -> Option<Duration> {
        self.lost().get(&blob).map(Instant::elapsed)
    }

    /// Returns up to `limit` failed repairs following `after`, wrapping around.
    pub fn failed_after(&self, after: BlobId, limit: usize) -> Vec<BlobId> {
        let lost = self.lost();
        let first = lost.range(..=after);
        let next = lost.range((Excluded(after), Unbounded));
        next.chain(first).take(limit).map(|(blob, _)| *blob).collect()
    }

    pub fn record_rebuilt(&self, bytes: u64) {
        self.rebuilt.fetch_add(1, Relaxed);
        self.rebuilt_bytes.fetch_add(bytes, Relaxed);
    }

    pub fn set_worker_statuses(&self, workers: Vec<NodeStatus>) {
        *lock(&self.workers) = Some((Instant::now(), workers));
    }

    pub fn worker_statuses(&self) -> Vec<NodeStatus> {
        let recent =
            lock(&self.workers).clone().filter(|(time, _)| time.elapsed() < WORKER_STATUS_TTL);
        recent.map(|(_, workers)| workers).unwrap_or_default()
    }

    pub fn record_moved(&self) {
        self.moved.fetch_add(1, Relaxed);
    }

    pub fn set_disk_space(&self, (free, disk): (u64, u64)) {
        self.free_bytes.store(free, Relaxed);
        self.disk_bytes.store(disk, Relaxed);
    }

    pub fn set_missing(&self, count: usize) {
        self.missing.store(count as u64, Relaxed);
    }

    pub fn set_expected(&self, count: u64) {
        self.expected.store(count, Relaxed);
    }
}

impl StoreContext {
    /// Returns this node's status.
    pub fn status(&self) -> StorageStatus {
        let (files, bytes) = self.store.usage();
        let load = |count: &AtomicU64| count.load(Relaxed);
        let work = &self.repair;
        let (quarantine, audit) = (*lock(&work.quarantine), lock(&work.audit).clone());
        // Until the files are counted, any of them may be an image's.
        let quarantine =
            quarantine.unwrap_or(QuarantineTotals { restored_images: 1, ..Default::default() });
        let lost = work.lost().len() as u64 + audit.unrecorded;
        let missing = load(&work.missing).max(load(&work.expected).saturating_sub(files));
        StorageStatus {
            copies: files,
            bytes,
            disk: load(&work.disk_bytes),
            free: load(&work.free_bytes),
            missing: missing.max(lost),
            lost,
            rebuilt: load(&work.rebuilt),
            rebuilt_bytes: load(&work.rebuilt_bytes),
            moved: load(&work.moved),
            scrub: work.scrub().clone(),
            quarantined: quarantine.files,
            quarantined_bytes: quarantine.bytes,
            quarantined_image_files: quarantine.restored_images,
            unreadable: audit.unreadable,
            unreadable_objects: audit.names,
            started_ms: self.started_ms,
        }
    }

    /// Returns the status of all members and then all workers. `scrub` also starts a scrub on each.
    pub async fn statuses(&self, scrub: bool) -> Result<Vec<NodeStatus>, String> {
        let nodes = self.peers.nodes().await.map_err(|e| format!("{e:?}"))?;
        let fetch_status = |(name, node): (String, NodeRecord)| async move {
            let result = if name == self.name {
                if scrub {
                    self.begin_scrub();
                }
                Ok(self.status())
            } else {
                self.peers.status(&name, scrub).await
            };
            NodeStatus::new(name, node, result)
        };
        Ok(futures_util::future::join_all(nodes.into_iter().map(fetch_status)).await)
    }
}
