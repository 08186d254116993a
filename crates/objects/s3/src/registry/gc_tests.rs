//! Only unreferenced blobs are collected, and only after a day.

use super::*;
use crate::disk::store::BlobStore;
use crate::registry::tests::{Docker, manifest};
use crate::replicas::connector::PeerConnector;
use serde_json::json;
use synod_s3_records::inventory::{PROVENANCE_HEADER, Provenance, StoredImage};

/// Runs a collection `hours` in the future, and returns the number of blobs deleted.
async fn after(docker: &Docker, hours: u64) -> u64 {
    let dir = tempfile::tempdir().unwrap();
    let store = BlobStore::open(dir.path()).unwrap();
    let (hub, _damaged) = StoreContext::new("d", docker.0.keys.clone(), PeerConnector(None), store);
    let hub = Arc::new(hub);
    // A node holds collections up until it has counted its quarantined files.
    while hub
        .statuses(false)
        .await
        .unwrap()
        .into_iter()
        .filter_map(|node| node.status)
        .any(|status| status.quarantined_image_files > 0)
    {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    let now = synod_clock::now_ms() + hours * 3_600_000;
    let mut known = ReferenceCache::new();
    inventory::expire(&hub, now).await.unwrap();
    collect_garbage(&hub, "jobs/", &mut known, now).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreferenced_blobs_are_collected_after_a_day() {
    let docker = Docker::start().await;
    let mut texts = Vec::new();
    for name in ["a", "b", "c"] {
        let config = docker.push(name, &format!("{{{name}")).await;
        let layer = docker.push("x", &format!("layer {name}")).await;
        let text = manifest(&config, &[layer]);
        let put =
            docker.request("PUT", &format!("/v2/{name}/manifests/1"), MEDIA_TYPES[0], &text).await;
        assert_eq!(put.0, 201, "{}", put.2);
        texts.push(text);
    }
    docker.push("x", "nobody's").await;
    assert_eq!(after(&docker, 23).await, 0);
    assert_eq!(after(&docker, 25).await, 1);
    // One image is in an index, one is used by a job, and one is unreferenced.
    let digest = |text: &String| super::super::tests::digest(text);
    let entry = json!({ "mediaType": MEDIA_TYPES[0], "digest": digest(&texts[0]), "size": 1 });
    let list = json!({ "schemaVersion": 2, "manifests": [entry] }).to_string();
    assert_eq!(docker.request("PUT", "/v2/all/manifests/1", MEDIA_TYPES[2], &list).await.0, 201);
    let mut job = WriteBatch::default();
    job.put(b"jobs/x".into(), &json!({ "image": { "digest": digest(&texts[1]) } }));
    assert!(docker.0.keys.apply(job));
    for name in ["a", "b", "c"] {
        assert_eq!(
            docker.request("DELETE", &format!("/v2/{name}/manifests/1"), "", "").await.0,
            202
        );
    }
    assert_eq!(after(&docker, 23).await, 0);
    assert_eq!(after(&docker, 25).await, 3);
    assert_eq!(after(&docker, 1_000).await, 0);
    for (text, (name, status)) in texts.iter().zip([("a", 200), ("b", 200), ("c", 404)]) {
        let path = format!("/v2/{name}/manifests/{}", digest(text));
        assert_eq!(docker.request("GET", &path, "", "").await.0, status);
    }
    assert_eq!(docker.0.count(&keys::object(BUCKET, "manifests/c/")), 0);
    let links = |name: &str| docker.0.count(&keys::object(BUCKET, &format!("uploaded/{name}/")));
    assert_eq!(["a", "b", "c", "x"].map(links), [2, 2, 0, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_referrer_lives_as_long_as_its_subject() {
    let docker = Docker::start().await;
    let config = docker.push("a", "{}").await;
    let image = manifest(&config, &[]);
    let subject = super::super::tests::digest(&image);
    let mut signature: serde_json::Value = serde_json::from_str(&image).unwrap();
    signature["subject"] = json!({ "digest": subject, "size": image.len() });
    let signature = signature.to_string();
    let signed = super::super::tests::digest(&signature).to_string();
    for (reference, text) in [("1", &image), (signed.as_str(), &signature)] {
        let path = format!("/v2/a/manifests/{reference}");
        assert_eq!(docker.request("PUT", &path, MEDIA_TYPES[1], text).await.0, 201);
    }
    let referrers = format!("/v2/a/referrers/{subject}");
    assert_eq!(after(&docker, 25).await, 0);
    assert!(docker.request("GET", &referrers, "", "").await.2.contains(&signed));
    assert_eq!(docker.request("DELETE", "/v2/a/manifests/1", "", "").await.0, 202);
    assert_eq!(after(&docker, 25).await, 3);
    assert!(!docker.request("GET", &referrers, "", "").await.2.contains(&signed));
}

#[test]
fn referenced_blobs_do_not_count_against_the_limit_of_a_round() {
    let blob = |n: usize| (format!("sha256:{n:064x}").parse::<Digest>().unwrap(), 1);
    let old: Vec<(Digest, i64)> = (0..=MAX_CANDIDATES).map(blob).collect();
    let needed: BTreeSet<Digest> =
        old[..MAX_CANDIDATES].iter().map(|(digest, _)| digest.clone()).collect();
    assert_eq!(garbage(&old, &needed), [&old[MAX_CANDIDATES]]);
    assert_eq!(garbage(&old, &BTreeSet::new()).len(), MAX_CANDIDATES);
}

/// Stores an image of two blobs as `app:TAG`.
async fn store(docker: &Docker, tag: &str, provenance: &Provenance) -> Digest {
    let text = manifest(&docker.push("app", &format!("config of {tag}")).await, &[]);
    let provenance = provenance.to_header();
    let headers = [
        ("authorization", docker.1.as_str()),
        ("content-type", MEDIA_TYPES[0]),
        (PROVENANCE_HEADER, provenance.as_str()),
    ];
    let path = format!("/v2/app/manifests/{tag}");
    assert_eq!(docker.0.request_unsigned("PUT", &path, &headers, text.as_bytes()).await.0, 201);
    super::super::tests::digest(&text)
}

async fn listed(docker: &Docker) -> Vec<StoredImage> {
    serde_json::from_str(&docker.request("GET", "/v2/_images/list", "", "").await.2).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_unused_images_of_deployments_expire_and_their_data_stays_for_a_day() {
    let mut docker = Docker::start().await;
    let built = Provenance::Built { inputs: None, bases: BTreeMap::new() };
    let released = store(&docker, "kept", &built).await;
    store(&docker, "unused", &built).await;
    store(&docker, "pull-1", &Provenance::Pulled { origin: None }).await;
    store(&docker, "pull-2", &Provenance::Pulled { origin: None }).await;
    store(&docker, "pushed", &Provenance::Pushed).await;

    let mut release = WriteBatch::default();
    release.put(b"synod/release/shop/spec/1".into(), &json!({ "digest": released }));
    assert!(docker.0.keys.apply(release));

    assert_eq!(after(&docker, 6 * 24).await, 0);
    assert_eq!(listed(&docker).await.len(), 5);
    assert_eq!(after(&docker, 8 * 24).await, 0);
    assert_eq!(after(&docker, 10 * 24).await, 4);

    let images = listed(&docker).await;
    let names = Vec::from_iter(images.iter().map(StoredImage::name));
    assert_eq!(names, ["app:kept", "app:pull-2", "app:pushed"]);

    for (tag, revision, status) in [
        ("kept", images[0].revision, 409),
        ("pushed", images[2].revision - 1, 409),
        ("pushed", images[2].revision, 204),
    ] {
        let path = format!("/v2/app/manifests/{tag}?synod-unused={revision}");
        assert_eq!(docker.request("DELETE", &path, "", "").await.0, status, "{path}");
    }

    let rights = crate::test_nodes::Rights { number: 1, read: true, write: true };
    docker.log_in("ann", &[("other", rights)]).await;
    assert!(listed(&docker).await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn base_outlives_the_build_that_names_it() {
    let docker = Docker::start().await;
    let bases = BTreeMap::from([("registry.test/app:base".to_owned(), None)]);
    let built = Provenance::Built { inputs: None, bases };
    store(&docker, "base", &built).await;
    store(&docker, "child", &built).await;

    after(&docker, 8 * 24).await;
    let images = listed(&docker).await;
    assert_eq!(Vec::from_iter(images.iter().map(StoredImage::name)), ["app:base"]);
    assert!(images[0].is_unused());
}
