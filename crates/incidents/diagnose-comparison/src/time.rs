//! Finds where the extra time of one service goes.
//!
//! Cores in use, waiting connections and the durations of calls and threads are all seconds per
//! second (Little's law), so they can be compared with each other and with the time of requests.

use crate::table::{Row, Table};
use crate::trail::Comparison;
use crate::work::{Field, Measure, Role, ratio};
use crate::{RISE_FACTOR, SHARE_MIN};
use std::collections::BTreeMap;
use synod_events::sample::State;

/// Whatever keeps this much of one thread from its work can make any number of requests queue.
pub(crate) const THREAD_SECONDS: f64 = 1.0;
/// A request that takes less than this longer than usual is not slow.
const NOTICEABLE_SECONDS: f64 = 0.02;

/// A usual and a present amount, per second.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Rate {
    pub usual: f64,
    pub now: f64,
}

impl Rate {
    fn extra(self) -> f64 {
        (self.now - self.usual).max(0.0)
    }
}

/// The series of a service that Synod runs. They are known even where events are not.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Usage {
    pub application: Option<String>,
    pub requests: Rate,
    pub request_seconds: Rate,
    pub cores: Rate,
    /// The time in which its threads are ready to run, but have no CPU.
    pub queued: Rate,
    /// The part of that in which its own limit holds it back.
    pub throttled: Rate,
    /// Its connections that await an answer, by peer.
    pub waiting: BTreeMap<String, Rate>,
}

impl Usage {
    fn traffic(&self) -> f64 {
        if self.requests.usual > 0.0 { self.requests.now / self.requests.usual } else { 1.0 }
    }

    fn cpu_seconds(&self) -> f64 {
        self.cores.extra() + self.queued.extra().max(self.throttled.extra())
    }

    /// Returns whether it uses far more CPU time than its traffic explains.
    pub fn is_costlier(&self) -> bool {
        self.cores.now > RISE_FACTOR * self.cores.usual * self.traffic()
    }

    pub(crate) fn is_throttled(&self) -> bool {
        self.throttled.extra() >= SHARE_MIN * self.cores.extra() && self.throttled.extra() > 0.0
    }
}

/// Something that takes a service's time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Sink {
    /// A service or a `HOST:PORT` whose answers it awaits.
    Peer(String),
    /// The use of a CPU, and the wait for one.
    Cpu,
    /// Threads that wait in one state, and in one function if that is known.
    Wait { state: State, function: String },
    /// A span's own time, of which nothing else is known.
    Operation(String),
}

/// The sink that takes most of a service's extra time.
pub(crate) struct Largest {
    pub sink: Sink,
    pub share: f64,
}

/// Returns the extra time of threads, if it has risen sharply. Most threads idle all the time.
fn sharp_rise(row: &Row<'_>) -> f64 {
    let has_risen = row.now.seconds >= RISE_FACTOR * row.usual.seconds;
    if has_risen { row.extra(Measure::Seconds, 1.0) } else { 0.0 }
}

/// Returns the waits of threads other than for a CPU, a peer or work.
fn waits(threads: &Table<'_>) -> Vec<(Sink, f64)> {
    let mut found = Vec::new();
    for state in [State::Disk, State::Pipe, State::Child, State::Lock, State::Sleep] {
        let waiting = threads.with(Field::State, state.name());
        let sink = |function: &str| Sink::Wait { state, function: function.into() };
        let functions = waiting.rows(Field::Function);
        found.extend(functions.iter().map(|row| (sink(row.value), sharp_rise(row))));

        // Without a function, a runtime's parked threads look like any that sleep or wait for a lock.
        if !matches!(state, State::Lock | State::Sleep) {
            let unknown = waiting.filter(|work| work.values_of(Field::Function).next().is_none());
            found.push((sink(""), sharp_rise(&unknown.total())));
        }
    }
    found
}

