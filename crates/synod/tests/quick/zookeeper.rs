//! Wire-level tests of the ZooKeeper protocol against a real node.

use crate::common::http::http;
use crate::common::zookeeper::{Client, Message, batch, create, four_letter, get_data, set_data};
use crate::common::{Cluster, free_ports};
use crate::node::Node;
use synod_testkit::wait_until;

const RECONFIG: i32 = 16;

/// Returns one request of each kind.
pub fn requests() -> Vec<Vec<u8>> {
    let delete = |part: Message| part.text("/a").int(-1);
    let part = |message: Message, kind: i32| message.int(kind).bytes(&[0]).int(-1);
    let multi = delete(part(delete(part(Message::request(3, 14), 2)), 13));
    let watches = Message::request(-8, 101).long(9).int(1).text("/a").int(0).int(1).text("/b");
    let requests = [
        create(1, "/a/n-", 3),
        delete(Message::request(2, 2)),
        multi.int(-1).bytes(&[1]).int(-1),
        Message::request(4, 5).text("/a").text("data").int(0),
        Message::request(5, 12).text("/a").bytes(&[1]),
        watches,
        create_with_ttl("/t", 1_000),
        Message::request(6, 102).text("token"),
        Message::request(-2, 11),
    ];
    requests.map(|message| message.0).into()
}

fn create_with_ttl(path: &str, ttl_ms: i64) -> Message {
    let request = Message::request(1, 21).text(path).text("data");
    request.int(1).int(31).text("world").text("anyone").int(5).long(ttl_ms)
}

fn node() -> (Cluster, String) {
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let url = format!("http://{address}");
    (Cluster::with_settings(1, &["--listen-zookeeper-urls", &url]), address)
}

#[test]
fn watch_event_precedes_response_that_shows_the_change() {
    let (_node, at) = node();
    let mut client = Client::connect(&at, 0, &[0; 16]);
    // The requests are pipelined, and the responses arrive in order.
    client.send(create(1, "/a", 0));
    client.send(Message::request(2, 4).text("/a").bytes(&[1]));
    client.send(Message::request(3, 5).text("/a").text("new").int(0));
    client.send(create(4, "/a/n-", 3));
    client.send(Message::request(5, RECONFIG));
    client.send(Message::request(-2, 11));
    let ((xid, made, error), mut answer) = client.reply();
    assert_eq!((xid, error, answer.text().as_str()), (1, 0, "/a"));
    let ((xid, _, error), mut answer) = client.reply();
    assert_eq!((xid, error, answer.text().as_str()), (2, 0, "data"));
    assert_eq!([answer.long(), answer.long()], [made, made]);
    let ((xid, changed, _), mut event) = client.reply();
    assert_eq!(xid, -1);
    assert_eq!((event.int(), event.int(), event.text().as_str()), (3, 3, "/a"));
    let ((xid, set, error), mut answer) = client.reply();
    assert_eq!((xid, error, [answer.long(), answer.long()]), (3, 0, [made, set]));
    assert_eq!(changed, set);
    let ((xid, _, error), mut answer) = client.reply();
    assert_eq!((xid, error, answer.text().as_str()), (4, 0, "/a/n-0000000000"));
    // An unsupported request is rejected, but the request after it succeeds.
    assert_eq!(
        [client.reply().0, client.reply().0].map(|(xid, _, e)| (xid, e)),
        [(5, -6), (-2, 0)]
    );
}

#[test]
fn resuming_a_session_requires_its_password() {
    let (_node, at) = node();
    let mut before = Client::connect(&at, 0, &[0; 16]);
    before.send(create(1, "/mine", 1));
    assert_eq!(before.reply().0.2, 0);
    assert_eq!(Client::connect(&at, before.session, &[7; 16]).session, 0, "a wrong password");
    before.send(Message::request(-2, 11));
    assert_eq!(before.reply().0.0, -2, "the connection has outlived that");

    let mut now = Client::connect(&at, before.session, &before.password);
    assert_eq!(now.session, before.session);
    assert!(before.receive().is_none(), "there is one connection");
    let exists = |xid| Message::request(xid, 3).text("/mine").bytes(&[0]);
    now.send(exists(2));
    assert_eq!(now.reply().0.2, 0);
    now.send(Message::request(3, -11));
    assert_eq!(now.reply().0.2, 0);
    assert!(now.receive().is_none());
    let mut other = Client::connect(&at, 0, &[0; 16]);
    other.send(exists(4));
    assert_eq!(other.reply().0.2, -101, "it went with its session");
    assert_eq!(Client::connect(&at, now.session, &now.password).session, 0, "it is over");
}

