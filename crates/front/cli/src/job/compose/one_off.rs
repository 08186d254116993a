//! Prepares a service that is in the Compose file, but not deployed, for `synod run`.

use super::uploads::Uploads;
use super::{
    ComposeArgs, check_findings, discover, docker_data, edits, images, load, local_machine,
};
use crate::CliResult;
use crate::client::ConnectArgs;
use crate::job::follow::Application;
use crate::job::{DeployArgs, ready, with_timeout};
use base64::prelude::{BASE64_STANDARD, Engine};
use clap::{Args, Command, FromArgMatches};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use synod_cli_base::note;
use synod_client::SessionOptions;
use synod_jobs_records::api::Subjects;
use synod_jobs_records::releases::{Environment, secret_file};
use synod_jobs_records::{Job, Scope};

/// A service, and the options with which to read its file.
pub(in crate::job) struct Undeployed {
    pub service: String,
    pub file: Option<PathBuf>,
    pub args: ComposeArgs,
}

impl Undeployed {
    /// Stores the service's image, files and missing secrets, and returns its spec. Can also deploy
    /// those of its dependencies that are absent or stopped.
    pub async fn prepare(
        mut self,
        connect: &ConnectArgs,
        with_dependencies: bool,
    ) -> CliResult<Job> {
        let file = self.file.or_else(|| discover::find_file(&mut self.args));
        let file = file.ok_or("there is no Compose file in this directory")?;
        let mut deploy = default_arguments()?;
        // The preferences are about this service's mounts, which its dependencies may lack.
        let prefer_local = std::mem::take(&mut self.args.prefer_local);
        let prefer_volume = std::mem::take(&mut self.args.prefer_volume);
        deploy.compose = self.args;
        deploy.connect = connect.clone();

        let (mut project, outside_files) = load::load(&file, &deploy.compose)?;
        check_findings(connect, &project)?;
        for path in outside_files {
            note(&format!("uses {path}, which is outside the project"));
        }

        let jobs = ready::connect(connect).await?.scoped(Scope::Application(project.name.clone()));
        let mut view = ready::view(connect, &jobs).await?;
        let only = std::slice::from_ref(&self.service);
        project.wake(&self.service);
        project.select(only, with_dependencies);

        for other in project.selected().filter(|other| other.name != self.service) {
            if view.jobs.get(&other.job.name).is_none_or(|stored| stored.record.stopped) {
                deploy.compose.services.push(other.name.clone());
            }
        }
        if !deploy.compose.services.is_empty() {
            deploy.compose.no_deps = true;
            deploy_aside(&file, &deploy).await?;
            view = ready::view(connect, &jobs).await?;
        }

        project.select(only, false);
        project.local_machine = local_machine();
        let uploads = Uploads::read(&view, &mut project);
        check_findings(connect, &project)?;

        deploy.compose.prefer_local = prefer_local;
        deploy.compose.prefer_volume = prefer_volume;
        let name = project.name.clone();
        let application = Application { connect, jobs: &jobs, name: &name };
        edits::check(application, &mut project, &view, (&deploy.compose, &uploads.trees)).await;
        check_findings(connect, &project)?;
        if let Some(advice) = images::pin(&deploy, &jobs, &view, &mut project).await?.advice {
            return Err(advice);
        }
        docker_data::check(&mut project, &view, &deploy.compose).await;
        check_findings(connect, &project)?;
        with_timeout(connect, jobs.confirm(&Subjects::application(&name))).await?;
        uploads.store(application, &project).await?;

        let mut job = project.selected().next().ok_or("the service has left the file")?.job.clone();
        provide_secrets(application, project.environment.as_ref(), &uploads, &mut job).await?;
        Ok(job)
    }
}

/// Returns the arguments of a bare `synod deploy`.
fn default_arguments() -> CliResult<DeployArgs> {
    let matches = DeployArgs::augment_args(Command::new("deploy")).try_get_matches_from(["deploy"]);
    matches.and_then(|matches| DeployArgs::from_arg_matches(&matches)).map_err(|e| e.to_string())
}

/// Deploys with all output on stderr, because stdout belongs to the user's command.
async fn deploy_aside(file: &Path, deploy: &DeployArgs) -> CliResult {
    let stdout = std::io::stdout().as_fd().try_clone_to_owned().map_err(|e| e.to_string())?;
    rustix::stdio::dup2_stdout(std::io::stderr()).map_err(|e| e.to_string())?;

    let deployed = Box::pin(super::run(file, deploy)).await;
    rustix::stdio::dup2_stdout(stdout).map_err(|e| e.to_string())?;
    deployed
}

/// Creates the secrets that the cluster lacks. The others keep their values, which services may use.
async fn provide_secrets(
    Application { connect, jobs, .. }: Application<'_>,
    environment: Option<&Environment>,
    uploads: &Uploads,
    job: &mut Job,
) -> CliResult {
    let client = jobs.client();
    for (file, value) in &uploads.secrets {
        let stored = connect.in_time(client.read_uncached(file)).await;
        let Some(value) = value else {
            // As in a release, a bare name that is no readable file is a secret of the application.
            let is_own = environment.is_some_and(|environment| environment.has_own_secret(file));
            if !file.contains('/') && (is_own || !matches!(stored, Ok(Some(_)))) {
                let own = secret_file(job.application_name(), file);
                job.rebind_file(file, &own, 0);
            }
            continue;
        };

        let value = BASE64_STANDARD.decode(value).map_err(|e| e.to_string())?;
        if let Some(stored) = stored? {
            if stored != value {
                note(&format!(
                    "{file} keeps the cluster's value, which differs from the one here; `synod secret set` changes it"
                ));
            }
            continue;
        }

        let create = async {
            let session = client.open_session(SessionOptions::named("synod run")).await?;
            session.files().set_secret(file, value).await?;
            Ok(session.close().await?)
        };
        with_timeout(connect, create).await?;
    }
    Ok(())
}
