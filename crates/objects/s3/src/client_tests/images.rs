//! Copies images from a mock registry on loopback into three in-process nodes.

use crate::test_nodes::TestCluster;
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::BTreeMap;
use synod_oci::{Digest, MEDIA_TYPES};
use synod_s3_client::{ImageCopy, PullEvent, PullSettings, RegistryLogin, S3Account};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

/// A status, header lines and a body.
type Reply = (u16, String, String);

/// A header line that makes the connection close in the middle of the body.
const BREAKS: &str = "x-breaks: 1\r\n";

/// Serves requests until the test ends. `reply` gets the path and the whole head of a request.
async fn serve(reply: impl Fn(&str, &str) -> Reply + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    synod_task::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(char::from(stream.read_u8().await.unwrap()));
            }
            let (status, headers, body) = reply(head.split(' ').nth(1).unwrap(), &head);
            let length = body.len() + if headers.contains(BREAKS) { 1_000 } else { 0 };
            let response = format!(
                "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {length}\r\n\
                 {headers}\r\n{body}"
            );
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });
    address
}

fn digest_of(content: &[u8]) -> Digest {
    Digest::from_sha256(ring::digest::digest(&ring::digest::SHA256, content).as_ref())
}

fn descriptor(content: &str) -> Value {
    json!({ "digest": digest_of(content.as_bytes()), "size": content.len() })
}

fn manifest(layer: &str) -> String {
    json!({ "schemaVersion": 2, "config": descriptor("{}"), "layers": [descriptor(layer)] })
        .to_string()
}

/// Starts a registry that needs a token and redirects to storage for blobs. `team/app:1` is an
/// index, of which only the first image exists. The layer of `team/app:corrupt` is damaged.
async fn mock_registry() -> String {
    let storage = serve(|path, head| {
        let is_asked = |content: &str| path.contains(digest_of(content.as_bytes()).hex());
        match ["{}", "layer"].into_iter().find(|content| is_asked(content)) {
            _ if head.contains("authorization") => (400, String::new(), String::new()),
            content => (200, String::new(), content.unwrap_or("wrong").to_owned()),
        }
    });
    let tokens = serve(|path, head| {
        // The login `ann:x`.
        if head.contains("Basic YW5uOng=") && path.contains("team") && path.contains("service=mock")
        {
            (200, String::new(), json!({ "token": "secret" }).to_string())
        } else {
            (403, String::new(), String::new())
        }
    });
    let storage = storage.await;
    let tokens = tokens.await;
    let entries = [("layer", "amd64"), ("other", "s390x")].map(|(layer, architecture)| {
        let mut entry = descriptor(&manifest(layer));
        entry["platform"] = json!({ "os": "linux", "architecture": architecture });
        entry
    });
    let index = json!({ "schemaVersion": 2, "manifests": entries }).to_string();
    let manifests = BTreeMap::from([
        ("1".to_owned(), (MEDIA_TYPES[3], index)),
        (digest_of(manifest("layer").as_bytes()).to_string(), (MEDIA_TYPES[1], manifest("layer"))),
        (digest_of(b"forged").to_string(), (MEDIA_TYPES[1], manifest("layer"))),
        ("corrupt".to_owned(), (MEDIA_TYPES[1], manifest("right"))),
    ]);
    let is_limited = std::sync::atomic::AtomicBool::new(true);
    serve(move |path, head| {
        if is_limited.swap(false, std::sync::atomic::Ordering::Relaxed) {
            return (429, "retry-after: 0\r\n".into(), String::new());
        }
        let last = path.rsplit('/').next().unwrap_or_default();
        if !head.contains("Bearer secret") {
            let challenge = format!("Bearer realm=\"http://{tokens}/token\",service=\"mock\"");
            return (401, format!("www-authenticate: {challenge}\r\n"), String::new());
        }
        if path.starts_with("/v2/team/app/blobs/") {
            return (307, format!("location: http://{storage}/{last}\r\n"), String::new());
        }
        match manifests.get(last) {
            Some((kind, text)) => (200, format!("content-type: {kind}\r\n"), text.clone()),
            None => (404, String::new(), String::new()),
        }
    })
    .await
}

