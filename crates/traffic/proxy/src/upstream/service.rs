//! A service's balancer and the connection pools of its instances.

use crate::error::{AttemptFailure, FailureKind};
use crate::metrics::ServiceCounters;
use crate::proxy_protocol::requested_ports;
use crate::request_series::{RequestCounters, RequestSeries};
use crate::settings::{Clock, to_millis};
use crate::traffic::{Traffic, round_latency};
use crate::upstream::hold::Hold;
use crate::upstream::pool::{InstancePool, host_port};
use crate::upstream::relay::RelayAccess;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_base::Tick;
use synod_jobs_relay::Announcement;
use synod_kv_coordination::{Instance, ServiceMode};
use synod_metrics::Histogram;
use synod_metrics::requests::BOUNDS_US;
use synod_proxy_balance::{
    Balancer, BalancerEvent, BalancerOptions, Endpoint, EndpointId, Member, Outcome, PickError,
    PickRequest, RegistryStatus,
};
use tokio::sync::watch;

/// Balancer events kept for the status page.
const EVENTS_MAX: usize = 20;
/// Threshold for a slow response. A client that gives up sooner does not count against the
/// instance.
pub(crate) const SLOW_RESPONSE: Duration = Duration::from_secs(1);
/// Cap on instance weights.
const WEIGHT_MAX: u32 = 1_000;
/// Maximum characters shown of externally supplied text.
const MESSAGE_MAX: usize = 200;

pub(crate) struct Service {
    pub name: String,
    clock: Clock,
    state: Mutex<State>,
    pub counters: ServiceCounters,
    /// Latency to the start of the response.
    pub latency: Histogram,
    series: Arc<RequestSeries>,
    /// The client requests that reached no instance.
    pub unassigned: Arc<RequestCounters>,
}

struct State {
    balancer: Balancer,
    targets: BTreeMap<EndpointId, Arc<InstancePool>>,
    /// Instance name, numeric version (if any) and target.
    named_targets: Vec<(String, Option<u64>, Arc<InstancePool>)>,
    /// Instances as listed in the registry.
    instances: Vec<Instance>,
    hold: Hold,
    events: VecDeque<(Instant, BalancerEvent)>,
    /// See [`Traffic::latencies`].
    latencies: BTreeMap<u64, u64>,
}

impl State {
    /// Returns whether an endpoint is gone, or excluded for a reason other than a check timeout.
    fn has_failed(&self, id: EndpointId) -> bool {
        let check_timed_out = |instance: &Instance| {
            let is_endpoint = |(name, _, target): &(String, Option<u64>, Arc<InstancePool>)| {
                *name == instance.instance
                    && self.targets.get(&id).is_some_and(|known| Arc::ptr_eq(known, target))
            };
            instance.record.mode == ServiceMode::ActiveActive
                && instance.record.check_timed_out()
                && self.named_targets.iter().any(is_endpoint)
        };
        self.balancer.is_out(id) && !self.instances.iter().any(check_timed_out)
    }
}

impl Service {
    pub fn new(
        name: &str,
        options: BalancerOptions,
        seed: u64,
        clock: Clock,
        series: Arc<RequestSeries>,
    ) -> Service {
        let state = State {
            balancer: Balancer::new(options, seed),
            targets: BTreeMap::new(),
            named_targets: Vec::new(),
            instances: Vec::new(),
            hold: Hold::None,
            events: VecDeque::new(),
            latencies: BTreeMap::new(),
        };
        let unassigned = series.counters(name, "");
        let name = name.to_owned();
        let state = Mutex::new(state);
        let latency = Histogram::with_bounds(&BOUNDS_US);
        let counters = ServiceCounters::default();
        Service { name, clock, state, counters, latency, series, unassigned }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Ignore poisoning: a balancer is consistent between calls, and no input makes it panic.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies `change`, then records and logs the balancer's events.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        let result = change(&mut state);
        let events = state.balancer.take_events();
        for event in &events {
            state.events.truncate(EVENTS_MAX - 1);
            state.events.push_front((Instant::now(), event.clone()));
        }
        drop(state);
        for event in events {
            if matches!(event, BalancerEvent::Ejected { .. }) {
                self.counters.ejections.inc();
            }
            tracing::info!(
                target: "synod::proxy",
                event = event.kind(),
                service = self.name,
                instance = event.instance(),
                "{event}"
            );
        }
        result
    }

