//! etcd's configuration file: YAML keyed by flag names, some of them nested in sections.

use crate::CliResult;
use crate::etcd_command::find_flag;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;
use synod_formats::decode_text;

/// Each section with its flag prefixes: the default one, and the one for keys that start with
/// `allowed`.
const SECTIONS: [(&str, &str, &str); 3] = [
    ("client-transport-security", "", "client-cert-"),
    ("peer-transport-security", "peer-", "peer-cert-"),
    ("socket-options", "socket-", "socket-"),
];

/// A parsed configuration file.
#[derive(Debug, PartialEq, Eq, Default)]
pub(crate) struct EtcdFile {
    /// Flags with their values.
    pub flags: BTreeMap<&'static str, String>,
    /// Unknown keys, which etcd ignores.
    pub unknown: Vec<String>,
}

impl EtcdFile {
    /// Reads and parses the file.
    pub fn read(path: &Path) -> CliResult<EtcdFile> {
        let file_error = |reason: String| format!("--config-file {}: {reason}", path.display());
        let bytes =
            synod_cli_base::input::read_document(path).map_err(|e| file_error(e.to_string()))?;
        let text = decode_text(&bytes).map_err(|e| file_error(e.to_string()))?;
        EtcdFile::parse(&text).map_err(file_error)
    }

    fn parse(text: &str) -> CliResult<EtcdFile> {
        let entries: Option<BTreeMap<String, Value>> =
            synod_monitor_rules::yaml(text).map_err(|e| e.to_string())?;
        let mut file = EtcdFile::default();
        for (name, value) in entries.unwrap_or_default() {
            let section = SECTIONS.iter().find(|(section, _, _)| *section == name);
            match (section, value) {
                // As in etcd, a null value counts as unset.
                (_, Value::Null) => {}
                (Some((_, prefix, allowed)), Value::Object(entries)) => {
                    for (inner, value) in &entries {
                        let prefix = if inner.starts_with("allowed") { allowed } else { prefix };
                        // Do not ignore an unknown key here: it may be meant to restrict access.
                        if !file.set_flag(&format!("{prefix}{inner}"), value) {
                            return Err(format!("{name}: unknown key {inner}"));
                        }
                    }
                }
                (Some(_), _) => return Err(format!("{name} does not accept nested keys")),
                (None, _) if name == "discovery-config" => {
                    return Err(format!("{name}: not supported; use initial-cluster"));
                }
                (None, value) => {
                    if !file.set_flag(&name, &value) {
                        file.unknown.push(name);
                    }
                }
            }
        }
        Ok(file)
    }

    /// Records a flag's value. Returns `false` for an unknown flag.
    fn set_flag(&mut self, name: &str, value: &Value) -> bool {
        let Some((name, default, _)) = find_flag(name) else { return false };
        let flag_value = match value {
            Value::Null => return true,
            Value::String(text) if text.is_empty() => return true,
            Value::String(text) => text.clone(),
            Value::Array(items) => {
                let text =
                    |item: &Value| item.as_str().map_or_else(|| item.to_string(), str::to_owned);
                items.iter().map(text).collect::<Vec<_>>().join(",")
            }
            // A duration may be a number of nanoseconds.
            Value::Number(number) if is_duration(default) => format!("{number}ns"),
            other => other.to_string(),
        };
        self.flags.insert(*name, flag_value);
        true
    }
}

fn is_duration(default: &str) -> bool {
    default.starts_with(|c: char| c.is_ascii_digit()) && default.ends_with(['s', 'm', 'h'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_file_maps_to_flags() {
        let text = "# This is the configuration file for the etcd server.\r\n\
            name: 'n1'\r\ndata-dir:\r\nwal-dir: \r\nsnapshot-count: 10000\r\n\
            listen-client-urls: http://10.0.0.1:2379,http://127.0.0.1:2379\r\n\
            log-outputs: [stderr]\r\ncorrupt-check-time: 60000000000\r\nstrict-reconfig-check: false\r\n\
            client-transport-security:\r\n\
            peer-transport-security:\r\n  cert-file: a.pem\r\n  client-cert-auth: true\r\n  \
            allowed-cn: [a, b]\r\nsocket-options: {reuse-address: true}\r\nlog-package-levels: x\r\n";
        let file = EtcdFile::parse(text).unwrap();
        let flag = |name: &str| file.flags.get(name).map(String::as_str);
        assert_eq!(
            (flag("name"), flag("data-dir"), flag("snapshot-count")),
            (Some("n1"), None, Some("10000"))
        );
        assert_eq!(
            (flag("peer-cert-file"), flag("peer-client-cert-auth")),
            (Some("a.pem"), Some("true"))
        );
        assert_eq!(
            (flag("peer-cert-allowed-cn"), flag("socket-reuse-address")),
            (Some("a,b"), Some("true"))
        );
        assert_eq!(
            (flag("log-outputs"), flag("corrupt-check-time")),
            (Some("stderr"), Some("60000000000ns"))
        );
        assert_eq!(file.unknown, ["log-package-levels"]);
        assert_eq!(EtcdFile::parse(""), Ok(EtcdFile::default()));
    }

    #[test]
    fn unknown_security_settings_and_malformed_files_are_refused() {
        for (text, wanted) in [
            ("client-transport-security: {client-cert-outh: true}", "unknown key client-cert-outh"),
            ("client-transport-security: {allowed-cn: [a]}", "unknown key allowed-cn"),
            ("peer-transport-security: yes", "does not accept nested keys"),
            ("discovery-config: {endpoints: [a]}", "use initial-cluster"),
            ("- x", "expected a mapping"),
            ("name: [", "invalid YAML"),
        ] {
            let error = EtcdFile::parse(text).expect_err(text);
            assert!(error.contains(wanted), "{text}: {error}");
        }
    }
}
