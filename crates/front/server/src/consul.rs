//! Connects Consul's API to a node's routers, and to a proxy's admin listener.

use crate::security::guard::consul_guard;
use crate::security::local_access::welcomes_guests;
use crate::settings::Settings;
use std::sync::Arc;
use synod_api_consul::{ConsulApi, ProxyApi, Registrar, ServiceTable, required_access};
use synod_api_etcd::EtcdApi;
use synod_http::{Caller, Request, RequiredAccess, Router, is_read_only};
use synod_kv_coordination::Instance;
use synod_proxy::{Catalog, ConsulHandler};
use tokio::sync::watch;

/// Adds the console's page to the `shared` router, since every node has the catalog. If the node
/// `listens` for Consul's clients, also starts the API and returns a separate router, which shares
/// the node's connection limits and closes when the node drains its clients.
pub fn start(
    settings: &Settings,
    etcd: &EtcdApi,
    shared: &mut Router,
    listens: bool,
) -> Option<Router> {
    let keyspace = etcd.keyspace();
    let connections = etcd.connections();
    let api = ConsulApi::new(
        keyspace.clone(),
        settings.name.clone(),
        connections.clone(),
        welcomes_guests,
    );
    let permission = |request: &Request| {
        if is_read_only(request.method()) { RequiredAccess::User } else { RequiredAccess::Root }
    };
    let page = api.clone();
    shared.route("/synod/consul", permission, move |_: Request, caller: Caller| {
        page.clone().overview(caller)
    });
    if !listens {
        return None;
    }
    api.start();
    let guard = consul_guard(keyspace, etcd.login());
    let mut router = Router::new(guard, settings.cors.value().clone(), connections.clone());
    router.set_name("consul");
    router.route("/", required_access, api.clone());
    shared.register_metrics(move |page| api.write_metrics(page));
    Some(router)
}

struct ProxyTable(Arc<Catalog>);

impl ServiceTable for ProxyTable {
    fn version(&self) -> watch::Receiver<u64> {
        self.0.subscribe()
    }

    fn instances(&self) -> Option<Vec<Instance>> {
        self.0.all_instances()
    }
}

/// Returns the handler with which a proxy serves its `catalog` to Consul's clients.
pub fn proxy_handler(
    catalog: &Arc<Catalog>,
    registrar: Option<Arc<dyn Registrar>>,
) -> ConsulHandler {
    let table = Box::new(ProxyTable(catalog.clone()));
    let api = Arc::new(ProxyApi::new(table, catalog.datacenters().to_vec(), registrar));
    Arc::new(move |request| {
        let api = api.clone();
        Box::pin(async move { api.handle(request).await })
    })
}
