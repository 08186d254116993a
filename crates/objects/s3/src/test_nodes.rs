//! An in-process test cluster with an in-memory keyspace.

use crate::auth::sigv4;
use crate::metadata::keyspace as keys;
use crate::metadata::keyspace::{
    KEY_PAIR_KEY, KeyPair, Keyspace, KeyspaceError, KeyspaceFuture, KvPair, WriteBatch,
};
use crate::metadata::keyspace::{Snapshot, bucket_grant_prefix};
use crate::server::{ObjectStore, ObjectStoreConfig, start};
use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use synod_http::{ServerHandle, ServerStats};
use synod_http_client::{Body, Client, Dialer};
use synod_kv_state::{AuthStore, Compare, CompareResult, CompareTarget, KeyRange, RangeGrant};

/// Values with their revisions, by key.
type Pairs = BTreeMap<Vec<u8>, (Vec<u8>, i64)>;

/// A user's number, and what the user's role allows in a bucket.
#[derive(Clone, Copy, Default)]
pub struct Rights {
    pub number: u64,
    pub read: bool,
    pub write: bool,
}

#[derive(Default)]
pub struct MemoryKeyspace(
    Mutex<(Arc<Pairs>, i64)>,
    Mutex<BTreeMap<(String, String), Rights>>,
    /// Nodes that were removed from the cluster.
    pub Mutex<BTreeSet<String>>,
);

impl MemoryKeyspace {
    /// Sets a user's permissions on a bucket. An empty bucket name only creates the user, and
    /// `None` deletes the user.
    pub fn allow(&self, user: &str, bucket: &str, permissions: Option<Rights>) {
        let mut grants = self.1.lock().expect("the lock is not poisoned");
        match permissions {
            Some(permissions) => {
                let no_rights = Rights { number: permissions.number, ..Rights::default() };
                grants.entry((user.to_owned(), String::new())).or_insert(no_rights);
                grants.insert((user.to_owned(), bucket.to_owned()), permissions);
            }
            None => grants.retain(|(known, _), _| known != user),
        }
    }

    /// Applies a change, and returns whether its conditions held.
    pub fn apply(&self, change: WriteBatch) -> bool {
        let mut state = self.0.lock().expect("the lock is not poisoned");
        let (pairs, revision) = &mut *state;
        let in_range = |range: &KeyRange, key: &[u8]| {
            if range.end.is_empty() {
                *key == range.key[..]
            } else {
                *key >= range.key[..] && *key < range.end[..]
            }
        };
        let is_satisfied = |condition: &Compare| {
            let revisions = pairs.iter().filter(|(key, _)| in_range(&condition.range, key));
            let revisions: Vec<i64> =
                revisions.map(|(_, (_, mod_revision))| *mod_revision).collect();
            match (&condition.target, condition.result) {
                (CompareTarget::Mod(mod_revision), CompareResult::Equal) => {
                    revisions.first().copied().unwrap_or_default() == *mod_revision
                }
                (CompareTarget::Create(0), CompareResult::Greater) => !revisions.is_empty(),
                (CompareTarget::Create(1), CompareResult::Less) => revisions.is_empty(),
                other => panic!("unexpected condition {other:?}"),
            }
        };
        if !change.conditions.iter().all(is_satisfied) {
            return false;
        }
        *revision += 1;
        let pairs = Arc::make_mut(pairs);
        for range in &change.deletes {
            pairs.retain(|key, _| !in_range(range, key));
        }
        pairs.extend(change.puts.into_iter().map(|(key, value)| (key, (value, *revision))));
        true
    }
}

fn pair((key, (value, revision)): (&Vec<u8>, &(Vec<u8>, i64))) -> KvPair {
    KvPair { key: key.clone().into(), value: value.clone().into(), revision: *revision }
}

impl Snapshot for Arc<Pairs> {
    fn page(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<KvPair>, KeyspaceError> {
        let entries = (from < to).then(|| self.range(from.to_vec()..to.to_vec()));
        Ok(entries.into_iter().flatten().take(limit).map(pair).collect())
    }
}

impl Keyspace for MemoryKeyspace {
    fn barrier(&self) -> KeyspaceFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }
    fn get(&self, key: Vec<u8>) -> KeyspaceFuture<'_, Option<KvPair>> {
        Box::pin(async move {
            Ok(self.0.lock().expect("the lock is not poisoned").0.get_key_value(&key).map(pair))
        })
    }
    fn seal_key(&self, key: &[u8]) -> Result<Vec<u8>, KeyspaceError> {
        Ok([&b"sealed"[..], key].concat())
    }
    fn open_key(&self, sealed: &[u8]) -> Result<Vec<u8>, KeyspaceError> {
        Ok(sealed.strip_prefix(b"sealed").expect("a sealed key").to_vec())
    }
    fn snapshot(&self) -> Box<dyn Snapshot> {
        Box::new(self.0.lock().expect("the lock is not poisoned").0.clone())
    }
    fn commit(&self, change: WriteBatch) -> KeyspaceFuture<'_, bool> {
        Box::pin(async move { Ok::<_, KeyspaceError>(self.apply(change)) })
    }
    fn users(&self) -> Arc<AuthStore> {
        let mut users = AuthStore::default();
        for ((name, bucket), permissions) in self.1.lock().expect("the lock is not poisoned").iter()
        {
            let user = users.users.entry(name.clone()).or_default();
            let role = format!("of {name}");
            if bucket.is_empty() {
                user.number = permissions.number;
                continue;
            }
            user.roles.insert(role.clone());
            let range = synod_kv_coordination::prefix_range(bucket_grant_prefix(bucket).as_bytes());
            let grant = RangeGrant { range, read: permissions.read, write: permissions.write };
            users.roles.entry(role).or_default().push(grant);
        }
        Arc::new(users)
    }
    fn is_member(&self, node: &str) -> bool {
        !self.2.lock().expect("the lock is not poisoned").contains(node)
    }
}

