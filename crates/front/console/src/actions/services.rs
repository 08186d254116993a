//! Starts, stops, restarts and scales jobs and applications.

use super::call::{Call, Outcome, Receipt, Refusal};
use synod_changes::scaling::{InstanceCount, scaled};
use synod_changes::{label, lifecycle};
use synod_jobs_client::now_ms;
use synod_jobs_records::releases::Intent;
use synod_jobs_records::volumes::placement::successor_of;
use synod_jobs_records::{Job, JobSnapshot};

pub(super) async fn start(call: Call) -> Outcome {
    let name = &call.name;
    let record = call.record(&call.name).await?;
    if !record.job.is_lasting() {
        return Err(format!("{name} runs to completion: run it again instead").into());
    }
    let view = call.view(record.job.application_name()).await?;
    lifecycle::check_successor(&record.job, successor_of(&view.jobs, name), &[])?;
    let version = lifecycle::start(&call.jobs, &view, &record).await?;
    Ok(version.map(|version| Receipt::for_job(name, version)).unwrap_or_default())
}

pub(super) async fn stop(call: Call) -> Outcome {
    call.jobs.stop(&call.name).await?;
    Ok(Receipt::for_job(&call.name, "stopped"))
}

pub(super) async fn restart(call: Call) -> Outcome {
    let is_schedule = call.record(&call.name).await?.job.schedule.is_some();
    Ok(match call.jobs.restart(&call.name).await? {
        Some(version) => Receipt::for_job(&call.name, version),
        None if is_schedule => Receipt::default(),
        None => Receipt::for_job(&call.name, "finished"),
    })
}

/// Returns a service with its new size. Only a command turns autoscaling on or off.
fn resize(job: Option<&Job>, count: Option<u32>, range: Option<(u32, u32)>) -> Result<Job, String> {
    let job = job.ok_or("service not found")?;
    let count = match (&job.scaling, count, range) {
        (None, Some(count), None) => InstanceCount::Fixed(count),
        (Some(_), None, Some((min, max))) => InstanceCount::Between(min, max),
        (None, ..) => return Err("expected a count of at least 1".into()),
        (Some(_), ..) => {
            return Err("the service is autoscaled: specify min and max instead of a count".into());
        }
    };
    scaled(job, count, &label(job))
}

pub(super) async fn scale(call: Call) -> Outcome {
    let count = call.optional::<u32>("count")?;
    let range = call.optional::<u32>("min")?.zip(call.optional::<u32>("max")?);
    if call.record(&call.name).await?.stopped {
        return Err(format!("{} is stopped: start it first", call.name).into());
    }
    let version = call.jobs.deploy(&call.name, false, |job| resize(job, count, range)).await?;
    Ok(Receipt::for_job(&call.name, version))
}

pub(super) async fn run_schedule(call: Call) -> Outcome {
    let job = call.record(&call.name).await?.job;
    if job.schedule.is_none() {
        return Err(format!("job {:?} has no schedule", call.name).into());
    }
    let run = job.run_at(now_ms());
    call.jobs.submit(&run).await?;
    Ok(Receipt::for_job(&run.name, "finished"))
}

/// Returns the jobs that start with an application, and a notice for each that stays stopped.
fn jobs_to_start(view: &JobSnapshot, application: &str) -> (Vec<String>, Vec<String>) {
    let mut names = Vec::new();
    let mut notices = Vec::new();
    for record in view.jobs_of(application) {
        let job = &record.job;
        let name = &record.job.name;
        if !lifecycle::starts_with_application(view, job) {
            continue;
        }
        if !lifecycle::is_orphan(view, job, None, successor_of(&view.jobs, name).is_some()) {
            names.push(name.clone());
        } else if record.stopped {
            notices.push(format!(
                "{name} stays stopped, because a release or another service has taken its place"
            ));
        }
    }
    (names, notices)
}

pub(super) async fn start_all(call: Call) -> Outcome {
    let (names, notices) = jobs_to_start(&call.view(&call.name).await?, &call.name);
    if names.is_empty() {
        return Err(Refusal::conflict("there is no service to start"));
    }
    let mut receipt = call.submit(&call.name, Intent::Start(names)).await?;
    receipt.notices.extend(notices);
    Ok(receipt)
}

pub(super) async fn stop_all(call: Call) -> Outcome {
    if call.view(&call.name).await?.jobs_of(&call.name).next().is_none() {
        return Err(format!("the application {:?} is not deployed", call.name).into());
    }
    call.submit(&call.name, Intent::Stop(None)).await
}

fn jobs_to_restart(view: &JobSnapshot, application: &str) -> Vec<String> {
    let own = view.jobs_of(application);
    let running = own.filter(|record| lifecycle::restarts_with_application(view, record));
    running.map(|record| record.job.name.clone()).collect()
}

pub(super) async fn restart_all(call: Call) -> Outcome {
    let names = jobs_to_restart(&call.view(&call.name).await?, &call.name);
    if names.is_empty() {
        return Err(Refusal::conflict("no service is running"));
    }
    call.submit(&call.name, Intent::Restart(names)).await
}
