//! The effects of deleting a user or revoking a certificate.

use super::base64;
use super::users::{delete_users, node_with_users};
use crate::node::Node;
use serde_json::{Value, json};
use std::process::{Command, Stdio};
use synod_testkit::{Process, wait_until};

/// Starts a watch whose responses go to the file `watch`.
fn watch(node: &Node, caller: &str) -> Process {
    let request = json!({"create_request": {"key": base64("team/key")}}).to_string();
    let process = Process::spawn(
        Command::new("curl")
            .args(node.tls(caller))
            .args(["-sN", "-d", &request, &format!("{}/v3/watch", node.url)])
            .stdin(Stdio::null())
            .stdout(std::fs::File::create(node.path("watch")).unwrap()),
    );
    wait_until("the watch is created", || node.read("watch").contains("created"));
    assert!(!node.read("watch").contains("permission denied"));
    process
}

fn can_read(node: &Node, caller: &str) -> bool {
    !node.call(caller, "/v3/kv/range", &json!({"key": base64("team/key")})).is_refused()
}

#[test]
fn recreated_user_inherits_nothing_from_deleted_user() {
    let node = node_with_users();
    let opened = node.call("recreated", "/synod/v1/session/open", &json!({"ttl_s": 600})).json();
    let session = json!({"session": opened["session"]});
    let _watch = watch(&node, "recreated");
    delete_users(&node);
    wait_until("the watch ends", || node.read("watch").contains("permission denied"));
    assert!(!can_read(&node, "recreated"));

    node.admin("certificate recreated");
    assert!(can_read(&node, "recreated"));
    let answer = node.call("recreated", "/synod/v1/session/close", &session);
    assert!(answer.is_refused(), "{answer:?}");
    assert_eq!(node.call("root", "/synod/v1/session/close", &session).status, 200);
    assert!(!node.admin("role list").contains("synod:"));
}

#[test]
fn certificate_revocation_closes_open_connections() {
    let node = node_with_users();
    let _watch = watch(&node, "owner");
    let mut zookeeper = node.connect("owner");
    let parse = |line: String| serde_json::from_str::<Value>(&line).unwrap();
    let revoked = parse(node.admin("certificate revoke owner.pem --output json"));
    assert!(!can_read(&node, "owner"));
    assert!(zookeeper.is_closed());
    wait_until("the watch ends", || node.read("watch").contains("permission denied"));

    let serial = revoked["serial"].as_str().unwrap();
    node.admin(&format!("certificate revoke --serial {}", serial.to_uppercase()));
    assert_eq!(parse(node.admin("certificate revoke --list --output json")), revoked);
    node.admin("certificate owner");
    assert!(can_read(&node, "owner"));
    for words in ["CertificateRevoke", "the certificate is revoked"] {
        wait_until(words, || node.log().contains(words));
    }
}

#[test]
fn denied_requests_and_snapshots_are_audited() {
    let node = node_with_users();
    assert!(!can_read(&node, "other"));
    node.admin("snapshot save saved.db");
    wait_until("the snapshot is audited", || node.log().contains("event=\"snapshot\""));
    let log = node.log();
    let parts = ["synod::audit", "\"refused\"", "\"other\"", "team/key"];
    let entries = log.lines().filter(|line| parts.iter().all(|part| line.contains(part)));
    assert_eq!(entries.count(), 1);
}
