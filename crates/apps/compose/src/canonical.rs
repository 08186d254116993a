//! Rewrites a file in the long syntax and with absolute paths, so that files can be merged.
//!
//! Values of an unexpected shape stay as they are, and are refused when the service is read.

use crate::Variables;
use crate::syntax::scalar;
use serde_json::{Map, Value, json};

/// Marks a bind mount whose source was a relative path.
pub(crate) const RELATIVE: &str = "x-relative";
/// Options of the short syntax for volumes that make no difference here.
const NEUTRAL_OPTIONS: [&str; 7] = ["", "rw", "z", "Z", "cached", "consistent", "delegated"];

/// A file's base directory, and the variables used to interpolate it.
#[derive(Clone, Copy)]
pub(crate) struct Origin<'a> {
    /// The absolute path of the directory that relative paths start from.
    pub directory: &'a str,
    pub variables: &'a Variables,
}

/// Removes `.`, `..` and repeated slashes from an absolute path, without following links.
pub(crate) fn clean(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => parts.truncate(parts.len().saturating_sub(1)),
            name => parts.push(name),
        }
    }
    format!("/{}", parts.join("/"))
}

/// Returns whether a build context is a URL or a Git repository.
pub(crate) fn is_remote(context: &str) -> bool {
    context.contains("://") || context.starts_with("git@")
}

impl Origin<'_> {
    /// Returns the absolute form of a local path.
    pub fn resolve(&self, path: &str) -> String {
        match (path.strip_prefix('~'), self.variables.get("HOME")) {
            (Some(rest), Some(home)) => clean(&format!("{home}/{rest}")),
            _ if path.starts_with('/') => clean(path),
            _ => clean(&format!("{}/{path}", self.directory)),
        }
    }

    fn resolve_key(&self, parent: &mut Value, key: &str) {
        if let Some(Value::String(path)) = parent.get_mut(key) {
            *path = self.resolve(path);
        }
    }

    /// Rewrites a whole file.
    pub fn rewrite(&self, root: &mut Value) {
        for service in values_of(root, "services") {
            if let Value::Object(settings) = service {
                for (key, value) in settings {
                    self.rewrite_setting(key, value);
                }
            }
        }
        for kind in ["secrets", "configs"] {
            for declaration in values_of(root, kind) {
                self.resolve_key(declaration, "file");
            }
        }
    }

    fn rewrite_setting(&self, key: &str, value: &mut Value) {
        match key {
            _ if value.is_null() => {}
            "environment" => self.rewrite_variables(value),
            "labels" | "annotations" | "sysctls" => assignments_to_mapping(value),
            "depends_on" => names_to_mapping(value, &json!({ "condition": "service_started" })),
            "networks" => names_to_mapping(value, &Value::Null),
            "extra_hosts" => hosts_to_list(value),
            "dns" | "dns_search" | "tmpfs" => {
                as_list(value);
            }
            "secrets" | "configs" => {
                as_list(value).iter_mut().for_each(|entry| string_to_mapping(entry, "source"));
            }
            "env_file" => {
                for entry in as_list(value) {
                    string_to_mapping(entry, "path");
                    self.resolve_key(entry, "path");
                }
            }
            "label_file" => {
                for entry in as_list(value) {
                    if let Value::String(path) = entry {
                        *path = self.resolve(path);
                    }
                }
            }
            "post_start" | "pre_stop" => {
                let variables =
                    as_list(value).iter_mut().filter_map(|hook| hook.get_mut("environment"));
                variables.for_each(|variables| self.rewrite_variables(variables));
            }
            "volumes" => as_list(value).iter_mut().for_each(|entry| self.rewrite_volume(entry)),
            "build" => {
                string_to_mapping(value, "context");
                if value["context"].as_str().is_some_and(|context| !is_remote(context)) {
                    self.resolve_key(value, "context");
                }
                if let Some(args) = value.get_mut("args") {
                    self.rewrite_variables(args);
                }
                for (key, value) in value.as_object_mut().into_iter().flatten() {
                    match key.as_str() {
                        "secrets" | "extra_hosts" => self.rewrite_setting(key, value),
                        "additional_contexts" | "ssh" => self.rewrite_places(value),
                        _ => {}
                    }
                }
            }
            "x-synod" => {
                crate::route_files::PAGES.iter().for_each(|page| self.resolve_key(value, page));
                if let Some(certificate) = value.get_mut("certificate") {
                    self.resolve_key(certificate, "file");
                    self.resolve_key(certificate, "key");
                }
            }
            "extends" => {
                string_to_mapping(value, "service");
                self.resolve_key(value, "file");
            }
            _ => {}
        }
    }

    /// Rewrites the named contexts or SSH keys of a build as a mapping.
    fn rewrite_places(&self, value: &mut Value) {
        if value.is_string() {
            as_list(value);
        }
        assignments_to_mapping(value);

        for place in value.as_object_mut().into_iter().flat_map(Map::values_mut) {
            match place.as_str() {
                Some("") => *place = Value::Null,
                Some(path)
                    if !is_remote(path) && !path.starts_with(crate::build::SERVICE_CONTEXT) =>
                {
                    *place = self.resolve(path).into();
                }
                _ => {}
            }
        }
    }

    /// Rewrites variables as a mapping. A variable without a value inherits the shell's value, if
    /// there is one.
    fn rewrite_variables(&self, value: &mut Value) {
        assignments_to_mapping(value);
        for (name, value) in value.as_object_mut().into_iter().flatten() {
            if let (true, Some(inherited)) = (value.is_null(), self.variables.get(name)) {
                *value = inherited.as_str().into();
            }
        }
    }

    fn rewrite_volume(&self, entry: &mut Value) {
        if let Some(text) = entry.as_str() {
            *entry = volume_to_mapping(text);
        }
        if let Some(Value::String(target)) = entry.get_mut("target")
            && target.starts_with('/')
        {
            *target = clean(target);
        }
        if entry["type"] == "bind" {
            if entry["source"].as_str().is_some_and(|source| !source.starts_with(['/', '~'])) {
                entry[RELATIVE] = true.into();
            }
            self.resolve_key(entry, "source");
        }
    }
}

