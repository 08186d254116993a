//! The watch table, which maps paths to one-time, persistent and recursive watches.
//!
//! **Invariants**
//! - A watch records the revision up to which its client has seen the node, and fires only for
//!   later ones.
//! - A one-time watch remains until it fires or its connection closes.
//! - A client gets one event per change, however many of its watches match.
//! - The table is a pure function of its inputs.

use crate::budget::{EXEMPT_WATCHED_BYTES, EXEMPT_WATCHES, Limit, WATCH_MEMORY, WATCHED_BYTES};
use bytes::Bytes;
use hashbrown::HashMap;
use std::collections::{BTreeMap, BTreeSet};
use synod_kv_state::{Event, join_path, split_path, znode_of_key};

/// Approximate memory for a watched znode, and for each client's watch on it, without the path.
const NODE_OVERHEAD: usize = 800;
const WATCH_OVERHEAD: usize = 200;

pub type ConnectionId = u64;

/// The watched aspect of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum WatchAspect {
    /// Existence and data.
    Node,
    /// The child list.
    Children,
}

/// A watch event's type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum EventType {
    Created,
    Deleted,
    Data,
    Children,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WatchMode {
    Once,
    Persistent,
    /// Persistent and recursive.
    Recursive,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchEvent {
    pub change: EventType,
    pub path: Bytes,
}

/// One client's watches on a node, each with the revision that the client has seen.
#[derive(Clone, Copy, Default, Debug)]
struct Watch {
    /// Earliest and latest revisions at which a one-time watch was set. A change in between fires
    /// the first and leaves the last armed.
    one_shot: Option<(i64, i64)>,
    persistent: Option<i64>,
    recursive: Option<i64>,
}

impl Watch {
    fn add(&mut self, mode: WatchMode, seen_zxid: i64) {
        match mode {
            WatchMode::Once => {
                let (first, last) = self.one_shot.unwrap_or((seen_zxid, seen_zxid));
                self.one_shot = Some((first.min(seen_zxid), last.max(seen_zxid)));
            }
            WatchMode::Persistent => drop(self.persistent.get_or_insert(seen_zxid)),
            WatchMode::Recursive => drop(self.recursive.get_or_insert(seen_zxid)),
        }
    }

    fn has_mode(&self, mode: Option<WatchMode>) -> bool {
        match mode {
            Some(WatchMode::Once) => self.one_shot.is_some(),
            Some(WatchMode::Persistent) => self.persistent.is_some(),
            Some(WatchMode::Recursive) => self.recursive.is_some(),
            None => {
                self.one_shot.is_some() || self.persistent.is_some() || self.recursive.is_some()
            }
        }
    }

    fn remove(&mut self, mode: Option<WatchMode>) {
        match mode {
            Some(WatchMode::Once) => self.one_shot = None,
            Some(WatchMode::Persistent) => self.persistent = None,
            Some(WatchMode::Recursive) => self.recursive = None,
            None => *self = Watch::default(),
        }
    }

    /// Returns whether a change of the node at `revision` fires, consuming a one-time watch.
    fn trigger(&mut self, revision: i64) -> bool {
        let is_unseen =
            |seen_zxid: Option<i64>| seen_zxid.is_some_and(|seen_zxid| seen_zxid < revision);
        let fires_once = is_unseen(self.one_shot.map(|(first, _)| first));
        if fires_once {
            self.one_shot =
                self.one_shot.map(|(_, last)| (last, last)).filter(|(_, last)| *last >= revision);
        }
        fires_once || is_unseen(self.persistent) || is_unseen(self.recursive)
    }
}

/// Converts a key event to a watch event, with the parent whose child list changed, if any.
fn to_watch_event(event: &Event) -> Option<(WatchEvent, Option<Bytes>)> {
    let (parent, name) = znode_of_key(&event.kv.key)?;
    // Use the version, because one revision may both create and update a node.
    let is_new = event.kv.version == 1;
    let change = match (event.deleted, is_new) {
        (true, _) => EventType::Deleted,
        (false, true) => EventType::Created,
        (false, false) => EventType::Data,
    };
    if name.is_empty() {
        return Some((WatchEvent { change, path: Bytes::from_static(b"/") }, None));
    }
    let changed_parent = (change != EventType::Data).then(|| Bytes::copy_from_slice(parent));
    Some((WatchEvent { change, path: join_path(parent, name) }, changed_parent))
}

/// Returns the entries of `nodes` that a key event affects.
pub fn affected_nodes<'n>(
    event: &Event,
    nodes: &'n BTreeSet<(WatchAspect, Bytes)>,
) -> impl Iterator<Item = &'n (WatchAspect, Bytes)> + use<'n> {
    let (path, parent) =
        to_watch_event(event).map(|(watch_event, parent)| (watch_event.path, parent)).unzip();
    let affected = [
        path.clone().map(|path| (WatchAspect::Node, path)),
        path.map(|path| (WatchAspect::Children, path)),
        parent.flatten().map(|path| (WatchAspect::Children, path)),
    ];
    affected.into_iter().flatten().filter_map(|node| nodes.get(&node))
}

