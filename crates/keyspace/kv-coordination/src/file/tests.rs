//! Tests of files, their caches and their writers.

use super::*;
use crate::tests::{Cell, queue_entry, sequencer};
use crate::{Mode, Sequencer, leave};
use bytes::Bytes;
use proptest::prelude::*;
use synod_kv_state::{KeyRange, KeyValue, RangeRequest, TxnRequest};

fn path(text: &str) -> FilePath {
    text.parse().expect(text)
}

fn set(file_path: &str, contents: &str) -> FileWrite {
    let change = FileChange::Set(contents.to_owned().into());
    FileWrite {
        path: path(file_path),
        change,
        expect: Expect::Anything,
        session: 0,
        sequencer: None,
    }
}

fn delete(file_path: &str) -> FileWrite {
    FileWrite { change: FileChange::Delete, ..set(file_path, "") }
}

impl Cell {
    fn read(&self, range: KeyRange) -> Vec<KeyValue> {
        let request = RangeRequest { range, ..RangeRequest::default() };
        self.state.reader().published().range(&request).unwrap().unwrap().kvs
    }

    /// Drives a writer until it needs external input.
    fn drive(&mut self, writer: &mut FileWriter) -> WriteStep {
        loop {
            match writer.next_step() {
                WriteStep::Run(txn) => {
                    let result = self.txn(txn);
                    writer.on_txn_result(&result, self.revision()).expect("an answer to it");
                }
                other => return other,
            }
        }
    }

    /// Runs a write that no cache blocks. Returns its generation.
    fn write(&mut self, write: FileWrite) -> Result<i64, WriteRejection> {
        // The writer must recover from a wrong guess.
        match self.drive(&mut FileWriter::new(write, self.revision() % 2 == 0)) {
            WriteStep::Done { revision, .. } => Ok(revision),
            WriteStep::Rejected(reason) => Err(reason),
            other => panic!("{other:?}"),
        }
    }

    fn node(&self, file_path: &str) -> Option<Node> {
        let kvs = self.read(CacheKey::contents(path(file_path)).range());
        kvs.first().map(|kv| Node::decode(kv).unwrap())
    }

    fn names(&self, file_path: &str) -> Vec<String> {
        let kvs = self.read(path(file_path).children());
        kvs.iter().filter_map(Child::of).map(|c| c.name).collect()
    }

    /// Reads an object and registers a cache for it. Returns the registration's revision, if any,
    /// and the data.
    fn register(&mut self, object: &CacheKey, session: i64) -> (Option<i64>, CachedValue) {
        let result = self.txn(register(object, session));
        let (done, found) = parse_registration(result).expect("an answer to it");
        let seen = parse_read(object, &found).expect("the result has the expected shape");
        (done.then(|| self.revision()), seen)
    }
}

#[test]
fn nodes_form_a_tree() {
    let mut cell = Cell::new();
    assert_eq!(cell.write(set("a/b", "x")), Err(WriteRejection::NoParent));
    let a = cell.write(set("a", "1")).expect("the write is accepted");
    cell.write(set("a/b", "x")).expect("the write is accepted");
    cell.write(set("a/c", "y")).expect("the write is accepted");
    cell.write(set("a/b/d", "z")).expect("the write is accepted");
    cell.write(set("ab", "")).expect("the write is accepted");
    assert_eq!(cell.names(""), ["a", "ab"]);
    assert_eq!(cell.names("a"), ["b", "c"]);
    assert_eq!((cell.names("a/b"), cell.names("a/c")), (vec!["d".into()], vec![]));
    assert_eq!(cell.write(delete("a/b")), Err(WriteRejection::HasChildren));
    cell.write(delete("a/b/d")).expect("the write is accepted");
    cell.write(delete("a/b")).expect("the write is accepted");
    assert_eq!(cell.write(delete("a/b")), Err(WriteRejection::Missing));
    let node = cell.node("a").unwrap();
    assert_eq!((&node.contents[..], node.instance, node.generation), (&b"1"[..], a, a));
    assert_eq!((node.writes, node.acl_generation, node.session), (1, 0, 0));
}

