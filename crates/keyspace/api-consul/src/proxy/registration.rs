//! Service registration with a proxy, through Consul's agent API.

use super::{Response, json_response, not_implemented, text_response};
use crate::request::parse_duration;
use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Limited};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use synod_http::Request;
use synod_kv_coordination::HealthReport;

/// Maximum size of a registration in bytes.
const BODY_MAX: usize = 64 << 10;
/// Default check interval.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which TTL checks are tested for expiry.
const TTL_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Default service address: the proxy's own host.
const DEFAULT_ADDRESS: &str = "127.0.0.1";
const AGENT_PREFIX: &str = "/v1/agent/";
/// Fields that select unsupported check types.
const UNSUPPORTED_CHECKS: [&str; 9] = [
    "args",
    "script",
    "grpc",
    "dockercontainerid",
    "aliasservice",
    "aliasnode",
    "h2ping",
    "udp",
    "osservice",
];

/// A service instance's registration.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Registration {
    /// ID used to deregister.
    pub id: String,
    /// Service name.
    pub service: String,
    /// `HOST:PORT`.
    pub address: String,
    /// Relative load-balancing weight.
    pub weight: Option<u32>,
    /// Free-form tags.
    pub tags: Vec<String>,
    /// Version, from `Meta.version`.
    pub version: String,
    /// All of `Meta`.
    #[serde(default)]
    pub meta: BTreeMap<String, String>,
    /// Health checks, in the `--check` syntax of `synod service register`.
    pub checks: Vec<String>,
    /// Check IDs, used in TTL updates.
    pub check_ids: Vec<String>,
    /// Whether HTTP checks fail on a redirect.
    #[serde(default)]
    pub no_redirects: bool,
    /// Initial `Status` until the first report is due; critical if empty.
    #[serde(default)]
    #[serde(rename = "begins")]
    pub initial_status: String,
    /// Check interval.
    #[serde(rename = "every")]
    pub interval: Duration,
    /// Deregisters the instance after it has failed for this long.
    #[serde(rename = "gone_after")]
    pub deregister_after: Option<Duration>,
}

/// A future for the outcome of a report or registration.
pub type RegistrarFuture = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

/// Keeps instances registered and runs their health checks.
pub trait Registrar: Send + Sync {
    /// Registers an instance, replacing any with the same ID.
    fn register(&self, registration: Registration) -> Result<(), String>;
    /// Resolves when the cluster lists the instance; fails if it refuses, or takes too long.
    fn confirm(self: Arc<Self>, registration: Registration) -> RegistrarFuture;
    /// Deregisters an instance and returns whether it existed.
    fn deregister(&self, id: &str) -> Result<bool, String>;
    /// Records an instance's own health report. A healthy report with a message is a warning.
    fn report(&self, registration: &Registration, report: HealthReport) -> RegistrarFuture;
    /// Returns all registrations.
    fn registrations(&self) -> Vec<Registration>;
}

/// Returns whether a request is for the registration API.
pub(super) fn handles(request: &Request) -> bool {
    let Some(path) = request.uri().path().strip_prefix(AGENT_PREFIX) else { return false };
    let path = path.trim_end_matches('/');
    let by_id =
        ["service/deregister/", "check/pass/", "check/warn/", "check/fail/", "check/update/"];
    let is_write =
        path == "service/register" || by_id.iter().any(|prefix| path.starts_with(prefix));
    path == "services" || (is_write && request.method() == Method::PUT)
}

fn empty_ok() -> Response {
    Response::new(Bytes::new())
}

