//! Finds the Compose file of the current directory, as `docker compose` does.

use super::ComposeArgs;
use super::load::{load, override_file};
use crate::CliResult;
use std::path::{Path, PathBuf};
use synod_compose::Project;

/// Docker Compose's file names, in its order of preference.
const FILE_NAMES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];

/// Returns whether the current directory, or `COMPOSE_FILE`, has a Compose file.
pub fn has_compose_file() -> bool {
    find_file(&mut ComposeArgs::default()).is_some()
}

/// Returns the Compose file in the current directory.
pub(super) fn default_file() -> Option<PathBuf> {
    FILE_NAMES.into_iter().map(PathBuf::from).find(|path| path.exists())
}

/// Returns the first file of `--file` or `COMPOSE_FILE`, whose other files become overrides, or else
/// the Compose file in the current directory.
pub(in crate::job) fn find_file(args: &mut ComposeArgs) -> Option<PathBuf> {
    let mut files = std::mem::take(&mut args.files);
    if files.is_empty() {
        let Some(list) = std::env::var_os("COMPOSE_FILE").filter(|list| !list.is_empty()) else {
            return default_file();
        };
        files.extend(std::env::split_paths(&list));
    }
    let mut files = files.into_iter();
    let first = files.next();
    args.overrides.splice(..0, files);
    args.no_override = true;
    first
}

/// Reads `file`, or else the Compose file of the current directory, if there is one. A project with
/// errors may have only a name.
pub(in crate::job) fn read_project(
    file: Option<&Path>,
    env_files: &[PathBuf],
) -> CliResult<Option<Project>> {
    let mut args = ComposeArgs { env_files: env_files.to_vec(), ..ComposeArgs::default() };
    let Some(file) = file.map(Path::to_owned).or_else(|| find_file(&mut args)) else {
        return Ok(None);
    };
    // `load` announces an override file that it finds itself.
    args.overrides.extend(override_file(&file).filter(|_| !args.no_override));
    let (project, _) = load(&file, &args)?;
    match project.findings.refused.first().filter(|_| project.name.is_empty()) {
        Some(finding) => Err(format!(
            "cannot read the application's name from {}: {finding}; name the application with -p",
            file.display()
        )),
        None => Ok(Some(project)),
    }
}

/// Returns the job behind `APPLICATION/SERVICE`, or behind a service of the Compose file here. Any other
/// name is a full one. It asks no node, so it works without a quorum.
pub(crate) fn full_name(name: &str) -> String {
    if let Some((application, service)) = name.split_once('/') {
        return synod_jobs::qualified_name(application, service);
    }
    let mut services = read_project(None, &[]).ok().flatten().into_iter().flat_map(|p| p.services);
    services.find(|service| service.name == name).map_or(name.into(), |service| service.job.name)
}
