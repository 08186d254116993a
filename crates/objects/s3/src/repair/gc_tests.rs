//! Files are deleted only with proof; the others are adopted or quarantined.

use super::*;
use crate::disk::store::BlobStore;
use crate::repair::quarantine::{QuarantinePage, QuarantinedBlob};
use crate::repair::repairer::tests::copies;
use crate::replicas::connector::PeerConnector;
use crate::test_nodes::Rights;
use crate::test_nodes::{TestCluster, wait_until};
use http::{Method, StatusCode};
use serde_json::{Value, json};
use std::time::SystemTime;
use synod_kv_coordination::prefix_range;

/// Opens a node's store without a listener or background work.
fn hub(nodes: &TestCluster, name: &str) -> StoreContext {
    let store = BlobStore::open(&nodes.node_dir(name)).unwrap();
    StoreContext::new(name, nodes.keys.clone(), PeerConnector(None), store).0
}

async fn put_everywhere(nodes: &TestCluster, path: &str, data: &[u8]) -> BlobId {
    nodes.put(path, data).await;
    wait_until("copies", || ["a", "b", "c"].iter().all(|n| copies(&nodes.node_dir(n)).len() == 1))
        .await;
    let file = copies(&nodes.node_dir("a")).remove(0);
    file.file_name().unwrap().to_string_lossy().parse().unwrap()
}

/// Gives a node an old copy of the file that the node `a` has.
fn give_old_copy(nodes: &TestCluster, to: &StoreContext, blob: BlobId) {
    let path = to.store.path(blob);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::copy(&copies(&nodes.node_dir("a"))[0], &path).unwrap();
    let file = std::fs::File::open(path).unwrap();
    file.set_modified(SystemTime::now() - 2 * SURPLUS_GRACE).unwrap();
}

fn delete(nodes: &TestCluster, prefixes: &[&str]) {
    let range = |prefix| prefix_range(format!("{}{prefix}", keys::ROOT).as_bytes());
    let deletes = prefixes.iter().map(range).collect();
    assert!(nodes.keys.apply(WriteBatch { deletes, ..WriteBatch::default() }));
}

async fn quarantine_request(nodes: &TestCluster, request: Value) -> (u16, String) {
    let (status, _, body) =
        nodes.request_text("POST", "/?synod-quarantine=", &[], &request.to_string()).await;
    (status, body)
}

async fn list(nodes: &TestCluster) -> Vec<QuarantinedBlob> {
    let (_, body) = quarantine_request(nodes, json!({ "list": { "from": 0 } })).await;
    serde_json::from_str::<QuarantinePage>(&body).expect(&body).blobs
}

