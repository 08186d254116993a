//! `synod deploy --upgrade-database`: gives a PostgreSQL another major version, or returns it to the last.
//!
//! **Invariants**
//! - The old directories are only read, and remain as orphans.
//! - An attempt needs no stored step. The service's spec shows whether the switch has happened, and until
//!   then each attempt begins anew.

mod conversion;

use crate::cluster::Jobs;
use crate::model::postgres_upgrade::{Cutover, Upgrade, is_settled, plan_upgrade};
use crate::volume_move::wait_for_services;
use crate::volume_transfer::Reseeder;
use crate::workbench::drive;
use crate::{Context, OpResult};
use conversion::Conversion;
use serde_json::json;
use std::time::{Duration, Instant};
use synod_base::printable;
use synod_client::SessionOptions;
use synod_jobs_client::now_ms;
use synod_jobs_records::volumes::operations::Wait;
use synod_jobs_records::volumes::postgres_major::DatabaseUpgrade;
use synod_jobs_records::{ApplicationKeys, VolumeKey};
use synod_jobs_rules::volumes::switch::wake_tasks_of;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long an interrupted attempt's holds may take to expire, and its database to be healthy again.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);

fn unchanged(reason: String) -> String {
    let lines = Vec::from_iter(reason.lines().map(printable));
    format!("the database keeps its version and its data: {}", lines.join("\n"))
}

pub fn run(context: &Context, request: &DatabaseUpgrade) -> OpResult {
    let jobs = &Jobs::connect_with_thread(context)?;

    // Once the claim has ended, the leader removes the temporary servers and their volumes.
    let take_claim = || crate::trial::take_claim(context, &jobs.runtime, &jobs.client);
    let claim = (!request.undo).then(take_claim).transpose()?;
    let switched = switch(jobs, request);
    if let Some(claim) = claim {
        let _ = jobs.call(claim.release());
    }

    switched?;
    finish(jobs, request)
}

fn plan(jobs: &Jobs<'_>, request: &DatabaseUpgrade) -> OpResult<Option<(Upgrade, Cutover)>> {
    let context = jobs.context;
    let started = Instant::now();
    let mut was_interrupted = context.journal.is_repeated();

    let (view, upgrade) = loop {
        let view = jobs.view()?;
        let is_late = started.elapsed() > SETTLE_TIMEOUT;
        was_interrupted |= !is_settled(request, &view);

        match plan_upgrade(request, &view) {
            Ok(None) => return Ok(None),
            Ok(Some(upgrade)) if is_late || is_settled(request, &view) => break (view, upgrade),
            Err(reason) if is_late || !was_interrupted => return Err(reason),
            _ => std::thread::sleep(POLL_INTERVAL),
        }
    };
    upgrade.check_way_back(&view)?;

    let switch = if upgrade.new.is_replicated_database() {
        let seed = upgrade.seed().1;
        let reseeder = Reseeder { context, jobs: &jobs.client, job: &upgrade.new, seed };
        jobs.runtime.block_on(reseeder.plan(
            &view,
            upgrade.seed_source(),
            ApplicationKeys::new(),
        ))?
    } else {
        upgrade.plan_single(&view, now_ms())?
    };

    let cutover = Cutover::new(&view, &upgrade, switch, now_ms())?;
    Ok(Some((upgrade, cutover)))
}

fn switch(jobs: &Jobs<'_>, request: &DatabaseUpgrade) -> OpResult {
    let Some((upgrade, cutover)) = plan(jobs, request)? else { return Ok(()) };
    let conversion = (!request.undo).then(|| Conversion::rehearse(jobs, &upgrade));
    let conversion = conversion.transpose().map_err(unchanged)?;

    let client = jobs.client.client();
    let session =
        jobs.call(client.open_session(SessionOptions::named("synod database upgrade")))?;
    let id = session.id();

    let stop = |spared: Option<&VolumeKey>| {
        jobs.context.journal.wait(Some(Wait::Stop { service: request.service.clone() }));
        let stopped = drive(jobs, "the stop", &|view| cutover.stop(view, spared, id, now_ms()));
        jobs.context.journal.wait(None);
        stopped
    };
    let stage = || -> OpResult {
        let Some(conversion) = &conversion else { return stop(None) };
        stop(Some(&upgrade.seed()))?;
        conversion.check_primary()?;
        stop(None)?;
        conversion.fill(&cutover.switch)
    };

    jobs.context.note(&format!(
        "stopping {}. After an interruption, it starts again with PostgreSQL {}",
        request.service, upgrade.from
    ));
    let switched = stage().map_err(unchanged).and_then(|()| {
        drive(jobs, "the switch", &|view| cutover.commit(view, id, now_ms())).map_err(|reason| {
            format!("{reason}. The version and the data still match: run it again")
        })
    });

    // After a failure, this ends the holds, so that the database need not wait for them to expire.
    let _ = jobs.runtime.block_on(jobs.context.await_quorum(session.close()));
    switched?;

    for write in wake_tasks_of(&jobs.view()?, &cutover.switch) {
        let _ = jobs.call(jobs.client.commit(write));
    }
    Ok(())
}

/// Reports the result, once the database is healthy with its new version.
fn finish(jobs: &Jobs<'_>, request: &DatabaseUpgrade) -> OpResult {
    let context = jobs.context;
    let service = &request.service;
    let view = jobs.view()?;
    let job = &view.jobs.get(service).ok_or("the service was removed meanwhile")?.record.job;
    let major = job.postgres_major().ok_or("the service was changed meanwhile")?;
    context.note(&format!("starting {service} with PostgreSQL {major}"));

    let replicas = || view.volumes.iter().filter(|(key, _)| key.0 == request.volume);
    let healthy = match replicas().find(|(_, stored)| stored.record.is_unconfirmed) {
        Some((key, _)) => {
            let reseeder = Reseeder { context, jobs: &jobs.client, job, seed: key.1 };
            let mut runner = reseeder.runner(reseeder.take_over(&view, vec![key.clone()]));
            reseeder.run(&jobs.runtime, &mut runner, &mut |_| Ok(()))
        }
        None => {
            let keys = Vec::from_iter(replicas().map(|(key, _)| key.clone()));
            jobs.runtime.block_on(wait_for_services(context, &jobs.client, &keys))
        }
    };

    let former = replicas().find_map(|(_, stored)| stored.record.former_major.as_deref());
    if let Some(former) = former {
        context.note(&format!(
            "the data of PostgreSQL {} is kept on {} as orphan {}: see `synod volume list`",
            former.major, former.directory.node, former.directory.id.created_ms
        ));
    }
    if !request.undo {
        let undo = synod_advice::deploy_undo_upgrade(job.application_name());
        context.advise(&format!("with the old tag, {undo} returns to it"));
    }
    healthy?;

    let json = json!({ "service": service, "postgres_major": major, "former": former });
    context.report(json, vec![format!("{service} runs PostgreSQL {major}")]);
    context.advise("the last backup's files are of the other version: run `synod backup create`");
    Ok(())
}
