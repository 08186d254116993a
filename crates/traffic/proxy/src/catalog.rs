//! The service table, as last read from the registry.

use crate::access_log::AccessLog;
use crate::acme::Certificates;
use crate::console::Console;
use crate::dns::host_cache::HostCache;
use crate::error::ProxyError;
use crate::fields::Name;
use crate::front_proxy::Front;
use crate::gate::{Gate, render_refusals};
use crate::listen::Audience;
use crate::message::Request;
use crate::metrics::FrontendCounters;
use crate::request_series::RequestSeries;
use crate::route::{RouteMatch, route, without_port};
use crate::route_table::{Matched, ROUTES, RouteTable};
use crate::settings::{Clock, Settings};
use crate::trace::TraceStore;
use crate::traffic::Traffic;
use crate::upstream::relay::RelayAccess;
use crate::upstream::service::Service;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};
use synod_api_records::routes::NO_ROUTE_REVISION;
use synod_api_records::routes::{FrontProxy, HostGrants};
use synod_client::{Client, Error, Instance};
use synod_kv_coordination::{SERVICES, ServiceMode};
use synod_process::Callers;
use tokio::sync::watch;

/// Retry delay after a registry error.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Retry delay for routes, which change rarely.
const ROUTES_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Interval and timeout of the cluster liveness probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Outage length after which sessions may have expired: agents' sessions have a 1 s TTL.
const OUTAGE_THRESHOLD: Duration = Duration::from_millis(2_500);
/// Grace period after an outage for owners of expired sessions to register again.
const REREGISTER_GRACE: Duration = Duration::from_secs(5);

/// Returns the Unix time in µs, which exceeds any table index of an earlier run.
fn first_index() -> u64 {
    crate::access_log::now_us()
}

type Services = BTreeMap<String, Arc<Service>>;

/// The result of routing a request.
pub(crate) struct Resolved {
    pub service: Arc<Service>,
    /// The length of the path prefix that selected the service.
    pub prefix: usize,
    /// The pattern of the route that selected it, or an empty string.
    pub route: String,
    pub gate: Option<Arc<Gate>>,
    /// The revision of that route or [`NO_ROUTE_REVISION`], if the request is logged.
    pub logged: Option<i64>,
}

/// The services that a proxy sends requests to.
pub struct Catalog {
    pub(crate) settings: Settings,
    pub(crate) clock: Clock,
    pub(crate) frontend: Arc<FrontendCounters>,
    pub(crate) traces: TraceStore,
    pub access_log: AccessLog,
    pub probe_answers: watch::Sender<Vec<synod_diagnose::ProbeAnswer>>,
    /// Why the public listeners are closed, if they are.
    pub(crate) refusal: watch::Sender<Option<&'static str>>,
    /// The public ports that could not be opened again, with the reasons.
    pub(crate) lost_ports: watch::Sender<BTreeMap<u16, String>>,
    pub(crate) certificates: Arc<Certificates>,
    pub(crate) console: Console,
    pub(crate) requests: Arc<RequestSeries>,
    pub(crate) callers: Callers,
    relays: Arc<RelayAccess>,
    services: RwLock<Arc<Services>>,
    /// Lowercase to original name, for services with capitals: host names are case-insensitive.
    capitalized: RwLock<BTreeMap<String, String>>,
    rules: RwLock<Arc<RouteTable>>,
    front: RwLock<Option<Arc<Front>>>,
    /// Whether the routes have been read at least once.
    has_rules: AtomicBool,
    /// Notifies of new routes.
    pub(crate) routes_changed: watch::Sender<()>,
    /// Why the ports of TCP routes cannot be opened.
    pub(crate) port_failures: watch::Sender<BTreeMap<u16, String>>,
    /// The ports of TCP routes that are open.
    pub open_ports: watch::Sender<BTreeSet<u16>>,
    /// Table version.
    changed: watch::Sender<u64>,
    registry: Mutex<RegistryState>,
    contact: Mutex<Contact>,
    /// The registry's actual contents, while the table retains instances that have yet to register
    /// again.
    latest: Mutex<Option<Vec<Instance>>>,
    /// Resolved addresses of instances registered by host name.
    pub(crate) hosts: HostCache,
    /// Token that this proxy adds to requests to detect loops.
    pub(crate) loop_token: String,
    /// The request ID of this proxy's probes.
    pub(crate) probe_id: String,
    probe_key: RandomState,
}

