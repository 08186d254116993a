//! Parses requests into calls.

use crate::catalog::definition::check_scope;
use crate::catalog::query::Query;
use crate::catalog::route::{Write, parse_read, parse_write};
use crate::error::{Error, Result};
use crate::kv::{KvOp, Verb};
use crate::limits::{
    CATALOG_BODY_BYTES_MAX, KEY_BYTES_MAX, SESSION_BYTES_MAX, TXN_BYTES_MAX, TXN_OPS_MAX,
    VALUE_BYTES_MAX, WAIT_MAX,
};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{HeaderMap, Uri};
use serde_json::Value;
use std::time::Duration;

/// The name of the only datacenter, which is Consul's default.
pub const DATACENTER: &str = "dc1";
pub const DEFAULT_WAIT: Duration = Duration::from_secs(300);
/// How much of an unknown path is reported and logged.
const ENDPOINT_CHARS_MAX: usize = 64;

/// How a read is served.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReadOptions {
    /// Whether this node may answer without asking a majority.
    pub is_stale: bool,
    /// The index after which a change is awaited, or 0 to answer at once.
    pub index: u64,
    pub wait: Duration,
}

/// The form in which keys are returned.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum View {
    Entry,
    /// One entry's value.
    Raw,
    /// All entries with the prefix.
    Tree,
    /// The keys with the prefix, each truncated after this separator.
    Keys(String),
}

/// The sessions that a read selects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SessionFilter {
    All,
    Id(String),
    Node(String),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Call {
    Read(String, View, ReadOptions),
    /// A put or a deletion. The request's body is the operation's value.
    Write(KvOp),
    Txn(ReadOptions),
    CreateSession,
    RenewSession(String),
    DestroySession(String),
    ReadSessions(SessionFilter, ReadOptions),
    Leader,
    Peers,
    AgentSelf,
    ReadCatalog(Query, ReadOptions),
    WriteCatalog(Write),
}

impl Call {
    /// Returns the call's name in metrics and in the audit log.
    pub fn name(&self) -> &'static str {
        match self {
            Call::Read(..) => "kv/get",
            Call::Write(KvOp { verb: Verb::Lock(_), .. }) => "kv/acquire",
            Call::Write(KvOp { verb: Verb::Unlock(_), .. }) => "kv/release",
            Call::Write(KvOp { verb: Verb::Set | Verb::Cas(_), .. }) => "kv/put",
            Call::Write(_) => "kv/delete",
            Call::Txn(_) => "txn",
            Call::CreateSession => "session/create",
            Call::RenewSession(_) => "session/renew",
            Call::DestroySession(_) => "session/destroy",
            Call::ReadSessions(..) => "session/get",
            Call::Leader => "status/leader",
            Call::Peers => "status/peers",
            Call::AgentSelf => "agent/self",
            Call::ReadCatalog(query, _) => query.view.name(),
            Call::WriteCatalog(write) => write.name(),
        }
    }

    pub fn body_bytes_max(&self) -> usize {
        match self {
            Call::Write(_) => VALUE_BYTES_MAX,
            Call::Txn(_) => TXN_BYTES_MAX,
            Call::WriteCatalog(_) => CATALOG_BODY_BYTES_MAX,
            _ => SESSION_BYTES_MAX,
        }
    }
}

/// A query string. Consul treats a flag as set whatever its value.
pub struct Params(Vec<(String, String)>);

impl Params {
    pub fn from_uri(uri: &Uri) -> Params {
        let query = uri.query().unwrap_or_default();
        Params(form_urlencoded::parse(query.as_bytes()).into_owned().collect())
    }

