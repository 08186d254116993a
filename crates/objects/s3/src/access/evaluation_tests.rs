//! Implied actions, refused and stored policies, owners, presigned headers and rotation.

use super::tests::{assert_as_user, with_ann};
use crate::KeyPair;
use crate::metadata::keyspace::WriteBatch;
use crate::test_nodes::Rights;
use crate::test_nodes::TestCluster;
use serde_json::{Value, json};
use synod_s3_records::signing::presign;

const NONE: &[(&str, &str)] = &[];
const PUBLIC: &[(&str, &str)] = &[("x-amz-acl", "public-read")];
const WRITER: Rights = Rights { number: 5, read: true, write: true };

fn statement(effect: &str, principal: &str, actions: &[&str]) -> Value {
    json!({"Effect": effect, "Principal": {"AWS": principal}, "Action": actions, "Resource": "arn:aws:s3:::b/*"})
}

fn with_condition(mut statement: Value, condition: Value) -> Value {
    statement["Condition"] = condition;
    statement
}

fn document(statements: &[Value]) -> String {
    json!({"Version": "2012-10-17", "Statement": statements}).to_string()
}

async fn set_policy(nodes: &TestCluster, statements: &[Value]) {
    nodes.assert_responses(&[("PUT", "/b?policy=", &document(statements), 204, "")]).await;
}

/// Stores a policy unchecked, as a record of the first format.
fn store_policy(nodes: &TestCluster, text: &str) {
    let mut change = WriteBatch::default();
    change.put(super::rules_key("b"), &json!({ "policy": text }));
    assert!(nodes.keys.apply(change));
}

async fn pair_of(nodes: &TestCluster, user: &str) -> KeyPair {
    let (_, _, text) = nodes.request_text("GET", &format!("/?synod-key={user}"), &[], "").await;
    serde_json::from_str(&text).unwrap()
}

fn url(
    nodes: &TestCluster,
    access: &KeyPair,
    method: &str,
    path: &str,
    more: &[(&str, &str)],
) -> String {
    let host = nodes.serving[0].addresses[0].to_string();
    let method = method.parse();
    presign(access, &method.unwrap(), &host, path, more, synod_clock::now_ms() / 1_000, 600)
}

