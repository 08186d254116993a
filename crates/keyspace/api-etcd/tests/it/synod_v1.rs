//! Sessions, locks and fenced writes over gRPC and JSON, and their interaction with etcd's locks.

use crate::common;

use common::{Node, Plan, start_three_nodes, until};
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::etcdserverpb::lease_client::LeaseClient;
use synod_api_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::lock_client::LockClient;
use synod_api_proto::synod::v1::service_client::ServiceClient;
use synod_api_proto::synod::v1::session_client::SessionClient;
use synod_api_proto::v3electionpb as v3;
use synod_api_proto::v3electionpb::election_client::ElectionClient;
use synod_api_proto::v3lockpb;
use synod_api_proto::v3lockpb::lock_client::LockClient as EtcdLockClient;
use synod_testkit::scaled;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

struct Clients {
    sessions: SessionClient<Channel>,
    locks: LockClient<Channel>,
    kv: KvClient<Channel>,
    leases: LeaseClient<Channel>,
    etcd: EtcdLockClient<Channel>,
    elections: ElectionClient<Channel>,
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
            sessions: SessionClient::new(channel.clone()),
            locks: LockClient::new(channel.clone()),
            kv: KvClient::new(channel.clone()),
            leases: LeaseClient::new(channel.clone()),
            etcd: EtcdLockClient::new(channel.clone()),
            elections: ElectionClient::new(channel),
            node,
            _plan: plan,
        }
    }

    async fn session(&mut self, name: &str, ttl_s: i64, lock_delay_s: i64) -> i64 {
        let open = v1::SessionOpenRequest { ttl_s, lock_delay_s, name: name.into(), within: 0 };
        self.sessions.open(open).await.unwrap().into_inner().session
    }

    async fn put(&mut self, value: &str, sequencer: &str) -> Result<(), Status> {
        let put = pb::PutRequest {
            key: "data".into(),
            value: value.to_owned().into(),
            ..Default::default()
        };
        let mut request = Request::new(put);
        request.metadata_mut().insert("synod-sequencer", sequencer.parse().unwrap());
        self.kv.put(request).await.map(drop)
    }

    async fn value(&mut self) -> String {
        let get = pb::RangeRequest { key: "data".into(), ..Default::default() };
        let found = self.kv.range(get).await.unwrap().into_inner().kvs;
        found.first().map_or(String::new(), |kv| String::from_utf8_lossy(&kv.value).into())
    }

    async fn revision(&mut self) -> i64 {
        let get = pb::RangeRequest { key: "data".into(), ..Default::default() };
        let header = self.kv.range(get).await.unwrap().into_inner().header;
        header.unwrap().revision
    }

    async fn is_good(&mut self, sequencer: &str) -> bool {
        let check = v1::LockCheckRequest { sequencer: sequencer.into() };
        self.locks.check(check).await.unwrap().into_inner().good
    }

    async fn release(&mut self, sequencer: &str) -> Result<(), Status> {
        let release = v1::LockReleaseRequest { sequencer: sequencer.into() };
        self.locks.release(release).await.map(drop)
    }
}

fn lock(session: i64) -> v1::LockAcquireRequest {
    v1::LockAcquireRequest { name: "jobs".into(), session, ..Default::default() }
}

fn shared_lock(session: i64) -> v1::LockAcquireRequest {
    v1::LockAcquireRequest { mode: v1::LockMode::Shared.into(), ..lock(session) }
}

