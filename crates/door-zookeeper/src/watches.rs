//! The watch table, which maps paths to one-time, persistent and recursive watches.
//!
//! **Invariants**
//! - A watch records the revision up to which its client has seen the node, and fires only for
//!   later ones.
//! - A one-time watch remains until it fires or its connection closes.
//! - A client gets one event per change, however many of its watches match.
//! - The table is a pure function of its inputs.

use crate::budget::{Limit, MODEST_WATCHED_BYTES, MODEST_WATCHES, WATCH_MEMORY, WATCHED_BYTES};
use bytes::Bytes;
use hashbrown::HashMap;
use std::collections::{BTreeMap, BTreeSet};
use synod_mvcc::{Event, join_path, split_path, znode_of_key};

/// Approximate memory for a watched znode, and for each client's watch on it, without the path.
const NODE_OVERHEAD: usize = 800;
const WATCH_OVERHEAD: usize = 200;

/// A connection ID.
pub type Client = u64;

/// The watched aspect of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Of {
    /// Existence and data.
    Node,
    /// The child list.
    Children,
}

/// A watch event's type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Change {
    Created,
    Deleted,
    Data,
    Children,
}

/// A watch's mode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    Once,
    /// Persistent.
    Always,
    /// Persistent and recursive.
    Below,
}

/// A watch event.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct News {
    pub change: Change,
    pub path: Bytes,
}

/// One client's watches on a node, each with the revision that the client has seen.
#[derive(Clone, Copy, Default, Debug)]
struct Watch {
    /// Earliest and latest revisions at which a one-time watch was set. A change in between fires
    /// the first and leaves the last armed.
    once: Option<(i64, i64)>,
    always: Option<i64>,
    below: Option<i64>,
}

impl Watch {
    fn add(&mut self, mode: Mode, seen: i64) {
        match mode {
            Mode::Once => {
                let (first, last) = self.once.unwrap_or((seen, seen));
                self.once = Some((first.min(seen), last.max(seen)));
            }
            Mode::Always => drop(self.always.get_or_insert(seen)),
            Mode::Below => drop(self.below.get_or_insert(seen)),
        }
    }

    fn has(&self, mode: Option<Mode>) -> bool {
        match mode {
            Some(Mode::Once) => self.once.is_some(),
            Some(Mode::Always) => self.always.is_some(),
            Some(Mode::Below) => self.below.is_some(),
            None => self.once.is_some() || self.always.is_some() || self.below.is_some(),
        }
    }

    fn remove(&mut self, mode: Option<Mode>) {
        match mode {
            Some(Mode::Once) => self.once = None,
            Some(Mode::Always) => self.always = None,
            Some(Mode::Below) => self.below = None,
            None => *self = Watch::default(),
        }
    }

    /// Returns whether a change of the node at `revision` fires, consuming a one-time watch.
    fn tell(&mut self, revision: i64) -> bool {
        let is_news = |seen: Option<i64>| seen.is_some_and(|seen| seen < revision);
        let once = is_news(self.once.map(|(first, _)| first));
        if once {
            self.once =
                self.once.map(|(_, last)| (last, last)).filter(|(_, last)| *last >= revision);
        }
        once || is_news(self.always) || is_news(self.below)
    }
}

/// Converts a key event to a watch event, with the parent whose child list changed, if any.
fn changed(event: &Event) -> Option<(News, Option<Bytes>)> {
    let (parent, name) = znode_of_key(&event.kv.key)?;
    // Use the version, because one revision may both create and update a node.
    let is_new = event.kv.version == 1;
    let change = match (event.deleted, is_new) {
        (true, _) => Change::Deleted,
        (false, true) => Change::Created,
        (false, false) => Change::Data,
    };
    if name.is_empty() {
        return Some((News { change, path: Bytes::from_static(b"/") }, None));
    }
    let above = (change != Change::Data).then(|| Bytes::copy_from_slice(parent));
    Some((News { change, path: join_path(parent, name) }, above))
}

