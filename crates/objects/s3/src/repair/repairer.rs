//! A node's background work: repair of missing replicas and shards, garbage collection and the
//! audit.

use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::disk::store::{is_lost, run_blocking};
use crate::metadata::keyspace::{
    self as keys, BlobRecord, KeyspaceError, KvPair, NodeRecord, WriteBatch,
};
use crate::repair::gc::{StrayOutcome, tombstone_prefix};
use crate::replicas::erasure::shard_size;
use crate::replicas::peer_server::{RateLimiter, receive_file};
use crate::replicas::shard_reader::rebuild_shard;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_kv_coordination::txn::{mod_revision_eq, single_key};
use synod_metrics::progress::Progress;
use synod_s3_placement::{Candidate, RebalanceStep, Redundancy, plan_rebalance, read_order};
use tokio::sync::mpsc;

/// The poll interval of the repair queue.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between full repair rounds. The first runs at startup.
const ROUND_INTERVAL: Duration = Duration::from_secs(3_600);
/// The retry delay after a round with failures, whose source nodes may still be starting.
const RETRY_DELAY: Duration = Duration::from_secs(15);
/// The interval at which one node empties the trash.
const TRASH_INTERVAL: Duration = Duration::from_secs(30);
/// How long deleted data is kept for reads in progress, in ms.
const TRASH_RETENTION_MS: u64 = 3_600_000;
/// The maximum age at which an unreferenced blob may still be committed, in ms.
pub const MAX_UNCOMMITTED_MS: u64 = 12 * 3_600_000;
/// The repair rate limit, which leaves disk bandwidth for clients and the journal.
const REPAIR_BYTES_PER_SEC: u64 = 100 << 20;
/// The base timeout for a move, so that a hung node does not block the round. The file's transfer
/// time at `MOVE_BYTES_PER_SEC_MIN` is added to it.
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);
const MOVE_BYTES_PER_SEC_MIN: u64 = 256 << 10;
/// The background scrub period: every file is read once in 30 days.
const SCRUB_PERIOD_HOURS: u64 = 720;
const HOUR_MS: u64 = 3_600_000;
pub const PAGE_SIZE: usize = 500;
/// The pause between two audits is at least this many times as long as one audit.
const AUDIT_PAUSE_FACTOR: u32 = 10;
/// The number of failed repairs rechecked per loop iteration.
const RECHECK_BATCH_SIZE: usize = 20;
/// The time without progress after which repair counts as stalled. An audit reads all metadata.
const STALLED_AFTER: Duration = Duration::from_secs(3_600);
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// A repair that has been failing for this long is retried only in full rounds, since the cause is
/// no longer that its source nodes are starting.
const LOST_AFTER: Duration = Duration::from_secs(600);

/// Runs the repair loop for the lifetime of the node.
pub async fn run(ctx: Arc<StoreContext>, mut corrupt: mpsc::Receiver<BlobId>) {
    let scrubbed_until = synod_clock::now_ms() / HOUR_MS - 1;
    let mut repairer = Repairer::new(ctx, REPAIR_BYTES_PER_SEC, scrubbed_until);
    let mut next_round = Instant::now();
    let mut known = Vec::new();
    let mut last_round = Instant::now();
    let mut next_audit = Instant::now();
    let store = repairer.ctx.store.clone();
    synod_task::spawn(run_blocking(move || store.scan_usage()));
    loop {
        repairer.progress.expect_within(STALLED_AFTER);
        let store = repairer.ctx.store.clone();
        if let Ok(room) = run_blocking(move || store.disk_space()).await {
            repairer.ctx.repair.set_disk_space(room);
        }
        // Rebalance when a node joins or is lost. Workers receive their share of the work through
        // their repair queues.
        let nodes = repairer.rebalanced_nodes().await.unwrap_or_else(|_| known.clone());
        if nodes != known {
            (known, next_round) = (nodes, Instant::now());
            if let Err(e) = repairer.count_expected().await {
                tracing::debug!(error = ?e, "cannot count missing replicas; will retry");
            }
        }
        if repairer.ctx.repair.take_round_request() {
            next_round = next_round.min(last_round + RETRY_DELAY);
        }
        if let Err(e) = repairer.ctx.apply_tombstones().await {
            tracing::debug!(error = ?e, "cannot remove the files of deleted objects; will retry");
        }
        if Instant::now() >= next_round || repairer.ctx.repair.scrub().is_running() {
            let started = Instant::now();
            match repairer.run_round().await {
                Ok(true) => {
                    repairer.ctx.repair.set_expected(0);
                    // A move that keeps failing must not keep this node scanning all the time.
                    let retry_delay = started.elapsed().clamp(RETRY_DELAY, ROUND_INTERVAL);
                    let pause = if repairer.is_rebalancing { retry_delay } else { ROUND_INTERVAL };
                    next_round = Instant::now() + pause;
                }
                Ok(false) => next_round = Instant::now() + RETRY_DELAY,
                // A node that has just started may wait for a leader.
                Err(e) => {
                    tracing::debug!(error = ?e, "cannot reconcile local replica files with the object metadata; will retry")
                }
            }
            last_round = Instant::now();
        }
        if repairer.ctx.repair.suspects_loss() && Instant::now() >= next_audit {
            let started = Instant::now();
            if let Err(e) = repairer.ctx.audit_integrity().await {
                tracing::debug!(error = ?e, "cannot count unreadable objects; will retry");
            }
            next_audit = Instant::now() + RETRY_DELAY.max(started.elapsed() * AUDIT_PAUSE_FACTOR);
        }
        if let Err(e) = repairer.prune_failures().await {
            tracing::debug!(error = ?e, "cannot check for lost replicas; will retry");
        }
        if let Err(e) = repairer.process_queue().await {
            tracing::debug!(error = ?e, "cannot repair missing replicas; will retry");
        }
        tokio::select! {
            blob = corrupt.recv() => match blob {
                Some(blob) if repairer.repair_reported(blob).await => {}
                Some(_) => next_round = next_round.min(Instant::now() + RETRY_DELAY),
                None => return,
            },
            () = repairer.ctx.repair.scrub_requested.notified() => {}
            () = tokio::time::sleep(QUEUE_POLL_INTERVAL) => {}
        }
    }
}

