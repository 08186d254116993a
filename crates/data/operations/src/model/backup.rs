//! Chooses how a backup saves each volume: by its owner's dump command, or else as files.

use std::collections::{BTreeMap, BTreeSet};
use synod_base::is_planted;
use synod_jobs_records::state::keys::{Key, parse};
use synod_jobs_records::state::snapshot::VolumeTable;
use synod_jobs_records::volumes::coverage::{EXCLUDE_VARIABLE, HostData, HostStanding, host_data};
use synod_jobs_records::volumes::load::running_instance;
use synod_jobs_records::volumes::orphans::{check_volume_readable, orphaned_volumes};
use synod_jobs_records::volumes::placement::{lacks_volume_data, volume_user};
use synod_jobs_records::volumes::postgres_major::former_major;
use synod_jobs_records::volumes::switch::volume_group;
use synod_jobs_records::volumes::trial::is_trial_volume;
use synod_jobs_records::volumes::wal_archive::is_moment_copy_volume;
use synod_jobs_records::{
    DEFAULT_APPLICATION, DUMP_VARIABLE, Database, Job, JobSnapshot, VolumeId, VolumeKey,
    VolumeRecord,
};
use synod_jobs_rules::volumes::coverage::job_excluding;
use synod_jobs_rules::volumes::databases::{Script, redis_probe};

const UNLOADED: &str = "its dump from an earlier backup has not been loaded";

/// The volumes of one instance, and how a backup treats them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DumpTarget {
    /// The application that owns the volumes.
    pub application: String,
    /// The service, or empty if none uses the volumes.
    pub service: String,
    /// The instance's number.
    pub instance: u32,
    /// The volumes' names, each with its [`VolumeRecord::data_id`]. A host path has 0.
    pub volumes: BTreeMap<String, u64>,
    /// How they are treated.
    pub action: DumpAction,
}

/// How a backup treats the volumes of one instance.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DumpAction {
    /// It runs this command.
    Run(String),
    /// It copies the files of these directories from this node, at one point in time.
    CopyFiles(String, Vec<VolumeId>),
    /// It leaves them out, for this reason.
    Skip(String),
    /// It leaves them out for this reason, and does not count as good.
    Fail(String),
}

/// A dump that accompanies the files of a service's volumes.
#[derive(Clone, PartialEq, Debug)]
pub struct AutomaticDump {
    pub job: Job,
    pub database: Database,
    /// Whether the spec shows that the database runs.
    pub is_recognised: bool,
    /// Whether the spec shows that the database's volumes have no other data.
    pub is_dedicated: bool,
    /// A script that shows both, if it succeeds.
    pub probe: Option<Script>,
    /// Whether a restore should take it instead of the files, provided that they are dedicated.
    pub is_preferred: bool,
}

/// Decides how a backup treats the volumes that an instance owns. Returns `None` if all are copied as
/// files. A command stands only for its job's [`Job::dump_scope`].
pub fn dump_action(view: &JobSnapshot, service: &str, instance: u32) -> Option<DumpAction> {
    let job = &view.jobs.get(service)?.record.job;
    if let Err(reason) =
        job.volume_keys(instance).try_for_each(|key| check_volume_readable(view, &key))
    {
        return Some(DumpAction::Fail(reason));
    }
    let is_unloaded = |key| {
        view.pending_loads.contains_key(&key) && !is_planted("volume: a failed load is dumped")
    };
    if job.volume_keys(instance).any(is_unloaded) {
        return Some(DumpAction::Fail(UNLOADED.into()));
    }
    Some(DumpAction::Run(job.command_in(DUMP_VARIABLE)?.to_owned()))
}

/// Returns whether an instance has had the same run since an earlier view, and so should have answered
/// a command. One that a rollout has just started may not be ready for it.
pub fn has_kept_running(
    view: &JobSnapshot,
    before: &JobSnapshot,
    (job, instance): (&str, u32),
) -> bool {
    let Some((task, token)) = running_instance(before, job, instance) else { return false };
    let is_updating = before.jobs.get(job).is_some_and(|stored| stored.record.rollout.in_progress);
    let is_starting = is_updating && task.healthy_ms.is_none();

    !is_starting && running_instance(view, job, instance).is_some_and(|(_, now)| now == token)
}

/// Lists the automatic dumps that accompany the files of these volumes.
pub fn automatic_dumps(view: &JobSnapshot, copied: &[VolumeId]) -> Vec<AutomaticDump> {
    let keys: BTreeSet<VolumeKey> = copied.iter().map(VolumeId::key).collect();
    let mut dumps = Vec::new();
    for job in view.jobs_with(&keys) {
        let own: BTreeSet<VolumeKey> = job.volume_keys(0).collect();
        let known = job.automatic_dump();
        let database = known.unwrap_or(Database::Redis);
        let probe = redis_probe(job).filter(|_| database == Database::Redis);
        let mut data = job.own_volumes().filter(|mount| database.keeps_data_in(job, &mount.path));
        if (known.is_some() || probe.is_some()) && data.all(|mount| keys.contains(&mount.key(0))) {
            dumps.push(AutomaticDump {
                job: job.clone(),
                database,
                is_recognised: known.is_some(),
                is_dedicated: database.has_image(job),
                probe,
                is_preferred: keys.is_subset(&own) && database.prefers_dump(job),
            });
        }
    }
    dumps
}

