//! Records that exist but cannot be decoded, because a newer version or a manual edit wrote them.
//!
//! **Invariant**: such a record is not absent. Nothing overwrites it, and the jobs that depend on it
//! are *frozen*: their tasks are neither stopped nor placed. All other jobs go on.

use crate::state::keys::{self, Key, job_of};
use crate::state::records::encode;
use crate::{
    DEFAULT_APPLICATION, Job, JobChange, JobSnapshot, JobWrite, VolumeRecord, is_named_after,
};
use synod_facts::{Change, Condition, Entry};

/// A server accepts 128 changes.
const STRAY_VOLUMES_MAX: usize = 120;

fn volume_of(key: &Key) -> Option<&str> {
    match key {
        Key::Volume(name, _) | Key::VolumeHold(name, _) => Some(name),
        _ => None,
    }
}

impl JobSnapshot {
    /// Notes whether the value that was just applied to a key could be decoded.
    pub(super) fn note_readability(&mut self, key: Key, entry: Option<&Entry>) {
        let (stored_key, is_decoded) = match key {
            Key::Job(name) => (keys::job(&name), self.jobs.contains_key(&name)),
            Key::Task(job, n) => (keys::task(&job, n), self.tasks.contains_key(&(job, n))),
            Key::Grant(node, job, n) => {
                (keys::grant(&node, &job, n), self.grants.contains_key(&(node, job, n)))
            }
            Key::Application(name) => {
                (keys::application(&name), self.applications.contains_key(&name))
            }
            Key::Target(name) => (keys::target(&name), self.targets.contains_key(&name)),
            Key::Volume(name, n) => (keys::volume(&name, n), self.volumes.contains_key(&(name, n))),
            Key::VolumeHold(name, n) => {
                (keys::volume_hold(&name, n), self.volume_holds.contains_key(&(name, n)))
            }
            Key::PendingLoad(name, n) => {
                (keys::pending_load(&name, n), self.pending_loads.contains_key(&(name, n)))
            }
            Key::Standby(id) => (keys::standby(id), self.standbys.contains_key(&id)),
            _ => return,
        };
        match entry.filter(|_| !is_decoded) {
            Some(entry) => self.unreadable.insert(stored_key, entry.modified),
            None => self.unreadable.remove(&stored_key),
        };
    }

    fn check_records(&self, is_needed: impl Fn(&Key) -> bool) -> Result<(), String> {
        let mut all = self.unreadable.keys();
        match all.find(|key| keys::parse(key.as_bytes()).is_some_and(|key| is_needed(&key))) {
            Some(key) => Err(format!(
                "the record {key:?} cannot be read: it is damaged, or a newer version wrote it. An administrator finds the remedy with `synod explain`"
            )),
            None => Ok(()),
        }
    }

    /// Fails if the record of a job, or of one of its tasks or grants, cannot be read.
    pub fn check_job_readable(&self, name: &str) -> Result<(), String> {
        self.check_records(|key| job_of(key) == Some(name))
    }

    /// Fails if an application's record cannot be read.
    pub fn check_application_readable(&self, name: &str) -> Result<(), String> {
        self.check_records(|key| matches!(key, Key::Application(other) if other == name))
    }

    /// Fails if the progress of an application's releases cannot be read.
    pub fn check_target_readable(&self, name: &str) -> Result<(), String> {
        self.check_records(|key| matches!(key, Key::Target(other) if other == name))
    }

    /// Fails if a job that cannot be read may belong to an application. Only its name can tell.
    pub fn check_jobs_readable(&self, application: &str) -> Result<(), String> {
        let may_belong = |job: &str| match crate::lone_service(application) {
            Some(service) => job == service,
            None => application == DEFAULT_APPLICATION || is_named_after(application, job),
        };
        self.check_records(|key| matches!(key, Key::Job(job) if may_belong(job)))
    }

    /// Fails if the record of any volume cannot be read.
    pub fn check_all_volumes_readable(&self) -> Result<(), String> {
        self.check_records(|key| matches!(key, Key::Volume(..)))
    }

    fn check_volumes_readable(&self, job: &Job) -> Result<(), String> {
        self.check_records(|key| {
            volume_of(key).is_some_and(|name| job.colocated_keys(0).any(|own| own.0 == name))
        })
    }

