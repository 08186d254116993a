use crate::api::checksum::ChecksumAlgorithm;
use crate::test_nodes::{Rights, TestCluster};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use synod_base::hex;
use synod_oci::{Digest, MEDIA_TYPES};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

pub fn digest(content: &str) -> Digest {
    Digest::from_sha256(&ChecksumAlgorithm::Sha256.compute(content.as_bytes()))
}

fn basic(user: &str, password: &str) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}")))
}

/// A registry client logged in with the cluster's key pair.
pub struct Docker(pub TestCluster, pub String);

impl Docker {
    pub async fn start() -> Docker {
        Docker(TestCluster::start().await, basic("key", "secret"))
    }

    /// Logs in as a user, who gets these permissions on each repository.
    pub async fn log_in(&mut self, user: &str, repositories: &[(&str, Rights)]) {
        for (name, rights) in repositories {
            self.0.keys.allow(user, &format!("{}/{name}", super::BUCKET), Some(*rights));
        }
        let (_, _, pair) =
            self.0.request_text("GET", &format!("/?synod-key={user}"), &[], "").await;
        let pair: crate::KeyPair = serde_json::from_str(&pair).unwrap();
        self.1 = basic(&pair.access_key, &pair.secret_key);
    }

    /// Sends a request, and returns the status, location and body.
    pub async fn request(
        &self,
        method: &str,
        path: &str,
        kind: &str,
        body: &str,
    ) -> (u16, String, String) {
        let headers = [("authorization", &*self.1), ("content-type", kind)];
        let (status, headers, reply) =
            self.0.request_unsigned(method, path, &headers, body.as_bytes()).await;
        let location = headers.get("location").and_then(|place| place.to_str().ok());
        (status, location.unwrap_or_default().to_owned(), reply)
    }

