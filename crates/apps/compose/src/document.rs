//! Combines the files of a project into one document: substitutes variables, follows `extends` and
//! `include`, and determines the project's name.

use crate::canonical::Origin;
use crate::findings::Section;
use crate::interpolate::{Scope, TOTAL_BYTES_MAX, Variables};
use crate::project::SERVICES_MAX;
use crate::syntax::scalar;
use crate::yaml::{self, Layer};
use crate::{Findings, Input, dotenv, merge};
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Maximum size of a Compose file or an environment file, bytes.
pub const FILE_BYTES_MAX: usize = 1 << 20;
/// Maximum length of a chain of `extends` or of `include`.
const DEPTH_MAX: usize = 16;
/// Maximum number of files that a project includes or extends.
const FILES_MAX: usize = 100;
const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";
/// The sections that an included file contributes.
const INCLUDED: [&str; 5] = ["services", "networks", "volumes", "secrets", "configs"];

/// A project's files after interpolation and merging.
pub(crate) struct Document {
    pub name: String,
    pub root: Value,
    /// The shell's variables, and those of `.env`.
    pub variables: Variables,
    pub unset: BTreeSet<String>,
}

/// Parses the project's files and variables. Also returns the variables that are used but not set.
fn parse(
    input: &Input<'_>,
    findings: &mut Findings,
) -> Option<(Vec<Layer>, Variables, BTreeSet<String>)> {
    let mut layers = Vec::new();
    for (name, text) in input.files {
        layers.push(findings.check(name, yaml::parse(text))?);
    }
    let mut variables = Variables::new();
    let mut unset = BTreeSet::new();
    for (path, text) in input.env_files {
        findings.check(path, dotenv::parse(text, input.environment, &mut variables, &mut unset))?;
    }
    variables.extend(input.environment.clone());
    Some((layers, variables, unset))
}

/// Returns the project's name, which is empty if it is invalid, and each file's content as it is written.
pub(crate) fn skim(input: &Input<'_>) -> Option<(String, Vec<Value>)> {
    let (layers, variables, mut unset) = parse(input, &mut Findings::default())?;
    let mut scope = Scope { sets: &[&variables], unset: &mut unset };
    let name = project_name(input, &layers, &mut scope).unwrap_or_default();
    Some((name, layers.into_iter().map(|layer| layer.root).collect()))
}

/// Loads and merges the project's files. Returns `None`, with a refusal in `findings`, on an error
/// that prevents further processing. After any other refusal, a value may lack its variables. Sets
/// `known_name` as soon as the project's name is known.
pub(crate) fn load(
    input: &Input<'_>,
    findings: &mut Findings,
    known_name: &mut String,
) -> Option<Document> {
    let (layers, mut variables, mut unset) = parse(input, findings)?;

    let mut scope = Scope { sets: &[&variables], unset: &mut unset };
    let name = findings.check("name", project_name(input, &layers, &mut scope))?;
    variables.insert(PROJECT_NAME.into(), name.clone());
    known_name.clone_from(&name);

    let mut loader = Loader { input, findings, unset, total_bytes: 0, files_read: 0 };
    let root =
        loader.combine(layers, Origin { directory: input.directory, variables: &variables }, 0);
    let Loader { findings, unset, total_bytes: total, .. } = loader;
    if total > TOTAL_BYTES_MAX {
        let message = format!(
            "the total size of the values in the project's Compose files exceeds {TOTAL_BYTES_MAX} bytes"
        );
        findings.refuse(input.files.first().map_or("", |(name, _)| name.as_str()), message);
        return None;
    }
    Some(Document { name, root, variables, unset })
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("/", |(parent, _)| parent)
}

/// The files that `extends` has read, by path.
type Extended = BTreeMap<String, Rc<Layer>>;

struct Loader<'a, 'b> {
    input: &'a Input<'b>,
    findings: &'a mut Findings,
    unset: BTreeSet<String>,
    /// The size of all interpolated values, bytes.
    total_bytes: usize,
    /// The number of additional files read so far.
    files_read: usize,
}

impl Loader<'_, '_> {
    fn read(&mut self, path: &str) -> Result<Option<String>, String> {
        self.files_read += 1;
        if self.files_read > FILES_MAX {
            return Err(format!("a project can include or extend at most {FILES_MAX} files"));
        }
        (self.input.read_file)(path).map_err(|error| format!("{path}: {error}"))
    }

