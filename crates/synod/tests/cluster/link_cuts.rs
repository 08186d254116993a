//! The link between two nodes is cut while a third node reaches both. Clients must not notice.
//! `SYNOD_FAULT_S=600` cuts one link after another for ten minutes.

use crate::cells::{learn_members, make_orders};
use crate::common;

use common::shell::{run, text};
use common::{Cluster, block_on, fault_time};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};
use synod_client::{Client, InstanceRecord, SessionOptions};
use synod_testkit::{scaled, wait_until};

const LINKS: [(usize, usize); 3] = [(0, 1), (1, 2), (2, 0)];
/// A missed echo reveals the cut; then all traffic is relayed through the third node.
const SETTLED_WITHIN: Duration = Duration::from_secs(2);

/// A cross-cell transaction finishes quickly from either end of the link, even if it starts at the
/// moment of the cut.
#[test]
fn cross_cell_transactions_survive_a_cut_link() {
    let cluster = Cluster::with_net(3);
    make_orders(&cluster);
    learn_members(&cluster);
    // A member accepts relayed messages only from peers that have connected to it before.
    for node in 0..3 {
        wait_until("the node reaches the new cell's leader", || {
            run(&cluster.endpoint(node), &["put", "/orders/x", "0"]).status.success()
        });
    }
    let started = Instant::now();
    let mut number = 0;
    let mut slowest = Duration::ZERO;
    while number < 3 || started.elapsed() < fault_time() {
        let (a, b) = LINKS[number % 3];
        cluster.net().cut_both(a, b);
        for round in 0..4 {
            for node in [a, b] {
                let value = format!("{number}.{round}.{node}");
                let puts = ["/stock/x", "/orders/x"].map(|key| format!("put {key} {value}"));
                let args = ["txn", "--then", &puts[0], "--then", &puts[1]];
                let request_start = Instant::now();
                let done = run(&cluster.endpoint(node), &args);
                slowest = slowest.max(request_start.elapsed());
                assert!(done.status.success(), "{a}-{b} cut, at {node}: {}", text(&done.stderr));
                assert!(
                    request_start.elapsed() < scaled(SETTLED_WITHIN),
                    "{a}-{b} cut: {:?}",
                    request_start.elapsed()
                );
                let fetched = run(&cluster.endpoint(node), &["get", "/orders/x"]);
                assert_eq!(text(&fetched.stdout).trim(), value);
            }
        }
        cluster.net().heal();
        // Long enough for a cell to go idle.
        std::thread::sleep(Duration::from_millis(if number.is_multiple_of(2) {
            500
        } else {
            2_500
        }));
        number += 1;
    }
    println!("{number} cuts, the slowest transaction took {slowest:?}");
}

/// A node without a direct link to the leader still reports its tasks' results, so none runs twice.
#[test]
fn cut_link_does_not_rerun_tasks() {
    let cluster = Cluster::with_net_and(3, &["--jobs"]);
    let file = cluster.dir().join("runs");
    let path = file.to_str().unwrap();
    let started = Instant::now();
    let mut number = 0;
    while number < 1 || started.elapsed() + Duration::from_secs(15) < fault_time() {
        let leader = cluster.leader();
        let other = (leader + 1 + number % 2) % 3;
        let name = format!("j{number}");
        let script = "echo $SYNOD_JOB.$SYNOD_TASK >>\"$0\"; sleep 1";
        let sizes = ["--count", "30", "--cores", "0.1", "--memory", "16MiB"];
        let run_job = ["job", "run", "--detach", "--name", &name];
        let args = [&run_job[..], &sizes, &["--command", "sh", "-c", script, path]].concat();
        let done = run(&cluster.endpoints(), &args);
        assert!(done.status.success(), "{}", text(&done.stderr));
        std::thread::sleep(Duration::from_millis(500));
        cluster.net().cut_both(leader, other);
        std::thread::sleep(Duration::from_secs(9));
        cluster.net().heal();
        let healed = Instant::now();
        loop {
            let status = run(&cluster.endpoint(leader), &["job", "status", &name]);
            let reported = text(&status.stdout).lines().next().unwrap_or_default().to_owned();
            if reported.contains("done") {
                break;
            }
            assert!(
                healed.elapsed() < scaled(Duration::from_secs(30)),
                "it does not end: {reported}"
            );
            std::thread::sleep(Duration::from_millis(200));
        }
        number += 1;
    }
    let mut runs = BTreeMap::new();
    for task in std::fs::read_to_string(&file).expect("the file is readable").lines() {
        *runs.entry(task.to_owned()).or_insert(0) += 1;
    }
    let duplicates: Vec<_> = runs.iter().filter(|(_, count)| **count > 1).collect();
    assert_eq!(runs.len(), 30 * number);
    assert!(duplicates.is_empty(), "they ran again: {duplicates:?}");
}

/// The maximum client latency, by operation.
type Waits = BTreeMap<&'static str, Duration>;

fn note(waits: &mut Waits, operation: &'static str, begun: Instant) {
    let longest = waits.entry(operation).or_default();
    *longest = begun.elapsed().max(*longest);
}

