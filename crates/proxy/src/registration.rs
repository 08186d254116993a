//! Service registration through Consul's agent API.

use crate::discovery::{go_duration, not_built, words};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use synod_coord::Report;

/// Maximum size of a registration in bytes.
const BODY_MAX: usize = 64 << 10;
/// Default check interval.
const EVERY: Duration = Duration::from_secs(10);
/// Interval at which TTL checks are tested for expiry.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Default service address: the proxy's own host.
const HERE: &str = "127.0.0.1";
const AGENT: &str = "/v1/agent/";
/// Fields that select unsupported check types.
const NOT_BUILT: [&str; 9] = [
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
    /// Health checks, in the `--check` syntax of `synod service register`.
    pub checks: Vec<String>,
    /// Check IDs, used in TTL updates.
    pub check_ids: Vec<String>,
    /// Whether HTTP checks fail on a redirect.
    #[serde(default)]
    pub no_redirects: bool,
    /// Initial `Status` until the first report is due; critical if empty.
    #[serde(default)]
    pub begins: String,
    /// Check interval.
    pub every: Duration,
    /// Deregisters the instance after it has failed for this long.
    pub gone_after: Option<Duration>,
}

/// A future for the outcome of a report or registration.
pub type Reported = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

/// Keeps instances registered and runs their health checks.
pub trait Registrar: Send + Sync {
    /// Registers an instance, replacing any with the same ID.
    fn register(&self, one: Registration) -> Result<(), String>;
    /// Resolves when the cluster lists the instance; fails if it refuses, or takes too long.
    fn confirm(self: Arc<Self>, one: Registration) -> Reported;
    /// Deregisters an instance and returns whether it existed.
    fn deregister(&self, id: &str) -> Result<bool, String>;
    /// Records an instance's own health report. A healthy report with a message is a warning.
    fn report(&self, one: &Registration, report: Report) -> Reported;
    /// Returns all registrations.
    fn all(&self) -> Vec<Registration>;
}

/// Returns whether a request is for the registration API.
pub(crate) fn is_mine<T>(request: &Request<T>) -> bool {
    let Some(path) = request.uri().path().strip_prefix(AGENT) else { return false };
    let path = path.trim_end_matches('/');
    let by_id =
        ["service/deregister/", "check/pass/", "check/warn/", "check/fail/", "check/update/"];
    let writes = path == "service/register" || by_id.iter().any(|prefix| path.starts_with(prefix));
    path == "services" || (writes && request.method() == Method::PUT)
}

fn done() -> Response<Full<Bytes>> {
    Response::new(Full::default())
}

/// Handles a registration API request.
pub(crate) async fn answer(
    registrar: Option<&Arc<dyn Registrar>>,
    request: Request<Incoming>,
) -> Response<Full<Bytes>> {
    let Some(registrar) = registrar else {
        let why = "this proxy registers nothing: start it with --register DIR, or use `synod service register`";
        return words(StatusCode::FORBIDDEN, why);
    };
    let (parts, body) = request.into_parts();
    let path = parts.uri.path().trim_start_matches(AGENT).trim_end_matches('/');
    let Ok(body) = Limited::new(body, BODY_MAX).collect().await.map(|body| body.to_bytes()) else {
        return words(StatusCode::PAYLOAD_TOO_LARGE, "a registration has at most 64 KiB");
    };
    let named = |prefix: &str| {
        let id = path.strip_prefix(prefix)?;
        Some(percent_encoding::percent_decode_str(id).decode_utf8_lossy().into_owned())
    };
    if path == "services" {
        let mut query = form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes());
        if query.any(|(name, value)| name == "filter" && !value.is_empty()) {
            return words(StatusCode::NOT_IMPLEMENTED, "filter expressions are not built");
        }
        return listed(&registrar.all());
    }
    if path == "service/register" {
        let read = serde_json::from_slice(&body).map_err(|e| format!("this is no JSON: {e}"));
        return match read.and_then(|said: Value| read_one(&said)) {
            Ok(one) => register(registrar, one).await,
            Err(why) => words(StatusCode::BAD_REQUEST, &why),
        };
    }
    if let Some(id) = named("service/deregister/") {
        return match registrar.deregister(&id) {
            Ok(true) => done(),
            Ok(false) => {
                words(StatusCode::NOT_FOUND, &format!("no service has the id {id:?} here"))
            }
            Err(why) => words(StatusCode::INTERNAL_SERVER_ERROR, &why),
        };
    }
    let note = || {
        let query = parts.uri.query().unwrap_or_default();
        let note = form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "note");
        note.map_or_else(|| "it says so itself".to_owned(), |(_, note)| note.into_owned())
    };
    let reported =
        [("check/pass/", "passing"), ("check/warn/", "warning"), ("check/fail/", "critical")];
    let by_path = reported
        .into_iter()
        .find_map(|(prefix, status)| Some((named(prefix)?, report(status, note()))));
    let by_body = || {
        let said: Value = serde_json::from_slice(&body).unwrap_or_default();
        let output = text(&said, "output").unwrap_or_else(note);
        Some((named("check/update/")?, report(&text(&said, "status").unwrap_or_default(), output)))
    };
    let (check, report) = match by_path.or_else(by_body) {
        Some((check, Ok(report))) => (check, report),
        Some((_, Err(why))) => return words(StatusCode::BAD_REQUEST, &why),
        None => return not_built(),
    };
    let found = registrar.all().into_iter().find(|one| one.check_ids.contains(&check));
    let Some(one) = found else {
        return words(StatusCode::NOT_FOUND, &format!("no check has the id {check:?} here"));
    };
    match registrar.report(&one, report).await {
        Ok(()) => done(),
        Err(why) => words(StatusCode::INTERNAL_SERVER_ERROR, &why),
    }
}

