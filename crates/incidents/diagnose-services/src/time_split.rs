//! Separates the time that a service spends on its own work from the time that it waits for its peers.
//!
//! Cores in use and waiting connections are both seconds per second, so they can be compared. Divided
//! by the rate of requests, they are seconds per request (Little's law).

use crate::activity::{Activity, Measure};
use synod_diagnose_ranker::{CallGraph, Unit};

/// A service waits for a peer if this many more than twice the expected connections do.
const WAITING_MIN: f64 = 0.75;
/// A service is busy if a request takes this many times the usual CPU time, and its use of the CPU and
/// its own time have risen by these many cores. On a full machine, most of its own time is queueing.
const BUSY_FACTOR: f64 = 3.0;
const CORES_RISE_MIN: f64 = 0.1;
const OWN_RISE_MIN: f64 = 0.4;
/// Waiting is negligible if the service's own time has risen by this many times as much.
const DOMINANCE_FACTOR: f64 = 10.0;
/// With fewer requests a second, a time per request is mostly background work.
const REQUESTS_MIN: f64 = 0.2;
/// Below this rate, requests rarely overlap, and this share of the rises above is enough.
const QUIET_REQUESTS: f64 = 1.0;
const QUIET_SHARE: f64 = 0.5;

/// Where a service's time goes. Each pair is the usual and the latest value.
pub(crate) struct TimeSplit<'a> {
    /// Whether its own work has grown by more than its traffic explains.
    pub is_busy: bool,
    /// Whether it works more, and nearly all of the additional time is its own, whatever the traffic.
    pub is_bottleneck: bool,
    /// The peer for which its waiting has grown most, if by more than its traffic explains.
    pub awaited: Option<&'a str>,
    own: (f64, f64),
    waiting: (f64, f64),
    requests: Option<(f64, f64)>,
}

impl<'a> TimeSplit<'a> {
    /// Returns `None` if the service's usual values are unknown.
    pub fn of(service: &str, activity: &Activity, graph: &CallGraph<'a>) -> Option<TimeSplit<'a>> {
        let compare = |measure| activity.compare(service, measure);
        let cores = compare(Measure::Cores)?;
        let queued = compare(Measure::CpuWait).unwrap_or_default();
        let own = (cores.0 + queued.0, cores.1 + queued.1);
        let requests =
            compare(Measure::Requests).filter(|(usual, now)| usual.min(*now) >= REQUESTS_MIN);
        let traffic = requests.map_or(1.0, |(usual, now)| now / usual);
        let is_quiet = compare(Measure::Requests).is_some_and(|(usual, _)| usual < QUIET_REQUESTS);
        let scale = if is_quiet { QUIET_SHARE } else { 1.0 };
        let is_busy = cores.1 >= (BUSY_FACTOR * cores.0 * traffic).max(cores.0 + CORES_RISE_MIN)
            && own.1 >= own.0 + scale * OWN_RISE_MIN;
        let mut waiting = (0.0, 0.0);
        let mut awaited = None;
        let mut highest_rise = 0.0;
        for peer in graph.callees(service) {
            let (usual, now) = compare(Measure::WaitingFor(peer.into())).unwrap_or_default();
            waiting = (waiting.0 + usual, waiting.1 + now);
            // A long poll keeps waiting when the traffic falls.
            if now >= 2.0 * usual * traffic.max(1.0) + scale * WAITING_MIN
                && now - usual > highest_rise
            {
                (awaited, highest_rise) = (Some(peer), now - usual);
            }
        }
        let is_bottleneck = cores.1 >= cores.0 + CORES_RISE_MIN
            && own.1 - own.0 >= OWN_RISE_MIN.max(DOMINANCE_FACTOR * (waiting.1 - waiting.0));
        Some(TimeSplit { is_busy, is_bottleneck, awaited, own, waiting, requests })
    }

    /// Describes both times. It names no peer, which may belong to another team.
    pub fn describe(&self, service: &str) -> Option<String> {
        let requests = self.requests?;
        let [[own, usual_own], [waiting, usual_waiting]] =
            [self.own, self.waiting].map(|(usual, now)| {
                [now / requests.1, usual / requests.0].map(|time| Unit::Seconds.format(time))
            });
        Some(format!(
            "per request, {service} spends {own} using or queueing for a CPU, usually {usual_own}, and {waiting} waiting for its dependencies, usually {usual_waiting}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes web's latest requests, cores, wait for a CPU, and connections that wait for db.
    fn split(now: [f64; 4]) -> TimeSplit<'static> {
        let mut activity = Activity::default();
        for values in std::iter::repeat_n([10.0, 0.05, 0.0, 0.5], 20).chain([now]) {
            let for_db = Measure::WaitingFor("db".into());
            let measures = [Measure::Requests, Measure::Cores, Measure::CpuWait, for_db];
            let keys = measures.map(|measure| ("web".to_owned(), measure));
            activity.observe(&keys.into_iter().zip(values).collect());
        }
        TimeSplit::of("web", &activity, &CallGraph::new([("web", "db")])).unwrap()
    }

    #[test]
    fn only_time_that_the_traffic_does_not_explain_counts() {
        let judge = |now| (split(now).is_busy, split(now).awaited);
        assert_eq!(judge([2.0, 0.3, 0.7, 0.1]), (true, None));
        assert_eq!(judge([1.0, 0.05, 0.0, 4.0]), (false, Some("db")));
        assert_eq!(judge([100.0, 0.5, 0.0, 5.0]), (false, None), "ten times the traffic");
        assert_eq!(judge([10.0, 0.05, 2.0, 0.5]), (false, None), "a neighbour takes the CPU");
    }

    #[test]
    fn times_are_per_request() {
        let expected = "per request, web spends 500 ms using or queueing for a CPU, usually 5 ms, and 50 ms waiting for its dependencies, usually 50 ms";
        assert_eq!(split([2.0, 0.3, 0.7, 0.1]).describe("web").unwrap(), expected);
        assert_eq!(split([0.0, 0.3, 0.7, 0.1]).describe("web"), None);
    }

    #[test]
    fn flooded_service_is_the_bottleneck_unless_it_waits() {
        assert!(split([100.0, 0.5, 15.0, 0.7]).is_bottleneck);
        assert!(!split([100.0, 0.5, 15.0, 9.0]).is_bottleneck);
        assert!(!split([10.0, 0.05, 2.0, 0.5]).is_bottleneck, "a neighbour takes the CPU");
    }
}
