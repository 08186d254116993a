//! Enforces bucket lifecycle rules. Runs on one node at a time.
//!
//! **Invariants**
//! - Each batch examines a bounded number of objects, so clients hardly notice the load.
//! - An object that was written or locked since it was examined is kept.

use crate::conditions::Conditions;
use crate::error::Outcome;
use crate::history::find_version;
use crate::hub::Hub;
use crate::keyspace::{self as keys, Change, Upload};
use crate::lifecycle::{Rule, rules};
use crate::multipart::abort_upload;
use crate::publish::{Write, prepare};
use crate::time;
use crate::walk::{Entry, Walk};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_coord::txn::{between, is_there, nothing_in, written_at};

/// Versions, uploads or buckets examined per batch.
const TURN: usize = 1_000;
const TURN_EVERY: Duration = Duration::from_millis(200);
/// The interval between full scans. Rules have a granularity of days.
const ROUND_EVERY: Duration = Duration::from_secs(3_600);
/// The retry delay after a failed scan.
const ROUND_AGAIN: Duration = Duration::from_secs(15);

/// Runs lifecycle scans until dropped. The next leader starts over.
pub async fn run(hub: Arc<Hub>) {
    let (mut round, mut next) = (Round::default(), Instant::now() + ROUND_AGAIN);
    loop {
        tokio::time::sleep(TURN_EVERY.max(next.saturating_duration_since(Instant::now()))).await;
        match round.turn(&hub, time::now()).await {
            Ok(true) => continue,
            Ok(false) => next = Instant::now() + ROUND_EVERY,
            Err(e) => {
                tracing::debug!(error = %e, "what the rules of buckets remove goes later");
                next = Instant::now() + ROUND_AGAIN;
            }
        }
        if round.removed > 0 {
            let count = round.removed;
            tracing::info!(count, "objects, versions and uploads went by the rules of buckets");
        }
        round = Round::default();
    }
}

/// The state of one scan over all buckets.
#[derive(Default)]
struct Round {
    /// The key from which to resume listing buckets.
    from: Vec<u8>,
    bucket: Option<Work>,
    removed: u64,
}

/// The scan state within one bucket.
struct Work {
    bucket: String,
    rules: Vec<Rule>,
    /// The version cursor, or `None` once all versions are done.
    versions: Option<Walk>,
    /// The key from which to resume listing uploads.
    uploads: Vec<u8>,
    /// The number of noncurrent versions seen for the current key. `written` is the previous
    /// entry's modification time.
    old: u32,
    written: u64,
}

impl Work {
    fn new(bucket: String, rules: Vec<Rule>) -> Work {
        let prefix = common_prefix(&rules).to_owned();
        let (versions, uploads) = (Walk::new(&bucket, &prefix), keys::uploads(&bucket, &prefix));
        Work { bucket, rules, versions: Some(versions), uploads, old: 0, written: 0 }
    }

    /// Returns the write that expires a version, if it is due.
    fn judge<'a>(&mut self, entry: &'a Entry, now: u64) -> Option<Write<'a>> {
        let (key, head, replaced) = (&entry.key, &entry.head, self.written);
        self.written = head.modified;
        let goes = |version| Some(Write::Remove { version, passes: false });
        if entry.newest {
            self.old = 0;
            if self.rules.iter().any(|rule| rule.ends_object(key, head, now)) {
                return Some(Write::Delete);
            }
            let is_due = self.rules.iter().any(|rule| rule.ends_marker(key, head, now));
            return if is_due { goes(head.version()) } else { None };
        }
        let newer = self.old;
        self.old += 1;
        let is_due = self.rules.iter().any(|rule| rule.ends_old(key, head, replaced, newer, now));
        if is_due { goes(head.version()) } else { None }
    }
}

