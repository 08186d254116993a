//! Finds the data that needs a backup, and has none.

use synod_jobs_records::state::keys;
use synod_jobs_records::volumes::coverage::{HostStanding, host_data};
use synod_jobs_records::volumes::replicas::database_with;
use synod_jobs_records::volumes::wal_archive::is_moment_copy_volume;
use synod_jobs_records::{Job, JobRecord, JobSnapshot, VolumeCopies, VolumeKey, VolumeRecord};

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
    use synod_jobs_records::{DUMP_VARIABLE, Isolation, Stored, VolumeMount};
    use synod_oci::{Mount, MountSource, VolumeSeed};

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
