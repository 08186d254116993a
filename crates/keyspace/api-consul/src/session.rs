//! Sessions: their settings, their stored state, and the transactions that begin and end them.

use crate::catalog::definition::list;
use crate::catalog::{NODE_CHECK, Node, Status};
use crate::error::{Error, Result};
use crate::layout::{self, Entry, NODE, RECORD, TTL, entry_key, held_key, session_key};
use crate::limits::{LOCK_DELAY_MAX, TTL_MAX, TTL_MIN};
use crate::request::{field, invalid_field, parse_duration, parse_json, text_field};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::time::Duration;
use synod_kv_coordination::CONSUL_SESSIONS;
use synod_kv_coordination::txn::{change_if, delete, key_exists, mod_revision_eq, put, single_key};
use synod_kv_state::{KeyValue, TxnRequest};

const DEFAULT_LOCK_DELAY: Duration = Duration::from_secs(15);
/// Consul reads a numeric `LockDelay` below this as seconds, and otherwise as nanoseconds.
const LOCK_DELAY_SECONDS_BELOW: u64 = 1_000;

/// The action taken on a session's keys when it ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Behavior {
    Release,
    Delete,
}

/// A session's settings, as stored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionRecord {
    pub name: String,
    pub node: String,
    pub lock_delay_ns: u64,
    pub behavior: Behavior,
    /// The TTL as the client wrote it, or empty.
    pub ttl: String,
    /// Whether the session depends on the [`NODE_CHECK`] of the node that created it, implemented
    /// as a lease.
    pub checks_node: bool,
    /// The other IDs in `Checks` and `NodeChecks`, which name checks in the catalog.
    #[serde(default)]
    pub node_checks: Vec<String>,
    /// The IDs in `ServiceChecks`.
    #[serde(default)]
    pub service_checks: Vec<String>,
    /// The name and number of the user who created it, if users were enabled.
    pub owner: Option<(String, u64)>,
}

impl SessionRecord {
    /// Parses the body of `session/create`. `node` is the name of the node that received the
    /// request.
    pub fn parse(body: &[u8], node: &str) -> Result<SessionRecord> {
        let json = if body.is_empty() { Value::Null } else { parse_json(body)? };
        if !json.is_null() && !json.is_object() {
            return Err(Error::BadRequest("Request decode failed: expected an object".into()));
        }
        let node_name =
            Some(text_field(&json, "Node")?).filter(|name| !name.is_empty()).unwrap_or(node);
        let (mut node_checks, service_checks) = parse_checks(&json)?;
        let checks_node = node_name == node && node_checks.iter().any(|id| id == NODE_CHECK);
        node_checks.retain(|id| !checks_node || id != NODE_CHECK);
        let behavior = match text_field(&json, "Behavior")? {
            "" | "release" => Behavior::Release,
            "delete" => Behavior::Delete,
            other => {
                let other = other.escape_debug();
                return Err(Error::Rejected(format!("Invalid Behavior setting '{other}'")));
            }
        };
        let record = SessionRecord {
            name: text_field(&json, "Name")?.to_owned(),
            node: node_name.to_owned(),
            lock_delay_ns: parse_lock_delay(&json)?.as_nanos().try_into().unwrap_or(u64::MAX),
            behavior,
            ttl: text_field(&json, "TTL")?.to_owned(),
            checks_node,
            node_checks,
            service_checks,
            owner: None,
        };
        record.lifetime()?;
        Ok(record)
    }

    /// Returns how long the session lasts without a renewal: twice its TTL, as in Consul. Patroni
    /// relies on the doubling, and requests half the TTL it needs.
    pub fn lifetime(&self) -> Result<Option<Duration>> {
        if self.ttl.is_empty() {
            return Ok(None);
        }
        match parse_duration(&self.ttl) {
            Some(ttl) if ttl.is_zero() => Ok(None),
            Some(ttl) if (TTL_MIN..=TTL_MAX).contains(&ttl) => Ok(Some(2 * ttl)),
            Some(ttl) => Err(Error::Rejected(format!(
                "Invalid Session TTL '{}', must be between [10s=24h0m0s]",
                ttl.as_nanos()
            ))),
            None => {
                Err(Error::Rejected(format!("Session TTL '{}' invalid", self.ttl.escape_debug())))
            }
        }
    }

    /// Returns the IDs of the catalog checks whose failure ends the session.
    pub fn checks(&self) -> impl Iterator<Item = &str> {
        self.node_checks.iter().chain(&self.service_checks).map(String::as_str)
    }