#[test]
fn generations_increase_and_support_conditional_writes() {
    let mut cell = Cell::new();
    let first = cell.write(set("a", "1")).expect("the write is accepted");
    let if_it_is =
        |generation| FileWrite { expect: Expect::Generation(generation), ..set("a", "2") };
    let second = cell.write(if_it_is(first)).expect("the write is accepted");
    assert!(second > first);
    assert_eq!(cell.write(if_it_is(first)), Err(WriteRejection::Generation(second)));
    let new = FileWrite { expect: Expect::Absent, ..set("a", "3") };
    assert_eq!(cell.write(new.clone()), Err(WriteRejection::Exists(second)));
    let stale_delete = FileWrite { expect: Expect::Generation(first), ..delete("a") };
    assert_eq!(cell.write(stale_delete), Err(WriteRejection::Generation(second)));
    cell.write(delete("a")).expect("the write is accepted");
    assert_eq!(cell.write(if_it_is(second)), Err(WriteRejection::Missing));
    let third = cell.write(new).expect("the write is accepted");
    assert!(third > second && cell.node("a").unwrap().instance == third);
}

#[test]
fn ephemeral_node_ends_with_session_and_has_no_children() {
    let mut cell = Cell::new();
    (1..=2).for_each(|id| cell.lease(id, 10));
    let session_write = |session, contents| FileWrite { session, ..set("a", contents) };
    cell.write(session_write(1, "x")).expect("the write is accepted");
    assert_eq!(cell.write(set("a/b", "")), Err(WriteRejection::EphemeralParent));
    assert_eq!(cell.write(session_write(2, "y")), Err(WriteRejection::OtherSession(1)));
    cell.write(session_write(1, "y")).expect("the write is accepted");
    cell.write(set("a", "z")).expect("the write is accepted");
    assert_eq!(cell.node("a").unwrap().session, 1, "whose it is stays");
    cell.pass(11, &[1]);
    assert_eq!(cell.node("a"), None);
    cell.write(set("a", "stays")).expect("the write is accepted");
    assert_eq!(cell.write(session_write(2, "y")), Err(WriteRejection::OtherSession(0)));
}

#[test]
fn write_with_stale_sequencer_is_refused() {
    let mut cell = Cell::new();
    cell.lease(1, 10);
    let entry = queue_entry(1, Mode::Exclusive);
    let (_, token) = cell.enter(&entry);
    let held_sequencer: Sequencer = sequencer(&entry, token);
    let fenced =
        |file_path| FileWrite { sequencer: Some(held_sequencer.clone()), ..set(file_path, "x") };
    cell.write(fenced("a")).expect("the write is accepted");
    cell.txn(leave(&entry, token));
    assert_eq!(cell.write(fenced("a")), Err(WriteRejection::Stale));
    assert_eq!(cell.write(fenced("b")), Err(WriteRejection::Stale));
    let fenced_delete = FileWrite { sequencer: Some(held_sequencer.clone()), ..delete("a") };
    assert_eq!(cell.write(fenced_delete), Err(WriteRejection::Stale));
}

