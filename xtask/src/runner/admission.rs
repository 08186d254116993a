//! Starts a cluster test only while the machine has CPU time and memory to spare.
//!
//! Most tests wait, so many can run at once. With a fixed number, though, a few busy ones starve
//! each other's servers until sessions expire and the tests fail.

use std::time::Duration;

/// The load averages lag by a minute, which is longer than most tests.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The rest is for the bursts of the tests that are running.
const BUSY_MAX: f64 = 0.7;
/// The weight of the latest sample. One quiet second between two bursts must not admit a test.
const SAMPLE_WEIGHT: f64 = 0.4;
const FREE_MEMORY_MIN_KIB: u64 = 3 << 20;
const NICE_FIELD: usize = 1;
const IDLE_FIELD: usize = 3;
const IO_WAIT_FIELD: usize = 4;

#[derive(Default)]
pub(super) struct Admission {
    /// The smoothed share of the CPU's time that is in use.
    busy: f64,
}

impl Admission {
    /// Waits until the machine has room for another test, or until `is_alone` holds.
    pub(super) fn wait(&mut self, is_alone: impl Fn() -> bool) {
        let read = |file| std::fs::read_to_string(file).unwrap_or_default();
        while !is_alone() {
            let (spare_before, total_before) = cpu_ticks(&read("/proc/stat"));
            std::thread::sleep(SAMPLE_INTERVAL);
            let (spare, total) = cpu_ticks(&read("/proc/stat"));

            let elapsed = total.saturating_sub(total_before).max(1);
            let busy = 1.0 - spare.saturating_sub(spare_before) as f64 / elapsed as f64;
            let has_memory = available_kib(&read("/proc/meminfo"))
                .is_none_or(|available| available >= FREE_MEMORY_MIN_KIB);
            if self.observe(busy) && has_memory {
                return;
            }
        }
    }

    /// Takes a sample of the CPU's use, and returns whether another test fits.
    fn observe(&mut self, busy: f64) -> bool {
        self.busy += SAMPLE_WEIGHT * (busy - self.busy);
        self.busy.max(busy) <= BUSY_MAX
    }
}

/// Parses the spare and the total ticks of all CPUs. Time at low priority is spare, because such
/// work yields to a test. The fields after the eighth repeat guests' time.
fn cpu_ticks(stat: &str) -> (u64, u64) {
    let ticks: Vec<u64> = stat.split_whitespace().skip(1).take(8).flat_map(str::parse).collect();
    let spare = [NICE_FIELD, IDLE_FIELD, IO_WAIT_FIELD];
    (spare.iter().filter_map(|&field| ticks.get(field)).sum(), ticks.iter().sum())
}

fn available_kib(meminfo: &str) -> Option<u64> {
    meminfo.split_once("MemAvailable:")?.1.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spare_and_total_ticks_are_parsed() {
        assert_eq!(cpu_ticks("cpu  10 1 5 70 4 0 2 8 3 0\ncpu0 1 1"), (75, 100));
        assert_eq!(cpu_ticks(""), (0, 0));
    }

    #[test]
    fn pause_between_bursts_admits_nothing() {
        let mut admission = Admission { busy: 1.0 };
        let admitted = [0.5, 1.0, 0.5, 0.5, 0.9].map(|busy| admission.observe(busy));
        assert_eq!(admitted, [false, false, false, true, false]);
    }
}
