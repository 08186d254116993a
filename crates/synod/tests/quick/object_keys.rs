//! S3 credentials in a cluster with users: who can read them, rotation, and reserved keys.

use crate::common::{etcdctl, output};
use crate::node::{Node, Site, key_pair};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use std::path::Path;
use synod_testkit::wait_until;

const ACCESS: &str = "synod/s3/access";
const SECRET: &str = "synod/s3/secret";
const PLANTED: &str = "planted-secret-key";

/// A node without TLS. Each user's password is their name.
struct PasswordNode(Node);

impl PasswordNode {
    /// Starts a node with `root`, and with `ann`, who may read all keys.
    fn start() -> PasswordNode {
        let node = PasswordNode(Site::create().start("data", None, &["s3"]));
        node.0.wait_for_log("ready to serve objects");
        for line in [
            "user add root:root",
            "user add ann:ann",
            "role add reader",
            "role grant-permission reader read a --from-key",
            "user grant-role ann reader",
            "auth enable",
        ] {
            let (ok, _, reason) = node.etcdctl("root", line);
            assert!(ok, "{line}: {reason}");
        }
        node
    }

    fn run(&self, program: &Path, user: &str, line: &str) -> (bool, String, String) {
        let login = format!("{user}:{user}");
        let words = line.split(' ').chain(["--endpoints", &self.0.url, "--user", &login]);
        output(program, &words.collect::<Vec<_>>())
    }

    fn etcdctl(&self, user: &str, line: &str) -> (bool, String, String) {
        self.run(&etcdctl(), user, line)
    }

    fn synod(&self, user: &str, line: &str) -> Result<String, String> {
        let (ok, out, reason) = self.run(Path::new(env!("CARGO_BIN_EXE_synod")), user, line);
        if ok { Ok(out) } else { Err(reason) }
    }

    /// Runs `object key`, and returns `ACCESS::SECRET`.
    fn pair(&self, user: &str, extra: &str) -> String {
        key_pair(&self.synod(user, &format!("object key --output json{extra}")).unwrap())
    }

    /// Calls the JSON gateway, and returns what has arrived after at most `seconds`.
    fn json(&self, user: &str, path: &str, request: &Value, seconds: &str) -> String {
        let login = format!("{user}:{user}");
        let url = format!("{}/v3/{path}", self.0.url);
        let args = ["-sN", "-m", seconds, "-u", &login, "-d", &request.to_string(), &url];
        output(Path::new("curl"), &args).1
    }

    /// Returns the status of an S3 request.
    fn s3(&self, pair: &str, method: &str, path: &str, header: &str) -> String {
        let url = format!("{}{path}", self.0.s3_url);
        let signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", pair, "-X", method, &url];
        let headers = ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-H", header];
        let status = ["-s", "-o", "/dev/null", "-w", "%{http_code}"];
        output(Path::new("curl"), &[&signed[..], &headers, &status].concat()).1
    }
}

const PLAIN: &str = "accept: */*";

