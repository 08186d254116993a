//! Remembers how active each service usually is. That reveals a worker that has gone silent, and the
//! peer for which a service waits.

use crate::conclusion::{Harm, HarmKind};
use crate::peers::PeerUsage;
use crate::ranking::Reader;
use crate::service_signals::{CALLER, LOG_LINES, REQUESTS, SERVICE};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use synod_diagnose_ranker::{CallGraph, HOLD_MS_MAX, PAST_ROUNDS, ROUND_MS, SERIES_MAX};

/// The latest rounds, which together cover 40 s.
const NOW_ROUNDS: usize = 3;
const NOW_MS: u64 = 40_000;
const PAST_ROUNDS_MIN: usize = 6;
/// After this many rounds of an incident, its values become the usual ones.
const HELD_ROUNDS_MAX: usize = (HOLD_MS_MAX / ROUND_MS) as usize;
/// How long a silence is mentioned that may only mean that there is no work.
const DOUBT_MS: u64 = 3_600_000;
/// A service is silent below this share of its usual activity.
const SILENT_SHARE: f64 = 0.2;
/// Less activity than this can pause by chance: events per second, and cores.
const RATE_MIN: f64 = 0.4;
const CORES_MIN: f64 = 0.005;
/// A smaller fall of a rate is none, and a lower rate can stop by chance.
const FALL_SHARE_MIN: f64 = 0.1;
const STOPPED_RATE_MIN: f64 = 0.1;
/// Traffic continues at this share of its usual rate.
const TRAFFIC_SHARE_MIN: f64 = 0.5;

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
    MemoryLimit,
    Requests,
    RequestSeconds,
    OpenTo(String),
    WaitingFor(String),
    /// The rate of successful requests to a page or an instance, or with an empty name to all.
    Successes(String),
    /// The 4xx and the 5xx responses of the last minute.
    Refusals,
    Failures,
}

type Key = (String, Measure);

#[derive(Default)]
struct Track {
    past: VecDeque<f64>,
    now: VecDeque<f64>,
    held_rounds: usize,
    absent_rounds: usize,
}

impl Track {
    fn quantile(&self, percent: usize) -> Option<f64> {
        let mut sorted = Vec::from_iter(self.past.iter().copied());
        sorted.sort_by(f64::total_cmp);
        sorted
            .get(sorted.len() * percent / 100)
            .copied()
            .filter(|_| sorted.len() >= PAST_ROUNDS_MIN)
    }

    fn highest(&self) -> f64 {
        self.now.iter().copied().fold(0.0, f64::max)
    }

