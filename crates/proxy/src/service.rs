//! A service's balancer and the connection pools of its instances.

use crate::metrics::{BOUNDS_US, ServiceCounters};
use crate::refusal::{Failure, FailureKind};
use crate::settings::Clock;
use crate::target::{Target, host_port};
use crate::traffic::{Traffic, about};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_balance::{
    Balancer, Endpoint, EndpointId, Event, Member, Options, Outcome, Refusal, Request, Word,
};
use synod_base::Tick;
use synod_coord::{Instance, ServiceMode};
use synod_metrics::Histogram;
use tokio::sync::watch;

/// Balancer events kept for the status page.
const EVENTS_KEPT: usize = 20;
/// Threshold for a slow response. A client that gives up sooner does not count against the
/// instance.
pub(crate) const PATIENCE: Duration = Duration::from_secs(1);
/// Cap on instance weights.
const WEIGHT_MAX: u32 = 1_000;
/// Maximum characters shown of externally supplied text.
const WORDS_MAX: usize = 200;

pub(crate) struct Service {
    pub name: String,
    clock: Clock,
    state: Mutex<State>,
    pub counters: ServiceCounters,
    /// Latency to the start of the response.
    pub seconds: Histogram,
}

struct State {
    balancer: Balancer,
    targets: BTreeMap<EndpointId, Arc<Target>>,
    /// Instance name, numeric version (if any) and target.
    named: Vec<(String, Option<u64>, Arc<Target>)>,
    /// Instances as listed in the registry.
    instances: Vec<Instance>,
    events: VecDeque<(Instant, Event)>,
    /// See [`Traffic::took`].
    took: BTreeMap<u64, u64>,
}

