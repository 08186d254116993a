//! Two cells on one cluster: etcdctl works on both, and cross-cell transactions stay atomic when
//! nodes fail.

use crate::common;
use crate::common::synod_binary;
use common::shell::{run, text, until};
use common::{Cluster, Mounted, block_on, etcdctl, fault_time, output};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::transaction_client::TransactionClient;
use synod_base::Rng;
use synod_client::{Change, Client};
use tonic::transport::{Channel, Endpoint};

const ACCOUNTS: [&str; 6] =
    ["/stock/a", "/stock/b", "/stock/c", "/orders/a", "/orders/b", "/orders/c"];
const EACH: i64 = 100;
const CLIENTS: u64 = 4;

fn with_orders(nodes: usize) -> Cluster {
    let cluster = Cluster::start(nodes);
    make_orders(&cluster);
    cluster
}

pub fn make_orders(cluster: &Cluster) {
    let created = run(&cluster.endpoints(), &["cell", "create", "orders", "--prefix", "/orders/"]);
    assert!(created.status.success(), "{}", text(&created.stderr));
}

/// Registers each node's member id for the second cell with the test network, so that partitions
/// affect both cells.
pub fn learn_members(cluster: &Cluster) {
    for node in 0..cluster.nodes.len() {
        until("each node takes part", || {
            let mut request = tonic::Request::new(pb::StatusRequest {});
            request.metadata_mut().insert("synod-cell", "orders".parse().unwrap());
            let status = block_on(async {
                MaintenanceClient::new(cluster.channel(node)).status(request).await
            });
            let Some(header) = status.ok().and_then(|s| s.into_inner().header) else {
                return false;
            };
            cluster.net().register_member(header.member_id, node);
            true
        });
    }
}

