//! Service discovery APIs: the read side of Consul's API, and Prometheus HTTP service discovery.

use crate::catalog::Catalog;
use crate::listing::ListedInstance;
use http::header::{self, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use serde_json::{Value, json};
use std::time::Duration;

/// Name reported for Consul's agent and leader.
const AGENT: &str = "synod";
/// Default and maximum wait of a blocking query.
const DEFAULT_WAIT: Duration = Duration::from_secs(300);
const WAIT_MAX: Duration = Duration::from_secs(600);

/// Returns whether `path` belongs to these APIs.
pub(crate) fn handles(path: &str) -> bool {
    path.starts_with("/v1/") || path == "/sd" || path.starts_with("/sd/")
}

/// Parsed query parameters.
#[derive(Default, Debug, PartialEq, Eq)]
struct QueryParams {
    /// Blocks until the table index exceeds this value.
    index: u64,
    block_until_changed: Option<Duration>,
    passing: bool,
    tags: Vec<String>,
    filter: bool,
    datacenter: Option<String>,
    /// A node metadata filter was given. It matches nothing, since nodes have no metadata here.
    node_meta: bool,
}

impl QueryParams {
    fn parse(query: &str) -> Result<QueryParams, String> {
        let mut params = QueryParams::default();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            match &*name {
                "index" => {
                    params.index =
                        value.parse().map_err(|_| format!("index {value:?} is not a number"))?;
                }
                "wait" if !value.is_empty() => {
                    let wait = parse_go_duration(&value).ok_or_else(|| {
                        format!("wait {value:?} is not a duration such as 5m or 30s")
                    })?;
                    params.block_until_changed = Some(wait);
                }
                "passing" => params.passing = value != "false" && value != "0",
                "tag" => params.tags.push(value.into_owned()),
                "filter" => params.filter = !value.is_empty(),
                "dc" | "datacenter" if !value.is_empty() => params.datacenter = Some(value.into()),
                "node-meta" => params.node_meta = true,
                _ => {}
            }
        }
        Ok(params)
    }
}

/// Parses a Go duration such as `5m0s` or `120000ms`.
pub(crate) fn parse_go_duration(text: &str) -> Option<Duration> {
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
    fn parse(path: &'a str) -> Option<Route<'a>> {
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
pub(crate) fn not_implemented() -> Response<Full<Bytes>> {
    text_response(StatusCode::NOT_IMPLEMENTED, "this part of Consul's API is not supported")
}

/// Handles a discovery request.
pub(crate) async fn handle(
    catalog: &Catalog,
    request: &Request<Incoming>,
) -> Response<Full<Bytes>> {
    let Some(route) = Route::parse(request.uri().path()) else { return not_implemented() };
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return text_response(
            StatusCode::METHOD_NOT_ALLOWED,
            "this endpoint is read-only; use PUT /v1/agent/service/register",
        );
    }
    let params = match QueryParams::parse(request.uri().query().unwrap_or_default()) {
        Ok(params) => params,
        Err(why) => return text_response(StatusCode::BAD_REQUEST, &why),
    };
    if params.filter {
        return text_response(
            StatusCode::NOT_IMPLEMENTED,
            "filter expressions are not supported; use `tag`",
        );
    }
    let datacenter = catalog.settings.datacenter();
    if params.datacenter.as_ref().is_some_and(|params| !catalog.settings.is_own_datacenter(params))
    {
        // Clients match on Consul's status and message prefix.
        let why =
            format!("No path to datacenter: this is {datacenter}, and `--datacenter` renames it");
        return text_response(StatusCode::INTERNAL_SERVER_ERROR, &why);
    }
    block_until_changed(catalog, &params).await;
    let index = catalog.index();
    let decoded =
        |name: &str| percent_encoding::percent_decode_str(name).decode_utf8_lossy().into_owned();
    let instances = |name: &str| matching_instances(catalog, &decoded(name), &params);
    let body: Value = match route {
        Route::Agent => {
            json!({"Config": {"Datacenter": datacenter, "NodeName": AGENT, "Server": true}})
        }
        Route::Datacenters => json!([datacenter]),
        Route::Leader => json!(AGENT),
        _ if !catalog.is_loaded() => {
            return text_response(
                StatusCode::SERVICE_UNAVAILABLE,
                "the service table is not loaded yet",
            );
        }
        Route::Services if params.node_meta => json!({}),
        Route::Services => service_tags(catalog),
        Route::Targets(name) => targets(catalog, name.map(decoded).as_deref()),
        Route::Catalog(name) => {
            instances(name).iter().map(|l| catalog_entry(l, datacenter, index)).collect()
        }
        Route::Health(name) => {
            instances(name).iter().map(|l| health_entry(l, datacenter, index)).collect()
        }
    };
    let mut response = Response::new(Full::new(Bytes::from(body.to_string())));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert("x-consul-index", index.into());
    headers.insert("x-consul-knownleader", HeaderValue::from_static("true"));
    response
}

pub(crate) fn text_response(status: StatusCode, why: &str) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(format!("{why}\n"))));
    *response.status_mut() = status;
    response
}

/// Implements blocking queries: waits for a table newer than the requested index, if any.
async fn block_until_changed(catalog: &Catalog, params: &QueryParams) {
    let mut changes = catalog.subscribe();
    let later =
        async { while catalog.index() <= params.index && changes.changed().await.is_ok() {} };
    // An index ahead of ours predates a restart, so respond immediately.
    if params.index != 0 && params.index <= catalog.index() {
        let _ = tokio::time::timeout(
            params.block_until_changed.unwrap_or(DEFAULT_WAIT).min(WAIT_MAX),
            later,
        )
        .await;
    }
}