/// Empties the trash periodically until dropped.
pub async fn run_trash_gc(ctx: Arc<StoreContext>) {
    loop {
        tokio::time::sleep(TRASH_INTERVAL).await;
        let now = synod_clock::expiry_time_ms(TRASH_RETENTION_MS);
        if let Err(e) = ctx.empty_trash(now.saturating_sub(TRASH_RETENTION_MS)).await {
            tracing::warn!(error = ?e, "cannot empty the trash; will retry");
        }
    }
}

/// The outcome of repairing one blob.
enum RepairOutcome {
    /// The file was intact or does not belong on this node.
    Intact,
    /// This many bytes were rebuilt.
    Rebuilt(u64),
}

struct Repairer {
    ctx: Arc<StoreContext>,
    limiter: RateLimiter,
    /// The cursor for rechecking failed repairs.
    recheck_cursor: BlobId,
    /// The last hour that the background scrub has covered, in hours since 1970.
    scrubbed_until: u64,
    /// Whether the last round has left a blob that may need another step.
    is_rebalancing: bool,
    progress: Progress,
}

impl Repairer {
    fn new(ctx: Arc<StoreContext>, bytes_per_sec: u64, scrubbed_until: u64) -> Repairer {
        Repairer {
            ctx,
            limiter: RateLimiter::new(bytes_per_sec),
            recheck_cursor: BlobId([0; 16]),
            scrubbed_until,
            is_rebalancing: false,
            progress: Progress::new("object repair"),
        }
    }

    /// Returns the nodes that this node rebalances across. Empty on a storage worker.
    async fn rebalanced_nodes(&self) -> Result<Vec<(String, NodeRecord)>, KeyspaceError> {
        if self.ctx.is_worker() { Ok(Vec::new()) } else { self.ctx.peers.nodes().await }
    }

    /// Repairs a file that a reader reported corrupt. Returns whether it is now intact.
    async fn repair_reported(&mut self, blob: BlobId) -> bool {
        match self.repair_blob(blob, None, true).await {
            Ok(RepairOutcome::Intact) => {}
            Ok(RepairOutcome::Rebuilt(_)) => tracing::info!(%blob, "a damaged copy was replaced"),
            Err(e) => {
                tracing::warn!(%blob, error = e, "cannot repair a replica; will retry");
                return false;
            }
        }
        true
    }

    /// Rechecks a batch of failed repairs, and drops those whose objects were deleted or
    /// overwritten.
    async fn prune_failures(&mut self) -> Result<(), KeyspaceError> {
        for blob in self.ctx.repair.failed_after(self.recheck_cursor, RECHECK_BATCH_SIZE) {
            self.recheck_cursor = blob;
            let record = self.ctx.keys.get(keys::blob(blob)).await?;
            let needed = match record.map(|pair| keys::decode::<BlobRecord>(&pair)).transpose()? {
                Some(record) => self.ctx.is_referenced(blob, &record).await,
                None => false,
            };
            if !needed {
                self.ctx.repair.record_result(blob, true);
            }
        }
        Ok(())
    }

