//! Latency-based autoscaling, from balancer reports and the effect of earlier scaling steps.
//! Latency does not reveal how many instances are missing, so the autoscaler probes.
//!
//! **Invariants**
//! - A service scales up again only if the last step helped or traffic grew. A slow database thus
//!   costs one step.
//! - A service never scales down to a per-instance request rate that overloaded it before.

use synod_base::is_planted;

pub use synod_jobs_records::services::autoscale_latency::*;

/// Time for which all instances must be healthy, and latency on one side of the target, before a
/// size is judged. Longer than the balancers' window, so a single spike has no effect.
const STEADY_MS: u64 = 20_000;
/// A step is 1/`STEP_DIVISOR` of the instances, so its effect is measurable in large services too.
const STEP_DIVISOR: u32 = 4;
/// Relative differences below this are treated as noise.
const TOLERANCE: f64 = 0.1;
/// How long an observed overload rate stays valid. It expires because workloads and machines
/// change.
const OVERLOAD_TTL_MS: u64 = 6 * 3_600_000;

/// A latency-based scaling recommendation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Recommendation {
    /// Scale to this many instances.
    ScaleTo(u32),
    /// Keep the current count: the last step has just proved ineffective.
    Ineffective,
}

#[derive(Clone, Copy)]
struct ScaleUpStep {
    /// The instance count and latency before the step.
    count: u32,
    latency: Latency,
    ineffective: bool,
}

/// The probing history of one service version.
#[derive(Default)]
pub(crate) struct LatencyProbe {
    /// The current count, whether latency exceeds the target, and since when both have held.
    steady: ((u32, bool), u64),
    last_step: Option<ScaleUpStep>,
    /// The per-instance response rate that caused overload, and its expiry time.
    overload: Option<(f64, u64)>,
}

