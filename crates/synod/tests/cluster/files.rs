//! Small files with real processes: the commands, the client cache across client pauses and leader
//! crashes, and events across leader changes.

use crate::common;
use crate::common::synod_binary;

#[path = "../../../client/examples/files.rs"]
mod example;

use common::Cluster;
use common::shell::{run, synod};
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use synod_client::{Client, Error, Expect, FileEventKind, Session, SessionOptions, SetOptions};
use synod_testkit::{Process, scaled};

fn stdout_of(endpoints: &str, args: &[&str]) -> String {
    let output = run(endpoints, args);
    let failed = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{args:?}: {failed}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn assert_refused(endpoints: &str, args: &[&str], reason: &str) {
    let output = run(endpoints, args);
    let words = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && words.contains(reason), "{args:?}: {words}");
}

fn endpoints(cluster: &Cluster) -> Vec<String> {
    (0..cluster.nodes.len()).map(|i| cluster.endpoint(i)).collect()
}

async fn session(at: &[String], ttl_s: u64) -> Session {
    let client = Client::connect(at).await.unwrap();
    let ttl = Duration::from_secs(ttl_s);
    let session = client.open_session(SessionOptions { ttl, ..Default::default() }).await;
    session.unwrap()
}

#[test]
fn client_files_example_runs() {
    let cluster = Cluster::start(3);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(example::show(&endpoints(&cluster))).unwrap();
}

#[test]
fn file_commands_work() {
    let cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    assert_refused(&endpoints, &["file", "get", "a/b"], "file \"a/b\" not found");
    assert_refused(&endpoints, &["file", "set", "a/b", "x"], "no node above");
    let first = stdout_of(&endpoints, &["file", "set", "a/b", "hello", "--parents"]);
    let generation = first.strip_prefix("generation ").unwrap();
    assert_eq!(stdout_of(&endpoints, &["file", "get", "a/b"]), "hello");
    let stat = stdout_of(&endpoints, &["file", "get", "a/b", "--stat"]);
    // CRC-32C of "hello".
    assert!(stat.contains("9a71bb4c") && stat.contains(generation), "{stat}");
    assert_eq!(stdout_of(&endpoints, &["file", "list"]), "a");
    assert_eq!(stdout_of(&endpoints, &["file", "list", "a"]), "b");
    assert_refused(&endpoints, &["file", "set", "a/b", "x", "--new"], "already exists");
    assert_refused(
        &endpoints,
        &["file", "set", "a/b", "x", "--generation", "1"],
        "is of generation",
    );
    stdout_of(&endpoints, &["file", "set", "a/b", "again", "--generation", generation]);
    let json = stdout_of(&endpoints, &["file", "--output", "json", "get", "a/b"]);
    let metadata: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((&metadata["contents"], &metadata["writes"]), (&"again".into(), &2.into()));
    assert_eq!(metadata["session"], serde_json::Value::Null);
    // The first file is deleted with the lock's session; the second is written only while the lock
    // is held.
    let script = "synod file set members/me here --parents --session $SYNOD_SESSION && \
                synod file set a/b fenced --sequencer $SYNOD_SEQUENCER && \
                synod file list members && synod file get members/me --stat && \
                echo $SYNOD_SEQUENCER";
    let bin = std::path::Path::new(synod_binary()).parent().unwrap();
    let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap_or_default());
    let mut lock = synod(&endpoints, &["lock", "l", "--", "sh", "-c", script]);
    let output = lock.env("PATH", path).env("SYNOD_ENDPOINTS", &endpoints).output().unwrap();
    let words = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success() && words.contains("me\n"), "{output:?}");
    assert!(words.contains("with session"), "{words}");
    let sequencer = words.trim().lines().last().unwrap().to_owned();
    assert_refused(
        &endpoints,
        &["file", "set", "a/b", "late", "--sequencer", &sequencer],
        "is stale",
    );
    // A rejected write creates nothing, not even parent nodes.
    let stale_write = ["file", "set", "p/q/r", "late", "--parents"];
    assert_refused(
        &endpoints,
        &[&stale_write[..], &["--sequencer", &sequencer]].concat(),
        "is stale",
    );
    assert_refused(
        &endpoints,
        &[&stale_write[..], &["--generation", "7"]].concat(),
        "there is no node",
    );
    assert_refused(
        &endpoints,
        &[&stale_write[..], &["--session", "7b"]].concat(),
        "there is no session",
    );
    assert_refused(&endpoints, &["file", "get", "p"], "file \"p\" not found");
    assert_eq!(stdout_of(&endpoints, &["file", "get", "a/b"]), "fenced");
    assert_eq!(stdout_of(&endpoints, &["file", "list", "members"]), "");
    assert_refused(&endpoints, &["file", "del", "a"], "has children");
    stdout_of(&endpoints, &["file", "del", "a/b"]);
    assert_refused(&endpoints, &["file", "del", "a/b"], "there is no node");
    let mut watch = synod(&endpoints, &["file", "watch", "a", "--events", "2"]);
    let mut watch = Process::spawn(watch.stdout(Stdio::piped()));
    let mut events = BufReader::new(watch.0.stdout.take().unwrap()).lines();
    let mut next = || events.next().unwrap().unwrap();
    assert!(next().contains(" begun "));
    stdout_of(&endpoints, &["file", "set", "a/c", ""]);
    assert!(next().contains(" child-added c"));
    assert!(watch.0.wait().unwrap().success());
    // Key-value commands cannot modify files.
    assert_refused(&endpoints, &["put", "synod/file/node/01/a", "x"], "File API");
    assert_refused(&endpoints, &["del", "--prefix", ""], "nothing was deleted");
}