/// Copies `team/app` to `app`, and returns the result and the number of blobs transferred.
async fn copy(
    nodes: &TestCluster,
    host: &str,
    reference: &str,
    architecture: &str,
) -> (Result<Digest, String>, usize) {
    let account = S3Account {
        endpoint: format!("http://{}", nodes.serving[0].addresses[0]),
        region: "us-east-1".into(),
        credentials: nodes.access.clone(),
        token: None,
        ca_bundle: None,
        cluster_ca: None,
    };
    let architectures = [architecture.to_owned()];
    let settings = PullSettings::from_env(|_| None).unwrap();
    let copy = ImageCopy {
        host,
        repository: "team/app",
        reference,
        copy_repository: "app",
        copy_tag: "copy",
        architectures: &architectures,
        login: Some(RegistryLogin { username: "ann".into(), password: "x".into() }),
        settings: &settings,
        is_dry_run: false,
    };
    let transfers = Cell::new(0);
    let count = |event: PullEvent<'_>| {
        transfers.set(transfers.get() + usize::from(matches!(event, PullEvent::Blob { .. })))
    };
    let result = copy.run(&account, &count).await;
    (result, transfers.get())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_image_is_copied_once_with_a_token_and_redirects() {
    let nodes = TestCluster::start().await;
    let host = mock_registry().await;
    // The key pair `key:secret`.
    let login = [("authorization", "Basic a2V5OnNlY3JldA==")];
    let forged = digest_of(b"forged");
    for (reference, architecture, wanted) in [
        ("missing", "x86_64", "does not exist"),
        ("1", "aarch64", "no image found for Linux on aarch64"),
        ("corrupt", "x86_64", "the cluster's registry refused the request"),
        (forged.as_str(), "x86_64", "does not match its digest"),
    ] {
        let error = copy(&nodes, &host, reference, architecture).await.0.expect_err(reference);
        assert!(error.contains(wanted), "{reference}: {error}");
    }
    let (status, _, _) = nodes.request_unsigned("GET", "/v2/app/manifests/copy", &login, b"").await;
    assert_eq!(status, 404);

    let (digest, transfers) = copy(&nodes, &host, "1", "x86_64").await;
    let digest = digest.unwrap();
    assert_eq!(transfers, 2);
    let (_, _, index) = nodes.request_unsigned("GET", "/v2/app/manifests/copy", &login, b"").await;
    assert_eq!(digest_of(index.as_bytes()), digest);
    assert!(index.contains("amd64") && !index.contains("s390x"), "{index}");
    assert_eq!(copy(&nodes, &host, "1", "x86_64").await, (Ok(digest), 0));
}

/// Starts a registry that fails two of three requests, and sends a quarter of a layer at a time.
/// Without `has_ranges`, each response starts over, and gets further than the one before.
async fn flaky_registry(layer: String, has_ranges: bool) -> String {
    let requests = std::sync::atomic::AtomicUsize::new(0);
    serve(move |path, head| {
        let number = requests.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        if number % 3 < 2 {
            return ([503, 429][number % 3], String::new(), String::new());
        }
        if path.contains("/manifests/") {
            return (200, format!("content-type: {}\r\n", MEDIA_TYPES[1]), manifest(&layer));
        }
        if path.ends_with(digest_of(b"{}").hex()) {
            return (200, String::new(), "{}".into());
        }
        let range = head.split_once("range: bytes=").and_then(|(_, rest)| rest.split_once('-'));
        let start: usize = range.map_or(0, |(start, _)| start.parse().unwrap());
        let size = layer.len();
        let end = layer.len().min(start + layer.len() / 4);
        let breaks = if end < size { BREAKS } else { "" };
        if has_ranges && start > 0 {
            let headers = format!("content-range: bytes {start}-{}/{size}\r\n{breaks}", size - 1);
            (206, headers, layer[start..end].into())
        } else {
            (200, breaks.into(), layer[..end].into())
        }
    })
    .await
}

/// The cluster's registry verifies the digest, so a byte that is lost or repeated fails the copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pull_survives_errors_and_broken_connections() {
    let nodes = TestCluster::start().await;
    // The first layer takes two chunks to upload.
    for (has_ranges, lines) in [(true, 33_000), (false, 100)] {
        let filler = "-".repeat(1_024);
        let layer: String = (0..lines).map(|number| format!("{number}{filler}")).collect();
        let digest = digest_of(manifest(&layer).as_bytes());
        let host = flaky_registry(layer, has_ranges).await;
        assert_eq!(copy(&nodes, &host, "1", "x86_64").await.0, Ok(digest));
    }
}
