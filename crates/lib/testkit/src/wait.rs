//! Deadlines for conditions that must eventually hold. `TEST_TIME_SCALE` multiplies all of them.

use std::fmt::Display;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Returns the factor in `TEST_TIME_SCALE`, or 1.
fn time_scale() -> f64 {
    static SCALE: LazyLock<f64> = LazyLock::new(|| match std::env::var("TEST_TIME_SCALE") {
        Err(_) => 1.0,
        Ok(text) => match text.parse::<f64>() {
            Ok(scale) if scale.is_finite() && scale >= 1.0 => scale,
            _ => panic!("TEST_TIME_SCALE must be a number of at least 1, not {text:?}"),
        },
    });
    *SCALE
}

/// Multiplies a timeout by `TEST_TIME_SCALE`, for slow machines.
pub fn scaled(timeout: Duration) -> Duration {
    timeout.mul_f64(time_scale())
}

/// Polls until the probe returns a value. Panics with the probe's last error after the timeout.
#[track_caller]
pub fn wait_for<T, E: Display>(
    description: &str,
    timeout: Duration,
    mut probe: impl FnMut() -> Result<T, E>,
) -> T {
    let started = Instant::now();
    let timeout = scaled(timeout);
    loop {
        match probe() {
            Ok(value) => return value,
            Err(last) => {
                assert!(started.elapsed() < timeout, "timed out waiting for {description}: {last}")
            }
        }
        // Most probes start a process. Without a backoff, a long wait would starve the servers
        // under test of CPU.
        std::thread::sleep((started.elapsed() / 5).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

/// Polls until the condition holds. Panics after 30 scaled seconds.
#[track_caller]
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    wait_for(description, DEFAULT_TIMEOUT, || condition().then_some(()).ok_or("it never held"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_returns_the_first_value() {
        let mut calls = 0;
        let value = wait_for("the third call", DEFAULT_TIMEOUT, || {
            calls += 1;
            if calls == 3 { Ok(calls) } else { Err("too early") }
        });
        assert_eq!(value, 3);
    }

    #[test]
    #[should_panic(expected = "timed out waiting for a leader: no quorum")]
    fn a_timeout_shows_the_last_error() {
        wait_for("a leader", Duration::ZERO, || Err::<(), _>("no quorum"));
    }
}
