//! The top-level help: one screen of everyday commands, or all commands grouped by task. clap can
//! only print one flat list.

use clap::Command;
use clap::builder::styling::Style;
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

/// The groups, most common first. A test checks that every command is in exactly one.
const GROUPS: [(&str, &[&str]); 10] = [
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
            "releases",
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
        &["job", "application", "volume", "network", "route", "dns", "service"],
    ),
    (
        "Find out what is wrong",
        &[
            "explain",
            "incidents",
            "errors",
            "console",
            "doctor",
            "top",
            "dashboard",
            "alerts",
            "notify",
            "silence",
            "query",
            "targets",
        ],
    ),
    ("Store data", &["get", "list", "put", "del", "txn", "watch", "file", "object"]),
    ("Coordinate processes", &["lock", "elect", "lease", "session"]),
    (
        "Operate a cluster",
        &[
            "upgrade", "machine", "server", "worker", "proxy", "member", "backup", "snapshot",
            "cell", "endpoint", "alarm", "compact",
        ],
    ),
    (
        "Control access",
        &[
            "cluster-file",
            "user",
            "role",
            "auth",
            "credential",
            "certificate",
            "join-token",
            "secrets",
        ],
    ),
    (
        "Replace etcd, Prometheus or Hadoop",
        &["etcd", "takeover", "config", "rules", "mapreduce", "hadoop"],
    ),
    ("Tools", &["bench", "sim", "journal", "series", "completion", "manual", "version"]),
];

/// Returns a function that sets a command's help for this command line, and rewrites `help --all`,
/// which clap's own `help` would refuse. Output that goes to a pipe lists all commands, for `grep`
/// and for the programs that parse it.
pub fn select(args: &mut Vec<OsString>) -> impl Fn(Command) -> Command + use<> {
    let is_any = |arg: &OsString, words: [&str; 2]| words.iter().any(|word| arg == word);
    let wants_all = matches!(
        &args[..],
        [_, help, all] if is_any(help, ["help", "--help"]) && is_any(all, ["--all", "-a"])
    );
    if wants_all {
        args.splice(1.., ["--help".into()]);
    }
    let is_short = !wants_all && std::io::stdout().is_terminal();
    move |command| {
        let template = if is_short { short_template(&command) } else { full_template(&command) };
        command.help_template(template)
    }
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

fn full_template(command: &Command) -> String {
    let mut template = header();
    for (title, names) in GROUPS {
        let _ = writeln!(template, " {title}");
        write_commands(&mut template, command, names);
    }
    format!(
        "{template}{HEADING}Options:{HEADING:#}\n{{options}}\n\n`synod help COMMAND` describes a command.\n"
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
    fn every_command_is_in_one_group() {
        let command = crate::Cli::command();
        let visible = command.get_subcommands().filter(|command| !command.is_hide_set());
        let mut commands: Vec<_> = visible.map(clap::Command::get_name).collect();
        let mut grouped = super::GROUPS.map(|(_, names)| names).concat();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
    }
}