    /// Returns all values of a parameter.
    pub fn get_all(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|(key, _)| key == name)
    }

    /// Returns whether a boolean flag is on, for the few flags whose value matters.
    pub fn is_true(&self, name: &'static str) -> bool {
        let is_off =
            |value: &str| ["false", "f", "0"].contains(&value.to_ascii_lowercase().as_str());
        self.get_all(name).next().is_some_and(|value| !is_off(value))
    }

    pub fn text(&self, name: &'static str) -> &str {
        self.get_all(name).next().unwrap_or_default()
    }

    pub fn number(&self, name: &'static str) -> Result<u64> {
        let Some(text) = self.get_all(name).next() else { return Ok(0) };
        text.parse().map_err(|_| Error::BadRequest(format!("Invalid {name}")))
    }

    fn at_most_one(&self, names: &[&str]) -> Result<()> {
        if names.iter().filter(|name| self.contains(name)).count() > 1 {
            return Err(Error::BadRequest(format!("Conflicting flags: {}", names.join(", "))));
        }
        Ok(())
    }

    /// Rejects unsupported scope parameters, which would change the answer if they were honored.
    fn check_scope(&self) -> Result<()> {
        check_datacenter(self.text("dc"))?;
        for (name, only, feature) in [
            ("ns", "default", "namespaces"),
            ("partition", "default", "admin partitions"),
            ("peer", "", "cluster peering"),
        ] {
            if !["", only].contains(&self.text(name)) {
                return Err(Error::NotImplemented(feature.into()));
            }
        }
        Ok(())
    }

    fn read_options(&self) -> Result<ReadOptions> {
        self.at_most_one(&["stale", "consistent"])?;
        let wait = match self.text("wait") {
            "" => Duration::ZERO,
            text => {
                parse_duration(text).ok_or_else(|| Error::BadRequest("Invalid wait time".into()))?
            }
        };
        Ok(ReadOptions {
            // A linearizable read meets every bound on staleness.
            is_stale: self.contains("stale") && !self.contains("max_stale"),
            index: if self.text("index").is_empty() { 0 } else { self.number("index")? },
            wait: if wait.is_zero() { DEFAULT_WAIT } else { wait.min(WAIT_MAX) },
        })
    }
}

/// Refuses another datacenter with the status and message that Consul's clients expect.
pub fn check_datacenter(name: &str) -> Result<()> {
    if !name.is_empty() && name != DATACENTER {
        return Err(Error::Rejected(format!(
            "No path to datacenter: the only datacenter is {DATACENTER}"
        )));
    }
    Ok(())
}

/// Returns a request's token: from `?token=`, `X-Consul-Token` or `Authorization: Bearer`.
pub fn token(uri: &Uri, headers: &HeaderMap) -> Option<String> {
    let header = |name: &str| str::from_utf8(headers.get(name)?.as_bytes()).ok();
    let bearer = header(AUTHORIZATION.as_str())
        .and_then(|value| value.split_once(' '))
        .and_then(|(scheme, token)| scheme.eq_ignore_ascii_case("bearer").then_some(token.trim()));
    let params = Params::from_uri(uri);
    let tokens = [Some(params.text("token")), header("x-consul-token"), bearer];
    tokens.into_iter().flatten().find(|token| !token.is_empty()).map(str::to_owned)
}