    fn read_layer(&mut self, path: &str) -> Result<Layer, String> {
        let text = self.read(path)?.ok_or_else(|| format!("{path}: no such file"))?;
        yaml::parse(&text).map_err(|error| format!("{path}: {error}"))
    }

    fn prepare(&mut self, layer: &mut Layer, origin: Origin<'_>) {
        let mut scope = Scope { sets: &[origin.variables], unset: &mut self.unset };
        interpolate_all("", &mut layer.root, &mut scope, &mut self.total_bytes, self.findings);
        origin.rewrite(&mut layer.root);
    }

    /// Merges a project's files in order.
    fn combine(&mut self, layers: Vec<Layer>, origin: Origin<'_>, depth: usize) -> Value {
        let mut root = json!({});
        let mut dropped = BTreeSet::new();
        for mut layer in layers {
            self.prepare(&mut layer, origin);
            let mut resolved = self.apply_extends(&layer, origin.variables);
            let includes = resolved.as_object_mut().and_then(|resolved| resolved.remove("include"));
            let mut includes =
                Section::new(String::new(), json!({ "include": includes }), self.findings);
            for entry in includes.list("include") {
                let included = self.include(entry, origin, depth + 1);
                if let Some(included) = self.findings.check("include", included) {
                    // The including file may override what it includes.
                    merge::merge_file(&mut root, included);
                }
            }
            for path in &layer.cleared {
                yaml::remove(&mut root, path);
                dropped.extend(
                    path.get(1).filter(|_| path.len() == 2 && path[0] == "services").cloned(),
                );
            }
            merge::merge_file(&mut root, resolved);
        }
        // Nothing waits for a service that a later file has dropped.
        dropped.retain(|name: &String| root["services"].get(name).is_none());
        let services = root.get_mut("services").and_then(Value::as_object_mut);
        for service in services.into_iter().flat_map(Map::values_mut) {
            if let Some(Value::Object(dependencies)) = service.get_mut("depends_on") {
                dependencies.retain(|name, _| !dropped.contains(name));
            }
        }
        root
    }

    /// Returns a file's content, with the inherited settings in each service that has `extends`.
    fn apply_extends(&mut self, layer: &Layer, variables: &Variables) -> Value {
        let mut root = layer.root.clone();
        let mut extended = Extended::new();
        let services = root.get_mut("services").and_then(Value::as_object_mut);
        // A file with more services is refused later.
        for (name, service) in services.into_iter().flatten().take(SERVICES_MAX) {
            if service.get("extends").is_some() {
                let merged = self.extend(layer, name, variables, &mut extended, 0);
                let path = format!("services.{name}.extends");
                *service = self.findings.check(&path, merged).unwrap_or_default();
            }
        }
        root
    }

    fn extend(
        &mut self,
        layer: &Layer,
        name: &str,
        variables: &Variables,
        extended: &mut Extended,
        depth: usize,
    ) -> Result<Value, String> {
        let definition = layer.root["services"].get(name);
        let mut definition =
            definition.ok_or_else(|| format!("the service {name} is not defined"))?.clone();
        let Some(extends) =
            definition.as_object_mut().and_then(|definition| definition.remove("extends"))
        else {
            return Ok(definition);
        };
        if depth == DEPTH_MAX {
            return Err(format!("`extends` forms a cycle, or a chain longer than {DEPTH_MAX}"));
        }
        let service = extends["service"]
            .as_str()
            .ok_or("`extends` requires `service`, the name of the service to extend")?;
        let mut base = match extends["file"].as_str() {
            None => self.extend(layer, service, variables, extended, depth + 1)?,
            Some(path) => {
                if !extended.contains_key(path) {
                    let mut other = self.read_layer(path)?;
                    self.prepare(&mut other, Origin { directory: parent(path), variables });
                    extended.insert(path.to_owned(), Rc::new(other));
                }
                let other = Rc::clone(&extended[path]);
                self.extend(&other, service, variables, extended, depth + 1)?
            }
        };
        let prefix = ["services".to_owned(), name.to_owned()];
        for path in layer.cleared.iter().filter_map(|path| path.strip_prefix(prefix.as_slice())) {
            yaml::remove(&mut base, path);
        }
        merge::merge_service(&mut base, definition);
        Ok(base)
    }

