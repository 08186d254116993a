//! Keeps the history of live signals, and ranks the services after each round of samples.

use crate::graph::CallGraph;
use crate::ranking::{ALARM_POINTS, rank};
use crate::score::Series;
use crate::signal::{Kind, Signal};
use crate::suspect::{Context, Suspect};
use std::collections::BTreeMap;
use synod_diagnose::Evidence;

/// The time between rounds, ms.
pub const ROUND_MS: u64 = 10_000;
/// Number of rounds in a series' history. A series that has no sample for this many rounds is
/// dropped.
pub const PAST_ROUNDS: usize = 60;
/// Maximum series, and maximum calls, that are tracked.
pub const SERIES_MAX: usize = 50_000;
/// Minimum rounds of history needed for a baseline.
pub const PAST_ROUNDS_MIN: usize = 6;
/// Number of rounds in the current window.
pub const NOW_ROUNDS: usize = 3;
/// Number of rounds between the current window and the preceding one.
const BEFORE_GAP_ROUNDS: usize = 2;
/// After this long in an incident, a service's samples enter its baseline again, ms.
pub const HOLD_MS_MAX: u64 = 24 * 3_600_000;
/// The time for which a call is remembered, since a failing service may stop making it, ms.
const CALL_TTL_MS: u64 = 3_600_000;

/// One current value of a signal.
#[derive(Clone, Debug)]
pub struct Observation {
    /// The index of the signal.
    pub signal: usize,
    /// The service.
    pub owner: String,
    /// The instance, if the signal has an instance label.
    pub instance: Option<String>,
    pub value: f64,
}

/// The result of a round.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Report {
    /// The services that deviate, the likeliest origin of any harm first.
    pub suspects: Vec<Suspect>,
    /// The strongest deviation of each service that stands out.
    pub anomalies: Vec<Evidence>,
    /// The number of series ignored because of [`SERIES_MAX`].
    pub dropped: usize,
}

struct Track {
    past: Vec<f64>,
    now: [f64; NOW_ROUNDS],
    silent_rounds: usize,
}

/// The period during which a service's samples are excluded from its history.
struct Hold {
    from_ms: u64,
    until_ms: u64,
}

/// The state between rounds.
#[derive(Default)]
pub struct Tracker {
    signals: Vec<Signal>,
    /// By signal, owner and instance.
    tracks: BTreeMap<(usize, String, Option<String>), Track>,
    /// The time each call was last seen.
    calls: BTreeMap<(String, String), u64>,
    holds: BTreeMap<String, Hold>,
}

impl Tracker {
    /// Creates a tracker with no history.
    pub fn new(signals: Vec<Signal>) -> Tracker {
        Tracker { signals, ..Tracker::default() }
    }

    /// Returns the calls of the last hour, as pairs of caller and callee.
    pub fn calls(&self) -> impl Iterator<Item = &(String, String)> {
        self.calls.keys()
    }

    /// Keeps a service's current samples out of its history, because it is part of an incident.
    pub fn hold(&mut self, owner: &str, at_ms: u64) {
        let hold = Hold { from_ms: at_ms, until_ms: at_ms };
        // Extend the hold, because the current samples enter the history only in later rounds.
        self.holds.entry(owner.into()).or_insert(hold).until_ms =
            at_ms + (NOW_ROUNDS as u64 + 1) * ROUND_MS;
    }

    /// Returns the signals, in the order that [`Observation::signal`] refers to.
    pub fn signals(&self) -> &[Signal] {
        &self.signals
    }

    /// Takes one round of values, and of calls as pairs of caller and callee. Must be called every
    /// [`ROUND_MS`].
    pub fn observe(
        &mut self,
        at_ms: u64,
        values: Vec<Observation>,
        calls: Vec<(String, String)>,
    ) -> Report {
        self.calls.retain(|_, seen_ms| at_ms.abs_diff(*seen_ms) < CALL_TTL_MS);
        for call in calls {
            if self.calls.len() < SERIES_MAX || self.calls.contains_key(&call) {
                self.calls.insert(call, at_ms);
            }
        }

        self.advance(at_ms);
        let mut dropped = 0;
        for Observation { signal, owner, instance, value } in values {
            let key = (signal, owner, instance);
            if !value.is_finite() || signal >= self.signals.len() {
                continue;
            }
            if self.tracks.len() >= SERIES_MAX && !self.tracks.contains_key(&key) {
                dropped += 1;
                continue;
            }
            let was_zero = self.signals[signal].thresholds.is_zero_if_absent;
            let track = self.tracks.entry(key).or_insert_with(|| Track {
                past: vec![0.0; if was_zero { PAST_ROUNDS_MIN } else { 0 }],
                now: [f64::NAN; NOW_ROUNDS],
                silent_rounds: 0,
            });
            (track.now[NOW_ROUNDS - 1], track.silent_rounds) = (value, 0);
        }
        Report { dropped, ..self.evaluate() }
    }

    /// Moves the oldest sample of each series' current window into its history, unless the sample
    /// belongs to an incident.
    fn advance(&mut self, at_ms: u64) {
        self.holds.retain(|_, hold| at_ms <= hold.until_ms);
        self.tracks.retain(|(signal, owner, _), track| {
            let oldest = std::mem::replace(&mut track.now[0], f64::NAN);
            track.now.rotate_left(1);
            let is_held = self.holds.get(owner).is_some_and(|h| at_ms < h.from_ms + HOLD_MS_MAX);
            // A gap is NaN, so this comparison excludes it too.
            if !is_held && oldest < self.signals[*signal].thresholds.ceiling {
                if track.past.len() == PAST_ROUNDS {
                    track.past.remove(0);
                }
                track.past.push(oldest);
            }
            track.silent_rounds += 1;
            track.silent_rounds <= PAST_ROUNDS
        });
    }

    fn evaluate(&self) -> Report {
        let signals: Vec<&Signal> = self.tracks.keys().map(|key| &self.signals[key.0]).collect();
        let tracks = self.tracks.iter().zip(&signals);
        let series = tracks.map(|(((_, owner, instance), track), signal)| {
            let history =
                if track.past.len() < PAST_ROUNDS_MIN { &[][..] } else { &track.past[..] };
            let before_end = history.len().saturating_sub(BEFORE_GAP_ROUNDS);
            Series {
                owner,
                instance: instance.as_deref(),
                name: signal.name,
                family: match (signal.kind, instance) {
                    (Kind::Detail, Some(metric)) => metric.split('{').next().unwrap_or(metric),
                    _ => signal.name,
                },
                kind: signal.kind,
                thresholds: signal.thresholds,
                past: history,
                before: &history[before_end.saturating_sub(NOW_ROUNDS)..before_end],
                now: &track.now,
            }
        });
        let series: Vec<Series<'_>> = series.collect();
        let graph = CallGraph::new(self.calls.keys().map(|(from, to)| (&from[..], &to[..])));
        let candidates = rank(&series, &graph, None).candidates;

        let context = Context { series: &series, signals: &signals };
        let strongest = candidates.iter().filter_map(|candidate| candidate.evidence.first());
        let unusual = strongest.filter(|deviation| deviation.points > ALARM_POINTS);
        let suspects = candidates.iter().map(|candidate| context.suspect(candidate));

        Report {
            suspects: suspects.filter(|one| one.stands_out || !one.facts.is_empty()).collect(),
            anomalies: unusual.map(|deviation| context.describe(deviation)).collect(),
            dropped: 0,
        }
    }
}

#[cfg(test)]
mod tests;
