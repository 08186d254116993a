//! Exponential backoff for restarting service tasks.

use crate::job::is_zero;
use serde::{Deserialize, Serialize};

/// A run this long resets the backoff.
const WELL_MS: u64 = 600_000;
/// Maximum restart delay.
const PAUSE_MAX_MS: u64 = 60_000;

/// A service task's restart backoff, with details of its last run.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Again {
    /// The service version of the last run.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub version: u64,
    /// The number of consecutive short runs.
    pub ends: u32,
    /// The earliest start of the next run, Unix time, ms.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub from_ms: u64,
    /// The HTTP address that serves the last run's output.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The last run's fencing token.
    #[serde(default)]
    pub token: i64,
    /// The tail of the last run's stderr.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub stderr: String,
}

/// Returns the delay after `ends` consecutive exits: none after the first, then 1, 2, 4 s and so
/// on.
fn pause_ms(ends: u32) -> u64 {
    match ends {
        0 | 1 => 0,
        more => PAUSE_MAX_MS.min(1_000 << (more - 2).min(6)),
    }
}

impl Again {
    /// Returns the backoff after a run of `version` that lasted `ran_ms`.
    pub(crate) fn after(before: Option<&Again>, version: u64, ran_ms: u64, at_ms: u64) -> Again {
        let same = |before: &&Again| ran_ms < WELL_MS && before.version == version;
        let in_a_row = before.filter(same).map_or(0, |before| before.ends);
        let ends = in_a_row.saturating_add(1);
        Again { version, ends, from_ms: at_ms.saturating_add(pause_ms(ends)), ..Again::default() }
    }

    /// Returns the remaining delay, ms.
    pub fn left_ms(&self, now_ms: u64) -> u64 {
        let left = self.from_ms.saturating_sub(now_ms);
        // A longer delay means that the writer's clock is wrong.
        if left > PAUSE_MAX_MS { 0 } else { left }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_and_begin_anew_after_a_good_run() {
        let (mut again, mut pauses) = (None, Vec::new());
        for _ in 0..100 {
            let next = Again::after(again.as_ref(), 1, 5, 1_000);
            pauses.push(next.left_ms(1_000) / 1_000);
            again = Some(next);
        }
        assert_eq!(pauses[..10], [0, 1, 2, 4, 8, 16, 32, 60, 60, 60]);
        assert!(pauses[10..].iter().all(|pause| *pause == 60), "it never gives up");
        let well = Again::after(again.as_ref(), 1, WELL_MS, 1_000);
        assert_eq!((well.ends, well.left_ms(1_000)), (1, 0));
        // Another version is not to blame for this one.
        assert_eq!(Again::after(again.as_ref(), 2, 5, 1_000).ends, 1);
    }

    #[test]
    fn a_clock_that_goes_wrong_holds_nothing_up() {
        let ahead = Again::after(Some(&Again { ends: 3, ..Again::default() }), 0, 5, 7_200_000);
        assert_eq!((ahead.left_ms(0), ahead.left_ms(7_200_000)), (0, 4_000));
    }
}