async fn enable_lock(nodes: &TestCluster) {
    let versions = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    let lock = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>";
    nodes
        .assert_responses(&[
            ("PUT", "/b?versioning=", versions, 200, ""),
            ("PUT", "/b?object-lock=", lock, 200, ""),
        ])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn headers_need_the_actions_that_they_imply() {
    let (mut nodes, ann) = with_ann().await;
    enable_lock(&nodes).await;
    nodes.put("/b/source", b"data").await;
    let retention = [
        ("x-amz-object-lock-mode", "COMPLIANCE"),
        ("x-amz-object-lock-retain-until-date", "2099-01-01T00:00:00Z"),
    ];
    let cases: [(&str, &[(&str, &str)]); 5] = [
        ("s3:PutObjectAcl", PUBLIC),
        ("s3:PutObjectAcl", &[("x-amz-grant-read", "id=ann")]),
        ("s3:PutObjectTagging", &[("x-amz-tagging", "a=b")]),
        ("s3:PutObjectRetention", &retention),
        ("s3:PutObjectLegalHold", &[("x-amz-object-lock-legal-hold", "ON")]),
    ];
    let copy = [("x-amz-copy-source", "b/source"), ("x-amz-tagging-directive", "REPLACE")];
    let allow_basic = statement("Allow", "ann", &["s3:PutObject", "s3:GetObject"]);
    for (action, headers) in cases {
        let copies = [headers, &copy].concat();
        let allow_all = statement("Allow", "ann", &["s3:*"]);
        for (statements, status) in [
            (vec![allow_basic.clone()], 403),
            (vec![allow_all, statement("Deny", "*", &[action])], 403),
            (vec![allow_basic.clone(), statement("Allow", "ann", &[action])], 200),
        ] {
            set_policy(&nodes, &statements).await;
            let requests = [
                ("PUT", "/b/x", NONE, "", 200),
                ("PUT", "/b/x", headers, "", status),
                ("POST", "/b/x?uploads=", headers, "", status),
                ("PUT", "/b/x", &copies, "", status),
            ];
            assert_as_user(&mut nodes, &ann, &requests).await;
        }
    }
    // Tags that a copy takes from its source count, too.
    assert_eq!(
        nodes.request_text("PUT", "/b/source", &[("x-amz-tagging", "a=b")], "").await.0,
        200
    );
    set_policy(&nodes, &[allow_basic]).await;
    assert_as_user(
        &mut nodes,
        &ann,
        &[("PUT", "/b/x", &copy[..1], "", 403), ("PUT", "/b/x", &copy, "", 200)],
    )
    .await;
    // A statement that demands one ACL allows that ACL.
    let condition = json!({"StringEquals": {"s3:x-amz-acl": "public-read"}});
    set_policy(&nodes, &[with_condition(statement("Allow", "ann", &["s3:PutObject"]), condition)])
        .await;
    let compares = [PUBLIC[0], ("if-match", "\"0\"")];
    assert_as_user(
        &mut nodes,
        &ann,
        &[("PUT", "/b/y", PUBLIC, "", 200), ("PUT", "/b/source", &compares, "", 403)],
    )
    .await;
    set_policy(&nodes, &[statement("Deny", "*", &["s3:BypassGovernanceRetention"])]).await;
    let bypass = [("x-amz-bypass-governance-retention", "true")];
    assert_eq!(nodes.request_text("DELETE", "/b/y?versionId=null", &bypass, "").await.0, 403);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recreating_a_bucket_obeys_its_access_rules() {
    let nodes = TestCluster::start().await;
    assert_eq!(nodes.request_text("PUT", "/new", PUBLIC, "").await.0, 200);
    assert_eq!(nodes.request_text("PUT", "/new", NONE, "").await.0, 200);
    let block = "<PublicAccessBlockConfiguration><BlockPublicAcls>true</BlockPublicAcls></PublicAccessBlockConfiguration>";
    nodes.assert_responses(&[("PUT", "/new?publicAccessBlock=", block, 200, "")]).await;
    assert_eq!(nodes.request_text("PUT", "/new", PUBLIC, "").await.0, 403);
    assert_eq!(nodes.request_unsigned("GET", "/new", NONE, b"").await.0, 403);
}

const TWO_BLOCKS: &str = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Principal":"*",
    "Action":"s3:GetObject","Resource":"arn:aws:s3:::b/*","Condition":{
    "StringLike":{"aws:Referer":"https://shop/*"},"StringLike":{"aws:UserAgent":"*"}}}]}"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_policy_is_rejected_or_fails_closed_if_stored() {
    let (mut nodes, ann) = with_ann().await;
    nodes.keys.allow("ann", "b", Some(WRITER));
    nodes.keys.allow("bob", "b", Some(Rights { number: 6, ..WRITER }));
    let bob = pair_of(&nodes, "bob").await;
    nodes.put("/b/x", b"data").await;
    for (principal, of_bob) in
        [("111122223333", 403), ("arn:aws:iam::1:user/staff/ann", 200), ("anm", 403)]
    {
        let text = document(&[statement("Deny", principal, &["s3:GetObject"])]);
        nodes.assert_responses(&[("PUT", "/b?policy=", &text, 400, "is not a user")]).await;
        store_policy(&nodes, &text);
        assert_as_user(
            &mut nodes,
            &ann,
            &[("GET", "/b/x", NONE, "", 403), ("GET", "/b", NONE, "", 200)],
        )
        .await;
        assert_as_user(&mut nodes, &bob, &[("GET", "/b/x", NONE, "", of_bob)]).await;
        nodes.assert_responses(&[("GET", "/b/x", "", 200, "data")]).await;
    }
    let variable = statement("Allow", "ann", &["s3:GetObject"])
        .to_string()
        .replace("b/*", "b/${aws:username}");
    let bypass = document(&[statement("Allow", "ann", &["s3:BypassGovernanceRetention"])]);
    nodes
        .assert_responses(&[
            ("PUT", "/b?policy=", TWO_BLOCKS, 400, "occurs twice"),
            ("PUT", "/b?policy=", &format!("{{\"Statement\":{variable}}}"), 400, "Version"),
            ("PUT", "/b?policy=", &bypass, 501, "requires root"),
        ])
        .await;
    store_policy(&nodes, TWO_BLOCKS);
    let headers = [("user-agent", "curl"), ("referer", "https://shop/cart")];
    assert_eq!(nodes.request_unsigned("GET", "/b/x", &headers[..1], b"").await.0, 403);
    assert_eq!(nodes.request_unsigned("GET", "/b/x", &headers, b"").await.0, 200);
    // Deleting a user named in a validated Deny statement locks nobody else out.
    set_policy(&nodes, &[statement("Deny", "ann", &["s3:GetObject"])]).await;
    nodes.keys.allow("ann", "", None);
    assert_as_user(&mut nodes, &bob, &[("GET", "/b/x", NONE, "", 200)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_source_is_normalized_before_policy_evaluation() {
    let nodes = TestCluster::start().await;
    nodes.put("/b/secret/a", b"data").await;
    nodes.put("/b/open", b"data").await;
    for pattern in ["b/secret/*", "/b/secret/*", "b/secret/a"] {
        let condition = json!({"StringLike": {"s3:x-amz-copy-source": pattern}});
        set_policy(&nodes, &[with_condition(statement("Deny", "*", &["s3:PutObject"]), condition)])
            .await;
        for (source, status) in [
            ("b/secret/a", 403),
            ("/b/secret/a", 403),
            ("%2Fb%2F%73ecret/a", 403),
            ("b/secret/a?versionId=null", 403),
            ("/b/open", 200),
        ] {
            let found =
                nodes.request_text("PUT", "/b/x", &[("x-amz-copy-source", source)], "").await.0;
            assert_eq!(found, status, "{pattern} {source}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_grant_does_not_cover_other_users_objects() {
    let (mut nodes, ann) = with_ann().await;
    nodes.put("/b/x", b"data").await;
    let (_, _, begun) = nodes.request_text("POST", "/b/new?uploads=", NONE, "").await;
    let upload = format!("/b/new?uploadId={}", crate::test_nodes::element_text(&begun, "UploadId"));
    assert_eq!(
        nodes.request_text("PUT", "/b?acl=", &[("x-amz-grant-write", "id=ann")], "").await.0,
        200
    );
    let delete_body = "<Delete><Object><Key>x</Key></Object><Object><Key>z</Key></Object></Delete>";
    let requests = [
        ("PUT", "/b/x", NONE, "mine", 403),
        ("DELETE", "/b/x", NONE, "", 403),
        ("POST", "/b/x?uploads=", NONE, "", 403),
        ("DELETE", &upload, NONE, "", 403),
        ("PUT", "/b/y", NONE, "one", 200),
        ("PUT", "/b/y", NONE, "two", 200),
        ("DELETE", "/b/y", NONE, "", 204),
        ("PUT", "/b/z", NONE, "", 200),
        ("POST", "/b?delete=", NONE, delete_body, 200),
    ];
    assert_as_user(&mut nodes, &ann, &requests).await;
    nodes.assert_responses(&[("GET", "/b/x", "", 200, "data"), ("GET", "/b/z", "", 404, "")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn presigned_url_headers_are_applied_and_authorized() {
    let nodes = TestCluster::start().await;
    enable_lock(&nodes).await;
    let extra_headers = [
        PUBLIC[0],
        ("x-amz-meta-color", "blue"),
        ("x-amz-object-lock-legal-hold", "ON"),
        ("x-amz-checksum-crc32", "AAAAAA=="),
        ("x-amz-sdk-checksum-algorithm", "CRC32"),
    ];
    let put = url(&nodes, &nodes.access, "PUT", "/b/x", &extra_headers);
    assert_eq!(nodes.request_unsigned("PUT", &put, NONE, b"data").await.0, 200);
    let (status, headers, _) = nodes.request_unsigned("GET", "/b/x", NONE, b"").await;
    assert_eq!(status, 200);
    assert_eq!(headers["x-amz-meta-color"], "blue");
    assert_eq!(headers["x-amz-object-lock-legal-hold"], "ON");
    assert_eq!(
        nodes.request_unsigned("PUT", &format!("{put}&x-amz-meta-a=b"), NONE, b"").await.0,
        403
    );
    set_policy(&nodes, &[statement("Deny", "*", &["s3:PutObjectAcl"])]).await;
    assert_eq!(nodes.request_unsigned("PUT", &put, NONE, b"data").await.0, 403);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn owner_loses_object_access_with_write_permission() {
    let (mut nodes, ann) = with_ann().await;
    nodes.keys.allow("ann", "b", Some(WRITER));
    let grant_header = [("x-amz-grant-full-control", "id=ann")];
    assert_as_user(
        &mut nodes,
        &ann,
        &[("PUT", "/b/x", NONE, "", 200), ("PUT", "/b/y", &grant_header, "", 200)],
    )
    .await;
    nodes.keys.allow("ann", "b", Some(Rights { number: 5, ..Rights::default() }));
    for path in ["/b/x", "/b/y"] {
        let acl = format!("{path}?acl=");
        assert_as_user(
            &mut nodes,
            &ann,
            &[("GET", path, NONE, "", 403), ("PUT", &acl, PUBLIC, "", 403)],
        )
        .await;
    }
    // Write permission counts whatever headers it requires, but only if it applies to the owner.
    for (key, value, status) in [("s3:x-amz-acl", "private", 200), ("aws:username", "bob", 403)] {
        let condition = json!({"StringEquals": {key: value}});
        set_policy(
            &nodes,
            &[with_condition(statement("Allow", "*", &["s3:PutObject"]), condition)],
        )
        .await;
        assert_as_user(&mut nodes, &ann, &[("GET", "/b/x", NONE, "", status)]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotation_invalidates_all_key_pairs_and_presigned_urls() {
    let (mut nodes, ann) = with_ann().await;
    nodes.keys.allow("ann", "b", Some(WRITER));
    nodes.put("/b/x", b"data").await;
    let urls = [&ann, &nodes.access].map(|access| url(&nodes, access, "GET", "/b/x", NONE));
    assert_as_user(&mut nodes, &ann, &[("POST", "/?synod-rotate=", NONE, "", 403)]).await;
    for url in &urls {
        assert_eq!(nodes.request_unsigned("GET", url, NONE, b"").await.0, 200);
    }
    let (status, _, answer) = nodes.request_text("POST", "/?synod-rotate=", NONE, "").await;
    assert_eq!((status, answer.as_str()), (200, "null"));
    for url in &urls {
        assert_eq!(nodes.request_unsigned("GET", url, NONE, b"").await.0, 403);
    }
    let stored = crate::Keyspace::get(&*nodes.keys, crate::KEY_PAIR_KEY.into()).await;
    nodes.access = crate::metadata::keyspace::decode(&stored.unwrap().unwrap()).unwrap();
    let ann = pair_of(&nodes, "ann").await;
    assert_as_user(
        &mut nodes,
        &ann,
        &[("PUT", "/b/y", NONE, "new", 200), ("GET", "/b/x", NONE, "", 200)],
    )
    .await;
}

async fn deny_if(nodes: &TestCluster, actions: &[&str], condition: Value) {
    set_policy(nodes, &[with_condition(statement("Deny", "*", actions), condition)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditions_see_the_signature() {
    let nodes = TestCluster::start().await;
    nodes.put("/b/x", b"data").await;
    let host = nodes.serving[0].addresses[0].to_string();
    let old = presign(
        &nodes.access,
        &http::Method::GET,
        &host,
        "/b/x",
        &[],
        synod_clock::now_ms() / 1_000 - 300,
        600,
    );
    let old = &old[old.find("/b/x").unwrap()..];
    for (condition, by_header, by_url) in [
        (json!({"NumericGreaterThan": {"s3:signatureAge": 200_000}}), 200, 403),
        (json!({"NumericGreaterThan": {"s3:signatureAge": 900_000}}), 200, 200),
        (json!({"StringNotEquals": {"s3:authType": "REST-QUERY-STRING"}}), 403, 200),
        (json!({"StringEquals": {"s3:signatureversion": "AWS4-HMAC-SHA256"}}), 403, 403),
        (json!({"StringEquals": {"aws:PrincipalType": "Account"}}), 403, 403),
        (json!({"Null": {"s3:TlsVersion": true}}), 403, 403),
    ] {
        deny_if(&nodes, &["s3:GetObject"], condition.clone()).await;
        assert_eq!(nodes.request_text("GET", "/b/x", &[], "").await.0, by_header, "{condition}");
        assert_eq!(nodes.request_unsigned("GET", old, &[], b"").await.0, by_url, "{condition}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditions_see_properties_in_headers_and_in_documents() {
    let nodes = TestCluster::start().await;
    enable_lock(&nodes).await;
    nodes.put("/b/x", b"data").await;
    let too_long = json!({"NumericGreaterThan": {"s3:object-lock-remaining-retention-days": 10}});
    deny_if(&nodes, &["s3:PutObjectRetention"], too_long).await;
    for (days, status) in [(11, 403), (9, 200)] {
        let until = synod_formats::format_timestamp_ms(
            synod_clock::now_ms() + days * synod_formats::DAY_MS,
        );
        let body = format!(
            "<Retention><Mode>GOVERNANCE</Mode><RetainUntilDate>{until}</RetainUntilDate></Retention>"
        );
        nodes.assert_responses(&[("PUT", "/b/x?retention=", &body, status, "")]).await;
        let headers = [
            ("x-amz-object-lock-mode", "GOVERNANCE"),
            ("x-amz-object-lock-retain-until-date", &until),
        ];
        assert_eq!(nodes.request_text("PUT", "/b/y", &headers, "data").await.0, status);
    }
    deny_if(
        &nodes,
        &["s3:PutObjectTagging"],
        json!({"StringEquals": {"s3:RequestObjectTag/a": "no"}}),
    )
    .await;
    for (value, status) in [("no", 403), ("yes", 200)] {
        let body = format!(
            "<Tagging><TagSet><Tag><Key>a</Key><Value>{value}</Value></Tag></TagSet></Tagging>"
        );
        let decoy = [("x-amz-tagging", "a=other")];
        assert_eq!(nodes.request_text("PUT", "/b/x?tagging=", &decoy, &body).await.0, status);
    }
}
