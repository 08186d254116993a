//! Handles command-line habits from other tools. Unambiguous ones are accepted; for the rest, the
//! error suggests the right command.

use clap::Command;
use clap::error::{ContextKind, ContextValue};
use std::ffi::OsString;

/// Groups of interchangeable subcommand names.
const SYNONYMS: [&[&str]; 4] =
    [&["list", "ls"], &["del", "delete", "remove", "rm"], &["put", "set"], &["get", "cat"]];

/// Recursively adds synonyms as aliases to a command and its subcommands.
pub fn add_synonyms(command: Command) -> Command {
    let name = command.get_name().to_owned();
    let row = SYNONYMS.into_iter().find(|row| row.contains(&name.as_str())).unwrap_or_default();
    command.aliases(row.iter().copied().filter(|word| *word != name)).mut_subcommands(add_synonyms)
}

/// Normalizes the command line before parsing.
pub fn usual(words: Vec<OsString>, all: fn() -> Command) -> Vec<OsString> {
    program_named(flags_behind(words, all), all)
}

/// Commands that take either a job file or a program after `--command`.
const WITH_PROGRAM: [&[&str]; 3] = [&["job", "run"], &["job", "plan"], &["deploy"]];

/// Treats `--` as `--command`, unless a job file follows it.
fn program_named(mut words: Vec<OsString>, all: fn() -> Command) -> Vec<OsString> {
    let is_it = |names: &&[&str]| words.iter().skip(1).take(names.len()).eq(names.iter());
    if WITH_PROGRAM.iter().any(is_it)
        && let Some(at) = words.iter().position(|word| word == "--" || word == "--command")
        && words[at] == "--"
        && all().try_get_matches_from(&words).is_err()
    {
        words[at] = "--command".into();
    }
    words
}

/// Moves leading flags after the subcommand, as in `synod --endpoints HOST get KEY`.
fn flags_behind(mut words: Vec<OsString>, all: fn() -> Command) -> Vec<OsString> {
    let is_flag = |word: &&str| {
        word.starts_with('-') && !["-h", "--help", "-V", "--version", "--"].contains(word)
    };
    let mut begins = 1;
    // All shared flags take a value.
    while let Some(flag) = words.get(begins).and_then(|word| word.to_str()).filter(is_flag) {
        begins +=
            if flag.contains('=') || flag.len() > 2 && !flag.starts_with("--") { 1 } else { 2 };
    }
    if begins == 1 || begins >= words.len() {
        return words;
    }
    let all = all();
    let (mut command, mut ends) = (&all, begins);
    while let Some(inner) = words.get(ends).and_then(|word| command.find_subcommand(word)) {
        (command, ends) = (inner, ends + 1);
    }
    // Also move them past an unknown subcommand, so that the error names it.
    words[1..ends.max(begins + 1)].rotate_left(begins - 1);
    words
}

/// Unsupported commands and flags, each with a tip on what to use instead.
const TIPS: [(&[&str], &str); 11] = [
    (&["kv"], "keys need no word before the command: `synod get`, `put`, `del` and `list`"),
    (&["ps", "jobs", "pods"], "`synod job list` shows what runs"),
    (
        &["logs", "log"],
        "`synod job logs NAME` shows what a job wrote; a node logs to standard error",
    ),
    (
        &["run", "apply"],
        "`synod job run` runs a program to its end, and `synod deploy` keeps one up",
    ),
    (
        &["stop", "down"],
        "Ctrl-C ends `synod up`, and `synod job stop NAME` ends a job or a service",
    ),
    (
        &["scale", "restart"],
        "`synod job scale` and `synod job restart` do that to what is deployed",
    ),
    (&["start", "agent", "serve"], "`synod up` starts a cluster here, and `synod server` one node"),
    (
        &["members", "nodes"],
        "`synod member list` shows the members, and `synod job nodes` who runs jobs",
    ),
    (&["catalog", "services"], "`synod service list` shows services and their instances"),
    (
        &["locks"],
        "`synod session list` shows who holds what, and `synod lock NAME --show` one lock",
    ),
    (&["-w", "--write-out"], "write `--output json`; its fields differ from etcdctl's"),
];

/// Replaces clap's spelling suggestions with a tip, if one applies.
pub fn with_tip(mut refusal: clap::Error) -> clap::Error {
    let unknown = [ContextKind::InvalidSubcommand, ContextKind::InvalidArg];
    let word = unknown.into_iter().find_map(|kind| refusal.get(kind)).map(ToString::to_string);
    let is_meant =
        |(words, _): &(&[&str], &str)| word.as_deref().is_some_and(|w| words.contains(&w));
    let usage = refusal.get(ContextKind::Usage).map(ToString::to_string).unwrap_or_default();
    let is_program = word.as_deref().is_some_and(|word| !word.starts_with('-'))
        && WITH_PROGRAM.iter().any(|names| usage.contains(&format!(" {} ", names.join(" "))));
    let tip = match is_program {
        true => Some("a program and its arguments come last, behind --command"),
        false => TIPS.into_iter().find(is_meant).map(|(_, tip)| tip),
    };
    if let Some(tip) = tip {
        refusal.remove(ContextKind::SuggestedSubcommand);
        refusal.remove(ContextKind::SuggestedArg);
        refusal.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    refusal
}