fn assert_refused<T: std::fmt::Debug>(done: Result<T, Status>, code: Code, words: &str) {
    let status = done.expect_err(words);
    assert!(status.code() == code && status.message().contains(words), "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_wait_is_not_logged_as_slow_request() {
    let mut clients = Clients::open().await;
    let a = clients.session("first", 60, 0).await;
    let b = clients.session("second", 60, 0).await;
    let grant = clients.locks.acquire(lock(a)).await.expect("the lock is acquired").into_inner();
    let started = std::time::Instant::now();
    let timed_request = v1::LockAcquireRequest { wait_ms: 300, ..lock(b) };
    assert_refused(
        clients.locks.acquire(timed_request).await,
        Code::DeadlineExceeded,
        "waited 300 ms",
    );
    assert!(started.elapsed() > Duration::from_millis(250));
    clients.release(&grant.sequencer).await.expect("the lock is released");
    // Other requests may have been slow on a busy machine.
    let (_, events) = clients.node.http("GET", "/synod/events", "").await;
    assert!(!events.contains("/synod.v1.Lock/Acquire"), "{events}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_handover_fences_previous_holder() {
    let mut clients = Clients::open().await;
    let a = clients.session("first", 60, 0).await;
    let b = clients.session("second", 60, 0).await;
    let first = clients.locks.acquire(lock(a)).await.expect("the lock is acquired").into_inner();
    assert!(first.sequencer.starts_with(&format!("{}:exclusive:{a:x}:jobs", first.token)));
    assert_refused(
        clients.locks.acquire(v1::LockAcquireRequest { r#try: true, ..lock(b) }).await,
        Code::Aborted,
        "is held by first (session",
    );
    assert_refused(
        clients.locks.acquire(v1::LockAcquireRequest { wait_ms: 50, ..lock(b) }).await,
        Code::DeadlineExceeded,
        "waited 50 ms",
    );
    assert_refused(clients.locks.acquire(lock(a)).await, Code::AlreadyExists, "is already queued");
    clients.put("1", &first.sequencer).await.unwrap();

    let mut waiting = clients.locks.clone();
    let second = tokio::spawn(async move { waiting.acquire(lock(b)).await });
    let locks = &clients.locks;
    let described = async || {
        let describe = v1::LockDescribeRequest { name: "jobs".into() };
        locks.clone().describe(describe).await.unwrap().into_inner()
    };
    until("a waiter", || async { described().await.waiters.len() == 1 }).await;
    let seen = described().await;
    assert_eq!(
        (seen.holders[0].owner.as_str(), seen.waiters[0].owner.as_str()),
        ("first", "second")
    );
    assert!(seen.holders[0].held_ms > 0 && seen.waiters[0].held_ms == 0);
    clients.release(&first.sequencer).await.expect("the lock is released");
    let second = second.await.unwrap().expect("the lock is acquired").into_inner();
    assert!(second.token > first.token);
    assert!(!clients.is_good(&first.sequencer).await && clients.is_good(&second.sequencer).await);
    clients.put("2", &second.sequencer).await.unwrap();
    assert_refused(clients.put("3", &first.sequencer).await, Code::FailedPrecondition, "stale");
    assert_refused(clients.release(&first.sequencer).await, Code::FailedPrecondition, "stale");
    assert_refused(clients.put("3", "what").await, Code::InvalidArgument, "invalid sequencer");
    assert_eq!(clients.value().await, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn deletes_and_transactions_are_fenced_too() {
    let mut clients = Clients::open().await;
    let a = clients.session("", 60, 0).await;
    let grant =
        clients.locks.acquire(shared_lock(a)).await.expect("the lock is acquired").into_inner();
    let put = pb::PutRequest { key: "data".into(), value: "1".into(), ..Default::default() };
    let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
    let txn = pb::TxnRequest { success: vec![op], ..Default::default() };
    let with_sequencer = |sequencer: &str, message| {
        let mut request = Request::new(message);
        request.metadata_mut().insert("synod-sequencer", sequencer.parse().unwrap());
        request
    };
    let done = clients.kv.txn(with_sequencer(&grant.sequencer, txn.clone())).await.unwrap();
    let done = done.into_inner();
    assert!(done.succeeded && done.responses.len() == 1, "{done:?}");
    clients.release(&grant.sequencer).await.expect("the lock is released");
    assert_refused(
        clients.kv.txn(with_sequencer(&grant.sequencer, txn)).await,
        Code::FailedPrecondition,
        "stale",
    );
    let delete = pb::DeleteRangeRequest { key: "data".into(), ..Default::default() };
    let mut request = Request::new(delete);
    request.metadata_mut().insert("synod-sequencer", grant.sequencer.parse().unwrap());
    assert_refused(clients.kv.delete_range(request).await, Code::FailedPrecondition, "stale");
    assert_eq!(clients.value().await, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_and_native_locks_exclude_each_other() {
    let mut clients = Clients::open().await;
    let a = clients.session("ours", 60, 0).await;
    let etcd_lock = v3lockpb::LockRequest { name: "jobs".into(), lease: 0 };
    let etcd_lock = clients.etcd.lock(etcd_lock).await.expect("the lock is acquired").into_inner();
    assert_refused(
        clients.locks.acquire(v1::LockAcquireRequest { r#try: true, ..shared_lock(a) }).await,
        Code::Aborted,
        "is held by a client",
    );
    let unlock = v3lockpb::UnlockRequest { key: etcd_lock.key };
    clients.etcd.unlock(unlock).await.unwrap();
    let synod_lock =
        clients.locks.acquire(shared_lock(a)).await.expect("the lock is acquired").into_inner();
    let mut etcd = clients.etcd.clone();
    let lease = pb::LeaseGrantRequest { ttl: 60, id: 0 };
    let lease = clients.leases.lease_grant(lease).await.unwrap().into_inner().id;
    let waiting = tokio::spawn(async move {
        etcd.lock(v3lockpb::LockRequest { name: "jobs".into(), lease }).await
    });
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(!waiting.is_finished(), "an etcd client waits for shared holders");
    clients.release(&synod_lock.sequencer).await.expect("the lock is released");
    waiting.await.unwrap().expect("the lock is acquired");
    // A plain lease without a session can hold a lock too.
    assert_refused(
        clients.locks.acquire(v1::LockAcquireRequest { r#try: true, ..lock(a) }).await,
        Code::Aborted,
        &format!("session {lease:x}"),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_session_blocks_its_locks_for_lock_delay() {
    let mut clients = Clients::open().await;
    // The TTL runs from the opening of the session, so the measurement must start before it.
    let started = tokio::time::Instant::now();
    let a = clients.session("lost", 1, 2).await;
    let b = clients.session("next", 60, 0).await;
    let first = clients.locks.acquire(lock(a)).await.expect("the lock is acquired").into_inner();
    let next = clients.locks.acquire(lock(b)).await.expect("the lock is acquired").into_inner();
    let waited = started.elapsed();
    assert!(waited > Duration::from_millis(2_500), "{waited:?}");
    assert!(!clients.is_good(&first.sequencer).await && clients.is_good(&next.sequencer).await);
    assert_refused(clients.locks.acquire(lock(a)).await, Code::NotFound, "there is no session");
    // A released lock is free immediately.
    clients.release(&next.sequencer).await.expect("the lock is released");
    let c = clients.session("closed", 60, 30).await;
    clients.locks.acquire(lock(c)).await.expect("the lock is acquired");
    let close = v1::SessionCloseRequest { session: c };
    clients.sessions.close(close).await.unwrap();
    let close = v1::SessionCloseRequest { session: c };
    assert_refused(clients.sessions.close(close).await, Code::NotFound, "there is no session");
    let started = tokio::time::Instant::now();
    clients.locks.acquire(lock(b)).await.expect("the lock is acquired");
    assert!(started.elapsed() < scaled(Duration::from_secs(5)));
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_are_kept_alive_and_listed() {
    let mut clients = Clients::open().await;
    let a = clients.session("kept", 2, 3).await;
    let b = clients.session("left", 1, 0).await;
    let (tx, rx) = tokio::sync::mpsc::channel(4);
    let requests = tokio_stream::wrappers::ReceiverStream::new(rx);
    let mut answers = clients.sessions.keep_alive(requests).await.unwrap().into_inner();
    for _ in 0..8 {
        tx.send(v1::SessionKeepAliveRequest { session: a })
            .await
            .expect("the request stream is open");
        let answer = answers.message().await.unwrap().unwrap();
        assert_eq!((answer.session, answer.ttl_s), (a, 2));
        tokio::time::sleep(Duration::from_millis(400)).await;
    }
    tx.send(v1::SessionKeepAliveRequest { session: b }).await.expect("the request stream is open");
    let answer = answers.message().await.unwrap().unwrap();
    assert_eq!((answer.session, answer.ttl_s), (b, 0), "it is over");
    clients.locks.acquire(lock(a)).await.expect("the lock is acquired");
    let list = clients.sessions.list(v1::SessionListRequest::default()).await.unwrap();
    let list = list.into_inner().sessions;
    assert_eq!(list.len(), 1, "{list:?}");
    assert_eq!((list[0].name.as_str(), list[0].lock_delay_s, list[0].ttl_s), ("kept", 3, 2));
    assert!(list[0].left_ms > 0 && list[0].left_ms <= 2_000);
    assert_eq!(list[0].keys, [format!("jobs/{a:x}")]);
}

/// Many idle sessions must not fill the log.
#[tokio::test(flavor = "multi_thread")]
async fn non_urgent_renewals_share_a_log_entry() {
    const SESSIONS: usize = 50;
    let mut clients = Clients::open().await;
    let mut sessions = Vec::new();
    for _ in 0..SESSIONS {
        sessions.push(clients.session("", 60, 0).await);
    }
    let mut maintenance = MaintenanceClient::new(clients.node.channel().await);
    let mut index = async || {
        let status = maintenance.status(pb::StatusRequest {}).await.unwrap();
        status.into_inner().raft_index
    };
    let before = index().await;
    let renew = |session: i64| {
        let mut client = clients.sessions.clone();
        tokio::spawn(async move {
            let (tx, rx) = tokio::sync::mpsc::channel(1);
            tx.send(v1::SessionKeepAliveRequest { session })
                .await
                .expect("the request stream is open");
            let requests = tokio_stream::wrappers::ReceiverStream::new(rx);
            let mut answers = client.keep_alive(requests).await.unwrap().into_inner();
            let answer = answers.message().await.unwrap().unwrap();
            (answer.session, answer.ttl_s)
        })
    };
    let renewals: Vec<_> = sessions.iter().map(|s| renew(*s)).collect();
    for (session, renewal) in sessions.iter().zip(renewals) {
        assert_eq!(renewal.await.unwrap(), (*session, 60));
    }
    let entries = index().await - before;
    assert!(entries <= 10, "{entries} entries for {SESSIONS} renewals");
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_waiter_leaves_the_queue() {
    let mut clients = Clients::open().await;
    let a = clients.session("a", 60, 0).await;
    let b = clients.session("b", 60, 0).await;
    clients.locks.acquire(lock(a)).await.expect("the lock is acquired");
    let mut waiting = clients.locks.clone();
    let waiter = waiting.acquire(lock(b));
    assert!(tokio::time::timeout(Duration::from_millis(300), waiter).await.is_err());
    let locks = &clients.locks;
    let left = || async {
        let describe = v1::LockDescribeRequest { name: "jobs".into() };
        let seen = locks.clone().describe(describe).await.unwrap();
        seen.into_inner().waiters.is_empty()
    };
    until("the waiter to leave", left).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_and_fencing_work_over_json() {
    let clients = Clients::open().await;
    let node = &clients.node;
    let (code, opened) =
        node.post("/synod/v1/session/open", "", r#"{"ttl_s":60,"name":"curl"}"#).await;
    assert_eq!(code, 200, "{opened}");
    let session = opened.split("\"session\":\"").nth(1).and_then(|s| s.split('"').next());
    let session = session.unwrap().to_owned();
    let acquire = format!(r#"{{"name":"am9icw==","session":"{session}"}}"#);
    let (code, held) = node.post("/synod/v1/lock/acquire", "", &acquire).await;
    assert_eq!(code, 200, "{held}");
    let sequencer = held.split("\"sequencer\":\"").nth(1).and_then(|s| s.split('"').next());
    let sequencer = sequencer.unwrap().to_owned();
    let header = format!("synod-sequencer: {sequencer}\r\n");
    let put = r#"{"key":"ZGF0YQ==","value":"MQ=="}"#;
    let (code, text) = node.post("/v3/kv/put", &header, put).await;
    assert_eq!(code, 200, "{text}");
    let release = format!(r#"{{"sequencer":"{sequencer}"}}"#);
    let (code, text) = node.post("/synod/v1/lock/release", "", &release).await;
    assert_eq!(code, 200, "{text}");
    let (code, text) = node.post("/v3/kv/put", &header, put).await;
    assert!(code == 400 && text.contains("stale"), "{code} {text}");
    let (code, text) = node.post("/synod/v1/nothing", "", "{}").await;
    assert_eq!(code, 404, "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_acquire_resumes_only_its_own_attempt() {
    let mut clients = Clients::open().await;
    let a = clients.session("a", 60, 0).await;
    let numbered = |attempt| v1::LockAcquireRequest { attempt, ..lock(a) };
    let first =
        clients.locks.acquire(numbered(7)).await.expect("the lock is acquired").into_inner();
    let retried =
        clients.locks.acquire(numbered(7)).await.expect("the lock is acquired").into_inner();
    assert_eq!(retried.sequencer, first.sequencer);
    assert_refused(
        clients.locks.acquire(numbered(8)).await,
        Code::AlreadyExists,
        "is already queued",
    );
    assert_refused(
        clients.locks.acquire(numbered(0)).await,
        Code::AlreadyExists,
        "is already queued",
    );
    clients.release(&first.sequencer).await.expect("the lock is released");
    // A candidate's attempt number is stored separately from its value.
    let candidate = v1::LockAcquireRequest { value: "me".into(), ..numbered(9) };
    let first =
        clients.locks.acquire(candidate.clone()).await.expect("the lock is acquired").into_inner();
    let retried =
        clients.locks.acquire(candidate).await.expect("the lock is acquired").into_inner();
    assert_eq!(retried.sequencer, first.sequencer);
    clients.release(&first.sequencer).await.expect("the lock is released");
    let left = clients.sessions.list(v1::SessionListRequest::default()).await.unwrap();
    assert!(left.into_inner().sessions[0].keys.is_empty(), "nothing is left behind");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_holders_have_a_sequencer() {
    let mut clients = Clients::open().await;
    let a = clients.session("a", 1, 30).await;
    let b = clients.session("b", 60, 0).await;
    clients.locks.acquire(lock(a)).await.expect("the lock is acquired");
    let mut waiting = clients.locks.clone();
    let waiter = tokio::spawn(async move { waiting.acquire(lock(b)).await });
    let locks = &clients.locks;
    let described = async || {
        let describe = v1::LockDescribeRequest { name: "jobs".into() };
        locks.clone().describe(describe).await.unwrap().into_inner()
    };
    until("a waiter", || async { described().await.waiters.len() == 1 }).await;
    let seen = described().await;
    assert!(!seen.holders[0].sequencer.is_empty() && seen.waiters[0].sequencer.is_empty());
    until("the loss", || async { described().await.delays.len() == 1 }).await;
    let guard = described().await.delays[0].clone();
    assert!(guard.sequencer.is_empty() && guard.session == a);
    waiter.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_unlock_skips_the_lock_delay() {
    let mut clients = Clients::open().await;
    let a = clients.session("a", 60, 60).await;
    let b = clients.session("b", 60, 0).await;
    let grant = clients.locks.acquire(lock(a)).await.expect("the lock is acquired").into_inner();
    clients.etcd.unlock(v3lockpb::UnlockRequest { key: grant.key }).await.unwrap();
    let next = clients.locks.acquire(lock(b)).await.expect("the lock is acquired").into_inner();
    clients.release(&next.sequencer).await.expect("the lock is released");
    let reacquired =
        clients.locks.acquire(lock(a)).await.expect("the lock is acquired").into_inner();
    assert!(clients.is_good(&reacquired.sequencer).await);
}

/// A lease always has the same key in a queue. A waiter must not mistake the holder's next entry,
/// which is behind its own, for the entry it is waiting on.
#[tokio::test(flavor = "multi_thread")]
async fn immediate_reacquire_queues_behind_other_waiters() {
    let (_plans, nodes) = start_three_nodes().await;
    let mut tasks = tokio::task::JoinSet::new();
    for i in 0..24 {
        let channel = nodes[i % 3].channel().await;
        let lease = pb::LeaseGrantRequest { ttl: 60, id: 0 };
        let granted = LeaseClient::new(channel.clone()).lease_grant(lease).await;
        let lease = granted.unwrap().into_inner().id;
        tasks.spawn(async move {
            let mut etcd = EtcdLockClient::new(channel);
            for _ in 0..25 {
                let lock = v3lockpb::LockRequest { name: "jobs".into(), lease };
                let key = etcd.lock(lock).await.expect("the lock is acquired").into_inner().key;
                etcd.unlock(v3lockpb::UnlockRequest { key }).await.unwrap();
            }
        });
    }
    let join_all = tokio::time::timeout(scaled(Duration::from_secs(30)), tasks.join_all());
    join_all.await.expect("no timeout");
}

#[tokio::test(flavor = "multi_thread")]
async fn timed_out_wait_leaves_no_queue_entry() {
    let mut clients = Clients::open().await;
    let a = clients.session("a", 60, 0).await;
    let b = clients.session("b", 60, 60).await;
    for round in 0..20 {
        let grant =
            clients.locks.acquire(lock(a)).await.expect("the lock is acquired").into_inner();
        let mut waiting = clients.locks.clone();
        let wait_ms = 20;
        let waiter = tokio::spawn(async move {
            waiting.acquire(v1::LockAcquireRequest { wait_ms, ..lock(b) }).await
        });
        tokio::time::sleep(Duration::from_millis(10 + round % 12)).await;
        clients.release(&grant.sequencer).await.expect("the lock is released");
        match waiter.await.unwrap() {
            Ok(grant) => {
                clients.release(&grant.into_inner().sequencer).await.expect("the lock is released");
            }
            Err(e) => assert_eq!(e.code(), Code::DeadlineExceeded, "{e}"),
        }
        let describe = v1::LockDescribeRequest { name: "jobs".into() };
        let seen = clients.locks.describe(describe).await.unwrap().into_inner();
        assert!(seen.holders.is_empty() && seen.delays.is_empty(), "{seen:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reserved_names_and_unsupported_sequencers_are_refused() {
    let mut clients = Clients::open().await;
    let a = clients.session("a", 60, 0).await;
    for name in ["", "synod", "synod/session", "synod/session/1", "synod/service/x"] {
        let request = v1::LockAcquireRequest { name: name.into(), ..lock(a) };
        let reason = if name.is_empty() { "must have 1 to" } else { "reserved" };
        assert_refused(clients.locks.acquire(request).await, Code::InvalidArgument, reason);
        let describe = v1::LockDescribeRequest { name: name.into() };
        assert_refused(clients.locks.describe(describe).await, Code::InvalidArgument, reason);
    }
    // The etcd APIs, which otherwise accept any key, refuse them too.
    let record = format!("synod/session/{a:x}");
    for name in ["synod/session", &record, "synod/service/web", "synod/claim", "synod/file/x"] {
        let reserved_error = (Code::InvalidArgument, "reserved");
        let lock = v3lockpb::LockRequest { name: name.to_owned().into(), lease: a };
        assert_refused(clients.etcd.lock(lock).await, reserved_error.0, reserved_error.1);
        let unlock = v3lockpb::UnlockRequest { key: name.to_owned().into() };
        assert_refused(clients.etcd.unlock(unlock).await, reserved_error.0, reserved_error.1);
        let name = bytes::Bytes::from(name.to_owned());
        let campaign = v3::CampaignRequest { name: name.clone(), lease: a, value: "v".into() };
        assert_refused(
            clients.elections.campaign(campaign).await,
            reserved_error.0,
            reserved_error.1,
        );
        let leader = Some(v3::LeaderKey { name: name.clone(), key: name, rev: 1, lease: a });
        let proclaim = v3::ProclaimRequest { leader: leader.clone(), value: "v".into() };
        assert_refused(
            clients.elections.proclaim(proclaim).await,
            reserved_error.0,
            reserved_error.1,
        );
        let resign = v3::ResignRequest { leader };
        assert_refused(clients.elections.resign(resign).await, reserved_error.0, reserved_error.1);
    }
    assert_refused(
        clients.locks.acquire(lock(0)).await,
        Code::InvalidArgument,
        "a session is required",
    );
    let mut request = Request::new(pb::LeaseGrantRequest { ttl: 9, id: 0 });
    request.metadata_mut().insert("synod-sequencer", "5:shared:1f:x".parse().unwrap());
    assert_refused(
        clients.leases.lease_grant(request).await,
        Code::InvalidArgument,
        "does not support",
    );
    let mut request = Request::new(pb::RangeRequest { key: "x".into(), ..Default::default() });
    request.metadata_mut().insert("synod-sequencer", "5:shared:1f:x".parse().unwrap());
    assert_refused(clients.kv.range(request).await, Code::InvalidArgument, "does not support");
    let huge_ttl =
        v1::SessionOpenRequest { ttl_s: 9_000_000_000, lock_delay_s: 1, ..Default::default() };
    assert_refused(clients.sessions.open(huge_ttl).await, Code::OutOfRange, "too large lease TTL");
}

/// Plain writes cannot change Synod's internal keys, but etcd's lock calls work on them.
#[tokio::test]
async fn plain_writes_cannot_change_election_or_session_keys() {
    let mut clients = Clients::open().await;
    let holder = clients.session("holder", 60, 0).await;
    let leader_lock = v1::LockAcquireRequest { name: "synod/office/web".into(), ..lock(holder) };
    let grant =
        clients.locks.acquire(leader_lock).await.expect("the lock is acquired").into_inner();
    let delete = |key: &[u8], range_end: &[u8]| pb::DeleteRangeRequest {
        key: key.to_vec().into(),
        range_end: range_end.to_vec().into(),
        ..Default::default()
    };
    let session_key = format!("synod/session/{holder:x}");
    for key in [
        &grant.key[..],
        session_key.as_bytes(),
        b"synod/candidate/x/1",
        b"synod/claim/1/x",
        b"synod/service/web/a",
        b"synod/handover/web",
    ] {
        let put = pb::PutRequest { key: key.to_vec().into(), ..Default::default() };
        assert_refused(clients.kv.put(put.clone()).await, Code::InvalidArgument, "and job APIs");
        let done = clients.kv.delete_range(delete(key, b"")).await;
        assert_refused(done, Code::InvalidArgument, "and job APIs");
        let request = Some(pb::request_op::Request::RequestPut(put));
        let txn = pb::TxnRequest { failure: vec![pb::RequestOp { request }], ..Default::default() };
        assert_refused(clients.kv.txn(txn).await, Code::InvalidArgument, "and job APIs");
    }
    // Deleting all keys works only when nothing is held.
    let delete_all = || delete(b"\0", b"\0");
    let done = clients.kv.delete_range(delete_all()).await;
    assert_refused(done, Code::FailedPrecondition, "nothing was deleted");
    assert!(clients.is_good(&grant.sequencer).await);
    clients.put("fenced", &grant.sequencer).await.expect("the key is written");
    clients.release(&grant.sequencer).await.expect("the lock is released");
    // An etcd client joins the service's election queue.
    let etcds = v3lockpb::LockRequest { name: "synod/office/web".into(), lease: 0 };
    let key = clients.etcd.lock(etcds).await.expect("the lock is acquired").into_inner().key;
    let unlock = v3lockpb::UnlockRequest { key };
    clients.etcd.unlock(unlock).await.unwrap();
    let close = v1::SessionCloseRequest { session: holder };
    clients.sessions.close(close).await.unwrap();
    let deleted =
        clients.kv.delete_range(delete_all()).await.expect("the range is deleted").into_inner();
    assert_eq!((deleted.deleted, clients.value().await), (1, String::new()));
}

/// A sequencer includes the lock mode, and is invalid with any other mode.
#[tokio::test]
async fn sequencer_with_wrong_mode_is_rejected() {
    let mut clients = Clients::open().await;
    let holder = clients.session("holder", 60, 0).await;
    for (request, wrong) in [(lock(holder), "shared"), (shared_lock(holder), "exclusive")] {
        let grant =
            clients.locks.acquire(request).await.expect("the lock is acquired").into_inner();
        let right = if wrong == "shared" { "exclusive" } else { "shared" };
        let other = grant.sequencer.replace(right, wrong);
        assert_refused(clients.put("x", &other).await, Code::FailedPrecondition, "stale");
        assert!(!clients.is_good(&other).await && clients.is_good(&grant.sequencer).await);
        clients.put("y", &grant.sequencer).await.expect("the key is written");
        clients.release(&grant.sequencer).await.expect("the lock is released");
    }
}

/// Locks nested under a lock's name are not part of its queue, however many there are.
#[tokio::test]
async fn lock_ignores_many_nested_locks() {
    let mut clients = Clients::open().await;
    for page in 0..21 {
        let put = |n: usize| {
            // One lock with half of the keys, and many with one.
            let key = match n % 2 {
                0 => format!("big/0/{page:02}{n:04}"),
                _ => format!("big/1{page:02}{n:04}/a"),
            };
            let put = pb::PutRequest { key: key.into(), ..Default::default() };
            let request = Some(pb::request_op::Request::RequestPut(put));
            pb::RequestOp { request }
        };
        for some in 0..10 {
            let success = (some * 100..some * 100 + 100).map(put).collect();
            let txn = pb::TxnRequest { success, ..Default::default() };
            clients.kv.txn(txn).await.unwrap();
        }
    }
    let one = clients.session("one", 60, 0).await;
    let two = clients.session("two", 60, 0).await;
    let big = |session| v1::LockAcquireRequest { name: "big".into(), ..lock(session) };
    let grant = clients.locks.acquire(big(one)).await.expect("the lock is acquired").into_inner();
    assert!(clients.is_good(&grant.sequencer).await);
    let before = clients.revision().await;
    let tried = v1::LockAcquireRequest { r#try: true, ..big(two) };
    assert_refused(clients.locks.acquire(tried).await, Code::Aborted, "is held by one");
    assert_eq!(clients.revision().await, before, "a failed try-lock writes nothing");
    let describe = v1::LockDescribeRequest { name: "big".into() };
    let seen = clients.locks.describe(describe).await.unwrap().into_inner();
    assert_eq!((seen.holders.len(), seen.waiters.len()), (1, 0));
    assert_eq!(seen.holders[0].key, grant.key);
}

#[tokio::test]
async fn sessions_are_listed_page_by_page() {
    let mut clients = Clients::open().await;
    let mut opened = Vec::new();
    for n in 0..5 {
        opened.push(clients.session(&format!("s{n}"), 60, 0).await);
    }
    let mut listed = Vec::new();
    let mut after = 0;
    let mut pages = 0;
    loop {
        let page = v1::SessionListRequest { limit: 2, after };
        let found = clients.sessions.list(page).await.unwrap().into_inner();
        listed.extend(found.sessions.iter().map(|s| s.session));
        (after, pages) = (*listed.last().unwrap(), pages + 1);
        if !found.more {
            break;
        }
    }
    opened.sort();
    listed.sort();
    assert_eq!((listed, pages), (opened, 3));
}

#[tokio::test]
async fn instances_are_listed_page_by_page() {
    let mut clients = Clients::open().await;
    let mut services = ServiceClient::new(clients.node.channel().await);
    let mut registered = Vec::new();
    for (service, instance) in [("a", "1"), ("a", "2"), ("a-b", "1"), ("b", "1"), ("b", "2")] {
        let register = v1::ServiceRegisterRequest {
            service: service.into(),
            instance: instance.into(),
            session: clients.session(instance, 60, 0).await,
            ..Default::default()
        };
        services.register(register).await.unwrap();
        registered.push(format!("{service}/{instance}"));
    }
    let list = |service: &str, limit, after: &str| {
        let service = service.into();
        let after = after.into();
        let mut services = services.clone();
        async move {
            let page = v1::ServiceListRequest { service, limit, after };
            let found = services.list(page).await.unwrap().into_inner();
            let name = |i: v1::ServiceInstance| format!("{}/{}", i.service, i.instance);
            (found.instances.into_iter().map(name).collect::<Vec<_>>(), found.more)
        }
    };
    let mut listed = Vec::<String>::new();
    let mut more = true;
    while more {
        let after = listed.last().cloned().unwrap_or_default();
        let (page, has_more) = list("", 2, &after).await;
        assert!(page.len() <= 2);
        listed.extend(page);
        more = has_more;
    }
    registered.sort();
    assert_eq!(listed, registered);
    assert_eq!(list("b", 1, "a/1").await, (vec!["b/1".into()], true));
    assert_eq!(list("b", 1, "b/1").await, (vec!["b/2".into()], false));
}
