//! The environment that a command selects. [`synod_compose::Outline`] decides.

use super::ComposeArgs;
use super::discover::locate;
use super::load::outline;
use crate::CliResult;
use crate::job::follow::Application;
use crate::job::{variables, with_timeout};
use clap::Args;
use std::path::Path;
use synod_cli_base::protection;
use synod_compose::{Choice, ENVIRONMENT_VARIABLE, PRODUCTION, Selected};
use synod_jobs_client::confirmation::{self, User};
use synod_jobs_records::Scope;

// Not a doc comment, which clap would take for the command's description.
#[derive(Args, Clone, Default)]
pub(crate) struct EnvironmentFlag {
    /// Environment of the Compose project, such as staging; also --env NAME [env: SYNOD_ENV=]
    #[arg(id = "environment", long = "environment", value_name = "NAME")]
    pub name: Option<String>,
}

/// Lets this process ask its user before it changes a protected environment.
pub fn ask_for_confirmations() {
    let is_present = protection::is_person_present();
    confirmation::set_user(User { is_present, confirms: protection::confirms });
}

/// Calls `work` with the choice that flags and this process's variable make.
pub(in crate::job) fn with_choice<T>(
    application: Option<&str>,
    flag: Option<&str>,
    work: impl FnOnce(Choice<'_>) -> T,
) -> T {
    let variable = std::env::var(ENVIRONMENT_VARIABLE).ok();
    work(Choice { application, flag, variable: variable.as_deref() })
}

/// Returns the application of one of the project's environments. Fails, with the declared names, if the
/// Compose file does not declare it. Without a file, `project` is needed, and any valid name is accepted.
pub(in crate::job) fn application_of(
    project: Option<&str>,
    file: Option<&Path>,
    environment: &str,
) -> CliResult<String> {
    let choice = Choice { application: project, flag: Some(environment), variable: None };
    let mut args = ComposeArgs::default();
    let outline = match locate(file, &mut args) {
        Some(path) => outline(&path, &args, &variables::environment())?,
        None => None,
    };

    // The file of the current directory may be another project's.
    let outline = outline.filter(|outline| {
        file.is_some()
            || project.is_none_or(|name| {
                name == outline.project || outline.environment_of(name).is_some()
            })
    });
    let Some(outline) = outline else {
        let missing = "name the project with -p, because this directory has no valid Compose file";
        return Ok(choice.application_without_file()?.ok_or(missing)?);
    };

    match outline.select(choice)? {
        Selected::One(selection) => Ok(selection.application()),
        Selected::Whole => Ok(project.map_or(outline.project, str::to_owned)),
        Selected::Missing(advice) => Err(advice),
    }
}

/// Returns the application that a command's argument names, or else the selected environment is.
pub(in crate::job) fn application_or_environment(
    name: Option<&str>,
    flag: &EnvironmentFlag,
) -> CliResult<String> {
    match (name, &flag.name) {
        (name, Some(environment)) => application_of(name, None, environment),
        (Some(name), None) => Ok(name.to_owned()),
        (None, None) => match std::env::var(ENVIRONMENT_VARIABLE) {
            Ok(environment) => application_of(None, None, &environment),
            Err(_) => Err("name an application, or an environment with --env".into()),
        },
    }
}

/// Fails if `application` has only the name of the selected environment, as an unrelated `shop-admin`
/// has. `given` is the name that the user has typed: the application's own is always accepted.
pub(in crate::job) async fn check_is_environment(
    Application { connect, jobs, name: application }: Application<'_>,
    given: Option<&str>,
    selected: Option<&str>,
) -> CliResult {
    let is_derived =
        |name: &&str| given != Some(application) && application.ends_with(&format!("-{name}"));
    let Some(name) = selected.filter(|name| *name != PRODUCTION).filter(is_derived) else {
        return Ok(());
    };

    let jobs = jobs.scoped(Scope::Application(application.to_owned()));
    let view = with_timeout(connect, jobs.view()).await?;
    let stored = view.targets.get(application).and_then(|it| it.record.environment.as_ref());
    match stored.is_some_and(|it| it.name == name) || !view.has_contents(application) {
        true => Ok(()),
        false => Err(format!(
            "the application {application} is not the environment {name}, so nothing was changed. \
             If you mean that application, use its name instead of the environment's"
        )),
    }
}

impl EnvironmentFlag {
    /// Returns the environment that the flag or else the variable names.
    pub fn selected(&self) -> Option<String> {
        self.name.clone().or_else(|| std::env::var(ENVIRONMENT_VARIABLE).ok())
    }
}
