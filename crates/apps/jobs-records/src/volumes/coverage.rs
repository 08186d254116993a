//! Which data a job wants backed up, and which backup counts for it.
//!
//! **Invariant**: a copy counts only for the data that it was made of, and not for a later namesake.

use crate::{Job, JobRecord, JobSnapshot, VolumeRecord};
use core::time::Duration;
use std::collections::BTreeMap;
use std::path::Path;
use synod_oci::MountSource;

/// The machine's paths that a reboot empties, or that only describe the machine.
const VOLATILE_PATHS: [&str; 8] = [
    "/dev",
    "/proc",
    "/sys",
    "/run",
    "/var/run",
    "/lib/modules",
    "/etc/localtime",
    "/etc/timezone",
];
/// The variable in a job's environment that lists the volumes and host paths that need no backup, by
/// their source or their mount path.
pub const EXCLUDE_VARIABLE: &str = "SYNOD_BACKUP_EXCLUDE";
/// The variable with the seconds for which a copy of its volumes may pause a job.
const PAUSE_VARIABLE: &str = "SYNOD_BACKUP_PAUSE_S";
/// The copies of all other applications wait meanwhile.
const PAUSE_SECONDS_MAX: u64 = 600;

impl VolumeRecord {
    /// Returns whether a backup that began at this time, and has a volume of this name, has this one.
    pub fn is_in_backup_of(&self, began_ms: u64) -> bool {
        // A dump is loaded into a new directory, which is younger than its backup.
        began_ms >= self.data_id() || !self.loaded_from.is_empty()
    }
}

impl Job {
    /// Returns the pause to which the job's owner has agreed. A primary would lose its role in it.
    pub fn permitted_pause(&self) -> Option<Duration> {
        let seconds: u64 = self.command_in(PAUSE_VARIABLE)?.parse().ok()?;
        self.primary_check().is_none().then(|| Duration::from_secs(seconds.min(PAUSE_SECONDS_MAX)))
    }

    /// Returns whether the job declines backups of a volume, or of a host path.
    pub fn excludes_from_backups(&self, source: &str) -> bool {
        let volumes = self.volumes.iter().map(|mount| (mount.name.as_str(), mount.path.as_str()));
        let mut mounts = volumes.chain(self.host_data()).filter(|(own, _)| *own == source);
        mounts.any(|(_, path)| self.lists_mount(EXCLUDE_VARIABLE, source, path))
    }

    /// Lists the host paths in which the job can keep data, each with its mount path.
    pub fn host_data(&self) -> impl Iterator<Item = (&str, &str)> {
        let mounts = self.isolation.iter().flat_map(|isolation| &isolation.container.mounts);
        mounts.filter_map(|mount| {
            let MountSource::Host(source) = &mount.source else { return None };
            let path = Path::new(source);
            let is_volatile = VOLATILE_PATHS.iter().any(|dir| path.starts_with(dir))
                || path.extension().is_some_and(|extension| extension == "sock");

            (!mount.read_only && !is_volatile).then_some((source.as_str(), mount.path.as_str()))
        })
    }
}

/// How backups treat a host path. Of several jobs that mount it, the greatest decides.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum HostStanding {
    /// Only a stopped service has a dump command for it, whose last dump retention must keep.
    Stopped,
    Undumped,
    Excluded,
    Dumped,
}

/// A machine's directory that jobs write to, and the job that decides about its backups.
pub struct HostData<'a> {
    pub node: &'a str,
    pub path: &'a str,
    pub job: &'a Job,
    pub standing: HostStanding,
    pub mount_path: &'a str,
    pub submitted_ms: u64,
}

pub fn host_data(view: &JobSnapshot) -> Vec<HostData<'_>> {
    let mut all = BTreeMap::<_, HostData<'_>>::new();
    let records = view.jobs.values().map(|stored| &stored.record);

    for record in records.filter(|record| record.job.uses_host()) {
        let JobRecord { job, submitted_ms, .. } = record;
        let node = job.named_node().unwrap_or("each node");
        let dumped = job.dump_scope().host_paths;

        for (path, mount_path) in job.host_data() {
            let standing = match dumped.contains(path) {
                true if record.stopped => HostStanding::Stopped,
                true => HostStanding::Dumped,
                false if view.has_ended(record) => continue,
                false if job.excludes_from_backups(path) => HostStanding::Excluded,
                false => HostStanding::Undumped,
            };
            if all.get(&(node, path)).is_none_or(|other| other.standing < standing) {
                let submitted_ms = *submitted_ms;
                let data = HostData { node, path, job, standing, mount_path, submitted_ms };
                all.insert((node, path), data);
            }
        }
    }
    all.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_counts_for_the_data_that_it_was_made_of() {
        let record = |origin_ms, loaded_from: &str| VolumeRecord {
            created_ms: 90,
            origin_ms,
            loaded_from: loaded_from.into(),
            ..VolumeRecord::default()
        };
        assert!(!record(0, "").is_in_backup_of(50), "a namesake");
        assert!(record(10, "").is_in_backup_of(50), "a move, or a rollback with data");
        assert!(!record(60, "").is_in_backup_of(50), "a namesake that was moved");
        assert!(record(0, "id").is_in_backup_of(50), "a loaded dump");
    }
}
