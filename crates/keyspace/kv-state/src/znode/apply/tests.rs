//! Tests of the znode tree. Expected results are ZooKeeper's responses to the same requests.

use crate::znode::acl::*;
use crate::znode::layout::*;
use crate::{Command, Error, MemStore, Outcome, PutRequest, StateLimits, StateMachine};
use bytes::Bytes;
use proptest::prelude::*;
use std::collections::BTreeMap;

struct Tree {
    state: StateMachine<MemStore>,
    index: u64,
}

impl Tree {
    fn new() -> Tree {
        let state = StateMachine::open(MemStore::new(), StateLimits::default()).unwrap();
        Tree { state, index: 0 }
    }

    fn apply(&mut self, command: &Command) -> Result<Outcome, Error> {
        self.index += 1;
        let read = Command::decode(command.encode()).expect("what encodes decodes");
        assert_eq!(read, *command);
        let done = self.state.apply(self.index, 1, &read).unwrap();
        self.state.commit().unwrap();
        done
    }

    /// Creates a session and its record. Returns the record's revision.
    fn session(&mut self, id: i64) -> i64 {
        self.apply(&Command::LeaseGrant { id, ttl: 10, clock: 0 }).unwrap();
        self.attach(id)
    }

    fn attach(&mut self, id: i64) -> i64 {
        let key = znode_session_key(id);
        let put = PutRequest { key, lease: id, ..PutRequest::default() };
        self.apply(&Command::Put(put)).unwrap();
        self.state.revision()
    }

    fn write(
        &mut self,
        (session, session_revision): (i64, i64),
        requests: Vec<Vec<ZnodeOp>>,
    ) -> Result<Vec<ZnodeResponse>, Error> {
        let writes = ZnodeWrites { session, session_revision, at_ms: 1_000 + self.index, requests };
        match self.apply(&Command::Znodes(writes))? {
            Outcome::Znodes(answers) => Ok(answers),
            other => panic!("{other:?}"),
        }
    }

    fn write_one(&mut self, op: ZnodeOp) -> Result<ZnodeOpResult, ZnodeError> {
        let answers = self.write((0, 0), vec![vec![op]]).expect("nobody's session");
        let done = answers.into_iter().next().unwrap().result;
        done.map(|mut all| all.remove(0)).map_err(|(_, error)| error)
    }

    fn stat(&self, path: &str) -> Option<ZnodeStat> {
        let get = |key: Bytes| self.state.live(&key).unwrap().map(|l| l.kv);
        let counts = get(znode_counts_key(path.as_bytes()));
        let acl = get(znode_acl_key(path.as_bytes()));
        let acl = acl.map(|kv| StoredAcl::decode(kv.value).unwrap());
        get(znode_key(path.as_bytes())).map(|node| znode_stat(&node, counts.as_ref(), acl.as_ref()))
    }
}

fn create_with_acl(path: &'static str, mode: ZnodeMode, acl: Acl) -> ZnodeOp {
    let path = path.into();
    let data = Some("d".into());
    ZnodeOp::Create(NewZnode { path, data, mode, sequential: false, acl })
}

fn create_with_mode(path: &'static str, life: ZnodeMode) -> ZnodeOp {
    create_with_acl(path, life, Acl::default())
}

fn create(path: &'static str) -> ZnodeOp {
    create_with_mode(path, ZnodeMode::Persistent)
}

fn ephemeral(path: &'static str) -> ZnodeOp {
    create_with_mode(path, ZnodeMode::Ephemeral)
}

fn next(path: &'static str) -> ZnodeOp {
    let mode = ZnodeMode::Persistent;
    let acl = Acl::default();
    ZnodeOp::Create(NewZnode { path: path.into(), data: None, mode, sequential: true, acl })
}

fn delete(path: &'static str) -> ZnodeOp {
    ZnodeOp::Delete { path: path.into(), version: -1 }
}

#[test]
fn sequence_numbers_count_all_children_ever_created() {
    let mut tree = Tree::new();
    for op in [create("/q"), create("/q/plain"), delete("/q/plain")] {
        tree.write_one(op).unwrap();
    }
    for (prefix, path) in
        [("/q/n-", "/q/n-0000000001"), ("/q/", "/q/0000000002"), ("/q/m", "/q/m0000000003")]
    {
        match tree.write_one(next(prefix)) {
            Ok(ZnodeOpResult::Created(created, _)) => assert_eq!(created, path),
            other => panic!("{prefix}: {other:?}"),
        }
    }
    let stat = tree.stat("/q").unwrap();
    assert_eq!((stat.cversion, stat.children, stat.version), (5, 3, 0));
    assert_eq!(stat.pzxid, tree.state.revision());
}

