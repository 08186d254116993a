//! Remembers who wrote keys, files and objects that are rarely written, for the change timeline.
//!
//! Two fixed tables of counters, one for names and one for their first path segments, decide what
//! is rare. A write to a busy name or prefix costs two hashes and takes no lock.

use crate::access::current_caller;
use crate::unix_ms;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_base::crc32c_concat;
use synod_kv_state::{
    Command, DeleteRequest, Op, OpResult, Outcome, PutRequest, TxnRequest, TxnResult,
};

const SLOTS: usize = 4_096;
/// Writes in quick succession that are reported for one name, and for one prefix.
const NAME_BURST: u8 = 3;
const PREFIX_BURST: u8 = 10;
/// The highest count. Each counter drops by one per `DECAY_INTERVAL`.
const COUNT_MAX: u8 = 20;
const DECAY_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum writes kept until the nodes have fetched them.
const RECENT_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 200;
/// A last path segment that starts with this many hexadecimal digits is treated as a lease ID.
const LEASE_DIGITS: usize = 12;

/// The kind of object that was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WriteTarget {
    /// An ordinary key.
    Key,
    File,
    Object,
}

/// A write that this node has committed for a client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RareWrite {
    /// Unix time, ms. It increases strictly from one write to the next.
    pub at_ms: u64,
    /// The kind of object that was written.
    pub target: WriteTarget,
    /// The key, the file's path, or `BUCKET/KEY`. A deleted range ends with `*`.
    pub name: String,
    /// Whether it was deleted.
    pub deleted: bool,
    /// The user and the client's address, as far as they are known.
    pub author: String,
}

/// A node's latest rare writes.
pub struct RareWrites {
    names: Box<[AtomicU8]>,
    prefixes: Box<[AtomicU8]>,
    decayed_at: Mutex<Instant>,
    recent: Mutex<VecDeque<RareWrite>>,
}

impl Default for RareWrites {
    fn default() -> RareWrites {
        let table = || (0..SLOTS).map(|_| AtomicU8::new(0)).collect();
        let decayed_at = Mutex::new(Instant::now());
        RareWrites { names: table(), prefixes: table(), decayed_at, recent: Mutex::default() }
    }
}

/// Returns a key's write target and user-visible name, or `None` for Synod's internal records.
fn classify(key: &[u8]) -> Option<(WriteTarget, &[u8])> {
    let Some(suffix) = key.strip_prefix(b"synod/") else { return Some((WriteTarget::Key, key)) };
    if let Some(depth_and_path) = suffix.strip_prefix(b"file/node/") {
        return Some((WriteTarget::File, depth_and_path.get("00/".len()..)?));
    }
    let object = suffix.strip_prefix(b"s3/object/")?;
    // Synod fills the log archive by itself.
    (!object.starts_with(b"synod-logs/")).then_some((WriteTarget::Object, object))
}

/// Describes the current task's caller as `USER@ADDRESS`, omitting unknown parts.
pub(crate) fn current_author() -> String {
    let caller = current_caller();
    let user = caller.principal.user().map(|user| user.to_string());
    let parts = user.into_iter().chain(caller.address.map(|address| address.to_string()));
    parts.collect::<Vec<_>>().join("@")
}

/// Counts a write, and returns whether the counter had already reached `burst`.
fn is_busy(table: &[AtomicU8], name: &[u8], burst: u8, count_if_rare: bool) -> bool {
    let slot = &table[crc32c_concat(&[name]) as usize % SLOTS];
    let count = slot.load(Relaxed);
    // A lost update only makes the count slightly low.
    if count < COUNT_MAX && (count_if_rare || count >= burst) {
        slot.store(count + 1, Relaxed);
    }
    count >= burst
}

impl RareWrites {
    /// Records a committed command. `author` is called only for rare writes.
    pub fn observe(&self, command: &Command, outcome: &Outcome, author: &dyn Fn() -> String) {
        match (command, outcome) {
            (Command::Put(put), Outcome::Put(_)) => self.put(put, author),
            (Command::Delete(delete), Outcome::Delete(1.., _)) => self.delete(delete, author),
            (Command::Txn(txn), Outcome::Txn(result)) => self.txn(txn, result, author),
            _ => {}
        }
    }

    fn txn(&self, txn: &TxnRequest, result: &TxnResult, author: &dyn Fn() -> String) {
        let branch = if result.succeeded { &txn.success } else { &txn.failure };
        for pair in branch.iter().zip(&result.responses) {
            match pair {
                (Op::Put(put), _) => self.put(put, author),
                (Op::Delete(delete), OpResult::Delete(1.., _)) => self.delete(delete, author),
                (Op::Txn(inner), OpResult::Txn(result)) => self.txn(inner, result, author),
                _ => {}
            }
        }
    }