    /// Sends a body with chunked transfer encoding, as Docker does.
    async fn patch(&self, path: &str, chunks: &[&str]) -> String {
        let mut stream =
            tokio::net::TcpStream::connect(self.0.serving[0].addresses[0]).await.unwrap();
        let chunks: String = chunks.iter().map(|c| format!("{:x}\r\n{c}\r\n", c.len())).collect();
        let request = format!(
            "PATCH {path} HTTP/1.1\r\nhost: synod\r\nauthorization: {}\r\nconnection: close\r\n\
             transfer-encoding: chunked\r\n\r\n{chunks}0\r\n\r\n",
            self.1
        );
        stream.write_all(request.as_bytes()).await.expect("the request is sent");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    /// Pushes a blob as Docker does.
    pub async fn push(&self, name: &str, content: &str) -> Digest {
        let digest = digest(content);
        let blob = format!("/v2/{name}/blobs/{digest}");
        assert_eq!(self.request("HEAD", &blob, "", "").await.0, 404);
        let started = self.request("POST", &format!("/v2/{name}/blobs/uploads/"), "", "").await;
        assert_eq!(started.0, 202, "{}", started.2);
        let (first, second) = content.split_at(content.len() / 2);
        let answer = self.patch(&started.1, &[first, second]).await;
        let came = format!("range: 0-{}\r\n", content.len() - 1);
        assert!(answer.starts_with("HTTP/1.1 202") && answer.contains(&came), "{answer}");
        let done = self.request("PUT", &format!("{}?digest={digest}", started.1), "", "").await;
        assert_eq!((done.0, &*done.1), (201, &*blob), "{}", done.2);
        assert_eq!(self.request("HEAD", &blob, "", "").await.0, 200);
        digest
    }

    async fn code(&self, method: &str, path: &str, kind: &str, body: &str) -> (u16, String) {
        let (status, _, reply) = self.request(method, path, kind, body).await;
        let reply: Value = serde_json::from_str(&reply).unwrap_or_default();
        (status, reply["errors"][0]["code"].as_str().unwrap_or_default().to_owned())
    }
}

pub fn manifest(config: &Digest, layers: &[Digest]) -> String {
    let part = |digest: &Digest| json!({ "mediaType": "x", "digest": digest, "size": 1 });
    let layers: Vec<Value> = layers.iter().map(part).collect();
    json!({ "schemaVersion": 2, "config": part(config), "layers": layers }).to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn image_is_pushed_and_pulled() {
    let docker = Docker::start().await;
    assert_eq!(docker.request("GET", "/v2/", "", "").await.0, 200);
    let layer = docker.push("team/shop", "the layer").await;
    let config = digest("{}");
    let text = manifest(&config, std::slice::from_ref(&layer));
    let tagged = "/v2/team/shop/manifests/1.8";
    let premature = docker.code("PUT", tagged, MEDIA_TYPES[0], &text).await;
    assert_eq!(premature, (400, "MANIFEST_BLOB_UNKNOWN".into()));
    docker.push("team/shop", "{}").await;
    let put = docker.request("PUT", tagged, MEDIA_TYPES[0], &text).await;
    let digest_path = format!("/v2/team/shop/manifests/{}", digest(&text));
    assert_eq!((put.0, &*put.1), (201, &*digest_path), "{}", put.2);
    for path in [tagged, &digest_path] {
        let headers = [("authorization", &*docker.1)];
        let (status, headers, reply) = docker.0.request_unsigned("GET", path, &headers, b"").await;
        assert_eq!((status, &reply), (200, &text));
        assert_eq!(headers["content-type"], MEDIA_TYPES[0]);
        assert_eq!(headers["docker-content-digest"], digest(&text).as_str());
    }
    let blob = format!("/v2/team/shop/blobs/{layer}");
    let range = [("authorization", &*docker.1), ("range", "bytes=4-6")];
    let (status, _, reply) = docker.0.request_unsigned("GET", &blob, &range, b"").await;
    assert_eq!((status, &*reply), (206, "lay"));

    // Another tag and another repository reuse the existing blobs.
    let mount = format!("/v2/shop/blobs/uploads/?mount={layer}&from=team/shop");
    assert_eq!(docker.request("POST", &mount, "", "").await.0, 201);
    for path in ["/v2/team/shop/manifests/latest", "/v2/team/manifests/1", "/v2/shop/manifests/1"] {
        assert_eq!(docker.request("PUT", path, MEDIA_TYPES[0], &text).await.0, 201);
    }
    for (path, fragment) in [
        ("/v2/team/shop/tags/list", json!({ "name": "team/shop", "tags": ["1.8", "latest"] })),
        ("/v2/team/tags/list", json!({ "name": "team", "tags": ["1"] })),
        ("/v2/_catalog", json!({ "repositories": ["shop", "team", "team/shop"] })),
        ("/v2/_catalog?n=1&last=shop", json!({ "repositories": ["team"] })),
    ] {
        let (status, _, reply) = docker.request("GET", path, "", "").await;
        assert_eq!((status, serde_json::from_str(&reply).ok()), (200, Some(fragment)), "{path}");
    }
    // An index references manifests.
    let entry = json!({ "mediaType": MEDIA_TYPES[0], "digest": digest(&text), "size": text.len() });
    let list = json!({ "schemaVersion": 2, "manifests": [entry] }).to_string();
    assert_eq!(docker.request("PUT", "/v2/shop/manifests/all", MEDIA_TYPES[3], &list).await.0, 201);

    // Deleting a manifest deletes its tags in this repository only.
    assert_eq!(docker.request("DELETE", tagged, "", "").await.0, 202);
    assert_eq!(docker.code("GET", tagged, "", "").await, (404, "MANIFEST_UNKNOWN".into()));
    assert_eq!(docker.request("DELETE", &digest_path, "", "").await.0, 202);
    assert_eq!(docker.request("GET", "/v2/shop/manifests/1", "", "").await.0, 200);
    for (name, status) in [("team/shop", 404), ("other", 404), ("shop", 200)] {
        let path = format!("/v2/{name}/manifests/{}", digest(&text));
        assert_eq!(docker.request("GET", &path, "", "").await.0, status, "{name}");
    }
    assert_eq!(docker.request("GET", "/v2/shop/manifests/.invalid", "", "").await.0, 404);
    let after_delete = docker.code("GET", "/v2/team/shop/tags/list", "", "").await;
    assert_eq!(after_delete, (404, "NAME_UNKNOWN".into()));
    // S3 clients see the same blobs.
    let fragment = hex(&ChecksumAlgorithm::Sha256.compute(b"the layer"));
    docker
        .0
        .assert_responses(&[("GET", "/synod-images?prefix=blobs%2F", "", 200, &fragment)])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn monolithic_and_chunked_uploads_are_accepted_and_validated() {
    let docker = Docker::start().await;
    let uploads = "/v2/shop/blobs/uploads/";
    // A monolithic upload.
    let path = format!("{uploads}?digest={}", digest("at once"));
    assert_eq!(docker.request("POST", &path, "", "at once").await.0, 201);
    // A chunked upload, whose final request carries the last chunk.
    let location = docker.request("POST", uploads, "", "").await.1;
    docker.patch(&location, &["one ", "two "]).await;
    docker.patch(&location, &["three "]).await;
    let headers = [("authorization", &*docker.1), ("content-range", "3-7")];
    assert_eq!(docker.0.request_unsigned("PATCH", &location, &headers, b"four").await.0, 416);
    assert_eq!(docker.request("GET", &location, "", "").await.0, 204);
    let full_digest = digest("one two three four");
    let finish = format!("{location}?digest={full_digest}");
    assert_eq!(docker.request("PUT", &finish, "", "four").await.0, 201);
    let blob = docker.request("GET", &format!("/v2/shop/blobs/{full_digest}"), "", "").await;
    assert_eq!((blob.0, &*blob.2), (200, "one two three four"));
    assert_eq!(docker.code("PUT", &finish, "", "").await, (404, "BLOB_UPLOAD_UNKNOWN".into()));

    let mismatched_url = format!("{uploads}?digest={full_digest}");
    assert_eq!(
        docker.code("POST", &mismatched_url, "", "other").await,
        (400, "DIGEST_INVALID".into())
    );
    assert_eq!(docker.0.count(b"synod/s3/upload/"), 0, "it is gone with its bytes");
    let cancelled = docker.request("POST", uploads, "", "").await.1;
    assert_eq!(docker.request("DELETE", &cancelled, "", "").await.0, 204);
    assert_eq!(docker.code("PATCH", &cancelled, "", "x").await.1, "BLOB_UPLOAD_UNKNOWN");

    let manifest = manifest(&full_digest, &[]);
    let oversized = " ".repeat(synod_oci::MANIFEST_MAX + 1);
    for (path, kind, body, status, code) in [
        (
            format!("/v2/shop/manifests/{full_digest}"),
            MEDIA_TYPES[1],
            &*manifest,
            400,
            "DIGEST_INVALID",
        ),
        ("/v2/shop/manifests/1".into(), "text/plain", &manifest, 400, "MANIFEST_INVALID"),
        ("/v2/shop/manifests/1".into(), MEDIA_TYPES[1], "{}", 400, "MANIFEST_INVALID"),
        ("/v2/shop/manifests/1".into(), MEDIA_TYPES[1], &oversized, 413, "SIZE_INVALID"),
        ("/v2/Shop/manifests/1".into(), MEDIA_TYPES[1], &manifest, 400, "NAME_INVALID"),
    ] {
        assert_eq!(docker.code("PUT", &path, kind, body).await, (status, code.into()), "{path}");
    }
    // A layer is not a manifest.
    let layer = format!("/v2/shop/manifests/{full_digest}");
    assert_eq!(docker.code("GET", &layer, "", "").await, (404, "MANIFEST_UNKNOWN".into()));
    assert_eq!(docker.code("POST", "/v2/", "", "").await, (405, "UNSUPPORTED".into()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_and_pull_require_bucket_permissions() {
    let mut docker = Docker::start().await;
    let (status, headers, reply) = docker.0.request_unsigned("GET", "/v2/", &[], b"").await;
    assert!(status == 401 && reply.contains("UNAUTHORIZED"), "{reply}");
    assert!(headers["www-authenticate"].to_str().is_ok_and(|how| how.starts_with("Basic ")));
    let layer = docker.push("shop", "layer").await;
    let read = Rights { number: 5, read: true, write: false };
    docker.0.keys.allow("ann", super::BUCKET, Some(read));
    docker.0.keys.allow("bob", "other", Some(read));
    let mut ways = Vec::new();
    let blob = format!("/v2/shop/blobs/{layer}");
    for user in ["ann", "bob"] {
        let (_, _, pair) =
            docker.0.request_text("GET", &format!("/?synod-key={user}"), &[], "").await;
        let pair: crate::KeyPair = serde_json::from_str(&pair).unwrap();
        ways.push(basic(&pair.access_key, &pair.secret_key));
    }
    for (way, base, get, post) in [
        (ways[0].clone(), 200, 200, 403),
        (ways[1].clone(), 200, 403, 403),
        (basic("key", "other"), 401, 401, 401),
        (basic("user-ann", "secret"), 401, 401, 401),
        ("Bearer x".into(), 401, 401, 401),
    ] {
        docker.1 = way;
        assert_eq!(docker.request("GET", "/v2/", "", "").await.0, base);
        assert_eq!(docker.request("GET", &blob, "", "").await.0, get);
        assert_eq!(docker.request("POST", "/v2/shop/blobs/uploads/", "", "").await.0, post);
    }
}
