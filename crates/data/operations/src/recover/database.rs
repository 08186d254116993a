//! Restores a replicated database as a whole, from the copy of one replica or from its WAL archive.

use super::Recovery;
use super::dumps::Plan;
use super::files::restored_record;
use super::replay::{self, Replay};
use crate::cluster::with_retries;
use crate::load::Loader;
use crate::rebuild::missing_releases;
use crate::saved::{application_keys, archived_until_ms};
use crate::summary::describe_copy;
use crate::volume_transfer::Reseeder;
use crate::volumes::RemoteCommand;
use crate::{OpResult, replicas};
use synod_backup::wal_archive::WalArchive;
use synod_backup::{BackupError, Manifest, Selection, VolumeCopy};
use synod_formats::format_timestamp_ms;
use synod_jobs_client::exec::VolumeOperation;
use synod_jobs_records::releases::ROLLED_FORWARD;
use synod_jobs_records::volumes::sequence_state::Source;
use synod_jobs_records::{
    ApplicationKeys, Job, SeedSource, VolumeId, VolumeKey, VolumeSwitch, etcd_prefix, volume_label,
};
use synod_jobs_rules::volumes::load::{VolumeCondition, volume_condition};

/// The restore of one database.
pub(super) struct DatabaseRestore<'a> {
    pub job: Job,
    copy: VolumeCopy<'a>,
    work: Work,
    /// After a success: the moment that was reached, if the database was rolled forward.
    pub result: Option<OpResult<Option<String>>>,
}

enum Work {
    Switch(VolumeSwitch, Option<Box<Replay>>),
    /// An interrupted restore has already switched to these directories.
    Confirm(Vec<VolumeId>),
}

/// Returns the directories that an interrupted restore of this copy has put in place.
fn unconfirmed(plan: &Plan<'_>, job: &Job, copy: &VolumeCopy<'_>) -> Vec<VolumeId> {
    let directory = |key: VolumeKey| {
        let record = &plan.view.volumes.get(&key)?.record;
        (record.is_unconfirmed
            && record.loaded_from.trim_end_matches(ROLLED_FORWARD) == copy.backup.id)
            .then(|| VolumeId::new(&key, record))
    };
    job.volume_keys(copy.volumes.instance).filter_map(directory).collect()
}

/// Fails unless a database that has data needs nothing from the backup.
fn check_kept(plan: &Plan<'_>, job: &Job, backup: &Manifest) -> OpResult {
    let replace = "With --replace, all its replicas switch to the backup's data, and what they have becomes orphans";
    if plan.recovery.only.is_some() {
        return Err(format!("it has data. {replace}"));
    }
    let mut records = job.replica_keys().filter_map(|key| plan.view.volumes.get(&key));
    if records.all(|v| v.record.data_id() > backup.created_ms() && v.record.loaded_from.is_empty())
    {
        return Err(format!("it was created empty after the backup. {replace}"));
    }
    match job.replica_keys().find(|key| volume_condition(&plan.view, &job.name, key).needs_load()) {
        Some(key) => Err(format!(
            "only some of its replicas have data. After {}, that replica copies the primary. {replace}",
            synod_advice::volume_forget(volume_label(&key))
        )),
        None => Ok(()),
    }
}

/// Returns whether the selected backup is its cluster's latest.
fn reads_latest(recovery: &Recovery<'_>) -> OpResult<bool> {
    match recovery.repository.select(Selection::LatestOf(&recovery.manifest.cluster)) {
        Ok(latest) if latest.id == recovery.manifest.id => Ok(true),
        // The backup was the latest when the first attempt chose it.
        Ok(_) if recovery.context.journal.steps().backup.is_some() => Ok(true),
        // The selected backup is readable, so a damaged one is newer.
        Ok(_) | Err(BackupError::Damaged { .. }) => Ok(false),
        Err(e) => Err(e.to_string()),
    }
}

