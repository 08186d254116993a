//! Three nodes take over a real etcd while a client writes to it.

use crate::common::shell::{run, synod, text, until};
use crate::common::{Cluster, Etcd, block_on, etcdctls};
use crate::snapshots::{Process, ctl, fill, pairs};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use synod_api_proto::etcdserverpb::{self as pb, auth_client::AuthClient, kv_client::KvClient};
use tonic::Request;
use tonic::transport::Channel;

const ROOT: [&str; 2] = ["--user", "root:root"];

fn lazily(address: &str) -> Channel {
    Channel::from_shared(format!("http://{address}")).unwrap().connect_lazy()
}

async fn token(channel: Channel) -> String {
    let request = pb::AuthenticateRequest { name: "root".into(), password: "root".into() };
    AuthClient::new(channel).authenticate(request).await.unwrap().into_inner().token
}

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

/// Overwrites and deletes keys, several per revision, until etcd rejects writes. Returns the last
/// acknowledged revision.
async fn write(channel: Channel, count: &AtomicU64) -> i64 {
    use pb::request_op::Request::{RequestDeleteRange, RequestPut};
    let token = token(channel.clone()).await;
    let mut last = 0;
    loop {
        let n = count.fetch_add(1, Ordering::Relaxed);
        let key = |n: u64| format!("many/{}", n % 4_000).into();
        let put = |key| pb::PutRequest { key, value: n.to_string().into(), ..Default::default() };
        let delete = pb::DeleteRangeRequest { key: key(3 * n + 2), ..Default::default() };
        let ops =
            [RequestDeleteRange(delete), RequestPut(put(key(3 * n))), RequestPut(put("n".into()))];
        let success = ops.map(|op| pb::RequestOp { request: Some(op) }).into();
        let txn = with_token(&token, pb::TxnRequest { success, ..Default::default() });
        match KvClient::new(channel.clone()).txn(txn).await {
            Ok(done) => last = done.into_inner().header.unwrap().revision,
            Err(e) if e.message().contains("corrupt") => return last,
            // The test changes users meanwhile. etcd has two messages for that.
            Err(e) => {
                let old = ["revision of auth store is old", "revision in header is old"];
                assert!(old.iter().any(|words| e.message().contains(words)), "{e}");
            }
        }
    }
}

fn follow(cluster: &Cluster, i: usize, etcd: &str) -> Process {
    let members: Vec<String> = (0..3).map(|i| format!("n{i}={}", cluster.peer_url(i))).collect();
    let node = &cluster.nodes[i];
    let log = cluster.dir().join(format!("follow{i}"));
    let child = synod(etcd, &["takeover", "follow", "--name", &node.name])
        .args(ROOT)
        .args(["--initial-cluster", &members.join(",")])
        .arg("--data-dir")
        .arg(&node.dir)
        .stdout(Stdio::null())
        .stderr(std::fs::File::create(&log).unwrap())
        .spawn();
    let follower = Process(child.unwrap());
    wait_for_copy_log(cluster, i, "in sync");
    follower
}

fn wait_for_copy_log(cluster: &Cluster, i: usize, words: &str) {
    let log = cluster.dir().join(format!("follow{i}"));
    until(words, || std::fs::read_to_string(&log).is_ok_and(|log| log.contains(words)));
}

fn is_running(process: &mut Process) -> bool {
    process.0.try_wait().unwrap().is_none()
}

/// Waits for the process to end, and returns whether it succeeded.
fn succeeds(process: &mut Process) -> bool {
    until("a process to end", || !is_running(process));
    process.0.wait().unwrap().success()
}

