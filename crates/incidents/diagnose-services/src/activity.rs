//! Remembers how active each service usually is. That reveals a worker that has gone silent, and the
//! peer for which a service waits.

use crate::WINDOW;
use crate::peers::PeerUsage;
use crate::reader::Reader;
use crate::service_signals::{CALLER, LOG_LINES, MEMORY, REQUEST_SECONDS, REQUESTS, SERVICE};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use synod_diagnose_comparison::{LEAD_MS, SHARE_MIN};
use synod_diagnose_ranker::{
    HOLD_MS_MAX, NOW_ROUNDS, PAST_ROUNDS, PAST_ROUNDS_MIN, ROUND_MS, SERIES_MAX,
};

/// After this many rounds of an incident, its values become the usual ones.
const HELD_ROUNDS_MAX: usize = (HOLD_MS_MAX / ROUND_MS) as usize;

/// The order is that in which a silence is best described.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Measure {
    CallsTo(String),
    LogLines,
    Cores,
    /// The cores for which its runnable threads wait.
    CpuWait,
    Throttled,
    Memory,
    Requests,
    RequestSeconds,
    OpenTo(String),
    WaitingFor(String),
    Successes,
    /// The 4xx and 5xx responses of the last minute.
    Failures,
}

type Key = (String, Measure);

#[derive(Default)]
pub(crate) struct Track {
    past: VecDeque<f64>,
    now: VecDeque<f64>,
    held_rounds: usize,
    absent_rounds: usize,
}

impl Track {
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let mut sorted = Vec::from_iter(self.past.iter().copied());
        sorted.sort_by(f64::total_cmp);
        sorted
            .get((sorted.len() as f64 * share) as usize)
            .copied()
            .filter(|_| sorted.len() >= PAST_ROUNDS_MIN)
    }

    pub fn usual(&self) -> Option<f64> {
        self.quantile(SHARE_MIN)
    }

    pub fn has_been_positive(&self) -> bool {
        self.past.iter().chain(&self.now).any(|value| *value > 0.0)
    }

    pub fn highest(&self) -> f64 {
        self.now.iter().copied().fold(0.0, f64::max)
    }

    /// Returns 0 until it has been measured in all of the latest rounds.
    pub fn lowest(&self) -> f64 {
        let lowest = self.now.iter().copied().fold(f64::INFINITY, f64::min);
        if self.now.len() == NOW_ROUNDS { lowest } else { 0.0 }
    }

    fn latest(&self) -> f64 {
        self.now.back().copied().unwrap_or(0.0)
    }
}

#[derive(Default)]
pub(crate) struct Activity {
    tracks: BTreeMap<Key, Track>,
    /// The services of the last round's incidents, whose values are not usual.
    pub held: BTreeSet<String>,
}

/// Returns the current values.
pub(crate) fn read(reader: &Reader<'_>, connections: &[PeerUsage]) -> BTreeMap<Key, f64> {
    let mut values = BTreeMap::new();
    let requests = |classes| format!(r#"{REQUESTS}{{protocol="", code_class=~"{classes}"}}"#);
    let rate = |counter: &str| format!("rate({counter}[{WINDOW}])");
    for (measure, value) in [
        (Measure::LogLines, rate(LOG_LINES)),
        (Measure::Cores, rate("synod_task_cpu_seconds_total")),
        (Measure::CpuWait, rate("synod_task_cpu_waiting_seconds_total")),
        (Measure::Throttled, rate("synod_task_cpu_throttled_seconds_total")),
        (Measure::RequestSeconds, rate(REQUEST_SECONDS)),
        (Measure::Memory, MEMORY.to_owned()),
        (Measure::Requests, rate(&requests(".*"))),
        (Measure::Successes, rate(&requests("2xx|3xx"))),
        (Measure::Failures, format!("increase({}[{LEAD_MS}ms])", requests("4xx|5xx"))),
    ] {
        let rows = reader.query(&format!("sum by ({SERVICE}) ({value})")).into_iter();
        values.extend(rows.map(|(l, rate)| ((l.get(SERVICE).to_owned(), measure.clone()), rate)));
    }
    let calls =
        format!(r#"sum by ({CALLER}, {SERVICE}) (rate({REQUESTS}{{{CALLER}!=""}}[{WINDOW}]))"#);
    for (labels, rate) in reader.query(&calls) {
        values.insert(
            (labels.get(CALLER).into(), Measure::CallsTo(labels.get(SERVICE).into())),
            rate,
        );
    }
    for PeerUsage { caller, peer, open, waiting } in connections {
        values.insert((caller.clone(), Measure::OpenTo(peer.clone())), *open);
        values.insert((caller.clone(), Measure::WaitingFor(peer.clone())), *waiting);
    }
    values
}

impl Activity {
    /// Takes one round of values. A missing value is zero.
    pub fn observe(&mut self, values: &BTreeMap<Key, f64>) {
        for key in values.keys() {
            if self.tracks.len() < SERIES_MAX && !self.tracks.contains_key(key) {
                self.tracks.insert(key.clone(), Track::default());
            }
        }
        self.tracks.retain(|key, track| {
            let value = values.get(key).copied().filter(|value| value.is_finite());
            let is_held = self.held.contains(&key.0);
            track.held_rounds = if is_held { track.held_rounds + 1 } else { 0 };
            track.absent_rounds = if value.is_some() { 0 } else { track.absent_rounds + 1 };
            track.now.push_back(value.unwrap_or(0.0));
            if track.now.len() > NOW_ROUNDS {
                let oldest = track.now.pop_front();
                track
                    .past
                    .extend(oldest.filter(|_| !is_held || track.held_rounds > HELD_ROUNDS_MAX));
            }
            if track.past.len() > PAST_ROUNDS {
                track.past.pop_front();
            }
            track.absent_rounds <= if is_held { HELD_ROUNDS_MAX } else { PAST_ROUNDS }
        });
    }

    pub fn tracks(&self) -> impl Iterator<Item = (&Key, &Track)> {
        self.tracks.iter()
    }

    pub fn track(&self, service: &str, measure: Measure) -> Option<&Track> {
        self.tracks.get(&(service.to_owned(), measure))
    }

    /// Returns the usual and the latest value. A peer without a past was too rarely called to be seen.
    pub fn compare(&self, service: &str, measure: Measure) -> Option<(f64, f64)> {
        self.track(service, Measure::Cores)?.usual()?;
        let track = self.track(service, measure)?;
        Some((track.usual().unwrap_or(0.0), track.latest()))
    }

    /// Returns the services that have had requests.
    pub fn served(&self) -> impl Iterator<Item = &str> {
        let keys = self.tracks.keys().filter(|(_, measure)| *measure == Measure::Requests);
        keys.map(|(service, _)| service.as_str())
    }

    pub fn latest(&self, service: &str, measure: Measure) -> f64 {
        self.track(service, measure).map_or(0.0, Track::latest)
    }

    /// Returns the time since a service's tasks were last measured.
    pub fn absent_ms(&self, service: &str) -> Option<u64> {
        Some(self.track(service, Measure::Cores)?.absent_rounds as u64 * ROUND_MS)
    }
}