#[test]
fn http_api_shows_tree_and_client_problems() {
    let (node, at) = node();
    let get = |path: &str| {
        let (status, text) = http(&node.endpoint(0), "GET", path, "");
        (status, serde_json::from_str(&text).unwrap_or(serde_json::Value::Null))
    };
    assert_eq!(get("/synod/zookeeper").0, 404, "there is no tree yet");
    let mut client = Client::connect(&at, 0, &[0; 16]);
    let of_ann = Message::request(2, 1).text("/secret").text("data").int(1).int(31);
    client.send(create(1, "/a b", 1));
    client.send(of_ann.text("digest").text("ann:x").int(0));
    client.send(Message::request(3, RECONFIG));
    assert_eq!([(); 3].map(|()| client.reply().0.2), [0, 0, -6]);
    assert_eq!(
        get("/synod/zookeeper").1["names"],
        serde_json::json!(["a b", "secret", "zookeeper"])
    );
    let (_, shown) = get("/synod/zookeeper?path=%2Fa+b");
    assert!(shown["data"] == "data" && shown["acl"][0] == "world:anyone:cdrwa", "{shown}");
    assert_eq!(shown["owner"], format!("{:x}", client.session));
    assert_eq!(get("/synod/zookeeper?path=/none/").0, 404);
    let (_, hidden) = get("/synod/zookeeper?path=/secret/");
    assert!(
        hidden["bytes"] == 4 && hidden["data"].is_null() && hidden["acl"].is_null(),
        "{hidden}"
    );

    for _ in 0..3 {
        assert_eq!(Client::connect(&at, 7, &[0; 16]).session, 0);
    }
    let (_, found) = get("/synod/diagnosis");
    let incidents = found["incidents"].as_array().unwrap();
    let lost =
        |i: &serde_json::Value| i["cause"] == "zookeeper sessions lost" && i["node"] == "127.0.0.1";
    assert!(incidents.iter().any(lost), "{found}");
    assert!(found["warnings"].to_string().contains("an unsupported feature"), "{found}");
}

/// Curator creates a container znode for each of its locks.
#[test]
fn tree_is_created_while_a_member_is_down() {
    let mut cluster = Cluster::prepare(3, &[]);
    let addresses: Vec<String> =
        free_ports(3).iter().map(|port| format!("127.0.0.1:{port}")).collect();
    for (node, addresses) in cluster.nodes.iter_mut().zip(&addresses) {
        node.vars.push(("SYNOD_LISTEN_ZOOKEEPER_URLS", format!("http://{addresses}").into()));
    }
    cluster.start_all();
    let away = (cluster.leader() + 1) % 3;
    let other = (away + 1) % 3;
    cluster.kill(away);

    let mut client = Client::connect(&addresses[other], 0, &[0; 16]);
    let container = Message::request(1, 19).text("/locks").text("").int(1).int(31);
    client.send(container.text("world").text("anyone").int(4));
    assert_eq!(client.reply().0.2, 0);
}

const NO_AUTH: i32 = -102;

fn add_watch(path: &str, recursive: bool) -> Message {
    Message::request(1, 106).text(path).int(recursive.into())
}

fn add_auth(credentials: &str) -> Message {
    Message::request(-4, 100).int(0).text("digest").text(credentials)
}

/// Creates a znode that only the creator's digest ids may use.
fn create_private(path: &str) -> Message {
    Message::request(1, 1).text(path).text("").int(1).int(31).text("auth").text("").int(0)
}