/// Returns the replay to the end of the archive, if the database was lost and the archive is newer than
/// its copy. Whoever names a volume or an older backup, or replaces the data that was backed up, wants
/// the copy: the archive would repeat the mistake that they are undoing.
fn roll_forward(
    plan: &Plan<'_>,
    job: &Job,
    copy: &VolumeCopy<'_>,
    saved: &ApplicationKeys,
) -> OpResult<Option<Replay>> {
    let recovery = plan.recovery;
    let copied_ms = copy.backup.created_ms();
    let has_original = job.replica_keys().any(|key| {
        volume_condition(&plan.view, &job.name, &key).has_data()
            && plan.view.volumes.get(&key).is_some_and(|v| v.record.data_id() <= copied_ms)
    });
    if !job.archives_wal()
        || job.own_volumes().count() > 1
        || recovery.only.is_some()
        || has_original
    {
        return Ok(None);
    }
    if !reads_latest(recovery)? {
        return Ok(None);
    }
    let cluster = &recovery.manifest.cluster;
    // A namesake that was created empty has another system ID.
    let is_saved = |id: u64| {
        saved.iter().any(|(key, value)| key.ends_with("/initialize") && *value == id.to_string())
    };
    let windows = replay::windows(recovery.repository, cluster, job)?.into_iter();
    let saved_windows = windows.filter(|window| is_saved(window.series.system_id));
    let Some(window) = saved_windows.max_by_key(|window| window.mark.time_ms) else {
        recovery.context.warn(&format!(
            "{} cannot roll forward, because this target has no WAL archive of it with a base backup. It will lack its commits after {}",
            job.name,
            format_timestamp_ms(copied_ms)
        ));
        return Ok(None);
    };
    if window.mark.time_ms <= copied_ms {
        return Ok(None);
    }

    // If the archive has not advanced since the backup ended, it may have stalled before the copy.
    if window.mark.time_ms <= archived_until_ms(recovery.repository, copy.backup, &job.name)?
        && replicas::position(recovery.context, recovery.repository, copy)?
            > Some(window.mark.into())
    {
        return Ok(None);
    }
    if window.series.has_successor().map_err(|e| e.to_string())? {
        recovery.context.warn(&format!(
            "the latest archive of {} has no base backup yet, so an earlier one is used. If you had just restored the database, repeat that with `--cluster {cluster}`",
            job.name
        ));
    }
    Replay::new(window, None).map(Some)
}

/// Fails if a restored database should have its latest commits, but had written those to a series without a base
/// backup. It needs only the cluster and the target, so it also judges what an earlier attempt has restored.
pub(super) fn check_latest(plan: &Plan<'_>, loader: &Loader<'_>, job: &Job) -> OpResult {
    let recovery = plan.recovery;
    if !job.archives_wal() || recovery.only.is_some() {
        return Ok(());
    }

    // A lost database gets the backup's copy if that is newer than the earlier series.
    let view = loader.view()?;
    let mut records = job.replica_keys().filter_map(|key| view.volumes.get(&key));
    let is_rolled = records.any(|stored| stored.record.loaded_from.ends_with(ROLLED_FORWARD));
    if !is_rolled && (recovery.replace || !reads_latest(recovery)?) {
        return Ok(());
    }

    let key = format!("{}db/initialize", etcd_prefix(job.application_name()));
    let saved = application_keys(recovery.repository, recovery.manifest, job.application_name())?;
    let system_id = saved.get(&key).map(|value| String::from_utf8_lossy(value).parse::<u64>());
    let Some(Ok(system_id)) = system_id else { return Ok(()) };

    // The restore has itself begun a series, which is named after this key's revision.
    let (_, entries) = with_retries(|| loader.call(loader.jobs.client().read_all(&key)))?;
    let revision = entries.get(key.as_bytes()).map_or(0, |entry| entry.modified);
    let own = format!("{revision}-{system_id}");

    let cluster = &recovery.manifest.cluster;
    let end_ms = WalArchive::new(loader.repository, cluster, job.application_name(), &job.name)
        .and_then(|archive| archive.superseded_end_before(&archive.series(&own)?))
        .map_err(|e| format!("cannot tell whether it has its latest commits: {e}"))?;
    let Some(end_ms) = end_ms else { return Ok(()) };

    if !is_rolled {
        return Err("it runs, but lacks its commits after the backup, because its latest WAL archive has no base backup".into());
    }
    Err(format!(
        "it runs, but lacks its commits after {}, when it had begun a WAL archive that has no base backup. \
         If you had just restored it, it has the replaced data: repeat that restore with `--cluster {cluster}`",
        format_timestamp_ms(end_ms)
    ))
}