    /// Replaces the instances with the registry's current list.
    pub fn set(&self, instances: Vec<Instance>, access: &Arc<RelayAccess>) {
        let exclusive = instances.iter().any(|i| i.record.mode == ServiceMode::ActivePassive);
        // If two instances appear active, the higher token wins.
        let token = instances.iter().map(|i| i.record.token).max().unwrap_or(0);
        let member = |i: &Instance| Member {
            name: i.instance.clone(),
            address: host_port(&i.record.address).unwrap_or_default().to_owned(),
            weight: i.record.weight.unwrap_or(1).min(WEIGHT_MAX),
            status: registry_status(i, token),
        };
        let members = instances.iter().map(member).collect();
        let numeric_version =
            |i: &Instance| Some((i.instance.clone(), i.record.version.parse().ok()?));
        let versions: BTreeMap<String, u64> =
            instances.iter().filter_map(numeric_version).collect();
        let relay = |i: &Instance| {
            let relay = Announcement::of(&i.record).filter(|relay| relay.tls.serves_balancers())?;
            Some((i.instance.clone(), relay))
        };
        let mut relays: BTreeMap<String, Announcement> =
            instances.iter().filter_map(relay).collect();
        let proxied = |i: &Instance| (i.instance.clone(), requested_ports(&i.record.tags));
        let mut proxied_ports: BTreeMap<String, _> = instances.iter().map(proxied).collect();
        let now = self.clock.now();
        self.update(|state| {
            state.named_targets.clear();
            state.balancer.set_members(members, exclusive, now);
            let mut before = std::mem::take(&mut state.targets);
            let targets = state.balancer.endpoints(now).map(|e| {
                let new = || {
                    let name = &e.member.name;
                    let address = &e.member.address;
                    let requests = self.series.counters(&self.name, name);
                    Arc::new(InstancePool::new(name, address, self.clock, requests))
                };
                let target = before.remove(&e.id).unwrap_or_else(new);
                let name = &e.member.name;
                target.set_relay(relays.remove(name), access);
                target.set_draining(e.member.weight == 0);
                target.set_proxied_ports(proxied_ports.remove(name).unwrap_or_default());
                state.named_targets.push((
                    name.clone(),
                    versions.get(name).copied(),
                    target.clone(),
                ));
                (e.id, target)
            });
            state.targets = targets.collect();
            state.hold = state.hold.next(&instances, now);
            state.instances = instances;
        });
    }

    /// Returns how much longer requests wait for a planned restart, which may take up to `limit`.
    pub fn hold_left(&self, limit: Duration) -> Duration {
        Duration::from_millis(self.lock().hold.left_ms(to_millis(limit), self.clock.now()))
    }

    /// Returns whether it has no instance, and awaits none.
    pub fn is_gone(&self, hold: Duration) -> bool {
        self.hold_left(hold).is_zero() && self.lock().instances.is_empty()
    }

    /// Admits a request.
    pub fn admit(self: &Arc<Service>) -> Result<InFlight, PickError> {
        self.counters.requests.inc();
        self.lock().balancer.admit(self.clock.now())?;
        Ok(InFlight(self.clone()))
    }

    /// Picks an instance for a request.
    pub fn pick(
        self: &Arc<Service>,
        policy: Option<synod_proxy_balance::Policy>,
        key: u64,
        tried: &[EndpointId],
    ) -> Result<PickedInstance, PickError> {
        let now = self.clock.now();
        let (id, target) = self.update(|state| {
            let id = state.balancer.pick_by(policy, now, PickRequest { key, tried })?;
            // Every endpoint has a target, because both are set together.
            let target = state.targets.get(&id).cloned().ok_or(PickError::AllTried)?;
            Ok((id, target))
        })?;
        target.counters.requests.inc();
        Ok(PickedInstance { service: self.clone(), id, target })
    }

    /// Asks the balancer whether a possibly processed request may be retried.
    pub fn try_retry(&self) -> bool {
        self.lock().balancer.try_retry(self.clock.now())
    }

    /// Returns all instances, each with whether it should receive traffic.
    pub fn instances(&self) -> Vec<(Instance, bool)> {
        let state = self.lock();
        let token = state.instances.iter().map(|i| i.record.token).max().unwrap_or(0);
        let is_routable = |i: &Instance| {
            registry_status(i, token) == RegistryStatus::Active && i.record.weight != Some(0)
        };
        state.instances.iter().map(|i| (i.clone(), is_routable(i))).collect()
    }

    /// Closes long-idle connections.
    pub fn sweep(&self) {
        let targets: Vec<_> = self.lock().targets.values().cloned().collect();
        targets.iter().for_each(|target| target.sweep());
    }

