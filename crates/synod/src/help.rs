//! Decides which commands the help lists: one screen of everyday commands, or all commands grouped by
//! task. clap can only print one flat list.

use crate::nouns;
use clap::builder::styling::Style;
use clap::{Arg, Command};
use std::ffi::OsString;
use std::fmt::Write;
use std::io::IsTerminal;

/// The commands of the short help, which must fit a terminal of 80 by 24.
const FIRST_SCREEN: &[&str] = &[
    "deploy",
    "ps",
    "logs",
    "exec",
    "run",
    "restart",
    "scale",
    "rollback",
    "release",
    "stop",
    "start",
    "secret",
    "cp",
    "port-forward",
    "explain",
    "demo",
    "init",
];

/// A heading and its commands.
type Group = (&'static str, &'static [&'static str]);

/// The groups of `help --all`, most common first. Every command is here, or under one of the [`nouns`].
pub const GROUPS: &[Group] = &[
    (
        "Run applications",
        &[
            "deploy",
            "ps",
            "logs",
            "exec",
            "run",
            "restart",
            "scale",
            "rollback",
            "release",
            "promote",
            "copy-data",
            "releases",
            "history",
            "env",
            "stop",
            "start",
            "secret",
            "cp",
            "port-forward",
        ],
    ),
    ("Get started", &["demo", "up", "init", "join", "login", "logout", "context", "status"]),
    (
        "Manage jobs and their resources",
        &["job", "application", "volume", "route", "dns", "service"],
    ),
    (
        "Find out what is wrong",
        &[
            "explain",
            "incidents",
            "errors",
            "events",
            "console",
            "doctor",
            "top",
            "monitor",
            "notify",
            "mcp",
        ],
    ),
    (
        "Store and process data",
        &["get", "list", "put", "del", "keyspace", "file", "object", "mapreduce"],
    ),
    ("Coordinate processes", &["lock", "elect"]),
    ("Operate a cluster", &["upgrade", "machine", "backup", "admin", "tool"]),
    ("Control access", &["user", "role", "credential"]),
    ("Run a process by hand, without `synod init`", &["server", "worker", "proxy"]),
];

/// The subcommands of `job` that a main command covers.
pub const JOB_TWINS: [&str; 5] = ["exec", "restart", "scale", "revert", "nodes"];

/// The commands that may change a protected environment.
const MAY_ASK: &[&str] = &[
    "application forget",
    "application remove",
    "backup recover",
    "cp",
    "deploy",
    "env",
    "job restart",
    "job revert",
    "job run",
    "job scale",
    "job stop",
    "promote",
    "release cancel",
    "restart",
    "rollback",
    "route maintenance",
    "route remove",
    "route set",
    "run",
    "scale",
    "secret import",
    "secret remove",
    "secret set",
    "start",
    "stop",
    "volume adopt",
    "volume cancel-load",
    "volume import",
    "volume move",
    "volume prune",
    "volume remove",
    "volume restore",
];

/// Lists `--confirm`, which every client command accepts, in the help of those that may ask for it.
pub fn show_confirm(command: Command) -> Command {
    show_confirm_below("", None, command)
}

fn show_confirm_below(parent: &str, inherited: Option<&Arg>, command: Command) -> Command {
    let is_flag = |arg: &Arg| arg.get_id() == "confirm";
    let path = format!("{parent} {}", command.get_name());
    let own = command.get_arguments().find(|arg| is_flag(arg)).cloned();

    if !MAY_ASK.contains(&path.trim_start()) {
        let flag = own.as_ref().or(inherited);
        return command.mut_subcommands(|inner| show_confirm_below(&path, flag, inner));
    }
    match inherited.filter(|_| own.is_none()) {
        Some(flag) => command.arg(flag.clone().hide(false)),
        None => command.mut_args(|arg| if is_flag(&arg) { arg.hide(false) } else { arg }),
    }
}

/// Returns a function that sets a command's help for this command line, and rewrites `help --all`,
/// which clap's own `help` would refuse. Output that goes to a pipe is that
/// of `--all`, for `grep` and for the programs that parse it.
pub fn select(args: &mut Vec<OsString>) -> impl Fn(Command) -> Command + use<> {
    let wants_all = matches!(&args[..], [_, help, flag]
        if (help == "help" || help == "--help") && (flag == "--all" || flag == "-a"));
    if wants_all {
        args.splice(1.., ["--help".into()]);
    }
    let lists_all = wants_all || !std::io::stdout().is_terminal();
    let noun = args.get(nouns::command_index(args)).and_then(|arg| nouns::noun_of(arg.to_str()?));
    // A twin that may be about to run stays visible, because hidden commands get no stored login.
    let mut hidden = JOB_TWINS.to_vec();
    hidden.retain(|twin| !args.contains(&OsString::from(*twin)));
    move |mut command: Command| {
        if let Some(noun) = noun {
            // The parser never sees the noun, but usage lines must show it.
            command = command.bin_name(format!("synod {noun}"));
        }
        let template =
            if lists_all { grouped_template(&command) } else { short_template(&command) };
        command.help_template(template).mut_subcommand("job", |job| hide_twins(job, &hidden))
    }
}

fn hide_twins(job: Command, twins: &[&str]) -> Command {
    job.mut_subcommands(|inner| {
        let is_twin = twins.contains(&inner.get_name());
        if is_twin { inner.hide(true) } else { inner }
    })
    .after_help("See also `synod exec`, `restart`, `scale`, `rollback` and `machine list`.")
}

const HEADING: Style = Style::new().bold().underline();

fn header() -> String {
    format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{HEADING}Commands:{HEADING:#}\n"
    )
}

fn write_commands(template: &mut String, command: &Command, names: &[&str]) {
    let bold = Style::new().bold();
    for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
        let about = subcommand.get_about().map(ToString::to_string).unwrap_or_default();
        let _ = writeln!(template, "  {bold}{:<12}{bold:#}  {about}", subcommand.get_name());
    }
    template.push('\n');
}

fn short_template(command: &Command) -> String {
    let mut template = header();
    write_commands(&mut template, command, FIRST_SCREEN);
    template + "`synod help --all` lists all commands, and `synod help COMMAND` describes one.\n"
}

fn grouped_template(command: &Command) -> String {
    let mut template = header();
    for &(title, names) in GROUPS {
        // The client lacks a whole group.
        if names.iter().all(|name| command.find_subcommand(name).is_none()) {
            continue;
        }
        let _ = writeln!(template, " {title}");
        write_commands(&mut template, command, names);
    }
    format!(
        "{template}{HEADING}Options:{HEADING:#}\n{{options}}\n\n\
         `synod help COMMAND` describes a command.\n"
    )
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn short_help_fits_one_screen() {
        let command = crate::Cli::command();
        assert!(super::FIRST_SCREEN.iter().all(|name| command.find_subcommand(name).is_some()));
        let template = super::short_template(&command);
        let help = command.help_template(template).render_help().to_string();
        assert!(help.lines().count() <= 24 && help.lines().all(|line| line.len() <= 80), "{help}");
    }

    #[test]
    fn only_commands_that_may_ask_list_confirm() {
        let lists = |path: &str| {
            let line = format!("synod {path} --help");
            let help = command_for(&line).try_get_matches_from(line.split(' ')).unwrap_err();
            help.to_string().contains("--confirm <ENVIRONMENT>")
        };

        for path in super::MAY_ASK {
            assert!(lists(path), "{path}");
        }
        assert!(!lists("ps") && !lists("volume list"));
    }

    fn command_for(line: &str) -> clap::Command {
        let mut args = Vec::from_iter(line.split(' ').map(std::ffi::OsString::from));
        super::select(&mut args)(crate::nouns::accepted())
    }

    #[test]
    fn full_list_has_at_most_64_commands() {
        assert!(super::GROUPS.iter().map(|(_, names)| names.len()).sum::<usize>() <= 64);
        let all = command_for("synod help --all").render_help().to_string();
        assert!(all.contains("  keyspace ") && !all.contains("  compact "), "{all}");
    }

    #[test]
    fn usage_shows_the_noun() {
        for line in ["synod compact --help", "synod help compact", "synod keyspace help compact"] {
            let help = command_for(line).try_get_matches_from(line.split(' ')).unwrap_err();
            assert!(help.to_string().contains("Usage: synod keyspace compact"), "{help}");
        }
    }

    #[test]
    fn twins_are_hidden_unless_they_run() {
        for twin in super::JOB_TWINS {
            let is_hidden = |line: &str| {
                let command = command_for(line);
                command.find_subcommand("job").unwrap().find_subcommand(twin).unwrap().is_hide_set()
            };
            assert!(is_hidden("synod help job") && !is_hidden(&format!("synod job {twin}")));
        }
    }

    #[test]
    fn every_command_is_in_one_group() {
        let command = crate::nouns::documented();
        let visible = command.get_subcommands().filter(|command| !command.is_hide_set());
        let mut commands: Vec<_> = visible.map(clap::Command::get_name).collect();
        let groups = super::GROUPS.iter();
        let mut grouped: Vec<&str> = groups.flat_map(|(_, names)| names.iter().copied()).collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
    }
}
