//! Parses the bodies that define nodes, services and checks.

use super::{Check, HttpTarget, Labels, NodeInfo, Probe, Schedule, Service, Status, Target};
use crate::error::{Error, Result};
use crate::limits::{CHECK_INTERVAL_MIN, OUTPUT_BYTES_MAX};
use crate::request::{field, invalid_field, number_field, parse_duration, text_field};
use http::{HeaderName, HeaderValue, Method, Uri};
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// Consul's limits on `Meta`.
const META_PAIRS_MAX: usize = 64;
const META_KEY_BYTES_MAX: usize = 128;
const META_VALUE_BYTES_MAX: usize = 512;
/// The fields that select a kind of check that Synod does not run.
const UNSUPPORTED_CHECKS: [&str; 11] = [
    "Args",
    "ScriptArgs",
    "Script",
    "DockerContainerID",
    "GRPC",
    "H2PING",
    "UDP",
    "OSService",
    "AliasService",
    "AliasNode",
    "TCPUseTLS",
];

fn bad_request<T>(reason: impl Into<String>) -> Result<T> {
    Err(Error::BadRequest(reason.into()))
}

/// Returns whether a value differs from Go's zero value, which clients send for unset fields.
fn is_set(json: &Value) -> bool {
    match json {
        Value::Null => false,
        Value::Bool(value) => *value,
        Value::Number(number) => number.as_u64() != Some(0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => fields.values().any(is_set),
    }
}

/// Returns a field unless it is missing or has its zero value.
pub fn nonzero_field<'a>(json: &'a Value, name: &str) -> Option<&'a Value> {
    field(json, name).filter(|value| is_set(value))
}

fn text(json: &Value, name: &str) -> Result<String> {
    text_field(json, name).map(str::to_owned)
}

/// Returns the first of these fields that is not empty.
fn first_text(json: &Value, names: &[&str]) -> Result<String> {
    let name = names.iter().find(|name| nonzero_field(json, name).is_some());
    name.map_or(Ok(String::new()), |name| text(json, name))
}

fn number<T: TryFrom<u64>>(json: &Value, name: &str) -> Result<T> {
    number_field(json, name)?.try_into().map_err(|_| invalid_field(name))
}

pub fn flag(json: &Value, name: &str) -> Result<bool> {
    nonzero_field(json, name)
        .map_or(Ok(false), |value| value.as_bool().ok_or_else(|| invalid_field(name)))
}

/// Returns a duration in Go's notation or in nanoseconds, unless it is zero.
fn duration(json: &Value, name: &str) -> Result<Option<Duration>> {
    let parsed = match nonzero_field(json, name) {
        None => return Ok(None),
        Some(Value::String(text)) => parse_duration(text),
        Some(number) => number.as_u64().map(Duration::from_nanos),
    };
    let invalid = || invalid_field(&format!("duration in {name}"));
    Ok(Some(parsed.ok_or_else(invalid)?).filter(|time| !time.is_zero()))
}

pub fn list<'a>(json: &'a Value, name: &str) -> Result<&'a [Value]> {
    match field(json, name) {
        None | Some(Value::Null) => Ok(&[]),
        Some(Value::Array(items)) => Ok(items),
        Some(_) => Err(invalid_field(name)),
    }
}

fn strings(items: &[Value], name: &str) -> Result<Vec<String>> {
    let string = |item: &Value| item.as_str().map(str::to_owned).ok_or_else(|| invalid_field(name));
    items.iter().map(string).collect()
}

fn map<T>(
    json: &Value,
    name: &str,
    parse: impl Fn(&Value) -> Result<T>,
) -> Result<BTreeMap<String, T>> {
    match field(json, name) {
        None | Some(Value::Null) => Ok(BTreeMap::new()),
        Some(Value::Object(fields)) => {
            fields.iter().map(|(key, value)| Ok((key.clone(), parse(value)?))).collect()
        }
        Some(_) => Err(invalid_field(name)),
    }
}

fn labels(json: &Value, name: &str) -> Result<Labels> {
    map(json, name, |value| value.as_str().map(str::to_owned).ok_or_else(|| invalid_field(name)))
}

