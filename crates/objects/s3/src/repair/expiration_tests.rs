//! Lifecycle rules expire exactly the matching objects that are due.

use super::*;
use crate::disk::store::BlobStore;
use crate::replicas::connector::PeerConnector;
use crate::test_nodes::{TestCluster, element_text};
use synod_formats::DAY_MS;

async fn rules(nodes: &TestCluster, rules: &[&str]) {
    let rule = |inner: &&str| format!("<Rule><Status>Enabled</Status>{inner}</Rule>");
    let config: String = rules.iter().map(rule).collect();
    let config = format!("<LifecycleConfiguration>{config}</LifecycleConfiguration>");
    nodes.assert_responses(&[("PUT", "/b?lifecycle=", &config, 200, "")]).await;
}

/// Runs a lifecycle scan `days` in the future, and returns the number of removals.
async fn after(nodes: &TestCluster, days: u64) -> u64 {
    let dir = tempfile::tempdir().unwrap();
    let store = BlobStore::open(dir.path()).unwrap();
    let (hub, _damaged) = StoreContext::new("d", nodes.keys.clone(), PeerConnector(None), store);
    let mut round = LifecycleScan::default();
    let now = synod_clock::now_ms() + days * DAY_MS;
    while round.step(&hub, now).await.unwrap() {}
    round.removed
}

async fn versions(nodes: &TestCluster) -> Vec<String> {
    let (_, _, reply) = nodes.request_text("GET", "/b?versions=", &[], "").await;
    let entries = reply.split("<Version>").skip(1).flat_map(|rest| {
        let (version, rest) = rest.split_once("</Version>").unwrap_or((rest, ""));
        let markers = rest.matches("<DeleteMarker>").count();
        std::iter::once(element_text(version, "Key").to_owned())
            .chain((0..markers).map(|_| "marker".into()))
    });
    entries.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_and_uploads_expire_when_due() {
    let nodes = TestCluster::start().await;
    let tag = [("x-amz-tagging", "temp=yes")];
    for key in ["log/1", "log/2", "lot", "other"] {
        nodes.put(&format!("/b/{key}"), b"data").await;
    }
    assert_eq!(nodes.request_text("PUT", "/b/tagged", &tag, "data").await.0, 200);
    nodes.assert_responses(&[("POST", "/b/log/3?uploads=", "", 200, "")]).await;
    nodes.assert_responses(&[("POST", "/b/other?uploads=", "", 200, "")]).await;
    rules(
        &nodes,
        &[
            "<Filter><Prefix>log/</Prefix></Filter><Expiration><Days>2</Days></Expiration>\
             <AbortIncompleteMultipartUpload><DaysAfterInitiation>5</DaysAfterInitiation>\
             </AbortIncompleteMultipartUpload>",
            "<Filter><Tag><Key>temp</Key><Value>yes</Value></Tag></Filter>\
             <Expiration><Days>9</Days></Expiration>",
            "<Filter><Prefix>lot</Prefix></Filter><Expiration><Date>2200-01-01</Date></Expiration>",
        ],
    )
    .await;
    assert_eq!((after(&nodes, 1).await, versions(&nodes).await.len()), (0, 5));
    assert_eq!(after(&nodes, 3).await, 2);
    assert_eq!(versions(&nodes).await, ["lot", "other", "tagged"]);
    assert_eq!(after(&nodes, 6).await, 1);
    let (_, _, reply) = nodes.request_text("GET", "/b?uploads=", &[], "").await;
    assert!(
        reply.matches("<Upload>").count() == 1 && element_text(&reply, "Key") == "other",
        "{reply}"
    );
    assert_eq!(after(&nodes, 10).await, 1);
    assert_eq!(after(&nodes, 200 * 366).await, 1);
    assert_eq!(versions(&nodes).await, ["other"]);
    // Expired data goes to the trash, as with other deletes.
    assert_eq!(nodes.count(&keys::trash_prefix()), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn noncurrent_versions_expire_unless_locked() {
    let nodes = TestCluster::start().await;
    let enable_versioning =
        "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    let lock = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>\
        </ObjectLockConfiguration>";
    nodes
        .assert_responses(&[
            ("PUT", "/b?versioning=", enable_versioning, 200, ""),
            ("PUT", "/b?object-lock=", lock, 200, ""),
        ])
        .await;
    for number in ["1", "2", "3", "4"] {
        nodes.put("/b/x", number.as_bytes()).await;
    }
    let hold = [("x-amz-object-lock-legal-hold", "ON")];
    assert_eq!(nodes.request_text("PUT", "/b/y", &hold, "held").await.0, 200);
    nodes.put("/b/y", b"new").await;
    let old = "<Filter/><NoncurrentVersionExpiration><NoncurrentDays>2</NoncurrentDays>\
        <NewerNoncurrentVersions>1</NewerNoncurrentVersions></NoncurrentVersionExpiration>";
    rules(&nodes, &[old]).await;
    assert_eq!(after(&nodes, 1).await, 0);
    // The newest and one old version stay.
    assert_eq!(after(&nodes, 4).await, 2);
    assert_eq!(versions(&nodes).await, ["x", "x", "y", "y"]);
    nodes.assert_responses(&[("GET", "/b/x", "", 200, "4")]).await;

    // Expiration adds a delete marker, which is removed once no other version remains.
    let days = "<Filter/><Expiration><Days>1</Days></Expiration>";
    let old = "<Filter/><NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays>\
        </NoncurrentVersionExpiration>";
    rules(&nodes, &[days, old]).await;
    // The old version of x is removed, and both objects get delete markers.
    assert_eq!(after(&nodes, 3).await, 3);
    nodes
        .assert_responses(&[("GET", "/b/x", "", 404, "NoSuchKey"), ("GET", "/b/y", "", 404, "")])
        .await;
    // Next the versions behind the markers expire, and finally the lone marker.
    assert_eq!(after(&nodes, 3).await, 2);
    assert_eq!(after(&nodes, 3).await, 1);
    assert_eq!(after(&nodes, 3).await, 0);
    let (_, _, reply) = nodes.request_text("GET", "/b?versions=", &[], "").await;
    assert!(reply.contains("<Key>y</Key>") && !reply.contains("<Key>x</Key>"), "{reply}");
}
