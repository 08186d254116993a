//! Exponential backoff for restarting service tasks.

use crate::Attempt;
use crate::spec::job::is_zero;
use serde::{Deserialize, Serialize};

/// A run this long resets the backoff.
const RESET_AFTER_MS: u64 = 600_000;
/// Maximum restart delay.
const DELAY_MAX_MS: u64 = 60_000;

/// A service task's restart backoff, with details of its last run.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct RestartBackoff {
    /// The service version of the last run.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub version: u64,
    /// The number of consecutive short runs.
    #[serde(rename = "ends")]
    pub exits: u32,
    /// The earliest start of the next run, Unix time, ms.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "from_ms")]
    pub not_before_ms: u64,
    /// The HTTP address that serves the last run's output.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The last run's fencing token.
    #[serde(default)]
    pub token: i64,
    /// The tail of the last run's stderr.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub stderr: String,
    /// The tail of its stdout, if its stderr has no error. Some programs, such as Redis, log only there.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub stdout: String,
    /// The first run in this streak of exits. Later runs often fail only as a result of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_failure: Option<Box<FailedRun>>,
}

/// A run that ended without being asked to.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct FailedRun {
    /// Where and how it ended.
    pub run: Attempt,
    /// The tail of its stderr.
    pub stderr: String,
}

/// Returns the delay after `exits` consecutive exits: none after the first, then 1, 2, 4 s and so
/// on.
fn delay_ms(exits: u32) -> u64 {
    match exits {
        0 | 1 => 0,
        more => DELAY_MAX_MS.min(1_000 << (more - 2).min(6)),
    }
}

impl RestartBackoff {
    /// Returns the backoff after a run of `version` that lasted `ran_ms`.
    pub fn after_run(
        previous: Option<&RestartBackoff>,
        version: u64,
        ran_ms: u64,
        ended_ms: u64,
    ) -> RestartBackoff {
        let is_same_streak =
            |previous: &&RestartBackoff| ran_ms < RESET_AFTER_MS && previous.version == version;
        let previous = previous.filter(is_same_streak);
        let exits = previous.map_or(0, |previous| previous.exits).saturating_add(1);
        RestartBackoff {
            version,
            exits,
            not_before_ms: ended_ms.saturating_add(delay_ms(exits)),
            first_failure: previous.and_then(|previous| previous.first_failure.clone()),
            ..RestartBackoff::default()
        }
    }

    /// Returns the remaining delay, ms.
    pub fn remaining_ms(&self, now_ms: u64) -> u64 {
        let remaining = self.not_before_ms.saturating_sub(now_ms);
        // A longer delay means that the writer's clock is wrong.
        if remaining > DELAY_MAX_MS { 0 } else { remaining }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_and_resets_after_a_healthy_run() {
        let mut backoff = None;
        let mut pauses = Vec::new();
        for _ in 0..100 {
            let next = RestartBackoff::after_run(backoff.as_ref(), 1, 5, 1_000);
            pauses.push(next.remaining_ms(1_000) / 1_000);
            backoff = Some(next);
        }
        assert_eq!(pauses[..10], [0, 1, 2, 4, 8, 16, 32, 60, 60, 60]);
        assert!(pauses[10..].iter().all(|pause| *pause == 60), "it never gives up");
        let reset = RestartBackoff::after_run(backoff.as_ref(), 1, RESET_AFTER_MS, 1_000);
        assert_eq!((reset.exits, reset.remaining_ms(1_000)), (1, 0));
        // A new version does not inherit the backoff.
        assert_eq!(RestartBackoff::after_run(backoff.as_ref(), 2, 5, 1_000).exits, 1);
    }

    #[test]
    fn clock_skew_does_not_delay_a_restart() {
        let future_backoff = RestartBackoff::after_run(
            Some(&RestartBackoff { exits: 3, ..RestartBackoff::default() }),
            0,
            5,
            7_200_000,
        );
        assert_eq!(
            (future_backoff.remaining_ms(0), future_backoff.remaining_ms(7_200_000)),
            (0, 4_000)
        );
    }
}
