//! Merges files, and a service with the one that it extends, by the Compose specification's rules.
//! Both sides are in the long syntax.

use crate::syntax::{PortEntry, scalar};
use serde_json::Value;

/// The directory of secrets whose `target` is not an absolute path.
pub(crate) const SECRETS_DIR: &str = "/run/secrets";

/// Merges a later file into an earlier one.
pub(crate) fn merge_file(base: &mut Value, overlay: Value) {
    merge(base, overlay, &[]);
}

/// Merges a service's own settings into those that it inherits.
pub(crate) fn merge_service(base: &mut Value, overlay: Value) {
    merge(base, overlay, &["services", ""]);
}

fn merge(base: &mut Value, over: Value, path: &[&str]) {
    let setting = match path {
        ["services", _, setting @ ..] => setting,
        _ => &[],
    };
    match (base, over) {
        (base, over) if matches!(setting, ["command" | "entrypoint"] | ["healthcheck", "test"]) => {
            *base = over;
        }
        (base, over) if matches!(setting, ["environment", _] | ["build", "args", _]) => {
            *base = over
        }
        (_, Value::Null) => {}
        (Value::Object(base), Value::Object(over)) => {
            for (key, value) in over {
                let path = [path, &[key.as_str()]].concat();
                merge(base.entry(key.as_str()).or_insert(Value::Null), value, &path);
            }
        }
        (Value::Array(base), Value::Array(over)) => {
            for item in over {
                let item_identity = identity(setting, &item);
                match base.iter_mut().find(|existing| identity(setting, existing) == item_identity)
                {
                    Some(known) => *known = item,
                    None => base.push(item),
                }
            }
        }
        (base, over) => *base = over,
    }
}

/// Returns the path in the container of an entry of `secrets` or `configs`.
pub(crate) fn file_target(kind: &str, source: &str, target: Option<&str>) -> String {
    match (target.unwrap_or(source), kind) {
        (path, _) if path.starts_with('/') => path.to_owned(),
        (name, "secrets") => format!("{SECRETS_DIR}/{name}"),
        (name, _) => format!("/{name}"),
    }
}

/// Returns the merge key of a list item. A later item replaces one with the same key.
fn identity(setting: &[&str], item: &Value) -> String {
    let text = |key: &str| scalar(&item[key]).unwrap_or_default();
    match setting {
        ["volumes"] => text("target"),
        ["devices"] => match item.as_str() {
            Some(short) => short
                .split(':')
                .take(2)
                .filter(|part| part.starts_with('/'))
                .last()
                .unwrap_or(short)
                .to_owned(),
            None => item["target"].as_str().map_or_else(|| text("source"), str::to_owned),
        },
        ["env_file"] => text("path"),
        [kind @ ("secrets" | "configs")] => {
            file_target(kind, &text("source"), item["target"].as_str())
        }
        ["ports"] => {
            let port = match scalar(item) {
                Ok(short) => PortEntry::from_short(&short),
                Err(_) => PortEntry {
                    host_ip: text("host_ip"),
                    published: text("published"),
                    target: text("target"),
                    protocol: text("protocol"),
                },
            };
            format!(
                "{} {} {} {}",
                port.host_ip,
                port.published,
                port.target,
                port.protocol == "udp"
            )
        }
        _ => scalar(item).unwrap_or_else(|_| item.to_string()),
    }
}
