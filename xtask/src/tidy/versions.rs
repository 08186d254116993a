//! Finds mentions of the versions that no longer share a cluster with this one.
//!
//! Code that reads stored data says what that data lacks, and not who wrote it. Code for a rolling
//! upgrade speaks of "the previous version".

use std::io;
use std::path::Path;

const OLD_VERSIONS: [&str; 4] = ["0.1", "0.2", "0.3", "0.4"];

/// The words that make a number a version of Synod.
const VERSION_WORDS: [&str; 5] = ["release", "releases", "synod", "version", "versions"];

/// The parts of a cluster, which are never older than the previous version.
const PARTS: [&str; 7] = ["balancer", "keeper", "member", "node", "scheduler", "shim", "worker"];

/// The paths that may name any version.
const ALLOWED: &[&str] = &[
    "CHANGELOG.md",
    "crates/data/migrations/",
    "docs/internals/versions.md",
    "docs/guides/upgrade.md",
    "xtask/src/tidy/versions.rs",
];

const EXTENSIONS: [&str; 8] = ["js", "md", "proto", "py", "rs", "sh", "yaml", "yml"];

/// Splits a line at spaces, and a name at its underscores.
fn words(line: &str) -> Vec<String> {
    let line = line.to_lowercase().replace("_0_", " 0.");
    let words =
        line.split([' ', '_']).map(|word| word.trim_matches(|c: char| !c.is_alphanumeric()));
    words.map(str::to_owned).collect()
}

fn is_mention(first: &str, second: &str) -> bool {
    let number = second.strip_suffix(".0").unwrap_or(second);
    let part = second.strip_suffix('s').unwrap_or(second);

    VERSION_WORDS.contains(&first) && OLD_VERSIONS.contains(&number)
        || first == "older" && PARTS.contains(&part)
}

fn check_text(name: &str, text: &str, findings: &mut Vec<String>) {
    for (index, line) in text.lines().enumerate() {
        // Other formats have versions too, in a field of that name.
        if line.contains("\"version\"") || line.contains("version: ") {
            continue;
        }

        if words(line).windows(2).any(|pair| is_mention(&pair[0], &pair[1])) {
            findings.push(format!(
                "{name}:{}: this mentions a version before the previous one; delete what only that \
                 needs, or say what the stored data lacks",
                index + 1
            ));
        }
    }
}

fn check_dir(root: &Path, dir: &Path, findings: &mut Vec<String>) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        let name = path.strip_prefix(root).unwrap_or(&path).display().to_string();

        let is_hidden = entry.file_name().to_string_lossy().starts_with('.');
        let is_allowed = ALLOWED.iter().any(|allowed| name.starts_with(allowed));
        if is_hidden || is_allowed || path.ends_with("target") {
            continue;
        }

        if entry.file_type()?.is_dir() {
            check_dir(root, &path, findings)?;
        } else if path.extension().is_some_and(|found| EXTENSIONS.iter().any(|it| found == *it)) {
            check_text(&name, &String::from_utf8_lossy(&std::fs::read(&path)?), findings);
        }
    }
    Ok(())
}

/// Checks all code and pages.
pub fn check(root: &Path, findings: &mut Vec<String>) -> Result<(), String> {
    check_dir(root, root, findings).map_err(|e| format!("cannot search {}: {e}", root.display()))
}

#[cfg(test)]
mod tests {
    fn is_reported(line: &str) -> bool {
        let mut findings = Vec::new();
        super::check_text("x.rs", line, &mut findings);
        !findings.is_empty()
    }

    #[test]
    fn old_versions_and_their_nodes_are_reported() {
        for line in [
            "/// Release 0.3 sends none.",
            "An image that Synod 0.4.0 has built",
            "fn lock_of_version_0_4_is_held() {",
            "// Older nodes ignore it.",
        ] {
            assert!(is_reported(line), "{line}");
        }
    }

    #[test]
    fn other_numbers_and_versions_are_not_reported() {
        for line in [
            "Synod 0.5, the previous version",
            "it takes 0.4 s",
            "version = \"0.4\"",
            "{\"version\": \"0.1\"}",
            "older versions of a key",
        ] {
            assert!(!is_reported(line), "{line}");
        }
    }
}
