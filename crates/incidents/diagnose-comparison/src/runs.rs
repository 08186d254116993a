//! The test that finds harm: far more of the latest steps are bad than calm times explain.
//!
//! A step is a short time in which something was measured. A busy service has one every few seconds,
//! and a quiet one has one for each request, so the night needs no other thresholds than the day.
//! A burst is one step however large it is, and so proves nothing.

use crate::{PIECES_MIN, RISE_FACTOR};

/// The latest steps, among which a run must begin.
pub const RUN_STEPS_MAX: usize = 24;
/// A run must be this many times likelier to be harm than chance. Its square root keeps a run going.
const ODDS_MIN: f64 = 10_000.0;
/// A step is bad beyond this multiple of the value that this share of calm steps stay below.
const BAD_FACTOR: f64 = 2.0;
const HIGH_QUANTILE: f64 = 0.9;
/// The calm steps that are assumed for a measurement that should be zero.
const ASSUMED_STEPS: f64 = 100.0;
/// Reports can be this far apart without a pause in the work, ms.
const PAUSE_MS_MIN: u64 = 15_000;

#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Step {
    pub at_ms: u64,
    pub value: f64,
}

/// Tells bad steps from calm ones.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Baseline {
    limit: f64,
    /// The probability that a calm step is bad.
    chance: f64,
    /// The mean of the other calm steps, if there were any.
    pub mean: Option<f64>,
}

/// The steps at the end of a timeline that are worse than calm times.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Run {
    /// The index of its first step.
    pub start: usize,
    pub baseline: Baseline,
    /// The share of its steps that are bad.
    pub density: f64,
    /// The mean value of its latest bad steps.
    pub level: f64,
}

/// The test for one kind of measurement.
#[derive(Clone, Copy, Debug)]
pub struct RunTest {
    /// A step is bad only if it exceeds the calm ones by this much too.
    pub slack: f64,
    /// For a measurement that should be zero, the mean from which a past was never calm. Other
    /// measurements need a past.
    pub ceiling: Option<f64>,
}

impl Baseline {
    pub fn is_exceeded_by(&self, step: &Step) -> bool {
        step.value > self.limit
    }

    fn count_bad(&self, steps: &[Step]) -> f64 {
        steps.iter().filter(|step| self.is_exceeded_by(step)).count() as f64
    }

    /// Returns how many times likelier the steps are with their own share of bad ones than in calm times.
    fn odds(&self, steps: &[Step]) -> f64 {
        let count = steps.len() as f64;
        let bad = self.count_bad(steps);
        let share = bad / count;
        if share <= self.chance {
            return 1.0;
        }

        (share / self.chance).powf(bad) * ((1.0 - share) / (1.0 - self.chance)).powf(count - bad)
    }

    /// Returns the run that begins at `start`, unless its next bad step is overdue.
    fn run(self, steps: &[Step], start: usize, now_ms: u64) -> Option<Run> {
        let all = steps.iter().enumerate().skip(start);
        let bad = Vec::from_iter(all.filter(|(_, step)| self.is_exceeded_by(step)));
        let &(last_index, last) = bad.last()?;

        let pairs = || bad.iter().zip(&bad[1..]);
        let stride = pairs().map(|(one, next)| next.0 - one.0).max().unwrap_or(1);
        let pause_ms = pairs().map(|(one, next)| next.1.at_ms - one.1.at_ms).max().unwrap_or(0);

        let patience = RISE_FACTOR as usize;
        if steps.len() - last_index > patience * stride
            || now_ms > last.at_ms + patience as u64 * pause_ms.max(PAUSE_MS_MIN)
        {
            return None;
        }

        let latest = &bad[bad.len().saturating_sub(PIECES_MIN as usize)..];
        Some(Run {
            start,
            baseline: self,
            density: bad.len() as f64 / (steps.len() - start) as f64,
            level: latest.iter().map(|(_, step)| step.value).sum::<f64>() / latest.len() as f64,
        })
    }

    /// Returns the latest part of a run that was found earlier, if it goes on.
    pub fn follow(self, steps: &[Step], since_ms: u64, now_ms: u64) -> Option<Run> {
        let first = steps.partition_point(|step| step.at_ms < since_ms);
        let start = first.max(steps.len().saturating_sub(RUN_STEPS_MAX));

        let is_unlikely = |from: usize| self.odds(&steps[from..]) >= ODDS_MIN.sqrt();
        self.run(steps, start, now_ms).filter(|_| (start..steps.len()).any(is_unlikely))
    }
}

impl RunTest {
    /// Returns the baseline of calm steps, if there are enough of them.
    pub fn baseline(&self, calm: &[Step]) -> Option<Baseline> {
        let mut values = Vec::from_iter(calm.iter().map(|step| step.value));
        let assumed = match self.ceiling {
            None if (values.len() as f64) < PIECES_MIN => return None,
            None => 1.0,
            Some(ceiling) => {
                if values.iter().sum::<f64>() >= ceiling * values.len() as f64 {
                    values.clear();
                }
                ASSUMED_STEPS
            }
        };

        let rank = (values.len() as f64 * HIGH_QUANTILE) as usize;
        let high = match values.is_empty() {
            true => 0.0,
            false => *values.select_nth_unstable_by(rank, f64::total_cmp).1,
        };

        let limit = (BAD_FACTOR * high).max(high + self.slack);
        let count = values.len() as f64;
        values.retain(|value| *value <= limit);
        let good = values.len() as f64;

        let mean = (good > 0.0).then(|| values.iter().sum::<f64>() / good);
        Some(Baseline { limit, chance: (count - good + 1.0) / (count + assumed), mean })
    }

