//! The event dispatcher shared by all connections. It delivers watch events, and notifies a
//! connection that loses its session.
//!
//! **Invariant**: all of a connection's events up to a revision are queued before [`Follow::until`]
//! returns for that revision.

use crate::auth;
use crate::budget::{EVENT_BYTES, Limit};
use crate::lists::Lists;
use crate::watches::{Change, Client, Mode, News, Of, Watches, concerned};
use bytes::Bytes;
use hashbrown::HashMap;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use synod_host::Handle;
use synod_mvcc::{Acl, AclEntry, Event, Revision, znode_key, znode_of_key, znode_session_of_key};
use synod_services::znode::{Session, acl_then};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError, watch};

/// A message from the dispatcher to a connection.
#[derive(Debug)]
pub enum Told {
    /// A watch event with its revision and the node's ACL. The permit is its share of the queue.
    News(News, i64, Arc<Acl>, OwnedSemaphorePermit),
    /// The session ended or moved to another connection, or events may have been missed.
    Over,
}

/// Approximate memory for a queued event, without its path and ACL.
const EVENT_OVERHEAD: usize = 128;

/// The sending side of a connection's events.
struct Queue {
    sender: UnboundedSender<Told>,
    /// One permit for each byte that may still be queued. Closed once an event was dropped.
    room: Arc<Semaphore>,
}

impl Queue {
    fn new() -> (Queue, UnboundedReceiver<Told>) {
        let (sender, receiver) = unbounded_channel();
        (Queue { sender, room: Arc::new(Semaphore::new(EVENT_BYTES.max)) }, receiver)
    }

    /// Queues an event. If there is no room, the connection ends in place of this event, so the client
    /// never misses one without noticing.
    fn push(&self, news: &News, revision: i64, acl: &Arc<Acl>) {
        let acl_bytes = auth::acl_bytes(acl) + acl.0.len() * size_of::<AclEntry>();
        let bytes = u32::try_from(EVENT_OVERHEAD + news.path.len() + acl_bytes).unwrap_or(u32::MAX);
        match self.room.clone().try_acquire_many_owned(bytes) {
            Ok(room) => {
                // A connection that has gone needs no events.
                let _ = self.sender.send(Told::News(news.clone(), revision, acl.clone(), room));
            }
            Err(TryAcquireError::NoPermits) => {
                EVENT_BYTES.report();
                self.end();
            }
            Err(TryAcquireError::Closed) => {}
        }
    }

    /// Ends the connection after the events that are queued.
    fn end(&self) {
        if !self.room.is_closed() {
            self.room.close();
            let _ = self.sender.send(Told::Over);
        }
    }
}

#[derive(Default)]
struct Table {
    watches: Watches,
    clients: HashMap<Client, (Session, Queue)>,
    /// Connections by session. A session has several while it moves.
    of_session: BTreeSet<(i64, Client)>,
    lists: Lists,
    told: i64,
    last: Client,
}

/// The event dispatcher.
pub struct Follow {
    table: Mutex<Table>,
    told: watch::Sender<i64>,
    watches_max: usize,
}

/// The position of each znode's last deletion among the events of one revision, by key.
fn last_deletions(events: &[Event]) -> HashMap<Bytes, usize> {
    let mut deletions = HashMap::new();
    for (index, event) in events.iter().enumerate() {
        if event.deleted && znode_of_key(&event.kv.key).is_some() {
            deletions.insert(event.kv.key.clone(), index);
        }
    }
    deletions
}

impl Table {
    fn tell(&mut self, member: &Handle, Revision { revision, events }: &Revision) -> u64 {
        let mut count = 0;
        let deletions = last_deletions(events);
        for (index, event) in events.iter().enumerate() {
            for (news, clients) in self.watches.tell(*revision, event) {
                // A multi may change a znode and then delete it, and its ACL with it.
                let is_deleted = news.change != Change::Created
                    && deletions.get(&znode_key(&news.path)).is_some_and(|last| *last >= index);
                let had_acl = revision - i64::from(is_deleted);
                let acl = acl_then(member, &news.path, had_acl).map(Arc::new);
                for client in clients {
                    let Some((_, way)) = self.clients.get(&client) else { continue };
                    count += 1;
                    match &acl {
                        Ok(acl) => way.push(&news, *revision, acl),
                        // Without the ACL, the client reconnects and asks again.
                        Err(_) => way.end(),
                    }
                }
            }
            self.lists.tell(*revision, event, None);
            self.end(*revision, event);
        }
        count
    }

    /// Closes a session's connections if this event ends the session or moves it elsewhere.
    fn end(&mut self, revision: i64, event: &Event) {
        let Some(id) = znode_session_of_key(&event.kv.key) else { return };
        let its = self.of_session.range((id, 0)..=(id, Client::MAX));
        for (session, way) in its.filter_map(|(_, client)| self.clients.get(client)) {
            if event.deleted || session.is_taken_by(revision) {
                way.end();
            }
        }
    }
}

