//! Tracks which settings were read, so that all unread settings are reported.

use serde::Serialize;
use serde_json::{Map, Value};
use std::fmt;

/// A setting that is not applied as written.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Finding {
    /// The setting's path, such as `services.db.privileged`.
    pub path: String,
    /// The behaviour that the user gets instead, or the change to make.
    pub message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path, self.message)
    }
}

/// All settings in a file that are not applied as written.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Findings {
    /// Invalid settings, and unsupported ones without which data may be lost, other code may run, or
    /// access is wider. Nothing may be deployed while there is one.
    pub refused: Vec<Finding>,
    /// Settings without which the application can run.
    pub ignored: Vec<Finding>,
}

impl Findings {
    /// Records a reason not to deploy.
    pub fn refuse(&mut self, path: &str, message: impl Into<String>) {
        push_once(&mut self.refused, path, message.into());
    }

    /// Records a setting that is ignored.
    pub fn ignore(&mut self, path: &str, message: impl Into<String>) {
        push_once(&mut self.ignored, path, message.into());
    }

    /// Returns the value, or records the error as a refusal.
    pub(crate) fn check<T>(&mut self, path: &str, result: Result<T, String>) -> Option<T> {
        result.map_err(|message| self.refuse(path, message)).ok()
    }
}

fn push_once(list: &mut Vec<Finding>, path: &str, message: String) {
    let finding = Finding { path: path.to_owned(), message };
    if list.last() != Some(&finding) {
        list.push(finding);
    }
}

/// Returns whether a key is `x-synod` in another case, or with one typing error.
fn resembles_extension(key: &str) -> bool {
    const NAME: &str = "synod";
    let Some(name) = key.strip_prefix("x-").filter(|name| *name != NAME) else { return false };
    let name = name.to_ascii_lowercase();

    let start = name.bytes().zip(NAME.bytes()).take_while(|(a, b)| a == b).count();
    let end = name.bytes().rev().zip(NAME.bytes().rev()).take_while(|(a, b)| a == b).count();
    let is_shuffled = name.len() == NAME.len() && NAME.chars().all(|letter| name.contains(letter));
    is_shuffled || start + end + 1 >= name.len().max(NAME.len())
}

/// A YAML mapping in the Compose file. Reading a key removes it.
#[derive(Clone)]
pub(crate) struct Section {
    pub path: String,
    entries: Map<String, Value>,
}

impl Section {
    /// Treats null as an empty mapping, and refuses any other value that is not a mapping.
    pub fn new(path: String, value: Value, findings: &mut Findings) -> Section {
        let entries = match value {
            Value::Object(entries) => entries,
            Value::Null => Map::new(),
            _ => {
                findings.refuse(&path, "expected a mapping");
                Map::new()
            }
        };
        Section { path, entries }
    }

    pub fn path_of(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    pub fn take(&mut self, key: &str) -> Option<Value> {
        self.entries.remove(key).filter(|value| !value.is_null())
    }

    /// Unsets those of these keys that have an empty string, as `${NAME:-}` gives them.
    pub fn drop_empty(&mut self, keys: &[&str]) {
        self.entries
            .retain(|key, value| value.as_str() != Some("") || !keys.contains(&key.as_str()));
    }

    /// Returns whether a key is there without a value.
    pub fn is_blank(&self, key: &str) -> bool {
        self.entries.get(key).is_some_and(Value::is_null)
    }

    /// Takes and parses a value. An invalid one is refused.
    pub fn parse<T>(
        &mut self,
        key: &str,
        findings: &mut Findings,
        parse: impl FnOnce(&Value) -> Result<T, String>,
    ) -> Option<T> {
        let value = self.take(key)?;
        findings.check(&self.path_of(key), parse(&value))
    }

    /// Takes a list of strings. A single one counts as a list of one.
    pub fn strings(&mut self, key: &str, findings: &mut Findings) -> Vec<String> {
        let path = self.path_of(key);
        let items = self.list(key);
        items.iter().filter_map(|item| findings.check(&path, crate::syntax::scalar(item))).collect()
    }

    /// Takes a boolean whose default is `false`.
    pub fn flag(&mut self, key: &str, findings: &mut Findings) -> bool {
        self.parse(key, findings, crate::syntax::boolean).unwrap_or_default()
    }

    pub fn section(&mut self, key: &str, findings: &mut Findings) -> Section {
        Section::new(self.path_of(key), self.take(key).unwrap_or_default(), findings)
    }

    /// Takes a list. A single value counts as a list of one.
    pub fn list(&mut self, key: &str) -> Vec<Value> {
        match self.take(key) {
            Some(Value::Array(items)) => items,
            other => other.into_iter().collect(),
        }
    }

    /// Takes a list of names, or a mapping from names to their settings.
    pub fn named_sections(&mut self, key: &str, findings: &mut Findings) -> Vec<(String, Section)> {
        let path = self.path_of(key);
        let entries: Vec<(String, Value)> = match self.take(key) {
            Some(Value::Array(names)) => (names.iter())
                .filter_map(|name| findings.check(&path, crate::syntax::scalar(name)))
                .map(|name| (name, Value::Null))
                .collect(),
            other => {
                let section = Section::new(path.clone(), other.unwrap_or_default(), findings);
                section.entries.into_iter().collect()
            }
        };
        let section = |(name, value): (String, Value)| {
            let section = Section::new(format!("{path}.{name}"), value, findings);
            (name, section)
        };
        entries.into_iter().map(section).collect()
    }

    /// Refuses those of the specification's `keys` that are set, each with what to do instead.
    pub fn refuse_unsupported(&mut self, keys: &[(&str, &str)], findings: &mut Findings) {
        for (key, advice) in keys {
            if self
                .take(key)
                .is_some_and(|value| !is_empty(&value) && value != false && value != "")
            {
                findings.refuse(&self.path_of(key), format!("not supported; {advice}"));
            }
        }
    }

    /// Removes a key if its value is one of `usual`, which ask for what happens anyway.
    pub fn drop_usual(&mut self, key: &str, usual: &[&str]) {
        let value = self.entries.get(key).and_then(|value| crate::syntax::scalar(value).ok());
        if value.is_some_and(|value| usual.contains(&value.as_str())) {
            self.entries.remove(key);
        }
    }

    /// Returns the keys that nothing has read yet.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.entries.keys().map(String::as_str)
    }

    /// Reports the keys that nothing has read. Those in `harmless` are ignored. The rest are not in the
    /// specification, and are refused, because the intended one may protect data or limit exposure.
    pub fn finish(self, harmless: &[&str], findings: &mut Findings) {
        for (key, _) in self.entries.iter().filter(|(_, value)| !is_empty(value)) {
            let path = self.path_of(key);

            if harmless.contains(&key.as_str()) {
                findings.ignore(&path, "not supported");
            } else if resembles_extension(key) {
                findings.refuse(
                    &path,
                    "this key would have no effect; write `x-synod`, or choose another name",
                );
            } else if !key.starts_with("x-") || key == "x-synod" {
                findings.refuse(
                    &path,
                    "this key is unknown here; check its spelling and its indentation",
                );
            }
        }
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(entries) => entries.is_empty(),
        _ => false,
    }
}