/// Handles a registration API request.
pub(super) async fn handle(registrar: Option<&Arc<dyn Registrar>>, request: Request) -> Response {
    let Some(registrar) = registrar else {
        let reason = "registration is disabled on this proxy: start it with --register DIR, or use `synod service register`";
        return text_response(StatusCode::FORBIDDEN, reason);
    };
    let (parts, body) = request.into_parts();
    let path = parts.uri.path().trim_start_matches(AGENT_PREFIX).trim_end_matches('/');
    let Ok(body) = Limited::new(body, BODY_MAX).collect().await.map(|body| body.to_bytes()) else {
        return text_response(
            StatusCode::PAYLOAD_TOO_LARGE,
            "the registration is larger than 64 KiB",
        );
    };
    let id_after = |prefix: &str| {
        let id = path.strip_prefix(prefix)?;
        Some(percent_encoding::percent_decode_str(id).decode_utf8_lossy().into_owned())
    };
    if path == "services" {
        let mut query = form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes());
        if query.any(|(name, value)| name == "filter" && !value.is_empty()) {
            return text_response(
                StatusCode::NOT_IMPLEMENTED,
                "filter expressions are not supported",
            );
        }
        return list_response(&registrar.registrations());
    }
    if path == "service/register" {
        let parsed = serde_json::from_slice(&body).map_err(|e| format!("invalid JSON: {e}"));
        return match parsed.and_then(|json: Value| parse_registration(&json)) {
            Ok(registration) => register(registrar, registration).await,
            Err(reason) => text_response(StatusCode::BAD_REQUEST, &reason),
        };
    }
    if let Some(id) = id_after("service/deregister/") {
        return match registrar.deregister(&id) {
            Ok(true) => empty_ok(),
            Ok(false) => text_response(
                StatusCode::NOT_FOUND,
                &format!("service ID {id:?} not found on this proxy"),
            ),
            Err(reason) => text_response(StatusCode::INTERNAL_SERVER_ERROR, &reason),
        };
    }
    let note = || {
        let query = parts.uri.query().unwrap_or_default();
        let note = form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "note");
        note.map_or_else(|| "reported by the service".to_owned(), |(_, note)| note.into_owned())
    };
    let status_by_prefix =
        [("check/pass/", "passing"), ("check/warn/", "warning"), ("check/fail/", "critical")];
    let by_path = status_by_prefix
        .into_iter()
        .find_map(|(prefix, status)| Some((id_after(prefix)?, parse_report(status, note()))));
    let by_body = || {
        let json: Value = serde_json::from_slice(&body).unwrap_or_default();
        let output = text(&json, "output").unwrap_or_else(note);
        Some((
            id_after("check/update/")?,
            parse_report(&text(&json, "status").unwrap_or_default(), output),
        ))
    };
    let (check, report) = match by_path.or_else(by_body) {
        Some((check, Ok(report))) => (check, report),
        Some((_, Err(reason))) => return text_response(StatusCode::BAD_REQUEST, &reason),
        None => return not_implemented(),
    };
    let found = registrar
        .registrations()
        .into_iter()
        .find(|registration| registration.check_ids.contains(&check));
    let Some(registration) = found else {
        return text_response(
            StatusCode::NOT_FOUND,
            &format!("check ID {check:?} not found on this proxy"),
        );
    };
    match registrar.report(&registration, report).await {
        Ok(()) => empty_ok(),
        Err(reason) => text_response(StatusCode::INTERNAL_SERVER_ERROR, &reason),
    }
}

/// Converts a Consul check status into a report.
fn parse_report(status: &str, reason: String) -> Result<HealthReport, String> {
    match status {
        "passing" => Ok(HealthReport { healthy: true, message: String::new() }),
        "warning" => Ok(HealthReport { healthy: true, message: reason }),
        "critical" => Ok(HealthReport { healthy: false, message: reason }),
        _ => Err(format!("invalid Status {status:?}; expected passing, warning or critical")),
    }
}

async fn register(registrar: &Arc<dyn Registrar>, registration: Registration) -> Response {
    // Repeating an identical registration keeps the current status.
    let initial_report = parse_report(&registration.initial_status, "initial status".into()).ok();
    let initial_report = initial_report.filter(|initial_report| {
        initial_report.healthy && !registrar.registrations().contains(&registration)
    });
    if let Err(reason) = registrar.register(registration.clone()) {
        return text_response(StatusCode::BAD_REQUEST, &reason);
    }
    if let Err(reason) = registrar.clone().confirm(registration.clone()).await {
        return text_response(StatusCode::INTERNAL_SERVER_ERROR, &reason);
    }
    let Some(initial_report) = initial_report else { return empty_ok() };
    match registrar.report(&registration, initial_report).await {
        Ok(()) => empty_ok(),
        Err(reason) => text_response(
            StatusCode::INTERNAL_SERVER_ERROR,
            &format!("the service is registered, but its status is critical: {reason}"),
        ),
    }
}

