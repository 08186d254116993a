//! Locked versions cannot be deleted.

use super::*;
use crate::test_nodes::TestCluster;

const HOUR: u64 = 3_600_000;

fn until(mode: &str, ms: u64) -> String {
    let date = synod_formats::format_timestamp_ms(synod_clock::now_ms() + ms);
    format!("<Retention><Mode>{mode}</Mode><RetainUntilDate>{date}</RetainUntilDate></Retention>")
}

fn configuration(rule: &str) -> String {
    let enabled = "<ObjectLockEnabled>Enabled</ObjectLockEnabled>";
    format!("<ObjectLockConfiguration>{enabled}{rule}</ObjectLockConfiguration>")
}

fn default(rule: &str) -> String {
    configuration(&format!("<Rule><DefaultRetention>{rule}</DefaultRetention></Rule>"))
}

/// Puts an object and returns its version ID.
async fn put(nodes: &TestCluster, path: &str, headers: &[(&str, &str)]) -> String {
    let (status, head, reply) = nodes.request_text("PUT", path, headers, "data").await;
    assert_eq!(status, 200, "{reply}");
    head["x-amz-version-id"].to_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_prevents_deletion() {
    let nodes = TestCluster::start().await;
    let locks = [("x-amz-bucket-object-lock-enabled", "true")];
    assert_eq!(nodes.request_text("PUT", "/locked", &locks, "").await.0, 200);
    let version = put(&nodes, "/locked/x", &[]).await;
    let version_path = format!("/locked/x?versionId={version}");
    let retention = format!("/locked/x?retention=&versionId={version}");
    let passes = [("x-amz-bypass-governance-retention", "true")];
    let long_retention = until("GOVERNANCE", 2 * HOUR);
    nodes
        .assert_responses(&[
            ("GET", &retention, "", 404, "NoSuchObjectLockConfiguration"),
            (
                "PUT",
                &retention,
                "<Retention><Mode>GOVERNANCE</Mode></Retention>",
                400,
                "MalformedXML",
            ),
            ("PUT", &retention, &until("NONE", HOUR), 400, "MalformedXML"),
            ("PUT", &retention, &long_retention.replace("20", "19"), 400, "InvalidArgument"),
            ("PUT", &retention, &until("GOVERNANCE", HOUR), 200, ""),
            ("PUT", &retention, &long_retention, 200, ""),
            ("GET", &retention, "", 200, "<Mode>GOVERNANCE</Mode>"),
            ("PUT", &retention, &until("GOVERNANCE", HOUR), 403, "AccessDenied"),
            ("PUT", &retention, &until("COMPLIANCE", 3 * HOUR), 403, "AccessDenied"),
            ("PUT", &retention, "<Retention/>", 403, "AccessDenied"),
            ("DELETE", &version_path, "", 403, "is locked until"),
            // This adds a delete marker and removes nothing.
            ("DELETE", "/locked/x", "", 204, ""),
            ("GET", &version_path, "", 200, "data"),
            (
                "PUT",
                "/locked?versioning=",
                "<VersioningConfiguration><Status>Suspended</Status></VersioningConfiguration>",
                409,
                "InvalidBucketState",
            ),
        ])
        .await;
    let (_, head, _) = nodes.request_text("HEAD", &version_path, &[], "").await;
    assert!(
        head[MODE_HEADER] == "GOVERNANCE"
            && head.contains_key(RETAIN_UNTIL_HEADER)
            && !head.contains_key(LEGAL_HOLD_HEADER)
    );
    let object = format!("<Object><Key>x</Key><VersionId>{version}</VersionId></Object>");
    let request = format!("<Delete>{object}</Delete>");
    let (_, _, reply) = nodes.request_text("POST", "/locked?delete=", &[], &request).await;
    assert!(reply.contains("<Code>AccessDenied</Code>"), "{reply}");

    let strict = until("COMPLIANCE", HOUR);
    assert_eq!(nodes.request_text("PUT", &retention, &passes, &strict).await.0, 200);
    assert_eq!(nodes.request_text("DELETE", &version_path, &passes, "").await.0, 403);
    assert_eq!(nodes.request_text("PUT", &retention, &passes, "<Retention/>").await.0, 403);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn legal_hold_and_lock_headers_prevent_deletion() {
    let nodes = TestCluster::start().await;
    let locks = [("x-amz-bucket-object-lock-enabled", "true")];
    assert_eq!(nodes.request_text("PUT", "/locked", &locks, "").await.0, 200);
    let passes = [("x-amz-bypass-governance-retention", "true")];
    // A legal hold protects a version until it is lifted.
    let version = put(&nodes, "/locked/y", &[(LEGAL_HOLD_HEADER, "ON")]).await;
    let version_path = format!("/locked/y?versionId={version}");
    assert_eq!(nodes.request_text("DELETE", &version_path, &passes, "").await.0, 403);
    nodes
        .assert_responses(&[
            ("GET", "/locked/y?legal-hold=", "", 200, "<Status>ON</Status>"),
            ("PUT", "/locked/y?legal-hold=", "<LegalHold/>", 400, "MalformedXML"),
            (
                "PUT",
                "/locked/y?legal-hold=",
                "<LegalHold><Status>OFF</Status></LegalHold>",
                200,
                "",
            ),
            ("GET", "/locked/y?legal-hold=", "", 200, "<Status>OFF</Status>"),
            ("DELETE", &version_path, "", 204, ""),
        ])
        .await;
    let date = synod_formats::format_timestamp_ms(synod_clock::now_ms() + HOUR);
    let version =
        put(&nodes, "/locked/z", &[(MODE_HEADER, "GOVERNANCE"), (RETAIN_UNTIL_HEADER, &date)])
            .await;
    let version_path = format!("/locked/z?versionId={version}");
    assert_eq!(nodes.request_text("DELETE", &version_path, &[], "").await.0, 403);
    assert_eq!(nodes.request_text("DELETE", &version_path, &passes, "").await.0, 204);
    for headers in [
        &[(MODE_HEADER, "GOVERNANCE")][..],
        &[(MODE_HEADER, "X"), (RETAIN_UNTIL_HEADER, &date)],
        &[(LEGAL_HOLD_HEADER, "on")],
    ] {
        let (status, _, reply) = nodes.request_text("PUT", "/locked/z", headers, "data").await;
        assert!(status == 400 && reply.contains("InvalidArgument"), "{reply}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_retention_applies_to_new_versions() {
    let nodes = TestCluster::start().await;
    let enable_versioning =
        "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    let days = default("<Mode>COMPLIANCE</Mode><Days>1</Days>");
    nodes
        .assert_responses(&[
            ("GET", "/b?object-lock=", "", 404, "ObjectLockConfigurationNotFoundError"),
            ("PUT", "/b?object-lock=", &days, 409, "InvalidBucketState"),
            ("PUT", "/b?versioning=", enable_versioning, 200, ""),
            ("PUT", "/b/x", "data", 200, ""),
            ("PUT", "/b/x?retention=", &until("GOVERNANCE", HOUR), 400, "InvalidRequest"),
            ("GET", "/b/x?legal-hold=", "", 400, "InvalidRequest"),
            ("PUT", "/b?object-lock=", "<ObjectLockConfiguration/>", 400, "MalformedXML"),
            ("PUT", "/b?object-lock=", &configuration("<Rule/>"), 400, "MalformedXML"),
            ("PUT", "/b?object-lock=", &days.replace("COMPLIANCE", "X"), 400, "MalformedXML"),
            ("PUT", "/b?object-lock=", &days.replace('1', "0"), 400, "InvalidRetentionPeriod"),
            ("PUT", "/b?object-lock=", &days.replace('1', "-1"), 400, "InvalidRetentionPeriod"),
            (
                "PUT",
                "/b?object-lock=",
                &days.replace("</Days>", "</Days><Years>1</Years>"),
                400,
                "MalformedXML",
            ),
            ("PUT", "/b?object-lock=", &configuration(""), 200, ""),
            ("GET", "/b?object-lock=", "", 200, "Enabled</ObjectLockEnabled></Object"),
            ("PUT", "/b?object-lock=", &days, 200, ""),
            ("GET", "/b?object-lock=", "", 200, "<Mode>COMPLIANCE</Mode><Days>1</Days>"),
        ])
        .await;
    let (status, _, reply) =
        nodes.request_text("PUT", "/b/y", &[(LEGAL_HOLD_HEADER, "ON")], "data").await;
    assert_eq!(status, 200, "{reply}");
    let (_, head, _) = nodes.request_text("HEAD", "/b/y", &[], "").await;
    let until =
        head[RETAIN_UNTIL_HEADER].to_str().ok().and_then(synod_formats::parse_timestamp).unwrap();
    assert!(
        until.abs_diff(synod_clock::now_ms() + DAY_MS) < 60_000
            && head[MODE_HEADER] == "COMPLIANCE"
    );
    // Existing objects get no retention.
    let (_, head, _) = nodes.request_text("HEAD", "/b/x", &[], "").await;
    assert!(!head.contains_key(MODE_HEADER));
    assert_eq!(nodes.request_text("PUT", "/other", &[], "").await.0, 200);
    let (status, _, reply) =
        nodes.request_text("PUT", "/other/x", &[(LEGAL_HOLD_HEADER, "ON")], "").await;
    assert!(status == 400 && reply.contains("InvalidRequest"), "{reply}");
}
