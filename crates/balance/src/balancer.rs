//! The load balancer of one service: endpoint selection and outlier ejection.

use crate::RetryBudget;
use crate::endpoint::{EndpointId, Member, Outcome, Standing, State, Word};
use crate::event::Event;
use crate::maglev::{self, SLOTS, Walk};
use crate::policy::Policy;
use crate::rotation::{self, Turn};
use std::cmp::Ordering;
use synod_base::{Rng, Tick};

/// `least` compares all endpoints up to this count, and two random ones beyond it.
const LEAST_ALL: usize = 8;
/// In-flight requests that `hash` always allows per endpoint. Otherwise, at low load, two
/// concurrent requests would move a key to another endpoint.
const HASHED_FREE: u32 = 16;
/// Maximum endpoints that `peak_ewma` compares, from a random offset.
const PEAK_ALL: usize = 64;
/// At most 1/`EJECT_ONE_OF` of the endpoints are ejected, rounded up.
const EJECT_ONE_OF: usize = 3;
/// Maximum buffered events; later ones are dropped.
const EVENTS_MAX: usize = 1_024;

/// A service's load balancing options.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// The selection policy.
    pub policy: Policy,
    /// Maximum in-flight requests; more are refused.
    pub open_max: u32,
    /// The time over which a new endpoint ramps up to its full weight, ms; 0 disables slow start.
    pub slow_start_ms: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options { policy: Policy::default(), open_max: 16_384, slow_start_ms: 0 }
    }
}

/// The per-request input of a pick.
#[derive(Clone, Copy, Debug, Default)]
pub struct Request<'a> {
    /// The hash key for the `hash` policy.
    pub key: u64,
    /// The endpoints already tried.
    pub tried: &'a [EndpointId],
}

/// The reason a request gets no endpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The in-flight limit, given here, has been reached.
    Full(u32),
    /// None of this many instances is available.
    NoneUp(usize),
    /// All available endpoints have been tried.
    AllTried,
}

/// An endpoint's status, for display and metrics.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The endpoint's ID.
    pub id: EndpointId,
    /// Its registry entry.
    pub member: Member,
    /// Its availability.
    pub standing: Standing,
    /// Its in-flight requests.
    pub in_flight: u32,
}

/// The load balancer of one service.
#[derive(Debug)]
pub struct Balancer {
    options: Options,
    /// Active/passive mode: only the active instance may receive requests.
    exclusive: bool,
    rng: Rng,
    /// Sorted by name.
    endpoints: Vec<State>,
    /// Indexes of the endpoints that receive requests.
    offered: Vec<usize>,
    panic: bool,
    /// The time until which `offered` is valid.
    until: Tick,
    /// The Maglev table for `hash`: an endpoint index per slot.
    table: Vec<u32>,
    next_id: u64,
    picks: u64,
    open: u32,
    budget: RetryBudget,
    events: Vec<Event>,
}

impl Balancer {
    /// Creates a balancer without endpoints.
    pub fn new(options: Options, seed: u64) -> Balancer {
        Balancer {
            options,
            exclusive: false,
            rng: Rng::new(seed),
            endpoints: Vec::new(),
            offered: Vec::new(),
            panic: false,
            until: Tick(u64::MAX),
            table: Vec::new(),
            next_id: 1,
            picks: 0,
            open: 0,
            budget: RetryBudget::default(),
            events: Vec::new(),
        }
    }

    /// Replaces the endpoints with the registry's current members. `exclusive` marks an
    /// active/passive service.
    pub fn set(&mut self, mut members: Vec<Member>, exclusive: bool, now: Tick) {
        members.sort_by(|a, b| (&a.name, &a.address).cmp(&(&b.name, &b.address)));
        // The initial instances were already running, so they skip slow start.
        let warm_from = Some(now).filter(|_| !self.endpoints.is_empty());
        let mut before = std::mem::take(&mut self.endpoints);
        for member in members {
            let same =
                |e: &State| e.member.name == member.name && e.member.address == member.address;
            let state = match before.iter().position(same) {
                Some(at) => {
                    let mut state = before.swap_remove(at);
                    if state.hear(member, warm_from) {
                        let instance = state.member.name.clone();
                        self.tell(Event::Returned { instance, recovered: true });
                    }
                    state
                }
                None => {
                    self.next_id += 1;
                    State::new(EndpointId(self.next_id), member, warm_from)
                }
            };
            self.endpoints.push(state);
        }
        // A service without instances keeps its mode, so its former active instance counts as
        // deposed.
        self.exclusive = exclusive || (self.exclusive && self.endpoints.is_empty());
        if self.options.policy == Policy::Hash {
            let walk = |e: &State| Walk::of(&e.member.name, e.member.weight);
            self.table = maglev::table(&self.endpoints.iter().map(walk).collect::<Vec<_>>(), SLOTS);
        }
        self.refresh(now);
    }