fn meta(json: &Value, name: &str) -> Result<Labels> {
    let meta = labels(json, name)?;
    if meta.len() > META_PAIRS_MAX {
        return bad_request(format!("Invalid {name}: more than {META_PAIRS_MAX} key/value pairs"));
    }
    for (key, value) in &meta {
        let is_plain = key.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'_' || c == b'-');
        if !is_plain || !(1..=META_KEY_BYTES_MAX).contains(&key.len()) {
            return bad_request(format!(
                "Invalid {name}: key {key:?} must have 1 to {META_KEY_BYTES_MAX} letters, digits, - and _"
            ));
        }
        if value.len() > META_VALUE_BYTES_MAX {
            return bad_request(format!(
                "Invalid {name}: the value of {key:?} has more than {META_VALUE_BYTES_MAX} bytes"
            ));
        }
    }
    Ok(meta)
}

/// Refuses a body that names a namespace or partition.
pub fn check_scope(json: &Value) -> Result<()> {
    for scope in ["Namespace", "Partition"] {
        if !["", "default"].contains(&text_field(json, scope)?) {
            return Err(Error::NotImplemented("namespaces and admin partitions".into()));
        }
    }
    Ok(())
}

/// Truncates a check's output to the size limit.
pub fn truncate_output(mut output: String) -> String {
    let end = (0..=OUTPUT_BYTES_MAX).rev().find(|end| output.is_char_boundary(*end));
    output.truncate(end.unwrap_or(0));
    output
}

/// Parses the node's fields in the body of `catalog/register`.
pub fn node_info(json: &Value) -> Result<NodeInfo> {
    Ok(NodeInfo {
        id: text(json, "ID")?,
        address: text(json, "Address")?,
        tagged_addresses: labels(json, "TaggedAddresses")?,
        meta: meta(json, "NodeMeta")?,
        ..NodeInfo::default()
    })
}

/// Parses a service whose name is in the field `name_field`.
pub fn service(json: &Value, name_field: &str) -> Result<Service> {
    check_scope(json)?;
    // An empty `SidecarService` asks for a sidecar with the defaults.
    let sidecar = field(json, "Connect").and_then(|connect| field(connect, "SidecarService"));
    if nonzero_field(json, "Kind").or(nonzero_field(json, "Connect")).is_some()
        || sidecar.is_some_and(Value::is_object)
    {
        return Err(Error::NotImplemented("the service mesh".into()));
    }
    if nonzero_field(json, "SocketPath").is_some() || nonzero_field(json, "Ports").is_some() {
        return Err(Error::NotImplemented("services with SocketPath or Ports".into()));
    }
    let name = text(json, name_field)?;
    let address = text(json, "Address")?;
    if name.is_empty() {
        return bad_request("Missing service name");
    }
    if ["0.0.0.0", "::", "[::]"].contains(&address.as_str()) {
        return bad_request("Invalid service address");
    }
    let (passing_weight, warning_weight) = match nonzero_field(json, "Weights") {
        Some(weights) => (number(weights, "Passing")?, number(weights, "Warning")?),
        None => (1_u16, 1_u16),
    };
    if passing_weight == 0 {
        return bad_request("Invalid Weights: Passing must be greater than 0");
    }
    let host_port = |json: &Value| Ok((text(json, "Address")?, number::<u16>(json, "Port")?));
    Ok(Service {
        id: first_text(json, &["ID", name_field])?,
        tags: strings(list(json, "Tags")?, "Tags")?,
        port: number(json, "Port")?,
        tagged_addresses: map(json, "TaggedAddresses", host_port)?,
        meta: meta(json, "Meta")?,
        passing_weight: passing_weight.into(),
        warning_weight: warning_weight.into(),
        locality: labels(json, "Locality")?,
        enable_tag_override: flag(json, "EnableTagOverride")?,
        name,
        address,
        ..Service::default()
    })
}

/// Returns the checks in the fields `Check` and `Checks`.
pub fn checks_in(json: &Value) -> Result<Vec<&Value>> {
    let definitions = field(json, "Check").into_iter().chain(list(json, "Checks")?);
    Ok(definitions.filter(|check| is_set(check)).collect())
}

