//! The part of the API that a proxy serves: reads of its service table, and registration.
//!
//! A proxy has no keyspace. It answers from the instances that it follows, and a [`Registrar`] keeps
//! the services that register with it.

mod agent;
mod registration;

pub use agent::ConsulRegistrar;
pub use registration::{Registrar, RegistrarFuture, Registration};

use crate::catalog::filter::Filter;
use crate::catalog::query::{Query, Reader, View, answer};
use crate::catalog::route::parse_read;
use crate::catalog::{Catalog, Indexes};
use crate::error::{Error, Result};
use crate::limits::WAIT_MAX;
use crate::request::{DEFAULT_WAIT, Params, parse_duration};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, StatusCode, Uri};
use serde_json::json;
use std::sync::{Arc, Mutex, PoisonError};
use synod_http::Request;
use synod_kv_coordination::Instance;
use tokio::sync::watch;

/// The name that a proxy reports for its agent and for the leader.
const AGENT: &str = "synod";

type Response = http::Response<Bytes>;

/// A proxy's table of instances.
pub trait ServiceTable: Send + Sync {
    /// Returns the table's version, which rises with each change and across restarts.
    fn version(&self) -> watch::Receiver<u64>;
    /// Returns all instances, or `None` until the table is loaded.
    fn instances(&self) -> Option<Vec<Instance>>;
}

/// Consul's HTTP API on a proxy.
pub struct ProxyApi {
    table: Box<dyn ServiceTable>,
    datacenters: Vec<String>,
    registrar: Option<Arc<dyn Registrar>>,
    /// The catalog built from the most recently read version of the table.
    cached: Mutex<Arc<Catalog>>,
}

fn text_response(status: StatusCode, reason: &str) -> Response {
    let mut response = Response::new(Bytes::from(format!("{reason}\n")));
    *response.status_mut() = status;
    response
}

