//! The sizes of volumes, and the volumes that a node has taken down with it.

use std::collections::BTreeMap;
use synod_jobs_records::state::keys;
use synod_jobs_records::state::snapshot::{JobTable, OfferTable, VolumeTable};
use synod_jobs_records::volumes::placement::{own_volumes_of, volume_user};
use synod_jobs_records::{JobSnapshot, VolumeId, VolumeKey};

/// A volume's size and limit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeUsage {
    /// The volume, as `NAME/NUMBER`.
    pub volume: String,
    pub services: Vec<String>,
    pub bytes: u64,
    pub limit: Option<u64>,
}

/// A volume that a service needs, on a node that is down.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LostVolume {
    pub key: VolumeKey,
    pub node: String,
    pub services: Vec<String>,
    /// Whether anything can have been written to it.
    pub has_data: bool,
    /// Whether its service has a healthy instance with another volume of this name.
    pub is_replica: bool,
}

/// Lists the volumes whose size is known. Only those with a limit have their `services`.
pub fn volume_usages(view: &JobSnapshot) -> Vec<VolumeUsage> {
    let limits = volume_limits(&view.jobs);
    let usage = |key: &VolumeKey| {
        let limit = limits.get(key.0.as_str()).copied();
        let users = limit.map(|_| view.volume_users(key)).unwrap_or_default();
        Some(VolumeUsage {
            volume: keys::label(key),
            services: users.into_iter().map(str::to_owned).collect(),
            bytes: volume_bytes(&view.offers, &view.volumes, key)?,
            limit,
        })
    };
    view.volumes.keys().filter_map(usage).collect()
}

/// Returns the space that a volume takes, if its node is up and has measured it.
pub fn volume_bytes(offers: &OfferTable, volumes: &VolumeTable, key: &VolumeKey) -> Option<u64> {
    let record = &volumes.get(key)?.record;
    let sizes = &offers.get(&record.node)?.record.volume_sizes;
    let id = VolumeId::new(key, record);
    sizes.iter().find(|size| size.volume == id).map(|size| size.bytes)
}

/// Returns the lowest limit that the jobs which mount each volume have for it, by its name.
pub fn volume_limits(jobs: &JobTable) -> BTreeMap<&str, u64> {
    let records = jobs.values().map(|stored| &stored.record).filter(|r| !r.stopped);
    let mut limits: BTreeMap<&str, u64> = BTreeMap::new();
    for mount in records.flat_map(|record| &record.job.volumes) {
        if let Some(limit) = mount.limit {
            limits.entry(&mount.name).and_modify(|l| *l = limit.min(*l)).or_insert(limit);
        }
    }
    limits
}

/// Lists the volumes that services wait for because their node is down.
pub fn lost_volumes(view: &JobSnapshot) -> Vec<LostVolume> {
    let mut lost = Vec::new();
    for (key, record) in view.volumes.iter().map(|(key, stored)| (key, &stored.record)) {
        if record.removing || view.offers.contains_key(&record.node) {
            continue;
        }
        let owner = volume_user(&view.grants, &view.jobs, key).and_then(|name| view.jobs.get(name));
        let is_replica = owner.map(|stored| &stored.record.job).is_some_and(|job| {
            (0..job.count).filter(|number| *number != key.1).any(|number| {
                let is_up = |node: &String| view.offers.contains_key(node);
                own_volumes_of(&view.volumes, job, number).any(|volume| is_up(&volume.node))
                    && view.task(&job.name, number).is_some_and(|t| t.healthy_ms.is_some())
            })
        });
        lost.push(LostVolume {
            key: key.clone(),
            node: record.node.clone(),
            services: view.volume_users(key).into_iter().map(str::to_owned).collect(),
            has_data: record.initialized,
            is_replica,
        });
    }
    lost.retain(|volume| !volume.services.is_empty());
    lost
}