pub fn parse_call(method: &str, uri: &Uri) -> Result<Call> {
    let path = percent_encoding::percent_decode_str(uri.path())
        .decode_utf8()
        .map_err(|_| Error::BadRequest("the path is not UTF-8".into()))?;
    let params = Params::from_uri(uri);
    params.check_scope()?;
    let takes_filter =
        ["/v1/catalog/", "/v1/health/", "/v1/agent/"].iter().any(|api| path.starts_with(api));
    if !takes_filter && !params.text("filter").is_empty() {
        return Err(Error::NotImplemented("filter expressions on keys and sessions".into()));
    }
    if let Some(key) = path.strip_prefix("/v1/kv/") {
        return parse_kv_call(method, key, &params);
    }
    let sessions =
        |filter| params.read_options().map(|options| Call::ReadSessions(filter, options));
    let segments: Vec<&str> = path.split('/').skip(1).collect();
    let (allowed, call) = match segments[..] {
        ["v1", "txn"] => ("PUT", Call::Txn(params.read_options()?)),
        ["v1", "session", "create"] => ("PUT", Call::CreateSession),
        ["v1", "session", "renew" | "destroy" | "info", ""] => {
            return Err(Error::BadRequest("Missing session".into()));
        }
        ["v1", "session", "renew", id] => ("PUT", Call::RenewSession(id.into())),
        ["v1", "session", "destroy", id] => ("PUT", Call::DestroySession(id.into())),
        ["v1", "session", "info", id] => ("GET", sessions(SessionFilter::Id(id.into()))?),
        ["v1", "session", "node", node] => ("GET", sessions(SessionFilter::Node(node.into()))?),
        ["v1", "session", "list"] => ("GET", sessions(SessionFilter::All)?),
        ["v1", "status", "leader"] => ("GET", Call::Leader),
        ["v1", "status", "peers"] => ("GET", Call::Peers),
        ["v1", "agent", "self"] => ("GET", Call::AgentSelf),
        _ => {
            if let ["v1", below @ ..] = &segments[..]
                && let Some(call) = parse_catalog_call(method, below, &params)?
            {
                return Ok(call);
            }
            // Later segments can be secrets, such as the IDs of tokens.
            let endpoint = segments[..segments.len().min(3)].join("/");
            let endpoint: String = endpoint.escape_debug().take(ENDPOINT_CHARS_MAX).collect();
            return Err(Error::NotImplemented(format!("/{endpoint}")));
        }
    };
    if method == allowed { Ok(call) } else { Err(Error::Method(method.into())) }
}

fn parse_catalog_call(method: &str, segments: &[&str], params: &Params) -> Result<Option<Call>> {
    match (method, parse_read(segments, params), parse_write(segments, params)) {
        (_, Ok(None), Ok(None)) => Ok(None),
        ("GET", Ok(Some(query)), _) => Ok(Some(Call::ReadCatalog(query, params.read_options()?))),
        ("PUT", _, Ok(Some(write))) => Ok(Some(Call::WriteCatalog(write))),
        ("GET", Err(reason), _) | ("PUT", _, Err(reason)) => Err(reason),
        _ => Err(Error::Method(method.into())),
    }
}

fn parse_kv_call(method: &str, key: &str, params: &Params) -> Result<Call> {
    check_key(key)?;
    let is_tree = match method {
        "GET" => params.contains("recurse") || params.contains("keys"),
        "DELETE" => params.contains("recurse"),
        "PUT" => false,
        _ => return Err(Error::Method(method.into())),
    };
    if key.is_empty() && !is_tree {
        return Err(Error::BadRequest("Missing key name".into()));
    }
    if method == "GET" {
        let separator = if params.contains("separator") { "separator" } else { "seperator" };
        let view = match is_tree {
            true if params.contains("keys") => View::Keys(params.text(separator).into()),
            true => View::Tree,
            false if params.contains("raw") => View::Raw,
            false => View::Entry,
        };
        return Ok(Call::Read(key.into(), view, params.read_options()?));
    }
    let is_put = method == "PUT";
    let exclusive: &[&str] =
        if is_put { &["cas", "acquire", "release"] } else { &["cas", "recurse"] };
    params.at_most_one(exclusive)?;
    let verb = match is_put {
        true if params.contains("cas") => Verb::Cas(params.number("cas")?),
        true if params.contains("acquire") => Verb::Lock(params.text("acquire").into()),
        true if params.contains("release") => Verb::Unlock(params.text("release").into()),
        true => Verb::Set,
        false if params.contains("cas") => Verb::DeleteCas(params.number("cas")?),
        false if is_tree => Verb::DeleteTree,
        false => Verb::Delete,
    };
    let flags = params.number("flags")?;
    Ok(Call::Write(KvOp { verb, key: key.into(), value: Bytes::new(), flags }))
}

fn check_key(key: &str) -> Result<()> {
    if key.len() > KEY_BYTES_MAX {
        return Err(Error::TooLarge("the key", KEY_BYTES_MAX, "bytes"));
    }
    Ok(())
}

