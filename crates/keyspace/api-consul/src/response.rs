//! Renders answers in Consul's formats.

use crate::catalog::NODE_CHECK;
use crate::error::{Error, Result};
use crate::kv::{Failure, TxnOutcome, fold_keys};
use crate::layout::{Entry, key_name};
use crate::request::View;
use crate::session::Session;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::header::{CONTENT_SECURITY_POLICY, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, StatusCode};
use serde_json::{Value, json};
use synod_http::{Body, respond};
use synod_kv_state::KeyValue;

pub type Response = http::Response<Body>;

pub fn json_response(status: StatusCode, body: &Value) -> Response {
    respond(status, "application/json", body.to_string())
}

pub fn ok(body: &Value) -> Response {
    json_response(StatusCode::OK, body)
}

/// Builds a plain-text response that a browser never executes, even if it has user-supplied
/// content.
pub fn text(status: StatusCode, body: impl Into<Body>) -> Response {
    let mut response = respond(status, "text/plain; charset=utf-8", body);
    let headers = response.headers_mut();
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    response
}

fn entry_json(entry: &Entry) -> Value {
    let value = (!entry.value.is_empty()).then(|| BASE64_STANDARD.encode(&entry.value));
    let mut json = json!({
        "Key": entry.key,
        "Value": value,
        "Flags": entry.flags,
        "LockIndex": entry.lock_index,
        "CreateIndex": entry.create_index,
        "ModifyIndex": entry.modify_index,
    });
    if !entry.session.is_empty() {
        json["Session"] = json!(entry.session);
    }
    json
}

/// Renders the pairs that a read of `key` has found.
pub fn entries(key: &str, view: &View, pairs: &[KeyValue]) -> Result<Response> {
    Ok(match (view, pairs) {
        // Consul lists the root even if it is empty.
        (View::Keys(separator), _) if !pairs.is_empty() || key.is_empty() => {
            let names = pairs.iter().filter_map(|pair| key_name(&pair.key));
            ok(&json!(fold_keys(names, key, separator)))
        }
        (_, []) => text(StatusCode::NOT_FOUND, Body::empty()),
        (View::Raw, [pair, ..]) => text(StatusCode::OK, Entry::decode(pair)?.value),
        _ => {
            let entries =
                pairs.iter().map(|pair| Entry::decode(pair).map(|entry| entry_json(&entry)));
            ok(&Value::Array(entries.collect::<Result<_>>()?))
        }
    })
}

/// Renders the outcome of a put or a deletion.
pub fn write_outcome(outcome: TxnOutcome) -> Result<Response> {
    match outcome.failures.into_iter().next() {
        None => Ok(ok(&json!(true))),
        Some((_, Failure::Condition(_))) => Ok(ok(&json!(false))),
        Some((_, Failure::Invalid(reason))) => Err(Error::Rejected(reason)),
    }
}

pub fn txn_outcome(outcome: &TxnOutcome) -> Response {
    if outcome.failures.is_empty() {
        let results = outcome.results.iter().map(|entry| json!({"KV": entry_json(entry)}));
        return ok(&json!({"Results": results.collect::<Value>(), "Errors": null}));
    }
    let errors = outcome.failures.iter().map(|(position, failure)| {
        let (Failure::Condition(reason) | Failure::Invalid(reason)) = failure;
        json!({"OpIndex": position, "What": reason})
    });
    let body = json!({"Results": null, "Errors": errors.collect::<Value>()});
    json_response(StatusCode::CONFLICT, &body)
}

pub fn sessions(sessions: &[Session]) -> Response {
    let render = |Session { id, record, index, .. }: &Session| {
        let node_check = record.checks_node.then_some(NODE_CHECK);
        let checks: Value =
            node_check.into_iter().chain(record.node_checks.iter().map(String::as_str)).collect();
        let service_checks =
            record.service_checks.iter().map(|id| json!({"ID": id, "Namespace": ""}));
        let service_checks =
            (!record.service_checks.is_empty()).then(|| service_checks.collect::<Value>());
        json!({
            "ID": id,
            "Name": record.name,
            "Node": record.node,
            "LockDelay": record.lock_delay_ns,
            "Behavior": record.behavior,
            "TTL": record.ttl,
            "NodeChecks": checks,
            "ServiceChecks": service_checks,
            "CreateIndex": index,
            "ModifyIndex": index,
        })
    };
    ok(&sessions.iter().map(render).collect::<Value>())
}
