//! The images of a user who is limited to applications.
//!
//! Such a user builds into the application's own repositories, and a node looks all images up. A pull
//! would write to a repository that all applications share, so only an administrator pulls.

use super::super::build;
use super::super::builder::{Builder, Outcome};
use super::{Missing, NEEDS_RIGHT_TO_PULL, PullPolicy};
use crate::CliResult;
use crate::job::{DeployArgs, with_timeout};
use std::collections::{BTreeMap, BTreeSet};
use synod_cli_base::printable;
use synod_compose::{Build, Project};
use synod_jobs_client::JobClient;
use synod_jobs_images::Registry;
use synod_jobs_records::api::ImageResponse;
use synod_jobs_records::{ImageReference, JobSnapshot, PinnedImage};

struct Team<'a> {
    deploy: &'a DeployArgs,
    jobs: &'a JobClient,
    application: String,
    builder: Builder<'a>,
    /// The images that a dry run would replace, by their names in the application's repositories.
    outdated: BTreeSet<String>,
}

impl Team<'_> {
    async fn find(&self, name: &str) -> CliResult<ImageResponse> {
        with_timeout(&self.deploy.connect, self.jobs.image(name)).await
    }

    /// Builds the image `name` and pushes it as `own`. A dry run returns the last push, if any.
    async fn build(
        &mut self,
        registry: &Registry,
        project: &Project,
        (name, own): (&str, &str),
        settings: &Build,
    ) -> CliResult<Option<ImageResponse>> {
        if !self.deploy.compose.dry_run {
            let repository = registry.repository(&own.parse::<ImageReference>()?.name)?;
            repository.check_push().await.map_err(|reason| {
                format!(
                    "cannot push {own}: {reason}\nif your role may not change the application, ask an administrator to run {}",
                    synod_advice::role_grant_application(&self.application)
                )
            })?;
        }

        let outcome = self.builder.provide(registry, project, (name, own), settings).await;
        match outcome.map_err(|reason| format!("{name}: {reason}"))? {
            // Another deployment may have moved the tag already.
            Outcome::Stored(digest) => self.find(&format!("{own}@{digest}")).await.map(Some),
            Outcome::Planned { is_new } => {
                self.outdated.extend(is_new.then(|| own.to_owned()));
                Ok(self.find(own).await.ok())
            }
            Outcome::Impossible { reason, .. } => Err(format!(
                "{reason}; to deploy the image that was last pushed as {own}, pass --no-build"
            )),
        }
    }

    /// Returns the remedies for an image that lies outside the application's repositories.
    fn remedies(&self, name: &str) -> CliResult<Option<String>> {
        let application = &self.application;
        let repository = name.parse::<ImageReference>()?.name;
        Ok((repository.split('/').next() != Some(application)).then(|| {
            format!(
                "only an administrator can pull {name}, and share it by adding to your grant: {}. Or push \
                 it to a repository below {application}/, and use that name in the file",
                synod_advice::role_grant_image(application, &repository)
            )
        }))
    }
}

/// Returns the name in the application's repositories of each image that has a `build` section.
fn own_names(registry: &Registry, project: &Project) -> CliResult<BTreeMap<String, String>> {
    let sources = BTreeMap::from_iter(project.images(&build::read_dockerfile));
    let mut names = BTreeMap::new();
    for name in sources.keys().filter(|name| project.build_of(name).is_some()) {
        let own = registry.name_in(&project.name, name)?;
        if own != *name && sources.contains_key(&own) || names.values().any(|other| *other == own) {
            return Err(format!(
                "{name} and another image would both be stored as {own}: give one of them another `image`"
            ));
        }
        names.insert(name.clone(), own);
    }
    Ok(names)
}

/// Like [`super::pin`]. It renames each built image after the repository that holds it.
pub(super) async fn pin(
    deploy: &DeployArgs,
    jobs: &JobClient,
    view: &JobSnapshot,
    project: &mut Project,
) -> CliResult<Missing> {
    let builder = Builder::new(deploy, &super::architectures(view));
    let mut team = Team {
        deploy,
        jobs,
        application: project.name.clone(),
        builder,
        outdated: BTreeSet::new(),
    };
    let policy = deploy.pull;
    let refusal = |reason: String| format!("nothing was deployed: {reason}");
    let mut registry = None;
    let mut renames = BTreeMap::new();
    if project.with_bases().any(|service| service.build.is_some()) {
        let found = super::discover(jobs, deploy.connect.time_limit()).await?;
        renames = own_names(&found, project).map_err(refusal)?;
        registry = Some(found);
    }
    let mut pinned = BTreeMap::new();
    let mut declared = BTreeMap::new();
    let mut names = Vec::new();
    let mut reasons = Vec::new();
    for (name, _) in project.images(&build::read_dockerfile) {
        let mut own = renames.get(&name).unwrap_or(&name);
        let settings = project.build_of(&name).filter(|_| !deploy.compose.no_build);
        let found = if let Some((settings, registry)) = settings.zip(registry.as_ref()) {
            team.build(registry, project, (&name, own), settings).await.map_err(refusal)?
        } else {
            let remedies = team.remedies(own)?;
            let mut users = project.selected().filter(|service| service.pulls_always);
            let always = users.any(|service| service.job.image.iter().any(|one| one.name == name));
            if remedies.is_some() && policy.map_or(always, |policy| policy == PullPolicy::Always) {
                return Err(refusal(format!(
                    "{name}: {NEEDS_RIGHT_TO_PULL}, or pass `--pull missing` to use the cluster's copy"
                )));
            }
            let mut found = team.find(own).await;
            // An administrator may have built and shared it.
            if found.is_err()
                && *own != name
                && let Ok(shared) = team.find(&name).await
            {
                (found, own) = (Ok(shared), &name);
            }
            let describe = |error: &String| {
                let remedies = remedies.map(|text| format!("\n{}", printable(&text)));
                let text = format!("{name}: {error}{}", remedies.unwrap_or_default());
                crate::job::show::indent(&text, "  ")
            };
            reasons.extend(found.as_ref().err().map(describe));
            found.ok()
        };
        let digest = found.as_ref().and_then(|found| found.image.digest.clone());
        match found {
            Some(found) => drop(declared.insert(own.clone(), found.volumes)),
            None => names.push(name.clone()),
        }
        pinned.insert(name.clone(), PinnedImage { name: own.clone(), digest });
    }
    for image in project.services.iter_mut().filter_map(|service| service.job.image.as_mut()) {
        if let Some(found) = pinned.get(&image.name) {
            image.clone_from(found);
        }
    }
    synod_compose::add_image_volumes(project, &declared, view);
    super::unpin(project, &team.outdated);
    let advice =
        (!reasons.is_empty()).then(|| format!("images are missing:\n{}", reasons.join("\n")));
    Ok(Missing { names, advice })
}