    /// Refuses the session unless its node and its checks exist, and no check is critical.
    pub fn check_node(&self, node: Option<&Node>) -> Result<()> {
        let node = node.ok_or_else(|| Error::Rejected("Missing node registration".into()))?;
        self.checks().try_for_each(|id| {
            let name = id.escape_debug();
            match node.checks.get(id).map(|check| check.status) {
                None => Err(Error::Rejected(format!("Missing check '{name}' registration"))),
                Some(Status::Critical) => {
                    Err(Error::Rejected(format!("Check '{name}' is in critical state")))
                }
                Some(_) => Ok(()),
            }
        })
    }

    /// Returns the lock delay that applies.
    pub fn lock_delay(&self) -> Duration {
        Duration::from_nanos(self.lock_delay_ns).min(LOCK_DELAY_MAX)
    }
}

fn parse_lock_delay(json: &Value) -> Result<Duration> {
    let delay = match field(json, "LockDelay") {
        None | Some(Value::Null) => Some(DEFAULT_LOCK_DELAY),
        Some(Value::String(text)) => parse_duration(text),
        Some(number) => number.as_u64().map(|number| match number {
            0..LOCK_DELAY_SECONDS_BELOW => Duration::from_secs(number),
            _ => Duration::from_nanos(number),
        }),
    };
    delay.ok_or_else(|| Error::BadRequest("Request decode failed: invalid LockDelay".into()))
}

/// Returns the IDs of the session's node checks and those of its service checks.
fn parse_checks(json: &Value) -> Result<(Vec<String>, Vec<String>)> {
    let mut node_checks = Vec::new();
    // As in Consul, only `NodeChecks` or an empty `Checks` replaces the default.
    let is_emptied = field(json, "Checks").is_some() && list(json, "Checks")?.is_empty();
    if !is_emptied && field(json, "NodeChecks").is_none() {
        node_checks.push(NODE_CHECK.to_owned());
    }
    for id in list(json, "Checks")?.iter().chain(list(json, "NodeChecks")?) {
        let id = id.as_str().ok_or_else(|| invalid_field("Checks"))?.to_owned();
        if !node_checks.contains(&id) {
            node_checks.push(id);
        }
    }
    let ids =
        list(json, "ServiceChecks")?.iter().map(|check| text_field(check, "ID").map(str::to_owned));
    Ok((node_checks, ids.collect::<Result<_>>()?))
}

/// A stored session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Session {
    pub id: String,
    pub record: SessionRecord,
    pub index: u64,
    /// The lease of its TTL, or 0.
    pub ttl_lease: i64,
    /// Whether both its TTL lease and its node check are still valid. A dead session remains until
    /// its locks are released.
    pub is_alive: bool,
}

/// Splits a session's key into its ID and its last segment.
fn split_key(pair: &KeyValue) -> Option<(&str, &str)> {
    str::from_utf8(&pair.key).ok()?.strip_prefix(CONSUL_SESSIONS)?.split_once('/')
}

/// Groups sorted pairs by session.
fn group(pairs: &[KeyValue]) -> impl Iterator<Item = &[KeyValue]> {
    pairs.chunk_by(|a, b| split_key(a).map(|key| key.0) == split_key(b).map(|key| key.0))
}

fn part<'a>(pairs: &'a [KeyValue], name: &str) -> Option<&'a KeyValue> {
    pairs.iter().find(|pair| split_key(pair).is_some_and(|key| key.1 == name))
}

fn is_alive(pairs: &[KeyValue]) -> bool {
    part(pairs, TTL).is_some() && part(pairs, NODE).is_some()
}

/// Decodes the sessions in a range of their keys.
pub fn decode(pairs: &[KeyValue]) -> Result<Vec<Session>> {
    let mut sessions = Vec::new();
    for pairs in group(pairs) {
        let Some(stored) = part(pairs, RECORD) else { continue };
        let corrupt = || Error::corrupt(&stored.key);
        sessions.push(Session {
            id: split_key(stored).ok_or_else(corrupt)?.0.to_owned(),
            record: synod_facts::decode(&stored.key, &stored.value).map_err(|_| corrupt())?,
            index: stored.create_revision as u64,
            ttl_lease: part(pairs, TTL).map_or(0, |pair| pair.lease),
            is_alive: is_alive(pairs),
        });
    }
    Ok(sessions)
}