    /// Processes the repair queue: replicas and shards that were late or failed at write time.
    async fn process_queue(&mut self) -> Result<(), KeyspaceError> {
        let prefix = keys::repairs(&self.ctx.name);
        let entries =
            self.ctx.keys.page(prefix.clone(), tombstone_prefix(&self.ctx.name), PAGE_SIZE).await?;
        self.ctx.repair.set_missing(entries.len());
        for entry in entries {
            self.progress.expect_within(STALLED_AFTER);
            let name = String::from_utf8_lossy(&entry.key[prefix.len()..]).into_owned();
            if let Ok(blob) = name.parse::<BlobId>() {
                if self.ctx.repair.failing_for(blob).is_some_and(|lost| lost > LOST_AFTER) {
                    continue;
                }
                if let Err(e) = self.repair_blob(blob, None, true).await {
                    tracing::warn!(%blob, error = e, "cannot repair a replica; will retry");
                    continue;
                }
            }
            let change = WriteBatch {
                deletes: vec![single_key(entry.key.to_vec())],
                ..WriteBatch::default()
            };
            self.ctx.keys.commit(change).await?;
        }
        Ok(())
    }

    /// Counts the files that this node should hold, for progress reporting.
    async fn count_expected(&mut self) -> Result<(), KeyspaceError> {
        self.ctx.keys.barrier().await?;
        let blob_count = self.ctx.held_blobs(&self.ctx.name).await?.len();
        self.ctx.repair.set_expected(blob_count as u64);
        Ok(())
    }

    /// Runs a full round: adopts stray files, then rebuilds every missing one. Returns whether no
    /// work remains.
    async fn run_round(&mut self) -> Result<bool, KeyspaceError> {
        self.is_rebalancing = false;
        let audit = self.ctx.audit_integrity().await?;
        let mut decided = self.ctx.reconcile_files().await?;
        self.ctx.keys.barrier().await?;
        let end = keys::prefix_end(&keys::blobs());
        let started = Instant::now();
        let mut from = keys::blobs();
        let mut last_log = Instant::now();
        let mut copies = 0_u64;
        let mut bytes = 0;
        let mut failed = 0_u64;
        // Rounds are more than an hour apart, so cover every hour since the last one.
        let hours = (self.scrubbed_until + 1, synod_clock::now_ms() / HOUR_MS);
        let is_scrubbing = self.ctx.repair.scrub().is_running();
        if is_scrubbing {
            self.ctx.repair.scrub().reset();
            self.ctx.count_missing_records(&audit);
        }
        loop {
            let page = self.ctx.keys.page(from, end.clone(), PAGE_SIZE).await?;
            let Some(last) = page.last() else { break };
            from = keys::successor(&last.key);
            let nodes = self.rebalanced_nodes().await?;
            for pair in &page {
                self.progress.expect_within(STALLED_AFTER);
                let Some((blob, record)) = read_record(pair)? else { continue };
                let record = self.rebalance(&nodes, blob, record, pair.revision).await?;
                decided &= !awaits_new_holder(&record, &nodes);
                let is_holder = record.nodes.contains(&self.ctx.name);
                let was_lost = self.ctx.repair.failing_for(blob).is_some();
                let check_content =
                    is_holder && (is_scrubbing || was_lost || is_scrub_due(blob, hours));
                if check_content {
                    self.limiter.throttle(usize::try_from(record.size).unwrap_or(usize::MAX)).await;
                }
                let outcome = self.repair_blob(blob, Some(record.clone()), check_content).await;
                if is_scrubbing && is_holder {
                    let rebuilt = outcome
                        .as_ref()
                        .map(|outcome| matches!(outcome, RepairOutcome::Rebuilt(_)));
                    self.ctx.record_scrubbed(blob, &record, rebuilt).await;
                }
                match outcome {
                    Ok(RepairOutcome::Intact) => {}
                    Ok(RepairOutcome::Rebuilt(size)) => {
                        (copies, bytes) = (copies + 1, bytes + size)
                    }
                    Err(e) => {
                        let lost = self.ctx.repair.failing_for(blob);
                        failed += u64::from(lost.is_none_or(|lost| lost < LOST_AFTER));
                        tracing::warn!(%blob, error = e, "cannot repair a replica; will retry");
                    }
                }
                if last_log.elapsed() > LOG_INTERVAL {
                    last_log = Instant::now();
                    tracing::info!(count = copies, bytes, "repairing missing object replicas");
                }
            }
        }
        if copies + failed > 0 {
            let seconds = started.elapsed().as_secs_f64();
            tracing::info!(
                count = copies,
                bytes,
                failed,
                seconds,
                "repaired missing object replicas"
            );
        }
        self.scrubbed_until = hours.1;
        if is_scrubbing {
            self.ctx.repair.scrub().ended_ms = synod_clock::now_ms();
        }
        Ok(failed == 0 && decided)
    }

