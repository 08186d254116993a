//! A node's Consul listeners.

use crate::Outcome;
use crate::security::guard::consul_guard;
use crate::settings::Settings;
use synod_api_consul::{ConsulApi, required_access};
use synod_api_etcd::EtcdApi;
use synod_http::{ConnectionLimits, ListenConfig, Router};

/// Serves Consul's API, if any addresses are configured, and adds its metrics to the `main` router.
/// The listeners share the node's connection limits, and close when the node drains its clients.
pub async fn start(
    settings: &Settings,
    listeners: &[ListenConfig],
    etcd: &EtcdApi,
    main: &Router,
    limits: ConnectionLimits,
) -> Outcome {
    if listeners.is_empty() {
        return Ok(());
    }
    let (keyspace, connections) = (etcd.keyspace(), etcd.connections());
    let api = ConsulApi::start(keyspace.clone(), settings.name.clone(), connections.clone());
    let guard = consul_guard(keyspace, etcd.login());
    let mut router = Router::new(guard, settings.cors.value().clone(), connections.clone());
    router.set_name("consul");
    router.route("/", required_access, api.clone());
    router.serve(listeners, limits).await.map_err(|e| e.to_string())?;
    main.register_metrics(move |page| api.write_metrics(page));
    Ok(())
}