impl Comparison<'_> {
    /// Returns the extra time of the requests to a service, or 0 if they are not noticeably slower.
    pub(crate) fn extra_seconds(&self, service: &str) -> f64 {
        let served = self.table(service, Role::Served).total();
        let (extra, count) = match self.usage.get(service) {
            Some(usage) if served.now.pieces == 0.0 => {
                let Rate { usual, now } = usage.request_seconds;
                (now - usage.traffic() * usual, usage.requests.now)
            }
            _ => (served.harm(Measure::Seconds), served.now.count),
        };
        if extra > NOTICEABLE_SECONDS * count { extra } else { 0.0 }
    }

    /// Returns the waits for peers. Calls, connections and threads show the same time, but each misses
    /// some: a call that hangs, a short connection, a program that cannot be sampled.
    fn peers(&self, service: &str, threads: &Table<'_>) -> Vec<(Sink, f64)> {
        let traffic = self.table(service, Role::Served).total().traffic();
        let peer = |name: &str, seconds: f64| (Sink::Peer(name.into()), seconds);

        let calls = self.table(service, Role::Call).rows(Field::Peer);
        let calls = calls.iter().map(|row| peer(row.value, row.extra(Measure::Seconds, traffic)));

        // A long poll keeps waiting when the traffic falls.
        let connections = self.usage.get(service).into_iter().flat_map(|usage| {
            let extra = |rate: &Rate| rate.now - rate.usual * usage.traffic().max(1.0);
            usage.waiting.iter().map(move |(name, rate)| peer(name, extra(rate)))
        });

        let sockets = threads.with(Field::State, State::Network.name()).rows(Field::Target);
        let sockets = sockets.iter().map(|row| peer(row.value, sharp_rise(row)));

        // The sources may have different names for one peer, so only one of them counts.
        let sum = |waits: &Vec<(Sink, f64)>| waits.iter().map(|(_, seconds)| seconds).sum::<f64>();
        let sources: [Vec<_>; 3] = [calls.collect(), connections.collect(), sockets.collect()];
        let most = sources.iter().map(sum).fold(0.0, f64::max);
        sources.into_iter().find(|waits| sum(waits) >= SHARE_MIN * most).unwrap_or_default()
    }

    /// Returns each sink of a service with its extra seconds.
    fn sinks(&self, service: &str) -> Vec<(Sink, f64)> {
        // Without calm samples, every idle thread would be new.
        let threads =
            Some(self.table(service, Role::Thread)).filter(|table| !table.calm.is_empty());
        let threads = threads.unwrap_or_default();

        let mut sinks = self.peers(service, &threads);
        sinks.extend(waits(&threads));
        sinks.extend(self.usage.get(service).map(|usage| (Sink::Cpu, usage.cpu_seconds())));
        sinks.retain(|(_, seconds)| *seconds > 0.0);

        // Threads queue for a lock or a pool behind its holders, so what holds those up is the cause.
        let is_queue = |sink: &Sink| matches!(sink, Sink::Wait { state: State::Lock, .. });
        if sinks
            .iter()
            .any(|(sink, seconds)| !is_queue(sink) && *seconds >= SHARE_MIN * THREAD_SECONDS)
        {
            sinks.retain(|(sink, _)| !is_queue(sink));
        }

        // A span's own time includes the other sinks, apart from calls.
        let own = sinks.iter().filter(|(sink, _)| !matches!(sink, Sink::Peer(_)));
        let known: f64 = own.map(|(_, seconds)| seconds).sum();
        let steps = self.table(service, Role::Step);
        for row in steps.rows(Field::Operation).iter().filter(|_| !steps.calm.is_empty()) {
            let seconds = row.harm(Measure::Seconds);
            if known < SHARE_MIN * seconds.min(THREAD_SECONDS) {
                sinks.push((Sink::Operation(row.value.into()), seconds - known));
            }
        }
        sinks
    }

    pub(crate) fn largest(&self, service: &str) -> Option<Largest> {
        let sinks = self.sinks(service);
        let observed: f64 = sinks.iter().map(|(_, seconds)| seconds).sum();

        // A worker has no requests, and a service that hangs completes none.
        let extra = Some(self.extra_seconds(service)).filter(|seconds| *seconds > 0.0);
        let whole = observed.max(extra.map_or(THREAD_SECONDS, |extra| extra.min(THREAD_SECONDS)));

        let (sink, seconds) = sinks.into_iter().max_by(|a, b| a.1.total_cmp(&b.1))?;
        Some(Largest { sink, share: ratio(seconds, whole) })
    }

    /// Returns what accounts for most of the extra time of a service, if anything does.
    pub fn sink(&self, service: &str) -> Option<Sink> {
        self.largest(service)
            .filter(|largest| largest.share >= SHARE_MIN)
            .map(|largest| largest.sink)
    }
}
