//! Decides how often to look at a task.
//!
//! A task is *hurried* while its application has an incident, or while far more of its threads than
//! usual are in some state. The second needs no other machine.

use crate::Activity;
use std::collections::BTreeMap;
use synod_events::sample::State;

const CALM_INTERVAL_MS: u64 = 4_000;
const HURRIED_INTERVAL_MS: u64 = 250;
const INTERVAL_MS_MAX: u64 = 30_000;
/// The least ratio of the interval to the cost of a look, while calm and while hurried.
const CALM_COST_RATIO: u64 = 1_000;
const HURRIED_COST_RATIO: u64 = 200;
/// How long a task stays hurried after its threads were last unusual.
const HURRY_MS: u64 = 30_000;
/// The time over which the usual counts are averaged. It grows with the task's age.
const MEMORY_MS: std::ops::RangeInclusive<u64> = 60_000..=600_000;
/// A count is unusual from this multiple of the usual one, plus almost one thread.
const UNUSUAL_FACTOR: f64 = 2.0;
const UNUSUAL_MARGIN: f64 = 0.8;

#[derive(Default, Debug)]
pub struct Pace {
    age_ms: u64,
    /// The mean number of threads in each state.
    usual: BTreeMap<State, f64>,
    was_unusual: bool,
    hurried_until_ms: u64,
    costs_us: [u64; 2],
}

impl Pace {
    /// Takes in a look, `elapsed_ms` after the previous one.
    pub fn observe(&mut self, look: &[Activity], elapsed_ms: u64, has_incident: bool) {
        let mut counts = BTreeMap::<State, f64>::new();
        for activity in look.iter().filter(|activity| activity.state != State::Poll) {
            *counts.entry(activity.state).or_default() += 1.0;
        }
        if self.age_ms == 0 {
            self.usual = counts.clone();
        }
        self.age_ms += elapsed_ms;

        let is_unusual = counts.iter().any(|(state, count)| {
            *count >= self.usual.get(state).unwrap_or(&0.0) * UNUSUAL_FACTOR + UNUSUAL_MARGIN
        });
        // One look may just have met a short request.
        if has_incident || is_unusual && self.was_unusual {
            self.hurried_until_ms = self.age_ms + HURRY_MS;
        }
        self.was_unusual = is_unusual;

        let memory_ms = self.age_ms.clamp(*MEMORY_MS.start(), *MEMORY_MS.end());
        let share = (elapsed_ms as f64 / memory_ms as f64).min(1.0);
        self.usual.values_mut().for_each(|usual| *usual *= 1.0 - share);
        for (state, count) in counts {
            *self.usual.entry(state).or_default() += count * share;
        }
    }

    pub fn is_hurried(&self) -> bool {
        self.age_ms < self.hurried_until_ms
    }

    /// Returns the time until the next look, given what this one has cost the machine and the task.
    pub fn next_interval_ms(&mut self, cost_us: u64) -> u64 {
        // A single expensive look, such as one that attaches, does not slow the next.
        self.costs_us = [self.costs_us[1], cost_us];
        let cost_us = self.costs_us[0].min(cost_us);

        let (least_ms, ratio) = match self.is_hurried() || self.was_unusual {
            true => (HURRIED_INTERVAL_MS, HURRIED_COST_RATIO),
            false => (CALM_INTERVAL_MS, CALM_COST_RATIO),
        };
        (cost_us * ratio / 1_000).clamp(least_ms, INTERVAL_MS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Looks at `blocked` threads for a while, and returns the last interval.
    fn run(pace: &mut Pace, blocked: usize, duration_ms: u64, cost_us: u64) -> u64 {
        let look = vec![Activity { state: State::Lock, ..Activity::default() }; blocked];
        let end_ms = pace.age_ms + duration_ms;

        let mut interval_ms = 1;
        while pace.age_ms < end_ms {
            pace.observe(&look, interval_ms, false);
            interval_ms = pace.next_interval_ms(cost_us);
        }
        interval_ms
    }

    #[test]
    fn a_change_hurries_until_it_is_usual() {
        let mut pace = Pace::default();
        assert_eq!(run(&mut pace, 1, 600_000, 100), CALM_INTERVAL_MS);

        run(&mut pace, 9, 1, 100);
        assert!(!pace.is_hurried(), "one look is no harm");
        assert_eq!(run(&mut pace, 1, 1, 100), CALM_INTERVAL_MS);

        assert_eq!(run(&mut pace, 9, 120_000, 100), HURRIED_INTERVAL_MS);
        assert_eq!(run(&mut pace, 9, 600_000, 100), CALM_INTERVAL_MS);

        pace.observe(&[], 1, true);
        assert!(pace.is_hurried());
    }

    #[test]
    fn expensive_looks_are_rare_even_during_harm() {
        let mut pace = Pace::default();
        assert_eq!(run(&mut pace, 0, 60_000, 10_000), 10_000);
        assert_eq!(run(&mut pace, 9, 10_000, 10_000), 2_000);
    }
}
