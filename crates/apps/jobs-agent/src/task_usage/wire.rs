//! Reports the tasks' look-ups, outside connections, database sessions and locks. All of it reads
//! files, so it must not run on an async worker thread.

use super::holders::{self, Sighting};
use super::{BATCH_AGE_MIN_MS, Entry, TASKS_MAX, TaskName, TaskUsage};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::PoisonError;
use synod_jobs::{Attempts, Hold, Job};
use synod_jobs_containers::{load_attempts, load_holds};

/// The environment variable that a job sets to `off` so that its calls and processes are not recorded.
const RECORDING_VARIABLE: &str = "SYNOD_RECORD_CALLS";
/// A batch task's holds are reported sooner than its other series, because a migration blocks at once.
const HOLDER_AGE_MIN_MS: u64 = 10_000;
/// Maximum distinct holds that a run names within the window. Each makes new series.
const NAMES_MAX: usize = 100;
const NAMES_WINDOW_MS: u64 = 3_600_000;
const OTHER: &str = "(other)";

/// The rows of each job and instance.
type ByTask<T> = Vec<(TaskName, Vec<T>)>;

pub(crate) fn is_recorded(job: &Job) -> bool {
    job.env.get(RECORDING_VARIABLE).is_none_or(|value| value != "off")
}

/// The state of one run between samples.
#[derive(Default, Debug)]
pub(super) struct Watch {
    /// The names of its processes at the last measurement, without the shim.
    pub processes: BTreeMap<i32, String>,
    first_seen_ms: BTreeMap<Sighting, u64>,
    named_ms: BTreeMap<(String, String), u64>,
    /// The subjects of the records that the last sample could not read.
    unreadable: BTreeMap<&'static str, io::ErrorKind>,
}

impl Watch {
    /// Returns the rows of a container's record, and notes whether it could be read.
    fn rows<T>(&mut self, subject: &'static str, read: Option<io::Result<Vec<T>>>) -> Vec<T> {
        self.unreadable.remove(subject);
        if let Some(Err(e)) = &read {
            self.unreadable.insert(subject, e.kind());
        }
        read.and_then(Result::ok).unwrap_or_default()
    }

    pub fn blind_spots(&self) -> Vec<String> {
        let all = self.unreadable.iter();
        all.map(|(subject, e)| format!("{subject}, whose record cannot be read ({e})")).collect()
    }

    /// Returns what the previous sample has seen too.
    fn lasting(&mut self, seen: Vec<Sighting>, now_ms: u64) -> Vec<Hold> {
        let earlier = std::mem::take(&mut self.first_seen_ms);
        let mut holds = Vec::new();
        for sighting in seen {
            let since_ms = earlier.get(&sighting).copied();
            self.first_seen_ms.insert(sighting.clone(), since_ms.unwrap_or(now_ms));
            let Sighting { kind, program: party, file: detail, .. } = sighting;
            holds.extend(since_ms.map(|since_ms| Hold { kind, party, detail, since_ms, count: 1 }));
        }
        Hold::summarize(holds)
    }

    fn limit_names(&mut self, mut holds: Vec<Hold>, is_local: bool, now_ms: u64) -> Vec<Hold> {
        self.named_ms.retain(|_, used_ms| now_ms.saturating_sub(*used_ms) < NAMES_WINDOW_MS);
        for hold in &mut holds {
            let name = (hold.party.clone(), hold.detail.clone());
            if self.named_ms.len() < NAMES_MAX || self.named_ms.contains_key(&name) {
                self.named_ms.insert(name, now_ms);
                continue;
            }
            hold.detail = OTHER.into();
            if is_local {
                hold.party = OTHER.into();
            }
        }
        Hold::summarize(holds)
    }
}

impl TaskUsage {
    /// Calls `read` with the bundle of each recorded run, except for batch tasks that began after `due_ms`.
    fn each_recorded<T>(
        &self,
        due_ms: u64,
        read: impl Fn(Option<&Path>, &mut Watch) -> Vec<T>,
    ) -> ByTask<T> {
        let due = |(name, entry): (&TaskName, &Entry)| {
            let is_due = !entry.is_batch || entry.since_ms <= due_ms;
            Some((name.clone(), entry.run.clone().filter(|_| is_due)?))
        };
        let runs: Vec<_> = self.lock().iter().filter_map(due).take(TASKS_MAX).collect();
        let mut found = Vec::new();
        for (name, run) in runs {
            let Some(watch) = &run.watch else { continue };
            let mut watch = watch.lock().unwrap_or_else(PoisonError::into_inner);
            found.push((name, read(run.bundle.as_deref(), &mut watch)));
        }
        found
    }

    /// Returns the outcomes of the containers' look-ups, outside connections and FastCGI calls.
    pub fn attempts(&self, now_ms: u64) -> ByTask<Attempts> {
        let due_ms = now_ms.saturating_sub(BATCH_AGE_MIN_MS);
        self.each_recorded(due_ms, |bundle, watch| {
            watch.rows("look-ups and outside connections", bundle.map(load_attempts))
        })
    }

    /// Returns what the containers keep open in other services.
    pub fn remote_holds(&self, now_ms: u64) -> ByTask<Hold> {
        self.each_recorded(now_ms.saturating_sub(HOLDER_AGE_MIN_MS), |bundle, watch| {
            let holds = watch.rows("database sessions", bundle.map(load_holds));
            watch.limit_names(holds, false, now_ms)
        })
    }

    /// Returns the file locks and local connections of the processes that the last sample has found.
    pub fn local_holds(&self, now_ms: u64) -> ByTask<Hold> {
        let locks = std::cell::LazyCell::new(holders::file_locks);
        self.each_recorded(now_ms, |bundle, watch| {
            let own = locks.iter().filter(|(pid, _)| watch.processes.contains_key(pid));
            let mut seen = holders::name_locks(own);
            seen.extend(bundle.into_iter().flat_map(|dir| holders::clients(&watch.processes, dir)));
            let holds = watch.lasting(seen, now_ms);
            watch.limit_names(holds, true, now_ms)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs::HoldKind;

    #[test]
    fn health_checks_connections_are_no_hold() {
        let mut watch = Watch::default();
        let mut sample = |ids: [u32; 2], now_ms| {
            let seen = ids.map(|id| Sighting {
                kind: HoldKind::Client,
                program: "psql".into(),
                file: String::new(),
                id,
            });
            watch.lasting(seen.into(), now_ms).pop().map(|hold| (hold.since_ms, hold.count))
        };
        assert_eq!([sample([1, 2], 0), sample([3, 4], 4)], [None, None]);
        assert_eq!([sample([4, 5], 8), sample([4, 5], 12)], [Some((4, 1)), Some((4, 2))]);
    }

    #[test]
    fn damaged_record_is_a_blind_spot_and_a_missing_one_is_not() {
        let mut watch = Watch::default();
        let dir = tempfile::tempdir().unwrap();
        for (text, count) in [(None, 0), (Some("[{"), 1), (Some("[]"), 0)] {
            if let Some(text) = text {
                std::fs::write(dir.path().join("holds.json"), text).unwrap();
            }
            watch.rows("sessions", Some(load_holds(dir.path())));
            assert_eq!(watch.blind_spots().len(), count);
        }
    }
}
