//! `synod volume restore --time`: returns a database to a moment, beside the original or in its place.

use super::Recovery;
use super::replay::{self, Replay};
use crate::OpResult;
use crate::load::Loader;
use crate::model::moment_copy::{copy_at, has_begun_copy};
use crate::model::postgres_major::check_postgres_archive;
use crate::model::sequence::{Effect, Sequence};
use crate::saved::application_keys;
use crate::sequence::{Runner, new_id, stored_states};
use crate::volume_transfer::Reseeder;
use serde_json::json;
use std::time::Duration;
use synod_backup::wal_archive::Window;
use synod_formats::format_timestamp_ms;
use synod_jobs_client::now_ms;
use synod_jobs_records::volumes::sequence_state::{Health, Source};
use synod_jobs_records::volumes::switch::plan_replacement;
use synod_jobs_records::{ApplicationKeys, DEFAULT_APPLICATION, Job, SeedSource, VolumeRecord};

/// How long after a moment its WAL is waited for, and the delay between two looks.
const ARCHIVE_DELAY_MS: u64 = 90_000;
const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Returns the windows of the cluster, after those of the originals that it had not replaced by that time.
fn windows_for(
    recovery: &Recovery<'_>,
    job: &Job,
    time_ms: u64,
    is_confined: bool,
) -> OpResult<Vec<Window>> {
    let repository = recovery.repository;
    // A team may name a backup of the original, which must not open that cluster's whole archive.
    let own = repository.own_cluster.as_deref().filter(|_| is_confined);
    let cluster = own.unwrap_or(recovery.manifest.cluster_id());
    let lineage = repository.lineage().map_err(|e| e.to_string())?;

    let mut windows = Vec::new();
    for origin in lineage.origins(cluster).iter().rev().filter(|it| time_ms <= it.rebuilt_ms) {
        let mut inherited = replay::windows(repository, &origin.cluster, job)?;
        // After the restored backup, the original may have given the name to another team.
        inherited.retain(|it| !is_confined || it.series.revision <= origin.revision.unsigned_abs());
        windows.extend(inherited);
    }

    windows.extend(replay::windows(repository, cluster, job)?);
    Ok(windows)
}

/// Returns the window with the latest base backup that leads to a time.
fn find_window(
    recovery: &Recovery<'_>,
    job: &Job,
    time_ms: u64,
    first_revision: i64,
) -> OpResult<Window> {
    let mut has_waited = false;
    loop {
        let mut windows = windows_for(recovery, job, time_ms, first_revision > 0)?;
        windows.retain(|window| window.series.revision >= first_revision.unsigned_abs());
        if let Some(index) = windows.iter().rposition(|window| window.covers(time_ms)) {
            return Ok(windows.swap_remove(index));
        }
        let spans = Window::spans(&windows);
        let name = &job.name;
        let Some((_, end_ms)) = spans.last() else {
            return Err(format!("database {name} has no WAL archive in this target yet"));
        };
        let is_recent = now_ms().checked_sub(time_ms).is_some_and(|age| age < ARCHIVE_DELAY_MS);
        if time_ms < *end_ms || !is_recent {
            let spans = spans.iter().map(|(start, end)| {
                format!("{} to {}", format_timestamp_ms(*start), format_timestamp_ms(*end))
            });
            return Err(format!(
                "the archive of {name} does not have {}. It has:\n  {}",
                format_timestamp_ms(time_ms),
                Vec::from_iter(spans).join("\n  ")
            ));
        }
        if !std::mem::replace(&mut has_waited, true) {
            recovery.context.note("waiting for the WAL of that moment to reach the archive");
        }
        std::thread::sleep(ARCHIVE_POLL_INTERVAL);
    }
}

fn saved_keys(recovery: &Recovery<'_>, job: &Job) -> OpResult<ApplicationKeys> {
    let mut saved =
        application_keys(recovery.repository, recovery.manifest, job.application_name())?;
    // Patroni keeps its current settings.
    saved.retain(|key, _| !key.ends_with("/config"));
    Ok(saved)
}

