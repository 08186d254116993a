//! Derives a lock's holders and waiters from the keys of its queue.

use crate::lock::claim::LockClaim;
use crate::lock::sequencer::{Mode, Sequencer};
use bytes::Bytes;
use synod_base::is_planted;
use synod_kv_state::KeyValue;

/// Returns `name/`, the key prefix of a lock's queue.
pub fn queue_prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// Returns a session's key in a lock's queue.
pub fn queue_key(name: &[u8], session: i64) -> Bytes {
    [name, format!("/{session:x}").as_bytes()].concat().into()
}

/// An entry in a lock's queue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Contender {
    /// The pair. Its create revision is the queue position and fencing token, and its lease is the
    /// session or guard.
    pub kv: KeyValue,
    /// The decoded value.
    pub claim: LockClaim,
}

impl Contender {
    /// Returns the sequencer for this entry.
    pub fn sequencer(&self, name: &[u8]) -> Sequencer {
        let token = self.kv.create_revision;
        let session = self.kv.lease;
        Sequencer { token, mode: self.claim.mode(), session, name: name.to_vec() }
    }
}

/// Returns whether a key under `name/` belongs to the lock's queue. Deeper keys (`name/other/…`)
/// belong to other locks.
pub fn is_contender(name: &[u8], key: &[u8]) -> bool {
    key.get(name.len() + 1..).is_some_and(|rest| !rest.is_empty() && !rest.contains(&b'/'))
}

/// Returns the key at which to resume a queue scan after `key`. If `key` belongs to a nested lock,
/// skips that whole lock.
pub fn next_scan_key(name: &[u8], key: &[u8]) -> Bytes {
    let rest = key.get(name.len() + 1..).unwrap_or_default();
    match rest.iter().position(|b| *b == b'/') {
        Some(pos) => {
            // `name/other0`: `0` is the byte after `/`.
            let mut next = key[..name.len() + 1 + pos].to_vec();
            next.push(b'/' + 1);
            next.into()
        }
        None => [key, &[0]].concat().into(),
    }
}

/// Parses the pairs under `name/` into contenders, in queue order.
pub fn read_queue(name: &[u8], kvs: Vec<KeyValue>) -> Vec<Contender> {
    let is_in_queue = |kv: &KeyValue| is_contender(name, &kv.key);
    let contender = |kv: KeyValue| Contender { claim: LockClaim::decode(&kv.value), kv };
    let mut queue: Vec<Contender> = kvs.into_iter().filter(is_in_queue).map(contender).collect();
    queue.sort_by(|a, b| (a.kv.create_revision, &a.kv.key).cmp(&(b.kv.create_revision, &b.kv.key)));
    queue
}

/// Removes the guards of live sessions, because a live session that no longer holds a lock has
/// released it. `is_alive` reports liveness at the queue's revision.
pub fn remove_idle_guards(queue: &mut Vec<Contender>, is_alive: impl Fn(i64) -> bool) {
    queue.retain(|c| !c.claim.guards().is_some_and(&is_alive));
}

/// A contender's status in the queue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum QueueStatus {
    /// The contender holds the lock.
    Holds,
    /// The contender is blocked at least until this key is deleted.
    WaitsFor(Bytes),
    /// The contender is not in the queue, because its session ended.
    Gone,
}

/// Returns the status of the contender with this key and token.
pub fn queue_status(queue: &[Contender], key: &[u8], token: i64) -> QueueStatus {
    let Some(me) = queue.iter().find(|c| c.kv.key == key && c.kv.create_revision == token) else {
        return QueueStatus::Gone;
    };
    let mut older = queue.iter().rev().filter(|c| c.kv.create_revision < me.kv.create_revision);
    let predecessor_only = is_planted("lock: a shared waiter checks only its predecessor");
    let blocker = if predecessor_only {
        older.next().filter(|other| blocks(queue, other, me))
    } else {
        older.find(|other| blocks(queue, other, me))
    };
    match blocker {
        Some(other) => QueueStatus::WaitsFor(other.kv.key.clone()),
        None => QueueStatus::Holds,
    }
}

/// Returns whether the awaited key is still ahead of `token`. A session that releases and re-enters
/// reuses its key, but is then behind.
pub fn is_ahead(found: Option<&KeyValue>, token: i64) -> bool {
    found.is_some_and(|kv| kv.create_revision < token)
}

/// Returns the exclusive holder or all shared holders.
pub fn holders(queue: &[Contender]) -> impl Iterator<Item = &Contender> {
    let is_unblocked = |c: &&Contender| !queue.iter().any(|other| blocks(queue, other, c));
    queue.iter().filter(|c| c.claim.guards().is_none()).filter(is_unblocked)
}

/// Returns whether a new request in this mode would be granted immediately.
pub fn would_hold(queue: &[Contender], mode: Mode) -> bool {
    let kv = KeyValue { create_revision: i64::MAX, ..KeyValue::default() };
    let me = Contender { kv, claim: LockClaim::new(mode, "", 0) };
    !queue.iter().any(|other| blocks(queue, other, &me))
}

/// Returns whether a new exclusive request would be granted immediately.
pub fn is_free(queue: &[Contender]) -> bool {
    !queue.iter().any(|other| blocks_exclusive(queue, other))
}

/// Returns whether `other` is ahead of `me` and conflicts with it.
fn blocks(queue: &[Contender], other: &Contender, me: &Contender) -> bool {
    if other.kv.create_revision >= me.kv.create_revision {
        return false;
    }
    let is_shared = |c: &Contender| c.claim.mode() == Mode::Shared;
    let has_planted_bug = is_planted("lock: shared and exclusive holders coexist");
    if is_shared(me) && is_shared(other) || has_planted_bug && (is_shared(me) || is_shared(other)) {
        return false;
    }
    blocks_exclusive(queue, other)
}

/// Returns whether `other` blocks a later exclusive request.
fn blocks_exclusive(queue: &[Contender], other: &Contender) -> bool {
    match other.claim.guards() {
        None => true,
        // A guard blocks only if its session was lost while holding the lock, not if the session is
        // still queued or was only waiting.
        Some(session) => {
            other.claim.held_ms > 0
                && !queue.iter().any(|c| is_guard_of(other, session, c))
                && !is_planted("lock: the lock-delay is not enforced")
        }
    }
}

/// Returns whether `c` is the entry of `session` that was created together with `guard`.
fn is_guard_of(guard: &Contender, session: i64, c: &Contender) -> bool {
    c.kv.lease == session && c.kv.create_revision == guard.kv.create_revision
}

/// Returns the guards that enforce a lock-delay because their holder was lost.
pub fn delaying_guards(queue: &[Contender]) -> impl Iterator<Item = &Contender> {
    queue.iter().filter(|guard| {
        let lost = |session| !queue.iter().any(|c| is_guard_of(guard, session, c));
        guard.claim.held_ms > 0 && guard.claim.guards().is_some_and(lost)
    })
}