/// Adds the way around an archive that cannot be used.
fn advise_copy(job: &Job, reason: &str) -> String {
    let volume = job.own_volumes().next().map_or("", |mount| &mount.name);
    let restore = synod_advice::volume_restore(volume).flag("--replace");
    format!(
        "{reason}. If that persists, {restore} takes the backup's older copy instead of the WAL archive"
    )
}

/// Plans the restore of a database.
pub(super) fn plan(plan: &mut Plan<'_>, loader: &Loader<'_>, job: &Job) -> OpResult {
    let recovery = plan.recovery;
    let name = &job.name;
    let conditions =
        Vec::from_iter(job.replica_keys().map(|key| volume_condition(&plan.view, name, &key)));
    let has_data = conditions.iter().any(VolumeCondition::has_data);
    let saved = || recovery.history.backups().iter().flat_map(Manifest::dumps);
    let Some(volume) = job.own_volumes().find(|mount| saved().any(|(v, _)| v.has(&mount.name)))
    else {
        if has_data && !recovery.replace {
            recovery.context.warn(&format!("the backups have no copy of database {name}"));
            return Ok(());
        }
        return Err("the backups have no copy of it".into());
    };
    let (copy, why) = replicas::choose(
        recovery.context,
        recovery.repository,
        recovery.history,
        &volume.name,
        recovery.replica,
    )?;
    plan.check_copy(job, &copy)?;
    let seed = copy.volumes.instance;
    let source = describe_copy(recovery.history, &copy);
    let work = if has_data && !recovery.replace {
        let directories = unconfirmed(plan, job, &copy);
        if directories.is_empty() {
            check_kept(plan, job, copy.backup)?;
            plan.lines.push(format!("database {name}: keep its data"));
            plan.counts.existing += 1;
            return Ok(());
        }
        plan.lines.push(format!("database {name}: finish the interrupted restore of {source}"));
        Work::Confirm(directories)
    } else {
        for condition in conditions.iter().filter(|_| !recovery.replace) {
            if let VolumeCondition::Stranded(node) = condition {
                let adopt = synod_advice::volume_adopt_all(node);
                return Err(format!("it has data on {node}: {adopt} reattaches it"));
            }
        }
        if !copy.volumes.is_files {
            return Err(format!(
                "only its primary can load the output of a dump command: get {}/{seed} with `synod backup dump`, \
                 and pass it to the restore command with `synod exec`",
                volume.name
            ));
        }
        let keys = job.volume_keys(seed).filter(|key| copy.volumes.has(&key.0));
        let saved_keys =
            application_keys(recovery.repository, copy.backup, job.application_name())?;
        let replay =
            roll_forward(plan, job, &copy, &saved_keys).map_err(|e| advise_copy(job, &e))?;
        let records = keys.map(|key| {
            let mut record = restored_record(plan, job, &key, &copy);
            record.loaded_from.extend(replay.as_ref().map(|_| ROLLED_FORWARD));
            (key, record)
        });
        let reseeder = Reseeder { context: recovery.context, jobs: &loader.jobs, job, seed };
        let planned = reseeder.plan(&plan.view, SeedSource::Copies(records.collect()), saved_keys);
        let switch = recovery.runtime.block_on(planned)?;
        let displaces = has_data || conditions.iter().any(VolumeCondition::needs_load);
        let effect = if displaces { "; the data of all replicas becomes orphans" } else { "" };
        plan.is_destructive |= displaces;
        let source = match &replay {
            Some(replay) => {
                format!(
                    "its WAL archive, to {} or later",
                    format_timestamp_ms(replay.window.mark.time_ms)
                )
            }
            None => format!("{source}, from replica {seed}, {why}"),
        };
        plan.lines.push(format!("database {name}: restore {source}{effect}"));
        if replay.is_some() {
            let missing = missing_releases(recovery.repository, recovery.manifest)?;
            plan.lines.extend(missing.get(job.application_name()).map(|lack| {
                format!("  warning: {lack}. A replay past that time has its migrations, but not its code")
            }));
        }
        plan.warn_about(&copy);
        Work::Switch(switch, replay.map(Box::new))
    };
    plan.databases.push(DatabaseRestore { job: job.clone(), copy, work, result: None });
    Ok(())
}