fn values_of<'a>(root: &'a mut Value, key: &str) -> Vec<&'a mut Value> {
    let entries = root.get_mut(key).and_then(Value::as_object_mut);
    entries.into_iter().flat_map(Map::values_mut).collect()
}

/// Wraps a single value in a list, and returns the items.
fn as_list(value: &mut Value) -> &mut [Value] {
    if !value.is_array() {
        *value = Value::Array(vec![value.take()]);
    }
    value.as_array_mut().map(Vec::as_mut_slice).unwrap_or_default()
}

fn string_to_mapping(value: &mut Value, key: &str) {
    if value.is_string() {
        *value = Value::Object(Map::from_iter([(key.to_owned(), value.take())]));
    }
}

/// Turns a list of scalars into a mapping, with one entry for each.
fn list_to_mapping(value: &mut Value, entry: impl Fn(String) -> (String, Value)) {
    let Some(items) = value.as_array() else { return };
    let entries: Result<Map<String, Value>, String> =
        items.iter().map(|item| scalar(item).map(&entry)).collect();
    if let Ok(entries) = entries {
        *value = Value::Object(entries);
    }
}

fn names_to_mapping(value: &mut Value, settings: &Value) {
    list_to_mapping(value, |name| (name, settings.clone()));
}

/// Rewrites a list of `NAME=VALUE`. A name alone has no value.
fn assignments_to_mapping(value: &mut Value) {
    list_to_mapping(value, |text| match text.split_once('=') {
        Some((name, value)) => (name.to_owned(), value.into()),
        None => (text.clone(), Value::Null),
    });
}

/// Rewrites a mapping from hosts to one or more addresses as a list of `HOST=ADDRESS`.
fn hosts_to_list(value: &mut Value) {
    let Value::Object(hosts) = &mut *value else { return };
    let mut lines = Vec::new();
    for (host, addresses) in hosts {
        let line = |address: &Value| format!("{host}={}", address.as_str().unwrap_or_default());
        lines.extend(as_list(addresses).iter().map(line));
    }
    *value = lines.into();
}

/// Parses `[SOURCE:]TARGET[:OPTIONS]`. An unknown option becomes a key, which is refused later.
fn volume_to_mapping(text: &str) -> Value {
    let (source, rest) = text.split_once(':').unwrap_or(("", text));
    let (target, options) = rest.split_once(':').unwrap_or((rest, ""));
    let kind = if source.starts_with(['.', '/', '~']) { "bind" } else { "volume" };
    let mut entry = json!({ "type": kind, "source": source, "target": target });
    for option in options.split(',').filter(|option| !NEUTRAL_OPTIONS.contains(option)) {
        match option {
            "ro" => entry["read_only"] = true.into(),
            "nocopy" => entry["volume"] = json!({ "nocopy": true }),
            "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" => {
                entry["bind"] = json!({ "propagation": option });
            }
            other => entry[format!("option {other}")] = true.into(),
        }
    }
    entry
}
