//! In-process members that serve the etcd API on free ports.

#![allow(dead_code)] // each test uses a part

use std::future::Future;
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use synod_api_etcd::{EtcdApi, EtcdConfig};
use synod_http::{ConnectionLimits, Router, ServerHandle};
use synod_kv_replica::CellLimits;
use synod_kv_runtime::{ClusterState, MemberConfig, MemberHandle};
use synod_kv_services::login::LoginConfig;
use synod_testkit::scaled;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::transport::Channel;

/// Returns a port that was just free, below the kernel's ephemeral range.
pub fn free() -> SocketAddr {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let seed = std::process::id().wrapping_mul(101);
    loop {
        let step = NEXT.fetch_add(1, Ordering::Relaxed);
        let port = 10_240 + (seed.wrapping_add(step) % 22_000) as u16;
        if let Ok(listener) = TcpListener::bind(("127.0.0.1", port)) {
            return listener.local_addr().unwrap();
        }
    }
}

/// A member's configuration. Starting it again reuses its data.
pub struct Plan {
    pub dir: TempDir,
    pub name: String,
    pub peer: SocketAddr,
    pub first: Vec<(String, String)>,
    pub state: ClusterState,
    pub cell: CellLimits,
}

impl Plan {
    /// The only member of a new cluster.
    pub fn single_node() -> Plan {
        Plan::new("n1", free(), Vec::new(), ClusterState::New)
    }

    pub fn new(
        name: &str,
        peer: SocketAddr,
        mut first: Vec<(String, String)>,
        state: ClusterState,
    ) -> Plan {
        first.push((name.into(), format!("http://{peer}")));
        let dir = tempfile::tempdir().unwrap();
        Plan { dir, name: name.into(), peer, first, state, cell: CellLimits::default() }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.peer)
    }

    pub async fn start(&self) -> Node {
        let config = MemberConfig {
            name: self.name.clone(),
            data_dir: self.dir.path().to_owned(),
            listen_peers: vec![self.peer],
            peer_urls: vec![self.url()],
            client_urls: vec![format!("http://{}.invalid:1", self.name)],
            initial_cluster: self.first.clone(),
            cluster_state: self.state,
            token: "test".into(),
            protocol: None,
            cell: self.cell.clone(),
            lease_ttl_min: 1,
            cache_bytes: 8 << 20,
            segment_bytes: 1 << 20,
            feed_bytes: 1 << 20,
            hash_check_interval_ms: 0,
            tls: None,
            rebuild: false,
        };
        let handle = synod_kv_runtime::start(config).await.unwrap();
        // A low bcrypt cost is fine for test passwords.
        let config = EtcdConfig {
            login: LoginConfig { bcrypt_cost: 4, ..LoginConfig::default() },
            ..EtcdConfig::default()
        };
        let api = EtcdApi::new(handle.clone(), config);
        let any_port: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let guard = synod_server::guard(api.keyspace(), api.login(), false);
        let mut router = Router::new(guard, vec!["*".into()], api.connections().clone());
        router.route(
            "/",
            synod_api_etcd::required_permission,
            synod_api_etcd::service(api, router.sources()),
        );
        let limits = ConnectionLimits {
            connections: 2_000,
            connections_per_address: 2_000,
            streams: u32::MAX,
        };
        let serving =
            router.serve(&[any_port.into()], limits).await.expect("the API server starts");
        Node { handle, serving }
    }
}

/// A running member.
pub struct Node {
    pub handle: MemberHandle,
    serving: ServerHandle,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.serving.close();
        self.handle.stop();
    }
}

impl Node {
    pub fn address(&self) -> SocketAddr {
        self.serving.addresses[0]
    }

    pub async fn channel(&self) -> Channel {
        let endpoint = Channel::from_shared(format!("http://{}", self.address()));
        endpoint.unwrap().connect().await.unwrap()
    }

    /// Waits until the member knows a leader and has published its client URLs.
    pub async fn ready(&self) {
        let known = || {
            let published = self.handle.published();
            let local_member = published.members().get(&self.handle.id());
            self.handle.leader().is_some()
                && local_member.is_some_and(|m| !m.client_urls.is_empty())
        };
        until("a leader that knows this member", || async { known() }).await;
    }

    /// One request over HTTP/1: (status, body).
    pub async fn http(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        self.send(method, path, "", body).await
    }

    /// Sends a POST with extra headers.
    pub async fn post(&self, path: &str, headers: &str, body: &str) -> (u16, String) {
        self.send("POST", path, headers, body).await
    }

    /// Sends a GET with extra headers and returns the body.
    pub async fn get_as(&self, path: &str, headers: &str) -> String {
        self.send("GET", path, headers, "").await.1
    }

    async fn send(&self, method: &str, path: &str, headers: &str, body: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(self.address()).await.unwrap();
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\
             {headers}Content-Length: {length}\r\n\r\n{body}"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        let status = answer.split(' ').nth(1).and_then(|s| s.parse().ok()).unwrap();
        (status, answer.split_once("\r\n\r\n").unwrap().1.to_owned())
    }
}

/// Polls until the condition holds.
pub async fn until<F: Future<Output = bool>>(description: &str, mut is: impl FnMut() -> F) {
    let started = Instant::now();
    while !is().await {
        assert!(
            started.elapsed() < scaled(Duration::from_secs(30)),
            "timed out waiting for {description}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Starts a three-member cluster. Returns the configurations and the members.
pub async fn start_three_nodes() -> (Vec<Plan>, Vec<Node>) {
    let members: Vec<_> = ["n1", "n2", "n3"].into_iter().map(|name| (name, free())).collect();
    let plans: Vec<Plan> = members
        .iter()
        .map(|(name, at)| {
            let peers = members.iter().filter(|(n, _)| n != name);
            let first = peers.map(|(n, at)| ((*n).to_owned(), format!("http://{at}"))).collect();
            Plan::new(name, *at, first, ClusterState::New)
        })
        .collect();
    let (a, b, c) = tokio::join!(plans[0].start(), plans[1].start(), plans[2].start());
    let nodes = vec![a, b, c];
    for node in &nodes {
        node.ready().await;
    }
    (plans, nodes)
}