/// Parses the body of `agent/service/register`.
pub fn agent_service(json: &Value) -> Result<(Service, Vec<Check>)> {
    let mut service = service(json, "Name")?;
    if let Ok(ip) = service.address.parse::<IpAddr>() {
        let family = if ip.is_ipv4() { "ipv4" } else { "ipv6" };
        for network in ["lan", "wan"] {
            let endpoint = (service.address.clone(), service.port);
            service.tagged_addresses.entry(format!("{network}_{family}")).or_insert(endpoint);
        }
    }
    let given = checks_in(json)?;
    let mut checks = Vec::new();
    for (position, json) in given.iter().enumerate() {
        let mut check = Check { service: service.id.clone(), ..scheduled_check(json)? };
        if check.id.is_empty() {
            let suffix = if given.len() > 1 { format!(":{}", position + 1) } else { String::new() };
            check.id = format!("service:{}{suffix}", service.id);
        }
        if check.name.is_empty() {
            check.name = format!("Service '{}' check", service.name);
        }
        checks.push(check);
    }
    Ok((service, checks))
}

/// Parses the body of `agent/check/register`.
pub fn agent_check(json: &Value) -> Result<Check> {
    if text_field(json, "Name")?.is_empty() {
        return bad_request("Missing check name");
    }
    Ok(Check { id: first_text(json, &["CheckID", "ID", "Name"])?, ..scheduled_check(json)? })
}

/// Parses a check in the body of `catalog/register`. No agent runs it.
pub fn catalog_check(json: &Value) -> Result<Check> {
    let check = Check {
        id: first_text(json, &["CheckID", "Name"])?,
        output: truncate_output(text(json, "Output")?),
        kind: text(json, "Type")?,
        definition: field(json, "Definition").cloned().unwrap_or_default(),
        ..common_check(json)?
    };
    if check.id.is_empty() { bad_request("Missing check name") } else { Ok(check) }
}

pub fn status(text: &str) -> Result<Status> {
    Status::parse(text).ok_or_else(|| Error::BadRequest(format!("Invalid check status: {text:?}")))
}

fn common_check(json: &Value) -> Result<Check> {
    check_scope(json)?;
    let status_text = text_field(json, "Status")?;
    Ok(Check {
        id: first_text(json, &["CheckID", "ID"])?,
        name: text(json, "Name")?,
        notes: text(json, "Notes")?,
        service: text(json, "ServiceID")?,
        status: if status_text.is_empty() { Status::Critical } else { status(status_text)? },
        ..Check::default()
    })
}

fn scheduled_check(json: &Value) -> Result<Check> {
    if let Some(name) = UNSUPPORTED_CHECKS.iter().find(|name| nonzero_field(json, name).is_some()) {
        return Err(Error::NotImplemented(format!("checks with {name}")));
    }
    let url = text(json, "HTTP")?;
    let tcp = text(json, "TCP")?;
    let ttl = duration(json, "TTL")?;
    let interval = duration(json, "Interval")?;
    let (kind, schedule) = match (url.is_empty() && tcp.is_empty(), ttl, interval) {
        (true, Some(ttl), _) => ("ttl", Schedule::Ttl(ttl)),
        (true, None, _) => return bad_request("Invalid check: TTL must be > 0 for TTL checks"),
        (false, Some(_), _) => {
            return bad_request("Invalid check: TTL cannot be combined with HTTP or TCP");
        }
        (false, None, None) => {
            return bad_request("Invalid check: Interval must be > 0 for HTTP and TCP");
        }
        (false, None, Some(interval)) if url.is_empty() => {
            ("tcp", probe(json, Target::Tcp(tcp), interval)?)
        }
        (false, None, Some(interval)) => {
            ("http", probe(json, Target::Http(http_target(json, url)?), interval)?)
        }
    };
    Ok(Check {
        kind: kind.into(),
        schedule: Some(schedule),
        deregister_after: duration(json, "DeregisterCriticalServiceAfter")?,
        ..common_check(json)?
    })
}

