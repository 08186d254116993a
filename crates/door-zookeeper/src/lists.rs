//! The children of nodes that clients list, kept up to date by events.
//!
//! **Why**: everybody who queues for a lock lists its children, and the store passes over all that have
//! left the queue until it is compacted.
//!
//! **Invariants**
//! - A list is given out only for the `pzxid` that it stands for: each change of children has another.
//! - A pure function of what it is given.

use bytes::Bytes;
use hashbrown::HashMap;
use std::collections::BTreeSet;
use synod_mvcc::{Event, znode_of_key};

/// What all lists may take, about. Beyond it they are forgotten, and read again by whoever asks.
const BYTES_MAX: usize = 16 << 20;
/// Names of the longest list that is kept: events wait while one is copied.
const NAMES_MAX: usize = 10_000;
/// What a name or a path takes beside its bytes.
const OVERHEAD: usize = 64;

struct List {
    pzxid: i64,
    /// The revision at which it was read: earlier events are in it.
    read_at: i64,
    names: BTreeSet<Bytes>,
}

/// See the file's header.
#[derive(Default)]
pub struct Lists {
    by_path: HashMap<Bytes, List>,
    bytes: usize,
}

fn size(name: &[u8]) -> usize {
    name.len() + OVERHEAD
}

impl Lists {
    /// The names of a node's children when it had this `pzxid`, if they are known.
    pub fn get(&self, path: &[u8], pzxid: i64) -> Option<&BTreeSet<Bytes>> {
        self.by_path.get(path).filter(|list| list.pzxid == pzxid).map(|list| &list.names)
    }

    /// Keeps what was read at a revision. All events behind that have to be told.
    pub fn keep(&mut self, path: &[u8], pzxid: i64, read_at: i64, names: &[Bytes]) {
        self.forget(path);
        if names.len() > NAMES_MAX {
            return;
        }
        // Copies: these are pieces of requests and of the store's blocks.
        let names: BTreeSet<Bytes> =
            names.iter().map(|name| Bytes::copy_from_slice(name)).collect();
        self.bytes += size(path) + names.iter().map(|name| size(name)).sum::<usize>();
        self.by_path.insert(Bytes::copy_from_slice(path), List { pzxid, read_at, names });
        self.bound();
    }

    /// Takes note of an event, if it concerns a list (`only`: this one).
    pub fn tell(&mut self, revision: i64, event: &Event, only: Option<&[u8]>) {
        let Some((parent, name)) = znode_of_key(&event.kv.key) else { return };
        let Some(list) = self.by_path.get_mut(parent) else { return };
        // The root is no child of its own.
        if name.is_empty() || revision <= list.read_at || only.is_some_and(|only| only != parent) {
            return;
        }
        if event.deleted {
            self.bytes -= if list.names.remove(name) { size(name) } else { 0 };
        } else if event.kv.version == 1 {
            self.bytes +=
                if list.names.insert(Bytes::copy_from_slice(name)) { size(name) } else { 0 };
        } else {
            return;
        }
        list.pzxid = revision;
        if list.names.len() > NAMES_MAX {
            self.forget(parent);
        }
        self.bound();
    }

    fn forget(&mut self, path: &[u8]) {
        if let Some(list) = self.by_path.remove(path) {
            self.bytes -= size(path) + list.names.iter().map(|name| size(name)).sum::<usize>();
        }
    }

    fn bound(&mut self) {
        if self.bytes > BYTES_MAX {
            *self = Lists::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_mvcc::{KeyValue, znode_key};

    fn event(path: &str, version: i64) -> Event {
        let kv = KeyValue { key: znode_key(path.as_bytes()), version, ..KeyValue::default() };
        Event { deleted: version == 0, kv, prev: None }
    }

    fn names(lists: &Lists, pzxid: i64) -> Option<Vec<Bytes>> {
        lists.get(b"/q", pzxid).map(|names| names.iter().cloned().collect())
    }

    #[test]
    fn a_list_follows_its_children_and_stands_for_one_revision() {
        let mut lists = Lists::default();
        lists.keep(b"/q", 5, 7, &["a".into(), "b".into()]);
        // What it was read behind, data, grandchildren and others' children change nothing.
        for (revision, path, version) in [(4, "/q/gone", 1), (8, "/q/a", 2), (9, "/q/a/x", 1)] {
            lists.tell(revision, &event(path, version), None);
        }
        lists.tell(10, &event("/q/c", 1), Some(b"/other"));
        assert_eq!(names(&lists, 5), Some(vec!["a".into(), "b".into()]));
        lists.tell(10, &event("/q/c", 1), None);
        lists.tell(11, &event("/q/a", 0), None);
        assert_eq!((names(&lists, 5), names(&lists, 10)), (None, None));
        assert_eq!(names(&lists, 11), Some(vec!["b".into(), "c".into()]));
        lists.forget(b"/q");
        assert_eq!(lists.bytes, 0);
    }

    #[test]
    fn what_is_kept_is_bounded() {
        let mut lists = Lists::default();
        lists.keep(b"/q", 1, 1, &[]);
        for n in 0..=NAMES_MAX as i64 {
            assert!(lists.get(b"/q", 1 + n).is_some());
            lists.tell(2 + n, &event(&format!("/q/{n}"), 1), None);
        }
        assert_eq!((lists.by_path.len(), lists.bytes), (0, 0));
        let long = [Bytes::from(vec![b'x'; 10_000])];
        for n in 0..2_000 {
            lists.keep(format!("/{n}").as_bytes(), 1, 1, &long);
            assert!(lists.bytes <= BYTES_MAX);
        }
    }
}