/// Returns the service's instances that match the query.
fn matching_instances(
    catalog: &Catalog,
    service: &str,
    params: &QueryParams,
) -> Vec<ListedInstance> {
    let mut all = catalog.list_instances(service).unwrap_or_default();
    let is_tagged = |l: &ListedInstance| params.tags.iter().all(|tag| l.has_tag(tag));
    let passes = |l: &ListedInstance| l.routable && l.instance.record.warning().is_none();
    all.retain(|l| (passes(l) || !params.passing) && is_tagged(l) && !params.node_meta);
    all
}

fn service_tags(catalog: &Catalog) -> Value {
    let tags = |name: &String| -> Vec<String> {
        let all = catalog.list_instances(name).unwrap_or_default();
        let mut tags: Vec<String> =
            all.iter().flat_map(|l| l.tags().map(str::to_owned).collect::<Vec<_>>()).collect();
        tags.sort_unstable();
        tags.dedup();
        tags
    };
    catalog.services().keys().map(|name| (name.clone(), json!(tags(name)))).collect()
}

/// Returns the Consul service ID: the client's own if it registered through Consul's API.
fn service_id(l: &ListedInstance) -> String {
    match l.instance.instance.rsplit_once('@') {
        Some((id, _)) => id.to_owned(),
        None => format!("{}/{}", l.instance.service, l.instance.instance),
    }
}

fn catalog_entry(l: &ListedInstance, datacenter: &str, index: u64) -> Value {
    json!({
        "ID": "", "Node": l.host, "Address": l.host, "Datacenter": datacenter,
        "TaggedAddresses": {}, "NodeMeta": {},
        "ServiceID": service_id(l), "ServiceName": l.instance.service, "ServiceTags": tags(l),
        "ServiceAddress": l.host, "ServicePort": l.port, "ServiceMeta": meta(l),
        "ServiceWeights": weights(l), "CreateIndex": index, "ModifyIndex": index,
    })
}

fn health_entry(l: &ListedInstance, datacenter: &str, index: u64) -> Value {
    let record = &l.instance.record;
    let (status, output) = match (l.routable, &l.instance.silent, record.healthy) {
        (true, ..) => {
            record.warning().map_or(("passing", String::new()), |why| ("warning", why.into()))
        }
        (_, Some(why), _) => ("critical", why.clone()),
        (_, None, Some(false)) => ("critical", record.why.clone()),
        (_, None, None) => ("critical", "it is not checked yet".into()),
        // Clients send traffic to passing instances, so this one must not pass.
        (_, None, Some(true)) => ("critical", "it is passive or draining".into()),
    };
    json!({
        "Node": {
            "ID": "", "Node": l.host, "Address": l.host, "Datacenter": datacenter,
            "TaggedAddresses": {}, "Meta": {}, "CreateIndex": index, "ModifyIndex": index,
        },
        "Service": {
            "ID": service_id(l), "Service": l.instance.service, "Tags": tags(l), "Address": l.host,
            "Port": l.port, "Meta": meta(l), "Weights": weights(l),
            "CreateIndex": index, "ModifyIndex": index,
        },
        "Checks": [{
            "Node": l.host, "CheckID": service_id(l), "Name": "synod", "Status": status, "Output": output,
            "ServiceID": service_id(l), "ServiceName": l.instance.service, "ServiceTags": tags(l),
        }],
    })
}

fn tags(l: &ListedInstance) -> Vec<&str> {
    l.tags().collect()
}

fn meta(l: &ListedInstance) -> Value {
    json!({"instance": l.instance.instance, "version": l.instance.record.version})
}

fn weights(l: &ListedInstance) -> Value {
    json!({"Passing": l.instance.record.weight.unwrap_or(1), "Warning": 1})
}

/// Returns all instances as scrape targets, including unhealthy ones.
fn targets(catalog: &Catalog, service: Option<&str>) -> Value {
    let services = catalog.services();
    let names = services.keys().filter(|name| service.is_none_or(|only| only == *name));
    let all = names.flat_map(|name| catalog.list_instances(name).unwrap_or_default());
    let target = |l: ListedInstance| {
        let host = if l.host.contains(':') { format!("[{}]", l.host) } else { l.host.clone() };
        json!({
            "targets": [format!("{host}:{}", l.port)],
            "labels": {
                "__meta_synod_service": l.instance.service,
                "__meta_synod_instance": l.instance.instance,
                "__meta_synod_offered": l.routable.to_string(),
            },
        })
    };
    all.map(target).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_go_durations() {
        for (text, ms) in [("5m0s", 300_000), ("120000ms", 120_000), ("1.5s", 1_500), ("0s", 0)] {
            assert_eq!(parse_go_duration(text), Some(Duration::from_millis(ms)), "{text}");
        }
        for bad in ["5", "m", "5d", "-5s"] {
            assert_eq!(parse_go_duration(bad), None, "{bad}");
        }
    }

    #[test]
    fn parses_consul_query_parameters() {
        let params = QueryParams::parse("index=7&wait=5s&passing&tag=active&dc=x").expect("good");
        let block_until_changed = Some(Duration::from_secs(5));
        let (tags, datacenter) = (vec!["active".into()], Some("x".into()));
        let wanted = QueryParams {
            index: 7,
            block_until_changed,
            passing: true,
            tags,
            datacenter,
            ..QueryParams::default()
        };
        assert_eq!(params, wanted);
        assert!(QueryParams::parse("index=x").is_err() && QueryParams::parse("wait=x").is_err());
    }
}
