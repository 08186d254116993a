//! Finds stored values that are decoded without `crates/lib/facts`, and decisions by an error's words.

/// The signs that a file reads the keyspace.
const READS: [&str; 5] = [".value)", ".read_all(", ".published()", "client.get(", "client.list("];

/// The words in a decoder's argument which show that it is a message or a file.
const NOT_STORED: [&str; 5] = ["body", "request", "response", "stdout", "fs::read"];

/// The paths that read the keyspace, and decode messages or files under other names.
const OTHER_INPUTS: &[&str] = &[
    "apps/jobs-agent/src/adopt.rs",
    "apps/jobs-agent/src/volume_transfer.rs",
    "front/setup/src/apply.rs",
    "front/setup/src/replicas.rs",
    "incidents/diagnose-collector/src/collector.rs",
    "incidents/diagnose-collector/src/recording.rs",
    "incidents/notify-service/src/stand_in.rs",
];

const ERROR_TEXTS: [&str; 7] =
    ["error", "reason", "failure", "message", "message()", "why", "e.to_string()"];
const SEARCHES: [&str; 6] = [
    ".contains(",
    ".starts_with(",
    ".ends_with(",
    ".strip_prefix(",
    ".strip_suffix(",
    ".split_once(",
];

/// The paths that read the errors of others: etcd's API, libraries, and the users' programs.
const FOREIGN_WORDS: &[&str] = &[
    "apps/jobs-logs/",
    "client/src/error.rs",
    "containers/call-parser/",
    "containers/jobs-containers/src/runtime.rs",
    "front/bench/src/kv.rs",
    "front/cli-base/src/connect.rs",
    "front/cli-base/src/toml_text.rs",
    "front/cli-tools/src/certificate.rs",
    "front/cli-tools/src/takeover.rs",
    "front/cli/src/client/observe.rs",
    "front/cli/src/client/users.rs",
    "front/cli/src/job/jobspec.rs",
    "front/setup/src/apply.rs",
    "incidents/diagnose-services/src/evidence/comparison.rs",
    "incidents/diagnose-services/src/messages.rs",
    "incidents/diagnose-services/src/origin.rs",
    "lib/base/src/text.rs",
    "mapreduce/mapreduce-runner/src/input.rs",
    "synod/src/main.rs",
];

/// The paths that look for a mark of Synod's own, because a stored field or a command's result is a
/// string. This list only shrinks.
const OWN_MARKS: &[&str] =
    &["front/cli-base/src/access.rs", "keyspace/kv-coordination/src/discovery/instance.rs"];

fn decodes_stored_value(line: &str, reads_keys: bool) -> bool {
    let call = line.split_once("serde_json::from_slice").or(line.split_once(" from_slice("));
    let Some((_, argument)) = call else { return false };

    argument.contains("value")
        || reads_keys && !NOT_STORED.iter().any(|word| argument.contains(word))
}

fn searches_error(line: &str) -> bool {
    SEARCHES.iter().filter_map(|search| line.split_once(search)).any(|(text, pattern)| {
        let is_character = pattern.starts_with(['\'', '[']);
        !is_character && ERROR_TEXTS.iter().any(|name| text.ends_with(name))
    })
}

/// Checks a source file up to its tests.
pub fn check(name: &str, text: &str, findings: &mut Vec<String>) {
    let Some(path) = name.strip_prefix("crates/") else { return };
    if path.contains("tests") || path.starts_with("lib/facts/") {
        return;
    }

    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text);
    let is_in = |paths: &[&str]| paths.iter().any(|known| path.starts_with(known));
    let reads_keys = READS.iter().any(|sign| code.contains(sign)) && !is_in(OTHER_INPUTS);
    let may_search = is_in(FOREIGN_WORDS) || is_in(OWN_MARKS);

    for (index, line) in code.lines().enumerate() {
        if line.trim_start().starts_with("//") {
            continue;
        }

        let finding = if decodes_stored_value(line, reads_keys) {
            "decode a stored value with crates/lib/facts, and call a message `body`"
        } else if line.contains("job_v7") {
            "mark a record's version with synod_facts::with_level"
        } else if !may_search && searches_error(line) {
            "decide by an error's kind, not by its words"
        } else {
            continue;
        };
        findings.push(format!("{name}:{}: {finding}", index + 1));
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn stored_values_and_wording_are_reported() {
        for (text, expected) in [
            ("serde_json::from_slice::<Route>(&kv.value).ok()", 1),
            ("let json = client.get(key);\nserde_json::from_slice(&json)", 1),
            ("let json = client.get(key);\nserde_json::from_slice(&body)", 0),
            ("serde_json::from_slice(&json)", 0),
            ("if reason.contains(\"permission denied\") {", 1),
            ("if status.message().starts_with(REFUSED) {", 1),
            ("if key.starts_with(ROUTES) {", 0),
        ] {
            let mut findings = Vec::new();
            super::check("crates/front/cli/src/x.rs", text, &mut findings);
            assert_eq!(findings.len(), expected, "{text}");
        }
    }
}
