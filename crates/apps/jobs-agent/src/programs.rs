//! Finds the programs within a task that use its CPU and its memory, or that are stopped.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use synod_jobs::digest::{ProgramUsage, TaskDigest};

/// One measurement of a process.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Process {
    pub name: String,
    pub is_stopped: bool,
    pub cpu_us: u64,
    pub resident_bytes: u64,
    pub open_files: u64,
}

/// Compares the successive measurements of a run.
#[derive(Default, Debug)]
pub(crate) struct ProgramTracker {
    last_ms: Option<u64>,
    /// Each process's CPU time, and the time at which it was first seen stopped.
    processes: BTreeMap<i32, (u64, Option<u64>)>,
    programs: BTreeMap<String, ProgramUsage>,
    backlogs: [u32; 2],
}

impl ProgramTracker {
    pub fn observe(&mut self, processes: &BTreeMap<i32, Process>, backlog: u32, now_ms: u64) {
        let elapsed_ms = self.last_ms.replace(now_ms).map_or(0, |ms| now_ms.saturating_sub(ms));
        let known = std::mem::take(&mut self.processes);
        let earlier = std::mem::take(&mut self.programs);
        for (pid, process) in processes {
            let (cpu_us, stopped_at) = known.get(pid).copied().unwrap_or_default();
            let stopped_at = process.is_stopped.then_some(stopped_at.unwrap_or(now_ms));
            self.processes.insert(*pid, (process.cpu_us, stopped_at));
            let program = self.programs.entry(process.name.clone()).or_default();
            program.processes += 1;
            program.resident_bytes += process.resident_bytes;
            program.open_files = program.open_files.max(process.open_files);
            let stopped_ms = stopped_at.map_or(0, |ms| now_ms.saturating_sub(ms));
            program.stopped_ms = program.stopped_ms.max(stopped_ms);
            if elapsed_ms > 0 {
                let used_us = process.cpu_us.saturating_sub(cpu_us);
                program.cores += used_us as f64 / 1e3 / elapsed_ms as f64;
            }
        }
        for (name, program) in &mut self.programs {
            program.name.clone_from(name);
            // On a quiet site, many intervals have no request.
            let before = earlier.get(name).map_or(program.cores, |one| one.cores);
            program.cores = (program.cores + before) / 2.0;
        }
        self.backlogs = [self.backlogs[1], backlog];
    }

    /// Returns the programs that hold most of each resource, and the one that was stopped last.
    pub fn digest(&self, job: &str, instance: &str) -> TaskDigest {
        let all = || self.programs.values();
        let notable = [
            all().max_by(|a, b| a.cores.total_cmp(&b.cores)),
            all().max_by_key(|one| one.resident_bytes),
            all().filter(|one| one.open_files > 0).max_by_key(|one| one.open_files),
            all().max_by_key(|one| one.processes),
            all().filter(|one| one.stopped_ms > 0).max_by_key(|one| Reverse(one.stopped_ms)),
        ];
        let programs = all().filter(|one| notable.contains(&Some(*one))).cloned().collect();
        TaskDigest {
            job: job.into(),
            instance: instance.into(),
            programs,
            backlog: self.backlogs[0].min(self.backlogs[1]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_and_stopped_programs_are_reported_and_a_passing_backlog_is_not() {
        let mut tracker = ProgramTracker::default();
        for (second, backlog) in [(0, 0), (4, 9)] {
            let busy =
                Process { name: "gzip".into(), cpu_us: second * 1_000_000, ..Process::default() };
            let idle = Process { name: "init".into(), ..Process::default() };
            let stopped = Process {
                name: "php".into(),
                is_stopped: true,
                cpu_us: 7,
                resident_bytes: 9,
                open_files: 0,
            };
            tracker.observe(&[(1, busy), (2, idle), (3, stopped)].into(), backlog, second * 1_000);
        }
        let digest = tracker.digest("web", "0@n1");
        let rows = digest.programs.iter().map(|one| (&*one.name, one.cores, one.stopped_ms));
        assert_eq!(Vec::from_iter(rows), [("gzip", 0.5, 0), ("php", 0.0, 4_000)]);
        assert_eq!(digest.backlog, 0);
    }
}
