//! Finds the services without callers that have almost stopped working.

use super::{Harm, HarmKind};
use crate::activity::{Activity, Measure, Track};
use std::collections::{BTreeMap, BTreeSet};
use synod_diagnose_comparison::{HISTORY_MS, RISE_FACTOR, SHARE_MIN};
use synod_diagnose_ranker::{CallGraph, NOW_ROUNDS, ROUND_MS};

/// A service is silent below this share of its usual activity.
const SILENT_SHARE: f64 = 0.2;
/// Less activity than this can pause by chance: events per second, and cores.
const RATE_MIN: f64 = 0.4;
const CORES_MIN: f64 = 0.005;

/// The start of each silence, and whether there was work to do.
#[derive(Default)]
pub(super) struct Silences(BTreeMap<String, (u64, bool)>);

/// Returns the share of its usual traffic, at most 1, that the busiest of these services still gets.
fn traffic_share(activity: &Activity, services: BTreeSet<&str>) -> Option<f64> {
    let tracks = services.into_iter().filter_map(|name| activity.track(name, Measure::Requests));
    let rates = tracks.filter_map(|track| Some((track.usual()?, track.lowest())));
    let (usual, now) = rates.max_by(|a, b| a.0.total_cmp(&b.0))?;
    (usual >= RATE_MIN).then(|| (now / usual).min(1.0))
}

fn is_worker(activity: &Activity, graph: &CallGraph<'_>, service: &str) -> bool {
    // A balancer has counters for every service, even if it never gets a request.
    let is_served =
        activity.track(service, Measure::Requests).is_some_and(Track::has_been_positive);
    !is_served && graph.callers(service).is_empty() && activity.absent_ms(service) == Some(0)
}

/// Returns whether a worker has stopped its calls, and keeps waiting for a peer that usually answers.
/// That shows a hang at rates whose pauses alone could be chance.
fn is_stalled(activity: &Activity, graph: &CallGraph<'_>, service: &str, waiting: &Track) -> bool {
    let is_usual = waiting.quantile(1.0 - SILENT_SHARE).is_some_and(|count| count >= 1.0);
    let has_stopped = |peer: &str| {
        let calls = activity.track(service, Measure::CallsTo(peer.into()));
        calls.is_some_and(|calls| calls.highest() == 0.0 && calls.usual() > Some(0.0))
    };

    waiting.lowest() >= 1.0
        && !is_usual
        && is_worker(activity, graph, service)
        && graph.callees(service).into_iter().any(has_stopped)
}

impl Silences {
    /// Describes a silence, and says whether there is known to be work.
    fn describe(
        &self,
        activity: &Activity,
        graph: &CallGraph<'_>,
        ((service, measure), track): (&(String, Measure), &Track),
    ) -> Option<(String, bool)> {
        if let Measure::WaitingFor(peer) = measure {
            let words = || format!("{service} has stopped its work, and waits for {peer}");
            return is_stalled(activity, graph, service, track).then(|| (words(), true));
        }

        let usual = track.usual()?;
        let now = track.highest();
        let minimum = if *measure == Measure::Cores { CORES_MIN } else { RATE_MIN };
        // A service that works in batches is often idle.
        let is_steady = usual >= minimum && RISE_FACTOR * track.quantile(SILENT_SHARE)? >= usual;
        if !is_steady || now > SILENT_SHARE * usual {
            return None;
        }

        // Only its own spans tell of a program that runs elsewhere, and its visitors may have left.
        let is_elsewhere =
            activity.absent_ms(service).is_none() && graph.callers(service).is_empty();
        if is_elsewhere && *measure == Measure::Requests && now == 0.0 {
            let rate = format!("{service} reports no requests, usually {usual:.1} a second");
            return Some((format!("{rate}; it is down, or its traffic has ended"), false));
        }

        let what = match measure {
            _ if !is_worker(activity, graph, service) => return None,
            Measure::CallsTo(peer) => {
                format!("calls {peer} {now:.1} times a second, usually {usual:.1}")
            }
            Measure::LogLines => format!("logs {now:.1} lines a second, usually {usual:.1}"),
            Measure::Cores => format!("uses {now:.3} cores, usually {usual:.3}"),
            _ => return None,
        };

        // The night does not end a hang that the day has shown.
        let is_known = self.0.get(service).is_some_and(|(_, had_work)| *had_work);
        let Some(traffic) = traffic_share(activity, graph.linked(service)) else {
            return Some((format!("{service} {what}; it hangs, or has run out of work"), is_known));
        };
        match traffic >= SHARE_MIN && now <= SILENT_SHARE * usual * traffic {
            true => Some((
                format!("{service} {what}, although its application's traffic continues"),
                true,
            )),
            false => is_known.then(|| (format!("{service} {what}"), true)),
        }
    }

    /// Returns the silent services that have work to do, and the descriptions of those that may have none.
    pub fn find(
        &mut self,
        activity: &Activity,
        graph: &CallGraph<'_>,
        now_ms: u64,
    ) -> (Vec<Harm>, BTreeMap<String, String>) {
        let mut harms = Vec::new();
        let mut doubts = BTreeMap::new();
        let mut silent = BTreeMap::new();

        for entry @ ((service, _), _) in activity.tracks() {
            if !silent.contains_key(service)
                && let Some((description, has_work)) = self.describe(activity, graph, entry)
            {
                let began_ms = now_ms.saturating_sub((NOW_ROUNDS as u64 + 1) * ROUND_MS);
                let since_ms = self.0.get(service).map_or(began_ms, |(since_ms, _)| *since_ms);
                silent.insert(service.clone(), (since_ms, has_work));

                if has_work {
                    harms.push(Harm::new(HarmKind::Silence, service, since_ms, description));
                } else if now_ms < since_ms + HISTORY_MS {
                    doubts.insert(service.clone(), description);
                }
            }
        }
        self.0 = silent;
        (harms, doubts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs rounds with these rates of web's requests and of the worker's calls.
    fn run(
        (activity, silences): &mut (Activity, Silences),
        rounds: usize,
        requests: f64,
        calls: f64,
    ) -> Vec<String> {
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
            (harms, found) = silences.find(activity, &graph, 0);
            found.extend(harms.into_iter().map(|harm| (harm.service, harm.facts[0].to_string())));
            activity.held = found.keys().cloned().collect();
        }
        found.into_values().collect()
    }

    #[test]
    fn worker_that_stops_under_traffic_is_silent_until_it_resumes() {
        let mut activity = Default::default();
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
        let mut activity = Default::default();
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

            let (harms, _) = Silences::default().find(&activity, &graph, 0);
            Vec::from_iter(harms.into_iter().map(|harm| harm.facts[0].to_string()))
        };

        assert_eq!(silences(0.0), ["worker has stopped its work, and waits for carrier:443"]);
        assert!(silences(1.0).is_empty(), "a long poll always waits");
    }

    #[test]
    fn pause_of_the_traffic_or_between_batches_is_no_silence() {
        let mut activity = Default::default();
        run(&mut activity, 20, 6.0, 2.0);
        assert!(run(&mut activity, 4, 0.5, 0.0).is_empty());
        assert!(run(&mut activity, 1, 6.0, 0.0).is_empty(), "the traffic has only just returned");
        let mut activity = Default::default();
        for _ in 0..10 {
            run(&mut activity, 5, 6.0, 9.0);
            assert!(run(&mut activity, 3, 6.0, 0.0).is_empty());
        }
    }
}
