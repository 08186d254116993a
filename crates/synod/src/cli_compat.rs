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
    let synonyms =
        SYNONYMS.into_iter().find(|row| row.contains(&name.as_str())).unwrap_or_default();
    command
        .aliases(synonyms.iter().copied().filter(|arg| *arg != name))
        .mut_subcommands(add_synonyms)
}

/// Normalizes the command line before parsing.
pub fn normalize_args(args: Vec<OsString>, build_command: fn() -> Command) -> Vec<OsString> {
    rewrite_double_dash(move_leading_flags(args, build_command), build_command)
}

/// Commands that take either a job file or a program after `--command`.
const WITH_PROGRAM: [&[&str]; 3] = [&["job", "run"], &["job", "plan"], &["deploy"]];

/// Treats `--` as `--command`, unless a job file follows it.
fn rewrite_double_dash(mut args: Vec<OsString>, build_command: fn() -> Command) -> Vec<OsString> {
    let matches_command = |names: &&[&str]| args.iter().skip(1).take(names.len()).eq(names.iter());
    if WITH_PROGRAM.iter().any(matches_command)
        && let Some(index) = args.iter().position(|arg| arg == "--" || arg == "--command")
        && args[index] == "--"
        && build_command().try_get_matches_from(&args).is_err()
    {
        args[index] = "--command".into();
    }
    args
}

/// Moves leading flags after the subcommand, as in `synod --endpoints HOST get KEY`.
fn move_leading_flags(mut args: Vec<OsString>, build_command: fn() -> Command) -> Vec<OsString> {
    let is_flag = |arg: &&str| {
        arg.starts_with('-') && !["-h", "--help", "-V", "--version", "--"].contains(arg)
    };
    let mut command_index = 1;
    // All shared flags take a value.
    while let Some(flag) = args.get(command_index).and_then(|arg| arg.to_str()).filter(is_flag) {
        command_index +=
            if flag.contains('=') || flag.len() > 2 && !flag.starts_with("--") { 1 } else { 2 };
    }
    if command_index == 1 || command_index >= args.len() {
        return args;
    }
    let build_command = build_command();
    let (mut command, mut ends) = (&build_command, command_index);
    while let Some(inner) = args.get(ends).and_then(|arg| command.find_subcommand(arg)) {
        (command, ends) = (inner, ends + 1);
    }
    // Also move them past an unknown subcommand, so that the error names it.
    args[1..ends.max(command_index + 1)].rotate_left(command_index - 1);
    args
}

/// Unsupported commands and flags, each with a tip on what to use instead.
const TIPS: [(&[&str], &str); 14] = [
    (
        &["login"],
        "there is no login yet: run commands as root on a voting machine, or pass --endpoints and --cluster-file",
    ),
    (
        &["upgrade"],
        "there is no such command yet: install the new binary, and restart one machine's services at a time",
    ),
    (&["kv"], "key commands are top-level: use `synod get`, `put`, `del` and `list`"),
    (&["jobs", "pods"], "`synod ps` shows what is running, and `synod job list` lists all jobs"),
    (&["log", "tail"], "`synod logs` shows the output of services; a node logs to standard error"),
    (&["run", "apply"], "`synod job run` runs a batch job, and `synod deploy` runs a service"),
    (
        &["down", "kill"],
        "`synod stop` stops an application or a service, and Ctrl-C stops `synod up`",
    ),
    (&["revert", "undo", "rollout"], "`synod rollback SERVICE` returns to an earlier version"),
    (&["ssh", "shell", "attach"], "`synod exec SERVICE` opens a shell in an instance"),
    (
        &["agent", "serve"],
        "`synod up` starts a local cluster, and `synod server` starts a single node",
    ),
    (
        &["members", "nodes"],
        "`synod member list` shows the members, and `synod job nodes` the nodes that run jobs",
    ),
    (&["catalog", "services"], "`synod service list` shows services and their instances"),
    (
        &["locks"],
        "`synod session list` shows sessions and their locks, and `synod lock NAME --show` shows \
         one lock",
    ),
    (&["-w", "--write-out"], "use `--output json`; its fields differ from etcdctl's"),
];

/// Replaces clap's spelling suggestions with a tip, if one applies.
pub fn with_tip(mut error: clap::Error) -> clap::Error {
    let unknown = [ContextKind::InvalidSubcommand, ContextKind::InvalidArg];
    let arg = unknown.into_iter().find_map(|kind| error.get(kind)).map(ToString::to_string);
    let matches_arg =
        |(args, _): &(&[&str], &str)| arg.as_deref().is_some_and(|w| args.contains(&w));
    let usage = error.get(ContextKind::Usage).map(ToString::to_string).unwrap_or_default();
    let is_program = arg.as_deref().is_some_and(|arg| !arg.starts_with('-'))
        && WITH_PROGRAM.iter().any(|names| usage.contains(&format!(" {} ", names.join(" "))));
    let tip = match is_program {
        true => Some("put the program and its arguments last, after --command"),
        false => TIPS.into_iter().find(matches_arg).map(|(_, tip)| tip),
    };
    if let Some(tip) = tip.map(str::to_owned).or_else(|| variable_tip(&error)) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Returns a tip that names the environment variable with the invalid value. clap would name only
/// the flag.
fn variable_tip(error: &clap::Error) -> Option<String> {
    let value = error.get(ContextKind::InvalidValue)?.to_string();
    let argument = error.get(ContextKind::InvalidArg)?.to_string();
    let flag = argument.strip_prefix("--")?.split([' ', '[', '=']).next()?;
    let variable = format!("SYNOD_{}", flag.to_ascii_uppercase().replace('-', "_"));
    (std::env::var(&variable).ok()? == value)
        .then(|| format!("the invalid value comes from the environment variable {variable}"))
}
