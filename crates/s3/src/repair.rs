//! A node's background work: repair of missing replicas and shards, garbage collection and the
//! audit.

use crate::blob_id::BlobId;
use crate::collect::{Settled, tombstones};
use crate::hub::Hub;
use crate::keyspace::{self as keys, Blob, Change, Fault, Node, Pair};
use crate::parts::compute;
use crate::serve::{Pace, receive};
use crate::store::{beside, is_lost};
use crate::stripes::part_size;
use crate::time;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_blob::{Redundancy, Step, arrange, reading_order};
use synod_coord::txn::{one, written_at};
use tokio::sync::mpsc;

/// The poll interval of the repair queue.
const NOTES_EVERY: Duration = Duration::from_secs(2);
/// The interval between full repair rounds. The first runs at startup.
const ROUND_EVERY: Duration = Duration::from_secs(3_600);
/// The retry delay after a round with failures, whose source nodes may still be starting.
const ROUND_AGAIN: Duration = Duration::from_secs(15);
/// The interval at which one node empties the trash.
const TRASH_EVERY: Duration = Duration::from_secs(30);
/// How long deleted data is kept for reads in progress, in ms.
const TRASH_KEPT: u64 = 3_600_000;
/// The maximum age at which an unreferenced blob may still be committed, in ms.
pub const UNNAMED_MAX: u64 = 12 * 3_600_000;
/// The repair rate limit, which leaves disk bandwidth for clients and the journal.
const REPAIR_BYTES_A_SECOND: u64 = 100 << 20;
/// The background scrub period: every file is read once in 30 days.
const HOURS_OF_A_SCRUB: u64 = 720;
const HOUR_MS: u64 = 3_600_000;
const PAGE: usize = 500;
/// The pause between two audits is at least this many times as long as one audit.
const AUDIT_PAUSE_FACTOR: u32 = 10;
/// The number of failed repairs rechecked per loop iteration.
const LOOKED_AT_ONCE: usize = 20;
const TELL_EVERY: Duration = Duration::from_secs(10);
/// A repair that has failed for this long is retried only in full rounds, since its source nodes
/// are not merely starting.
const LOST_AFTER: Duration = Duration::from_secs(600);

/// Runs the repair loop for the lifetime of the node.
pub async fn run(hub: Arc<Hub>, mut damaged: mpsc::Receiver<BlobId>) {
    let read_until = time::now() / HOUR_MS - 1;
    let mut repair = Repair::new(hub, REPAIR_BYTES_A_SECOND, read_until);
    let (mut next_round, mut known) = (Instant::now(), Vec::new());
    let (mut last_round, mut next_audit) = (Instant::now(), Instant::now());
    let store = repair.hub.store.clone();
    tokio::spawn(beside(move || store.count()));
    loop {
        let store = repair.hub.store.clone();
        if let Ok(room) = beside(move || store.room()).await {
            repair.hub.work.has_room(room);
        }
        // Rebalance when a node joins or is lost.
        let nodes = repair.hub.peers.nodes().await.unwrap_or_else(|_| known.clone());
        if nodes != known {
            (known, next_round) = (nodes, Instant::now());
            if let Err(e) = repair.count().await {
                tracing::debug!(error = ?e, "missing copies are counted later");
            }
        }
        if repair.hub.work.take_round_request() {
            next_round = next_round.min(last_round + ROUND_AGAIN);
        }
        if let Err(e) = repair.hub.apply_tombstones().await {
            tracing::debug!(error = ?e, "files of deleted objects are removed later");
        }
        if Instant::now() >= next_round || repair.hub.work.scrub().runs() {
            match repair.round().await {
                Ok(true) => {
                    repair.hub.work.wants(0);
                    next_round = Instant::now() + ROUND_EVERY;
                }
                Ok(false) => next_round = Instant::now() + ROUND_AGAIN,
                // A node that has just started may wait for a leader.
                Err(e) => tracing::debug!(error = ?e, "copies are compared later"),
            }
            last_round = Instant::now();
        }
        if repair.hub.work.suspects_loss() && Instant::now() >= next_audit {
            let begun = Instant::now();
            if let Err(e) = repair.hub.audit().await {
                tracing::debug!(error = ?e, "unreadable objects are counted later");
            }
            next_audit = Instant::now() + ROUND_AGAIN.max(begun.elapsed() * AUDIT_PAUSE_FACTOR);
        }
        if let Err(e) = repair.forget().await {
            tracing::debug!(error = ?e, "lost copies are looked for later");
        }
        if let Err(e) = repair.notes().await {
            tracing::debug!(error = ?e, "missing copies are made later");
        }
        tokio::select! {
            blob = damaged.recv() => match blob {
                Some(blob) if repair.told(blob).await => {}
                Some(_) => next_round = next_round.min(Instant::now() + ROUND_AGAIN),
                None => return,
            },
            () = repair.hub.work.asked.notified() => {}
            () = tokio::time::sleep(NOTES_EVERY) => {}
        }
    }
}

