//! Finds the files, services and volumes that a joined worker may use.

use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use synod_jobs_records::{Job, JobRecord, VolumeRecord};
use synod_kv_coordination::file::FilePath;
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{
    JOB_RECORDS, JOBS, VolumeWrite, key_of_file, keys_of_service, prefix_range,
};
use synod_kv_services::{Keyspace, WorkerScope};
use synod_kv_state::{KeyPermission, KeyRange, KeyValue, Op};

pub(crate) const SCOPE: WorkerScope = WorkerScope { includes: is_in_scope, may_write_volume };

fn page(keyspace: &Keyspace, range: &KeyRange) -> Vec<KeyValue> {
    keyspace.handle().published().page(range, usize::MAX, usize::MAX).unwrap_or_default()
}

fn read<T: DeserializeOwned>(keyspace: &Keyspace, key: &KeyRange) -> Option<T> {
    synod_facts::if_readable(&page(keyspace, key).pop()?.value)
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

/// Returns whether `new` is `old`, marked as initialized. The previous version drops the fields that it
/// does not know.
fn is_initialization(old: &VolumeRecord, new: &VolumeRecord) -> bool {
    let expected = VolumeRecord { initialized: true, ..old.clone() };
    let [known, written] = [&expected, new].map(|record| serde_json::json!(record));
    let mut fields = written.as_object().into_iter().flatten();
    let adds_nothing = fields.all(|(name, value)| known.get(name) == Some(value));
    let keeps_basics =
        new.initialized && new.application == old.application && new.removing == old.removing;
    *new == expected || !old.initialized && keeps_basics && adds_nothing
}

/// Returns whether a write marks a volume as initialized, or ends the removal that a user has asked for.
/// `revision` is that of `old`.
fn is_holders_write(old: &VolumeRecord, revision: i64, write: &VolumeWrite<'_>) -> bool {
    if write.revision != Some(revision) {
        // A write to an earlier record fails by itself. A later record may name another node.
        return write.revision.is_some_and(|required| (1..revision).contains(&required));
    }
    let Op::Put(put) = write.op else { return old.removing };
    let new = synod_facts::if_readable::<VolumeRecord>(&put.value);
    put.lease == 0 && new.is_some_and(|new| is_initialization(old, &new))
}

fn may_write_volume(keyspace: &Keyspace, worker: &str, write: &VolumeWrite<'_>) -> bool {
    let Some(stored) = page(keyspace, &single_key(write.key.to_vec())).pop() else { return false };
    synod_facts::if_readable::<VolumeRecord>(&stored.value)
        .is_some_and(|old| old.node == worker && is_holders_write(&old, stored.mod_revision, write))
}

/// Returns whether a worker may register the service of one of its tasks, or read a file that one of its
/// tasks needs.
fn is_in_scope(
    keyspace: &Keyspace,
    worker: &str,
    range: &KeyRange,
    permission: KeyPermission,
) -> bool {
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

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_coordination::txn::{delete, put};

    #[test]
    fn holder_only_initializes_a_volume_or_ends_its_removal() {
        let node = "w1".into();
        let application = "shop".into();
        let old = VolumeRecord { node, application, origin_ms: 3, ..VolumeRecord::default() };
        let new = VolumeRecord { initialized: true, ..old.clone() };
        let write = |new: &VolumeRecord, lease| put("k", serde_json::to_vec(new).unwrap(), lease);
        let allows = |old: &VolumeRecord, op: Op, revision: Option<i64>| {
            is_holders_write(old, 5, &VolumeWrite { key: b"k", op: &op, revision })
        };
        let by_revision =
            [None, Some(4), Some(5), Some(6)].map(|at| allows(&old, write(&new, 0), at));
        assert_eq!(by_revision, [false, true, true, false]);
        assert!(!allows(&old, write(&new, 7), Some(5)));

        let lacks_a_field = VolumeRecord { origin_ms: 0, ..new.clone() };
        assert!(allows(&old, write(&lacks_a_field, 0), Some(5)));
        assert!(!allows(&new, write(&lacks_a_field, 0), Some(5)));
        for changed in [
            VolumeRecord { node: "w2".into(), ..new.clone() },
            VolumeRecord { created_ms: 9, ..new.clone() },
            VolumeRecord { application: String::new(), ..new.clone() },
            VolumeRecord { removing: true, ..new.clone() },
        ] {
            assert!(!allows(&old, write(&changed, 0), Some(5)), "{changed:?}");
        }
        assert!(!allows(&new, delete(single_key("k")), Some(5)));
        assert!(allows(&VolumeRecord { removing: true, ..new }, delete(single_key("k")), Some(5)));
    }
}
