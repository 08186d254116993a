//! Events for a node, its children and its lock, derived by diffing the previous and current
//! states. Every event therefore reflects a recent state, and a slow client gets coalesced events
//! instead of delayed ones.

use super::node_path;
use crate::error::STOPPED;
use crate::lock::owner;
use crate::{Error, Keyspace, ResponseMeta, ResponseReceiver, Result, queue_reads};
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_kv_coordination::file::{FilePath, LIST_MAX};
use synod_kv_coordination::{
    Contender, Sequencer, holders, key_of_file, keys_below_file, prefix_range, queue_prefix,
};
use synod_kv_state::{KeyPermission, KeyRange, KeyValue, RangeRequest};
use tokio::sync::mpsc::Sender;

/// A file event. The numbers are content generations, and 0 means that the node does not exist.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// The stream has started, with the node at this generation.
    Started(i64),
    /// The node was created.
    Created(i64),
    /// The node's contents were written.
    Changed(i64),
    /// The node was deleted.
    Deleted,
    /// The named child was created.
    ChildAdded(String, i64),
    /// A child's contents were written.
    ChildChanged(String, i64),
    /// The named child was deleted.
    ChildRemoved(String),
    /// The node's lock was acquired, with this sequencer and owner.
    LockAcquired(Sequencer, String),
    /// This owner is waiting for the node's lock.
    LockConflict(String),
    /// The cell's leader has changed, so events may have been missed.
    FailedOver,
}

/// Instance and generation of a node.
type Version = (i64, i64);

/// The observed state of a node, its children and its lock.
#[derive(Default)]
struct NodeSnapshot {
    node: Option<Version>,
    children: BTreeMap<String, Version>,
    /// The lock's holders and waiters, by token.
    holders: BTreeMap<i64, Contender>,
    waiters: BTreeMap<i64, Contender>,
}

impl NodeSnapshot {
    /// Returns the events that lead from this state to `current`.
    fn diff(&self, current: &NodeSnapshot, name: &[u8]) -> Vec<Event> {
        let mut events = Vec::new();
        match (self.node, current.node) {
            (Some(_), None) => events.push(Event::Deleted),
            (None, Some((_, generation))) => events.push(Event::Created(generation)),
            (Some(old), Some(new)) if old.0 != new.0 => events.push(Event::Created(new.1)),
            (Some(old), Some(new)) if old != new => events.push(Event::Changed(new.1)),
            _ => {}
        }
        for (name, (instance, generation)) in &current.children {
            let name = name.clone();
            let generation = *generation;
            match self.children.get(&name) {
                Some(old) if old.0 != *instance => {
                    events.push(Event::ChildRemoved(name.clone()));
                    events.push(Event::ChildAdded(name, generation));
                }
                Some(old) if old.1 != generation => {
                    events.push(Event::ChildChanged(name, generation));
                }
                Some(_) => {}
                None => events.push(Event::ChildAdded(name, generation)),
            }
        }
        for name in self.children.keys().filter(|n| !current.children.contains_key(*n)) {
            events.push(Event::ChildRemoved(name.clone()));
        }
        for holder in current.holders.iter().filter(|(t, _)| !self.holders.contains_key(t)) {
            events.push(Event::LockAcquired(holder.1.sequencer(name), owner(holder.1)));
        }
        for waiter in current.waiters.iter().filter(|(t, _)| !self.waiters.contains_key(t)) {
            events.push(Event::LockConflict(owner(waiter.1)));
        }
        events
    }
}

/// Reads a node's state from this member, at the returned header's revision or later.
async fn read_snapshot(cell: &Keyspace, path: &FilePath) -> Result<(NodeSnapshot, ResponseMeta)> {
    let meta = cell.current_meta();
    let key = KeyRange { key: path.key(), end: Bytes::new() };
    let range =
        |range, limit| RangeRequest { range, limit, keys_only: true, ..RangeRequest::default() };
    let (found, _) = cell.read(range(key, 1)).await?;
    let node = found.kvs.first().map(|kv| (kv.create_revision, kv.mod_revision));
    let (found, _) = cell.read(range(path.children(), LIST_MAX)).await?;
    if found.more {
        let too_many = format!("{:?} has more than {LIST_MAX} children", path.as_str());
        return Err(Error::Exhausted(too_many));
    }
    let child = |kv: &KeyValue| {
        let name = FilePath::from_key(&kv.key)?.name().to_owned();
        Some((name, (kv.create_revision, kv.mod_revision)))
    };
    let children = found.kvs.iter().filter_map(child).collect();
    let (queue, _) = queue_reads::read(cell, path.as_str().as_bytes()).await?;
    let by_token = |c: &Contender| (c.kv.create_revision, c.clone());
    let holders_by_token: BTreeMap<i64, Contender> = holders(&queue).map(by_token).collect();
    let is_waiting = |c: &&Contender| {
        c.claim.guards().is_none() && !holders_by_token.contains_key(&c.kv.create_revision)
    };
    let waiters = queue.iter().filter(is_waiting).map(by_token).collect();
    Ok((NodeSnapshot { node, children, holders: holders_by_token, waiters }, meta))
}

/// Streams the events of a node, its children and its lock.
pub fn events(cell: &Keyspace, path: &str) -> Result<ResponseReceiver<(Event, ResponseMeta)>> {
    let path = node_path(path)?;
    let permissions = vec![
        (key_of_file(&path), KeyPermission::Read),
        (keys_below_file(&path), KeyPermission::Read),
    ];
    let stream = |cell, tx| async move { stream_events(&cell, &path, &tx).await };
    Ok(cell.delegate_stream(permissions, 0, stream))
}

async fn stream_events(
    cell: &Keyspace,
    path: &FilePath,
    tx: &Sender<Result<(Event, ResponseMeta)>>,
) -> Result<()> {
    let mut leader = cell.leadership();
    leader.mark_unchanged();
    cell.barrier().await?;
    // Read the leader directly, because the polled `leader` channel may be stale.
    let mut last_leader = (cell.handle().term(), cell.handle().leader().map_or(0, |l| l.0));
    let (mut seen, mut meta) = read_snapshot(cell, path).await?;
    let mut pending = vec![Event::Started(seen.node.map_or(0, |(_, generation)| generation))];
    let name = path.as_str().as_bytes();
    let key = path.key();
    let key = KeyRange { key, end: Bytes::new() };
    loop {
        for event in pending.drain(..) {
            if tx.send(Ok((event, meta))).await.is_err() {
                return Ok(());
            }
        }
        let next = meta.revision + 1;
        tokio::select! {
            _ = cell.wait_for_change(key.clone(), next, false) => {}
            _ = cell.wait_for_change(path.children(), next, false) => {}
            _ = cell.wait_for_change(prefix_range(&queue_prefix(name)), next, false) => {}
            changed = leader.changed() => changed.map_err(|_| STOPPED)?,
            () = tx.closed() => return Ok(()),
        }
        let current_leader = *leader.borrow_and_update();
        // Report a failover only once the new leader is known.
        if current_leader.1 != 0 && current_leader.1 != last_leader.1 {
            let failed_over = last_leader.1 != 0;
            last_leader = current_leader;
            pending.extend(failed_over.then_some(Event::FailedOver));
        }
        let current;
        (current, meta) = read_snapshot(cell, path).await?;
        pending.extend(seen.diff(&current, name));
        seen = current;
    }
}
