//! The hold of a whole application, and the writes of jobs that go with a switch of volumes.
//!
//! **Invariant**: a job that gets a spec in this way has no version to which the scheduler could roll it back.

use crate::releases::DataReturn;
use crate::state::keys;
use crate::state::records::encode;
use crate::state::snapshot::HoldTable;
use crate::{Job, JobRecord, JobSnapshot, JobWrite, VolumeKey, VolumeSwitch};
use synod_facts::Change;

/// Begins the name of an application's hold. No volume's name has it.
pub const APPLICATION_HOLD: char = '~';

pub fn hold_of(application: &str) -> VolumeKey {
    (format!("{APPLICATION_HOLD}{application}"), 0)
}

impl VolumeSwitch {
    /// Also returns the jobs of an application to an earlier release.
    pub(crate) fn with_release(self, release: DataReturn) -> VolumeSwitch {
        VolumeSwitch { release: Some(Box::new(release)), ..self }
    }

    /// Adds the volumes of another switch, which may be on another node.
    pub fn join(mut self, other: VolumeSwitch) -> Result<VolumeSwitch, String> {
        self.replaced.extend(other.replaced);
        self.records.extend(other.records);
        self.emptied.extend(other.emptied);
        self.other_changes.extend(other.other_changes);
        self.check_size().map(|()| self)
    }
}

impl JobWrite {
    /// Adds the write that makes a service or a schedule start anew with a spec, without its release step.
    pub fn replace_spec(&mut self, view: &JobSnapshot, spec: &Job, now_ms: u64) -> JobRecord {
        let live = view.record(&spec.name);
        let mut record = JobRecord::from_submission(spec, live, now_ms);
        record.stopped = live.is_some_and(|live| live.stopped);
        record.rollout.release = None;
        record.rollout.port_nodes = view.port_nodes(spec);

        self.changes.push(Change::DeleteAll(keys::tasks(&spec.name)));
        self.put_job(view, &record);
        record
    }

    pub(crate) fn put_job(&mut self, view: &JobSnapshot, record: &JobRecord) {
        let name = &record.job.name;
        self.require(keys::job(name), view.jobs.get(name));
        self.changes.push(Change::Put(keys::job(name), encode(record), 0));
    }
}

pub fn is_application_held(volume_holds: &HoldTable, job: &Job) -> bool {
    !volume_holds.is_empty()
        && volume_holds.contains_key(&hold_of(job.application_name()))
        && !job.is_temporary()
}
