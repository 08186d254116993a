//! Versioning, tested against a naive model and through the S3 API.

use super::*;
use crate::disk::blob_id::BlobId;
use crate::disk::store::BlobStore;
use crate::metadata::commit::commit_write;
use crate::metadata::version_cursor::{VersionCursor, VersionEntry};
use crate::replicas::connector::PeerConnector;
use crate::test_nodes::{MemoryKeyspace, TestCluster, element_text};
use std::sync::Arc;
use synod_base::Rng;

const ON: &str = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
const OFF: &str = "<VersioningConfiguration><Status>Suspended</Status></VersioningConfiguration>";

/// Creates a node without a listener, over a keyspace with the bucket `b`.
fn hub(keys: &Arc<MemoryKeyspace>, dir: &std::path::Path) -> Arc<StoreContext> {
    let store = BlobStore::open(dir).unwrap();
    Arc::new(StoreContext::new("a", keys.clone(), PeerConnector(None), store).0)
}

fn keep(keys: &MemoryKeyspace, versions: Option<VersioningState>) {
    let mut change = WriteBatch::default();
    change
        .put(keys::bucket("b"), &BucketRecord { versioning: versions, ..BucketRecord::default() });
    assert!(keys.apply(change));
}

async fn list_versions(hub: &StoreContext, page: usize) -> Vec<VersionEntry> {
    let mut walk = VersionCursor::new("b", "");
    let mut all = Vec::new();
    loop {
        let some = walk.next_page(hub, page).await.unwrap();
        if some.is_empty() {
            return all;
        }
        all.extend(some);
    }
}

async fn write(hub: &StoreContext, key: &str, write: ObjectWrite<'_>) -> WriteResult {
    let done =
        commit_write(hub, ("b", key), write, &Preconditions::default(), &WriteBatch::default())
            .await;
    done.expect("the object is written")
}

async fn pairs_under(hub: &StoreContext, prefix: Vec<u8>) -> Vec<KvPair> {
    let end = prefix_end(&prefix);
    hub.keys.page(prefix, end, 1_000).await.unwrap()
}

/// Checks that every written blob is either in a version or in the trash, but not both.
async fn nothing_is_lost(hub: &StoreContext, mut written: Vec<BlobId>) {
    let mut found = Vec::new();
    for entry in list_versions(hub, 1_000).await {
        found.extend(entry.head.pieces.iter().map(|(blob, _)| *blob));
    }
    for entry in pairs_under(hub, keys::trash_prefix()).await {
        found.extend(keys::decode::<Vec<BlobId>>(&entry).unwrap());
    }
    found.sort();
    written.sort();
    assert_eq!(found, written);
}

/// A version in the model: its ID, its content, and whether it is a delete marker.
type Known = (String, String, bool);

