//! Reads a project's files from the disk.

use super::ComposeArgs;
use super::discover::{named_env_files, override_files};
use super::environment::with_choice;
use crate::CliResult;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use synod_cli_base::{input, note};
use synod_compose::{
    FILE_BYTES_MAX, Input, Outline, PathKind, Project, Selected, Source, Variables,
};

/// Reads a text file. Returns `None` if it does not exist.
pub(super) fn read_text(path: &Path) -> CliResult<Option<String>> {
    let bytes = match std::fs::File::open(path).and_then(|file| input::read(file, FILE_BYTES_MAX)) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
        Err(e) if e.kind() == ErrorKind::FileTooLarge => {
            return Err(format!("the file is larger than {FILE_BYTES_MAX} bytes"));
        }
        bytes => bytes.map_err(|e| e.to_string())?,
    };
    synod_formats::decode_text(&bytes).map(Some).map_err(|e| e.to_string())
}

/// Returns the name and content of each file.
fn read_all(paths: &[PathBuf]) -> CliResult<Vec<(String, String)>> {
    let read = |path: &PathBuf| -> CliResult<(String, String)> {
        let text = read_text(path).and_then(|text| text.ok_or_else(|| "no such file".to_owned()));
        Ok((path.display().to_string(), text.map_err(|e| format!("{}: {e}", path.display()))?))
    };
    paths.iter().map(read).collect()
}

/// Classifies a path. An inaccessible path counts as having content, so that reading it reports the error.
fn path_kind(path: &str) -> PathKind {
    match std::fs::read_dir(path).map(|mut entries| entries.next()) {
        Ok(Some(_)) => PathKind::Directory,
        Ok(None) => PathKind::Empty,
        Err(e) if e.kind() == ErrorKind::NotFound => PathKind::Empty,
        // A database's directory belongs to the container's user, and need not be read once it is a volume.
        Err(_) if Path::new(path).is_dir() => PathKind::Directory,
        Err(_) => PathKind::File,
    }
}

