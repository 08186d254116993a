//! Reporting of rejected samples: a status code tells the sender whether to retry, the target's
//! status shows the reason, and rejections are logged at a limited rate.

use crate::store::held;
use http::StatusCode;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use synod_tsdb::Refused;

/// Minimum interval between log messages about rejected samples.
const TELL_EVERY: Duration = Duration::from_secs(60);
/// A sample older than this many milliseconds is late because of its sender, not this node's clock.
const RECENT: i64 = 60_000;

/// Maps a rejection to an HTTP status: 503 if it is temporary, 429 for too many series, and 400 if
/// it is permanent.
pub(crate) fn status_of(why: &Refused) -> StatusCode {
    match why {
        Refused::Full(_) | Refused::NoRoom | Refused::Gone => StatusCode::SERVICE_UNAVAILABLE,
        Refused::TooManySeries(_) => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::BAD_REQUEST,
    }
}

/// Formats a rejection. If `newest`, the latest stored timestamp, is in the future, adds a hint
/// about clock skew.
pub(crate) fn explained(why: &Refused, at: i64, now: i64, newest: i64) -> String {
    let late = [Refused::OutOfOrder, Refused::OutOfBounds, Refused::TooOld, Refused::LateHistogram];
    let ahead = newest.saturating_sub(now) / 1_000;
    if ahead < 1 || at < now - RECENT || !late.contains(why) {
        return why.to_string();
    }
    format!(
        "{why}: there are samples of {ahead} s ahead of this node's clock, which was ahead then, or is \
         behind now; check it. What comes until then is taken if monitor-out-of-order-s, or \
         out_of_order_time_window, is longer than that"
    )
}

/// Counts rejected samples between log messages.
#[derive(Default)]
pub(crate) struct Teller(Mutex<(Option<Instant>, u64)>);

impl Teller {
    /// Counts rejected samples and logs them if a message is due. `why` describes the first
    /// rejection.
    pub fn note(&self, samples: usize, why: impl FnOnce() -> String) {
        let mut known = held(&self.0);
        known.1 += samples as u64;
        if known.1 == 0 || known.0.is_some_and(|told| told.elapsed() < TELL_EVERY) {
            return;
        }
        let samples = std::mem::take(&mut known.1);
        known.0 = Some(Instant::now());
        drop(known);
        tracing::warn!(samples, error = why(), "samples were refused");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_was_ahead_is_named() {
        let (now, newest) = (10_000_000, 13_600_000);
        let told = explained(&Refused::OutOfOrder, now - 5, now, newest);
        assert!(told.starts_with("out of order sample: ") && told.contains(" 3600 s "), "{told}");
        for (why, at, newest) in [
            // A sender that is late, a value that is wrong, and a clock that is right.
            (Refused::OutOfOrder, now - 100_000, newest),
            (Refused::Duplicate, now, newest),
            (Refused::OutOfOrder, now, now),
        ] {
            assert_eq!(explained(&why, at, now, newest), why.to_string());
        }
    }
}
