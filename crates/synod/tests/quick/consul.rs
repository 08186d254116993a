//! Consul's API against real nodes, without third-party clients.

use crate::common::consul::{start_cluster, start_cluster_with};
use crate::common::http::http;
use crate::node::Node;
use serde_json::json;
use std::fs::File;
use std::process::Command;
use std::thread;
use synod_testkit::wait_until;

#[test]
fn keys_and_transactions_follow_consul() {
    let (_cluster, apis) = start_cluster(1);
    let api = &apis[0];
    let missing = api.get("kv/app/a");
    assert!(missing.status == 404 && missing.index > 0, "{missing:?}");
    assert!(api.put("kv/app/a?cas=0&flags=18446744073709551615", "1"));
    assert!(!api.put("kv/app/a?cas=0", "2"));
    let first = api.get("kv/app/a");
    let entry = json!({"Key": "app/a", "Value": "MQ==", "Flags": u64::MAX, "LockIndex": 0,
        "CreateIndex": first.index, "ModifyIndex": first.index});
    assert_eq!(first.json(), json!([entry]));

    let txn = json!([
        {"KV": {"Verb": "cas", "Key": "app/a", "Value": "Mg==", "Index": first.index}},
        {"KV": {"Verb": "set", "Key": "app/dir/b"}},
    ]);
    let done = api.call("PUT", "txn", &txn.to_string()).json();
    let second = api.get("kv/app/a?raw");
    assert_eq!(second.body, "2");
    assert_eq!(done["Results"][0]["KV"]["ModifyIndex"], second.index, "{done}");
    assert_eq!(api.call("PUT", "txn", &txn.to_string()).status, 409);
    assert_eq!(api.get("kv/app/?keys&separator=/").json(), json!(["app/a", "app/dir/"]));

    assert_eq!(api.call("DELETE", "kv/app/dir?recurse", "").body, "true");
    let left = api.get("kv/app?recurse");
    assert!(left.index > second.index && left.json()[1].is_null(), "{left:?}");

    assert_eq!(api.call("PUT", "kv/large", &"x".repeat((512 << 10) + 1)).status, 413);
    assert_eq!(api.get("catalog/connect/web").status, 501);
    assert_eq!(api.call("PUT", "session/create", r#"{"Checks": ["web"]}"#).status, 500);
    assert_eq!(api.get("status/peers").json(), json!([api.get("status/leader").json()]));
    assert_eq!(api.get("agent/self").json()["Config"]["NodeName"], "n0");
}

#[test]
fn blocking_query_is_woken_only_by_its_own_keys() {
    let (cluster, apis) = start_cluster(1);
    let api = &apis[0];
    let has_metric = |line: &str| {
        http(&cluster.endpoint(0), "GET", "/metrics", "")
            .1
            .lines()
            .any(|candidate| candidate == line)
    };
    let write_elsewhere = || {
        assert!(api.put("kv/other", "1"));
        assert_eq!(api.call("DELETE", "kv/other", "").body, "true");
    };
    assert!(api.put("kv/app/a", "1") && api.put("kv/app/b", "2"));
    let path = format!("kv/app/?keys&index={}", api.get("kv/app/?keys").index);
    write_elsewhere();
    assert_eq!(api.get(&format!("{path}&wait=10ms")).json(), json!(["app/a", "app/b"]));
    thread::scope(|scope| {
        let query = scope.spawn(|| api.get(&path));
        wait_until("the query waits", || has_metric("synod_consul_blocking_queries 1"));
        write_elsewhere();
        assert_eq!(api.call("DELETE", "kv/app/a", "").body, "true");
        assert_eq!(query.join().unwrap().json(), json!(["app/b"]));
    });
    assert!(has_metric("synod_consul_wakeups_total 1"));
    assert_eq!(api.get(&path).json(), json!(["app/b"]), "a past deletion ends the query at once");
}

#[test]
fn lock_has_one_holder_across_nodes() {
    let (_cluster, apis) = start_cluster(3);
    let sessions: Vec<String> = apis.iter().map(|api| api.session(r#"{"TTL": "60s"}"#)).collect();
    for round in 1..=10 {
        let acquired: Vec<bool> = thread::scope(|scope| {
            let mut attempts = Vec::new();
            for (api, id) in apis.iter().zip(&sessions) {
                attempts.push(scope.spawn(move || api.put(&format!("kv/lock?acquire={id}"), "")));
            }
            attempts.into_iter().map(|attempt| attempt.join().unwrap()).collect()
        });
        assert_eq!(acquired.iter().filter(|won| **won).count(), 1, "{acquired:?}");
        let holder = &sessions[acquired.iter().position(|won| *won).unwrap()];
        let entries = apis[0].get("kv/lock").json();
        assert_eq!(entries[0]["Session"], *holder);
        assert_eq!(entries[0]["LockIndex"], round);
        assert!(apis[1].put(&format!("kv/lock?release={holder}"), ""));
    }
}

#[test]
fn ended_session_frees_its_keys_after_the_lock_delay() {
    let (_cluster, apis) = start_cluster(1);
    let api = &apis[0];
    let releasing = api.session(r#"{"LockDelay": "60s", "TTL": "60s"}"#);
    let deleting = api.session(r#"{"LockDelay": "1s", "Behavior": "delete"}"#);
    let next = api.session("");
    assert_eq!(api.call("PUT", &format!("session/renew/{releasing}"), "").json()[0]["TTL"], "60s");
    for (key, id) in [("kept", &releasing), ("deleted", &deleting)] {
        assert!(api.put(&format!("kv/{key}?acquire={id}"), "value"));
        assert!(api.put(&format!("session/destroy/{id}"), ""));
        assert_eq!(api.call("PUT", &format!("session/renew/{id}"), "").status, 404);
        let refused = api.call("PUT", &format!("kv/new?acquire={id}"), "");
        assert!(
            refused.status == 500 && refused.body.starts_with("invalid session"),
            "{refused:?}"
        );
    }
    let entries = api.get("kv/kept").json();
    assert!(entries[0]["Session"].is_null() && entries[0]["Value"] == "dmFsdWU=", "{entries}");
    assert_eq!(api.get("kv/deleted").status, 404);
    assert!(!api.put(&format!("kv/kept?acquire={next}"), ""));
    wait_until("the short delay is over", || api.put(&format!("kv/deleted?acquire={next}"), ""));
    let left = api.get("session/list").json();
    assert!(left[0]["ID"] == next && left[1].is_null(), "{left}");
}

#[test]
fn keys_can_be_deleted_when_the_quota_is_reached() {
    let (_cluster, apis) = start_cluster_with(1, &["--quota-bytes=1000000"]);
    let api = &apis[0];
    let mut written = 0;
    assert!(api.put("kv/app/a", "1") && api.put("kv/app/b", "2"));
    wait_until("the keyspace is full", || {
        written += 1;
        let reply = api.call("PUT", &format!("kv/large/{written}"), &"x".repeat(200_000));
        reply.body.contains("database space exceeded")
    });
    let index = api.get("kv/app/?keys").index;
    assert_eq!(api.call("DELETE", "kv/large/?recurse", "").body, "true");
    assert_eq!(api.call("DELETE", "kv/app/a", "").body, "true");
    let left = api.get(&format!("kv/app/?keys&index={index}"));
    assert!(left.json() == json!(["app/b"]) && left.index > index, "{left:?}");
}

#[test]
fn large_lists_are_read_in_pages() {
    let (_cluster, apis) = start_cluster(1);
    let keys: Vec<String> = (0..1_280).map(|number| format!("many/{number:04}")).collect();
    for batch in keys.chunks(128) {
        let ops =
            batch.iter().map(|key| json!({"KV": {"Verb": "set", "Key": key, "Value": "MQ=="}}));
        let ops: serde_json::Value = ops.collect();
        assert_eq!(apis[0].call("PUT", "txn", &ops.to_string()).status, 200);
    }
    assert_eq!(apis[0].get("kv/many/?keys").json(), json!(keys));
    let entries = apis[0].get("kv/many/?recurse").json();
    assert!(entries[1_279]["Value"] == "MQ==" && entries[1_280].is_null());
}

fn add_user(node: &Node, name: &str, password: &str) {
    let file = node.path("password");
    std::fs::write(&file, format!("{password}\n")).unwrap();
    let done = Command::new(env!("CARGO_BIN_EXE_synod"))
        .args(["user", "add", name])
        .env("SYNOD_ENDPOINTS", node.url.trim_start_matches("https://"))
        .env("SYNOD_CLUSTER_FILE", node.path("cluster.pem"))
        .stdin(File::open(&file).unwrap())
        .output()
        .expect("synod runs");
    assert!(done.status.success(), "{done:?}");
}

#[test]
fn tokens_have_their_users_rights() {
    let node = Node::secure(&["consul"]);
    for user in ["ann", "bob"] {
        add_user(&node, user, "secret");
        node.admin(&format!("role add {user}"));
        node.admin(&format!(
            "role grant-permission {user} readwrite synod/consul/kv/{user}/ --prefix"
        ));
        node.admin(&format!("user grant-role {user} {user}"));
    }
    let call = |token: &str, method: &str, path: &str, body: &str| {
        let header = format!("X-Consul-Token: {token}");
        let url = format!("{}/v1/{path}", node.consul_url);
        node.curl("anonymous", &["-X", method, "-H", &header, "-d", body, &url])
    };
    let session = call("ann:secret", "PUT", "session/create", "").json();
    let id = session["ID"].as_str().unwrap();
    let renew = format!("session/renew/{id}");
    let destroy = format!("session/destroy/{id}");
    let txn =
        r#"[{"KV": {"Verb": "set", "Key": "bob/a"}}, {"KV": {"Verb": "get", "Key": "ann/a"}}]"#;
    for (token, method, path, body, status) in [
        ("ann:secret", "PUT", "kv/ann/a", "1", 200),
        ("ann:secret", "GET", "kv/ann/?recurse", "", 200),
        ("ann:secret", "PUT", renew.as_str(), "", 200),
        ("", "GET", "kv/ann/a?token=ann:secret", "", 200),
        ("", "GET", "status/leader", "", 200),
        ("", "GET", "agent/self", "", 403),
        ("", "GET", "kv/ann/a", "", 403),
        ("bob:secret", "GET", "kv/ann/a", "", 403),
        ("bob:secret", "GET", "kv/?keys", "", 403),
        ("bob:secret", "PUT", "kv/ann/a", "1", 403),
        ("bob:secret", "DELETE", "kv/?recurse", "", 403),
        ("bob:secret", "PUT", "txn", txn, 403),
        ("bob:secret", "PUT", renew.as_str(), "", 403),
        ("bob:secret", "PUT", destroy.as_str(), "", 403),
    ] {
        let answer = call(token, method, path, body);
        assert_eq!(answer.status, status, "{token} {method} {path}: {}", answer.body);
    }
    assert_eq!(call("bob:secret", "GET", "session/list", "").json(), json!([]));
    assert_eq!(call("ann:wrong", "GET", "kv/ann/a", "").status, 403);
    assert!(node.try_admin("put synod/consul/kv/ann/a x").is_err(), "the keys are reserved");

    // curl repeats the request for each number. Ann has one session already.
    let batch_url = format!("{}/v1/session/create?n=[2-2500]", node.consul_url);
    let header = "X-Consul-Token: ann:secret";
    node.curl("anonymous", &["-X", "PUT", "-H", header, "-d", r#"{"Checks": []}"#, &batch_url]);
    let refused = call("ann:secret", "PUT", "session/create", "");
    assert!(refused.status == 429 && refused.body.contains("2500 sessions"), "{refused:?}");
    assert_eq!(call("bob:secret", "PUT", "session/create", "").status, 200);
}
