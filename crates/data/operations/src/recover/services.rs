//! Recovers services: their specs, their routes, and the data in their volumes.

use super::batches::{Batches, version_of};
use super::dumps::{Plan, check_owner};
use super::{Counts, Recovery, files};
use crate::OpResult;
use crate::load::Loader;
use crate::saved::Saved;
use crate::summary::describe_host_dump;
use synod_api_records::routes::RouteTarget;
use synod_base::printable;
use synod_client::{Change, Condition};
use synod_jobs_records::volumes::operations::{PartCounts, Step};
use synod_jobs_records::{Job, JobSnapshot};
use synod_kv_state::KeyValue;

fn active_spec<'a>(view: &'a JobSnapshot, name: &str) -> Option<&'a Job> {
    view.jobs.get(name).filter(|stored| !stored.record.stopped).map(|stored| &stored.record.job)
}

/// Loads the dumps of all deployed services that are not stopped.
pub(super) fn recover_volumes(recovery: &Recovery<'_>) -> OpResult<Counts> {
    let loader = Loader::connect(recovery.repository, &recovery.runtime, recovery.context)?;
    let live = loader.view()?;
    let saved = Saved::read_unsealed(recovery.context, recovery.repository, recovery.manifest)?;
    let active = live.jobs.keys().filter_map(|name| active_spec(&live, name));
    let services: Vec<&Job> = active.filter(|job| !job.is_temporary()).collect();
    let mut plan = Plan::new(recovery, &loader, &services, &saved.jobs)?;
    let mut undeployed = 0;
    for (volumes, _) in recovery.manifest.dumps() {
        if volumes.is_of_host() {
            let notes = volumes.names.iter().map(|path| printable(&describe_host_dump(path)));
            notes.for_each(|text| recovery.context.warn(&text));
            continue;
        }
        let is_mounted = |job: &&Job| job.volumes.iter().any(|v| volumes.names.contains(&v.name));
        // A backup may have the volumes of temporary services.
        let is_temporary = saved.temporary.contains(&volumes.service);
        if !services.iter().any(is_mounted) && !volumes.service.is_empty() && !is_temporary {
            undeployed += 1;
            let service = printable(&volumes.service);
            recovery.context.note(&format!(
                "service {service} is not deployed: recover it with `--service {service}`"
            ));
        }
    }
    if recovery.review(&plan.lines, plan.is_destructive)? {
        files::restore_all(&mut plan, &loader);
        loader.finish(&mut plan.loads);
    }
    let mut counts = plan.into_counts();
    counts.skipped += undeployed;
    if undeployed > 0 && counts.recovered + counts.existing == 0 {
        counts.failures.push("no deployed service uses the volumes in the backup".into());
    }
    Ok(counts)
}

fn start(loader: &Loader<'_>, job: &Job) -> OpResult {
    // If an earlier attempt has started the service, a user has stopped it since.
    let journal = &loader.context.journal;
    let part = format!("service {}", job.name);
    if journal.steps().parts.contains_key(&part) {
        return Err(format!("the recovery is partly done, and {} was stopped meanwhile", job.name));
    }

    // The owners were checked against the backup, in which a service may have had another
    // application's volume.
    let jobs = loader.jobs.clone().with_take_over(true);
    let started = if job.is_service {
        loader.call(jobs.deploy(&job.name, false, |_| Ok(job.clone()))).map(drop)
    } else {
        loader.call(jobs.submit(job))
    };
    started.map_err(|reason| format!("cannot start {}: {reason}", job.name))?;

    journal.store(Step::Part { name: part, counts: PartCounts::default() })
}

/// Fails if `job` would start beside a service that may be the same program under a new name.
fn check_not_renamed(job: &Job, saved: &JobSnapshot, live: &JobSnapshot) -> OpResult {
    let new = live.jobs.keys().filter(|name| active_spec(saved, name).is_none());
    let services = new.filter_map(|name| active_spec(live, name)).filter(|other| other.is_service);
    let mut writers = services.filter_map(|o| Some((&o.name, job.volume_written_with(o)?)));
    match writers.next().filter(|_| active_spec(live, &job.name).is_none()) {
        Some((other, volume)) => Err(format!(
            "volume {volume} of {} is in use by service {other}, which was deployed after the backup. \
             Recover its data with `--service {other}`, or stop it first",
            job.name
        )),
        None => Ok(()),
    }
}

/// The routes of the recovered services.
#[derive(Default)]
struct Routes {
    saved: Vec<(String, KeyValue)>,
    /// The keys of those that replace a different route.
    replaced: Vec<String>,
    /// The number of those that exist, and are to stay.
    existing: u64,
}

impl Routes {
    fn plan(loader: &Loader<'_>, saved: Vec<KeyValue>, replace: bool) -> OpResult<Routes> {
        let client = loader.jobs.client();
        let mut routes = Routes::default();
        for route in saved {
            let key = String::from_utf8_lossy(&route.key).into_owned();
            match loader.call(client.get(&key))? {
                Some(_) if !replace => routes.existing += 1,
                Some(value) if value != route.value => routes.replaced.push(key.clone()),
                _ => {}
            }
            routes.saved.push((key, route));
        }
        Ok(routes)
    }

