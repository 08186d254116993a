//! The event dispatcher shared by all connections. It delivers watch events, and notifies a
//! connection that loses its session.
//!
//! **Invariant**: all of a connection's events up to a revision are queued before [`Dispatcher::wait_for`]
//! returns for that revision.

use crate::auth;
use crate::budget::{EVENT_BYTES, Limit};
use crate::child_cache::ChildCache;
use crate::watches::{
    ConnectionId, EventType, WatchAspect, WatchEvent, WatchMode, WatchTable, affected_nodes,
};
use bytes::Bytes;
use hashbrown::HashMap;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::znode::{Session, acl_at_revision};
use synod_kv_state::{
    Acl, AclEntry, Event, EventList, Revision, znode_key, znode_of_key, znode_session_of_key,
};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError, watch};

/// A message from the dispatcher to a connection.
#[derive(Debug)]
pub enum Notification {
    /// A watch event with its revision and the node's ACL. The permit accounts for its bytes in the
    /// queue.
    Event(WatchEvent, i64, Arc<Acl>, OwnedSemaphorePermit),
    /// The session ended or moved to another connection, or events may have been missed.
    Close,
}

/// Approximate memory for a queued event, without its path and ACL.
const EVENT_OVERHEAD: usize = 128;

/// The sending side of a connection's events.
struct EventQueue {
    sender: UnboundedSender<Notification>,
    /// One permit for each byte that may still be queued. Closed once an event was dropped.
    permits: Arc<Semaphore>,
}

impl EventQueue {
    fn new() -> (EventQueue, UnboundedReceiver<Notification>) {
        let (sender, receiver) = unbounded_channel();
        (EventQueue { sender, permits: Arc::new(Semaphore::new(EVENT_BYTES.max)) }, receiver)
    }

    /// Queues an event. If the queue is full, closes the connection instead, so the client never
    /// misses an event without noticing.
    fn push(&self, watch_event: &WatchEvent, revision: i64, acl: &Arc<Acl>) {
        let acl_bytes = auth::acl_bytes(acl) + acl.0.len() * size_of::<AclEntry>();
        let bytes =
            u32::try_from(EVENT_OVERHEAD + watch_event.path.len() + acl_bytes).unwrap_or(u32::MAX);
        match self.permits.clone().try_acquire_many_owned(bytes) {
            Ok(permit) => {
                // Ignore send errors: a closed connection needs no events.
                let _ = self.sender.send(Notification::Event(
                    watch_event.clone(),
                    revision,
                    acl.clone(),
                    permit,
                ));
            }
            Err(TryAcquireError::NoPermits) => {
                EVENT_BYTES.report();
                self.close();
            }
            Err(TryAcquireError::Closed) => {}
        }
    }

    /// Closes the connection after the already queued events.
    fn close(&self) {
        if !self.permits.is_closed() {
            self.permits.close();
            let _ = self.sender.send(Notification::Close);
        }
    }
}

#[derive(Default)]
struct DispatchState {
    watches: WatchTable,
    clients: HashMap<ConnectionId, (Session, EventQueue)>,
    /// Connections by session. A session has several while it moves.
    by_session: BTreeSet<(i64, ConnectionId)>,
    child_cache: ChildCache,
    dispatched: i64,
    last_client: ConnectionId,
}

/// The event dispatcher.
pub struct Dispatcher {
    table: Mutex<DispatchState>,
    dispatched: watch::Sender<i64>,
    watches_max: usize,
}

/// The position of each znode's last deletion among the events of one revision, by key.
fn last_deletions(events: &EventList) -> HashMap<Bytes, usize> {
    let mut deletions = HashMap::new();
    for (index, event) in events.iter().enumerate() {
        if event.deleted && znode_of_key(&event.kv.key).is_some() {
            deletions.insert(event.kv.key.clone(), index);
        }
    }
    deletions
}