#[test]
fn writer_waits_for_caches_of_changed_objects() {
    let mut cell = Cell::new();
    (1..=3).for_each(|id| cell.lease(id, 60));
    let names = CacheKey::children(path(""));
    let contents = CacheKey::contents(path("a"));
    // Cache the node's absence and a listing without it.
    let (absent, seen) = cell.register(&contents, 1);
    assert_eq!(seen, CachedValue::Node(None));
    let (empty, seen) = cell.register(&names, 2);
    assert_eq!(seen, CachedValue::Children(Vec::new()));
    let mut writer = FileWriter::new(set("a", "x"), true);
    assert_eq!(cell.drive(&mut writer), WriteStep::GrantLease);
    writer.on_lease_granted(3);
    assert_eq!(
        cell.drive(&mut writer),
        WriteStep::AwaitRelease(vec![contents.clone(), names.clone()])
    );
    let marks: Vec<_> =
        cell.read(mark_range()).iter().filter_map(|kv| parse_mark(&kv.key)).collect();
    assert_eq!(marks, [names.clone(), contents.clone()]);
    // While the writer waits, no new cache registers and nothing is written.
    assert_eq!(cell.register(&contents, 2), (None, CachedValue::Node(None)));
    writer.on_released();
    assert!(matches!(cell.drive(&mut writer), WriteStep::AwaitRelease(_)), "both are there still");
    let give = |object: &CacheKey, revision: Option<i64>| Registration {
        object: object.clone(),
        revision: revision.unwrap(),
    };
    cell.txn(release(1, &[give(&contents, absent)]));
    writer.on_released();
    assert_eq!(cell.drive(&mut writer), WriteStep::AwaitRelease(vec![names.clone()]));
    cell.txn(release(2, &[give(&names, empty)]));
    writer.on_released();
    let end = cell.drive(&mut writer);
    assert!(matches!(end, WriteStep::Done { names_changed: true, .. }), "{end:?}");
    assert!(cell.read(mark_range()).is_empty());
    assert!(matches!(cell.register(&contents, 1), (Some(_), CachedValue::Node(Some(_)))));
    // Overwriting the node waits only for caches of its contents.
    let (_, _) = cell.register(&names, 2);
    let mut writer = FileWriter::new(set("a", "y"), true);
    assert_eq!(cell.drive(&mut writer), WriteStep::GrantLease);
    writer.on_lease_granted(3);
    assert_eq!(cell.drive(&mut writer), WriteStep::AwaitRelease(vec![contents]));
}

#[test]
fn expired_session_does_not_block_writers() {
    let mut cell = Cell::new();
    (1..=2).for_each(|id| cell.lease(id, 10));
    cell.write(set("a", "x")).expect("the write is accepted");
    cell.register(&CacheKey::contents(path("a")), 1);
    let mut writer = FileWriter::new(set("a", "y"), true);
    assert_eq!(cell.drive(&mut writer), WriteStep::GrantLease);
    writer.on_lease_granted(2);
    assert!(matches!(cell.drive(&mut writer), WriteStep::AwaitRelease(_)));
    cell.pass(11, &[1]);
    writer.on_released();
    assert!(matches!(cell.drive(&mut writer), WriteStep::Done { names_changed: false, .. }));
}

#[test]
fn ephemeral_nodes_are_not_cached() {
    let mut cell = Cell::new();
    (1..=2).for_each(|id| cell.lease(id, 10));
    cell.write(FileWrite { session: 1, ..set("a", "x") }).expect("the write is accepted");
    assert_eq!(cell.register(&CacheKey::contents(path("a")), 2).0, None);
    assert_eq!(cell.register(&CacheKey::children(path("")), 2).0, None);
    cell.pass(11, &[1]);
    cell.lease(3, 10);
    assert!(cell.register(&CacheKey::children(path("")), 3).0.is_some());
}

#[test]
fn release_keeps_newer_registration() {
    let mut cell = Cell::new();
    cell.lease(1, 10);
    let object = CacheKey::contents(path("a"));
    let first = cell.register(&object, 1).0.unwrap();
    let second = cell.register(&object, 1).0.unwrap();
    let give = |revision| release(1, &[Registration { object: object.clone(), revision }]);
    cell.txn(give(first));
    assert_eq!(cell.read(object.registrations()).len(), 1);
    cell.txn(give(second));
    assert!(cell.read(object.registrations()).is_empty());
}

fn node(generation: i64) -> CachedValue {
    let contents = Bytes::from_static(b"x");
    let instance = generation;
    let writes = 1;
    let acl_generation = 0;
    let checksum = 0;
    let session = 0;
    CachedValue::Node(Some(Node {
        contents,
        instance,
        generation,
        writes,
        acl_generation,
        checksum,
        session,
    }))
}

