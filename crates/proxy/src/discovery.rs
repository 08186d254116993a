//! Service discovery APIs: the read side of Consul's API, and Prometheus HTTP service discovery.

use crate::directory::Directory;
use crate::listing::Listed;
use http::header::{self, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use serde_json::{Value, json};
use std::time::Duration;

/// Name reported for Consul's agent and leader.
const AGENT: &str = "synod";
/// Default and maximum wait of a blocking query.
const WAIT: Duration = Duration::from_secs(300);
const WAIT_MAX: Duration = Duration::from_secs(600);

/// Returns whether `path` belongs to these APIs.
pub(crate) fn is_mine(path: &str) -> bool {
    path.starts_with("/v1/") || path == "/sd" || path.starts_with("/sd/")
}

/// Parsed query parameters.
#[derive(Default, Debug, PartialEq, Eq)]
struct Asked {
    /// Blocks until the table index exceeds this value.
    index: u64,
    wait: Option<Duration>,
    passing: bool,
    tags: Vec<String>,
    filter: bool,
    datacenter: Option<String>,
    /// A node metadata filter was given. It matches nothing, since nodes have no metadata here.
    node_meta: bool,
}

impl Asked {
    fn read(query: &str) -> Result<Asked, String> {
        let mut asked = Asked::default();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            match &*name {
                "index" => {
                    asked.index =
                        value.parse().map_err(|_| format!("index {value:?} is no number"))?;
                }
                "wait" if !value.is_empty() => {
                    let wait = go_duration(&value).ok_or_else(|| {
                        format!("wait {value:?} is no duration such as 5m or 30s")
                    })?;
                    asked.wait = Some(wait);
                }
                "passing" => asked.passing = value != "false" && value != "0",
                "tag" => asked.tags.push(value.into_owned()),
                "filter" => asked.filter = !value.is_empty(),
                "dc" | "datacenter" if !value.is_empty() => asked.datacenter = Some(value.into()),
                "node-meta" => asked.node_meta = true,
                _ => {}
            }
        }
        Ok(asked)
    }
}

/// Parses a Go duration such as `5m0s` or `120000ms`.
pub(crate) fn go_duration(text: &str) -> Option<Duration> {
    let (mut all, mut rest) = (Duration::ZERO, text);
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, unit) = rest.split_at(digits);
        let end = unit.find(|c: char| c.is_ascii_digit()).unwrap_or(unit.len());
        let seconds = match &unit[..end] {
            "ms" => 0.001,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3_600.0,
            _ => return None,
        };
        all += Duration::try_from_secs_f64(number.parse::<f64>().ok()? * seconds).ok()?;
        rest = &unit[end..];
    }
    Some(all)
}