impl DispatchState {
    fn dispatch(&mut self, member: &MemberHandle, Revision { revision, events }: &Revision) -> u64 {
        let mut count = 0;
        let deletions = last_deletions(events);
        for (index, event) in events.iter().enumerate() {
            let event: &Event = &event;
            for (watch_event, clients) in self.watches.dispatch(*revision, event) {
                // A multi may change a znode and then delete it, which also deletes its ACL.
                let is_deleted = watch_event.change != EventType::Created
                    && deletions
                        .get(&znode_key(&watch_event.path))
                        .is_some_and(|last| *last >= index);
                let acl_revision = revision - i64::from(is_deleted);
                let acl = acl_at_revision(member, &watch_event.path, acl_revision).map(Arc::new);
                for client in clients {
                    let Some((_, queue)) = self.clients.get(&client) else { continue };
                    count += 1;
                    match &acl {
                        Ok(acl) => queue.push(&watch_event, *revision, acl),
                        // Without the ACL, the client reconnects and asks again.
                        Err(_) => queue.close(),
                    }
                }
            }
            self.child_cache.apply(*revision, event, None);
            self.close_ended_session(*revision, event);
        }
        count
    }

    /// Closes a session's connections if this event ends the session or moves it elsewhere.
    fn close_ended_session(&mut self, revision: i64, event: &Event) {
        let Some(id) = znode_session_of_key(&event.kv.key) else { return };
        let connections = self.by_session.range((id, 0)..=(id, ConnectionId::MAX));
        for (session, queue) in connections.filter_map(|(_, client)| self.clients.get(client)) {
            if event.deleted || session.is_taken_by(revision) {
                queue.close();
            }
        }
    }
}

impl Dispatcher {
    /// Creates a dispatcher that starts after `revision` and allows `watches_max` watches per
    /// client.
    pub fn new(revision: i64, watches_max: usize) -> Dispatcher {
        let table = DispatchState { dispatched: revision, ..DispatchState::default() };
        Dispatcher {
            table: Mutex::new(table),
            dispatched: watch::Sender::new(revision),
            watches_max,
        }
    }

    fn lock(&self) -> MutexGuard<'_, DispatchState> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Dispatches the member's revisions until it stops, passing the number of events to `count`.
    pub async fn run(&self, member: &MemberHandle, count: impl Fn(u64)) {
        let mut newest = member.feed().subscribe();
        loop {
            newest.mark_unchanged();
            let dispatched = self.dispatch_new(member, &count);
            self.dispatched.send_replace(dispatched);
            if newest.changed().await.is_err() {
                return;
            }
        }
    }

    /// Dispatches new revisions and returns the latest one dispatched.
    fn dispatch_new(&self, member: &MemberHandle, count: impl Fn(u64)) -> i64 {
        let mut table = self.lock();
        match member.feed().since(table.dispatched) {
            Some((revisions, newest)) => {
                count(revisions.iter().map(|revision| table.dispatch(member, revision)).sum());
                table.dispatched = newest;
            }
            None => {
                // Revisions were missed. Clients reconnect and restore their watches from their
                // last zxid.
                table.dispatched = member.feed().newest();
                table.child_cache = ChildCache::default();
                for (_, queue) in table.clients.values() {
                    queue.close();
                }
            }
        }
        table.dispatched
    }

    /// Registers a connection and returns its event receiver.
    pub fn register(&self, session: Session) -> (ConnectionId, UnboundedReceiver<Notification>) {
        let (queue, events) = EventQueue::new();
        let mut table = self.lock();
        table.last_client += 1;
        let client = table.last_client;
        table.clients.insert(client, (session, queue));
        table.by_session.insert((session.id, client));
        (client, events)
    }

    /// Unregisters a connection.
    pub fn unregister(&self, client: ConnectionId) {
        let mut table = self.lock();
        if let Some((session, _)) = table.clients.remove(&client) {
            table.by_session.remove(&(session.id, client));
        }
        table.watches.remove_client(client);
    }

    /// Applies `read` to a node's children as of `pzxid`, if they are cached.
    pub fn with_cached_children<T>(
        &self,
        path: &[u8],
        pzxid: i64,
        read: impl FnOnce(&BTreeSet<Bytes>) -> T,
    ) -> Option<T> {
        self.lock().child_cache.get(path, pzxid).map(read)
    }

    /// Caches a node's children, read at revision `read_at`, and keeps them current.
    pub fn cache_children(
        &self,
        member: &MemberHandle,
        path: &[u8],
        pzxid: i64,
        read_at: i64,
        names: &[Bytes],
    ) {
        let mut table = self.lock();
        let Some((revisions, _)) = member.feed().since(read_at) else { return };
        table.child_cache.insert(path, pzxid, read_at, names);
        let dispatched = table.dispatched;
        for late in revisions.iter().take_while(|revision| revision.revision <= dispatched) {
            late.events
                .iter()
                .for_each(|event| table.child_cache.apply(late.revision, &event, Some(path)));
        }
    }

