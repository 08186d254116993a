//! Chooses between a lost volume's standby and its backups, for `synod volume recover` and the advice to run it.

use crate::standby::status::{best_standby, standby_copy};
use crate::volumes::status::lost_volumes;
use std::collections::BTreeSet;
use synod_jobs_records::state::keys;
use synod_jobs_records::volumes::standby::standby_report;
use synod_jobs_records::volumes::switch::volume_group;
use synod_jobs_records::{JobSnapshot, VolumeCopies, VolumeKey};

/// Returns the lost volumes that were added to a group after its standby's last copy. That copy serves
/// the rest of the group if these start empty.
pub fn uncopied_additions(view: &JobSnapshot) -> BTreeSet<VolumeKey> {
    if view.standbys.is_empty() {
        return BTreeSet::new();
    }
    let is_copied = |key: &VolumeKey| {
        let best = best_standby(view, &BTreeSet::from([key.clone()]));
        best.and_then(|(id, _)| standby_report(&view.offers, &view.standbys, id)?.copied_ms)
            .is_some()
    };
    let lost = lost_volumes(view).into_iter().map(|lost| lost.key);
    lost.filter(|key| {
        !is_copied(key) && volume_group(&view.jobs, &view.volumes, key).iter().any(is_copied)
    })
    .collect()
}

/// Returns the cluster as it is once these volumes are abandoned.
pub fn without_volumes(mut view: JobSnapshot, keys: &BTreeSet<VolumeKey>) -> JobSnapshot {
    view.volumes.retain(|key, _| !keys.contains(key));
    view
}

/// Returns whether backups can give a volume's whole group newer data than its standby has.
pub fn has_newer_backups(view: &JobSnapshot, key: &VolumeKey, backups: &VolumeCopies) -> bool {
    let Some(copy) = standby_copy(view, key) else { return false };
    let lost = lost_volumes(view);
    volume_group(&view.jobs, &view.volumes, key).iter().all(|key| {
        lost.iter().any(|lost| lost.key == *key && !lost.is_replica)
            && backups.get(&keys::label(key)).is_some_and(|ms| *ms > copy.copied_ms)
    })
}
