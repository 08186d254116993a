//! Extrapolates steadily rising minima.

use crate::history::{DAY_MS, HOUR_MS, History, MINUTE_MS, PERIODS_MS, WINDOW};
use serde::{Deserialize, Serialize};

/// How evenly the minima of a window must rise.
struct Steadiness {
    /// The periods in which the minimum may fail to rise.
    pauses_max: usize,
    /// The most that one period may add to the rise. More is a step.
    step_share_max: f64,
    /// The least that each half of the window must add. Less is a warm-up, or a recent jump.
    half_share_min: f64,
    /// The share of the room above the earlier peaks by which the rise must pass them.
    novelty_share: f64,
}

/// Within hours, much rises for a while. Over longer times, the daily load shows in the minima.
const SHORT: Steadiness =
    Steadiness { pauses_max: 1, step_share_max: 0.35, half_share_min: 0.3, novelty_share: 0.1 };
const LONG: Steadiness =
    Steadiness { pauses_max: 2, step_share_max: 0.45, half_share_min: 0.2, novelty_share: 0.0 };
const LONG_WINDOW_MS: u64 = 6 * HOUR_MS;
/// A rise of this length is no cycle, whatever came before it.
const ACYCLIC_WINDOW_MS: u64 = 2 * DAY_MS;
/// A trend is extrapolated for this many windows, and for no longer than two days. Use often drifts for
/// some days, so only the scale of whole days looks further.
const HORIZON_WINDOWS: u64 = 4;
const HORIZON_MS_MAX: u64 = 2 * DAY_MS;
const DAILY_HORIZON_MS: u64 = 14 * DAY_MS;
/// The share of its limit from which a resource is full.
const FULL_SHARE: f64 = 0.95;
/// The share of the room that is left by which a full resource must rise within a window.
const FULL_RISE_SHARE: f64 = 0.05;
/// Without a limit: the least rise, and the shortest period. A burst of work is no backlog.
const BACKLOG_MIN: f64 = 100.0;
const BACKLOG_PERIOD_MS_MIN: u64 = MINUTE_MS;

/// Steady growth. Times are Unix time, ms.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Trend {
    /// The growth began no later than this.
    pub since_ms: u64,
    /// When it was last seen to be steady, and the value at that time.
    pub at_ms: u64,
    pub used: f64,
    pub per_second: f64,
    /// The length of the time from which it was computed.
    pub window_ms: u64,
}

impl Trend {
    /// Returns when it reaches a limit.
    pub fn reaches_ms(&self, limit: f64) -> u64 {
        let left_ms = (limit - self.used).max(0.0) / self.per_second * 1e3;
        self.at_ms.saturating_add(left_ms as u64)
    }
}

pub(crate) fn is_full(used: f64, limit: f64) -> bool {
    used >= FULL_SHARE * limit
}

/// Returns the rise from the first to the last minimum, if that is steady.
fn steady_rise(minima: &[f64; WINDOW], rule: &Steadiness) -> Option<f64> {
    let rise = minima[WINDOW - 1] - minima[0];
    let steps = || minima.windows(2).map(|pair| pair[1] - pair[0]);
    if rise <= 0.0 || steps().filter(|step| *step <= 0.0).count() > rule.pauses_max {
        return None;
    }

    let first_share = (minima[WINDOW / 2] - minima[0]) / rise;
    let is_even = first_share.min(1.0 - first_share) >= rule.half_share_min;
    let is_smooth = steps().all(|step| step.abs() <= rule.step_share_max * rise);
    (is_even && is_smooth).then_some(rise)
}

fn trend_at(history: &History, scale: usize, limit: Option<f64>, now_ms: u64) -> Option<Trend> {
    let period_ms = PERIODS_MS[scale];
    let window_ms = WINDOW as u64 * period_ms;
    let minima = history.window(scale, now_ms)?;
    let rule = if window_ms < LONG_WINDOW_MS { &SHORT } else { &LONG };
    let rise = steady_rise(&minima, rule)?;

    // Somebody may have made room since the last complete period.
    let floor = minima[WINDOW - 1];
    let (_, used) = history.latest()?;
    if history.current_minimum(scale, now_ms).unwrap_or(used) < floor - rise / 4.0 {
        return None;
    }

    // The rising flank of a cycle looks like a leak.
    let since_ms = now_ms - now_ms % period_ms - window_ms;
    if let Some(peak) = history.peak(0..since_ms).filter(|_| window_ms < ACYCLIC_WINDOW_MS) {
        let room = limit.map_or(peak, |limit| limit - peak).max(0.0);
        if floor <= peak + rule.novelty_share * room {
            return None;
        }
    }

    let per_second = rise / ((window_ms - period_ms) as f64 / 1e3);
    let is_near = match limit {
        Some(limit) => {
            let horizon_ms = match period_ms {
                DAY_MS => DAILY_HORIZON_MS,
                _ => HORIZON_MS_MAX.min(HORIZON_WINDOWS * window_ms),
            };
            // The peaks ride on the minima, and reach the limit first.
            let peak = history.peak(since_ms.max(now_ms.saturating_sub(DAY_MS))..now_ms);
            let reach = peak.unwrap_or(floor).max(floor) + per_second * horizon_ms as f64 / 1e3;
            reach >= limit || is_full(floor, limit) && rise >= FULL_RISE_SHARE * (limit - floor)
        }
        None => period_ms >= BACKLOG_PERIOD_MS_MIN && rise >= BACKLOG_MIN.max(minima[0]),
    };
    is_near.then_some(Trend { since_ms, at_ms: now_ms, used, per_second, window_ms })
}

/// Returns the trend that takes a series to its limit, or without a limit, one that at least doubles it.
///
/// The `earlier` result outlasts a pause in the growth, and stands for as long as the resource is full.
pub fn forecast(
    history: &History,
    limit: Option<f64>,
    earlier: Option<Trend>,
    now_ms: u64,
) -> Option<Trend> {
    // The shortest scale follows a change of pace first.
    let found = (0..PERIODS_MS.len()).find_map(|scale| trend_at(history, scale, limit, now_ms));
    if let Some(trend) = found {
        let since_ms = earlier.map_or(trend.since_ms, |old| old.since_ms.min(trend.since_ms));
        return Some(Trend { since_ms, ..trend });
    }

    let earlier = earlier?;
    let Some((_, used)) = history.latest() else { return Some(earlier) };
    if limit.is_some_and(|limit| is_full(used, limit)) {
        return Some(earlier);
    }

    let rise = earlier.per_second * earlier.window_ms as f64 / 1e3;
    let is_recent = now_ms < earlier.at_ms + earlier.window_ms;
    (is_recent && used >= earlier.used - rise / 2.0).then_some(earlier)
}
