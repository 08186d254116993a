//! `synod promote`: a deployment whose images are those that another environment runs.

use super::images::{self, Missing, promoted::store_as_own};
use super::{ComposeArgs, discover, environment};
use crate::CliResult;
use crate::client::ConnectArgs;
use crate::job::lifecycle_args::parse_millis;
use crate::job::{DeployArgs, with_timeout};
use clap::Args;
use std::collections::BTreeMap;
use std::path::PathBuf;
use synod_cli_base::{note, printable};
use synod_compose::{Project, promotable_release};
use synod_jobs_client::JobClient;
use synod_jobs_records::api::{ReleaseStatus, ReleasesRequest, Subjects};
use synod_jobs_records::releases::{Deployment, Promotion};
use synod_jobs_records::{JobError, JobSnapshot, PinnedImage, Scope};

// The options that select a project's files. Not a doc comment, which clap would take for a description.
#[derive(Args)]
pub(super) struct FileArgs {
    /// Compose file, and then its overrides [default: the one in the current directory]
    #[arg(long = "file", short, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Project name [default: `name` in the file, or the name of its directory]
    #[arg(long, short, value_name = "NAME")]
    project_name: Option<String>,
    /// Read variables from this file instead of .env
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
    /// Include the services in this profile
    #[arg(long = "profile", value_name = "NAME")]
    profiles: Vec<String>,
}

impl FileArgs {
    /// Returns the Compose file, and the options with which an environment reads it.
    pub fn select(&self, environment: &str) -> CliResult<(PathBuf, ComposeArgs)> {
        let mut args = ComposeArgs {
            environment: Some(environment.to_owned()),
            files: self.files.clone(),
            project_name: self.project_name.clone(),
            env_files: self.env_files.clone(),
            profiles: self.profiles.clone(),
            ..ComposeArgs::default()
        };
        let file = discover::find_file(&mut args).ok_or(
            "there is no Compose file (compose.yaml) in this directory: name one with --file",
        )?;
        Ok((file, args))
    }

    pub fn application(&self, environment: &str) -> CliResult<String> {
        let (file, _) = self.select(environment)?;
        environment::application_of(self.project_name.as_deref(), Some(&file), environment)
    }
}

/// Arguments of `synod promote`.
#[derive(Args)]
pub struct PromoteArgs {
    /// Environment whose images are released, such as staging
    from: String,
    /// Environment that gets the release, such as production
    to: String,
    /// Show what would change, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Promote only this service and those that it depends on; repeatable
    #[arg(long = "service", value_name = "NAME")]
    services: Vec<String>,
    /// With --service, leave the services that it depends on alone
    #[arg(long, requires = "services")]
    no_deps: bool,
    /// Stop services that are no longer in the file
    #[arg(long)]
    remove_orphans: bool,
    /// Do not copy the volumes before a release that may migrate their data
    #[arg(long)]
    no_restore_point: bool,
    /// Convert a PostgreSQL's data to the promoted major version. The database is down meanwhile
    #[arg(long)]
    upgrade_database: bool,
    /// Submit even if no current node can run it, in case a suitable node joins
    #[arg(long)]
    anyway: bool,
    /// How long a new instance must stay healthy before it counts as deployed [default: 10s]
    #[arg(long, env = "SYNOD_MIN_HEALTHY_TIME", value_parser = parse_millis, value_name = "DURATION")]
    min_healthy_time: Option<u64>,
    /// Return as soon as the cluster has the release
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// The environment whose images a deployment takes.
pub(in crate::job) struct Origin {
    application: String,
    /// Its name, and that of the environment which is deployed.
    environments: [String; 2],
}

impl PromoteArgs {
    pub(in crate::job) async fn run(self) -> CliResult {
        if self.from == self.to {
            return Err(
                "name two different environments, as in `synod promote staging production`".into(),
            );
        }
        let application = self.files.application(&self.from)?;
        let (file, selection) = self.files.select(&self.to)?;

        let mut deploy = DeployArgs::without_options()?;
        deploy.compose = ComposeArgs {
            dry_run: self.dry_run,
            services: self.services,
            no_deps: self.no_deps,
            remove_orphans: self.remove_orphans,
            no_restore_point: self.no_restore_point,
            upgrade_database: self.upgrade_database,
            ..selection
        };
        deploy.anyway = self.anyway;
        deploy.min_healthy_time = self.min_healthy_time;
        deploy.detach = self.detach;
        deploy.connect = self.connect;
        deploy.origin = Some(Origin { application, environments: [self.from, self.to] });

        Box::pin(super::run(&file, &deploy)).await
    }
}

/// The release that a promotion has taken its images from.
pub(super) struct Promoted {
    origin: Promotion,
    commit: Option<String>,
}

impl Promoted {
    /// Records the origin, and the commit from which the images were built.
    pub fn sign(self, deployment: &mut Deployment) {
        if self.commit != deployment.commit
            && let Some(commit) = &self.commit
        {
            note(&printable(&format!(
                "warning: the images are of commit {commit}, and the files here are not"
            )));
        }

        deployment.commit = self.commit;
        deployment.promoted_from = Some(self.origin);
    }
}

/// Returns the file's name for the image of each selected job whose image it builds.
fn built_images(project: &Project) -> BTreeMap<String, String> {
    let jobs = project.selected().map(|service| &service.job);
    let names = jobs.filter_map(|job| Some((job.name.clone(), job.image.as_ref()?.name.clone())));
    names.filter(|(_, image)| project.build_of(image).is_some()).collect()
}

/// Gives the built images that are new to the application names in its own repositories.
async fn rename_built(
    connect: &ConnectArgs,
    jobs: &JobClient,
    view: &JobSnapshot,
    project: &mut Project,
    built: &BTreeMap<String, String>,
) -> CliResult {
    let registry = images::discover(jobs, connect.time_limit()).await?;

    for job in project.services.iter_mut().map(|service| &mut service.job) {
        let is_running = view.record(&job.name).is_some_and(|live| live.job.image == job.image);
        let written = built.get(&job.name).filter(|_| !is_running);
        let Some((image, written)) = job.image.as_mut().zip(written) else { continue };

        match store_as_own(&registry, image, (&project.name, written)).await {
            Ok(own) => image.name = own,
            Err(reason) => note(&printable(&format!(
                "warning: {} keeps its name, so a role needs the right to read it for a rollback: {reason}",
                image.name
            ))),
        }
    }
    Ok(())
}

impl Origin {
    /// Reads a release, with its Compose files if the user may see them.
    async fn read(
        &self,
        connect: &ConnectArgs,
        jobs: &JobClient,
        number: u64,
    ) -> CliResult<ReleaseStatus> {
        let application = &self.application;
        let request = |with_source| ReleasesRequest {
            application: application.clone(),
            number: Some(number),
            with_source,
        };
        let read = async {
            match jobs.releases(&request(true)).await {
                Err(JobError::Denied(_)) => jobs.releases(&request(false)).await,
                answer => answer,
            }
        };

        let status = with_timeout(connect, read).await?.pop();
        status.ok_or_else(|| format!("release {number} of {application} is no longer kept"))
    }