/// All watches of a server.
#[derive(Default)]
pub struct WatchTable {
    by_node: HashMap<(WatchAspect, Bytes), BTreeMap<ConnectionId, Watch>>,
    by_client: HashMap<ConnectionId, BTreeSet<(WatchAspect, Bytes)>>,
    /// Number of recursive watches. While it is 0, ancestors are not searched.
    recursive_count: usize,
    /// The total length of the paths that each client watches.
    path_bytes: HashMap<ConnectionId, usize>,
    /// Approximate memory for all watches.
    memory: usize,
}

impl WatchTable {
    /// Adds a watch for changes after revision `seen_zxid`.
    pub fn add(
        &mut self,
        client: ConnectionId,
        aspect: WatchAspect,
        path: &Bytes,
        mode: WatchMode,
        seen_zxid: i64,
    ) {
        // Copy, because the path is a slice of the request buffer.
        let node = (aspect, Bytes::copy_from_slice(path));
        if self.by_client.entry(client).or_default().insert(node.clone()) {
            *self.path_bytes.entry(client).or_default() += path.len();
            self.memory += WATCH_OVERHEAD + path.len();
        }
        if !self.by_node.contains_key(&node) {
            self.memory += NODE_OVERHEAD + path.len();
        }
        let watch = self.by_node.entry(node).or_default().entry(client).or_default();
        let was_recursive = watch.recursive.is_some();
        watch.add(mode, seen_zxid);
        self.recursive_count += usize::from(!was_recursive && watch.recursive.is_some());
    }

    /// Returns whether a client has a watch in this mode (`None` for any).
    pub fn has_watch(
        &self,
        client: ConnectionId,
        aspect: WatchAspect,
        path: &Bytes,
        mode: Option<WatchMode>,
    ) -> bool {
        let watch =
            self.by_node.get(&(aspect, path.clone())).and_then(|clients| clients.get(&client));
        watch.is_some_and(|watch| watch.has_mode(mode))
    }

    /// Removes a client's watch in this mode (`None` for all).
    pub fn remove_watch(
        &mut self,
        client: ConnectionId,
        aspect: WatchAspect,
        path: &Bytes,
        mode: Option<WatchMode>,
    ) {
        let node = (aspect, path.clone());
        let watch = self.by_node.get_mut(&node).and_then(|clients| clients.get_mut(&client));
        if let Some(watch) = watch {
            let was_recursive = watch.recursive.is_some();
            watch.remove(mode);
            self.recursive_count -= usize::from(was_recursive && watch.recursive.is_none());
            if !watch.has_mode(None) {
                self.remove_from_node(client, &node);
                self.by_client.entry(client).or_default().remove(&node);
            }
        }
    }