/// Returns the IDs of the dead sessions. It needs no values.
pub fn dead_ids(pairs: &[KeyValue]) -> Vec<String> {
    let dead = group(pairs).filter(|pairs| !is_alive(pairs));
    dead.filter_map(|pairs| Some(split_key(pairs.first()?)?.0.to_owned())).collect()
}

/// Returns the sorted leases that a member renews to show that it passes [`NODE_CHECK`].
pub fn node_leases(pairs: &[KeyValue], member: u64) -> Vec<i64> {
    let member = member.to_string();
    let nodes = group(pairs).filter_map(|pairs| part(pairs, NODE));
    let member_nodes = nodes.filter(|pair| pair.lease != 0 && pair.value[..] == *member.as_bytes());
    let mut leases: Vec<i64> = member_nodes.map(|pair| pair.lease).collect();
    leases.sort_unstable();
    leases
}

/// Returns the transaction that creates a session. A lease of 0 never expires.
pub fn create_txn(
    id: &str,
    record: &SessionRecord,
    member: u64,
    (ttl_lease, node_lease): (i64, i64),
) -> TxnRequest {
    let writes = vec![
        put(session_key(id, NODE), member.to_string(), node_lease),
        put(session_key(id, RECORD), serde_json::json!(record).to_string(), 0),
        put(session_key(id, TTL), "", ttl_lease),
    ];
    change_if(vec![mod_revision_eq(session_key(id, RECORD), 0)], writes)
}

/// Some of the keys that a session has acquired, at one revision.
#[derive(Default)]
pub struct HeldKeys {
    pub revision: i64,
    /// The entries that it holds.
    pub entries: Vec<Entry>,
    /// The keys that it has lost to a recursive deletion.
    pub lost: Vec<String>,
    /// Whether it has further keys.
    pub has_more: bool,
}