fn list_response(registrations: &[Registration]) -> Response {
    let to_entry = |registration: &Registration| {
        let (host, port) =
            registration.address.rsplit_once(':').unwrap_or((&registration.address, "0"));
        let mut meta = registration.meta.clone();
        meta.insert("version".into(), registration.version.clone());
        let entry = json!({
            "ID": registration.id, "Service": registration.service, "Tags": registration.tags, "Address": host,
            "Port": port.parse::<u16>().unwrap_or(0), "Meta": meta,
            "Weights": {"Passing": registration.weight.unwrap_or(1), "Warning": 1},
        });
        (registration.id.clone(), entry)
    };
    let registrations: serde_json::Map<String, Value> =
        registrations.iter().map(to_entry).collect();
    json_response(Value::from(registrations).to_string())
}

/// Returns a field unless it is missing or empty.
fn field<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let found = crate::request::field(object, name)?;
    let is_empty = found.is_null()
        || found == ""
        || found.as_array().is_some_and(Vec::is_empty)
        || found.as_object().is_some_and(serde_json::Map::is_empty);
    (!is_empty).then_some(found)
}

fn text(object: &Value, name: &str) -> Option<String> {
    field(object, name)?.as_str().map(str::to_owned)
}

fn duration_field(object: &Value, name: &str) -> Result<Option<Duration>, String> {
    let parse = |text: String| {
        parse_duration(&text)
            .ok_or_else(|| format!("{name} {text:?} is not a duration such as 10s"))
    };
    text(object, name).map(parse).transpose()
}

fn parse_registration(json: &Value) -> Result<Registration, String> {
    let service = text(json, "name").ok_or("a service needs a Name")?;
    let id = text(json, "id").unwrap_or_else(|| service.clone());
    for mesh in ["kind", "connect", "proxy"] {
        if field(json, mesh).is_some() {
            return Err(format!("{mesh}: Consul's service mesh is not supported"));
        }
    }
    let port =
        field(json, "port").and_then(Value::as_u64).filter(|port| (1..=65_535).contains(port));
    let port = port.ok_or("a service needs a Port")?;
    let host = text(json, "address").unwrap_or_else(|| DEFAULT_ADDRESS.into());
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    let strings = |name: &str| -> Vec<String> {
        let elements = field(json, name).and_then(Value::as_array).into_iter().flatten();
        elements.filter_map(Value::as_str).map(str::to_owned).collect()
    };
    let weight = field(json, "weights").and_then(|w| field(w, "passing")).and_then(Value::as_u64);
    let pairs = field(json, "meta").and_then(Value::as_object).into_iter().flatten();
    let meta = pairs.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())));
    if let Some((key, _)) = meta.clone().find(|(key, _)| key.contains('=')) {
        return Err(format!("the key {key:?} of Meta must not contain ="));
    }
    let mut registration = Registration {
        address: format!("{host}:{port}"),
        weight: weight.map(|weight| u32::try_from(weight).unwrap_or(u32::MAX)),
        tags: strings("tags"),
        version: field(json, "meta").and_then(|meta| text(meta, "version")).unwrap_or_default(),
        meta: meta.collect(),
        checks: Vec::new(),
        check_ids: Vec::new(),
        no_redirects: false,
        initial_status: String::new(),
        interval: DEFAULT_INTERVAL,
        deregister_after: None,
        service,
        id,
    };
    let check_list = field(json, "checks").and_then(Value::as_array).into_iter().flatten();
    let checks: Vec<&Value> = field(json, "check").into_iter().chain(check_list).collect();
    for (number, check) in checks.iter().enumerate() {
        let default_id = match checks.len() {
            1 => format!("service:{}", registration.id),
            _ => format!("service:{}:{}", registration.id, number + 1),
        };
        registration
            .check_ids
            .push(text(check, "checkid").or_else(|| text(check, "id")).unwrap_or(default_id));
        registration.checks.push(parse_check(check)?);
        registration.no_redirects |=
            field(check, "disableredirects").is_some_and(|json| json == true);
        if let Some(status) = text(check, "status") {
            parse_report(&status, String::new())?;
            // Other check types run immediately and need no initial status.
            if field(check, "ttl").is_some() {
                registration.initial_status = status;
            }
        }
        let default_interval =
            if field(check, "ttl").is_some() { TTL_POLL_INTERVAL } else { DEFAULT_INTERVAL };
        registration.interval = registration
            .interval
            .min(duration_field(check, "interval")?.unwrap_or(default_interval));
        registration.deregister_after = registration
            .deregister_after
            .max(duration_field(check, "deregistercriticalserviceafter")?);
    }
    Ok(registration)
}

