//! Finds the files, services and volumes that a joined worker may use.

use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use synod_jobs::{Job, JobRecord, VolumeRecord};
use synod_kv_coordination::file::FilePath;
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{JOB_RECORDS, JOBS, key_of_file, keys_of_service, prefix_range};
use synod_kv_services::Keyspace;
use synod_kv_state::{KeyPermission, KeyRange, KeyValue};

fn page(keyspace: &Keyspace, range: &KeyRange) -> Vec<KeyValue> {
    keyspace.handle().published().page(range, usize::MAX, usize::MAX).unwrap_or_default()
}

fn read<T: DeserializeOwned>(keyspace: &Keyspace, key: &KeyRange) -> Option<T> {
    serde_json::from_slice(&page(keyspace, key).pop()?.value).ok()
}

/// Returns the names of the jobs that have a task on a worker.
pub(crate) fn granted_jobs(keyspace: &Keyspace, worker: &str) -> BTreeSet<String> {
    let prefix = format!("{JOBS}grant/{worker}/");
    let job = |grant: &KeyValue| {
        let rest = std::str::from_utf8(&grant.key).ok()?.strip_prefix(&prefix)?;
        Some(rest.rsplit_once('/')?.0.to_owned())
    };
    page(keyspace, &prefix_range(prefix.as_bytes())).iter().filter_map(job).collect()
}

pub(crate) fn job_record(keyspace: &Keyspace, name: &str) -> Option<JobRecord> {
    read(keyspace, &single_key(format!("{JOB_RECORDS}{name}")))
}

fn reads_file(job: &Job, file: &KeyRange) -> bool {
    let mounted =
        job.mounted_files().flat_map(|(file, _)| [Some(file.to_owned()), job.secret_version(file)]);
    let mut paths = job.env_from.values().cloned().chain(mounted.flatten());
    paths.any(|path| path.parse::<FilePath>().is_ok_and(|path| key_of_file(&path) == *file))
}

/// Returns whether a worker may write the record of a volume that it holds, register the service of
/// one of its tasks, or read a file that one of its tasks needs.
pub(crate) fn is_in_scope(
    keyspace: &Keyspace,
    worker: &str,
    range: &KeyRange,
    permission: KeyPermission,
) -> bool {
    if range.key.starts_with(JOBS.as_bytes()) {
        return read::<VolumeRecord>(keyspace, range).is_some_and(|volume| volume.node == worker);
    }
    granted_jobs(keyspace, worker).iter().any(|name| match permission {
        KeyPermission::Write => keys_of_service(name) == *range,
        KeyPermission::Read => {
            job_record(keyspace, name).is_some_and(|JobRecord { job, rollout, .. }| {
                // Tasks still start with the previous version until the new version's release step
                // succeeds.
                reads_file(&job, range)
                    || rollout.previous.is_some_and(|old| reads_file(&old.job, range))
            })
        }
    })
}
