//! Autoscaling by in-flight requests, latency and custom queries, computed from current reports and
//! recent recommendations.
//!
//! **Invariants**
//! - `min <= count <= max`, whatever is reported.
//! - A service never scales down while no balancer reports, nor before it has been observed for
//!   [`STABILIZATION_MS`].

use crate::model::scheduling::decide::Transaction;
use crate::model::services::autoscale_latency::{LatencyProbe, Recommendation};
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::{Job, JobEvent, JobRecord, JobSnapshot, ScalingSignal};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use synod_base::is_planted;
use synod_client::{Change, Condition};

/// A service at most doubles within this time.
const DOUBLING_PERIOD_MS: u64 = 15_000;
/// The stabilization window: a service scales down only to the highest recommendation within it.
const STABILIZATION_MS: u64 = 300_000;
/// The interval between evaluations when no key changes.
pub(crate) const EVALUATION_INTERVAL_MS: u64 = 5_000;

/// Returns the time until the next autoscaling evaluation, ms.
pub(crate) fn autoscale_timer_ms(view: &JobSnapshot) -> Option<u64> {
    view.autoscaled_services().next().map(|_| EVALUATION_INTERVAL_MS)
}

/// A service's recent scaling recommendations.
#[derive(Default)]
struct ScalingHistory {
    since_ms: u64,
    /// A sliding-window maximum: `(time, count)` pairs with strictly decreasing counts.
    window_max: VecDeque<(u64, u32)>,
    /// The start of the latest scale-up, and the count at that time.
    last_scale_up: (u64, u32),
    /// A version and its latency probing history.
    probe: (u64, LatencyProbe),
}

impl ScalingHistory {
    /// Returns the latency-based recommendation and its reason, if the service has a latency
    /// target.
    fn recommend_by_latency(
        &mut self,
        view: &JobSnapshot,
        job: &JobRecord,
        now_ms: u64,
    ) -> Option<(Recommendation, ScalingSignal)> {
        let target_ms = job.job.scaling.as_ref()?.latency_ms?;
        let count = job.job.count;
        if self.probe.0 != job.rollout.version {
            self.probe = (job.rollout.version, LatencyProbe::default());
        }
        let observed = view.latency(&job.job.name);
        let signal = ScalingSignal::Latency {
            ms: observed.unwrap_or_default().p95_ms.round() as u64,
            target_ms,
        };
        let observed = observed.filter(|_| view.healthy_count(job) == count as usize);
        Some((self.probe.1.recommend(now_ms, target_ms, count, observed), signal))
    }

    fn record(&mut self, now_ms: u64, desired: u32) {
        while self.window_max.back().is_some_and(|(_, before)| *before <= desired) {
            self.window_max.pop_back();
        }
        self.window_max.push_back((now_ms, desired));
        while self
            .window_max
            .front()
            .is_some_and(|(time, _)| time.saturating_add(STABILIZATION_MS) < now_ms)
        {
            self.window_max.pop_front();
        }
    }

    /// Returns the next instance count, applying the rate limit and the stabilization window.
    fn next_count(&mut self, now_ms: u64, count: u32, desired: u32) -> u32 {
        if desired > count {
            if self.last_scale_up.0.saturating_add(DOUBLING_PERIOD_MS) <= now_ms
                || self.last_scale_up.1 > count
            {
                self.last_scale_up = (now_ms, count);
            }
            return desired.min(self.last_scale_up.1.saturating_mul(2)).max(count);
        }
        if is_planted("autoscale: scales down immediately") {
            return desired;
        }
        let stable = self.since_ms.saturating_add(STABILIZATION_MS) <= now_ms;
        let peak = self.window_max.front().map_or(count, |(_, peak)| *peak);
        if stable { peak.min(count) } else { count }
    }
}

/// The autoscaler's in-memory state. A new leader has no history, so at first it only scales up.
#[derive(Default)]
pub(crate) struct Autoscaler(BTreeMap<String, ScalingHistory>);

impl Autoscaler {
    /// Drops the history of all but the autoscaled services in `view`.
    pub(crate) fn retain(&mut self, view: &JobSnapshot) {
        let scaled: BTreeSet<&String> = view.autoscaled_services().map(|(name, ..)| name).collect();
        self.0.retain(|name, _| scaled.contains(name));
    }

    /// Drops the history of a service that is no longer autoscaled.
    pub fn remove(&mut self, service: &str) {
        self.0.remove(service);
    }