fn base64(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

#[test]
fn no_read_path_discloses_the_secrets() {
    let node = PasswordNode::start();
    let put = format!(r#"put {ACCESS} {{"access_key":"ME","secret_key":"{PLANTED}"}}"#);
    node.synod("root", &put).expect("root may write the pair");
    assert_eq!(node.pair("root", ""), format!("ME:{PLANTED}"));
    // Even a user who may overwrite the pair does not see the old one.
    assert!(node.etcdctl("root", &format!("role grant-permission reader readwrite {ACCESS}")).0);
    let key_range = json!({"key": base64("synod/s3/"), "range_end": base64("synod/s30")});
    let range_with = |extra: Value| {
        let mut request = key_range.as_object().unwrap().clone();
        request.extend(extra.as_object().unwrap().clone());
        Value::Object(request)
    };
    let history = range_with(json!({"start_revision": 1, "prev_kv": true}));
    let rewrite = json!({"key": base64(ACCESS), "ignore_value": true, "prev_kv": true});
    for (path, request, seconds) in [
        ("kv/range", key_range.clone(), "60"),
        ("kv/range", range_with(json!({"revision": 3})), "60"),
        ("kv/txn", json!({"success": [{"request_range": key_range}]}), "60"),
        ("kv/put", rewrite.clone(), "60"),
        ("kv/txn", json!({"success": [{"request_put": rewrite}]}), "60"),
        ("watch", json!({"create_request": history}), "2"),
    ] {
        let mut answer = String::new();
        wait_until(path, || {
            answer = node.json("ann", path, &request, seconds);
            answer.contains(&base64(ACCESS))
        });
        // Both values begin with these bytes, in whole groups of Base64.
        for start in [r#"{"access_key"#, r#"{"secret""#] {
            assert!(!answer.contains(&base64(start)), "{path}: {answer}");
        }
    }
    let guess = range_with(json!({"target": "VALUE", "result": "GREATER", "value": base64("{")}));
    for (path, request) in [
        ("kv/range", json!({"key": base64(ACCESS)})),
        ("kv/range", json!({"key": base64(SECRET)})),
        ("kv/range", range_with(json!({"sort_target": "VALUE", "sort_order": "ASCEND"}))),
        ("kv/txn", json!({"compare": [guess]})),
    ] {
        let answer = node.json("ann", path, &request, "60");
        assert!(answer.contains("permission denied"), "{request}: {answer}");
    }
    let leader = node.json("ann", "election/leader", &json!({"name": base64("synod/s3")}), "60");
    assert!(leader.contains("reserved"), "{leader}");
    for user in ["ann", "root"] {
        let listed = node.synod(user, "get synod/ --prefix").unwrap();
        assert!(listed.contains(SECRET) && !listed.contains("secret\""), "{listed}");
        assert!(!listed.contains(PLANTED), "{listed}");
    }
}

#[test]
fn pair_ends_with_the_credential_that_fetched_it() {
    let node = Node::secure(&["s3"]);
    for line in ["user add ann --no-password", "user grant-role ann root", "certificate ann"] {
        node.admin(line);
    }
    let status = |pair: &str| {
        let signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", pair, &node.s3_url];
        let payload = ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"];
        node.curl("root", &[&signed[..], &payload].concat()).status
    };
    let lasting =
        ["", " ann"].map(|user| key_pair(&node.admin(&format!("object key -o json{user}"))));

    for user in ["root", "ann"] {
        let created = node.admin(&format!("credential create laptop --for {user} -o json"));
        let created: Value = serde_json::from_str(&created).unwrap();
        let login = [("SYNOD_CREDENTIAL", created["credential"].as_str().unwrap())];
        let fetch = |line: &str| key_pair(&node.site.synod(line, &login).unwrap());
        let pair = fetch("object key -o json");
        assert_eq!(fetch(&format!("object key {user} -o json")), pair);
        assert_eq!(status(&pair), 200);

        node.admin(&format!("credential revoke {}", created["id"].as_str().unwrap()));
        assert_eq!(status(&pair), 403, "{user}");

        // The secret key is of no use under another access key.
        let (_, secret_key) = pair.split_once(':').unwrap();
        for access_key in [format!("user-{user}"), format!("user-{user}@1")] {
            assert_eq!(status(&format!("{access_key}:{secret_key}")), 403, "{access_key}");
        }
    }

    let pair = key_pair(&node.curl("ann", &[&format!("{}/synod/objects/key", node.url)]).body);
    assert_eq!(status(&pair), 200);
    node.admin("certificate revoke ann.pem");
    assert_eq!(status(&pair), 403);

    assert_eq!(lasting.each_ref().map(|pair| status(pair)), [200, 200]);
    node.admin("user delete ann");
    assert_eq!(lasting.each_ref().map(|pair| status(pair)), [200, 403]);
}

#[test]
fn users_get_only_their_own_pair_until_it_is_rotated() {
    let node = PasswordNode::start();
    let cluster = node.pair("root", "");
    let ann = node.pair("ann", "");
    assert!(ann.starts_with("user-ann:"), "{ann}");
    assert_eq!([node.pair("ann", " ann"), node.pair("root", " ann")], [ann.clone(), ann.clone()]);
    for line in ["object key root", "object key --rotate"] {
        let error = node.synod("ann", line).expect_err(line);
        assert!(error.contains("role root"), "{error}");
    }
    assert_eq!(node.s3(&cluster, "PUT", "/photos", PLAIN), "200");
    assert_eq!(node.s3(&ann, "GET", "/photos", PLAIN), "200");
    assert_eq!(node.s3(&ann, "PUT", "/photos/cat", PLAIN), "403");
    let is_logged = |words: [&str; 3]| {
        let log = node.0.log();
        log.lines().any(|line| words.iter().all(|word| line.contains(word)))
    };
    wait_until("an audit entry", || is_logged(["synod::audit", "user=\"ann\"", "/photos/cat"]));

    let rotated = node.pair("root", " --rotate");
    for (pair, status) in
        [(cluster, "403"), (ann, "403"), (rotated, "200"), (node.pair("ann", ""), "200")]
    {
        assert_eq!(node.s3(&pair, "GET", "/photos", PLAIN), status);
    }
    wait_until("an audit entry", || is_logged(["synod::audit", "changed", "ObjectKeyRotate"]));
    for keys in
        ["synod/s3/blob/ --prefix", "synod/s3/bl synod/s3/bm", "synod/s3/null/ --prefix", SECRET]
    {
        let error = node.synod("root", &format!("del {keys}")).expect_err(keys);
        assert!(error.contains("nothing was"), "{error}");
    }
}

#[test]
fn acl_grant_survives_password_change_not_user_deletion() {
    let node = PasswordNode::start();
    let root = |line: &str| assert!(node.etcdctl("root", line).0, "{line}");
    let cluster = node.pair("root", "");
    assert_eq!(node.s3(&cluster, "PUT", "/photos", PLAIN), "200");
    root("user add bob:old");
    let grant = || node.s3(&cluster, "PUT", "/photos?acl=", "x-amz-grant-read: id=bob");
    assert_eq!(grant(), "200");
    let password = json!({"name": "bob", "password": "bob"});
    node.json("root", "auth/user/changepw", &password, "60");
    let list = || node.s3(&node.pair("bob", ""), "GET", "/photos", PLAIN);
    assert_eq!(list(), "200");
    root("user delete bob");
    root("user add bob:bob");
    assert_eq!(list(), "403");
    assert_eq!([grant(), list()], ["200", "200"]);
}
