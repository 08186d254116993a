//! One follower of the tree for all connections: it tells each what it watches, and when its session
//! is not its own any more.
//!
//! **Invariant**: all that a connection is to hear up to a revision is on its way before
//! [`Follow::until`] says that the revision was told.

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

/// What a connection hears.
#[derive(Debug)]
pub enum Told {
    /// A watch has something to tell of this revision, to whoever may read the node.
    /// The permit is its share of the queue.
    News(News, i64, Arc<Acl>, OwnedSemaphorePermit),
    /// Its session ended, or is another connection's; or nobody knows what was missed.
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
    /// The connections of each session: more than one while it moves.
    of_session: BTreeSet<(i64, Client)>,
    lists: Lists,
    told: i64,
    last: Client,
}

/// See the file's header.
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

    /// Tells whose session it was if this event ends it or gives it to another connection.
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
    /// Tells what comes behind this revision; a client may watch so much.
    pub fn new(revision: i64, watches_max: usize) -> Follow {
        let table = Table { told: revision, ..Table::default() };
        Follow { table: Mutex::new(table), told: watch::Sender::new(revision), watches_max }
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Follows the member's revisions for as long as it runs. `count` hears how many were told.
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

    /// Tells what has come; gives the revision up to which all is told.
    fn tell_newer(&self, member: &Handle, count: impl Fn(u64)) -> i64 {
        let mut table = self.lock();
        match member.feed().since(table.told) {
            Some((revisions, newest)) => {
                count(revisions.iter().map(|revision| table.tell(member, revision)).sum());
                table.told = newest;
            }
            None => {
                // The clients come again and say what they have seen.
                table.told = member.feed().newest();
                table.lists = Lists::default();
                for (_, way) in table.clients.values() {
                    way.end();
                }
            }
        }
        table.told
    }

    /// Takes note of a connection; gives what it will hear.
    pub fn enter(&self, session: Session) -> (Client, UnboundedReceiver<Told>) {
        let (way, hears) = Queue::new();
        let mut table = self.lock();
        table.last += 1;
        let client = table.last;
        table.clients.insert(client, (session, way));
        table.of_session.insert((session.id, client));
        (client, hears)
    }

    /// A connection has gone.
    pub fn leave(&self, client: Client) {
        let mut table = self.lock();
        if let Some((session, _)) = table.clients.remove(&client) {
            table.of_session.remove(&(session.id, client));
        }
        table.watches.remove(client);
    }

    /// Makes something of a node's children when it had this `pzxid`, if they are known.
    pub fn listed<T>(
        &self,
        path: &[u8],
        pzxid: i64,
        make: impl FnOnce(&BTreeSet<Bytes>) -> T,
    ) -> Option<T> {
        self.lock().lists.get(path, pzxid).map(make)
    }

    /// Follows a node's children, which were read at a revision.
    pub fn list(&self, member: &Handle, path: &[u8], pzxid: i64, read_at: i64, names: &[Bytes]) {
        let mut table = self.lock();
        let Some((revisions, _)) = member.feed().since(read_at) else { return };
        table.lists.keep(path, pzxid, read_at, names);
        let told = table.told;
        for late in revisions.iter().take_while(|revision| revision.revision <= told) {
            late.events.iter().for_each(|event| table.lists.tell(late.revision, event, Some(path)));
        }
    }

    /// Watches nodes that a client has seen as of a revision. Gives those that have changed since, of
    /// which was told already: they have to be looked at again.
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
            // What was not told yet will be told to them.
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

    /// Watches nodes from now on; [`Mode::Always`] also their children. Gives the revision up to which
    /// all was told before.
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

    /// Whether a client watches a node so, and ends that if it is to end.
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

    /// The revision up to which all was told.
    pub fn told(&self) -> i64 {
        *self.told.borrow()
    }

    /// Waits until all was told up to this revision.
    pub async fn until(&self, revision: i64) {
        // The sender is this.
        let _ = self.told.subscribe().wait_for(|told| *told >= revision).await;
    }

    /// Connections with a session, and what they watch.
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