    fn remove_from_node(&mut self, client: ConnectionId, node: &(WatchAspect, Bytes)) {
        let Some(clients) = self.by_node.get_mut(node) else { return };
        let length = node.1.len();
        if clients.remove(&client).is_some() {
            self.path_bytes.entry(client).and_modify(|bytes| *bytes -= length);
            self.memory -= WATCH_OVERHEAD + length;
        }
        if clients.is_empty() {
            self.by_node.remove(node);
            self.memory -= NODE_OVERHEAD + length;
        }
    }

    /// Fails if a client has more than `count_max` watches, or if they take too much memory.
    pub fn check(&self, client: ConnectionId, count_max: usize) -> Result<(), Limit> {
        let count = self.count(client);
        let bytes = self.path_bytes.get(&client).copied().unwrap_or_default();
        Limit { name: "watches per connection", max: count_max }.check(count)?;
        WATCHED_BYTES.check(bytes)?;
        if count <= EXEMPT_WATCHES && bytes <= EXEMPT_WATCHED_BYTES {
            return Ok(());
        }
        WATCH_MEMORY.check(self.memory)
    }

    /// Returns a client's number of watches.
    pub fn count(&self, client: ConnectionId) -> usize {
        self.by_client.get(&client).map_or(0, BTreeSet::len)
    }

    /// Returns the total number of watches.
    pub fn len(&self) -> usize {
        self.by_client.values().map(BTreeSet::len).sum()
    }

    /// Removes all of a client's watches.
    pub fn remove_client(&mut self, client: ConnectionId) {
        for node in self.by_client.remove(&client).unwrap_or_default() {
            self.recursive_count -=
                usize::from(self.has_watch(client, node.0, &node.1, Some(WatchMode::Recursive)));
            self.remove_from_node(client, &node);
        }
        self.path_bytes.remove(&client);
    }

    /// Returns the watch events for one key event, in delivery order, with their recipients.
    pub fn dispatch(
        &mut self,
        revision: i64,
        event: &Event,
    ) -> Vec<(WatchEvent, BTreeSet<ConnectionId>)> {
        let Some((watch_event, parent)) = to_watch_event(event) else { return Vec::new() };
        let mut notified = self.fire(WatchAspect::Node, &watch_event.path, revision);
        self.notify_ancestors(&watch_event.path, revision, &mut notified);
        if watch_event.change == EventType::Deleted {
            // A client with both watch types gets one event.
            notified.append(&mut self.fire(WatchAspect::Children, &watch_event.path, revision));
        }
        let mut notifications = vec![(watch_event, notified)];
        if let Some(path) = parent {
            let notified = self.fire(WatchAspect::Children, &path, revision);
            notifications.push((WatchEvent { change: EventType::Children, path }, notified));
        }
        notifications.retain(|(_, notified)| !notified.is_empty());
        notifications
    }

    /// Adds the clients with recursive watches on ancestors of `path`.
    fn notify_ancestors(&self, path: &Bytes, revision: i64, notified: &mut BTreeSet<ConnectionId>) {
        let mut rest = &path[..];
        while self.recursive_count > 0
            && let Some((parent, _)) = split_path(rest)
        {
            let clients = self.by_node.get(&(WatchAspect::Node, Bytes::copy_from_slice(parent)));
            let is_unseen =
                |watch: &Watch| watch.recursive.is_some_and(|seen_zxid| seen_zxid < revision);
            let unseen = clients.into_iter().flatten().filter(|(_, watch)| is_unseen(watch));
            notified.extend(unseen.map(|(client, _)| *client));
            rest = parent;
        }
    }

