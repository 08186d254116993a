//! The simulated network: connectivity and latency. Links preserve order except during a storm.

use std::collections::{BTreeMap, BTreeSet};
use synod_base::Rng;

/// Link state, keyed by (from, to) machine numbers. Times are in µs.
#[derive(Default)]
pub struct Network {
    cut: BTreeSet<(usize, usize)>,
    slow: BTreeMap<(usize, usize), u64>,
    storm: Option<(u64, u64, u64)>,
    /// Arrival time of each link's last message, which later messages cannot overtake.
    last_arrival: BTreeMap<(usize, usize), u64>,
    /// Time at which each connection closed. Messages sent earlier are dropped.
    closed: BTreeMap<(usize, usize), u64>,
}

impl Network {
    pub fn cut(&mut self, from: usize, to: usize) {
        self.cut.insert((from, to));
    }

    pub fn restore_link(&mut self, from: usize, to: usize) {
        self.cut.remove(&(from, to));
    }

    /// Restores the links that `keeps` accepts and cuts all others.
    pub fn keep_only(&mut self, machines: usize, keeps: impl Fn(usize, usize) -> bool) {
        let pairs = (0..machines).flat_map(|a| (0..machines).map(move |b| (a, b)));
        self.cut = pairs.filter(|(a, b)| a != b && !keeps(*a, *b)).collect();
    }

    /// Closes a connection, dropping in-flight messages, and opens a new one.
    pub fn close(&mut self, now: u64, a: usize, b: usize) {
        for link in [(a, b), (b, a)] {
            self.closed.insert(link, now);
            self.last_arrival.remove(&link);
        }
    }

    /// Returns whether a message sent at `sent` was lost with its connection.
    pub fn was_closed(&self, from: usize, to: usize, sent: u64) -> bool {
        self.closed.get(&(from, to)).is_some_and(|closed_at| sent <= *closed_at)
    }

    pub fn set_delay(&mut self, from: usize, to: usize, delay: u64) {
        self.slow.insert((from, to), delay);
    }

    pub fn clear_delay(&mut self, from: usize, to: usize) {
        self.slow.remove(&(from, to));
    }

    pub fn set_storm(&mut self, storm: Option<(u64, u64, u64)>) {
        self.storm = storm;
    }

    pub fn heal(&mut self) {
        let last = std::mem::take(&mut self.last_arrival);
        let closed = std::mem::take(&mut self.closed);
        *self = Network { last_arrival: last, closed, ..Network::default() };
    }

    pub fn is_connected(&self, from: usize, to: usize) -> bool {
        !self.cut.contains(&(from, to))
    }

    /// Returns the arrival times of a message sent now and of its duplicate, if any.
    pub fn send(&mut self, now: u64, from: usize, to: usize, rng: &mut Rng) -> [Option<u64>; 2] {
        if !self.is_connected(from, to) {
            return [None, None];
        }
        let slow = self.slow.get(&(from, to)).copied().unwrap_or(0);
        let mut arrival_time = now + 80 + rng.below(120) + slow;
        if let Some((loss, twice, late)) = self.storm {
            if rng.one_in(loss) {
                return [None, None];
            }
            arrival_time += rng.below(late) * rng.below(2);
            let duplicate = rng.one_in(twice).then(|| arrival_time + rng.below(late));
            return [Some(arrival_time), duplicate];
        }
        let last = self.last_arrival.entry((from, to)).or_default();
        arrival_time = arrival_time.max(*last);
        *last = arrival_time;
        [Some(arrival_time), None]
    }
}
