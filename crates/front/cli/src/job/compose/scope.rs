//! Makes advised commands name the application and the files that a bare command would not pick.

use super::ComposeArgs;
use super::discover::{
    default_file, find_file, has_compose_file, listed_files, named_env_files, override_file,
};
use super::load::outline;
use crate::job::variables::environment;
use std::path::{Path, PathBuf};
use synod_advice::{quote, quote_path};
use synod_cli_base::scope;
use synod_compose::{Project, Variables, environment_application};
use synod_jobs_records::{DEFAULT_APPLICATION, Job};

fn is_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| !value.is_empty())
}

/// Returns the file that a bare command reads, if no variable has a say in that.
fn implied_file() -> Option<PathBuf> {
    default_file().filter(|_| listed_files(&ComposeArgs::default()).is_empty())
}

/// Returns whether a bare command picks this application. The variables may have been set for this
/// command alone, so it must do so both with and without them.
fn is_implied(application: &str, selected: Option<&str>) -> bool {
    let Some(file) = implied_file() else { return false };
    let overrides = Vec::from_iter(override_file(&file));
    let args = ComposeArgs { overrides, ..ComposeArgs::default() };
    [Variables::new(), environment()].iter().all(|variables| {
        let Ok(Some(outline)) = outline(&file, &args, variables) else { return false };
        match selected {
            Some(name) => environment_application(&outline.project, name) == application,
            None => outline.project == application && outline.declared.is_empty(),
        }
    })
}

/// Returns the arguments with which `synod deploy` reads the same project again.
fn deploy_arguments(file: &Path, args: &ComposeArgs) -> Vec<String> {
    let mut words = Vec::new();
    if implied_file().as_deref() != Some(file) {
        let is_yaml = file.extension().is_some_and(|ending| ending == "yaml" || ending == "yml");
        words.extend((!is_yaml).then(|| "--file".to_owned()));
        words.push(quote_path(file));
    }
    if args.no_override && args.overrides.is_empty() && override_file(file).is_some() {
        words.push("--no-override".into());
    }
    words.extend(args.overrides.iter().map(|path| format!("--override {}", quote_path(path))));
    words.extend(profiles(args).iter().map(|name| format!("--profile {}", quote(name, "NAME"))));
    words
}

/// Returns the profiles of the flags, or else of a variable that may have been set for this command alone.
fn profiles(args: &ComposeArgs) -> Vec<String> {
    if !args.profiles.is_empty() {
        return args.profiles.clone();
    }

    let list = std::env::var("COMPOSE_PROFILES").unwrap_or_default();
    list.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

/// Sets the application and the files of all later advice.
pub(super) fn enter(project: &Project, file: &Path, args: &ComposeArgs) {
    let selected = project.environment.as_ref().map(|one| one.name.as_str());
    update((&project.name, selected), Some(file), args);
}

/// `selected` is the application's environment.
fn update((application, selected): (&str, Option<&str>), file: Option<&Path>, args: &ComposeArgs) {
    // A file that cannot be read may leave the application without a name.
    let name = (!application.is_empty()).then(|| quote(application, "NAME"));
    let flag = name
        .as_ref()
        .filter(|_| !is_implied(application, selected))
        .map(|name| format!("-p {name}"));
    // The long spelling is the one that `exec` and `run` cannot take for a variable.
    let flags = flag
        .into_iter()
        .chain(selected.map(|name| format!("--environment {}", quote(name, "NAME"))));
    let compose = file.map(|file| deploy_arguments(file, args)).unwrap_or_default();
    let mut env_files = named_env_files(args, &environment());
    env_files.retain(|_| selected.is_none() || !args.has_implied_env_files);
    let env_flags = env_files.iter().map(|path| format!("--env-file {}", quote_path(path)));

    scope::update(|scope| {
        scope.name = name;
        scope.application = flags.collect();
        scope.environment = env_flags.collect();
        scope.compose = compose;
    });
}

/// Turns later advice to an application that an argument has named, whose files are unknown.
pub(in crate::job) fn enter_other(application: &str) {
    update((application, None), None, &ComposeArgs::default());
    scope::update(|scope| scope.environment.clear());
}

/// Like [`enter`], with the options of an everyday command.
pub(in crate::job) fn enter_application(
    application: (&str, Option<&str>),
    file: Option<&Path>,
    env_files: &[PathBuf],
) {
    let mut args = ComposeArgs { env_files: env_files.to_vec(), ..ComposeArgs::default() };
    let file = file.map(Path::to_owned).or_else(|| find_file(&mut args));
    update(application, file.as_deref(), &args);
}

/// Returns the word by which an advised everyday command finds this job, and no namesake.
pub(in crate::job) fn target_of(job: &Job) -> String {
    let is_inside =
        has_compose_file() || is_set("COMPOSE_PROJECT_NAME") || scope::has_application();
    match job.application_name() {
        DEFAULT_APPLICATION if !is_inside => job.name.clone(),
        application => synod_advice::service(application, &job.name),
    }
}