/// The implemented read endpoints. Service names are still percent-encoded.
#[derive(Clone, Copy)]
enum Route<'a> {
    Agent,
    Datacenters,
    Leader,
    Services,
    Catalog(&'a str),
    Health(&'a str),
    Targets(Option<&'a str>),
}

impl<'a> Route<'a> {
    fn of(path: &'a str) -> Option<Route<'a>> {
        Some(match path.trim_end_matches('/').rsplit_once('/')? {
            ("/v1/agent", "self") => Route::Agent,
            ("/v1/catalog", "datacenters") => Route::Datacenters,
            ("/v1/status", "leader") => Route::Leader,
            ("/v1/catalog", "services") => Route::Services,
            ("/v1/catalog/service", name) => Route::Catalog(name),
            ("/v1/health/service", name) => Route::Health(name),
            ("", "sd") => Route::Targets(None),
            ("/sd", name) => Route::Targets(Some(name)),
            _ => return None,
        })
    }
}

/// Returns 501. Consul clients would take 404 for a missing key, session or service.
pub(crate) fn not_built() -> Response<Full<Bytes>> {
    words(StatusCode::NOT_IMPLEMENTED, "this part of Consul's API is not built")
}

/// Handles a discovery request.
pub(crate) async fn answer(
    directory: &Directory,
    request: &Request<Incoming>,
) -> Response<Full<Bytes>> {
    let Some(route) = Route::of(request.uri().path()) else { return not_built() };
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return words(
            StatusCode::METHOD_NOT_ALLOWED,
            "services are read here: PUT /v1/agent/service/register registers one",
        );
    }
    let asked = match Asked::read(request.uri().query().unwrap_or_default()) {
        Ok(asked) => asked,
        Err(why) => return words(StatusCode::BAD_REQUEST, &why),
    };
    if asked.filter {
        return words(
            StatusCode::NOT_IMPLEMENTED,
            "filter expressions are not built; there is `tag`",
        );
    }
    let place = directory.settings.datacenter();
    if asked.datacenter.as_ref().is_some_and(|asked| !directory.settings.is_here(asked)) {
        // Clients match on Consul's status and message prefix.
        let why = format!("No path to datacenter: this is {place}, and `--datacenter` renames it");
        return words(StatusCode::INTERNAL_SERVER_ERROR, &why);
    }
    wait(directory, &asked).await;
    let index = directory.index();
    let decoded =
        |name: &str| percent_encoding::percent_decode_str(name).decode_utf8_lossy().into_owned();
    let instances = |name: &str| chosen(directory, &decoded(name), &asked);
    let told: Value = match route {
        Route::Agent => json!({"Config": {"Datacenter": place, "NodeName": AGENT, "Server": true}}),
        Route::Datacenters => json!([place]),
        Route::Leader => json!(AGENT),
        _ if !directory.is_known() => {
            return words(StatusCode::SERVICE_UNAVAILABLE, "the services are not known yet");
        }
        Route::Services if asked.node_meta => json!({}),
        Route::Services => catalog(directory),
        Route::Targets(name) => targets(directory, name.map(decoded).as_deref()),
        Route::Catalog(name) => {
            instances(name).iter().map(|l| in_catalog(l, place, index)).collect()
        }
        Route::Health(name) => instances(name).iter().map(|l| in_health(l, place, index)).collect(),
    };
    let mut response = Response::new(Full::new(Bytes::from(told.to_string())));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert("x-consul-index", index.into());
    headers.insert("x-consul-knownleader", HeaderValue::from_static("true"));
    response
}

pub(crate) fn words(status: StatusCode, why: &str) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(format!("{why}\n"))));
    *response.status_mut() = status;
    response
}

/// Implements blocking queries: waits for a table newer than the requested index, if any.
async fn wait(directory: &Directory, asked: &Asked) {
    let mut news = directory.news();
    let later = async { while directory.index() <= asked.index && news.changed().await.is_ok() {} };
    // An index ahead of ours predates a restart, so respond immediately.
    if asked.index != 0 && asked.index <= directory.index() {
        let _ = tokio::time::timeout(asked.wait.unwrap_or(WAIT).min(WAIT_MAX), later).await;
    }
}

/// Returns the service's instances that match the query.
fn chosen(directory: &Directory, service: &str, asked: &Asked) -> Vec<Listed> {
    let mut all = directory.listed(service).unwrap_or_default();
    let is_tagged = |l: &Listed| asked.tags.iter().all(|tag| l.has_tag(tag));
    let passes = |l: &Listed| l.offered && l.instance.record.warning().is_none();
    all.retain(|l| (passes(l) || !asked.passing) && is_tagged(l) && !asked.node_meta);
    all
}

fn catalog(directory: &Directory) -> Value {
    let tags = |name: &String| -> Vec<String> {
        let all = directory.listed(name).unwrap_or_default();
        let mut tags: Vec<String> =
            all.iter().flat_map(|l| l.tags().map(str::to_owned).collect::<Vec<_>>()).collect();
        tags.sort_unstable();
        tags.dedup();
        tags
    };
    directory.services().keys().map(|name| (name.clone(), json!(tags(name)))).collect()
}

/// Returns the Consul service ID: the client's own if it registered through Consul's API.
fn id(l: &Listed) -> String {
    match l.instance.instance.rsplit_once('@') {
        Some((id, _)) => id.to_owned(),
        None => format!("{}/{}", l.instance.service, l.instance.instance),
    }
}

