//! Makes every call anonymously, with too few permissions, with just enough, and as root.

use crate::common::{Node, Plan, start_three_nodes};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::{Buf, BufMut, Bytes};
use prost_reflect::prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::Duration;
use synod_api_proto::DESCRIPTORS;
use synod_kv_replica::{RequestFailure, WriteRequest};
use synod_kv_runtime::RequestError;
use synod_kv_state::{
    AuthError, Command, Error, Op, PutRequest, TwoPhaseStep, TxnId, TxnPart, TxnRequest,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::sync::mpsc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

/// A stream or blocking call that is silent for this long counts as accepted.
const BEGUN_AFTER: Duration = Duration::from_millis(400);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Needs {
    Nothing,
    User,
    /// On a key, or on all keys with a prefix (`app/*`).
    Read(&'static str),
    Write(&'static str),
    Root,
}

use Needs::{Nothing, Read, Root, User, Write};

fn b(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

/// A method, its required permission, and a request. `SESSION` and `SEQUENCER` stand for the
/// caller's own. `LEASE` stands for a lease with the key `app`.
type Call = (&'static str, &'static str, Needs, Value);

fn calls_of_etcd() -> Vec<Call> {
    let app = b("app");
    let none = || json!({});
    let put = json!({"request_put": {"key": app, "value": app}});
    let permission = json!({"name": "spare", "perm": {"key": app}});
    vec![
        ("etcdserverpb.KV", "Range", Read("app"), json!({"key": app})),
        ("etcdserverpb.KV", "RangeStream", Read("app"), json!({"key": app})),
        ("etcdserverpb.KV", "Put", Write("app"), json!({"key": app, "lease": "LEASE"})),
        ("etcdserverpb.KV", "Txn", Write("app"), json!({"success": [put]})),
        ("etcdserverpb.KV", "Compact", Root, json!({"revision": 1})),
        ("etcdserverpb.Watch", "Watch", Read("app"), json!({"create_request": {"key": app}})),
        ("etcdserverpb.Lease", "LeaseGrant", User, json!({"TTL": 60})),
        ("etcdserverpb.Lease", "LeaseKeepAlive", Write("app"), json!({"ID": "LEASE"})),
        (
            "etcdserverpb.Lease",
            "LeaseTimeToLive",
            Read("app"),
            json!({"ID": "LEASE", "keys": true}),
        ),
        ("etcdserverpb.Lease", "LeaseLeases", Read("app"), none()),
        ("etcdserverpb.Lease", "LeaseRevoke", Write("app"), json!({"ID": "LEASE"})),
        ("etcdserverpb.KV", "DeleteRange", Write("app"), json!({"key": app})),
        ("etcdserverpb.Cluster", "MemberList", User, none()),
        ("etcdserverpb.Cluster", "MemberAdd", Root, none()),
        ("etcdserverpb.Cluster", "MemberRemove", Root, json!({"ID": 1})),
        ("etcdserverpb.Cluster", "MemberUpdate", Root, json!({"ID": 1})),
        ("etcdserverpb.Cluster", "MemberPromote", Root, json!({"ID": 1})),
        ("etcdserverpb.Maintenance", "Alarm", User, none()),
        ("etcdserverpb.Maintenance", "Status", User, none()),
        ("etcdserverpb.Maintenance", "Defragment", Root, none()),
        ("etcdserverpb.Maintenance", "Hash", Root, none()),
        ("etcdserverpb.Maintenance", "HashKV", Root, none()),
        ("etcdserverpb.Maintenance", "Snapshot", Root, none()),
        ("etcdserverpb.Maintenance", "MoveLeader", Root, json!({"targetID": 1})),
        ("etcdserverpb.Maintenance", "Downgrade", Root, none()),
        ("etcdserverpb.Auth", "AuthEnable", Root, none()),
        ("etcdserverpb.Auth", "AuthStatus", Nothing, none()),
        ("etcdserverpb.Auth", "Authenticate", Nothing, json!({"name": "stranger"})),
        ("etcdserverpb.Auth", "UserAdd", Root, json!({"name": "spare"})),
        ("etcdserverpb.Auth", "UserGet", User, json!({"name": "CALLER"})),
        ("etcdserverpb.Auth", "UserList", Root, none()),
        ("etcdserverpb.Auth", "UserChangePassword", Root, json!({"name": "spare"})),
        ("etcdserverpb.Auth", "RoleAdd", Root, json!({"name": "spare"})),
        ("etcdserverpb.Auth", "RoleGet", User, json!({"role": "CALLER"})),
        ("etcdserverpb.Auth", "RoleList", Root, none()),
        ("etcdserverpb.Auth", "RoleGrantPermission", Root, permission),
        ("etcdserverpb.Auth", "RoleRevokePermission", Root, json!({"role": "spare", "key": app})),
        ("etcdserverpb.Auth", "UserGrantRole", Root, json!({"user": "spare", "role": "spare"})),
        ("etcdserverpb.Auth", "UserRevokeRole", Root, json!({"name": "spare", "role": "spare"})),
        ("etcdserverpb.Auth", "RoleDelete", Root, json!({"role": "spare"})),
        ("etcdserverpb.Auth", "UserDelete", Root, json!({"name": "spare"})),
        ("v3lockpb.Lock", "Lock", Write("v3/*"), json!({"name": b("v3")})),
        ("v3lockpb.Lock", "Unlock", Write("v3/1"), json!({"key": b("v3/1")})),
        ("v3electionpb.Election", "Campaign", Write("v3e/*"), json!({"name": b("v3e")})),
        (
            "v3electionpb.Election",
            "Proclaim",
            Write("v3e/1"),
            json!({"leader": {"key": b("v3e/1")}}),
        ),
        ("v3electionpb.Election", "Leader", Read("v3e/*"), json!({"name": b("v3e")})),
        ("v3electionpb.Election", "Observe", Read("v3e/*"), json!({"name": b("v3e")})),
        ("v3electionpb.Election", "Resign", Write("v3e/1"), json!({"leader": {"key": b("v3e/1")}})),
    ]
}

fn calls_of_synod() -> Vec<Call> {
    let app = b("app");
    let read = json!({"request_range": {"key": app}});
    let none = || json!({});
    let file = json!({"path": "app/x"});
    let lock_request = json!({"name": app, "session": "SESSION"});
    let sequencer_request = json!({"sequencer": "SEQUENCER"});
    let service = json!({"service": "web"});
    vec![
        ("synod.v1.Session", "Open", User, none()),
        ("synod.v1.Session", "KeepAlive", User, json!({"session": "SESSION"})),
        ("synod.v1.Session", "List", Read("synod/session/*"), none()),
        (
            "synod.v1.Lock",
            "Acquire",
            Write("app/*"),
            json!({"name": app, "session": "SESSION", "try": true}),
        ),
        ("synod.v1.Lock", "Check", Read("app/*"), sequencer_request.clone()),
        ("synod.v1.Lock", "Describe", Read("app/*"), json!({"name": app})),
        ("synod.v1.Lock", "Release", Write("app/*"), sequencer_request.clone()),
        ("synod.v1.Election", "Stand", Write("app/*"), lock_request.clone()),
        ("synod.v1.Election", "Campaign", Write("app/*"), lock_request.clone()),
        ("synod.v1.Election", "Proclaim", Write("app/*"), sequencer_request.clone()),
        ("synod.v1.Election", "Observe", Read("app/*"), json!({"name": app})),
        ("synod.v1.Election", "Resign", Write("app/*"), sequencer_request),
        ("synod.v1.Election", "Withdraw", Write("app/*"), lock_request),
        (
            "synod.v1.Service",
            "Register",
            Write("synod/service/web/*"),
            json!({"service": "web", "instance": "CALLER", "session": "SESSION"}),
        ),
        (
            "synod.v1.Service",
            "Report",
            Write("synod/service/web/*"),
            json!({"service": "web", "instance": "CALLER"}),
        ),
        ("synod.v1.Service", "List", Read("synod/service/web/*"), service.clone()),
        ("synod.v1.Service", "Health", Read("synod/service/web/*"), service.clone()),
        ("synod.v1.Service", "Failover", Write("synod/service/web/*"), service),
        (
            "synod.v1.File",
            "Set",
            Write("synod/file/app/x"),
            json!({"path": "app/x", "parents": true}),
        ),
        (
            "synod.v1.File",
            "Get",
            Read("synod/file/app/x"),
            json!({"path": "app/x", "cache_for": "SESSION"}),
        ),
        ("synod.v1.File", "List", Read("synod/file/app/*"), json!({"path": "app"})),
        ("synod.v1.File", "Events", Read("synod/file/app/x*"), file.clone()),
        ("synod.v1.File", "Invalidations", User, json!({"session": "SESSION"})),
        ("synod.v1.File", "Release", User, json!({"session": "SESSION"})),
        ("synod.v1.File", "Delete", Write("synod/file/app/x"), file),
        ("synod.v1.Cells", "Create", Root, none()),
        ("synod.v1.Cells", "Change", Root, none()),
        ("synod.v1.Cells", "List", User, none()),
        ("synod.v1.Cells", "Remove", Root, none()),
        ("synod.v1.Transaction", "Run", Read("app"), json!({"txn": {"success": [read]}})),
        ("synod.v1.Transaction", "List", Root, none()),
        (
            "synod.v1.Resource",
            "Acquire",
            Write("synod/job/ask/*"),
            json!({"session": "SESSION", "needs": {"cores_milli": 1}, "wait_ms": 1}),
        ),
        ("synod.v1.Resource", "List", Read("synod/job/ask/*"), none()),
        (
            "synod.v1.Resource",
            "Release",
            Write("synod/job/ask/*"),
            json!({"session": "SESSION", "attempt": 1}),
        ),
        ("synod.v1.Session", "Close", User, json!({"session": "SESSION"})),
        ("grpc.health.v1.Health", "Check", Nothing, none()),
        ("grpc.health.v1.Health", "Watch", Nothing, none()),
        ("etcdserverpb.Auth", "AuthDisable", Root, none()),
    ]
}

/// A codec that passes bytes through unchanged.
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

/// A client with its credentials and session.
struct Caller {
    name: &'static str,
    channel: Channel,
    token: Option<String>,
    session: String,
}

impl Caller {
    async fn new(node: &Node, name: &'static str) -> Caller {
        let channel = node.channel().await;
        let mut caller = Caller { name, channel, token: None, session: "1".into() };
        if !name.is_empty() {
            let login = json!({"name": name, "password": name});
            let received = caller.must("etcdserverpb.Auth", "Authenticate", login).await;
            caller.token = received["token"].as_str().map(str::to_owned);
            let opened = caller.must("synod.v1.Session", "Open", json!({"ttl_s": 600})).await;
            caller.session = opened["session"].as_str().unwrap().to_owned();
        }
        caller
    }

    async fn open(
        &self,
        method: &MethodDescriptor,
        request: &Value,
    ) -> Result<Streaming<Bytes>, Status> {
        let sequencer = format!(
            "1:exclusive:{:x}:app",
            self.session.parse::<i64>().expect("the input is valid")
        );
        let text = request.to_string().replace("SESSION", &self.session);
        let text = text.replace("SEQUENCER", &sequencer).replace("CALLER", self.name);
        let mut json = serde_json::Deserializer::from_str(&text);
        let message = DynamicMessage::deserialize(method.input(), &mut json).unwrap();
        let first_message = tokio_stream::once(Bytes::from(message.encode_to_vec()));
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        let path = path.parse().unwrap();
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready().await.unwrap();
        let answers = if method.is_client_streaming() {
            let open = tokio_stream::StreamExt::chain(first_message, tokio_stream::pending());
            grpc.streaming(self.asking(open), path, Raw).await
        } else {
            grpc.streaming(self.asking(first_message), path, Raw).await
        };
        answers.map(Response::into_inner)
    }

    /// Returns the first response, or `None` if the call is still pending.
    async fn call(
        &self,
        service: &str,
        method: &str,
        request: &Value,
    ) -> Result<Option<Value>, Status> {
        let method = method_of(service, method);
        let answer = async { self.open(&method, request).await?.message().await };
        let Ok(answer) = tokio::time::timeout(BEGUN_AFTER, answer).await else { return Ok(None) };
        Ok(answer?.map(|bytes| decode_response(&method, bytes)))
    }

    /// Returns all responses and the reason the stream ended.
    async fn hear(&self, service: &str, method: &str, request: Value) -> (Vec<Value>, String) {
        self.hear_and_signal(service, method, request, None).await
    }

    /// Like [`Self::hear`], and drops `starting` at the first response.
    async fn hear_and_signal(
        &self,
        service: &str,
        method: &str,
        request: Value,
        mut starting: Option<mpsc::Sender<()>>,
    ) -> (Vec<Value>, String) {
        let method = method_of(service, method);
        let mut answers = match self.open(&method, &request).await {
            Ok(answers) => answers,
            Err(e) => return (Vec::new(), e.message().to_owned()),
        };
        let mut responses = Vec::new();
        loop {
            match answers.message().await {
                Ok(Some(bytes)) => responses.push(decode_response(&method, bytes)),
                Ok(None) => return (responses, String::new()),
                Err(e) => return (responses, e.message().to_owned()),
            }
            drop(starting.take());
            if let Some(why) = responses.last().and_then(|a| a["cancelReason"].as_str()) {
                let why = why.to_owned();
                return (responses, why);
            }
        }
    }

    fn asking<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        request
    }

    /// Returns the response of a call that must succeed, without a timeout.
    async fn must(&self, service: &str, method: &str, request: Value) -> Value {
        let (mut answers, why) = self.hear(service, method, request).await;
        assert!(why.is_empty(), "{method}: {why}");
        answers.pop().unwrap()
    }

    /// Whether the call failed authentication or authorization.
    async fn is_refused(&self, service: &str, method: &str, request: &Value) -> bool {
        match self.call(service, method, request).await {
            Ok(answer) => {
                answer.is_some_and(|a| a["cancelReason"] == "etcdserver: permission denied")
            }
            Err(e) => {
                e.code() == Code::PermissionDenied || e.message().contains("user name is empty")
            }
        }
    }
}

fn decode_response(method: &MethodDescriptor, answer: Bytes) -> Value {
    let message = DynamicMessage::decode(method.output(), answer).unwrap();
    serde_json::to_value(message).unwrap()
}

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("this build's"));

fn method_of(service: &str, method: &str) -> MethodDescriptor {
    let service = POOL.get_service_by_name(service).unwrap();
    service.methods().find(|m| m.name() == method).unwrap()
}

/// Builds the requests that grant and revoke a role's permission on a key or prefix.
fn grant(role: &str, keys: &str, right: &str) -> (Value, Value) {
    let (key, end) = match keys.strip_suffix('*') {
        None => (keys.to_owned(), String::new()),
        Some(prefix) => {
            let (rest, last) = prefix.split_at(prefix.len() - 1);
            (prefix.to_owned(), format!("{rest}{}", (last.as_bytes()[0] + 1) as char))
        }
    };
    let key = b(&key);
    let end = b(&end);
    let perm = json!({"permType": right, "key": key, "range_end": end});
    (json!({"name": role, "perm": perm}), json!({"role": role, "key": key, "range_end": end}))
}

const AUTH: &str = "etcdserverpb.Auth";

/// Starts a member with auth enabled. Each user has a role of the same name.
async fn with_users(users: &[&str]) -> (Plan, Node) {
    let plan = Plan::single_node();
    let node = plan.start().await;
    node.ready().await;
    add_users(&node, users).await;
    (plan, node)
}

async fn add_users(node: &Node, users: &[&str]) {
    let anonymous = Caller::new(node, "").await;
    for user in users {
        let add = json!({"name": user, "password": user});
        anonymous.must(AUTH, "UserAdd", add).await;
        if *user != "root" {
            anonymous.must(AUTH, "RoleAdd", json!({"name": user})).await;
        }
        anonymous.must(AUTH, "UserGrantRole", json!({"user": user, "role": user})).await;
    }
    anonymous.must(AUTH, "AuthEnable", json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_requires_its_declared_permission() {
    let (_plan, node) = with_users(&["root", "less", "enough"]).await;
    let root = Caller::new(&node, "root").await;
    let nobody = Caller::new(&node, "").await;
    let less = Caller::new(&node, "less").await;
    let privileged = Caller::new(&node, "enough").await;
    let mut known = BTreeSet::new();
    for (service, method, needs, mut request) in [calls_of_etcd(), calls_of_synod()].concat() {
        known.insert(format!("{service}.{method}"));
        let leased = request.to_string().contains("LEASE");
        if leased {
            let lease = root.must("etcdserverpb.Lease", "LeaseGrant", json!({"TTL": 600})).await;
            let lease = lease["ID"].as_str().unwrap().to_owned();
            let put = json!({"key": b("app"), "lease": lease});
            root.must("etcdserverpb.KV", "Put", put).await;
            request =
                request.to_string().replace("LEASE", &lease).parse().expect("the input is valid");
        }
        let mut revocations = Vec::new();
        if let Read(keys) | Write(keys) = needs {
            let (right, other) =
                if needs == Read(keys) { ("READ", "WRITE") } else { ("WRITE", "READ") };
            let less = grant("less", keys, other);
            let privileged = grant("enough", keys, right);
            tokio::join!(
                root.must(AUTH, "RoleGrantPermission", less.0),
                root.must(AUTH, "RoleGrantPermission", privileged.0)
            );
            revocations.extend([less.1, privileged.1]);
        }
        let refuses = async |who: &Caller| who.is_refused(service, method, &request).await;
        // Root's call may change what the others are allowed.
        let (by_nobody, by_less) = tokio::join!(refuses(&nobody), refuses(&less));
        let (by_enough, by_root) = if leased || needs == Root {
            (refuses(&privileged).await, refuses(&root).await)
        } else {
            tokio::join!(refuses(&privileged), refuses(&root))
        };
        let too_little = !matches!(needs, Nothing | User);
        let expected = [needs != Nothing, too_little, needs == Root, false];
        let refused = [by_nobody, by_less, by_enough, by_root];
        assert_eq!(
            refused, expected,
            "expected statuses for anonymous, unprivileged, privileged and root: {service}/{method}"
        );
        let revoke_calls =
            revocations.into_iter().map(|back| root.must(AUTH, "RoleRevokePermission", back));
        futures_util::future::join_all(revoke_calls).await;
    }
    let all_methods = POOL.services().flat_map(|s| s.methods().collect::<Vec<_>>());
    let all_methods: BTreeSet<String> = all_methods.map(|m| m.full_name().to_owned()).collect();
    assert_eq!(known, all_methods);
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_are_owned_and_revocation_ends_streams() {
    let (_plan, node) = with_users(&["root", "ann", "bob"]).await;
    let root = Caller::new(&node, "root").await;
    let ann = Caller::new(&node, "ann").await;
    let bob = Caller::new(&node, "bob").await;
    for role in ["ann", "bob"] {
        for keys in ["app/*", "synod/file/*", "synod/service/*"] {
            root.must(AUTH, "RoleGrantPermission", grant(role, keys, "READWRITE").0).await;
        }
    }
    let foreign_request = json!({"name": b("other"), "session": ann.session});
    let refused =
        ann.call("synod.v1.Lock", "Acquire", &foreign_request).await.expect_err("no right");
    let expected_message =
        "user \"ann\" needs a role with WRITE on \"other/\" and all keys below it";
    assert!(refused.message().contains(expected_message), "{refused}");
    let lock_request = json!({"name": b("app/x"), "session": ann.session, "try": true});
    assert!(bob.is_refused("synod.v1.Lock", "Acquire", &lock_request).await);
    let acquired = ann.must("synod.v1.Lock", "Acquire", lock_request).await;
    let acquired = json!({"sequencer": acquired["sequencer"]});
    assert!(
        bob.is_refused("synod.v1.Lock", "Release", &acquired).await,
        "knowing the sequencer does not allow releasing it"
    );
    let bind = json!({"key": b("app/y"), "lease": ann.session});
    assert!(bob.is_refused("etcdserverpb.KV", "Put", &bind).await);
    ann.must("etcdserverpb.KV", "Put", bind).await;
    for (service, method) in [
        ("synod.v1.Session", "KeepAlive"),
        ("synod.v1.Session", "Close"),
        ("synod.v1.File", "Invalidations"),
    ] {
        let session_request = json!({"session": ann.session});
        assert!(bob.is_refused(service, method, &session_request).await, "{method}");
    }
    // Fenced writes and reads of service keys use the caller's own permissions.
    ann.must("synod.v1.File", "Set", json!({"path": "x", "sequencer": acquired["sequencer"]}))
        .await;
    let leader_keys = json!({"key": b("synod/office/"), "range_end": b("synod/office0")});
    ann.must("etcdserverpb.KV", "Range", leader_keys).await;

    let files = json!({"path": ""});
    let list = || {
        let headers = format!("Authorization: {}\r\n", bob.token.as_deref().unwrap());
        let node = &node;
        let files = files.to_string();
        async move { node.post("/synod/v1/file/list", &headers, &files).await }
    };
    let (code, received) = list().await;
    assert!(code == 200 && received.contains("\"x\""), "{code} {received}");
    let watch = json!({"create_request": {"key": b("app/"), "range_end": b("app0")}});
    let file = json!({"path": "x"});
    let election = json!({"name": b("app/x")});
    let (starting, mut all_started) = mpsc::channel(1);
    let (events, leader_keys, watches, ()) = tokio::join!(
        bob.hear_and_signal("synod.v1.File", "Events", file, Some(starting.clone())),
        bob.hear_and_signal("synod.v1.Election", "Observe", election, Some(starting.clone())),
        bob.hear_and_signal("etcdserverpb.Watch", "Watch", watch, Some(starting)),
        async {
            all_started.recv().await;
            for keys in ["app/*", "synod/file/*"] {
                root.must(AUTH, "RoleRevokePermission", grant("bob", keys, "READ").1).await;
            }
            ann.must("etcdserverpb.KV", "Put", json!({"key": b("app/secret")})).await;
        }
    );
    for (received, why) in [events, leader_keys, watches] {
        assert!(why.contains("permission denied"), "{why}");
        assert!(
            !received.is_empty() && !format!("{received:?}").contains(&b("app/secret")),
            "{received:?}"
        );
    }
    assert_eq!(list().await.0, 403);
}

/// Sends one request with a password from the given local address. Returns the HTTP status.
async fn log_in(node: &Node, from: [u8; 4], user: &str, password: &str) -> u16 {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((from, 0).into()).expect("an address of this machine");
    let mut stream = socket.connect(node.address()).await.unwrap();
    let basic = b(&format!("{user}:{password}"));
    let request = format!(
        "POST /v3/cluster/member/list HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\
         Authorization: Basic {basic}\r\nContent-Length: 2\r\n\r\n{{}}"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn password_guessing_does_not_block_other_clients() {
    let (_plan, node) = with_users(&["root", "ann"]).await;
    let bad = [127, 0, 0, 2];
    let good = [127, 0, 0, 3];
    let guesses = async {
        let mut codes = Vec::new();
        for hundred in 0..10 {
            let attempts = (0..100).map(|n| {
                let node = &node;
                async move { log_in(node, bad, "root", &format!("guess {hundred} {n}")).await }
            });
            codes.extend(futures_util::future::join_all(attempts).await);
        }
        codes
    };
    let other_logins = async {
        let mut codes = Vec::new();
        for user in ["root", "ann"] {
            codes.push(log_in(&node, good, user, user).await);
        }
        codes
    };
    let started = std::time::Instant::now();
    let (mut guessed, codes) = tokio::join!(guesses, other_logins);
    assert_eq!(codes, [200, 200]);
    // Four guesses are checked at once, and one more after each backoff of 1, 2, 4, ... seconds.
    let checked_max = 4 + (started.elapsed().as_secs() + 1).ilog2() as usize;
    assert!(guessed.iter().filter(|code| **code == 400).count() <= checked_max, "{guessed:?}");
    assert_eq!(log_in(&node, good, "root", "root").await, 200);
    // The node has cached this password by now, and must not reveal during a backoff that it is
    // correct. A backoff can end between two requests, so a successful login starts another one.
    let deadline = std::time::Instant::now() + synod_testkit::scaled(Duration::from_secs(60));
    loop {
        guessed.push(log_in(&node, bad, "root", "another guess").await);
        if guessed.last() == Some(&429) && log_in(&node, bad, "root", "root").await == 429 {
            break;
        }
        assert!(std::time::Instant::now() < deadline, "the correct password bypasses the backoff");
    }
    assert!(guessed.iter().all(|code| [400, 429].contains(code)), "{guessed:?}");
    let root = format!("Authorization: Basic {}\r\n", b("root:root"));
    let page = node.get_as("/metrics", &root).await;
    let count = |reason: &str| {
        let name = format!("synod_passwords_refused_total{{reason=\"{reason}\"}} ");
        let line = page.lines().find_map(|line| line.strip_prefix(&name));
        line.and_then(|count| count.parse::<usize>().ok()).unwrap()
    };
    assert_eq!(count("wrong") + count("paused") + count("busy"), guessed.len() + 1, "{page}");
}

/// The revision of a read or a write.
fn revision(answer: &Value) -> i64 {
    answer["header"]["revision"].as_str().and_then(|text| text.parse().ok()).unwrap()
}

/// Writes until permission is denied, and drops `starting` after the first write. Returns the
/// revision of the last write.
async fn write_on(ann: Caller, key: &str, mut starting: Option<mpsc::Sender<()>>) -> i64 {
    let put = json!({"key": b(key)});
    let mut last = 0;
    loop {
        match ann.call("etcdserverpb.KV", "Put", &put).await {
            Ok(Some(answer)) => {
                last = revision(&answer);
                drop(starting.take());
            }
            // One member may learn of the grant slightly later than the others.
            Err(e) if e.code() == Code::PermissionDenied && last == 0 => {}
            Err(e) if e.code() == Code::PermissionDenied => return last,
            // The outcome is unknown.
            Ok(None) => {}
            Err(e) => panic!("{e}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_succeeds_after_permission_is_revoked() {
    let (_plans, nodes) = start_three_nodes().await;
    add_users(&nodes[0], &["root", "ann"]).await;
    let root = Caller::new(&nodes[0], "root").await;
    root.must("synod.v1.Cells", "Create", json!({"name": "other", "prefix": b("other/")})).await;
    for (keys, key) in [("app/*", "app/x"), ("other/*", "other/x")].repeat(3) {
        let (given, back) = grant("ann", keys, "WRITE");
        root.must(AUTH, "RoleGrantPermission", given).await;
        let mut writers = Vec::new();
        let (starting, mut all_started) = mpsc::channel(1);
        for node in &nodes {
            let ann =
                Caller { channel: node.channel().await, ..Caller::new(&nodes[0], "ann").await };
            writers.push(tokio::spawn(write_on(ann, key, Some(starting.clone()))));
        }
        drop(starting);
        all_started.recv().await;
        root.must(AUTH, "RoleRevokePermission", back).await;
        let read = json!({"key": b(key)});
        let after = revision(&root.must("etcdserverpb.KV", "Range", read.clone()).await);
        for writer in writers {
            let last = writer.await.expect("the call is eventually refused");
            assert!(0 < last && last <= after, "{last} {after}");
        }
        assert_eq!(revision(&root.must("etcdserverpb.KV", "Range", read).await), after);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_reject_commands_authorized_at_stale_revision() {
    let (_plan, node) = with_users(&["root", "ann"]).await;
    let root = Caller::new(&node, "root").await;
    root.must("synod.v1.Cells", "Create", json!({"name": "other", "prefix": b("other/")})).await;
    let cell = node.handle.for_cell(2).unwrap();
    let put = |key: &str| PutRequest { key: key.to_owned().into(), ..PutRequest::default() };
    let txn = TxnRequest { success: vec![Op::Put(put("other/y"))], ..TxnRequest::default() };
    let part = TxnPart { id: TxnId(1), coordinator: 1, deadline_ms: u64::MAX, txn };
    let commands = [Command::Put(put("other/x")), Command::TwoPhase(TwoPhaseStep::Prepare(part))];
    // Simulates a member that proposes a command long after authorizing it.
    let send = async |revision: u64, command: &Command| {
        let command = Box::new(command.clone());
        let command = Command::Checked { revision, command }.encode();
        cell.propose(WriteRequest::Command(command)).await
    };
    let allowed_at = node.handle.published().users().revision;
    send(allowed_at, &commands[0]).await.expect("the user has permission");
    let (given, back) = grant("ann", "other/*", "WRITE");
    root.must(AUTH, "RoleGrantPermission", given.clone()).await;
    root.must(AUTH, "RoleRevokePermission", back).await;
    let stale = Err(RequestError::Failed(RequestFailure::State(Error::Users(AuthError::Stale))));
    for command in &commands {
        assert_eq!(send(allowed_at, command).await, stale);
        assert_eq!(
            cell.propose(WriteRequest::Command(command.encode())).await,
            stale,
            "no revision"
        );
    }
    // Currently authorized users can write, and so can everyone once auth is disabled.
    let ann = Caller::new(&node, "ann").await;
    let request = json!({"key": b("other/x")});
    assert!(ann.is_refused("etcdserverpb.KV", "Put", &request).await);
    root.must(AUTH, "RoleGrantPermission", given).await;
    ann.must("etcdserverpb.KV", "Put", request.clone()).await;
    let cross_cell_txn = json!({"txn": {"success": [
        {"request_put": {"key": b("other/x")}}, {"request_put": {"key": b("main/x")}},
    ]}});
    assert!(ann.is_refused("synod.v1.Transaction", "Run", &cross_cell_txn).await);
    root.must("synod.v1.Transaction", "Run", cross_cell_txn.clone()).await;
    root.must(AUTH, "AuthDisable", json!({})).await;
    let anonymous = Caller::new(&node, "").await;
    anonymous.must("etcdserverpb.KV", "Put", request).await;
    anonymous.must("synod.v1.Transaction", "Run", cross_cell_txn).await;
}