    /// Returns the traffic since the last call.
    pub fn traffic(&self) -> Traffic {
        let mut state = self.lock();
        let latencies = std::mem::take(&mut state.latencies);
        let mut versions = BTreeMap::new();
        let mut instances = BTreeMap::new();
        for (name, version, target) in &state.named_targets {
            let [requests, failed, errors] = target.counters.take_deltas();
            if let Some(version) = version {
                let sum = versions.entry(*version).or_insert((0, 0));
                *sum = (sum.0 + requests, sum.1 + failed);
            }
            instances.extend((requests + errors > 0).then(|| (name.clone(), (requests, errors))));
        }
        if versions.len() < 2 {
            versions.clear();
        }
        Traffic { open: state.balancer.in_flight(), latencies, versions, instances }
    }

    /// Returns a snapshot for the status page and metrics.
    pub fn snapshot(&self) -> ServiceSnapshot {
        let now = self.clock.now();
        let state = self.lock();
        let endpoint = |e: Endpoint| {
            let target = state.targets.get(&e.id)?.clone();
            let is_same_instance = |i: &&Instance| i.instance == e.member.name;
            let reason = state
                .instances
                .iter()
                .find(is_same_instance)
                .map(exclusion_reason)
                .unwrap_or_default();
            Some(InstanceStatus { endpoint: e, target, reason })
        };
        ServiceSnapshot {
            open: state.balancer.in_flight(),
            in_panic: state.balancer.is_in_panic(),
            endpoints: state.balancer.endpoints(now).filter_map(endpoint).collect(),
            events: state.events.iter().cloned().collect(),
        }
    }

    /// Returns the reason why each instance is unavailable.
    pub fn unavailable_reasons(&self) -> Vec<String> {
        let state = self.lock();
        let reason = |i: &Instance| match exclusion_reason(i) {
            reason if reason.is_empty() => "ejected after consecutive failures".into(),
            reason => reason,
        };
        let reasons = state.instances.iter().map(|i| format!("{}: {}", i.instance, reason(i)));
        reasons
            .chain((state.hold != Hold::None).then(|| "its restart has not finished".into()))
            .collect()
    }
}

/// A snapshot of a service for the status page and metrics.
pub(crate) struct ServiceSnapshot {
    pub open: u32,
    pub in_panic: bool,
    pub endpoints: Vec<InstanceStatus>,
    pub events: Vec<(Instant, BalancerEvent)>,
}

pub(crate) struct InstanceStatus {
    pub endpoint: Endpoint,
    pub target: Arc<InstancePool>,
    /// Reason why the registry excludes the instance, if it does.
    pub reason: String,
}

fn registry_status(i: &Instance, newest_token: i64) -> RegistryStatus {
    let is_silent = i.silent.is_some();
    match i.record.mode {
        _ if host_port(&i.record.address).is_err() => RegistryStatus::Out,
        ServiceMode::ActivePassive if i.is_active() && i.record.token == newest_token => {
            RegistryStatus::Active
        }
        ServiceMode::ActivePassive => RegistryStatus::Out,
        ServiceMode::ActiveActive if i.is_active() => RegistryStatus::Active,
        ServiceMode::ActiveActive if i.record.active && is_silent => RegistryStatus::Silent,
        ServiceMode::ActiveActive => RegistryStatus::Out,
    }
}

fn exclusion_reason(i: &Instance) -> String {
    let sanitize = |text: &str| -> String {
        text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MESSAGE_MAX).collect()
    };
    match (host_port(&i.record.address), &i.silent, i.record.healthy) {
        (Err(error), _, _) => sanitize(&error),
        (_, Some(error), _) => sanitize(error),
        (_, _, Some(false)) => format!("health checks are failing: {}", sanitize(&i.record.why)),
        (_, _, None) => "not health-checked yet".into(),
        (_, _, Some(true)) if i.is_active() && i.record.weight == Some(0) => "weight is 0".into(),
        (_, _, Some(true)) if i.is_active() => String::new(),
        (_, _, Some(true)) => "the instance is passive (on standby)".into(),
    }
}

/// Guard for a request in flight at a service.
pub(crate) struct InFlight(Arc<Service>);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.lock().balancer.finish();
    }
}

/// Guard for a request in flight at an instance.
pub(crate) struct PickedInstance {
    service: Arc<Service>,
    pub id: EndpointId,
    target: Arc<InstancePool>,
}

impl PickedInstance {
    pub fn target(&self) -> &Arc<InstancePool> {
        &self.target
    }

