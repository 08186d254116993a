//! Says whether an orphan may be deleted, and which orphans share a volume's name.

use crate::volumes::load::{VolumeCondition, volume_condition};
use synod_jobs_records::state::keys;
use synod_jobs_records::volumes::orphans::{check_volume_readable, orphaned_volumes};
use synod_jobs_records::volumes::placement::volume_user;
use synod_jobs_records::{Job, JobSnapshot, VolumeId};

/// Describes the orphans that have the name of one of a job's volumes that does not exist, or
/// whose data is lost. Such an orphan may have the data that the job needs.
pub fn describe_namesake_orphans(view: &JobSnapshot, job: &Job) -> Vec<String> {
    let describe = |(node, orphan): (&str, &VolumeId)| {
        let key = orphan.key();
        let condition = volume_condition(view, &job.name, &key);
        let has_peer = job.is_replicated_database()
            && job.replica_keys().any(|key| volume_condition(view, &job.name, &key).has_data());
        let is_wanted =
            job.mounts(&key.0) && key.1 < job.count && !condition.has_data() && !has_peer;
        (is_wanted && !matches!(condition, VolumeCondition::Stranded(_))).then(|| {
            let label = keys::label(&key);
            let created_ms = orphan.created_ms;
            format!(
                "{node} has other data of a volume {label}; to use that data, run {}",
                synod_advice::volume_adopt_replacing(node, &label, created_ms)
            )
        })
    };
    orphaned_volumes(view).filter_map(describe).collect()
}

/// Checks that other data has taken an orphan's place, and that this data is usable.
/// Returns the creation time of that data.
pub fn check_orphan_removal(
    view: &JobSnapshot,
    node: &str,
    orphan: &VolumeId,
) -> Result<u64, String> {
    let key = orphan.key();
    let label = keys::label(&orphan.key());
    check_volume_readable(view, &key)?;
    let Some(current) = view.volumes.get(&key).map(|stored| &stored.record) else {
        return Err(format!(
            "the orphan is the only data of {label}. To delete it, run {}, and then {}",
            synod_advice::volume_adopt(node, &label, orphan.created_ms),
            synod_advice::volume_remove(&label)
        ));
    };
    let condition = volume_condition(
        view,
        volume_user(&view.grants, &view.jobs, &key).unwrap_or_default(),
        &key,
    );
    let is_replaced = !orphan.is(&key, current)
        && !view.volume_holds.contains_key(&key)
        && matches!(condition, VolumeCondition::InUse | VolumeCondition::Unconfirmed);
    is_replaced.then_some(current.created_ms).ok_or_else(|| {
        format!("the orphan may be the only good data of {label}: the volume is being moved, or its own data is missing or out of reach")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_records::{NodeOffer, PendingLoad, Stored, VolumeKey, VolumeRecord};

    fn stored<T>(record: T) -> Stored<T> {
        Stored { record, created: 1, modified: 1, session: 0 }
    }

    #[test]
    fn orphan_may_be_deleted_only_beside_other_usable_data() {
        let orphan = VolumeId { name: "db".into(), instance: 0, created_ms: 1 };
        let check = |change: fn(&mut JobSnapshot, VolumeKey)| {
            let mut view = JobSnapshot::default();
            let record = VolumeRecord {
                node: "b".into(),
                created_ms: 2,
                initialized: true,
                ..VolumeRecord::default()
            };
            view.volumes.insert(orphan.key(), stored(record));
            let offer = NodeOffer { missing_volumes: Some(Vec::new()), ..NodeOffer::default() };
            view.offers.insert("b".into(), stored(offer));
            change(&mut view, orphan.key());
            check_orphan_removal(&view, "a", &orphan).ok()
        };
        assert_eq!(check(|_, _| ()), Some(2));
        assert_eq!(check(|view, _| view.volumes.clear()), None);
        assert_eq!(check(|view, _| view.offers.clear()), None);
        assert_eq!(
            check(|view, key| view.volumes.get_mut(&key).unwrap().record.created_ms = 1),
            None
        );
        assert_eq!(
            check(|view, key| view.volumes.get_mut(&key).unwrap().record.initialized = false),
            None
        );
        assert_eq!(
            check(|view, key| drop(view.pending_loads.insert(key, stored(PendingLoad::default())))),
            None
        );
    }
}