/// Returns the transaction that kills a session and frees `held_keys`. The last batch also removes
/// the session. `delay_lease` is the lease for the lock delay, or 0 if there is none.
pub fn end_txn(session: &Session, held_keys: &HeldKeys, delay_lease: i64) -> TxnRequest {
    let Session { id, record, .. } = session;
    let mut guards = vec![key_exists(session_key(id, RECORD))];
    let mut writes = Vec::from([NODE, TTL].map(|part| delete(single_key(session_key(id, part)))));
    for entry in &held_keys.entries {
        let key = entry_key(&entry.key);
        guards.push(mod_revision_eq(key.clone(), entry.modify_index as i64));
        writes.push(match record.behavior {
            Behavior::Delete => delete(single_key(key)),
            Behavior::Release => {
                put(key, Entry { session: String::new(), ..entry.clone() }.encode(), 0)
            }
        });
        if delay_lease != 0 {
            let delay = record.lock_delay().as_nanos().to_string();
            writes.push(put(layout::delay_key(&entry.key), delay, delay_lease));
        }
    }
    // A lost key can be acquired again before this transaction commits.
    guards.push(layout::not_written_after(layout::held_range(id), held_keys.revision));
    let keys = held_keys.entries.iter().map(|entry| &entry.key).chain(&held_keys.lost);
    writes.extend(keys.map(|key| delete(single_key(held_key(id, key)))));
    if record.behavior == Behavior::Delete && !held_keys.entries.is_empty() {
        writes.push(put(layout::key_deletion_marker(), "", 0));
    }
    if !held_keys.has_more {
        writes.push(delete(single_key(session_key(id, RECORD))));
        writes.push(put(layout::session_deletion_marker(), "", 0));
    }
    change_if(guards, writes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_state::Op;

    fn parse(body: &str) -> Result<SessionRecord> {
        SessionRecord::parse(body.as_bytes(), "n1")
    }

    fn record(body: &str) -> SessionRecord {
        parse(body).unwrap()
    }

    fn stored_pairs(id: &str, body: &str, member: u64, leases: (i64, i64)) -> Vec<KeyValue> {
        let pair = |op: Op| match op {
            Op::Put(put) => {
                KeyValue { key: put.key, value: put.value, lease: put.lease, ..KeyValue::default() }
            }
            other => panic!("{other:?}"),
        };
        create_txn(id, &record(body), member, leases).success.into_iter().map(pair).collect()
    }

    #[test]
    fn settings_have_consuls_defaults_and_ignore_case() {
        let default_record = record("");
        assert_eq!(
            (default_record.lock_delay(), default_record.lifetime()),
            (DEFAULT_LOCK_DELAY, Ok(None))
        );
        assert!(default_record.checks_node && default_record.behavior == Behavior::Release);
        let patroni = record(
            r#"{"ttl": "15.0s", "lockdelay": "0.001s", "behavior": "delete", "checks": []}"#,
        );
        assert_eq!(patroni.lifetime(), Ok(Some(Duration::from_secs(30))));
        assert_eq!(patroni.lock_delay(), Duration::from_millis(1));
        assert!(!patroni.checks_node && patroni.behavior == Behavior::Delete);
        assert!(!record(r#"{"Checks": null}"#).checks_node);
        assert!(record(r#"{"NodeChecks": ["serfHealth"]}"#).checks_node);
        assert_eq!(record(r#"{"LockDelay": 5}"#).lock_delay(), Duration::from_secs(5));
        assert_eq!(record(r#"{"LockDelay": 5000}"#).lock_delay(), Duration::from_micros(5));
        assert_eq!(record(r#"{"LockDelay": "100s"}"#).lock_delay(), LOCK_DELAY_MAX);
    }

    #[test]
    fn unsupported_settings_are_rejected() {
        for (body, status) in [
            (r#"{"Checks": [1]}"#, 400),
            (r#"{"TTL": "5s"}"#, 500),
            (r#"{"TTL": "25h"}"#, 500),
            (r#"{"Behavior": "keep"}"#, 500),
            (r#"{"TTL": 10}"#, 400),
            (r#"{"LockDelay": -1}"#, 400),
            ("[]", 400),
        ] {
            assert_eq!(parse(body).map_err(|error| error.status().as_u16()), Err(status), "{body}");
        }
    }

    #[test]
    fn only_the_local_node_check_uses_a_lease() {
        let custom_record =
            record(r#"{"Checks": ["serfHealth", "disk"], "ServiceChecks": [{"ID": "web"}]}"#);
        assert!(custom_record.checks_node && custom_record.checks().eq(["disk", "web"]));
        assert!(record(r#"{"Checks": ["disk"]}"#).checks_node);
        assert!(!record(r#"{"NodeChecks": ["disk"]}"#).checks_node);
        let other = record(r#"{"Node": "n2"}"#);
        assert!(!other.checks_node && other.checks().eq([NODE_CHECK]));
        assert!(
            other.check_node(None).is_err() && other.check_node(Some(&Node::default())).is_err()
        );
    }

    #[test]
    fn session_dies_with_either_lease() {
        let pairs =
            [stored_pairs("a", "", 1, (10, 11)), stored_pairs("b", "", 2, (20, 21))].concat();
        assert_eq!(node_leases(&pairs, 2), [21]);
        assert!(dead_ids(&pairs).is_empty());
        for expired in [20, 21] {
            let mut left = pairs.clone();
            left.retain(|pair| pair.lease != expired);
            assert_eq!(dead_ids(&left), ["b"]);
            let sessions = decode(&left).unwrap();
            assert!(sessions[0].is_alive && sessions[0].ttl_lease == 10 && !sessions[1].is_alive);
        }
    }

    #[test]
    fn ending_frees_the_keys_and_removes_the_record_last() {
        let free = Entry { key: "k".into(), lock_index: 1, modify_index: 5, ..Entry::default() };
        let entries = vec![Entry { session: "a".into(), ..free.clone() }];
        let mut held_keys = HeldKeys { revision: 8, entries, lost: Vec::new(), has_more: true };
        let session = |body| decode(&stored_pairs("a", body, 1, (0, 0))).unwrap().remove(0);
        let removal = delete(single_key(session_key("a", RECORD)));

        let txn = end_txn(&session(""), &held_keys, 7);
        assert!(txn.compare.contains(&mod_revision_eq(entry_key("k"), 5)));
        assert!(txn.compare.contains(&layout::not_written_after(layout::held_range("a"), 8)));
        assert!(txn.success.contains(&put(entry_key("k"), free.encode(), 0)));
        assert!(txn.success.contains(&put(layout::delay_key("k"), "15000000000", 7)));
        assert!(!txn.success.contains(&removal));

        held_keys.has_more = false;
        let txn = end_txn(&session(r#"{"Behavior": "delete"}"#), &held_keys, 0);
        assert!(txn.success.contains(&delete(single_key(entry_key("k")))));
        assert!(txn.success.contains(&put(layout::key_deletion_marker(), "", 0)));
        assert!(txn.success.contains(&removal));
    }
}
