//! Reporting of rejected samples: a status code tells the sender whether to retry, the target's
//! status shows the reason, and rejections are logged at a limited rate.

use crate::monitor::lock_ignoring_poison;
use http::StatusCode;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use synod_tsdb::AppendError;

/// Minimum interval between log messages about rejected samples.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// A sample older than this many milliseconds is late because of its sender, not this node's clock.
const RECENT_MS: i64 = 60_000;

/// Maps a rejection to an HTTP status: 503 if it is temporary, 429 for too many series, and 400 if
/// it is permanent.
pub(crate) fn status_of(reason: &AppendError) -> StatusCode {
    match reason {
        AppendError::HeadFull(_) | AppendError::DiskFull | AppendError::SeriesGone => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        AppendError::TooManySeries(_) => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::BAD_REQUEST,
    }
}

/// Formats a rejection. If `newest`, the latest stored timestamp, is in the future, adds a hint
/// about clock skew.
pub(crate) fn explain_rejection(
    reason: &AppendError,
    timestamp_ms: i64,
    now: i64,
    newest: i64,
) -> String {
    let late_errors = [
        AppendError::OutOfOrder,
        AppendError::OutOfBounds,
        AppendError::TooOld,
        AppendError::OutOfOrderHistogram,
    ];
    let ahead_secs = newest.saturating_sub(now) / 1_000;
    if ahead_secs < 1 || timestamp_ms < now - RECENT_MS || !late_errors.contains(reason) {
        return reason.to_string();
    }
    format!(
        "{reason}: stored samples are {ahead_secs} s ahead of this node's clock. Check the clock, or set \
         monitor-out-of-order-s or out_of_order_time_window above that difference"
    )
}

/// Counts rejected samples between log messages.
#[derive(Default)]
pub(crate) struct RejectionLog(Mutex<(Option<Instant>, u64)>);

impl RejectionLog {
    /// Counts rejected samples and logs them if a message is due. `reason` describes the first
    /// rejection.
    pub fn record(&self, samples: usize, reason: impl FnOnce() -> String) {
        let mut state = lock_ignoring_poison(&self.0);
        state.1 += samples as u64;
        if state.1 == 0 || state.0.is_some_and(|logged_at| logged_at.elapsed() < LOG_INTERVAL) {
            return;
        }
        let samples = std::mem::take(&mut state.1);
        state.0 = Some(Instant::now());
        drop(state);
        tracing::warn!(samples, error = reason(), "samples were refused");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_order_error_mentions_clock_skew() {
        let now = 10_000_000;
        let newest = 13_600_000;
        let message = explain_rejection(&AppendError::OutOfOrder, now - 5, now, newest);
        assert!(
            message.starts_with("out of order sample: ") && message.contains(" 3600 s "),
            "{message}"
        );
        for (reason, timestamp, newest) in [
            // No hint for a late sender, a conflicting value or a correct clock.
            (AppendError::OutOfOrder, now - 100_000, newest),
            (AppendError::Duplicate, now, newest),
            (AppendError::OutOfOrder, now, now),
        ] {
            assert_eq!(explain_rejection(&reason, timestamp, now, newest), reason.to_string());
        }
    }
}