    fn put(&self, put: &PutRequest, author: &dyn Fn() -> String) {
        // Keys with a lease are locks and registrations, not configuration.
        if put.lease == 0 {
            self.record(&put.key, false, "", author);
        }
    }

    fn delete(&self, delete: &DeleteRequest, author: &dyn Fn() -> String) {
        let range = &delete.range;
        // Releasing a lock deletes a key that is named after a lease.
        let last_segment = range.key.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        if last_segment.iter().take_while(|byte| byte.is_ascii_hexdigit()).count() >= LEASE_DIGITS {
            return;
        }
        let is_single =
            range.end.is_empty() || range.end.strip_suffix(b"\0") == Some(&range.key[..]);
        self.record(&range.key, true, if is_single { "" } else { "*" }, author);
    }

    fn record(&self, key: &[u8], deleted: bool, suffix: &str, author: &dyn Fn() -> String) {
        let Some((target, name)) = classify(key) else { return };
        let name = &name[..name.len().min(NAME_BYTES_MAX)];
        let slash = name.iter().skip(1).position(|byte| *byte == b'/');
        let prefix = &name[..slash.map_or(0, |pos| pos + 1)];
        // A busy name must not exhaust its prefix's burst, and a flood of new names must not
        // saturate the name counters.
        if is_busy(&self.names, name, NAME_BURST, false)
            || is_busy(&self.prefixes, prefix, PREFIX_BURST, true)
        {
            return;
        }
        is_busy(&self.names, name, NAME_BURST, true);
        let name = format!("{}{suffix}", String::from_utf8_lossy(name));
        let author = author();
        let mut recent = self.lock();
        let at_ms = unix_ms().max(recent.back().map_or(0, |last| last.at_ms + 1));
        if recent.len() == RECENT_MAX {
            recent.pop_front();
        }
        recent.push_back(RareWrite { at_ms, target, name, deleted, author });
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<RareWrite>> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Decrements the counters once per `DECAY_INTERVAL`. Must be called every few seconds.
    pub fn decay(&self, now: Instant) {
        let mut decayed_at = self.decayed_at.lock().unwrap_or_else(PoisonError::into_inner);
        if now.duration_since(*decayed_at) >= DECAY_INTERVAL {
            *decayed_at = now;
            for slot in self.names.iter().chain(self.prefixes.iter()) {
                slot.store(slot.load(Relaxed).saturating_sub(1), Relaxed);
            }
        }
    }

    /// Returns the time of the latest rare write, or 0.
    pub fn latest_ms(&self) -> u64 {
        self.lock().back().map_or(0, |last| last.at_ms)
    }

    /// Returns the latest rare writes, oldest first.
    pub fn recent(&self) -> Vec<RareWrite> {
        self.lock().iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(writes: &RareWrites, key: &str, lease: i64) {
        let put = PutRequest { key: key.to_owned().into(), lease, ..PutRequest::default() };
        writes.observe(&Command::Put(put), &Outcome::Put(None), &|| "ann".into());
    }

    fn count(writes: &RareWrites, prefix: &str) -> usize {
        writes.recent().iter().filter(|write| write.name.starts_with(prefix)).count()
    }

    #[test]
    fn busy_names_and_prefixes_do_not_hide_a_rare_write() {
        let writes = RareWrites::default();
        for n in 0..50_000 {
            put(&writes, "app/heartbeat", 0);
            put(&writes, &format!("queue/{n}"), 0);
        }
        put(&writes, "app/config", 0);
        put(&writes, "app/lock", 7);
        put(&writes, "synod/job/a", 0);
        put(&writes, "synod/s3/object/synod-logs/web/1.jsonl.gz", 0);
        let counts = ["app/heartbeat", "queue/", "app/config", ""].map(|p| count(&writes, p));
        assert_eq!(counts, [3, 10, 1, 14]);
    }

    #[test]
    fn busy_name_is_rare_again_after_a_pause() {
        let writes = RareWrites::default();
        let start = Instant::now();
        (0..100).for_each(|_| put(&writes, "flag", 0));
        (1..=20).for_each(|minutes| writes.decay(start + DECAY_INTERVAL * minutes));
        put(&writes, "flag", 0);
        assert_eq!(count(&writes, "flag"), 4);
    }
}
