//! `synod backup verify --load`: loads each dump into a temporary copy of its service.

use super::load::{Load, Loader, POLL_INTERVAL};
use crate::CliResult;
use std::time::{Duration, Instant};
use synod_backup::VolumeCopy;
use synod_cli::job::TRIAL_VARIABLE;
use synod_jobs::{Job, JobSnapshot, NetworkMembership, VolumeKey, volume_label};

/// The suffix of the names of the temporary service and its volumes.
const SUFFIX: &str = "-verify";
/// How long the temporary service may take to stop, and its node to delete the volumes.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns a copy of a service that has its own volumes, has no clients, and can reach nothing.
/// Without a network of its own, a restore command might connect to the real database.
fn temporary_service(service: &Job) -> Option<Job> {
    let mut job = Job {
        name: format!("{}{SUFFIX}", service.name),
        count: 1,
        every_node: false,
        release_command: Vec::new(),
        ..service.clone()
    };
    let isolation = job.isolation.as_mut().filter(|_| !service.uses_host())?;
    isolation.names.clear();
    isolation.internal = true;
    isolation.networks =
        vec![NetworkMembership { name: job.name.clone(), ..NetworkMembership::default() }];
    job.extras.ports.iter_mut().for_each(|port| port.number = None);
    job.env.insert(TRIAL_VARIABLE.into(), "1".into());
    for mount in &mut job.volumes {
        job.env.insert(mount.variable(), mount.path.clone());
        mount.name += SUFFIX;
    }
    Some(job)
}

/// Checks that the names of a temporary service are free, or belong to an earlier trial.
fn check_names(view: &JobSnapshot, job: &Job) -> CliResult {
    if view
        .jobs
        .get(&job.name)
        .is_some_and(|stored| !stored.record.job.env.contains_key(TRIAL_VARIABLE))
    {
        return Err(format!("the name {} belongs to another job", job.name));
    }
    let is_foreign = |key: &VolumeKey| match view.pending_loads.get(key) {
        Some(mark) => !mark.record.is_trial,
        None => view.volumes.get(key).is_some_and(|volume| !volume.record.removing),
    };
    match job.volume_keys(0).find(is_foreign) {
        Some(key) => Err(format!("the name {} belongs to another volume", volume_label(&key))),
        None => Ok(()),
    }
}

/// Stops a temporary service and deletes its volumes.
fn remove(loader: &Loader<'_>, job: &Job) -> CliResult {
    let started = Instant::now();
    while started.elapsed() < REMOVAL_TIMEOUT {
        let (view, jobs) = (loader.view()?, &loader.jobs);
        check_names(&view, job)?;
        let is_left =
            |key: &_| view.volumes.contains_key(key) || view.pending_loads.contains_key(key);
        if view.jobs.get(&job.name).is_some_and(|stored| !view.has_ended(&stored.record)) {
            loader.call(jobs.stop(&job.name))?;
        } else if let Some(key) = job.volume_keys(0).find(is_left) {
            match view.volumes.get(&key) {
                Some(volume) => loader.call(jobs.remove_volume(&key, volume.created, false))?,
                None => drop(loader.call(jobs.commit(view.cancel_load(&key)))?),
            }
        } else {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(format!("the temporary service {} or its volumes are still there", job.name))
}

/// Loads a dump into a temporary copy of `service`. Returns false if the service is not an isolated
/// container or uses host resources, and so cannot be copied safely.
pub(super) fn run(loader: &Loader<'_>, service: &Job, copy: VolumeCopy<'_>) -> CliResult<bool> {
    let Some(job) = temporary_service(service) else { return Ok(false) };
    // An interrupted trial leaves its service behind.
    remove(loader, &job)?;
    if let Some(reason) = loader.view()?.explain_unplaceable(&job) {
        return Err(format!(
            "no node has room for a second instance of {}\n{reason}",
            service.name
        ));
    }
    let mut loads = [Load::new(&job, 0, copy)];
    loads[0].request.load.is_trial = true;
    loader.advance(&mut loads);
    if loads[0].has_begun {
        let started = loader.call(loader.jobs.deploy(&job.name, false, |_| Ok(job.clone())));
        loads[0].result = started.err().map(Err);
        loader.finish(&mut loads);
    }
    let [Load { result, .. }] = loads;
    let removed = remove(loader, &job);
    result.unwrap_or_else(|| Err("the jobs kept changing: try again".into()))?;
    removed.map(|()| true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs::{Isolation, PinnedImage, Stored, VolumeMount, VolumeRecord};

    #[test]
    fn temporary_service_shares_no_name_or_network_with_the_real_one() {
        let volumes = vec![VolumeMount::new("shop_db", "/data")];
        let image = Some(PinnedImage { name: "postgres:17".into(), digest: None });
        let mut db =
            Job { name: "shop-db".into(), is_service: true, volumes, image, ..Job::default() };
        assert_eq!(temporary_service(&db), None);
        let (application, names) = ("shop".into(), vec!["db".into()]);
        db.isolation = Some(Isolation { application, names, ..Isolation::default() });
        let copy = temporary_service(&db).unwrap();
        assert_eq!((copy.validate(), &*copy.volumes[0].name), (Ok(()), "shop_db-verify"));
        let isolation = copy.isolation.as_ref().unwrap();
        assert!(isolation.internal && isolation.names.is_empty() && isolation.networks.len() == 1);

        let mut view = JobSnapshot::default();
        assert_eq!(check_names(&view, &copy), Ok(()));
        let volume =
            Stored { record: VolumeRecord::default(), created: 1, modified: 1, session: 0 };
        view.volumes.insert(("shop_db-verify".into(), 0), volume);
        assert!(check_names(&view, &copy).is_err());
    }
}