#[test]
fn takeover_from_etcd_loses_no_writes() {
    let etcd = Etcd::start();
    let mut cluster = Cluster::prepare(3, &[]);
    let etcd_endpoint = format!("127.0.0.1:{}", etcd.client);
    let lease = fill(etcd.channel(), &etcd_endpoint);
    let as_root = |endpoints: &str, step: &str| {
        ctl(endpoints, &ROOT.into_iter().chain(step.split(' ')).collect::<Vec<_>>())
    };
    ctl(&etcd_endpoint, &["user", "grant-role", "root", "root"]);
    ctl(&etcd_endpoint, &["auth", "enable"]);
    let count = AtomicU64::new(0);
    let (last, mut followers) = std::thread::scope(|scope| {
        let writer =
            scope.spawn(|| block_on(async { write(lazily(&etcd_endpoint), &count).await }));
        let switch = Switch(&etcd_endpoint);
        // Each follower starts at a different revision, with a different set of users.
        let followers = ["user add bob:bob", "user grant-role bob app", "lease grant 900"];
        let followers = followers.into_iter().enumerate().map(|(i, step)| {
            let follower = follow(&cluster, i, &etcd_endpoint);
            let before = count.load(Ordering::Relaxed);
            as_root(&etcd_endpoint, step);
            until("more writes", || count.load(Ordering::Relaxed) > before + 100);
            follower
        });
        let followers: Vec<Process> = followers.collect();
        drop(switch);
        (writer.join().expect("the task does not panic"), followers)
    });
    // This etcd is needed for the comparison and nobody renews its leases, so the operator's
    // confirmation stands in for stopping it.
    for (i, follower) in followers.iter_mut().enumerate() {
        wait_for_copy_log(&cluster, i, "stop etcd");
        let confirm = format!("kill -USR1 {}", follower.0.id());
        assert!(Command::new("sh").args(["-c", &confirm]).status().expect("sh runs").success());
        assert!(succeeds(follower));
    }
    (0..3).for_each(|i| cluster.spawn(i));
    until("three nodes", || (0..3).all(|i| cluster.log(i).contains("ready to serve client")));
    let before = pairs(&etcd_endpoint, &ROOT);
    let leases = |endpoints: &str| {
        let mut ids: Vec<String> =
            as_root(endpoints, "lease list").lines().map(Into::into).collect();
        ids.sort();
        ids
    };
    let token = block_on(async { token(cluster.channel(0)).await });
    let mut hashes = Vec::new();
    for i in 0..3 {
        let synod_endpoint = cluster.endpoint(i);
        assert_eq!(pairs(&synod_endpoint, &ROOT), before);
        assert_eq!(leases(&synod_endpoint), leases(&etcd_endpoint));
        assert!(
            as_root(&synod_endpoint, &format!("lease timetolive {lease} --keys")).contains("[k/0]")
        );
        assert!(ctl(&synod_endpoint, &["--user", "bob:bob", "get", "k/1"]).contains("second"));
        let get = with_token(&token, pb::RangeRequest { key: "n".into(), ..Default::default() });
        let found = block_on(async { cluster.kv(i).range(get).await })
            .expect("the token is valid on every member");
        assert_eq!(found.into_inner().kvs[0].mod_revision, last);
        hashes.push(
            as_root(&synod_endpoint, "endpoint hashkv").split(", ").nth(1).map(str::to_owned),
        );
    }
    // Rolling back to etcd works until Synod accepts a write. After compaction, etcd has the same
    // hash.
    as_root(&etcd_endpoint, "alarm disarm");
    as_root(&etcd_endpoint, &format!("compaction {last} --physical"));
    for endpoints in [&etcd_endpoint, &cluster.endpoint(1)] {
        as_root(endpoints, "put next 1");
    }
    assert_eq!(pairs(&cluster.endpoint(2), &ROOT), pairs(&etcd_endpoint, &ROOT));
    let hash = |endpoints: &str| {
        as_root(endpoints, "endpoint hashkv").split(", ").nth(1).map(str::to_owned)
    };
    assert_eq!(hash(&cluster.endpoint(1)), hash(&etcd_endpoint));
    assert!(hashes.iter().all(|hash| hash.is_some() && *hash == hashes[0]), "{hashes:?}");
    let refused = run(&cluster.endpoints(), &[&["takeover", "switch"][..], &ROOT].concat());
    assert!(
        text(&refused.stderr).contains("belong to a Synod cluster"),
        "{}",
        text(&refused.stderr)
    );
}

#[test]
fn lock_is_not_reassigned_while_etcd_renews_its_lease() {
    let etcd = Etcd::start();
    let mut cluster = Cluster::prepare(3, &[]);
    let etcd_endpoint = format!("127.0.0.1:{}", etcd.client);
    block_on(etcd.channel());
    let holder = Command::new(&etcdctls()[1])
        .args(["--endpoints", &etcd_endpoint, "lock", "--ttl", "5", "printer"])
        .env("ETCDCTL_API", "3")
        .stdout(Stdio::null())
        .spawn();
    let mut holder = Process(holder.expect("etcdctl starts"));
    let is_held =
        |endpoints: &str| ctl(endpoints, &["get", "printer/", "--prefix"]).contains("printer/");
    until("the lock", || is_held(&etcd_endpoint));
    let mut copies: Vec<Process> = (0..3).map(|i| follow(&cluster, i, &etcd_endpoint)).collect();
    // Nobody renews this lease: when it runs out, the lock's would have, too.
    let granted = ctl(&etcd_endpoint, &["lease", "grant", "7"]);
    let clock = granted.split(' ').nth(1).unwrap();
    drop(Switch(&etcd_endpoint));
    (0..3).for_each(|i| wait_for_copy_log(&cluster, i, "stop etcd"));
    until("the lock's time to live to pass", || {
        let left = ctl(&etcd_endpoint, &["lease", "timetolive", clock]);
        ["remaining(0s)", "remaining(-", "expired"].iter().any(|words| left.contains(words))
    });
    assert!(is_running(&mut holder), "etcd renews the lease despite the alarm");
    assert!(copies.iter_mut().all(is_running), "no copy finishes while etcd runs");
    assert!(cluster.nodes.iter().all(|node| !node.dir.join("member.json").exists()));

    drop(etcd);
    assert!(copies.iter_mut().all(succeeds));
    cluster.start_all();
    until("the lock to be free", || !is_held(&cluster.endpoint(0)));
    assert!(!succeeds(&mut holder), "the old holder learns that it lost the lock");
}

#[test]
fn waiting_follower_fails_when_switch_is_undone() {
    let etcd = Etcd::start();
    let cluster = Cluster::prepare(3, &[]);
    let etcd_endpoint = format!("127.0.0.1:{}", etcd.client);
    block_on(etcd.channel());
    ctl(&etcd_endpoint, &["lease", "grant", "900"]);
    let mut copy = follow(&cluster, 0, &etcd_endpoint);
    drop(Switch(&etcd_endpoint));
    wait_for_copy_log(&cluster, 0, "stop etcd");
    ctl(&etcd_endpoint, &["alarm", "disarm"]);
    assert!(!succeeds(&mut copy));
    wait_for_copy_log(&cluster, 0, "the switch was undone");
    assert!(!cluster.nodes[0].dir.join("member.json").exists());
    ctl(&etcd_endpoint, &["put", "writes", "work"]);
}

/// Runs the switch on drop, which stops the writer even if the test has failed.
struct Switch<'a>(&'a str);

impl Drop for Switch<'_> {
    fn drop(&mut self) {
        let done = run(self.0, &[&["takeover", "switch"][..], &ROOT].concat());
        eprint!("{}{}", text(&done.stdout), text(&done.stderr));
    }
}