#[test]
fn etcdctl_works_on_every_cell_at_the_same_address() {
    let mut cluster = with_orders(3);
    let call = |cluster: &Cluster, node: usize, args: &[&str]| {
        let endpoint = format!("--endpoints={}", cluster.endpoint(node));
        let all_args: Vec<&str> = [&endpoint[..]].into_iter().chain(args.iter().copied()).collect();
        output(&etcdctl(), &all_args)
    };
    for key in ["/orders/1", "/stock/1"] {
        for node in 0..3 {
            let value = format!("v{node}");
            let (ok, out, err) = call(&cluster, node, &["put", key, &value]);
            assert!(ok && out.trim() == "OK", "{key} on {node}: {err}");
            let (_, out, err) = call(&cluster, (node + 1) % 3, &["get", key, "--print-value-only"]);
            assert_eq!(out.trim(), value, "{key} after {node}: {err}");
        }
    }
    // Each cell has its own revisions.
    let (_, out, _) = call(&cluster, 0, &["get", "/orders/", "--prefix", "--rev=2"]);
    assert!(out.contains("v0"), "{out}");
    let (ok, _, err) = call(&cluster, 0, &["get", "/", "--prefix"]);
    assert!(!ok && err.contains("cells main and orders"), "{err}");
    // Writes survive a restart of all nodes.
    for node in 0..3 {
        cluster.kill(node);
    }
    for node in 0..3 {
        cluster.spawn(node);
    }
    cluster.wait_ready();
    until("the cell is there again", || call(&cluster, 1, &["get", "/orders/1"]).1.contains("v2"));
    let listed = run(&cluster.endpoints(), &["cell", "list", "--output", "json"]);
    assert!(text(&listed.stdout).contains(r#""name":"orders""#), "{}", text(&listed.stdout));
    // Removing a non-empty cell requires `--with-keys`.
    until("a refusal", || {
        let removed = run(&cluster.endpoints(), &["cell", "remove", "orders"]);
        text(&removed.stderr).contains("has keys")
    });
    let removed = run(&cluster.endpoints(), &["cell", "remove", "orders", "--with-keys"]);
    assert!(removed.status.success(), "{}", text(&removed.stderr));
    let (ok, out, err) = call(&cluster, 0, &["get", "/", "--prefix", "--keys-only"]);
    assert!(ok && !out.contains("/orders/") && out.contains("/stock/1"), "{out}{err}");
}

#[test]
fn cell_serves_full_etcd_api_on_its_own_ports() {
    let cluster = with_orders(3);
    let ports = ["cell", "change", "orders", "--port-offset", "9000"];
    let changed = run(&cluster.endpoints(), &ports);
    assert!(changed.status.success(), "{}", text(&changed.stderr));
    let cell_endpoint = format!("127.0.0.1:{}", cluster.nodes[1].client + 9_000);
    let call = |args: &[&str]| {
        output(
            &etcdctl(),
            &[&["--endpoints", &cell_endpoint, "--command-timeout=20s"], args].concat(),
        )
    };
    until("it listens", || call(&["endpoint", "health"]).0);
    // The member list has the cell's URLs, so clients that sync endpoints stay in the cell.
    let members = call(&["member", "list"]).1;
    assert!(members.contains(&format!("http://{cell_endpoint}")), "{members}");
    let lock = run(&cluster.endpoints(), &["lock", "/orders/x", "--", "true"]);
    assert!(text(&lock.stderr).contains("locks and elections belong to cell main"), "{lock:?}");
    let (ok, out, err) = call(&["lease", "grant", "600"]);
    assert!(ok, "{err}");
    let lease = out.split_whitespace().nth(1).unwrap().to_owned();
    for key in ["/orders/1", "anything"] {
        let (ok, _, err) = call(&["put", key, "v", "--lease", &lease]);
        assert!(ok, "{key}: {err}");
    }
    let get_output = run(&cluster.endpoints(), &["get", "/orders/1"]);
    assert_eq!(text(&get_output.stdout), "v\n");
    assert!(call(&["lease", "revoke", &lease]).0);
    assert_eq!(text(&run(&cluster.endpoints(), &["get", "/orders/", "--prefix"]).stdout), "");
    let refused = run(&cluster.endpoints(), &["lease", "grant", "600"]);
    assert!(refused.status.success(), "main has leases, too: {}", text(&refused.stderr));
}

/// The cell does not need its own ports for this.
#[test]
fn maintenance_commands_select_cell_by_name() {
    let mut cluster = with_orders(3);
    let endpoints = cluster.endpoints();
    let done = |args: &[&str]| {
        let done = run(&endpoints, args);
        assert!(done.status.success(), "{args:?}: {}", text(&done.stderr));
        text(&done.stdout)
    };
    for value in ["1", "2", "3"] {
        done(&["put", "/orders/a", value]);
    }
    done(&["put", "b", "1"]);
    done(&["compact", "--cell", "orders", "3"]);
    let old = output(&etcdctl(), &["--endpoints", &endpoints, "get", "/orders/a", "--rev=2"]);
    assert!(!old.0 && old.2.contains("compacted"), "{old:?}");
    let (ok, _, err) = output(&etcdctl(), &["--endpoints", &endpoints, "get", "b", "--rev=2"]);
    assert!(ok, "main keeps its own revisions: {err}");
    let refused = run(&endpoints, &["compact", "--cell", "other", "3"]);
    assert!(text(&refused.stderr).contains("cells: main, orders"), "{refused:?}");
    let temp_dir = tempfile::tempdir().unwrap();
    let file = temp_dir.path().join("orders.snapshot");
    let file = file.to_str().unwrap();
    let run_synod = |args: &[&str]| {
        let (ok, out, err) = output(synod_binary().as_ref(), args);
        assert!(ok, "{args:?}: {err}");
        out
    };
    run_synod(&["snapshot", "save", file, "--cell", "orders", "--endpoints", &endpoints]);
    let status = run_synod(&["snapshot", "status", file, "--output", "json"]);
    assert!(status.contains(r#""keys":1"#) && status.contains(r#""revision":4"#), "{status}");
    let granted = done(&["lease", "grant", "600", "--cell", "orders"]);
    let lease = granted.split_whitespace().next().unwrap().to_owned();
    done(&["put", "/orders/bound", "1", "--lease", &lease]);
    done(&["lease", "revoke", &lease, "--cell", "orders"]);
    assert!(!run(&endpoints, &["get", "/orders/bound"]).status.success());
    let refused = run(&endpoints, &["cell", "change", "main", "--quota-bytes", "1"]);
    assert!(text(&refused.stderr).contains("are node settings"), "{refused:?}");
    // The cell has its own quota, which can be raised even while a member is down.
    cluster.kill(2);
    done(&["cell", "change", "orders", "--quota-bytes", "100000"]);
    let large_value = "x".repeat(90_000);
    done(&["put", "/orders/large", &large_value]);
    until("its quota is used up", || {
        !run(&endpoints, &["put", "/orders/large2", &large_value]).status.success()
    });
    done(&["put", "large", &large_value]);
    until("the diagnosis reports it", || {
        let reported = text(&run(&endpoints, &["explain"]).stdout);
        reported.contains("The keyspace of cell orders has reached its quota")
            && reported.contains("synod keyspace cell change orders --quota-bytes")
    });
    assert!(done(&["alarm", "list", "--cell", "orders"]).contains("NOSPACE"));
    assert!(!done(&["alarm", "list"]).contains("NOSPACE"));
    done(&["cell", "change", "orders", "--quota-bytes", "100000000"]);
    until("it takes writes again", || run(&endpoints, &["put", "/orders/b", "1"]).status.success());
}

fn compare(key: &str, revision: i64) -> pb::Compare {
    pb::Compare {
        key: key.to_owned().into(),
        result: pb::compare::CompareResult::Equal.into(),
        target: pb::compare::CompareTarget::Mod.into(),
        target_union: Some(pb::compare::TargetUnion::ModRevision(revision)),
        ..Default::default()
    }
}

fn put(key: &str, value: &str) -> pb::RequestOp {
    let key = key.to_owned().into();
    let value = value.to_owned().into();
    let put = pb::PutRequest { key, value, ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

fn get(key: &str) -> pb::RequestOp {
    let range = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) }
}

/// Returns the balance and revision of each account that was read.
fn amounts(responses: &[pb::ResponseOp]) -> Vec<(i64, i64)> {
    let read = responses.iter().map(|r| match &r.response {
        Some(pb::response_op::Response::ResponseRange(r)) => {
            let kv = r.kvs.first().unwrap();
            (text(&kv.value).parse().unwrap(), kv.mod_revision)
        }
        other => panic!("{other:?} for a read"),
    });
    read.collect()
}

async fn transact(
    client: &mut TransactionClient<Channel>,
    txn: pb::TxnRequest,
) -> Result<v1::TransactionResponse, tonic::Status> {
    let call = client.run(v1::TransactionRequest { txn: Some(txn) });
    match tokio::time::timeout(Duration::from_secs(15), call).await {
        Ok(done) => done.map(tonic::Response::into_inner),
        Err(_) => Err(tonic::Status::unavailable("no answer")),
    }
}

/// Transfer ids, by outcome.
#[derive(Default)]
struct Seen {
    done: BTreeSet<u64>,
    refused: BTreeSet<u64>,
}

/// Makes transfers until stopped. Each transfer writes a receipt in both cells.
async fn transfer(endpoints: &[String], client: u64, end: &AtomicBool, count: &AtomicU64) -> Seen {
    let channel = |address: &String| {
        let address = Endpoint::from_shared(format!("http://{address}")).unwrap();
        address.connect_timeout(Duration::from_millis(500)).connect_lazy()
    };
    let channels: Vec<Channel> = endpoints.iter().map(channel).collect();
    let mut rng = Rng::new(client);
    let mut seen = Seen::default();
    let mut number = client << 32;
    while !end.load(Ordering::Relaxed) {
        let channel = &channels[rng.below(channels.len() as u64) as usize];
        let mut run = TransactionClient::new(channel.clone());
        let read_request =
            pb::TxnRequest { success: ACCOUNTS.map(get).into(), ..Default::default() };
        let Ok(read) = transact(&mut run, read_request).await else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };
        let balances = amounts(&read.responses);
        let total: i64 = balances.iter().map(|(amount, _)| amount).sum();
        assert_eq!(
            total,
            EACH * ACCOUNTS.len() as i64,
            "a reader saw a partial transfer: {balances:?}"
        );
        let from = rng.below(3) as usize;
        let to = 3 + rng.below(3) as usize;
        let moved = rng.between(1, 9) as i64;
        number += 1;
        let txn = pb::TxnRequest {
            compare: vec![
                compare(ACCOUNTS[from], balances[from].1),
                compare(ACCOUNTS[to], balances[to].1),
            ],
            success: vec![
                put(ACCOUNTS[from], &(balances[from].0 - moved).to_string()),
                put(ACCOUNTS[to], &(balances[to].0 + moved).to_string()),
                put(&format!("/stock/receipt/{number}"), ""),
                put(&format!("/orders/receipt/{number}"), ""),
            ],
            ..Default::default()
        };
        match transact(&mut run, txn).await {
            Ok(answer) if answer.succeeded => {
                seen.done.insert(number);
                count.fetch_add(1, Ordering::Relaxed);
            }
            Ok(_) => {
                seen.refused.insert(number);
            }
            // The outcome is unknown, as with any failed write.
            Err(_) => {}
        }
    }
    seen
}

fn receipts(cluster: &Cluster, prefix: &str) -> BTreeSet<u64> {
    let out = run(&cluster.endpoints(), &["get", prefix, "--prefix", "--output", "json"]);
    assert!(out.status.success(), "{}", text(&out.stderr));
    let keys = text(&out.stdout);
    let keys = keys.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let number = |v: serde_json::Value| v["key"].as_str().unwrap()[prefix.len()..].parse().ok();
    keys.filter_map(number).collect()
}

#[test]
fn cross_cell_transfers_stay_atomic_under_node_failures() {
    let mut cluster = Cluster::with_net(3);
    make_orders(&cluster);
    learn_members(&cluster);
    for key in ACCOUNTS {
        let written = run(&cluster.endpoints(), &["put", key, &EACH.to_string()]);
        assert!(written.status.success(), "{}", text(&written.stderr));
    }
    let end = AtomicBool::new(false);
    let count = AtomicU64::new(0);
    let transfers_min = 2 * fault_time().as_secs();
    let endpoints: Vec<String> = (0..3).map(|node| cluster.endpoint(node)).collect();
    let seen: Vec<Seen> = std::thread::scope(|scope| {
        let client = |n| {
            let end = &end;
            let count = &count;
            let endpoints = &endpoints;
            scope.spawn(move || block_on(transfer(endpoints, n, end, count)))
        };
        let clients: Vec<_> = (1..=CLIENTS).map(client).collect();
        let stop_guard = SetOnDrop(&end);
        // A slow machine needs several rounds for as many transfers.
        for _ in 0..4 {
            if count.load(Ordering::Relaxed) <= transfers_min {
                inject_faults(&mut cluster, fault_time());
            }
        }
        drop(stop_guard);
        clients.into_iter().map(|client| client.join().expect("no half transfer")).collect()
    });
    cluster.wait_ready();
    // A node that was killed before it first joined the cell joins now.
    until("each node takes part in the cell", || {
        (0..3).all(|node| run(&cluster.endpoint(node), &["get", ACCOUNTS[3]]).status.success())
    });
    until("no part of a transaction is left", || {
        let listing = block_on(async {
            let mut client = TransactionClient::new(cluster.channel(0));
            client.list(v1::TransactionListRequest {}).await
        });
        listing.is_ok_and(|listing| listing.into_inner().transactions.is_empty())
    });
    let stock = receipts(&cluster, "/stock/receipt/");
    let orders = receipts(&cluster, "/orders/receipt/");
    assert_eq!(stock, orders, "each transfer is in both cells, or in none");
    for seen in &seen {
        assert!(seen.done.is_subset(&stock), "an answered transfer is lost");
        assert!(seen.refused.is_disjoint(&stock), "a refused transfer was done");
    }
    let done = count.load(Ordering::Relaxed);
    eprintln!("{done} transfers were answered, {} are there", stock.len());
    assert!(done > transfers_min, "{done} transfers");
    let total = ACCOUNTS.iter().map(|key| {
        let out = run(&cluster.endpoints(), &["get", key]);
        text(&out.stdout).trim().parse::<i64>().unwrap()
    });
    assert_eq!(total.sum::<i64>(), EACH * ACCOUNTS.len() as i64);
}

/// Stops the clients on drop, even if the test panics.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Randomly kills nodes, pauses nodes and cuts links.
fn inject_faults(cluster: &mut Cluster, time: Duration) {
    let started = Instant::now();
    let mut rng = Rng::new(7);
    while started.elapsed() < time {
        std::thread::sleep(Duration::from_millis(rng.between(500, 1_500)));
        let node = rng.below(3) as usize;
        if rng.one_in(3) {
            cluster.net().cut_both(node, (node + 1) % 3);
            std::thread::sleep(Duration::from_millis(rng.between(100, 2_000)));
            cluster.net().heal();
        } else if rng.one_in(3) {
            cluster.signal(node, "-STOP");
            std::thread::sleep(Duration::from_millis(rng.between(100, 1_500)));
            cluster.signal(node, "-CONT");
        } else {
            cluster.kill(node);
            std::thread::sleep(Duration::from_millis(rng.between(0, 1_000)));
            cluster.spawn(node);
            cluster.wait_node(node);
        }
    }
}

/// The cell is idle long enough for its clock to stop. Then a client writes through any node, or a
/// node dies.
#[test]
fn idle_cell_wakes_immediately() {
    let mut cluster = with_orders(3);
    let put = |cluster: &Cluster, node: usize, value: &str| {
        let started = Instant::now();
        let done = run(&cluster.endpoint(node), &["put", "/orders/x", value]);
        assert!(done.status.success(), "at {node}: {}", text(&done.stderr));
        let fetched = run(&cluster.endpoint((node + 1) % 3), &["get", "/orders/x"]);
        assert_eq!(text(&fetched.stdout).trim(), value);
        started.elapsed()
    };
    until("the cell exists", || {
        run(&cluster.endpoint(1), &["put", "/orders/x", "1"]).status.success()
    });
    for node in 0..3 {
        std::thread::sleep(Duration::from_millis(2_500));
        let took = put(&cluster, node, &format!("v{node}"));
        assert!(took < synod_testkit::scaled(Duration::from_secs(2)), "{took:?}");
    }
    for node in 0..3 {
        std::thread::sleep(Duration::from_millis(2_500));
        cluster.kill(node);
        let started = Instant::now();
        let written = || run(&cluster.endpoint((node + 1) % 3), &["put", "/orders/x", "2"]);
        until("it is written without that node", || written().status.success());
        println!("{:?} after n{node} died", started.elapsed());
        cluster.spawn(node);
        cluster.wait_node(node);
    }
    until("the cluster is healthy again", || {
        run(&cluster.endpoint(2), &["put", "/orders/x", "3"]).status.success()
    });
}

/// The restarted node's stored state does not list the cell yet: it learns of it from its journal.
#[test]
fn first_request_after_a_restart_waits_for_its_cell() {
    let mut cluster = with_orders(1);
    assert!(run(&cluster.endpoint(0), &["put", "/orders/x", "1"]).status.success());
    for _ in 0..5 {
        cluster.kill(0);
        cluster.spawn(0);
        let get = || run(&cluster.endpoint(0), &["get", "/orders/x"]);
        let mut answers = std::iter::repeat_with(get).take(10_000);
        let first = answers.find(|one| !text(&one.stderr).contains("no endpoint answers")).unwrap();
        assert_eq!(text(&first.stdout).trim(), "1", "{}", text(&first.stderr));
    }
}

/// A write fenced by a lost lock has no effect in any cell.
#[test]
fn stale_sequencer_rejects_cross_cell_transaction() {
    let cluster = with_orders(1);
    let endpoints = cluster.endpoints();
    let lock_output = run(&endpoints, &["lock", "x", "--", "sh", "-c", "echo $SYNOD_SEQUENCER"]);
    let sequencer = text(&lock_output.stdout).trim().to_owned();
    let stale = ["--then", "put /stock/a stale", "--then", "put /orders/a stale"];
    let refused = run(&endpoints, &[&["txn", "--sequencer", &sequencer][..], &stale].concat());
    assert!(!refused.status.success(), "{refused:?}");
    assert_eq!(text(&run(&endpoints, &["get", "/orders/", "--prefix"]).stdout), "");
}

/// Two clients concurrently increment a counter in each cell; no increment is lost.
#[test]
fn concurrent_cross_cell_transactions_lose_no_updates() {
    const STEPS: u64 = 40;
    let cluster = with_orders(3);
    let keys = ["/stock", "/orders/count"];
    let count = async |endpoint: String| {
        let client = Client::connect([endpoint]).await.unwrap();
        for _ in 0..STEPS {
            let done = client.transact(&keys, |found| {
                let number = |key: &str| {
                    let text = found.get(key).map(|entry| String::from_utf8_lossy(&entry.value));
                    text.map_or(0, |text| text.parse::<u64>().unwrap())
                };
                assert_eq!(number(keys[0]), number(keys[1]), "both or none");
                keys.map(|key| Change::Put(key.into(), (number(key) + 1).to_string().into(), 0))
                    .into()
            });
            done.await.unwrap();
        }
        client.get(keys[1]).await.unwrap()
    };
    let (first, second) =
        block_on(async { tokio::join!(count(cluster.endpoint(0)), count(cluster.endpoint(1))) });
    assert_eq!(first.max(second).as_deref(), Some((2 * STEPS).to_string().as_bytes()));
}

/// A cell preallocates its journal files. If that failed, the node would exit and take all its
/// cells down.
#[test]
fn cell_creation_is_rejected_without_disk_space() {
    let mut cluster = Cluster::prepare(3, &[]);
    let dir = cluster.nodes[1].dir.clone();
    let small_disk = Mounted::new(&dir, "256m");
    cluster.start_all();
    let free_mib = || {
        let (ok, reported, _) = output(Path::new("df"), &["--output=avail", "-BM", &text_of(&dir)]);
        assert!(ok, "df: {reported}");
        let last = reported.lines().last().unwrap().trim().trim_end_matches('M');
        last.parse::<usize>().unwrap()
    };
    let filler = vec![1; (free_mib() - 20) << 20];
    std::fs::write(dir.join("filler"), filler).unwrap();
    let create =
        || run(&cluster.endpoints(), &["cell", "create", "orders", "--prefix", "/orders/"]);
    // Free disk space is sampled about once a second.
    std::thread::sleep(Duration::from_secs(3));
    let refused = create();
    let error = text(&refused.stderr);
    assert!(!refused.status.success() && error.contains("and n1 is "), "{error}");
    assert!(error.contains(" MiB short"), "{error}");
    small_disk.resize("512m");
    until("the cell", || create().status.success());
    cluster.wait_ready();
}

fn text_of(path: &Path) -> String {
    path.to_str().unwrap().to_owned()
}