/// Starts a node with users. `ann` may use `/app`, and `guest` has no role.
fn secure_node() -> Node {
    let node = Node::secure(&["zookeeper"]);
    for user in ["ann", "guest"] {
        node.admin(&format!("user add {user} --no-password"));
        node.admin(&format!("certificate {user}"));
    }
    node.admin("role add app");
    node.admin("role grant-permission app readwrite synod/zookeeper/app --prefix");
    node.admin("user grant-role ann app");
    node
}

#[test]
fn watch_events_require_read_permission() {
    let node = secure_node();
    let [mut root, mut ann, mut guest] = ["root", "ann", "guest"].map(|user| node.connect(user));
    for client in [&mut ann, &mut guest] {
        assert_eq!(client.call(add_watch("/", true)).0, 0);
        assert_eq!(client.call(add_watch("/other", false)).0, 0);
    }
    for path in ["/app", "/other", "/other/child"] {
        assert_eq!(root.call(create(1, path, 0)).0, 0);
    }
    assert_eq!(ann.events(), ["/app"]);
    assert_eq!(guest.events(), [""; 0]);

    let replay = || {
        let data = Message::request(-8, 101).long(0).int(3);
        data.text("/app").text("/other").text("/gone").int(0).int(0)
    };
    assert_eq!(ann.events_before(replay()), ["/app"]);
    assert_eq!(guest.events_before(replay()), [""; 0]);
}

#[test]
fn counting_descendants_requires_read_permission() {
    let node = secure_node();
    node.admin("role grant-permission app read synod/zookeeper/");
    let mut ann = node.connect("ann");
    let count = |path: &str| Message::request(1, 104).text(path);
    assert_eq!(ann.call(create(1, "/app", 0)).0, 0);
    assert_eq!(ann.call(get_data("/")).0, 0);
    assert_eq!(ann.call(count("/app")).0, 0);
    assert_eq!(ann.call(count("/")).0, NO_AUTH);
}

#[test]
fn acl_hides_events_of_multi_that_deletes_znode() {
    let (_node, at) = node();
    let [mut owner, mut other] = [(); 2].map(|()| Client::connect(&at, 0, &[0; 16]));
    assert_eq!(other.call(add_watch("/", true)).0, 0);
    assert_eq!(owner.call(add_auth("ann:secret")).0, 0);
    assert_eq!(owner.call(create_private("/private")).0, 0);
    let delete = Message::request(1, 2).text("/private").int(-1);
    assert_eq!(owner.call(batch(14, [set_data("/private", "new"), delete])).0, 0);
    assert_eq!(owner.call(get_data("/private")).0, -101);
    assert_eq!(owner.call(create(1, "/open", 0)).0, 0);
    assert_eq!(other.events(), ["/open"]);
}

const BAD_ARGUMENTS: i32 = -8;
const INVALID_ACL: i32 = -114;
const AUTH_FAILED: i32 = -115;

#[test]
fn oversized_batches_are_rejected_without_closing_connection() {
    let (node, at) = node();
    let mut client = Client::with_timeout(&at, 0, &[0; 16], 40_000);
    assert_eq!(client.call(create(1, "/big", 0)).0, 0);
    assert_eq!(client.call(set_data("/big", &"x".repeat(1_000_000))).0, 0);
    let reads = |path: &str, count: usize| batch(22, (0..count).map(|_| get_data(path)));
    assert_eq!(client.call(reads("/big", 2_000)).0, BAD_ARGUMENTS);
    // Repeat more often than there are permits for large responses, to check that each is released.
    for _ in 0..10 {
        assert_eq!(client.call(reads("/big", 9)).0, BAD_ARGUMENTS);
    }
    let (error, body) = client.call(reads("/big", 8));
    assert!(error == 0 && body.0.len() > 8_000_000, "{error}");
    assert_eq!([1_000, 1_001].map(|count| client.call(reads("/", count)).0), [0, BAD_ARGUMENTS]);
    let checks =
        |count: usize| batch(14, (0..count).map(|_| Message::request(1, 13).text("/").int(-1)));
    assert_eq!([10_000, 10_001].map(|count| client.call(checks(count)).0), [0, BAD_ARGUMENTS]);
    wait_until("the log names the limit", || node.log(0).contains("operations per multiRead"));
}

