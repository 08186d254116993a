//! Detects deadlocks in this node's replica of the sessions and locks.

use crate::Result;
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_kv_coordination::{
    SESSIONS, SessionRecord, WaitEdge, find_cycle, holders, is_reserved, prefix_range,
    queue_prefix, read_queue, session_key,
};
use synod_kv_runtime::{HostView, MemberHandle};
use synod_kv_state::PublishedState;

/// Maximum number and total bytes of session records to examine.
const SESSIONS_MAX: usize = 10_000;
const SESSIONS_BYTES_MAX: usize = 16 << 20;
/// Locks with more contenders are skipped, because finding their holders is slow.
const CONTENDERS_MAX: usize = 1_000;

/// A deadlocked session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeadlockEdge {
    /// The waiting session's name.
    pub waiter: String,
    /// The awaited lock, or `None` if the wait is for the other session to end.
    pub lock: Option<Bytes>,
    /// The awaited session's name.
    pub awaited: String,
}

/// Returns the sessions that hold a lock.
fn holder_sessions(published: &PublishedState<HostView>, lock: &[u8]) -> Result<Vec<i64>> {
    let keys = prefix_range(&queue_prefix(lock));
    let kvs = published.page(&keys, CONTENDERS_MAX + 1, SESSIONS_BYTES_MAX)?;
    if kvs.len() > CONTENDERS_MAX {
        return Ok(Vec::new());
    }
    Ok(holders(&read_queue(lock, kvs)).map(|holder| holder.kv.lease).collect())
}

/// Returns a cycle of waiting sessions, if any. Reads the local replica without a quorum, so the
/// result may be slightly stale.
pub fn find_local(handle: &MemberHandle) -> Result<Vec<DeadlockEdge>> {
    let published = handle.published();
    let session_range = prefix_range(SESSIONS.as_bytes());
    let mut names = BTreeMap::new();
    let mut wait_graph: BTreeMap<i64, Vec<WaitEdge>> = BTreeMap::new();
    let mut holders_by_lock: BTreeMap<Bytes, Vec<i64>> = BTreeMap::new();
    for kv in published.page(&session_range, SESSIONS_MAX, SESSIONS_BYTES_MAX)? {
        let session = kv.lease;
        let record = SessionRecord::decode(&kv.value).filter(|_| kv.key == session_key(session));
        let (Some(record), Some(lease)) = (record, published.lease(session)?) else { continue };
        if let Ok(outer) = i64::from_str_radix(&record.parent, 16) {
            wait_graph.entry(outer).or_default().push((session, None));
        }
        names.insert(session, record.name);
        let suffix = format!("/{session:x}");
        for key in lease.keys {
            let Some(lock) = key.strip_suffix(suffix.as_bytes()).filter(|name| !is_reserved(name))
            else {
                continue;
            };
            let lock = key.slice_ref(lock);
            if !holders_by_lock.contains_key(&lock) {
                holders_by_lock.insert(lock.clone(), holder_sessions(&published, &lock)?);
            }
            let holders = &holders_by_lock[&lock];
            if !holders.contains(&session) {
                let wait = |holder: &i64| (*holder, Some(lock.clone()));
                wait_graph.entry(session).or_default().extend(holders.iter().map(wait));
            }
        }
    }
    let name = |session: i64| match names.get(&session) {
        Some(name) if !name.is_empty() => name.clone(),
        _ => format!("session {session:x}"),
    };
    let cycle = find_cycle(&wait_graph).into_iter();
    Ok(cycle
        .map(|(waiter, (awaited, lock))| DeadlockEdge {
            waiter: name(waiter),
            lock,
            awaited: name(awaited),
        })
        .collect())
}
