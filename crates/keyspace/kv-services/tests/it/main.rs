//! Calls the services of an in-process member directly.

mod history;

use bytes::Bytes;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_consensus::Protocol;
use synod_kv_coordination::{InstanceRecord, Mode, ServiceMode};
use synod_kv_replica::CellLimits;
use synod_kv_runtime::{ClusterState, MemberConfig, MemberHandle, RestoreTarget};
use synod_kv_services::lock::AcquireRequest;
use synod_kv_services::registry::RegisterRequest;
use synod_kv_services::{
    AutoCompaction, Error, ErrorCode, Keyspace, LeaderJob, WriteCredentials, etcd_concurrency,
    file, lease, lock, registry, session,
};
use synod_kv_state::{DeleteRequest, KeyRange, Op, PutRequest, RangeRequest, TxnRequest};
use synod_testkit::scaled;
use tempfile::TempDir;
use tokio::task::JoinSet;

/// The timeout for every wait in these tests.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

struct Member {
    cell: Keyspace,
    _dir: TempDir,
}

/// Starts a single-member cluster and waits until the member is leader.
async fn start() -> Member {
    let dir = tempfile::tempdir().unwrap();
    let handle = synod_kv_runtime::start(config(dir.path())).await.unwrap();
    let cell = Keyspace::new(handle, 1 << 20);
    until(|| cell.handle().is_leader()).await;
    Member { cell, _dir: dir }
}

fn config(dir: &Path) -> MemberConfig {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let peer: SocketAddr = listener.local_addr().unwrap();
    drop(listener);
    let url = format!("http://{peer}");
    MemberConfig {
        name: "n1".into(),
        data_dir: dir.to_owned(),
        listen_peers: vec![peer],
        peer_urls: vec![url.clone()],
        client_urls: vec!["http://n1.invalid:1".into()],
        initial_cluster: vec![("n1".into(), url)],
        cluster_state: ClusterState::New,
        token: "test".into(),
        protocol: None,
        cell: CellLimits::default(),
        lease_ttl_min: 1,
        cache_bytes: 8 << 20,
        segment_bytes: 1 << 20,
        feed_bytes: 1 << 20,
        hash_check_interval_ms: 0,
        tls: None,
        rebuild: false,
    }
}

fn resident() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    statm.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok()).unwrap() * 4096
}

