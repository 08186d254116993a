//! Reports how well an application's volumes are protected: by backups, their trials, and standbys.

use crate::replica::Replica;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use synod_backup::audit::{AUDIT_KEY, Audit};
use synod_backup::trials::{TRIALS_KEY, Trials};
use synod_jobs::{
    JobError, JobSnapshot, VOLUME_COPIES_KEY, VolumeCopies, VolumeKey, VolumeRecord, now_ms,
    volume_label,
};
use synod_jobs_rules::standby::status::standby_statuses;
use synod_jobs_rules::volumes::coverage::last_backup_ms;
use synod_jobs_rules::volumes::protection::VolumeProtection;

/// The cluster's records of backups. Each is `None` if it cannot be read.
struct Backups {
    copies: Option<VolumeCopies>,
    trials: Option<Trials>,
}

fn read<T: DeserializeOwned + Default>(replica: &Replica, key: &str) -> Option<T> {
    match replica.get(key.as_bytes()).ok()? {
        Some(entry) => synod_facts::if_readable(&entry.value),
        None => Some(T::default()),
    }
}

impl Backups {
    fn describe(&self, view: &JobSnapshot, key: &VolumeKey, record: &VolumeRecord) -> Value {
        let label = volume_label(key);
        let backup_ms = self.copies.as_ref().and_then(|copies| last_backup_ms(view, copies, key));
        let trials = self.trials.iter().flat_map(|trials| &trials.volumes);
        let own = trials.filter(|one| one.volume == label || one.volume == key.0);
        let last = own.map(|one| &one.last).filter(|trial| record.is_in_backup_of(trial.began_ms));
        let worst = last.max_by_key(|trial| trial.outcome);
        let trial = worst.map(|trial| json!({ "outcome": trial.outcome, "at_ms": trial.began_ms }));
        let unknown =
            [self.copies.is_none().then_some("backup"), self.trials.is_none().then_some("trial")];
        let unknown = Vec::from_iter(unknown.into_iter().flatten());
        json!({ "name": label, "backup_ms": backup_ms, "trial": trial, "unknown": unknown })
    }
}

/// Says what the last audit has found in the target for a volume of these services.
fn describe_target(
    audit: &Audit,
    label: &str,
    record: &VolumeRecord,
    services: &[String],
) -> Value {
    let copies = audit.stock.as_ref().and_then(|stock| stock.volumes.get(label));
    let copies = copies.filter(|copies| record.is_in_backup_of(copies.newest_ms));
    let archive = services.iter().find_map(|service| audit.archives.get(service));
    json!({
        "checked_ms": audit.checked_ms,
        "is_unreadable": audit.is_unreadable,
        "is_lost": audit.backup.open_loss().is_some(),
        "is_archive_lost": archive.is_some_and(|archive| archive.open_loss().is_some()),
        "backups": copies.map(|copies| copies.count),
        "oldest_ms": copies.map(|copies| copies.oldest_ms),
        "moments": archive.and_then(|archive| archive.span),
    })
}

pub(super) fn report(
    replica: &Replica,
    view: &JobSnapshot,
    application: &str,
) -> Result<Value, JobError> {
    // The error could name another application's volume.
    let unreadable = |_| JobError::Invalid("the record of a volume cannot be read".into());
    view.check_all_volumes_readable().map_err(unreadable)?;
    let backups =
        Backups { copies: read(replica, VOLUME_COPIES_KEY), trials: read(replica, TRIALS_KEY) };
    let audit =
        read(replica, AUDIT_KEY).unwrap_or(Audit { is_unreadable: true, ..Audit::default() });
    let jobs = Vec::from_iter(view.jobs_of(application).map(|record| &record.job));
    let methods = VolumeProtection::list(&jobs);
    let standbys = standby_statuses(view, now_ms());
    let own = view.volumes.iter().filter(|(_, it)| it.record.application_name() == application);
    Ok(Value::from_iter(own.map(|(key, stored)| {
        let method = methods.iter().find(|one| one.volume == key.0).cloned();
        let (method, warnings) = method.map(|one| (one.backup, one.warnings)).unwrap_or_default();
        let mut volume = backups.describe(view, key, &stored.record);
        volume["method"] = method.into();
        volume["warnings"] = warnings.into();
        let users = jobs.iter().filter(|job| job.volumes.iter().any(|mount| mount.name == key.0));
        let users = Vec::from_iter(users.map(|job| job.name.clone()));
        if audit != Audit::default() {
            volume["target"] = describe_target(&audit, &volume_label(key), &stored.record, &users);
        }
        volume["jobs"] = users.into();
        volume["standby"] = json!(standbys.get(key));
        volume
    })))
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs::Stored;

    #[test]
    fn unreadable_record_is_unknown_and_a_namesakes_backup_is_none() {
        let backups = Backups { copies: Some([("data/0".to_owned(), 50)].into()), trials: None };
        let describe = |created_ms, origin_ms| {
            let key = ("data".to_owned(), 0);
            let record = VolumeRecord { created_ms, origin_ms, ..VolumeRecord::default() };
            let mut view = JobSnapshot::default();
            view.volumes
                .insert(key.clone(), Stored { record, created: 1, modified: 1, session: 0 });
            backups.describe(&view, &key, &view.volumes[&key].record)
        };
        let expected =
            json!({ "name": "data/0", "backup_ms": 50, "trial": null, "unknown": ["trial"] });
        assert_eq!(describe(10, 0), expected);
        assert_eq!(describe(90, 10), expected);
        assert!(describe(90, 0)["backup_ms"].is_null());
    }
}
