//! The JSON gateway's calls on real resources. They share their handlers with the gRPC methods.

use super::Effect::{AnyUser, Reads, RootOnly, Writes};
use super::users::{delete_users, node_with_users};
use super::{CALLERS, Effect, base64};
use crate::node::{Answer, Node};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use synod_testkit::Process;

/// Calls that concern the whole cluster, by the start of their paths. `identity.rs` has their rows.
const CLUSTER_WIDE_CALLS: [&str; 8] = [
    "/v3/auth/",
    "/v3/cluster/",
    "/v3/maintenance/",
    "/v3/kv/compaction",
    "/v3/kv/lease/leases",
    "/v3/lease/leases",
    "/synod/v1/cell/",
    "/synod/v1/transaction/list",
];

/// Calls that answer with a stream.
const STREAMS: [&str; 7] = [
    "/v3/lease/keepalive",
    "/synod/v1/session/keepalive",
    "/v3/watch",
    "/v3/election/observe",
    "/synod/v1/election/observe",
    "/synod/v1/file/events",
    INVALIDATIONS,
];
const INVALIDATIONS: &str = "/synod/v1/file/invalidations";

/// The lease of the key `team/leased`.
const LEASE: i64 = 77;
/// The lease with which root leads the election `team/office`.
const LEADER_LEASE: i64 = 78;