/// Returns why the files of a volume are not copied, if they are not.
fn obstacle_to_copy(view: &JobSnapshot, key: &VolumeKey) -> Option<DumpAction> {
    let is_unused = view.volume_users(key).is_empty();
    let skip = |reason| Some(DumpAction::Skip(reason));
    let record = view.volumes.get(key).map(|stored| &stored.record);
    // A job that cannot be read may use the volume, and may have a dump command.
    let users = record
        .filter(|_| is_unused)
        .map_or(Ok(()), |r| view.check_jobs_readable(r.application_name()));
    if let Err(reason) = check_volume_readable(view, key).and(users) {
        return Some(DumpAction::Fail(reason));
    }
    if let Some(job) = job_excluding(view, key) {
        return skip(format!("{EXCLUDE_VARIABLE} of {} lists it", job.name));
    }
    let Some(VolumeRecord { node, initialized, .. }) =
        record.filter(|_| !view.pending_loads.contains_key(key))
    else {
        return skip(UNLOADED.into());
    };
    if !initialized {
        skip("it has never been used".into())
    } else if !view.offers.contains_key(node) {
        Some(DumpAction::Fail(format!("its node {node} is down")))
    } else if lacks_volume_data(view, "", key) {
        Some(DumpAction::Fail(format!("its directory on {node} is missing")))
    } else {
        None
    }
}

fn target(view: &JobSnapshot, keys: &BTreeSet<VolumeKey>, action: DumpAction) -> DumpTarget {
    let record = |key: &VolumeKey| view.volumes.get(key).map(|stored| &stored.record);
    let service = keys.iter().find_map(|key| view.volume_users(key).first().copied());
    let job = service.and_then(|name| view.jobs.get(name)).map(|stored| &stored.record.job);
    let application = job.map(Job::application_name);
    let application =
        application.or(keys.iter().find_map(record).map(VolumeRecord::application_name));
    DumpTarget {
        application: application.unwrap_or(DEFAULT_APPLICATION).to_owned(),
        service: service.unwrap_or_default().to_owned(),
        instance: keys.first().map_or(0, |key| key.1),
        volumes: keys
            .iter()
            .map(|key| (key.0.clone(), record(key).map_or(0, VolumeRecord::data_id)))
            .collect(),
        action,
    }
}

/// Lists all volumes for a backup. Retention keeps the last copy of each.
pub fn dump_targets(view: &JobSnapshot) -> Vec<DumpTarget> {
    let existing = view.volumes.iter().filter(|(_, volume)| !volume.record.removing);
    let unreadable =
        Vec::from_iter(view.unreadable.keys().filter_map(|key| match parse(key.as_bytes())? {
            Key::Volume(name, number) | Key::PendingLoad(name, number) => Some((name, number)),
            _ => None,
        }));
    let mut keys: BTreeSet<&VolumeKey> = view.pending_loads.keys().chain(&unreadable).collect();
    keys.extend(existing.map(|(key, _)| key));
    keys.retain(|key| {
        !is_trial_volume(&view.pending_loads, key) && !is_moment_copy_volume(view, &key.0)
    });
    let mut instances: BTreeMap<(&str, u32), BTreeSet<VolumeKey>> = BTreeMap::new();
    for key in keys {
        let service = volume_user(&view.grants, &view.jobs, key).unwrap_or_default();
        instances.entry((service, key.1)).or_default().insert(key.clone());
    }
    let mut targets = Vec::new();
    let mut copied = BTreeSet::new();
    let mut supplements = Vec::new();
    for ((service, instance), mut keys) in instances {
        match dump_action(view, service, instance) {
            Some(action @ DumpAction::Run(_)) => {
                let scope = view.jobs[service].record.job.dump_scope();
                let mut dumped = keys.clone();
                dumped.retain(|key| scope.volumes.contains(key.0.as_str()));
                keys.retain(|key| !scope.replaces_files_of(&key.0));

                let list = if scope.is_guess { &mut supplements } else { &mut targets };
                list.extend((!dumped.is_empty()).then(|| target(view, &dumped, action)));
            }
            Some(action) => {
                targets.push(target(view, &keys, action));
                continue;
            }
            None => {}
        }
        for key in keys {
            match obstacle_to_copy(view, &key) {
                Some(action) => targets.push(target(view, &[key].into(), action)),
                None => drop(copied.insert(key)),
            }
        }
    }
    while let Some(first) = copied.first().cloned() {
        let mut group = volume_group(&view.jobs, &view.volumes, &first);
        group.retain(|key| key.1 == first.1 && copied.remove(key));
        let ids = group.iter().map(|key| VolumeId::new(key, &view.volumes[key].record));
        let action = DumpAction::CopyFiles(view.volumes[&first].record.node.clone(), ids.collect());
        targets.push(target(view, &group, action));
    }
    // A restore takes a volume's first copy, and only the files are known to be whole.
    targets.extend(supplements);
    targets.extend(orphaned_volumes(view).map(|(node, orphan)| DumpTarget {
        application: DEFAULT_APPLICATION.into(),
        service: String::new(),
        instance: orphan.instance,
        volumes: [(orphan.name.clone(), orphan.created_ms)].into(),
        action: DumpAction::Skip(describe_skipped_orphan(&view.volumes, node, orphan)),
    }));
    add_host_paths(view, &mut targets);
    targets
}

