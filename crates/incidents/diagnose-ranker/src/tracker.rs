//! Keeps the history of live signals, and turns each round of samples into verdicts.

use crate::graph::CallGraph;
use crate::growth::{Growth, PERIOD_ROUNDS, PERIODS};
use crate::ranking::{ALARM_POINTS, Candidate, rank};
use crate::score::Series;
use crate::signal::{Kind, Signal, Thresholds};
use crate::verdict::Context;
use std::collections::{BTreeMap, BTreeSet};
use synod_diagnose::{Evidence, RUNNERS_UP_MAX, ServiceVerdict};

/// The time between rounds, ms.
pub const ROUND_MS: u64 = 10_000;
/// Number of rounds in a series' history. A series that has no sample for this many rounds is
/// dropped.
pub const PAST_ROUNDS: usize = 60;
/// Maximum series, and maximum calls, that are tracked.
pub const SERIES_MAX: usize = 50_000;
/// Minimum rounds of history needed for a baseline.
const PAST_ROUNDS_MIN: usize = 6;
/// Number of rounds in the current window.
const NOW_ROUNDS: usize = 3;
/// Number of rounds between the current window and the preceding one.
const BEFORE_GAP_ROUNDS: usize = 2;
/// After this long in an incident, a service's samples enter its baseline again, ms.
pub const HOLD_MS_MAX: u64 = 24 * 3_600_000;
/// The time for which a call is remembered, since a failing service may stop making it, ms.
const CALL_TTL_MS: u64 = 3_600_000;
/// Services whose client impact begins within this time share an incident, ms.
const SAME_ONSET_MS: u64 = 60_000;
/// The advantage of the previous origin, so that a close race does not flip the verdict.
const INCUMBENT_FACTOR: f64 = 1.1;
/// Maximum verdicts, and maximum unusual services, in a report.
const REPORTED_MAX: usize = 20;

/// For each service, the names of the things through which it can share a fault with others.
pub type Ties = BTreeMap<String, BTreeSet<String>>;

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
    /// The incidents, strongest first.
    pub verdicts: Vec<ServiceVerdict>,
    /// The strongest deviation of each service that stands out without affecting clients.
    pub anomalies: Vec<Evidence>,
    /// The known calls from affected services, as pairs of caller and callee.
    pub calls: Vec<(String, String)>,
    /// The number of series ignored because of [`SERIES_MAX`].
    pub dropped: usize,
}

struct Track {
    past: Vec<f64>,
    now: [f64; NOW_ROUNDS],
    silent_rounds: usize,
    growth: Growth,
    is_excused: bool,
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
    /// The time of the last round.
    round_ms: u64,
    /// By signal, owner and instance.
    tracks: BTreeMap<(usize, String, Option<String>), Track>,
    /// The time each call was last seen.
    calls: BTreeMap<(String, String), u64>,
    /// The time at which each service's clients were first affected.
    onsets: BTreeMap<String, u64>,
    /// The last time at which each of these services was in a verdict.
    reported_ms: BTreeMap<String, u64>,
    holds: BTreeMap<String, Hold>,
    origins: BTreeSet<String>,
    deviations: BTreeMap<String, Vec<Evidence>>,
    ties: Ties,
}

impl Tracker {
    /// Creates a tracker with no history.
    pub fn new(signals: Vec<Signal>) -> Tracker {
        Tracker { signals, ..Tracker::default() }
    }

    /// Sets the ties. Two services that have ties, but none in common, share no incident merely because
    /// their harm began together. If the ties have changed, returns the last round's verdicts anew.
    pub fn regroup(&mut self, ties: &Ties, at_ms: u64) -> Option<Vec<ServiceVerdict>> {
        let mut ties = ties.clone();
        // A tie lasts as long as the harm, so that one incident does not fall apart into several.
        for (owner, own) in ties.iter_mut().filter(|(owner, _)| self.onsets.contains_key(*owner)) {
            own.extend(self.ties.get(owner).into_iter().flatten().cloned());
        }
        (self.ties != ties).then(|| {
            self.ties = ties;
            self.evaluate(at_ms).verdicts
        })
    }

    /// Returns the ties, with those that last because a service's harm does.
    pub fn ties(&self) -> &Ties {
        &self.ties
    }

