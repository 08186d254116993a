//! The load balancer of one service: endpoint selection and outlier ejection.

use crate::RetryBudget;
use crate::endpoint::{Availability, EndpointId, EndpointState, Member, Outcome, RegistryStatus};
use crate::event::BalancerEvent;
use crate::maglev::{self, Permutation, SLOTS};
use crate::policy::Policy;
use crate::round_robin::{self, Candidate};
use std::cmp::Ordering;
use synod_base::{Rng, Tick};

/// `least` compares all endpoints up to this count, and two random ones beyond it.
const LEAST_SCAN_MAX: usize = 8;
/// In-flight requests that `hash` always allows per endpoint. Otherwise, at low load, two
/// concurrent requests would move a key to another endpoint.
const HASH_CAPACITY_MIN: u32 = 16;
/// Maximum endpoints that `peak_ewma` compares, from a random offset.
const EWMA_SCAN_MAX: usize = 64;
/// At most 1/`EJECT_DIVISOR` of the endpoints are ejected, rounded up.
const EJECT_DIVISOR: usize = 3;
/// Maximum buffered events; later ones are dropped.
const EVENTS_MAX: usize = 1_024;

/// A service's load balancing options.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BalancerOptions {
    /// The selection policy.
    pub policy: Policy,
    /// Maximum in-flight requests; more are refused.
    pub open_max: u32,
    /// The time over which a new endpoint ramps up to its full weight, ms; 0 disables slow start.
    pub slow_start_ms: u64,
}

impl Default for BalancerOptions {
    fn default() -> BalancerOptions {
        BalancerOptions { policy: Policy::default(), open_max: 16_384, slow_start_ms: 0 }
    }
}

/// The per-request input of a pick.
#[derive(Clone, Copy, Debug, Default)]
pub struct PickRequest<'a> {
    /// The hash key for the `hash` policy.
    pub key: u64,
    /// The endpoints already tried.
    pub tried: &'a [EndpointId],
}

/// The reason a request gets no endpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PickError {
    /// The in-flight limit, given here, has been reached.
    Full(u32),
    /// No instance is available. Holds the total number of instances.
    NoneAvailable(usize),
    /// All available endpoints have been tried.
    AllTried,
}

/// An endpoint's status, for display and metrics.
#[derive(Clone, Debug)]
pub struct Endpoint {
    pub id: EndpointId,
    /// Its registry entry.
    pub member: Member,
    pub availability: Availability,
    /// Its in-flight requests.
    pub in_flight: u32,
}

/// The load balancer of one service.
#[derive(Debug)]
pub struct Balancer {
    options: BalancerOptions,
    /// Active/passive mode: only the active instance may receive requests.
    exclusive: bool,
    rng: Rng,
    /// Sorted by name.
    endpoints: Vec<EndpointState>,
    /// Indexes of the endpoints that receive requests.
    eligible: Vec<usize>,
    panic: bool,
    /// The time until which `eligible` is valid.
    valid_until: Tick,
    /// The Maglev table for `hash`: an endpoint index per slot. It is built when it is first needed.
    table: Vec<u32>,
    next_id: u64,
    picks: u64,
    in_flight: u32,
    budget: RetryBudget,
    events: Vec<BalancerEvent>,
}

impl Balancer {
    /// Creates a balancer without endpoints.
    pub fn new(options: BalancerOptions, seed: u64) -> Balancer {
        Balancer {
            options,
            exclusive: false,
            rng: Rng::new(seed),
            endpoints: Vec::new(),
            eligible: Vec::new(),
            panic: false,
            valid_until: Tick(u64::MAX),
            table: Vec::new(),
            next_id: 1,
            picks: 0,
            in_flight: 0,
            budget: RetryBudget::default(),
            events: Vec::new(),
        }
    }

