//! Orphans: the directories of volumes that no record assigns to their node. They remain when a
//! node is renamed, when a volume is abandoned while its node is down, and after a restore.

use crate::state::keys;
use crate::state::records::encode;
use crate::state::snapshot::VolumeTable;
use crate::volumes::placement::{grants_with, lacks_volume_data, volume_user};
use crate::volumes::postgres_major::check_postgres_orphan;
use crate::volumes::replicas::database_with;
use crate::volumes::trial::is_trial_volume;
use crate::{JobSnapshot, JobWrite, VolumeKey, VolumeRecord};
use serde::{Deserialize, Serialize};
use synod_facts::Change;
use synod_jobs_placement::validate_name;

/// Identifies a volume's directory.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct VolumeId {
    pub name: String,
    /// The number of the instance that it belongs to.
    pub instance: u32,
    /// Its creation time, which tells it from its namesakes.
    pub created_ms: u64,
}

impl VolumeId {
    /// Identifies the volume that a record describes.
    pub fn new((name, instance): &VolumeKey, record: &VolumeRecord) -> VolumeId {
        VolumeId { name: name.clone(), instance: *instance, created_ms: record.created_ms }
    }

    /// Returns the name of the volume's directory.
    pub fn dir_name(&self) -> String {
        format!("{}.{}.{}", self.name, self.instance, self.created_ms)
    }

    /// Parses the result of [`VolumeId::dir_name`].
    pub fn from_dir_name(dir: &str) -> Option<VolumeId> {
        let (rest, created_ms) = dir.rsplit_once('.')?;
        let (name, instance) = rest.rsplit_once('.')?;
        validate_name("volume", name).ok()?;
        let instance = instance.parse().ok()?;
        let created_ms = created_ms.parse().ok()?;
        Some(VolumeId { name: name.into(), instance, created_ms })
    }

    /// Returns the volume's name and instance number.
    pub fn key(&self) -> VolumeKey {
        (self.name.clone(), self.instance)
    }

    /// Returns whether this is the volume that a record describes, on whichever node.
    pub fn is(&self, key: &VolumeKey, record: &VolumeRecord) -> bool {
        *self == VolumeId::new(key, record)
    }
}

/// Returns whether a record assigns a directory to this node.
pub fn is_assigned(volumes: &VolumeTable, node: &str, id: &VolumeId) -> bool {
    let record = volumes.get(&id.key()).map(|stored| &stored.record);
    record.is_some_and(|record| record.node == node && record.created_ms == id.created_ms)
}

/// Returns the orphans of the nodes that are up, each with its node.
pub fn orphaned_volumes(view: &JobSnapshot) -> impl Iterator<Item = (&str, &VolumeId)> {
    let reported = view.offers.iter().flat_map(|(node, offer)| {
        offer.record.orphaned_volumes.iter().map(move |id| (node.as_str(), id))
    });
    reported.filter(|(node, id)| {
        !is_assigned(&view.volumes, node, id)
            && !is_trial_volume(&view.pending_loads, &id.key())
            && check_volume_readable(view, &id.key()).is_ok()
    })
}

/// Fails if a volume's record, its hold or its mark cannot be read.
pub fn check_volume_readable(view: &JobSnapshot, (name, number): &VolumeKey) -> Result<(), String> {
    let keys = [
        keys::volume(name, *number),
        keys::volume_hold(name, *number),
        keys::pending_load(name, *number),
    ];
    match keys.iter().find(|key| view.unreadable.contains_key(*key)) {
        Some(key) => Err(format!("the record {key:?} cannot be read; see `synod explain`")),
        None => Ok(()),
    }
}