/// Runs cross-cell transactions, locks and service registrations through one node.
async fn work_at(endpoints: &str, number: usize, stop: &AtomicBool) -> Waits {
    let client = Client::connect([endpoints]).await.unwrap();
    let options = SessionOptions::named(&format!("at {number}"));
    let session = client.open_session(options).await.unwrap();
    let mut waits = Waits::new();
    let mut rounds = 0_u64;
    let names = ["stock", "orders"].map(|cell| format!("/{cell}/at-{number}"));
    let record = InstanceRecord { healthy: Some(true), ..InstanceRecord::default() };
    while !stop.load(Ordering::Relaxed) {
        rounds += 1;
        let puts: Vec<String> = names.iter().map(|key| format!("put {key} {rounds}")).collect();
        let args = ["txn", "--then", &puts[0], "--then", &puts[1]];
        let started = Instant::now();
        let done = run(endpoints, &args);
        note(&mut waits, "transaction", started);
        assert!(done.status.success(), "at {number}: {}", text(&done.stderr));
        for key in &names {
            let started = Instant::now();
            let found = client.get(key).await.unwrap();
            note(&mut waits, "read", started);
            assert_eq!(found.as_deref(), Some(rounds.to_string().as_bytes()), "{key}");
        }
        let started = Instant::now();
        let lock = session.lock(&format!("lock-{number}")).await.unwrap();
        note(&mut waits, "lock", started);
        lock.release().await.unwrap();
        let started = Instant::now();
        let name = format!("i{number}");
        client.register("web", &name, session.id(), &record).await.unwrap();
        let instances = client.instances(Some("web")).await.unwrap();
        note(&mut waits, "service", started);
        assert!(
            instances.iter().any(|known| known.instance == name),
            "{name} is not among {instances:?}"
        );
    }
    waits
}

/// Runs short jobs one after another through one node, and returns their count and latency.
fn run_jobs(endpoints: &str, number: usize, file: &Path, stop: &AtomicBool) -> (usize, Waits) {
    let mut count = 0;
    let mut waits = Waits::new();
    let path = file.to_str().unwrap();
    while !stop.load(Ordering::Relaxed) {
        let name = format!("at{number}-{count}");
        let sizes = ["--cores", "0.1", "--memory", "16MiB", "--name", &name];
        let script = "echo $SYNOD_JOB >>\"$0\"";
        let command = ["--command", "sh", "-c", script, path];
        let started = Instant::now();
        let submission =
            run(endpoints, &[&["job", "run", "--detach"][..], &sizes, &command].concat());
        note(&mut waits, "job", started);
        assert!(submission.status.success(), "at {number}: {}", text(&submission.stderr));
        count += 1;
        thread::sleep(Duration::from_secs(2));
    }
    (count, waits)
}

/// Runs all workloads concurrently on all nodes while one link after another is cut.
#[test]
fn all_workloads_survive_rotating_link_cuts() {
    let cluster = Cluster::with_net_and(3, &["--jobs"]);
    make_orders(&cluster);
    learn_members(&cluster);
    let file = cluster.dir().join("runs");
    let stop = AtomicBool::new(false);
    let mut waits = Waits::new();
    let mut jobs = 0;
    let mut cuts = 0;
    thread::scope(|scope| {
        let at = |node| cluster.endpoint(node);
        let stop = &stop;
        let file = &file;
        let works: Vec<_> = (0..3)
            .map(|node| scope.spawn(move || block_on(work_at(&at(node), node, stop))))
            .collect();
        let runs: Vec<_> =
            (0..3).map(|node| scope.spawn(move || run_jobs(&at(node), node, file, stop))).collect();
        let started = Instant::now();
        while started.elapsed() < fault_time() && !works.iter().any(|work| work.is_finished()) {
            let (a, b) = LINKS[cuts % 3];
            cluster.net().cut_both(a, b);
            thread::sleep(Duration::from_secs(4));
            cluster.net().heal();
            thread::sleep(Duration::from_secs(2));
            cuts += 1;
        }
        stop.store(true, Ordering::Relaxed);
        let done = runs.into_iter().map(|run| run.join().expect("jobs are accepted"));
        let (counts, more): (Vec<usize>, Vec<Waits>) = done.unzip();
        jobs = counts.into_iter().sum::<usize>();
        let latencies =
            works.into_iter().map(|work| work.join().expect("the task does not panic")).chain(more);
        for (operation, longest) in latencies.flatten() {
            let known = waits.entry(operation).or_default();
            *known = longest.max(*known);
        }
    });
    println!("{cuts} cuts, {jobs} jobs; the longest waits: {waits:?}");
    let run_count = || std::fs::read_to_string(&file).unwrap_or_default().lines().count();
    common::shell::until("all jobs", || run_count() >= jobs);
    // Any duplicate run would start within this time.
    thread::sleep(Duration::from_secs(2));
    assert_eq!(run_count(), jobs, "jobs ran again");
    assert!(waits.values().all(|longest| *longest < SETTLED_WITHIN), "{waits:?}");
}