    fn write(self, loader: &Loader<'_>, replace: bool) -> OpResult<Counts> {
        let client = loader.jobs.client();
        let mut batches = Batches::new(loader.context.journal.clone());
        let unwritten = batches.begin(self.saved, |routes| {
            let mut versions = Vec::new();
            for (key, _) in routes {
                let value = loader.call(client.get(key))?;
                versions.push(value.map_or(0, |value| version_of(&[&value[..]])));
            }
            Ok(versions)
        })?;

        let mut counts = batches.counts;
        for (key, route) in unwritten {
            let absent = Vec::from_iter((!replace).then(|| Condition::Created(key.clone(), 0)));
            match loader.call(client.write_if(
                absent,
                vec![Change::Put(key, route.value, 0)],
                None,
            ))? {
                Some(_) => counts.recovered += 1,
                None => counts.existing += 1,
            }
        }
        Ok(counts)
    }
}

/// Recovers the services and scheduled jobs of an application, or a single one.
pub(super) fn recover(
    recovery: &Recovery<'_>,
    application: Option<&str>,
    service: Option<&str>,
) -> OpResult<Vec<(&'static str, Counts)>> {
    let loader = Loader::connect(recovery.repository, &recovery.runtime, recovery.context)?;
    let Saved { jobs: saved, mut routes, .. } =
        Saved::read_unsealed(recovery.context, recovery.repository, recovery.manifest)?;
    let live = loader.view()?;
    let selected = saved.jobs.values().map(|stored| &stored.record).filter(|record| {
        let job = &record.job;
        let is_named = service == Some(&job.name)
            || application == Some(job.application_name()) && !record.stopped;
        is_named && (job.is_service || job.schedule.is_some())
    });
    let mut jobs = Vec::new();
    for job in selected.map(|record| &record.job) {
        let checked = check_owner(&saved, job, &live, &job.name);
        let checked = checked.and_then(|()| check_not_renamed(job, &saved, &live));
        checked.map_err(|reason| format!("nothing was recovered: {reason}"))?;
        jobs.push(active_spec(&live, &job.name).unwrap_or(job));
    }
    // A service that was renamed after the backup still has its volumes.
    if jobs.is_empty() {
        let running = service.and_then(|name| active_spec(&live, name));
        let name = application.or(service).unwrap_or_default();
        let unknown = || format!("nothing was deployed as {name:?} when the backup was made");
        jobs.push(running.filter(|job| !job.volumes.is_empty()).ok_or_else(unknown)?);
    }
    routes.retain(|route| {
        let target = synod_facts::decode::<RouteTarget>(&route.key, &route.value);
        if let Err(e) = &target {
            let key = String::from_utf8_lossy(&route.key);
            recovery.context.warn(&printable(&format!(
                "route {key} cannot be read, and is not recovered: {e}"
            )));
        }
        target.is_ok_and(|to| jobs.iter().any(|job| job.name == to.service))
    });
    let routes = Routes::plan(&loader, routes, recovery.replace)?;
    let mut plan = Plan::new(recovery, &loader, &jobs, &saved)?;
    let stopped = jobs.iter().copied().filter(|job| active_spec(&live, &job.name).is_none());
    // The other services start only after the data is loaded.
    let (first, rest): (Vec<&Job>, Vec<&Job>) =
        stopped.partition(|job| plan.loads.iter().any(|load| load.request.job.name == job.name));
    let mut started = Counts::new(0, (jobs.len() - first.len() - rest.len()) as u64);
    let mut lines = std::mem::take(&mut plan.lines);
    lines.extend(first.iter().chain(&rest).map(|job| format!("service {}: start", job.name)));

    lines.extend(routes.replaced.iter().map(|key| format!("route {key}: overwrite")));
    if !recovery.review(&lines, plan.is_destructive || !routes.replaced.is_empty())? {
        started.recovered = (first.len() + rest.len()) as u64;
        let routed = Counts::new(routes.saved.len() as u64 - routes.existing, routes.existing);
        return Ok(vec![("services", started), ("dumps", plan.into_counts()), ("routes", routed)]);
    }
    if !files::restore_all(&mut plan, &loader) {
        plan.loads.clear();
        return Ok(vec![("services", started), ("dumps", plan.into_counts())]);
    }
    // This marks the volumes before their services start, so that no client finds them empty.
    loader.advance(&mut plan.loads);
    for job in first {
        let mut loads = plan.loads.iter().filter(|load| load.request.job.name == job.name);
        if loads.all(|load| load.result.is_none()) {
            start(&loader, job)?;
            started.recovered += 1;
        } else {
            plan.loads.retain(|load| load.request.job.name != job.name || load.result.is_some());
        }
    }
    loader.finish(&mut plan.loads);
    let loaded = plan.into_counts();
    if !loaded.failures.is_empty() {
        return Ok(vec![("services", started), ("dumps", loaded)]);
    }
    for job in rest {
        start(&loader, job)?;
        started.recovered += 1;
    }
    let routed = routes.write(&loader, recovery.replace)?;
    Ok(vec![("services", started), ("dumps", loaded), ("routes", routed)])
}
