//! `synod copy-data`: gives an application a scrubbed copy of another's data.
//!
//! **Invariants**
//! - The source is only read.
//! - Unscrubbed data is only in a [workbench](crate::workbench) of the source's application, with the source's
//!   spec. So the target's team has no say in what sees it, and the cluster deletes it however the attempt ends.
//! - Whatever may quote that data is reported as output, which only the source's team sees. Errors are logged.
//!   The output of a server that has that data is not stored.
//! - One [`Sequence`] switches all of the target's volumes, after all parts have been scrubbed.

mod scrubbing;

use crate::cluster::Jobs;
use crate::model::data_copy::{Part, check_deleted, kept_volumes, plan_copy};
use crate::model::sequence::{Effect, Sequence};
use crate::sequence::{Earlier, Runner, new_id};
use crate::volume_move::wait_for_services;
use crate::volume_transfer::{Reseeder, await_seed};
use crate::{Context, OpResult, workbench};
use scrubbing::Scrubbed;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use synod_base::printable;
use synod_jobs_client::now_ms;
use synod_jobs_records::volumes::operations::DataCopy;
use synod_jobs_records::volumes::sequence_state::{Directory, Health, Source};
use synod_jobs_records::volumes::switch::plan_replacement;
use synod_jobs_records::{
    ApplicationKeys, JobSnapshot, SeedSource, VolumeId, VolumeKey, VolumeSwitch,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the services may take to run again after an attempt was interrupted.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);

pub fn run(context: &Context, application: &str, request: &DataCopy) -> OpResult {
    let jobs = &Jobs::connect_with_thread(context)?;
    if request.dry_run {
        return preview(jobs, application, request);
    }

    // A second switch would discard what was written since the first.
    let mut earlier = jobs.runtime.block_on(Earlier::finish(context, &jobs.client, &[]));
    if let Some(failure) = earlier.failures.pop() {
        return Err(failure);
    }
    let volumes = match earlier.done.pop() {
        Some(volumes) => volumes,
        None => copy(jobs, application, request)?,
    };

    let view = jobs.view()?;
    for job in view.jobs_with(&volumes).into_iter().filter(|job| job.is_reseedable()) {
        let seeded = jobs.runtime.block_on(await_seed(context, &jobs.client, &view, job));
        seeded.map_err(|reason| format!("the data is in place, but {reason}"))?;
    }
    jobs.runtime.block_on(wait_for_services(context, &jobs.client, &volumes))?;

    let source = &request.source;
    let names = BTreeSet::from_iter(volumes.iter().map(|key| &key.0));
    context.report(
        json!({ "application": application, "source": source, "dry_run": false, "volumes": names }),
        vec![format!("{application} has a copy of the data of {source}")],
    );
    Ok(())
}

fn preview(jobs: &Jobs<'_>, application: &str, request: &DataCopy) -> OpResult {
    let (view, parts) = plan(jobs, application, request)?;
    let effects = describe(&view, application, &parts);
    let names =
        BTreeSet::from_iter(parts.iter().flat_map(|one| one.outputs.values()).map(|key| &key.0));

    let json = json!({
        "application": application, "source": request.source, "dry_run": true,
        "volumes": names, "effects": effects,
    });
    jobs.context.report(json, effects);
    Ok(())
}

fn describe(view: &JobSnapshot, application: &str, parts: &[Part]) -> Vec<String> {
    let kept = kept_volumes(view, application, parts).into_iter();
    let kept = kept.map(|name| format!("volume {name}: keeps its data"));
    parts.iter().map(Part::describe).chain(kept).collect()
}