#[test]
fn request_errors_match_zookeeper() {
    let mut tree = Tree::new();
    tree.write_one(create("/a")).unwrap();
    tree.write_one(create("/a/b")).unwrap();
    let set = |version| ZnodeOp::Set { path: "/a".into(), data: Some("x".into()), version };
    for (op, error) in [
        (create("/a"), ZnodeError::NodeExists),
        (create("/"), ZnodeError::NodeExists),
        (create("/x/y"), ZnodeError::NoNode),
        (delete("/a"), ZnodeError::NotEmpty),
        (delete("/x"), ZnodeError::NoNode),
        (delete("/"), ZnodeError::Root),
        (set(1), ZnodeError::BadVersion),
        (ZnodeOp::Check { path: "/a".into(), version: 7 }, ZnodeError::BadVersion),
    ] {
        let before = tree.state.revision();
        assert_eq!(tree.write_one(op.clone()), Err(error), "{op:?}");
        assert_eq!(tree.state.revision(), before, "nothing was written");
    }
    let Ok(ZnodeOpResult::Set(stat)) = tree.write_one(set(0)) else { panic!("it has version 0") };
    assert_eq!((stat.version, stat.data_length, stat.children), (1, 1, 1));
    assert!(stat.mtime > stat.ctime && stat.mzxid > stat.czxid && stat.pzxid < stat.mzxid);
}

#[test]
fn multi_is_atomic_and_sees_its_own_changes() {
    let mut tree = Tree::new();
    let valid_ops =
        vec![create("/a"), create("/a/b"), delete("/a/b"), create("/a/b"), next("/a/n")];
    let failing_ops = vec![create("/c"), delete("/a"), create("/d")];
    let answers = tree.write((0, 0), vec![valid_ops, failing_ops, vec![create("/e")]]).unwrap();
    assert_eq!(answers[0].result.as_ref().map(Vec::len), Ok(5));
    assert_eq!(answers[1].result, Err((1, ZnodeError::NotEmpty)));
    assert!(answers[2].result.is_ok() && answers[2].revision == answers[0].revision + 1);
    assert!(tree.stat("/c").is_none() && tree.stat("/d").is_none());
    let stat = tree.stat("/a").unwrap();
    // Three children were created and one was deleted.
    assert_eq!((stat.cversion, stat.children), (4, 2));
    assert!(tree.stat("/a/n0000000002").is_some());
}

#[test]
fn session_expiry_deletes_ephemerals_and_updates_parents() {
    let mut tree = Tree::new();
    tree.write_one(create("/a")).unwrap();
    let session = (7, tree.session(7));
    let nodes = vec![vec![ephemeral("/a/x")], vec![ephemeral("/a/y")], vec![create("/a/z")]];
    tree.write(session, nodes).expect("the session is alive");
    assert_eq!(tree.stat("/a/x").map(|stat| stat.owner), Some(7));
    let refused =
        tree.write(session, vec![vec![create("/a/x/below")]]).expect("the session is alive");
    assert_eq!(refused[0].result, Err((0, ZnodeError::EphemeralParent)));
    tree.apply(&Command::LeaseExpire { ids: vec![7], clock: 60_000 }).expect("its time is up");
    let stat = tree.stat("/a").expect("the znode still exists");
    assert_eq!((stat.children, stat.cversion, stat.pzxid), (1, 5, tree.state.revision()));
    assert!(tree.stat("/a/x").is_none() && tree.stat("/a/z").is_some());
    assert_eq!(tree.write(session, vec![vec![create("/late")]]), Err(Error::LeaseNotFound));
}

#[test]
fn late_write_from_earlier_connection_is_rejected() {
    let mut tree = Tree::new();
    let before = (7, tree.session(7));
    let now = (7, tree.attach(7));
    assert_eq!(tree.write(before, vec![vec![create("/a")]]), Err(Error::LeaseNotFound));
    assert!(tree.stat("/a").is_none());
    assert!(
        tree.write(now, vec![vec![create("/a")]]).expect("the session belongs to this connection")
            [0]
        .result
        .is_ok()
    );
}