impl Follow {
    /// Creates a dispatcher that starts after `revision` and allows `watches_max` watches per
    /// client.
    pub fn new(revision: i64, watches_max: usize) -> Follow {
        let table = Table { told: revision, ..Table::default() };
        Follow { table: Mutex::new(table), told: watch::Sender::new(revision), watches_max }
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Dispatches the member's revisions until it stops, passing the number of events to `count`.
    pub async fn run(&self, member: &Handle, count: impl Fn(u64)) {
        let mut newest = member.feed().subscribe();
        loop {
            newest.mark_unchanged();
            let told = self.tell_newer(member, &count);
            self.told.send_replace(told);
            if newest.changed().await.is_err() {
                return;
            }
        }
    }

    /// Dispatches new revisions and returns the latest one dispatched.
    fn tell_newer(&self, member: &Handle, count: impl Fn(u64)) -> i64 {
        let mut table = self.lock();
        match member.feed().since(table.told) {
            Some((revisions, newest)) => {
                count(revisions.iter().map(|revision| table.tell(member, revision)).sum());
                table.told = newest;
            }
            None => {
                // Revisions were missed. Clients reconnect and restore their watches from their
                // last zxid.
                table.told = member.feed().newest();
                table.lists = Lists::default();
                for (_, way) in table.clients.values() {
                    way.end();
                }
            }
        }
        table.told
    }

    /// Registers a connection and returns its event receiver.
    pub fn enter(&self, session: Session) -> (Client, UnboundedReceiver<Told>) {
        let (way, hears) = Queue::new();
        let mut table = self.lock();
        table.last += 1;
        let client = table.last;
        table.clients.insert(client, (session, way));
        table.of_session.insert((session.id, client));
        (client, hears)
    }

    /// Unregisters a connection.
    pub fn leave(&self, client: Client) {
        let mut table = self.lock();
        if let Some((session, _)) = table.clients.remove(&client) {
            table.of_session.remove(&(session.id, client));
        }
        table.watches.remove(client);
    }

    /// Applies `make` to a node's children as of `pzxid`, if they are cached.
    pub fn listed<T>(
        &self,
        path: &[u8],
        pzxid: i64,
        make: impl FnOnce(&BTreeSet<Bytes>) -> T,
    ) -> Option<T> {
        self.lock().lists.get(path, pzxid).map(make)
    }

    /// Caches a node's children, read at revision `read_at`, and keeps them current.
    pub fn list(&self, member: &Handle, path: &[u8], pzxid: i64, read_at: i64, names: &[Bytes]) {
        let mut table = self.lock();
        let Some((revisions, _)) = member.feed().since(read_at) else { return };
        table.lists.keep(path, pzxid, read_at, names);
        let told = table.told;
        for late in revisions.iter().take_while(|revision| revision.revision <= told) {
            late.events.iter().for_each(|event| table.lists.tell(late.revision, event, Some(path)));
        }
    }

    /// Sets one-time watches on nodes that a client read at revision `seen`. Returns the nodes with
    /// later changes that were already dispatched; the caller must read those again.
    pub fn watch(
        &self,
        member: &Handle,
        client: Client,
        mut nodes: BTreeSet<(Of, Bytes)>,
        seen: i64,
    ) -> Result<BTreeSet<(Of, Bytes)>, Limit> {
        let mut table = self.lock();
        let (told, mut late) = (table.told, BTreeSet::new());
        if told > seen {
            // Revisions not yet dispatched will reach the new watches normally.
            let Some((revisions, _)) = member.feed().since(seen) else { return Ok(nodes) };
            let before = revisions.iter().take_while(|revision| revision.revision <= told);
            for event in before.flat_map(|revision| &revision.events) {
                late.extend(concerned(event, &nodes).cloned());
            }
            nodes.retain(|node| !late.contains(node));
        }
        let seen = seen.max(told);
        for (of, path) in &nodes {
            table.watches.add(client, *of, path, Mode::Once, seen);
            table.watches.check(client, self.watches_max)?;
        }
        Ok(late)
    }

    /// Sets persistent watches; [`Mode::Always`] also covers the child list. Returns the last
    /// revision dispatched before they took effect.
    pub fn watch_on(
        &self,
        client: Client,
        nodes: impl IntoIterator<Item = (Bytes, Mode)>,
    ) -> Result<i64, Limit> {
        let mut table = self.lock();
        let told = table.told;
        for (path, mode) in nodes {
            table.watches.add(client, Of::Node, &path, mode, told);
            if mode == Mode::Always {
                table.watches.add(client, Of::Children, &path, mode, told);
            }
            table.watches.check(client, self.watches_max)?;
        }
        Ok(told)
    }

    /// Returns whether a client has a matching watch, and removes it if `ends` is set.
    pub fn watched(
        &self,
        client: Client,
        path: &Bytes,
        ways: &[(Of, Option<Mode>)],
        ends: bool,
    ) -> bool {
        let watches = &mut self.lock().watches;
        let found = ways.iter().any(|(of, mode)| watches.has(client, *of, path, *mode));
        if ends {
            ways.iter().for_each(|(of, mode)| watches.end(client, *of, path, *mode));
        }
        found
    }

    /// Returns the latest dispatched revision.
    pub fn told(&self) -> i64 {
        *self.told.borrow()
    }

    /// Waits until `revision` has been dispatched.
    pub async fn until(&self, revision: i64) {
        // Cannot fail: `self` owns the sender.
        let _ = self.told.subscribe().wait_for(|told| *told >= revision).await;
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
    fn a_full_queue_ends_the_connection_and_a_drained_one_does_not() {
        let (queue, mut receiver) = Queue::new();
        let news = News { change: Change::Data, path: vec![b'x'; EVENT_BYTES.max / 3].into() };
        let acl = Arc::new(Acl::default());
        for revision in 0..10 {
            queue.push(&news, revision, &acl);
            assert!(matches!(receiver.try_recv(), Ok(Told::News(..))));
        }
        for revision in 10..20 {
            queue.push(&news, revision, &acl);
        }
        let queued: Vec<Told> = std::iter::from_fn(|| receiver.try_recv().ok()).collect();
        assert!(matches!(queued[..], [Told::News(_, 10, ..), Told::News(_, 11, ..), Told::Over]));
    }
}
