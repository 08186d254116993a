//! Events for a node, its children and its lock, derived by diffing the previous and current
//! states. Every event therefore reflects a recent state, and a slow client gets coalesced events
//! instead of delayed ones.

use super::node_path;
use crate::error::STOPPED;
use crate::lock::owner;
use crate::{Answers, Error, Keyspace, Result, Stamp, readings};
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_coord::file::{FilePath, LIST_MAX};
use synod_coord::{
    Contender, Sequencer, contenders, holders, key_of_file, keys_below_file, prefix_range,
};
use synod_mvcc::{KeyRange, KeyValue, RangeRequest, Right};
use tokio::sync::mpsc::Sender;

/// A file event. The numbers are content generations, and 0 means that the node does not exist.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// The stream has started, with the node at this generation.
    Begun(i64),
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
struct Seen {
    node: Option<Version>,
    children: BTreeMap<String, Version>,
    /// The lock's holders and waiters, by token.
    holders: BTreeMap<i64, Contender>,
    waiters: BTreeMap<i64, Contender>,
}

impl Seen {
    /// Returns the events that lead from this state to `now`.
    fn changes(&self, now: &Seen, name: &[u8]) -> Vec<Event> {
        let mut events = Vec::new();
        match (self.node, now.node) {
            (Some(_), None) => events.push(Event::Deleted),
            (None, Some((_, generation))) => events.push(Event::Created(generation)),
            (Some(old), Some(new)) if old.0 != new.0 => events.push(Event::Created(new.1)),
            (Some(old), Some(new)) if old != new => events.push(Event::Changed(new.1)),
            _ => {}
        }
        for (name, (instance, generation)) in &now.children {
            let (name, generation) = (name.clone(), *generation);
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
        for name in self.children.keys().filter(|n| !now.children.contains_key(*n)) {
            events.push(Event::ChildRemoved(name.clone()));
        }
        for holder in now.holders.iter().filter(|(t, _)| !self.holders.contains_key(t)) {
            events.push(Event::LockAcquired(holder.1.sequencer(name), owner(holder.1)));
        }
        for waiter in now.waiters.iter().filter(|(t, _)| !self.waiters.contains_key(t)) {
            events.push(Event::LockConflict(owner(waiter.1)));
        }
        events
    }
}

/// Reads a node's state from this member, at the stamp's revision or later.
async fn see(cell: &Keyspace, path: &FilePath) -> Result<(Seen, Stamp)> {
    let at = cell.stamp_now();
    let key = KeyRange { key: path.key(), end: Bytes::new() };
    let range =
        |range, limit| RangeRequest { range, limit, keys_only: true, ..RangeRequest::default() };
    let (found, _) = cell.read(range(key, 1)).await?;
    let node = found.kvs.first().map(|kv| (kv.create_revision, kv.mod_revision));
    let (found, _) = cell.read(range(path.children(), LIST_MAX)).await?;
    if found.more {
        let many = format!("{:?} has more than {LIST_MAX} children", path.as_str());
        return Err(Error::Exhausted(many));
    }
    let child = |kv: &KeyValue| {
        let name = FilePath::of_key(&kv.key)?.name().to_owned();
        Some((name, (kv.create_revision, kv.mod_revision)))
    };
    let children = found.kvs.iter().filter_map(child).collect();
    let (queue, _) = readings::read(cell, path.as_str().as_bytes()).await?;
    let by_token = |c: &Contender| (c.kv.create_revision, c.clone());
    let held: BTreeMap<i64, Contender> = holders(&queue).map(by_token).collect();
    let waits =
        |c: &&Contender| c.claim.guards().is_none() && !held.contains_key(&c.kv.create_revision);
    let waiters = queue.iter().filter(waits).map(by_token).collect();
    Ok((Seen { node, children, holders: held, waiters }, at))
}

/// Streams the events of a node, its children and its lock.
pub fn events(cell: &Keyspace, path: &str) -> Result<Answers<(Event, Stamp)>> {
    let path = node_path(path)?;
    let needs = vec![(key_of_file(&path), Right::Read), (keys_below_file(&path), Right::Read)];
    let tell = |cell, tx| async move { tell_events(&cell, &path, &tx).await };
    Ok(cell.answers(needs, 0, tell))
}

async fn tell_events(
    cell: &Keyspace,
    path: &FilePath,
    tx: &Sender<Result<(Event, Stamp)>>,
) -> Result<()> {
    let mut leader = cell.leadership();
    leader.mark_unchanged();
    cell.barrier().await?;
    // Read the leader directly, because the polled `leader` channel may be stale.
    let mut led_by = (cell.handle().term(), cell.handle().leader().map_or(0, |l| l.0));
    let (mut seen, mut at) = see(cell, path).await?;
    let mut news = vec![Event::Begun(seen.node.map_or(0, |(_, generation)| generation))];
    let (name, key) = (path.as_str().as_bytes(), path.key());
    let key = KeyRange { key, end: Bytes::new() };
    loop {
        for event in news.drain(..) {
            if tx.send(Ok((event, at))).await.is_err() {
                return Ok(());
            }
        }
        let next = at.revision + 1;
        tokio::select! {
            _ = cell.changed(key.clone(), next, false) => {}
            _ = cell.changed(path.children(), next, false) => {}
            _ = cell.changed(prefix_range(&contenders(name)), next, false) => {}
            changed = leader.changed() => changed.map_err(|_| STOPPED)?,
            () = tx.closed() => return Ok(()),
        }
        let leads = *leader.borrow_and_update();
        // Report a failover only once the new leader is known.
        if leads.1 != 0 && leads.1 != led_by.1 {
            let over = led_by.1 != 0;
            led_by = leads;
            news.extend(over.then_some(Event::FailedOver));
        }
        let now;
        (now, at) = see(cell, path).await?;
        news.extend(seen.changes(&now, name));
        seen = now;
    }
}