    /// Fires a node's watches, removes spent ones, and returns the clients to notify.
    fn fire(&mut self, aspect: WatchAspect, path: &Bytes, revision: i64) -> BTreeSet<ConnectionId> {
        let node = (aspect, path.clone());
        let Some(clients) = self.by_node.get_mut(&node) else { return BTreeSet::new() };
        let notified = clients
            .iter_mut()
            .filter_map(|(client, watch)| watch.trigger(revision).then_some(*client));
        let notified: BTreeSet<ConnectionId> = notified.collect();
        let spent: Vec<ConnectionId> = clients
            .iter()
            .filter(|(_, watch)| !watch.has_mode(None))
            .map(|(client, _)| *client)
            .collect();
        for client in spent {
            self.remove_from_node(client, &node);
            if let Some(client_watches) = self.by_client.get_mut(&client) {
                client_watches.remove(&node);
            }
        }
        notified
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_state::{KeyValue, znode_key};

    fn event(path: &str, created: i64, revision: i64) -> Event {
        let key = znode_key(path.as_bytes());
        let version = if created == revision { 1 } else { 2 };
        let kv = KeyValue {
            key,
            create_revision: created,
            mod_revision: revision,
            version,
            ..KeyValue::default()
        };
        Event { deleted: created == 0, kv, prev: None }
    }

    fn deliver(
        watches: &mut WatchTable,
        revision: i64,
        event: &Event,
    ) -> Vec<(ConnectionId, EventType, String)> {
        let aspect = |(watch_event, clients): (WatchEvent, BTreeSet<ConnectionId>)| {
            let path = String::from_utf8_lossy(&watch_event.path).into_owned();
            clients.into_iter().map(move |client| (client, watch_event.change, path.clone()))
        };
        watches.dispatch(revision, event).into_iter().flat_map(aspect).collect()
    }

    #[test]
    fn watch_fires_once_and_only_for_newer_changes() {
        let mut watches = WatchTable::default();
        let a = Bytes::from_static(b"/a");
        watches.add(1, WatchAspect::Node, &a, WatchMode::Once, 5);
        watches.add(2, WatchAspect::Node, &a, WatchMode::Once, 7);
        assert_eq!(deliver(&mut watches, 5, &event("/a", 2, 5)), []);
        assert_eq!(
            deliver(&mut watches, 7, &event("/a", 2, 7)),
            [(1, EventType::Data, "/a".into())]
        );
        assert_eq!(
            deliver(&mut watches, 8, &event("/a", 2, 8)),
            [(2, EventType::Data, "/a".into())]
        );
        assert_eq!(deliver(&mut watches, 9, &event("/a", 2, 9)), []);
        assert_eq!(watches.len(), 0);
    }

    #[test]
    fn deletion_notifies_each_client_once_then_parent_watchers() {
        let mut watches = WatchTable::default();
        let (a, b) = (Bytes::from_static(b"/a"), Bytes::from_static(b"/a/b"));
        watches.add(1, WatchAspect::Node, &b, WatchMode::Once, 1);
        watches.add(1, WatchAspect::Children, &b, WatchMode::Once, 1);
        watches.add(2, WatchAspect::Children, &b, WatchMode::Once, 1);
        watches.add(1, WatchAspect::Children, &a, WatchMode::Once, 1);
        watches.add(3, WatchAspect::Node, &a, WatchMode::Once, 1);
        let deleted = |client| (client, EventType::Deleted, "/a/b".to_owned());
        let parents = (1, EventType::Children, "/a".to_owned());
        assert_eq!(
            deliver(&mut watches, 2, &event("/a/b", 0, 2)),
            [deleted(1), deleted(2), parents]
        );
        watches.add(4, WatchAspect::Children, &Bytes::from_static(b"/"), WatchMode::Once, 1);
        watches.remove_client(3);
        let nodes: BTreeSet<_> =
            [(WatchAspect::Children, a.clone()), (WatchAspect::Node, b.clone())].into();
        let aspect = |event| affected_nodes(&event, &nodes).cloned().collect::<Vec<_>>();
        assert_eq!(
            aspect(event("/a/b", 2, 3)),
            [(WatchAspect::Node, b.clone())],
            "only its data are new"
        );
        assert_eq!(aspect(event("/a/b", 0, 3)).len(), 2);
        assert_eq!(aspect(event("/a/c", 3, 3)), [(WatchAspect::Children, a.clone())]);
        assert_eq!(
            deliver(&mut watches, 3, &event("/c", 3, 3)),
            [(4, EventType::Children, "/".into())]
        );
        assert_eq!((watches.len(), watches.by_node.len()), (0, 0));
    }
    #[test]
    fn watch_set_twice_fires_again_after_second_revision() {
        let mut watches = WatchTable::default();
        let a = Bytes::from_static(b"/a");
        watches.add(1, WatchAspect::Node, &a, WatchMode::Once, 5);
        watches.add(1, WatchAspect::Node, &a, WatchMode::Once, 7);
        let data = || vec![(1, EventType::Data, "/a".to_owned())];
        assert_eq!(deliver(&mut watches, 6, &event("/a", 2, 6)), data());
        assert_eq!(deliver(&mut watches, 7, &event("/a", 2, 7)), []);
        assert_eq!(deliver(&mut watches, 8, &event("/a", 2, 8)), data());
        assert_eq!(watches.len(), 0);
    }

    #[test]
    fn persistent_and_recursive_watches_fire_repeatedly() {
        let mut watches = WatchTable::default();
        let root = Bytes::from_static(b"/");
        let a = Bytes::from_static(b"/a");
        for aspect in [WatchAspect::Node, WatchAspect::Children] {
            watches.add(1, aspect, &a, WatchMode::Persistent, 1);
        }
        watches.add(2, WatchAspect::Node, &root, WatchMode::Recursive, 1);
        watches.add(2, WatchAspect::Node, &a, WatchMode::Once, 1);
        let notification = |client, change, path: &str| (client, change, path.to_owned());
        for revision in [2, 3] {
            let child_event = notification(2, EventType::Created, "/a/b");
            let above = notification(1, EventType::Children, "/a");
            let event = event("/a/b", revision, revision);
            assert_eq!(deliver(&mut watches, revision, &event), [child_event, above]);
            let data_events =
                [notification(1, EventType::Data, "/a"), notification(2, EventType::Data, "/a")];
            assert_eq!(
                deliver(&mut watches, revision, &super::tests::event("/a", 1, revision)),
                data_events
            );
        }
        let delete_events =
            [notification(1, EventType::Deleted, "/a"), notification(2, EventType::Deleted, "/a")];
        assert_eq!(deliver(&mut watches, 4, &event("/a", 0, 4)), delete_events);
        assert!(watches.has_watch(1, WatchAspect::Children, &a, Some(WatchMode::Persistent)));
        assert!(
            !watches.has_watch(2, WatchAspect::Node, &a, None)
                && !watches.has_watch(2, WatchAspect::Node, &root, Some(WatchMode::Once))
        );
        watches.remove_watch(1, WatchAspect::Children, &a, None);
        watches.remove_watch(2, WatchAspect::Node, &root, Some(WatchMode::Once));
        assert_eq!((watches.len(), watches.recursive_count), (2, 1));
        watches.remove_client(1);
        watches.remove_watch(2, WatchAspect::Node, &root, Some(WatchMode::Recursive));
        assert_eq!((watches.len(), watches.recursive_count, watches.by_node.len()), (0, 0, 0));
        assert_eq!(watches.memory, 0);
    }

    #[test]
    fn limits_reject_heavy_clients_and_exempt_light_ones() {
        let mut watches = WatchTable::default();
        let long_path = Bytes::from(vec![b'x'; EXEMPT_WATCHED_BYTES + 1]);
        watches.add(1, WatchAspect::Node, &long_path, WatchMode::Once, 1);
        watches.add(2, WatchAspect::Node, &Bytes::from_static(b"/a"), WatchMode::Once, 1);
        assert_eq!(watches.check(1, 1), Ok(()));
        assert_eq!(watches.check(1, 0).map_err(|limit| limit.max), Err(0));
        // Simulate other clients using up the watch memory.
        watches.memory += WATCH_MEMORY.max;
        assert_eq!((watches.check(1, 1), watches.check(2, 1)), (Err(WATCH_MEMORY), Ok(())));
        watches.remove_client(1);
        assert_eq!(deliver(&mut watches, 2, &event("/a", 1, 2)).len(), 1);
        assert_eq!((watches.memory, watches.path_bytes[&2]), (WATCH_MEMORY.max, 0));
    }
}
