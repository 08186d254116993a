//! Follows a replicated database after its data was replaced, until all replicas serve again.

use synod_facts::Change;
use synod_jobs_records::state::keys;
use synod_jobs_records::state::records::encode;
use synod_jobs_records::state::snapshot::{JobTable, VolumeTable};
use synod_jobs_records::volumes::load::running_instance;
use synod_jobs_records::volumes::patroni::{self, ApplicationKeys};
use synod_jobs_records::volumes::placement::own_volumes_of;
use synod_jobs_records::volumes::replicas::{is_only_etcd_user, sole_primary};
use synod_jobs_records::{Job, JobSnapshot, JobWrite, VolumeRecord};

/// How far a database has come after a [`Reseed`](synod_jobs_records::Reseed).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReseedProgress {
    /// The seed is not the primary yet.
    Electing,
    /// This replica is the primary instead of the seed.
    OtherPrimary(u32),
    /// The seed is the primary, and these replicas are not healthy yet.
    Copying(Vec<u32>),
    /// The seed is the primary and has a standby. Only these replicas, which lack a node, are missing.
    Done(Vec<u32>),
}

/// Builds the write that lets a database's last replica become its primary, although it may lack commits.
pub fn elect_last_replica(
    jobs: &JobTable,
    job: &Job,
    keys: &ApplicationKeys,
) -> Result<JobWrite, String> {
    let changes = patroni::forget_peers(job, is_only_etcd_user(jobs, job), keys)?;
    Ok(JobWrite { changes, ..JobWrite::default() })
}

/// Returns how far a database has come whose replica `seed` has got its data.
pub fn reseed_progress(view: &JobSnapshot, job: &Job, seed: u32) -> ReseedProgress {
    match sole_primary(view, job) {
        None => return ReseedProgress::Electing,
        Some((primary, _)) if primary != seed => return ReseedProgress::OtherPrimary(primary),
        Some(_) => {}
    }
    let (healthy, missing): (Vec<u32>, Vec<u32>) = (0..job.count).partition(|number| {
        let running = running_instance(view, &job.name, *number);
        running.is_some_and(|(task, _)| task.healthy_ms.is_some())
    });
    let has_node = |number: &u32| {
        own_volumes_of(&view.volumes, job, *number)
            .any(|volume| view.offers.contains_key(&volume.node))
    };
    // Synchronous replication takes no writes without a standby.
    match (healthy.len() > 1 || missing.is_empty()) && !missing.iter().any(has_node) {
        true => ReseedProgress::Done(missing),
        false => ReseedProgress::Copying(missing),
    }
}

/// Builds the write that records that a database was seen to run with its seed's data.
pub fn confirm_reseed(volumes: &VolumeTable, job: &Job) -> JobWrite {
    let mut write = JobWrite::default();
    for (key, stored) in volumes.iter().filter(|(key, _)| job.owns(&key.0)) {
        if stored.record.is_unconfirmed {
            let record =
                VolumeRecord { is_unconfirmed: false, fallback: None, ..stored.record.clone() };
            write.require(keys::volume(&key.0, key.1), Some(stored));
            write.changes.push(Change::Put(keys::volume(&key.0, key.1), encode(&record), 0));
        }
    }
    write
}