type Row = (&'static str, Value, Effect);

/// Each caller takes locks of its own name with its own lease, so that no call waits for another.
fn etcd_rows(caller: &str, lease: i64) -> Vec<Row> {
    let key = base64("team/key");
    let election_name = json!({"name": base64("team/office")});
    let get = json!({"key": key});
    let put = json!({"key": key, "value": base64("new")});
    let team_key = |suffix: &str| base64(&format!("team/{caller}-{suffix}"));
    let leader = json!({"leader": {"name": team_key("v3"), "key": team_key("v3/1"), "rev": 1, "lease": lease}});
    let leased = json!({"ID": LEASE});
    let with_keys = json!({"ID": LEASE, "keys": true});
    vec![
        ("/v3/kv/range", get.clone(), Reads),
        ("/v3/kv/txn", json!({"success": [{"request_range": get}]}), Reads),
        ("/v3/watch", json!({"create_request": get}), Reads),
        ("/v3/kv/put", put.clone(), Writes),
        ("/v3/kv/txn", json!({"failure": [{"request_put": put}]}), Writes),
        ("/synod/v1/transaction/run", json!({"txn": {"success": [{"request_put": put}]}}), Writes),
        ("/v3/kv/deleterange", get, Writes),
        ("/v3/lease/grant", json!({"TTL": 600}), AnyUser),
        ("/v3/lease/timetolive", with_keys.clone(), Reads),
        ("/v3/kv/lease/timetolive", with_keys, Reads),
        ("/v3/lease/keepalive", leased.clone(), Writes),
        ("/v3/lease/revoke", leased.clone(), Writes),
        ("/v3/kv/lease/revoke", leased, Writes),
        ("/v3/lock/lock", json!({"name": team_key("mutex"), "lease": lease}), Writes),
        ("/v3/lock/unlock", json!({"key": team_key("mutex/1")}), Writes),
        ("/v3/election/leader", election_name.clone(), Reads),
        ("/v3/election/observe", election_name, Reads),
        ("/v3/election/campaign", json!({"name": team_key("v3"), "lease": lease}), Writes),
        ("/v3/election/proclaim", leader.clone(), Writes),
        ("/v3/election/resign", leader, Writes),
    ]
}

/// `session` is the caller's own, and `of_root` is one of root's.
fn synod_rows(caller: &str, session: i64, of_root: i64) -> Vec<Row> {
    let name_body = |suffix: &str| json!({"name": base64(&format!("team/{caller}-{suffix}")), "session": session});
    let sequencer_body = |suffix: &str| json!({"sequencer": format!("1:exclusive:{session:x}:team/{caller}-{suffix}")});
    let election_name = json!({"name": base64("team/office")});
    let service = json!({"service": "team"});
    let file = json!({"path": "team/file"});
    let dir = json!({"path": "team"});
    let instance = json!({"service": "team", "instance": caller, "session": session, "address": "127.0.0.1:1"});
    let report = json!({"service": "team", "instance": caller, "healthy": true});
    let cores =
        json!({"session": session, "attempt": 1, "wait_ms": 1, "needs": {"cores_milli": 1}});
    let root_session = json!({"session": of_root});
    vec![
        ("/synod/v1/lock/describe", election_name.clone(), Reads),
        ("/synod/v1/lock/acquire", name_body("lock"), Writes),
        ("/synod/v1/lock/check", sequencer_body("lock"), Reads),
        ("/synod/v1/lock/release", sequencer_body("lock"), Writes),
        ("/synod/v1/election/observe", election_name, Reads),
        ("/synod/v1/election/stand", name_body("vote"), Writes),
        ("/synod/v1/election/campaign", name_body("vote"), Writes),
        ("/synod/v1/election/proclaim", sequencer_body("vote"), Writes),
        ("/synod/v1/election/resign", sequencer_body("vote"), Writes),
        ("/synod/v1/election/withdraw", name_body("vote"), Writes),
        ("/synod/v1/file/set", json!({"path": "team/file", "parents": true}), Writes),
        ("/synod/v1/file/get", file.clone(), Reads),
        ("/synod/v1/file/list", dir.clone(), Reads),
        ("/synod/v1/file/events", dir, Reads),
        ("/synod/v1/file/delete", file, Writes),
        ("/synod/v1/service/register", instance, Writes),
        ("/synod/v1/service/report", report, Writes),
        ("/synod/v1/service/list", service.clone(), Reads),
        ("/synod/v1/service/health", service, Reads),
        ("/synod/v1/service/failover", json!({"service": "team", "wait_ms": 1}), Writes),
        ("/synod/v1/resource/acquire", cores, RootOnly),
        ("/synod/v1/resource/release", json!({"session": session, "attempt": 1}), RootOnly),
        ("/synod/v1/resource/list", json!({}), RootOnly),
        ("/synod/v1/session/open", json!({"ttl_s": 600}), AnyUser),
        ("/synod/v1/session/list", json!({}), RootOnly),
        ("/synod/v1/session/keepalive", root_session.clone(), RootOnly),
        (INVALIDATIONS, root_session.clone(), RootOnly),
        ("/synod/v1/file/release", root_session.clone(), RootOnly),
        ("/synod/v1/session/close", root_session, RootOnly),
    ]
}

/// Returns the first response of a stream. Its status is not known.
fn first_response(node: &Node, caller: &str, path: &str, request: &Value) -> Answer {
    let mut curl = Process::spawn(
        Command::new("curl")
            .args(node.tls(caller))
            .args(["-sN", "-m", "60", "-d", &request.to_string(), &format!("{}{path}", node.url)])
            .stdin(Stdio::null())
            .stdout(Stdio::piped()),
    );
    let mut body = String::new();
    BufReader::new(curl.0.stdout.take().unwrap()).read_line(&mut body).unwrap();
    assert!(!body.is_empty(), "{caller} {path}: no response");
    Answer { status: 0, body }
}

/// Opens a session or a lease, and returns its ID from `field`.
fn open(node: &Node, caller: &str, path: &str, request: &Value, field: &str) -> i64 {
    let opened = node.call(caller, path, request).json();
    opened[field].as_str().and_then(|id| id.parse().ok()).unwrap()
}

#[test]
fn every_gateway_call_has_a_row() {
    let rows = [etcd_rows("root", 1), synod_rows("root", 1, 1)].concat();
    for path in synod_api_etcd::json_paths() {
        let has_row = rows.iter().any(|(row, ..)| *row == path);
        assert_ne!(
            has_row,
            CLUSTER_WIDE_CALLS.iter().any(|start| path.starts_with(start)),
            "{path}"
        );
    }
}

#[test]
fn gateway_calls_follow_roles() {
    let node = node_with_users();
    let session_of = |caller: &str| {
        open(&node, caller, "/synod/v1/session/open", &json!({"ttl_s": 600}), "session")
    };
    let lease_of = |caller: &str, id: i64| {
        open(&node, caller, "/v3/lease/grant", &json!({"ID": id, "TTL": 600}), "ID")
    };
    let leased = json!({"key": base64("team/leased"), "lease": lease_of("root", LEASE)});
    let campaign = json!({"name": base64("team/office"), "lease": lease_of("root", LEADER_LEASE)});
    for (path, request) in [
        ("/v3/kv/put", leased),
        ("/v3/election/campaign", campaign),
        ("/synod/v1/file/set", json!({"path": "team/file", "parents": true})),
    ] {
        node.call("root", path, &request).json();
    }
    node.admin("put team/key old");
    let of_root = session_of("root");
    delete_users(&node);

    let mut mismatches = Vec::new();
    for caller in CALLERS {
        if caller == "owner" {
            assert!(node.admin("get team/key").contains("old"), "a refused write took effect");
        }
        let (session, lease) = if AnyUser.is_allowed(caller) {
            (session_of(caller), lease_of(caller, 0))
        } else {
            (of_root, LEASE)
        };
        for (path, request, effect) in
            [etcd_rows(caller, lease), synod_rows(caller, session, of_root)].concat()
        {
            let allowed = effect.is_allowed(caller);
            // This stream has nothing to send until a cached file changes.
            if path == INVALIDATIONS && allowed {
                continue;
            }
            let answer = if STREAMS.contains(&path) {
                first_response(&node, caller, path, &request)
            } else {
                node.call(caller, path, &request)
            };
            if answer.is_refused() == allowed {
                mismatches.push(format!("{caller} {path}: {answer:?}"));
            }
        }
    }
    assert!(mismatches.is_empty(), "{mismatches:#?}");
}