/// Converts a Consul check status into a report.
fn report(status: &str, why: String) -> Result<Report, String> {
    match status {
        "passing" => Ok(Report { healthy: true, why: String::new() }),
        "warning" => Ok(Report { healthy: true, why }),
        "critical" => Ok(Report { healthy: false, why }),
        _ => Err(format!("the Status {status:?} is none of passing, warning and critical")),
    }
}

async fn register(registrar: &Arc<dyn Registrar>, one: Registration) -> Response<Full<Bytes>> {
    // Repeating an identical registration keeps the current status.
    let first = report(&one.begins, "it has begun so".into()).ok();
    let first = first.filter(|first| first.healthy && !registrar.all().contains(&one));
    if let Err(why) = registrar.register(one.clone()) {
        return words(StatusCode::BAD_REQUEST, &why);
    }
    if let Err(why) = registrar.clone().confirm(one.clone()).await {
        return words(StatusCode::INTERNAL_SERVER_ERROR, &why);
    }
    let Some(first) = first else { return done() };
    match registrar.report(&one, first).await {
        Ok(()) => done(),
        Err(why) => words(
            StatusCode::INTERNAL_SERVER_ERROR,
            &format!("it is registered, and critical: {why}"),
        ),
    }
}

fn listed(all: &[Registration]) -> Response<Full<Bytes>> {
    let one = |one: &Registration| {
        let (host, port) = one.address.rsplit_once(':').unwrap_or((&one.address, "0"));
        let told = json!({
            "ID": one.id, "Service": one.service, "Tags": one.tags, "Address": host,
            "Port": port.parse::<u16>().unwrap_or(0), "Meta": {"version": one.version},
            "Weights": {"Passing": one.weight.unwrap_or(1), "Warning": 1},
        });
        (one.id.clone(), told)
    };
    let all: serde_json::Map<String, Value> = all.iter().map(one).collect();
    let mut response = Response::new(Full::new(Bytes::from(Value::from(all).to_string())));
    let json = http::HeaderValue::from_static("application/json");
    response.headers_mut().insert(http::header::CONTENT_TYPE, json);
    response
}

/// Looks up a field ignoring case and underscores, as Consul accepts `CheckID`, `check_id` and
/// `checkid`.
fn field<'a>(of: &'a Value, name: &str) -> Option<&'a Value> {
    let same = |key: &str| key.replace('_', "").eq_ignore_ascii_case(name);
    let (_, found) = of.as_object()?.iter().find(|(key, _)| same(key))?;
    let is_empty = found.is_null()
        || found == ""
        || found.as_array().is_some_and(Vec::is_empty)
        || found.as_object().is_some_and(serde_json::Map::is_empty);
    (!is_empty).then_some(found)
}

fn text(of: &Value, name: &str) -> Option<String> {
    field(of, name)?.as_str().map(str::to_owned)
}

fn time(of: &Value, name: &str) -> Result<Option<Duration>, String> {
    let read = |text: String| {
        go_duration(&text).ok_or_else(|| format!("{name} {text:?} is no duration such as 10s"))
    };
    text(of, name).map(read).transpose()
}