    /// Replaces the endpoints with the registry's current members. `exclusive` marks an
    /// active/passive service.
    pub fn set_members(&mut self, mut members: Vec<Member>, exclusive: bool, now: Tick) {
        members.sort_by(|a, b| (&a.name, &a.address).cmp(&(&b.name, &b.address)));
        // The initial instances were already running, so they skip slow start.
        let slow_start_from = Some(now).filter(|_| !self.endpoints.is_empty());
        let mut before = std::mem::take(&mut self.endpoints);
        for member in members {
            let is_same_member = |e: &EndpointState| {
                e.member.name == member.name && e.member.address == member.address
            };
            let state = match before.iter().position(is_same_member) {
                Some(index) => {
                    let mut state = before.swap_remove(index);
                    if state.update(member, slow_start_from) {
                        let instance = state.member.name.clone();
                        self.emit(BalancerEvent::Returned { instance, recovered: true });
                    }
                    state
                }
                None => {
                    self.next_id += 1;
                    EndpointState::new(EndpointId(self.next_id), member, slow_start_from)
                }
            };
            self.endpoints.push(state);
        }
        // A service without instances keeps its mode, so its former active instance counts as
        // deposed.
        self.exclusive = exclusive || (self.exclusive && self.endpoints.is_empty());
        self.table.clear();
        self.refresh(now);
    }

    /// Recomputes which endpoints receive requests.
    fn refresh(&mut self, now: Tick) {
        for pos in 0..self.endpoints.len() {
            if self.endpoints[pos].expire_ejection(now) {
                let instance = self.endpoints[pos].member.name.clone();
                self.emit(BalancerEvent::Returned { instance, recovered: false });
            }
        }
        let count =
            |fit: fn(&EndpointState) -> bool| self.endpoints.iter().filter(|e| fit(e)).count();
        let free = count(EndpointState::is_healthy);
        let serving = count(EndpointState::can_serve);
        let panic = !self.exclusive && free * 2 < serving;
        if panic != std::mem::replace(&mut self.panic, panic) {
            self.emit(if panic {
                BalancerEvent::Panic { usable: free, total: serving }
            } else {
                BalancerEvent::PanicEnded
            });
        }
        let exclusive = self.exclusive;
        self.eligible.clear();
        for (index, e) in self.endpoints.iter_mut().enumerate() {
            e.eligible = match (exclusive, panic) {
                (true, _) => e.can_serve() && e.member.status == RegistryStatus::Active,
                (false, true) => e.can_serve(),
                (false, false) => e.is_healthy(),
            };
            if e.eligible {
                self.eligible.push(index);
            }
        }
        let next_expiry = self.endpoints.iter().filter_map(EndpointState::ejection_end).min();
        self.valid_until = next_expiry.unwrap_or(Tick(u64::MAX));
    }

    /// Admits a request, which counts as in flight until [`Balancer::finish`].
    pub fn admit(&mut self, now: Tick) -> Result<(), PickError> {
        if self.in_flight >= self.options.open_max {
            return Err(PickError::Full(self.options.open_max));
        }
        self.in_flight += 1;
        self.budget.record_request(now);
        Ok(())
    }

