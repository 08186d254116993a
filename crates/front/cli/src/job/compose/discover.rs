//! Finds the Compose file of the current directory, as `docker compose` does.

use super::ComposeArgs;
use super::environment::{EnvironmentFlag, with_choice};
use super::load::{load, outline, read_text};
use crate::CliResult;
use crate::job::variables::environment;
use std::path::{Path, PathBuf};
use synod_compose::{Choice, PRODUCTION, Project, Selected, Variables, read_env_file};

/// Docker Compose's file names, in its order of preference.
const FILE_NAMES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// The same for the override file, whose name need not match that of the first file.
const OVERRIDE_NAMES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];
const FILE_LIST: &str = "COMPOSE_FILE";
const ENV_FILE: &str = ".env";

/// Returns whether the current directory, or `COMPOSE_FILE`, has a Compose file.
pub fn has_compose_file() -> bool {
    find_file(&mut ComposeArgs::default()).is_some()
}

/// Returns the Compose file in the current directory.
pub(super) fn default_file() -> Option<PathBuf> {
    FILE_NAMES.into_iter().map(PathBuf::from).find(|path| path.exists())
}

/// Returns the override files that exist for `file`, in order of preference.
pub(super) fn override_files(file: &Path) -> Vec<PathBuf> {
    let siblings = FILE_NAMES.map(|name| file.with_file_name(name));
    let Some(rank) = siblings.iter().position(|sibling| sibling == file) else { return Vec::new() };

    // A file that Compose would not pick must not get the override of the one that it would.
    let mut candidates = match siblings[..rank].iter().any(|sibling| sibling.exists()) {
        true => vec![file.with_extension("override.yml"), file.with_extension("override.yaml")],
        false => OVERRIDE_NAMES.map(|name| file.with_file_name(name)).to_vec(),
    };
    candidates.retain(|path| path.exists());
    candidates
}

pub(super) fn override_file(file: &Path) -> Option<PathBuf> {
    override_files(file).into_iter().next()
}

fn split_list(list: Option<&String>, separator: &str) -> Vec<PathBuf> {
    let list = list.filter(|list| !list.is_empty());
    list.into_iter().flat_map(|list| list.split(separator)).map(PathBuf::from).collect()
}

/// Returns the files that replace `.env`.
pub(super) fn named_env_files(args: &ComposeArgs, environment: &Variables) -> Vec<PathBuf> {
    match args.env_files.is_empty() {
        true => split_list(environment.get("COMPOSE_ENV_FILES"), ","),
        false => args.env_files.clone(),
    }
}

/// Returns the files in `COMPOSE_FILE`, which the shell or an environment file may set.
pub(super) fn listed_files(args: &ComposeArgs) -> Vec<PathBuf> {
    let shell = environment();
    let mut paths = named_env_files(args, &shell);
    if paths.is_empty() {
        paths.push(ENV_FILE.into());
    }

    // Without a project, a faulty `.env` is another program's. With one, loading reports the fault.
    let mut variables = shell.clone();
    for path in paths.iter().filter(|path| path.is_file()) {
        if let Ok(Some(text)) = read_text(path)
            && let Ok(found) = read_env_file(&text, &variables)
        {
            variables.extend(found.into_iter().filter(|(name, _)| !shell.contains_key(name)));
        }
    }

    let separator = variables.get("COMPOSE_PATH_SEPARATOR").filter(|text| !text.is_empty());
    split_list(variables.get(FILE_LIST), separator.map_or(":", String::as_str))
}

/// Lets the `.env` here override the one beside a listed file in another directory.
fn add_local_env_file(args: &mut ComposeArgs, file: &Path) {
    let local = Path::new(ENV_FILE);
    let beside = file.with_file_name(ENV_FILE);
    if beside != local && local.is_file() && named_env_files(args, &environment()).is_empty() {
        args.env_files.extend(Some(beside).filter(|path| path.is_file()));
        args.env_files.push(local.to_owned());
        args.has_implied_env_files = true;
    }
}

/// Returns the first file of `--file` or `COMPOSE_FILE`, whose other files become overrides, or else
/// the Compose file in the current directory.
pub(in crate::job) fn find_file(args: &mut ComposeArgs) -> Option<PathBuf> {
    let mut files = std::mem::take(&mut args.files);
    if files.is_empty() {
        files = listed_files(args);
        let Some(first) = files.first() else { return default_file() };

        add_local_env_file(args, first);
        if std::env::var_os(FILE_LIST).is_none() {
            args.implied_files.clone_from(&files);
        }
    }

    let mut files = files.into_iter();
    let first = files.next();
    args.overrides.splice(..0, files);
    args.no_override = true;
    first
}

/// Returns `file`, or else the Compose file of the current directory, and adds its overrides to `args`.
pub(super) fn locate(file: Option<&Path>, args: &mut ComposeArgs) -> Option<PathBuf> {
    let file = file.map(Path::to_owned).or_else(|| find_file(args))?;
    // `load` announces an override file that it finds itself.
    args.overrides.extend(override_file(&file).filter(|_| !args.no_override));
    Some(file)
}