struct Restore<'a> {
    recovery: &'a Recovery<'a>,
    loader: Loader<'a>,
    replay: Replay,
    /// The new volume's owner, and the source of its data.
    record: VolumeRecord,
}

impl Restore<'_> {
    fn replace(&self, job: &Job) -> OpResult {
        let Restore { recovery, loader, replay, record } = self;
        let view = loader.view()?;
        let current = job.replica_keys().find_map(|key| view.volumes.get(&key));
        let origin_ms = current.map_or(0, |stored| stored.record.data_id());
        let record = VolumeRecord { origin_ms, ..record.clone() };
        let source =
            SeedSource::Copies(job.volume_keys(0).map(|key| (key, record.clone())).collect());
        let saved = saved_keys(recovery, job)?;
        let reseeder = Reseeder { context: recovery.context, jobs: &loader.jobs, job, seed: 0 };
        let switch = recovery.runtime.block_on(reseeder.plan(&view, source, saved.clone()))?;
        if recovery.dry_run {
            return Ok(());
        }

        let mut runner = reseeder.runner(reseeder.begin(&view, &switch, Source::Moment));
        runner.saved_keys = saved;
        reseeder.run(&recovery.runtime, &mut runner, &mut |_| {
            replay.send(recovery.context, loader, &switch)
        })
    }

    fn start_beside(&self, copy: &Job) -> OpResult {
        let Restore { recovery, loader, replay, record } = self;
        let view = loader.view()?;
        let records = copy.volume_keys(0).map(|key| (key, record.clone())).collect();
        let switch = match has_begun_copy(&view.jobs, &view.volumes, copy, record)? {
            true => None,
            false => Some(plan_replacement(&view, &records, &[copy], now_ms())?),
        };
        if recovery.dry_run {
            return Ok(());
        }

        let health =
            Health::NewService { job: copy.name.clone(), timeout_ms: copy.catch_up_millis() };
        let sequence = match switch.clone() {
            Some(switch) => Sequence::switch(new_id(), &view, switch, Source::Files, health),
            None => Sequence::switched(
                new_id(),
                &view,
                copy.volume_keys(0).collect(),
                Source::Files,
                health,
            ),
        };

        let mut runner = Runner::new(recovery.context, &loader.jobs, sequence);
        runner.service = Some(copy.clone());
        runner.run(&recovery.runtime, &mut |effect, view| match (effect, &switch) {
            (Effect::Stage, Some(switch)) => replay.send(recovery.context, loader, switch),
            // Something else may have taken the copy's names during the transfer.
            _ => has_begun_copy(&view.jobs, &view.volumes, copy, record).map(drop),
        })
    }
}

/// Finishes a replacement that was interrupted after its switch. It replaces nothing again, because
/// clients may have written since.
pub(super) fn resume(recovery: &Recovery<'_>, job: &Job, time_ms: u64) -> OpResult {
    let loader = Loader::connect(recovery.repository, &recovery.runtime, recovery.context)?;
    let view = loader.view()?;
    let name = &job.name;
    let records = Vec::from_iter(view.volumes.iter().filter(|(key, _)| job.owns(&key.0)));
    let unconfirmed = records.iter().filter(|(_, stored)| stored.record.is_unconfirmed);
    let volumes = Vec::from_iter(unconfirmed.map(|(key, _)| (*key).clone()));
    let seed = volumes.first().map_or(0, |key| key.1);
    let reseeder = Reseeder { context: recovery.context, jobs: &loader.jobs, job, seed };

    let sequence = match stored_states(recovery.context).pop() {
        Some(state) => Some(Sequence::resume(state)),
        None => (!volumes.is_empty()).then(|| reseeder.take_over(&view, volumes)),
    };
    if let Some(sequence) = sequence.filter(|_| !recovery.dry_run) {
        recovery.context.note(&format!("database {name}: finish the interrupted restore"));
        let mut runner = reseeder.runner(sequence);
        runner.saved_keys = saved_keys(recovery, job).unwrap_or_else(|reason| {
            recovery.context.warn(&format!("going on without the backup's keys: {reason}"));
            ApplicationKeys::new()
        });
        reseeder.run(&recovery.runtime, &mut runner, &mut |_| Ok(()))?;
    }

    if !records.iter().any(|(_, stored)| stored.record.loaded_from == format_timestamp_ms(time_ms))
    {
        return Err(format!(
            "database {name} has returned to its earlier data, or was moved or restored meanwhile: check its data before you restore it again"
        ));
    }
    report(recovery, &loader, name, job, None)
}

