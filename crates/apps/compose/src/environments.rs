//! A project's environments: which one a command selects, and the project as that one sees it.
//!
//! **Invariant**: an environment other than production reads none of production's variables, and has
//! nothing in common with production that its `shares` does not list.

mod declarations;
mod overlap;
mod selection;
#[cfg(test)]
mod tests;

pub(crate) use declarations::{Declarations, read_declarations};
pub use selection::{Choice, Outline, Selected, Selection, outline};

use crate::{Input, Project, Variables, dotenv, project};
use std::cell::RefCell;
use std::collections::BTreeSet;
use synod_jobs_records::releases::{Environment, PRODUCTION};

/// The variable that selects an environment, and that has its name in the Compose file.
pub const ENVIRONMENT_VARIABLE: &str = "SYNOD_ENV";
const ENV_FILE: &str = ".env";
/// The shell's variables that describe the computer, and no environment.
const COMMON_VARIABLES: [&str; 2] = ["HOME", "PWD"];

/// The name and text of each file.
type Files = Vec<(String, String)>;

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn is_productions_env_file(path: &str) -> bool {
    matches!(file_name(path), ".env" | ".env.production")
}

/// Returns the possible names of the Compose file that an environment adds, in order of preference.
fn overlay_names(input: &Input<'_>, stem: &str) -> Vec<String> {
    let first = input.files.first().map_or("", |(name, _)| file_name(name));
    let base = first.rsplit_once('.').map_or(first, |(base, _)| base);
    let names = |base| ["yaml", "yml"].map(|ending| format!("{base}.{stem}.{ending}"));
    [base, "compose"].into_iter().flat_map(names).collect()
}

/// Reads a project for one environment.
struct Reader<'a> {
    input: &'a Input<'a>,
    selection: &'a Selection,
}

impl Reader<'_> {
    fn read_file(&self, path: &str) -> Result<Option<String>, String> {
        (self.input.read_file)(path).map_err(|error| format!("{path}: {error}"))
    }

    /// Returns the paths that stand for a `.env`.
    fn env_paths(&self, path: &str) -> Vec<String> {
        let own = format!("{path}.{}", self.selection.stem);
        if self.selection.is_production() { vec![path.to_owned(), own] } else { vec![own] }
    }

    /// Reads those of the files that stand for a `.env` and exist.
    fn read_env_files(&self, path: &str) -> Result<Files, String> {
        let mut files = Files::new();
        for path in self.env_paths(path) {
            files.extend(self.read_file(&path)?.map(|text| (path, text)));
        }
        Ok(files)
    }

    fn own_env_files(&self) -> Result<Files, String> {
        self.read_env_files(&format!("{}/{ENV_FILE}", self.input.directory))
    }

    /// Appends the environment's own Compose file, if it has one that the user has not named.
    fn with_overlay(&self, mut files: Files) -> Result<Files, String> {
        for name in overlay_names(self.input, &self.selection.stem) {
            if files.iter().any(|(path, _)| file_name(path) == name) {
                break;
            }
            if let Some(text) = self.read_file(&format!("{}/{name}", self.input.directory))? {
                files.push((name, text));
                break;
            }
        }
        Ok(files)
    }

    /// Calls `read` with the environment's input. Also returns the missing files that stand for a `.env`.
    fn read(
        &self,
        (files, env_files): (Files, &Files),
        mut shell: Variables,
        read: fn(&Input<'_>) -> Project,
    ) -> Result<(Project, BTreeSet<String>), String> {
        shell.insert(ENVIRONMENT_VARIABLE.into(), self.selection.name.clone());

        // Services name `.env` under `env_file`, and each included project has one.
        let missing = RefCell::new(BTreeSet::new());
        let read_file = |path: &str| {
            if file_name(path) != ENV_FILE {
                return (self.input.read_file)(path);
            }
            let texts =
                Vec::from_iter(self.read_env_files(path)?.into_iter().map(|(_, text)| text));
            if texts.is_empty() {
                missing.borrow_mut().extend(self.env_paths(path));
            }
            Ok((!texts.is_empty()).then(|| texts.join("\n")))
        };

        let project = read(&Input {
            files: &self.with_overlay(files)?,
            project_name: Some(&self.selection.application()),
            environment: &shell,
            env_files,
            read_file: &read_file,
            ..*self.input
        });
        Ok((project, missing.into_inner()))
    }
}

