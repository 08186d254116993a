//! Makes the observations for [`Readiness`], which opens and closes the public listeners.

use crate::catalog::{Catalog, RegistryState};
use crate::passthrough::TLS_PORT;
use crate::route_table::RouteKind;
use crate::upstream::pool::InstancePool;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use synod_base::Tick;
use synod_proxy_balance::{Connectivity, Readiness, RegistryStatus};
use tokio::task::JoinSet;

const INTERVAL_MS: u64 = 2_000;
/// The time without the cluster after which instances are tried. An election is shorter.
const CUT_OFF_AFTER: Duration = Duration::from_secs(5);
/// The longest wait for certificates, so that an unreadable one does not keep all sites closed.
const CERTIFICATES_TIMEOUT: Duration = Duration::from_secs(5);
const START_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum connection attempts in flight.
const DIALS_MAX: usize = 64;

/// An instance, with the public port of a route that passes connections through to it.
type Target = (Arc<InstancePool>, Option<u16>);

/// Closes the public listeners at once. The future keeps them open while the balancer can serve.
pub fn refuse_unless_ready(catalog: Arc<Catalog>) -> impl Future<Output = ()> {
    let mut state = Readiness::Starting;
    catalog.refusal.send_replace(state.refusal());
    let mut instances = catalog.subscribe();
    let mut routes = catalog.routes_changed.subscribe();
    async move {
        wait_until_loaded(&catalog).await;
        loop {
            let round = async {
                state = state.next(observe(&catalog).await);
                publish(&catalog, state.refusal());
                tokio::time::sleep(Duration::from_millis(INTERVAL_MS)).await;
            };
            tokio::select! {
                biased;
                () = round => {}
                _ = instances.changed() => {}
                _ = routes.changed() => {}
            }
        }
    }
}

/// Without a host's certificate, handshakes would fail, and its site would be served without TLS.
async fn wait_until_loaded(catalog: &Catalog) {
    while observe(catalog).await == Connectivity::Uninformed {
        tokio::time::sleep(START_INTERVAL).await;
    }
    let began = tokio::time::Instant::now();
    while catalog.certificates.is_loading() && began.elapsed() < CERTIFICATES_TIMEOUT {
        tokio::time::sleep(START_INTERVAL).await;
    }
}

fn publish(catalog: &Catalog, refusal: Option<&'static str>) {
    if !catalog.refusal.send_if_modified(|known| std::mem::replace(known, refusal) != refusal) {
        return;
    }
    match refusal {
        Some(reason) => {
            tracing::warn!(target: "synod::proxy", event = "refusing", reason, "refusing public connections")
        }
        None => {
            tracing::info!(target: "synod::proxy", event = "accepting", "accepting public connections")
        }
    }
}

async fn observe(catalog: &Catalog) -> Connectivity {
    match catalog.state() {
        _ if catalog.loaded_rules().is_none() => Connectivity::Uninformed,
        RegistryState::Unknown(_) => Connectivity::Uninformed,
        RegistryState::Stale(since, _) if since.elapsed() >= CUT_OFF_AFTER => {
            let targets = routed_instances(catalog);
            Connectivity::CutOff {
                instances: targets.len(),
                reaches_any: reaches_any(catalog, targets).await,
            }
        }
        RegistryState::Synced | RegistryState::Stale(..) => Connectivity::Informed,
    }
}

fn routed_instances(catalog: &Catalog) -> Vec<Target> {
    let rules = catalog.rules();
    let services = catalog.services();
    let mut targets = Vec::new();
    let port_of = |route: &str| match RouteKind::of(route) {
        RouteKind::Http => None,
        RouteKind::Tls(_) => Some(TLS_PORT),
        RouteKind::Tcp(port) => Some(port),
    };
    let routed = rules.iter().map(|(route, rule)| (port_of(route), &rule.target.service));
    for (port, name) in BTreeSet::from_iter(routed) {
        let Some(service) = services.get(name) else { continue };
        let instances = service.snapshot().endpoints.into_iter();
        let usable = instances.filter(|one| one.endpoint.member.status != RegistryStatus::Out);
        targets.extend(usable.map(|one| (one.target, port)));
    }
    targets
}

async fn reaches_any(catalog: &Catalog, mut targets: Vec<Target>) -> bool {
    // An overloaded instance may accept no connection, and still answer on those that it has.
    let recently = Tick(catalog.clock.now().0.saturating_sub(INTERVAL_MS));
    if targets.iter().any(|(pool, _)| pool.has_answered_since(recently)) {
        return true;
    }
    let mut dials = JoinSet::new();
    let limit = catalog.settings.timeouts.connect;
    loop {
        while dials.len() < DIALS_MAX
            && let Some((pool, port)) = targets.pop()
        {
            dials.spawn(synod_task::boxed(async move {
                pool.connect_for(port, None, limit).await.is_ok()
            }));
        }
        match dials.join_next().await {
            Some(Ok(true)) => return true,
            Some(_) => {}
            None => return false,
        }
    }
}