fn json_response(body: String) -> Response {
    let mut response = Response::new(Bytes::from(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Returns 501. Consul clients would take 404 for a missing key, session or service.
fn not_implemented() -> Response {
    text_response(StatusCode::NOT_IMPLEMENTED, "this part of Consul's API is not supported")
}

enum Route {
    Agent,
    Leader,
    Catalog(Query),
}

impl Route {
    fn parse(uri: &Uri, params: &Params) -> Result<Option<Route>> {
        let path = percent_encoding::percent_decode_str(uri.path()).decode_utf8_lossy();
        let segments: Vec<&str> = path.trim_end_matches('/').split('/').skip(2).collect();
        Ok(match segments[..] {
            ["agent", "self"] => Some(Route::Agent),
            ["status", "leader"] => Some(Route::Leader),
            ["catalog" | "health", ..] => parse_read(&segments, params)?.map(Route::Catalog),
            _ => None,
        })
    }
}

impl ProxyApi {
    /// Creates the API. It accepts the names in `datacenters` and reports the first. Without a
    /// `registrar`, it is read-only.
    pub fn new(
        table: Box<dyn ServiceTable>,
        datacenters: Vec<String>,
        registrar: Option<Arc<dyn Registrar>>,
    ) -> ProxyApi {
        ProxyApi { table, datacenters, registrar, cached: Mutex::default() }
    }

    /// Handles a request for a path below `/v1/`.
    pub async fn handle(&self, request: Request) -> http::Response<Bytes> {
        if registration::handles(&request) {
            return registration::handle(self.registrar.as_ref(), request).await;
        }
        let (parts, _body) = request.into_parts();
        let response = self.read(&parts.method, &parts.uri).await;
        response.unwrap_or_else(|reason| text_response(reason.status(), &reason.to_string()))
    }

    async fn read(&self, method: &Method, uri: &Uri) -> Result<Response> {
        let params = Params::from_uri(uri);
        let Some(route) = Route::parse(uri, &params)? else { return Ok(not_implemented()) };
        if !matches!(*method, Method::GET | Method::HEAD) {
            let reason = "this endpoint is read-only; use PUT /v1/agent/service/register";
            return Ok(text_response(StatusCode::METHOD_NOT_ALLOWED, reason));
        }
        let datacenter = self.datacenters.first().map_or(AGENT, String::as_str);
        for name in [params.text("dc"), params.text("datacenter")] {
            if !name.is_empty()
                && !self.datacenters.iter().any(|known| known.eq_ignore_ascii_case(name))
            {
                // Clients match on Consul's status and message prefix.
                return Err(Error::Rejected(format!(
                    "No path to datacenter: this datacenter is {datacenter}; change its name \
                     with `--datacenter`"
                )));
            }
        }
        let filter = Filter::parse(params.text("filter"))?;
        let index = self.block_until_changed(&params).await?;
        let body = match route {
            Route::Agent => {
                let config = json!({"Datacenter": datacenter, "NodeName": AGENT, "Server": true});
                json!({"Config": config}).to_string()
            }
            Route::Leader => json!(AGENT).to_string(),
            Route::Catalog(query) if query.view == View::Datacenters => {
                json!([datacenter]).to_string()
            }
            Route::Catalog(query) => {
                let Some(catalog) = self.catalog(index) else {
                    let reason = "the service table is not loaded yet";
                    return Ok(text_response(StatusCode::SERVICE_UNAVAILABLE, reason));
                };
                let reader = Reader { datacenter, agent: AGENT, may_read: &|_| true };
                answer(&catalog, &query, &filter, &reader)?.body
            }
        };
        let mut response = json_response(body);
        response.headers_mut().insert("x-consul-index", index.into());
        response.headers_mut().insert("x-consul-knownleader", HeaderValue::from_static("true"));
        Ok(response)
    }

    /// Waits for a table that is newer than the request's index, if any. Returns the table's version.
    async fn block_until_changed(&self, params: &Params) -> Result<u64> {
        let index = params.number("index")?;
        let wait = match params.text("wait") {
            "" => DEFAULT_WAIT,
            text => {
                parse_duration(text).ok_or_else(|| Error::BadRequest("Invalid wait time".into()))?
            }
        };
        let mut version = self.table.version();
        // An index ahead of the table's comes from elsewhere, so it is answered at once.
        if index == *version.borrow_and_update() {
            let _ = tokio::time::timeout(wait.min(WAIT_MAX), version.changed()).await;
        }
        let current = *version.borrow();
        Ok(current)
    }

    /// Returns the table as a catalog that is no older than `version`.
    fn catalog(&self, version: u64) -> Option<Arc<Catalog>> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if cached.index_floor < version {
            let instances = self.table.instances()?;
            let index_floor = version;
            let catalog = Catalog { instances, index_floor, ..Catalog::default() };
            let catalog = catalog.with_hosts(|_| Indexes { create: version, modify: version });
            *cached = Arc::new(catalog);
        }
        Some(cached.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;
    use synod_kv_coordination::{InstanceRecord, ServiceMode};

    #[derive(Clone)]
    struct Table(watch::Sender<u64>, Arc<Mutex<Option<Vec<Instance>>>>);

    impl ServiceTable for Table {
        fn version(&self) -> watch::Receiver<u64> {
            self.0.subscribe()
        }

        fn instances(&self) -> Option<Vec<Instance>> {
            self.1.lock().expect("not poisoned").clone()
        }
    }

    impl Table {
        fn set(&self, instances: Vec<Instance>) {
            *self.1.lock().expect("not poisoned") = Some(instances);
            self.0.send_modify(|version| *version += 1);
        }
    }

    fn start() -> (Table, ProxyApi) {
        let table = Table(watch::Sender::new(10), Arc::default());
        (table.clone(), ProxyApi::new(Box::new(table), vec!["synod".into(), "dc1".into()], None))
    }

    fn instance(service: &str, port: u16, mode: ServiceMode, token: i64) -> Instance {
        let active = mode == ServiceMode::ActiveActive || token > 0;
        let address = format!("127.0.0.1:{port}");
        let record = InstanceRecord {
            address,
            mode,
            healthy: Some(true),
            active,
            token,
            ..Default::default()
        };
        let service = service.into();
        let instance = port.to_string();
        Instance { service, instance, record, in_office: token > 0, ..Instance::default() }
    }

    async fn call(api: &ProxyApi, method: Method, path: &str) -> (u16, Value) {
        let uri: Uri = format!("/v1/{path}").parse().unwrap();
        match api.read(&method, &uri).await {
            Ok(ok) => (ok.status().as_u16(), serde_json::from_slice(ok.body()).unwrap_or_default()),
            Err(error) => (error.status().as_u16(), Value::Null),
        }
    }

    #[tokio::test]
    async fn lists_and_watches_instances() {
        let (table, api) = start();
        let get = async |path: &str| call(&api, Method::GET, path).await;
        assert_eq!(get("agent/self").await.1["Config"]["Datacenter"], "synod");
        assert_eq!(get("catalog/services").await.0, 503);
        let web = instance("web", 3, ServiceMode::ActiveActive, 0);
        let db = |port, token| instance("db", port, ServiceMode::ActivePassive, token);
        table.set(vec![db(1, 7), db(2, 0), web.clone()]);
        let services = json!({"db": ["active", "passive"], "web": []});
        assert_eq!(get("catalog/services?dc=DC1").await.1, services);
        for (path, pointer, expected) in [
            ("health/service/db", "/Checks/0/Status", json!(["passing", "critical"])),
            ("health/service/db?passing", "/Service/Port", json!([1])),
            ("health/service/DB?tag=active", "/Service/ID", json!(["db/1"])),
            ("catalog/service/db/", "/ServicePort", json!([1, 2])),
            ("catalog/service/db?filter=ServicePort!=1", "/ServicePort", json!([2])),
            ("catalog/service/db?node-meta=a:b", "/ServicePort", json!([])),
            ("health/state/critical", "/CheckID", json!(["db/2"])),
        ] {
            let list = get(path).await.1;
            let found =
                list.as_array().expect(path).iter().map(|one| one.pointer(pointer).cloned());
            assert_eq!(found.collect::<Value>(), expected, "{path}");
        }
        assert_eq!(get("health/service/db?index=x").await.0, 400);
        assert_eq!(get("health/service/db?dc=other").await.0, 500);

        let change = async { table.set(vec![web]) };
        let (woken, ()) = tokio::join!(get("catalog/services?index=11"), change);
        assert_eq!(woken, (200, json!({"web": []})));
        assert_eq!(get("catalog/services?index=11").await, woken);
    }

    #[tokio::test]
    async fn other_paths_return_501_at_once() {
        let (_table, api) = start();
        for (method, path) in [
            (Method::GET, "kv/a?index=10&wait=10m"),
            (Method::PUT, "kv/a"),
            (Method::GET, "session/info/1"),
            (Method::PUT, "catalog/register"),
            (Method::GET, "agent/service/web"),
            (Method::PUT, "agent/check/register"),
        ] {
            assert_eq!(call(&api, method, path).await.0, 501, "{path}");
        }
    }
}