fn variables_in(files: &Files, shell: &Variables) -> Result<Variables, String> {
    let mut variables = Variables::new();
    for (path, text) in files {
        dotenv::parse(text, shell, &mut variables, &mut BTreeSet::new())
            .map_err(|error| format!("{path}: {error}"))?;
    }
    Ok(variables)
}

fn mentions(text: &str, variable: &str) -> bool {
    let is_in_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.split(|c| !is_in_name(c)).any(|word| word == variable)
}

/// Refuses the variables for which an environment has production's value by accident, or has a gap.
fn check_variables(
    project: &mut Project,
    reader: &Reader<'_>,
    own: &Variables,
    production: &Variables,
) {
    let Selection { name, stem, .. } = reader.selection;

    for (variable, value) in production.iter().filter(|(_, value)| !value.is_empty()) {
        // A shell may have loaded `.env`, and its variables take precedence.
        let is_inherited = reader.input.environment.get(variable) == Some(value)
            && own.get(variable) != Some(value)
            && !variable.starts_with("COMPOSE_")
            && (own.contains_key(variable)
                || project.source.iter().any(|(_, text)| mentions(text, variable)));

        let message = if is_inherited {
            format!(
                "the shell has production's value. Unset it there, or write the value in .env.{stem} if {name} is to have it"
            )
        } else if project.unset.contains(variable) {
            format!("only production has a value, which {name} does not get: set it in .env.{stem}")
        } else {
            continue;
        };

        let path = format!("${variable}");
        project.findings.ignored.retain(|finding| finding.path != path);
        project.findings.refuse(&path, message);
    }
}

/// Reads the project as production sees it, and refuses what `project` has of that.
fn keep_apart(project: &mut Project, reader: &Reader<'_>, env_files: &Files) -> Result<(), String> {
    let Reader { input, selection } = *reader;
    let production = Selection::new(&selection.project, PRODUCTION, PRODUCTION);
    let other = Reader { input, selection: &production };

    // The shell's variables, and a file that is named after the environment, are meant for the environment.
    let mut shell = input.environment.clone();
    shell.retain(|name, _| COMMON_VARIABLES.contains(&name.as_str()));
    let overlays = overlay_names(input, &selection.stem);
    let mut files = input.files.to_vec();
    files.retain(|(path, _)| !overlays.iter().any(|name| name == file_name(path)));

    let their_files = other.own_env_files()?;
    let their_variables = variables_in(&their_files, &shell)?;
    check_variables(project, reader, &variables_in(env_files, &shell)?, &their_variables);

    let (theirs, _) = other.read((files, &their_files), shell, project::read_leniently)?;
    let their_paths = Vec::from_iter(their_files.into_iter().map(|(path, _)| path));
    overlap::refuse(project, (&theirs, &their_paths), selection);
    Ok(())
}

fn try_read(input: &Input<'_>, selection: &Selection) -> Result<Project, String> {
    let reader = Reader { input, selection };
    let Selection { name, stem, .. } = selection;

    let named = input.env_files.iter().find(|(path, _)| is_productions_env_file(path));
    if let Some((path, _)) = named.filter(|_| !selection.is_production()) {
        return Err(format!(
            "{path} has production's variables: put those of {name} in .env.{stem}"
        ));
    }
    let env_files = match input.env_files {
        [] => reader.own_env_files()?,
        named => named.to_vec(),
    };

    let files = (input.files.to_vec(), &env_files);
    let (mut project, mut missing) =
        reader.read(files, input.environment.clone(), project::read)?;
    let declared = project.declarations.get(&selection.declared).cloned().unwrap_or_default();
    project.environment =
        Some(Environment { project: selection.project.clone(), name: name.clone(), ..declared });

    if !selection.is_production() {
        // A refusal may be about a variable or a file that `.env` would have supplied.
        if !project.findings.refused.is_empty() {
            missing
                .extend(env_files.is_empty().then(|| format!("{}/.env.{stem}", input.directory)));
            for path in missing {
                let message = format!("no such file; {name} reads it in the place of .env");
                project.findings.ignore(&path, message);
            }
        }
        keep_apart(&mut project, &reader, &env_files)?;
    }
    Ok(project)
}

/// Reads a project as one of its environments sees it. `input.env_files` has only the files that the
/// user has named.
pub fn read_environment(input: &Input<'_>, selection: &Selection) -> Project {
    try_read(input, selection).unwrap_or_else(|reason| {
        let mut project = Project { name: selection.application(), ..Project::default() };
        project.findings.refuse(&format!("environment {}", selection.name), reason);
        project
    })
}
