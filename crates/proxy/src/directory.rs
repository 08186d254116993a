//! The service table, as last read from the registry.

use crate::account::Accounts;
use crate::hosts::Hosts;
use crate::metrics::Front;
use crate::refusal::Refused;
use crate::route::{Route, route, without_port};
use crate::rules::{ROUTES, Rules};
use crate::service::Service;
use crate::settings::{Clock, Settings};
use crate::traffic::Traffic;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use synod_client::{Client, Error, Instance};
use synod_coord::{SERVICES, ServiceMode};
use tokio::sync::watch;

/// Retry delay after a registry error.
const AGAIN_AFTER: Duration = Duration::from_millis(200);

/// Retry delay for routes, which change rarely.
const ROUTES_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// Interval and timeout of the cluster liveness probe.
const PULSE_EVERY: Duration = Duration::from_secs(1);
const PULSE_WITHIN: Duration = Duration::from_secs(5);
/// Outage length after which sessions may have expired: agents' sessions have a 1 s TTL.
const AWAY: Duration = Duration::from_millis(2_500);
/// Grace period after an outage for owners of expired sessions to register again.
const BACK_WITHIN: Duration = Duration::from_secs(5);

/// Returns the Unix time in µs, which exceeds any table index of an earlier run.
fn first_index() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_micros().try_into().unwrap_or(1)
}

type Services = BTreeMap<String, Arc<Service>>;

/// The services that a proxy sends requests to.
pub struct Directory {
    pub(crate) settings: Settings,
    pub(crate) clock: Clock,
    pub(crate) front: Arc<Front>,
    pub(crate) accounts: Accounts,
    services: RwLock<Arc<Services>>,
    /// Lowercase to original name, for services with capitals: host names are case-insensitive.
    capitalized: RwLock<BTreeMap<String, String>>,
    rules: RwLock<Arc<Rules>>,
    /// Whether the routes have been read at least once.
    has_rules: AtomicBool,
    /// Table version.
    changed: watch::Sender<u64>,
    registry: Mutex<Registry>,
    heard: Mutex<Heard>,
    /// The registry's actual contents, while the table retains instances that have yet to register
    /// again.
    latest: Mutex<Option<Vec<Instance>>>,
    /// Resolved addresses of instances registered by host name.
    pub(crate) hosts: Hosts,
    /// Token that this proxy adds to requests to detect loops.
    pub(crate) mark: String,
}

/// Times of contact with the cluster.
#[derive(Clone, Copy)]
struct Heard {
    last: Instant,
    /// First contact after the last outage.
    back: Option<Instant>,
}

/// Whether the table is up to date.
#[derive(Clone, Debug)]
pub(crate) enum Registry {
    /// Never read, with the reason.
    Unknown(String),
    Followed,
    /// Stale since this time, with the reason.
    Lost(Instant, String),
}

impl Directory {
    /// Creates an empty directory.
    pub fn new(settings: Settings) -> Arc<Directory> {
        let mark = format!("synod-{:016x}", RandomState::new().hash_one(first_index()));
        Arc::new(Directory {
            mark,
            heard: Mutex::new(Heard { last: Instant::now(), back: None }),
            latest: Mutex::default(),
            hosts: Hosts::default(),
            settings,
            clock: Clock::start(),
            front: Arc::default(),
            accounts: Accounts::default(),
            services: RwLock::default(),
            capitalized: RwLock::default(),
            rules: RwLock::default(),
            has_rules: AtomicBool::new(false),
            changed: watch::Sender::new(first_index()),
            registry: Mutex::new(Registry::Unknown("the cluster was not heard of yet".into())),
        })
    }

    /// Follows the registry for as long as the future is polled. The last table stays in use while
    /// the cluster is unreachable or has no quorum.
    pub async fn follow(&self, client: &Client) {
        tokio::select! {
            () = self.watch(client) => {}
            () = self.watch_routes(client) => {}
            () = self.pulse(client) => {}
        }
    }

    async fn watch_routes(&self, client: &Client) {
        let (mut routes, mut told) = (client.mirror(ROUTES), false);
        loop {
            match routes.changed().await {
                Ok(()) => {
                    told = false;
                    let all = routes.entries().iter();
                    self.set_routes(all.map(|(key, entry)| (&key[..], &entry.value[..])));
                }
                Err(e) => {
                    // Keep the last routes. Without read permission there are none.
                    if matches!(e, Error::Refused(_)) && !std::mem::replace(&mut told, true) {
                        tracing::warn!(
                            target: "synod::proxy",
                            error = %e,
                            "routes by host and path are not followed"
                        );
                    }
                    tokio::time::sleep(ROUTES_AGAIN_AFTER).await;
                }
            }
        }
    }