/// Returns the entries of `nodes` that a key event affects.
pub fn concerned<'n>(
    event: &Event,
    nodes: &'n BTreeSet<(Of, Bytes)>,
) -> impl Iterator<Item = &'n (Of, Bytes)> + use<'n> {
    let (path, parent) = changed(event).map(|(news, parent)| (news.path, parent)).unzip();
    let all = [
        path.clone().map(|path| (Of::Node, path)),
        path.map(|path| (Of::Children, path)),
        parent.flatten().map(|path| (Of::Children, path)),
    ];
    all.into_iter().flatten().filter_map(|node| nodes.get(&node))
}

/// All watches of a server.
#[derive(Default)]
pub struct Watches {
    by_node: HashMap<(Of, Bytes), BTreeMap<Client, Watch>>,
    by_client: HashMap<Client, BTreeSet<(Of, Bytes)>>,
    /// Number of recursive watches. While it is 0, ancestors are not searched.
    below: usize,
    /// The total length of the paths that each client watches.
    path_bytes: HashMap<Client, usize>,
    /// Approximate memory for all watches.
    memory: usize,
}

impl Watches {
    /// Adds a watch for changes after revision `seen`.
    pub fn add(&mut self, client: Client, of: Of, path: &Bytes, mode: Mode, seen: i64) {
        // Copy, because the path is a slice of the request buffer.
        let node = (of, Bytes::copy_from_slice(path));
        if self.by_client.entry(client).or_default().insert(node.clone()) {
            *self.path_bytes.entry(client).or_default() += path.len();
            self.memory += WATCH_OVERHEAD + path.len();
        }
        if !self.by_node.contains_key(&node) {
            self.memory += NODE_OVERHEAD + path.len();
        }
        let watch = self.by_node.entry(node).or_default().entry(client).or_default();
        let was_below = watch.below.is_some();
        watch.add(mode, seen);
        self.below += usize::from(!was_below && watch.below.is_some());
    }

    /// Returns whether a client has a watch in this mode (`None` for any).
    pub fn has(&self, client: Client, of: Of, path: &Bytes, mode: Option<Mode>) -> bool {
        let watch = self.by_node.get(&(of, path.clone())).and_then(|clients| clients.get(&client));
        watch.is_some_and(|watch| watch.has(mode))
    }

    /// Removes a client's watch in this mode (`None` for all).
    pub fn end(&mut self, client: Client, of: Of, path: &Bytes, mode: Option<Mode>) {
        let node = (of, path.clone());
        let watch = self.by_node.get_mut(&node).and_then(|clients| clients.get_mut(&client));
        if let Some(watch) = watch {
            let was_below = watch.below.is_some();
            watch.remove(mode);
            self.below -= usize::from(was_below && watch.below.is_none());
            if !watch.has(None) {
                self.forget(client, &node);
                self.by_client.entry(client).or_default().remove(&node);
            }
        }
    }

