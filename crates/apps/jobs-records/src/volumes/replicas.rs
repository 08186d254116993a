//! Replaces the data of a replicated database: a service with a primary check and several instances.
//!
//! A replica that gets other data alone is overwritten by its primary. So one replica, the *seed*, gets
//! the data, and the others start empty and copy it.
//!
//! **Invariants**
//! - One transaction switches all replicas and resets their election, while none of them runs.
//! - Every directory that it displaces becomes an orphan.

use super::patroni::{self, ApplicationKeys};
use crate::services::instances::healthy_deadline_ms;
use crate::state::keys;
use crate::state::snapshot::JobTable;
use crate::volumes::load::running_instance;
use crate::volumes::orphans::orphaned_volumes;
use crate::volumes::switch::{plan_replacement, plan_switch};
use crate::{Job, JobSnapshot, VolumeId, VolumeKey, VolumeRecord, VolumeSwitch};
use std::collections::BTreeMap;

/// A request to start a replicated database anew from the data of one replica.
pub struct Reseed<'a> {
    pub job: &'a Job,
    /// The number of the replica that gets the data.
    pub seed: u32,
    pub source: SeedSource,
    /// The application's keys in the cluster.
    pub live_keys: ApplicationKeys,
    /// Those in the backup that has the data, if any.
    pub saved_keys: ApplicationKeys,
}

/// Where a seed's data comes from.
pub enum SeedSource {
    /// New directories, each with the owner and the identity of its data.
    Copies(BTreeMap<VolumeKey, VolumeRecord>),
    /// The orphans on this node with this creation time.
    Orphans(String, u64),
}

impl Job {
    /// Returns whether the instances' volumes are replicas of one database.
    pub fn is_replicated_database(&self) -> bool {
        self.primary_check().is_some() && self.count > 1 && self.owns_volumes()
    }

    /// Returns whether a restore can give the whole database other data, and reset its failover manager.
    pub fn is_reseedable(&self) -> bool {
        self.is_replicated_database()
            || self.archives_wal() && self.primary_check().is_some() && self.owns_volumes()
    }

    /// Returns the volumes that the instances own.
    pub fn replica_keys(&self) -> impl Iterator<Item = VolumeKey> {
        (0..self.count).flat_map(|instance| self.volume_keys(instance))
    }

    /// Returns how long a new replica may take to become healthy, ms.
    pub fn catch_up_millis(&self) -> u64 {
        healthy_deadline_ms(self)
    }
}

/// Returns the replicated database that owns the volumes with this name, even if it is stopped.
pub fn database_with<'a>(jobs: &'a JobTable, volume: &str) -> Option<&'a Job> {
    reseedable_with(jobs, volume).filter(|job| job.is_replicated_database())
}

/// Like [`database_with`], but also finds a single replica that has a WAL archive.
pub fn reseedable_with<'a>(jobs: &'a JobTable, volume: &str) -> Option<&'a Job> {
    let owners = jobs.values().filter(|stored| stored.record.job.owns(volume));
    let owner = owners.max_by_key(|stored| (!stored.record.stopped, stored.written()))?;
    Some(&owner.record.job).filter(|job| job.is_reseedable())
}

/// Returns the only primary, and the token of its run, unless it has been asked to stop.
pub fn sole_primary(view: &JobSnapshot, job: &Job) -> Option<(u32, i64)> {
    let [primary] = view.primaries(job)[..] else { return None };
    running_instance(view, &job.name, primary).map(|(_, token)| (primary, token))
}

