//! Protects data from an update's deadline and from its automatic rollback.
//!
//! Synod cannot see whether a program migrates its data, so it assumes that new code does.
//!
//! **Invariants**
//! - No deadline ends a start that may be migrating.
//! - Older code starts on data that newer code may have migrated only at a user's request.

use crate::{Job, JobRecord, JobSnapshot, Rollout, TaskState};
use serde::{Deserialize, Serialize};

/// How an update spares data. The later variant includes the earlier one.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Caution {
    /// An instance that runs has unlimited time to become healthy.
    Wait,
    /// The version is not rolled back if it fails.
    Keep,
}

impl Caution {
    /// Returns what the service's own data requires of an update from `old` to `new`.
    pub(crate) fn of_update(old: &Job, new: &Job) -> Option<Caution> {
        let is_inherited = |store: &str| old.written_stores().any(|other| other == store);
        if !new.has_code_of(old) {
            // After a start-first update has failed, the old instances still run.
            let follows_migration = new.stop_first && !new.release_command.is_empty();
            let may_migrate = follows_migration || new.written_stores().any(is_inherited);
            if may_migrate {
                return Some(Caution::Keep);
            }
        }

        // A variable can start long work too, but the same code can read its result.
        (new.writes_data() && !new.has_program_of(old)).then_some(Caution::Wait)
    }
}

impl Job {
    /// Returns the volumes and host paths that it can write to.
    fn written_stores(&self) -> impl Iterator<Item = &str> {
        // No release migrates a configuration file, and one that breaks it should be rolled back.
        let volumes = self.volumes.iter().filter(|volume| {
            let mount = self.mount_at(&volume.path);
            !mount.is_some_and(|mount| mount.read_only || mount.is_configuration_file())
        });
        volumes.map(|mount| mount.name.as_str()).chain(self.written_host_paths())
    }

    /// Returns whether it can write to a volume or a host path.
    pub fn writes_data(&self) -> bool {
        self.written_stores().next().is_some()
    }

    /// Returns the fingerprints of its uploaded files, any of which may be a script.
    fn uploaded_files(&self) -> Vec<String> {
        let mounts = self.isolation.iter().flat_map(|isolation| &isolation.container.mounts);
        let mounted = mounts.filter_map(|mount| Some(mount.content()?.fingerprint.clone()));
        mounted.chain(self.upload.iter().map(|content| content.fingerprint.clone())).collect()
    }

    /// Returns whether both have the same image, command and uploaded files.
    pub fn has_code_of(&self, other: &Job) -> bool {
        let entrypoint = |job: &Job| job.isolation.as_ref()?.container.entrypoint.clone();
        self.image == other.image
            && self.command == other.command
            && entrypoint(self) == entrypoint(other)
            && self.uploaded_files() == other.uploaded_files()
    }

    /// Returns whether both run the same code with the same variables.
    pub fn has_program_of(&self, other: &Job) -> bool {
        self.has_code_of(other) && self.env == other.env && self.env_from == other.env_from
    }
}

impl Rollout {
    /// Returns whether a failure leaves this version in place, although there is an earlier one.
    pub fn is_kept(&self) -> bool {
        self.caution == Some(Caution::Keep) && self.previous.is_some() && self.release.is_none()
    }

    /// Returns whether the scheduler returns to the previous version if this one fails.
    pub fn rolls_back(&self) -> bool {
        self.previous.is_some() && !self.is_kept()
    }
}

impl JobSnapshot {
    /// Returns an instance of a new version that runs, is not healthy yet, and may be migrating data.
    pub fn migrating_instance(&self, record: &JobRecord) -> Option<u32> {
        let JobRecord { job, rollout, .. } = record;
        // The first version after a stop may find the data of an older one.
        let is_first = rollout.previous.is_none() && !rollout.is_rollback();
        let may_migrate = rollout.caution.is_some() || is_first && job.writes_data();
        if record.stopped || !rollout.in_progress || !may_migrate {
            return None;
        }

        (0..=job.count).find(|number| {
            let is_starting = self.task(&job.name, *number).is_some_and(|task| {
                matches!(task.state, TaskState::Running { .. }) && task.healthy_ms.is_none()
            });
            is_starting && self.version_of(&job.name, *number) == Some(rollout.version)
        })
    }

    /// Returns whether deploying a service's spec again restarts it, since the cause of its failure
    /// may have been external.
    pub fn needs_retry(&self, record: &JobRecord, now_ms: u64) -> bool {
        self.failure(record, now_ms).is_some() && self.migrating_instance(record).is_none()
    }
}