    /// Recomputes which endpoints receive requests.
    fn refresh(&mut self, now: Tick) {
        for at in 0..self.endpoints.len() {
            if self.endpoints[at].may_return(now) {
                let instance = self.endpoints[at].member.name.clone();
                self.tell(Event::Returned { instance, recovered: false });
            }
        }
        let count = |fit: fn(&State) -> bool| self.endpoints.iter().filter(|e| fit(e)).count();
        let (free, all) = (count(State::is_free), count(State::could));
        let panic = !self.exclusive && free * 2 < all;
        if panic != std::mem::replace(&mut self.panic, panic) {
            self.tell(if panic { Event::Panic { usable: free, all } } else { Event::Calm });
        }
        let exclusive = self.exclusive;
        self.offered.clear();
        for (number, e) in self.endpoints.iter_mut().enumerate() {
            e.offered = match (exclusive, panic) {
                (true, _) => e.could() && e.member.word == Word::Active,
                (false, true) => e.could(),
                (false, false) => e.is_free(),
            };
            if e.offered {
                self.offered.push(number);
            }
        }
        let returns = self.endpoints.iter().filter_map(State::returns_at).min();
        self.until = returns.unwrap_or(Tick(u64::MAX));
    }

    /// Admits a request, which counts as in flight until [`Balancer::leave`].
    pub fn enter(&mut self, now: Tick) -> Result<(), Refusal> {
        if self.open >= self.options.open_max {
            return Err(Refusal::Full(self.options.open_max));
        }
        self.open += 1;
        self.budget.request(now);
        Ok(())
    }

    /// Marks a client's request as finished.
    pub fn leave(&mut self) {
        self.open = self.open.saturating_sub(1);
    }

    /// Charges the retry budget for a request that may already have been processed. Returns whether
    /// the retry is allowed.
    pub fn retry(&mut self, now: Tick) -> bool {
        self.budget.retry(now, self.open)
    }

    /// Picks an endpoint. The request counts as in flight there until [`Balancer::release`].
    pub fn pick(&mut self, now: Tick, request: Request<'_>) -> Result<EndpointId, Refusal> {
        if now >= self.until {
            self.refresh(now);
        }
        if self.offered.is_empty() {
            return Err(Refusal::NoneUp(self.endpoints.len()));
        }
        let all = std::mem::take(&mut self.offered);
        let picked = if request.tried.is_empty() {
            self.choose(&all, now, request)
        } else {
            let fresh = |n: &usize| !request.tried.contains(&self.endpoints[*n].id);
            let left: Vec<usize> = all.iter().copied().filter(fresh).collect();
            // Avoid suspected endpoints for a retry if there are others.
            let free = |n: &usize| self.endpoints[*n].is_free();
            let best: Vec<usize> = left.iter().copied().filter(free).collect();
            self.choose(if best.is_empty() { &left } else { &best }, now, request)
        };
        self.offered = all;
        let number = picked.ok_or(Refusal::AllTried)?;
        self.picks += 1;
        let endpoint = &mut self.endpoints[number];
        endpoint.picked = self.picks;
        endpoint.in_flight += 1;
        Ok(endpoint.id)
    }

    fn choose(&mut self, among: &[usize], now: Tick, request: Request<'_>) -> Option<usize> {
        match (among, self.options.policy) {
            ([], _) => None,
            ([one], _) => Some(*one),
            (_, Policy::Random) => self.random(among, now),
            (_, Policy::RoundRobin) => self.in_turn(among, now),
            (_, Policy::Least) => self.least(among, now),
            (_, Policy::PeakEwma) => self.quickest(among, now),
            (_, Policy::Hash) => {
                self.by_key(among.len(), request).or_else(|| self.least(among, now))
            }
        }
    }

    fn weight(&self, number: usize, now: Tick) -> u64 {
        self.endpoints[number].weight(now, self.options.slow_start_ms)
    }

    fn random(&mut self, among: &[usize], now: Tick) -> Option<usize> {
        let sum = among.iter().map(|n| self.weight(*n, now)).sum();
        let mut left = self.rng.below(sum);
        among.iter().copied().find(|n| {
            let weight = self.weight(*n, now);
            let here = left < weight;
            left = left.saturating_sub(weight);
            here
        })
    }

    fn in_turn(&mut self, among: &[usize], now: Tick) -> Option<usize> {
        let slow_start_ms = self.options.slow_start_ms;
        // `among` is sorted by endpoint index.
        let mut wanted = among.iter().copied().peekable();
        let chosen = self.endpoints.iter_mut().enumerate();
        let chosen = chosen.filter(|(n, _)| wanted.next_if_eq(n).is_some()).map(|(_, e)| Turn {
            weight: i64::try_from(e.weight(now, slow_start_ms)).unwrap_or(i64::MAX),
            owed: &mut e.owed,
        });
        rotation::next(chosen).map(|at| among[at])
    }