fn read_one(said: &Value) -> Result<Registration, String> {
    let service = text(said, "name").ok_or("a service needs a Name")?;
    let id = text(said, "id").unwrap_or_else(|| service.clone());
    for mesh in ["kind", "connect", "proxy"] {
        if field(said, mesh).is_some() {
            return Err(format!("{mesh}: Consul's service mesh is not built"));
        }
    }
    let port =
        field(said, "port").and_then(Value::as_u64).filter(|port| (1..=65_535).contains(port));
    let port = port.ok_or("a service needs a Port")?;
    let host = text(said, "address").unwrap_or_else(|| HERE.into());
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    let strings = |name: &str| -> Vec<String> {
        let all = field(said, name).and_then(Value::as_array).into_iter().flatten();
        all.filter_map(Value::as_str).map(str::to_owned).collect()
    };
    let weight = field(said, "weights").and_then(|w| field(w, "passing")).and_then(Value::as_u64);
    let mut one = Registration {
        address: format!("{host}:{port}"),
        weight: weight.map(|weight| u32::try_from(weight).unwrap_or(u32::MAX)),
        tags: strings("tags"),
        version: field(said, "meta").and_then(|meta| text(meta, "version")).unwrap_or_default(),
        checks: Vec::new(),
        check_ids: Vec::new(),
        no_redirects: false,
        begins: String::new(),
        every: EVERY,
        gone_after: None,
        service,
        id,
    };
    let several = field(said, "checks").and_then(Value::as_array).into_iter().flatten();
    let checks: Vec<&Value> = field(said, "check").into_iter().chain(several).collect();
    for (number, check) in checks.iter().enumerate() {
        let usual = match checks.len() {
            1 => format!("service:{}", one.id),
            _ => format!("service:{}:{}", one.id, number + 1),
        };
        one.check_ids.push(text(check, "checkid").or_else(|| text(check, "id")).unwrap_or(usual));
        one.checks.push(read_check(check)?);
        one.no_redirects |= field(check, "disableredirects").is_some_and(|said| said == true);
        if let Some(status) = text(check, "status") {
            report(&status, String::new())?;
            // Other check types run immediately and need no initial status.
            if field(check, "ttl").is_some() {
                one.begins = status;
            }
        }
        let usual = if field(check, "ttl").is_some() { LOOK_EVERY } else { EVERY };
        one.every = one.every.min(time(check, "interval")?.unwrap_or(usual));
        one.gone_after = one.gone_after.max(time(check, "deregistercriticalserviceafter")?);
    }
    Ok(one)
}

fn read_check(check: &Value) -> Result<String, String> {
    if let Some(ttl) = time(check, "ttl")? {
        return Ok(format!("ttl:{}", ttl.as_secs_f64()));
    }
    if let Some(tcp) = text(check, "tcp") {
        return Ok(format!("tcp:{tcp}"));
    }
    if let Some(url) = text(check, "http") {
        if !url.starts_with("http://") {
            return Err(format!("a check by HTTP begins with http:// here: {url:?}"));
        }
        let plain = text(check, "method").is_none_or(|method| method.eq_ignore_ascii_case("GET"));
        return match plain && field(check, "header").is_none() && field(check, "body").is_none() {
            true => Ok(url),
            false => {
                Err("a check by HTTP is a GET here, without headers and body of its own".into())
            }
        };
    }
    let other = NOT_BUILT.into_iter().find(|name| field(check, name).is_some());
    Err(format!("{}: a check is HTTP, TCP or TTL here", other.unwrap_or("check")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registration_is_read_as_clients_write_it() {
        let said = json!({
            "name": "web", "id": "web-1", "address": "10.0.0.7", "port": 80, "tags": ["blue"],
            "meta": {"version": "1.8"}, "connect": null,
            "check": {"http": "http://10.0.0.7:80/health", "interval": "5s",
                      "deregister_critical_service_after": "1m"},
        });
        let one = read_one(&said).expect("as python-consul writes it");
        let wanted = Registration {
            id: "web-1".into(),
            service: "web".into(),
            address: "10.0.0.7:80".into(),
            weight: None,
            tags: vec!["blue".into()],
            version: "1.8".into(),
            checks: vec!["http://10.0.0.7:80/health".into()],
            check_ids: vec!["service:web-1".into()],
            no_redirects: false,
            begins: String::new(),
            every: Duration::from_secs(5),
            gone_after: Some(Duration::from_secs(60)),
        };
        assert_eq!(one, wanted);
        let said = json!({"Name": "db", "Port": 1, "Weights": {"Passing": 3}, "Checks": [
            {"TTL": "30s", "CheckID": "own"}, {"TCP": "[::1]:1"}]});
        let one = read_one(&said).expect("as Consul's documentation has it");
        assert_eq!((one.address, one.weight), ("127.0.0.1:1".into(), Some(3)));
        assert_eq!(one.checks, ["ttl:30", "tcp:[::1]:1"]);
        assert_eq!(one.check_ids, ["own", "service:db:2"]);
    }

    #[test]
    fn what_is_not_built_is_refused_by_name() {
        let refused = |more: Value| {
            let mut said = json!({"Name": "a", "Port": 1});
            if let (Some(all), Value::Object(more)) = (said.as_object_mut(), more) {
                all.extend(more);
            }
            read_one(&said).err().unwrap_or_default()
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