/// Times of contact with the cluster.
#[derive(Clone, Copy)]
struct Contact {
    last: Instant,
    /// First contact after the last outage.
    reconnected: Option<Instant>,
}

/// Whether the table is up to date.
#[derive(Clone, Debug)]
pub(crate) enum RegistryState {
    /// Never read, with the reason.
    Unknown(String),
    Synced,
    /// Stale since this time, with the reason.
    Stale(Instant, String),
}

impl Catalog {
    /// Creates an empty catalog.
    pub fn new(settings: Settings) -> Arc<Catalog> {
        let loop_token = format!("synod-{:016x}", RandomState::new().hash_one(first_index()));
        Arc::new(Catalog {
            loop_token,
            probe_id: format!("probe-{:016x}", RandomState::new().hash_one(first_index())),
            probe_key: RandomState::new(),
            probe_answers: watch::Sender::new(Vec::new()),
            contact: Mutex::new(Contact { last: Instant::now(), reconnected: None }),
            latest: Mutex::default(),
            hosts: HostCache::default(),
            requests: Arc::new(RequestSeries::new(&settings)),
            callers: Callers::default(),
            settings,
            clock: Clock::start(),
            frontend: Arc::default(),
            traces: TraceStore::default(),
            access_log: AccessLog::default(),
            refusal: watch::Sender::default(),
            lost_ports: watch::Sender::default(),
            certificates: Arc::default(),
            console: Console::default(),
            relays: Arc::default(),
            services: RwLock::default(),
            capitalized: RwLock::default(),
            rules: RwLock::default(),
            front: RwLock::default(),
            has_rules: AtomicBool::new(false),
            routes_changed: watch::Sender::default(),
            port_failures: watch::Sender::default(),
            open_ports: watch::Sender::default(),
            changed: watch::Sender::new(first_index()),
            registry: Mutex::new(RegistryState::Unknown("no response from the cluster yet".into())),
        })
    }

    /// Follows the registry for as long as the future is polled. The last table stays in use while
    /// the cluster is unreachable or has no quorum.
    pub async fn follow(&self, client: &Client) {
        self.console.nodes.set_client(client);
        tokio::select! {
            () = self.watch(client) => {}
            () = self.watch_routes(client) => {}
            () = self.relays.follow(client) => {}
            () = self.probe(client) => {}
        }
    }

    /// Sets the secret with which containers are reached through their relays, or why there is none.
    pub fn set_balancer_secret(&self, secret: Result<String, String>) {
        self.relays.set(secret);
    }

    async fn watch_routes(&self, client: &Client) {
        let (sender, grants) = watch::channel(self.rules().grants.clone());
        let (answered, mut front) = watch::channel(());
        let routes = async {
            // Without the setting, a proxy's visitors would get redirects in a loop.
            let _ = front.changed().await;
            self.apply_routes(client, grants).await;
        };

        tokio::join!(
            crate::host_grants::follow(client, &sender),
            crate::front_proxy::follow(self, client, &answered),
            routes
        );
    }

    /// Sets the proxy in front of the public listeners. Their open connections are renewed.
    pub fn set_front_proxy(&self, setting: Option<&FrontProxy>) {
        *self.front.write().unwrap_or_else(PoisonError::into_inner) =
            setting.map(|setting| Arc::new(Front::new(setting)));
    }