/// Empties the trash periodically until dropped.
pub async fn empty(hub: Arc<Hub>) {
    loop {
        tokio::time::sleep(TRASH_EVERY).await;
        if let Err(e) = hub.empty_trash(time::now().saturating_sub(TRASH_KEPT)).await {
            tracing::warn!(error = ?e, "the data of deleted objects are removed later");
        }
    }
}

/// The outcome of repairing one blob.
enum Mended {
    /// The file was intact or does not belong on this node.
    Whole,
    /// This many bytes were rebuilt.
    Copied(u64),
}

struct Repair {
    hub: Arc<Hub>,
    pace: Pace,
    /// The cursor for rechecking failed repairs.
    looked_at: BlobId,
    /// The last hour that the background scrub has covered, in hours since 1970.
    read_until: u64,
}

impl Repair {
    fn new(hub: Arc<Hub>, bytes_a_second: u64, read_until: u64) -> Repair {
        Repair { hub, pace: Pace::new(bytes_a_second), looked_at: BlobId([0; 16]), read_until }
    }

    /// Repairs a file that a reader reported corrupt. Returns whether it is now intact.
    async fn told(&mut self, blob: BlobId) -> bool {
        match self.mend(blob, None, true).await {
            Ok(Mended::Whole) => {}
            Ok(Mended::Copied(_)) => tracing::info!(%blob, "a damaged copy was replaced"),
            Err(e) => {
                tracing::warn!(%blob, error = e, "a copy cannot be made yet");
                return false;
            }
        }
        true
    }

    /// Forgets a batch of failed repairs whose objects were deleted or overwritten.
    async fn forget(&mut self) -> Result<(), Fault> {
        for blob in self.hub.work.some_lost(self.looked_at, LOOKED_AT_ONCE) {
            self.looked_at = blob;
            let record = self.hub.keys.get(keys::blob(blob)).await?;
            let needed = match record.map(|pair| keys::decode::<Blob>(&pair)).transpose()? {
                Some(record) => self.hub.is_needed(blob, &record).await,
                None => false,
            };
            if !needed {
                self.hub.work.has(blob, true);
            }
        }
        Ok(())
    }

    /// Processes the repair queue: replicas and shards that were late or failed at write time.
    async fn notes(&mut self) -> Result<(), Fault> {
        let prefix = keys::repairs(&self.hub.name);
        let notes = self.hub.keys.page(prefix.clone(), tombstones(&self.hub.name), PAGE).await?;
        self.hub.work.misses(notes.len());
        for note in notes {
            let name = String::from_utf8_lossy(&note.key[prefix.len()..]).into_owned();
            if let Ok(blob) = name.parse::<BlobId>() {
                if self.hub.work.lost_for(blob).is_some_and(|lost| lost > LOST_AFTER) {
                    continue;
                }
                if let Err(e) = self.mend(blob, None, true).await {
                    tracing::warn!(%blob, error = e, "a copy cannot be made yet");
                    continue;
                }
            }
            let change = Change { deletes: vec![one(note.key.to_vec())], ..Change::default() };
            self.hub.keys.commit(change).await?;
        }
        Ok(())
    }

    /// Counts the files that this node should hold, for progress reporting.
    async fn count(&mut self) -> Result<(), Fault> {
        self.hub.keys.barrier().await?;
        let (mut from, end, mut wanted) = (keys::blobs(), keys::end_of(&keys::blobs()), 0);
        loop {
            let page = self.hub.keys.page(from, end.clone(), PAGE).await?;
            let Some(last) = page.last() else { break };
            from = keys::after(&last.key);
            for pair in &page {
                let record = read_record(pair)?.map(|(_, record)| record);
                wanted += u64::from(record.is_some_and(|r| r.nodes.contains(&self.hub.name)));
            }
        }
        self.hub.work.wants(wanted);
        Ok(())
    }