#[test]
fn cache_serves_only_valid_entries() {
    let mut cache = FileCache::default();
    let object = CacheKey::contents(path("a"));
    assert_eq!(cache.get(&object, true), None);
    let fill = cache.begin_fill(object.clone());
    assert!(cache.finish_fill(fill, object.clone(), Some((7, node(3))), true).is_empty());
    assert_eq!(cache.get(&object, true), Some(&node(3)));
    // A writer invalidates the entry.
    let released = cache.invalidate(&object, 7);
    assert_eq!(released, Registration { object: object.clone(), revision: 7 });
    assert_eq!(cache.get(&object, true), None);
    // An invalidation arrives while a response is in flight.
    let fill = cache.begin_fill(object.clone());
    cache.invalidate(&object, 8);
    let released = cache.finish_fill(fill, object.clone(), Some((9, node(3))), true);
    assert_eq!(released, [Registration { object: object.clone(), revision: 9 }]);
    assert_eq!(cache.get(&object, true), None);
    // The session is in jeopardy, then recovers.
    let fill = cache.begin_fill(object.clone());
    cache.finish_fill(fill, object.clone(), Some((9, CachedValue::Node(None))), true);
    let late_fill = cache.begin_fill(object.clone());
    assert_eq!(cache.get(&object, true), Some(&CachedValue::Node(None)));
    assert_eq!(cache.get(&object, false), None);
    assert_eq!(cache.get(&object, true), None);
    assert_eq!(cache.finish_fill(late_fill, object.clone(), Some((10, node(3))), true).len(), 1);
    // The read was not registered.
    let fill = cache.begin_fill(object.clone());
    assert!(cache.finish_fill(fill, object.clone(), None, true).is_empty());
    assert_eq!(cache.get(&object, true), None);
    let stats = cache.stats();
    assert_eq!((stats.hits, stats.negative_hits, stats.misses), (2, 1, 6));
    assert_eq!((stats.invalidations, stats.flushes), (2, 1));
}

#[test]
fn cache_size_is_bounded() {
    let limits = CacheLimits { entries_max: 2, bytes_max: 100 };
    let mut cache = FileCache::new(limits);
    let objects = ["a", "b", "c"].map(|p| CacheKey::contents(path(p)));
    let put = |cache: &mut FileCache, n: usize| {
        let fill = cache.begin_fill(objects[n].clone());
        cache.finish_fill(fill, objects[n].clone(), Some((n as i64, node(1))), true)
    };
    assert!(put(&mut cache, 0).is_empty() && put(&mut cache, 1).is_empty());
    cache.get(&objects[0], true);
    let evicted = put(&mut cache, 2);
    assert_eq!(evicted, [Registration { object: objects[1].clone(), revision: 1 }]);
    assert_eq!(cache.forget(&objects[0]).map(|r| r.revision), Some(0));
    assert_eq!(cache.forget(&objects[0]), None);
}

#[test]
fn invalid_path_is_rejected_with_reason() {
    for (text, reason) in [
        ("/a", "empty component"),
        ("a/", "empty component"),
        ("a//b", "empty component"),
        ("a/../b", ". and .."),
        ("a\n", "control characters"),
        ("synod/x", "reserved"),
    ] {
        let e = text.parse::<FilePath>().expect_err(text).to_string();
        assert!(e.contains(reason), "{text:?}: {e}");
    }
    let long_name = "x".repeat(1_025);
    assert!(long_name.parse::<FilePath>().is_err() && "a/".repeat(64).parse::<FilePath>().is_err());
    assert_eq!(path("a/b").parent(), Some(path("a")));
    assert_eq!((path("a").parent(), path("").parent()), (Some(path("")), None));
}

/// Generates names that resemble encoded keys.
fn paths() -> impl Strategy<Value = String> {
    let name = "[a-c0-9%:]{1,3}";
    proptest::collection::vec(name, 0..4).prop_map(|names| names.join("/"))
}