    /// Marks a client's request as finished.
    pub fn finish(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    /// Charges the retry budget for a request that may already have been processed. Returns whether
    /// the retry is allowed.
    pub fn try_retry(&mut self, now: Tick) -> bool {
        self.budget.try_retry(now, self.in_flight)
    }

    /// Picks an endpoint. The request counts as in flight there until [`Balancer::release`].
    pub fn pick(&mut self, now: Tick, request: PickRequest<'_>) -> Result<EndpointId, PickError> {
        self.pick_by(None, now, request)
    }

    /// Like [`Balancer::pick`], with a route's policy in place of the balancer's own.
    pub fn pick_by(
        &mut self,
        policy: Option<Policy>,
        now: Tick,
        request: PickRequest<'_>,
    ) -> Result<EndpointId, PickError> {
        let policy = policy.unwrap_or(self.options.policy);
        if policy == Policy::Hash && self.table.is_empty() {
            let permutation = |e: &EndpointState| Permutation::new(&e.member.name, e.member.weight);
            let permutations = Vec::from_iter(self.endpoints.iter().map(permutation));
            self.table = maglev::build_table(&permutations, SLOTS);
        }

        if now >= self.valid_until {
            self.refresh(now);
        }
        if self.eligible.is_empty() {
            return Err(PickError::NoneAvailable(self.endpoints.len()));
        }
        let candidates = std::mem::take(&mut self.eligible);
        let picked = if request.tried.is_empty() {
            self.choose(policy, &candidates, now, request)
        } else {
            let is_untried = |n: &usize| !request.tried.contains(&self.endpoints[*n].id);
            let untried: Vec<usize> = candidates.iter().copied().filter(is_untried).collect();
            // Avoid suspected endpoints for a retry if there are others.
            let is_healthy = |n: &usize| self.endpoints[*n].is_healthy();
            let healthy: Vec<usize> = untried.iter().copied().filter(is_healthy).collect();
            self.choose(policy, if healthy.is_empty() { &untried } else { &healthy }, now, request)
        };
        self.eligible = candidates;
        let index = picked.ok_or(PickError::AllTried)?;
        self.picks += 1;
        let endpoint = &mut self.endpoints[index];
        endpoint.last_pick = self.picks;
        endpoint.in_flight += 1;
        Ok(endpoint.id)
    }

    fn choose(
        &mut self,
        policy: Policy,
        candidates: &[usize],
        now: Tick,
        request: PickRequest<'_>,
    ) -> Option<usize> {
        match (candidates, policy) {
            ([], _) => None,
            ([one], _) => Some(*one),
            (_, Policy::Random) => self.random(candidates, now),
            (_, Policy::RoundRobin) => self.round_robin(candidates, now),
            (_, Policy::Least) => self.pick_least_loaded(candidates, now),
            (_, Policy::PeakEwma) => self.lowest_latency(candidates, now),
            (_, Policy::Hash) => self
                .by_hash(candidates.len(), request)
                .or_else(|| self.pick_least_loaded(candidates, now)),
        }
    }

    fn weight(&self, index: usize, now: Tick) -> u64 {
        self.endpoints[index].weight(now, self.options.slow_start_ms)
    }

    fn random(&mut self, candidates: &[usize], now: Tick) -> Option<usize> {
        let sum = candidates.iter().map(|n| self.weight(*n, now)).sum();
        let mut left = self.rng.below(sum);
        candidates.iter().copied().find(|n| {
            let weight = self.weight(*n, now);
            let is_chosen = left < weight;
            left = left.saturating_sub(weight);
            is_chosen
        })
    }

    fn round_robin(&mut self, candidates: &[usize], now: Tick) -> Option<usize> {
        let slow_start_ms = self.options.slow_start_ms;
        // `candidates` is sorted by endpoint index.
        let mut remaining = candidates.iter().copied().peekable();
        let chosen = self.endpoints.iter_mut().enumerate();
        let chosen =
            chosen.filter(|(n, _)| remaining.next_if_eq(n).is_some()).map(|(_, e)| Candidate {
                weight: i64::try_from(e.weight(now, slow_start_ms)).unwrap_or(i64::MAX),
                credit: &mut e.credit,
            });
        round_robin::next(chosen).map(|index| candidates[index])
    }

    fn pick_least_loaded(&mut self, candidates: &[usize], now: Tick) -> Option<usize> {
        let mut two;
        let candidates = if candidates.len() > LEAST_SCAN_MAX {
            let first = self.rng.below(candidates.len() as u64) as usize;
            let second = self.rng.below(candidates.len() as u64 - 1) as usize;
            two = [candidates[first], candidates[if second < first { second } else { second + 1 }]];
            two.sort_unstable();
            &two[..]
        } else {
            candidates
        };
        // Do not count the new request: idle endpoints then tie, so low-weight ones get their turn
        // too.
        let mut tied = [0; LEAST_SCAN_MAX];
        let mut count = 0;
        for index in candidates.iter().copied() {
            let load = |endpoint: usize, weighted_by: usize| {
                u64::from(self.endpoints[endpoint].in_flight) * self.weight(weighted_by, now)
            };
            let best = tied[0];
            match load(index, best).cmp(&load(best, index)) {
                Ordering::Greater if count > 0 => continue,
                Ordering::Equal if count > 0 => {}
                _ => count = 0,
            }
            tied[count] = index;
            count += 1;
        }
        self.round_robin(&tied[..count], now)
    }

    fn lowest_latency(&mut self, candidates: &[usize], now: Tick) -> Option<usize> {
        let from = match candidates.len() {
            0..=EWMA_SCAN_MAX => 0,
            many => self.rng.below(many as u64) as usize,
        };
        let sample =
            candidates.iter().copied().cycle().skip(from).take(candidates.len().min(EWMA_SCAN_MAX));
        let cost = |n: usize| {
            let e = &self.endpoints[n];
            e.ewma.cost(now, e.in_flight) / self.weight(n, now) as f64
        };
        let costs = sample.map(|n| (n, cost(n), self.endpoints[n].last_pick));
        costs.min_by(|a, b| a.1.total_cmp(&b.1).then(a.2.cmp(&b.2))).map(|(index, _, _)| index)
    }

    /// Returns the key's endpoint, or the next one in the table with spare capacity.
    fn by_hash(&self, candidate_count: usize, request: PickRequest<'_>) -> Option<usize> {
        let total_in_flight = self.endpoints.iter().map(|e| e.in_flight).sum();
        let capacity = maglev::capacity(total_in_flight, candidate_count).max(HASH_CAPACITY_MIN);
        let (before, after) = self.table.split_at((request.key % SLOTS as u64) as usize);
        let mut slots = after.iter().chain(before).map(|n| *n as usize);
        slots.find(|n| {
            let e = &self.endpoints[*n];
            e.eligible && e.in_flight < capacity && !request.tried.contains(&e.id)
        })
    }

    /// Records a request's outcome, and ejects the endpoint after repeated failures.
    pub fn record_outcome(&mut self, id: EndpointId, now: Tick, outcome: Outcome) {
        let Some(index) = self.endpoints.iter().position(|e| e.id == id) else { return };
        if !self.endpoints[index].record_outcome(now, outcome) || self.exclusive {
            return;
        }
        let serving = self.endpoints.iter().filter(|e| e.can_serve()).count();
        let ejected = self.endpoints.iter().filter(|e| e.can_serve() && e.is_ejected()).count();
        let healthy_others = self.endpoints.iter().filter(|e| e.id != id && e.is_healthy()).count();
        if ejected >= serving.div_ceil(EJECT_DIVISOR) || healthy_others == 0 {
            return;
        }
        let (failures, ms) = self.endpoints[index].eject(now);
        let instance = self.endpoints[index].member.name.clone();
        self.emit(BalancerEvent::Ejected { instance, failures, seconds: ms / 1_000 });
        self.refresh(now);
    }

    /// Marks a request to an endpoint as finished.
    pub fn release(&mut self, id: EndpointId) {
        if let Some(e) = self.endpoints.iter_mut().find(|e| e.id == id) {
            e.in_flight = e.in_flight.saturating_sub(1);
        }
    }

    fn emit(&mut self, event: BalancerEvent) {
        if self.events.len() < EVENTS_MAX {
            self.events.push(event);
        }
    }

    /// Takes the buffered events.
    pub fn take_events(&mut self) -> Vec<BalancerEvent> {
        std::mem::take(&mut self.events)
    }

    /// Returns whether an endpoint of an exclusive service is no longer the active one, so its
    /// pending responses are obsolete.
    pub fn is_deposed(&self, id: EndpointId) -> bool {
        self.exclusive && !self.endpoints.iter().any(|e| e.id == id && e.eligible)
    }

    /// Returns whether the registry marks an endpoint as out or has removed it.
    pub fn is_out(&self, id: EndpointId) -> bool {
        self.endpoints
            .iter()
            .find(|e| e.id == id)
            .is_none_or(|e| e.member.status == RegistryStatus::Out)
    }

    /// Returns the number of in-flight requests.
    pub fn in_flight(&self) -> u32 {
        self.in_flight
    }

    /// Returns whether the balancer is in panic mode, which ignores silence and ejections.
    pub fn is_in_panic(&self) -> bool {
        self.panic
    }

    /// Returns the status of all endpoints.
    pub fn endpoints(&self, now: Tick) -> impl Iterator<Item = Endpoint> {
        let slow_start_ms = self.options.slow_start_ms;
        self.endpoints.iter().map(move |e| Endpoint {
            id: e.id,
            member: e.member.clone(),
            availability: e.availability(now, slow_start_ms),
            in_flight: e.in_flight,
        })
    }
}