    /// Sets one-time watches on nodes that a client read at revision `seen_zxid`. Returns the nodes with
    /// later changes that were already dispatched; the caller must read those again.
    pub fn watch_once(
        &self,
        member: &MemberHandle,
        client: ConnectionId,
        mut nodes: BTreeSet<(WatchAspect, Bytes)>,
        seen_zxid: i64,
    ) -> Result<BTreeSet<(WatchAspect, Bytes)>, Limit> {
        let mut table = self.lock();
        let dispatched = table.dispatched;
        let mut late = BTreeSet::new();
        if dispatched > seen_zxid {
            // Revisions not yet dispatched will reach the new watches normally.
            let Some((revisions, _)) = member.feed().since(seen_zxid) else { return Ok(nodes) };
            let already_dispatched =
                revisions.iter().take_while(|revision| revision.revision <= dispatched);
            for event in already_dispatched.flat_map(|revision| revision.events.iter()) {
                late.extend(affected_nodes(&event, &nodes).cloned());
            }
            nodes.retain(|node| !late.contains(node));
        }
        let seen_zxid = seen_zxid.max(dispatched);
        for (aspect, path) in &nodes {
            table.watches.add(client, *aspect, path, WatchMode::Once, seen_zxid);
            table.watches.check(client, self.watches_max)?;
        }
        Ok(late)
    }

    /// Sets persistent watches; [`WatchMode::Persistent`] also covers the child list. Returns the last
    /// revision dispatched before they took effect.
    pub fn watch_persistent(
        &self,
        client: ConnectionId,
        nodes: impl IntoIterator<Item = (Bytes, WatchMode)>,
    ) -> Result<i64, Limit> {
        let mut table = self.lock();
        let dispatched = table.dispatched;
        for (path, mode) in nodes {
            table.watches.add(client, WatchAspect::Node, &path, mode, dispatched);
            if mode == WatchMode::Persistent {
                table.watches.add(client, WatchAspect::Children, &path, mode, dispatched);
            }
            table.watches.check(client, self.watches_max)?;
        }
        Ok(dispatched)
    }

    /// Returns whether a client has a matching watch, and removes it if `remove` is set.
    pub fn check_watches(
        &self,
        client: ConnectionId,
        path: &Bytes,
        watch_types: &[(WatchAspect, Option<WatchMode>)],
        remove: bool,
    ) -> bool {
        let watches = &mut self.lock().watches;
        let found = watch_types
            .iter()
            .any(|(aspect, mode)| watches.has_watch(client, *aspect, path, *mode));
        if remove {
            watch_types
                .iter()
                .for_each(|(aspect, mode)| watches.remove_watch(client, *aspect, path, *mode));
        }
        found
    }

    /// Returns the latest dispatched revision.
    pub fn dispatched_revision(&self) -> i64 {
        *self.dispatched.borrow()
    }

    /// Waits until `revision` has been dispatched.
    pub async fn wait_for(&self, revision: i64) {
        if self.dispatched_revision() >= revision {
            return;
        }
        // Cannot fail: `self` owns the sender.
        let _ = self.dispatched.subscribe().wait_for(|dispatched| *dispatched >= revision).await;
    }

    /// Returns the numbers of connections and watches.
    pub fn counts(&self) -> (usize, usize) {
        let table = self.lock();
        (table.clients.len(), table.watches.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_queue_overflow_closes_the_connection() {
        let (queue, mut receiver) = EventQueue::new();
        let watch_event =
            WatchEvent { change: EventType::Data, path: vec![b'x'; EVENT_BYTES.max / 3].into() };
        let acl = Arc::new(Acl::default());
        for revision in 0..10 {
            queue.push(&watch_event, revision, &acl);
            assert!(matches!(receiver.try_recv(), Ok(Notification::Event(..))));
        }
        for revision in 10..20 {
            queue.push(&watch_event, revision, &acl);
        }
        let queued: Vec<Notification> = std::iter::from_fn(|| receiver.try_recv().ok()).collect();
        assert!(matches!(
            queued[..],
            [Notification::Event(_, 10, ..), Notification::Event(_, 11, ..), Notification::Close]
        ));
    }
}