#[test]
fn slow_reader_does_not_block_other_clients() {
    let (_node, at) = node();
    let [mut slow, mut other] = [(); 2].map(|()| Client::with_timeout(&at, 0, &[0; 16], 40_000));
    assert_eq!(slow.call(create(1, "/big", 0)).0, 0);
    assert_eq!(slow.call(set_data("/big", &"x".repeat(1_000_000))).0, 0);
    for _ in 0..200 {
        slow.send(get_data("/big"));
    }
    slow.send(create(1, "/after", 0));
    assert_eq!(other.call(get_data("/big")).0, 0);
    assert_eq!(other.call(get_data("/after")).0, -101, "the server waits for the slow client");
    for _ in 0..201 {
        assert_eq!(slow.reply().0.2, 0);
    }
}

#[test]
fn long_child_lists_are_complete_or_rejected() {
    let (_node, at) = node();
    let mut client = Client::with_timeout(&at, 0, &[0; 16], 40_000);
    assert_eq!(client.call(create(1, "/q", 0)).0, 0);
    let path = format!("/q/{}", "x".repeat(15_000));
    let mut add_and_list = |count: usize| {
        for _ in 0..count / 20 {
            assert_eq!(client.call(batch(14, (0..20).map(|_| create(1, &path, 2)))).0, 0);
        }
        client.call(Message::request(1, 8).text("/q").bytes(&[0]))
    };
    let (error, mut names) = add_and_list(300);
    assert_eq!((error, names.int()), (0, 300));
    assert_eq!(add_and_list(300).0, BAD_ARGUMENTS);
}

#[test]
fn acls_and_credentials_are_bounded() {
    let (_node, at) = node();
    let mut client = Client::with_timeout(&at, 0, &[0; 16], 40_000);
    let with_entries = |count: i32| {
        let head = Message::request(1, 1).text("/acl-").text("").int(count);
        (0..count).fold(head, |acl, n| acl.int(31).text("digest").text(&format!("u{n}:x"))).int(2)
    };
    let errors = [128, 129, 20_000].map(|count| client.call(with_entries(count)).0);
    assert_eq!(errors, [0, INVALID_ACL, INVALID_ACL]);

    let credentials = |n: usize| format!("{n:0900}:secret");
    for n in (0..16).chain([0]) {
        assert_eq!(client.call(add_auth(&credentials(n))).0, 0);
    }
    // Each of these small operations expands to 15 kB of ids.
    let creates = batch(14, (0..1_000).map(|n| create_private(&format!("/n{n}"))));
    assert_eq!(client.call(creates).0, BAD_ARGUMENTS);
    assert_eq!(client.call(get_data("/n0")).0, -101, "the multi has failed");
    assert_eq!(client.call(add_auth(&credentials(16))).0, AUTH_FAILED);
    assert!(client.is_closed());
    let mut other = Client::connect(&at, 0, &[0; 16]);
    assert_eq!(other.call(add_auth(&"x".repeat(1_025))).0, AUTH_FAILED);
}

#[test]
fn exceeding_watch_path_byte_limit_closes_connection() {
    let (_node, at) = node();
    let mut client = Client::with_timeout(&at, 0, &[0; 16], 40_000);
    let watch = |n: usize| add_watch(&format!("/{n}{}", "x".repeat(1_000_000)), true);
    for n in 0..33 {
        assert_eq!(client.call(watch(n)).0, 0);
    }
    client.send(watch(33));
    assert!(client.is_closed());
    assert_eq!(Client::connect(&at, 0, &[0; 16]).call(add_watch("/", true)).0, 0);
}