    pub(crate) fn front(&self) -> Option<Arc<Front>> {
        self.front.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    async fn apply_routes(&self, client: &Client, mut grants: watch::Receiver<HostGrants>) {
        // No wildcard is served before its limits are known.
        let _ = grants.changed().await;
        let mut routes = client.mirror(ROUTES);
        let mut warned = false;
        loop {
            let has_routes = !routes.entries().is_empty();
            let changed = tokio::select! {
                changed = routes.changed() => changed,
                _ = grants.changed(), if has_routes => Ok(()),
            };
            match changed {
                Ok(()) => {
                    warned = false;
                    let entries = routes.entries().iter();
                    self.set_route_entries(
                        entries.map(|(key, one)| (&key[..], &one.value[..], one.modified)),
                        grants.borrow().clone(),
                    );
                }
                Err(e) => {
                    // Keep the last routes. Without read permission there are none.
                    if matches!(e, Error::Refused(_)) && !std::mem::replace(&mut warned, true) {
                        tracing::warn!(
                            target: "synod::proxy",
                            error = %e,
                            "cannot watch routes"
                        );
                    }
                    tokio::time::sleep(ROUTES_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Replaces all routes with the key-value pairs under [`ROUTES`].
    pub fn set_routes<'a>(&self, pairs: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
        self.set_route_entries(pairs.map(|(key, value)| (key, value, 0)), HostGrants::default());
    }

    fn set_route_entries<'a>(
        &self,
        entries: impl Iterator<Item = (&'a [u8], &'a [u8], i64)>,
        grants: HostGrants,
    ) {
        let (mut rules, bad) = RouteTable::parse(entries);
        rules.keep_gates(&self.rules());
        rules.grants = grants;
        self.certificates.set_foreign_hosts(rules.foreign_hosts());
        for route in bad {
            tracing::warn!(
                target: "synod::proxy",
                key = route,
                "not serving an invalid route; replace it with `synod route set`"
            );
        }
        *self.rules.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(rules);
        self.has_rules.store(true, Ordering::Release);
        self.routes_changed.send_replace(());
    }

    /// Returns the `Proxy-Authorization` with which this proxy's probes pass a host's gates. Unlike their
    /// request ID, it is not forwarded.
    pub(crate) fn probe_token(&self, host: &str) -> String {
        format!("probe {:016x}", self.probe_key.hash_one(host))
    }

    /// Returns why visitors cannot connect to the public ports, or to one of those for HTTP.
    pub(crate) fn closed_reason(&self) -> Option<String> {
        let (refusal, routed) = (*self.refusal.borrow(), self.routed_ports());
        let lost = self.lost_ports.borrow().clone();
        let lost = lost.into_iter().find(|(port, _)| !routed.contains(port));
        refusal.map(str::to_owned).or(lost.map(|(_, reason)| reason))
    }

    /// Returns the ports of the TCP routes.
    pub fn routed_ports(&self) -> BTreeSet<u16> {
        self.rules().ports.clone()
    }

    async fn watch(&self, client: &Client) {
        let mut instances = client.follow_instances();
        loop {
            match instances.next().await {
                Ok(registered) => self.set(registered),
                Err(e) => {
                    self.mark_unreachable(e.to_string());
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Replaces all instances. Shortly after a cluster outage, retains active/active instances that
    /// have yet to register again.
    pub fn set(&self, instances: Vec<Instance>) {
        if matches!(*self.registry(), RegistryState::Stale(..)) {
            self.lock_contact().reconnected = Some(Instant::now());
        }
        self.record_contact();
        let mut current = instances;

        // The end of the grace period must not bring back a table that this one replaces.
        let mut actual_table = None;
        if self.lock_contact().reconnected.is_some_and(|back| back.elapsed() < REREGISTER_GRACE) {
            let services = self.services();
            let before = services.values().flat_map(|service| service.instances());
            let is_gone = |old: &Instance| {
                !current
                    .iter()
                    .any(|new| (&old.service, &old.instance) == (&new.service, &new.instance))
            };
            // An active/passive instance may no longer be the active one.
            let active_active =
                before.map(|(i, _)| i).filter(|i| i.record.mode == ServiceMode::ActiveActive);
            let retained: Vec<Instance> = active_active.filter(is_gone).collect();
            actual_table = (!retained.is_empty()).then(|| current.clone());
            current.extend(retained);
        }
        *self.latest.lock().unwrap_or_else(PoisonError::into_inner) = actual_table;
        self.replace(current);
    }

    /// Drops retained instances once the grace period is over.
    fn end_grace_period(&self) {
        if self.lock_contact().reconnected.is_some_and(|back| back.elapsed() < REREGISTER_GRACE) {
            return;
        }
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(latest) = latest {
            self.replace(latest);
        }
    }

    /// Drops the services whose planned restart has brought no instance in time.
    fn end_holds(&self) {
        let is_gone = |service: &Arc<Service>| service.is_gone(self.settings.timeouts.hold);
        if self.services().values().any(is_gone) {
            let mut services = self.services.write().unwrap_or_else(PoisonError::into_inner);
            Arc::make_mut(&mut *services).retain(|_, service| !is_gone(service));
        }
    }

    fn replace(&self, instances: Vec<Instance>) {
        self.hosts.refresh(&instances);
        let mut by_service: BTreeMap<String, Vec<Instance>> = BTreeMap::new();
        for instance in instances {
            by_service.entry(instance.service.clone()).or_default().push(instance);
        }
        let before = self.services();
        let mut services = Services::new();
        for (name, instances) in by_service {
            let seed = RandomState::new().hash_one(&name);
            let new = || {
                Service::new(&name, self.settings.balance, seed, self.clock, self.requests.clone())
            };
            let service = before.get(&name).cloned().unwrap_or_else(|| Arc::new(new()));
            service.set(instances, &self.relays);
            services.insert(name, service);
        }
        // In-flight requests may still reference a removed service.
        let removed =
            Vec::from_iter(before.iter().filter(|(name, _)| !services.contains_key(*name)));
        for (name, service) in removed {
            service.set(Vec::new(), &self.relays);
            if service.is_gone(self.settings.timeouts.hold) {
                tracing::info!(target: "synod::proxy", service = name, "a service has no instance left");
            } else {
                services.insert(name.clone(), service.clone());
            }
        }
        let names = services.keys().map(|name| (name.to_ascii_lowercase(), name.clone()));
        *self.capitalized.write().unwrap_or_else(PoisonError::into_inner) =
            names.filter(|(lowercase, name)| lowercase != name).collect();
        *self.services.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(services);
        let previous = std::mem::replace(&mut *self.registry(), RegistryState::Synced);
        if !matches!(previous, RegistryState::Synced) {
            tracing::info!(target: "synod::proxy", "watching the service registry");
        }
        self.changed.send_modify(|version| *version += 1);
    }

    /// Marks the registry as unreachable.
    pub fn mark_unreachable(&self, reason: String) {
        let mut registry = self.registry();
        let is_new = match &mut *registry {
            RegistryState::Unknown(before) => std::mem::replace(before, reason.clone()) != reason,
            RegistryState::Stale(_, before) => {
                *before = reason.clone();
                false
            }
            RegistryState::Synced => {
                *registry = RegistryState::Stale(self.last_contact(), reason.clone());
                true
            }
        };
        drop(registry);
        if is_new {
            tracing::warn!(
                target: "synod::proxy",
                error = reason,
                "the service registry is unreachable; using the last known table"
            );
        }
    }

    fn registry(&self) -> MutexGuard<'_, RegistryState> {
        // Ignore poisoning: the value is replaced in one step.
        self.registry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn state(&self) -> RegistryState {
        let contact = self.last_contact();
        let state = self.registry().clone();
        match state {
            // If all members are stalled, no error arrives.
            RegistryState::Synced if contact.elapsed() > PROBE_TIMEOUT => {
                RegistryState::Stale(contact, "the cluster is not responding".into())
            }
            state => state,
        }
    }

    fn lock_contact(&self) -> MutexGuard<'_, Contact> {
        self.contact.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn last_contact(&self) -> Instant {
        self.lock_contact().last
    }

    fn record_contact(&self) {
        let mut contact = self.lock_contact();
        if contact.last.elapsed() > OUTAGE_THRESHOLD {
            contact.reconnected = Some(Instant::now());
        }
        contact.last = Instant::now();
    }

    /// Probes the cluster periodically, because a stalled member looks like a registry without
    /// changes. A failed probe makes the client fail over, and the watch moves with it.
    async fn probe(&self, client: &Client) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            self.end_grace_period();
            self.end_holds();
            // The watch reports errors.
            if client.get(SERVICES).await.is_ok() {
                self.record_contact();
            }
        }
    }

    pub(crate) fn services(&self) -> Arc<Services> {
        self.services.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the traffic since the last call, omitting idle services.
    pub fn traffic(&self) -> BTreeMap<String, Traffic> {
        let services = self.services();
        let by_service = services.iter().map(|(name, service)| (name, service.traffic()));
        let busy = by_service.filter(|(_, traffic)| *traffic != Traffic::default());
        busy.map(|(name, traffic)| (name.clone(), traffic)).collect()
    }

    /// Returns the requests and latency of each instance, in the Prometheus text format. Call it
    /// every few seconds: it also drops the series of removed instances.
    pub fn request_series(&self) -> String {
        let mut page = self.requests.render(Instant::now());
        if self.settings.record && self.settings.service.is_none() {
            page += &render_refusals(&self.rules());
        }
        page
    }

    /// Subscribes to the table's version, which also increases across restarts.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    pub(crate) fn rules(&self) -> Arc<RouteTable> {
        self.rules.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the console's host, if a request to a public listener is for it.
    pub(crate) fn console_host(&self, audience: Audience, request: &Request) -> Option<String> {
        let rules = self.rules.read().unwrap_or_else(PoisonError::into_inner);
        let host = rules.console_host.as_ref().filter(|_| audience == Audience::Public)?;
        let named = request.authority.as_deref().or_else(|| request.fields.text(Name::Host))?;
        without_port(named).trim_end_matches('.').eq_ignore_ascii_case(host).then(|| host.clone())
    }

    /// Returns the routes, once they have been read.
    pub(crate) fn loaded_rules(&self) -> Option<Arc<RouteTable>> {
        self.has_rules.load(Ordering::Acquire).then(|| self.rules())
    }

    fn route(
        &self,
        services: &Services,
        host: Option<&str>,
        path: &str,
    ) -> Result<RouteMatch, Option<String>> {
        let capitalized = self.capitalized.read().unwrap_or_else(PoisonError::into_inner);
        route(host, path, |name| services.contains_key(name), &capitalized)
    }

    /// Returns whether a service has this host name.
    pub(crate) fn is_service_host(&self, host: &str) -> bool {
        self.route(&self.services(), Some(host), "/").is_ok()
    }

    /// Explains how a request for this host and path is currently routed.
    pub(crate) fn explain_route(&self, host: &str, path: &str) -> String {
        if self.settings.service.is_some() {
            return "by --service".into();
        }
        if let Some(Matched { pattern, .. }) =
            self.rules().find_raw(without_port(host), path, Audience::Public)
        {
            return format!("by the route {pattern}");
        }
        match self.route(&self.services(), Some(host), path) {
            Ok(RouteMatch { prefix: 0, .. }) => "by its host".into(),
            Ok(_) => "by its path prefix".into(),
            Err(_) => "by an earlier routing table".into(),
        }
    }

    /// Like [`Self::find`], but uses only the route table.
    pub(crate) fn find_routed(
        &self,
        host: Option<&str>,
        path: &str,
    ) -> Result<Resolved, ProxyError> {
        // Caches store a 404, so it must not mean "not loaded yet".
        if !self.has_rules.load(Ordering::Acquire) {
            return Err(ProxyError::no_table("the routes are not loaded yet"));
        }
        let rules = self.rules();
        let host = without_port(host.unwrap_or_default());
        self.resolve(rules.find(host, path, Audience::Public).ok_or_else(ProxyError::no_route)?)
    }

    fn resolve(
        &self,
        Matched { pattern, rule, prefix }: Matched<'_>,
    ) -> Result<Resolved, ProxyError> {
        let name = &rule.target.service;
        if let Some(service) = self.services().get(name).cloned() {
            let gate = rule.gate.clone();
            let logged = rule.logged_revision();
            return Ok(Resolved { service, prefix, route: pattern, gate, logged });
        }

        let error = match self.state() {
            _ if name.is_empty() => ProxyError::invalid_route(&pattern),
            RegistryState::Unknown(reason) => ProxyError::no_table(&reason),
            _ => ProxyError::dangling_route(&pattern, name),
        };
        let Some(gate) = &rule.gate else { return Err(error) };

        // Without a service, there is nothing for the staff to see either.
        gate.check_maintenance(|| None)?;
        Err(gate.decorate(error))
    }

    /// Returns a request's service.
    pub(crate) fn find(&self, host: Option<&str>, path: &str) -> Result<Resolved, ProxyError> {
        if self.settings.service.is_none()
            && let Some(matched) =
                self.rules().find(without_port(host.unwrap_or_default()), path, Audience::Internal)
        {
            return self.resolve(matched);
        }
        let services = self.services();
        let found = match &self.settings.service {
            Some(name) => Ok(RouteMatch { service: name.clone(), prefix: 0 }),
            None => self.route(&services, host, path),
        };
        let service_name = match found {
            Ok(RouteMatch { service, prefix }) => match services.get(&service).cloned() {
                Some(service) => {
                    let is_logged = prefix > 0 && !self.rules().is_unlogged(&service.name);
                    return Ok(Resolved {
                        service,
                        prefix,
                        route: String::new(),
                        gate: None,
                        logged: is_logged.then_some(NO_ROUTE_REVISION),
                    });
                }
                None => Some(service),
            },
            Err(requested) => requested,
        };
        if let RegistryState::Unknown(reason) = self.state() {
            return Err(ProxyError::no_table(&reason));
        }
        let service_names: Vec<String> = services.keys().cloned().collect();
        Err(ProxyError::no_service(service_name.as_deref(), &service_names))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_coordination::InstanceRecord;

    fn instance(name: &str) -> Instance {
        let record = InstanceRecord {
            address: "127.0.0.1:1".into(),
            mode: ServiceMode::ActiveActive,
            ..InstanceRecord::default()
        };
        Instance { service: "web".into(), instance: name.into(), record, ..Instance::default() }
    }

    #[tokio::test]
    async fn instance_that_registers_just_after_the_grace_period_is_kept() {
        let catalog = Catalog::new(Settings::default());
        let names = || {
            let all = catalog.services().get("web").map(|web| web.instances()).unwrap_or_default();
            Vec::from_iter(all.into_iter().map(|(instance, _)| instance.instance))
        };

        catalog.set(vec![instance("0@n1")]);
        catalog.mark_unreachable("the leader is lost".into());
        catalog.set(Vec::new());
        assert_eq!(names(), ["0@n1"]);

        catalog.lock_contact().reconnected = None;
        catalog.set(vec![instance("0@n2")]);
        catalog.end_grace_period();
        assert_eq!(names(), ["0@n2"]);
    }
}