    fn forget(&mut self, client: Client, node: &(Of, Bytes)) {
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
    pub fn check(&self, client: Client, count_max: usize) -> Result<(), Limit> {
        let count = self.count(client);
        let bytes = self.path_bytes.get(&client).copied().unwrap_or_default();
        Limit { name: "watches of a connection", max: count_max }.check(count)?;
        WATCHED_BYTES.check(bytes)?;
        if count <= MODEST_WATCHES && bytes <= MODEST_WATCHED_BYTES {
            return Ok(());
        }
        WATCH_MEMORY.check(self.memory)
    }

    /// Returns a client's number of watches.
    pub fn count(&self, client: Client) -> usize {
        self.by_client.get(&client).map_or(0, BTreeSet::len)
    }

    /// Returns the total number of watches.
    pub fn len(&self) -> usize {
        self.by_client.values().map(BTreeSet::len).sum()
    }

    /// Removes all of a client's watches.
    pub fn remove(&mut self, client: Client) {
        for node in self.by_client.remove(&client).unwrap_or_default() {
            self.below -= usize::from(self.has(client, node.0, &node.1, Some(Mode::Below)));
            self.forget(client, &node);
        }
        self.path_bytes.remove(&client);
    }

    /// Returns the watch events for one key event, in delivery order, with their recipients.
    pub fn tell(&mut self, revision: i64, event: &Event) -> Vec<(News, BTreeSet<Client>)> {
        let Some((news, parent)) = changed(event) else { return Vec::new() };
        let mut told = self.fire(Of::Node, &news.path, revision);
        self.tell_above(&news.path, revision, &mut told);
        if news.change == Change::Deleted {
            // A client with both watch types gets one event.
            told.append(&mut self.fire(Of::Children, &news.path, revision));
        }
        let mut all = vec![(news, told)];
        if let Some(path) = parent {
            let told = self.fire(Of::Children, &path, revision);
            all.push((News { change: Change::Children, path }, told));
        }
        all.retain(|(_, told)| !told.is_empty());
        all
    }

    /// Adds the clients with recursive watches on ancestors of `path`.
    fn tell_above(&self, path: &Bytes, revision: i64, told: &mut BTreeSet<Client>) {
        let mut rest = &path[..];
        while self.below > 0
            && let Some((parent, _)) = split_path(rest)
        {
            let clients = self.by_node.get(&(Of::Node, Bytes::copy_from_slice(parent)));
            let is_news = |watch: &Watch| watch.below.is_some_and(|seen| seen < revision);
            let all = clients.into_iter().flatten().filter(|(_, watch)| is_news(watch));
            told.extend(all.map(|(client, _)| *client));
            rest = parent;
        }
    }

    /// Fires a node's watches, removes spent ones, and returns the clients to notify.
    fn fire(&mut self, of: Of, path: &Bytes, revision: i64) -> BTreeSet<Client> {
        let node = (of, path.clone());
        let Some(clients) = self.by_node.get_mut(&node) else { return BTreeSet::new() };
        let told = clients
            .iter_mut()
            .filter_map(|(client, watch)| watch.tell(revision).then_some(*client));
        let told: BTreeSet<Client> = told.collect();
        let over: Vec<Client> = clients
            .iter()
            .filter(|(_, watch)| !watch.has(None))
            .map(|(client, _)| *client)
            .collect();
        for client in over {
            self.forget(client, &node);
            if let Some(own) = self.by_client.get_mut(&client) {
                own.remove(&node);
            }
        }
        told
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_mvcc::{KeyValue, znode_key};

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

    fn told(watches: &mut Watches, revision: i64, event: &Event) -> Vec<(Client, Change, String)> {
        let of = |(news, clients): (News, BTreeSet<Client>)| {
            let path = String::from_utf8_lossy(&news.path).into_owned();
            clients.into_iter().map(move |client| (client, news.change, path.clone()))
        };
        watches.tell(revision, event).into_iter().flat_map(of).collect()
    }

    #[test]
    fn a_watch_tells_once_and_only_of_what_is_new() {
        let mut watches = Watches::default();
        let a = Bytes::from_static(b"/a");
        watches.add(1, Of::Node, &a, Mode::Once, 5);
        watches.add(2, Of::Node, &a, Mode::Once, 7);
        assert_eq!(told(&mut watches, 5, &event("/a", 2, 5)), []);
        assert_eq!(told(&mut watches, 7, &event("/a", 2, 7)), [(1, Change::Data, "/a".into())]);
        assert_eq!(told(&mut watches, 8, &event("/a", 2, 8)), [(2, Change::Data, "/a".into())]);
        assert_eq!(told(&mut watches, 9, &event("/a", 2, 9)), []);
        assert_eq!(watches.len(), 0);
    }

    #[test]
    fn a_deletion_is_told_once_to_each_and_then_to_the_parents() {
        let mut watches = Watches::default();
        let (a, b) = (Bytes::from_static(b"/a"), Bytes::from_static(b"/a/b"));
        watches.add(1, Of::Node, &b, Mode::Once, 1);
        watches.add(1, Of::Children, &b, Mode::Once, 1);
        watches.add(2, Of::Children, &b, Mode::Once, 1);
        watches.add(1, Of::Children, &a, Mode::Once, 1);
        watches.add(3, Of::Node, &a, Mode::Once, 1);
        let gone = |client| (client, Change::Deleted, "/a/b".to_owned());
        let parents = (1, Change::Children, "/a".to_owned());
        assert_eq!(told(&mut watches, 2, &event("/a/b", 0, 2)), [gone(1), gone(2), parents]);
        watches.add(4, Of::Children, &Bytes::from_static(b"/"), Mode::Once, 1);
        watches.remove(3);
        let nodes: BTreeSet<_> = [(Of::Children, a.clone()), (Of::Node, b.clone())].into();
        let of = |event| concerned(&event, &nodes).cloned().collect::<Vec<_>>();
        assert_eq!(of(event("/a/b", 2, 3)), [(Of::Node, b.clone())], "only its data are new");
        assert_eq!(of(event("/a/b", 0, 3)).len(), 2);
        assert_eq!(of(event("/a/c", 3, 3)), [(Of::Children, a.clone())]);
        assert_eq!(told(&mut watches, 3, &event("/c", 3, 3)), [(4, Change::Children, "/".into())]);
        assert_eq!((watches.len(), watches.by_node.len()), (0, 0));
    }
    #[test]
    fn one_asked_for_twice_tells_of_what_is_new_to_the_second() {
        let (mut watches, a) = (Watches::default(), Bytes::from_static(b"/a"));
        watches.add(1, Of::Node, &a, Mode::Once, 5);
        watches.add(1, Of::Node, &a, Mode::Once, 7);
        let data = || vec![(1, Change::Data, "/a".to_owned())];
        assert_eq!(told(&mut watches, 6, &event("/a", 2, 6)), data());
        assert_eq!(told(&mut watches, 7, &event("/a", 2, 7)), []);
        assert_eq!(told(&mut watches, 8, &event("/a", 2, 8)), data());
        assert_eq!(watches.len(), 0);
    }

    #[test]
    fn some_tell_each_time_and_some_of_all_below() {
        let mut watches = Watches::default();
        let (root, a) = (Bytes::from_static(b"/"), Bytes::from_static(b"/a"));
        for of in [Of::Node, Of::Children] {
            watches.add(1, of, &a, Mode::Always, 1);
        }
        watches.add(2, Of::Node, &root, Mode::Below, 1);
        watches.add(2, Of::Node, &a, Mode::Once, 1);
        let is = |client, change, path: &str| (client, change, path.to_owned());
        for revision in [2, 3] {
            let below = is(2, Change::Created, "/a/b");
            let above = is(1, Change::Children, "/a");
            let event = event("/a/b", revision, revision);
            assert_eq!(told(&mut watches, revision, &event), [below, above]);
            let both = [is(1, Change::Data, "/a"), is(2, Change::Data, "/a")];
            assert_eq!(told(&mut watches, revision, &super::tests::event("/a", 1, revision)), both);
        }
        let gone = [is(1, Change::Deleted, "/a"), is(2, Change::Deleted, "/a")];
        assert_eq!(told(&mut watches, 4, &event("/a", 0, 4)), gone);
        assert!(watches.has(1, Of::Children, &a, Some(Mode::Always)));
        assert!(
            !watches.has(2, Of::Node, &a, None)
                && !watches.has(2, Of::Node, &root, Some(Mode::Once))
        );
        watches.end(1, Of::Children, &a, None);
        watches.end(2, Of::Node, &root, Some(Mode::Once));
        assert_eq!((watches.len(), watches.below), (2, 1));
        watches.remove(1);
        watches.end(2, Of::Node, &root, Some(Mode::Below));
        assert_eq!((watches.len(), watches.below, watches.by_node.len()), (0, 0, 0));
        assert_eq!(watches.memory, 0);
    }

    #[test]
    fn limits_stop_greedy_clients_and_spare_modest_ones() {
        let mut watches = Watches::default();
        let long = Bytes::from(vec![b'x'; MODEST_WATCHED_BYTES + 1]);
        watches.add(1, Of::Node, &long, Mode::Once, 1);
        watches.add(2, Of::Node, &Bytes::from_static(b"/a"), Mode::Once, 1);
        assert_eq!(watches.check(1, 1), Ok(()));
        assert_eq!(watches.check(1, 0).map_err(|limit| limit.max), Err(0));
        // As if other clients had taken it all.
        watches.memory += WATCH_MEMORY.max;
        assert_eq!((watches.check(1, 1), watches.check(2, 1)), (Err(WATCH_MEMORY), Ok(())));
        watches.remove(1);
        assert_eq!(told(&mut watches, 2, &event("/a", 1, 2)).len(), 1);
        assert_eq!((watches.memory, watches.path_bytes[&2]), (WATCH_MEMORY.max, 0));
    }
}