#[test]
fn container_is_removable_after_its_last_child_is_deleted() {
    let mut tree = Tree::new();
    tree.write_one(create_with_mode("/c", ZnodeMode::Container)).unwrap();
    tree.write_one(create("/plain")).unwrap();
    let clear = |path: &'static str| ZnodeOp::DeleteContainer { path: path.into() };
    assert_eq!(tree.write_one(clear("/c")), Err(ZnodeError::NotEmptiedContainer), "it is new");
    tree.write_one(create("/c/child")).unwrap();
    assert_eq!(tree.write_one(clear("/c")), Err(ZnodeError::NotEmpty));
    for op in [delete("/c/child"), create("/plain/child"), delete("/plain/child")] {
        tree.write_one(op).unwrap();
    }
    tree.write_one(ZnodeOp::Set { path: "/c".into(), data: None, version: -1 }).unwrap();
    assert_eq!(tree.write_one(clear("/plain")), Err(ZnodeError::NotEmptiedContainer));
    assert_eq!(tree.write_one(clear("/c")), Ok(ZnodeOpResult::Done));
    assert!(tree.stat("/c").is_none() && tree.stat("/plain").is_some());
    // A new node with the same name is not a container.
    tree.write_one(create("/c")).unwrap();
    assert_eq!(tree.write_one(clear("/c")), Err(ZnodeError::NotEmptiedContainer));
}

#[test]
fn acl_controls_each_sessions_operations() {
    let mut tree = Tree::new();
    let id = |name: &'static str| AuthId { scheme: "digest".into(), id: name.into() };
    let ann = (7, tree.session(7));
    let bob = (8, tree.session(8));
    for (session, name) in [(7, "ann:x"), (8, "bob:y")] {
        let key = znode_ids_key(session);
        let value = encode_ids(&[id(name)]);
        let put = PutRequest { key, value, lease: session, ..PutRequest::default() };
        tree.apply(&Command::Put(put)).unwrap();
    }
    let acl = |perms| {
        let owner_entry = AclEntry { perms: perms::ALL, grantee: id("ann:x") };
        Acl(vec![owner_entry, AclEntry { perms, grantee: AuthId::ANYONE }])
    };
    let mut does = |caller, op: ZnodeOp| {
        let done =
            tree.write(caller, vec![vec![op]]).expect("the session is alive").remove(0).result;
        done.map(|mut all| all.remove(0)).map_err(|(_, error)| error)
    };
    does(ann, create_with_acl("/a", ZnodeMode::Persistent, acl(perms::READ))).unwrap();
    does(ann, create("/a/b")).unwrap();
    let set = || ZnodeOp::Set { path: "/a".into(), data: None, version: -1 };
    let set_acl = |perms, version| ZnodeOp::SetAcl { path: "/a".into(), acl: acl(perms), version };
    for op in [create("/a/c"), delete("/a/b"), set(), set_acl(perms::ALL, -1)] {
        assert_eq!(does(bob, op.clone()), Err(ZnodeError::NoAuth), "{op:?}");
    }
    let check = || ZnodeOp::Check { path: "/a".into(), version: 0 };
    does(bob, check()).expect("he may read");
    assert_eq!(does(ann, set_acl(perms::CREATE, 1)), Err(ZnodeError::BadVersion));
    let Ok(ZnodeOpResult::Set(stat)) = does(ann, set_acl(perms::CREATE, 0)) else { panic!("hers") };
    assert_eq!((stat.aversion, stat.version, stat.mzxid), (1, 0, stat.czxid));
    does(bob, create("/a/c")).expect("he may now");
    assert_eq!(does(bob, check()), Err(ZnodeError::NoAuth));
    // An ephemeral node's ACL is deleted with it.
    does(ann, create_with_acl("/mine", ZnodeMode::Ephemeral, acl(0))).unwrap();
    tree.apply(&Command::LeaseRevoke { id: 7 }).unwrap();
    tree.write(bob, vec![vec![create("/mine")], vec![set()]]).expect("the session is alive");
    assert_eq!(tree.stat("/mine").map(|stat| stat.aversion), Some(0));
    assert!(tree.state.live(&znode_acl_key(b"/mine")).unwrap().is_none());
}