/// Plans the seed's part of a reseed. Its node may be that of another replica.
fn plan_seed(view: &JobSnapshot, reseed: &Reseed<'_>, now_ms: u64) -> Result<VolumeSwitch, String> {
    let (Reseed { job, seed, .. }, mut alone) = (reseed, view.clone());
    alone.volumes.retain(|key, _| key.1 == *seed || !job.owns(&key.0));
    alone.grants.retain(|(_, name, _), _| *name != job.name);
    let has_data = |key: &VolumeKey| match &reseed.source {
        SeedSource::Copies(records) => records.contains_key(key),
        SeedSource::Orphans(node, created_ms) => {
            let id = VolumeId { name: key.0.clone(), instance: key.1, created_ms: *created_ms };
            orphaned_volumes(view).any(|orphan| orphan == (node, &id))
        }
    };
    if let Some(key) = job.volume_keys(*seed).find(|key| !has_data(key))
        && !job.excludes_from_backups(&key.0)
    {
        return Err(format!("the replica also needs data for volume {}", keys::label(&key)));
    }
    match &reseed.source {
        SeedSource::Copies(records) => plan_replacement(&alone, records, &[job], now_ms),
        SeedSource::Orphans(node, created_ms) => {
            let application = job.stored_application();
            let record = VolumeRecord { application, ..VolumeRecord::default() };
            let keys = job.volume_keys(*seed).filter(has_data);
            let records = keys.map(|key| (key, record.clone())).collect();
            let mut switch = plan_switch(&alone, records, &[job], node, now_ms)?;
            switch.created_ms = *created_ms;
            switch.records.values_mut().for_each(|record| record.created_ms = *created_ms);
            Ok(switch)
        }
    }
}

/// Plans the switch of all replicas.
pub fn plan_reseed(
    view: &JobSnapshot,
    reseed: &Reseed<'_>,
    now_ms: u64,
) -> Result<VolumeSwitch, String> {
    let Reseed { job, seed, live_keys, saved_keys, .. } = reseed;
    if *seed >= job.count {
        return Err(format!(
            "the data is that of replica {seed}: deploy {} with at least {} replicas",
            job.name,
            u64::from(*seed) + 1
        ));
    }
    let mut switch = plan_seed(view, reseed, now_ms)?;
    switch.records.values_mut().for_each(|record| record.is_unconfirmed = true);
    let seeded = switch.records.values().next().cloned().ok_or("the replica has no data")?;
    // A volume beyond the count would bring the old data back when the count is raised.
    let existing = view.volumes.iter().filter(|(key, _)| job.owns(&key.0));
    let orphans = orphaned_volumes(view).map(|(_, orphan)| orphan.created_ms);
    let times = existing.clone().map(|(_, stored)| stored.record.created_ms).chain(orphans);
    let newest_ms = times.fold(now_ms.max(switch.created_ms), u64::max);
    for key in existing.map(|(key, _)| key.clone()).chain(job.replica_keys()) {
        if switch.records.contains_key(&key) {
            continue;
        }
        let current = view.volumes.get(&key).map(|stored| &stored.record);
        let may_stay = |record: &&VolumeRecord| {
            let offer = view.offers.get(&record.node).filter(|_| key.1 < job.count);
            key.1 != *seed && offer.is_some_and(|offer| offer.record.machine != seeded.machine)
        };
        let empty = current.filter(may_stay).map(|record| VolumeRecord {
            // Users tell orphans apart by this time.
            created_ms: newest_ms + 1 + u64::from(key.1),
            origin_ms: seeded.data_id(),
            replaced_ms: seeded.replaced_ms,
            initialized: false,
            is_unconfirmed: false,
            fallback: None,
            loaded_from: seeded.loaded_from.clone(),
            ..record.clone()
        });
        switch.replaced.insert(key.clone(), current.map(|record| record.created_ms));
        switch.emptied.extend(empty.map(|record| (key, record)));
    }
    if job.uses_etcd() {
        let is_alone = is_only_etcd_user(&view.jobs, job);
        switch.other_changes = patroni::reset(job, is_alone, live_keys, saved_keys)?;
    }
    switch.check_size().map(|()| switch)
}

pub fn is_only_etcd_user(jobs: &JobTable, job: &Job) -> bool {
    let others = jobs.values().map(|stored| &stored.record.job);
    let mut others = others.filter(|other| other.name != job.name && other.uses_etcd());
    others.all(|other| other.application_name() != job.application_name())
}