/// The caching client is paused until after its session expires.
#[test]
fn paused_client_never_reads_stale_cache() {
    let cluster = Cluster::start(3);
    let addresses = endpoints(&cluster);
    let (cached_tx, cached) = std::sync::mpsc::channel();
    let (written_tx, written) = std::sync::mpsc::channel::<()>();
    let reader = std::thread::spawn({
        let addresses = addresses.clone();
        move || {
            // The runtime is single-threaded, so blocking this thread pauses the whole client.
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                let session = session(&addresses, 2).await;
                let files = session.files();
                assert_eq!(files.get("config").await.unwrap(), None);
                assert_eq!(files.get("config").await.unwrap(), None);
                assert_eq!(files.stats().negative_hits, 1);
                cached_tx.send(()).unwrap();
                written.recv().unwrap();
                let node = files.get("config").await.unwrap().unwrap();
                assert_eq!((&node.contents[..], files.stats().hits), (&b"new"[..], 1));
            });
        }
    });
    cached.recv().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let session = session(&addresses, 10).await;
        let files = session.files();
        let wait = Some(Duration::from_millis(200));
        let short_wait = SetOptions { wait, ..SetOptions::default() };
        let done = files.set_with("config", "hasty", short_wait).await;
        assert!(matches!(done, Err(Error::Cached(_))), "{done:?}");
        assert_eq!(files.get("config").await.unwrap(), None);
        let started = Instant::now();
        files.set("config", "new").await.expect("written when the session is over");
        assert!(started.elapsed() < scaled(Duration::from_secs(12)), "{:?}", started.elapsed());
    });
    written_tx.send(()).unwrap();
    reader.join().unwrap();
}

