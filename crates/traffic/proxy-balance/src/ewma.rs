//! Peak EWMA latency estimate: a moving average that jumps up on a slow response and decays
//! gradually with fast ones.

use synod_base::Tick;

/// The time in which an estimate decays to 1/e, ms.
const DECAY_MS: f64 = 10_000.0;

/// The cost per in-flight request of an endpoint without samples, higher than any real latency.
const UNKNOWN_US: f64 = 1e9;

/// One endpoint's latency estimate.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ewma {
    /// The estimate at the last sample, µs; 0 if there was none.
    estimate: f64,
    sampled_at: Tick,
}

impl Ewma {
    /// Returns the decayed estimate. It decays while idle too; otherwise one slow response would
    /// keep all requests away, and a recovery would go unnoticed.
    fn estimate_at(&self, now: Tick) -> f64 {
        self.estimate * decay_factor(now.since(self.sampled_at))
    }

    /// Records a response's latency.
    pub fn record_response(&mut self, now: Tick, us: u64) {
        let us = us as f64;
        let w = decay_factor(now.since(self.sampled_at));
        self.estimate = if us > self.estimate { us } else { self.estimate * w + us * (1.0 - w) };
        self.sampled_at = now;
    }

    /// Records a failure. It can only raise the estimate, since failing fast is no sign of speed.
    pub fn record_failure(&mut self, now: Tick, us: u64) {
        if us as f64 > self.estimate_at(now) {
            (self.estimate, self.sampled_at) = (us as f64, now);
        }
    }

    /// Returns the cost of one more request on top of those in flight.
    pub fn cost(&self, now: Tick, in_flight: u32) -> f64 {
        match (self.estimate, in_flight) {
            (0.0, 0) => 0.0,
            (0.0, n) => UNKNOWN_US * f64::from(n),
            (_, n) => self.estimate_at(now) * (f64::from(n) + 1.0),
        }
    }
}

fn decay_factor(ms: u64) -> f64 {
    (-(ms as f64) / DECAY_MS).exp()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peak_applies_immediately_and_decays_slowly() {
        let mut e = Ewma::default();
        e.record_response(Tick(0), 10_000);
        let mut after = |now, us| {
            e.record_response(Tick(now), us);
            (e.estimate / 10.0).round() / 100.0
        };
        assert_eq!(after(1_000, 100_000), 100.0);
        assert_eq!(after(2_000, 10_000), 91.44);
        assert_eq!(after(12_000, 10_000), 39.96);
        assert!(e.cost(Tick(42_000), 0) < 2_000.0, "it fades while idle");
    }

    #[test]
    fn fast_failure_does_not_lower_the_cost() {
        let mut e = Ewma::default();
        e.record_response(Tick(0), 10_000);
        e.record_failure(Tick(0), 50);
        assert_eq!(e.cost(Tick(0), 0), 10_000.0);
        e.record_failure(Tick(0), 2_000_000);
        assert_eq!(e.cost(Tick(0), 1), 4_000_000.0);
    }
}
