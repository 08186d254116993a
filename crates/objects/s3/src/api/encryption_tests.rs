//! Server-side encryption through the API of three nodes.

use super::*;
use crate::test_nodes::{TestCluster, element_text};
use std::path::Path;

const SECRET: &str = "a line that no file may hold\n";
const MANAGED: &[(&str, &str)] = &[(HEADER, ALGORITHM)];

fn key_headers(prefix: &str, byte: u8) -> Vec<(String, String)> {
    let key = [byte; KEY_BYTES];
    let values = [ALGORITHM.to_owned(), encode(&key), encode(&synod_s3_md5::md5(&key))];
    ["algorithm", "key", "key-md5"]
        .iter()
        .map(|name| format!("{prefix}-{name}"))
        .zip(values)
        .collect()
}

fn as_str_pairs(headers: &[(String, String)]) -> Vec<(&str, &str)> {
    headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

fn holds_secret(path: &Path) -> bool {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| holds_secret(&entry.path())),
        Err(_) => memchr::memmem::find(&std::fs::read(path).unwrap_or_default(), SECRET.as_bytes())
            .is_some(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_hold_no_plaintext_and_every_range_reads_back() {
    let nodes = TestCluster::start().await;
    let data = SECRET.repeat(7_000);
    let own_key = key_headers(CUSTOMER_KEY_PREFIX, 1);
    let customer_headers = as_str_pairs(&own_key);
    for (put, get) in [(MANAGED, &[][..]), (&customer_headers[..], &customer_headers[..])] {
        let (status, head, _) = nodes.request_text("PUT", "/b/x", put, &data).await;
        assert_eq!((status, head[put[0].0].as_bytes()), (200, ALGORITHM.as_bytes()));
        assert!(nodes.request_text("GET", "/b/x", get, "").await.2 == data);
        for (first, last) in [(0, 0), (65_519, 65_520), (70_000, data.len() - 1)] {
            let range = format!("bytes={first}-{last}");
            let headers = [get, &[("range", range.as_str())]].concat();
            let (status, _, part) = nodes.request_text("GET", "/b/x", &headers, "").await;
            assert!(status == 206 && part == data[first..=last], "{range}");
        }
    }
    assert!(!holds_secret(&nodes.node_dir("a")));
    nodes.put("/b/plain", SECRET.as_bytes()).await;
    assert!(["a", "b", "c"].iter().any(|node| holds_secret(&nodes.node_dir(node))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clients_key_is_needed_to_read_and_to_copy() {
    let nodes = TestCluster::start().await;
    let own_key = key_headers(CUSTOMER_KEY_PREFIX, 1);
    let other = key_headers(CUSTOMER_KEY_PREFIX, 2);
    assert_eq!(nodes.request_text("PUT", "/b/x", &as_str_pairs(&own_key), SECRET).await.0, 200);
    for headers in [&[][..], &as_str_pairs(&other), &as_str_pairs(&own_key)[..2]] {
        assert_eq!(nodes.request_text("GET", "/b/x", headers, "").await.0, 400, "{headers:?}");
    }
    // A copy onto itself replaces the key.
    let mut copy =
        [vec![("x-amz-copy-source".to_owned(), "b/x".to_owned())], other.clone()].concat();
    assert_eq!(nodes.request_text("PUT", "/b/x", &as_str_pairs(&copy), "").await.0, 400);
    copy.extend(key_headers(SOURCE_CUSTOMER_KEY_PREFIX, 1));
    assert_eq!(nodes.request_text("PUT", "/b/x", &as_str_pairs(&copy), "").await.0, 200);
    assert_eq!(nodes.request_text("GET", "/b/x", &as_str_pairs(&other), "").await.2, SECRET);
    assert_eq!(nodes.request_text("PUT", "/b/y", &[(HEADER, "aws:kms")], "").await.0, 501);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_buckets_default_covers_multipart_uploads() {
    let nodes = TestCluster::start().await;
    let rule = "<Rule><ApplyServerSideEncryptionByDefault><SSEAlgorithm>AES256</SSEAlgorithm>\
                </ApplyServerSideEncryptionByDefault><BucketKeyEnabled>false</BucketKeyEnabled>\
                <BlockedEncryptionTypes><EncryptionType>SSE-C</EncryptionType>\
                </BlockedEncryptionTypes></Rule>";
    let setting =
        format!("<ServerSideEncryptionConfiguration>{rule}</ServerSideEncryptionConfiguration>");
    let cases =
        [("PUT", "/b?encryption=", &*setting, 200, ""), ("GET", "/b?encryption=", "", 200, rule)];
    nodes.assert_responses(&cases).await;
    assert_eq!(
        nodes
            .request_text("PUT", "/b/y", &as_str_pairs(&key_headers(CUSTOMER_KEY_PREFIX, 1)), "")
            .await
            .0,
        403
    );

    let created = nodes.request_text("POST", "/b/x?uploads=", &[], "").await.2;
    let id = element_text(&created, "UploadId");
    let parts = [SECRET.repeat(190_000), "last".to_owned()];
    let mut list = String::new();
    for (number, part) in (1..).zip(&parts) {
        let path = format!("/b/x?partNumber={number}&uploadId={id}");
        let head = nodes.request_text("PUT", &path, &[], part).await.1;
        let etag = head["etag"].to_str().unwrap();
        list += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
    }
    let upload = format!("/b/x?uploadId={id}");
    let list = format!("<CompleteMultipartUpload>{list}</CompleteMultipartUpload>");
    nodes
        .assert_responses(&[
            ("GET", &upload, "", 200, "<Size>4</Size>"),
            ("POST", &upload, &list, 200, "ETag"),
            ("GET", "/b?prefix=x", "", 200, &format!("<Size>{}</Size>", parts[0].len() + 4)),
            ("DELETE", "/b?encryption=", "", 204, ""),
        ])
        .await;
    assert!(nodes.request_text("GET", "/b/x", &[], "").await.2 == parts.concat());
    assert_eq!(nodes.request_text("GET", "/b/x?partNumber=2", &[], "").await.2, "last");
    assert!(!holds_secret(&nodes.node_dir("a")));
}