#[tokio::test]
async fn random_operations_match_a_naive_versioning_model() {
    let dir = tempfile::tempdir().unwrap();
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let keys = Arc::new(MemoryKeyspace::default());
        let hub = hub(&keys, dir.path());
        keep(&keys, None);
        let mut on = None;
        let mut written = Vec::new();
        // Versions are newest first. One key is a prefix of the other.
        let mut model: [(&str, Vec<Known>); 2] = [("k", vec![]), ("k\u{1}", vec![])];
        for step in 0..60 {
            if rng.below(8) == 0 {
                on = Some(
                    [VersioningState::Enabled, VersioningState::Suspended][rng.below(2) as usize],
                );
                keep(&keys, on);
            }
            let (key, known) = &mut model[rng.below(2) as usize];
            let content = format!("{step}");
            let blob = BlobId::new(step);
            let pieces = vec![(blob, 1)];
            let head = ObjectMeta { etag: content.clone(), pieces, ..ObjectMeta::default() };
            let new = match rng.below(4) {
                0 | 1 => Some((ObjectWrite::Put(&head), false)),
                2 => Some((ObjectWrite::Delete, true)),
                _ => None,
            };
            if let Some((new, marker)) = new {
                let done = write(&hub, key, new).await;
                written.extend(Some(blob).filter(|_| !marker));
                let id = done.version.unwrap_or_else(|| NULL_VERSION.into());
                assert_eq!(
                    id == NULL_VERSION,
                    on != Some(VersioningState::Enabled),
                    "seed {seed}, step {step}"
                );
                if id == NULL_VERSION {
                    known.retain(|(id, ..)| id != NULL_VERSION);
                }
                if on.is_some() || !marker {
                    let content = if marker { String::new() } else { content };
                    known.insert(0, (id, content, marker));
                }
            } else if !known.is_empty() {
                let (id, ..) = known.remove(rng.below(known.len() as u64) as usize);
                write(&hub, key, ObjectWrite::DeleteVersion { version: &id, bypass: false }).await;
            }
            let found = list_versions(&hub, 1 + rng.below(5) as usize).await;
            let summarize = |entry: &VersionEntry| {
                let id = entry.head.version().to_owned();
                let content = entry.head.etag.clone();
                (entry.key.clone(), entry.is_latest, (id, content, entry.head.is_delete_marker))
            };
            let expected: Vec<_> = model
                .iter()
                .flat_map(|(key, all)| {
                    let indexed = all.iter().enumerate();
                    indexed.map(|(index, one)| ((*key).to_owned(), index == 0, one.clone()))
                })
                .collect();
            let found: Vec<_> = found.iter().map(summarize).collect();
            assert_eq!(found, expected, "seed {seed}, step {step}");
            for (key, all) in &model {
                let object = find_object(&hub, "b", key).await.unwrap().map(|(head, _)| head.etag);
                let newest = all.first().filter(|(.., marker)| !marker);
                assert_eq!(object, newest.map(|(_, content, _)| content.clone()));
                for (id, content, marker) in all {
                    let found = find_version(&hub, "b", key, Some(id)).await.unwrap();
                    let found = found.unwrap().head;
                    assert_eq!((&found.etag, found.is_delete_marker), (content, *marker));
                }
            }
        }
        nothing_is_lost(&hub, written).await;
        let nulls = model.iter().flat_map(|(_, all)| all.iter().enumerate());
        let nulls =
            nulls.filter(|(index, (id, _, marker))| id == NULL_VERSION && (*index > 0 || *marker));
        assert_eq!(
            pairs_under(&hub, keys::null("b", "")).await.len(),
            nulls.count(),
            "seed {seed}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writers_lose_no_versions() {
    let dir = tempfile::tempdir().unwrap();
    let keys = Arc::new(MemoryKeyspace::default());
    let hub = hub(&keys, dir.path());
    keep(&keys, Some(VersioningState::Enabled));
    let tasks = (0..6_u64).map(|seed| {
        let hub = hub.clone();
        synod_task::spawn(async move {
            let mut rng = Rng::new(seed);
            let mut own_versions = Vec::new();
            for step in 0..200 {
                let head = ObjectMeta { etag: format!("{seed}-{step}"), ..ObjectMeta::default() };
                match rng.below(3) {
                    0 => {
                        own_versions.extend(write(&hub, "k", ObjectWrite::Put(&head)).await.version)
                    }
                    1 => own_versions.extend(write(&hub, "k", ObjectWrite::Delete).await.version),
                    _ if !own_versions.is_empty() => {
                        let id = own_versions.remove(rng.below(own_versions.len() as u64) as usize);
                        write(
                            &hub,
                            "k",
                            ObjectWrite::DeleteVersion { version: &id, bypass: false },
                        )
                        .await;
                    }
                    _ => {}
                }
                tokio::task::yield_now().await;
            }
            own_versions
        })
    });
    let mut left = Vec::new();
    for task in tasks.collect::<Vec<_>>() {
        left.extend(task.await.expect("the lock is not poisoned"));
    }
    let entries = list_versions(&hub, 1_000).await;
    let mut found: Vec<String> =
        entries.iter().map(|entry| entry.head.version().to_owned()).collect();
    assert!(found.is_sorted(), "the newest comes first");
    found.sort();
    left.sort();
    assert_eq!(found, left);
    let object = find_object(&hub, "b", "k").await.unwrap();
    assert_eq!(object.is_some(), entries.first().is_some_and(|entry| !entry.head.is_delete_marker));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_exposes_versions_and_delete_markers() {
    let nodes = TestCluster::start().await;
    let version = |head: &http::HeaderMap| {
        let id = head.get("x-amz-version-id").map(|id| id.to_str().unwrap().to_owned());
        id.unwrap_or_default()
    };
    // An object that predates versioning has the version `null`.
    nodes.put("/b/x", b"first").await;
    nodes.assert_responses(&[("PUT", "/b?versioning=", ON, 200, "")]).await;
    let (_, head, _) = nodes.request_text("PUT", "/b/x", &[], "second").await;
    let second = version(&head);
    assert!(is_version_id(&second) && second != NULL_VERSION, "{second}");
    let (status, head, _) = nodes.request_text("DELETE", "/b/x", &[], "").await;
    let marker = version(&head);
    assert!(status == 204 && head["x-amz-delete-marker"] == "true" && marker != second);

    let (status, head, reply) = nodes.request_text("GET", "/b/x", &[], "").await;
    assert!(status == 404 && reply.contains("NoSuchKey") && version(&head) == marker, "{reply}");
    assert_eq!(head["x-amz-delete-marker"], "true");
    let (status, head, _) =
        nodes.request_text("HEAD", &format!("/b/x?versionId={marker}"), &[], "").await;
    assert!(status == 405 && head["x-amz-delete-marker"] == "true");
    let (status, head, reply) = nodes.request_text("GET", "/b/x?versionId=null", &[], "").await;
    assert_eq!((status, &*version(&head), &*reply), (200, "null", "first"));
    let missing = "0".repeat(32);
    nodes
        .assert_responses(&[
            ("GET", &format!("/b/x?versionId={second}"), "", 200, "second"),
            ("GET", &format!("/b/x?versionId={missing}"), "", 404, "NoSuchVersion"),
            ("GET", "/b/x?versionId=other", "", 400, "InvalidArgument"),
            ("GET", "/b?prefix=x", "", 200, "</IsTruncated><Marker></Marker></ListBucketResult>"),
            ("GET", "/b?versioning=", "", 200, "<Status>Enabled</Status>"),
            ("PUT", "/b?versioning=", "<VersioningConfiguration/>", 400, "MalformedXML"),
            ("DELETE", "/b", "", 409, "BucketNotEmpty"),
        ])
        .await;

    // Copying an old version makes it the latest again.
    let copy = format!("b/x?versionId={second}");
    let (status, head, _) =
        nodes.request_text("PUT", "/b/x", &[("x-amz-copy-source", &copy)], "").await;
    assert!(status == 200 && head["x-amz-copy-source-version-id"] == *second);
    let third = version(&head);
    nodes.assert_responses(&[("GET", "/b/x", "", 200, "second")]).await;
    let copy = format!("b/x?versionId={marker}");
    let (status, _, reply) =
        nodes.request_text("PUT", "/b/y", &[("x-amz-copy-source", &copy)], "").await;
    assert!(status == 400 && reply.contains("InvalidRequest"), "{reply}");

    // Pages of one version each, in order.
    let mut found = Vec::new();
    let mut from = String::new();
    loop {
        let path = format!("/b?max-keys=1&versions={from}");
        let (_, _, reply) = nodes.request_text("GET", &path, &[], "").await;
        found.push(element_text(&reply, "VersionId").to_owned());
        assert_eq!(element_text(&reply, "IsLatest") == "true", found.len() == 1, "{reply}");
        if element_text(&reply, "IsTruncated") == "false" {
            break;
        }
        let next = element_text(&reply, "NextVersionIdMarker");
        from = format!("&key-marker=x&version-id-marker={next}");
    }
    assert_eq!(found, [&*third, &*marker, &*second, NULL_VERSION]);

    // Deleting the marker or the latest version restores the previous one.
    let objects = [&third, &marker]
        .map(|id| format!("<Object><Key>x</Key><VersionId>{id}</VersionId></Object>"));
    let request = format!("<Delete>{}</Delete>", objects.concat());
    let (status, _, reply) = nodes.request_text("POST", "/b?delete=", &[], &request).await;
    assert!(status == 200 && reply.matches("<Deleted>").count() == 2, "{reply}");
    assert_eq!(element_text(&reply, "DeleteMarkerVersionId"), marker);
    nodes.assert_responses(&[("GET", "/b/x", "", 200, "second")]).await;
    nodes.assert_responses(&[("DELETE", &format!("/b/x?versionId={second}"), "", 204, "")]).await;
    nodes.assert_responses(&[("GET", "/b/x", "", 200, "first")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_objects_replace_only_each_other_while_versioning_is_suspended() {
    let nodes = TestCluster::start().await;
    nodes.put("/b/x", b"first").await;
    nodes.assert_responses(&[("PUT", "/b?versioning=", ON, 200, "")]).await;
    nodes
        .assert_responses(&[
            ("PUT", "/b/y", "kept", 200, ""),
            ("PUT", "/b?versioning=", OFF, 200, ""),
        ])
        .await;
    for body in ["one", "two"] {
        let (_, head, _) = nodes.request_text("PUT", "/b/y", &[], body).await;
        assert!(!head.contains_key("x-amz-version-id"));
    }
    let (_, _, reply) = nodes.request_text("GET", "/b?prefix=y&versions=", &[], "").await;
    assert_eq!(reply.matches("<Version>").count(), 2, "{reply}");
    nodes
        .assert_responses(&[("DELETE", "/b/y", "", 204, ""), ("GET", "/b/y", "", 404, "NoSuchKey")])
        .await;
    let (_, _, reply) = nodes.request_text("GET", "/b?prefix=y&versions=", &[], "").await;
    let counts = ["<Version>", "<DeleteMarker>"].map(|kind| reply.matches(kind).count());
    assert_eq!(counts, [1, 1], "{reply}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_listings_support_prefixes_and_markers() {
    let nodes = TestCluster::start().await;
    nodes.assert_responses(&[("PUT", "/b?versioning=", ON, 200, "")]).await;
    for key in ["a", "d/1", "d/1", "d/2", "e"] {
        nodes.put(&format!("/b/{key}"), b"x").await;
    }
    let list = async |more: &str| {
        let path = format!("/b?versions={}", more.replace('/', "%2F"));
        nodes.request_text("GET", &path, &[], "").await
    };
    let (_, _, reply) = list("&delimiter=/").await;
    assert_eq!(
        (reply.matches("<Version>").count(), element_text(&reply, "CommonPrefixes")),
        (2, "<Prefix>d/")
    );
    let (_, _, reply) = list("&delimiter=/&max-keys=2").await;
    assert_eq!(element_text(&reply, "NextKeyMarker"), "d/", "{reply}");
    let (_, _, reply) = list("&delimiter=/&key-marker=d/").await;
    assert_eq!((reply.matches("<Key>").count(), element_text(&reply, "Key")), (1, "e"), "{reply}");
    let (_, _, reply) = list("&key-marker=d/1&prefix=d/").await;
    assert_eq!(
        (reply.matches("<Key>").count(), element_text(&reply, "Key")),
        (1, "d/2"),
        "{reply}"
    );
    let (status, _, reply) = list("&version-id-marker=null").await;
    assert!(status == 400 && reply.contains("InvalidArgument"), "{reply}");
    let (_, _, reply) = list("&max-keys=0").await;
    assert_eq!(element_text(&reply, "IsTruncated"), "false");
}

/// `aws s3 rb` does not see incomplete uploads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_uploads_do_not_block_bucket_deletion() {
    let nodes = TestCluster::start().await;
    let setup = [
        ("PUT", "/gone", "", 200, ""),
        ("POST", "/gone/a/b?uploads=", "", 200, ""),
        ("POST", "/gone/c?uploads=", "", 200, ""),
        ("PUT", "/gone/d", "x", 200, ""),
        ("DELETE", "/gone", "", 409, "BucketNotEmpty"),
        ("GET", "/gone?uploads=", "", 200, "<Key>a/b</Key>"),
        ("DELETE", "/gone/d", "", 204, ""),
        ("DELETE", "/gone", "", 204, ""),
        ("GET", "/gone", "", 404, "NoSuchBucket"),
    ];
    nodes.assert_responses(&setup).await;
}