impl Service {
    pub fn new(name: &str, options: Options, seed: u64, clock: Clock) -> Service {
        let state = State {
            balancer: Balancer::new(options, seed),
            targets: BTreeMap::new(),
            named: Vec::new(),
            instances: Vec::new(),
            events: VecDeque::new(),
            took: BTreeMap::new(),
        };
        let (name, state) = (name.to_owned(), Mutex::new(state));
        let seconds = Histogram::with_bounds(&BOUNDS_US);
        Service { name, clock, state, counters: ServiceCounters::default(), seconds }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Ignore poisoning: a balancer is consistent between calls, and no input makes it panic.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies `change`, then records and logs the balancer's events.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        let done = change(&mut state);
        let events = state.balancer.events();
        for event in &events {
            state.events.truncate(EVENTS_KEPT - 1);
            state.events.push_front((Instant::now(), event.clone()));
        }
        drop(state);
        for event in events {
            if matches!(event, Event::Ejected { .. }) {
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
        done
    }

    /// Replaces the instances with the registry's current list.
    pub fn set(&self, instances: Vec<Instance>) {
        let exclusive = instances.iter().any(|i| i.record.mode == ServiceMode::ActivePassive);
        // If two instances appear active, the higher token wins.
        let token = instances.iter().map(|i| i.record.token).max().unwrap_or(0);
        let member = |i: &Instance| Member {
            name: i.instance.clone(),
            address: host_port(&i.record.address).unwrap_or_default().to_owned(),
            weight: i.record.weight.unwrap_or(1).min(WEIGHT_MAX),
            word: word(i, token),
        };
        let members = instances.iter().map(member).collect();
        let number = |i: &Instance| Some((i.instance.clone(), i.record.version.parse().ok()?));
        let numbers: BTreeMap<String, u64> = instances.iter().filter_map(number).collect();
        let now = self.clock.now();
        self.change(|state| {
            state.named.clear();
            state.balancer.set(members, exclusive, now);
            let mut before = std::mem::take(&mut state.targets);
            let targets = state.balancer.endpoints(now).map(|e| {
                let new = || Arc::new(Target::new(&e.member.name, &e.member.address, self.clock));
                let target = before.remove(&e.id).unwrap_or_else(new);
                target.rest(e.member.weight == 0);
                let name = &e.member.name;
                state.named.push((name.clone(), numbers.get(name).copied(), target.clone()));
                (e.id, target)
            });
            state.targets = targets.collect();
            state.instances = instances;
        });
    }

    /// Admits a request.
    pub fn enter(self: &Arc<Service>) -> Result<Visit, Refusal> {
        self.counters.requests.inc();
        self.lock().balancer.enter(self.clock.now())?;
        Ok(Visit(self.clone()))
    }

    /// Picks an instance for a request.
    pub fn pick(self: &Arc<Service>, key: u64, tried: &[EndpointId]) -> Result<Place, Refusal> {
        let now = self.clock.now();
        let (id, target) = self.change(|state| {
            let id = state.balancer.pick(now, Request { key, tried })?;
            // Every endpoint has a target, because both are set together.
            let target = state.targets.get(&id).cloned().ok_or(Refusal::AllTried)?;
            Ok((id, target))
        })?;
        target.counters.requests.inc();
        Ok(Place { service: self.clone(), id, target })
    }

    /// Asks the balancer whether a possibly processed request may be retried.
    pub fn may_repeat(&self) -> bool {
        self.lock().balancer.retry(self.clock.now())
    }

    /// Returns all instances, each with whether it should receive traffic.
    pub fn instances(&self) -> Vec<(Instance, bool)> {
        let state = self.lock();
        let token = state.instances.iter().map(|i| i.record.token).max().unwrap_or(0);
        let offered = |i: &Instance| word(i, token) == Word::Active && i.record.weight != Some(0);
        state.instances.iter().map(|i| (i.clone(), offered(i))).collect()
    }

    /// Closes long-idle connections.
    pub fn sweep(&self) {
        let targets: Vec<_> = self.lock().targets.values().cloned().collect();
        targets.iter().for_each(|target| target.sweep());
    }

    /// Returns the traffic since the last call.
    pub fn traffic(&self) -> Traffic {
        let mut state = self.lock();
        let took = std::mem::take(&mut state.took);
        let (mut versions, mut instances) = (BTreeMap::new(), BTreeMap::new());
        for (name, version, target) in &state.named {
            let [requests, failed, errors] = target.counters.news();
            if let Some(version) = version {
                let sum = versions.entry(*version).or_insert((0, 0));
                *sum = (sum.0 + requests, sum.1 + failed);
            }
            instances.extend((requests + errors > 0).then(|| (name.clone(), (requests, errors))));
        }
        if versions.len() < 2 {
            versions.clear();
        }
        Traffic { open: state.balancer.open(), took, versions, instances }
    }

    /// Returns a snapshot for the status page and metrics.
    pub fn view(&self) -> View {
        let now = self.clock.now();
        let state = self.lock();
        let endpoint = |e: Endpoint| {
            let target = state.targets.get(&e.id)?.clone();
            let same = |i: &&Instance| i.instance == e.member.name;
            let why = state.instances.iter().find(same).map(why_out).unwrap_or_default();
            Some(Seen { endpoint: e, target, why })
        };
        View {
            open: state.balancer.open(),
            panics: state.balancer.panics(),
            endpoints: state.balancer.endpoints(now).filter_map(endpoint).collect(),
            events: state.events.iter().cloned().collect(),
        }
    }

    /// Returns the reason why each instance is unavailable.
    pub fn why_none(&self) -> Vec<String> {
        let state = self.lock();
        let why = |i: &Instance| match why_out(i) {
            why if why.is_empty() => "too much failed there".into(),
            why => why,
        };
        state.instances.iter().map(|i| format!("{}: {}", i.instance, why(i))).collect()
    }
}

/// A snapshot of a service for the status page and metrics.
pub(crate) struct View {
    pub open: u32,
    pub panics: bool,
    pub endpoints: Vec<Seen>,
    pub events: Vec<(Instant, Event)>,
}

pub(crate) struct Seen {
    pub endpoint: Endpoint,
    pub target: Arc<Target>,
    /// Reason why the registry excludes the instance, if it does.
    pub why: String,
}

fn word(i: &Instance, newest: i64) -> Word {
    let silent = i.silent.is_some();
    match i.record.mode {
        _ if host_port(&i.record.address).is_err() => Word::Out,
        ServiceMode::ActivePassive if i.is_active() && i.record.token == newest => Word::Active,
        ServiceMode::ActivePassive => Word::Out,
        ServiceMode::ActiveActive if i.is_active() => Word::Active,
        ServiceMode::ActiveActive if i.record.active && silent => Word::Silent,
        ServiceMode::ActiveActive => Word::Out,
    }
}

fn why_out(i: &Instance) -> String {
    let plain = |text: &str| -> String {
        text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(WORDS_MAX).collect()
    };
    match (host_port(&i.record.address), &i.silent, i.record.healthy) {
        (Err(why), _, _) => plain(&why),
        (_, Some(why), _) => plain(why),
        (_, _, Some(false)) => format!("its checks fail: {}", plain(&i.record.why)),
        (_, _, None) => "it is not checked yet".into(),
        (_, _, Some(true)) if i.is_active() && i.record.weight == Some(0) => {
            "its weight is 0".into()
        }
        (_, _, Some(true)) if i.is_active() => String::new(),
        (_, _, Some(true)) => "it is passive".into(),
    }
}

/// Guard for a request in flight at a service.
pub(crate) struct Visit(Arc<Service>);

impl Drop for Visit {
    fn drop(&mut self) {
        self.0.lock().balancer.leave();
    }
}

/// Guard for a request in flight at an instance.
pub(crate) struct Place {
    service: Arc<Service>,
    pub id: EndpointId,
    target: Arc<Target>,
}

impl Place {
    pub fn target(&self) -> &Arc<Target> {
        &self.target
    }

    /// Starts timing the wait for a response.
    pub fn wait(&self) -> Waiting<'_> {
        Waiting {
            place: self,
            since: self.service.clock.now(),
            begun: Instant::now(),
            ended: false,
        }
    }

    /// Reports an attempt's outcome and latency to the balancer.
    pub fn judge(&self, outcome: Outcome) {
        if matches!(outcome, Outcome::Answered(_)) {
            self.target.answers();
        }
        let now = self.service.clock.now();
        self.service.change(|state| {
            if let Outcome::Answered(us @ 1..) | Outcome::Failed(us @ 1..) = outcome {
                *state.took.entry(about(us)).or_default() += 1;
            }
            state.balancer.judge(self.id, now, outcome);
        });
    }

    /// Waits until the instance is no longer the active one of an active/passive service.
    pub async fn loses_office(&self, mut news: watch::Receiver<u64>) {
        while !self.service.lock().balancer.has_lost_office(self.id) {
            if news.changed().await.is_err() {
                // The table will never change again.
                std::future::pending().await
            }
        }
    }

    /// Waits until the registry excludes the instance, for example because its checks fail.
    pub async fn goes_out(&self, mut news: watch::Receiver<u64>) {
        while !self.service.lock().balancer.is_out(self.id) {
            if news.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    pub fn failed(&self, failure: &Failure, begun: Instant) {
        match failure.kind {
            FailureKind::NotConnected => self.target.counters.connection_errors.inc(),
            FailureKind::Broken | FailureKind::Late => self.target.counters.response_errors.inc(),
        }
        self.judge(Outcome::Failed(micros(begun)));
    }

    /// Records a truncated response.
    pub fn broke_off(&self) {
        self.target.counters.response_errors.inc();
        self.judge(Outcome::Failed(0));
    }
}

/// Guard for a request awaiting a response, which detects clients that give up first.
pub(crate) struct Waiting<'a> {
    place: &'a Place,
    since: Tick,
    begun: Instant,
    ended: bool,
}

impl Waiting<'_> {
    /// Disarms the guard because the attempt succeeded or failed.
    pub fn end(mut self) {
        self.ended = true;
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let long = self.begun.elapsed() >= PATIENCE;
        // Clients disconnect for many reasons. Do not blame an instance that answered others
        // meanwhile.
        if !self.ended && long && !self.place.target.has_answered_since(self.since) {
            self.place.target.counters.response_errors.inc();
            self.place.judge(Outcome::Failed(micros(self.begun)));
        }
    }
}

pub(crate) fn micros(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_micros()).unwrap_or(u64::MAX)
}

