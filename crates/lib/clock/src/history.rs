//! The jumps of the system clock, measured against the time for which the node has run.
//!
//! **Invariant**: whatever the system clock shows, a timestamp that it gave less than a period of
//! running time ago is less than that period old by [`History::jump_ms`]'s correction.

use serde::{Deserialize, Serialize};

/// A jump that has lasted this long is believed.
pub const PROBATION_MAX_MS: u64 = 30 * 86_400_000;
/// Smaller changes of the offset are noise.
const TOLERANCE_MS: i64 = 2_000;
const STEPS_MAX: usize = 256;

/// A time during which the system clock ran steadily.
#[derive(Serialize, Deserialize, Clone, Copy, Debug)]
struct Step {
    /// The system clock minus the running time.
    offset_ms: i64,
    /// The running time at the last observation.
    until_ms: u64,
}

/// The steps that a later one has not undercut. Offsets and times both rise.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub(crate) struct History {
    steps: Vec<Step>,
}

impl History {
    /// Reads a stored history.
    pub fn decode(json: &[u8]) -> Option<History> {
        serde_json::from_slice(json).ok().filter(|history: &History| !history.steps.is_empty())
    }

    /// Returns the stand-in for a history that was lost. The clock may have jumped by any amount.
    pub fn lost() -> History {
        History { steps: vec![Step { offset_ms: 0, until_ms: 0 }] }
    }

    /// Returns the running time at the last observation.
    pub fn running_ms(&self) -> u64 {
        self.steps.last().map_or(0, |step| step.until_ms)
    }

    /// Records a reading of both clocks. Time that passes while the node is stopped counts as a jump,
    /// because only the system clock vouches for it.
    pub fn observe(&mut self, unix_ms: u64, running_ms: u64) {
        let offset_ms = unix_ms as i64 - running_ms as i64;

        // The clock has kept its previous offset until some moment since the last observation.
        if let Some(last) = self.steps.last_mut() {
            last.until_ms = running_ms;
        }
        self.steps.retain(|step| {
            step.offset_ms <= offset_ms + TOLERANCE_MS
                && step.until_ms + PROBATION_MAX_MS > running_ms
        });

        match self.steps.last_mut() {
            Some(last) if last.offset_ms >= offset_ms - TOLERANCE_MS => last.until_ms = running_ms,
            _ => self.steps.push(Step { offset_ms, until_ms: running_ms }),
        }

        // Extending the lower of two steps only delays deletions.
        if self.steps.len() > STEPS_MAX {
            self.steps[0].until_ms = self.steps.remove(1).until_ms;
        }
    }

    /// Returns how far the system clock is ahead of its lowest offset during the last `period_ms`.
    pub fn jump_ms(&self, period_ms: u64) -> u64 {
        let Some(current) = self.steps.last() else { return 0 };
        let is_recent = |step: &&Step| step.until_ms.saturating_add(period_ms) > current.until_ms;

        let lowest = self.steps.iter().find(is_recent).unwrap_or(current);
        current.offset_ms.abs_diff(lowest.offset_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_800_000_000_000;
    const HOUR_MS: u64 = 3_600_000;
    const DAY_MS: u64 = 24 * HOUR_MS;

    /// Plays readings, each a running time and the clock's error at that time.
    fn after(readings: &[(u64, i64)]) -> History {
        let mut history = History::default();
        for (running_ms, error_ms) in readings {
            history.observe((START_MS + running_ms).saturating_add_signed(*error_ms), *running_ms);
        }
        history
    }

    #[test]
    fn jump_ahead_is_discounted_until_it_is_corrected_or_has_lasted_for_the_period() {
        let error = 400 * DAY_MS as i64;
        let jumped = [(0, 0), (1_000, error)];
        let then = |reading| after(&[&jumped[..], &[reading]].concat());

        assert_eq!(after(&jumped).jump_ms(HOUR_MS), 400 * DAY_MS);
        assert_eq!(then((76_000, 0)).jump_ms(HOUR_MS), 0);
        assert_eq!(then((2 * HOUR_MS, error)).jump_ms(HOUR_MS), 0);
        assert_eq!(then((2 * HOUR_MS, error)).jump_ms(DAY_MS), 400 * DAY_MS);
        assert_eq!(then((PROBATION_MAX_MS + 1_000, error)).jump_ms(u64::MAX), 0);
    }

    #[test]
    fn nothing_expires_after_a_loss_until_the_node_has_run_for_the_period() {
        for damaged in ["", "{", "{}", r#"{"steps":[]}"#] {
            assert!(History::decode(damaged.as_bytes()).is_none(), "{damaged}");
        }

        let mut history = History::lost();
        history.observe(START_MS, 0);
        let mut history = History::decode(&serde_json::to_vec(&history).unwrap()).unwrap();
        history.observe(START_MS + 2 * HOUR_MS, 2 * HOUR_MS);

        assert_eq!([HOUR_MS, DAY_MS].map(|period_ms| history.jump_ms(period_ms)), [0, START_MS]);
    }

    #[test]
    fn noise_is_no_jump() {
        assert_eq!(after(&[(0, 0), (10, 900), (20, -900), (30, 1)]).jump_ms(DAY_MS), 0);
    }

    #[test]
    fn nothing_expires_before_its_time_however_the_clock_jumps() {
        let mut history = History::default();
        let mut stamps = Vec::new();
        let mut error_ms = 0;
        let mut random = 1_u64;

        for running_ms in (0..2_000).map(|minute| minute * 60_000) {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            // The long climb fills the history.
            error_ms += if running_ms < 10 * HOUR_MS { 5_000 } else { (random as i64) >> 34 };
            let unix_ms = (START_MS + running_ms).saturating_add_signed(error_ms);
            history.observe(unix_ms, running_ms);
            stamps.push((running_ms, unix_ms));

            for period_ms in [HOUR_MS, 8 * HOUR_MS] {
                let judged_ms = unix_ms - history.jump_ms(period_ms);
                let young = stamps.iter().filter(|(at_ms, _)| at_ms + period_ms > running_ms);
                let oldest_ms = young.map(|(_, stamp_ms)| *stamp_ms).min().unwrap();
                assert!(judged_ms < oldest_ms + period_ms + 2 * TOLERANCE_MS as u64);
            }
            assert!(history.steps.len() <= STEPS_MAX);
        }
    }
}
