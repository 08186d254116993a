//! Lets the agent's periodic work share wakeups, which are most of an idle node's CPU time.

use std::time::{Duration, SystemTime};

/// Returns the time until the system clock next shows a multiple of `period`. The node's other
/// polling loops keep to the same instants.
pub(crate) fn until_multiple(period: Duration) -> Duration {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    period - Duration::from_nanos((now.as_nanos() % period.as_nanos().max(1)) as u64)
}

/// Sleeps for at most `period`.
pub(crate) async fn sleep_aligned(period: Duration) {
    tokio::time::sleep(until_multiple(period)).await;
}
