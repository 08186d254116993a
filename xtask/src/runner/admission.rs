//! Starts a cluster test only while the machine has CPU time to spare.
//!
//! Some tests mostly wait, and others run several JVMs. With a fixed number at once, a few busy
//! ones starve each other's servers until sessions expire and the tests fail.

use std::time::Duration;

/// The load averages lag by a minute, which is longer than most tests.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const IDLE_PERCENT_MIN: u64 = 5;
const NICE_FIELD: usize = 1;
const IDLE_FIELD: usize = 3;

/// Waits until the CPU is partly idle, or until `is_alone` holds.
pub(super) fn wait_for_spare_cpu(is_alone: impl Fn() -> bool) {
    let read = || cpu_ticks(&std::fs::read_to_string("/proc/stat").unwrap_or_default());
    while !is_alone() {
        let (idle_before, total_before) = read();
        std::thread::sleep(SAMPLE_INTERVAL);
        let (idle, total) = read();
        let elapsed = total.saturating_sub(total_before);
        if 100 * idle.saturating_sub(idle_before) >= IDLE_PERCENT_MIN * elapsed {
            return;
        }
    }
}

/// Parses the spare and the total ticks of all CPUs. Time at low priority is spare, because such
/// work yields to a test. The fields after the eighth repeat guests' time.
fn cpu_ticks(stat: &str) -> (u64, u64) {
    let ticks: Vec<u64> = stat.split_whitespace().skip(1).take(8).flat_map(str::parse).collect();
    let spare = [NICE_FIELD, IDLE_FIELD].iter().filter_map(|&field| ticks.get(field)).sum();
    (spare, ticks.iter().sum())
}

#[cfg(test)]
mod tests {
    #[test]
    fn spare_and_total_ticks_are_parsed() {
        assert_eq!(super::cpu_ticks("cpu  10 1 5 70 4 0 2 8 3 0\ncpu0 1 1"), (71, 100));
        assert_eq!(super::cpu_ticks(""), (0, 0));
    }
}
