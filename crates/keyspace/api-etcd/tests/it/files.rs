//! Small files: reads, writes, ephemerals, events and caches, over gRPC and JSON.

use crate::common;

use common::{Node, Plan, until};
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::file_client::FileClient;
use synod_api_proto::synod::v1::file_event::Kind;
use synod_api_proto::synod::v1::lock_client::LockClient;
use synod_api_proto::synod::v1::session_client::SessionClient;
use synod_api_proto::v3electionpb as election;
use synod_api_proto::v3electionpb::election_client::ElectionClient;
use synod_api_proto::v3lockpb;
use synod_api_proto::v3lockpb::lock_client::LockClient as EtcdLockClient;
use synod_testkit::scaled;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

struct Clients {
    files: FileClient<Channel>,
    sessions: SessionClient<Channel>,
    locks: LockClient<Channel>,
    kv: KvClient<Channel>,
    channel: Channel,
    node: Node,
    _plan: Plan,
}

impl Clients {
    async fn open() -> Clients {
        let plan = Plan::single_node();
        let node = plan.start().await;
        node.ready().await;
        let channel = node.channel().await;
        Clients {
            files: FileClient::new(channel.clone()),
            sessions: SessionClient::new(channel.clone()),
            locks: LockClient::new(channel.clone()),
            kv: KvClient::new(channel.clone()),
            channel,
            node,
            _plan: plan,
        }
    }

    async fn session(&mut self, ttl_s: i64) -> i64 {
        let open = v1::SessionOpenRequest { ttl_s, ..Default::default() };
        self.sessions.open(open).await.unwrap().into_inner().session
    }

    async fn set(&mut self, path: &str, contents: &str) -> Result<v1::FileSetResponse, Status> {
        self.files.set(set(path, contents)).await.map(tonic::Response::into_inner)
    }

    async fn delete(&mut self, path: &str) -> Result<(), Status> {
        let delete = v1::FileDeleteRequest { path: path.into(), ..Default::default() };
        self.files.delete(delete).await.map(drop)
    }

    async fn get(&mut self, path: &str, cache_for: i64) -> v1::FileGetResponse {
        let get = v1::FileGetRequest { path: path.into(), cache_for, lock: true };
        self.files.get(get).await.unwrap().into_inner()
    }

    async fn list(&mut self, path: &str, cache_for: i64) -> (Vec<String>, i64) {
        let list = v1::FileListRequest { path: path.into(), cache_for, ..Default::default() };
        let found = self.files.list(list).await.unwrap().into_inner();
        (found.children.into_iter().map(|c| c.name).collect(), found.registered)
    }

    async fn release(&mut self, session: i64, path: &str, registered: i64) {
        let registration = v1::FileRegistration { path: path.into(), children: false, registered };
        let release = v1::FileReleaseRequest { session, registrations: vec![registration] };
        self.files.release(release).await.unwrap();
    }
}

fn set(path: &str, contents: &str) -> v1::FileSetRequest {
    let contents = contents.to_owned().into();
    v1::FileSetRequest { path: path.into(), contents, ..Default::default() }
}

