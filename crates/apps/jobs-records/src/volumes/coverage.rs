//! Finds the data that needs a backup, and has none.
//!
//! **Invariant**: a copy counts only for the data that it was made of, and not for a later namesake.

use crate::state::keys;
use crate::volumes::replicas::database_with;
use crate::volumes::wal_archive::is_moment_copy_volume;
use crate::{Job, JobRecord, JobSnapshot, VolumeCopies, VolumeKey, VolumeRecord};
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

/// Returns the start of the last backup that has a volume's data.
pub fn last_backup_ms(view: &JobSnapshot, copies: &VolumeCopies, key: &VolumeKey) -> Option<u64> {
    let own = |key: &VolumeKey| {
        let began_ms = *copies.get(&keys::label(key))?;
        view.volumes.get(key)?.record.is_in_backup_of(began_ms).then_some(began_ms)
    };

    // One replica's copy restores the whole database.
    own(key).or_else(|| {
        database_with(&view.jobs, &key.0)?.replica_keys().filter_map(|key| own(&key)).max()
    })
}

/// Returns a job that keeps a volume out of backups. A stopped one has no say over a volume that is in use.
pub fn job_excluding<'a>(view: &'a JobSnapshot, key: &VolumeKey) -> Option<&'a Job> {
    let is_unused = view.volume_users(key).is_empty();
    let jobs = view.jobs.values().filter(|stored| is_unused || !stored.record.stopped);
    jobs.map(|stored| &stored.record.job).find(|job| job.excludes_from_backups(&key.0))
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
    mount_path: &'a str,
    submitted_ms: u64,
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

/// A volume or a host path that needs a backup, and is in none.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UncopiedData {
    /// `NAME/NUMBER`, or the absolute path.
    pub name: String,
    pub application: String,
    /// A job that writes to it, and the entry that would exclude it there.
    pub writer: Option<(String, String)>,
    /// Since when a backup could have copied it, in Unix ms. `None` for a host path without a dump.
    pub since_ms: Option<u64>,
}

fn uncopied_volume(
    view: &JobSnapshot,
    key: &VolumeKey,
    record: &VolumeRecord,
) -> Option<UncopiedData> {
    let is_empty = !record.initialized || record.removing;
    if is_empty || job_excluding(view, key).is_some() || is_moment_copy_volume(view, &key.0) {
        return None;
    }

    let mut records = Vec::from_iter(view.jobs.values().map(|stored| &stored.record));
    records.sort_by_key(|record| record.stopped);
    let mounts = records.iter().flat_map(|JobRecord { job, .. }| {
        job.volumes.iter().filter(|mount| mount.name == key.0).map(move |mount| (job, mount))
    });
    let writer = mounts.clone().find(|(job, mount)| !job.is_read_only(mount));
    if writer.is_none() && mounts.count() > 0 {
        return None;
    }

    Some(UncopiedData {
        name: keys::label(key),
        application: record.application_name().to_owned(),
        writer: writer.map(|(job, mount)| {
            let entry = if mount.path.is_empty() { &mount.name } else { &mount.path };
            (job.name.clone(), entry.clone())
        }),
        since_ms: Some(record.data_id()),
    })
}

/// Lists the data that is in no backup, unless its jobs have declined backups of it.
pub fn uncopied_data(view: &JobSnapshot, copies: &VolumeCopies) -> Vec<UncopiedData> {
    let volumes =
        view.volumes.iter().filter(|(key, _)| last_backup_ms(view, copies, key).is_none());
    let volumes = volumes.filter_map(|(key, stored)| uncopied_volume(view, key, &stored.record));

    let host_paths = host_data(view).into_iter().filter_map(|data| {
        let since_ms = match data.standing {
            HostStanding::Undumped => None,
            HostStanding::Dumped if !copies.contains_key(data.path) => Some(data.submitted_ms),
            _ => return None,
        };
        Some(UncopiedData {
            name: data.path.to_owned(),
            application: data.job.application_name().to_owned(),
            writer: Some((data.job.name.clone(), data.mount_path.to_owned())),
            since_ms,
        })
    });
    volumes.chain(host_paths).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DUMP_VARIABLE, Isolation, Stored, VolumeMount};
    use synod_oci::{Mount, VolumeSeed};

    fn stored<T>(record: T) -> Stored<T> {
        Stored { record, created: 1, modified: 1, session: 0 }
    }

    /// Returns a cluster whose service `web` has the volume `data`, created at 50, and these mounts.
    fn cluster(mounts: Vec<Mount>, settings: &[(&str, &str)]) -> JobSnapshot {
        let mut isolation = Isolation::default();
        isolation.container.mounts = mounts;
        let job = Job {
            volumes: vec![VolumeMount::new("data", "/data")],
            env: settings
                .iter()
                .map(|(name, value)| (name.to_string(), value.to_string()))
                .collect(),
            isolation: Some(isolation),
            ..Job::service("web")
        };
        let volume = VolumeRecord { created_ms: 50, initialized: true, ..VolumeRecord::default() };

        let mut view = JobSnapshot::default();
        view.jobs.insert("web".into(), stored(JobRecord { job, ..JobRecord::default() }));
        view.volumes.insert(("data".into(), 0), stored(volume));
        view
    }

    fn host(source: &str, read_only: bool) -> Mount {
        Mount {
            path: format!("/host{source}"),
            read_only,
            source: MountSource::Host(source.into()),
        }
    }

    fn uncopied(view: &JobSnapshot, copies: &[(&str, u64)]) -> Vec<(String, Option<u64>)> {
        let copies = copies.iter().map(|(name, ms)| (name.to_string(), *ms)).collect();
        uncopied_data(view, &copies).into_iter().map(|data| (data.name, data.since_ms)).collect()
    }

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

    #[test]
    fn writable_volume_needs_a_copy_or_an_exclusion() {
        let view = cluster(Vec::new(), &[]);
        assert_eq!(uncopied(&view, &[("data/0", 40)]), [("data/0".to_owned(), Some(50))]);
        assert_eq!(uncopied(&view, &[("data/0", 60)]), []);
        assert_eq!(uncopied(&cluster(Vec::new(), &[("SYNOD_BACKUP_EXCLUDE", "/data")]), &[]), []);

        let source = MountSource::Volume(VolumeSeed::Image);
        let read_only = Mount { path: "/data".into(), read_only: true, source };
        assert_eq!(uncopied(&cluster(vec![read_only], &[]), &[]), []);
    }

    #[test]
    fn writable_host_path_needs_a_dump_or_an_exclusion() {
        let found = |settings: &[(&str, &str)], copies: &[(&str, u64)]| {
            let mounts = vec![host("/srv/a", false), host("/srv/b", true), host("/run/c", false)];
            uncopied(&cluster(mounts, settings), &[copies, &[("data/0", 60)]].concat())
        };
        let dumped = [(DUMP_VARIABLE, "dump"), ("SYNOD_BACKUP_DUMP_OF", "/srv/a")];

        assert_eq!(found(&[], &[("/srv/a", 60)]), [("/srv/a".to_owned(), None)]);
        assert_eq!(found(&[("SYNOD_BACKUP_EXCLUDE", "/host/srv/a")], &[]), []);
        assert_eq!(found(&dumped, &[]), [("/srv/a".to_owned(), Some(0))]);
        assert_eq!(found(&dumped, &[("/srv/a", 60)]), []);
    }
}