fn describe_skipped_orphan(volumes: &VolumeTable, node: &str, orphan: &VolumeId) -> String {
    let label = synod_jobs_records::volume_label(&orphan.key());
    let removal = synod_advice::volume_remove_orphan(label, orphan.created_ms);

    match former_major(volumes, &orphan.name).filter(|former| former.directory.id == *orphan) {
        Some(former) => format!(
            "it is an orphan on {node}, and the only way back to PostgreSQL {}. Once you need none, {removal} deletes it",
            former.major
        ),
        None => format!("it is an orphan on {node}: {removal} deletes it"),
    }
}

/// Adds the machines' own directories that jobs write to. A backup says that it lacks those that no dump
/// command stands for.
fn add_host_paths(view: &JobSnapshot, targets: &mut Vec<DumpTarget>) {
    for HostData { node, path, job, standing, .. } in host_data(view) {
        let reason = match standing {
            HostStanding::Dumped => None,
            HostStanding::Stopped => Some(format!("its service {} is stopped", job.name)),
            HostStanding::Excluded => Some(format!("{EXCLUDE_VARIABLE} of {} lists it", job.name)),
            HostStanding::Undumped => {
                Some(format!("it is a host path on {node}, and in no backup"))
            }
        };
        let action = reason.map(DumpAction::Skip).or_else(|| dump_action(view, &job.name, 0));
        let Some(action) = action else { continue };

        // The command runs once for all that it stands for.
        let is_same_run = |target: &&mut DumpTarget| {
            matches!(action, DumpAction::Run(_))
                && (&target.service, target.instance, &target.action) == (&job.name, 0, &action)
        };
        match targets.iter_mut().find(is_same_run) {
            Some(target) => drop(target.volumes.insert(path.to_owned(), 0)),
            None => targets.push(DumpTarget {
                application: job.application_name().to_owned(),
                service: job.name.clone(),
                instance: 0,
                volumes: [(path.to_owned(), 0)].into(),
                action,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::moment_copy::{copy_at, without_temporary_jobs};
    use synod_jobs_records::state::keys;
    use synod_jobs_records::{Isolation, NodeOffer, Stored, VolumeMount};

    fn stored<T>(record: T) -> Stored<T> {
        Stored { record, created: 1, modified: 1, session: 0 }
    }

    #[test]
    fn unreadable_record_fails_the_backup_and_makes_no_orphan() {
        let id = VolumeId { name: "db".into(), instance: 0, created_ms: 1 };
        for key in [keys::volume("db", 0), keys::pending_load("db", 0), keys::job("db")] {
            let mut view = JobSnapshot::default();
            let offer = NodeOffer { orphaned_volumes: vec![id.clone()], ..NodeOffer::default() };
            view.offers.insert("a".into(), stored(offer));
            if key != keys::volume("db", 0) {
                let record = VolumeRecord { node: "a".into(), created_ms: 1, ..Default::default() };
                view.volumes.insert(id.key(), stored(record));
            }
            view.unreadable.insert(key.clone(), 1);
            let actions = Vec::from_iter(dump_targets(&view).into_iter().map(|one| one.action));
            assert!(
                matches!(&actions[..], [DumpAction::Fail(why)] if why.contains(&key)),
                "{actions:?}"
            );
            assert_eq!(orphaned_volumes(&view).count(), 0);
        }
    }

    #[test]
    fn volume_of_a_copy_is_backed_up_only_if_another_service_mounts_it() {
        let add = |view: &mut JobSnapshot, job: Job| {
            let json = serde_json::json!({ "job": job, "submitted_ms": 1 });
            view.jobs.insert(job.name, stored(serde_json::from_value(json).unwrap()));
        };
        let original = Job {
            isolation: Some(Isolation::default()),
            volumes: vec![VolumeMount::new("data", "/data")],
            ..Job::service("db")
        };
        let copy = copy_at(&original, 0).unwrap();

        let mut view = JobSnapshot::default();
        view.volumes.insert(("data-at-000000".into(), 0), stored(VolumeRecord::default()));
        add(&mut view, copy.clone());
        assert!(dump_targets(&view).is_empty());
        assert!(without_temporary_jobs(view.clone()).volumes.is_empty());

        add(&mut view, Job { volumes: copy.volumes, ..original });
        assert_eq!(dump_targets(&view).len(), 1);
    }
}