pub(super) fn restore(
    recovery: &Recovery<'_>,
    job: &Job,
    time_ms: u64,
    first_revision: i64,
) -> OpResult {
    let Recovery { context, replace, dry_run, .. } = *recovery;
    let loader = Loader::connect(recovery.repository, &recovery.runtime, context)?;
    let is_interrupted = loader.view()?.volumes.iter().any(|(key, stored)| {
        let VolumeRecord { fallback, loaded_from, .. } = &stored.record;
        job.owns(&key.0) && fallback.is_some() && *loaded_from == format_timestamp_ms(time_ms)
    });
    if replace && is_interrupted && !dry_run {
        return resume(recovery, job, time_ms);
    }
    let replay = find_window(recovery, job, time_ms, first_revision)
        .and_then(|w| Replay::new(w, Some(time_ms)));
    let replay = replay.map_err(|reason| format!("nothing was changed: {reason}"))?;
    if let Some(major) = replay.major() {
        let fits = check_postgres_archive(&loader.view()?, job, major);
        fits.map_err(|reason| format!("nothing was changed: {reason}"))?;
    }

    let time = format_timestamp_ms(time_ms);
    let base = format_timestamp_ms(replay.window.start_ms());
    let name = &job.name;
    let owner = Some(job.application_name()).filter(|name| *name != DEFAULT_APPLICATION);
    let record = VolumeRecord {
        application: owner.unwrap_or_default().into(),
        loaded_from: time.clone(),
        ..VolumeRecord::default()
    };
    let restore = Restore { recovery, loader, replay, record };
    let plan = format!("database {name}: restore {time}, from the base backup of {base}");
    let restored = if replace {
        recovery.context.note(&format!("{plan}; the data of all replicas becomes orphans"));
        restore.replace(job).map(|()| job.clone())?
    } else {
        let copy = copy_at(job, time_ms)?;
        copy.validate()?;
        recovery.context.note(&format!("{plan}, as the new service {}", copy.name));
        restore.start_beside(&copy).map(|()| copy)?
    };
    report(recovery, &restore.loader, name, &restored, Some(&base))
}

/// Reports the moment that `restored` has reached, which is the database `name` or its copy.
fn report(
    recovery: &Recovery<'_>,
    loader: &Loader<'_>,
    name: &str,
    restored: &Job,
    base: Option<&str>,
) -> OpResult {
    let Recovery { context, dry_run, .. } = *recovery;
    let service = &restored.name;
    let volumes = Vec::from_iter(restored.own_volumes().map(|v| &v.name));
    let reached = (!dry_run).then(|| replay::reached(context, loader, (service, 0))).transpose()?;
    let volume = json!({
        "service": service, "instance": 0, "kind": "files", "names": volumes, "created": base,
        "replicas": restored.count, "loaded": !dry_run, "reached": reached, "error": null,
    });
    let line = reached.map(|reached| format!("restored database {service} as of {reached}"));
    let json = json!({ "volumes": [volume], "emptied": [], "dry_run": dry_run });
    context.report(json, Vec::from_iter(line));

    if !dry_run {
        for volume in volumes.into_iter().filter(|_| service != name) {
            let stop = synod_advice::job_stop(service);
            let remove = synod_advice::volume_remove(volume);
            context.advise(&format!(
                "{name} is unchanged. When you are done with the copy, run {stop} and {remove}"
            ));
        }
    }
    Ok(())
}
