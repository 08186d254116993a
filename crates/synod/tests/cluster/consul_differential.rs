//! The same random operations on keys and sessions, against Synod and a real Consul.

use crate::common::consul::{Consul, start_cluster};
use crate::common::{free_ports, peers};
use serde_json::{Value, json};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::process::{Command, Stdio};
use synod_testkit::{Process, require_peer, wait_until};

const STEPS: u32 = 500;
const KEYS: [&str; 4] = ["a", "a/b", "a/c/d", "b"];
const PREFIXES: [&str; 4] = ["a", "a/", "a/c", "c"];
const VERBS: [&str; 12] = [
    "set",
    "cas",
    "lock",
    "unlock",
    "get",
    "get-tree",
    "check-index",
    "check-session",
    "check-not-exists",
    "delete",
    "delete-cas",
    "delete-tree",
];

fn start_consul() -> (Process, Consul) {
    let program = peers().join("conda/bin/consul");
    require_peer(&program);
    let ports = free_ports(3);
    let http = ports[0];
    let serf = ports[1];
    let server = ports[2];
    let ports = format!(
        "ports {{ http={http} serf_lan={serf} server={server} dns=-1 grpc=-1 serf_wan=-1 }}"
    );
    let mut command = Command::new(program);
    command.args(["agent", "-dev", "-bind", "127.0.0.1", "-node", "n0", "-hcl", &ports]);
    command.args(["-hcl", "disable_update_check=true"]).stdout(Stdio::null());
    let process = Process::spawn(&mut command);
    let api = Consul(format!("127.0.0.1:{http}"));
    wait_until("Consul has registered its node", || {
        api.try_call("GET", "health/node/n0", "").is_ok_and(|reply| reply.body.contains("passing"))
    });
    (process, api)
}

/// One server, with the session IDs and indexes that are its own.
struct Side<'a> {
    api: &'a Consul,
    sessions: Vec<String>,
    entries: Vec<Value>,
}

impl Side<'_> {
    fn new(api: &Consul) -> Side<'_> {
        let mut side = Side { api, sessions: Vec::new(), entries: Vec::new() };
        (0..3).for_each(|_| side.add_session());
        side
    }

    fn add_session(&mut self) {
        let behavior = ["release", "delete"][self.sessions.len() % 2];
        let settings = json!({"LockDelay": "0s", "Behavior": behavior, "Checks": []});
        self.sessions.push(self.api.session(&settings.to_string()));
    }

    fn index(&self, key: &str, field: &str) -> Option<u64> {
        self.entries.iter().find(|entry| entry["Key"] == key)?[field].as_u64()
    }

    /// Picks an index for a condition: the key's current one, 0, or an old one.
    fn pick_index(&self, key: &str, choice: usize) -> u64 {
        let current = self.index(key, "ModifyIndex").unwrap_or(0);
        [current, current, 0, 1][choice]
    }

    /// Returns the request of a step. It depends only on the step and on this side's IDs and indexes.
    fn request(&mut self, step: u32) -> (&'static str, String, String) {
        let mut hasher = DefaultHasher::new();
        let mut pick = |bound: usize| {
            step.hash(&mut hasher);
            hasher.finish() as usize % bound
        };
        let key = KEYS[pick(4)];
        let prefix = PREFIXES[pick(4)];
        let flags = pick(2);
        let id = self.sessions[self.sessions.len() - 1 - pick(3)].clone();
        let index = self.pick_index(key, pick(4));
        let value = ["", "1"][pick(2)].to_owned();
        let (method, path) = match pick(16) {
            0 => ("PUT", format!("kv/{key}?flags={flags}")),
            1 => ("PUT", format!("kv/{key}?cas={index}")),
            2..=5 => ("PUT", format!("kv/{key}?acquire={id}&flags={flags}")),
            6 => ("PUT", format!("kv/{key}?release={id}")),
            7 => ("DELETE", format!("kv/{key}?cas={index}")),
            8 => ("DELETE", format!("kv/{prefix}?recurse")),
            9 => ("GET", format!("kv/{key}")),
            10 => ("GET", format!("kv/{prefix}?keys&separator=/")),
            11 => {
                self.add_session();
                ("PUT", format!("session/destroy/{id}"))
            }
            _ => {
                let mut ops = Vec::new();
                for _ in 0..=pick(3) {
                    let verb = VERBS[pick(12)];
                    let key = KEYS[pick(4)];
                    let value = ["", "MQ=="][pick(2)];
                    let index = self.pick_index(key, pick(4));
                    let op = json!({"Verb": verb, "Key": key, "Value": value, "Index": index, "Session": id});
                    ops.push(json!({"KV": op}));
                }
                return ("PUT", "txn".into(), Value::Array(ops).to_string());
            }
        };
        (method, path, if method == "PUT" { value } else { String::new() })
    }

    /// Keeps what both servers must agree on. Sessions become their positions, and empty values null.
    fn normalize(&self, json: &Value) -> Value {
        const COMPARED: [&str; 9] =
            ["Results", "Errors", "OpIndex", "KV", "Key", "Value", "Flags", "LockIndex", "Session"];
        match json {
            Value::Array(items) => items.iter().map(|item| self.normalize(item)).collect(),
            Value::Object(_) => {
                COMPARED.iter().map(|name| (*name, self.normalize(&json[*name]))).collect()
            }
            Value::String(text) if text.is_empty() => Value::Null,
            Value::String(text) => {
                let position = self.sessions.iter().position(|id| id == text);
                position.map_or_else(|| json.clone(), Value::from)
            }
            _ => json.clone(),
        }
    }

    /// Runs a step. Returns its request, and its answer with the new state and the indexes that moved.
    fn run(&mut self, step: u32) -> (String, Value) {
        let (method, path, body) = self.request(step);
        let reply = self.api.call(method, &path, &body);
        let answer = self.normalize(&serde_json::from_str(&reply.body).unwrap_or(Value::Null));
        let indexes = |side: &Side<'_>| {
            KEYS.map(|key| ["CreateIndex", "ModifyIndex"].map(|field| side.index(key, field)))
        };
        let before = indexes(self);
        self.entries = serde_json::from_str(&self.api.get("kv/?recurse").body).unwrap_or_default();
        let pairs = before.into_iter().flatten().zip(indexes(self).into_iter().flatten());
        let moved: Vec<bool> = pairs.map(|(old, new)| old != new).collect();
        let state = self.normalize(&json!(self.entries));
        let seen =
            json!({"status": reply.status, "answer": answer, "state": state, "moved": moved});
        (format!("{method} {path} {body}"), seen)
    }
}

#[test]
fn random_operations_match_a_real_consul() {
    let (_process, real) = start_consul();
    let (_cluster, apis) = start_cluster(1);
    let mut synod = Side::new(&apis[0]);
    let mut consul = Side::new(&real);
    let mut state = Value::Null;
    for step in 0..STEPS {
        let ((request, actual), (_, expected)) = (synod.run(step), consul.run(step));
        assert!(
            actual == expected,
            "step {step}: {request}\nbefore: {state}\nSynod:  {actual}\nConsul: {expected}"
        );
        state = actual["state"].clone();
    }
}