    /// Returns the services whose clients are affected.
    pub fn harmed(&self) -> impl Iterator<Item = &String> {
        self.onsets.keys()
    }

    /// Returns the calls of the last hour, as pairs of caller and callee.
    pub fn calls(&self) -> impl Iterator<Item = &(String, String)> {
        self.calls.keys()
    }

    /// Returns each service's strongest deviations in the last round, whether or not clients suffer.
    pub fn deviations(&self) -> &BTreeMap<String, Vec<Evidence>> {
        &self.deviations
    }

    /// Keeps a service's current samples out of its history, because it is part of an incident.
    pub fn hold(&mut self, owner: &str, at_ms: u64) {
        let hold = Hold { from_ms: at_ms, until_ms: at_ms };
        // Extend the hold, because the current samples enter the history only in later rounds.
        self.holds.entry(owner.into()).or_insert(hold).until_ms =
            at_ms + (NOW_ROUNDS as u64 + 1) * ROUND_MS;
    }

    /// Decides which series affect no client in the next round, whatever their values. `is_excused`
    /// takes a signal, an owner and an instance. Harm that has been found gets no excuse later.
    pub fn excuse(&mut self, is_excused: impl Fn(&Signal, &str, Option<&str>) -> bool) {
        for ((signal, owner, instance), track) in &mut self.tracks {
            let may_be = track.is_excused || !self.onsets.contains_key(owner);
            track.is_excused =
                may_be && is_excused(&self.signals[*signal], owner, instance.as_deref());
        }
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

        // Requests can stay somewhat slow after an incident. The next one must not inherit its start,
        // or the changes before that would be blamed again.
        let has_ended = |_: &String, reported_ms: &mut u64| {
            *reported_ms < self.round_ms && at_ms > *reported_ms + NOW_ROUNDS as u64 * ROUND_MS
        };
        for (owner, _) in self.reported_ms.extract_if(.., has_ended) {
            self.onsets.remove(&owner);
        }
        self.round_ms = at_ms;

        // The ties of an earlier incident must not pass to the next.
        self.ties.retain(|owner, _| self.onsets.contains_key(owner));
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
                growth: Growth::default(),
                is_excused: false,
            });
            track.growth.add(value);
            (track.now[NOW_ROUNDS - 1], track.silent_rounds) = (value, 0);
        }
        let mut report = Report { dropped, ..self.evaluate(at_ms) };
        report.anomalies.extend(self.growing().take(REPORTED_MAX - report.anomalies.len()));
        report
    }

    /// Describes the series that grow steadily although their service's traffic does not.
    fn growing(&self) -> impl Iterator<Item = Evidence> {
        let series = self.tracks.iter().filter(|(_, track)| track.silent_rounds == 0);
        let series = series.filter_map(|((signal, owner, instance), track)| {
            let signal = &self.signals[*signal];
            Some((signal, owner, instance, track.growth.steady(signal.thresholds.resolution)?))
        });
        let busier = series.clone().filter(|(signal, ..)| signal.kind == Kind::Traffic);
        let busier: BTreeSet<&String> = busier.map(|(_, owner, ..)| owner).collect();
        let minutes = ((PERIODS - 1) * PERIOD_ROUNDS) as u64 * ROUND_MS / 60_000;
        series
            .filter(move |(signal, owner, ..)| signal.kind != Kind::Log && !busier.contains(owner))
            .map(move |(signal, owner, instance, (first, last))| {
                let points = crate::surprise(last / first);
                let [first, last] = [first, last].map(|value| signal.unit.format(value));
                let growth =
                    format!("has grown steadily from {first} to {last} in {minutes} minutes");
                signal.describe(owner, instance.as_deref(), &growth).with_surprise(points)
            })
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

    fn evaluate(&mut self, at_ms: u64) -> Report {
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
                thresholds: match track.is_excused {
                    true => Thresholds {
                        impact_threshold: f64::INFINITY,
                        ceiling: f64::INFINITY,
                        ..signal.thresholds
                    },
                    false => signal.thresholds,
                },
                past: history,
                before: &history[before_end.saturating_sub(NOW_ROUNDS)..before_end],
                now: &track.now,
            }
        });
        let series: Vec<Series<'_>> = series.collect();
        let graph = CallGraph::new(self.calls.keys().map(|(from, to)| (&from[..], &to[..])));
        let mut candidates = rank(&series, &graph, None).candidates;
        let adjusted_score = |candidate: &Candidate<'_>| {
            if self.origins.contains(candidate.owner) {
                candidate.score * INCUMBENT_FACTOR
            } else {
                candidate.score
            }
        };
        candidates.sort_by(|a, b| adjusted_score(b).total_cmp(&adjusted_score(a)));
        let affected = candidates
            .iter()
            .filter(|candidate| candidate.impact.is_some())
            .map(|candidate| candidate.owner);
        let onsets: BTreeMap<&str, u64> =
            affected.map(|owner| (owner, *self.onsets.get(owner).unwrap_or(&at_ms))).collect();
        let context = Context { series: &series, signals: &signals, graph: &graph };
        let mut report = Report::default();
        let mut involved = BTreeSet::new();
        for seed in candidates.iter().filter(|candidate| candidate.impact.is_some()) {
            if involved.contains(seed.owner) || report.verdicts.len() == REPORTED_MAX {
                continue;
            }
            let (related, since_ms) = find_related(seed.owner, &onsets, &graph, &self.ties);
            let is_member = |candidate: &&Candidate<'_>| {
                related.contains(candidate.owner) && !involved.contains(candidate.owner)
            };
            let members: Vec<&Candidate<'_>> = candidates.iter().filter(is_member).collect();
            if members.first().is_some_and(|first| adjusted_score(first) > ALARM_POINTS) {
                report.verdicts.extend(context.verdict(&members, since_ms));
                let reported = members.iter().enumerate();
                let reported = reported
                    .filter(|(i, candidate)| *i <= RUNNERS_UP_MAX || candidate.impact.is_some());
                involved.extend(reported.map(|(_, candidate)| candidate.owner));
            }
        }
        let rest = candidates.iter().filter(|candidate| !involved.contains(candidate.owner));
        let strongest = rest.filter_map(|candidate| candidate.evidence.first());
        let unusual = strongest.filter(|deviation| deviation.points > ALARM_POINTS);
        report.anomalies =
            unusual.take(REPORTED_MAX).map(|candidate| context.describe(candidate)).collect();
        let calls = self.calls.keys().filter(|(caller, _)| onsets.contains_key(&caller[..]));
        report.calls = calls.cloned().collect();
        let described = candidates.iter().map(|c| (c.owner.into(), context.describe_strongest(c)));
        self.deviations = described.filter(|(_, lines)| !lines.is_empty()).collect();
        let involved: Vec<String> = involved.into_iter().map(String::from).collect();
        self.onsets = onsets.into_iter().map(|(owner, ms)| (owner.into(), ms)).collect();
        self.origins = report.verdicts.iter().map(|verdict| verdict.origin.clone()).collect();
        for owner in involved {
            self.hold(&owner, at_ms);
            self.reported_ms.insert(owner, at_ms);
        }
        self.reported_ms.retain(|owner, _| self.onsets.contains_key(owner));
        report
    }
}