impl<'a> DatabaseRestore<'a> {
    pub fn source_of(&self, key: &VolumeKey) -> Option<&'a Manifest> {
        self.job.replica_keys().any(|own| own == *key).then_some(self.copy.backup)
    }

    /// Succeeds once the database runs with the data. Returns the moment to which it was rolled forward.
    pub fn run(&self, plan: &Plan<'_>, loader: &Loader<'_>) -> OpResult<Option<String>> {
        let job = &self.job;
        let seed = self.copy.volumes.instance;
        let is_rolled = match &self.work {
            Work::Switch(_, replay) => replay.is_some(),
            Work::Confirm(directories) => directories.iter().any(|id| {
                plan.view.volumes[&id.key()].record.loaded_from.ends_with(ROLLED_FORWARD)
            }),
        };
        if !is_rolled {
            return self.reseed(plan, loader).map(|()| None);
        }
        self.reseed(plan, loader).map_err(|reason| advise_copy(job, &reason))?;
        let reached = replay::reached(plan.recovery.context, loader, (&job.name, seed))?;
        loader.context.note(&format!("database {}: rolled forward to {reached}", job.name));
        Ok(Some(reached))
    }

    fn reseed(&self, plan: &Plan<'_>, loader: &Loader<'_>) -> OpResult {
        let recovery = plan.recovery;
        let job = &self.job;
        let seed = self.copy.volumes.instance;
        let reseeder = Reseeder { context: recovery.context, jobs: &loader.jobs, job, seed };
        let (switch, replay) = match &self.work {
            Work::Confirm(directories) => {
                let volumes = directories.iter().map(VolumeId::key).collect();
                let mut runner = reseeder.runner(reseeder.take_over(&plan.view, volumes));
                return reseeder.run(&recovery.runtime, &mut runner, &mut |_| Ok(()));
            }
            Work::Switch(switch, replay) => (switch, replay),
        };

        let lost = job.replica_keys().filter(|_| !recovery.replace).collect();
        let sequence = reseeder.begin(&plan.view, switch, Source::Files).only_while_lost(lost);
        let context = recovery.context;

        reseeder.run(&recovery.runtime, &mut reseeder.runner(sequence), &mut |view| {
            if let Some(replay) = replay {
                return replay.send(context, loader, switch);
            }

            context.note(&format!("restoring the files of {}/{seed} to {}", job.name, switch.node));
            let request = (VolumeOperation::Receive, switch.copies());
            let receiver = RemoteCommand::start_transfer(context, view, &switch.node, request)?;
            receiver.load(recovery.repository, self.copy.dump, &context.progress())
        })
    }

    /// Counts the result. In a dry run, counts what the restore would do.
    pub fn count(self, plan: &mut Plan<'_>) {
        let (VolumeCopy { backup, volumes, dump }, name) = (self.copy, &self.job.name);
        let error = self.result.clone().and_then(Result::err);
        plan.counts.details.push(serde_json::json!({
            "service": name, "instance": volumes.instance, "kind": "files", "names": volumes.names,
            "replicas": self.job.count, "backup": backup.id, "created": backup.created,
            "dump_bytes": dump.content_bytes(), "loaded": matches!(self.result, Some(Ok(_))), "error": error,
            "reached": self.result.and_then(Result::ok),
        }));
        match error {
            None => plan.counts.recovered += 1,
            Some(reason) => plan.fail(&format!("database {name}"), &reason),
        }
    }
}