    /// Runs a full round: adopts stray files, then rebuilds every missing one. Returns whether no
    /// work remains.
    async fn round(&mut self) -> Result<bool, Fault> {
        let audit = self.hub.audit().await?;
        let mut decided = self.hub.survey().await?;
        self.hub.keys.barrier().await?;
        let (end, begun) = (keys::end_of(&keys::blobs()), Instant::now());
        let (mut from, mut told) = (keys::blobs(), Instant::now());
        let (mut copies, mut bytes, mut failed) = (0_u64, 0, 0_u64);
        // Rounds are more than an hour apart, so cover every hour since the last one.
        let hours = (self.read_until + 1, time::now() / HOUR_MS);
        let scrub = self.hub.work.scrub().runs();
        if scrub {
            self.hub.work.scrub().begin();
            self.hub.scrubbed_records(&audit);
        }
        loop {
            let page = self.hub.keys.page(from, end.clone(), PAGE).await?;
            let Some(last) = page.last() else { break };
            from = keys::after(&last.key);
            let all = self.hub.peers.nodes().await?;
            for pair in &page {
                let Some((blob, record)) = read_record(pair)? else { continue };
                let record = self.arrange(&all, blob, record, pair.revision).await?;
                decided &= !awaits_new_holder(&record, &all);
                let own = record.nodes.contains(&self.hub.name);
                let was_lost = self.hub.work.lost_for(blob).is_some();
                let deep = own && (scrub || was_lost || is_due(blob, hours));
                if deep {
                    self.pace.keep(usize::try_from(record.size).unwrap_or(usize::MAX)).await;
                }
                let mended = self.mend(blob, Some(record.clone()), deep).await;
                if scrub && own {
                    let made = mended.as_ref().map(|mended| matches!(mended, Mended::Copied(_)));
                    self.hub.scrubbed(blob, &record, made).await;
                }
                match mended {
                    Ok(Mended::Whole) => {}
                    Ok(Mended::Copied(size)) => (copies, bytes) = (copies + 1, bytes + size),
                    Err(e) => {
                        let lost = self.hub.work.lost_for(blob);
                        failed += u64::from(lost.is_none_or(|lost| lost < LOST_AFTER));
                        tracing::warn!(%blob, error = e, "a copy cannot be made yet");
                    }
                }
                if told.elapsed() > TELL_EVERY {
                    told = Instant::now();
                    tracing::info!(
                        count = copies,
                        bytes,
                        "missing copies of objects are being made"
                    );
                }
            }
        }
        if copies + failed > 0 {
            let seconds = begun.elapsed().as_secs_f64();
            tracing::info!(
                count = copies,
                bytes,
                failed,
                seconds,
                "missing copies of objects were made"
            );
        }
        self.read_until = hours.1;
        if scrub {
            self.hub.work.scrub().ended = time::now();
        }
        Ok(failed == 0 && decided)
    }

    /// Rebalances a blob after nodes join or leave. If several nodes try concurrently, one wins.
    async fn arrange(
        &mut self,
        all: &[(String, Node)],
        blob: BlobId,
        record: Blob,
        revision: i64,
    ) -> Result<Blob, Fault> {
        let copies = (record.data == 1).then(|| Redundancy::of(all.len(), None).parts());
        let there: Vec<String> =
            all.iter().filter(|(_, node)| !node.lost).map(|(name, _)| name.clone()).collect();
        let places = self.hub.peers.places(&there);
        // Only the first reachable holder rebalances.
        let order = reading_order(&blob.0, "", &places);
        let first = order.into_iter().find(|node| record.nodes.iter().any(|holder| holder == node));
        if first.is_some_and(|first| first != self.hub.name) {
            return Ok(record);
        }
        let mut change = Change::default();
        change.conditions.push(written_at(keys::blob(blob), revision));
        let mut next = record.clone();
        match arrange(&blob.0, &record.nodes, copies, &places) {
            None => return Ok(record),
            Some(Step::Hold(nodes)) => {
                next.nodes = nodes.into_iter().map(str::to_owned).collect();
                for node in next.nodes.iter().filter(|node| !record.nodes.contains(node)) {
                    change.put(keys::repair(node, blob), &());
                }
            }
            Some(Step::Move(at, to)) => {
                let size = record.size / record.data as u64;
                self.pace.keep(usize::try_from(size).unwrap_or(usize::MAX)).await;
                if let Err(e) = self.hub.peers.take_over(to, blob, &record.nodes[at]).await {
                    tracing::debug!(%blob, node = to, error = e, "a copy moves later");
                    return Ok(record);
                }
                to.clone_into(&mut next.nodes[at]);
                self.hub.work.moved();
            }
        }
        change.put(keys::blob(blob), &next);
        Ok(if self.hub.keys.commit(change).await? { next } else { record })
    }