/// Returns the services that may share an incident with `seed`, and the incident's start time.
/// These are the affected services linked to `seed` by calls or by onset time and a tie, plus their
/// callers and callees.
fn find_related<'a>(
    seed: &'a str,
    onsets: &BTreeMap<&'a str, u64>,
    graph: &CallGraph<'a>,
    ties: &Ties,
) -> (BTreeSet<&'a str>, u64) {
    let mut related = BTreeSet::new();
    let mut since_ms = u64::MAX;
    let mut next = vec![seed];
    let mut rest = onsets.clone();
    rest.remove(seed);
    while let Some(owner) = next.pop() {
        let onset_ms = onsets[owner];
        since_ms = since_ms.min(onset_ms);
        related.insert(owner);
        related.extend(graph.downstream(owner).into_iter().chain(graph.upstream(owner)));
        let joins = |other: &&str, ms: &mut u64| {
            let both = ties.get(owner).zip(ties.get(*other));
            let is_tied = both.is_none_or(|(ours, theirs)| !ours.is_disjoint(theirs));
            related.contains(*other) || is_tied && ms.abs_diff(onset_ms) <= SAME_ONSET_MS
        };
        next.extend(rest.extract_if(.., joins).map(|(other, _)| other));
    }
    (related, since_ms)
}

#[cfg(test)]
mod tests;
