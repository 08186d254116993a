//! Consul's API. Its routes, parameters and verbs are read from the parser's source.

use super::users::{delete_users, node_with_users};
use super::{CALLERS, Effect};
use crate::node::{Answer, Node};
use serde_json::json;

const PARSER: &str = include_str!("../../../../api-consul/src/request.rs");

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
    let (_, rest) = PARSER.split_once(&format!("fn {function}(")).expect(function);
    let lines = rest.lines().take_while(|line| *line != "}").filter(|line| line.contains(marker));
    let all: Vec<Vec<&str>> =
        lines.map(|line| line.split('"').skip(1).step_by(2).collect()).collect();
    assert!(!all.is_empty(), "{function} has no line with {marker}");
    all
}

#[test]
fn every_route_parameter_and_verb_has_a_row() {
    for words in literals("parse_call", "] => (\"") {
        let [_version, segments @ .., method] = &words[..] else { panic!("{words:?}") };
        let route = segments.join("/");
        let has_row = ROWS.iter().any(|row| row.0 == *method && row.1.starts_with(&route));
        assert!(has_row || route == "txn", "{method} {route}");
    }
    for words in literals("parse_kv_call", "params.has(") {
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
        let id = created["ID"].as_str().expect("an ID");
        assert_eq!(send(&node, "root", "PUT", "kv/team/a", caller).body, "true");
        let state = || {
            ["kv/team/?recurse".to_owned(), format!("session/info/{id}")]
                .map(|path| send(&node, "root", "GET", &path, "").json())
        };
        let (before, may_write) = (state(), Effect::Writes.is_allowed(caller));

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
