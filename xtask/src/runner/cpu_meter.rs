//! Adds up the CPU time of a test's processes.
//!
//! The kernel credits a process's time only to a parent that waits for it. That leaves out servers
//! that detach, and those that die with their PID namespace, so the processes are sampled as well.
//! Such a process loses the time since its last sample.

use super::family::ProcessStat;
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Default)]
pub struct CpuMeter {
    /// The members at the last sample, by process ID.
    members: BTreeMap<i32, ProcessStat>,
    /// The time of the detached processes that have ended.
    ended: Duration,
    total: Duration,
}

impl CpuMeter {
    pub fn sample(&mut self, members: BTreeMap<i32, ProcessStat>) {
        for (pid, stat) in &self.members {
            let is_detached = !self.members.contains_key(&stat.parent);
            if is_detached && !members.contains_key(pid) {
                self.ended += stat.cpu;
            }
        }

        // The sum drops when a process ends and no member waits for it.
        let live: Duration = members.values().map(|stat| stat.cpu).sum();
        self.total = self.total.max(self.ended + live);
        self.members = members;
    }

    pub fn total(&self) -> Duration {
        self.total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each sample lists processes as their ID, their parent and their CPU seconds.
    fn total_of(samples: &[&[(i32, i32, u64)]]) -> u64 {
        let mut meter = CpuMeter::default();
        for sample in samples {
            let members = sample.iter().map(|&(pid, parent, seconds)| {
                (pid, ProcessStat { parent, cpu: Duration::from_secs(seconds) })
            });
            meter.sample(members.collect());
        }
        meter.total().as_secs()
    }

    #[test]
    fn awaited_child_counts_once() {
        assert_eq!(total_of(&[&[(10, 2, 1), (11, 10, 5)], &[(10, 2, 7)]]), 7);
    }

    #[test]
    fn detached_server_counts_after_its_end() {
        assert_eq!(total_of(&[&[(10, 2, 1), (11, 1, 5)], &[(10, 2, 2)], &[(10, 2, 3)]]), 8);
    }

    #[test]
    fn server_that_dies_with_its_namespace_counts() {
        assert_eq!(total_of(&[&[(10, 2, 1), (11, 10, 0), (12, 11, 9)], &[(10, 2, 1)]]), 10);
    }
}