    /// Returns the autoscaling transactions of the services in `view`.
    pub fn transactions(&mut self, view: &JobSnapshot, now_ms: u64) -> Vec<Transaction> {
        let mut txns = Vec::new();
        for (name, stored, scaling) in view.autoscaled_services() {
            let record = &stored.record;
            let open = view.in_flight(name);
            let count = record.job.count;
            let new_history = || ScalingHistory { since_ms: now_ms, ..ScalingHistory::default() };
            let history = self.0.entry(name.clone()).or_insert_with(new_history);
            // Missing data is no reason to scale down.
            let recommended =
                |exact: Option<f64>| exact.map_or(count, |n| scaling.desired_count(n, count));
            let per_instance = scaling.requests;
            let signal = ScalingSignal::Requests {
                open: open.unwrap_or(0.0).round() as u64,
                each: per_instance,
            };
            let by_requests =
                (recommended(open.map(|open| open / f64::from(per_instance))), signal);
            let by_query = scaling.metric.as_ref().map(|metric| {
                let exact = view.query_results.get(name).map(|value| value / metric.target);
                (recommended(exact), ScalingSignal::Query(exact.map_or(count, |n| n.ceil() as u32)))
            });
            let by_latency =
                history.recommend_by_latency(view, record, now_ms).map(|(recommended, signal)| {
                    match recommended {
                        Recommendation::ScaleTo(desired) => (scaling.clamp_count(desired), signal),
                        Recommendation::Ineffective => {
                            let events =
                                vec![JobEvent::ScaleUpIneffective { job: name.clone(), count }];
                            txns.push(Transaction {
                                events,
                                conditions: Vec::new(),
                                changes: Vec::new(),
                            });
                            (count, signal)
                        }
                    }
                });
            // A worker gets no requests, so it needs no balancer's report to scale down.
            let ports = &record.job.extras.ports;
            let is_worker =
                by_query.is_some() && ports.iter().all(|port| port.name == crate::RELAY_PORT);
            let proposals =
                (!is_worker).then_some(by_requests).into_iter().chain(by_query).chain(by_latency);
            let (desired, signal) =
                proposals.max_by_key(|(desired, _)| *desired).unwrap_or(by_requests);
            history.record(now_ms, desired);
            let next = scaling.clamp_count(history.next_count(now_ms, count, desired));
            if next == count {
                continue;
            }
            let job = Job { count: next, ..record.job.clone() };
            let event = JobEvent::Scaled { job: name.clone(), from: count, to: next, signal };
            let key = keys::job(name);
            txns.push(Transaction {
                events: vec![event],
                conditions: vec![Condition::Modified(key.clone(), stored.modified)],
                changes: vec![Change::Put(key, encode(&JobRecord { job, ..record.clone() }), 0)],
            });
        }
        txns
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::tests::fake_keyspace::FakeKeyspace;
    use crate::{BalancerLoad, CustomMetric, ScalingPolicy};
    use synod_base::Rng;

    const SCALING: ScalingPolicy =
        ScalingPolicy { min: 2, max: 10, requests: 20, latency_ms: None, metric: None };

    struct World {
        keys: FakeKeyspace,
        sizes: Autoscaler,
        now: u64,
        changes: Vec<(u64, u32)>,
    }

    impl World {
        fn new() -> World {
            let mut keys = FakeKeyspace::default();
            let job = Job { name: "web".into(), is_service: true, count: 2, ..Job::default() };
            let job = Job { scaling: Some(SCALING), ..job };
            keys.put(keys::job("web"), encode(&JobRecord::from_submission(&job, None, 0)), 0);
            World { keys, sizes: Autoscaler::default(), now: 1_000_000, changes: Vec::new() }
        }

        fn count(&self) -> u32 {
            self.keys.snapshot().jobs["web"].record.job.count
        }

        /// Reports a number of in-flight requests for the given duration; `None` means no load
        /// report.
        fn load(&mut self, seconds: u64, mut open: impl FnMut() -> Option<f64>) {
            for _ in 0..seconds / 5 {
                self.now += 5_000;
                match open() {
                    Some(open) => {
                        let open = [("web".to_owned(), open)].into();
                        self.keys.put(
                            keys::load("p"),
                            encode(&BalancerLoad { in_flight: open, ..BalancerLoad::default() }),
                            7,
                        );
                    }
                    None => self.keys.end_session(7),
                }
                for step in self.sizes.transactions(&self.keys.snapshot(), self.now) {
                    assert!(self.keys.write(&step.conditions, step.changes));
                    self.changes.push((self.now, self.count()));
                }
                assert!((SCALING.min..=SCALING.max).contains(&self.count()));
            }
        }
    }

    /// Checks that these tests catch each planted bug in the scaling rules.
    #[cfg(feature = "planted")]
    #[test]
    fn planted_bugs_are_found() {
        let bugs: [(&str, fn()); 3] = [
            ("autoscale: small differences cause scaling", load_within_tolerance_does_not_scale),
            ("autoscale: scales down immediately", request_autoscaling_does_not_flap),
            ("autoscale: silence counts as no load", count_is_unchanged_without_load_reports),
        ];
        bugs.into_iter().for_each(crate::model::tests::fake_keyspace::assert_bug_found);
    }

    #[test]
    fn scales_up_immediately_and_down_after_a_cooldown() {
        let mut world = World::new();
        world.load(600, || Some(10.0));
        assert_eq!((world.count(), world.changes.len()), (2, 0));
        world.load(5, || Some(190.0));
        assert_eq!(world.count(), 4, "to the double at once");
        world.load(60, || Some(190.0));
        assert_eq!(world.count(), 10);
        world.load(290, || Some(10.0));
        assert_eq!(world.count(), 10, "it may come again");
        world.load(60, || Some(10.0));
        assert_eq!(world.count(), 2);
    }

    #[test]
    fn request_autoscaling_does_not_flap() {
        let mut world = World::new();
        let rng = &mut Rng::new(7);
        // The load varies between 70 and 130 requests.
        world.load(7_200, || Some(70.0 + rng.below(60) as f64));
        let turns = world
            .changes
            .windows(3)
            .filter(|window| (window[0].1 < window[1].1) != (window[1].1 < window[2].1));
        assert!(turns.count() <= 2, "{:?}", world.changes);
        assert!((5..=7).contains(&world.count()), "{:?}", world.changes);
    }

    #[test]
    fn load_within_tolerance_does_not_scale() {
        let mut world = World::new();
        world.load(60, || Some(100.0));
        world.load(60, || Some(109.0));
        assert_eq!(world.count(), 5);
        world.load(60, || Some(111.0));
        assert_eq!(world.count(), 6);
    }

    #[test]
    fn larger_desired_count_wins() {
        let mut world = World::new();
        let mut record = world.keys.snapshot().jobs["web"].record.clone();
        let metric = Some(CustomMetric { query: "queue".into(), target: 50.0, queue: None });
        record.job.scaling = Some(ScalingPolicy { metric, ..SCALING });
        record.job.extras.ports.push(crate::Port { name: "http".into(), number: None });
        world.keys.put(keys::job("web"), encode(&record), 0);
        let measured = |world: &mut World, value: f64| {
            let values = BTreeMap::from([("web".to_owned(), value)]);
            world.keys.put(keys::QUERY_RESULTS.into(), encode(&values), 8);
        };
        measured(&mut world, 320.0);
        world.load(60, || Some(10.0));
        assert_eq!(world.count(), 7);
        measured(&mut world, 0.0);
        world.load(700, || Some(95.0));
        assert_eq!(world.count(), 5);
        // Without the metric, the instances may still be needed.
        world.keys.end_session(8);
        world.load(700, || Some(10.0));
        assert_eq!(world.count(), 5);
    }

    #[test]
    fn worker_follows_its_query_without_a_balancer() {
        let mut world = World::new();
        let mut record = world.keys.snapshot().jobs["web"].record.clone();
        let metric = Some(CustomMetric { query: "queue".into(), target: 10.0, queue: None });
        record.job.scaling = Some(ScalingPolicy { metric, ..SCALING });
        world.keys.put(keys::job("web"), encode(&record), 0);

        for (items, expected) in [(80.0, 8), (0.0, 2)] {
            let values = BTreeMap::from([("web".to_owned(), items)]);
            world.keys.put(keys::QUERY_RESULTS.into(), encode(&values), 8);
            world.load(400, || None);
            assert_eq!(world.count(), expected);
        }
    }

    #[test]
    fn count_is_unchanged_without_load_reports() {
        let mut world = World::new();
        world.load(600, || Some(150.0));
        let before = world.count();
        world.load(3_600, || None);
        assert_eq!((before, world.count()), (8, 8));
        // A new scheduler has no history of desired counts.
        world.sizes = Autoscaler::default();
        world.load(290, || Some(0.0));
        assert_eq!(world.count(), 8);
        world.load(60, || Some(0.0));
        assert_eq!(world.count(), 2);
    }
}
