//! The writes of a standby's record. `synod-jobs-rules` decides where standbys are, and when one ends.

use super::StandbyRecord;
use crate::state::keys;
use crate::state::records::encode;
use crate::state::snapshot::{StandbyTable, VolumeTable};
use crate::state::transaction::Transaction;
use crate::{Stored, VolumeId, VolumeKey};
use std::collections::BTreeSet;
use synod_facts::{Change, Condition};

pub fn standby_is_unchanged(standbys: &StandbyTable, id: u64) -> Condition {
    Condition::Modified(keys::standby(id), standbys.get(&id).map_or(0, |stored| stored.modified))
}

pub fn write_standby(
    standbys: &StandbyTable,
    id: u64,
    standby: Option<&StandbyRecord>,
) -> Transaction {
    let change = match standby {
        Some(standby) => Change::Put(keys::standby(id), encode(standby), 0),
        None => Change::Delete(keys::standby(id)),
    };
    Transaction {
        events: Vec::new(),
        conditions: vec![standby_is_unchanged(standbys, id)],
        changes: vec![change],
    }
}

/// Adds to a volume's deletion that its copies may go too. Afterwards, nothing else tells a deleted
/// volume from an abandoned one.
pub(crate) fn release_standbys(
    standbys: &StandbyTable,
    volumes: &VolumeTable,
    key: &VolumeKey,
    removal: &mut Transaction,
) {
    let Some(volume) = volumes.get(key) else { return };
    for (id, Stored { record, .. }) in standbys {
        if record.volumes.iter().any(|one| one.key() == *key && volume.record.continues(one)) {
            let mut standby = record.clone();
            standby.removed.insert(key.clone());
            let txn = write_standby(standbys, *id, Some(&standby));
            removal.conditions.extend(txn.conditions);
            removal.changes.extend(txn.changes);
        }
    }
}

pub fn ids_of(volumes: &VolumeTable, group: &BTreeSet<VolumeKey>) -> Vec<VolumeId> {
    group.iter().filter_map(|key| Some(VolumeId::new(key, &volumes.get(key)?.record))).collect()
}