    /// Rebalances a blob after nodes join or leave. If several nodes try concurrently, one wins.
    async fn rebalance(
        &mut self,
        nodes: &[(String, NodeRecord)],
        blob: BlobId,
        mut record: BlobRecord,
        mut revision: i64,
    ) -> Result<BlobRecord, KeyspaceError> {
        let replica_count = (record.data_shards == 1)
            .then(|| Redundancy::default_for(nodes.len(), None).total_shards());
        let live = || nodes.iter().filter(|(_, node)| !node.lost);
        // Only one member rebalances: the first reachable holder, or else the first member in read
        // order.
        let members =
            self.ctx.peers.placement_candidates(live().filter(|entry| entry.1.worker.is_none()));
        let order = read_order(&blob.0, "", &members);
        let holder = order.iter().find(|node| record.nodes.iter().any(|holder| holder == **node));
        if holder.or(order.first()).is_none_or(|first| *first != self.ctx.name) {
            return Ok(record);
        }
        let candidates = self.ctx.peers.placement_candidates(live());
        // Each holder moves at most once, unless other nodes change the record meanwhile.
        for _ in 0..=record.nodes.len() {
            let Some(step) = plan_rebalance(&blob.0, &record.nodes, replica_count, &candidates)
            else {
                // A node that is unreachable now may have to send or receive data when it returns.
                if !self.is_rebalancing && candidates.iter().any(|entry| !entry.reachable) {
                    let all_reachable: Vec<Candidate<'_>> = candidates
                        .iter()
                        .map(|entry| Candidate { reachable: true, ..*entry })
                        .collect();
                    self.is_rebalancing =
                        plan_rebalance(&blob.0, &record.nodes, replica_count, &all_reachable)
                            .is_some();
                }
                return Ok(record);
            };
            let is_move = matches!(step, RebalanceStep::Move(..));
            let applied = self.apply_step(blob, (&record, revision), step).await?;
            let Some(now) = self.ctx.blob_record(blob).await? else { break };
            (record, revision) = now;
            // New holders must rebuild their data before it can move on.
            if !applied || !is_move {
                break;
            }
        }
        self.is_rebalancing = true;
        Ok(record)
    }

    /// Applies a step to a record at its revision, and returns whether that succeeded.
    async fn apply_step(
        &mut self,
        blob: BlobId,
        (record, revision): (&BlobRecord, i64),
        step: RebalanceStep<'_>,
    ) -> Result<bool, KeyspaceError> {
        let mut change = WriteBatch::default();
        change.conditions.push(mod_revision_eq(keys::blob(blob), revision));
        let mut next = record.clone();
        match step {
            RebalanceStep::SetHolders(nodes) => {
                next.nodes = nodes.into_iter().map(str::to_owned).collect();
                for node in next.nodes.iter().filter(|node| !record.nodes.contains(node)) {
                    change.put(keys::repair(node, blob), &());
                }
            }
            RebalanceStep::Move(slot, to) => {
                let size = record.size / record.data_shards as u64;
                self.limiter.throttle(usize::try_from(size).unwrap_or(usize::MAX)).await;
                let timeout = MOVE_TIMEOUT + Duration::from_secs(size / MOVE_BYTES_PER_SEC_MIN);
                let copied = self.ctx.peers.copy_from(to, blob, &record.nodes[slot], timeout).await;
                if let Err(e) = copied {
                    tracing::debug!(%blob, node = to, error = e, "cannot move a replica; will retry");
                    return Ok(false);
                }
                to.clone_into(&mut next.nodes[slot]);
                self.ctx.repair.record_moved();
            }
        }
        change.put(keys::blob(blob), &next);
        self.ctx.keys.commit(change).await
    }

    /// Rebuilds the blob's local file if it is missing or corrupt. `deep` verifies every byte.
    async fn repair_blob(
        &mut self,
        blob: BlobId,
        record: Option<BlobRecord>,
        deep: bool,
    ) -> Result<RepairOutcome, String> {
        let record = match record {
            Some(record) => record,
            None => {
                let pair =
                    self.ctx.keys.get(keys::blob(blob)).await.map_err(|e| format!("{e:?}"))?;
                match pair.map(|pair| keys::decode::<BlobRecord>(&pair)) {
                    Some(record) => record.map_err(|e| format!("{e:?}"))?,
                    None => return Ok(RepairOutcome::Intact),
                }
            }
        };
        let mut outcome = self.try_repair(blob, &record, deep).await;
        if outcome.is_err() && !self.ctx.is_referenced(blob, &record).await {
            outcome = Ok(RepairOutcome::Intact);
        }
        self.ctx.repair.record_result(blob, outcome.is_ok());
        outcome
    }