    /// Returns whether the scheduler must leave a job as it is.
    pub fn is_frozen(&self, name: &str) -> bool {
        if self.unreadable.is_empty() {
            return false;
        }
        let active = self.jobs.get(name).filter(|stored| !stored.record.stopped);
        self.check_job_readable(name).is_err()
            || active.is_some_and(|stored| self.check_volumes_readable(&stored.record.job).is_err())
    }

    /// Returns whether the scheduler must not write or delete a key.
    pub(crate) fn is_key_frozen(&self, key: &str) -> bool {
        if self.unreadable.is_empty() {
            return false;
        }
        let parsed = keys::parse(key.as_bytes());
        self.unreadable.contains_key(key)
            || parsed.as_ref().and_then(job_of).is_some_and(|job| self.is_frozen(job))
    }

    /// Fails if a change depends on a record that cannot be read.
    pub(super) fn check_change_readable(&self, change: &JobChange) -> Result<(), String> {
        let name = change.name();
        match change {
            JobChange::Submit { job, .. } | JobChange::Deploy { job, .. } => {
                self.check_job_readable(name)?;
                self.check_volumes_readable(job)
            }
            JobChange::Revert { .. } | JobChange::RestartInstance { .. } => {
                self.check_job_readable(name)?;
                let stored = self.jobs.get(name);
                stored.map_or(Ok(()), |stored| self.check_volumes_readable(&stored.record.job))
            }
            JobChange::Stop { .. } => self.check_job_readable(name),
            JobChange::RemoveVolume { .. } | JobChange::AdoptVolume { .. } => {
                self.check_records(|key| volume_of(key) == Some(name))?;
                let mut instances = self.volumes.iter().filter(|(key, _)| key.0 == name);
                instances.try_for_each(|(_, stored)| {
                    self.check_jobs_readable(stored.record.application_name())
                })
            }
            JobChange::CancelLoad { .. } => {
                self.check_records(|key| matches!(key, Key::PendingLoad(other, _) if other == name))
            }
            // The volume may be on that node.
            JobChange::Drain { drain: Some(drain), .. } if !drain.leave_volumes => {
                self.check_all_volumes_readable()
            }
            JobChange::SetApplication { .. } => self.check_application_readable(name),
            _ => Ok(()),
        }
    }

    /// Builds the write that deletes a record, unless the record is absent or can be read.
    pub fn discard_unreadable(&self, key: &str) -> Option<JobWrite> {
        let conditions = vec![Condition::Modified(key.to_owned(), *self.unreadable.get(key)?)];
        let changes = vec![Change::Delete(key.to_owned())];
        let mut write = JobWrite { conditions, changes, record: None };

        match keys::parse(key.as_bytes())? {
            Key::Job(job) => write.changes.push(Change::DeleteAll(keys::tasks(&job))),
            // A task without a record is placed again, and must not run twice.
            Key::Task(job, number) => {
                let placed = self.grants.keys().filter(|grant| grant.1 == job && grant.2 == number);
                for (node, ..) in placed {
                    write.changes.push(Change::Delete(keys::grant(node, &job, number)));
                    self.presume_stray(node, &job, &mut write);
                }
            }
            Key::Grant(node, job, _) => self.presume_stray(&node, &job, &mut write),
            _ => {}
        }

        Some(write)
    }

    /// Notes on its volumes that a run may outlive its grant. A node that is cut off neither stops the run
    /// nor reports it. The offer is no place for this, because the agent overwrites that.
    fn presume_stray(&self, node: &str, job: &str, write: &mut JobWrite) {
        let Some(offer) = self.offers.get(node) else { return };

        let record = self.record(job);
        let previous = record.and_then(|record| record.rollout.previous.as_ref());
        let may_mount = |name: &str| {
            record.is_none_or(|record| record.job.mounts(name))
                || previous.is_some_and(|version| version.job.mounts(name))
        };
        let volumes = self
            .volumes
            .iter()
            .filter(|(key, stored)| stored.record.node == node && may_mount(&key.0));

        for ((name, number), stored) in volumes.take(STRAY_VOLUMES_MAX) {
            let record =
                VolumeRecord { stray_session: Some(offer.session), ..stored.record.clone() };
            write.require(keys::volume(name, *number), Some(stored));
            write.changes.push(Change::Put(keys::volume(name, *number), encode(&record), 0));
        }
    }
}