/// Parses the body of a transaction.
pub fn parse_txn(body: &[u8]) -> Result<Vec<KvOp>> {
    let items = match parse_json(body)? {
        Value::Array(items) => items,
        Value::Null => Vec::new(),
        _ => return Err(invalid_field("list of operations")),
    };
    if items.len() > TXN_OPS_MAX {
        return Err(Error::TooLarge("the transaction", TXN_OPS_MAX, "operations"));
    }
    items.iter().map(parse_txn_op).collect()
}

fn parse_txn_op(item: &Value) -> Result<KvOp> {
    let Some(json) = field(item, "KV").filter(|json| json.is_object()) else {
        return Err(Error::NotImplemented("operations other than KV in transactions".into()));
    };
    check_scope(json)?;
    let index = number_field(json, "Index")?;
    let session = text_field(json, "Session")?;
    let verb = match text_field(json, "Verb")? {
        "set" => Verb::Set,
        "cas" => Verb::Cas(index),
        "lock" => Verb::Lock(session.into()),
        "unlock" => Verb::Unlock(session.into()),
        "get" => Verb::Get,
        "get-or-empty" => Verb::GetOrEmpty,
        "get-tree" => Verb::GetTree,
        "check-index" => Verb::CheckIndex(index),
        "check-session" => Verb::CheckSession(session.into()),
        "check-not-exists" => Verb::CheckNotExists,
        "delete" => Verb::Delete,
        "delete-cas" => Verb::DeleteCas(index),
        "delete-tree" => Verb::DeleteTree,
        other => return Err(Error::BadRequest(format!("unknown KV verb {other:?}"))),
    };
    let key = text_field(json, "Key")?;
    check_key(key)?;
    let value =
        BASE64_STANDARD.decode(text_field(json, "Value")?).map_err(|_| invalid_field("Value"))?;
    if value.len() > VALUE_BYTES_MAX {
        return Err(Error::TooLarge("the value", VALUE_BYTES_MAX, "bytes"));
    }
    Ok(KvOp { verb, key: key.into(), value: value.into(), flags: number_field(json, "Flags")? })
}

pub fn parse_json(body: &[u8]) -> Result<Value> {
    serde_json::from_slice(body)
        .map_err(|reason| Error::BadRequest(format!("Request decode failed: {reason}")))
}

pub fn invalid_field(name: &str) -> Error {
    Error::BadRequest(format!("Request decode failed: invalid {name}"))
}

/// Returns an object's field. Like Consul, it ignores case and underscores.
pub fn field<'a>(json: &'a Value, name: &str) -> Option<&'a Value> {
    let is_named = |key: &str| {
        let letters = key.bytes().filter(|c| *c != b'_').map(|c| c.to_ascii_lowercase());
        letters.eq(name.bytes().map(|c| c.to_ascii_lowercase()))
    };
    json.as_object()?.iter().find(|(key, _)| is_named(key)).map(|(_, value)| value)
}

/// Returns a string field. One that is missing or `null` is empty.
pub fn text_field<'a>(json: &'a Value, name: &str) -> Result<&'a str> {
    match field(json, name) {
        None | Some(Value::Null) => Ok(""),
        Some(value) => value.as_str().ok_or_else(|| invalid_field(name)),
    }
}

pub fn number_field(json: &Value, name: &str) -> Result<u64> {
    match field(json, name) {
        None | Some(Value::Null) => Ok(0),
        Some(value) => value.as_u64().ok_or_else(|| invalid_field(name)),
    }
}