fn parse_check(check: &Value) -> Result<String, String> {
    if let Some(ttl) = duration_field(check, "ttl")? {
        return Ok(format!("ttl:{}", ttl.as_secs_f64()));
    }
    if let Some(tcp) = text(check, "tcp") {
        return Ok(format!("tcp:{tcp}"));
    }
    if let Some(url) = text(check, "http") {
        if !url.starts_with("http://") {
            return Err(format!("an HTTP check must use http://: {url:?}"));
        }
        let is_get = text(check, "method").is_none_or(|method| method.eq_ignore_ascii_case("GET"));
        return match is_get && field(check, "header").is_none() && field(check, "body").is_none() {
            true => Ok(url),
            false => Err("an HTTP check must be a GET without custom headers or a body".into()),
        };
    }
    let other = UNSUPPORTED_CHECKS.into_iter().find(|name| field(check, name).is_some());
    Err(format!("{}: only HTTP, TCP and TTL checks are supported", other.unwrap_or("check")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_consul_service_registrations() {
        let json = json!({
            "name": "web", "id": "web-1", "address": "10.0.0.7", "port": 80, "tags": ["blue"],
            "meta": {"version": "1.8"}, "connect": null,
            "check": {"http": "http://10.0.0.7:80/health", "interval": "5s",
                      "deregister_critical_service_after": "1m"},
        });
        let registration = parse_registration(&json).expect("as python-consul writes it");
        let expected = Registration {
            id: "web-1".into(),
            service: "web".into(),
            address: "10.0.0.7:80".into(),
            weight: None,
            tags: vec!["blue".into()],
            version: "1.8".into(),
            meta: [("version".into(), "1.8".into())].into(),
            checks: vec!["http://10.0.0.7:80/health".into()],
            check_ids: vec!["service:web-1".into()],
            no_redirects: false,
            initial_status: String::new(),
            interval: Duration::from_secs(5),
            deregister_after: Some(Duration::from_secs(60)),
        };
        assert_eq!(registration, expected);
        let json = json!({"Name": "db", "Port": 1, "Weights": {"Passing": 3}, "Checks": [
            {"TTL": "30s", "CheckID": "own"}, {"TCP": "[::1]:1"}]});
        let registration = parse_registration(&json).expect("as Consul's documentation has it");
        assert_eq!((registration.address, registration.weight), ("127.0.0.1:1".into(), Some(3)));
        assert_eq!(registration.checks, ["ttl:30", "tcp:[::1]:1"]);
        assert_eq!(registration.check_ids, ["own", "service:db:2"]);
    }

    #[test]
    fn unsupported_fields_are_rejected_by_name() {
        let refused = |more: Value| {
            let mut json = json!({"Name": "a", "Port": 1});
            if let (Some(all), Value::Object(more)) = (json.as_object_mut(), more) {
                all.extend(more);
            }
            parse_registration(&json).err().unwrap_or_default()
        };
        assert_eq!(refused(json!({})), "");
        assert!(refused(json!({"Port": 0})).contains("Port"));
        assert!(refused(json!({"Kind": "connect-proxy"})).contains("mesh"));
        assert!(refused(json!({"Check": {"Args": ["true"]}})).starts_with("args"));
        assert!(refused(json!({"Check": {"HTTP": "exec:true"}})).contains("http://"));
        assert!(refused(json!({"Check": {"TTL": "1s", "Status": "fine"}})).contains("passing"));
        assert!(refused(json!({"Check": {"TTL": "soon"}})).contains("duration"));
        assert!(refused(json!({"Check": {"HTTP": "http://x", "Method": "POST"}})).contains("GET"));
    }
}
