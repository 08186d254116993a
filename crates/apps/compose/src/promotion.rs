//! Gives a project the images of another environment's release.

use crate::Project;
use std::collections::BTreeMap;
use std::path::Path;
use synod_jobs_records::api::ReleaseStatus;
use synod_jobs_records::releases::RunState;
use synod_jobs_records::{Job, JobSnapshot, PinnedImage};

/// Returns the number of an application's newest release, if that has succeeded.
pub fn promotable_release(view: &JobSnapshot, application: &str) -> Result<u64, String> {
    view.check_target_readable(application)?;
    let run = view.targets.get(application).and_then(|stored| stored.record.release.as_ref());
    let run = run.ok_or_else(|| format!("{application} has no release: deploy it first"))?;

    match run.state {
        RunState::Succeeded => Ok(run.number()),
        state => Err(format!(
            "{} of {application} has not succeeded ({}): see {}",
            run.kind,
            state.name(),
            synod_advice::release_follow(application)
        )),
    }
}

/// Returns the fingerprint of each mounted file or directory of the project, by its path in the container.
fn mounted_content(job: &Job) -> BTreeMap<&str, &str> {
    let mounts = job.isolation.iter().flat_map(|isolation| &isolation.container.mounts);
    mounts.filter_map(|mount| Some((&*mount.path, &*mount.content()?.fingerprint))).collect()
}

/// Returns the texts by file name, without the files that are named after one of the environments.
fn common_files<'a>(
    files: &'a [(String, String)],
    environments: [&str; 2],
) -> BTreeMap<&'a str, &'a str> {
    let name = |path: &'a str| Path::new(path).file_name().and_then(|name| name.to_str());
    let files = files.iter().map(|(path, text)| (name(path).unwrap_or(path), text.as_str()));
    files.filter(|(name, _)| !name.split('.').any(|part| environments.contains(&part))).collect()
}

impl Project {
    /// Pins each selected service to the image of its namesake in a release of the application `from`, which
    /// must still run it. `views` have that application and this one. Returns remarks for the user.
    pub fn take_images(
        &mut self,
        from: &str,
        status: &ReleaseStatus,
        [theirs, own]: [&JobSnapshot; 2],
    ) -> Vec<String> {
        let number = status.release.number;
        let mut remarks = Vec::new();

        for service in self.services.iter_mut().filter(|service| !service.is_skipped) {
            let name = crate::service::job_name(from, &service.name);
            let spec = status.release.content.service(&name).map(|one| &one.spec);
            let image =
                spec.and_then(|spec| spec.image.as_ref()).filter(|one| one.digest.is_some());
            let Some((spec, image)) = spec.zip(image) else {
                let reason = format!(
                    "release {number} of {from} has no such service: deploy it there, or name the others with --service"
                );
                self.findings.refuse(&service.path(), reason);
                continue;
            };

            let has_finished = !spec.is_lasting() || status.outcome.completed.contains(&name);
            let live = theirs.record(&name).filter(|live| !live.stopped);
            if !has_finished && live.is_none_or(|live| live.job.image != spec.image) {
                let reason = format!(
                    "{name} was stopped or changed after release {number}: deploy {from} again"
                );
                self.findings.refuse(&service.path(), reason);
                continue;
            }

            if let Some(written) = service.job.image.as_ref().filter(|_| service.build.is_none())
                && written.name != image.name
            {
                remarks.push(format!(
                    "{}: gets {}, although the file names {}",
                    service.name, image.name, written.name
                ));
            }
            if mounted_content(spec) != mounted_content(&service.job) {
                remarks.push(format!(
                    "{}: its mounted files differ from those of release {number} of {from}",
                    service.name
                ));
            }

            // Each environment builds under a name of its own, which is no reason for an update.
            let running = own.record(&service.job.name).and_then(|live| live.job.image.as_ref());
            let same = running.filter(|running| running.digest == image.digest);
            service.job.image = Some(PinnedImage::clone(same.unwrap_or(image)));
        }
        remarks
    }

    /// Lists the Compose files that differ from a release's, except for those of the two environments.
    pub fn changed_files(
        &self,
        released: &[(String, String)],
        environments: [&str; 2],
    ) -> Vec<String> {
        let old = common_files(released, environments);
        let new = common_files(&self.source, environments);

        let mut names = Vec::from_iter(old.keys().chain(new.keys()).copied());
        names.retain(|name| old.get(name) != new.get(name));
        names.sort_unstable();
        names.dedup();
        names.into_iter().map(str::to_owned).collect()
    }
}
