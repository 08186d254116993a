//! Finds advised commands whose arguments are formatted by hand, and so are not quoted, and
//! those that would change whichever application the reader's directory has.

/// The placeholders that stand for Synod's own words, such as a subcommand.
const OWN_WORDS: [&str; 5] = ["args}", "command}", "kind}", "option}", "step}"];

/// The commands that change the application of the current directory, unless they name another.
const CHANGING: [&str; 9] = [
    "deploy",
    "env",
    "release cancel",
    "restart",
    "rollback",
    "scale",
    "secret set",
    "start",
    "stop",
];

/// The paths under `crates/` of the command line, which knows its user's application.
const COMMAND_LINE: [&str; 3] = ["front/", "lib/advice/", "synod/"];

/// The paths under `crates/` that may format commands by hand. This list only shrinks.
const EXEMPT: &[&str] = &["lib/tls/src/ca.rs"];

/// Returns whether a command changes an application, and has no argument that could name one.
fn is_bare(command: &str) -> bool {
    let mut rests = CHANGING.iter().filter_map(|name| command.strip_prefix(name));
    rests.any(|rest| rest.is_empty() || rest.starts_with(" -"))
}

/// Checks a source file up to its tests.
pub fn check(name: &str, text: &str, findings: &mut Vec<String>) {
    let Some(path) = name.strip_prefix("crates/") else { return };
    if path.contains("tests") || EXEMPT.iter().any(|exempt| path.starts_with(exempt)) {
        return;
    }
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text);
    for (at, start) in code.match_indices("`synod ") {
        let command = code[at + start.len()..].split(['`', '"']).next().unwrap_or("");
        let is_formatted = command.split_once('{').is_some_and(|(_, placeholder)| {
            !OWN_WORDS.iter().any(|word| placeholder.starts_with(word))
        });

        let is_comment =
            code[..at].rsplit('\n').next().is_some_and(|text| text.trim_start().starts_with("//"));
        let knows_reader = COMMAND_LINE.iter().any(|start| path.starts_with(start));
        if is_formatted || is_bare(command) && !is_comment && !knows_reader {
            let line = code[..at].matches('\n').count() + 1;
            findings.push(format!("{name}:{line}: build this command with crates/lib/advice"));
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn server_may_not_advise_a_change_without_its_application() {
        let text =
            "/// `synod deploy`\n`synod deploy NAME`\n`synod deploy --down`\n`synod rollback`";
        let mut findings = Vec::new();
        super::check("crates/front/cli/src/x.rs", text, &mut findings);
        super::check("crates/apps/jobs/src/x.rs", text, &mut findings);

        let lines = Vec::from_iter(findings.iter().filter_map(|finding| finding.split(':').nth(1)));
        assert_eq!(lines, ["3", "4"]);
    }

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