    fn lowest(&self) -> f64 {
        self.now.iter().copied().fold(f64::INFINITY, f64::min)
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
    /// The start of each silence, and whether there was work to do.
    silent_since: BTreeMap<String, (u64, bool)>,
}

/// Returns the current values.
pub(crate) fn read(reader: &mut Reader<'_>, connections: &[PeerUsage]) -> BTreeMap<Key, f64> {
    let mut values = BTreeMap::new();
    let requests = |classes| format!(r#"{REQUESTS}{{protocol="", code_class=~"{classes}"}}"#);
    for (measure, value) in [
        (Measure::LogLines, format!("rate({LOG_LINES}[20s])")),
        (Measure::Cores, "rate(synod_task_cpu_seconds_total[20s])".to_owned()),
        (Measure::CpuWait, "rate(synod_task_cpu_waiting_seconds_total[20s])".to_owned()),
        (Measure::Throttled, "rate(synod_task_cpu_throttled_seconds_total[20s])".to_owned()),
        (Measure::RequestSeconds, "rate(synod_service_request_seconds_sum[20s])".to_owned()),
        (Measure::Memory, "synod_task_memory_bytes".to_owned()),
        (Measure::MemoryLimit, "synod_task_memory_limit_bytes".to_owned()),
        (Measure::Requests, format!("rate({}[20s])", requests(".*"))),
        (Measure::Successes(String::new()), format!("rate({}[20s])", requests("2xx|3xx"))),
        (Measure::Refusals, format!("increase({}[1m])", requests("4xx"))),
        (Measure::Failures, format!("increase({}[1m])", requests("5xx"))),
    ] {
        let rows = reader.query(&format!("sum by ({SERVICE}) ({value})")).into_iter();
        values.extend(rows.map(|(l, rate)| ((l.get(SERVICE).to_owned(), measure.clone()), rate)));
    }
    let [all, failed] = ["paths", "path_errors"].map(|name| {
        format!("sum by ({SERVICE}, path) (rate(synod_service_request_{name}_total[20s]))")
    });
    for (labels, rate) in reader.query(&format!("{all} - {failed} or {all}")) {
        let page = Measure::Successes(labels.get("path").into());
        values.insert((labels.get(SERVICE).into(), page), rate.max(0.0));
    }
    let successes = format!("sum by ({SERVICE}, task) (rate({}[20s]))", requests("2xx|3xx"));
    for (labels, rate) in
        reader.query(&successes).iter().filter(|row| !row.0.get("task").is_empty())
    {
        let instance = Measure::Successes(labels.get("task").into());
        values.insert((labels.get(SERVICE).into(), instance), *rate);
    }
    let calls = format!(r#"sum by ({CALLER}, {SERVICE}) (rate({REQUESTS}{{{CALLER}!=""}}[20s]))"#);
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

    fn track(&self, service: &str, measure: Measure) -> Option<&Track> {
        self.tracks.get(&(service.to_owned(), measure))
    }

    /// Returns the usual and the latest value. A peer without a past was too rarely called to be seen.
    pub fn compare(&self, service: &str, measure: Measure) -> Option<(f64, f64)> {
        self.track(service, Measure::Cores)?.quantile(50)?;
        let track = self.track(service, measure)?;
        Some((track.quantile(50).unwrap_or(0.0), track.latest()))
    }

    /// Returns the services that have had requests.
    pub fn served(&self) -> impl Iterator<Item = &str> {
        let keys = self.tracks.keys().filter(|(_, measure)| *measure == Measure::Requests);
        keys.map(|(service, _)| service.as_str())
    }

    pub fn latest(&self, service: &str, measure: Measure) -> f64 {
        self.track(service, measure).map_or(0.0, Track::latest)
    }

    /// Returns whether a rate is lower than in the quieter parts of its past, by more than chance explains.
    pub fn has_fallen(&self, service: &str, measure: Measure) -> bool {
        let Some(track) = self.track(service, measure) else { return false };
        let Some((usual, low)) = track.quantile(50).zip(track.quantile(20)) else { return false };
        let now = track.now.iter().sum::<f64>() / NOW_ROUNDS as f64;
        let chance = 2.0 * (low * 1e3 / NOW_MS as f64).sqrt();
        now < low - chance.max(FALL_SHARE_MIN * low) || now == 0.0 && usual >= STOPPED_RATE_MIN
    }

    /// Returns the time since a service's tasks were last measured.
    pub fn absent_ms(&self, service: &str) -> Option<u64> {
        Some(self.track(service, Measure::Cores)?.absent_rounds as u64 * ROUND_MS)
    }

    /// Returns the share of its usual traffic, at most 1, that the busiest of these services still gets.
    fn traffic_share(&self, services: BTreeSet<&str>) -> Option<f64> {
        let tracks = services.into_iter().filter_map(|name| self.track(name, Measure::Requests));
        let rates = tracks.filter_map(|track| Some((track.quantile(50)?, track.lowest())));
        let (usual, now) = rates.max_by(|a, b| a.0.total_cmp(&b.0))?;
        (usual >= RATE_MIN).then(|| (now / usual).min(1.0))
    }

    fn is_worker(&self, service: &str, graph: &CallGraph<'_>) -> bool {
        // A balancer has counters for every service, even if it never gets a request.
        let requests = self.track(service, Measure::Requests).into_iter();
        let is_served =
            requests.flat_map(|track| track.past.iter().chain(&track.now)).any(|rate| *rate > 0.0);

        !is_served && graph.callers(service).is_empty() && self.absent_ms(service) == Some(0)
    }

    /// Describes a worker that has stopped its calls, and keeps waiting for a peer that usually answers.
    /// That shows a hang at rates whose pauses alone could be chance.
    fn describe_stall(&self, key: &Key, track: &Track, graph: &CallGraph<'_>) -> Option<String> {
        let (service, Measure::WaitingFor(peer)) = key else { return None };

        let is_stuck = track.now.len() == NOW_ROUNDS && track.lowest() >= 1.0;
        let is_usual = track.quantile(80).is_some_and(|waiting| waiting >= 1.0);
        if !is_stuck || is_usual || !self.is_worker(service, graph) {
            return None;
        }

        let has_stopped = graph.callees(service).into_iter().any(|other| {
            let calls = Measure::CallsTo(other.into());
            self.latest(service, calls.clone()) == 0.0 && self.has_fallen(service, calls)
        });
        has_stopped.then(|| format!("{service} has stopped its work, and waits for {peer}"))
    }

    /// Describes a silence, and says whether there is known to be work.
    fn describe_silence(
        &self,
        key: &Key,
        track: &Track,
        graph: &CallGraph<'_>,
    ) -> Option<(String, bool)> {
        if let Some(description) = self.describe_stall(key, track, graph) {
            return Some((description, true));
        }

        let (service, measure) = key;
        let usual = track.quantile(50)?;
        let now = track.highest();
        let minimum = if *measure == Measure::Cores { CORES_MIN } else { RATE_MIN };
        // A service that works in batches is often idle.
        let is_steady = usual >= minimum && track.quantile(20)? >= usual / 3.0;
        if !is_steady || now > SILENT_SHARE * usual {
            return None;
        }

        // Only its own spans tell of a program that runs elsewhere, and its visitors may have left.
        let is_elsewhere = self.absent_ms(service).is_none() && graph.callers(service).is_empty();
        if is_elsewhere && *measure == Measure::Requests && now == 0.0 {
            let rate = format!("{service} reports no requests, usually {usual:.1} a second");
            return Some((format!("{rate}; it is down, or its traffic has ended"), false));
        }

        if !self.is_worker(service, graph) {
            return None;
        }
        let what = match measure {
            Measure::CallsTo(peer) => {
                format!("calls {peer} {now:.1} times a second, usually {usual:.1}")
            }
            Measure::LogLines => format!("logs {now:.1} lines a second, usually {usual:.1}"),
            Measure::Cores => format!("uses {now:.3} cores, usually {usual:.3}"),
            _ => return None,
        };
        // The night does not end a hang that the day has shown.
        let is_known = self.silent_since.get(service).is_some_and(|(_, had_work)| *had_work);
        let Some(traffic) = self.traffic_share(graph.linked(service)) else {
            return Some((format!("{service} {what}; it hangs, or has run out of work"), is_known));
        };
        match traffic >= TRAFFIC_SHARE_MIN && now <= SILENT_SHARE * usual * traffic {
            true => Some((
                format!("{service} {what}, although its application's traffic continues"),
                true,
            )),
            false => is_known.then(|| (format!("{service} {what}"), true)),
        }
    }

    /// Finds the services without callers that have almost stopped. Returns those that have work to
    /// do, and the descriptions of those that may have none.
    pub fn silences(
        &mut self,
        graph: &CallGraph<'_>,
        now_ms: u64,
    ) -> (Vec<Harm>, BTreeMap<String, String>) {
        let mut harms = Vec::new();
        let mut doubts = BTreeMap::new();
        let mut since = BTreeMap::new();
        for (key @ (service, _), track) in &self.tracks {
            if !since.contains_key(service)
                && let Some((description, has_work)) = self.describe_silence(key, track, graph)
            {
                let (service, known) = (service.clone(), self.silent_since.get(service).copied());
                let since_ms = known.map_or(now_ms.saturating_sub(NOW_MS), |known| known.0);
                since.insert(service.clone(), (since_ms, has_work));
                if has_work {
                    harms.push(Harm { kind: HarmKind::Silence, service, since_ms, description });
                } else if now_ms < since_ms + DOUBT_MS {
                    doubts.insert(service, description);
                }
            }
        }
        self.silent_since = since;
        (harms, doubts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs rounds with these rates of web's requests and of the worker's calls.
    fn run(activity: &mut Activity, rounds: usize, requests: f64, calls: f64) -> Vec<String> {
        let graph = CallGraph::new([("web", "queue"), ("worker", "queue"), ("worker", "db")]);
        let values = [
            ("web", Measure::Requests, requests),
            ("worker", Measure::Requests, 0.0),
            ("worker", Measure::Cores, 0.001),
            ("worker", Measure::CallsTo("db".into()), calls),
        ];
        let values =
            values.map(|(service, measure, value)| ((service.into(), measure), value)).into();
        let mut found = BTreeMap::new();
        for _ in 0..rounds {
            activity.observe(&values);
            let harms;
            (harms, found) = activity.silences(&graph, 0);
            found.extend(harms.into_iter().map(|harm| (harm.service, harm.description)));
            activity.held = found.keys().cloned().collect();
        }
        found.into_values().collect()
    }

    #[test]
    fn worker_that_stops_under_traffic_is_silent_until_it_resumes() {
        let mut activity = Activity::default();
        run(&mut activity, 20, 6.0, 2.0);
        assert!(run(&mut activity, 2, 6.0, 0.0).is_empty(), "a restart takes this long");
        let expected = "worker calls db 0.0 times a second, usually 2.0, although its application's traffic continues";
        assert_eq!(run(&mut activity, 100, 6.0, 0.0), [expected]);
        assert_eq!(
            run(&mut activity, 9, 0.1, 0.0),
            ["worker calls db 0.0 times a second, usually 2.0"]
        );
        assert!(run(&mut activity, 1, 6.0, 2.0).is_empty());
    }

    #[test]
    fn worker_that_stops_without_measurable_traffic_is_doubted() {
        let mut activity = Activity::default();
        run(&mut activity, 20, 0.0, 2.0);
        let expected =
            "worker calls db 0.0 times a second, usually 2.0; it hangs, or has run out of work";
        assert_eq!(run(&mut activity, 100, 0.0, 0.0), [expected]);
    }

    #[test]
    fn quiet_worker_that_waits_for_one_response_is_silent() {
        let silences = |usual_waiting: f64| {
            let graph = CallGraph::new([("worker", "db"), ("worker", "carrier:443")]);
            let mut activity = Activity::default();
            for round in 0..24 {
                let is_hung = round >= 20;
                let waiting = if is_hung { 1.0 } else { usual_waiting };
                let values = [
                    (Measure::Cores, 0.001),
                    (Measure::CallsTo("db".into()), if is_hung { 0.0 } else { 0.2 }),
                    (Measure::WaitingFor("carrier:443".into()), waiting),
                ];
                let values = values.map(|(measure, value)| (("worker".into(), measure), value));
                activity.observe(&values.into());
            }

            let (harms, _) = activity.silences(&graph, 0);
            Vec::from_iter(harms.into_iter().map(|harm| harm.description))
        };

        assert_eq!(silences(0.0), ["worker has stopped its work, and waits for carrier:443"]);
        assert!(silences(1.0).is_empty(), "a long poll always waits");
    }

    #[test]
    fn rate_has_fallen_only_below_its_quieter_times() {
        let has_fallen = |rounds: &[(usize, f64)]| {
            let mut activity = Activity::default();
            let measure = Measure::Successes(String::new());
            for rate in rounds.iter().flat_map(|(count, rate)| std::iter::repeat_n(*rate, *count)) {
                activity.observe(&[(("web".into(), measure.clone()), rate)].into());
            }
            activity.has_fallen("web", measure)
        };
        assert!(has_fallen(&[(30, 20.0), (3, 16.0)]) && has_fallen(&[(30, 0.1), (3, 0.0)]));
        assert!(!has_fallen(&[(30, 0.8), (3, 0.6)]), "that may be chance");
        assert!(!has_fallen(&[(20, 8.0), (20, 20.0), (3, 8.0)]), "a busy spell has ended");
    }

    #[test]
    fn pause_of_the_traffic_or_between_batches_is_no_silence() {
        let mut activity = Activity::default();
        run(&mut activity, 20, 6.0, 2.0);
        assert!(run(&mut activity, 4, 0.5, 0.0).is_empty());
        assert!(run(&mut activity, 1, 6.0, 0.0).is_empty(), "the traffic has only just returned");
        let mut activity = Activity::default();
        for _ in 0..10 {
            run(&mut activity, 5, 6.0, 9.0);
            assert!(run(&mut activity, 3, 6.0, 0.0).is_empty());
        }
    }
}
