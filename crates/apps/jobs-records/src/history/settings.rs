//! The settings of a record by name, without their private values.

use super::Setting;
use crate::spec::private::{HIDDEN, is_private_setting};
use serde_json::Value;
use std::collections::BTreeMap;

/// Adds the leaves of a JSON value, by their paths. A list of words counts as one leaf.
pub fn flatten(path: String, value: Value, leaves: &mut BTreeMap<String, Value>) {
    let child =
        |name: &str| if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
    match value {
        Value::Object(fields) => {
            fields.into_iter().for_each(|(name, value)| flatten(child(&name), value, leaves));
        }
        Value::Array(items) if items.iter().any(Value::is_object) => {
            for (index, item) in items.into_iter().enumerate() {
                let name = item["path"].as_str().or(item["name"].as_str());
                flatten(child(&name.map_or(index.to_string(), str::to_owned)), item, leaves);
            }
        }
        leaf => drop(leaves.insert(path, leaf)),
    }
}

impl Setting {
    /// Returns the setting as it may be stored, and shown to those who may only view its job.
    pub fn without_private_values(mut self) -> Setting {
        if is_private_setting(&self.name) {
            self.before.iter_mut().chain(&mut self.after).for_each(|value| *value = HIDDEN.into());
        }
        self
    }
}
