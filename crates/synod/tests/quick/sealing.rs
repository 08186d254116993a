//! Sealed secrets on a node with a cluster file: where they must not appear, rotation, and restores.

use crate::node::{Node, Site, key_pair};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use std::ops::Deref;
use std::path::Path;
use std::process::Command;
use synod_testkit::wait_until;

const S3_KEY: &str = "Zq7vK2xW9mTb4RcYh8LdN3pF";
const FIRST: &str = "u5GjE1sA6oXk0BwQy7HtC9iM";
const SECOND: &str = "r3DnV8fJ2lPz6UeS4aKg1OxT";
/// The contents of an ordinary file. A scan that misses them proves nothing.
const CONTROL: &str = "b9YhI4cL7qWm2NvR5tGs8EzA";

/// A node with the calls that use its secrets.
struct SealedNode(Node);

impl Deref for SealedNode {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.0
    }
}

impl SealedNode {
    /// Starts a node on the data directory `data`. If that is new, it is restored from `backup.db`,
    /// if there is one.
    fn start(site: &Site, data: &str, cluster_file: &'static str) -> SealedNode {
        if site.dir().join("backup.db").exists() && !site.dir().join(data).exists() {
            let members = site.members("https");
            let line =
                format!("snapshot restore backup.db --data-dir {data} --initial-cluster {members}");
            site.synod(&line, &[]).expect("a restore needs no key");
        }
        let node = site.start(data, Some(cluster_file), &["s3"]);
        node.admin("certificate root");
        SealedNode(node)
    }

    /// Runs curl, and returns what it received, even if it timed out.
    fn fetch(&self, args: &[&str]) -> String {
        let mut curl = Command::new("curl");
        curl.current_dir(self.site.dir())
            .args(["-sN", "-m", "60", "--cacert", "ca.pem"])
            .args(args);
        String::from_utf8_lossy(&curl.output().expect("curl runs").stdout).into_owned()
    }

    /// Calls the JSON gateway as root.
    fn gateway(&self, path: &str, request: &Value, seconds: &str) -> String {
        let url = format!("{}/v3/{path}", self.url);
        let body = request.to_string();
        self.fetch(&["--cert", "root.pem", "--key", "root.key", "-m", seconds, "-d", &body, &url])
    }

    fn log_in(&self) -> String {
        self.gateway("auth/authenticate", &json!({"name": "ann", "password": "ann"}), "60")
    }

    fn token(&self) -> String {
        let answer = self.log_in();
        let parsed: Value = serde_json::from_str(&answer).unwrap();
        parsed["token"].as_str().unwrap_or_else(|| panic!("no token: {answer}")).to_owned()
    }

    fn accepts_token(&self, token: &str) -> bool {
        let header = format!("Authorization: {token}");
        self.fetch(&["-H", &header, &format!("{}/synod/secrets", self.url)]) == "sealed\n"
    }

    /// Returns the cluster's pair as `ACCESS::SECRET`.
    fn pair(&self) -> String {
        key_pair(&self.admin("object key --output json"))
    }

    fn relay_secret(&self) -> String {
        let url = format!("{}/synod/job/relay-secret", self.url);
        let secret = self.fetch(&["--cert", "root.pem", "--key", "root.key", &url]);
        assert_eq!(secret.len(), 43, "{secret}");
        secret
    }

    fn accepts_pair(&self, pair: &str) -> bool {
        let url = format!("{}/", self.s3_url);
        let header = "x-amz-content-sha256: UNSIGNED-PAYLOAD";
        self.fetch(&["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", pair, "-H", header, &url])
            .contains("ListAllMyBucketsResult")
    }
}

/// Returns the contents of all files below a directory.
fn contents(dir: &Path) -> Vec<u8> {
    let mut used_bytes = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let bytes = if path.is_dir() { contents(&path) } else { std::fs::read(&path).unwrap() };
        // The journal's segments are mostly unused.
        let used = bytes.chunks(4096).filter(|block| **block != [0u8; 4096]);
        used.for_each(|block| used_bytes.extend_from_slice(block));
    }
    used_bytes
}

/// Looks for a secret as it is, and in Base64 at each alignment.
fn contains_secret(text: &str, secret: &str) -> bool {
    text.contains(secret)
        || (0..3).any(|at| text.contains(&BASE64_STANDARD.encode(&secret[at..at + 18])))
}

fn assert_sealed(place: &str, bytes: &[u8], secrets: &[&str]) {
    let text = String::from_utf8_lossy(bytes);
    assert!(contains_secret(&text, CONTROL), "the scan does not see into {place}");
    for secret in secrets {
        assert!(!contains_secret(&text, secret), "{place} holds {secret}");
    }
    // The secrets that the node has made itself are not known here, but their fields are.
    for field in [r#""secret_key":""#, r#"{"secret":""#] {
        assert!(!text.contains(field), "{place} holds {field}");
    }
}