/// Parses a duration in Go's notation.
pub fn parse_duration(text: &str) -> Option<Duration> {
    synod_formats::parse_duration_ns(text).map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;

    fn call(method: &str, uri: &'static str) -> Result<Call> {
        parse_call(method, &Uri::from_static(uri))
    }

    #[test]
    fn reads_take_their_view_and_options() {
        let options = ReadOptions { is_stale: true, index: 7, wait: WAIT_MAX };
        assert_eq!(
            call("GET", "/v1/kv/a+b%20c?keys&seperator=/&stale&index=7&wait=1h&dc=dc1"),
            Ok(Call::Read("a+b c".into(), View::Keys("/".into()), options))
        );
        let options = ReadOptions { wait: DEFAULT_WAIT, ..ReadOptions::default() };
        let read_all = Call::Read(String::new(), View::Tree, options);
        assert_eq!(call("GET", "/v1/kv/?recurse=1&raw"), Ok(read_all));
    }

    #[test]
    fn writes_take_their_verb_from_the_parameters() {
        for (method, uri, verb) in [
            ("PUT", "/v1/kv/a?flags=18446744073709551615", Verb::Set),
            ("PUT", "/v1/kv/a?cas=0", Verb::Cas(0)),
            ("PUT", "/v1/kv/a?acquire=s", Verb::Lock("s".into())),
            ("PUT", "/v1/kv/a?release=s", Verb::Unlock("s".into())),
            ("DELETE", "/v1/kv/a", Verb::Delete),
            ("DELETE", "/v1/kv/a?cas=3", Verb::DeleteCas(3)),
            ("DELETE", "/v1/kv/?recurse", Verb::DeleteTree),
        ] {
            assert!(matches!(call(method, uri), Ok(Call::Write(op)) if op.verb == verb), "{uri}");
        }
    }

    #[test]
    fn bad_and_unsupported_requests_have_their_status() {
        for (method, uri, status) in [
            ("DELETE", "/v1/kv/", 400),
            ("DELETE", "/v1/kv/a?cas=", 400),
            ("PUT", "/v1/kv/a?cas=1&acquire=s", 400),
            ("GET", "/v1/kv/a?stale&consistent", 400),
            ("GET", "/v1/kv/a?wait=5", 400),
            ("GET", "/v1/kv/%ff", 400),
            ("POST", "/v1/kv/a", 405),
            ("GET", "/v1/session/create", 405),
            ("GET", "/v1/kv/a?dc=other", 500),
            ("GET", "/v1/kv/a?filter=x", 501),
            ("GET", "/v1/catalog/connect/web", 501),
            ("PUT", "/v1/catalog/services", 405),
            ("GET", "/v1/health/service/", 400),
            ("PUT", "/v1/agent/maintenance", 400),
            ("GET", "/", 501),
        ] {
            assert_eq!(call(method, uri).map_err(|e| e.status().as_u16()), Err(status), "{uri}");
        }
        let unknown = Error::NotImplemented("/v1/acl/token".into());
        assert_eq!(call("GET", "/v1/acl/token/secret"), Err(unknown));
    }

    #[test]
    fn transactions_are_parsed_and_bounded() {
        let body =
            br#"[{"KV": {"verb": "cas", "Key": "a", "Value": "YQ==", "Index": 4}, "Node": null}]"#;
        let op = KvOp { verb: Verb::Cas(4), key: "a".into(), value: "a".into(), flags: 0 };
        assert_eq!(parse_txn(body), Ok(vec![op]));
        assert!(matches!(parse_txn(br#"[{"Node": {}}]"#), Err(Error::NotImplemented(_))));
        let too_many_ops = format!("[{}]", ["{}"; TXN_OPS_MAX + 1].join(","));
        assert!(matches!(parse_txn(too_many_ops.as_bytes()), Err(Error::TooLarge(..))));
    }

    #[test]
    fn first_non_empty_token_wins() {
        let mut headers = HeaderMap::new();
        let empty = Uri::from_static("/?token=");
        let tokens = Uri::from_static("/?token=a%3Ab");
        assert_eq!(token(&empty, &headers), None);
        headers.insert(AUTHORIZATION, HeaderValue::from_static("Bearer one"));
        assert_eq!(token(&empty, &headers).as_deref(), Some("one"));
        headers.insert("x-consul-token", HeaderValue::from_static("two"));
        assert_eq!(token(&empty, &headers).as_deref(), Some("two"));
        assert_eq!(token(&tokens, &headers).as_deref(), Some("a:b"));
    }
}