/// Starts a cluster on an old cluster's disks, assigned to the new nodes in order. Only keys under
/// the given prefixes are carried over.
async fn restore_cluster(
    old: &TestCluster,
    disks: &[&str],
    names: &[&str],
    prefixes: &[&str],
) -> TestCluster {
    let mut new = TestCluster::named(&[]).await;
    for prefix in prefixes {
        let prefix = format!("{}{prefix}", keys::ROOT).into_bytes();
        let pairs = keys::Keyspace::snapshot(&*old.keys).page(
            &prefix,
            &keys::prefix_end(&prefix),
            PAGE_SIZE,
        );
        let puts = pairs.unwrap().iter().map(|p| (p.key.to_vec(), p.value.to_vec())).collect();
        assert!(new.keys.apply(WriteBatch { puts, ..WriteBatch::default() }));
    }
    let removed = disks.iter().filter(|disk| !names.contains(disk)).map(|disk| (*disk).to_owned());
    new.keys.2.lock().expect("the lock is not poisoned").extend(removed);
    for (disk, name) in disks.iter().zip(names) {
        for file in copies(&old.node_dir(disk)) {
            let to = new.node_dir(name).join(file.strip_prefix(old.node_dir(disk)).unwrap());
            std::fs::create_dir_all(to.parent().unwrap()).unwrap();
            std::fs::copy(file, to).unwrap();
        }
        new.serving.push(new.node(name).await);
    }
    wait_until("nodes", || new.count(&keys::node("")) == names.len()).await;
    new
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_without_a_record_is_kept_regardless_of_age() {
    let nodes = TestCluster::start().await;
    let hub = hub(&nodes, "d");
    let old = BlobId::new(1_000);
    let uploading = BlobId::new(synod_clock::now_ms());
    for blob in [old, uploading] {
        let image = crate::disk::format::tests::image(blob, 10).0;
        let writing = hub.store.create(blob).unwrap().write(&[image.into()]).await;
        writing.unwrap().finish().unwrap();
    }
    assert_eq!(hub.reconcile_files().await, Ok(true));
    assert_eq!(copies(&nodes.node_dir("d")).len(), 2);
    assert_eq!((hub.status().quarantined, hub.status().quarantined_bytes), (1, 10));
    assert_eq!(hub.discard_quarantined(&[old, uploading]).await, Ok(1));
    assert_eq!(copies(&nodes.node_dir("d")), [hub.store.path(uploading)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_node_applies_deletion_tombstones() {
    let nodes = TestCluster::start().await;
    let blob = put_everywhere(&nodes, "/b/x", b"data").await;
    let away = hub(&nodes, "d");
    give_old_copy(&nodes, &away, blob);
    nodes.request(0, Method::DELETE, "/b/x", &[], b"").await;
    let leader = hub(&nodes, "e");
    leader.empty_trash(synod_clock::now_ms() + 1).await.unwrap();
    leader.delete_blobs(&[blob], &["d".into()]).await.unwrap();
    assert_eq!((nodes.count(&tombstone_prefix("d")), copies(&nodes.node_dir("d")).len()), (1, 1));
    away.apply_tombstones().await.unwrap();
    assert_eq!((nodes.count(&tombstone_prefix("d")), copies(&nodes.node_dir("d")).len()), (0, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stray_replica_is_removed_only_after_all_holders_verify() {
    let nodes = TestCluster::start().await;
    let blob = put_everywhere(&nodes, "/b/x", &[7; 1_000]).await;
    let stray = hub(&nodes, "d");
    give_old_copy(&nodes, &stray, blob);
    assert_eq!(stray.resolve_stray(blob).await, Ok(StrayOutcome::Removed));

    give_old_copy(&nodes, &stray, blob);
    for node in ["a", "b", "c"] {
        let file = copies(&nodes.node_dir(node)).remove(0);
        let mut bytes = std::fs::read(&file).unwrap();
        bytes[500] ^= 1;
        std::fs::write(file, bytes).unwrap();
    }
    assert_eq!(stray.resolve_stray(blob).await, Ok(StrayOutcome::Adopted));
    assert_eq!(copies(&nodes.node_dir("d")).len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_blob_record_is_rebuilt_or_reported() {
    let nodes = TestCluster::start().await;
    put_everywhere(&nodes, "/b/x", b"data").await;
    delete(&nodes, &["blob/"]);
    let empty = hub(&nodes, "d");
    empty.audit_integrity().await.unwrap();
    let status = empty.status();
    assert_eq!((status.missing, status.unreadable_objects), (1, vec!["b/x".to_owned()]));
    assert_eq!(list(&nodes).await, [], "an object refers to the files");
    assert_eq!(nodes.request(1, Method::GET, "/b/x", &[], b"").await.1, "data");
    assert_eq!(empty.audit_integrity().await.unwrap().unreadable, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_are_recovered_from_shuffled_and_renamed_disks() {
    let disks = ["a", "b", "c", "d", "e"];
    let old = TestCluster::named(&disks).await;
    let data: Vec<u8> = (0..300_001_u32).flat_map(|n| n.to_le_bytes()).collect();
    old.put("/b/large", &data).await;
    wait_until("parts", || disks.iter().flat_map(|n| copies(&old.node_dir(n))).count() == 4).await;
    for names in [["b", "c", "d", "e", "a"], ["v", "w", "x", "y", "z"]] {
        let new = restore_cluster(&old, &disks, &names, &["object/", "blob/"]).await;
        let deadline = std::time::Instant::now() + Duration::from_secs(60);
        while new.request(0, Method::GET, "/b/large", &[], b"").await.1 != data {
            assert!(std::time::Instant::now() < deadline, "not readable on {names:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    // Any three disks hold at least two of the four shards.
    let new = restore_cluster(&old, &disks[..3], &["x", "y", "z"], &[]).await;
    let listed = list(&new).await;
    assert_eq!((&*listed[0].key, listed[0].size), ("large", Some(data.len() as u64)));
    let recover = json!({ "recover": { "blobs": [listed[0].blob], "replace": false } });
    assert_eq!(quarantine_request(&new, recover.clone()).await.0, 200);
    let (status, read) = new.request(2, Method::GET, "/b/large", &[], b"").await;
    assert!(status == StatusCode::OK && read == data, "{status}");
    assert_eq!(quarantine_request(&new, recover).await.0, 409, "it is not quarantined any more");
    let discard = json!({ "discard": { "blobs": [listed[0].blob] } });
    assert_eq!(quarantine_request(&new, discard).await, (200, "0".into()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_root_manages_quarantined_files() {
    let mut nodes = TestCluster::start().await;
    let requests = [
        json!({ "list": { "from": 0 } }),
        json!({ "discard": { "blobs": [] } }),
        json!({ "recover": { "blobs": [], "replace": false } }),
    ];
    let rights = Rights { number: 1, read: true, write: true };
    nodes.keys.allow("ann", "b", Some(rights));
    let (_, _, pair) = nodes.request_text("GET", "/?synod-key=ann", &[], "").await;
    nodes.access = serde_json::from_str(&pair).unwrap();
    for request in requests {
        let unsigned = nodes
            .request_unsigned("POST", "/?synod-quarantine", &[], request.to_string().as_bytes())
            .await;
        let (status, message) = quarantine_request(&nodes, request).await;
        assert!(
            unsigned.0 == 403 && status == 403 && message.contains("role root"),
            "{status}: {message}"
        );
    }
}