async fn until(is_so: impl Fn() -> bool) {
    let started = Instant::now();
    while !is_so() {
        assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "it is not so in time");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn open(cell: &Keyspace) -> i64 {
    let open = session::OpenRequest { ttl_s: 60, ..Default::default() };
    session::open(cell, open).await.unwrap().session
}

fn put(key: &'static str) -> Op {
    Op::Put(PutRequest { key: key.into(), value: "v".into(), ..PutRequest::default() })
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_errors_identify_their_cause() {
    let Member { cell, _dir } = start().await;
    let acquire =
        |session| AcquireRequest { name: "x".into(), session, ..AcquireRequest::default() };
    let refused = lock::acquire(&cell, acquire(0)).await.expect_err("no session");
    assert_eq!(refused.kind(), ErrorCode::InvalidArgument);
    let unknown = lock::acquire(&cell, acquire(7)).await.expect_err("no such session");
    assert_eq!(unknown, Error::NoSession(7));
    assert_eq!(unknown.to_string(), "synod: there is no session 7: it has ended or never existed");
    let one = open(&cell).await;
    let other = open(&cell).await;
    let acquired = lock::acquire(&cell, acquire(one)).await.expect("the lock is acquired");
    assert_eq!((acquired.sequencer.session, acquired.sequencer.mode), (one, Mode::Exclusive));
    let only_try = AcquireRequest { try_only: true, ..acquire(other) };
    let error = lock::acquire(&cell, only_try).await.expect_err("acquire fails");
    assert!(matches!(&error, Error::LockHeld(why) if why.contains("is held by")), "{error}");
    // A fenced write succeeds while the sequencer is valid.
    let credentials =
        || WriteCredentials { fence: Some(acquired.sequencer.clone()), writes_job_keys: false };
    cell.write(put("a"), credentials()).await.expect("the write is accepted");
    lock::release(&cell, &acquired.sequencer).await.expect("the lock is released");
    let stale = cell.write(put("a"), credentials()).await.expect_err("released");
    assert_eq!(stale, Error::StaleSequencer(acquired.sequencer.clone()));
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_cannot_write_reserved_keys() {
    let Member { cell, _dir } = start().await;
    let write = |op| cell.write(op, WriteCredentials::default());
    let delete_all = || {
        let range = KeyRange { key: Bytes::from_static(b"\0"), end: Bytes::from_static(b"\0") };
        Op::Delete(DeleteRequest { range, prev_kv: false })
    };
    write(put("a")).await.unwrap();
    write(delete_all()).await.expect("the write is accepted");
    for (key, why) in [("synod/session/1", "job APIs"), ("synod/file/x", "File API")] {
        let refused = write(put(key)).await.expect_err("reserved");
        assert!(
            refused.kind() == ErrorCode::InvalidArgument && refused.to_string().contains(why),
            "{refused}"
        );
    }
    open(&cell).await;
    let refused = write(delete_all()).await.expect_err("a session is there");
    assert!(
        refused.to_string().starts_with("synod: the range includes reserved keys"),
        "{refused}"
    );
    let set = file::SetRequest { path: "f".into(), ..Default::default() };
    file::set(&cell, set).await.unwrap();
    let refused = write(delete_all()).await.expect_err("a file is there");
    assert!(refused.to_string().starts_with("synod: the range includes files"), "{refused}");
    assert_eq!(refused.kind(), ErrorCode::FailedPrecondition);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_reads_service_registry_locally() {
    let Member { cell, _dir } = start().await;
    let mode = ServiceMode::ActiveActive;
    for (service, instance) in [("web", "a"), ("web", "b"), ("db", "a")] {
        let record = InstanceRecord {
            address: format!("{instance}:1"),
            mode,
            healthy: Some(true),
            active: true,
            ..InstanceRecord::default()
        };
        let service = service.to_owned();
        let instance = instance.to_owned();
        let register = RegisterRequest { service, instance, session: open(&cell).await, record };
        registry::register(&cell, register).await.unwrap();
    }
    let known = registry::list_local(cell.handle(), "web").unwrap();
    let names: Vec<_> = known.iter().map(|i| (&i.instance[..], i.is_active())).collect();
    assert_eq!(names, [("a", true), ("b", true)]);
    assert_eq!(registry::list_local(cell.handle(), "").unwrap().len(), 3);
    let health = registry::health(&cell, "web").await.unwrap();
    assert_eq!((health.active, health.healthy, health.instances), (2, 2, 2));
}

/// A leader job that finishes immediately.
struct Short;

impl LeaderJob for Short {
    const NAME: &'static str = "short";

    async fn lead(self: Arc<Self>, cell: MemberHandle) {
        assert!(cell.is_leader());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_runs_and_counts_background_jobs() {
    let Member { cell, _dir } = start().await;
    cell.jobs().add(Short);
    cell.jobs().add(AutoCompaction::new(1, 0).unwrap());
    let counts = cell.jobs().metrics();
    assert_eq!(
        Vec::from_iter(counts.keys().copied()),
        ["compaction", "containers", "settling", "short", "silences"]
    );
    until(|| counts["short"].starts.get() > 1).await;
    until(|| counts["silences"].running.get() == 1 && counts["silences"].starts.get() == 1).await;
    for _ in 0..3 {
        cell.write(put("a"), WriteCredentials::default()).await.unwrap();
    }
    let newest = cell.handle().published().revision();
    until(|| cell.handle().published().compacted() >= newest).await;
}

/// There are more waiters than the number of keys a command may scan before it is applied in the
/// background.
#[tokio::test(flavor = "multi_thread")]
async fn many_lock_waiters_use_bounded_memory() {
    let Member { cell, _dir } = start().await;
    let key_count = 2 * CellLimits::default().inline_keys_max;
    let before = resident();
    let mut tasks = JoinSet::new();
    for _ in 0..key_count {
        let cell = cell.clone();
        tasks.spawn(async move {
            let lease = lease::grant(&cell, 0, 60).await?.id;
            etcd_concurrency::lock(&cell, b"door", lease).await
        });
    }
    let started = Instant::now();
    loop {
        let queue = lock::describe(&cell, b"door").await.unwrap();
        assert!(queue.holders.len() <= 1);
        if queue.holders.len() + queue.waiters.len() == key_count {
            break;
        }
        assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "only {} wait", queue.waiters.len());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // A few KiB per waiter, plus the node's own overhead.
    let growth_mib = resident().saturating_sub(before) >> 20;
    assert!(growth_mib < 200, "{key_count} clients that wait take {growth_mib} MiB");
    for _ in 0..5 {
        let key = tasks.join_next().await.unwrap().unwrap().expect("the lock is held");
        etcd_concurrency::unlock(&cell, &key).await.expect("the lock is released");
    }
}

/// A partly restored snapshot must not start as a new cluster.
#[tokio::test]
async fn partly_restored_directory_refuses_to_start() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let target = || {
        let cluster = &config.initial_cluster;
        RestoreTarget::create(dir.path(), "n1", cluster, "test", Protocol::Raft).map(drop)
    };
    target().unwrap();
    let refused = synod_kv_runtime::start(config.clone()).await.err().unwrap();
    assert!(refused.to_string().contains("was not finished"), "{refused}");
    target().unwrap();
}

/// Few threads serve connections, so a large read must not run on one of them.
#[tokio::test]
async fn large_ranges_are_read_on_another_thread() {
    let Member { cell, _dir } = start().await;
    for from in (0..1_100).step_by(100) {
        let put = |i: i32| PutRequest { key: format!("k/{i:04}").into(), ..PutRequest::default() };
        let success = (from..from + 100).map(put).map(Op::Put).collect();
        let txn = TxnRequest { success, ..TxnRequest::default() };
        cell.write(Op::Txn(txn), WriteCredentials::default()).await.unwrap();
    }
    let thread = async |limit| {
        let range = KeyRange { key: "k/".into(), end: "k0".into() };
        let request = RangeRequest { range, limit, ..RangeRequest::default() };
        let found =
            cell.read_as(cell.handle().published(), request, |_, _| std::thread::current().id());
        found.await.unwrap()
    };
    let test_thread = std::thread::current().id();
    assert_eq!(thread(10).await, test_thread);
    assert_ne!(thread(0).await, test_thread);
}