/// Returns the Git commit that a file is checked out from, with `-dirty` if tracked files have changed.
pub(super) fn git_commit(file: &Path) -> Option<String> {
    let directory = std::path::absolute(file).ok()?.parent()?.to_owned();
    let git = |args: &[&str]| {
        let mut command = std::process::Command::new("git");
        command
            .args(["--no-optional-locks", "-c", "core.fsmonitor=false"])
            .args(args)
            .current_dir(&directory);
        let output = command.output().ok().filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let commit = git(&["rev-parse", "--verify", "HEAD"])?;
    let is_clean = git(&["status", "--porcelain", "--untracked-files=no"])?.is_empty();
    Some(if is_clean { commit } else { commit + "-dirty" })
}

/// Returns the files and directories whose content a deployment sends to the cluster or builds from.
fn sources(project: &Project) -> impl Iterator<Item = &String> {
    let uploads = project.services.iter().flat_map(|service| &service.uploads);
    let sources = uploads.map(|upload| &upload.source).chain(project.secrets.values().flatten());
    let files = sources.filter_map(|source| match source {
        Source::File(path) => Some(path),
        Source::Text(_) => None,
    });
    let builds = project.with_bases().flat_map(|service| &service.build);
    files.chain(builds.flat_map(synod_compose::Build::paths))
}

/// Returns the real paths of those of `paths` that exist outside the project's directory.
fn outside(directory: &Path, paths: impl IntoIterator<Item = PathBuf>) -> BTreeSet<String> {
    let directory = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    let real = paths.into_iter().filter_map(|path| path.canonicalize().ok());
    real.filter(|path| !path.starts_with(&directory))
        .map(|path| path.display().to_string())
        .collect()
}

/// A project's files, before any environment has added its own.
struct Files {
    directory: PathBuf,
    compose: Vec<(String, String)>,
    variables: Vec<(String, String)>,
    /// The paths of those that the user has not named.
    implied: Vec<PathBuf>,
}

impl Files {
    fn read(file: &Path, args: &ComposeArgs, environment: &Variables) -> CliResult<Files> {
        let mut paths = vec![file.to_owned()];
        paths.extend(args.overrides.iter().cloned());
        paths.extend(implied_overrides(file, args).into_iter().next());
        let compose = read_all(&paths)?;

        // The directory's name must not be `..`, and a link to the file must not change it.
        let path_error = |e: std::io::Error| format!("{}: {e}", file.display());
        let mut directory = std::path::absolute(file).map_err(path_error)?;
        directory.pop();
        if directory.iter().any(|part| part == "..") {
            directory = directory.canonicalize().map_err(path_error)?;
        }

        let mut env_paths = named_env_files(args, environment);
        if env_paths.is_empty() {
            env_paths.extend(Some(directory.join(".env")).filter(|path| path.is_file()));
        }
        let mut implied = paths.split_off(1 + args.overrides.len());
        implied.extend(env_paths.iter().filter(|_| args.env_files.is_empty()).cloned());
        implied.extend(args.implied_files.iter().cloned());

        Ok(Files { directory, compose, variables: read_all(&env_paths)?, implied })
    }

    /// Calls `work` with these files as its input. Also returns the paths of the other files that it reads.
    fn with_input<T>(
        &self,
        args: &ComposeArgs,
        environment: &Variables,
        work: impl FnOnce(Input<'_>) -> T,
    ) -> (T, Vec<PathBuf>) {
        let used = RefCell::new(Vec::new());
        let result = work(Input {
            files: &self.compose,
            directory: &self.directory.to_string_lossy(),
            project_name: args.project_name.as_deref(),
            profiles: &args.profiles,
            environment,
            env_files: &self.variables,
            read_file: &|path: &str| {
                used.borrow_mut().push(path.into());
                read_text(Path::new(path))
            },
            path_kind: &path_kind,
        });
        (result, used.into_inner())
    }
}

/// Returns the override files that apply without being named. Only the first is read.
fn implied_overrides(file: &Path, args: &ComposeArgs) -> Vec<PathBuf> {
    if args.overrides.is_empty() && !args.no_override { override_files(file) } else { Vec::new() }
}

/// Returns the project's name and environments, unless its files cannot be parsed.
pub(super) fn outline(
    file: &Path,
    args: &ComposeArgs,
    environment: &Variables,
) -> CliResult<Option<Outline>> {
    let files = Files::read(file, args, environment)?;
    Ok(files.with_input(args, environment, |input| synod_compose::outline(&input)).0)
}

/// Returns the project in the selected environment, and the files from outside its directory that it
/// uses. Its author may not be the user, who may read more. Files that the user has named are left out.
pub(super) fn load(file: &Path, args: &ComposeArgs) -> CliResult<(Project, BTreeSet<String>)> {
    if let [path, others @ ..] = implied_overrides(file, args).as_slice() {
        note(&format!("also reading {}; --no-override skips it", path.display()));
        for other in others {
            note(&format!("warning: skipping {}: only one override file is read", other.display()));
        }
    }

    let environment = &crate::job::variables::environment();
    let files = Files::read(file, args, environment)?;
    let has_named_env_files =
        !args.has_implied_env_files && !named_env_files(args, environment).is_empty();

    let read = |input: Input<'_>| {
        let Some(outline) = synod_compose::outline(&input) else {
            return Ok(synod_compose::read(&input));
        };

        let (application, flag) = (args.project_name.as_deref(), args.environment.as_deref());
        match with_choice(application, flag, |choice| outline.select(choice))? {
            Selected::Whole => Ok(synod_compose::read(&input)),
            Selected::Missing(advice) => Err(advice),
            Selected::One(selection) => {
                let keeps_files =
                    has_named_env_files || args.has_implied_env_files && selection.is_production();
                let env_files = if keeps_files { input.env_files } else { &[] };
                Ok(synod_compose::read_environment(&Input { env_files, ..input }, &selection))
            }
        }
    };
    let (project, used) = files.with_input(args, environment, read);
    let project: Project = project?;

    let used = files.implied.into_iter().chain(used).chain(sources(&project).map(PathBuf::from));
    let outside_files = outside(&files.directory, used);
    Ok((project, outside_files))
}