    /// Replaces all routes with the key-value pairs under [`ROUTES`].
    pub fn set_routes<'a>(&self, pairs: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
        let (rules, bad) = Rules::read(pairs);
        for route in bad {
            tracing::warn!(
                target: "synod::proxy",
                key = route,
                "a route cannot be read, and is left out: set it with `synod route`"
            );
        }
        *self.rules.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(rules);
        self.has_rules.store(true, Ordering::Release);
    }

    async fn watch(&self, client: &Client) {
        let mut instances = client.follow_instances();
        loop {
            match instances.next().await {
                Ok(all) => self.set(all),
                Err(e) => {
                    self.lose(e.to_string());
                    tokio::time::sleep(AGAIN_AFTER).await;
                }
            }
        }
    }

    /// Replaces all instances. Shortly after a cluster outage, retains active/active instances that
    /// have yet to register again.
    pub fn set(&self, instances: Vec<Instance>) {
        if matches!(*self.registry(), Registry::Lost(..)) {
            self.lock_heard().back = Some(Instant::now());
        }
        self.hear();
        let mut all = instances;
        if self.lock_heard().back.is_some_and(|back| back.elapsed() < BACK_WITHIN) {
            let services = self.services();
            let before = services.values().flat_map(|service| service.instances());
            let gone = |old: &Instance| {
                !all.iter()
                    .any(|new| (&old.service, &old.instance) == (&new.service, &new.instance))
            };
            // An active/passive instance may no longer be the active one.
            let served =
                before.map(|(i, _)| i).filter(|i| i.record.mode == ServiceMode::ActiveActive);
            let returning: Vec<Instance> = served.filter(gone).collect();
            let true_table = (!returning.is_empty()).then(|| all.clone());
            *self.latest.lock().unwrap_or_else(PoisonError::into_inner) = true_table;
            all.extend(returning);
        }
        self.replace(all);
    }

    /// Drops retained instances once the grace period is over.
    fn end_return(&self) {
        if self.lock_heard().back.is_some_and(|back| back.elapsed() < BACK_WITHIN) {
            return;
        }
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(latest) = latest {
            self.replace(latest);
        }
    }

    fn replace(&self, instances: Vec<Instance>) {
        self.hosts.look_up(&instances);
        let mut by_service: BTreeMap<String, Vec<Instance>> = BTreeMap::new();
        for instance in instances {
            by_service.entry(instance.service.clone()).or_default().push(instance);
        }
        let before = self.services();
        let mut services = Services::new();
        for (name, instances) in by_service {
            let seed = RandomState::new().hash_one(&name);
            let new = || Service::new(&name, self.settings.balance, seed, self.clock);
            let service = before.get(&name).cloned().unwrap_or_else(|| Arc::new(new()));
            service.set(instances);
            services.insert(name, service);
        }
        // In-flight requests may still reference a removed service.
        for (name, service) in before.iter().filter(|(name, _)| !services.contains_key(*name)) {
            service.set(Vec::new());
            tracing::info!(target: "synod::proxy", service = name, "a service has no instance left");
        }
        let names = services.keys().map(|name| (name.to_ascii_lowercase(), name.clone()));
        *self.capitalized.write().unwrap_or_else(PoisonError::into_inner) =
            names.filter(|(small, name)| small != name).collect();
        *self.services.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(services);
        let was = std::mem::replace(&mut *self.registry(), Registry::Followed);
        if !matches!(was, Registry::Followed) {
            tracing::info!(target: "synod::proxy", "the registry is followed");
        }
        self.changed.send_modify(|version| *version += 1);
    }

    /// Marks the registry as unreachable.
    pub fn lose(&self, why: String) {
        let mut registry = self.registry();
        let news = match &mut *registry {
            Registry::Unknown(before) => std::mem::replace(before, why.clone()) != why,
            Registry::Lost(_, before) => {
                *before = why.clone();
                false
            }
            Registry::Followed => {
                *registry = Registry::Lost(self.heard(), why.clone());
                true
            }
        };
        drop(registry);
        if news {
            tracing::warn!(
                target: "synod::proxy",
                error = why,
                "the registry does not answer; the last table stays in use"
            );
        }
    }

    fn registry(&self) -> MutexGuard<'_, Registry> {
        // Ignore poisoning: the value is replaced in one step.
        self.registry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn state(&self) -> Registry {
        let (heard, state) = (self.heard(), self.registry().clone());
        match state {
            // If all members are stalled, no error arrives.
            Registry::Followed if heard.elapsed() > PULSE_WITHIN => {
                Registry::Lost(heard, "the cluster does not answer".into())
            }
            state => state,
        }
    }

    fn lock_heard(&self) -> MutexGuard<'_, Heard> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn heard(&self) -> Instant {
        self.lock_heard().last
    }

    fn hear(&self) {
        let mut heard = self.lock_heard();
        if heard.last.elapsed() > AWAY {
            heard.back = Some(Instant::now());
        }
        heard.last = Instant::now();
    }

    /// Probes the cluster periodically, because a stalled member looks like a registry without
    /// changes. A failed probe makes the client fail over, and the watch moves with it.
    async fn pulse(&self, client: &Client) {
        loop {
            tokio::time::sleep(PULSE_EVERY).await;
            self.end_return();
            // The watch reports errors.
            if client.get(SERVICES).await.is_ok() {
                self.hear();
            }
        }
    }

    pub(crate) fn services(&self) -> Arc<Services> {
        self.services.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the traffic since the last call, omitting idle services.
    pub fn traffic(&self) -> BTreeMap<String, Traffic> {
        let services = self.services();
        let all = services.iter().map(|(name, service)| (name, service.traffic()));
        let busy = all.filter(|(_, traffic)| *traffic != Traffic::default());
        busy.map(|(name, traffic)| (name.clone(), traffic)).collect()
    }

    /// Returns the table version, which also increases across restarts.
    pub(crate) fn index(&self) -> u64 {
        *self.changed.borrow()
    }

    /// Subscribes to table changes.
    pub(crate) fn news(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    fn rules(&self) -> Arc<Rules> {
        self.rules.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn route(
        &self,
        services: &Services,
        host: Option<&str>,
        path: &str,
    ) -> Result<Route, Option<String>> {
        let capitalized = self.capitalized.read().unwrap_or_else(PoisonError::into_inner);
        route(host, path, |name| services.contains_key(name), &capitalized)
    }

    /// Explains how a request for this host and path is currently routed.
    pub(crate) fn reason(&self, host: &str, path: &str) -> String {
        if self.settings.service.is_some() {
            return "the only one that this proxy serves".into();
        }
        if let Some((place, _)) = self.rules().find(without_port(host), path) {
            return format!("by the route {place}");
        }
        match self.route(&self.services(), Some(host), path) {
            Ok(Route { prefix: 0, .. }) => "by its host".into(),
            Ok(_) => "by the beginning of its path".into(),
            Err(_) => "by what was known then".into(),
        }
    }

    /// Like [`Self::find`], but by routes alone.
    pub(crate) fn find_routed(
        &self,
        host: Option<&str>,
        path: &str,
    ) -> Result<(Arc<Service>, usize), Refused> {
        // Caches store a 404, so it must not mean "not loaded yet".
        if !self.has_rules.load(Ordering::Acquire) {
            return Err(Refused::no_table("the routes have not been read"));
        }
        let found = self.rules().find(without_port(host.unwrap_or_default()), path);
        let (place, Route { service, prefix }) = found.ok_or_else(Refused::no_route)?;
        let found = self.services().get(&service).cloned();
        Ok((found.ok_or_else(|| Refused::no_service_behind(&place, &service))?, prefix))
    }

    /// Returns a request's service and the length of the path prefix that selected it.
    pub(crate) fn find(
        &self,
        host: Option<&str>,
        path: &str,
    ) -> Result<(Arc<Service>, usize), Refused> {
        let services = self.services();
        let found = match &self.settings.service {
            Some(name) => Ok(Route { service: name.clone(), prefix: 0 }),
            None => {
                let set = self.rules().find(without_port(host.unwrap_or_default()), path);
                let named = || self.route(&services, host, path);
                set.map_or_else(named, |(_, route)| Ok(route))
            }
        };
        let named = match found {
            Ok(Route { service, prefix }) => match services.get(&service) {
                Some(found) => return Ok((found.clone(), prefix)),
                None => Some(service),
            },
            Err(named) => named,
        };
        if let Registry::Unknown(why) = self.state() {
            return Err(Refused::no_table(&why));
        }
        let rules = self.rules();
        let by_route = rules.find(without_port(host.unwrap_or_default()), path);
        if let (None, Some((place, _)), Some(service)) = (&self.settings.service, by_route, &named)
        {
            return Err(Refused::no_service_behind(&place, service));
        }
        let known: Vec<String> = services.keys().cloned().collect();
        Err(Refused::no_service(named.as_deref(), &known))
    }
}
