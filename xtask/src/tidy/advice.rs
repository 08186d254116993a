//! Finds advised commands whose arguments are formatted by hand, and so are not quoted.

/// The placeholders that stand for Synod's own words, such as a subcommand.
const OWN_WORDS: [&str; 5] = ["args}", "command}", "kind}", "option}", "step}"];

/// The paths under `crates/` that may format commands by hand. This list only shrinks.
const EXEMPT: &[&str] = &["lib/tls/src/ca.rs"];

/// Checks a source file up to its tests.
pub fn check(name: &str, text: &str, findings: &mut Vec<String>) {
    let Some(path) = name.strip_prefix("crates/") else { return };
    if path.contains("tests") || EXEMPT.iter().any(|exempt| path.starts_with(exempt)) {
        return;
    }
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text);
    for (at, start) in code.match_indices("`synod ") {
        let command = code[at + start.len()..].split(['`', '"']).next().unwrap_or("");
        let Some((_, placeholder)) = command.split_once('{') else { continue };
        if !OWN_WORDS.iter().any(|word| placeholder.starts_with(word)) {
            let line = code[..at].matches('\n').count() + 1;
            findings.push(format!("{name}:{line}: build this command with crates/lib/advice"));
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_commands_with_formatted_arguments_are_reported() {
        let text = "`synod ps` lists {name}\n`synod {command}`\n`synod stop {name}`";
        let mut findings = Vec::new();
        super::check("crates/front/cli/src/x.rs", text, &mut findings);
        assert_eq!(
            findings,
            ["crates/front/cli/src/x.rs:3: build this command with crates/lib/advice"]
        );
    }
}
