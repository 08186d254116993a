//! Repair of lost and corrupt replicas and shards.

use super::{SCRUB_PERIOD_HOURS, is_scrub_due};
use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::disk::store::BlobStore;
use crate::metadata::keyspace as keys;
use crate::metadata::keyspace::WriteBatch;
use crate::repair::status::NodeStatus;
use crate::test_nodes::{TestCluster, wait_until};
use bytes::Bytes;
use http::{Method, StatusCode};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_kv_coordination::txn::single_key;

/// Returns all blob files of a node.
pub fn copies(dir: &Path) -> Vec<PathBuf> {
    let subdirs = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let subdirs = subdirs.filter(|subdir| subdir.file_name() != "unfinished");
    subdirs
        .flat_map(|subdir| std::fs::read_dir(subdir.path()).into_iter().flatten().flatten())
        .map(|file| file.path())
        .collect()
}

/// Waits until each node reports `wanted` failed repairs.
async fn until_lost(nodes: &TestCluster, expected: u64) {
    let started = Instant::now();
    loop {
        let (_, _, reply) = nodes.request_text("GET", "/?synod-scrub=", &[], "").await;
        let statuses: Vec<NodeStatus> =
            serde_json::from_str(&reply).expect("node statuses as JSON");
        let mut lost = statuses.iter().map(|node| node.status.as_ref().map(|status| status.lost));
        if lost.all(|lost| lost == Some(expected)) {
            return;
        }
        assert!(started.elapsed() < Duration::from_secs(20), "not {expected}: {reply}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_and_missing_replicas_are_repaired() {
    let nodes = TestCluster::start().await;
    let data: Vec<u8> = (0..300_000_u32).flat_map(|n| n.to_le_bytes()).collect();
    nodes.put("/b/large", &data).await;
    nodes.put("/b/none", b"").await;
    wait_until("copies", || ["a", "b", "c"].iter().all(|n| copies(&nodes.node_dir(n)).len() == 1))
        .await;
    let original = std::fs::read(&copies(&nodes.node_dir("a"))[0]).unwrap();

    // One replica is corrupt in the middle, and one is missing.
    let damaged = copies(&nodes.node_dir("a"))[0].clone();
    let gone = copies(&nodes.node_dir("b"))[0].clone();
    let mut corrupt = original.clone();
    corrupt[700_000] ^= 1;
    std::fs::write(&damaged, &corrupt).unwrap();
    std::fs::remove_file(&gone).unwrap();
    for node in 0..3 {
        let (status, read) = nodes.request(node, Method::GET, "/b/large", &[], b"").await;
        assert!(status == StatusCode::OK && read == data, "{node}: {status}");
    }
    wait_until("repair", || std::fs::read(&damaged).is_ok_and(|now| now == original)).await;
    wait_until("repair", || std::fs::read(&gone).is_ok_and(|now| now == original)).await;

    let range = [("range", "bytes=65530-700000")];
    let (status, read) = nodes.request(2, Method::GET, "/b/large", &range, b"").await;
    assert!(status == StatusCode::PARTIAL_CONTENT && read == data[65_530..=700_000]);
    assert_eq!(
        nodes.request(1, Method::GET, "/b/none", &[], b"").await,
        (StatusCode::OK, Bytes::new())
    );

    // Without an intact replica, reads fail rather than return short or wrong data.
    for node in ["a", "b", "c"] {
        std::fs::write(&copies(&nodes.node_dir(node))[0], &corrupt[..800_000]).unwrap();
    }
    let (status, reply) = nodes.request(0, Method::GET, "/b/large", &[], b"").await;
    let reply = String::from_utf8_lossy(&reply).into_owned();
    assert!(status == StatusCode::INTERNAL_SERVER_ERROR && reply.contains("3 copies"), "{reply}");
    // Every node reports the loss until no object needs the blob.
    until_lost(&nodes, 1).await;
    // The object can still be overwritten and deleted.
    nodes.put("/b/large", b"new").await;
    until_lost(&nodes, 0).await;
    assert_eq!(nodes.request(1, Method::GET, "/b/large", &[], b"").await.1, "new");
    assert_eq!(
        nodes.request(1, Method::DELETE, "/b/large", &[], b"").await.0,
        StatusCode::NO_CONTENT
    );
    assert_eq!(nodes.request(2, Method::GET, "/b/large", &[], b"").await.0, StatusCode::NOT_FOUND);
}

/// Seven nodes erasure-code large objects, and any four of the six shards suffice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erasure_coded_object_survives_two_lost_shards() {
    let names = ["a", "b", "c", "d", "e", "f", "g"];
    let nodes = TestCluster::named(&names).await;
    let data: Vec<u8> = (0..700_000_u32).flat_map(|n| n.to_le_bytes()).collect();
    nodes.put("/b/large", &data).await;
    let parts = || names.iter().flat_map(|n| copies(&nodes.node_dir(n))).collect::<Vec<_>>();
    wait_until("parts", || parts().len() == 6).await;
    let originals: Vec<(PathBuf, Vec<u8>)> =
        parts().into_iter().map(|part| (part.clone(), std::fs::read(part).unwrap())).collect();
    assert!(originals.iter().all(|(_, part)| part.len() < data.len() / 3), "a quarter each");

    // One shard is corrupt in the middle, and one is missing.
    let mut corrupt = originals[0].1.clone();
    corrupt[300_000] ^= 1;
    std::fs::write(&originals[0].0, &corrupt).unwrap();
    std::fs::remove_file(&originals[3].0).unwrap();
    for node in 0..names.len() {
        let (status, read) = nodes.request(node, Method::GET, "/b/large", &[], b"").await;
        assert!(status == StatusCode::OK && read == data, "{node}: {status}");
    }
    let range = [("range", "bytes=65530-700000")];
    let (status, read) = nodes.request(2, Method::GET, "/b/large", &range, b"").await;
    assert!(status == StatusCode::PARTIAL_CONTENT && read == data[65_530..=700_000]);

    // The holders rebuild identical shards.
    for (path, part) in &originals {
        if !std::fs::read(path).is_ok_and(|now| now == *part) {
            let blob = path.file_name().and_then(|name| name.to_str()).unwrap();
            let node = path.ancestors().nth(2).and_then(|dir| dir.file_name()).unwrap();
            let mut change = WriteBatch::default();
            let node = node.to_str().unwrap();
            change.put(keys::repair(node, blob.parse().unwrap()), &());
            assert!(nodes.keys.apply(change));
        }
    }
    let is_whole =
        |(path, part): &(PathBuf, Vec<u8>)| std::fs::read(path).is_ok_and(|now| now == *part);
    wait_until("repair", || originals.iter().all(is_whole)).await;

    // Three lost shards are too many: reads fail rather than return short or wrong data.
    for (path, _) in &originals[..3] {
        std::fs::write(path, &corrupt[..200_000]).unwrap();
    }
    let (status, reply) = nodes.request(0, Method::GET, "/b/large", &[], b"").await;
    let reply = String::from_utf8_lossy(&reply).into_owned();
    assert!(status == StatusCode::INTERNAL_SERVER_ERROR && reply.contains("4 of 6"), "{reply}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_and_replaced_data_is_removed_and_nothing_else() {
    let nodes = TestCluster::start().await;
    nodes.put("/b/old", b"one").await;
    nodes.put("/b/old", b"two").await;
    nodes.put("/b/gone", b"three").await;
    nodes.put("/b/kept", b"four").await;
    assert_eq!(
        nodes.request(0, Method::DELETE, "/b/gone", &[], b"").await.0,
        StatusCode::NO_CONTENT
    );
    wait_until("copies", || ["a", "b", "c"].iter().all(|n| copies(&nodes.node_dir(n)).len() == 4))
        .await;

    // An extra node empties the trash now, instead of waiting for the background task.
    let store = BlobStore::open(&nodes.node_dir("d")).unwrap();
    let (hub, _damaged) = StoreContext::new(
        "d",
        nodes.keys.clone(),
        crate::replicas::connector::PeerConnector(None),
        store,
    );
    hub.empty_trash(synod_clock::now_ms() - 60_000)
        .await
        .expect("emptying the trash works with no old blobs");
    assert_eq!(nodes.count(&keys::trash_prefix()), 2);
    hub.empty_trash(synod_clock::now_ms() + 1).await.unwrap();
    assert_eq!((nodes.count(&keys::trash_prefix()), nodes.count(&keys::blobs())), (0, 2));
    assert!(["a", "b", "c"].iter().all(|n| copies(&nodes.node_dir(n)).len() == 2));
    assert_eq!(nodes.request(1, Method::GET, "/b/old", &[], b"").await.1, "two");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exactly_one_concurrent_conditional_create_succeeds() {
    let nodes = Arc::new(TestCluster::start().await);
    let tasks = (0..64).map(|n: usize| {
        let nodes = nodes.clone();
        synod_task::spawn(async move {
            let if_absent = [("if-none-match", "*")];
            nodes
                .request(n % 3, Method::PUT, "/b/lock", &if_absent, n.to_string().as_bytes())
                .await
                .0
        })
    });
    let mut created = 0;
    for task in tasks.collect::<Vec<_>>() {
        match task.await.expect("the lock is not poisoned") {
            StatusCode::OK => created += 1,
            other => assert_eq!(other, StatusCode::PRECONDITION_FAILED),
        }
    }
    assert_eq!(created, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_needs_two_nodes_and_the_third_catches_up() {
    let mut nodes = TestCluster::start().await;
    nodes.serving[2].close();
    // The node is registered but unreachable.
    let closed_port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", closed_port.local_addr().unwrap());
    drop(closed_port);
    let mut change = WriteBatch::default();
    change.put(keys::node("c"), &keys::NodeRecord { url: url.clone(), ..Default::default() });
    nodes.keys.apply(change);
    let started = Instant::now();
    nodes.put("/b/x", b"data").await;
    assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
    wait_until("the third copy", || copies(&nodes.node_dir("c")).len() == 1).await;

    let mut change = WriteBatch::default();
    change.put(keys::node("b"), &keys::NodeRecord { url, ..Default::default() });
    nodes.keys.apply(change);
    let (status, reply) = nodes.request(0, Method::PUT, "/b/y", &[], b"data").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{reply:?}");
    nodes.serving.clear();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_closes_when_100_continue_is_never_sent() {
    let nodes = TestCluster::start().await;
    let expect_header = [("expect", "100-continue")];
    for (path, body, status, closes) in [
        ("/b/empty", "", StatusCode::OK, true),
        ("/b/full", "body", StatusCode::OK, false),
        ("/none/full", "body", StatusCode::NOT_FOUND, true),
    ] {
        let answer =
            nodes.request_streaming(0, Method::PUT, path, &expect_header, body.as_bytes()).await;
        let found = answer.headers().get("connection").is_some_and(|value| value == "close");
        assert_eq!((answer.status(), found), (status, closes), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_replicated_blob_gains_replicas() {
    let mut nodes = TestCluster::start().await;
    nodes.put("/b/x", b"data").await;
    wait_until("copies", || ["a", "b", "c"].iter().all(|n| copies(&nodes.node_dir(n)).len() == 1))
        .await;
    // Simulate a blob written by a single-node cluster.
    let blob = copies(&nodes.node_dir("a"))[0].file_name().unwrap().to_owned();
    let blob: BlobId = blob.to_string_lossy().parse().unwrap();
    let mut change = WriteBatch::default();
    change.put(
        keys::blob(blob),
        &keys::BlobRecord { data_shards: 1, size: 4, nodes: vec!["a".into()], object: None },
    );
    nodes.keys.apply(change);
    for node in ["b", "c"] {
        std::fs::remove_file(&copies(&nodes.node_dir(node))[0]).unwrap();
    }
    nodes.serving.push(nodes.node("d").await);
    wait_until("three copies", || {
        // A slow first write may leave a fourth file behind.
        ["a", "b", "c", "d"].iter().map(|n| copies(&nodes.node_dir(n)).len()).sum::<usize>() >= 3
    })
    .await;
}

/// Returns the number of files on each node.
fn spread(nodes: &TestCluster, names: &[&str]) -> Vec<usize> {
    names.iter().map(|name| copies(&nodes.node_dir(name)).len()).collect()
}

/// One node leaves permanently, and another joins.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_are_rebalanced_when_nodes_join_and_leave() {
    let names = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let mut nodes = TestCluster::named(&names[..7]).await;
    let data: Vec<u8> = (0..300_000_u32).flat_map(|n| n.to_le_bytes()).collect();
    for n in 0..12 {
        nodes.put(&format!("/b/large{n}"), &data).await;
        nodes.put(&format!("/b/small{n}"), &data[n..100]).await;
    }
    let sum = |nodes: &TestCluster, names| spread(nodes, names).iter().sum::<usize>();
    wait_until("copies", || sum(&nodes, &names) == 12 * (6 + 3)).await;

    nodes.serving[1].close();
    nodes.keys.2.lock().expect("the lock is not poisoned").insert("b".into());
    let lost_count = copies(&nodes.node_dir("b")).len();
    let removed =
        WriteBatch { deletes: vec![single_key(keys::node("b"))], ..WriteBatch::default() };
    assert!(lost_count > 0 && nodes.keys.apply(removed));
    let survivors = ["a", "c", "d", "e", "f", "g"];
    wait_until("others make them", || sum(&nodes, &survivors) >= 12 * (6 + 3)).await;

    nodes.serving.push(nodes.node("h").await);
    wait_until("the new one gets some", || copies(&nodes.node_dir("h")).len() >= 8).await;
    for n in 0..12 {
        for node in [0, 7] {
            let large = nodes.request(node, Method::GET, &format!("/b/large{n}"), &[], b"").await;
            let small = nodes.request(node, Method::GET, &format!("/b/small{n}"), &[], b"").await;
            assert!(large.1 == data && small.1 == data[n..100], "{n}: {} {}", large.0, small.0);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_without_valid_secrets_are_denied() {
    let mut nodes = TestCluster::start().await;
    nodes.put("/b/x", b"data").await;
    let blob = copies(&nodes.node_dir("a"))[0].file_name().unwrap().to_owned();
    let path = format!("/_synod/blob/{}?from=0&to=1", blob.to_string_lossy());
    assert_eq!(nodes.request(0, Method::GET, &path, &[], b"").await.0, StatusCode::FORBIDDEN);
    nodes.access.secret_key = "other".into();
    let (status, reply) = nodes.request(0, Method::GET, "/b/x", &[], b"").await;
    assert_eq!(status, StatusCode::FORBIDDEN);
    assert!(String::from_utf8_lossy(&reply).contains("SignatureDoesNotMatch"));
}

/// Rounds start more than an hour apart.
#[test]
fn every_replica_is_scrubbed_once_a_month() {
    for low in [0_u16, 7, 719, 720, u16::MAX] {
        let mut id = [0; 16];
        id[14..].copy_from_slice(&low.to_be_bytes());
        let mut until = 1_000;
        let mut turns = 0;
        while until < 1_000 + SCRUB_PERIOD_HOURS {
            let now = (until + 2).min(1_000 + SCRUB_PERIOD_HOURS);
            turns += u32::from(is_scrub_due(BlobId(id), (until + 1, now)));
            until = now;
        }
        assert_eq!(turns, 1, "{low}");
    }
}