    /// Rebuilds the blob's local file if it is missing or corrupt. `deep` verifies every byte.
    async fn mend(
        &mut self,
        blob: BlobId,
        record: Option<Blob>,
        deep: bool,
    ) -> Result<Mended, String> {
        let record = match record {
            Some(record) => record,
            None => {
                let pair =
                    self.hub.keys.get(keys::blob(blob)).await.map_err(|e| format!("{e:?}"))?;
                match pair.map(|pair| keys::decode::<Blob>(&pair)) {
                    Some(record) => record.map_err(|e| format!("{e:?}"))?,
                    None => return Ok(Mended::Whole),
                }
            }
        };
        let mut mended = self.try_mend(blob, &record, deep).await;
        if mended.is_err() && !self.hub.is_needed(blob, &record).await {
            mended = Ok(Mended::Whole);
        }
        self.hub.work.has(blob, mended.is_ok());
        mended
    }

    async fn try_mend(
        &mut self,
        blob: BlobId,
        record: &Blob,
        deep: bool,
    ) -> Result<Mended, String> {
        let Some(own) = record.nodes.iter().position(|node| *node == self.hub.name) else {
            return Ok(Mended::Whole);
        };
        let wanted = match record.data {
            1 => record.size,
            data => part_size(record.size, data, own),
        };
        let (store, part) = (self.hub.store.clone(), (record.data > 1).then_some(own));
        let found = beside(move || match deep {
            true => store.verify(blob, part),
            false => store.read_part(blob, part).map(|reading| reading.size),
        });
        match found.await {
            Ok(size) if size == wanted => return Ok(Mended::Whole),
            Err(e) if !is_lost(&e) => return Err(e.to_string()),
            _ => {}
        }
        if record.data > 1 {
            // A restore may have put a different shard here.
            match self.hub.settle(blob).await.map_err(|e| format!("{e:?}"))? {
                Settled::Adopted => return Ok(Mended::Whole),
                Settled::Undecided => return Err("the file here is another part".into()),
                Settled::Removed | Settled::Kept => {}
            }
            let size = compute(&self.hub, blob, record, own, &mut self.pace).await?;
            self.hub.work.made(size);
            return Ok(Mended::Copied(size));
        }
        let others: Vec<String> =
            record.nodes.iter().filter(|node| **node != self.hub.name).cloned().collect();
        let mut why = Vec::new();
        let places = self.hub.peers.places(&others);
        for node in reading_order(&blob.0, &self.hub.name, &places) {
            let copied = match self.hub.peers.image(node, blob).await {
                Ok(mut image) => receive(&self.hub, blob, &mut image, Some(&mut self.pace))
                    .await
                    .map_err(|e| e.to_string()),
                Err(e) => Err(e),
            };
            match copied {
                Ok(size) => {
                    self.hub.work.made(size);
                    return Ok(Mended::Copied(size));
                }
                Err(e) => why.push(format!("{node}: {e}")),
            }
        }
        Err(match why.is_empty() {
            true => "no other node has a copy".into(),
            false => why.join("; "),
        })
    }
}

/// Returns whether the blob is due for scrubbing in the hours `first..=last`.
fn is_due(blob: BlobId, (first, last): (u64, u64)) -> bool {
    let number = u64::from(u16::from_be_bytes([blob.0[14], blob.0[15]])) % HOURS_OF_A_SCRUB;
    // Hours from `first` until the blob's next turn.
    let wait = (number + HOURS_OF_A_SCRUB - first % HOURS_OF_A_SCRUB) % HOURS_OF_A_SCRUB;
    first + wait <= last
}

/// Returns whether a blob lists a lost holder although another node could replace it. The
/// replacement may have been silent, or another change of the record may have won.
fn awaits_new_holder(record: &Blob, all: &[(String, Node)]) -> bool {
    let live = || all.iter().filter(|(_, node)| !node.lost).map(|(name, _)| name);
    record.nodes.iter().any(|holder| !live().any(|name| name == holder))
        && live().any(|name| !record.nodes.contains(name))
}

fn read_record(pair: &Pair) -> Result<Option<(BlobId, Blob)>, Fault> {
    let name = String::from_utf8_lossy(&pair.key[keys::blobs().len()..]).into_owned();
    let Ok(blob) = name.parse() else { return Ok(None) };
    Ok(Some((blob, keys::decode(pair)?)))
}

#[cfg(test)]
#[path = "repair_tests.rs"]
pub mod tests;
