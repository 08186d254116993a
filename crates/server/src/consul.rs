//! The router of a node's Consul listeners.

use crate::security::guard::consul_guard;
use crate::settings::Settings;
use synod_api_consul::{ConsulApi, required_access};
use synod_api_etcd::EtcdApi;
use synod_http::Router;

/// Starts Consul's API, adds its metrics to the `shared` router, and returns a router of its own.
/// That one shares the node's connection limits, and closes when the node drains its clients.
pub fn start(settings: &Settings, etcd: &EtcdApi, shared: &Router) -> Router {
    let (keyspace, connections) = (etcd.keyspace(), etcd.connections());
    let api = ConsulApi::start(keyspace.clone(), settings.name.clone(), connections.clone());
    let guard = consul_guard(keyspace, etcd.login());
    let mut router = Router::new(guard, settings.cors.value().clone(), connections.clone());
    router.set_name("consul");
    router.route("/", required_access, api.clone());
    shared.register_metrics(move |page| api.write_metrics(page));
    router
}
