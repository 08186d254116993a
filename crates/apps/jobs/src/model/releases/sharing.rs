//! Keeps the data of a project's environments apart. A submitter can compare its file only with
//! production's, and may lack production's variables.

use super::{Archive, Cluster, Deployment, Environment};
use crate::{Job, JobError};
use std::collections::BTreeMap;
use std::path::Path;

/// Returns whether an environment's `shares` has a path, which it may give relative to the project.
fn shares(environment: Option<&Environment>, path: &str) -> bool {
    let entries = environment.into_iter().flat_map(|environment| &environment.shares);
    let mut entries = entries.map(|entry| entry.trim_start_matches("./"));
    entries.any(|entry| !entry.is_empty() && Path::new(path).ends_with(entry))
}

/// Lists the host paths of two jobs of which one is, or contains, the other, and `writer` writes to its own.
fn overlaps<'a>(writer: &'a Job, other: &'a Job) -> impl Iterator<Item = (&'a str, &'a str)> {
    let pairs = writer
        .written_host_paths()
        .flat_map(|written| other.host_resources().map(move |mounted| (written, mounted)));
    pairs.filter(|(first, second)| {
        Path::new(first).starts_with(second) || Path::new(second).starts_with(first)
    })
}

impl Cluster<'_> {
    /// Returns an application's specs, with those that its running release has yet to write. A service that a
    /// user has stopped still has its data.
    fn claiming_specs(&self, application: &str) -> Result<Vec<Job>, JobError> {
        let view = self.jobs;
        let target = view.targets.get(application).map(|stored| &stored.record);
        let is_dropped = |job: &str| target.is_some_and(|target| target.has_dropped(job));

        let records = view.jobs_of(application).filter(|live| {
            !view.has_ended(live) || live.job.is_lasting() && !is_dropped(&live.job.name)
        });
        let mut specs = Vec::from_iter(records.map(|live| live.job.clone()));

        let run = target.and_then(|target| target.release.as_ref());
        if let Some(run) = run.filter(|run| run.state.is_active()) {
            let release = Archive { read: self.read, application }.whole_release(run.number())?;
            specs.extend(release.content.services.into_iter().map(|service| service.spec));
        }
        Ok(specs)
    }

    /// Fails if a deployment has a volume or a written host path in common with another environment.
    pub(super) fn check_apart(
        &self,
        deployment: &Deployment,
        own: &Environment,
    ) -> Result<(), JobError> {
        // Production may not have been deployed since the file has declared environments.
        let mut others = BTreeMap::from([(own.project.as_str(), None)]);
        for (application, stored) in &self.jobs.targets {
            let environment = stored.record.environment.as_ref();
            if environment
                .is_some_and(|other| other.project == own.project && other.name != own.name)
            {
                others.insert(application.as_str(), environment);
            }
        }

        for (application, other) in others {
            for theirs in self.claiming_specs(application)? {
                for job in deployment.services.iter().filter_map(|service| service.spec.as_ref()) {
                    check_pair((job, own), (&theirs, other)).map_err(JobError::Invalid)?;
                }
            }
        }
        Ok(())
    }
}

fn check_pair(
    (job, own): (&Job, &Environment),
    (theirs, other): (&Job, Option<&Environment>),
) -> Result<(), String> {
    let (application, name) = (theirs.application_name(), &own.name);

    let is_theirs = |volume: &&String| theirs.volumes.iter().any(|mount| mount.name == **volume);
    if let Some(volume) = job.volumes.iter().map(|mount| &mount.name).find(is_theirs) {
        return Err(format!(
            "{application} has the volume {volume} too. Give {name} its own, as with `name: data-${{SYNOD_ENV}}`"
        ));
    }

    let reversed = overlaps(theirs, job).map(|(written, mounted)| (mounted, written));
    let mut common = overlaps(job, theirs).chain(reversed);
    match common.find(|(path, their_path)| !shares(Some(own), path) && !shares(other, their_path)) {
        Some((path, _)) => Err(format!(
            "{application} has the host path {path} too, and one of the two writes there. Give {name} its own, as with \
             `/srv/${{SYNOD_ENV}}/data`. To share it, list it under the environment's `shares`"
        )),
        None => Ok(()),
    }
}
