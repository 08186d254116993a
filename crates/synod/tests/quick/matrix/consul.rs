//! Consul's API. Its routes, parameters and verbs are read from the parser's source.

use super::users::{delete_users, node_with_users};
use super::{CALLERS, Effect};
use crate::node::{Answer, Node};
use serde_json::json;

const PARSER: &str = include_str!("../../../../keyspace/api-consul/src/request.rs");
const CATALOG_PARSER: &str = include_str!("../../../../keyspace/api-consul/src/catalog/route.rs");

/// Methods and paths below `/v1/`. `ID` stands for a session of `owner`, which the last row ends.
const ROWS: [(&str, &str, Effect); 21] = [
    ("GET", "status/leader", Effect::Public),
    ("GET", "status/peers", Effect::Public),
    ("GET", "agent/self", Effect::AnyUser),
    ("GET", "kv/team/a", Effect::Reads),
    ("GET", "kv/team/a?raw&stale", Effect::Reads),
    ("GET", "kv/team/?recurse&index=1", Effect::Reads),
    ("GET", "kv/team/?keys&separator=/", Effect::Reads),
    ("GET", "kv/?recurse", Effect::RootOnly),
    ("PUT", "kv/team/a", Effect::Writes),
    ("PUT", "kv/team/b?cas=0", Effect::Writes),
    ("PUT", "kv/team/a?acquire=ID", Effect::Writes),
    ("PUT", "kv/team/a?release=ID", Effect::Writes),
    ("DELETE", "kv/team/a?cas=1", Effect::Writes),
    ("DELETE", "kv/team/a", Effect::Writes),
    ("DELETE", "kv/team/?recurse", Effect::Writes),
    ("PUT", "session/create", Effect::AnyWriter),
    // These succeed for every user, but show only the caller's own sessions.
    ("GET", "session/info/ID", Effect::AnyUser),
    ("GET", "session/node/default", Effect::AnyUser),
    ("GET", "session/list", Effect::AnyUser),
    ("PUT", "session/renew/ID", Effect::Writes),
    ("PUT", "session/destroy/ID", Effect::Writes),
];

/// Reads of the catalog. They succeed for every user, but listing `team` needs a permission.
const LISTS: [&str; 14] = [
    "catalog/datacenters",
    "catalog/nodes",
    "agent/members",
    "catalog/services",
    "catalog/service/team",
    "catalog/node/default",
    "catalog/node-services/default",
    "health/service/team",
    "health/node/default",
    "health/checks/team",
    "health/state/any",
    "health/state/critical",
    "agent/services",
    "agent/checks",
];
/// How many of [`LISTS`], from the start, have no services.
const LISTS_WITHOUT_SERVICES: usize = 3;

const SERVICE: &str = r#"{"Name": "team", "Check": {"TTL": "1h"}}"#;

