//! Lints log statements: messages must be constant, and values must be fields listed in
//! `docs/reference/logs.md`.

use std::collections::BTreeSet;
use std::path::Path;

const LEVELS: [&str; 5] = ["trace!(", "debug!(", "info!(", "warn!(", "error!("];
/// The only non-constant message allowed: an event's own description.
const EVENT_MESSAGE: &str = "\"{event}\"";

/// Returns the documented field names.
pub fn documented_fields(root: &Path) -> Result<BTreeSet<String>, String> {
    let page = root.join("docs/reference/logs.md");
    let text = std::fs::read_to_string(&page).map_err(|e| format!("{}: {e}", page.display()))?;
    let name = |line: &str| Some(line.strip_prefix("| `")?.split_once('`')?.0.to_owned());
    Ok(text.lines().filter_map(name).collect())
}

/// Checks a source file's log statements and records the field names that they use.
pub fn check(
    name: &str,
    text: &str,
    names: &BTreeSet<String>,
    used: &mut BTreeSet<String>,
    findings: &mut Vec<String>,
) {
    if !name.starts_with("crates/") || name.contains("/tests/") {
        return;
    }
    // Skip the tests at the end of the file.
    let text = text.split("\n#[cfg(test)]\nmod ").next().unwrap_or_default();
    for (at, _) in text.match_indices("tracing::") {
        let rest = &text[at + "tracing::".len()..];
        let Some(level) = LEVELS.iter().find(|level| rest.starts_with(**level)) else { continue };
        let line = text[..at].matches('\n').count() + 1;
        let mut message = None;
        for argument in arguments(&rest[level.len()..]) {
            if argument.starts_with('"') {
                message = Some(argument);
            } else if !argument.starts_with("target:") {
                let field = field(argument);
                if !names.contains(field) {
                    findings.push(format!(
                        "{name}:{line}: {field:?} is no field of docs/reference/logs.md"
                    ));
                }
                used.insert(field.to_owned());
            }
        }
        match message {
            None => findings.push(format!("{name}:{line}: an entry of the log without a message")),
            Some(m) if m.contains('{') && m != EVENT_MESSAGE => {
                findings
                    .push(format!("{name}:{line}: a value is in the message {m}: make it a field"));
            }
            Some(_) => {}
        }
    }
}

/// Reports documented fields that are not used.
pub fn check_unused(names: &BTreeSet<String>, used: &BTreeSet<String>, findings: &mut Vec<String>) {
    findings.extend(
        names
            .difference(used)
            .map(|n| format!("docs/reference/logs.md: {n:?} is no field any more")),
    );
}

/// Extracts the field name from `name = value`, `%name` or `?name`.
fn field(argument: &str) -> &str {
    let name = argument.split_once('=').map_or(argument, |(name, _)| name);
    name.trim().trim_start_matches(['%', '?'])
}

/// Splits macro arguments at top-level commas, up to the closing parenthesis.
fn arguments(text: &str) -> Vec<&str> {
    let mut all = Vec::new();
    let mut from = 0;
    let mut depth = 0;
    let mut quoted = false;
    let mut escaped = false;
    for (at, c) in text.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' if quoted => escaped = true,
            '"' => quoted = !quoted,
            _ if quoted => {}
            '(' | '[' | '{' => depth += 1,
            ')' if depth == 0 => {
                all.push(text[from..at].trim());
                break;
            }
            ')' | ']' | '}' => depth -= 1,
            ',' if depth == 0 => {
                all.push(text[from..at].trim());
                from = at + 1;
            }
            _ => {}
        }
    }
    all.retain(|argument| !argument.is_empty());
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings_for(code: &str) -> Vec<String> {
        let names: BTreeSet<String> = ["error", "peer", "count"].map(str::to_owned).into();
        let mut used = BTreeSet::new();
        let mut findings = Vec::new();
        check("crates/x/src/y.rs", code, &names, &mut used, &mut findings);
        findings
    }

    #[test]
    fn log_values_must_be_listed_fields() {
        for good in [
            "tracing::info!(\"stopping\");",
            "tracing::warn!(error = %f(a, \"x, )\"), \"it failed\");",
            "tracing::warn!(\n    target: \"synod::x\",\n    %peer,\n    count,\n    \"a, b\"\n);",
            "tracing::info!(\"{event}\");",
            "fn f() {}\n#[cfg(test)]\nmod tests { tracing::info!(\"{x}\"); }",
        ] {
            assert_eq!(findings_for(good), Vec::<String>::new(), "{good}");
        }
        for (bad, why) in [
            ("\n\ntracing::info!(\"read {file}\");", "crates/x/src/y.rs:3: a value is in"),
            ("tracing::info!(error = %e);", "without a message"),
            ("tracing::info!(why = %e, \"x\");", "\"why\" is no field"),
            ("tracing::info!(?other, \"x\");", "\"other\" is no field"),
        ] {
            let findings = findings_for(bad);
            assert!(findings.len() == 1 && findings[0].contains(why), "{bad}: {findings:?}");
        }
    }

    #[test]
    fn unused_field_name_is_reported() {
        let names = ["a", "b"].map(str::to_owned).into();
        let mut findings = Vec::new();
        check_unused(&names, &["a".to_owned()].into(), &mut findings);
        assert!(findings.len() == 1 && findings[0].contains("\"b\""), "{findings:?}");
    }
}