fn in_catalog(l: &Listed, place: &str, index: u64) -> Value {
    json!({
        "ID": "", "Node": l.host, "Address": l.host, "Datacenter": place,
        "TaggedAddresses": {}, "NodeMeta": {},
        "ServiceID": id(l), "ServiceName": l.instance.service, "ServiceTags": tags(l),
        "ServiceAddress": l.host, "ServicePort": l.port, "ServiceMeta": meta(l),
        "ServiceWeights": weights(l), "CreateIndex": index, "ModifyIndex": index,
    })
}

fn in_health(l: &Listed, place: &str, index: u64) -> Value {
    let record = &l.instance.record;
    let (status, says) = match (l.offered, &l.instance.silent, record.healthy) {
        (true, ..) => {
            record.warning().map_or(("passing", String::new()), |why| ("warning", why.into()))
        }
        (_, Some(why), _) => ("critical", why.clone()),
        (_, None, Some(false)) => ("critical", record.why.clone()),
        (_, None, None) => ("critical", "it is not checked yet".into()),
        // Clients send traffic to passing instances, so this one must not pass.
        (_, None, Some(true)) => ("critical", "it is passive, or gets nothing new".into()),
    };
    json!({
        "Node": {
            "ID": "", "Node": l.host, "Address": l.host, "Datacenter": place,
            "TaggedAddresses": {}, "Meta": {}, "CreateIndex": index, "ModifyIndex": index,
        },
        "Service": {
            "ID": id(l), "Service": l.instance.service, "Tags": tags(l), "Address": l.host,
            "Port": l.port, "Meta": meta(l), "Weights": weights(l),
            "CreateIndex": index, "ModifyIndex": index,
        },
        "Checks": [{
            "Node": l.host, "CheckID": id(l), "Name": "synod", "Status": status, "Output": says,
            "ServiceID": id(l), "ServiceName": l.instance.service, "ServiceTags": tags(l),
        }],
    })
}

fn tags(l: &Listed) -> Vec<&str> {
    l.tags().collect()
}

fn meta(l: &Listed) -> Value {
    json!({"instance": l.instance.instance, "version": l.instance.record.version})
}

fn weights(l: &Listed) -> Value {
    json!({"Passing": l.instance.record.weight.unwrap_or(1), "Warning": 1})
}

/// Returns all instances as scrape targets, including unhealthy ones.
fn targets(directory: &Directory, service: Option<&str>) -> Value {
    let services = directory.services();
    let names = services.keys().filter(|name| service.is_none_or(|only| only == *name));
    let all = names.flat_map(|name| directory.listed(name).unwrap_or_default());
    let target = |l: Listed| {
        let host = if l.host.contains(':') { format!("[{}]", l.host) } else { l.host.clone() };
        json!({
            "targets": [format!("{host}:{}", l.port)],
            "labels": {
                "__meta_synod_service": l.instance.service,
                "__meta_synod_instance": l.instance.instance,
                "__meta_synod_offered": l.offered.to_string(),
            },
        })
    };
    all.map(target).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_gos() {
        for (text, ms) in [("5m0s", 300_000), ("120000ms", 120_000), ("1.5s", 1_500), ("0s", 0)] {
            assert_eq!(go_duration(text), Some(Duration::from_millis(ms)), "{text}");
        }
        for bad in ["5", "m", "5d", "-5s"] {
            assert_eq!(go_duration(bad), None, "{bad}");
        }
    }

    #[test]
    fn questions_are_read() {
        let asked = Asked::read("index=7&wait=5s&passing&tag=active&dc=x").expect("good");
        let wait = Some(Duration::from_secs(5));
        let (tags, datacenter) = (vec!["active".into()], Some("x".into()));
        let wanted = Asked { index: 7, wait, passing: true, tags, datacenter, ..Asked::default() };
        assert_eq!(asked, wanted);
        assert!(Asked::read("index=x").is_err() && Asked::read("wait=x").is_err());
    }
}