proptest! {
    #[test]
    fn contents_survive_their_key(contents in proptest::collection::vec(any::<u8>(), 0..300)) {
        let value = Node::encode(&contents);
        let kv = KeyValue { value, mod_revision: 5, ..KeyValue::default() };
        let node = Node::decode(&kv).unwrap();
        prop_assert_eq!((&node.contents[..], node.generation), (&contents[..], 5));
    }

    #[test]
    fn damage_is_seen(
        contents in proptest::collection::vec(any::<u8>(), 0..300),
        index: prop::sample::Index,
        bit in 0..8u8,
    ) {
        let mut value = Node::encode(&contents).to_vec();
        let position = index.index(value.len());
        value[position] ^= 1u8 << bit;
        let kv = KeyValue { value: value.into(), ..KeyValue::default() };
        prop_assert!(Node::decode(&kv).is_err());
    }

    #[test]
    fn any_bytes_are_read_or_refused(value in proptest::collection::vec(any::<u8>(), 0..30)) {
        let kv = KeyValue { value: value.clone().into(), ..KeyValue::default() };
        let _ = Node::decode(&kv);
        let _ = FilePath::from_key(&value);
        let _ = parse_mark(&value);
    }

    /// No two objects share a key, and no object's keys lie in another's ranges.
    #[test]
    fn keys_belong_to_one_object(a in paths(), b in paths(), x in 1i64..99, y in 1i64..99) {
        let a = path(&a);
        let b = path(&b);
        let contains = |range: &KeyRange, key: &[u8]| if range.end.is_empty() {
range.key == key
} else {
key >= &range.key[..] && key < &range.end[..]
};
        for one in [CacheKey::contents(a.clone()), CacheKey::children(a.clone())] {
            prop_assert_eq!(parse_mark(&one.mark(x)), Some(one.clone()));
            for other in [CacheKey::contents(b.clone()), CacheKey::children(b.clone())] {
                let is_same = one == other;
                prop_assert_eq!(contains(&one.registrations(), &other.registration(y)), is_same);
                prop_assert_eq!(contains(&one.marks(), &other.mark(y)), is_same);
                let ours = one.registration(x);
                let theirs = other.registration(y);
                prop_assert_eq!(ours == theirs, is_same && x == y);
            }
        }
        if !b.is_root() {
            prop_assert_eq!(FilePath::from_key(&b.key()), Some(b.clone()));
            prop_assert_eq!(contains(&a.children(), &b.key()), b.parent() == Some(a.clone()));
        }
    }

    /// In any order of responses, invalidations and session jeopardy, the cache never serves an
    /// entry it has released.
    #[test]
    fn a_cache_never_tells_what_it_gave_up(steps in proptest::collection::vec(0..7u8, 1..60)) {
        let object = CacheKey::contents(path("a"));
        let mut cache = FileCache::default();
        // Fills in flight, and whether the entry was released since each began.
        let mut filling: Vec<(FillId, bool)> = Vec::new();
        let mut revision = 0;
        let mut may_notify = false;
        for step in steps {
            revision += 1;
            let give_up = |filling: &mut Vec<(FillId, bool)>| {
                filling.iter_mut().for_each(|f| f.1 = true);
                false
            };
            match step {
                0 | 1 => filling.push((cache.begin_fill(object.clone()), false)),
                2 | 3 if !filling.is_empty() => {
                    let (fill, overtaken) = filling.remove(0);
                    let answer = Some((revision, node(revision)));
                    let released = cache.finish_fill(fill, object.clone(), answer, true);
                    prop_assert_eq!(released.is_empty(), !overtaken);
                    may_notify |= !overtaken;
                }
                4 => {
                    cache.invalidate(&object, revision);
                    may_notify = give_up(&mut filling);
                }
                5 => {
                    cache.forget(&object);
                    may_notify = give_up(&mut filling);
                }
                6 => {
                    prop_assert_eq!(cache.get(&object, false), None);
                    may_notify = give_up(&mut filling);
                }
                _ => {}
            }
            prop_assert_eq!(cache.get(&object, true).is_some(), may_notify);
        }
    }
}

#[test]
fn comparison_detects_whether_any_file_exists() {
    let mut cell = Cell::new();
    let has_no_files = |cell: &mut Cell| {
        let txn = TxnRequest { compare: vec![no_files()], ..TxnRequest::default() };
        cell.txn(txn).succeeded
    };
    assert!(has_no_files(&mut cell));
    cell.write(set("a", "")).expect("the write is accepted");
    assert!(!has_no_files(&mut cell));
}