#[test]
fn child_keys_form_one_range() {
    for path in ["/", "/a", "/a/b"] {
        let range = znode_children(path.as_bytes());
        let is_within = |path: &str| {
            let key = znode_key(path.as_bytes());
            key >= range.key && key < range.end
        };
        let child = String::from_utf8(join_path(path.as_bytes(), b"c").to_vec()).unwrap();
        assert!(is_within(&child) && is_within(&format!("{child}\u{7f}")), "{path}");
        assert!(!is_within(path) && !is_within(&format!("{child}/d")), "{path}");
        let (parent, name) = split_path(child.as_bytes()).expect("the path has a parent");
        assert_eq!((parent, name), (path.as_bytes(), &b"c"[..]));
        let key = znode_key(child.as_bytes());
        assert_eq!(znode_of_key(&key), Some((parent, name)));
    }
    assert_eq!(znode_session_of_key(&znode_session_key(0x1f)), Some(0x1f));
}

/// An action on the tree: a session's write, or the end of a session.
#[derive(Clone, Debug)]
enum Action {
    Write(Vec<(u8, usize)>, i64),
    /// The session ends, and a new one starts with the same ID.
    End(i64),
}

const PATHS: [&str; 7] = ["/a", "/b", "/a/c", "/a/d", "/a/c/e", "/b/f", "/b/f/g"];

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let ops = prop::collection::vec((0..6u8, 0..PATHS.len()), 1..4);
    let write = (ops, 1..4i64).prop_map(|(ops, session)| Action::Write(ops, session));
    prop::collection::vec(prop_oneof![9 => write, 1 => (1..4i64).prop_map(Action::End)], 1..80)
}

fn op_of((kind, index): (u8, usize)) -> ZnodeOp {
    let path = PATHS[index];
    match kind {
        0 | 1 => create(path),
        2 => ephemeral(path),
        3 => next(path),
        4 => ZnodeOp::Set { path: path.into(), data: None, version: -1 },
        _ => delete(path),
    }
}

/// Returns every node's stat by path.
fn all_nodes(tree: &Tree) -> BTreeMap<String, ZnodeStat> {
    let request = crate::RangeRequest { range: znode_range(), ..Default::default() };
    let found = tree.state.range(&request).unwrap().unwrap();
    let path = |kv: &crate::KeyValue| {
        let (parent, name) = znode_of_key(&kv.key).expect("a node's key");
        let path = if name.is_empty() { Bytes::from("/") } else { join_path(parent, name) };
        String::from_utf8(path.to_vec()).unwrap()
    };
    let paths = found.kvs.iter().map(path);
    paths.map(|path| (path.clone(), tree.stat(&path).unwrap())).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    /// Holds for any sequence of writes and session ends.
    #[test]
    fn each_node_has_a_parent_and_each_parent_knows_its_children(actions in actions()) {
        let mut tree = Tree::new();
        let mut sessions: BTreeMap<i64, i64> = (1..4).map(|id| (id, tree.session(id))).collect();
        for action in actions {
            match action {
                Action::Write(ops, session) => {
                    let request = ops.into_iter().map(op_of).collect();
                    let before = all_nodes(&tree);
                    let revision = tree.state.revision();
                    let answers = tree.write((session, sessions[&session]), vec![request]);
                    let refused = answers.expect("the session is alive")[0].result.is_err();
                    // The very first write initializes the tree.
                    if refused && !before.is_empty() {
                        prop_assert_eq!(all_nodes(&tree), before);
                        prop_assert_eq!(tree.state.revision(), revision);
                    }
                }
                Action::End(id) => {
                    tree.apply(&Command::LeaseRevoke { id }).unwrap();
                    prop_assert!(all_nodes(&tree).values().all(|stat| stat.owner != id));
                    sessions.insert(id, tree.session(id));
                }
            }
            let nodes = all_nodes(&tree);
            let mut children: BTreeMap<String, i32> = BTreeMap::new();
            for path in nodes.keys() {
                let Some((parent, _)) = split_path(path.as_bytes()) else { continue };
                let parent = String::from_utf8_lossy(parent).into_owned();
                prop_assert!(nodes.contains_key(&parent), "{} has no parent", path);
                prop_assert_eq!(nodes[&parent].owner, 0, "{} is below an ephemeral one", path);
                *children.entry(parent).or_default() += 1;
            }
            for (path, stat) in &nodes {
                let present = children.get(path).copied().unwrap_or_default();
                prop_assert_eq!(stat.children, present, "{}", path);
                // cversion is twice the children created, minus the children present.
                prop_assert_eq!((stat.cversion - present) % 2, 0);
                prop_assert!(stat.pzxid >= stat.czxid && stat.mzxid >= stat.czxid);
            }
        }
    }
}