    fn least(&mut self, among: &[usize], now: Tick) -> Option<usize> {
        let mut two;
        let among = if among.len() > LEAST_ALL {
            let first = self.rng.below(among.len() as u64) as usize;
            let second = self.rng.below(among.len() as u64 - 1) as usize;
            two = [among[first], among[if second < first { second } else { second + 1 }]];
            two.sort_unstable();
            &two[..]
        } else {
            among
        };
        // Do not count the new request: idle endpoints then tie, so low-weight ones get their turn
        // too.
        let (mut alike, mut count) = ([0; LEAST_ALL], 0);
        for number in among.iter().copied() {
            let load = |of: usize, by: usize| {
                u64::from(self.endpoints[of].in_flight) * self.weight(by, now)
            };
            let best = alike[0];
            match load(number, best).cmp(&load(best, number)) {
                Ordering::Greater if count > 0 => continue,
                Ordering::Equal if count > 0 => {}
                _ => count = 0,
            }
            alike[count] = number;
            count += 1;
        }
        self.in_turn(&alike[..count], now)
    }

    fn quickest(&mut self, among: &[usize], now: Tick) -> Option<usize> {
        let from = match among.len() {
            0..=PEAK_ALL => 0,
            many => self.rng.below(many as u64) as usize,
        };
        let some = among.iter().copied().cycle().skip(from).take(among.len().min(PEAK_ALL));
        let cost = |n: usize| {
            let e = &self.endpoints[n];
            e.ewma.cost(now, e.in_flight) / self.weight(n, now) as f64
        };
        let costs = some.map(|n| (n, cost(n), self.endpoints[n].picked));
        costs.min_by(|a, b| a.1.total_cmp(&b.1).then(a.2.cmp(&b.2))).map(|(number, _, _)| number)
    }

    /// Returns the key's endpoint, or the next one in the table with spare capacity.
    fn by_key(&self, offered: usize, request: Request<'_>) -> Option<usize> {
        let open = self.endpoints.iter().map(|e| e.in_flight).sum();
        let capacity = maglev::capacity(open, offered).max(HASHED_FREE);
        let (before, after) = self.table.split_at((request.key % SLOTS as u64) as usize);
        let mut slots = after.iter().chain(before).map(|n| *n as usize);
        slots.find(|n| {
            let e = &self.endpoints[*n];
            e.offered && e.in_flight < capacity && !request.tried.contains(&e.id)
        })
    }

    /// Records a request's outcome, and ejects the endpoint after repeated failures.
    pub fn judge(&mut self, id: EndpointId, now: Tick, outcome: Outcome) {
        let Some(at) = self.endpoints.iter().position(|e| e.id == id) else { return };
        if !self.endpoints[at].judge(now, outcome) || self.exclusive {
            return;
        }
        let serving = self.endpoints.iter().filter(|e| e.could()).count();
        let ejected = self.endpoints.iter().filter(|e| e.could() && e.is_ejected()).count();
        let others = self.endpoints.iter().filter(|e| e.id != id && e.is_free()).count();
        if ejected >= serving.div_ceil(EJECT_ONE_OF) || others == 0 {
            return;
        }
        let (failures, ms) = self.endpoints[at].eject(now);
        let instance = self.endpoints[at].member.name.clone();
        self.tell(Event::Ejected { instance, failures, seconds: ms / 1_000 });
        self.refresh(now);
    }

    /// Marks a request to an endpoint as finished.
    pub fn release(&mut self, id: EndpointId) {
        if let Some(e) = self.endpoints.iter_mut().find(|e| e.id == id) {
            e.in_flight = e.in_flight.saturating_sub(1);
        }
    }

    fn tell(&mut self, event: Event) {
        if self.events.len() < EVENTS_MAX {
            self.events.push(event);
        }
    }

    /// Takes the buffered events.
    pub fn events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Returns whether an endpoint of an exclusive service is no longer the active one, so its
    /// pending responses are obsolete.
    pub fn has_lost_office(&self, id: EndpointId) -> bool {
        self.exclusive && !self.endpoints.iter().any(|e| e.id == id && e.offered)
    }

    /// Returns whether the registry marks an endpoint as out or has removed it.
    pub fn is_out(&self, id: EndpointId) -> bool {
        self.endpoints.iter().find(|e| e.id == id).is_none_or(|e| e.member.word == Word::Out)
    }

    /// Returns the number of in-flight requests.
    pub fn open(&self) -> u32 {
        self.open
    }

    /// Returns whether the balancer is in panic mode, which ignores silence and ejections.
    pub fn panics(&self) -> bool {
        self.panic
    }

    /// Returns the status of all endpoints.
    pub fn endpoints(&self, now: Tick) -> impl Iterator<Item = Endpoint> {
        let slow_start_ms = self.options.slow_start_ms;
        self.endpoints.iter().map(move |e| Endpoint {
            id: e.id,
            member: e.member.clone(),
            standing: e.standing(now, slow_start_ms),
            in_flight: e.in_flight,
        })
    }
}