/// Returns the longest common prefix of all rules.
fn common_prefix(rules: &[Rule]) -> &str {
    let mut all = rules.iter().map(Rule::prefix);
    let first = all.next().unwrap_or_default();
    all.fold(first, |common, next| {
        let same = common.chars().zip(next.chars()).take_while(|(a, b)| a == b);
        &common[..same.map(|(c, _)| c.len_utf8()).sum()]
    })
}

impl Round {
    /// Processes one batch, and returns whether more work remains.
    async fn turn(&mut self, hub: &Hub, now: u64) -> Outcome<bool> {
        let Some(mut work) = self.bucket.take() else { return self.next_bucket(hub).await };
        if let Some(walk) = &mut work.versions {
            let entries = walk.next_now(hub, TURN).await?;
            if entries.is_empty() {
                work.versions = None;
            }
            for entry in &entries {
                if let Some(write) = work.judge(entry, now) {
                    self.removed += u64::from(remove(hub, &work.bucket, entry, write).await?);
                }
            }
            self.bucket = Some(work);
            return Ok(true);
        }
        let end = keys::end_of(&keys::uploads(&work.bucket, common_prefix(&work.rules)));
        let uploads = hub.keys.page(work.uploads.clone(), end, TURN).await?;
        let Some(last) = uploads.last() else { return Ok(true) };
        work.uploads = keys::after(&last.key);
        let root = keys::uploads(&work.bucket, "").len();
        for pair in &uploads {
            let name = String::from_utf8_lossy(&pair.key[root..]).into_owned();
            let Some((key, id)) = name.split_once('\0') else { continue };
            let upload: Upload = keys::decode(pair)?;
            if work.rules.iter().any(|rule| rule.ends_upload(key, upload.started, now)) {
                self.removed += u64::from(abort_upload(hub, (&work.bucket, key), id).await?);
            }
        }
        self.bucket = Some(work);
        Ok(true)
    }

    /// Searches the next batch of buckets for one with enabled rules.
    async fn next_bucket(&mut self, hub: &Hub) -> Outcome<bool> {
        let all = keys::bucket("");
        let from = all.clone().max(std::mem::take(&mut self.from));
        let buckets = hub.keys.page(from, keys::end_of(&all), TURN).await?;
        for pair in &buckets {
            self.from = keys::after(&pair.key);
            let bucket = String::from_utf8_lossy(&pair.key[all.len()..]).into_owned();
            let mut rules = rules(hub, &bucket).await?;
            rules.retain(Rule::is_on);
            if !rules.is_empty() {
                self.bucket = Some(Work::new(bucket, rules));
                return Ok(true);
            }
        }
        Ok(!buckets.is_empty())
    }
}

/// Expires a version unless it has changed.
async fn remove(hub: &Hub, bucket: &str, entry: &Entry, write: Write<'_>) -> Outcome<bool> {
    let mut change = Change::default();
    change.conditions.push(written_at(entry.record.clone(), entry.revision));
    if entry.newest && entry.head.marker {
        // Keep a delete marker while older versions exist.
        let end = keys::end_of(&keys::version(bucket, &entry.key, ""));
        change.conditions.push(nothing_in(between(keys::after(&entry.record), end)));
    }
    if !entry.newest {
        // A delete marker that has since become the latest version must stay, because it hides
        // older ones.
        let newest = find_version(hub, bucket, &entry.key, None).await?;
        let Some(newest) = newest.filter(|newest| newest.key != entry.record) else {
            return Ok(false);
        };
        change.conditions.push(is_there(newest.key));
    }
    let (name, none) = ((bucket, &*entry.key), Conditions::default());
    match prepare(hub, name, write, &none, &mut change).await {
        Ok(_) => Ok(!change.is_empty() && hub.keys.commit(change).await?),
        // The version is locked, or the bucket was deleted.
        Err(refused) if refused.status.is_client_error() => Ok(false),
        Err(refused) => Err(refused),
    }
}

#[cfg(test)]
#[path = "expire_tests.rs"]
mod tests;