/// The other calls of the catalog and the agent, with their bodies. The last removes [`SERVICE`].
const CATALOG_ROWS: [(&str, &str, &str, Effect); 17] = [
    ("GET", "agent/service/team", "", Effect::Reads),
    ("PUT", "agent/service/register", SERVICE, Effect::Writes),
    ("PUT", "agent/check/warn/service:team", "", Effect::Writes),
    ("PUT", "agent/check/fail/service:team", "", Effect::Writes),
    ("PUT", "agent/check/update/service:team", r#"{"Status": "warning"}"#, Effect::Writes),
    ("PUT", "agent/check/pass/service:team", "", Effect::Writes),
    ("GET", "agent/health/service/id/team?format=text", "", Effect::Reads),
    ("GET", "agent/health/service/name/team", "", Effect::Reads),
    (
        "PUT",
        "agent/check/register",
        r#"{"Name": "a", "ServiceID": "team", "TTL": "1h"}"#,
        Effect::Writes,
    ),
    (
        "PUT",
        "agent/check/register",
        r#"{"Name": "a", "TTL": "1h", "Status": "passing"}"#,
        Effect::RootOnly,
    ),
    ("PUT", "agent/service/register", r#"{"Name": "other", "ID": "team"}"#, Effect::RootOnly),
    ("PUT", "agent/check/deregister/service:team", "", Effect::Writes),
    ("PUT", "agent/service/maintenance/team?enable=true", "", Effect::Writes),
    ("PUT", "agent/maintenance?enable=false", "", Effect::RootOnly),
    ("PUT", "catalog/register", r#"{"Node": "x", "Address": "127.0.0.1"}"#, Effect::RootOnly),
    ("PUT", "catalog/deregister", r#"{"Node": "x"}"#, Effect::RootOnly),
    ("PUT", "agent/service/deregister/team", "", Effect::Writes),
];

/// The verbs of `txn`.
const VERBS: [(&str, Effect); 13] = [
    ("get", Effect::Reads),
    ("get-or-empty", Effect::Reads),
    ("get-tree", Effect::Reads),
    ("check-index", Effect::Reads),
    ("check-session", Effect::Reads),
    ("check-not-exists", Effect::Reads),
    ("set", Effect::Writes),
    ("cas", Effect::Writes),
    ("lock", Effect::Writes),
    ("unlock", Effect::Writes),
    ("delete-cas", Effect::Writes),
    ("delete", Effect::Writes),
    ("delete-tree", Effect::Writes),
];

/// Returns the string literals of each line that contains `marker` in a function of the parser.
fn literals(function: &str, marker: &str) -> Vec<Vec<&'static str>> {
    let start = format!("fn {function}(");
    let (_, rest) =
        PARSER.split_once(&start).or(CATALOG_PARSER.split_once(&start)).expect(function);
    let lines = rest.lines().take_while(|line| *line != "}").filter(|line| line.contains(marker));
    let rows: Vec<Vec<&str>> =
        lines.map(|line| line.split('"').skip(1).step_by(2).collect()).collect();
    assert!(!rows.is_empty(), "{function} has no line with {marker}");
    rows
}

#[test]
fn every_route_parameter_and_verb_has_a_row() {
    for words in literals("parse_call", "] => (\"") {
        let [_version, segments @ .., method] = &words[..] else { panic!("{words:?}") };
        let route = segments.join("/");
        let has_row = ROWS.iter().any(|row| row.0 == *method && row.1.starts_with(&route));
        assert!(has_row || route == "txn", "{method} {route}");
    }
    for words in [literals("parse_read", "] => "), literals("parse_write", "] => ")].concat() {
        let mut paths = LISTS.into_iter().chain(CATALOG_ROWS.map(|row| row.1));
        assert!(paths.any(|path| path.starts_with(&words.join("/"))), "{words:?}");
    }
    for words in literals("parse_kv_call", "params.contains(") {
        // The other literals on these lines are methods, and a second spelling of `separator`.
        for word in words.into_iter().filter(|word| *word != "seperator") {
            assert!(ROWS.iter().any(|row| row.0 == word || row.1.contains(word)), "{word}");
        }
    }
    for verb in literals("parse_txn_op", "\" => Verb::").concat() {
        assert!(VERBS.iter().any(|row| row.0 == verb), "{verb}");
    }
}

fn send(node: &Node, caller: &str, method: &str, path: &str, body: &str) -> Answer {
    node.curl(caller, &["-X", method, "-d", body, &format!("{}/v1/{path}", node.consul_url)])
}

#[test]
fn keys_and_sessions_follow_roles() {
    let node = node_with_users();
    delete_users(&node);
    for caller in CALLERS {
        let created = send(&node, "owner", "PUT", "session/create", "").json();
        let id = created["ID"].as_str().unwrap();
        assert_eq!(send(&node, "root", "PUT", "kv/team/a", caller).body, "true");
        let state = || {
            ["kv/team/?recurse".to_owned(), format!("session/info/{id}")]
                .map(|path| send(&node, "root", "GET", &path, "").json())
        };
        let before = state();
        let may_write = Effect::Writes.is_allowed(caller);

        let txns = VERBS.map(|(verb, effect)| {
            let ops = json!([{"KV": {"Verb": verb, "Key": "team/a", "Session": id}}]);
            ("PUT", "txn", ops.to_string(), effect)
        });
        let rows = ROWS.map(|(method, path, effect)| (method, path, String::new(), effect));
        for (method, path, body, effect) in txns.into_iter().chain(rows) {
            let answer = send(&node, caller, method, &path.replace("ID", id), &body);
            let expected: &[u16] =
                if effect.is_allowed(caller) { &[200, 404, 409] } else { &[403] };
            assert!(
                expected.contains(&answer.status),
                "{caller} {method} {path} {body}: {answer:?}"
            );
            if method == "GET" && path.starts_with("session/") {
                assert_eq!(answer.body.contains(id), may_write, "{caller} {path}: {answer:?}");
            }
        }
        if !may_write {
            assert_eq!(state(), before, "a refused write of {caller} took effect");
        }
    }
}

#[test]
fn http_and_tcp_checks_need_a_right_of_their_own() {
    let node = node_with_users();
    let target = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = target.local_addr().unwrap();
    let statuses = || {
        [format!(r#""TCP": "{address}""#), format!(r#""HTTP": "http://{address}/""#)].map(|kind| {
            let check =
                format!(r#"{{"Name": "a", "ServiceID": "team", {kind}, "Interval": "1h"}}"#);
            let service = format!(r#"{{"Name": "team", "Check": {{{kind}, "Interval": "1h"}}}}"#);
            [("agent/service/register", service), ("agent/check/register", check)]
                .map(|(path, body)| send(&node, "owner", "PUT", path, &body).status)
        })
    };
    assert_eq!(send(&node, "owner", "PUT", "agent/service/register", SERVICE).status, 200);
    assert_eq!(statuses(), [[403; 2]; 2]);
    node.admin("role grant-permission owner write synod/api/checks");
    assert_eq!(statuses(), [[200; 2]; 2]);
}

#[test]
fn catalog_follows_the_rights_on_services() {
    let node = node_with_users();
    delete_users(&node);
    for caller in CALLERS {
        assert_eq!(send(&node, "owner", "PUT", "agent/service/register", SERVICE).status, 200);
        for (position, path) in LISTS.into_iter().enumerate() {
            let answer = send(&node, caller, "GET", path, "");
            let status = if Effect::AnyUser.is_allowed(caller) { 200 } else { 403 };
            let is_shown = position >= LISTS_WITHOUT_SERVICES && Effect::Reads.is_allowed(caller);
            let found = (answer.status, answer.body.contains("team"));
            assert_eq!(found, (status, is_shown), "{caller} {path}: {answer:?}");
        }
        for (method, path, body, effect) in CATALOG_ROWS {
            let answer = send(&node, caller, method, path, body);
            // Unless the check was passed, the service's health is 503.
            let expected: &[u16] = if effect.is_allowed(caller) { &[200, 503] } else { &[403] };
            assert!(expected.contains(&answer.status), "{caller} {method} {path}: {answer:?}");
        }
    }
}