    /// Takes the place of [`super::images::pin`], and neither builds nor pulls.
    pub(super) async fn pin(
        &self,
        connect: &ConnectArgs,
        jobs: &JobClient,
        view: &JobSnapshot,
        project: &mut Project,
        is_dry_run: bool,
    ) -> CliResult<(Missing, Promoted)> {
        let from = &self.application;
        let refusal = |reason: String| format!("nothing was deployed: {reason}");
        let theirs =
            with_timeout(connect, jobs.scoped(Scope::Application(from.clone())).view()).await?;
        let release = promotable_release(&theirs, from).map_err(refusal)?;
        let status = self.read(connect, jobs, release).await?;

        note(&format!("promoting release {release} of {from} to {}", project.name));
        let built = built_images(project);
        let mut remarks = project.take_images(from, &status, [&theirs, view]);
        if status.source.is_empty() {
            remarks.push(format!("the Compose files of {from} cannot be compared with yours"));
        } else {
            let environments = self.environments.each_ref().map(String::as_str);
            let changed = project.changed_files(&status.source, environments).into_iter();
            remarks.extend(
                changed.map(|name| format!("{name} differs from release {release} of {from}")),
            );
        }
        remarks.iter().for_each(|remark| note(&printable(&format!("warning: {remark}"))));

        // The node also checks that the user may read each image.
        let mut declared = BTreeMap::new();
        for image in project.selected().filter_map(|service| service.job.image.as_ref()) {
            let PinnedImage { name, digest: Some(digest) } = image else { continue };
            let reference = format!("{}@{digest}", name.split('@').next().unwrap_or(name));
            let found = with_timeout(connect, jobs.image(&reference)).await.map_err(refusal)?;
            declared.insert(name.clone(), found.volumes);
        }
        synod_compose::add_image_volumes(project, &declared, view);

        if !is_dry_run && !built.is_empty() && project.findings.refused.is_empty() {
            // This moves the application's tags.
            with_timeout(connect, jobs.confirm(&Subjects::application(&project.name))).await?;
            rename_built(connect, jobs, view, project, &built).await?;
        }

        let origin = Promotion { application: from.clone(), release };
        let promoted = Promoted { origin, commit: status.release.commit };
        Ok((Missing { names: Vec::new(), advice: None }, promoted))
    }
}
