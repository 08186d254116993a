//! Rate limiting for log messages that a remote party can trigger.

use std::time::{Duration, Instant};

/// Maximum messages per second. The rest are only counted.
const MESSAGES_PER_SECOND: u32 = 10;

/// A log rate limiter that counts suppressed messages.
#[derive(Default)]
pub struct LogLimiter {
    window_start: Option<Instant>,
    logged: u32,
    suppressed: u64,
}

impl LogLimiter {
    /// Creates a limiter with its full allowance.
    pub const fn new() -> LogLimiter {
        LogLimiter { window_start: None, logged: 0, suppressed: 0 }
    }

    /// Returns `None` if this message must be suppressed, and otherwise the number suppressed since
    /// the last one.
    pub fn admit(&mut self) -> Option<u64> {
        if self.window_start.is_none_or(|second| second.elapsed() >= Duration::from_secs(1)) {
            (self.window_start, self.logged) = (Some(Instant::now()), 0);
        }
        if self.logged == MESSAGES_PER_SECOND {
            self.suppressed += 1;
            return None;
        }
        self.logged += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}