pub struct TestCluster {
    pub keys: Arc<MemoryKeyspace>,
    dir: tempfile::TempDir,
    pub serving: Vec<ServerHandle>,
    pub access: KeyPair,
    client: Client,
}

impl TestCluster {
    pub async fn start() -> TestCluster {
        TestCluster::named(&["a", "b", "c"]).await
    }

    pub async fn named(names: &[&str]) -> TestCluster {
        let keys = Arc::new(MemoryKeyspace::default());
        let dir = tempfile::tempdir().expect("a directory");
        let client = Client::pooled(Dialer::tcp(None), usize::MAX, Duration::from_secs(90));
        let access = KeyPair { access_key: "key".into(), secret_key: "secret".into() };
        let mut change = WriteBatch::default();
        change.put(KEY_PAIR_KEY.into(), &access);
        change.put(
            keys::bucket("b"),
            &keys::BucketRecord { created: 1, ..keys::BucketRecord::default() },
        );
        assert!(keys.apply(change));
        let mut nodes = TestCluster { keys, dir, serving: Vec::new(), access, client };
        for name in names {
            nodes.serving.push(nodes.node(name).await);
        }
        wait_until("nodes", || nodes.count(&keys::node("")) == names.len()).await;
        nodes
    }

    pub async fn node(&self, name: &str) -> ServerHandle {
        self.store(name).await.serving
    }

    pub async fn store(&self, name: &str) -> ObjectStore {
        let address: std::net::SocketAddr = ([127, 0, 0, 1], 0).into();
        let listen = vec![address.into()];
        let settings = ObjectStoreConfig {
            name: name.into(),
            dir: self.node_dir(name),
            state_created_ms: synod_clock::now_ms(),
            listen,
            url: None,
            tls: None,
            domain: String::new(),
            erasure_code: None,
            location: keys::Location::default(),
            lost_after: Duration::from_secs(600),
            jobs_prefix: "jobs/".into(),
            metrics: ServerStats::default(),
        };
        let store = start(settings, self.keys.clone()).await.expect("the object store starts");
        synod_task::spawn(store.leader_tasks());
        store
    }

    pub fn node_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn count(&self, prefix: &[u8]) -> usize {
        self.keys
            .0
            .lock()
            .expect("the lock is not poisoned")
            .0
            .keys()
            .filter(|key| key.starts_with(prefix))
            .count()
    }

    pub async fn request(
        &self,
        node: usize,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> (StatusCode, Bytes) {
        let response = self.request_streaming(node, method, path, headers, body).await;
        let status = response.status();
        (status, response.into_body().collect().await.map(|b| b.to_bytes()).unwrap_or_default())
    }

    pub async fn request_streaming(
        &self,
        node: usize,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Response<Incoming> {
        let host = self.serving[node].addresses[0].to_string();
        let signed = sigv4::signed_headers(
            &self.access,
            &method,
            &host,
            path,
            headers,
            synod_clock::now_ms() / 1_000,
        );
        self.send(method, &format!("http://{host}{path}"), signed, body).await
    }

    async fn send(
        &self,
        method: Method,
        url: &str,
        headers: Vec<(String, String)>,
        body: &[u8],
    ) -> Response<Incoming> {
        let mut request = Request::builder().method(method).uri(url);
        for (name, value) in headers {
            request = request.header(name, value);
        }
        let request = request.body(Body::full(body.to_vec().into())).expect("a request");
        self.client.request(request).await.expect("an answer")
    }

    /// Sends an unsigned request to the first node.
    pub async fn request_unsigned(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> (u16, HeaderMap, String) {
        let url = format!("http://{}{path}", self.serving[0].addresses[0]);
        let headers = headers.iter().map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect();
        response_parts(self.send(method.parse().expect("a method"), &url, headers, body).await)
            .await
    }

    /// Sends a signed request to the first node, and returns the status, headers and body.
    pub async fn request_text(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> (u16, HeaderMap, String) {
        let method = method.parse().expect("a method");
        response_parts(self.request_streaming(0, method, path, headers, body.as_bytes()).await)
            .await
    }

    /// Sends each request, and checks the status and a substring of the body.
    pub async fn assert_responses(&self, cases: &[(&str, &str, &str, u16, &str)]) {
        for (method, path, body, status, expected) in cases {
            let (found, _, text) = self.request_text(method, path, &[], body).await;
            let is_expected = found == *status && text.contains(expected);
            assert!(is_expected, "{method} {path} {body}: {found}: {text}");
        }
    }

    pub async fn put(&self, path: &str, body: &[u8]) {
        let (status, text) = self.request(0, Method::PUT, path, &[], body).await;
        assert_eq!(status, StatusCode::OK, "{text:?}");
    }
}

async fn response_parts(response: Response<Incoming>) -> (u16, HeaderMap, String) {
    let (head, body) = response.into_parts();
    let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    (head.status.as_u16(), head.headers, String::from_utf8_lossy(&body).into_owned())
}

/// Returns the text of the first element with this name.
pub fn element_text<'a>(text: &'a str, name: &str) -> &'a str {
    let rest = text.split(&format!("<{name}>")).nth(1).unwrap_or_default();
    rest.split("</").next().unwrap_or_default()
}

pub async fn wait_until(description: &str, done: impl Fn() -> bool) {
    let started = Instant::now();
    while !done() {
        assert!(
            started.elapsed() < synod_testkit::scaled(Duration::from_secs(60)),
            "no {description}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
