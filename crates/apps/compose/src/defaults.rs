//! The reservations of a service that sets none, and the defaults that deployed services keep.

use crate::Service;
use synod_jobs_records::{Job, JobSnapshot};

/// Docker reserves nothing, so these are about what an idle container uses. They set no limit.
const MEMORY: u64 = 32 << 20;
const CORES_MILLI: u64 = 10;
/// The defaults that a deployed service may have instead.
const EARLIER_MEMORY: u64 = 256 << 20;
const EARLIER_CORES_MILLI: u64 = 100;

/// The reservations that a file sets for a service.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Reservations {
    pub memory: Option<u64>,
    pub cores_milli: Option<u64>,
}

fn within_limit(memory: u64, job: &Job) -> u64 {
    memory.min(job.memory_max.unwrap_or(u64::MAX))
}

impl Reservations {
    /// Sets the reservations of a job that has its memory limit.
    pub fn apply(self, job: &mut Job) {
        job.memory = self.memory.unwrap_or(within_limit(MEMORY, job));
        job.cores_milli = self.cores_milli.unwrap_or(CORES_MILLI);
    }
}

impl Service {
    /// Spares a deployed service an update only for a changed default.
    pub(crate) fn keep_earlier_defaults(&mut self, view: &JobSnapshot) {
        let job = &mut self.job;
        let record = view.jobs.get(&job.name).map(|stored| &stored.record);
        let Some(record) = record.filter(|record| !record.stopped) else { return };
        let old = &record.job;
        if self.reservations.memory.is_none() && old.memory == within_limit(EARLIER_MEMORY, old) {
            job.memory = within_limit(old.memory.max(MEMORY), job);
        }
        if self.reservations.cores_milli.is_none() && old.cores_milli == EARLIER_CORES_MILLI {
            job.cores_milli = EARLIER_CORES_MILLI;
        }
    }
}