/// Readers read through caches while one client writes and the leader is killed. No read returns a
/// value older than a write that was acknowledged before the read began.
#[test]
fn caches_stay_coherent_while_leaders_are_killed() {
    let mut cluster = Cluster::start(3);
    let addresses = endpoints(&cluster);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let acknowledged = Arc::new(AtomicU64::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let readers: Vec<_> = (0..4)
        .map(|_| {
            let addresses = addresses.clone();
            let acknowledged = acknowledged.clone();
            let stop = stop.clone();
            runtime.spawn(async move {
                let session = session(&addresses, 3).await;
                let files = session.files();
                while !stop.load(Ordering::Relaxed) {
                    let minimum = acknowledged.load(Ordering::SeqCst);
                    match files.get("number").await {
                        Ok(node) => {
                            let text = node.map_or("0".into(), |n| n.contents);
                            let text = String::from_utf8_lossy(&text).into_owned();
                            let number: u64 = text.parse().unwrap();
                            assert!(number >= minimum, "{number} after {minimum}");
                        }
                        Err(Error::Unavailable(_)) => {}
                        Err(e) => panic!("{e}"),
                    }
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                files.stats()
            })
        })
        .collect();
    let writer = {
        let addresses = addresses.clone();
        let acknowledged = acknowledged.clone();
        let stop = stop.clone();
        runtime.spawn(async move {
            let session = session(&addresses, 3).await;
            let files = session.files();
            let mut written = 0;
            while !stop.load(Ordering::Relaxed) {
                // A write with an unknown outcome may apply late, but never after a later write,
                // because it is conditional on the generation it read.
                let Ok(found) = files.get("number").await else { continue };
                let before = found.as_ref().map_or("0".into(), |n| n.contents.clone());
                let before: u64 = String::from_utf8_lossy(&before).parse().unwrap();
                let expect = found.map_or(Expect::Absent, |n| Expect::Generation(n.generation));
                let options = SetOptions { expect, ..SetOptions::default() };
                let number = (before + 1).to_string();
                match files.set_with("number", number, options).await {
                    Ok(_) => {
                        acknowledged.store(before + 1, Ordering::SeqCst);
                        written += 1;
                    }
                    Err(Error::Unavailable(_) | Error::Cached(_) | Error::Changed(_)) => {}
                    Err(e) => panic!("{e}"),
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            written
        })
    };
    for _ in 0..2 {
        std::thread::sleep(Duration::from_secs(3));
        let leader = cluster.leader();
        cluster.kill(leader);
        std::thread::sleep(Duration::from_secs(3));
        cluster.spawn(leader);
        cluster.wait_node(leader);
    }
    std::thread::sleep(Duration::from_secs(2));
    stop.store(true, Ordering::Relaxed);
    let written = runtime.block_on(writer).unwrap();
    assert!(written > 20, "{written} writes");
    for reader in readers {
        let stats = runtime.block_on(reader).unwrap();
        assert!(stats.hits > 50 && stats.invalidations > 10, "{stats:?}");
    }
}

#[test]
fn file_events_report_failover_and_continue() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let one = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let addresses = [cluster.endpoint(one), cluster.endpoint(other)];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let session = runtime.block_on(session(&addresses, 10));
    // Creating the cache starts a listener for invalidations, which needs a runtime.
    let _on_a_runtime = runtime.enter();
    let files = session.files();
    let mut events = files.events("n");
    let mut next = || {
        let next =
            async { tokio::time::timeout(scaled(Duration::from_secs(20)), events.next()).await };
        runtime.block_on(next).expect("no timeout").unwrap().kind()
    };
    runtime.block_on(files.set("n", "1")).unwrap();
    assert_eq!(next(), FileEventKind::Begun);
    assert_eq!(cluster.leader(), leader, "it leads still");
    cluster.kill(leader);
    assert_eq!(next(), FileEventKind::FailedOver);
    runtime.block_on(files.set("n", "2")).unwrap();
    assert_eq!(next(), FileEventKind::Changed);
    // When its server dies, the stream restarts on the other one.
    cluster.spawn(leader);
    cluster.wait_node(leader);
    cluster.kill(one);
    // That server may have become the leader meanwhile.
    let reported = Some(next()).filter(|reported| *reported != FileEventKind::FailedOver);
    assert_eq!(reported.unwrap_or_else(&mut next), FileEventKind::Begun);
    let lock = runtime.block_on(session.lock("n")).expect("the lock is not poisoned");
    let generation = runtime.block_on(files.lock_generation("n")).unwrap();
    assert_eq!(generation, Some(lock.token()));
}

/// A subscriber connected to the leader itself also sees the failover.
#[test]
fn subscriber_on_killed_leader_sees_failover() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let addresses = [cluster.endpoint(leader), cluster.endpoint((leader + 1) % 3)];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let session = runtime.block_on(session(&addresses, 10));
    let _on_a_runtime = runtime.enter();
    let mut events = session.files().events("n");
    let mut next = || {
        let next =
            async { tokio::time::timeout(scaled(Duration::from_secs(20)), events.next()).await };
        runtime.block_on(next).expect("no timeout").unwrap().kind()
    };
    assert_eq!(next(), FileEventKind::Begun);
    cluster.kill(leader);
    assert_eq!([next(), next()], [FileEventKind::FailedOver, FileEventKind::Begun]);
}

/// A paused member still accepts TCP connections, but never responds.
#[test]
fn commands_skip_paused_member() {
    let cluster = Cluster::start(3);
    let follower = (cluster.leader() + 1) % 3;
    let mut order: Vec<String> = (0..3).map(|i| cluster.endpoint(i)).collect();
    order.rotate_left(follower);
    let addresses = order.join(",");
    stdout_of(&addresses, &["file", "set", "f", "x"]);
    cluster.signal(follower, "-STOP");
    let quick = |args: &[&str]| {
        let started = Instant::now();
        stdout_of(&addresses, args);
        assert!(
            started.elapsed() < scaled(Duration::from_secs(3)),
            "{args:?}: {:?}",
            started.elapsed()
        );
    };
    quick(&["file", "get", "f"]);
    quick(&["session", "list"]);
    quick(&["put", "k", "v"]);
    quick(&["lock", "l", "--", "true"]);
    quick(&["service", "list"]);
    cluster.signal(follower, "-CONT");
}

#[test]
fn watch_commands_fail_over_to_another_member() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let one = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let addresses = [one, other, leader].map(|i| cluster.endpoint(i)).join(",");
    let follow = |args: &[&str]| {
        let child = synod(&addresses, args).stdout(Stdio::piped()).spawn().unwrap();
        FileWatcher::from_child(child)
    };
    let mut file = follow(&["file", "watch", "n"]);
    let mut candidate = follow(&["elect", "boss"]);
    let word = |line: &str, n| line.split_whitespace().nth(n).unwrap_or_default().to_owned();
    assert_eq!(word(&file.line(), 1), "begun");
    stdout_of(&addresses, &["elect", "boss", "first", "--", "true"]);
    assert_eq!(word(&candidate.line(), 1), "-");
    assert_eq!(word(&candidate.line(), 1), "first");
    // Losing the leader is reported. Losing the connected member moves the watch to another.
    cluster.kill(leader);
    assert_eq!(word(&file.line(), 1), "failed-over");
    cluster.spawn(leader);
    cluster.wait_node(leader);
    cluster.kill(one);
    wait_for_word(&mut file, "begun");
    stdout_of(&addresses, &["file", "set", "n", "x"]);
    wait_for_word(&mut file, "created");
    stdout_of(&addresses, &["elect", "boss", "second", "--", "sleep", "1"]);
    wait_for_word(&mut candidate, "second");
}

/// A command that streams output. It is killed on drop.
struct FileWatcher {
    child: std::process::Child,
    lines: std::sync::mpsc::Receiver<String>,
}

impl FileWatcher {
    fn from_child(mut child: std::process::Child) -> FileWatcher {
        let out = BufReader::new(child.stdout.take().expect("the output is piped"));
        let (tx, lines) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            out.lines().map_while(Result::ok).try_for_each(|line| tx.send(line))
        });
        FileWatcher { child, lines }
    }

    fn line(&mut self) -> String {
        self.lines.recv_timeout(scaled(Duration::from_secs(20))).expect("a line in time")
    }
}

impl Drop for FileWatcher {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn wait_for_word(following: &mut FileWatcher, word: &str) {
    while !following.line().split_whitespace().any(|w| w == word) {}
}