fn assert_refused<T: std::fmt::Debug>(done: Result<T, Status>, code: Code, words: &str) {
    let status = done.expect_err(words);
    assert!(status.code() == code && status.message().contains(words), "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn files_are_written_read_listed_and_deleted() {
    let mut clients = Clients::open().await;
    assert_refused(clients.set("a/b", "x").await, Code::FailedPrecondition, "no node above");
    let response = clients.set("a", "1").await.expect("the file is written");
    assert!(response.created && response.generation > 0);
    clients
        .files
        .set(v1::FileSetRequest { parents: true, ..set("a/b/c", "deep") })
        .await
        .expect("the file is written");
    let node = clients.get("a/b/c", 0).await.node.unwrap();
    assert_eq!((&node.contents[..], node.acl_generation, node.session), (&b"deep"[..], 0, 0));
    // The expected CRC-32C (RFC 3720) was computed independently.
    clients.set("a", "123456789").await.expect("the file is written");
    let node = clients.get("a", 0).await.node.unwrap();
    assert_eq!((node.checksum, node.writes, node.instance), (0xe306_9283, 2, response.generation));
    assert!(node.generation > response.generation);
    assert_eq!(clients.list("", 0).await.0, ["a"]);
    assert_eq!(clients.list("a/b", 0).await.0, ["c"]);
    assert!(clients.list("nothing", 0).await.0.is_empty());
    assert_eq!(clients.get("nothing", 0).await.node, None);

    let stale = v1::FileSetRequest { generation: response.generation, ..set("a", "no") };
    assert_refused(clients.files.set(stale).await, Code::FailedPrecondition, "is of generation");
    let new = v1::FileSetRequest { absent: true, ..set("a", "no") };
    assert_refused(clients.files.set(new).await, Code::AlreadyExists, "is of generation");
    let valid_request = v1::FileSetRequest { generation: node.generation, ..set("a", "yes") };
    clients.files.set(valid_request).await.expect("the file is written");
    assert_refused(clients.delete("a").await, Code::FailedPrecondition, "has children");
    assert_refused(clients.delete("b").await, Code::NotFound, "there is no node");
    clients.delete("a/b/c").await.expect("the file is deleted");
    assert!(clients.list("a/b", 0).await.0.is_empty());

    let largest_value = "x".repeat(256 << 10);
    clients.set("big", &largest_value).await.expect("the file is written");
    assert_eq!(clients.get("big", 0).await.node.unwrap().contents.len(), 256 << 10);
    assert_refused(
        clients.set("big", &(largest_value + "x")).await,
        Code::InvalidArgument,
        "at most 262144",
    );
    for path in ["", "/a", "a/", "a//b", "a/../b", "synod/x"] {
        let reason = if path.is_empty() { "specify a path" } else { "invalid path" };
        assert_refused(clients.set(path, "").await, Code::InvalidArgument, reason);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ephemerals_expire_and_nodes_expose_their_locks() {
    let mut clients = Clients::open().await;
    let a = clients.session(60).await;
    let b = clients.session(1).await;
    clients.set("members", "").await.expect("the file is written");
    let ephemeral_set = |session| v1::FileSetRequest { session, ..set("members/b", "10.0.0.2") };
    clients.files.set(ephemeral_set(b)).await.expect("the file is written");
    assert_eq!(clients.get("members/b", 0).await.node.unwrap().session, b);
    assert_refused(
        clients.files.set(ephemeral_set(a)).await,
        Code::FailedPrecondition,
        &format!("session {b:x}"),
    );
    assert_refused(
        clients.set("members/b/x", "").await,
        Code::FailedPrecondition,
        "cannot have children",
    );
    let of_nobody = v1::FileSetRequest { session: 77, ..set("members/c", "") };
    assert_refused(clients.files.set(of_nobody).await, Code::NotFound, "there is no session");
    let acquire =
        v1::LockAcquireRequest { name: "members".into(), session: a, ..Default::default() };
    let grant = clients.locks.acquire(acquire).await.expect("the lock is acquired").into_inner();
    let node = clients.get("members", 0).await.node.unwrap();
    assert_eq!(node.lock_generation, grant.token);
    let fenced =
        v1::FileSetRequest { sequencer: grant.sequencer.clone(), ..set("members", "by a") };
    clients.files.set(fenced.clone()).await.expect("the file is written");
    let release = v1::LockReleaseRequest { sequencer: grant.sequencer };
    clients.locks.release(release).await.expect("the lock is released");
    assert_refused(
        clients.files.set(fenced).await,
        Code::FailedPrecondition,
        "the sequencer is stale",
    );
    assert_eq!(clients.get("members", 0).await.node.unwrap().lock_generation, 0);
    let files = clients.files.clone();
    until("the ephemeral node to be deleted", || {
        let list = v1::FileListRequest { path: "members".into(), ..Default::default() };
        let mut files = files.clone();
        async move { files.list(list).await.unwrap().into_inner().children.is_empty() }
    })
    .await;
}

#[tokio::test]
async fn names_are_listed_page_by_page() {
    let mut clients = Clients::open().await;
    clients.files.set(set("many", "")).await.expect("the file is written");
    for name in ["a", "b", "b1", "c", "d"] {
        clients.files.set(set(&format!("many/{name}"), "")).await.expect("the file is written");
    }
    let mut names = Vec::<String>::new();
    let mut pages = 0;
    loop {
        let after = names.last().cloned().unwrap_or_default();
        let list = v1::FileListRequest { path: "many".into(), limit: 2, after, cache_for: 0 };
        let found = clients.files.list(list).await.unwrap().into_inner();
        names.extend(found.children.into_iter().map(|c| c.name));
        pages += 1;
        if !found.more {
            break;
        }
    }
    assert_eq!((names.join(" "), pages), ("a b b1 c d".into(), 3));
    let cached = v1::FileListRequest { limit: 2, cache_for: 1, ..Default::default() };
    assert_refused(clients.files.list(cached).await, Code::InvalidArgument, "a partial listing");
}

/// Returns the next event, with a timeout.
async fn next(events: &mut Streaming<v1::FileEvent>) -> v1::FileEvent {
    let next = tokio::time::timeout(scaled(Duration::from_secs(10)), events.message());
    next.await.expect("no timeout").unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn events_report_node_child_and_lock_changes() {
    let mut clients = Clients::open().await;
    let a = clients.session(60).await;
    let b = clients.session(60).await;
    let first = clients.set("n", "1").await.expect("the file is written").generation;
    let events = v1::FileEventsRequest { path: "n".into() };
    let mut events = clients.files.events(events).await.unwrap().into_inner();
    let started = next(&mut events).await;
    assert_eq!((started.kind(), started.generation), (Kind::Begun, first));
    let second = clients.set("n", "2").await.expect("the file is written").generation;
    let changed = next(&mut events).await;
    assert_eq!((changed.kind(), changed.generation), (Kind::Changed, second));
    clients.set("n/x", "").await.expect("the file is written");
    let added = next(&mut events).await;
    assert_eq!((added.kind(), added.name.as_str()), (Kind::ChildAdded, "x"));
    clients.set("n/x", "1").await.expect("the file is written");
    assert_eq!(next(&mut events).await.kind(), Kind::ChildChanged);
    // Deeper descendants produce no events.
    clients.set("n/x/y", "").await.expect("the file is written");
    clients.delete("n/x/y").await.expect("the file is deleted");
    clients.delete("n/x").await.expect("the file is deleted");
    let removed = next(&mut events).await;
    assert_eq!((removed.kind(), removed.name.as_str()), (Kind::ChildRemoved, "x"));
    let lock = |session, owner: &str| v1::LockAcquireRequest {
        name: "n".into(),
        session,
        owner: owner.into(),
        ..Default::default()
    };
    let grant =
        clients.locks.acquire(lock(a, "first")).await.expect("the lock is acquired").into_inner();
    let lock_event = next(&mut events).await;
    assert_eq!((lock_event.kind(), lock_event.owner.as_str()), (Kind::LockAcquired, "first"));
    assert_eq!(lock_event.sequencer, grant.sequencer, "it can be checked without a call");
    let mut waiting = clients.locks.clone();
    let wait = tokio::spawn(async move { waiting.acquire(lock(b, "second")).await });
    let conflict = next(&mut events).await;
    assert_eq!((conflict.kind(), conflict.owner.as_str()), (Kind::LockConflict, "second"));
    let release = v1::LockReleaseRequest { sequencer: grant.sequencer };
    clients.locks.release(release).await.expect("the lock is released");
    let lock_event = next(&mut events).await;
    assert_eq!((lock_event.kind(), lock_event.owner.as_str()), (Kind::LockAcquired, "second"));
    wait.await.unwrap().expect("the lock is acquired");
    clients.delete("n").await.expect("the file is deleted");
    assert_eq!(next(&mut events).await.kind(), Kind::Deleted);
    clients.set("n", "").await.expect("the file is written");
    assert_eq!(next(&mut events).await.kind(), Kind::Created);
}

#[tokio::test(flavor = "multi_thread")]
async fn write_invalidates_caches_and_waits_for_them() {
    let mut clients = Clients::open().await;
    let a = clients.session(60).await;
    let b = clients.session(60).await;
    let invalidated = v1::FileInvalidationsRequest { session: a };
    let mut invalidated = clients.files.invalidations(invalidated).await.unwrap().into_inner();
    // The absence is cached.
    let absent = clients.get("n", a).await;
    assert!(absent.node.is_none() && absent.registered > 0);
    let mut files = clients.files.clone();
    let write = tokio::spawn(async move { files.set(set("n", "1")).await });
    let news = invalidated.message().await.unwrap().unwrap();
    let registration = news.registration.unwrap();
    assert_eq!((registration.path.as_str(), registration.children), ("n", false));
    assert_eq!(registration.registered, absent.registered);
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!write.is_finished(), "it waits");
    // Meanwhile reads succeed, but no new cache is registered.
    assert_eq!((clients.get("n", b).await.registered, clients.get("n", 0).await.node), (0, None));
    clients.release(a, "n", registration.registered).await;
    write.await.unwrap().unwrap();
    let existing = clients.get("n", b).await;
    assert!(existing.node.is_some() && existing.registered > 0);

    // A cached listing blocks changes to names, not to contents.
    let (names, registered) = clients.list("", a).await;
    assert!(names == ["n"] && registered > 0);
    clients.release(b, "n", existing.registered).await;
    clients.set("n", "2").await.expect("no name changes");
    let timed_set = v1::FileSetRequest { wait_ms: 300, ..set("m", "") };
    assert_refused(
        clients.files.set(timed_set).await,
        Code::DeadlineExceeded,
        "nothing was written",
    );
    assert_eq!((clients.get("m", 0).await.node, clients.list("", 0).await.0), (None, names));
    // A closed session blocks no writer, and its stream ends.
    let close = v1::SessionCloseRequest { session: a };
    clients.sessions.close(close).await.unwrap();
    clients.set("m", "").await.unwrap();
    let mut last = invalidated.message().await;
    while let Ok(Some(_)) = last {
        last = invalidated.message().await;
    }
    assert_refused(last, Code::NotFound, "there is no session");
    let (_, page) = clients.node.http("GET", "/metrics", "").await;
    let value = |name: &str| {
        let line = page.lines().find(|l| l.starts_with(name)).expect(name);
        line.rsplit(' ').next().and_then(|v| v.parse::<u64>().ok()).unwrap()
    };
    assert_eq!(value("synod_file_registrations_total"), 3);
    assert_eq!(value("synod_file_uncached_total"), 1);
    assert_eq!(value("synod_file_write_waits_total"), 2);
    assert_eq!(value("synod_file_write_waits_in_vain_total"), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn ephemerals_are_uncached_and_registrations_end_with_sessions() {
    let mut clients = Clients::open().await;
    let a = clients.session(60).await;
    let b = clients.session(1).await;
    clients
        .files
        .set(v1::FileSetRequest { session: a, ..set("e", "") })
        .await
        .expect("the file is written");
    assert_eq!(clients.get("e", b).await.registered, 0);
    assert_eq!(clients.list("", b).await.1, 0);
    assert!(clients.get("n", b).await.registered > 0);
    // Session b is not kept alive, so the write waits for it to expire.
    let started = std::time::Instant::now();
    clients.set("n", "").await.unwrap();
    assert!(started.elapsed() < scaled(Duration::from_secs(10)), "{:?}", started.elapsed());
    let expired_get = v1::FileGetRequest { path: "n".into(), cache_for: b, lock: false };
    assert_refused(clients.files.get(expired_get).await, Code::NotFound, "there is no session");
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_calls_cannot_modify_files() {
    let mut clients = Clients::open().await;
    let everything = pb::DeleteRangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..Default::default()
    };
    let put = |key: &str| pb::PutRequest { key: key.to_owned().into(), ..Default::default() };
    clients.kv.put(put("x")).await.unwrap();
    let deleted = clients.kv.delete_range(everything.clone()).await.expect("the range is deleted");
    assert!(deleted.into_inner().deleted >= 1);
    let a = clients.session(60).await;
    clients.set("n", "1").await.expect("the file is written");
    assert!(clients.get("n", a).await.registered > 0);
    let key = "synod/file/node/01/n";
    assert_refused(clients.kv.put(put(key)).await, Code::InvalidArgument, "File API");
    assert_refused(clients.kv.put(put("synod/file/x")).await, Code::InvalidArgument, "File API");
    for (from, end) in
        [("synod/file/", "synod/file0"), (key, ""), ("a", "t"), ("synod/file/z", "\0")]
    {
        let delete = pb::DeleteRangeRequest {
            key: from.to_owned().into(),
            range_end: end.to_owned().into(),
            ..Default::default()
        };
        let done = clients.kv.delete_range(delete.clone()).await;
        assert_refused(done, Code::FailedPrecondition, "nothing was deleted");
        let op = pb::request_op::Request::RequestDeleteRange(delete);
        let nested = pb::TxnRequest {
            failure: vec![pb::RequestOp { request: Some(op) }],
            ..Default::default()
        };
        let op = pb::request_op::Request::RequestTxn(nested);
        let txn = pb::TxnRequest {
            success: vec![pb::RequestOp { request: Some(op) }],
            ..Default::default()
        };
        assert_refused(clients.kv.txn(txn).await, Code::FailedPrecondition, "nothing was deleted");
    }
    let unrelated = pb::DeleteRangeRequest {
        key: "synod/file0".into(),
        range_end: "synod/g".into(),
        ..Default::default()
    };
    clients.kv.delete_range(unrelated).await.expect("the range holds no files");
    // Neither can etcd's lock and election calls.
    let mut etcd = EtcdLockClient::new(clients.channel.clone());
    let lock = v3lockpb::LockRequest { name: "synod/file/node/01".into(), lease: a };
    assert_refused(etcd.lock(lock).await, Code::InvalidArgument, "reserved");
    let unlock = v3lockpb::UnlockRequest { key: key.into() };
    assert_refused(etcd.unlock(unlock).await, Code::InvalidArgument, "reserved");
    let rev = clients.get("n", 0).await.node.unwrap().instance;
    let leader = election::LeaderKey { name: "n".into(), key: key.into(), rev, lease: 0 };
    let proclaim = election::ProclaimRequest { leader: Some(leader), value: "bad".into() };
    let mut elections = ElectionClient::new(clients.channel.clone());
    assert_refused(elections.proclaim(proclaim).await, Code::InvalidArgument, "reserved");
    assert_eq!(clients.get("n", 0).await.node.unwrap().contents, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn file_calls_work_over_json() {
    let clients = Clients::open().await;
    let node = &clients.node;
    let set = r#"{"path":"a/b","contents":"aGVsbG8=","parents":true}"#;
    let (code, text) = node.post("/synod/v1/file/set", "", set).await;
    assert!(code == 200 && text.contains("\"created\":true"), "{code} {text}");
    let (code, text) = node.post("/synod/v1/file/get", "", r#"{"path":"a/b"}"#).await;
    assert!(code == 200 && text.contains("\"contents\":\"aGVsbG8=\""), "{code} {text}");
    let (code, text) = node.post("/synod/v1/file/list", "", "{}").await;
    assert!(code == 200 && text.contains("\"name\":\"a\""), "{code} {text}");
    let (code, text) = node.post("/synod/v1/file/set", "", r#"{"path":"a","absent":true}"#).await;
    assert!(code == 409 && text.contains("already exists"), "{code} {text}");
    let (code, text) = node.post("/synod/v1/file/delete", "", r#"{"path":"a/b"}"#).await;
    assert_eq!(code, 200, "{text}");
    let (code, text) = node.post("/synod/v1/file/delete", "", r#"{"path":"a/b"}"#).await;
    assert!(code == 404 && text.contains("there is no node"), "{code} {text}");
}
