//! The databases that archive their WAL, and the copies that a restore starts beside them.

use crate::{Job, JobSnapshot, RunEnd, VolumeRecord};
use synod_kv_coordination::MOMENT_COPY_COMMAND;

/// The script of `deploy/postgres.yaml` that archives and replays.
pub const WAL_ARCHIVE_SCRIPT: &str = "/etc/patroni/pgbackrest.py";
/// The variable of that file that has `POSTGRES_ARCHIVE_DAYS`.
const DAYS_VARIABLE: &str = "ARCHIVE_DAYS";
/// The most days that pgBackRest accepts.
const DAYS_MAX: u32 = 9_999_999;
/// The exit code of that file's containers while their data is not replayed, and so has had no client.
const REPLAY_FAILED: i32 = 65;

impl VolumeRecord {
    /// Returns the fallback, if a run that ended in this way and at this time calls for it.
    pub fn fallback_after(&self, end: &RunEnd, at_ms: u64) -> Option<(u32, u64)> {
        let has_failed = matches!(end, RunEnd::Exited { code: REPLAY_FAILED });
        self.fallback.filter(|_| has_failed && self.is_unconfirmed && at_ms > self.created_ms)
    }
}

impl Job {
    /// Returns whether this is a database that can be restored from a WAL archive.
    pub fn archives_wal(&self) -> bool {
        let mut mounts = self.isolation.iter().flat_map(|own| &own.container.mounts);
        self.uses_etcd() && mounts.any(|mount| mount.path == WAL_ARCHIVE_SCRIPT)
    }

    /// Returns how many days back a restore from the WAL archive must reach, if the spec says.
    pub fn archive_days(&self) -> Result<Option<u32>, String> {
        let Some(text) = self.env.get(DAYS_VARIABLE) else { return Ok(None) };
        match text.trim().parse::<u32>() {
            Ok(days @ 1..=DAYS_MAX) => Ok(Some(days)),
            _ => Err(format!(
                "POSTGRES_ARCHIVE_DAYS is {text:?}: set it to a whole number of days, such as 7"
            )),
        }
    }

    /// Returns whether this is a database's copy at a past moment.
    pub fn is_moment_copy(&self) -> bool {
        self.command == MOMENT_COPY_COMMAND
    }

    /// Returns whether the job is a copy or a trial. Such a job is in no release and no backup.
    pub fn is_temporary(&self) -> bool {
        self.is_moment_copy() || self.has_trial_variable()
    }
}

/// Returns whether only a [copy](Job::is_moment_copy) mounts a volume. If another service has taken the
/// volume over, its data is there to stay.
pub fn is_moment_copy_volume(view: &JobSnapshot, name: &str) -> bool {
    let jobs = view.jobs.values().map(|stored| &stored.record.job);
    let users = jobs.filter(|job| job.volumes.iter().any(|mount| mount.name == name));

    match Vec::from_iter(users)[..] {
        [job] => job.is_moment_copy() && view.check_jobs_readable(job.application_name()).is_ok(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failed_replay_of_this_directory_calls_for_the_fallback() {
        let fallback = Some((2, 5));
        let after = |code, at_ms, is_unconfirmed| {
            let seed = VolumeRecord {
                created_ms: 10,
                is_unconfirmed,
                fallback,
                ..VolumeRecord::default()
            };
            seed.fallback_after(&RunEnd::Exited { code }, at_ms)
        };
        assert_eq!(after(REPLAY_FAILED, 11, true), fallback);
        assert_eq!(after(1, 11, true), None);
        assert_eq!(after(REPLAY_FAILED, 9, true), None);
        assert_eq!(after(REPLAY_FAILED, 11, false), None);
    }

    #[test]
    fn archive_days_are_a_positive_number() {
        let days = |text: &str| {
            let env = [(DAYS_VARIABLE.to_owned(), text.to_owned())].into();
            Job { env, ..Job::default() }.archive_days().ok()
        };

        assert_eq!(Job::default().archive_days(), Ok(None));
        assert_eq!(days(" 14"), Some(Some(14)));
        assert_eq!(["", "7d", "1.5", "-1", "0", "10000000"].map(days), [None; 6]);
    }
}