impl LatencyProbe {
    /// Recommends a count. `latency` is `None` if no balancer reports or not all `count` instances are
    /// healthy.
    pub fn recommend(
        &mut self,
        now_ms: u64,
        target_ms: u32,
        count: u32,
        latency: Option<Latency>,
    ) -> Recommendation {
        let Some(latency) = latency else {
            self.steady = Default::default();
            return Recommendation::ScaleTo(count);
        };
        let is_slow = latency.p95_ms > f64::from(target_ms);
        if self.steady.0 != (count, is_slow) {
            self.steady = ((count, is_slow), now_ms);
        }
        if now_ms < self.steady.1.saturating_add(STEADY_MS) {
            return Recommendation::ScaleTo(count);
        }
        if let Some(last) = self.last_step.take().filter(|last| last.count < count) {
            // Under overload, added instances raise throughput before they lower latency.
            let helped = !is_slow
                || latency.p95_ms < last.latency.p95_ms * (1.0 - TOLERANCE)
                || latency.per_s > last.latency.per_s * (1.0 + TOLERANCE)
                || is_planted("latency: scaling up never stops");
            if !helped {
                self.last_step = Some(ScaleUpStep { ineffective: true, ..last });
                return if last.ineffective {
                    Recommendation::ScaleTo(count)
                } else {
                    Recommendation::Ineffective
                };
            }
            if !last.ineffective && !is_planted("latency: an overload is forgotten") {
                let per_instance = last.latency.per_s / f64::from(last.count);
                self.overload = Some((per_instance, now_ms.saturating_add(OVERLOAD_TTL_MS)));
            }
        }
        let step = count.div_ceil(STEP_DIVISOR);
        if is_slow {
            self.last_step = Some(ScaleUpStep { count, latency, ineffective: false });
            return Recommendation::ScaleTo(count + step);
        }
        let overload = self.overload.filter(|(_, until_ms)| now_ms < *until_ms);
        let min_count = overload.map_or(0, |(per_instance, _)| {
            (latency.per_s / (per_instance * (1.0 - TOLERANCE))).ceil() as u32
        });
        Recommendation::ScaleTo(min_count.clamp(count - step, count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::services::autoscale::Autoscaler;
    use crate::model::state::keys;
    use crate::model::state::records::encode;
    use crate::model::tests::rollout::{World, job};
    use crate::{BalancerLoad, Job, JobEvent, ScalingPolicy};
    use synod_base::Rng;

    const TARGET_MS: u32 = 200;
    /// Requests per second that one instance can serve.
    const ABLE: f64 = 50.0;

    /// Simulates a service whose instances are queues, under the real scheduler.
    struct Shop {
        world: World,
        sizes: Autoscaler,
        rng: Rng,
        counts: Vec<u32>,
        p95_ms: f64,
    }

    impl Shop {
        fn new(seed: u64) -> Shop {
            let mut world = World::new();
            let latency_ms = Some(TARGET_MS);
            let scaling =
                Some(ScalingPolicy { min: 2, max: 30, requests: 20, latency_ms, metric: None });
            world.deploy(&Job { scaling, ..job("v1", 2) }, false);
            world.settle();
            Shop {
                world,
                sizes: Autoscaler::default(),
                rng: Rng::new(seed),
                counts: vec![2],
                p95_ms: 0.0,
            }
        }

        fn count(&self) -> u32 {
            self.counts[self.counts.len() - 1]
        }

        /// Applies roughly the given request rate, with a fixed database delay per request.
        fn load(&mut self, minutes: u64, per_s: f64, database_ms: f64) {
            for _ in 0..minutes * 12 {
                self.world.now += 5_000;
                let mut jitter =
                    |number: f64| number * (0.97 + self.rng.below(60) as f64 / 1_000.0);
                let per_s = jitter(per_s);
                let own_ms = jitter(60.0);
                let able = ABLE * f64::from(self.count());
                // Cap the latency, because clients eventually time out.
                self.p95_ms = database_ms + own_ms / (1.0 - per_s / able).max(0.02);
                let observed = Latency { p95_ms: self.p95_ms, per_s: per_s.min(able) };
                let load = BalancerLoad {
                    latency: [("web".into(), observed)].into(),
                    ..Default::default()
                };
                self.world.keys.put(keys::load("p"), encode(&load), 7);
                for step in self.sizes.transactions(&self.world.keys.snapshot(), self.world.now) {
                    assert!(self.world.keys.write(&step.conditions, step.changes));
                    self.world.events.extend(step.events);
                    self.world.settle();
                    self.counts.push(self.world.record().job.count);
                    self.counts.dedup();
                }
            }
        }

        /// Counts the reversals of scaling direction.
        fn direction_changes(&self) -> usize {
            self.counts
                .windows(3)
                .filter(|window| (window[0] < window[1]) != (window[1] < window[2]))
                .count()
        }
    }

    #[test]
    fn scales_up_to_meet_latency_and_down_when_idle() {
        let mut shop = Shop::new(1);
        shop.load(10, 50.0, 0.0);
        assert_eq!(shop.counts, [2]);
        shop.load(4, 250.0, 0.0);
        assert!(shop.p95_ms < f64::from(TARGET_MS) && shop.count() <= 10, "{:?}", shop.counts);
        shop.load(30, 50.0, 0.0);
        assert_eq!((shop.count(), shop.direction_changes()), (2, 1), "{:?}", shop.counts);
    }

    #[test]
    fn latency_autoscaling_does_not_flap() {
        for (seed, per_s) in [80.0, 140.0, 180.0, 260.0].into_iter().enumerate() {
            let mut shop = Shop::new(seed as u64);
            shop.load(45, per_s, 0.0);
            // The autoscaler may probe an intermediate size once.
            assert!(shop.direction_changes() <= 2, "{per_s}: {:?}", shop.counts);
        }
    }

    #[test]
    fn slow_database_causes_only_one_scale_up() {
        let mut shop = Shop::new(1);
        shop.load(20, 20.0, 500.0);
        assert_eq!(shop.counts, [2, 3]);
        let in_vain = |event: &&JobEvent| matches!(event, JobEvent::ScaleUpIneffective { .. });
        assert_eq!(shop.world.events.iter().filter(in_vain).count(), 1);
        shop.load(7, 20.0, 0.0);
        assert_eq!(shop.counts, [2, 3, 2]);
    }

    #[test]
    fn short_latency_spikes_do_not_scale_up() {
        let mut trials = LatencyProbe::default();
        for second in 0..600 {
            let p95_ms = if second % 60 < 15 { 900.0 } else { 100.0 };
            let wish =
                trials.recommend(second * 1_000, 200, 4, Some(Latency { p95_ms, per_s: 99.0 }));
            assert!(matches!(wish, Recommendation::ScaleTo(..=4)), "{second}: {wish:?}");
        }
    }

    #[cfg(feature = "planted")]
    #[test]
    fn planted_bugs_are_found() {
        let bugs: [(&str, fn()); 2] = [
            ("latency: scaling up never stops", slow_database_causes_only_one_scale_up),
            ("latency: an overload is forgotten", latency_autoscaling_does_not_flap),
        ];
        bugs.into_iter().for_each(crate::model::tests::fake_keyspace::assert_bug_found);
    }
}