    /// Returns a baseline for a measurement of which only the calm mean is known.
    pub fn baseline_from_mean(&self, mean: f64) -> Baseline {
        let limit = (RISE_FACTOR * mean).max(mean + self.slack);
        Baseline { limit, chance: 1.0 / RUN_STEPS_MAX as f64, mean: Some(mean) }
    }

    /// Returns the run at the end of a timeline that chance explains least.
    pub fn find(&self, steps: &[Step], now_ms: u64) -> Option<Run> {
        let starts = steps.len().saturating_sub(RUN_STEPS_MAX)..steps.len();

        // Most timelines are calm, which one baseline shows if they are long.
        let (past, latest) = steps.split_at(starts.start);
        let rough = self.baseline(past).filter(|_| past.len() >= RUN_STEPS_MAX);
        if rough.is_some_and(|baseline| baseline.count_bad(latest) < PIECES_MIN) {
            return None;
        }

        let candidates =
            starts.filter(|start| steps[*start].value > self.slack).filter_map(|start| {
                let (calm, run) = steps.split_at(start);
                let baseline = self.baseline(calm).filter(|own| own.is_exceeded_by(&run[0]))?;

                (baseline.count_bad(run) >= PIECES_MIN)
                    .then(|| (baseline.odds(run), start, baseline))
            });

        let (odds, start, baseline) = candidates.max_by(|a, b| a.0.total_cmp(&b.0))?;
        baseline.run(steps, start, now_ms).filter(|_| odds >= ODDS_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAILURES: RunTest = RunTest { slack: 0.0, ceiling: Some(0.05) };
    const LATENCY: RunTest = RunTest { slack: 0.05, ceiling: None };

    /// Makes a step of each character: `.` is 0, `-` is 0.1, and `x` is 1.
    fn steps(marks: &str, pause_s: u64) -> Vec<Step> {
        let value = |mark| match mark {
            '.' => 0.0,
            '-' => 0.1,
            _ => 1.0,
        };
        let step = |(mark, n)| Step { at_ms: n * pause_s * 1_000, value: value(mark) };
        marks.chars().zip(0..).map(step).collect()
    }

    /// Returns the length of the run at the end of the marks.
    fn found(test: RunTest, calm: (&str, usize), marks: &str, pause_s: u64) -> Option<usize> {
        let steps = steps(&(calm.0.repeat(calm.1) + marks), pause_s);
        Some(steps.len() - test.find(&steps, steps.last()?.at_ms)?.start)
    }

    #[test]
    fn day_and_night_need_the_same_number_of_steps() {
        for pause_s in [5, 70] {
            assert_eq!(found(LATENCY, ("-", 30), "xxx", pause_s), None);
            assert_eq!(found(LATENCY, ("-", 30), "xxxx", pause_s), Some(4));
            assert_eq!(found(FAILURES, (".", 30), "x..x..x...x", pause_s), Some(11));
        }
    }

    #[test]
    fn failures_need_no_past_and_never_become_usual() {
        assert_eq!(found(FAILURES, ("", 0), "xxxx", 5), Some(4));
        assert_eq!(found(FAILURES, ("x", 300), "", 5), Some(RUN_STEPS_MAX));
        assert_eq!(found(LATENCY, ("x", 300), "", 5), None);
    }

    #[test]
    fn short_or_noisy_past_demands_a_longer_run() {
        assert_eq!(found(LATENCY, ("-", 5), "xxxxx", 5), None);
        assert_eq!(found(LATENCY, ("-", 5), "xxxxxx", 5), Some(6));

        let noisy = ("x-------------------", 15);
        assert_eq!(found(LATENCY, noisy, "x-x--x-x", 5), None);
        assert_eq!(found(LATENCY, noisy, "xxxx", 5), Some(4));
    }

    #[test]
    fn run_ends_when_its_next_bad_step_is_overdue() {
        assert_eq!(found(FAILURES, (".", 30), "xxxx..", 5), Some(6));
        assert_eq!(found(FAILURES, (".", 30), "xxxx...", 5), None);
        assert_eq!(found(FAILURES, (".", 300), "x..x..x..x........", 5), Some(18));

        let outage = steps("xxxx", 5);
        assert_eq!([60, 61].map(|s| FAILURES.find(&outage, s * 1_000).is_some()), [true, false]);
    }

    #[test]
    fn known_run_keeps_its_baseline_however_long_it_lasts() {
        let baseline = LATENCY.baseline_from_mean(0.1);
        let goes_on = |marks: &str| {
            let steps = steps(&("x".repeat(500) + marks), 5);
            baseline.follow(&steps, 0, steps[steps.len() - 1].at_ms).is_some()
        };

        assert!(goes_on("") && !goes_on("---"));
        assert!(!goes_on(&("-".repeat(30) + "x")), "one bad step is chance");
    }
}
