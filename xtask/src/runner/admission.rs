//! Starts a cluster test only while the machine has CPU time to spare.
//!
//! Some tests mostly wait, and others run several JVMs. With a fixed number at once, a few busy
//! ones starve each other's servers until sessions expire and the tests fail.

use std::time::Duration;

const SAMPLES: u32 = 20;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(25);

/// Waits until no more threads want to run than there are `cores`, or until `is_alone` holds.
pub(super) fn wait_for_spare_cpu(cores: usize, is_alone: impl Fn() -> bool) {
    let sample = |_| {
        std::thread::sleep(SAMPLE_INTERVAL);
        runnable_threads(&std::fs::read_to_string("/proc/loadavg").unwrap_or_default())
    };
    while !is_alone() && (0..SAMPLES).map(sample).sum::<usize>() > cores * SAMPLES as usize {}
}

/// Parses the number of runnable threads, without the reader itself. The load averages lag by a
/// minute, which is longer than most tests.
fn runnable_threads(loadavg: &str) -> usize {
    let running = loadavg.split([' ', '/']).nth(3).and_then(|count| count.parse::<usize>().ok());
    running.unwrap_or(0).saturating_sub(1)
}

#[cfg(test)]
mod tests {
    #[test]
    fn runnable_threads_exclude_the_reader() {
        assert_eq!(super::runnable_threads("22.67 17.05 14.35 9/122 4560\n"), 8);
        assert_eq!(super::runnable_threads(""), 0);
    }
}