#[test]
fn user_changes_affect_only_that_users_connections() {
    let node = secure_node();
    node.admin("user grant-role guest root");
    let [mut root, mut ann, mut guest] = ["root", "ann", "guest"].map(|user| node.connect(user));
    assert_eq!(ann.call(create(1, "/app", 0)).0, 0);
    assert_eq!(ann.call(add_watch("/app", false)).0, 0);

    node.admin("user add stranger --no-password");
    node.admin("user revoke-role guest root");
    assert!(guest.is_closed(), "the exemption from ACLs ends with the connection");
    // The server has noticed both changes by now.
    assert_eq!(root.call(set_data("/app", "1")).0, 0);
    assert_eq!(ann.events(), ["/app"]);

    node.admin("user revoke-role ann app");
    assert_eq!(root.call(set_data("/app", "2")).0, 0);
    assert_eq!(ann.events(), [""; 0]);
    assert_eq!(ann.call(get_data("/app")).0, NO_AUTH);
    node.admin("user delete ann");
    assert!(ann.is_closed());
    wait_until("the connection is refused", || node.log().contains("ZooKeeper/connect"));
}

#[test]
fn role_and_acl_denials_are_audited() {
    let node = secure_node();
    let [mut root, mut ann] = ["root", "ann"].map(|user| node.connect(user));
    assert_eq!(root.call(add_auth("owner:secret")).0, 0);
    assert_eq!(root.call(create_private("/app")).0, 0);
    let role = "none of the user's roles grants this permission";
    let acl = "an ACL forbids the request";
    for (request, operation, path, reason) in [
        (get_data("/other"), "getData", "/other", role),
        (get_data("/app"), "getData", "/app", acl),
        (set_data("/app", "new"), "setData", "/app", acl),
        (batch(14, [create(1, "/app2", 0), create(1, "/other", 0)]), "create", "/other", role),
    ] {
        assert_eq!(ann.call(request).0, NO_AUTH, "{operation} {path}");
        let parts = ["synod::audit", "\"ann\"", "ZooKeeper/", operation, path, reason];
        wait_until("the refusal is audited", || {
            node.log().lines().any(|line| parts.iter().all(|part| line.contains(*part)))
        });
    }
}

#[test]
fn a_znode_expires_after_its_ttl_unless_it_has_children() {
    let (_node, at) = node();
    let mut client = Client::with_timeout(&at, 0, &[0; 16], 40_000);
    for (path, ttl_ms, error) in
        [("/long", 3_600_000, 0), ("/parent", 500, 0), ("/short", 1, 0), ("/none", 0, -8)]
    {
        assert_eq!(client.call(create_with_ttl(path, ttl_ms)).0, error, "{path}");
        if path == "/parent" {
            assert_eq!(client.call(create(1, "/parent/child", 0)).0, 0);
        }
    }
    wait_until("the znode expires", || client.call(get_data("/short")).0 == -101);
    assert_eq!(["/long", "/parent"].map(|path| client.call(get_data(path)).0), [0, 0]);
}

#[test]
fn limits_are_settings() {
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let flags = format!(
        "--listen-zookeeper-urls=http://{address} --zookeeper-max-session-ms=90000 \
         --zookeeper-max-request-bytes=10485760 --max-request-bytes=11534336 --segment-bytes=46137344"
    );
    let _node = Cluster::with_settings(1, &flags.split(' ').collect::<Vec<_>>());
    let mut client = Client::with_timeout(&address, 0, &[0; 16], 90_000);
    assert!(four_letter(&address, "conf").unwrap().contains("maxSessionTimeout=90000"));
    let data = "x".repeat(10_000_000);
    assert_eq!(client.call(create(1, "/large", 0)).0, 0);
    assert_eq!(client.call(set_data("/large", &data)).0, 0);
    let (error, mut answer) = client.call(get_data("/large"));
    assert!(error == 0 && answer.text() == data, "{error}");
}

#[test]
fn a_certificate_is_an_identity_for_acls() {
    let node = secure_node();
    node.admin("user grant-role guest app");
    let mut ann = node.connect("ann");
    let mut guest = node.connect("guest");
    assert_eq!(ann.call(create_private("/app")).0, 0);
    let (error, mut acl) = ann.call(Message::request(1, 6).text("/app"));
    assert_eq!((error, acl.int(), acl.int()), (0, 1, 31));
    assert_eq!([acl.text(), acl.text()], ["x509", "CN=ann"]);
    for request in [|| get_data("/app"), || set_data("/app", "new")] {
        assert_eq!([node.connect("ann").call(request()).0, guest.call(request()).0], [0, NO_AUTH]);
    }
}
