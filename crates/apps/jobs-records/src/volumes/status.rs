//! The records of the volumes' sizes and of their copies in backups.

use crate::state::snapshot::{JobTable, VolumeTable};
use crate::volumes::replicas::database_with;
use crate::{VolumeId, VolumeKey, VolumeRecord};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The key that holds [`VolumeCopies`]. Each backup updates it, even one in which a copy has failed.
pub const VOLUME_COPIES_KEY: &str = "synod/backup/volumes";

/// The start of the last backup that has a copy of each volume, in Unix ms, by `NAME/NUMBER`. A host
/// path is its own key.
pub type VolumeCopies = BTreeMap<String, u64>;

/// The disk space that a volume takes, as its node reports it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct VolumeSize {
    pub volume: VolumeId,
    pub application: String,
    pub bytes: u64,
}

/// Returns the record of a volume, or those of all replicas of its database.
pub fn replica_records<'a>(
    jobs: &'a JobTable,
    volumes: &'a VolumeTable,
    key: &VolumeKey,
) -> Vec<&'a VolumeRecord> {
    let database = database_with(jobs, &key.0);
    let keys = database.map_or(vec![key.clone()], |job| job.replica_keys().collect());
    keys.iter().filter_map(|key| Some(&volumes.get(key)?.record)).collect()
}

/// Returns when the newest of those was created. A move or a restore changes that.
pub fn newest_replica_ms(jobs: &JobTable, volumes: &VolumeTable, key: &VolumeKey) -> Option<u64> {
    replica_records(jobs, volumes, key).iter().map(|record| record.created_ms).max()
}
