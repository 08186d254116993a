use crate::KeyPair;
use crate::api::query::encode;
use crate::test_nodes::Rights;
use crate::test_nodes::{TestCluster, element_text};

const OPEN: &str = r#"{"Version":"2012-10-17","Statement":[{"Sid":"Everybody","Effect":"Allow",
    "Principal":"*","Action":["s3:GetObject"],"Resource":["arn:aws:s3:::b/shown/*"]}]}"#;

/// Starts a cluster with the user `ann`, who has no role, and returns the user's key pair too.
pub(super) async fn with_ann() -> (TestCluster, KeyPair) {
    let nodes = TestCluster::start().await;
    nodes.keys.allow("ann", "", Some(Rights { number: 5, ..Rights::default() }));
    let (status, _, reply) = nodes.request_text("GET", "/?synod-key=ann", &[], "").await;
    assert_eq!(status, 200, "{reply}");
    (nodes, serde_json::from_str(&reply).unwrap())
}

/// Method, path, headers, body and expected status.
pub(super) type Case<'a> = (&'a str, &'a str, &'a [(&'a str, &'a str)], &'a str, u16);

/// Runs the cases with another key pair.
pub(super) async fn assert_as_user(nodes: &mut TestCluster, access: &KeyPair, cases: &[Case<'_>]) {
    let previous = std::mem::replace(&mut nodes.access, access.clone());
    for (method, path, headers, body, status) in cases {
        let (found, _, reply) = nodes.request_text(method, path, headers, body).await;
        assert_eq!(found, *status, "{method} {path} {headers:?}: {reply}");
    }
    nodes.access = previous;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn public_policy_or_acl_allows_anonymous_reads() {
    let nodes = TestCluster::start().await;
    for path in ["/b/shown/x", "/b/hidden", "/b/one"] {
        nodes.put(path, b"data").await;
    }
    let bare = async |method: &str, path: &str| {
        let (status, _, reply) = nodes.request_unsigned(method, path, &[], b"").await;
        (status, reply)
    };
    assert_eq!(bare("GET", "/b/shown/x").await.0, 403);
    nodes
        .assert_responses(&[
            ("PUT", "/b?policy=", "{", 400, "MalformedPolicy"),
            ("PUT", "/b?policy=", OPEN, 204, ""),
            ("GET", "/b?policy=", "", 200, "Everybody"),
            ("GET", "/b?policyStatus=", "", 200, "true"),
        ])
        .await;
    for (method, path, status) in [
        ("GET", "/b/shown/x", 200),
        ("HEAD", "/b/shown/x", 200),
        ("GET", "/b/shown/none", 403),
        ("GET", "/b/hidden", 403),
        ("GET", "/b", 403),
        ("GET", "/", 403),
        ("DELETE", "/b/shown/x", 403),
        ("PUT", "/b/shown/y", 403),
        ("GET", "/b/shown/x?acl=", 403),
        ("GET", "/b?policy=", 403),
        ("GET", "/b/shown/x?synod-explain=", 403),
        ("GET", "/none/x", 404),
    ] {
        assert_eq!(bare(method, path).await.0, status, "{method} {path}");
    }
    assert_eq!(bare("GET", "/b/shown/x").await.1, "data");
    // Public access to one object, and to the listing.
    let public = [("x-amz-acl", "public-read")];
    assert_eq!(nodes.request_text("PUT", "/b/one?acl=", &public, "").await.0, 200);
    assert_eq!(nodes.request_text("PUT", "/b/two", &public, "new").await.0, 200);
    assert_eq!(nodes.request_text("PUT", "/b?acl=", &public, "").await.0, 200);
    for (path, status) in [("/b/one", 200), ("/b/two", 200), ("/b", 200), ("/b/none", 404)] {
        assert_eq!(bare("GET", path).await.0, status, "{path}");
    }
    assert!(nodes.request_text("GET", "/b/one?acl=", &[], "").await.2.contains("AllUsers"));
    let private_acl = [("x-amz-acl", "private")];
    assert_eq!(nodes.request_text("PUT", "/b/one?acl=", &private_acl, "").await.0, 200);
    assert_eq!(nodes.request_text("PUT", "/b/two", &[], "newer").await.0, 200);
    for path in ["/b/one", "/b/two"] {
        assert_eq!(bare("GET", path).await.0, 403, "{path}");
    }
    nodes.assert_responses(&[("DELETE", "/b?policy=", "", 204, "")]).await;
    assert_eq!(bare("GET", "/b/shown/x").await.0, 403);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acl_grants_give_access_without_a_role() {
    let (mut nodes, ann) = with_ann().await;
    nodes.put("/b/x", b"data").await;
    let no_headers: &[(&str, &str)] = &[];
    assert_as_user(
        &mut nodes,
        &ann,
        &[("PUT", "/b/y", no_headers, "", 403), ("GET", "/b/x", no_headers, "", 403)],
    )
    .await;
    let grant = |grantee: &str, may: &str| {
        format!(
            "<Grant><Grantee><ID>{grantee}</ID></Grantee><Permission>{may}</Permission></Grant>"
        )
    };
    let acl = |grants: &str| {
        format!(
            "<AccessControlPolicy><Owner><ID>synod</ID></Owner><AccessControlList>{grants}\
             </AccessControlList></AccessControlPolicy>"
        )
    };
    let two_grants = grant("synod", "FULL_CONTROL") + &grant("ann", "WRITE");
    nodes
        .assert_responses(&[
            ("PUT", "/b?acl=", &acl(&grant("bob", "READ")), 400, "InvalidArgument"),
            ("PUT", "/b?acl=", &acl(&grant("ann", "FLY")), 400, "MalformedACLError"),
            ("PUT", "/b?acl=", &acl(&two_grants), 200, ""),
            ("GET", "/b?acl=", "", 200, "<ID>ann</ID>"),
        ])
        .await;
    let to_all =
        [("x-amz-grant-read", "uri=http://acs.amazonaws.com/groups/global/AuthenticatedUsers")];
    let delete = "<Delete><Object><Key>x</Key></Object></Delete>";
    assert_as_user(
        &mut nodes,
        &ann,
        &[
            ("PUT", "/b/y", no_headers, "hers", 200),
            ("GET", "/b/y", no_headers, "", 200),
            ("GET", "/b/y?acl=", no_headers, "", 200),
            ("PUT", "/b/y?acl=", &to_all, "", 200),
            ("GET", "/b/x", no_headers, "", 403),
            ("GET", "/b", no_headers, "", 403),
            ("PUT", "/b?acl=", &[("x-amz-acl", "public-read")], "", 403),
            ("POST", "/b?delete=", no_headers, delete, 200),
        ],
    )
    .await;
    nodes
        .assert_responses(&[
            ("GET", "/b/y?acl=", "", 200, "<Owner><ID>ann</ID>"),
            ("GET", "/b/x", "", 200, "data"),
        ])
        .await;
    // The bucket's ownership controls decide who owns objects.
    let controls = |name: &str| {
        format!(
            "<OwnershipControls><Rule><ObjectOwnership>{name}</ObjectOwnership></Rule></OwnershipControls>"
        )
    };
    let preferred = controls("BucketOwnerPreferred");
    let enforced = controls("BucketOwnerEnforced");
    nodes
        .assert_responses(&[
            ("PUT", "/b?ownershipControls=", &preferred, 200, ""),
            ("GET", "/b?ownershipControls=", "", 200, "BucketOwnerPreferred"),
            ("PUT", "/b?ownershipControls=", &enforced, 400, "InvalidBucketAclWithObjectOwnership"),
        ])
        .await;
    let full_control = [("x-amz-acl", "bucket-owner-full-control")];
    assert_as_user(
        &mut nodes,
        &ann,
        &[("PUT", "/b/z", &full_control, "", 200), ("GET", "/b/z", no_headers, "", 403)],
    )
    .await;
    let private_acl = [("x-amz-acl", "private")];
    assert_eq!(nodes.request_text("PUT", "/b?acl=", &private_acl, "").await.0, 200);
    nodes.assert_responses(&[("PUT", "/b?ownershipControls=", &enforced, 200, "")]).await;
    let open = [("x-amz-acl", "public-read")];
    let (status, _, reply) = nodes.request_text("PUT", "/b/x", &open, "").await;
    assert_eq!((status, element_text(&reply, "Code")), (400, "AccessControlListNotSupported"));
    assert_as_user(&mut nodes, &ann, &[("GET", "/b/y", no_headers, "", 403)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_allows_users_and_can_deny_root() {
    let (mut nodes, ann) = with_ann().await;
    for path in ["/b/home/ann/x", "/b/home/bob/x", "/b/kept/x"] {
        nodes.put(path, b"data").await;
    }
    let policy = r#"{"Version":"2012-10-17","Statement":[
        {"Effect":"Allow","Principal":{"AWS":"ann"},"Action":["s3:*Object","s3:GetObjectTagging"],
         "Resource":"arn:aws:s3:::b/home/${aws:username}/*"},
        {"Effect":"Allow","Principal":{"AWS":"ann"},"Action":"s3:ListBucket","Resource":"arn:aws:s3:::b",
         "Condition":{"StringLike":{"s3:prefix":"home/${aws:username}/*"}}},
        {"Effect":"Allow","Principal":"*","Action":"s3:GetObject","Resource":"arn:aws:s3:::b/*",
         "Condition":{"StringEquals":{"s3:ExistingObjectTag/kind":"open"},"IpAddress":{"aws:SourceIp":"127.0.0.0/8"}}},
        {"Sid":"Kept","Effect":"Deny","Principal":"*","Action":["s3:DeleteObject","s3:*Policy"],
         "Resource":["arn:aws:s3:::b/kept/*","arn:aws:s3:::b"]}]}"#;
    nodes.assert_responses(&[("PUT", "/b?policy=", policy, 204, "")]).await;
    let no_headers: &[(&str, &str)] = &[];
    assert_as_user(
        &mut nodes,
        &ann,
        &[
            ("GET", "/b/home/ann/x", no_headers, "", 200),
            ("PUT", "/b/home/ann/y", no_headers, "new", 200),
            ("DELETE", "/b/home/ann/y", no_headers, "", 204),
            ("GET", "/b/home/bob/x", no_headers, "", 403),
            ("PUT", "/b/home/bob/x", no_headers, "", 403),
            ("PUT", "/b/home/ann/y", &[("x-amz-copy-source", "b/home/bob/x")], "", 403),
            ("PUT", "/b/home/ann/y", &[("x-amz-copy-source", "b/home/ann/x")], "", 200),
            ("GET", "/b?prefix=home%2Fann%2F", no_headers, "", 200),
            ("GET", "/b?prefix=home%2F", no_headers, "", 403),
            ("GET", "/b?policy=", no_headers, "", 403),
        ],
    )
    .await;
    let tag = "<Tagging><TagSet><Tag><Key>kind</Key><Value>open</Value></Tag></TagSet></Tagging>";
    let delete = "<Delete><Object><Key>kept/x</Key></Object></Delete>";
    nodes
        .assert_responses(&[
            ("PUT", "/b/home/bob/x?tagging=", tag, 200, ""),
            ("DELETE", "/b/kept/x", "", 403, "statement &quot;Kept&quot;"),
            ("POST", "/b?delete=", delete, 200, "AccessDenied"),
            ("GET", "/b/kept/x", "", 200, "data"),
            ("GET", "/b/kept/x?synod-explain=ann", "", 200, "Neither the bucket's policy"),
            ("GET", "/b/home/ann/x?synod-explain=ann", "", 200, "statement number 1"),
            ("GET", "/b/home/ann/x?synod-explain=eve", "", 404, "NoSuchEntity"),
        ])
        .await;
    assert_eq!(nodes.request_unsigned("GET", "/b/home/bob/x", &[], b"").await.0, 200);
    assert_eq!(nodes.request_unsigned("GET", "/b/home/ann/x", &[], b"").await.0, 403);
    // Root can never be locked out permanently.
    nodes
        .assert_responses(&[
            ("DELETE", "/b?policy=", "", 204, ""),
            ("DELETE", "/b/kept/x", "", 204, ""),
        ])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn public_access_block_overrides_acls_and_policies() {
    let (mut nodes, ann) = with_ann().await;
    let block = |names: &[&str]| {
        let elements: String = names.iter().map(|name| format!("<{name}>true</{name}>")).collect();
        format!("<PublicAccessBlockConfiguration>{elements}</PublicAccessBlockConfiguration>")
    };
    let open = [("x-amz-acl", "public-read")];
    assert_eq!(nodes.request_text("PUT", "/b/shown/x", &open, "data").await.0, 200);
    assert_eq!(nodes.request_text("PUT", "/b?acl=", &open, "").await.0, 200);
    assert_eq!(nodes.request_unsigned("GET", "/b/shown/x", &[], b"").await.0, 200);
    let ignores = block(&["BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy"]);
    nodes
        .assert_responses(&[
            ("PUT", "/b?publicAccessBlock=", &ignores, 200, ""),
            ("GET", "/b?publicAccessBlock=", "", 200, "<RestrictPublicBuckets>false"),
            ("PUT", "/b?policy=", OPEN, 403, "AccessDenied"),
            ("GET", "/b?policyStatus=", "", 200, "false"),
        ])
        .await;
    for path in ["/b?acl=", "/b/shown/x?acl=", "/b/shown/y"] {
        assert_eq!(nodes.request_text("PUT", path, &open, "").await.0, 403, "{path}");
    }
    assert_as_user(&mut nodes, &ann, &[("GET", "/b/shown/x", &[], "", 403)]).await;
    let restricts = block(&["IgnorePublicAcls", "RestrictPublicBuckets"]);
    nodes
        .assert_responses(&[
            ("PUT", "/b?publicAccessBlock=", &restricts, 200, ""),
            ("PUT", "/b?policy=", OPEN, 204, ""),
        ])
        .await;
    assert_eq!(nodes.request_unsigned("GET", "/b/shown/x", &[], b"").await.0, 403);
    assert_as_user(&mut nodes, &ann, &[("GET", "/b/shown/x", &[], "", 200)]).await;
    nodes
        .assert_responses(&[
            ("DELETE", "/b?publicAccessBlock=", "", 204, ""),
            ("GET", "/b?publicAccessBlock=", "", 404, "NoSuchPublicAccessBlockConfiguration"),
        ])
        .await;
    assert_eq!(nodes.request_unsigned("GET", "/b/shown/x", &[], b"").await.0, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bucket_is_created_with_acl_ownership_and_tags() {
    let (mut nodes, ann) = with_ann().await;
    let tags = "<CreateBucketConfiguration><Tags><Tag><Key>team</Key><Value>blue</Value></Tag></Tags>\
                </CreateBucketConfiguration>";
    let headers = [("x-amz-acl", "public-read-write"), ("x-amz-object-ownership", "ObjectWriter")];
    assert_eq!(nodes.request_text("PUT", "/new", &headers, tags).await.0, 200);
    nodes
        .assert_responses(&[
            ("GET", "/new?tagging=", "", 200, "<Value>blue</Value>"),
            ("GET", "/new?acl=", "", 200, "AllUsers"),
            ("GET", "/new?ownershipControls=", "", 200, "ObjectWriter"),
        ])
        .await;
    assert_eq!(nodes.request_unsigned("PUT", "/new/x", &[], b"data").await.0, 200);
    assert_as_user(
        &mut nodes,
        &ann,
        &[("PUT", "/new", &[], "", 409), ("PUT", "/other", &[], "", 403)],
    )
    .await;
    // Everybody may write, but nobody replaces a user's object.
    assert_as_user(&mut nodes, &ann, &[("PUT", "/new/hers", &[], "data", 200)]).await;
    assert_eq!(nodes.request_unsigned("PUT", "/new/hers", &[], b"other").await.0, 403);
    assert_eq!(nodes.request_unsigned("PUT", "/new/x", &[], b"data").await.0, 200);
    // Re-creating the bucket applies the new ACL and keeps everything else.
    nodes
        .assert_responses(&[
            ("PUT", "/new", "", 200, ""),
            ("GET", "/new?tagging=", "", 200, "<Value>blue</Value>"),
            ("GET", &format!("/new/{}", encode("x")), "", 200, "data"),
        ])
        .await;
    assert_eq!(nodes.request_unsigned("PUT", "/new/x", &[], b"").await.0, 403);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_object_is_neither_described_nor_compared() {
    let (mut nodes, ann) = with_ann().await;
    let read_write = Rights { number: 5, read: true, write: true };
    nodes.keys.allow("ann", "b", Some(read_write));
    for path in ["/b/open", "/b/hidden"] {
        nodes.put(path, b"data").await;
    }
    let policy = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Deny","Principal":"*",
        "Action":["s3:GetObject"],"Resource":["arn:aws:s3:::b/hidden"]}]}"#;
    nodes.assert_responses(&[("PUT", "/b?policy=", policy, 204, "")]).await;
    nodes.assert_responses(&[("GET", "/b/hidden?synod-explain=", "", 200, "")]).await;
    nodes.access = ann;
    let delete =
        |key: &str| format!("<Delete><Object><Key>{key}</Key><ETag>0123</ETag></Object></Delete>");
    let hidden = delete("hidden");
    let open = delete("open");
    nodes
        .assert_responses(&[
            ("GET", "/b/open?synod-holders=", "", 200, ""),
            ("GET", "/b/hidden?synod-holders=", "", 403, "AccessDenied"),
            ("GET", "/b/hidden?synod-explain=", "", 403, "AccessDenied"),
            ("POST", "/b?delete=", hidden.as_str(), 200, "AccessDenied"),
            ("POST", "/b?delete=", open.as_str(), 200, "PreconditionFailed"),
        ])
        .await;
}