/// Builds the write that makes an orphan its volume's directory again. Without `replace`, it
/// must not take the place of other data. A directory that it displaces becomes an orphan.
pub fn adopt_volume(
    view: &JobSnapshot,
    node: &str,
    orphan: &VolumeId,
    replace: bool,
    now_ms: u64,
) -> Result<JobWrite, String> {
    check_postgres_orphan(view, orphan)?;

    let key = orphan.key();
    let mut write = JobWrite::fenced(view, now_ms);
    let stored = view.volumes.get(&key);
    let user = volume_user(&view.grants, &view.jobs, &key);
    let current = stored.map(|stored| &stored.record);
    if let Some(current) = current.filter(|_| !replace) {
        let is_lost = !view.offers.contains_key(&current.node)
            || lacks_volume_data(view, user.unwrap_or_default(), &key);
        if !(orphan.is(&key, current) && is_lost) {
            return Err(format!(
                "volume {} has other data on {}. With --replace, its service switches to the \
                 orphan, and that data becomes an orphan",
                keys::label(&key),
                current.node
            ));
        }
    }
    if current.is_some_and(|current| current.removing) {
        return Err(format!("volume {} is being removed", keys::label(&key)));
    }
    // An orphan on another node is left over from a move or an outage, and can rejoin as a standby.
    if let Some(job) = database_with(&view.jobs, &key.0).filter(|_| user.is_some())
        && current.is_some_and(|current| current.node == node)
    {
        return Err(format!(
            "volume {} is a replica of {}, whose primary would overwrite the orphan. With \
             --as-primary, all replicas go back to the orphan's data",
            keys::label(&key),
            job.name
        ));
    }
    let mut jobs = view.jobs.values().map(|stored| &stored.record.job);
    let owner = jobs.find(|job| job.volumes.iter().any(|mount| mount.name == key.0));
    let application = owner.map(|job| job.stored_application()).unwrap_or_default();

    // On another machine, another task may have the ports. A renamed node has the same directory.
    let unmoved = current.filter(|current| current.node == node || orphan.is(&key, current));
    let record = VolumeRecord {
        node: node.to_owned(),
        ports: unmoved.map(|current| current.ports.clone()).unwrap_or_default(),
        created_ms: orphan.created_ms,
        initialized: true,
        loaded_from: String::new(),
        moved_from_ms: None,
        replaced_ms: current
            .filter(|current| orphan.is(&key, current))
            .map_or(now_ms, |current| current.replaced_ms),
        switched_by: 0,
        origin_ms: current.filter(|current| orphan.is(&key, current)).map_or(0, |c| c.origin_ms),
        ..current.cloned().unwrap_or(VolumeRecord { application, ..VolumeRecord::default() })
    };
    write.require(keys::volume(&key.0, key.1), stored);
    write.changes.push(Change::Put(keys::volume(&key.0, key.1), encode(&record), 0));
    // An unfinished load has written only to the recorded directory.
    if current.is_none_or(|current| !orphan.is(&key, current)) {
        write.changes.push(Change::Delete(keys::pending_load(&key.0, key.1)));
    }
    if let Some(job) = user {
        write.restart(view, job, key.1);
    }
    for ((_, job, task), _) in grants_with(&view.grants, &key) {
        if (Some(job.as_str()), *task) != (user, key.1) {
            write.restart(view, job, *task);
        }
    }
    Ok(write)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Stored;

    fn stored<T>(record: T) -> Stored<T> {
        Stored { record, created: 1, modified: 1, session: 0 }
    }

    #[test]
    fn adopted_volume_keeps_its_ports_only_on_its_machine() {
        let mut view = JobSnapshot::default();
        let ports = [("http".to_owned(), 23_000)].into();
        let record = VolumeRecord { node: "a".into(), created_ms: 2, ports, ..Default::default() };
        view.volumes.insert(("db".into(), 0), stored(record));

        for (node, created_ms, count) in [("a", 1, 1), ("renamed", 2, 1), ("b", 1, 0)] {
            let orphan = VolumeId { name: "db".into(), instance: 0, created_ms };
            let write = adopt_volume(&view, node, &orphan, true, 3).unwrap();
            let value = write.changes.iter().find_map(|change| match change {
                Change::Put(key, value, _) if *key == keys::volume("db", 0) => Some(value),
                _ => None,
            });

            let adopted: VolumeRecord = serde_json::from_slice(&value.unwrap()[..]).unwrap();
            assert_eq!(adopted.ports.len(), count, "{node}");
        }
    }
}