/// Makes all checks that need no copy.
fn plan(
    jobs: &Jobs<'_>,
    application: &str,
    request: &DataCopy,
) -> OpResult<(JobSnapshot, Vec<Part>)> {
    let started = Instant::now();
    loop {
        let view = jobs.view()?;
        let parts = plan_copy(&view, application, request)
            .and_then(|parts| plan_switch(jobs, &view, &parts).map(|_| parts));

        match parts {
            Ok(parts) => return Ok((view, parts)),
            Err(_) if jobs.context.journal.is_repeated() && started.elapsed() < SETTLE_TIMEOUT => {
                std::thread::sleep(POLL_INTERVAL);
            }
            Err(reason) => return Err(format!("nothing was copied: {reason}")),
        }
    }
}

fn plan_switch(jobs: &Jobs<'_>, view: &JobSnapshot, parts: &[Part]) -> OpResult<VolumeSwitch> {
    let mut whole = None::<VolumeSwitch>;
    for part in parts {
        let records = part.records(view)?;
        let job = &part.target.job;

        let switch = if job.is_reseedable() {
            let seed = part.target.instance;
            let reseeder = Reseeder { context: jobs.context, jobs: &jobs.client, job, seed };
            let source = SeedSource::Copies(records);
            jobs.runtime.block_on(reseeder.plan(view, source, ApplicationKeys::new()))?
        } else {
            plan_replacement(view, &records, &view.jobs_with(records.keys()), now_ms())?
        };
        whole = Some(match whole {
            Some(whole) => whole.join(switch)?,
            None => switch,
        });
    }
    whole.ok_or_else(|| "there is nothing to copy".into())
}

/// Returns the volumes that have got other data.
fn copy(jobs: &Jobs<'_>, application: &str, request: &DataCopy) -> OpResult<Vec<VolumeKey>> {
    let context = jobs.context;
    let claim = crate::trial::take_claim(context, &jobs.runtime, &jobs.client)?;

    let mut has_begun = false;
    let switched = workbench::clear(jobs).and_then(|()| {
        let (view, parts) = plan(jobs, application, request)?;
        describe(&view, application, &parts).iter().for_each(|line| context.note(line));

        has_begun = true;
        let mut copies = Vec::new();
        for part in &parts {
            copies.push(Scrubbed::prepare(jobs, part).map_err(|reason| {
                reason.lines().for_each(|line| context.note(&printable(line)));
                format!("the copy of {} has failed. {application} keeps its data", part.service)
            })?);
        }
        switch(jobs, &parts, &copies)
    });

    // Once the claim has ended, the leader removes whatever is left.
    match workbench::clear(jobs).and_then(|()| check_deleted(&jobs.view()?)) {
        Err(reason) if has_begun => context.warn(&format!(
            "the temporary copy, which may have unscrubbed data, is not deleted yet: {reason}. \
             The cluster deletes it when it can, and `synod volume list` shows it until then"
        )),
        Ok(()) if has_begun && switched.is_err() => context.note("the temporary copy is deleted"),
        _ => {}
    }
    let _ = jobs.call(claim.release());
    switched
}

fn switch(jobs: &Jobs<'_>, parts: &[Part], copies: &[Scrubbed<'_>]) -> OpResult<Vec<VolumeKey>> {
    let view = jobs.view()?;
    let switch = plan_switch(jobs, &view, parts);
    let switch = switch.map_err(|reason| format!("nothing was copied: {reason}"))?;

    let destination = |key: &VolumeKey| {
        let record = switch.record_of(key).ok_or("the switch lacks a volume")?;
        Ok(Directory { node: record.node.clone(), id: VolumeId::new(key, record) })
    };
    let sequence =
        Sequence::switch(new_id(), &view, switch.clone(), Source::Files, Health::Deferred);
    let mut runner = Runner::new(jobs.context, &jobs.client, sequence);

    let switched = runner.run(&jobs.runtime, &mut |effect, view| match effect {
        Effect::Stage => copies.iter().try_for_each(|copy| copy.deliver(&destination)),
        _ => parts.iter().try_for_each(|part| part.records(view).map(drop)),
    });
    runner.note_leftovers();
    switched.map(|()| switch.replaced.keys().cloned().collect())
}