/// The flags with which a command other than `deploy` finds its application.
#[derive(Clone, Copy, Default)]
pub(in crate::job) struct Search<'a> {
    pub application: Option<&'a str>,
    pub environment: Option<&'a str>,
    pub file: Option<&'a Path>,
    pub env_files: &'a [PathBuf],
    /// Whether the command may take production for a missing environment, because it changes nothing.
    pub is_reading: bool,
}

/// The application that a command's bare names refer to.
#[derive(Default)]
pub(in crate::job) struct Found {
    pub application: Option<String>,
    /// Its environment, if one is selected.
    pub environment: Option<String>,
    /// Its Compose file, if that is at hand. A project with errors may have only a name.
    pub project: Option<Project>,
    /// Set if there is no application, and the command must not look in all of them. It says what to do.
    pub unselected: Option<String>,
}

impl Search<'_> {
    /// Returns `None` if there is no Compose file, or it is another project's.
    fn in_file(&self) -> CliResult<Option<Found>> {
        let mut args = ComposeArgs { env_files: self.env_files.to_vec(), ..ComposeArgs::default() };
        let Some(file) = locate(self.file, &mut args) else { return Ok(None) };
        let is_optional = self.application.is_some() && self.file.is_none();

        let outline = match outline(&file, &args, &environment()) {
            Err(_) if is_optional => None,
            outline => outline?,
        };
        let is_own = |name: &str| {
            outline
                .as_ref()
                .is_some_and(|it| it.project == name || it.environment_of(name).is_some())
        };
        if is_optional && !self.application.is_some_and(is_own) {
            return Ok(None);
        }

        args.project_name = self.application.map(str::to_owned);
        args.environment = self.environment.map(str::to_owned);
        if let Some(outline) = &outline
            && let Selected::Missing(advice) =
                with_choice(self.application, self.environment, |choice| outline.select(choice))?
        {
            match self.application {
                Some(_) => return Ok(None),
                None if self.is_reading => args.environment = Some(PRODUCTION.into()),
                None => return Ok(Some(Found { unselected: Some(advice), ..Found::default() })),
            }
        }

        let (project, _) = load(&file, &args)?;
        match project.findings.refused.first().filter(|_| project.name.is_empty()) {
            Some(_) if self.application.is_some() => Ok(None),
            Some(finding) => Err(format!(
                "cannot read the application's name from {}: {finding}; name the application with -p",
                file.display()
            )),
            None => Ok(Some(Found {
                application: Some(project.name.clone()),
                environment: project.environment.as_ref().map(|one| one.name.clone()),
                project: Some(project),
                unselected: None,
            })),
        }
    }

    pub fn run(&self) -> CliResult<Found> {
        // Compose takes an empty variable for an unset one.
        let variable = std::env::var("COMPOSE_PROJECT_NAME").ok().filter(|name| !name.is_empty());
        match self.in_file() {
            Ok(Some(found)) => return Ok(found),
            // The variable names the application of a file that cannot be read.
            Err(_) if variable.is_some() && self.file.is_none() && !self.names_environment() => {}
            Err(error) => return Err(error),
            Ok(None) => {}
        }

        let environment = with_choice(self.application, self.environment, |choice| {
            choice.name().map(|name| name.map(str::to_owned))
        })?;
        // That variable names the project, and so never contradicts the environment.
        let given = self.application.or(variable.as_deref());
        let choice = Choice { application: given, flag: environment.as_deref(), variable: None };
        let application = choice.application_without_file()?;

        let advice = "an environment is selected, but this directory has no Compose file: name the project with -p";
        if application.is_none() && self.environment.is_some() {
            return Err(advice.into());
        }
        let is_unselected = application.is_none() && environment.is_some() && !self.is_reading;
        let unselected = is_unselected.then(|| advice.to_owned());
        Ok(Found { application, environment, project: None, unselected })
    }

    fn names_environment(&self) -> bool {
        with_choice(None, self.environment, |choice| choice.flag.or(choice.variable).is_some())
    }
}

/// Returns the job behind `APPLICATION/SERVICE`, or behind a service of the Compose file here or of
/// `COMPOSE_PROJECT_NAME`. Any other name is a full one. It asks no node, so it works without a quorum.
pub(crate) fn full_name(name: &str, flag: &EnvironmentFlag) -> CliResult<String> {
    if let Some((application, service)) = name.split_once('/') {
        return Ok(synod_jobs_records::qualified_name(application, service));
    }

    let search =
        Search { environment: flag.name.as_deref(), is_reading: true, ..Search::default() };
    Ok(match search.run() {
        Ok(Found { project: Some(project), .. }) => {
            let service = project.services.into_iter().find(|service| service.name == name);
            service.map_or(name.into(), |service| service.job.name)
        }
        Ok(Found { application: Some(application), .. }) => {
            synod_jobs_records::qualified_name(&application, name)
        }
        Err(error) if search.names_environment() => return Err(error),
        _ => name.into(),
    })
}