    /// Starts timing the wait for a response.
    pub fn start_waiting(&self) -> ResponseWait<'_> {
        ResponseWait {
            pick: self,
            since: self.service.clock.now(),
            started: Instant::now(),
            ended: false,
        }
    }

    /// Reports an attempt's outcome and latency to the balancer.
    pub fn record_outcome(&self, outcome: Outcome) {
        if matches!(outcome, Outcome::Answered(_)) {
            self.target.record_response();
        }
        let now = self.service.clock.now();
        self.service.update(|state| {
            if let Outcome::Answered(us @ 1..) | Outcome::Failed(us @ 1..) = outcome {
                *state.latencies.entry(round_latency(us)).or_default() += 1;
            }
            state.balancer.record_outcome(self.id, now, outcome);
        });
    }

    /// Waits until the instance is no longer the active one of an active/passive service.
    pub async fn until_deposed(&self, mut changes: watch::Receiver<u64>) {
        while !self.service.lock().balancer.is_deposed(self.id) {
            if changes.changed().await.is_err() {
                // The table will never change again.
                std::future::pending().await
            }
        }
    }

    /// Waits until requests are held for the successor of the service's last instance.
    pub async fn until_replaced(&self, mut changes: watch::Receiver<u64>) {
        while self.service.lock().hold != Hold::Draining {
            if changes.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Waits until the registry excludes the instance, for example because its checks fail. A check
    /// timeout does not count, because the instance may be busy with this very request.
    pub async fn until_excluded(&self, mut changes: watch::Receiver<u64>) {
        while !self.service.lock().has_failed(self.id) {
            if changes.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    pub fn record_failure(&self, failure: &AttemptFailure, started: Instant) {
        match failure.kind {
            FailureKind::NotConnected => self.target.counters.connection_errors.inc(),
            FailureKind::Broken | FailureKind::TimedOut => {
                self.target.counters.response_errors.inc()
            }
        }
        self.record_outcome(Outcome::Failed(micros(started)));
    }

    /// Records a truncated response.
    pub fn record_truncation(&self) {
        self.target.counters.response_errors.inc();
        self.record_outcome(Outcome::Failed(0));
    }
}

/// Guard for a request awaiting a response, which detects clients that give up first.
pub(crate) struct ResponseWait<'a> {
    pick: &'a PickedInstance,
    since: Tick,
    started: Instant,
    ended: bool,
}

impl ResponseWait<'_> {
    /// Disarms the guard because the attempt succeeded or failed.
    pub fn disarm(mut self) {
        self.ended = true;
    }
}

impl Drop for ResponseWait<'_> {
    fn drop(&mut self) {
        let is_slow = self.started.elapsed() >= SLOW_RESPONSE;
        // Clients disconnect for many reasons. Do not blame an instance that answered others
        // meanwhile.
        if !self.ended && is_slow && !self.pick.target.has_answered_since(self.since) {
            self.pick.target.counters.response_errors.inc();
            self.pick.record_outcome(Outcome::Failed(micros(self.started)));
        }
    }
}

pub(crate) fn micros(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_micros()).unwrap_or(u64::MAX)
}

impl Drop for PickedInstance {
    fn drop(&mut self) {
        self.service.lock().balancer.release(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_client::InstanceRecord;

    #[test]
    fn registry_records_map_to_endpoint_states() {
        let instance = |mode, active, token, in_office, silent: Option<&str>| {
            let address = "x:1".into();
            let healthy = Some(true);
            let record =
                InstanceRecord { address, mode, healthy, active, token, ..Default::default() };
            Instance { record, in_office, silent: silent.map(Into::into), ..Default::default() }
        };
        let active_passive = ServiceMode::ActivePassive;
        let active_active = ServiceMode::ActiveActive;
        assert_eq!(
            registry_status(&instance(active_passive, true, 7, true, None), 7),
            RegistryStatus::Active
        );
        // Silence does not prove failure, and there is no other active instance.
        assert_eq!(
            registry_status(&instance(active_passive, true, 7, true, Some("late")), 7),
            RegistryStatus::Active
        );
        assert_eq!(
            registry_status(&instance(active_passive, true, 7, true, None), 9),
            RegistryStatus::Out,
            "another is later"
        );
        assert_eq!(
            registry_status(&instance(active_passive, true, 7, false, None), 7),
            RegistryStatus::Out
        );
        assert_eq!(
            registry_status(&instance(active_active, true, 0, false, None), 0),
            RegistryStatus::Active
        );
        assert_eq!(
            registry_status(&instance(active_active, true, 0, false, Some("late")), 0),
            RegistryStatus::Silent
        );
        assert_eq!(
            registry_status(&instance(active_active, false, 0, false, None), 0),
            RegistryStatus::Out
        );
        let mut nowhere = instance(active_active, true, 0, false, None);
        nowhere.record.address = "x".into();
        assert_eq!(registry_status(&nowhere, 0), RegistryStatus::Out);
        assert_eq!(exclusion_reason(&nowhere), "invalid address \"x\": expected HOST:PORT");
    }
}