    async fn try_repair(
        &mut self,
        blob: BlobId,
        record: &BlobRecord,
        deep: bool,
    ) -> Result<RepairOutcome, String> {
        let Some(own_shard) = record.nodes.iter().position(|node| *node == self.ctx.name) else {
            return Ok(RepairOutcome::Intact);
        };
        let expected_size = match record.data_shards {
            1 => record.size,
            data => shard_size(record.size, data, own_shard),
        };
        let store = self.ctx.store.clone();
        let shard = (record.data_shards > 1).then_some(own_shard);
        let found = run_blocking(move || {
            if deep {
                store.verify(blob, shard)
            } else {
                store.read_shard(blob, shard).map(|reader| reader.size)
            }
        });
        match found.await {
            Ok(size) if size == expected_size => return Ok(RepairOutcome::Intact),
            Err(e) if !is_lost(&e) => return Err(e.to_string()),
            _ => {}
        }
        if record.data_shards > 1 {
            // A restore may have put a different shard here.
            match self.ctx.resolve_stray(blob).await.map_err(|e| format!("{e:?}"))? {
                StrayOutcome::Adopted => return Ok(RepairOutcome::Intact),
                StrayOutcome::Undecided => {
                    return Err("the local file holds a different shard".into());
                }
                StrayOutcome::Removed | StrayOutcome::Kept => {}
            }
            let size = rebuild_shard(&self.ctx, blob, record, own_shard, &mut self.limiter).await?;
            self.ctx.repair.record_rebuilt(size);
            return Ok(RepairOutcome::Rebuilt(size));
        }
        self.ctx.clear_stray_shard(blob).await.map_err(|e| format!("{e:?}"))?;
        let other_nodes: Vec<String> =
            record.nodes.iter().filter(|node| **node != self.ctx.name).cloned().collect();
        let mut errors = Vec::new();
        let candidates = self.ctx.peers.candidates(&other_nodes);
        for node in read_order(&blob.0, &self.ctx.name, &candidates) {
            let copied = match self.ctx.peers.fetch_file(node, blob).await {
                Ok(mut image) => receive_file(&self.ctx, blob, &mut image, Some(&mut self.limiter))
                    .await
                    .map_err(|e| e.to_string()),
                Err(e) => Err(e),
            };
            match copied {
                Ok(size) => {
                    self.ctx.repair.record_rebuilt(size);
                    return Ok(RepairOutcome::Rebuilt(size));
                }
                Err(e) => errors.push(format!("{node}: {e}")),
            }
        }
        Err(if errors.is_empty() { "no other node has a copy".into() } else { errors.join("; ") })
    }
}

/// Returns whether the blob is due for scrubbing in the hours `first..=last`.
fn is_scrub_due(blob: BlobId, (first, last): (u64, u64)) -> bool {
    let scrub_hour = u64::from(u16::from_be_bytes([blob.0[14], blob.0[15]])) % SCRUB_PERIOD_HOURS;
    // Hours from `first` until the blob's next turn.
    let wait = (scrub_hour + SCRUB_PERIOD_HOURS - first % SCRUB_PERIOD_HOURS) % SCRUB_PERIOD_HOURS;
    first + wait <= last
}

/// Returns whether a blob lists a lost holder although another node could replace it. The
/// replacement may have been unreachable, or a concurrent update of the record may have won.
fn awaits_new_holder(record: &BlobRecord, nodes: &[(String, NodeRecord)]) -> bool {
    let live = || nodes.iter().filter(|(_, node)| !node.lost).map(|(name, _)| name);
    record.nodes.iter().any(|holder| !live().any(|name| name == holder))
        && live().any(|name| !record.nodes.contains(name))
}

pub fn read_record(pair: &KvPair) -> Result<Option<(BlobId, BlobRecord)>, KeyspaceError> {
    let name = String::from_utf8_lossy(&pair.key[keys::blobs().len()..]).into_owned();
    let Ok(blob) = name.parse() else { return Ok(None) };
    Ok(Some((blob, keys::decode(pair)?)))
}

#[cfg(test)]
#[path = "repairer_tests.rs"]
pub mod tests;