fn probe(json: &Value, target: Target, interval: Duration) -> Result<Schedule> {
    let failures_before_critical: u32 = number(json, "FailuresBeforeCritical")?;
    let failures_before_warning = match number::<u32>(json, "FailuresBeforeWarning")? {
        0 => failures_before_critical,
        given if given <= failures_before_critical => given,
        _ => {
            return bad_request(
                "Invalid check: FailuresBeforeWarning exceeds FailuresBeforeCritical",
            );
        }
    };
    Ok(Schedule::Probe(Box::new(Probe {
        target,
        interval: interval.max(CHECK_INTERVAL_MIN),
        timeout: duration(json, "Timeout")?.unwrap_or(DEFAULT_TIMEOUT),
        successes_before_passing: number(json, "SuccessBeforePassing")?,
        failures_before_warning,
        failures_before_critical,
    })))
}

fn http_target(json: &Value, url: String) -> Result<HttpTarget> {
    let is_http = |uri: Uri| matches!(uri.scheme_str(), Some("http" | "https"));
    if !url.parse::<Uri>().is_ok_and(is_http) {
        return bad_request("Invalid check: HTTP must be an http:// or https:// URL");
    }
    let method = Some(text(json, "Method")?).filter(|method| !method.is_empty());
    let method = method.unwrap_or_else(|| "GET".into());
    method.parse::<Method>().map_err(|_| invalid_field("Method"))?;
    let values = |value: &Value| match value {
        Value::Array(items) => strings(items, "Header"),
        _ => Err(invalid_field("Header")),
    };
    let mut headers = Vec::new();
    for (name, values) in map(json, "Header", values)? {
        for value in values {
            if name.parse::<HeaderName>().is_err() || value.parse::<HeaderValue>().is_err() {
                return Err(invalid_field("Header"));
            }
            headers.push((name.clone(), value));
        }
    }
    Ok(HttpTarget {
        url,
        method,
        headers,
        body: text(json, "Body")?,
        tls_server_name: text(json, "TLSServerName")?,
        tls_skip_verify: flag(json, "TLSSkipVerify")?,
        disable_redirects: flag(json, "DisableRedirects")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn services_and_their_checks_have_consuls_defaults() {
        let json = json!({"name": "web", "address": "10.0.0.7", "port": 80, "Connect": {}, "Check": {},
            "checks": [{"ttl": "5s"}, {"TCP": "a:1", "Interval": 5, "check_id": "own"}]});
        let (service, checks) = agent_service(&json).unwrap();
        assert_eq!((service.id.as_str(), service.passing_weight), ("web", 1));
        assert_eq!(service.tagged_addresses["lan_ipv4"], ("10.0.0.7".into(), 80));
        assert_eq!([&checks[0].id, &checks[1].id], ["service:web:1", "own"]);
        assert_eq!((&*checks[0].name, checks[0].status), ("Service 'web' check", Status::Critical));
        let Some(Schedule::Probe(probe)) = &checks[1].schedule else { panic!("{checks:?}") };
        assert_eq!((probe.interval, probe.timeout), (CHECK_INTERVAL_MIN, DEFAULT_TIMEOUT));
    }

    #[test]
    fn unsupported_definitions_are_rejected() {
        for (name, value, status) in [
            ("Name", json!(""), 400),
            ("Port", json!(65_536), 400),
            ("Meta", json!({"a b": ""}), 400),
            ("Weights", json!({"Warning": 1}), 400),
            ("Kind", json!("connect-proxy"), 501),
            ("Connect", json!({"Native": true}), 501),
            ("Connect", json!({"SidecarService": {}}), 501),
            ("Check", json!({"Args": ["true"], "Interval": "1s"}), 501),
            ("Check", json!({"HTTP": "http://a"}), 400),
            ("Check", json!({"HTTP": "file:///a", "Interval": "1s"}), 400),
            ("Check", json!({"HTTP": "http://a", "Interval": "1s", "Header": {"a": ["\n"]}}), 400),
            ("Check", json!({"TTL": "1s", "Status": "fine"}), 400),
        ] {
            let mut json = json!({"Name": "a"});
            json[name] = value;
            let refused = agent_service(&json).err().map(|error| error.status().as_u16());
            assert_eq!(refused, Some(status), "{json}");
        }
    }

    #[test]
    fn output_is_truncated_at_a_char_boundary() {
        assert_eq!(truncate_output("short".into()), "short");
        assert_eq!(truncate_output("€".repeat(OUTPUT_BYTES_MAX)).len(), OUTPUT_BYTES_MAX / 3 * 3);
    }
}
