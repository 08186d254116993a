//! Decides which environment a command means.

use super::ENVIRONMENT_VARIABLE;
use super::declarations::{is_name, stem};
use crate::findings::Section;
use crate::{Findings, Input, document};
use std::collections::BTreeSet;
use synod_jobs_records::releases::{PRODUCTION, environment_application};

/// What is known of a project before an environment is selected.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Outline {
    /// The name that its files give it. Empty if they give none.
    pub project: String,
    /// Its names and patterns. Empty if it has no environments, and otherwise with production.
    pub declared: BTreeSet<String>,
}

/// How the user has selected an application.
#[derive(Clone, Copy, Debug, Default)]
pub struct Choice<'a> {
    /// The value of `-p`.
    pub application: Option<&'a str>,
    /// The value of `--environment`.
    pub flag: Option<&'a str>,
    /// The value of [`ENVIRONMENT_VARIABLE`].
    pub variable: Option<&'a str>,
}

/// One environment of a project.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Selection {
    pub project: String,
    pub name: String,
    /// The name or the pattern that declares it.
    pub(super) declared: String,
    /// The word in the names of its files.
    pub(super) stem: String,
}

/// The result of a [`Choice`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Selected {
    /// The project has no environments.
    Whole,
    One(Selection),
    /// The project has environments, and the user has named none. The text says how to.
    Missing(String),
}

/// Reads a project's name and the names of its environments. Returns `None` if a file cannot be parsed.
pub fn outline(input: &Input<'_>) -> Option<Outline> {
    // The project has one name, which is that of production.
    let mut shell = input.environment.clone();
    shell.insert(ENVIRONMENT_VARIABLE.into(), PRODUCTION.into());
    let input = Input { project_name: None, environment: &shell, ..*input };

    let (project, roots) = document::skim(&input)?;
    let mut declared = BTreeSet::new();
    for root in roots {
        // The whole reading reports what is wrong here.
        let findings = &mut Findings::default();
        let mut extension =
            Section::new(String::new(), root, findings).section("x-synod", findings);
        declared.extend(
            extension.named_sections("environments", findings).into_iter().map(|(name, _)| name),
        );
    }

    if !declared.is_empty() {
        declared.insert(PRODUCTION.into());
    }
    Some(Outline { project, declared })
}

impl Selection {
    pub(super) fn new(project: &str, name: &str, declared: &str) -> Selection {
        Selection {
            project: project.into(),
            name: name.into(),
            declared: declared.into(),
            stem: stem(declared).into(),
        }
    }

    pub fn is_production(&self) -> bool {
        self.name == PRODUCTION
    }

    pub fn application(&self) -> String {
        environment_application(&self.project, &self.name)
    }
}

impl Choice<'_> {
    /// Returns the environment that the user has named.
    pub fn name(&self) -> Result<Option<&str>, String> {
        let Some(name) = self.flag.or(self.variable) else { return Ok(None) };
        if !is_name(name) {
            return Err(format!(
                "{name:?} is not the name of an environment, which has only a-z, 0-9, - and _"
            ));
        }

        // Advice from a chat has only `-p`, and may be pasted into a shell that has the variable.
        if let Some(application) = self.application.filter(|_| self.flag.is_none())
            && name != PRODUCTION
            && project_of(application, name).is_none()
        {
            return Err(format!(
                "-p {application} and {ENVIRONMENT_VARIABLE}={name} mean different applications: add --env {PRODUCTION} or --env {name}"
            ));
        }
        Ok(Some(name))
    }

    /// Returns the application that `-p` and an environment select where no Compose file is at hand.
    pub fn application_without_file(&self) -> Result<Option<String>, String> {
        Ok(match (self.application, self.name()?) {
            (Some(given), Some(name)) => {
                Some(environment_application(project_of(given, name).unwrap_or(given), name))
            }
            (given, _) => given.map(str::to_owned),
        })
    }
}

/// Returns the project, if `application` is named as that project's environment `name`.
fn project_of<'a>(application: &'a str, name: &str) -> Option<&'a str> {
    application.strip_suffix(name)?.strip_suffix('-').filter(|_| name != PRODUCTION)
}

impl Outline {
    /// Returns the name or else the longest pattern that declares an environment.
    fn declaration(&self, name: &str) -> Option<&String> {
        let matches = |declared: &&String| {
            let rest = declared.strip_suffix('*').and_then(|prefix| name.strip_prefix(prefix));
            rest.is_some_and(|rest| !rest.is_empty())
        };
        let by_pattern =
            || self.declared.iter().filter(matches).max_by_key(|pattern| pattern.len());
        self.declared.get(name).or_else(by_pattern)
    }

    /// Returns the environment that an application is, if it is one of this project's.
    pub fn environment_of<'a>(&self, application: &'a str) -> Option<&'a str> {
        let name = match application.strip_prefix(self.project.as_str())? {
            "" => PRODUCTION,
            rest => rest.strip_prefix('-').filter(|name| *name != PRODUCTION)?,
        };
        self.declaration(name).map(|_| name)
    }

    fn list(&self) -> String {
        Vec::from_iter(self.declared.iter().map(String::as_str)).join(", ")
    }

    pub fn select(&self, choice: Choice<'_>) -> Result<Selected, String> {
        let implied = choice.application.and_then(|application| self.environment_of(application));
        let Some(name) = choice.name()?.or(implied) else {
            return Ok(match self.declared.is_empty() {
                true => Selected::Whole,
                false => Selected::Missing(format!(
                    "name an environment with --env or {ENVIRONMENT_VARIABLE}; the Compose file has {}",
                    self.list()
                )),
            });
        };

        let declared = match self.declaration(name) {
            Some(declared) => declared,
            None if name == PRODUCTION => return Ok(Selected::Whole),
            None if self.declared.is_empty() => {
                return Err(format!(
                    "the Compose file has no environments: add `x-synod: {{ environments: {{ {name}: {{}} }} }}` at its top level"
                ));
            }
            None => {
                return Err(format!(
                    "there is no environment {name}; the Compose file has {}",
                    self.list()
                ));
            }
        };

        let project = match choice.application {
            Some(given) if given == self.project => given,
            Some(given) if implied.is_some_and(|implied| implied != name) => {
                return Err(format!(
                    "-p {given} is not the environment {name}: leave out one of the two"
                ));
            }
            Some(given) => project_of(given, name).unwrap_or(given),
            None if self.project.is_empty() => {
                return Err("the project has no valid name: set `name` in the Compose file".into());
            }
            None => self.project.as_str(),
        };
        Ok(Selected::One(Selection::new(project, name, declared)))
    }
}