    /// Reads an entry of `include` as a project with its own directory and `.env`.
    fn include(&mut self, entry: Value, origin: Origin<'_>, depth: usize) -> Result<Value, String> {
        if depth > DEPTH_MAX {
            return Err(format!("`include` forms a cycle, or a chain longer than {DEPTH_MAX}"));
        }
        let entry = if entry.is_string() { json!({ "path": entry }) } else { entry };
        let mut entry = Section::new("include".into(), entry, self.findings);
        let mut paths = |key: &str| -> Result<Vec<String>, String> {
            entry.list(key).iter().map(|path| Ok(origin.resolve(&scalar(path)?))).collect()
        };
        let files = paths("path")?;
        let env_files = paths("env_file")?;
        let first = files.first().ok_or("expected a `path`")?;
        let directory = paths("project_directory")?.pop().unwrap_or_else(|| parent(first).into());
        entry.finish(&[], self.findings);

        let mut variables = Variables::new();
        let default = [format!("{directory}/.env")];
        for path in if env_files.is_empty() { &default[..] } else { &env_files[..] } {
            let text = self.read(path)?.or_else(|| env_files.is_empty().then(String::new));
            let text = text.ok_or_else(|| format!("{path}: no such file"))?;
            dotenv::parse(&text, origin.variables, &mut variables, &mut self.unset)
                .map_err(|error| format!("{path}: {error}"))?;
        }
        variables.extend(origin.variables.clone());
        let layers = files.iter().map(|path| self.read_layer(path)).collect::<Result<_, _>>()?;
        let origin = Origin { directory: &directory, variables: &variables };
        let mut root = self.combine(layers, origin, depth);
        // A build without a context uses the directory of its own project.
        let services = root.get_mut("services").and_then(Value::as_object_mut);
        for service in services.into_iter().flat_map(Map::values_mut) {
            if let Some(Value::Object(build)) = service.get_mut("build") {
                build.entry("context").or_insert_with(|| directory.as_str().into());
            }
        }
        if let Value::Object(sections) = &mut root {
            sections.retain(|key, _| INCLUDED.contains(&key.as_str()));
        }
        Ok(root)
    }
}

fn project_name(
    input: &Input<'_>,
    layers: &[Layer],
    scope: &mut Scope<'_>,
) -> Result<String, String> {
    if let Some(name) = input.project_name {
        return exact_name("--project-name", name);
    }
    // Compose takes an empty variable for an unset one.
    if let Some(name) = scope.get(PROJECT_NAME).filter(|name| !name.is_empty()) {
        return exact_name(PROJECT_NAME, &name);
    }

    let in_file = layers.iter().rev().find_map(|layer| layer.root.get("name"));
    let in_file = in_file.map(scalar).transpose()?.unwrap_or_default();
    let in_file = scope.interpolate(&in_file).map_err(|error| error.to_string())?;
    let chosen = match in_file.as_str() {
        "" => input.directory.rsplit('/').next().unwrap_or_default(),
        name => name,
    };

    let name = normalized_name(chosen);
    if name.is_empty() {
        return Err(format!("{chosen:?} is not a valid application name; use --project-name"));
    }
    Ok(name)
}

fn normalized_name(text: &str) -> String {
    let mut name = text.to_ascii_lowercase();
    name.retain(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-');
    name.trim_start_matches(['_', '-']).to_owned()
}

/// Accepts a name only as it is written. Other commands take it literally, and two names such as
/// `v1.12` and `v11.2` must not become one application.
fn exact_name(origin: &str, name: &str) -> Result<String, String> {
    const RULE: &str = "must have only a-z, 0-9, - and _, and begin with a letter or a digit";

    match normalized_name(name).as_str() {
        _ if name.is_empty() => Err(format!("{origin} is empty: name the application")),
        "" => Err(format!("{origin} {RULE}")),
        valid if valid == name => Ok(name.to_owned()),
        valid => Err(format!("{origin} {RULE}, such as {valid}")),
    }
}

/// Substitutes variables in all values. Keys stay as they are. Adds the values' sizes to `total`,
/// and stops when that exceeds its limit.
fn interpolate_all(
    path: &str,
    value: &mut Value,
    scope: &mut Scope<'_>,
    total: &mut usize,
    findings: &mut Findings,
) {
    match value {
        _ if *total > TOTAL_BYTES_MAX => {}
        Value::String(text) => match scope.interpolate(text) {
            Ok(result) => {
                *total += result.len();
                *text = result;
            }
            Err(error) => findings.refuse(path, error.to_string()),
        },
        Value::Array(items) => {
            for item in items {
                interpolate_all(path, item, scope, total, findings);
            }
        }
        Value::Object(entries) => {
            for (key, item) in entries {
                let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                interpolate_all(&path, item, scope, total, findings);
            }
        }
        _ => {}
    }
}
