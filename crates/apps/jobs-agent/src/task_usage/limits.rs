//! Finds the limits that a run or a volume has reached.

use super::holders::read;
use crate::cgroups::CPU_PERIOD_US;
use crate::process_stats::Reading;
use rustix::fs::{StatVfsMountFlags, statvfs};
use std::mem::discriminant;
use std::path::{Path, PathBuf};
use synod_jobs::digest::ReachedLimit;

/// A program that fails at a limit frees a little, so samples seldom show all of it in use.
const REACHED_PERCENT: u64 = 90;
const RETENTION_MS: u64 = 30_000;
/// The share of the scheduler's periods in which a run must have used up its quota.
const THROTTLED_PERCENT: u64 = 33;
const FREE_BYTES_MIN: u64 = 1 << 20;

fn first_number(text: &str) -> Option<u64> {
    text.split_whitespace().next()?.parse().ok()
}

fn is_reached(used: u64, limit: u64) -> bool {
    limit > 0 && used.saturating_mul(100) / limit >= REACHED_PERCENT
}

fn open_files(reading: &Reading) -> Option<ReachedLimit> {
    let (used, pid) = reading.most_open_files;
    let program = reading.processes.get(&pid)?.name.clone();
    let limit = reading.open_files_limit?;
    is_reached(used, limit).then_some(ReachedLimit::OpenFiles { program, used, limit })
}

/// The limits that a run has reached lately.
#[derive(Default, Debug)]
pub(super) struct LimitTracker {
    /// The time and the throttled periods of the last reading.
    last: Option<(u64, u64)>,
    reached: Vec<(u64, ReachedLimit)>,
}

impl LimitTracker {
    pub fn observe(&mut self, reading: &Reading, cgroup: &[PathBuf], memory: u64, now_ms: u64) {
        let setting =
            |name: &str| cgroup.iter().rev().find_map(|dir| first_number(&read(dir.join(name))));
        let mut found = Vec::from_iter(open_files(reading));
        if let Some(limit) = reading.pids_limit.filter(|max| is_reached(reading.pids_used, *max)) {
            found.push(ReachedLimit::Processes { used: reading.pids_used, limit });
        }
        if is_reached(reading.memory_bytes, memory) {
            found.push(ReachedLimit::Memory { used: reading.memory_bytes, limit: memory });
        }
        if let Some((last_ms, periods)) = self.last.replace((now_ms, reading.throttled_periods)) {
            let held_ms = reading.throttled_periods.saturating_sub(periods) * CPU_PERIOD_US / 1_000;
            if held_ms * 100 > now_ms.saturating_sub(last_ms) * THROTTLED_PERCENT
                && let Some(quota_us) = setting("cpu.max").or_else(|| setting("cpu.cfs_quota_us"))
            {
                found.push(ReachedLimit::Cpu { millicores: quota_us * 1_000 / CPU_PERIOD_US });
            }
        }
        self.reached.retain(|(at_ms, old)| {
            now_ms < at_ms + RETENTION_MS
                && found.iter().all(|new| discriminant(new) != discriminant(old))
        });
        self.reached.extend(found.into_iter().map(|limit| (now_ms, limit)));
    }

    pub fn reached(&self) -> Vec<ReachedLimit> {
        self.reached.iter().map(|(_, limit)| limit.clone()).collect()
    }
}

/// Returns why the file system of a volume takes no more writes.
pub(super) fn of_volume(name: &str, dir: &Path) -> Option<ReachedLimit> {
    let disk = statvfs(dir).ok()?;
    let volume = name.to_owned();
    if disk.f_flag.contains(StatVfsMountFlags::RDONLY) {
        Some(ReachedLimit::ReadOnly { volume })
    } else if disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN {
        Some(ReachedLimit::Space { volume, limit: disk.f_blocks.saturating_mul(disk.f_frsize) })
    } else {
        let limit = disk.f_files;
        (limit > 0 && disk.f_favail == 0).then_some(ReachedLimit::Inodes { volume, limit })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_of_a_cgroup_are_reported_once_and_for_a_while() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        write("cpu.max", "50000 100000\n");
        let mut tracker = LimitTracker::default();
        let mut observe = |now_ms: u64, used: u64, throttled_periods: u64| {
            let reading = Reading {
                throttled_periods,
                memory_bytes: used,
                pids_used: used,
                pids_limit: Some(20),
                ..Reading::default()
            };
            tracker.observe(&reading, &[dir.path().into()], 21, now_ms);
            tracker.reached()
        };
        assert!(observe(0, 5, 900).is_empty() && observe(4_000, 5, 902).is_empty());
        let all = [
            ReachedLimit::Processes { used: 20, limit: 20 },
            ReachedLimit::Memory { used: 20, limit: 21 },
            ReachedLimit::Cpu { millicores: 500 },
        ];
        for (now_ms, used, periods) in [(8_000, 20, 940), (12_000, 20, 980), (16_000, 5, 980)] {
            assert_eq!(observe(now_ms, used, periods), all);
        }
        assert!(observe(60_000, 5, 980).is_empty());
    }

    #[test]
    fn open_files_are_compared_with_the_limit_of_their_process() {
        let pid = std::process::id() as i32;
        let is_found = |used: u64| {
            let processes = [(pid, crate::programs::Process::default())].into();
            let reading = Reading {
                most_open_files: (used, pid),
                open_files_limit: Some(1_024),
                processes,
                ..Reading::default()
            };
            open_files(&reading).is_some()
        };
        assert_eq!([3, 1_000].map(is_found), [false, true]);
    }
}
