//! Chooses how a backup saves each volume: by its owner's dump command, or else as files.

use crate::state::keys::{Key, parse};
use crate::state::snapshot::VolumeTable;
use crate::volumes::coverage::{HostData, HostStanding, host_data};
use crate::volumes::load::running_instance;
use crate::volumes::orphans::{check_volume_readable, orphaned_volumes};
use crate::volumes::placement::{lacks_volume_data, volume_user};
use crate::volumes::postgres_major::former_major;
use crate::volumes::switch::volume_group;
use crate::volumes::trial::is_trial_volume;
use crate::volumes::wal_archive::is_moment_copy_volume;
use crate::{
    DEFAULT_APPLICATION, DUMP_VARIABLE, Database, Job, JobSnapshot, Script, VolumeId, VolumeKey,
    VolumeRecord,
};
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use synod_base::is_planted;

/// The variable in a job's environment that lists the volumes and host paths that need no backup, by
/// their source or their mount path.
const EXCLUDE_VARIABLE: &str = "SYNOD_BACKUP_EXCLUDE";
/// The variable with the seconds for which a copy of its volumes may pause a job.
const PAUSE_VARIABLE: &str = "SYNOD_BACKUP_PAUSE_S";
/// The copies of all other applications wait meanwhile.
const PAUSE_SECONDS_MAX: u64 = 600;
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

impl Job {
    /// Returns the pause to which the job's owner has agreed. A primary would lose its role in it.
    pub fn permitted_pause(&self) -> Option<Duration> {
        let seconds: u64 = self.command_in(PAUSE_VARIABLE)?.parse().ok()?;
        self.primary_check().is_none().then(|| Duration::from_secs(seconds.min(PAUSE_SECONDS_MAX)))
    }

    /// Returns whether the job declines backups of a volume, or of a host path.
    pub fn excludes_from_backups(&self, source: &str) -> bool {
        let volumes = self.volumes.iter().map(|mount| (mount.name.as_str(), mount.path.as_str()));
        let mut mounts = volumes.chain(self.host_data()).filter(|(own, _)| *own == source);
        mounts.any(|(_, path)| self.lists_mount(EXCLUDE_VARIABLE, source, path))
    }
}

/// Returns a job that keeps a volume out of backups. A stopped one has no say over a volume that is in use.
pub fn job_excluding<'a>(view: &'a JobSnapshot, key: &VolumeKey) -> Option<&'a Job> {
    let is_unused = view.volume_users(key).is_empty();
    let jobs = view.jobs.values().filter(|stored| is_unused || !stored.record.stopped);
    jobs.map(|stored| &stored.record.job).find(|job| job.excludes_from_backups(&key.0))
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
        let probe = job.redis_probe().filter(|_| database == Database::Redis);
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
    let label = crate::volume_label(&orphan.key());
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