impl Drop for Place {
    fn drop(&mut self) {
        self.service.lock().balancer.release(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_client::InstanceRecord;

    #[test]
    fn the_words_of_the_registry() {
        let instance = |mode, active, token, in_office, silent: Option<&str>| {
            let (address, healthy) = ("x:1".into(), Some(true));
            let record =
                InstanceRecord { address, mode, healthy, active, token, ..Default::default() };
            Instance { record, in_office, silent: silent.map(Into::into), ..Default::default() }
        };
        let (one, all) = (ServiceMode::ActivePassive, ServiceMode::ActiveActive);
        assert_eq!(word(&instance(one, true, 7, true, None), 7), Word::Active);
        // Silence says nothing for certain, and there is no other.
        assert_eq!(word(&instance(one, true, 7, true, Some("late")), 7), Word::Active);
        assert_eq!(word(&instance(one, true, 7, true, None), 9), Word::Out, "another is later");
        assert_eq!(word(&instance(one, true, 7, false, None), 7), Word::Out);
        assert_eq!(word(&instance(all, true, 0, false, None), 0), Word::Active);
        assert_eq!(word(&instance(all, true, 0, false, Some("late")), 0), Word::Silent);
        assert_eq!(word(&instance(all, false, 0, false, None), 0), Word::Out);
        let mut nowhere = instance(all, true, 0, false, None);
        nowhere.record.address = "x".into();
        assert_eq!(word(&nowhere, 0), Word::Out);
        assert_eq!(why_out(&nowhere), "its address \"x\" is not HOST:PORT");
    }
}
