//! The wall clock. The model takes the time as an argument.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the Unix time in milliseconds, as used in records.
pub fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}