/// Plants secrets, rotates, saves `backup.db`, and scans. Returns the pair and a token that are valid.
fn plant_and_scan(site: &Site) -> (String, String) {
    let dir = site.dir();
    let node = SealedNode::start(site, "first", "old.pem");
    node.wait_for_log("ready to serve objects");
    assert_eq!(node.admin("secrets status"), "sealed");
    node.admin(&format!(r#"put synod/s3/access {{"access_key":"ME","secret_key":"{S3_KEY}"}}"#));
    node.admin(&format!("file set config {CONTROL}"));
    node.admin(&format!("file set password {FIRST} --secret"));
    // The file stays secret without the flag.
    node.admin(&format!("file set password {SECOND}"));
    node.gateway("auth/user/add", &json!({"name": "ann", "password": "ann"}), "60");
    let old_pair = node.pair();
    let old_token = node.token();
    assert_eq!(old_pair, format!("ME:{S3_KEY}"));
    assert!(node.accepts_pair(&old_pair) && node.accepts_token(&old_token));

    let old_relay = node.relay_secret();
    node.admin("secrets rotate");
    let relay = node.relay_secret();
    assert_ne!(relay, old_relay);
    let pair = node.pair();
    let token = node.token();
    assert!(!node.accepts_pair(&old_pair) && !node.accepts_token(&old_token));
    assert!(node.accepts_pair(&pair) && node.accepts_token(&token));
    assert_eq!(node.admin("file get password"), SECOND);
    assert!(node.try_admin("del synod/keyring").is_err());
    node.admin("put synod/ka before-the-keyring");
    node.admin("put synod/kz after-the-keyring");
    assert_eq!(node.admin("del synod/k --prefix"), "2 deleted");
    assert_eq!(node.admin("secrets status"), "sealed");

    let secrets = [S3_KEY, FIRST, SECOND, pair.split_once(':').unwrap().1, &relay, &old_relay];
    let range = node.gateway("kv/range", &json!({"key": "AA==", "range_end": "AA=="}), "60");
    assert_sealed("a range", range.as_bytes(), &secrets);
    let history = json!({"key": "AA==", "range_end": "AA==", "start_revision": 1, "prev_kv": true});
    let mut events = String::new();
    wait_until("a watch", || {
        events = node.gateway("watch", &json!({"create_request": history}), "1");
        contains_secret(&events, CONTROL)
    });
    assert_sealed("a watch", events.as_bytes(), &secrets);
    node.admin("snapshot save backup.db");
    drop(node);
    assert_sealed("the snapshot", &std::fs::read(dir.join("backup.db")).unwrap(), &secrets);
    assert_sealed("the data directory", &contents(&dir.join("first")), &secrets);
    let log = std::fs::read_to_string(dir.join("first.log")).unwrap();
    assert!(
        log.contains("SecretsRotate")
            && !secrets.iter().any(|secret| contains_secret(&log, secret))
    );
    (pair, token)
}

#[test]
fn sealed_secrets_open_only_with_cluster_file() {
    let site = Site::create();
    let dir = site.dir();
    for file in ["old.pem", "new.pem", "both.pem"] {
        site.synod(&format!("cluster-file {file}"), &[]).unwrap();
    }
    let read = |file: &str| std::fs::read_to_string(dir.join(file)).unwrap();
    std::fs::write(dir.join("both.pem"), read("new.pem") + &read("old.pem")).unwrap();
    let (pair, token) = plant_and_scan(&site);

    // A restore with the key opens everything, and a start with both files hands over to the new one.
    let node = SealedNode::start(&site, "restored", "both.pem");
    assert_eq!(node.admin("file get password"), SECOND);
    let keyring = json!({"key": BASE64_STANDARD.encode("synod/keyring")});
    wait_until("the keyring is written a third time", || {
        let found: Value =
            serde_json::from_str(&node.gateway("kv/range", &keyring, "60")).unwrap_or_default();
        found["kvs"][0]["version"] == "3"
    });
    drop(node);
    let node = SealedNode::start(&site, "restored", "new.pem");
    assert_eq!(node.admin("file get password"), SECOND);
    assert!(node.accepts_pair(&pair) && node.accepts_token(&token));
    drop(node);

    // Without the key, the node reports an error and creates no new secrets.
    let node = SealedNode::start(&site, "keyless", "new.pem");
    node.wait_for_log("does not have the key");
    assert_eq!(node.admin("secrets status"), "wrong-key");
    assert_eq!(node.admin("file get config"), CONTROL);
    for line in ["file get password", "file set password x", "object key", "secrets rotate"] {
        let error = node.try_admin(line).expect_err(line);
        assert!(error.contains("does not have the key"), "{line}: {error}");
    }
    assert!(node.log_in().contains("does not have the key"));

    node.admin("secrets rotate --lost-key");
    assert!(node.accepts_pair(&node.pair()) && node.accepts_token(&node.token()));
    assert!(node.try_admin("file get password").is_err());
    node.admin(&format!("file set password {FIRST}"));
    assert_eq!(node.admin("file get password"), FIRST);
}
