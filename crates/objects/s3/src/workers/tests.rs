//! The permissions of storage workers, and their repair, in one process.

use crate::context::StoreContext;
use crate::disk::store::BlobStore;
use crate::metadata::keyspace::{self as keys, BlobRecord, Keyspace, Location, WriteBatch};
use crate::repair::repairer::tests::copies;
use crate::replicas::connector::PeerConnector;
use crate::replicas::peer_client::{PROOF_HEADER, sign_request};
use crate::server::ObjectStore;
use crate::test_nodes::{TestCluster, wait_until};
use crate::workers::protocol::Welcome;
use crate::{ClusterLink, LinkFuture, StorageWorkerConfig, WorkerCallError, start_worker};
use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::Arc;
use synod_http::ServerHandle;
use synod_tls::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

struct DirectLink(Arc<ObjectStore>);

impl ClusterLink for DirectLink {
    fn call(&self, request: String) -> LinkFuture<'_, Bytes> {
        Box::pin(async move {
            let response = self.0.serve_worker("", request.as_bytes()).await;
            response.map(Bytes::from).map_err(|e| std::io::Error::other(format!("{e:?}")))
        })
    }

    fn dial(&self, url: String) -> LinkFuture<'_, Stream> {
        Box::pin(async move {
            let address = url.trim_start_matches("http://").trim_end_matches('/');
            Ok(Stream::Plain(TcpStream::connect(address).await?))
        })
    }
}

/// The members `a` and `m`, and the worker `w`, which all hold the object `b/x`.
struct Fixture {
    nodes: TestCluster,
    member: Arc<ObjectStore>,
    worker: ServerHandle,
    blob: String,
}

async fn start_named(
    nodes: &TestCluster,
    member: &Arc<ObjectStore>,
    name: &str,
    dir: &str,
) -> ServerHandle {
    nodes.keys.2.lock().expect("the lock is not poisoned").insert(name.into());
    let config = StorageWorkerConfig {
        name: name.into(),
        dir: nodes.node_dir(dir),
        listen: SocketAddr::from(([127, 0, 0, 1], 0)).into(),
        url: None,
        location: Location::default(),
    };
    let worker = start_worker(config, Arc::new(DirectLink(member.clone()))).await;
    wait_until("registration", || nodes.count(&keys::worker(name)) == 1).await;
    worker.unwrap()
}

impl Fixture {
    async fn start() -> Fixture {
        let nodes = TestCluster::named(&["a"]).await;
        let member = Arc::new(nodes.store("m").await);
        wait_until("members", || nodes.count(&keys::node("")) == 2).await;
        nodes.put("/b/x", b"data").await;
        let worker = start_named(&nodes, &member, "w", "w").await;
        wait_until("the third replica", || copies(&nodes.node_dir("w")).len() == 1).await;
        let file = copies(&nodes.node_dir("w")).remove(0);
        let blob = file.file_name().expect("a file has a name").to_string_lossy().into_owned();
        Fixture { nodes, member, worker, blob }
    }

    async fn call(&self, user: &str, worker: &str, call: Value) -> Result<String, WorkerCallError> {
        let request = json!({"worker": worker, "call": call}).to_string();
        self.member.serve_worker(user, request.as_bytes()).await
    }

    async fn welcome(&self, worker: &str) -> Welcome {
        let text = self.call("", worker, json!("join")).await.expect("the worker is admitted");
        serde_json::from_str(&text).expect("the response is a welcome")
    }

    fn holders(&self) -> Vec<String> {
        let end = keys::prefix_end(&keys::blobs());
        let page = self.nodes.keys.snapshot().page(&keys::blobs(), &end, 1).unwrap();
        keys::decode::<BlobRecord>(&page[0]).expect("the record is valid").nodes
    }
}

