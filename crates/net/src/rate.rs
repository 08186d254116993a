//! Rate limiting for log messages that a remote party can trigger.

use std::time::{Duration, Instant};

/// Maximum messages per second. The rest are only counted.
const TOLD_A_SECOND: u32 = 10;

/// A log rate limiter that counts suppressed messages.
#[derive(Default)]
pub struct Rate {
    second: Option<Instant>,
    told: u32,
    left_out: u64,
}

impl Rate {
    /// Creates a limiter with its full allowance.
    pub const fn new() -> Rate {
        Rate { second: None, told: 0, left_out: 0 }
    }

    /// Returns `None` if this message must be suppressed, and otherwise the number suppressed since
    /// the last one.
    pub fn tell(&mut self) -> Option<u64> {
        if self.second.is_none_or(|second| second.elapsed() >= Duration::from_secs(1)) {
            (self.second, self.told) = (Some(Instant::now()), 0);
        }
        if self.told == TOLD_A_SECOND {
            self.left_out += 1;
            return None;
        }
        self.told += 1;
        Some(std::mem::take(&mut self.left_out))
    }
}