/// Sends a request between nodes, and returns the response's status.
async fn status(to: SocketAddr, key: &keys::ClusterSecret, method: Method, path: &str) -> String {
    let path = format!("/_synod/{path}");
    let proof = sign_request(key, &method, &path, synod_clock::now_ms() / 1_000);
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: x\r\n{PROOF_HEADER}: {proof}\r\nconnection: close\r\n\r\n"
    );
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream.write_all(head.as_bytes()).await.expect("the request is sent");
    let mut line = [0; 12];
    stream.read_exact(&mut line).await.unwrap();
    String::from_utf8_lossy(&line[9..]).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_of_a_worker_only_read_from_other_nodes() {
    let cluster = Fixture::start().await;
    cluster.nodes.keys.2.lock().expect("the lock is not poisoned").insert("other".into());
    let welcome = cluster.welcome("w").await;
    let other = cluster.welcome("other").await;
    let member = cluster.nodes.serving[0].addresses[0];
    let worker = cluster.worker.addresses[0];
    let read = format!("image/{}", cluster.blob);
    let write = format!("blob/{}", cluster.blob);
    let take = format!("take/{}", cluster.blob);
    for to in [member, worker] {
        assert_eq!(status(to, &other.read_key, Method::GET, &read).await, "200");
        assert_eq!(status(to, &other.own_key, Method::GET, &read).await, "403");
        for key in [&other.read_key, &other.own_key] {
            assert_eq!(status(to, key, Method::PUT, &write).await, "403");
            for path in ["remove", "discard", "status", &take] {
                assert_eq!(status(to, key, Method::POST, path).await, "403", "{path}");
            }
        }
    }
    assert_eq!(status(worker, &welcome.own_key, Method::GET, "status").await, "200");
    assert_eq!(status(member, &welcome.own_key, Method::GET, "status").await, "403");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_reaches_only_the_records_of_placement() {
    let cluster = Fixture::start().await;
    let get = |key: &str| json!({"get": {"key": format!("synod/s3/{key}")}});
    let register = |url: &str| json!({"register": {"url": url, "location": {}}});
    let record = cluster.call("", "w", get(&format!("blob/{}", cluster.blob))).await;
    assert!(record.is_ok_and(|text| text.contains("nodes")));
    for (user, worker, call) in [
        ("", "w", get("secret")),
        ("", "w", get("access")),
        ("", "w", get("object/b/x")),
        ("", "w", json!({"page": {"from": "synod/s3/blob/", "to": "synod/s30", "limit": 9}})),
        ("", "w", json!({"acknowledge": {"key": format!("synod/s3/blob/{}", cluster.blob)}})),
        ("", "w", json!({"acknowledge": {"key": "synod/s3/repair/a/1"}})),
        ("", "w", register("http://127.0.0.1:1/other/path")),
        ("", "a", json!("join")),
        ("", "w/..", json!("join")),
        ("ann", "w", get("node/a")),
        ("worker:v", "w", json!("join")),
    ] {
        let result = cluster.call(user, worker, call.clone()).await;
        assert!(matches!(result, Err(WorkerCallError::Refused(_))), "{call}: {result:?}");
    }
    // A member's address does not accept the worker's key, so it cannot be registered.
    let node_url = format!("http://{}", cluster.nodes.serving[0].addresses[0]);
    assert!(cluster.call("", "w", register(&node_url)).await.is_err());
    // A file that the listed holders have intact is not adopted.
    let adopt = json!({"adopt": {"blob": cluster.blob}});
    assert_eq!(cluster.call("", "w", adopt).await.as_deref(), Ok("false"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_copy_on_a_renamed_worker_is_adopted() {
    let cluster = Fixture::start().await;
    let nodes = &cluster.nodes;
    let blob = cluster.blob.parse().unwrap();
    // The disk of `w` is copied to a new worker, and all listed holders lose the file.
    let original = copies(&nodes.node_dir("w")).remove(0);
    let relative = original.strip_prefix(nodes.node_dir("w")).expect("a path below the directory");
    let copy = nodes.node_dir("disk").join(relative);
    std::fs::create_dir_all(copy.parent().unwrap()).unwrap();
    std::fs::copy(&original, &copy).expect("the file is copied");
    let mut change = WriteBatch::default();
    let lost = vec![String::new(); 3];
    change
        .put(keys::blob(blob), &BlobRecord { size: 4, nodes: lost, data_shards: 1, object: None });
    for node in ["a", "m", "w"] {
        std::fs::remove_file(&copies(&nodes.node_dir(node))[0]).expect("the file is removed");
    }
    assert!(nodes.keys.apply(change));

    let _renamed = start_named(nodes, &cluster.member, "v", "disk").await;
    wait_until("adoption", || cluster.holders().contains(&"v".to_owned())).await;
    assert_eq!(nodes.request(0, Method::GET, "/b/x", &[], b"").await.1, "data");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_deletes_a_file_only_when_its_record_is_gone() {
    let cluster = Fixture::start().await;
    let nodes = &cluster.nodes;
    let blob = cluster.blob.parse().unwrap();
    let store = BlobStore::open(&nodes.node_dir("d")).unwrap();
    let (leader, _) = StoreContext::new("d", nodes.keys.clone(), PeerConnector(None), store);
    leader.peers.remove("w", &[blob]).await.unwrap();
    assert_eq!(copies(&nodes.node_dir("w")).len(), 1);
    nodes.request(0, Method::DELETE, "/b/x", &[], b"").await;
    leader.empty_trash(synod_clock::now_ms() + 1).await.expect("the trash is emptied");
    assert_eq!(copies(&nodes.node_dir("w")).len(), 0);
}
